"""An engine on the fake driver, with the operations that the tests call through `EngineProcess`."""

import time
from collections import Counter
from collections.abc import Callable
from itertools import count
from typing import Any

from vllm import EngineArgs, SamplingParams
from vllm.usage.usage_lib import UsageContext
from vllm.utils.argparse_utils import FlexibleArgumentParser
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor.uniproc_executor import UniProcExecutor
from vllm.v1.request import Request, RequestStatus

from hearth.engine.device.pages import CachePages

from .launcher import ServedPrompts
from .patches import replace
from .runner import StampingRunner

REQUESTS_MAX = 32
"""vLLM fills a table of tokens for each possible request, which by default takes 4 GiB of the host for the longest contexts."""
WAIT_SECONDS_MAX = 300
IDLE_STEP_SECONDS = 0.01
"""The pause after a step without tokens, which leaves the CPU to the transfers."""


class FirstRankExecutor(UniProcExecutor):
    """Runs only the first rank, which therefore also samples in place of a pipeline's last stage."""

    supports_pp = True

    # vLLM plans the cache from an answer of each stage.

    def get_kv_cache_layer_configs(self) -> list[dict[str, Any]]:
        return super().get_kv_cache_layer_configs() * self.parallel_config.pipeline_parallel_size

    def determine_available_memory(self) -> list[int]:
        return super().determine_available_memory() * self.parallel_config.pipeline_parallel_size


class Engine:
    """vLLM's core with the worker of the first rank, started with the flags of `vllm serve`."""

    def __init__(self, flags: list[str]) -> None:
        replace("vllm.v1.worker.gpu.model_runner.GPUModelRunner", StampingRunner)
        parser = EngineArgs.add_cli_args(FlexibleArgumentParser())
        arguments = parser.parse_args([*flags, "--skip-tokenizer-init", f"--max-num-seqs={REQUESTS_MAX}"])
        arguments.distributed_executor_backend = FirstRankExecutor
        config = EngineArgs.from_cli_args(arguments).create_engine_config(UsageContext.OPENAI_API_SERVER)
        self._core = EngineCore(config, FirstRankExecutor, collect_stats=True)
        self._scheduler = self._core.scheduler
        self._runner: StampingRunner = self._core.model_executor.driver_worker.worker.model_runner
        self._request_numbers = count()
        self._counters: Counter[str] = Counter()

    def describe(self) -> dict[str, Any]:
        """Returns what vLLM has selected: the attention backends, and the tokens in a page of each kind of layer."""
        backends = {group.backend.get_name() for groups in self._runner.attn_groups for group in groups}
        page_tokens = {layer.page_tokens * layer.context_ranks for layer in self._runner.layers}
        return {"backends": sorted(backends), "page_tokens": sorted(page_tokens)}

    def serve(self, prompts: list[list[int]], new_tokens: int) -> ServedPrompts:
        """Serves some prompts at once, and waits until their saves have ended."""
        self._counters.clear()
        names = []
        own_tokens = []
        for prompt in prompts:
            request = self._add(prompt, new_tokens)
            _, cached_tokens, _ = self._scheduler.kv_cache_manager.get_computed_blocks(request)
            names.append(request.request_id)
            own_tokens.append(cached_tokens)
        self._finish()
        requests = [self._runner.requests.pop(name) for name in names]
        return ServedPrompts(
            reused_tokens=[request.reused_tokens for request in requests],
            own_tokens=own_tokens,
            reused_bytes=[request.reused_bytes for request in requests],
            wrong_layers=[layer for request in requests for layer in request.wrong_layers],
            counters=self._counters,
        )

    def abort_during_load(self, prompt: list[int]) -> None:
        """Starts a request for a stored prompt, and aborts the request while it waits for its load."""
        request = self._add(prompt, new_tokens=1)
        self._run_until(lambda: request.status == RequestStatus.WAITING_FOR_REMOTE_KVS)
        self._core.abort_requests([request.request_id])
        self._finish()

    def clear_cache(self) -> None:
        """Empties the engine's own cache. Fails if a page is still allocated (INV-LEAK)."""
        assert self._scheduler.reset_prefix_cache(), "pages are still in use"
        self._runner.erase_cache()

    def limit_steps(self, tokens: int) -> None:
        """Limits the tokens of a prompt in one step, as other requests in a busy engine do. 0 removes the limit."""
        self._scheduler.scheduler_config.long_prefill_token_threshold = tokens

    def plant_misplaced_pages(self) -> None:
        """Plants a bug: from now on, each transfer has a wrong number for its last page."""
        by_block = CachePages._by_block
        wrong_page = self._runner.kv_cache_config.num_blocks - 1
        CachePages._by_block = lambda cache, pages: by_block(cache, [[*numbers[:-1], wrong_page] for numbers in pages])

    def _add(self, prompt: list[int], new_tokens: int) -> Request:
        sampling = SamplingParams(max_tokens=new_tokens, ignore_eos=True)
        request = Request(str(next(self._request_numbers)), prompt, sampling, None, block_hasher=self._core.request_block_hasher)
        self._core.add_request(request)
        return request

    def _finish(self) -> None:
        """Runs the steps that vLLM would run, and then waits for the saves without a further step."""
        self._run_until(lambda: not self._scheduler.has_requests() and not self._core.batch_queue)
        # An idle GPU completes its work. The fake one needs a thread that waits for it.
        self._runner.main_stream.synchronize()
        saver = self._runner.kv_connector.kv_connector._worker._transfers.saver
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while not saver.is_idle:
            assert time.monotonic() < deadline, "the saves do not end"
            time.sleep(IDLE_STEP_SECONDS)
            saver.process_completions()
        self._counters.update(saver.take_counts())

    def _run_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while not condition():
            assert time.monotonic() < deadline, f"the engine still has the requests {list(self._scheduler.requests)}"
            self._step()

    def _step(self) -> None:
        outputs_by_client, has_computed = self._core.step_fn()
        self._core.post_step(model_executed=has_computed)
        for outputs in (outputs_by_client or {}).values():
            if outputs.scheduler_stats:
                self._counters.update(outputs.scheduler_stats.kv_connector_stats)
        if not has_computed:
            time.sleep(IDLE_STEP_SECONDS)
