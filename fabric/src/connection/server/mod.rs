//! Accepts the connections of one listener, limits their number, and ends all of them before it returns.

mod get_queue;
mod reader;
mod traces;
mod writer;

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::frame::{Body, Goodbye, GoodbyeReason};
use hearth_proto::limits::{ACCEPT_PAUSE_MS, CONNECTIONS_MAX};
use hearth_tls::{CertificateRole, PeerCertificate, Tls};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::frame_reader::FrameReader;
use super::{
    ConnectionOwner, ConnectionSlot, ConnectionSlots, ConnectionTimeouts, ReadHalf, WriteBatch, WriteHalf,
};
use crate::rdma::RdmaTransfers;
use crate::service::{BlockService, Caller};
use crate::shm::ShmServer;
use reader::ServerConnection;

/// Maximum number of refused connections to which the server is sending the reason at a time.
const REFUSALS_MAX: usize = 32;

/// Accepts clients and establishes a byte stream with each of them.
pub(crate) trait Acceptor<S: BlockService>: Send + Sync + 'static {
    /// An accepted connection, before any data was exchanged.
    type Stream: Send + 'static;
    type ReadHalf: ReadHalf;
    type WriteHalf: WriteHalf;

    /// Whether [`Self::open`] is expensive for the CPU, so that peers have to take turns.
    const HAS_COSTLY_HANDSHAKE: bool = false;

    /// Who connects, as far as that is known before the handshake.
    fn owner(stream: &Self::Stream) -> ConnectionOwner;

    fn accept(&self) -> impl Future<Output = io::Result<Self::Stream>> + Send;

    /// Performs the steps before the first frame.
    fn open(
        &self,
        stream: Self::Stream,
        service: &S,
    ) -> impl Future<Output = io::Result<AcceptedStream<Self::ReadHalf, Self::WriteHalf, S::Lease>>> + Send;
}

/// A byte stream to a client, ready for the first frame.
pub(crate) struct AcceptedStream<I, O, L> {
    pub(crate) input: I,
    pub(crate) output: O,
    /// The client, or the reason why its certificate names no role.
    pub(crate) caller: Result<Caller, String>,
    /// The certificate of the client. The connection ends when it is no longer valid.
    pub(crate) certificate: Option<(Tls, PeerCertificate)>,
    /// Memory shared with the client, if there is any.
    pub(crate) shm: Option<ShmServer<L>>,
    /// Transfers between this node's RDMA device and the client's memory, if there is a device.
    pub(crate) rdma: Option<RdmaTransfers>,
    /// The threads near the client or its device, if they are to serve the connection.
    pub(crate) runtime: Option<Handle>,
}

/// Serves the clients of `acceptor` until `shutdown` is cancelled. Then it finishes the requests in progress, sends a
/// goodbye to each client, and returns when every connection has ended.
///
/// *Cancel safety*: dropping the future ends all connections at once.
pub(crate) async fn serve<S: BlockService, A: Acceptor<S>>(
    acceptor: A,
    service: Arc<S>,
    shutdown: CancellationToken,
    timeouts: ConnectionTimeouts,
) {
    let acceptor = Arc::new(acceptor);
    let slots = ConnectionSlots::new(CONNECTIONS_MAX, service.receive_bytes_max());
    let mut connections = JoinSet::new();
    let mut refusals = JoinSet::new();
    loop {
        tokio::select! {
            () = shutdown.cancelled() => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            Some(_) = refusals.join_next(), if !refusals.is_empty() => {}
            accepted = acceptor.accept() => match accepted {
                // Evicted connections need a moment to end.
                Ok(stream) if connections.len() < 2 * CONNECTIONS_MAX
                    && let Some(slot) = slots.take(A::owner(&stream)) =>
                {
                    let (acceptor, service) = (Arc::clone(&acceptor), Arc::clone(&service));
                    connections.spawn(serve_connection(acceptor, stream, slot, service, shutdown.clone(), timeouts));
                }
                Ok(stream) if refusals.len() < REFUSALS_MAX => {
                    refusals.spawn(refuse(Arc::clone(&acceptor), stream, Arc::clone(&service), timeouts));
                }
                Ok(_) => tracing::warn!("fabric: a connection beyond the limit was dropped"),
                Err(error) => {
                    tracing::warn!(error = &error as &dyn std::error::Error, "fabric: accept failed");
                    tokio::time::sleep(Duration::from_millis(ACCEPT_PAUSE_MS)).await;
                }
            },
        }
    }
    // Connections and refusals have clones of it, but do not accept.
    drop(acceptor);
    let drained =
        tokio::time::timeout(timeouts.drain, async { while connections.join_next().await.is_some() {} });
    if drained.await.is_err() {
        tracing::warn!(connections = connections.len(), "fabric: connections were cut off at shutdown");
    }
    connections.shutdown().await;
    refusals.shutdown().await;
}

/// Why the node serves a connection.
struct Admission {
    slot: Arc<ConnectionSlot>,
    certificate: Option<(Tls, PeerCertificate)>,
}

impl Admission {
    /// Waits until the connection has to end, and returns the reason.
    async fn revoked(&self) -> Goodbye {
        let rejected = async {
            match &self.certificate {
                Some((tls, certificate)) => tls.until_rejected(certificate).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = self.slot.evicted() => Goodbye::new(GoodbyeReason::Idle, "another connection needs the place of this one"),
            // The client may connect again with a renewed certificate.
            refusal = rejected => Goodbye::new(GoodbyeReason::Idle, &refusal.to_string()),
        }
    }
}

/// Performs the handshake with a client and serves it until the connection ends.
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
        if A::HAS_COSTLY_HANDSHAKE { slot.in_turns(opening).await } else { opening.await }
    };
    let opened = tokio::select! {
        opened = opening => opened,
        () = slot.evicted() => return,
        () = shutdown.cancelled() => return,
    };
    // The listener must close as soon as the server stops accepting.
    drop(acceptor);
    let Some(AcceptedStream { input, output, caller, certificate, shm, rdma, runtime }) = opened else {
        return;
    };
    let (namespace, caller) = match caller.and_then(|caller| Ok((service.namespace(&caller)?, caller))) {
        Ok(admitted) => admitted,
        Err(reason) => {
            let goodbye = Goodbye::new(GoodbyeReason::NotAllowed, &reason);
            return send_goodbye(input, output, goodbye, timeouts).await;
        }
    };
    let reader = FrameReader::new(input, timeouts.stall);
    if let Caller::Certified(CertificateRole::Tenant(name)) = &caller {
        slot.set_owner(ConnectionOwner::Tenant(name.clone()));
    }
    let admission = Admission { slot: Arc::new(slot), certificate };
    let serving =
        ServerConnection { reader, output, service, caller, namespace, shm, rdma, shutdown, timeouts }
            .serve(admission);
    let Some(runtime) = runtime else { return serving.await };
    // Dropping the join set aborts the task with this one.
    let mut task = JoinSet::new();
    task.spawn_on(serving, &runtime);
    task.join_next().await;
}

async fn open<S: BlockService, A: Acceptor<S>>(
    acceptor: &A,
    stream: A::Stream,
    service: &S,
    timeout: Duration,
) -> Option<AcceptedStream<A::ReadHalf, A::WriteHalf, S::Lease>> {
    let opened = tokio::time::timeout(timeout, acceptor.open(stream, service)).await;
    let opened = opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    opened
        .inspect_err(|error| {
            tracing::debug!(error = error as &dyn std::error::Error, "fabric: a new connection failed");
        })
        .ok()
}

/// Refuses a client because the node has too many connections.
async fn refuse<S: BlockService, A: Acceptor<S>>(
    acceptor: Arc<A>,
    stream: A::Stream,
    service: Arc<S>,
    timeouts: ConnectionTimeouts,
) {
    let opened = open(&*acceptor, stream, &*service, timeouts.linger).await;
    drop((acceptor, service));
    let Some(AcceptedStream { input, output, .. }) = opened else { return };
    let goodbye = Goodbye::new(GoodbyeReason::Overloaded, "too many connections");
    send_goodbye(input, output, goodbye, timeouts).await;
}

/// Sends the reason for a refusal, and closes the connection.
async fn send_goodbye(
    input: impl ReadHalf,
    output: impl WriteHalf,
    goodbye: Goodbye,
    timeouts: ConnectionTimeouts,
) {
    let mut batch = WriteBatch::<&[u8]>::new();
    batch.push(0, &Body::Goodbye(goodbye), None);
    if batch.write(&output, timeouts.linger).await.is_ok() {
        // Dropping this half ends the stream behind the written bytes. The other half stays open.
        drop(output);
        FrameReader::new(input, timeouts.stall).linger(timeouts.linger).await;
    }
}
