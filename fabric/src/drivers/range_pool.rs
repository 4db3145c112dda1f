//! A range allocator for memory that is registered with a device once.

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;

use hearth_proto::limits::SECTOR_BYTES;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The end of each free range, by its start. Adjacent ranges are merged.
type FreeRanges = BTreeMap<usize, usize>;

/// Offsets within some memory, allocated by first fit, so that few pages are used. Ranges are aligned to 4 KiB.
pub(crate) struct RangePool {
    len: usize,
    free: Mutex<FreeRanges>,
    /// Notified whenever a range becomes free.
    released: Notify,
    /// Serves waiting callers in their order, so that short ranges do not starve a long one.
    turn: tokio::sync::Mutex<()>,
}

/// A range that is free again when this is dropped.
pub(crate) struct PoolRange {
    pool: Arc<RangePool>,
    start: usize,
    end: usize,
}

impl RangePool {
    /// Creates a pool of `len` free bytes.
    pub(crate) fn new(len: usize) -> Arc<Self> {
        let free = Mutex::new(FreeRanges::from([(0, len)]));
        Arc::new(Self { len, free, released: Notify::new(), turn: tokio::sync::Mutex::new(()) })
    }

    /// Returns the pool bytes that a `len`-byte range occupies: `len` rounded up to 4 KiB, and at least 4 KiB.
    pub(crate) fn occupied_bytes(len: usize) -> usize {
        len.max(1).checked_next_multiple_of(SECTOR_BYTES).unwrap_or(usize::MAX)
    }

    /// Returns the size of the whole pool in bytes.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the length of all free ranges together.
    pub(crate) fn free_bytes(&self) -> usize {
        self.free.lock().iter().map(|(start, end)| end - start).sum()
    }

    /// Allocates `len` bytes; `None` if no free range is long enough.
    pub(crate) fn try_take(self: &Arc<Self>, len: usize) -> Option<PoolRange> {
        let offsets = take_first_fit(&mut self.free.lock(), len)?;
        Some(PoolRange::new(self, offsets))
    }

    /// Waits until a range is free for each length in `lens`, and allocates them all together. A caller holds no ranges while
    /// it waits, so callers cannot deadlock. Returns `None` if the ranges together are longer than the pool.
    ///
    /// *Cancel safety*: nothing is allocated before the future completes.
    pub(crate) async fn take_all(self: &Arc<Self>, lens: &[usize]) -> Option<Vec<PoolRange>> {
        let total_bytes = lens.iter().map(|len| Self::occupied_bytes(*len)).fold(0, usize::saturating_add);
        if total_bytes > self.len {
            return None;
        }

        let _turn = self.turn.lock().await;
        loop {
            // The notification is enabled first, so that a release right after the attempt is not missed.
            let mut released = pin!(self.released.notified());
            released.as_mut().enable();
            if let Some(ranges) = self.try_take_all(lens) {
                return Some(ranges);
            }
            released.await;
        }
    }

    /// Waits for one range, as [`RangePool::take_all`] does.
    pub(crate) async fn take(self: &Arc<Self>, len: usize) -> Option<PoolRange> {
        self.take_all(&[len]).await?.pop()
    }

    /// Allocates a range for every length, or none at all.
    fn try_take_all(self: &Arc<Self>, lens: &[usize]) -> Option<Vec<PoolRange>> {
        let mut free = self.free.lock();

        // The ranges are taken from a copy, so that the pool is unchanged if one of them does not fit.
        let mut remaining = free.clone();
        let mut taken = Vec::with_capacity(lens.len());
        for len in lens {
            taken.push(take_first_fit(&mut remaining, *len)?);
        }
        *free = remaining;

        Some(taken.into_iter().map(|offsets| PoolRange::new(self, offsets)).collect())
    }
}

/// Cuts the space for `len` bytes from the first free range that is long enough, and returns its offsets.
fn take_first_fit(free: &mut FreeRanges, len: usize) -> Option<Range<usize>> {
    let wanted_bytes = RangePool::occupied_bytes(len);
    let (&start, &free_end) = free.iter().find(|(start, end)| *end - *start >= wanted_bytes)?;
    let taken_end = start + wanted_bytes;

    free.remove(&start);
    if taken_end < free_end {
        free.insert(taken_end, free_end);
    }
    Some(start..taken_end)
}

impl PoolRange {
    fn new(pool: &Arc<RangePool>, offsets: Range<usize>) -> Self {
        Self { pool: Arc::clone(pool), start: offsets.start, end: offsets.end }
    }

    /// Returns the offset of the range's first byte.
    pub(crate) fn start(&self) -> usize {
        self.start
    }

    /// Returns the offset of the byte after the range.
    pub(crate) fn end(&self) -> usize {
        self.end
    }
}

impl Drop for PoolRange {
    fn drop(&mut self) {
        let mut free = self.pool.free.lock();

        // The range is merged with the free ranges that it touches on either side.
        let mut start = self.start;
        if let Some((&previous_start, &previous_end)) = free.range(..self.start).next_back() {
            debug_assert!(previous_end <= self.start, "an allocated range is not free");
            if previous_end == self.start {
                start = previous_start;
            }
        }
        let end = free.remove(&self.end).unwrap_or(self.end);
        free.insert(start, end);
        drop(free);

        self.pool.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use proptest::prelude::*;

    use super::*;

    const LEN: usize = 64 * SECTOR_BYTES;

    #[test]
    fn allocations_beyond_the_free_space_are_refused() {
        let pool = RangePool::new(LEN);
        assert!(pool.try_take(LEN + 1).is_none() && pool.try_take(usize::MAX).is_none());
        assert!(pool.take_all(&[LEN, 1]).now_or_never().is_some_and(|taken| taken.is_none()));
        let all = pool.try_take(LEN).expect("it is empty");
        assert!(pool.try_take(1).is_none());
        drop(all);
        assert!(pool.try_take(LEN).is_some());
    }

    #[test]
    fn waiting_callers_hold_nothing_and_keep_their_order() {
        let pool = RangePool::new(LEN);
        let half = pool.try_take(LEN / 2);
        let (mut long, mut short) = (Box::pin(pool.take_all(&[LEN / 2, LEN / 4])), Box::pin(pool.take(1)));
        assert!(long.as_mut().now_or_never().is_none() && short.as_mut().now_or_never().is_none());
        assert_eq!(pool.free_bytes(), LEN / 2);
        drop(half);
        assert!(long.now_or_never().flatten().is_some() && short.now_or_never().flatten().is_some());
    }

    proptest! {
        #[test]
        fn ranges_never_overlap_and_are_all_released(
            steps in proptest::collection::vec((1..LEN / 8, any::<prop::sample::Index>(), any::<bool>()), 1..200)
        ) {
            let pool = RangePool::new(LEN);
            let mut taken: Vec<PoolRange> = Vec::new();
            for (len, at, releases) in steps {
                if releases && !taken.is_empty() {
                    taken.swap_remove(at.index(taken.len()));
                } else if let Some(range) = pool.try_take(len) {
                    prop_assert!(range.end - range.start >= len && range.end <= LEN);
                    prop_assert!(taken.iter().all(|other| other.end <= range.start || range.end <= other.start));
                    taken.push(range);
                }
            }
            taken.clear();
            prop_assert_eq!(&*pool.free.lock(), &FreeRanges::from([(0, LEN)]));
        }
    }
}
