//! Accepts a listener's connections, limits their number, and closes them all before returning.

mod get_queue;
mod reader;
mod traces;
mod writer;

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::NamespaceId;
use hearth_proto::frame::{Body, Goodbye, GoodbyeReason};
use hearth_proto::limits::{ACCEPT_PAUSE_MS, CONNECTIONS_MAX};
use hearth_tls::{CertificateRole, PeerCertificate, Tls};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::frame_reader::FrameReader;
use super::io::tls::MaybeTlsStream;
use super::{
    ConnectionOwner, ConnectionSlot, ConnectionSlots, ConnectionTimeouts, ReadHalf, WriteBatch, WriteHalf,
};
use crate::rdma::RdmaTransfers;
use crate::service::{BlockService, Caller};
use crate::shm::ShmOffer;
use reader::ServerConnection;

/// Maximum number of refused connections to which the server is sending the reason at a time.
const REFUSALS_MAX: usize = 32;

/// Accepts clients and establishes a byte stream with each of them.
pub(crate) trait Acceptor<S: BlockService>: Send + Sync + 'static {
    /// An accepted connection, before any data was exchanged.
    type Stream: Send + 'static;
    type ReadHalf: ReadHalf;
    type WriteHalf: WriteHalf;

    /// Returns the owner against whose limits a new connection counts, as far as the owner is known before the handshake.
    fn owner(stream: &Self::Stream) -> ConnectionOwner;

    /// Returns how many connections the listener serves at a time.
    fn connections_max(&self) -> usize {
        CONNECTIONS_MAX
    }

    /// Waits for the next client.
    fn accept(&self) -> impl Future<Output = io::Result<Self::Stream>> + Send;

    /// Performs the transport's own setup of an accepted connection, and returns its byte stream. The client is not
    /// authenticated yet, so it must gain access to no memory.
    fn open(
        &self,
        stream: Self::Stream,
        service: &S,
    ) -> impl Future<Output = io::Result<AcceptedStream<Self::ReadHalf, Self::WriteHalf>>> + Send;
}

/// A byte stream to a client that is not authenticated yet.
pub(crate) struct AcceptedStream<I, O> {
    pub(crate) input: I,
    pub(crate) output: O,
    /// The network address of the client, for the log.
    pub(crate) address: Option<SocketAddr>,
    pub(crate) facilities: TransportFacilities,
}

/// What a transport provides for a connection besides its byte stream.
#[derive(Default)]
pub(crate) struct TransportFacilities {
    /// The means to share memory with the client, if it is on this host.
    pub(crate) shm: Option<ShmOffer>,
    /// Transfers between this node's RDMA device and the client's memory, if there is a device.
    pub(crate) rdma: Option<RdmaTransfers>,
    /// The threads near the client or its device, if they are to serve the connection.
    pub(crate) runtime: Option<Handle>,
}

/// A byte stream to a client, ready for the first frame.
struct AuthenticatedStream<I, O: WriteHalf> {
    stream: MaybeTlsStream<I, O>,
    /// `None` if the service has no TLS. The connection closes when the certificate is no longer valid.
    certificate: Option<ClientCertificate>,
    facilities: TransportFacilities,
}

/// The certificate that a client has shown, with the node's TLS settings, which decide how long it is valid.
struct ClientCertificate {
    tls: Tls,
    certificate: PeerCertificate,
}

/// Serves clients from `acceptor` until `shutdown` is cancelled. Then it finishes the requests in flight, sends a goodbye to
/// each client, and returns when every connection has closed.
///
/// *Cancel safety*: dropping the future closes all connections immediately.
pub(crate) async fn serve<S: BlockService, A: Acceptor<S>>(
    acceptor: A,
    service: Arc<S>,
    shutdown: CancellationToken,
    timeouts: ConnectionTimeouts,
) {
    let acceptor = Arc::new(acceptor);
    let slots = ConnectionSlots::new(acceptor.connections_max(), service.receive_bytes_max());
    // There are more tasks than slots, because evicted connections need a moment to close.
    let task_count_max = 2 * acceptor.connections_max();
    let mut connections = JoinSet::new();
    let mut refusals = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            () = shutdown.cancelled() => break,
            // A finished task counts against the limits until it is joined.
            Some(_) = connections.join_next(), if !connections.is_empty() => continue,
            Some(_) = refusals.join_next(), if !refusals.is_empty() => continue,
            accepted = acceptor.accept() => accepted,
        };
        let stream = match accepted {
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!(error = &error as &dyn std::error::Error, "fabric: accept failed");
                tokio::time::sleep(Duration::from_millis(ACCEPT_PAUSE_MS)).await;
                continue;
            }
        };

        let slot = if connections.len() < task_count_max { slots.take(A::owner(&stream)) } else { None };
        if let Some(slot) = slot {
            let acceptor = Arc::clone(&acceptor);
            let service = Arc::clone(&service);
            connections.spawn(serve_connection(acceptor, stream, slot, service, shutdown.clone(), timeouts));
        } else if refusals.len() < REFUSALS_MAX {
            refusals.spawn(refuse(Arc::clone(&acceptor), stream, Arc::clone(&service), timeouts));
        } else {
            tracing::warn!("fabric: a connection beyond the limit was dropped");
        }
    }

    // This closes the listener, as soon as the handshakes in progress have dropped their clones too.
    drop(acceptor);
    let all_ended = async { while connections.join_next().await.is_some() {} };
    let drained = tokio::time::timeout(timeouts.drain, all_ended).await;
    if drained.is_err() {
        tracing::warn!(connections = connections.len(), "fabric: connections were cut off at shutdown");
    }
    connections.shutdown().await;
    refusals.shutdown().await;
}

/// What entitles a connection to be served: its slot, and the client's certificate if it has one.
struct Admission {
    slot: Arc<ConnectionSlot>,
    certificate: Option<ClientCertificate>,
}

impl Admission {
    /// Waits until the connection is evicted for another one, or its certificate is no longer accepted. Returns the
    /// goodbye for the client.
    async fn revoked(&self) -> Goodbye {
        let certificate_rejected = async {
            match &self.certificate {
                Some(ClientCertificate { tls, certificate }) => tls.until_rejected(certificate).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = self.slot.evicted() => {
                Goodbye::new(GoodbyeReason::Idle, "another connection needs the place of this one")
            }
            // The client may connect again with a renewed certificate.
            refusal = certificate_rejected => Goodbye::new(GoodbyeReason::Idle, &refusal.to_string()),
        }
    }
}

/// Sets up an accepted connection, checks that its client may access blocks, and serves the client until the connection
/// closes. The connection occupies `slot`, and closes early if it is evicted from that slot.
async fn serve_connection<S: BlockService, A: Acceptor<S>>(
    acceptor: Arc<A>,
    stream: A::Stream,
    mut slot: ConnectionSlot,
    service: Arc<S>,
    shutdown: CancellationToken,
    timeouts: ConnectionTimeouts,
) {
    let opening = async {
        let opening = open(&*acceptor, stream, &*service, timeouts.handshake);
        // TLS handshakes are scheduled fairly across peers, so that a flood from one peer does not delay the other peers.
        if service.tls().is_some() { slot.in_turns(opening).await } else { opening.await }
    };
    let opened = tokio::select! {
        opened = opening => opened,
        () = slot.evicted() => return,
        () = shutdown.cancelled() => return,
    };
    // The listener must close as soon as the server stops accepting.
    drop(acceptor);
    let Some(AuthenticatedStream { stream, certificate, facilities }) = opened else { return };
    let MaybeTlsStream { input, output } = stream;
    let TransportFacilities { shm, rdma, runtime } = facilities;

    let mut reader = FrameReader::new(input, timeouts.stall);
    let (caller, namespace) = match authorize(certificate.as_ref(), &*service) {
        Ok(authorized) => authorized,
        Err(reason) => {
            let goodbye = Goodbye::new(GoodbyeReason::NotAllowed, &reason);
            send_goodbye(&mut reader, output, goodbye, timeouts.linger).await;
            return;
        }
    };
    // The connections of a tenant share its limits, whatever their addresses (INV-TENANT).
    if let Caller::Certified(CertificateRole::Tenant(name)) = &caller {
        slot.set_owner(ConnectionOwner::Tenant(name.clone()));
    }

    let admission = Admission { slot: Arc::new(slot), certificate };
    let connection =
        ServerConnection { reader, output, service, caller, namespace, shm, rdma, shutdown, timeouts };
    let serving = connection.serve(admission);
    // The transport may have chosen a runtime on the client's or the RDMA device's NUMA node.
    match runtime {
        Some(runtime) => {
            // Dropping the join set aborts the task with this one.
            let mut task = JoinSet::new();
            task.spawn_on(serving, &runtime);
            task.join_next().await;
        }
        None => serving.await,
    }
}

/// Returns a client's identity with the namespace whose blocks it may access, or the reason why the client is refused.
fn authorize(
    client: Option<&ClientCertificate>,
    service: &impl BlockService,
) -> Result<(Caller, NamespaceId), String> {
    let caller = match client {
        Some(client) => {
            let role = client.certificate.role().map_err(|error| error.to_string())?;
            Caller::Certified(role.clone())
        }
        None => Caller::Anonymous,
    };
    let namespace = service.namespace(&caller)?;
    Ok((caller, namespace))
}

/// Performs the transport's setup of an accepted connection, and authenticates the client. If that fails or exceeds
/// `timeout`, the call logs the error and returns `None`.
async fn open<S: BlockService, A: Acceptor<S>>(
    acceptor: &A,
    stream: A::Stream,
    service: &S,
    timeout: Duration,
) -> Option<AuthenticatedStream<A::ReadHalf, A::WriteHalf>> {
    let opening = async {
        let accepted = acceptor.open(stream, service).await?;
        authenticate(accepted, service.tls()).await
    };
    let error = match tokio::time::timeout(timeout, opening).await {
        Ok(Ok(opened)) => return Some(opened),
        Ok(Err(error)) => error,
        Err(_) => io::Error::from(io::ErrorKind::TimedOut),
    };
    tracing::debug!(error = &error as &dyn std::error::Error, "fabric: a new connection failed");
    None
}

/// Performs the TLS handshake if the service has certificates. The streams of all transports pass here (INV-CALLER).
async fn authenticate<I: ReadHalf, O: WriteHalf>(
    accepted: AcceptedStream<I, O>,
    tls: Option<&Tls>,
) -> io::Result<AuthenticatedStream<I, O>> {
    let AcceptedStream { input, output, address, facilities } = accepted;
    let Some(tls) = tls else {
        let stream = MaybeTlsStream::plain(input, output);
        return Ok(AuthenticatedStream { stream, certificate: None, facilities });
    };
    let (stream, certificate) = MaybeTlsStream::accept(input, output, tls, address).await?;
    let certificate = Some(ClientCertificate { tls: tls.clone(), certificate });
    Ok(AuthenticatedStream { stream, certificate, facilities })
}

/// Sets up a connection for which the node has no slot, only to send the client the reason `Overloaded`, and closes it.
async fn refuse<S: BlockService, A: Acceptor<S>>(
    acceptor: Arc<A>,
    stream: A::Stream,
    service: Arc<S>,
    timeouts: ConnectionTimeouts,
) {
    let opened = open(&*acceptor, stream, &*service, timeouts.linger).await;
    // The listener must close as soon as the server stops accepting.
    drop(acceptor);
    drop(service);
    let Some(opened) = opened else { return };
    let MaybeTlsStream { input, output } = opened.stream;

    let mut reader = FrameReader::new(input, timeouts.stall);
    let goodbye = Goodbye::new(GoodbyeReason::Overloaded, "too many connections");
    send_goodbye(&mut reader, output, goodbye, timeouts.linger).await;
}

/// Sends the reason for a refusal, and waits up to `linger` for the client to close the connection.
async fn send_goodbye(
    reader: &mut FrameReader<impl ReadHalf>,
    output: impl WriteHalf,
    goodbye: Goodbye,
    linger: Duration,
) {
    let mut batch = WriteBatch::<&[u8]>::new();
    batch.push(0, &Body::Goodbye(goodbye), None);
    let written = batch.write(&output, linger).await;
    if written.is_ok() {
        // Dropping this half closes the stream after the written bytes. The other half stays open.
        drop(output);
        reader.linger(linger).await;
    }
}
