"""The names under which an engine's ranks report, and reporting for a rank that serves without the store (INV-VISIBLE).

The substitutes for the adapter's classes use this module too, so it can be imported with any SGLang release.
"""

import os
import socket
from abc import ABC
from collections.abc import Callable
from typing import Any, cast

from ..engine.interface import Guard
from ..engine.reports.command_line import CommandLine, dynamo_address
from ..engine.reports.names import ServingAddress, other_spellings
from ..engine.reports.problem_reporter import EngineNames, ProblemReporter
from ..engine.settings import EngineSettings

# Guards for the optional patches, without which an engine still uses the store. A process has one scheduler, so it needs one
# guard each.
CONTROL_GUARD = Guard("SGLang", consequence="may refuse a flush while it has transfers")
RESERVATION_GUARD = Guard("SGLang", consequence="reserves no GPU memory for Hearth's linker")
TOKENS_GUARD = Guard("SGLang", consequence="does not count its prompt tokens")
LOAD_GUARD = Guard("SGLang", consequence="does not report its load")
ENGINE_ID_GUARD = Guard("SGLang", consequence="cannot be recognized by hearth-gateway")
EVENTS_GUARD = Guard("SGLang", consequence="does not report its prefix cache to the router")
DYNAMO_GUARD = Guard("SGLang", consequence="reports its prefix cache to Dynamo only with --kv-events-port 0.0.0.0:PORT")
PATCH_GUARDS = CONTROL_GUARD, RESERVATION_GUARD, TOKENS_GUARD, LOAD_GUARD, ENGINE_ID_GUARD, EVENTS_GUARD, DYNAMO_GUARD

DEFAULT_PORT = 30_000

_reloaded_names: list[str] = []
"""The path spellings from the last `/update_weights_from_disk`."""


def identify_engine(settings: EngineSettings) -> EngineNames:
    """Returns the names of the engine to which this rank belongs."""
    from sglang.srt.runtime_context import get_context, get_parallel

    arguments = get_context().resolved_server_args_dict()
    model = arguments["served_model_name"] or arguments["model_path"]
    # SGLang numbers the publishers of its KV events in the same way.
    replica = get_parallel().dp_rank if arguments["dp_size"] > 1 else 0
    dp_rank = get_parallel().attn_dp_rank or replica or 0
    # SGLang has no id for an engine, but one process starts all its ranks on a host. Containers on the network of
    # their host may differ only in their port.
    engine_id = f"{socket.gethostname()}:{arguments['port']}/{os.getppid()}"
    return EngineNames(settings, model, engine_id, dp_rank, _serving_address(arguments))


def watch_aliases(model: str) -> Callable[[], list[str]]:
    """Returns a function that lists the current aliases for the model whose first served name is `model`."""
    # SGLang has one name, but Dynamo's frontend serves a worker's model under all values of the flag.
    aliases = CommandLine().served_names(model)[1:] or other_spellings(model)
    return lambda: _reloaded_names + aliases


def record_reload(path: str | None) -> None:
    """Records the path under which SGLang lists its model after an update from disk; `None` until its layout is in use.

    A purge under a name erases every layout that was reported with it, so a path must not accompany the previous weights.
    """
    _reloaded_names[:] = [path, *other_spellings(path)] if path else []


def _serving_address(arguments: dict[str, Any]) -> ServingAddress:
    command = CommandLine()
    if command.is_dynamo:
        return dynamo_address()
    # An engine embedded in another application has the default port in its arguments too, but does not listen on it.
    has_port = command.is_server or arguments["port"] != DEFAULT_PORT
    # An engine's other hosts serve only health checks on that port.
    return ServingAddress(arguments["host"], arguments["port"]) if has_port and not arguments["node_rank"] else ServingAddress()


def report_failure(guard: Guard, read_settings: Callable[[], EngineSettings]) -> ProblemReporter:
    """Returns a reporter that shows earlier and later errors from `guard` and `PATCH_GUARDS` in `hearth doctor`."""
    problems = ProblemReporter(lambda: _identify_in_any_release(read_settings()))
    for each in (guard, *PATCH_GUARDS):
        each.report_to(problems)
    return problems


def _identify_in_any_release(settings: EngineSettings) -> EngineNames:
    try:
        return identify_engine(settings)
    except Exception:
        # This release is missing the server argument names, which must not hide the finding about the release.
        return EngineNames(settings, "unknown", f"{socket.gethostname()}/{os.getppid()}")


def subclass_for_sglang(substitute: type, base_name: str) -> type:
    """Returns a class with the methods of `substitute` that SGLang accepts, because it has SGLang's abstract base class.

    SGLang has imported that class by now, so it is found by its name in whichever module a release defines it. Its remaining
    abstract methods, including those in later releases, do nothing and return `None`.
    """
    bases = [each for each in ABC.__subclasses__() if each.__name__ == base_name and each.__module__.startswith("sglang.")]
    subclass: Any = type(substitute.__name__, (substitute, *bases), {})
    subclass.__abstractmethods__ = frozenset()
    return cast(type, subclass)
