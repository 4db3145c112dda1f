//! Serves HTTP and gRPC to callers that may be hostile: connections, memory and time are limited before and after
//! authentication (INV-BOUND).

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{StatusCode, Version};
use axum::response::{IntoResponse, Response};
use hearth_fabric::{AcceptGuard, ConnectionOwner, ConnectionSlot, ConnectionSlots};
use hearth_proto::limits::{KEEP_ALIVE_INTERVAL, STALL_TIMEOUT};
use hearth_tls::{CertificateRole, PeerCertificate, Tls};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::Service;

use super::HttpPeer;
use super::message_limits::MessageLimits;
use super::metered_body::{BodyKind, HeldBody, MeteredBody, RequestMemory};

/// Timeout for a TLS handshake, for a connection's first request, and for each request's headers. A peer that stalls there
/// would otherwise keep its connection's slot (INV-BOUND).
const HANDSHAKE_TIMEOUT: Duration = STALL_TIMEOUT;
/// Idle time after which a connection is closed. It can be long, because new connections replace idle ones.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Interval at which a connection checks its timeouts, and thus their precision.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

const _: () = assert!(
    CHECK_INTERVAL.as_millis() < HANDSHAKE_TIMEOUT.as_millis(),
    "incomplete headers are noticed only by a check"
);
const _: () = assert!(
    HANDSHAKE_TIMEOUT.as_millis() < IDLE_TIMEOUT.as_millis(),
    "a connection with incomplete headers ends sooner than an idle one"
);

/// Maximum request header size, and the HTTP/1 connection buffer size.
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// Response bytes of a stream that wait for a peer to read them.
const SEND_BUFFER_BYTES: usize = 256 << 10;

/// Open requests of an HTTP/2 connection other than gRPC. Each one is a task as soon as its headers arrive.
const HTTP_STREAMS_MAX: u32 = 100;

/// Limits of an HTTP/2 connection. They bound the memory that no request accounts for.
struct Http2Limits {
    /// Requests that may be open.
    streams: u32,
    /// Largest frame. It is buffered until it is complete.
    frame_bytes: u32,
    /// Bytes of one request that the peer may send before they are read.
    stream_window_bytes: u32,
    /// Bytes of all requests that the peer may send before they are read.
    connection_window_bytes: u32,
}

/// HTTP/2 limits for callers without a role, which can only read health and metrics. The sizes are the defaults of the
/// protocol.
const ANONYMOUS_LIMITS: Http2Limits = Http2Limits {
    streams: 4,
    frame_bytes: 16 << 10,
    stream_window_bytes: 65_535,
    connection_window_bytes: 65_535,
};
/// HTTP/2 limits for clients and operators.
const CLIENT_LIMITS: Http2Limits = Http2Limits {
    streams: 1_024,
    frame_bytes: 16 << 10,
    stream_window_bytes: 1 << 20,
    connection_window_bytes: 2 << 20,
};
/// HTTP/2 limits for other nodes. Frames and windows are large because nodes send snapshots and log entries.
const NODE_LIMITS: Http2Limits = Http2Limits {
    streams: 1_024,
    frame_bytes: 1 << 20,
    stream_window_bytes: 8 << 20,
    connection_window_bytes: 16 << 20,
};

/// A server for HTTP/1 and HTTP/2.
#[derive(Debug)]
pub struct HttpServer {
    /// Name of the service in the log.
    pub service: &'static str,
    /// The certificates, if the service uses TLS. Clients may have none.
    pub tls: Option<Tls>,
    /// TLS for clients outside the cluster, which have no certificates. Ignored if `tls` is set.
    pub public_tls: Option<Arc<ServerConfig>>,
    /// The protocol of the requests.
    pub protocol: ServedProtocol,
    /// Largest number of connections. Further ones replace idle ones.
    pub connections_max: usize,
    /// Memory budget for in-flight requests.
    pub request_bytes_max: usize,
    /// Whether the application limits the memory of the bodies that it has read. They then count only while they arrive.
    pub limits_read_bodies: bool,
}

/// The protocol that an [`HttpServer`] serves.
#[derive(Debug, Clone, Copy)]
pub enum ServedProtocol {
    /// HTTP/1 and HTTP/2, with any bodies.
    Http,
    /// gRPC. The server accepts only HTTP/2, which web pages cannot use without TLS, and limits each message.
    Grpc {
        /// Returns whether only nodes may call a path. The messages of such calls have higher limits.
        is_node_call: fn(&str) -> bool,
    },
}

/// Progress in receiving the next request's headers on a connection.
#[derive(Debug, Clone, Copy)]
enum NextHeaders {
    /// No byte of them has arrived.
    Absent,
    /// The headers have been incomplete since this time.
    Begun(Instant),
    /// The connection uses HTTP/2. Its headers need no timeout, because a peer that stalls within them cannot acknowledge the
    /// keep-alive pings.
    Multiplexed,
}

impl NextHeaders {
    /// Records that bytes have arrived while the connection has no open request. They belong to the next request's headers,
    /// so the header timeout starts unless it is already running.
    fn record_bytes(&mut self) {
        if matches!(self, Self::Absent) {
            *self = Self::Begun(Instant::now());
        }
    }

    /// Records that a request's headers are complete, which cancels the header timeout. After an HTTP/2 request, the
    /// connection no longer has a header timeout.
    fn record_request(&mut self, version: Version) {
        *self = if version == Version::HTTP_2 { Self::Multiplexed } else { Self::Absent };
    }

    /// Whether the headers have been incomplete for too long.
    fn is_overdue(self) -> bool {
        matches!(self, Self::Begun(at) if at.elapsed() >= HANDSHAKE_TIMEOUT)
    }
}

impl HttpServer {
    /// Accepts connections and serves their requests with `app` until `stop` is cancelled. Then it accepts no further
    /// requests, and returns when all open ones have completed. A connection for which no slot can be freed is closed
    /// immediately.
    ///
    /// *Cancel safety*: dropping the future closes the listener. Connections remain until their peers close them.
    pub async fn serve(self, listener: TcpListener, app: Router, stop: CancellationToken) {
        let server = Arc::new(self);
        let slots = ConnectionSlots::new(server.connections_max, server.request_bytes_max);
        let guard = AcceptGuard::essential(server.service);
        let connections = TaskTracker::new();
        // Evicted connections need a moment to close, so there can be more tasks than slots.
        let tasks_max = 2 * server.connections_max;

        loop {
            let accepted = tokio::select! {
                () = stop.cancelled() => break,
                accepted = listener.accept() => guard.admit(accepted).await,
            };
            let Some((stream, address)) = accepted else { continue };
            if connections.len() < tasks_max
                && let Some(slot) = slots.take(ConnectionOwner::Address(address.ip()))
            {
                let connection =
                    Arc::clone(&server).serve_connection(stream, address, slot, app.clone(), stop.clone());
                connections.spawn(connection);
            }
            // A busy node accepts connections more slowly. The others wait in the kernel, where they cost no time.
            if server.is_grpc() {
                tokio::task::yield_now().await;
            }
        }

        drop(listener);
        connections.close();
        connections.wait().await;
    }

    /// Serves an accepted connection, after the TLS handshake if the service has one.
    async fn serve_connection(
        self: Arc<Self>,
        stream: TcpStream,
        address: SocketAddr,
        slot: ConnectionSlot,
        app: Router,
        stop: CancellationToken,
    ) {
        // Disables Nagle's algorithm. Otherwise each response may wait 40 ms for the peer's delayed acknowledgement.
        if stream.set_nodelay(true).is_err() {
            return;
        }
        if let Some(tls) = &self.tls {
            return self.serve_cluster_tls(tls, stream, address, slot, app, stop).await;
        }

        // Public TLS identifies no caller, so its peers count as those without TLS.
        let peer = HttpPeer { address, has_tls: false, certificate: None };
        let Some(config) = &self.public_tls else {
            return self.serve_stream(stream, peer, slot, app, stop).await;
        };
        let handshake = TlsAcceptor::from(Arc::clone(config)).accept(stream);
        let Some(Ok(stream)) = await_handshake(handshake, &slot, &stop).await else { return };
        self.serve_stream(stream, peer, slot, app, stop).await;
    }

    /// Runs the TLS handshake with the cluster's certificates, and then serves the connection until it closes or the peer's
    /// certificate is no longer valid. The peer's role decides how the connection counts against the limits: a node's
    /// connection is never evicted, and a tenant's is charged to the tenant instead of its address.
    async fn serve_cluster_tls(
        self: &Arc<Self>,
        tls: &Tls,
        stream: TcpStream,
        address: SocketAddr,
        mut slot: ConnectionSlot,
        app: Router,
        stop: CancellationToken,
    ) {
        let stream = match await_handshake(tls.accept_optional(stream), &slot, &stop).await {
            Some(Ok(stream)) => stream,
            // `Tls` has logged a warning if a certificate is the cause.
            Some(Err(error)) => {
                tracing::debug!(service = self.service, %address, %error, "a TLS handshake failed");
                return;
            }
            None => return,
        };

        let certificate = PeerCertificate::from_stream(&stream).map(Arc::new);
        let peer = HttpPeer { address, has_tls: true, certificate: certificate.clone() };
        match peer.role() {
            Some(CertificateRole::Node) => slot.make_permanent(),
            Some(CertificateRole::Tenant(name) | CertificateRole::TenantRouter(name)) => {
                slot.set_owner(ConnectionOwner::Tenant(name.clone()));
            }
            _ => {}
        }

        let serve = Arc::clone(self).serve_stream(stream, peer, slot, app, stop);
        let Some(certificate) = certificate else { return serve.await };
        let _in_use = tls.keep_in_use(&certificate);
        tokio::select! {
            () = serve => {}
            _ = tls.until_rejected(&certificate) => {}
        }
    }

    /// Serves a connection's requests until it closes, times out or is evicted, or until the server stops.
    async fn serve_stream(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + 'static,
        peer: HttpPeer,
        slot: ConnectionSlot,
        app: Router,
        stop: CancellationToken,
    ) {
        let slot = Arc::new(slot);
        // The connection tracks header progress itself, because hyper's timeout cannot distinguish an idle connection from
        // incomplete headers.
        let headers = Arc::new(Mutex::new(NextHeaders::Begun(Instant::now())));
        // Bytes that arrive while no request is open start the next request's headers.
        let stream = {
            let slot = Arc::clone(&slot);
            let headers = Arc::clone(&headers);
            InspectReader::new(stream, move |_| {
                if !slot.has_requests() {
                    headers.lock().record_bytes();
                }
            })
        };
        let service = hyper::service::service_fn(|request: Request<Incoming>| {
            headers.lock().record_request(request.version());
            self.answer(request, peer.clone(), Arc::clone(&slot), app.clone())
        });
        let builder = self.builder(&peer);
        let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));

        let mut is_stopping = false;
        let mut checks = tokio::time::interval_at(Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                ended = connection.as_mut() => {
                    if let Err(error) = ended {
                        tracing::debug!(service = self.service, address = %peer.address, %error, "a connection failed");
                    }
                    return;
                }
                () = slot.evicted() => return,
                () = stop.cancelled(), if !is_stopping => {
                    is_stopping = true;
                    connection.as_mut().graceful_shutdown();
                }
                _ = checks.tick() => {
                    if headers.lock().is_overdue() {
                        return;
                    }
                    if !is_stopping && slot.inactive_for() >= IDLE_TIMEOUT && !slot.has_requests() {
                        is_stopping = true;
                        connection.as_mut().graceful_shutdown();
                    }
                }
            }
        }
    }

    fn is_grpc(&self) -> bool {
        matches!(self.protocol, ServedProtocol::Grpc { .. })
    }

    /// Returns hyper's settings for the connection of a peer.
    fn builder(&self, peer: &HttpPeer) -> Builder<TokioExecutor> {
        let mut builder = Builder::new(TokioExecutor::new());
        if self.is_grpc() {
            builder = builder.http2_only();
        }
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT)
            .max_buf_size(HEADER_BYTES_MAX as usize);

        let limits = self.http2_limits(peer);
        builder
            .http2()
            .timer(TokioTimer::new())
            .keep_alive_interval(KEEP_ALIVE_INTERVAL)
            // A server waits a whole interval for the ping response, which is longer than its callers wait.
            .keep_alive_timeout(KEEP_ALIVE_INTERVAL)
            .max_concurrent_streams(limits.streams)
            // A client may cancel all its calls concurrently.
            .max_pending_accept_reset_streams(limits.streams as usize)
            .max_header_list_size(HEADER_BYTES_MAX)
            .max_frame_size(limits.frame_bytes)
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .initial_stream_window_size(limits.stream_window_bytes)
            .initial_connection_window_size(limits.connection_window_bytes);
        builder
    }

    /// Returns the HTTP/2 limits for a peer: the largest ones for other nodes, and the smallest ones for peers without a
    /// role.
    fn http2_limits(&self, peer: &HttpPeer) -> Http2Limits {
        if matches!(peer.role(), Some(CertificateRole::Node)) {
            NODE_LIMITS
        } else if peer.is_anonymous() {
            ANONYMOUS_LIMITS
        } else if self.is_grpc() {
            CLIENT_LIMITS
        } else {
            Http2Limits { streams: HTTP_STREAMS_MAX, ..CLIENT_LIMITS }
        }
    }

    /// Wraps the body of a request, so that its bytes count in `memory` and its gRPC messages are checked.
    fn meter_body(&self, request: Request<Incoming>, memory: Arc<RequestMemory>) -> Request {
        let path = request.uri().path();
        let kind = if self.is_grpc() {
            BodyKind::of_call(path)
        } else if self.limits_read_bodies {
            BodyKind::HandedOver
        } else {
            BodyKind::Plain
        };
        let limits = match self.protocol {
            ServedProtocol::Grpc { is_node_call } => Some(MessageLimits::of_call(path, is_node_call(path))),
            ServedProtocol::Http => None,
        };
        request.map(|body| Body::new(MeteredBody::new(body, kind, limits, memory)))
    }

    /// Returns the future that passes a request to the application and yields the response. Request and response memory is
    /// charged to the connection until the response is sent. Handlers find `peer` among the request's extensions.
    fn answer(
        &self,
        mut request: Request<Incoming>,
        peer: HttpPeer,
        slot: Arc<ConnectionSlot>,
        mut app: Router,
    ) -> impl Future<Output = Result<Response, Infallible>> + use<> {
        slot.record_activity();
        let is_anonymous = peer.is_anonymous();
        if !is_anonymous {
            // The connection no longer counts as anonymous.
            slot.confirm();
        }
        request.extensions_mut().insert(peer);
        let memory = RequestMemory::new(Arc::clone(&slot));
        let request = self.meter_body(request, Arc::clone(&memory));

        async move {
            // An anonymous peer's requests start one at a time, so that a flood mainly delays that peer. The future passed
            // here does nothing: the request only waits to reach the front of the peer's queue.
            if is_anonymous {
                slot.in_turns(std::future::ready(())).await;
            }
            // An evicted connection's memory is no longer tracked, so its requests must not allocate responses.
            if slot.is_evicted() {
                return Ok(StatusCode::SERVICE_UNAVAILABLE.into_response());
            }

            // A router is always ready, but the contract of `Service` requires this poll before a call.
            let _ready = poll_fn(|context| Service::<Request>::poll_ready(&mut app, context)).await;
            let response = app.call(request).await?;
            Ok(response.map(|body| Body::new(HeldBody::new(body, memory))))
        }
    }
}

/// Runs a TLS handshake. A peer's handshakes advance one step at a time, so that a flood mainly delays that peer.
///
/// Returns `None` if the handshake takes too long, if the connection is evicted, or if the server stops.
async fn await_handshake<T>(
    handshake: impl Future<Output = T>,
    slot: &ConnectionSlot,
    stop: &CancellationToken,
) -> Option<T> {
    tokio::select! {
        () = slot.evicted() => None,
        () = stop.cancelled() => None,
        result = tokio::time::timeout(HANDSHAKE_TIMEOUT, slot.in_turns(handshake)) => result.ok(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;

    /// Returns a connection that has sent one request and received the answer.
    async fn used_connection() -> DuplexStream {
        let server = HttpServer {
            service: "test",
            tls: None,
            public_tls: None,
            protocol: ServedProtocol::Http,
            connections_max: 1,
            request_bytes_max: usize::MAX,
            limits_read_bodies: false,
        };
        let slot = ConnectionSlots::new(1, usize::MAX).take(ConnectionOwner::Host).expect("a slot");
        let peer = HttpPeer { address: ([127, 0, 0, 1], 1).into(), has_tls: false, certificate: None };
        let (mut client, stream) = tokio::io::duplex(1 << 20);
        tokio::spawn(Arc::new(server).serve_stream(
            stream,
            peer,
            slot,
            Router::new(),
            CancellationToken::new(),
        ));
        client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.expect("the server reads");
        assert!(client.read(&mut [0; 1_024]).await.expect("an answer") > 0);
        client
    }

    #[tokio::test]
    async fn incomplete_headers_end_a_connection_that_may_be_idle_for_longer() {
        let (mut idle, mut stalled) = (used_connection().await, used_connection().await);
        stalled.write_all(b"GET / HT").await.expect("the server reads");
        assert!(tokio::time::timeout(IDLE_TIMEOUT / 10, stalled.read_to_end(&mut Vec::new())).await.is_ok());
        idle.write_all(b"GET / HTTP/1.1\r\n\r\n").await.expect("the connection is open");
        assert!(idle.read(&mut [0; 1_024]).await.expect("an answer") > 0);
    }

    #[tokio::test]
    async fn long_headers_are_refused_before_they_end() {
        let mut client = used_connection().await;
        let headers = format!("GET / HTTP/1.1\r\nx: {}", "y".repeat(2 * HEADER_BYTES_MAX as usize));
        client.write_all(headers.as_bytes()).await.expect("the server reads");
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.expect("an answer");
        assert!(answer.starts_with("HTTP/1.1 431"), "{answer}");
    }
}
