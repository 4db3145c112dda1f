"""The check of a whole host in the archive of `make gpu-bundle`, with the fake CUDA driver and real nodes."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from fake_gpu import LIBRARY

from hearth_testkit import Node

ROOT = Path(__file__).parents[5]


@pytest.mark.parametrize("has_unused_nic", [False, True])
def test_all_gpus_load_from_both_hosts_and_an_unused_nic_fails(cluster: list[Node], tmp_path: Path, *, has_unused_nic: bool):
    if has_unused_nic:
        (port := tmp_path / "mlx5_0/ports/1").mkdir(parents=True)
        (port / "state").write_text("4: ACTIVE")
        (port / "rate").write_text("400 Gb/sec (4X NDR)")
    command = [sys.executable, ROOT / "scripts/gpu_bundle/check_host.py", "--gpus=2", "--block-bytes=4096", "--busy-device=cpu"]
    command += [f"--peer={cluster[0].addr}", f"--rdma-devices={tmp_path}", f"--json={tmp_path}/host.json"]
    environment = {**os.environ, "HEARTH_CUDA": LIBRARY}
    finished = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert finished.returncode == int(has_unused_nic), finished.stdout + finished.stderr
    results = json.loads((tmp_path / "host.json").read_text())
    assert [(result["gpu"], result["failure"]) for result in results["local node"]] == [(0, None), (1, None)]
    for result in results["second host"]:
        if has_unused_nic:
            assert "instead of gpudirect" in result["failure"] and "NICs: FAILED" in finished.stdout
        else:
            assert result["idle_rate"] and result["busy_rate"] and list(result["self_test_rates"]) == ["tcp"]
