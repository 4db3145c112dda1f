//! Block transfers to and from GPU memory (docs/internals/fabric.md).
//!
//! ```text
//! load:  arena ── CPUs ──► upload buffer ── copy engine ──► ring ── kernel ──► the engine's pages
//!                         staging memory ── copy engine ──► ring
//!        a node's RDMA device ────────────────────────────► ring
//! save:  the engine's pages ── kernel ──► ring ── copy engine ──► staging memory ──► node
//! ```
//!
//! The ring belongs to this library, so a late write from a node never reaches the engine (INV-FENCE). The kernel checksums
//! the bytes that it places, and a block completes only if that matches (INV-BYTES). Otherwise the kernel zeroes these bytes,
//! because some attention kernels read a page's unused slots.
//!
//! A caller describes a block's memory with a [`ScatterList`]. [`crate::EngineBuf::on_gpu`] receives blocks there, and
//! [`Gpu::snapshot`] reads put payloads from there. On a host without a GPU everything here fails with [`GpuError`], and the
//! rest of the crate works.

mod load;
mod memory;
mod paths;
pub(crate) mod planted_bugs;
mod revocation;
mod ring;
mod save;
mod upload_buffer;
mod waiter;

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::sync::Arc;

use hearth_proto::limits::BLOCK_BYTES_MAX;
use hearth_proto::planted_bug;
use tokio::sync::oneshot;

use crate::drivers::cuda::{Context, DeviceRegion, Kernel, Stream, ordinal_of};
use crate::shm::StagingBuf;
use crate::topology::Locality;
use load::{LoadJob, LoadQueue, PlaceResult};
use revocation::WritePermission;
use save::Saver;

pub use crate::drivers::cuda::GpuError;
pub(crate) use load::{ArrivedBlock, BlockOrigin};
pub use memory::{DeviceMemory, PageRun, PagedCache, ScatterList};
pub use paths::{GpuPath, GpuPaths};
pub use planted_bugs::PlantedBug;
pub(crate) use ring::{Ring, RingSlot};
pub use save::Snapshot;
pub use upload_buffer::copy_thread_count;

/// Default GPU ring size. It fits the largest block, and 2.6 ms of in-flight RDMA writes at 50 GB/s.
pub const RING_BYTES_DEFAULT: usize = 4 * BLOCK_BYTES_MAX;
/// Ring parts are multiples of the GPU page size, because other devices map whole pages.
const RING_PAGE_BYTES: usize = 2 << 20;

/// A GPU that blocks are copied to and from. Clones share it. Work in flight completes after the last clone is dropped.
#[derive(Clone)]
pub struct Gpu {
    inner: Arc<GpuInner>,
}

struct GpuInner {
    context: Arc<Context>,
    ordinal: u32,
    locality: Locality,
    /// The half of the ring into which nodes write. Copies from and to the host have a quarter each, so that a stalled node
    /// or a long engine step delays only its own kind of transfer.
    remote_ring: Arc<Ring>,
    /// The largest block size that fits into every ring part: a quarter of the ring.
    block_bytes_max: usize,
    loads: LoadQueue,
    saver: Saver,
    /// The stream in which this library waits for the engine's work. It copies nothing, so that the wait delays no
    /// other block.
    engine_sync: Stream,
    paths: Arc<GpuPaths>,
}

impl GpuInner {
    /// Blocks the thread until the stream `engine_sync` has completed everything that it waits for.
    fn block_on_engine(&self) -> Result<(), GpuError> {
        let _entered = self.context.enter()?;
        let event = self.engine_sync.record_event()?;
        planted_bug!(EngineEventIgnored => return Ok(()));
        event.wait()
    }
}

impl Gpu {
    /// Opens the GPU with CUDA device number `ordinal`, in the context that the CUDA runtime uses as well.
    ///
    /// On the GPU, the call allocates the ring through which all blocks pass: `ring_bytes`, rounded up to a multiple of 8
    /// MiB. It allocates another 16 MiB for kernel launches. A block may be as long as a quarter of the ring, and that much
    /// host memory is pinned.
    ///
    /// The call blocks the thread until the driver has started and compiled the kernel, which may take a second.
    ///
    /// # Errors
    /// `NoDriver`, `StubDriver`, `OldDriver`, `IncompleteDriver` and `NoDevice` if this host does not have the driver or the
    /// GPU; `OutOfMemory`; `NoPins`; `NoKernel`.
    pub fn open(ordinal: u32, ring_bytes: usize) -> Result<Self, GpuError> {
        Self::open_for_steps(ordinal, ring_bytes, 0)
    }

    /// Opens a GPU as [`Gpu::open`] does, for an engine that saves up to `step_bytes` in one step. The ring quarter used for
    /// saves grows to `step_bytes` if it is smaller. A block that does not fit there is written directly to the host, which
    /// delays the engine's stream.
    ///
    /// # Errors
    /// As for [`Gpu::open`].
    pub fn open_for_steps(ordinal: u32, ring_bytes: usize, step_bytes: usize) -> Result<Self, GpuError> {
        let context = Context::open(ordinal)?;
        let _entered = context.enter()?;

        let quarter_bytes = (ring_bytes / 4).max(1).next_multiple_of(RING_PAGE_BYTES);
        let kernel = Arc::new(Kernel::load(&context)?);
        let inner = GpuInner {
            remote_ring: Ring::new(&context, 2 * quarter_bytes)?,
            block_bytes_max: quarter_bytes,
            loads: LoadQueue::start(&context, &kernel, ordinal, quarter_bytes)?,
            saver: Saver::start(&context, &kernel, ordinal, quarter_bytes.max(step_bytes))?,
            engine_sync: Stream::new(&context)?,
            locality: Locality::of_pci_device(&context.pci_address()),
            paths: Arc::default(),
            context: Arc::clone(&context),
            ordinal,
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns the ordinal of the GPU on which an engine in this process has allocated the memory at `address`. The thread in
    /// which the engine uses the GPU must call this, because that thread has a current context.
    ///
    /// # Errors
    /// `NoDriver`, and `NotDeviceMemory` if the driver does not know the address.
    pub fn ordinal_of(address: u64) -> Result<u32, GpuError> {
        ordinal_of(address)
    }

    /// Returns the GPU's CUDA device number.
    pub fn ordinal(&self) -> u32 {
        self.inner.ordinal
    }

    /// Returns the GPU's product name.
    pub fn name(&self) -> String {
        self.inner.context.name()
    }

    /// Returns the GPU's location in the host.
    pub fn locality(&self) -> Locality {
        self.inner.locality
    }

    /// Returns the counters and health for the paths by which blocks reach the GPU.
    pub fn paths(&self) -> &Arc<GpuPaths> {
        &self.inner.paths
    }

    /// Allocates memory on the GPU.
    ///
    /// # Errors
    /// `OutOfMemory`, and other driver errors.
    pub fn allocate(&self, len: usize) -> Result<DeviceMemory, GpuError> {
        DeviceRegion::allocate(&self.inner.context, len).map(DeviceMemory::new)
    }

    /// Wraps `len` bytes at `address` that an engine in this process has allocated on this GPU, so that blocks can be
    /// copied to and from them. `owner` is dropped when the result, its slices and all copies no longer use the memory.
    ///
    /// # Errors
    /// `NotDeviceMemory` if the address is not in this GPU's memory; `TooSmall` if its allocation is shorter.
    ///
    /// # Safety
    /// The memory stays allocated until `owner` is dropped.
    #[expect(unsafe_code, reason = "only the engine knows how long its memory lasts")]
    pub unsafe fn adopt(
        &self,
        address: u64,
        len: usize,
        owner: impl Any + Send + Sync,
    ) -> Result<DeviceMemory, GpuError> {
        // SAFETY: `DeviceRegion::adopt` needs memory that stays allocated until `owner` is dropped, which the caller
        // guarantees.
        let region = unsafe { DeviceRegion::adopt(&self.inner.context, address, len, Box::new(owner)) }?;
        Ok(DeviceMemory::new(region))
    }

    /// Verifies that this process was not forked from the one that opened the GPU.
    ///
    /// # Errors
    /// `Forked`.
    pub fn check_process(&self) -> Result<(), GpuError> {
        self.inner.context.check_process()
    }

    /// Verifies that this process can transfer a block to or from the memory in `scatter_list`.
    ///
    /// # Errors
    /// `NotDeviceMemory` if the memory is on another GPU; `TooLong` if it is longer than a quarter of the ring; `Forked`.
    pub fn check(&self, scatter_list: &ScatterList) -> Result<(), GpuError> {
        self.check_process()?;
        if *scatter_list.context() != *self.inner.context {
            return Err(GpuError::NotDeviceMemory);
        }

        let limit = self.inner.block_bytes_max;
        let len = scatter_list.len();
        if len > limit {
            return Err(GpuError::TooLong { len, limit });
        }
        Ok(())
    }

    /// Verifies each snapshot block's memory, as [`Gpu::check`] does.
    fn check_all(&self, blocks: &[(ScatterList, StagingBuf)]) -> Result<(), GpuError> {
        for (scatter_list, _) in blocks {
            self.check(scatter_list)?;
        }
        Ok(())
    }

    /// Copies `bytes` from the host into the pieces of `scatter_list`, as a load does, and returns the crc32 that the kernel
    /// has computed. The copy is queued by this call, not by the future's first poll. It does not wait for the engine's work
    /// on the GPU.
    ///
    /// # Errors
    /// Those from [`Gpu::check`]; `TooSmall` unless there are 1 to `scatter_list.len()` bytes; any driver error.
    pub fn place(
        &self,
        bytes: Vec<u8>,
        scatter_list: ScatterList,
    ) -> impl Future<Output = Result<u32, GpuError>> + Send + use<> {
        let queued = self.queue_bytes(bytes, scatter_list);
        async move {
            let placed = queued?;
            // Every queued job completes, unless its thread has panicked.
            let Ok(result) = placed.await else { return Err(GpuError::Busy) };
            let crc32 = result?;
            crc32.ok_or(GpuError::Busy)
        }
    }

    /// Queues the load for [`Gpu::place`], and returns the receiver of its result.
    fn queue_bytes(
        &self,
        bytes: Vec<u8>,
        scatter_list: ScatterList,
    ) -> Result<oneshot::Receiver<PlaceResult>, GpuError> {
        let target = GpuTarget::new(self, scatter_list)?;
        let len = bytes.len();
        if len == 0 || len > target.capacity() {
            return Err(GpuError::TooSmall { wanted: len, len: target.capacity() });
        }

        let (on_placed, placed) = oneshot::channel();
        let refused_job = target.place(ArrivedBlock::Plain(bytes), len, None, |result| {
            let _caller_left = on_placed.send(result);
        });
        if refused_job.is_some() {
            return Err(GpuError::Busy);
        }
        Ok(placed)
    }

    /// Starts copying blocks from the GPU to staging memory, and returns a [`Snapshot`] for each, through which the caller
    /// awaits the copy. Each entry in `blocks` pairs a block's memory with an equally long buffer. The engine must have
    /// written the bytes before this call, and must not change them until the snapshot is complete.
    ///
    /// If the GPU has no free memory for a block, that block and all later ones are not copied, and the result is shorter
    /// than `blocks`. The call uses the driver, which may block the thread.
    ///
    /// # Errors
    /// Those from [`Gpu::check`], and `ContextGone`.
    ///
    /// # Panics
    /// If a buffer and its block differ in length.
    pub fn snapshot(&self, blocks: Vec<(ScatterList, StagingBuf)>) -> Result<Vec<Snapshot>, GpuError> {
        let _entered = self.inner.context.enter()?;
        self.check_all(&blocks)?;
        Ok(self.inner.saver.snapshot(blocks, None))
    }

    /// Starts copying blocks as [`Gpu::snapshot`] does, but reads them in the engine's `stream`. The snapshots therefore
    /// contain the results of earlier work in that stream, and later work may overwrite the blocks.
    ///
    /// For blocks that fit into the ring, the engine's stream waits only for a copy within the GPU, and not for the much
    /// slower copy to the host.
    ///
    /// # Errors
    /// As for [`Gpu::snapshot`], and `Capturing`.
    ///
    /// # Safety
    /// `stream` is the handle of an existing stream on this GPU, or 0 or 1 for the driver's default stream.
    #[expect(unsafe_code, reason = "the driver does not verify the number")]
    pub unsafe fn snapshot_in_stream(
        &self,
        blocks: Vec<(ScatterList, StagingBuf)>,
        stream: u64,
    ) -> Result<Vec<Snapshot>, GpuError> {
        let _entered = self.inner.context.enter()?;
        self.check_all(&blocks)?;
        // SAFETY: `of_engine` needs an existing stream, which the caller guarantees.
        let stream = unsafe { Stream::of_engine(&self.inner.context, stream) }?;
        Ok(self.inner.saver.snapshot(blocks, Some(&stream)))
    }

    /// Returns the handle of this library's stream for synchronising with an engine. Pass it as `stream` when the engine
    /// exports memory through DLPack, so that the stream waits for the engine's work. Then call [`Gpu::wait_for_engine`]
    /// before copying to or from that memory.
    pub fn stream(&self) -> u64 {
        self.inner.engine_sync.number()
    }

    /// Makes [`Gpu::stream`] wait for everything that was submitted to the engine's `stream` until now, such as the
    /// stream that the CUDA Array Interface names. The calling thread does not wait: [`Gpu::wait_for_engine`] does that.
    ///
    /// # Errors
    /// `Capturing`, and any driver error.
    ///
    /// # Safety
    /// As for [`Gpu::snapshot_in_stream`].
    #[expect(unsafe_code, reason = "the driver does not verify the number")]
    pub unsafe fn wait_for_stream(&self, stream: u64) -> Result<(), GpuError> {
        let _entered = self.inner.context.enter()?;
        // SAFETY: `of_engine` needs an existing stream, which the caller guarantees.
        let stream = unsafe { Stream::of_engine(&self.inner.context, stream) }?;
        planted_bug!(EngineStreamIgnored => return Ok(()));
        self.inner.engine_sync.wait_for(&stream)
    }

    /// Waits until the GPU has completed everything that [`Gpu::stream`] waits for. The engine's writes are then complete,
    /// and memory that it has read may be overwritten. The call needs a tokio runtime.
    ///
    /// # Errors
    /// Any driver error.
    pub async fn wait_for_engine(&self) -> Result<(), GpuError> {
        let inner = Arc::clone(&self.inner);
        let waited = tokio::task::spawn_blocking(move || inner.block_on_engine()).await;
        waited.unwrap_or(Err(GpuError::Busy))
    }

    pub(crate) fn context(&self) -> &Arc<Context> {
        &self.inner.context
    }

    /// Returns the part of the ring into which nodes write.
    pub(crate) fn remote_ring(&self) -> &Arc<Ring> {
        &self.inner.remote_ring
    }
}

/// Equal values are clones of each other.
impl PartialEq for Gpu {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }
}

impl fmt::Debug for Gpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Gpu({})", self.inner.ordinal)
    }
}

/// The GPU memory in which a block is placed, until the engine revokes it.
#[derive(Clone)]
pub(crate) struct GpuTarget {
    gpu: Gpu,
    scatter_list: ScatterList,
    permission: Arc<WritePermission>,
}

impl GpuTarget {
    /// Creates the target for some memory, after the checks of [`Gpu::check`].
    pub(crate) fn new(gpu: &Gpu, scatter_list: ScatterList) -> Result<Self, GpuError> {
        gpu.check(&scatter_list)?;
        Ok(Self { gpu: gpu.clone(), scatter_list, permission: WritePermission::new() })
    }

    /// Prevents further copies into the memory, and blocks until the kernels in flight have completed.
    pub(crate) fn revoke(&self) {
        self.permission.revoke();
    }

    pub(crate) fn gpu(&self) -> &Gpu {
        &self.gpu
    }

    /// Returns the length of the longest block that fits, in bytes.
    pub(crate) fn capacity(&self) -> usize {
        self.scatter_list.len()
    }

    /// Queues a `len`-byte block for copying into this memory, which must be long enough. Returns `None` if the copy was
    /// queued, and the refused job if the queue is full.
    ///
    /// `on_placed` receives the crc32 of the placed bytes, or `None` if the engine has revoked the memory or the block's
    /// lease has ended. If the crc32 differs from the one in `origin`, the kernel zeroes the block.
    pub(crate) fn place(
        self,
        block: ArrivedBlock,
        len: usize,
        origin: Option<BlockOrigin>,
        on_placed: impl FnOnce(PlaceResult) + Send + 'static,
    ) -> Option<LoadJob> {
        let Self { gpu, scatter_list, permission } = self;
        let on_placed = Box::new(on_placed);
        let job = LoadJob { block, len, origin, scatter_list, permission, on_placed };
        gpu.inner.loads.push(job)
    }
}

#[cfg(test)]
mod tests {
    use hearth_fake_cuda::{DriverFault, FakeCuda};

    use super::*;

    #[tokio::test]
    async fn a_kernel_sees_the_writes_of_an_rdma_device_on_a_gpu_that_does_not_order_them() {
        let driver = FakeCuda::install();
        driver.inject(DriverFault::UnorderedPeerWrites);
        let gpu = Gpu::open(0, 8 << 20).expect("the fake driver has the GPU");
        let block = [7; 1_000];
        let pages = gpu.allocate(block.len()).expect("the GPU has free memory");
        let slot = gpu.remote_ring().try_allocate(block.len()).expect("the ring is empty");
        driver.write_as_peer(slot.address(), &block);

        let scatter_list = ScatterList::new(vec![pages]).expect("it is one piece");
        let target = GpuTarget::new(&gpu, scatter_list).expect("the block fits");
        let (on_placed, placed) = oneshot::channel();
        target.place(ArrivedBlock::InRing(slot), block.len(), None, |result| drop(on_placed.send(result)));
        assert_eq!(placed.await, Ok(Ok(Some(crc32fast::hash(&block)))));
    }

    #[test]
    fn opening_a_missing_gpu_fails() {
        let missing = Gpu::open(u32::MAX, RING_BYTES_DEFAULT).expect_err("no host has this GPU");
        assert!(matches!(missing, GpuError::NoDriver | GpuError::NoDevice { .. }), "{missing}");
    }
}
