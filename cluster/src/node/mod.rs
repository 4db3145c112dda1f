//! This node as a member of the cluster: its Raft groups and connections, which the other modules share.
//!
//! The submodules join the cluster, register the node, propose commands, and wait until reads are new enough.

mod consistency;
mod failure_detector;
mod introductions;
mod proposal_stream;
mod proposals;
mod readiness;
mod recovery;
mod registration;
mod removal;
mod service;
mod versions;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use hearth_proto::v1::command::Body;
use hearth_proto::{ClusterEpoch, ClusterId, DirectoryGroups, GroupId, Incarnation, NodeId, v1};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

pub use self::consistency::Freshness;
use self::failure_detector::{DownNodes, FailureDetector};
pub(crate) use self::proposal_stream::ProposalStream;
pub use self::recovery::{FormerMember, Survivor};
pub(crate) use self::registration::pause_before_retry;
pub use self::service::grpc_server;
use crate::config::{ClusterConfig, Tuning};
use crate::environment::spawn_blocking;
use crate::error::{BootstrapError, MemberError, ProposeError, StartError};
use crate::raft::{Database, Group, Identity, Peers};
use crate::state::{State, command};

/// Timeout of bootstrapping, which needs an election with one voter and one commit.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(20);

/// Pauses before the attempts to restart the groups. Each pause is twice as long as the previous one.
const RESTART_PAUSE_MIN: Duration = Duration::from_millis(500);
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(8);

/// Returns the identity that the metadata folder of this node must have.
fn identity_of(config: &ClusterConfig) -> Identity {
    Identity {
        node: config.node_id,
        cluster: config.cluster_id,
        directory_groups: config.directory_groups.count(),
    }
}

/// This node, as a running member of the cluster.
#[derive(Debug)]
pub(crate) struct LocalNode {
    pub(crate) config: ClusterConfig,
    pub(crate) tuning: Tuning,
    pub(crate) control: Arc<Group>,
    /// The directory groups, in the order of [`DirectoryGroups::ids`].
    pub(crate) directories: Vec<Arc<Group>>,
    pub(crate) peers: Peers,
    pub(crate) failure_detector: FailureDetector,
    pub(crate) down_nodes: DownNodes,
    /// The incarnation under which this process is registered.
    pub(crate) registered: watch::Sender<Option<Incarnation>>,
    /// Sequence number of the last block report to each directory group. It only grows, whatever the incarnation.
    pub(crate) report_sequences: Vec<AtomicU64>,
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
        let identity = identity_of(&config);
        let (dir, groups) = (config.dir.clone(), config.directory_groups);
        // Recovery reads the whole state from disk, which must not block an async thread.
        let load = move || -> Result<_, StartError> {
            let database = Arc::new(Database::open(&dir, identity)?);
            let epoch = database.epoch()?;
            let sync = Group::start_wal_sync(&database).map_err(StartError::Io)?;
            let control = Group::prepare(GroupId::CONTROL, &database, &sync)?;
            let directories = groups.ids().map(|id| Group::prepare(id, &database, &sync));
            let directories = directories.collect::<Result<Vec<_>, _>>()?;
            Ok((control, directories, epoch))
        };
        let (control, prepared, epoch) =
            spawn_blocking(load).await.map_err(|error| StartError::Io(std::io::Error::other(error)))??;
        config.epoch = epoch.unwrap_or(config.epoch);
        let folder =
            v1::DataFolder { boot_id: config.boot_id.to_vec().into(), start_count: config.start_count };
        let peers = Peers::new(config.epoch, folder, control.replicated(), config.tls.clone());
        let control = Group::run(control, config.node_id, peers.clone(), &tuning).await?;
        let mut directories = Vec::with_capacity(prepared.len());
        for directory in prepared {
            directories.push(Arc::new(Group::run(directory, config.node_id, peers.clone(), &tuning).await?));
        }
        // A restarted node votes once `find_members` has verified its folder.
        let may_vote = config.start_count <= 1;
        directories
            .iter()
            .map(|group| &**group)
            .chain([&control])
            .for_each(|group| group.allow_votes(may_vote));
        Ok(Self {
            start_count: AtomicU64::new(config.start_count),
            admission: Semaphore::new(1),
            was_complete: AtomicBool::new(false),
            config,
            tuning,
            control: Arc::new(control),
            report_sequences: directories.iter().map(|_| AtomicU64::new(0)).collect(),
            directories,
            peers,
            failure_detector: FailureDetector::default(),
            down_nodes: DownNodes::default(),
            registered: watch::Sender::new(None),
            old_folder: CancellationToken::new(),
            left_behind: CancellationToken::new(),
            stopping: CancellationToken::new(),
        })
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
        for group in self.all_groups() {
            let initialized = group.initialize(config.node_id, &config.addresses.control).await;
            initialized.map_err(|error| BootstrapError::Raft(error.to_string()))?;
        }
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
        match self.propose(GroupId::CONTROL, command, Instant::now() + BOOTSTRAP_TIMEOUT).await {
            Ok(_) => {}
            // The cluster exists and has removed its first node. Registration reports that, together with the fix.
            Err(ProposeError::Refused { reason: v1::RefusalReason::NodeRemoved, .. }) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn has_registered(&self) -> bool {
        let replicated = self.control.replicated();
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

    pub(crate) fn directory_groups(&self) -> DirectoryGroups {
        self.config.directory_groups
    }

    pub(crate) fn group(&self, id: GroupId) -> Option<&Arc<Group>> {
        self.all_groups().find(|group| group.id() == id)
    }

    /// The control group, then the directory groups.
    pub(crate) fn all_groups(&self) -> impl Iterator<Item = &Arc<Group>> {
        std::iter::once(&self.control).chain(&self.directories)
    }

    pub(crate) fn failure(&self) -> Option<String> {
        let stopped = self.all_groups().filter_map(|group| Some((group.id(), group.stopped()?)));
        // After the failure of one group, the others are shut down. The reason to report is that failure, which sorts
        // first.
        let (group, reason) = stopped.min_by_key(|(_, reason)| *reason)?;
        Some(format!("group {group} {reason}"))
    }

    pub(crate) fn nodes(&self) -> Vec<v1::Node> {
        let (voters, _) = self.control.members();
        let replicated = self.control.replicated();
        let State::Control(control) = &replicated.state else { return Vec::new() };
        let view = |node: &v1::NodeRecord| v1::Node {
            node_id: node.node_id,
            name: node.name.clone(),
            incarnation: node.incarnation,
            state: node.state,
            control_address: node.control_address.clone(),
            data_address: node.data_address.clone(),
            voter: voters.contains(&NodeId(node.node_id)),
            host_capacity_bytes: node.host_capacity_bytes,
            nvme_capacity_bytes: node.nvme_capacity_bytes,
            zone: node.zone.clone(),
            command_version: node.command_version,
            rdma_address: node.rdma_address.clone(),
        };
        control.nodes().map(view).collect()
    }

    pub(crate) async fn shutdown(&self) {
        self.stopping.cancel();
        self.stop_groups().await;
    }

    async fn stop_groups(&self) {
        futures::future::join_all(self.all_groups().map(|group| group.shutdown())).await;
    }

    /// Restarts the groups after one of them has stopped, once their files can be opened and written again.
    ///
    /// # Errors
    /// Returns the argument `stopped` if the cause is permanent or the node is being shut down, or
    /// [`MemberError::Damaged`].
    ///
    /// The groups share a disk, so if one has failed, none of them leads on this node until all run again.
    pub(crate) async fn restart_groups(&self, stopped: MemberError) -> Result<(), MemberError> {
        self.registered.send_replace(None);
        let is_permanent =
            self.all_groups().filter_map(|group| group.stopped()).any(|reason| !reason.is_transient());
        self.stop_groups().await;
        if is_permanent {
            return Err(stopped);
        }
        let (mut pause, mut last) = (RESTART_PAUSE_MIN, String::new());
        while !self.stopping.is_cancelled() {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RESTART_PAUSE_MAX);
            match self.try_restart_groups().await {
                Ok(()) => {
                    tracing::info!("the metadata plane works again");
                    return Ok(());
                }
                Err(StartError::Damaged { detail }) => return Err(MemberError::Damaged { detail }),
                Err(error) if error.to_string() == last => self.stop_groups().await,
                Err(error) => {
                    self.stop_groups().await;
                    tracing::warn!(
                        error = &error as &dyn std::error::Error,
                        "the metadata plane cannot restart yet"
                    );
                    last = error.to_string();
                }
            }
        }
        Err(stopped)
    }

    async fn try_restart_groups(&self) -> Result<(), StartError> {
        let (dir, identity) = (self.config.dir.clone(), identity_of(&self.config));
        let open = move || Database::open(&dir, identity).map(Arc::new);
        let database =
            spawn_blocking(open).await.map_err(|error| StartError::Io(std::io::Error::other(error)))??;
        let sync = Group::start_wal_sync(&database).map_err(StartError::Io)?;
        for group in self.all_groups() {
            group.restart(&database, &sync, self.node_id(), self.peers.clone(), &self.tuning).await?;
        }
        Ok(())
    }
}
