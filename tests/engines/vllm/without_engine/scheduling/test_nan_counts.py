"""A worker with Hearth reports NaN for the right request, without a variable and without a wait for the device."""

import os
from importlib.util import find_spec
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from configuration import attention, cache_of, served
from torch.overrides import TorchFunctionMode
from vllm.config import KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.worker.gpu.model_runner import GPUModelRunner
from vllm.v1.worker.gpu.sample.output import SamplerOutput
from vllm.v1.worker.worker_base import WorkerBase, WorkerWrapperBase

from hearth.vllm import install_plugin
from hearth.vllm.requests.nan_counts import enable_nan_counts

NAMES = ["first", "second", "prefill"]
WAITS = {"item", "tolist", "cpu", "numpy", "nonzero", "__bool__", "__int__", "__index__"}
"""The methods of a tensor that wait for its device."""


class TorchCalls(TorchFunctionMode):
    """Records the names of the functions of torch that are called in its context."""

    def __init__(self) -> None:
        super().__init__()
        self.names: set[str] = set()

    def __torch_function__(self, function: Any, types: Any, args: tuple = (), kwargs: dict | None = None) -> Any:
        self.names.add(function.__name__)
        return function(*args, **kwargs or {})


class RowSampler:
    """Counts for each row of logits if it is asked to, as vLLM's samplers do with a kernel that needs a GPU."""

    compute_nans = False

    def __call__(self, logits: torch.Tensor, *_: object) -> SamplerOutput:
        return SamplerOutput(None, None, logits.isnan().sum(dim=1) if self.compute_nans else None, None, None)


class SecondRunner(GPUModelRunner):
    """vLLM's second model runner, with a model whose logits are its hidden states."""

    def __init__(self) -> None:
        self.model = self.model_state = SimpleNamespace(compute_logits=torch.clone, compute_sample_logits=torch.clone)
        self.sampler = self.rejection_sampler = RowSampler()
        self.speculator = SimpleNamespace(draft_logits=None)
        self.batch_sharder = self.masked_token_ids = None

    def queue_step(self, logits: torch.Tensor, offsets: torch.Tensor) -> SamplerOutput:
        rows = {"logits_indices": slice(None), "cu_num_logits": offsets, "num_draft_tokens": len(logits) - len(NAMES)}
        return self.sample(logits, SimpleNamespace(num_reqs=len(NAMES), **rows), None)[0]

    def read_counts(self, output: SamplerOutput) -> dict[str, int]:
        return {} if output.num_nans is None else dict(zip(NAMES, output.num_nans.tolist(), strict=False))


class FirstRunner:
    """The outputs of vLLM's first model runner under asynchronous scheduling. `test_wrong_blocks.py` runs the real runner."""

    use_async_scheduling = True

    def sample_tokens(self, grammar_output: None) -> Any:
        from vllm.v1.worker.gpu_model_runner import AsyncGPUModelRunnerOutput

        output = AsyncGPUModelRunnerOutput.__new__(AsyncGPUModelRunnerOutput)
        absent = ("_logprobs_tensors", "_logprobs_tensors_cpu", "_sampled_token_ids", "_num_nans", "_num_nans_cpu", "_has_fault")
        vars(output).update(dict.fromkeys(absent), async_copy_ready_event=Mock(), _invalid_req_indices=[])
        output.sampled_token_ids_cpu = torch.zeros(len(NAMES), 1)
        output._model_runner_output = ModelRunnerOutput(NAMES, {name: index for index, name in enumerate(NAMES)})
        return output

    def queue_step(self, logits: torch.Tensor, offsets: torch.Tensor) -> Any:
        drafts = SimpleNamespace(cu_num_sampled_tokens=offsets[1:]) if len(logits) > len(NAMES) else None
        self.execute_model_state = SimpleNamespace(logits=logits, spec_decode_metadata=drafts)
        return self.sample_tokens(None)

    def read_counts(self, output: Any) -> dict[str, int]:
        return output.get_output().num_nans_in_logits


RUNNERS = [FirstRunner, SecondRunner] if find_spec("vllm.v1.worker.gpu_model_runner") else [SecondRunner]


class StandInWorker(WorkerBase):
    """A worker that has only a model runner, and that creates its connector."""

    def __init__(self, runner: FirstRunner | SecondRunner) -> None:
        self.model_runner = runner
        self.vllm_config = SimpleNamespace(use_v2_model_runner=isinstance(runner, SecondRunner))

    def init_device(self) -> None:
        pass

    def create_connector(self, transfer: KVTransferConfig) -> None:
        config = served(block_size=16, enable_prefix_caching=True)
        config.kv_transfer_config = transfer
        KVConnectorFactory.create_connector(config, KVConnectorRole.WORKER, cache_of(config, {"a": attention()})).shutdown()

    def counts_nan(self) -> bool:
        output = self.model_runner.queue_step(torch.zeros(len(NAMES), 8), torch.arange(len(NAMES) + 1))
        return bool(self.model_runner.read_counts(output))


def transfer_config(name: str, module: str | None = "hearth.vllm") -> KVTransferConfig:
    options = {"addr": "127.0.0.1:1"} if name == "HearthConnector" else {"cpu_bytes_to_use": 1 << 20}
    return KVTransferConfig(
        kv_connector=name, kv_connector_module_path=module, kv_role="kv_both", kv_connector_extra_config=options
    )


@pytest.mark.parametrize("runner_class", RUNNERS)
@pytest.mark.parametrize(
    ("offsets", "nan_row", "expected"),
    [
        pytest.param([0, 1, 2, 3], 2, "prefill", id="without drafts"),
        pytest.param([0, 4, 6, 7], 6, "prefill", id="a prefill after drafts"),
        pytest.param([0, 4, 6, 7], 2, "first", id="a draft in the row of the prefill's index"),
        pytest.param([0, 4, 6, 7], 4, "second", id="the first row of a request"),
    ],
)
def test_each_request_gets_the_count_of_its_own_rows(runner_class: type, offsets: list[int], nan_row: int, expected: str):
    runner, logits = runner_class(), torch.zeros(offsets[-1], 8)
    # Masked tokens and overflows are no NaN.
    logits[:, :2] = torch.tensor([-torch.inf, torch.inf])
    logits[nan_row, 5] = torch.nan
    enable_nan_counts(StandInWorker(runner))
    with TorchCalls() as calls:
        output = runner.queue_step(logits, torch.tensor(offsets, dtype=torch.int32))
    assert runner.read_counts(output) == {name: int(name == expected) for name in NAMES}
    assert not calls.names & WAITS


@pytest.mark.parametrize("connector", ["HearthConnector", "OffloadingConnector"])
def test_a_connector_enables_the_count_only_in_its_own_worker(connector: str):
    ours, other, variables = StandInWorker(SecondRunner()), StandInWorker(SecondRunner()), set(os.environ)
    ours.create_connector(transfer_config(connector))
    assert (ours.counts_nan(), other.counts_nan()) == (True, False)
    assert not [name for name in os.environ.keys() - variables if "NAN" in name]


@pytest.mark.parametrize("module", ["hearth.vllm", None])
def test_the_plugin_enables_the_count_before_the_warm_up_of_an_engine_with_hearth(monkeypatch, module: str | None):
    monkeypatch.setattr(WorkerWrapperBase, "init_device", WorkerWrapperBase.init_device)
    install_plugin()
    wrapper = WorkerWrapperBase()
    wrapper.vllm_config, wrapper.worker = served(), StandInWorker(SecondRunner())
    wrapper.vllm_config.kv_transfer_config = transfer_config("OffloadingConnector", module)
    wrapper.init_device()
    assert wrapper.worker.counts_nan() == bool(module)


def test_an_error_of_the_count_leaves_the_step_without_counts():
    runner = SecondRunner()
    enable_nan_counts(StandInWorker(runner))
    assert runner.read_counts(runner.queue_step(torch.zeros(7, 8), offsets=None)) == {}
