//! A node's simulated store: block ids without payloads. A crash removes those in memory; those on disk remain.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::pin::Pin;

use hearth_cluster::{BlockSource, DeltaStatus};
use hearth_proto::{BlockDelta, BlockId, BlockKey, NamespaceId, Tier};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Number of blocks. There are few, so that several nodes store the same ones.
pub(crate) const BLOCKS: u64 = 12;
/// Capacity of the queue of changes to report. After an overflow the node reports its whole inventory.
const QUEUE_MAX: usize = 8;
/// Payload length of every block.
pub(crate) const BLOCK_BYTES: u32 = 4_096;

/// Returns the id of the simulated block `number` in the default namespace. Different numbers give different keys.
pub(crate) fn block(number: u64) -> BlockId {
    let mut key = [0; 32];
    key[..8].copy_from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
    BlockId { namespace: NamespaceId::DEFAULT, key: BlockKey(key) }
}

/// Returns the bit that stands for a tier in a set of tiers.
pub(crate) fn tier_bit(tier: Tier) -> u8 {
    1 << tier as u8
}

/// The store of one node, as the directory sees it.
#[derive(Debug, Default)]
pub(crate) struct SimulatedStore {
    blocks: Mutex<StoredBlocks>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct StoredBlocks {
    /// The tiers of each block, one bit each.
    tiers: BTreeMap<u64, u8>,
    /// The changes that the node has not taken yet.
    queue: VecDeque<BlockDelta>,
    /// Whether the queue has lost changes since the node last took some.
    overflowed: bool,
    /// Every block and tier that this boot has stored at any time.
    ever_stored: BTreeSet<(u64, Tier)>,
}

impl SimulatedStore {
    /// Adds a block to a tier, or removes it if it is there, and queues the change for the node's next report. A queue that
    /// overflows loses all its changes.
    pub(crate) fn toggle(&self, number: u64, tier: Tier) {
        let mut blocks = self.blocks.lock();
        let tiers = blocks.tiers.entry(number).or_default();
        *tiers ^= tier_bit(tier);
        let added = *tiers & tier_bit(tier) != 0;
        if added {
            blocks.ever_stored.insert((number, tier));
        }

        blocks.queue.push_back(BlockDelta { id: block(number), tier, added, payload_len: BLOCK_BYTES });
        if blocks.queue.len() > QUEUE_MAX {
            blocks.queue.clear();
            blocks.overflowed = true;
        }
        drop(blocks);
        self.changed.notify_one();
    }

    /// Removes the blocks in memory and the unreported changes, as a crash does.
    pub(crate) fn crash(&self) {
        let mut blocks = self.blocks.lock();
        for tiers in blocks.tiers.values_mut() {
            *tiers &= tier_bit(Tier::Nvme);
        }
        blocks.tiers.retain(|_, tiers| *tiers != 0);
        blocks.queue.clear();
        blocks.overflowed = false;
        blocks.ever_stored = blocks.tiers.keys().map(|number| (*number, Tier::Nvme)).collect();
    }

    /// Removes all blocks.
    pub(crate) fn clear(&self) {
        *self.blocks.lock() = StoredBlocks::default();
    }

    /// Returns the tiers that have a block, one bit each.
    pub(crate) fn tiers(&self, number: u64) -> u8 {
        self.blocks.lock().tiers.get(&number).copied().unwrap_or(0)
    }

    /// Whether this boot has ever stored the block on the tier.
    pub(crate) fn has_ever_stored(&self, number: u64, tier: Tier) -> bool {
        self.blocks.lock().ever_stored.contains(&(number, tier))
    }

    fn has_unreported_changes(&self) -> bool {
        let blocks = self.blocks.lock();
        blocks.overflowed || !blocks.queue.is_empty()
    }
}

impl BlockSource for SimulatedStore {
    fn for_each_replica(&self, visit: &mut dyn FnMut(BlockDelta) -> ControlFlow<()>) -> ControlFlow<()> {
        let tiers_by_block = self.blocks.lock().tiers.clone();
        for (number, tiers) in tiers_by_block {
            for tier in Tier::ALL {
                if tiers & tier_bit(tier) != 0 {
                    visit(BlockDelta { id: block(number), tier, added: true, payload_len: BLOCK_BYTES })?;
                }
            }
        }
        ControlFlow::Continue(())
    }

    fn take_deltas(&self, max: usize, out: &mut Vec<BlockDelta>) -> DeltaStatus {
        let mut blocks = self.blocks.lock();
        if blocks.overflowed {
            blocks.overflowed = false;
            blocks.queue.clear();
            return DeltaStatus::Overflowed;
        }

        let taken = max.min(blocks.queue.len());
        out.extend(blocks.queue.drain(..taken));
        if blocks.queue.is_empty() { DeltaStatus::Complete } else { DeltaStatus::More }
    }

    // The simulated directory has no memory limit.
    fn evict_lowest(&self, _: usize) {}

    fn ready<'a>(&'a self) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(async {
            loop {
                let changed = self.changed.notified();
                if self.has_unreported_changes() {
                    return;
                }
                changed.await;
            }
        })
    }
}
