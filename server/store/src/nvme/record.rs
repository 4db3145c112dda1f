//! Records in arena slots: the stored bytes, zero padding and the footer.

use super::format::{FOOTER_BYTES, Footer};
use crate::arena::SlotMut;

impl SlotMut {
    /// Fills the slot with a record for the disk: `stored`, which is the compressed payload of another slot, then zeros
    /// and `footer`.
    pub(crate) fn store(&mut self, stored: &[u8], footer: &Footer) {
        self.record_mut()[..stored.len()].copy_from_slice(stored);
        self.write_footer(stored.len(), footer);
    }

    /// Completes the record for the disk around the payload in the slot, by writing the padding of zeros and `footer`
    /// after it.
    pub(crate) fn seal(&mut self, footer: &Footer) {
        self.write_footer(self.len(), footer);
    }

    /// Writes the footer, and zeros between it and the stored bytes: old contents of the slot must not reach
    /// the disk.
    fn write_footer(&mut self, stored_len: usize, footer: &Footer) {
        assert_eq!(footer.stored_len as usize, stored_len, "a footer describes its own record");
        let tail = &mut self.record_mut()[stored_len..];
        let (padding, footer_bytes) = tail.split_at_mut(tail.len() - FOOTER_BYTES);
        padding.fill(0);
        footer_bytes.copy_from_slice(&footer.encode());
    }
}
