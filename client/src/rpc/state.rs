//! The state that all clones of a client share.
//!
//! Each operation is a method of [`ClientState`], in the module of its subject. [`Client`](crate::Client)
//! documents the public ones.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_fabric::RdmaDevices;
use hearth_proto::limits::CALL_DEADLINE_MS_MAX;
use hearth_tls::Tls;
use parking_lot::Mutex;

use super::seed_comparison::SeedComparison;
use crate::config::ClientConfig;
use crate::error::DiscoveryError;
use crate::nodes::{ControlPeer, RecentMisses, Topology, TransferLog};

/// Configuration, known nodes and measurements of a client.
pub(crate) struct ClientState {
    pub(crate) config: ClientConfig,
    pub(crate) topology: Topology,
    pub(crate) transfer_log: TransferLog,
    pub(crate) recent_misses: Mutex<RecentMisses>,
    pub(super) seed_comparison: SeedComparison,
}

impl ClientState {
    /// Checks the seeds and creates the state, without connecting to any node. For a tenant's certificate, this turns
    /// shared memory and RDMA off.
    pub(crate) fn new(mut config: ClientConfig) -> Result<Self, DiscoveryError> {
        if config.seeds.is_empty() {
            return Err(DiscoveryError::NoSeed);
        }
        if config.tenant().is_some() {
            // Shared memory and RDMA have no client certificates, so nodes would assign the tenant to the default
            // namespace.
            config.socket_dir = None;
            config.rdma = RdmaDevices::Off;
        }

        let mut seeds = Vec::new();
        for address in &config.seeds {
            let Some(seed) = parse_seed(address, config.tls.as_ref()) else {
                return Err(DiscoveryError::BadSeed { seed: address.clone() });
            };
            seeds.push(Arc::new(seed));
        }
        Ok(Self {
            topology: Topology::new(seeds, config.cluster, config.tls.clone()),
            transfer_log: TransferLog::default(),
            recent_misses: Mutex::default(),
            seed_comparison: SeedComparison::default(),
            config,
        })
    }

    /// Returns the deadline of a call that starts now. `None` stands for the configured timeout, and every timeout is
    /// limited to [`CALL_DEADLINE_MS_MAX`].
    pub(crate) fn deadline(&self, timeout: Option<Duration>) -> Instant {
        let timeout = timeout.unwrap_or(self.config.deadline);
        Instant::now() + timeout.min(Duration::from_millis(CALL_DEADLINE_MS_MAX))
    }
}

/// Returns the gRPC services at an address; `None` unless it has the form `HOST:PORT`.
fn parse_seed(address: &str, tls: Option<&Tls>) -> Option<ControlPeer> {
    let (host, port) = address.rsplit_once(':')?;
    if host.is_empty() || host.contains('/') || port.parse::<u16>().is_err() {
        return None;
    }
    ControlPeer::new(address, tls)
}
