//! Converts errors to gRPC statuses.

use hearth_cluster::{CommandError, ProposeError};
use hearth_proto::v1::RefusalReason;
use tonic::{Code, Status};

/// Metadata header that carries the refusal reason, as a [`RefusalReason`] name.
const REFUSAL_HEADER: &str = "hearth-refusal";

/// Returns the status for a request that can never succeed in this form.
pub fn malformed(detail: impl Into<String>) -> Status {
    refused(RefusalReason::Malformed, detail)
}

/// Converts a command error to a gRPC status.
pub fn status_of(error: &CommandError) -> Status {
    let detail = error.to_string();
    match error {
        CommandError::Refused { reason, .. } => refused(*reason, detail),
        CommandError::NothingHeld => Status::failed_precondition(detail),
        CommandError::TooManyWaiters => refused(RefusalReason::Limit, detail),
        CommandError::Unsettled | CommandError::Read(_) => Status::aborted(detail),
        CommandError::Uncommitted(ProposeError::NoLeader { .. }) => Status::unavailable(format!(
            "{detail}: the group has no majority; nothing was changed, retry later"
        )),
        CommandError::Uncommitted(ProposeError::Unknown { .. }) => {
            Status::unknown(format!("{detail}; repeat the same request, which is idempotent"))
        }
        // The detail may contain paths of this node's files, so it is only in the log.
        CommandError::Uncommitted(ProposeError::Stopped { group, .. }) => Status::unavailable(format!(
            "group {group} has stopped on this node; use another node, and read this node's log"
        )),
        CommandError::Uncommitted(ProposeError::Refused { .. }) => Status::failed_precondition(detail),
    }
}

/// Returns the status for a refusal, with the reason in the header `hearth-refusal`.
pub fn refused(reason: RefusalReason, detail: impl Into<String>) -> Status {
    let code = match reason {
        RefusalReason::Malformed => Code::InvalidArgument,
        RefusalReason::UnknownNamespace | RefusalReason::UnknownPin | RefusalReason::UnknownNode => {
            Code::NotFound
        }
        RefusalReason::NotAllowed => Code::PermissionDenied,
        RefusalReason::Quota | RefusalReason::Limit | RefusalReason::ClusterFull => Code::ResourceExhausted,
        _ => Code::FailedPrecondition,
    };
    let mut status = Status::new(code, detail);
    if let Ok(name) = reason.as_str_name().parse() {
        status.metadata_mut().insert(REFUSAL_HEADER, name);
    }
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_carries_a_reason_for_programs_and_people() {
        let error = CommandError::Refused { reason: RefusalReason::Quota, detail: "too much".into() };
        let status = status_of(&error);
        assert_eq!((status.code(), status.message()), (Code::ResourceExhausted, "too much"));
        let reason = status.metadata().get(REFUSAL_HEADER).and_then(|name| name.to_str().ok());
        assert_eq!(reason.and_then(RefusalReason::from_str_name), Some(RefusalReason::Quota));
    }
}
