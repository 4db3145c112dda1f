//! The directory node's end of the relay: one stream of updates to each storage node that follows it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{OptionFuture, join_all};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use hearth_proto::{BlockId, Fingerprint, GroupId, NodeId, v1};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::config::Tuning;
use crate::node::{ControlState, GroupSet, Leaders, LocalGroups, NodeParts};
use crate::raft::{Group, RetentionChanges, RetentionQueue};
use crate::state::State;

/// Bytes of the control state in one message.
const STATE_PART_BYTES: usize = 1 << 20;
/// Retentions in one message.
const MESSAGE_RETENTIONS_MAX: usize = 4_096;
/// Retained blocks that are looked up without a pause.
const SEARCH_BATCH_BLOCKS: usize = 1_024;
/// Shortest pause after a message with entries. When many nodes register at once, a message then has several entries.
const ENTRY_LINGER: Duration = Duration::from_millis(5);
/// Messages with entries that all storage nodes together receive per second.
const ENTRY_MESSAGES_PER_SECOND: u32 = 20_000;

/// Sends the control state, the leaders and the retentions to the storage nodes that follow this directory node.
#[derive(Debug)]
pub(crate) struct RelaySender {
    tuning: Tuning,
    set: Arc<GroupSet>,
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    leaders: Arc<Leaders>,
    /// The followers, each with the blocks whose retentions it has not received.
    followers: Mutex<FxHashMap<NodeId, Weak<RetentionQueue>>>,
    /// Held during the search for the retained blocks of a follower.
    retention_search: Semaphore,
    /// Signals that a group has another leader.
    leaders_changed: watch::Sender<()>,
    stopping: CancellationToken,
}

/// The stream to one storage node.
struct UpdateStream {
    sender: Arc<RelaySender>,
    follower: NodeId,
    may_have_logs: bool,
    /// The last entry that the follower has received, or will have with `state`.
    index: u64,
    /// The part of the control state that is still to be sent.
    state: Bytes,
    retention_queue: Arc<RetentionQueue>,
    /// Blocks whose retentions are still to be sent.
    retained_blocks: Vec<BlockId>,
    /// The search for all retained blocks of the follower, while it runs.
    search: Option<AbortOnDropHandle<Vec<BlockId>>>,
    control_changed: watch::Receiver<()>,
    leaders_changed: watch::Receiver<()>,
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
            followers: Mutex::default(),
            retention_search: Semaphore::new(1),
            leaders_changed: watch::Sender::default(),
            stopping: parts.stopping.clone(),
        }
    }

    /// Opens the stream to a storage node.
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
            index: request.applied_index,
            state: Bytes::new(),
            retention_queue: Arc::default(),
            retained_blocks: Vec::new(),
            search: None,
            control_changed: self.control.subscribe(),
            leaders_changed: self.leaders_changed.subscribe(),
            has_sent_entries: false,
        };
        self.check_roles(follower)?;
        stream.leaders_changed.mark_changed();
        let mut followers = self.followers.lock();
        followers.retain(|_, queue| queue.strong_count() > 0);
        followers.insert(follower, Arc::downgrade(&stream.retention_queue));
        drop(followers);
        let updates =
            futures::stream::try_unfold(stream, async |mut stream| Ok(Some((stream.next().await?, stream))));
        Ok(updates.take_until(self.stopping.clone().cancelled_owned()).boxed())
    }

    /// Signals each change of a leader to the streams. Never returns.
    pub(crate) async fn watch_leaders(&self) {
        let groups = std::iter::once(GroupId::CONTROL).chain(self.set.partitioning.ids());
        join_all(groups.map(|group| self.watch_leader(group))).await;
    }

    /// Queues changed retentions of a directory group for the followers that have the blocks.
    pub(crate) fn queue_retentions(&self, group: &Group, blocks: &[BlockId]) {
        if self.followers.lock().is_empty() {
            return;
        }
        let mut by_node: FxHashMap<NodeId, Vec<BlockId>> = FxHashMap::default();
        if let State::Directory(directory) = &group.replicated().state {
            for id in blocks {
                for replica in directory.replicas(id) {
                    by_node.entry(replica.node).or_default().push(*id);
                }
            }
        }
        let followers = self.followers.lock();
        for (node, blocks) in by_node {
            if let Some(queue) = followers.get(&node).and_then(|queue| queue.upgrade()) {
                queue.push(blocks);
            }
        }
    }

    async fn watch_leader(&self, group: GroupId) {
        loop {
            self.leaders.leader_changed(group, self.leaders.leader(group)).await;
            self.leaders_changed.send_replace(());
        }
    }

    /// The blocks of a node that have a retention. The search yields often and runs for one node at a time, because
    /// hundreds of storage nodes arrive at once when another directory node fails.
    async fn retained_blocks_of(self: Arc<Self>, node: NodeId) -> Vec<BlockId> {
        let _permit = self.retention_search.acquire().await;
        let mut found = Vec::new();
        for group in &self.set.groups {
            let retained: Vec<BlockId> = match &group.replicated().state {
                State::Directory(directory) => directory.expiring().retentions().blocks().copied().collect(),
                State::Control(_) => continue,
            };
            for batch in retained.chunks(SEARCH_BATCH_BLOCKS) {
                tokio::task::yield_now().await;
                let State::Directory(directory) = &group.replicated().state else { continue };
                let fingerprints: Vec<Fingerprint> = batch.iter().map(Fingerprint::of).collect();
                directory.visit_replicas(&fingerprints, |at, replica| {
                    if replica.node == node {
                        found.push(batch[at]);
                    }
                });
            }
        }
        found
    }

    /// Refuses to continue unless this node is a working directory node and the follower belongs to the cluster.
    fn check_roles(&self, follower: NodeId) -> Result<(), Status> {
        let is_running = self.groups.control().is_some_and(|group| group.stopped().is_none());
        if !is_running || !self.set.is_whole(&self.control) {
            return Err(Status::failed_precondition("this node is no working directory node"));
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
            return Err(Status::failed_precondition(format!("node {follower} is no member of the cluster")));
        }
        Ok(())
    }
}

impl UpdateStream {
    /// Waits until a message is due, and returns it.
    async fn next(&mut self) -> Result<v1::ControlUpdate, Status> {
        if std::mem::take(&mut self.has_sent_entries) {
            let linger = self.sender.control.paced_interval(ENTRY_MESSAGES_PER_SECOND);
            tokio::time::sleep(linger.clamp(ENTRY_LINGER, self.sender.tuning.relay_interval())).await;
        }
        self.control_changed.mark_unchanged();
        if !self.is_behind() && self.state.is_empty() && self.retained_blocks.is_empty() {
            self.wait_for_change().await;
        } else if self.retained_blocks.is_empty() {
            // Collects the retentions that are ready, which a busy control log would otherwise starve.
            self.wait_for_change().now_or_never();
        }
        self.sender.check_roles(self.follower)?;
        let mut update = v1::ControlUpdate::default();
        self.add_control_state(&mut update)?;
        self.add_groups(&mut update);
        update.retentions = self.take_retentions();
        Ok(update)
    }

    fn is_behind(&self) -> bool {
        self.index < self.sender.control.read().applied_index()
    }

    /// Adds the next entries, or the next part of the whole state if the follower lags too far.
    fn add_control_state(&mut self, update: &mut v1::ControlUpdate) -> Result<(), Status> {
        let control = &self.sender.control;
        if self.state.is_empty() && self.is_behind() {
            if self.index > 0 {
                update.entries = control.events().applied_entries.after(self.index);
            }
            self.index += update.entries.len() as u64;
            self.has_sent_entries = !update.entries.is_empty();
            if update.entries.is_empty() {
                let (index, state) =
                    control.copies().encode().map_err(|error| Status::internal(error.to_string()))?;
                self.index = index;
                self.state = state.into();
            }
        }
        update.state_part = self.state.split_to(self.state.len().min(STATE_PART_BYTES));
        update.ends_state = !update.state_part.is_empty() && self.state.is_empty();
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
        update.staleness_ms =
            sender.groups.control_staleness().map_or(u64::MAX, |age| age.as_millis() as u64);
        update.time_ms = sender.control.time_ms();
    }

    async fn wait_for_change(&mut self) {
        // Without a leader the followers change their directory node every few seconds, and each new stream would search
        // all retentions.
        let is_current = self
            .sender
            .groups
            .control_staleness()
            .is_some_and(|age| age < self.sender.tuning.relay_timeout());
        tokio::select! {
            biased;
            _ = self.leaders_changed.changed() => {}
            Some(found) = OptionFuture::from(self.search.as_mut()) => {
                self.retained_blocks = found.unwrap_or_default();
                self.search = None;
            }
            changes = self.retention_queue.take(), if is_current => match changes {
                RetentionChanges::Blocks(blocks) => self.retained_blocks = blocks,
                RetentionChanges::All => {
                    let search = Arc::clone(&self.sender).retained_blocks_of(self.follower);
                    self.search = Some(AbortOnDropHandle::new(tokio::spawn(search)));
                }
            },
            _ = self.control_changed.changed() => {}
            () = tokio::time::sleep(self.sender.tuning.relay_interval()) => {}
        }
    }

    /// The current retentions of the next blocks.
    fn take_retentions(&mut self) -> Vec<v1::SetRetention> {
        let blocks =
            self.retained_blocks.split_off(self.retained_blocks.len().saturating_sub(MESSAGE_RETENTIONS_MAX));
        let mut retentions = Vec::new();
        for id in &blocks {
            let group = self.sender.set.group_of(&Fingerprint::of(id));
            let now_ms = group.known_time_ms();
            if let State::Directory(directory) = &group.replicated().state {
                retentions.extend(directory.expiring().retentions().find_as_command(id, now_ms));
            }
        }
        retentions
    }
}
