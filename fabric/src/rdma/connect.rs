//! Establishes RDMA connections: resolves the peer's address to a device, and performs the handshake.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::OptionFuture;
use hearth_proto::ClusterId;
use hearth_proto::frame::{Goodbye, GoodbyeReason};
use hearth_proto::limits::RDMA_RESOLVE_MS_MAX;
use parking_lot::Mutex;

use super::channel::RdmaChannel;
use super::class::RdmaClass;
use super::handshake::{Handshake, decode_refusal, encode_refusal};
use super::source::warn_once;
use crate::drivers::verbs::{
    Access, CmEvent, CmEventChannel, CmId, CmIdKey, ConnectionEnd, ProtectionDomain, RdmaPort, VerbsError,
    close_removed_devices, find_device,
};

/// Maximum number of RDMA connections that wait to be accepted.
const RDMA_BACKLOG: i32 = 128;
/// Pause before a node checks whether a removed RDMA device is back. No event reports that, and clients use TCP meanwhile.
const LISTEN_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Exponent of the acknowledgement timeout, about a quarter of a second. After seven attempts a peer counts as
/// unreachable, two seconds after its cable has failed. That is enough for a switch to find another route.
const ACK_TIMEOUT_EXPONENT: u8 = 16;

/// Why no RDMA connection was established.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RdmaConnectError {
    /// This host cannot use RDMA.
    #[error(transparent)]
    Verbs(#[from] VerbsError),
    /// The peer was not found, or does not answer.
    #[error("the peer does not answer")]
    Unreachable(#[source] io::Error),
    /// The peer refused the connection.
    #[error("the peer refused: {0}")]
    Refused(GoodbyeReason),
    /// The peer is not a Hearth node, or has an incompatible version.
    #[error("the peer is not a compatible Hearth node: {}", .0.text())]
    NotHearth(Goodbye),
}

/// How a new connection identifies its peer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerAuthentication {
    /// Every peer that answers gets access to the memory.
    None,
    /// The memory must stay unreachable until the handshake of TLS has ended (INV-TENANT).
    Tls,
}

/// Finds the local RDMA device and the route to the peer at `address`, and returns an id that is ready for [`connect`].
/// `source` selects the local device by its address, if it is given.
///
/// The route uses the class of service `class`. If the device refuses that class, the call logs a warning and uses the
/// default.
pub(crate) async fn resolve(
    address: SocketAddr,
    source: Option<SocketAddr>,
    class: RdmaClass,
) -> Result<Arc<CmId>, RdmaConnectError> {
    find_device()?;
    let id = resolve_address(address, source).await?;
    let port = id.local_address().and_then(|local| RdmaPort::with_address(local.ip()));
    let is_infiniband = port.as_ref().is_some_and(|port| port.gid().is_some());
    let device = match port {
        Some(port) => port.device_name,
        None => "the RDMA device".to_owned(),
    };

    // RoCE takes its traffic class before the route is resolved.
    if !is_infiniband
        && let Some(traffic_class) = class.traffic_class
        && id.set_traffic_class(traffic_class).is_err()
    {
        warn_once(format!(
            "{device} refuses the traffic class {traffic_class}, so its packets use the default class, which may lose \
             them; check HEARTH_RDMA_TRAFFIC_CLASS, NCCL_IB_TC or --rdma-traffic-class"
        ));
    }
    id.resolve_route(RDMA_RESOLVE_MS_MAX as i32)?;
    wait_for_event(id.events(), |event| matches!(event, CmEvent::RouteResolved)).await?;
    if !is_infiniband {
        return Ok(id);
    }
    let Some(service_level) = class.service_level else { return Ok(id) };

    // On InfiniBand the subnet manager has chosen the service level. The route of an id cannot be changed, so a second id
    // gets a copy of the route with the wanted level.
    let with_level = resolve_address(address, source).await?;
    if with_level.copy_route(&id, service_level).is_err() {
        warn_once(format!(
            "{device} refuses the service level {service_level}, so the subnet manager chooses it; check \
             HEARTH_RDMA_SERVICE_LEVEL, NCCL_IB_SL or --rdma-service-level"
        ));
        return Ok(id);
    }
    wait_for_event(with_level.events(), |event| matches!(event, CmEvent::RouteResolved)).await?;
    Ok(with_level)
}

/// Creates an id, and binds it to the local RDMA device that reaches `address`, or to the device with the address
/// `source`. The id has no route yet.
async fn resolve_address(
    address: SocketAddr,
    source: Option<SocketAddr>,
) -> Result<Arc<CmId>, RdmaConnectError> {
    let id = Arc::new(CmId::new(&CmEventChannel::open()?)?);
    id.resolve_address(source, address, RDMA_RESOLVE_MS_MAX as i32)?;
    wait_for_event(id.events(), |event| matches!(event, CmEvent::AddressResolved)).await?;
    id.set_ack_timeout(ACK_TIMEOUT_EXPONENT);
    Ok(id)
}

/// Connects an id from [`resolve`] to its peer, which must belong to `cluster` unless that id is zero. `domain` must
/// belong to the device of the id. The returned channel receives nothing until the caller runs [`RdmaChannel::run`].
/// The peer can access no memory until the caller creates the [`super::ExposedMemory`]. With TLS, a device whose driver
/// does not ensure that is refused.
///
/// *Cancel safety*: dropping the future ends the attempt.
pub(crate) async fn connect(
    id: Arc<CmId>,
    domain: &Arc<ProtectionDomain>,
    cluster: ClusterId,
    authentication: PeerAuthentication,
) -> Result<Arc<RdmaChannel>, RdmaConnectError> {
    let events = Arc::clone(id.events());
    let prepared = RdmaChannel::prepare(id, Arc::clone(domain), ConnectionEnd::Connecting)?;
    if authentication == PeerAuthentication::Tls {
        prepared.pair.verify_closed_to_peer()?;
    }
    prepared.pair.connect(&Handshake::new(cluster).encode())?;

    let answer =
        wait_for_event(&events, |event| matches!(event, CmEvent::Response(_) | CmEvent::Established(_)))
            .await?;
    let private_data = match answer {
        CmEvent::Response(private_data) => {
            prepared.pair.establish()?;
            private_data
        }
        CmEvent::Established(private_data) => private_data,
        _ => unreachable!("the event matches"),
    };
    let peer = Handshake::decode(&private_data).map_err(RdmaConnectError::NotHearth)?;
    Ok(RdmaChannel::new(prepared, peer))
}

/// Waits for an event for which `is_wanted` is true. Events that end the attempt become errors, and the rest are skipped.
async fn wait_for_event(
    events: &Arc<CmEventChannel>,
    is_wanted: impl Fn(&CmEvent) -> bool,
) -> Result<CmEvent, RdmaConnectError> {
    loop {
        match events.next().await? {
            event if is_wanted(&event) => return Ok(event),
            CmEvent::Failed(error) => return Err(RdmaConnectError::Unreachable(error)),
            CmEvent::Rejected(private_data) => {
                return match decode_refusal(&private_data) {
                    Some(reason) => Err(RdmaConnectError::Refused(reason)),
                    // A rejection without a reason comes from the kernel: no process listens there.
                    None => Err(RdmaConnectError::Unreachable(io::ErrorKind::ConnectionRefused.into())),
                };
            }
            CmEvent::Disconnected | CmEvent::DeviceRemoved(_) => {
                return Err(RdmaConnectError::Unreachable(io::ErrorKind::ConnectionReset.into()));
            }
            _ => {}
        }
    }
}

/// Accepts RDMA connections at one or more addresses. After a device was removed, it listens again when the device is
/// back.
pub struct RdmaListener {
    events: Arc<CmEventChannel>,
    state: Mutex<ListenerState>,
}

#[derive(Default)]
struct ListenerState {
    endpoints: Vec<ListenEndpoint>,
    /// When to check for removed devices, if there are any.
    retry_at: Option<Instant>,
    /// One for each device through which peers have connected. All connections of a device share it, because the node
    /// opens no memory to its peers.
    domains: Vec<Arc<ProtectionDomain>>,
}

/// One address of a listener.
struct ListenEndpoint {
    address: SocketAddr,
    /// The id that listens at the address; `None` while its device is removed.
    id: Option<CmId>,
}

impl RdmaListener {
    /// Listens at `address`. It is the IP address or the GID of an RDMA device, or unspecified, for all IP addresses.
    ///
    /// # Errors
    /// [`VerbsError`]: the host has no RDMA, or the address is in use.
    pub fn bind(address: SocketAddr) -> Result<Self, VerbsError> {
        find_device()?;
        let mut listener = Self { events: CmEventChannel::open()?, state: Mutex::default() };
        listener.add(address)?;
        Ok(listener)
    }

    /// Listens at another address as well.
    ///
    /// # Errors
    /// As for [`RdmaListener::bind`]. It continues to listen at its other addresses.
    pub fn add(&mut self, address: SocketAddr) -> Result<(), VerbsError> {
        let id = self.listen(address)?;
        self.state.lock().endpoints.push(ListenEndpoint { address, id: Some(id) });
        Ok(())
    }

    /// Stops listening at one of its addresses.
    pub fn remove(&mut self, address: SocketAddr) {
        self.state.lock().endpoints.retain(|endpoint| endpoint.address != address);
    }

    /// Registers the node's arena, which lies at the addresses `arena`, with the RDMA device that has the local address
    /// `address`. No transfer then has to wait for a registration. The call blocks the thread, and needs a tokio runtime.
    ///
    /// # Errors
    /// [`VerbsError`]: no device has the address, or it cannot register the arena.
    pub fn register_arena(&self, address: SocketAddr, arena: Range<usize>) -> Result<(), VerbsError> {
        let domain = ProtectionDomain::at(address)?;
        let is_registered = self.state.lock().domains.iter().any(|other| other.has_device_of(&domain));
        if is_registered {
            return Ok(());
        }

        domain.set_arena(arena, Access::Write);
        domain.register_arena()?;
        self.state.lock().domains.push(domain);
        Ok(())
    }

    /// Returns the names of the devices with which the arena is registered, such as `mlx5_0`.
    pub fn device_names(&self) -> Vec<String> {
        self.state.lock().domains.iter().map(|domain| domain.device_name()).collect()
    }

    /// Returns the addresses where the listener listens, or will listen again.
    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let addresses: Vec<_> = self.state.lock().endpoints.iter().map(|endpoint| endpoint.address).collect();
        addresses.into_iter()
    }

    /// Waits for the next peer that requests a connection. Meanwhile the call handles the removal of devices, and listens
    /// again at those that are back.
    ///
    /// *Cancel safety*: a request is removed only when it is returned.
    pub(crate) async fn next(&self) -> Result<ConnectionRequest, VerbsError> {
        loop {
            let retry_at = self.state.lock().retry_at;
            // Without a removed device, this future returns `None`, which disables its branch.
            let retry = OptionFuture::from(retry_at.map(|moment| tokio::time::sleep_until(moment.into())));
            tokio::select! {
                event = self.events.next() => match event? {
                    CmEvent::ConnectionRequest(id, private_data) => return Ok(ConnectionRequest { id, private_data }),
                    CmEvent::DeviceRemoved(id) => self.remove_device(id),
                    _ => {}
                },
                Some(()) = retry => self.retry_listening(),
            }
        }
    }

    /// Returns the protection domain that all accepted connections through the device of `id` share. The first call for a
    /// device creates the domain, and passes it to `initialize`.
    pub(crate) fn domain(
        &self,
        id: &Arc<CmId>,
        initialize: impl FnOnce(&ProtectionDomain),
    ) -> Result<Arc<ProtectionDomain>, VerbsError> {
        let mut state = self.state.lock();
        if let Some(domain) = state.domains.iter().find(|domain| domain.is_of(id)) {
            return Ok(Arc::clone(domain));
        }
        let domain = ProtectionDomain::new(id)?;
        initialize(&domain);
        state.domains.push(Arc::clone(&domain));
        Ok(domain)
    }

    /// Returns a new id that listens at `address`, and reports to the event channel of this listener.
    fn listen(&self, address: SocketAddr) -> Result<CmId, VerbsError> {
        let id = CmId::new(&self.events)?;
        id.listen(address, RDMA_BACKLOG)?;
        Ok(id)
    }

    /// Handles the removal of the device at which the id `removed` was listening: drops the id and the device's domain,
    /// and schedules the check for its return. Each connection releases its own resources.
    fn remove_device(&self, removed: CmIdKey) {
        let mut state = self.state.lock();
        let endpoint = state.endpoints.iter_mut().find(|endpoint| endpoint.has_id(removed));
        // The event is also reported for peers that were not accepted yet.
        let Some(endpoint) = endpoint else { return };
        let address = endpoint.address;
        let id = endpoint.id.take().expect("the endpoint was found by its id");

        tracing::warn!(%address, "fabric: the RDMA device was removed, clients use TCP until it is back");
        state.domains.retain(|domain| !domain.is_of(&id));
        state.retry_at = Some(next_retry());
    }

    /// Listens again at the addresses of removed devices that are back.
    fn retry_listening(&self) {
        close_removed_devices();
        let mut state = self.state.lock();
        for endpoint in state.endpoints.iter_mut().filter(|endpoint| endpoint.id.is_none()) {
            let address = endpoint.address;
            match self.listen(address) {
                Ok(listening) => {
                    tracing::info!(%address, "fabric: the RDMA device is back");
                    endpoint.id = Some(listening);
                }
                Err(error) => tracing::debug!(
                    error = &error as &dyn std::error::Error, %address,
                    "fabric: the RDMA device is not back"
                ),
            }
        }

        let is_device_missing = state.endpoints.iter().any(|endpoint| endpoint.id.is_none());
        state.retry_at = if is_device_missing { Some(next_retry()) } else { None };
    }
}

impl ListenEndpoint {
    fn has_id(&self, key: CmIdKey) -> bool {
        self.id.as_ref().is_some_and(|id| id.key() == key)
    }
}

/// Returns when to check next whether removed devices are back.
fn next_retry() -> Instant {
    Instant::now() + LISTEN_RETRY_PAUSE
}

/// A peer that requests a connection.
pub(crate) struct ConnectionRequest {
    id: CmId,
    private_data: Vec<u8>,
}

impl ConnectionRequest {
    pub(crate) fn peer_address(&self) -> Option<SocketAddr> {
        self.id.peer_address()
    }

    /// Returns the address under which the listener counts this peer's connections. The listener compares only the first
    /// 64 bits of an IPv6 address. In a GID these bits are equal for the whole subnet, so the two halves of a GID are
    /// swapped.
    pub(crate) fn peer_identity(&self) -> Option<IpAddr> {
        match self.peer_address()?.ip() {
            IpAddr::V6(gid) if self.id.uses_gids() => {
                Some(Ipv6Addr::from_bits(gid.to_bits().rotate_left(64)).into())
            }
            address => Some(address),
        }
    }

    /// Refuses the connection with a reason.
    pub(super) fn refuse(self, reason: GoodbyeReason) {
        // If the reason cannot be sent, the peer detects the end by itself.
        let _not_notified = self.id.reject(&encode_refusal(reason));
    }

    /// Accepts the connection, and waits until it is established. The peer is refused if its handshake is invalid, or if
    /// it expects another cluster than `cluster`.
    ///
    /// `domain` returns the protection domain for the device of the connection. The returned channel receives nothing
    /// until the caller runs [`RdmaChannel::run`].
    ///
    /// *Cancel safety*: dropping the future ends the connection.
    pub(crate) async fn accept(
        mut self,
        cluster: ClusterId,
        domain: impl FnOnce(&Arc<CmId>) -> Result<Arc<ProtectionDomain>, VerbsError>,
    ) -> Result<Arc<RdmaChannel>, RdmaConnectError> {
        let handshake = match Handshake::decode(&self.private_data) {
            Ok(handshake) => handshake,
            Err(goodbye) => {
                self.refuse(goodbye.reason);
                return Err(RdmaConnectError::NotHearth(goodbye));
            }
        };
        if !handshake.accepts_cluster(cluster) {
            self.refuse(GoodbyeReason::WrongCluster);
            return Err(RdmaConnectError::Refused(GoodbyeReason::WrongCluster));
        }

        // The id has reported to the listener so far. From now on, the connection receives its events itself.
        let events = CmEventChannel::open()?;
        self.id.migrate(&events)?;
        self.id.set_ack_timeout(ACK_TIMEOUT_EXPONENT);

        let id = Arc::new(self.id);
        let domain = domain(&id)?;
        let prepared = RdmaChannel::prepare(id, domain, ConnectionEnd::Accepting)?;
        prepared.pair.accept(&Handshake::new(cluster).encode())?;
        wait_for_event(&events, |event| matches!(event, CmEvent::Established(_))).await?;
        Ok(RdmaChannel::new(prepared, handshake))
    }
}
