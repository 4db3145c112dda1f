//! Frame kinds and their length bounds.

use crate::limits::{BLOCK_BYTES_MAX, CHAIN_BLOCKS_MAX, FRAME_BODY_BYTES_MAX, GOODBYE_TEXT_BYTES_MAX};

/// A frame's kind, which determines its body schema.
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
    /// Server to client: the results for some blocks in a put.
    PutDone = 6,
    /// Client to server: asks which blocks the node has.
    Contains = 7,
    /// Server to client: the tiers that have each block.
    ContainsReply = 8,
    /// Client to server: removes blocks.
    Remove = 9,
    /// Server to client: the result for each block.
    RemoveReply = 10,
    /// Client to server: cancels the request named in the header. The server responds to a cancelled [`FrameKind::GetInto`]
    /// with the same frame, after which it writes nothing more to the client's memory.
    Cancel = 11,
    /// Both directions, last frame: the reason why the connection ends.
    Goodbye = 12,
    /// Node to node: a copy of one block to store. The response is the same as for a put.
    CopyBlock = 13,
    /// Server to client: the position of one requested block in memory that both ends can access.
    LeasedBlock = 14,
    /// Client to server: returns the leases on blocks in shared memory.
    ReturnLeases = 15,
    /// Client to server: one block to store, at a position in memory that both ends can access. The response is the same as
    /// for a put.
    OfferBlock = 16,
    /// Client to server: requests blocks, which the node's RDMA device writes to the client's memory.
    GetInto = 17,
    /// Server to client: one block of such a get is in the client's memory.
    PlacedBlock = 18,
    /// Client to server: one block to store, which the node's RDMA device reads from the client's memory. The response is the
    /// same as for a put.
    FetchBlock = 19,
    /// Client to server: the number of payload bytes read since the last report.
    Received = 20,
    /// Client to server: marks blocks as no longer needed. The response is a [`FrameKind::RemoveReply`].
    Demote = 21,
    /// Client to server: the trace of the get or put that follows with the same request id.
    Trace = 22,
    /// Node to node: a copy of one block to store, which the receiver's RDMA device reads from the sender's memory. The
    /// response is the same as for a put.
    FetchCopy = 23,
    /// Client to server: one block in a put that the node is expected to store already. The response is the same as for a put
    /// with a payload.
    PutStored = 24,
    /// Client to server: sets the retention of blocks. The response is a [`FrameKind::RemoveReply`].
    Retain = 25,
}

impl FrameKind {
    /// All kinds, ordered by wire number, starting with 1.
    pub const ALL: [Self; 25] = [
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
        Self::FetchCopy,
        Self::PutStored,
        Self::Retain,
    ];

    /// Reads the wire number; `None` if a newer version added the number.
    pub fn from_wire(number: u8) -> Option<Self> {
        let index = usize::from(number).checked_sub(1)?;
        Self::ALL.get(index).copied()
    }

    /// Returns the minimum and maximum body length, in bytes. A header with any other length is refused before its body is
    /// read.
    pub const fn body_bytes(self) -> (usize, usize) {
        // A body with a list has fixed-length fields, followed by up to `CHAIN_BLOCKS_MAX` equal-length elements.
        match self {
            Self::Hello => (20, 20),
            Self::HelloAck => (40, 74),
            Self::Get => (16, 16 + 36 * CHAIN_BLOCKS_MAX),
            Self::GetBlock => (64, 64),
            Self::PutBlock => (60, 60),
            Self::PutStored => (64, 64),
            Self::CopyBlock => (84, 84),
            Self::LeasedBlock => (84, 84),
            Self::ReturnLeases => (4, 4 + 8 * CHAIN_BLOCKS_MAX),
            Self::OfferBlock => (72, 72),
            Self::GetInto => (16, 16 + 48 * CHAIN_BLOCKS_MAX),
            Self::PlacedBlock => (64, 64),
            Self::FetchBlock => (76, 76),
            Self::FetchCopy => (100, 100),
            Self::Received => (8, 8),
            Self::Trace => (28, 28),
            Self::PutDone => (4, 4 + 16 * CHAIN_BLOCKS_MAX),
            Self::Contains | Self::Remove | Self::Demote => (8, 8 + 32 * CHAIN_BLOCKS_MAX),
            Self::Retain => (20, 20 + 32 * CHAIN_BLOCKS_MAX),
            Self::ContainsReply | Self::RemoveReply => (0, CHAIN_BLOCKS_MAX),
            Self::Cancel => (0, 0),
            Self::Goodbye => (1, 1 + GOODBYE_TEXT_BYTES_MAX),
        }
    }

    /// Returns the maximum payload length, in bytes.
    pub const fn payload_bytes_max(self) -> usize {
        match self {
            Self::GetBlock | Self::PutBlock | Self::CopyBlock => BLOCK_BYTES_MAX,
            _ => 0,
        }
    }
}

const _: () = {
    let mut index = 0;
    while index < FrameKind::ALL.len() {
        let kind = FrameKind::ALL[index];
        assert!(kind as usize == index + 1, "`from_wire` finds a kind by its position");
        let (_, body_bytes_max) = kind.body_bytes();
        assert!(body_bytes_max <= FRAME_BODY_BYTES_MAX);
        index += 1;
    }
};
