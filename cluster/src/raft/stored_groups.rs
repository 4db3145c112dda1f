//! A stopped node's on-disk Raft groups. They can be rewritten so that the node is their only voter.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use hearth_proto::{ClusterEpoch, DirectoryGroups, GroupId, NodeId, v1};
use openraft::entry::RaftEntry;
use openraft::impls::BasicNode;
use openraft::{EntryPayload, Membership};
use parking_lot::RwLock;
use prost::Message;

use super::group::GroupError;
use super::log::{Database, Identity, LogStore, OpenError, WalSync};
use super::replicated_state::{LogPosition, ReplicatedState};
use super::snapshot::{SnapshotDir, SnapshotRate, SnapshotWriter};
use super::state_machine::{ControlCopies, StateMachine};
use super::types::{CommandBytes, Entry, LogId, Proposal, SnapshotMeta, StoredMembership};
use crate::state::{Control, State};

/// Why the groups cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoredGroupsError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Group(#[from] GroupError),
}

/// The control group and the directory groups of a node that does not run.
#[derive(Debug)]
pub(crate) struct StoredGroups {
    database: Arc<Database>,
    /// The control group, then the directory groups.
    groups: Vec<StoredGroup>,
    /// The state of the control group after its whole log, and the state that was relayed to the node.
    control: ControlCopies,
    /// Whether the node is no member of the groups, so that its logs are empty or outdated.
    is_storage_node: bool,
}

#[derive(Debug)]
struct StoredGroup {
    id: GroupId,
    log: LogStore,
    /// The last entry in the log, or in the snapshot if no entry follows that.
    last: LogId,
    /// The last membership in the log, whether it is committed or not.
    membership: StoredMembership,
}

impl StoredGroups {
    /// Opens a stopped node's metadata folder, and finds the last entry and the members of each group. On a directory node,
    /// the control state includes the whole log, also entries that may not be committed. On a storage node it is the state
    /// that was relayed last, and the directory is empty.
    ///
    /// # Errors
    /// [`StoredGroupsError`], also while a process has the folder open, and if the node has no control state.
    pub(crate) fn open(dir: &Path, identity: Identity) -> Result<Self, StoredGroupsError> {
        let database = Arc::new(Database::open(dir, identity)?);
        let sync = WalSync::start(database.clone()).map_err(OpenError::Io)?;

        let control_log = LogStore::new(GroupId::CONTROL, database.clone(), sync.clone());
        let control = ControlCopies::new(replay(&database, &control_log).map_err(control_store_error)?);
        // A former directory node has an outdated log, and a later copy of the control state that was relayed to it.
        if let Some(relayed) = database.relayed_control().map_err(OpenError::Io)? {
            control.install(&relayed).map_err(OpenError::Io)?;
        }

        let mut stored = Self { database, groups: Vec::new(), control, is_storage_node: false };
        stored.is_storage_node = !stored.control.read().has_member(identity.node);
        let partitioning = stored.with_control(Control::directory_groups);
        let directory_ids = partitioning.into_iter().flat_map(DirectoryGroups::ids);
        for id in std::iter::once(GroupId::CONTROL).chain(directory_ids) {
            let log = LogStore::new(id, stored.database.clone(), sync.clone());
            let group = if stored.is_storage_node {
                StoredGroup::after_relayed_state(id, &stored.control.read(), log)
            } else {
                StoredGroup::scan(id, &stored.database, log)
            };
            stored.groups.push(group.map_err(|source| GroupError::Store { group: id, source })?);
        }
        Ok(stored)
    }

    /// Calls `read` with the newest control state of the node.
    pub(crate) fn with_control<T>(&self, read: impl FnOnce(&Control) -> T) -> T {
        match &self.control.read().state {
            State::Control(control) => read(control),
            State::Directory(_) => unreachable!("this is the state of the control group"),
        }
    }

    /// Term and index of the last control group log entry.
    pub(crate) fn last_control_entry(&self) -> LogPosition {
        LogPosition::of(self.control_group().last)
    }

    /// The nodes that vote in the control group, including those before and after an unfinished change.
    pub(crate) fn voters(&self) -> BTreeSet<NodeId> {
        self.control_group().membership.voter_ids().map(NodeId).collect()
    }

    /// Whether `nodes` are a quorum of every group.
    pub(crate) fn have_quorum(&self, nodes: &BTreeSet<NodeId>) -> bool {
        for group in &self.groups {
            // During a voter change, a quorum needs both a majority of the old voters and a majority of the new voters.
            for voters in group.membership.get_joint_config() {
                let present_count = voters.iter().filter(|id| nodes.contains(&NodeId(**id))).count();
                if present_count <= voters.len() / 2 {
                    return false;
                }
            }
        }
        true
    }

    /// The epoch that started with an earlier recovery, if there was one.
    ///
    /// # Errors
    /// [`OpenError`] if the disk fails.
    pub(crate) fn epoch(&self) -> Result<Option<ClusterEpoch>, OpenError> {
        self.database.epoch()
    }

    /// Rewrites the logs to recover a cluster that has lost its majority. One atomic write stores `epoch`, appends a
    /// membership with `node` as the only voter to every log, and appends `command` to the control group log. A directory
    /// node keeps its entries, although some may never have been committed. A storage node first receives snapshots that
    /// replace its logs.
    ///
    /// # Errors
    /// A disk error. The node is still in its old cluster then, and the call may be repeated.
    pub(crate) fn make_only_voter(
        &self,
        epoch: ClusterEpoch,
        node: NodeId,
        address: &str,
        command: &v1::Command,
    ) -> io::Result<()> {
        let nodes = BTreeMap::from([(node.0, BasicNode::new(address))]);
        let membership = Membership::new(vec![BTreeSet::from([node.0])], nodes)
            .expect("the only voter is among the nodes");
        let stamp_ms = self.with_control(Control::time_ms);

        let mut batch = self.database.log_batch();
        batch.put_epoch(epoch);
        for group in &self.groups {
            if self.is_storage_node {
                self.write_first_snapshot(group)?;
                group.log.put_empty_log(&mut batch, group.last, node)?;
            }

            let mut payloads = vec![EntryPayload::Membership(membership.clone())];
            if group.id == GroupId::CONTROL {
                let command = CommandBytes(command.encode_to_vec().into());
                payloads.push(EntryPayload::Normal(Proposal { stamp_ms, command }));
            }

            // The new entries have the term of the last entry. The node commits them once it has won an election.
            let mut entries = Vec::new();
            for (index, payload) in (group.last.index + 1..).zip(payloads) {
                entries.push(Entry::new(LogId::new(group.last.leader_id, index), payload));
            }
            group.log.put_entries(&mut batch, &entries)?;
        }
        self.database.write_synced(batch)
    }

    /// Writes the snapshot from which a storage node continues a group: its control state, or an empty directory.
    fn write_first_snapshot(&self, group: &StoredGroup) -> io::Result<()> {
        let control = self.control.read();
        let records = if group.id == GroupId::CONTROL { control.state.records() } else { Vec::new() };
        let meta = SnapshotMeta { last_log_id: Some(group.last), last_membership: group.membership.clone() };

        let snapshots = SnapshotDir::open(&self.database, group.id)?;
        let path = snapshots.unfinished_path("recover");
        let rate = SnapshotRate::new(Arc::default(), Instant::now());
        let mut writer =
            SnapshotWriter::create(File::create(&path)?, group.id, control.required_version, &meta, rate)?;
        for (key, value) in &records {
            writer.write_record(key, value)?;
        }
        writer.finish()?;
        snapshots.adopt(&meta, &path).map(drop)
    }

    fn control_group(&self) -> &StoredGroup {
        &self.groups[0]
    }
}

impl StoredGroup {
    /// Describes a group of which a storage node has no current log. The control group continues after the relayed state. A
    /// directory group starts empty, at a position after everything that the node had as a former member.
    fn after_relayed_state(id: GroupId, control: &ReplicatedState, log: LogStore) -> io::Result<Self> {
        let mut last = control.applied.ok_or_else(|| no_copy_error(id))?;
        if id != GroupId::CONTROL
            && let Some(former) = log.end()?
        {
            last = LogId::new(last.leader_id.max(former.leader_id), former.index + 1);
        }
        // All groups have the same members, and the directory groups follow the votes of the control group.
        let membership = StoredMembership::new(Some(last), control.membership.membership().clone());
        Ok(Self { id, log, last, membership })
    }

    /// Finds the last entry and the last membership, in the snapshot and in the log after it.
    fn scan(id: GroupId, database: &Database, log: LogStore) -> io::Result<Self> {
        let mut last = None;
        let mut membership = StoredMembership::default();
        if let Some(snapshot) = SnapshotDir::open(database, id)?.current() {
            last = snapshot.meta.last_log_id;
            membership = snapshot.meta.last_membership;
        }

        log.check(last)?;
        log.visit_after(last, |entry| {
            last = Some(entry.log_id());
            if let EntryPayload::Membership(changed) = entry.payload {
                membership = StoredMembership::new(last, changed);
            }
            Ok(())
        })?;

        let last = last.ok_or_else(|| no_copy_error(id))?;
        Ok(Self { id, log, last, membership })
    }
}

/// Returns the control state after the snapshot and the whole log.
fn replay(database: &Database, log: &LogStore) -> io::Result<Arc<RwLock<ReplicatedState>>> {
    let machine = StateMachine::open(GroupId::CONTROL, database)?;
    log.check(machine.applied())?;
    machine.apply_log(log)?;
    Ok(machine.replicated())
}

fn control_store_error(source: io::Error) -> GroupError {
    GroupError::Store { group: GroupId::CONTROL, source }
}

fn no_copy_error(group: GroupId) -> io::Error {
    io::Error::other(format!("this node has no copy of group {group}; run the command on another node"))
}
