//! The library's objects in this process, behind one lock. A NIC accesses memory only while it holds the lock, so that no
//! access happens after a region or a queue pair is destroyed.

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::net::UnixListener;
use std::ptr;
use std::sync::mpsc::Sender;
use std::sync::{Arc, LazyLock};
use std::thread::JoinHandle;

use hearth_fake_host::{NicActivity, Refusal};
use parking_lot::{Mutex, MutexGuard};
use rdma_mummy_sys as sys;
use sys::ibv_wc_status as status;

use crate::packet::{Outgoing, PacketClass, ReceiveRequest, SendRequest, Span};
use crate::{HOST, gpu, nic_at};

/// Identifies an object of the library. It is the address of the C structure that the library has returned for the
/// object.
pub(crate) type Handle = usize;

static LIBRARY: LazyLock<Mutex<Library>> = LazyLock::new(Mutex::default);

#[derive(Default)]
pub(crate) struct Library {
    pub(crate) event_channels: HashMap<Handle, Notifier<CmEvent>>,
    /// The device file of the connection manager, which is open once for each event channel.
    pub(crate) manager_files: HashMap<Handle, File>,
    pub(crate) ids: HashMap<Handle, Id>,
    /// The queue pairs of `ibv_create_qp` that no connection request has named yet.
    pub(crate) unconnected_pairs: HashMap<Handle, QueuePair>,
    /// The NIC index for each protection domain.
    pub(crate) domains: HashMap<Handle, usize>,
    pub(crate) regions: HashMap<Handle, Region>,
    /// The channels report the handles of completion queues.
    pub(crate) completion_channels: HashMap<Handle, Notifier<Handle>>,
    pub(crate) completion_queues: HashMap<Handle, CompletionQueue>,
    /// The number of keys that regions have received, from which the next keys follow.
    pub(crate) key_count: u32,
}

/// A queue with a descriptor that is readable while the queue has items.
pub(crate) struct Notifier<T> {
    descriptor: File,
    pub(crate) items: VecDeque<T>,
}

pub(crate) struct CmEvent {
    pub(crate) id: Handle,
    pub(crate) kind: sys::rdma_cm_event_type::Type,
    pub(crate) status: i32,
    pub(crate) private_data: Vec<u8>,
}

/// The state of an `rdma_cm_id`, called an *id* in this crate. Like a socket, it is a listener or one end of a
/// connection.
#[derive(Default)]
pub(crate) struct Id {
    pub(crate) channel: Handle,
    pub(crate) phase: Phase,
    /// The position of the NIC to which the id is bound.
    pub(crate) nic: Option<usize>,
    /// How often that NIC had been removed when the id was bound.
    pub(crate) removal_count: u64,
    /// The ECE options that the id offers, and those that its peer offers.
    pub(crate) local_ece: Option<u32>,
    pub(crate) remote_ece: Option<u32>,
    pub(crate) local: Option<SocketAddr>,
    pub(crate) peer: Option<SocketAddr>,
    pub(crate) class: PacketClass,
    pub(crate) pair: Option<QueuePair>,
    /// The queue of the sending thread. Dropping it ends the connection.
    pub(crate) outgoing: Option<Sender<Outgoing>>,
    pub(crate) listener: Option<Listener>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Idle,
    AddressResolved,
    RouteResolved,
    /// The id has requested a connection.
    Connecting,
    /// The peer has accepted the request, and the id has yet to confirm that.
    Responded,
    /// A peer has requested a connection.
    Requested,
    Connected,
    Closed,
}

/// The thread that accepts requests for a listening id. Dropping it frees the address.
pub(crate) struct Listener {
    pub(crate) socket: Arc<UnixListener>,
    pub(crate) thread: Option<JoinHandle<()>>,
}

/// Registered memory.
pub(crate) struct Region {
    pub(crate) domain: Handle,
    pub(crate) addresses: Range<u64>,
    pub(crate) access: u32,
    pub(crate) local_key: u32,
    pub(crate) remote_key: u32,
    pub(crate) is_gpu: bool,
}

/// A write that a region has permitted.
pub(crate) struct Written {
    /// The memory is that of a GPU.
    pub(crate) is_gpu: bool,
}

/// The end of a connection whose work request names a [`Span`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requester {
    Local,
    Peer,
}

pub(crate) struct QueuePair {
    pub(crate) domain: Handle,
    pub(crate) send_queue: Handle,
    pub(crate) receive_queue: Handle,
    pub(crate) sends_max: usize,
    pub(crate) receives_max: usize,
    /// The requests that the peer has not acknowledged, the oldest first.
    pub(crate) sends: VecDeque<SendRequest>,
    /// The requests that wait for a message, the oldest first.
    pub(crate) receives: VecDeque<ReceiveRequest>,
    pub(crate) has_failed: bool,
    /// The options of ECE, once the application has set them.
    pub(crate) ece: Option<u32>,
    pub(crate) state: sys::ibv_qp_state::Type,
    /// The memory access flags that the queue pair grants its peer, in addition to each region's flags.
    pub(crate) peer_access: u32,
}

pub(crate) struct CompletionQueue {
    pub(crate) channel: Handle,
    pub(crate) capacity: usize,
    /// The next completion is reported to the channel.
    pub(crate) is_armed: bool,
    pub(crate) completions: VecDeque<Completion>,
}

pub(crate) struct Completion {
    pub(crate) request_id: u64,
    pub(crate) status: status::Type,
    /// `None` unless the request has received a message.
    pub(crate) message: Option<ReceivedMessage>,
}

pub(crate) struct ReceivedMessage {
    pub(crate) len: u32,
    /// The number that came with the message.
    pub(crate) immediate: u32,
}

impl Library {
    pub(crate) fn lock() -> MutexGuard<'static, Self> {
        LIBRARY.lock()
    }

    pub(crate) fn id(&mut self, id: Handle) -> &mut Id {
        self.ids.get_mut(&id).expect("an id is used that does not exist")
    }

    /// Returns the state of a queue pair, whether or not it has an id.
    pub(crate) unsafe fn pair(&mut self, raw: *mut sys::ibv_qp) -> &mut QueuePair {
        let pair = match unsafe { id_of(raw) } {
            0 => self.unconnected_pairs.get_mut(&raw.addr()),
            id => self.id(id).pair.as_mut(),
        };
        pair.expect("the queue pair exists")
    }

    pub(crate) fn all_pairs(&self) -> impl Iterator<Item = &QueuePair> {
        self.ids.values().flat_map(|id| &id.pair).chain(self.unconnected_pairs.values())
    }

    /// Returns the queue pair of an id, unless it has failed or was destroyed.
    pub(crate) fn working_pair(&mut self, id: Handle) -> Option<&mut QueuePair> {
        self.ids.get_mut(&id)?.pair.as_mut().filter(|pair| !pair.has_failed)
    }

    /// Queues a connection manager event on an id's channel.
    pub(crate) fn report(&mut self, id: Handle, kind: u32, status: i32, private_data: Vec<u8>) {
        let channel = self.id(id).channel;
        let channel = self.event_channels.get_mut(&channel).expect("the channel of an id exists");
        channel.push(CmEvent { id, kind, status, private_data });
    }

    /// Adds `activity` to the events that a test can read, for the NIC to which `id` is bound.
    pub(crate) fn record(&mut self, id: Handle, activity: NicActivity) {
        let nic = self.id(id).nic.expect("the id is bound");
        HOST.record(nic_at(nic), activity);
    }

    /// Appends `completion` to the completion queue `handle`, and panics if the queue is full. If the application has
    /// requested a notification, the queue's channel gets one, and the request is used up.
    pub(crate) fn complete(&mut self, handle: Handle, completion: Completion) {
        let queue = self.completion_queues.get_mut(&handle).expect("the queue of a queue pair exists");
        assert!(queue.completions.len() < queue.capacity, "a completion queue overflows");
        queue.completions.push_back(completion);

        if queue.is_armed {
            queue.is_armed = false;
            let channel = self.completion_channels.get_mut(&queue.channel).expect("a queue has a channel");
            channel.push(handle);
        }
    }

    /// Moves the queue pair of an id to the error state. The oldest work request in its send queue completes with the
    /// status `cause`, and all other requests complete as flushed.
    pub(crate) fn fail_pair(&mut self, id: Handle, cause: status::Type) {
        let Some(pair) = self.ids.get_mut(&id).and_then(|id| id.pair.as_mut()) else { return };
        pair.has_failed = true;
        let send_queue = pair.send_queue;
        let receive_queue = pair.receive_queue;
        let sends = std::mem::take(&mut pair.sends);
        let receives = std::mem::take(&mut pair.receives);

        for (index, SendRequest { request_id, .. }) in sends.into_iter().enumerate() {
            let status = if index == 0 { cause } else { status::IBV_WC_WR_FLUSH_ERR };
            self.complete(send_queue, Completion { request_id, status, message: None });
        }
        for ReceiveRequest { request_id, .. } in receives {
            let status = status::IBV_WC_WR_FLUSH_ERR;
            self.complete(receive_queue, Completion { request_id, status, message: None });
        }
    }

    /// Returns a copy of the memory `span`, which a work request of `requester` reads through the queue pair of `id`.
    /// Returns `None` if no registered region permits the read. An empty span needs no region.
    pub(crate) fn read(&mut self, id: Handle, span: Span, requester: Requester) -> Option<Vec<u8>> {
        if span.len == 0 {
            return Some(Vec::new());
        }
        let access = match requester {
            Requester::Local => 0,
            Requester::Peer => sys::ibv_access_flags::IBV_ACCESS_REMOTE_READ.0,
        };
        self.region(id, span, requester, access)?;
        let start = ptr::with_exposed_provenance::<u8>(span.address as usize);
        Some(unsafe { std::slice::from_raw_parts(start, span.len as usize) }.to_vec())
    }

    /// Writes `bytes` to the memory `span`, which a work request of `requester` names on the queue pair of `id`. Returns
    /// `None` if the bytes exceed the span, no registered region permits the write, or the NIC refuses writes to a GPU.
    ///
    /// On a host whose GPUs see the writes of a NIC late, a write to a GPU becomes visible only at the driver's next
    /// flush.
    pub(crate) fn write(
        &mut self,
        id: Handle,
        span: Span,
        requester: Requester,
        bytes: &[u8],
    ) -> Option<Written> {
        if bytes.len() > span.len as usize {
            return None;
        }
        let access = match requester {
            Requester::Local => sys::ibv_access_flags::IBV_ACCESS_LOCAL_WRITE,
            Requester::Peer => sys::ibv_access_flags::IBV_ACCESS_REMOTE_WRITE,
        };
        let is_gpu = self.region(id, span, requester, access.0)?.is_gpu;
        if is_gpu && nic_at(self.id(id).nic?).refusals.contains(&Refusal::GpuWrites) {
            return None;
        }

        if is_gpu && gpu::delays_writes() {
            gpu::write_late(span.address, bytes);
        } else {
            let start = ptr::with_exposed_provenance_mut::<u8>(span.address as usize);
            unsafe { start.copy_from(bytes.as_ptr(), bytes.len()) };
        }
        Some(Written { is_gpu })
    }

    /// Returns the registered region that permits an access to `span` through the queue pair of `id`, or `None` if there
    /// is none or the queue pair has failed.
    ///
    /// The region must have the span's key: as its local key for a local requester, and as its remote key for the peer.
    /// It must also be in the queue pair's protection domain, contain the span, and grant all flags in `access`.
    pub(crate) fn region(
        &mut self,
        id: Handle,
        span: Span,
        requester: Requester,
        access: u32,
    ) -> Option<&Region> {
        let pair = self.working_pair(id)?;
        if requester == Requester::Peer && pair.peer_access & access != access {
            return None;
        }
        let domain = pair.domain;
        let region = self.regions.values().find(|region| match requester {
            Requester::Local => region.local_key == span.key,
            Requester::Peer => region.remote_key == span.key,
        })?;

        let end = span.address.checked_add(span.len.into())?;
        let is_inside = region.addresses.start <= span.address && end <= region.addresses.end;
        let grants_access = region.access & access == access;
        if region.domain == domain && is_inside && grants_access { Some(region) } else { None }
    }
}

/// Returns the id of a queue pair, which is stored in its C structure; zero if it has none yet.
pub(crate) unsafe fn id_of(raw: *mut sys::ibv_qp) -> Handle {
    unsafe { (*raw).qp_context.addr() }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // This ends the thread's wait for the next request.
        unsafe { libc::shutdown(self.socket.as_raw_fd(), libc::SHUT_RDWR) };
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the thread does not panic");
        }
    }
}

impl<T> Notifier<T> {
    /// Creates an empty queue with a new eventfd. Returns `None`, with `errno` set, if the process has no free
    /// descriptor.
    pub(crate) fn open() -> Option<Self> {
        let descriptor = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
        if descriptor < 0 {
            return None;
        }
        Some(Self { descriptor: unsafe { File::from_raw_fd(descriptor) }, items: VecDeque::new() })
    }

    pub(crate) fn descriptor(&self) -> RawFd {
        self.descriptor.as_raw_fd()
    }

    /// Appends an item, and makes the descriptor readable.
    pub(crate) fn push(&mut self, item: T) {
        self.items.push_back(item);
        self.descriptor.write_all(&1_u64.to_ne_bytes()).expect("the counter does not overflow");
    }

    /// Takes the oldest item, and makes the descriptor unreadable once the queue is empty. Panics unless the application
    /// has made the descriptor non-blocking, because the real library would block on an empty queue.
    pub(crate) fn pop(&mut self) -> Option<T> {
        let flags = unsafe { libc::fcntl(self.descriptor(), libc::F_GETFL) };
        assert!(flags & libc::O_NONBLOCK != 0, "the call would block its thread");
        let item = self.items.pop_front();
        if self.items.is_empty() {
            // Reading resets the counter of an eventfd, so that it is no longer readable.
            // The read fails if the counter is zero already.
            let _ = self.descriptor.read(&mut [0; 8]);
        }
        item
    }
}
