"""A running engine's identity: its weights and its purge epoch, and what follows when they change (INV-SAME, INV-REVOKE).

An adapter observes its engine, and records changes in `weights` and prompts in `cache`. It also knows its block format. This
module decides when the adapter needs new layouts, registers them, and demotes blocks stored under the old layouts.
"""

import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from threading import RLock

from ...client import AdapterClient
from ..reports.causes import EngineProblem
from ..reports.layouts import EngineLayout, model_tag_of
from ..reports.reporter import EngineReporter
from ..weights import digest_of
from .checksums import Checksums
from .engine_cache import EngineCache
from .epochs import Epochs, EpochWatcher
from .origin import BlockOrigin
from .used_blocks import UsedBlocks
from .weight_versions import WeightVersions

log = logging.getLogger("hearth")

NO_EPOCHS = EngineProblem("off", "no node has sent it the purge epochs", "look for Hearth's warnings in the engine's log")
FOREIGN_BLOCKS = EngineProblem(
    "sharing",
    "it saves no prompt that it has received from another engine or may find in another store, whose weights are unknown",
    "use no other store and no separate encoder; start decode engines with --role decode, and without --host-memory",
)

UseOrigin = Callable[[BlockOrigin], list[AdapterClient]]
"""Switches an adapter to an origin's blocks. Returns one client per block kind."""
LayoutDescription = tuple[EngineLayout, Mapping[str, str]]
"""An adapter's key description for the router, and its block traits apart from the origin."""
DescribeLayout = Callable[[], LayoutDescription | None]
"""Describes an adapter's current layout. Returns `None` until the adapter knows its block format."""


class EngineIdentity:
    """The origin of the blocks that an engine loads and saves.

    The origin changes only within `refresh`, so an adapter chooses when and on which thread it is called back.
    """

    def __init__(
        self,
        weights: WeightVersions,
        further_weights: Mapping[str, WeightVersions],
        on_stale: Callable[[], None] = lambda: None,
    ) -> None:
        """`further_weights` never change, such as those of a draft model. `on_stale` is called when all running requests have
        become stale.
        """
        self.weights = weights
        self.changed_settings: dict[str, str] = {}
        """The traits that the engine has changed since its start."""
        self.cache = EngineCache()
        self.used_blocks = UsedBlocks()
        self.origin: BlockOrigin | None = None
        """The result of the last `refresh`."""
        self.lock = RLock()
        """Held during all callbacks of `refresh`. An adapter with several threads also holds it to use the attributes."""
        self._further_weights = further_weights
        self._all_weights = [weights, *further_weights.values()]
        self._on_stale = on_stale
        self._has_checksums = False
        self._watcher: EpochWatcher | None = None
        # The epochs that `refresh` has applied. The watcher may have later ones.
        self._epochs: Epochs | None = None
        self._use_origin: UseOrigin = lambda _: []
        self._clients: list[AdapterClient] = []
        self._reporters: dict[EngineReporter, DescribeLayout] = {}
        # The values from which `origin` was derived. They make `refresh` cheap enough for every request.
        self._inputs: object = None

    def attach(self, watcher: EpochWatcher, use_origin: UseOrigin) -> None:
        """Attaches an adapter, replacing any earlier adapter and its reporters."""
        with self.lock:
            self._watcher = watcher
            self._use_origin = use_origin
            self._reporters = {}
            self.rebuild()
            self.refresh()

    def report_to(self, reporter: EngineReporter, describe: DescribeLayout) -> None:
        """Passes the current and all later layouts to a reporter, and the reasons why the engine does not share."""
        with self.lock:
            self._reporters[reporter] = describe
            reporter.read_cache_epoch = self._cache_epoch
            if self._watcher:
                reporter.set_problem("epochs", NO_EPOCHS)
                self._watcher.first_answer.add_done_callback(lambda _: reporter.set_problem("epochs", None))
            for weights in self._all_weights:
                weights.report_identification(reporter)
            self._register()

    @property
    def problem(self) -> EngineProblem | None:
        """Why no other engine shares blocks of the current weights; `None` if others can."""
        return next((weights.problem for weights in self._all_weights if weights.problem), None)

    def record_foreign_blocks(self, first_blocks: Collection[bytes] = ()) -> None:
        """Records that another connector may deliver blocks of a prompt, which must therefore not be saved.

        Such blocks have no origin. Their sender may have other weights, as in a rolling restart, or revoked blocks.
        """
        self.cache.foreign.add(first_blocks, has_media=False)
        self._report_foreign_blocks()

    def has_foreign_blocks(self, first_blocks: Collection[bytes]) -> bool:
        """Returns whether a prompt starts like one passed to `record_foreign_blocks`, so that it must not be saved."""
        return self.cache.foreign.may_supply(first_blocks, is_cached=True, has_media=False)

    def traits(self) -> dict[str, str]:
        """Returns the properties that identify the current weights."""
        traits = {"weights": self.weights.id, "other files of the model": self.weights.other_files}
        for name, weights in self._further_weights.items():
            traits[name] = digest_of([weights.id, weights.other_files])
        return traits | self.changed_settings

    def refresh(self) -> BlockOrigin | None:
        """Applies what has become known since the last call, and returns the origin. Never waits.

        The engine must neither load nor save while the result is `None`, which is the case until its first weights are
        identified and a node has responded. A late call is harmless, because nodes refuse the keys from earlier epochs.
        """
        with self.lock:
            for weights in self._all_weights:
                if not weights.poll_identity():
                    return None
            epochs = self._latest_epochs()
            if epochs is None:
                return None
            if epochs is not self._epochs:
                self._apply_epochs(epochs)
            inputs = ([weights.id for weights in self._all_weights], dict(self.changed_settings), epochs)
            if inputs != self._inputs:
                self._inputs = inputs
                model = self._model()
                self._switch_to(BlockOrigin(model, digest_of(self.traits()), epochs.of(model)))
            return self.origin

    @contextmanager
    def changing(self) -> Iterator[None]:
        """A context in which an adapter updates `weights` or `changed_settings`. If they have changed on exit, the cache
        becomes stale.
        """
        # A late digest of the first checkpoint would otherwise count as a change.
        self.refresh()
        former_traits = self.traits()
        yield
        with self.lock:
            if self.traits() != former_traits:
                self.make_cache_stale()
            self.refresh()

    def record_checksums(self, current: Checksums | None, loaded: Checksums | None) -> None:
        """Applies the parameter checksums; see `WeightVersions.record_checksums`. `current` is `None` after a failure."""
        with self.lock:
            if current is None:
                with self.changing():
                    self.weights.record_change("the checksum of the parameters cannot be computed")
                return
            if not self._has_checksums:
                self._has_checksums = True
                # The checksums include a draft model, whose id may be only a `revision`.
                for weights in self._further_weights.values():
                    weights.record_checksums(current, current)
            if self.weights.record_checksums(current, loaded):
                self.make_cache_stale()
            self.refresh()

    def make_cache_stale(self) -> None:
        """Marks everything that the engine has computed so far as stale."""
        self.cache.make_stale()
        self._on_stale()

    def record_emptied(self) -> None:
        """Records that the engine has dropped all blocks, including those of its running requests."""
        with self.lock:
            # A purge that was applied later would make the blocks of the next requests stale.
            self.refresh()
            self.cache.remove_blocks()
            self._report_foreign_blocks()

    def rebuild(self) -> None:
        """Builds and registers the current origin's layouts. An adapter calls this when it has learnt more about its format."""
        with self.lock:
            if self.origin:
                self._clients = self._use_origin(self.origin)
            self._register()

    def _report_foreign_blocks(self) -> None:
        for reporter in self._reporters:
            reporter.set_problem("other connectors", FOREIGN_BLOCKS if self.cache.foreign.has_blocks else None)

    def _model(self) -> str:
        # Purge epochs are stored under this digest, so its input must keep the empty first element.
        return digest_of(["", self.weights.family])

    def _latest_epochs(self) -> Epochs | None:
        return self._watcher.current if self._watcher else None

    def _has_new_purge(self, epochs: Epochs) -> bool:
        """Returns whether `epochs` show a purge of this model that `refresh` has not applied."""
        model = self.origin.model if self.origin else self._model()
        if self._epochs and self._epochs.cluster_formed_at_ms == epochs.cluster_formed_at_ms:
            return epochs.of(model) != self._epochs.of(model)
        # The first epochs from a cluster cannot be compared with earlier ones.
        return epochs.purged_at(model) >= self.cache.emptied_at

    def _apply_epochs(self, epochs: Epochs) -> None:
        # Even a cache that was emptied after the purge is stale, because a node that lagged may have served revoked blocks.
        if self._has_new_purge(epochs):
            self.make_cache_stale()
            if not self.cache.is_empty:
                self.cache.is_revoked = True
                log.warning("the model was purged, but this engine keeps using its prefix caches until they are emptied")
            # The blocks are being erased, and need no demotion.
            self.used_blocks = UsedBlocks()
        self._epochs = epochs

    def _cache_epoch(self) -> int:
        """Returns the latest epoch, or 0 if the engine's caches may have revoked blocks. The reporting thread calls this.

        An idle engine does not call `refresh`, so this also considers a purge that is not applied yet.
        """
        with self.lock:
            epochs = self._latest_epochs()
            if epochs is None or self.cache.is_revoked:
                return 0
            if not self.cache.is_empty and self._has_new_purge(epochs):
                return 0
            return epochs.latest

    def _switch_to(self, origin: BlockOrigin) -> None:
        if origin == self.origin:
            return
        if self._clients:
            self.used_blocks.demote(self._clients)
        self.origin = origin
        self.rebuild()

    def _register(self) -> None:
        for reporter, describe in self._reporters.items():
            reporter.set_problem("weights", self.problem)
            if self.origin and (description := describe()):
                layout, traits = description
                layout = replace(
                    layout,
                    model_tag=model_tag_of(self.origin.model).hex(),
                    epoch=self.origin.epoch,
                    weights=self.weights.id,
                )
                reporter.set_layout(layout, {**traits, **self.traits()})
