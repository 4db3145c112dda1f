"""Detection of weight changes in a running engine, which vLLM does not report to connectors (INV-SAME).

Every vLLM interface that changes weights calls a worker method through the engine's executor. This module wraps that call,
and treats every method as a change unless it is known to be harmless. An application may also write to the tensors directly.
The parameter checksums reveal that before the first step after a reset, a pause or a new version.
"""

import logging
import re
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import vllm
from vllm.config import LoadConfig, ModelConfig, VllmConfig
from vllm.lora.request import LoRARequest
from vllm.v1.request import Request

from ...engine.identity.checksums import Checksums, combine_ranks
from ...engine.identity.identity import EngineIdentity
from ...engine.identity.weight_versions import WeightVersions
from ...engine.interface import Guard, InterfaceError, require_members
from ...engine.weights import Checkpoint, UnknownWeightsError, digest_of, identify_checkpoint
from ...patches.table import VLLM_WEIGHT_CHANGES
from ...patches.wrapping import Patch, Patches
from ..internals.configuration import has_draft_model
from ..internals.owners import creating_scheduler, model_in_process, running_core
from ..internals.requests import may_get_wrong_hashes
from ..requests.adapters import add_adapter, forget_adapter_number, forget_unknown_adapters
from ..settings import Settings
from .parameters import checksum_worker

log = logging.getLogger("hearth")

HARMLESS_METHODS = {
    *("execute_model", "sample_tokens", "take_draft_token_ids", "execute_dummy_batch", "compile_or_warm_up_model"),
    # These only read.
    *("check_health", "compute_weight_checksums", "get_compilation_match_table", "get_encoder_timing_stats"),
    *("get_kv_connector_handshake_metadata", "get_model_inspection", "get_supported_tasks", "list_loras", "profile"),
    *("get_simple_cpu_offload_num_cpu_blocks", "has_incomplete_weight_update", "probe_forward"),
    *("save_sharded_state", "save_tensorized_model", "supports_draft_weight_updates", "synchronize_device"),
    # These change caches, adapters or connections.
    *("add_lora", "pin_lora", "remove_lora", "reset_encoder_cache", "reset_mm_cache", "shutdown"),
    *("init_weight_transfer_engine", "release_late_interaction_query_cache", "shutdown_weight_transfer_engine"),
    *("extend_kv_cache", "flush_aux_output", "notify_kv_cache_ready", "set_kv_cache_reclaimable"),
    # These move the same weights between memories or ranks. `sleep` with level 2 discards them, and is a change.
    *("checkpoint_prepare", "checkpoint_restore", "discard", "sleep", "wake_up"),
    *("elastic_ep_execute", "handle_ft_command", "reinitialize_distributed"),
    # Dynamo's extension of the workers restores Python's garbage collection with this method.
    "fpm_gc_stop",
}
"""The methods of workers that leave the weights as they are."""
PARAMETERS = {
    "add_lora": ("lora_request",),
    "handle_ft_command": ("ft_request",),
    "reload_weights": ("weights_iterator", "weights_path", "is_checkpoint_format"),
    "remove_lora": ("lora_id",),
    "sleep": ("level",),
    "update_config": ("overrides",),
}
"""The methods of workers whose effect depends on their arguments. A call with other arguments counts as a change."""
HARMLESS_FAULT_INSTRUCTIONS = {"activate_cpu_group_timeouts", "pause", "query_mask", "retry"}
"""The instructions of `handle_ft_command` that keep the weights. `scale_down` reads a failed rank's experts from the files."""
DEFAULT_FORMATS = {"auto", "fastsafetensors", "hf", "instanttensor", "runai_streamer", "safetensors"}
"""The `--load-format` values that read a model's usual files."""
OTHER_FILE_FORMATS = {"bitsandbytes", "gguf", "mistral", "npcache", "pt", "runai_streamer_sharded", "sharded_state"}
"""The load formats that may select other files in the model directory. Formats in neither set get their weights from
elsewhere.
"""
MODEL_WEIGHTS_FORMATS = {"runai_streamer", "runai_streamer_sharded", "sharded_state"}
"""The load formats that read the files at `model_weights` instead of `model`, if it is set."""


class EngineWeights:
    """Observes an engine, and records its weight and cache changes in `identity`.

    vLLM keeps blocks from earlier weights until its cache is reset. A request that may use them is *stale*: the blocks that
    it computes mix two weight versions, and must not be stored.
    """

    def __init__(
        self, config: VllmConfig, settings: Settings, guard: Guard, on_stale: Callable[[], None], *, has_host_cache: bool = False
    ) -> None:
        """Starts identifying the weights, and watches the running engine.

        `guard` receives hook errors, and must stop all sharing, because a change may then be unrecorded. `on_stale` is called
        on the engine's thread when all requests have become stale. `has_host_cache` is whether vLLM's connector has its own
        host cache, which only an external cache reset empties.

        Raises:
            AttributeError: The engine is missing a method through which its weights can change.
            InterfaceError: Such a method has different parameters, or a worker cannot compute its checksums.
        """
        self._guard = guard
        self._has_host_cache = has_host_cache
        self._harmless = HARMLESS_METHODS | set(settings.harmless)
        self._source = _source_of(config.model_config, config.load_config)

        began_ns = _creation_time_ns(config)
        # The thread that identifies the files gets a copy, because the settings may change meanwhile.
        self._versions = WeightVersions(settings, partial(_identify, dict(self._source), began_ns), _path_of(self._source))
        further_weights = {}
        if has_draft_model(config):
            speculative = config.speculative_config
            draft_source = _source_of(speculative.draft_model_config, speculative.draft_load_config or config.load_config)
            identify_draft = partial(_identify, draft_source, began_ns)
            further_weights["draft model"] = WeightVersions(settings, identify_draft, _path_of(draft_source))
        self.identity = EngineIdentity(self._versions, further_weights, on_stale)
        self._cache = self.identity.cache

        self._has_warned = False
        self._is_reloading = False
        # The checksums after the start or the last reload, and whether the next step needs new ones.
        self._loaded_checksums: Checksums | None = None
        self._needs_checksums = False
        self.resets = 0
        """Number of times that all engine caches were emptied."""

        self._patches: Patches | None = None
        self._core = running_core()
        if self._core is None:
            log.warning("Hearth cannot watch this engine: after a weight update, reset its external caches")
        else:
            self._loaded_checksums = self._compute_checksums()
            self.identity.record_checksums(self._loaded_checksums, self._loaded_checksums)
            self._watch(self._core)

    def record_prompt(self, request: Request, *, is_stale: bool) -> None:
        """Records that vLLM's prefix cache may now hold a request's blocks, so that `is_stale` recognizes its prompt later.

        The `is_stale` argument is whether these blocks already depend on earlier weights. Otherwise they do after the next
        change.
        """
        prompts = self._cache.stale if is_stale else self._cache.current
        prompts.add(request.block_hashes[:1], has_media=bool(request.mm_features))

    def is_stale(self, request: Request, *, is_cached: bool) -> bool:
        """Returns whether a request that starts now may reuse results that vLLM has cached from earlier weights.

        Such results are blocks from a prompt with the same first block, and embeddings for media such as images. `is_cached`
        is whether the request may find any blocks in vLLM's cache. The first stale request logs a warning.

        A request with unreliable hashes counts as stale too, so that no later one saves what it leaves in that cache.
        """
        if may_get_wrong_hashes(request):
            return True
        is_stale = self._cache.stale.may_supply(
            request.block_hashes[:1], is_cached=is_cached, has_media=bool(request.mm_features)
        )
        if is_stale and not self._has_warned:
            self._has_warned = True
            log.warning(
                "vLLM's caches have results of earlier weights, from before a purge or with NaN, and requests that use them "
                "neither load nor store blocks; call /reset_prefix_cache%s and /reset_encoder_cache after each such event",
                "?reset_external=true" if self._has_host_cache else "",
            )
        return is_stale

    def record_external_reset(self) -> None:
        """Records that vLLM has reset its connector.

        This matters only if the engine's methods are not wrapped. The reset is then the only sign of changed weights, unless a
        purge explains it. Otherwise `_reset_prefix_cache` records the reset, and the checksums decide.
        """
        if self._core is None:
            self.identity.refresh()
            if not self._cache.is_revoked:
                self._record_change("the external caches were reset, possibly because the weights were replaced")
            self._record_reset(includes_store=True)

    def close(self) -> None:
        """Removes the wrappers from the engine's methods, so that no reference from this object keeps the engine's memory
        allocated.
        """
        if self._patches:
            self._patches.remove()
        self._core = None

    def _watch(self, core: Any) -> None:
        """Replaces the vLLM `EngineCore` methods that can change the weights with this object's hooks.

        Each hook gets the original method as its first argument, calls it, and records the effect.
        """
        # The hooks read these names during the engine's own calls, which an error would abort.
        require_members(LoRARequest, "name", "path", "lora_int_id", "load_inplace")
        scheduler = creating_scheduler()
        require_members(type(scheduler), "has_unfinished_requests")
        patches = [
            Patch(core.model_executor, "collective_rpc", self._call_workers),
            Patch(core, "reset_prefix_cache", self._reset_prefix_cache),
            Patch(core, "set_weight_version", self._set_version),
            Patch(scheduler, "schedule", self._schedule),
        ]
        model = model_in_process(core)
        if model is not None:
            patches.append(Patch(model, "load_weights", self._load_weights))
        self._patches = Patches(VLLM_WEIGHT_CHANGES, *patches)

    def _schedule(self, schedule: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """The hook for the scheduler's `schedule`, which plans a step. Applies new checksums before a request uses the store."""
        # A paused or sleeping engine's steps only finish transfers, and a trainer may still be writing.
        with self._guard:
            if self._needs_checksums and self._core.scheduler.has_unfinished_requests() and not self._sleeping_memory():
                self._needs_checksums = False
                self.identity.record_checksums(self._try_checksums(), self._loaded_checksums)
        return schedule(*args, **kwargs)

    def _sleeping_memory(self) -> set[str]:
        """Returns vLLM's names for the device memory types that it has released."""
        return self._core.model_executor.sleeping_tags

    def _try_checksums(self) -> Checksums | None:
        """Returns the result of `_compute_checksums`; `None` after an error, which must not terminate a running engine."""
        try:
            return self._compute_checksums()
        except Exception as error:
            log.warning("Hearth cannot compute the checksum of the parameters: %s", error)
            return None

    def _compute_checksums(self) -> Checksums | None:
        """Waits until all workers have read their parameters, and returns the checksums; `None` if the weights are asleep.

        Raises:
            InterfaceError: A worker has failed.
        """
        if "weights" in self._sleeping_memory():
            return None
        began = time.monotonic()
        results = self._core.model_executor.collective_rpc(checksum_worker)
        for result in results:
            if isinstance(result, str):
                raise InterfaceError(f"a worker cannot read its parameters: {result}")
        log.debug("the checksum of the parameters took %.3f s", time.monotonic() - began)
        return combine_ranks(results)

    def _call_workers(
        self,
        call: Callable[..., Any],
        method: Any,
        timeout: float | None = None,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        *rest: Any,
        **options: Any,
    ) -> Any:
        """The hook for `collective_rpc`, with which vLLM runs a method or a function in all workers. `call` is the original.

        Records a weight change unless the method is known to be harmless. Returns the result of `call`.
        """
        # A change is recorded before the call, because a call that fails may have changed a part of the weights.
        run = partial(call, method, timeout, args, kwargs, *rest, **options)
        if method is checksum_worker:
            return run()
        if not isinstance(method, str):
            self._record_change("the workers have run a function, which may change the weights")
        elif method in PARAMETERS:
            return self._call_with_arguments(run, method, args or (), kwargs or {})
        elif method == "reset_encoder_cache":
            # All embeddings are removed, whichever weights computed them, so requests with media can no longer reuse stale
            # ones.
            self._cache.remove_media()
        elif method == "synchronize_device":
            # This ends every pause, also one that keeps the caches for an update between the steps of running requests.
            self._needs_checksums = True
        elif method not in self._harmless:
            self._record_change(f"the workers have run {method}, which may change the weights")
        return run()

    def _call_with_arguments(self, run: Callable[[], Any], method: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Calls `run`, which runs `method` in the workers, records its effect on the weights, and returns its result.

        `method` is one of `PARAMETERS`, whose effect depends on the arguments.
        """
        names = PARAMETERS[method]
        # An argument that another release of vLLM has added may have any effect on the weights.
        if len(args) > len(names) or any(name not in names for name in kwargs):
            self._record_change(f"the workers of vLLM {vllm.__version__} have run {method} with unknown arguments {list(kwargs)}")
            return run()

        arguments = dict(zip(names, args, strict=False)) | dict(kwargs)
        if method == "reload_weights":
            return self._reload(run, arguments)
        if method == "update_config":
            return self._update_config(run, arguments.get("overrides"))
        if method == "add_lora":
            return add_adapter(arguments["lora_request"], run)

        if method == "remove_lora":
            forget_adapter_number(arguments["lora_id"])
        elif method == "handle_ft_command":
            # Without the field, the instruction is unknown and counts as a change.
            instruction = getattr(arguments.get("ft_request"), "instruction", None)
            if instruction not in HARMLESS_FAULT_INSTRUCTIONS:
                self._record_change(f"the workers have run the instruction {instruction}, which may change the weights")
        elif method == "sleep" and arguments.get("level", 1) != 1:
            # Only level 1, vLLM's default, keeps a copy of the weights in host memory.
            self._record_change("the engine has discarded its weights to sleep")
        return run()

    def _reload(self, reload: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        """Calls `reload`, which runs `reload_weights` in the workers, and gives the new weights their id.

        Weights from checkpoint files are identified by these files. After tensors from the caller, and after a failure, the
        id is random.
        """
        is_from_files = arguments.get("weights_iterator") is None
        path = arguments.get("weights_path")
        if is_from_files and path:
            # vLLM changes its configuration likewise, so a later reload without a path reads these files too.
            self._source |= {"model": path, "model_weights": "", "revision": None}

        # Files that change after this time cannot identify what the workers have read.
        began_ns = time.time_ns()
        # The reload calls the model's `load_weights`, whose hook would otherwise record an unknown change.
        self._is_reloading = True
        try:
            result = reload()
        except BaseException:
            # The workers may have replaced some of the tensors.
            self._record_change("a weight reload has failed")
            raise
        finally:
            self._is_reloading = False

        if is_from_files and arguments.get("is_checkpoint_format", True):
            with self._guard, self.identity.changing():
                self._versions.record_checkpoint(partial(_identify, self._source, began_ns))
            # Later checksums could include what a trainer writes before the next step.
            self._loaded_checksums = self._try_checksums()
            self._needs_checksums = True
        else:
            self._record_change("the engine has loaded tensors that are not a checkpoint")
        return result

    def _update_config(self, update: Callable[[], Any], overrides: Any) -> Any:
        """Calls `update`, which runs `update_config` in the workers, and records the settings that it changes.

        `overrides` has the new values by section of vLLM's configuration. Settings that select the model's files take effect with
        the next reload.
        """
        former_source = dict(self._source)
        if isinstance(overrides, Mapping):
            for section, values in overrides.items():
                if isinstance(values, Mapping):
                    self._record_settings(section, values)
        try:
            return update()
        except BaseException:
            if self._source != former_source:
                # The workers may have applied a part of the update. `_identify` refuses a source without a format.
                self._source["load_format"] = None
            raise

    def _record_settings(self, section: str, values: Mapping[str, Any]) -> None:
        """Records new values in one section of vLLM's configuration.

        A setting that selects the model's files is kept for the next reload. Any other setting may affect blocks, so it
        changes the identity immediately.
        """
        for name, value in values.items():
            if name in self._source:
                self._source[name] = value
            else:
                with self._guard, self.identity.changing():
                    self.identity.changed_settings[f"{section}.{name}"] = f"digest {digest_of(repr(value))}"

    def _load_weights(self, load: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """The hook for the model's `load_weights`, which a trainer in the engine's process may call directly.

        Records an unknown weight change, unless the call is part of a reload, which `_reload` records.
        """
        if not self._is_reloading:
            self._record_change("the model has loaded other tensors")
        return load(*args, **kwargs)

    def _set_version(self, set_version: Callable[[str], None], weight_version: str) -> None:
        """The hook for `set_weight_version`, with which a trainer names the weights that it has loaded."""
        set_version(weight_version)
        with self._guard, self.identity.changing():
            self._versions.record_version(weight_version)
        self._needs_checksums = True

    def _reset_prefix_cache(
        self,
        reset: Callable[[bool, bool], bool],
        reset_running_requests: bool = False,  # noqa: FBT001, FBT002 (vLLM dictates the signature)
        reset_connector: bool = False,  # noqa: FBT001, FBT002
    ) -> bool:
        """The hook for `reset_prefix_cache`, which empties vLLM's own KV cache, and with `reset_connector` external caches too.

        Records the reset, and returns vLLM's result: whether the reset has succeeded.
        """
        is_empty = reset(reset_running_requests, reset_connector)
        # Trainers reset the caches after they have written weights, and may ignore a failure.
        self._needs_checksums = True
        if is_empty or reset_connector:
            with self._guard:
                self._record_reset(includes_store=reset_connector, is_empty=is_empty)
        return is_empty

    def _record_reset(self, *, includes_store: bool, is_empty: bool = True) -> None:
        """Records a reset of the engine's caches. Once they are empty, no prompt is stale.

        Args:
            includes_store: Whether vLLM has reset its connector too.
            is_empty: Whether the engine has succeeded in emptying its prefix cache.
        """
        forget_unknown_adapters()

        # Until the connector is reset too, requests can still get chunks of earlier weights from its host memory.
        keeps_host_cache = self._has_host_cache and not includes_store
        if is_empty and not keeps_host_cache:
            # `ChunkStore` watches this number, to let its stale requests load and store again.
            self.resets += 1
            self.identity.record_emptied()

    def _record_change(self, cause: str) -> None:
        """Gives the weights a random id after an unknown change. `cause` is a clause for the log."""
        with self._guard, self.identity.changing():
            self._versions.record_change(cause)
        self._needs_checksums = True


def _creation_time_ns(config: VllmConfig) -> int | None:
    """Returns the `time.time_ns()` at which vLLM has created its configuration; `None` if that is unknown.

    The engine reads its weights after that time, so files that have changed since cannot identify them.
    """
    # vLLM's configuration id starts with this time.
    digits = re.match(r"\d{19}", config.instance_id)
    return int(digits[0]) if digits else None


def _source_of(model: ModelConfig, load: LoadConfig) -> dict[str, Any]:
    """Returns the settings that determine from which files vLLM reads a model's weights."""
    return {
        "model": model.model,
        "model_weights": model.model_weights,
        "revision": model.revision,
        "download_dir": load.download_dir,
        "load_format": load.load_format,
    }


def _path_of(source: Mapping[str, Any]) -> Any:
    """Returns the weights' path or name from a `_source_of` result."""
    # For a model in a bucket, `model` is a temporary directory without the weights.
    return source["model_weights"] or source["model"]


def _identify(source: Mapping[str, Any], began_ns: int | None) -> Checkpoint:
    """Returns the identity of the model's files that the engine has read since `began_ns`. `source` is from `_source_of`.

    Raises:
        UnknownWeightsError: The settings do not determine the files, or these cannot be identified.
    """
    load_format = source["load_format"]
    # With this format, vLLM generates the weights and reads none. The path then separates models.
    if load_format == "dummy":
        return Checkpoint(weights="made up", other_files="")
    if load_format is None:
        raise UnknownWeightsError("an update of the settings that select it has failed")
    if load_format not in DEFAULT_FORMATS | OTHER_FILE_FORMATS:
        raise UnknownWeightsError(f"the load format {load_format} does not read its files")
    if source["model_weights"] and load_format not in MODEL_WEIGHTS_FORMATS:
        raise UnknownWeightsError(f"the load format {load_format} may ignore the setting model_weights")

    checkpoint = identify_checkpoint(_path_of(source), source["revision"], source["download_dir"], read_since_ns=began_ns)
    has_mistral_files = any(re.search(r"consolidated.*\.safetensors$", name) for name in checkpoint.weight_files)
    if load_format == "auto" and has_mistral_files:
        # vLLM then prefers these files to the usual ones.
        load_format = "mistral"
    # The digest covers all files in the directory, so the id also has to name the format that selects among them.
    if load_format in OTHER_FILE_FORMATS:
        return replace(checkpoint, weights=f"{checkpoint.weights} as {load_format}")
    return checkpoint
