//! Blocks that other nodes move here: the answer to an offer, and the reservations until the blocks have arrived.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hearth_pool::accept_blocks;
use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::v1::{BlockRank, NamespaceSpace};
use hearth_proto::{BlockId, NamespaceId, NodeId};
use rustc_hash::{FxHashMap, FxHashSet};

use super::Pool;

/// Number of nodes that may move blocks here at a time.
const SOURCES_MAX: usize = 16;
/// Time without an arrival after which a reservation ends, because its source has failed.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after a move for which the directory and the coordinator may still count its blocks on their source.
const STALE_LOCATION_TIME: Duration = Duration::from_secs(3);

/// A block of an offer.
#[derive(Clone, Copy, Debug)]
pub(super) struct OfferedBlock {
    pub(super) id: BlockId,
    pub(super) bytes: u64,
    pub(super) rank: BlockRank,
}

impl OfferedBlock {
    fn charged_bytes(&self) -> u64 {
        self.bytes.max(SECTOR_BYTES as u64)
    }
}

/// The accepted offers.
#[derive(Default)]
pub(super) struct IncomingMoves {
    /// At most one for each source.
    open: BTreeMap<NodeId, MoveReservation>,
    /// The blocks of the moves that have just ended, with the time of the end and the bytes that have arrived.
    finished: FxHashMap<BlockId, (Instant, u64)>,
}

/// The bytes of one namespace in moves to this node, as they count for its quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct IncomingBytes {
    /// Accepted, and not here yet.
    pub(super) awaited: u64,
    /// Received in a move that is running or has just ended.
    pub(super) arrived: u64,
}

struct MoveReservation {
    /// The accepted blocks.
    blocks: FxHashMap<BlockId, OfferedBlock>,
    arrived: FxHashSet<BlockId>,
    offered_at: Instant,
    active_at: Instant,
}

impl Pool {
    /// Reserves space for the blocks that are worth storing here. Returns their positions in the offer.
    pub(super) fn accept_offer(&self, source: NodeId, offer: Vec<OfferedBlock>) -> Vec<u32> {
        let mut offer = self.without_stored_and_over_quota(offer);
        let Some((_, first)) = offer.first().copied() else { return Vec::new() };
        let offered_bytes: u64 = offer.iter().map(|(_, block)| block.bytes).sum();
        let reserved_bytes = self.incoming.lock().reserved_bytes(Instant::now());
        let victims = self.store.coldest(offered_bytes + reserved_bytes);
        let free_bytes = self.with_member(|member, space, now| member.offered_bytes(space, now));
        let mut incoming = self.incoming.lock();
        let now = Instant::now();
        incoming.finish(source, now);
        // The blocks of other sources will take their space first.
        let ahead = (incoming.reserved_bytes(now), first.rank);
        let blocks = [ahead].into_iter().chain(offer.iter().map(|(_, block)| (block.bytes, block.rank)));
        let victims = victims.iter().map(|victim| (victim.payload_len.into(), victim.rank));
        offer.truncate(accept_blocks(blocks, free_bytes, victims).saturating_sub(1));
        if offer.is_empty() || incoming.open.len() >= SOURCES_MAX {
            return Vec::new();
        }
        let blocks = offer.iter().map(|(_, block)| (block.id, *block)).collect();
        let arrived = FxHashSet::default();
        incoming.open.insert(source, MoveReservation { blocks, arrived, offered_at: now, active_at: now });
        offer.iter().map(|(position, _)| *position).collect()
    }

    /// Ends the reservation of a source, and removes those of its blocks that it withdraws.
    pub(super) async fn finish_move(&self, source: NodeId, withdrawn: Vec<BlockId>) {
        let Some(reservation) = self.incoming.lock().finish(source, Instant::now()) else { return };
        let withdrawn = withdrawn.iter().filter(|id| reservation.blocks.contains_key(id));
        futures::future::join_all(withdrawn.map(|id| self.store.remove(id))).await;
    }

    /// Whether a block is being moved here or has just arrived. Its copy on the source then does not count, because the
    /// source is about to release it.
    pub(crate) fn is_moving_in(&self, id: &BlockId) -> bool {
        let incoming = self.incoming.lock();
        incoming.finished.contains_key(id) || incoming.open.values().any(|open| open.blocks.contains_key(id))
    }

    /// What a namespace uses here. Awaited blocks count, so that the node's share of the quota has space for them.
    pub(super) fn namespace_space(
        &self,
        id: NamespaceId,
        incoming: &BTreeMap<NamespaceId, IncomingBytes>,
    ) -> NamespaceSpace {
        let IncomingBytes { awaited, arrived } = incoming.get(&id).copied().unwrap_or_default();
        let stored = self.store.namespace_space(id);
        NamespaceSpace {
            used_bytes: stored.used_bytes + awaited,
            incoming_bytes: awaited + arrived,
            ..stored
        }
    }

    /// Numbers the blocks of an offer, and drops those that are here already or would displace their own namespace.
    fn without_stored_and_over_quota(&self, offer: Vec<OfferedBlock>) -> Vec<(u32, OfferedBlock)> {
        let mut unused_quotas = self.quotas.lock().clone();
        unused_quotas.retain(|namespace, _| offer.iter().any(|block| block.id.namespace == *namespace));
        let incoming = self.incoming.lock().bytes_by_namespace(Instant::now());
        for (namespace, unused_bytes) in &mut unused_quotas {
            let used_bytes = self.namespace_space(*namespace, &incoming).used_bytes;
            *unused_bytes = unused_bytes.saturating_sub(used_bytes);
        }
        let mut wanted = Vec::new();
        for (number, block) in (0..).zip(offer) {
            if self.store.contains(&block.id).any() {
                continue;
            }
            if let Some(unused_bytes) = unused_quotas.get_mut(&block.id.namespace) {
                if block.charged_bytes() > *unused_bytes {
                    continue;
                }
                *unused_bytes -= block.charged_bytes();
            }
            wanted.push((number, block));
        }
        wanted
    }
}

impl IncomingMoves {
    fn finish(&mut self, source: NodeId, now: Instant) -> Option<MoveReservation> {
        let reservation = self.open.remove(&source)?;
        for (id, block) in &reservation.blocks {
            let bytes = if reservation.arrived.contains(id) { block.charged_bytes() } else { 0 };
            self.finished.insert(*id, (now, bytes));
        }
        Some(reservation)
    }

    fn expire(&mut self, now: Instant) {
        self.finished.retain(|_, (at, _)| now < *at + STALE_LOCATION_TIME);
        self.open.retain(|_, reservation| now < reservation.active_at + RESERVATION_TIMEOUT);
    }

    /// Bytes of the accepted blocks that have not arrived.
    pub(super) fn reserved_bytes(&mut self, now: Instant) -> u64 {
        self.expire(now);
        let awaited = self
            .open
            .values()
            .flat_map(|open| open.blocks.values().filter(|block| !open.arrived.contains(&block.id)));
        awaited.map(|block| block.bytes).sum()
    }

    pub(super) fn bytes_by_namespace(&mut self, now: Instant) -> BTreeMap<NamespaceId, IncomingBytes> {
        self.expire(now);
        let mut sums = BTreeMap::<_, IncomingBytes>::new();
        for (id, (_, bytes)) in &self.finished {
            sums.entry(id.namespace).or_default().arrived += bytes;
        }
        for open in self.open.values() {
            for (id, block) in &open.blocks {
                let sum = sums.entry(id.namespace).or_default();
                let bytes = if open.arrived.contains(id) { &mut sum.arrived } else { &mut sum.awaited };
                *bytes += block.charged_bytes();
            }
        }
        sums
    }

    /// Returns the current rank of a block that was accepted for a move; `None` for any other block.
    pub(super) fn record_arrival(&mut self, id: &BlockId, now: Instant) -> Option<BlockRank> {
        self.open.values_mut().find_map(|reservation| {
            let block = reservation.blocks.get(id)?;
            reservation.arrived.insert(*id);
            reservation.active_at = now;
            let waited_ms = now.saturating_duration_since(reservation.offered_at).as_millis() as u64;
            Some(BlockRank { idle_ms: block.rank.idle_ms.saturating_add(waited_ms), ..block.rank })
        })
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::BlockKey;

    use super::*;

    #[test]
    fn a_move_counts_until_shortly_after_its_end() {
        let (mut moves, now, namespace) = (IncomingMoves::default(), Instant::now(), NamespaceId(7));
        let id = |key| BlockId { namespace, key: BlockKey([key; 32]) };
        let block = |key, bytes| (id(key), OfferedBlock { id: id(key), bytes, rank: BlockRank::default() });
        let (blocks, arrived) = (FxHashMap::from_iter([block(1, 1), block(2, 50_000)]), FxHashSet::default());
        moves.open.insert(NodeId(1), MoveReservation { blocks, arrived, offered_at: now, active_at: now });

        moves.record_arrival(&id(1), now);
        let arrived = SECTOR_BYTES as u64;
        assert_eq!(moves.reserved_bytes(now), 50_000);
        assert_eq!(moves.bytes_by_namespace(now)[&namespace], IncomingBytes { awaited: 50_000, arrived });

        moves.finish(NodeId(1), now);
        assert_eq!(moves.bytes_by_namespace(now)[&namespace], IncomingBytes { awaited: 0, arrived });
        assert!(moves.bytes_by_namespace(now + STALE_LOCATION_TIME).is_empty());
    }
}
