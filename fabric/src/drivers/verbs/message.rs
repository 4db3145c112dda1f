//! RDMA message buffers, in memory that is registered once.

use std::io::IoSlice;
use std::ptr::NonNull;
use std::sync::Arc;

use super::VerbsError;
use super::memory::{Access, MemoryRegion, ProtectionDomain};

/// Memory for as many messages as a connection may have in flight.
struct MessageMemory {
    region: MemoryRegion,
    start: NonNull<u8>,
    message_bytes: usize,
    /// Owns the memory at `start`. Declared after the region, so that it is dropped later.
    _memory: Vec<u8>,
}

// SAFETY: the memory belongs to no thread.
unsafe impl Send for MessageMemory {}
// SAFETY: the parts of the memory are accessed only through messages, each of which has one owner.
unsafe impl Sync for MessageMemory {}

/// Memory for one message. Only its owner accesses it; while the device uses it, that is the queue pair.
pub(crate) struct Message {
    shared: Arc<MessageMemory>,
    /// Position of this message among those in the shared memory.
    index: usize,
    /// Length of the content in bytes.
    len: usize,
}

impl Message {
    /// Allocates `count` empty messages with a capacity of `message_bytes` each. They share one allocation, which is
    /// registered with `domain`'s device once.
    pub(crate) fn allocate(
        domain: &Arc<ProtectionDomain>,
        count: usize,
        message_bytes: usize,
    ) -> Result<Vec<Self>, VerbsError> {
        let mut memory = vec![0; count * message_bytes];
        let whole = NonNull::from(memory.as_mut_slice());
        // SAFETY: `register` needs valid memory that nothing else accesses while the device writes. The vector is never
        // resized and outlives the region, and each part is accessed by its owner only.
        let region = unsafe { MemoryRegion::register(domain, whole, Access::Write) }?;

        let shared = Arc::new(MessageMemory { region, start: whole.cast(), message_bytes, _memory: memory });
        Ok((0..count).map(|index| Self { shared: Arc::clone(&shared), index, len: 0 }).collect())
    }

    /// Returns the bytes of the message.
    pub(crate) fn as_slice(&self) -> &[u8] {
        // SAFETY: `from_raw_parts` needs `len` initialised bytes without a mutable reference. The whole message is
        // initialised, and `self` is its only owner.
        unsafe { std::slice::from_raw_parts(self.start().as_ptr(), self.len) }
    }

    /// Replaces the message's content with the bytes from `slices`, skipping the first `skip_bytes`, which earlier messages
    /// have taken. Copies at most `limit_bytes`, and at most the message's capacity. Returns the number of bytes copied.
    pub(crate) fn fill(
        &mut self,
        slices: &[IoSlice<'_>],
        mut skip_bytes: usize,
        limit_bytes: usize,
    ) -> usize {
        let limit_bytes = limit_bytes.min(self.capacity());
        // SAFETY: `from_raw_parts_mut` needs `limit_bytes` initialised bytes without another reference. The message has at
        // least as many, all of it is initialised, and `self` is its only owner.
        let target = unsafe { std::slice::from_raw_parts_mut(self.start().as_ptr(), limit_bytes) };

        self.len = 0;
        for slice in slices {
            let skipped_bytes = skip_bytes.min(slice.len());
            skip_bytes -= skipped_bytes;

            let source = &slice[skipped_bytes..];
            let free_space = &mut target[self.len..];
            let copied_bytes = source.len().min(free_space.len());
            free_space[..copied_bytes].copy_from_slice(&source[..copied_bytes]);
            self.len += copied_bytes;
        }
        self.len
    }

    /// Returns the length of the longest content in bytes.
    pub(super) fn capacity(&self) -> usize {
        self.shared.message_bytes
    }

    /// Records how many bytes the device has written.
    pub(super) fn set_len(&mut self, len: usize) {
        self.len = len.min(self.capacity());
    }

    /// Returns the address of the message's first byte.
    pub(super) fn start(&self) -> NonNull<u8> {
        // SAFETY: `add` needs an offset within the allocation. The index is below the number of messages in it.
        unsafe { self.shared.start.add(self.index * self.shared.message_bytes) }
    }

    /// Returns the key with which the local device accesses the message.
    pub(super) fn local_key(&self) -> u32 {
        self.shared.region.local_key()
    }
}
