//! The directory node's end of the relay: one stream of updates to each storage node that follows it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{OptionFuture, join_all};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use hearth_proto::{BlockId, Fingerprint, NodeId, v1};
use rustc_hash::FxHashMap;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::node::LocalNode;
use crate::raft::{Group, RetentionChanges, RetentionQueue, check_epoch};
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

/// The stream to one storage node.
struct UpdateStream {
    node: Arc<LocalNode>,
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

impl LocalNode {
    /// Opens the stream to a storage node.
    pub(in crate::node) fn relay_control(
        self: &Arc<Self>,
        request: &v1::FollowControlRequest,
    ) -> Result<BoxStream<'static, Result<v1::ControlUpdate, Status>>, Status> {
        check_epoch(self.epoch(), &request.epoch)?;
        let follower = NodeId(request.node_id);
        if request.holds_directory && self.control_state().has_member(follower) {
            return Err(Status::failed_precondition("the caller is a directory node"));
        }
        let mut stream = UpdateStream {
            node: self.clone(),
            follower,
            may_have_logs: request.may_have_logs,
            index: request.applied_index,
            state: Bytes::new(),
            retention_queue: Arc::default(),
            retained_blocks: Vec::new(),
            search: None,
            control_changed: self.control.apply_events().changed.subscribe(),
            leaders_changed: self.relay.leaders_changed.subscribe(),
            has_sent_entries: false,
        };
        stream.check_roles()?;
        stream.leaders_changed.mark_changed();
        let mut followers = self.relay.followers.lock();
        followers.retain(|_, queue| queue.strong_count() > 0);
        followers.insert(follower, Arc::downgrade(&stream.retention_queue));
        drop(followers);
        let updates =
            futures::stream::try_unfold(stream, async |mut stream| Ok(Some((stream.next().await?, stream))));
        Ok(updates.take_until(self.stopping.clone().cancelled_owned()).boxed())
    }

    /// Signals each change of a leader to the streams. Never returns.
    pub(in crate::node) async fn watch_leaders(&self) {
        let watch = async |group: &Arc<Group>| loop {
            group.leader_changed(group.leader()).await;
            self.relay.leaders_changed.send_replace(());
        };
        let directories = async {
            let set = self.group_set.wait().await;
            join_all(set.groups.iter().map(watch)).await;
        };
        tokio::join!(watch(&self.control), directories);
    }

    /// The blocks of a node that have a retention. The search yields often and runs for one node at a time, because
    /// hundreds of storage nodes arrive at once when another directory node fails.
    async fn retained_blocks_of(self: Arc<Self>, node: NodeId) -> Vec<BlockId> {
        let _permit = self.relay.retention_search.acquire().await;
        let mut found = Vec::new();
        for group in self.all_groups() {
            let retained: Vec<BlockId> = match &group.replicated().state {
                State::Directory(directory) => directory.expiring().retentions().blocks().copied().collect(),
                State::Control(_) => continue,
            };
            for batch in retained.chunks(SEARCH_BATCH_BLOCKS) {
                tokio::task::yield_now().await;
                let State::Directory(directory) = &group.replicated().state else { continue };
                let fingerprints: Vec<Fingerprint> = batch.iter().map(Fingerprint::of).collect();
                directory.visit_replicas(&fingerprints, |at, replica| {
                    found.extend((replica.node == node).then_some(batch[at]));
                });
            }
        }
        found
    }

    /// Queues changed retentions of a directory group for the followers that have the blocks.
    pub(crate) fn relay_retentions(&self, group: &Group, blocks: &[BlockId]) {
        if self.relay.followers.lock().is_empty() {
            return;
        }
        let mut by_node: FxHashMap<NodeId, Vec<BlockId>> = FxHashMap::default();
        if let State::Directory(directory) = &group.replicated().state {
            for id in blocks {
                directory
                    .replicas(id)
                    .iter()
                    .for_each(|replica| by_node.entry(replica.node).or_default().push(*id));
            }
        }
        let followers = self.relay.followers.lock();
        for (node, blocks) in by_node {
            if let Some(queue) = followers.get(&node).and_then(|queue| queue.upgrade()) {
                queue.push(blocks);
            }
        }
    }
}

impl UpdateStream {
    /// Refuses to continue unless this node is a working directory node and the follower belongs to the cluster.
    fn check_roles(&self) -> Result<(), Status> {
        if self.node.local_directory().is_none() || self.node.control.stopped().is_some() {
            return Err(Status::failed_precondition("this node is no working directory node"));
        }
        if self.node.all_groups().any(|group| group.has_leader() && group.own_staleness().is_none()) {
            return Err(Status::failed_precondition("this directory node has not caught up since its start"));
        }
        let is_member = self.node.read_local_control(|control| {
            control.node(self.follower).is_some() && !control.is_removed(self.follower)
        });
        match is_member {
            Some(true) => Ok(()),
            _ => Err(Status::failed_precondition(format!(
                "node {} is no member of the cluster",
                self.follower
            ))),
        }
    }

    /// Waits until a message is due, and returns it.
    async fn next(&mut self) -> Result<v1::ControlUpdate, Status> {
        if std::mem::take(&mut self.has_sent_entries) {
            let linger = self.node.paced_interval(ENTRY_MESSAGES_PER_SECOND);
            tokio::time::sleep(linger.clamp(ENTRY_LINGER, self.node.relay_interval())).await;
        }
        self.control_changed.mark_unchanged();
        let is_behind = self.index < self.node.control_state().applied_index();
        if !is_behind && self.state.is_empty() && self.retained_blocks.is_empty() {
            self.wait_for_change().await;
        } else if self.retained_blocks.is_empty() {
            // Collects the retentions that are ready, which a busy control log would otherwise starve.
            self.wait_for_change().now_or_never();
        }
        self.check_roles()?;
        let (node, mut update) = (&self.node, v1::ControlUpdate::default());
        if self.state.is_empty() && self.index < node.control_state().applied_index() {
            if self.index > 0 {
                update.entries = node.control.apply_events().applied_entries.after(self.index);
            }
            self.index += update.entries.len() as u64;
            self.has_sent_entries = !update.entries.is_empty();
            if update.entries.is_empty() {
                let (index, state) =
                    node.control_copies.encode().map_err(|error| Status::internal(error.to_string()))?;
                (self.index, self.state) = (index, state.into());
            }
        }
        update.state_part = self.state.split_to(self.state.len().min(STATE_PART_BYTES));
        update.ends_state = !update.state_part.is_empty() && self.state.is_empty();
        let leader_of =
            |group: Arc<Group>| Some(v1::GroupLeader { group_id: group.id().0, node_id: group.leader()?.0 });
        update.leaders = node.all_groups().filter_map(leader_of).collect();
        let left = |group: Arc<Group>| {
            let replicated = group.replicated();
            let at = v1::GroupIndex { group_id: group.id().0, index: replicated.applied_index() };
            (!replicated.has_member(self.follower)).then_some(at)
        };
        if self.may_have_logs {
            update.left_groups = node.all_groups().filter_map(left).collect();
        }
        update.staleness_ms = node.control.own_staleness().map_or(u64::MAX, |age| age.as_millis() as u64);
        update.time_ms = node.control.known_time_ms();
        update.retentions = self.take_retentions();
        Ok(update)
    }

    async fn wait_for_change(&mut self) {
        // Without a leader the followers change their directory node every few seconds, and each new stream would search
        // all retentions.
        let is_current = self.node.control.own_staleness().is_some_and(|age| age < self.node.relay_timeout());
        tokio::select! {
            biased;
            _ = self.leaders_changed.changed() => {}
            Some(found) = OptionFuture::from(self.search.as_mut()) => {
                (self.retained_blocks, self.search) = (found.unwrap_or_default(), None);
            }
            changes = self.retention_queue.take(), if is_current => match changes {
                RetentionChanges::Blocks(blocks) => self.retained_blocks = blocks,
                RetentionChanges::All => {
                    let search = Arc::clone(&self.node).retained_blocks_of(self.follower);
                    self.search = Some(AbortOnDropHandle::new(tokio::spawn(search)));
                }
            },
            _ = self.control_changed.changed() => {}
            () = tokio::time::sleep(self.node.relay_interval()) => {}
        }
    }

    /// The current retentions of the next blocks.
    fn take_retentions(&mut self) -> Vec<v1::SetRetention> {
        let blocks =
            self.retained_blocks.split_off(self.retained_blocks.len().saturating_sub(MESSAGE_RETENTIONS_MAX));
        let Some(set) = self.node.group_set.get() else { return Vec::new() };
        let retention_of = |id: &BlockId| {
            let group = set.group_of(&Fingerprint::of(id));
            let now_ms = group.known_time_ms();
            let State::Directory(directory) = &group.replicated().state else { return None };
            directory.expiring().retentions().find_as_command(id, now_ms)
        };
        blocks.iter().filter_map(retention_of).collect()
    }
}
