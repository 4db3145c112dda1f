//! The footer at the end of every record, byte by byte.
//!
//! ```text
//! offset  0      8        10     11        12         16   48           52          56
//!         magic  version  codec  priority  namespace  key  payload_len  stored_len  generation
//! offset  64           68     72             80   88     124
//!         payload_crc  depth  expires_at_ms  tag  zeros  footer_crc
//! ```
//!
//! Numbers are little-endian. `footer_crc` is the crc32 of the 124 bytes before it, `payload_crc` that of the
//! original payload, whatever the codec. `priority`, `depth` and `expires_at_ms` are those of the put. The
//! record begins with the stored bytes and has as many whole sectors as they and the footer need. The footer
//! is in its last 128 bytes. So the footer's crc detects a torn write of the last sector, and the payload's
//! crc a torn write of any other.

use hearth_proto::limits::RECORD_FOOTER_BYTES;
use hearth_proto::{BlockId, BlockKey, Generation, NamespaceId, Priority};

use super::codec::Codec;
use super::{BlockEntry, StoreId};

/// Length of a footer.
pub(crate) const FOOTER_BYTES: usize = RECORD_FOOTER_BYTES;
const MAGIC: &[u8; 8] = b"HRTHFOOT";
const VERSION: u16 = 1;
/// End of the fields. Zeros follow up to the crc.
const FIELDS_END: usize = 88;
/// The value of `expires_at_ms` for a retention without an end.
const NEVER: u64 = u64::MAX;
const CRC_AT: usize = FOOTER_BYTES - 4;

/// A number that only the store knows. When recovery finds a record without an index entry, the tag proves that the store
/// wrote it: otherwise the payload of one tenant could contain the record of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordTag(u64);

impl RecordTag {
    /// The tag in stores without an NVMe tier.
    pub(crate) const NONE: Self = Self(0);

    /// The tag of a store. Its id is random, and is only in its folder.
    pub(crate) fn of(store: StoreId) -> Self {
        Self(u64::from_le_bytes(*store.0.first_chunk().expect("an id has 16 bytes")).max(1))
    }
}

/// The contents of a footer.
///
/// *Invariants*: a raw record stores exactly its payload, and a compressed one does not store more bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Footer {
    pub(crate) id: BlockId,
    pub(crate) codec: Codec,
    pub(crate) payload_len: u32,
    pub(crate) stored_len: u32,
    pub(crate) generation: Generation,
    pub(crate) payload_crc: u32,
    pub(crate) depth: u32,
    pub(crate) priority: Priority,
    /// Time at which the priority becomes the default, in milliseconds since 1970; `None` is never.
    pub(crate) expires_at_ms: Option<u64>,
    pub(crate) tag: RecordTag,
}

/// Why bytes are not a footer that this version can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FooterError {
    #[error("there is no record here")]
    NoRecord,
    #[error("the footer's checksum is wrong")]
    Checksum,
    #[error("the record has version {0}")]
    Version(u16),
    #[error("the record has the unknown codec {0}")]
    Codec(u8),
    #[error("the lengths contradict each other")]
    Lengths,
    #[error("there is no priority {0}")]
    Priority(u8),
    #[error("reserved bytes are not zero")]
    Reserved,
}

impl Footer {
    /// The index entry of the record, if it begins at `sector` and has a length of `sectors`.
    pub(crate) fn entry(&self, sector: u64, sectors: u32) -> BlockEntry {
        BlockEntry {
            id: self.id,
            sector,
            sectors,
            payload_len: self.payload_len,
            generation: self.generation,
            payload_crc: self.payload_crc,
            depth: self.depth,
            priority: self.priority,
            expires_at_ms: self.expires_at_ms,
        }
    }

    pub(crate) fn encode(&self) -> [u8; FOOTER_BYTES] {
        assert!(lengths_agree(self.codec, self.payload_len, self.stored_len), "{self:?} contradicts itself");
        let mut bytes = [0; FOOTER_BYTES];
        bytes[0..8].copy_from_slice(MAGIC);
        bytes[8..10].copy_from_slice(&VERSION.to_le_bytes());
        bytes[10] = self.codec.number();
        bytes[11] = self.priority.value();
        bytes[12..16].copy_from_slice(&self.id.namespace.0.to_le_bytes());
        bytes[16..48].copy_from_slice(&self.id.key.0);
        bytes[48..52].copy_from_slice(&self.payload_len.to_le_bytes());
        bytes[52..56].copy_from_slice(&self.stored_len.to_le_bytes());
        bytes[56..64].copy_from_slice(&self.generation.0.to_le_bytes());
        bytes[64..68].copy_from_slice(&self.payload_crc.to_le_bytes());
        bytes[68..72].copy_from_slice(&self.depth.to_le_bytes());
        bytes[72..80].copy_from_slice(&self.expires_at_ms.unwrap_or(NEVER).to_le_bytes());
        bytes[80..88].copy_from_slice(&self.tag.0.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..CRC_AT]);
        bytes[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8; FOOTER_BYTES]) -> Result<Self, FooterError> {
        if &bytes[0..8] != MAGIC {
            return Err(FooterError::NoRecord);
        }
        if le_u32(bytes, CRC_AT) != crc32fast::hash(&bytes[..CRC_AT]) {
            return Err(FooterError::Checksum);
        }
        let version = u16::from_le_bytes([bytes[8], bytes[9]]);
        if version != VERSION {
            return Err(FooterError::Version(version));
        }
        let codec = Codec::from_number(bytes[10]).ok_or(FooterError::Codec(bytes[10]))?;
        let (payload_len, stored_len) = (le_u32(bytes, 48), le_u32(bytes, 52));
        if !lengths_agree(codec, payload_len, stored_len) {
            return Err(FooterError::Lengths);
        }
        let priority = Priority::new(bytes[11]).map_err(|_| FooterError::Priority(bytes[11]))?;
        if bytes[FIELDS_END..CRC_AT].iter().any(|byte| *byte != 0) {
            return Err(FooterError::Reserved);
        }
        let mut key = [0; 32];
        key.copy_from_slice(&bytes[16..48]);
        let expires_at_ms = le_u64(bytes, 72);
        Ok(Self {
            id: BlockId { namespace: NamespaceId(le_u32(bytes, 12)), key: BlockKey(key) },
            codec,
            payload_len,
            stored_len,
            generation: Generation(le_u64(bytes, 56)),
            payload_crc: le_u32(bytes, 64),
            depth: le_u32(bytes, 68),
            priority,
            expires_at_ms: (expires_at_ms != NEVER).then_some(expires_at_ms),
            tag: RecordTag(le_u64(bytes, 80)),
        })
    }
}

/// True if a record with this codec may store `stored_len` bytes for a payload of `payload_len` bytes.
fn lengths_agree(codec: Codec, payload_len: u32, stored_len: u32) -> bool {
    match codec {
        Codec::Raw => stored_len == payload_len,
        Codec::Lz4 => stored_len <= payload_len,
    }
}

fn le_u32(bytes: &[u8; FOOTER_BYTES], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

fn le_u64(bytes: &[u8; FOOTER_BYTES], at: usize) -> u64 {
    u64::from(le_u32(bytes, at)) | u64::from(le_u32(bytes, at + 4)) << 32
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn footer() -> Footer {
        Footer {
            id: BlockId { namespace: NamespaceId(0x0102_0304), key: BlockKey([0xab; 32]) },
            codec: Codec::Raw,
            payload_len: 16_384,
            stored_len: 16_384,
            generation: Generation(0x1122_3344_5566_7788),
            payload_crc: 0xdead_beef,
            depth: 0x0102_0304,
            priority: Priority::MAX,
            expires_at_ms: None,
            tag: RecordTag(0xa1a2_a3a4_a5a6_a7a8),
        }
    }

    fn golden(codec: u8, stored_len: [u8; 4], crc: u32) -> Vec<u8> {
        let mut golden = Vec::new();
        golden.extend(b"HRTHFOOT");
        golden.extend([1, 0, codec, 100]);
        golden.extend([4, 3, 2, 1]);
        golden.extend([0xab; 32]);
        golden.extend([0, 0x40, 0, 0]);
        golden.extend(stored_len);
        golden.extend([0x88, 0x77, 0x66, 0x55, 0x44, 0x33, 0x22, 0x11]);
        golden.extend([0xef, 0xbe, 0xad, 0xde]);
        golden.extend([4, 3, 2, 1]);
        golden.extend([0xff; 8]);
        golden.extend([0xa8, 0xa7, 0xa6, 0xa5, 0xa4, 0xa3, 0xa2, 0xa1]);
        golden.resize(CRC_AT, 0);
        golden.extend(crc.to_le_bytes());
        golden
    }

    #[test]
    fn footer_bytes_are_stable() {
        // The checksums are from Python: `zlib.crc32` of the 124 bytes before them.
        assert_eq!(footer().encode().to_vec(), golden(0, [0, 0x40, 0, 0], 0xfae7_6e1f));
        let compressed = Footer { codec: Codec::Lz4, stored_len: 0x3039, ..footer() };
        assert_eq!(compressed.encode().to_vec(), golden(1, [0x39, 0x30, 0, 0], 0xa4ee_8662));
    }

    fn resealed(mut bytes: [u8; FOOTER_BYTES]) -> [u8; FOOTER_BYTES] {
        let crc = crc32fast::hash(&bytes[..CRC_AT]);
        bytes[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    #[test]
    fn each_fault_has_its_own_error() {
        let good = footer().encode();
        let changed = |at: usize| {
            let mut bytes = good;
            bytes[at] ^= 0x40;
            bytes
        };
        assert_eq!(Footer::decode(&[0; FOOTER_BYTES]), Err(FooterError::NoRecord));
        assert_eq!(Footer::decode(&changed(20)), Err(FooterError::Checksum));
        assert_eq!(Footer::decode(&resealed(changed(8))), Err(FooterError::Version(0x41)));
        assert_eq!(Footer::decode(&resealed(changed(10))), Err(FooterError::Codec(0x40)));
        let mut beyond = good;
        beyond[11] = 101;
        assert_eq!(Footer::decode(&resealed(beyond)), Err(FooterError::Priority(101)));
        for reserved in [88, 123] {
            assert_eq!(Footer::decode(&resealed(changed(reserved))), Err(FooterError::Reserved));
        }
    }

    #[test]
    fn contradicting_lengths_are_refused() {
        for (codec, stored_len, refused) in [
            (0, 16_383_u32, true),
            (0, 16_384, false),
            (0, 16_385, true),
            (1, 0, false),
            (1, 16_384, false),
            (1, 16_385, true),
            (1, u32::MAX, true),
        ] {
            let mut bytes = footer().encode();
            bytes[10] = codec;
            bytes[52..56].copy_from_slice(&stored_len.to_le_bytes());
            let found = Footer::decode(&resealed(bytes));
            assert_eq!(found == Err(FooterError::Lengths), refused, "{codec} {stored_len}");
            assert_eq!(found.is_ok(), !refused, "{codec} {stored_len}");
        }
    }

    fn any_footer() -> impl Strategy<Value = Footer> {
        let lengths = (prop::sample::select(&Codec::ALL[..]), any::<u32>(), any::<u32>());
        let lengths = lengths.prop_map(|(codec, a, b)| match codec {
            Codec::Raw => (codec, a, a),
            Codec::Lz4 => (codec, a.max(b), a.min(b)),
        });
        let rest = any::<(u32, [u8; 32], u64, u32, u32)>();
        let keep = (0..=100_u8, prop::option::of(0..NEVER), 0..3_u64);
        (lengths, rest, keep).prop_map(|((codec, payload_len, stored_len), rest, keep)| {
            let (namespace, key, generation, payload_crc, depth) = rest;
            Footer {
                id: BlockId { namespace: NamespaceId(namespace), key: BlockKey(key) },
                codec,
                payload_len,
                stored_len,
                generation: Generation(generation),
                payload_crc,
                depth,
                priority: Priority::new(keep.0).unwrap(),
                expires_at_ms: keep.1,
                tag: RecordTag(keep.2),
            }
        })
    }

    proptest! {
        #[test]
        fn footers_round_trip(footer in any_footer()) {
            prop_assert_eq!(Footer::decode(&footer.encode()), Ok(footer));
        }

        #[test]
        fn any_changed_byte_is_detected(footer in any_footer(), at in 0..FOOTER_BYTES, flip in 1..=255_u8) {
            let mut bytes = footer.encode();
            bytes[at] ^= flip;
            prop_assert!(Footer::decode(&bytes).is_err());
        }

        #[test]
        fn every_footer_has_one_encoding(
            footer in any_footer(), changes in prop::collection::vec((0..FOOTER_BYTES, any::<u8>()), 0..6),
            noise in any::<[[u8; 32]; 4]>(), from_noise: bool,
        ) {
            let mut bytes = if from_noise { noise.concat().try_into().unwrap() } else { footer.encode() };
            for (at, byte) in changes {
                bytes[at] = byte;
            }
            for bytes in [bytes, resealed(bytes)] {
                if let Ok(footer) = Footer::decode(&bytes) {
                    prop_assert_eq!(footer.encode(), bytes);
                }
            }
        }
    }
}
