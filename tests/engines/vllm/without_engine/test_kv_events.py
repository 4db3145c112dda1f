"""The order of an engine's events about stored blocks."""

import random

import pytest
from vllm import SamplingParams
from vllm.v1.request import Request

from hearth.vllm.kv_events import StoredBlockEvents

BLOCKS, BLOCK_TOKENS = 6, 16
TOKENS = list(range(BLOCKS * BLOCK_TOKENS))
KEYS = [bytes([number]) * 32 for number in range(BLOCKS)]
WORKERS = (b"first", b"second")


@pytest.fixture
def events() -> StoredBlockEvents:
    """Expects all blocks of a prompt from two workers."""
    events = StoredBlockEvents(BLOCK_TOKENS, None)
    events.workers = frozenset(WORKERS)
    events.expect_blocks(Request("request", TOKENS, SamplingParams(), None), 0, KEYS, None)
    return events


def take_tokens(events: StoredBlockEvents) -> list[int]:
    return [token for event in events.take() for token in event.token_ids]


@pytest.mark.parametrize("seed", range(5))
def test_blocks_are_published_in_prompt_order_whenever_their_puts_finish(events, seed):
    parts = [(worker, key) for worker in WORKERS for key in KEYS] * 2
    random.Random(seed).shuffle(parts)
    events.record_stored(parts)
    assert take_tokens(events) == TOKENS


def test_blocks_wait_for_a_parent_that_one_worker_has_not_stored(events):
    late = (WORKERS[1], KEYS[2])
    events.record_stored([(worker, key) for worker in WORKERS for key in KEYS if (worker, key) != late])
    assert take_tokens(events) == TOKENS[: 2 * BLOCK_TOKENS]
    events.record_stored([late])
    assert take_tokens(events) == TOKENS[2 * BLOCK_TOKENS :]
