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
use super::replicated_state::ReplicatedState;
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
    groups: Vec<StoredGroup>,
    /// The state of the control group after its whole log.
    control: Arc<RwLock<ReplicatedState>>,
}

#[derive(Debug)]
struct StoredGroup {
    id: GroupId,
    log: LogStore,
    last: LogId,
    /// The last membership in the log, whether it is committed or not.
    membership: StoredMembership,
}

impl StoredGroups {
    /// Opens the metadata folder, and applies the whole log of the control group.
    ///
    /// # Errors
    /// [`StoredGroupsError`], also while a process has the folder open.
    pub(crate) fn open(dir: &Path, identity: Identity) -> Result<Self, StoredGroupsError> {
        let database = Arc::new(Database::open(dir, identity)?);
        let sync = WalSync::start(database.clone()).map_err(OpenError::Io)?;
        let open = |id| {
            let log = LogStore::new(id, database.clone(), sync.clone());
            StoredGroup::open(id, &database, log).map_err(|source| GroupError::Store { group: id, source })
        };
        let mut groups = vec![open(GroupId::CONTROL)?];
        let control = StateMachine::open(GroupId::CONTROL, &database)
            .and_then(|machine| machine.apply_log(&groups[0].log).map(|()| machine.replicated()))
            .map_err(|source| GroupError::Store { group: GroupId::CONTROL, source })?;
        if let State::Control(state) = &control.read().state {
            for id in state.directory_groups().into_iter().flat_map(|groups| groups.ids()) {
                groups.push(open(id)?);
            }
        }
        // A former directory node has an outdated log, and a later copy of the control state that was relayed to it.
        let copies = ControlCopies::new(control.clone());
        if let Some(relayed) = database.relayed_control().map_err(OpenError::Io)? {
            copies.install(&relayed).map_err(OpenError::Io)?;
        }
        if !copies.read().has_member(identity.node) {
            return Err(
                GroupError::Store { group: GroupId::CONTROL, source: no_copy(GroupId::CONTROL) }.into()
            );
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
    pub(crate) fn last_control_entry(&self) -> (u64, u64) {
        let last = self.groups[0].last;
        (last.leader_id.term, last.index)
    }

    /// The nodes that vote in the control group, including those before and after an unfinished change.
    pub(crate) fn voters(&self) -> BTreeSet<NodeId> {
        self.groups[0].membership.voter_ids().map(NodeId).collect()
    }

    /// Whether `nodes` are a quorum of every group.
    pub(crate) fn have_quorum(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let mut configs = self.groups.iter().flat_map(|group| group.membership.get_joint_config());
        configs
            .all(|voters| voters.iter().filter(|id| nodes.contains(&NodeId(**id))).count() > voters.len() / 2)
    }

    /// The epoch that began with an earlier recovery, if there was one.
    ///
    /// # Errors
    /// [`OpenError`] if the disk fails.
    pub(crate) fn epoch(&self) -> Result<Option<ClusterEpoch>, OpenError> {
        self.database.epoch()
    }

    /// Begins an epoch in which `node` is the only voter of every group, and appends `command` to the log of the control
    /// group. Entries that are in the logs remain, although some may never have been committed.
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
            let ids = (group.last.index + 1..).map(|index| LogId::new(group.last.leader_id, index));
            let entries: Vec<Entry> =
                ids.zip(payloads).map(|(id, payload)| Entry::new(id, payload)).collect();
            group.log.put_entries(&mut batch, &entries)?;
        }
        self.database.write_synced(batch)
    }
}

impl StoredGroup {
    fn open(id: GroupId, database: &Database, log: LogStore) -> io::Result<Self> {
        let snapshot = SnapshotFolder::open(database, id)?.current();
        let (mut last, mut membership) = match snapshot {
            Some((meta, _)) => (meta.last_log_id, meta.last_membership),
            None => (None, StoredMembership::default()),
        };
        log.check(last)?;
        log.visit_after(last, |entry| {
            last = Some(entry.log_id());
            if let EntryPayload::Membership(changed) = entry.payload {
                membership = StoredMembership::new(last, changed);
            }
            Ok(())
        })?;
        Ok(Self { id, log, last: last.ok_or_else(|| no_copy(id))?, membership })
    }
}

fn no_copy(group: GroupId) -> io::Error {
    io::Error::other(format!(
        "this node has no current copy of group {group}; run the command on a directory node"
    ))
}
