"""Tests of the decision whether to load or to compute."""

from itertools import groupby

import pytest

from hearth.engine.device.load_deadline import SLACK_SECONDS_MIN, LoadDeadline
from hearth.vllm.connector.scheduling.machines.load_cost import BACKOFF_SECONDS_MIN, ComputeSpeed, LoadCost, count_pairs

BLOCK_TOKENS, BLOCKS = 16, 200
TOKENS = BLOCKS * BLOCK_TOKENS
TOKEN_SECONDS, PAIR_SECONDS = 1e-4, 1e-7
NOW = 1_000


def compute_seconds(first: int, last: int) -> float:
    return TOKEN_SECONDS * (last - first) + PAIR_SECONDS * count_pairs(first, last)


@pytest.fixture
def cost() -> LoadCost:
    """An engine that has measured its own speed."""
    cost = LoadCost()
    for first in range(0, 16_384, 2_048):
        cost.compute.record(2_048, count_pairs(first, first + 2_048), compute_seconds(first, first + 2_048))
    return cost


def test_the_time_to_compute_depends_on_the_position(cost):
    for first, last in [(0, 100), (0, 8_192), (30_000, 32_000)]:
        assert cost.compute.seconds(first, last) == pytest.approx(compute_seconds(first, last), rel=0.01)


def test_equal_steps_give_the_time_of_a_token():
    speed = ComputeSpeed()
    assert speed.seconds(0, 100) is None
    for _ in range(3):
        speed.record(1_000, count_pairs(0, 1_000), 2)
    assert speed.seconds(0, 500) == pytest.approx(1)


def record(cost: LoadCost, tier: str, blocks: int, seconds: float, now: float) -> None:
    cost.record_load(tier, blocks * BLOCK_TOKENS, seconds, compute_seconds(0, TOKENS) / TOKENS, now)


def make_slow(cost: LoadCost, tier: str) -> None:
    """Records two slow loads, one after the other, and lets a request try the tier again at the time `NOW`."""
    for end in (NOW - 20, NOW):
        record(cost, tier, 10, 10, end)
    assert chosen(cost, [tier] * BLOCKS) == BLOCKS // 10


def chosen(cost: LoadCost, tiers: list[str], now: float = NOW) -> int:
    """Returns the number of blocks to load, given the tier of each."""
    runs = []
    end = 0
    for tier, alike in groupby(tiers):
        end += len(list(alike)) * BLOCK_TOKENS
        runs.append((end, tier))
    return cost.choose_load_end(0, runs, range(BLOCK_TOKENS, end + 1, BLOCK_TOKENS), now) // BLOCK_TOKENS


def test_everything_is_loaded_until_loads_were_slow(cost):
    tiers = ["host"] * BLOCKS
    assert chosen(LoadCost(), tiers) == chosen(cost, tiers) == BLOCKS
    record(cost, "host", 100, 0.01, 0)
    assert chosen(cost, tiers) == BLOCKS
    make_slow(cost, "nvme")
    assert chosen(cost, tiers) == BLOCKS, "only that tier is slow"


def test_the_loads_of_one_stall_do_not_make_a_tier_slow(cost):
    for load in range(8):
        record(cost, "host", 0, 4, NOW + load / 10)
    assert [chosen(cost, ["host"] * BLOCKS, NOW + 1) for _ in range(2)] == [BLOCKS, BLOCKS]


def test_small_loads_do_not_hide_the_speed_of_a_tier(cost):
    """The duration of a small load is the latency of the store."""
    for blocks, seconds in [(500, 0.05), (2, 0.05), (0, 0.05), (1, 0.05)]:
        record(cost, "host", blocks, seconds, 0)
        assert chosen(cost, ["host"] * BLOCKS) == BLOCKS


def test_blocks_on_a_slow_tier_are_computed(cost):
    make_slow(cost, "nvme")
    assert chosen(cost, ["host"] * 50 + ["nvme"] * 150) == 50
    assert chosen(cost, ["nvme"] * BLOCKS) == 0
    # A fast tier behind a slow one does not help if the slow one costs more than both save.
    assert chosen(cost, ["nvme"] * 100 + ["host"]) == 0


def test_a_slow_tier_is_tried_again_with_few_blocks_and_ever_less_often(cost):
    make_slow(cost, "host")
    tiers = ["host"] * BLOCKS
    tries = [quarter / 4 for quarter in range(400) if chosen(cost, tiers, NOW + quarter / 4)]
    assert tries == [0.25, 0.75, 1.75, 3.75, 7.75, 15.75, 31.75, 61.75, 91.75]
    record(cost, "host", 20, 0.001, NOW + 100)
    assert chosen(cost, tiers, NOW + 100) == BLOCKS, "one fast load is enough"


def test_a_model_with_states_tries_a_slow_tier_up_to_the_next_state(cost):
    make_slow(cost, "host")
    ends = [TOKENS // 2, TOKENS]
    assert [cost.choose_load_end(0, [(TOKENS, "host")], ends, NOW + 1) for _ in range(2)] == [TOKENS // 2, 0]


def test_after_slow_lookups_requests_wait_only_for_a_part_of_their_own_time(cost):
    short, seconds = 64, compute_seconds(0, TOKENS)
    cost.record_lookup(0.08, 0, short, NOW)
    assert not cost.is_lookup_late(0.05, 0, short, NOW), "a single one may have been noticed late"
    cost.record_lookup(0.08, 0, short, NOW)
    assert cost.is_lookup_late(0.005, 0, short, NOW) and cost.is_lookup_late(0.1 * seconds, 0, TOKENS, NOW)
    assert not cost.is_lookup_late(0.02 * seconds, 0, TOKENS, NOW)
    assert not cost.is_lookup_late(0.05, 0, short, NOW + BACKOFF_SECONDS_MIN), "a short stall has a short effect"


def test_a_load_ends_when_computing_would_be_faster():
    deadline = LoadDeadline(1_000, 1, 2, NOW)
    assert deadline.at == NOW + 0.25
    deadline.record_progress(500, NOW + 0.2)
    assert deadline.at == NOW + 0.75
    assert LoadDeadline(1_000, 0.01, 2, NOW).at == NOW + SLACK_SECONDS_MIN


@pytest.mark.parametrize("seconds", [0.01, 0.2, 1])
def test_a_load_that_is_slightly_faster_than_computing_meets_its_deadline(seconds: float):
    deadline = LoadDeadline(1_000, seconds, 2, NOW)
    batch_bytes = deadline.batch_bytes_max
    for arrived_bytes in range(batch_bytes, 1_001, batch_bytes):
        now = NOW + 0.9 * seconds * arrived_bytes / 1_000
        assert now < deadline.at
        deadline.record_progress(batch_bytes, now)


def test_no_load_outlasts_a_stall_of_the_timeout():
    for seconds in (None, 100):
        deadline = LoadDeadline(8 << 30, seconds, 2, NOW)
        assert deadline.at == NOW + 2
        deadline.record_progress(4 << 30, NOW + 1)
        assert deadline.at == NOW + 3


def test_only_the_wait_behind_a_fast_load_is_excused():
    fast, slow = LoadDeadline(1_000, 1, 2, NOW), LoadDeadline(1_000, 1, 2, NOW)
    fast.record_wait(NOW - 1, 11, NOW + 5)
    slow.record_wait(NOW - 1, 0.5, NOW + 5)
    assert (fast.at, fast.waited_seconds, slow.at) == (NOW + 5.25, 5, NOW + 0.75)


def test_urgent_and_short_loads_come_first_but_not_for_ever():
    def rank(seconds: float, urgency: str, began: float = NOW) -> float:
        return LoadDeadline(1_000, seconds, 2, began).rank(urgency)

    assert rank(11, "urgent") < rank(0.1, "normal") < rank(11, "normal") < rank(11, "background") < rank(1, "urgent", NOW + 60)
