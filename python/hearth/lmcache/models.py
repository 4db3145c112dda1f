"""The models of one LMCache server. Each has an identity of its own, so that a purge of one leaves the others alone.

A server sees neither the weights nor the caches of its engines. The setting `revision` names the weights of all models, and a
clear through the server's HTTP API stands for a reset of all engines.
"""

from copy import copy
from functools import partial
from threading import Lock

from ..client import AdapterClient
from ..engine.identity.epochs import EpochWatcher
from ..engine.identity.identity import EngineIdentity, LayoutDescription
from ..engine.identity.origin import BlockOrigin, with_origin
from ..engine.identity.weight_versions import WeightVersions
from ..engine.reports.causes import EngineProblem
from ..engine.reports.layouts import EngineLayout
from ..engine.reports.reporter import EngineReporter
from ..engine.weights import Checkpoint, UnknownWeightsError, digest_of
from .layout import ChunkDescription, chunk_layout
from .settings import Settings

REPORTERS_MAX = 16
"""Limit of the models and kinds of chunks that a server registers. Each has a thread."""
CLEARED = EngineProblem(
    "alone",
    "LMCache was cleared, possibly because the weights of an engine were replaced",
    'start the server with a "revision" that names the weights and settings of its engines',
)


class ServedModels:
    """The identities and the reports of all models whose chunks a server has seen. Thread-safe."""

    def __init__(self, client: AdapterClient, settings: Settings) -> None:
        self._client = client
        self._watcher = EpochWatcher(client)
        # Each model gets a copy, because a purge explains a clear only for the purged model.
        self._initial_weights = WeightVersions(settings, _identify, reset_problem=CLEARED)
        self._was_cleared = False
        self._lock = Lock()
        self._identities: dict[str, EngineIdentity] = {}
        self._clients: dict[str, AdapterClient] = {}
        # Each model, kind and format of chunks has a reporter.
        self._chunks: list[ChunkDescription] = []
        self._reporters: list[EngineReporter] = []
        self._problems: dict[str, EngineProblem | None] = {}

    def client_for(self, model: str, keys: list[bytes], *, is_save: bool) -> AdapterClient | None:
        """Returns the client for a call with some keys of a model; `None` if the call is not allowed now."""
        with self._lock:
            identity = self._identity_of(model)
            # The chunks of a save may be older than a purge that `refresh` applies. Those of other calls are newer.
            if is_save:
                identity.cache.current.add_unknown()
            origin = identity.refresh()
            identity.cache.current.add_unknown()
            if origin is None or (is_save and identity.cache.stale.has_blocks):
                return None
            identity.used_blocks.add(keys)
            return self._clients[model]

    def register(self, chunk: ChunkDescription) -> None:
        """Starts the reports for a kind of chunks, if it is new.

        The router cannot compute LMCache's keys. The reports let the cluster compare servers, and purge a model by its name.
        """
        with self._lock:
            if chunk in self._chunks or len(self._chunks) >= REPORTERS_MAX:
                return
            reporter = EngineReporter(self._client, chunk.model)
            self._chunks.append(chunk)
            self._reporters.append(reporter)
            for topic, problem in self._problems.items():
                reporter.set_problem(topic, problem)
            self._identity_of(chunk.model).report_to(reporter, partial(self._describe_layout, chunk))

    def record_clear(self, *, is_from_operator: bool) -> None:
        """Records that the server has dropped its chunks. Each model stops sharing, unless its own purge explains the clear.

        A clear names no model, so it may follow an update of the weights of any model.

        An engine clears the server when it pauses, while the other engines may still have revoked blocks. So only the operator's
        clear ends a revocation.
        """
        with self._lock:
            self._was_cleared = True
            for identity in self._identities.values():
                identity.refresh()
                identity.weights.record_reset(includes_store=True, follows_purge=identity.cache.is_revoked)
                if is_from_operator:
                    identity.record_emptied()
                else:
                    identity.refresh()

    def set_problem(self, topic: str, problem: EngineProblem | None) -> None:
        """Reports a problem for all models, also for those whose chunks arrive later."""
        with self._lock:
            self._problems[topic] = problem
            for reporter in self._reporters:
                reporter.set_problem(topic, problem)

    def close(self) -> None:
        """Ends the reports. They have no tokens, so the last one is not worth a wait."""
        with self._lock:
            for reporter in self._reporters:
                reporter.close(timeout_seconds=0)

    def _identity_of(self, model: str) -> EngineIdentity:
        if model not in self._identities:
            weights = copy(self._initial_weights)
            if self._was_cleared:
                weights.record_reset(includes_store=True)
            self._identities[model] = EngineIdentity(weights, {}, model_name=model)
            self._identities[model].attach(self._watcher, partial(self._use_origin, model))
        return self._identities[model]

    def _use_origin(self, model: str, origin: BlockOrigin) -> list[AdapterClient]:
        self._clients[model] = self._client.with_layout(with_origin(chunk_layout(), origin))
        return [self._clients[model]]

    def _describe_layout(self, chunk: ChunkDescription) -> LayoutDescription:
        # The format is in the keys and not in the layout's id, so only this digest distinguishes the registrations.
        digest = digest_of([chunk.model, chunk.kind, chunk.traits])
        format_count = sum(1 for other in self._chunks if (other.model, other.kind) == (chunk.model, chunk.kind))
        # The cluster expects the reporters of one kind to share chunks, which the formats of one server are not meant to.
        kind = chunk.kind if format_count == 1 else f"{chunk.kind}, format {digest[:8]}"
        return EngineLayout(kind, weights=digest), chunk.traits


def _identify() -> Checkpoint:
    raise UnknownWeightsError('LMCache does not report the weights and settings of its engines, and "revision" is not set')
