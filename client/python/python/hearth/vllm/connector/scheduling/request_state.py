"""What the scheduler part of the connector knows about one request."""

from dataclasses import dataclass, field
from itertools import chain, groupby
from typing import TYPE_CHECKING

from ....engine.hints import Hints
from ...lookup import RetryingLookup
from ..plan import LoadMeasurement
from .save_queue import SaveQueue
from .shared_prefill import PrefillTurn

if TYPE_CHECKING:
    from vllm.v1.request import Request


@dataclass
class RequestLookup:
    """The lookup of a request's blocks, starting with block `first`. Each layout has as many lookups as calls are
    needed.
    """

    first: int
    blocks: list[list[RetryingLookup]]
    """The lookups of each worker."""
    states: list[list[RetryingLookup]] = field(default_factory=list)
    """The lookups of the states after each block, for each worker and group of layers with a state."""
    began: float = 0
    planned_steps: int = -1
    """Number of steps of the engine before it; -1 once its duration is recorded."""
    chosen: int | None = None
    """The number of blocks to load, once it is known."""

    def calls(self) -> list[RetryingLookup]:
        """Returns the lookups of all layouts."""
        return list(chain(*self.blocks, *self.states))

    def is_finished(self) -> bool:
        """Returns whether all lookups have results. The following methods need them."""
        return all(lookup.results() is not None for lookup in self.calls())

    def ends(self, dropped_blocks: int) -> list[bool]:
        """Returns for each block that all workers can load whether the request can continue after it, which needs all
        states. The last block has them. `dropped_blocks` at the end of the stored ones cannot be used.
        """
        ends = [True] * (min(map(_prefix, self.blocks)) - dropped_blocks)
        for lookups in self.states:
            stored = chain(*(lookup.finished_results() for lookup in lookups))
            ends = [is_end and is_stored for is_end, is_stored in zip(ends, stored, strict=False)]
        while ends and not ends[-1]:
            ends.pop()
        return ends

    def statuses(self) -> list[str]:
        """Returns the tier of each block of the first worker, or the reason why it was not found."""
        return list(chain(*(lookup.finished_results().statuses for lookup in self.blocks[0])))

    def missing_runs(self) -> list[tuple[int, int]]:
        """Returns the start and the end of each run of blocks that the store is known to lack."""
        runs, first = [], self.first
        for status, alike in groupby(self.statuses()):
            end = first + len(list(alike))
            if status == "not_stored":
                runs.append((first, end))
            first = end
        return runs


@dataclass
class RequestLoad:
    """A load that has not ended in all workers."""

    pages: frozenset[int]
    tier: str
    """The slowest tier that has one of its blocks."""
    compute_block_seconds: float | None
    """The time to compute one of its blocks instead, if it is known."""
    measured: list[LoadMeasurement] = field(default_factory=list)
    """The results of the workers in which it has ended."""


@dataclass
class TrackedRequest:
    """The state of one request."""

    request: "Request"
    hints: Hints
    adapter: bytes
    """Id of its LoRA adapter."""
    traceparent: str
    is_stale: bool = False
    """Whether its pages may depend on earlier weights. It then neither loads nor saves blocks."""
    lookup: RequestLookup | None = None
    cached_lookup: RequestLookup | None = None
    """The lookup of the blocks in the engine's own cache, until those that the store lacks are in `save_queue`."""
    computed: int = 0
    """Tokens in the engine's own cache at the last lookup."""
    deferred_at: float | None = None
    """When its load was first deferred for lack of pages."""
    loaded: int = 0
    """End of the tokens that were loaded."""
    load: RequestLoad | None = None
    has_failed: bool = False
    """Whether a load failed. The request is then computed, even if the store has its blocks."""
    turn: PrefillTurn | None = None
    """Its part in the computation of missing blocks."""
    save_queue: SaveQueue | None = None
    """The blocks to save, once the request runs."""


def _prefix(lookups: list[RetryingLookup]) -> int:
    """Returns the number of consecutive stored blocks, starting with the first one."""
    prefix = 0
    for lookup in lookups:
        results = lookup.finished_results()
        prefix += results.prefix
        if results.prefix < len(results):
            break
    return prefix
