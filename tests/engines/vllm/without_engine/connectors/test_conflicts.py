"""An engine in which Hearth cannot run serves with its own connectors, and a real node reports the cause (INV-VISIBLE)."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import vllm
from commands import config_of, scheduler_of, transfer_flag, with_hearth
from configuration import attention, served
from renaming import renamed
from test_capabilities import settings_of
from test_segments import StandInCore, own_node, use_own_layers
from vllm.config import ModelConfig
from vllm.distributed.kv_transfer.kv_connector.v1.example_connector import ExampleConnector

from hearth.engine.interface import UnsupportedError
from hearth.vllm import install_plugin
from hearth.vllm.fallback import startup
from hearth.vllm.fallback.conflicts import check_conflicts
from hearth_testkit import Node, free_events_port, until

__all__ = ["own_node"]

VLLM = Path(vllm.__file__).parent
EXPANDABLE = "expandable_segments:True"
UNKNOWN = transfer_flag("UnknownConnector", kv_connector_module_path=__name__, engine_id="own")
USES = {
    "vLLM refuses the connector in its configuration.": "config/vllm.py model_executor/models/config.py",
    "`conflicts` has these.": """models/deepseek_v4/amd models/deepseek_v41 models/ergo models/hy_v4 models/kimi_k3
        models/minimax_m3 models/mistral models/muse_spark models/qwen3_5 models/step5
        v1/attention/backends/rocm_attn.py v1/attention/backends/rocm_rdna_attn.py
        v1/attention/backends/utils.py v1/core/sched/scheduler.py v1/engine/core.py v1/executor/cuda_checkpoint_executor.py""",
    "The connector or `hearth run` keeps what these read.": "model_executor/layers/attention models/deepseek_v4/compressor.py",
    "This model creates its attention backend itself, so vLLM does not check it.": "models/qwen4_exp",
    "`decode_inputs` hides Hearth from these.": "renderers",
    "This command starts no server.": "entrypoints/cli/snapshot.py",
    "These implement connectors, and refuse nothing.": """config/kv_transfer.py distributed engine/arg_utils.py
        entrypoints/generate entrypoints/llm.py entrypoints/scale_out platforms/cpu.py platforms/xpu.py
        utils/ompmultiprocessing.py v1/attention/backend.py v1/attention/backends/rocm_aiter_unified_attn.py
        v1/attention/selector.py v1/core/kv_cache_utils.py v1/engine/checkpoint_resources.py v1/engine/utils.py
        v1/executor/abstract.py v1/executor/ray_executor.py v1/hisparse v1/metrics v1/utils.py v1/worker""",
}
"""The files and directories of vLLM that depend on whether an engine has a connector."""


class UnknownConnector(ExampleConnector):
    """A connector of another package."""


@pytest.fixture
def plugin() -> Iterator[None]:
    install_plugin()
    yield
    while startup.reporters:
        startup.reporters.pop().close()


def wait_for_finding(node: Node, *texts: str) -> None:
    until(lambda: all(text in node.findings().get("engine_off", "") for text in texts))


def test_every_use_of_connectors_in_this_release_is_classified():
    listed = " ".join(USES.values()).split()
    files = [file for file in VLLM.rglob("*.py") if re.search(b"kv_transfer_config|supports_kv_connector", file.read_bytes())]
    unlisted = [file for file in files if not any(file.is_relative_to(VLLM / path) for path in listed)]
    assert files and unlisted == [], "if vLLM refuses a connector there, add the setting to conflicts.py"


@pytest.mark.parametrize("options", [[], ["--host-memory", "1MiB"]], ids=["connector", "tier"])
def test_an_engine_with_expandable_segments_serves_without_hearth(plugin, own_node, monkeypatch, caplog, options: list[str]):
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", EXPANDABLE)
    assert config_of(with_hearth(own_node, [], "--instance", "ours", *options)).kv_transfer_config is None
    assert f"unset {EXPANDABLE}" in caplog.text and "input_value" not in caplog.text
    wait_for_finding(own_node, "ours of model", f"unset {EXPANDABLE}")


@pytest.mark.parametrize(
    "flags",
    [
        ["--spec-method", "ngram", "--spec-tokens", "2"],
        ["--data-parallel-size", "2", "--data-parallel-size-local", "2"],
        ["--data-parallel-size", "2", "--data-parallel-size-local", "1"],
    ],
    ids=" ".join,
)
def test_such_an_engine_has_the_configuration_that_it_has_without_hearth(plugin, cluster, monkeypatch, flags: list[str]):
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", EXPANDABLE)
    own, ours = (settings_of(config_of(each)) for each in (flags, with_hearth(cluster[0], flags)))
    assert {name for name in own if ours[name] != own[name] and "port" not in name} == set()


def test_so_does_an_engine_with_a_configuration_of_its_user(plugin, monkeypatch, caplog):
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", f"max_split_size_mb:512,{EXPANDABLE}")
    assert served().kv_transfer_config is None and f"unset {EXPANDABLE}" in caplog.text


def test_the_newer_variable_of_pytorch_is_no_conflict(plugin, monkeypatch):
    monkeypatch.setenv("PYTORCH_ALLOC_CONF", EXPANDABLE)
    assert served().kv_transfer_config.kv_connector == "HearthConnector"


def test_an_error_that_is_not_about_hearth_ends_the_engine(plugin, cluster, monkeypatch, caplog):
    with pytest.raises(ValueError, match="max_model_len"):
        served(max_model_len=1 << 30)
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", EXPANDABLE)
    with pytest.raises(ValueError, match="NixlConnector is incompatible"):
        config_of(with_hearth(cluster[0], [], "--role", "decode"))
    assert "without the store" not in caplog.text


def test_a_conflict_that_vllm_finds_later_is_found_in_the_configuration(plugin, monkeypatch, caplog):
    monkeypatch.setattr(ModelConfig, "architecture", "Step5ForCausalLM")
    assert served().kv_transfer_config is None and "Step 5" in caplog.text


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"model_config.is_encoder_decoder": True}, "encoder-decoder"),
        ({"model_config.architecture": "DeepseekV41ForCausalLM", "parallel_config.pipeline_parallel_size": 2}, "DeepSeek"),
        ({"model_config.architecture": "DeepseekV41ForCausalLM"}, None),
        ({"model_config.architecture": "ErgoForCausalLM", "kernel_config.monokernel": True}, "--monokernel"),
        ({"model_config.architecture": "KimiK3ForConditionalGeneration", "kernel_config.monokernel": True}, None),
        ({"attention_config.backend": SimpleNamespace(name="ROCM_ATTN")}, "--attention-backend"),
        ({"attention_config.hisparse_config": object()}, "HiSparse"),
        ({"speculative_config": SimpleNamespace(method="dfly")}, "dfly"),
        ({"model_config.checkpoint_prepare_on_startup": True}, "checkpoints"),
        ({"parallel_config.distributed_executor_backend": "vllm.CUDACheckpointExecutor"}, "checkpoints"),
        ({"cache_config.enable_extensible_kv_cache": True}, "VLLM_KV_CACHE_LAYOUT"),
    ],
)
def test_the_conflicts_of_gpus_and_large_models(monkeypatch, settings: dict[str, Any], text: str | None):
    """vLLM refuses these settings on a CPU, so they are set afterwards."""
    config = served()
    monkeypatch.setenv("VLLM_KV_CACHE_LAYOUT", "LHBNC")
    monkeypatch.setattr(torch.version, "hip", None)
    config.device_config.device_type = "cuda"
    for path, value in settings.items():
        part, _, name = path.rpartition(".")
        owner = getattr(config, part) if part else config
        # Some of the settings are properties, and older releases do not have all.
        monkeypatch.setattr(type(owner), name, property(lambda _, value=value: value), raising=False)
    if text is None:
        check_conflicts(config)
        return
    with pytest.raises(UnsupportedError, match=text):
        check_conflicts(config)


def test_a_kernel_that_older_releases_turn_off_is_a_conflict_only_in_those(monkeypatch):
    monkeypatch.setenv("VLLM_ROCM_USE_AITER_TRITON_SPARSE_MLA", "1")
    config = served()
    monkeypatch.setattr(ModelConfig, "architecture", "DeepseekV4ForCausalLM")
    is_turned_off = "kv_transfer_config is not None" in (VLLM / "models/deepseek_v4/amd/rocm.py").read_text()
    with pytest.raises(UnsupportedError, match="SPARSE_MLA") if is_turned_off else nullcontext():
        check_conflicts(config)

    # vLLM's cache in host memory turns the kernel off without Hearth too.
    config.kv_transfer_config.kv_connector = "OffloadingConnector"
    check_conflicts(config)


@pytest.mark.parametrize(
    "flags",
    [
        UNKNOWN,
        transfer_flag("DecodeBenchConnector", engine_id="own"),
        transfer_flag("ExampleConnector", engine_id="own", kv_connector_extra_config={"rebuild_sliding_window": True}),
        transfer_flag("NixlConnector", engine_id="own", kv_connector_extra_config={"bidirectional_kv_xfer": True}),
    ],
    ids=["unknown", "exclusive", "replay of windows", "bidirectional"],
)
def test_a_connector_beside_which_hearth_cannot_run_stays_alone(plugin, own_node, flags: list[str]):
    own, ours = config_of(flags).kv_transfer_config, config_of(with_hearth(own_node, flags)).kv_transfer_config
    assert vars(ours) == vars(own) | {"kv_load_failure_policy": "recompute"}
    wait_for_finding(own_node, own.kv_connector)


def test_the_cache_in_host_memory_stays_beside_it(plugin, cluster):
    transfer = config_of(with_hearth(cluster[0], UNKNOWN, "--host-memory", "1MiB")).kv_transfer_config
    members = transfer.kv_connector_extra_config["connectors"]
    assert [member["kv_connector"] for member in members] == ["UnknownConnector", "OffloadingConnector"]
    assert "hearth" not in json.dumps(members).lower()


@pytest.mark.parametrize("options", [[], ["--host-memory", "1MiB"]], ids=["connector", "tier"])
def test_without_the_plugin_the_adapter_turns_itself_off_beside_it(own_node, monkeypatch, options: list[str]):
    use_own_layers(monkeypatch)
    config = config_of(with_hearth(own_node, UNKNOWN, *options))
    scheduler = StandInCore(config, lambda: scheduler_of(config, {"a": attention()})).scheduler
    wait_for_finding(own_node, "UnknownConnector")
    scheduler.connector.shutdown()


@pytest.mark.parametrize(("flags", "connector"), [([], None), (["--kv-offloading-size", "1"], "OffloadingConnector")])
def test_a_release_that_lacks_a_name_needs_no_substitute(plugin, own_node, flags: list[str], connector: str | None):
    with renamed("vllm", "KVConnectorRole"):
        transfer = config_of(with_hearth(own_node, flags)).kv_transfer_config
    assert (transfer and transfer.kv_connector) == connector and "hearth" not in str(transfer).lower()
    wait_for_finding(own_node, vllm.__version__, "KVConnectorRole")


def test_the_plugin_alone_lets_the_port_for_events_listen():
    """The process of an engine from which Hearth was removed looks up no class of the adapter."""
    program = """if True:
        import socket, sys
        import hearth.vllm
        from vllm.distributed.kv_events import ZmqEventPublisher

        hearth.vllm.install_plugin()
        port = int(sys.argv[1])
        ports = {"endpoint": f"tcp://127.0.0.1:{port}", "replay_endpoint": f"tcp://127.0.0.1:{port + 16}"}
        publisher = ZmqEventPublisher(data_parallel_rank=0, **ports)
        socket.create_connection(("127.0.0.1", port)).close()
        publisher.shutdown()
    """
    result = subprocess.run([sys.executable, "-c", program, str(free_events_port())], check=False, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


def test_the_fallbacks_import_only_the_modules_of_their_base_classes():
    program = """if True:
        import sys, types
        sys.modules |= {"torch": None, "vllm": types.ModuleType("vllm")}
        import hearth.vllm
        hearth.vllm.install_plugin()

        def provide(name, **members):
            sys.modules[name] = types.SimpleNamespace(**members)

        base = type("Base", (), {})
        provide("vllm.distributed.kv_transfer.kv_connector.v1.multi_connector", MultiConnector=type("Multi", (base,), {}))
        provide("vllm.v1.kv_offload.tiering", base=types.SimpleNamespace(SecondaryTierManager=base))
        provide("vllm.v1.kv_offload", base=None)
        print(hearth.vllm.HearthConnector.__name__, hearth.vllm.HearthTier.__name__)
    """
    result = subprocess.run([sys.executable, "-c", program], check=False, capture_output=True, text=True)
    assert result.stdout.split() == ["NoConnector", "NoTier"], result.stderr
