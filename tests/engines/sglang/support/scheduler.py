"""SGLang's scheduler with its dispatcher and its handlers for weights, but with a worker that has no model."""

from array import array
from collections import defaultdict
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, patch

from engine import Engine, of_rank
from sglang.srt.managers import io_struct
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.managers.scheduler_components import weight_updater
from sglang.srt.managers.scheduler_components.output_streamer import SchedulerOutputStreamer
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang_releases import IS_OLDEST

if IS_OLDEST:
    from sglang.srt.managers.schedule_batch import FINISH_LENGTH, Req
else:
    from sglang.srt.managers.req import FINISH_LENGTH, Req

LOADS = (
    *(f"update_weights_from_{source}" for source in ("disk", "distributed", "ipc", "tensor")),
    "load_weights_from_distributed",
)
UPDATES = {
    "tensor": ("UpdateWeightsFromTensorReqInput", {"serialized_named_tensors": [], "load_format": "flattened_bucket"}),
    "distributed": ("UpdateWeightsFromDistributedReqInput", {"names": [], "dtypes": [], "shapes": []}),
    "ipc": ("UpdateWeightsFromIPCReqInput", {"zmq_handles": {}}),
}


class ModellessScheduler:
    """The scheduler of an engine. All its other components are mocks."""

    def __init__(self, engine: Engine) -> None:
        self.load_result = True, ""
        """The result of the worker's next loads of weights."""
        worker = MagicMock(load_rejection=lambda _: None, end_weight_update=lambda **_: None)
        worker.configure_mock(**dict.fromkeys(LOADS, lambda *_, **__: self.load_result))
        worker.weight_update_runners.return_value = [("target", SimpleNamespace(weight_updater=worker))]
        worker.model_runner.server_args.weight_cache_mode = "off"

        def flush_cache(**_: Any) -> bool:
            engine.cache.reset()
            return True

        self.inner = MagicMock(tp_worker=worker, draft_worker=None, metrics_collector=None, tree_cache=engine.cache)
        self.inner.request_lists = lambda: defaultdict(list)
        self.inner.flush_cache = flush_cache
        self.inner.flush_wrapper._pending = None
        self.inner.flush_wrapper.handle = lambda _: self.inner.flush_cache()
        with patch.object(weight_updater, "get_parallel", create=True):
            Scheduler.init_weight_updater(self.inner)
        Scheduler.init_request_dispatcher(self.inner)

    def send(self, kind: str, **fields: Any) -> Any:
        """Handles a request, without the collectives between ranks. Returns the reply."""
        collectives = {"control_request_barrier": MagicMock(), "control_request_all_gather_object": lambda own: [own]}
        with patch.multiple(weight_updater, create=True, torch=MagicMock(), **collectives):
            return self.inner._request_dispatcher(getattr(io_struct, kind)(**fields))

    def receive(self, kind: str, **fields: Any) -> None:
        """Handles a request as the scheduler's loop does, in which control calls end the transfers."""
        with patch.multiple(weight_updater, create=True, torch=MagicMock()), of_rank(0, 1):
            request = getattr(io_struct, kind)(**fields)
            if IS_OLDEST:
                Scheduler.process_input_requests(self.inner, [request])
            else:
                Scheduler._process_input_request(self.inner, request)

    def update(self, source: str, parts: int = 1, **fields: Any) -> None:
        """Replaces the weights with tensors from a source, in `parts` requests."""
        kind, required = UPDATES[source]
        is_session = source != "ipc"
        if is_session:
            assert self.send("BeginWeightUpdateReqInput").success
        for _ in range(parts):
            assert self.send(kind, **required, **fields).success == self.load_result[0]
        if is_session:
            assert self.send("EndWeightUpdateReqInput").success

    def update_from_disk(self, path: str, **fields: Any) -> None:
        """Replaces the weights with a checkpoint."""
        assert self.send("UpdateWeightFromDiskReqInput", model_path=path, **fields).success == self.load_result[0]

    def flush(self) -> None:
        """Empties the engine's own caches."""
        self.send("FlushCacheReqInput")


def finish_request(request_id: str, prompt: list[int], **fields: Any) -> None:
    """Sends the outputs of a request with these fields as the scheduler does: before its end, at its end, and once more."""
    request = Req(request_id, "", array("q", prompt), SamplingParams())
    request.output_ids.append(5)
    for name, value in fields.items():
        setattr(request, name, value)

    def send(*_: object) -> None:
        request.finished_output = request.finished()

    streamer = SimpleNamespace(defer_outputs=False, is_generation=True, _stream_output_generation=send)
    for reason in (None, FINISH_LENGTH(1), FINISH_LENGTH(1)):
        request.finished_reason = reason
        SchedulerOutputStreamer.stream_output(streamer, [request], return_logprob=False)
