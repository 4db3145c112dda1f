"""The names under which the ranks of an engine report, and the report of a rank that serves without the store (INV-VISIBLE).

The substitutes for the adapter's classes use this module too, so it can be imported with any release of SGLang.
"""

import os
import socket
from collections.abc import Callable

from ..engine.interface import Guard
from ..engine.reports.problem_reporter import EngineNames, ProblemReporter
from ..engine.settings import EngineSettings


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
    """Returns a reporter that shows the earlier or later error of `guard` in `hearth doctor`, until it is closed or dropped."""
    problems = ProblemReporter(lambda: identify_engine(read_settings()))
    guard.report_to(problems)
    return problems
