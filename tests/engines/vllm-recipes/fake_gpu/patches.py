"""The differences between an engine on the fake driver and a real one, apart from its model's computation.

The functions import PyTorch and vLLM themselves, because some patches must precede these imports.
"""

import inspect
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, patch

TOKEN_SECONDS = 0.05
"""The time for a token that the connector assumes. A step without a model is so fast that no load would be worthwhile."""

KERNEL_PACKAGES = (
    "cuda",
    "cutlass",
    "flashinfer",
    "flashinfer_cubin",
    "humming",
    "quack",
    "tilelang",
    "tokenspeed_mla",
    "vllm.vllm_flash_attn.cute",
)
"""Packages that only compile or contain kernels. Mocks replace them, so that vLLM selects the backends that need them."""

SKIPPED_FUNCTIONS = (
    # The models have no weights.
    "vllm.model_executor.model_loader.base_loader.process_weights_after_loading",
    "vllm.model_executor.model_loader.default_loader.DefaultModelLoader.load_weights",
    # These compile or run kernels.
    "torch.mm",
    "torch.nn.functional.linear",
    "vllm.compilation.compiler_interface.trigger_inductor_lazy_init",
    "vllm.v1.worker.gpu_worker.kernel_warmup",
    "vllm.v1.worker.gpu_worker.run_kv_cache_sizing_warmup",
    "vllm.v1.worker.gpu_worker.warmup_kernels",
    "vllm.v1.worker.gpu_worker.Worker._maybe_activate_jit_monitor",
    "vllm.v1.attention.backends.flashinfer._get_multi_ctas_kv_counter_buffer",
    # These share memory with other ranks.
    "vllm.v1.attention.ops.shardq.allocate_shardq_buffers",
    "vllm.models.kimi_k3.nvidia.model.maybe_init_gemm_rs_ar",
    "vllm.models.minimax_m3.nvidia.model.MiniMaxM3Model._init_fused_moe_finalize",
)


def patch_vllm() -> None:
    """Imports vLLM, and lets the first rank of an engine start without kernels, weights and other ranks."""
    # These work without the package `cuda`, but not with its mock.
    import_module("torch")
    import_module("tvm_ffi")
    sys.meta_path.insert(0, KernelPackageFinder())
    # Unlike a real driver, the fake one works after a fork.
    replace("torch.cuda._is_in_bad_fork", lambda: False)
    replace("triton.runtime.jit.KernelInterface.__getitem__", lambda *_: do_nothing)
    # vLLM detects GPUs with NVIDIA's management library.
    replace("vllm.platforms.resolve_current_platform_cls_qualname", lambda: "vllm.platforms.cuda.CudaPlatform")
    import_module("vllm.engine.arg_utils")
    import_module("vllm.v1.engine.core")
    # A new process would lack these patches.
    replace("vllm.model_executor.models.registry._run_in_subprocess", lambda function: function())
    for name in SKIPPED_FUNCTIONS:
        replace(name, do_nothing)
    _omit_other_ranks()


def patch_hearth() -> None:
    """Adapts the connector to a single rank on a GPU that computes nothing."""
    from hearth.engine.device.self_test import SelfTestResult
    from hearth.vllm.connector.scheduler import Scheduler

    from .host_memory import compute_copies_on_host

    Scheduler._worker_count = property(lambda _: 1, do_nothing)
    replace(
        "hearth.vllm.connector.scheduling.machines.load_cost.ComputeSpeed.seconds",
        lambda _, first, last: TOKEN_SECONDS * (last - first),
    )
    # The child would lack these patches. The worker still runs the self-test in its own process.
    replace("hearth.engine.device.self_test.check_in_child", lambda *_: SelfTestResult())
    # The fake driver would really copy all weights, which take hundreds of gigabytes.
    replace("hearth.engine.identity.device_checksums._pieces_of", _first_element)
    compute_copies_on_host()


def replace(name: str, value: object) -> None:
    """Replaces an attribute for the life of the process. Fails if the attribute does not exist."""
    patch(name, value).start()


def do_nothing(*_arguments: object, **_options: object) -> None:
    """Ignores a call."""


def _first_element(tensor: Any) -> list[Any]:
    """Returns a view of the first element of a tensor, if it has one."""
    return [tensor[(0,) * tensor.dim()]] if tensor.numel() else []


def _omit_other_ranks() -> None:
    """Gives vLLM PyTorch's fake process groups, whose collective operations return at once."""
    from torch.distributed import get_world_size, init_process_group, new_group
    from torch.testing._internal.distributed.fake_pg import FakeStore
    from vllm.distributed import parallel_state

    init_coordinator = parallel_state.GroupCoordinator.__init__

    def init_fake_group(*_arguments: Any, world_size: int, rank: int, **_options: Any) -> None:
        init_process_group("fake", world_size=world_size, rank=rank, store=FakeStore())

    def init_without_communicators(*arguments: Any, **options: Any) -> None:
        given = inspect.signature(init_coordinator).bind(*arguments, **options).arguments
        init_coordinator(**given | {"use_device_communicator": False, "use_message_queue_broadcaster": False})

    replace("torch.distributed.init_process_group", init_fake_group)
    replace("torch.distributed.new_group", lambda ranks, *_, **__: new_group(ranks, backend="fake"))
    experts = SimpleNamespace(device_communicator=SimpleNamespace(all2all_manager=SimpleNamespace(support_fault_tolerance=False)))
    replace("vllm.model_executor.layers.fused_moe.all2all_utils.get_ep_group", lambda: experts)
    parallel_state.in_the_same_node_as = lambda group, source_rank=0: [True] * get_world_size(group)
    parallel_state.GroupCoordinator.__init__ = init_without_communicators
    parallel_state.GroupCoordinator.broadcast_object = lambda _, obj=None, src=0: obj


class MockPackage(ModuleType):
    """A package that has every name."""

    __version__ = "99.0.0"

    def __getattr__(self, name: str) -> MagicMock:
        if name.startswith("__"):
            raise AttributeError(name)
        member = MagicMock(name=name)
        setattr(self, name, member)
        return member


class KernelPackageFinder:
    """Imports a `MockPackage` for each module of `KERNEL_PACKAGES`."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if any(name == package or name.startswith(f"{package}.") for package in KERNEL_PACKAGES):
            return ModuleSpec(name, self, is_package=True)
        return None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return MockPackage(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        """Does nothing, because a mock has no code."""
