//! The local copy of the control state: nodes, engines, namespaces and pins.
//!
//! On a directory node, Raft keeps the copy current. On a storage node, a directory node relays the entries. Readers need not
//! know which case applies.

use std::io;
use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::{DirectoryGroups, GroupId, LogIndex, NodeId, v1};
use parking_lot::RwLockReadGuard;
use tokio::sync::watch;

use super::router_choice::choose_router;
use crate::raft::{ApplyEvents, ControlCopies, Members, OpenedGroup, ReplicatedState};
use crate::state::{Control, State};

/// The newest control state that this node knows.
#[derive(Debug)]
pub(crate) struct ControlState {
    node: NodeId,
    /// The copy that Raft changes while the control group runs on this node.
    loaded: OpenedGroup,
    copies: Arc<ControlCopies>,
    events: Arc<ApplyEvents>,
}

/// The control state, locked for reading. No entry is applied meanwhile.
///
/// A thread must not take this lock twice, and takes it before the lock of a directory group. Otherwise a waiting writer
/// causes a deadlock.
pub(crate) struct ControlView<'a>(RwLockReadGuard<'a, ReplicatedState>);

impl ControlState {
    pub(super) fn new(node: NodeId, loaded: OpenedGroup) -> Self {
        let copies = Arc::new(ControlCopies::new(loaded.replicated()));
        Self { node, events: loaded.apply_events(), loaded, copies }
    }

    /// Locks the state for reading, without waiting for a leader.
    pub(crate) fn read(&self) -> ControlView<'_> {
        ControlView(self.copies.read())
    }

    /// The id of this node.
    pub(crate) fn node_id(&self) -> NodeId {
        self.node
    }

    /// Whether the control state shows that this node is no member of the control group. The result is false while the
    /// state is still empty.
    pub(crate) fn is_storage_node(&self) -> bool {
        let control = self.read();
        // An empty state lists no members, so it does not indicate this node's role.
        control.applied_index() > 0 && !control.has_member(self.node)
    }

    /// The control group, then the directory groups if their number is known.
    pub(crate) fn group_ids(&self) -> Vec<GroupId> {
        let partitioning = self.read().directory_groups();
        let mut ids = vec![GroupId::CONTROL];
        if let Some(partitioning) = partitioning {
            ids.extend(partitioning.ids());
        }
        ids
    }

    /// The interval at which each serving node may send a message, so that all of them together send `per_second`
    /// messages per second. The load on a leader then does not grow with the cluster.
    pub(crate) fn paced_interval(&self, per_second: u32) -> Duration {
        let node_count = self.read().serving_count() as u64;
        Duration::from_secs(node_count) / per_second
    }

    /// The replicated time as known to this node, in milliseconds since 1970.
    pub(crate) fn time_ms(&self) -> u64 {
        self.loaded.known_time_ms()
    }

    /// Records the replicated time that a directory node has sent.
    pub(crate) fn observe_time(&self, time_ms: u64) {
        self.loaded.observe_time(time_ms);
    }

    /// The events from the entries that this node applies.
    pub(crate) fn events(&self) -> &ApplyEvents {
        &self.events
    }

    /// Returns a receiver that is notified of every state change.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.events.changed.subscribe()
    }

    /// Waits until the state reflects the log up to `index`. Returns false at the deadline.
    pub(super) async fn wait_applied(&self, index: LogIndex, deadline: Instant) -> bool {
        let mut changed = self.subscribe();
        while self.read().applied_index() < index.0 {
            if tokio::time::timeout_at(deadline.into(), changed.changed()).await.is_err() {
                return false;
            }
        }
        true
    }

    /// Returns how blocks are divided among the directory groups. A new node waits, without a timeout, until it has
    /// received the control state.
    pub(crate) async fn wait_for_partitioning(&self) -> DirectoryGroups {
        let mut changed = self.subscribe();
        loop {
            if let Some(partitioning) = self.read().directory_groups() {
                return partitioning;
            }
            changed.changed().await.expect("this object owns the sender");
        }
    }

    /// Replaces the relayed copy of the control state by a whole state that a directory node has encoded, and notifies
    /// all subscribers.
    ///
    /// # Errors
    /// `InvalidData` if the bytes are damaged, `Unsupported` if only a newer build can use them. The copy is unchanged then.
    pub(crate) fn install_relayed(&self, state: &[u8]) -> io::Result<()> {
        self.copies.install(state)?;
        self.events.state_replaced();
        Ok(())
    }

    /// Applies the next entry that a directory node has relayed.
    ///
    /// # Errors
    /// `InvalidData` if the entry is damaged or not the next one, `Unsupported` if only a newer build knows it.
    pub(crate) fn apply_relayed(&self, entry: &[u8]) -> io::Result<()> {
        let effects = self.copies.apply(entry)?;
        self.events.publish(effects);
        Ok(())
    }

    /// Both copies of the state: the one that Raft changes, and the relayed one.
    pub(crate) fn copies(&self) -> &Arc<ControlCopies> {
        &self.copies
    }

    /// The control group as it was loaded from the metadata directory, from which Raft is started.
    pub(super) fn loaded(&self) -> &OpenedGroup {
        &self.loaded
    }
}

impl ControlView<'_> {
    /// The index of the last applied entry.
    pub(crate) fn applied_index(&self) -> u64 {
        self.0.applied_index()
    }

    /// The directory nodes: the members of the control group.
    pub(crate) fn members(&self) -> Members {
        self.0.members()
    }

    /// Whether a node is a directory node.
    pub(crate) fn has_member(&self, node: NodeId) -> bool {
        self.0.has_member(node)
    }

    /// The node that is the router: the voter that has been up longest. `None` if no voter is up.
    pub(crate) fn router(&self) -> Option<&v1::NodeRecord> {
        choose_router(self.members().voters.iter().filter_map(|id| self.node(*id)))
    }

    /// A number that changes whenever a node or the directory nodes change.
    pub(crate) fn nodes_revision(&self) -> u64 {
        self.0.nodes_revision()
    }

    /// Converts records of nodes to the form that operators and clients receive.
    pub(crate) fn describe_nodes<'a>(
        &self,
        records: impl IntoIterator<Item = &'a v1::NodeRecord>,
    ) -> Vec<v1::Node> {
        let members = self.members();
        records.into_iter().map(|record| describe_node(record, &members)).collect()
    }
}

impl Deref for ControlView<'_> {
    type Target = Control;

    fn deref(&self) -> &Control {
        match &self.0.state {
            State::Control(control) => control,
            State::Directory(_) => unreachable!("both copies were created for the control group"),
        }
    }
}

fn describe_node(node: &v1::NodeRecord, members: &Members) -> v1::Node {
    let is_voter = members.voters.contains(&NodeId(node.node_id));
    v1::Node {
        node_id: node.node_id,
        name: node.name.clone(),
        incarnation: node.incarnation,
        state: node.state,
        control_address: node.control_address.clone(),
        data_address: node.data_address.clone(),
        voter: is_voter,
        directory: members.contains(NodeId(node.node_id)),
        storage_only: node.storage_only,
        host_capacity_bytes: node.host_capacity_bytes,
        nvme_capacity_bytes: node.nvme_capacity_bytes,
        is_cold: node.is_cold,
        zone: node.zone.clone(),
        command_version: node.command_version,
        rdma_address: node.rdma_address.clone(),
        is_replaced: node.is_replaced,
        is_stopped: node.state() == v1::NodeState::Down && node.is_stopping && !is_voter,
    }
}
