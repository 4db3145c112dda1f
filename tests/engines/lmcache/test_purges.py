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


def clear_as_operator():
    management = Mock(ManagementModule, clear=lambda force: clear_servers())
    MPCacheServer.clear(Mock(_modules=[management]))


@pytest.fixture
def keys():
    """A key of the model that is purged, and one of another model."""
    return keys_of(new_turn(), "purged") + keys_of(new_turn(), "kept")


@pytest.fixture
def ours(adapter, node, keys):
    """A server that has stored `keys`, and has then learnt of the purge."""
    server = adapter([node.addr], lookup_timeout_ms=10_000)
    for key in keys:
        assert server.store([key], new_chunks(1))
    until(lambda: [model["layouts"] for model in node.models().values()] == [1, 1])
    node.purge("purged")
    wait_for_epochs(node, server.inner._chunks._models._identity_of("purged"))
    return server


def test_a_purge_leaves_the_other_models_of_a_server_alone(ours, keys):
    assert ours.store(keys_of(new_turn(), "kept"), new_chunks(1))
    assert ours.lookup(keys) == [False, True]


def test_only_the_clear_of_an_operator_ends_a_revocation(adapter, node, ours, keys):
    clear_servers()
    assert not ours.store(keys[:1], new_chunks(1)), "other engines than the one that has cleared may have revoked blocks"
    clear_as_operator()
    assert ours.store(keys[:1], new_chunks(1))
    assert adapter([node.addr], lookup_timeout_ms=10_000).lookup(keys) == [True, True]


@pytest.mark.parametrize("clear", [clear_servers, clear_as_operator])
def test_a_purge_explains_no_clear_for_other_models(adapter, node, ours, keys, clear):
    """INV-SAME. The clear may follow an update of another model's weights, even of one that the server has not seen yet."""
    unseen = keys_of(new_turn(), "unseen")
    clear()
    other = adapter([node.addr], lookup_timeout_ms=10_000)
    assert other.store(unseen, new_chunks(1))
    assert other.lookup(keys[1:] + unseen) == [True, True]
    assert ours.lookup(keys[1:] + unseen) == [False, False]
    until(lambda: "was cleared" in node.findings().get("engine_alone", ""))
