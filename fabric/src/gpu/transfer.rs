//! Jobs that copy blocks between host memory and GPU memory.
#![allow(unsafe_code)] // Guarantees that memory stays valid while a device copies it.

use std::sync::Arc;

use super::memory::ScatterList;
use super::revocation::{InFlightCopy, WritePermission};
use crate::drivers::cuda::{Context, CopyJob, GpuError, HostCopy};
use crate::shm::{LeasedBytes, StagingBuf};

/// Host memory that a block is copied from.
///
/// # Safety
/// The bytes stay at their address and do not change until `self` is used or dropped. Moving `self` does not move them.
pub(super) unsafe trait HostBytes: Send + 'static {
    /// Returns the bytes of the block.
    fn bytes(&self) -> &[u8];

    /// Pins the bytes, so that the GPU can access them directly; false if that is not possible.
    fn pin(&self, context: &Arc<Context>) -> bool;
}

// SAFETY: the bytes must stay at their address. They are a range of mapped memory that belongs to this buffer only.
unsafe impl HostBytes for StagingBuf {
    fn bytes(&self) -> &[u8] {
        self.as_ref()
    }

    fn pin(&self, context: &Arc<Context>) -> bool {
        StagingBuf::pin(self, context)
    }
}

/// Host memory that a block is copied to.
///
/// # Safety
/// As for [`HostBytes`], and nothing else accesses the bytes.
pub(super) unsafe trait HostBytesMut: HostBytes {
    /// Returns the memory for the block.
    fn bytes_mut(&mut self) -> &mut [u8];
}

// SAFETY: nothing else may access the bytes. The allocator gives each range to one buffer.
unsafe impl HostBytesMut for StagingBuf {
    fn bytes_mut(&mut self) -> &mut [u8] {
        self.as_mut()
    }
}

/// Host memory for a block from a GPU.
pub(super) enum DownloadBuf {
    /// Memory that the GPU can access directly.
    Staged(StagingBuf),
    /// Any other memory.
    Plain(Vec<u8>),
}

impl AsRef<[u8]> for DownloadBuf {
    fn as_ref(&self) -> &[u8] {
        match self {
            Self::Staged(staged) => staged.as_ref(),
            Self::Plain(memory) => memory,
        }
    }
}

// SAFETY: the bytes must stay at their address. Both variants own memory that does not move with them.
unsafe impl HostBytes for DownloadBuf {
    fn bytes(&self) -> &[u8] {
        self.as_ref()
    }

    fn pin(&self, context: &Arc<Context>) -> bool {
        match self {
            Self::Staged(staged) => staged.pin(context),
            Self::Plain(_) => false,
        }
    }
}

// SAFETY: nothing else may access the bytes. Both variants own their memory.
unsafe impl HostBytesMut for DownloadBuf {
    fn bytes_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Staged(staged) => staged.as_mut(),
            Self::Plain(memory) => memory,
        }
    }
}

/// A block that has arrived on the host and will be copied to a GPU.
pub(crate) enum ArrivedBlock {
    /// The block is in the shared memory of a node on this host, and a lease keeps it there.
    Leased(Arc<LeasedBytes>),
    /// The block is at the start of a staging buffer that the GPU can access directly. The number is the block's
    /// length.
    Staged(StagingBuf, usize),
    /// The block is at the start of an ordinary heap buffer. The number is the block's length.
    Plain(Vec<u8>, usize),
}

impl ArrivedBlock {
    /// Whether the bytes were valid until now (INV-FENCE).
    pub(crate) fn is_current(&self) -> bool {
        match self {
            Self::Leased(leased) => leased.is_current(),
            Self::Staged(..) | Self::Plain(..) => true,
        }
    }
}

// SAFETY: the bytes must stay at their address and not change. The node does not change leased bytes before the lease
// ends, and a copy that ends later is discarded. The other variants own memory that does not move with them.
unsafe impl HostBytes for ArrivedBlock {
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Leased(leased) => leased.bytes(),
            Self::Staged(staged, len) => &staged.as_ref()[..*len],
            Self::Plain(memory, len) => &memory[..*len],
        }
    }

    fn pin(&self, context: &Arc<Context>) -> bool {
        match self {
            Self::Leased(leased) => leased.pin(context),
            Self::Staged(staged, _) => staged.pin(context),
            Self::Plain(..) => false,
        }
    }
}

/// Receives the blocks when the device has finished with them.
pub(super) type OnCopied<T> = Box<dyn FnOnce(Vec<T>, Result<(), GpuError>) + Send>;

/// A job that copies blocks to the GPU.
pub(super) struct Upload<T> {
    blocks: Vec<(T, ScatterList)>,
    /// Permission to write to the GPU memory. Without it, the memory is reserved for this job as long as the job
    /// exists.
    permission: Option<Arc<WritePermission>>,
    in_flight_copy: Option<InFlightCopy>,
    on_copied: OnCopied<T>,
}

impl<T: HostBytes> Upload<T> {
    /// Each block must fit into its scatter list.
    pub(super) fn new(blocks: Vec<(T, ScatterList)>, on_copied: OnCopied<T>) -> Self {
        for (block, scatter_list) in &blocks {
            assert!(block.bytes().len() <= scatter_list.len(), "a block fits into its scatter list");
        }
        Self { blocks, permission: None, in_flight_copy: None, on_copied }
    }

    /// Copies nothing after the permission was revoked (INV-FENCE).
    pub(super) fn with_permission(self, permission: Option<Arc<WritePermission>>) -> Self {
        Self { permission, ..self }
    }
}

// SAFETY: the returned memory must be valid until `complete`. The job owns the blocks and does not use them before
// that, the copies only read them, and the scatter lists keep the GPU memory.
unsafe impl<T: HostBytes> CopyJob for Upload<T> {
    fn copies(&mut self, context: &Arc<Context>) -> Vec<HostCopy> {
        let copy = |(block, scatter_list): &(T, ScatterList)| {
            let is_pinned = block.pin(context);
            let bytes = block.bytes();
            HostCopy { block: bytes.as_ptr().cast_mut(), is_pinned, pieces: scatter_list.pieces(bytes.len()) }
        };
        // Pinning takes time. It precedes the admission of the copy, so that an engine that revokes its memory does not
        // wait for it.
        let copies = self.blocks.iter().map(copy).collect();
        if let Some(permission) = &self.permission {
            self.in_flight_copy = permission.begin_copy();
            if self.in_flight_copy.is_none() {
                return Vec::new();
            }
        }
        copies
    }

    fn complete(self: Box<Self>, result: Result<(), GpuError>) {
        let Self { blocks, in_flight_copy, on_copied, .. } = *self;
        drop(in_flight_copy);
        on_copied(blocks.into_iter().map(|(block, _)| block).collect(), result);
    }
}

/// A job that copies blocks from the GPU.
pub(super) struct Download<T> {
    blocks: Vec<(T, ScatterList)>,
    on_copied: OnCopied<T>,
}

impl<T: HostBytesMut> Download<T> {
    /// Each buffer must be no longer than its scatter list.
    pub(super) fn new(blocks: Vec<(T, ScatterList)>, on_copied: OnCopied<T>) -> Self {
        for (buf, scatter_list) in &blocks {
            assert!(buf.bytes().len() <= scatter_list.len(), "a buffer is no longer than its scatter list");
        }
        Self { blocks, on_copied }
    }
}

// SAFETY: the returned memory must be valid until `complete`. The job is the only owner of the buffers and does not use
// them before that, and the scatter lists keep the GPU memory.
unsafe impl<T: HostBytesMut> CopyJob for Download<T> {
    fn copies(&mut self, context: &Arc<Context>) -> Vec<HostCopy> {
        let copy = |(buf, scatter_list): &mut (T, ScatterList)| {
            let is_pinned = buf.pin(context);
            let bytes = buf.bytes_mut();
            HostCopy { block: bytes.as_mut_ptr(), is_pinned, pieces: scatter_list.pieces(bytes.len()) }
        };
        self.blocks.iter_mut().map(copy).collect()
    }

    fn complete(self: Box<Self>, result: Result<(), GpuError>) {
        let Self { blocks, on_copied } = *self;
        on_copied(blocks.into_iter().map(|(buf, _)| buf).collect(), result);
    }
}
