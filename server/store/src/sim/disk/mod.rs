//! A simulated disk, which models what a crash preserves.
//!
//! A write is visible once it completes, and volatile until a sync that started after its completion. A crash affects each
//! volatile write separately. The disk makes no random decisions: the caller of [`SimulatedDisk::crash`] decides the effect
//! on each write.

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

/// The bytes of one disk, as reads see them and as a crash leaves them.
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
    /// Empty buffers of earlier writes, which save allocations.
    spare_buffers: Vec<Vec<u8>>,
}

/// A completed write that no sync has covered yet.
struct VolatileWrite {
    /// The number of writes that completed before this one.
    number: u64,
    offset: usize,
    data: Vec<u8>,
}

impl CrashEffect {
    /// True if the atom with this index in a write reaches the disk.
    fn keeps(self, atom: usize) -> bool {
        match self {
            Self::Keep => true,
            Self::Lose => false,
            Self::Prefix(end) => atom < end,
            Self::Suffix(start) => atom >= start,
            Self::Atoms(mask) => mask & (1 << (atom % 64)) != 0,
        }
    }
}

impl VolatileWrite {
    /// The bytes of the disk that the write replaces.
    fn range(&self) -> Range<usize> {
        self.offset..self.offset + self.data.len()
    }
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

    /// Lengthens the disk to `len_bytes`. Returns false if that exceeds its limit. The length is durable after the next
    /// sync.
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

    /// Fills `into` with the visible bytes at `offset`, and returns the byte count, which is smaller if the disk ends
    /// earlier.
    pub(crate) fn read(&self, offset: usize, into: &mut [u8]) -> usize {
        let range = self.clamp(offset, into.len());
        into[..range.len()].copy_from_slice(&self.visible[range.clone()]);
        range.len()
    }

    /// Writes `data` at `offset`, and returns the byte count, which is smaller if the disk ends earlier. The write is visible
    /// immediately, but volatile until a sync covers it. It clears earlier damage marks in its range.
    pub(crate) fn write(&mut self, offset: usize, data: &[u8]) -> usize {
        let range = self.clamp(offset, data.len());
        let data = &data[..range.len()];
        self.visible[range.clone()].copy_from_slice(data);
        self.tainted[atoms(&range)].fill(false);

        let mut buffer = self.spare_buffers.pop().unwrap_or_default();
        buffer.extend_from_slice(data);
        self.volatile.push(VolatileWrite { number: self.writes_ended, offset: range.start, data: buffer });
        self.writes_ended += 1;
        range.len()
    }

    /// The number of completed writes. A sync that starts now covers these writes.
    pub(crate) fn writes_ended(&self) -> u64 {
        self.writes_ended
    }

    pub(crate) fn volatile_count(&self) -> usize {
        self.volatile.len()
    }

    /// Makes the current disk length durable, along with the first `covered` writes that the disk has ever completed. The
    /// caller reads `covered` from [`Self::writes_ended`] when the sync starts.
    pub(crate) fn sync(&mut self, covered: u64) {
        self.durable_len = self.len_bytes();
        let mut volatile = std::mem::take(&mut self.volatile);
        for write in volatile.extract_if(.., |write| write.number < covered) {
            self.persist(&write, CrashEffect::Keep);
            self.recycle(write.data);
        }
        self.volatile = volatile;
    }

    /// Records that a sync has reported success without making anything durable. From then on, every record on this disk
    /// counts as possibly damaged.
    pub(crate) fn false_sync(&mut self) {
        self.had_false_sync = true;
    }

    pub(crate) fn had_false_sync(&self) -> bool {
        self.had_false_sync
    }

    /// Loses each volatile write for which `is_lost` returns true, as a failing sync may without reporting which.
    pub(crate) fn forget_volatile(&mut self, mut is_lost: impl FnMut() -> bool) {
        for write in std::mem::take(&mut self.volatile) {
            if is_lost() {
                self.visible[write.range()].copy_from_slice(&self.durable[write.range()]);
                self.recycle(write.data);
            } else {
                self.volatile.push(write);
            }
        }
        // A lost write may have overlapped one that remains.
        for write in &self.volatile {
            self.visible[write.range()].copy_from_slice(&write.data);
        }
    }

    /// Simulates a power loss. The arguments make all decisions:
    ///
    /// - `choose_len` receives the range from the durable to the visible length, and returns the new length.
    /// - `reorder` receives the indexes of the volatile writes, and may change the order in which they reach the disk.
    /// - `choose_effect` receives each write's atom count, in that order.
    pub(crate) fn crash(
        &mut self,
        choose_len: impl FnOnce(Range<usize>) -> usize,
        reorder: impl FnOnce(&mut [usize]),
        mut choose_effect: impl FnMut(usize) -> CrashEffect,
    ) {
        let volatile = std::mem::take(&mut self.volatile);
        let mut order: Vec<_> = (0..volatile.len()).collect();
        reorder(&mut order);
        for index in order {
            let write = &volatile[index];
            let effect = choose_effect(write.data.len() / ATOM_BYTES);
            self.persist(write, effect);
        }
        for write in volatile {
            self.recycle(write.data);
        }

        let len_bytes = choose_len(self.durable_len..self.len_bytes());
        self.durable_len = len_bytes;
        self.set_len(len_bytes);
        self.visible.clone_from(&self.durable);
    }

    /// Returns the bytes of a range as they would be after a crash that loses every volatile write, or `None` if the range
    /// exceeds the disk.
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

    /// Flips one bit of the byte at `offset`, in the visible and durable bytes and in all volatile writes. Marks its atom
    /// as damaged.
    pub(crate) fn flip_bit(&mut self, offset: usize, bit: u8) {
        self.taint(offset, 1);
        self.visible[offset] ^= 1 << bit;
        self.durable[offset] ^= 1 << bit;
        for write in &mut self.volatile {
            if write.range().contains(&offset) {
                write.data[offset - write.offset] ^= 1 << bit;
            }
        }
    }

    /// Marks the atoms in a range as damaged by a silent fault, so that the oracle no longer requires the records there.
    pub(crate) fn taint(&mut self, offset: usize, len: usize) {
        let range = self.clamp(offset, len);
        self.tainted[atoms(&range)].fill(true);
    }

    /// True if a fault has changed any atom of a range since it was last written.
    pub(crate) fn is_tainted(&self, offset: usize, len: usize) -> bool {
        let range = self.clamp(offset, len);
        self.tainted[atoms(&range)].contains(&true)
    }

    /// Copies to the durable bytes those atoms of a volatile write that `effect` keeps.
    fn persist(&mut self, write: &VolatileWrite, effect: CrashEffect) {
        if effect == CrashEffect::Keep {
            self.durable[write.range()].copy_from_slice(&write.data);
            return;
        }
        for (atom, data) in write.data.chunks(ATOM_BYTES).enumerate() {
            if effect.keeps(atom) {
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

    /// Returns the part of a range that is within the disk.
    fn clamp(&self, offset: usize, len: usize) -> Range<usize> {
        let start = offset.min(self.len_bytes());
        let end = offset.saturating_add(len).min(self.len_bytes());
        start..end
    }

    /// Keeps the buffer of a write for a later one.
    fn recycle(&mut self, mut data: Vec<u8>) {
        if self.spare_buffers.len() < SPARES_MAX {
            data.clear();
            self.spare_buffers.push(data);
        }
    }
}

/// Returns the indexes of the atoms that a byte range touches.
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
        disk.crash(|lens| lens.end, |_| (), |_| effect);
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
        disk.crash(|lens| lens.start, |_| (), |_| CrashEffect::Keep);
        assert_eq!(disk.len_bytes(), ATOM_BYTES);
        assert!(!disk.allocate(9 * ATOM_BYTES));
    }
}
