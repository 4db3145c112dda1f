"""Tests of the features of requests and engines that need more than the KV cache from a prefix, or that call the workers.
Each must give the same answer as without a store, or no hit (INV-SAME). The stand-in for the model verifies all pages.

The last tests list what the installed release offers, so that a new feature fails until it has been reviewed.
"""

import ast
import inspect
import os
import subprocess
import sys
import tomllib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from threading import Event
from typing import Any
from unittest.mock import Mock, patch

import pytest
import test_segments
import torch
import vllm
from configuration import attention, served, spec_of
from slow_weights import slow_digests
from test_layouts import START_METHODS
from test_segments import ANSWER_SECONDS_MAX, OTHER_MODELS, PAGE_TOKENS, Engine, engine, prompt
from vllm import PoolingParams, SamplingParams
from vllm.config import KVTransferConfig, MultiModalConfig, VllmConfig
from vllm.model_executor.layers.fused_moe import all2all_utils
from vllm.multimodal.inputs import MultiModalFeatureSpec, MultiModalKwargsItem, PlaceholderRange
from vllm.utils.hashing import sha256_cbor
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.core.encoder_cache_manager import EncoderCacheManager
from vllm.v1.core.kv_cache_utils import get_request_block_hasher
from vllm.v1.engine import EngineCoreRequest, core
from vllm.v1.request import Request, RequestStatus

from hearth.engine.device.saver import SegmentSaver
from hearth.engine.identity.weight_versions import STILL_READING
from hearth.vllm import install_plugin
from hearth.vllm.connector.connector import StepFailures
from hearth.vllm.connector.scheduling.calls.lookups import Lookups
from hearth.vllm.internals.caches import HAS_GROUP_MANAGERS
from hearth.vllm.requests.media import HASHED, HEADER, NAMED
from hearth.vllm.weights.changes import HARMLESS_METHODS, PARAMETERS
from hearth_testkit import until

__all__ = ["engine"]

Engines = Callable[..., Engine]
SAMPLED_TOKEN = 5
"""The token that the stand-in for the model always predicts."""
IMAGE_POSITION = PlaceholderRange(offset=300, length=400)
ENCODER_TOKENS = 2_048

since_0_36 = pytest.mark.skipif(not HAS_GROUP_MANAGERS, reason="earlier releases of vLLM lack this feature")


def new_request(tokens: list[int] | None, name: str | None = None, lookahead_tokens: int = 0, **fields: Any) -> Request:
    """Returns a request for one token. `fields` are further arguments of vLLM's `Request`."""
    lookahead = [lookahead_tokens] if lookahead_tokens else []
    hasher = get_request_block_hasher(PAGE_TOKENS, sha256_cbor, *lookahead)
    sampling = SamplingParams(max_tokens=1, ignore_eos=True)
    # vLLM extends the list of a request with streamed input.
    own_tokens = None if tokens is None else list(tokens)
    return Request(name or os.urandom(8).hex(), own_tokens, sampling, None, block_hasher=hasher, **fields)


def step_until(ours: Engine, is_done: Callable[[], bool]) -> None:
    until(lambda: ours.step() or is_done(), ANSWER_SECONDS_MAX)


def serve(ours: Engine, request: Request) -> int:
    """Serves a request and waits for its saves. Returns the number of tokens that were not computed."""
    ours.computed_tokens = 0
    ours.scheduler.add_request(request)
    step_until(ours, request.is_finished)
    ours.finish_saves()
    return request.num_prompt_tokens - ours.computed_tokens


def start_load(ours: Engine, tokens: list[int]) -> int:
    """Runs an engine until it loads a prompt. Returns the end of the tokens that it loads."""
    request = ours.add(tokens)
    step_until(ours, lambda: request.status == RequestStatus.WAITING_FOR_REMOTE_KVS)
    return request.num_computed_tokens


# Inputs


def test_only_requests_with_the_same_salt_share_blocks(engine: Engines):
    tokens, second = prompt(600), engine(ranks=1)
    serve(engine(ranks=1), new_request(tokens, cache_salt="ours"))
    assert serve(second, new_request(tokens)) == 0
    assert serve(second, new_request(tokens, cache_salt="theirs")) == 0
    assert serve(second, new_request(tokens, cache_salt="ours")) == 592


def test_a_prompt_of_embeddings_is_loaded_up_to_the_first_one_that_differs(engine: Engines):
    embeddings = torch.rand(600, 8)
    changed = embeddings.clone()
    changed[300, 0] += 1
    serve(engine(ranks=1), new_request(None, prompt_embeds=embeddings))
    assert serve(engine(ranks=1), new_request(None, prompt_embeds=embeddings)) == 592
    assert serve(engine(ranks=1), new_request(None, prompt_embeds=changed)) == 256


@pytest.mark.parametrize(
    ("other_role", "flag", "is_accepted"),
    [(None, False, False), (None, True, True), ("kv_producer", False, False), ("kv_consumer", False, True)],
)
def test_hearth_does_not_make_an_engine_accept_embeddings_of_images(other_role: str | None, *, flag: bool, is_accepted: bool):
    install_plugin()
    config = served()
    config.model_config.multimodal_config = MultiModalConfig(enable_mm_embeds=flag)
    if other_role:
        ours = {"kv_connector": "HearthConnector", "kv_connector_module_path": "hearth.vllm", "kv_role": "kv_both"}
        members = {"connectors": [{"kv_connector": "NixlConnector", "kv_role": other_role}, ours]}
        config.kv_transfer_config = KVTransferConfig("MultiConnector", kv_role="kv_both", kv_connector_extra_config=members)
    transfer = config.kv_transfer_config

    config._resolve_mm_embedding_inputs()
    assert config.model_config.multimodal_config.enable_mm_embeds == is_accepted
    assert config.kv_transfer_config is transfer


def serve_with_image(ours: Engine, tokens: list[int], image: str, kind: str | None = HASHED) -> tuple[int, bool]:
    """Returns the number of tokens that were not computed, and whether the engine has encoded the image."""
    ours.scheduler.max_num_encoder_input_tokens = ENCODER_TOKENS
    ours.scheduler.encoder_cache_manager = EncoderCacheManager(ENCODER_TOKENS)
    update = ours.scheduler.update_from_output = Mock(wraps=ours.scheduler.update_from_output)
    feature = MultiModalFeatureSpec(MultiModalKwargsItem.dummy(), "image", sha256_cbor(image).hex(), IMAGE_POSITION)
    cached = serve(ours, new_request(tokens, mm_features=[feature], trace_headers={HEADER: kind} if kind else None))
    return cached, any(call.args[0].scheduled_encoder_inputs for call in update.call_args_list)


def test_an_image_is_encoded_unless_all_of_its_tokens_are_loaded(engine: Engines):
    tokens = prompt(900)
    assert serve_with_image(engine(ranks=1), tokens[:710], "cat") == (0, True)
    assert serve_with_image(engine(ranks=1), tokens, "cat") == (688, True), "the load ends inside the image"
    assert serve_with_image(engine(ranks=1), tokens, "cat") == (880, False)
    assert serve_with_image(engine(ranks=1), tokens, "dog") == (256, True)


@pytest.mark.parametrize(("model", "kind"), [("two KV heads", NAMED), ("sliding window", NAMED), ("two KV heads", None)])
def test_only_the_text_before_a_named_image_is_shared(engine: Engines, model: str, kind: str | None):
    tokens, first = prompt(900), engine(model, ranks=1)
    serve_with_image(first, tokens, "image-1", kind)
    saved_blocks = first.counters["saved_blocks"]
    serve_with_image(first, tokens + prompt(600), "image-1", kind)
    assert first.counters["saved_blocks"] == saved_blocks
    assert serve_with_image(engine(model, ranks=1), tokens, "image-1", kind) == (288, True)


@pytest.mark.parametrize(("model", "loaded"), [("two KV heads", 832), ("sliding window", 848), ("states", 848)])
def test_streamed_input_is_stored_without_the_token_that_it_replaces(engine: Engines, model: str, loaded: int):
    """The sampled token completes a segment, which therefore has a hash until the next input replaces that token."""
    ours, start, rest = engine(model, ranks=1), prompt(255), [SAMPLED_TOKEN + 1, *prompt(599)]
    session = new_request(start, "session", resumable=True)
    for part in (session, new_request(rest, "session", resumable=True)):
        ours.scheduler.add_request(part)
        step_until(ours, lambda: session.status == RequestStatus.WAITING_FOR_STREAMING_REQ)
    ours.finish_saves()
    if vllm.__version__.startswith("0.31."):
        # This release keeps the hash of the replaced token, also in its own cache. Nothing that follows from it may be stored.
        ours._compute = lambda *_: None
        ours.serve([*start, SAMPLED_TOKEN, *rest])
        loaded = 0
    second = engine(model, ranks=1)
    assert second.serve(start + rest) == loaded
    assert second.serve([*start, SAMPLED_TOKEN, *rest]) < 256


# Outputs


def test_a_request_for_the_scores_of_its_last_tokens_loads_none_of_them(engine: Engines):
    tokens = prompt(600)
    engine(ranks=1).serve(tokens)
    assert engine(ranks=1).serve(tokens, prompt_logprob_token_ids=[[7]] * 299, prompt_logprob_start=300) <= 300


# Models


def test_a_window_that_vllm_replays_is_not_stored_and_is_computed_after_a_load(engine: Engines, monkeypatch):
    """DeepSeek-V4.1 computes the last window of a hit again."""
    window = attention(window=96)
    if HAS_GROUP_MANAGERS:
        replayed = managers.SlidingWindowManager.layer_config(spec_of(window), sliding_window=96, bounded_replay=True)
    else:
        replayed = replace(attention(is_latent=True, window=96), bounded_replay=True)
    full = attention(is_latent=not HAS_GROUP_MANAGERS)
    monkeypatch.setitem(OTHER_MODELS, "replay", ({"a": full, "b": replayed}, 1))
    # The replay reads no earlier page of the window.
    monkeypatch.setattr(test_segments, "first_attended", lambda layer, token: token if layer is replayed else 0)
    first, tokens = engine("replay", ranks=1), prompt(600)
    first.serve(tokens)
    assert first.counters["saved_bytes"] == 592 // PAGE_TOKENS * spec_of(full).page_size_bytes
    assert engine("replay", ranks=1).serve(tokens) == 592 - 96


@since_0_36
def test_vllm_refuses_connectors_for_models_whose_prompt_attends_to_later_tokens():
    """Only vLLM's own cache limits the hits of these models to the prefix that the request declares."""
    from vllm.model_executor.models.config import _verify_prefix_lm_serving

    with pytest.raises(ValueError, match="does not support KV transfer connectors"):
        _verify_prefix_lm_serving(served())


@since_0_36
def test_a_load_leaves_two_tokens_if_states_must_be_reproducible(engine: Engines, monkeypatch):
    """A single token would run on the kernels for decoding. vLLM prevents that only for hits in its own cache."""
    first, tokens = engine("states", ranks=1), prompt(610)
    first.serve(tokens[:300])
    first.serve(tokens)
    assert engine("states", ranks=1).serve(tokens[:609]) == 608

    aligned = managers.MambaManager.layer_config(
        spec_of(test_segments.STATE), enable_prefix_caching=True, prefill_chunk_alignment=PAGE_TOKENS
    )
    monkeypatch.setitem(OTHER_MODELS, "states", ({"a": attention(), "b": aligned, "c": aligned}, 2))
    # vLLM can compute with this alignment only if the kernels export states within a step. So these requests only load.
    monkeypatch.setattr(test_segments.Scheduler, "_validate_prefill_chunk_alignment", lambda _: None)
    assert start_load(engine("states", ranks=1), tokens) == 608
    assert start_load(engine("states", ranks=1), tokens[:609]) < 608


@since_0_36
def test_blocks_are_saved_after_the_draft_model_has_written_its_layers(engine: Engines):
    """With a draft model, vLLM collects the connector's output between the two forward passes."""
    ours, tokens = engine(ranks=1), prompt(600)
    calls, draft_layer = ours._runners[0]._calls, ours._tensors[0]["b"]
    post_forward = calls.post_forward

    def post_forward_and_draft(finished: set[str], *, defer_finalize: bool = False) -> Any:
        drafted = draft_layer.clone()
        draft_layer.zero_()
        output = post_forward(finished, defer_finalize=True)
        draft_layer.copy_(drafted)
        calls.finalize_step()
        return output

    calls.post_forward = post_forward_and_draft
    ours.serve(tokens)
    assert engine(ranks=1).serve(tokens) == 592


@since_0_36
def test_a_segment_is_a_miss_if_the_draft_model_has_read_another_token_after_it(engine: Engines):
    tokens = prompt(600)
    branch = [*tokens[:512], tokens[512] + 1, *tokens[513:]]
    serve(engine(ranks=1), new_request(tokens, lookahead_tokens=1))
    assert serve(engine(ranks=1), new_request(tokens, lookahead_tokens=1)) == 592
    assert serve(engine(ranks=1), new_request(branch, lookahead_tokens=1)) == 256


# Failed steps


@pytest.mark.parametrize("ends_failed_steps", [False, True], ids=["second model runner", "first model runner"])
def test_a_step_that_was_queued_behind_a_failed_one_saves_nothing(engine: Engines, monkeypatch, *, ends_failed_steps: bool):
    """A worker reports an error and continues with the next step, which the scheduler has planned before."""
    monkeypatch.setattr(VllmConfig, "max_concurrent_batches", 2)
    ours = engine(ranks=1, step_tokens=256)
    request = ours.add(prompt(600))

    def fail(*_: object) -> None:
        try:
            raise MemoryError
        finally:
            if ends_failed_steps:
                ours.workers[0].wait_for_save()

    with patch.object(ours, "_compute", fail), pytest.raises(MemoryError):
        step_until(ours, request.is_finished)
    with patch.object(ours, "_compute"):
        ours.step()
    assert request.num_computed_tokens == 512
    # With fault tolerance, vLLM now aborts the request and continues.
    ours.scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_ABORTED)
    ours.serve(prompt(300))
    assert ours.counters["saved_blocks"] == 288 // PAGE_TOKENS, "only the later prompt is saved"


def test_a_step_without_the_experts_of_a_failed_rank_saves_nothing(engine: Engines, monkeypatch):
    """vLLM's exchange between expert parallel ranks skips such a rank, and the step raises no error."""

    class Exchange:
        support_fault_tolerance = True
        has_fault = torch.tensor(data=False)

        def query_fault(self) -> torch.Tensor:
            return self.has_fault

    monkeypatch.setattr(all2all_utils, "get_ep_all2all_manager", Exchange)
    ours, tokens = engine(ranks=1), prompt(600)
    config = Mock(max_concurrent_batches=1)
    config.parallel_config.data_parallel_size, config.model_config.is_moe = 2, True
    ours.workers[0]._failures = StepFailures(config)
    ours.serve(tokens[:300])
    Exchange.has_fault = torch.tensor(data=True)
    ours.serve(tokens)
    assert engine(ranks=1).serve(tokens) == 288


# Calls of the workers


def test_a_save_in_flight_does_not_read_the_memory_that_sleep_releases(engine: Engines, monkeypatch):
    """vLLM keeps the addresses of the cache, so the registered tensors are valid again after the engine wakes up."""
    ours, tokens, is_asleep, send = engine(ranks=1), prompt(600), Event(), SegmentSaver._send

    def send_during_sleep(*arguments: Any) -> None:
        is_asleep.wait(ANSWER_SECONDS_MAX)
        send(*arguments)

    monkeypatch.setattr(SegmentSaver, "_send", send_during_sleep)
    ours.answer(tokens)
    assert ours.core.reset_prefix_cache()
    ours.core.model_executor.sleep(1)
    for tensor in ours._tensors[0].values():
        tensor.zero_()
    is_asleep.set()
    ours.core.model_executor.wake_up()
    ours.finish_saves()
    assert ours.serve(tokens) == 592


def test_an_engine_does_not_release_its_memory_during_a_load(engine: Engines):
    ours, tokens = engine(ranks=1), prompt(600)
    engine(ranks=1).serve(tokens)
    start_load(ours, tokens)
    if hasattr(core, "CheckpointState"):
        ours.core._checkpoint_state = core.CheckpointState.RUNNING
    with pytest.raises(RuntimeError, match="Failed to reset KV cache"):
        ours.core.sleep(level=1)
    ours.core.model_executor.driver_worker.sleep.assert_not_called()


CHANGING_METHODS = {
    *("apply_model", "finish_weight_update", "load_model", "reset_weights", "start_draft_weight_update"),
    *("start_weight_update", "update_weights"),
}
"""The methods of workers that may change the weights, whatever their arguments are."""
LOCAL_METHODS = {
    *("annotate_profile", "get_cache_block_size_bytes", "get_draft_model", "get_model", "init_device"),
    *("next_kv_transfer_poll_time", "poll_kv_transfers", "randomize_dummy_inputs", "sleep_mode_backend", "vocab_size"),
}
"""The members of workers that vLLM uses only within their own process. A call through the executor counts as a change."""


def test_a_call_of_the_workers_ends_hits_unless_it_is_harmless(engine: Engines):
    ours, tokens = engine(ranks=1), prompt(300)
    ours.serve(tokens)
    for method in HARMLESS_METHODS - PARAMETERS.keys():
        ours.core.collective_rpc(method)
    assert ours.core.reset_prefix_cache() and ours.serve(tokens) == 288
    for method in [*CHANGING_METHODS, "of_a_later_release"]:
        ours.core.collective_rpc(method)
        assert ours.core.reset_prefix_cache()
        assert ours.serve(tokens) == 0, method


def public_methods(module: str, class_name: str) -> set[str]:
    """Reads the source of a class, because the worker for GPUs cannot be imported everywhere."""
    source = Path(vllm.__file__).parent / "v1" / "worker" / f"{module}.py"
    (definition,) = (node for node in ast.parse(source.read_text()).body if getattr(node, "name", None) == class_name)
    return {node.name for node in definition.body if isinstance(node, ast.FunctionDef) and not node.name.startswith("_")}


def test_every_method_of_a_worker_is_classified():
    methods = public_methods("worker_base", "WorkerBase") | public_methods("gpu_worker", "Worker")
    assert CHANGING_METHODS - methods <= {"reset_weights"}, "vLLM 0.31 lacks only this one"
    classified = HARMLESS_METHODS | PARAMETERS.keys() | CHANGING_METHODS | LOCAL_METHODS | START_METHODS
    assert methods - classified == set(), "add those that leave the weights as they are to HARMLESS_METHODS"


# Fields of requests

FIELDS = {
    "vLLM's hashes of blocks cover it": """
        block_hasher block_hashes cache_salt lora_request mm_features prompt_embeds prompt_token_ids resumable""",
    "a request that has it is not shared": "prompt_is_token_ids",
    "vLLM declares that the request must be computed if it needs results for each token": """
        late_chunking_params late_interaction_params prompt_logprob_start prompt_logprob_token_ids prompt_logprobs
        returned_token_ids skip_reading_prefix_cache step_tag_id task""",
    "an engine that returns routed experts loads no later token": "routed_experts_prompt_start",
    "vLLM turns off prefix caching or refuses connectors for the models whose cache depends on it": "extra_args extra_kwargs",
    "it chooses the next token, which later hashes cover": """
        allowed_token_ids bad_words frequency_penalty logit_bias min_p min_tokens n presence_penalty reasoning_ended
        reasoning_parser_kwargs repetition_penalty seed structured_outputs temperature thinking_token_budget top_k top_p
        trace_decode_token_ids watermarking""",
    "it ends the answer or shapes the output for computed tokens": """
        detokenize dimensions flat_logprobs ignore_eos include_stop_str_in_output logprob_token_ids logprobs max_tokens
        output_kind output_text_buffer_length repetition_detection requires_token_ids skip_clone skip_special_tokens
        spaces_between_special_tokens stop stop_token_ids stream_interval use_activation""",
    "it names, routes or orders the request": """
        abort_immediately arrival_time client_index current_wave data_parallel_rank external_req_id kv_hints priority
        request_id session_id trace_headers""",
    "it contains other fields": "pooling_params sampling_params",
}
"""The fields of requests, by the reason why a hit does not change the answer."""


def test_every_field_of_a_request_is_classified():
    fields = set(inspect.signature(Request).parameters)
    for struct in (EngineCoreRequest, SamplingParams, PoolingParams):
        fields |= {name for name in struct.__struct_fields__ if not name.startswith("_")}
    assert {"cache_salt", "data_parallel_rank", "prompt_logprobs", "task"} < fields
    assert fields - set(" ".join(FIELDS.values()).split()) == set(), "check that a hit gives the same answer, and add them"


# The start of an engine


def test_an_engine_that_runs_within_an_except_block_saves(engine: Engines):
    tokens = prompt(513)
    try:
        int("a first attempt that fails")
    except ValueError:
        engine(ranks=1).serve(tokens)
    assert engine(ranks=1).serve(tokens) == 512


@pytest.mark.parametrize(
    ("model", "saving_ranks", "loading_ranks", "loaded"),
    [
        ("latent attention", 2, 4, 1_024),
        ("latent attention", 4, 1, 1_024),
        ("DeepSeek-V4", 1, 4, 1_024),
        ("two KV heads", 4, 2, 1_024),
        # The pages of these models have equal shapes with both numbers of ranks, but other content.
        ("a head for each rank", 4, 2, 0),
        ("states", 4, 2, 0),
    ],
)
def test_tensor_parallel_sizes_share_only_equal_shards(
    engine: Engines, model: str, saving_ranks: int, loading_ranks: int, loaded: int
):
    tokens = prompt(1_025)
    engine(model, ranks=saving_ranks).serve(tokens)
    assert engine(model, ranks=loading_ranks).serve(tokens) == loaded


def test_an_engine_serves_while_its_weights_are_read_and_shares_afterwards(engine: Engines, monkeypatch):
    stored, early = prompt(513), prompt(513)
    other = engine(ranks=1)
    other.serve(stored)
    with slow_digests():
        ours = engine(ranks=1)
        assert ours.serve(early) == 0
        assert not ours.counters.get("saved_bytes")
        reporter = ours.scheduler.connector._scheduler._reporter
        assert list(reporter._problems.values()) == [STILL_READING]
        running = ours.add(prompt(1_500))
        ours.step()
    assert not reporter._problems
    # These steps take no time, so a request could otherwise end before the lookup of its start.
    monkeypatch.setattr(Lookups, "wait_for", lambda _, job, is_new: job.wait())
    waiting = ours.add(prompt(10))
    until(lambda: ours.step() or (running.is_finished() and waiting.is_finished()))
    assert ours.serve(stored) == 512
    assert other.serve(running.prompt_token_ids[:1_025]) == 1_024, "the running request has saved its start too"
    # The early prompt is not stale, so its next turn saves all of it.
    continued = early + prompt(512)
    ours.serve(continued, new_tokens=20)
    assert other.serve(continued) == 1_024


# The plugin

LOAD_PLUGINS = """
import sys
from vllm.plugins import load_general_plugins
load_general_plugins()
from vllm.v1.worker.worker_base import WorkerWrapperBase
assert hasattr(WorkerWrapperBase.init_device, "_hearth_hook"), "the plugin is not installed"
assert not {"hearth.vllm.connector", "vllm.v1.engine.core", "vllm.v1.worker.gpu_worker"} & sys.modules.keys()
"""


def test_a_new_process_loads_the_plugin_through_its_entry_point_without_the_connector(tmp_path: Path):
    """The process has imported no other part of vLLM, so that the plugin would run into any cycle of imports."""
    project = tomllib.loads((Path(__file__).parents[4] / "python" / "pyproject.toml").read_text())["project"]
    metadata = tmp_path / "hearth_kv.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: hearth_kv\nVersion: 1\n")
    target = project["entry-points"]["vllm.general_plugins"]["hearth"]
    (metadata / "entry_points.txt").write_text(f"[vllm.general_plugins]\nhearth = {target}\n")
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path]), "VLLM_PLUGINS": "hearth"}
    subprocess.run([sys.executable, "-c", LOAD_PLUGINS], env=environment, check=True)
