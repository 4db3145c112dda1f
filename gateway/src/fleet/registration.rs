//! Registers engines with Hearth's router, so that it follows their blocks, and knows their names and cache sizes.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use axum::body::Bytes;
use hearth_client::{Client, RouteError};
use hearth_proto::router::ReportMeasurementsRequest;
use hearth_tls::Tls;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Method, Request, Uri, header};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::engines::{EngineDescription, EventPublisher};

/// Timeout of one HTTP request to the node, which includes connecting. A node that hangs delays the next health check of the
/// engine by this time.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Largest size of the node's answer. The longest answer is the list of engines.
const ANSWER_BYTES_MAX: usize = 64 << 20;
/// Timeout of reporting an engine. It is short, because the next health check of the engine waits for the report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Makes the router subscribe to the KV events of each rank of an engine. `node` is the HTTP address of a node.
///
/// A rank that is registered correctly is skipped, because a second registration would discard what the router knows
/// about its blocks. Registrations with an old block size, or of ranks that no longer exist, are removed. A registration
/// expires when the engine stops publishing, so it ends even if this gateway has stopped.
///
/// # Errors
/// The engine publishes no events, or the router refuses it.
pub(super) async fn register(
    tls: Option<&Tls>,
    node: &str,
    engine: &str,
    model: &str,
    description: &EngineDescription,
) -> anyhow::Result<()> {
    let publishers = &description.publishers;
    ensure!(!publishers.is_empty(), "it publishes no KV events; start it with --kv-events-config");
    let block_tokens = description
        .block_tokens
        .context("its metrics do not contain the block size; start it without --disable-log-stats")?;

    let mut unregistered: BTreeMap<_, _> = publishers.iter().collect();
    for worker in list_workers(tls, node, engine).await? {
        if worker["model_name"] != model {
            continue;
        }
        let Some(listeners) = worker["listeners"].as_object() else { continue };
        for (rank, listener) in listeners {
            let rank: u32 = rank.parse()?;
            if worker["block_size"] != block_tokens || !publishers.contains_key(&rank) {
                // The engine has restarted with other settings.
                let stale = json!({
                    "instance_id": engine, "model_name": model, "dp_rank": rank, "block_size": worker["block_size"],
                });
                call(tls, node, "unregister", Some(stale)).await?;
            } else if listens_to(listener, &publishers[&rank]) {
                unregistered.remove(&rank);
            }
        }
    }

    for (rank, publisher) in unregistered {
        let worker = json!({
            "instance_id": engine, "model_name": model, "dp_rank": rank, "block_size": block_tokens,
            "endpoint": publisher.endpoint, "replay_endpoint": publisher.replay_endpoint, "expires": true,
        });
        call(tls, node, "register", Some(worker)).await?;
    }
    Ok(())
}

/// Whether the router's `listener`, an entry in its list of workers, uses the `publisher`'s current addresses for events
/// and for replays.
fn listens_to(listener: &Value, publisher: &EventPublisher) -> bool {
    listener["endpoint"] == publisher.endpoint
        && listener["replay_endpoint"].as_str() == publisher.replay_endpoint.as_deref()
}

/// Reports each rank of an engine to the router: the id under which the engine's connector is known, and the sizes of its
/// cache and blocks.
///
/// With that id, the router finds the layout and the node of the rank, and can place requests on it without KV events. A
/// new router lacks these facts, so the caller repeats the report.
///
/// # Errors
/// The router does not know the engine, or does not answer.
pub(super) async fn report_engine(
    hearth: &Client,
    engine: &str,
    model: &str,
    description: &EngineDescription,
) -> Result<(), RouteError> {
    for &dp_rank in &description.ranks {
        let report = ReportMeasurementsRequest {
            model: model.to_owned(),
            instance: engine.to_owned(),
            dp_rank,
            engine_id: description.engine_id.clone(),
            blocks_max: description.cache_blocks().map(u64::from),
            block_bytes: description.block_bytes(),
            ..ReportMeasurementsRequest::default()
        };
        hearth.routing().report(report, Some(REPORT_TIMEOUT)).await?;
    }
    Ok(())
}

/// Ends the registration of an engine for all models.
///
/// # Errors
/// The router does not answer.
pub(super) async fn unregister(tls: Option<&Tls>, node: &str, engine: &str) -> anyhow::Result<()> {
    for worker in list_workers(tls, node, engine).await? {
        // The gateway registers engines without a tenant, so the registrations of other tenants are not its own.
        if worker["tenant_id"] != "default" {
            continue;
        }
        let selector = json!({
            "instance_id": engine, "model_name": worker["model_name"], "block_size": worker["block_size"],
        });
        call(tls, node, "unregister", Some(selector)).await?;
    }
    Ok(())
}

/// Returns the router's registrations of an engine.
async fn list_workers(tls: Option<&Tls>, node: &str, engine: &str) -> anyhow::Result<Vec<Value>> {
    let answer = call(tls, node, "workers", None).await?;
    let mut workers: Vec<Value> = serde_json::from_slice(&answer)?;
    workers.retain(|worker| worker["instance_id"] == engine);
    Ok(workers)
}

/// Sends one HTTP request for `path` to the node at the URL `node`, and returns the body of a successful answer. The
/// request is a POST if it has a `body`, and otherwise a GET. With `tls`, the connection uses TLS, whatever the scheme of
/// `node` is.
async fn call(tls: Option<&Tls>, node: &str, path: &str, body: Option<Value>) -> anyhow::Result<Bytes> {
    let url = format!("{}/{path}", node.trim_end_matches('/'));
    let url: Uri = url.parse().with_context(|| invalid_address_message(node))?;
    let authority = url.authority().with_context(|| invalid_address_message(node))?;
    let is_https = url.scheme_str() == Some("https");
    ensure!(tls.is_some() || !is_https, "--register-at: {node} needs --tls-dir and --addr");

    let (method, body) = match body {
        Some(body) => (Method::POST, Full::from(body.to_string())),
        None => (Method::GET, Full::default()),
    };
    let request = Request::builder()
        .method(method)
        .uri(url.path())
        .header(header::HOST, authority.as_str())
        .header(header::CONTENT_TYPE, "application/json")
        .body(body)?;

    let default_port = if is_https { 443 } else { 80 };
    let port = authority.port_u16().unwrap_or(default_port);
    let answer = async {
        let stream = TcpStream::connect(format!("{}:{port}", authority.host())).await?;
        match tls {
            Some(tls) => send(tls.connect(stream).await?, request).await,
            None => send(stream, request).await,
        }
    };
    tokio::time::timeout(TIMEOUT, answer).await.with_context(|| format!("{node} does not answer"))?
}

fn invalid_address_message(node: &str) -> String {
    format!("--register-at: {node:?} is no address; write http://HOST:PORT")
}

/// Sends one request over a connection, and returns the body of the answer.
async fn send(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<Full<Bytes>>,
) -> anyhow::Result<Bytes> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // The connection ends when this future has dropped the sender.
    let answer = async move {
        let response = sender.send_request(request).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await;
        let body = body.map_err(anyhow::Error::from_boxed)?.to_bytes();
        ensure!(status.is_success(), "the router refused it: {}", String::from_utf8_lossy(&body).trim_end());
        Ok(body)
    };
    match tokio::join!(answer, connection) {
        // If the connection has failed, its error is the cause of the other one.
        (Err(_), Err(cause)) => Err(cause.into()),
        (answer, _) => answer,
    }
}
