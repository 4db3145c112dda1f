//! One node's pool policy: how much space it keeps free, and where its blocks and puts go when it is low on space.
//!
//! *Invariant*: a node moves no more bytes than were put on it. Blocks therefore cannot move in circles, and a cluster
//! without puts moves nothing. With a cold node, received blocks count too, because the older blocks that they displace end
//! up on the cold node.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use hearth_proto::NamespaceId;
use hearth_proto::v1::{BlockRank, NodeSpace, PutOverflow};

use crate::policy::decaying_sum::{DecayingSum, remaining_weight};
use crate::policy::placement::{PutContext, better_nodes, has_free_space};
use crate::policy::rank::{EvictionOrder, eviction_order, is_clearly_below, is_outranked};
use crate::policy::reservations::PutReservations;

/// Interval at which each node reports its space to the coordinator. A node's view of its targets is about this old.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which a node without a further report is no longer a target. It spans many reports, so that a few lost
/// ones do not remove the node.
pub(crate) const REPORT_LIFETIME: Duration = REPORT_INTERVAL.saturating_mul(10);
/// The *headroom* is the space that a node keeps free for its local clients' puts. It is at most 1/N of the capacity, where N
/// is this value.
const HEADROOM_DIVISOR: u64 = 32;
/// Maximum headroom: enough for a 128,000-token prompt on a large model.
const HEADROOM_BYTES_MAX: u64 = 64 << 30;
/// During a put burst, the headroom may grow to 1/N of the capacity, where N is this value.
const BURST_HEADROOM_DIVISOR: u64 = 4;
/// Maximum bytes that earlier puts entitle a node to move.
const MOVABLE_BYTES_MAX: u64 = 4 * HEADROOM_BYTES_MAX;
/// Half-life of the recent put total. The headroom never exceeds that total, so a node without writers soon offers all its
/// space.
const PUT_HALF_LIFE: Duration = Duration::from_secs(30);
/// Half-life of the sum that estimates how many bytes are put while one short move is in flight.
const BURST_HALF_LIFE: Duration = Duration::from_millis(350);
/// Half-life of the put total that determines a node's turnover. It covers many sessions, whose bursts even out.
const TURNOVER_HALF_LIFE: Duration = Duration::from_secs(3_600);
/// A node is busier than another if its turnover is higher by this factor.
const BUSIER_FACTOR: f64 = 1.5;
/// The factor applied to a node's block ages unless the node is busier than its target. Ages on equally busy nodes fluctuate
/// around each other, so without this factor a move would soon be followed by a move in the other direction.
const EQUAL_LOAD_AGE_FACTOR: u64 = 5;
/// A put may displace up to 1/N of a target whose next victim is less valuable, where N is this value.
const DISPLACED_DIVISOR: u64 = 4;
/// Number of clients whose concurrent puts fit without a reservation: several per GPU on a host.
const UNANNOUNCED_PUTS: u64 = 32;

/// The space in a node's last tier: its disks, or its memory if it has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TierSpace {
    /// Its size.
    pub capacity_bytes: u64,
    /// What can be put without an eviction.
    pub free_bytes: u64,
}

/// One node's pool state. Times count from the node's startup.
#[derive(Debug)]
pub struct PoolMember {
    zone: String,
    /// Whether the last tier is on drives, which a move would wear a second time.
    has_drives: bool,
    /// The age at which this node evicts, as of its last report.
    eviction_age_ms: u64,
    /// The recent puts, which limit the headroom.
    recent_put_bytes: DecayingSum,
    /// The puts during about one short move.
    burst_bytes: DecayingSum,
    /// The puts of a longer time, including those that have overflowed to other nodes.
    long_term_put_bytes: DecayingSum,
    /// The long-term puts, divided by the capacity.
    turnover: f64,
    /// Bytes that were put and not yet matched by moves.
    movable_bytes: u64,
    /// The nodes that the coordinator has named last, less the space that moves have taken since.
    targets: Vec<NodeSpace>,
    /// When `targets` were last replaced.
    targets_set_at: Duration,
    /// The put bytes assigned to each target since the coordinator's last response. Each namespace has its own count, because
    /// a client announces a put in a lookup and need not send it. One namespace could otherwise use up other namespaces'
    /// targets (INV-TENANT).
    overflow_bytes: BTreeMap<(NamespaceId, u64), u64>,
    reservations: PutReservations,
}

impl PoolMember {
    /// Creates a member in `zone` that does not know any other nodes yet.
    pub fn new(zone: String, has_drives: bool) -> Self {
        Self {
            zone,
            has_drives,
            eviction_age_ms: 0,
            recent_put_bytes: DecayingSum::new(PUT_HALF_LIFE),
            burst_bytes: DecayingSum::new(BURST_HALF_LIFE),
            turnover: 0.0,
            long_term_put_bytes: DecayingSum::new(TURNOVER_HALF_LIFE),
            movable_bytes: 0,
            targets: Vec::new(),
            targets_set_at: Duration::ZERO,
            overflow_bytes: BTreeMap::new(),
            reservations: PutReservations::default(),
        }
    }

    /// This node's zone.
    pub fn zone(&self) -> &str {
        &self.zone
    }

    /// Records `bytes` of new client blocks and new replicas. Blocks that other nodes have moved here do not count. `now` is
    /// the time since this node started.
    pub fn record_puts(&mut self, bytes: u64, space: TierSpace, now: Duration) {
        self.reservations.release(bytes, now);
        self.recent_put_bytes.add(bytes, now);
        self.burst_bytes.add(bytes, now);
        self.long_term_put_bytes.add(bytes, now);

        // A node may move only as many bytes as were put on it, so that blocks cannot move in circles.
        self.movable_bytes = self.movable_bytes.saturating_add(bytes).min(MOVABLE_BYTES_MAX);

        // The long-term sum of a node that has just started covers only its uptime. It is scaled up, because the node
        // would otherwise appear less busy than it is.
        let uptime = now.max(REPORT_INTERVAL);
        let covered_share = 1.0 - remaining_weight(uptime, TURNOVER_HALF_LIFE);
        let extrapolated_put_bytes = self.long_term_put_bytes.value(now) / covered_share;
        self.turnover = extrapolated_put_bytes / space.capacity_bytes.max(1) as f64;
    }

    /// Records that another node moves `bytes` here. If a cold node would take the blocks that they displace, this node
    /// frees space for them as it does for puts.
    pub fn record_arrival(&mut self, bytes: u64, now: Duration) {
        if self.targets.iter().any(|target| target.is_cold && !target.is_write_limited) {
            self.recent_put_bytes.add(bytes, now);
            self.movable_bytes = self.movable_bytes.saturating_add(bytes).min(MOVABLE_BYTES_MAX);
        }
    }

    /// Records that a block of `bytes` is about to be moved to the target `node_id`. The bytes are subtracted from what this
    /// node may still move, and from the target's free space until the coordinator's next response.
    pub fn record_move(&mut self, node_id: u64, bytes: u64) {
        self.movable_bytes = self.movable_bytes.saturating_sub(bytes);
        if let Some(target) = self.targets.iter_mut().find(|target| target.node_id == node_id) {
            target.free_bytes = target.free_bytes.saturating_sub(bytes);
        }
    }

    /// Refunds the `bytes` that [`PoolMember::record_move`] charged for a block that was not sent, so that other blocks may
    /// move in its place.
    pub fn cancel_move(&mut self, bytes: u64) {
        self.movable_bytes += bytes;
    }

    /// The targets that the coordinator last assigned.
    pub fn targets(&self) -> &[NodeSpace] {
        &self.targets
    }

    /// Replaces the targets with those in the coordinator's response. An empty list, which also stands for a missing
    /// response, takes effect only once the previous targets are older than `REPORT_LIFETIME`.
    pub fn set_targets(&mut self, targets: Vec<NodeSpace>, now: Duration) {
        // During an election no coordinator responds, and the new coordinator initially knows no other nodes. Without
        // targets, a full node would evict blocks for each put although the others have space.
        if targets.is_empty() && now.saturating_sub(self.targets_set_at) < REPORT_LIFETIME {
            return;
        }
        self.targets = targets;
        self.targets_set_at = now;
        self.overflow_bytes.clear();
    }

    /// Drops a target that has refused a block or failed, until the coordinator's next response.
    pub fn drop_target(&mut self, node_id: u64) {
        self.targets.retain(|target| target.node_id != node_id);
    }

    /// Returns the free space that other nodes may fill with their blocks. It excludes twice the headroom, which is the space
    /// that this node keeps free for its local clients, so that received blocks do not force this node to move blocks itself.
    pub fn offered_bytes(&self, space: TierSpace, now: Duration) -> u64 {
        space.free_bytes.saturating_sub(2 * self.headroom_bytes(space, now))
    }

    /// Records the idle time of this node's oldest block without a raised priority.
    pub fn set_eviction_age(&mut self, age: Duration) {
        self.eviction_age_ms = age.as_millis() as u64;
    }

    /// Returns the part of this node's report that is derived from its puts and its `space`.
    pub fn describe(&self, space: TierSpace, now: Duration) -> NodeSpace {
        NodeSpace {
            zone: self.zone.clone(),
            capacity_bytes: space.capacity_bytes,
            free_bytes: self.offered_bytes(space, now),
            turnover: self.turnover,
            eviction_age_ms: self.eviction_age_ms,
            ..NodeSpace::default()
        }
    }

    /// Whether this node may move the blocks that it would evict to `target`.
    pub fn moves_victims_to(&self, target: &NodeSpace) -> bool {
        !self.has_drives || target.is_cold
    }

    /// Returns how many payload bytes this node should move to others now, to restore the free space that it keeps for
    /// puts. The result is zero if the node has enough free space or no target.
    pub fn bytes_to_move(&self, space: TierSpace, now: Duration) -> u64 {
        let mut headroom_bytes = self.headroom_bytes(space, now);

        // On a small node, a put burst can fill the usual headroom before a move completes. The headroom grows for the burst
        // if a less busy node has free space, because the additional moves then cause no evictions.
        let has_idle_target =
            self.warm_targets().any(|target| has_free_space(target) && self.is_busier_than(target));
        if has_idle_target && !self.has_drives {
            let burst_bytes = self.burst_bytes.value(now) as u64;
            let burst_headroom_bytes = burst_bytes.min(space.capacity_bytes / BURST_HEADROOM_DIVISOR);
            headroom_bytes = headroom_bytes.max(burst_headroom_bytes);
        }
        if space.free_bytes >= headroom_bytes
            || !self.targets.iter().any(|target| self.moves_victims_to(target))
        {
            return 0;
        }

        // A move frees half as much again as the headroom, so that moves are long and rare.
        let wanted_free_bytes = headroom_bytes * 3 / 2;
        let missing_bytes = wanted_free_bytes - space.free_bytes;
        missing_bytes.min(self.movable_bytes)
    }

    /// Returns the best target that can take a block with this eviction rank, among those for which `is_allowed` is true.
    pub fn target_for(
        &self,
        rank: &BlockRank,
        is_allowed: impl Fn(&NodeSpace) -> bool,
    ) -> Option<&NodeSpace> {
        let usable =
            self.targets.iter().filter(|target| self.usable_bytes(target, rank) > 0 && is_allowed(target));
        usable.min_by_key(|target| target_order(target, &self.zone))
    }

    /// Reserves space for a put of `payload_bytes` that a client has announced, so that concurrent puts do not count on the
    /// same free space.
    pub fn reserve(&mut self, namespace: NamespaceId, payload_bytes: u64, now: Duration) {
        self.reservations.add(namespace, payload_bytes, now);
    }

    /// Returns how many bytes one client may put on this node without announcing them. `lowest` is the eviction rank of this
    /// node's next victim.
    pub fn unannounced_put_bytes(
        &self,
        namespace: NamespaceId,
        space: TierSpace,
        lowest: &BlockRank,
        now: Duration,
    ) -> u64 {
        if !self.has_drives {
            return self.put_space_bytes(namespace, space, lowest, now) / UNANNOUNCED_PUTS;
        }
        let local = self.describe(self.unreserved(namespace, space), now);
        if has_free_space(&local) {
            return local.free_bytes / UNANNOUNCED_PUTS;
        }
        // Any target may hold the chain for the client's next put.
        let may_leave = self.warm_targets().any(|target| {
            let context = PutContext { request: None, chain_node_id: Some(target.node_id) };
            !better_nodes(&local, std::iter::once(target), context).is_empty()
        });
        if may_leave { 0 } else { u64::MAX }
    }

    /// Chooses the node for a whole put of `put_bytes` on a node with drives. Returns that node with the bytes, followed by
    /// other suitable nodes with zero bytes as fallbacks. Returns an empty list if the put stays local.
    pub fn place_put(
        &mut self,
        namespace: NamespaceId,
        put_bytes: u64,
        space: TierSpace,
        context: PutContext,
        now: Duration,
    ) -> Vec<PutOverflow> {
        let targets = self.unassigned_targets(namespace);
        let mut space_after_put = self.unreserved(namespace, space);
        space_after_put.free_bytes = space_after_put.free_bytes.saturating_sub(put_bytes);
        let better = better_nodes(&self.describe(space_after_put, now), targets.iter(), context);
        let mut parts: Vec<_> =
            better.iter().map(|node| PutOverflow { node_id: node.node_id, bytes: 0 }).collect();
        if let Some(best) = parts.first_mut() {
            best.bytes = put_bytes;
            self.record_overflow(namespace, best.node_id, put_bytes, now);
        }
        parts
    }

    /// Returns how many put bytes this node takes itself, before the rest overflows to other nodes. `lowest` is the eviction
    /// rank of this node's next victim.
    fn put_space_bytes(
        &self,
        namespace: NamespaceId,
        space: TierSpace,
        lowest: &BlockRank,
        now: Duration,
    ) -> u64 {
        let has_usable_target = self.warm_targets().any(|target| self.usable_bytes(target, lowest) > 0);
        if !has_usable_target {
            // No target has free space or less valuable blocks, so this node takes the whole put and evicts for it.
            return u64::MAX;
        }
        // A quarter of the headroom stays free for puts without a reservation, and for record padding.
        self.unreserved(namespace, space).free_bytes.saturating_sub(self.headroom_bytes(space, now) / 4)
    }

    /// Returns the space that a further put of `namespace` can count on, beside the puts that were announced.
    fn unreserved(&self, namespace: NamespaceId, space: TierSpace) -> TierSpace {
        let reserved_bytes =
            self.reservations.bytes_for(namespace, space.capacity_bytes / BURST_HEADROOM_DIVISOR);
        TierSpace { free_bytes: space.free_bytes.saturating_sub(reserved_bytes), ..space }
    }

    /// For a put of `put_bytes`, divides the part that would cause local evictions among other nodes. Returns these nodes
    /// with their bytes, best first, or an empty list if this node takes the whole put. Nodes that are not needed follow with
    /// zero bytes, in case another one fails.
    ///
    /// `lowest` is the eviction rank of this node's next victim. The assigned bytes count against each node's free space
    /// until the coordinator's next response.
    pub fn overflow(
        &mut self,
        namespace: NamespaceId,
        put_bytes: u64,
        space: TierSpace,
        lowest: &BlockRank,
        now: Duration,
    ) -> Vec<PutOverflow> {
        let local_bytes = self.put_space_bytes(namespace, space, lowest, now);
        let mut unassigned_bytes = put_bytes.saturating_sub(local_bytes);
        if unassigned_bytes == 0 {
            return Vec::new();
        }
        let targets = self.overflow_targets(namespace, lowest);

        // A put takes up to half of each target's free space, because moves and other puts use that space too. If these
        // halves do not suffice, the put is divided among the targets in proportion to their free space.
        let with_space = targets.iter().filter(|target| has_free_space(target));
        let total_free_bytes: f64 = with_space.map(|target| target.free_bytes as f64).sum();
        let share_of_free_space = (unassigned_bytes as f64 / total_free_bytes).clamp(0.5, 1.0);

        let mut parts = Vec::new();
        for target in targets {
            // A full target evicts for the put. Its usable bytes are already limited to a part of its capacity.
            let share = if has_free_space(&target) { share_of_free_space } else { 1.0 };
            let usable_bytes = self.usable_bytes(&target, lowest);
            let offered_bytes = (usable_bytes as f64 * share).ceil() as u64;
            let bytes = offered_bytes.min(unassigned_bytes);
            parts.push(PutOverflow { node_id: target.node_id, bytes });
            unassigned_bytes -= bytes;
            self.record_overflow(namespace, target.node_id, bytes, now);
        }
        parts
    }

    fn record_overflow(&mut self, namespace: NamespaceId, node_id: u64, bytes: u64, now: Duration) {
        let assigned_bytes = self.overflow_bytes.entry((namespace, node_id)).or_default();
        *assigned_bytes = assigned_bytes.saturating_add(bytes);
        // The bytes count as this node's puts too, although the target stores them. Nodes compare their puts to find the
        // busier one, and the overflow would stop if it made the target appear as busy as this node.
        self.long_term_put_bytes.add(bytes, now);
    }

    /// Returns the nodes that can take a part of a put, the best first. A node qualifies if it has free space, or if
    /// its next victim is clearly less valuable than `lowest`, the block that this node would evict.
    fn overflow_targets(&self, namespace: NamespaceId, lowest: &BlockRank) -> Vec<NodeSpace> {
        let mut targets = self.unassigned_targets(namespace);
        targets.retain(|target| self.usable_bytes(target, lowest) > 0);
        targets.sort_by_cached_key(|target| target_order(target, &self.zone));
        targets
    }

    /// Returns the targets that may get puts, without the free space that earlier puts of the namespace were assigned.
    fn unassigned_targets(&self, namespace: NamespaceId) -> Vec<NodeSpace> {
        let mut targets: Vec<NodeSpace> = self.warm_targets().cloned().collect();
        for target in &mut targets {
            let assigned_bytes = self.overflow_bytes.get(&(namespace, target.node_id)).copied().unwrap_or(0);
            target.free_bytes = target.free_bytes.saturating_sub(assigned_bytes);
        }
        targets
    }

    /// Estimates how many bytes a target can take for blocks with this eviction rank.
    ///
    /// A target with free space offers only that space, because other nodes may have free space too. A full target offers
    /// part of its capacity if its next victim is clearly less valuable than the blocks. Its later victims are unknown, and
    /// are assumed to be similar.
    pub fn usable_bytes(&self, target: &NodeSpace, rank: &BlockRank) -> u64 {
        if target.is_write_limited {
            return 0;
        }
        if has_free_space(target) {
            return target.free_bytes;
        }

        let Some(victim) = &target.lowest else { return 0 };
        // Between equally busy nodes the victim has to be far older, or blocks would move back and forth.
        let age_factor =
            if target.is_cold || self.is_busier_than(target) { 1 } else { EQUAL_LOAD_AGE_FACTOR };
        let aged_rank = BlockRank { idle_ms: rank.idle_ms.saturating_mul(age_factor), ..*rank };
        if is_clearly_below(victim, &aged_rank) { target.capacity_bytes / DISPLACED_DIVISOR } else { 0 }
    }

    /// The targets that may receive new blocks: all except cold nodes.
    pub fn warm_targets(&self) -> impl Iterator<Item = &NodeSpace> {
        self.targets.iter().filter(|target| !target.is_cold)
    }

    /// Whether this node receives clearly more puts than `target`, relative to their capacities.
    fn is_busier_than(&self, target: &NodeSpace) -> bool {
        self.turnover > BUSIER_FACTOR * target.turnover
    }

    /// Returns the space that this node keeps free for the puts of its own clients. It equals the recent puts up to a
    /// limit, so a node without writers keeps nothing free.
    fn headroom_bytes(&self, space: TierSpace, now: Duration) -> u64 {
        let limit_bytes = (space.capacity_bytes / HEADROOM_DIVISOR).min(HEADROOM_BYTES_MAX);
        let recent_put_bytes = self.recent_put_bytes.value(now) as u64;
        recent_put_bytes.min(limit_bytes)
    }
}

/// Whether a node would take a replica with this eviction rank, according to its last report. A full node refuses a replica
/// that is less valuable than the block that it would have to evict.
pub fn would_accept(node: &NodeSpace, rank: &BlockRank) -> bool {
    if has_free_space(node) {
        return true;
    }
    match &node.lowest {
        Some(victim) => !is_outranked(rank, victim),
        None => true,
    }
}

/// The key that sorts targets, the best first. The fields are compared in their order, and `false` is better than `true`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TargetOrder {
    is_write_limited: bool,
    is_cold: bool,
    is_full: bool,
    /// Free space on disks is used before free memory.
    has_only_free_memory: bool,
    is_in_other_zone: bool,
    /// The eviction age of a full target with drives, which receives puts instead of moves. The highest one is best.
    eviction_age_ms: Reverse<u64>,
    /// The block that a full target evicts next. The least valuable one is best.
    victim: Option<EvictionOrder>,
    free_bytes: Reverse<u64>,
}

/// Returns the key by which a node in `zone` sorts a target.
pub(crate) fn target_order(target: &NodeSpace, zone: &str) -> TargetOrder {
    let is_full = !has_free_space(target);
    let victim = if is_full { target.lowest.as_ref().map(eviction_order) } else { None };
    TargetOrder {
        is_write_limited: target.is_write_limited,
        is_cold: target.is_cold,
        is_full,
        has_only_free_memory: !is_full && !target.is_durable,
        is_in_other_zone: target.zone != zone,
        eviction_age_ms: Reverse(if is_full && target.is_durable { target.eviction_age_ms } else { 0 }),
        victim,
        free_bytes: Reverse(target.free_bytes),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::policy::rank::tests::idle;

    const NOW: Duration = Duration::ZERO;

    pub(crate) fn node(node_id: u64, free_bytes: u64, idle_s: u64) -> NodeSpace {
        NodeSpace {
            node_id,
            capacity_bytes: 3_200,
            free_bytes,
            lowest: Some(idle(idle_s)),
            ..NodeSpace::default()
        }
    }

    fn space(free_bytes: u64) -> TierSpace {
        TierSpace { capacity_bytes: 3_200, free_bytes }
    }

    fn writer(targets: Vec<NodeSpace>) -> PoolMember {
        let mut member = PoolMember::new(String::new(), false);
        member.record_puts(1_000, space(0), NOW);
        member.set_targets(targets, NOW);
        member
    }

    #[test]
    fn only_a_node_with_writers_keeps_space_free() {
        let member = writer(vec![node(2, 800, 0)]);
        assert_eq!(member.bytes_to_move(space(700), NOW), 500, "during a burst of puts");
        assert_eq!([100, 99].map(|free| member.bytes_to_move(space(free), Duration::from_secs(9))), [0, 51]);
        assert_eq!(member.offered_bytes(space(500), NOW), 300);
        let later = Duration::from_secs(3_600);
        assert_eq!(
            (member.bytes_to_move(space(0), later), member.offered_bytes(space(500), later)),
            (0, 500)
        );
    }

    #[test]
    fn a_node_moves_no_more_than_was_put() {
        let mut member = writer(vec![node(2, 800, 0)]);
        member.record_move(2, 990);
        assert_eq!(member.bytes_to_move(space(0), NOW), 10);
    }

    #[test]
    fn free_space_precedes_the_own_zone_and_that_the_oldest_blocks() {
        let far = |node| NodeSpace { zone: "far".into(), ..node };
        let mut member = writer(vec![
            node(2, 0, 101),
            node(3, 0, 300),
            node(4, 0, 400),
            far(node(5, 0, 900)),
            far(node(6, 90, 0)),
        ]);
        let mut order = Vec::new();
        while let Some(node_id) = member.target_for(&idle(100), |_| true).map(|target| target.node_id) {
            order.push(node_id);
            member.drop_target(node_id);
        }
        assert_eq!(order, [6, 4, 3, 5]);
    }

    #[test]
    fn a_cold_node_gets_no_puts_and_only_the_blocks_that_no_other_node_takes() {
        let cold = NodeSpace { is_cold: true, ..node(2, 3_000, 0) };
        let mut member = writer(vec![cold, node(3, 0, 300)]);
        let targets =
            [100, 400].map(|idle_s| member.target_for(&idle(idle_s), |_| true).map(|target| target.node_id));
        assert_eq!(targets, [Some(3), Some(2)]);
        assert_eq!(member.overflow(NamespaceId::DEFAULT, 100, space(0), &idle(400), NOW), []);
    }

    #[test]
    fn a_node_with_drives_moves_blocks_only_for_a_cold_node() {
        for (is_cold, expected_bytes) in [(true, 150), (false, 0)] {
            let mut member = PoolMember::new(String::new(), true);
            member.record_puts(1_000, space(0), NOW);
            member.set_targets(vec![NodeSpace { is_cold, ..node(2, 3_000, 0) }], NOW);
            assert_eq!(member.bytes_to_move(space(0), NOW), expected_bytes);
        }
    }

    #[test]
    fn received_blocks_displace_others_to_a_cold_node() {
        for (is_cold, expected_bytes) in [(true, 150), (false, 0)] {
            let mut member = PoolMember::new(String::new(), false);
            member.set_targets(vec![NodeSpace { is_cold, ..node(2, 3_000, 0) }], NOW);
            member.record_arrival(500, NOW);
            assert_eq!(member.bytes_to_move(space(0), NOW), expected_bytes);
        }
    }

    #[test]
    fn equally_busy_nodes_move_blocks_only_if_their_ages_differ_much() {
        let has_target = |turnover, idle_s| {
            let mut member = writer(Vec::new());
            let turnover = member.turnover * turnover;
            member.set_targets(vec![NodeSpace { turnover, ..node(2, 0, idle_s) }], NOW);
            member.target_for(&idle(100), |_| true).is_some()
        };
        assert_eq!([has_target(0.3, 200), has_target(1.0, 200), has_target(1.0, 700)], [true, false, true]);
    }

    #[test]
    fn a_put_overflows_only_with_what_does_not_fit() {
        let mut member = writer(vec![node(2, 300, 0), node(3, 200, 0), node(4, 0, 100)]);
        let mut overflow = |bytes, free| -> Vec<_> {
            let parts = member.overflow(NamespaceId::DEFAULT, bytes, space(free), &idle(100), NOW);
            parts.iter().map(|part| (part.node_id, part.bytes)).collect()
        };
        assert_eq!(overflow(100, 125), []);
        assert_eq!(overflow(500, 125), [(2, 240), (3, 160)]);
        assert_eq!(overflow(500, 0), [(2, 60)], "the space is assigned once");
        assert_eq!(
            member.overflow(NamespaceId(7), 300, space(0), &idle(100), NOW)[0].bytes,
            180,
            "INV-TENANT"
        );
    }

    #[test]
    fn a_put_keeps_its_space_until_it_arrives_or_is_abandoned() {
        let mut member = writer(vec![node(2, 800, 0)]);
        let space_for =
            |member: &PoolMember, id| member.put_space_bytes(NamespaceId(id), space(3_025), &idle(100), NOW);
        member.reserve(NamespaceId(1), 2_500, NOW);
        assert_eq!([space_for(&member, 1), space_for(&member, 2)], [500, 2_200], "INV-TENANT");
        member.record_puts(1_000, space(0), NOW);
        assert_eq!(space_for(&member, 1), 1_500);

        for now in (1..=6).map(Duration::from_secs) {
            member.reserve(NamespaceId(1), 2_000, now);
            member.record_puts(2_000, space(0), now);
        }
        assert_eq!(space_for(&member, 1), 3_000, "the rest has expired beside other puts");
    }

    #[test]
    fn puts_overflow_for_a_limited_time_without_a_coordinator() {
        let mut member = writer(Vec::new());
        let answered_at = Duration::from_secs(60);
        member.set_targets(vec![node(2, 800, 0)], answered_at);

        let during_election = answered_at + 2 * REPORT_INTERVAL;
        member.set_targets(Vec::new(), during_election);
        let parts = member.overflow(NamespaceId::DEFAULT, 100, space(0), &idle(100), during_election);
        assert_eq!(parts, [PutOverflow { node_id: 2, bytes: 100 }]);

        member.set_targets(Vec::new(), answered_at + REPORT_LIFETIME);
        assert_eq!(member.targets(), []);
    }

    #[test]
    fn a_node_beyond_its_write_budget_gets_neither_moves_nor_puts() {
        let member = writer(vec![NodeSpace { is_write_limited: true, ..node(2, 800, 0) }]);
        assert_eq!(member.target_for(&idle(100), |_| true), None);
        assert_eq!(member.put_space_bytes(NamespaceId::DEFAULT, space(0), &idle(100), NOW), u64::MAX);
    }
}
