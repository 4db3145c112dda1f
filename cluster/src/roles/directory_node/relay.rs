//! Sending side of the relay: a directory node streams updates to each storage node that follows it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::BoxStream;
use hearth_proto::limits::RAFT_ELECTION_MS_MAX;
use hearth_proto::{GroupId, NodeId, v1};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::config::Tuning;
use crate::node::{ControlState, GroupSet, Leaders, LocalGroups, NodeParts};
use crate::roles::staleness_to_wire;

/// Bytes of the control state in one message.
const STATE_PART_BYTES: usize = 1 << 20;
/// Shortest pause after a message with entries. When many nodes register concurrently, a message then has several entries.
const ENTRY_LINGER: Duration = Duration::from_millis(5);
/// Messages with entries that all storage nodes together receive per second.
const ENTRY_MESSAGES_PER_SECOND: u32 = 20_000;

const _: () = assert!(
    ENTRY_LINGER.as_millis() <= RAFT_ELECTION_MS_MAX as u128 / 2,
    "the shortest pause between two messages must not exceed the longest one, `Tuning::relay_interval`"
);

/// Sends the control state and the leaders to the storage nodes that follow this directory node.
#[derive(Debug)]
pub(crate) struct RelaySender {
    tuning: Tuning,
    set: Arc<GroupSet>,
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    leaders: Arc<Leaders>,
    /// Signals that a group has another leader.
    leaders_changed: watch::Sender<()>,
    stopping: CancellationToken,
}

/// The stream to one storage node.
struct UpdateStream {
    sender: Arc<RelaySender>,
    follower: NodeId,
    /// Whether the follower may have logs of groups, and therefore needs to know which groups it has left.
    may_have_logs: bool,
    /// The last entry that the follower has received, or will have with `unsent_state`.
    sent_index: u64,
    /// The part of the encoded control state that is still to be sent.
    unsent_state: Bytes,
    control_changed: watch::Receiver<()>,
    leaders_changed: watch::Receiver<()>,
    /// Whether the previous message has contained entries.
    has_sent_entries: bool,
}

impl RelaySender {
    pub(super) fn new(parts: &NodeParts, set: Arc<GroupSet>) -> Self {
        Self {
            tuning: parts.tuning.clone(),
            set,
            control: parts.control.clone(),
            groups: parts.groups.clone(),
            leaders: parts.leaders.clone(),
            leaders_changed: watch::Sender::default(),
            stopping: parts.stopping.clone(),
        }
    }

    /// Opens the stream on which a storage node receives the control state from its applied index on, and the leaders.
    /// The stream ends when this node stops, or can no longer serve that storage node.
    pub(crate) fn open_stream(
        self: &Arc<Self>,
        request: &v1::FollowControlRequest,
    ) -> Result<BoxStream<'static, Result<v1::ControlUpdate, Status>>, Status> {
        let follower = NodeId(request.node_id);
        if request.holds_directory && self.control.read().has_member(follower) {
            return Err(Status::failed_precondition("the caller is a directory node"));
        }

        let mut stream = UpdateStream {
            sender: self.clone(),
            follower,
            may_have_logs: request.may_have_logs,
            sent_index: request.applied_index,
            unsent_state: Bytes::new(),
            control_changed: self.control.subscribe(),
            leaders_changed: self.leaders_changed.subscribe(),
            has_sent_entries: false,
        };
        self.check_roles(follower)?;
        // The first message is due immediately, because the follower does not know the leaders yet.
        stream.leaders_changed.mark_changed();

        let updates = futures::stream::try_unfold(stream, async |mut stream| {
            let update = stream.next().await?;
            Ok(Some((update, stream)))
        });
        let stopped = self.stopping.clone().cancelled_owned();
        Ok(updates.take_until(stopped).boxed())
    }

    /// Signals each change of a leader to the streams. Never returns.
    pub(crate) async fn watch_leaders(&self) {
        let groups = std::iter::once(GroupId::CONTROL).chain(self.set.partitioning.ids());
        join_all(groups.map(|group| self.watch_leader(group))).await;
    }

    /// Wakes the streams to all storage nodes whenever the leader of `group` changes. Never returns.
    async fn watch_leader(&self, group: GroupId) {
        loop {
            let leader = self.leaders.leader(group);
            self.leaders.leader_changed(group, leader).await;
            self.leaders_changed.send_replace(());
        }
    }

    /// Checks that this node may relay to `follower`: this node runs all groups and has caught up with their leaders
    /// since its start, and the follower is a member of the cluster. After an error the follower tries another directory
    /// node.
    fn check_roles(&self, follower: NodeId) -> Result<(), Status> {
        let is_running = self.groups.control().is_some_and(|group| group.stopped().is_none());
        if !is_running || !self.set.is_whole(&self.control) {
            return Err(Status::failed_precondition("this node is not a working directory node"));
        }
        for group in self.groups.all() {
            if self.leaders.has_leader(group.id()) && group.own_staleness().is_none() {
                return Err(Status::failed_precondition(
                    "this directory node has not caught up since its start",
                ));
            }
        }
        let control = self.control.read();
        if control.node(follower).is_none() || control.is_removed(follower) {
            return Err(Status::failed_precondition(format!(
                "node {follower} is not a member of the cluster"
            )));
        }
        Ok(())
    }
}

impl UpdateStream {
    /// Waits until a message for the storage node is due, and returns it. A message is due when the control state or a
    /// leader has changed, and at the latest after the relay interval, so that the storage node sees that this node
    /// works.
    async fn next(&mut self) -> Result<v1::ControlUpdate, Status> {
        // After a message with log entries the stream pauses, so that the next message has several entries.
        if self.has_sent_entries {
            self.has_sent_entries = false;
            let paced_interval = self.sender.control.paced_interval(ENTRY_MESSAGES_PER_SECOND);
            let linger = paced_interval.clamp(ENTRY_LINGER, self.sender.tuning.relay_interval());
            tokio::time::sleep(linger).await;
        }

        // The mark is set before the check, so that the wait does not miss a change that follows the check.
        self.control_changed.mark_unchanged();
        if !self.is_behind() && self.unsent_state.is_empty() {
            self.wait_for_change().await;
        } else {
            // This message has the current leaders, so a change until now needs no message of its own.
            self.leaders_changed.mark_unchanged();
        }

        self.sender.check_roles(self.follower)?;
        let mut update = v1::ControlUpdate::default();
        self.add_control_state(&mut update)?;
        self.add_groups(&mut update);
        Ok(update)
    }

    /// Whether this node has applied control entries that the follower has not received.
    fn is_behind(&self) -> bool {
        self.sent_index < self.sender.control.read().applied_index()
    }

    /// Adds to `update` the control log entries that the follower is missing, and records them as sent. If the follower has
    /// no state, or those entries are no longer kept, it receives the whole control state instead, one part in each message.
    fn add_control_state(&mut self, update: &mut v1::ControlUpdate) -> Result<(), Status> {
        if self.unsent_state.is_empty() {
            if !self.is_behind() {
                return Ok(());
            }

            let control = &self.sender.control;
            let follower_has_state = self.sent_index > 0;
            if follower_has_state {
                update.entries = control.events().applied_entries.after(self.sent_index);
            }
            if !update.entries.is_empty() {
                self.sent_index += update.entries.len() as u64;
                self.has_sent_entries = true;
                return Ok(());
            }

            // The follower has no state, or this node no longer has the entries that follow it.
            let encoded = control.copies().encode().map_err(|error| Status::internal(error.to_string()))?;
            self.sent_index = encoded.applied_index;
            self.unsent_state = encoded.bytes.into();
        }

        let part_bytes = self.unsent_state.len().min(STATE_PART_BYTES);
        update.state_part = self.unsent_state.split_to(part_bytes);
        update.ends_state = part_bytes > 0 && self.unsent_state.is_empty();
        Ok(())
    }

    /// Adds the leaders, the groups that the follower has left, and the age and the time of the control state.
    fn add_groups(&self, update: &mut v1::ControlUpdate) {
        let sender = &self.sender;
        for group in sender.groups.all() {
            let group_id = group.id().0;
            if let Some(leader) = sender.leaders.leader(group.id()) {
                update.leaders.push(v1::GroupLeader { group_id, node_id: leader.0 });
            }
            if self.may_have_logs {
                let replicated = group.replicated();
                if !replicated.has_member(self.follower) {
                    update.left_groups.push(v1::GroupIndex { group_id, index: replicated.applied_index() });
                }
            }
        }
        update.staleness_ms = staleness_to_wire(sender.groups.control_staleness());
        update.time_ms = sender.control.time_ms();
    }

    /// Waits until a leader or the control state changes, but no longer than the follower may be without a message.
    async fn wait_for_change(&mut self) {
        tokio::select! {
            biased;
            _ = self.leaders_changed.changed() => {}
            _ = self.control_changed.changed() => {}
            () = tokio::time::sleep(self.sender.tuning.relay_interval()) => {}
        }
    }
}
