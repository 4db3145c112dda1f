//! Errors in received frames.

use super::kind::FrameKind;
use super::{VERSION, VERSION_MIN};
use crate::error::{Classified, ErrorKind};

/// Why received bytes are not a valid frame. The caller closes the connection, because its position in the stream is no
/// longer certain.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The bytes do not start with the magic number: the peer is not a data plane of Hearth, or it is a build from
    /// before version 0.1.0.
    #[error(
        "the bytes start with {0:#010x}, not with the magic number of a frame: check the port and the build of the peer"
    )]
    BadMagic(u32),
    /// This build does not support the version of the frame.
    #[error("frame version {given} is not supported, only {VERSION_MIN} to {VERSION}: upgrade the older end")]
    Version {
        /// The version in the header.
        given: u16,
    },
    /// The checksum of the header does not match.
    #[error("the frame header checksum does not match: reconnect")]
    HeaderCrc,
    /// The frame kind is not defined in this version.
    #[error("frame kind {0} is unknown")]
    UnknownKind(u8),
    /// The body length is outside the bounds for its frame kind.
    #[error("a {kind:?} frame cannot have a body of {len} bytes")]
    BodyLength {
        /// The kind in the header.
        kind: FrameKind,
        /// The length in the header.
        len: u32,
    },
    /// The payload is longer than its kind allows.
    #[error("a {kind:?} frame cannot have a payload of {len} bytes")]
    PayloadLength {
        /// The kind in the header.
        kind: FrameKind,
        /// The length in the header.
        len: u32,
    },
    /// The checksum of the body does not match.
    #[error("the frame body checksum does not match: reconnect")]
    BodyCrc,
    /// A field has a value that this version does not define.
    #[error("a {kind:?} frame has an invalid value in the field {field}")]
    Field {
        /// The kind in the header.
        kind: FrameKind,
        /// The field's name.
        field: &'static str,
    },
}

impl Classified for FrameError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::BadMagic(_) | Self::Version { .. } => ErrorKind::Stop,
            _ => ErrorKind::Retry,
        }
    }
}
