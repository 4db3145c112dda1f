//! The librdmacm functions that the fabric calls.
//!
//! *Source*: the rdma-core manual pages, and `drivers/infiniband/core/cma.c` in the kernel.

mod ece;
mod removal;

use std::collections::VecDeque;
use std::ffi::{c_int, c_void};
use std::fs::File;
use std::mem::zeroed;
use std::net::SocketAddr;
use std::ptr::{self, null_mut};

use hearth_fake_host::{NicActivity, Refusal};
use rdma_mummy_sys as sys;
use sys::rdma_cm_event_type as event;

use crate::ids::{add_id, publish_addresses, raw_id};
use crate::packet::{ConnectionRequest, Outgoing, Packet, PacketClass};
use crate::state::{Handle, Id, Library, Notifier, Phase};
use crate::wire::{self, Cable};
use crate::{HOST, address, allocate, fail, fail_with_null, nic_at, nic_with_address, queue_pairs};

/// The lengths to which the kernel pads private data. A request to an IP address loses 36 bytes to the kernel's header.
const IP_REQUEST_BYTES: usize = 56;
const INFINIBAND_REQUEST_BYTES: usize = 92;
const ACCEPT_BYTES: usize = 196;
const REJECT_BYTES: usize = 148;
/// The local identifier of every port in a route that the subnet manager has returned.
const LOCAL_IDENTIFIER: u16 = 7;

/// An event, and the private data that it points to. The event is the first field, so both have the same address.
#[repr(C)]
struct OwnedEvent {
    raw: sys::rdma_cm_event,
    private_data: Vec<u8>,
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rdma_create_event_channel() -> *mut sys::rdma_event_channel {
    if HOST.description.nics.iter().any(|nic| nic.refusals.contains(&Refusal::ConnectionManager)) {
        return fail_with_null(libc::ENODEV);
    }
    let Some(notifier) = Notifier::open() else { return null_mut() };
    let Ok(manager_file) = File::open(HOST.connection_manager_file()) else { return null_mut() };
    removal::watch();
    let channel = unsafe { allocate::<sys::rdma_event_channel>() };
    Library::lock().manager_files.insert(ptr::from_mut(channel).addr(), manager_file);
    channel.fd = notifier.descriptor();
    Library::lock().event_channels.insert(ptr::from_mut(channel).addr(), notifier);
    channel
}

#[unsafe(no_mangle)]
pub extern "C" fn rdma_destroy_event_channel(channel: Handle) {
    let mut library = Library::lock();
    let notifier = library.event_channels.remove(&channel).expect("the event channel exists");
    library.manager_files.remove(&channel);
    // The caller has not taken these requests from the channel, so it cannot destroy their ids itself.
    for request in notifier.items.iter().filter(|item| item.kind == event::RDMA_CM_EVENT_CONNECT_REQUEST) {
        library.ids.remove(&request.id);
    }
    assert!(
        library.ids.values().all(|id| id.channel != channel),
        "an event channel is destroyed before its ids"
    );
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rdma_get_cm_event(channel: Handle, into: *mut *mut sys::rdma_cm_event) -> c_int {
    let next = Library::lock().event_channels.get_mut(&channel).expect("the event channel exists").pop();
    let Some(next) = next else { return fail(libc::EAGAIN) };

    let mut owned = Box::new(OwnedEvent { raw: unsafe { zeroed() }, private_data: next.private_data });
    owned.raw.id = ptr::with_exposed_provenance_mut(next.id);
    owned.raw.event = next.kind;
    owned.raw.status = next.status;
    if !owned.private_data.is_empty() {
        let mut parameters: sys::rdma_conn_param = unsafe { zeroed() };
        parameters.private_data = owned.private_data.as_ptr().cast();
        parameters.private_data_len = owned.private_data.len() as u8;
        owned.raw.param.conn = parameters;
    }
    unsafe { into.write(Box::into_raw(owned).cast()) };
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rdma_ack_cm_event(event: *mut sys::rdma_cm_event) -> c_int {
    drop(unsafe { Box::from_raw(event.cast::<OwnedEvent>()) });
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rdma_create_id(
    channel: Handle,
    into: *mut Handle,
    _: *mut c_void,
    space: u32,
) -> c_int {
    assert_eq!(space, sys::rdma_port_space::RDMA_PS_TCP, "the fake has only reliable connections");
    let handle = add_id(&mut Library::lock(), Id { channel, ..Id::default() });
    unsafe { into.write(handle) };
    0
}

#[unsafe(no_mangle)]
pub extern "C" fn rdma_destroy_id(handle: Handle) -> c_int {
    HOST.wait_for_firmware();
    let mut library = Library::lock();
    let id = library.ids.remove(&handle).expect("an id is destroyed that does not exist");
    assert!(id.pair.is_none(), "an id is destroyed before its queue pair");
    let channel = library.event_channels.get_mut(&id.channel).expect("the channel of an id exists");
    channel.items.retain(|event| event.id != handle);
    // Dropping a listener waits for its thread, which may wait for the lock.
    drop(library);
    drop(id);
    0
}

#[unsafe(no_mangle)]
pub extern "C" fn rdma_migrate_id(handle: Handle, channel: Handle) -> c_int {
    let mut library = Library::lock();
    let previous = std::mem::replace(&mut library.id(handle).channel, channel);

    // The events that the caller has not taken move to the new channel with their id.
    let previous_channel = library.event_channels.get_mut(&previous).expect("the channel of an id exists");
    let events = std::mem::take(&mut previous_channel.items);
    let (moved, kept): (VecDeque<_>, _) = events.into_iter().partition(|event| event.id == handle);
    previous_channel.items = kept;
    for event in moved {
        library.report(handle, event.kind, event.status, event.private_data);
    }
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rdma_bind_addr(handle: Handle, address: *const libc::sockaddr) -> c_int {
    let bound = unsafe { address::decode(address) }.and_then(|address| bind(handle, address));
    match bound {
        Ok(()) => 0,
        Err(errno) => fail(errno),
    }
}

/// Binds the id `handle` to the local `address`, and to the NIC that has this address. The wildcard address binds it to
/// no NIC. The error is an `errno`: `ENODEV` if no usable NIC has the address, and `EINVAL` if the id is bound already.
fn bind(handle: Handle, address: SocketAddr) -> Result<(), c_int> {
    let nic = nic_with_address(address.ip());
    if nic.is_none() && !address.ip().is_unspecified() {
        return Err(libc::ENODEV);
    }
    // The count is read first, so that a removal cannot pass between the two checks.
    let removal_count = nic.map_or(0, |nic| HOST.removal_count(nic_at(nic)));
    if nic.map(nic_at).is_some_and(|nic| nic.refusals.contains(&Refusal::Open) || !HOST.is_present(nic)) {
        return Err(libc::ENODEV);
    }

    let mut library = Library::lock();
    let id = library.id(handle);
    if id.local.is_some() {
        return Err(libc::EINVAL);
    }
    id.nic = nic;
    id.removal_count = removal_count;
    id.local = Some(address);
    publish_addresses(handle, id);
    Ok(())
}

#[unsafe(no_mangle)]
pub extern "C" fn rdma_listen(handle: Handle, _: c_int) -> c_int {
    let address = Library::lock().id(handle).local.expect("a listener is bound");
    // With port 0 the kernel would choose a port that no peer knows, so nothing has to listen.
    if address.port() == 0 {
        return 0;
    }
    let Ok(listener) = wire::listen(handle, address) else { return fail(libc::EADDRINUSE) };
    Library::lock().id(handle).listener = Some(listener);
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rdma_resolve_addr(
    handle: Handle,
    source: *const libc::sockaddr,
    target: *const libc::sockaddr,
    _: c_int,
) -> c_int {
    match unsafe { resolve_address(handle, source, target) } {
        Ok(()) => 0,
        Err(errno) => fail(errno),
    }
}

/// Implements `rdma_resolve_addr`: binds the id `handle` to `source`, and sets `target` as its peer. If `source` is null,
/// the first NIC with a route to the target is used.
///
/// `Ok` does not mean that the target is reachable: an `ADDR_RESOLVED` or `ADDR_ERROR` event in the id's channel reports
/// that. The error is the `errno` for an invalid address.
unsafe fn resolve_address(
    handle: Handle,
    source: *const libc::sockaddr,
    target: *const libc::sockaddr,
) -> Result<(), c_int> {
    let target = unsafe { address::decode(target) }?;
    let source = if source.is_null() {
        // The system's routes select the first NIC in the subnet.
        let nic = HOST.description.nics.iter().find(|nic| nic.has_route_to(target.ip()));
        let ip = nic.and_then(|nic| nic.address()).ok_or(libc::ENODEV)?;
        SocketAddr::new(ip, 0)
    } else {
        unsafe { address::decode(source) }?
    };
    if source.is_ipv4() != target.is_ipv4() {
        return Err(libc::EINVAL);
    }
    bind(handle, source)?;

    let mut library = Library::lock();
    let id = library.id(handle);
    id.peer = Some(target);
    publish_addresses(handle, id);

    // Resolving an IP address needs a response from the peer, and so a working cable. Resolving a GID does not.
    if target.is_ipv4() && Cable::working(id).is_none() {
        library.report(handle, event::RDMA_CM_EVENT_ADDR_ERROR, -libc::ETIMEDOUT, Vec::new());
        return Ok(());
    }
    id.phase = Phase::AddressResolved;
    library.report(handle, event::RDMA_CM_EVENT_ADDR_RESOLVED, 0, Vec::new());
    Ok(())
}

#[unsafe(no_mangle)]
pub extern "C" fn rdma_resolve_route(handle: Handle, _: c_int) -> c_int {
    let mut library = Library::lock();
    let id = library.id(handle);
    if id.phase != Phase::AddressResolved {
        return fail(libc::EINVAL);
    }
    if Cable::working(id).is_none() {
        library.report(handle, event::RDMA_CM_EVENT_ROUTE_ERROR, -libc::ETIMEDOUT, Vec::new());
        return 0;
    }

    id.phase = Phase::RouteResolved;
    let path = unsafe { allocate::<sys::ibv_sa_path_rec>() };
    if let Some(SocketAddr::V6(local)) = id.local
        && let Some(SocketAddr::V6(peer)) = id.peer
    {
        path.sgid.raw = local.ip().octets();
        path.dgid.raw = peer.ip().octets();
        path.dlid = LOCAL_IDENTIFIER.to_be();
    }
    let route = unsafe { &mut (*raw_id(handle)).route };
    route.path_rec = path;
    route.num_paths = 1;
    library.report(handle, event::RDMA_CM_EVENT_ROUTE_RESOLVED, 0, Vec::new());
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rdma_set_option(
    handle: Handle,
    level: c_int,
    name: c_int,
    value: *const u8,
    len: usize,
) -> c_int {
    const TYPE_OF_SERVICE: (c_int, c_int) = (0, 0);
    const ACK_TIMEOUT: (c_int, c_int) = (0, 3);
    const PATH: (c_int, c_int) = (1, 1);
    let value = unsafe { std::slice::from_raw_parts(value, len) };
    let mut library = Library::lock();
    let id = library.id(handle);
    match ((level, name), value) {
        (ACK_TIMEOUT, [_]) => {}
        (TYPE_OF_SERVICE, [class]) => {
            if id.nic.is_some_and(|nic| nic_at(nic).refusals.contains(&Refusal::TrafficClass)) {
                return fail(libc::EINVAL);
            }
            // The class is a part of the route, so it has no effect once the route is resolved. It never has an effect on
            // a connection between GIDs.
            let has_no_route = matches!(id.phase, Phase::Idle | Phase::AddressResolved);
            let uses_gids = id.local.is_some_and(|local| local.is_ipv6());
            if has_no_route && !uses_gids {
                id.class.traffic_class = *class;
            }
        }
        (PATH, _) if id.phase == Phase::AddressResolved => {
            let Some(service_level) = service_level_of(value, id) else { return fail(libc::EINVAL) };
            id.class.service_level = service_level;
            id.phase = Phase::RouteResolved;
            library.report(handle, event::RDMA_CM_EVENT_ROUTE_RESOLVED, 0, Vec::new());
        }
        _ => return fail(libc::EINVAL),
    }
    0
}

/// Returns the service level in `path`, the bytes of an `ibv_path_data` with which the caller sets the route of an
/// InfiniBand id. Returns `None` unless the path leads from the id's own GID to that of its peer, and has the expected
/// flags and local identifier.
fn service_level_of(path: &[u8], id: &Id) -> Option<u8> {
    /// The primary path in both directions, also for management packets.
    const FLAGS: u32 = 0b10_1011;
    const PATH_DATA_BYTES: usize = 72;
    let SocketAddr::V6(local) = id.local? else { return None };
    let SocketAddr::V6(peer) = id.peer? else { return None };
    if path.len() != PATH_DATA_BYTES {
        return None;
    }

    let flags = &path[..4];
    let destination_gid = &path[16..32];
    let source_gid = &path[32..48];
    let destination_identifier = &path[48..50];
    let service_level = path[61] & 0xf;
    let is_route_of_id = flags == FLAGS.to_ne_bytes()
        && destination_gid == peer.ip().octets()
        && source_gid == local.ip().octets()
        && destination_identifier == LOCAL_IDENTIFIER.to_be_bytes();
    if is_route_of_id { Some(service_level) } else { None }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rdma_connect(handle: Handle, parameters: *const sys::rdma_conn_param) -> c_int {
    let parameters = unsafe { &*parameters };
    let mut library = Library::lock();
    if library.id(handle).phase != Phase::RouteResolved {
        return fail(libc::EINVAL);
    }
    queue_pairs::attach(&mut library, handle, parameters.qp_num);
    let id = library.id(handle);
    let Some(from) = id.local else { return fail(libc::EINVAL) };
    let Some(to) = id.peer else { return fail(libc::EINVAL) };

    let limit = if to.is_ipv4() { IP_REQUEST_BYTES } else { INFINIBAND_REQUEST_BYTES };
    let private_data = unsafe { padded(parameters.private_data, parameters.private_data_len, limit) };
    let Some(mut private_data) = private_data else { return fail(libc::EINVAL) };
    if to.is_ipv6() {
        // The kernel writes the version of its header, although a request to a GID has no such header.
        private_data[0] = 0;
    }

    id.phase = Phase::Connecting;
    let Some(cable) = Cable::working(id) else {
        library.report(handle, event::RDMA_CM_EVENT_UNREACHABLE, -libc::ETIMEDOUT, Vec::new());
        return 0;
    };
    // The peer's kernel reads an IP version from the second byte, and then finds no listener for that address.
    let is_misread = to.is_ipv6() && matches!(private_data[1] >> 4, 4 | 6);
    let request = ConnectionRequest { from, to, class: id.class, ece: id.local_ece, private_data };
    id.outgoing = if is_misread { None } else { wire::connect(handle, cable, request) };
    if id.outgoing.is_none() {
        library.report(handle, event::RDMA_CM_EVENT_REJECTED, 0, vec![0; REJECT_BYTES]);
    }
    0
}

#[unsafe(no_mangle)]
pub extern "C" fn rdma_establish(handle: Handle) -> c_int {
    let mut library = Library::lock();
    let id = library.id(handle);
    if id.phase != Phase::Responded {
        return fail(libc::EINVAL);
    }
    let is_ready = id.pair.as_ref().is_some_and(|pair| pair.state == sys::ibv_qp_state::IBV_QPS_RTS);
    assert!(is_ready, "a connection is established before its queue pair is ready to send");

    if let Some(outgoing) = &id.outgoing {
        // This fails only if the connection has ended, and the packet is then lost.
        let _ = outgoing.send(Outgoing::Packet(Packet::Ready));
    }
    id.phase = Phase::Connected;
    let PacketClass { traffic_class, service_level } = id.class;
    library.record(handle, NicActivity::Connected { traffic_class, service_level });
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rdma_accept(handle: Handle, parameters: *const sys::rdma_conn_param) -> c_int {
    HOST.wait_for_firmware();
    let parameters = unsafe { &*parameters };
    let private_data = unsafe { padded(parameters.private_data, parameters.private_data_len, ACCEPT_BYTES) };
    let Some(private_data) = private_data else { return fail(libc::EINVAL) };
    let options = ece::respond(&mut Library::lock(), handle);
    answer_request(handle, Packet::Accept(private_data, options))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rdma_reject(handle: Handle, private_data: *const c_void, len: u8) -> c_int {
    let private_data = unsafe { padded(private_data, len, REJECT_BYTES) };
    let Some(private_data) = private_data else { return fail(libc::EINVAL) };
    answer_request(handle, Packet::Reject(private_data))
}

/// Sends an acceptance or a rejection to the peer that has requested the connection `handle`. Fails with `EINVAL` if
/// that connection has no open request.
fn answer_request(handle: Handle, answer: Packet) -> c_int {
    let mut library = Library::lock();
    let id = library.id(handle);
    if id.phase != Phase::Requested {
        return fail(libc::EINVAL);
    }
    let Some(outgoing) = &id.outgoing else { return fail(libc::EINVAL) };
    // This fails only if the connection is closed, and the response is then lost.
    let _ = outgoing.send(Outgoing::Packet(answer));
    0
}

#[unsafe(no_mangle)]
pub extern "C" fn rdma_disconnect(handle: Handle) -> c_int {
    HOST.wait_for_firmware();
    let mut library = Library::lock();
    // The library flushes only a queue pair that it has created itself.
    if !unsafe { (*raw_id(handle)).qp }.is_null() {
        library.fail_pair(handle, sys::ibv_wc_status::IBV_WC_WR_FLUSH_ERR);
    }
    library.id(handle).outgoing = None;
    0
}

/// Copies the `len` bytes of private data at `start`, and pads them with zeros to `limit` bytes, as the kernel does. Private
/// data is the payload that a connection request or its response carries. Returns `None` if `len` exceeds `limit`.
unsafe fn padded(start: *const c_void, len: u8, limit: usize) -> Option<Vec<u8>> {
    let len = usize::from(len);
    if len > limit {
        return None;
    }
    let mut bytes = vec![0; limit];
    // The pointer of empty data may be null.
    if len > 0 {
        let given = unsafe { std::slice::from_raw_parts(start.cast(), len) };
        bytes[..len].copy_from_slice(given);
    }
    Some(bytes)
}
