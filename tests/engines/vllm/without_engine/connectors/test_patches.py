"""The table of patches, compared with the installed release of vLLM and with a running engine."""

import inspect
import sys
from typing import Any
from unittest.mock import Mock

import pytest
import vllm
from test_findings import engine, own_node
from test_segments import Engine, prompt
from vllm.v1.request import RequestStatus

import hearth.vllm
from hearth.patches import entry as entries
from hearth.patches import table
from hearth.patches.entry import Entry, Name
from hearth.patches.wrapping import HOOK
from hearth.vllm.internals import queues
from hearth_testkit import until

__all__ = ["engine", "own_node"]

ENTRIES = {name: entry for name, entry in vars(table).items() if name.startswith("VLLM_") and isinstance(entry, Entry)}
NEEDED_BY_SCHEDULER = [
    *(table.VLLM_WEIGHT_CHANGES, table.VLLM_OFFLOADED_WEIGHTS, table.VLLM_CPU_WEIGHTS, table.VLLM_STEP_OUTPUTS),
    *(table.VLLM_SNAPSHOTS, table.VLLM_FINAL_STEPS, table.VLLM_RESETS),
]


def names_in(*listed: Entry) -> list[Name]:
    return [name for entry in listed for name in (*entry.patches, *entry.names) if name.is_needed()]


def remove_name(monkeypatch: pytest.MonkeyPatch, missing: Name) -> None:
    exists = entries.exists
    monkeypatch.setattr(entries, "exists", lambda path: path != missing.path and exists(path))


def patched_members(*owners: Any) -> set[str]:
    """Returns the names of the members of some objects, classes or modules that run code of Hearth."""
    return {name for owner in owners for name, member in vars(owner).items() if is_of_hearth(member)}


def is_of_hearth(member: object) -> bool:
    # `isinstance` would resolve the lazy objects of vLLM.
    is_function = type(member) is type(is_of_hearth)
    return is_function and (hasattr(member, HOOK) or "/python/hearth/" in inspect.getfile(member))


def objects_of(ours: Engine) -> list[object]:
    return [ours.core, ours.core.model_executor, ours.core.model, ours.scheduler]


@pytest.mark.parametrize("name", ENTRIES)
def test_this_release_has_every_name(name: str):
    ENTRIES[name].check()


def test_an_engine_has_only_listed_patches_and_loses_them_at_its_end(engine):
    hearth.vllm.install_plugin()
    ours = engine(ranks=1)
    ours.serve(prompt(300))
    modules = [module for name, module in list(sys.modules.items()) if name.partition(".")[0] == "vllm"]
    classes = {value for module in modules for value in vars(module).values() if issubclass(type(value), type)}
    patched = patched_members(*objects_of(ours), *modules, *(each for each in classes if each.__module__.startswith("vllm")))
    assert {"update_from_output", "init_device"} <= patched
    assert patched <= {name.member for entry in ENTRIES.values() for name in entry.patches}
    ours.close()
    assert patched_members(*objects_of(ours)) == set()


@pytest.mark.parametrize("missing", names_in(*NEEDED_BY_SCHEDULER), ids=lambda name: name.label)
def test_without_a_listed_name_an_engine_serves_unchanged_and_doctor_names_the_release(engine, own_node, monkeypatch, missing):
    remove_name(monkeypatch, missing)
    ours = engine(ranks=1)
    # vLLM's resets need their patch with any connector.
    has_resets = all(name.path != missing.path for name in names_in(table.VLLM_RESETS))
    assert patched_members(*objects_of(ours)) == ({"reset_prefix_cache"} if has_resets else set())
    assert ours.answer(prompt(300)) == 0 and ours.core.reset_prefix_cache()
    until(lambda: all(text in own_node.findings().get("engine_off", "") for text in (missing.label, vllm.__version__)))


def test_without_a_name_for_reports_an_engine_shares_and_doctor_names_it(engine, own_node, monkeypatch):
    missing = table.VLLM_EVENT_FORWARDING.names[0]
    remove_name(monkeypatch, missing)
    tokens = prompt(300)
    engine(ranks=1).serve(tokens)
    assert engine(ranks=1).serve(tokens) == 288
    until(lambda: missing.label in own_node.findings().get("engine_limited", ""))


def test_two_busy_engines_with_one_new_prompt_move_no_request_between_queues(engine, monkeypatch):
    requeue = Mock(wraps=queues._requeue_loaded_request)
    monkeypatch.setattr(queues, "_requeue_loaded_request", requeue)
    tokens = prompt(2_000)
    engine(ranks=1).serve(tokens[:700])
    engines = [engine(ranks=1) for _ in range(2)]
    for ours in engines:
        running = ours.add(prompt(10), new_tokens=2_000)
        until(lambda ours=ours, running=running: ours.step() or running.status == RequestStatus.RUNNING)
    requests = [ours.add(tokens) for ours in engines]
    until(lambda: any(ours.step() for ours in engines) or all(request.is_finished() for request in requests))
    assert all(ours.counters["loaded_blocks"] >= 688 // 16 for ours in engines)
    requeue.assert_not_called()
