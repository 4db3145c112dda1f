//! The byte layout of index keys and values. Numbers are little-endian in values and big-endian in keys.

use hearth_proto::{BlockId, BlockKey, Generation, NamespaceId, Priority};

use crate::eviction::QueueKind;

/// Length of a block's key: namespace, block key.
const BLOCK_KEY_BYTES: usize = 36;
/// Length of a block's value.
const BLOCK_VALUE_BYTES: usize = 53;
/// The `expires_at_ms` value for a retention that never expires.
const NEVER: u64 = u64::MAX;
/// Length of an extent's value.
const EXTENT_VALUE_BYTES: usize = 7;

/// A block's location and metadata.
///
/// ```text
/// offset  0       4            8           16           20     24            32        33
///         sector  payload_len  generation  payload_crc  depth  expires_at_ms priority  sectors
///
/// offset  35           36       37        45          53
///         sector_high  queue    saved_us  created_us
/// ```
///
/// `sector_high` is the fifth byte of the sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockEntry {
    pub(crate) id: BlockId,
    pub(crate) sector: u64,
    /// Length of the record in sectors.
    pub(crate) sectors: u32,
    pub(crate) payload_len: u32,
    pub(crate) generation: Generation,
    pub(crate) payload_crc: u32,
    pub(crate) depth: u32,
    pub(crate) priority: Priority,
    /// Time at which the priority becomes the default, in milliseconds since 1970; `None` is never.
    pub(crate) expires_at_ms: Option<u64>,
    pub(crate) last_use: SavedUse,
    /// The block's first put on any node, in microseconds of the time that continues across restarts.
    pub(crate) created_us: u64,
}

/// The last use of a block, or its later demotion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SavedUse {
    pub(crate) queue: QueueKind,
    /// Microseconds of the time that continues across restarts.
    pub(crate) saved_us: u64,
}

impl SavedUse {
    /// Decodes the two fields of an entry; `None` if the queue is unknown.
    fn decode(queue: u8, time: [u8; 8]) -> Option<Self> {
        let queue = match queue {
            0 => QueueKind::Demoted,
            2 => QueueKind::Normal,
            _ => return None,
        };
        let saved_us = u64::from_le_bytes(time);
        Some(Self { queue, saved_us })
    }
}

impl BlockEntry {
    /// Returns the key of a block in the index on disk: its namespace, then its block key.
    pub(crate) fn key_of(id: &BlockId) -> [u8; BLOCK_KEY_BYTES] {
        let mut key = [0; BLOCK_KEY_BYTES];
        key[..4].copy_from_slice(&id.namespace.0.to_be_bytes());
        key[4..].copy_from_slice(&id.key.0);
        key
    }

    /// Encodes the value of the entry.
    pub(crate) fn value(&self) -> Vec<u8> {
        let sector_bytes = self.sector.to_le_bytes();
        let sector_high = sector_bytes[4];

        let mut value = vec![0; BLOCK_VALUE_BYTES];
        value[0..4].copy_from_slice(&sector_bytes[..4]);
        value[4..8].copy_from_slice(&self.payload_len.to_le_bytes());
        value[8..16].copy_from_slice(&self.generation.0.to_le_bytes());
        value[16..20].copy_from_slice(&self.payload_crc.to_le_bytes());
        value[20..24].copy_from_slice(&self.depth.to_le_bytes());
        value[24..32].copy_from_slice(&self.expires_at_ms.unwrap_or(NEVER).to_le_bytes());
        value[32] = self.priority.value();
        value[33..35].copy_from_slice(&length_bytes(self.sectors));
        value[35] = sector_high;
        value[36] = self.last_use.queue as u8;
        value[37..45].copy_from_slice(&self.last_use.saved_us.to_le_bytes());
        value[45..53].copy_from_slice(&self.created_us.to_le_bytes());
        value
    }

    /// Decodes a key and a value of the index on disk. Returns `None` if they are not a valid block entry. Each entry has
    /// only one valid encoding, so [`BlockEntry::value`] returns exactly `value` again.
    pub(crate) fn decode(key: &[u8], value: &[u8]) -> Option<Self> {
        let key: &[u8; BLOCK_KEY_BYTES] = key.try_into().ok()?;
        let value: &[u8; BLOCK_VALUE_BYTES] = value.try_into().ok()?;
        let sector_high = value[35];

        let (namespace, block_key) = key.split_first_chunk()?;
        let sector_low = u32::from_le_bytes(field_at(value, 0));
        let expires_at_ms = u64::from_le_bytes(field_at(value, 24));
        Some(Self {
            id: BlockId {
                namespace: NamespaceId(u32::from_be_bytes(*namespace)),
                key: BlockKey::try_from(block_key).ok()?,
            },
            sector: (u64::from(sector_high) << 32) | u64::from(sector_low),
            payload_len: u32::from_le_bytes(field_at(value, 4)),
            generation: Generation(u64::from_le_bytes(field_at(value, 8))),
            payload_crc: u32::from_le_bytes(field_at(value, 16)),
            depth: u32::from_le_bytes(field_at(value, 20)),
            expires_at_ms: if expires_at_ms == NEVER { None } else { Some(expires_at_ms) },
            priority: Priority::new(value[32]).ok()?,
            sectors: u16::from_le_bytes(field_at(value, 33)).into(),
            last_use: SavedUse::decode(value[36], field_at(value, 37))?,
            created_us: u64::from_le_bytes(field_at(value, 45)),
        })
    }
}

/// The place of an extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ExtentLocation {
    /// Number of the slab in the volume.
    pub(crate) slab: u16,
    /// Number of the extent within the slab.
    pub(crate) local: u32,
}

/// The place of an extent, and whether it has failed.
///
/// ```text
/// offset  0      4     6       7
///         local  slab  failed
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ExtentEntry {
    pub(crate) extent: u32,
    pub(crate) failed: bool,
    /// The place of the extent.
    pub(crate) location: ExtentLocation,
}

impl ExtentEntry {
    pub(crate) fn key(&self) -> [u8; 4] {
        self.extent.to_be_bytes()
    }

    pub(crate) fn value(&self) -> [u8; EXTENT_VALUE_BYTES] {
        let mut value = [0; EXTENT_VALUE_BYTES];
        value[0..4].copy_from_slice(&self.location.local.to_le_bytes());
        value[4..6].copy_from_slice(&self.location.slab.to_le_bytes());
        value[6] = u8::from(self.failed);
        value
    }

    /// Decodes a key and a value of the index on disk. Returns `None` if they are not a valid extent entry.
    pub(crate) fn decode(key: &[u8], value: &[u8]) -> Option<Self> {
        let extent = u32::from_be_bytes(key.try_into().ok()?);
        let value: &[u8; EXTENT_VALUE_BYTES] = value.try_into().ok()?;
        let local = u32::from_le_bytes(field_at(value, 0));
        let slab = u16::from_le_bytes(field_at(value, 4));
        let failed = match value[6] {
            0 => false,
            1 => true,
            _ => return None,
        };
        Some(Self { extent, failed, location: ExtentLocation { slab, local } })
    }
}

/// The bytes of the field at `offset` in a value whose length was checked.
fn field_at<const N: usize>(value: &[u8], offset: usize) -> [u8; N] {
    let mut field = [0; N];
    field.copy_from_slice(&value[offset..offset + N]);
    field
}

/// Encodes the length of a record in sectors as the two bytes that a block's entry has for it.
fn length_bytes(sectors: u32) -> [u8; 2] {
    u16::try_from(sectors).expect("records are bounded by RECORD_SECTORS_MAX").to_le_bytes()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn block_entry_bytes_are_stable() {
        let entry = BlockEntry {
            id: BlockId { namespace: NamespaceId(0x0102_0304), key: BlockKey([9; 32]) },
            sector: 0x05_0a0b_0c0d,
            payload_len: 7,
            generation: Generation(0x0102_0304_0506_0708),
            payload_crc: 0x1112_1314,
            depth: 3,
            priority: Priority::new(80).unwrap(),
            expires_at_ms: None,
            sectors: 0x0201,
            last_use: SavedUse { queue: QueueKind::Normal, saved_us: 0x0809 },
            created_us: 0x0607,
        };
        let key = BlockEntry::key_of(&entry.id);
        assert_eq!(key[..5], [1, 2, 3, 4, 9]);
        let mut golden = vec![0x0d, 0x0c, 0x0b, 0x0a, 7, 0, 0, 0, 8, 7, 6, 5, 4, 3, 2, 1];
        golden.extend([0x14, 0x13, 0x12, 0x11, 3, 0, 0, 0]);
        golden.extend([0xff; 8]);
        golden.extend([80, 1, 2, 5]);
        golden.extend([2, 9, 8, 0, 0, 0, 0, 0, 0]);
        golden.extend([7, 6, 0, 0, 0, 0, 0, 0]);
        assert_eq!(entry.value(), golden);
        assert_eq!(BlockEntry::decode(&key, &golden), Some(entry));
    }

    #[test]
    fn extent_entries_round_trip() {
        let location = ExtentLocation { slab: 0x0304, local: 0x0a0b_0c0d };
        let entry = ExtentEntry { extent: 5, failed: true, location };
        assert_eq!(entry.key(), [0, 0, 0, 5]);
        assert_eq!(entry.value(), [0x0d, 0x0c, 0x0b, 0x0a, 4, 3, 1]);
        assert_eq!(ExtentEntry::decode(&entry.key(), &entry.value()), Some(entry));
        assert_eq!(ExtentEntry::decode(&entry.key(), &[0, 0, 0, 0, 0, 0, 2]), None);
    }

    proptest! {
        #[test]
        fn every_entry_has_one_encoding(
            key in prop::collection::vec(any::<u8>(), 0..40),
            value in prop::collection::vec(any::<u8>(), 0..56),
            block_key: [u8; BLOCK_KEY_BYTES], block_value: [u8; BLOCK_VALUE_BYTES],
            extent_key: [u8; 4], extent_value: [u8; EXTENT_VALUE_BYTES],
        ) {
            for (key, value) in [(&key[..], &value[..]), (&block_key, &block_value)] {
                if let Some(entry) = BlockEntry::decode(key, value) {
                    prop_assert_eq!((&BlockEntry::key_of(&entry.id)[..], &entry.value()[..]), (key, value));
                }
            }
            for (key, value) in [(&key[..], &value[..]), (&extent_key, &extent_value)] {
                if let Some(entry) = ExtentEntry::decode(key, value) {
                    prop_assert_eq!((&entry.key()[..], &entry.value()[..]), (key, value));
                }
            }
        }

        #[test]
        fn block_entries_round_trip(
            key: [u8; 32], numbers: (u32, u32, u64, u32, u32), sectors: u16, priority in 0..=100_u8,
            expires_at_ms in prop::option::of(0..u64::MAX), sector in prop_oneof![0..1_u64 << 32, 0..1_u64 << 40],
            saved_us: u64, created_us: u64,
        ) {
            let (namespace, payload_len, generation, payload_crc, depth) = numbers;
            let entry = BlockEntry {
                id: BlockId { namespace: NamespaceId(namespace), key: BlockKey(key) },
                sector, payload_len, payload_crc, depth, expires_at_ms,
                sectors: sectors.into(),
                last_use: SavedUse { queue: QueueKind::Normal, saved_us },
                created_us,
                generation: Generation(generation),
                priority: Priority::new(priority).unwrap(),
            };
            prop_assert_eq!(BlockEntry::decode(&BlockEntry::key_of(&entry.id), &entry.value()), Some(entry));
        }
    }
}
