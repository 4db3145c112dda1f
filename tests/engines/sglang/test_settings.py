"""Engines share pages only if they differ in nothing but harmless settings and variables (INV-SAME)."""

import os
import time
from array import array
from dataclasses import replace

import pytest
import sglang
from engine import PROMPT_TOKENS, of_rank, prompt
from models import write_checkpoint
from msgspec import structs
from scheduler import ModellessScheduler, Req
from sglang.srt.environ import EnvField, Envs
from sglang.srt.lora.lora_registry import LoRARef
from sglang.srt.managers.io_struct import BatchTokenizedGenerateReqInput, TokenizedGenerateReqInput
from sglang.srt.mem_cache.hicache_storage import PoolName
from sglang.srt.runtime_context import get_context
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang_releases import needs_1_0

from hearth.engine.classification import Classification
from hearth.sglang import HearthHiCache
from hearth.sglang.layout import CLASSIFICATION
from hearth_testkit import until


def test_every_setting_and_variable_is_classified(engine):
    engine()
    variables = [name for name, field in vars(Envs).items() if isinstance(field, EnvField)]
    arguments = list(get_context().resolved_server_args_dict())
    assert "context_length" in arguments and "SGLANG_MAMBA_CONV_DTYPE" in variables
    unclassified = Classification(CLASSIFICATION).unclassified(arguments + variables)
    assert not unclassified, f"add these to classification.toml: {unclassified}"


@pytest.mark.parametrize("served", [{"context_length": 8_192}, {"model_impl": "transformers"}], ids=str)
def test_a_relevant_argument_separates(engine, served):
    tokens = prompt()
    stored = engine(served=served).save(tokens)
    assert engine().load(tokens) == ({}, 0)
    assert engine(served=served).load(tokens) == stored


@pytest.mark.parametrize("name", ["SGLANG_MAMBA_CONV_DTYPE", "SGLANG_OF_A_LATER_RELEASE", "SGL_OF_A_LATER_RELEASE"])
def test_a_variable_separates_unless_it_is_declared_harmless(engine, monkeypatch, name):
    tokens = prompt()
    stored = engine().save(tokens)
    monkeypatch.setenv(name, "float16")
    assert engine().load(tokens) == ({}, 0)
    assert engine(harmless=[name]).load(tokens) == stored


def test_a_file_in_any_setting_is_identified_by_its_content(engine, tmp_path):
    tokens, file = prompt(), tmp_path / "profile.yaml"
    served = {"rl_quant_profile": str(file)}
    file.write_text("first")
    stored = engine(served=served).save(tokens)
    assert engine(served=served).load(tokens) == stored
    file.write_text("other")
    assert engine(served=served).load(tokens) == ({}, 0)


def test_an_extra_key_cannot_imitate_an_adapter(engine, tmp_path):
    adapter = LoRARef(lora_name="a", lora_path=write_checkpoint(tmp_path / "adapter"))
    ours = engine(served={"lora_paths": [adapter]})

    def key_of(message: TokenizedGenerateReqInput) -> str:
        return Req("", "", array("q"), SamplingParams(), lora_id=message.lora_id, extra_key=message.extra_key).extra_key

    required = {field.name: None for field in structs.fields(TokenizedGenerateReqInput) if field.required}
    honest = TokenizedGenerateReqInput(**required, extra_key="key", lora_id=adapter.lora_id)
    single, batched = [TokenizedGenerateReqInput(**required, extra_key=key_of(honest)) for _ in range(2)]
    imitated_key = key_of(single)
    dispatch = ModellessScheduler(ours).inner._request_dispatcher
    dispatch(single)
    dispatch(BatchTokenizedGenerateReqInput(batch=[honest, batched]))
    assert [key_of(message) == imitated_key for message in (honest, single, batched)] == [True, False, False]


def test_another_patch_release_separates(engine, monkeypatch):
    tokens = prompt()
    engine().save(tokens)
    monkeypatch.setattr(sglang, "__version__", f"{sglang.__version__}.post1")
    assert engine().load(tokens) == ({}, 0)


def test_engines_with_other_ports_logs_and_limits_share(engine, monkeypatch):
    tokens = prompt()
    stored = engine().save(tokens)
    own = ("RUN_ID", "DP_RANK", "PORT_30000_TCP_ADDR", "ROUTER_SERVICE_HOST", "ROUTER_PORT", "ROUTER_SERVICE_PORT_HTTP")
    for name in own:
        monkeypatch.setenv(f"SGLANG_{name}", "1")
    served = {"port": 1, "log_level": "debug", "random_seed": 5, "api_key": "key", "hicache_ratio": 3}
    limits = {"max_running_requests": 3, "chunked_prefill_size": 512, "mem_fraction_static": 0.5, "tp_size": 2}
    assert engine(served=served | limits).load(tokens) == stored


def test_the_log_names_the_settings_that_differ_and_no_secret(engine, node, monkeypatch, caplog):
    ours = engine(addr=[node.addr], lookup_timeout_ms=10_000)
    until(ours.controller.storage_backend._epochs.first_answer.done)
    assert ours.save(prompt())[1]
    monkeypatch.setenv("SGLANG_NEW_TOKEN", "hunter2")
    served = {"context_length": 8_192, "api_key": "hunter2", "model_loader_extra_config": '{"key": "hunter2"}'}
    other = engine(addr=[node.addr], served=served)
    until(lambda: "context_length: " in caplog.text)
    assert "SGLANG_NEW_TOKEN: " in caplog.text and "model_loader_extra_config: " in caplog.text
    assert "hunter2" not in caplog.text + repr(other.controller.storage_backend._pools[PoolName.KV].clients[0].layout)


@pytest.mark.parametrize(
    "options",
    [
        lambda path: {"model": path},
        lambda path: {"served": {"speculative_draft_model_path": path}},
        lambda path: {"served": {"quantization_param_path": f"{path}/model.safetensors"}},
        lambda path: {"served": {"lora_paths": [LoRARef(lora_name="a", lora_path=path)]}},
    ],
    ids=["model", "draft", "scales", "adapter"],
)
def test_files_are_identified_by_all_their_bytes(engine, tmp_path, options):
    tokens = prompt()
    stored = engine(**options(write_checkpoint(tmp_path / "first"))).save(tokens)
    assert engine(**options(write_checkpoint(tmp_path / "first", 1))).load(tokens) == ({}, 0)
    assert engine(**options(write_checkpoint(tmp_path / "copy"))).load(tokens) == stored


@pytest.mark.parametrize(
    "options",
    [
        {"model": "s3://bucket/model"},
        {"served": {"load_format": "remote_instance"}},
        {"served": {"speculative_draft_model_path": "s3://bucket/draft"}},
        {"started_ns": time.time_ns()},
    ],
    ids=["bucket", "other engine", "draft", "written after the start"],
)
def test_unknown_weights_are_shared_only_with_a_revision(engine, options, caplog):
    tokens, ours = prompt(), engine(**options)
    assert ours.save(tokens) == ours.load(tokens)
    assert caplog.text.count("cannot be identified") == 1
    assert engine(**options).load(tokens) == ({}, 0)
    engine(**options, revision="7").save(tokens)
    # An engine whose files have changed may have read any mixture of their versions.
    assert engine(**options, revision="7").load(tokens)[1] == (0 if "started_ns" in options else PROMPT_TOKENS)
    assert engine(**options | {"model": "s3://bucket/other"}, revision="7").load(tokens) == ({}, 0)


@pytest.mark.parametrize("split", [{"rank_replicated": False}, {"dcp_size": 2, "logical_page_size": 128}], ids=str)
@needs_1_0("ranks of MLA with different stored pages")
def test_ranks_of_mla_with_different_pages_do_not_share(engine, split):
    ours, key = engine("mla", rank=(0, 2)), os.urandom(32)
    for rank in (0, 1):
        dcp_rank = rank % split.get("dcp_size", 1)
        with of_rank(rank, 2):
            backend = HearthHiCache(replace(ours.controller.storage_config, tp_rank=rank, dcp_rank=dcp_rank, **split))
        backend.register_mem_pool_host(ours.pools[PoolName.KV])
        pool = backend._pools[PoolName.KV]
        client = pool.clients[0]
        assert client.exists([key], deadline_ms=10_000) == [False], "the page of the other rank"
        client.put_from([key], [bytes(pool.page_bytes)], deadline_ms=10_000)
        assert client.exists([key], deadline_ms=10_000) == [True]
        backend.close()
