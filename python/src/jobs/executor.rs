//! Job execution: calls the client and records each block's outcome.

use std::cmp::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_client::{
    CallError, Chain, ChangeResult, GetOptions, GetResult, Gpu, GpuError, LookupResult, LookupRun,
    MissReason, NotStoredReason, PrefetchResult, PrefetchTarget, PrefillDecision, PutBlock, PutOptions,
    PutResult, RequestError, ScatterList, Snapshot, StagingBuf, StoreBreaker,
};
use hearth_proto::AckLevel;
use hearth_proto::limits::DEADLINE_GRACE_MS;
use tokio::time::timeout_at;

use super::checksums::add_checksums;
use super::handle::{BlockOutcome, JobHandle, WRONG_SIZE};
use super::load::GetTicket;
use super::memory::{BlockMemory, PayloadLease, PayloadRelease, gpus_of, host_payload, payload_lease};
use super::request::{BlockOperation, PutJobOptions};

/// Maximum total size of the payload copies that one put holds at a time. A single block may exceed the limit.
const COPIES_BYTES_MAX: usize = 64 << 20;

/// How long a put waits for its connection to release the caller's memory. The wait may start at the deadline, so it takes
/// only a part of the grace period (INV-DEADLINE).
const RELEASE_TIMEOUT: Duration = Duration::from_millis(DEADLINE_GRACE_MS / 2);

/// The state that all jobs of a client share.
pub(super) struct JobExecutor {
    pub(super) breaker: StoreBreaker,
}

/// A block of a put that is still on its GPU.
struct BlockOnGpu {
    /// Position in the chain.
    index: usize,
    gpu: Gpu,
    list: ScatterList,
}

/// The copy of a block from its GPU to staging memory.
struct BlockCopy {
    /// Position in the chain.
    index: usize,
    /// The copy in progress, or why it has not started.
    snapshot: Result<Snapshot, GpuError>,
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
        let timeout = Some(time_until(until));
        match operation {
            BlockOperation::Remove => {
                let results = client.remove(chain, timeout).await;
                self.record_changes(results, "removed", job);
            }
            BlockOperation::Demote => {
                let results = client.demote(chain, 0, timeout).await;
                self.record_changes(results, "demoted", job);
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
                let decision = client.claims().single_flight(chain, &claimant, ttl, timeout).await;
                record_decision(&decision, chain.len(), job);
            }
        }
    }

    async fn look_up(&self, runs: &[LookupRun], until: Instant) -> LookupResult {
        let lookup = self.breaker.client().lookup_runs(runs, Some(time_until(until))).await;
        lookup.expect("the job has validated the number of keys")
    }

    /// Looks blocks up, and records each block's fastest tier or miss reason.
    pub(super) async fn lookup(&self, runs: &[LookupRun], job: &JobHandle, until: Instant) {
        let lookup = &self.look_up(runs, until).await;
        self.record_misses(lookup, job);
        for (index, replicas) in lookup.replicas().iter().enumerate() {
            if let Some(tier) = replicas.iter().map(|replica| replica.tier).min() {
                job.set_outcome(index, Ok(tier.as_str()));
            }
        }
    }

    /// Reads the stored blocks into the caller's memory.
    pub(super) async fn get(&self, chain: &Chain, job: &JobHandle, options: GetOptions, until: Instant) {
        let lookup = self.look_up(&[LookupRun::of_transfer(chain.keys())], until).await;
        self.get_located(&lookup, job, options, until).await;
    }

    /// Waits until the load lets a get start, and reads its blocks from the locations that the load has found. `timeout`
    /// counts from that start.
    pub(super) async fn get_in_load(
        &self,
        chain: &Chain,
        job: &JobHandle,
        options: GetOptions,
        ticket: GetTicket,
        timeout: Duration,
    ) {
        ticket.turn().await;
        let until = Instant::now() + timeout;
        let Ok(locations) = timeout_at(until.into(), ticket.locations()).await else { return };
        let Some(locations) = locations else {
            return record_all(Err(MissReason::Unreachable.as_str()), chain.len(), job);
        };
        match locations.lookup_of(chain) {
            Some(mut lookup) => {
                if let Some(block_bytes) = ticket.shared_block_bytes {
                    let options = GetOptions { timeout: Some(time_until(until)), ..options };
                    self.breaker
                        .client()
                        .fetch_to_local_node(&mut lookup, block_bytes, ticket.fetch_stall_timeout(), options)
                        .await;
                }
                self.get_located(&lookup, job, options, until).await;
            }
            None => self.get(chain, job, options, until).await,
        }
        if job.outcomes()[0].is_ok() {
            ticket.record_delivery();
        }
    }

    /// Reads the blocks that `lookup` has found into the caller's memory.
    async fn get_located(&self, lookup: &LookupResult, job: &JobHandle, options: GetOptions, until: Instant) {
        let chain = lookup.chain();
        self.record_misses(lookup, job);
        if !wait_for_gpus(job.gpus(), job, chain.len(), until).await {
            return;
        }

        let stored_indexes = (0..chain.len()).filter(|&index| !lookup.replicas()[index].is_empty());
        let blocks = job.buffers(stored_indexes);
        if blocks.is_empty() {
            // Nothing is stored, or the job was cancelled.
            return;
        }

        let options = GetOptions { timeout: Some(time_until(until)), ..options };
        let mut was_answered = false;
        let get = self.breaker.client().get(lookup, blocks, options, |index, result| {
            was_answered |= is_answer_to_get(&result);
            record_get_result(index, result, job);
        });
        get.await.expect("every position is in the chain that was looked up");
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
            let (lease, release) = payload_lease();
            let Some(blocks) = self.prepare_blocks(batch, lease, job, options, until).await else { return };
            if job.has_ended() {
                // The job was cancelled, so the memory may have changed before its checksum was computed.
                return;
            }
            if !blocks.is_empty() {
                self.put_blocks(chain, blocks, job, options.ack, until, release).await;
            }
        }
    }

    /// Returns the blocks of a batch in host memory, with their checksums; `None` if the deadline passes first. A block that
    /// cannot be copied from its GPU fails, and is left out.
    async fn prepare_blocks(
        &self,
        batch: Vec<(usize, BlockMemory)>,
        lease: PayloadLease,
        job: &JobHandle,
        options: PutJobOptions,
        until: Instant,
    ) -> Option<Vec<PutBlock>> {
        let mut on_host = Vec::new();
        let mut on_gpus = Vec::new();
        let mut copies = Vec::new();
        for (index, memory) in batch {
            if Instant::now() >= until {
                return None;
            }
            match memory {
                BlockMemory::Host(pieces) => {
                    on_host.push(put_block(index, host_payload(pieces, &lease), None, options));
                }
                BlockMemory::Gpu(gpu, list) => on_gpus.push(BlockOnGpu { index, gpu, list }),
                BlockMemory::Snapshot(snapshot) => copies.push(BlockCopy { index, snapshot: Ok(snapshot) }),
            }
        }
        // From here on, only the payloads hold the lease.
        drop(lease);
        let mut blocks = timeout_at(until.into(), add_checksums(on_host)).await.ok()?;

        // All copies from GPUs are started before the first one is awaited.
        let new_copies = timeout_at(until.into(), self.start_copies(on_gpus)).await.ok()?;
        for copy in copies.into_iter().chain(new_copies) {
            let index = copy.index;
            match timeout_at(until.into(), copy.into_payload()).await {
                Ok(Ok((payload, crc32))) => blocks.push(put_block(index, payload, Some(crc32), options)),
                Ok(Err(error)) => {
                    tracing::warn!(%error, "cannot copy a block from its GPU");
                    job.set_outcome(index, Err(NotStoredReason::Failed.as_str()));
                }
                Err(_late) => return None,
            }
        }
        Some(blocks)
    }

    /// Waits for staging memory, and starts to copy blocks from their GPUs to it.
    async fn start_copies(&self, blocks: Vec<BlockOnGpu>) -> Vec<BlockCopy> {
        if blocks.is_empty() {
            return Vec::new();
        }
        let lens: Vec<usize> = blocks.iter().map(|block| block.list.len()).collect();
        let memory = &self.breaker.client().config().memory;
        // The list is empty if the staging memory is too small, or cannot be created.
        let staging_bufs = memory.wait_for_staging_bufs(&lens).await.unwrap_or_default();

        let task = tokio::task::spawn_blocking(move || {
            let mut staging_bufs = staging_bufs.into_iter();
            let mut copies = Vec::with_capacity(blocks.len());
            for block in blocks {
                let index = block.index;
                let snapshot = match staging_bufs.next() {
                    Some(staging_buf) => block.start_copy(staging_buf),
                    None => Err(GpuError::Busy),
                };
                copies.push(BlockCopy { index, snapshot });
            }
            copies
        });
        task.await.unwrap_or_default()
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
        let options = PutOptions { ack, timeout: Some(time_until(until)) };
        let put = self.breaker.client().put_each(chain, &blocks, options, |position, result| {
            was_answered |= is_answer_to_put(result);
            job.set_outcome(blocks[position].index, outcome_of(result));
        });
        put.await.expect("the job request has validated sizes and positions");

        // The connection may still read payloads that were sent from the caller's memory without a copy.
        drop(blocks);
        let _all_dropped = tokio::time::timeout(RELEASE_TIMEOUT, release.wait()).await;

        if !was_answered {
            self.breaker.report_failure();
        }
    }

    /// Brings blocks to a tier of a node.
    async fn prefetch(&self, chain: &Chain, target: PrefetchTarget, job: &JobHandle, until: Instant) {
        let results = match self.breaker.client().prefetch(chain, target, Some(time_until(until))).await {
            Ok(results) => results,
            Err(RequestError::UnknownNode { .. }) => {
                return record_all(Err("unknown_node"), chain.len(), job);
            }
            Err(_) => return record_all(Err("invalid_tier"), chain.len(), job),
        };
        for (index, result) in results.into_iter().enumerate() {
            let outcome = match result {
                PrefetchResult::Ready => Ok(target.tier.as_str()),
                PrefetchResult::NotStored => Err(MissReason::NotStored.as_str()),
                PrefetchResult::Full => Err(NotStoredReason::Full.as_str()),
                PrefetchResult::Unknown => Err(NotStoredReason::Unknown.as_str()),
            };
            job.set_outcome(index, outcome);
        }
    }

    /// Records the results of a removal or a demotion. `success` is the outcome of a block that was changed.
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

    /// Records the reason for each miss in a lookup.
    fn record_misses(&self, lookup: &LookupResult, job: &JobHandle) {
        if lookup.source().is_none() {
            self.breaker.report_failure();
        }
        let reason = if lookup.is_complete() { MissReason::NotStored } else { MissReason::Unreachable };
        for (index, replicas) in lookup.replicas().iter().enumerate() {
            if replicas.is_empty() {
                job.set_outcome(index, Err(reason.as_str()));
            }
        }
    }
}

impl BlockOnGpu {
    /// Starts to copy the block to `staging_buf`.
    fn start_copy(self, staging_buf: StagingBuf) -> Result<Snapshot, GpuError> {
        let mut snapshots = self.gpu.snapshot(vec![(self.list, staging_buf)])?;
        // The GPU takes no snapshot if it has no memory free for it.
        snapshots.pop().ok_or(GpuError::Busy)
    }
}

impl BlockCopy {
    /// Waits for the copy, and returns its bytes and their crc32.
    async fn into_payload(self) -> Result<(Bytes, u32), GpuError> {
        self.snapshot?.into_payload().await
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

fn put_block(index: usize, payload: Bytes, crc32: Option<u32>, options: PutJobOptions) -> PutBlock {
    PutBlock { retention: options.retention, crc32, ..PutBlock::new(index, payload) }
}

/// Whether the result of a block shows that a node has responded to the get.
fn is_answer_to_get(result: &GetResult) -> bool {
    !matches!(result, GetResult::Miss { reason: MissReason::Deadline | MissReason::Unreachable, .. })
}

/// Whether the result of a block shows that a node has responded to the put.
fn is_answer_to_put(result: PutResult) -> bool {
    !matches!(result, PutResult::NotStored(NotStoredReason::Unknown | NotStoredReason::Unreachable))
}

fn record_get_result(index: usize, result: GetResult, job: &JobHandle) {
    match result {
        GetResult::Hit(hit) => job.record_hit(index, &hit),
        GetResult::Miss { reason: MissReason::BufferTooSmall, .. } => job.set_outcome(index, Err(WRONG_SIZE)),
        GetResult::Miss { reason, .. } => job.set_outcome(index, Err(reason.as_str())),
    }
}

/// Records the result of a call that concerns all blocks.
fn record_call(result: Result<&'static str, CallError>, block_count: usize, job: &JobHandle) {
    let error = match result {
        Ok(success) => return record_all(Ok(success), block_count, job),
        Err(error) => error,
    };
    tracing::debug!(%error, "a call about stored blocks failed");
    let reason = match error {
        CallError::Request(_) | CallError::Refused { .. } => "refused",
        CallError::Unavailable { .. } => MissReason::Unreachable.as_str(),
        CallError::Unknown { .. } => NotStoredReason::Unknown.as_str(),
    };
    record_all(Err(reason), block_count, job);
}

/// Records one outcome for all blocks of a job.
fn record_all(outcome: BlockOutcome, block_count: usize, job: &JobHandle) {
    for index in 0..block_count {
        job.set_outcome(index, outcome);
    }
}

/// Records who computes the first missing block.
fn record_decision(decision: &PrefillDecision, block_count: usize, job: &JobHandle) {
    let (present_blocks, first_missing_outcome) = match decision {
        PrefillDecision::Load => (block_count, Ok("stored")),
        PrefillDecision::Compute { present_blocks, .. } => (*present_blocks, Ok("claimed")),
        PrefillDecision::StillClaimed { present_blocks } => (*present_blocks, Err("claimed_by_other")),
        PrefillDecision::ComputeUnclaimed => return,
    };
    for index in 0..block_count {
        let outcome = match index.cmp(&present_blocks) {
            Ordering::Less => Ok("stored"),
            Ordering::Equal => first_missing_outcome,
            Ordering::Greater => Err(MissReason::NotStored.as_str()),
        };
        job.set_outcome(index, outcome);
    }
}

/// Waits until the GPUs have finished the engine's earlier work on the memory. Returns false if that fails or
/// takes too long. If a GPU fails, all `count` blocks of the job fail.
async fn wait_for_gpus(gpus: Vec<Gpu>, job: &JobHandle, count: usize, until: Instant) -> bool {
    for gpu in gpus {
        match timeout_at(until.into(), gpu.wait_for_engine()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot wait for the engine's work on a GPU");
                record_all(Err(MissReason::Failed.as_str()), count, job);
                return false;
            }
            Err(_late) => return false,
        }
    }
    true
}

fn time_until(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}

fn outcome_of(result: PutResult) -> BlockOutcome {
    match result {
        PutResult::Stored { existed: true, .. } => Ok("existed"),
        PutResult::Stored { existed: false, .. } => Ok("stored"),
        PutResult::NotStored(reason) => Err(reason.as_str()),
    }
}
