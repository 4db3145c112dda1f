"""What the integration uses of vLLM beyond its interfaces for connectors and tiers, and all differences between its releases.

To support a new release, start here. The other modules import only those interfaces, and the classes of their arguments.
An interface is selected by what exists, because the version of a nightly build says nothing about its code. If the newer
name is missing, the older one is required, so that a further renaming raises an error.
"""

import inspect
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from math import ceil
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, Self

import torch
import vllm
from vllm.config import VllmConfig
from vllm.distributed.parallel_state import get_ep_group, get_pcp_group, get_pp_group, get_tp_group
from vllm.model_executor.layers.attention_layer_base import AttentionLayerBase
from vllm.utils import hashing
from vllm.v1 import kv_cache_interface
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.core.single_type_kv_cache_manager import MambaManager
from vllm.v1.kv_cache_interface import KVCacheConfig, KVCacheSpec, MLAAttentionSpec
from vllm.v1.request import Request, RequestStatus

from ..engine.hints import Envelope, envelope_of
from ..engine.interface import InterfaceError, find_caller, require_members
from ..engine.reports.compatibility import report_untested
from ..engine.reports.state import EngineLoad
from ..engine.segments import Window

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.kv_offload.base import ReqContext
    from vllm.v1.kv_offload.tiering.base import TransferJob

TESTED = "0.32.0", "0.36.0"
"""The releases that the tests pin."""
HAS_GROUP_MANAGERS = hasattr(kv_cache_interface, "KVCacheGroup")
"""Whether the manager of a group of layers states which tokens they attend to. Earlier releases state it in the `KVCacheSpec`."""
EMPTY_STEP_SECONDS = 0.001
"""The pause after a step without tokens, in which the threads of transfers get the interpreter's lock. vLLM has the same."""
WITHOUT_DRAFT_MODEL = {"ngram", "ngram_gpu", "suffix"}
"""Methods of speculative decoding whose drafts need no model."""
SLIDING_KINDS = {"SlidingWindowSpec", "SlidingWindowMLASpec", "SlidingWindowManager", "DFlashSlidingWindowManager"}
CHUNKED_KINDS = {"ChunkedLocalAttentionSpec", "ChunkedLocalAttentionManager"}
STATE_KINDS = {"MambaSpec", "MambaManager"}
FULL_SPECS = {"FullAttentionSpec", "MLAAttentionSpec", "HiddenStateCacheSpec", "RSWASpec", "SinkFullAttentionSpec"}
FULL_MANAGERS = {"FullAttentionManager", "RSWAManager", "SinkFullAttentionManager"}
KNOWN_KINDS = SLIDING_KINDS | CHUNKED_KINDS | STATE_KINDS | FULL_SPECS | FULL_MANAGERS
"""The kinds of caches whose use of pages is known: the classes of their descriptions, and since 0.35 of their managers."""


def check_release() -> None:
    """Logs a warning if this release of vLLM is untested."""
    report_untested("vLLM", vllm.__version__, TESTED)


def model_runner(config: VllmConfig) -> int:
    """Returns which of vLLM's two model runners, 1 or 2, executes the steps in the workers.

    Since 0.34, only the second exists.
    """
    has_first_runner = find_spec("vllm.v1.worker.gpu_model_runner") is not None
    if has_first_runner and not config.use_v2_model_runner:
        return 1
    return 2


def page_tokens(config: VllmConfig, cache: KVCacheConfig, group: int) -> int:
    """Returns the number of a prompt's tokens that one page number stands for in a group of layers.

    A *group* consists of layers with the same kind of cache, which share their page numbers. With decode context parallelism,
    these tokens are divided among the ranks, each of which has a page with that number.
    """
    layers = cache.kv_cache_groups[group]
    description = layers if HAS_GROUP_MANAGERS else layers.kv_cache_spec
    rank_count = config.parallel_config.decode_context_parallel_size
    if rank_count > 1 and description.dcp_sharded:
        return description.block_size * rank_count
    return description.block_size


def hash_tokens(config: VllmConfig, cache: KVCacheConfig) -> int | None:
    """Returns the number of tokens by which each of a request's `block_hashes` advances, which may be less than a page.

    Since 0.32, the description of the cache has this number.
    """
    if hasattr(cache, "hash_block_size"):
        return cache.hash_block_size
    _, tokens_per_hash = kv_cache_utils.resolve_kv_cache_block_sizes(cache, config)
    return tokens_per_hash


def match_tokens(cache: KVCacheConfig) -> int | None:
    """Returns the length at whose multiples the engine can continue a prompt; `None` if that is a whole block.

    With `--prefix-match-unit`, a model with states continues within a page. The description of the cache has had this length
    as long as that of the hashes.
    """
    return cache.cache_hit_alignment_tokens if hasattr(cache, "hash_block_size") else None


def hash_lookahead_tokens(config: VllmConfig) -> int:
    """Returns how many tokens after the end of a block are included in its hash.

    Since 0.35, vLLM includes the tokens that a draft model for speculative decoding reads ahead. Earlier releases include none.
    """
    # A wrong default would affect only the router's predictions. `dropped_blocks` requires the name where answers depend on it.
    return getattr(config, "num_hash_lookahead_tokens", 0)


def request_pages_max(config: VllmConfig, cache: KVCacheConfig, group: int) -> int:
    """Returns the greatest number of pages that one request needs in a group of layers while it is computed."""
    layers = cache.kv_cache_groups[group]
    if HAS_GROUP_MANAGERS:
        return layers.max_allocated_blocks_per_request(config)
    return ceil(layers.kv_cache_spec.max_memory_usage_bytes(config) / layers.kv_cache_spec.page_size_bytes)


def has_state(cache: KVCacheConfig, group: int) -> bool:
    """Returns whether the layers of a group have a state, such as Mamba's, and no cache for each token."""
    # A pipeline stage may have no layer of the group, but still knows its kind.
    return bool(_kinds_of(cache, group) & STATE_KINDS)


def has_all_pages(cache: KVCacheConfig) -> bool:
    """Returns whether the model has a single group of layers that all attend to all tokens.

    A request then keeps a page for each of its tokens, so the engine can continue it after any of them.
    """
    if len(cache.kv_cache_groups) != 1:
        return False
    if HAS_GROUP_MANAGERS:
        return cache.kv_cache_groups[0].manager_cls.__name__ == "FullAttentionManager"
    return _is_full_attention(cache.kv_cache_groups[0].kv_cache_spec)


def begins_with_full_attention(cache: KVCacheConfig) -> bool:
    """Returns whether the model has a single group of layers, whose first layer attends to all tokens.

    Use this instead of `has_all_pages` where the scheduler and the workers must agree. Before 0.35, the scheduler knows only the
    first layer of a group with different layers.
    """
    if HAS_GROUP_MANAGERS:
        return has_all_pages(cache)
    return len(cache.kv_cache_groups) == 1 and _is_full_attention(layer_specs(cache, 0)[0])


def _is_full_attention(spec: KVCacheSpec) -> bool:
    """Returns whether vLLM's description of a layer's cache is exactly that of full or latent attention, and not a subclass."""
    return type(spec) in (kv_cache_interface.FullAttentionSpec, MLAAttentionSpec)


def layer_specs(cache: KVCacheConfig, group: int) -> list[KVCacheSpec]:
    """Returns vLLM's descriptions of the caches in a group of layers. A group may combine layers with different ones."""
    layers = cache.kv_cache_groups[group]
    if HAS_GROUP_MANAGERS:
        return list(layers.kv_cache_specs.values())
    if isinstance(layers.kv_cache_spec, kv_cache_interface.UniformTypeKVCacheSpecs):
        return list(layers.kv_cache_spec.kv_cache_specs.values())
    return [layers.kv_cache_spec]


def check_kind(cache: KVCacheConfig, group: int) -> None:
    """Checks that the connector knows a group's kind of cache. With an unknown kind, the engine might overwrite saved pages,
    or need more than these pages to continue a prompt.

    Raises:
        InterfaceError: The kind of cache is unknown.
    """
    unknown_kinds = _kinds_of(cache, group) - KNOWN_KINDS
    if unknown_kinds:
        raise InterfaceError(f"the kind of cache {', '.join(sorted(unknown_kinds))} is unknown")


def window_of(cache: KVCacheConfig, group: int) -> Window | None:
    """Returns the window of a group whose layers all have sliding or chunked attention; `None` for any other group.

    vLLM releases the pages behind such a window while the request runs.
    """
    kinds = _kinds_of(cache, group)
    is_sliding = kinds.issubset(SLIDING_KINDS)
    is_chunked = kinds.issubset(CHUNKED_KINDS)
    if not is_sliding and not is_chunked:
        return None

    if HAS_GROUP_MANAGERS:
        parameters = cache.kv_cache_groups[group].manager_config.params
    else:
        parameters = layer_specs(cache, group)[0]
    if is_chunked:
        return Window(parameters.attention_chunk_size, is_chunk=True)
    # The window includes the token that is computed. Some draft models compute earlier tokens again.
    return Window(parameters.sliding_window - 1 + parameters.extra_retained_tokens)


def is_draft_window(cache: KVCacheConfig, group: int) -> bool:
    """Returns whether a group has the window of a draft model that reads it only after the last token of a prompt."""
    return "DFlashSlidingWindowManager" in _kinds_of(cache, group)


def _kinds_of(cache: KVCacheConfig, group: int) -> set[str]:
    """Returns the names of the classes that determine how a group of layers uses its pages."""
    if HAS_GROUP_MANAGERS:
        return {cache.kv_cache_groups[group].manager_cls.__name__}
    return {type(spec).__name__ for spec in layer_specs(cache, group)}


def is_loading(request: Request) -> bool:
    """Returns whether vLLM holds a request back until its load has ended.

    When the wait is over, vLLM has added the loaded pages to its own cache, where other requests find them.
    """
    return bool(request.status == RequestStatus.WAITING_FOR_REMOTE_KVS)


def keep_checkpoint(request: Request, tokens: int) -> None:
    """Makes vLLM keep the windows and states that a request has after `tokens` tokens in its own cache, for other requests.

    By default, vLLM keeps only those at the end of the prompt.
    """
    request.shared_prefix_boundary = tokens


def kept_checkpoint(request: Request) -> int:
    """Returns the position of `keep_checkpoint`. Before it asks a connector about a request, vLLM sets that position to where the
    prompt leaves its own cache, or to 0.
    """
    return request.shared_prefix_boundary


def stops_at_pages_after_partial_hits() -> bool:
    """Returns whether `keep_checkpoint` is safe for a request that continues within the page of a state.

    vLLM 0.32 would end a step of that request within a later page, and could take its state for that at the end of the page.
    """
    return hasattr(MambaManager, "prepare_prefill_checkpoint")


def is_cached_page(manager: "KVCacheManager", group: int, page: int, prefix_hash: bytes) -> bool:
    """Returns whether vLLM's own cache has a page of a group under this hash. vLLM removes the hash when it reuses the page."""
    key = kv_cache_utils.make_block_hash_with_group_id(prefix_hash, group)
    return bool(manager.block_pool.cached_block_hash_to_block.contain(key, page))


def cached_pages(manager: "KVCacheManager", groups: list[int], prefix_hash: bytes) -> dict[int, int]:
    """Returns the page of each group that vLLM's own cache has under a hash. All have the number 0 if one is missing."""
    blocks = manager.block_pool.get_cached_block(prefix_hash, groups)
    if blocks is None:
        return dict.fromkeys(groups, 0)
    return {group: block.block_id for group, block in zip(groups, blocks, strict=True)}


class PageNumbers(Protocol):
    """The pages of a request in one group of layers."""

    def __getitem__(self, positions: slice, /) -> list[int]: ...


@dataclass(frozen=True)
class CachedPageNumbers:
    """The whole pages that vLLM's own cache has under the hashes of a prompt. A missing page has the number 0."""

    manager: "KVCacheManager"
    group: int
    hashes: Sequence[bytes]
    hashes_per_page: int

    def __getitem__(self, positions: slice, /) -> list[int]:
        page_hashes = self.hashes[self.hashes_per_page - 1 :: self.hashes_per_page][positions]
        return [cached_pages(self.manager, [self.group], page_hash)[self.group] for page_hash in page_hashes]


@dataclass(frozen=True)
class LazyPageNumbers:
    """Converts only some of vLLM's blocks to page numbers, because a long prompt has thousands."""

    blocks: Sequence[Any]

    def __getitem__(self, positions: slice, /) -> list[int]:
        return [block.block_id for block in self.blocks[positions]]


def hints_of(request: "Request | ReqContext") -> Envelope | None:
    """Returns the envelope with the hints of a request; `None` if it has none.

    A caller of vLLM's HTTP interfaces cannot set the field `kv_hints`, and passes the envelope in `kv_transfer_params`. Dynamo
    names it `kv_hint` there.
    """
    if request.kv_hints:
        return request.kv_hints
    parameters = request.kv_transfer_params or {}
    hints = parameters.get("kv_hints") or parameters.get("kv_hint")
    return envelope_of(hints) if hints else None


def has_remote_prefill(request: Any) -> bool:
    """Returns whether another engine has computed the prompt of a request, and holds its blocks for this one to fetch."""
    parameters = request.kv_transfer_params or {}
    return bool(parameters.get("do_remote_prefill"))


def must_skip_store(request: Request) -> bool:
    """Returns whether a request must be computed, for example because its prompt's log probabilities are needed."""
    if hasattr(request, "skip_reading_external_kv"):
        return request.skip_reading_external_kv
    if hasattr(request, "skip_reading_prefix_cache"):
        return request.skip_reading_prefix_cache
    raise InterfaceError("Request has neither skip_reading_external_kv nor skip_reading_prefix_cache")


def computed_tokens_min(cache: KVCacheConfig) -> int:
    """Returns the number of tokens at the end of a prompt that must not be loaded, because the engine has to compute them.

    That is usually 1, because the next token is predicted while the last one is computed. It is 2 if layers with a state have to
    give reproducible results (`VLLM_BATCH_INVARIANT`), because a single token would run on the kernels for decoding, which round
    differently. vLLM applies that limit to hits in its own cache, but not to connectors.
    """
    if not HAS_GROUP_MANAGERS:
        return 1
    for group in cache.prefix_cacheable_group_ids:
        if not has_state(cache, group):
            continue
        parameters = cache.kv_cache_groups[group].manager_config.params
        # Releases without this parameter have no reproducible states.
        if getattr(parameters, "prefill_chunk_alignment", 1) > 1:
            return 2
    return 1


def dropped_blocks(config: VllmConfig) -> int:
    """Returns the number of blocks at the end of a stored prefix that must be computed instead of loaded: 0 or 1.

    With speculative decoding such as EAGLE, the draft model's cache in a block depends on the token after the block, which may
    differ in this prompt. Since 0.35 no block is dropped, because hashes include that token.
    """
    speculative = config.speculative_config
    if speculative is None:
        return 0
    if hasattr(speculative, "use_eagle_block_drop"):
        return 1 if speculative.use_eagle_block_drop() else 0
    require_members(VllmConfig, "num_hash_lookahead_tokens")
    return 0


def claim_chunks(job: "TransferJob") -> bool:
    """Makes vLLM allocate the host memory into which the tier loads the chunks of `job`. Returns whether that succeeded.

    Before 0.36, vLLM has allocated the memory before it submits the job.
    """
    if hasattr(job, "materialize"):
        return job.materialize()
    # In those releases, the chunks are a plain field of the job.
    if "chunk_ids" not in inspect.get_annotations(type(job)):
        raise InterfaceError(f"{type(job).__name__} has neither materialize nor chunk_ids")
    return True


def takes_all_device_memory(config: VllmConfig) -> bool:
    """Returns whether vLLM gives its cache all memory of the device that its own steps do not need.

    Releases without an extensible cache leave the memory beyond `--gpu-memory-utilization` free.
    """
    if not getattr(config.cache_config, "enable_extensible_kv_cache", False):
        return False
    return config.cache_config.gpu_memory_utilization in (None, 1)


def has_draft_model(config: VllmConfig) -> bool:
    """Returns whether the engine uses speculative decoding with a draft model, which has KV caches of its own."""
    speculative = config.speculative_config
    return speculative is not None and speculative.method not in WITHOUT_DRAFT_MODEL


def stores_states(config: VllmConfig) -> bool:
    """Returns whether the engine keeps the states of layers such as Mamba's at the ends of blocks. Since 0.35, all do."""
    if HAS_GROUP_MANAGERS and not hasattr(config.cache_config, "mamba_cache_mode"):
        return True
    return config.cache_config.mamba_cache_mode == "align"


def returns_routed_experts(config: VllmConfig) -> bool:
    """Returns whether the engine's answers list the experts that a mixture-of-experts model has chosen for each token.

    vLLM has this list only for tokens that it has computed, so such an engine must not load any.
    """
    return bool(config.aux_output_config.enabled)


def ignores_failed_experts(config: VllmConfig) -> bool:
    """Returns whether the calling worker would complete a step although another rank with experts of the model has failed.

    This concerns mixture-of-experts models with fault tolerance. The pages of such a step are wrong, but vLLM raises an error
    only when it reads the step's output. So the connector has to call `have_experts_failed` before it saves them.

    Raises:
        InterfaceError: The worker cannot report such a failure.
    """
    # Such an engine has no experts on other data-parallel ranks, and may lack the object that `_expert_exchange` returns.
    if config.parallel_config.data_parallel_size == 1 or not config.model_config.is_moe:
        return False
    exchange = _expert_exchange()
    if not exchange.support_fault_tolerance:
        return False
    require_members(type(exchange), "query_fault")
    return True


def have_experts_failed() -> bool:
    """Returns whether a rank with experts has failed during the queued steps. Waits until the device has computed these steps."""
    return bool(_expert_exchange().query_fault())


def _expert_exchange() -> Any:
    """Returns the object through which the calling worker exchanges tokens with the experts of other ranks."""
    # Only models with experts need this module, whose import is slow.
    from vllm.model_executor.layers.fused_moe.all2all_utils import get_ep_all2all_manager

    return get_ep_all2all_manager()


@dataclass(frozen=True)
class ParallelRanks:
    """The position of a worker in its engine. The pairs have its rank and the number of ranks."""

    tensor: tuple[int, int]
    pipeline: tuple[int, int]
    prefill_context: int


def ranks_of_worker(config: VllmConfig) -> ParallelRanks:
    """Returns the ranks of the calling worker."""
    tensor_group = get_tp_group()
    pipeline_group = get_pp_group()
    prefill_context_rank = 0
    if config.parallel_config.prefill_context_parallel_size > 1:
        prefill_context_rank = get_pcp_group().rank_in_group
    return ParallelRanks(
        tensor=(tensor_group.rank_in_group, tensor_group.world_size),
        pipeline=(pipeline_group.rank_in_group, pipeline_group.world_size),
        prefill_context=prefill_context_rank,
    )


def attention_backends(config: VllmConfig) -> set[str]:
    """Returns the names of the attention backends of the calling worker."""
    layers = config.compilation_config.static_forward_context.values()
    return {layer.get_attn_backend().__name__ for layer in layers if isinstance(layer, AttentionLayerBase)}


def root_hash() -> bytes:
    """Returns the value that vLLM uses as the parent hash of a prompt's first block, with the hash function `sha256_cbor`."""
    seed = kv_cache_utils.resolve_none_hash_seed(hashing.sha256_cbor)
    return hashing.sha256_cbor(seed)


def running_core() -> Any:
    """Returns the `EngineCore` among the callers of this function; `None` if there is none.

    That object owns vLLM's scheduler and workers. vLLM does not pass it to connectors, but creates them while it constructs the
    core, so a connector's constructor finds it on the call stack.
    """
    from vllm.v1.engine.core import EngineCore

    return find_caller(EngineCore)


def running_worker() -> Any:
    """Returns the worker that is creating its connector; `None` if there is none."""
    from vllm.v1.worker.worker_base import WorkerBase

    return find_caller(WorkerBase)


def is_stepped_by_caller(core: Any) -> bool:
    """Returns whether an `EngineCore` has no loop of its own, and runs steps only while its caller waits for a request."""
    from vllm.v1.engine.core import EngineCoreProc

    return not isinstance(core, EngineCoreProc)


def creating_scheduler() -> Any:
    """Returns the scheduler that is creating its connector; `None` if there is none."""
    from vllm.v1.core.sched.interface import SchedulerInterface

    return find_caller(SchedulerInterface)


def observable_scheduler() -> Any:
    """Returns the scheduler that is creating its connector. Raises `InterfaceError` unless it receives counts of NaN."""
    from vllm.v1.outputs import ModelRunnerOutput

    require_members(ModelRunnerOutput, "num_nans_in_logits")
    scheduler = creating_scheduler()
    if scheduler is None:
        raise InterfaceError("no SchedulerInterface creates the connector")
    return scheduler


def load_of(scheduler: Any, block_tokens: int) -> EngineLoad | None:
    """Returns the requests in a scheduler; `None` if it is not constructed yet or has ended. Any thread may call this."""
    # If a release lacks this name, the router treats the load as unknown, and no answer changes.
    if not hasattr(scheduler, "requests"):
        return None
    # The interpreter copies a dictionary in one step, so the scheduler's thread cannot change it meanwhile.
    requests: list[Request] = list(scheduler.requests.copy().values())
    unfinished = [request for request in requests if not request.is_finished()]
    prefills = [request for request in unfinished if request.num_output_tokens == 0]
    return EngineLoad(
        waiting_requests=len(prefills),
        waiting_tokens=sum(max(1, request.num_prompt_tokens - request.num_computed_tokens) for request in prefills),
        running_sequences=len(unfinished) - len(prefills),
        blocks=sum(max(0, request.num_computed_tokens) for request in unfinished) // block_tokens,
    )


def event_block_tokens(config: VllmConfig) -> int:
    """Returns the tokens in a block of the KV events. It is 0 until vLLM has constructed its scheduler."""
    return config.cache_config.effective_attention_block_size or 0


def holds_pages_for_connector(scheduler: Any) -> bool:
    """Returns whether vLLM's scheduler needs further steps before it can free all pages, because it has a connector."""
    # With a connector and asynchronous scheduling, vLLM frees no page of a step in flight.
    if scheduler.processed_step_seq < scheduler.sched_step_seq:
        return True
    loading = {request.request_id for request in scheduler.kv_holding_waiting if is_loading(request)}
    # An aborted request also keeps its pages until its load has ended.
    waits_for_workers = loading - scheduler.finished_recving_kv_req_ids or scheduler.has_finished_requests()
    return bool(waits_for_workers and scheduler.connector.has_pending_push_work())


def requeue_loaded_requests(scheduler: Any) -> list[Request]:
    """Frees the pages of the requests whose loads have ended and that do not run yet. Returns these requests.

    They then wait as they did before their loads. vLLM itself can preempt only running requests.
    """
    requeued = []
    for request in reversed(list(scheduler.kv_holding_waiting)):
        if request.request_id in scheduler.finished_recving_kv_req_ids:
            # As after a failed load, the next call then adds none of the pages to vLLM's cache.
            scheduler.failed_recving_kv_req_ids.add(request.request_id)
            request.num_computed_tokens = 0
        if requeue_loaded_request(scheduler, request):
            requeued.append(request)
    return requeued


def requeue_loaded_request(scheduler: Any, request: Request) -> bool:
    """Adds the pages of a request to vLLM's cache, frees them, and lets the request wait as it did before its load.

    The request must not run yet. Returns false, and changes nothing, if its load has not ended.
    """
    is_ready = scheduler._handle_blocked_waiting_request(request)
    if not is_ready:
        return False
    scheduler._free_request_blocks(request)
    request.num_computed_tokens = 0
    scheduler.kv_holding_waiting.remove_request(request)
    scheduler.waiting.prepend_request(request)
    scheduler._set_kv_fetch_stage(request, None)
    # The pages that vLLM has reserved for the rest of the prompt could block the request's next load. Newer releases record
    # them in a second place.
    scheduler._inflight_prefills.discard(request)
    if hasattr(scheduler, "_unreserve_parked"):
        scheduler._unreserve_parked(request)
    return True


class EmptySteps:
    """A context in which an `EngineCore` is paused, so that its steps compute nothing new and only collect results.

    The engine's own loop still gets the outputs and the errors of these steps.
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
        """Takes the place of one step of the engine, and returns the outputs of an earlier one or raises its error."""
        self._core.step_fn = next_step
        if isinstance(result, Exception):
            raise result
        return result, False


class EngineMethod(NamedTuple):
    """A method of one of the engine's objects."""

    owner: Any
    name: str


@dataclass(frozen=True)
class WeightMethods:
    """The methods through which the weights or the caches of an engine change."""

    call_workers: EngineMethod
    reset_prefix_cache: EngineMethod
    set_version: EngineMethod
    schedule: EngineMethod
    """It starts each step, before which the changes have to be known."""
    load_weights: EngineMethod | None
    """Trainers that have the engine in their own process call its model directly."""


def weight_methods_of(core: Any) -> WeightMethods:
    """Returns the methods of an `EngineCore` and its members whose calls reveal a change of the weights, for wrapping."""
    from vllm.v1.executor.uniproc_executor import UniProcExecutor

    executor = core.model_executor
    load_weights = None
    # Only this executor has the model in the engine's own process, where a trainer can call it directly.
    if isinstance(executor, UniProcExecutor):
        load_weights = EngineMethod(executor.driver_worker.get_model(), "load_weights")
    return WeightMethods(
        call_workers=EngineMethod(executor, "collective_rpc"),
        reset_prefix_cache=EngineMethod(core, "reset_prefix_cache"),
        set_version=EngineMethod(core, "set_weight_version"),
        schedule=EngineMethod(creating_scheduler(), "schedule"),
        load_weights=load_weights,
    )


def models_of_worker(worker: Any) -> torch.nn.Module:
    """Returns a module that contains the model of a worker, and its draft model if it has one."""
    return torch.nn.ModuleDict({"target": worker.get_model(), "draft": worker.get_draft_model()})


def partitions_of(parameter: torch.Tensor) -> list[torch.Tensor]:
    """Returns the tensors that have the values of a parameter. Some quantization methods keep them in several."""
    from vllm.model_executor.parameter import SharedWeightParameter

    if isinstance(parameter, SharedWeightParameter):
        return list(parameter.partitions.values())
    return [parameter]


def offloaded_parameters() -> list[torch.Tensor]:
    """Returns the parameters of this worker that are in host memory, and that vLLM prefetches during each step."""
    from vllm.model_executor.offloader import PrefetchOffloader, get_offloader

    offloader = get_offloader()
    if not isinstance(offloader, PrefetchOffloader):
        return []
    return [each._param for layer in offloader.module_offloaders for each in layer._param_offloaders.values()]


def balanced_experts(worker: Any) -> Iterator[tuple[str, Sequence[torch.Tensor], list[int]]]:
    """Yields the fields of `MovableExperts` for each layer of a worker, if the engine has `--enable-eplb`."""
    if not worker.parallel_config.enable_eplb or worker.model_runner.eplb_state is None:
        return
    for state in worker.model_runner.eplb_state.model_states.values():
        # The model's name is a path, which may differ between hosts.
        stage = f"{type(state.model).__name__}, stage {get_pp_group().rank_in_group}"
        logical_ids = state.physical_to_logical_map.tolist()
        for layer, tensors in enumerate(state.model.expert_weights):
            slot_count = len(tensors[0])
            first_slot = get_ep_group().rank_in_group * slot_count
            yield f"{stage}, layer {layer}", tensors, logical_ids[layer][first_slot : first_slot + slot_count]


def cpu_linear_module() -> Any:
    """Returns the module in which vLLM for CPUs looks up the function that prepares the weights of a linear layer."""
    from vllm.model_executor.layers import utils

    return utils


def frontend_classes() -> tuple[Any, Any]:
    """Returns the class that processes the media of a prompt, and the class that builds a request from the result."""
    from vllm.renderers.base import BaseRenderer
    from vllm.v1.engine.input_processor import InputProcessor

    return BaseRenderer, InputProcessor


def numbers_media(config: VllmConfig) -> bool:
    """Returns whether vLLM identifies media by a counter, because it has no cache that would need their hashes."""
    return config.model_config.multimodal_config.mm_processor_cache_gb == 0 and not config.cache_config.enable_prefix_caching


def worker_wrapper_class() -> Any:
    """Returns the class whose `init_device` gives a worker its device."""
    from vllm.v1.worker.worker_base import WorkerWrapperBase

    return WorkerWrapperBase
