"""Every engine function that an adapter wraps, and every private name that it uses.

`docs/internals/adapters.md` shows this table, and `python/tests/engines/test_patches.py` fails for any use that is not
listed.
"""

from .entry import Entry, Name, Reason

# vLLM

_CORE = "vllm.v1.engine.core:EngineCore"
_VLLM_SCHEDULER = "vllm.v1.core.sched.scheduler:Scheduler"
_FIRST_RUNNER = "vllm.v1.worker.gpu_model_runner"
_PREFETCH = "vllm.model_executor.offloader.prefetch"
_EVENT_PUBLISHER = "vllm.distributed.kv_events:ZmqEventPublisher"
_AUX_OUTPUT = "vllm.distributed.aux_output_connector.connector:AuxOutputSchedulerConnector"
_TIER = "vllm.v1.kv_offload.tiering.base:SecondaryTierManager"
_METRICS = "vllm.distributed.kv_transfer.kv_connector.v1.metrics:KVConnectorPromMetrics"
_EMBEDDING_INPUTS = "vllm.config:VllmConfig._resolve_mm_embedding_inputs"
_ONLINE_RENDERER = "vllm.renderers.online_renderer"

VLLM_SINCE_0_32 = f"{_VLLM_SCHEDULER}._kv_fetch_stages"
"""A name that vLLM 0.31 does not have."""
VLLM_TOKEN_INPUTS_FLAG = f"{_ONLINE_RENDERER}:OnlineRenderer.enable_prompt_token_ids"

VLLM_WEIGHT_CHANGES = Entry(
    Reason.CORRECT_OUTPUT,
    "The adapter observes updates of the weights and resets, and computes the checksums of the parameters before a step.",
    patches=(
        Name("vllm.v1.executor.abstract:Executor.collective_rpc"),
        Name(f"{_CORE}.reset_prefix_cache"),
        Name(f"{_CORE}.set_weight_version"),
        Name(f"{_VLLM_SCHEDULER}.schedule"),
        # Each model class has a method with this name, and they have no common base.
        Name("vllm.model_executor.models.utils:AutoWeightsLoader.load_weights"),
    ),
    # vLLM does not pass its core to a connector, so the adapter takes it from the call stack.
    names=(Name(f"{_CORE}.model_executor"), Name("vllm.v1.executor.abstract:Executor.sleeping_tags")),
)
VLLM_OFFLOADED_WEIGHTS = Entry(
    Reason.CORRECT_OUTPUT,
    "The checksums leave out the buffers through which offloaded layers pass.",
    names=(Name(f"{_PREFETCH}:_ModuleOffloader._param_offloaders"), Name(f"{_PREFETCH}:_BaseParamOffloader._param")),
)
VLLM_CPU_WEIGHTS = Entry(
    Reason.CORRECT_OUTPUT,
    "On a CPU, the adapter identifies the kernel of a linear layer, and reads its weights before they move there.",
    patches=(Name("vllm.model_executor.layers.utils:dispatch_cpu_unquantized_gemm"),),
    names=(Name("torch.cpu:_is_amx_tile_supported"),),
)
VLLM_FIRST_RUNNER_NAN = Entry(
    Reason.CORRECT_OUTPUT,
    "The first model runner counts NaN in the logits of each request.",
    patches=(Name(f"{_FIRST_RUNNER}:GPUModelRunner.sample_tokens", "before 0.34", only_with=f"{_FIRST_RUNNER}:GPUModelRunner"),),
    names=(
        Name(
            f"{_FIRST_RUNNER}:AsyncGPUModelRunnerOutput._num_nans_cpu", "before 0.34", only_with=f"{_FIRST_RUNNER}:GPUModelRunner"
        ),
    ),
)
VLLM_SECOND_RUNNER_NAN = Entry(
    Reason.CORRECT_OUTPUT,
    "The second model runner counts NaN in the logits of each request.",
    patches=(Name("vllm.v1.worker.gpu.model_runner:GPUModelRunner.sample"),),
    names=(Name("vllm.v1.worker.gpu.sample.sampler:Sampler.compute_nans"),),
)
VLLM_STEP_OUTPUTS = Entry(
    Reason.CORRECT_OUTPUT,
    "The saves of a step are stored only after its output has shown no NaN.",
    patches=(Name(f"{_VLLM_SCHEDULER}.update_from_output"),),
    names=(Name("vllm.v1.outputs:ModelRunnerOutput.num_nans_in_logits"), Name(f"{_VLLM_SCHEDULER}.requests")),
)
VLLM_MEDIA = Entry(
    Reason.CORRECT_OUTPUT,
    "The frontend marks the media that a caller has named, which are not shared.",
    patches=(
        Name("vllm.renderers.base:BaseRenderer._process_multimodal"),
        Name("vllm.v1.engine.input_processor:InputProcessor.process_inputs"),
    ),
)
VLLM_EMBEDDING_INPUTS = Entry(
    Reason.CORRECT_OUTPUT,
    "The connector does not turn `--enable-mm-embeds` on.",
    patches=(Name(_EMBEDDING_INPUTS, only_with=_EMBEDDING_INPUTS),),
)
VLLM_TOKEN_INPUTS = Entry(
    Reason.CORRECT_OUTPUT,
    "The connector does not turn `--enable-prompt-token-ids` on.",
    names=(Name(f"{_ONLINE_RENDERER}:_OFFLOAD_ONLY_CONNECTORS", "since 0.36", only_with=VLLM_TOKEN_INPUTS_FLAG),),
)
VLLM_ROUTED_EXPERTS = Entry(
    Reason.PROMISED_REUSE,
    "An engine that returns routed experts loads only as much as vLLM accepts.",
    names=(
        Name(f"{_VLLM_SCHEDULER}.aux_output_connector", "since 0.36", only_with=f"{_AUX_OUTPUT}.cap_external_hit"),
        Name(f"{_AUX_OUTPUT}.max_cache_hit", "since 0.36", only_with=f"{_AUX_OUTPUT}.cap_external_hit"),
    ),
)
VLLM_SNAPSHOTS = Entry(
    Reason.PROMISED_REUSE,
    "vLLM keeps windows and states where the connector saves a checkpoint, and the connector finds their pages.",
    names=(
        Name("vllm.v1.request:Request.shared_prefix_boundary"),
        Name("vllm.v1.core.block_pool:BlockPool.cached_block_hash_to_block"),
    ),
)
VLLM_TIER = Entry(
    Reason.PROMISED_REUSE,
    "The tier reads the host memory and its description from its base class.",
    names=(Name(f"{_TIER}._primary_kv_view"), Name(f"{_TIER}._offloading_spec")),
)
VLLM_FINAL_STEPS = Entry(
    Reason.PROMISED_REUSE,
    "An engine in its caller's process stores the blocks of its last step.",
    patches=(Name(f"{_CORE}.post_step"),),
)
VLLM_RESETS = Entry(
    Reason.CONTROL_CALLS,
    "A reset first ends the loads in empty steps, and returns their requests to the queue.",
    # `step_fn` is replaced only until the engine's loop has received the outputs of the empty steps.
    patches=(Name(f"{_CORE}.reset_prefix_cache"), Name(f"{_CORE}.step_fn")),
    names=(
        Name(f"{_VLLM_SCHEDULER}.waiting"),
        Name(f"{_VLLM_SCHEDULER}.kv_holding_waiting"),
        Name(f"{_VLLM_SCHEDULER}.finished_recving_kv_req_ids"),
        Name(f"{_VLLM_SCHEDULER}.failed_recving_kv_req_ids"),
        Name(f"{_VLLM_SCHEDULER}.sched_step_seq"),
        Name(f"{_VLLM_SCHEDULER}.processed_step_seq"),
        Name(f"{_VLLM_SCHEDULER}._handle_blocked_waiting_request"),
        Name(f"{_VLLM_SCHEDULER}._free_request_blocks"),
        Name(f"{_VLLM_SCHEDULER}._inflight_prefills"),
        Name(f"{_VLLM_SCHEDULER}._set_kv_fetch_stage", "since 0.32", only_with=VLLM_SINCE_0_32),
        Name(f"{_VLLM_SCHEDULER}._unreserve_parked", "since 0.36", only_with=f"{_VLLM_SCHEDULER}._parked_reservations"),
    ),
)
VLLM_WORKER_START = Entry(
    Reason.GPU_RESERVATION,
    "A worker takes its GPU memory before vLLM sizes its cache.",
    patches=(Name("vllm.v1.worker.worker_base:WorkerWrapperBase.init_device"),),
)
VLLM_EVENT_FORWARDING = Entry(
    Reason.REPORTS,
    "The scheduler records KV events, which the adapter forwards to the router.",
    names=(Name(f"{_VLLM_SCHEDULER}.kv_events_config"), Name(f"{_VLLM_SCHEDULER}.enable_kv_cache_events")),
)
VLLM_METRICS = Entry(
    Reason.REPORTS,
    "The connector's metrics use the classes and the labels of their base class.",
    names=(Name(f"{_METRICS}._counter_cls"), Name(f"{_METRICS}._gauge_cls"), Name(f"{_METRICS}._labelnames")),
)
VLLM_EVENTS_PORT = Entry(
    Reason.REPORTS,
    "The publisher of `--kv-events-port` listens on 127.0.0.1.",
    patches=(Name(f"{_EVENT_PUBLISHER}.__init__"), Name(f"{_EVENT_PUBLISHER}._is_bind_endpoint")),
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
_EVENTS = "sglang.srt.disaggregation.kv_events"
_CACHE = "sglang.srt.mem_cache"
_TREE = f"{_CACHE}.unified_radix_cache:UnifiedRadixCache"
_LINKER = f"{_CACHE}.unified_cache.unified_cache_linker:UnifiedCacheLinkerWrapper"

SGLANG_0_5 = f"{_SCHEDULER}._engine_paused"
"""A name that only SGLang 0.5 has. A later release that drops a 1.0 name must not be mistaken for that series."""
SGLANG_BIND_OPTION = f"{_EVENTS}:KVEventsConfig.bind"


def _before_1_0(path: str) -> Name:
    return Name(path, releases="0.5", only_with=SGLANG_0_5)


def _since_1_0(path: str) -> Name:
    return Name(path, releases="1.0 and later", only_without=SGLANG_0_5)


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
    patches=(Name(f"{_SCHEDULER}.process_input_requests"), _since_1_0(f"{_SCHEDULER}._process_input_request")),
    names=(
        Name(f"{_SCHEDULER}.tree_cache"),
        Name(f"{_SCHEDULER}.is_fully_idle"),
        Name(f"{_SCHEDULER}.flush_wrapper"),
        Name(f"{_COMPONENTS}.flush_wrapper:SchedulerFlushWrapper._pending"),
        Name(f"{_TREE}._all_reduce_attn_groups"),
        Name(f"{_TREE}._drain_storage_control_queues_impl"),
        _before_1_0(SGLANG_0_5),
        _since_1_0(f"{_SCHEDULER}.pause_state"),
        _since_1_0(f"{_TREE}._abandon_attempt"),
        _since_1_0(f"{_TREE}._restart_storage_totals"),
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
    patches=(
        _since_1_0(f"{_COMPONENTS}.internal_state:SchedulerInternalStateController.get_internal_state"),
        _before_1_0(f"{_SCHEDULER}.get_internal_state"),
    ),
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
SGLANG_EVENT_BINDING = Entry(
    Reason.REPORTS,
    "A publisher without the option `bind` listens on the address of `--kv-events-port` instead of connecting to it.",
    patches=(Name(f"{_EVENTS}:ZmqEventPublisher._socket_setup", releases="0.5.21", only_without=SGLANG_BIND_OPTION),),
    names=(
        Name(f"{_EVENTS}:ZmqEventPublisher._pub", releases="0.5.21", only_without=SGLANG_BIND_OPTION),
        Name(f"{_EVENTS}:ZmqEventPublisher._endpoint", releases="0.5.21", only_without=SGLANG_BIND_OPTION),
    ),
)
SGLANG_DYNAMO_LOOPBACK = Entry(
    Reason.REPORTS,
    "Dynamo's worker subscribes to KV events that SGLang publishes on 127.0.0.1.",
    patches=(Name("dynamo.sglang.publisher:kv_event_connect_ip", releases="Dynamo 1.6"),),
)

SGLANG_HICACHE_NEEDS = SGLANG_WEIGHT_CHANGES, SGLANG_NAN_CHECK, SGLANG_CONTROL_CALLS, SGLANG_TREE
"""If any of these entries is missing, an engine with HiCache serves without the store. Any other missing entry only disables
a report.
"""
SGLANG_LINKER_NEEDS = SGLANG_WEIGHT_CHANGES, SGLANG_NAN_CHECK, SGLANG_CONTROL_CALLS, SGLANG_LINKER_POSITIONS
"""Without one of these entries, an engine with the linker serves without the store."""
