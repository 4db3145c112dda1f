//! Establishes RDMA connections: resolves the peer's address to a device, and performs the handshake.

mod listener;

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use hearth_proto::ClusterId;
use hearth_proto::frame::{Goodbye, GoodbyeReason};
use hearth_proto::limits::RDMA_RESOLVE_MS_MAX;

pub use self::listener::{ListenError, RdmaListener};
use super::channel::RdmaChannel;
use super::class::RdmaClass;
use super::handshake::{Handshake, decode_refusal, encode_refusal};
use super::source::warn_once;
use crate::drivers::verbs::{
    CmEvent, CmEventChannel, CmId, ConnectionEnd, ProtectionDomain, RdmaPort, VerbsError, blocking,
    find_device,
};

/// Exponent of the acknowledgement timeout, about a quarter of a second. After seven attempts a peer counts as
/// unreachable, two seconds after its cable has failed. That is enough for a switch to find another route.
const ACK_TIMEOUT_EXPONENT: u8 = 16;

/// Why no RDMA connection was established.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RdmaConnectError {
    /// This host cannot use RDMA.
    #[error(transparent)]
    Verbs(#[from] VerbsError),
    /// The peer was not found, or does not respond.
    #[error("the peer does not respond")]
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
    /// Every peer that responds gets access to the memory.
    None,
    /// The memory must stay unreachable until the TLS handshake has completed (INV-TENANT).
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
    let id = resolve_address(address, source).await?;
    let local_address = id.local_address();
    let port =
        blocking(move || Ok(local_address.and_then(|local| RdmaPort::with_address(local.ip())))).await?;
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
    // On InfiniBand, the library may ask the daemon `ibacm` for the route, and waits for its response.
    let id = blocking(move || id.resolve_route(RDMA_RESOLVE_MS_MAX as i32).map(|()| id)).await?;
    wait_for_event(id.events(), |event| matches!(event, CmEvent::RouteResolved)).await?;
    if !is_infiniband {
        return Ok(id);
    }
    let Some(service_level) = class.service_level else { return Ok(id) };

    // On InfiniBand the subnet manager has chosen the service level. An id's route cannot be changed, so a second id gets a
    // copy of the route with the wanted level.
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
    let id = blocking(move || {
        find_device()?;
        let id = Arc::new(CmId::new(&CmEventChannel::open()?)?);
        id.resolve_address(source, address, RDMA_RESOLVE_MS_MAX as i32)?;
        Ok(id)
    })
    .await?;
    wait_for_event(id.events(), |event| matches!(event, CmEvent::AddressResolved)).await?;
    id.set_ack_timeout(ACK_TIMEOUT_EXPONENT);
    Ok(id)
}

/// Connects an id from [`resolve`] to its peer, which must belong to `cluster` unless that id is zero. `domain` must belong
/// to the id's device. The returned channel receives nothing until the caller runs [`RdmaChannel::run`]. The peer can access
/// no memory until the caller creates the [`super::ExposedMemory`]. With TLS, a device whose driver does not ensure that is
/// refused.
///
/// *Cancel safety*: dropping the future cancels the attempt.
pub(crate) async fn connect(
    id: Arc<CmId>,
    domain: &Arc<ProtectionDomain>,
    cluster: ClusterId,
    authentication: PeerAuthentication,
) -> Result<Arc<RdmaChannel>, RdmaConnectError> {
    let events = Arc::clone(id.events());
    let domain = Arc::clone(domain);
    let prepared = blocking(move || {
        let prepared = RdmaChannel::prepare(id, domain, ConnectionEnd::Connecting)?;
        if authentication == PeerAuthentication::Tls {
            prepared.pair.verify_closed_to_peer()?;
        }
        prepared.pair.connect(&Handshake::new(cluster).encode())?;
        Ok(prepared)
    })
    .await?;

    let answer =
        wait_for_event(&events, |event| matches!(event, CmEvent::Response(_) | CmEvent::Established(_)))
            .await?;
    let private_data = match answer {
        CmEvent::Response(private_data) => {
            let pair = Arc::clone(&prepared.pair);
            blocking(move || pair.establish()).await?;
            private_data
        }
        CmEvent::Established(private_data) => private_data,
        _ => unreachable!("the event matches"),
    };
    let peer = Handshake::decode(&private_data).map_err(RdmaConnectError::NotHearth)?;
    Ok(RdmaChannel::new(prepared, peer))
}

/// Waits for an event for which `is_wanted` is true. Events that abort the attempt become errors, and the rest are skipped.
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

/// A peer that requests a connection.
pub(crate) struct ConnectionRequest {
    id: CmId,
    private_data: Vec<u8>,
}

impl ConnectionRequest {
    pub(crate) fn peer_address(&self) -> Option<SocketAddr> {
        self.id.peer_address()
    }

    /// Returns the address under which the listener counts this peer's connections. The listener compares only the first 64
    /// bits of an IPv6 address. In a GID these bits are equal for the whole subnet, so a GID's two halves are swapped.
    pub(crate) fn peer_identity(&self) -> Option<IpAddr> {
        match self.peer_address()?.ip() {
            IpAddr::V6(gid) if self.id.uses_gids() => {
                Some(Ipv6Addr::from_bits(gid.to_bits().rotate_left(64)).into())
            }
            address => Some(address),
        }
    }

    /// Refuses the connection with a reason.
    pub(in crate::rdma) fn refuse(self, reason: GoodbyeReason) {
        // If the reason cannot be sent, the peer detects the rejection by itself.
        let _not_notified = self.id.reject(&encode_refusal(reason));
    }

    /// Accepts the connection, and waits until it is established. The peer is refused if its handshake is invalid, or if it
    /// expects a cluster other than `cluster`.
    ///
    /// `domain` returns the protection domain for the connection's device. The returned channel receives nothing until the
    /// caller runs [`RdmaChannel::run`].
    ///
    /// *Cancel safety*: dropping the future closes the connection.
    pub(crate) async fn accept(
        self,
        cluster: ClusterId,
        domain: impl FnOnce(&Arc<CmId>) -> Result<Arc<ProtectionDomain>, VerbsError> + Send + 'static,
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

        let mut id = self.id;
        let prepared = blocking(move || {
            // The id has reported to the listener so far. From now on, the connection receives its events itself.
            id.migrate(&CmEventChannel::open()?)?;
            id.set_ack_timeout(ACK_TIMEOUT_EXPONENT);

            let id = Arc::new(id);
            let domain = domain(&id)?;
            let prepared = RdmaChannel::prepare(id, domain, ConnectionEnd::Accepting)?;
            prepared.pair.accept(&Handshake::new(cluster).encode())?;
            Ok(prepared)
        })
        .await?;
        wait_for_event(prepared.pair.id().events(), |event| matches!(event, CmEvent::Established(_))).await?;
        Ok(RdmaChannel::new(prepared, handshake))
    }
}
