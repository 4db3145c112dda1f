"""Tests of the rule that an engine serves without the store if its release lacks a name that the adapter needs. The names come
from the adapter's source, so that the tests also cover those that it needs in the future.
"""

import importlib
import time

import pytest
import sglang
import torch
from engine import PROMPT_TOKENS, Engine, prompt
from models import write_checkpoint
from renaming import PACKAGE, attribute_names, imported_names, probed_names, renamed
from scheduler import ModellessScheduler

from hearth.sglang.hicache.storage import HearthHiCache
from hearth.sglang.weights.changes import MESSAGE_FIELDS

FILES = {*PACKAGE.glob("sglang/**/*.py")} - {*PACKAGE.glob("sglang/linker/*.py"), PACKAGE / "sglang/hicache/no_storage.py"}
OVERRIDES = {name for name in vars(HearthHiCache) if not name.startswith("_")} - {"clear", "close", "get", "set"}
"""Python's classes also have methods with the omitted names."""
HOOKS = {"TypeBasedDispatcher", "__call__", *MESSAGE_FIELDS, *(name for names in MESSAGE_FIELDS.values() for name in names)}
NEEDED = imported_names("sglang", FILES) | OVERRIDES | HOOKS
"""The names that every engine needs. Only some models or requests need the others."""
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


@pytest.mark.parametrize("name", sorted(NEEDED | attribute_names("sglang", FILES, [torch.Tensor])))
def test_an_engine_serves_without_a_name(engine, stored, own_hooks, monkeypatch, caplog, name: str):
    model, prompts = stored
    monkeypatch.setattr("psutil.Process.create_time", lambda _: time.time())
    with renamed("sglang", name):
        ours = engine(model=model, lookup_timeout_ms=10_000, load_timeout_ms=10_000)
        loaded = ours.load(prompts[0])[1]
        ours.save(prompt())
        ModellessScheduler(ours).update_from_disk(model)
        warnings = [message for message in caplog.messages if WARNING in message]
        if warnings:
            assert all(name in message for message in warnings), warnings
            assert ours.load(prompts[1])[1] == ours.save(prompt())[1] == 0
        else:
            assert loaded == PROMPT_TOKENS and name not in NEEDED


def test_the_adapter_reads_no_other_name_with_a_default():
    """The adapter itself sets the first two. It checks the others at the start, in the messages that have them."""
    assert probed_names("sglang") == {"hearth_dispatch", "hearth_weight_changes", "new_version", "success", "weight_version"}
