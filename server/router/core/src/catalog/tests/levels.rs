//! Queries return the exact match of each worker for each level, after any sequence of reports.

use std::collections::{BTreeMap, BTreeSet};

use hearth_proto::Tier;
use proptest::prelude::*;

use super::*;

const WORKERS: u32 = 4;
const LEVELS: [&[Tier]; 3] = [&[Tier::Gpu], &[Tier::Gpu, Tier::Host], &Tier::ALL];

/// A block that a worker reported under one of its hashes.
#[derive(Clone, Debug)]
struct HeldBlock {
    block: u64,
    tiers: BTreeSet<Tier>,
    is_token_hash: bool,
    /// Its further copies in GPU memory.
    copies: u32,
}

#[derive(Debug, Default)]
struct Oracle(BTreeMap<u32, BTreeMap<u64, HeldBlock>>);

impl Oracle {
    fn of(&mut self, worker: u32) -> &mut BTreeMap<u64, HeldBlock> {
        self.0.entry(worker).or_default()
    }

    fn store(&mut self, worker: u32, tier: Tier, stored: &StoredBlocks<'_>, blocks: &[u64]) {
        let held = self.of(worker);
        let has_tokens = !stored.tokens.is_empty();
        let parent = stored.parent.map(|parent| held.get(&parent).map(|held| held.is_token_hash));
        // Successors of a block that is unknown, or identified by the engine's hash, keep the engine's hashes.
        let is_token_hash = has_tokens && matches!(parent, None | Some(Some(true)));
        for (hash, block) in stored.hashes.iter().zip(blocks) {
            let block = if is_token_hash { *block } else { *hash };
            let held = held.entry(*hash).or_insert(HeldBlock {
                block,
                tiers: BTreeSet::new(),
                is_token_hash: false,
                copies: 0,
            });
            let is_in_gpu_again = tier == Tier::Gpu && held.tiers.contains(&tier) && held.block == block;
            if is_in_gpu_again && is_token_hash && stored.parent.is_some() {
                held.copies += 1;
            }
            if is_token_hash {
                (held.block, held.is_token_hash) = (block, true);
            }
            held.tiers.insert(tier);
        }
    }

    fn remove(&mut self, worker: u32, tier: Tier, hashes: &[u64]) -> usize {
        let held = self.of(worker);
        let drop = |hash: &&u64| match held.get_mut(hash) {
            Some(held) if tier == Tier::Gpu && held.copies > 0 => {
                held.copies -= 1;
                false
            }
            held => held.is_some_and(|held| held.tiers.remove(&tier)),
        };
        let dropped = hashes.iter().filter(drop).count();
        held.retain(|_, held| !held.tiers.is_empty());
        dropped
    }

    fn prefix(&self, worker: u32, chain: &[u64]) -> [u32; 3] {
        let held = |level: &[Tier]| -> BTreeSet<u64> {
            let held = self.0.get(&worker).into_iter().flat_map(BTreeMap::values);
            let held = held.filter(|held| held.tiers.iter().any(|tier| level.contains(tier)));
            held.map(|held| held.block).collect()
        };
        LEVELS.map(|level| {
            let held = held(level);
            chain.iter().take_while(|block| held.contains(block)).count() as u32
        })
    }
}

#[derive(Clone, Debug)]
enum Step {
    Store {
        worker: u32,
        tier: Tier,
        chain: usize,
        from: usize,
        len: usize,
        has_tokens: bool,
    },
    Remove {
        worker: u32,
        tier: Tier,
        chain: usize,
        from: usize,
        len: usize,
        stride: usize,
        is_reversed: bool,
    },
    Clear {
        worker: u32,
    },
    ClearTier {
        worker: u32,
        tier: Tier,
    },
    /// The worker is unregistered and registered again.
    Restart {
        worker: u32,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let tier = || prop::sample::select(&Tier::ALL[..]);
    let part = || (0..WORKERS, tier(), 0..6_usize, 0..30_usize, 1..40_usize);
    let from_start = prop::bool::weighted(0.5);
    prop_oneof![
        8 => (part(), from_start, prop::bool::weighted(0.7)).prop_map(
            |((worker, tier, chain, from, len), is_whole, has_tokens)| {
                Step::Store { worker, tier, chain, from: if is_whole { 0 } else { from }, len, has_tokens }
            }
        ),
        8 => (part(), 1..4_usize, any::<bool>()).prop_map(
            |((worker, tier, chain, from, len), stride, is_reversed)| {
                Step::Remove { worker, tier, chain, from, len, stride, is_reversed }
            }
        ),
        1 => (0..WORKERS).prop_map(|worker| Step::Clear { worker }),
        2 => (0..WORKERS, tier()).prop_map(|(worker, tier)| Step::ClearTier { worker, tier }),
        1 => (0..WORKERS).prop_map(|worker| Step::Restart { worker }),
    ]
}

/// Chains with common prefixes.
fn chains() -> impl Strategy<Value = Vec<Vec<u32>>> {
    let branch = (0..30_usize, prop::collection::vec(0..3_u32, 1..30));
    prop::collection::vec(branch, 6).prop_map(|branches| {
        let trunk: Vec<u32> = (0..30).map(|number| number % 3).collect();
        branches.into_iter().map(|(cut, rest)| [&trunk[..cut], &rest].concat()).collect()
    })
}

/// Returns the engine's hashes, the tokens and the sequence hashes of a chain, for the worker that reports it. Pairs
/// of workers share a hash function, and worker 3 uses the sequence hashes themselves.
fn named(worker: u32, chain: &[u32]) -> (Vec<u64>, Vec<u32>, Vec<u64>) {
    let tokens = tokens(chain);
    let blocks = sequence(&tokens);
    let hashes = if worker == 3 { blocks.clone() } else { engine_hashes(u64::from(worker / 2), &tokens) };
    (hashes, tokens, blocks)
}

fn part(len: usize, from: usize, wanted: usize) -> std::ops::Range<usize> {
    let from = from.min(len);
    from..(from + wanted).min(len)
}

fn apply_step(
    catalog: &Catalog,
    partition: &Partition,
    oracle: &mut Oracle,
    chains: &[Vec<u32>],
    step: Step,
) -> Result<(), TestCaseError> {
    match step {
        Step::Store { worker: number, tier, chain, from, len, has_tokens } => {
            let (hashes, tokens, blocks) = named(number, &chains[chain]);
            let range = part(hashes.len(), from, len);
            let size = BLOCK_SIZE as usize;
            let stored = StoredBlocks {
                parent: range.start.checked_sub(1).map(|before| hashes[before]),
                hashes: &hashes[range.clone()],
                tokens: if has_tokens { &tokens[range.start * size..range.end * size] } else { &[] },
                salt: None,
            };
            oracle.store(number, tier, &stored, &blocks[range]);
            prop_assert!(partition.add_blocks(&worker(number), tier, &stored, 0).is_ok());
        }
        Step::Remove { worker: number, tier, chain, from, len, stride, is_reversed } => {
            let (hashes, ..) = named(number, &chains[chain]);
            let mut hashes: Vec<u64> =
                hashes[part(hashes.len(), from, len)].iter().step_by(stride).copied().collect();
            if is_reversed {
                hashes.reverse();
            }
            let changed = oracle.remove(number, tier, &hashes);
            let applied = partition.remove_blocks(&worker(number), tier, &hashes, 0);
            prop_assert_eq!(applied, Ok(AppliedBlocks { changed, unchanged: hashes.len() - changed }));
        }
        Step::Clear { worker: number } => {
            let held = std::mem::take(oracle.of(number)).len();
            prop_assert_eq!(
                partition.clear_worker(&worker(number), 0),
                Ok(AppliedBlocks { changed: held, unchanged: 0 })
            );
        }
        Step::ClearTier { worker: number, tier } => {
            let hashes: Vec<u64> = oracle.of(number).keys().copied().collect();
            for held in oracle.of(number).values_mut().filter(|_| tier == Tier::Gpu) {
                held.copies = 0;
            }
            let changed = oracle.remove(number, tier, &hashes);
            let applied = partition.clear_tier(&worker(number), tier, 0);
            prop_assert_eq!(applied, Ok(AppliedBlocks { changed, unchanged: 0 }));
        }
        Step::Restart { worker: number } => {
            let held = std::mem::take(oracle.of(number)).len();
            prop_assert_eq!(catalog.unregister(partition.key(), &worker(number)), Some(held));
            prop_assert!(catalog.register(partition.key(), &worker(number), 0).is_ok());
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: if cfg!(miri) { 2 } else { 256 }, ..ProptestConfig::default() })]

    #[test]
    fn each_level_holds_the_blocks_of_all_its_tiers(
        chains in chains(),
        steps in prop::collection::vec(step(), 0..if cfg!(miri) { 20 } else { 120 }),
    ) {
        let (catalog, partition) = partition(WORKERS);
        let mut oracle = Oracle::default();
        for step in steps {
            apply_step(&catalog, &partition, &mut oracle, &chains, step)?;
        }
        let mut result = QueryResult::new();
        for chain in &chains {
            let (_, tokens, blocks) = named(0, chain);
            let locals = hashes::local_hashes(&tokens, BLOCK_SIZE, None, None);
            let expected: BTreeMap<_, _> =
                (0..WORKERS).map(|number| (worker(number), oracle.prefix(number, &blocks))).collect();
            prop_assert_eq!(&token_prefixes(&partition, &tokens), &expected);
            prop_assert_eq!(&prefixes(&partition, Query::SequenceHashes(&blocks)), &expected);
            prop_assert_eq!(&prefixes(&partition, Query::LocalHashes(&locals)), &expected);
            // Blocks without reported tokens are found by the engine's hashes.
            for number in 0..WORKERS {
                let (hashes, ..) = named(number, chain);
                partition.query(Query::SequenceHashes(&hashes), &mut result).unwrap();
                let found = result.workers().find(|found| *found.worker == worker(number)).unwrap();
                let [gpu_blocks, host_blocks, disk_blocks] = oracle.prefix(number, &hashes);
                prop_assert_eq!(found.prefix, TierPrefix { gpu_blocks, host_blocks, disk_blocks });
            }
        }
        let held: usize = oracle.0.values().map(BTreeMap::len).sum();
        prop_assert_eq!(partition.stats().copies, held);
        // After all blocks are removed, the index is empty.
        for number in 0..WORKERS {
            let held = std::mem::take(oracle.of(number));
            for (hash, held) in held {
                let copies = std::iter::repeat_n(Tier::Gpu, held.copies as usize);
                for tier in copies.chain(held.tiers) {
                    partition.remove_blocks(&worker(number), tier, &[hash], 0).unwrap();
                }
            }
        }
        let stats = partition.stats();
        prop_assert_eq!((stats.copies, stats.index.blocks, stats.index.runs), (0, 0, 0));
    }
}

#[test]
fn a_worker_with_one_tier_is_one_member() {
    let (_catalog, partition) = partition(1);
    let tokens = tokens(&[1, 2, 3, 4]);
    let hashes = engine_hashes(5, &tokens);
    let store = |tier, from: usize| {
        let parent = from.checked_sub(1).map(|before| hashes[before]);
        let stored = StoredBlocks {
            parent,
            hashes: &hashes[from..],
            tokens: &tokens[from * BLOCK_SIZE as usize..],
            salt: None,
        };
        partition.add_blocks(&worker(0), tier, &stored, 0).unwrap();
        partition.registry.current().members_end()
    };
    assert_eq!(store(Tier::Host, 0), 1);
    assert_eq!(token_prefixes(&partition, &tokens)[&worker(0)], [0, 4, 4]);
    assert_eq!(store(Tier::Host, 2), 1);
    assert_eq!(store(Tier::Nvme, 1), 2);
    assert_eq!(store(Tier::Gpu, 3), 3);
    assert_eq!(store(Tier::Remote, 0), 3);
    partition.remove_blocks(&worker(0), Tier::Host, &hashes[1..2], 0).unwrap();
    assert_eq!(token_prefixes(&partition, &tokens)[&worker(0)], [0, 1, 4]);
    partition.remove_blocks(&worker(0), Tier::Nvme, &hashes[1..2], 0).unwrap();
    assert_eq!(
        token_prefixes(&partition, &tokens)[&worker(0)],
        [0, 1, 4],
        "the remote tier still has the block"
    );
    partition.remove_blocks(&worker(0), Tier::Remote, &hashes[1..2], 0).unwrap();
    assert_eq!(token_prefixes(&partition, &tokens)[&worker(0)], [0, 1, 1]);
}

#[test]
fn an_instance_reports_its_best_rank() {
    let (_catalog, partition) = partition(3);
    let tokens = tokens(&[1, 2, 3, 4, 5]);
    let hashes = engine_hashes(5, &tokens);
    let store = |number, tier, blocks: usize| {
        let stored = StoredBlocks {
            hashes: &hashes[..blocks],
            tokens: &tokens[..blocks * BLOCK_SIZE as usize],
            ..StoredBlocks::default()
        };
        partition.add_blocks(&worker(number), tier, &stored, 0).unwrap();
    };
    store(0, Tier::Gpu, 2);
    store(0, Tier::Host, 3);
    store(0, Tier::Nvme, 5);
    store(1, Tier::Gpu, 1);
    let mut result = QueryResult::new();
    partition.query(Query::Tokens { tokens: &tokens, salt: None }, &mut result).unwrap();
    assert_eq!((result.blocks(), result.block_size()), (5, BLOCK_SIZE));
    let all: Vec<_> = result
        .instances()
        .map(|found| {
            let rank = |rank: RankMatch| (rank.dp_rank, rank.gpu_tokens, rank.longest_tokens);
            let ranks: Vec<_> = found.ranks().map(rank).collect();
            let levels = [found.longest_tokens, found.gpu_tokens, found.host_tokens, found.disk_tokens];
            (found.instance, levels, ranks)
        })
        .collect();
    assert_eq!(
        all,
        [("engine-0", [20, 8, 12, 20], vec![(0, 8, 20), (1, 4, 4)]), ("engine-1", [0; 4], vec![(0, 0, 0)])]
    );
}

#[test]
fn the_blocks_of_a_tier_can_be_listed() {
    let (_catalog, partition) = partition(2);
    let ids = tokens(&[1, 2, 3]);
    let blocks = StoredBlocks { hashes: &[11, 12, 13], tokens: &ids, ..StoredBlocks::default() };
    partition.add_blocks(&worker(0), Tier::Gpu, &blocks, 0).unwrap();
    // The same block under another hash.
    let again =
        StoredBlocks { hashes: &[21], tokens: &ids[..BLOCK_SIZE as usize], ..StoredBlocks::default() };
    partition.add_blocks(&worker(0), Tier::Gpu, &again, 0).unwrap();
    partition.remove_blocks(&worker(0), Tier::Gpu, &[12], 0).unwrap();
    let chain = sequence(&ids);
    let mut held = vec![chain[0], chain[2]];
    held.sort_unstable();
    assert_eq!(partition.held_blocks(&worker(0), Tier::Gpu), held);
    assert_eq!(
        (partition.held_blocks(&worker(0), Tier::Host), partition.held_blocks(&worker(1), Tier::Gpu)),
        (vec![], vec![])
    );
    assert!(partition.held_blocks(&worker(7), Tier::Gpu).is_empty());
}

#[test]
fn a_block_stays_until_its_last_copy_has_left_the_gpu() {
    let (_catalog, partition) = partition(1);
    let tokens = tokens(&[1, 2, 3]);
    let hashes = engine_hashes(7, &tokens);
    let whole = StoredBlocks { hashes: &hashes, tokens: &tokens, parent: None, salt: None };
    let copy =
        StoredBlocks { hashes: &hashes[1..2], tokens: &tokens[4..8], parent: Some(hashes[0]), ..whole };
    // The repetition of a whole prefix is no copy.
    for stored in [whole, copy, whole, copy] {
        partition.add_blocks(&worker(0), Tier::Gpu, &stored, 0).unwrap();
    }
    for expected_blocks in [3, 3, 1] {
        partition.remove_blocks(&worker(0), Tier::Gpu, copy.hashes, 0).unwrap();
        assert_eq!(token_prefixes(&partition, &tokens)[&worker(0)][0], expected_blocks);
    }
}
