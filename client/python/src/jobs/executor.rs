//! Execution of jobs: calls the client and records the outcome of each block.

use std::cmp::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_client::{
    CallError, Chain, ChangeResult, GetOptions, GetResult, Gpu, GpuError, LookupResult, MissReason,
    NotStoredReason, PrefetchResult, PrefetchTarget, PrefillDecision, PutBlock, PutOptions, PutResult,
    RequestError, ScatterList, Snapshot, StoreBreaker,
};
use hearth_proto::AckLevel;

use super::handle::{BlockOutcome, JobHandle, WRONG_SIZE};
use super::memory::{BlockMemory, PayloadRelease, gpus_of, host_payload, payload_lease};
use super::request::{BlockOperation, PutJobOptions};

/// Maximum total size of the payload copies that one put holds at a time. A single block may exceed the limit.
const COPIES_BYTES_MAX: usize = 64 << 20;

/// How long a put waits for its connection to release the caller's memory, within the grace period of its deadline.
const RELEASE_WAIT_MS: u64 = 25;

/// The state that all jobs of a client share.
pub(super) struct JobExecutor {
    pub(super) breaker: StoreBreaker,
}

impl JobExecutor {
    /// Executes an operation that needs no memory of the caller.
    pub(super) async fn execute(
        &self,
        chain: &Chain,
        operation: BlockOperation,
        job: &JobHandle,
        until: Instant,
    ) {
        let client = self.breaker.client();
        let timeout = Some(left_until(until));
        match operation {
            BlockOperation::Lookup => self.record_lookup(&client.lookup(chain, timeout).await, job),
            BlockOperation::Locate => self.record_lookup(&client.locate(chain, timeout).await, job),
            BlockOperation::Remove => {
                self.record_changes(client.remove(chain, timeout).await, "removed", job);
            }
            BlockOperation::Demote => {
                self.record_changes(client.demote(chain, 0, timeout).await, "demoted", job);
            }
            BlockOperation::Prefetch(target) => self.prefetch(chain, target, job, until).await,
            BlockOperation::Retain(retention) => {
                let retained = client.set_retention(chain, retention, timeout).await;
                record_call(retained.map(|()| "retained"), chain.len(), job);
            }
            BlockOperation::Pin { id, ttl } => {
                let pinned = client.pin(id, chain, ttl, timeout).await;
                record_call(pinned.map(|_| "pinned"), chain.len(), job);
            }
            BlockOperation::Claim { claimant, ttl } => {
                let decision = client.single_flight(chain, &claimant, ttl, timeout).await;
                record_decision(&decision, chain.len(), job);
            }
        }
    }

    /// Records the fastest tier of each stored block, and the reason of each miss.
    fn record_lookup(&self, lookup: &LookupResult, job: &JobHandle) {
        self.record_misses(lookup, job);
        for (index, replicas) in lookup.replicas().iter().enumerate() {
            if let Some(tier) = replicas.iter().map(|replica| replica.tier).min() {
                job.set_outcome(index, Ok(tier.as_str()));
            }
        }
    }

    /// Reads the stored blocks into the caller's memory.
    pub(super) async fn get(&self, chain: &Chain, job: &JobHandle, options: GetOptions, until: Instant) {
        let lookup = self.breaker.client().lookup(chain, Some(left_until(until))).await;
        self.record_misses(&lookup, job);
        if !wait_for_gpus(job.gpus(), job, chain.len(), until).await {
            return;
        }
        let is_held = |index: &usize| !lookup.replicas()[*index].is_empty();
        let blocks = job.buffers((0..chain.len()).filter(is_held));
        if blocks.is_empty() {
            // Nothing is stored, or the job was cancelled.
            return;
        }
        let options = GetOptions { timeout: Some(left_until(until)), ..options };
        let mut was_answered = false;
        let got = self.breaker.client().get(&lookup, blocks, options, |index, result| match result {
            GetResult::Hit(hit) => {
                was_answered = true;
                job.record_hit(index, &hit);
            }
            GetResult::Miss { reason, .. } => {
                was_answered |= !matches!(reason, MissReason::Deadline | MissReason::Unreachable);
                let is_longer = reason == MissReason::BufferTooSmall;
                job.set_outcome(index, Err(if is_longer { WRONG_SIZE } else { reason.as_str() }));
            }
        });
        got.await.expect("every position is in the chain that was looked up");
        if !was_answered {
            self.breaker.report_failure();
        }
    }

    /// Stores blocks. Returns when the connection has released the caller's memory, or shortly after the
    /// deadline.
    pub(super) async fn put(
        &self,
        chain: &Chain,
        memory: Vec<BlockMemory>,
        job: &JobHandle,
        options: PutJobOptions,
        until: Instant,
    ) {
        if !wait_for_gpus(gpus_of(&memory), job, memory.len(), until).await {
            return;
        }
        for batch in put_batches(memory) {
            let (payload_lease, release) = payload_lease();
            let mut blocks = Vec::new();
            let mut on_gpus = Vec::new();
            let mut snapshots = Vec::new();
            for (index, place) in batch {
                if Instant::now() >= until {
                    return;
                }
                match place {
                    BlockMemory::Host(pieces) => {
                        let payload = host_payload(pieces, &payload_lease);
                        let crc32 = crc32fast::hash(&payload);
                        blocks.push(put_block(index, payload, crc32, options));
                    }
                    BlockMemory::Gpu(gpu, list) => on_gpus.push((index, gpu, list)),
                    BlockMemory::Snapshot(snapshot) => snapshots.push((index, Ok(snapshot))),
                }
            }
            drop(payload_lease);
            // All copies from GPUs are started before the first one is awaited.
            let Ok(taken) = tokio::time::timeout_at(until.into(), self.snapshot(on_gpus)).await else {
                return;
            };
            for (index, snapshot) in snapshots.into_iter().chain(taken) {
                match tokio::time::timeout_at(until.into(), async { snapshot?.into_payload().await }).await {
                    Ok(Ok((bytes, crc32))) => blocks.push(put_block(index, bytes, crc32, options)),
                    Ok(Err(error)) => {
                        tracing::warn!(%error, "cannot copy a block from its GPU");
                        job.set_outcome(index, Err(NotStoredReason::Failed.as_str()));
                    }
                    Err(_late) => return,
                }
            }
            if job.has_ended() {
                // The job was cancelled, so the memory may have changed before its checksum was computed.
                return;
            }
            if !blocks.is_empty() {
                self.put_blocks(chain, blocks, job, options.ack, until, release).await;
            }
        }
    }

    /// Waits for staging memory, and starts to copy blocks from their GPUs to it. Each has its position.
    async fn snapshot(
        &self,
        blocks: Vec<(usize, Gpu, ScatterList)>,
    ) -> Vec<(usize, Result<Snapshot, GpuError>)> {
        if blocks.is_empty() {
            return Vec::new();
        }
        let lens: Vec<usize> = blocks.iter().map(|(.., list)| list.len()).collect();
        let staged = self.breaker.client().config().memory.wait_for_staging_bufs(&lens).await;
        let mut staged = staged.into_iter().flatten();
        let take = move |(index, gpu, list): (usize, Gpu, ScatterList)| {
            let taken = staged.next().map_or(Ok(Vec::new()), |staged| gpu.snapshot(vec![(list, staged)]));
            (index, taken.and_then(|mut taken| taken.pop().ok_or(GpuError::Busy)))
        };
        tokio::task::spawn_blocking(move || blocks.into_iter().map(take).collect()).await.unwrap_or_default()
    }

    /// Stores blocks with known checksums. If the caller changes the memory before it is sent, the node
    /// rejects the block (INV-BYTES).
    async fn put_blocks(
        &self,
        chain: &Chain,
        blocks: Vec<PutBlock>,
        job: &JobHandle,
        ack: AckLevel,
        until: Instant,
        mut release: PayloadRelease,
    ) {
        let mut was_answered = false;
        let options = PutOptions { ack, timeout: Some(left_until(until)) };
        let put = self.breaker.client().put_each(chain, &blocks, options, |position, result| {
            was_answered |= !matches!(
                result,
                PutResult::NotStored(NotStoredReason::Unknown | NotStoredReason::Unreachable)
            );
            job.set_outcome(blocks[position].index, outcome_of(result));
        });
        put.await.expect("the job request has validated sizes and positions");
        drop(blocks);
        let timeout = Duration::from_millis(RELEASE_WAIT_MS);
        let _all_dropped = tokio::time::timeout(timeout, release.wait()).await;
        if !was_answered {
            self.breaker.report_failure();
        }
    }

    /// Brings blocks to a tier of a node.
    async fn prefetch(&self, chain: &Chain, target: PrefetchTarget, job: &JobHandle, until: Instant) {
        let results = self.breaker.client().prefetch(chain, target, Some(left_until(until))).await;
        let results = results.map_err(|error| match error {
            RequestError::UnknownNode { .. } => "unknown_node",
            _ => "invalid_tier",
        });
        for index in 0..chain.len() {
            let outcome = results.as_ref().map_err(|why| *why).and_then(|results| match results[index] {
                PrefetchResult::Ready => Ok(target.tier.as_str()),
                PrefetchResult::NotStored => Err(MissReason::NotStored.as_str()),
                PrefetchResult::Full => Err(NotStoredReason::Full.as_str()),
                PrefetchResult::Unknown => Err(NotStoredReason::Unknown.as_str()),
            });
            job.set_outcome(index, outcome);
        }
    }

    fn record_changes(&self, results: Vec<ChangeResult>, success: &'static str, job: &JobHandle) {
        if results.iter().all(|result| *result == ChangeResult::Unknown) {
            self.breaker.report_failure();
        }
        for (index, result) in results.into_iter().enumerate() {
            let outcome = match result {
                ChangeResult::Changed => Ok(success),
                ChangeResult::NotStored => Err(MissReason::NotStored.as_str()),
                ChangeResult::Unknown => Err(NotStoredReason::Unknown.as_str()),
            };
            job.set_outcome(index, outcome);
        }
    }

    /// Records the reason of each miss of a lookup.
    fn record_misses(&self, lookup: &LookupResult, job: &JobHandle) {
        if lookup.source().is_none() {
            self.breaker.report_failure();
        }
        let why = if lookup.source().is_some() { MissReason::NotStored } else { MissReason::Unreachable };
        for (index, replicas) in lookup.replicas().iter().enumerate() {
            if replicas.is_empty() {
                job.set_outcome(index, Err(why.as_str()));
            }
        }
    }
}

/// Divides the blocks of a put, each with its position, so that no batch copies more than [`COPIES_BYTES_MAX`].
fn put_batches(memory: Vec<BlockMemory>) -> Vec<Vec<(usize, BlockMemory)>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut copied_bytes = 0;
    for (index, block) in memory.into_iter().enumerate() {
        if !batch.is_empty() && copied_bytes + block.copied_bytes() > COPIES_BYTES_MAX {
            batches.push(std::mem::take(&mut batch));
            copied_bytes = 0;
        }
        copied_bytes += block.copied_bytes();
        batch.push((index, block));
    }
    batches.push(batch);
    batches
}

fn put_block(index: usize, payload: Bytes, crc32: u32, options: PutJobOptions) -> PutBlock {
    PutBlock { retention: options.retention, crc32: Some(crc32), ..PutBlock::new(index, payload) }
}

/// Records the result of a call that concerns all blocks.
fn record_call(result: Result<&'static str, CallError>, blocks: usize, job: &JobHandle) {
    let outcome = result.map_err(|error| {
        tracing::debug!(%error, "a call about stored blocks failed");
        match error {
            CallError::Request(_) | CallError::Refused { .. } => "refused",
            CallError::Unavailable { .. } => MissReason::Unreachable.as_str(),
            CallError::Unknown { .. } => NotStoredReason::Unknown.as_str(),
        }
    });
    (0..blocks).for_each(|index| job.set_outcome(index, outcome));
}

/// Records who computes the first missing block.
fn record_decision(decision: &PrefillDecision, blocks: usize, job: &JobHandle) {
    let (present_blocks, next) = match decision {
        PrefillDecision::Load => (blocks, Ok("stored")),
        PrefillDecision::Compute { present_blocks, .. } => (*present_blocks, Ok("claimed")),
        PrefillDecision::StillClaimed { present_blocks } => (*present_blocks, Err("claimed_by_other")),
        PrefillDecision::ComputeUnclaimed => return,
    };
    for index in 0..blocks {
        let outcome = match index.cmp(&present_blocks) {
            Ordering::Less => Ok("stored"),
            Ordering::Equal => next,
            Ordering::Greater => Err(MissReason::NotStored.as_str()),
        };
        job.set_outcome(index, outcome);
    }
}

/// Waits until the GPUs have finished the engine's earlier work on the memory. Returns false if that fails or
/// takes too long. The `count` blocks of the job fail with the GPU.
async fn wait_for_gpus(gpus: Vec<Gpu>, job: &JobHandle, count: usize, until: Instant) -> bool {
    for gpu in gpus {
        match tokio::time::timeout_at(until.into(), gpu.wait_for_engine()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot wait for the engine's work on a GPU");
                (0..count).for_each(|index| job.set_outcome(index, Err(MissReason::Failed.as_str())));
                return false;
            }
            Err(_late) => return false,
        }
    }
    true
}

fn left_until(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}

fn outcome_of(result: PutResult) -> BlockOutcome {
    match result {
        PutResult::Stored { existed: true, .. } => Ok("existed"),
        PutResult::Stored { existed: false, .. } => Ok("stored"),
        PutResult::NotStored(reason) => Err(reason.as_str()),
    }
}
