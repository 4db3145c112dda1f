//! Request handling: lookup, get, verification and put for one request at a time.

use std::future::Future;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use hearth_proto::limits::{CHAIN_BLOCKS_MAX, DEADLINE_GRACE_MS};
use hearth_proto::{BlockKey, Retention, Tier};
use parking_lot::Mutex;

use super::ReplayState;
use super::metrics::{BusyClock, WorkerMetrics};
use super::store::{BlockStore, HeldPrefix, PutBlock, PutOutcome, ReadBlock, StoreErrorKind, WrittenBlock};
use crate::content;
use crate::sessions::{ChainTip, Request};

/// Serves requests one at a time and reuses its buffers.
pub(super) struct RequestHandler<S> {
    shared: Arc<ReplayState<S>>,
    tips: Vec<ChainTip>,
    statuses: Vec<ReadStatus>,
    records: CallRecords,
    buffer: BytesMut,
}

/// Status of one block of a get.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadStatus {
    Pending,
    Missing,
    Complete,
}

/// Results of a call, recorded by its callback. They are added to the metrics after the call, because no lock
/// may be held while the call runs.
#[derive(Default)]
struct CallRecords {
    read: Vec<(Duration, u64, Option<Tier>)>,
    written: Vec<(Duration, PutOutcome)>,
    wrong_examples: Vec<String>,
    errors: Vec<StoreErrorKind>,
    lost_blocks: u64,
    verify_time: Duration,
}

impl CallRecords {
    /// Moves the results into the metrics of the worker.
    fn move_into(&mut self, metrics: &mut WorkerMetrics, elapsed: Duration, block_bytes: u64) {
        let (read_before, written_before) = (metrics.bytes_read, metrics.bytes_written);
        for (latency, bytes, tier) in self.read.drain(..) {
            metrics.record_read(bytes, tier);
            metrics.get_block.record(latency);
        }
        for (latency, outcome) in self.written.drain(..) {
            metrics.record_write(block_bytes, outcome);
            metrics.put_block.record(latency);
        }
        self.wrong_examples.drain(..).for_each(|example| metrics.record_wrong_block(example));
        self.errors.drain(..).for_each(|kind| metrics.record_error(kind));
        metrics.lost_blocks += std::mem::take(&mut self.lost_blocks);
        metrics.verify_time += std::mem::take(&mut self.verify_time);
        let (read, written) = (metrics.bytes_read - read_before, metrics.bytes_written - written_before);
        let second = metrics.counts_at(elapsed);
        second.bytes_read += read;
        second.bytes_written += written;
    }
}

/// Counts a call in a [`BusyClock`] until the guard is dropped.
struct BusyGuard<'a>(&'a Mutex<BusyClock>);

impl<'a> BusyGuard<'a> {
    fn new(clock: &'a Mutex<BusyClock>) -> Self {
        clock.lock().enter(Instant::now());
        Self(clock)
    }
}

impl Drop for BusyGuard<'_> {
    fn drop(&mut self) {
        self.0.lock().leave(Instant::now());
    }
}

impl<S: BlockStore> RequestHandler<S> {
    pub(super) fn new(shared: Arc<ReplayState<S>>) -> Self {
        Self {
            shared,
            tips: Vec::new(),
            statuses: Vec::new(),
            records: CallRecords::default(),
            buffer: BytesMut::new(),
        }
    }

    /// Serves `request` through the store of `worker`. `due` is the time at which it should have been sent.
    pub(super) async fn serve(&mut self, worker: usize, request: &Request, due: Instant) {
        let shared = self.shared.clone();
        let tree = &shared.workload.tree;
        let prompt_blocks = tree.depth(request.prompt);
        tree.chain_into(request.output, &mut self.tips);
        let keys: Vec<BlockKey> = self.tips.iter().map(|tip| shared.keys[tip.index()]).collect();
        let bound = shared.infinite_cache.lock().observe(tree, request.prompt, request.output);
        let completed = shared.completed_cache.lock().held_prefix(tree, request.prompt);

        let parts = self.lookup(worker, &keys[..prompt_blocks], due).await;
        let hits = self.get(worker, &keys, &parts).await;
        drop(parts);
        self.put(worker, &keys, hits, request).await;
        shared.completed_cache.lock().observe(tree, request.prompt, request.output);
        // Blocks of the bound that no request had finished computing when this one was sent.
        let raced = bound.saturating_sub(completed.max(hits));
        self.record_request(worker, request, due, [prompt_blocks, hits, bound, raced]);
    }

    /// Looks up the chain. Returns one element for each call; there is a further call only if all blocks of
    /// the previous one are cached. Latency is measured from `due`.
    async fn lookup(
        &mut self,
        worker: usize,
        chain: &[BlockKey],
        due: Instant,
    ) -> Vec<HeldPrefix<S::Locations>> {
        let shared = self.shared.clone();
        let mut parts = Vec::new();
        for part in chain.chunks(CHAIN_BLOCKS_MAX) {
            let call = shared.stores[worker].lookup(part, shared.settings.deadline);
            let held = match self.with_timeout(call).await {
                Ok(held) if held.blocks <= part.len() => held,
                Ok(_) => {
                    self.records.errors.push(StoreErrorKind::Contract);
                    break;
                }
                Err(kind) => {
                    self.records.errors.push(kind);
                    break;
                }
            };
            let is_complete = held.blocks == part.len();
            parts.push(held);
            if !is_complete {
                break;
            }
        }
        let mut metrics = shared.worker_metrics[worker].lock();
        metrics.lookup.record(due.elapsed());
        self.move_into(&mut metrics);
        parts
    }

    /// Reads and verifies the blocks that the lookup found. Returns how many arrived intact, from the start
    /// of the chain.
    async fn get(&mut self, worker: usize, keys: &[BlockKey], parts: &[HeldPrefix<S::Locations>]) -> usize {
        let shared = self.shared.clone();
        let batch = shared.settings.batch_blocks();
        let began = Instant::now();
        let mut hits = 0;
        'parts: for (part, chain) in parts.iter().zip(keys.chunks(CHAIN_BLOCKS_MAX)) {
            for first in (0..part.blocks).step_by(batch) {
                let range = first..part.blocks.min(first + batch);
                let requested = range.len();
                self.get_batch(worker, &part.locations, range.clone(), &chain[range]).await;
                let contiguous =
                    self.statuses.iter().take_while(|status| **status == ReadStatus::Complete).count();
                hits += contiguous;
                // An engine computes everything after the first gap, so later blocks are not requested.
                if contiguous < requested {
                    break 'parts;
                }
            }
        }
        if parts.iter().any(|part| part.blocks > 0) {
            shared.worker_metrics[worker].lock().get_chain.record(began.elapsed());
        }
        hits
    }

    async fn get_batch(
        &mut self,
        worker: usize,
        locations: &S::Locations,
        range: Range<usize>,
        part: &[BlockKey],
    ) {
        let shared = self.shared.clone();
        let block_bytes = shared.settings.block_bytes;
        let mut statuses = std::mem::take(&mut self.statuses);
        let mut records = std::mem::take(&mut self.records);
        statuses.clear();
        statuses.resize(part.len(), ReadStatus::Pending);
        let mut sink = |block: ReadBlock<'_>| {
            let Some(slot) = statuses.get_mut(block.index).filter(|slot| **slot == ReadStatus::Pending)
            else {
                records.errors.push(StoreErrorKind::Contract);
                return;
            };
            *slot = ReadStatus::Missing;
            records.errors.extend(block.failure);
            let Some(bytes) = block.bytes else { return };
            let began = Instant::now();
            match content::verify(&part[block.index], block_bytes, bytes) {
                Ok(()) => *slot = ReadStatus::Complete,
                Err(wrong) => records.wrong_examples.push(wrong.to_string()),
            }
            records.verify_time += began.elapsed();
            records.read.push((block.latency, bytes.len() as u64, block.tier));
        };
        let busy = BusyGuard::new(&shared.get_clock);
        let call = shared.stores[worker].get(locations, range, part, shared.settings.deadline, &mut sink);
        let answer = self.with_timeout(call).await;
        drop(busy);
        if let Err(kind) = answer {
            records.errors.push(kind);
        }
        records.lost_blocks +=
            statuses.iter().filter(|status| **status != ReadStatus::Complete).count() as u64;
        self.statuses = statuses;
        self.records = records;
        self.move_into(&mut shared.worker_metrics[worker].lock());
    }

    /// Computes the blocks of the chain from `hits` on, as prefill and decode would, and puts them.
    async fn put(&mut self, worker: usize, keys: &[BlockKey], hits: usize, request: &Request) {
        let shared = self.shared.clone();
        let mut latency = Duration::ZERO;
        let mut first = hits;
        for part in keys[hits..].chunks(shared.settings.batch_blocks()) {
            let (blocks, bytes) = self.compute_blocks(keys, first, part.len(), request);
            first += part.len();
            let mut records = std::mem::take(&mut self.records);
            let mut reported = vec![false; part.len()];
            let mut sink = |block: WrittenBlock| {
                match reported.get_mut(block.index).filter(|reported| !**reported) {
                    Some(reported) => {
                        *reported = true;
                        records.written.push((block.latency, block.outcome));
                    }
                    None => records.errors.push(StoreErrorKind::Contract),
                };
            };
            let began = Instant::now();
            let busy = BusyGuard::new(&shared.put_clock);
            let call = shared.stores[worker].put(&blocks, shared.settings.deadline, &mut sink);
            let answer = self.with_timeout(call).await;
            drop(busy);
            latency += began.elapsed();
            if let Err(kind) = answer {
                records.errors.push(kind);
            }
            self.records = records;
            drop(blocks);
            // If the store still references the bytes, the next part gets a new buffer.
            self.buffer = bytes.try_into_mut().unwrap_or_default();
            self.move_into(&mut shared.worker_metrics[worker].lock());
        }
        if hits < keys.len() {
            shared.worker_metrics[worker].lock().put_chain.record(latency);
        }
    }

    /// Returns `count` blocks from `first` on, and the buffer that they share.
    fn compute_blocks(
        &mut self,
        keys: &[BlockKey],
        first: usize,
        count: usize,
        request: &Request,
    ) -> (Vec<PutBlock>, Bytes) {
        let block_bytes = self.shared.settings.block_bytes;
        let mut buffer = std::mem::take(&mut self.buffer);
        if buffer.len() < count * block_bytes {
            buffer.resize(count * block_bytes, 0);
        }
        for (key, bytes) in keys[first..first + count].iter().zip(buffer.chunks_exact_mut(block_bytes)) {
            content::fill(key, bytes);
        }
        let bytes = buffer.freeze();
        let block = |index: usize| PutBlock {
            key: keys[first + index],
            parent: (first + index).checked_sub(1).map(|parent| keys[parent]),
            depth: first + index,
            bytes: bytes.slice(index * block_bytes..(index + 1) * block_bytes),
            retention: Retention { priority: request.priority_at(first + index), duration_ms: None },
        };
        ((0..count).map(block).collect(), bytes)
    }

    /// Waits for `call` until its deadline and a grace period have passed, then drops it.
    async fn with_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, StoreErrorKind>>,
    ) -> Result<T, StoreErrorKind> {
        let timeout = self.shared.settings.deadline + Duration::from_millis(DEADLINE_GRACE_MS);
        tokio::time::timeout(timeout, call).await.unwrap_or(Err(StoreErrorKind::Overdue))
    }

    fn move_into(&mut self, metrics: &mut WorkerMetrics) {
        let counters = &self.shared.counters;
        counters.bytes.fetch_add(self.records.read.iter().map(|read| read.1).sum(), Ordering::Relaxed);
        counters.wrong_blocks.fetch_add(self.records.wrong_examples.len() as u64, Ordering::Relaxed);
        let block_bytes = self.shared.settings.block_bytes as u64;
        self.records.move_into(metrics, self.shared.started.elapsed(), block_bytes);
    }

    fn record_request(
        &self,
        worker: usize,
        request: &Request,
        due: Instant,
        [blocks, hits, bound, raced]: [usize; 4],
    ) {
        let block_tokens = u64::from(self.shared.workload.block_tokens);
        let [blocks, hits, bound, raced] = [blocks, hits, bound, raced].map(|count| count as u64);
        let tokens = |blocks: u64| (blocks * block_tokens).min(request.input_tokens);
        let elapsed = self.shared.started.elapsed();
        let mut metrics = self.shared.worker_metrics[worker].lock();
        metrics.requests += 1;
        metrics.blocks += blocks;
        metrics.hit_blocks += hits;
        metrics.bound_blocks += bound;
        metrics.raced_blocks += raced;
        metrics.input_tokens += request.input_tokens;
        metrics.hit_tokens += tokens(hits);
        metrics.bound_tokens += tokens(bound);
        metrics.request.record(due.elapsed());
        let second = metrics.counts_at(elapsed);
        second.requests += 1;
        second.blocks += blocks;
        second.hit_blocks += hits;
        second.bound_blocks += bound;
        drop(metrics);
        let counters = &self.shared.counters;
        counters.requests.fetch_add(1, Ordering::Relaxed);
        counters.blocks.fetch_add(blocks, Ordering::Relaxed);
        counters.hit_blocks.fetch_add(hits, Ordering::Relaxed);
        counters.bound_blocks.fetch_add(bound, Ordering::Relaxed);
    }
}
