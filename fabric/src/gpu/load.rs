//! Loads: a thread copies arrived blocks to the ring, and launches the kernel that places them in the engine's pages.
//!
//! A driver function may take long, because it waits for a lock that the engine holds. Therefore no thread of an async
//! runtime calls the driver for a load.
//!
//! The thread takes the queued blocks in batches. CPUs copy the blocks that are not in pinned memory to the upload buffer,
//! while the GPU uploads and places the batch before. The driver never reads memory that is not pinned, because it would
//! copy it with one thread and block the engine's calls meanwhile.
//!
//! *Invariants*: kernels run in the order in which their blocks were queued. A block of an abandoned get therefore never
//! overwrites that of a later get (INV-FENCE).
#![allow(unsafe_code)] // Guarantees that memory stays valid while a device uses it.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};

use hearth_proto::limits::CHAIN_BLOCKS_MAX;

use super::memory::ScatterList;
use super::planted_bugs::PlantedBug;
use super::revocation::{InFlightCopy, WritePermission};
use super::ring::{Ring, RingSlot};
use super::upload_buffer::UploadBuffer;
use super::waiter::{Waiter, spawn};
use crate::drivers::cuda::{Context, Direction, GpuError, Kernel, Launch, LaunchMemory, Stream};
use crate::drivers::range_pool::{PoolRange, RangePool};
use crate::shm::{LeasedBytes, StagingBuf};

/// Maximum number of queued blocks for one GPU. It allows all blocks of two chains of maximum length.
const QUEUED_BLOCKS_MAX: usize = 2 * CHAIN_BLOCKS_MAX;
/// Queued blocks share the event of their end until they fill 1/N of the ring, where N is this value. Each event wakes three
/// threads here and one in the node. Two batches fit into the ring, and take the bus 0.6 ms each by default.
const BATCH_DIVISOR: usize = 3;

/// The memory in which a block has arrived. The block is at its start.
pub(crate) enum ArrivedBlock {
    /// The arena of a node on this host.
    Leased(LeasedBytes),
    Staged(StagingBuf),
    /// The ring of the GPU, into which a node's RDMA device has written.
    InRing(RingSlot),
    /// Memory that is not pinned.
    Plain(Vec<u8>),
}

/// Takes the crc32 of the bytes that were placed. It is `None` if nothing was placed, because the engine has revoked its
/// memory or the lease of the block has ended.
pub(super) type OnPlaced = Box<dyn FnOnce(Result<Option<u32>, GpuError>) + Send>;

/// A block to place.
pub(crate) struct LoadJob {
    pub(super) block: ArrivedBlock,
    /// Length of the block in bytes. It is not zero, and fits into the ring and the scatter list.
    pub(super) len: usize,
    /// The checksum with which the block was stored. Other bytes are replaced by zeros. `None` accepts any bytes.
    pub(super) expected_crc32: Option<u32>,
    pub(super) scatter_list: ScatterList,
    pub(super) permission: Arc<WritePermission>,
    pub(super) on_placed: OnPlaced,
}

impl LoadJob {
    /// Returns the block if it is on the host in memory that is not pinned.
    fn unpinned_bytes(&self) -> Option<&[u8]> {
        let memory = match &self.block {
            ArrivedBlock::Leased(leased) => leased.bytes(),
            ArrivedBlock::Plain(bytes) => bytes,
            ArrivedBlock::Staged(staged) if !staged.is_pinned() => staged.as_ref(),
            ArrivedBlock::Staged(_) | ArrivedBlock::InRing(_) => return None,
        };
        Some(&memory[..self.len])
    }

    /// Fails a job that was not queued.
    pub(crate) fn refuse(self) {
        (self.on_placed)(Err(GpuError::Busy));
    }
}

/// The queue of the thread, which ends after this was dropped and all jobs are done.
pub(super) struct LoadQueue(SyncSender<LoadJob>);

impl LoadQueue {
    /// Starts the threads. `ring_bytes` are allocated for blocks that arrive on the host. The context must be current.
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
            waiter: Waiter::start(format!("gpu{ordinal}-loaded"), PlantedBug::LoadEndsBeforeKernel)?,
            needs_flush: context.needs_flush_of_peer_writes(),
            batch: Vec::new(),
            batch_bytes: 0,
        };
        let ((queue, queued), context) = (sync_channel(QUEUED_BLOCKS_MAX), Arc::clone(context));
        spawn(format!("gpu{ordinal}-load"), move || loader.run(&context, &queued))?;
        Ok(Self(queue))
    }

    /// Queues a job behind all earlier ones, or returns it if too many are waiting.
    pub(super) fn push(&self, job: LoadJob) -> Option<LoadJob> {
        let (TrySendError::Full(job) | TrySendError::Disconnected(job)) = self.0.try_send(job).err()?;
        Some(job)
    }
}

/// The state of the thread. The streams are first, because dropping them waits for their work.
struct Loader {
    uploads: Stream,
    /// Apart from the uploads, so that the bus is busy while a kernel runs.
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

impl Loader {
    fn run(mut self, context: &Context, queued: &Receiver<LoadJob>) {
        for first in queued {
            let _entered = match context.enter() {
                Ok(entered) => entered,
                Err(error) => {
                    (first.on_placed)(Err(error));
                    continue;
                }
            };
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

    /// Allocates the memory of a job. Only earlier jobs hold such memory, and all of them are submitted before the wait for
    /// it, so that wait ends with their kernels.
    fn reserve(&mut self, job: LoadJob) -> ReservedLoad {
        let (ring, launch_memory) = (Arc::clone(&self.ring), Arc::clone(&self.launch_memory));
        let mut take = |pool: &Arc<RangePool>, len: usize| -> Option<PoolRange> {
            pool.try_take(len).or_else(|| {
                self.submit_batch();
                futures::executor::block_on(pool.take(len))
            })
        };
        let slot = (!matches!(job.block, ArrivedBlock::InRing(_)))
            .then(|| ring.slot(take(&ring.pool, job.len).expect("a block fits into the ring")));
        let launch = launch_memory.prepare(job.scatter_list.pieces(), job.len, take);
        ReservedLoad {
            job,
            launch: launch.expect("the pieces of a block are limited"),
            slot,
            in_flight: None,
        }
    }

    /// Copies and submits the blocks of the batch, and passes them to the waiter.
    fn submit_batch(&mut self) {
        if self.batch.is_empty() {
            return;
        }
        let mut batch = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        let unpinned: Vec<_> =
            batch.iter().filter_map(|load| load.slot.as_ref().zip(load.job.unpinned_bytes())).collect();
        // SAFETY: `fill` needs distinct slots without an upload in flight. Each load has a slot of its own, which its
        // previous owner has kept until its upload was complete.
        unsafe { self.upload_buffer.fill(&unpinned) };
        let submitted = batch.iter_mut().try_for_each(|load| self.submit(load));
        self.complete(batch, submitted);
    }

    /// Submits the uploads and the kernel. The caller passes `load` to the waiter afterwards, also after an error.
    fn submit(&self, load: &mut ReservedLoad) -> Result<(), GpuError> {
        let ReservedLoad { job, launch, slot, in_flight } = load;
        // The node may have reused the memory during the copy, and the get has ended anyway (INV-FENCE).
        if matches!(&job.block, ArrivedBlock::Leased(leased) if !leased.is_current()) {
            return Ok(());
        }
        // SAFETY: `upload` needs a launch that outlives the copy. The waiter keeps the load until then.
        unsafe { launch.upload(&self.uploads) }?;
        let address = match (&job.block, slot) {
            (ArrivedBlock::InRing(slot), _) => {
                if self.needs_flush {
                    self.ring.region.context.flush_peer_writes()?;
                }
                slot.address()
            }
            (_, slot) => {
                let slot = slot.as_ref().expect("a block on the host has a slot");
                self.upload(job, slot)?;
                slot.address()
            }
        };
        if !PlantedBug::KernelBeforeUpload.is_on() {
            self.kernels.wait_for(&self.uploads)?;
        }
        *in_flight = job.permission.begin_copy();
        if in_flight.is_none() {
            return Ok(());
        }
        // The kernel clears a damaged block itself. A later launch for that could overwrite the block of a later get.
        let direction = match job.expected_crc32 {
            Some(crc32) => Direction::ScatterVerified { crc32 },
            None => Direction::Scatter,
        };
        // SAFETY: `launch` needs valid memory, and a stream that waits for the upload of the pieces. The waiter keeps the
        // load with its slot and its scatter list, and this loader waits for its streams before it drops the kernel.
        unsafe { self.kernel.launch(&self.kernels, launch, address, direction) }
    }

    /// Uploads a block to its slot: from its own memory if that is pinned, and else from the upload buffer.
    fn upload(&self, job: &LoadJob, slot: &RingSlot) -> Result<(), GpuError> {
        let from = match &job.block {
            ArrivedBlock::Staged(staged) if staged.is_pinned() => staged.as_ref().as_ptr(),
            _ => self.upload_buffer.start_of(slot).cast_const(),
        };
        // SAFETY: `upload` needs memory that stays valid during the copy. The waiter keeps the block and the slot, and this
        // loader waits for its streams before it drops the upload buffer.
        unsafe { self.uploads.upload(slot.address(), from, job.len) }
    }

    /// Completes the jobs of a batch when the GPU has finished the work so far.
    fn complete(&self, batch: Vec<ReservedLoad>, submitted: Result<(), GpuError>) {
        self.waiter.complete_after(&[&self.uploads, &self.kernels], submitted, |completed| {
            // All memory is released first, because a callback may wait for a thread that revokes a later block.
            let placed: Vec<_> = batch
                .into_iter()
                .map(|load| (load.job.on_placed, load.in_flight.map(|_| load.launch.crc32())))
                .collect();
            for (on_placed, crc32) in placed {
                on_placed(completed.clone().map(|()| crc32));
            }
        });
    }
}
