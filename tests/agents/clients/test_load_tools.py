"""The guide's commands for four load generators, through the gateway to a real vLLM with Hearth."""

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from conftest import ROOT, VLLM_DIR, VLLM_MODEL, metric, serve_gateway, serve_vllm_with_hearth

from hearth_testkit import until

CACHE_DIR = VLLM_DIR.parent
PROGRAM_DIRS = {
    "vllm": VLLM_DIR,
    "guidellm": CACHE_DIR / "load-tools/guidellm",
    "aiperf": CACHE_DIR / "aiperf",
    "inference-perf": CACHE_DIR / "load-tools/inference-perf",
}
KEY = "the-key-of-this-test"
PREFIX_TOKENS = 320
PREFIX_COUNT = 2
REQUEST_COUNT = 8
# The guide's numbers, and smaller ones for a CPU.
NUMBERS = {"8000": PREFIX_TOKENS, "100": PREFIX_COUNT, "500": 32, "64": 4, "1000": REQUEST_COUNT, "10": 4, "16": 1}


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str, Path]]:
    """The addresses of a gateway with a key and of its engine, and a directory in which the model's name is its path."""
    folder = tmp_path_factory.mktemp("tools")
    (folder / "keys").write_text(KEY)
    (folder / VLLM_MODEL).symlink_to(folder / "model")
    with (
        serve_vllm_with_hearth(folder, 128 << 20, "--kv-cache-memory-bytes", str(256 << 20), "--block-size", "32") as (
            nodes,
            vllm,
        ),
        serve_gateway(vllm, folder, "--addr", nodes[0].addr, "--api-keys", folder / "keys") as url,
    ):
        yield url, vllm, folder


@pytest.mark.parametrize("tool", PROGRAM_DIRS)
def test_all_requests_of_a_tool_succeed_and_share_their_prefixes(tool: str, gateway: tuple[str, str, Path]):
    url, vllm, folder = gateway
    (command,) = re.findall(rf"```sh\n({tool} .*?)```", (ROOT / "docs/integrations/measure.md").read_text(), re.DOTALL)
    command = re.sub(r"\b\d+\b", lambda number: str(NUMBERS.get(number[0], number[0])), command)

    def count() -> list[float]:
        requests = [metric(url, "hearth_gateway_requests_total", label) for label in ("", 'status="ok"')]
        return [*requests, metric(vllm, "vllm:prefix_cache_hits_total")]

    before = count()
    variables = {"GATEWAY": url, "MODEL": VLLM_MODEL, "OPENAI_API_KEY": KEY, "AIPERF_DATASET_MMAP_CACHE_ENABLED": "false"}
    variables["PATH"] = f"{PROGRAM_DIRS[tool]}/venv/bin:{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "-ec", command], cwd=folder, env=os.environ | variables, capture_output=True, text=True, timeout=600
    )
    output = (done.stdout + done.stderr)[-6_000:]
    (folder / f"{tool}.log").write_text(done.stdout + done.stderr)
    assert done.returncode == 0, output

    until(lambda: count()[0] >= before[0] + REQUEST_COUNT)
    sent, succeeded, cached_tokens = (now - earlier for now, earlier in zip(count(), before, strict=True))
    assert sent == succeeded, output
    assert cached_tokens >= (REQUEST_COUNT - PREFIX_COUNT) * PREFIX_TOKENS * 0.8
    assert "unknown field" not in (folder / "gateway.log").read_text()
