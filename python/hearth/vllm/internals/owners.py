"""The vLLM objects, classes and modules whose functions the adapter wraps."""

from typing import Any

from ...engine.interface import find_caller


def running_core() -> Any:
    """Returns the `EngineCore` among this function's callers; `None` if there is none.

    That object owns vLLM's scheduler and workers. vLLM does not pass it to connectors, but creates them while it constructs the
    core, so a connector's constructor finds it on the call stack.
    """
    from vllm.v1.engine.core import EngineCore

    return find_caller(EngineCore)


def running_worker() -> Any:
    """Returns the worker that is creating its connector; `None` if there is none."""
    from vllm.v1.worker.worker_base import WorkerBase

    return find_caller(WorkerBase)


def is_stepped_by_caller(core: Any) -> bool:
    """Returns whether an `EngineCore` does not run its own loop, and runs steps only while its caller waits for a request."""
    from vllm.v1.engine.core import EngineCoreProc

    return not isinstance(core, EngineCoreProc)


def creating_scheduler() -> Any:
    """Returns the scheduler that is creating its connector; `None` if there is none."""
    from vllm.v1.core.sched.interface import SchedulerInterface

    return find_caller(SchedulerInterface)


def model_in_process(core: Any) -> Any:
    """Returns an `EngineCore`'s model if a trainer in the engine's process can call it directly; otherwise `None`."""
    from vllm.v1.executor.uniproc_executor import UniProcExecutor

    executor = core.model_executor
    return executor.driver_worker.get_model() if isinstance(executor, UniProcExecutor) else None


def cpu_linear_module() -> Any:
    """Returns the module in which vLLM's CPU backend looks up the function that prepares a linear layer's weights."""
    from vllm.model_executor.layers import utils

    return utils


def frontend_classes() -> tuple[Any, Any]:
    """Returns the class that processes a prompt's media, and the class that builds a request from the result."""
    from vllm.renderers.base import BaseRenderer
    from vllm.v1.engine.input_processor import InputProcessor

    return BaseRenderer, InputProcessor


def worker_wrapper_class() -> Any:
    """Returns the class whose `init_device` gives a worker its device."""
    from vllm.v1.worker.worker_base import WorkerWrapperBase

    return WorkerWrapperBase
