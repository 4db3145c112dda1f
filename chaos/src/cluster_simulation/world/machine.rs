//! A simulated machine: its data folder, which survives crashes, and the node that runs on it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::bail;
use hearth_cluster::sim::{Limits, SimDisk, start};
use hearth_cluster::{
    Cluster, ClusterConfig, DiscoveryResult, JoinError, JoinRequest, JoiningNode, MemberError, NodeAddresses,
};
use hearth_proto::{ClusterEpoch, ClusterId, ClusterName, DirectoryGroups, NodeId, Tier};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Request;
use tonic::service::InterceptorLayer;

use super::block_source::{BLOCKS, SimulatedStore};
use super::network::{CURRENT_PORT, FIRST_PORT, listen};
use super::services::NodeServices;
use super::world;

const LIMITS: Limits =
    Limits { snapshot_every_entries: 80, snapshot_keep_entries: 10, node_down_after_ms: 3_000 };

/// Timeout of one attempt to remove a node.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The flags of a node, and the time of its first start.
#[derive(Debug)]
pub(crate) struct StartPlan {
    /// The machines in `--join`.
    pub(crate) seeds: Vec<usize>,
    pub(crate) cluster_name: Option<ClusterName>,
    pub(crate) expected_nodes: usize,
    pub(crate) storage_only: bool,
    pub(crate) delay_ms: u64,
    /// The first byte of the node's uuid, which orders the candidates of a formation.
    pub(crate) uuid_rank: u8,
}

/// A machine with its data folder.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) index: usize,
    /// Host name in the simulated network.
    pub(crate) name: String,
    pub(crate) plan: StartPlan,
    /// The disk with the Raft logs and votes.
    pub(crate) disk: SimDisk,
    pub(crate) store: Arc<SimulatedStore>,
    /// How far the machine's clock is ahead.
    pub(crate) clock_ahead_ms: AtomicU64,
    /// Folder of the snapshots, which are real files. Writing and syncing one is atomic in the simulation.
    dir: PathBuf,
    /// The node that an operator wants to remove through this one.
    removal: watch::Sender<Option<NodeId>>,
    state: Mutex<MachineState>,
}

#[derive(Debug)]
struct MachineState {
    /// The machines in `--join` at the next start.
    seeds: Vec<usize>,
    /// The value of `--name` at the next start.
    node_name: String,
    identity: FolderIdentity,
    /// An older copy of the data folder.
    backup: Option<Backup>,
    /// Number of data folders that the machine has had.
    folder_count: u8,
    port: u16,
    boot_count: u8,
    /// The running node, if there is one.
    cluster: Option<Cluster>,
    /// Whether the node has left the cluster, and its process has to start again as a new node.
    has_left: bool,
    /// Why the node stopped without a crash, which is a violation.
    exit_error: Option<String>,
}

/// The content of `identity.json`.
#[derive(Clone, Debug)]
struct FolderIdentity {
    node_uuid: [u8; 16],
    member: Option<(ClusterId, NodeId)>,
    cluster_name: ClusterName,
    /// Whether the node has formed the cluster and not finished that.
    is_forming: bool,
    start_count: u64,
    /// Whether the folder lacks votes and entries that the node has acknowledged.
    is_restored: bool,
}

/// A copy of a data folder.
#[derive(Debug)]
struct Backup {
    identity: FolderIdentity,
    disk: SimDisk,
    dir: PathBuf,
}

impl Machine {
    /// Creates a machine that stores its snapshots in its own subfolder of `folder`.
    pub(crate) fn new(index: usize, plan: StartPlan, folder: &Path) -> Self {
        let name = format!("n{}", index + 1);
        let state = MachineState {
            seeds: plan.seeds.clone(),
            node_name: name.clone(),
            identity: FolderIdentity::new(index, plan.uuid_rank, 0),
            backup: None,
            folder_count: 0,
            port: FIRST_PORT,
            boot_count: 0,
            cluster: None,
            has_left: false,
            exit_error: None,
        };
        Self {
            index,
            dir: folder.join(&name),
            name,
            plan,
            disk: SimDisk::new(),
            store: Arc::default(),
            clock_ahead_ms: AtomicU64::new(0),
            removal: watch::Sender::new(None),
            state: Mutex::new(state),
        }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the running node, or `None` while it is down or starting.
    pub(crate) fn cluster(&self) -> Option<Cluster> {
        self.state.lock().cluster.clone()
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.state.lock().identity.member.map(|(cluster, _)| cluster)
    }

    pub(crate) fn node_id(&self) -> Option<NodeId> {
        self.state.lock().identity.member.map(|(_, node)| node)
    }

    /// Whether the node's votes on this disk are valid.
    pub(crate) fn may_vote(&self) -> bool {
        !self.state.lock().identity.is_restored
    }

    /// Returns the number of boots until now, which identifies the running process.
    pub(crate) fn boot_number(&self) -> u8 {
        self.state.lock().boot_count
    }

    /// Returns how often a node has started with the current data folder, according to that folder.
    pub(crate) fn start_count(&self) -> u64 {
        self.state.lock().identity.start_count
    }

    /// Returns the number of data folders until now, which identifies the logs on the disk.
    pub(crate) fn folder_number(&self) -> u8 {
        self.state.lock().folder_count
    }

    /// Returns the port on which the node listens.
    pub(crate) fn port(&self) -> u16 {
        self.state.lock().port
    }

    pub(crate) fn exit_error(&self) -> Option<String> {
        self.state.lock().exit_error.clone()
    }

    /// Completes a crash after the runtime was dropped, and returns the number of lost writes. `keep` receives the
    /// number of unsynced writes and returns how many of them remain.
    pub(crate) fn crash(&self, keep: impl FnOnce(usize) -> usize) -> usize {
        self.state.lock().cluster = None;
        self.store.crash();
        self.disk.crash(keep)
    }

    /// Changes the seeds and the node's name of the stopped machine.
    pub(crate) fn configure(&self, seeds: Vec<usize>, node_name: &str) {
        let mut state = self.state.lock();
        state.seeds = seeds;
        node_name.clone_into(&mut state.node_name);
    }

    /// Makes the running node remove another one by force, as soon as the cluster allows that.
    pub(crate) fn request_removal(&self, node: NodeId) {
        self.removal.send_replace(Some(node));
    }

    /// Changes the address of the stopped machine.
    pub(crate) fn change_port(&self) {
        self.state.lock().port += 1;
    }

    /// Copies the data folder of the stopped machine.
    pub(crate) fn back_up(&self) {
        let mut state = self.state.lock();
        let dir = self.dir.with_extension("backup");
        replace_dir(&self.dir, &dir);
        state.backup = Some(Backup { identity: state.identity.clone(), disk: self.disk.copy(), dir });
    }

    /// Replaces the data folder of the stopped machine by its copy. Returns false if there is none that the cluster can
    /// recognise: the node must have started since.
    pub(crate) fn restore_backup(&self) -> bool {
        let mut state = self.state.lock();
        let starts = (state.identity.node_uuid, state.identity.start_count);
        let is_older =
            |backup: &Backup| backup.identity.node_uuid == starts.0 && backup.identity.start_count < starts.1;
        let Some(backup) = state.backup.take().filter(is_older) else { return false };
        replace_dir(&backup.dir, &self.dir);
        self.disk.replace(&backup.disk);
        state.identity = FolderIdentity { is_restored: true, ..backup.identity };
        state.folder_count += 1;
        true
    }

    /// Empties the data folder of the stopped machine, with its blocks.
    pub(crate) fn lose_disk(&self) {
        self.leave_cluster();
        self.store.clear();
    }

    /// Whether the node has left the cluster, and its process has to start again.
    pub(crate) fn has_left(&self) -> bool {
        self.state.lock().has_left
    }

    /// Gives the stopped node a new identity, with which it joins again.
    pub(crate) fn leave_cluster(&self) {
        let mut state = self.state.lock();
        state.folder_count += 1;
        state.identity = FolderIdentity::new(self.index, self.plan.uuid_rank, state.folder_count);
        state.has_left = false;
        self.disk.replace(&SimDisk::new());
        // The folder does not exist before the first start.
        let _ = std::fs::remove_dir_all(&self.dir);
    }

    /// Runs one boot of the node.
    pub(crate) async fn power_on(self: Arc<Self>) -> turmoil::Result {
        world().register_runtime(self.index);
        if self.boot_number() == 0 {
            tokio::time::sleep(Duration::from_millis(self.plan.delay_ms)).await;
        }
        self.state.lock().boot_count += 1;
        if let Err(error) = self.run().await {
            world().record_event(&format!("{} stopped: {error:#}", self.name));
            let is_old = |error: &MemberError| {
                matches!(
                    error,
                    MemberError::OldFolder { .. }
                        | MemberError::Damaged { .. }
                        | MemberError::LeftBehind { .. }
                )
            };
            let was_copied = matches!(error.downcast_ref(), Some(JoinError::OldFolder { .. }));
            let mut state = self.state.lock();
            if was_copied || error.downcast_ref().is_some_and(is_old) {
                state.has_left = true;
            } else {
                state.exit_error = Some(format!("{error:#}"));
            }
        }
        Ok(())
    }

    async fn run(&self) -> anyhow::Result<()> {
        let member = self.state.lock().identity.member;
        let (cluster_id, node_id) = match member {
            Some(member) => member,
            None => self.find_cluster().await?,
        };
        let (start_count, node_uuid) = {
            let identity = &mut self.state.lock().identity;
            identity.start_count += 1;
            (identity.start_count, identity.node_uuid)
        };
        let cluster_name = self.state.lock().identity.cluster_name.clone();
        let config = ClusterConfig {
            dir: self.dir().into(),
            node_id,
            cluster_id,
            cluster_name,
            epoch: ClusterEpoch(cluster_id.0),
            seeds: self.seeds(),
            expected_nodes: self.plan.expected_nodes as u32,
            directory_groups: DirectoryGroups::ONE,
            name: self.node_name(),
            boot_id: [self.boot_number(); 16],
            start_count,
            addresses: self.addresses(),
            tls: None,
            host_capacity_bytes: 1 << 30,
            nvme_capacity_bytes: 1 << 40,
            zone: String::new(),
            storage_only: self.plan.storage_only,
            election_timeout_ms: hearth_proto::limits::RAFT_ELECTION_MS_MAX,
            directory_memory_bytes: u64::MAX,
            voter_lost_after_ms: hearth_proto::limits::VOTER_LOST_AFTER_MS,
            remove_down_after_ms: u64::MAX,
        };
        let cluster = start(config, LIMITS).await?;
        let incoming = listen(self.port(), CancellationToken::new()).await?;
        let routes = NodeServices::new(cluster.clone()).add_to_routes(cluster.services());
        let label = cluster.label();
        // The simulated TCP never retransmits, so a connection can lose one direction for good. Its client does not
        // notice that while it receives a stream. The server closes it, with the keep-alive of a real node.
        let keep_alive = Some(Duration::from_secs(5));
        let server = tonic::transport::Server::builder()
            .http2_keepalive_interval(keep_alive)
            .http2_keepalive_timeout(keep_alive)
            .layer(InterceptorLayer::new(move |request: Request<()>| {
                label.check_call(request.metadata())?;
                Ok(request)
            }))
            .add_routes(routes);
        tokio::spawn(server.serve_with_incoming(incoming));
        self.state.lock().cluster = Some(cluster.clone());
        if self.state.lock().identity.is_forming {
            while cluster.bootstrap(node_uuid).await.is_err() {}
            self.state.lock().identity.is_forming = false;
        }
        tokio::spawn(change_blocks(self.store.clone()));
        tokio::spawn(remove_nodes(cluster.clone(), self.removal.subscribe()));
        let save = |count| {
            self.state.lock().identity.start_count = count;
            true
        };
        tokio::select! {
            biased;
            ended = cluster.run_member(self.store.clone(), CancellationToken::new()) => ended?,
            never = cluster.advance_start_count(save) => match never {},
        }
        bail!("the member task ended")
    }

    /// Joins the cluster, or forms it together with the other directory machines.
    async fn find_cluster(&self) -> anyhow::Result<(ClusterId, NodeId)> {
        let node_uuid = self.state.lock().identity.node_uuid;
        let request = JoinRequest {
            node_uuid,
            name: self.node_name(),
            addresses: self.addresses(),
            zone: String::new(),
            expected_cluster: None,
            storage_only: self.plan.storage_only,
        };
        let expected_nodes = (!self.plan.storage_only).then_some(self.plan.expected_nodes as u32);
        let joining_node =
            JoiningNode::new(request, self.seeds(), self.plan.cluster_name.clone(), expected_nodes, None);
        let close = CancellationToken::new();
        let incoming = listen(self.port(), close.clone()).await?;
        let server = tonic::transport::Server::builder().add_routes(joining_node.services());
        let report = |reason: &hearth_cluster::WaitReason| {
            world().record_event(&format!("{} waits: {reason}", self.name));
        };
        let found = tokio::select! {
            found = joining_node.find_cluster(report) => found?,
            _ = server.serve_with_incoming(incoming) => bail!("the listener ended"),
        };
        // Clients reconnect to the services of the member.
        close.cancel();
        let is_forming = matches!(found, DiscoveryResult::NoCluster);
        let (id, cluster_name) = match found {
            DiscoveryResult::Admitted(grant) => ((grant.cluster_id, grant.node_id), grant.cluster_name),
            DiscoveryResult::NoCluster => {
                let name =
                    self.plan.cluster_name.clone().unwrap_or_else(|| ClusterName::from_seeds(&self.seeds()));
                ((world().form_cluster(self), NodeId(1)), name)
            }
        };
        let identity = &mut self.state.lock().identity;
        identity.member = Some(id);
        identity.cluster_name = cluster_name;
        identity.is_forming = is_forming;
        Ok(id)
    }

    /// The value of `--join`. Each name leads to the current address of its machine.
    fn seeds(&self) -> Vec<String> {
        let state = self.state.lock();
        state.seeds.iter().map(|seed| format!("{}:{CURRENT_PORT}", world().machines[*seed].name)).collect()
    }

    fn node_name(&self) -> String {
        self.state.lock().node_name.clone()
    }

    fn addresses(&self) -> NodeAddresses {
        let address = format!("{}:{}", self.name, self.port());
        NodeAddresses { control: address.clone(), data: address, rdma: None }
    }
}

impl FolderIdentity {
    /// The identity in a new folder.
    fn new(machine: usize, uuid_rank: u8, folder_count: u8) -> Self {
        let mut node_uuid = [machine as u8 + 1; 16];
        (node_uuid[0], node_uuid[15]) = (uuid_rank, folder_count);
        Self {
            node_uuid,
            member: None,
            cluster_name: ClusterName::default(),
            is_forming: false,
            start_count: 0,
            is_restored: false,
        }
    }
}

/// Replaces the folder `to` by a copy of `from`, which may not exist.
fn replace_dir(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    if from.exists() {
        copy_dir(from, to).expect("the folder of the simulation can be copied");
    }
}

fn copy_dir(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

/// Removes the nodes that an operator names.
async fn remove_nodes(cluster: Cluster, mut removal: watch::Receiver<Option<NodeId>>) {
    while removal.changed().await.is_ok() {
        let Some(node) = *removal.borrow_and_update() else { continue };
        while cluster.remove_node(node, true, Instant::now() + REMOVAL_TIMEOUT).await.is_err() {
            tokio::time::sleep(REMOVAL_TIMEOUT / 4).await;
        }
    }
}

/// Adds and removes blocks at random until the faults end.
async fn change_blocks(store: Arc<SimulatedStore>) {
    while !world().is_healing() {
        let (pause, number, tier) = {
            let mut rng = world().rng();
            let tier = if rng.chance(50) { Tier::Host } else { Tier::Nvme };
            (rng.between(20, 500), rng.below(BLOCKS), tier)
        };
        store.toggle(number, tier);
        // Sometimes change enough blocks at once for the queue of unreported changes to overflow.
        let burst = {
            let mut rng = world().rng();
            if rng.chance(3) { 10 } else { 0 }
        };
        for more in 0..burst {
            store.toggle((number + more) % BLOCKS, tier);
        }
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
}

impl Machine {
    /// Sets how far the machine's clock is ahead.
    pub(crate) fn set_clock_ahead(&self, ahead_ms: u64) {
        self.clock_ahead_ms.store(ahead_ms, Ordering::Relaxed);
    }
}
