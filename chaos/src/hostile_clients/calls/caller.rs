//! A connection that sends requests to the gRPC port or the HTTP port, and classifies their responses.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::Value;
use tonic::{Code, Status};

use super::requests::{COUNTER, http_body};
use super::schema::{encode, request_type};
use crate::hostile_clients::connection::ListenerAddress;

/// The deadline of a gRPC call, in the format of its header. It ends the calls that wait for an event.
const GRPC_TIMEOUT: &str = "2S";
/// Time after which a request counts as unanswered.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// How far a request has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallOutcome {
    /// The caller has no permission, the call does not exist, the URL is too long, or the connection has failed.
    NotReached,
    /// The handler has returned an error.
    Refused,
    Accepted,
}

/// One connection of an attacker. It is opened by the first request, and again after a failure.
pub(super) struct HostileCaller {
    address: ListenerAddress,
    sender: Option<SendRequest<Full<Bytes>>>,
}

impl HostileCaller {
    pub(super) fn new(address: ListenerAddress) -> Self {
        Self { address, sender: None }
    }

    /// Sends `content` to a call, with `number` in place of each [`COUNTER`].
    pub(super) async fn call(&mut self, path: &str, content: &Value, number: usize) -> CallOutcome {
        let mut content = content.clone();
        replace_counters(&mut content, number);
        let request = build_request(path, &content).expect("the request is valid HTTP");
        if let Ok(Some(outcome)) = tokio::time::timeout(ANSWER_TIMEOUT, self.send(request)).await {
            return outcome;
        }
        self.sender = None;
        CallOutcome::NotReached
    }

    /// Sends a request, and waits for the start of its response. Returns `None` if the connection fails.
    async fn send(&mut self, request: Request<Full<Bytes>>) -> Option<CallOutcome> {
        if self.sender.as_ref().is_none_or(SendRequest::is_closed) {
            let stream = TokioIo::new(self.address.connect().await?);
            let (sender, connection) = handshake(TokioExecutor::new(), stream).await.ok()?;
            tokio::spawn(connection);
            self.sender = Some(sender);
        }
        let mut response = self.sender.as_mut()?.send_request(request).await.ok()?;

        // A gRPC error is in the headers, unless the call has started to stream its response.
        let grpc_code = Status::from_header_map(response.headers()).map(|status| status.code());
        let outcome = match (response.status(), grpc_code) {
            (StatusCode::FORBIDDEN | StatusCode::METHOD_NOT_ALLOWED, _) => CallOutcome::NotReached,
            // The HTTP server refuses a long URL before it checks the permission.
            (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, _) => CallOutcome::NotReached,
            (_, Some(Code::PermissionDenied | Code::Unimplemented)) => CallOutcome::NotReached,
            (status, None | Some(Code::Ok)) if status.is_success() => CallOutcome::Accepted,
            _ => CallOutcome::Refused,
        };
        // A server closes a connection on which many responses are cancelled.
        while let Some(Ok(_frame)) = response.frame().await {}
        Some(outcome)
    }
}

fn replace_counters(value: &mut Value, number: usize) {
    match value {
        Value::String(text) if text == COUNTER => *text = number.to_string(),
        Value::Object(fields) => {
            for field in fields.values_mut() {
                replace_counters(field, number);
            }
        }
        _ => {}
    }
}

/// Returns the request that carries `content`: as a protobuf message, as a JSON body, or as the parameters of a GET.
fn build_request(path: &str, content: &Value) -> hyper::http::Result<Request<Full<Bytes>>> {
    let url = format!("https://localhost{path}");
    if let Some(message) = request_type(path) {
        let encoded = encode(message, content);
        // A message follows a flag for compression, and its length.
        let body = [&[0][..], &(encoded.len() as u32).to_be_bytes(), &encoded].concat();
        let request = Request::post(url).header("content-type", "application/grpc");
        return request.header("grpc-timeout", GRPC_TIMEOUT).body(body.into());
    }
    if http_body(path).is_some() {
        return Request::post(url)
            .header("content-type", "application/json")
            .body(content.to_string().into());
    }

    let mut parameters = Vec::new();
    for (name, value) in content.as_object().into_iter().flatten() {
        parameters.push(format!("{name}={}", value.as_str().unwrap_or_default()));
    }
    Request::get(format!("{url}?{}", parameters.join("&"))).body(Full::default())
}
