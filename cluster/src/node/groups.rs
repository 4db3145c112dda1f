//! The Raft groups that run on this node. The directory groups start once the control state has their number.
//!
//! A storage node runs the groups too, without being a member: they are empty and idle until a leader adds the node.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use hearth_proto::{DirectoryGroups, Fingerprint, GroupId};
use parking_lot::RwLockReadGuard;
use tokio_util::task::AbortOnDropHandle;

use super::{LocalNode, identity_of};
use crate::config::ClusterConfig;
use crate::environment::spawn_blocking;
use crate::error::{MemberError, StartError};
use crate::raft::{Database, Group, ReplicatedState, WalSync};
use crate::state::Control;

/// Pauses before the attempts to restart the groups. Each pause is twice as long as the previous one.
const RESTART_PAUSE_MIN: Duration = Duration::from_millis(500);
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(8);
/// Interval at which a failed update of the groups is repeated.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// The Raft groups that together hold the directory.
#[derive(Debug)]
pub(crate) struct GroupSet {
    /// Assigns each block to one of the groups.
    pub(crate) partitioning: DirectoryGroups,
    /// The groups, in the order of their ids.
    pub(crate) groups: Vec<Arc<Group>>,
    /// Sequence number of the last block report to each group. It only grows, whatever the incarnation.
    pub(crate) report_sequences: Vec<AtomicU64>,
}

impl GroupSet {
    /// The group that holds a block.
    pub(crate) fn group_of(&self, fingerprint: &Fingerprint) -> &Arc<Group> {
        &self.groups[self.partitioning.position_of_fingerprint(fingerprint)]
    }
}

/// The open metadata folder.
#[derive(Clone, Debug)]
pub(crate) struct MetadataStorage {
    pub(crate) database: Arc<Database>,
    pub(crate) sync: WalSync,
}

impl MetadataStorage {
    pub(super) async fn open(config: &ClusterConfig) -> Result<Self, StartError> {
        let (dir, identity) = (config.dir.clone(), identity_of(config));
        let database = run_blocking(move || Ok(Arc::new(Database::open(&dir, identity)?))).await?;
        Ok(Self { sync: Group::start_wal_sync(&database).map_err(StartError::Io)?, database })
    }
}

/// Runs work that reads the disk, which must not block an async thread.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    spawn_blocking(work).await.map_err(|error| StartError::Io(std::io::Error::other(error)))?
}

impl LocalNode {
    /// Locks the newest control state of this node for reading. It is always locked before a directory, which prevents a
    /// deadlock.
    pub(crate) fn control_state(&self) -> RwLockReadGuard<'_, ReplicatedState> {
        self.control_copies.read()
    }

    /// The directory groups, if this node is a member of all of them and so has the whole directory.
    pub(crate) fn local_directory(&self) -> Option<&Arc<GroupSet>> {
        let own = self.node_id();
        let is_member = self.control_state().has_member(own);
        let set = self.group_set.get()?;
        (is_member && set.groups.iter().all(|group| group.replicated().has_member(own))).then_some(set)
    }

    pub(crate) fn group(&self, id: GroupId) -> Option<Arc<Group>> {
        self.running_groups.borrow().iter().find(|group| group.id() == id).cloned()
    }

    /// The control group, then the directory groups.
    pub(crate) fn all_groups(&self) -> impl Iterator<Item = Arc<Group>> + use<> {
        self.running_groups.borrow().clone().into_iter()
    }

    /// Updates the groups after each change of the control state. Never returns.
    pub(super) async fn keep_groups_updated(&self) {
        let mut changed = self.control.apply_events().changed.subscribe();
        loop {
            if let Err(error) = self.update_groups().await {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "cannot update the directory groups yet"
                );
                tokio::time::sleep(UPDATE_INTERVAL).await;
            }
            // A timeout leads to the next update too.
            let _ = tokio::time::timeout(UPDATE_INTERVAL, changed.changed()).await;
        }
    }

    /// Starts the directory groups once their number is known, and adapts all groups to the role of this node.
    pub(super) async fn update_groups(&self) -> Result<(), StartError> {
        let storage = self.storage.lock().await;
        let Some(storage) = storage.as_ref() else { return Ok(()) };
        if self.group_set.get().is_none()
            && let Some(partitioning) = self.read_local_control(Control::directory_groups).flatten()
        {
            self.start_directory_groups(storage, partitioning).await?;
        }
        self.discard_former_copies(storage).await?;
        let is_storage_node = self.is_storage_node();
        let may_vote = self.control.may_vote();
        for group in self.all_groups() {
            // The timers of idle groups would take most of the processor time of an idle storage node.
            group.enable_timers(!is_storage_node || group.membership().contains(self.node_id()));
            if group.may_vote() != may_vote {
                group.allow_votes(may_vote);
            }
        }
        Ok(())
    }

    /// Frees the directory on a node that has become a storage node. Its small copy of the control group remains.
    async fn discard_former_copies(
        &self,
        MetadataStorage { database, sync }: &MetadataStorage,
    ) -> Result<(), StartError> {
        let left_groups = std::mem::take(&mut *self.relay.left_groups.lock());
        let Some(set) = self.group_set.get().filter(|_| self.is_storage_node()) else { return Ok(()) };
        for group in set.groups.iter().filter(|group| group.stopped().is_none()) {
            let left = left_groups.iter().find(|left| left.group_id == group.id().0);
            if let Some(left) = left.filter(|left| group.is_former_copy(left.index)) {
                tracing::info!(group = %group.id(), "this node is a storage node now, and discards its copy");
                group
                    .discard_copy(
                        left.index,
                        (database, sync),
                        self.node_id(),
                        self.peers.clone(),
                        &self.tuning,
                    )
                    .await?;
            }
        }
        Ok(())
    }

    async fn start_directory_groups(
        &self,
        storage: &MetadataStorage,
        partitioning: DirectoryGroups,
    ) -> Result<(), StartError> {
        // Each group has a task of its own, because restoring a large directory takes minutes of processor time.
        let start = |id| {
            let MetadataStorage { database, sync } = storage.clone();
            let (node, peers, tuning) = (self.node_id(), self.peers.clone(), self.tuning.clone());
            AbortOnDropHandle::new(tokio::spawn(async move {
                let prepared = run_blocking(move || Ok(Group::prepare(id, &database, &sync)?)).await?;
                Ok::<_, StartError>(Arc::new(Group::run(prepared, node, peers, &tuning).await?))
            }))
        };
        let (mut groups, mut failure) = (Vec::new(), None);
        for started in futures::future::join_all(partitioning.ids().map(start)).await {
            match started.unwrap_or_else(|error| Err(StartError::Io(std::io::Error::other(error)))) {
                Ok(group) => groups.push(group),
                Err(error) => failure = Some(error),
            }
        }
        if let Some(error) = failure {
            futures::future::join_all(groups.iter().map(|group| group.shutdown())).await;
            return Err(error);
        }
        for group in &groups {
            group.allow_votes(self.control.may_vote());
        }
        self.running_groups.send_modify(|running| running.extend(groups.iter().cloned()));
        let report_sequences = groups.iter().map(|_| AtomicU64::new(0)).collect();
        let set = Arc::new(GroupSet { partitioning, groups, report_sequences });
        self.group_set.set(set).expect("the caller has found no groups, and holds the lock of the storage");
        Ok(())
    }

    pub(super) async fn stop_groups(&self) {
        // Without the storage no further groups start.
        drop(self.storage.lock().await.take());
        futures::future::join_all(self.all_groups().map(async |group| group.shutdown().await)).await;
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
        let storage = MetadataStorage::open(&self.config).await?;
        for group in self.all_groups() {
            group
                .restart(&storage.database, &storage.sync, self.node_id(), self.peers.clone(), &self.tuning)
                .await?;
        }
        *self.storage.lock().await = Some(storage);
        Ok(())
    }
}
