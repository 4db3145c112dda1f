//! The GPU kernel that copies a block to or from its pieces and computes its checksum, and its launch memory.
//!
//! `move_block.cu` is its source, and declares the same structures.

use std::ffi::c_void;
use std::ptr;
use std::sync::Arc;

use super::checksum::{GROUP_THREADS, ROW_BYTES, initial_sum, kernel_tables, write_chunk_factors};
use super::context::Context;
use super::error::GpuError;
use super::pinned::PinnedAllocation;
use super::region::DeviceRegion;
use super::stream::Stream;
use super::{check, sys};
use crate::drivers::range_pool::{PoolRange, RangePool};

/// Maximum number of thread groups per launch. This many groups are several times faster than the bus, and use a few percent
/// of a data center GPU's threads.
const GROUPS_MAX: usize = 64;
/// A group handles at least this many bytes of a longer block, because it first copies 16 KiB of tables.
const CHUNK_BYTES_MIN: usize = 64 << 10;
/// Launch memory per direction, on the host and on the GPU. A Llama-70B segment needs 24 KiB.
const LAUNCH_MEMORY_BYTES: usize = 8 << 20;
/// Maximum number of pieces per block. They use at most half the launch memory.
pub(crate) const PIECES_MAX: usize = LAUNCH_MEMORY_BYTES / 2 / size_of::<Piece>();

/// Direction of a launch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    /// From contiguous memory to the pieces.
    Scatter,
    /// Like `Scatter`, but the pieces are zeroed unless the block has this checksum.
    ScatterVerified { crc32: u32 },
    /// From the pieces to contiguous memory.
    Gather,
}

/// A part of a block, and its address on the GPU. *Units*: bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    /// The address of the part's first byte, or [`Piece::NO_ADDRESS`].
    pub(crate) address: u64,
    /// Offset of the part's first byte in the block.
    pub(crate) start: u32,
    /// Offset of the byte after the part in the block.
    pub(crate) end: u32,
}

impl Piece {
    /// The address of a part that is not written, and is read as zeros.
    pub(crate) const NO_ADDRESS: u64 = 0;
}

/// A [`Direction`] as the kernel takes it: `Mode` in `move_block.cu`.
#[repr(u32)]
enum KernelMode {
    Scatter = 0,
    Gather = 1,
    ScatterVerified = 2,
}

/// The argument of the kernel. `move_block.cu` describes the fields.
#[repr(C)]
struct Parameters {
    block: u64,
    launch: u64,
    tables: u64,
    result: u64,
    piece_count: u32,
    len: u32,
    chunk_bytes: u32,
    mode: KernelMode,
    expected_crc32: u32,
}

/// Precedes the pieces in the memory of a launch.
#[repr(C, align(16))]
struct LaunchHeader {
    /// On the GPU, each group adds the CRC of its chunk. The last group writes the result to the host's copy.
    sum: u32,
    finished_groups: u32,
    padding: [u32; 2],
    chunk_factors: [u32; GROUPS_MAX],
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
    /// Copies the checksum tables to the GPU, and has the driver compile the kernel.
    pub(crate) fn load(context: &Arc<Context>) -> Result<Self, GpuError> {
        const PROGRAM: &str = concat!(include_str!("move_block.ptx"), "\0");
        let _entered = context.enter()?;

        let table_bytes = kernel_tables();
        let tables = DeviceRegion::allocate(context, table_bytes.len())?;
        tables.write(0, &table_bytes)?;

        let mut module = ptr::null_mut();
        // SAFETY: `cuModuleLoadData` needs a text that ends with a zero, which `PROGRAM` does, and writes a pointer to
        // `module`.
        let answer = unsafe { sys::cuModuleLoadData(&raw mut module, PROGRAM.as_ptr().cast()) };
        check_compilation(answer)?;

        // The kernel is built before its function is known, so that a failure below unloads the module.
        let mut kernel = Self { module, function: ptr::null_mut(), tables };
        // SAFETY: `cuModuleGetFunction` needs a loaded module and a name that ends with a zero. Both are given, and it
        // writes a pointer.
        let answer = unsafe {
            sys::cuModuleGetFunction(&raw mut kernel.function, module, c"hearth_move_block".as_ptr())
        };
        check("cuModuleGetFunction", answer)?;
        Ok(kernel)
    }

    /// Submits the kernel to `stream`, and returns without waiting. The kernel copies a block between contiguous memory
    /// at the address `block` and the pieces that `launch` lists, in the given direction, and computes the crc32 for
    /// [`Launch::crc32`]. The context must be current.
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
        let (mode, expected_crc32) = match direction {
            Direction::Scatter => (KernelMode::Scatter, 0),
            Direction::Gather => (KernelMode::Gather, 0),
            Direction::ScatterVerified { crc32 } => (KernelMode::ScatterVerified, crc32),
        };
        let mut parameters = Parameters {
            block,
            launch: launch.device_address(),
            tables: self.tables.address,
            result: launch.host_header().addr() as u64,
            piece_count: launch.piece_count as u32,
            len: launch.len as u32,
            chunk_bytes: launch.chunk_bytes() as u32,
            mode,
            expected_crc32,
        };
        let mut arguments = [ptr::from_mut(&mut parameters).cast::<c_void>()];

        // The groups and their threads have one dimension each, and need no dynamic shared memory.
        // SAFETY: `cuLaunchKernel` needs the parameters that the kernel declares, and reads them before it returns. The
        // caller guarantees that the memory to which they refer is valid.
        let answer = unsafe {
            sys::cuLaunchKernel(
                self.function,
                launch.group_count() as u32,
                1,
                1,
                GROUP_THREADS as u32,
                1,
                1,
                0,
                stream.raw,
                arguments.as_mut_ptr(),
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
    /// Allocates the memory on the host and on the GPU.
    pub(crate) fn new(context: &Arc<Context>) -> Result<Arc<Self>, GpuError> {
        Ok(Arc::new(Self {
            host: PinnedAllocation::new(context, LAUNCH_MEMORY_BYTES)?,
            device: DeviceRegion::allocate(context, LAUNCH_MEMORY_BYTES)?,
            pool: RangePool::new(LAUNCH_MEMORY_BYTES),
        }))
    }

    /// Allocates and writes one kernel launch descriptor in host memory: a header for the checksum, and the `pieces` of a
    /// `len`-byte block. The block has at least one byte, and the pieces must cover it.
    ///
    /// `take` allocates the descriptor's memory from the given pool, so the caller decides whether to wait for it. The result
    /// is `None` if `take` fails.
    pub(crate) fn prepare(
        self: &Arc<Self>,
        pieces: &[Piece],
        len: usize,
        take: impl FnOnce(&Arc<RangePool>, usize) -> Option<PoolRange>,
    ) -> Option<Launch> {
        let covered_bytes = pieces.last().map_or(0, |last| last.end as usize);
        assert!(
            (1..=covered_bytes).contains(&len),
            "the pieces cover the block, so that the kernel stays within them"
        );

        let range = take(&self.pool, size_of::<LaunchHeader>() + size_of_val(pieces))?;
        let launch = Launch { memory: Arc::clone(self), range, piece_count: pieces.len(), len };

        let mut header = LaunchHeader {
            sum: initial_sum(len),
            finished_groups: 0,
            padding: [0; 2],
            chunk_factors: [0; GROUPS_MAX],
        };
        let used_factors = &mut header.chunk_factors[..launch.group_count()];
        write_chunk_factors(used_factors, launch.chunk_bytes(), len);
        // SAFETY: `write` needs an aligned destination without other users. The range belongs to this launch, has space
        // for the header, and starts at a multiple of the page size.
        unsafe { launch.host_header().write(header) };

        let after_header = launch.host_header().wrapping_add(1).cast::<Piece>();
        // SAFETY: `copy_from_nonoverlapping` needs an aligned destination without other users. The range belongs to this
        // launch, has space for the pieces, and starts at a multiple of the page size.
        unsafe { after_header.copy_from_nonoverlapping(pieces.as_ptr(), pieces.len()) };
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
    /// Submits a copy of the header and the piece list to the GPU, where the kernel reads them. The call does not wait for
    /// the copy. The context must be current.
    ///
    /// # Safety
    /// The launch exists until the stream has completed the copy.
    pub(crate) unsafe fn upload(&self, stream: &Stream) -> Result<(), GpuError> {
        let len = size_of::<LaunchHeader>() + self.piece_count * size_of::<Piece>();
        // SAFETY: `upload` needs memory that stays valid during the copy. Both ranges belong to the launch.
        unsafe { stream.upload(self.device_address(), self.host_header().cast(), len) }
    }

    /// Returns the crc32 of the block. It is arbitrary until the kernel has completed.
    pub(crate) fn crc32(&self) -> u32 {
        // SAFETY: `read_volatile` needs a valid and aligned address. The range starts with the header's sum.
        unsafe { self.host_header().cast::<u32>().read_volatile() }
    }

    /// Returns the chunk size that each GPU thread group handles. The block is divided evenly among at most [`GROUPS_MAX`]
    /// groups. A chunk consists of whole rows, and has at least [`CHUNK_BYTES_MIN`] unless the block is shorter.
    fn chunk_bytes(&self) -> usize {
        let even_share_bytes = self.len.div_ceil(GROUPS_MAX);
        let wanted_bytes = even_share_bytes.max(CHUNK_BYTES_MIN);
        wanted_bytes.min(self.len).next_multiple_of(ROW_BYTES)
    }

    /// Returns the number of thread groups, which is at most [`GROUPS_MAX`].
    fn group_count(&self) -> usize {
        self.len.div_ceil(self.chunk_bytes())
    }

    /// Returns the start of the launch's memory on the host.
    fn host_header(&self) -> *mut LaunchHeader {
        self.memory.host.start().wrapping_add(self.range.start()).cast()
    }

    /// Returns the start of the launch's memory on the GPU.
    fn device_address(&self) -> u64 {
        self.memory.device.address + self.range.start() as u64
    }
}

/// Converts the result of `cuModuleLoadData`. A code with a known cause becomes `NoKernel`, with the fix for that cause.
fn check_compilation(answer: sys::CUresult) -> Result<(), GpuError> {
    use sys::CUresult as Code;
    let fix = match answer {
        Code::CUDA_ERROR_INVALID_PTX | Code::CUDA_ERROR_NO_BINARY_FOR_GPU => {
            "it needs a GPU with compute capability 7.5 or higher"
        }
        Code::CUDA_ERROR_UNSUPPORTED_PTX_VERSION => "install a driver for CUDA 11.8 or newer",
        Code::CUDA_ERROR_JIT_COMPILER_NOT_FOUND => {
            "install the driver's libnvidia-ptxjitcompiler.so.1, or mount it into the container"
        }
        Code::CUDA_ERROR_JIT_COMPILATION_DISABLED => "unset CUDA_DISABLE_PTX_JIT and CUDA_DISABLE_JIT",
        Code::CUDA_ERROR_OUT_OF_MEMORY => "let the engine take less of the GPU's memory",
        _ => return check("cuModuleLoadData", answer),
    };
    Err(GpuError::NoKernel { code: format!("{answer:?}"), fix })
}
