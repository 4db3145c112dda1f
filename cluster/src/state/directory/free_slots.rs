//! Free slots of the block array. They are taken in order from a chunk that has many, so that blocks that are stored
//! together are adjacent.

use super::{CHUNK_BITS, CHUNK_SLOTS};

const WORDS: usize = CHUNK_SLOTS / 64;

/// The free slots of all chunks.
#[derive(Debug)]
pub(super) struct FreeSlots {
    /// A bit for each slot of each chunk.
    chunks: Vec<ChunkBitmap>,
    /// Chunks with at least 2^n free slots but fewer than 2^(n+1), for each n. The current chunk is not listed.
    by_size_class: Box<[Vec<u32>]>,
    /// The chunk from which slots are taken, and the word that is searched next.
    current: Option<(u32, usize)>,
    len: usize,
}

#[derive(Debug)]
struct ChunkBitmap {
    words: Box<[u64; WORDS]>,
    count: u32,
    /// The list that contains this chunk, and its position there.
    listed: Option<(usize, usize)>,
}

impl Default for FreeSlots {
    fn default() -> Self {
        let by_size_class = (0..=CHUNK_BITS).map(|_| Vec::new()).collect();
        Self { chunks: Vec::new(), by_size_class, current: None, len: 0 }
    }
}

impl FreeSlots {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Adds a chunk without free slots, after the array has grown.
    pub(super) fn add_chunk(&mut self) {
        self.chunks.push(ChunkBitmap { words: Box::new([0; WORDS]), count: 0, listed: None });
    }

    /// Marks a slot as free.
    pub(super) fn release(&mut self, slot: u32) {
        let (number, at) = (slot >> CHUNK_BITS, slot as usize & (CHUNK_SLOTS - 1));
        let chunk = &mut self.chunks[number as usize];
        debug_assert_eq!(chunk.words[at / 64] & 1 << (at % 64), 0, "the slot was in use");
        chunk.words[at / 64] |= 1 << (at % 64);
        chunk.count += 1;
        self.len += 1;
        if chunk.count.is_power_of_two() && self.current.is_none_or(|(current, _)| current != number) {
            self.unlist(number);
            self.list(number);
        }
    }

    /// Takes a free slot. It follows the previous one as long as the chunk has free slots there.
    pub(super) fn take(&mut self) -> Option<u32> {
        if self.len == 0 {
            return None;
        }
        loop {
            let (number, mut at) = match self.current {
                Some(current) => current,
                None => (self.next_chunk()?, 0),
            };
            let chunk = &mut self.chunks[number as usize];
            while at < WORDS && chunk.words[at] == 0 {
                at += 1;
            }
            if let Some(word) = chunk.words.get_mut(at) {
                let bit = word.trailing_zeros();
                *word &= *word - 1;
                chunk.count -= 1;
                self.len -= 1;
                self.current = Some((number, at));
                return Some(number << CHUNK_BITS | (at as u32 * 64 + bit));
            }
            // Slots before the current position that were freed meanwhile are taken later.
            self.current = None;
            self.list(number);
        }
    }

    /// Removes a chunk from the list of those with the most free slots, and returns it.
    fn next_chunk(&mut self) -> Option<u32> {
        let number = *self.by_size_class.iter().rev().find_map(|chunks| chunks.last())?;
        self.unlist(number);
        Some(number)
    }

    fn list(&mut self, number: u32) {
        let chunk = &mut self.chunks[number as usize];
        if let Some(size_class) = chunk.count.checked_ilog2() {
            let list = &mut self.by_size_class[size_class as usize];
            chunk.listed = Some((size_class as usize, list.len()));
            list.push(number);
        }
    }

    fn unlist(&mut self, number: u32) {
        let Some((size_class, at)) = self.chunks[number as usize].listed.take() else { return };
        self.by_size_class[size_class].swap_remove(at);
        if let Some(moved) = self.by_size_class[size_class].get(at) {
            self.chunks[*moved as usize].listed = Some((size_class, at));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const CHUNKS: usize = 3;

    fn full() -> FreeSlots {
        let mut free = FreeSlots::default();
        (0..CHUNKS).for_each(|_| free.add_chunk());
        free
    }

    #[test]
    fn free_slots_are_taken_in_order_from_the_emptiest_chunk() {
        let mut free = full();
        assert_eq!(free.take(), None);
        let chunk = CHUNK_SLOTS as u32;
        for slot in [5, 3, 2 * chunk + 9, chunk + 70, chunk + 2, chunk + 1, 7, chunk + 3] {
            free.release(slot);
        }
        assert_eq!([free.take(), free.take()], [Some(chunk + 1), Some(chunk + 2)]);
        // A slot that is freed after the current position is taken in order.
        free.release(chunk + 99);
        let taken: Vec<u32> = std::iter::from_fn(|| free.take()).collect();
        assert_eq!(taken, [chunk + 3, chunk + 70, chunk + 99, 3, 5, 7, 2 * chunk + 9]);
    }

    proptest! {
        #[test]
        fn each_free_slot_is_taken_once(
            steps in prop::collection::vec((any::<bool>(), 0..(CHUNKS * CHUNK_SLOTS) as u32), 0..3_000),
        ) {
            let (mut free, mut model) = (full(), BTreeSet::new());
            for (is_given, slot) in steps {
                if is_given && model.insert(slot) {
                    free.release(slot);
                } else if let Some(slot) = free.take() {
                    prop_assert!(model.remove(&slot));
                } else {
                    prop_assert!(model.is_empty());
                }
                prop_assert_eq!(free.len(), model.len());
                let listed: usize = free.by_size_class.iter().map(Vec::len).sum();
                prop_assert!(listed <= CHUNKS, "each chunk is listed once");
            }
            let rest: BTreeSet<u32> = std::iter::from_fn(|| free.take()).collect();
            prop_assert_eq!(rest, model);
        }
    }
}
