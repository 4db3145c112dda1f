"""LMCache's benchmark of adapters, with two nodes."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from adapters import adapter_config

from hearth_testkit import Node

ROUNDS = ("--num-keys", "32", "--in-flight", "2", "--rounds", "3", "--data-size-kb", "1024")
KEYS = 192


def run_bench(adapter: dict[str, Any], report: Path, *flags: str) -> tuple[dict[str, int], str]:
    """Runs `lmcache bench l2`. Returns the number of keys that each operation found or stored, and the output."""
    command = [Path(sys.executable).with_name("lmcache"), "bench", "l2", "--l2-adapter", json.dumps(adapter), *ROUNDS]
    result = subprocess.run([*command, *flags, "--format", "json", "--output", str(report)], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    parts = json.loads(report.read_text())["metrics"].values()
    return {part["operation"]: part["total_success"] for part in parts if "operation" in part}, result.stdout


def test_both_nodes_return_what_one_has_stored(cluster: list[Node], tmp_path: Path) -> None:
    first, second = (adapter_config([node.addr], revision="bench") for node in cluster)
    found, output = run_bench(first, tmp_path / "first", "--no-skip-verify", "--lookup-max-hit-rate", "0.5")
    assert found == {"Store": KEYS, "Lookup": KEYS // 2, "Load": KEYS}, output
    assert "All 64 keys data verified OK" in output
    found, output = run_bench(second, tmp_path / "second", "--only", "load")
    assert found == {"Load": KEYS}, output
    # Store the same keys again.
    found, output = run_bench(second, tmp_path / "third", "--no-skip-verify")
    assert found["Store"] == found["Load"] == KEYS, output
    assert "All 64 keys data verified OK" in output
