"""The objects, classes and modules of vLLM whose functions the adapter wraps."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from ...engine.interface import InterfaceError, find_caller, require_members

if TYPE_CHECKING:
    pass


def running_core() -> Any:
    """Returns the `EngineCore` among the callers of this function; `None` if there is none.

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
    """Returns whether an `EngineCore` has no loop of its own, and runs steps only while its caller waits for a request."""
    from vllm.v1.engine.core import EngineCoreProc

    return not isinstance(core, EngineCoreProc)


def creating_scheduler() -> Any:
    """Returns the scheduler that is creating its connector; `None` if there is none."""
    from vllm.v1.core.sched.interface import SchedulerInterface

    return find_caller(SchedulerInterface)


def observable_scheduler() -> Any:
    """Returns the scheduler that is creating its connector. Raises `InterfaceError` unless it receives counts of NaN."""
    from vllm.v1.outputs import ModelRunnerOutput

    require_members(ModelRunnerOutput, "num_nans_in_logits")
    scheduler = creating_scheduler()
    if scheduler is None:
        raise InterfaceError("no SchedulerInterface creates the connector")
    return scheduler


class EngineMethod(NamedTuple):
    """A method of one of the engine's objects."""

    owner: Any
    name: str


@dataclass(frozen=True)
class WeightMethods:
    """The methods through which the weights or the caches of an engine change."""

    call_workers: EngineMethod
    reset_prefix_cache: EngineMethod
    set_version: EngineMethod
    schedule: EngineMethod
    """It starts each step, before which the changes have to be known."""
    load_weights: EngineMethod | None
    """Trainers that have the engine in their own process call its model directly."""


def weight_methods_of(core: Any) -> WeightMethods:
    """Returns the methods of an `EngineCore` and its members whose calls reveal a change of the weights, for wrapping."""
    from vllm.v1.executor.uniproc_executor import UniProcExecutor

    executor = core.model_executor
    load_weights = None
    # Only this executor has the model in the engine's own process, where a trainer can call it directly.
    if isinstance(executor, UniProcExecutor):
        load_weights = EngineMethod(executor.driver_worker.get_model(), "load_weights")
    return WeightMethods(
        call_workers=EngineMethod(executor, "collective_rpc"),
        reset_prefix_cache=EngineMethod(core, "reset_prefix_cache"),
        set_version=EngineMethod(core, "set_weight_version"),
        schedule=EngineMethod(creating_scheduler(), "schedule"),
        load_weights=load_weights,
    )


def cpu_linear_module() -> Any:
    """Returns the module in which vLLM for CPUs looks up the function that prepares the weights of a linear layer."""
    from vllm.model_executor.layers import utils

    return utils


def frontend_classes() -> tuple[Any, Any]:
    """Returns the class that processes the media of a prompt, and the class that builds a request from the result."""
    from vllm.renderers.base import BaseRenderer
    from vllm.v1.engine.input_processor import InputProcessor

    return BaseRenderer, InputProcessor


def worker_wrapper_class() -> Any:
    """Returns the class whose `init_device` gives a worker its device."""
    from vllm.v1.worker.worker_base import WorkerWrapperBase

    return WorkerWrapperBase
