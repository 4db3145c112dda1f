//! Queue pair creation, state transitions and destruction.
//!
//! A queue pair from `rdma_create_qp` belongs to its id from the start. One from `ibv_create_qp` joins the id whose
//! connection request names it, and the application changes its states.
//!
//! *Source*: ibv_modify_qp(3), rdma_init_qp_attr(3), and `cm_init_qp_init_attr` in drivers/infiniband/core/cm.c in the
//! kernel.

use std::collections::VecDeque;
use std::ffi::c_int;
use std::ptr;
use std::sync::atomic::{AtomicU32, Ordering};

use hearth_fake_host::{NicActivity, Refusal};
use rdma_mummy_sys as sys;
use sys::{ibv_access_flags as flags, ibv_qp_attr_mask as mask, ibv_qp_state as state};

use crate::ids::raw_id;
use crate::state::{Handle, Library, Phase, QueuePair, id_of};
use crate::verbs::context_of;
use crate::{HOST, allocate, fail, nic_at};

/// The accesses that the connection manager permits every peer.
const ALL_PEER_ACCESS: u32 = flags::IBV_ACCESS_REMOTE_READ.0 | flags::IBV_ACCESS_REMOTE_WRITE.0;

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rdma_create_qp(
    handle: Handle,
    domain: Handle,
    wanted: *const sys::ibv_qp_init_attr,
) -> c_int {
    HOST.wait_for_firmware();
    let mut library = Library::lock();
    let nic = *library.domains.get(&domain).expect("the protection domain exists");
    let id = library.id(handle);
    if id.nic != Some(nic) || id.pair.is_some() {
        return fail(libc::EINVAL);
    }

    let (raw, pair) = create(nic, domain, unsafe { &*wanted });
    id.pair = Some(QueuePair { state: state::IBV_QPS_RTS, peer_access: ALL_PEER_ACCESS, ..pair });
    raw.qp_context = raw_id(handle).cast();
    unsafe { (*raw_id(handle)).qp = raw };
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_create_qp(
    domain: Handle,
    wanted: *const sys::ibv_qp_init_attr,
) -> *mut sys::ibv_qp {
    HOST.wait_for_firmware();
    let mut library = Library::lock();
    let nic = *library.domains.get(&domain).expect("the protection domain exists");
    let (raw, pair) = create(nic, domain, unsafe { &*wanted });
    library.unconnected_pairs.insert(ptr::from_mut(raw).expose_provenance(), pair);
    raw
}

/// Creates a queue pair in its first state on the NIC at the position `nic`, with the C structure for it.
fn create(
    nic: usize,
    domain: Handle,
    wanted: &sys::ibv_qp_init_attr,
) -> (&'static mut sys::ibv_qp, QueuePair) {
    static NEXT_NUMBER: AtomicU32 = AtomicU32::new(1);
    assert_eq!(wanted.qp_type, sys::ibv_qp_type::IBV_QPT_RC, "the fake has only reliable connections");
    HOST.record(nic_at(nic), NicActivity::QueuePairCreated);

    let raw = unsafe { allocate::<sys::ibv_qp>() };
    raw.context = context_of(nic);
    raw.qp_num = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
    let pair = QueuePair {
        domain,
        send_queue: wanted.send_cq.addr(),
        receive_queue: wanted.recv_cq.addr(),
        sends_max: wanted.cap.max_send_wr as usize,
        receives_max: wanted.cap.max_recv_wr as usize,
        sends: VecDeque::new(),
        receives: VecDeque::new(),
        has_failed: false,
        ece: None,
        state: state::IBV_QPS_RESET,
        peer_access: forced_access(nic),
    };
    (raw, pair)
}

/// Returns the accesses that the NIC at the position `nic` permits whatever the application requests.
fn forced_access(nic: usize) -> u32 {
    if nic_at(nic).refusals.contains(&Refusal::AccessFlags) { ALL_PEER_ACCESS } else { 0 }
}

/// Makes the queue pair with this number that of the id `handle`, which requests a connection.
pub(crate) fn attach(library: &mut Library, handle: Handle, number: u32) {
    let mut unconnected =
        library.unconnected_pairs.keys().map(|&pair| ptr::with_exposed_provenance_mut(pair));
    let raw = unconnected.find(|&raw: &*mut sys::ibv_qp| unsafe { (*raw).qp_num } == number);
    let raw = raw.expect("a connection request names a queue pair of `ibv_create_qp`");
    unsafe { (*raw).qp_context = raw_id(handle).cast() };

    let pair = library.unconnected_pairs.remove(&raw.addr()).expect("it was found above");
    let nic = library.domains[&pair.domain];
    let id = library.id(handle);
    assert_eq!(id.nic, Some(nic), "a queue pair is connected through another NIC than its own");
    id.pair = Some(pair);
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rdma_init_qp_attr(
    handle: Handle,
    attributes: *mut sys::ibv_qp_attr,
    into_mask: *mut c_int,
) -> c_int {
    let attributes = unsafe { &mut *attributes };
    let mut selected = mask::IBV_QP_STATE;
    if attributes.qp_state == state::IBV_QPS_INIT {
        attributes.qp_access_flags = ALL_PEER_ACCESS;
        selected |= mask::IBV_QP_ACCESS_FLAGS;
    } else if Library::lock().id(handle).phase != Phase::Responded {
        // The later states need the peer's attributes.
        return fail(libc::EINVAL);
    }
    unsafe { into_mask.write(selected.0.cast_signed()) };
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_modify_qp(
    raw: *mut sys::ibv_qp,
    attributes: *const sys::ibv_qp_attr,
    selected: c_int,
) -> c_int {
    HOST.wait_for_firmware();
    let attributes = unsafe { &*attributes };
    let selected = selected.cast_unsigned();
    assert_ne!(selected & mask::IBV_QP_STATE.0, 0, "the fake needs the next state");
    let mut library = Library::lock();
    if attributes.qp_state == state::IBV_QPS_ERR {
        library.fail_pair(unsafe { id_of(raw) }, sys::ibv_wc_status::IBV_WC_WR_FLUSH_ERR);
        return 0;
    }

    let pair = unsafe { library.pair(raw) };
    let is_valid_transition = matches!(
        (pair.state, attributes.qp_state),
        (state::IBV_QPS_RESET | state::IBV_QPS_INIT, state::IBV_QPS_INIT)
            | (state::IBV_QPS_INIT, state::IBV_QPS_RTR)
            | (state::IBV_QPS_RTR | state::IBV_QPS_RTS, state::IBV_QPS_RTS)
    );
    if pair.has_failed || !is_valid_transition {
        return libc::EINVAL;
    }
    pair.state = attributes.qp_state;
    if selected & mask::IBV_QP_ACCESS_FLAGS.0 == 0 {
        return 0;
    }

    let domain = pair.domain;
    let nic = library.domains[&domain];
    unsafe { library.pair(raw) }.peer_access = attributes.qp_access_flags | forced_access(nic);
    if attributes.qp_access_flags != 0 {
        HOST.record(nic_at(nic), NicActivity::OpenedToPeer);
    }
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_query_qp(
    raw: *mut sys::ibv_qp,
    attributes: *mut sys::ibv_qp_attr,
    selected: c_int,
    _initial: *mut sys::ibv_qp_init_attr,
) -> c_int {
    assert_eq!(
        selected.cast_unsigned(),
        mask::IBV_QP_ACCESS_FLAGS.0,
        "the fake reports only the access flags"
    );
    unsafe { (*attributes).qp_access_flags = Library::lock().pair(raw).peer_access };
    0
}

#[unsafe(no_mangle)]
pub extern "C" fn rdma_destroy_qp(handle: Handle) {
    HOST.wait_for_firmware();
    let mut library = Library::lock();
    library.id(handle).pair.take().expect("a queue pair is destroyed that does not exist");
    library.record(handle, NicActivity::QueuePairDestroyed);
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_destroy_qp(raw: *mut sys::ibv_qp) -> c_int {
    HOST.wait_for_firmware();
    let mut library = Library::lock();
    let pair = match unsafe { id_of(raw) } {
        0 => library.unconnected_pairs.remove(&raw.addr()),
        id => library.id(id).pair.take(),
    };
    let pair = pair.expect("a queue pair is destroyed that does not exist");
    HOST.record(nic_at(library.domains[&pair.domain]), NicActivity::QueuePairDestroyed);
    0
}
