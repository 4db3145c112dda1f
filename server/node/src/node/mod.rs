//! Node lifecycle: open the components in order, serve until shutdown is requested, then close them in reverse order.
//!
//! This module defines the order and owns every task. The components live in other crates and modules.

mod block_service;
mod data_plane;
mod frontend;
mod listeners;
mod memory;
pub(crate) mod process;
#[cfg(test)]
mod reference_tests;
mod services;
mod startup;
mod store_adapters;
mod threads;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_cluster::{
    BootstrapError, Cluster, DataDir, IdentityError, JoinError, Member, MemberError, NodeAddresses,
};
use hearth_pool_service::Pool;
use hearth_pool_service::drain::PutAdmission;
use hearth_proto::limits::CONNECTION_DRAIN_MS_MAX;
use hearth_store::Store;
use hearth_tls::TlsError;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::data_plane::DataPlane;
use self::frontend::{Frontend, HttpListeners, ServiceThreads};
use self::listeners::Listeners;
pub use self::memory::{MemoryPlan, MemoryShortage, SystemMemory};
use self::startup::{
    bootstrap_cluster, create_pool, find_member, leave_cluster, open_cluster, open_data_dir, open_store,
    read_certificates,
};
use self::store_adapters::{StoreKeeper, StoreSource};
use crate::config::Config;
use crate::findings::{NodeObserver, StartFacts};
use crate::formats::FormatError;
use crate::nics::Nics;
use crate::purge::{Purger, read_mark};

/// Longest time that a stopping node waits for requests in flight. It waits at most half of `--shutdown-timeout-s`, so
/// that time remains for writing blocks to disk.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const _: () = assert!(
    CONNECTION_DRAIN_MS_MAX < DRAIN_TIMEOUT.as_millis() as u64,
    "the block services must close their connections before the node aborts their tasks"
);
/// Longest time that a stopping node waits for other nodes to take its votes. It waits at most a quarter of
/// `--shutdown-timeout-s`.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a node failed to start or stopped unexpectedly.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum NodeError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// This build cannot read the data directory's format.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The address is in use, or does not belong to this machine.
    #[error(
        "cannot listen on {address} ({setting}): {source}; stop the process that uses it, or choose another \
         address"
    )]
    Bind {
        /// The flag.
        setting: &'static str,
        address: SocketAddr,
        source: std::io::Error,
    },
    /// The node listens on all addresses, and none of them is known to be reachable.
    #[error(
        "{address} stands for all addresses of this host, and none that others can reach was found; set \
         --advertise-host to the name or address of this host"
    )]
    NoAdvertisedHost {
        /// The address in the configuration.
        address: SocketAddr,
    },
    /// The TLS certificates cannot be used.
    #[error("--tls-dir: {0}")]
    Tls(#[from] TlsError),
    /// The certificate has a client role instead of the node role.
    #[error("--tls-dir: the certificate has the role {role}; a node needs one with the URI hearth://node")]
    Role {
        /// The role in the certificate.
        role: &'static str,
    },
    /// The machine has less memory than the node needs.
    #[error(transparent)]
    InsufficientMemory(#[from] MemoryShortage),
    /// The block store cannot be opened.
    #[error("cannot open the block store: {0}")]
    Store(#[from] hearth_store::OpenError),
    /// The file that records the finished purges exists, but cannot be read.
    #[error(
        "cannot read {}: {source}; check its permissions and the disk. If the file is lost, replace it with an empty \
         one, and the node erases all blocks outside the default namespace",
        path.display()
    )]
    PurgeRecord { path: PathBuf, source: std::io::Error },
    /// The blocks of another cluster's tenants cannot be removed.
    #[error("cannot remove the blocks of the previous cluster: {0}")]
    Erase(#[from] hearth_store::EraseError),
    /// The cluster refused this node, or no member responded.
    #[error("cannot join the cluster: {0}")]
    Join(#[from] JoinError),
    /// The metadata plane cannot be opened.
    #[error("cannot open the metadata plane: {0}")]
    Cluster(#[from] hearth_cluster::StartError),
    /// A node that never holds the directory has no cluster to join.
    #[error("a node with --storage-only cannot form a cluster; name the directory nodes in --join")]
    StorageOnly,
    /// The first node could not bootstrap its cluster.
    #[error("cannot found a cluster: {0}")]
    BootstrapCluster(#[from] BootstrapError),
    /// This node's metadata is lost, damaged, stale or no longer valid. The next start joins the cluster again as a new node.
    #[error("{cause}")]
    LeftCluster {
        /// What happened to the metadata.
        cause: Box<NodeError>,
    },
    /// This node may not continue as a member.
    #[error("this node stopped serving: {0}")]
    Member(#[from] hearth_cluster::MemberError),
    /// A listener or the threads that serve it failed.
    #[error("the {service} listener failed: {problem}")]
    Listener {
        /// The service of the listener.
        service: &'static str,
        /// The cause.
        problem: String,
    },
    /// The metrics exporter could not be installed.
    #[error("cannot install the metrics exporter: {0}")]
    Metrics(#[from] metrics_exporter_prometheus::BuildError),
}

/// Addresses on which a running node listens.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Endpoints {
    /// The gRPC services.
    control: SocketAddr,
    /// The block service.
    data: SocketAddr,
    /// HTTP: health, metrics and the router API.
    http: SocketAddr,
}

/// A running node.
pub struct Node {
    store: Store,
    admission: PutAdmission,
    purger: Arc<Purger>,
    cluster: Cluster,
    frontend: Frontend,
    data_plane: DataPlane,
    threads: ServiceThreads,
    pool: Arc<Pool>,
    /// `None` if the node is not meant to use RDMA.
    nics: Option<Arc<Nics>>,
    observer: Arc<NodeObserver>,
    announce_timeout: Duration,
    shutdown_timeout: Duration,
    /// Directory that holds the socket for clients on this host. The socket is named after the data address.
    socket_dir: Option<PathBuf>,
    addresses: NodeAddresses,
    stop: CancellationToken,
    tasks: JoinSet<Result<(), NodeError>>,
    data_dir: DataDir,
}

impl Node {
    /// Opens every component and starts serving. Returns once the node responds to requests, although it may not be ready
    /// yet.
    ///
    /// # Errors
    /// [`NodeError`], which names the component and the fix. Components that were already open are closed.
    ///
    /// # Cancel safety
    /// Dropping the future closes the open components. If the node has already joined the cluster, it remains a member.
    pub async fn start(config: Config) -> Result<Self, NodeError> {
        let stop = CancellationToken::new();
        let stop_on_failure = stop.clone().drop_guard();
        let tls = read_certificates(&config)?;
        let data_plane = DataPlane::start()?;
        let threads = ServiceThreads::start(&config)?;
        let mut listeners = Listeners::bind(&config)?;
        let endpoints = listeners.endpoints()?;
        let mut addresses = Listeners::addresses(&config, &endpoints).await?;

        // HTTP starts first, so that probes and the console show what the later steps wait for.
        let mut tasks = JoinSet::new();
        let http = HttpListeners { api: listeners.http, probes: listeners.probes };
        let frontend = Frontend::start(&config, tls.clone(), http, &threads, &mut tasks, &stop)?;

        let mut data_dir = open_data_dir(&config, &endpoints)?;
        let mark_path = data_dir.path("purged.json");
        let mark = read_mark(&mark_path)
            .map_err(|source| NodeError::PurgeRecord { path: mark_path.clone(), source })?;
        let (store, discards) = open_store(&config, &data_dir).await?;
        let (_, arena_range) = store.arena();
        let nics = Nics::start(&config, endpoints.data.port(), arena_range, data_plane.handle()).await;
        addresses.rdma = nics.as_ref().map(|nics| nics.advertised()).filter(|list| !list.is_empty());

        let member =
            find_member(&config, &mut data_dir, &addresses, tls.as_ref(), &mut listeners.control, &frontend)
                .await?;
        let cluster = open_cluster(&config, &mut data_dir, member, addresses.clone(), tls).await?;
        let node_uuid = data_dir.identity().uuid_bytes();
        let purger = Purger::open(cluster.clone(), store.clone(), mark_path, mark, member, node_uuid).await?;
        let pool = create_pool(&config, &cluster, &store, nics.clone());
        let observer = Arc::new(NodeObserver::new(
            cluster.clone(),
            store.clone(),
            Arc::clone(pool.counters()),
            Arc::clone(&pool),
            frontend.routing.clone(),
            config.write_budget_bytes,
            StartFacts { nics: nics.clone(), discards },
        ));
        frontend.health.set_open(&store, &cluster, pool.counters(), &pool, &observer);
        frontend.access.set_cluster(&cluster);

        let mut node = Self {
            store,
            admission: PutAdmission::new(cluster.clone()),
            purger,
            cluster,
            frontend,
            data_plane,
            threads,
            pool,
            nics,
            observer,
            announce_timeout: Duration::from_millis(config.announce_timeout_ms),
            shutdown_timeout: Duration::from_millis(config.shutdown_timeout_ms),
            socket_dir: config.socket_dir,
            addresses: addresses.clone(),
            stop,
            tasks,
            data_dir,
        };
        if let Err(error) = node.spawn_tasks(listeners.control, listeners.data, member) {
            node.close(Instant::now()).await;
            return Err(error);
        }
        tracing::info!(
            cluster = %member.cluster_id, cluster_name = %node.cluster.label().name,
            node = %member.node_id, name = %node.data_dir.identity().name,
            grpc = %endpoints.control, blocks = %endpoints.data, rdma = addresses.rdma, http = %endpoints.http,
            "hearthd is serving"
        );
        stop_on_failure.disarm();
        Ok(node)
    }

    /// Serves until `stop_request` is cancelled or a component fails, then drains and closes everything. On a requested
    /// shutdown, other nodes first replace this node as a voter. If its metadata has proved stale or damaged, or the cluster
    /// has given up on it, the node also leaves the cluster, so that it joins as a new node at its next start.
    ///
    /// # Errors
    /// [`NodeError`] from the component that failed first.
    pub async fn run_until_stopped(mut self, stop_request: &CancellationToken) -> Result<(), NodeError> {
        let data_dir = &mut self.data_dir;
        let result = tokio::select! {
            () = stop_request.cancelled() => Ok(()),
            ended = self.tasks.join_next() => match ended {
                Some(Ok(result)) => result,
                Some(Err(panic)) => Err(listener_failed("server", &panic)),
                None => Ok(()),
            },
            never = self.cluster.advance_start_count(|count| save_start_count(data_dir, count)) => match never {},
        };
        let stop_began = Instant::now();
        if stop_request.is_cancelled() {
            self.frontend.health.set_stopping();
            self.cluster.hand_over(stop_began + HANDOVER_TIMEOUT.min(self.shutdown_timeout / 4)).await;
        }
        self.close(stop_began).await;
        tracing::info!("stopped");

        let Err(error) = result else { return Ok(()) };
        if matches!(&error, NodeError::Member(cause) if cause.allows_new_identity()) {
            let seeds = self.other_directory_addresses();
            return Err(leave_cluster(&mut self.data_dir, &seeds, error));
        }
        Err(error)
    }

    /// Returns the gRPC addresses of the directory nodes other than this one.
    fn other_directory_addresses(&self) -> Vec<String> {
        let own_id = self.cluster.node_id().0;
        let nodes = self.cluster.directory_nodes().into_iter();
        let other_members = nodes.filter(|node| !node.is_retired() && node.node_id != own_id);
        other_members.map(|node| node.control_address).collect()
    }

    /// Stops the node within the shutdown timeout: waits for the requests in flight, aborts those that take too long,
    /// stops the threads, and closes the store.
    ///
    /// The databases close only when their last handle is dropped, and aborted tasks keep such handles until their runtime
    /// shuts down.
    async fn close(&mut self, stop_began: Instant) {
        let deadline = stop_began + self.shutdown_timeout;
        self.frontend.health.set_stopping();
        self.stop.cancel();

        let tasks = &mut self.tasks;
        let requests = async { while tasks.join_next().await.is_some() {} };
        // These run concurrently: the gRPC listener waits for peer streams, which end only when the Raft groups shut down.
        let drain = async { tokio::join!(requests, self.cluster.shutdown(), self.frontend.routing.close()) };
        let drain_timeout = DRAIN_TIMEOUT.min(self.shutdown_timeout / 2);
        if tokio::time::timeout(drain_timeout, drain).await.is_err() {
            tracing::warn!("aborting requests that did not finish within {drain_timeout:?}");
            self.tasks.abort_all();
        }

        self.data_plane.stop().await;
        self.threads.stop().await;
        self.store.close_by(deadline).await;
    }

    /// Starts the services, and the tasks that connect the store with the metadata plane.
    fn spawn_tasks(
        &mut self,
        control: TcpListener,
        data: TcpListener,
        member: Member,
    ) -> Result<(), NodeError> {
        self.spawn_services(control, data, member)?;

        let cluster = self.cluster.clone();
        let keeper = Arc::new(StoreKeeper { store: self.store.clone(), pool: Arc::clone(&self.pool) });
        self.spawn_until_stopped(async move { cluster.sync_pins(keeper).await });

        let source = Arc::new(StoreSource {
            is_disk_unlisted: false.into(),
            next_batch_at: Instant::now().into(),
            store: self.store.clone(),
            cluster: self.cluster.clone(),
            pool: Arc::clone(&self.pool),
        });
        let founder_uuid = if member.founder { Some(self.data_dir.identity().uuid_bytes()) } else { None };
        let purger = Arc::clone(&self.purger);
        self.tasks.spawn(run_member(self.cluster.clone(), source, purger, founder_uuid, self.stop.clone()));
        Ok(())
    }

    /// Runs background work, and drops it when the node stops.
    fn spawn_until_stopped(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            stop.run_until_cancelled(work).await;
            Ok(())
        });
    }
}

/// Takes part in the cluster until `stop` is cancelled. The node that has formed the cluster passes its `founder_uuid`,
/// and bootstraps the cluster first. If the metadata plane stops for good, this keeps waiting for `stop` instead of
/// failing, so that the node continues to serve its blocks. A node that an operator has removed erases its blocks before
/// this fails.
async fn run_member(
    cluster: Cluster,
    source: Arc<StoreSource>,
    purger: Arc<Purger>,
    founder_uuid: Option<[u8; 16]>,
    stop: CancellationToken,
) -> Result<(), NodeError> {
    if let Some(node_uuid) = founder_uuid {
        match stop.run_until_cancelled(bootstrap_cluster(&cluster, node_uuid)).await {
            Some(bootstrapped) => bootstrapped?,
            None => return Ok(()),
        }
    }

    match cluster.run_member(source, stop.clone()).await {
        Ok(()) => Ok(()),
        Err(MemberError::Stopped { detail }) => {
            tracing::error!(
                detail,
                "the metadata plane has stopped; this node is not ready, but still serves the blocks that it has"
            );
            // The blocks remain valid and useful without the metadata plane (INV-HARMLESS), and returning from this task
            // would stop the node.
            stop.cancelled().await;
            Ok(())
        }
        // The services keep running, so that probes succeed and the operator can follow the erasure.
        Err(error @ MemberError::Removed { .. }) => {
            match stop.run_until_cancelled(purger.erase_store()).await {
                Some(()) => Err(error.into()),
                None => Ok(()),
            }
        }
        Err(error) => Err(error.into()),
    }
}

/// Writes the start counter to the data directory, and returns whether the write succeeded.
fn save_start_count(data_dir: &mut DataDir, count: u64) -> bool {
    match data_dir.set_start_count(count) {
        Ok(()) => true,
        Err(error) => {
            tracing::debug!(%error, "the start counter was not advanced");
            false
        }
    }
}

fn listener_failed(service: &'static str, problem: &impl ToString) -> NodeError {
    NodeError::Listener { service, problem: problem.to_string() }
}
