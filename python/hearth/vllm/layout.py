"""vLLM block layouts, which determine which engines can share blocks (INV-SAME).

A layout includes every vLLM setting and environment variable that `classification.toml` does not list as harmless, so engines
that differ in one never find each other's blocks. The weights can change while an engine runs, so `with_origin` adds them
later. The strings here are part of the keys: changing them makes stored blocks unreachable.
"""

import logging
import os
import platform
import weakref
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from importlib.metadata import entry_points, version
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import vllm
from prometheus_client import Gauge
from vllm import envs
from vllm.config import VllmConfig

from ..client import AdapterClient
from ..engine.classification import Classification
from ..engine.device.transfer import CacheId
from ..engine.reports.causes import EngineProblem
from ..engine.reports.compatibility import format_traits
from ..engine.reports.layouts import EngineLayout, PrefixHashing
from ..engine.reports.reporter import EngineReporter
from ..engine.reports.state import EngineUtilization
from ..engine.segments import Window
from ..engine.weights import without_file_keys
from ..layout import Layout
from .internals.caches import event_block_tokens, root_hash
from .internals.configuration import has_draft_model, hash_lookahead_tokens, model_runner
from .internals.owners import creating_scheduler
from .internals.queues import load_of
from .internals.workers import attention_backends, ranks_of_worker
from .names import engine_id_of, served_names, serving_address
from .requests.adapters import list_adapters
from .requests.kv_events import forward_events
from .settings import Settings

if TYPE_CHECKING:
    from vllm.v1.kv_offload.base import OffloadingSpec

log = logging.getLogger("hearth")

CLASSIFICATION = Path(__file__).with_name("classification.toml")
DRAFT_RANKS_TRAIT = "speculative_config.draft_tensor_parallel_size"


WorkerRank = tuple[int, ...]
"""The pipeline, prefill context and tensor parallel ranks of a worker."""


@dataclass
class WorkerRegistration:
    """What one worker stores, without the weights."""

    layout: Layout
    """The layout of the engine's blocks in this worker."""
    traits: dict[str, str]
    """The properties in the layout, for the comparison of engines."""
    rank: WorkerRank = ()
    block_bytes: int = 0
    """Size of a block in the layers that are stored in segments; 0 if the worker has none."""
    segment_blocks: int = 1
    """Number of blocks in the longest segment that suits this worker."""
    replicas: int = 1
    """Number of consecutive tensor parallel ranks with the same data in the layers with attention."""
    window_bytes: int = 0
    """Maximum size of the windows in a snapshot."""
    state_bytes: int = 0
    """Total state size across the worker's recurrent layers."""
    segment_caches: list[CacheId] = field(default_factory=list)
    """The parts of its layers that are stored in segments."""
    window_caches: list[CacheId] = field(default_factory=list)
    state_caches: list[CacheId] = field(default_factory=list)


def worker_registration(
    config: VllmConfig,
    settings: Settings,
    block_tokens: int,
    shapes: list[list[Any]],
    device: torch.device,
    *,
    order: str,
    windows: list[Window],
    has_states: bool,
    replicas: int,
) -> WorkerRegistration:
    """Returns the calling worker's layout, traits and rank, which the worker sends to the scheduler.

    `shapes` describe each layer's page, by layer group. `order` is a digest of the byte order in a stored block. `windows`
    are the windows that snapshots store, and `has_states` is whether the model has recurrent layers. `replicas` is the number
    of consecutive tensor parallel ranks with the same data in the attention layers.

    The layout names the worker's shard in place of its rank, so engines with different rank counts share blocks if they have
    the same shards. Latent attention (MLA) has one shard for any rank count.
    """
    ranks = ranks_of_worker(config)
    tensor_rank, rank_count = ranks.tensor
    shard_count = rank_count // replicas
    traits = engine_traits(config, settings) | {
        "tokens of a block": str(block_tokens),
        "layers": "; ".join(_describe_layers(group_shapes) for group_shapes in shapes),
        "order of the layers in memory": f"digest {order}",
        "attention": _attention(config, device),
        "tensor parallel shards": str(shard_count),
    }
    if windows:
        traits["windows in checkpoints"] = ", ".join(str(window.tokens) for window in windows)
    if not has_states:
        # The variable affects only states. vLLM also sets it for a model without states if the engine uses the NIXL connector.
        traits.pop("VLLM_SSM_CONV_STATE_LAYOUT", None)
        # Only states differ on every rank.
        traits.pop("parallel_config.tensor_parallel_size", None)
    # The draft model has all ranks by default, and `replicas` then covers its layers too.
    if traits.get(DRAFT_RANKS_TRAIT) == str(rank_count):
        traits[DRAFT_RANKS_TRAIT] = "all ranks"

    # The rank of decode context parallelism is left out, because the other ranks determine it.
    page_order = format_traits(traits | {"prefill context parallel rank": str(ranks.prefill_context)})
    layout = Layout(
        model="vLLM",
        revision=settings.revision,
        dtype=_dtype(config),
        block_tokens=block_tokens,
        tensor_parallel=(tensor_rank // replicas, shard_count),
        pipeline_parallel=ranks.pipeline,
        page_order=page_order,
    )
    pipeline_rank, _ = ranks.pipeline
    return WorkerRegistration(layout, traits, rank=(pipeline_rank, ranks.prefill_context, tensor_rank), replicas=replicas)


def _describe_layers(shapes: list[Any]) -> str:
    """Returns a layer group's page shapes as text. Consecutive equal shapes are combined: `32 of SHAPE`."""
    runs = [f"{len(list(alike))} of {shape}" for shape, alike in groupby(shapes)]
    return ", ".join(runs)


def tier_registration(spec: "OffloadingSpec", config: VllmConfig, settings: Settings, chunk_bytes: int) -> WorkerRegistration:
    """Returns the layout and the traits of the chunks that `HearthTier` stores.

    A chunk is the storage unit in vLLM's host cache, which `spec` describes. It holds all workers' data.
    """
    cache = spec.config.cache
    parallel = spec.config.parallel
    chunk_tokens = cache.tokens_per_hash * cache.blocks_per_chunk
    # vLLM then guarantees that the bytes do not depend on the number of workers.
    is_portable = spec.config.canonical_layout and parallel.is_parallelism_agnostic
    tp_size = 1 if is_portable else parallel.tp_size
    pp_size = 1 if is_portable else parallel.pp_size
    is_replicated = is_portable or spec.config.replicated_layout

    traits = engine_traits(config, settings) | {
        "tokens of a chunk": str(chunk_tokens),
        "bytes of a chunk": str(chunk_bytes),
        "groups": "; ".join(f"{group.tokens_per_block} of {len(group.layer_names)}" for group in spec.config.groups),
        "parallel_config.tensor_parallel_size": "any" if is_portable else str(tp_size),
        "parallel_config.pipeline_parallel_size": "any" if is_portable else str(pp_size),
        "arrangement": f"{spec.config.kv_cache_layout}, {spec.config.canonical_layout}, {is_replicated}",
    }
    layout = Layout(
        model="vLLM",
        revision=settings.revision,
        dtype=_dtype(config),
        block_tokens=chunk_tokens,
        tensor_parallel=(0, tp_size),
        pipeline_parallel=(0, pp_size),
        shape=(chunk_bytes,),
        page_order=format_traits(traits),
    )
    return WorkerRegistration(layout, traits)


def has_random_hashes(config: VllmConfig) -> bool:
    """Returns whether block hashes are random per process, so that no other process finds the blocks."""
    # vLLM takes its seed from this variable. Without it, only the hash functions that are not cryptographic get a random seed.
    return "PYTHONHASHSEED" not in os.environ and config.cache_config.prefix_caching_hash_algo.startswith("xxhash")


def engine_traits(config: VllmConfig, settings: Settings) -> dict[str, str]:
    """Returns the engine traits that depend on neither its weights nor a worker's cache.

    Traits are the properties that determine a block's bytes. These come from the engine's settings, environment variables and
    plugins, from the model's configuration, and from the vLLM release.
    """
    classification = Classification(CLASSIFICATION, settings.harmless)
    model = config.model_config
    values = dict(classification.fields(config))
    values.update(_variables(classification))
    # With `--max-model-len auto`, the model is built for a greater length than the final one.
    values["model_config.original_max_model_len"] = -1 if model.original_max_model_len == -1 else None
    values |= _architecture("config.json", model.hf_config.to_dict())
    if has_draft_model(config):
        draft = config.speculative_config.draft_model_config
        values |= _architecture("draft config.json", draft.hf_config.to_dict())
        values["draft dtype"] = f"{draft.dtype} {draft.quantization}"
    else:
        # Drafts without a model have no caches, so their settings do not affect blocks.
        values = {name: value for name, value in values.items() if not name.startswith("speculative_config")}

    traits = classification.traits(values.items())
    traits["revision"] = settings.revision
    traits["vLLM"] = vllm.__version__
    # Earlier releases of Hearth stored blocks without this check, which must be misses.
    traits["checked for NaN"] = "yes"
    traits["model runner"] = str(model_runner(config))
    # That library then prepares the media or implements the model, so its release may affect the blocks.
    if model.is_multimodal_model or model.using_transformers_backend():
        traits["transformers"] = version("transformers")
    return traits | classification.traits(_plugins().items())


def _plugins() -> dict[str, str]:
    """Returns the plugins that vLLM loads, which can replace models and kernels. Each is a setting `plugins.NAME` whose
    value is its package and version.
    """
    installed_plugins = [*entry_points(group="vllm.general_plugins"), *entry_points(group="vllm.platform_plugins")]
    # Plugins of different packages can have the same name.
    packages_by_name: dict[str, set[str]] = {}
    for plugin in installed_plugins:
        if not plugin.dist:
            continue
        # Without the variable, vLLM loads all plugins.
        is_enabled = envs.VLLM_PLUGINS is None or plugin.name in envs.VLLM_PLUGINS
        if is_enabled:
            packages_by_name.setdefault(plugin.name, set()).add(f"{plugin.dist.name} {plugin.dist.version}")
    return {f"plugins.{name}": ", ".join(sorted(packages)) for name, packages in packages_by_name.items()}


def _variables(classification: Classification) -> Iterator[tuple[str, Any]]:
    """Yields the name and the value of each environment variable that may affect blocks.

    A variable that vLLM declares is yielded last with the value that vLLM has parsed, which replaces its text in the caller's
    dictionary. So a variable that is set to its default equals an unset one.
    """
    yield from classification.variables(os.environ, "VLLM_").items()
    for name in envs.environment_variables:
        if not classification.is_harmless(name):
            try:
                yield name, getattr(envs, name)
            except (TypeError, ValueError):
                # An invalid value is no error here, because vLLM parses a variable only where it uses it.
                yield name, os.environ.get(name)


def _architecture(file: str, config: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the entries of a model's configuration as settings with names such as `config.json: hidden_size`."""
    return {f"{file}: {key}": value for key, value in without_file_keys(config).items()}


def _dtype(config: VllmConfig) -> str:
    """Returns the model and KV cache data types, as text for the layout."""
    return f"{config.model_config.dtype}, cache {config.cache_config.cache_dtype}"


def _attention(config: VllmConfig, device: torch.device) -> str:
    """Returns the device type and the worker's attention backends, as text for the layout.

    The backends are vLLM's attention implementations, which determine how a page's bytes are arranged. On a CPU that also
    depends on the available instructions.
    """
    backends = attention_backends(config)
    if device.type == "cpu":
        amx = ", AMX" if torch.cpu._is_amx_tile_supported() else ""
        backends.add(f"{platform.machine()} {torch.backends.cpu.get_cpu_capability()}{amx}")
    return f"{device.type}: {', '.join(sorted(backends))}"


def export_engine_info(
    vllm_config: VllmConfig, metric_types: dict[type, Any], labelnames: list[str], per_engine_labelvalues: dict[int, list[Any]]
) -> None:
    """Adds gauges for gateways to the engine's `/metrics`: the id by which they find its reports, and its step size.

    The parameters are those that vLLM passes to a connector's `build_prom_metrics`.
    """
    gauge = metric_types[Gauge](
        name="vllm:hearth_engine_info",
        documentation="The id under which this engine reports to Hearth.",
        multiprocess_mode="max",
        labelnames=[*labelnames, "engine_id"],
    )
    for values in per_engine_labelvalues.values():
        gauge.labels(*values, engine_id_of(vllm_config)).set(1)

    scheduler = vllm_config.scheduler_config
    limits = {
        "max_num_batched_tokens": scheduler.max_num_batched_tokens,
        "max_num_seqs": scheduler.max_num_seqs,
        "long_prefill_token_threshold": scheduler.long_prefill_token_threshold,
    }
    # With pipeline parallelism, each stage computes a step of its own.
    limits["max_num_batched_tokens"] *= vllm_config.parallel_config.pipeline_parallel_size
    gauge = metric_types[Gauge](
        name="vllm:hearth_step_info",
        documentation="The limits of this engine's steps.",
        multiprocess_mode="max",
        labelnames=[*labelnames, *limits],
    )
    for values in per_engine_labelvalues.values():
        gauge.labels(*values, *limits.values()).set(1)


def start_reports(client: AdapterClient, config: VllmConfig, settings: Settings) -> EngineReporter:
    """Starts the thread that periodically reports this engine's layout, adapters, utilization and token counts to its node.

    Also forwards the engine's KV events. Reports a problem if the engine's block hashes are random, because other engines then
    cannot find its blocks.
    """
    # A strong reference would keep the engine's memory allocated.
    scheduler = creating_scheduler()
    scheduler_reference = weakref.ref(scheduler) if scheduler is not None else lambda: None

    def read_load() -> EngineUtilization | None:
        return load_of(scheduler_reference(), event_block_tokens(config) or config.cache_config.block_size)

    model, *aliases = served_names(config)
    dp_rank = config.parallel_config.data_parallel_index
    reporter = EngineReporter(
        client,
        model,
        list_aliases=lambda: aliases,
        address=serving_address(dp_rank),
        engine_id=engine_id_of(config),
        instance=settings.instance,
        dp_rank=dp_rank,
        list_adapters=list_adapters,
        read_load=read_load,
        ignores_priority=config.scheduler_config.policy != "priority",
    )
    # If a release does not have this name, only a warning is lost.
    reporter.cache_tokens = getattr(config.cache_config, "kv_cache_size_tokens", None) or 0
    if scheduler is not None:
        forward_events(scheduler, reporter, lambda: event_block_tokens(config))
    if has_random_hashes(config):
        cause = f"vLLM hashes blocks with {config.cache_config.prefix_caching_hash_algo} and a random seed"
        fix = "set --prefix-caching-hash-algo to sha256_cbor, or PYTHONHASHSEED to the same value for all engines"
        log.warning("%s, so no other process can find the blocks of this one; %s", cause, fix)
        reporter.set_problem("hashes", EngineProblem("alone", cause, fix))
    return reporter


def with_hashing(description: EngineLayout, config: VllmConfig, hash_tokens: int) -> EngineLayout:
    """Adds how the engine hashes prompts to its layout description, so that the router can compute the same hashes.

    The router supports only `sha256_cbor`, because pickle's output is not a stable format. For any other algorithm, the
    description states the problem.
    """
    algorithm = config.cache_config.prefix_caching_hash_algo
    if algorithm != "sha256_cbor":
        return replace(description, hashing_problem=f"vLLM runs with --prefix-caching-hash-algo {algorithm}")
    hashing = PrefixHashing("vllm_sha256_cbor", hash_tokens, hash_lookahead_tokens(config), root_hash().hex())
    return replace(description, hashing=hashing)
