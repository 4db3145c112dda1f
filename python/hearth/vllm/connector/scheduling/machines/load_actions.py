"""What `LoadMachine` asks its caller to do, and the results that it receives. Positions count tokens."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from .stored_prompt import StoredPrompt


class Need(NamedTuple):
    """The tokens that a request is missing when vLLM asks about it, from `first` to `last`."""

    first: int
    last: int
    may_claim: bool
    """Only an engine that will save the blocks may claim them, because other engines then wait for it."""


@dataclass(frozen=True)
class StartLookup:
    """Look up the tokens in the `Need`, and call `record_lookup`."""


@dataclass(frozen=True)
class StartSecondRound:
    """Look up all snapshot parts at `ends`, and call `record_lookup`."""

    ends: Sequence[int]


@dataclass(frozen=True)
class PollLookup:
    """Call `record_lookup` for the running lookup."""


@dataclass(frozen=True)
class Claim:
    """Claim the blocks from `stored_end` to `last` unless that has happened, and call `record_claim`."""

    stored_end: int
    loadable_end: int
    """The request can load the tokens before this position."""
    last: int


@dataclass(frozen=True)
class CheckObstacles:
    """Find out whether a load up to `end` has to wait, and call `record_obstacles`."""

    end: int


@dataclass(frozen=True)
class ReportMatch:
    """Report to vLLM how many tokens to load, or `None` to make it ask again in a later step."""

    tokens: int | None


Action = StartLookup | StartSecondRound | PollLookup | Claim | CheckObstacles | ReportMatch
WAIT = ReportMatch(None)
COMPUTE = ReportMatch(0)


class LookupResult(NamedTuple):
    """How much of a prompt is stored, and where the request would continue without a load."""

    found: StoredPrompt
    own_end: int


class ClaimResult(NamedTuple):
    """What other engines have stored by the time at which a request may start."""

    stored_end: int
    snapshot_end: int
    """The position of the claimed snapshot if it is stored, and otherwise 0."""
    load_by: float
    """A claim sees only the first part of a block. The others may never arrive, so lookups are repeated only until this time."""
