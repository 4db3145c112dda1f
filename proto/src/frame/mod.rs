//! Binary data-plane frames, exchanged between a client and a node.
//!
//! A frame consists of a 32-byte header, a body with a fixed schema and, for blocks, the payload. All numbers are
//! little-endian. Header and body each have a checksum. The payload checksum is a body field, because the store computed it
//! when the block was put.
//!
//! This module only encodes and decodes. It performs no I/O, keeps no state, and refuses everything that it does not
//! know (INV-WIRE).
//!
//! ```text
//! offset  0        4         6      7       8            16         20            24         28           32
//!         magic    version   kind   zero    request_id   body_len   payload_len   body_crc   header_crc
//! ```
//!
//! The position of magic and version never changes, and neither does the body of [`Hello`]. The handshake determines
//! the newest version that both ends know. Each frame states the oldest version that defines all of its content, so
//! that an older peer can read it. An end never sends content that needs a newer version than the peer's.

mod blocks;
mod body;
mod control;
mod error;
mod fields;
mod header;
mod kind;
mod rdma;
mod shared_memory;
mod status;

pub use blocks::{CopyBlock, CopyHead, Get, GetBlock, GetEntry, PutBlock, PutDone, PutEntry, PutStored};
pub use body::Body;
pub use control::{
    Goodbye, GoodbyeReason, Hello, HelloAck, KeysRequest, ReceivedBytes, RemoveReply, RequestTrace, Retain,
    TierBits, TracedOperation,
};
pub use error::FrameError;
pub use header::Header;
pub use kind::FrameKind;
pub use rdma::{FetchBlock, FetchCopy, GetInto, PlacedBlock, RdmaEnds, RemoteMemory};
pub use shared_memory::{LeasedBlock, OfferBlock, ReturnLeases};
pub use status::BlockStatus;

/// The first four bytes of every frame: `HRTF`.
pub const MAGIC: u32 = u32::from_le_bytes(*b"HRTF");
/// The newest frame version that this release defines.
pub const VERSION: u16 = 1;
/// The oldest frame version that this build supports.
pub const VERSION_MIN: u16 = 1;

/// Returns the newest version that this process offers in a handshake. That is [`VERSION`], unless the process acts as
/// the next release, whose version adds no frames.
pub fn newest_version() -> u16 {
    if crate::is_next_release() { VERSION + 1 } else { VERSION }
}

/// Returns the newest version that this process and a peer support, or `None` if they have none in common.
pub fn negotiate(peer_min: u16, peer_max: u16) -> Option<u16> {
    let newest = peer_max.min(newest_version());
    let oldest = peer_min.max(VERSION_MIN);
    if oldest <= newest { Some(newest) } else { None }
}

#[cfg(test)]
mod tests;
