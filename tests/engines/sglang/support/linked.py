"""SGLang's radix tree with its pools, requests and the external linker, but without a model.

The tests write random bytes to the device's pool in place of those that a GPU computes.
"""

import time
from array import array
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from threading import Barrier
from typing import Any, TypeVar

import torch
from engine import TIMEOUT_S, of_rank
from models import PAGE_TOKENS, cache_of
from parameters import ParameterOwner
from sglang.srt.managers.req import Req
from sglang.srt.mem_cache.base_prefix_cache import InsertParams, MatchPrefixParams
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.mem_cache.unified_cache.linker_factory import create_unified_cache_linker
from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache
from sglang.srt.runtime_context import get_context
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang.srt.server_args import ServerArgs, set_global_server_args_for_scheduler
from sglang_passes import logits, run_forward_pass

SEGMENT_TOKENS = 4 * PAGE_TOKENS
Result = TypeVar("Result")
_requests = count()


class LinkedEngine:
    """One rank of an engine with a model of that `kind`. `options` are SGLang's own keys in the linker's configuration."""

    def __init__(
        self,
        addr: list[str],
        model: str,
        kind: str = "mha",
        rank: tuple[int, int] = (0, 1),
        heads: int = 2,
        served: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
        **settings: Any,
    ) -> None:
        config = {
            "linker": "HearthLinker",
            "linker_module_path": "hearth.sglang",
            "linker_extra_config": {"addr": addr, "staging_bytes": 32 << 20, "ring_bytes": 8 << 20, **settings},
            # The tests of deadlines then measure those of Hearth.
            "prefetch_policy": "wait_complete",
            **(options or {}),
        }
        arguments = ServerArgs(
            model_path="dummy",
            page_size=PAGE_TOKENS,
            enable_unified_cache_external_linker=True,
            unified_cache_external_linker_backend="dynamic",
            unified_cache_external_linker_config=config,
            **(served or {}),
        )
        arguments._mamba_cache_chunk_size = 4 * PAGE_TOKENS
        set_global_server_args_for_scheduler(arguments)
        get_context().override("test", model_path=model)
        parameters = cache_of(kind, torch.bfloat16, heads, is_paged=True)
        self.allocator = parameters.token_to_kv_pool_allocator
        self.pool = self.allocator.get_kvcache()
        self.cache = UnifiedRadixCache(params=parameters)
        self.owner = ParameterOwner()
        with of_rank(*rank):
            components = set(self.cache.components)
            selection = {"backend": "dynamic", "config": config, "components": components}
            self.linker = self.owner.create(lambda: create_unified_cache_linker(arguments, parameters, **selection))
        self.cache.init_cache_linker(self.linker)
        run_forward_pass(logits(1.0))

    def compute(self, prompt: list[int], seed: int = 0) -> list[bytes]:
        """Adds the missing pages of a prompt to the cache, and waits until SGLang has collected their saves. Returns all
        pages of the prompt.
        """
        self.owner.step()
        cached = self._slots_of(prompt)
        new = self.allocator.alloc(len(prompt) - len(cached))
        generator = torch.Generator().manual_seed(hash((seed, *prompt)) % 2**63)
        for page in self._pages_at(new):
            for layer in page:
                layer.copy_(torch.randint(256, layer.shape, dtype=torch.uint8, generator=generator))
        key = RadixKey(array("q", prompt))
        self.cache.insert(InsertParams(key=key, value=torch.cat([cached, new]), prev_prefix_len=len(cached)))
        self._step_until(lambda: not self.cache.linker.pending_offloads)
        return self.cached(prompt)

    def enqueue(self, prompt: list[int]) -> Req:
        """Receives a request that continues a prompt with one token."""
        self.owner.step()
        request = Req(str(next(_requests)), "", array("q", [*prompt, 0]), SamplingParams())
        self.cache.linker.prefetch(request)
        return request

    def admit(self, request: Req) -> None:
        """Waits until SGLang would schedule a request."""
        self._step_until(lambda: self.cache.check_prefetch_progress(request.cache_request_handle))

    def load(self, prompt: list[int]) -> list[bytes]:
        """Returns the pages of a prompt that a new request does not have to compute."""
        self.admit(self.enqueue(prompt))
        return self.cached(prompt)

    def cached(self, prompt: list[int]) -> list[bytes]:
        """Returns the pages of a prompt in the engine's own cache."""
        pages = self._pages_at(self._slots_of(prompt))
        return [b"".join(layer.numpy().tobytes() for layer in page) for page in pages]

    def flush(self) -> None:
        """Empties the cache as `Scheduler.flush_cache` does."""
        self.cache.reset()
        self.allocator.clear()

    def close(self) -> None:
        self.cache.linker.close()

    def _slots_of(self, prompt: list[int]) -> torch.Tensor:
        match = self.cache.match_prefix(MatchPrefixParams(key=RadixKey(array("q", prompt))))
        return self.cache.path_device_indices(match.last_device_node)

    def _pages_at(self, slots: torch.Tensor) -> list[list[torch.Tensor]]:
        """Returns the bytes of each page in each tensor of the pool."""
        by_token = getattr(self.pool, "kv_buffer", None) or [*self.pool.k_buffer, *self.pool.v_buffer]
        by_page = getattr(self.pool, "index_k_with_scale_buffer", [])
        if getattr(self.pool, "use_hnd", False):
            by_page = by_token
            by_token = []
        pages = []
        for first in slots[::PAGE_TOKENS].tolist():
            layers = [tensor[first : first + PAGE_TOKENS] for tensor in by_token]
            layers += [tensor[first // PAGE_TOKENS] for tensor in by_page]
            pages.append([layer.view(torch.uint8) for layer in layers])
        return pages

    def _step_until(self, condition: Callable[[], bool]) -> None:
        end = time.monotonic() + TIMEOUT_S
        while not condition():
            assert time.monotonic() < end, "the transfer did not end in time"
            self.cache.check_hicache_events()
            time.sleep(0.001)


def on_all_ranks(ranks: Sequence[LinkedEngine], call: Callable[[LinkedEngine], Result]) -> list[Result]:
    """Runs a call on a thread for each rank. Their collectives fail unless all ranks take part with equal shapes."""
    barrier = Barrier(len(ranks), timeout=TIMEOUT_S)
    inputs: list[torch.Tensor] = []

    def all_reduce(tensor: torch.Tensor, operation: Any) -> None:
        inputs.append(tensor.clone())
        barrier.wait()
        stacked = torch.stack(inputs)
        tensor.copy_(stacked.amin(0) if operation == torch.distributed.ReduceOp.MIN else stacked.amax(0))
        # The barrier returns 0 to exactly one thread, after all have read the inputs.
        if barrier.wait() == 0:
            inputs.clear()
        barrier.wait()

    for rank in ranks:
        rank.cache._all_reduce_attn_groups = all_reduce
    with ThreadPoolExecutor(len(ranks)) as threads:
        return list(threads.map(call, ranks))
