//! Buffers that blocks are received into.

mod revocable;
mod transit;

use std::fmt;
use std::iter;
use std::ops::Range;
use std::sync::Arc;

use hearth_proto::limits::{BLOCK_BYTES_MAX, STAGING_BYTES};

use crate::copy_crc32;
use crate::gpu::{Gpu, GpuPath, GpuTarget};
use crate::shm::LeasedBytes;
use crate::topology::Locality;
pub use revocable::EngineBuf;
use revocable::{EngineMemory, HostWriter};
pub(crate) use transit::{TransitMemory, TransitSlot};

/// Length of the longest block, in bytes.
const ANY_LEN: u32 = BLOCK_BYTES_MAX as u32;
/// One get may take 1/N of the memory that is registered for RDMA, where N is this value, so that several gets are in
/// flight at a time.
const RDMA_REQUEST_DIVISOR: usize = 4;

/// Buffer that a block is received into.
///
/// It either owns its memory, or refers to engine or GPU memory. An [in-place](BlockBuf::in_place) buffer has no memory: the
/// block is read in the node's memory if the node is on this host, and otherwise received into memory that is allocated for
/// it.
///
/// A buffer can be reused. Its memory is not cleared in between.
#[derive(Clone, Default)]
pub struct BlockBuf {
    /// Fully initialised. Its length is the capacity, except for a buffer of an engine, which has none, and a buffer in
    /// place, which allocates it only for a block that has to pass through it.
    memory: Vec<u8>,
    /// Length of the received block in bytes.
    len: usize,
    /// Length of the longest block that may be read in place, in bytes; `None` if no block may.
    in_place_len_max: Option<u32>,
    /// The block in the node's memory. `memory` is then unused.
    leased: Option<Arc<LeasedBytes>>,
    /// Destination on a GPU, if the block is copied to one.
    target: Option<GpuTarget>,
    /// RDMA writes the block into staging memory, even if it could write into the GPU.
    avoids_gpudirect: bool,
    gpu_path: Option<GpuPath>,
    /// The memory into which a node's RDMA device writes the block, held from its reservation until the node responds.
    transit: NotCloned<TransitSlot>,
    /// Destination in an engine's memory, if the block is copied there.
    engine: Option<HostWriter>,
}

/// A field that clones do not inherit, because it belongs to the memory of the original.
struct NotCloned<T>(Option<T>);

impl<T> Default for NotCloned<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> Clone for NotCloned<T> {
    fn clone(&self) -> Self {
        Self(None)
    }
}

impl BlockBuf {
    /// Creates an empty buffer for a block of up to `capacity` bytes.
    pub fn with_capacity(capacity: usize) -> Self {
        Self { memory: vec![0; capacity], ..Self::default() }
    }

    /// Creates a buffer that reads a block of any length *in place*: if the node is on this host, the buffer refers to
    /// the block in the node's memory, and nothing is copied. For any other node, the buffer allocates memory when the
    /// block arrives.
    ///
    /// A node on this host leases the block until the buffer is cleared, reused or dropped. The lease ends earlier when the
    /// connection closes, or half a minute after the get's deadline: see [`BlockBuf::is_current`].
    pub fn in_place() -> Self {
        Self { in_place_len_max: Some(ANY_LEN), ..Self::default() }
    }

    /// Limits the blocks that a buffer from [`BlockBuf::in_place`] accepts to `len` bytes. Other buffers are returned
    /// unchanged.
    ///
    /// Set the limit if it is known, because a remote node's RDMA device can write a block only into memory that was reserved
    /// in advance.
    pub fn with_len_max(mut self, len: usize) -> Self {
        if self.is_in_place() {
            self.in_place_len_max = Some(len.min(BLOCK_BYTES_MAX) as u32);
        }
        self
    }

    /// Creates a buffer that receives its block into the engine's memory `buf`, on the host or on a GPU.
    ///
    /// Clones share that memory. Once a clone has written to host memory, older buffers may no longer write there, so that a
    /// late block cannot overwrite a retry's result.
    pub fn of_engine(buf: &EngineBuf) -> Self {
        match buf.memory() {
            EngineMemory::Host(host_memory) => {
                Self { engine: Some(HostWriter::new(host_memory)), ..Self::default() }
            }
            EngineMemory::Gpu(target) => Self { target: Some(target.clone()), ..Self::default() },
        }
    }

    /// Prevents a node's RDMA device from writing this buffer's block directly into GPU memory (GPUDirect). The device
    /// writes the block into staging memory instead, from which it is copied to the GPU.
    pub fn without_gpudirect(mut self) -> Self {
        self.avoids_gpudirect = true;
        self
    }

    /// Creates an empty buffer that receives its block where this one would: in place, in an engine's memory or on a GPU. A
    /// caller needs it to retry a get that has not returned its buffer. Returns `None` for a buffer that owns its memory.
    pub fn replacement(&self) -> Option<Self> {
        let has_own_destination = !self.is_in_place() && self.engine.is_none() && self.target.is_none();
        if has_own_destination {
            return None;
        }
        Some(Self {
            in_place_len_max: self.in_place_len_max,
            target: self.target.clone(),
            engine: self.engine.clone(),
            ..Self::default()
        })
    }

    /// Returns the last received block's bytes. The slice is empty if there is no block, or if it is on a GPU or in an
    /// engine's memory.
    pub fn as_slice(&self) -> &[u8] {
        match &self.leased {
            Some(leased) => leased.bytes(),
            None if self.target.is_some() || self.engine.is_some() => &[],
            None => &self.memory[..self.len],
        }
    }

    /// Whether the bytes that [`BlockBuf::as_slice`] returned were valid until now.
    ///
    /// Call this after using the bytes of a buffer made by [`BlockBuf::in_place`]; for other buffers it is always true. If it
    /// returns false, the lease has expired or the connection has closed, and the caller must discard all results from these
    /// bytes.
    pub fn is_current(&self) -> bool {
        self.leased.as_ref().is_none_or(|leased| leased.is_current())
    }

    /// Returns the address of the host memory that a block is received into. It is used only to find that memory's NUMA node.
    fn address(&self) -> *const u8 {
        match &self.engine {
            Some(engine) => engine.address(),
            None => self.memory.as_ptr(),
        }
    }

    /// Returns the received block's length in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the buffer holds no block.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the largest block size that the buffer can receive, in bytes.
    pub fn capacity(&self) -> usize {
        if let Some(target) = &self.target {
            return target.capacity();
        }
        if let Some(engine) = &self.engine {
            return engine.len();
        }
        match self.in_place_len_max {
            Some(len_max) => len_max as usize,
            None => self.memory.len(),
        }
    }

    /// Removes the block and keeps the memory.
    pub fn clear(&mut self) {
        self.len = 0;
        self.leased = None;
    }

    /// Calls `write` with the byte range `part` of the destination, and returns its result. The range is passed as
    /// consecutive slices, because an engine's memory may consist of several pieces.
    ///
    /// Returns `None` without calling `write` if the engine has revoked its memory, or if a newer buffer has written
    /// there.
    pub(crate) fn write<R>(
        &mut self,
        part: Range<usize>,
        write: impl FnOnce(&mut dyn Iterator<Item = &mut [u8]>) -> R,
    ) -> Option<R> {
        if let Some(engine) = &self.engine {
            return engine.write(part, write);
        }
        let only_piece = &mut self.memory_mut(part.end)[part.start..];
        Some(write(&mut iter::once(only_piece)))
    }

    /// Copies `block` to the start of the destination, and returns the crc32 of the copied bytes for the caller to
    /// verify. Returns `None` if the engine has revoked its memory, or if a newer buffer has written there.
    pub(crate) fn copy_from(&mut self, mut block: &[u8]) -> Option<u32> {
        self.write(0..block.len(), |pieces| {
            let mut crc32 = 0;
            for piece in pieces {
                let (bytes, rest) = block.split_at(piece.len());
                crc32 = copy_crc32::copy(crc32, piece, bytes);
                block = rest;
            }
            crc32
        })
    }

    /// Returns the first `len` bytes of the buffer's own memory, to be overwritten. A buffer from [`BlockBuf::in_place`]
    /// starts without memory, so it grows to `len` bytes first.
    fn memory_mut(&mut self, len: usize) -> &mut [u8] {
        if self.is_in_place() && self.memory.len() < len {
            self.memory.resize(len, 0);
        }
        &mut self.memory[..len]
    }

    /// Returns the field with the registered memory into which a node's RDMA device writes the block, so that the caller
    /// can set or take it. The field is `None` if no such memory is reserved.
    pub(crate) fn transit(&mut self) -> &mut Option<TransitSlot> {
        &mut self.transit.0
    }

    /// Returns the bytes of registered memory that an RDMA get reserves for this buffer's block. The result is zero for a
    /// buffer that accepts any length, because the node sends such a block as messages.
    pub fn rdma_slot_bytes(&self) -> usize {
        if self.accepts_any_len() { 0 } else { self.capacity() }
    }

    /// Returns the limit for the sum of [`BlockBuf::rdma_slot_bytes`] in one get with buffers like this one. The limit is a
    /// fraction of the registered memory, so that several gets can be in flight at a time. A single-block get may exceed it.
    pub fn rdma_request_bytes_max(&self) -> usize {
        let registered_bytes = match self.gpu() {
            Some(gpu) => gpu.remote_ring().pool.len(),
            None => STAGING_BYTES,
        };
        registered_bytes / RDMA_REQUEST_DIVISOR
    }

    /// Returns the destination of a block that goes to a GPU.
    pub(crate) fn gpu_target(&self) -> Option<GpuTarget> {
        self.target.clone()
    }

    /// Returns the GPU that the block goes to.
    pub(crate) fn gpu(&self) -> Option<&Gpu> {
        self.target.as_ref().map(GpuTarget::gpu)
    }

    pub(crate) fn avoids_gpudirect(&self) -> bool {
        self.avoids_gpudirect
    }

    /// Returns the path by which the last block reached the GPU, even if the block then failed its checksum. Returns `None`
    /// if no block was passed to a GPU.
    pub fn gpu_path(&self) -> Option<GpuPath> {
        self.gpu_path
    }

    pub(crate) fn set_gpu_path(&mut self, path: GpuPath) {
        self.gpu_path = Some(path);
    }

    /// Whether this is an in-place buffer, which may read its block directly in the node's memory.
    pub fn is_in_place(&self) -> bool {
        self.in_place_len_max.is_some()
    }

    /// Whether the buffer accepts a block of any length. Its memory is then allocated when the length is known.
    fn accepts_any_len(&self) -> bool {
        self.in_place_len_max == Some(ANY_LEN)
    }

    /// Makes the buffer refer to a block in the node's memory, and keeps the block's lease until the buffer is cleared.
    fn set_leased(&mut self, leased: LeasedBytes) {
        assert!(self.is_in_place(), "only a buffer in place can hold a lease");
        self.leased = Some(Arc::new(leased));
    }

    /// Records that the first `len` bytes are those of a verified block.
    pub(crate) fn set_len(&mut self, len: usize) {
        assert!(len <= self.capacity(), "a block cannot be longer than its buffer");
        self.len = len;
    }
}

impl LeasedBytes {
    /// Delivers the leased block to `buffer`, and returns the crc32 of its bytes for the caller to verify. A buffer that
    /// reads in place takes over the lease. Any other buffer receives a copy, and the lease is returned to the node.
    ///
    /// Returns `None` if the lease has ended, or if the buffer may no longer write to its engine's memory.
    pub(crate) fn deliver(self, buffer: &mut BlockBuf) -> Option<u32> {
        let crc32 = if buffer.is_in_place() {
            copy_crc32::checksum(0, self.bytes())
        } else {
            buffer.copy_from(self.bytes())?
        };
        // The lease is checked after the bytes were read, because it may have ended during the read (INV-FENCE).
        let was_current = self.is_current();
        if buffer.is_in_place() {
            buffer.set_leased(self);
        }
        if was_current { Some(crc32) } else { None }
    }
}

impl Locality {
    /// Returns where a buffer's memory is located in the host. For untouched memory, this is where the system would allocate
    /// it. For a GPU buffer, it is the GPU's location.
    pub fn of_buffer(buffer: &BlockBuf) -> Self {
        match buffer.gpu() {
            Some(gpu) => gpu.locality(),
            None => Self::of_address(buffer.address()),
        }
    }
}

impl From<Vec<u8>> for BlockBuf {
    fn from(memory: Vec<u8>) -> Self {
        Self { len: memory.len(), memory, ..Self::default() }
    }
}

impl AsRef<[u8]> for BlockBuf {
    fn as_ref(&self) -> &[u8] {
        self.as_slice()
    }
}

impl fmt::Debug for BlockBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BlockBuf({} of {} bytes)", self.len, self.capacity())
    }
}
