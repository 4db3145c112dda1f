//! The byte layout of the footer that ends every record.
//!
//! ```text
//! offset  0      8        10     11    12         16   48           52          56          64           68     124
//!         magic  version  codec  zero  namespace  key  payload_len  stored_len  generation  payload_crc  zeros  footer_crc
//! ```
//!
//! Numbers are little-endian. `footer_crc` is the crc32 of the 124 bytes before it, and `payload_crc` covers the original
//! payload, whatever the codec. The record starts with the stored bytes and has as many whole sectors as they and the footer
//! need. The footer is in its last 128 bytes. The footer crc therefore detects a torn write in the last sector, and the
//! payload crc detects one in any other sector.

use hearth_proto::limits::RECORD_FOOTER_BYTES;
use hearth_proto::{BlockId, BlockKey, Generation, NamespaceId};

use super::codec::Codec;

/// Length of a footer.
pub(crate) const FOOTER_BYTES: usize = RECORD_FOOTER_BYTES;
const MAGIC: &[u8; 8] = b"HRTHFOOT";
const VERSION: u16 = 1;
/// End of the fields. Zeros follow up to the crc.
const FIELDS_END: usize = 68;
const CRC_AT: usize = FOOTER_BYTES - 4;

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
    #[error("reserved bytes are not zero")]
    Reserved,
}

impl Footer {
    /// Whether this is the footer of the block `id`. The migration from index format 4 has removed a chance marker from
    /// some keys in the index, and has left their records unchanged.
    pub(crate) fn is_of(&self, id: &BlockId) -> bool {
        self.id.namespace == id.namespace
            && [self.id.key, self.id.key.without_epoch_marker()].contains(&id.key)
    }

    pub(crate) fn encode(&self) -> [u8; FOOTER_BYTES] {
        assert!(lengths_agree(self.codec, self.payload_len, self.stored_len), "{self:?} contradicts itself");

        let mut bytes = [0; FOOTER_BYTES];
        bytes[0..8].copy_from_slice(MAGIC);
        bytes[8..10].copy_from_slice(&VERSION.to_le_bytes());
        bytes[10] = self.codec.number();
        bytes[12..16].copy_from_slice(&self.id.namespace.0.to_le_bytes());
        bytes[16..48].copy_from_slice(&self.id.key.0);
        bytes[48..52].copy_from_slice(&self.payload_len.to_le_bytes());
        bytes[52..56].copy_from_slice(&self.stored_len.to_le_bytes());
        bytes[56..64].copy_from_slice(&self.generation.0.to_le_bytes());
        bytes[64..68].copy_from_slice(&self.payload_crc.to_le_bytes());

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
        let payload_len = le_u32(bytes, 48);
        let stored_len = le_u32(bytes, 52);
        if !lengths_agree(codec, payload_len, stored_len) {
            return Err(FooterError::Lengths);
        }
        if bytes[11] != 0 || bytes[FIELDS_END..CRC_AT].iter().any(|byte| *byte != 0) {
            return Err(FooterError::Reserved);
        }

        let mut key = [0; 32];
        key.copy_from_slice(&bytes[16..48]);
        Ok(Self {
            id: BlockId { namespace: NamespaceId(le_u32(bytes, 12)), key: BlockKey(key) },
            codec,
            payload_len,
            stored_len,
            generation: Generation(le_u64(bytes, 56)),
            payload_crc: le_u32(bytes, 64),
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
    let low = u64::from(le_u32(bytes, at));
    let high = u64::from(le_u32(bytes, at + 4));
    (high << 32) | low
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
        }
    }

    fn golden(codec: u8, stored_len: [u8; 4], crc: u32) -> Vec<u8> {
        let mut golden = Vec::new();
        golden.extend(b"HRTHFOOT");
        golden.extend([1, 0, codec, 0]);
        golden.extend([4, 3, 2, 1]);
        golden.extend([0xab; 32]);
        golden.extend([0, 0x40, 0, 0]);
        golden.extend(stored_len);
        golden.extend([0x88, 0x77, 0x66, 0x55, 0x44, 0x33, 0x22, 0x11]);
        golden.extend([0xef, 0xbe, 0xad, 0xde]);
        golden.resize(CRC_AT, 0);
        golden.extend(crc.to_le_bytes());
        golden
    }

    #[test]
    fn footer_bytes_are_stable() {
        // The checksums are from Python: `zlib.crc32` of the 124 bytes before them.
        assert_eq!(footer().encode().to_vec(), golden(0, [0, 0x40, 0, 0], 0x26d7_caed));
        let compressed = Footer { codec: Codec::Lz4, stored_len: 0x3039, ..footer() };
        assert_eq!(compressed.encode().to_vec(), golden(1, [0x39, 0x30, 0, 0], 0x78de_2290));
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
        for reserved in [11, 68, 123] {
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
        let rest = any::<(u32, [u8; 32], u64, u32)>();
        (lengths, rest).prop_map(|((codec, payload_len, stored_len), rest)| {
            let (namespace, key, generation, payload_crc) = rest;
            Footer {
                id: BlockId { namespace: NamespaceId(namespace), key: BlockKey(key) },
                codec,
                payload_len,
                stored_len,
                generation: Generation(generation),
                payload_crc,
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
