//! The addresses at which a node accepts RDMA connections, and the devices that have registered its arena for them.

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hearth_proto::ClusterId;
use hearth_proto::frame::GoodbyeReason;
use hearth_proto::limits::RDMA_CONNECT_MS_MAX;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{ConnectionRequest, PeerAuthentication, RdmaConnectError, connect, resolve};
use crate::drivers::verbs::{
    Access, CmEvent, CmEventChannel, CmId, CmIdKey, DropOnBlockingThread, ProtectionDomain, VerbsError,
    blocking, close_removed_devices, find_device,
};
use crate::rdma::RdmaClass;

/// Maximum number of RDMA connections that wait to be accepted.
const RDMA_BACKLOG: i32 = 128;

/// Accepts RDMA connections at any number of addresses. Clones share them.
///
/// It stops listening at an address whose device is removed. Without addresses and registrations it has no event channel, so
/// that the `rdma_ucm` module can be unloaded.
#[derive(Clone, Default)]
pub struct RdmaListener(Arc<SharedListener>);

#[derive(Default)]
struct SharedListener {
    endpoints: Mutex<Vec<ListenEndpoint>>,
    endpoints_changed: Notify,
    /// One for each device. All connections of a device share it, because the node opens no memory to its peers.
    domains: Mutex<Vec<DeviceDomain>>,
}

/// One listening address. Its id has a dedicated event channel.
struct ListenEndpoint {
    address: SocketAddr,
    id: CmId,
}

struct DeviceDomain {
    domain: Arc<ProtectionDomain>,
    /// The domain was created for [`RdmaListener::register_arena`], and has its own events. Any other shares them with a
    /// connection.
    has_own_events: bool,
}

/// Why a node cannot serve at one of its RDMA addresses.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// The node cannot listen there.
    #[error(transparent)]
    Verbs(#[from] VerbsError),
    /// The node can listen there, but its own request has not arrived.
    #[error("the node cannot connect to itself")]
    Unreachable(#[source] io::Error),
}

impl ListenError {
    /// Returns what an operator can do about the error.
    pub fn fix(&self) -> &'static str {
        match self {
            Self::Verbs(error) => error.fix(),
            // The kernel looks for the listener of a GID only in the host's namespace: `cma_ib_id_from_event`.
            Self::Unreachable(_) => {
                "check `rdma link`; InfiniBand also needs a subnet manager, and a node in the host's network namespace"
            }
        }
    }
}

impl RdmaListener {
    /// Creates a listener with one address.
    ///
    /// # Errors
    /// As for [`RdmaListener::add`].
    pub fn bind(address: SocketAddr) -> Result<Self, VerbsError> {
        let listener = Self::default();
        listener.add(address)?;
        Ok(listener)
    }

    /// Verifies that a connection request reaches a listener at `address`, which must be free.
    ///
    /// # Errors
    /// [`ListenError`]. Peers cannot use the address then.
    pub async fn check_reachable(address: SocketAddr) -> Result<(), ListenError> {
        let source = SocketAddr::new(address.ip(), 0);
        let (listener, domain) =
            blocking(move || Ok((Self::bind(address)?, ProtectionDomain::at(source)?))).await?;
        // The refusal is the proof. A client that connects meanwhile tries again later.
        let refuse_all = async {
            loop {
                listener.next().await?.refuse(GoodbyeReason::Overloaded);
            }
        };
        let request = async {
            let id = resolve(address, Some(source), RdmaClass::default()).await?;
            connect(id, &domain, ClusterId::default(), PeerAuthentication::None).await.map(drop)
        };
        let result = tokio::select! {
            result = request => result,
            result = refuse_all => result,
            () = tokio::time::sleep(Duration::from_millis(RDMA_CONNECT_MS_MAX)) => {
                Err(RdmaConnectError::Unreachable(io::ErrorKind::TimedOut.into()))
            }
        };

        // The caller listens at the address next, so it must be free when this returns.
        blocking(move || {
            drop((listener, domain));
            Ok(())
        })
        .await?;
        match result {
            Err(RdmaConnectError::Refused(_)) => Ok(()),
            Err(RdmaConnectError::Verbs(error)) => Err(error.into()),
            Err(RdmaConnectError::Unreachable(error)) => Err(ListenError::Unreachable(error)),
            // Another listener has responded.
            Ok(()) | Err(RdmaConnectError::NotHearth(_)) => {
                Err(ListenError::Unreachable(io::ErrorKind::AddrInUse.into()))
            }
        }
    }

    /// Listens at `address`. It is the IP address or the GID of an RDMA device, or unspecified, for all IP addresses. The
    /// call blocks the thread, and needs a tokio runtime.
    ///
    /// # Errors
    /// [`VerbsError`]: the host has no RDMA, or the address is in use.
    pub fn add(&self, address: SocketAddr) -> Result<(), VerbsError> {
        find_device()?;
        let id = CmId::new(&CmEventChannel::open()?)?;
        id.listen(address, RDMA_BACKLOG)?;
        self.0.endpoints.lock().push(ListenEndpoint { address, id });
        self.0.endpoints_changed.notify_one();
        Ok(())
    }

    /// Stops listening at `address`. The call blocks the thread.
    pub fn remove(&self, address: SocketAddr) {
        drop(self.take_endpoint(|endpoint| endpoint.address == address));
    }

    /// Registers the node's arena, which lies at the addresses `arena`, with the RDMA device that has the local address
    /// `address`. No transfer then has to wait for a registration. The call blocks the thread, and needs a tokio runtime.
    ///
    /// # Errors
    /// [`VerbsError`]: no device has the address, or it cannot register the arena.
    pub fn register_arena(&self, address: SocketAddr, arena: Range<usize>) -> Result<(), VerbsError> {
        let domain = ProtectionDomain::at(address)?;
        let is_registered = self.0.domains.lock().iter().any(|other| other.domain.has_device_of(&domain));
        if is_registered {
            return Ok(());
        }

        domain.set_arena(arena, Access::Write);
        domain.register_arena()?;
        self.0.domains.lock().push(DeviceDomain { domain, has_own_events: true });
        Ok(())
    }

    /// Releases the registrations with devices that were removed from the host, and closes these devices. Some drivers can be
    /// unloaded, or add a device again, only after that. The call blocks the thread.
    pub fn release_removed_devices(&self) {
        let is_removed = |known: &mut DeviceDomain| known.has_own_events && known.domain.take_removal();
        let removed: Vec<DeviceDomain> = self.0.domains.lock().extract_if(.., is_removed).collect();
        if !removed.is_empty() {
            drop(removed);
            close_removed_devices();
        }
    }

    /// Returns the current listening addresses.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.0.endpoints.lock().iter().map(|endpoint| endpoint.address).collect()
    }

    /// Waits for the next peer that requests a connection. Meanwhile the call handles the removal of devices. Only one task
    /// may call it.
    ///
    /// *Cancel safety*: a request is removed only when it is returned.
    pub(crate) async fn next(&self) -> Result<ConnectionRequest, VerbsError> {
        loop {
            let channels: Vec<Arc<CmEventChannel>> =
                self.0.endpoints.lock().iter().map(|endpoint| Arc::clone(endpoint.id.events())).collect();
            let mut events: FuturesUnordered<_> = channels.iter().map(CmEventChannel::next).collect();
            tokio::select! {
                Some(event) = events.next() => match event? {
                    CmEvent::ConnectionRequest(id, private_data) => {
                        self.move_to_end(id.events());
                        return Ok(ConnectionRequest { id, private_data });
                    }
                    CmEvent::DeviceRemoved(id) => self.remove_device(id),
                    _ => {}
                },
                () = self.0.endpoints_changed.notified() => {}
            }
        }
    }

    /// Returns the protection domain that all accepted connections through the device of `id` share. The first call for a
    /// device without a registered arena creates the domain, and passes it to `initialize`.
    pub(crate) fn domain(
        &self,
        id: &Arc<CmId>,
        initialize: impl FnOnce(&ProtectionDomain),
    ) -> Result<Arc<ProtectionDomain>, VerbsError> {
        let mut domains = self.0.domains.lock();
        if let Some(known) = domains.iter().find(|known| known.domain.is_of(id)) {
            return Ok(Arc::clone(&known.domain));
        }
        let domain = ProtectionDomain::new(id)?;
        initialize(&domain);
        domains.push(DeviceDomain { domain: Arc::clone(&domain), has_own_events: false });
        Ok(domain)
    }

    /// Lets all other endpoints precede the one with these `events`, so that a busy one cannot keep them waiting.
    fn move_to_end(&self, events: &Arc<CmEventChannel>) {
        self.0.endpoints.lock().sort_by_key(|endpoint| Arc::ptr_eq(endpoint.id.events(), events));
    }

    /// Handles the removal of the device at which the id `removed` was listening. Each connection releases its own resources.
    fn remove_device(&self, removed: CmIdKey) {
        // The event is also reported for peers that were not accepted yet.
        let Some(endpoint) = self.take_endpoint(|endpoint| endpoint.id.key() == removed) else { return };
        let is_of_device =
            |known: &mut DeviceDomain| !known.has_own_events && known.domain.is_of(&endpoint.id);
        let domains: Vec<DeviceDomain> = self.0.domains.lock().extract_if(.., is_of_device).collect();
        drop(DropOnBlockingThread::new((domains, endpoint)));
    }

    fn take_endpoint(&self, is_wanted: impl Fn(&ListenEndpoint) -> bool) -> Option<ListenEndpoint> {
        let mut endpoints = self.0.endpoints.lock();
        let position = endpoints.iter().position(is_wanted)?;
        self.0.endpoints_changed.notify_one();
        Some(endpoints.remove(position))
    }
}
