//! Block contents for replays: generation from the block key, and verification.
//!
//! The bytes come from eight interleaved xorshift generators, which compilers turn into vector code. Generation and
//! verification run at about memory speed, so that they do not distort store measurements. The generators are not
//! cryptographic. They only ensure that different blocks, and different offsets within a block, have different bytes.
//!
//! This is a separate crate, so that the dev profile can optimise it alone.

use hearth_proto::{BlockKey, Classified, ErrorKind};

/// Number of interleaved generators.
const LANES: usize = 8;
/// Bytes that all generators produce in one step: a word of 64 bits each.
const STEP_BYTES: usize = LANES * 8;
/// The constant that SplitMix64 adds to its state in each step.
const SPLITMIX_INCREMENT: u64 = 0x9e37_79b9_7f4a_7c15;

/// Bytes that do not match their block's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WrongBytes {
    /// A byte differs.
    #[error("block {key}: byte {offset} is {found:#04x}, should be {expected:#04x}")]
    Byte {
        /// The block.
        key: BlockKey,
        /// Offset of the byte in the block.
        offset: usize,
        /// The byte that belongs to the key.
        expected: u8,
        /// The byte that was read.
        found: u8,
    },
    /// The length differs.
    #[error("block {key}: {found} bytes, should be {expected}")]
    Length {
        /// The block.
        key: BlockKey,
        /// The length of all blocks in this replay.
        expected: usize,
        /// The length that was read.
        found: usize,
    },
}

impl Classified for WrongBytes {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Stop
    }
}

/// Fills `bytes` with the content of the block `key`.
pub fn fill(key: &BlockKey, bytes: &mut [u8]) {
    let mut stream = ContentStream::new(key);
    let mut steps = bytes.chunks_exact_mut(STEP_BYTES);
    for step in &mut steps {
        let words = stream.next_words();
        for (slot, word) in step.chunks_exact_mut(8).zip(words) {
            slot.copy_from_slice(&word.to_le_bytes());
        }
    }

    let tail = steps.into_remainder();
    let last_step = stream.next_bytes();
    tail.copy_from_slice(&last_step[..tail.len()]);
}

/// Checks every byte of the block `key`, without allocating memory.
///
/// # Errors
/// [`WrongBytes`] with the first byte that differs, or with the length. The store violated INV-BYTES.
pub fn verify(key: &BlockKey, expected_len: usize, bytes: &[u8]) -> Result<(), WrongBytes> {
    if bytes.len() != expected_len {
        return Err(WrongBytes::Length { key: *key, expected: expected_len, found: bytes.len() });
    }

    // The loop only collects the bits that differ and has no branch, so that it can become vector code.
    let mut stream = ContentStream::new(key);
    let mut steps = bytes.chunks_exact(STEP_BYTES);
    let mut differences = [0u64; LANES];
    for step in &mut steps {
        let words = stream.next_words();
        for lane in 0..LANES {
            let mut read = [0; 8];
            read.copy_from_slice(&step[lane * 8..lane * 8 + 8]);
            differences[lane] |= u64::from_le_bytes(read) ^ words[lane];
        }
    }

    let tail = steps.remainder();
    let last_step = stream.next_bytes();
    if differences != [0; LANES] || *tail != last_step[..tail.len()] {
        return Err(first_difference(key, bytes));
    }
    Ok(())
}

/// Locates the first wrong byte of a block that has at least one.
#[cold]
fn first_difference(key: &BlockKey, bytes: &[u8]) -> WrongBytes {
    let mut stream = ContentStream::new(key);
    for (step, found_bytes) in bytes.chunks(STEP_BYTES).enumerate() {
        let expected_bytes = stream.next_bytes();
        for (index, &found) in found_bytes.iter().enumerate() {
            let expected = expected_bytes[index];
            if found != expected {
                return WrongBytes::Byte { key: *key, offset: step * STEP_BYTES + index, expected, found };
            }
        }
    }
    unreachable!("called only for bytes that differ from the stream of their key")
}

/// The endless sequence of bytes that belongs to a block key.
struct ContentStream {
    /// The state of each generator.
    lanes: [u64; LANES],
}

impl ContentStream {
    /// Seeds the generators from `key`, so that equal keys give equal bytes.
    fn new(key: &BlockKey) -> Self {
        let (key_words, _) = key.0.as_chunks::<8>();
        let mut lanes = [0; LANES];
        let mut key_hash = 0;
        for (lane, word) in lanes.iter_mut().zip(key_words.iter().cycle()) {
            key_hash = mix(key_hash ^ u64::from_le_bytes(*word)).wrapping_add(SPLITMIX_INCREMENT);
            *lane = key_hash;
        }

        // The final hash makes every lane depend on the whole key. The lowest bit is set, because the state of a
        // xorshift generator must not be zero.
        Self { lanes: lanes.map(|lane| mix(lane ^ key_hash) | 1) }
    }

    /// Advances all generators by one step and returns their words.
    #[inline(always)]
    fn next_words(&mut self) -> [u64; LANES] {
        for lane in &mut self.lanes {
            *lane ^= *lane << 13;
            *lane ^= *lane >> 7;
            *lane ^= *lane << 17;
        }
        self.lanes
    }

    /// Advances all generators by one step and returns their words as little-endian bytes.
    fn next_bytes(&mut self) -> [u8; STEP_BYTES] {
        let mut bytes = [0; STEP_BYTES];
        for (slot, word) in bytes.chunks_exact_mut(8).zip(self.next_words()) {
            slot.copy_from_slice(&word.to_le_bytes());
        }
        bytes
    }
}

/// The finalizer of SplitMix64: every bit of the input affects every bit of the output.
fn mix(mut word: u64) -> u64 {
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn verify_locates_any_flipped_bit(
            key: [u8; 32],
            len in 1usize..5_000,
            at: prop::sample::Index,
            bit in 0u32..8,
        ) {
            let key = BlockKey(key);
            let mut bytes = vec![0; len];
            fill(&key, &mut bytes);
            prop_assert_eq!(verify(&key, len, &bytes), Ok(()));
            let offset = at.index(len);
            let expected = bytes[offset];
            bytes[offset] ^= 1 << bit;
            let found = bytes[offset];
            let wrong = WrongBytes::Byte { key, offset, expected, found };
            prop_assert_eq!(verify(&key, len, &bytes), Err(wrong));
        }

        #[test]
        fn keys_have_different_content(key: [u8; 32], at in 0usize..32, bit in 0u32..8) {
            let mut other = key;
            other[at] ^= 1 << bit;
            let mut bytes = vec![0; 256];
            fill(&BlockKey(key), &mut bytes);
            prop_assert!(verify(&BlockKey(other), 256, &bytes).is_err());
        }
    }

    #[test]
    fn every_byte_of_a_block_is_checked() {
        let key = BlockKey([7; 32]);
        let mut bytes = vec![0; 4_096 + 13];
        fill(&key, &mut bytes);
        for offset in 0..bytes.len() {
            bytes[offset] ^= 0x80;
            assert!(verify(&key, bytes.len(), &bytes).is_err(), "a wrong byte at {offset} passed");
            bytes[offset] ^= 0x80;
        }
        assert_eq!(verify(&key, bytes.len(), &bytes), Ok(()));
    }

    #[test]
    fn a_wrong_length_is_reported_even_if_the_bytes_agree() {
        let key = BlockKey([1; 32]);
        let mut bytes = vec![0; 128];
        fill(&key, &mut bytes);
        assert!(matches!(verify(&key, 128, &bytes[..64]), Err(WrongBytes::Length { found: 64, .. })));
    }

    #[test]
    fn sectors_of_one_block_differ() {
        let mut bytes = vec![0; 1 << 20];
        fill(&BlockKey([0; 32]), &mut bytes);
        let sectors: std::collections::HashSet<&[u8]> = bytes.chunks(4_096).collect();
        assert_eq!(sectors.len(), 256);
    }
}
