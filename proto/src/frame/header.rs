//! The frame header: 32 bytes that state the kind and the lengths of what follows.

use super::error::FrameError;
use super::kind::FrameKind;
use super::{MAGIC, VERSION, VERSION_MIN};
use crate::limits::FRAME_HEADER_BYTES;

/// A frame header, with lengths within the bounds of its kind.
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
        bytes[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        bytes[4..6].copy_from_slice(&self.version.to_le_bytes());
        bytes[6] = self.kind as u8;
        bytes[8..16].copy_from_slice(&self.request_id.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.body_len.to_le_bytes());
        bytes[20..24].copy_from_slice(&self.payload_len.to_le_bytes());
        bytes[24..28].copy_from_slice(&self.body_crc.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..28]);
        bytes[28..32].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes and checks a header. Magic and version are checked first, because a newer version may arrange the
    /// other fields differently.
    ///
    /// # Errors
    /// [`FrameError`]; the caller sends a [`FrameKind::Goodbye`] and closes the connection.
    pub fn decode(bytes: &[u8; FRAME_HEADER_BYTES]) -> Result<Self, FrameError> {
        let u32_at = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let magic = u32_at(0);
        if magic != MAGIC {
            return Err(FrameError::BadMagic(magic));
        }
        let version = u16::from_le_bytes([bytes[4], bytes[5]]);
        if !(VERSION_MIN..=VERSION).contains(&version) {
            return Err(FrameError::Version { given: version });
        }
        if u32_at(28) != crc32fast::hash(&bytes[..28]) {
            return Err(FrameError::HeaderCrc);
        }
        let kind = FrameKind::from_wire(bytes[6]).ok_or(FrameError::UnknownKind(bytes[6]))?;
        if bytes[7] != 0 {
            return Err(FrameError::Field { kind, field: "padding" });
        }
        let (body_len, payload_len) = (u32_at(16), u32_at(20));
        let (body_min, body_max) = kind.body_bytes();
        if !(body_min..=body_max).contains(&(body_len as usize)) {
            return Err(FrameError::BodyLength { kind, len: body_len });
        }
        if payload_len as usize > kind.payload_bytes_max() {
            return Err(FrameError::PayloadLength { kind, len: payload_len });
        }
        let request_id = u64::from(u32_at(8)) | u64::from(u32_at(12)) << 32;
        Ok(Self { version, kind, request_id, body_len, payload_len, body_crc: u32_at(24) })
    }
}
