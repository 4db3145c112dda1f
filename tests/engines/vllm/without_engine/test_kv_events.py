"""The order of an engine's events about stored blocks."""

import random

import pytest
from vllm import SamplingParams
from vllm.v1.request import Request

from hearth.vllm.kv_events import BlockGeometry, StoredBlockEvents

BLOCKS, BLOCK_TOKENS, SEGMENT_BLOCKS = 12, 16, 2
TOKENS = list(range(BLOCKS * BLOCK_TOKENS))
HASHES = [bytes([number]) * 32 for number in range(BLOCKS)]
KEYS = HASHES[SEGMENT_BLOCKS - 1 :: SEGMENT_BLOCKS]
PARTS = [("weights", part, key) for part in range(2) for key in KEYS]


@pytest.fixture
def events() -> StoredBlockEvents:
    """Expects all segments of a prompt, with two parts each."""
    events = StoredBlockEvents(BlockGeometry(BLOCK_TOKENS, BLOCK_TOKENS, SEGMENT_BLOCKS), 2, None)
    events.expect_segments(Request("request", TOKENS, SamplingParams(), None, block_hasher=lambda _: HASHES), 0, KEYS, None)
    return events


def take_tokens(events: StoredBlockEvents) -> list[int]:
    taken = events.take()
    assert all(event.block_size * len(event.block_hashes) == len(event.token_ids) for event in taken)
    assert {event.block_size for event in taken} <= {BLOCK_TOKENS}, "events keep the engine's block size"
    return [token for event in taken for token in event.token_ids]


@pytest.mark.parametrize("seed", range(5))
def test_blocks_are_published_in_prompt_order_whenever_their_puts_finish(events, seed):
    parts = PARTS * 2
    random.Random(seed).shuffle(parts)
    events.record_stored(parts, "weights")
    assert take_tokens(events) == TOKENS


def test_blocks_wait_for_a_parent_that_one_worker_has_not_stored(events):
    late = ("weights", 1, KEYS[2])
    events.record_stored([part for part in PARTS if part != late] + [("earlier", 1, KEYS[2])], "weights")
    assert take_tokens(events) == TOKENS[: 2 * SEGMENT_BLOCKS * BLOCK_TOKENS]
    events.record_stored([late], "weights")
    assert take_tokens(events) == TOKENS[2 * SEGMENT_BLOCKS * BLOCK_TOKENS :]
