//! Types with which openraft is instantiated.
// The macro refers to openraft's runtime by a path that is deprecated.
#![allow(deprecated)]

use std::cell::RefCell;
use std::{fmt, io};

use bytes::Bytes;
use hearth_proto::v1;
use openraft::raft::{AppendError, AppendResult};
use prost::Message;
use serde::de::{DeserializeOwned, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Commands of at least this size share memory with the message that contained them.
const SHARED_BYTES_MIN: usize = 16 << 10;

openraft::declare_raft_types!(
    /// All groups have one configuration. Only their state machines differ.
    pub(crate) TypeConfig:
        D = Proposal,
        R = Reply,
        NodeId = u64,
        Node = openraft::impls::BasicNode,
);

pub(crate) type RaftNode = openraft::alias::NodeOf<TypeConfig>;
pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// A command in the log. It is decoded when it is applied.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proposal {
    /// The leader's time, which replaces the stamp in the command.
    pub(crate) stamp_ms: u64,
    pub(crate) command: CommandBytes,
}

/// An encoded [`v1::Command`], as it was received.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct CommandBytes(pub(crate) Bytes);

/// The outcome of a command, for its proposer.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Reply(pub(crate) v1::Outcome);

/// A member's response to an append.
///
/// The response has no log position. A member accepts all entries in an append or none, so the leader takes the position from
/// its own request, and a faulty member cannot acknowledge entries that it never received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    Accepted,
    /// The member's log is missing the entry that precedes the appended entries.
    Conflict,
    /// The member has voted in a later term.
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Accepted,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proposal({} bytes)", self.command.0.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl Serialize for CommandBytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for CommandBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bytes(BytesVisitor).map(Self)
    }
}

impl Serialize for Reply {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0.encode_to_vec())
    }
}

impl<'de> Deserialize<'de> for Reply {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = deserializer.deserialize_bytes(BytesVisitor)?;
        v1::Outcome::decode(bytes).map(Self).map_err(serde::de::Error::custom)
    }
}

thread_local! {
    /// The message that this thread is decoding, if its memory may be shared.
    static DECODED_MESSAGE: RefCell<Option<Bytes>> = const { RefCell::new(None) };
}

/// Decodes a message. Large commands in it share the memory of the message instead of being copied.
pub(super) fn decode_shared<T: DeserializeOwned>(message: &Bytes) -> postcard::Result<T> {
    // serde cannot pass an argument to a visitor, so `BytesVisitor` finds the message in a thread-local variable.
    DECODED_MESSAGE.set(Some(message.clone()));
    let decoded = postcard::from_bytes(message);
    DECODED_MESSAGE.set(None);
    decoded
}

/// Returns `bytes` without a copy, as a slice of the message that [`decode_shared`] is decoding on this thread. Returns
/// `None` if the bytes are few or lie outside such a message, and the caller then copies them.
fn slice_of_message(bytes: &[u8]) -> Option<Bytes> {
    // A small command must not keep a large message in memory.
    if bytes.len() < SHARED_BYTES_MIN {
        return None;
    }
    DECODED_MESSAGE.with_borrow(|message| {
        let message = message.as_ref()?;
        let whole = message.as_ptr_range();
        let part = bytes.as_ptr_range();
        if part.start < whole.start || part.end > whole.end {
            return None;
        }
        Some(message.slice_ref(bytes))
    })
}

/// Encodes with postcard. The result can be decoded by builds with the same version of openraft.
pub(super) fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    let size_bytes = postcard::experimental::serialized_size(value).map_err(postcard_error)?;
    let buffer = PreallocatedBuffer(Vec::with_capacity(size_bytes));
    postcard::serialize_with_flavor(value, buffer).map_err(postcard_error)
}

/// Buffer that is allocated with its final size. Entries are large, and a growing buffer would copy them repeatedly.
struct PreallocatedBuffer(Vec<u8>);

impl postcard::ser_flavors::Flavor for PreallocatedBuffer {
    type Output = Vec<u8>;

    fn try_extend(&mut self, data: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(data);
        Ok(())
    }

    fn try_push(&mut self, data: u8) -> postcard::Result<()> {
        self.0.push(data);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<Vec<u8>> {
        Ok(self.0)
    }
}

/// Decodes the output of [`encode`]. Other bytes give `InvalidData`.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    postcard::from_bytes(bytes).map_err(postcard_error)
}

fn postcard_error(error: postcard::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Decodes a byte string, without a copy if it can share the memory of its message.
struct BytesVisitor;

impl Visitor<'_> for BytesVisitor {
    type Value = Bytes;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes")
    }

    fn visit_borrowed_bytes<E>(self, bytes: &[u8]) -> Result<Bytes, E> {
        Ok(slice_of_message(bytes).unwrap_or_else(|| Bytes::copy_from_slice(bytes)))
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Bytes, E> {
        Ok(Bytes::copy_from_slice(bytes))
    }

    fn visit_byte_buf<E>(self, bytes: Vec<u8>) -> Result<Bytes, E> {
        Ok(bytes.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_commands_share_the_memory_of_their_message() {
        for (size, shares) in [(SHARED_BYTES_MIN, true), (SHARED_BYTES_MIN - 1, false)] {
            let proposal = Proposal { stamp_ms: 7, command: CommandBytes(vec![3; size].into()) };
            let message: Bytes = postcard::to_stdvec(&proposal).unwrap().into();
            let decoded: Proposal = decode_shared(&message).unwrap();
            assert!(decoded == proposal);
            assert_eq!(message.as_ptr_range().contains(&decoded.command.0.as_ptr()), shares);
            let copied: Proposal = postcard::from_bytes(&message).unwrap();
            assert!(!message.as_ptr_range().contains(&copied.command.0.as_ptr()));
        }
    }
}
