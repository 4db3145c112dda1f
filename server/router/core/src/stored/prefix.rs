//! A prompt's stored prefix, and the nodes and tiers that hold its segments.

use std::collections::BTreeMap;

use hearth_proto::{NodeId, Tier};

use crate::placement::Origin;

/// The leading prompt tokens that can be loaded from the nodes.
///
/// Each segment is stored on the local node of the engine that computed it. A session's system prompt is therefore often on
/// one node and the rest on another, and the load cost depends on every segment.
#[derive(Clone, Debug)]
pub struct StoredPrefix {
    tokens: u32,
    segment_tokens: u32,
    /// For each segment, whether it is on the disks of some node and in no memory.
    is_only_on_disk: Vec<bool>,
    /// For each position, the number of such segments before it.
    only_on_disk_before: Vec<u32>,
    /// The positions of the segments that are only in remote storage, in ascending order.
    only_remote: Vec<u32>,
    /// The segments of each node, in ascending order.
    nodes: BTreeMap<NodeId, Vec<HeldSegment>>,
}

#[derive(Clone, Copy, Debug)]
struct HeldSegment {
    position: u32,
    is_in_memory: bool,
}

/// The tokens of a stored prefix that a node or the cluster has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeldTokens {
    /// In memory, from the start of the prompt without a gap.
    pub memory_prefix: u32,
    /// In any tier, from the start of the prompt without a gap.
    pub prefix: u32,
    /// In any tier, at any position.
    pub total: u32,
}

/// The blocks that one worker would load from nodes, by their source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreSources {
    /// The node on the worker's host, if it is known.
    pub node: Option<NodeId>,
    /// Blocks in the memory of that node.
    pub own_memory_blocks: u32,
    /// Blocks on its disks.
    pub own_disk_blocks: u32,
    /// Blocks that the local node is missing, and that another node has in memory.
    pub other_memory_blocks: u32,
    /// Further blocks that are on the disks of other nodes.
    pub other_disk_blocks: u32,
    /// The remaining blocks, which are in remote storage.
    pub remote_blocks: u32,
}

impl StoredPrefix {
    /// Creates the prefix for a prompt whose first `tokens` tokens can be loaded. `segments` yields, each replica's node and
    /// tier for every segment in the prompt. Segments beyond the prefix are ignored. A snapshot stands for the segment in
    /// which the prefix ends.
    pub fn new<R: IntoIterator<Item = (NodeId, Tier)>>(
        tokens: u32,
        segment_tokens: u32,
        segments: impl IntoIterator<Item = R>,
    ) -> Self {
        let mut prefix = Self {
            tokens,
            segment_tokens,
            is_only_on_disk: Vec::new(),
            only_on_disk_before: vec![0],
            only_remote: Vec::new(),
            nodes: BTreeMap::new(),
        };
        let mut only_on_disk_count = 0;
        for (position, replicas) in (0..tokens.div_ceil(segment_tokens)).zip(segments) {
            let mut has_disk_replica = false;
            let mut has_memory_replica = false;
            let mut are_all_remote = true;
            for (node, tier) in replicas {
                let is_in_memory = matches!(tier, Tier::Gpu | Tier::Host);
                has_memory_replica |= is_in_memory;
                has_disk_replica |= !is_in_memory;
                are_all_remote &= tier == Tier::Remote;
                prefix.add_replica(node, HeldSegment { position, is_in_memory });
            }

            let is_only_on_disk = has_disk_replica && !has_memory_replica;
            if is_only_on_disk {
                only_on_disk_count += 1;
            }
            if is_only_on_disk && are_all_remote {
                prefix.only_remote.push(position);
            }
            prefix.is_only_on_disk.push(is_only_on_disk);
            prefix.only_on_disk_before.push(only_on_disk_count);
        }
        prefix
    }

    /// Records a replica. Segments are added in ascending order, and replicas of one segment on one node are merged.
    fn add_replica(&mut self, node: NodeId, segment: HeldSegment) {
        let held = self.nodes.entry(node).or_default();
        match held.last_mut() {
            Some(last) if last.position == segment.position => last.is_in_memory |= segment.is_in_memory,
            _ => held.push(segment),
        }
    }

    /// Returns the prefix length in tokens.
    pub fn tokens(&self) -> u32 {
        self.tokens
    }

    /// Returns the number of tokens in a segment.
    pub fn segment_tokens(&self) -> u32 {
        self.segment_tokens
    }

    /// Returns how many prefix tokens the cluster holds across all nodes. The in-memory prefix ends at the first segment that
    /// is only on disk.
    pub fn in_cluster(&self) -> HeldTokens {
        let first_on_disk = self.is_only_on_disk.iter().position(|is_only_on_disk| *is_only_on_disk);
        let memory_prefix = match first_on_disk {
            Some(position) => position as u32 * self.segment_tokens,
            None => self.tokens,
        };
        HeldTokens { memory_prefix, prefix: self.tokens, total: self.tokens }
    }

    /// Returns the nodes that have a segment, ordered by id.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.keys().copied()
    }

    /// Returns how many prefix tokens one node holds.
    pub fn on_node(&self, node: NodeId) -> HeldTokens {
        let held = self.segments_of(node);
        let gapless =
            held.iter().zip(0..).take_while(|(segment, position)| segment.position == *position).count();
        let in_memory = held[..gapless].iter().take_while(|segment| segment.is_in_memory).count();
        HeldTokens {
            memory_prefix: self.tokens_in(&held[..in_memory]),
            prefix: self.tokens_in(&held[..gapless]),
            total: self.tokens_in(held),
        }
    }

    /// Returns the number of segments that a node has, at any position. Unlike [`Self::on_node`], it visits none of them.
    pub fn segment_count_on(&self, node: NodeId) -> usize {
        self.segments_of(node).len()
    }

    fn tokens_in(&self, segments: &[HeldSegment]) -> u32 {
        let starts = segments.iter().map(|segment| segment.position * self.segment_tokens);
        starts.map(|start| self.segment_tokens.min(self.tokens - start)).sum()
    }

    /// Returns how many prefix blocks a worker would load from each source: memory or disk on `node`, which is the worker's
    /// local node, or memory or disk on other nodes. The worker already has the blocks before `first_block`, and each block
    /// has `block_tokens` tokens.
    pub fn sources(&self, node: Option<NodeId>, first_block: u32, block_tokens: u32) -> StoreSources {
        let mut sources = StoreSources { node, ..StoreSources::default() };
        let blocks = (self.tokens / block_tokens).saturating_sub(first_block);
        if blocks == 0 {
            return sources;
        }

        // Count the segments of each source.
        let end = self.is_only_on_disk.len();
        let first = end.min((first_block * block_tokens / self.segment_tokens) as usize);
        let mut other_disk = self.only_on_disk_before[end] - self.only_on_disk_before[first];
        let mut own_memory = 0;
        let mut own_disk = 0;
        let own_segments = match node {
            Some(node) => self.segments_of(node),
            None => &[],
        };
        for segment in own_segments.iter().filter(|segment| segment.position as usize >= first) {
            if segment.is_in_memory {
                own_memory += 1;
            } else {
                own_disk += 1;
            }
            if self.is_only_on_disk[segment.position as usize] {
                // The worker loads this segment from its local node, so it does not count toward other nodes' disks.
                other_disk -= 1;
            }
        }

        // Convert the segment counts to blocks. The first segment may be needed only in part, and the last one may be
        // incomplete, so each source gets a proportional share of `blocks`. The shares are computed from running totals, so
        // that rounding errors do not add up.
        let segments = (end - first).max(1);
        sources.own_memory_blocks = share(blocks, own_memory, segments);
        sources.own_disk_blocks = share(blocks, own_memory + own_disk, segments) - sources.own_memory_blocks;
        sources.other_disk_blocks =
            share(blocks, own_memory + own_disk + other_disk, segments) - sources.own_blocks();
        let remote = self.only_remote.len()
            - self.only_remote.partition_point(|position| (*position as usize) < first);
        sources.remote_blocks = share(blocks, remote as u32, segments).min(sources.other_disk_blocks);
        sources.other_disk_blocks -= sources.remote_blocks;
        sources.other_memory_blocks = blocks - sources.blocks();
        sources
    }

    fn segments_of(&self, node: NodeId) -> &[HeldSegment] {
        self.nodes.get(&node).map_or(&[], Vec::as_slice)
    }
}

impl StoreSources {
    /// Returns the number of blocks from all sources.
    pub fn blocks(&self) -> u32 {
        self.own_memory_blocks
            + self.own_disk_blocks
            + self.other_memory_blocks
            + self.other_disk_blocks
            + self.remote_blocks
    }

    /// Returns the number of blocks on the worker's local node.
    pub fn own_blocks(&self) -> u32 {
        self.own_memory_blocks + self.own_disk_blocks
    }

    /// Returns the origin, tier and block count for each non-empty source, starting with the one that is usually slowest.
    pub(crate) fn slowest_first(&self) -> impl Iterator<Item = (Origin, Tier, u32)> {
        let all = [
            (Origin::Cluster, Tier::Remote, self.remote_blocks),
            (Origin::Cluster, Tier::Nvme, self.other_disk_blocks),
            (Origin::Cluster, Tier::Host, self.other_memory_blocks),
            (Origin::LocalNode, Tier::Nvme, self.own_disk_blocks),
            (Origin::LocalNode, Tier::Host, self.own_memory_blocks),
        ];
        all.into_iter().filter(|(.., blocks)| *blocks > 0)
    }
}

/// Returns the part of `blocks` that corresponds to `segments` of `all_segments`, rounded down.
fn share(blocks: u32, segments: u32, all_segments: usize) -> u32 {
    (u64::from(blocks) * u64::from(segments) / all_segments as u64) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    /// Five segments of four blocks of 16 tokens: a system prompt on node A, and the session on node B.
    fn session() -> StoredPrefix {
        let segments = [
            vec![(A, Tier::Host), (A, Tier::Nvme)],
            vec![(B, Tier::Nvme)],
            vec![(A, Tier::Host), (B, Tier::Nvme)],
            vec![(B, Tier::Nvme), (B, Tier::Host)],
            vec![(B, Tier::Host)],
            vec![],
        ];
        StoredPrefix::new(5 * 64, 64, segments)
    }

    fn counts(sources: StoreSources) -> [u32; 4] {
        [
            sources.own_memory_blocks,
            sources.own_disk_blocks,
            sources.other_memory_blocks,
            sources.other_disk_blocks,
        ]
    }

    #[test]
    fn a_node_without_the_first_segment_is_still_the_source_of_its_own() {
        assert_eq!(counts(session().sources(Some(B), 0, 16)), [8, 8, 4, 0]);
        assert_eq!(counts(session().sources(Some(A), 0, 16)), [8, 0, 8, 4]);
        assert_eq!(counts(session().sources(None, 0, 16)), [0, 0, 16, 4]);
        assert_eq!(session().on_node(B), HeldTokens { memory_prefix: 0, prefix: 0, total: 256 });
        assert_eq!(session().on_node(A), HeldTokens { memory_prefix: 64, prefix: 64, total: 128 });
        assert_eq!(session().in_cluster(), HeldTokens { memory_prefix: 64, prefix: 320, total: 320 });
    }

    #[test]
    fn the_sources_have_exactly_the_blocks_that_the_worker_lacks() {
        assert_eq!(counts(session().sources(Some(B), 13, 16)), [7, 0, 0, 0]);
        for first_block in 0..30 {
            for node in [Some(A), Some(B), None] {
                assert_eq!(
                    session().sources(node, first_block, 16).blocks(),
                    20_u32.saturating_sub(first_block)
                );
            }
        }
        let only_a_snapshot = StoredPrefix::new(48, 64, [[(A, Tier::Host)]]);
        assert_eq!(counts(only_a_snapshot.sources(Some(A), 0, 16)), [3, 0, 0, 0]);
        assert_eq!(only_a_snapshot.on_node(A), HeldTokens { memory_prefix: 48, prefix: 48, total: 48 });
    }

    #[test]
    fn remote_storage_is_the_source_only_of_the_segments_that_no_other_tier_has() {
        let segments =
            [vec![(B, Tier::Remote)], vec![(A, Tier::Nvme), (B, Tier::Remote)], vec![(B, Tier::Remote)]];
        let sources: Vec<_> =
            StoredPrefix::new(96, 32, segments).sources(None, 2, 16).slowest_first().collect();
        assert_eq!(sources, [(Origin::Cluster, Tier::Remote, 2), (Origin::Cluster, Tier::Nvme, 2)]);
    }
}
