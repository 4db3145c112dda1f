"""The identity of a running engine, and everything that follows when it changes (INV-SAME).

An adapter observes its engine, and records changes in `weights` and prompts in `cache`. It also knows the format of its blocks.
This module decides when the adapter needs new layouts, registers them, and demotes the blocks of the former ones.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from threading import RLock

from ...client import AdapterClient
from ..reports.causes import EngineProblem
from ..reports.layouts import EngineLayout, model_tag_of
from ..reports.reporter import EngineReporter
from ..weights import digest_of
from .origin import BlockOrigin
from .own_cache import OwnCache
from .used_blocks import UsedBlocks
from .weight_versions import WeightVersions

UseOrigin = Callable[[BlockOrigin], list[AdapterClient]]
"""Makes an adapter transfer the blocks of an origin from now on. Returns a client for each kind of these blocks."""
LayoutDescription = tuple[EngineLayout, Mapping[str, str]]
"""The keys of an adapter for the router, and the traits of its blocks apart from their origin."""
DescribeLayout = Callable[[], LayoutDescription | None]
"""Describes the current layout of an adapter. Returns `None` until the adapter knows the format of its blocks."""


class EngineIdentity:
    """The origin of the blocks that an engine loads and saves.

    The origin changes only within `refresh`, so an adapter chooses the moments and the threads at which it is called back.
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
        self.cache = OwnCache()
        self.used_blocks = UsedBlocks()
        self.origin: BlockOrigin | None = None
        """The result of the last `refresh`."""
        self.lock = RLock()
        """Held during all callbacks of `refresh`. An adapter with several threads also holds it to use the attributes."""
        self._further_weights = further_weights
        self._all_weights = [weights, *further_weights.values()]
        self._on_stale = on_stale
        self._use_origin: UseOrigin = lambda _: []
        self._clients: list[AdapterClient] = []
        self._reporters: dict[EngineReporter, DescribeLayout] = {}
        # The values from which `origin` was derived. They make `refresh` cheap enough for every request.
        self._inputs: object = None

    def attach(self, use_origin: UseOrigin) -> None:
        """Begins to serve an adapter, in place of any earlier one and its reporters."""
        with self.lock:
            self._use_origin = use_origin
            self._reporters = {}
            self.rebuild()
            self.refresh()

    def report_to(self, reporter: EngineReporter, describe: DescribeLayout) -> None:
        """Passes the current and all later layouts to a reporter, and the reasons why the engine does not share."""
        with self.lock:
            self._reporters[reporter] = describe
            for weights in self._all_weights:
                weights.report_identification(reporter)
            self._register()

    @property
    def problem(self) -> EngineProblem | None:
        """Why no other engine shares blocks of the current weights; `None` if others can."""
        return next((weights.problem for weights in self._all_weights if weights.problem), None)

    def traits(self) -> dict[str, str]:
        """Returns the properties that identify the current weights."""
        traits = {"weights": self.weights.id, "other files of the model": self.weights.other_files}
        for name, weights in self._further_weights.items():
            traits[name] = digest_of([weights.id, weights.other_files])
        return traits | self.changed_settings

    def refresh(self) -> BlockOrigin | None:
        """Applies what has become known since the last call, and returns the origin. Never waits.

        The engine must neither load nor save while the result is `None`, which it is until its first weights are identified.
        """
        with self.lock:
            for weights in self._all_weights:
                if not weights.poll_identity():
                    return None
            inputs = (self.weights.id, dict(self.changed_settings))
            if inputs != self._inputs:
                self._inputs = inputs
                self._switch_to(BlockOrigin(digest_of(self.traits())))
            return self.origin

    @contextmanager
    def changing(self) -> Iterator[None]:
        """A context in which an adapter updates `weights` or `changed_settings`. If they differ then, the cache is stale."""
        former_traits = self.traits()
        yield
        with self.lock:
            if self.traits() != former_traits:
                self.make_cache_stale()
            self.refresh()

    def make_cache_stale(self) -> None:
        """Makes everything stale that the engine has computed so far."""
        self.cache.make_stale()
        self._on_stale()

    def rebuild(self) -> None:
        """Builds and registers the layouts of the current origin. An adapter calls this when it has learnt more of its format."""
        with self.lock:
            if self.origin:
                self._clients = self._use_origin(self.origin)
            self._register()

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
                    layout, model_tag=model_tag_of(self.origin.model).hex(), weights=layout.weights or self.weights.id
                )
                reporter.set_layout(layout, {**traits, **self.traits()})
