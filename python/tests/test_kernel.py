"""The kernel in the library is compiled from its source, and NVIDIA's assembler accepts it, as the driver must."""

import re
import subprocess
import sys
from importlib.metadata import distribution
from pathlib import Path

import pytest

import hearth

ROOT = Path(__file__).parents[2]
KERNEL = ROOT / "fabric/src/drivers/cuda/move_block.ptx"


def test_the_ptx_is_that_of_the_source():
    compiled = subprocess.run([sys.executable, ROOT / "scripts/compile_kernel.py"], check=True, stdout=subprocess.PIPE).stdout
    assert KERNEL.read_bytes() == compiled, "run `make kernel`"


def test_the_kernel_copies_sixteen_bytes_at_once_and_needs_no_local_memory():
    text = KERNEL.read_text()
    assert "ld.global.v2.u64" in text and "st.global.v2.u64" in text and ".local" not in text


def test_the_library_has_the_text_of_the_kernel():
    assert KERNEL.read_bytes() in Path(hearth._hearth.__file__).read_bytes()


@pytest.mark.parametrize("architecture", ["sm_75", "sm_80", "sm_90", "sm_100", "sm_120"])
def test_ptxas_assembles_the_kernel_without_spills(architecture: str, tmp_path: Path):
    ptxas = distribution("nvidia-cuda-nvcc-cu12").locate_file("nvidia/cuda_nvcc/bin/ptxas")
    command = [ptxas, "--verbose", "--warning-as-error", f"-arch={architecture}", "-o", tmp_path / "kernel", KERNEL]
    report = subprocess.run(command, check=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout
    assert re.search(r"\b0 bytes spill stores", report), report
