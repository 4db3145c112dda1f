//! The simulated store of a node: block ids without payloads. A crash removes those in memory; those on disk remain.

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

/// Returns the block with a number.
pub(crate) fn block(number: u64) -> BlockId {
    let mut key = [0; 32];
    key[..8].copy_from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
    BlockId { namespace: NamespaceId::DEFAULT, key: BlockKey(key) }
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
    queue: VecDeque<BlockDelta>,
    overflowed: bool,
    /// Every block and tier that this boot has stored at any time.
    ever_stored: BTreeSet<(u64, u8)>,
}

fn delta(number: u64, tier: Tier, added: bool) -> BlockDelta {
    BlockDelta { id: block(number), tier, added, payload_len: 4_096 }
}

impl SimulatedStore {
    /// Adds a block to a tier, or removes it if it is there.
    pub(crate) fn toggle(&self, number: u64, tier: Tier) {
        let mut blocks = self.blocks.lock();
        let tiers = blocks.tiers.entry(number).or_default();
        *tiers ^= 1 << tier as u8;
        let added = *tiers & (1 << tier as u8) != 0;
        if added {
            blocks.ever_stored.insert((number, tier as u8));
        }
        blocks.queue.push_back(delta(number, tier, added));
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
        let on_disk = 1 << Tier::Nvme as u8;
        blocks.tiers.values_mut().for_each(|tiers| *tiers &= on_disk);
        blocks.tiers.retain(|_, tiers| *tiers != 0);
        blocks.queue.clear();
        blocks.overflowed = false;
        blocks.ever_stored = blocks.tiers.keys().map(|number| (*number, Tier::Nvme as u8)).collect();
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
        self.blocks.lock().ever_stored.contains(&(number, tier as u8))
    }
}

impl BlockSource for SimulatedStore {
    fn for_each_replica(&self, visit: &mut dyn FnMut(BlockDelta) -> ControlFlow<()>) -> ControlFlow<()> {
        let blocks = self.blocks.lock().tiers.clone();
        let tiers = |number: u64, bits: u8| {
            let on = Tier::ALL.into_iter().filter(move |tier| bits & (1 << *tier as u8) != 0);
            on.map(move |tier| delta(number, tier, true))
        };
        blocks.iter().flat_map(|(number, bits)| tiers(*number, *bits)).try_for_each(visit)
    }

    fn take_deltas(&self, max: usize, out: &mut Vec<BlockDelta>) -> DeltaStatus {
        let mut blocks = self.blocks.lock();
        if std::mem::take(&mut blocks.overflowed) {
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
                {
                    let blocks = self.blocks.lock();
                    if blocks.overflowed || !blocks.queue.is_empty() {
                        return;
                    }
                }
                changed.await;
            }
        })
    }
}
