"""Transfer cancellation before SGLang flushes its cache, releases its memory or updates its weights (INV-HARMLESS).

SGLang refuses a flush while it has transfers, and a paused scheduler does not collect their results. An update then fails
after it has replaced the weights, and leaves pages from the previous weights in the cache. This module wraps the methods with
which the scheduler handles its messages, for both the storage backend and the linker.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from ..engine.jobs.cutoff import TransferCutoff
from ..patches.table import SGLANG_CONTROL_CALLS
from ..patches.wrapping import Patch, Patches
from .problems import CONTROL_GUARD
from .releases import abandon_prefetch, has_hicache_transfers, is_before_1_0, is_paused

UPDATE_REQUESTS = frozenset(
    """BeginWeightUpdateReqInput EndWeightUpdateReqInput PluginWeightUpdateReqInput UpdateWeightFromDiskReqInput
    UpdateWeightsFromDistributedReqInput UpdateWeightsFromIPCReqInput UpdateWeightsFromTensorReqInput""".split()
)
"""Requests that replace weights, which SGLang does even while other requests run."""
IDLE_REQUESTS = frozenset(
    """CheckpointReqInput DetachHiCacheStorageReqInput FlushCacheReqInput PdRoleSwitchReqInput ReleaseMemoryOccupationReqInput
    UpdateCacheLinkerReqInput""".split()
)
"""Requests that SGLang executes only if it has neither running requests nor transfers."""
POLL_SECONDS = 0.001
"""Interval at which a control call checks whether the transfers have finished. It is short, because the scheduler waits."""
DRAIN_SECONDS_MAX = 30
"""Maximum time that a control call waits for transfers. Hearth's transfers finish within a second, but SGLang's own copies
from the device count too.
"""

cutoff = TransferCutoff()
"""The cutoff of all transfers in this process, which has one scheduler."""


def install_control_hooks() -> None:
    """Wraps the methods with which the scheduler handles one message, and all messages in a step.

    Raises:
        InterfaceError: A name is missing, or a method has other parameters.
    """
    # Imported late, because the scheduler's module imports the cache.
    from sglang.srt.managers.scheduler import Scheduler

    patches = [Patch(Scheduler, "process_input_requests", _handle_messages)]
    if not is_before_1_0():
        patches.append(Patch(Scheduler, "_process_input_request", _handle_message))
    Patches(SGLANG_CONTROL_CALLS, *patches)


def _handle_message(handle: Callable[..., Any], self: Any, recv_req: Any) -> Any:
    with _ending_transfers(self, recv_req):
        return handle(self, recv_req)


def _handle_messages(handle: Callable[..., Any], self: Any, recv_reqs: Any) -> Any:
    result = handle(self, _one_at_a_time(self, recv_reqs) if is_before_1_0() else recv_reqs)
    with CONTROL_GUARD:
        # A flush with a timeout waits for the requests to finish. The scheduler's steps then collect the transfers.
        if self.flush_wrapper._pending and _is_idle_except_for_transfers(self):
            cutoff.begin()
        else:
            cutoff.end()
    return result


def _one_at_a_time(scheduler: Any, messages: list[Any]) -> Iterator[Any]:
    """Yields each message within `_ending_transfers`. SGLang 0.5 has no method for one message, and handles it in its loop."""
    for message in messages:
        with _ending_transfers(scheduler, message):
            yield message


@contextmanager
def _ending_transfers(scheduler: Any, message: Any) -> Iterator[None]:
    """The context in which the scheduler handles a message. It cancels the transfers if the message is a control call."""
    kind = type(message).__name__
    with CONTROL_GUARD:
        # A call that SGLang refuses because of its requests must not cost them their loads.
        if kind in UPDATE_REQUESTS or (kind in IDLE_REQUESTS and _is_idle_except_for_transfers(scheduler)):
            end_transfers(scheduler.tree_cache)
    yield
    with CONTROL_GUARD:
        # A pause may return the running requests to the queue, where they start lookups.
        if kind == "PauseGenerationReqInput":
            end_transfers(scheduler.tree_cache)
    # The cutoff lasts until here, because a flush also waits for the threads that load for aborted requests.
    cutoff.end()


def end_transfers(tree: Any) -> None:
    """Starts the cutoff, and waits until SGLang's cache `tree` has collected all transfer results.

    All ranks must call this for the same message, because their trees must stay equal.
    """
    if tree.linker is None and not tree.enable_storage:
        return
    cutoff.begin()
    if tree.pp_size == 1:
        _collect_with_other_ranks(tree)
    elif tree.buffer_pipeline is None:
        # A pipeline stage receives a message only after the previous stage has handled it, so stages cannot wait together.
        _collect_alone(tree)


def _collect_with_other_ranks(tree: Any) -> None:
    """Collects all transfers as SGLang's steps do, with collective operations."""
    if tree.linker is not None:
        for request in list(tree.linker.prefetches):
            tree.linker.release_request(request)
    deadline = time.monotonic() + DRAIN_SECONDS_MAX
    while _is_true_on_any_rank(tree, is_true=_has_transfers(tree) and time.monotonic() < deadline):
        time.sleep(POLL_SECONDS)
        tree.check_hicache_events()
        if tree.buffer_pipeline is not None:
            # With host memory as a mere buffer, loaded pages count as a transfer until their request runs.
            for request in list(tree.buffer_pipeline.staged_prefetches):
                abandon_prefetch(tree, request)


def _collect_alone(tree: Any) -> None:
    """Collects all transfers of HiCache without communication. The tree then does not depend on which ones have succeeded."""
    for request in list(tree.ongoing_prefetch):
        abandon_prefetch(tree, request)
    tree.writing_check(write_back=True)
    tree.loading_check(finish_count=len(tree.cache_controller.ack_load_queue))

    if not tree.ongoing_backup:
        return
    deadline = time.monotonic() + DRAIN_SECONDS_MAX
    while tree.ongoing_backup and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        tree._drain_storage_control_queues_impl(
            n_storage_hit=0, n_ack_prefetch=0, n_backup=None, n_release=0, extra_release_counts={}, log_metrics=True
        )
    # Since SGLang 1.0, the stages compare in later steps how many results each has collected.
    if not is_before_1_0():
        tree._restart_storage_totals()


def _is_idle_except_for_transfers(scheduler: Any) -> bool:
    # SGLang's test for health checks omits the transfers.
    return bool(scheduler.is_fully_idle(for_health_check=True, ignore_waiting=is_paused(scheduler)))


def _has_transfers(tree: Any) -> bool:
    if tree.linker is not None:
        return bool(tree.linker.prefetches or tree.linker.pending_offloads)
    return has_hicache_transfers(tree)


def _is_true_on_any_rank(tree: Any, *, is_true: bool) -> bool:
    """Combines a condition across all ranks that share `tree`'s requests, so that they leave a loop together."""
    vote = torch.tensor(int(is_true), device="cpu")
    tree._all_reduce_attn_groups(vote, torch.distributed.ReduceOp.MAX)
    return bool(vote)
