"""The comparison of `bench/agents`, with few sessions on real engines."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest
from conftest import BINARIES, VLLM_DIR

PACKAGE = Path(__file__).parents[2] / "bench/agents"


def run(folder: Path, arguments: str) -> subprocess.CompletedProcess[str]:
    variables = {"PYTHONPATH": f"{os.environ['PYTHONPATH']}:{PACKAGE}", "PATH": f"{BINARIES}:{os.environ['PATH']}"}
    command = [VLLM_DIR / "venv/bin/python", "-m", "hearth_agents", *arguments.split(), "--output", folder]
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)


def test_the_store_saves_tokens_and_changes_no_answer(tmp_path: Path) -> None:
    sessions = "--sessions 8 --turns 4 --instruction-tokens 16 --turn-tokens 300 --tool-s 0.1"
    ran = run(tmp_path, f"compare --runs 1 --stores none hearth --cache-percent 55 {sessions}")
    assert ran.returncode == 0, ran.stderr
    report = json.loads((tmp_path / "compare.json").read_text())
    computed = {result["store"]: result["computed_tokens"] for result in report["runs"]}
    (fewest,) = re.findall(r"An infinite cache computes ([\d,]+)", (tmp_path / "compare.md").read_text())
    assert int(fewest.replace(",", "")) <= computed["Hearth"] < computed["no store"]
    assert not any(result["different_answers"] for result in report["runs"])


@pytest.mark.parametrize(
    ("options", "advice"),
    [("--sessions 2", "raise --sessions"), ("--turns 1", "at least 2"), ("--tool-s nan", "not a number above 0")],
)
def test_an_impossible_comparison_is_refused_with_advice(tmp_path: Path, options: str, advice: str) -> None:
    ran = run(tmp_path, f"compare --stores none {options}")
    assert ran.returncode and advice in ran.stderr and "Traceback" not in ran.stderr, ran.stderr


def test_an_infinite_cache_computes_shared_blocks_once_and_always_the_last_token() -> None:
    long = list(range(100))
    prompts = [long[:62], long, [*long[:40], *range(500, 530)], long[:64]]
    # The module needs the packages of vLLM's environment.
    code = f"from hearth_agents.sessions import replay_infinite_cache; print(list(replay_infinite_cache({prompts})))"
    printed = subprocess.check_output([VLLM_DIR / "venv/bin/python", "-c", code], cwd=PACKAGE)
    assert json.loads(printed) == [62 + 68 + 38 + 32, 96 + 32]
