//! GPU, driver and GPU memory errors.

use hearth_proto::frame::BlockStatus;
use hearth_proto::{Classified, ErrorKind};

/// Why a GPU operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GpuError {
    /// The library of the CUDA driver is not installed.
    #[error(
        "no CUDA driver is installed: libcuda.so.1 was not found, and the toolkit's libcuda.so is only a stub"
    )]
    NoDriver,
    /// The library with the driver's name is the toolkit's stub, which serves only for linking.
    #[error(
        "libcuda.so.1 is the toolkit's stub: remove its `stubs` directory from LD_LIBRARY_PATH, and install a CUDA driver"
    )]
    StubDriver,
    /// The library with the driver's name is missing a function that every supported driver has.
    #[error("libcuda.so.1 does not have the function {function}: install a driver for CUDA 11.8 or newer")]
    IncompleteDriver {
        /// The name of the function.
        function: &'static str,
    },
    /// The driver is missing functions that the transport calls.
    #[error(
        "the CUDA driver has the version {version}, which is too old: install one for CUDA 11.8 or newer"
    )]
    OldDriver {
        /// A thousand times the major version, plus ten times the minor version.
        version: i32,
    },
    /// The driver has refused to pin memory of the host.
    #[error("the driver does not pin memory ({code}): raise `ulimit -l`, or the container's memory limit")]
    NoPins {
        /// The driver's error code.
        code: String,
    },
    /// The driver cannot compile the kernel for this GPU.
    #[error("the driver cannot compile the kernel ({code}): {fix}")]
    NoKernel {
        /// The driver's error code.
        code: String,
        /// What the operator can do about this code.
        fix: &'static str,
    },
    /// This process was forked from the one that opened the GPU.
    #[error("a forked process cannot use the GPU of its parent: start it with `spawn` instead")]
    Forked,
    /// The driver has no GPU with this number.
    #[error("the CUDA driver finds no GPU {ordinal} ({code})")]
    NoDevice {
        /// The requested number.
        ordinal: u32,
        /// The driver's error code.
        code: String,
    },
    /// The address is not in memory of this GPU.
    #[error("the address is not in memory of this GPU")]
    NotDeviceMemory,
    /// The memory is shorter than the requested range.
    #[error("{wanted} bytes were requested of {len} bytes of GPU memory")]
    TooSmall {
        /// The range's end offset within the region, in bytes.
        wanted: usize,
        /// Length of the region in bytes.
        len: usize,
    },
    /// The memory is longer than the longest block, or than the ring of the GPU allows.
    #[error(
        "a block has {len} bytes on the GPU, but the limit is {limit}: use fewer tokens for a block, or a ring of \
         four times its size"
    )]
    TooLong {
        /// Length of all pieces in bytes.
        len: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The memory of a block has no bytes, or too many pieces.
    #[error("a block has {count} pieces on the GPU: it needs 1 to {limit}, so use fewer tokens for a block")]
    PieceCount {
        /// Number of pieces that are not adjacent.
        count: usize,
        /// The limit.
        limit: usize,
    },
    /// The GPU has too little free memory.
    #[error(
        "the GPU has less than {len} bytes of free memory: let the engine take less of it, or use a smaller ring"
    )]
    OutOfMemory {
        /// The requested bytes.
        len: usize,
    },
    /// The driver or its kernel module does not export GPU memory to other devices.
    #[error("the driver does not export GPU memory to other devices ({code})")]
    NoDmabuf {
        /// The driver's error code.
        code: String,
    },
    /// The context was destroyed or has failed. This process can no longer use the GPU.
    #[error("the GPU's context was destroyed or has failed: {call} returned {code}")]
    ContextGone {
        /// The driver function that reported it.
        call: &'static str,
        /// The driver's error code.
        code: String,
    },
    /// The engine is capturing a graph in the stream that it named.
    #[error(
        "the stream is being captured into a graph, which cannot contain copies of blocks: retry after the capture"
    )]
    Capturing,
    /// The limit of waiting blocks is reached, or the memory that they pass through is in use.
    #[error("no memory is free for a block in flight to or from the GPU: retry later")]
    Busy,
    /// Any other error of a driver function.
    #[error("{call} failed: {code}")]
    Call {
        /// The driver function.
        call: &'static str,
        /// The driver's error code.
        code: String,
    },
}

impl GpuError {
    /// Returns the status of a block that could not be copied.
    pub(crate) fn status(&self) -> BlockStatus {
        match self {
            Self::Busy | Self::Capturing => BlockStatus::Overloaded,
            _ => BlockStatus::IoError,
        }
    }
}

impl Classified for GpuError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Busy | Self::Capturing | Self::OutOfMemory { .. } => ErrorKind::Retry,
            Self::NotDeviceMemory
            | Self::TooSmall { .. }
            | Self::TooLong { .. }
            | Self::PieceCount { .. } => ErrorKind::FixRequest,
            Self::NoDmabuf { .. } => ErrorKind::Reroute,
            Self::NoDriver
            | Self::StubDriver
            | Self::IncompleteDriver { .. }
            | Self::NoPins { .. }
            | Self::NoKernel { .. }
            | Self::OldDriver { .. }
            | Self::Forked
            | Self::NoDevice { .. }
            | Self::ContextGone { .. }
            | Self::Call { .. } => ErrorKind::Stop,
        }
    }
}
