"""Detection of replaced weights, which SGLang does not report to storage backends (INV-SAME).

The backend runs in SGLang's scheduler process, which receives every request through one dispatcher. This module observes that
dispatcher and a pool's flushes. A request counts as a change unless it is known to be harmless. An application may also write
to the tensors directly. The parameter checksums reveal that before the first step after a flush or a pause.
"""

import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Self
from weakref import WeakSet

import psutil  # type: ignore[import-untyped]
from sglang.srt.runtime_context import get_context, get_disagg, get_exec, get_lora, get_model, get_serving, get_spec

from ...engine.identity.identity import EngineIdentity
from ...engine.identity.weight_versions import WeightVersions
from ...engine.interface import Guard, InterfaceError, find_caller, require_members
from ...engine.reports.causes import EngineProblem
from ...engine.reports.problem_reporter import ProblemReporter
from ...engine.settings import EngineSettings
from ...engine.weights import Checkpoint, UnknownWeightsError, digest_of, identify_checkpoint
from ...patches.table import SGLANG_WEIGHT_CHANGES
from ...patches.wrapping import Patch, Patches
from ..nan_check import NanCheck
from ..problems import record_reload
from ..releases import has_unkeyed_input, is_before_1_0
from .parameters import EngineChecksums, ReportBoard

log = logging.getLogger("hearth")

COMPUTING_REQUESTS = frozenset(
    """BatchTokenizedEmbeddingReqInput BatchTokenizedGenerateReqInput ContinueGenerationReqInput CheckpointReqInput
    TokenizedEmbeddingReqInput TokenizedGenerateReqInput""".split()
)
"""Requests that leave the weights unchanged, and after which the caches may have new pages."""
PASSIVE_REQUESTS = frozenset(
    """AbortReq AddExternalCorpusReqInput AttachHiCacheStorageReqInput ClearHiCacheReqInput CloseSessionReqInput
    ConfigureLoggingReq DestroyWeightsUpdateGroupReqInput DetachHiCacheStorageReqInput ExpertDistributionReq
    FlushCacheReqInput FreezeGCReq GetInternalStateReq GetWeightsByNameReqInput InitWeightsUpdateGroupReqInput
    InitWeightsSendGroupForRemoteInstanceReqInput ListExternalCorporaReqInput LoadLoRAAdapterFromTensorsReqInput
    LoadLoRAAdapterReqInput OpenSessionReqInput PauseGenerationReqInput PdRoleSwitchReqInput ProfileReq
    ReleaseUocrDocReqInput RemoveExternalCorpusReqInput ResumeMemoryOccupationReqInput ScaleElasticEPReqInput
    SendWeightsToRemoteInstanceReqInput SetInternalStateReq ShutdownReq SlowDownReqInput UnloadLoRAAdapterReqInput
    GetHiCacheL3LayoutReq UpdateCacheLinkerReqInput""".split()
)
"""Requests that neither change weights nor compute pages. A LoRA adapter that is loaded at run time gets a new random id,
which is part of its page hashes.
"""
MESSAGE_FIELDS = {
    "BatchTokenizedGenerateReqInput": ("batch",),
    "BeginWeightUpdateReqInput": (),
    "BeginWeightUpdateReqOutput": ("success",),
    "CheckWeightsReqInput": ("action",),
    "ClearHiCacheReqOutput": ("success",),
    "EndWeightUpdateReqInput": (),
    "EndWeightUpdateReqOutput": ("success",),
    "PluginWeightUpdateReqInput": ("weight_version",),
    "PluginWeightUpdateReqOutput": ("success",),
    "ReleaseMemoryOccupationReqInput": ("tags",),
    "RpcReqInput": ("method",),
    "TokenizedGenerateReqInput": ("extra_key", "lora_id"),
    "UpdateWeightFromDiskReqInput": ("load_format", "manifest", "model_path", "weight_version"),
    "UpdateWeightFromDiskReqOutput": ("success",),
    "UpdateWeightVersionReqInput": ("new_version",),
    "UpdateWeightsFromDistributedReqInput": ("weight_version",),
    "UpdateWeightsFromDistributedReqOutput": ("success",),
    "UpdateWeightsFromIPCReqInput": ("weight_version",),
    "UpdateWeightsFromIPCReqOutput": ("success",),
    "UpdateWeightsFromTensorReqInput": ("weight_version",),
    "UpdateWeightsFromTensorReqOutput": ("success",),
}
"""The requests and replies that this module examines, with the fields that it reads. They are checked at the start,
because a renamed class or `success` would hide a failed update."""
FILE_FORMATS = frozenset(
    "auto bitsandbytes fastsafetensors gguf instanttensor layered mistral npcache pt runai_streamer safetensors "
    "sharded_state".split()
)
"""The values of `--load-format` with which SGLang reads the weights from the model's files."""
FILE_ARGUMENTS = (
    "decrypted_config_file",
    "decrypted_draft_config_file",
    "kt_weight_path",
    "modelopt_checkpoint_restore_path",
    "quantization_param_path",
    "speculative_draft_model_path",
    "uno_lora_path",
)
"""Server arguments that hold paths to additional weights. The layout contains the file digests instead of the paths."""
OLD_PAGES = EngineProblem(
    "sharing", "SGLang's cache may have pages of earlier weights or from before a purge, so none is stored", "call /flush_cache"
)
SILENT_RANKS = EngineProblem(
    "sharing", "it stores no pages until all its ranks have reported the checksums of their parameters", "send it a request"
)
UNKEYED_INPUT = EngineProblem(
    "sharing",
    "it stores no pages, because its cache has some from media or embeddings, which the hashes of SGLang 0.5 do not identify",
    "upgrade SGLang, or call /flush_cache and send it only text; --skip-server-warmup omits the image of its warm-up",
)
STARTED_NS = int(psutil.Process().create_time() * 1e9)
"""The start of this process, before which it cannot have read any weights."""

_observers: "WeakSet[WeightChanges]" = WeakSet()


class WeightChanges:
    """Observes one scheduler, and records its weight and cache changes in `identity`."""

    def __init__(self, pool: Any, settings: EngineSettings, problems: ProblemReporter) -> None:
        """Identifies the weights with which SGLang has started, and starts observing the requests to its scheduler.

        `pool` is the storage backend's host pool, or the device pool allocator for the linker. SGLang calls the pool's
        `clear` whenever it flushes its caches. That method is wrapped here, to notice when no old pages remain.
        """
        # Imported late, because the scheduler's module imports the cache.
        from sglang.srt.managers.scheduler import Scheduler, TypeBasedDispatcher

        _require_messages()
        # SGLang does not pass the scheduler to the backend or the linker that it creates.
        scheduler = find_caller(Scheduler)
        if scheduler is None:
            raise InterfaceError("no Scheduler creates the cache")
        # In a running engine, a request attaches the backend.
        is_engine_running = find_caller(TypeBasedDispatcher) is not None

        model = get_model()
        features = get_exec().features
        # A release of memory then loses the weights, and a trainer has to load them again.
        self._discards_weights = features.enable_memory_saver and not features.enable_weights_cpu_backup
        self._settings = settings
        arguments = get_context().resolved_server_args_dict()
        # The backend cannot see which pages depend on embeddings from a separate encoder, so all of them count as foreign.
        self._receives_embeddings = arguments["language_only"] or arguments["enable_mm_global_cache"]
        self._problems = problems
        self._versions = WeightVersions(settings, _identify_model, model.model_path)
        further_weights = {}
        for name, path in _further_paths().items():
            revision = get_spec().speculative_draft_model_revision if name == "speculative_draft_model_path" else None
            # This class supplies the fallback for files that cannot be identified: the setting `revision`, or a random id.
            further_weights[name] = WeightVersions(settings, partial(_identify_at_start, path, revision), path)
        self.identity = EngineIdentity(self._versions, further_weights)
        self._cache = self.identity.cache
        self._lock = self.identity.lock
        self._version = get_serving().weight_version

        # An update may consist of many requests, so the change and its version are recorded when the id is next needed.
        self._pending_change: str | None = None
        self._pending_version: str | None = None
        self._recorded_version: str | None = None
        self._is_updating = False
        # Whether the scheduler is between `BeginWeightUpdateReqInput` and `EndWeightUpdateReqInput`.
        self._is_in_session = False
        # Whether the last update had no version, so that a later `UpdateWeightVersionReqInput` names its weights.
        self._awaits_version = False
        self._has_warned = False
        self._has_unkeyed_pages = False
        self._adapter_ids = tuple(lora.lora_id for lora in get_lora().lora_paths or ())

        self.nan_check = NanCheck()
        self._checksums = EngineChecksums(scheduler, ReportBoard.of_engine(type(pool).__name__), is_running=is_engine_running)
        # After an error, a change may have been missed, so no page is transferred any more.
        self._guard = Guard("SGLang")
        # Updates before this moment were not observed, so neither the weights nor the cached pages can be trusted.
        if is_engine_running:
            self._pending_change = "Hearth was attached to a running engine, whose weights may have been replaced"
            self._cache.stale.add_unknown()
        Patches(
            SGLANG_WEIGHT_CHANGES,
            Patch(TypeBasedDispatcher, "__call__", _dispatch),
            Patch(scheduler, "run_batch", self._run_batch),
            Patch(pool, "clear", self._clear_pool),
        )
        _observers.add(self)

    @classmethod
    def for_pool(cls, pool: Any, settings: EngineSettings, problems: ProblemReporter) -> Self:
        """Returns a pool's `WeightChanges`, which the first call creates. It reports to `problems` from now on.

        It is kept as a pool attribute, so that it keeps observing while SGLang has detached the backend.
        """
        if not hasattr(pool, "hearth_weight_changes"):
            pool.hearth_weight_changes = cls(pool, settings, problems)
        changes: Self = pool.hearth_weight_changes
        changes._problems = problems
        changes._guard.report_to(problems)
        changes.nan_check.guard.report_to(problems)
        return changes

    def may_transfer(self, *, is_save: bool = False) -> bool:
        """Refreshes the identity, and returns whether pages may be loaded now, or saved if `is_save`. Thread-safe.

        No transfer is allowed until the identity is known, or during an update. Saves are also blocked while the caches may
        have stale pages, because SGLang computes new pages from those, and while they may have NaN.
        """
        with self._lock:
            # A save shows that the caches have pages, even if no observed request has computed them.
            if is_save:
                self._cache.current.add_unknown()
            if self._is_updating or self._is_in_session:
                return False
            self._apply_pending_update()
            if not self._are_checksums_known(is_save=is_save) or self.identity.refresh() is None:
                return False
            problem = OLD_PAGES if self._cache.stale.has_blocks else None
            # Every rank reports this, because each learns about a purge independently, possibly on the other side of a flush.
            self._problems.set_problem("own cache", problem)
            if not is_save:
                return True
            nan_problem = self.nan_check.problem
            self._problems.set_problem("NaN", nan_problem)
            if nan_problem:
                problem = nan_problem
            elif self._has_unkeyed_pages:
                problem = UNKEYED_INPUT
                self._problems.set_problem("unkeyed input", problem)
            elif self._check_foreign_pages():
                return False
            if problem and not self._has_warned:
                self._has_warned = True
                log.warning("%s; %s", problem.cause, problem.fix)
            return problem is None

    def observe(self, request: Any, handle: Callable[[], Any]) -> Any:
        """Calls `handle`, SGLang's request handler, and returns its reply. Records how the request affects weights and
        caches.

        This runs on the scheduler's thread for every message to the scheduler, including control messages.
        """
        kind = type(request).__name__
        began_ns = time.time_ns()
        is_update = False
        with self._guard:
            is_update = self._before_request(kind, request)

        has_succeeded = False
        try:
            reply = handle()
            # Some replies do not have this field, such as the reply to a version update. Their requests fail only by raising
            # an error.
            has_succeeded = getattr(reply, "success", True)
        finally:
            # A failed update counts as a change too, because it may have replaced some tensors.
            if is_update:
                with self._guard:
                    self._end_update(kind, request, began_ns, has_succeeded=has_succeeded)

        with self._guard:
            self._after_request(kind, reply)
        return reply

    def _before_request(self, kind: str, request: Any) -> bool:
        """Records a request of the class `kind` that SGLang is about to handle. Returns whether it may change the weights.

        No page is transferred during such a request, and the pages in SGLang's caches count as old from now on.
        """
        if kind == "ContinueGenerationReqInput":
            self._expect_new_parameters()
        if kind in COMPUTING_REQUESTS:
            with self._lock:
                # SGLang starts the lookups of a request before its first step.
                self._update_checksums()
                # A purge that finds the caches empty needs no flush.
                self.identity.refresh()
                self._cache.current.add_unknown()
            self._separate_extra_keys(request)
            return False
        if kind in PASSIVE_REQUESTS or self._is_harmless(kind, request):
            return False

        with self._lock:
            self._expect_new_parameters()
            # This request only names the weights of the last update. It is no further change, so the cached pages stay valid.
            if kind == "UpdateWeightVersionReqInput" and self._awaits_version:
                self._set_version(request.new_version)
                return False
            self._is_updating = True
            self.identity.make_cache_stale()
        return True

    def _after_request(self, kind: str, reply: Any) -> None:
        if kind == "FlushCacheReqInput":
            # Some ranks may have refused the flush, so only its request is certain to reach all of them.
            with self._lock:
                self._checksums.start_generation()
        elif kind == "ClearHiCacheReqInput":
            # SGLang ignores that the backend has refused, and would report an erasure although Hearth keeps all pages.
            reply.success = False

    def _check_foreign_pages(self) -> bool:
        """Records whether the caches may have pages that depend on results of another engine, and returns that."""
        if self._receives_embeddings:
            self.identity.record_foreign_blocks()
        # The role of a running engine can change. A decode engine is not expected to save, so this reports no problem.
        if get_disagg().disaggregation_mode == "decode":
            self._cache.foreign.add_unknown()
        return self._cache.foreign.has_blocks

    def _run_batch(self, run_batch: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
        """The hook for the scheduler's `run_batch`. With data-parallel attention, ranks without requests run batches too."""
        if not self._checksums.is_complete:
            with self._lock:
                self._update_checksums()
        with self._guard:
            # The request's arrival is too early for this, because a flush of a paused engine keeps the queue.
            self._has_unkeyed_pages |= has_unkeyed_input(batch)
        return run_batch(batch, *args, **kwargs)

    def _clear_pool(self, clear: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """The hook for the pool's `clear`. SGLang has emptied its tree, and stopped the threads that call the backend."""
        clear(*args, **kwargs)
        with self._guard:
            with self._lock:
                self._checksums.invalidate()
            self.identity.record_emptied()
            self.nan_check.record_emptied()
            self._has_unkeyed_pages = False
            self._problems.set_problem("unkeyed input", None)
            self._problems.set_problem("own cache", None)
            self._problems.set_problem("NaN", None)

    def _expect_new_parameters(self) -> None:
        """Records a request after which every rank computes its checksums again."""
        with self._lock:
            self._checksums.invalidate()
            self._checksums.start_generation()

    def _update_checksums(self) -> None:
        """Reads this rank's parameters if they may have changed, unless an update is incomplete. The caller holds the lock."""
        if not self._is_in_session:
            with self._guard:
                self._checksums.update()
            self._poll_checksums()

    def _poll_checksums(self) -> None:
        """Applies the checksums of the engine if the last rank has just reported its own. The caller holds the lock."""
        with self._guard:
            if checksums := self._checksums.poll():
                self._apply_pending_update()
                self.identity.record_checksums(*checksums)
                self._problems.set_problem("checksums", None)

    def _are_checksums_known(self, *, is_save: bool) -> bool:
        """Returns whether enough is known of the parameters for a load, or for a save. The caller holds the lock."""
        self._poll_checksums()
        if self._guard.has_failed:
            return False
        if is_save and not self._checksums.is_complete:
            self._problems.set_problem("checksums", SILENT_RANKS)
            return False
        return self._checksums.allows_loads

    def _separate_extra_keys(self, request: Any) -> None:
        """Prevents a message's requests without a LoRA adapter from using an adapter's keys.

        SGLang appends an adapter's id to the caller's `extra_key` without a separator, and the `--lora-paths` ids are
        identical on all engines. A caller could otherwise store base model pages under an adapter's keys.
        """
        kind = type(request).__name__
        if kind == "BatchTokenizedGenerateReqInput":
            for member in request.batch:
                self._separate_extra_keys(member)
        elif kind == "TokenizedGenerateReqInput":
            imitates_adapter = request.lora_id is None and str(request.extra_key).endswith(self._adapter_ids)
            if imitates_adapter:
                request.extra_key += " without adapter"

    def _is_harmless(self, kind: str, request: Any) -> bool:
        """Returns whether a request leaves the weights unchanged, according to its arguments and the setting `harmless`.

        The request is in neither `COMPUTING_REQUESTS` nor `PASSIVE_REQUESTS`.
        """
        if kind == "ReleaseMemoryOccupationReqInput":
            if not self._discards_weights:
                return True
            # A request without tags releases all memory.
            return bool(request.tags) and "weights" not in request.tags
        if kind == "CheckWeightsReqInput":
            # These actions only read the weights. Another one, `reset_tensors`, overwrites them.
            return request.action in ("checksum", "compare", "raw_checksum", "snapshot")
        if kind == "RpcReqInput":
            # A remote call may run any method of the scheduler. SGLang's two methods for saving only read the weights.
            return request.method in ("save_remote_model", "save_sharded_model", *self._settings.harmless)
        if kind == "UpdateWeightVersionReqInput":
            # Setting the current version again is harmless, unless that names the weights of an update without a version.
            return request.new_version == self._version and not self._awaits_version
        return kind in self._settings.harmless

    def _end_update(self, kind: str, request: Any, began_ns: int, *, has_succeeded: bool) -> None:
        """Records what is known about the weights after a request of class `kind` that may have changed them.

        Weights that were read from disk since `began_ns` are identified by their files now. Any other change, and the
        request's weight version, stay pending until `may_transfer` is next called. A *session* is an update that consists of
        several requests, between SGLang's session start and end requests.
        """
        # Updates have the first field, and `UpdateWeightVersionReqInput` has the second.
        version = getattr(request, "weight_version", None) or getattr(request, "new_version", None)
        is_checkpoint = kind == "UpdateWeightFromDiskReqInput" and has_succeeded
        if is_checkpoint:
            record_reload(None)
            # The files are digested without the lock, so that the backend's threads do not wait for that. This is safe,
            # because they do not use the id during an update. An earlier update is applied first, because a partial
            # checkpoint's id depends on the previous id.
            self._apply_pending_update()
            self._versions.record_checkpoint(partial(_identify_update, request, began_ns))

        with self._lock:
            if is_checkpoint:
                with self._guard:
                    self._checksums.record_checkpoint()
            else:
                self._pending_change = f"the weights may have been changed by {kind}"

            # The version in one request of a session also holds for its later requests.
            keeps_session_version = has_succeeded and self._is_in_session and bool(self._pending_version)
            if has_succeeded and version:
                self._set_version(version)
            elif not keeps_session_version:
                # An earlier version does not describe these weights. The trainer may name them in a later request.
                self._pending_version = None
                self._awaits_version = True

            if kind == "BeginWeightUpdateReqInput" and has_succeeded:
                self._is_in_session = True
            elif kind == "EndWeightUpdateReqInput":
                # SGLang closes the session even if this request fails.
                self._is_in_session = False
            self._is_updating = False
            if is_checkpoint:
                self.identity.refresh()
                record_reload(request.model_path)

    def _set_version(self, version: str) -> None:
        """Records the version that a trainer has given to the current weights, for `_apply_pending_update`.

        The caller holds the lock.
        """
        self._version = version
        self._pending_version = version
        self._awaits_version = False

    def _apply_pending_update(self) -> None:
        """Gives the weights a new id if an update is pending.

        With the setting `run` and a new weight version, the id is derived from both and from the files last loaded, so that the
        engines of the run share pages. Otherwise it is random.
        """
        # An update that repeats the recorded version may have loaded other weights, so it counts as an unknown change.
        if self._settings.run and self._pending_version and self._pending_version != self._recorded_version:
            self._versions.record_version(self._pending_version, has_new_tensors=bool(self._pending_change))
            self._recorded_version = self._pending_version
        elif self._pending_change:
            self._versions.record_change(self._pending_change)
        self._pending_change = None
        self._pending_version = None


def _further_paths() -> dict[str, str]:
    """Returns the paths to the additional weights named in the server arguments, by trait name."""
    arguments = get_context().resolved_server_args_dict()
    paths = {name: arguments[name] for name in FILE_ARGUMENTS if arguments[name]}
    # For these adapters, SGLang's hashes distinguish only the name and the path.
    for lora in get_lora().lora_paths or ():
        paths[f"adapter {digest_of(lora.lora_name)}"] = lora.lora_path
    return dict(sorted(paths.items()))


def _identify_at_start(path: str, revision: str | None = None) -> Checkpoint:
    """Returns the identity of files that SGLang has read at its start.

    Raises:
        UnknownWeightsError: See `identify_checkpoint`.
    """
    return identify_checkpoint(path, revision, get_model().download_dir, read_since_ns=STARTED_NS)


def _identify_model() -> Checkpoint:
    """Returns the identity of the checkpoint with which SGLang has started."""
    model = get_model()
    # As a client of a weight cache, SGLang takes the weights from another process, which may have read other files.
    if model.load_format not in FILE_FORMATS or model.weight_cache_mode == "client":
        raise UnknownWeightsError("SGLang does not read the weights from the model's files")
    return _identify_at_start(model.model_path, model.revision)


def _identify_update(request: Any, began_ns: int) -> Checkpoint:
    """Returns the identity of the checkpoint that an update from disk has read since `began_ns`."""
    model = get_model()
    # The format selects among the files in a directory.
    if request.load_format not in (None, model.load_format) or request.manifest:
        raise UnknownWeightsError("the request has its own load format or a manifest")
    return identify_checkpoint(request.model_path, model.revision, read_since_ns=began_ns)


def _require_messages() -> None:
    """Raises an error unless this release of SGLang has all classes and fields in `MESSAGE_FIELDS`."""
    from sglang.srt.managers import io_struct

    for kind, names in MESSAGE_FIELDS.items():
        # SGLang 0.5 has no plugins for updates.
        if not (is_before_1_0() and kind.startswith("PluginWeightUpdate")):
            require_members(getattr(io_struct, kind), *names)


def _dispatch(dispatch: Callable[..., Any], self: Any, obj: Any) -> Any:
    """The hook for the scheduler's dispatcher. It handles the request `obj` within `observe` of each `WeightChanges`."""
    handle = partial(dispatch, self, obj)
    # Each observer wraps the handler of the previous one, so SGLang handles the request once.
    for observer in list(_observers):
        handle = partial(observer.observe, obj, handle)
    return handle()
