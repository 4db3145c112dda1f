"""The limits that vLLM's own settings put on loads: routed experts, and the number of loads in flight."""

from typing import Any

import pytest
import test_segments
from configuration import served
from test_segments import Engine, engine, prompt
from vllm.config import SchedulerConfig, VllmConfig
from vllm.distributed.aux_output_connector.connector import AuxOutputSchedulerConnector
from vllm.v1.request import RequestStatus

from hearth_testkit import until

__all__ = ["engine"]


def served_with_routed_experts(**flags: Any) -> VllmConfig:
    """vLLM accepts the flag only for a model with experts, on which its scheduler does not depend."""
    config = served(**flags)
    config.aux_output_config.enable_return_routed_experts = True
    return config


def first_computed_token(ours: Engine, tokens: list[int], **options: Any) -> int:
    """Runs only the first step of a prompt, because the stand-in for the model returns no experts."""
    request = ours.add(tokens, **options)
    ours.computed_tokens = 0
    until(lambda: ours.step() or ours.computed_tokens)
    first = request.num_computed_tokens - ours.computed_tokens
    ours.scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_ABORTED)
    return first


@pytest.mark.parametrize(
    ("model", "prompt_start", "allowed"),
    [("two KV heads", 0, 0), ("two KV heads", 700, 688), ("two KV heads", 1_100, 1_024), ("states", 1_100, 1_024)],
)
def test_an_engine_that_returns_routed_experts_loads_what_vllm_allows(engine, monkeypatch, model, prompt_start, allowed):
    tokens = prompt(1_030)
    engine(model, ranks=1).serve(tokens)
    monkeypatch.setattr(test_segments, "served", served_with_routed_experts)
    ours = engine(model, ranks=1)
    first = first_computed_token(ours, tokens + prompt(900), routed_experts_prompt_start=prompt_start)
    assert first == (allowed if hasattr(AuxOutputSchedulerConnector, "cap_external_hit") else 0)


def test_an_engine_that_returns_routed_experts_saves(engine, monkeypatch):
    other, tokens = engine(ranks=1), prompt(1_030)
    monkeypatch.setattr(test_segments, "served", served_with_routed_experts)
    ours = engine(ranks=1)
    assert first_computed_token(ours, tokens) == 0
    ours.finish_saves()
    assert other.serve(tokens) == 512


@pytest.mark.skipif(not hasattr(SchedulerConfig, "max_num_inflight_kv_loads"), reason="this release lacks the setting")
def test_with_a_limit_of_loads_in_flight_a_load_starts_while_the_batch_is_full(engine, monkeypatch):
    tokens = prompt(1_030)
    engine(ranks=1).serve(tokens)
    monkeypatch.setattr(test_segments, "served", lambda **flags: served(**flags, max_num_inflight_kv_loads=4))
    ours = engine(ranks=1)
    ours.scheduler.max_num_active_reqs = 1
    running = ours.add(prompt(10), new_tokens=2_000)
    until(lambda: ours.step() or running.status == RequestStatus.RUNNING)
    ours.add(tokens)
    until(lambda: ours.step() or ours.counters.get("loaded_blocks"))
    assert not running.is_finished()
