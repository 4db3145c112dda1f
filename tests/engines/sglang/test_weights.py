"""An engine whose weights are replaced neither loads pages of the former weights nor stores any under their id, and
shares again as soon as its new weights are known (INV-SAME).
"""

from unittest.mock import patch

import pytest
from engine import PROMPT_TOKENS, hashes_of, prompt
from models import write_checkpoint
from purge_scenarios import PurgedEngine, VersionScenarios
from scheduler import UPDATES, ModellessScheduler
from sglang.srt.managers.io_struct import AttachHiCacheStorageReqInput
from sglang.srt.managers.scheduler import TypeBasedDispatcher
from sglang.srt.mem_cache.hicache_storage import PoolName
from sglang.srt.runtime_context import get_context
from slow_weights import slow_digests

from hearth import Client
from hearth.sglang.hicache.host_pool import key_of
from hearth.sglang.weight_changes import COMPUTING_REQUESTS, PASSIVE_REQUESTS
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


class TestPurges(VersionScenarios):
    empty_implies_new_weights = False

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
