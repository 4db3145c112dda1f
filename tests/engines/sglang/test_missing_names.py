"""Tests of the rule that an engine serves without the store if its release lacks a name that the adapter needs. The names come
from the table of patches and from the adapter's source, so that the tests also cover future ones.
"""

import importlib
import sys
import time
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import sglang
import torch
from engine import PROMPT_TOKENS, Engine, of_rank, prompt
from listed import ENTRIES, is_patched, names_in, patched_functions
from models import write_checkpoint
from renaming import PACKAGE, attribute_names, imported_names, probed_names, renamed
from scheduler import ModellessScheduler
from sglang.srt.mem_cache.hicache_storage import HiCacheStorage
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinker
from sglang_releases import IS_OLDEST

from hearth.patches import entry, table
from hearth.sglang.hicache.storage import HearthHiCache
from hearth.sglang.weights.changes import MESSAGE_FIELDS
from hearth_testkit import until

FILES = {*PACKAGE.glob("sglang/**/*.py")} - {*PACKAGE.glob("sglang/linker/*.py"), PACKAGE / "sglang/hicache/no_storage.py"}
OVERRIDES = {name for name in vars(HearthHiCache) if not name.startswith("_")} - {"clear", "close", "get", "set"}
"""Python's classes also have methods with the omitted names."""
HOOKS = {"TypeBasedDispatcher", *MESSAGE_FIELDS, *(name for names in MESSAGE_FIELDS.values() for name in names)}
SINCE_1_0 = {"consumes_kv_hints", "rank_keyed_mha_drafts", "PluginWeightUpdateReqInput", "PluginWeightUpdateReqOutput"}
NEEDED = (imported_names("sglang", FILES) | OVERRIDES | HOOKS) - (SINCE_1_0 if IS_OLDEST else set())
"""The names that every engine needs. Only some models or requests need the others."""
LISTED = {name.member for name in names_in(ENTRIES)}
LINKER_ENTRIES = table.SGLANG_LINKER_POSITIONS, table.SGLANG_RESERVATION
OPTIONAL_ENTRIES = *LINKER_ENTRIES, table.SGLANG_EVENT_BINDING
"""An engine needs these only with the linker or with `--kv-events-port`."""
REPORT_ENTRIES = [each for each in ENTRIES if each not in (*table.SGLANG_HICACHE_NEEDS, *OPTIONAL_ENTRIES)]
NEEDED_BY_HICACHE = [name for name in names_in(table.SGLANG_HICACHE_NEEDS) if name.path != table.SGLANG_0_5]
"""Without the omitted name, a release is taken for 1.0, and its finding has another name."""
PLUGIN_PATCHES = {"init_model_worker", "_profile_available_bytes"}
WARNING = f"does not work with SGLang {sglang.__version__}, so this engine serves without the store"


@pytest.fixture(scope="module")
def stored(cluster, tmp_path_factory) -> tuple[str, list[list[int]]]:
    """A checkpoint, and two prompts that were stored with it."""
    model, prompts = write_checkpoint(tmp_path_factory.mktemp("stored") / "model"), [prompt(), prompt()]
    importlib.import_module("hearth.sglang.weights.changes").STARTED_NS = time.time_ns()
    first = Engine([node.addr for node in cluster], model=model)
    assert [first.save(tokens)[1] for tokens in prompts] == [PROMPT_TOKENS] * 2
    first.close()
    return model, prompts


@pytest.fixture
def start_without(engine, stored, cluster, own_hooks, monkeypatch):
    """Returns a function that starts an engine whose release lacks a name of the table. The engine's model has that name."""
    exists = entry.exists
    monkeypatch.setattr("psutil.Process.create_time", lambda _: time.time())

    def start(missing: entry.Name) -> Engine:
        monkeypatch.setattr(entry, "exists", lambda path: path != missing.path and exists(path))
        importlib.import_module("hearth.sglang").install_plugin()
        served = {"served_model_name": missing.label, "kv_events_config": '{"publisher": "null"}'}
        ours = engine(model=stored[0], served=served, instance=missing.label)
        # The report names the rank, which a real process has all the time.
        with of_rank(0, 1):
            until(lambda: f"SGLang {sglang.__version__}" in finding_about(cluster[0], missing))
        return ours

    # A new copy of the adapter has guards that have not failed.
    with renamed("sglang", "no_name_at_all"):
        yield start


def finding_about(node, missing: entry.Name) -> str:
    return "".join(text for text in node.findings().values() if f"{missing.label} is missing" in text)


@pytest.mark.parametrize("name", NEEDED_BY_HICACHE, ids=lambda name: name.label)
def test_an_engine_without_a_listed_name_serves_unchanged_and_is_a_finding(start_without, stored, name: entry.Name):
    ours = start_without(name)
    assert ours.load(stored[1][0])[1] == ours.save(prompt())[1] == 0
    # The plugin's patches are complete without the backend.
    assert {name for owner, name in patched_functions() if is_patched(owner, name)} <= PLUGIN_PATCHES
    assert not is_patched(ours.owner, "run_batch") and not is_patched(ours.pools["kv"], "clear")


@pytest.mark.parametrize("name", names_in(REPORT_ENTRIES), ids=lambda name: name.label)
def test_an_engine_without_a_name_for_reports_shares_and_is_a_finding(start_without, stored, name: entry.Name):
    assert start_without(name).load(stored[1][0])[1] == PROMPT_TOKENS


@pytest.mark.parametrize("name", sorted((NEEDED | attribute_names("sglang", FILES, [torch.Tensor])) - LISTED))
def test_an_engine_serves_without_a_name(engine, stored, own_hooks, monkeypatch, caplog, name: str):
    (model, prompts), later = stored, prompt()
    monkeypatch.setattr("psutil.Process.create_time", lambda _: time.time())
    with renamed("sglang", name):
        ours = engine(model=model, lookup_timeout_ms=10_000, load_timeout_ms=10_000)
        loaded = ours.load(prompts[0])[1]
        ours.save(prompt())
        ModellessScheduler(ours).update_from_disk(model)
        warnings = [message for message in caplog.messages if WARNING in message]
        if warnings:
            assert all(name in message for message in warnings), warnings
            assert ours.load(prompts[1])[1] == 0
            claims_to_save = ours.save(later)[1] > 0
        else:
            assert loaded == PROMPT_TOKENS and name not in NEEDED
    # A backend that may not save reports success, so that SGLang logs nothing.
    if warnings and claims_to_save:
        healthy = engine(model=model, lookup_timeout_ms=10_000, load_timeout_ms=10_000)
        assert [healthy.load(tokens)[1] for tokens in (prompts[1], later)] == [PROMPT_TOKENS, 0]


def test_the_substitutes_import_nothing_of_sglang():
    modules = dict.fromkeys(name for name in sys.modules if name.startswith("sglang."))
    with renamed("sglang", "no_name_at_all"), patch.dict(sys.modules, modules):
        package = importlib.import_module("hearth.sglang")
        backend = package.HearthHiCache(SimpleNamespace(extra_config={}))
        linker = package.HearthLinker(extra_config={})
    assert isinstance(backend, HiCacheStorage) and isinstance(linker, UnifiedCacheLinker)
    assert backend.batch_exists(["page"]) == backend.batch_exists_v2(["page"]).kv_hit_pages == 0
    assert linker.lookup("request", []) == []


def test_the_adapter_reads_no_other_name_with_a_default():
    """The adapter itself sets the first one. It checks the others at the start, in the messages that have them."""
    assert probed_names("sglang") == {"hearth_weight_changes", "new_version", "success", "weight_version"}
