"""The tested SGLang releases, and accessors for data that SGLang 0.5 and 1.0 expose differently."""

from dataclasses import dataclass
from functools import cache
from typing import Any, Self

import sglang
from sglang.srt.mem_cache import hicache_storage
from sglang.srt.runtime_context import get_context

from ..engine.interface import UnsupportedError
from ..engine.reports.compatibility import report_untested
from ..patches.entry import exists
from ..patches.table import SGLANG_0_5

TESTED = ("0.5.21", "1.0.1")
"""The releases that the tests pin."""


def check_release() -> None:
    """Logs a warning if this SGLang release is untested."""
    report_untested("SGLang", sglang.__version__, TESTED)


@cache
def is_before_1_0() -> bool:
    """Returns whether the installed release is in the 0.5 series. A nightly build's version does not show that."""
    return exists(SGLANG_0_5)


@dataclass(frozen=True)
class RankRole:
    """How one rank's pages relate to the other tensor parallel ranks' pages."""

    is_replicated: bool
    """Whether all ranks have the same keys and values."""
    is_writer: bool
    """Whether SGLang saves the pages of this rank."""
    dcp_rank: int
    """The rank in context parallel decoding."""

    @classmethod
    def of_config(cls, config: Any) -> Self:
        """Reads the role from a `HiCacheStorageConfig`.

        Raises:
            UnsupportedError: The configuration does not specify which tokens in a page this rank has.
        """
        if not is_before_1_0():
            return cls(config.is_rank_replicated, config.is_storage_writer, config.dcp_rank)
        if get_context().resolved_server_args_dict()["dcp_size"] > 1:
            raise UnsupportedError("Hearth does not support --dcp-size with SGLang 0.5", "upgrade SGLang")
        return cls(config.is_mla_model, not config.is_mla_model or config.tp_rank == 0, dcp_rank=0)


def page_positions(host_pool: Any) -> int:
    """Returns how many host pool positions a stored page covers."""
    return int(host_pool.page_size if is_before_1_0() else hicache_storage.l3_page_span(host_pool))


def format_tag(host_pool: Any) -> str | None:
    """Returns SGLang's format name for a host pool. In 0.5, the pool's class and the variables determine the format."""
    return None if is_before_1_0() else host_pool.storage_format_tag


def has_unkeyed_input(batch: Any) -> bool:
    """Returns whether a `ScheduleBatch` computes pages from an input that their hashes do not identify (INV-SAME).

    SGLang 0.5 hashes only tokens. It replaces an image, audio or video by a token with 30 bits of the item's hash, so two of
    40,000 items probably collide, and a caller can choose that hash with `mm_hashes`. It also caches pages from a request
    with overridden embeddings under the plain tokens. A backend cannot distinguish these pages from others.
    """
    if not is_before_1_0() or batch.forward_mode.is_decode():
        return False
    return any(each.multimodal_inputs is not None or each.positional_embed_overrides is not None for each in batch.reqs)


def is_paused(scheduler: Any) -> bool:
    """Returns whether a control call has paused the scheduler."""
    return bool(scheduler._engine_paused if is_before_1_0() else scheduler.pause_state.paused)


def abandon_prefetch(tree: Any, request: Any) -> None:
    """Cancels a request's lookup and load in HiCache's tree. The request stays in the queue."""
    if is_before_1_0():
        tree.release_aborted_request(request)
    else:
        tree._abandon_attempt(request)


def has_hicache_transfers(tree: Any) -> bool:
    """Returns whether HiCache's tree has a transfer that would make SGLang refuse a flush."""
    if not is_before_1_0():
        return bool(tree.transfers_in_flight())
    if tree.buffer_pipeline is not None and not tree.buffer_pipeline.is_idle():
        return True
    return bool(tree.ongoing_write_through or tree.ongoing_load_back or tree.ongoing_prefetch or tree.ongoing_backup)
