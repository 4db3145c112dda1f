//! The frame header: 32 bytes that state the kind and the lengths of what follows.

use std::ops::Range;

use super::error::FrameError;
use super::kind::FrameKind;
use super::{MAGIC, VERSION, VERSION_MIN};
use crate::limits::FRAME_HEADER_BYTES;

// The places of the fields in the header.
const MAGIC_BYTES: Range<usize> = 0..4;
const VERSION_BYTES: Range<usize> = 4..6;
const KIND_BYTE: usize = 6;
const PADDING_BYTE: usize = 7;
const REQUEST_ID_BYTES: Range<usize> = 8..16;
const BODY_LEN_BYTES: Range<usize> = 16..20;
const PAYLOAD_LEN_BYTES: Range<usize> = 20..24;
const BODY_CRC_BYTES: Range<usize> = 24..28;
const HEADER_CRC_BYTES: Range<usize> = 28..32;
/// The part of the header that its checksum covers.
const CHECKSUMMED_BYTES: Range<usize> = 0..HEADER_CRC_BYTES.start;

/// A frame header, with lengths within the bounds for its kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The version of the frame, between [`VERSION_MIN`] and [`VERSION`].
    pub version: u16,
    /// The kind of the frame.
    pub kind: FrameKind,
    /// The request that the frame belongs to; zero if it concerns the connection as a whole.
    pub request_id: u64,
    /// Bytes of body after the header.
    pub body_len: u32,
    /// Bytes of payload after the body.
    pub payload_len: u32,
    /// The crc32 of the body.
    pub body_crc: u32,
}

impl Header {
    /// Encodes the header.
    pub fn encode(&self) -> [u8; FRAME_HEADER_BYTES] {
        let mut bytes = [0; FRAME_HEADER_BYTES];
        bytes[MAGIC_BYTES].copy_from_slice(&MAGIC.to_le_bytes());
        bytes[VERSION_BYTES].copy_from_slice(&self.version.to_le_bytes());
        bytes[KIND_BYTE] = self.kind as u8;
        bytes[REQUEST_ID_BYTES].copy_from_slice(&self.request_id.to_le_bytes());
        bytes[BODY_LEN_BYTES].copy_from_slice(&self.body_len.to_le_bytes());
        bytes[PAYLOAD_LEN_BYTES].copy_from_slice(&self.payload_len.to_le_bytes());
        bytes[BODY_CRC_BYTES].copy_from_slice(&self.body_crc.to_le_bytes());
        let crc = crc32fast::hash(&bytes[CHECKSUMMED_BYTES]);
        bytes[HEADER_CRC_BYTES].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes and checks a header. Magic and version are checked first, because a newer version may arrange the
    /// other fields differently.
    ///
    /// # Errors
    /// [`FrameError`]; the caller sends a [`FrameKind::Goodbye`] and closes the connection.
    pub fn decode(bytes: &[u8; FRAME_HEADER_BYTES]) -> Result<Self, FrameError> {
        let magic = u32::from_le_bytes(field_at(bytes, MAGIC_BYTES));
        if magic != MAGIC {
            return Err(FrameError::BadMagic(magic));
        }
        let version = u16::from_le_bytes(field_at(bytes, VERSION_BYTES));
        if !(VERSION_MIN..=VERSION).contains(&version) {
            return Err(FrameError::Version { given: version });
        }
        let header_crc = u32::from_le_bytes(field_at(bytes, HEADER_CRC_BYTES));
        if header_crc != crc32fast::hash(&bytes[CHECKSUMMED_BYTES]) {
            return Err(FrameError::HeaderCrc);
        }

        let kind_number = bytes[KIND_BYTE];
        let kind = FrameKind::from_wire(kind_number).ok_or(FrameError::UnknownKind(kind_number))?;
        if bytes[PADDING_BYTE] != 0 {
            return Err(FrameError::Field { kind, field: "padding" });
        }

        let body_len = u32::from_le_bytes(field_at(bytes, BODY_LEN_BYTES));
        let (body_min, body_max) = kind.body_bytes();
        if !(body_min..=body_max).contains(&(body_len as usize)) {
            return Err(FrameError::BodyLength { kind, len: body_len });
        }
        let payload_len = u32::from_le_bytes(field_at(bytes, PAYLOAD_LEN_BYTES));
        if payload_len as usize > kind.payload_bytes_max() {
            return Err(FrameError::PayloadLength { kind, len: payload_len });
        }

        let request_id = u64::from_le_bytes(field_at(bytes, REQUEST_ID_BYTES));
        let body_crc = u32::from_le_bytes(field_at(bytes, BODY_CRC_BYTES));
        Ok(Self { version, kind, request_id, body_len, payload_len, body_crc })
    }
}

/// Returns the bytes of one header field.
fn field_at<const N: usize>(header: &[u8; FRAME_HEADER_BYTES], place: Range<usize>) -> [u8; N] {
    header[place].try_into().expect("the place of a field is as long as its type")
}
