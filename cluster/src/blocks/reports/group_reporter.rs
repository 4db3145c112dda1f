//! Sends one incarnation's block reports to one directory group.

use std::collections::VecDeque;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_proto::limits::{PROPOSE_ATTEMPT_MS, REPORT_LINGER_MAX};
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{BlockDelta, DirectoryGroups, GroupId, Incarnation, NodeId, v1};
use prost::Message;
use rustc_hash::FxHashSet;
use tokio::sync::mpsc;

use super::report_queue::ReportQueue;
use super::surplus::Surplus;
use super::{BlockReporter, BlockSource, REPORT_DELTAS_MAX};
use crate::config::PROPOSALS_IN_FLIGHT_MAX;
use crate::environment::{blocking_send, spawn_blocking};
use crate::error::{MemberError, ProposeError};
use crate::node::{ProposalStream, pause_before_retry};
use crate::raft::ProposalResult;
use crate::state::deltas::pack_runs;
use crate::state::{InventoryDigests, State, command};

/// Shortest interval between two reports to a directory group, unless the second one is full. Under load, a log entry's fixed
/// cost exceeds the cost of the changes in it.
const REPORT_LINGER_MIN: Duration = Duration::from_millis(5);
/// Reports that are not full, which all nodes together may send to all groups per second.
const REPORTS_PER_SECOND: u32 = 10_000;
/// First pause before a node offers a full directory its unlisted blocks again. Each further pause is twice as long,
/// so that a directory that stays full receives few offers.
const RELIST_PAUSE_MIN: Duration = Duration::from_secs(5);
/// Longest pause between two offers of unlisted blocks. It bounds the time until a directory with free space lists them.
const RELIST_PAUSE_MAX: Duration = Duration::from_secs(600);
/// How long the leader may take to respond to a report or a resync, before the node sends it again. Every other proposal has
/// the same timeout.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(PROPOSE_ATTEMPT_MS);
/// Blocks in one call of [`BlockSource::evict_lowest`], so that the store holds its locks only briefly.
const EVICTION_BATCH_BLOCKS: usize = 1_024;
/// Ranges in the first command of a resync, when the node does not know yet how many replicas the group lists for it.
const RESYNC_RANGES_MIN: usize = 4;
/// Replicas that each further command compares. Lookups wait while a command drops replicas, at worst all of these.
const RESYNC_REPLICAS: u64 = 65_536;

const _: () = {
    assert!(
        REPORT_LINGER_MIN.as_millis() <= REPORT_LINGER_MAX.as_millis(),
        "the interval is clamped to this range"
    );
    assert!(RELIST_PAUSE_MIN.as_millis() < RELIST_PAUSE_MAX.as_millis(), "the pauses must grow");
};

/// What a series of reports contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReportContent {
    /// Changes from the queue. Changes that arrive meanwhile are reported too.
    Changes,
    /// One batch of the inventory, and nothing else.
    Inventory,
}

/// The directory's response to a report.
pub(super) enum ReportOutcome {
    /// The directory has the report.
    Applied,
    /// An earlier report is missing, or another node has reported in the name of this one, so the inventory has to be compared.
    Gap,
    /// A later incarnation has reported. This one cannot report any more.
    Fenced,
}

/// Reporter of one incarnation for one directory group.
pub(super) struct GroupReporter<'a> {
    reporter: &'a BlockReporter,
    node: NodeId,
    incarnation: Incarnation,
    partitioning: DirectoryGroups,
    /// The position of the group among the directory groups.
    position: usize,
    group: GroupId,
    queue: &'a ReportQueue,
    /// Sequence number of the last report to the group, without the skipped ones.
    sequence: &'a AtomicU64,
    /// When to report the inventory again, because a full directory has not listed some blocks.
    relist_at: Option<Instant>,
    /// Pause between the next response that skips blocks and the inventory report that follows it.
    relist_pause: Duration,
    /// The blocks that this node has to evict, because the directory is full.
    surplus: Surplus,
    /// Sequence numbers that were skipped because other nodes had used them.
    skipped_count: u64,
    /// When the last report was sent.
    last_sent: Option<Instant>,
    /// The stream to the leader, while it is open.
    stream: Option<LeaderStream>,
}

/// An open proposal stream to the group leader.
struct LeaderStream {
    proposals: ProposalStream,
    /// The leader that this node knew when it opened the stream.
    leader: Option<NodeId>,
}

/// The work that remains in one call of [`GroupReporter::report`].
struct PendingReports {
    /// Changes that are in no report yet.
    unsent: VecDeque<BlockDelta>,
    /// Reports that await a response, oldest first. They are sent again, in their order, whenever the stream to the leader
    /// ends. Their sequence numbers make that safe (INV-IDEMPOTENT).
    unanswered: VecDeque<Bytes>,
    /// When the wait for the next response started.
    waiting_since: Instant,
}

impl PendingReports {
    /// Whether the unsent changes fill a report.
    fn has_full_report(&self) -> bool {
        self.unsent.len() >= REPORT_DELTAS_MAX
    }

    /// Whether another report may be sent now. If all earlier reports have a response, any unsent change suffices. Otherwise
    /// the report must be full, and fewer than [`PROPOSALS_IN_FLIGHT_MAX`] reports may be in flight.
    fn may_send(&self) -> bool {
        if self.unanswered.is_empty() {
            return !self.unsent.is_empty();
        }
        self.has_full_report() && self.unanswered.len() < PROPOSALS_IN_FLIGHT_MAX
    }
}

impl<'a> GroupReporter<'a> {
    /// Creates the reporter for the directory group at `position` in `partitioning`. `sequence` is borrowed, because a
    /// group's report numbers continue across this process's incarnations.
    pub(super) fn new(
        reporter: &'a BlockReporter,
        incarnation: Incarnation,
        partitioning: DirectoryGroups,
        position: usize,
        queue: &'a ReportQueue,
        sequence: &'a AtomicU64,
    ) -> Self {
        Self {
            reporter,
            node: reporter.control.node_id(),
            incarnation,
            partitioning,
            position,
            group: partitioning.ids().nth(position).expect("each queue belongs to a group"),
            queue,
            sequence,
            relist_at: None,
            relist_pause: RELIST_PAUSE_MIN,
            surplus: Surplus::default(),
            skipped_count: 0,
            last_sent: None,
            stream: None,
        }
    }

    /// Brings the group's list of this node's blocks in line with the inventory (all blocks in the store), without
    /// sending all of them.
    ///
    /// Blocks are divided by their hash into ranges, and each range into parts. The node sends the `digests` of the parts,
    /// some ranges at a time. The group drops the replicas in each part whose digest differs from its own, and the node then
    /// reports its blocks in those parts.
    pub(super) async fn resync(
        &mut self,
        digests: InventoryDigests,
        source: &Arc<dyn BlockSource>,
    ) -> Result<ReportOutcome, MemberError> {
        self.cancel_relist();
        self.surplus = Surplus::default();
        let digests = digests.coarsened();
        let parts = digests.parts();
        let _permit = self.reporter.proposer.await_resync_permit(self.group).await;

        // The tier and the number of each part that the group requests.
        let mut differing_parts = FxHashSet::default();
        let mut ranges = 0..RESYNC_RANGES_MIN;
        while !ranges.is_empty() {
            let resync = v1::ResyncNode {
                node_id: self.node.0,
                incarnation: self.incarnation.0,
                sequence: self.next_sequence(),
                first_range: ranges.start as u32,
                ranges: ranges.len() as u32,
                tiers: digests.tiers(ranges.clone()),
                parts: parts as u32,
            };
            let resynced = match self.propose(command::new(Body::ResyncNode(resync))).await? {
                Kind::NodeResynced(resynced) => resynced,
                other => return self.record_answer(other),
            };
            if let ReportOutcome::Gap = self.continue_from(resynced.next_sequence) {
                return Ok(ReportOutcome::Gap);
            }

            for tier_parts in resynced.differing {
                for part in tier_parts.ranges {
                    differing_parts.insert((tier_parts.tier, part));
                }
            }
            let replica_count = resynced.replicas.max(digests.replica_count());
            ranges = next_resync_ranges(ranges.end, replica_count);
        }

        tracing::debug!(
            position = self.position,
            differing = differing_parts.len(),
            "the inventory was compared"
        );
        if differing_parts.is_empty() {
            return Ok(ReportOutcome::Applied);
        }
        let is_in_differing_part = move |delta: &BlockDelta| {
            let tier = i32::from(delta.tier as u8);
            let part = InventoryDigests::part_index_in(&delta.id, parts);
            differing_parts.contains(&(tier, part))
        };
        self.report_inventory(source, is_in_differing_part).await
    }

    /// Evicts the lowest-ranked blocks, if a full group lists more blocks of this node than its share.
    pub(super) async fn evict_surplus(&mut self, source: &Arc<dyn BlockSource>) {
        let mut remaining_blocks = self.surplus.take_evictions(Instant::now());
        while remaining_blocks > 0 {
            let count = remaining_blocks.min(EVICTION_BATCH_BLOCKS);
            remaining_blocks -= count;
            let source = Arc::clone(source);
            if let Err(error) = spawn_blocking(move || source.evict_lowest(count)).await {
                tracing::error!(%error, "the store did not evict blocks for the full directory");
                return;
            }
        }
    }

    /// Whether it is time to offer the blocks again that a full directory has skipped.
    pub(super) fn is_relist_due(&self) -> bool {
        self.relist_at.is_some_and(|at| at <= Instant::now())
    }

    /// Cancels the planned call of [`Self::relist`], which would offer the blocks again that a full directory has
    /// skipped. Callers use this before they compare or report the whole inventory, which covers those blocks.
    pub(super) fn cancel_relist(&mut self) {
        self.relist_at = None;
    }

    /// Reports all blocks of this group again, so that the directory lists those that it has skipped while it was full.
    ///
    /// This does not use a resync, which would drop the listed blocks that share a digest with skipped ones. A directory
    /// that is still full would not list the dropped blocks again.
    pub(super) async fn relist(
        &mut self,
        source: &Arc<dyn BlockSource>,
    ) -> Result<ReportOutcome, MemberError> {
        let _permit = self.reporter.proposer.await_resync_permit(self.group).await;
        self.cancel_relist();
        self.report_inventory(source, |_| true).await
    }

    /// Reads all blocks in the store on a blocking thread, and reports those that belong to this group and pass
    /// `is_selected`. Ends early if a report's outcome is not `Applied`, or if a full directory skips blocks. In the second
    /// case a later [`Self::relist`] offers the rest.
    async fn report_inventory(
        &mut self,
        source: &Arc<dyn BlockSource>,
        is_selected: impl Fn(&BlockDelta) -> bool + Send + 'static,
    ) -> Result<ReportOutcome, MemberError> {
        let (sender, mut batches) = mpsc::channel(1);
        let source = Arc::clone(source);
        let partitioning = self.partitioning;
        let position = self.position;
        let is_wanted = move |delta: &BlockDelta| {
            partitioning.position_of(&delta.id.key) == position && is_selected(delta)
        };
        let reading = spawn_blocking(move || send_inventory(&*source, is_wanted, &sender));

        while let Some(mut batch) = batches.recv().await {
            // The store lists its blocks by hash. Sorted ones share runs in the directory, which saves most of its memory.
            batch.sort_by_key(|delta| (delta.id.namespace, delta.tier, delta.payload_len));
            // New changes are not included, because a later batch of the inventory may be older than a change and would
            // then undo it.
            let outcome = self.report(batch, ReportContent::Inventory).await?;
            let has_skipped_blocks = self.relist_at.is_some();
            if has_skipped_blocks || !matches!(outcome, ReportOutcome::Applied) {
                return Ok(outcome);
            }
        }

        match reading.await {
            Ok(()) => Ok(ReportOutcome::Applied),
            Err(error) => {
                Err(MemberError::Stopped { detail: format!("the inventory cannot be read: {error}") })
            }
        }
    }

    /// Sends `deltas` to the group's leader in one or more reports, and waits for all responses. Returns early at the first
    /// outcome other than `Applied`. With [`ReportContent::Changes`], changes that reach the queue meanwhile are sent too.
    ///
    /// Full reports are sent without waiting for responses. A report that is not full waits until the earlier reports have a
    /// response, and collects more changes meanwhile. If the leader changes or does not respond, the pending reports are sent
    /// again on a new stream.
    pub(super) async fn report(
        &mut self,
        deltas: Vec<BlockDelta>,
        content: ReportContent,
    ) -> Result<ReportOutcome, MemberError> {
        let leaders = &self.reporter.leaders;
        let linger = self.linger();
        let mut pending = PendingReports {
            unsent: VecDeque::from(deltas),
            unanswered: VecDeque::new(),
            waiting_since: Instant::now(),
        };
        loop {
            // A steady stream of changes must not postpone the evictions and the unlisted blocks forever.
            let has_other_work = self.is_relist_due() || self.surplus.is_eviction_due(Instant::now());
            let takes_new_changes = content == ReportContent::Changes && !has_other_work;

            if takes_new_changes && let Some(send_at) = self.lingers_until(&pending, linger) {
                tokio::select! {
                    () = tokio::time::sleep_until(send_at.into()) => {}
                    changes = self.queue.next_changes() => pending.unsent.extend(changes),
                }
                continue;
            }

            self.send_reports(&mut pending, content).await;
            if pending.unanswered.is_empty() {
                return Ok(ReportOutcome::Applied);
            }
            let Some(stream) = &mut self.stream else {
                self.open_stream(&mut pending).await?;
                continue;
            };

            let leader = stream.leader;
            let answer_deadline = pending.waiting_since + ANSWER_TIMEOUT;
            let answer = tokio::select! {
                biased;
                answer = tokio::time::timeout_at(answer_deadline.into(), stream.proposals.next()) => answer,
                // A stopped leader does not respond, but its connection stays open.
                () = leaders.leader_changed(self.group, leader) => {
                    self.stream = None;
                    continue;
                }
                changes = self.queue.next_changes(), if takes_new_changes && !pending.has_full_report() => {
                    pending.unsent.extend(changes);
                    continue;
                }
            };
            let Ok(Some(ProposalResult::Applied(_, outcome))) = answer else {
                // The stream has ended or timed out, or its node no longer leads. A stream also ends with a group that
                // this node has left, so only `open_stream` decides whether the group has failed.
                self.stream = None;
                leaders.back_off(self.group, leader).await;
                continue;
            };

            pending.unanswered.pop_front();
            pending.waiting_since = Instant::now();
            self.queue.record_progress();
            let kind = self.accepted_kind(outcome)?;
            let outcome = self.record_answer(kind)?;
            if !matches!(outcome, ReportOutcome::Applied) {
                // The stream is closed, because responses to reports that are still in flight would be mistaken for responses
                // to later reports.
                self.stream = None;
                return Ok(outcome);
            }
        }
    }

    /// Returns the shortest interval between two reports that are not full. It grows with the node count and the group count,
    /// so that the whole cluster sends about [`REPORTS_PER_SECOND`] such reports at most.
    fn linger(&self) -> Duration {
        let interval_for_all_groups = self.reporter.control.paced_interval(REPORTS_PER_SECOND);
        let interval = interval_for_all_groups * self.partitioning.count();
        interval.clamp(REPORT_LINGER_MIN, REPORT_LINGER_MAX)
    }

    /// Returns the time until which the next report is held back to collect more changes: `linger` after the previous report.
    /// Returns `None` if that time has passed, if the report is full, or if the report waits for earlier responses anyway.
    fn lingers_until(&self, pending: &PendingReports, linger: Duration) -> Option<Instant> {
        if !pending.unanswered.is_empty() || pending.has_full_report() {
            return None;
        }
        let send_at = self.last_sent? + linger;
        if send_at > Instant::now() { Some(send_at) } else { None }
    }

    /// Moves unsent changes into reports and sends them, as long as [`PendingReports::may_send`] allows. Each report stays in
    /// `pending.unanswered` until its response arrives. If no stream is open, [`Self::open_stream`] sends the reports later.
    async fn send_reports(&mut self, pending: &mut PendingReports, content: ReportContent) {
        while pending.may_send() {
            let report = self.encode(&mut pending.unsent, content);
            if let Some(stream) = &mut self.stream {
                stream.proposals.send(report.clone()).await;
            }
            if pending.unanswered.is_empty() {
                pending.waiting_since = Instant::now();
            }
            pending.unanswered.push_back(report);
            self.last_sent = Some(Instant::now());
        }
    }

    /// Tries once to open a stream to the leader, and sends the unanswered reports on it. If no leader can be reached, it
    /// pauses and leaves the stream closed.
    ///
    /// # Errors
    /// [`MemberError::Stopped`] if the group has failed on this node.
    async fn open_stream(&mut self, pending: &mut PendingReports) -> Result<(), MemberError> {
        let BlockReporter { groups, leaders, proposer, .. } = self.reporter;
        if let Some(reason) = groups.failure_of(self.group) {
            return Err(MemberError::Stopped { detail: reason });
        }

        let leader = leaders.leader(self.group);
        let Some(mut proposals) = proposer.open_stream(self.group).await else {
            leaders.back_off(self.group, leader).await;
            return Ok(());
        };

        for report in &pending.unanswered {
            proposals.send(report.clone()).await;
        }
        pending.waiting_since = Instant::now();
        self.stream = Some(LeaderStream { proposals, leader });
        Ok(())
    }

    /// Removes the changes for one report from the front of `deltas`, and encodes that report.
    fn encode(&self, deltas: &mut VecDeque<BlockDelta>, content: ReportContent) -> Bytes {
        let count = deltas.len().min(REPORT_DELTAS_MAX);
        let report = v1::BlockReport {
            node_id: self.node.0,
            incarnation: self.incarnation.0,
            sequence: self.next_sequence(),
            reset: false,
            // If another node leads, it sets the field when it receives the report.
            is_directory_full: self.reporter.groups.is_directory_full() && self.leads_group(),
            is_inventory: content == ReportContent::Inventory,
            runs: pack_runs(deltas.drain(..count)),
        };
        command::new(Body::BlockReport(report)).encode_to_vec().into()
    }

    /// Whether this node is the leader of the group.
    fn leads_group(&self) -> bool {
        let Some(local_group) = self.reporter.groups.find(self.group) else { return false };
        local_group.leading_term().is_some()
    }

    /// Takes the sequence number for the next report or resync.
    fn next_sequence(&self) -> u64 {
        let previous_sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        previous_sequence + 1 + self.skipped_count
    }

    /// Returns `Gap` if this node's copy of the directory contains reports in the node's name that the node has not sent,
    /// so that the caller compares the inventory. Returns `Applied` otherwise, and also on a node without a copy.
    pub(super) fn check_directory(&mut self) -> ReportOutcome {
        let Some(local_group) = self.reporter.groups.find(self.group) else { return ReportOutcome::Applied };
        let expected_sequence = match &local_group.replicated().state {
            State::Directory(directory) => directory.next_sequence(self.node, self.incarnation),
            State::Control(_) => 0,
        };
        self.continue_from(expected_sequence)
    }

    /// Compares the sequence number that the directory expects with the last one that this node has used.
    ///
    /// If the directory is ahead, another node has reported in the name of this one, and the result is a gap. The numbers
    /// in between are skipped, because the directory would take reports with them for repetitions.
    fn continue_from(&mut self, expected_sequence: u64) -> ReportOutcome {
        let last_sequence = self.sequence.load(Ordering::Relaxed) + self.skipped_count;
        let is_directory_ahead = expected_sequence > last_sequence + 1;
        // No leader accepts numbers near the end of the range, so only a faulty response contains them.
        let is_plausible = expected_sequence <= u64::MAX / 2;
        if !is_directory_ahead || !is_plausible {
            return ReportOutcome::Applied;
        }

        tracing::warn!(
            next = expected_sequence,
            last = last_sequence,
            "the directory has reports that this node has not sent"
        );
        self.skipped_count += expected_sequence - 1 - last_sequence;
        ReportOutcome::Gap
    }

    /// Unwraps the leader's response to a report. Returns [`MemberError::Refused`] if the leader has refused the report, or
    /// if this build does not know the response kind.
    fn accepted_kind(&self, outcome: v1::Outcome) -> Result<Kind, MemberError> {
        match outcome.kind {
            Some(Kind::Refused(refusal)) => {
                Err(MemberError::Refused { node: self.node, detail: refusal.detail })
            }
            Some(kind) => Ok(kind),
            None => {
                let detail = "the leader returned an outcome of a newer version".into();
                Err(MemberError::Refused { node: self.node, detail })
            }
        }
    }

    /// Converts the group's response to a report into a [`ReportOutcome`]. If the response comes from a full directory, this
    /// also records how many blocks the node has to evict, and schedules a [`Self::relist`] for skipped blocks.
    fn record_answer(&mut self, kind: Kind) -> Result<ReportOutcome, MemberError> {
        match kind {
            Kind::ReportApplied(applied) => {
                self.surplus.record_answer(&applied);
                if applied.skipped_added && self.relist_at.is_none() {
                    self.relist_at = Some(Instant::now() + self.relist_pause);
                    self.relist_pause = (self.relist_pause * 2).min(RELIST_PAUSE_MAX);
                }
                Ok(self.continue_from(applied.next_sequence))
            }
            Kind::ReportGap(_) => Ok(ReportOutcome::Gap),
            Kind::Superseded(_) => Ok(ReportOutcome::Fenced),
            _ => {
                let detail = "the report returned the outcome of another command".into();
                Err(MemberError::Refused { node: self.node, detail })
            }
        }
    }

    /// Proposes a command to the group and returns its outcome. Repeats the proposal without a time limit while there is
    /// no leader or the outcome is unknown. Fails if the command is refused, or the group has stopped on this node.
    async fn propose(&mut self, command: v1::Command) -> Result<Kind, MemberError> {
        loop {
            let deadline = Instant::now() + ANSWER_TIMEOUT;
            match self.reporter.proposer.propose(self.group, command.clone(), deadline).await {
                Ok((_, kind)) => {
                    self.queue.record_progress();
                    return Ok(kind);
                }
                Err(ProposeError::Refused { detail, .. }) => {
                    return Err(MemberError::Refused { node: self.node, detail });
                }
                Err(ProposeError::Stopped { detail, .. }) => return Err(MemberError::Stopped { detail }),
                Err(ProposeError::NoLeader { .. } | ProposeError::Unknown { .. }) => {
                    pause_before_retry().await;
                }
            }
        }
    }
}

/// Returns the hash ranges that the next resync command compares, starting at `first_range`. The result is empty after the
/// last range.
///
/// `replica_count` is the number of this node's replicas in the whole group. They are spread evenly over the ranges, so
/// the number of ranges is chosen to cover about [`RESYNC_REPLICAS`] of them.
fn next_resync_ranges(first_range: usize, replica_count: u64) -> Range<usize> {
    let all_ranges = InventoryDigests::RANGES as u64;
    let range_count = (all_ranges * RESYNC_REPLICAS / replica_count.max(RESYNC_REPLICAS)) as usize;
    let end = first_range + range_count.max(RESYNC_RANGES_MIN);
    first_range..end.min(InventoryDigests::RANGES)
}

/// Visits all blocks of the store, and passes the selected ones to `sender` in batches that fill several reports. Blocks
/// the thread while the channel is full, and stops early if the receiver is dropped.
fn send_inventory(
    source: &dyn BlockSource,
    is_selected: impl Fn(&BlockDelta) -> bool,
    sender: &mpsc::Sender<Vec<BlockDelta>>,
) {
    let mut batch = Vec::new();
    let visit_result = source.for_each_replica(&mut |delta| {
        if is_selected(&delta) {
            batch.push(delta);
        }
        if batch.len() < REPORT_DELTAS_MAX * PROPOSALS_IN_FLIGHT_MAX {
            return ControlFlow::Continue(());
        }
        match blocking_send(sender, std::mem::take(&mut batch)) {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    });

    if visit_result.is_continue() && !batch.is_empty() {
        // If the receiver was dropped, the last batch is not needed.
        blocking_send(sender, batch).ok();
    }
}
