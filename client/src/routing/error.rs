//! Request router errors.

use hearth_proto::{Classified, ErrorKind};
use tonic::{Code, Status};

use crate::health::NodeFailures;

/// A failed call to the request router. The caller then chooses a worker itself.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    /// The request is invalid. The detail states the fix.
    #[error("{detail}")]
    Refused {
        /// The message of the router.
        detail: String,
    },
    /// The router knows no workers for this model, tenant, adapter and block size. Register them, or correct the
    /// names.
    #[error("{detail}")]
    Unknown {
        /// The message of the router.
        detail: String,
    },
    /// No worker accepts requests now, or all are full and the caller asked for a refusal in that case. Retry
    /// later.
    #[error("{detail}")]
    Full {
        /// The message of the router.
        detail: String,
    },
    /// No router responded in time.
    #[error("no router responded in time: {0}")]
    Unanswered(NodeFailures),
}

impl Classified for RouteError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Refused { .. } | Self::Unknown { .. } => ErrorKind::FixRequest,
            Self::Full { .. } | Self::Unanswered(_) => ErrorKind::Retry,
        }
    }
}

/// Returns the error for a status with which the router refuses a call. Every node would return that status, because
/// all forward to the same router. `None` if another node may succeed.
pub(super) fn refusal(status: &Status) -> Option<RouteError> {
    let detail = status.message().to_owned();
    match status.code() {
        Code::InvalidArgument
        | Code::OutOfRange
        | Code::FailedPrecondition
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::Unauthenticated => Some(RouteError::Refused { detail }),
        Code::ResourceExhausted => Some(RouteError::Full { detail }),
        Code::NotFound => Some(RouteError::Unknown { detail }),
        _ => None,
    }
}
