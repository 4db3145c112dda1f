//! An arena slot and its exclusive owner.
#![allow(unsafe_code)] // Slots turn addresses of the arena into slices; ownership makes that sound.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::slice;
use std::sync::Arc;

use hearth_proto::limits::{RECORD_FOOTER_BYTES, SECTOR_BYTES};

use super::Arena;

/// An allocated slot: payload, padding and footer. Returns to the arena on drop. The layout matches the on-disk record, so a
/// transfer needs no copy.
///
/// *Invariant*: no two `Slot`s in an arena overlap, so the owner of a `Slot` or of a mutable borrow has exclusive access to
/// its bytes.
pub(crate) struct Slot {
    base: *mut u8,
    arena: Arc<Arena>,
    sector: u32,
    sectors: u32,
    /// Number of sectors that a disk transfer moves. It is less than `sectors` only while a compressed record is read.
    record_sectors: u32,
    payload_len: u32,
}

// SAFETY: a slot owns its bytes, which any thread may use, and its other fields are `Send`.
unsafe impl Send for Slot {}
// SAFETY: through a shared reference the bytes can only be read.
unsafe impl Sync for Slot {}

impl Slot {
    /// Takes ownership of a record that the space map of `arena` has allocated at `sector`.
    pub(super) fn new(arena: Arc<Arena>, sector: u64, sectors: u32, payload_len: usize) -> Self {
        let base = arena.mapping.at(sector as usize * SECTOR_BYTES);
        let payload_len = u32::try_from(payload_len).expect("payloads are bounded by BLOCK_BYTES_MAX");
        let sector = u32::try_from(sector).expect("the size of the arena was checked with the configuration");
        let slot = Self { base, arena, sector, sectors, record_sectors: sectors, payload_len };
        assert!(
            payload_len as usize + RECORD_FOOTER_BYTES <= slot.record_len(),
            "a slot holds payload and footer"
        );
        slot
    }

    pub(crate) fn arena(&self) -> &Arc<Arena> {
        &self.arena
    }

    pub(crate) fn sector(&self) -> u64 {
        self.sector.into()
    }

    /// Length of the slot in sectors.
    pub(crate) fn sectors(&self) -> u32 {
        self.sectors
    }

    /// Length of the record in sectors. After [`SlotMut::narrow`], the record is shorter than the slot.
    pub(crate) fn record_sectors(&self) -> u32 {
        self.record_sectors
    }

    /// Length of the record in bytes.
    pub(crate) fn record_len(&self) -> usize {
        self.record_sectors as usize * SECTOR_BYTES
    }

    /// Returns the record address for io_uring. It is sector-aligned, and [`Slot::record_len`] bytes follow.
    ///
    /// The kernel may read from it while the slot is shared, and write to it while the slot is owned exclusively. The driver
    /// keeps the slot until the kernel has completed the transfer.
    pub(crate) fn record_address(&self) -> *mut u8 {
        self.base
    }

    /// The bytes of the record, footer included.
    pub(crate) fn record(&self) -> &[u8] {
        &self.bytes()[..self.record_len()]
    }

    pub(crate) fn payload(&self) -> &[u8] {
        &self.bytes()[..self.payload_len as usize]
    }

    fn bytes(&self) -> &[u8] {
        let len = self.sectors as usize * SECTOR_BYTES;
        // SAFETY: the slot's bytes are mapped and initialised (a memfd begins zeroed), and cannot be
        // written while `self` is borrowed, because writing takes `&mut`.
        unsafe { slice::from_raw_parts(self.base, len) }
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        let len = self.sectors as usize * SECTOR_BYTES;
        // SAFETY: as for `bytes`, and `&mut self` makes this the only borrow of the slot's bytes.
        unsafe { slice::from_raw_parts_mut(self.base, len) }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.arena.release(self.sector());
    }
}

/// A slot with exclusive access, to be filled with one payload.
///
/// *Shapes*: dereferences to exactly the bytes that were reserved, aligned to 4 KiB. Their content is
/// unspecified until they are written. Dropping the slot frees it.
pub struct SlotMut {
    slot: Slot,
    /// The crc32 of the payload, if it is known and the slot was not written since.
    crc32: Option<u32>,
}

impl SlotMut {
    pub(crate) fn new(slot: Slot) -> Self {
        Self { slot, crc32: None }
    }

    /// Sets the payload crc32 when the caller has just computed it. The store does not recompute it unless the slot is
    /// modified.
    pub fn set_crc32(&mut self, crc32: u32) {
        self.crc32 = Some(crc32);
    }

    /// Returns the crc32 of the payload: the value from [`SlotMut::set_crc32`], or else a newly computed one.
    pub(crate) fn crc32(&self) -> u32 {
        self.crc32.unwrap_or_else(|| crc32fast::hash(self))
    }

    pub(crate) fn slot(&self) -> &Slot {
        &self.slot
    }

    pub(crate) fn into_slot(self) -> Slot {
        self.slot
    }

    /// Returns all bytes of the record for writing, padding and footer included. Forgets the known checksum, because the
    /// payload may change.
    pub(crate) fn record_mut(&mut self) -> &mut [u8] {
        self.crc32 = None;
        let len = self.slot.record_len();
        &mut self.slot.bytes_mut()[..len]
    }

    /// Shortens the record to the first `sectors` of the slot, so that a compressed record can be read into a slot that
    /// is long enough for its decompressed payload. [`SlotMut::widen`] restores the full length.
    pub(crate) fn narrow(&mut self, sectors: u32) {
        assert!((1..=self.slot.sectors).contains(&sectors), "a record fits its slot");
        self.slot.record_sectors = sectors;
    }

    /// Undoes [`SlotMut::narrow`].
    pub(crate) fn widen(&mut self) {
        self.slot.record_sectors = self.slot.sectors;
    }

    /// The footer of the record.
    pub(crate) fn footer(&self) -> &[u8; RECORD_FOOTER_BYTES] {
        self.slot.record().last_chunk().expect("a record ends with a footer")
    }

    /// Returns the first `stored_len` bytes of the record, which are the payload as it is stored on disk. Returns `None`
    /// if the record is damaged: the bytes would reach into the footer, or the padding after them is not zero.
    pub(crate) fn stored(&self, stored_len: u32) -> Option<&[u8]> {
        let record = self.slot.record();
        let (stored, tail) = record.split_at_checked(stored_len as usize)?;
        let (padding, _footer) = tail.split_last_chunk::<RECORD_FOOTER_BYTES>()?;
        if padding.iter().any(|byte| *byte != 0) {
            return None;
        }
        Some(stored)
    }
}

impl Deref for SlotMut {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.slot.payload()
    }
}

impl DerefMut for SlotMut {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.crc32 = None;
        let len = self.slot.payload_len as usize;
        &mut self.slot.bytes_mut()[..len]
    }
}

impl AsRef<[u8]> for SlotMut {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl AsMut<[u8]> for SlotMut {
    fn as_mut(&mut self) -> &mut [u8] {
        self
    }
}

impl fmt::Debug for SlotMut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SlotMut").field("payload_len", &self.len()).finish_non_exhaustive()
    }
}
