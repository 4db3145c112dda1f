//! Arrays that are read without locks and replaced as a whole.
#![allow(unsafe_code)] // This module contains all unsafe code of the crate.

use std::mem::MaybeUninit;
use std::ops::Range;

use crossbeam_epoch::{Atomic, Guard, Owned, Pointer, Shared};

use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::yield_point;

/// Size of a cache line.
const CACHE_LINE_BYTES: usize = 64;

/// A shared array of words, or none. A reader keeps the array that it found until it drops its guard, even if another
/// array takes its place.
#[derive(Debug)]
pub(crate) struct SharedWords(Atomic<[MaybeUninit<AtomicU64>]>);

impl SharedWords {
    pub(crate) const fn empty() -> Self {
        Self(Atomic::null())
    }

    /// Returns the current array.
    #[inline]
    pub(crate) fn get<'g>(&'g self, guard: &'g Guard) -> Option<&'g [AtomicU64]> {
        yield_point();
        let words = self.0.load(Ordering::Acquire, guard);
        // SAFETY: the pointer comes from `OwnedWords`, which initializes every word. Only `replace` and `drop`
        // destroy the array: `replace` after all guards that may have seen it are gone, and `drop` when `self` is no
        // longer borrowed.
        unsafe { words.as_ref() }.map(initialized)
    }

    /// Prefetches the words at these positions into the processor's cache. The range may be out of bounds, because a
    /// prefetch cannot fault, and reading the array's length would cost a cache miss.
    #[inline]
    pub(crate) fn prefetch(&self, words: Range<usize>, guard: &Guard) {
        let array = self.0.load(Ordering::Relaxed, guard).into_usize();
        let mut next = word_address(array, words.start);
        let end = word_address(array, words.end);
        while next < end {
            hearth_proto::prefetch_address(next);
            next = next.wrapping_add(CACHE_LINE_BYTES);
        }
    }

    /// Replaces the array. The old one is freed when no reader can use it any more.
    pub(crate) fn replace(&self, words: Option<OwnedWords>, guard: &Guard) {
        yield_point();
        let words = match words {
            Some(OwnedWords(words)) => words.into_shared(guard),
            None => Shared::null(),
        };
        let old = self.0.swap(words, Ordering::AcqRel, guard);
        if !old.is_null() {
            // SAFETY: the swap has removed the only pointer to the array, so no new reader can find it, and no other
            // thread can destroy it.
            unsafe { guard.defer_destroy(old) };
        }
    }
}

impl Drop for SharedWords {
    fn drop(&mut self) {
        let words = std::mem::replace(&mut self.0, Atomic::null());
        // SAFETY: `self` is borrowed exclusively, so there are no readers.
        drop(unsafe { words.try_into_owned() });
    }
}

/// An array that no other thread can read yet.
#[derive(Debug)]
pub(crate) struct OwnedWords(Owned<[MaybeUninit<AtomicU64>]>);

impl OwnedWords {
    /// Creates an array of `len` zeros.
    pub(crate) fn zeroed(len: usize) -> Self {
        let mut words = Owned::<[MaybeUninit<AtomicU64>]>::init(len);
        for word in words.iter_mut() {
            word.write(AtomicU64::new(0));
        }
        Self(words)
    }
}

impl std::ops::Deref for OwnedWords {
    type Target = [AtomicU64];

    fn deref(&self) -> &[AtomicU64] {
        initialized(&self.0)
    }
}

/// Returns the address of a word in the array at `array_address`.
#[inline]
fn word_address(array_address: usize, word_index: usize) -> usize {
    // `crossbeam_epoch` stores the array length before the first word.
    let offset_bytes = word_index.wrapping_add(1).wrapping_mul(size_of::<u64>());
    array_address.wrapping_add(offset_bytes)
}

/// Returns the words as initialized atomics. They must come from [`OwnedWords::zeroed`], which initializes every word.
#[inline]
fn initialized(words: &[MaybeUninit<AtomicU64>]) -> &[AtomicU64] {
    // SAFETY: every word was initialized when the array was created, and `MaybeUninit<T>` has the layout of `T`.
    unsafe { &*(std::ptr::from_ref(words) as *const [AtomicU64]) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_keep_a_replaced_array() {
        let words = SharedWords::empty();
        let guard = crossbeam_epoch::pin();
        assert!(words.get(&guard).is_none());
        let array = OwnedWords::zeroed(3);
        array[1].store(7, Ordering::Relaxed);
        words.replace(Some(array), &guard);
        let read = words.get(&guard).expect("an array was stored");
        words.replace(Some(OwnedWords::zeroed(1)), &guard);
        assert_eq!(read.iter().map(|word| word.load(Ordering::Relaxed)).collect::<Vec<_>>(), [0, 7, 0]);
        assert_eq!(words.get(&guard).map(<[_]>::len), Some(1));
        words.replace(None, &guard);
        assert!(words.get(&guard).is_none());
    }
}
