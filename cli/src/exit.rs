//! CLI exit statuses.

use std::process::ExitCode;

use hearth_client::{CallError, DiscoveryError, RequestError, RouteError, StatusError, TlsError};
use hearth_cluster::{IdentityError, RecoverError};
use hearth_proto::{Classified, ErrorKind, IdError};
use hearth_server::formats::FormatError;

/// The meaning of each exit status; clap itself exits with 2 on a bad command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExitStatus {
    /// The command succeeded.
    Done = 0,
    /// Any other failure, such as an unresponsive node.
    Failed = 1,
    /// The request is invalid.
    BadRequest = 2,
    /// At least one requested block was not found, or not stored.
    Missed = 3,
    /// No node of the cluster could be reached.
    Unreachable = 4,
}

/// The table of exit statuses, for `--help`.
pub(crate) const HELP: &str = "Exit status:\n  0  done\n  1  failed, not every node responded to `status`, or `doctor` or `verify` found an error\n  2  the request is invalid\n  \
    3  at least one block was not found or not stored\n  4  no node of the cluster could be reached";

/// An invalid argument that clap cannot detect.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct BadRequest(pub(crate) String);

impl ExitStatus {
    /// Returns the exit status for an error. The outermost of its causes that has a known type decides.
    pub(crate) fn from_error(error: &anyhow::Error) -> Self {
        for cause in error.chain() {
            if let Some(discovery_error) = cause.downcast_ref::<DiscoveryError>() {
                return match discovery_error {
                    DiscoveryError::Unreachable(_) => Self::Unreachable,
                    _ => Self::BadRequest,
                };
            }
            if let Some(call_error) = cause.downcast_ref::<CallError>() {
                return Self::from_kind(call_error.kind());
            }
            if let Some(route_error) = cause.downcast_ref::<RouteError>() {
                return Self::from_kind(route_error.kind());
            }
            if let Some(recover_error) = cause.downcast_ref::<RecoverError>() {
                return Self::from_kind(recover_error.kind());
            }
            if cause.is::<StatusError>() {
                return Self::Unreachable;
            }
            if cause.is::<BadRequest>()
                || cause.is::<RequestError>()
                || cause.is::<IdError>()
                || cause.is::<IdentityError>()
                || cause.is::<FormatError>()
                || cause.is::<TlsError>()
            {
                return Self::BadRequest;
            }
        }
        Self::Failed
    }

    fn from_kind(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::FixRequest => Self::BadRequest,
            _ => Self::Failed,
        }
    }
}

impl From<ExitStatus> for ExitCode {
    fn from(exit: ExitStatus) -> Self {
        Self::from(exit as u8)
    }
}
