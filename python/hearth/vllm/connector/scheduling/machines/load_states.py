"""The states of `LoadMachine`, in the order in which a request passes through them. Positions count tokens."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from .....engine.device.transfer import SegmentTransfer
from .stored_prompt import StoredPrompt

if TYPE_CHECKING:
    from ...plan import LoadMeasurement


class Choice(NamedTuple):
    """The end of the load that saves the most time, and the lookup on which it rests."""

    found: StoredPrompt
    end: int


@dataclass(frozen=True)
class NotStarted:
    """The request needs a lookup."""


@dataclass(frozen=True)
class LookingUp:
    """It waits for the first round of the lookup of its tokens from `first` on."""

    first: int
    began: float
    step_count: int
    """Number of steps that the engine had planned by then."""


@dataclass(frozen=True)
class LookingUpSnapshots:
    """It waits for the second round, which covers all parts of the snapshots at which its load could end."""

    first_round: LookingUp
    found: StoredPrompt
    own_end: int


@dataclass(frozen=True)
class WaitingForClaim:
    """It waits for the right to compute the missing blocks, or for the engine that computes them."""

    found: StoredPrompt
    own_end: int
    """Where it would continue without a load."""


@dataclass(frozen=True)
class WaitingForOtherLoad:
    """Another request of this engine loads the same blocks, which this one will then find in vLLM's own cache."""

    choice: Choice


@dataclass(frozen=True)
class WaitingForPages:
    """With its load, the engine might lack the pages to compute the prompts of failed loads."""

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
    """The results of the workers in which the load has ended."""
    has_failed: bool = False


@dataclass(frozen=True)
class Loaded:
    """The load has ended in all workers. After a failure, the request keeps the tokens before the first missing one."""

    end: int
    has_failed: bool


@dataclass(frozen=True)
class Computing:
    """It has pages, and needs no load."""


@dataclass(frozen=True)
class Failed:
    """Its load has failed, or one for which it has waited. It loads nothing more, because it would risk a second deadline."""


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
