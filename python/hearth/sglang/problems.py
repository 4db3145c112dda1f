"""The names under which the ranks of an engine report, and the report of a rank that serves without the store (INV-VISIBLE).

The substitutes for the adapter's classes use this module too, so it can be imported with any release of SGLang.
"""

import os
import socket
from collections.abc import Callable

from ..engine.interface import Guard
from ..engine.reports.problem_reporter import EngineNames, ProblemReporter
from ..engine.settings import EngineSettings

# The guards of the patches without which an engine still uses the store. A process has one scheduler, and so one of each.
CONTROL_GUARD = Guard("SGLang", consequence="may refuse a flush while it has transfers")
RESERVATION_GUARD = Guard("SGLang", consequence="reserves no GPU memory for Hearth's linker")
TOKENS_GUARD = Guard("SGLang", consequence="does not count its prompt tokens")
LOAD_GUARD = Guard("SGLang", consequence="does not report its load")
ENGINE_ID_GUARD = Guard("SGLang", consequence="cannot be recognized by hearth-gateway")
EVENTS_GUARD = Guard("SGLang", consequence="does not show its own cache to the router")
DYNAMO_GUARD = Guard("SGLang", consequence="shows its own cache to Dynamo only with --kv-events-port 0.0.0.0:PORT")
PATCH_GUARDS = CONTROL_GUARD, RESERVATION_GUARD, TOKENS_GUARD, LOAD_GUARD, ENGINE_ID_GUARD, EVENTS_GUARD, DYNAMO_GUARD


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
    return EngineNames(settings, model, f"{socket.gethostname()}:{arguments['port']}/{os.getppid()}", dp_rank)


def report_failure(guard: Guard, read_settings: Callable[[], EngineSettings]) -> ProblemReporter:
    """Returns a reporter that shows earlier and later errors of `guard` and `PATCH_GUARDS` in `hearth doctor`."""
    problems = ProblemReporter(lambda: identify_engine(read_settings()))
    for each in (guard, *PATCH_GUARDS):
        each.report_to(problems)
    return problems
