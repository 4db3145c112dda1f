"""One rank's segments in Hearth: their keys, their layout, and the threads that transfer them (docs/internals/adapters.md).

A segment holds a fixed number of SGLang pages under the last page's hash, and has one part for each rank with distinct pages.
"""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from itertools import count

import sglang
import torch

from ... import Job
from ...client import AdapterClient, key_batches
from ...engine.device.reserve import ReservedTransport, take_reserved
from ...engine.device.transfer import SEGMENT_CACHE, SegmentTransfer, WorkerPart
from ...engine.device.worker_transfers import StagingSizes, WorkerTransfers
from ...engine.identity.epochs import EpochWatcher
from ...engine.identity.identity import LayoutDescription
from ...engine.identity.origin import BlockOrigin, with_origin
from ...engine.interface import Guard
from ...engine.reports.causes import LostSaves
from ...engine.reports.compatibility import format_traits
from ...engine.reports.layouts import EngineLayout, KeySeries, PrefixHashing
from ...engine.reports.problem_reporter import ProblemReporter
from ...engine.reports.reporter import EngineReporter
from ...engine.segments import count_segment_blocks
from ...engine.traces import new_traceparent
from ...engine.weights import digest_of
from ...layout import Layout
from ..hicache.host_pool import key_of
from ..layout import argument_traits
from ..releases import check_release
from ..reports import PROMPT_END, record_causes, start_reports
from ..settings import LinkerSettings
from ..weights.changes import WeightChanges
from .device_pool import DevicePool
from .loader import RankLoads
from .saver import WAIT_SECONDS_MAX, RankSaves, completed_save

RecordEvents = Callable[[], list[torch.Event]]
"""Returns device events (`torch.Event`) that pass when the work that the engine has queued so far is done."""


class SegmentStore:
    """Looks up, loads and saves segments. All methods are for the scheduler's thread, and none waits for a node."""

    def __init__(
        self,
        pool: DevicePool,
        weights: WeightChanges,
        settings: LinkerSettings,
        guard: Guard,
        problems: ProblemReporter,
        resources: ExitStack,
    ) -> None:
        """Opens the transport, and allocates the staging memory. Closing `resources` stops all threads and closes the
        connections.

        Raises:
            ConfigError: A page is too large, or the staging memory is too small.
        """
        self._pool = pool
        self._problems = problems
        self._weights = weights
        self._identity = weights.identity
        self._settings = settings
        self._segment_pages = count_segment_blocks(pool.page_tokens, pool.pages.block_bytes, settings.segment_tokens)
        self._segment_bytes = self._segment_pages * pool.pages.block_bytes
        self._traits = {
            "revision": settings.revision,
            "SGLang": sglang.__version__,
            "type of the cache": pool.dtype,
            "tokens of a page": str(pool.page_tokens),
            "pages of a segment": str(self._segment_pages),
            "arrangement": f"linker, digest {digest_of(pool.arrangement)}",
            "tensor parallel ranks": "any" if pool.is_latent else f"{pool.rank_count} with {pool.part_count} parts",
            **argument_traits(settings),
        }
        self._transfer_numbers = count()
        self._start_transfers(resources)
        self._lookups = resources.enter_context(ThreadPoolExecutor(1, "hearth-lookups"))
        self._identity.attach(EpochWatcher(self._transfers.load_client), self._use_origin)
        self._reporter: EngineReporter | None = None
        # Every rank has a linker, but the cluster must see the engine and its tokens only once.
        if pool.rank == 0:
            check_release()
            self._reporter = start_reports(self._transfers.load_client, settings, guard)
            resources.callback(self._reporter.close)
            self._reporter.cache_tokens = (pool.page_count - 1) * pool.page_tokens
            self._identity.report_to(self._reporter, self._describe_layout)
        self._transfers.report_problems(self._problems)

    @property
    def is_unavailable(self) -> bool:
        """Whether no node can be reached, so that a save would fail."""
        return self._transfers.save_client.is_unavailable

    def lookup(self, request_id: str, hashes: list[str], tokens_before: int) -> Future[list[int]] | None:
        """Starts looking up the segments that end in the pages `hashes`, which follow `tokens_before` prompt tokens.

        The future's result lists every page count that this rank can load: one for each stored segment before the first
        missing one. Returns `None` if no segment ends in these pages, or while the weights are being updated.
        """
        pages_before = tokens_before // self._pool.page_tokens
        ends = self._segment_ends(pages_before, len(hashes))
        if not ends:
            return None
        if not self._may_transfer():
            record_causes(request_id, [("not_allowed", PROMPT_END)])
            return None

        keys = _segment_keys(hashes, ends)
        # Each rank looks up only its own part, because SGLang combines the results of all ranks.
        client = self._for_own_part(self._transfers.load_client)
        timeout_ms = self._settings.lookup_timeout_ms
        jobs = [client.submit_lookup(keys[batch], deadline_ms=timeout_ms) for batch in key_batches(len(keys))]
        # The request does not wait for a slow lookup, and may finish before it.
        record_causes(request_id, [("late_or_failed", PROMPT_END)])
        # All lookups have the same timeout, so one thread can wait for them in their order.
        return self._lookups.submit(self._stored_ends, request_id, jobs, ends, pages_before)

    def load(self, hashes: list[str], slots: torch.Tensor, record_events: RecordEvents) -> Future[bool] | None:
        """Starts loading the pages `hashes`, the last of which ends a segment. Returns `None` while the weights are being
        updated.

        `slots` are the pages' token positions in the device pool. The future's result is whether all pages have arrived.
        """
        if not self._may_transfer():
            return None

        # The load ends with a segment, but may start within one, whose first pages the engine already has. These get the
        # number 0, which no load writes.
        skipped_pages = -len(hashes) % self._segment_pages
        keys = _segment_keys(hashes, self._segment_ends(skipped_pages, len(hashes)))
        pages = torch.nn.functional.pad(self._pages_of(slots), (skipped_pages, 0))
        transfer = replace(self._transfer_of(keys, pages), is_shared=self._pool.part.writers > 1)

        # If the earlier loads have taken another path, this logs it and updates the report for `hearth doctor`.
        self._transfers.transport.report_changes()
        client = self._for_own_part(self._transfers.load_client).with_trace(new_traceparent())
        return self._loads.submit(transfer, client, record_events())

    def save(self, hashes: list[str], prompt_slots: torch.Tensor, record_events: RecordEvents) -> Future[bool]:
        """Starts saving this rank's share of the segments that end in the pages `hashes`.

        `prompt_slots` are the device pool positions for all prompt tokens up to the end of these pages. The future's result
        is whether the segments were copied to staging memory. It is immediately false while the pages may depend on earlier
        weights.
        """
        if not self._may_transfer(is_save=True):
            return completed_save(is_saved=False)

        pages_before = len(prompt_slots) // self._pool.page_tokens - len(hashes)
        keys = _segment_keys(hashes, self._segment_ends(pages_before, len(hashes)))
        depth = pages_before // self._segment_pages
        part = self._pool.part
        if self._identity.problem:
            # Each rank then has its own random id for the weights, and cannot load what another rank has stored. So each
            # writes all segments, instead of writing round-robin.
            part = WorkerPart(part.index)
        # No segment ends in these pages, or other ranks write them all. Success keeps SGLang from offering the pages again.
        if not part.own_positions(depth, len(keys)):
            return completed_save(is_saved=True)

        # The first segment may start in earlier tree nodes.
        segment_tokens = self._segment_pages * self._pool.page_tokens
        first_token = depth * segment_tokens
        end_token = first_token + len(keys) * segment_tokens
        pages = self._pages_of(prompt_slots[first_token:end_token])
        transfer = self._transfer_of(keys, pages, depth)
        client = self._for_own_part(self._transfers.save_client).with_trace(new_traceparent())
        return self._saves.submit(transfer, part, client, record_events())

    def stop_loads(self) -> None:
        """Cancels all loads, and waits until none writes to its pages any more. That does not depend on the store."""
        self._loads.stop_all()

    def _start_transfers(self, resources: ExitStack) -> None:
        """Opens the transport, and starts the loader and the saver."""
        settings = self._settings
        cache = self._pool.pages
        sizes = StagingSizes.of_parts(settings, [self._segment_bytes])
        # Without the plugin, the memory comes from the share beyond `--mem-fraction-static`.
        reserved = take_reserved(settings) or ReservedTransport(cache.device, settings)
        transport = reserved.release()
        resources.callback(transport.close)
        transport.register([(cache, self._segment_pages)], self._pool.page_count)

        self._transfers = WorkerTransfers(transport, {SEGMENT_CACHE: cache}, sizes, settings)
        # Engine shutdown waits only briefly for puts that are still running.
        resources.callback(self._transfers.close, WAIT_SECONDS_MAX)
        self._loads = RankLoads(self._transfers.loader)
        lost_saves = LostSaves(self._problems.set_problem)
        self._saves = RankSaves(self._transfers.saver, cache.device, lost_saves, self._weights.nan_check)
        resources.callback(self._saves.close)

    def _stored_ends(self, request_id: str, jobs: list[Job], ends: range, pages_before: int) -> list[int]:
        """Waits for consecutive segment lookups, and returns the `ends` of the segments before the first missing one.

        This runs on the lookup thread.
        """
        stored_count = 0
        has_failed = False
        for job in jobs:
            results = job.result()
            stored_count += results.prefix
            if results.prefix < len(results):
                has_failed = results.statuses[results.prefix] != "not_stored"
                break
        stored_ends = list(ends[:stored_count])
        if not has_failed:
            stored_pages = pages_before + max(stored_ends, default=0)
            record_causes(request_id, [("late_or_failed", stored_pages * self._pool.page_tokens)])
        return stored_ends

    def _segment_ends(self, pages_before: int, page_count: int) -> range:
        """Returns where segments end within `page_count` pages that follow `pages_before` prompt pages.

        Each end counts pages from the first of the `page_count` pages. With 4 pages in a segment, 6 pages before and 7 pages, the
        ends are 2 and 6.
        """
        first_end = self._segment_pages - pages_before % self._segment_pages
        return range(first_end, page_count + 1, self._segment_pages)

    def _pages_of(self, slots: torch.Tensor) -> torch.Tensor:
        """Converts token positions in the device pool to page numbers."""
        first_slots = slots[:: self._pool.page_tokens]
        return first_slots // self._pool.page_tokens

    def _transfer_of(self, keys: list[bytes], pages: torch.Tensor, depth: int = 0) -> SegmentTransfer:
        """Returns the transfer of the segments `keys` from or to `pages`. `depth` is the first segment's position in its prompt.

        The page numbers are on the device, and are copied to the host asynchronously. So the caller must call `record_events`
        after this method, and the transfer must wait for the resulting device events before it reads the numbers.
        """
        # The keys are remembered, so that their blocks can be demoted after a change of the weights.
        self._identity.used_blocks.add(keys)
        # The scheduler's thread does not wait for this copy.
        on_host = pages.to("cpu", non_blocking=True).numpy()
        # SGLang does not name the request of a transfer.
        name = f"transfer {next(self._transfer_numbers)}"
        return SegmentTransfer(name, keys, [on_host], self._segment_pages, depth)

    def _for_own_part(self, client: AdapterClient) -> AdapterClient:
        """Returns a client for this rank's segment part under the current weights."""
        return client.with_layout(self._layout).with_parts(self._pool.part_count, self._pool.part.index)

    def _may_transfer(self, *, is_save: bool = False) -> bool:
        """Returns whether pages may be loaded now, or saved if `is_save`. The layout may change in this call."""
        self._transfers.report_problems(self._problems)
        return self._weights.may_transfer(is_save=is_save)

    def _use_origin(self, origin: BlockOrigin) -> list[AdapterClient]:
        """Makes later lookups and transfers concern the segments of `origin`, and returns the client for this rank's part."""
        pool = self._pool
        segment_tokens = self._segment_pages * pool.page_tokens
        layout = Layout(
            model="SGLang",
            revision=self._settings.revision,
            dtype=pool.dtype,
            block_tokens=segment_tokens,
            tensor_parallel=(0, pool.part_count),
            shape=(self._segment_bytes,),
            page_order=format_traits(self._traits),
        )
        self._layout = with_origin(layout, origin)
        return [self._for_own_part(self._transfers.save_client)]

    def _describe_layout(self) -> LayoutDescription:
        """Describes the current layout, so that the cluster's router can compute this engine's keys."""
        pool = self._pool
        segment_tokens = self._layout.block_tokens
        series = KeySeries(self._layout.id.hex(), segment_tokens, parts=pool.part_count, stored_parts=pool.part_count)
        description = EngineLayout(
            "SGLang",
            block_tokens=segment_tokens,
            token_bytes=pool.pages.block_bytes * pool.part_count // pool.page_tokens,
            hashing=PrefixHashing("sglang_sha256", pool.page_tokens),
            series=[series],
        )
        return description, self._traits


def _segment_keys(hashes: list[str], ends: range) -> list[bytes]:
    """Returns the keys of the segments that end after each page count in `ends`. A key is the last page's hash."""
    return [key_of(hashes[end - 1]) for end in ends]
