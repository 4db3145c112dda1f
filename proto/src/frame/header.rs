//! The frame header: 32 bytes that state the kind and the lengths of what follows.

use super::error::FrameError;
use super::{MAGIC, VERSION, VERSION_MIN};
use crate::limits::{
    BLOCK_BYTES_MAX, CHAIN_BLOCKS_MAX, FRAME_BODY_BYTES_MAX, FRAME_HEADER_BYTES, GOODBYE_TEXT_BYTES_MAX,
};

/// The kind of a frame, which determines the schema of its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum FrameKind {
    /// Client to server, first frame: the supported versions and the expected cluster.
    Hello = 1,
    /// Server to client, first frame: the chosen version and the identity of the node.
    HelloAck = 2,
    /// Client to server: requests blocks.
    Get = 3,
    /// Server to client: one block of a get, or the reason why it is missing.
    GetBlock = 4,
    /// Client to server: one block to store.
    PutBlock = 5,
    /// Server to client: the results of some blocks of a put.
    PutDone = 6,
    /// Client to server: asks which blocks the node has.
    Contains = 7,
    /// Server to client: the tiers that have each block.
    ContainsReply = 8,
    /// Client to server: removes blocks.
    Remove = 9,
    /// Server to client: the result for each block.
    RemoveReply = 10,
    /// Client to server: cancels the request named in the header. The server answers the cancellation of a
    /// [`FrameKind::GetInto`] with the same frame, after which it writes nothing more to the client's memory.
    Cancel = 11,
    /// Both directions, last frame: the reason why the connection ends.
    Goodbye = 12,
    /// Node to node: a copy of one block to store. The answer is the same as for a put.
    CopyBlock = 13,
    /// Server to client: the position of one block of a get in memory that both ends can access.
    LeasedBlock = 14,
    /// Client to server: ends leases of such blocks.
    ReturnLeases = 15,
    /// Client to server: one block to store, at a position in memory that both ends can access. The answer is the
    /// same as for a put.
    OfferBlock = 16,
    /// Client to server: requests blocks, which the node's RDMA device writes to the client's memory.
    GetInto = 17,
    /// Server to client: one block of such a get is in the client's memory.
    PlacedBlock = 18,
    /// Client to server: one block to store, which the node's RDMA device reads from the client's memory. The answer
    /// is the same as for a put.
    FetchBlock = 19,
    /// Client to server: the number of payload bytes read since the last report.
    Received = 20,
    /// Client to server: marks blocks as no longer needed. The answer is a [`FrameKind::RemoveReply`].
    Demote = 21,
    /// Client to server: the trace of the get or put that follows with the same request id.
    Trace = 22,
}

impl FrameKind {
    /// All kinds, ordered by wire number, starting with 1.
    pub const ALL: [Self; 22] = [
        Self::Hello,
        Self::HelloAck,
        Self::Get,
        Self::GetBlock,
        Self::PutBlock,
        Self::PutDone,
        Self::Contains,
        Self::ContainsReply,
        Self::Remove,
        Self::RemoveReply,
        Self::Cancel,
        Self::Goodbye,
        Self::CopyBlock,
        Self::LeasedBlock,
        Self::ReturnLeases,
        Self::OfferBlock,
        Self::GetInto,
        Self::PlacedBlock,
        Self::FetchBlock,
        Self::Received,
        Self::Demote,
        Self::Trace,
    ];

    /// Reads the wire number; `None` if a newer version added the number.
    pub fn from_wire(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number).checked_sub(1)?).copied()
    }

    /// Returns the minimum and maximum length of the body, in bytes.
    pub const fn body_bytes(self) -> (usize, usize) {
        match self {
            Self::Hello => (20, 20),
            Self::HelloAck => (40, 40),
            Self::Get => (16, 16 + 36 * CHAIN_BLOCKS_MAX),
            Self::GetBlock => (64, 64),
            Self::PutBlock => (60, 60),
            Self::CopyBlock => (64, 64),
            Self::LeasedBlock => (84, 84),
            Self::ReturnLeases => (4, 4 + 8 * CHAIN_BLOCKS_MAX),
            Self::OfferBlock => (72, 72),
            Self::GetInto => (16, 16 + 48 * CHAIN_BLOCKS_MAX),
            Self::PlacedBlock => (64, 64),
            Self::FetchBlock => (76, 76),
            Self::Received => (8, 8),
            Self::Trace => (28, 28),
            Self::PutDone => (4, 4 + 16 * CHAIN_BLOCKS_MAX),
            Self::Contains | Self::Remove | Self::Demote => (8, 8 + 32 * CHAIN_BLOCKS_MAX),
            Self::ContainsReply | Self::RemoveReply => (0, CHAIN_BLOCKS_MAX),
            Self::Cancel => (0, 0),
            Self::Goodbye => (1, 1 + GOODBYE_TEXT_BYTES_MAX),
        }
    }

    /// Returns the maximum length of the payload, in bytes.
    pub const fn payload_bytes_max(self) -> usize {
        match self {
            Self::GetBlock | Self::PutBlock | Self::CopyBlock => BLOCK_BYTES_MAX,
            _ => 0,
        }
    }
}

const _: () = {
    let mut i = 0;
    while i < FrameKind::ALL.len() {
        assert!(FrameKind::ALL[i] as usize == i + 1);
        assert!(FrameKind::ALL[i].body_bytes().1 <= FRAME_BODY_BYTES_MAX);
        i += 1;
    }
};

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
