//! Request handling: lookup, get, verification and put for one request at a time.

use std::future::Future;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use hearth_client::{new_trace, with_trace};
use hearth_proto::limits::{CHAIN_BLOCKS_MAX, DEADLINE_GRACE_MS};
use hearth_proto::{BlockKey, Retention, Tier};
use parking_lot::Mutex;

use super::ReplayState;
use super::metrics::{BusyClock, WorkerMetrics};
use super::store::{BlockStore, HeldPrefix, PutBlock, ReadBlock, StoreErrorKind, WrittenBlock};
use crate::content;
use crate::sessions::{ChainTip, Request};

/// Serves requests one at a time and reuses its buffers.
pub(super) struct RequestHandler<S> {
    shared: Arc<ReplayState<S>>,
    /// The current request's blocks: its prompt, then its output.
    chain: Vec<ChainTip>,
    /// Each block's status in the current get.
    read_statuses: Vec<ReadStatus>,
    records: CallRecords,
    /// Memory for the payloads of the next put.
    put_buffer: BytesMut,
}

/// One block's status in a get.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadStatus {
    /// The store has not reported the block.
    Pending,
    /// The store reported a miss, or returned wrong bytes.
    Missing,
    /// The store returned the correct bytes.
    Intact,
}

/// Results of a call, recorded by its callback. They are added to the metrics after the call, because no lock
/// may be held while the call runs.
#[derive(Default)]
struct CallRecords {
    reads: Vec<ReadRecord>,
    writes: Vec<WrittenBlock>,
    wrong_examples: Vec<String>,
    errors: Vec<StoreErrorKind>,
    lost_blocks: u64,
    verify_time: Duration,
}

/// A block whose bytes arrived, whether or not they were correct.
struct ReadRecord {
    latency: Duration,
    bytes: u64,
    tier: Option<Tier>,
}

/// How many blocks of one prompt were reused.
struct PromptReuse {
    blocks: u64,
    hit_blocks: u64,
    /// Blocks that an infinite cache would have hit.
    bound_blocks: u64,
    /// Blocks that an infinite cache would have hit, but that another request was still computing when this one was
    /// sent.
    raced_blocks: u64,
}

impl CallRecords {
    /// Adds the recorded results to a worker's `metrics`, and leaves the records empty for the next call. The transferred
    /// bytes also count for the current second of the time series, which `elapsed` since the start of the replay selects.
    fn move_into(&mut self, metrics: &mut WorkerMetrics, elapsed: Duration, block_bytes: u64) {
        let bytes_read_before = metrics.bytes_read;
        let bytes_written_before = metrics.bytes_written;

        for read in self.reads.drain(..) {
            metrics.record_read(read.bytes, read.tier);
            metrics.get_block.record(read.latency);
        }
        for write in self.writes.drain(..) {
            metrics.record_write(block_bytes, write.outcome);
            metrics.put_block.record(write.latency);
        }
        for example in self.wrong_examples.drain(..) {
            metrics.record_wrong_block(example);
        }
        for kind in self.errors.drain(..) {
            metrics.record_error(kind);
        }
        metrics.lost_blocks += std::mem::take(&mut self.lost_blocks);
        metrics.verify_time += std::mem::take(&mut self.verify_time);

        let bytes_read = metrics.bytes_read - bytes_read_before;
        let bytes_written = metrics.bytes_written - bytes_written_before;
        let second = metrics.counts_at(elapsed);
        second.bytes_read += bytes_read;
        second.bytes_written += bytes_written;
    }
}

/// Counts a call in a [`BusyClock`] until the guard is dropped.
struct BusyGuard<'a> {
    clock: &'a Mutex<BusyClock>,
}

impl<'a> BusyGuard<'a> {
    fn new(clock: &'a Mutex<BusyClock>) -> Self {
        clock.lock().enter(Instant::now());
        Self { clock }
    }
}

impl Drop for BusyGuard<'_> {
    fn drop(&mut self) {
        self.clock.lock().leave(Instant::now());
    }
}

impl<S: BlockStore> RequestHandler<S> {
    pub(super) fn new(shared: Arc<ReplayState<S>>) -> Self {
        Self {
            shared,
            chain: Vec::new(),
            read_statuses: Vec::new(),
            records: CallRecords::default(),
            put_buffer: BytesMut::new(),
        }
    }

    /// Serves `request` through `worker`'s store: gets the cached prompt prefix, puts the remaining prompt and output blocks,
    /// and records the hits.
    ///
    /// Latencies are measured from `due`, the time at which the request should have been sent.
    pub(super) async fn serve(&mut self, worker: usize, request: &Request, due: Instant) {
        let shared = self.shared.clone();
        let tree = &shared.workload.tree;
        let prompt_blocks = tree.depth(request.prompt);
        tree.chain_into(request.output, &mut self.chain);
        let keys: Vec<BlockKey> = self.chain.iter().map(|block| shared.keys[block.index()]).collect();

        // The upper bound on hits: the blocks from all requests sent before this one.
        let bound_blocks = shared.infinite_cache.lock().observe(tree, request.prompt, request.output);
        // A store can be expected to have only the blocks of the requests that are also done.
        let completed_blocks = shared.completed_cache.lock().held_prefix(tree, request.prompt);

        // Like an engine, the handler names its request by one trace in all calls.
        let trace = Some(new_trace());
        let lookups = with_trace(trace, self.lookup(worker, &keys[..prompt_blocks], due)).await;
        let hit_blocks = with_trace(trace, self.get(worker, &keys, &lookups)).await;
        drop(lookups);
        with_trace(trace, self.put(worker, &keys, hit_blocks, request)).await;
        shared.completed_cache.lock().observe(tree, request.prompt, request.output);

        // Blocks of the bound that no finished request had put were still being computed by another request, and count as
        // raced. Hits are excluded from them, because a block can be a hit before the request that puts it is done.
        let available_blocks = completed_blocks.max(hit_blocks);
        let reuse = PromptReuse {
            blocks: prompt_blocks as u64,
            hit_blocks: hit_blocks as u64,
            bound_blocks: bound_blocks as u64,
            raced_blocks: bound_blocks.saturating_sub(available_blocks) as u64,
        };
        self.record_request(worker, request, due, &reuse);
    }

    /// Looks up the chain `keys` in parts of [`CHAIN_BLOCKS_MAX`] blocks, and returns the cached prefix of each part.
    /// Stops after a part with a missing block, and at a failed call, which is counted as an error. The recorded latency
    /// is measured from `due`.
    async fn lookup(
        &mut self,
        worker: usize,
        keys: &[BlockKey],
        due: Instant,
    ) -> Vec<HeldPrefix<S::Locations>> {
        let shared = self.shared.clone();
        let deadline = shared.settings.deadline;
        let mut lookups = Vec::new();
        for part in keys.chunks(CHAIN_BLOCKS_MAX) {
            let call = shared.stores[worker].lookup(part, deadline);
            let prefix = match with_timeout(deadline, call).await {
                Ok(prefix) => prefix,
                Err(kind) => {
                    self.records.errors.push(kind);
                    break;
                }
            };
            if prefix.blocks > part.len() {
                self.records.errors.push(StoreErrorKind::Contract);
                break;
            }
            let has_missing_block = prefix.blocks < part.len();
            lookups.push(prefix);
            if has_missing_block {
                break;
            }
        }

        let mut metrics = shared.worker_metrics[worker].lock();
        metrics.lookup.record(due.elapsed());
        self.flush_records(&mut metrics);
        lookups
    }

    /// Reads and verifies the blocks of the chain `keys` that `lookups` have found, in batches. Returns the number of
    /// hits: the blocks that arrived intact, from the start of the chain up to the first gap.
    async fn get(&mut self, worker: usize, keys: &[BlockKey], lookups: &[HeldPrefix<S::Locations>]) -> usize {
        let batch_blocks = self.shared.settings.batch_blocks();
        let began = Instant::now();
        let mut hit_blocks = 0;
        'lookups: for (prefix, part) in lookups.iter().zip(keys.chunks(CHAIN_BLOCKS_MAX)) {
            for start in (0..prefix.blocks).step_by(batch_blocks) {
                let end = prefix.blocks.min(start + batch_blocks);
                let batch = &part[start..end];
                let intact_blocks = self.get_batch(worker, &prefix.locations, start..end, batch).await;
                hit_blocks += intact_blocks;
                // An engine computes everything after the first gap, so later blocks are not requested.
                if intact_blocks < batch.len() {
                    break 'lookups;
                }
            }
        }

        let has_sent_get = lookups.iter().any(|prefix| prefix.blocks > 0);
        if has_sent_get {
            self.shared.worker_metrics[worker].lock().get_chain.record(began.elapsed());
        }
        hit_blocks
    }

    /// Reads and verifies the blocks `keys` in one call, and records the results in the metrics of `worker`. `range` has
    /// their positions in the lookup that returned `locations`. Returns how many of the blocks arrived intact before the
    /// first gap.
    async fn get_batch(
        &mut self,
        worker: usize,
        locations: &S::Locations,
        range: Range<usize>,
        keys: &[BlockKey],
    ) -> usize {
        let shared = self.shared.clone();
        let deadline = shared.settings.deadline;
        self.read_statuses.clear();
        self.read_statuses.resize(keys.len(), ReadStatus::Pending);

        let mut sink = |block: ReadBlock<'_>| self.receive_read(block, keys);
        let busy = BusyGuard::new(&shared.get_clock);
        let call = shared.stores[worker].get(locations, range, keys, deadline, &mut sink);
        let result = with_timeout(deadline, call).await;
        drop(busy);

        if let Err(kind) = result {
            self.records.errors.push(kind);
        }
        let lost_blocks = self.read_statuses.iter().filter(|status| **status != ReadStatus::Intact).count();
        self.records.lost_blocks += lost_blocks as u64;
        self.flush_records(&mut shared.worker_metrics[worker].lock());

        self.read_statuses.iter().take_while(|status| **status == ReadStatus::Intact).count()
    }

    /// Handles one block that the store delivers during the get of `keys`: verifies its bytes, sets its entry in
    /// `read_statuses`, and records its latency and any error.
    fn receive_read(&mut self, block: ReadBlock<'_>, keys: &[BlockKey]) {
        // A store may report only requested blocks, and each of them once.
        let Some(status @ ReadStatus::Pending) = self.read_statuses.get_mut(block.index) else {
            self.records.errors.push(StoreErrorKind::Contract);
            return;
        };
        if let Some(kind) = block.failure {
            self.records.errors.push(kind);
        }
        let Some(bytes) = block.bytes else {
            *status = ReadStatus::Missing;
            return;
        };

        let began = Instant::now();
        match content::verify(&keys[block.index], self.shared.settings.block_bytes, bytes) {
            Ok(()) => *status = ReadStatus::Intact,
            Err(wrong_bytes) => {
                *status = ReadStatus::Missing;
                self.records.wrong_examples.push(wrong_bytes.to_string());
            }
        }
        self.records.verify_time += began.elapsed();
        self.records.reads.push(ReadRecord {
            latency: block.latency,
            bytes: bytes.len() as u64,
            tier: block.tier,
        });
    }

    /// Generates the blocks of the chain `keys` after the first `hit_blocks`, which an engine would have to compute, and
    /// puts them in batches. The recorded latency covers only the calls to the store.
    async fn put(&mut self, worker: usize, keys: &[BlockKey], hit_blocks: usize, request: &Request) {
        let shared = self.shared.clone();
        let batch_blocks = shared.settings.batch_blocks();
        let mut latency = Duration::ZERO;
        for start in (hit_blocks..keys.len()).step_by(batch_blocks) {
            let end = keys.len().min(start + batch_blocks);
            let payloads = self.compute_payloads(&keys[start..end]);
            let blocks = self.split_into_blocks(&payloads, keys, start..end, request);
            latency += self.put_batch(worker, &blocks).await;

            // The buffer can be reused only without other references. If the store still has one, the next batch
            // gets a new buffer.
            drop(blocks);
            self.put_buffer = payloads.try_into_mut().unwrap_or_default();
            self.flush_records(&mut shared.worker_metrics[worker].lock());
        }

        let has_sent_put = hit_blocks < keys.len();
        if has_sent_put {
            shared.worker_metrics[worker].lock().put_chain.record(latency);
        }
    }

    /// Writes the contents of the blocks `keys` one after another into `put_buffer`, and returns that buffer. It may be
    /// longer than the contents, because it is reused.
    fn compute_payloads(&mut self, keys: &[BlockKey]) -> Bytes {
        let block_bytes = self.shared.settings.block_bytes;
        let total_bytes = keys.len() * block_bytes;
        let mut buffer = std::mem::take(&mut self.put_buffer);
        if buffer.len() < total_bytes {
            buffer.resize(total_bytes, 0);
        }
        for (key, payload) in keys.iter().zip(buffer.chunks_exact_mut(block_bytes)) {
            content::fill(key, payload);
        }
        buffer.freeze()
    }

    /// Returns a [`PutBlock`] for each of the blocks `keys[depths]`, with the priority that `request` gives it. The bytes
    /// of these blocks are consecutive slices of `payloads`, from its start.
    fn split_into_blocks(
        &self,
        payloads: &Bytes,
        keys: &[BlockKey],
        depths: Range<usize>,
        request: &Request,
    ) -> Vec<PutBlock> {
        let block_bytes = self.shared.settings.block_bytes;
        let mut blocks = Vec::with_capacity(depths.len());
        for (index, depth) in depths.enumerate() {
            let offset = index * block_bytes;
            blocks.push(PutBlock {
                key: keys[depth],
                parent: if depth == 0 { None } else { Some(keys[depth - 1]) },
                depth,
                bytes: payloads.slice(offset..offset + block_bytes),
                retention: Retention { priority: request.priority_at(depth), duration_ms: None },
            });
        }
        blocks
    }

    /// Puts `blocks` in one call, and collects their outcomes and any error in `records`, which the caller must flush.
    /// Returns the duration of the call.
    async fn put_batch(&mut self, worker: usize, blocks: &[PutBlock]) -> Duration {
        let shared = self.shared.clone();
        let deadline = shared.settings.deadline;
        let mut is_reported = vec![false; blocks.len()];

        let mut sink = |block: WrittenBlock| self.receive_write(block, &mut is_reported);
        let began = Instant::now();
        let busy = BusyGuard::new(&shared.put_clock);
        let call = shared.stores[worker].put(blocks, deadline, &mut sink);
        let result = with_timeout(deadline, call).await;
        drop(busy);
        let latency = began.elapsed();

        if let Err(kind) = result {
            self.records.errors.push(kind);
        }
        latency
    }

    /// Records one block's outcome in a put. `is_reported` has an element for each block in that put.
    fn receive_write(&mut self, block: WrittenBlock, is_reported: &mut [bool]) {
        // A store may report only the blocks of the put, and each of them once.
        if block.index >= is_reported.len() || is_reported[block.index] {
            self.records.errors.push(StoreErrorKind::Contract);
            return;
        }
        is_reported[block.index] = true;
        self.records.writes.push(block);
    }

    /// Moves the records of the last call into the progress counters and `metrics`.
    fn flush_records(&mut self, metrics: &mut WorkerMetrics) {
        let bytes_read = self.records.reads.iter().map(|read| read.bytes).sum();
        let wrong_blocks = self.records.wrong_examples.len() as u64;
        self.shared.counters.bytes.fetch_add(bytes_read, Ordering::Relaxed);
        self.shared.counters.wrong_blocks.fetch_add(wrong_blocks, Ordering::Relaxed);

        let block_bytes = self.shared.settings.block_bytes as u64;
        self.records.move_into(metrics, self.shared.started.elapsed(), block_bytes);
    }

    /// Counts a request that is done, in the metrics of `worker` and in the progress counters.
    fn record_request(&self, worker: usize, request: &Request, due: Instant, reuse: &PromptReuse) {
        // In a trace, the last block of a prompt can be incomplete.
        let block_tokens = u64::from(self.shared.workload.block_tokens);
        let hit_tokens = (reuse.hit_blocks * block_tokens).min(request.input_tokens);
        let bound_tokens = (reuse.bound_blocks * block_tokens).min(request.input_tokens);
        let elapsed = self.shared.started.elapsed();

        let mut metrics = self.shared.worker_metrics[worker].lock();
        metrics.requests += 1;
        metrics.blocks += reuse.blocks;
        metrics.hit_blocks += reuse.hit_blocks;
        metrics.bound_blocks += reuse.bound_blocks;
        metrics.raced_blocks += reuse.raced_blocks;
        metrics.input_tokens += request.input_tokens;
        metrics.hit_tokens += hit_tokens;
        metrics.bound_tokens += bound_tokens;
        metrics.request.record(due.elapsed());

        let second = metrics.counts_at(elapsed);
        second.requests += 1;
        second.blocks += reuse.blocks;
        second.hit_blocks += reuse.hit_blocks;
        second.bound_blocks += reuse.bound_blocks;
        drop(metrics);

        let counters = &self.shared.counters;
        counters.requests.fetch_add(1, Ordering::Relaxed);
        counters.blocks.fetch_add(reuse.blocks, Ordering::Relaxed);
        counters.hit_blocks.fetch_add(reuse.hit_blocks, Ordering::Relaxed);
        counters.bound_blocks.fetch_add(reuse.bound_blocks, Ordering::Relaxed);
    }
}

/// Awaits `call`. If it has not returned within `deadline` plus the grace period of INV-DEADLINE, drops it and returns
/// [`StoreErrorKind::Overdue`].
async fn with_timeout<T>(
    deadline: Duration,
    call: impl Future<Output = Result<T, StoreErrorKind>>,
) -> Result<T, StoreErrorKind> {
    let timeout = deadline + Duration::from_millis(DEADLINE_GRACE_MS);
    match tokio::time::timeout(timeout, call).await {
        Ok(result) => result,
        Err(_) => Err(StoreErrorKind::Overdue),
    }
}
