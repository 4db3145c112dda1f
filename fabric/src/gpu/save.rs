//! Saves: a kernel gathers a block's pages and computes its checksum, and the copy engine writes it to staging memory.
#![allow(unsafe_code)] // Guarantees that memory stays valid while a device uses it.

use std::sync::Arc;

use bytes::Bytes;
use hearth_proto::planted_bug;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::memory::ScatterList;
use super::ring::{Ring, RingSlot};
use super::waiter::{EndEvent, Waiter};
use crate::drivers::counters::count_cpu_bytes;
use crate::drivers::cuda::{Context, Direction, GpuError, Kernel, Launch, LaunchMemory, Stream};
use crate::drivers::range_pool::RangePool;
use crate::shm::StagingBuf;

/// A GPU block's bytes at one point in a stream. They are copied to the host in the background.
#[derive(Debug)]
pub struct Snapshot {
    len: usize,
    copied: oneshot::Receiver<Result<CopiedBlock, GpuError>>,
}

/// A block that has arrived on the host.
#[derive(Debug)]
struct CopiedBlock {
    staged: StagingBuf,
    /// The checksum that the kernel has computed.
    crc32: u32,
}

impl Snapshot {
    /// Returns the block length in bytes.
    pub fn block_bytes(&self) -> usize {
        self.len
    }

    /// Waits until the block is on the host. Returns its bytes, which lie in staging memory and serve as a put payload, and
    /// their crc32.
    ///
    /// # Errors
    /// Any driver error.
    pub async fn into_payload(self) -> Result<(Bytes, u32), GpuError> {
        // Every snapshot completes, unless its thread has panicked.
        let Ok(result) = self.copied.await else { return Err(GpuError::Busy) };
        let block = result?;
        Ok((Bytes::from_owner(block.staged), block.crc32))
    }
}

/// The streams and the memory of a GPU's saves. The streams are first, because dropping them waits for their work.
pub(super) struct Saver {
    /// Copies the pieces of launches, so that the engine's stream does not wait behind blocks on the bus.
    uploads: Stream,
    /// Copies blocks from the ring to the host. It also runs the kernels if the engine names no stream.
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
    copied: oneshot::Sender<Result<CopiedBlock, GpuError>>,
}

impl Saver {
    /// Starts the waiter's thread, and allocates a ring of `ring_bytes`. The context must be current.
    pub(super) fn start(
        context: &Arc<Context>,
        kernel: &Arc<Kernel>,
        ordinal: u32,
        ring_bytes: usize,
    ) -> Result<Self, GpuError> {
        let waiter = Waiter::start(format!("gpu{ordinal}-saved"))?;
        Ok(Self {
            uploads: Stream::new(context)?,
            downloads: Stream::new(context)?,
            kernel: Arc::clone(kernel),
            ring: Ring::new(context, ring_bytes)?,
            launch_memory: LaunchMemory::new(context)?,
            waiter: Mutex::new(waiter),
        })
    }

    /// Starts copying blocks to their staging buffers, each as long as its scatter list. The kernels run in `engine_stream`,
    /// or else in this saver's own stream.
    ///
    /// Returns a snapshot for each block up to the first one for which no memory is free. That block and the later ones
    /// are not copied. The context must be current.
    pub(super) fn snapshot(
        &self,
        blocks: Vec<(ScatterList, StagingBuf)>,
        engine_stream: Option<&Stream>,
    ) -> Vec<Snapshot> {
        let mut saves = Vec::new();
        let mut snapshots = Vec::new();
        for (scatter_list, staged) in blocks {
            let Some((save, snapshot)) = self.reserve(scatter_list, staged) else { break };
            saves.push(save);
            snapshots.push(snapshot);
        }
        if saves.is_empty() {
            return snapshots;
        }

        let kernel_stream = engine_stream.unwrap_or(&self.downloads);
        let waiter = self.waiter.lock();
        let submitted = self.submit(&mut saves, kernel_stream);
        let streams = [&self.uploads, kernel_stream, &self.downloads];
        waiter.push(&streams, submitted, |end_event| finish_saves(saves, end_event));
        snapshots
    }

    /// Allocates the GPU's memory for saving one block into `staged`, without waiting. Returns the save to submit, and
    /// the snapshot that will receive its result. Returns `None` if no memory for the launch is free, or if the ring is
    /// full and `staged` is not pinned.
    fn reserve(&self, scatter_list: ScatterList, staged: StagingBuf) -> Option<(SubmittedSave, Snapshot)> {
        let len = scatter_list.len();
        assert_eq!(staged.as_ref().len(), len, "the buffer has the length of the block");
        let launch = self.launch_memory.prepare(scatter_list.pieces(), len, RangePool::try_take)?;

        let slot = self.ring.try_allocate(len);
        let address = match &slot {
            Some(slot) => slot.address(),
            // With a full ring the kernel writes across the bus. That takes no longer than waiting for a slot would.
            None => staged.device_address()?,
        };

        let (copied, receiver) = oneshot::channel();
        let save = SubmittedSave { scatter_list, staged, launch, slot, address, copied };
        Some((save, Snapshot { len, copied: receiver }))
    }

    /// Submits the kernels and the copies. The caller passes `saves` to the waiter afterwards, also after an error.
    fn submit(&self, saves: &mut [SubmittedSave], kernel_stream: &Stream) -> Result<(), GpuError> {
        self.upload_pieces(saves, kernel_stream)?;
        self.gather(saves, kernel_stream)?;
        self.download(saves)
    }

    /// Uploads each save's piece list to the GPU, and makes `kernel_stream` wait for the uploads, because the kernels read
    /// these lists.
    fn upload_pieces(&self, saves: &[SubmittedSave], kernel_stream: &Stream) -> Result<(), GpuError> {
        for save in saves {
            // SAFETY: `upload` needs a launch that outlives the copy. The waiter keeps the save until then.
            unsafe { save.launch.upload(&self.uploads) }?;
        }
        planted_bug!(GatherBeforePieces => return Ok(()));
        kernel_stream.wait_for(&self.uploads)
    }

    /// Launches one kernel for each save, which collects the block's pieces in contiguous memory and computes their
    /// checksum. The stream of the downloads is made to wait for the kernels. Call this after [`Saver::upload_pieces`].
    fn gather(&self, saves: &[SubmittedSave], kernel_stream: &Stream) -> Result<(), GpuError> {
        for save in saves {
            // SAFETY: `launch` needs valid memory, and a stream that waits for the upload of the pieces. The waiter keeps
            // the save with all of its memory, and this saver waits for its streams before it drops the kernel.
            unsafe { self.kernel.launch(kernel_stream, &save.launch, save.address, Direction::Gather) }?;
        }
        planted_bug!(DownloadBeforeGather => return Ok(()));
        self.downloads.wait_for(kernel_stream)
    }

    /// Submits the copies from the ring to the staging buffers. A save without a slot in the ring needs none, because its
    /// kernel writes to the staging buffer directly.
    fn download(&self, saves: &mut [SubmittedSave]) -> Result<(), GpuError> {
        for save in saves.iter_mut().filter(|save| save.slot.is_some()) {
            let len = save.scatter_list.len();
            if !save.staged.is_pinned() {
                // The driver copies the bytes through pinned memory of its own.
                count_cpu_bytes(len);
            }
            let to = save.staged.as_mut().as_mut_ptr();
            // SAFETY: `download` needs memory without other users during the copy. The waiter keeps the buffer and the slot.
            unsafe { self.downloads.download(to, save.address, len) }?;
        }
        Ok(())
    }
}

/// Waits until the GPU has finished some saves, and completes their snapshots. This runs in the waiter's thread.
fn finish_saves(saves: Vec<SubmittedSave>, end_event: EndEvent) {
    planted_bug!(SnapshotEndsBeforeDownload => return report_saves(saves, end_event.map(drop)));
    let completed = end_event.and_then(|event| event.wait());
    report_saves(saves, completed);
}

/// Releases the GPU memory of saves that the GPU has finished, and passes each block with its checksum to its snapshot.
/// If `completed` is an error, every snapshot receives that error instead.
fn report_saves(saves: Vec<SubmittedSave>, completed: Result<(), GpuError>) {
    for SubmittedSave { staged, launch, slot, copied, .. } in saves {
        let crc32 = launch.crc32();
        drop(launch);
        drop(slot);

        let result = completed.clone().map(|()| CopiedBlock { staged, crc32 });
        let _caller_left = copied.send(result);
    }
}
