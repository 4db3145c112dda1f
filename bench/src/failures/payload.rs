//! Payloads that can be found in the files of any system, and the fault that flips bits of them.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::timeline::KeyNumber;

/// Start of every payload. The number of the key follows, in eight little-endian bytes.
/// `bench/peers/mooncake.py` uses the same format.
const MARKER: &[u8; 16] = b"hearth-bench key";
const HEADER_BYTES: usize = MARKER.len() + 8;
const CHUNK_BYTES: usize = 4 << 20;

/// Returns the header of a payload. The tested system chooses the bytes after it.
pub(crate) fn header(key: KeyNumber) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..MARKER.len()].copy_from_slice(MARKER);
    header[MARKER.len()..].copy_from_slice(&u64::from(key).to_le_bytes());
    header
}

/// Flips one bit in every copy of every second key below `keys`, in all files under `folder`, and syncs the
/// files. Returns the keys that were found. The other keys show whether damage affects undamaged neighbours.
///
/// The offset differs between keys and is never in the header.
pub(crate) fn flip_every_second(
    folder: &Path,
    keys: KeyNumber,
    block_bytes: usize,
) -> io::Result<BTreeSet<KeyNumber>> {
    let mut flipped = BTreeSet::new();
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            flipped.extend(flip_every_second(&entry.path(), keys, block_bytes)?);
        } else if entry.file_type()?.is_file() {
            flipped.extend(flip_in_file(&entry.path(), keys, block_bytes)?);
        }
    }
    Ok(flipped)
}

fn flip_in_file(path: &Path, keys: KeyNumber, block_bytes: usize) -> io::Result<BTreeSet<KeyNumber>> {
    let mut flipped = BTreeSet::new();
    let places = find_payloads(&mut File::open(path)?)?;
    if places.is_empty() {
        return Ok(flipped);
    }
    let file = File::options().read(true).write(true).open(path)?;
    let length = file.metadata()?.len();
    for (at, key) in places.into_iter().filter(|(_, key)| *key < keys && key % 2 == 0) {
        let offset = at + flipped_offset(key, block_bytes) as u64;
        let mut byte = [0];
        // A copy may be truncated if its process ended while writing it.
        if offset < length {
            file.read_exact_at(&mut byte, offset)?;
            file.write_all_at(&[byte[0] ^ 1], offset)?;
            flipped.insert(key);
        }
    }
    file.sync_all()?;
    Ok(flipped)
}

/// Returns the offset of the flipped byte in the payload.
fn flipped_offset(key: KeyNumber, block_bytes: usize) -> usize {
    HEADER_BYTES + (key as usize * 7_919) % (block_bytes - HEADER_BYTES)
}

/// Returns the offset and the key of each payload.
fn find_payloads(from: &mut impl Read) -> io::Result<Vec<(u64, KeyNumber)>> {
    let mut places = Vec::new();
    let mut chunk = Vec::with_capacity(CHUNK_BYTES + HEADER_BYTES);
    let mut start = 0;
    loop {
        let kept = chunk.len();
        let read = from.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
        if read == 0 {
            return Ok(places);
        }
        debug_assert!(kept < HEADER_BYTES);
        let mut at = 0;
        while let Some(next) = memchr::memmem::find(&chunk[at..], MARKER) {
            let begins = at + next;
            let Some(number) = chunk.get(begins + MARKER.len()..begins + HEADER_BYTES) else { break };
            let number = number.try_into().map(u64::from_le_bytes).map_err(io::Error::other)?;
            if let Ok(key) = KeyNumber::try_from(number) {
                places.push((start + begins as u64, key));
            }
            at = begins + HEADER_BYTES;
        }
        // Keep the end of the chunk, so that a header across two chunks is found with the next one. It is too
        // short for a complete header, so that no header is found twice.
        let done = chunk.len().saturating_sub(HEADER_BYTES - 1).max(at);
        chunk.drain(..done);
        start += done as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_are_found_at_any_offset_and_across_chunks() {
        let mut bytes = vec![b'h'; 3 * CHUNK_BYTES];
        let at = [0, 100, CHUNK_BYTES - 10, 2 * CHUNK_BYTES - HEADER_BYTES, 3 * CHUNK_BYTES - HEADER_BYTES];
        for (key, at) in (0..).zip(at) {
            bytes[at..at + HEADER_BYTES].copy_from_slice(&header(key));
        }
        let result = find_payloads(&mut bytes.as_slice()).unwrap();
        assert_eq!(result, (0..).zip(at).map(|(key, at)| (at as u64, key)).collect::<Vec<_>>());
        // A truncated header at the end is ignored.
        assert_eq!(find_payloads(&mut &bytes[..3 * CHUNK_BYTES - 1]).unwrap().len(), 4);
    }

    #[test]
    fn one_bit_of_every_second_payload_is_flipped() {
        let folder = tempfile::tempdir().unwrap();
        let inner = folder.path().join("inner");
        std::fs::create_dir(&inner).unwrap();
        let payload = |key| [&header(key)[..], &[7; 1_000]].concat();
        let before = [payload(0), vec![9; 55], payload(1), payload(2), payload(70)].concat();
        let file = inner.join("bucket");
        std::fs::write(&file, &before).unwrap();
        std::fs::write(folder.path().join("other"), b"nothing of ours").unwrap();

        let flipped = flip_every_second(folder.path(), 70, payload(0).len()).unwrap();
        assert_eq!(flipped, BTreeSet::from([0, 2]), "70 is not below the limit");
        let after = std::fs::read(&file).unwrap();
        let changed: Vec<_> = (0..before.len()).filter(|at| before[*at] != after[*at]).collect();
        assert_eq!(changed.len(), 2);
        assert!(changed.iter().all(|at| (before[*at] ^ after[*at]).count_ones() == 1));
        assert_eq!(
            find_payloads(&mut after.as_slice()).unwrap(),
            find_payloads(&mut before.as_slice()).unwrap()
        );
    }

    #[test]
    fn the_flipped_byte_lies_within_the_payload() {
        assert!((0..5_000).all(|key| (HEADER_BYTES..4_096).contains(&flipped_offset(key, 4_096))));
    }
}
