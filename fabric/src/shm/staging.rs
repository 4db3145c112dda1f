//! Staging memory of a client, from which a node reads the payloads of puts.
#![allow(unsafe_code)] // Returns mutable ranges of mapped memory.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hearth_proto::limits::{SECTOR_BYTES, STAGING_BYTES};

use super::mapping::Mapping;
use crate::drivers::cuda::Context;

/// The staging memory, and which parts of it are free.
pub(crate) struct StagingAllocator {
    memory: Mapping,
    /// Start and end of the free ranges. Adjacent ranges are merged.
    free: Mutex<BTreeMap<usize, usize>>,
}

/// Memory for a block that a node on this host or a GPU can access directly, without a copy before.
pub struct StagingBuf {
    allocator: Arc<StagingAllocator>,
    range: Range<usize>,
    len: usize,
}

impl StagingAllocator {
    pub(crate) fn new() -> io::Result<(Arc<Self>, OwnedFd)> {
        let (memory, memfd) = Mapping::create("hearth-staging", STAGING_BYTES)?;
        let free = Mutex::new(BTreeMap::from([(0, memory.len())]));
        Ok((Arc::new(Self { memory, free }), memfd))
    }

    /// Allocates `len` bytes, in the lowest range that is long enough, so that few pages are used. `None` if there is
    /// none.
    pub(crate) fn allocate(self: &Arc<Self>, len: usize) -> Option<StagingBuf> {
        let wanted = len.max(1).checked_next_multiple_of(SECTOR_BYTES)?;
        let mut free = self.free();
        let (start, end) = free.iter().map(|(start, end)| (*start, *end)).find(|(s, e)| e - s >= wanted)?;
        free.remove(&start);
        if start + wanted < end {
            free.insert(start + wanted, end);
        }
        drop(free);
        Some(StagingBuf { allocator: Arc::clone(self), range: start..start + wanted, len })
    }

    /// Returns the offset of `bytes` in the staging memory, if they lie in it.
    pub(super) fn offset_of(&self, bytes: &[u8]) -> Option<usize> {
        self.memory.offset_of(bytes)
    }

    fn release(&self, range: Range<usize>) {
        let mut free = self.free();
        let (mut start, mut end) = (range.start, range.end);
        if let Some((&before, _)) = free.range(..start).next_back().filter(|(_, until)| **until == start) {
            free.remove(&before);
            start = before;
        }
        if let Some(after) = free.remove(&end) {
            end = after;
        }
        free.insert(start, end);
    }

    fn free(&self) -> MutexGuard<'_, BTreeMap<usize, usize>> {
        self.free.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl StagingBuf {
    /// Pins the buffer, so that a GPU can access it directly; false if that is not possible.
    pub(crate) fn pin(&self, context: &Arc<Context>) -> bool {
        self.allocator.memory.pinned().pin(context, self.range.start, self.len)
    }
}

impl AsRef<[u8]> for StagingBuf {
    fn as_ref(&self) -> &[u8] {
        self.allocator.memory.bytes(self.range.start, self.len).expect("the range lies in the staging memory")
    }
}

impl AsMut<[u8]> for StagingBuf {
    fn as_mut(&mut self) -> &mut [u8] {
        // SAFETY: `bytes_mut` needs a writable mapping and a range without another reference. The staging memory is
        // mapped for writing, its free list gives each range to one `StagingBuf`, and that one is borrowed mutably.
        let bytes = unsafe { self.allocator.memory.bytes_mut(self.range.start, self.len) };
        bytes.expect("the range lies in the staging memory")
    }
}

impl Drop for StagingBuf {
    fn drop(&mut self) {
        self.allocator.release(self.range.clone());
    }
}

impl std::fmt::Debug for StagingBuf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "StagingBuf({} bytes)", self.len)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn allocations_beyond_the_free_space_are_refused() {
        let (allocator, _memfd) = StagingAllocator::new().expect("there is memory");
        assert!(allocator.allocate(STAGING_BYTES + 1).is_none());
        let all = allocator.allocate(STAGING_BYTES).expect("it is empty");
        assert!(allocator.allocate(1).is_none());
        drop(all);
        assert!(allocator.allocate(STAGING_BYTES).is_some());
    }

    proptest! {
        #[test]
        fn ranges_never_overlap_and_are_all_released(
            steps in proptest::collection::vec((1..STAGING_BYTES / 8, any::<prop::sample::Index>(), any::<bool>()), 1..200)
        ) {
            let (allocator, _memfd) = StagingAllocator::new().expect("there is memory");
            let mut taken: Vec<StagingBuf> = Vec::new();
            for (len, at, releases) in steps {
                if releases && !taken.is_empty() {
                    taken.swap_remove(at.index(taken.len()));
                } else if let Some(buf) = allocator.allocate(len) {
                    prop_assert_eq!(buf.as_ref().len(), len);
                    prop_assert!(taken.iter().all(|t| t.range.end <= buf.range.start || buf.range.end <= t.range.start));
                    taken.push(buf);
                }
            }
            taken.clear();
            prop_assert_eq!(&*allocator.free(), &BTreeMap::from([(0, STAGING_BYTES)]));
        }
    }
}
