//! A simple model of the directory, which every node's directory must equal (INV-IDEMPOTENT, INV-FENCE).
//!
//! The model follows from the committed log: each report is applied once and in order, reports of earlier incarnations
//! are ignored, and a resync keeps the blocks that both the returning node and the directory have.
//!
//! *Source*: `proto/proto/hearth/v1/command.proto`, BlockReport, ResyncNode and PurgeReplicas.

use std::collections::{BTreeMap, BTreeSet};

use hearth_proto::limits::PURGE_RANGES;
use hearth_proto::v1::command::Body;
use hearth_proto::{Fingerprint, GroupId, Incarnation, NamespaceId, NodeId, v1};
use prost::Message;

use crate::invariants::NodeView;
use crate::invariants::raft::CommittedLog;

/// Bytes before the fingerprints of a run: namespace, tier, added, length, number.
const RUN_BYTES: usize = 14;
/// Ranges of hashes, and the largest number of parts of a range.
const RANGES: usize = 256;
/// Every n-th entry compares the whole directory, the others only the blocks that they changed.
const FULL_COMPARE_EVERY: u64 = 16;

/// The blocks of one node according to its reports.
#[derive(Clone, Debug, Default)]
struct NodeReplicas {
    incarnation: u64,
    next: u64,
    /// The number of ranges that are in sync. Replicas in later ranges are not returned.
    synced_ranges: usize,
    /// One bit for each tier, by its number in the protocol.
    tiers: BTreeMap<Fingerprint, u8>,
}

/// The model, and the next entry that it applies.
#[derive(Default)]
pub(in crate::invariants) struct ReportsAppliedOnce {
    replicas_by_node: BTreeMap<NodeId, NodeReplicas>,
    names: BTreeSet<Fingerprint>,
    /// The blocks that the last entry may have changed.
    changed: BTreeSet<Fingerprint>,
    next_index: u64,
    checked: BTreeMap<(usize, u8), u64>,
}

impl ReportsAppliedOnce {
    pub(in crate::invariants) fn check(
        &mut self,
        nodes: &[NodeView],
        committed: &CommittedLog,
    ) -> Result<(), String> {
        loop {
            for node in nodes {
                self.compare(node)?;
            }
            let Some(entry) = committed.entries_from(GroupId::DIRECTORY, self.next_index).next() else {
                return Ok(());
            };
            self.next_index = entry.index + 1;
            self.changed.clear();
            if let Some(bytes) = &entry.command {
                let command = v1::Command::decode(&bytes[..])
                    .map_err(|error| format!("a committed command cannot be decoded: {error}"))?;
                match command.body {
                    Some(Body::BlockReport(report)) => self.report(&report),
                    Some(Body::PurgeReplicas(purge)) => self.purge(&purge),
                    Some(Body::ResyncNode(resync)) => self.resync(&resync),
                    _ => {}
                }
            }
        }
    }

    /// Compares a node's directory with the model if both have applied the same entries.
    fn compare(&mut self, node: &NodeView) -> Result<(), String> {
        let Some((applied, _)) = node.group(GroupId::DIRECTORY).applied else { return Ok(()) };
        let boot = (node.machine.index, node.machine.boot_number());
        if applied + 1 != self.next_index || self.checked.insert(boot, applied) == Some(applied) {
            return Ok(());
        }
        let names = if applied.is_multiple_of(FULL_COMPARE_EVERY) { &self.names } else { &self.changed };
        for name in names {
            let found = node.cluster.block_replicas(GroupId::DIRECTORY, name);
            let of = |(of, replicas): (&NodeId, &NodeReplicas)| {
                let counts = range_of(name) < replicas.synced_ranges;
                Some((*of, Incarnation(replicas.incarnation), *replicas.tiers.get(name).filter(|_| counts)?))
            };
            let expected: Vec<_> = self.replicas_by_node.iter().filter_map(of).collect();
            if found != expected {
                return Err(format!(
                    "INV-IDEMPOTENT: after entry {applied}, {} has the replicas {found:?} of a block, but the log gives {expected:?}",
                    node.machine.name
                ));
            }
        }
        Ok(())
    }

    fn report(&mut self, report: &v1::BlockReport) {
        let replicas = self.replicas_by_node.entry(NodeId(report.node_id)).or_default();
        let new = report.incarnation > replicas.incarnation || replicas.next == 0;
        let stale = report.incarnation < replicas.incarnation;
        if stale || (!new && report.sequence < replicas.next) {
            return;
        }
        if report.reset {
            self.changed.extend(replicas.tiers.keys());
            *replicas = NodeReplicas { synced_ranges: RANGES, ..NodeReplicas::default() };
        } else if new || replicas.synced_ranges != RANGES || report.sequence != replicas.next {
            return;
        }
        replicas.incarnation = report.incarnation;
        replicas.next = report.sequence + 1;
        for (name, tier, added) in changes(report) {
            self.names.insert(name);
            self.changed.insert(name);
            let tiers = replicas.tiers.entry(name).or_default();
            *tiers = if added { *tiers | 1 << tier } else { *tiers & !(1 << tier) };
        }
        replicas.tiers.retain(|_, tiers| *tiers != 0);
    }

    fn resync(&mut self, resync: &v1::ResyncNode) {
        let replicas = self.replicas_by_node.entry(NodeId(resync.node_id)).or_default();
        let new = resync.incarnation > replicas.incarnation || replicas.next == 0;
        if resync.incarnation < replicas.incarnation || (!new && resync.sequence < replicas.next) {
            return;
        }
        let (first, parts) = (resync.first_range as usize, resync.parts as usize);
        if first > 0 && (new || resync.sequence > replicas.next || first != replicas.synced_ranges) {
            return;
        }
        let end = first + resync.ranges as usize;
        self.changed.extend(replicas.tiers.keys());
        let reported = |tier: u8, range: usize, part: usize| {
            let of_tier = resync.tiers.iter().find(|of| of.tier == i32::from(tier));
            let words = of_tier.map(|of| of.digests.as_chunks::<8>().0);
            words.map_or(0, |words| u64::from_le_bytes(words[(range - first) * parts + part]))
        };
        for range in first..end {
            let differs = |tier: u8| {
                let sum = (0..parts).fold(0_u64, |sum, part| sum.wrapping_add(reported(tier, range, part)));
                replicas.sum(tier, |name| range_of(name) == range) != sum
            };
            let tiers: Vec<u8> = (0..u8::BITS as u8).filter(|tier| differs(*tier)).collect();
            for part in 0..parts {
                let is_in_part = |name: &Fingerprint| range_of(name) == range && part_of(name, parts) == part;
                for tier in &tiers {
                    if replicas.sum(*tier, is_in_part) != reported(*tier, range, part) {
                        replicas.tiers.iter_mut().filter(|(name, _)| is_in_part(name)).for_each(
                            |(_, held)| {
                                *held &= !(1 << tier);
                            },
                        );
                    }
                }
            }
        }
        replicas.tiers.retain(|_, tiers| *tiers != 0);
        (replicas.incarnation, replicas.next, replicas.synced_ranges) =
            (resync.incarnation, resync.sequence + 1, end);
    }

    fn purge(&mut self, purge: &v1::PurgeReplicas) {
        let Some(replicas) = self.replicas_by_node.get_mut(&NodeId(purge.node_id)) else { return };
        let fence = purge.incarnation + 1;
        if replicas.incarnation > fence || (replicas.incarnation == fence && replicas.next != 0) {
            return;
        }
        self.changed.extend(replicas.tiers.keys());
        (replicas.incarnation, replicas.next, replicas.synced_ranges) = (fence, 0, 0);
        let ranges: BTreeSet<usize> = replicas.tiers.keys().map(range_of).collect();
        let dropped: BTreeSet<usize> = ranges.into_iter().take(PURGE_RANGES).collect();
        replicas.tiers.retain(|name, _| !dropped.contains(&range_of(name)));
        if purge.forget_node && replicas.tiers.is_empty() {
            self.replicas_by_node.remove(&NodeId(purge.node_id));
        }
    }
}

impl NodeReplicas {
    /// Returns the sum of the digests of the chosen blocks on a tier.
    fn sum(&self, tier: u8, is_chosen: impl Fn(&Fingerprint) -> bool) -> u64 {
        let held = self.tiers.iter().filter(|(name, tiers)| *tiers & 1 << tier != 0 && is_chosen(name));
        held.fold(0, |sum, (name, _)| sum.wrapping_add(digest(name)))
    }
}

fn hash(name: &Fingerprint) -> u64 {
    name.words[1] ^ u64::from(name.namespace.0).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn range_of(name: &Fingerprint) -> usize {
    (hash(name) >> 56) as usize
}

fn part_of(name: &Fingerprint, parts: usize) -> usize {
    (hash(name) >> 48) as usize % RANGES * parts / RANGES
}

fn digest(name: &Fingerprint) -> u64 {
    let mixed = hash(name).rotate_left(32).wrapping_mul(0xd6e8_feb8_6659_fd93);
    let mixed = (mixed ^ (mixed >> 29)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed ^ (mixed >> 32)
}

/// Returns the changes in a report: the block, the number of its tier, and whether the block was added.
fn changes(report: &v1::BlockReport) -> Vec<(Fingerprint, u8, bool)> {
    let mut changes = Vec::new();
    let mut rest = &report.runs[..];
    while let Some((head, behind)) = rest.split_first_chunk::<RUN_BYTES>() {
        let namespace = NamespaceId(u32::from_le_bytes([head[0], head[1], head[2], head[3]]));
        let count = u32::from_le_bytes([head[10], head[11], head[12], head[13]]);
        let (run, behind) = behind.split_at(count as usize * Fingerprint::BYTES);
        let (run, _) = run.as_chunks::<{ Fingerprint::BYTES }>();
        let named = run.iter().map(|name| Fingerprint::from_bytes(namespace, name));
        changes.extend(named.map(|name| (name, head[4], head[5] == 1)));
        rest = behind;
    }
    changes
}

/// Returns the fingerprints of the blocks that a report adds.
pub(in crate::invariants) fn added_blocks(report: &v1::BlockReport) -> BTreeSet<Fingerprint> {
    changes(report).into_iter().filter(|(.., added)| *added).map(|(name, ..)| name).collect()
}
