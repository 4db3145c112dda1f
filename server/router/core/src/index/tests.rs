//! Compares the index with an oracle that has a set of blocks for each member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use proptest::prelude::*;

use super::*;

/// Some of these members share words, and others do not.
const MEMBERS: [u16; 5] = [0, 1, 27, 28, 900];
const SEED: [u64; 2] = [0x1234_5678_9abc_def1, 0xfedc_ba98_7654_3217];

/// Returns the hashes of a chain. Each covers all blocks before it.
fn hashes(blocks: &[u8]) -> Vec<u64> {
    let mut hash = 0_u64;
    let next = |block: &u8| {
        hash = (hash.rotate_left(5) ^ (u64::from(*block) + 1)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        hash
    };
    blocks.iter().map(next).collect()
}

#[derive(Default)]
struct Oracle(BTreeMap<u16, BTreeSet<u64>>);

impl Oracle {
    fn of(&mut self, member: u16) -> &mut BTreeSet<u64> {
        self.0.entry(member).or_default()
    }

    fn find(&self, chain: &[u64]) -> Vec<(Member, u32)> {
        let prefix =
            |held: &BTreeSet<u64>| chain.iter().take_while(|hash| held.contains(hash)).count() as u32;
        let all = self.0.iter().map(|(member, held)| (Member(*member), prefix(held)));
        all.filter(|(_, len)| *len > 0).collect()
    }

    fn blocks(&self) -> usize {
        self.0.values().flatten().collect::<BTreeSet<_>>().len()
    }
}

fn lookup(index: &PrefixIndex, chain: &[u64]) -> Vec<(Member, u32)> {
    let mut matches = PrefixMatches::new(901);
    index.find(chain, &mut matches);
    in_order(&matches)
}

fn in_order(matches: &PrefixMatches) -> Vec<(Member, u32)> {
    let mut found: Vec<_> = matches.iter().collect();
    found.sort_unstable();
    found
}

#[derive(Clone, Debug)]
enum Step {
    /// A member adds a part of the chain with this number.
    Add {
        member: u16,
        chain: usize,
        from: usize,
        len: usize,
        knows_parent: bool,
    },
    /// A worker removes a part of a chain, in any order.
    Remove {
        member: u16,
        chain: usize,
        from: usize,
        len: usize,
        stride: usize,
        is_reversed: bool,
    },
    Clear {
        member: u16,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let part = || (prop::sample::select(MEMBERS.to_vec()), 0..12_usize, 0..60_usize, 1..60_usize);
    prop_oneof![
        6 => (part(), prop::bool::weighted(0.9)).prop_map(|((member, chain, from, len), knows_parent)| {
            Step::Add { member, chain, from, len, knows_parent }
        }),
        5 => (part(), 1..4_usize, any::<bool>()).prop_map(|((member, chain, from, len), stride, is_reversed)| {
            Step::Remove { member, chain, from, len, stride, is_reversed }
        }),
        1 => prop::sample::select(MEMBERS.to_vec()).prop_map(|member| Step::Clear { member }),
    ]
}

/// Chains with common prefixes.
fn chains() -> impl Strategy<Value = Vec<Vec<u64>>> {
    let branch = (0..60_usize, prop::collection::vec(0..3_u8, 1..80));
    prop::collection::vec(branch, 12).prop_map(|branches| {
        let trunk: Vec<u8> = (0..80).map(|number| number % 3).collect();
        branches.into_iter().map(|(cut, rest)| hashes(&[&trunk[..cut], &rest].concat())).collect()
    })
}

fn part(chain: &[u64], from: usize, len: usize) -> (Option<u64>, &[u64]) {
    let from = from.min(chain.len());
    let until = (from + len).min(chain.len());
    (from.checked_sub(1).map(|before| chain[before]), &chain[from..until])
}

proptest! {
    #![proptest_config(ProptestConfig { cases: if cfg!(miri) { 4 } else { 512 }, ..ProptestConfig::default() })]

    #[test]
    fn lookups_return_the_prefix_of_each_member(
        chains in chains(),
        steps in prop::collection::vec(step(), 0..if cfg!(miri) { 30 } else { 120 }),
    ) {
        let (index, mut oracle) = (PrefixIndex::new(SEED), Oracle::default());
        for step in steps {
            match step {
                Step::Add { member, chain, from, len, knows_parent } => {
                    let (parent, blocks) = part(&chains[chain], from, len);
                    let parent = parent.filter(|_| knows_parent);
                    let (known, unknown) = (oracle.of(member).len(), oracle.blocks());
                    oracle.of(member).extend(blocks);
                    let added = index.add(Member(member), parent, blocks).unwrap();
                    prop_assert_eq!(added.newly_held, oracle.of(member).len() - known);
                    // The index may keep a block for a while after its last member removed it.
                    prop_assert!(added.new_blocks <= oracle.blocks() - unknown);
                }
                Step::Remove { member, chain, from, len, stride, is_reversed } => {
                    let (_, blocks) = part(&chains[chain], from, len);
                    let mut blocks: Vec<u64> = blocks.iter().step_by(stride).copied().collect();
                    if is_reversed {
                        blocks.reverse();
                    }
                    let held = blocks.iter().filter(|hash| oracle.of(member).remove(hash)).count();
                    let removed = index.remove(Member(member), &blocks);
                    prop_assert_eq!(removed, RemoveResult { held, unknown: blocks.len() - held });
                }
                Step::Clear { member } => {
                    prop_assert_eq!(index.clear(Member(member)), oracle.of(member).len());
                    oracle.of(member).clear();
                }
            }
        }
        for chain in &chains {
            prop_assert_eq!(lookup(&index, chain), oracle.find(chain));
            prop_assert_eq!(lookup(&index, &chain[..chain.len() / 2]), oracle.find(&chain[..chain.len() / 2]));
        }
        prop_assert!(index.stats().blocks >= oracle.blocks());
        for member in MEMBERS {
            index.clear(Member(member));
        }
        prop_assert_eq!((index.stats().blocks, index.stats().runs), (0, 0));
    }

    #[test]
    fn the_run_filter_is_empty_when_no_blocks_are_held(
        chains in chains(),
        steps in prop::collection::vec(step(), 0..60),
    ) {
        let index = PrefixIndex::new(SEED);
        for step in steps {
            match step {
                Step::Add { member, chain, from, len, .. } => {
                    let (parent, blocks) = part(&chains[chain], from, len);
                    index.add(Member(member), parent, blocks).unwrap();
                }
                Step::Remove { member, chain, from, len, .. } => {
                    index.remove(Member(member), part(&chains[chain], from, len).1);
                }
                Step::Clear { member } => {
                    index.clear(Member(member));
                }
            }
        }
        for member in MEMBERS {
            index.clear(Member(member));
        }
        prop_assert!(index.run_filter.is_empty());
    }

    #[test]
    fn false_reports_do_not_affect_other_members(
        false_chains in prop::collection::vec((prop::collection::vec(0..40_usize, 1..12), any::<bool>()), 1..6),
        cuts in prop::collection::vec(1..40_usize, 1..6),
    ) {
        // Hashes of one chain in any order, reported as if they were consecutive.
        let chain = hashes(&[1; 40]);
        let (index, mut oracle) = (PrefixIndex::new(SEED), Oracle::default());
        for (false_chain, is_first) in &false_chains {
            let hash = |at: &usize| if at % 5 == 4 { !chain[*at] } else { chain[*at] };
            let false_chain: Vec<u64> = false_chain.iter().map(hash).collect();
            if *is_first {
                index.add(Member(0), None, &false_chain).unwrap();
            }
        }
        for (member, cut) in MEMBERS.into_iter().skip(1).zip(&cuts) {
            index.add(Member(member), None, &chain[..*cut]).unwrap();
            oracle.of(member).extend(&chain[..*cut]);
        }
        for (false_chain, _) in false_chains.iter().filter(|(_, is_first)| !is_first) {
            let false_chain: Vec<u64> = false_chain.iter().map(|at| chain[*at]).collect();
            index.add(Member(0), Some(chain[7]), &false_chain).unwrap();
        }
        let honest: Vec<_> = lookup(&index, &chain).into_iter().filter(|(member, _)| member.0 > 0).collect();
        prop_assert_eq!(honest, oracle.find(&chain));
    }
}

/// Returns the hashes of a long chain.
fn long(seed: u64, len: usize) -> Vec<u64> {
    let next =
        |hash: &u64| Some(hash.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f));
    std::iter::successors(Some(seed), next).skip(1).take(len).collect()
}

#[test]
fn long_and_empty_chains_are_found() {
    let index = PrefixIndex::new(SEED);
    let chain = long(3, 10_000);
    assert!(lookup(&index, &chain).is_empty() && lookup(&index, &[]).is_empty());
    assert_eq!(index.add(Member(2), None, &chain), Ok(AddResult { new_blocks: 10_000, newly_held: 10_000 }));
    assert_eq!(
        index.add(Member(1), None, &chain[..9_000]),
        Ok(AddResult { new_blocks: 0, newly_held: 9_000 })
    );
    assert_eq!(index.add(Member(1), None, &[]), Ok(AddResult::default()));
    assert_eq!(lookup(&index, &chain), [(Member(1), 9_000), (Member(2), 10_000)]);
    assert_eq!(index.stats().runs, 3);
    // Members with numbers beyond the size of the result are omitted.
    let mut matches = PrefixMatches::new(2);
    index.find(&chain, &mut matches);
    assert_eq!(in_order(&matches), [(Member(1), 9_000)]);
    assert_eq!((matches.prefix_len(Member(1)), matches.prefix_len(Member(7))), (9_000, 0));
}

#[test]
fn memory_is_released() {
    let index = PrefixIndex::new(SEED);
    let empty = index.stats().bytes;
    let chains: Vec<_> = (0..200).map(|seed| long(seed, 500)).collect();
    let fill = || chains.iter().all(|chain| index.add(Member(0), None, chain).is_ok());
    assert!(fill());
    let full = index.stats().bytes;
    assert!(full < 36 * 100_000, "{full} bytes");
    for round in 0..20 {
        // Heads, tails and everything, in turn.
        for chain in &chains {
            let blocks = match round % 3 {
                0 => &chain[..300],
                1 => &chain[200..],
                _ => &chain[..],
            };
            assert_eq!(index.remove(Member(0), blocks).held, blocks.len());
        }
        assert!(fill());
        assert!(index.stats().bytes < full * 5 / 4, "{} bytes after {round} rounds", index.stats().bytes);
        assert_eq!(index.stats().blocks, 100_000);
    }
    assert_eq!(index.clear(Member(0)), 100_000);
    let stats = index.stats();
    assert_eq!((stats.blocks, stats.runs), (0, 0));
    assert!(stats.bytes < empty + full / 10, "{} bytes of {full}", stats.bytes);
}

#[test]
fn recently_used_runs_are_not_evicted() {
    let bytes_max = 1 << 20;
    let index = PrefixIndex::new(SEED);
    assert_eq!(index.eviction_candidate(), None);
    let wanted = long(1_000_000, 200);
    index.add(Member(0), None, &wanted).unwrap();
    for seed in 0..2_000 {
        index.set_now(seed as u32);
        assert_eq!(lookup(&index, &wanted), [(Member(0), 200)]);
        index.add(Member(1), None, &long(seed, 100)).unwrap();
        while index.bytes() > bytes_max {
            assert!(index.evict(index.eviction_candidate().unwrap(), |_| ()) >= 100);
        }
        // Eviction stops at the limit instead of freeing half of the memory.
        assert!(seed < 1_000 || index.stats().blocks * 40 > bytes_max, "{:?}", index.stats());
    }
    let stats = index.stats();
    assert!(stats.evicted_copies > 100_000 && stats.evicted_runs > 1_000, "{stats:?}");
    assert_eq!(lookup(&index, &long(1_999, 100)), [(Member(1), 100)], "the newest block is held");
    assert!(lookup(&index, &long(0, 100)).is_empty(), "the oldest block was evicted");
    // Evicted blocks are unknown when the member removes them.
    assert_eq!(index.remove(Member(1), &long(0, 100)), RemoveResult { held: 0, unknown: 100 });
}

#[test]
fn eviction_skips_freed_run_numbers() {
    let index = PrefixIndex::new(SEED);
    let chain = long(3, 2_000);
    assert!(chain.iter().all(|hash| index.add(Member(0), None, &[*hash]).is_ok()));
    let (last, others) = chain.split_last().unwrap();
    assert_eq!(index.remove(Member(0), others).held, others.len());
    // Each call checks only a few numbers, and one of the calls finds the remaining run.
    let looks = (0..).take_while(|_| index.eviction_candidate().is_none()).count();
    assert!((10..2_000).contains(&looks), "{looks}");
    assert!(index.holds(Member(0), *last));
}

#[test]
fn readers_see_unchanged_members_during_writes() {
    let rounds = if cfg!(miri) { 3 } else { 300 };
    let index = PrefixIndex::new(SEED);
    // Member 0 always holds all chains. The others add and remove blocks in the same runs.
    let trunk = long(5, 120);
    let chains: Vec<Vec<u64>> =
        (0..8_u64).map(|seed| [&trunk[..], &long(100 + seed, 200)].concat()).collect();
    assert!(chains.iter().all(|chain| index.add(Member(0), None, chain).is_ok()));
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writers: Vec<_> = (1..4)
            .map(|member| {
                let (index, chains) = (&index, &chains);
                scope.spawn(move || {
                    for round in 0..rounds {
                        let chain = &chains[(round + usize::from(member)) % chains.len()];
                        let own = long(1_000 * u64::from(member) + round as u64, 60);
                        index.add(Member(member), None, chain).unwrap();
                        index.add(Member(member), Some(chain[150]), &own).unwrap();
                        index.remove(Member(member), &chain[20..250]);
                        index.remove(Member(member), &own);
                        index.remove(Member(member), chain);
                    }
                })
            })
            .collect();
        let readers: Vec<_> = (0..2)
            .map(|_| {
                scope.spawn(|| {
                    let mut matches = PrefixMatches::new(4);
                    while !is_over.load(Ordering::Relaxed) {
                        for chain in &chains {
                            index.find(chain, &mut matches);
                            assert_eq!(matches.prefix_len(Member(0)), 320);
                        }
                    }
                })
            })
            .collect();
        for writer in writers {
            writer.join().unwrap();
        }
        is_over.store(true, Ordering::Relaxed);
        for reader in readers {
            reader.join().unwrap();
        }
    });
    for chain in &chains {
        assert_eq!(lookup(&index, chain), [(Member(0), 320)]);
    }
    assert_eq!(index.clear(Member(0)), 120 + 8 * 200);
    assert_eq!((index.stats().blocks, index.stats().runs), (0, 0));
}

#[test]
fn a_member_that_changes_entries_is_always_found() {
    let rounds = if cfg!(miri) { 20 } else { 20_000 };
    let index = PrefixIndex::new(SEED);
    let chain = long(9, 150);
    // The member moves from the first entry to the last and back. Many entries are between them.
    let add = |member, len| index.add(Member(member), None, &chain[..len]).unwrap();
    add(0, 100);
    for member in (28..8_000).step_by(28) {
        add(member, 120);
    }
    add(1, 150);
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut matches = PrefixMatches::new(2);
            while !is_over.load(Ordering::Relaxed) {
                index.find(&chain, &mut matches);
                let of = [0, 1].map(|member| matches.prefix_len(Member(member)));
                assert!(
                    of[0] == 100 && (100..=150).contains(&of[1]) && matches.iter().count() == 2,
                    "{of:?}"
                );
            }
        });
        for _ in 0..rounds {
            index.remove(Member(1), &chain[100..]);
            index.add(Member(1), Some(chain[99]), &chain[100..]).unwrap();
        }
        is_over.store(true, Ordering::Relaxed);
    });
}
