"""The checksums of parameters separate weights that have the same name, and nothing else (INV-SAME)."""

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from test_segments import Engine, engine, prompt
from torch.testing._internal.two_tensor import TwoTensor
from vllm.distributed import parallel_state
from vllm.v1.core.sched.interface import PauseState

from hearth.engine.identity import device_checksums
from hearth.engine.identity.checksums import are_unchanged, combine_ranks
from hearth.engine.identity.device_checksums import INTEGER_TYPES, MovableExperts, checksum_rank
from hearth.vllm.weights import parameters

__all__ = ["engine"]

Engines = Callable[..., Engine]
CPU = torch.device("cpu")
PIECE_BYTES = 256
LOADED_TOKENS = 288
"""The stored part of a prompt of 300 tokens."""


@pytest.fixture
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device_checksums, "PIECE_BYTES", PIECE_BYTES)


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Counts how often the workers read their parameters."""
    monkeypatch.setattr(parameters, "checksum_rank", Mock(wraps=checksum_rank))
    return parameters.checksum_rank


def checksum(*tensors: torch.Tensor) -> str:
    return checksum_rank([(str(index), tensor) for index, tensor in enumerate(tensors)], [], CPU).fixed


def random_tensor(*shape: int, dtype: torch.dtype = torch.bfloat16) -> torch.Tensor:
    """Returns random bits, which include NaN."""
    return torch.randint(256, (*shape[:-1], shape[-1] * dtype.itemsize), dtype=torch.uint8).view(dtype)


def single_bit_changes(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    for position in range(tensor.nbytes):
        changed = tensor.view(torch.uint8).clone()
        changed.view(-1)[position] ^= 1 << position % 8
        yield changed.view(tensor.dtype)


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float8_e4m3fn, torch.float4_e2m1fn_x2, torch.int32], ids=str)
def test_every_byte_counts_with_any_strides(dtype: torch.dtype):
    tensor = random_tensor(3, 5, 19, dtype=dtype)
    checksums = {checksum(changed) for changed in single_bit_changes(tensor)}
    assert len(checksums | {checksum(tensor)}) == tensor.nbytes + 1

    integers = tensor.view(INTEGER_TYPES[dtype.itemsize])
    transposed = integers.permute(2, 1, 0).contiguous().permute(2, 1, 0)
    unaligned = torch.cat([integers.flatten()[:1], integers.flatten()])[1:].view(tensor.shape)
    assert checksum(transposed.view(dtype)) == checksum(unaligned.view(dtype)) == checksum(tensor)


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize("row_bytes", [8, PIECE_BYTES, 3 * PIECE_BYTES])
def test_the_order_of_rows_and_of_tensors_counts(row_bytes: int):
    first, second = random_tensor(2, 4, row_bytes // 2)
    assert checksum(first[[1, 0, 2, 3]]) != checksum(first)
    assert checksum(first, second) != checksum(second, first)


def test_changes_of_signs_do_not_cancel_out():
    tensor = torch.ones(64)
    checksums = set()
    for position in range(1, len(tensor)):
        changed = tensor.clone()
        changed[[0, position]] = -1
        checksums.add(checksum(changed))
    assert len(checksums | {checksum(tensor)}) == len(tensor)


def test_the_members_of_a_wrapped_tensor_count_and_tensors_without_values_do_not_fail():
    values, scales = torch.randn(8), torch.randn(8)
    assert checksum(TwoTensor(values, scales)) != checksum(TwoTensor(values, 2 * scales))
    without_values = torch.empty(0), torch.empty(4, device="meta")
    assert checksum(*without_values, torch.tensor(1.0)) != checksum(*without_values, torch.tensor(2.0))


def test_a_large_tensor_needs_only_small_buffers(monkeypatch: pytest.MonkeyPatch):
    piece_bytes = 1 << 16
    monkeypatch.setattr(device_checksums, "PIECE_BYTES", piece_bytes)
    tensor = random_tensor(2, 64, piece_bytes // 4).transpose(1, 2)
    with torch.profiler.profile(profile_memory=True) as profile:
        checksum(tensor)
    assert max(event.cpu_memory_usage for event in profile.events()) < 3 * piece_bytes


def test_only_the_places_of_experts_may_change():
    def checksums(experts: torch.Tensor, shared: torch.Tensor, *placement: list[int]) -> dict[str, str]:
        ranks = []
        for logical_ids in placement:
            weight = torch.cat([experts[logical_ids], shared])
            ranks.append(checksum_rank([("weight", weight)], [MovableExperts("layer", [weight[:-1]], logical_ids)], CPU))
        return combine_ranks(ranks)

    experts, shared = torch.randn(4, 8), torch.randn(1, 8)
    original = checksums(experts, shared, [0, 1, 2], [3, 0, -1])
    assert checksums(experts, shared, [3, 3, 1], [2, 1, 0]) == original
    assert are_unchanged(checksums(experts, shared, [0, 1, 2]), checksums(experts, shared, [3, 3, 1]))
    assert not are_unchanged(original, checksums(experts[[1, 0, 2, 3]], shared, [0, 1, 2], [3, 0, -1]))
    assert not are_unchanged(original, checksums(experts, -shared, [0, 1, 2], [3, 0, -1]))


def train(ours: Engine, value: float) -> Engine:
    """Sends weights to an engine as a trainer does, under the version `step-12`."""
    ours.core.collective_rpc("update_weights")
    ours.core.model.weight[0, 0] = value
    ours.core.set_weight_version("step-12")
    assert ours.core.reset_prefix_cache()
    return ours


def test_a_restarted_run_shares_a_version_only_for_the_same_parameters(engine: Engines):
    tokens = prompt(300)
    train(engine(ranks=1, run="run"), 1).serve(tokens)
    assert train(engine(ranks=1, run="run"), 2).serve(tokens) == 0
    assert train(engine(ranks=1, run="run"), 1).serve(tokens) == LOADED_TOKENS
    assert train(engine(ranks=1), 1).serve(tokens) == 0, "a checksum only separates"


def test_weights_that_are_written_during_a_pause_get_no_earlier_blocks(engine: Engines):
    ours, tokens, later = engine(ranks=1), prompt(300), prompt(300)
    engine(ranks=1).serve(tokens)
    ours.core.collective_rpc("synchronize_device")
    ours.core.model.weight.neg_()
    assert ours.serve(tokens) == 0
    ours.serve(later)
    assert engine(ranks=1).serve(later) == 0


@pytest.mark.parametrize("includes_store", [False, True])
def test_a_mere_reset_keeps_the_identity(engine: Engines, *, includes_store: bool):
    ours, tokens = engine(ranks=1), prompt(300)
    assert ours.core.reset_prefix_cache(reset_connector=includes_store)
    ours.serve(tokens)
    assert engine(ranks=1).serve(tokens) == LOADED_TOKENS


def test_the_parameters_are_read_at_the_start_and_once_before_the_first_step(engine: Engines, reads: Mock):
    ours = engine(ranks=1, run="run")
    ours.serve(prompt(300))
    assert reads.call_count == 1

    train(ours, 1)
    ours.step()
    waiting = ours.add(prompt(10))
    ours.scheduler.set_pause_state(PauseState.PAUSED_NEW)
    ours.core.model_executor.sleep(1)
    ours.step()
    ours.core.model_executor.wake_up()
    ours.step()
    assert reads.call_count == 1, "the engine was idle, asleep or paused"

    ours.scheduler.set_pause_state(PauseState.UNPAUSED)
    ours.serve(prompt(300))
    assert waiting.is_finished()
    assert reads.call_count == 2


def test_an_engine_whose_parameters_cannot_be_read_serves_alone(engine: Engines, reads: Mock, caplog: pytest.LogCaptureFixture):
    ours, tokens = engine(ranks=1), prompt(300)
    ours.serve(tokens)
    reads.side_effect = torch.OutOfMemoryError("out of memory")
    assert ours.core.reset_prefix_cache()
    assert ours.serve(tokens) == 0
    assert "the checksum of the parameters cannot be computed" in caplog.text


def test_a_move_of_experts_is_no_change(engine: Engines, monkeypatch: pytest.MonkeyPatch):
    """The state has the members of vLLM's `EplbModelState`, which needs GPUs. Half of the experts are on another engine core."""
    ours, tokens = engine(ranks=1, run="run"), prompt(300)
    slots, experts = ours.core.model.weight, torch.randn(16, 4)
    placement = torch.arange(16).view(1, 16)
    state = SimpleNamespace(model=SimpleNamespace(expert_weights=[[slots]]), physical_to_logical_map=placement)
    worker = ours.core.model_executor.driver_worker
    worker.parallel_config = SimpleNamespace(enable_eplb=True)
    worker.model_runner.eplb_state.model_states = {"model": state}
    monkeypatch.setattr(parallel_state, "_EP", SimpleNamespace(rank_in_group=1))
    slots.copy_(experts[8:])
    train(ours, experts[8, 0]).serve(tokens)

    placement.copy_(placement.roll(3))
    slots.copy_(experts[placement[0, 8:]])
    assert ours.core.reset_prefix_cache()
    assert ours.serve(tokens) == LOADED_TOKENS

    slots[0].neg_()
    assert ours.core.reset_prefix_cache()
    assert ours.serve(tokens) == 0
