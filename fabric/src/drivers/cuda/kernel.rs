//! The GPU kernel that copies the pieces of a block.

use std::ffi::c_void;
use std::ptr;
use std::sync::Arc;

use cudarc::driver::sys;

use super::check;
use super::context::Context;
use super::error::GpuError;

/// Maximum number of pieces that one kernel launch copies, because the parameters of a launch are limited to 4 KiB.
const PIECES_PER_LAUNCH: usize = 240;
const THREADS: u32 = 256;
/// Bytes that one thread copies at a time.
const VECTOR_BYTES: u32 = 16;
/// Limit for the thread groups that share a piece. With several pieces, that many are enough to saturate the bus.
const GROUPS_MAX: u32 = 32;

/// Direction of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    /// From the host to the GPU.
    ToDevice,
    /// From the GPU to the host.
    FromDevice,
}

/// A part of a block, and its address on the GPU.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Piece {
    /// Address on the GPU.
    pub(crate) address: u64,
    /// Offset in the block, in bytes.
    pub(crate) offset: u32,
    /// Length in bytes.
    pub(crate) len: u32,
}

/// The kernel, as the driver has compiled it for this GPU.
pub(super) struct Kernel {
    context: Arc<Context>,
    module: sys::CUmodule,
    function: sys::CUfunction,
}

impl Kernel {
    /// Has the driver compile the kernel. The context must be current.
    pub(super) fn load(context: &Arc<Context>) -> Result<Self, GpuError> {
        const PROGRAM: &str = concat!(include_str!("pieces.ptx"), "\0");
        let mut module = ptr::null_mut();
        // SAFETY: `cuModuleLoadData` needs a text that ends with a zero, which `PROGRAM` does, and writes a pointer to
        // `module`.
        let answer = unsafe { sys::cuModuleLoadData(&raw mut module, PROGRAM.as_ptr().cast()) };
        check("cuModuleLoadData", answer)?;
        let mut kernel = Self { context: Arc::clone(context), module, function: ptr::null_mut() };
        // SAFETY: `cuModuleGetFunction` needs a loaded module and a name that ends with a zero. Both are given, and it
        // writes a pointer.
        let answer = unsafe {
            sys::cuModuleGetFunction(&raw mut kernel.function, module, c"hearth_move_pieces".as_ptr())
        };
        check("cuModuleGetFunction", answer)?;
        Ok(kernel)
    }

    /// Copies pieces between a block in pinned host memory and the GPU. The context must be current.
    ///
    /// # Safety
    /// Every piece lies within the block and within GPU memory, and both stay valid until the stream has completed the
    /// launch.
    pub(super) unsafe fn launch(
        &self,
        stream: sys::CUstream,
        block: *mut u8,
        pieces: &[Piece],
        direction: Direction,
    ) -> Result<(), GpuError> {
        let mut address: u64 = 0;
        // SAFETY: `cuMemHostGetDevicePointer` accepts any address, refuses memory that is not pinned, and writes an
        // address.
        let answer = unsafe { sys::cuMemHostGetDevicePointer_v2(&raw mut address, block.cast(), 0) };
        check("cuMemHostGetDevicePointer", answer)?;
        let mut gather = u32::from(direction == Direction::FromDevice);
        for pieces in pieces.chunks(PIECES_PER_LAUNCH) {
            let mut table = [Piece::default(); PIECES_PER_LAUNCH];
            table[..pieces.len()].copy_from_slice(pieces);
            let longest = pieces.iter().map(|piece| piece.len).max().unwrap_or(0);
            let groups = longest.div_ceil(THREADS * VECTOR_BYTES).clamp(1, GROUPS_MAX);
            let mut parameters: [*mut c_void; 3] =
                [(&raw mut table).cast(), (&raw mut address).cast(), (&raw mut gather).cast()];
            // SAFETY: `cuLaunchKernel` needs the parameters that the kernel declares, and reads them before it returns.
            // The caller guarantees that the memory to which they refer is valid.
            let answer = unsafe {
                sys::cuLaunchKernel(
                    self.function,
                    groups,
                    pieces.len() as u32,
                    1,
                    THREADS,
                    1,
                    1,
                    0,
                    stream,
                    parameters.as_mut_ptr(),
                    ptr::null_mut(),
                )
            };
            check("cuLaunchKernel", answer)?;
        }
        Ok(())
    }
}

impl Drop for Kernel {
    fn drop(&mut self) {
        let unloaded = self.context.enter().and_then(|_entered| {
            // SAFETY: `cuModuleUnload` needs a loaded module that is not running. It was loaded once, and the stream
            // that owns the kernel waits for its work before it drops the kernel.
            check("cuModuleUnload", unsafe { sys::cuModuleUnload(self.module) })
        });
        if let Err(error) = unloaded {
            tracing::debug!(%error, "gpu: the kernel could not be unloaded");
        }
    }
}
