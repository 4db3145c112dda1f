//! A simulated machine: its data directory, which survives crashes, and the node that runs on it.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::bail;
use hearth_cluster::sim::{Limits, SimDisk, start};
use hearth_cluster::{
    Cluster, ClusterConfig, DiscoveryResult, JoinError, JoinRequest, JoiningNode, MemberError, NodeAddresses,
    WaitReason,
};
use hearth_proto::{ClusterEpoch, ClusterId, ClusterName, DirectoryGroups, NodeId, Tier};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tonic::Request;
use tonic::service::InterceptorLayer;

use super::block_source::{BLOCKS, SimulatedStore};
use super::network::{CURRENT_PORT, FIRST_PORT, listen};
use super::services::NodeServices;
use super::world;

/// Limits that are low enough for a short history to reach them.
const LIMITS: Limits =
    Limits { snapshot_every_entries: 80, snapshot_keep_entries: 10, node_down_after_ms: 3_000 };

/// Longest time that a stopping node waits for other nodes to take its votes, as in `hearthd`.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of one attempt to remove a node.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after a failed attempt to remove a node. A refusal returns immediately, and must not be repeated in a busy loop.
const REMOVAL_RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Interval and timeout of the server's keep-alive pings, as in [`hearth_cluster::grpc_server`].
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// Number of blocks that a burst changes together. It overflows the store's queue of unreported changes.
const BURST_BLOCKS: u64 = 10;

/// A node's flags, and its first start time.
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

/// A machine with its data directory.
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
    /// Directory for the snapshots, which are real files. Writing and syncing one is atomic in the simulation.
    dir: PathBuf,
    /// The node that an operator wants to remove through this one.
    removal: watch::Sender<Option<NodeId>>,
    /// Notified in place of SIGTERM.
    stop_request: Notify,
    state: Mutex<MachineState>,
}

#[derive(Debug)]
struct MachineState {
    /// The machines in `--join` at the next start.
    seeds: Vec<usize>,
    /// The value of `--name` at the next start.
    node_name: String,
    /// The value of `--remove-down-after-s` at the next start, in milliseconds.
    remove_down_after_ms: u64,
    identity: DataDirIdentity,
    /// An older copy of the data directory.
    backup: Option<Backup>,
    /// Number of data directories that the machine has had.
    folder_count: u8,
    port: u16,
    boot_count: u8,
    /// The running node, if there is one.
    cluster: Option<Cluster>,
    /// Whether the node has stopped because its data directory is outdated or damaged, and still needs a new identity.
    has_left: bool,
    /// Whether the running node is ready to end after a request to stop.
    has_handed_over: bool,
    /// Why the node stopped without a crash, which is a violation.
    exit_error: Option<String>,
}

/// The content of `identity.json`.
#[derive(Clone, Debug)]
struct DataDirIdentity {
    node_uuid: [u8; 16],
    /// `None` until the node has joined or formed a cluster.
    member: Option<Membership>,
    cluster_name: ClusterName,
    /// Whether the node has formed the cluster and not finished that.
    is_forming: bool,
    start_count: u64,
    /// Whether the data directory is missing votes and entries that the node has acknowledged.
    is_restored: bool,
}

/// The cluster of a node, and its id there.
#[derive(Clone, Copy, Debug)]
struct Membership {
    cluster_id: ClusterId,
    node_id: NodeId,
}

/// One boot of one machine, which identifies a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Boot {
    machine: usize,
    number: u8,
}

/// A copy of a data directory.
#[derive(Debug)]
struct Backup {
    identity: DataDirIdentity,
    disk: SimDisk,
    dir: PathBuf,
}

impl Machine {
    /// Creates a machine that stores its snapshots in its own subdirectory of `folder`.
    pub(crate) fn new(index: usize, plan: StartPlan, folder: &Path) -> Self {
        let name = format!("n{}", index + 1);
        let state = MachineState {
            seeds: plan.seeds.clone(),
            node_name: name.clone(),
            identity: DataDirIdentity::new(index, plan.uuid_rank, 0),
            remove_down_after_ms: u64::MAX,
            backup: None,
            folder_count: 0,
            port: FIRST_PORT,
            boot_count: 0,
            cluster: None,
            has_left: false,
            has_handed_over: false,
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
            stop_request: Notify::new(),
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

    /// Whether the node runs and is ready.
    pub(crate) fn is_ready(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.is_ready())
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.state.lock().identity.member.map(|member| member.cluster_id)
    }

    pub(crate) fn node_id(&self) -> Option<NodeId> {
        self.state.lock().identity.member.map(|member| member.node_id)
    }

    /// Whether the node's votes on this disk are valid. They are not if the data directory was restored from an older copy.
    pub(crate) fn may_vote(&self) -> bool {
        !self.state.lock().identity.is_restored
    }

    /// Returns the number of boots until now, which identifies the running process.
    pub(crate) fn boot_number(&self) -> u8 {
        self.state.lock().boot_count
    }

    /// Returns the current boot, which differs from every boot of another machine.
    pub(crate) fn boot(&self) -> Boot {
        Boot { machine: self.index, number: self.boot_number() }
    }

    /// Returns how often a node has started with the current data directory, as recorded in that directory.
    pub(crate) fn start_count(&self) -> u64 {
        self.state.lock().identity.start_count
    }

    /// Returns the number of data directories so far, which identifies the logs on the disk.
    pub(crate) fn folder_number(&self) -> u8 {
        self.state.lock().folder_count
    }

    /// Returns the port on which the node listens.
    pub(crate) fn port(&self) -> u16 {
        self.state.lock().port
    }

    /// Returns the address for seed lists, which leads to the machine also after a change of its port.
    pub(crate) fn seed_address(&self) -> String {
        format!("{}:{CURRENT_PORT}", self.name)
    }

    /// Returns why the node has stopped without a crash, which is a violation.
    pub(crate) fn exit_error(&self) -> Option<String> {
        self.state.lock().exit_error.clone()
    }

    /// Applies the effects of a crash to the store and the disk. Call it after `Sim::crash` has dropped the machine's
    /// runtime. `keep` receives the number of unsynced writes and returns how many of them remain. Returns the number of
    /// lost writes.
    pub(crate) fn crash(&self, keep: impl FnOnce(usize) -> usize) -> usize {
        self.state.lock().cluster = None;
        self.state.lock().has_handed_over = false;
        self.store.crash();
        self.disk.crash(keep)
    }

    /// Applies the effects of a crash like [`Self::crash`], but the disk keeps all unsynced writes.
    pub(crate) fn crash_keeping_writes(&self) {
        self.crash(|unsynced| unsynced);
    }

    /// Sets how far the machine's clock is ahead.
    pub(crate) fn set_clock_ahead(&self, ahead_ms: u64) {
        self.clock_ahead_ms.store(ahead_ms, Ordering::Relaxed);
    }

    /// Sets the values of `--join` and `--name` for the next start of the stopped machine. `seeds` are indexes of machines.
    pub(crate) fn configure(&self, seeds: Vec<usize>, node_name: &str) {
        let mut state = self.state.lock();
        state.seeds = seeds;
        node_name.clone_into(&mut state.node_name);
    }

    /// Asks the running node to remove `node` by force, and returns immediately. A task on the node retries until the cluster
    /// allows the removal.
    pub(crate) fn request_removal(&self, node: NodeId) {
        self.removal.send_replace(Some(node));
    }

    /// Sets the value of `--remove-down-after-s` for the next start.
    pub(crate) fn set_remove_down_after(&self, duration_ms: u64) {
        self.state.lock().remove_down_after_ms = duration_ms;
    }

    /// Lets the running node hand over its votes, and returns immediately. The caller terminates the node after
    /// [`Self::has_handed_over`].
    pub(crate) fn request_stop(&self) {
        self.stop_request.notify_one();
    }

    pub(crate) fn has_handed_over(&self) -> bool {
        self.state.lock().has_handed_over
    }

    /// Changes the address of the stopped machine.
    pub(crate) fn change_port(&self) {
        self.state.lock().port += 1;
    }

    /// Copies the stopped machine's data directory for [`Self::restore_backup`]. The copy replaces any earlier one.
    pub(crate) fn back_up(&self) {
        let mut state = self.state.lock();
        let dir = self.dir.with_extension("backup");
        replace_dir(&self.dir, &dir);
        state.backup = Some(Backup { identity: state.identity.clone(), disk: self.disk.copy(), dir });
    }

    /// Replaces the stopped machine's data directory with the copy from [`Self::back_up`], and returns whether it has done
    /// so. The copy must be of the same node, and the node must have started since, because the cluster could not recognise
    /// the directory as outdated otherwise. The copy is used up in either case.
    pub(crate) fn restore_backup(&self) -> bool {
        let mut state = self.state.lock();
        let Some(backup) = state.backup.take() else { return false };
        let is_same_node = backup.identity.node_uuid == state.identity.node_uuid;
        let has_started_since = backup.identity.start_count < state.identity.start_count;
        if !is_same_node || !has_started_since {
            return false;
        }

        replace_dir(&backup.dir, &self.dir);
        self.disk.replace(&backup.disk);
        state.identity = DataDirIdentity { is_restored: true, ..backup.identity };
        state.folder_count += 1;
        true
    }

    /// Empties the stopped machine's data directory, including its blocks.
    pub(crate) fn lose_disk(&self) {
        self.leave_cluster();
        self.store.clear();
    }

    /// Whether the node has stopped because its data directory is outdated or damaged. The result is true until
    /// [`Self::leave_cluster`] gives the node a new identity.
    pub(crate) fn has_left(&self) -> bool {
        self.state.lock().has_left
    }

    /// Deletes the Raft logs, votes and snapshots of the stopped node and gives it a new identity, so that it joins as a
    /// new node at its next start. Its stored blocks remain.
    pub(crate) fn leave_cluster(&self) {
        let mut state = self.state.lock();
        state.folder_count += 1;
        state.identity = DataDirIdentity::new(self.index, self.plan.uuid_rank, state.folder_count);
        // The flag requests a new identity, which the node now has.
        state.has_left = false;
        self.disk.replace(&SimDisk::new());
        // The directory does not exist before the first start.
        let _ = std::fs::remove_dir_all(&self.dir);
    }

    /// Runs one boot of the node, as the main task of its simulated host. The first boot waits for the planned delay. If
    /// the node stops, [`Self::has_left`] or [`Self::exit_error`] reports why.
    pub(crate) async fn power_on(self: Arc<Self>) -> turmoil::Result {
        world().register_runtime(self.index);
        if self.boot_number() == 0 {
            tokio::time::sleep(Duration::from_millis(self.plan.delay_ms)).await;
        }
        self.state.lock().boot_count += 1;

        if let Err(error) = self.run().await {
            world().record_event(&format!("{} stopped: {error:#}", self.name));
            let mut state = self.state.lock();
            if requires_new_identity(&error) {
                state.has_left = true;
            } else {
                state.exit_error = Some(format!("{error:#}"));
            }
        }
        Ok(())
    }

    /// Joins or forms a cluster if the data directory names none, and then runs the node with its server and a store whose
    /// blocks change at random. Returns only with the error that has stopped the node.
    async fn run(&self) -> anyhow::Result<()> {
        let saved_member = self.state.lock().identity.member;
        let member = match saved_member {
            Some(member) => member,
            None => self.find_cluster().await?,
        };
        self.state.lock().identity.start_count += 1;

        let cluster = start(self.cluster_config(member), LIMITS).await?;
        self.spawn_server(&cluster).await?;
        self.state.lock().cluster = Some(cluster.clone());

        if self.state.lock().identity.is_forming {
            let node_uuid = self.state.lock().identity.node_uuid;
            while cluster.bootstrap(node_uuid).await.is_err() {}
            self.state.lock().identity.is_forming = false;
        }

        tokio::spawn(change_blocks(self.store.clone()));
        tokio::spawn(remove_nodes(cluster.clone(), self.removal.subscribe()));
        tokio::select! {
            biased;
            ended = cluster.run_member(self.store.clone(), CancellationToken::new()) => ended?,
            never = cluster.advance_start_count(|count| self.save_start_count(count)) => match never {},
            never = self.hand_over_on_request(&cluster) => match never {},
        }
        bail!("the member task ended")
    }

    async fn hand_over_on_request(&self, cluster: &Cluster) -> Infallible {
        loop {
            self.stop_request.notified().await;
            cluster.hand_over(Instant::now() + HANDOVER_TIMEOUT).await;
            self.state.lock().has_handed_over = true;
        }
    }

    /// Returns the configuration with which the node runs as `member` in the current boot.
    fn cluster_config(&self, member: Membership) -> ClusterConfig {
        let identity = self.state.lock().identity.clone();
        let remove_down_after_ms = self.state.lock().remove_down_after_ms;
        ClusterConfig {
            cpu_count: 1,
            dir: self.dir().into(),
            node_id: member.node_id,
            cluster_id: member.cluster_id,
            cluster_name: identity.cluster_name,
            epoch: ClusterEpoch(member.cluster_id.0),
            seeds: self.seeds(),
            expected_nodes: self.plan.expected_nodes as u32,
            directory_groups: DirectoryGroups::ONE,
            name: self.node_name(),
            boot_id: [self.boot_number(); 16],
            start_count: identity.start_count,
            addresses: self.addresses(),
            tls: None,
            host_capacity_bytes: 1 << 30,
            nvme_capacity_bytes: 1 << 40,
            is_cold: false,
            zone: String::new(),
            storage_only: self.plan.storage_only,
            election_timeout_ms: hearth_proto::limits::RAFT_ELECTION_MS_MAX,
            directory_memory_bytes: u64::MAX,
            replace_down_after_ms: hearth_proto::limits::REPLACE_DOWN_AFTER_MS,
            remove_down_after_ms,
        }
    }

    /// Starts the task that serves the node's peers and clients until the machine crashes.
    async fn spawn_server(&self, cluster: &Cluster) -> std::io::Result<()> {
        let incoming = listen(self.port(), CancellationToken::new()).await?;
        let routes = NodeServices::new(cluster.clone()).add_to_routes(cluster.services());
        let label = cluster.label();
        // The simulated TCP never retransmits, so a connection can lose one direction for good. Its client does not
        // notice that while it receives a stream. The server closes it, with the keep-alive of a real node.
        let server = tonic::transport::Server::builder()
            .http2_keepalive_interval(Some(KEEP_ALIVE))
            .http2_keepalive_timeout(Some(KEEP_ALIVE))
            .layer(InterceptorLayer::new(move |request: Request<()>| {
                label.check_call(request.metadata())?;
                Ok(request)
            }))
            .add_routes(routes);
        tokio::spawn(server.serve_with_incoming(incoming));
        Ok(())
    }

    /// Writes the start count to the data directory. Returns whether it is durable, which it always is in the simulation.
    fn save_start_count(&self, start_count: u64) -> bool {
        self.state.lock().identity.start_count = start_count;
        true
    }

    /// Joins the cluster through the seeds, or decides to form it, and saves the membership in the data directory. Meanwhile
    /// the node responds to the other nodes that are looking for a cluster.
    async fn find_cluster(&self) -> anyhow::Result<Membership> {
        let node_uuid = self.state.lock().identity.node_uuid;
        let request = JoinRequest {
            node_uuid,
            name: self.node_name(),
            addresses: self.addresses(),
            zone: String::new(),
            expected_cluster: None,
            storage_only: self.plan.storage_only,
        };
        let expected_nodes =
            if self.plan.storage_only { None } else { Some(self.plan.expected_nodes as u32) };
        let joining_node =
            JoiningNode::new(request, self.seeds(), self.plan.cluster_name.clone(), expected_nodes, None);

        let close = CancellationToken::new();
        let incoming = listen(self.port(), close.clone()).await?;
        let server = tonic::transport::Server::builder().add_routes(joining_node.services());
        let discovery = tokio::select! {
            discovery = joining_node.find_cluster(|reason| self.record_wait(reason)) => discovery?,
            _ = server.serve_with_incoming(incoming) => bail!("the listener ended"),
        };
        // Break the accepted connections, so that their clients reconnect to the services that the node has as a member.
        close.cancel();

        match discovery {
            DiscoveryResult::Admitted(grant) => {
                let member = Membership { cluster_id: grant.cluster_id, node_id: grant.node_id };
                let identity = &mut self.state.lock().identity;
                identity.member = Some(member);
                identity.cluster_name = grant.cluster_name;
                identity.is_forming = false;
                Ok(member)
            }
            DiscoveryResult::NoCluster => Ok(self.form_cluster()),
        }
    }

    /// Makes the node the first member of a new cluster, which it still has to bootstrap.
    fn form_cluster(&self) -> Membership {
        let cluster_name = match &self.plan.cluster_name {
            Some(name) => name.clone(),
            None => ClusterName::from_seeds(&self.seeds()),
        };
        let member = Membership { cluster_id: world().form_cluster(self), node_id: NodeId(1) };

        let identity = &mut self.state.lock().identity;
        identity.member = Some(member);
        identity.cluster_name = cluster_name;
        identity.is_forming = true;
        member
    }

    /// Adds to the trace why the node cannot join or form a cluster yet.
    fn record_wait(&self, reason: &WaitReason) {
        world().record_event(&format!("{} waits: {reason}", self.name));
    }

    /// The value of `--join`. Each name leads to the current address of its machine.
    fn seeds(&self) -> Vec<String> {
        let state = self.state.lock();
        state.seeds.iter().map(|seed| world().machines[*seed].seed_address()).collect()
    }

    fn node_name(&self) -> String {
        self.state.lock().node_name.clone()
    }

    fn addresses(&self) -> NodeAddresses {
        let address = format!("{}:{}", self.name, self.port());
        NodeAddresses { control: address.clone(), data: address, rdma: None }
    }
}

impl DataDirIdentity {
    /// Returns the identity in an empty data directory. Its uuid is different for each machine and each of its data
    /// directories, and sorts by `uuid_rank`.
    fn new(machine: usize, uuid_rank: u8, folder_count: u8) -> Self {
        let mut node_uuid = [machine as u8 + 1; 16];
        node_uuid[0] = uuid_rank;
        node_uuid[15] = folder_count;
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

/// Whether a node has stopped because its data directory is outdated or damaged, so that it has to join as a new node.
fn requires_new_identity(error: &anyhow::Error) -> bool {
    let is_refused_at_join = matches!(error.downcast_ref(), Some(JoinError::OldFolder { .. }));
    let is_refused_as_member = error.downcast_ref().is_some_and(MemberError::allows_new_identity);
    is_refused_at_join || is_refused_as_member
}

/// Replaces the directory `to` with a copy of `from`. If `from` does not exist, only removes `to`.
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

/// Removes each node that `Machine::request_removal` names, by force. Retries until the cluster accepts the removal.
async fn remove_nodes(cluster: Cluster, mut removal: watch::Receiver<Option<NodeId>>) {
    while removal.changed().await.is_ok() {
        let Some(node) = *removal.borrow_and_update() else { continue };
        let force = true;
        while cluster.remove_node(node, force, Instant::now() + REMOVAL_TIMEOUT).await.is_err() {
            tokio::time::sleep(REMOVAL_RETRY_PAUSE).await;
        }
    }
}

/// Adds and removes blocks at random until the faults end.
async fn change_blocks(store: Arc<SimulatedStore>) {
    while !world().is_healing() {
        let tier = if world().rng().chance(50) { Tier::Host } else { Tier::Nvme };
        let pause_ms = world().rng().between(20, 500);
        let number = world().rng().below(BLOCKS);
        store.toggle(number, tier);

        let is_burst = world().rng().chance(3);
        if is_burst {
            for offset in 0..BURST_BLOCKS {
                store.toggle((number + offset) % BLOCKS, tier);
            }
        }
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }
}
