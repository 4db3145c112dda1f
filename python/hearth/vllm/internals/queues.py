"""vLLM's scheduler queues and engine core steps. Only a control call may move a request between the queues."""

import time
from functools import partial
from typing import Any, Self

from vllm.v1.core.sched.interface import PauseState
from vllm.v1.request import Request

from ...engine.reports.state import EngineUtilization
from .owners import is_stepped_by_caller
from .requests import is_loading

EMPTY_STEP_SECONDS = 0.001
"""The pause after a step without tokens, in which the threads of transfers get the interpreter's lock. vLLM has the same."""


def load_of(scheduler: Any, block_tokens: int) -> EngineUtilization | None:
    """Returns a scheduler's utilization; `None` if it is not constructed yet or has shut down. Any thread may call this."""
    # If a release does not have this name, the router treats the utilization as unknown, and no model output changes.
    if not hasattr(scheduler, "requests"):
        return None
    # The interpreter copies a dictionary in one step, so the scheduler's thread cannot change it meanwhile.
    requests: list[Request] = list(scheduler.requests.copy().values())
    unfinished = [request for request in requests if not request.is_finished()]
    prefills = [request for request in unfinished if request.num_output_tokens == 0]
    return EngineUtilization(
        waiting_requests=len(prefills),
        waiting_tokens=sum(max(1, request.num_prompt_tokens - request.num_computed_tokens) for request in prefills),
        running_sequences=len(unfinished) - len(prefills),
        blocks=sum(max(0, request.num_computed_tokens) for request in unfinished) // block_tokens,
    )


def holds_pages_for_connector(scheduler: Any) -> bool:
    """Returns whether vLLM's scheduler needs further steps before it can free all pages, because it has a connector."""
    # With a connector and asynchronous scheduling, vLLM frees no page of a step in flight.
    if scheduler.processed_step_seq < scheduler.sched_step_seq:
        return True
    loading = {request.request_id for request in scheduler.kv_holding_waiting if is_loading(request)}
    # An aborted request also keeps its pages until its load has finished.
    waits_for_workers = loading - scheduler.finished_recving_kv_req_ids or scheduler.has_finished_requests()
    return bool(waits_for_workers and scheduler.connector.has_pending_push_work())


def requeue_loaded_requests(scheduler: Any) -> list[Request]:
    """Frees the pages held by requests whose loads have finished and that are not running yet. Returns these requests.

    They then wait as they did before their loads. vLLM itself can preempt only running requests.
    """
    requeued = []
    for request in reversed(list(scheduler.kv_holding_waiting)):
        if request.request_id in scheduler.finished_recving_kv_req_ids:
            # As after a failed load, the next call then adds none of the pages to vLLM's cache.
            scheduler.failed_recving_kv_req_ids.add(request.request_id)
            request.num_computed_tokens = 0
        if _requeue_loaded_request(scheduler, request):
            requeued.append(request)
    return requeued


def _requeue_loaded_request(scheduler: Any, request: Request) -> bool:
    """Adds a request's pages to vLLM's cache, frees them, and lets the request wait as it did before its load.

    The request must not be running yet. Returns false, and changes nothing, if its load has not finished.
    """
    is_ready = scheduler._handle_blocked_waiting_request(request)
    if not is_ready:
        return False
    scheduler._free_request_blocks(request)
    request.num_computed_tokens = 0
    scheduler.kv_holding_waiting.remove_request(request)
    scheduler.waiting.prepend_request(request)
    # Startup has checked that a release without one of the two optional methods does not have their records either
    # (`VLLM_RESETS`).
    if hasattr(scheduler, "_set_kv_fetch_stage"):
        scheduler._set_kv_fetch_stage(request, None)
    # The pages that vLLM has reserved for the rest of the prompt could block the request's next load. Newer releases record
    # them in a second place.
    scheduler._inflight_prefills.discard(request)
    if hasattr(scheduler, "_unreserve_parked"):
        scheduler._unreserve_parked(request)
    return True


class EmptySteps:
    """A context in which an `EngineCore` is paused, so that its steps compute nothing new and only collect results.

    The engine's own loop still gets these steps' outputs and errors.
    """

    def __init__(self, core: Any) -> None:
        self._core = core
        self._former_state = core.scheduler.pause_state
        self._undelivered: list[Any] = []

    def __enter__(self) -> Self:
        self._core.scheduler.set_pause_state(PauseState.PAUSED_ALL)
        return self

    def __exit__(self, *_: object) -> None:
        self._core.scheduler.set_pause_state(self._former_state)
        for result in reversed(self._undelivered):
            self._core.step_fn = partial(self._deliver, result, self._core.step_fn)
        if self._former_state != PauseState.UNPAUSED:
            # A pause has already waited for the device, on which these steps may have queued the copies of saves.
            self._core.model_executor.collective_rpc("synchronize_device")

    def run_step(self) -> None:
        """Runs one step."""
        try:
            outputs, _ = self._core.step_fn()
        except Exception as error:
            # An engine must not continue after a failed step, but it does after a failed control call.
            self._undelivered.append(error)
            raise
        if outputs and not is_stepped_by_caller(self._core):
            for client_outputs in outputs.items():
                self._core.output_queue.put_nowait(client_outputs)
        elif outputs:
            # A core in its caller's process has no queue, and returns its outputs from its steps.
            self._undelivered.append(outputs)
        time.sleep(EMPTY_STEP_SECONDS)

    def _deliver(self, result: Any, next_step: Any) -> tuple[Any, bool]:
        """Replaces one engine step, and returns an earlier step's outputs or raises its error."""
        self._core.step_fn = next_step
        if isinstance(result, Exception):
            raise result
        return result, False
