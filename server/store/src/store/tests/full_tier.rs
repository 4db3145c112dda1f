//! A full disk tier beside an ideal LRU cache, for several drives, ways of growing and mixes of block sizes.
//!
//! All sizes are 1/128 of the real ones, as the extents of these tests are.

use std::sync::Arc;
use std::time::Duration;

use hearth_proto::BlockKind;
use tempfile::{TempDir, tempdir};

use super::{EXTENT_BYTES, StoreParts, config, id, open_changed, put_shaped};
use crate::eviction::Random;
use crate::sync::{Clock, SimulatedTime};
use crate::{SlabConfig, Store};

/// The sizes of real blocks in MiB: segments of Llama-8B, of a rank of Llama-70B and of small models, the last pages of
/// prompts, a rank's state of Kimi K3, and the largest block.
const MIXES: [&[usize]; 8] =
    [&[32], &[10], &[64], &[43], &[32, 10, 7], &[32, 2, 9], &[32, 32, 1, 10, 3], &[61, 21, 21, 5]];
const TURNOVERS: u64 = 4;

/// How the drives have reached their size.
#[derive(Clone, Copy, Debug)]
enum Growth {
    Together,
    /// The drives had a third of their size in a first run.
    Enlarged,
    /// The first run had only the first drive.
    Added,
    /// Each drive is twice as large as the one before.
    Uneven,
}

/// The blocks of one conversation, which are used together.
struct Chain {
    block_bytes: usize,
    blocks: Vec<u64>,
}

/// Conversations that start and continue, the most recently used one last.
struct Workload {
    random: Random,
    sizes_mib: &'static [usize],
    chains: Vec<Chain>,
    block_count: u64,
    put_bytes: u64,
}

impl Workload {
    fn below(&mut self, bound: usize) -> usize {
        (self.random.next() % bound as u64) as usize
    }

    /// Starts a chain or continues a recent one, and waits for its writes.
    async fn serve(&mut self, store: &Store) {
        let mut chain = if self.chains.is_empty() || self.below(3) == 0 {
            let size_mib = self.sizes_mib[self.below(self.sizes_mib.len())];
            Chain { block_bytes: (size_mib << 20) / 128, blocks: Vec::new() }
        } else {
            let distance = self.below(self.chains.len().min(8));
            self.chains.remove(self.chains.len() - 1 - distance)
        };
        for _ in 0..=self.below(3) {
            chain.blocks.push(self.block_count);
            self.block_count += 1;
        }
        for (depth, &block) in (0..).zip(&chain.blocks) {
            if !store.contains(&id(block)).nvme {
                // A block that the drives have evicted may still be in memory.
                store.core().remove_from_tiers(&id(block), crate::EvictionReason::Removed, |_| true);
                put_shaped(store, block, chain.block_bytes, BlockKind::Segment, depth).await;
                self.put_bytes += chain.block_bytes as u64;
            }
            store.mark_used(&id(block), None);
        }
        self.chains.push(chain);
        store.flush().await;
    }

    /// Returns the share of the most recently used `bytes` that the drives have.
    fn kept_share(&self, store: &Store, bytes: u64) -> f64 {
        let mut newest_bytes = 0;
        let mut kept_bytes = 0;
        for chain in self.chains.iter().rev() {
            for block in &chain.blocks {
                if newest_bytes < bytes {
                    newest_bytes += chain.block_bytes as u64;
                    kept_bytes += if store.contains(&id(*block)).nvme { chain.block_bytes as u64 } else { 0 };
                }
            }
        }
        kept_bytes as f64 / newest_bytes as f64
    }
}

fn open_drives(dir: &TempDir, extent_counts: &[u64], time: &Arc<SimulatedTime>) -> Store {
    let mut config = config(dir, 16, 1);
    let slab = |(number, extents): (usize, &u64)| SlabConfig {
        path: dir.path().join(format!("slab-{number}")),
        capacity_bytes: extents * EXTENT_BYTES,
    };
    config.nvme.as_mut().unwrap().slabs = extent_counts.iter().enumerate().map(slab).collect();
    open_changed(&config, |parts| StoreParts { clock: Clock::simulated(Arc::clone(time)), ..parts }).0
}

/// Returns the mean share of the capacity that a full store uses, and the mean share of the newest half that it keeps.
async fn measure(sizes_mib: &'static [usize], drive_count: u64, growth: Growth, seed: u64) -> (f64, f64) {
    let largest_mib = *sizes_mib.iter().max().unwrap() as u64;
    let total_extents = (102 * largest_mib).div_ceil(128);
    let extent_counts: Vec<u64> = match growth {
        Growth::Uneven => {
            (0..drive_count).map(|drive| (total_extents << drive).div_ceil((1 << drive_count) - 1)).collect()
        }
        _ => vec![total_extents.div_ceil(drive_count); drive_count as usize],
    };
    let first_counts = match growth {
        Growth::Enlarged => extent_counts.iter().map(|count| count.div_ceil(3)).collect(),
        Growth::Added => extent_counts[..1].to_vec(),
        Growth::Together | Growth::Uneven => Vec::new(),
    };

    let dir = tempdir().unwrap();
    let time = SimulatedTime::new();
    let mut workload =
        Workload { random: Random::new(seed), sizes_mib, chains: Vec::new(), block_count: 0, put_bytes: 0 };
    if !first_counts.is_empty() {
        let store = open_drives(&dir, &first_counts, &time);
        while workload.put_bytes < store.last_tier().capacity_bytes {
            time.advance(Duration::from_secs(1));
            workload.serve(&store).await;
        }
        store.close().await;
    }

    let store = open_drives(&dir, &extent_counts, &time);
    let capacity_bytes = store.last_tier().capacity_bytes;
    let mut samples = Vec::new();
    workload.put_bytes = 0;
    while workload.put_bytes < TURNOVERS * capacity_bytes {
        time.advance(Duration::from_secs(1));
        workload.serve(&store).await;
        if workload.put_bytes > 2 * capacity_bytes {
            let used_share = store.stats().nvme_used_bytes as f64 / capacity_bytes as f64;
            samples.push((used_share, workload.kept_share(&store, capacity_bytes / 2)));
        }
    }
    let count = samples.len() as f64;
    (
        samples.iter().map(|(used, _)| used).sum::<f64>() / count,
        samples.iter().map(|(_, kept)| kept).sum::<f64>() / count,
    )
}

#[tokio::test]
async fn a_full_tier_uses_its_capacity_and_keeps_the_newest_blocks() {
    let mut failures = Vec::new();
    for seed in hearth_seeds::seeds(8, 48) {
        let mut random = Random::new(seed);
        let sizes_mib = MIXES[seed as usize % MIXES.len()];
        let drive_count = [1, 2, 3, 4, 8][random.next() as usize % 5];
        let growth =
            [Growth::Together, Growth::Enlarged, Growth::Added, Growth::Uneven][random.next() as usize % 4];

        let (used_share, kept_share) = measure(sizes_mib, drive_count, growth, seed).await;
        let case = format!(
            "seed {seed}: {sizes_mib:?} MiB on {drive_count} drives, {growth:?}: used {used_share:.3}, kept {kept_share:.3}"
        );
        println!("{case}");
        let kept_share_min = if sizes_mib.len() == 1 { 1.0 } else { 0.95 };
        if used_share < 0.9 || kept_share < kept_share_min {
            failures.push(case);
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}
