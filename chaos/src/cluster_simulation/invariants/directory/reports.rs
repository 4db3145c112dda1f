//! A simple model of the directory, which every node's directory must equal (INV-IDEMPOTENT, INV-FENCE).
//!
//! The model follows from the committed log: each report is applied once and in order, reports from earlier incarnations are
//! ignored, and a resync keeps the blocks that both the returning node and the directory have.
//!
//! *Source*: `proto/proto/hearth/v1/command.proto`, BlockReport, ResyncNode and PurgeReplicas.

use std::collections::{BTreeMap, BTreeSet};

use hearth_cluster::sim::EntryView;
use hearth_proto::limits::PURGE_RANGES;
use hearth_proto::v1::command::Body;
use hearth_proto::{Fingerprint, GroupId, Incarnation, NamespaceId, NodeId, v1};
use prost::Message;

use crate::invariants::NodeView;
use crate::invariants::raft::CommittedLog;
use crate::world::machine::Boot;

/// Bytes before the fingerprints of a run: namespace, tier, added, payload length, block count.
const RUN_HEADER_BYTES: usize = 14;
/// Number of the ranges into which a resync divides the hashes of blocks. A range has at most this many parts too.
const RANGES: usize = 256;
/// Every n-th entry compares the whole directory, the others only the blocks that they changed.
const FULL_COMPARE_EVERY: u64 = 16;

/// The model, and the next entry that it applies.
#[derive(Default)]
pub(in crate::invariants) struct ReportsAppliedOnce {
    replicas_by_node: BTreeMap<NodeId, NodeReplicas>,
    /// Every block that an applied report has named.
    all_blocks: BTreeSet<Fingerprint>,
    /// The blocks that the last entry may have changed.
    changed_blocks: BTreeSet<Fingerprint>,
    next_index: u64,
    /// The index of the last entry that was checked in each boot.
    last_checked: BTreeMap<Boot, u64>,
}

/// The blocks of one node according to its reports.
#[derive(Clone, Debug, Default)]
struct NodeReplicas {
    incarnation: u64,
    /// The number of the next report, or zero before the first report of the incarnation.
    next_sequence: u64,
    /// The number of ranges that are in sync. Replicas in later ranges are not returned.
    synced_ranges: usize,
    /// One bit for each tier, by its number in the protocol.
    tiers: BTreeMap<Fingerprint, u8>,
}

/// One change in a report.
struct ReportedChange {
    block: Fingerprint,
    /// The number of the tier in the protocol.
    tier: u8,
    added: bool,
}

impl ReportsAppliedOnce {
    /// Applies the new committed entries of the directory to the model, and checks that the nodes' directories equal the
    /// model. The model keeps no earlier states, so the nodes are compared with it after each entry.
    pub(in crate::invariants) fn check(
        &mut self,
        nodes: &[NodeView],
        committed: &CommittedLog,
    ) -> Result<(), String> {
        loop {
            for node in nodes {
                self.compare(node)?;
            }
            let Some(entry) = committed.entry(GroupId::DIRECTORY, self.next_index) else { return Ok(()) };
            self.apply(entry)?;
        }
    }

    /// Checks that a node's directory equals the model, if both have applied the same entries and the node was not compared
    /// at this entry before.
    fn compare(&mut self, node: &NodeView) -> Result<(), String> {
        let Some((applied_index, _)) = node.group(GroupId::DIRECTORY).applied else { return Ok(()) };
        if applied_index + 1 != self.next_index {
            return Ok(());
        }
        let checked_before = self.last_checked.insert(node.machine.boot(), applied_index);
        if checked_before == Some(applied_index) {
            return Ok(());
        }

        let compares_all = applied_index.is_multiple_of(FULL_COMPARE_EVERY);
        let blocks = if compares_all { &self.all_blocks } else { &self.changed_blocks };
        for block in blocks {
            let actual = node.cluster.block_replicas(GroupId::DIRECTORY, block);
            let expected = self.expected_replicas(block);
            if actual != expected {
                return Err(format!(
                    "INV-IDEMPOTENT: after entry {applied_index}, {} has the replicas {actual:?} of a block, but the log gives {expected:?}",
                    node.machine.name
                ));
            }
        }
        Ok(())
    }

    /// Returns the replicas of a block in the form of `Cluster::block_replicas`: node, incarnation and tiers.
    fn expected_replicas(&self, block: &Fingerprint) -> Vec<(NodeId, Incarnation, u8)> {
        let mut expected = Vec::new();
        for (node, replicas) in &self.replicas_by_node {
            let is_synced = range_of(block) < replicas.synced_ranges;
            if is_synced && let Some(tiers) = replicas.tiers.get(block) {
                expected.push((*node, Incarnation(replicas.incarnation), *tiers));
            }
        }
        expected
    }

    /// Applies the next committed entry to the model.
    fn apply(&mut self, entry: &EntryView) -> Result<(), String> {
        self.next_index = entry.index + 1;
        self.changed_blocks.clear();

        let Some(bytes) = &entry.command else { return Ok(()) };
        let command = v1::Command::decode(&bytes[..])
            .map_err(|error| format!("a committed command cannot be decoded: {error}"))?;
        match command.body {
            Some(Body::BlockReport(report)) => self.apply_report(&report),
            Some(Body::PurgeReplicas(purge)) => self.apply_purge(&purge),
            Some(Body::ResyncNode(resync)) => self.apply_resync(&resync),
            _ => {}
        }
        Ok(())
    }

    /// Applies a report to the model if it is a reset, or if it is the next report of a node whose ranges are all in
    /// sync. Ignores all other reports.
    fn apply_report(&mut self, report: &v1::BlockReport) {
        let replicas = self.replicas_by_node.entry(NodeId(report.node_id)).or_default();
        if replicas.is_outdated(report.incarnation, report.sequence) {
            return;
        }
        if report.reset {
            self.changed_blocks.extend(replicas.tiers.keys());
            *replicas = NodeReplicas { synced_ranges: RANGES, ..NodeReplicas::default() };
        } else if !replicas.is_next(report.incarnation, report.sequence) || replicas.synced_ranges != RANGES {
            return;
        }

        replicas.incarnation = report.incarnation;
        replicas.next_sequence = report.sequence + 1;
        for change in decode_changes(report) {
            self.all_blocks.insert(change.block);
            self.changed_blocks.insert(change.block);
            let tiers = replicas.tiers.entry(change.block).or_default();
            if change.added {
                *tiers |= 1 << change.tier;
            } else {
                *tiers &= !(1 << change.tier);
            }
        }
        replicas.tiers.retain(|_, tiers| *tiers != 0);
    }

    /// Applies a resync command to the model: in the ranges that the command covers, drops the replicas whose digests differ
    /// from those of the node, and marks the ranges as in sync. Ignores a command that neither starts a resync nor continues
    /// one where the previous command ended.
    fn apply_resync(&mut self, resync: &v1::ResyncNode) {
        let replicas = self.replicas_by_node.entry(NodeId(resync.node_id)).or_default();
        if replicas.is_outdated(resync.incarnation, resync.sequence) {
            return;
        }
        let first_range = resync.first_range as usize;
        let begins = first_range == 0;
        let continues =
            replicas.is_next(resync.incarnation, resync.sequence) && first_range == replicas.synced_ranges;
        if !begins && !continues {
            return;
        }

        self.changed_blocks.extend(replicas.tiers.keys());
        let end_range = first_range + resync.ranges as usize;
        for range in first_range..end_range {
            // The model has eight bits for tiers.
            for tier in 0..u8::BITS as u8 {
                replicas.drop_differing_parts(resync, range, tier);
            }
        }
        replicas.tiers.retain(|_, tiers| *tiers != 0);

        replicas.incarnation = resync.incarnation;
        replicas.next_sequence = resync.sequence + 1;
        replicas.synced_ranges = end_range;
    }

    /// Applies a purge to the model: hides all replicas of the node, and refuses further reports of the purged incarnation.
    /// As in the directory, one command drops only the replicas of the first [`PURGE_RANGES`] ranges that have any.
    fn apply_purge(&mut self, purge: &v1::PurgeReplicas) {
        let node = NodeId(purge.node_id);
        let Some(replicas) = self.replicas_by_node.get_mut(&node) else { return };
        let next_incarnation = purge.incarnation + 1;
        // A purge that comes after a report of a later incarnation changes nothing.
        if replicas.incarnation > next_incarnation {
            return;
        }
        if replicas.incarnation == next_incarnation && replicas.next_sequence != 0 {
            return;
        }

        self.changed_blocks.extend(replicas.tiers.keys());
        replicas.incarnation = next_incarnation;
        replicas.next_sequence = 0;
        replicas.synced_ranges = 0;

        let occupied_ranges: BTreeSet<usize> = replicas.tiers.keys().map(range_of).collect();
        let dropped_ranges: BTreeSet<usize> = occupied_ranges.into_iter().take(PURGE_RANGES).collect();
        replicas.tiers.retain(|block, _| !dropped_ranges.contains(&range_of(block)));
        if purge.forget_node && replicas.tiers.is_empty() {
            self.replicas_by_node.remove(&node);
        }
    }
}

impl NodeReplicas {
    /// Whether a report or resync command comes from an earlier incarnation, or has a sequence number that the current
    /// incarnation has passed already.
    fn is_outdated(&self, incarnation: u64, sequence: u64) -> bool {
        incarnation < self.incarnation || (incarnation == self.incarnation && sequence < self.next_sequence)
    }

    /// Whether a command directly follows an applied command of the same incarnation.
    fn is_next(&self, incarnation: u64, sequence: u64) -> bool {
        incarnation == self.incarnation && self.next_sequence != 0 && sequence == self.next_sequence
    }

    /// Compares the digests of one range and tier with those in `resync`, and removes the tier from the blocks in each part
    /// whose digest differs. If the digest of the whole range is equal, the parts are not compared.
    fn drop_differing_parts(&mut self, resync: &v1::ResyncNode, range: usize, tier: u8) {
        let parts = resync.parts as usize;
        let reported_digests = (0..parts).map(|part| reported_digest(resync, tier, range, part));
        let reported_range_digest = reported_digests.fold(0, u64::wrapping_add);
        if self.digest_sum(tier, |block| range_of(block) == range) == reported_range_digest {
            return;
        }

        for part in 0..parts {
            let is_in_part = |block: &Fingerprint| range_of(block) == range && part_of(block, parts) == part;
            if self.digest_sum(tier, is_in_part) == reported_digest(resync, tier, range, part) {
                continue;
            }
            for (block, tiers) in &mut self.tiers {
                if is_in_part(block) {
                    *tiers &= !(1 << tier);
                }
            }
        }
    }

    /// Returns the sum of the digests of the chosen blocks on a tier.
    fn digest_sum(&self, tier: u8, is_chosen: impl Fn(&Fingerprint) -> bool) -> u64 {
        let mut sum = 0_u64;
        for (block, tiers) in &self.tiers {
            let is_on_tier = tiers & (1 << tier) != 0;
            if is_on_tier && is_chosen(block) {
                sum = sum.wrapping_add(digest(block));
            }
        }
        sum
    }
}

/// Returns the digest that `resync` reports for one part of a range on a tier. Returns 0, the digest of no blocks, if the
/// command omits the tier.
fn reported_digest(resync: &v1::ResyncNode, tier: u8, range: usize, part: usize) -> u64 {
    let Some(reported) = resync.tiers.iter().find(|reported| reported.tier == i32::from(tier)) else {
        return 0;
    };
    // Each digest has eight bytes. They are ordered by range, and within a range by part.
    let (digests, _) = reported.digests.as_chunks::<8>();
    let earlier_ranges = range - resync.first_range as usize;
    u64::from_le_bytes(digests[earlier_ranges * resync.parts as usize + part])
}

/// Returns the hash that determines the range, the part and the digest of a block.
fn hash(block: &Fingerprint) -> u64 {
    block.words[1] ^ u64::from(block.namespace.0).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Returns a block's range, which is selected by the first byte of its hash.
fn range_of(block: &Fingerprint) -> usize {
    let [first_byte, ..] = hash(block).to_be_bytes();
    usize::from(first_byte)
}

/// Returns a block's part within its range, which is selected by the leading bits in its hash's second byte.
fn part_of(block: &Fingerprint, parts: usize) -> usize {
    let [_, second_byte, ..] = hash(block).to_be_bytes();
    usize::from(second_byte) * parts / RANGES
}

/// Returns what a block adds to the digest of its part.
fn digest(block: &Fingerprint) -> u64 {
    let mixed = hash(block).rotate_left(32).wrapping_mul(0xd6e8_feb8_6659_fd93);
    let mixed = (mixed ^ (mixed >> 29)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed ^ (mixed >> 32)
}

/// Returns the changes that a report contains, in order. The report packs them into runs: a header of [`RUN_HEADER_BYTES`],
/// followed by the fingerprints of the blocks to which the header applies.
fn decode_changes(report: &v1::BlockReport) -> Vec<ReportedChange> {
    let mut changes = Vec::new();
    let mut unread = &report.runs[..];
    while let Some((header, after_header)) = unread.split_first_chunk::<RUN_HEADER_BYTES>() {
        let namespace = NamespaceId(u32::from_le_bytes([header[0], header[1], header[2], header[3]]));
        let tier = header[4];
        let added = header[5] == 1;
        let block_count = u32::from_le_bytes([header[10], header[11], header[12], header[13]]);

        let (run, after_run) = after_header.split_at(block_count as usize * Fingerprint::BYTES);
        let (fingerprints, _) = run.as_chunks::<{ Fingerprint::BYTES }>();
        for bytes in fingerprints {
            changes.push(ReportedChange { block: Fingerprint::from_bytes(namespace, bytes), tier, added });
        }
        unread = after_run;
    }
    changes
}

/// Returns the fingerprints of the blocks that a report adds.
pub(in crate::invariants) fn added_blocks(report: &v1::BlockReport) -> BTreeSet<Fingerprint> {
    decode_changes(report).into_iter().filter(|change| change.added).map(|change| change.block).collect()
}
