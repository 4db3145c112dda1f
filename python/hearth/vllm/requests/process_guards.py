"""Guards for process-wide patches. Most run before there is a connector that could report them."""

from ...engine.interface import Guard
from ...engine.reports.problem_reporter import ProblemReporter

RESERVATION = Guard("vLLM", consequence="reserves no GPU memory for Hearth's transport")
NAN_COUNTS = Guard("vLLM", consequence="cannot count NaN")
MEDIA = Guard("vLLM", consequence="shares prompts only up to their first image")
EMBEDDING_INPUTS = Guard("vLLM", consequence="may accept embeddings of images without --enable-mm-embeds")
TOKEN_INPUTS = Guard("vLLM", consequence="may accept token ids in a chat without --enable-prompt-token-ids")
EVENTS_PORT = Guard("vLLM", consequence="cannot listen at the address of --kv-events-port")
HOST_EVENTS = Guard("vLLM", consequence="does not report its host memory cache to the router")


def report_process_problems(reporter: ProblemReporter) -> None:
    """Reports the errors that these guards have suppressed so far.

    They keep no reference to the reporter, which would keep the engine's memory allocated.
    """
    for guard in (RESERVATION, NAN_COUNTS, MEDIA, EMBEDDING_INPUTS, TOKEN_INPUTS, EVENTS_PORT, HOST_EVENTS):
        if guard.problem:
            reporter.set_problem(guard.topic, guard.problem)
