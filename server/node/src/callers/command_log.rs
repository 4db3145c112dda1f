//! The command log: one event for each call that changes the cluster, with its caller, arguments and outcome.
//!
//! The permission table decides which calls are commands. The node that receives a command logs it, because the leader or the
//! router to which it forwards the command sees only that node.

use std::fmt::Debug;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use futures::{StreamExt, stream};
use hearth_daemon::http::HttpPeer;
use hearth_daemon::telemetry::COMMAND_TARGET;
use hearth_proto::v1;
use hearth_tls::CertificateRole;
use prost::Message;
use tonic::{Code, Status};

use super::access::{AccessControl, is_operation};

/// The path prefix for gRPC calls.
const GRPC_PREFIX: &str = "/hearth.";
/// Calls that are commands only if an operator makes them. For engines they are routine work.
const PIN_CALLS: [&str; 2] = ["/hearth.v1.Retention/PinBlocks", "/hearth.v1.Retention/UnpinBlocks"];
/// Maximum number of body bytes that the log reads. A gRPC command message is always shorter.
const BODY_BYTES_MAX: usize = 1 << 20;
/// Longest outcome, query or body in the log. All may contain text of the caller.
const TEXT_CHARS_MAX: usize = 4_096;

/// Middleware that logs commands. It precedes the check of permissions, so that it logs refusals too.
pub(crate) async fn log_commands(
    State(access): State<AccessControl>,
    mut request: Request,
    next: Next,
) -> Response {
    let Some(mut command) = LoggedCommand::begin(&access, &request) else {
        return next.run(request).await;
    };
    // The node spends no memory on the bodies of strangers (INV-BOUND).
    if !command.peer.is_anonymous() {
        let body = peek(request.body_mut()).await;
        command.arguments = arguments_of(&request, &body);
    }
    let response = next.run(request).await;
    command.outcome = shorten(&outcome_of(&response));
    response
}

/// A command in progress. It is logged when it is dropped, so a caller cannot avoid the log by disconnecting.
struct LoggedCommand {
    call: String,
    peer: HttpPeer,
    is_permitted: bool,
    arguments: String,
    outcome: String,
}

impl LoggedCommand {
    /// Returns `None` if the request is no command.
    fn begin(access: &AccessControl, request: &Request) -> Option<Self> {
        let path = request.uri().path();
        // tonic executes a call whatever its method is.
        let is_read = request.method().is_safe() && !path.starts_with(GRPC_PREFIX);
        let peer = request.extensions().get::<HttpPeer>()?;
        let is_command = is_operation(path) || (PIN_CALLS.contains(&path) && is_operator(peer));
        if is_read || !is_command {
            return None;
        }
        Some(Self {
            call: path.to_owned(),
            peer: peer.clone(),
            is_permitted: access.check(request).is_ok(),
            arguments: String::new(),
            outcome: "unknown: the call was cancelled".to_owned(),
        })
    }
}

impl Drop for LoggedCommand {
    fn drop(&mut self) {
        let caller = match &self.peer.certificate {
            Some(certificate) => certificate.identity(),
            None => "no certificate".to_owned(),
        };
        // Texts are logged in quotes, so that none can imitate another field.
        macro_rules! log {
            ($level:ident, $message:literal) => {
                tracing::$level!(
                    target: COMMAND_TARGET,
                    call = self.call.as_str(), caller = caller.as_str(), address = %self.peer.address,
                    outcome = self.outcome.as_str(), arguments = self.arguments.as_str(), $message
                )
            };
        }
        // Each statement has its own limit for repeated warnings, so strangers cannot hide the attempts of a tenant.
        if self.is_permitted {
            log!(info, "received a command");
        } else if self.peer.is_anonymous() {
            log!(warn, "refused a command of a caller without a role");
        } else {
            log!(warn, "refused a command");
        }
    }
}

fn is_operator(peer: &HttpPeer) -> bool {
    peer.certificate
        .as_ref()
        .is_some_and(|certificate| matches!(certificate.role(), Ok(CertificateRole::Operator)))
}

/// Returns a prefix of the body without consuming it. The body still yields all its bytes and any error.
async fn peek(body: &mut Body) -> Vec<u8> {
    let mut rest = std::mem::take(body).into_data_stream().fuse();
    let mut beginning = Vec::new();
    let mut failure = None;
    while beginning.len() < BODY_BYTES_MAX && failure.is_none() {
        match rest.next().await {
            Some(Ok(part)) => beginning.extend_from_slice(&part),
            Some(Err(error)) => failure = Some(error),
            None => break,
        }
    }
    let mut parts = vec![Ok(bytes::Bytes::copy_from_slice(&beginning))];
    parts.extend(failure.map(Err));
    *body = Body::from_stream(stream::iter(parts).chain(rest));
    beginning
}

/// Returns a command's arguments as text: the gRPC message, or else the query and the body.
fn arguments_of(request: &Request, body: &[u8]) -> String {
    if let Some(describe) = describer_of(request.uri().path()) {
        return shorten(describe(body).as_deref().unwrap_or("an invalid message"));
    }
    let query = request.uri().query().unwrap_or_default();
    // Each part has its own limit, so that a long query cannot hide the body.
    format!("{} {}", shorten(query), shorten(&String::from_utf8_lossy(body))).trim().to_owned()
}

/// Converts the body of a gRPC call to text. Returns `None` if the body is invalid.
type Describer = fn(&[u8]) -> Option<String>;

/// Returns the describer for the message of a gRPC command; `None` for other paths.
fn describer_of(path: &str) -> Option<Describer> {
    let (_, method) = path.strip_prefix(GRPC_PREFIX)?.split_once('/')?;
    let describer: Describer = match method {
        "DeclareDestroyed" => describe::<v1::DeclareDestroyedRequest>,
        "DeleteNamespace" => describe::<v1::DeleteNamespaceRequest>,
        "DrainNode" => describe::<v1::DrainNodeRequest>,
        "FinalizeVersion" => describe::<v1::FinalizeVersionRequest>,
        "PinBlocks" => describe::<v1::PinBlocksRequest>,
        "PutNamespace" => describe::<v1::PutNamespaceRequest>,
        "PutPolicy" => describe::<v1::PutPolicyRequest>,
        "RemoveNode" => describe::<v1::RemoveNodeRequest>,
        "ResizeDirectory" => describe::<v1::ResizeDirectoryRequest>,
        "StartPurge" => describe::<v1::StartPurgeRequest>,
        "UndrainNode" => describe::<v1::UndrainNodeRequest>,
        "UnpinBlocks" => describe::<v1::UnpinBlocksRequest>,
        _ => return None,
    };
    Some(describer)
}

/// Describes the first message of a body, which is the one that tonic executes. A flag and its length precede it.
fn describe<M: Message + Default + Debug>(body: &[u8]) -> Option<String> {
    let (len, rest) = body.get(1..)?.split_first_chunk::<4>()?;
    let message = M::decode(rest.get(..u32::from_be_bytes(*len) as usize)?).ok()?;
    Some(format!("{message:?}"))
}

/// Returns `ok`, or the error of a response. A gRPC call that fails has its status among the headers.
fn outcome_of(response: &Response) -> String {
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() != Code::Ok => format!("{:?}: {}", status.code(), status.message()),
        _ if response.status().is_success() => "ok".to_owned(),
        _ => response.status().to_string(),
    }
}

/// Cuts a text after [`TEXT_CHARS_MAX`] characters.
fn shorten(text: &str) -> String {
    match text.char_indices().nth(TEXT_CHARS_MAX) {
        Some((end, _)) => format!("{} [truncated]", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::callers::CALLS;

    #[test]
    fn every_grpc_command_is_described_as_its_own_message() {
        for (path, _) in CALLS.iter().filter(|(path, _)| path.starts_with(GRPC_PREFIX) && is_operation(path))
        {
            let (_, method) = path.rsplit_once('/').expect("a path has a method");
            let text = describer_of(path).and_then(|describe| describe(&[0; 5])).unwrap_or_default();
            assert!(text.starts_with(&format!("{method}Request")), "add {path} to `describer_of`");
        }
    }
}
