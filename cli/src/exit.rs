//! Exit statuses of the program.

use std::process::ExitCode;

use hearth_client::{CallError, DiscoveryError, RequestError, RouteError, StatusError, TlsError};
use hearth_cluster::{IdentityError, RecoverError};
use hearth_proto::{Classified, ErrorKind, IdError};

/// The meaning of each exit status; clap itself exits with 2 on a bad command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExitStatus {
    /// The command succeeded.
    Done = 0,
    /// Another failure, such as a node that did not answer.
    Failed = 1,
    /// The request is invalid.
    BadRequest = 2,
    /// At least one requested block was not found, or not stored.
    Missed = 3,
    /// No node of the cluster could be reached.
    Unreachable = 4,
}

/// The table of exit statuses, for `--help`.
pub(crate) const HELP: &str = "Exit status:\n  0  done\n  1  failed, not every node answered `status`, or `doctor` or `verify` found an error\n  2  the request is invalid\n  \
    3  at least one block was not found or not stored\n  4  no node of the cluster could be reached";

/// An invalid argument that clap cannot detect.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct BadRequest(pub(crate) String);

impl ExitStatus {
    /// Returns the exit status for an error, by its most specific cause.
    pub(crate) fn from_error(error: &anyhow::Error) -> Self {
        for cause in error.chain() {
            if let Some(discover) = cause.downcast_ref::<DiscoveryError>() {
                return match discover {
                    DiscoveryError::Unreachable(_) => Self::Unreachable,
                    _ => Self::BadRequest,
                };
            }
            let call = cause.downcast_ref::<CallError>().map(Classified::kind);
            if let Some(kind) = call.or_else(|| cause.downcast_ref::<RouteError>().map(Classified::kind)) {
                return match kind {
                    ErrorKind::FixRequest => Self::BadRequest,
                    _ => Self::Failed,
                };
            }
            if let Some(recover) = cause.downcast_ref::<RecoverError>() {
                return match recover.kind() {
                    ErrorKind::FixRequest => Self::BadRequest,
                    _ => Self::Failed,
                };
            }
            if cause.is::<StatusError>() {
                return Self::Unreachable;
            }
            if cause.is::<BadRequest>()
                || cause.is::<RequestError>()
                || cause.is::<IdError>()
                || cause.is::<IdentityError>()
                || cause.is::<TlsError>()
            {
                return Self::BadRequest;
            }
        }
        Self::Failed
    }
}

impl From<ExitStatus> for ExitCode {
    fn from(exit: ExitStatus) -> Self {
        Self::from(exit as u8)
    }
}
