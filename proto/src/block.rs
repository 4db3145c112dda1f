//! Block identifiers: the engine's prefix hash, the block key, and the key within a namespace.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use crate::hex;
use crate::ids::{IdError, NamespaceId};
use crate::layout::{LayoutId, ModelTag};
use crate::limits::{PREFIX_HASH_BYTES_MAX, PREFIX_HASH_BYTES_MIN, SEGMENT_PARTS_MAX};
use crate::retention::Tier;

/// The position of the layout tag in a key. Apart from it and the fields below, a key is a digest of at least 128 bits.
const TAG_BYTES: Range<usize> = 16..24;
/// Marks a key whose tag ends with a purge epoch.
const EPOCH_MARKER: [u8; 2] = [0xe9, 0x0c];
/// The place of [`EPOCH_MARKER`] in such a key.
const EPOCH_MARKER_BYTES: Range<usize> = 24..26;
/// Marks the key of a segment part. Another key may contain these bytes by chance or by intent, which at worst lowers the
/// eviction rank of blocks in its own namespace.
const PART_MARKER: [u8; 2] = [0xa7, 0x5e];
/// The position of [`PART_MARKER`] in a part key.
const PART_MARKER_BYTES: Range<usize> = 26..28;
/// The position of the segment's part count in a part key.
const PART_COUNT_BYTES: Range<usize> = 28..30;
/// The place of the part's index in its key.
const PART_INDEX_BYTES: Range<usize> = 30..32;

/// The engine's chained hash of all tokens up to the end of a block: 8 to 64 opaque bytes.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct PrefixHash(Box<[u8]>);

impl PrefixHash {
    /// Creates a prefix hash from the engine's bytes.
    ///
    /// # Errors
    /// [`IdError`] if there are fewer than 8 or more than 64 bytes; the caller changes the engine's hash setting.
    pub fn new(bytes: &[u8]) -> Result<Self, IdError> {
        if (PREFIX_HASH_BYTES_MIN..=PREFIX_HASH_BYTES_MAX).contains(&bytes.len()) {
            Ok(Self(bytes.into()))
        } else {
            Err(IdError::new("a prefix hash", "8 to 64 bytes", &hex::encode(bytes)))
        }
    }

    /// Returns the engine's bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for PrefixHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0))
    }
}

impl fmt::Debug for PrefixHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for PrefixHash {
    type Err = IdError;

    fn from_str(text: &str) -> Result<Self, IdError> {
        let expected = "16 to 128 hexadecimal digits (8 to 64 bytes)";
        let bytes = hex::decode(text).ok_or_else(|| IdError::new("a prefix hash", expected, text))?;
        Self::new(&bytes).map_err(|_| IdError::new("a prefix hash", expected, text))
    }
}

/// A block key: a digest of the block's layout and prefix hash. It is unique only within a namespace.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockKey(pub [u8; 32]);

impl BlockKey {
    /// Returns the key of the block whose tokens have the hash `prefix`, and whose bytes are stored in `layout`.
    pub fn derive(layout: LayoutId, prefix: &PrefixHash) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("hearth.v1 block key");
        hasher.update(&layout.0);
        hasher.update(prefix.as_bytes());
        let mut key = *hasher.finalize().as_bytes();
        // The tag replaces part of the digest, so that a store can find a layout's blocks by their keys alone.
        key[TAG_BYTES].copy_from_slice(layout.tag());
        if !layout.has_epoch() {
            return Self(key).without_epoch_marker();
        }
        key[EPOCH_MARKER_BYTES].copy_from_slice(&EPOCH_MARKER);
        Self(key)
    }

    /// Clears the epoch marker, which the digest in a key without an epoch can contain by chance. A purge would mistake such
    /// a key for an engine key.
    #[must_use]
    pub fn without_epoch_marker(mut self) -> Self {
        if self.0[EPOCH_MARKER_BYTES] == EPOCH_MARKER {
            self.0[EPOCH_MARKER_BYTES].fill(0);
        }
        self
    }

    /// Returns an engine key's model tag and purge epoch; `None` if its layout has no [epoch](LayoutId::in_epoch).
    pub fn model_and_epoch(&self) -> Option<(ModelTag, u32)> {
        if self.0[EPOCH_MARKER_BYTES] != EPOCH_MARKER {
            return None;
        }
        let (model_tag, epoch) = self.tag().split_first_chunk()?;
        Some((*model_tag, u32::from_be_bytes(*epoch.first_chunk()?)))
    }

    /// The key's layout tag, with which a store finds a model's or a layout's blocks without any metadata.
    pub fn tag(&self) -> &[u8] {
        &self.0[TAG_BYTES]
    }

    /// Returns the key of part `index` of the segment with this key, which is divided into `count` parts. An undivided
    /// segment's only part has the segment's key.
    ///
    /// *Shapes*: the first 26 bytes of this key, a two-byte marker, then `count` and `index` in little-endian order. A store
    /// can therefore find the other parts without any metadata.
    #[must_use]
    pub fn part(mut self, index: u16, count: u16) -> Self {
        if count > 1 {
            self.0[PART_MARKER_BYTES].copy_from_slice(&PART_MARKER);
            self.0[PART_COUNT_BYTES].copy_from_slice(&count.to_le_bytes());
            self.0[PART_INDEX_BYTES].copy_from_slice(&index.to_le_bytes());
        }
        self
    }

    /// Returns the other part keys in this key's segment, so that a store can demote them when one part is lost. The iterator
    /// is empty unless this key has the form that [`Self::part`] gives to a divided segment.
    pub fn other_parts(self) -> impl Iterator<Item = Self> {
        let (own_index, count) = self.index_and_count();
        (0..count).filter(move |index| *index != own_index).map(move |index| self.part(index, count))
    }

    /// Returns the keys of `parts` consecutive parts in this key's segment, starting with this key. Returns `None` if the
    /// segment has fewer.
    pub fn consecutive_parts(self, parts: u16) -> Option<impl Iterator<Item = Self>> {
        let (own_index, count) = self.index_and_count();
        if parts > count - own_index {
            return None;
        }
        Some((own_index..own_index + parts).map(move |index| self.part(index, count)))
    }

    /// Returns this key's part index and its segment's part count. An undivided segment has one part.
    fn index_and_count(&self) -> (u16, u16) {
        let count = self.u16_at(PART_COUNT_BYTES);
        let index = self.u16_at(PART_INDEX_BYTES);
        let has_marker = self.0[PART_MARKER_BYTES] == PART_MARKER;
        let is_part = has_marker && index < count && count <= SEGMENT_PARTS_MAX;
        if is_part { (index, count) } else { (0, 1) }
    }

    /// Reads two bytes of the key as a little-endian number.
    fn u16_at(&self, place: Range<usize>) -> u16 {
        u16::from_le_bytes(self.0[place].try_into().expect("the place has two bytes"))
    }
}

impl fmt::Display for BlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0))
    }
}

impl fmt::Debug for BlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0[..8]))
    }
}

impl FromStr for BlockKey {
    type Err = IdError;

    fn from_str(text: &str) -> Result<Self, IdError> {
        hex::decode_array(text)
            .map(Self)
            .ok_or_else(|| IdError::new("a block key", "64 hexadecimal digits", text))
    }
}

impl TryFrom<&[u8]> for BlockKey {
    type Error = IdError;

    fn try_from(bytes: &[u8]) -> Result<Self, IdError> {
        bytes.try_into().map(Self).map_err(|_| IdError::new("a block key", "32 bytes", &hex::encode(bytes)))
    }
}

/// A block key within its namespace. All blocks are stored and looked up under this id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockId {
    /// The tenant that owns the block.
    pub namespace: NamespaceId,
    /// The block within the tenant.
    pub key: BlockKey,
}

/// A change to a node's replicas: a block was added to a tier, or removed from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockDelta {
    /// The block.
    pub id: BlockId,
    /// The tier of this node.
    pub tier: Tier,
    /// True if the replica is now readable in the tier, false if it is about to be removed.
    pub added: bool,
    /// Length of the payload in bytes.
    pub payload_len: u32,
}

/// Whether another node has a replica of a block that is at least as durable as a replica on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemoteDurability {
    /// Another node has such a replica.
    Durable,
    /// No other node is known to have such a replica.
    NotDurable,
    /// A directory query is running in the background. A later call returns its result.
    Pending,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_names_the_other_parts_of_its_segment() {
        let key = BlockKey([7; 32]);
        assert_eq!((key.part(0, 1), key.other_parts().count()), (key, 0));
        assert_eq!(key.part(1, 258).0[25..], [7, 0xa7, 0x5e, 2, 1, 1, 0]);
        assert!(key.part(1, 3).other_parts().eq([key.part(0, 3), key.part(2, 3)]));
        assert_eq!(key.part(0, SEGMENT_PARTS_MAX + 1).other_parts().count(), 0);
    }

    #[test]
    fn a_key_depends_on_layout_and_prefix() {
        let hash = |byte| PrefixHash::new(&[byte; 32]).expect("32 bytes are a prefix hash");
        let key = BlockKey::derive(LayoutId([1; 32]), &hash(1));
        assert_eq!(key, BlockKey::derive(LayoutId([1; 32]), &hash(1)));
        assert_ne!(key, BlockKey::derive(LayoutId([2; 32]), &hash(1)));
        assert_ne!(key, BlockKey::derive(LayoutId([1; 32]), &hash(2)));
    }

    #[test]
    fn keys_are_stable_across_versions() {
        let hash = PrefixHash::new(&[7; 8]).expect("8 bytes are a prefix hash");
        assert_eq!(
            BlockKey::derive(LayoutId([9; 32]), &hash).to_string(),
            "ed96c513f280de994fb306c5e9787ad50909090909090909ac9cd7519ae0e133"
        );
    }

    #[test]
    fn malformed_hashes_are_refused_with_a_hint() {
        for bad in ["", "00", "0011223344556g77", "001122334455667", &"00".repeat(65)] {
            let error = bad.parse::<PrefixHash>().expect_err("must be refused");
            assert!(error.to_string().contains("16 to 128 hexadecimal digits"), "{error}");
        }
    }
}
