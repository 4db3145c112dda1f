"""An engine's parameter checksums. Every rank needs them, because each has its own scheduler and identity.

A page depends on all ranks' parameters, and the ranks must derive the same id. They do not use a collective operation, which
would hang the engine if a rank were missing. Instead, each rank writes its checksums to the PyTorch process group's key-value
store, and polls for the other ranks' checksums.
"""

import json
import logging
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from sglang.srt.runtime_context import get_exec, get_parallel

from ...engine.identity.checksums import Checksums, RankChecksums, are_unchanged, combine_known_ranks, combine_ranks
from ...engine.identity.device_checksums import MovableExperts, NamedTensor, checksum_rank
from ..releases import is_before_1_0

log = logging.getLogger("hearth")


class RankReport(NamedTuple):
    """What a rank writes for the others. Its checksums are `None` if it could not compute them."""

    generation: int
    """The number of requests so far after which the ranks compare their checksums. All ranks receive these requests."""
    current: RankChecksums | None
    loaded: RankChecksums | None
    """The checksums directly after the start or the last update from disk."""


class ReportBoard:
    """Each rank's latest report. No method waits for another rank."""

    def __init__(self, store: Any, rank: int, rank_count: int) -> None:
        """`store` is a `torch.distributed.Store` that all ranks share."""
        self._store = store
        self._rank = rank
        self._keys = [str(index) for index in range(rank_count)]

    @staticmethod
    def of_engine(name: str) -> "ReportBoard":
        """Returns this rank's access to the engine's board with that name."""
        distributed = torch.distributed
        # With elastic expert parallelism, ranks fail and join while the others serve, so each relies on its own checksums.
        if not distributed.is_initialized() or get_exec().moe.elastic_ep_backend:
            return ReportBoard(distributed.HashStore(), rank=0, rank_count=1)
        store = distributed.PrefixStore(f"hearth/{name}", distributed.distributed_c10d._get_default_store())
        return ReportBoard(store, distributed.get_rank(), distributed.get_world_size())

    def write(self, report: RankReport) -> None:
        """Replaces this rank's report."""
        self._store.set(self._keys[self._rank], json.dumps(report))

    def read(self, generation: int) -> list[RankReport] | None:
        """Returns all ranks' reports; `None` unless all belong to this generation."""
        # A read of a missing key would wait for it.
        if not self._store.check(self._keys):
            return None
        reports = []
        for text in self._store.multi_get(self._keys):
            reported_generation, *checksums = json.loads(text)
            if reported_generation != generation:
                return None
            current, loaded = (RankChecksums(*fields) if fields else None for fields in checksums)
            reports.append(RankReport(generation, current, loaded))
        return reports


class EngineChecksums:
    """One rank's state in the checksum comparison. The caller holds the identity lock."""

    def __init__(self, scheduler: Any, board: ReportBoard, *, is_running: bool) -> None:
        """Computes and reports the first checksums, unless the engine `is_running` and may have released its weights."""
        self._scheduler = scheduler
        self._board = board
        self._generation = 0
        self._loaded = None if is_running else self._compute()
        self._current = self._loaded
        # The checksums of this rank for which the engine's id is known to be valid.
        self._accepted = self._loaded
        self._needs_checksums = is_running
        self.is_complete = False
        """Whether `poll` has returned the latest checksums of all ranks."""
        if not is_running:
            self._report()

    @property
    def allows_loads(self) -> bool:
        """Whether pages may be loaded. Loads need not wait for the other ranks, because a page must arrive on all ranks."""
        if self.is_complete:
            return True
        if self._needs_checksums or self._current is None:
            return False
        return are_unchanged(combine_known_ranks([self._accepted]), combine_ranks([self._current]))

    def start_generation(self) -> None:
        """Records a request after which all ranks have to report again. Valid checksums are reported immediately."""
        self._generation += 1
        self.is_complete = False
        if not self._needs_checksums:
            self._report()

    def invalidate(self) -> None:
        """Records that this rank's parameters may have changed."""
        self._needs_checksums = True
        self.is_complete = False

    def record_checkpoint(self) -> None:
        """Computes checksums right after weights were loaded from files. Later checksums could include a trainer's writes."""
        is_asleep = "weights" in self._scheduler.weight_updater.offload_tags
        self._loaded = None if is_asleep else self._try_compute()
        self._accepted = self._loaded

    def update(self) -> None:
        """Computes and reports this rank's checksums if that is necessary, unless the engine has released device memory.

        Only the scheduler's thread may call this, between two steps.
        """
        if self._needs_checksums and not self._scheduler.weight_updater.offload_tags:
            self._current = self._try_compute()
            self._needs_checksums = False
            self._report()

    def poll(self) -> tuple[Checksums | None, Checksums | None] | None:
        """Returns the engine's current and loaded checksums once, as soon as all ranks have reported them."""
        if self.is_complete or self._needs_checksums:
            return None
        reports = self._board.read(self._generation)
        if reports is None:
            return None
        self.is_complete = True
        self._accepted = self._current
        current = combine_known_ranks([report.current for report in reports])
        return current, combine_known_ranks([report.loaded for report in reports])

    def _report(self) -> None:
        self._board.write(RankReport(self._generation, self._current, self._loaded))

    def _try_compute(self) -> RankChecksums | None:
        """Returns the result of `_compute`; `None` after an error, which must not terminate a running engine."""
        try:
            return self._compute()
        except Exception as error:
            log.warning("Hearth cannot compute the checksum of the parameters: %s", error)
            return None

    def _compute(self) -> RankChecksums:
        """Waits until the device has read the parameters of this rank's model and draft models, and returns their checksums."""
        target = self._scheduler.tp_worker.model_runner
        runners = [target]
        if self._scheduler.draft_worker is not None:
            runners += [runner for _, runner in self._scheduler.draft_worker.weight_update_runners()]
        models = torch.nn.ModuleList(runner.model for runner in runners)

        device = torch.device(target.device)
        if device.type != "cpu":
            # The previous step may still be moving experts.
            torch.get_device_module(device).current_stream().wait_stream(target.forward_stream)
        return checksum_rank(_parameters_of(models), _balanced_experts(target.model), device)


def _parameters_of(models: torch.nn.Module) -> Iterator[NamedTensor]:
    """Yields the parameters of a rank, except those that forward passes overwrite with experts from host memory
    (`--enable-paged-experts`) or from other ranks (`--dwdp-size`).
    """
    paged: set[int] = set()
    has_paged_experts = not is_before_1_0() and get_exec().moe.enable_paged_experts
    if has_paged_experts or get_parallel().dwdp_size > 1:
        from sglang.srt.layers.moe.fused_moe_triton.layer import FusedMoE

        for layer in models.modules():
            if isinstance(layer, FusedMoE):
                paged.update(id(parameter) for parameter in layer.parameters())
    for name, parameter in models.named_parameters():
        if id(parameter) not in paged:
            yield name, parameter


def _balanced_experts(model: Any) -> list[MovableExperts]:
    """Returns the experts of this rank, if the engine has `--enable-eplb`."""
    if not get_exec().moe.enable_eplb:
        return []
    from sglang.srt.eplb.expert_location import get_global_expert_location_metadata

    logical_ids = get_global_expert_location_metadata().physical_to_logical_map_cpu.tolist()
    parallel = get_parallel()
    experts = []
    for layer, tensors in model.routed_experts_weights_of_layer.items():
        slot_count = len(tensors[0])
        first_slot = parallel.moe_ep_rank * slot_count
        own_ids = logical_ids[layer][first_slot : first_slot + slot_count]
        experts.append(MovableExperts(f"layer {layer}, shard {parallel.moe_tp_rank}", tensors, own_ids))
    return experts
