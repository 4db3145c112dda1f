//! Buffers that blocks are received into.

mod revocable;

use std::fmt;
use std::iter;
use std::ops::Range;
use std::sync::Arc;

use hearth_proto::limits::BLOCK_BYTES_MAX;

use crate::copy_crc32;
use crate::drivers::verbs::{BounceBuffer, WriteGrant};
use crate::gpu::{ArrivedBlock, Gpu, GpuError, GpuTarget, ScatterList};
use crate::shm::{LeasedBytes, StagingBuf};
use crate::topology::Locality;
pub use revocable::EngineBuf;
use revocable::{EngineMemory, HostWriter};

/// Length of the longest block, in bytes.
const ANY_LEN: u32 = BLOCK_BYTES_MAX as u32;

/// Buffer that a block is received into.
///
/// It has memory of its own, or it refers to memory of an engine or of a GPU. A buffer [in place](BlockBuf::in_place)
/// has none: the block is read in the node's memory if the node is on this host, and otherwise received into memory
/// that is allocated for it.
///
/// A buffer can be reused. Its memory is not cleared in between.
#[derive(Clone, Default)]
pub struct BlockBuf {
    /// Permits the node's RDMA device to write into the memory during a get. This field is first, because the
    /// permission must end before the memory is freed. It also ends before this process reads or moves the memory.
    write_grant: NotCloned<WriteGrant>,
    /// Fully initialised. Its length is the capacity, except for a buffer in place, of an engine or of a GPU: these
    /// allocate it only for a block that has to pass through it.
    memory: Vec<u8>,
    /// Length of the received block in bytes.
    len: usize,
    /// Length of the longest block that may be read in place, in bytes; `None` if no block may.
    in_place_len_max: Option<u32>,
    /// The block in the node's memory. `memory` is then unused.
    leased: Option<Arc<LeasedBytes>>,
    /// Destination on a GPU, if the block is copied to one.
    target: Option<GpuTarget>,
    /// Pinned memory through which a block passes to the GPU. Without it, the block passes through `memory`.
    staged: NotCloned<StagingBuf>,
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

    /// Creates a buffer for a block of any length, which is not copied if the node is on this host.
    ///
    /// The node then leases the block until the buffer is cleared, reused or dropped. The lease ends earlier when the
    /// connection ends, or half a minute after the deadline of the get: see [`BlockBuf::is_current`].
    pub fn in_place() -> Self {
        Self { in_place_len_max: Some(ANY_LEN), ..Self::default() }
    }

    /// Limits the length of a block in place. Set the limit if it is known: an RDMA device of a remote node can then
    /// write the block into memory allocated for it.
    pub fn with_len_max(mut self, len: usize) -> Self {
        self.in_place_len_max =
            self.in_place_len_max.map(|_| u32::try_from(len).unwrap_or(ANY_LEN).min(ANY_LEN));
        self
    }

    /// Creates a buffer that receives its block into an engine's memory. After a clone has written there, blocks that
    /// still arrive for the original are dropped.
    pub fn of_engine(buf: &EngineBuf) -> Self {
        match buf.memory() {
            EngineMemory::Host(host_memory) => {
                Self { engine: Some(HostWriter::new(host_memory)), ..Self::default() }
            }
            EngineMemory::Gpu(target) => Self::with_target(target.clone()),
        }
    }

    /// Creates a buffer whose block is copied to a GPU: directly from the memory of a node on this host, and otherwise
    /// through pinned memory. The host cannot read the bytes.
    ///
    /// A get that ends at its deadline may leave the GPU writing for a moment: see [`Gpu::wait_for_writes`].
    ///
    /// # Errors
    /// `NotDeviceMemory` if the memory is on another GPU.
    pub fn on_gpu(gpu: &Gpu, scatter_list: ScatterList) -> Result<Self, GpuError> {
        GpuTarget::new(gpu, scatter_list).map(Self::with_target)
    }

    /// Creates a buffer with the same destination. `None` if the destination is the memory of this buffer itself.
    pub fn replacement(&self) -> Option<Self> {
        let (target, engine) = (self.target.clone(), self.engine.clone());
        let replacement = Self { in_place_len_max: self.in_place_len_max, target, engine, ..Self::default() };
        (replacement.accepts_leases() || replacement.engine.is_some()).then_some(replacement)
    }

    /// A buffer whose block is copied to a GPU.
    fn with_target(target: GpuTarget) -> Self {
        Self { target: Some(target), ..Self::default() }
    }

    /// Returns the bytes of the last received block. They are empty if there is none, or if it is on a GPU or in an
    /// engine's memory.
    pub fn as_slice(&self) -> &[u8] {
        match &self.leased {
            Some(leased) => leased.bytes(),
            None if self.target.is_some() || self.engine.is_some() => &[],
            None => &self.memory[..self.len],
        }
    }

    /// Takes out a received block of `len` bytes that goes to a GPU, with its destination. `None` if it stays on the
    /// host.
    pub(crate) fn take_for_gpu(&mut self, len: usize) -> Option<(ArrivedBlock, GpuTarget)> {
        let target = self.target.clone()?;
        self.revoke_remote_writes();
        let block = match (self.leased.take(), self.staged.0.take()) {
            (Some(leased), _) => ArrivedBlock::Leased(leased),
            (None, Some(staged)) => ArrivedBlock::Staged(staged, len),
            (None, None) => ArrivedBlock::Plain(std::mem::take(&mut self.memory), len),
        };
        Some((block, target))
    }

    /// Whether the bytes that [`BlockBuf::as_slice`] returned were valid until now.
    ///
    /// Call this after using the bytes of a buffer made by [`BlockBuf::in_place`]; for other buffers it is always true.
    /// If it returns false, the lease has expired or the connection has ended, and the caller must discard all results
    /// from these bytes.
    pub fn is_current(&self) -> bool {
        self.leased.as_ref().is_none_or(|leased| leased.is_current())
    }

    /// Returns the address of the memory that a block is received into.
    pub(crate) fn address(&self) -> *const u8 {
        self.engine.as_ref().map_or(self.memory.as_ptr(), HostWriter::address)
    }

    /// Returns the length of the received block in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether it holds no block.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the length of the longest block that it can receive, in bytes.
    pub fn capacity(&self) -> usize {
        match (&self.target, &self.engine) {
            (Some(target), _) => target.capacity(),
            (None, Some(engine)) => engine.len(),
            (None, None) => self.in_place_len_max.map_or(self.memory.len(), |longest| longest as usize),
        }
    }

    /// Removes the block and keeps the memory.
    pub fn clear(&mut self) {
        self.len = 0;
        self.leased = None;
        if self.staged.0.is_some() {
            // Pinned memory is scarce. It is for blocks in flight only.
            self.revoke_remote_writes();
            self.staged = NotCloned(None);
        }
    }

    /// Passes a range of the memory to `write`, in one or more pieces, to be overwritten. `None` if the memory is an
    /// engine's and this buffer may no longer write there.
    pub(crate) fn write<R>(
        &mut self,
        part: Range<usize>,
        write: impl FnOnce(&mut dyn Iterator<Item = &mut [u8]>) -> R,
    ) -> Option<R> {
        match &self.engine {
            Some(engine) => engine.write(part, write),
            None => Some(write(&mut iter::once(&mut self.memory_mut(part.end)[part.start..]))),
        }
    }

    /// Copies a block into the memory and returns the crc32 of the bytes. `None` under the same condition as
    /// [`BlockBuf::write`].
    pub(crate) fn copy_from(&mut self, mut block: &[u8]) -> Option<u32> {
        self.write(0..block.len(), |pieces| {
            pieces.fold(0, |crc32, piece| {
                let (bytes, rest) = block.split_at(piece.len());
                block = rest;
                copy_crc32::copy(crc32, piece, bytes)
            })
        })
    }

    /// Returns the first `len` bytes of the buffer's own memory, to be overwritten. It does not reach an engine's
    /// memory.
    pub(crate) fn memory_mut(&mut self, len: usize) -> &mut [u8] {
        self.revoke_remote_writes();
        if let Some(target) = &self.target
            && self.staged.0.is_none()
            && self.memory.len() < len
        {
            self.staged = NotCloned(target.staging_buf(len));
        }
        if self.staged.0.is_none() && self.accepts_leases() && self.memory.len() < len {
            self.memory.resize(len, 0);
        }
        match &mut self.staged.0 {
            Some(staged) => &mut staged.as_mut()[..len],
            None => &mut self.memory[..len],
        }
    }

    /// Records that the node's RDMA device may write into all of the memory.
    pub(crate) fn set_write_grant(&mut self, write_grant: WriteGrant) {
        self.write_grant = NotCloned(Some(write_grant));
    }

    /// Has the node's device write the block into `bounce_buffer`, from which it is copied to the engine's memory.
    pub(crate) fn set_bounce_buffer(&mut self, bounce_buffer: BounceBuffer) {
        self.revoke_remote_writes();
        (self.memory, self.write_grant) = (bounce_buffer.memory, NotCloned(Some(bounce_buffer.write_grant)));
    }

    /// Returns the bounce buffer that a block for an engine was written into, with its permission to write.
    pub(crate) fn take_bounce_buffer(&mut self) -> Option<BounceBuffer> {
        self.engine.as_ref()?;
        let write_grant = self.write_grant.0.take()?;
        Some(BounceBuffer { write_grant, memory: std::mem::take(&mut self.memory) })
    }

    /// Whether the node's device may write into the memory.
    pub(crate) fn allows_remote_writes(&self) -> bool {
        self.write_grant.0.is_some()
    }

    /// Ends the permission of the node's device to write into the memory (INV-FENCE).
    pub(crate) fn revoke_remote_writes(&mut self) {
        self.write_grant = NotCloned(None);
        if self.engine.is_some() {
            // This was a bounce buffer, and no block will arrive in it.
            self.memory = Vec::new();
        }
    }

    /// Returns the bytes to allocate before an RDMA device can write the block, for a buffer without memory of its own.
    pub fn rdma_buffer_bytes(&self) -> usize {
        if self.engine.is_some() || (self.in_place_len_max.is_some() && !self.accepts_any_len()) {
            self.capacity()
        } else {
            0
        }
    }

    /// Whether the block goes to an engine's memory on the host.
    pub(crate) fn is_for_engine(&self) -> bool {
        self.engine.is_some()
    }

    /// Returns the GPU that the block goes to.
    pub(crate) fn gpu(&self) -> Option<&Gpu> {
        self.target.as_ref().map(GpuTarget::gpu)
    }

    /// Whether the block may be read in the node's memory.
    pub fn is_in_place(&self) -> bool {
        self.in_place_len_max.is_some()
    }

    /// Whether it accepts a block of any length. Its memory is then allocated when the length is known.
    pub(crate) fn accepts_any_len(&self) -> bool {
        self.in_place_len_max == Some(ANY_LEN)
    }

    /// Whether it accepts a lease on a block in the node's memory, to read it there or to copy it to a GPU.
    pub(crate) fn accepts_leases(&self) -> bool {
        self.in_place_len_max.is_some() || self.target.is_some()
    }

    /// Keeps a leased block.
    pub(crate) fn set_leased(&mut self, leased: LeasedBytes) {
        assert!(self.accepts_leases(), "only a buffer that accepts leases can hold one");
        self.leased = Some(Arc::new(leased));
    }

    /// Records that the first `len` bytes are those of a verified block.
    pub(crate) fn set_len(&mut self, len: usize) {
        assert!(len <= self.capacity(), "a block cannot be longer than its buffer");
        self.len = len;
    }
}

impl LeasedBytes {
    /// Moves the block into `buffer`, as a lease if the buffer accepts leases and else as a copy, and returns the crc32
    /// of the bytes. `None` if the lease has ended, or if the buffer may no longer be written.
    pub(crate) fn deliver(self, buffer: &mut BlockBuf) -> Option<u32> {
        if buffer.accepts_leases() {
            let crc32 = copy_crc32::checksum(0, self.bytes());
            let is_current = self.is_current();
            buffer.set_leased(self);
            return is_current.then_some(crc32);
        }
        let crc32 = buffer.copy_from(self.bytes())?;
        self.is_current().then_some(crc32)
    }
}

impl Locality {
    /// The location of a buffer's memory, or the expected one if the memory was never touched. For a block that goes to
    /// a GPU it is the location of the GPU.
    pub fn of_buffer(buffer: &BlockBuf) -> Self {
        buffer.gpu().map_or_else(|| Self::of_address(buffer.address()), |gpu| gpu.locality())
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
