//! The RDMA connection manager: connection ids and their events.

use std::io;
use std::mem::zeroed;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, RawFd};
use std::ptr::{NonNull, null_mut};
use std::sync::Arc;

use rdma_mummy_sys as sys;
use sys::rdma_cm_event_type as kind;
use tokio::io::unix::AsyncFd;

use super::address::{AF_IB, CmAddress, socket_address};
use super::{VerbsError, check_errno, check_pointer, set_nonblocking};

/// A connection id option, as `rdma_set_option` names it. These constants from rdma_cma.h are missing from the binding.
#[derive(Clone, Copy)]
struct CmOption {
    level: libc::c_int,
    name: libc::c_int,
}

const OPTION_TYPE_OF_SERVICE: CmOption = CmOption { level: 0, name: 0 };
const OPTION_ACK_TIMEOUT: CmOption = CmOption { level: 0, name: 3 };
const OPTION_PATH: CmOption = CmOption { level: 1, name: 1 };

/// `IBV_PATH_FLAG_GMP`, `_PRIMARY` and `_BIDIRECTIONAL` of sa.h. The kernel accepts only a path with exactly these flags.
const PATH_FLAGS: u32 = 0b10_1011;
/// The bits of a path's MTU, rate and lifetime which state that the value is exact.
const PATH_EXACTLY: u8 = 2 << 6;
/// The bit of a path record which states that the path also leads back.
const PATH_REVERSIBLE: u8 = 1 << 7;
/// Zeros before the private data of a request to a GID. Both kernels treat these bytes as their header for IP addresses: one
/// overwrites its version, and the other drops a request that seems to name an IP address.
///
/// *Source*: `cma_format_hdr` and `cma_save_ip_info` in the kernel's drivers/infiniband/core/cma.c.
const GID_REQUEST_HEADER_BYTES: usize = 36;

struct RawEventChannel(NonNull<sys::rdma_event_channel>);

// SAFETY: the library synchronises its calls for a channel, which any thread may make.
unsafe impl Send for RawEventChannel {}
// SAFETY: the library synchronises its calls for a channel, also if they are made at the same time.
unsafe impl Sync for RawEventChannel {}

impl AsRawFd for RawEventChannel {
    fn as_raw_fd(&self) -> RawFd {
        // SAFETY: `as_ref` needs a valid pointer. The channel exists as long as `self`.
        unsafe { self.0.as_ref() }.fd
    }
}

impl Drop for RawEventChannel {
    fn drop(&mut self) {
        // SAFETY: `rdma_destroy_event_channel` needs a channel without ids. Every id keeps its channel, so none is
        // left.
        unsafe { sys::rdma_destroy_event_channel(self.0.as_ptr()) }
    }
}

/// Receives the events of one or more ids.
pub(crate) struct CmEventChannel(AsyncFd<RawEventChannel>);

/// An event of an id.
#[derive(Debug)]
pub(crate) enum CmEvent {
    /// The address was resolved to a device.
    AddressResolved,
    /// The route to the address was resolved.
    RouteResolved,
    /// A peer requests a connection from a listening id, with this private data.
    ConnectionRequest(CmId, Vec<u8>),
    /// The peer has accepted the connection, with this private data. The local side has yet to establish it.
    Response(Vec<u8>),
    /// The connection is established. A client on iWARP receives no response before, and finds the private data here.
    Established(Vec<u8>),
    /// The peer refused the connection, with this private data.
    Rejected(Vec<u8>),
    /// The peer, or its kernel, has closed the connection.
    Disconnected,
    /// The device of this id was removed.
    DeviceRemoved(CmIdKey),
    /// The peer is unreachable, or has become unreachable.
    Failed(io::Error),
    /// An event that needs no action.
    Other,
}

impl CmEventChannel {
    /// Opens a channel for events.
    ///
    /// *Errors*: [`VerbsError::NotInstalled`], [`VerbsError::NoKernelSupport`].
    pub(crate) fn open() -> Result<Arc<Self>, VerbsError> {
        // SAFETY: `rdma_create_event_channel` has no conditions.
        let raw = unsafe { sys::rdma_create_event_channel() };
        let channel = check_pointer("rdma_create_event_channel", raw).map_err(|error| match error {
            // The binding fails in this way if the library was not found. This call precedes all others, for which the same
            // error number means that a device does not support a feature.
            VerbsError::Call { source, .. } if source.raw_os_error() == Some(libc::EOPNOTSUPP) => {
                VerbsError::NotInstalled
            }
            VerbsError::Call { source, .. } => VerbsError::NoKernelSupport(source),
            other => other,
        })?;
        let channel = RawEventChannel(channel);
        set_nonblocking(channel.as_raw_fd())?;
        let channel =
            AsyncFd::new(channel).map_err(|source| VerbsError::Call { call: "epoll_ctl", source })?;
        Ok(Arc::new(Self(channel)))
    }

    fn raw(&self) -> *mut sys::rdma_event_channel {
        self.0.get_ref().0.as_ptr()
    }

    /// Waits for the next event.
    ///
    /// *Cancel safety*: an event is removed only when it is returned.
    pub(crate) async fn next(self: &Arc<Self>) -> Result<CmEvent, VerbsError> {
        loop {
            let ready = self.0.readable().await;
            let mut ready = ready.map_err(|source| VerbsError::Call { call: "epoll_wait", source })?;
            match self.take_event() {
                Err(VerbsError::Call { source, .. }) if source.kind() == io::ErrorKind::WouldBlock => {
                    ready.clear_ready();
                }
                taken => return taken,
            }
        }
    }

    /// Discards the waiting events up to the first that reports the removal of a device, and returns whether there was one.
    pub(super) fn take_removal(self: &Arc<Self>) -> bool {
        while let Ok(event) = self.take_event() {
            if matches!(event, CmEvent::DeviceRemoved(_)) {
                return true;
            }
        }
        false
    }

    /// Takes and acknowledges the next event. It fails with `WouldBlock` if there is none.
    fn take_event(self: &Arc<Self>) -> Result<CmEvent, VerbsError> {
        let mut raw = null_mut();
        // SAFETY: `rdma_get_cm_event` needs an existing channel, which `self` owns, and writes a pointer to `raw`.
        let answer = unsafe { sys::rdma_get_cm_event(self.raw(), &raw mut raw) };
        check_errno("rdma_get_cm_event", answer)?;
        let raw = check_pointer("rdma_get_cm_event", raw)?;

        // SAFETY: `as_ref` needs a valid pointer. The library returned this event, which exists until it is
        // acknowledged below.
        let event = self.convert_event(unsafe { raw.as_ref() });
        // SAFETY: `rdma_ack_cm_event` needs an event without references, and acknowledges it once. `event` has copied
        // its data.
        unsafe { sys::rdma_ack_cm_event(raw.as_ptr()) };
        Ok(event)
    }

    /// Converts an event of the library to a value that stays valid after the event was acknowledged. For a connection
    /// request, the result owns the id that the library has created for the new connection.
    fn convert_event(self: &Arc<Self>, event: &sys::rdma_cm_event) -> CmEvent {
        match event.event {
            kind::RDMA_CM_EVENT_ADDR_RESOLVED => CmEvent::AddressResolved,
            kind::RDMA_CM_EVENT_ROUTE_RESOLVED => CmEvent::RouteResolved,
            kind::RDMA_CM_EVENT_CONNECT_REQUEST => {
                let Some(raw) = NonNull::new(event.id) else { return CmEvent::Other };
                let id = CmId { raw, events: Arc::clone(self) };
                let after_header = private_data(event).into_iter().skip(id.request_header_bytes()).collect();
                CmEvent::ConnectionRequest(id, after_header)
            }
            kind::RDMA_CM_EVENT_CONNECT_RESPONSE => CmEvent::Response(private_data(event)),
            kind::RDMA_CM_EVENT_ESTABLISHED => CmEvent::Established(private_data(event)),
            kind::RDMA_CM_EVENT_REJECTED => CmEvent::Rejected(private_data(event)),
            kind::RDMA_CM_EVENT_DISCONNECTED => CmEvent::Disconnected,
            kind::RDMA_CM_EVENT_DEVICE_REMOVAL => CmEvent::DeviceRemoved(CmIdKey(event.id.addr())),
            kind::RDMA_CM_EVENT_ADDR_ERROR
            | kind::RDMA_CM_EVENT_ROUTE_ERROR
            | kind::RDMA_CM_EVENT_CONNECT_ERROR
            | kind::RDMA_CM_EVENT_UNREACHABLE => {
                let errno =
                    if event.status == 0 { libc::EHOSTUNREACH } else { event.status.saturating_abs() };
                CmEvent::Failed(io::Error::from_raw_os_error(errno))
            }
            _ => CmEvent::Other,
        }
    }
}

/// Returns a copy of an event's private data: the bytes that the peer has attached to its connection request, acceptance
/// or rejection. They may be padded with zeros.
fn private_data(event: &sys::rdma_cm_event) -> Vec<u8> {
    // SAFETY: reading a union needs the member that was written. It is `conn` for the port space of connections, which
    // all ids use.
    let param = unsafe { &event.param.conn };
    if param.private_data.is_null() {
        return Vec::new();
    }
    let len = usize::from(param.private_data_len);
    // SAFETY: `from_raw_parts` needs `len` valid bytes. The library provides them until the event is acknowledged.
    unsafe { std::slice::from_raw_parts(param.private_data.cast::<u8>(), len) }.to_vec()
}

/// Distinguishes an id from all others that exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CmIdKey(usize);

/// A connection endpoint in any state, or a listener.
pub(crate) struct CmId {
    pub(super) raw: NonNull<sys::rdma_cm_id>,
    events: Arc<CmEventChannel>,
}

// SAFETY: the library synchronises its calls for an id, which any thread may make.
unsafe impl Send for CmId {}
// SAFETY: the library synchronises its calls for an id, also if they are made at the same time.
unsafe impl Sync for CmId {}

impl std::fmt::Debug for CmId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CmId")
    }
}

impl Drop for CmId {
    fn drop(&mut self) {
        // SAFETY: `rdma_destroy_id` needs an id without a queue pair and without unacknowledged events. `QueuePair`
        // keeps its id, and `take_event` acknowledges every event.
        unsafe { sys::rdma_destroy_id(self.raw.as_ptr()) };
    }
}

impl CmId {
    /// Creates an id without an address.
    pub(crate) fn new(events: &Arc<CmEventChannel>) -> Result<Self, VerbsError> {
        let mut raw = null_mut();
        let channel = events.raw();
        // SAFETY: `rdma_create_id` needs an existing channel, which the new id keeps, and writes a pointer to `raw`.
        let answer = unsafe {
            sys::rdma_create_id(channel, &raw mut raw, null_mut(), sys::rdma_port_space::RDMA_PS_TCP)
        };
        check_errno("rdma_create_id", answer)?;
        Ok(Self { raw: check_pointer("rdma_create_id", raw)?, events: Arc::clone(events) })
    }

    /// Returns the key by which events refer to this id.
    pub(crate) fn key(&self) -> CmIdKey {
        CmIdKey(self.raw.as_ptr().addr())
    }

    /// Returns the channel that receives the events of this id.
    pub(crate) fn events(&self) -> &Arc<CmEventChannel> {
        &self.events
    }

    /// Moves the id to another event channel. All earlier events must have been taken.
    pub(crate) fn migrate(&mut self, events: &Arc<CmEventChannel>) -> Result<(), VerbsError> {
        let channel = events.raw();
        // SAFETY: `rdma_migrate_id` needs an existing id and an existing channel. The id keeps the new channel from
        // here on.
        check_errno("rdma_migrate_id", unsafe { sys::rdma_migrate_id(self.raw.as_ptr(), channel) })?;
        self.events = Arc::clone(events);
        Ok(())
    }

    /// Binds the id to a local address, and thereby to the device that has the address.
    pub(super) fn bind(&self, address: SocketAddr) -> Result<(), VerbsError> {
        let address = CmAddress::new(address, Some(address));
        // SAFETY: `rdma_bind_addr` needs an existing id and a complete address, which it only reads.
        let answer = unsafe { sys::rdma_bind_addr(self.raw.as_ptr(), address.as_ptr()) };
        check_errno("rdma_bind_addr", answer)
    }

    /// Accepts connections at `address`. Up to `backlog` of them may wait.
    pub(crate) fn listen(&self, address: SocketAddr, backlog: i32) -> Result<(), VerbsError> {
        self.bind(address)?;
        // SAFETY: `rdma_listen` needs an existing id, which was bound above.
        check_errno("rdma_listen", unsafe { sys::rdma_listen(self.raw.as_ptr(), backlog) })
    }

    /// Starts to find the local RDMA device that reaches the peer at `address`. `source` selects that device by its
    /// address, if it is given. An event reports the result.
    pub(crate) fn resolve_address(
        &self,
        source: Option<SocketAddr>,
        address: SocketAddr,
        timeout_ms: i32,
    ) -> Result<(), VerbsError> {
        let address = CmAddress::new(address, source);
        let source = source.map(|source| CmAddress::new(source, Some(source)));
        let source_pointer = source.as_ref().map_or(null_mut(), CmAddress::as_ptr);
        // SAFETY: `rdma_resolve_addr` needs an existing id and complete addresses, which it only reads. The source may
        // be null.
        let answer = unsafe {
            sys::rdma_resolve_addr(self.raw.as_ptr(), source_pointer, address.as_ptr(), timeout_ms)
        };
        check_errno("rdma_resolve_addr", answer)
    }

    /// Starts to resolve the route to the peer, after [`CmId::resolve_address`] has succeeded. An event reports the
    /// result.
    pub(crate) fn resolve_route(&self, timeout_ms: i32) -> Result<(), VerbsError> {
        // SAFETY: `rdma_resolve_route` needs an existing id, which `self` owns.
        check_errno("rdma_resolve_route", unsafe { sys::rdma_resolve_route(self.raw.as_ptr(), timeout_ms) })
    }

    /// Sets how long the device waits for an acknowledgement before it sends again: 4.096 us times two to the power of
    /// `exponent`. Kernels without this option keep their default.
    pub(crate) fn set_ack_timeout(&self, exponent: u8) {
        let _optional = self.set_option(OPTION_ACK_TIMEOUT, &exponent);
    }

    /// Sets the traffic class of a RoCE connection in both directions, before its route is resolved.
    pub(crate) fn set_traffic_class(&self, traffic_class: u8) -> Result<(), VerbsError> {
        self.set_option(OPTION_TYPE_OF_SERVICE, &traffic_class)
    }

    /// Gives this id the InfiniBand route of the id `resolved`, but with `service_level`. Both ids must lead to the same
    /// address. The call replaces [`CmId::resolve_route`], and an event reports the result.
    ///
    /// *Source*: `ucma_set_ib_path` in the kernel's drivers/infiniband/core/ucma.c.
    pub(crate) fn copy_route(&self, resolved: &Self, service_level: u8) -> Result<(), VerbsError> {
        // SAFETY: `as_ref` needs a valid pointer. The id exists as long as `resolved`.
        let route = unsafe { resolved.raw.as_ref() }.route.path_rec;
        let Some(route) = NonNull::new(route) else {
            return Err(VerbsError::Call {
                call: "rdma_resolve_route",
                source: io::ErrorKind::NotFound.into(),
            });
        };
        // SAFETY: `as_ref` needs a valid pointer. The library keeps the route until the id is destroyed.
        let route = unsafe { route.as_ref() };

        let path = path_record(route, service_level);
        self.set_option(OPTION_PATH, &sys::ibv_path_data { flags: PATH_FLAGS, reserved: 0, path })
    }

    fn set_option<T>(&self, option: CmOption, value: &T) -> Result<(), VerbsError> {
        let value = std::ptr::from_ref(value).cast_mut().cast();
        // SAFETY: `rdma_set_option` needs an existing id and a value of the stated length, which it only reads. The kernel
        // verifies the length for the option.
        let answer = unsafe {
            sys::rdma_set_option(self.raw.as_ptr(), option.level, option.name, value, size_of::<T>())
        };
        check_errno("rdma_set_option", answer)
    }

    /// Refuses the connection that a peer requested, with this private data.
    pub(crate) fn reject(&self, private_data: &[u8]) -> Result<(), VerbsError> {
        let len = u8::try_from(private_data.len()).expect("private data is shorter than 256 bytes");
        // SAFETY: `rdma_reject` needs an existing id and `len` valid bytes, which it reads before it returns.
        let answer = unsafe { sys::rdma_reject(self.raw.as_ptr(), private_data.as_ptr().cast(), len) };
        check_errno("rdma_reject", answer)
    }

    /// Returns the peer's address; `None` if the id has none yet.
    pub(crate) fn peer_address(&self) -> Option<SocketAddr> {
        // SAFETY: `as_ref` needs a valid pointer. The id exists as long as `self`.
        let id = unsafe { self.raw.as_ref() };
        // SAFETY: reading a union needs an initialised member. This one covers all others, and the library initialises
        // it with the id.
        socket_address(unsafe { id.route.addr.dst_addr_union.dst_storage })
    }

    /// Returns the address of the device that the id was resolved to.
    pub(crate) fn local_address(&self) -> Option<SocketAddr> {
        // SAFETY: `as_ref` needs a valid pointer. The id exists as long as `self`.
        let id = unsafe { self.raw.as_ref() };
        // SAFETY: reading a union needs an initialised member, as in `peer_address`.
        socket_address(unsafe { id.route.addr.src_addr_union.src_storage })
    }

    /// Returns the local GID and that of the peer, between which the packets travel; `None` if the device has no such route,
    /// as with iWARP. Unlike [`Self::peer_address`], the peer cannot state a false one and still receive packets.
    pub(crate) fn route_gids(&self) -> Option<[IpAddr; 2]> {
        // SAFETY: `as_ref` needs a valid pointer. The id exists as long as `self`.
        let route = NonNull::new(unsafe { self.raw.as_ref() }.route.path_rec)?;
        // SAFETY: `as_ref` needs a valid pointer. The library keeps the route until the id is destroyed.
        let route = unsafe { route.as_ref() };
        // SAFETY: reading a union needs an initialised member. This one covers all bytes of a GID.
        let gids = [route.sgid, route.dgid].map(|gid| IpAddr::from(unsafe { gid.raw }));
        if gids.iter().any(IpAddr::is_unspecified) { None } else { Some(gids) }
    }

    /// Whether the addresses of the id are GIDs.
    pub(crate) fn uses_gids(&self) -> bool {
        // SAFETY: `as_ref` needs a valid pointer. The id exists as long as `self`.
        let id = unsafe { self.raw.as_ref() };
        // SAFETY: reading a union needs an initialised member, as in `peer_address`.
        let storage = unsafe { id.route.addr.src_addr_union.src_storage };
        storage.ss_family == AF_IB
    }

    /// Returns the number of zero bytes before the private data in this id's connection request. Only requests between
    /// GIDs have them: see [`GID_REQUEST_HEADER_BYTES`].
    fn request_header_bytes(&self) -> usize {
        if self.uses_gids() { GID_REQUEST_HEADER_BYTES } else { 0 }
    }

    /// Requests a connection for the queue pair with this number, with this private data. An event reports the response.
    pub(super) fn connect(&self, queue_pair_number: u32, private_data: &[u8]) -> Result<(), VerbsError> {
        let mut with_header = vec![0; self.request_header_bytes()];
        with_header.extend(private_data);
        let mut param = connection_parameters(&with_header);
        param.qp_num = queue_pair_number;
        // SAFETY: `rdma_connect` needs an existing id and valid parameters. It reads them, and the private data, before
        // it returns.
        check_errno("rdma_connect", unsafe { sys::rdma_connect(self.raw.as_ptr(), &raw mut param) })
    }

    /// Confirms the peer's response, after the queue pair has become ready to send.
    pub(super) fn establish(&self) -> Result<(), VerbsError> {
        // SAFETY: `rdma_establish` needs an existing id.
        check_errno("rdma_establish", unsafe { sys::rdma_establish(self.raw.as_ptr()) })
    }

    /// Accepts the connection that the peer requested, with this private data.
    pub(super) fn accept(&self, private_data: &[u8]) -> Result<(), VerbsError> {
        let mut param = connection_parameters(private_data);
        // SAFETY: `rdma_accept` needs an existing id and valid parameters. It reads them, and the private data, before
        // it returns.
        check_errno("rdma_accept", unsafe { sys::rdma_accept(self.raw.as_ptr(), &raw mut param) })
    }

    pub(super) fn disconnect(&self) {
        // SAFETY: `rdma_disconnect` needs an existing id. It fails only if there is no connection, which is the
        // intended state.
        unsafe { sys::rdma_disconnect(self.raw.as_ptr()) };
    }
}

/// Converts a route of the library to the record that the kernel accepts, with another service level.
fn path_record(route: &sys::ibv_sa_path_rec, service_level: u8) -> sys::ibv_path_record {
    let flow_label_and_hop_limit = u32::from_be(route.flow_label) << 8 | u32::from(route.hop_limit);
    let reversible_bit = if route.reversible == 0 { 0 } else { PATH_REVERSIBLE };
    let path_count = 1;
    sys::ibv_path_record {
        service_id: 0,
        dgid: route.dgid,
        sgid: route.sgid,
        dlid: route.dlid,
        slid: route.slid,
        flowlabel_hoplimit: flow_label_and_hop_limit.to_be(),
        tclass: route.traffic_class,
        reversible_numpath: reversible_bit | path_count,
        pkey: route.pkey,
        qosclass_sl: u16::from(service_level).to_be(),
        mtu: PATH_EXACTLY | route.mtu,
        rate: PATH_EXACTLY | route.rate,
        packetlifetime: PATH_EXACTLY | route.packet_life_time,
        preference: 0,
        reserved: [0; 6],
    }
}

/// Returns the parameters for `rdma_connect` or `rdma_accept`. They point to `private_data`, so the caller must keep that
/// until the call has returned.
fn connection_parameters(private_data: &[u8]) -> sys::rdma_conn_param {
    // SAFETY: `zeroed` needs a type for which all zeros are valid. This structure consists of numbers and a pointer.
    let mut param: sys::rdma_conn_param = unsafe { zeroed() };
    param.private_data = private_data.as_ptr().cast();
    param.private_data_len =
        u8::try_from(private_data.len()).expect("private data is shorter than 256 bytes");

    // `RDMA_MAX_RESP_RES` and `RDMA_MAX_INIT_DEPTH`: as many concurrent reads as the devices support.
    param.responder_resources = u8::MAX;
    param.initiator_depth = u8::MAX;

    // A message is sent up to seven times. With the value 7, some devices would retry for ever.
    param.retry_count = 6;
    // With the value 7, all devices retry for as long as the peer has no space for a message.
    param.rnr_retry_count = 7;
    param
}
