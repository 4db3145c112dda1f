//! Directory group state: which node has which block on which tier.
//!
//! The directory trusts each node's reports, and fences them by incarnation and sequence number. Only the control state knows
//! whether an incarnation still serves. Lookups combine both, so that one command in the control group hides all replicas on
//! a node.
//!
//! The namespace and 64 bits of the fingerprint identify a block. If two blocks match in both, a reader may be sent to a node
//! with the other block. That is only a miss, because nodes compare whole keys.
//!
//! While the directory is full, each node has a share of the group: its block count at that time, plus a few more. The group
//! lists new blocks beyond the share up to a limit. Its response reports that surplus, which the node then evicts.

mod block_array;
mod block_run;
mod block_table;
mod free_slots;
mod replica_node;
mod resync;
mod run_page;
mod slot_index;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;

use hearth_proto::limits::PURGE_RANGES;
use hearth_proto::{BlockId, Fingerprint, Incarnation, NodeId, Tier, planted_bug, v1};
use smallvec::SmallVec;
use v1::RefusalReason;
use v1::command::Body;

pub(crate) use self::block_array::ShadowCopy;
use self::block_array::StoredRun;
pub(super) use self::block_run::REPLICA_NODES_MAX;
use self::block_run::{BlockRun, ReplicaBits};
use self::block_table::{
    BlockTable, PREFETCH_BLOCKS, RANGES, SlotReplica, TierChange, hash, range_of, stored_fingerprint,
};
#[cfg(test)]
pub(super) use self::replica_node::{GROWTH_BLOCKS, SURPLUS_BLOCKS_MAX};
use self::replica_node::{ReplicaNode, TIER_COUNT, tier_index};
pub(crate) use self::resync::InventoryDigests;
use super::deltas::{FingerprintDelta, unpack_runs};
use super::expiry::{ExpiringState, block_id};
use super::outcome::{self, refused};
use super::record::{RecordError, RecordKey};

/// The id of a free node number. No node has this id.
const NO_NODE: NodeId = NodeId(0);
/// Every bit of [`Replica::tiers`].
const ALL_TIERS: u8 = (1 << TIER_COUNT) - 1;

/// One node's replicas of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Replica {
    pub(crate) node: NodeId,
    /// The incarnation that reported them.
    pub(crate) incarnation: Incarnation,
    /// A bit for each tier, as [`tier_bit`] returns it.
    pub(crate) tiers: u8,
}

/// Blocks with the same namespace, length and replicas.
#[derive(Debug)]
pub(crate) struct ListedRun {
    /// The first block. The first word of its fingerprint is not stored, and reads as zero.
    pub(crate) first: Fingerprint,
    pub(crate) blocks: u64,
    /// Length of each payload in bytes.
    pub(crate) payload_len: u32,
    pub(crate) replicas: SmallVec<[Replica; 4]>,
}

/// The map from blocks to replicas.
#[derive(Debug, Default)]
pub(crate) struct Directory {
    table: BlockTable,
    replica_nodes: ReplicaNodes,
    /// The number of the last snapshot that was started.
    snapshot_number: u64,
    expiring: ExpiringState,
}

/// Every node that has reported and was not removed, with the number that blocks store for it.
#[derive(Debug, Default)]
struct ReplicaNodes {
    numbers: BTreeMap<NodeId, u16>,
    /// The nodes by their number. A free number has the id [`NO_NODE`].
    by_number: Vec<ReplicaNode>,
    /// Numbers of removed nodes, which are assigned again.
    free: BTreeSet<u16>,
}

/// How far the group has applied the reports of a node. All fields are zero for a node that has never reported.
#[derive(Clone, Copy, Debug, Default)]
struct ReportProgress {
    incarnation: Incarnation,
    next_sequence: u64,
    synced_ranges: usize,
}

impl ReportProgress {
    /// Whether the group has applied no report or resync of this incarnation yet.
    fn is_new_incarnation(self, incarnation: Incarnation) -> bool {
        incarnation > self.incarnation || self.next_sequence == 0
    }
}

/// Counts of the added replicas in one report.
#[derive(Debug, Default)]
struct AdditionCounts {
    /// Replicas of blocks that the group did not list for the node.
    new: u64,
    /// The new replicas that the group has not listed, because the node has reached its limit.
    skipped: u64,
}

/// A snapshot that is being written.
#[derive(Debug)]
pub(crate) struct SnapshotCursor {
    snapshot_number: u64,
}

/// The snapshot cannot be continued, because another one was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("another snapshot was started before this one was written")]
pub(crate) struct SnapshotSuperseded;

impl ReplicaNodes {
    fn number(&self, node: NodeId) -> Option<u16> {
        self.numbers.get(&node).copied()
    }

    fn find(&self, node: NodeId) -> Option<&ReplicaNode> {
        self.number(node).map(|number| self.get(number))
    }

    /// How far the group has applied the reports of a node; all zeros for a node that it does not know.
    fn progress(&self, node: NodeId) -> ReportProgress {
        let Some(replica_node) = self.find(node) else { return ReportProgress::default() };
        ReportProgress {
            incarnation: replica_node.incarnation,
            next_sequence: replica_node.next_sequence,
            synced_ranges: usize::from(replica_node.synced_ranges),
        }
    }

    /// Converts a stored replica to a [`Replica`] with its node id and incarnation. `range` is the block's hash range.
    ///
    /// Returns `None` if the node's current incarnation has not resynced that range yet. The replica then comes from an
    /// earlier incarnation, and may no longer exist (INV-FENCE).
    #[inline]
    fn valid_replica(&self, bits: ReplicaBits, range: usize) -> Option<Replica> {
        let replica_node = self.get(bits.node_number());
        if range >= usize::from(replica_node.synced_ranges) {
            return None;
        }
        Some(Replica { node: replica_node.node, incarnation: replica_node.incarnation, tiers: bits.tiers() })
    }

    /// Returns the short number by which blocks refer to a node, and assigns one if the node has none. The numbers of
    /// removed nodes are used first. Returns `None` if all numbers are in use.
    fn number_or_add(&mut self, node: NodeId) -> Option<u16> {
        if let Some(number) = self.number(node) {
            return Some(number);
        }
        if let Some(number) = self.free.pop_first() {
            *self.get_mut(number) = ReplicaNode::new(node);
            self.numbers.insert(node, number);
            return Some(number);
        }
        if self.by_number.len() >= usize::from(REPLICA_NODES_MAX) {
            return None;
        }
        let number = self.by_number.len() as u16;
        self.by_number.push(ReplicaNode::new(node));
        self.numbers.insert(node, number);
        Some(number)
    }

    /// Frees the number of a node that has no replicas.
    fn remove(&mut self, node: NodeId) {
        if let Some(number) = self.numbers.remove(&node) {
            debug_assert_eq!(self.get(number).replica_count(), 0, "the next node would inherit the replicas");
            *self.get_mut(number) = ReplicaNode::new(NO_NODE);
            self.free.insert(number);
        }
    }

    /// Restores the record for a node or a free number. The records must arrive in number order.
    fn restore(&mut self, number: u16, value: &[u8]) -> Result<(), RecordError> {
        let replica_node = ReplicaNode::read(value)?;
        let is_next_number = usize::from(number) == self.by_number.len() && number < REPLICA_NODES_MAX;
        if !is_next_number || self.numbers.contains_key(&replica_node.node) {
            return Err(RecordError("a node out of order"));
        }

        if replica_node.node == NO_NODE {
            self.free.insert(number);
        } else {
            self.numbers.insert(replica_node.node, number);
        }
        self.by_number.push(replica_node);
        Ok(())
    }

    #[inline]
    fn get(&self, number: u16) -> &ReplicaNode {
        &self.by_number[usize::from(number)]
    }

    fn get_mut(&mut self, number: u16) -> &mut ReplicaNode {
        &mut self.by_number[usize::from(number)]
    }
}

impl Directory {
    /// Calls `visit` for each replica of these blocks, with the block's position in `fingerprints`. Replicas are ordered by
    /// block, then by node number. Replicas from an earlier incarnation are skipped.
    #[inline]
    pub(crate) fn visit_replicas(&self, fingerprints: &[Fingerprint], mut visit: impl FnMut(usize, Replica)) {
        let mut position = 0;
        self.table.find_each(fingerprints, |range, replicas| {
            for bits in replicas {
                if let Some(replica) = self.replica_nodes.valid_replica(*bits, range) {
                    visit(position, replica);
                }
            }
            position += 1;
        });
    }

    /// The replicas of one block, as [`Self::visit_replicas`] visits them.
    pub(crate) fn replicas(&self, id: &BlockId) -> SmallVec<[Replica; 4]> {
        let mut replicas = SmallVec::new();
        self.visit_replicas(&[Fingerprint::of(id)], |_, replica| replicas.push(replica));
        replicas
    }

    /// Length of the block's payload in bytes, if the block is stored.
    pub(crate) fn payload_len(&self, fingerprint: &Fingerprint) -> Option<u32> {
        self.table.run(fingerprint).map(|run| run.payload_len)
    }

    /// Every node that has reported, with its current incarnation and its number of replicas. A block on two tiers
    /// counts as two replicas.
    pub(crate) fn replica_nodes(&self) -> impl Iterator<Item = (NodeId, Incarnation, u64)> {
        self.replica_nodes.numbers.iter().map(|(node, number)| {
            let replica_node = self.replica_nodes.get(*number);
            (*node, replica_node.incarnation, replica_node.replica_count())
        })
    }

    /// The sequence number that the next report of an incarnation must have; zero before its first report.
    pub(crate) fn next_sequence(&self, node: NodeId, incarnation: Incarnation) -> u64 {
        let progress = self.replica_nodes.progress(node);
        if progress.incarnation == incarnation { progress.next_sequence } else { 0 }
    }

    /// Payload bytes of a node's replicas on a tier.
    pub(crate) fn replica_bytes(&self, node: NodeId, tier: Tier) -> u64 {
        self.replica_nodes.find(node).map_or(0, |replica_node| replica_node.bytes(tier))
    }

    /// Number of blocks with at least one replica.
    pub(crate) fn block_count(&self) -> usize {
        self.table.blocks.len()
    }

    /// Estimates the memory that the blocks and node records occupy, in bytes. Memory that removed blocks have left for new
    /// ones does not count. The value differs between a group's replicas.
    pub(crate) fn memory_bytes(&self) -> u64 {
        // A node usually has digests for two tiers.
        let node_bytes = size_of::<ReplicaNode>() + 2 * RANGES * size_of::<u64>();
        let node_count = self.replica_nodes.numbers.len();
        (self.table.memory_bytes() + node_count * node_bytes) as u64
    }

    /// Number of pages, each with up to 256 blocks. Pages differ between a group's copies.
    pub(crate) fn page_count(&self) -> usize {
        self.table.blocks.page_count()
    }

    /// The pages that may have replicas of a node.
    pub(crate) fn pages_of(&self, node: NodeId) -> Vec<usize> {
        let Some(number) = self.replica_nodes.number(node) else { return Vec::new() };
        self.table.blocks.pages_of(number).collect()
    }

    /// Calls `visit` for each run in a page: adjacent blocks with the same namespace, length and replicas. Replicas of an
    /// earlier incarnation are left out, so a visited run may have none. `page` must be below [`Self::page_count`].
    pub(crate) fn for_each_run(&self, page: usize, mut visit: impl FnMut(ListedRun)) {
        let nodes = &self.replica_nodes;
        for StoredRun { hashes, run, .. } in self.table.blocks.runs(page) {
            // During a resync, the range of each block decides whether a replica is valid, so each block is visited alone.
            let are_nodes_synced =
                run.replicas().iter().all(|bits| nodes.get(bits.node_number()).is_synced());
            let blocks_per_visit = if are_nodes_synced { hashes.len() } else { 1 };

            for hashes in hashes.chunks(blocks_per_visit) {
                let range = range_of(hashes[0]);
                let replicas = run.replicas().iter().filter_map(|bits| nodes.valid_replica(*bits, range));
                visit(ListedRun {
                    first: stored_fingerprint(run.namespace, hashes[0]),
                    blocks: hashes.len() as u64,
                    payload_len: run.payload_len,
                    replicas: replicas.collect(),
                });
            }
        }
    }

    /// Applies a command. The replicated time must have advanced to its stamp.
    pub(super) fn apply(&mut self, body: &Body) -> v1::Outcome {
        match body {
            Body::BlockReport(report) => self.report(report),
            Body::ResyncNode(resync) => self.resync(resync),
            Body::PurgeReplicas(purge) => self.purge(purge),
            _ => {
                let has_live_replica = self.has_live_replica(body);
                self.expiring.apply(body, has_live_replica)
            }
        }
    }

    /// Whether `body` claims a block that a live node has already, in which case no claim is granted. False for other
    /// commands.
    ///
    /// A directory group does not know which nodes serve. The proposer therefore lists the dead incarnations that have
    /// the block in the command, and every other replica counts as live. That list cannot be outdated, because an
    /// incarnation that has ended never serves again. A block that only dead nodes have can thus be claimed, and a block
    /// that was stored while the claim was in flight cannot.
    fn has_live_replica(&self, body: &Body) -> bool {
        let Body::ClaimPrefill(claim) = body else { return false };
        let Some(id) = block_id(claim.namespace_id, &claim.key) else { return false };
        self.replicas(&id).iter().any(|replica| !is_named_dead(replica, claim))
    }

    /// Adds the directory to the digest with which the members compare their states. For each node it hashes the report
    /// progress and the block digest sums, so that no block has to be read.
    pub(super) fn hash_state(&self, hasher: &mut impl Hasher) {
        for (node, number) in &self.replica_nodes.numbers {
            let replica_node = self.replica_nodes.get(*number);
            hasher.write_u64(node.0);
            hasher.write_u64(replica_node.incarnation.0);
            hasher.write_u64(replica_node.next_sequence);
            for tier in 0..TIER_COUNT {
                for range in 0..RANGES {
                    hasher.write_u64(replica_node.digest(tier, range));
                }
            }
        }
    }

    /// The claims and the replicated time.
    pub(crate) fn expiring(&self) -> &ExpiringState {
        &self.expiring
    }

    pub(super) fn expiring_mut(&mut self) -> &mut ExpiringState {
        &mut self.expiring
    }

    /// Applies a node's report of added and removed blocks, if the report has the next sequence number or is a reset. The
    /// outcome has the next sequence number. While the directory is full, it also has the number of blocks that the node
    /// must evict.
    fn report(&mut self, report: &v1::BlockReport) -> v1::Outcome {
        let Some(deltas) = unpack_runs(&report.runs) else {
            return refused(RefusalReason::Malformed, "the deltas of the report are malformed");
        };
        if let Err(refusal) = check_sequence(report.node_id, report.sequence) {
            return refusal;
        }
        if let Some(answer) = self.answer_if_out_of_order(report) {
            return answer;
        }

        let Some(number) = self.replica_nodes.number_or_add(NodeId(report.node_id)) else {
            return too_many_nodes();
        };
        if report.reset {
            self.drop_all_replicas(number);
        }
        let replica_node = self.replica_nodes.get_mut(number);
        replica_node.incarnation = Incarnation(report.incarnation);
        replica_node.next_sequence = report.sequence + 1;
        replica_node.synced_ranges = RANGES as u16;
        replica_node.update_share(report.is_directory_full);

        let blocks_max = replica_node.blocks_max(report.is_inventory);
        let additions = self.apply_deltas(number, deltas, blocks_max);

        // The node evicts old blocks only for new ones, and only while the directory is full.
        let replaces_blocks = report.is_directory_full && !report.is_inventory;
        outcome::report_applied(v1::ReportApplied {
            next_sequence: report.sequence + 1,
            skipped_added: additions.skipped > 0,
            surplus_blocks: self.replica_nodes.get(number).surplus_blocks(),
            new_blocks: if replaces_blocks { additions.new } else { 0 },
        })
    }

    /// Returns the outcome for a report that must not be applied, or `None` if the report may be applied. A report is not
    /// applied if its incarnation is outdated, if it was applied before, or if a resync or an earlier report is missing.
    fn answer_if_out_of_order(&self, report: &v1::BlockReport) -> Option<v1::Outcome> {
        let node = NodeId(report.node_id);
        let incarnation = Incarnation(report.incarnation);
        let progress = self.replica_nodes.progress(node);

        // A later incarnation has reported, or this one was purged (INV-FENCE).
        let is_superseded = incarnation < progress.incarnation;
        planted_bug!(OldIncarnationAccepted => let is_superseded = false);
        if is_superseded {
            return Some(outcome::superseded(progress.incarnation));
        }

        // A node repeats a report whose response it has not received (INV-IDEMPOTENT).
        let is_new_incarnation = progress.is_new_incarnation(incarnation);
        let is_repeated = !is_new_incarnation && report.sequence < progress.next_sequence;
        planted_bug!(DuplicateReportApplied => let is_repeated = false);
        if is_repeated {
            return Some(outcome::report_applied(v1::ReportApplied {
                next_sequence: progress.next_sequence,
                // The group does not remember whether it has skipped blocks of this report.
                skipped_added: report.is_directory_full,
                surplus_blocks: self.replica_nodes.find(node).map_or(0, ReplicaNode::surplus_blocks),
                new_blocks: 0,
            }));
        }

        // A reset discards all earlier reports, so it depends on none of them.
        if report.reset {
            return None;
        }
        let needs_resync = is_new_incarnation || progress.synced_ranges != RANGES;
        if needs_resync {
            return Some(outcome::report_gap(0));
        }
        planted_bug!(GapAccepted => return None);
        if report.sequence > progress.next_sequence {
            return Some(outcome::report_gap(progress.next_sequence));
        }
        None
    }

    /// Applies the changes from the node with this `number` in order, and ends the claims on the blocks that it has added.
    /// While the node has `blocks_max` listed blocks, further new blocks are skipped. Returns how many blocks were new for
    /// the node, and how many were skipped.
    fn apply_deltas(
        &mut self,
        number: u16,
        mut deltas: impl Iterator<Item = FingerprintDelta>,
        blocks_max: u64,
    ) -> AdditionCounts {
        let replica_node = self.replica_nodes.get_mut(number);
        let mut additions = AdditionCounts::default();
        let mut batch = Vec::with_capacity(PREFETCH_BLOCKS);
        let mut hashes = Vec::with_capacity(PREFETCH_BLOCKS);
        loop {
            // The memory for a whole batch is prefetched before its first change, so that the accesses overlap.
            batch.clear();
            batch.extend(deltas.by_ref().take(PREFETCH_BLOCKS));
            if batch.is_empty() {
                return additions;
            }
            hashes.clear();
            hashes.extend(batch.iter().map(|delta| hash(&delta.fingerprint)));
            let probable_slots = self.table.prefetch(&hashes);

            for (index, delta) in batch.iter().enumerate() {
                let is_at_limit = replica_node.block_count >= blocks_max;
                let change = self.table.change(
                    &delta.fingerprint,
                    probable_slots[index],
                    number,
                    delta.payload_len,
                    |before| tiers_after(before, delta, is_at_limit),
                );
                replica_node.update_counts(hashes[index], change);

                if !delta.added {
                    continue;
                }
                // An added block stays unlisted only if the node is at its limit.
                let is_listed = change.after != 0;
                if !is_listed {
                    additions.skipped += 1;
                    continue;
                }
                if change.before == 0 {
                    additions.new += 1;
                }
                self.expiring.block_stored(&delta.fingerprint);
            }
        }
    }

    /// Performs one step of removing a dead node from the directory. Reports up to `purge.incarnation` are refused from
    /// now on, and the node's replicas in some hash ranges are dropped. The outcome shows whether replicas remain, for
    /// which the leader repeats the command.
    ///
    /// With `forget_node`, the node's record is removed after its last replica. If a late report creates the record
    /// again, the node is purged again.
    fn purge(&mut self, purge: &v1::PurgeReplicas) -> v1::Outcome {
        let node = NodeId(purge.node_id);
        let Some(number) = self.replica_nodes.number(node) else { return outcome::purged(0, false) };
        let replica_node = self.replica_nodes.get_mut(number);

        // The purge is outdated once a later incarnation has reported. An earlier step of this purge has also set the
        // next incarnation, but with the sequence number zero, which no report leaves.
        let next_incarnation = Incarnation(purge.incarnation.saturating_add(1));
        let has_next_reported =
            replica_node.incarnation == next_incarnation && replica_node.next_sequence != 0;
        let is_outdated = has_next_reported || replica_node.incarnation > next_incarnation;
        if is_outdated {
            return outcome::purged(0, false);
        }

        // Reports of the purged incarnation that are still in flight must be refused.
        replica_node.incarnation = next_incarnation;
        replica_node.next_sequence = 0;
        replica_node.synced_ranges = 0;
        replica_node.share_blocks = None;

        let replicas_before = replica_node.replica_count();
        self.drop_next_ranges(number);
        let replicas_after = self.replica_nodes.get(number).replica_count();
        let has_more = replicas_after > 0;
        if purge.forget_node && !has_more {
            self.replica_nodes.remove(node);
        }
        outcome::purged(replicas_before - replicas_after, has_more)
    }

    /// Drops the replicas of a node in the first [`PURGE_RANGES`] hash ranges in which it has any. The limit keeps one
    /// command short, because lookups wait while it is applied.
    fn drop_next_ranges(&mut self, number: u16) {
        let replica_node = self.replica_nodes.get(number);
        let filled_ranges = (0..RANGES).filter(|range| replica_node.has_digest_in(*range));
        let mut tiers_by_range = [0; RANGES];
        let mut range_count = 0;
        for range in filled_ranges.take(PURGE_RANGES) {
            tiers_by_range[range] = ALL_TIERS;
            range_count += 1;
        }
        let replicas = self.table.replicas_of(number, &tiers_by_range);
        self.drop_replicas(number, &replicas);

        // A range whose digests add up to zero by chance looks empty, so all blocks are visited once at the end.
        let is_last_step = range_count < PURGE_RANGES;
        if is_last_step {
            self.drop_all_replicas(number);
        }
    }

    /// Drops the given tiers from a node's replicas, and updates the node's totals.
    fn drop_replicas(&mut self, number: u16, replicas: &[SlotReplica]) {
        let replica_node = self.replica_nodes.get_mut(number);
        self.table.drop_replicas(number, replicas, |hash, change| replica_node.update_counts(hash, change));
    }

    /// Drops all replicas of a node.
    fn drop_all_replicas(&mut self, number: u16) {
        if self.replica_nodes.get(number).replica_count() == 0 {
            return;
        }
        let replicas = self.table.replicas_of(number, &[ALL_TIERS; RANGES]);
        self.drop_replicas(number, &replicas);
    }

    /// Starts a snapshot of the current blocks. `number` must be new. An earlier snapshot that is unfinished cannot be
    /// continued.
    pub(super) fn begin_snapshot(&mut self, number: u64) -> SnapshotCursor {
        self.table.blocks.begin_shadow_copy();
        self.snapshot_number = number;
        SnapshotCursor { snapshot_number: number }
    }

    /// Appends the next blocks of the snapshot, from about `slots_max` slots. Returns false if there are no more.
    pub(super) fn write_snapshot(
        &self,
        cursor: &SnapshotCursor,
        slots_max: u32,
        out: &mut Vec<u8>,
    ) -> Result<bool, SnapshotSuperseded> {
        if cursor.snapshot_number != self.snapshot_number {
            return Err(SnapshotSuperseded);
        }
        Ok(self.table.blocks.write_shadow_copy(slots_max, out))
    }

    /// Ends a snapshot, whether it was written or not, unless another one was started. Returns the preserved blocks, because
    /// freeing them may take long.
    pub(super) fn end_snapshot(&mut self, cursor: &SnapshotCursor) -> Option<ShadowCopy> {
        if cursor.snapshot_number != self.snapshot_number {
            return None;
        }
        self.table.blocks.end_shadow_copy()
    }

    /// Restores blocks that [`Self::write_snapshot`] wrote. The nodes with replicas must have been restored before.
    pub(super) fn restore_blocks(&mut self, mut bytes: &[u8]) -> Result<(), RecordError> {
        while !bytes.is_empty() {
            let (run, hashes) = BlockRun::decode(&mut bytes)?;
            for bits in run.replicas() {
                let replica_node = match self.replica_nodes.by_number.get_mut(usize::from(bits.node_number()))
                {
                    Some(replica_node) if replica_node.node != NO_NODE => replica_node,
                    _ => return Err(RecordError("a replica of an unknown node")),
                };
                // The totals of a node are not in its record. They follow from its blocks.
                let change = TierChange { before: 0, after: bits.tiers(), payload_len: run.payload_len };
                for hash in hashes {
                    replica_node.update_counts(u64::from_le_bytes(*hash), change);
                }
            }
            self.table.restore(&run, hashes)?;
        }
        Ok(())
    }

    /// The keys of all non-block records.
    pub(super) fn record_keys(&self) -> Vec<RecordKey> {
        let replica_nodes =
            (0..self.replica_nodes.by_number.len()).map(|number| RecordKey::ReplicaNode(number as u16));
        replica_nodes.chain(self.expiring.record_keys()).collect()
    }

    /// Appends the value of a record to `out`. Returns false if there is no such record.
    pub(super) fn read_record(&self, key: &RecordKey, out: &mut Vec<u8>) -> bool {
        match key {
            RecordKey::ReplicaNode(number) => {
                let Some(replica_node) = self.replica_nodes.by_number.get(usize::from(*number)) else {
                    return false;
                };
                replica_node.write(out);
                true
            }
            _ => self.expiring.read_record(key, out),
        }
    }

    pub(super) fn restore(&mut self, key: RecordKey, value: &[u8]) -> Result<(), RecordError> {
        match key {
            RecordKey::Blocks => self.restore_blocks(value),
            RecordKey::ReplicaNode(number) => self.replica_nodes.restore(number, value),
            _ => self.expiring.restore(key, value),
        }
    }

    /// Every block in the encoding of snapshots, sorted: the canonical bytes.
    #[cfg(any(test, feature = "sim"))]
    pub(super) fn blocks(&self) -> Vec<Vec<u8>> {
        self.table.canonical()
    }
}

/// The bit of a tier in [`Replica::tiers`].
#[inline]
pub(crate) fn tier_bit(tier: Tier) -> u8 {
    1 << tier_index(tier)
}

/// Returns the tier bits on which a node has a block after `delta`, given the bits `before` it. A node that has reached its
/// block limit can add a tier to a listed block, but no new block.
#[inline]
fn tiers_after(before: u8, delta: &FingerprintDelta, is_at_limit: bool) -> u8 {
    if !delta.added {
        return before & !tier_bit(delta.tier);
    }
    if before == 0 && is_at_limit {
        return 0;
    }
    before | tier_bit(delta.tier)
}

/// Whether a claim's proposer has listed this replica's incarnation as dead.
fn is_named_dead(replica: &Replica, claim: &v1::ClaimPrefill) -> bool {
    claim
        .dead_nodes
        .iter()
        .any(|dead| dead.node_id == replica.node.0 && dead.incarnation == replica.incarnation.0)
}

/// Refuses a report or a resync with a reserved node id or sequence number. The id zero marks a free node number, the
/// sequence number zero marks an incarnation without reports, and the highest sequence number has no successor.
fn check_sequence(node_id: u64, sequence: u64) -> Result<(), v1::Outcome> {
    if node_id == NO_NODE.0 || sequence == 0 || sequence == u64::MAX {
        return Err(refused(
            RefusalReason::Malformed,
            "a report needs a node id and a sequence number from 1",
        ));
    }
    Ok(())
}

fn too_many_nodes() -> v1::Outcome {
    let detail = format!(
        "a directory group can have replicas of at most {REPLICA_NODES_MAX} nodes: remove nodes that no longer exist"
    );
    refused(RefusalReason::Limit, detail)
}
