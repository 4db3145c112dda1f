"""Each mode of `hearth run` against the same command without Hearth, and the lists of vLLM's connectors and capabilities."""

import inspect
import json
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from commands import config_of, scheduler_of, transfer_flag, with_hearth
from configuration import attention
from renaming import renamed
from test_segments import StandInCore, use_own_layers
from vllm import SamplingParams
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1
from vllm.renderers import online_renderer
from vllm.v1.request import Request

from hearth.patches.entry import exists
from hearth.patches.table import VLLM_TOKEN_INPUTS_FLAG
from hearth.vllm import install_plugin
from hearth.vllm.fallback.neighbours import EXCLUSIVE_CONNECTORS, PREFILL_CONNECTORS, STORE_CONNECTORS, connectors_of

KEPT = {
    # An engine has these only if all of its connectors do. The value is that of an engine without a connector.
    "only_restores_canonical_kv": True,
    "supports_divergent_local_hybrid_hits": False,
    "supports_lookahead_block_hashes": True,
    "supports_sleep_mode": True,
    "supports_transfer_polling": False,
}
NOT_ADDED = {
    # One connector imposes these on the engine. The value is that of an engine without a connector.
    "get_required_kvcache_layout": None,
    "kv_cache_access": 0,
    "requires_kv_delivery": False,
    "requires_piecewise_for_cudagraph": False,
}
OTHER_FLAGS = {
    "An engine that uses these serves without Hearth.": "requests_sliding_window_replay supports_checkpoint",
    "vLLM infers the same from the role of any connector that loads.": "has_unordered_loads",
    "A `MultiConnector` asks each member by itself.": "load_range_alignment supports_load_range",
    "These describe a moment or a request.": """has_connector_metadata has_pending_block_frees has_pending_push_work
        may_load_async register_finished_partial_tail""",
    "These are no capabilities.": "build_kv_connector_stats build_prom_metrics role",
}
"""The other properties, class methods and predicates of vLLM's interface, by the reason for which they are not compared."""
PREFILL, DECODE = transfer_flag("NixlConnector", "kv_producer"), transfer_flag("NixlConnector", "kv_consumer")
HOST_CACHE = ["--kv-offloading-size", "0.001"]
MODES = {
    # The options of `hearth run`, the engine's own flags, and the flags for which the options stand.
    "alone": ([], [], []),
    "--role prefill": (["--role", "prefill"], [], PREFILL),
    "--role decode": (["--role", "decode"], [], DECODE),
    "--host-memory": (["--host-memory", "1MiB"], [], HOST_CACHE),
    "own prefill connector": ([], PREFILL, []),
    "own decode connector": ([], DECODE, []),
    "own host cache": ([], HOST_CACHE, []),
    "own store": ([], transfer_flag("SimpleCPUOffloadConnector", kv_connector_extra_config={"cpu_bytes_to_use": 1 << 20}), []),
}
OWN_SETTINGS = {"instance_id", "kv_transfer_config", "kv_offloading_size", "prefix_caching_hash_algo"}
"""The settings that `hearth run` changes, and one that differs in each engine."""


def test_every_capability_of_this_release_is_classified():
    flags = set()
    for name, member in vars(KVConnectorBase_V1).items():
        is_predicate = inspect.isfunction(member) and member.__annotations__.get("return") in (bool, "bool")
        if not name.startswith("_") and (is_predicate or isinstance(member, property | classmethod | staticmethod | bool)):
            flags.add(name)
    listed = {*KEPT, *NOT_ADDED, *" ".join(OTHER_FLAGS.values()).split()}
    assert flags - listed == set(), "decide whether HearthConnector and NoConnector can declare these, and list them"


def test_every_connector_of_this_release_is_classified():
    kinds = [*PREFILL_CONNECTORS, *STORE_CONNECTORS, *EXCLUSIVE_CONNECTORS]
    assert len(kinds) == len(set(kinds))
    assert set(KVConnectorFactory._registry) - set(kinds) <= {"HearthConnector"}, "add these to neighbours.py"


@pytest.mark.parametrize("name", sorted({*PREFILL_CONNECTORS, *STORE_CONNECTORS, *EXCLUSIVE_CONNECTORS} - {"MultiConnector"}))
def test_hearth_run_accepts_every_connector_and_knows_those_for_prefill(cluster, name: str):
    _, transfer, *_ = with_hearth(cluster[0], transfer_flag(name, "kv_consumer"), "--role", "decode")
    names = [member["kv_connector"] for member in json.loads(transfer)["kv_connector_extra_config"]["connectors"]]
    if name == "OffloadingConnector":
        assert names == ["NixlConnector", name], "Hearth is a tier of this connector"
    elif name in PREFILL_CONNECTORS:
        assert names == [name, "HearthConnector"]
    else:
        assert names == ["NixlConnector", name, "HearthConnector"]


def settings_of(config: VllmConfig) -> dict[str, str]:
    """Returns each setting of an engine as text."""
    settings = {}
    for name, part in vars(config).items():
        fields = vars(part) if name.endswith("_config") and hasattr(part, "__dict__") else {"": part}
        for field, value in fields.items():
            if not {name, field} & OWN_SETTINGS:
                settings[f"{name}.{field}"] = repr(value)
    return settings


def capabilities_of(config: VllmConfig) -> dict[str, Any]:
    """Creates the scheduler of an engine, and returns the flags of its connector that this release has."""
    connector = StandInCore(config, lambda: scheduler_of(config, {"a": attention()})).scheduler.connector
    flags = {name: value for name, value in (KEPT | NOT_ADDED).items() if hasattr(KVConnectorBase_V1, name)}
    if connector is None:
        return flags
    transfer = config.kv_transfer_config
    arguments = {"vllm_config": config, "kv_transfer_config": transfer, "extra_config": transfer.kv_connector_extra_config}
    for name in flags:
        flags[name] = member = getattr(connector, name)
        if callable(member):
            flags[name] = member(*(arguments[parameter] for parameter in inspect.signature(member).parameters))
    connector.shutdown()
    return flags


def assert_keeps_capabilities(ours: dict[str, Any], own: dict[str, Any]) -> None:
    for name, value in own.items():
        assert ours[name] >= value if name in KEPT else ours[name] == value, name


@pytest.mark.parametrize("mode", MODES)
def test_an_engine_keeps_its_settings_and_capabilities(cluster, monkeypatch, caplog, mode: str):
    options, flags, implied_flags = MODES[mode]
    use_own_layers(monkeypatch)
    install_plugin()
    own, ours = config_of([*flags, *implied_flags]), config_of(with_hearth(cluster[0], flags, *options))
    assert settings_of(ours) == settings_of(own)
    assert "hearth.vllm" in str(ours.kv_transfer_config)

    expected = capabilities_of(own)
    if PREFILL in (flags, implied_flags):
        # NIXL loads nothing on a prefill engine, so it cannot use this capability there.
        del expected["supports_divergent_local_hybrid_hits"]
    assert_keeps_capabilities(capabilities_of(ours), expected)
    assert "without the store" not in caplog.text


@pytest.mark.skipif(not exists(VLLM_TOKEN_INPUTS_FLAG), reason="this release accepts the ids in any case")
@pytest.mark.parametrize("mode", MODES)
def test_a_client_may_replace_its_messages_by_token_ids_only_where_it_may_without_hearth(cluster, mode: str):
    def reused_ids(flags: list[str]) -> list[int] | None:
        request = SimpleNamespace(kv_transfer_params={"prompt_token_ids": [5]})
        return online_renderer._reused_prompt_token_ids(request, Mock(config=config_of(flags)))

    options, flags, implied_flags = MODES[mode]
    expected = [5] if "NixlConnector" in str(flags + implied_flags) else None
    assert reused_ids(with_hearth(cluster[0], flags, *options)) == reused_ids([*flags, *implied_flags]) == expected


@pytest.mark.skipif(not hasattr(KVConnectorBase_V1, "may_load_async"), reason="this release lacks the hook")
@pytest.mark.parametrize(
    "flags", [transfer_flag("NixlConnector"), ["--cache-aware-admission-window", "8"]], ids=["NIXL", "window"]
)
def test_a_request_stays_in_the_queue_that_other_features_need(cluster, monkeypatch, flags: list[str]):
    use_own_layers(monkeypatch)
    config = config_of(with_hearth(cluster[0], [*flags, "--max-num-inflight-kv-loads", "4"]))
    scheduler = StandInCore(config, lambda: scheduler_of(config, {"a": attention()})).scheduler
    scheduler.add_request(Request("local", [5] * 100, SamplingParams(), None))
    assert len(scheduler.waiting) == 1
    scheduler.connector.shutdown()


def test_a_decode_engine_keeps_its_role(cluster):
    transfer = config_of(with_hearth(cluster[0], DECODE)).kv_transfer_config
    assert (transfer.kv_role, transfer.is_kv_producer) == ("kv_consumer", False)
    assert [connector["kv_connector"] for connector in connectors_of(transfer)] == ["NixlConnector", "HearthConnector"]


@pytest.mark.parametrize("name", ["wait_for_save", "collective_rpc"], ids=["substitute", "turned off"])
def test_an_adapter_that_does_not_work_has_every_capability(cluster, caplog, name: str):
    with renamed("vllm", name):
        ours = capabilities_of(config_of(with_hearth(cluster[0], [])))
    assert ours == {name: NOT_ADDED.get(name, True) for name in ours} and "without the store" in caplog.text
