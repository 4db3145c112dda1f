"""A meter for any KV connector, which vLLM loads in place of the connector's own module.

The usage field in vLLM's responses counts a token as cached even if its load has failed and the engine has computed it. So
after each step that computes tokens, the meter appends one line of JSON to a file: the step's tokens, keyed by request id.
"""

import json
import os
from functools import cache
from importlib import import_module
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

from . import METER_FILE_VARIABLE, METERED_MODULE_VARIABLE


@cache
def __getattr__(name: str) -> type:
    """Returns the connector of this name, after adding the meter."""
    if not name.endswith("Connector"):
        raise AttributeError(name)
    module_name = os.environ[METERED_MODULE_VARIABLE]
    if module_name:
        connector = getattr(import_module(module_name), name)
    else:
        connector = KVConnectorFactory.get_connector_class_by_name(name)

    build_connector_meta = connector.build_connector_meta

    def record_and_build(self: Any, scheduler_output: Any) -> Any:
        if scheduler_output.num_scheduled_tokens:
            with open(os.environ[METER_FILE_VARIABLE], "a") as file:
                file.write(json.dumps(scheduler_output.num_scheduled_tokens) + "\n")
        return build_connector_meta(self, scheduler_output)

    connector.build_connector_meta = record_and_build
    return connector
