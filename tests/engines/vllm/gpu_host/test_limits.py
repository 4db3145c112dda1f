"""The limits that the connector keeps on the model of a host with eight GPUs.

All figures are counts or virtual times with fixed costs, so they do not depend on the speed or the load of the machine.
"""

from functools import cache

import pytest

from hearth.engine.settings import EngineSettings

from . import MODELS, run_scenarios

SIZE_SCENARIOS = "fill", "burst", "busy burst", "decode"
"""The scenarios whose results depend on the sizes of a model."""
POLICY_SCENARIOS = "busy burst with copies", "urgent", "stall"
POLICY_MODELS = "Llama-70B", "Qwen3-Next"
"""One model without states and one with them suffice for the other scenarios."""

all_models, policy_models = pytest.mark.parametrize("model", MODELS), pytest.mark.parametrize("model", POLICY_MODELS)


@cache
def figures(model: str) -> dict[str, dict[str, float]]:
    """Returns the figures of a model by scenario."""
    return run_scenarios(model, [*SIZE_SCENARIOS, *POLICY_SCENARIOS * (model in POLICY_MODELS), "contexts"])


@all_models
@pytest.mark.parametrize("scenario", ["burst", "busy burst"])
def test_eight_prompts_are_loaded_at_nearly_the_speed_of_the_bus(model: str, scenario: str) -> None:
    assert figures(model)[scenario]["loaded %"] >= 99
    assert 80 <= figures(model)[scenario]["share of the bus %"] <= 100


@policy_models
def test_prompts_that_wait_for_the_copies_of_others_are_loaded(model: str) -> None:
    assert figures(model)["busy burst with copies"]["loaded %"] >= 99


@all_models
def test_loads_do_not_use_the_compute_stream(model: str) -> None:
    # The save of each prompt's end takes a few launches. A load has at least 50 batches.
    assert figures(model)["burst"]["launches in the compute stream"] <= 8 * 10


def test_a_hit_takes_the_time_of_its_bytes_and_two_steps() -> None:
    hit = run_scenarios("Llama-70B", ["hit"])["hit"]
    assert hit["further steps"] <= 2
    assert hit["slower decoding during the load %"] <= 2


@all_models
def test_saves_hardly_slow_decoding(model: str) -> None:
    assert figures(model)["decode"]["saved / distinct bytes"] >= 0.8
    assert figures(model)["decode"]["slower with saves %"] <= 2


@all_models
@pytest.mark.parametrize("scenario", SIZE_SCENARIOS)
def test_launches_and_waits_take_at_most_a_millisecond_of_a_step(model: str, scenario: str) -> None:
    assert figures(model)[scenario]["worker in a step, p99 ms"] + figures(model)[scenario]["scheduler in a step, p99 ms"] <= 1


@all_models
def test_no_rank_opens_a_context_on_another_gpu(model: str) -> None:
    assert figures(model)["contexts"]["on other GPUs"] == 0


@all_models
def test_each_distinct_shard_is_stored_once(model: str) -> None:
    assert 0.99 <= figures(model)["fill"]["stored / distinct bytes"] <= 1.05


@all_models
def test_a_prompt_has_at_most_one_entry_for_256_tokens_of_a_shard(model: str) -> None:
    assert figures(model)["fill"]["tokens of a shard for an entry"] >= 256


@policy_models
def test_an_urgent_load_overtakes_background_loads(model: str) -> None:
    assert figures(model)["urgent"]["loaded %"] >= 99
    assert figures(model)["urgent"]["background loads that end earlier"] == 0


@policy_models
def test_all_loads_end_by_the_timeout_if_the_store_stalls(model: str) -> None:
    # The result of a load reaches the scheduler with a later step.
    assert figures(model)["stall"]["last load ends after s"] <= 1.05 * EngineSettings.load_timeout_ms / 1_000
