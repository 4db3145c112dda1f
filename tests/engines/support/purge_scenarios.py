"""The tests of purges that every adapter must pass (INV-REVOKE). The suite of each adapter has a subclass of them."""

import random
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from hashlib import sha256
from unittest.mock import patch

from hearth.client import AdapterClient
from hearth.engine.identity.epochs import Epochs, EpochWatcher
from hearth.engine.identity.identity import EngineIdentity
from hearth.engine.reports.layouts import EngineLayout
from hearth.engine.reports.reporter import EngineReporter
from hearth_testkit import Node, until

TURN_TOKENS = 256


@dataclass
class PurgedEngine:
    """An engine of any adapter."""

    identity: EngineIdentity
    compute: Callable[[list[int]], object]
    """Serves a prompt, and waits for its saves."""
    load: Callable[[list[int]], int]
    """Returns how many tokens of a prompt the engine loads."""
    empty: Callable[[], object]
    """Resets all caches, with the call that also implies new weights if the engine has one."""
    set_version: Callable[[str], object] | None = None


StartEngine = Callable[[], PurgedEngine]


def new_turn() -> list[int]:
    return random.choices(range(3, 4_096), k=TURN_TOKENS)


def hashes_of_turns(tokens: list[int]) -> list[bytes]:
    """Returns a chained hash for each turn, for adapters in whose tests one chunk stands for a turn."""
    return [sha256(str(tokens[:end]).encode()).digest() for end in range(TURN_TOKENS, len(tokens) + 1, TURN_TOKENS)]


def served_name(node: Node) -> str:
    until(lambda: any(model["layouts"] for model in node.models().values()))
    (name,) = node.models()
    return name


def wait_for_epochs(node: Node, *identities: EngineIdentity) -> Epochs:
    """Waits until the engines have received the node's epochs. They apply them only in their next call."""
    with AdapterClient(node.addr) as client:
        watchers = [EpochWatcher(client), *(identity._watcher for identity in identities)]
        until(lambda: all(each.current and each.current.latest == watchers[0].current.latest for each in watchers))
    return watchers[0].current


@contextmanager
def without_epochs(identity: EngineIdentity) -> Iterator[None]:
    """Keeps an engine from learning of purges. Its transfers still reach the node, which is the worst case."""
    with patch.object(identity._watcher, "_refresh"):
        yield


class PurgeScenarios:
    """Needs the fixtures `node`, which only this test uses, and `start`, which starts an engine of a named run on it."""

    def test_nothing_from_before_a_purge_is_saved_until_the_engine_is_emptied(self, node: Node, start: StartEngine):
        first, second = new_turn(), new_turn()
        emptied, late = start(), start()
        emptied.compute(first)
        assert late.load(first) == TURN_TOKENS
        late.compute(first + new_turn())
        model = served_name(node)
        with without_epochs(late.identity):
            node.purge(model)
            late.compute(first + new_turn())
        wait_for_epochs(node, emptied.identity, late.identity)
        late.compute(first + second)
        until(lambda: len(node.engines_to_empty(model)) == 2)

        emptied.empty()
        until(lambda: len(node.engines_to_empty(model)) == 1)
        assert emptied.load(first) == 0
        emptied.compute(first)
        assert start().load(first + second) == TURN_TOKENS, "the second turn was computed on top of a revoked one"

        late.empty()
        continued = first + new_turn()
        late.compute(continued)
        assert start().load(continued) == 2 * TURN_TOKENS

    def test_an_engine_that_is_emptied_before_it_learns_of_the_purge_shares_or_is_reported(self, node: Node, start: StartEngine):
        ours, turn = start(), new_turn()
        ours.compute(turn)
        model = served_name(node)
        with without_epochs(ours.identity):
            node.purge(model)
            ours.empty()
        wait_for_epochs(node, ours.identity)
        until(lambda: not node.engines_to_empty(model))
        assert ours.load(turn) == 0
        ours.compute(turn)
        assert start().load(turn) == TURN_TOKENS

    def test_a_start_without_a_node_and_a_purge_of_another_model_keep_the_own_cache_valid(self, node: Node, start: StartEngine):
        node.kill()
        ours, first = start(), new_turn()
        ours.compute(first)
        assert ours.identity.refresh() is None
        node.start()
        wait_for_epochs(node, ours.identity)
        # The client needs a moment to notice that the node is back.
        until(lambda: ours.identity._watcher._client.submit_lookup([bytes(32)]).result().statuses == ["not_stored"])
        ours.compute(new_turn())
        served_name(node)

        with AdapterClient(node.addr) as client, closing(EngineReporter(client, "other")) as other:
            other.set_layout(EngineLayout("test", "00000001", epoch=1), {})
            until(lambda: node.models().get("other", {}).get("layouts"))
        node.purge("other")
        assert wait_for_epochs(node, ours.identity).latest > 1
        continued = first + new_turn()
        start().compute(first)
        ours.compute(continued)
        assert start().load(continued) == 2 * TURN_TOKENS


class VersionScenarios(PurgeScenarios):
    """The further tests for adapters that see the versions of weights."""

    def test_a_purge_covers_twenty_versions(self, node: Node, start: StartEngine):
        ours = start()
        turns = {str(version): new_turn() for version in range(21)}

        def switch_to(version: str) -> None:
            ours.set_version(version)
            ours.empty()

        for version, turn in turns.items():
            switch_to(version)
            ours.compute(turn)
        # An engine does not return to a version that it has had.
        ours = start()
        switch_to("0")
        assert ours.load(turns.pop("0")) == TURN_TOKENS
        # The engine still asks for the former keys, so the misses are due to the node.
        with without_epochs(ours.identity):
            node.purge(served_name(node))
            for version, turn in reversed(turns.items()):
                switch_to(version)
                assert ours.load(turn) == 0, version
