"""The class `Client`: looks up, reads, writes and removes blocks, with a deadline for every call.

The subclass `AdapterClient` adds the calls that only the adapters of engines use.
"""

import json
import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal, NamedTuple, Self

from ._hearth import BlockResults, CompletionQueue, Gpu, GpuBlock, Job, NativeClient, NativeLoad
from .errors import RequestError
from .layout import Layout

DEADLINE_MS_DEFAULT = 2_000
"""Default deadline of a call. It equals `CALL_DEADLINE_MS_DEFAULT` of the protocol."""
DEADLINE_MS_MAX = 600_000
"""Limit of a call's deadline. It equals `CALL_DEADLINE_MS_MAX` of the protocol."""
PRIORITY_DEFAULT = 35
"""Default eviction priority of a block."""
KEYS_MAX = 4_096
"""Limit of keys in one call, except in a lookup."""
LOOKUP_KEYS_MAX = 8 * KEYS_MAX
"""Limit of keys in one lookup. It equals `LOOKUP_BLOCKS_MAX` of the protocol."""
PARTS_MAX = 1_024
"""Limit of the parts of a segment."""
BLOCK_BYTES_MAX = 64 << 20
"""Limit of a block's size."""
PIN_ID_BYTES = 16
"""Length of the id of a pin."""


class Client:
    """A client of one cluster. It connects on first use, so that an engine starts without waiting for the store.

    Every operation on keys has two forms. `get_into` and its siblings wait for the result, without the interpreter's lock.
    `submit_get` and its siblings return a `Job` at once: check `done()`, wait for its `result()`, `await` it, or pass a
    `CompletionQueue`, whose eventfd works with any event loop.

    **Keys** are the engine's hashes of all tokens up to the end of a block: `bytes` with a length of 8 to 64, and at
    most 4,096 keys per call, or 32,768 for a lookup.

    **Buffers** are the memory of each block: any object with the buffer protocol (`bytearray`, numpy arrays, `mmap`, a
    row of a large array), DLPack (torch tensors on the host or a CUDA GPU) or `__cuda_array_interface__`. A block that
    consists of several pieces, such as one per layer, is a list of them. The length of a buffer must equal that of its
    block. Floating-point elements must have the `dtype` of the layout if that names a floating-point type; memory of
    any other type is treated as bytes.

    **On a GPU**, copies start after the earlier work in the buffer's stream, which is the current stream for torch.
    When the job has ended, the blocks are visible to all streams. No CPU copies them if they arrive by RDMA. For a
    paged cache, `GpuCache` makes the buffers from page numbers.

    **If the store is unavailable**, blocks are misses by the deadline. After the first call without a response, the
    client probes the store in the background, and all calls return at once until it responds. The logger `hearth`
    reports each change once, with the node, its address and the cause.

    The client is thread-safe. After a fork, the child process opens its own connections.
    """

    def __init__(
        self,
        addr: str | Sequence[str],
        *,
        namespace: str | None = None,
        layout: Layout | None = None,
        block_bytes: int | None = None,
        deadline_ms: int = DEADLINE_MS_DEFAULT,
        tls_dir: str | os.PathLike[str] | None = None,
        gpu: Gpu | None = None,
    ) -> None:
        """Creates a client.

        Args:
            addr: `HOST:PORT` of one or more nodes, in a list or separated by commas. The client finds the node of its own host.
            namespace: The expected namespace of the blocks. The certificate in `tls_dir` determines the actual one: a
                certificate with the URI `hearth://namespace/team-a` belongs to `team-a`. Operators, nodes and clients
                without TLS use `default`. Other certificates have no access to blocks.
            layout: The layout of the blocks. The default is raw bytes, as with `hearth put` and `hearth get`.
            block_bytes: The size of every block, if it is known. Buffers of another size are then rejected at once.
            deadline_ms: The default deadline of a call.
            tls_dir: Folder with the certificates, for a cluster with TLS. The default is the variable `HEARTH_TLS_DIR`.
            gpu: An open GPU, whose ring and staging memory the client shares with others.

        Raises:
            ConfigError: An address or a certificate is invalid.
            AccessError: The certificate belongs to another namespace.
        """
        seeds = [addr] if isinstance(addr, str) else list(addr)
        # An empty variable counts as unset.
        tls_dir = tls_dir or os.environ.get("HEARTH_TLS_DIR") or None
        self._native = NativeClient(seeds, namespace, tls_dir, gpu)
        self._layout = layout or Layout("raw")
        self._block_bytes = block_bytes
        self._deadline_ms = deadline_ms

    def with_layout(self, layout: Layout, *, block_bytes: int | None = None) -> Self:
        """Returns a client for blocks of another layout that shares the connections of this one."""
        other = self._copy()
        other._layout = layout
        # This client's size is not inherited, because the blocks of another layout may have another size.
        other._block_bytes = block_bytes
        return other

    def with_trace(self, traceparent: str | None) -> Self:
        """Returns a client whose calls belong to a trace, and that shares the connections of this one.

        `traceparent` is the value of that header of W3C Trace Context. Nodes have its trace id in their logs and spans.
        Use one value for the calls of one request: nodes then evict the end of its prompt before the start.
        If it is missing or invalid, each call gets a new id. `Job.trace_id` has the id in both cases.
        """
        other = self._copy()
        # The native client treats an empty text like any invalid one, as no trace.
        other._native = self._native.with_trace(traceparent or "")
        return other

    @property
    def layout(self) -> Layout:
        """The layout of the blocks."""
        return self._layout

    @property
    def is_unavailable(self) -> bool:
        """Whether the store is unavailable, so that every block is a miss."""
        return self._native.is_unavailable()

    def exists(self, keys: Iterable[bytes], *, deadline_ms: int | None = None, is_use: bool = True) -> list[bool]:
        """Returns whether each block is stored in the cluster. See `lookup`."""
        return list(self.lookup(keys, deadline_ms=deadline_ms, is_use=is_use))

    def lookup(self, keys: Iterable[bytes], *, deadline_ms: int | None = None, is_use: bool = True) -> BlockResults:
        """Looks up which blocks are stored, and on which tier. `prefix` of the result is the number of leading blocks
        that can be loaded.

        Args:
            keys: The keys of the blocks.
            deadline_ms: Time limit of the call.
            is_use: Whether the lookup counts as a use of the stored blocks, which delays their eviction. Pass false for
                a poll or a query that does not show that an engine needs the blocks.

        Raises:
            RequestError: A key has an invalid length, or there are too many keys.
        """
        return self.submit_lookup(keys, deadline_ms=deadline_ms, is_use=is_use).result()

    def get_into(
        self,
        keys: Iterable[bytes],
        buffers: Iterable[Any],
        *,
        deadline_ms: int | None = None,
        urgency: Literal["normal", "urgent", "background"] = "normal",
    ) -> BlockResults:
        """Reads each block into its buffer.

        Where the result is true, the buffer has exactly the bytes that were put. Where it is false, the content of the
        buffer is undefined: compute the block.

        Args:
            keys: The keys of the blocks.
            buffers: One writable buffer per key. They must not overlap.
            deadline_ms: Time limit of the call.
            urgency: Priority of the reads in a node's disk queue.

        Raises:
            RequestError: A key has an invalid length, there are too many keys, or the number of buffers differs.
            BufferError: A buffer is read-only, freed or not contiguous, or differs from the client's `block_bytes` or
                the layout's `dtype`.
            DeviceError: A buffer is on an unsupported or missing device, or there is no CUDA driver.
        """
        return self.submit_get(keys, buffers, deadline_ms=deadline_ms, urgency=urgency).result()

    def put_from(
        self,
        keys: Iterable[bytes],
        buffers: Iterable[Any],
        *,
        deadline_ms: int | None = None,
        depth: int = 0,
        priority: int = PRIORITY_DEFAULT,
        retention_ms: int | None = None,
        durable: bool = False,
    ) -> BlockResults:
        """Stores each block from its buffer. The blocks must be consecutive blocks of a prompt.

        A block that is already stored keeps its bytes, even if the buffer has other ones, and has the status `existed`.
        If the stored block has another length, the status is `failed`.

        Args:
            keys: The keys of the blocks.
            buffers: One buffer per key.
            deadline_ms: Time limit of the call.
            depth: Position of the first block in its prompt. Blocks with a greater position are evicted first.
            priority: Eviction priority, 0 to 100. Blocks with the lowest priority are evicted first.
            retention_ms: Time after which the priority returns to the default.
            durable: Whether to wait until the blocks are on disk.

        Raises:
            RequestError: As `get_into`, or the priority is above 100.
            BufferError: As `get_into`, but buffers may be read-only.
        """
        return self.submit_put(
            keys,
            buffers,
            deadline_ms=deadline_ms,
            depth=depth,
            priority=priority,
            retention_ms=retention_ms,
            durable=durable,
        ).result()

    def remove(self, keys: Iterable[bytes], *, deadline_ms: int | None = None) -> list[bool]:
        """Removes blocks from all nodes, for all users of the namespace. This is rarely necessary, because Hearth
        evicts blocks itself.

        Returns for each block whether it was stored and is now removed. `submit_remove(keys).result().statuses`
        distinguishes the other cases: `not_stored`, or `unknown` if a node that may store the block did not answer. It
        is safe to repeat the call.

        Raises:
            RequestError: A key has an invalid length, or there are too many keys.
        """
        return list(self.submit_remove(keys, deadline_ms=deadline_ms).result())

    def demote(self, keys: Iterable[bytes], first_block: int = 0, *, deadline_ms: int | None = None) -> list[bool]:
        """Marks the blocks of a chain from `first_block` on as no longer needed, so that Hearth evicts them before all
        others of the same priority. Any later use of a block cancels this.

        Use it when a session has ended, or for blocks that no later prompt contains, such as reasoning tokens. Blocks
        before `first_block`, which other sessions share, are not affected.

        Returns for each block from `first_block` on whether it is stored.

        Raises:
            RequestError: A key has an invalid length, or there are too many keys.
        """
        return list(self.submit_demote(keys, first_block, deadline_ms=deadline_ms).result())

    def prefetch(
        self,
        keys: Iterable[bytes],
        *,
        node: int | None = None,
        tier: Literal["host", "nvme"] = "host",
        deadline_ms: int | None = None,
    ) -> BlockResults:
        """Brings the blocks of a chain to a faster tier or to another node before they are requested, for example while
        a tool runs. Nodes do this behind all other work.

        Args:
            keys: The keys of the blocks.
            node: Id of the node that will need them, as in `hearth nodes`. By default each block stays on its node.
            tier: `host` for memory, or `nvme`.
            deadline_ms: Time limit of the call.

        The result is true for each block that is on the tier. `statuses` states why others are not: `not_stored`, `full`
        if the blocks take more than half of the tier, `unknown_node`, or `unknown`. To stop early, call `submit_prefetch`
        and cancel the job.

        Raises:
            RequestError: A key has an invalid length, there are too many keys, or the tier is invalid.
        """
        return self.submit_prefetch(keys, node=node, tier=tier, deadline_ms=deadline_ms).result()

    def retain(
        self,
        keys: Iterable[bytes],
        *,
        priority: int,
        duration_ms: int | None = None,
        deadline_ms: int | None = None,
    ) -> BlockResults:
        """Changes the eviction priority of blocks. A block that is not stored gets the priority if it is put within an hour.

        The status is `refused` if the duration exceeds 366 days, or if the node has too many priorities of blocks that
        are not stored.

        Args:
            keys: The keys of the blocks.
            priority: 0 to 100; the default of a block is 35. Blocks with a lower priority are evicted first.
            duration_ms: Time after which the priority returns to its default. Without it, a lowered priority has no end.
                A raised priority lasts at most a day, and each use restarts its duration.
            deadline_ms: Time limit of the call.

        Raises:
            RequestError: A key has an invalid length, there are too many keys, or the priority is out of range.
        """
        return self.submit_retain(keys, priority=priority, duration_ms=duration_ms, deadline_ms=deadline_ms).result()

    def pin(
        self, keys: Iterable[bytes], *, ttl_ms: int, pin_id: bytes | None = None, deadline_ms: int | None = None
    ) -> BlockResults:
        """Keeps blocks from being evicted for `ttl_ms`, within the pin quota of the namespace.

        At least one block must be stored already. The others count towards the quota, and are pinned once they are stored. The
        status is `refused` if no block is stored, the quota is exceeded, or `ttl_ms` is out of range.

        Args:
            keys: The keys of the blocks.
            ttl_ms: Time after which the pin ends, at least 1,000.
            pin_id: 16 random bytes. A later `pin` with this id renews the pin and replaces its blocks, and `unpin` ends it.
                Without an id, the pin ends only after `ttl_ms`.
            deadline_ms: Time limit of the call.

        Raises:
            RequestError: A key or `pin_id` has an invalid length, or there are too many keys.
        """
        return self.submit_pin(keys, ttl_ms=ttl_ms, pin_id=pin_id, deadline_ms=deadline_ms).result()

    def unpin(self, pin_id: bytes, *, deadline_ms: int | None = None) -> bool | None:
        """Ends the pin with this `pin_id` before its time. The blocks remain stored until they are evicted.

        Returns whether the pin still existed, or `None` if the cluster has not confirmed the call. It is safe to repeat the call.

        Raises:
            RequestError: `pin_id` does not have 16 bytes.
        """
        _check_pin_id(pin_id)
        return self._native.unpin(pin_id, self._deadline(deadline_ms))

    def submit_lookup(
        self,
        keys: Iterable[bytes],
        *,
        deadline_ms: int | None = None,
        is_use: bool = True,
        queue: CompletionQueue | None = None,
    ) -> Job:
        """Starts `lookup` as a job."""
        job = self._native.submit_lookup([(self._native, self._layout.id, keys, is_use, False)], self._deadline(deadline_ms))
        return _notify(queue, job)

    def submit_remove(
        self, keys: Iterable[bytes], *, deadline_ms: int | None = None, queue: CompletionQueue | None = None
    ) -> Job:
        """Starts `remove` as a job."""
        return _notify(queue, self._native.submit_remove(self._layout.id, keys, self._deadline(deadline_ms)))

    def submit_demote(
        self,
        keys: Iterable[bytes],
        first_block: int = 0,
        *,
        deadline_ms: int | None = None,
        queue: CompletionQueue | None = None,
    ) -> Job:
        """Starts `demote` as a job."""
        keys = list(keys)[first_block:]
        return _notify(queue, self._native.submit_demote(self._layout.id, keys, self._deadline(deadline_ms)))

    def submit_prefetch(
        self,
        keys: Iterable[bytes],
        *,
        node: int | None = None,
        tier: Literal["host", "nvme"] = "host",
        deadline_ms: int | None = None,
        queue: CompletionQueue | None = None,
    ) -> Job:
        """Starts `prefetch` as a job."""
        deadline_ms = self._deadline(deadline_ms)
        return _notify(queue, self._native.submit_prefetch(self._layout.id, keys, node, tier, deadline_ms))

    def submit_retain(
        self,
        keys: Iterable[bytes],
        *,
        priority: int,
        duration_ms: int | None = None,
        deadline_ms: int | None = None,
        queue: CompletionQueue | None = None,
    ) -> Job:
        """Starts `retain` as a job."""
        deadline_ms = self._deadline(deadline_ms)
        return _notify(queue, self._native.submit_retain(self._layout.id, keys, priority, duration_ms, deadline_ms))

    def submit_pin(
        self,
        keys: Iterable[bytes],
        *,
        ttl_ms: int,
        pin_id: bytes | None = None,
        deadline_ms: int | None = None,
        queue: CompletionQueue | None = None,
    ) -> Job:
        """Starts `pin` as a job."""
        # A random id makes this a new pin, which replaces no other.
        pin_id = pin_id or os.urandom(PIN_ID_BYTES)
        _check_pin_id(pin_id)
        deadline_ms = self._deadline(deadline_ms)
        return _notify(queue, self._native.submit_pin(self._layout.id, keys, pin_id, ttl_ms, deadline_ms))

    def submit_get(
        self,
        keys: Iterable[bytes],
        buffers: Iterable[Any],
        *,
        deadline_ms: int | None = None,
        urgency: Literal["normal", "urgent", "background"] = "normal",
        queue: CompletionQueue | None = None,
    ) -> Job:
        """Starts `get_into` as a job. The buffers belong to the job until it ends."""
        deadline_ms = self._deadline(deadline_ms)
        job = self._native.submit_get(self._layout.id, self._layout.dtype, keys, buffers, self._block_bytes, deadline_ms, urgency)
        return _notify(queue, job)

    def submit_put(
        self,
        keys: Iterable[bytes],
        buffers: Iterable[Any],
        *,
        deadline_ms: int | None = None,
        depth: int = 0,
        priority: int = PRIORITY_DEFAULT,
        retention_ms: int | None = None,
        durable: bool = False,
        queue: CompletionQueue | None = None,
    ) -> Job:
        """Starts `put_from` as a job. The buffers must not change until the job ends."""
        deadline_ms = self._deadline(deadline_ms)
        job = self._native.submit_put(
            self._layout.id,
            self._layout.dtype,
            keys,
            buffers,
            self._block_bytes,
            deadline_ms,
            depth,
            priority,
            retention_ms,
            durable,
        )
        return _notify(queue, job)

    def close(self) -> None:
        """Closes the connections, also for clients created by `with_layout`. Running jobs continue."""
        self._native.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _copy(self) -> Self:
        """Returns a client with the same settings and connections."""
        # The constructor is bypassed, because it would create a native client with connections of its own.
        other = object.__new__(type(self))
        other.__dict__.update(self.__dict__)
        return other

    def _with_load(self, load: NativeLoad, *, is_shared: bool) -> Self:
        """Returns a client with the same settings and connections, whose gets belong to a load."""
        other = self._copy()
        other._native = self._native.with_load(load, is_shared)
        return other

    def _deadline(self, deadline_ms: int | None) -> int:
        """Returns the deadline of a call, or the client's default if the call has none."""
        return self._deadline_ms if deadline_ms is None else deadline_ms


class AdapterClient(Client):
    """A `Client` with the further calls of Hearth's own adapters: segments, claims, the GPU self-test and reports.

    This class is not part of the public API, and may change with any release.
    """

    _parts = 1

    def with_parts(self, count: int, part: int | range | None = None) -> Self:
        """Returns a client for segments, which shares the connections of this one.

        A segment consists of `count` blocks under one key, its *parts*, such as one for each worker of an engine. `part` selects
        the parts that the new client's calls concern: one part, a range, or by default all. Gets, puts and claims need a single
        part.

        Each selected part counts towards the limit of keys in a call, and a call succeeds for a key only if it succeeds for all
        selected parts. A node that evicts one part evicts the others soon after.

        Raises:
            RequestError: `count` is not 1 to 1,024, or `part` is not below it.
        """
        if part is None:
            parts = range(count)
        elif isinstance(part, range):
            parts = part
        else:
            parts = range(part, part + 1)
        is_within_segment = 0 <= parts.start < parts.stop <= count
        if not is_within_segment or count > PARTS_MAX or parts.step != 1:
            raise RequestError(f"part {part} of {count} does not exist; a segment has 1 to {PARTS_MAX} parts, counted from 0")

        other = self._copy()
        other._native = self._native.with_parts(parts.start, parts.stop, count)
        other._parts = len(parts)
        return other

    def with_snapshots(self, *, is_transient: bool) -> Self:
        """Returns a client whose puts store end-of-prompt snapshots, and that shares the connections of this one.

        A node writes a transient snapshot to its drives only if it lasts, and any other before the segments that wait.
        """
        other = self._copy()
        other._native = self._native.with_snapshots(is_transient)
        return other

    @property
    def parts(self) -> int:
        """Number of blocks that each key of a call stands for: the parts that `with_parts` has selected, or else 1."""
        return self._parts

    def claim(self, keys: Iterable[bytes], claimant: bytes, *, ttl_ms: int, deadline_ms: int | None = None) -> BlockResults:
        """Claims the first missing block of a chain, so that only one engine computes it. If another engine has claimed
        it, waits until that has stored the block, and continues with the next missing one.

        Only engines should claim blocks, because others wait for them.

        Args:
            keys: The keys of the blocks.
            claimant: 1 to 128 bytes that identify the engine and its request. The same claimant gets its claim again.
            ttl_ms: Time after which the claim ends if the block is not stored.
            deadline_ms: Longest time to wait.

        The statuses are `stored` for the blocks to load, and then `claimed`: compute the rest. After the deadline it is
        `claimed_by_other`, or the reason why the cluster could not decide.

        Raises:
            RequestError: A key has an invalid length, or there are too many keys.
        """
        return self.submit_claim(keys, claimant, ttl_ms=ttl_ms, deadline_ms=deadline_ms).result()

    def submit_claim(
        self,
        keys: Iterable[bytes],
        claimant: bytes,
        *,
        ttl_ms: int,
        deadline_ms: int | None = None,
        queue: CompletionQueue | None = None,
    ) -> Job:
        """Starts `claim` as a job."""
        deadline_ms = self._deadline(deadline_ms)
        return _notify(queue, self._native.submit_claim(self._layout.id, keys, claimant, ttl_ms, deadline_ms))

    def probe_gpu(self, transport: str, source: GpuBlock, target: GpuBlock, *, deadline_ms: int | None = None) -> str | None:
        """Tests a transport by sending a block from the GPU to a node and back.

        Stores `source` by the transport `shm`, `rdma` or `tcp`, loads the block into `target`, and removes it from the node.
        `rdma` and `tcp` use a node on another host, if the cluster has one. The measured rates are afterwards in
        `Gpu.path_rates`. The test disables GPUDirect if that fails, or if the path through host memory is much faster.

        Returns the name of the path that loads take with this transport, such as `gpudirect`; `None` if no node that answers has
        the transport.

        Raises:
            ConfigError: The node has the transport, but cannot be reached by it.
            DeviceError: The GPU has failed, or the block is corrupt after `shm` or `tcp`.
        """
        return self._native.probe_gpu(transport, source, target, self._deadline(deadline_ms))

    def report_bandwidth(self, model: str, engine_id: str, dp_rank: int = 0) -> None:
        """Starts to report the load throughput of this process to the cluster's router.

        Returns at once. The router attributes it to the engine of `model` whose reports have this `engine_id` and rank.
        """
        self._native.report_bandwidth(model, engine_id, dp_rank)

    def report_engine(
        self, report: Mapping[str, Any], *, deadline_ms: int | None = None
    ) -> tuple[int, list[str], int | None] | None:
        """Sends the periodic report of an engine to the cluster, and waits for the answer.

        `report` has the fields of the protocol's `ReportEngineRequest`, with bytes in hexadecimal digits. Returns the
        milliseconds until the next report is due, the traits of other engines, and the number of the batch of KV events that the
        router needs next, if it follows them. Traits are the properties that determine the bytes of an engine's blocks. Returns
        `None` if no node has answered.

        Raises:
            RequestError: The cluster refuses the report.
        """
        return self._native.report_engine(json.dumps(report), self._deadline(deadline_ms))

    def capacity_bytes(self, *, deadline_ms: int | None = None) -> int | None:
        """Returns how many bytes of different blocks this namespace can store; `None` if no node has responded."""
        return self._native.capacity_bytes(self._deadline(deadline_ms))

    def forward_events(
        self, process: str, oldest_seq: int, first_seq: int, payloads: list[bytes], *, deadline_ms: int | None = None
    ) -> tuple[int, int] | None:
        """Sends batches of KV events to the router, and waits for the response.

        `process` is the name in the engine's reports, and the other arguments are the fields of the protocol's `EventBatches`.
        Returns the number of the batch that the router needs next, and the milliseconds to wait before sending it. Returns `None`
        if no router has accepted the request.
        """
        return self._native.forward_events(process, oldest_seq, first_seq, payloads, self._deadline(deadline_ms))

    def fetch_epochs(self, cluster_formed_at_ms: int, latest: int, *, deadline_ms: int | None = None) -> dict[str, Any] | None:
        """Returns the fields of the protocol's `Epochs` for this namespace, with bytes in hexadecimal digits.

        The arguments are from the caller's last result, or 0. Returns `None` if no node has answered with newer epochs.
        """
        epochs = self._native.epochs(cluster_formed_at_ms, latest, self._deadline(deadline_ms))
        return None if epochs is None else json.loads(epochs)


class LookupChain(NamedTuple):
    """Consecutive keys of a lookup, with the client of their layout and parts."""

    client: AdapterClient
    keys: list[bytes]
    is_use: bool = True
    """Whether the lookup counts as a use of the blocks, which delays their eviction."""
    is_refresh: bool = False
    """Whether the lookup only delays that eviction, so that hit rates do not count it."""


def submit_lookups(chains: Sequence[LookupChain], deadline_ms: int) -> Job:
    """Starts one lookup of all `chains`, under the trace of the first. The result has their keys in this order."""
    native_chains = [
        (chain.client._native, chain.client.layout.id, chain.keys, chain.is_use, chain.is_refresh) for chain in chains
    ]
    return chains[0].client._native.submit_lookup(native_chains, deadline_ms)


class LoadChain(NamedTuple):
    """Consecutive keys of a load, with the client of their layout and part."""

    client: Client
    keys: list[bytes]
    is_shared: bool
    """Whether other ranks on this host load the same blocks. The node on this host may then fetch them for all ranks."""


class Load:
    """Many gets that share one lookup, so that only the nodes with their blocks can delay them.

    The gets start in the order of their submission, without the interpreter's lock. This class is not part of the public API.
    """

    def __init__(self, chains: Sequence[LoadChain], deadline_ms: int, slack_ms: int) -> None:
        """Starts the lookup of all blocks. There is at least one chain.

        The caller may end the load after `slack_ms` without progress, so its gets bypass a stalled own node before that.
        """
        native_chains = [(chain.client._native, chain.client.layout.id, chain.keys) for chain in chains]
        self._native = native_chains[0][0].begin_load(native_chains, deadline_ms, slack_ms)
        self.clients = [chain.client._with_load(self._native, is_shared=chain.is_shared) for chain in chains]
        """For each chain, the client whose gets belong to this load."""

    def set_window(self, bytes_max: int, first_bytes_max: int) -> None:
        """Lets gets start only while fewer than `bytes_max` are in flight. By default there is no limit.

        Until the next get has delivered its blocks, `first_bytes_max` applies as well. The deadline of a get begins at its start.
        """
        self._native.set_window(max(0, bytes_max), max(0, first_bytes_max))

    @property
    def started_count(self) -> int:
        """How many of the first gets have started or have ended."""
        return self._native.started_count()


def _check_pin_id(pin_id: bytes) -> None:
    if len(pin_id) != PIN_ID_BYTES:
        raise RequestError(f"the pin id has {len(pin_id)} bytes; use {PIN_ID_BYTES} random bytes")


def _notify(queue: CompletionQueue | None, job: Job) -> Job:
    """Makes a job appear in the queue, if there is one, when it ends. Returns the job."""
    if queue is not None:
        job.notify(queue)
    return job


def key_batches(count: int, parts: int = 1) -> Iterable[slice]:
    """Splits `count` keys, which stand for `parts` blocks each, into slices that each fit into one call."""
    batch_keys = KEYS_MAX // parts
    return (slice(first, first + batch_keys) for first in range(0, count, batch_keys))
