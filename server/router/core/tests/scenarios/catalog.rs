//! Scenarios for the catalog: workers of a partition are added, removed and report blocks during queries.

use std::collections::BTreeMap;
use std::sync::Arc;

use hearth_proto::Tier;
use hearth_router::catalog::{
    Catalog, CatalogSettings, Partition, PartitionKey, Query, QueryResult, StoredBlocks, WorkerKey,
};
use shuttle::thread::scope;

struct CatalogFixture {
    catalog: Catalog,
    key: PartitionKey,
    partition: Arc<Partition>,
}

fn worker(number: u32) -> WorkerKey {
    WorkerKey::new("engine", number).expect("the name is valid")
}

fn chain(range: std::ops::Range<u64>) -> Vec<u64> {
    range.map(|block| block + 1).collect()
}

impl CatalogFixture {
    fn new(workers: u32) -> Self {
        Self::with_memory(workers, usize::MAX)
    }

    fn with_memory(workers: u32, bytes_max: usize) -> Self {
        let catalog = Catalog::new(CatalogSettings::new(bytes_max, [0, 0]));
        let key = PartitionKey::new("model", "", None, 1).expect("the name is valid");
        let partitions: Vec<_> =
            (0..workers).map(|number| catalog.register(&key, &worker(number), 0)).collect();
        let partition =
            partitions.into_iter().next_back().expect("there is a worker").expect("the catalog is not full");
        Self { catalog, key, partition }
    }

    fn register(&self, number: u32) {
        self.catalog.register(&self.key, &worker(number), 0).expect("the catalog is not full");
    }

    fn unregister(&self, number: u32) {
        self.catalog.unregister(&self.key, &worker(number)).expect("the worker is registered");
    }

    fn store(&self, number: u32, tier: Tier, hashes: &[u64]) {
        let stored = StoredBlocks { hashes, ..StoredBlocks::default() };
        self.partition.add_blocks(&worker(number), tier, &stored, 0).expect("the worker is registered");
    }

    fn remove(&self, number: u32, tier: Tier, hashes: &[u64]) {
        self.partition.remove_blocks(&worker(number), tier, hashes, 0).expect("the worker is registered");
    }

    /// Returns the match of each worker at each level.
    fn query(&self, chain: &[u64]) -> BTreeMap<u32, [u32; 3]> {
        let mut result = QueryResult::new();
        self.partition
            .query(Query::SequenceHashes(chain), &mut result)
            .expect("the chain is within the limit");
        let prefix = |found: hearth_router::catalog::WorkerMatch<'_>| {
            let prefix = found.prefix;
            (found.worker.dp_rank(), [prefix.gpu_blocks, prefix.host_blocks, prefix.disk_blocks])
        };
        result.workers().map(prefix).collect()
    }
}

/// A worker is removed, and workers with other blocks get its member number.
pub(super) fn member_numbers_are_reused() {
    let fixture = CatalogFixture::new(2);
    let (chain, others) = (chain(0..4), chain(10..13));
    fixture.store(0, Tier::Gpu, &chain);
    fixture.store(1, Tier::Gpu, &chain);
    scope(|threads| {
        threads.spawn(|| fixture.unregister(0));
        for number in [2, 3] {
            let (fixture, others) = (&fixture, &others);
            threads.spawn(move || {
                fixture.register(number);
                fixture.store(number, Tier::Gpu, others);
            });
        }
        threads.spawn(|| {
            let has_none = |found: &BTreeMap<u32, [u32; 3]>, number| {
                found.get(&number).is_none_or(|prefix: &[u32; 3]| *prefix == [0; 3])
            };
            let found = fixture.query(&chain);
            assert_eq!(found[&1], [4; 3], "worker 1 keeps its blocks");
            assert!([2, 3].into_iter().all(|number| has_none(&found, number)), "{found:?}");
            let found = fixture.query(&others);
            assert!([0, 1].into_iter().all(|number| has_none(&found, number)), "{found:?}");
        });
    });
    assert_eq!(fixture.query(&chain), BTreeMap::from([(1, [4; 3]), (2, [0; 3]), (3, [0; 3])]));
    assert_eq!(fixture.query(&others), BTreeMap::from([(1, [0; 3]), (2, [3; 3]), (3, [3; 3])]));
    for number in 1..4 {
        fixture.unregister(number);
    }
    let stats = fixture.partition.stats();
    assert_eq!((stats.copies, stats.index.blocks, stats.index.runs), (0, 0, 0));
}

/// A tier is reported for the first time, and starts as a copy of the tier above it, while blocks of another worker
/// move.
pub(super) fn tiers_are_added_and_removed() {
    let fixture = CatalogFixture::new(2);
    let chain = chain(0..8);
    fixture.store(0, Tier::Gpu, &chain);
    fixture.store(1, Tier::Gpu, &chain);
    fixture.remove(1, Tier::Gpu, &chain[2..5]);
    scope(|threads| {
        threads.spawn(|| fixture.remove(0, Tier::Gpu, &chain[2..5]));
        threads.spawn(|| {
            fixture.store(1, Tier::Host, &chain[2..3]);
            fixture.remove(1, Tier::Gpu, &chain[..1]);
        });
        threads.spawn(|| {
            let found = fixture.query(&chain);
            let [gpu, host, disk] = found[&1];
            assert!(gpu <= 2 && gpu <= host && host <= disk && disk <= 3, "{found:?}");
            assert!(found[&0][0] >= 2, "{found:?}");
        });
    });
    assert_eq!(fixture.query(&chain), BTreeMap::from([(0, [2; 3]), (1, [0, 0, 0])]));
    assert_eq!(fixture.query(&chain[5..]), BTreeMap::from([(0, [3; 3]), (1, [3; 3])]));
    fixture.store(1, Tier::Nvme, &chain[..1]);
    assert_eq!(fixture.query(&chain)[&1], [0, 0, 3]);
    for number in 0..2 {
        fixture.unregister(number);
    }
    let stats = fixture.partition.stats();
    assert_eq!((stats.copies, stats.index.blocks, stats.index.runs), (0, 0, 0));
}

/// Reports exceed the memory budget: blocks and then their names are removed, while workers continue to report.
pub(super) fn the_memory_limit_is_exceeded() {
    let [chain, others] = [chain(0..6), chain(10..16)];
    let bytes_max = {
        let fixture = CatalogFixture::new(2);
        fixture.store(0, Tier::Gpu, &chain);
        fixture.catalog.bytes()
    };
    let fixture = CatalogFixture::with_memory(2, bytes_max);
    scope(|threads| {
        threads.spawn(|| {
            fixture.store(0, Tier::Gpu, &chain);
            fixture.store(0, Tier::Gpu, &others);
        });
        threads.spawn(|| {
            fixture.store(1, Tier::Gpu, &others);
            fixture.remove(1, Tier::Gpu, &others[3..]);
            fixture.store(1, Tier::Gpu, &chain);
        });
        threads.spawn(|| {
            let found = fixture.query(&others);
            assert!(found.values().all(|prefix| prefix[0] <= 6 && prefix[0] == prefix[2]), "{found:?}");
        });
    });
    assert!(fixture.partition.stats().index.evicted_runs > 0);
    for number in 0..2 {
        fixture.unregister(number);
    }
    let stats = fixture.partition.stats();
    assert_eq!((stats.copies, stats.index.blocks, stats.index.runs), (0, 0, 0));
    assert_eq!(fixture.catalog.bytes(), stats.bytes, "the budget equals the size of the partitions");
}
