"""Every function of an engine that an adapter wraps, and every private name that it uses.

`docs/internals/adapters.md` shows this table, and `python/tests/engines/test_patches.py` fails for a use that it lacks.
"""

from .entry import Entry, Name, Reason

# vLLM

_CORE = "vllm.v1.engine.core:EngineCore"

VLLM_RESETS = Entry(
    Reason.CONTROL_CALLS,
    "A reset first ends the loads, and takes their pages.",
    patches=(Name(f"{_CORE}.reset_prefix_cache"),),
)

VLLM_STARTUP = Entry(
    Reason.REPORTS,
    "An engine in which Hearth cannot run starts without its connector, and reports the cause.",
    patches=(Name("vllm.engine.arg_utils:EngineArgs.create_engine_config"),),
)

# SGLang

_MANAGERS = "sglang.srt.managers"
_SCHEDULER = f"{_MANAGERS}.scheduler:Scheduler"
_COMPONENTS = f"{_MANAGERS}.scheduler_components"
_PUBLISHER = f"{_COMPONENTS}.kv_events_publisher:SchedulerKvEventsPublisher"
_CACHE = "sglang.srt.mem_cache"
_TREE = f"{_CACHE}.unified_radix_cache:UnifiedRadixCache"
_LINKER = f"{_CACHE}.unified_cache.unified_cache_linker:UnifiedCacheLinkerWrapper"

SGLANG_WEIGHT_CHANGES = Entry(
    Reason.CORRECT_OUTPUT,
    "The adapter observes updates of the weights and flushes, and computes the checksums of the parameters before a step.",
    patches=(
        Name(f"{_MANAGERS}.scheduler:TypeBasedDispatcher.__call__"),
        Name(f"{_SCHEDULER}.run_batch"),
        Name(f"{_CACHE}.pool_host:HostKVCache.clear"),
        Name(f"{_CACHE}.allocator:BaseTokenToKVPoolAllocator.clear"),
    ),
    # SGLang does not pass its scheduler to a backend, so the adapter takes it from the call stack.
    names=(
        Name(f"{_SCHEDULER}.tp_worker"),
        Name(f"{_SCHEDULER}.draft_worker"),
        Name(f"{_SCHEDULER}.weight_updater"),
        Name(f"{_COMPONENTS}.weight_updater:SchedulerWeightUpdaterManager.offload_tags"),
        Name("torch.distributed.distributed_c10d:_get_default_store"),
    ),
)
SGLANG_NAN_CHECK = Entry(
    Reason.CORRECT_OUTPUT,
    "The adapter checks each forward pass for NaN before it stores the pages.",
    patches=(Name("sglang.srt.model_executor.model_runner:ModelRunner.forward"),),
)
SGLANG_CONTROL_CALLS = Entry(
    Reason.CONTROL_CALLS,
    "A pause, a flush and an update first end the transfers.",
    patches=(Name(f"{_SCHEDULER}.process_input_requests"), Name(f"{_SCHEDULER}._process_input_request")),
    names=(
        Name(f"{_SCHEDULER}.tree_cache"),
        Name(f"{_SCHEDULER}.is_fully_idle"),
        Name(f"{_SCHEDULER}.flush_wrapper"),
        Name(f"{_COMPONENTS}.flush_wrapper:SchedulerFlushWrapper._pending"),
        Name(f"{_TREE}._all_reduce_attn_groups"),
        Name(f"{_TREE}._drain_storage_control_queues_impl"),
        Name(f"{_SCHEDULER}.pause_state"),
        Name(f"{_TREE}._abandon_attempt"),
        Name(f"{_TREE}._restart_storage_totals"),
    ),
)
SGLANG_TREE = Entry(
    Reason.PROMISED_REUSE,
    "HiCache's backend reads the radix tree between two steps, to store the lost start of a prompt again.",
    patches=(Name(f"{_TREE}.check_hicache_events"),),
)
SGLANG_LINKER_POSITIONS = Entry(
    Reason.PROMISED_REUSE,
    "The linker learns the position of a lookup or a save in its prompt, so that all engines have the same segments.",
    patches=(Name(f"{_LINKER}.prefetch"), Name(f"{_LINKER}._offload_node")),
)
SGLANG_RESERVATION = Entry(
    Reason.GPU_RESERVATION,
    "The linker takes its GPU memory before SGLang sizes its cache.",
    patches=(Name(f"{_CACHE}.kv_cache_configurator:KVCacheConfigurator._profile_available_bytes"),),
)
SGLANG_TOKEN_COUNTS = Entry(
    Reason.REPORTS,
    "The adapter counts the prompt tokens of each finished request by their source.",
    patches=(Name(f"{_COMPONENTS}.output_streamer:SchedulerOutputStreamer.stream_output"),),
)
SGLANG_UTILIZATION = Entry(
    Reason.REPORTS,
    "The adapter reports the depth of the engine's queue to the router.",
    patches=(Name(f"{_COMPONENTS}.load_inquirer:SchedulerLoadInquirer.get_loads"),),
)
SGLANG_ENGINE_ID = Entry(
    Reason.REPORTS,
    "`/server_info` has the id by which a gateway finds the engine's reports.",
    patches=(Name(f"{_COMPONENTS}.internal_state:SchedulerInternalStateController.get_internal_state"),),
)
SGLANG_EVENT_RECORDING = Entry(
    Reason.REPORTS,
    "An engine without `--kv-events-config` records KV events, but queues no metrics for a receiver that does not exist.",
    patches=(Name(f"{_SCHEDULER}.init_model_worker"), Name(f"{_PUBLISHER}.emit_kv_metrics")),
)
SGLANG_EVENT_FORWARDING = Entry(
    Reason.REPORTS,
    "The adapter forwards the KV events to the router.",
    patches=(Name(f"{_PUBLISHER}.publish_kv_events"),),
    names=(Name(f"{_PUBLISHER}.kv_event_publisher"),),
)
SGLANG_DYNAMO_LOOPBACK = Entry(
    Reason.REPORTS,
    "Dynamo's worker subscribes to KV events that SGLang publishes on 127.0.0.1.",
    patches=(Name("dynamo.sglang.publisher:kv_event_connect_ip", releases="Dynamo 1.6"),),
)

SGLANG_HICACHE_NEEDS = SGLANG_WEIGHT_CHANGES, SGLANG_NAN_CHECK, SGLANG_CONTROL_CALLS, SGLANG_TREE
"""Without one of these entries, an engine with HiCache serves without the store. Without another one, it lacks a report."""
SGLANG_LINKER_NEEDS = SGLANG_WEIGHT_CHANGES, SGLANG_NAN_CHECK, SGLANG_CONTROL_CALLS, SGLANG_LINKER_POSITIONS
"""The same for an engine with the linker."""
