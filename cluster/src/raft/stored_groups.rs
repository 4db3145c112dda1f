//! The groups of a node that does not run, as they are on disk. They can be rewritten so that the node is their only
//! voter.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use hearth_proto::{ClusterEpoch, GroupId, NodeId, v1};
use openraft::entry::RaftEntry;
use openraft::impls::BasicNode;
use openraft::{EntryPayload, Membership};
use parking_lot::RwLock;
use prost::Message;

use super::group::GroupError;
use super::log::{Database, Identity, LogStore, OpenError, WalSync};
use super::replicated_state::{LogPosition, ReplicatedState};
use super::snapshot::SnapshotFolder;
use super::state_machine::{ControlCopies, StateMachine};
use super::types::{CommandBytes, Entry, LogId, Proposal, StoredMembership};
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
    /// The state of the control group after its whole log.
    control: Arc<RwLock<ReplicatedState>>,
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
    /// Opens the metadata folder of a directory node that does not run, and finds the last entry and the members of each
    /// group. The control state includes the whole log, also entries that may not be committed.
    ///
    /// # Errors
    /// [`StoredGroupsError`], also while a process has the folder open, and if the node is no directory node.
    pub(crate) fn open(dir: &Path, identity: Identity) -> Result<Self, StoredGroupsError> {
        let database = Arc::new(Database::open(dir, identity)?);
        let sync = WalSync::start(database.clone()).map_err(OpenError::Io)?;

        let control_group = StoredGroup::open(GroupId::CONTROL, &database, &sync)?;
        let control = control_group.replay(&database).map_err(control_store_error)?;

        let mut groups = vec![control_group];
        if let State::Control(state) = &control.read().state
            && let Some(partitioning) = state.directory_groups()
        {
            for id in partitioning.ids() {
                groups.push(StoredGroup::open(id, &database, &sync)?);
            }
        }

        // A former directory node has an outdated log, and a later copy of the control state that was relayed to it.
        let copies = ControlCopies::new(control.clone());
        if let Some(relayed) = database.relayed_control().map_err(OpenError::Io)? {
            copies.install(&relayed).map_err(OpenError::Io)?;
        }
        if !copies.read().has_member(identity.node) {
            return Err(control_store_error(no_copy_error(GroupId::CONTROL)).into());
        }
        Ok(Self { database, groups, control })
    }

    /// Calls `read` with the state of the control group after its whole log.
    pub(crate) fn with_control<T>(&self, read: impl FnOnce(&Control) -> T) -> T {
        match &self.control.read().state {
            State::Control(control) => read(control),
            State::Directory(_) => unreachable!("this is the state of the control group"),
        }
    }

    /// Term and index of the last entry in the log of the control group.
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
            // During a change of voters, a quorum needs a majority of the old voters and one of the new voters.
            for voters in group.membership.get_joint_config() {
                let present_count = voters.iter().filter(|id| nodes.contains(&NodeId(**id))).count();
                if present_count <= voters.len() / 2 {
                    return false;
                }
            }
        }
        true
    }

    /// The epoch that began with an earlier recovery, if there was one.
    ///
    /// # Errors
    /// [`OpenError`] if the disk fails.
    pub(crate) fn epoch(&self) -> Result<Option<ClusterEpoch>, OpenError> {
        self.database.epoch()
    }

    /// Rewrites the logs to recover a cluster that has lost its majority. One atomic write stores `epoch`, appends a
    /// membership with `node` as the only voter to every log, and appends `command` to the log of the control group.
    /// Existing entries remain, although some may never have been committed.
    ///
    /// # Errors
    /// An error of the disk. Nothing has changed then.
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

    fn control_group(&self) -> &StoredGroup {
        &self.groups[0]
    }
}

impl StoredGroup {
    fn open(id: GroupId, database: &Arc<Database>, sync: &WalSync) -> Result<Self, GroupError> {
        let log = LogStore::new(id, database.clone(), sync.clone());
        Self::scan(id, database, log).map_err(|source| GroupError::Store { group: id, source })
    }

    /// Finds the last entry and the last membership, in the snapshot and in the log after it.
    fn scan(id: GroupId, database: &Database, log: LogStore) -> io::Result<Self> {
        let mut last = None;
        let mut membership = StoredMembership::default();
        if let Some(snapshot) = SnapshotFolder::open(database, id)?.current() {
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

    /// Returns the state after the snapshot and the whole log.
    fn replay(&self, database: &Database) -> io::Result<Arc<RwLock<ReplicatedState>>> {
        let machine = StateMachine::open(self.id, database)?;
        machine.apply_log(&self.log)?;
        Ok(machine.replicated())
    }
}

fn control_store_error(source: io::Error) -> GroupError {
    GroupError::Store { group: GroupId::CONTROL, source }
}

fn no_copy_error(group: GroupId) -> io::Error {
    io::Error::other(format!(
        "this node has no current copy of group {group}; run the command on a directory node"
    ))
}
