//! The client side of a connection, for all transports.

mod delivery;
mod durable_window;
mod memory;
pub(crate) mod pool;
mod put_job;
mod state;
mod tasks;

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use hearth_proto::frame::{
    BlockStatus, Body, GetInto, Hello, HelloAck, RequestTrace, TierBits, TracedOperation, VERSION_MIN,
    newest_version,
};
use hearth_proto::limits::CONNECTION_REQUESTS_MAX;
use hearth_proto::{BlockKey, ClusterId, Incarnation, Retention, TraceParent, Urgency};
use hearth_tls::Tls;
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;

use super::frame_reader::FrameReader;
use super::io::tls::MaybeTlsStream;
use super::{ConnectError, ConnectionError, ConnectionTimeouts, ReadHalf, WriteBatch, WriteHalf};
use crate::rdma::{ExposedMemory, RdmaChannel, RdmaClass, RegisteredDevice};
use crate::shm::ShmRequest;
use crate::topology::Locality;
use crate::transport::{
    Call, GetItem, GetStream, PeerInfo, PutItem, PutStream, RequestOutcome, RequestTracker, Transport,
};
pub use memory::TransferMemory;
use put_job::PutJob;
use state::{ClientCommand, SharedState};
use tasks::{run_reader, run_writer};

/// Commands that may wait for the writer task: a request and a cancel for each open request, one received-bytes report, and
/// one lease return.
const CLIENT_QUEUE_MAX: usize = 2 * CONNECTION_REQUESTS_MAX + 2;

/// Initial capacity for a get's frame buffer. It is large enough that a get for a few blocks does not reallocate.
const GET_FRAMES_BYTES: usize = 256;

/// Options for a new connection.
#[derive(Clone, Debug, Default)]
pub struct ConnectionOptions {
    /// The cluster that the node must belong to; `None` accepts any.
    pub cluster: Option<ClusterId>,
    /// The certificates with which both sides authenticate, on every transport; `None` for a cluster without TLS.
    pub tls: Option<Tls>,
    /// Timeouts for the peer, which apply in addition to the deadlines of requests.
    pub timeouts: ConnectionTimeouts,
    /// The memory that blocks pass through. All connections of a client should share it, so that it is registered once.
    pub memory: TransferMemory,
    /// The packet class for an RDMA connection.
    pub rdma_class: RdmaClass,
    /// True for an RDMA connection that serves in place of shared memory. Its blocks count as
    /// [`crate::GpuPath::Loopback`], because they show nothing about the paths from other hosts.
    pub is_loopback: bool,
}

/// The client side of a connection to a node. Clones share the connection, which closes when the last clone and the last
/// stream are dropped.
#[derive(Clone)]
pub struct Connection {
    inner: Arc<ConnectionInner>,
    /// The trace for this clone's gets and puts.
    trace: Option<TraceParent>,
}

/// How blocks are transferred between a client and a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TransportKind {
    /// Through memory that both sides share, because they are on one host.
    Shm,
    /// RDMA over a reliable connection between the client's device and the node's device.
    Rdma,
    /// Over a TCP connection.
    Tcp,
}

impl TransportKind {
    /// All kinds, in preference order.
    pub const ALL: [Self; 3] = [Self::Shm, Self::Rdma, Self::Tcp];

    /// Returns the name for output and metric labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Shm => "shm",
            Self::Rdma => "rdma",
            Self::Tcp => "tcp",
        }
    }
}

/// The byte stream of a new connection to a peer that is not authenticated yet.
pub(crate) struct RawConnection<I, O> {
    pub(crate) input: I,
    pub(crate) output: O,
    /// The network address of the node, for the log.
    pub(crate) address: Option<SocketAddr>,
    pub(crate) memory: PendingMemory,
    /// Tasks that serve the two halves. They exit after both halves are dropped.
    pub(crate) tasks: TaskTracker,
}

/// How the node will reach the client's memory once the handshakes have succeeded.
pub(crate) enum PendingMemory {
    /// All blocks travel in the stream.
    None,
    /// Both sides exchange shared memory descriptors.
    Shm(ShmRequest),
    /// The node's RDMA device accesses the memory that `device` has registered.
    Rdma { channel: Arc<RdmaChannel>, device: Arc<RegisteredDevice> },
}

/// Closes the connection when its last user drops it.
struct ConnectionInner {
    transport_kind: TransportKind,
    locality: Locality,
    ece_options: u32,
    state: Arc<SharedState>,
    peer: PeerInfo,
    /// The negotiated frame version.
    version: u16,
    tasks: TaskTracker,
}

impl Drop for ConnectionInner {
    fn drop(&mut self) {
        self.state.end(BlockStatus::Disconnected);
    }
}

impl RequestTracker for ConnectionInner {
    fn abandon(&self, request_id: u64, status: BlockStatus) -> Vec<RequestOutcome> {
        self.state.abandon(request_id, status)
    }
}

impl Connection {
    /// Awaits `connecting`, which creates a transport's byte stream, and performs the handshake on that stream. Both steps
    /// together must complete by `deadline`.
    pub(crate) async fn open<I: ReadHalf, O: WriteHalf>(
        connecting: impl Future<Output = Result<RawConnection<I, O>, ConnectError>>,
        options: &ConnectionOptions,
        deadline: Instant,
    ) -> Result<Self, ConnectError> {
        let establishing = async {
            let raw = connecting.await?;
            Self::establish(raw, options).await
        };
        match tokio::time::timeout_at(deadline.into(), establishing).await {
            Ok(result) => result,
            Err(_) => Err(ConnectError::DeadlineExceeded),
        }
    }

    /// Performs the TLS and frame protocol handshakes on a new byte stream, and starts the reader and writer tasks.
    async fn establish<I: ReadHalf, O: WriteHalf>(
        raw: RawConnection<I, O>,
        options: &ConnectionOptions,
    ) -> Result<Self, ConnectError> {
        let RawConnection { input, output, address, memory, tasks } = raw;
        let MaybeTlsStream { input, output } = match &options.tls {
            Some(tls) => MaybeTlsStream::connect(input, output, tls, address).await?,
            None => MaybeTlsStream::plain(input, output),
        };
        let mut reader = FrameReader::new(input, options.timeouts.stall);
        let acknowledged = handshake(&mut reader, &output, options).await;
        let ack = acknowledged.map_err(|error| explain_refusal(error, options, address))?;
        let peer = PeerInfo {
            node_id: ack.node_id,
            incarnation: ack.incarnation,
            cluster_id: ack.cluster_id,
            block_bytes_max: ack.block_bytes_max as usize,
        };

        // The peer has proved to be a node of the cluster, so it may now access this client's memory.
        let mut shm = None;
        let mut exposed_memory = None;
        let mut locality = Locality::default();
        let mut ece_options = 0;
        let transport_kind = match memory {
            PendingMemory::None => TransportKind::Tcp,
            PendingMemory::Shm(request) => {
                let staging = options.memory.staging()?;
                shm = Some(request.exchange(&staging, options.memory.arenas()).await?);
                TransportKind::Shm
            }
            PendingMemory::Rdma { channel, device } => {
                if options.tls.is_some() {
                    check_not_relayed(&channel, &ack)?;
                }
                let exposed = ExposedMemory::new(&channel, device, options.is_loopback);
                exposed_memory = Some(exposed.map_err(ConnectError::NoRdma)?);
                locality = channel.locality();
                ece_options = channel.pair().ece_options();
                TransportKind::Rdma
            }
        };

        let (commands, command_receiver) = mpsc::channel(CLIENT_QUEUE_MAX);
        let state = Arc::new(SharedState::new(commands, shm, exposed_memory, options.memory.clone()));
        tasks.spawn(run_reader(Arc::clone(&state), reader));
        tasks.spawn(run_writer(Arc::clone(&state), output, command_receiver, options.timeouts.stall));
        // Only a closed tracker reports that its tasks have finished.
        tasks.close();

        let inner = ConnectionInner {
            transport_kind,
            locality,
            ece_options,
            state,
            peer,
            version: ack.version,
            tasks,
        };
        Ok(Self { inner: Arc::new(inner), trace: None })
    }

    /// Returns a handle to this connection that sends `trace` before each get and put, so that the node can record its part
    /// of the trace. An invalid trace is ignored.
    #[must_use]
    pub fn with_trace(&self, trace: Option<TraceParent>) -> Self {
        let trace = trace.filter(|trace| trace.is_valid());
        Self { inner: Arc::clone(&self.inner), trace }
    }

    /// Returns the trace to send before a request. `None` if this clone has no trace, or if the frame cannot state the
    /// number of blocks.
    fn request_trace(&self, operation: TracedOperation, block_count: usize) -> Option<RequestTrace> {
        let parent = self.trace?;
        let block_count = u16::try_from(block_count).ok()?;
        if block_count == 0 {
            return None;
        }
        Some(RequestTrace { parent, operation, block_count })
    }

    /// Returns the newest frame version that both sides support. Frames from newer versions must not be sent (INV-WIRE).
    pub fn frame_version(&self) -> u16 {
        self.inner.version
    }

    /// Returns how blocks are transferred.
    pub fn transport_kind(&self) -> TransportKind {
        self.inner.transport_kind
    }

    /// Whether the node has deferred a durable put block with `Overloaded` at or after `since`, because it was out of memory.
    /// The connection hides that response and resends the block. A caller whose put has timed out uses this to distinguish a
    /// slow disk from an unresponsive node.
    pub fn has_deferred_put(&self, since: Instant) -> bool {
        self.inner.state.durable_window().deferred_at.is_some_and(|at| at >= since)
    }

    /// Returns the location of the RDMA device that transfers the blocks, if there is one.
    pub fn locality(&self) -> Locality {
        self.inner.locality
    }

    /// Returns the vendor options, such as congestion control, that the two RDMA devices negotiated through enhanced
    /// connection establishment (ECE). Zero means none.
    pub fn ece_options(&self) -> u32 {
        self.inner.ece_options
    }

    /// Whether the node's RDMA device can write into an attached GPU's ring through this connection now.
    pub fn has_gpudirect(&self) -> bool {
        let Some(exposed_memory) = &self.inner.state.exposed_memory else { return false };
        self.memory().gpus().iter().any(|gpu| exposed_memory.has_ring_of(gpu))
    }

    /// Returns the memory that the connection's blocks pass through.
    pub fn memory(&self) -> &TransferMemory {
        &self.inner.state.memory
    }

    /// Waits until the bounce buffer's pages are allocated, and returns immediately if the connection has none. Until then,
    /// blocks pass through the socket, so call this before measuring a new connection's throughput.
    pub async fn wait_for_shared_memory(&self) {
        if let Some(shm) = &self.inner.state.shm {
            shm.wait_for_pages().await;
        }
    }

    /// Waits until registered memory is free for an RDMA get's blocks, and reserves that memory in the `items` buffers. On
    /// other transports, the call returns immediately.
    ///
    /// Call this directly before [`Transport::get`] on this connection, with blocks within
    /// [`crate::BlockBuf::rdma_request_bytes_max`]. Without a reservation, the node sends a block as messages if no
    /// registered memory is free.
    ///
    /// *Cancel safety*: nothing is reserved before the future completes.
    pub async fn reserve(&self, items: &mut [GetItem]) {
        if let Some(exposed_memory) = &self.inner.state.exposed_memory {
            exposed_memory.reserve(items).await;
        }
    }

    /// Closes the connection for all its users, and returns when its tasks have exited. All open requests complete with
    /// `Disconnected`.
    pub async fn close(&self) {
        self.inner.state.end(BlockStatus::Disconnected);
        self.inner.tasks.wait().await;
    }

    /// Passes `command`, which sends a request that the session has opened, to the writer task. Returns the handle that
    /// yields the request's outcomes from `answers`, and abandons the request at `deadline`.
    ///
    /// The caller must not hold the session's lock, because a full queue closes the session.
    fn send_request(
        &self,
        request_id: u64,
        command: ClientCommand,
        answers: mpsc::Receiver<RequestOutcome>,
        deadline: Instant,
    ) -> Call {
        self.inner.state.send(command);
        let tracker = Arc::clone(&self.inner) as Arc<dyn RequestTracker>;
        Call::open(request_id, tracker, answers, deadline)
    }

    /// Sends a request that consists of one frame, as [`Self::send_request`] does.
    fn send_frame(
        &self,
        request_id: u64,
        body: Body,
        answers: mpsc::Receiver<RequestOutcome>,
        deadline: Instant,
    ) -> Call {
        let mut frame = Vec::new();
        body.encode(request_id, 0, &mut frame);
        self.send_request(request_id, ClientCommand::Frame(frame), answers, deadline)
    }
}

/// Sends the hello, and returns the node's acknowledgement if its version and its cluster are acceptable.
async fn handshake(
    reader: &mut FrameReader<impl ReadHalf>,
    output: &impl WriteHalf,
    options: &ConnectionOptions,
) -> Result<HelloAck, ConnectError> {
    let stall = options.timeouts.stall;
    let hello = Hello {
        version_min: VERSION_MIN,
        version_max: newest_version(),
        cluster_id: options.cluster.unwrap_or_default(),
    };
    let mut batch = WriteBatch::<&[u8]>::new();
    batch.push(0, &Body::Hello(hello), None);
    let written = batch.write(output, stall).await;

    // The write fails if the node has refused this client already. The read then finds the reason.
    let (_, body) = reader.read_frame(Some(stall)).await.map_err(ConnectError::Handshake)?;
    let ack = match body {
        Body::HelloAck(ack) => ack,
        Body::Goodbye(goodbye) => {
            let text = goodbye.text().to_owned();
            return Err(ConnectError::Refused { reason: goodbye.reason, text });
        }
        _ => return Err(ConnectError::Handshake(ConnectionError::Unexpected)),
    };

    written.map_err(ConnectError::Handshake)?;
    if !(VERSION_MIN..=newest_version()).contains(&ack.version) {
        return Err(ConnectError::Handshake(ConnectionError::Unexpected));
    }
    if options.cluster.is_some_and(|wanted| wanted != ack.cluster_id) {
        return Err(ConnectError::WrongCluster);
    }
    Ok(ack)
}

/// Verifies that the queue pair's remote side is the authenticated node itself, not a relay.
fn check_not_relayed(channel: &RdmaChannel, ack: &HelloAck) -> Result<(), ConnectError> {
    let own_ends = channel.pair().ends().ok_or(io::Error::from(io::ErrorKind::AddrNotAvailable))?;
    if ack.rdma_ends == Some(own_ends) {
        return Ok(());
    }
    let node_view = match ack.rdma_ends {
        Some(ends) => format!("one {ends}"),
        None => "another transport".to_owned(),
    };
    Err(ConnectError::Relayed { own_ends, node_view })
}

/// Explains the error of a handshake if the node at `address` has refused the client's certificate. That refusal arrives
/// only with the first read after the TLS handshake.
fn explain_refusal(
    error: ConnectError,
    options: &ConnectionOptions,
    address: Option<SocketAddr>,
) -> ConnectError {
    match (error, &options.tls) {
        (ConnectError::Handshake(ConnectionError::Io(error)), Some(tls)) => {
            ConnectError::Handshake(tls.explain_error(address, error).into())
        }
        (error, _) => error,
    }
}

/// Creates the channel for a request's outcomes. It can hold them all, so that the session never waits.
fn outcome_channel(outcome_count: usize) -> (mpsc::Sender<RequestOutcome>, mpsc::Receiver<RequestOutcome>) {
    // A channel cannot have a capacity of zero.
    mpsc::channel(outcome_count.max(1))
}

impl Transport for Connection {
    fn get(
        &self,
        mut items: Vec<GetItem>,
        expected: Incarnation,
        urgency: Urgency,
        deadline: Instant,
    ) -> GetStream {
        let (sink, answers) = outcome_channel(items.len());
        let now = Instant::now();
        // Over RDMA, the get names a place in registered memory for each block that the node's device is to write.
        let places = match &self.inner.state.exposed_memory {
            Some(exposed_memory) => exposed_memory.places(&mut items),
            None => Vec::new(),
        };
        let opened = self.inner.state.session().open_get(items, expected, urgency, now, deadline, sink);
        let (request_id, get) = match opened {
            Ok(opened) => opened,
            Err(refusals) => return GetStream(Call::completed(refusals)),
        };

        let mut frames = Vec::with_capacity(GET_FRAMES_BYTES);
        if let Some(trace) = self.request_trace(TracedOperation::Get, get.entries.len()) {
            Body::Trace(trace).encode(request_id, 0, &mut frames);
        }
        let body = if places.is_empty() { Body::Get(get) } else { Body::GetInto(GetInto { get, places }) };
        body.encode(request_id, 0, &mut frames);
        GetStream(self.send_request(request_id, ClientCommand::Frame(frames), answers, deadline))
    }

    fn put(&self, items: Vec<PutItem>, deadline: Instant) -> PutStream {
        let (sink, answers) = outcome_channel(items.len());
        let block_bytes_max = self.inner.peer.block_bytes_max;

        let mut session = self.inner.state.session();
        let request_id = match session.open_put(&items, block_bytes_max, Instant::now(), deadline, sink) {
            Ok(request_id) => request_id,
            Err(refusals) => return PutStream(Call::completed(refusals)),
        };
        // The session has already completed the blocks that the node cannot accept.
        let indexed_items = (0..).zip(items);
        let items_to_send: VecDeque<_> =
            indexed_items.filter(|(index, _)| session.awaits_put(request_id, *index)).collect();
        drop(session);

        let trace = self.request_trace(TracedOperation::Put, items_to_send.len());
        let job = PutJob::new(request_id, items_to_send, deadline, trace);
        PutStream(self.send_request(request_id, ClientCommand::Put(job), answers, deadline))
    }

    async fn contains(&self, keys: Vec<BlockKey>, deadline: Instant) -> Result<Vec<TierBits>, BlockStatus> {
        let (sink, answers) = outcome_channel(1);
        let (request_id, body) =
            self.inner.state.session().open_contains(keys, Instant::now(), deadline, sink)?;
        let mut call = self.send_frame(request_id, body, answers, deadline);
        match call.next().await {
            Some(RequestOutcome::Contains(tiers)) => Ok(tiers),
            Some(RequestOutcome::Failed(status)) => Err(status),
            other => unreachable!("the session answers a contains with {other:?}"),
        }
    }

    async fn remove(&self, keys: Vec<BlockKey>, deadline: Instant) -> Result<Vec<BlockStatus>, BlockStatus> {
        let (sink, answers) = outcome_channel(1);
        let (request_id, body) =
            self.inner.state.session().open_remove(keys, Instant::now(), deadline, sink)?;
        let call = self.send_frame(request_id, body, answers, deadline);
        statuses_of(call).await
    }

    async fn demote(&self, keys: Vec<BlockKey>, deadline: Instant) -> Result<Vec<BlockStatus>, BlockStatus> {
        let (sink, answers) = outcome_channel(1);
        let (request_id, body) =
            self.inner.state.session().open_demote(keys, Instant::now(), deadline, sink)?;
        let call = self.send_frame(request_id, body, answers, deadline);
        statuses_of(call).await
    }

    async fn retain(
        &self,
        keys: Vec<BlockKey>,
        retention: Retention,
        deadline: Instant,
    ) -> Result<Vec<BlockStatus>, BlockStatus> {
        let (sink, answers) = outcome_channel(1);
        let (request_id, body) =
            self.inner.state.session().open_retain(keys, retention, Instant::now(), deadline, sink)?;
        let call = self.send_frame(request_id, body, answers, deadline);
        statuses_of(call).await
    }

    fn peer(&self) -> PeerInfo {
        self.inner.peer
    }

    fn is_closed(&self) -> bool {
        self.inner.state.session().has_ended()
    }
}

/// Waits for the statuses of a `Remove`, a `Demote` or a `Retain`.
async fn statuses_of(mut call: Call) -> Result<Vec<BlockStatus>, BlockStatus> {
    match call.next().await {
        Some(RequestOutcome::Remove(statuses)) => Ok(statuses),
        Some(RequestOutcome::Failed(status)) => Err(status),
        other => unreachable!("the session answers the request with {other:?}"),
    }
}
