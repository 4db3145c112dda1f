//! Copies of blocks between host memory and GPU memory.
//!
//! A caller describes the memory of a block on the GPU by a [`ScatterList`]. [`crate::BlockBuf::on_gpu`] receives
//! blocks there, and [`crate::Connection::payload`] reads the payload of a put from there. Threads of this module
//! ([`copier`]) call the driver through [`crate::drivers::cuda`]. On a host without a GPU everything here fails with
//! [`GpuError`], and the rest of the crate works.
//!
//! The host verifies the checksum of a block before the block is copied to the GPU. Corrupt bytes therefore never reach
//! an engine's memory (INV-BYTES), and the verification occupies no processor of the GPU.

mod copier;
mod memory;
mod revocation;
mod stream_sync;
mod target;
mod transfer;

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::sync::{Arc, OnceLock};

use tokio::sync::oneshot;

use crate::drivers::cuda::{Context, CopyJob, DeviceRegion, Direction, Stream, ordinal_of};
use crate::shm::{StagingAllocator, StagingBuf};
use crate::topology::Locality;
use copier::Copier;
use stream_sync::StreamSync;
use transfer::{Download, HostBytes, OnCopied, Upload};

pub use crate::drivers::cuda::GpuError;
pub use memory::{DeviceMemory, Dmabuf, GpuIpcHandle, ScatterList};
pub(crate) use target::GpuTarget;
pub(crate) use transfer::ArrivedBlock;

/// A GPU that blocks are copied to and from. Clones share it. Copies in flight complete after the last clone was
/// dropped.
#[derive(Clone)]
pub struct Gpu {
    inner: Arc<GpuInner>,
}

struct GpuInner {
    context: Arc<Context>,
    locality: Locality,
    to_device: Copier,
    from_device: Copier,
    stream_sync: StreamSync,
    /// Pinned memory for blocks that are not in memory which the GPU can access. It is allocated when it is first
    /// needed; `None` inside if that failed.
    staging: OnceLock<Option<Arc<StagingAllocator>>>,
}

/// Creates the job that copies some blocks.
type NewCopyJob<T> = fn(Vec<(T, ScatterList)>, OnCopied<T>) -> Box<dyn CopyJob>;

impl Gpu {
    /// Opens the GPU with this number of the driver, in the context that the CUDA runtime uses as well.
    ///
    /// The call blocks the thread until the CUDA driver has started, which may take several hundred milliseconds.
    ///
    /// # Errors
    /// `NoDriver` and `NoDevice` if this host lacks the driver or the GPU.
    pub fn open(ordinal: u32) -> Result<Self, GpuError> {
        let context = Context::open(ordinal)?;
        let copier = |name: &str, direction| {
            Copier::start(&format!("gpu{ordinal}-{name}"), Stream::new(&context, direction)?)
        };
        let to_device = copier("in", Direction::ToDevice)?;
        let from_device = copier("out", Direction::FromDevice)?;
        let stream_sync = StreamSync::new(&context, ordinal)?;
        let locality = Locality::of_pci_device(&context.pci_address());
        let staging = OnceLock::new();
        Ok(Self {
            inner: Arc::new(GpuInner { context, locality, to_device, from_device, stream_sync, staging }),
        })
    }

    /// Returns the number of the GPU on which an engine in this process has memory, by an address of that memory. The
    /// thread in which the engine uses the GPU must call this.
    ///
    /// # Errors
    /// `NoDriver`, and `NotDeviceMemory` if the driver does not know the address.
    pub fn ordinal_of(address: u64) -> Result<u32, GpuError> {
        ordinal_of(address)
    }

    /// Returns the name that the manufacturer gave it.
    pub fn name(&self) -> String {
        self.inner.context.name()
    }

    /// Returns its location in the host.
    pub fn locality(&self) -> Locality {
        self.inner.locality
    }

    /// Allocates memory on the GPU.
    ///
    /// # Errors
    /// `OutOfMemory`, and other errors of the driver.
    pub fn allocate(&self, len: usize) -> Result<DeviceMemory, GpuError> {
        DeviceRegion::allocate(&self.inner.context, len).map(DeviceMemory::new)
    }

    /// Refers to memory that an engine in this process has on the GPU: `len` bytes from `address`. `owner` is dropped
    /// when no copy uses the memory any more.
    ///
    /// # Errors
    /// `NotDeviceMemory` if the address is not in memory of this GPU; `TooSmall` if its allocation is shorter.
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
        unsafe { DeviceRegion::adopt(&self.inner.context, address, len, Box::new(owner)) }
            .map(DeviceMemory::new)
    }

    /// Maps memory that another process of this host has on the GPU and [shares](DeviceMemory::share).
    ///
    /// # Errors
    /// `Call` if the memory does not exist, or belongs to this process; `TooSmall` if it is shorter than stated.
    pub fn import(&self, shared: &GpuIpcHandle) -> Result<DeviceMemory, GpuError> {
        DeviceMemory::import(DeviceRegion::import(&self.inner.context, shared.handle())?, shared)
    }

    /// Allocates pinned host memory for one block; `None` if none is free.
    pub fn staging_buf(&self, len: usize) -> Option<StagingBuf> {
        let make = || StagingAllocator::new().ok().map(|(memory, _memfd)| memory);
        self.inner.staging.get_or_init(make).as_ref()?.allocate(len)
    }

    /// Copies blocks to the GPU and returns their host memory. The copies are submitted at once, and complete even if
    /// the future is dropped. They do not wait for the engine's work on the GPU.
    ///
    /// # Errors
    /// `TooSmall`, `NotDeviceMemory` and `Busy`: nothing was copied. After other errors, which come from the driver,
    /// the content of the GPU memory is unknown.
    pub fn write(
        &self,
        blocks: Vec<(StagingBuf, ScatterList)>,
    ) -> impl Future<Output = Result<Vec<StagingBuf>, GpuError>> + Send + use<> {
        self.copy(&self.inner.to_device, blocks, |blocks, on_copied| Box::new(Upload::new(blocks, on_copied)))
    }

    /// Copies blocks from the GPU, each with the length of its host memory. The engine must have written the bytes
    /// before this call. Otherwise it works like [`Gpu::write`].
    ///
    /// # Errors
    /// As for [`Gpu::write`].
    pub fn read(
        &self,
        blocks: Vec<(StagingBuf, ScatterList)>,
    ) -> impl Future<Output = Result<Vec<StagingBuf>, GpuError>> + Send + use<> {
        self.copy(&self.inner.from_device, blocks, |blocks, on_copied| {
            Box::new(Download::new(blocks, on_copied))
        })
    }

    /// Waits until all writes to the GPU that were submitted before have ended, also those of gets that have ended.
    ///
    /// A get whose deadline passes may leave a copy in flight. A caller who uses the memory for something else
    /// afterwards must call this first (INV-FENCE).
    ///
    /// # Errors
    /// `ContextGone`: nothing is written any more either. `Busy`: retry.
    pub async fn wait_for_writes(&self) -> Result<(), GpuError> {
        // A copy of no blocks completes after all copies before it.
        self.write(Vec::new()).await.map(drop)
    }

    fn copy<T: HostBytes>(
        &self,
        copier: &Copier,
        blocks: Vec<(T, ScatterList)>,
        new_job: NewCopyJob<T>,
    ) -> impl Future<Output = Result<Vec<T>, GpuError>> + Send + use<T> {
        let (answer, answered) = oneshot::channel();
        let on_copied: OnCopied<T> = Box::new(move |blocks, result| {
            let _caller_left = answer.send(result.map(|()| blocks));
        });
        let check_block = |(block, scatter_list): &(T, ScatterList)| {
            self.check(scatter_list)?;
            scatter_list.check_len(block.bytes().len())
        };
        let checked = blocks.iter().try_for_each(check_block);
        let enqueued =
            checked.and_then(|()| copier.enqueue(new_job(blocks, on_copied)).map_err(|_| GpuError::Busy));
        async move {
            enqueued?;
            // Every submitted job completes, unless its thread has panicked.
            answered.await.unwrap_or(Err(GpuError::Busy))
        }
    }

    /// Verifies that a scatter list is on this GPU.
    fn check(&self, scatter_list: &ScatterList) -> Result<(), GpuError> {
        if scatter_list.is_on(&self.inner.context) { Ok(()) } else { Err(GpuError::NotDeviceMemory) }
    }
}

/// Equal values refer to the same GPU.
impl PartialEq for Gpu {
    fn eq(&self, other: &Self) -> bool {
        self.inner.context == other.inner.context
    }
}

impl fmt::Debug for Gpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Gpu({})", self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opening_a_missing_gpu_fails() {
        let missing = Gpu::open(u32::MAX).expect_err("no host has this GPU");
        assert!(matches!(missing, GpuError::NoDriver | GpuError::NoDevice { .. }), "{missing}");
    }
}
