//! Why a connection could not be established, or why it closed.

use std::io;

use hearth_proto::frame::{BlockStatus, FrameError, Goodbye, GoodbyeReason};
use hearth_proto::{Classified, ErrorKind};

use crate::rdma::VerbsError;
use crate::session::ProtocolViolation;

/// Why a connection could not be established.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum ConnectError {
    /// The node's address cannot be reached.
    #[error("the node cannot be reached")]
    Unreachable(#[from] io::Error),
    /// This host has no RDMA device, or the device failed.
    #[error("the RDMA device could not establish a connection")]
    NoRdma(#[source] VerbsError),
    /// The deadline passed before the node responded.
    #[error("the node did not respond by the deadline")]
    DeadlineExceeded,
    /// The node refused the connection.
    #[error("the node refused the connection: {reason} ({text})")]
    Refused {
        reason: GoodbyeReason,
        /// The node's explanation.
        text: String,
    },
    /// The node belongs to another cluster than [`ConnectionOptions`](crate::ConnectionOptions) requires.
    #[error("the node belongs to another cluster than the client requires")]
    WrongCluster,
    /// The node is not the peer of the RDMA connection: another host passes the bytes on. That host has gained no access.
    #[error(
        "the RDMA connection goes {own_ends}, but the node sees {node_view}; find the host that relays it, or that \
         translates its addresses"
    )]
    Relayed {
        /// The connection as the client sees it.
        own_ends: hearth_proto::frame::RdmaEnds,
        /// The connection as the node describes it.
        node_view: String,
    },
    /// The peer does not follow the protocol, or the connection closed during the handshake.
    #[error("the handshake failed")]
    Handshake(#[source] ConnectionError),
}

impl Classified for ConnectError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Unreachable(_) | Self::NoRdma(_) | Self::Relayed { .. } => ErrorKind::Reroute,
            Self::DeadlineExceeded => ErrorKind::Retry,
            Self::Refused { reason, .. } => reason.kind(),
            Self::WrongCluster => ErrorKind::Stop,
            Self::Handshake(error) => error.kind(),
        }
    }
}

/// Why a connection closed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The peer closed the connection.
    #[error("the peer closed the connection")]
    Closed,
    /// Reading or writing failed.
    #[error("reading or writing failed")]
    Io(#[from] io::Error),
    /// The peer made no progress in the middle of a frame.
    #[error("the peer made no progress in the middle of a frame")]
    Stalled,
    /// The peer sent no frame for too long.
    #[error("the peer sent no frame for too long")]
    Idle,
    /// The peer sent an invalid frame.
    #[error("the peer sent an invalid frame")]
    Frame(#[from] FrameError),
    /// The peer sent a frame that is not allowed at this point.
    #[error("the peer sent a frame that is not allowed at this point")]
    Unexpected,
    /// The peer sent a response that matches no request.
    #[error("the peer sent a response that matches no request")]
    ProtocolViolation(#[from] ProtocolViolation),
    /// The local side refused the peer.
    #[error("the peer was refused: {}", .0.reason)]
    Refused(Goodbye),
    /// The peer closed the connection and gave a reason.
    #[error("the peer closed the connection: {}", .0.reason)]
    Goodbye(Goodbye),
}

impl ConnectionError {
    /// Returns the status with which a client's open requests complete after this error has closed their connection.
    pub(crate) fn status(&self) -> BlockStatus {
        match self {
            Self::Goodbye(goodbye) => match goodbye.reason {
                GoodbyeReason::ShuttingDown => BlockStatus::ShuttingDown,
                GoodbyeReason::Overloaded => BlockStatus::Overloaded,
                _ => BlockStatus::Disconnected,
            },
            _ => BlockStatus::Disconnected,
        }
    }

    /// Returns the last frame with which a server explains this error to the client. Returns `None` if the client would
    /// not read it, because the connection is closed, broken or stalled.
    pub(crate) fn goodbye(&self) -> Option<Goodbye> {
        let reason = match self {
            Self::Closed | Self::Io(_) | Self::Stalled | Self::Goodbye(_) => return None,
            Self::Idle => GoodbyeReason::Idle,
            Self::Frame(FrameError::Version { .. }) => GoodbyeReason::WrongVersion,
            Self::Frame(_) | Self::Unexpected | Self::ProtocolViolation(_) => GoodbyeReason::ProtocolError,
            Self::Refused(goodbye) => return Some(goodbye.clone()),
        };
        let text = match self {
            Self::Frame(error) => error.to_string(),
            other => other.to_string(),
        };
        Some(Goodbye::new(reason, &text))
    }
}

impl Classified for ConnectionError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Closed | Self::Io(_) | Self::Stalled | Self::Idle => ErrorKind::Retry,
            Self::Frame(error) => error.kind(),
            Self::Unexpected | Self::ProtocolViolation(_) => ErrorKind::Retry,
            Self::Refused(goodbye) | Self::Goodbye(goodbye) => goodbye.reason.kind(),
        }
    }
}
