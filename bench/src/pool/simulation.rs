//! A pool of nodes without bytes or a network. The eviction policy and the decisions of the pool are the code of the nodes.
//! Moves take no time, and reports have their real interval.

use std::time::Duration;

use hearth_pool::{PoolCoordinator, PoolMember, REPORT_INTERVAL, TierSpace, accept_blocks};
use hearth_proto::{NamespaceId, Retention, v1};
use hearth_store::model::TierModel;

use super::{ClusterShape, ReplayResult};
use crate::policy::trace::BlockTrace;

/// The size with which a block counts.
const BLOCK_BYTES: u64 = 1 << 20;

struct SimulatedNode {
    tier: TierModel,
    capacity: usize,
    member: PoolMember,
}

struct SimulatedPool<'a> {
    trace: &'a BlockTrace,
    nodes: Vec<SimulatedNode>,
    coordinator: PoolCoordinator,
    /// The node that received each block last.
    locations: Vec<usize>,
    now: Duration,
    result: ReplayResult,
}

/// Replays a trace on nodes that hold `capacity` blocks together. Without `is_pooled`, each node keeps its own puts.
pub(super) fn replay(
    trace: &BlockTrace,
    shape: &ClusterShape,
    capacity: usize,
    is_pooled: bool,
) -> ReplayResult {
    let node = |capacity: usize| SimulatedNode {
        tier: TierModel::new(u32::try_from(capacity).expect("a trace has fewer than 2^32 blocks")),
        capacity,
        member: PoolMember::new(String::new()),
    };
    let mut pool = SimulatedPool {
        trace,
        nodes: shape.divide(capacity).map(node).collect(),
        coordinator: PoolCoordinator::default(),
        locations: vec![0; trace.parents.len()],
        now: Duration::ZERO,
        result: ReplayResult::default(),
    };
    let (mut chain, mut report_at) = (Vec::new(), Duration::ZERO);
    for request in &trace.requests {
        pool.now = Duration::from_micros(request.at_us);
        if is_pooled && pool.now >= report_at {
            pool.report();
            report_at = pool.now + REPORT_INTERVAL;
        }
        trace.chain_into(request, &mut chain);
        let home = shape.home_of(request.session);
        pool.serve(home, &chain);
        while pool.move_piece(home) {}
    }
    pool.result
}

impl SimulatedPool<'_> {
    fn now_us(&self) -> u64 {
        self.now.as_micros() as u64
    }

    fn holds(&self, block: u32) -> bool {
        self.nodes[self.locations[block as usize]].tier.contains(block)
    }

    /// Reads the stored blocks of a chain, and puts the others.
    fn serve(&mut self, home: usize, chain: &[u32]) {
        let (now, now_us) = (self.now, self.now_us());
        self.result.requested_blocks += chain.len() as u64;
        self.result.hit_blocks += chain.iter().take_while(|block| self.holds(**block)).count() as u64;
        let new_blocks = chain.iter().filter(|block| !self.holds(**block)).count() as u64;
        let node = &mut self.nodes[home];
        let lowest = node.coldest(1, now_us).first().map_or_else(Default::default, |(_, rank)| *rank);
        let overflow = node.member.overflow(
            (NamespaceId::DEFAULT, new_blocks * BLOCK_BYTES),
            node.space(),
            &lowest,
            now,
        );
        let elsewhere: Vec<usize> = overflow
            .iter()
            .flat_map(|part| std::iter::repeat_n(part.node_id as usize, (part.bytes / BLOCK_BYTES) as usize))
            .collect();
        self.result.moved_blocks += elsewhere.len() as u64;
        let mut targets = std::iter::repeat_n(home, new_blocks as usize - elsewhere.len()).chain(elsewhere);
        for &block in chain {
            if self.holds(block) {
                self.nodes[self.locations[block as usize]].tier.used(block, now_us);
                continue;
            }
            let target = targets.next().unwrap_or(home);
            let node = &mut self.nodes[target];
            node.tier.insert(block, self.trace.depths[block as usize], Retention::default(), now_us);
            node.member.record_puts(BLOCK_BYTES, node.space(), now);
            self.locations[block as usize] = target;
            self.result.put_blocks += 1;
        }
    }

    /// Lets each node report. After a pause of the trace the coordinator knows no node, so all report twice.
    fn report(&mut self) {
        let spaces: Vec<v1::NodeSpace> = (0..self.nodes.len()).map(|index| self.node_space(index)).collect();
        for space in spaces.iter().chain(&spaces) {
            let request = v1::ReportSpaceRequest { space: Some(space.clone()), ..Default::default() };
            let targets = self.coordinator.report(request, &[], self.now).targets;
            self.nodes[space.node_id as usize].member.set_targets(targets);
        }
    }

    fn node_space(&mut self, index: usize) -> v1::NodeSpace {
        let (now_us, node) = (self.now_us(), &mut self.nodes[index]);
        node.member.record_puts(0, node.space(), self.now);
        v1::NodeSpace {
            node_id: index as u64,
            capacity_bytes: node.space().capacity_bytes,
            free_bytes: node.member.offered_bytes(node.space(), self.now),
            turnover: node.member.turnover(),
            lowest: node.coldest(1, now_us).first().map(|(_, rank)| *rank),
            ..Default::default()
        }
    }

    /// Moves the coldest blocks of a node if it lacks space. Returns false if there is nothing more to try.
    fn move_piece(&mut self, source: usize) -> bool {
        let (now, now_us, node) = (self.now, self.now_us(), &mut self.nodes[source]);
        let count = (node.member.bytes_to_move(node.space(), now) / BLOCK_BYTES) as usize;
        let Some((_, lowest)) = node.coldest(count.min(1), now_us).pop() else { return false };
        let Some(target) = node.member.target_for(&lowest, |_| true) else { return false };
        let usable = node.member.usable_bytes(target, &lowest).div_ceil(BLOCK_BYTES) as usize;
        let (target, piece) = (target.node_id as usize, node.coldest(count.min(usable), now_us));
        let receiver = &mut self.nodes[target];
        let victims = receiver.coldest(piece.len(), now_us);
        let accepted = accept_blocks(
            piece.iter().map(|(_, rank)| (BLOCK_BYTES, *rank)),
            receiver.member.offered_bytes(receiver.space(), now),
            victims.into_iter().map(|(_, rank)| (BLOCK_BYTES, rank)),
        );
        for &(block, rank) in &piece[..accepted] {
            let depth = self.trace.depths[block as usize];
            self.nodes[target].tier.insert_ranked(block, depth, Retention::default(), Some(rank), now_us);
            self.nodes[source].tier.remove(block);
            self.locations[block as usize] = target;
        }
        self.result.moved_blocks += accepted as u64;
        let answer = (accepted > 0).then(|| self.node_space(target));
        let member = &mut self.nodes[source].member;
        member.record_move(accepted as u64 * BLOCK_BYTES);
        member.update_target(target as u64, answer);
        true
    }
}

impl SimulatedNode {
    fn space(&self) -> TierSpace {
        let free = self.capacity - self.tier.len();
        TierSpace {
            capacity_bytes: self.capacity as u64 * BLOCK_BYTES,
            free_bytes: free as u64 * BLOCK_BYTES,
        }
    }

    fn coldest(&mut self, count: usize, now_us: u64) -> Vec<(u32, v1::BlockRank)> {
        if count == 0 { Vec::new() } else { self.tier.coldest(count, now_us) }
    }
}
