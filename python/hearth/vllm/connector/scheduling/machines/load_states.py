"""The `LoadMachine` states, in the order in which a request passes through them. Positions count tokens."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from .....engine.device.transfer import SegmentTransfer
from .stored_prompt import StoredPrompt

if TYPE_CHECKING:
    from ...plan import LoadMeasurement


class Choice(NamedTuple):
    """The load end that saves the most time, and the lookup on which it is based."""

    found: StoredPrompt
    end: int


@dataclass(frozen=True)
class NotStarted:
    """The request needs a lookup."""


@dataclass(frozen=True)
class LookingUp:
    """The request waits for the first lookup round, which covers its tokens from `first` on."""

    first: int
    began: float
    step_count: int
    """Number of steps that the engine had planned by then."""


@dataclass(frozen=True)
class LookingUpSnapshots:
    """The request waits for the second lookup round, which covers all parts of the snapshots at which its load could end."""

    first_round: LookingUp
    found: StoredPrompt
    own_end: int


@dataclass(frozen=True)
class WaitingForClaim:
    """The request waits for the right to compute the missing blocks, or for the engine that computes them."""

    found: StoredPrompt
    own_end: int
    """Where it would continue without a load."""


@dataclass(frozen=True)
class WaitingForOtherLoad:
    """Another request in this engine is loading the same blocks, which this request will then find in vLLM's prefix cache."""

    choice: Choice


@dataclass(frozen=True)
class WaitingForPages:
    """The request waits for pages: with its load, the engine might not have enough to compute the prompts whose loads fail."""

    choice: Choice


@dataclass(frozen=True)
class Decided:
    """vLLM knows how many tokens to load. It asks again in each step until it has pages for the request."""

    choice: Choice


@dataclass
class Loading:
    """The workers load the tokens from `first` to `end`."""

    first: int
    end: int
    transfers: list[SegmentTransfer]
    tier: str
    """The slowest tier that has one of the blocks."""
    compute_seconds: float | None
    """The time to compute the tokens instead, if it is known."""
    measured: list["LoadMeasurement"] = field(default_factory=list)
    """Results from the workers in which the load has finished."""
    has_failed: bool = False


@dataclass(frozen=True)
class Loaded:
    """The load has finished in all workers. After a failure, the request keeps the tokens before the first missing one."""

    end: int
    has_failed: bool


@dataclass(frozen=True)
class Computing:
    """The request has pages, and needs no load."""


@dataclass(frozen=True)
class Failed:
    """The request's load has failed, or a load that it waited for. It loads nothing more, because it could miss a second
    deadline.
    """


LoadState = (
    NotStarted
    | LookingUp
    | LookingUpSnapshots
    | WaitingForClaim
    | WaitingForOtherLoad
    | WaitingForPages
    | Decided
    | Loading
    | Loaded
    | Computing
    | Failed
)
