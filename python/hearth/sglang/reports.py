"""The reports of an SGLang engine to the cluster: its layout, and the sources of its prompt tokens.

SGLang passes neither the length of a prompt nor its hits in other tiers to a storage backend. This module therefore observes
the requests that the scheduler finishes.
"""

from collections.abc import Mapping
from dataclasses import replace
from functools import cache, wraps
from typing import Any
from weakref import WeakSet

from sglang.srt.mem_cache.hicache_storage import PoolName
from sglang.srt.runtime_context import get_context, get_parallel

from ..client import AdapterClient
from ..engine.interface import Guard
from ..engine.reports.layouts import EngineLayout, KeySeries, PrefixHashing
from ..engine.reports.reporter import EngineReporter
from ..engine.settings import EngineSettings
from .host_pool import PagePool

BIGRAM_ALGORITHMS = "EAGLE", "EAGLE3", "FROZEN_KV_MTP"
"""The methods of speculative decoding with which SGLang hashes each token together with the next one."""
CHECKPOINT_POOLS = "mamba", "swa"
"""The pools of which a load needs only the last pages."""
HEALTH_CHECK_PREFIX = "HEALTH_CHECK"
"""The beginning of the ids of SGLang's health checks. They are not counted, because they would lower an idle engine's hit
rate."""

_reporters: "WeakSet[EngineReporter]" = WeakSet()


def start_reports(client: AdapterClient, settings: EngineSettings, attention_rank: int) -> EngineReporter:
    """Starts the thread that periodically reports this engine's layout and token counts to its node.

    This also makes SGLang's scheduler count the tokens of finished requests. `attention_rank` is the scheduler's rank if the
    engine runs with data-parallel attention, and otherwise 0.
    """
    arguments = get_context().resolved_server_args_dict()
    model = arguments["served_model_name"] or arguments["model_path"]
    # SGLang numbers the publishers of its KV events in the same way.
    replica = get_parallel().dp_rank if arguments["dp_size"] > 1 else 0
    dp_rank = attention_rank or replica or 0
    reporter = EngineReporter(client, model, instance=settings.instance, dp_rank=dp_rank)
    # With disaggregated prefill, a decode engine receives computed prompts, which the prefill engine has already counted.
    if arguments["disaggregation_mode"] != "decode":
        _reporters.add(reporter)
        _observe_requests()
    return reporter


def describe_layout(pools: Mapping[str, PagePool], weights: str) -> EngineLayout:
    """Describes how the engine stores prompts, so that the cluster's router can compute their keys.

    `pools` are those of the engine's first rank by their names, and `weights` is the id of its current weights.
    """
    kv_pool = pools[PoolName.KV]
    layout = EngineLayout.of_weights("SGLang", kv_pool.layout, weights)

    series = []
    for name in (PoolName.KV, *CHECKPOINT_POOLS):
        pool = pools.get(name)
        # The model lacks this pool, or the pool only numbers the pages and stores nothing.
        if pool is None or pool.blocks == 0:
            continue
        # A state has the key of the page that ends at it, although the pool of states has pages of one entry.
        series.append(
            KeySeries(
                layout_id=pool.layout.id.hex(),
                tokens=kv_pool.page_tokens,
                parts=pool.parts,
                stored_parts=pool.parts,
                is_checkpoint=name in CHECKPOINT_POOLS,
            )
        )
    # Without any keys, the description serves only for purges and for the comparison with other engines.
    if not series:
        return layout

    is_bigram = get_context().resolved_server_args_dict()["speculative_algorithm"] in BIGRAM_ALGORITHMS
    return replace(
        layout,
        block_tokens=kv_pool.page_tokens,
        token_bytes=kv_pool.page_bytes * kv_pool.shard_count // kv_pool.page_tokens,
        hashing=PrefixHashing("sglang_sha256", kv_pool.page_tokens, lookahead_tokens=1 if is_bigram else 0),
        series=series,
    )


@cache
def _observe_requests() -> None:
    """Wraps the method with which SGLang's scheduler sends outputs, so that each request is counted when it has finished.

    Only the first call in a process has an effect. An error in the wrapper is logged and does not affect the outputs.
    """
    guard = Guard("SGLang", consequence="does not count its prompt tokens")
    with guard:
        # Imported late, because the scheduler's modules import the cache.
        from sglang.srt.managers.scheduler_components.output_streamer import SchedulerOutputStreamer

        stream_output = SchedulerOutputStreamer.stream_output

        @wraps(stream_output)
        def stream_and_count(*args: Any, **kwargs: Any) -> Any:
            ending_requests = []
            with guard:
                requests = kwargs["reqs"] if "reqs" in kwargs else args[1]
                # SGLang sets `finished_output` when it sends the last output of a request, so each request is counted once.
                ending_requests = [each for each in requests if each.finished() and not each.finished_output]
            # SGLang's own method runs outside the guard, which would suppress its errors.
            result = stream_output(*args, **kwargs)
            with guard:
                for request in ending_requests:
                    # SGLang may have held the output back.
                    if request.finished_output:
                        _count_prompt(request)
            return result

        SchedulerOutputStreamer.stream_output = stream_and_count


def _count_prompt(request: Any) -> None:
    """Adds the prompt tokens of a finished request to the reports, by their source."""
    # A request without output has ended before its prompt was computed.
    if not request.output_ids or request.rid.startswith(HEALTH_CHECK_PREFIX):
        return

    loaded_tokens = request.cached_tokens_storage
    # SGLang's figure of cached tokens includes the loaded ones.
    reused_tokens = max(loaded_tokens, request.cached_tokens)
    computed_tokens = max(0, len(request.origin_input_ids) - reused_tokens)
    for reporter in list(_reporters):
        reporter.count_prompt(engine=reused_tokens - loaded_tokens, hearth=loaded_tokens, computed=computed_tokens)
