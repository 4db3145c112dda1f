"""The imports that all engines on a CPU inherit from one process."""

import gc
import warnings

import vllm.entrypoints.cli.benchmark.main
import vllm.entrypoints.cli.main
import vllm.entrypoints.cli.openai
import vllm.entrypoints.cli.run_batch
import vllm.entrypoints.cli.serve
import vllm.model_executor.models.llama
import vllm.v1.worker.cpu_worker  # noqa: F401
from vllm.platforms import current_platform

# This call inspects all loaded modules, and fails at one that LMCache imports. It therefore runs only here.
if register := getattr(current_platform, "register_triton_kernel_overrides", None):
    with warnings.catch_warnings(action="ignore"):
        register()
    current_platform.register_triton_kernel_overrides = lambda: None
# A collection in an engine would otherwise copy all pages of these modules.
gc.freeze()
