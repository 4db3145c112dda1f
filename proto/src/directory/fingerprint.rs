//! Fingerprints: the short block identifiers that the directory uses.

use std::hash::Hasher;

use siphasher::sip128::{Hasher128, SipHasher13};

use crate::{BlockId, BlockKey, NamespaceId};

/// A block's namespace, and a 128-bit hash of its key.
///
/// Two blocks in a namespace with equal fingerprints are one block to the directory, which then may name the wrong nodes. A
/// get from such a node is a miss, because nodes compare whole keys. Among 10^10 blocks such a pair exists with a probability
/// of 10^-19.
///
/// Clients choose the keys. SipHash makes it expensive to find keys that share one part of a hash table, which would slow
/// down lookups for all tenants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint {
    /// The namespace of the block.
    pub namespace: NamespaceId,
    /// The hash of the key. The first word determines the directory group.
    pub words: [u64; 2],
}

impl Fingerprint {
    /// Size on the wire in bytes, without the namespace.
    pub const BYTES: usize = 16;

    /// Returns a block's fingerprint.
    #[inline]
    pub fn of(id: &BlockId) -> Self {
        Self { namespace: id.namespace, words: hash_key(&id.key) }
    }

    /// Returns the two words in little-endian order.
    #[inline]
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..8].copy_from_slice(&self.words[0].to_le_bytes());
        bytes[8..].copy_from_slice(&self.words[1].to_le_bytes());
        bytes
    }

    /// Reads a fingerprint from the bytes that [`Self::to_bytes`] returns.
    #[inline]
    pub fn from_bytes(namespace: NamespaceId, bytes: &[u8; Self::BYTES]) -> Self {
        let bits = u128::from_le_bytes(*bytes);
        Self { namespace, words: [bits as u64, (bits >> 64) as u64] }
    }
}

/// Fixed key that separates this use of the hash from others. It is not secret.
const HASH_KEY: &[u8; 16] = b"hearth directory";

/// Hashes a block key to the two 64-bit words of its fingerprint. The function is part of the cluster's storage format and
/// must never change.
///
/// *Source*: SipHash (Aumasson, Bernstein 2012) with one compression round, three finalization rounds, and 128 bits
/// of output.
#[inline]
pub(crate) fn hash_key(key: &BlockKey) -> [u64; 2] {
    let mut hasher = SipHasher13::new_with_key(HASH_KEY);
    let (words, _) = key.0.as_chunks::<8>();
    // This equals writing all bytes in one call, and is faster.
    for word in words {
        hasher.write_u64(u64::from_le_bytes(*word));
    }
    let hashed = hasher.finish128();
    [hashed.h1, hashed.h2]
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn id(key: [u8; 32]) -> BlockId {
        BlockId { namespace: NamespaceId(7), key: BlockKey(key) }
    }

    #[test]
    fn fingerprints_are_stable_across_versions() {
        let mut key = [0; 32];
        for (byte, number) in key.iter_mut().zip(1..) {
            *byte = number;
        }
        let found = Fingerprint::of(&id(key));
        assert_eq!(Fingerprint::from_bytes(NamespaceId(7), &found.to_bytes()), found);
        // Computed with another implementation of the hash.
        let golden =
            [0x56, 0x7a, 0xe7, 0xe4, 0xb2, 0x10, 0x56, 0x7b, 0x04, 0x0c, 0x6f, 0xa1, 0x8a, 0x18, 0x37, 0x7e];
        assert_eq!(found.to_bytes(), golden);
    }

    #[test]
    fn every_key_bit_changes_both_words() {
        let whole = Fingerprint::of(&id([0x5a; 32]));
        let (mut first, mut second) = (0, 0);
        for bit in 0..256 {
            let mut key = [0x5a; 32];
            key[bit / 8] ^= 1 << (bit % 8);
            let other = Fingerprint::of(&id(key));
            first += (whole.words[0] ^ other.words[0]).count_ones();
            second += (whole.words[1] ^ other.words[1]).count_ones();
        }
        for changed in [first, second] {
            assert!((256 * 28..256 * 36).contains(&changed), "{changed} bits of 16384 changed");
        }
    }

    #[test]
    fn keys_with_equal_products_have_different_fingerprints() {
        // A hash that multiplies parts of the key would map these keys to one value: a zero factor hides the other
        // parts.
        let constants = [0x1d8e_4e27_c47d_124f_u64 ^ 1, 0xe703_7ed1_a0b4_28db ^ 1, 0, 1, u64::MAX];
        let mut words = HashSet::new();
        for (first, third) in constants.iter().flat_map(|a| constants.iter().map(move |c| (a, c))) {
            for number in 0..1_000_u64 {
                let mut key = [0; 32];
                key[..8].copy_from_slice(&first.to_le_bytes());
                key[8..16].copy_from_slice(&number.to_le_bytes());
                key[16..24].copy_from_slice(&third.to_le_bytes());
                let [a, b] = Fingerprint::of(&id(key)).words;
                assert!(words.insert(a) && words.insert(b), "{first:x} {third:x} {number}");
            }
        }
    }

    #[test]
    fn sequential_keys_have_distinct_words() {
        let (mut first, mut second) = (HashSet::new(), HashSet::new());
        for (number, at) in (0..100_000_u64).flat_map(|number| [(number, 0), (number, 12), (number, 24)]) {
            let mut key = [0; 32];
            key[at..at + 8].copy_from_slice(&number.to_be_bytes());
            if number == 0 && at > 0 {
                continue;
            }
            let Fingerprint { words, .. } = Fingerprint::of(&id(key));
            assert!(first.insert(words[0]) && second.insert(words[1]), "{number} at {at}");
        }
    }
}
