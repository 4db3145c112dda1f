//! The Raft groups that run on this node, and the metadata directory that stores them.
//!
//! A storage node runs no group. The control group starts if its log exists, if this node forms the cluster, or when
//! a leader sends the first message. The directory groups follow once the control state has their number. After the node
//! leaves all groups, it discards its copy of the directory and stops them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_proto::{ClusterEpoch, DirectoryGroups, Fingerprint, GroupId, NodeId, v1};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::control::ControlState;
use crate::config::{ClusterConfig, Tuning};
use crate::environment::spawn_blocking;
use crate::error::{MemberError, StartError};
use crate::raft::{Database, Group, Identity, LogPosition, OpenedGroup, Peers, RaftService, WalSync};

/// Pause before the first attempt to restart the groups. Each further pause is twice as long as the previous one,
/// because the cause, such as a full disk, may last long.
const RESTART_PAUSE_MIN: Duration = Duration::from_millis(500);
/// Longest pause between two attempts to restart the groups. It limits how long the groups stay stopped after the cause has
/// cleared (INV-RECOVER).
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(8);
/// Shortest time for which the groups run. A leader's first message may arrive before the control state lists this node
/// as a member.
const RUNNING_TIME_MIN: Duration = Duration::from_secs(5);
/// Election timeouts for which syncs count as slow after they have become fast again.
const SLOW_SYNC_HOLD_FACTOR: u32 = 20;

const _: () = assert!(RESTART_PAUSE_MIN.as_millis() < RESTART_PAUSE_MAX.as_millis(), "the pauses must grow");

/// The Raft groups of this node.
#[derive(Debug)]
pub(crate) struct LocalGroups {
    config: Arc<ClusterConfig>,
    tuning: Tuning,
    control: Arc<ControlState>,
    peers: Peers,
    /// The control group, then the directory groups. Empty on a storage node.
    running: watch::Sender<Vec<Arc<Group>>>,
    /// The running directory groups; `None` until all of them have started.
    directory: watch::Sender<Option<Arc<GroupSet>>>,
    /// When the control group has started.
    started_at: Mutex<Instant>,
    /// `None` after a failure or a shutdown. Locked while groups start or stop.
    storage: tokio::sync::Mutex<Option<MetadataStorage>>,
    /// Notified when a Raft message arrives while no group runs.
    needed: Arc<Notify>,
    /// False until the data directory is known not to be an older copy (INV-MEMBER).
    may_vote: AtomicBool,
    /// The groups that this node has left, each with a committed entry at which it was no member.
    left_groups: Mutex<Vec<v1::GroupIndex>>,
    is_directory_full: AtomicBool,
    /// The latest result of [`Self::slow_sync_duration`], and when the syncs were last slow.
    slow_sync: Mutex<Option<(Duration, Instant)>>,
    /// Whether the last start or update of the groups has failed.
    has_failed_update: AtomicBool,
    /// Cancelled when the node shuts down.
    stopping: CancellationToken,
}

/// The Raft groups that together hold the directory.
#[derive(Debug)]
pub(crate) struct GroupSet {
    /// Assigns each block to one of the groups.
    pub(crate) partitioning: DirectoryGroups,
    /// The groups, in the order of their ids.
    pub(crate) groups: Vec<Arc<Group>>,
}

/// The metadata directory after it was opened, before any group runs.
pub(super) struct OpenMetadataDir {
    storage: MetadataStorage,
    /// The control state stored in the metadata directory.
    pub(super) control: Arc<ControlState>,
    /// The epoch that started when this node recovered its cluster, if it has.
    pub(super) epoch: Option<ClusterEpoch>,
}

/// The metadata database, and the thread that syncs it.
#[derive(Clone, Debug)]
struct MetadataStorage {
    database: Arc<Database>,
    sync: WalSync,
}

/// The result of [`LocalGroups::save_relayed_control`].
#[derive(Clone, Copy)]
pub(crate) enum SaveOutcome {
    Saved,
    Failed,
    /// The metadata directory is closed, or groups are starting or stopping.
    NotAttempted,
}

impl LocalGroups {
    /// Creates the object without starting a group.
    pub(super) fn new(
        config: Arc<ClusterConfig>,
        tuning: Tuning,
        folder: OpenMetadataDir,
        peers: Peers,
        stopping: CancellationToken,
    ) -> Self {
        Self {
            // A restarted node votes once the introductions have verified its data directory.
            may_vote: AtomicBool::new(config.start_count <= 1),
            config,
            tuning,
            control: folder.control,
            peers,
            running: watch::Sender::default(),
            directory: watch::Sender::default(),
            started_at: Mutex::new(Instant::now()),
            storage: tokio::sync::Mutex::new(Some(folder.storage)),
            needed: Arc::default(),
            left_groups: Mutex::default(),
            slow_sync: Mutex::default(),
            is_directory_full: AtomicBool::new(false),
            has_failed_update: AtomicBool::new(false),
            stopping,
        }
    }

    /// Returns the service that passes the messages of other members to the groups.
    pub(crate) fn service(&self) -> RaftService {
        let groups = self.running.subscribe();
        RaftService::new(
            self.peers.clone(),
            self.node_id(),
            groups,
            self.needed.clone(),
            self.stopping.clone(),
        )
    }

    /// Returns a group if it runs on this node.
    pub(crate) fn find(&self, id: GroupId) -> Option<Arc<Group>> {
        self.running.borrow().iter().find(|group| group.id() == id).cloned()
    }

    /// Returns the control group if it runs on this node.
    pub(crate) fn control(&self) -> Option<Arc<Group>> {
        self.find(GroupId::CONTROL)
    }

    /// The control group, then the directory groups. Empty on a storage node.
    pub(crate) fn all(&self) -> Vec<Arc<Group>> {
        self.running.borrow().clone()
    }

    /// Returns a receiver of [`Self::all`].
    pub(crate) fn subscribe(&self) -> watch::Receiver<Vec<Arc<Group>>> {
        self.running.subscribe()
    }

    /// Waits until the control group runs on this node, and returns it.
    pub(crate) async fn wait_for_control(&self) -> Arc<Group> {
        let mut running = self.subscribe();
        let groups = running.wait_for(|groups| !groups.is_empty()).await;
        let groups = groups.expect("this object owns the sender");
        groups[0].clone()
    }

    /// The directory groups, if they run on this node. While the node joins or leaves them, they have only a part of the
    /// directory, which [`GroupSet::is_whole`] detects.
    pub(crate) fn directory(&self) -> Option<Arc<GroupSet>> {
        self.directory.borrow().clone()
    }

    /// Whether this node is a member of all groups, and so has the whole directory.
    pub(crate) fn has_whole_directory(&self) -> bool {
        self.directory().is_some_and(|set| set.is_whole(&self.control))
    }

    /// How long ago a leader confirmed the state of this node's control group. `None` without such a confirmation.
    pub(crate) fn control_staleness(&self) -> Option<Duration> {
        self.control()?.own_staleness()
    }

    /// Term and index of the last local control group entry; zeros if there is none.
    pub(crate) async fn last_control_entry(&self) -> LogPosition {
        match self.control() {
            Some(group) => group.last_entry().await,
            // A storage node has the relayed state, and a former directory node also its log.
            None => self.control.copies().last_applied(),
        }
    }

    /// Why a group accepts no more commands on this node, with all details. `None` if it works, or runs only elsewhere.
    pub(crate) fn failure_of(&self, id: GroupId) -> Option<String> {
        match self.find(id) {
            Some(group) => group.failure(),
            None if self.stopping.is_cancelled() => Some("the node is shut down".into()),
            None => None,
        }
    }

    /// Why the groups on this node no longer work, or `None` while they work. The text has no details such as file names,
    /// so it may be sent to other machines.
    pub(crate) fn failure(&self) -> Option<String> {
        if self.has_failed_update.load(Ordering::Relaxed) {
            return Some("the Raft groups cannot start; this node's log has the cause".into());
        }

        // After the failure of one group, the others are shut down. The reason to report is that failure, which sorts
        // first.
        let groups = self.all();
        let stopped_groups = groups.iter().filter_map(|group| Some((group.id(), group.stopped()?)));
        let (group, reason) = stopped_groups.min_by_key(|(_, reason)| *reason)?;
        Some(format!("group {group} {reason}"))
    }

    /// Allows the groups to vote, including those that start later. The caller has verified the data directory.
    pub(crate) fn allow_votes(&self) {
        self.may_vote.store(true, Ordering::Relaxed);
        self.update_votes();
    }

    /// Records the groups that this node has left according to a directory node. The next update discards their copies.
    pub(crate) fn record_left_groups(&self, left: Vec<v1::GroupIndex>) {
        *self.left_groups.lock() = left;
    }

    /// Whether this node's copy of the directory has reached its memory limit.
    pub(crate) fn is_directory_full(&self) -> bool {
        self.is_directory_full.load(Ordering::Relaxed)
    }

    /// Updates [`Self::is_directory_full`] from the memory that the directory groups use on this node. Logs a warning
    /// when the directory becomes full.
    pub(crate) fn check_directory_memory(&self) {
        let used_bytes: u64 = self.all().iter().map(|group| group.memory_bytes()).sum();
        let limit_bytes = self.config.directory_memory_bytes;
        let is_full = used_bytes > limit_bytes;
        let was_full = self.is_directory_full.swap(is_full, Ordering::Relaxed);
        if is_full && !was_full {
            tracing::warn!(
                used_bytes,
                limit_bytes,
                "the directory is full: nodes evict old blocks for new ones in the groups that this node leads; raise --directory-memory"
            );
        }
    }

    /// Saves the control state that was relayed to this storage node, so that it still knows its cluster after a restart.
    /// Does not wait or write while groups start or stop, or while the metadata directory is closed. A failed write is logged.
    pub(crate) async fn save_relayed_control(&self) -> SaveOutcome {
        let storage = match self.storage.try_lock() {
            Ok(storage) => storage.clone(),
            Err(_) => return SaveOutcome::NotAttempted,
        };
        let Some(storage) = storage else { return SaveOutcome::NotAttempted };

        let copies = self.control.copies().clone();
        let task = spawn_blocking(move || {
            let state = copies.encode()?;
            storage.database.save_relayed_control(state.bytes)
        });
        match task.await {
            Ok(Ok(())) => SaveOutcome::Saved,
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot save the control state; after a restart this node may need --join");
                SaveOutcome::Failed
            }
            // The task has panicked, or the runtime is shutting down.
            Err(_) => SaveOutcome::Failed,
        }
    }

    /// Whether the metadata directory has control group data from an earlier process.
    pub(crate) fn has_control_log(&self) -> bool {
        self.control.loaded().was_stored()
    }

    /// Resolves after a Raft message has arrived while no group ran. The sender takes this node for a member, so the
    /// caller starts the control group.
    pub(crate) async fn needed(&self) {
        self.needed.notified().await;
    }

    /// Starts the control group unless it is running. Does nothing while the metadata directory is closed.
    ///
    /// # Errors
    /// [`StartError`] if the log cannot be read. The call may be repeated.
    pub(crate) async fn start_control(&self) -> Result<(), StartError> {
        let storage = self.storage.lock().await;
        let Some(MetadataStorage { database, sync }) = storage.as_ref() else { return Ok(()) };
        if self.control().is_some() {
            return Ok(());
        }

        let loaded = self.control.loaded().clone();
        let group =
            Group::run(loaded, database, sync, self.node_id(), self.peers.clone(), &self.tuning).await?;
        group.set_may_vote(self.may_vote.load(Ordering::Relaxed));
        *self.started_at.lock() = Instant::now();
        self.running.send_replace(vec![Arc::new(group)]);
        Ok(())
    }

    /// Adapts the running groups to the control state. Starts the directory groups once their number is known. On a node
    /// that has become a storage node, discards the copies of the groups that it has left, and then stops all groups.
    ///
    /// Does nothing while the metadata directory is closed or the control group does not run.
    ///
    /// # Errors
    /// [`StartError`] if a log cannot be read or discarded. The call may be repeated.
    pub(crate) async fn update(&self) -> Result<(), StartError> {
        let storage = self.storage.lock().await;
        let Some(storage) = storage.as_ref() else { return Ok(()) };
        let left_groups = std::mem::take(&mut *self.left_groups.lock());
        if self.control().is_none() {
            return Ok(());
        }

        let partitioning = self.control.read().directory_groups();
        if let Some(partitioning) = partitioning
            && self.directory().is_none()
        {
            self.start_directory_groups(storage, partitioning).await?;
        }

        if self.control.is_storage_node() {
            self.discard_former_copies(storage, &left_groups).await?;
            if self.may_retire() {
                self.retire().await;
            }
        }
        self.update_votes();
        Ok(())
    }

    /// Records the result of the last start or update. After an error, [`Self::failure`] keeps the node from being ready.
    pub(crate) fn record_update(&self, result: &Result<(), StartError>) {
        self.has_failed_update.store(result.is_err(), Ordering::Relaxed);
    }

    /// Returns the longest recent log sync time, if syncs keep taking longer than an election timeout. The result lasts for
    /// some seconds, so that roles do not move with each disk stall.
    pub(crate) fn slow_sync_duration(&self) -> Option<Duration> {
        let limit = Duration::from_millis(self.tuning.election_ms.end);
        let mut latest = self.slow_sync.lock();
        if let Ok(storage) = self.storage.try_lock()
            && let Some(duration) = storage.as_ref().and_then(|storage| storage.sync.slow_duration(limit))
        {
            *latest = Some((duration, Instant::now()));
        }
        let (duration, seen_at) = (*latest)?;
        (seen_at.elapsed() < limit * SLOW_SYNC_HOLD_FACTOR).then_some(duration)
    }

    /// Stops the groups and closes the metadata directory.
    pub(crate) async fn stop(&self) {
        // Without the storage no further groups start.
        drop(self.storage.lock().await.take());
        join_all(self.all().iter().map(|group| group.shutdown())).await;
    }

    /// Recovers from a group failure: stops all groups, and tries to restart them, with growing pauses, until their files can
    /// be opened and written again. The groups share a disk, so none of them leads on this node until all run again.
    ///
    /// # Errors
    /// Returns `stopped`, the error with which the group has failed, if the cause is permanent or the node is being shut
    /// down. Returns [`MemberError::Damaged`] if the metadata directory is damaged.
    pub(crate) async fn restart(&self, stopped: MemberError) -> Result<(), MemberError> {
        // The reasons are read first, because every group reports a shutdown after `stop`.
        let is_permanent =
            self.all().iter().filter_map(|group| group.stopped()).any(|reason| !reason.is_transient());
        self.stop().await;
        if is_permanent {
            return Err(stopped);
        }

        let mut pause = RESTART_PAUSE_MIN;
        let mut last_message = String::new();
        while !self.stopping.is_cancelled() {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RESTART_PAUSE_MAX);

            let error = match self.try_restart().await {
                Ok(()) => {
                    tracing::info!("the metadata plane works again");
                    return Ok(());
                }
                Err(StartError::Damaged { detail }) => return Err(MemberError::Damaged { detail }),
                Err(error) => error,
            };
            // Some groups may have restarted before the attempt failed.
            self.stop().await;

            // A full disk may last for days, so only a new cause is logged.
            let message = error.to_string();
            if message != last_message {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "the metadata plane cannot restart yet"
                );
                last_message = message;
            }
        }
        Err(stopped)
    }

    /// Reopens the metadata directory, and restarts every group in it.
    async fn try_restart(&self) -> Result<(), StartError> {
        let storage = MetadataStorage::open(&self.config).await?;
        for group in self.all() {
            group
                .restart(&storage.database, &storage.sync, self.node_id(), self.peers.clone(), &self.tuning)
                .await?;
        }
        *self.storage.lock().await = Some(storage);
        Ok(())
    }

    /// Loads and starts all directory groups. If one of them fails, none of them keeps running.
    async fn start_directory_groups(
        &self,
        storage: &MetadataStorage,
        partitioning: DirectoryGroups,
    ) -> Result<(), StartError> {
        // Each group has its own task, because restoring a large directory takes minutes of processor time.
        let mut tasks = Vec::new();
        for id in partitioning.ids() {
            let start =
                start_group(id, storage.clone(), self.node_id(), self.peers.clone(), self.tuning.clone());
            tasks.push(AbortOnDropHandle::new(tokio::spawn(start)));
        }

        let mut groups = Vec::new();
        let mut failure = None;
        for started in join_all(tasks).await {
            match started {
                Ok(Ok(group)) => groups.push(Arc::new(group)),
                Ok(Err(error)) => failure = Some(error),
                Err(error) => failure = Some(StartError::Io(std::io::Error::other(error))),
            }
        }
        if let Some(error) = failure {
            join_all(groups.iter().map(|group| group.shutdown())).await;
            return Err(error);
        }

        // `GroupSet::group_of` finds a group by its position.
        debug_assert!(groups.iter().map(|group| group.id()).eq(partitioning.ids()));
        for group in &groups {
            group.set_may_vote(self.may_vote.load(Ordering::Relaxed));
        }
        self.running.send_modify(|running| running.extend(groups.iter().cloned()));
        self.directory.send_replace(Some(Arc::new(GroupSet { partitioning, groups })));
        Ok(())
    }

    /// Discards this storage node's copies of the directory groups in `left_groups`, to free their memory and files. A
    /// copy is kept if its log may belong to a later membership. The small copy of the control group always remains.
    async fn discard_former_copies(
        &self,
        storage: &MetadataStorage,
        left_groups: &[v1::GroupIndex],
    ) -> Result<(), StartError> {
        let Some(directory) = self.directory() else { return Ok(()) };
        let MetadataStorage { database, sync } = storage;
        for group in &directory.groups {
            let Some(left) = left_groups.iter().find(|left| left.group_id == group.id().0) else { continue };
            if group.stopped().is_some() || !group.is_former_copy(left.index) {
                continue;
            }
            tracing::info!(group = %group.id(), "this node is a storage node now, and discards its copy");
            let peers = self.peers.clone();
            group.discard_copy(left.index, database, sync, self.node_id(), peers, &self.tuning).await?;
        }
        Ok(())
    }

    /// Whether this storage node may stop its groups. They must have run for [`RUNNING_TIME_MIN`], none may have failed,
    /// and no log may have an entry that could make this node a member again.
    fn may_retire(&self) -> bool {
        if self.started_at.lock().elapsed() < RUNNING_TIME_MIN {
            return false;
        }
        let applied_index = self.control.read().applied_index();
        self.all().iter().all(|group| {
            // A control entry that is not applied yet may add this node again. A directory group must be empty.
            let last_index_max = if group.id() == GroupId::CONTROL { applied_index } else { 0 };
            group.stopped().is_none() && group.last_log_index() <= last_index_max
        })
    }

    /// Stops all groups of a storage node, and removes them from the running ones. The next Raft message starts them
    /// again, so other members notice no more than a restart.
    async fn retire(&self) {
        self.directory.send_replace(None);
        let groups = self.running.send_replace(Vec::new());
        self.is_directory_full.store(false, Ordering::Relaxed);
        join_all(groups.iter().map(|group| group.retire())).await;
        tracing::info!("this storage node has stopped its Raft groups");
    }

    /// Lets every group vote once the data directory is verified. The call is repeated with each update, because a group
    /// whose copy was discarded refuses to vote until it has applied those entries again.
    fn update_votes(&self) {
        if !self.may_vote.load(Ordering::Relaxed) {
            return;
        }
        for group in self.all() {
            if !group.may_vote() {
                group.set_may_vote(true);
            }
        }
    }

    fn node_id(&self) -> NodeId {
        self.config.node_id
    }
}

impl GroupSet {
    /// The group that holds a block.
    pub(crate) fn group_of(&self, fingerprint: &Fingerprint) -> &Arc<Group> {
        &self.groups[self.partitioning.position_of_fingerprint(fingerprint)]
    }

    /// Whether this node is a member of the control group and of each of these groups.
    pub(crate) fn is_whole(&self, control: &ControlState) -> bool {
        let own_id = control.node_id();
        let is_directory_node = control.read().has_member(own_id);
        is_directory_node && self.groups.iter().all(|group| group.replicated().has_member(own_id))
    }
}

impl OpenMetadataDir {
    /// Opens the metadata directory, and loads the control state.
    ///
    /// # Errors
    /// [`StartError`]. None of them is transient.
    pub(super) async fn open(config: &ClusterConfig) -> Result<Self, StartError> {
        let storage = MetadataStorage::open(config).await?;
        let node = config.node_id;
        run_blocking(move || Self::load(node, storage)).await
    }

    /// Loads the control group, and the control state that was relayed to this node. Blocks the thread.
    fn load(node: NodeId, storage: MetadataStorage) -> Result<Self, StartError> {
        let loaded = OpenedGroup::load(GroupId::CONTROL, node, &storage.database, &storage.sync)?;
        let control = Arc::new(ControlState::new(node, loaded));

        let relayed = match storage.database.relayed_control() {
            Ok(Some(state)) => control.copies().install(&state),
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        match relayed {
            Ok(()) => {}
            Err(error) if error.kind() == std::io::ErrorKind::Unsupported => {
                return Err(StartError::NewerCommands { detail: error.to_string() });
            }
            // A directory node sends the state again if it is lost.
            Err(error) => tracing::warn!(%error, "the saved control state is unreadable"),
        }

        let epoch = storage.database.epoch()?;
        Ok(Self { storage, control, epoch })
    }
}

impl MetadataStorage {
    async fn open(config: &ClusterConfig) -> Result<Self, StartError> {
        let dir = config.dir.clone();
        let identity = Identity { node: config.node_id, cluster: config.cluster_id };
        let database = run_blocking(move || Ok(Arc::new(Database::open(&dir, identity)?))).await?;
        let sync = Group::start_wal_sync(&database).map_err(StartError::Io)?;
        Ok(Self { database, sync })
    }
}

/// Loads a group from the metadata directory, and starts it.
async fn start_group(
    id: GroupId,
    storage: MetadataStorage,
    node: NodeId,
    peers: Peers,
    tuning: Tuning,
) -> Result<Group, StartError> {
    let MetadataStorage { database, sync } = storage.clone();
    let loaded = run_blocking(move || Ok(OpenedGroup::load(id, node, &database, &sync)?)).await?;
    Ok(Group::run(loaded, &storage.database, &storage.sync, node, peers, &tuning).await?)
}

/// Runs work that reads the disk, which must not block an async thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    spawn_blocking(work).await.map_err(|error| StartError::Io(std::io::Error::other(error)))?
}
