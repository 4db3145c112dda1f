"""Removal of Hearth from an engine's configuration, if it cannot run in that engine.

Such an engine has only its own connectors, so it loses no capability. No part of the adapter runs in it, and the process that has
created the configuration therefore reports the cause (INV-VISIBLE).
"""

import re
from collections.abc import Callable
from copy import copy, deepcopy
from importlib import import_module
from pkgutil import resolve_name
from typing import Any

from ...engine.interface import Guard, UnsupportedError
from ...engine.reports.problem_reporter import ProblemReporter
from ...patches.table import VLLM_STARTUP
from ...patches.wrapping import Patch, Patches
from ..names import names_of
from .conflicts import check_conflicts
from .neighbours import PACKAGE, Connector, check_neighbours, connectors_of, is_hearth

REFUSAL = re.compile("connector|kv.transfer", re.IGNORECASE)
"""Matches the errors in which vLLM refuses a connector. It has no type for them."""

reporters: list[ProblemReporter] = []
"""Reporters for the engines that this process has configured without Hearth. A reporter stops when its last reference is
dropped.
"""


def watch_configuration() -> None:
    """Wraps the method in which vLLM creates an engine's configuration from its flags."""
    with Guard("vLLM", consequence="does not start if a setting conflicts with connectors"):
        VLLM_STARTUP.check()
        arguments_class = resolve_name("vllm.engine.arg_utils:EngineArgs")
        Patches(VLLM_STARTUP, Patch(arguments_class, "create_engine_config", _create_config))


def _create_config(create: Callable[..., Any], self: Any, *args: Any, **kwargs: Any) -> Any:
    """Returns the configuration for the `EngineArgs` `self`, without Hearth if it cannot run in this engine."""
    ours = None
    with Guard("vLLM", consequence="does not start if a setting conflicts with connectors"):
        # vLLM may add connectors to the original.
        transfer = deepcopy(self.kv_transfer_config)
        ours = transfer and next(filter(is_hearth, connectors_of(transfer)), None)
    if not ours:
        return create(self, *args, **kwargs)

    guard = Guard("vLLM")
    with guard:
        check_neighbours(connectors_of(transfer))
        import_module(PACKAGE).load_class(ours["kv_connector"])
    # A conflict concerns any connector, and thus also vLLM's cache in host memory. The causes above concern only Hearth.
    keeps_host_cache = guard.has_failed

    # vLLM writes derived values to the flags, and a second call would take them for the user's.
    flags = {name: copy(value) if isinstance(value, dict) else value for name, value in vars(self).items()}
    refusal = None
    if not guard.has_failed:
        try:
            config = create(self, *args, **kwargs)
        except Exception as error:
            refusal = _refusal_in(error)
            if refusal is None:
                raise
        else:
            with guard:
                check_conflicts(config)
            if not guard.has_failed:
                return config

    vars(self).update(flags)
    self.kv_transfer_config = _without_hearth(transfer, keeps_host_cache=keeps_host_cache)
    # If vLLM refuses this configuration too, the cause is not Hearth, and the error terminates the engine.
    config = create(self, *args, **kwargs)
    if refusal:
        with guard:
            raise refusal
    _report(guard, config, transfer, ours)
    return config


def _refusal_in(error: Exception) -> UnsupportedError | None:
    """Returns the cause and the fix if an error of vLLM is about connectors."""
    # Pydantic puts a frame around the errors of validators, which also shows the configuration.
    framed = re.search(r"(?:Value error|Assertion failed), (.*?) \[type=", str(error), re.DOTALL)
    message = (framed[1] if framed else str(error)).rstrip(".")
    if not REFUSAL.search(message):
        return None
    # A report has space for only a few sentences. vLLM's messages start with the setting and end with its advice.
    cause, *details = message.split(". ")
    fix = ". ".join(["change that setting to use Hearth", *details[-1:]])
    return UnsupportedError(f"vLLM refuses Hearth's connector: {cause}", fix)


def _without_hearth(transfer: Any, *, keeps_host_cache: bool) -> Any:
    """Returns a `KVTransferConfig` with the other connectors of `transfer`; `None` if there are none."""
    connectors: list[Connector] = []
    for connector in connectors_of(transfer):
        if not is_hearth(connector):
            connectors.append(connector)
        elif keeps_host_cache and connector["kv_connector"] == "OffloadingConnector":
            options = without_hearth_tiers(connector.get("kv_connector_extra_config", {}))
            connectors.append({**connector, "kv_connector_module_path": None, "kv_connector_extra_config": options})
    if not connectors:
        return None

    changes: Connector
    if len(connectors) == 1:
        # Some models accept a connector only outside a `MultiConnector`.
        changes = {"kv_connector_extra_config": {}, **connectors[0]}
    else:
        changes = {"kv_connector_extra_config": transfer.kv_connector_extra_config | {"connectors": connectors}}
    return type(transfer)(**{**vars(transfer), **changes})


def without_hearth_tiers(options: dict[str, Any]) -> dict[str, Any]:
    """Returns a copy of the `OffloadingConnector` options in which `secondary_tiers` has no `HearthTier`."""
    tiers = [tier for tier in options.get("secondary_tiers", ()) if tier.get("type") != "HearthTier"]
    return options | {"secondary_tiers": tiers}


def _report(guard: Guard, config: Any, transfer: Any, ours: Connector) -> None:
    """Reports the problem in `guard` under the names that the engine would have had with the connector `ours` in `transfer`."""
    named = copy(config)
    named.kv_transfer_config = transfer
    reporters.append(ProblemReporter(lambda: names_of(named, ours.get("kv_connector_extra_config", {}))))
    guard.report_to(reporters[-1])
