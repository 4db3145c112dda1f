//! The steps that open a node's parts: certificates, data directory, cluster membership, block store and pool.
//!
//! The parent module decides their order.

mod membership;

use std::sync::Arc;
use std::time::Duration;

use hearth_cluster::{
    BootstrapError, Cluster, ClusterConfig, DataDir, JoinError, Member, NodeAddresses, ProposeError,
    StartError,
};
use hearth_pool::PoolConfig;
use hearth_pool_service::{ClusterHost, CopyDevices, Pool};
use hearth_store::{NumaNode, NvmeConfig, Store, StoreConfig};
use hearth_tls::{CertificateRole, Tls};
use tokio::net::TcpListener;

use super::frontend::Frontend;
use super::memory::{MemoryPlan, SystemMemory};
use super::store_adapters::DirectoryCopies;
use super::{Endpoints, NodeError};
use crate::config::Config;
use crate::findings::Discards;
use crate::formats::check_formats;
use crate::nics::Nics;
use crate::purge::DISK_TIER_FOLDER;

/// Delay between the first node's attempts to bootstrap the cluster while it cannot reach a majority. It is short, because
/// the node starts working as a member only after an attempt succeeds.
const BOOTSTRAP_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Without `--directory-memory`, the directory may use 1/N of the host's memory, where N is this value.
const DIRECTORY_MEMORY_DIVISOR: u64 = 4;

/// Reads the certificates in `--tls-dir`, and checks that they have the role of a node. Returns `None` without that
/// setting, and then warns if other hosts can reach the node.
pub(super) fn read_certificates(config: &Config) -> Result<Option<Tls>, NodeError> {
    if config.is_exposed() {
        tracing::warn!(
            "--insecure: SERVING BEYOND LOOPBACK WITHOUT TLS. Anyone who can reach these ports can read and write \
             every block"
        );
    }
    let Some(dir) = &config.tls_dir else { return Ok(None) };
    let tls = Tls::read(dir)?;
    match tls.role() {
        CertificateRole::Node => Ok(Some(tls)),
        role => Err(NodeError::Role { role: role.name() }),
    }
}

/// Opens the data directory, and checks that this build can read it and that it belongs to the configured node and cluster.
pub(super) fn open_data_dir(config: &Config, endpoints: &Endpoints) -> Result<DataDir, NodeError> {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let default_name = format!("{host}-{}", endpoints.control.port());
    check_formats(config)?;
    let data_dir = DataDir::open(&config.data_dir, config.name.as_deref(), &default_name, config.cluster_id)?;
    if let Some(name) = &config.cluster_name {
        data_dir.check_cluster_name(name)?;
    }
    Ok(data_dir)
}

/// Returns the node and cluster ids, from the data directory or by joining or forming a cluster. If the cluster rejects the
/// data directory as a stale copy, this start fails and the node gets a new identity for the next one.
pub(super) async fn find_member(
    config: &Config,
    data_dir: &mut DataDir,
    addresses: &NodeAddresses,
    tls: Option<&Tls>,
    control: &mut TcpListener,
    frontend: &Frontend,
) -> Result<Member, NodeError> {
    let Frontend { health, access, .. } = frontend;
    match membership::resolve(config, data_dir, addresses, tls, control, health, access).await {
        Ok(member) => Ok(member),
        Err(error @ NodeError::Join(JoinError::OldFolder { .. })) => {
            Err(leave_cluster(data_dir, &config.seeds(), error))
        }
        Err(error) => Err(error),
    }
}

/// Increments the start counter in the data directory, and starts the node's part of the cluster on its stored metadata. If
/// the metadata is lost or damaged, the call fails, and [`leave_cluster`] prepares the node to join again as a new one.
pub(super) async fn open_cluster(
    config: &Config,
    data_dir: &mut DataDir,
    member: Member,
    addresses: NodeAddresses,
    tls: Option<Tls>,
) -> Result<Cluster, NodeError> {
    if let Err(error) = data_dir.check_metadata() {
        return Err(leave_cluster(data_dir, &config.seeds(), error.into()));
    }
    let start_count = data_dir.count_start()?;

    let directory_memory_bytes = match config.directory_memory_bytes {
        Some(bytes) => bytes,
        None => SystemMemory::read(std::process::id()).limit_bytes / DIRECTORY_MEMORY_DIVISOR,
    };
    let cluster_config = ClusterConfig {
        cpu_count: std::thread::available_parallelism().map_or(1, usize::from),
        dir: data_dir.path("meta"),
        node_id: member.node_id,
        cluster_id: member.cluster_id,
        cluster_name: data_dir.identity().cluster_name.clone(),
        epoch: member.epoch,
        seeds: config.seeds(),
        expected_nodes: config.expected_nodes.unwrap_or(1),
        directory_groups: config.directory_groups,
        name: data_dir.identity().name.clone(),
        zone: config.zone.clone().unwrap_or_default(),
        storage_only: config.storage_only,
        election_timeout_ms: config.election_timeout_ms,
        directory_memory_bytes,
        replace_down_after_ms: config.replace_down_after_ms,
        remove_down_after_ms: config.remove_down_after_ms,
        boot_id: *uuid::Uuid::new_v4().as_bytes(),
        start_count,
        addresses,
        tls,
        host_capacity_bytes: config.host_capacity_bytes,
        nvme_capacity_bytes: config.nvme_capacity_bytes,
        is_cold: config.cold,
    };

    let cluster = match Cluster::start(cluster_config).await {
        Ok(cluster) => cluster,
        Err(error @ StartError::Damaged { .. }) => {
            return Err(leave_cluster(data_dir, &config.seeds(), error.into()));
        }
        Err(error) => return Err(error.into()),
    };
    data_dir.record_metadata()?;
    Ok(cluster)
}

/// Gives up the membership of a node whose metadata is lost, damaged or stale, and returns the error with which the node
/// exits. With that metadata the node could vote twice (INV-MEMBER), so it joins again as a new node, which keeps its blocks.
///
/// `members` are the addresses through which it will join. If there are none, nothing changes and `cause` is returned.
/// Otherwise the result is [`NodeError::LeftCluster`], after which the process restarts.
pub(super) fn leave_cluster(data_dir: &mut DataDir, members: &[String], cause: NodeError) -> NodeError {
    if members.is_empty() {
        return cause;
    }
    match data_dir.leave_cluster(members.to_vec()) {
        Ok(()) => NodeError::LeftCluster { cause: Box::new(cause) },
        Err(error) => error.into(),
    }
}

/// Checks that the host has the memory for the node, and opens the block store.
pub(super) async fn open_store(config: &Config, data_dir: &DataDir) -> Result<(Store, Discards), NodeError> {
    MemoryPlan::of(config).check().await?;

    let nvme = if config.nvme_capacity_bytes > 0 {
        let nvme = config.disk.to_nvme_config(data_dir.path(DISK_TIER_FOLDER), config.nvme_capacity_bytes);
        Some(NvmeConfig { is_remote: config.cold, ..nvme })
    } else {
        None
    };
    let store_config = StoreConfig {
        nvme,
        numa_nodes: NumaNode::detect(),
        is_arena_prefaulted: config.prefault_arena,
        ..StoreConfig::in_memory(config.host_capacity_bytes)
    };
    let opening = tokio::task::spawn_blocking(move || Store::open(store_config)).await;
    let (store, recovery) = opening.expect("opening the store does not panic and is not cancelled")?;
    if let Some(bytes_per_day) = config.write_budget_bytes {
        store.set_write_budget(bytes_per_day);
    }

    tracing::info!(
        blocks = recovery.blocks,
        bytes = recovery.bytes,
        dropped = recovery.dropped,
        failed_extents = recovery.failed_extents,
        reused_extents = recovery.reused_extents,
        index_set_aside = ?recovery.index_set_aside,
        slabs_set_aside = ?recovery.slabs_set_aside,
        elapsed_us = recovery.elapsed.as_micros() as u64,
        "block store open"
    );
    Ok((store, Discards::new(&recovery)))
}

/// Creates the pool, which moves and copies blocks between nodes. Also gives the store the means to ask whether another
/// node has a durable replica of a block.
pub(super) fn create_pool(
    config: &Config,
    cluster: &Cluster,
    store: &Store,
    nics: Option<Arc<Nics>>,
) -> Arc<Pool> {
    let pool_config = PoolConfig {
        zone: config.zone.clone().unwrap_or_default(),
        is_pooled: !config.separate_cache,
        is_cold: config.cold,
        has_drives: store.has_nvme(),
        repair_grace: Duration::from_millis(config.repair_grace_ms),
        window_bytes: PoolConfig::window_bytes_for(config.host_capacity_bytes),
    };
    let nics = nics.map(|nics| nics as Arc<dyn CopyDevices>);
    let pool = Pool::new(ClusterHost::new(cluster.clone(), nics), store.clone(), pool_config);
    store.set_remote_replicas(Arc::new(DirectoryCopies {
        cluster: cluster.clone(),
        pool: Arc::downgrade(&pool),
    }));
    pool
}

/// Bootstraps the cluster, or confirms that this has happened. After a restart, the first node waits here for
/// a majority of the voters, and serves its blocks meanwhile.
pub(super) async fn bootstrap_cluster(cluster: &Cluster, node_uuid: [u8; 16]) -> Result<(), NodeError> {
    loop {
        match cluster.bootstrap(node_uuid).await {
            Ok(()) => return Ok(()),
            Err(error @ BootstrapError::Commit(ProposeError::Refused { .. })) => return Err(error.into()),
            Err(error @ BootstrapError::Commit(_)) => {
                tracing::info!(
                    error = &error as &dyn std::error::Error,
                    "waiting for a majority of the voters"
                );
                tokio::time::sleep(BOOTSTRAP_RETRY_DELAY).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}
