"""An engine with vLLM's scheduler and eight workers, which uses the connector only through vLLM's interface.

A forward pass is a duration in the compute streams. All models take the times of Llama-70B on eight H100.
"""

import ctypes
import pickle
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from math import lcm
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from runner import Runner
from vllm import SamplingParams
from vllm.distributed import parallel_state
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorRole
from vllm.platforms import current_platform
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.core.sched.async_scheduler import AsyncScheduler
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request, RequestStatus
from vllm.v1.structured_output import StructuredOutputManager
from vllm.v1.worker.utils import allocate_kv_cache

from .clock import RANKS, clock, contexts, now, runtime
from .shapes import EngineConfig

DECODE_SECONDS = 0.025
"""The least duration of a forward pass."""
TOKEN_SECONDS = 39e-6
"""Time for a token of a prompt."""
PAIR_SECONDS = 0.73e-9
"""Further time for each token that a token of a prompt attends to. 128,000 tokens take 11 s in total."""
PREPARE_SECONDS = 0.002
"""Time in which a worker prepares and launches a forward pass."""
IDLE_SECONDS = 0.002
"""Duration of a step without tokens: vLLM's pause of 1 ms, and the messages to the workers and back."""
WAIT_SECONDS_MAX = 300
"""Limit of a wait for the engine, which suffices to compute all prompts of a scenario."""
SAMPLED_TOKEN = 7


@dataclass
class Step:
    """A step of the engine, which the scheduler shares with the workers."""

    index: int
    plan: SchedulerOutput
    metadata: bytes
    sampled: list[list[int]]
    forward_seconds: float
    prepared_ranks: int = 0
    ends_at: float = 0
    outputs: dict[int, Callable[[], KVConnectorOutput]] = field(default_factory=dict)
    """For each rank, the function that yields its output at the end of the step."""


class Engine:
    """An engine with asynchronous scheduling. Its records have virtual times, and the names of requests as keys."""

    def __init__(self, config: EngineConfig) -> None:
        self.computed_tokens: dict[str, int] = defaultdict(int)
        self.load_ended_at: dict[str, float] = {}
        self.first_token_at: dict[str, float] = {}
        self.step_count = 0
        self.connector_seconds: dict[int, list[float]] = defaultdict(lambda: [0.0] * (RANKS + 1))
        """The time in calls of the connector, by step and process."""
        self._config = config
        cache = config.scheduler_cache
        ctypes.memset(contexts, 0, ctypes.sizeof(contexts))
        current_platform.is_pin_memory_available = lambda: True
        # The ranks share PyTorch's allocator here, so the release of one's reservation would free memory on all GPUs.
        torch.accelerator.empty_cache = lambda: None
        parallel_state._TP = TensorParallelGroup()
        parallel_state._PP = SimpleNamespace(rank_in_group=0, world_size=1)
        init_none_hash(sha256)
        self._hasher = get_request_block_hasher(cache.hash_block_size, sha256)
        self._steps: deque[Step] = deque()
        self._inboxes: list[deque[Step | None]] = [deque() for _ in range(RANKS)]
        self._workers = [clock.spawn(partial(self._run_worker, rank), rank) for rank in range(RANKS)]
        self.scheduler = AsyncScheduler(
            config.vllm,
            cache,
            StructuredOutputManager(config.vllm),
            block_size=lcm(*(group.block_size for group in cache.kv_cache_groups)),
            hash_block_size=cache.hash_block_size,
        )
        self.scheduler.connector = TimedConnector(self.scheduler.connector, lambda: self._timed(self.step_count))
        self._aggregator = KVOutputAggregator.from_connector(self.scheduler.connector, RANKS)

    def add(self, name: str, tokens: int, new_tokens: int = 4, priority: int = 0, prompt_name: str = "") -> str:
        """Adds a request whose prompt follows from `prompt_name` or else from its name, and returns that name."""
        prompt = np.random.default_rng(list((prompt_name or name).encode())).integers(3, 32_000, tokens).tolist()
        sampling = SamplingParams(max_tokens=new_tokens, ignore_eos=True)
        self.scheduler.add_request(Request(name, prompt, sampling, None, priority=priority, block_hasher=self._hasher))
        return name

    def run_until(self, condition: Callable[[], object]) -> None:
        """Runs steps until a condition is true."""
        deadline = now() + WAIT_SECONDS_MAX
        while not condition():
            assert now() < deadline, f"the engine still has the requests {list(self.scheduler.requests)[:10]}"
            self.step()

    def answer(self, *names: str) -> None:
        """Runs until each of these requests has its first token."""
        self.run_until(lambda: all(name in self.first_token_at for name in names))

    def close(self) -> None:
        """Aborts all requests, and stops the engine after its saves have ended."""
        self.scheduler.finish_requests(list(self.scheduler.requests), RequestStatus.FINISHED_ABORTED)
        self.run_until(lambda: not self.scheduler.requests)
        while self._steps:
            self._finish(self._steps.popleft())

        for inbox in self._inboxes:
            inbox.append(None)
        clock.wait(lambda: not any(is_alive() for is_alive in self._workers))
        self.scheduler.connector.shutdown()

    def step(self) -> None:
        """Plans a step, and then waits for the previous one, as vLLM's `EngineCore.step_with_batch_queue` does."""
        plan = self.scheduler.schedule()
        sampled = []
        prefill_seconds = 0.0
        for name, tokens in plan.num_scheduled_tokens.items():
            request = self.scheduler.requests[name]
            # The scheduler has already counted the tokens of this step as computed.
            end = request.num_computed_tokens
            is_prompt_complete = end >= request.num_prompt_tokens
            sampled.append([SAMPLED_TOKEN] if is_prompt_complete else [])
            if end - tokens < request.num_prompt_tokens:
                mean_attended_tokens = end - tokens / 2
                prefill_seconds += tokens * (TOKEN_SECONDS + mean_attended_tokens * PAIR_SECONDS)
                self.computed_tokens[name] += tokens

        with self._timed(self.step_count):
            metadata = pickle.dumps(plan.kv_connector_metadata)
        forward_seconds = max(DECODE_SECONDS, prefill_seconds) if sampled else 0
        self._steps.append(Step(self.step_count, plan, metadata, sampled, forward_seconds))
        self.step_count += 1
        for inbox in self._inboxes:
            inbox.append(self._steps[-1])
        clock.sleep(0)

        if len(self._steps) > 1:
            self._finish(self._steps.popleft())
        if not sampled:
            clock.sleep(IDLE_SECONDS)

    def _finish(self, step: Step) -> None:
        """Waits until all ranks have ended a step, and passes its output to the scheduler."""
        clock.wait(lambda: len(step.outputs) == RANKS)
        clock.sleep(step.ends_at - now())
        names = list(step.plan.num_scheduled_tokens)
        rank_outputs = [ModelRunnerOutput(names, step.sampled, kv_connector_output=step.outputs[rank]()) for rank in range(RANKS)]
        output = self._aggregator.aggregate(rank_outputs)
        output.num_nans_in_logits = dict.fromkeys(names, 0)

        for name in output.kv_connector_output.finished_recving or ():
            self.load_ended_at[name] = now()
        for name, tokens in zip(names, step.sampled, strict=True):
            if tokens:
                self.first_token_at.setdefault(name, now())
        self.scheduler.update_from_output(step.plan, output)

    def _run_worker(self, rank: int) -> None:
        """Executes the steps in the inbox of a rank, until it receives `None`."""
        torch.accelerator.set_device_index(rank)
        config = self._config.vllm
        cache = self._config.worker_cache
        connector = KVConnectorFactory.create_connector(config, KVConnectorRole.WORKER, cache)
        tensors = allocate_kv_cache(cache, torch.device("cuda", rank), config.cache_config.get_resolved_kv_cache_layout())

        # The timed connector reads the current value of this variable in each call.
        step_index = 0
        runner = Runner(config, cache, TimedConnector(connector, lambda: self._timed(step_index)), tensors)
        inbox = self._inboxes[rank]
        while True:
            clock.wait(lambda: len(inbox) > 0)
            step = inbox.popleft()
            if step is None:
                break
            step_index = step.index
            self._execute(runner, step, rank)
        connector.shutdown()

    def _execute(self, runner: Runner, step: Step, rank: int) -> None:
        plan = copy(step.plan)
        with self._timed(step.index):
            plan.kv_connector_metadata = pickle.loads(step.metadata)
        step.outputs[rank] = runner.launch(plan, RankModel(step))
        step.ends_at = max(step.ends_at, now())
        if step.forward_seconds:
            # vLLM samples the tokens after the connector's work in the compute stream.
            step.ends_at = max(step.ends_at, runtime.model_compute_idle_at(rank))

    @contextmanager
    def _timed(self, step: int) -> Iterator[None]:
        """Adds the duration of the context to the time of the connector in a step."""
        with clock.counting_cpu(counts_cpu=True):
            began = now()
            yield
            self.connector_seconds[step][clock.running.process] += now() - began


@dataclass
class RankModel:
    """The work of one rank in a step, which `Runner` starts between its calls of the connector."""

    step: Step

    def prepare_pages(self, plan: SchedulerOutput) -> None:
        """Takes no time."""

    def forward(self, plan: SchedulerOutput) -> None:
        step = self.step
        clock.sleep(PREPARE_SECONDS)
        step.prepared_ranks += 1
        if step.prepared_ranks == RANKS:
            runtime.model_forward(step.forward_seconds)
        clock.wait(lambda: step.prepared_ranks == RANKS)


class TensorParallelGroup:
    """vLLM's group of tensor parallel ranks, as the running thread sees it."""

    world_size = RANKS

    @property
    def rank_in_group(self) -> int:
        return clock.running.process


class TimedConnector:
    """A connector, with each call inside the context that `timed` returns."""

    def __init__(self, connector: KVConnectorBase_V1, timed: Callable[[], Any]) -> None:
        self._connector = connector
        self._timed = timed

    @property
    def __class__(self) -> type:
        """The class of the connector, from which vLLM derives its capabilities."""
        return type(self._connector)

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._connector, name)
        return partial(self._call, value) if callable(value) else value

    def _call(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        with self._timed():
            return method(*arguments, **options)
