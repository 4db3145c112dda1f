//! Tests of the catalog against an oracle, and of its limits.

mod bounds;
mod identity;
mod levels;
mod missing;
mod publishers;
mod threads;

use std::collections::BTreeMap;

use super::*;

const SEED: [u64; 2] = [0x1234_5678_9abc_def1, 0xfedc_ba98_7654_3217];
const BLOCK_SIZE: u32 = 4;

fn catalog() -> Catalog {
    Catalog::new(CatalogSettings::new(usize::MAX, SEED))
}

fn partition_key() -> PartitionKey {
    PartitionKey::new("model", "tenant", None, BLOCK_SIZE).unwrap()
}

fn worker(number: u32) -> WorkerKey {
    WorkerKey::new(&format!("engine-{}", number / 2), number % 2).unwrap()
}

/// Creates a partition with `workers` workers.
fn partition(workers: u32) -> (Catalog, Arc<Partition>) {
    let catalog = catalog();
    for number in 0..workers {
        catalog.register(&partition_key(), &worker(number), 0).unwrap();
    }
    let partition = catalog.partition(&partition_key()).unwrap();
    (catalog, partition)
}

/// Returns the tokens of a chain. Each number stands for a different block.
fn tokens(blocks: &[u32]) -> Vec<u32> {
    blocks.iter().flat_map(|block| (0..BLOCK_SIZE).map(move |at| block * BLOCK_SIZE + at)).collect()
}

fn sequence(tokens: &[u32]) -> Vec<u64> {
    hashes::sequence_hashes(&hashes::local_hashes(tokens, BLOCK_SIZE, None, None))
}

/// Returns hashes that an engine could use for the same blocks. Each seed stands for another hash function.
fn engine_hashes(seed: u64, tokens: &[u32]) -> Vec<u64> {
    let name = |block: u64| (block ^ seed).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(17);
    sequence(tokens).into_iter().map(name).collect()
}

fn prefixes(partition: &Partition, query: Query<'_>) -> BTreeMap<WorkerKey, [u32; 3]> {
    let mut result = QueryResult::new();
    partition.query(query, &mut result).unwrap();
    let prefix = |found: WorkerMatch<'_>| {
        let TierPrefix { gpu_blocks, host_blocks, disk_blocks } = found.prefix;
        (found.worker.clone(), [gpu_blocks, host_blocks, disk_blocks])
    };
    result.workers().map(prefix).collect()
}

fn token_prefixes(partition: &Partition, tokens: &[u32]) -> BTreeMap<WorkerKey, [u32; 3]> {
    prefixes(partition, Query::Tokens { tokens, salt: None })
}
