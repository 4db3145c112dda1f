//! The RDMA connection handshake, carried in the connection manager's private data.
//!
//! ```text
//! offset  0        4         6          8               12        28
//!         magic    version   messages   message_bytes   cluster
//! ```
//!
//! All numbers are little-endian. A refusal consists of the magic, the version and a `GoodbyeReason` code.

use hearth_proto::ClusterId;
use hearth_proto::frame::{Goodbye, GoodbyeReason};
use hearth_proto::limits::{RDMA_MESSAGE_BYTES, RDMA_MESSAGES};

/// The first four bytes of handshakes and refusals: `HRDM`.
const MAGIC: [u8; 4] = *b"HRDM";
/// Version of the RDMA messages and their immediate values. The frames inside the messages are versioned separately.
const VERSION: u16 = 1;
/// Length of a handshake in bytes.
const HANDSHAKE_BYTES: usize = 28;
/// Length of a refusal in bytes.
const REFUSAL_BYTES: usize = 7;
/// The cluster id in the handshake from a side that accepts any cluster.
const ANY_CLUSTER: ClusterId = ClusterId([0; 16]);

/// One endpoint's connection parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Handshake {
    /// Number of messages for which the endpoint has buffers.
    pub(super) messages: u16,
    /// Maximum message length that the endpoint accepts, in bytes.
    pub(super) message_bytes: u32,
    /// The cluster that the endpoint belongs to or expects, or [`ANY_CLUSTER`].
    pub(super) cluster: ClusterId,
}

impl Handshake {
    /// Creates the handshake of this build.
    pub(super) fn new(cluster: ClusterId) -> Self {
        Self { messages: RDMA_MESSAGES as u16, message_bytes: RDMA_MESSAGE_BYTES as u32, cluster }
    }

    /// Whether the endpoint is willing to connect to a node in `cluster`.
    pub(super) fn accepts_cluster(&self, cluster: ClusterId) -> bool {
        self.cluster == ANY_CLUSTER || self.cluster == cluster
    }

    pub(super) fn encode(&self) -> [u8; HANDSHAKE_BYTES] {
        let mut bytes = [0; HANDSHAKE_BYTES];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4..6].copy_from_slice(&VERSION.to_le_bytes());
        bytes[6..8].copy_from_slice(&self.messages.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.message_bytes.to_le_bytes());
        bytes[12..].copy_from_slice(&self.cluster.0);
        bytes
    }

    /// Decodes a peer's handshake, to which the connection manager may have appended zeros.
    ///
    /// *Errors*: the reason why the peer is refused, if the bytes are not a valid handshake for this version.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, Goodbye> {
        let Some(bytes) = bytes.first_chunk::<HANDSHAKE_BYTES>() else {
            return Err(Goodbye::new(GoodbyeReason::ProtocolError, "the handshake is too short"));
        };
        if bytes[..4] != MAGIC {
            return Err(Goodbye::new(GoodbyeReason::ProtocolError, "the private data is not a handshake"));
        }
        let version = u16::from_le_bytes([bytes[4], bytes[5]]);
        if version != VERSION {
            return Err(Goodbye::new(GoodbyeReason::WrongVersion, "no common version of RDMA connections"));
        }

        let messages = u16::from_le_bytes([bytes[6], bytes[7]]);
        let message_bytes = u32::from_le_bytes([bytes[8], bytes[9], bytes[10], bytes[11]]);
        if messages == 0 || message_bytes == 0 {
            return Err(Goodbye::new(GoodbyeReason::ProtocolError, "the peer has no buffers for messages"));
        }

        let mut cluster = ClusterId([0; 16]);
        cluster.0.copy_from_slice(&bytes[12..]);
        Ok(Self { messages, message_bytes, cluster })
    }
}

/// Encodes why a connection is refused.
pub(super) fn encode_refusal(reason: GoodbyeReason) -> [u8; REFUSAL_BYTES] {
    let mut bytes = [0; REFUSAL_BYTES];
    bytes[..4].copy_from_slice(&MAGIC);
    bytes[4..6].copy_from_slice(&VERSION.to_le_bytes());
    bytes[6] = reason as u8;
    bytes
}

/// Decodes why a peer refused the connection; `None` if the refusal does not come from a node.
pub(super) fn decode_refusal(bytes: &[u8]) -> Option<GoodbyeReason> {
    let message = bytes.first_chunk::<REFUSAL_BYTES>()?;
    if message[..4] == MAGIC { GoodbyeReason::from_wire(message[6]) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HANDSHAKE: Handshake =
        Handshake { messages: 0x0102, message_bytes: 0x0304_0506, cluster: ClusterId([7; 16]) };

    #[test]
    fn the_encoding_is_stable() {
        let golden = [72, 82, 68, 77, 1, 0, 2, 1, 6, 5, 4, 3, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7];
        assert_eq!(HANDSHAKE.encode(), golden);
        let mut padded = golden.to_vec();
        padded.resize(56, 0);
        assert_eq!(Handshake::decode(&padded), Ok(HANDSHAKE));
    }

    #[test]
    fn invalid_handshakes_are_refused() {
        let refusal_of = |change: fn(&mut Vec<u8>)| {
            let mut bytes = HANDSHAKE.encode().to_vec();
            change(&mut bytes);
            Handshake::decode(&bytes).map_err(|goodbye| goodbye.reason)
        };
        assert_eq!(refusal_of(|bytes| bytes[0] = 0), Err(GoodbyeReason::ProtocolError));
        assert_eq!(refusal_of(|bytes| bytes.truncate(27)), Err(GoodbyeReason::ProtocolError));
        assert_eq!(refusal_of(|bytes| bytes[4] = 2), Err(GoodbyeReason::WrongVersion));
        assert_eq!(refusal_of(|bytes| bytes[6..8].fill(0)), Err(GoodbyeReason::ProtocolError));
        assert_eq!(refusal_of(|bytes| bytes[8..12].fill(0)), Err(GoodbyeReason::ProtocolError));
    }

    #[test]
    fn refusals_round_trip() {
        for reason in GoodbyeReason::ALL {
            assert_eq!(decode_refusal(&encode_refusal(reason)), Some(reason));
        }
        assert_eq!(decode_refusal(&[0; 148]), None);
        assert_eq!(decode_refusal(&[]), None);
    }
}
