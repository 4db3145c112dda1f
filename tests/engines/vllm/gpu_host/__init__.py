"""A model of a host with eight GPUs, on which the newest vLLM's scheduler, the connector and CUDA PyTorch run in virtual time.

No GPU is involved: the figures follow from the code under test and from these assumptions.

- `cuda_runtime.c`: each GPU has a bus of 50 GB/s in each direction. Kernels take time in their own stream, and do not slow
  other streams. A stream accepts any number of launches. No bytes move.
- `clock.py`: each rank has a processor of its own. A launch takes a fixed time, to which the report adds real CPU time.
- `engine.py`: a decoding step takes 25 ms, and a prompt of 128,000 tokens takes 11 s, for every model.
- `store.py`: lookups, claims, gets and puts take no time, or their measured time if the scenario says so.

`python -m gpu_host` prints the figures, and `test_limits.py` asserts their limits.
"""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from importlib.metadata import distribution
from pathlib import Path
from tempfile import TemporaryDirectory

MODELS = "Llama-70B", "DeepSeek-V3", "Qwen3-Next"
RUN_SECONDS_MAX = 1_500
"""Limit of the real time for the scenarios of one model, which ends a run whose threads block each other."""
HERE = Path(__file__).resolve().parent
HOST_DEFINES = """
#define __host__
#define __device__
#define __device_builtin__
#define __align__(n) __attribute__((aligned(n)))
#define __builtin_align__(n) __align__(n)
"""
"""Replaces a header of the CUDA compiler, which the headers in PyTorch's packages include."""


def run_scenarios(model: str, scenarios: Sequence[str] = (), *, measures_cpu: bool = False) -> dict[str, dict[str, float]]:
    """Runs some scenarios or all in a new process, and returns the figures of each.

    The process uses the package `hearth` in `PYTHONPATH`.
    """
    with TemporaryDirectory(prefix="hearth-gpu-host-") as folder:
        environment = os.environ | {
            "CUDA_VISIBLE_DEVICES": "0,1,2,3,4,5,6,7",
            "HEARTH_SOCKET_DIR": folder,
            "HF_HUB_OFFLINE": "1",
            "LD_PRELOAD": str(_build_runtime(Path(folder))),
            "OMP_NUM_THREADS": "1",
            "PYTHONHASHSEED": "7",
            "PYTHONPATH": os.pathsep.join([str(HERE.parent), str(HERE.parent / "support"), os.environ["PYTHONPATH"]]),
        }
        timing = "measured" if measures_cpu else "fixed"
        command = [sys.executable, "-m", "gpu_host.scenarios", folder, model, timing, *scenarios]
        subprocess.run(command, env=environment, stdout=sys.stderr, check=True, timeout=RUN_SECONDS_MAX)
        return json.loads(Path(folder, "figures.json").read_text())


def _build_runtime(folder: Path) -> Path:
    """Compiles the model of the CUDA runtime. It has the name of the driver, which PyTorch also opens."""
    (folder / "crt").mkdir()
    (folder / "crt/host_defines.h").write_text(HOST_DEFINES)
    library = folder / "libcuda.so.1"
    headers = distribution("nvidia-cuda-runtime").locate_file("nvidia/cu13/include")
    options = "-O2", "-Wall", "-shared", "-fPIC", f"-Wl,-soname,{library.name}", f"-I{folder}", f"-isystem{headers}"
    subprocess.run(["cc", *options, HERE / "cuda_runtime.c", "-o", library, "-lm"], check=True)
    return library
