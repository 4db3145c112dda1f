"""The forwarding of KV events to the router, through real nodes."""

import struct
from contextlib import ExitStack, suppress

import pytest

from hearth.client import AdapterClient
from hearth.engine.reports import events
from hearth.engine.reports.events import EventForwarder
from hearth.engine.reports.reporter import EngineReporter
from hearth_testkit import Node, running_cluster, until

BLOCK_TOKENS = 4
ENGINE = ("engine", 0)


@pytest.fixture
def start():
    """Returns a function that starts the reports of one rank of an engine, and returns the forwarder of its events."""
    with ExitStack() as resources:

        def start_rank(node: Node, dp_rank: int = 0) -> EventForwarder:
            client = resources.enter_context(AdapterClient(node.addr))
            reporter = EngineReporter(client, "m", instance="engine", dp_rank=dp_rank)
            resources.callback(reporter.close)
            return reporter.offer_events(lambda: BLOCK_TOKENS)

        yield start_rank


def pack(value: object) -> bytes:
    """Encodes the types of a batch in MessagePack."""
    match value:
        case None:
            return b"\xc0"
        case int():
            return b"\xce" + struct.pack(">I", value)
        case float():
            return b"\xcb" + struct.pack(">d", value)
        case str():
            return b"\xdb" + struct.pack(">I", len(value)) + value.encode()
        case _:
            return b"\xdd" + struct.pack(">I", len(value)) + b"".join(map(pack, value))


def prompt(number: int) -> list[int]:
    return [number] * BLOCK_TOKENS


def stored(number: int, padding_bytes: int = 0) -> bytes:
    """Returns a batch that stores the block of `prompt(number)`. The router skips the event with the padding."""
    return pack([0.0, [["BlockStored", [number], None, prompt(number), BLOCK_TOKENS, None], ["Padding", "x" * padding_bytes]]])


def removed(number: int) -> bytes:
    return pack([0.0, [["BlockRemoved", [number]]]])


def wait_for_prompts(node: Node, expected: set[int], rank: tuple[str, int] = ENGINE) -> None:
    """Waits until the router finds exactly these of the prompts 0 to 5 in a rank."""

    def are_found() -> bool:
        # A node responds with 503 while it has no router.
        with suppress(AssertionError):
            return {number for number in range(6) if node.cached_tokens("m", prompt(number)).get(rank)} == expected
        return False

    until(are_found)


def test_the_router_follows_each_rank_without_a_periodic_report(node, start, monkeypatch):
    first, second = start(node), start(node, dp_rank=1)
    first.add(stored(1))
    second.add(stored(2))
    wait_for_prompts(node, {1})
    wait_for_prompts(node, {2}, ("engine", 1))

    monkeypatch.setattr(EngineReporter, "_send", lambda _: None)
    for batch in (stored(3), removed(1), stored(4)):
        first.add(batch)
    wait_for_prompts(node, {3, 4})
    wait_for_prompts(node, {2}, ("engine", 1))


def test_a_new_router_receives_the_earlier_events_through_another_node(hearthd, tmp_path, start):
    with running_cluster(2, hearthd, tmp_path, flags=["--prefault-arena=false"]) as nodes:
        router, other = nodes
        forwarder = start(other)
        # The largest batch passes both nodes.
        for batch in (stored(1), stored(2, events.BATCH_BYTES_MAX - 1_000), removed(1)):
            forwarder.add(batch)
        wait_for_prompts(other, {2})

        router.kill()
        forwarder.add(stored(3))
        router.start()
        wait_for_prompts(other, {2, 3})


def test_the_buffer_is_bounded_while_the_node_stalls_and_a_loss_discards_the_blocks(node, start):
    forwarder = start(node)
    forwarder.add(stored(1))
    wait_for_prompts(node, {1})

    node.pause()
    # The request in flight may have the first large batch, but nothing after it.
    for batch in (stored(0, 6 << 20), removed(1), stored(2, 6 << 20), stored(3, 6 << 20), stored(4, 6 << 20)):
        forwarder.add(batch)
    assert sum(map(len, forwarder._batches.values())) <= events.BUFFER_BYTES_MAX
    node.resume()
    wait_for_prompts(node, {3, 4})


def test_a_batch_that_no_request_can_carry_counts_as_lost(node, start):
    forwarder = start(node)
    forwarder.add(stored(1))
    wait_for_prompts(node, {1})
    forwarder.add(stored(2, 9 << 20))
    forwarder.add(stored(3))
    wait_for_prompts(node, {3})
