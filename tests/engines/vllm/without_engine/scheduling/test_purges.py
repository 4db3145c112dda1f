"""Purges of a model whose engines use the connector or the tier (INV-REVOKE)."""

from contextlib import closing
from functools import partial
from unittest.mock import Mock, patch

import pytest
from purge_scenarios import (
    TURN_TOKENS,
    PurgedEngine,
    StartEngine,
    VersionScenarios,
    hashes_of_turns,
    new_turn,
    served_name,
    wait_for_epochs,
)
from test_features import Engines, new_request, serve, serve_with_image, step_until
from test_segments import Engine, engine, own_node, prompt
from test_tier import REQUESTS, Memory, asked, chunks
from vllm.config import KVTransferConfig
from vllm.v1.kv_offload.base import LookupResult

from hearth.engine.identity.identity import EngineIdentity
from hearth_testkit import Node, until

__all__ = ["engine", "own_node"]


@pytest.fixture
def node(own_node: Node) -> Node:
    return own_node


def identity_of(ours: Engine) -> EngineIdentity:
    return ours.scheduler.connector._scheduler._identity


def purge(node: Node, ours: Engine) -> None:
    node.purge(served_name(node))
    wait_for_epochs(node, identity_of(ours))


class TestConnector(VersionScenarios):
    @pytest.fixture
    def start(self, engine: Engines, node: Node) -> StartEngine:
        def start_engine() -> PurgedEngine:
            ours = engine(ranks=2, addr=node.addr, run="run")

            def serve_turns(tokens: list[int]) -> int:
                return ours.serve([*tokens, 3])

            def empty() -> None:
                assert ours.core.reset_prefix_cache(reset_connector=True)

            return PurgedEngine(identity_of(ours), serve_turns, serve_turns, empty, ours.core.set_weight_version)

        return start_engine


class TestTier(VersionScenarios):
    @pytest.fixture
    def start(self, node: Node, request: pytest.FixtureRequest) -> StartEngine:
        def start_engine() -> PurgedEngine:
            ours = Memory([node.addr], run="run", lookup_timeout_ms=10_000, load_timeout_ms=10_000)
            request.addfinalizer(ours.close)
            weights = ours.manager.secondary_tiers[0]._store._weights
            # There is no engine, so the test calls what the hooks for its methods would.
            weights.record_external_reset = partial(weights._record_reset, includes_store=True)

            def compute(tokens: list[int]) -> None:
                hashes = hashes_of_turns(tokens)
                ours.store(asked(tokens, hashes), chunks(len(hashes), hashes))

            def load(tokens: list[int]) -> int:
                hashes = hashes_of_turns(tokens)
                context = asked(tokens, hashes)
                ours.add(context)
                results = ours.lookup(context, list(chunks(len(hashes), hashes)))
                ours.manager.on_request_finished(context)
                return results.count(LookupResult.HIT) * TURN_TOKENS

            def set_version(version: str) -> None:
                weights._set_version(lambda _: None, version)

            return PurgedEngine(weights.identity, compute, load, ours.reset, set_version)

        return start_engine


def test_a_request_that_runs_during_a_purge_saves_nothing_more(engine: Engines, node: Node):
    ours, tokens = engine(ranks=1, addr=node.addr, step_tokens=256), prompt(1_025)
    running = ours.add(tokens)
    step_until(ours, lambda: running.num_computed_tokens == 256)
    purge(node, ours)
    assert not ours.core.reset_prefix_cache(reset_connector=True)
    step_until(ours, running.is_finished)
    ours.finish_saves()
    assert ours.core.reset_prefix_cache(reset_connector=True)
    assert ours.serve(tokens[:257]) == 0
    assert engine(ranks=1, addr=node.addr).serve(tokens) == 256


def test_an_engine_with_embeddings_from_before_a_purge_is_not_empty(engine: Engines, node: Node):
    ours, tokens = engine(ranks=1, addr=node.addr), prompt(900)
    serve_with_image(ours, tokens, "cat")
    purge(node, ours)
    assert ours.core.reset_prefix_cache()
    assert identity_of(ours)._cache_epoch() == 0
    serve_with_image(ours, tokens, "cat")
    assert ours.core.reset_prefix_cache()
    ours.core.reset_encoder_cache()
    until(lambda: not node.engines_to_empty(ours.model))
    assert serve_with_image(ours, tokens, "cat") == (0, True)


def test_a_decode_engine_saves_nothing_that_it_has_received(engine: Engines, node: Node):
    """During a rolling restart, the prefill engine may still have the former weights."""
    decode, tokens = engine(ranks=1, addr=node.addr), prompt(1_025)
    decode.scheduler.connector._is_in_multi_connector = True
    decode.serve(new_turn())

    request = new_request(tokens[:513])
    request.kv_transfer_params = {"do_remote_prefill": True}
    serve(decode, request)
    decode.finish_saves()
    assert engine(ranks=1, addr=node.addr).serve(tokens) == 0
    assert decode.core.reset_prefix_cache()
    assert decode.serve(tokens) == 1_024, "it still loads"


def test_a_tier_saves_nothing_on_top_of_blocks_that_a_later_request_has_received(node: Node):
    tokens = new_turn()
    hashes = hashes_of_turns(tokens)
    with closing(Memory([node.addr])) as ours:
        store = ours.manager.secondary_tiers[0]._store
        local, remote = asked(tokens, hashes), asked(tokens, hashes)
        REQUESTS[remote.req_id].kv_transfer_params = {"do_remote_prefill": True}
        ours.add(local)
        ours.add(remote)
        refused, unrelated = chunks(1, hashes), chunks(1)
        with patch.object(ours, "add"):
            ours.store(local, refused)
        ours.store(asked(tokens, [key[:-4] for key in unrelated]), unrelated)
        assert store._client.exists([*refused, *unrelated], deadline_ms=10_000) == [False, True]
        until(lambda: "it has received" in node.findings().get("engine_limited", ""))


@pytest.mark.parametrize(
    ("other_tiers", "other_connectors", "is_saved"),
    [([], [], True), ([], ["NixlConnector"], True), ([], ["LMCacheConnectorV1"], False), ([{"type": "example"}], [], False)],
    ids=["alone", "prefill connector", "other connector", "other tier"],
)
def test_a_tier_beside_another_store_saves_nothing(
    node: Node, monkeypatch, other_tiers: list[dict], other_connectors: list[str], *, is_saved: bool
):
    connectors = [{"kv_connector": name} for name in ["OffloadingConnector", *other_connectors]]
    transfer = KVTransferConfig("MultiConnector", kv_role="kv_both", kv_connector_extra_config={"connectors": connectors})
    monkeypatch.setattr("hearth.vllm.tier.offloading.running_core", lambda: Mock(vllm_config=Mock(kv_transfer_config=transfer)))
    with closing(Memory([node.addr], other_tiers=other_tiers)) as ours:
        store = ours.manager.secondary_tiers[0]._store
        tokens = new_turn()
        hashes = hashes_of_turns(tokens)
        stored = chunks(1, hashes)
        ours.store(asked(tokens, hashes), stored)
        assert store._client.exists(list(stored), deadline_ms=10_000) == [is_saved]
        if not is_saved:
            until(lambda: "another store" in node.findings().get("engine_limited", ""))


def test_an_engine_without_epochs_is_reported(engine: Engines, node: Node):
    with patch("hearth.client.AdapterClient.fetch_epochs", return_value=None):
        engine(ranks=1, addr=node.addr)
        until(lambda: "epochs" in node.findings().get("engine_off", ""))
    until(lambda: "engine_off" not in node.findings())
