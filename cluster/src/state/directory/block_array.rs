//! The blocks of a directory group, in an array that grows without moving them.
//!
//! A block with up to four replicas takes 32 bytes. Blocks are in the order in which they were reported, so the blocks
//! of a chain, which are stored and reported together, are adjacent. Free slots are reused in order (`free_slots.rs`).
//! The array grows by one chunk at a time, so that no command takes long.
//!
//! While a snapshot is being written, a block that it has not reached yet is preserved before it changes.

use std::ops::{Index, IndexMut};
use std::sync::atomic::{AtomicU32, Ordering};

use hearth_proto::{Fingerprint, NamespaceId};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::block_record::encode_to;
use super::free_slots::FreeSlots;
use super::replica_bits::ReplicaBits;
use super::slot_index::SLOTS_MAX;
use super::{CHUNK_BITS, CHUNK_SLOTS};

/// Replicas that fit into the slot of a block.
const INLINE_REPLICAS_MAX: usize = 4;

/// One block. It fills half a cache line, and is aligned so that it never crosses the boundary between two lines.
#[derive(Clone, Copy, Debug)]
#[repr(align(32))]
pub(super) struct BlockSlot {
    /// The words of the fingerprint.
    words: [u64; 2],
    namespace: u32,
    pub(super) payload_len: u32,
    /// The replicas, ordered by node number. If they do not fit: [`ReplicaBits::SPILLED`], then the two halves of an
    /// index into the spilled replicas.
    replicas: [ReplicaBits; INLINE_REPLICAS_MAX],
}

const _: () = assert!(size_of::<BlockSlot>() == 32);

impl BlockSlot {
    const FREE: Self = Self {
        words: [0; 2],
        namespace: 0,
        payload_len: 0,
        replicas: [ReplicaBits::NONE; INLINE_REPLICAS_MAX],
    };

    #[inline]
    pub(super) fn fingerprint(&self) -> Fingerprint {
        Fingerprint { namespace: NamespaceId(self.namespace), words: self.words }
    }

    /// A free slot matches no block.
    #[inline]
    pub(super) fn matches(&self, fingerprint: &Fingerprint) -> bool {
        self.words == fingerprint.words && self.namespace == fingerprint.namespace.0 && !self.is_free()
    }

    #[inline]
    fn is_free(&self) -> bool {
        self.replicas[0] == ReplicaBits::NONE
    }

    #[inline]
    fn spill(&self) -> Option<usize> {
        let index = || usize::from(self.replicas[1].to_raw()) | usize::from(self.replicas[2].to_raw()) << 16;
        (self.replicas[0] == ReplicaBits::SPILLED).then(index)
    }
}

/// The blocks of a directory group. Slots are numbered from zero.
#[derive(Debug, Default)]
pub(super) struct BlockArray {
    /// The first `len` slots have been used.
    chunks: Vec<Box<[BlockSlot]>>,
    len: usize,
    free: FreeSlots,
    /// Replicas of the blocks that have more than fit into a slot.
    spilled: Vec<Box<[Vec<ReplicaBits>]>>,
    /// Number of entries of `spilled` that have been used.
    spilled_len: usize,
    spilled_free: Vec<u32>,
    shadow: Option<ShadowCopy>,
}

/// The preserved blocks of a snapshot that is being written.
#[derive(Debug)]
pub(crate) struct ShadowCopy {
    /// Slots below this one have been written.
    from: AtomicU32,
    /// Slots from this one on were used after the snapshot began.
    until: u32,
    /// Blocks that have changed since the snapshot began, by chunk and slot, encoded as they were before. The bytes are
    /// empty if the slot was free.
    saved: Vec<FxHashMap<u32, Vec<u8>>>,
}

impl ShadowCopy {
    fn saved(&self, slot: u32) -> Option<&Vec<u8>> {
        self.saved[slot as usize >> CHUNK_BITS].get(&slot)
    }
}

impl BlockArray {
    /// Number of blocks with at least one replica.
    pub(super) fn len(&self) -> usize {
        self.len - self.free.len()
    }

    /// Number of slots that are or were in use.
    pub(super) fn slots(&self) -> u32 {
        self.len as u32
    }

    /// The slot with this number, if it exists.
    #[inline]
    pub(super) fn get(&self, slot: u32) -> Option<&BlockSlot> {
        self.chunks.get(slot as usize >> CHUNK_BITS).map(|chunk| &chunk[slot as usize & (CHUNK_SLOTS - 1)])
    }

    /// The replicas of a block, ordered by node number.
    #[inline]
    pub(super) fn replicas<'a>(&'a self, block: &'a BlockSlot) -> &'a [ReplicaBits] {
        if let Some(spill) = block.spill() {
            return &self.spilled[spill >> CHUNK_BITS][spill & (CHUNK_SLOTS - 1)];
        }
        let count =
            block.replicas.iter().position(|bits| *bits == ReplicaBits::NONE).unwrap_or(INLINE_REPLICAS_MAX);
        &block.replicas[..count]
    }

    /// Stores a block with its first replica, and returns its slot.
    pub(super) fn insert(&mut self, fingerprint: &Fingerprint, payload_len: u32, first: ReplicaBits) -> u32 {
        let mut replicas = [ReplicaBits::NONE; INLINE_REPLICAS_MAX];
        replicas[0] = first;
        let block =
            BlockSlot { words: fingerprint.words, namespace: fingerprint.namespace.0, payload_len, replicas };
        if let Some(slot) = self.free.take() {
            self.preserve(slot);
            self[slot] = block;
            return slot;
        }
        let slot = self.len;
        assert!(slot < SLOTS_MAX, "a directory group holds under 2^32 blocks");
        if slot >> CHUNK_BITS == self.chunks.len() {
            self.chunks.push(vec![BlockSlot::FREE; CHUNK_SLOTS].into());
            self.free.add_chunk();
        }
        self.len += 1;
        self[slot as u32] = block;
        slot as u32
    }

    /// Sets the tiers of a node's replica. Without tiers the replica is removed. Returns false if the block has no
    /// replica left, which frees its slot.
    pub(super) fn set(&mut self, slot: u32, node_number: u16, tiers: u8) -> bool {
        self.preserve(slot);
        let block = self[slot];
        let mut replicas =
            SmallVec::<[ReplicaBits; INLINE_REPLICAS_MAX + 1]>::from_slice(self.replicas(&block));
        match replicas.binary_search_by_key(&node_number, |bits| bits.node_number()) {
            Ok(at) if tiers == 0 => drop(replicas.remove(at)),
            Ok(at) => replicas[at] = ReplicaBits::new(node_number, tiers),
            Err(at) if tiers != 0 => replicas.insert(at, ReplicaBits::new(node_number, tiers)),
            Err(_) => {}
        }
        if let Some(spill) = block.spill() {
            if replicas.len() > INLINE_REPLICAS_MAX {
                *self.spilled_mut(spill) = replicas.into_vec();
                return true;
            }
            *self.spilled_mut(spill) = Vec::new();
            self.spilled_free.push(spill as u32);
        }
        let mut inline = [ReplicaBits::NONE; INLINE_REPLICAS_MAX];
        if replicas.len() > INLINE_REPLICAS_MAX {
            inline = self.spill(replicas.into_vec());
        } else {
            inline[..replicas.len()].copy_from_slice(&replicas);
        }
        self[slot].replicas = inline;
        let is_free = inline[0] == ReplicaBits::NONE;
        if is_free {
            self.free.release(slot);
        }
        !is_free
    }

    fn spill(&mut self, replicas: Vec<ReplicaBits>) -> [ReplicaBits; INLINE_REPLICAS_MAX] {
        let spill = self.spilled_free.pop().map_or(self.spilled_len, |spill| spill as usize);
        if spill == self.spilled_len {
            if spill >> CHUNK_BITS == self.spilled.len() {
                self.spilled.push(vec![Vec::new(); CHUNK_SLOTS].into());
            }
            self.spilled_len += 1;
        }
        *self.spilled_mut(spill) = replicas;
        let [low, high] = [spill & 0xffff, spill >> 16].map(|half| ReplicaBits::raw(half as u16));
        [ReplicaBits::SPILLED, low, high, ReplicaBits::NONE]
    }

    fn spilled_mut(&mut self, spill: usize) -> &mut Vec<ReplicaBits> {
        &mut self.spilled[spill >> CHUNK_BITS][spill & (CHUNK_SLOTS - 1)]
    }

    /// Begins a snapshot of the current blocks.
    pub(super) fn begin_shadow_copy(&mut self) {
        let until = self.slots();
        let saved = vec![FxHashMap::default(); self.chunks.len()];
        self.shadow = Some(ShadowCopy { from: AtomicU32::new(0), until, saved });
    }

    /// Ends the snapshot, whether it was written or not.
    pub(super) fn end_shadow_copy(&mut self) -> Option<ShadowCopy> {
        self.shadow.take()
    }

    /// Appends the next slots of the snapshot, up to `slots_max`. Returns false if there are no more.
    pub(super) fn write_shadow_copy(&self, slots_max: u32, out: &mut Vec<u8>) -> bool {
        let Some(shadow) = &self.shadow else { return false };
        let from = shadow.from.load(Ordering::Relaxed);
        let to = shadow.until.min(from.saturating_add(slots_max));
        for slot in from..to {
            match shadow.saved(slot) {
                Some(saved) => out.extend_from_slice(saved),
                None => self.encode(slot, out),
            }
        }
        // Relaxed ordering is sufficient: only `preserve` depends on the value, and it has exclusive access to the
        // array.
        shadow.from.store(to, Ordering::Relaxed);
        to < shadow.until
    }

    /// Preserves a slot before it changes, if the snapshot has not reached it yet.
    fn preserve(&mut self, slot: u32) {
        let Some(shadow) = &self.shadow else { return };
        if slot >= shadow.until || slot < shadow.from.load(Ordering::Relaxed) || shadow.saved(slot).is_some()
        {
            return;
        }
        let mut bytes = Vec::new();
        self.encode(slot, &mut bytes);
        if let Some(shadow) = &mut self.shadow {
            shadow.saved[slot as usize >> CHUNK_BITS].insert(slot, bytes);
        }
    }

    /// Appends the encoded block in this slot, or nothing if the slot is free.
    pub(super) fn encode(&self, slot: u32, out: &mut Vec<u8>) {
        let block = &self[slot];
        if !block.is_free() {
            encode_to(&block.fingerprint(), block.payload_len, self.replicas(block), out);
        }
    }
}

impl Index<u32> for BlockArray {
    type Output = BlockSlot;

    #[inline]
    fn index(&self, slot: u32) -> &BlockSlot {
        &self.chunks[slot as usize >> CHUNK_BITS][slot as usize & (CHUNK_SLOTS - 1)]
    }
}

impl IndexMut<u32> for BlockArray {
    #[inline]
    fn index_mut(&mut self, slot: u32) -> &mut BlockSlot {
        &mut self.chunks[slot as usize >> CHUNK_BITS][slot as usize & (CHUNK_SLOTS - 1)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fingerprint(number: u32) -> Fingerprint {
        Fingerprint { namespace: NamespaceId(number), words: [number.into(); 2] }
    }

    #[test]
    fn blocks_keep_their_slots_while_more_come() {
        let mut blocks = BlockArray::default();
        let count = 2 * CHUNK_SLOTS as u32 + 3;
        assert!(
            (0..count).all(|number| blocks.insert(&fingerprint(number), 0, ReplicaBits::new(1, 1)) == number)
        );
        assert_eq!((blocks.slots(), blocks.len()), (count, count as usize));
        for slot in [0, 1, CHUNK_SLOTS as u32 - 1, CHUNK_SLOTS as u32, count - 1] {
            assert!(blocks[slot].matches(&fingerprint(slot)));
        }
        assert!((0..count).all(|slot| blocks[slot].fingerprint() == fingerprint(slot)));
        assert!(blocks.get(3 * CHUNK_SLOTS as u32).is_none());
    }

    #[test]
    fn free_slots_match_no_block_and_are_reused() {
        let mut blocks = BlockArray::default();
        (0..3).for_each(|number| {
            assert_eq!(blocks.insert(&fingerprint(number), 0, ReplicaBits::new(1, 1)), number);
        });
        assert!(!blocks.set(1, 1, 0));
        assert!(!blocks[1].matches(&fingerprint(1)) && !blocks[1].matches(&fingerprint(0)));
        assert_eq!((blocks.slots(), blocks.len()), (3, 2));
        assert_eq!(blocks.insert(&fingerprint(7), 0, ReplicaBits::new(2, 1)), 1);
        assert!(blocks[1].matches(&fingerprint(7)));
    }

    #[test]
    fn more_than_four_replicas_are_stored_separately() {
        let mut blocks = BlockArray::default();
        let slot = blocks.insert(&fingerprint(1), 0, ReplicaBits::new(0, 1));
        let replicas = |blocks: &BlockArray| {
            blocks.replicas(&blocks[slot]).iter().map(|bits| bits.node_number()).collect::<Vec<_>>()
        };
        for node_number in 1..7 {
            assert!(blocks.set(slot, node_number, 2));
            assert_eq!(replicas(&blocks), (0..=node_number).collect::<Vec<_>>());
        }
        for node_number in (1..7).rev() {
            assert!(blocks.set(slot, node_number, 0));
            assert_eq!(replicas(&blocks), (0..node_number).collect::<Vec<_>>());
        }
        assert!(!blocks.set(slot, 0, 0) && blocks.len() == 0);
        assert_eq!(blocks.spilled_free.len(), blocks.spilled_len);
    }
}
