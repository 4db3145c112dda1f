"""A meter for any KV connector, which vLLM loads in place of the connector's own module.

The usage in vLLM's answers counts a token as cached even if its load has failed and the engine has computed it. No metric has
the processor time of a connector. So after each step that computes tokens, the meter appends one line of JSON to a file:

- `tokens`: the tokens that the step computes, by the id of their request.
- `cpu_s`: the processor time within the connector's methods so far.
- `process_id`: the process of the connector, whose other threads `Engine.read_connector_cpu_seconds` adds.
"""

import inspect
import json
import os
import time
from collections.abc import Callable
from functools import cache, wraps
from importlib import import_module
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, SupportsHMA

from . import METER_FILE_VARIABLE, METERED_MODULE_VARIABLE


class Meter:
    """The readings of one process. vLLM calls a connector from one thread."""

    def __init__(self) -> None:
        self._method_cpu_s = 0.0
        self._is_timing = False

    def wrap(self, method: Callable[..., Any]) -> Callable[..., Any]:
        """Returns a method that also counts its processor time."""

        @wraps(method)
        def timed(*args: Any, **kwargs: Any) -> Any:
            # A connector's methods call each other.
            if self._is_timing:
                return method(*args, **kwargs)
            self._is_timing = True
            began_s = time.thread_time()
            try:
                return method(*args, **kwargs)
            finally:
                self._method_cpu_s += time.thread_time() - began_s
                self._is_timing = False

        return timed

    def record(self, tokens: dict[str, int]) -> None:
        """Appends the line of a step."""
        reading = {"tokens": tokens, "cpu_s": self._method_cpu_s, "process_id": os.getpid()}
        with open(os.environ[METER_FILE_VARIABLE], "a") as file:
            file.write(json.dumps(reading) + "\n")


@cache
def __getattr__(name: str) -> type:
    """Returns the connector of this name, after adding the meter to its methods."""
    if not name.endswith("Connector"):
        raise AttributeError(name)
    module_name = os.environ[METERED_MODULE_VARIABLE]
    if module_name:
        connector = getattr(import_module(module_name), name)
    else:
        connector = KVConnectorFactory.get_connector_class_by_name(name)

    meter = Meter()
    for method_name in {*vars(KVConnectorBase_V1), *vars(SupportsHMA)}:
        method = inspect.getattr_static(connector, method_name, None)
        if inspect.isfunction(method) and not method_name.startswith("_"):
            setattr(connector, method_name, meter.wrap(method))

    build_connector_meta = connector.build_connector_meta

    def record_and_build(self: Any, scheduler_output: Any) -> Any:
        if scheduler_output.num_scheduled_tokens:
            meter.record(scheduler_output.num_scheduled_tokens)
        return build_connector_meta(self, scheduler_output)

    connector.build_connector_meta = record_and_build
    return connector
