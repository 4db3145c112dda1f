//! Sends the block reports of one incarnation to one directory group.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{BlockDelta, DirectoryGroups, GroupId, Incarnation, NodeId, v1};
use prost::Message;
use rustc_hash::FxHashSet;
use tokio::sync::mpsc;

use super::report_queue::ReportQueue;
use super::surplus::Surplus;
use super::{BlockReporter, BlockSource, REPORT_DELTAS_MAX};
use crate::config::{PROPOSALS_IN_FLIGHT_MAX, PROPOSE_ATTEMPT_MS};
use crate::environment::{blocking_send, spawn_blocking};
use crate::error::{MemberError, ProposeError};
use crate::node::{ProposalStream, pause_before_retry};
use crate::raft::ProposalResult;
use crate::state::deltas::pack_runs;
use crate::state::{InventoryDigests, State, command};

/// Shortest interval between two reports to a directory group, unless the second one is full. Under load, the fixed
/// cost of a log entry exceeds the cost of the changes in it.
const REPORT_LINGER_MIN: Duration = Duration::from_millis(5);
/// Longest such interval. Announcements make new blocks visible for longer than this.
const REPORT_LINGER_MAX: Duration = Duration::from_secs(1);
/// Reports that are not full, which all nodes together may send to all groups per second.
const REPORTS_PER_SECOND: u32 = 10_000;
/// Pauses before a node offers a full directory its unlisted blocks again. Each pause is twice as long as the previous one.
const RELIST_PAUSE_MIN: Duration = Duration::from_secs(5);
const RELIST_PAUSE_MAX: Duration = Duration::from_secs(600);
/// Blocks in one call of [`BlockSource::evict_lowest`], so that the store holds its locks only briefly.
const EVICTION_BATCH_BLOCKS: usize = 1_024;
/// Ranges in the first command of a resync, when the node does not know yet how many replicas the group lists for it.
const RESYNC_RANGES_MIN: usize = 4;
/// Replicas that each further command compares. Lookups wait while a command drops replicas, at worst all of these.
const RESYNC_REPLICAS: u64 = 65_536;

/// The directory's answer to a report.
pub(super) enum ReportOutcome {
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
    pub(super) relist_at: Option<Instant>,
    /// Pause before the next such report.
    relist_pause: Duration,
    /// The blocks that this node has to evict, because the directory is full.
    surplus: Surplus,
    /// Sequence numbers that were skipped because other nodes had used them.
    skipped_count: u64,
    /// When the last report was sent.
    last_sent: Option<Instant>,
    /// The stream to the leader, with the leader's id, while it is open.
    stream: Option<(ProposalStream, Option<NodeId>)>,
}

impl<'a> GroupReporter<'a> {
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

    /// Compares the inventory with the group's replicas, range by range, and reports the blocks that differ.
    pub(super) async fn resync(
        &mut self,
        digests: InventoryDigests,
        source: &Arc<dyn BlockSource>,
    ) -> Result<ReportOutcome, MemberError> {
        self.relist_at = None;
        self.surplus = Surplus::default();
        let digests = digests.coarsened();
        let parts = digests.parts();
        let mut differing = FxHashSet::default();
        let _permit = self.reporter.proposer.await_resync_permit(self.group).await;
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
            match self.propose(command::new(Body::ResyncNode(resync))).await? {
                Kind::NodeResynced(resynced) => {
                    if let ReportOutcome::Gap = self.continue_from(resynced.next_sequence) {
                        return Ok(ReportOutcome::Gap);
                    }
                    let replicas = resynced.replicas.max(digests.replica_count()).max(RESYNC_REPLICAS);
                    let count = (InventoryDigests::RANGES as u64 * RESYNC_REPLICAS / replicas) as usize;
                    ranges =
                        ranges.end..(ranges.end + count.max(RESYNC_RANGES_MIN)).min(InventoryDigests::RANGES);
                    let tiers = resynced.differing.into_iter();
                    differing
                        .extend(tiers.flat_map(|tier| tier.ranges.into_iter().map(move |r| (tier.tier, r))));
                }
                other => return self.report_outcome(other),
            }
        }
        tracing::debug!(position = self.position, differing = differing.len(), "the inventory was compared");
        if differing.is_empty() {
            return Ok(ReportOutcome::Applied);
        }
        let differs = move |delta: &BlockDelta| {
            differing
                .contains(&(i32::from(delta.tier as u8), InventoryDigests::part_index_in(&delta.id, parts)))
        };
        self.report_inventory(source, differs).await
    }

    /// Evicts the lowest-ranked blocks, if a full group lists more blocks of this node than its share.
    pub(super) async fn evict_surplus(&mut self, source: &Arc<dyn BlockSource>) {
        let mut remaining = self.surplus.take_evictions(Instant::now());
        while remaining > 0 {
            let count = remaining.min(EVICTION_BATCH_BLOCKS);
            remaining -= count;
            let source = Arc::clone(source);
            if let Err(error) = spawn_blocking(move || source.evict_lowest(count)).await {
                tracing::error!(%error, "the store did not evict blocks for the full directory");
                return;
            }
        }
    }

    pub(super) fn is_relist_due(&self) -> bool {
        self.relist_at.is_some_and(|at| at <= Instant::now())
    }

    /// Reports all blocks, after a full directory has skipped some. A resync would drop the listed blocks that share a
    /// digest with skipped ones, and a directory that is still full would not list them again.
    pub(super) async fn relist(
        &mut self,
        source: &Arc<dyn BlockSource>,
    ) -> Result<ReportOutcome, MemberError> {
        let _permit = self.reporter.proposer.await_resync_permit(self.group).await;
        self.relist_at = None;
        self.report_inventory(source, |_| true).await
    }

    /// Reports the selected blocks of the inventory that belong to this group, until the directory is full.
    async fn report_inventory(
        &mut self,
        source: &Arc<dyn BlockSource>,
        is_selected: impl Fn(&BlockDelta) -> bool + Send + 'static,
    ) -> Result<ReportOutcome, MemberError> {
        let (sender, mut batches) = mpsc::channel(1);
        let source = Arc::clone(source);
        let groups = self.partitioning;
        let position = self.position;
        let is_wanted =
            move |delta: &BlockDelta| groups.position_of(&delta.id.key) == position && is_selected(delta);
        let visit = spawn_blocking(move || send_inventory(&*source, is_wanted, &sender));
        while let Some(mut batch) = batches.recv().await {
            // The store lists its blocks by hash. Sorted ones share runs in the directory, which saves most of its memory.
            batch.sort_by_key(|delta| (delta.id.namespace, delta.tier, delta.payload_len));
            // New changes are not included, because a later batch of the inventory may be older than a change and would
            // then undo it.
            match self.report(batch, false).await? {
                ReportOutcome::Applied if self.relist_at.is_some() => return Ok(ReportOutcome::Applied),
                ReportOutcome::Applied => {}
                other => return Ok(other),
            }
        }
        match visit.await {
            Ok(()) => Ok(ReportOutcome::Applied),
            Err(error) => {
                Err(MemberError::Stopped { detail: format!("the inventory cannot be read: {error}") })
            }
        }
    }

    /// Reports these changes, and with `include_new` also the changes that arrive meanwhile. Full reports are sent
    /// without waiting for answers. A report that is not full waits until the earlier reports are answered, and
    /// collects more changes meanwhile.
    pub(super) async fn report(
        &mut self,
        deltas: Vec<BlockDelta>,
        include_new: bool,
    ) -> Result<ReportOutcome, MemberError> {
        let group = self.group;
        let BlockReporter { control, groups, leaders, proposer, .. } = self.reporter;
        let linger = control.paced_interval(REPORTS_PER_SECOND) * self.partitioning.count();
        let linger = linger.clamp(REPORT_LINGER_MIN, REPORT_LINGER_MAX);
        let mut deltas = VecDeque::from(deltas);
        // Unanswered reports are sent again, in their order, whenever the stream to the leader ends. Their sequence
        // numbers make that safe (INV-IDEMPOTENT).
        let mut unanswered: VecDeque<Bytes> = VecDeque::new();
        let mut last_response = Instant::now();
        let is_inventory = !include_new;
        loop {
            // Otherwise a steady stream of changes would postpone the evictions and the unlisted blocks forever.
            let has_other_work = self.is_relist_due() || self.surplus.is_eviction_due(Instant::now());
            let include_new = include_new && !has_other_work;
            let due = self.last_sent.map_or_else(Instant::now, |last_sent| last_sent + linger);
            if include_new
                && unanswered.is_empty()
                && deltas.len() < REPORT_DELTAS_MAX
                && due > Instant::now()
            {
                tokio::select! {
                    () = tokio::time::sleep_until(due.into()) => {}
                    more = self.queue.next_changes() => deltas.extend(more),
                }
                continue;
            }
            while !deltas.is_empty()
                && (unanswered.is_empty()
                    || deltas.len() >= REPORT_DELTAS_MAX && unanswered.len() < PROPOSALS_IN_FLIGHT_MAX)
            {
                let report = self.encode(&mut deltas, is_inventory);
                if let Some((stream, _)) = &mut self.stream {
                    stream.send(report.clone()).await;
                }
                if unanswered.is_empty() {
                    last_response = Instant::now();
                }
                unanswered.push_back(report);
                self.last_sent = Some(Instant::now());
            }
            if unanswered.is_empty() {
                return Ok(ReportOutcome::Applied);
            }
            let timeout = Duration::from_millis(PROPOSE_ATTEMPT_MS);
            let Some((stream, leader)) = &mut self.stream else {
                if let Some(reason) = groups.failure_of(group) {
                    return Err(MemberError::Stopped { detail: reason });
                }
                let leader = leaders.leader(group);
                match proposer.open_stream(group).await {
                    None => leaders.back_off(group, leader).await,
                    Some(mut stream) => {
                        for report in &unanswered {
                            stream.send(report.clone()).await;
                        }
                        last_response = Instant::now();
                        self.stream = Some((stream, leader));
                    }
                }
                continue;
            };
            let leader = *leader;
            tokio::select! {
                biased;
                answer = tokio::time::timeout_at((last_response + timeout).into(), stream.next()) => match answer {
                    Ok(Some(ProposalResult::Applied(_, outcome))) => {
                        unanswered.pop_front();
                        last_response = Instant::now();
                        self.queue.record_progress();
                        let kind = self.accepted_kind(outcome)?;
                        match self.report_outcome(kind)? {
                            ReportOutcome::Applied => {}
                            other => {
                                // The stream is closed, because answers to reports that are still in flight would be
                                // mistaken for answers to later reports.
                                self.stream = None;
                                return Ok(other);
                            }
                        }
                    }
                    // A stream also ends with a group that this node has left. The next pass finds out whether the group
                    // has failed.
                    Ok(Some(ProposalResult::Stopped(_) | ProposalResult::NotLeader(_) | ProposalResult::Unknown) | None)
                    | Err(_) => {
                        self.stream = None;
                        leaders.back_off(group, leader).await;
                    }
                },
                // A stopped leader does not answer, but its connection stays open.
                () = leaders.leader_changed(group, leader) => self.stream = None,
                more = self.queue.next_changes(), if include_new && deltas.len() < REPORT_DELTAS_MAX => {
                    deltas.extend(more);
                }
            }
        }
    }

    /// Encodes the next report of these changes.
    fn encode(&self, deltas: &mut VecDeque<BlockDelta>, is_inventory: bool) -> Bytes {
        let groups = &self.reporter.groups;
        let count = deltas.len().min(REPORT_DELTAS_MAX);
        let report = v1::BlockReport {
            node_id: self.node.0,
            incarnation: self.incarnation.0,
            sequence: self.next_sequence(),
            reset: false,
            // Another leader sets the field when it receives the report.
            is_directory_full: groups.is_directory_full()
                && groups.find(self.group).is_some_and(|local| local.leading_term().is_some()),
            is_inventory,
            runs: pack_runs(deltas.drain(..count)),
        };
        command::new(Body::BlockReport(report)).encode_to_vec().into()
    }

    fn next_sequence(&self) -> u64 {
        self.sequence.fetch_add(1, Ordering::Relaxed) + 1 + self.skipped_count
    }

    /// Checks whether this node's copy of the directory contains reports that the node has not sent.
    pub(super) fn check_directory(&mut self) -> ReportOutcome {
        let Some(local) = self.reporter.groups.find(self.group) else { return ReportOutcome::Applied };
        let next = match &local.replicated().state {
            State::Directory(directory) => directory.next_sequence(self.node, self.incarnation),
            State::Control(_) => 0,
        };
        self.continue_from(next)
    }

    /// Skips the sequence numbers below the one that the directory expects, which would ignore reports with them.
    fn continue_from(&mut self, next: u64) -> ReportOutcome {
        let last = self.sequence.load(Ordering::Relaxed) + self.skipped_count;
        // No leader accepts numbers near the end of the range, so only a wrong answer contains them.
        if next <= last + 1 || next > u64::MAX / 2 {
            return ReportOutcome::Applied;
        }
        tracing::warn!(next, last, "the directory has reports that this node has not sent");
        self.skipped_count += next - 1 - last;
        ReportOutcome::Gap
    }

    fn accepted_kind(&self, outcome: v1::Outcome) -> Result<Kind, MemberError> {
        let refused = |detail| MemberError::Refused { node: self.node, detail };
        match outcome.kind {
            Some(Kind::Refused(reason)) => Err(refused(reason.detail)),
            Some(kind) => Ok(kind),
            None => Err(refused("the leader returned an outcome of a newer version".into())),
        }
    }

    fn report_outcome(&mut self, kind: Kind) -> Result<ReportOutcome, MemberError> {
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

    /// Proposes a command until its outcome is known.
    async fn propose(&mut self, command: v1::Command) -> Result<Kind, MemberError> {
        loop {
            let deadline = Instant::now() + Duration::from_millis(PROPOSE_ATTEMPT_MS);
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

/// Sends the selected blocks of the inventory in batches of several reports, until the receiver is dropped.
fn send_inventory(
    source: &dyn BlockSource,
    is_selected: impl Fn(&BlockDelta) -> bool,
    sender: &mpsc::Sender<Vec<BlockDelta>>,
) {
    let mut batch = Vec::new();
    let broken = source.for_each_replica(&mut |delta| {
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
    if broken.is_continue() && !batch.is_empty() {
        // If the receiver was dropped, the last batch is not needed.
        blocking_send(sender, batch).ok();
    }
}
