//! Blocks that other nodes move here: the answer to an offer, and the reservations until the blocks have arrived.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hearth_pool::accept_blocks;
use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::v1::BlockRank;
use hearth_proto::{BlockId, NodeId};
use rustc_hash::FxHashMap;

use super::{Pool, lock};

/// Number of nodes that may move blocks here at a time.
const SOURCES_MAX: usize = 16;
/// Time without an arrival after which a reservation ends, because its source has failed.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after a move for which the directory may still list its blocks on their source.
const STALE_LOCATION_TIME: Duration = Duration::from_secs(3);

/// A block of an offer.
#[derive(Clone, Copy, Debug)]
pub(super) struct OfferedBlock {
    pub(super) id: BlockId,
    pub(super) bytes: u64,
    pub(super) rank: BlockRank,
}

/// The accepted offers.
#[derive(Default)]
pub(super) struct IncomingMoves {
    /// At most one for each source.
    open: BTreeMap<NodeId, MoveReservation>,
    /// The blocks of the moves that have just ended, with the time of the end.
    finished: FxHashMap<BlockId, Instant>,
}

struct MoveReservation {
    /// The accepted blocks. Those that have arrived have no bytes.
    blocks: FxHashMap<BlockId, OfferedBlock>,
    offered_at: Instant,
    active_at: Instant,
}

impl Pool {
    /// Reserves space for the blocks that are worth storing here. Returns their positions in the offer.
    pub(super) fn accept_offer(&self, source: NodeId, offer: Vec<OfferedBlock>) -> Vec<u32> {
        let mut offer = self.without_stored_and_over_quota(offer);
        let Some((_, first)) = offer.first().copied() else { return Vec::new() };
        let offered_bytes: u64 = offer.iter().map(|(_, block)| block.bytes).sum();
        let reserved_bytes = lock(&self.incoming).reserved_bytes(Instant::now());
        let victims = self.store.coldest(offered_bytes + reserved_bytes);
        let free_bytes = self.with_member(|member, space, now| member.offered_bytes(space, now));
        let (mut incoming, now) = (lock(&self.incoming), Instant::now());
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
        incoming.open.insert(source, MoveReservation { blocks, offered_at: now, active_at: now });
        offer.iter().map(|(position, _)| *position).collect()
    }

    /// Ends the reservation of a source, and removes those of its blocks that it withdraws.
    pub(super) async fn finish_move(&self, source: NodeId, withdrawn: Vec<BlockId>) {
        let Some(reservation) = lock(&self.incoming).finish(source, Instant::now()) else { return };
        let withdrawn = withdrawn.iter().filter(|id| reservation.blocks.contains_key(id));
        futures::future::join_all(withdrawn.map(|id| self.store.remove(id))).await;
    }

    /// Whether a block is being moved here or has just arrived. Its copy on the source then does not count, because the
    /// source is about to release it.
    pub(crate) fn is_moving_in(&self, id: &BlockId) -> bool {
        let incoming = lock(&self.incoming);
        incoming.finished.contains_key(id) || incoming.open.values().any(|open| open.blocks.contains_key(id))
    }

    /// Numbers the blocks of an offer, and drops those that are here already or would displace their own namespace.
    fn without_stored_and_over_quota(&self, offer: Vec<OfferedBlock>) -> Vec<(u32, OfferedBlock)> {
        let (limits, mut unused) = (lock(&self.limits).clone(), BTreeMap::new());
        let is_wanted = |(_, block): &(u32, OfferedBlock)| {
            let namespace = block.id.namespace;
            let unused_bytes = unused.entry(namespace).or_insert_with(|| {
                let quota_bytes = limits.get(&namespace).and_then(|limits| limits.quota_bytes);
                quota_bytes.map_or(u64::MAX, |quota| {
                    quota.saturating_sub(self.store.namespace_space(namespace).used_bytes)
                })
            });
            let left = unused_bytes.checked_sub(block.bytes.max(SECTOR_BYTES as u64));
            left.filter(|_| !self.store.contains(&block.id).any()).map(|left| *unused_bytes = left).is_some()
        };
        (0..).zip(offer).filter(is_wanted).collect()
    }
}

impl IncomingMoves {
    fn finish(&mut self, source: NodeId, now: Instant) -> Option<MoveReservation> {
        let reservation = self.open.remove(&source)?;
        self.finished.extend(reservation.blocks.keys().map(|id| (*id, now)));
        Some(reservation)
    }

    /// Bytes of the accepted blocks that have not arrived.
    pub(super) fn reserved_bytes(&mut self, now: Instant) -> u64 {
        self.finished.retain(|_, at| now < *at + STALE_LOCATION_TIME);
        self.open.retain(|_, reservation| now < reservation.active_at + RESERVATION_TIMEOUT);
        self.open.values().flat_map(|reservation| reservation.blocks.values()).map(|block| block.bytes).sum()
    }

    /// Returns the current rank of a block that was accepted for a move; `None` for any other block.
    pub(super) fn record_arrival(&mut self, id: &BlockId, now: Instant) -> Option<BlockRank> {
        self.open.values_mut().find_map(|reservation| {
            let block = reservation.blocks.get_mut(id)?;
            (block.bytes, reservation.active_at) = (0, now);
            let waited_ms = now.saturating_duration_since(reservation.offered_at).as_millis() as u64;
            Some(BlockRank { idle_ms: block.rank.idle_ms.saturating_add(waited_ms), ..block.rank })
        })
    }
}
