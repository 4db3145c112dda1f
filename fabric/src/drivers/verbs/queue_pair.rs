//! A reliable RDMA connection endpoint: work requests for the device, and their completions.

use std::any::Any;
use std::collections::HashMap;
use std::mem::zeroed;
use std::ptr::{NonNull, null_mut};
use std::sync::{Arc, OnceLock, Weak};

use hearth_proto::frame::{RdmaEnds, RemoteMemory};
use parking_lot::Mutex;
use rdma_mummy_sys as sys;
use sys::{
    ibv_access_flags as access_flags, ibv_qp_attr_mask as attribute_mask, ibv_qp_state as qp_state,
    ibv_send_flags as flags, ibv_wc_flags as wc_flags, ibv_wc_status as wc_status, ibv_wr_opcode as opcode,
};

use super::completions::CompletionQueue;
use super::ece::Negotiation;
use super::events::CmId;
use super::memory::{Access, MemoryRegion, ProtectionDomain};
use super::message::Message;
use super::{VerbsError, check_code, check_errno, check_pointer};

/// The flags with which a peer may read and write.
const PEER_ACCESS: u32 = access_flags::IBV_ACCESS_REMOTE_READ.0 | access_flags::IBV_ACCESS_REMOTE_WRITE.0;

/// Why the device did not complete a work request. The connection is unusable afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WorkError {
    /// The peer does not respond.
    #[error("the peer does not respond")]
    NoResponse,
    /// The peer does not permit access to that memory.
    #[error("the peer does not allow access to its memory")]
    NoAccess,
    /// The connection had already closed.
    #[error("the connection had ended")]
    Flushed,
    /// Any other error, by its number in `ibv_wc_status`.
    #[error("the device failed with status {0}")]
    Other(u32),
}

/// A transfer to or from the peer's memory.
pub(crate) struct Transfer {
    /// A region that was registered for this transfer alone. It is the first field, so that it is dropped before the memory.
    region: Option<MemoryRegion>,
    /// Takes the result. It owns the memory of the transfer.
    on_done: Box<dyn FnOnce(Result<(), WorkError>) + Send>,
}

impl Transfer {
    /// Completes a transfer that the device has finished: deregisters the memory if it was registered for this transfer
    /// alone, and then passes `result` to the callback.
    pub(crate) fn end(self, result: Result<(), WorkError>) {
        drop(self.region);
        (self.on_done)(result);
    }
}

/// Work for the device, with the memory that it uses.
pub(crate) enum WorkRequest {
    /// Receive a message.
    Receive(Message),
    /// Send a message.
    Send(Message),
    /// Send a number without a message.
    Signal,
    /// Read or write the peer's memory.
    Transfer(Transfer),
}

/// Whether the driver accepted a transfer. If it did not, the connection is unusable.
#[must_use]
pub(crate) struct PostOutcome(Result<(), VerbsError>);

impl PostOutcome {
    pub(crate) fn is_refused(&self) -> bool {
        self.0.is_err()
    }
}

/// A work request's completion.
pub(crate) struct WorkCompletion {
    /// The work request.
    pub(crate) work: WorkRequest,
    /// The number that came with a received message, or why the request failed.
    pub(crate) result: Result<u32, WorkError>,
}

/// Work requests that the device has, by their ids.
#[derive(Default)]
struct PostedRequests {
    next_id: u64,
    by_id: HashMap<u64, WorkRequest>,
}

/// Limits for the work requests of a queue pair.
#[derive(Clone, Copy)]
pub(crate) struct QueueDepths {
    /// Messages to receive.
    pub(crate) receive: usize,
    /// Everything else.
    pub(crate) send: usize,
}

/// Whether a queue pair is on the connecting or the accepting side.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionEnd {
    /// The connecting side, whose domain has memory for peers. The connection manager would open a queue pair to its peer
    /// before the peer is authenticated, so this side performs the queue pair's state transitions itself.
    Connecting,
    /// The accepting side, whose domain has no memory for peers. The connection manager owns its queue pair.
    Accepting,
}

/// A connection endpoint. Dropping it destroys the queue pair first, and then the fields in this order, so that posted
/// requests' memory and withheld memory outlive the queue pair.
pub(crate) struct QueuePair {
    raw: NonNull<sys::ibv_qp>,
    end: ConnectionEnd,
    ece_options: OnceLock<u32>,
    posted: Mutex<PostedRequests>,
    withheld: Arc<Mutex<Vec<Box<dyn Any + Send>>>>,
    completions: CompletionQueue,
    domain: Arc<ProtectionDomain>,
    id: Arc<CmId>,
}

// SAFETY: the verbs may be called in any thread.
unsafe impl Send for QueuePair {}
// SAFETY: the verbs may be called in several threads at a time.
unsafe impl Sync for QueuePair {}

/// Keeps memory that a peer may still write to until the queue pair was destroyed, after which no write arrives.
#[derive(Clone, Default)]
pub(crate) struct WithheldMemory(Weak<Mutex<Vec<Box<dyn Any + Send>>>>);

impl WithheldMemory {
    /// Keeps `memory` from being reused until the queue pair is destroyed. If the queue pair no longer exists, the memory is
    /// dropped immediately.
    pub(crate) fn push(&self, memory: impl Any + Send) {
        if let Some(withheld) = self.0.upgrade() {
            withheld.lock().push(Box::new(memory));
        }
    }
}

impl Drop for QueuePair {
    fn drop(&mut self) {
        match self.end {
            ConnectionEnd::Connecting => {
                // SAFETY: `ibv_destroy_qp` needs a queue pair. It was created by `new`, and is destroyed only here.
                unsafe { sys::ibv_destroy_qp(self.raw()) };
            }
            ConnectionEnd::Accepting => {
                // SAFETY: `rdma_destroy_qp` needs an id with a queue pair. It was created by `new`, and is destroyed only
                // here.
                unsafe { sys::rdma_destroy_qp(self.id.raw.as_ptr()) };
            }
        }
    }
}

impl QueuePair {
    /// Creates a reliable-connection queue pair for `id`, with one completion queue for both directions. It is not
    /// connected yet. `domain` must belong to the device of `id`.
    pub(crate) fn new(
        id: Arc<CmId>,
        domain: Arc<ProtectionDomain>,
        depths: QueueDepths,
        end: ConnectionEnd,
    ) -> Result<Self, VerbsError> {
        let completions = CompletionQueue::new(&domain, depths.receive + depths.send)?;
        // SAFETY: `zeroed` needs a type for which all zeros are valid. This structure consists of numbers and pointers.
        let mut wanted: sys::ibv_qp_init_attr = unsafe { zeroed() };
        wanted.send_cq = completions.raw();
        wanted.recv_cq = completions.raw();
        wanted.qp_type = sys::ibv_qp_type::IBV_QPT_RC;
        wanted.cap.max_send_wr = depths.send as u32;
        wanted.cap.max_recv_wr = depths.receive as u32;
        // Each work request refers to at most one range of memory.
        wanted.cap.max_send_sge = 1;
        wanted.cap.max_recv_sge = 1;
        let raw = match end {
            ConnectionEnd::Connecting => {
                // SAFETY: `ibv_create_qp` needs a domain and completion queues of one device. All of them outlive the
                // queue pair.
                check_pointer("ibv_create_qp", unsafe { sys::ibv_create_qp(domain.raw(), &raw mut wanted) })?
            }
            ConnectionEnd::Accepting => {
                // SAFETY: `rdma_create_qp` needs a domain and completion queues of the id's device. All of them outlive
                // the queue pair.
                let answer = unsafe { sys::rdma_create_qp(id.raw.as_ptr(), domain.raw(), &raw mut wanted) };
                check_errno("rdma_create_qp", answer)?;
                // SAFETY: `as_ref` needs a valid pointer. The id exists.
                check_pointer("rdma_create_qp", unsafe { id.raw.as_ref() }.qp)?
            }
        };

        let pair = Self {
            raw,
            end,
            ece_options: OnceLock::new(),
            posted: Mutex::default(),
            withheld: Arc::default(),
            completions,
            domain,
            id,
        };
        if end == ConnectionEnd::Connecting {
            // A queue pair accepts buffers for messages only from this state on.
            pair.enter_state(qp_state::IBV_QPS_INIT)?;
        }
        Ok(pair)
    }

    /// Returns the list of memory that is kept until this queue pair was destroyed.
    pub(crate) fn withheld_memory(&self) -> WithheldMemory {
        WithheldMemory(Arc::downgrade(&self.withheld))
    }

    pub(crate) fn id(&self) -> &CmId {
        &self.id
    }

    pub(crate) fn domain(&self) -> &Arc<ProtectionDomain> {
        &self.domain
    }

    /// Returns both endpoint addresses; `None` before the connection manager knows them.
    pub(crate) fn ends(&self) -> Option<RdmaEnds> {
        let mut local = self.id.local_address()?;
        let mut peer = self.id.peer_address()?;
        if let Some([local_gid, peer_gid]) = self.id.route_gids() {
            local.set_ip(local_gid);
            peer.set_ip(peer_gid);
        }
        match self.end {
            ConnectionEnd::Connecting => Some(RdmaEnds::new(local.ip(), peer)),
            ConnectionEnd::Accepting => Some(RdmaEnds::new(peer.ip(), local)),
        }
    }

    /// Requests the connection from the peer. An event reports the response.
    pub(crate) fn connect(&self, private_data: &[u8]) -> Result<(), VerbsError> {
        // SAFETY: `as_ref` needs a valid pointer. The queue pair exists as long as `self`.
        let number = unsafe { self.raw.as_ref() }.qp_num;
        self.ece().offer();
        self.id.connect(number, private_data)
    }

    /// Completes the connection after the peer's response. Both sides can then send messages, but the peer can access no
    /// memory.
    ///
    /// *Source*: rdma_init_qp_attr(3), rdma_establish(3).
    pub(crate) fn establish(&self) -> Result<(), VerbsError> {
        let has_ece = self.ece().adopt();
        // The first state is entered again, because the response may have changed its attributes.
        for state in [qp_state::IBV_QPS_INIT, qp_state::IBV_QPS_RTR, qp_state::IBV_QPS_RTS] {
            self.enter_state(state)?;
        }
        if has_ece && let Some(chosen) = self.ece().query() {
            self.ece_options.get_or_init(|| chosen.options);
        }
        self.id.establish()
    }

    fn ece(&self) -> Negotiation<'_> {
        Negotiation { id: &self.id, pair: &self.raw }
    }

    /// Returns the vendor's options that [`Self::establish`] has agreed on with the peer; zero for none.
    pub(crate) fn ece_options(&self) -> u32 {
        self.ece_options.get().copied().unwrap_or(0)
    }

    /// Verifies that the driver has closed this queue pair to the peer's reads and writes. `irdma` and older `bnxt_re`
    /// versions ignore that request, but report the flags that are in force.
    ///
    /// *Source*: `irdma_get_ib_acc_flags` and `bnxt_re_modify_qp` in the kernel's drivers/infiniband/hw.
    pub(crate) fn verify_closed_to_peer(&self) -> Result<(), VerbsError> {
        let mut attributes = attributes_of(qp_state::IBV_QPS_RESET);
        // SAFETY: `zeroed` needs a type for which all zeros are valid. This structure consists of numbers and pointers.
        let mut initial: sys::ibv_qp_init_attr = unsafe { zeroed() };
        let mask = attribute_mask::IBV_QP_ACCESS_FLAGS.0.cast_signed();
        // SAFETY: `ibv_query_qp` needs an existing queue pair, and writes to both structures before it returns.
        let answer = unsafe { sys::ibv_query_qp(self.raw(), &raw mut attributes, mask, &raw mut initial) };
        check_code("ibv_query_qp", answer)?;
        if attributes.qp_access_flags & PEER_ACCESS != 0 {
            return Err(VerbsError::OpenToPeers { device: self.domain.device_name() });
        }
        Ok(())
    }

    /// Lets an established connection's peer read and write the domain memory that is registered for peers.
    pub(crate) fn allow_peer_access(&self) -> Result<(), VerbsError> {
        let mut attributes = attributes_of(qp_state::IBV_QPS_RTS);
        attributes.qp_access_flags = PEER_ACCESS;
        let mask = attribute_mask::IBV_QP_STATE | attribute_mask::IBV_QP_ACCESS_FLAGS;
        self.modify(attributes, mask.0.cast_signed())
    }

    /// Moves the queue pair to `state` with the attributes of the connection manager, but without access for the peer.
    fn enter_state(&self, state: qp_state::Type) -> Result<(), VerbsError> {
        let mut attributes = attributes_of(state);
        let mut mask = 0;
        // SAFETY: `rdma_init_qp_attr` needs an existing id, and writes to the attributes and to the mask.
        let answer =
            unsafe { sys::rdma_init_qp_attr(self.id.raw.as_ptr(), &raw mut attributes, &raw mut mask) };
        check_errno("rdma_init_qp_attr", answer)?;
        attributes.qp_access_flags = 0;
        self.modify(attributes, mask)
    }

    /// Sets those of the `attributes` that `mask` selects.
    fn modify(&self, mut attributes: sys::ibv_qp_attr, mask: libc::c_int) -> Result<(), VerbsError> {
        // SAFETY: `ibv_modify_qp` needs an existing queue pair, and reads the attributes before it returns.
        check_code("ibv_modify_qp", unsafe { sys::ibv_modify_qp(self.raw(), &raw mut attributes, mask) })
    }

    /// Accepts the connection that the peer requested. An event reports when it is established.
    pub(crate) fn accept(&self, private_data: &[u8]) -> Result<(), VerbsError> {
        self.id.accept(private_data)
    }

    /// Closes the connection. Work requests still pending on the device complete with [`WorkError::Flushed`].
    pub(crate) fn disconnect(&self) {
        if self.end == ConnectionEnd::Connecting {
            // The call fails only if the device was removed, which then accesses no memory either.
            let _is_removed = self
                .modify(attributes_of(qp_state::IBV_QPS_ERR), attribute_mask::IBV_QP_STATE.0.cast_signed());
        }
        self.id.disconnect();
    }

    /// Whether the device has work requests other than receives.
    pub(crate) fn is_sending(&self) -> bool {
        self.posted.lock().by_id.values().any(|work| !matches!(work, WorkRequest::Receive(_)))
    }

    /// Posts a work request, and keeps `work` with its memory until the device reports the completion. The closure `post`
    /// passes the request to the driver, with the request id that it receives. If the driver refuses the request, `work`
    /// is dropped.
    fn post(
        &self,
        work: WorkRequest,
        post: impl FnOnce(u64) -> Result<(), VerbsError>,
    ) -> Result<(), VerbsError> {
        // The work is recorded first, because another thread may take its completion before `post` has returned.
        let mut posted = self.posted.lock();
        let request_id = posted.next_id;
        posted.next_id += 1;
        posted.by_id.insert(request_id, work);
        drop(posted);

        let result = post(request_id);
        if result.is_err() {
            // A refused request gets no completion.
            let refused_work = self.posted.lock().by_id.remove(&request_id);
            // Dropping it may deregister memory, which is too slow to do under the lock that completions need.
            drop(refused_work);
        }
        result
    }

    /// Gives `message` to the device as the buffer for an incoming message, without waiting. A completion returns the
    /// buffer when a message has arrived in it.
    pub(crate) fn post_receive(&self, message: Message) -> Result<(), VerbsError> {
        let mut local = local_memory(message.start(), message.capacity(), message.local_key());
        self.post(WorkRequest::Receive(message), |request_id| {
            let mut request =
                sys::ibv_recv_wr { wr_id: request_id, next: null_mut(), sg_list: &raw mut local, num_sge: 1 };
            let mut refused_request = null_mut();
            // SAFETY: `ibv_post_recv` needs an existing queue pair and memory that is valid until the completion.
            // `posted` keeps the message until then. The request itself is read before the call returns.
            let answer =
                unsafe { sys::ibv_post_recv(self.raw(), &raw mut request, &raw mut refused_request) };
            check_code("ibv_post_recv", answer)
        })
    }

    /// Starts sending `message` together with the 32-bit number `immediate`, which the peer finds in its completion. A local
    /// completion returns the message for reuse.
    pub(crate) fn send(&self, message: Message, immediate: u32) -> Result<(), VerbsError> {
        let local = local_memory(message.start(), message.as_slice().len(), message.local_key());
        self.post_send(WorkRequest::Send(message), Some(local), SendOperation::Send { immediate })
    }

    /// Starts to send an empty message that carries only the number `immediate`. It still uses one of the peer's receive
    /// buffers.
    pub(crate) fn signal(&self, immediate: u32) -> Result<(), VerbsError> {
        self.post_send(WorkRequest::Signal, None, SendOperation::Send { immediate })
    }

    /// Starts to write `payload` to the peer's memory. Messages that are sent later arrive after the payload. `on_done`
    /// receives the payload when the device has finished with it.
    ///
    /// *Errors*: returns the payload if the device cannot register its memory.
    pub(crate) fn write<P: AsRef<[u8]> + Send + 'static>(
        &self,
        payload: P,
        remote: RemoteMemory,
        on_done: impl FnOnce(P) + Send + 'static,
    ) -> Result<PostOutcome, P> {
        // The box keeps the bytes at their address while the payload is moved.
        let payload = Box::new(payload);
        let memory = NonNull::from((*payload).as_ref());
        // SAFETY: `register_memory` needs valid memory that does not change during the transfer. The payload stays in
        // its box until the region was dropped.
        let registered = unsafe { self.register_memory(memory, Access::Read) };
        let Ok(LocalAccess { key, region }) = registered else { return Err(*payload) };

        let local = local_memory(memory.cast(), memory.len(), key);
        let transfer = Transfer { region, on_done: Box::new(move |_| on_done(*payload)) };
        let posted =
            self.post_send(WorkRequest::Transfer(transfer), Some(local), SendOperation::Write(remote));
        Ok(PostOutcome(posted))
    }

    /// Starts filling `slot` from the peer's memory. `on_done` receives the slot and the result when the read completes.
    ///
    /// *Errors*: returns the slot if the device cannot register its memory.
    pub(crate) fn read<S: AsMut<[u8]> + Send + 'static>(
        &self,
        slot: S,
        remote: RemoteMemory,
        on_done: impl FnOnce(S, Result<(), WorkError>) + Send + 'static,
    ) -> Result<PostOutcome, S> {
        // The box keeps the bytes at their address while the slot is moved.
        let mut slot = Box::new(slot);
        let memory = NonNull::from((*slot).as_mut());
        // SAFETY: `register_memory` needs valid memory that nothing else accesses during the transfer. The slot stays
        // in its box until the region was dropped.
        let registered = unsafe { self.register_memory(memory, Access::Write) };
        let Ok(LocalAccess { key, region }) = registered else { return Err(*slot) };

        let local = local_memory(memory.cast(), memory.len(), key);
        let transfer = Transfer { region, on_done: Box::new(move |result| on_done(*slot, result)) };
        let posted =
            self.post_send(WorkRequest::Transfer(transfer), Some(local), SendOperation::Read(remote));
        Ok(PostOutcome(posted))
    }

    /// Makes the memory of one transfer accessible to the device, and returns the key for it. Memory in the arena has a
    /// key already. Any other memory is registered now, and stays registered until the returned region is dropped.
    ///
    /// # Safety
    /// As for [`MemoryRegion::register`], until the transfer has completed.
    unsafe fn register_memory(
        &self,
        memory: NonNull<[u8]>,
        access: Access,
    ) -> Result<LocalAccess, VerbsError> {
        if let Some(key) = self.domain.arena_key(memory) {
            return Ok(LocalAccess { key, region: None });
        }
        // SAFETY: the caller guarantees the conditions of `register`.
        let region = unsafe { MemoryRegion::register(&self.domain, memory, access) }?;
        Ok(LocalAccess { key: region.local_key(), region: Some(region) })
    }

    /// Starts a send, a write or a read, without waiting for it. `work` is kept until the completion. `local` describes
    /// the memory of `work` for the device, and is `None` for a message without bytes.
    fn post_send(
        &self,
        work: WorkRequest,
        mut local: Option<sys::ibv_sge>,
        operation: SendOperation,
    ) -> Result<(), VerbsError> {
        // SAFETY: `zeroed` needs a type for which all zeros are valid. This structure consists of numbers and pointers.
        let mut request: sys::ibv_send_wr = unsafe { zeroed() };
        // Every request must produce a completion, because only the completion releases its memory.
        request.send_flags = flags::IBV_SEND_SIGNALED.0;
        if let Some(local) = &mut local {
            request.sg_list = local;
            request.num_sge = 1;
        }
        match operation {
            SendOperation::Send { immediate } => {
                request.opcode = opcode::IBV_WR_SEND_WITH_IMM;
                request.imm_data_invalidated_rkey_union.imm_data = immediate.to_be();
            }
            SendOperation::Write(remote) => {
                request.opcode = opcode::IBV_WR_RDMA_WRITE;
                request.wr.rdma = sys::rdma_t { remote_addr: remote.address, rkey: remote.key };
            }
            SendOperation::Read(remote) => {
                request.opcode = opcode::IBV_WR_RDMA_READ;
                request.wr.rdma = sys::rdma_t { remote_addr: remote.address, rkey: remote.key };
            }
        }

        self.post(work, |request_id| {
            request.wr_id = request_id;
            let mut refused_request = null_mut();
            // SAFETY: `ibv_post_send` needs an existing queue pair and memory that is valid until the completion.
            // `posted` keeps the memory until then. The request itself is read before the call returns.
            let answer =
                unsafe { sys::ibv_post_send(self.raw(), &raw mut request, &raw mut refused_request) };
            check_code("ibv_post_send", answer)
        })
    }

    fn raw(&self) -> *mut sys::ibv_qp {
        self.raw.as_ptr()
    }

    /// Appends all available completions to `into`, and returns their number. Also requests a notification for the next
    /// completion, which wakes [`QueuePair::wait`].
    pub(crate) fn poll_completions(&self, into: &mut Vec<WorkCompletion>) -> Result<usize, VerbsError> {
        // The notification is requested first, so that a completion right after the poll is not missed.
        self.completions.request_notification()?;
        self.completions.poll(|completion| {
            let Some(mut work) = self.posted.lock().by_id.remove(&completion.wr_id) else { return };
            if let WorkRequest::Receive(message) = &mut work {
                message.set_len(completion.byte_len as usize);
            }
            into.push(WorkCompletion { work, result: completion_result(completion) });
        })
    }

    /// Waits until there may be completions, after [`QueuePair::poll_completions`] found none.
    pub(crate) async fn wait(&self) -> Result<(), VerbsError> {
        self.completions.wait().await
    }
}

/// The key with which the local device accesses the memory of one transfer.
struct LocalAccess {
    key: u32,
    /// The region that has the key; `None` for memory in the arena.
    region: Option<MemoryRegion>,
}

/// What a request of the send queue does with its local memory.
enum SendOperation {
    /// Sends it as a message, with a number.
    Send { immediate: u32 },
    /// Writes it to the peer's memory.
    Write(RemoteMemory),
    /// Fills it from the peer's memory.
    Read(RemoteMemory),
}

/// Returns attributes of a queue pair in which only the state is set.
fn attributes_of(state: qp_state::Type) -> sys::ibv_qp_attr {
    // SAFETY: `zeroed` needs a type for which all zeros are valid. This structure consists of numbers.
    let mut attributes: sys::ibv_qp_attr = unsafe { zeroed() };
    attributes.qp_state = state;
    attributes
}

/// Describes `len` bytes of registered memory for a work request.
fn local_memory(start: NonNull<u8>, len: usize, key: u32) -> sys::ibv_sge {
    let length = u32::try_from(len).expect("a payload is at most BLOCK_BYTES_MAX");
    sys::ibv_sge { addr: start.as_ptr() as u64, length, lkey: key }
}

/// Returns the number that came with a message, zero for other successful work, or the error.
fn completion_result(completion: &sys::ibv_wc) -> Result<u32, WorkError> {
    match completion.status {
        wc_status::IBV_WC_SUCCESS if completion.wc_flags & wc_flags::IBV_WC_WITH_IMM.0 != 0 => {
            // SAFETY: reading a union needs the member that was written. The flag states that it is this one.
            Ok(u32::from_be(unsafe { completion.imm_data_invalidated_rkey_union.imm_data }))
        }
        wc_status::IBV_WC_SUCCESS => Ok(0),
        wc_status::IBV_WC_WR_FLUSH_ERR => Err(WorkError::Flushed),
        wc_status::IBV_WC_RETRY_EXC_ERR | wc_status::IBV_WC_RNR_RETRY_EXC_ERR => Err(WorkError::NoResponse),
        wc_status::IBV_WC_REM_ACCESS_ERR => Err(WorkError::NoAccess),
        status => Err(WorkError::Other(status)),
    }
}
