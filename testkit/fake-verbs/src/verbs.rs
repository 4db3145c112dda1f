//! The libibverbs functions that the fabric calls.
//!
//! *Source*: the rdma-core manual pages.

use std::collections::VecDeque;
use std::ffi::{c_char, c_int, c_uint, c_void};
use std::mem::zeroed;
use std::ptr::{self, null_mut};
use std::sync::LazyLock;

use hearth_fake_host::{Nic, NicActivity, PciDevice, Refusal};
use rdma_mummy_sys as sys;
use sys::{ibv_access_flags as flags, ibv_wc_status as status, ibv_wr_opcode as opcode};

use crate::packet::{Operation, Outgoing, ReceiveRequest, SendRequest, Span};
use crate::state::{CompletionQueue, Handle, Library, Notifier, Phase, Region, id_of};
use crate::{HOST, allocate, fail, fail_with_null, gpu, nic_at};

/// The kernel's internal `ENOTSUPP`, with which real NICs refuse memory of a GPU.
const NOT_SUPPORTED: c_int = 524;

/// The addresses of the open devices, in the order of the description.
static CONTEXTS: LazyLock<Vec<usize>> =
    LazyLock::new(|| HOST.description.nics.iter().map(open_device).collect());

/// Returns the `ibv_context` of the NIC with the index `nic` in the description of this host.
pub(crate) fn context_of(nic: usize) -> *mut sys::ibv_context {
    ptr::with_exposed_provenance_mut(CONTEXTS[nic])
}

/// Allocates the `ibv_device` and the `ibv_context` of a NIC, and returns the address of the context. The context points
/// to this library's functions for posting and polling, because applications call those through it.
fn open_device(nic: &Nic) -> usize {
    let device = unsafe { allocate::<sys::ibv_device>() };
    for (letter, byte) in device.name.iter_mut().zip(nic.name.bytes()) {
        *letter = byte as c_char;
    }
    let context = unsafe { allocate::<sys::ibv_context>() };
    context.device = device;
    context.ops.post_send = Some(post_send);
    context.ops.post_recv = Some(post_receive);
    context.ops.poll_cq = Some(poll_completions);
    context.ops.req_notify_cq = Some(request_notification);
    ptr::from_mut(context).expose_provenance()
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_alloc_pd(context: *mut sys::ibv_context) -> *mut sys::ibv_pd {
    let nic = CONTEXTS.iter().position(|open| *open == context.addr()).expect("the device is open");
    let domain = unsafe { allocate::<sys::ibv_pd>() };
    domain.context = context;
    Library::lock().domains.insert(ptr::from_mut(domain).addr(), nic);
    domain
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_dealloc_pd(domain: Handle) -> c_int {
    let mut library = Library::lock();
    let has_region = library.regions.values().any(|region| region.domain == domain);
    let has_pair = library.all_pairs().any(|pair| pair.domain == domain);
    assert!(!has_region && !has_pair, "a protection domain is freed while it is in use");
    library.domains.remove(&domain).expect("a protection domain is freed that does not exist");
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_reg_mr_iova2(
    domain: Handle,
    start: *mut c_void,
    len: usize,
    address: u64,
    access: c_uint,
) -> *mut sys::ibv_mr {
    assert_eq!(start.addr() as u64, address, "the fake has no regions at other addresses");

    // `msync` fails for memory that is not mapped. It needs the start of a page.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    let offset_in_page = start.addr() % page_bytes;
    let page_start = start.wrapping_byte_sub(offset_in_page);
    let answer = unsafe { libc::msync(page_start, offset_in_page + len, libc::MS_ASYNC) };
    if answer != 0 {
        return fail_with_null(libc::EFAULT);
    }
    register(domain, address, len as u64, access)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_reg_dmabuf_mr(
    domain: Handle,
    offset: u64,
    len: usize,
    address: u64,
    dmabuf: c_int,
    access: c_int,
) -> *mut sys::ibv_mr {
    let mut file: libc::stat = unsafe { zeroed() };
    let answer = unsafe { libc::fstat(dmabuf, &raw mut file) };
    if answer != 0 || offset + len as u64 > file.st_size.cast_unsigned() {
        return fail_with_null(libc::EINVAL);
    }
    assert!(gpu::owner_of(address).is_some(), "the fake needs the address that the memory has on the GPU");
    register(domain, address, len as u64, access.cast_unsigned())
}

/// Registers `bytes` bytes at `address` in the protection domain `domain`, and returns the new `ibv_mr`. Returns null and
/// sets `errno` if the domain's NIC refuses the memory. Both outcomes are recorded as events for the test.
fn register(domain: Handle, address: u64, bytes: u64, access: u32) -> *mut sys::ibv_mr {
    let gpu = gpu::owner_of(address);
    let is_gpu = gpu.is_some();
    let mut library = Library::lock();
    let nic = nic_at(*library.domains.get(&domain).expect("the protection domain exists"));
    if let Some(errno) = refusal(nic, gpu, bytes, access) {
        HOST.record(nic, NicActivity::Refused { bytes, is_gpu });
        drop(library);
        return fail_with_null(errno);
    }
    HOST.record(nic, NicActivity::Registered { bytes, is_gpu });

    // The two keys differ, so that a request with the wrong one fails.
    library.key_count += 2;
    let raw = unsafe { allocate::<sys::ibv_mr>() };
    raw.lkey = library.key_count;
    raw.rkey = library.key_count + 1;
    let addresses = address..address + bytes;
    let region = Region { domain, addresses, access, local_key: raw.lkey, remote_key: raw.rkey, is_gpu };
    library.regions.insert(ptr::from_mut(raw).addr(), region);
    raw
}

/// Returns the `errno` with which `nic` refuses to register `bytes` bytes with the flags `access`, or `None` if it
/// accepts them. `gpu` is the GPU that has the memory, and `None` for memory of the host.
fn refusal(nic: &Nic, gpu: Option<&PciDevice>, bytes: u64, access: u32) -> Option<c_int> {
    let allows_peer_writes = access & flags::IBV_ACCESS_REMOTE_WRITE.0 != 0;
    let allows_local_writes = access & flags::IBV_ACCESS_LOCAL_WRITE.0 != 0;
    if bytes == 0 || (allows_peer_writes && !allows_local_writes) {
        return Some(libc::EINVAL);
    }
    if nic.region_bytes_max.is_some_and(|limit| bytes > limit) {
        return Some(libc::ENOMEM);
    }

    // The other refusals apply only to memory of a GPU.
    let gpu = gpu?;
    if nic.refusals.contains(&Refusal::GpuMemory) {
        return Some(NOT_SUPPORTED);
    }
    let is_distant = gpu.root() != nic.pci.root();
    if is_distant && nic.refusals.contains(&Refusal::DistantGpuMemory) {
        return Some(NOT_SUPPORTED);
    }
    None
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_dereg_mr(region: Handle) -> c_int {
    Library::lock().regions.remove(&region).expect("a region is deregistered that does not exist");
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_create_comp_channel(
    context: *mut sys::ibv_context,
) -> *mut sys::ibv_comp_channel {
    let Some(notifier) = Notifier::open() else { return null_mut() };
    let channel = unsafe { allocate::<sys::ibv_comp_channel>() };
    channel.context = context;
    channel.fd = notifier.descriptor();
    Library::lock().completion_channels.insert(ptr::from_mut(channel).addr(), notifier);
    channel
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_destroy_comp_channel(channel: Handle) -> c_int {
    let mut library = Library::lock();
    let has_queue = library.completion_queues.values().any(|queue| queue.channel == channel);
    assert!(!has_queue, "a completion channel is destroyed before its queue");
    library.completion_channels.remove(&channel).expect("the completion channel exists");
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_create_cq(
    context: *mut sys::ibv_context,
    capacity: c_int,
    _: *mut c_void,
    channel: Handle,
    _: c_int,
) -> *mut sys::ibv_cq {
    HOST.wait_for_firmware();
    let raw = unsafe { allocate::<sys::ibv_cq>() };
    raw.context = context;
    let queue = CompletionQueue {
        channel,
        capacity: capacity as usize,
        is_armed: false,
        completions: VecDeque::new(),
    };
    Library::lock().completion_queues.insert(ptr::from_mut(raw).addr(), queue);
    raw
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_destroy_cq(queue: Handle) -> c_int {
    HOST.wait_for_firmware();
    let mut library = Library::lock();
    let has_pair = library.all_pairs().any(|pair| pair.send_queue == queue || pair.receive_queue == queue);
    assert!(!has_pair, "a completion queue is destroyed before its queue pair");
    library.completion_queues.remove(&queue).expect("the completion queue exists");
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_get_cq_event(channel: Handle, queue: *mut Handle, _: *mut *mut c_void) -> c_int {
    let notified = Library::lock().completion_channels.get_mut(&channel).expect("the channel exists").pop();
    let Some(notified) = notified else { return fail(libc::EAGAIN) };
    unsafe { queue.write(notified) };
    0
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_ack_cq_events(_: Handle, _: c_uint) {}

/// Implements `ibv_req_notify_cq`: the next completion in `queue` notifies the queue's channel.
unsafe extern "C" fn request_notification(queue: *mut sys::ibv_cq, _: c_int) -> c_int {
    Library::lock().completion_queues.get_mut(&queue.addr()).expect("the queue exists").is_armed = true;
    0
}

/// Implements `ibv_poll_cq`: moves up to `capacity` of the oldest completions from `queue` to the array `into`, and
/// returns their number.
unsafe extern "C" fn poll_completions(
    queue: *mut sys::ibv_cq,
    capacity: c_int,
    into: *mut sys::ibv_wc,
) -> c_int {
    let mut library = Library::lock();
    let queue = library.completion_queues.get_mut(&queue.addr()).expect("the queue exists");
    let count = queue.completions.len().min(capacity as usize);
    for (index, completion) in queue.completions.drain(..count).enumerate() {
        let mut raw: sys::ibv_wc = unsafe { zeroed() };
        raw.wr_id = completion.request_id;
        raw.status = completion.status;
        if let Some(message) = completion.message {
            raw.byte_len = message.len;
            raw.wc_flags = sys::ibv_wc_flags::IBV_WC_WITH_IMM.0;
            raw.imm_data_invalidated_rkey_union.imm_data = message.immediate;
        }
        unsafe { into.add(index).write(raw) };
    }
    count as c_int
}

/// Implements `ibv_post_recv`: queues a work request whose memory receives a later message of the peer. Returns 0, or
/// an `errno` if the queue pair is not initialised or its receive queue is full.
unsafe extern "C" fn post_receive(
    pair: *mut sys::ibv_qp,
    request: *mut sys::ibv_recv_wr,
    _: *mut *mut sys::ibv_recv_wr,
) -> c_int {
    let id = unsafe { id_of(pair) };
    let request = unsafe { &*request };
    assert!(request.next.is_null(), "the fake takes one request at a time");
    let mut library = Library::lock();
    let pair = unsafe { library.pair(pair) };
    if pair.state == sys::ibv_qp_state::IBV_QPS_RESET {
        return libc::EINVAL;
    }
    if pair.receives.len() == pair.receives_max {
        return libc::ENOMEM;
    }

    let target = unsafe { span(request.sg_list, request.num_sge) };
    pair.receives.push_back(ReceiveRequest { request_id: request.wr_id, target });
    if pair.has_failed {
        // A failed queue pair accepts a request, and flushes it immediately.
        library.fail_pair(id, status::IBV_WC_WR_FLUSH_ERR);
    }
    0
}

/// Implements `ibv_post_send`: queues a send, an RDMA write or an RDMA read for the sending thread. The request completes
/// later, when the peer has acknowledged it. Returns 0, or an `errno` if the request is refused.
unsafe extern "C" fn post_send(
    pair: *mut sys::ibv_qp,
    request: *mut sys::ibv_send_wr,
    _: *mut *mut sys::ibv_send_wr,
) -> c_int {
    let id = unsafe { id_of(pair) };
    let request = unsafe { &*request };
    let Some(request) = (unsafe { decode_send_request(request) }) else { return libc::EINVAL };

    let mut library = Library::lock();
    let end = library.id(id);
    if !matches!(end.phase, Phase::Connected | Phase::Closed) {
        return libc::EINVAL;
    }
    let pair = end.pair.as_mut().expect("the queue pair exists");
    if pair.sends.len() == pair.sends_max {
        return libc::ENOMEM;
    }

    pair.sends.push_back(request);
    if pair.has_failed {
        // A failed queue pair accepts a request, and flushes it immediately.
        library.fail_pair(id, status::IBV_WC_WR_FLUSH_ERR);
    } else if let Some(outgoing) = &end.outgoing {
        // If the connection has ended, the request stays until the queue pair is flushed.
        let _ = outgoing.send(Outgoing::Request(request));
    }
    0
}

/// Converts a C work request for the send queue. Returns `None` unless it is a send with immediate data, an RDMA write or
/// an RDMA read.
unsafe fn decode_send_request(request: &sys::ibv_send_wr) -> Option<SendRequest> {
    assert!(request.next.is_null(), "the fake takes one request at a time");
    assert_eq!(request.send_flags, sys::ibv_send_flags::IBV_SEND_SIGNALED.0, "the fake has no other flags");

    let local = unsafe { span(request.sg_list, request.num_sge) };
    let remote =
        unsafe { Span { address: request.wr.rdma.remote_addr, len: local.len, key: request.wr.rdma.rkey } };
    let operation = match request.opcode {
        opcode::IBV_WR_SEND_WITH_IMM => {
            let immediate = unsafe { request.imm_data_invalidated_rkey_union.imm_data };
            Operation::Send { immediate }
        }
        opcode::IBV_WR_RDMA_WRITE => Operation::Write(remote),
        opcode::IBV_WR_RDMA_READ => Operation::Read(remote),
        _ => return None,
    };
    Some(SendRequest { request_id: request.wr_id, local, operation })
}

/// Returns the local memory that the scatter/gather list `pieces` of a work request names. The list may have at most one
/// entry, and the span is empty if it has none.
unsafe fn span(pieces: *const sys::ibv_sge, count: c_int) -> Span {
    assert!(count <= 1, "the fake takes one piece of memory");
    if count == 0 {
        return Span::default();
    }
    let piece = unsafe { &*pieces };
    Span { address: piece.addr, len: piece.length, key: piece.lkey }
}
