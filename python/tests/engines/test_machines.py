"""The state machines of the connector for vLLM. This environment has no vLLM, and the tests need no node."""

import random
import sys
from math import inf
from types import SimpleNamespace

import pytest

from hearth.vllm.connector.geometry import BlockGeometry, LayerGroups
from hearth.vllm.connector.scheduling.machines import load_actions as actions
from hearth.vllm.connector.scheduling.machines import load_states as states
from hearth.vllm.connector.scheduling.machines.load_actions import COMPUTE, WAIT, ClaimResult, LookupResult, Need, ReportMatch
from hearth.vllm.connector.scheduling.machines.load_cost import LoadCost
from hearth.vllm.connector.scheduling.machines.load_machine import LoadMachine, LoadRules
from hearth.vllm.connector.scheduling.machines.save_machine import Preempted, SaveMachine, Saving, Waiting
from hearth.vllm.connector.scheduling.machines.snapshots import SnapshotPositions, SnapshotQueue
from hearth.vllm.connector.scheduling.machines.steps import EngineSteps
from hearth.vllm.connector.scheduling.machines.stored_prompt import StoredPrompt

SEGMENT = 256
NEED = Need(first=0, last=4 * SEGMENT, may_claim=True)
WAIT_FOR_PAGES_SECONDS = 1


def found(stored_segments: int, snapshot: int = 0, *, has_states: bool = False) -> LookupResult:
    """Returns the result of a lookup for `NEED`."""
    groups = LayerGroups([0], windows={}, states=[1] if has_states else [], page_tokens={0: 16, 1: 16}, draft_windows=[])
    places = SnapshotPositions(BlockGeometry(16, 16, 16, SEGMENT), groups, dropped_tokens=0, interval_tokens=SEGMENT)
    statuses = ["host"] * stored_segments + ["not_stored"] * (4 - stored_segments)
    ends = [snapshot] if snapshot else []
    stored = StoredPrompt(NEED.first, NEED.last, places, statuses, ends, ["host"] * len(ends), has_further_parts=has_states)
    return LookupResult(stored, own_end=0)


@pytest.fixture
def load() -> LoadMachine:
    return LoadMachine(LoadRules(LoadCost(), EngineSteps(), block_tokens=16, wait_for_pages_seconds=WAIT_FOR_PAGES_SECONDS))


def decide(load: LoadMachine) -> None:
    """Brings a machine to the check of obstacles for a prompt that is wholly stored."""
    assert load.ask(NEED, 0) == actions.StartLookup()
    assert load.record_lookup(NEED._replace(may_claim=False), found(4), 0) == actions.CheckObstacles(NEED.last)


def make_lookups_slow(load: LoadMachine) -> None:
    load._rules.cost.compute.record(1_000, 1, 1)
    for _ in range(2):
        load._rules.cost.record_lookup(seconds=10, first=0, last=NEED.last, now=10)


def test_the_machines_do_not_import_the_engine():
    assert "vllm" not in sys.modules


def test_a_request_looks_up_claims_and_loads(load: LoadMachine):
    assert load.ask(NEED, 0) == actions.StartLookup()
    assert load.record_lookup(NEED, None, 0) == WAIT
    assert load.ask(NEED, 0) == actions.PollLookup()
    assert load.record_lookup(NEED, found(2), 0) == actions.StartSecondRound(range(528, 768, 16))
    claim = actions.Claim(stored_end=512, loadable_end=592, last=NEED.last)
    assert load.record_lookup(NEED, found(2, snapshot=592), 0) == claim
    assert load.record_claim(NEED, None, 0) == WAIT
    assert load.ask(NEED, 0) == claim
    assert load.record_claim(NEED, ClaimResult(512, 0, load_by=inf), 0) == actions.CheckObstacles(592)
    assert load.record_obstacles(NEED, 0, has_other_load=False, has_pages=True) == ReportMatch(592)
    assert load.start_load(592, []).tier == "host"
    load.finish_load(1, has_failed=False)
    load.record_pages()
    assert load.state == states.Loaded(592, has_failed=False)


def test_a_miss_is_computed_after_its_claim(load: LoadMachine):
    load.ask(NEED, 0)
    assert load.record_lookup(NEED, found(0), 0) == actions.Claim(0, 0, NEED.last)
    assert load.record_claim(NEED, ClaimResult(0, 0, load_by=inf), 0) == COMPUTE
    load.record_pages()
    assert (load.state, load.loaded_end) == (states.Computing(), 0)


@pytest.mark.parametrize(("now", "action", "state"), [(1, WAIT, states.NotStarted), (3, COMPUTE, states.Decided)])
def test_blocks_of_another_engine_are_looked_up_only_for_a_while(load: LoadMachine, now: float, action, state):
    load.ask(NEED, 0)
    load.record_lookup(NEED, found(0), 0)
    assert load.record_claim(NEED, ClaimResult(2 * SEGMENT, 0, load_by=2), now) == action
    assert isinstance(load.state, state)


def test_a_late_lookup_is_a_miss(load: LoadMachine):
    make_lookups_slow(load)
    load.ask(NEED, 9)
    assert load.record_lookup(NEED, None, 10) == COMPUTE
    assert load.summary.causes == [("late_or_failed", NEED.last)]


@pytest.mark.parametrize(("has_states", "action"), [(False, actions.CheckObstacles(512)), (True, COMPUTE)])
def test_after_a_late_second_round_only_a_model_without_states_loads(load: LoadMachine, action, *, has_states: bool):
    make_lookups_slow(load)
    need = NEED._replace(may_claim=False)
    load.ask(need, 9)
    load.record_lookup(need, found(2, snapshot=400 if has_states else 0, has_states=has_states), 9)
    assert isinstance(load.state, states.LookingUpSnapshots)
    assert load.record_lookup(need, None, 10) == action


def test_segments_far_beyond_the_last_snapshot_are_a_branch(load: LoadMachine):
    load.ask(NEED, 0)
    load.record_lookup(NEED, found(3, has_states=True), 0)
    assert load.summary.branch == 3 * SEGMENT


def test_a_choice_stays_valid_until_earlier_blocks_are_evicted(load: LoadMachine):
    later = NEED._replace(first=SEGMENT, may_claim=False)
    load.ask(later, 0)
    assert load.ask(later._replace(first=2 * SEGMENT), 0) == actions.PollLookup()
    assert load.ask(NEED, 0) == actions.StartLookup()


def test_a_wait_for_another_load_does_not_extend_the_wait_for_pages(load: LoadMachine):
    decide(load)
    assert load.record_obstacles(NEED, 0, has_other_load=False, has_pages=False) == WAIT
    assert isinstance(load.state, states.WaitingForPages)
    load.ask(NEED, 0.5)
    assert load.record_obstacles(NEED, 0.5, has_other_load=True, has_pages=False) == WAIT
    assert isinstance(load.state, states.WaitingForOtherLoad)
    load.ask(NEED, WAIT_FOR_PAGES_SECONDS)
    assert load.record_obstacles(NEED, WAIT_FOR_PAGES_SECONDS, has_other_load=False, has_pages=False) == COMPUTE


@pytest.mark.parametrize(("invalid_page", "next_action"), [(7, COMPUTE), (8, actions.StartLookup())])
def test_a_preempted_request_loads_again_unless_its_load_has_failed(load: LoadMachine, invalid_page: int, next_action):
    decide(load)
    load.start_load(NEED.last, [SimpleNamespace(pages=[[6, 7]])])
    load.record_invalid_pages({invalid_page})
    load.finish_load(1, has_failed=False)
    load.record_waiting(cached_tokens=0)
    assert (load.loaded_end, load.ask(NEED, 2)) == (0, next_action)


def test_new_weights_discard_a_choice_but_not_a_load_and_a_reset_forgives_a_failure(load: LoadMachine):
    decide(load)
    load.forget_waits()
    decide(load)
    load.start_load(NEED.last, [])
    load.forget_waits()
    load.finish_load(1, has_failed=True)
    assert load.has_failed
    load.restart()
    decide(load)


def test_a_request_saves_each_segment_and_snapshot_once():
    save = SaveMachine()
    save.start(300, SnapshotQueue(300, [900]), SEGMENT)
    assert (save.take_due(500, 0), save.next_due) == (([], []), 512)
    assert (save.take_due(800, 0), save.next_due) == (([(1, 3)], []), 900)
    assert save.take_due(1_000, 0) == ([], [900])
    save.record_waiting(is_stale=False, is_early=False)
    assert isinstance(save.state, Preempted)
    save.start(0, SnapshotQueue(0, []), SEGMENT)
    assert save.take_due(1_100, 0) == ([(3, 4)], [])


def test_a_stale_request_saves_nothing_until_it_waits_for_a_clean_cache():
    save = SaveMachine()
    save.start(0, SnapshotQueue(0, []), SEGMENT)
    assert save.put_back(0, 1)
    save.make_stale()
    save.interrupt()
    assert save.is_stale and not save.skipped and not save.put_back(0, 1)
    with pytest.raises(AssertionError):
        save.start(0, SnapshotQueue(0, []), SEGMENT)
    save.record_waiting(is_stale=False, is_early=False)
    assert save.state == Waiting()


@pytest.mark.parametrize("seed", range(20))
def test_every_computed_segment_is_saved_despite_skips_and_preemptions(seed: int):
    rng, save, saved, computed = random.Random(seed), SaveMachine(), [], 0
    prompt_tokens = 40 * SEGMENT
    while computed < prompt_tokens or save.skipped:
        if not isinstance(save.state, Saving):
            save.start(computed, SnapshotQueue(computed, []), SEGMENT)
        computed = min(prompt_tokens, computed + rng.randrange(2_000))
        for first, end in save.take_due(computed, retried_segments_max=rng.randrange(8)).segment_runs:
            assert end * SEGMENT <= computed
            accepted_end = rng.choice([end, rng.randint(first, end)])
            saved += range(first, accepted_end)
            if accepted_end < end:
                save.put_back(accepted_end, end)
        if rng.random() < 0.05:
            save.record_waiting(is_stale=False, is_early=False)
            computed = 0
    assert sorted(saved) == list(range(40))
