"""What an engine with HiCache reports: why it does not share pages or computes tokens (INV-VISIBLE), and its KV events."""

import json
import re
import socket
import sys
import time
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
import zmq
from engine import PROMPT_TOKENS, Engine, of_rank, prompt
from models import PAGE_TOKENS, write_checkpoint
from renaming import renamed
from scheduler import ModellessScheduler, finish_request
from sglang.srt.disaggregation.kv_events import BlockStored
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.managers.scheduler_components.kv_events_publisher import SchedulerKvEventsPublisher
from sglang.srt.runtime_context import get_context, get_observability, get_parallel
from sglang_passes import logits, run_forward_pass
from sglang_releases import IS_OLDEST, needs_1_0, only_oldest

from hearth.engine.reports.causes import LOST_SAVES_MIN, SAVES_FAIL
from hearth.sglang.nan_check import NO_NAN_CHECK
from hearth.sglang.reports import events
from hearth.sglang.weights import changes
from hearth.sglang.weights.changes import UNKEYED_INPUT, WeightChanges
from hearth_testkit import Node, free_port, until


@pytest.fixture
def named_engine(engine, node) -> Callable[..., Engine]:
    return partial(engine, addr=[node.addr], served={"served_model_name": "m"}, lookup_timeout_ms=10_000, load_timeout_ms=10_000)


def expect_tokens(node: Node, **expected: int) -> None:
    """Waits until the model has exactly these counts of tokens."""
    until(lambda: {name: count for name, count in node.models().get("m", {}).get("tokens", {}).items() if count} == expected)


def test_a_request_is_counted_once_when_it_ends(named_engine, node):
    named_engine()
    finish_request("once", prompt(100), cached_tokens=64, cached_tokens_storage=48)
    expect_tokens(node, engine=16, hearth=48, computed=36, not_stored=36)


@pytest.mark.parametrize(
    ("command", "name", "instance"),
    [
        (["sglang", "serve"], "m", r"127\.0\.0\.1:30000"),
        (["/lib/dynamo/sglang/__main__.py", "--served-model-name", "m,alias"], "alias", r"127\.0\.0\.1:8081"),
        (["train.py"], "m", r"127\.0\.0\.1/\w{8}"),
    ],
)
def test_an_engine_has_the_names_of_its_command(named_engine, node, monkeypatch, command: list[str], name: str, instance: str):
    monkeypatch.setattr(sys, "argv", command)
    monkeypatch.setenv("DYN_SYSTEM_PORT", "8081")
    tokens = prompt()
    named_engine().save(tokens)
    until(lambda: node.stored_tokens(name, tokens) == PROMPT_TOKENS)
    ((found, _),) = node.cached_tokens(name, tokens)
    assert re.fullmatch(instance, found)


def test_the_path_of_an_update_from_disk_becomes_a_served_name(named_engine, node, tmp_path):
    ours, tokens, path = named_engine(), prompt(), write_checkpoint(tmp_path / "new", 1)
    ModellessScheduler(ours).update_from_disk(path)
    ours.save(tokens)
    until(lambda: node.stored_tokens(path, tokens) == node.stored_tokens("m", tokens) == PROMPT_TOKENS)


def test_a_purge_under_that_path_keeps_the_pages_of_the_former_weights(named_engine, node, tmp_path, monkeypatch):
    ours, tokens, path = named_engine(), prompt(), write_checkpoint(tmp_path / "new", 1)
    stored, identify = ours.save(tokens), changes._identify_update
    # The engine reports several times while it digests the new files.
    monkeypatch.setattr(changes, "_identify_update", lambda *arguments: time.sleep(3) or identify(*arguments))
    ModellessScheduler(ours).update_from_disk(f"{path}/")
    later = prompt()
    ours.save(later)
    until(lambda: node.stored_tokens(path, later) == PROMPT_TOKENS)
    node.purge(path)
    assert named_engine().load(tokens) == stored


@needs_1_0("ids of requests for backends")
def test_computed_tokens_are_counted_by_their_cause(named_engine, node):
    ours = named_engine("mamba", prefetch_threshold=4 * PAGE_TOKENS)
    long, short = prompt(), prompt(PAGE_TOKENS)
    ours.save(long)
    ours.save(short)
    branch = long[: 3 * PAGE_TOKENS] + prompt()
    for request_id, tokens in {"without a state": branch, "below the threshold": short + prompt()}.items():
        assert ours.load(tokens, request_id) == ({}, 0)
        finish_request(request_id, tokens)
    # This request has found 128 earlier tokens in the engine's own cache, and has not waited for its load.
    ours.load(long, "late")
    finish_request("late", prompt(128) + long, cached_tokens=128, storage_prefetch_last_match_len=128)
    finish_request("with probabilities", prompt(100), return_logprob=True, logprob_start_len=0)

    causes = {"unusable": 3 * PAGE_TOKENS, "cheaper_to_compute": PAGE_TOKENS, "late_or_failed": PROMPT_TOKENS}
    causes |= {"not_stored": 2 * PROMPT_TOKENS, "not_allowed": 100}
    expect_tokens(node, engine=128, computed=sum(causes.values()), **causes)


@needs_1_0("ids of requests for backends")
def test_a_failed_lookup_does_not_count_as_not_stored(named_engine, node):
    ours, tokens = named_engine(lookup_timeout_ms=100), prompt()
    node.pause()
    ours.load(tokens, "stalled")
    node.resume()
    finish_request("stalled", tokens)
    expect_tokens(node, computed=PROMPT_TOKENS, late_or_failed=PROMPT_TOKENS)


@pytest.mark.parametrize(
    ("options", "code", "text"),
    [
        ({"interface_v1": 0}, "engine_off", 'set "interface_v1": 1'),
        ({"served": {"load_format": "dummy"}}, "engine_alone", 'set "revision"'),
        ({"served": {"hicache_write_policy": "write_back"}}, "engine_limited", "write_back"),
        ({"hicache_storage_pass_prefix_keys": False}, "engine_limited", "hicache_storage_pass_prefix_keys"),
    ],
)
def test_a_setting_that_limits_sharing_is_a_finding(named_engine, node, options, code, text):
    named_engine(**options)
    until(lambda: text in node.findings().get(code, ""))


def test_saves_that_do_not_arrive_are_a_finding_until_one_does(named_engine, node):
    ours = named_engine(save_timeout_ms=100)
    node.pause()
    # The report names the rank, which a real process has all the time.
    with of_rank(0, 1):
        for _ in range(LOST_SAVES_MIN):
            ours.save(prompt())
    node.resume()
    until(lambda: SAVES_FAIL.cause in node.findings().get("engine_limited", ""))
    ours.set_timeouts(save_timeout_ms=10_000)
    # Waits for the recovery: the circuit breaker admits calls in steps.
    until(lambda: ours.save(prompt())[1] == PROMPT_TOKENS)
    until(lambda: SAVES_FAIL.cause not in node.findings().get("engine_limited", ""))


def test_nan_is_a_finding_and_ends_all_saves_until_a_flush(named_engine, node):
    ours, before, after, flushed = named_engine(), prompt(), prompt(), prompt()
    ours.save(before)
    run_forward_pass(logits(torch.nan))
    run_forward_pass(logits(1.0))
    with of_rank(0, 1):
        ours.save(after)
    until(lambda: "has computed NaN" in node.findings().get("engine_limited", ""))
    ours.cache.reset()
    ours.save(flushed)
    until(lambda: "has computed NaN" not in node.findings().get("engine_limited", ""))
    other = named_engine()
    assert [other.load(tokens)[1] for tokens in (before, after, flushed)] == [PROMPT_TOKENS, 0, PROMPT_TOKENS]


def test_an_engine_whose_passes_are_not_checked_stores_nothing_and_is_a_finding(named_engine, node):
    ours, tokens = named_engine(has_model_runner=False), prompt()
    with of_rank(0, 1):
        ours.save(tokens)
    assert ours.load(tokens)[1] == 0
    until(lambda: NO_NAN_CHECK.cause in node.findings().get("engine_limited", ""))


def test_a_release_without_a_hook_is_a_finding(named_engine, node):
    with renamed("sglang", "batch_exists_v2"):
        named_engine()
    until(lambda: "batch_exists_v2" in node.findings().get("engine_off", ""))


def test_an_error_in_the_observer_of_requests_is_a_finding_and_ends_sharing(named_engine, node, monkeypatch):
    ours, tokens = named_engine(), prompt()
    ours.save(tokens)
    scheduler = ModellessScheduler(ours)
    monkeypatch.setattr(WeightChanges, "_is_harmless", Mock(side_effect=ZeroDivisionError("planted")))
    with of_rank(0, 1):
        assert scheduler.send("BeginWeightUpdateReqInput").success
    until(lambda: "ZeroDivisionError: planted" in node.findings().get("engine_off", ""))
    assert ours.load(tokens)[1] == 0


def test_an_error_in_a_report_is_a_finding_and_the_engine_still_shares(named_engine, node, own_hooks, monkeypatch):
    monkeypatch.setattr("psutil.Process.create_time", lambda _: time.time())
    # A new copy of the adapter keeps the failed guard from later tests.
    with renamed("sglang", "no_name_at_all"):
        ours, tokens = named_engine(), prompt()
        with of_rank(0, 1):
            finish_request("planted", tokens, cached_tokens=None)
        until(lambda: "does not count its prompt tokens: TypeError" in node.findings().get("engine_limited", ""))
        assert ours.save(tokens) == ours.load(tokens)


@only_oldest
@pytest.mark.parametrize("field", ["multimodal_inputs", "positional_embed_overrides"])
def test_pages_that_their_hashes_do_not_identify_end_all_saves_until_a_flush(named_engine, node, field):
    """INV-SAME."""
    ours, before, after, flushed = named_engine(), prompt(), prompt(), prompt()
    ours.save(before)
    ours.owner.step(**{field: object()})
    with of_rank(0, 1):
        ours.save(after)
    until(lambda: UNKEYED_INPUT.cause in node.findings().get("engine_limited", ""))
    ours.cache.reset()
    ours.save(flushed)
    until(lambda: UNKEYED_INPUT.cause not in node.findings().get("engine_limited", ""))
    other = named_engine()
    assert [other.load(tokens)[1] for tokens in (before, after, flushed)] == [PROMPT_TOKENS, 0, PROMPT_TOKENS]


@pytest.fixture
def init_model_worker(monkeypatch: pytest.MonkeyPatch):
    """The scheduler's method with the plugin's hook, and without a model."""
    monkeypatch.setattr(Scheduler, "init_model_worker", lambda: None)
    monkeypatch.setattr(SchedulerKvEventsPublisher, "emit_kv_metrics", SchedulerKvEventsPublisher.emit_kv_metrics)
    events.install_recording()
    return Scheduler.init_model_worker


def publish_and_find(ours: Engine, node: Node) -> SchedulerKvEventsPublisher:
    """Publishes a cached page as the scheduler does, and waits until the router has it. Returns the publishing component."""
    tokens = prompt(PAGE_TOKENS)
    stored = BlockStored(block_hashes=[1], parent_block_hash=None, token_ids=tokens, block_size=PAGE_TOKENS, lora_id=None)
    ours.cache.take_events = lambda: [stored]
    with of_rank(0, 1), get_parallel().override(attn_cp_rank=0, dp_rank=None):
        component = SchedulerKvEventsPublisher(
            kv_events_config=get_observability().kv_events_config,
            tree_cache=ours.cache,
            send_metrics_from_scheduler=None,
            **{"max_running_requests": 0} if IS_OLDEST else {"get_max_running_requests": int},
            max_total_num_tokens=0,
            get_stats=object,
        )
    component.publish_kv_events()
    until(lambda: node.cached_tokens("m", tokens) == {("engine", 0): PAGE_TOKENS})
    return component


def test_the_router_follows_an_engine_that_opens_no_port(engine, node, init_model_worker):
    engine()
    init_model_worker()
    served = {"served_model_name": "m", "kv_events_config": get_observability().kv_events_config}
    component = publish_and_find(engine(addr=[node.addr], instance="engine", served=served), node)
    assert IS_OLDEST or component.local_kv_event_sources(PAGE_TOKENS) == []
    # Without a socket, SGLang's own method would fail.
    component.emit_kv_metrics()


def test_a_configured_publisher_receives_the_events_too(engine, node, init_model_worker):
    endpoint, replay_endpoint = (f"tcp://127.0.0.1:{free_port()}" for _ in range(2))
    config = json.dumps({"publisher": "zmq", "endpoint": endpoint, "replay_endpoint": replay_endpoint, "bind": True})
    ours = engine(addr=[node.addr], instance="engine", served={"served_model_name": "m", "kv_events_config": config})
    init_model_worker()
    component = publish_and_find(ours, node)
    assert IS_OLDEST or component.local_kv_event_sources(PAGE_TOKENS)[0]["endpoint"] == endpoint
    # A subscriber, such as Dynamo's worker, connects to the publisher.
    socket.create_connection(("127.0.0.1", int(endpoint.rpartition(":")[2]))).close()
    with zmq.Context() as context, context.socket(zmq.DEALER) as replay:
        replay.rcvtimeo = 30_000
        replay.connect(replay_endpoint)
        replay.send_multipart([b"", bytes(8)])
        assert b"BlockStored" in replay.recv_multipart()[-1]


def test_an_engine_without_hearth_records_no_events(engine, init_model_worker):
    engine()
    get_context().override("test", hicache_storage_backend_extra_config="{}")
    init_model_worker()
    assert get_observability().kv_events_config is None


def test_a_worker_of_dynamo_subscribes_on_loopback(monkeypatch):
    # The environment has no Dynamo. Its function returns the host's outer address for an endpoint without a wildcard.
    dynamo = SimpleNamespace(kv_event_connect_ip=lambda endpoint: "10.0.0.7")
    monkeypatch.setitem(sys.modules, "dynamo.sglang.publisher", dynamo)
    events.connect_dynamo_to_loopback()
    assert dynamo.kv_event_connect_ip("tcp://127.0.0.1:5557") == "127.0.0.1"
    assert dynamo.kv_event_connect_ip("tcp://10.0.0.7:5557") == "10.0.0.7"
