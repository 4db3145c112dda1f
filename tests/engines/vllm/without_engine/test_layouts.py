"""Tests of the rule that every setting of vLLM separates engines unless it is known to be harmless (INV-SAME)."""

import dataclasses
import inspect
import re
import shutil
import time
import typing
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from configuration import served, write_model
from vllm import envs
from vllm.config import KVTransferConfig, VllmConfig
from vllm.v1.engine import core
from vllm.v1.executor import abstract

from hearth import ConfigError
from hearth.engine.classification import Classification
from hearth.engine.interface import Guard
from hearth.engine.reports.compatibility import differences
from hearth.vllm import Settings
from hearth.vllm.connector.connector import check_transfer_config
from hearth.vllm.layout import CLASSIFICATION, engine_traits
from hearth.vllm.weights.changes import HARMLESS_METHODS, EngineWeights

SECRET = "open-sesame"
START_METHODS = {
    *("determine_available_memory", "get_kv_cache_spec", "get_supported_kv_cache_layouts", "initialize_from_config"),
    *("set_kv_cache_layout", "update_max_model_len", "disable_extensible_kv_cache", "get_kv_cache_layer_configs"),
    *("extensible_kv_cache_unsupported_reason", "set_mamba_block_size"),
}
"""Methods of workers that run only before a connector exists."""


def traits(config: VllmConfig, **settings: object) -> dict[str, str]:
    return engine_traits(config, Settings.read({"addr": "unused"} | settings))


def setting_names(classification: Classification, section: type, prefix: str = "") -> Iterator[str]:
    """Returns the names of the settings in a section, also of those in sections that are `None` by default."""
    for field in dataclasses.fields(section):
        name = prefix + field.name
        sections = [kind for kind in (field.type, *typing.get_args(field.type)) if dataclasses.is_dataclass(kind)]
        if sections and classification.unclassified([name]):
            yield from setting_names(classification, sections[0], f"{name}.")
        else:
            yield name


def test_every_setting_and_variable_of_this_release_is_classified():
    classification = Classification(CLASSIFICATION)
    names = [*setting_names(classification, VllmConfig), *envs.environment_variables]
    assert "model_config.max_model_len" in names
    assert classification.unclassified(names) == [], f"add them to {CLASSIFICATION.name}"


def test_no_call_of_the_engine_itself_is_taken_for_a_change_of_weights():
    methods = set(re.findall(r'collective_rpc\((?:\s*#.*)?\s*"(\w+)"', inspect.getsource(abstract) + inspect.getsource(core)))
    assert "execute_model" in methods
    assert methods - HARMLESS_METHODS - START_METHODS == set()


@pytest.mark.parametrize(
    "flags",
    [
        {"max_num_seqs": 3, "max_num_batched_tokens": 512},
        {"kv_cache_memory_bytes": 1 << 28, "gpu_memory_utilization": 0.3, "num_gpu_blocks_override": 500},
        {"served_model_name": "other", "seed": 5, "hf_token": SECRET, "enable_logging_iteration_details": True},
        {"enforce_eager": False},
        {"role": "kv_consumer"},
    ],
    ids=lambda flags: next(iter(flags)),
)
def test_harmless_settings_do_not_separate(flags):
    assert differences(traits(served()), traits(served(**flags))) == []


def test_unknown_settings_separate_and_secrets_stay_hidden(monkeypatch: pytest.MonkeyPatch):
    before = traits(served())
    for name in ("VLLM_OF_A_LATER_RELEASE", "VLLM_API_KEY", "VLLM_SERVICE_HOST"):
        monkeypatch.setenv(name, SECRET)
    config = served(additional_config={"token": SECRET}, hf_overrides={"token": SECRET})
    fields = [("of_a_later_release", str, dataclasses.field(default=SECRET))]
    later = dataclasses.make_dataclass("Later", fields, bases=(type(config.mamba_config),), kw_only=True)
    config.mamba_config = later()
    after = traits(config)
    assert SECRET not in str(after)
    separating = ["VLLM_OF_A_LATER_RELEASE", "additional_config", "config.json: token", "mamba_config.of_a_later_release"]
    assert sorted(name for name in after if after[name] != before.get(name)) == separating
    assert traits(config, harmless=separating) == traits(served(), harmless=separating)


def install_plugin(folder: Path, package: str, version: str, name: str, group: str = "general") -> None:
    """Writes the metadata of a package with a plugin for vLLM."""
    metadata = folder / f"{package}.dist-info"
    metadata.mkdir(exist_ok=True)
    (metadata / "METADATA").write_text(f"Name: {package}\nVersion: {version}\n")
    (metadata / "entry_points.txt").write_text(f"[vllm.{group}_plugins]\n{name} = {package}:register\n")


def test_installing_dynamo_and_the_settings_of_its_worker_do_not_separate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    config = served()
    before = traits(config)
    # vLLM's own plugins are harmless too.
    assert [name for name in before if name.startswith("plugins")] == []
    install_plugin(tmp_path, "ai_dynamo", "1.6.1", "dynamo_nixl_telemetry")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("VLLM_WORKER_MULTIPROC_METHOD", "spawn")
    monkeypatch.setenv("VLLM_LORA_MODULES_LOADING_TIMEOUT", "600")
    config.additional_config["consolidator_endpoints"] = None
    assert differences(before, traits(config)) == []


@pytest.mark.parametrize("group", ["general", "platform"])
def test_an_unknown_plugin_separates_if_vllm_loads_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, group: str):
    config = served()
    before = traits(config)
    install_plugin(tmp_path, "kernels", "1.0", "fast_attention", group)
    monkeypatch.syspath_prepend(tmp_path)
    assert traits(config) == before | {"plugins.fast_attention": "kernels 1.0"}
    assert traits(config, harmless=["plugins.fast_attention"]) == before
    monkeypatch.setenv("VLLM_PLUGINS", "hearth")
    assert traits(config) == before
    monkeypatch.setenv("VLLM_PLUGINS", "hearth,fast_attention")
    install_plugin(tmp_path, "kernels", "2.0", "fast_attention", group)
    assert traits(config) == before | {"plugins.fast_attention": "kernels 2.0"}


def test_weights_in_a_bucket_are_shared_only_at_the_same_address_and_revision():
    def name(address: str, **settings: str) -> str:
        config = served()
        config.model_config.model_weights = f"s3://user:{SECRET}@bucket/{address}"
        weights = EngineWeights(config, Settings.read({"addr": "unused"} | settings), Guard("vLLM"), lambda: None)
        assert SECRET not in str(weights.identity.traits())
        return str(weights.identity.traits())

    assert name("a", revision="1") == name("a", revision="1")
    assert len({name("a"), name("a"), name("a", revision="1"), name("a", revision="2"), name("b", revision="1")}) == 5


def write_files(folder: Path, *names: str) -> Path:
    """Returns a checkpoint whose files of weights all differ."""
    folder.mkdir()
    shutil.copy(write_model("tiny") / "config.json", folder)
    for name in names:
        (folder / name).write_text(f"{folder.name}/{name}")
    # Timestamps lag by a tick of the kernel.
    time.sleep(0.05)
    return folder


def weights_of(folder: Path, **flags: str) -> EngineWeights:
    return EngineWeights(served(folder, **flags), Settings.read({"addr": "unused"}), Guard("vLLM"), lambda: None)


def test_a_draft_model_that_cannot_be_identified_is_reported(tmp_path: Path):
    config = served(write_files(tmp_path / "model", "model.safetensors"), load_format="auto")
    draft = Mock(model=str(tmp_path / "missing"), model_weights="", revision=None)
    config.speculative_config = Mock(method="eagle", draft_model_config=draft, draft_load_config=None)
    problem = EngineWeights(config, Settings.read({"addr": "unused"}), Guard("vLLM"), lambda: None).identity.problem
    assert problem.state == "alone" and "not on this host" in problem.cause


@pytest.mark.parametrize("other", ["model-2.safetensors", "consolidated.safetensors"])
def test_load_formats_share_only_if_they_select_the_same_files(tmp_path: Path, other: str):
    folder = write_files(tmp_path / "model", "model.safetensors", other)
    names = {weights_of(folder, load_format=name).identity.weights.id for name in ("auto", "safetensors")}
    assert len(names) == 1 + other.startswith("consolidated")


def test_a_reload_identifies_the_files_that_the_loader_reads(tmp_path: Path):
    first, second = (write_files(tmp_path / name, "model.safetensors") for name in ("first", "second"))

    def identity_after_reload(load_format: str) -> str:
        weights = weights_of(first)
        overrides = {"model_config": {"model_weights": str(second)}, "load_config": {"load_format": load_format}}
        weights._call_workers(Mock(), "update_config", args=(overrides,))
        weights._call_workers(Mock(), "reload_weights")
        return weights.identity.traits()["weights"]

    expected = weights_of(first)
    expected._call_workers(Mock(), "reload_weights", kwargs={"weights_path": str(second)})
    assert identity_after_reload("runai_streamer") == expected.identity.traits()["weights"]
    assert identity_after_reload("safetensors").startswith("unknown")


@pytest.mark.parametrize(("instruction", "is_change"), [("pause", False), ("scale_down", True), ("of_a_later_release", True)])
def test_recovery_from_a_failed_rank_may_change_the_weights(tmp_path: Path, instruction: str, *, is_change: bool):
    weights = weights_of(write_files(tmp_path / "model", "model.safetensors"))
    former_id = weights.identity.weights.id
    weights._call_workers(Mock(), "handle_ft_command", args=(Mock(instruction=instruction),))
    assert (weights.identity.weights.id != former_id) == is_change


def test_after_a_refused_change_of_the_checkpoint_a_reload_gives_unknown_weights(tmp_path: Path):
    first, second = (write_files(tmp_path / name, "model.safetensors") for name in ("first", "second"))
    weights = weights_of(first)
    with pytest.raises(KeyError):
        weights._call_workers(Mock(side_effect=KeyError), "update_config", args=({"load_config": {"model": str(second)}},))
    weights._call_workers(Mock(), "reload_weights")
    assert weights.identity.traits()["weights"].startswith("unknown")


OURS = {"kv_connector": "HearthConnector", "kv_connector_module_path": "hearth.vllm", "kv_role": "kv_both"}


@pytest.mark.parametrize(("policy", "others", "fix"), [("fail", [], "at the top level"), ("recompute", [OURS], "only one")])
def test_connectors_that_cannot_work_together_are_refused(policy: str, others: list[dict], fix: str):
    extra = {"connectors": [*others, OURS]}
    transfer = KVTransferConfig(
        kv_connector="MultiConnector", kv_role="kv_both", kv_load_failure_policy=policy, kv_connector_extra_config=extra
    )
    with pytest.raises(ConfigError, match=fix):
        check_transfer_config(transfer)
