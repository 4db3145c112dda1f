"""Accessors for fields in vLLM's requests and tier jobs."""

import inspect
from typing import TYPE_CHECKING, Any

from vllm.v1.request import Request, RequestStatus

from ...engine.hints import Envelope, envelope_of
from ...engine.interface import InterfaceError
from ...patches.entry import exists
from ...patches.table import VLLM_SINCE_0_32

if TYPE_CHECKING:
    from vllm.v1.kv_offload.base import ReqContext
    from vllm.v1.kv_offload.tiering.base import TransferJob


def is_loading(request: Request) -> bool:
    """Returns whether vLLM holds a request back until its load has finished.

    When the wait is over, vLLM has added the loaded pages to its prefix cache, where other requests find them.
    """
    return bool(request.status == RequestStatus.WAITING_FOR_REMOTE_KVS)


def may_get_wrong_hashes(request: Request) -> bool:
    """Returns whether vLLM may cache a request's blocks under other tokens' hashes (INV-SAME).

    Each part of a streamed input replaces the last sampled token. vLLM 0.31 keeps the hash of a block that this token has
    completed, and derives all later hashes from it.
    """
    return bool(request.resumable) and not exists(VLLM_SINCE_0_32)


def omits_last_state(request: Request, hash_tokens: int) -> bool:
    """Returns whether vLLM keeps no state from which a repeated prompt could continue.

    If a prompt ends with a whole block, vLLM 0.31 keeps only the state after its last token, which a repetition has to compute.
    """
    return request.num_tokens % hash_tokens == 0 and not exists(VLLM_SINCE_0_32)


def keep_snapshot(request: Request, tokens: int) -> None:
    """Makes vLLM keep the windows and states that a request has after `tokens` tokens in its prefix cache, for other
    requests.

    By default, vLLM keeps only those at the end of the prompt.
    """
    request.shared_prefix_boundary = tokens


def kept_snapshot(request: Request) -> int:
    """Returns the position set by `keep_snapshot`. Before it asks a connector about a request, vLLM sets that position to
    where the prompt diverges from its prefix cache, or to 0.
    """
    return request.shared_prefix_boundary


def hints_of(request: "Request | ReqContext") -> Envelope | None:
    """Returns a request's hint envelope; `None` if it has none.

    A vLLM HTTP client cannot set the `kv_hints` field, and passes the envelope in `kv_transfer_params`. Dynamo names it
    `kv_hint` there.
    """
    if request.kv_hints:
        return request.kv_hints
    parameters = request.kv_transfer_params or {}
    hints = parameters.get("kv_hints") or parameters.get("kv_hint")
    return envelope_of(hints) if hints else None


def has_remote_prefill(request: Any) -> bool:
    """Returns whether another engine has computed a request's prompt, and holds its blocks for this one to fetch."""
    parameters = request.kv_transfer_params or {}
    return bool(parameters.get("do_remote_prefill"))


def must_skip_store(request: Request) -> bool:
    """Returns whether a request must be computed, for example because its prompt's log probabilities are needed."""
    if hasattr(request, "skip_reading_external_kv"):
        return request.skip_reading_external_kv
    if hasattr(request, "skip_reading_prefix_cache"):
        return request.skip_reading_prefix_cache
    raise InterfaceError("Request has neither skip_reading_external_kv nor skip_reading_prefix_cache")


def claim_chunks(job: "TransferJob") -> bool:
    """Makes vLLM allocate the host memory into which the tier loads `job`'s chunks. Returns whether that succeeded.

    Before 0.36, vLLM has allocated the memory before it submits the job.
    """
    if hasattr(job, "materialize"):
        return job.materialize()
    # In those releases, the chunks are a plain field of the job.
    if "chunk_ids" not in inspect.get_annotations(type(job)):
        raise InterfaceError(f"{type(job).__name__} has neither materialize nor chunk_ids")
    return True
