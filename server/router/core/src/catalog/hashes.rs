//! Block hashes that depend only on tokens, so that they are identical across engines.
//!
//! *Source*: Mooncake's RFC #1403, and dynamo-kv-router 1.6.1, which provides the test values.

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Seed for chains, and for blocks without an adapter or a salt.
const SEED: u64 = 1337;
/// Seeds for the adapter name hash and the salt hash, which are added to [`SEED`].
const LORA_SEED: u64 = 0;
const SALT_SEED: u64 = 1;

/// Returns the local hash of each whole block. A local hash covers the tokens of one block alone. Tokens after the
/// last whole block are ignored.
///
/// Prompts with different adapters or salts have no hashes in common. An empty name means no adapter.
///
/// *Units*: `block_size` is in tokens. For zero the result is empty.
pub fn local_hashes(tokens: &[u32], block_size: u32, lora: Option<&str>, salt: Option<&str>) -> Vec<u64> {
    if block_size == 0 {
        return Vec::new();
    }
    hash_blocks(tokens, block_size, block_seed(lora, salt), &mut Vec::new()).collect()
}

/// Returns the sequence hash of each block. A sequence hash covers a block and all blocks before it.
pub fn sequence_hashes(locals: &[u64]) -> Vec<u64> {
    let mut sequence = Vec::with_capacity(locals.len());
    push_sequence_hashes(None, locals.iter().copied(), &mut sequence);
    sequence
}

/// Appends the sequence hashes of consecutive blocks to `sequence`. A sequence hash covers a block and all blocks
/// before it. `locals` has the hash of each block's own tokens. `parent` is the sequence hash of the preceding block,
/// or `None` at the start of a chain.
#[inline]
pub(super) fn push_sequence_hashes(
    mut parent: Option<u64>,
    locals: impl Iterator<Item = u64>,
    sequence: &mut Vec<u64>,
) {
    for local in locals {
        let hash = chain_hash(parent, local);
        sequence.push(hash);
        parent = Some(hash);
    }
}

/// Returns the sequence hash of a block with this local hash. `parent` is the sequence hash of the block before it.
#[inline]
fn chain_hash(parent: Option<u64>, local: u64) -> u64 {
    let Some(parent) = parent else { return local };
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&parent.to_le_bytes());
    bytes[8..].copy_from_slice(&local.to_le_bytes());
    xxh3_64_with_seed(&bytes, SEED)
}

/// Returns the seed with which the tokens of each block are hashed. The seed depends on the adapter and the salt, so
/// that equal tokens get different hashes under different adapters or salts.
pub(super) fn block_seed(lora: Option<&str>, salt: Option<&str>) -> u64 {
    SEED.wrapping_add(name_hash(lora, LORA_SEED)).wrapping_add(name_hash(salt, SALT_SEED))
}

/// Hashes an adapter name or a salt. Returns zero if there is none.
fn name_hash(name: Option<&str>, seed: u64) -> u64 {
    match name {
        None | Some("") => 0,
        Some(name) => xxh3_64_with_seed(name.as_bytes(), seed),
    }
}

/// Returns the local hash of each whole block, which covers only that block's tokens. `block_size` must not be zero.
/// `scratch_bytes` is a buffer that the caller reuses to avoid allocations.
pub(super) fn hash_blocks(
    tokens: &[u32],
    block_size: u32,
    seed: u64,
    scratch_bytes: &mut Vec<u8>,
) -> impl Iterator<Item = u64> {
    tokens.chunks_exact(block_size as usize).map(move |block| local_hash(block, seed, scratch_bytes))
}

/// Hashes the tokens of one block as little-endian bytes.
#[inline]
fn local_hash(block: &[u32], seed: u64, scratch_bytes: &mut Vec<u8>) -> u64 {
    scratch_bytes.resize(size_of_val(block), 0);
    let (words, _) = scratch_bytes.as_chunks_mut();
    for (word, token) in words.iter_mut().zip(block) {
        *word = token.to_le_bytes();
    }
    xxh3_64_with_seed(scratch_bytes, seed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(tokens: &[u32], block_size: u32, [lora, salt]: [&str; 2], locals: &[u64], sequence: &[u64]) {
        assert_eq!(local_hashes(tokens, block_size, Some(lora), Some(salt)), locals, "{lora} {salt}");
        assert_eq!(sequence_hashes(locals), sequence, "{lora} {salt}");
    }

    /// The expected values are results of `compute_block_hash_for_seq` and `compute_seq_hash_for_block` of
    /// dynamo-kv-router 1.6.1.
    #[test]
    fn hashes_are_those_of_dynamo() {
        let ten: Vec<u32> = (1..=10).collect();
        let high: Vec<u32> = (0..200).map(|number| u32::MAX - number * 977).collect();
        let squares: Vec<u32> = (0..300).map(|number| number * number).collect();
        let sevens = [7, 7, 7];
        let first = 0xcb38e4d7fb2dca5c;
        check(&ten, 4, ["", ""], &[first, 0xe8d3ec39b907b74c], &[first, 0x44a2b2379d6d3c3d]);
        let first = 0x4af8e65e6822e2c9;
        check(&ten, 4, ["adapter", ""], &[first, 0xc90002535ab21eb5], &[first, 0xc7aff5031bea5468]);
        let first = 0xbfede5efadd62c9f;
        check(&ten, 4, ["", "tenant-7"], &[first, 0xb6a1f627d425f461], &[first, 0xc338776ae53f103b]);
        let first = 0x8937aeb7b9409991;
        check(&ten, 4, ["adapter", "tenant-7"], &[first, 0x23cf6071749bf17b], &[first, 0xf4d359dd771fb26f]);
        let first = 0x1aa3da0a15701049;
        check(&squares, 128, ["a", "b"], &[first, 0xbede3ac804c4f276], &[first, 0x4873d5d58cc2d2d8]);
        let first = 0x486aa58463bfbbdc;
        let locals = [first, 0x2ffbbeb3043290c5, 0x965f9e8ce7728706];
        check(&high, 64, ["", ""], &locals, &[first, 0x0d2674f8bbb9129d, 0x76e4fb24fdbffa81]);
        let first = 0x98d1c3d5e07f17e1;
        check(&sevens, 1, ["", ""], &[first; 3], &[first, 0x48183dd03802bf10, 0x5fd1fec05009fcb0]);
        check(&sevens, 4, ["", ""], &[], &[]);
        assert_eq!(local_hashes(&ten, 4, None, None), local_hashes(&ten, 4, Some(""), Some("")));
        assert!(local_hashes(&ten, 0, None, None).is_empty());
    }
}
