"""Jobs that look up, load or store pages across several pools, and their per-page results."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ... import Job
from ...client import AdapterClient, key_batches
from ..control_calls import cutoff
from .host_pool import PagePool, key_of

PageHashes = Mapping[str, list[str]]
"""SGLang's page hashes, by pool name."""
PageMemory = Mapping[str, Sequence[Any]]
"""The block buffers for a set of pages, page by page, by pool name."""
PageResults = dict[str, list[bool]]
"""Whether each page was found or transferred completely, by the name of its pool."""
PageFailures = dict[str, list[str | None]]
"""By pool name and then per page: a failed block's status, such as `not_stored`, or `None`."""


@dataclass(frozen=True)
class BlockBatch:
    """The work of one job: the same block, such as K or V, of consecutive pages in one pool."""

    pool_name: str
    client: AdapterClient
    page_keys: list[bytes]
    first_page: int
    """The first page's position in SGLang's call."""
    block_positions: slice
    """Positions of the blocks in the pool's `PageMemory`."""


def run_jobs(
    pools: Mapping[str, PagePool], pages: PageHashes, submit: Callable[[BlockBatch], Job], *, is_save: bool = False
) -> PageFailures:
    """Looks up, loads or stores pages, and waits for the results. `submit` starts the job for one batch of blocks.

    An engine control call cancels the jobs early. `is_save` is whether they belong to a save, which gets more time then.
    """
    if cutoff.has_passed(is_save=is_save):
        return {name: ["deadline"] * len(hashes) for name, hashes in pages.items()}

    jobs: dict[Job, BlockBatch] = {}
    try:
        for name, hashes in pages.items():
            for batch in _block_batches(name, pools[name], hashes):
                job = submit(batch)
                jobs[job] = batch
    except BaseException:
        # Running jobs must not write to pages that SGLang reuses after the exception.
        for job in jobs:
            job.cancel()
        raise

    # A page succeeds unless one of its blocks fails. A pool that owns no memory has no blocks.
    failures: PageFailures = {name: [None] * len(hashes) for name, hashes in pages.items()}
    for job, batch in jobs.items():
        cutoff.wait_or_cancel(job, is_save=is_save)
        results = job.result()
        for page, (has_succeeded, status) in enumerate(zip(results, results.statuses, strict=True), batch.first_page):
            if not has_succeeded:
                failures[batch.pool_name][page] = status
    return failures


def successes(failures: PageFailures) -> PageResults:
    """Returns whether each page has succeeded."""
    return {name: [failure is None for failure in pool_failures] for name, pool_failures in failures.items()}


def _block_batches(pool_name: str, pool: PagePool, hashes: list[str]) -> Iterator[BlockBatch]:
    """Divides the blocks for the pages in `hashes` into batches that each fit into one client call.

    Each block in a page, such as K or V, has its own client, so a batch holds the same block from consecutive pages.
    """
    keys = [key_of(page_hash) for page_hash in hashes]
    for page_range in key_batches(len(keys)):
        for block, client in enumerate(pool.clients):
            # The buffers are listed page by page, so those of this block are `pool.blocks` apart.
            positions = slice(page_range.start * pool.blocks + block, page_range.stop * pool.blocks, pool.blocks)
            yield BlockBatch(pool_name, client, keys[page_range], page_range.start, positions)
