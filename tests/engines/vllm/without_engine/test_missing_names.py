"""Tests of the rule that an engine serves without the store if its release lacks a name that the adapter needs. The names come
from the adapter's source, so that the tests also cover those that it needs in the future.
"""

import ast
import importlib
import os
import select
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import vllm
from configuration import attention, cache_of, served
from renaming import PACKAGE, attribute_names, imported_names, probed_names, renamed, syntax_of
from runner import CreatingScheduler
from test_segments import PAGE_TOKENS, Engine, StandInCore, engine, prompt
from test_tier import STORE_OPTIONS, Memory
from vllm import SamplingParams
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorRole, SupportsHMA
from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiConnector
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.kv_offload.base import LookupResult, make_offload_key
from vllm.v1.request import Request

from hearth.vllm.connector.connector import HearthConnector
from hearth.vllm.connector.worker import Worker
from hearth.vllm.tier.tier import HearthTier
from hearth_testkit import Node, until

__all__ = ["engine"]

ADAPTER = PACKAGE / "vllm"
TIER_FILES = set(ADAPTER.glob("tier/*.py"))
CONNECTOR_FILES = set(ADAPTER.rglob("*.py")) - TIER_FILES - set(ADAPTER.glob("fallback/*.py"))
HOOKS = {"collective_rpc", "reset_prefix_cache", "schedule", "set_weight_version", "load_weights", "driver_worker"}
HOOK_PARAMETERS = {"reset_connector", "weight_version", "lora_int_id", "load_inplace"}
OTHER_OWNERS = torch.Tensor, torch.Stream, np.ndarray, select.poll()
INTERFACES = "vllm.config", "vllm.distributed.kv_events", "vllm.distributed.kv_transfer", "vllm.v1.kv_offload"
"""The packages of vLLM that are meant for connectors and tiers."""
ARGUMENT_CLASSES = {
    *("AttentionMetadata", "AttentionSpec", "ForwardContext", "KVCacheBlocks", "KVCacheConfig", "KVCacheManager"),
    *("KVConnectorOutput", "LoRARequest", "Request", "SchedulerOutput"),
}
"""The classes of their arguments."""
UNUSED_HOOKS = {
    "The base class implements these for all connectors.": "clear_connector_metadata has_connector_metadata role",
    "Other hooks give the connector the same events and objects.": """bind_gpu_block_pool finish_forward get_finished
        on_kv_cache_ready""",
    "A load restores all groups that vLLM caches, and all workers report it. That is the default.": """get_finished_count
        get_loaded_kv_cache_group_ids get_loaded_kv_cache_group_ids_for_prefix""",
    "Keys are vLLM's hashes, and any order of the cache works.": "get_required_kvcache_layout supports_lookahead_block_hashes",
    "The cache is registered with no device, and keeps its addresses during sleep.": """get_mem_pool_context kv_cache_access
        restore_kv_caches set_host_xfer_buffer_ops supports_sleep_mode unregister_kv_caches""",
    "Transfers run outside the forward pass, and after the work that the device has queued.": """has_unordered_loads
        requires_piecewise_for_cudagraph reset_capture_state""",
    "Saves use copies, so they need no pages.": "has_pending_block_frees",
    "Only one connector of an engine can use the handshake, and NIXL does.": """get_handshake_metadata
        set_xfer_handshake_metadata set_xfer_handshake_metadata_pp_aware""",
    "The router reads stored blocks from the directory.": "get_kv_connector_kv_cache_events take_events",
    "vLLM calls this only for a request that ends within its prompt.": "register_finished_partial_tail",
    "Checkpoints have the windows, so the engine need not compute them again.": "requests_sliding_window_replay",
    "Connections and pinned memory do not survive a checkpoint of the process.": """checkpoint_prepare checkpoint_restore
        supports_checkpoint""",
    "One prompt is not divided among several connectors.": """get_loadable_window_group_ids load_range_alignment
        supports_load_range update_state_after_alloc_for_range""",
    "Hearth's own metrics have the sources of loads.": "get_external_cache_hit_sources",
}
"""The members of vLLM's interface that `HearthConnector` does not override, by the reason."""
WARNING = f"does not work with vLLM {vllm.__version__}, so this engine serves without the store"


def overrides(adapter: type) -> set[str]:
    return {name for name in vars(adapter) if not name.startswith("_")}


def cases(files: set[Path], needed: set[str]) -> list[tuple[str, bool]]:
    """Returns each name of vLLM in some files, and whether every engine needs it. Only some models need the others."""
    needed = needed | imported_names("vllm", files)
    return [(name, name in needed) for name in sorted(needed | attribute_names("vllm", files, OTHER_OWNERS))]


def has_warned(caplog: pytest.LogCaptureFixture, name: str) -> bool:
    """Returns whether the adapter has ended sharing, and verifies that the log names the cause."""
    warnings = [message for message in caplog.messages if WARNING in message]
    assert all(name in message for message in warnings), warnings
    return bool(warnings)


@pytest.fixture(scope="module")
def stored_prompt(cluster: list[Node]) -> list[int]:
    tokens = prompt(300)
    with pytest.MonkeyPatch.context() as patch:
        first = Engine(cluster[0], "sliding window", patch, ranks=1)
        first.serve(tokens)
        first.close()
    return tokens


REQUIRED_OVERRIDES = overrides(HearthConnector) - {"may_load_async", "only_restores_canonical_kv", "supports_transfer_polling"}


@pytest.mark.parametrize(("name", "is_needed"), cases(CONNECTOR_FILES, REQUIRED_OVERRIDES | HOOKS | HOOK_PARAMETERS))
def test_an_engine_with_the_connector_serves_without_a_name(engine, stored_prompt, caplog, name: str, *, is_needed: bool):
    """The stand-in for the model verifies all pages."""
    with renamed("vllm", name):
        ours = engine("sliding window", ranks=1)
        loaded = ours.answer(stored_prompt + prompt(100))
        if has_warned(caplog, name):
            assert ours.scheduler.reset_prefix_cache() and ours.answer(stored_prompt) == 0
        else:
            assert loaded == 288 and not is_needed
        assert ours.used_pages == 0


def test_every_hook_of_this_release_is_implemented_or_listed_with_a_reason():
    hooks = overrides(KVConnectorBase_V1) | overrides(SupportsHMA)
    listed = set(" ".join(UNUSED_HOOKS.values()).split())
    assert hooks - overrides(HearthConnector) == hooks & listed, "implement the hook, or correct UNUSED_HOOKS"


@pytest.mark.parametrize("version", [(0, 1, "dev20073"), (9, 0, 0)], ids=str)
@pytest.mark.parametrize("model", ["sliding window", "states"])
def test_the_version_of_a_build_selects_no_interface(engine, monkeypatch, model: str, version: tuple):
    """The version of a nightly build counts commits, and a vendor may choose any version."""
    tokens = prompt(513)
    monkeypatch.setattr(vllm, "__version__", ".".join(map(str, version)))
    monkeypatch.setattr(vllm, "__version_tuple__", version)
    # The adapter is imported again under that version.
    with renamed("vllm", "a_name_that_is_not_used"):
        engine(model, ranks=1).serve(tokens)
        assert engine(model, ranks=1).answer(tokens) == 512


def test_one_worker_that_lacks_a_name_ends_sharing_for_all(engine, monkeypatch, caplog):
    tokens, register = prompt(600), Worker.register
    engine().serve(tokens)

    def register_without_name(worker: Worker, layers: dict) -> None:
        monkeypatch.setattr(Worker, "register", register)
        monkeypatch.setattr(worker, "_cache", object())
        register(worker, layers)

    monkeypatch.setattr(Worker, "register", register_without_name)
    ours = engine()
    assert ours.answer(tokens) == 0 and has_warned(caplog, "prefix_cacheable_group_ids")
    assert ours.counters == {}


@pytest.mark.parametrize("model", ["two KV heads", "states"])
@pytest.mark.parametrize("name", ["priority", "total_num_scheduled_tokens"])
def test_a_load_that_cannot_be_planned_is_computed(engine, monkeypatch, caplog, model: str, name: str):
    ours, tokens = engine(model), prompt(600)
    engine(model).serve(tokens)
    ours.serve([3])
    part = ours.scheduler.connector._scheduler
    plan_load = part.plan_load

    def fail(*_: object) -> None:
        raise AttributeError(name)

    def plan_load_and_fail_later(*arguments: object) -> None:
        plan_load(*arguments)
        part.plan = fail

    part.plan_load = fail if name == "priority" else plan_load_and_fail_later
    assert (ours.answer(tokens), ours.used_pages) == (0, 0) and has_warned(caplog, name)


def test_a_new_parameter_of_the_interface_ends_sharing(engine, stored_prompt, monkeypatch, caplog):
    monkeypatch.setattr(KVConnectorBase_V1, "reset_cache", lambda self, scope: None)
    assert engine("sliding window", ranks=1).answer(stored_prompt) == 0 and has_warned(caplog, "reset_cache")


def test_the_substitute_has_the_defaults_of_a_connector():
    config = served()
    with renamed("vllm", "wait_for_save"):
        substitute = KVConnectorFactory.get_connector_class(config.kv_transfer_config)
    assert substitute.get_required_kvcache_layout(config) is None
    assert substitute.only_restores_canonical_kv(config.kv_transfer_config)
    assert substitute.build_prom_metrics(config, {}, [], {}) is None


@pytest.mark.parametrize("name", ["WorkerWrapperBase", "init_device"])
def test_the_plugin_does_not_stop_an_engine(caplog, name: str):
    with renamed("vllm", name):
        importlib.import_module("hearth.vllm").install_plugin()
    assert vllm.__version__ in caplog.text and name in caplog.text


class OffloadingEngine(Memory):
    """The scheduler's part of the `OffloadingConnector`, with `HearthTier` as its only secondary tier."""

    def __init__(self, node: Node) -> None:
        config = served(block_size=PAGE_TOKENS, enable_prefix_caching=True)
        timeouts = {"lookup_timeout_ms": 10_000, "load_timeout_ms": 10_000}
        tier = {"type": "HearthTier", "module_path": "hearth.vllm", "addr": node.addr, **timeouts}
        options = {"spec_name": "TieringOffloadingSpec", "cpu_bytes_to_use": 1 << 20, "secondary_tiers": [tier]}
        config.kv_transfer_config.kv_connector = "OffloadingConnector"
        config.kv_transfer_config.kv_connector_extra_config = options
        cache = cache_of(config, {"a": attention()})
        create = partial(KVConnectorFactory.create_connector, config, KVConnectorRole.SCHEDULER, cache)
        core = StandInCore(config, lambda: CreatingScheduler(create))
        self.connector = core.scheduler.created
        core.scheduler = SimpleNamespace(pause_state=PauseState.UNPAUSED)

    def serve(self, hashes: list[bytes]) -> LookupResult:
        """Looks up the chunk of a prompt, and stores it if it is missing. Returns the result of the lookup."""
        tokens, keys = [1] * (PAGE_TOKENS * len(hashes) + 1), [make_offload_key(hashes[-1], 0)]
        request = Request(os.urandom(8).hex(), tokens, SamplingParams(), None, block_hasher=lambda _: hashes)
        self.connector.on_new_request(request)
        if isinstance(self.connector, MultiConnector):
            return LookupResult.MISS
        self.manager = self.connector.connector_scheduler.manager
        context = self.manager._req_state[request.request_id].req_context
        (found,) = self.lookup(context, keys)
        if found == LookupResult.MISS:
            self.manager.prepare_store(keys, context, **STORE_OPTIONS)
            self.manager.complete_store(keys, context, **STORE_OPTIONS)
        self.manager.on_request_finished(context)
        until(lambda: self.step() or not self.manager.has_pending_work())
        return found


@pytest.fixture(scope="module")
def stored_hashes(cluster: list[Node]) -> list[list[bytes]]:
    prompts, first = [[os.urandom(32) for _ in range(16)] for _ in range(2)], OffloadingEngine(cluster[0])
    assert [first.serve(hashes) for hashes in prompts] == [LookupResult.MISS] * 2
    first.connector.shutdown()
    return prompts


@pytest.mark.parametrize(("name", "is_needed"), cases(TIER_FILES, overrides(HearthTier) - {"cache_hit_source"} | HOOKS))
def test_an_engine_with_the_tier_serves_without_a_name(cluster, stored_hashes, caplog, name: str, *, is_needed: bool):
    with renamed("vllm", name):
        ours = OffloadingEngine(cluster[0])
        found = ours.serve(stored_hashes[0])
        ours.serve([os.urandom(32) for _ in range(16)])
        if has_warned(caplog, name):
            assert ours.serve(stored_hashes[1]) == LookupResult.MISS
        else:
            assert found == LookupResult.HIT and not is_needed
        ours.connector.shutdown()


def test_the_adapter_reads_no_other_name_with_a_default():
    """The comment at each of these explains why its default is safe."""
    assert probed_names("vllm") == {
        *("device", "enable_extensible_kv_cache", "instruction", "num_hash_lookahead_tokens", "prefill_chunk_alignment"),
        *("prepare_prefill_checkpoint", "_resolve_mm_embedding_inputs", "_set_kv_fetch_stage", "_unreserve_parked", "requests"),
        "kv_cache_size_tokens",
        # Without one of these, the adapter requires the name that other releases have in its place.
        *("KVCacheGroup", "hash_block_size", "mamba_cache_mode", "materialize", "use_eagle_block_drop"),
        *("skip_reading_external_kv", "skip_reading_prefix_cache"),
    }


def test_only_one_package_imports_the_internals_of_vllm():
    imported = set()
    for node in syntax_of(set(ADAPTER.rglob("*.py")) - set(ADAPTER.glob("internals/*.py"))):
        if isinstance(node, ast.ImportFrom) and not node.level and node.module.split(".")[0] == "vllm":
            imported |= set() if node.module.startswith(INTERFACES) else {name.name for name in node.names}
    assert imported - ARGUMENT_CLASSES == {"envs"}
