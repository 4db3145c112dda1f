//! A simulated disk, which models what a crash preserves.
//!
//! A write is visible when it has ended, and volatile until a sync that started after its end. A crash
//! affects each volatile write separately. The disk makes no random decisions: the caller of
//! [`SimulatedDisk::crash`] decides the effect on each write.

pub(crate) mod device;
pub(crate) mod disk_index;
pub(crate) mod faults;
pub(crate) mod medium;

use std::ops::Range;

/// Unit in which a disk writes all or nothing.
pub(crate) const ATOM_BYTES: usize = 512;
/// Maximum number of buffers that are kept for further writes.
const SPARES_MAX: usize = 16;

/// The effect of a crash on one volatile write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrashEffect {
    Keep,
    Lose,
    /// Only the atoms before this one are kept.
    Prefix(usize),
    /// Only the atoms from this one on are kept.
    Suffix(usize),
    /// Only the atoms whose bit is set in this mask are kept. Atom `i` uses bit `i % 64`.
    Atoms(u64),
}

pub(crate) struct SimulatedDisk {
    /// The bytes that reads return.
    visible: Vec<u8>,
    /// The bytes that are left if a crash loses every volatile write.
    durable: Vec<u8>,
    /// The length that every crash preserves.
    durable_len: usize,
    volatile: Vec<VolatileWrite>,
    writes_ended: u64,
    /// Atoms that a fault changed without an error.
    tainted: Vec<bool>,
    /// Maximum length of the disk.
    limit_bytes: usize,
    /// True after a sync that reported success without an effect.
    had_false_sync: bool,
    spare_buffers: Vec<Vec<u8>>,
}

struct VolatileWrite {
    number: u64,
    offset: usize,
    data: Vec<u8>,
}

impl SimulatedDisk {
    pub(crate) fn new(limit_bytes: usize) -> Self {
        Self {
            visible: Vec::new(),
            durable: Vec::new(),
            durable_len: 0,
            volatile: Vec::new(),
            writes_ended: 0,
            tainted: Vec::new(),
            limit_bytes,
            had_false_sync: false,
            spare_buffers: Vec::new(),
        }
    }

    pub(crate) fn len_bytes(&self) -> usize {
        self.visible.len()
    }

    /// Lengthens the disk; false if it is full. The length is durable after the next sync.
    pub(crate) fn allocate(&mut self, len_bytes: usize) -> bool {
        if len_bytes > self.limit_bytes {
            return false;
        }
        self.set_len(len_bytes.max(self.len_bytes()));
        true
    }

    pub(crate) fn set_limit(&mut self, limit_bytes: usize) {
        self.limit_bytes = limit_bytes;
    }

    /// Reads up to the end of the disk. Returns the number of bytes.
    pub(crate) fn read(&self, offset: usize, into: &mut [u8]) -> usize {
        let range = self.clamp(offset, into.len());
        into[..range.len()].copy_from_slice(&self.visible[range.clone()]);
        range.len()
    }

    /// Performs a write up to the end of the disk. Returns the number of bytes.
    pub(crate) fn write(&mut self, offset: usize, data: &[u8]) -> usize {
        let range = self.clamp(offset, data.len());
        let data = &data[..range.len()];
        self.visible[range.clone()].copy_from_slice(data);
        self.tainted[atoms(&range)].fill(false);
        let mut kept = self.spare_buffers.pop().unwrap_or_default();
        kept.extend_from_slice(data);
        self.volatile.push(VolatileWrite { number: self.writes_ended, offset: range.start, data: kept });
        self.writes_ended += 1;
        range.len()
    }

    /// Discards a range. The simulated disk treats this like a write that replaces the range with other bytes.
    pub(crate) fn discard(&mut self, offset: usize, len: usize) {
        let range = self.clamp(offset, len);
        self.write(range.start, &vec![0xdd; range.len()]);
    }

    /// The number of ended writes: a sync that starts now covers these.
    pub(crate) fn writes_ended(&self) -> u64 {
        self.writes_ended
    }

    pub(crate) fn volatile_count(&self) -> usize {
        self.volatile.len()
    }

    /// Makes the first `covered` writes durable.
    pub(crate) fn sync(&mut self, covered: u64) {
        self.durable_len = self.len_bytes();
        let mut volatile = std::mem::take(&mut self.volatile);
        for write in volatile.extract_if(.., |write| write.number < covered) {
            self.persist(&write, CrashEffect::Keep);
            self.recycle(write.data);
        }
        self.volatile = volatile;
    }

    /// Reports a successful sync without an effect.
    pub(crate) fn false_sync(&mut self) {
        self.had_false_sync = true;
    }

    pub(crate) fn had_false_sync(&self) -> bool {
        self.had_false_sync
    }

    /// A failing sync may lose volatile writes, and does not report which.
    pub(crate) fn forget_volatile(&mut self, mut forget: impl FnMut() -> bool) {
        let mut volatile = std::mem::take(&mut self.volatile);
        for write in volatile.extract_if(.., |_| forget()) {
            let range = write.offset..write.offset + write.data.len();
            self.visible[range.clone()].copy_from_slice(&self.durable[range]);
            self.recycle(write.data);
        }
        for write in &volatile {
            self.visible[write.offset..write.offset + write.data.len()].copy_from_slice(&write.data);
        }
        self.volatile = volatile;
    }

    /// Loses power. `order` may reorder the volatile writes, and `effect` decides about each of them.
    pub(crate) fn crash(
        &mut self,
        len_bytes: impl FnOnce(Range<usize>) -> usize,
        order: impl FnOnce(&mut [usize]),
        mut effect: impl FnMut(usize, usize) -> CrashEffect,
    ) {
        let volatile = std::mem::take(&mut self.volatile);
        let mut sequence: Vec<_> = (0..volatile.len()).collect();
        order(&mut sequence);
        for index in sequence {
            let write = &volatile[index];
            self.persist(write, effect(index, write.data.len() / ATOM_BYTES));
        }
        volatile.into_iter().for_each(|write| self.recycle(write.data));
        let len_bytes = len_bytes(self.durable_len..self.len_bytes());
        self.durable_len = len_bytes;
        self.set_len(len_bytes);
        self.visible.clone_from(&self.durable);
    }

    /// The bytes that every crash preserves.
    pub(crate) fn durable(&self, offset: usize, len: usize) -> Option<&[u8]> {
        self.durable.get(offset..offset + len)
    }

    /// A copy of the durable bytes.
    pub(crate) fn image(&self) -> Vec<u8> {
        self.durable.clone()
    }

    /// Restores an earlier copy and drops all later changes.
    pub(crate) fn restore_image(&mut self, image: &[u8]) {
        self.set_len(image.len());
        self.durable.copy_from_slice(image);
        self.visible.copy_from_slice(image);
        self.tainted.fill(false);
        self.volatile.clear();
    }

    /// Flips one bit in all copies of a byte.
    pub(crate) fn flip_bit(&mut self, offset: usize, bit: u8) {
        self.taint(offset, 1);
        self.visible[offset] ^= 1 << bit;
        self.durable[offset] ^= 1 << bit;
        for write in &mut self.volatile {
            if let Some(byte) = offset.checked_sub(write.offset).and_then(|at| write.data.get_mut(at)) {
                *byte ^= 1 << bit;
            }
        }
    }

    /// Marks a range whose bytes differ from what the store wrote.
    pub(crate) fn taint(&mut self, offset: usize, len: usize) {
        let range = self.clamp(offset, len);
        self.tainted[atoms(&range)].fill(true);
    }

    pub(crate) fn is_tainted(&self, offset: usize, len: usize) -> bool {
        let range = self.clamp(offset, len);
        self.tainted[atoms(&range)].contains(&true)
    }

    fn persist(&mut self, write: &VolatileWrite, effect: CrashEffect) {
        let reaches = |atom: usize| match effect {
            CrashEffect::Keep => true,
            CrashEffect::Lose => false,
            CrashEffect::Prefix(end) => atom < end,
            CrashEffect::Suffix(start) => atom >= start,
            CrashEffect::Atoms(mask) => mask >> (atom % 64) & 1 == 1,
        };
        if effect == CrashEffect::Keep {
            self.durable[write.offset..write.offset + write.data.len()].copy_from_slice(&write.data);
            return;
        }
        for (atom, data) in write.data.chunks(ATOM_BYTES).enumerate() {
            if reaches(atom) {
                let offset = write.offset + atom * ATOM_BYTES;
                self.durable[offset..offset + data.len()].copy_from_slice(data);
            }
        }
    }

    fn set_len(&mut self, len_bytes: usize) {
        self.visible.resize(len_bytes, 0);
        self.durable.resize(len_bytes, 0);
        self.tainted.resize(len_bytes.div_ceil(ATOM_BYTES), false);
    }

    fn clamp(&self, offset: usize, len: usize) -> Range<usize> {
        let start = offset.min(self.len_bytes());
        start..offset.saturating_add(len).min(self.len_bytes()).max(start)
    }

    fn recycle(&mut self, mut data: Vec<u8>) {
        if self.spare_buffers.len() < SPARES_MAX {
            data.clear();
            self.spare_buffers.push(data);
        }
    }
}

fn atoms(range: &Range<usize>) -> Range<usize> {
    range.start / ATOM_BYTES..range.end.div_ceil(ATOM_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk() -> SimulatedDisk {
        let mut disk = SimulatedDisk::new(8 * ATOM_BYTES);
        assert!(disk.allocate(8 * ATOM_BYTES));
        disk.sync(0);
        disk
    }

    fn crash(disk: &mut SimulatedDisk, effect: CrashEffect) {
        disk.crash(|lens| lens.end, |_| (), |_, _| effect);
    }

    #[test]
    fn only_synced_writes_survive_every_crash() {
        let mut disk = disk();
        disk.write(0, &[1; ATOM_BYTES]);
        let covered = disk.writes_ended();
        disk.write(ATOM_BYTES, &[2; ATOM_BYTES]);
        disk.sync(covered);
        crash(&mut disk, CrashEffect::Lose);
        let mut bytes = [9; 2 * ATOM_BYTES];
        assert_eq!(disk.read(0, &mut bytes), bytes.len());
        assert_eq!((bytes[0], bytes[ATOM_BYTES]), (1, 0));
    }

    #[test]
    fn a_torn_write_keeps_some_atoms() {
        for (effect, expected) in [
            (CrashEffect::Prefix(1), [7, 0, 0]),
            (CrashEffect::Suffix(2), [0, 0, 7]),
            (CrashEffect::Atoms(0b101), [7, 0, 7]),
        ] {
            let mut disk = disk();
            disk.write(0, &[7; 3 * ATOM_BYTES]);
            crash(&mut disk, effect);
            let found = [0, 1, 2].map(|atom| disk.durable(atom * ATOM_BYTES, 1).unwrap()[0]);
            assert_eq!(found, expected, "{effect:?}");
        }
    }

    #[test]
    fn an_unsynced_length_may_be_lost() {
        let mut disk = SimulatedDisk::new(8 * ATOM_BYTES);
        assert!(disk.allocate(ATOM_BYTES));
        disk.sync(0);
        assert!(disk.allocate(2 * ATOM_BYTES));
        disk.crash(|lens| lens.start, |_| (), |_, _| CrashEffect::Keep);
        assert_eq!(disk.len_bytes(), ATOM_BYTES);
        assert!(!disk.allocate(9 * ATOM_BYTES));
    }
}
