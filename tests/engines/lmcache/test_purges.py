"""Purges of a model whose engines use LMCache servers (INV-REVOKE)."""

from unittest.mock import Mock

import pytest
from adapters import clear_servers, new_chunks
from lmcache.v1.distributed.api import ObjectKey
from lmcache.v1.multiprocess.modules.management import ManagementModule
from lmcache.v1.multiprocess.server import MPCacheServer
from purge_scenarios import TURN_TOKENS, PurgedEngine, PurgeScenarios, hashes_of_turns, new_turn, wait_for_epochs

from hearth_testkit import until


def keys_of(tokens, model="a/model"):
    return [ObjectKey(chunk_hash, model, 0x01000100) for chunk_hash in hashes_of_turns(tokens)]


class TestPurges(PurgeScenarios):
    @pytest.fixture
    def start(self, adapter, node):
        def start_server():
            ours = adapter([node.addr], lookup_timeout_ms=10_000)
            models = ours.inner._chunks._models
            return PurgedEngine(
                models._identity_of("a/model"),
                compute=lambda tokens: ours.store(keys_of(tokens), new_chunks(len(tokens) // TURN_TOKENS)),
                load=lambda tokens: sum(ours.lookup(keys_of(tokens))) * TURN_TOKENS,
                # `StorageManager.clear` would concern all servers in this process.
                empty=lambda: models.record_clear(is_from_operator=True),
            )

        return start_server


def test_a_purge_and_its_clear_leave_the_other_models_of_a_server_alone(adapter, node):
    ours = adapter([node.addr], lookup_timeout_ms=10_000)
    keys = keys_of(new_turn(), "purged") + keys_of(new_turn(), "kept")
    for key in keys:
        assert ours.store([key], new_chunks(1))
    until(lambda: [model["layouts"] for model in node.models().values()] == [1, 1])
    node.purge("purged")
    wait_for_epochs(node, ours.inner._chunks._models._identity_of("purged"))
    assert ours.store(keys_of(new_turn(), "kept"), new_chunks(1))
    clear_servers()
    assert ours.lookup(keys) == [False, True]

    assert not ours.store(keys[:1], new_chunks(1)), "other engines than the one that has cleared may have revoked blocks"
    management = Mock(ManagementModule, clear=lambda force: clear_servers())
    MPCacheServer.clear(Mock(_modules=[management]))
    assert ours.store(keys[:1], new_chunks(1))
    assert adapter([node.addr], lookup_timeout_ms=10_000).lookup(keys) == [True, True]
