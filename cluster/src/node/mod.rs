//! This node as a member of the cluster: its Raft groups and connections, which the other modules share.
//!
//! The submodules join the cluster, register the node, propose commands, and wait until reads are new enough.

mod consistency;
mod failure_detector;
mod groups;
mod introductions;
mod operations;
mod proposals;
mod readiness;
mod recovery;
mod registration;
mod relay;
mod service;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hearth_proto::v1::command::Body;
use hearth_proto::{ClusterEpoch, ClusterId, GroupId, Incarnation, NodeId, v1};
use tokio::sync::{Semaphore, SetOnce, watch};
use tokio_util::sync::CancellationToken;

pub use self::consistency::Freshness;
use self::failure_detector::{DownNodes, FailureDetector};
pub(crate) use self::groups::GroupSet;
use self::groups::{MetadataStorage, run_blocking};
use self::introductions::other_clusters::{OtherClusters, RecentMember};
pub(crate) use self::proposals::ProposalStream;
pub use self::recovery::{FormerMember, Survivor};
pub(crate) use self::registration::pause_before_retry;
use self::relay::{Announcements, DirectoryHints, Relay};
pub use self::service::grpc_server;
use crate::config::{ClusterConfig, Tuning};
use crate::error::{BootstrapError, ProposeError, StartError};
use crate::raft::{ControlCopies, Group, Identity, Members, Peers};
use crate::state::{Control, State, command};

/// Timeout of bootstrapping, which needs an election with one voter and one commit.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the identity that the metadata folder of this node must have.
fn identity_of(config: &ClusterConfig) -> Identity {
    Identity { node: config.node_id, cluster: config.cluster_id }
}

/// This node, as a running member of the cluster.
#[derive(Debug)]
pub(crate) struct LocalNode {
    pub(crate) config: ClusterConfig,
    pub(crate) tuning: Tuning,
    pub(crate) control: Arc<Group>,
    control_copies: Arc<ControlCopies>,
    /// The directory groups. They start once the control state has their number.
    pub(crate) group_set: SetOnce<Arc<GroupSet>>,
    /// The control group, then the directory groups.
    running_groups: watch::Sender<Vec<Arc<Group>>>,
    /// `None` while the groups are stopped. Locked while groups are started.
    storage: tokio::sync::Mutex<Option<MetadataStorage>>,
    pub(crate) peers: Peers,
    pub(crate) relay: Relay,
    pub(crate) other_clusters: OtherClusters,
    /// The last purge whose blocks have left this node's store.
    pub(crate) removed_purge_id: std::sync::atomic::AtomicU64,
    /// The name of this node while it lacks file descriptors. It accepts no connection then, so only its heartbeats can
    /// report that.
    pub(crate) own_exhaustion: RecentMember,
    /// On the leader: the last such name in a heartbeat.
    reported_exhaustion: RecentMember,
    /// The one in the leader's last answer to a heartbeat.
    pub(crate) confirmed_exhaustion: RecentMember,
    pub(crate) announcements: Announcements,
    pub(crate) hints: DirectoryHints,
    pub(crate) is_directory_full: AtomicBool,
    pub(crate) failure_detector: FailureDetector,
    pub(crate) down_nodes: DownNodes,
    /// The incarnation under which this process is registered.
    pub(crate) registered: watch::Sender<Option<Incarnation>>,
    /// The start counter of the data folder, which also advances while the node runs.
    pub(crate) start_count: AtomicU64,
    /// Held while this leader admits a node, so that concurrent admissions do not exceed their limit.
    admission: Semaphore,
    /// Whether every group has had all its voters since this process started.
    was_complete: AtomicBool,
    /// Cancelled once another member has found that the data folder is an old copy.
    pub(crate) old_folder: CancellationToken,
    /// Cancelled once a member has answered that the cluster was recovered and continues without this node.
    pub(crate) left_behind: CancellationToken,
    /// Cancelled when the groups stop, which ends the streams that peers hold open.
    pub(crate) stopping: CancellationToken,
}

impl LocalNode {
    /// Opens the metadata folder and starts the groups.
    pub(crate) async fn start(mut config: ClusterConfig, tuning: Tuning) -> Result<Self, StartError> {
        let storage = MetadataStorage::open(&config).await?;
        let MetadataStorage { database, sync } = storage.clone();
        let (control, control_copies, epoch) = run_blocking(move || {
            let control = Group::prepare(GroupId::CONTROL, &database, &sync)?;
            let copies = Arc::new(ControlCopies::new(control.replicated()));
            // A directory node sends the state again if it is lost.
            let relayed = database
                .relayed_control()
                .and_then(|state| state.map(|state| copies.install(&state)).transpose());
            if let Err(error) = relayed {
                tracing::warn!(%error, "the saved control state is unreadable");
            }
            Ok((control, copies, database.epoch()?))
        })
        .await?;
        config.epoch = epoch.unwrap_or(config.epoch);
        let folder =
            v1::DataFolder { boot_id: config.boot_id.to_vec().into(), start_count: config.start_count };
        let election_timeout = Duration::from_millis(config.election_timeout_ms);
        let peers =
            Peers::new(config.epoch, folder, control_copies.clone(), config.tls.clone(), election_timeout);
        let control = Arc::new(Group::run(control, config.node_id, peers.clone(), &tuning).await?);
        // A restarted node votes once `find_members` has verified its folder.
        control.allow_votes(config.start_count <= 1);
        let node = Self {
            start_count: AtomicU64::new(config.start_count),
            admission: Semaphore::new(1),
            was_complete: AtomicBool::new(false),
            is_directory_full: AtomicBool::new(false),
            config,
            tuning,
            running_groups: watch::Sender::new(vec![control.clone()]),
            control,
            control_copies,
            group_set: SetOnce::new(),
            storage: tokio::sync::Mutex::new(Some(storage)),
            peers,
            relay: Relay::default(),
            other_clusters: OtherClusters::default(),
            removed_purge_id: 0.into(),
            own_exhaustion: RecentMember::default(),
            reported_exhaustion: RecentMember::default(),
            confirmed_exhaustion: RecentMember::default(),
            announcements: Announcements::default(),
            hints: DirectoryHints::default(),
            failure_detector: FailureDetector::default(),
            down_nodes: DownNodes::default(),
            registered: watch::Sender::new(None),
            old_folder: CancellationToken::new(),
            left_behind: CancellationToken::new(),
            stopping: CancellationToken::new(),
        };
        if let Err(error) = node.update_groups().await {
            node.shutdown().await;
            return Err(error);
        }
        Ok(node)
    }

    /// Does the work that needs no registration, until the node is shut down.
    pub(crate) async fn stay_connected(&self) {
        let work = async {
            tokio::join!(
                self.find_members(),
                self.call_seeds(),
                self.keep_groups_updated(),
                self.follow_control(),
                self.watch_leaders(),
                self.send_announcements(),
                self.fetch_hints()
            )
        };
        self.stopping.run_until_cancelled(work).await;
    }

    pub(crate) async fn bootstrap(&self, node_uuid: [u8; 16]) -> Result<(), BootstrapError> {
        let config = &self.config;
        if config.node_id != NodeId(1) {
            return Err(BootstrapError::NotFirst(config.node_id));
        }
        // The first node calls this function at every start. After its first registration the cluster exists, and the
        // call must not wait for a leader.
        if self.has_registered() {
            return Ok(());
        }
        self.initialize_group(&self.control).await?;
        let first_node = v1::AdmitNode {
            node_uuid: node_uuid.to_vec().into(),
            name: config.name.clone(),
            control_address: config.addresses.control.clone(),
            data_address: config.addresses.data.clone(),
            ..Default::default()
        };
        let bootstrap = v1::BootstrapCluster {
            cluster_id: config.cluster_id.0.to_vec().into(),
            first_node: Some(first_node),
            directory_groups: config.directory_groups.count(),
            // A new cluster has no older nodes, so it needs no `hearth upgrade finalize`.
            finalized_version: self.tuning.command_version,
        };
        let command = command::new(Body::BootstrapCluster(bootstrap));
        let deadline = Instant::now() + BOOTSTRAP_TIMEOUT;
        let index = match self.propose(GroupId::CONTROL, command, deadline).await {
            Ok((index, _)) => index,
            // The cluster exists and has removed its first node. Registration reports that, together with the fix.
            Err(ProposeError::Refused { reason: v1::RefusalReason::NodeRemoved, .. }) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        if self.wait_applied(GroupId::CONTROL, index, deadline).await.is_err() {
            let unreachable = self.unreachable_voters(&self.control);
            return Err(ProposeError::Unknown { group: GroupId::CONTROL, unreachable }.into());
        }
        // After a crash, the log may have a registration that this node had not applied at its start.
        if self.has_registered() {
            return Ok(());
        }
        // The number of groups comes from the control state, because an earlier start may have had another setting.
        self.update_groups().await.map_err(|error| BootstrapError::Raft(error.to_string()))?;
        let Some(set) = self.group_set.get() else {
            return Err(BootstrapError::Raft("the groups have stopped".into()));
        };
        for group in &set.groups {
            self.initialize_group(group).await?;
        }
        Ok(())
    }

    /// Makes this node the only voter of a group that has no members yet.
    async fn initialize_group(&self, group: &Group) -> Result<(), BootstrapError> {
        let initialized = group.initialize(self.node_id(), &self.config.addresses.control).await;
        initialized.map_err(|error| BootstrapError::Raft(error.to_string()))
    }

    fn has_registered(&self) -> bool {
        let replicated = self.control_state();
        let State::Control(control) = &replicated.state else { return false };
        control.node(self.node_id()).is_some_and(|node| node.incarnation > 0)
    }

    pub(crate) fn cluster_id(&self) -> ClusterId {
        self.config.cluster_id
    }

    pub(crate) fn epoch(&self) -> ClusterEpoch {
        self.config.epoch
    }

    pub(crate) fn node_id(&self) -> NodeId {
        self.config.node_id
    }

    pub(crate) fn incarnation(&self) -> Option<Incarnation> {
        *self.registered.borrow()
    }

    pub(crate) fn failure(&self) -> Option<String> {
        let stopped = self.all_groups().filter_map(|group| Some((group.id(), group.stopped()?)));
        // After the failure of one group, the others are shut down. The reason to report is that failure, which sorts
        // first.
        let (group, reason) = stopped.min_by_key(|(_, reason)| *reason)?;
        Some(format!("group {group} {reason}"))
    }

    /// The nodes that `select` chooses from the control state and the directory nodes.
    pub(crate) fn list_nodes(
        &self,
        select: impl for<'a> FnOnce(&'a Control, &Members) -> Vec<&'a v1::NodeRecord>,
    ) -> Vec<v1::Node> {
        let replicated = self.control_state();
        let State::Control(control) = &replicated.state else { return Vec::new() };
        let members = replicated.members();
        let view = |node: &v1::NodeRecord| v1::Node {
            node_id: node.node_id,
            name: node.name.clone(),
            incarnation: node.incarnation,
            state: node.state,
            control_address: node.control_address.clone(),
            data_address: node.data_address.clone(),
            voter: members.voters.contains(&NodeId(node.node_id)),
            directory: members.contains(NodeId(node.node_id)),
            storage_only: node.storage_only,
            host_capacity_bytes: node.host_capacity_bytes,
            nvme_capacity_bytes: node.nvme_capacity_bytes,
            zone: node.zone.clone(),
            command_version: node.command_version,
            rdma_address: node.rdma_address.clone(),
        };
        select(control, &members).into_iter().map(view).collect()
    }

    /// The status of the groups. A storage node knows only their leaders and the directory nodes.
    pub(crate) fn group_statuses(&self) -> Vec<v1::GroupStatus> {
        let (members, applied_index) = {
            let control = self.control_state();
            (control.members(), control.applied_index())
        };
        let is_storage_node = self.is_storage_node();
        let status = |group: Arc<Group>| {
            let (own, is_control) = (group.status(), group.id() == GroupId::CONTROL);
            if !is_storage_node {
                return v1::GroupStatus { is_full: !is_control && self.is_directory_full(), ..own };
            }
            v1::GroupStatus {
                group_id: own.group_id,
                leader: own.leader,
                applied_index: if is_control { applied_index } else { 0 },
                voters: members.voters.iter().map(|node| node.0).collect(),
                learners: members.learners.iter().map(|node| node.0).collect(),
                stopped: own.stopped,
                ..Default::default()
            }
        };
        self.all_groups().map(status).collect()
    }

    /// Whether this node's copy of the directory has reached its memory limit.
    pub(crate) fn is_directory_full(&self) -> bool {
        self.is_directory_full.load(Ordering::Relaxed)
    }

    pub(crate) async fn shutdown(&self) {
        self.stopping.cancel();
        self.stop_groups().await;
    }
}
