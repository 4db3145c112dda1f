//! Check of RocksDB's log files, which distinguishes a torn end from damage before RocksDB opens them.
//!
//! RocksDB treats a record that seems to extend beyond the end of its file as the torn last write of a crash. It drops
//! that record without an error, and everything after it. One flipped bit in a length therefore drops records that were
//! synced and acknowledged, and a node that loses its vote that way can vote twice in a term. RocksDB also treats a
//! record whose type changed to that of a recycled log as the end of the file. This module reads the files strictly:
//! the write-ahead logs, and the manifest, which has the same format. An end is torn only if it contains no complete
//! record.
//!
//! After a power failure a file may be longer than the data that was written to it. Its size was written but its last
//! pages were not, and they read as zeros. No such page was synced. They are cut off here, because RocksDB reports some
//! of them as damage. If written pages follow an unwritten one, the file counts as damaged, although a file system may
//! have written them in that order.
//!
//! Source: RocksDB, `db/log_format.h`, `db/log_reader.cc` `ReadPhysicalRecord`. A file consists of blocks of 32 KiB. A
//! record has a masked CRC-32C of type and payload (u32), a length (u16), a type (u8) and the payload. If fewer than 7
//! bytes of a block remain, they are padding.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
/// Unit in which file systems write.
const PAGE_BYTES: u64 = 4_096;
/// The record types full, first, middle and last. Other types belong to features that this database does not use.
const RECORD_TYPES: std::ops::RangeInclusive<u8> = 1..=4;
/// RocksDB stores a checksum rotated, and with this number added.
const CRC_MASK_DELTA: u32 = 0xa282_ead8;
/// The polynomial of CRC-32C, with its bits reversed.
const CRC_POLYNOMIAL: u32 = 0x82f6_3b78;

/// A log file that does not contain what was written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("its file {name} is damaged from byte {offset} on")]
pub(super) struct WalDamage {
    name: String,
    offset: u64,
}

/// Why the log files were refused.
#[derive(Debug, thiserror::Error)]
pub(super) enum WalCheckError {
    #[error(transparent)]
    Damaged(#[from] WalDamage),
    #[error("the log files of the metadata cannot be read")]
    Io(#[from] io::Error),
}

/// Checks the write-ahead logs and manifests of the database in `dir`, which need not exist. Truncates each file that
/// ends with pages that were never written, and fails at the first damaged file.
pub(super) fn check(dir: &Path) -> Result<(), WalCheckError> {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    for entry in entries {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if !has_log_format(name) {
            continue;
        }
        if let WalFileState::Damaged(offset) = check_file(&path)? {
            return Err(WalDamage { name: name.to_owned(), offset }.into());
        }
    }
    Ok(())
}

/// Whether a file is a write-ahead log, such as `000004.log`, or a manifest.
fn has_log_format(name: &str) -> bool {
    let is_wal = name.strip_suffix(".log").is_some_and(|stem| stem.bytes().all(|byte| byte.is_ascii_digit()));
    is_wal || name.starts_with("MANIFEST-")
}

/// How a log file ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WalFileState {
    /// The file ends with a complete record, or with a part of a record that was never written completely.
    Good,
    /// From this offset on, the file has pages that were never written, which read as zeros.
    Unwritten(u64),
    /// From this offset on, the file does not contain what was written.
    Damaged(u64),
}

/// Checks one log file, and cuts off the pages at its end that were never written.
fn check_file(path: &Path) -> io::Result<WalFileState> {
    let mut file = File::options().read(true).write(true).open(path)?;
    let state = check_blocks(&mut file)?;
    if let WalFileState::Unwritten(offset) = state {
        tracing::warn!(?path, offset, "the file ends with pages that were never written; they are cut off");
        file.set_len(offset)?;
        file.sync_all()?;
    }
    Ok(state)
}

/// Checks a file block by block, up to the first block that is not good.
fn check_blocks(file: &mut File) -> io::Result<WalFileState> {
    let end = FileEnd { written: find_written_end(file)?, size: file.metadata()?.len() };

    file.rewind()?;
    let mut buffer = vec![0; BLOCK_BYTES];
    let mut block_offset = 0;
    while block_offset < end.size {
        let block_bytes = (end.size - block_offset).min(BLOCK_BYTES as u64);
        let block = &mut buffer[..block_bytes as usize];
        file.read_exact(block)?;
        let state = check_block(block, block_offset, end);
        if state != WalFileState::Good {
            return Ok(state);
        }
        block_offset += block_bytes;
    }
    Ok(WalFileState::Good)
}

/// Where a file ends.
#[derive(Debug, Clone, Copy)]
struct FileEnd {
    /// The file contains only zeros from this offset on.
    written: u64,
    size: u64,
}

/// Returns the offset after the last byte that is not zero.
fn find_written_end(file: &mut File) -> io::Result<u64> {
    file.rewind()?;
    let mut buffer = vec![0; BLOCK_BYTES];
    let mut offset = 0;
    let mut written_end = 0;
    loop {
        let read_bytes = file.read(&mut buffer)?;
        if read_bytes == 0 {
            return Ok(written_end);
        }
        if let Some(last_nonzero) = buffer[..read_bytes].iter().rposition(|byte| *byte != 0) {
            written_end = offset + last_nonzero as u64 + 1;
        }
        offset += read_bytes as u64;
    }
}

/// Checks the records in a block that starts at `block_offset` in its file. The first incomplete record decides the result:
/// it is the start of unwritten pages, the torn last write of a crash, which is harmless, or damage.
fn check_block(block: &[u8], block_offset: u64, end: FileEnd) -> WalFileState {
    let is_last_block = block_offset + block.len() as u64 == end.size;
    let mut position = 0;
    while let Some(record) = WalRecord::parse(&block[position..]) {
        if record.is_complete() {
            position += record.size_bytes();
            continue;
        }

        let offset = block_offset + position as u64;
        if record.is_unwritten(offset, end) {
            return WalFileState::Unwritten(offset);
        }
        if is_last_block && record.is_torn() {
            return WalFileState::Good;
        }
        return WalFileState::Damaged(offset);
    }
    WalFileState::Good
}

/// What seems to be a record. Each field of its header may be wrong.
struct WalRecord<'a> {
    masked_crc: u32,
    payload_bytes: usize,
    record_type: u8,
    /// The bytes from the start of the header to the end of the block.
    rest_of_block: &'a [u8],
}

impl<'a> WalRecord<'a> {
    /// Reads the header at the start of `rest_of_block`. Returns `None` if too few bytes remain for one.
    fn parse(rest_of_block: &'a [u8]) -> Option<Self> {
        let header = rest_of_block.first_chunk::<HEADER_BYTES>()?;
        Some(Self {
            masked_crc: u32::from_le_bytes([header[0], header[1], header[2], header[3]]),
            payload_bytes: usize::from(u16::from_le_bytes([header[4], header[5]])),
            record_type: header[6],
            rest_of_block,
        })
    }

    /// The size of header and payload, according to the header.
    fn size_bytes(&self) -> usize {
        HEADER_BYTES + self.payload_bytes
    }

    /// Whether the record has a known type, ends within its block, and has the right checksum.
    fn is_complete(&self) -> bool {
        RECORD_TYPES.contains(&self.record_type)
            && self.size_bytes() <= self.rest_of_block.len()
            && self.crc_matches(self.size_bytes())
    }

    /// Whether this incomplete record is explained by pages that a power failure has left unwritten. That is so if the file
    /// has only zeros from the record on, or if the record extends into whole pages of zeros at the end of the file. `offset`
    /// is the record's position in its file.
    fn is_unwritten(&self, offset: u64, end: FileEnd) -> bool {
        if offset >= end.written {
            return true;
        }
        // The record itself may contain zeros, but whole pages of zeros at its end show that it was not written completely.
        let zero_pages_offset = end.written.next_multiple_of(PAGE_BYTES);
        let has_zero_pages = zero_pages_offset < end.size;
        let reaches_zero_pages = offset + self.size_bytes() as u64 > zero_pages_offset;
        has_zero_pages && reaches_zero_pages && !self.precedes_complete_record()
    }

    /// Whether this incomplete record in the last block is a write that a crash has cut short: the record extends beyond
    /// the end of the file, and nothing indicates that its length is damaged.
    fn is_torn(&self) -> bool {
        let exceeds_file = self.size_bytes() > self.rest_of_block.len();
        if !RECORD_TYPES.contains(&self.record_type) || !exceeds_file {
            return false;
        }
        // A damaged length also makes a record exceed the file. The record then really ends with the file, or other
        // records follow it.
        let ends_with_file = self.crc_matches(self.rest_of_block.len());
        !ends_with_file && !self.precedes_complete_record()
    }

    /// Whether a complete record starts at any later byte of the block.
    fn precedes_complete_record(&self) -> bool {
        (1..self.rest_of_block.len())
            .filter_map(|position| WalRecord::parse(&self.rest_of_block[position..]))
            .any(|record| record.is_complete())
    }

    /// Whether the checksum in the header is right, assuming that the record has `size_bytes` including its header.
    fn crc_matches(&self, size_bytes: usize) -> bool {
        // The checksum covers the type, which is the last byte of the header. RocksDB stores it masked.
        let type_and_payload = &self.rest_of_block[HEADER_BYTES - 1..size_bytes];
        let masked_crc = crc32c(type_and_payload).rotate_right(15).wrapping_add(CRC_MASK_DELTA);
        masked_crc == self.masked_crc
    }
}

/// CRC-32C (Castagnoli), as in RocksDB. The other checksums of this crate use another polynomial.
fn crc32c(bytes: &[u8]) -> u32 {
    let mut crc = u32::MAX;
    for byte in bytes {
        let low_byte = crc.to_le_bytes()[0];
        crc = (crc >> 8) ^ CRC_TABLE[usize::from(low_byte ^ byte)];
    }
    !crc
}

/// The remainder of each byte, so that [`crc32c`] takes one step for eight bits.
const CRC_TABLE: [u32; 256] = {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = byte as u32;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 1 == 1 { (crc >> 1) ^ CRC_POLYNOMIAL } else { crc >> 1 };
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
};

#[cfg(test)]
mod tests {
    use super::*;

    fn record(payload: &[u8]) -> Vec<u8> {
        let typed = [&[1], payload].concat();
        let crc = crc32c(&typed).rotate_right(15).wrapping_add(0xa282_ead8);
        let length = u16::try_from(payload.len()).unwrap().to_le_bytes();
        [&crc.to_le_bytes(), &length[..], &typed].concat()
    }

    #[test]
    fn crc32c_matches_the_check_value() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }

    #[test]
    fn bit_flips_are_damage_and_truncation_is_torn() {
        let records = [record(b"the first"), record(b"the second one"), record(&[7; 600]), record(b"last")];
        let good = records.concat();
        let check_bytes = |bytes: &[u8], is_last: bool| {
            let size = bytes.len() as u64 + u64::from(!is_last);
            let written = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
            check_block(bytes, 0, FileEnd { written: if is_last { written } else { size }, size })
        };
        assert_eq!(check_bytes(&good, true), WalFileState::Good);
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let found = check_bytes(&bad, true);
            assert!(
                matches!(found, WalFileState::Damaged(_)),
                "bit {} of byte {}: {found:?}",
                bit % 8,
                bit / 8
            );
        }
        for size in 0..good.len() {
            assert_eq!(check_bytes(&good[..size], true), WalFileState::Good, "cut after {size} bytes");
        }
        let start = (good.len() - records[3].len()) as u64;
        let found = check_bytes(&good[..good.len() - 1], false);
        assert_eq!(found, WalFileState::Damaged(start), "nothing before the last block is torn");
    }

    fn file_of(bytes: &[u8]) -> (tempfile::TempDir, std::path::PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("000001.log");
        std::fs::write(&path, bytes).unwrap();
        (dir, path)
    }

    #[test]
    fn unwritten_pages_are_cut_off() {
        let good = [record(b"the first"), record(&[7; 600])].concat();
        for zeros in [1, 6, 7, 16, 4_096, 8_192, 3 * BLOCK_BYTES] {
            let (_dir, path) = file_of(&[good.clone(), vec![0; zeros]].concat());
            // Fewer bytes than a header are padding at the end of a block.
            let expected = if zeros < HEADER_BYTES {
                WalFileState::Good
            } else {
                WalFileState::Unwritten(good.len() as u64)
            };
            assert_eq!(check_file(&path).unwrap(), expected, "{zeros} zeros");
            if zeros >= HEADER_BYTES {
                assert_eq!(std::fs::read(&path).unwrap(), good);
            }
        }
        // A record of three pages, of which the last, or the last two, are missing.
        let long = record(&[7; 10_000]);
        for page in [4_096, 8_192] {
            let mut bytes = [good.clone(), long.clone()].concat();
            bytes[page..].fill(0);
            let (_dir, path) = file_of(&bytes);
            assert_eq!(check_file(&path).unwrap(), WalFileState::Unwritten(good.len() as u64));
        }
    }

    #[test]
    fn other_zeros_are_damage() {
        let good = [record(b"the first"), record(&[7; 600])].concat();
        let long = record(&[7; 10_000]);
        let whole = [good.clone(), long.clone()].concat();
        // Zeros within a page, an unwritten page in the middle, and a flipped bit before missing pages.
        let mut cases = [whole.clone(), whole.clone(), [whole.clone(), vec![0; 8_192]].concat()];
        let last = whole.len() - 100;
        cases[0][last..].fill(0);
        cases[1][4_096..8_192].fill(0);
        cases[2][good.len() + 50] ^= 1;
        for (number, bytes) in cases.iter().enumerate() {
            let (_dir, path) = file_of(bytes);
            assert_eq!(check_file(&path).unwrap(), WalFileState::Damaged(good.len() as u64), "case {number}");
            assert_eq!(std::fs::read(&path).unwrap(), *bytes, "a damaged file is not changed");
        }
    }
}
