//! Queries are correct while reports are applied and workers are added and removed.

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};

use hearth_proto::Tier;

use super::super::worker::LevelMembers;
use super::*;
use crate::catalog::query::QUERY_ATTEMPTS_MAX;

const ROUNDS: u32 = if cfg!(miri) { 2 } else { 150 };

fn stored<'a>(hashes: &'a [u64], tokens: &'a [u32]) -> StoredBlocks<'a> {
    StoredBlocks { hashes, tokens, ..StoredBlocks::default() }
}

#[test]
fn readers_see_unchanged_workers_during_writes() {
    let (catalog, partition) = partition(1);
    let trunk: Vec<u32> = (0..200).collect();
    let all = tokens(&trunk);
    let hashes = engine_hashes(0, &all);
    partition.add_blocks(&worker(0), Tier::Host, &stored(&hashes, &all), 0).unwrap();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writers: Vec<_> = (1..4)
            .map(|number| {
                let (catalog, partition, all) = (&catalog, &partition, &all);
                scope.spawn(move || {
                    let (key, hashes) = (worker(number), engine_hashes(u64::from(number), all));
                    for round in 0..ROUNDS {
                        catalog.register(&partition_key(), &key, 0).unwrap();
                        partition.add_blocks(&key, Tier::Gpu, &stored(&hashes, all), 0).unwrap();
                        // This splits and extends runs.
                        partition.remove_blocks(&key, Tier::Gpu, &hashes[20..180], 0).unwrap();
                        partition
                            .add_blocks(&key, Tier::Host, &stored(&hashes[..100], &all[..400]), 0)
                            .unwrap();
                        partition
                            .add_blocks(&key, Tier::Nvme, &stored(&hashes[..50], &all[..200]), 0)
                            .unwrap();
                        assert_eq!(token_prefixes(partition, all)[&key], [20, 100, 100]);
                        match round % 2 {
                            0 => assert_eq!(catalog.unregister(&partition_key(), &key), Some(120)),
                            _ => assert_eq!(partition.clear_worker(&key, 0).unwrap().changed, 120),
                        }
                        assert_eq!(
                            token_prefixes(partition, all).get(&key).copied().unwrap_or_default(),
                            [0; 3]
                        );
                    }
                })
            })
            .collect();
        let readers: Vec<_> = (0..2)
            .map(|_| {
                scope.spawn(|| {
                    let mut result = QueryResult::new();
                    while !is_over.load(Ordering::Relaxed) {
                        partition.query(Query::Tokens { tokens: &all, salt: None }, &mut result).unwrap();
                        let first = result.workers().next().unwrap();
                        let expected = TierPrefix { gpu_blocks: 0, host_blocks: 200, disk_blocks: 200 };
                        assert_eq!((first.worker, first.prefix), (&worker(0), expected));
                    }
                })
            })
            .collect();
        let outcomes: Vec<_> = writers.into_iter().map(|writer| writer.join()).collect();
        is_over.store(true, Ordering::Relaxed);
        for reader in readers {
            reader.join().unwrap();
        }
        assert!(outcomes.iter().all(Result::is_ok));
    });
    for number in 1..4 {
        catalog.unregister(&partition_key(), &worker(number));
    }
    assert_eq!(token_prefixes(&partition, &all), BTreeMap::from([(worker(0), [0, 200, 200])]));
    partition.clear_worker(&worker(0), 0).unwrap();
    let stats = partition.stats();
    assert_eq!((stats.copies, stats.index.blocks, stats.index.runs), (0, 0, 0));
}

/// A worker is unregistered during a query, and its member number passes to a worker with another chain.
#[test]
fn reused_member_numbers_are_not_mixed_up() {
    let (catalog, partition) = partition(1);
    let chains = [tokens(&[1; 5]), tokens(&[2; 5])];
    let report = |number: u32| {
        let all = &chains[number as usize % 2];
        partition.add_blocks(&worker(number), Tier::Gpu, &stored(&engine_hashes(0, all), all), 0).unwrap();
    };
    for changes in 1..=QUERY_ATTEMPTS_MAX as u32 {
        catalog.unregister(&partition_key(), &worker(1));
        catalog.register(&partition_key(), &worker(1), 0).unwrap();
        report(1);
        let (mut result, mut last) = (QueryResult::new(), 1);
        let chain = sequence(&chains[0]);
        partition.search(&mut result, |matches| {
            // The number alternates between odd workers, which do not hold the chain, and even ones, which do.
            if last <= changes {
                catalog.register(&partition_key(), &worker(9), 0).unwrap();
                catalog.unregister(&partition_key(), &worker(last));
                last += 1;
                catalog.register(&partition_key(), &worker(last), 0).unwrap();
                report(last);
                assert_eq!(partition.registry.current().members_end(), 1);
            }
            partition.index.find(&chain, matches);
        });
        let held: Vec<_> = result.workers().filter(|found| found.prefix.gpu_blocks > 0).collect();
        let is_held = last.is_multiple_of(2);
        assert_eq!(held.len(), usize::from(is_held), "{changes} changes");
        assert!(held.iter().all(|found| *found.worker == worker(last)));
        catalog.unregister(&partition_key(), &worker(last));
    }
}

/// Blocks move to other runs while a sweep visits all runs.
#[test]
fn blocks_moved_during_a_sweep_are_included() {
    let (catalog, partition) = partition(2);
    let chain = |number: u32| tokens(&[&[number], &[1_000; 63][..]].concat());
    let chains: Vec<Vec<u32>> = (0..if cfg!(miri) { 2 } else { 60 }).map(chain).collect();
    let store = |number: u32| {
        for all in &chains {
            partition
                .add_blocks(&worker(number), Tier::Gpu, &stored(&engine_hashes(0, all), all), 0)
                .unwrap();
        }
    };
    let remove = |number: u32, range: std::ops::Range<usize>| {
        for all in &chains {
            partition
                .remove_blocks(&worker(number), Tier::Gpu, &engine_hashes(0, all)[range.clone()], 0)
                .unwrap();
        }
    };
    let ends: Vec<u64> =
        chains.iter().map(|all| sequence(all)).flat_map(|all| [&all[..8], &all[48..]].concat()).collect();
    let barrier = Barrier::new(2);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..ROUNDS {
                store(1);
                barrier.wait();
                barrier.wait();
                // No worker holds the blocks in the middle any more, so the ends move to runs of their own.
                remove(1, 8..48);
                barrier.wait();
                remove(1, 0..64);
                barrier.wait();
            }
        });
        let mut is_right = true;
        for round in 0..ROUNDS {
            barrier.wait();
            store(0);
            remove(0, 8..48);
            let levels = || partition.worker(&worker(0)).unwrap().lock().levels;
            let all_hold = |levels: LevelMembers, is_held: bool| {
                let all =
                    levels.members().flat_map(|(_, member)| ends.iter().map(move |block| (member, *block)));
                all.into_iter().all(|(member, block)| partition.index.holds(member, block) == is_held)
            };
            let before = levels();
            barrier.wait();
            if round % 2 == 0 {
                partition.add_blocks(&worker(0), Tier::Host, &stored(&[7], &tokens(&[2_000])), 0).unwrap();
                is_right &= levels().members().count() == 2 && all_hold(levels(), true);
                barrier.wait();
            } else {
                catalog.unregister(&partition_key(), &worker(0)).unwrap();
                is_right &= all_hold(before, false);
                barrier.wait();
            }
            catalog.unregister(&partition_key(), &worker(0));
            catalog.register(&partition_key(), &worker(0), 0).unwrap();
            barrier.wait();
        }
        assert!(is_right);
    });
}
