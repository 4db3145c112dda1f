"""An engine whose weights are replaced neither loads pages of the former weights nor stores any under their id, and
shares again as soon as its new weights are known (INV-SAME).
"""

from collections.abc import Callable
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
import torch
from engine import PROMPT_TOKENS, Engine, hashes_of, prompt
from models import write_checkpoint
from purge_scenarios import PurgedEngine, VersionScenarios
from scheduler import UPDATES, ModellessScheduler
from sglang.srt.managers.io_struct import AttachHiCacheStorageReqInput
from sglang.srt.managers.scheduler import TypeBasedDispatcher
from sglang.srt.mem_cache.hicache_storage import PoolName
from sglang.srt.runtime_context import get_context, get_parallel
from slow_weights import slow_digests

from hearth import Client
from hearth.sglang.hicache.host_pool import key_of
from hearth.sglang.weights import parameters
from hearth.sglang.weights.changes import COMPUTING_REQUESTS, PASSIVE_REQUESTS
from hearth.sglang.weights.parameters import ReportBoard
from hearth_testkit import until

MISS = {}, 0
SAVER = {"enable_memory_saver": True}


def failed_update(scheduler, folder):
    scheduler.load_result = False, "some tensors have another shape"
    scheduler.update_from_disk(write_checkpoint(folder), weight_version="1")


CHANGES = {
    **{source: lambda scheduler, _, source=source: scheduler.update(source, flush_cache=False) for source in UPDATES},
    "disk": lambda scheduler, folder: scheduler.update_from_disk(write_checkpoint(folder, 1), flush_cache=False),
    "failure": failed_update,
    "version": lambda scheduler, _: scheduler.send("UpdateWeightVersionReqInput", new_version="1"),
    "release": lambda scheduler, _: scheduler.send("ReleaseMemoryOccupationReqInput", tags=["weights"]),
    "call": lambda scheduler, _: scheduler.send("RpcReqInput", method="load_my_weights"),
}


def test_every_request_of_the_scheduler_is_classified(engine):
    kinds = {kind.__name__ for kind in ModellessScheduler(engine()).inner._request_dispatcher._mapping}
    others = kinds - COMPUTING_REQUESTS - PASSIVE_REQUESTS
    changes = {"DumperControlReqInput", "ReleaseMemoryOccupationReqInput", "RpcReqInput"}
    assert {kind for kind in others if "Weight" not in kind} <= changes


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_separates_the_engine_whatever_follows(engine, change, tmp_path):
    before, unflushed, flushed = prompt(), prompt(), prompt()
    ours = engine(served=SAVER)
    scheduler = ModellessScheduler(ours)
    ours.save(before)
    CHANGES[change](scheduler, tmp_path / "new")
    assert ours.load(before) == MISS
    ours.save(unflushed)
    scheduler.flush()
    assert ours.load(before) == ours.load(unflushed) == MISS
    assert ours.save(flushed) == ours.load(flushed)
    other = engine()
    assert other.load(unflushed) == other.load(flushed) == MISS
    assert other.load(before)[1] == PROMPT_TOKENS


@pytest.mark.parametrize(
    ("served", "kind", "fields"),
    [
        ({}, "FlushCacheReqInput", {}),
        ({}, "UpdateWeightVersionReqInput", {"new_version": "default"}),
        ({}, "RpcReqInput", {"method": "save_sharded_model"}),
        ({}, "CheckWeightsReqInput", {"action": "raw_checksum"}),
        (SAVER, "ReleaseMemoryOccupationReqInput", {"tags": ["kv_cache"]}),
        (SAVER | {"enable_weights_cpu_backup": True}, "ReleaseMemoryOccupationReqInput", {}),
    ],
    ids=str,
)
def test_a_request_that_keeps_the_weights_does_not_end_sharing(engine, served, kind, fields):
    tokens, ours = prompt(), engine(served=served)
    ours.save(prompt())
    ModellessScheduler(ours).send(kind, **fields)
    assert ours.save(tokens) == engine().load(tokens)


@pytest.mark.parametrize("kind", ["mha", "swa"])
def test_engines_with_equal_checkpoints_share_again(engine, tmp_path, kind, caplog):
    tokens, ours = prompt(), engine(kind)
    ours.save(prompt())
    ModellessScheduler(ours).update_from_disk(write_checkpoint(tmp_path / "new", 1), weight_version="1")
    ours.save(tokens)
    assert engine(kind, model=write_checkpoint(tmp_path / "copy", 1)).load(tokens)[1] == PROMPT_TOKENS
    assert "shares no blocks" not in caplog.text


def test_pages_are_not_stored_while_the_cache_has_some_of_earlier_weights(engine, tmp_path, caplog):
    tokens, ours, new = prompt(), engine(), write_checkpoint(tmp_path / "new", 1)
    scheduler = ModellessScheduler(ours)
    scheduler.send("ContinueGenerationReqInput")
    scheduler.update_from_disk(new, flush_cache=False)
    for _ in range(2):
        ours.save(tokens)
    assert caplog.text.count("/flush_cache") == 1
    assert engine(model=new).load(tokens) == MISS


def train_with_version_in_each_part(scheduler, version):
    scheduler.flush()
    scheduler.update("distributed", parts=3, weight_version=version, flush_cache=False)


def train_with_version_at_the_end(scheduler, version):
    scheduler.update("tensor")
    scheduler.send("UpdateWeightVersionReqInput", new_version=version)


@pytest.mark.parametrize("train", [train_with_version_in_each_part, train_with_version_at_the_end])
def test_engines_share_an_equal_version_only_within_a_named_run(engine, train):
    def trained(versions, **settings):
        ours = engine(**settings)
        scheduler = ModellessScheduler(ours)
        for version in versions:
            ours.save(prompt())
            train(scheduler, version)
        return ours

    tokens = prompt()
    trained("12").save(tokens)
    assert trained("12").load(tokens) == MISS
    stored = trained("12", run="a").save(tokens)
    assert trained("2", run="a").load(tokens) == stored
    assert trained("1", run="a").load(tokens) == trained("12", run="b").load(tokens) == MISS
    assert trained("212", run="a").load(tokens) == MISS, "the trainer has rolled back"
    assert trained("22", run="a").load(tokens) == MISS, "the weights have changed, but their version has not"


def test_pages_of_half_replaced_weights_are_not_stored(engine):
    tokens, ours = prompt(), engine(run="a")
    scheduler, (kind, fields) = ModellessScheduler(ours), UPDATES["tensor"]
    scheduler.send("BeginWeightUpdateReqInput")
    scheduler.send(kind, **fields, weight_version="1")
    ours.save(tokens)
    scheduler.send("EndWeightUpdateReqInput")
    assert ours.load(tokens) == MISS


def test_pages_of_replaced_weights_are_demoted(engine):
    tokens, ours = prompt(), engine()
    ours.save(tokens)
    pool = ours.controller.storage_backend._pools[PoolName.KV]
    with patch.object(Client, "demote", autospec=True) as demote:
        ModellessScheduler(ours).update("ipc")
        ours.load(prompt())
        until(lambda: demote.call_count == len(pool.clients))
    keys = list(map(key_of, hashes_of(tokens)))
    assert [call.args for call in demote.call_args_list] == [(client, keys) for client in pool.clients]


def test_a_backend_that_is_attached_to_a_running_engine_does_not_share(engine):
    tokens = prompt()
    engine().save(tokens)
    dispatcher = TypeBasedDispatcher([(AttachHiCacheStorageReqInput, lambda _: engine())])
    assert dispatcher(AttachHiCacheStorageReqInput(hicache_storage_backend="dynamic")).load(tokens) == MISS


def test_an_engine_serves_while_its_weights_are_read_and_shares_afterwards(engine):
    tokens = prompt()
    stored = engine().save(tokens)
    with slow_digests():
        ours = engine()
        assert ours.load(tokens) == MISS
    assert ours.load(tokens) == stored


def test_a_resumed_run_shares_a_version_only_after_the_same_files(engine, tmp_path):
    def resumed(folder, seed):
        ours = engine(run="a")
        ModellessScheduler(ours).update_from_disk(write_checkpoint(tmp_path / folder, seed), weight_version="1")
        return ours

    tokens = prompt()
    stored = resumed("first", 1).save(tokens)
    assert resumed("copy", 1).load(tokens) == stored
    assert resumed("other", 2).load(tokens) == MISS


def send_step_12(ours: Engine, value: float) -> Engine:
    """Sends weights to the engine that was created last, under the version `step-12`."""
    ours.owner.weight[0, 0] = value
    ModellessScheduler(ours).update("tensor", weight_version="step-12")
    return ours


def test_a_restarted_run_shares_a_version_only_for_the_same_parameters(engine):
    tokens = prompt()
    stored = send_step_12(engine(run="a"), 1).save(tokens)
    assert send_step_12(engine(run="a"), 2).load(tokens) == MISS
    assert send_step_12(engine(run="a"), 1).load(tokens) == stored


@pytest.mark.parametrize("kind", ["FlushCacheReqInput", "ContinueGenerationReqInput"])
@pytest.mark.parametrize("is_reloaded", [False, True])
def test_weights_that_are_written_directly_get_no_earlier_pages(engine, tmp_path, kind: str, *, is_reloaded: bool):
    tokens, later = prompt(), prompt()
    engine().save(tokens)
    ours = engine()
    scheduler = ModellessScheduler(ours)
    if is_reloaded:
        scheduler.update_from_disk(write_checkpoint(tmp_path / "copy"))
    ours.owner.weight.neg_()
    scheduler.send(kind)
    assert ours.load(tokens) == MISS
    ours.save(later)
    assert engine().load(later) == MISS


def test_the_parameters_are_read_at_the_start_and_once_before_the_first_step(engine, monkeypatch):
    reads = Mock(wraps=parameters.checksum_rank)
    monkeypatch.setattr(parameters, "checksum_rank", reads)
    ours = engine(run="a")
    scheduler = ModellessScheduler(ours)
    ours.save(prompt())
    scheduler.update("tensor", parts=3, weight_version="1")
    ours.owner.weight_updater.offload_tags.add("weights")
    scheduler.send("ContinueGenerationReqInput")
    assert reads.call_count == 1

    ours.owner.weight_updater.offload_tags.clear()
    ours.save(prompt())
    ours.save(prompt())
    assert reads.call_count == 2


@pytest.fixture
def two_ranks(engine, monkeypatch) -> Callable[..., list[Engine]]:
    """Starts the ranks of an engine with latent attention, which have equal pages, and trains each with one of the `values`."""

    def start(*values: float) -> list[Engine]:
        store = torch.distributed.HashStore()
        ranks = []
        for rank, value in enumerate(values):
            monkeypatch.setattr(ReportBoard, "of_engine", Mock(return_value=ReportBoard(store, rank, len(values))))
            ranks.append(send_step_12(engine("mla", rank=(rank, len(values)), run="a"), value))
        return ranks

    return start


def test_all_ranks_derive_one_id_from_the_parameters_of_all_without_waiting(two_ranks):
    def after_step(*values: float) -> list[Engine]:
        ranks = two_ranks(*values)
        for rank in ranks:
            rank.owner.step()
        return ranks

    early, tokens = prompt(), prompt()
    first, second = two_ranks(1, 2)
    first.save(early)
    second.owner.step()
    assert second.load(early) == MISS, "the second rank had not reported"
    stored = first.save(tokens)
    assert [rank.load(tokens) for rank in after_step(1, 2)] == [stored, stored]
    assert [rank.load(tokens) for rank in after_step(1, 3)] == [MISS, MISS]


def test_after_a_mere_flush_a_rank_loads_before_the_others_have_reported(two_ranks):
    tokens = prompt()
    first, second = two_ranks(1, 2)
    first.owner.step()
    second.owner.step()
    stored = first.save(tokens)
    assert second.load(tokens) == stored
    ModellessScheduler(second).flush()
    assert second.load(tokens) == stored


def test_a_move_of_experts_is_no_change(engine, monkeypatch):
    ours, tokens = engine(run="a"), prompt()
    slots, placement = ours.owner.weight, torch.arange(8).view(1, 8)
    ours.owner.model.routed_experts_weights_of_layer = {0: [slots]}
    metadata = SimpleNamespace(physical_to_logical_map_cpu=placement)
    monkeypatch.setattr("sglang.srt.eplb.expert_location.get_global_expert_location_metadata", lambda: metadata)
    get_context().override("test", enable_eplb=True)
    with get_parallel().override(moe_ep_rank=0, moe_tp_rank=0):
        send_step_12(ours, 1).save(tokens)
        placement.copy_(placement.roll(3))
        slots.copy_(slots.roll(3, dims=0))
        ModellessScheduler(ours).flush()
        assert ours.load(tokens)[1] == PROMPT_TOKENS

        slots.copy_(slots.roll(3, dims=0))
        ModellessScheduler(ours).flush()
        assert ours.load(tokens) == MISS


class TestPurges(VersionScenarios):
    @pytest.fixture
    def start(self, engine, node):
        def start_engine():
            ours = engine(addr=[node.addr], run="run", lookup_timeout_ms=10_000, load_timeout_ms=10_000)
            ours.cache.check_hicache_events()
            scheduler = ModellessScheduler(ours)
            return PurgedEngine(
                ours.controller.storage_backend._identity,
                compute=ours.save,
                load=lambda tokens: ours.load(tokens)[1],
                empty=ours.cache.reset,
                set_version=lambda version: scheduler.send("UpdateWeightVersionReqInput", new_version=version),
            )

        return start_engine


@pytest.mark.parametrize("served", [{"disaggregation_mode": "decode", "hicache_ratio": 2}, {"language_only": True}], ids=str)
def test_an_engine_that_receives_results_of_another_stores_nothing(engine, served):
    """During a rolling restart, the other engine may still have the former weights."""
    ours, tokens = engine(served=served), prompt()
    ours.save(tokens)
    assert ours.load(tokens) == MISS


def test_an_engine_stores_nothing_after_its_role_has_changed_to_decode(engine):
    ours, before, after = engine(), prompt(), prompt()
    assert ours.save(before) == ours.load(before)
    get_context().override("role_switch.flip", disaggregation_mode="decode")
    ours.save(after)
    assert ours.load(after) == MISS
