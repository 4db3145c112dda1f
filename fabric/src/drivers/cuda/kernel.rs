//! The GPU kernel that copies a block to or from its pieces and computes its checksum, and the memory of its launches.

use std::ffi::c_void;
use std::ptr;
use std::sync::Arc;

use cudarc::driver::sys;

use super::check;
use super::checksum::{GROUP_THREADS, ROW_BYTES, combine, kernel_tables};
use super::context::Context;
use super::error::GpuError;
use super::pinned::PinnedAllocation;
use super::region::DeviceRegion;
use super::stream::Stream;
use crate::drivers::range_pool::{PoolRange, RangePool};

/// Limit for the groups of threads of one launch. That many are several times faster than the bus, and take a few
/// percent of the threads of a data center GPU.
const GROUPS_MAX: usize = 64;
/// A group handles at least this many bytes of a longer block, because it first copies 16 KiB of tables.
const CHUNK_BYTES_MIN: usize = 64 << 10;
/// The results of the groups precede the pieces in the memory of a launch.
const SUMS_BYTES: usize = GROUPS_MAX * size_of::<u32>();
/// Memory for the launches of one direction, on the host and on the GPU. A segment of Llama-70B needs 24 KiB.
const LAUNCH_MEMORY_BYTES: usize = 8 << 20;
/// Limit for the pieces of a block. They take at most half of the memory for launches.
pub(crate) const PIECES_MAX: usize = LAUNCH_MEMORY_BYTES / 2 / size_of::<Piece>();

/// Direction of a launch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    /// From contiguous memory to the pieces.
    Scatter,
    /// From the pieces to contiguous memory.
    Gather,
}

/// A part of a block, and its address on the GPU. *Units*: bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    /// Zero for a part that is not written, and is read as zeros.
    pub(crate) address: u64,
    pub(crate) start: u32,
    pub(crate) end: u32,
}

/// The kernel, as the driver has compiled it for this GPU.
pub(crate) struct Kernel {
    module: sys::CUmodule,
    function: sys::CUfunction,
    tables: DeviceRegion,
}

// SAFETY: the driver permits any thread to launch a function and to unload its module.
unsafe impl Send for Kernel {}
// SAFETY: the driver permits several threads to launch a function at a time.
unsafe impl Sync for Kernel {}

impl Kernel {
    /// Has the driver compile the kernel.
    pub(crate) fn load(context: &Arc<Context>) -> Result<Self, GpuError> {
        const PROGRAM: &str = concat!(include_str!("move_block.ptx"), "\0");
        let _entered = context.enter()?;
        let content = kernel_tables();
        let tables = DeviceRegion::allocate(context, content.len())?;
        tables.write(0, &content)?;
        let mut module = ptr::null_mut();
        // SAFETY: `cuModuleLoadData` needs a text that ends with a zero, which `PROGRAM` does, and writes a pointer to
        // `module`.
        let answer = unsafe { sys::cuModuleLoadData(&raw mut module, PROGRAM.as_ptr().cast()) };
        check("cuModuleLoadData", answer).map_err(|error| match error {
            GpuError::Call { code, .. } => GpuError::NoKernel { code },
            other => other,
        })?;
        let mut kernel = Self { module, function: ptr::null_mut(), tables };
        // SAFETY: `cuModuleGetFunction` needs a loaded module and a name that ends with a zero. Both are given, and it
        // writes a pointer.
        let answer = unsafe {
            sys::cuModuleGetFunction(&raw mut kernel.function, module, c"hearth_move_block".as_ptr())
        };
        check("cuModuleGetFunction", answer)?;
        Ok(kernel)
    }

    /// Copies a block between the address `block` and its pieces. The context must be current.
    ///
    /// # Safety
    /// The stream is ordered after [`Launch::upload`]. The kernel, the launch, the block and the pieces stay valid until
    /// the stream has completed this work.
    pub(crate) unsafe fn launch(
        &self,
        stream: &Stream,
        launch: &Launch,
        block: u64,
        direction: Direction,
    ) -> Result<(), GpuError> {
        let sums = launch.host().addr() as u64;
        let mut addresses = [block, launch.device_address(), self.tables.address, sums];
        let gather = usize::from(direction == Direction::Gather);
        let mut numbers = [launch.piece_count, launch.len, launch.chunk_bytes(), gather].map(|n| n as u32);
        let mut parameters: Vec<*mut c_void> =
            addresses.iter_mut().map(|address| ptr::from_mut(address).cast()).collect();
        parameters.extend(numbers.iter_mut().map(|number| ptr::from_mut(number).cast::<c_void>()));
        // SAFETY: `cuLaunchKernel` needs the parameters that the kernel declares, and reads them before it returns. The
        // caller guarantees that the memory to which they refer is valid.
        let answer = unsafe {
            sys::cuLaunchKernel(
                self.function,
                launch.groups() as u32,
                1,
                1,
                GROUP_THREADS as u32,
                1,
                1,
                0,
                stream.raw,
                parameters.as_mut_ptr(),
                ptr::null_mut(),
            )
        };
        check("cuLaunchKernel", answer)
    }
}

impl Drop for Kernel {
    fn drop(&mut self) {
        let unloaded = self.tables.context.enter().and_then(|_entered| {
            // SAFETY: `cuModuleUnload` needs a loaded module that is not running. It was loaded once, and callers of
            // `launch` keep the kernel until their work is complete.
            check("cuModuleUnload", unsafe { sys::cuModuleUnload(self.module) })
        });
        if let Err(error) = unloaded {
            tracing::debug!(%error, "gpu: the kernel could not be unloaded");
        }
    }
}

/// Memory for the pieces and the results of launches, with the same offsets on the host and on the GPU.
///
/// No RDMA device may access it: a peer that could change the pieces could write anywhere on the GPU.
pub(crate) struct LaunchMemory {
    host: PinnedAllocation,
    device: DeviceRegion,
    pool: Arc<RangePool>,
}

impl LaunchMemory {
    pub(crate) fn new(context: &Arc<Context>) -> Result<Arc<Self>, GpuError> {
        Ok(Arc::new(Self {
            host: PinnedAllocation::new(context, LAUNCH_MEMORY_BYTES)?,
            device: DeviceRegion::allocate(context, LAUNCH_MEMORY_BYTES)?,
            pool: RangePool::new(LAUNCH_MEMORY_BYTES),
        }))
    }

    /// Prepares the launch for a block of `len` bytes, at least one, which `pieces` cover. `take` reserves bytes of a
    /// pool; the result is `None` if it does not.
    pub(crate) fn prepare(
        self: &Arc<Self>,
        pieces: &[Piece],
        len: usize,
        take: impl FnOnce(&Arc<RangePool>, usize) -> Option<PoolRange>,
    ) -> Option<Launch> {
        let is_covered = pieces.last().is_some_and(|last| (1..=last.end as usize).contains(&len));
        assert!(is_covered, "the pieces cover the block, so that the kernel stays within them");
        let range = take(&self.pool, SUMS_BYTES + size_of_val(pieces))?;
        let launch = Launch { memory: Arc::clone(self), range, piece_count: pieces.len(), len };
        let table = launch.host().wrapping_add(SUMS_BYTES).cast::<Piece>();
        // SAFETY: `copy_from_nonoverlapping` needs an aligned destination without other users. The range belongs to this
        // launch, has space for the pieces, and starts at a multiple of the page size.
        unsafe { table.copy_from_nonoverlapping(pieces.as_ptr(), pieces.len()) };
        Some(launch)
    }
}

/// The pieces and the results of one launch.
pub(crate) struct Launch {
    memory: Arc<LaunchMemory>,
    range: PoolRange,
    piece_count: usize,
    /// Length of the block in bytes.
    len: usize,
}

impl Launch {
    /// Copies the pieces to the GPU. The context must be current.
    ///
    /// # Safety
    /// The launch exists until the stream has completed the copy.
    pub(crate) unsafe fn upload(&self, stream: &Stream) -> Result<(), GpuError> {
        let table = self.host().wrapping_add(SUMS_BYTES);
        // SAFETY: `upload` needs memory that stays valid during the copy. Both ranges belong to the launch.
        unsafe { stream.upload(self.device_address(), table, self.piece_count * size_of::<Piece>()) }
    }

    /// Returns the crc32 of the block. It is arbitrary until the kernel has completed.
    pub(crate) fn crc32(&self) -> u32 {
        let read = |group| {
            let sum = self.host().cast::<u32>().wrapping_add(group);
            // SAFETY: `read_volatile` needs a valid and aligned address. The range has a word for each group.
            unsafe { sum.read_volatile() }
        };
        combine(&(0..self.groups()).map(read).collect::<Vec<_>>(), self.chunk_bytes(), self.len)
    }

    fn chunk_bytes(&self) -> usize {
        self.len.div_ceil(GROUPS_MAX).max(CHUNK_BYTES_MIN).min(self.len).next_multiple_of(ROW_BYTES)
    }

    fn groups(&self) -> usize {
        self.len.div_ceil(self.chunk_bytes())
    }

    fn host(&self) -> *mut u8 {
        self.memory.host.start().wrapping_add(self.range.start())
    }

    fn device_address(&self) -> u64 {
        self.memory.device.address + self.range.start() as u64
    }
}
