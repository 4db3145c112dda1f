//! The threads that do a NIC's work for a listener, and for each end of a connection.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixListener, UnixStream};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use hearth_fake_host::{FakeHost, Nic, NicActivity, Refusal, WriteFault};
use rdma_mummy_sys::{ibv_wc_status as status, rdma_cm_event_type as event};

use crate::ids::add_id;
use crate::packet::{
    ConnectionRequest, Operation, Outgoing, Packet, PacketClass, ReceiveRequest, SendRequest, Span,
};
use crate::state::{Completion, Handle, Id, Library, Listener, Phase, ReceivedMessage, Requester, Written};
use crate::{HOST, gpu, nic_at, nic_with_address};

/// How long a NIC retransmits a packet before it reports that the peer does not respond. The fabric asks for seven attempts
/// of about a quarter of a second each.
const RETRY_TIME: Duration = Duration::from_millis(1_900);
/// Pause before a message is offered again to a queue pair that had no memory for it. Like a real NIC with the fabric's
/// settings, the fake repeats this without a limit.
const RECEIVER_NOT_READY_PAUSE: Duration = Duration::from_millis(1);

/// The NICs at the two ends of a connection.
pub(crate) struct Cable {
    own_nic: &'static Nic,
    peer_host: FakeHost,
    peer_nic: Nic,
}

impl Cable {
    /// Returns the cable between the NIC of `id` and the NIC of its peer. Returns `None` if packets would not arrive: the
    /// id has no NIC or no peer, there is no route, no NIC has the peer's address, or a link is down.
    pub(crate) fn working(id: &Id) -> Option<Self> {
        let own_nic = nic_at(id.nic?);
        let target = id.peer?.ip();
        if !own_nic.has_route_to(target) {
            return None;
        }
        let cable = Self::find(own_nic, target)?;
        if cable.is_up() { Some(cable) } else { None }
    }

    /// Returns the cable to the NIC of any host that has the address `target`.
    fn find(own_nic: &'static Nic, target: IpAddr) -> Option<Self> {
        for peer_host in HOST.all_hosts() {
            let peer_nic = peer_host.description.nics.iter().find(|nic| nic.address() == Some(target));
            if let Some(peer_nic) = peer_nic.cloned() {
                return Some(Self { own_nic, peer_host, peer_nic });
            }
        }
        None
    }

    fn is_up(&self) -> bool {
        HOST.is_link_up(self.own_nic) && self.peer_host.is_link_up(&self.peer_nic)
    }

    /// Returns the time to transmit `bytes` at the rate of the slower of the two NICs.
    fn transmission_time(&self, bytes: usize) -> Duration {
        let rate_gbit_per_s = self.own_nic.rate_gbit_per_s.min(self.peer_nic.rate_gbit_per_s);
        Duration::from_nanos(8 * bytes as u64 / rate_gbit_per_s)
    }
}

/// Starts a thread that accepts connection requests to `address`, and reports them to the channel of the listening `id`.
/// Dropping the result stops the thread. Fails if the address is in use.
pub(crate) fn listen(id: Handle, address: SocketAddr) -> io::Result<Listener> {
    let socket = Arc::new(UnixListener::bind_addr(&socket_name(&HOST, address))?);
    let accepting = Arc::clone(&socket);
    let thread = thread::spawn(move || {
        for stream in accepting.incoming().map_while(Result::ok) {
            if let Some(Packet::Connect(request)) = read_packet(&stream) {
                report_request(id, stream, request);
            }
        }
    });
    Ok(Listener { socket, thread: Some(thread) })
}

/// Sends the connection request of `id` to the listener on the peer's host, and starts this end's threads. Returns the
/// sending thread's queue, or `None` if no process listens at the address. The peer's response arrives later, as an event in
/// the id's channel.
pub(crate) fn connect(id: Handle, cable: Cable, request: ConnectionRequest) -> Option<Sender<Outgoing>> {
    if cable.peer_nic.refusals.contains(&Refusal::Listeners) {
        return None;
    }
    let mut stream = UnixStream::connect_addr(&socket_name(&cable.peer_host, request.to));
    // The peer may listen at all IP addresses instead. Such a listener receives no request to a GID.
    if stream.is_err() && request.to.is_ipv4() {
        let wildcard = SocketAddr::from((Ipv4Addr::UNSPECIFIED, request.to.port()));
        stream = UnixStream::connect_addr(&socket_name(&cable.peer_host, wildcard));
    }
    let stream = stream.ok()?;
    write_packet(&stream, &Packet::Connect(request)).ok()?;
    Some(start_threads(id, stream, cable))
}

/// Handles a peer's connection request to `listener`: creates an id for this end, starts its threads, and reports the
/// request to the listener's channel. The request is dropped if the listener was destroyed, or if no working cable leads
/// back to the peer.
fn report_request(listener: Handle, stream: UnixStream, request: ConnectionRequest) {
    let mut library = Library::lock();
    let Some(listener) = library.ids.get(&listener) else { return };
    let id = Id {
        channel: listener.channel,
        phase: Phase::Requested,
        nic: nic_with_address(request.to.ip()),
        local: Some(request.to),
        peer: Some(request.from),
        class: request.class,
        remote_ece: request.ece,
        removal_count: listener.removal_count,
        ..Id::default()
    };
    let Some(cable) = Cable::working(&id) else { return };

    let handle = add_id(&mut library, id);
    let outgoing = start_threads(handle, stream, cable);
    library.id(handle).outgoing = Some(outgoing);
    library.report(handle, event::RDMA_CM_EVENT_CONNECT_REQUEST, 0, request.private_data);
}

/// Returns the name of the Unix socket on which `host` listens at `address`. The name depends on the fabric's directory,
/// because all tests on this machine share the abstract socket namespace.
fn socket_name(host: &FakeHost, address: SocketAddr) -> net::SocketAddr {
    let mut hasher = DefaultHasher::new();
    (host.fabric_folder(), host.name(), address).hash(&mut hasher);
    let name = format!("hearth-fake-verbs-{:x}", hasher.finish());
    net::SocketAddr::from_abstract_name(name).expect("the name is short")
}

/// Starts an id's sending and receiving threads, and returns the sending thread's queue.
fn start_threads(id: Handle, stream: UnixStream, cable: Cable) -> Sender<Outgoing> {
    let (outgoing, queue) = mpsc::channel();
    let end = Arc::new(ConnectionEnd { id, stream, cable });
    let receiving = Arc::clone(&end);
    thread::spawn(move || end.send_all(&queue));
    thread::spawn(move || receiving.receive_all());
    outgoing
}

/// The state that the two threads of an id share.
struct ConnectionEnd {
    id: Handle,
    stream: UnixStream,
    cable: Cable,
}

impl ConnectionEnd {
    /// Runs the sending thread: sends the packets and work requests in `queue` in their order. When the queue's sender is
    /// dropped or the socket fails, closes the socket, which ends the connection.
    fn send_all(&self, queue: &Receiver<Outgoing>) {
        for outgoing in queue {
            let packet = match outgoing {
                Outgoing::Packet(packet) => Some(packet),
                Outgoing::Request(request) => self.packet_of(request),
            };
            let Some(packet) = packet else { continue };
            let Ok(()) = write_packet(&self.stream, &packet) else { break };
        }
        // An error is ignored, because the peer may have closed the socket already.
        let _ = self.stream.shutdown(Shutdown::Both);
    }

    /// Reads the local memory of a work request and returns its packet, after sleeping for the time of its transmission.
    ///
    /// Returns `None` if the queue pair has failed. The call itself fails the queue pair, and returns `None`, if the
    /// cable stays cut for [`RETRY_TIME`] or if the local memory is not registered.
    fn packet_of(&self, request: SendRequest) -> Option<Packet> {
        Library::lock().working_pair(self.id)?;
        if !self.cable.is_up() {
            thread::sleep(RETRY_TIME);
            if !self.cable.is_up() {
                Library::lock().fail_pair(self.id, status::IBV_WC_RETRY_EXC_ERR);
                return None;
            }
        }
        thread::sleep(self.cable.transmission_time(request.local.len as usize));

        let mut library = Library::lock();
        let Some(bytes) = library.read(self.id, request.local, Requester::Local) else {
            library.fail_pair(self.id, status::IBV_WC_LOC_PROT_ERR);
            return None;
        };
        let packet = match request.operation {
            Operation::Send { immediate } => Packet::Send { immediate, bytes },
            Operation::Write(target) => {
                HOST.record(self.cable.own_nic, NicActivity::Sent { bytes: bytes.len() as u64 });
                Packet::Write { target, bytes }
            }
            Operation::Read(source) => Packet::Read { source },
        };
        Some(packet)
    }

    /// Handles the packets of the peer until the connection ends.
    fn receive_all(&self) {
        while let Some(packet) = read_packet(&self.stream) {
            match packet {
                Packet::Connect(_) => panic!("a connection is requested twice"),
                Packet::Accept(private_data, ece) => self.report_response(private_data, ece),
                Packet::Ready => self.establish(),
                Packet::Reject(private_data) => return self.close(private_data),
                Packet::Send { immediate, bytes } => {
                    self.acknowledge(self.receive_message(immediate, &bytes));
                }
                Packet::Write { target, bytes } => self.acknowledge(self.serve_write(target, bytes)),
                Packet::Read { source } => self.acknowledge(self.serve_read(source)),
                Packet::Acknowledge { status, bytes } => self.complete_request(status, &bytes),
            }
        }
        // A real NIC learns of the end of a connection from a packet, so nothing is reported while the cable is cut.
        if self.cable.is_up() {
            self.close(Vec::new());
        }
    }

    /// Reports the peer's acceptance with its `private_data`, to the end that has requested the connection.
    fn report_response(&self, private_data: Vec<u8>, ece: Option<u32>) {
        let mut library = Library::lock();
        let Some(id) = library.ids.get_mut(&self.id) else { return };
        id.phase = Phase::Responded;
        id.remote_ece = ece;
        library.report(self.id, event::RDMA_CM_EVENT_CONNECT_RESPONSE, 0, private_data);
    }

    /// Marks the accepting id as connected, and reports an `ESTABLISHED` event.
    fn establish(&self) {
        let mut library = Library::lock();
        let Some(id) = library.ids.get_mut(&self.id) else { return };
        id.phase = Phase::Connected;
        let PacketClass { traffic_class, service_level } = id.class;
        library.record(self.id, NicActivity::Connected { traffic_class, service_level });
        library.report(self.id, event::RDMA_CM_EVENT_ESTABLISHED, 0, Vec::new());
    }

    /// Marks the id as closed, and reports that to its channel: as `DISCONNECTED` if the connection was established, and
    /// otherwise as `REJECTED` with the peer's `private_data`.
    fn close(&self, private_data: Vec<u8>) {
        let mut library = Library::lock();
        let Some(id) = library.ids.get_mut(&self.id) else { return };
        let kind = match id.phase {
            Phase::Connected => event::RDMA_CM_EVENT_DISCONNECTED,
            _ => event::RDMA_CM_EVENT_REJECTED,
        };
        id.phase = Phase::Closed;
        library.report(self.id, kind, 0, private_data);
    }

    /// Sends the acknowledgement for a peer's work request. `result` has the bytes of a read, or the status with which the
    /// peer's request fails. An error also moves this end's queue pair to the error state.
    fn acknowledge(&self, result: Result<Vec<u8>, status::Type>) {
        let mut library = Library::lock();
        let packet = match result {
            Ok(bytes) => Packet::Acknowledge { status: status::IBV_WC_SUCCESS, bytes },
            // A failed queue pair does not respond, so the peer exhausts its retries.
            Err(_) if library.working_pair(self.id).is_none() => {
                Packet::Acknowledge { status: status::IBV_WC_RETRY_EXC_ERR, bytes: Vec::new() }
            }
            Err(status) => {
                library.fail_pair(self.id, status::IBV_WC_WR_FLUSH_ERR);
                Packet::Acknowledge { status, bytes: Vec::new() }
            }
        };
        if let Some(outgoing) = library.ids.get(&self.id).and_then(|id| id.outgoing.as_ref()) {
            // This fails only if the connection has ended, and the packet is then lost.
            let _ = outgoing.send(Outgoing::Packet(packet));
        }
    }

    /// Delivers a message of the peer: writes it to the memory of the oldest work request in the receive queue, and
    /// completes that request. Blocks while the receive queue is empty. The result is that for [`Self::acknowledge`], and
    /// has no bytes.
    fn receive_message(&self, immediate: u32, bytes: &[u8]) -> Result<Vec<u8>, status::Type> {
        loop {
            let mut library = Library::lock();
            let pair = library.working_pair(self.id).ok_or(status::IBV_WC_RETRY_EXC_ERR)?;
            let queue = pair.receive_queue;
            let Some(&ReceiveRequest { request_id, target }) = pair.receives.front() else {
                drop(library);
                thread::sleep(RECEIVER_NOT_READY_PAUSE);
                continue;
            };

            library.write(self.id, target, Requester::Local, bytes).ok_or(status::IBV_WC_REM_OP_ERR)?;
            library.working_pair(self.id).expect("the lock was held").receives.pop_front();
            let message = Some(ReceivedMessage { len: bytes.len() as u32, immediate });
            library.complete(queue, Completion { request_id, status: status::IBV_WC_SUCCESS, message });
            return Ok(Vec::new());
        }
    }

    /// Executes an RDMA write of the peer to the memory `target`. If a test has set a write fault for this host, the
    /// bytes may be corrupted or refused. The result is that for [`Self::acknowledge`], and has no bytes.
    fn serve_write(&self, target: Span, mut bytes: Vec<u8>) -> Result<Vec<u8>, status::Type> {
        if let Some(fault) = HOST.write_fault() {
            let is_affected =
                fault == WriteFault::CorruptsAllMemory || gpu::owner_of(target.address).is_some();
            if is_affected {
                match fault {
                    WriteFault::CorruptsAllMemory | WriteFault::CorruptsGpuMemory => bytes[0] ^= 1,
                    WriteFault::RefusesGpuMemory => return Err(status::IBV_WC_REM_ACCESS_ERR),
                }
            }
        }

        let written = Library::lock().write(self.id, target, Requester::Peer, &bytes);
        let Written { is_gpu } = written.ok_or(status::IBV_WC_REM_ACCESS_ERR)?;

        let written_bytes = bytes.len() as u64;
        if is_gpu && let Some(rate_kb_per_s) = self.cable.own_nic.gpu_rate_kb_per_s {
            thread::sleep(Duration::from_millis(written_bytes / rate_kb_per_s));
        }
        HOST.record(self.cable.own_nic, NicActivity::Received { bytes: written_bytes, is_gpu });
        Ok(Vec::new())
    }

    /// Executes an RDMA read of the peer, and returns the bytes for the acknowledgement.
    fn serve_read(&self, source: Span) -> Result<Vec<u8>, status::Type> {
        let bytes =
            Library::lock().read(self.id, source, Requester::Peer).ok_or(status::IBV_WC_REM_ACCESS_ERR)?;
        HOST.record(self.cable.own_nic, NicActivity::Sent { bytes: bytes.len() as u64 });
        Ok(bytes)
    }

    /// Completes the oldest work request of the send queue, which the peer has acknowledged with `status`. For an RDMA
    /// read, first writes the returned `bytes` to the request's local memory. An error status, or a failure of that
    /// write, fails the queue pair.
    fn complete_request(&self, status: status::Type, bytes: &[u8]) {
        let mut library = Library::lock();
        let Some(pair) = library.working_pair(self.id) else { return };
        let queue = pair.send_queue;
        let request = *pair.sends.front().expect("an acknowledgement answers a request");
        if status != status::IBV_WC_SUCCESS {
            return library.fail_pair(self.id, status);
        }

        if matches!(request.operation, Operation::Read(_)) {
            let written = library.write(self.id, request.local, Requester::Local, bytes);
            let Some(Written { is_gpu }) = written else {
                return library.fail_pair(self.id, status::IBV_WC_LOC_PROT_ERR);
            };
            library.record(self.id, NicActivity::Received { bytes: bytes.len() as u64, is_gpu });
        }
        library.working_pair(self.id).expect("the lock was held").sends.pop_front();
        library.complete(queue, Completion { request_id: request.request_id, status, message: None });
    }
}

/// Writes a packet, preceded by its length.
fn write_packet(mut stream: &UnixStream, packet: &Packet) -> io::Result<()> {
    let bytes = postcard::to_stdvec(packet).expect("a packet can be encoded");
    stream.write_all(&bytes.len().to_ne_bytes())?;
    stream.write_all(&bytes)
}

/// Reads the next packet; `None` at the end of the connection.
fn read_packet(mut stream: &UnixStream) -> Option<Packet> {
    let mut len = [0; size_of::<usize>()];
    stream.read_exact(&mut len).ok()?;
    let mut bytes = vec![0; usize::from_ne_bytes(len)];
    stream.read_exact(&mut bytes).ok()?;
    Some(postcard::from_bytes(&bytes).expect("the peer is this library"))
}
