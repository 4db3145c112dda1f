//! Transfers of encrypted sectors.
//!
//! A read decrypts the record where it was read, before its waiter is notified. A write must not change the record, which
//! others may be reading, so each thread encrypts into memory of its own.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use hearth_encryption::SectorCipher;
use hearth_proto::limits::SECTOR_BYTES;

/// Longest part of a record that is encrypted and then written in one call.
const ENCRYPTED_WRITE_BYTES_MAX: usize = 1 << 20;

const _: () = assert!(ENCRYPTED_WRITE_BYTES_MAX.is_multiple_of(SECTOR_BYTES));

/// Reads like [`FileExt::read_at`], and decrypts the whole sectors of what was read. The caller reads the rest of a sector
/// again.
pub(super) fn read_encrypted(
    file: &File,
    cipher: &SectorCipher,
    record: &mut [u8],
    offset: u64,
) -> io::Result<usize> {
    let count = file.read_at(record, offset)?;
    cipher.decrypt(offset, &mut record[..count - count % SECTOR_BYTES]);
    Ok(count)
}

/// Encrypts and writes the records of one thread.
pub(super) struct EncryptedWriter<'a> {
    cipher: &'a SectorCipher,
    /// Buffer for the encrypted bytes. It is one sector longer than the longest write, so that it contains a range
    /// aligned for direct I/O. The kernel allocates its pages at the first write.
    memory: Vec<u8>,
}

impl<'a> EncryptedWriter<'a> {
    pub(super) fn new(cipher: &'a SectorCipher) -> Self {
        Self { cipher, memory: vec![0; ENCRYPTED_WRITE_BYTES_MAX + SECTOR_BYTES] }
    }

    /// Writes like [`FileExt::write_at`]. After an error, a part may have been written.
    pub(super) fn write_at(&mut self, file: &File, record: &[u8], offset: u64) -> io::Result<usize> {
        let start = self.memory.as_ptr().align_offset(SECTOR_BYTES);
        let aligned = &mut self.memory[start..][..ENCRYPTED_WRITE_BYTES_MAX];
        let mut written = 0;
        for part in record.chunks(ENCRYPTED_WRITE_BYTES_MAX) {
            let (encrypted, at) = (&mut aligned[..part.len()], offset + written as u64);
            self.cipher.encrypt(at, part, encrypted);
            let count = file.write_at(encrypted, at)?;
            written += count;
            if count < part.len() {
                break;
            }
        }
        Ok(written)
    }
}
