//! The RDMA connections to a node's block service, which open in the background.

use std::sync::{Arc, LazyLock, Once};
use std::time::{Duration, Instant};

use hearth_fabric::{
    ConnectError, Connection, ConnectionOptions, Locality, RdmaDevices, RdmaRoute, RdmaRoutes, VerbsError,
};
use hearth_proto::limits::RDMA_CONNECT_MS_MAX;

use super::{DataPeer, RDMA_IDLE_FACTOR, connection_options};
use crate::config::ClientConfig;
use crate::health::FailureCause;

/// A call waits for a new RDMA connection for at most its remaining time divided by this.
const RDMA_WAIT_DIVISOR: u32 = 20;

impl DataPeer {
    /// Opens, in the background, the RDMA connections to this node that are missing. Each *rail* is one route: a local device
    /// paired with a device on the node. Calls in flight on TCP finish there.
    pub(super) fn connect_rdma(self: &Arc<Self>, config: &ClientConfig) {
        if config.rdma == RdmaDevices::Off || !self.rails.lock().has_addresses() {
            return;
        }
        let now = Instant::now();
        let gpus = config.memory.gpu_localities();
        let is_local = self.uses_shm();
        // From a node on this host, RDMA carries only loads into GPUs. All else uses shared memory (docs/internals/fabric.md).
        if is_local && gpus.is_empty() {
            return;
        }

        self.refresh_rdma_routes(config, &gpus, is_local, now);

        let connections = self.connections.lock();
        let due_routes = self.rails.lock().begin_connecting(now, |route| connections.has_rail(route));
        drop(connections);
        for route in due_routes {
            let peer = Arc::clone(self);
            let options = ConnectionOptions { is_loopback: is_local, ..connection_options(config) };
            let idle_timeout = config.idle_timeout * RDMA_IDLE_FACTOR;
            tokio::spawn(async move {
                let deadline = Instant::now() + Duration::from_millis(RDMA_CONNECT_MS_MAX);
                let connected = Connection::rdma(&route.to, route.from, options, deadline).await;
                peer.finish_rdma_attempt(&route, connected, idle_timeout);
            });
        }
    }

    /// Chooses the RDMA routes again if they are old, or if the node's addresses or the number of `gpus` have changed, and
    /// closes the connections that are no longer needed. `is_local` is true for a node on this host.
    pub(super) fn refresh_rdma_routes(
        &self,
        config: &ClientConfig,
        gpus: &[Locality],
        is_local: bool,
        now: Instant,
    ) {
        let mut rails = self.rails.lock();
        rails.set_local(is_local);
        let has_new_routes = rails.refresh(now, gpus.len(), |addresses| {
            if is_local {
                config.rdma.loopback_routes(addresses, gpus)
            } else {
                rdma_routes(config, addresses)
            }
        });
        drop(rails);

        if has_new_routes {
            self.close_spare_rails();
        }
    }

    /// Handles a finished connection attempt on an RDMA route. A new connection joins the pool, and a failure pauses the
    /// route. In both cases, the calls that wait for the attempt are woken.
    fn finish_rdma_attempt(
        self: &Arc<Self>,
        route: &RdmaRoute,
        connected: Result<Connection, ConnectError>,
        idle_timeout: Duration,
    ) {
        let mut has_succeeded = false;
        if let Err(ConnectError::NoRdma(error)) = &connected
            && error.is_absence()
        {
            warn_of_unusable_rdma(error);
        } else {
            match self.check_node(connected) {
                Ok(connection) => {
                    self.log_first_use(&connection);
                    self.connections.add_rdma(connection, route.clone(), idle_timeout);
                    has_succeeded = true;
                }
                Err(cause) => self.warn_of_failed_route(route, &cause),
            }
        }

        self.rails.lock().finish_connecting(route, has_succeeded, Instant::now());
        self.close_spare_rails();
        self.rdma_attempt_ended.notify_waiters();
    }

    /// Logs the first failure to connect to this node by RDMA.
    fn warn_of_failed_route(&self, route: &RdmaRoute, cause: &FailureCause) {
        let consequence_and_fix = if self.uses_shm() {
            "CPUs copy its blocks to the GPU; check the link of the device (`rdma link`)"
        } else {
            "blocks use another device, or TCP if none works; check the links of both devices (`rdma link`), or select \
             devices with HEARTH_RDMA"
        };
        self.rdma_warning.call_once(|| {
            let node = self.health.describe();
            tracing::warn!("cannot connect by RDMA {route} of {node}: {cause}; {consequence_and_fix}");
        });
    }

    /// Closes the RDMA connections that better routes have replaced.
    fn close_spare_rails(&self) {
        let mut connections = self.connections.lock();
        let kept_routes = self.rails.lock().routes_to_keep(|route| connections.has_rail(route));
        // Without shared memory, the old connections remain until a connection on a new route is open.
        if !kept_routes.is_empty() || connections.uses_shm() {
            connections.retain_rails(&kept_routes);
        }
    }

    /// Waits for an RDMA connection that is about to open, for a small part of the time until `deadline` (INV-HARMLESS).
    ///
    /// Connecting takes milliseconds. Without the wait, the first load from each node would pass through TCP and a CPU, and so
    /// would the first one after an idle period.
    pub(super) async fn wait_for_rdma(&self, deadline: Instant) {
        // The future exists before the check, so that it cannot miss the attempt's completion.
        let attempt_ended = self.rdma_attempt_ended.notified();
        let Some(attempt_started) = self.rails.lock().promising_attempt() else { return };

        // The limit counts from the start of the attempt, so that an attempt that hangs does not delay later calls.
        let now = Instant::now();
        let wait_max = deadline.saturating_duration_since(now) / RDMA_WAIT_DIVISOR;
        let until = attempt_started + wait_max;
        if now < until {
            let _is_late = tokio::time::timeout_at(until.into(), attempt_ended).await;
        }
    }
}

/// Logs once why this process cannot use the RDMA devices of its host. For a host without any, TCP is normal.
fn warn_of_unusable_rdma(error: &VerbsError) {
    static WARNING: Once = Once::new();
    if matches!(error, VerbsError::NoDevice) {
        return;
    }
    let fix = error.fix();
    WARNING
        .call_once(|| tracing::warn!("blocks use TCP although this host has RDMA devices: {error}; {fix}"));
}

/// Returns the RDMA routes of this client to a node with these comma-separated addresses.
pub(crate) fn rdma_routes(config: &ClientConfig, addresses: &str) -> RdmaRoutes {
    // Without a GPU, a process uses the same NICs for all nodes, so that it registers its memory only with those.
    static SPREAD: LazyLock<usize> = LazyLock::new(|| uuid::Uuid::new_v4().as_u128() as usize);
    config.rdma.routes(addresses, &config.memory.gpu_localities(), *SPREAD)
}
