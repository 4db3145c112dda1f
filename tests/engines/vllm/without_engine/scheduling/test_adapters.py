"""No block is stored under the digest of a LoRA adapter whose files were replaced before the workers read them."""

import os
from pathlib import Path
from unittest.mock import patch

import pytest
from test_segments import engine, prompt
from test_tier import BLOCK_TOKENS, asked, chunks, memory
from vllm.lora.request import LoRARequest
from vllm.v1.kv_offload.base import LookupResult

from hearth_testkit import until

__all__ = ["engine", "memory"]


def write_adapter(folder: Path) -> LoRARequest:
    folder.mkdir()
    (folder / "adapter_model.safetensors").write_text("old")
    return LoRARequest("adapter", int.from_bytes(os.urandom(3)) + 1, str(folder))


def replace_files(adapter: LoRARequest) -> None:
    file = Path(adapter.path, "adapter_model.safetensors")
    began_ns = file.stat().st_ctime_ns
    until(lambda: file.write_text("new") and file.stat().st_ctime_ns > began_ns)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_the_connector_checks_the_files_after_a_step(engine, tmp_path: Path, monkeypatch, *, is_replaced: bool):
    ours, adapter = engine(ranks=1), write_adapter(tmp_path / "adapter")
    ours.serve(prompt(20))
    monkeypatch.setattr(ours.scheduler.connector._scheduler, "_decide_load", lambda *_: 0)
    saved_before = ours.counters.get("saved_blocks", 0)

    request = ours.add(prompt(300), adapter=adapter)
    step = ours.execute_step()
    assert request.request_id in step[0].num_scheduled_tokens
    if is_replaced:
        replace_files(adapter)
    ours.scheduler.update_from_output(*step)
    ours.finish_saves()
    assert (ours.counters.get("saved_blocks", 0) == saved_before) == is_replaced


def test_the_tier_checks_the_files_before_it_stores(memory, tmp_path: Path):
    ours, adapter, stored = memory(), write_adapter(tmp_path / "adapter"), chunks(2)
    tokens, hashes = list(range(2 * BLOCK_TOKENS)), [key[:-4] for key in stored]
    request = asked(tokens, hashes, adapter)
    ours.add(request)
    replace_files(adapter)
    with patch.object(ours, "add"):
        ours.store(request, stored)

    other, probe = memory(), asked(tokens, hashes, write_adapter(tmp_path / "old copy"))
    other.add(probe)
    assert set(other.lookup(probe, list(stored))) == {LookupResult.MISS}
