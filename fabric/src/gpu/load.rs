//! Loads: a thread copies received blocks to the ring, and launches the kernel that places them in the engine's pages.
//!
//! A driver function may take long, because it waits for a lock that the engine holds. Therefore no async runtime thread
//! calls the driver for a load.
//!
//! The thread takes the queued blocks in batches. CPUs copy the blocks that are not in pinned memory to the upload buffer,
//! while the GPU uploads and places the previous batch. The driver never reads memory that is not pinned, because it would
//! copy it with one thread and block the engine's calls meanwhile.
//!
//! *Invariants*: kernels run in the order in which their blocks were queued. An abandoned get's block therefore never
//! overwrites a later get's block (INV-FENCE).
#![allow(unsafe_code)] // Guarantees that memory stays valid while a device uses it.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};

use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::planted_bug;

use super::memory::ScatterList;
use super::paths::{GpuPath, GpuPaths};
use super::revocation::{InFlightCopy, WritePermission};
use super::ring::{Ring, RingSlot};
use super::upload_buffer::UploadBuffer;
use super::waiter::{EndEvent, Waiter, spawn};
use crate::drivers::cuda::{Context, Direction, GpuError, Kernel, Launch, LaunchMemory, Stream};
use crate::drivers::range_pool::{PoolRange, RangePool};
use crate::shm::{LeasedBytes, StagingBuf};

/// Maximum number of queued blocks for one GPU. It fits two maximum-length chains.
const QUEUED_BLOCKS_MAX: usize = 2 * CHAIN_BLOCKS_MAX;
/// A batch is submitted when its blocks fill 1/N of the ring, where N is this value. Two batches then fit into the
/// ring, and each occupies the bus for 0.6 ms by default.
///
/// The blocks in a batch share one event, because each event wakes three threads here and one in the node.
const BATCH_DIVISOR: usize = 3;

/// The memory in which a block has arrived. The block is at its start.
pub(crate) enum ArrivedBlock {
    /// The shared memory of a node on this host.
    Leased(LeasedBytes),
    /// The staging memory of the client.
    Staged(StagingBuf),
    /// The ring of the GPU, into which a node's RDMA device has written.
    InRing(RingSlot),
    /// Memory that is not pinned.
    Plain(Vec<u8>),
}

/// The crc32 of the bytes that were placed. It is `None` if nothing was placed, because the engine has revoked its memory or
/// the block's lease has ended.
pub(super) type PlaceResult = Result<Option<u32>, GpuError>;

/// Takes the result of a job.
pub(super) type OnPlaced = Box<dyn FnOnce(PlaceResult) + Send>;

/// How a block has come from its node.
pub(crate) struct BlockOrigin {
    /// The checksum with which the block was stored. Other bytes are replaced by zeros.
    pub(crate) crc32: u32,
    pub(crate) path: GpuPath,
    /// The statistics and the health of the GPU's paths.
    pub(crate) paths: Arc<GpuPaths>,
}

/// A block to place.
pub(crate) struct LoadJob {
    pub(super) block: ArrivedBlock,
    /// Length of the block in bytes. It is not zero, and fits into the ring and the scatter list.
    pub(super) len: usize,
    /// `None` for bytes that no node has sent. They are neither verified nor counted.
    pub(super) origin: Option<BlockOrigin>,
    pub(super) scatter_list: ScatterList,
    pub(super) permission: Arc<WritePermission>,
    pub(super) on_placed: OnPlaced,
}

impl LoadJob {
    /// Returns the bytes of the block if a CPU has to copy them to the upload buffer first, because they are in host
    /// memory that is not pinned. Returns `None` for a block in pinned memory or on the GPU.
    fn unpinned_bytes(&self) -> Option<&[u8]> {
        let memory = match &self.block {
            ArrivedBlock::Leased(leased) => leased.bytes(),
            ArrivedBlock::Plain(bytes) => bytes,
            ArrivedBlock::Staged(staged) if !staged.is_pinned() => staged.as_ref(),
            ArrivedBlock::Staged(_) | ArrivedBlock::InRing(_) => return None,
        };
        Some(&memory[..self.len])
    }

    /// Completes a job for which the queue had no space, by calling its callback with the error `Busy`.
    pub(crate) fn refuse(self) {
        (self.on_placed)(Err(GpuError::Busy));
    }
}

/// The queue for the thread that submits loads. The thread exits after the queue is dropped and all jobs are done.
pub(super) struct LoadQueue {
    jobs: SyncSender<LoadJob>,
}

impl LoadQueue {
    /// Starts the threads that load blocks into GPU `ordinal`, and returns their queue. For blocks that arrive on the host,
    /// the call allocates a ring of `ring_bytes` on the GPU, and an equally large upload buffer. The context must be current.
    pub(super) fn start(
        context: &Arc<Context>,
        kernel: &Arc<Kernel>,
        ordinal: u32,
        ring_bytes: usize,
    ) -> Result<Self, GpuError> {
        let ring = Ring::new(context, ring_bytes)?;
        let loader = Loader {
            uploads: Stream::new(context)?,
            kernels: Stream::new(context)?,
            kernel: Arc::clone(kernel),
            upload_buffer: UploadBuffer::new(&ring, ordinal)?,
            ring,
            launch_memory: LaunchMemory::new(context)?,
            waiter: Waiter::start(format!("gpu{ordinal}-loaded"))?,
            needs_flush: context.needs_flush_of_peer_writes(),
            batch: Vec::new(),
            batch_bytes: 0,
        };

        let (jobs, queued) = sync_channel(QUEUED_BLOCKS_MAX);
        let context = Arc::clone(context);
        spawn(format!("gpu{ordinal}-load"), move || loader.run(&context, &queued))?;
        Ok(Self { jobs })
    }

    /// Queues a job behind all earlier ones, or returns it if too many are waiting.
    pub(super) fn push(&self, job: LoadJob) -> Option<LoadJob> {
        match self.jobs.try_send(job) {
            Ok(()) => None,
            Err(TrySendError::Full(job) | TrySendError::Disconnected(job)) => Some(job),
        }
    }
}

/// The state of the thread that submits loads. The streams are first, because dropping them waits for their work.
struct Loader {
    uploads: Stream,
    /// Runs the kernels. It is separate from `uploads`, so that the next upload proceeds while a kernel runs.
    kernels: Stream,
    kernel: Arc<Kernel>,
    upload_buffer: UploadBuffer,
    ring: Arc<Ring>,
    launch_memory: Arc<LaunchMemory>,
    waiter: Waiter,
    /// Whether a kernel could otherwise read stale bytes in a slot that an RDMA device has written.
    needs_flush: bool,
    /// Jobs that have their memory and are not submitted yet.
    batch: Vec<ReservedLoad>,
    /// Length of their blocks together.
    batch_bytes: usize,
}

/// A job with all memory that the device uses for it.
struct ReservedLoad {
    job: LoadJob,
    launch: Launch,
    /// `None` if the block has arrived in a slot.
    slot: Option<RingSlot>,
    /// `None` unless a kernel was launched.
    in_flight: Option<InFlightCopy>,
}

/// A job whose memory was released, and whose result is not reported yet.
struct EndedLoad {
    on_placed: OnPlaced,
    /// `None` unless a kernel was launched.
    crc32: Option<u32>,
}

impl Loader {
    /// Submits the queued jobs in batches, until the queue is dropped.
    fn run(mut self, context: &Context, queued: &Receiver<LoadJob>) {
        for first in queued {
            let _entered = match context.enter() {
                Ok(entered) => entered,
                Err(error) => {
                    (first.on_placed)(Err(error));
                    continue;
                }
            };

            // A batch takes only the jobs that are queued already, so that no block waits for a later one.
            for job in std::iter::once(first).chain(queued.try_iter()) {
                let load = self.reserve(job);
                self.batch_bytes += load.job.len;
                self.batch.push(load);
                if self.batch_bytes >= self.ring.pool.len() / BATCH_DIVISOR {
                    self.submit_batch();
                }
            }
            self.submit_batch();
        }
    }

    /// Allocates the memory that the GPU needs for a job: its launch descriptor, and a slot in the ring unless the block has
    /// arrived in one. If no memory is free, the call submits the current batch and blocks until earlier jobs have completed.
    fn reserve(&mut self, job: LoadJob) -> ReservedLoad {
        let slot = if matches!(job.block, ArrivedBlock::InRing(_)) {
            None
        } else {
            let ring = Arc::clone(&self.ring);
            let range = self.take_range(&ring.pool, job.len).expect("a block fits into the ring");
            Some(ring.slot(range))
        };

        let launch_memory = Arc::clone(&self.launch_memory);
        let launch = launch_memory
            .prepare(job.scatter_list.pieces(), job.len, |pool, len| self.take_range(pool, len))
            .expect("the pieces of a block are limited");
        ReservedLoad { job, launch, slot, in_flight: None }
    }

    /// Allocates `len` bytes of `pool`. If they are not free, the call submits the current batch, and blocks the thread
    /// until they are. Returns `None` if the whole pool is shorter than `len`.
    fn take_range(&mut self, pool: &Arc<RangePool>, len: usize) -> Option<PoolRange> {
        if let Some(range) = pool.try_take(len) {
            return Some(range);
        }
        // Only earlier jobs hold this memory. Once they are all submitted, the wait lasts only until their kernels finish.
        self.submit_batch();
        futures::executor::block_on(pool.take(len))
    }

    /// Submits the loads of the current batch to the GPU, after copying the blocks that are not pinned to the upload
    /// buffer. The call does not wait for the GPU. The waiter's thread does that, and then completes the jobs.
    fn submit_batch(&mut self) {
        if self.batch.is_empty() {
            return;
        }
        let mut batch = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;

        let mut unpinned = Vec::new();
        for load in &batch {
            if let Some(slot) = &load.slot
                && let Some(bytes) = load.job.unpinned_bytes()
            {
                unpinned.push((slot, bytes));
            }
        }
        // SAFETY: `fill` needs distinct slots without an upload in flight. Each load has a slot of its own, which its
        // previous owner has kept until its upload was complete.
        unsafe { self.upload_buffer.fill(&unpinned) };

        // The waiter gets the batch after an error too, because the GPU may use the memory of the loads before the error.
        let submitted = self.submit_all(&mut batch);
        self.waiter
            .push(&[&self.uploads, &self.kernels], submitted, |end_event| finish_loads(batch, end_event));
    }

    /// Submits the loads in their order, up to the first error.
    fn submit_all(&self, batch: &mut [ReservedLoad]) -> Result<(), GpuError> {
        for load in batch {
            self.submit(load)?;
        }
        Ok(())
    }

    /// Submits the uploads and the kernel of a load. The caller passes `load` to the waiter afterwards, also after an error.
    fn submit(&self, load: &mut ReservedLoad) -> Result<(), GpuError> {
        // A block whose lease has ended is skipped: the node may have reused its memory while it was copied to the upload
        // buffer, and its get has already finished (INV-FENCE).
        if let ArrivedBlock::Leased(leased) = &load.job.block
            && !leased.is_current()
        {
            return Ok(());
        }

        let address = self.prepare_kernel_input(load)?;
        // The engine may have revoked its memory.
        let Some(copy) = load.job.permission.begin_copy() else { return Ok(()) };
        load.in_flight = Some(copy);

        // The kernel clears a damaged block itself. A later launch for that could overwrite the block of a later get.
        let direction = match &load.job.origin {
            Some(origin) => Direction::ScatterVerified { crc32: origin.crc32 },
            None => Direction::Scatter,
        };
        // SAFETY: `launch` needs valid memory, and a stream that waits for the upload of the pieces. The waiter keeps the
        // load with its slot and its scatter list, and this loader waits for its streams before it drops the kernel.
        unsafe { self.kernel.launch(&self.kernels, &load.launch, address, direction) }
    }

    /// Submits the uploads that a load's kernel needs: its piece list, and its block unless an RDMA device has written that
    /// to the GPU already. The kernel stream is made to wait for them. Returns the block's address on the GPU.
    fn prepare_kernel_input(&self, load: &ReservedLoad) -> Result<u64, GpuError> {
        // SAFETY: `upload` needs a launch that outlives the copy. The waiter keeps the load until then.
        unsafe { load.launch.upload(&self.uploads) }?;

        let address = if let ArrivedBlock::InRing(slot) = &load.job.block {
            if self.needs_flush {
                self.ring.region.context.flush_peer_writes()?;
            }
            slot.address()
        } else {
            let slot = load.slot.as_ref().expect("a block on the host has a slot");
            self.upload(&load.job, slot)?;
            slot.address()
        };

        planted_bug!(KernelBeforeUpload => return Ok(address));
        self.kernels.wait_for(&self.uploads)?;
        Ok(address)
    }

    /// Submits the copy of a block from the host to its slot on the GPU. The source is the block's own memory if that is
    /// pinned, and otherwise its copy in the upload buffer.
    fn upload(&self, job: &LoadJob, slot: &RingSlot) -> Result<(), GpuError> {
        let from = match &job.block {
            ArrivedBlock::Staged(staged) if staged.is_pinned() => staged.as_ref().as_ptr(),
            _ => self.upload_buffer.start_of(slot).cast_const(),
        };
        // SAFETY: `upload` needs memory that stays valid during the copy. The waiter keeps the block and the slot, and this
        // loader waits for its streams before it drops the upload buffer.
        unsafe { self.uploads.upload(slot.address(), from, job.len) }
    }
}

impl ReservedLoad {
    /// Counts the block for its path, if a kernel has placed it. The GPU must have finished with the load.
    fn record_path(&self) {
        if self.in_flight.is_some()
            && let Some(origin) = &self.job.origin
        {
            origin.paths.record(origin.path, self.job.len, self.launch.crc32() == origin.crc32);
        }
    }

    /// Reads the kernel's result, and releases all the load's memory. The GPU must have finished with it.
    fn into_ended(self) -> EndedLoad {
        let crc32 = if self.in_flight.is_some() { Some(self.launch.crc32()) } else { None };
        // This marks the copy as complete. A revocation of the engine's memory may be waiting for it.
        drop(self.in_flight);
        EndedLoad { on_placed: self.job.on_placed, crc32 }
    }
}

/// Waits until the GPU has finished a batch, and completes its jobs. This runs in the waiter's thread.
fn finish_loads(batch: Vec<ReservedLoad>, end_event: EndEvent) {
    planted_bug!(LoadEndsBeforeKernel => return report_loads(batch, end_event.map(drop)));
    let completed = end_event.and_then(|event| event.wait());
    report_loads(batch, completed);
}

/// Releases the memory of a batch that the GPU has finished, and then calls each job's callback with its checksum. If
/// `completed` is an error, every job receives that error instead.
fn report_loads(batch: Vec<ReservedLoad>, completed: Result<(), GpuError>) {
    // A revocation returns when the copies complete. Blocks counted after that would appear in the next load's metrics.
    if completed.is_ok() {
        for load in &batch {
            load.record_path();
        }
    }

    // All memory is released first, because a callback may wait for a thread that revokes a later block.
    let ended: Vec<EndedLoad> = batch.into_iter().map(ReservedLoad::into_ended).collect();
    for EndedLoad { on_placed, crc32 } in ended {
        match &completed {
            Ok(()) => on_placed(Ok(crc32)),
            Err(error) => on_placed(Err(error.clone())),
        }
    }
}
