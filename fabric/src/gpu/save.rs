//! Saves: a kernel gathers the pages of a block and computes its checksum, and the copy engine writes it to staging memory.
#![allow(unsafe_code)] // Guarantees that memory stays valid while a device uses it.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::memory::ScatterList;
use super::planted_bugs::PlantedBug;
use super::ring::{Ring, RingSlot};
use super::waiter::Waiter;
use crate::drivers::counters::count_cpu_bytes;
use crate::drivers::cuda::{Context, Direction, GpuError, Kernel, Launch, LaunchMemory, Stream};
use crate::drivers::range_pool::RangePool;
use crate::shm::StagingBuf;

/// The bytes that a block on a GPU has at one point of a stream. They are copied to the host in the background.
#[derive(Debug)]
pub struct Snapshot {
    len: usize,
    copied: oneshot::Receiver<Result<(StagingBuf, u32), GpuError>>,
}

impl Snapshot {
    /// Returns the length of the block in bytes.
    pub fn block_bytes(&self) -> usize {
        self.len
    }

    /// Waits for the copy. Returns the payload of a put, which lies in staging memory, and its crc32.
    ///
    /// # Errors
    /// Any error of the driver.
    pub async fn into_payload(self) -> Result<(Bytes, u32), GpuError> {
        // Every snapshot completes, unless its thread has panicked.
        let (staged, crc32) = self.copied.await.unwrap_or(Err(GpuError::Busy))?;
        Ok((Bytes::from_owner(staged), crc32))
    }
}

/// The streams and the memory of a GPU's saves. The streams are first, because dropping them waits for their work.
pub(super) struct Saver {
    /// Copies the pieces of launches, so that the engine's stream does not wait behind blocks on the bus.
    uploads: Stream,
    downloads: Stream,
    kernel: Arc<Kernel>,
    ring: Arc<Ring>,
    launch_memory: Arc<LaunchMemory>,
    /// Locked during a submission, so that the waiter receives events in the order of the stream.
    waiter: Mutex<Waiter>,
}

/// A block with all memory that the device uses for it.
struct SubmittedSave {
    scatter_list: ScatterList,
    staged: StagingBuf,
    launch: Launch,
    /// `None` if the kernel writes to the staging memory itself.
    slot: Option<RingSlot>,
    /// The address to which the kernel writes.
    address: u64,
    copied: oneshot::Sender<Result<(StagingBuf, u32), GpuError>>,
}

impl Saver {
    /// The context must be current.
    pub(super) fn start(
        context: &Arc<Context>,
        kernel: &Arc<Kernel>,
        ordinal: u32,
        ring_bytes: usize,
    ) -> Result<Self, GpuError> {
        let waiter = Waiter::start(format!("gpu{ordinal}-saved"), PlantedBug::SnapshotEndsBeforeDownload)?;
        Ok(Self {
            uploads: Stream::new(context)?,
            downloads: Stream::new(context)?,
            kernel: Arc::clone(kernel),
            ring: Ring::new(context, ring_bytes)?,
            launch_memory: LaunchMemory::new(context)?,
            waiter: Mutex::new(waiter),
        })
    }

    /// Takes snapshots in a stream of the engine, or else in one of its own. It stops before the first block for which no
    /// memory is free. Each buffer has the length of its scatter list. The context must be current.
    pub(super) fn snapshot(
        &self,
        blocks: impl Iterator<Item = (ScatterList, StagingBuf)>,
        engine_stream: Option<&Stream>,
    ) -> Vec<Snapshot> {
        let (mut saves, snapshots): (Vec<_>, Vec<_>) =
            blocks.map_while(|(scatter_list, staged)| self.reserve(scatter_list, staged)).unzip();
        if saves.is_empty() {
            return snapshots;
        }
        let stream = engine_stream.unwrap_or(&self.downloads);
        let waiter = self.waiter.lock();
        let submitted = self.submit(&mut saves, stream);
        waiter.complete_after(&[&self.uploads, stream, &self.downloads], submitted, |completed| {
            for SubmittedSave { staged, launch, slot, copied, .. } in saves {
                let crc32 = launch.crc32();
                drop((launch, slot));
                let _caller_left = copied.send(completed.clone().map(|()| (staged, crc32)));
            }
        });
        snapshots
    }

    fn reserve(&self, scatter_list: ScatterList, staged: StagingBuf) -> Option<(SubmittedSave, Snapshot)> {
        let len = scatter_list.len();
        assert_eq!(staged.as_ref().len(), len, "the buffer has the length of the block");
        let launch = self.launch_memory.prepare(scatter_list.pieces(), len, RangePool::try_take)?;
        // With a full ring the kernel writes across the bus. That takes no longer than waiting for a slot would.
        let slot = self.ring.try_allocate(len);
        let address = slot.as_ref().map(RingSlot::address).or_else(|| staged.device_address())?;
        let (copied, receiver) = oneshot::channel();
        let save = SubmittedSave { scatter_list, staged, launch, slot, address, copied };
        Some((save, Snapshot { len, copied: receiver }))
    }

    /// Submits the kernels and the copies. The caller passes `saves` to the waiter afterwards, also after an error.
    fn submit(&self, saves: &mut [SubmittedSave], stream: &Stream) -> Result<(), GpuError> {
        for save in &*saves {
            // SAFETY: `upload` needs a launch that outlives the copy. The waiter keeps the save until then.
            unsafe { save.launch.upload(&self.uploads) }?;
        }
        if !PlantedBug::GatherBeforePieces.is_on() {
            stream.wait_for(&self.uploads)?;
        }
        for save in &*saves {
            // SAFETY: `launch` needs valid memory, and a stream that waits for the upload of the pieces. The waiter keeps
            // the save with all of its memory, and this saver waits for its streams before it drops the kernel.
            unsafe { self.kernel.launch(stream, &save.launch, save.address, Direction::Gather) }?;
        }
        if !PlantedBug::DownloadBeforeGather.is_on() {
            self.downloads.wait_for(stream)?;
        }
        for save in saves.iter_mut().filter(|save| save.slot.is_some()) {
            let len = save.scatter_list.len();
            if !save.staged.is_pinned() {
                // The driver copies the bytes through pinned memory of its own.
                count_cpu_bytes(len);
            }
            // SAFETY: `download` needs memory without other users during the copy. The waiter keeps the buffer and the slot.
            unsafe { self.downloads.download(save.staged.as_mut().as_mut_ptr(), save.address, len) }?;
        }
        Ok(())
    }
}
