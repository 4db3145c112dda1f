"""What the connector's scheduler part knows about one request."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ....engine.hints import Hints
from .machines.load_machine import LoadMachine
from .machines.save_machine import SaveMachine
from .request_calls import RequestCalls

if TYPE_CHECKING:
    from vllm.v1.request import Request


@dataclass
class TrackedRequest:
    """A vLLM request, its two state machines, and its calls to the cluster."""

    request: "Request"
    hints: Hints
    adapter: bytes
    """Id of its LoRA adapter."""
    traceparent: str
    load: LoadMachine
    save: SaveMachine = field(default_factory=SaveMachine)
    calls: RequestCalls = field(default_factory=RequestCalls)
    first_token: int = 0
    """The token at which the request's first step started."""
    is_counted: bool = False
    """Whether the tokens of its prompt are counted. A request that is preempted starts again, and counts only once."""

    @property
    def name(self) -> str:
        """vLLM's request id."""
        return self.request.request_id
