"""The `Client` class, which looks up, reads, writes and removes blocks. Every call has a deadline.

The `AdapterClient` subclass adds the calls that only engine adapters use.
"""

import json
import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal, NamedTuple, Self

from ._hearth import BlockResults, CompletionQueue, Gpu, GpuBlock, Job, NativeClient, NativeLoad
from .errors import RequestError
from .layout import Layout

DEADLINE_MS_DEFAULT = 2_000
"""Default call deadline. Equals the protocol's `CALL_DEADLINE_MS_DEFAULT`."""
DEADLINE_MS_MAX = 600_000
"""Maximum call deadline. Equals the protocol's `CALL_DEADLINE_MS_MAX`."""
PRIORITY_DEFAULT = 35
"""Default eviction priority of a block."""
KEYS_MAX = 4_096
"""Limit of keys in one call, except in a lookup."""
LOOKUP_KEYS_MAX = 8 * KEYS_MAX
"""Maximum keys per lookup. Equals the protocol's `LOOKUP_BLOCKS_MAX`."""
PARTS_MAX = 1_024
"""Maximum parts per segment."""
BLOCK_BYTES_MAX = 64 << 20
"""Limit of a block's size."""
PIN_ID_BYTES = 16
"""Length of a pin id."""


class Client:
    """A client for one cluster. It connects on first use, so that an engine starts without waiting for the store.

    Every operation on keys has two forms. `get_into` and its siblings wait for the result, with the GIL released.
    `submit_get` and its siblings return a `Job` immediately: check `done()`, wait for its `result()`, `await` it, or pass a
    `CompletionQueue`, whose eventfd works with any event loop.

    **Keys** are the engine's hashes of all tokens up to the end of a block: `bytes`, 8 to 64 bytes long, with at most 4,096
    keys per call, or 32,768 for a lookup.

    **Buffers** are the memory of each block: any object with the buffer protocol (`bytearray`, numpy arrays, `mmap`, a row in
    a large array), DLPack (torch tensors on the host or a CUDA GPU) or `__cuda_array_interface__`. If a block has several
    pieces, such as one per layer, pass them as a list. A buffer must have the same length as its block. Floating-point
    elements must have the layout's `dtype` if that names a floating-point type; memory of any other type is treated as bytes.

    **On a GPU**, copies start after the earlier work in the buffer's stream, which is the current stream for torch. When the
    job has finished, the blocks are visible to all streams. No CPU copies them if they arrive by RDMA. For a paged cache,
    `GpuCache` builds the buffers from page numbers.

    **If the store is unavailable**, blocks are misses by the deadline. After the first call without a response, the client
    probes the store in the background, and all calls return immediately until it responds. The logger `hearth` reports each
    change once, with the node, its address and the cause.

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
            addr: `HOST:PORT` of one or more nodes, in a list or separated by commas. The client finds the local node.
            namespace: The expected namespace. The certificate in `tls_dir` determines the actual one: a certificate with the
                URI `hearth://namespace/team-a` belongs to `team-a`. Operators, nodes and clients without TLS use `default`.
                Other certificates have no access to blocks.
            layout: The block layout. The default is raw bytes, as with `hearth put` and `hearth get`.
            block_bytes: The size of every block, if it is known. Buffers of another size are then rejected immediately.
            deadline_ms: The default call deadline.
            tls_dir: Certificate directory, for a cluster with TLS. The default is the `HEARTH_TLS_DIR` environment variable.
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
        """Returns a client for another block layout. It shares this client's connections."""
        other = self._copy()
        other._layout = layout
        # This client's size is not inherited, because the blocks of another layout may have another size.
        other._block_bytes = block_bytes
        return other

    def with_trace(self, traceparent: str | None) -> Self:
        """Returns a client whose calls belong to a trace. It shares this client's connections.

        `traceparent` is the W3C Trace Context header value. Nodes include its trace id in their logs and spans. Use one value
        for all calls in a request: nodes then evict the end of its prompt before the start. If the value is missing or
        invalid, each call gets a new id. In both cases, `Job.trace_id` holds the id.
        """
        other = self._copy()
        # The native client treats an empty text like any invalid one, as no trace.
        other._native = self._native.with_trace(traceparent or "")
        return other

    @property
    def layout(self) -> Layout:
        """The block layout."""
        return self._layout

    @property
    def is_unavailable(self) -> bool:
        """Whether the store is unavailable, so that every block is a miss."""
        return self._native.is_unavailable()

    def exists(self, keys: Iterable[bytes], *, deadline_ms: int | None = None, is_use: bool = True) -> list[bool]:
        """Returns whether each block is stored in the cluster. See `lookup`."""
        return list(self.lookup(keys, deadline_ms=deadline_ms, is_use=is_use))

    def lookup(self, keys: Iterable[bytes], *, deadline_ms: int | None = None, is_use: bool = True) -> BlockResults:
        """Looks up which blocks are stored, and on which tier. The result's `prefix` is the number of leading blocks that can
        be loaded.

        Args:
            keys: The block keys.
            deadline_ms: The call's time limit.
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

        Where the result is true, the buffer has exactly the bytes that were put. Where it is false, the buffer's content is
        undefined: compute the block.

        Args:
            keys: The block keys.
            buffers: One writable buffer per key. They must not overlap.
            deadline_ms: The call's time limit.
            urgency: Read priority in a node's disk queue.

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
        """Stores each block from its buffer. The blocks must be consecutive in a prompt.

        A block that is already stored keeps its bytes, even if the buffer has different ones, and has the status `existed`.
        If the stored block has another length, the status is `failed`.

        Args:
            keys: The block keys.
            buffers: One buffer per key.
            deadline_ms: The call's time limit.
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
        """Removes blocks from all nodes, for all users of the namespace. This is rarely necessary, because Hearth evicts
        blocks itself.

        Returns for each block whether it was stored and is now removed. `submit_remove(keys).result().statuses` distinguishes
        the other cases: `not_stored`, or `unknown` if a node that may store the block did not respond. The call is safe to
        retry.

        Raises:
            RequestError: A key has an invalid length, or there are too many keys.
        """
        return list(self.submit_remove(keys, deadline_ms=deadline_ms).result())

    def demote(self, keys: Iterable[bytes], first_block: int = 0, *, deadline_ms: int | None = None) -> list[bool]:
        """Marks a chain's blocks from `first_block` on as no longer needed, so that Hearth evicts them before all others with
        the same priority. Any later use of a block cancels this.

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
        """Moves a chain's blocks to a faster tier or to another node before they are requested, for example while a tool
        runs. Nodes run prefetches at the lowest priority.

        Args:
            keys: The block keys.
            node: Id of the node that will need them, as in `hearth nodes`. By default each block stays on its node.
            tier: `host` for memory, or `nvme`.
            deadline_ms: The call's time limit.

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

        The status is `refused` if the duration exceeds 366 days, or if the node has too many priorities for blocks that are
        not stored.

        Args:
            keys: The block keys.
            priority: 0 to 100; a block's default is 35. Blocks with a lower priority are evicted first.
            duration_ms: Time after which the priority returns to its default. Without it, a lowered priority never expires. A
                raised priority lasts at most a day, and each use restarts its duration.
            deadline_ms: The call's time limit.

        Raises:
            RequestError: A key has an invalid length, there are too many keys, or the priority is out of range.
        """
        return self.submit_retain(keys, priority=priority, duration_ms=duration_ms, deadline_ms=deadline_ms).result()

    def pin(
        self, keys: Iterable[bytes], *, ttl_ms: int, pin_id: bytes | None = None, deadline_ms: int | None = None
    ) -> BlockResults:
        """Protects blocks from eviction for `ttl_ms`, within the namespace's pin quota.

        At least one block must be stored already. The others count towards the quota, and are pinned once they are stored. The
        status is `refused` if no block is stored, the quota is exceeded, or `ttl_ms` is out of range.

        Args:
            keys: The block keys.
            ttl_ms: Time after which the pin expires, at least 1,000.
            pin_id: 16 random bytes. A later `pin` with this id renews the pin and replaces its blocks, and `unpin` releases
                it. Without an id, the pin lasts until `ttl_ms` has passed.
            deadline_ms: The call's time limit.

        Raises:
            RequestError: A key or `pin_id` has an invalid length, or there are too many keys.
        """
        return self.submit_pin(keys, ttl_ms=ttl_ms, pin_id=pin_id, deadline_ms=deadline_ms).result()

    def unpin(self, pin_id: bytes, *, deadline_ms: int | None = None) -> bool | None:
        """Releases the pin with this `pin_id` before it expires. The blocks remain stored until they are evicted.

        Returns whether the pin still existed, or `None` if the cluster has not confirmed the call. The call is safe to retry.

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
        """Starts `get_into` as a job. The job owns the buffers until it finishes."""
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
        """Starts `put_from` as a job. The buffers must not change until the job finishes."""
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
    """A `Client` with extra calls for Hearth's adapters: segments, claims, the GPU self-test and reports.

    This class is not part of the public API, and may change with any release.
    """

    _parts = 1

    def with_parts(self, count: int, part: int | range | None = None) -> Self:
        """Returns a client for segments. It shares this client's connections.

        A segment consists of `count` blocks under one key, its *parts*, such as one per engine worker. `part` selects the
        parts that the new client's calls apply to: one part, a range, or by default all. Gets, puts and claims need a single
        part.

        Each selected part counts towards the per-call key limit, and a call succeeds for a key only if it succeeds for all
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
        """Returns a client whose puts store end-of-prompt snapshots. It shares this client's connections.

        A node writes a transient snapshot to its drives only if it is not superseded soon, and writes other snapshots ahead
        of queued segments.
        """
        other = self._copy()
        other._native = self._native.with_snapshots(is_transient)
        return other

    @property
    def parts(self) -> int:
        """Number of blocks per key: the parts selected by `with_parts`, or 1."""
        return self._parts

    def claim(self, keys: Iterable[bytes], claimant: bytes, *, ttl_ms: int, deadline_ms: int | None = None) -> BlockResults:
        """Claims the first missing block in a chain, so that only one engine computes it. If another engine has claimed it,
        waits until that engine has stored the block, and continues with the next missing one.

        Only engines should claim blocks, because others wait for them.

        Args:
            keys: The block keys.
            claimant: 1 to 128 bytes that identify the engine and its request. The same claimant gets its claim again.
            ttl_ms: Time after which the claim expires if the block is not stored.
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

        Stores `source` over the `shm`, `rdma` or `tcp` transport, loads the block into `target`, and removes it from the
        node. `rdma` and `tcp` use a node on another host, if the cluster has one. Afterwards, `Gpu.path_rates` holds the
        measured rates. The test disables GPUDirect if that fails, or if the path through host memory is much faster.

        Returns the name of the path that loads take with this transport, such as `gpudirect`; `None` if no responding node
        supports the transport.

        Raises:
            ConfigError: The node has the transport, but cannot be reached over it.
            DeviceError: The GPU has failed, or the block is corrupt after `shm` or `tcp`.
        """
        return self._native.probe_gpu(transport, source, target, self._deadline(deadline_ms))

    def report_bandwidth(self, model: str, engine_id: str, dp_rank: int = 0) -> None:
        """Starts reporting this process's load throughput to the cluster's router.

        Returns immediately. The router attributes the throughput to the `model` engine that reports this `engine_id` and
        rank.
        """
        self._native.report_bandwidth(model, engine_id, dp_rank)

    def report_engine(
        self, report: Mapping[str, Any], *, deadline_ms: int | None = None
    ) -> tuple[int, list[str], int | None] | None:
        """Sends an engine's periodic report to the cluster, and waits for the response.

        `report` has the fields of the protocol's `ReportEngineRequest`, with bytes hex-encoded. Returns the milliseconds
        until the next report is due, other engines' traits, and the next KV event batch number that the router needs, if it
        follows these events. Traits are the properties that determine the bytes of an engine's blocks. Returns `None` if no
        node has responded.

        Raises:
            RequestError: The cluster refuses the report.
        """
        return self._native.report_engine(json.dumps(report), self._deadline(deadline_ms))

    def capacity_bytes(self, *, deadline_ms: int | None = None) -> int | None:
        """Returns how many bytes of distinct blocks this namespace can store; `None` if no node has responded."""
        return self._native.capacity_bytes(self._deadline(deadline_ms))

    def forward_events(
        self, process: str, oldest_seq: int, first_seq: int, payloads: list[bytes], *, deadline_ms: int | None = None
    ) -> tuple[int, int] | None:
        """Sends KV event batches to the router, and waits for the response.

        `process` is the name in the engine's reports, and the other arguments are the fields of the protocol's
        `EventBatches`. Returns the next batch number that the router needs, and the milliseconds to wait before sending it.
        Returns `None` if no router has accepted the request.
        """
        return self._native.forward_events(process, oldest_seq, first_seq, payloads, self._deadline(deadline_ms))

    def fetch_epochs(self, cluster_formed_at_ms: int, latest: int, *, deadline_ms: int | None = None) -> dict[str, Any] | None:
        """Returns the fields of the protocol's `Epochs` for this namespace, with bytes hex-encoded.

        The arguments are from the caller's last result, or 0. Returns `None` if no node has responded with newer epochs.
        """
        epochs = self._native.epochs(cluster_formed_at_ms, latest, self._deadline(deadline_ms))
        return None if epochs is None else json.loads(epochs)


class LookupChain(NamedTuple):
    """Consecutive keys in a lookup, with the client for their layout and parts."""

    client: AdapterClient
    keys: list[bytes]
    is_use: bool = True
    """Whether the lookup counts as a use of the blocks, which delays their eviction."""
    is_refresh: bool = False
    """Whether the lookup only delays that eviction, so that hit rates do not count it."""


def submit_lookups(chains: Sequence[LookupChain], deadline_ms: int) -> Job:
    """Starts one lookup for all `chains`, under the first chain's trace. The result lists their keys in order."""
    native_chains = [
        (chain.client._native, chain.client.layout.id, chain.keys, chain.is_use, chain.is_refresh) for chain in chains
    ]
    return chains[0].client._native.submit_lookup(native_chains, deadline_ms)


class LoadChain(NamedTuple):
    """Consecutive keys in a load, with the client for their layout and part."""

    client: Client
    keys: list[bytes]
    is_shared: bool
    """Whether other ranks on this host load the same blocks. The node on this host may then fetch them for all ranks."""


class Load:
    """Many gets that share one lookup, so that only the nodes with their blocks can delay them.

    The gets start in submission order, without the GIL. This class is not part of the public API.
    """

    def __init__(self, chains: Sequence[LoadChain], deadline_ms: int, slack_ms: int) -> None:
        """Starts looking up all blocks. `chains` must not be empty.

        The caller may cancel the load after `slack_ms` without progress. If the local node stalls, gets therefore switch
        replicas within that time.
        """
        native_chains = [(chain.client._native, chain.client.layout.id, chain.keys) for chain in chains]
        self._native = native_chains[0][0].begin_load(native_chains, deadline_ms, slack_ms)
        self.clients = [chain.client._with_load(self._native, is_shared=chain.is_shared) for chain in chains]
        """For each chain, the client whose gets belong to this load."""

    def set_window(self, bytes_max: int, first_bytes_max: int) -> None:
        """Lets gets start only while fewer than `bytes_max` are in flight. By default there is no limit.

        Until the next get has delivered its blocks, `first_bytes_max` applies as well. A get's deadline counts from its
        start.
        """
        self._native.set_window(max(0, bytes_max), max(0, first_bytes_max))

    @property
    def started_count(self) -> int:
        """Number of leading gets that have started or finished."""
        return self._native.started_count()


def _check_pin_id(pin_id: bytes) -> None:
    if len(pin_id) != PIN_ID_BYTES:
        raise RequestError(f"the pin id has {len(pin_id)} bytes; use {PIN_ID_BYTES} random bytes")


def _notify(queue: CompletionQueue | None, job: Job) -> Job:
    """Adds a job to the queue, if there is one, when the job finishes. Returns the job."""
    if queue is not None:
        job.notify(queue)
    return job


def key_batches(count: int, parts: int = 1) -> Iterable[slice]:
    """Splits `count` keys, which stand for `parts` blocks each, into slices that each fit into one call."""
    batch_keys = KEYS_MAX // parts
    return (slice(first, first + batch_keys) for first in range(0, count, batch_keys))
