"""NVIDIA's assembler accepts the kernel in the library, as the driver must at the start of an engine."""

import re
import subprocess
from importlib.metadata import distribution
from pathlib import Path

import pytest

import hearth

KERNEL = Path(__file__).parents[3] / "fabric/src/drivers/cuda/move_block.ptx"


def test_the_library_has_the_text_of_the_kernel():
    assert KERNEL.read_bytes() in Path(hearth._hearth.__file__).read_bytes()


@pytest.mark.parametrize("architecture", ["sm_80", "sm_90", "sm_100"])
def test_ptxas_assembles_the_kernel_without_spills(architecture: str, tmp_path: Path):
    ptxas = distribution("nvidia-cuda-nvcc-cu12").locate_file("nvidia/cuda_nvcc/bin/ptxas")
    command = [ptxas, "--verbose", "--warning-as-error", f"-arch={architecture}", "-o", tmp_path / "kernel", KERNEL]
    report = subprocess.run(command, check=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout
    assert re.search(r"\b0 bytes spill stores", report), report
