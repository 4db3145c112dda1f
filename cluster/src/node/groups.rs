//! The Raft groups that run on this node. They are started and stopped as the control state requires.
//!
//! A storage node runs the groups too, without being a member: they are empty and idle until a leader adds the node.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hearth_proto::{Fingerprint, GroupId, NodeId};
use parking_lot::RwLockReadGuard;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{Freshness, LocalNode, identity_of};
use crate::config::ClusterConfig;
use crate::environment::spawn_blocking;
use crate::error::{MemberError, StartError};
use crate::raft::{Database, Group, ReplicatedState, WalSync};
use crate::state::GroupRange;
use crate::state::State;

/// Pauses before the attempts to restart the groups. Each pause is twice as long as the previous one.
const RESTART_PAUSE_MIN: Duration = Duration::from_millis(500);
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(8);
/// Interval at which a failed start of new groups is repeated.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a directory node keeps answering from replaced groups while its copies of the new ones catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long replaced groups keep running, so that no caller that still has them mistakes their end for a failure.
const RETIREMENT_DELAY: Duration = Duration::from_millis(500);

/// Directory groups that together hold one whole directory.
#[derive(Debug)]
pub(crate) struct GroupSet {
    pub(crate) range: GroupRange,
    /// The groups, in the order of their ids.
    pub(crate) groups: Vec<Arc<Group>>,
    /// Sequence number of the last block report to each group. It only grows, whatever the incarnation.
    pub(crate) report_sequences: Vec<AtomicU64>,
    /// Cancelled when other groups have replaced these.
    pub(crate) retired: CancellationToken,
}

impl GroupSet {
    /// Whether the switch from these groups to their replacement has begun.
    pub(crate) fn is_sealed(&self) -> bool {
        self.groups.iter().any(|group| matches!(&group.replicated().state, State::Directory(directory) if directory.expiring().is_sealed()))
    }

    /// The group that holds a block.
    pub(crate) fn group_of(&self, fingerprint: &Fingerprint) -> &Arc<Group> {
        &self.groups[self.range.groups.position_of_fingerprint(fingerprint)]
    }
}

/// The directory groups that answer lookups, and those that are being filled to replace them.
#[derive(Clone, Debug, Default)]
pub(crate) struct GroupSets {
    /// `None` until this node has received the control state.
    pub(crate) current: Option<Arc<GroupSet>>,
    pub(crate) next: Option<Arc<GroupSet>>,
}

impl GroupSets {
    fn iter(&self) -> impl Iterator<Item = &Arc<GroupSet>> {
        self.current.iter().chain(&self.next)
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

    /// The directory groups that answer lookups.
    pub(crate) fn current_set(&self) -> Option<Arc<GroupSet>> {
        self.group_sets.borrow().current.clone()
    }

    /// The directory groups that answer lookups, if this node is a member of all of them and so has the whole directory.
    pub(crate) fn local_directory(&self) -> Option<Arc<GroupSet>> {
        let own = self.node_id();
        let is_member = self.control_state().has_member(own);
        self.current_set()
            .filter(|set| is_member && set.groups.iter().all(|group| group.replicated().has_member(own)))
    }

    pub(crate) fn group(&self, id: GroupId) -> Option<Arc<Group>> {
        self.running_groups.borrow().iter().find(|group| group.id() == id).cloned()
    }

    /// The control group, then the directory groups, including those that are being filled.
    pub(crate) fn all_groups(&self) -> impl Iterator<Item = Arc<Group>> + use<> {
        self.running_groups.borrow().clone().into_iter()
    }

    /// The control group, then the directory groups that answer lookups.
    pub(crate) fn serving_groups(&self) -> impl Iterator<Item = Arc<Group>> + use<> {
        let directories = self.current_set().map(|set| set.groups.clone()).unwrap_or_default();
        std::iter::once(self.control.clone()).chain(directories)
    }

    /// Runs `work` for each set of directory groups, from its start until it is retired. Returns the first result.
    pub(crate) async fn for_each_set<F: Future>(&self, work: impl Fn(Arc<GroupSet>) -> F) -> F::Output {
        let (mut sets, mut running) = (self.group_sets.subscribe(), FuturesUnordered::new());
        let mut last_started = GroupId::CONTROL;
        loop {
            let known = sets.borrow_and_update().clone();
            for set in known.iter().filter(|set| set.range.first > last_started) {
                running.push(set.retired.clone().run_until_cancelled_owned(work(set.clone())));
            }
            last_started = known.iter().map(|set| set.range.first).fold(last_started, GroupId::max);
            drop(known);
            tokio::select! {
                _ = sets.changed() => {}
                Some(ended) = running.next() => if let Some(result) = ended {
                    return result;
                },
            }
        }
    }

    /// Starts and stops directory groups whenever the control state names other ones. Never returns.
    pub(super) async fn follow_group_changes(&self) {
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

    pub(super) async fn update_groups(&self) -> Result<(), StartError> {
        let storage = self.storage.lock().await;
        let Some(storage) = storage.as_ref() else { return Ok(()) };
        let wanted = self.read_local_control(|control| {
            (
                control.current_groups(),
                control.next_groups().map(|(range, founders)| (range, founders.to_vec())),
            )
        });
        let (current, next) = wanted.unwrap_or_default();
        // The first node needs its groups before the cluster exists.
        let initial =
            (self.node_id() == NodeId(1)).then(|| GroupRange::initial(self.config.directory_groups));
        let wanted = [current.or(initial), next.as_ref().map(|(range, _)| *range)];
        let before = self.group_sets.borrow().clone();
        if [&before.current, &before.next].map(|set| set.as_ref().map(|set| set.range)) != wanted {
            if let Some(next) =
                before.next.as_ref().filter(|next| Some(next.range) == current && !self.is_storage_node())
            {
                // This copy may lag behind the last inventories, whose blocks lookups would then miss.
                let (groups, deadline) =
                    (next.range.ids().collect::<Vec<_>>(), Instant::now() + CATCH_UP_TIMEOUT);
                Box::pin(self.wait_until_fresh(&groups, &Freshness::Linearizable, deadline)).await.ok();
            }
            self.replace_groups(storage, &before, wanted).await?;
        }
        self.discard_former_copies(storage).await?;
        // The timers of idle groups would take most of the processor time of an idle storage node.
        let is_storage_node = self.is_storage_node();
        for group in self.all_groups() {
            group.enable_timers(!is_storage_node || group.membership().contains(self.node_id()));
        }
        let may_vote = self.control.may_vote();
        self.all_groups()
            .filter(|group| group.may_vote() != may_vote)
            .for_each(|group| group.allow_votes(may_vote));
        if let Some((range, founders)) =
            next.filter(|(_, founders)| may_vote && founders.contains(&self.node_id().0))
        {
            // All founders write the same first entry, so it contains no addresses, which may differ between them.
            let voters: Vec<(NodeId, &str)> = founders.into_iter().map(|id| (NodeId(id), "")).collect();
            for group in
                range.ids().filter_map(|id| self.group(id)).filter(|group| group.members().0.is_empty())
            {
                group.initialize(&voters).await?;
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
        let Some(set) = self.current_set().filter(|_| self.is_storage_node()) else { return Ok(()) };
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

    async fn replace_groups(
        &self,
        storage: &MetadataStorage,
        before: &GroupSets,
        [current, next]: [Option<GroupRange>; 2],
    ) -> Result<(), StartError> {
        let is_wanted = |set: &&Arc<GroupSet>| [current, next].contains(&Some(set.range));
        let retired: Vec<_> = before.iter().filter(|set| !is_wanted(set)).collect();
        let mut after = GroupSets::default();
        for (slot, range) in [(&mut after.current, current), (&mut after.next, next)] {
            let Some(range) = range else { continue };
            *slot = Some(match before.iter().find(|set| set.range == range) {
                Some(set) => set.clone(),
                None => self.start_set(storage, range).await?,
            });
        }
        let directories = after.iter().flat_map(|set| set.groups.iter().cloned());
        self.running_groups.send_replace(std::iter::once(self.control.clone()).chain(directories).collect());
        self.group_sets.send_replace(after);
        retired.iter().for_each(|set| set.retired.cancel());
        if !retired.is_empty() {
            tokio::time::sleep(RETIREMENT_DELAY).await;
        }
        futures::future::join_all(retired.iter().flat_map(|set| &set.groups).map(|group| group.shutdown()))
            .await;
        let Some(first) = current.map(|range| range.first).filter(|first| *first > GroupId::DIRECTORY) else {
            return Ok(());
        };
        let database = storage.database.clone();
        run_blocking(move || database.delete_groups_before(first).map_err(StartError::Io)).await
    }

    async fn start_set(
        &self,
        storage: &MetadataStorage,
        range: GroupRange,
    ) -> Result<Arc<GroupSet>, StartError> {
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
        for started in futures::future::join_all(range.ids().map(start)).await {
            match started.unwrap_or_else(|error| Err(StartError::Io(std::io::Error::other(error)))) {
                Ok(group) => groups.push(group),
                Err(error) => failure = Some(error),
            }
        }
        if let Some(error) = failure {
            futures::future::join_all(groups.iter().map(|group| group.shutdown())).await;
            return Err(error);
        }
        groups.iter().for_each(|group| group.allow_votes(self.control.may_vote()));
        let report_sequences = groups.iter().map(|_| AtomicU64::new(0)).collect();
        Ok(Arc::new(GroupSet { range, groups, report_sequences, retired: CancellationToken::new() }))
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
