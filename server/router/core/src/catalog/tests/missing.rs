//! Explanations of blocks that no worker holds any more.

use hearth_proto::Tier;

use super::*;

const NOW_MS: u64 = 5_000;

fn store(partition: &Partition, worker: &WorkerKey, tier: Tier, blocks: &[u32], now_ms: u64) {
    let tokens = tokens(blocks);
    let hashes = sequence(&tokens);
    let stored = StoredBlocks { parent: None, hashes: &hashes, tokens: &tokens, salt: None };
    partition.add_blocks(worker, tier, &stored, now_ms).unwrap();
}

fn remove(partition: &Partition, worker: &WorkerKey, tier: Tier, blocks: &[u32], at: usize, now_ms: u64) {
    let hash = sequence(&tokens(blocks))[at];
    partition.remove_blocks(worker, tier, &[hash], now_ms).unwrap();
}

/// Returns the ends of all matches of a chain. Queries by tokens and by hashes must agree.
fn prefix_ends(partition: &Partition, blocks: &[u32]) -> Vec<(WorkerKey, usize, MissCause)> {
    let tokens = tokens(blocks);
    let hashes = sequence(&tokens);
    let [one, other] =
        [Query::Tokens { tokens: &tokens, salt: None }, Query::SequenceHashes(&hashes)].map(|query| {
            let mut result = QueryResult::new();
            partition.query(query, &mut result).unwrap();
            let ends = partition.prefix_ends(query, &result).into_iter();
            ends.map(|PrefixEnd { worker, block, cause }| (worker, block, cause)).collect::<Vec<_>>()
        });
    assert_eq!(one, other);
    one
}

fn last_eviction(partition: &Partition, blocks: &[u32], at: usize) -> Option<WorkerEviction> {
    let tokens = tokens(blocks);
    let query = Query::Tokens { tokens: &tokens, salt: None };
    let mut result = QueryResult::new();
    partition.query(query, &mut result).unwrap();
    partition.last_eviction(query, &result, at)
}

#[test]
fn evictions_report_worker_tier_and_time() {
    let (_catalog, partition) = partition(3);
    let chain = [1, 2, 3, 4];
    store(&partition, &worker(0), Tier::Gpu, &chain, NOW_MS);
    store(&partition, &worker(1), Tier::Gpu, &chain[..2], NOW_MS);
    remove(&partition, &worker(0), Tier::Gpu, &chain, 2, NOW_MS + 7);
    let evicted = MissCause::Evicted { tier: Tier::Gpu, at_ms: NOW_MS + 7 };
    let expected = [
        (worker(0), 2, evicted),
        (worker(0), 3, MissCause::ParentMissing),
        (worker(1), 2, MissCause::NeverStored),
        (worker(2), 0, MissCause::NeverStored),
    ];
    assert_eq!(prefix_ends(&partition, &chain), expected);
    let eviction = WorkerEviction { worker: Some(worker(0)), tier: Tier::Gpu, at_ms: NOW_MS + 7 };
    assert_eq!(last_eviction(&partition, &chain, 2), Some(eviction));
    assert_eq!(last_eviction(&partition, &chain, 4), None, "the position is behind the end of the chain");
    assert_eq!(last_eviction(&partition, &[1, 2, 9], 2), None, "a different block");
    // The latest removal by any worker counts.
    store(&partition, &worker(2), Tier::Host, &chain, NOW_MS);
    remove(&partition, &worker(2), Tier::Host, &chain, 2, NOW_MS + 8);
    let eviction = WorkerEviction { worker: Some(worker(2)), tier: Tier::Host, at_ms: NOW_MS + 8 };
    assert_eq!(last_eviction(&partition, &chain, 2), Some(eviction));
    assert!(
        prefix_ends(&partition, &chain).contains(&(worker(0), 2, evicted)),
        "the record of each worker is kept"
    );
}

#[test]
fn a_block_is_evicted_when_its_last_tier_drops_it() {
    let (_catalog, partition) = partition(1);
    let chain = [1, 2];
    store(&partition, &worker(0), Tier::Gpu, &chain, NOW_MS);
    store(&partition, &worker(0), Tier::Nvme, &chain, NOW_MS);
    remove(&partition, &worker(0), Tier::Gpu, &chain, 1, NOW_MS + 1);
    assert_eq!((prefix_ends(&partition, &chain), last_eviction(&partition, &chain, 1)), (vec![], None));
    remove(&partition, &worker(0), Tier::Nvme, &chain, 1, NOW_MS + 2);
    let evicted = MissCause::Evicted { tier: Tier::Nvme, at_ms: NOW_MS + 2 };
    assert_eq!(prefix_ends(&partition, &chain), [(worker(0), 1, evicted)]);
    store(&partition, &worker(0), Tier::Gpu, &chain, NOW_MS + 3);
    assert_eq!(prefix_ends(&partition, &chain), [], "the block is held again");
}

#[test]
fn the_latest_event_explains_a_missing_block() {
    let (_catalog, partition) = partition(1);
    let (chain, worker) = ([1, 2], worker(0));
    store(&partition, &worker, Tier::Gpu, &chain, NOW_MS);
    remove(&partition, &worker, Tier::Gpu, &chain, 0, NOW_MS);
    partition.record_state_loss(&worker, StateLoss::Restarted, NOW_MS + 1).unwrap();
    partition.clear_worker(&worker, NOW_MS + 1).unwrap();
    let state_lost = MissCause::StateLost { loss: StateLoss::Restarted, at_ms: NOW_MS + 1 };
    assert_eq!(prefix_ends(&partition, &chain), [(worker.clone(), 0, state_lost)]);
    store(&partition, &worker, Tier::Gpu, &chain, NOW_MS + 2);
    remove(&partition, &worker, Tier::Gpu, &chain, 1, NOW_MS + 2);
    let evicted = MissCause::Evicted { tier: Tier::Gpu, at_ms: NOW_MS + 2 };
    assert_eq!(prefix_ends(&partition, &chain), [(worker.clone(), 1, evicted)]);
    partition.clear_tier(&worker, Tier::Gpu, NOW_MS + 3).unwrap();
    let cleared = MissCause::StateLost { loss: StateLoss::Cleared, at_ms: NOW_MS + 3 };
    assert_eq!(prefix_ends(&partition, &chain), [(worker, 0, cleared)]);
    // A worker without blocks has no state to lose.
    partition.record_state_loss(&self::worker(0), StateLoss::Restarted, NOW_MS + 4).unwrap();
    assert_eq!(prefix_ends(&partition, &chain), [(self::worker(0), 0, cleared)]);
    let stranger = WorkerKey::new("stranger", 0).unwrap();
    assert_eq!(
        partition.record_state_loss(&stranger, StateLoss::Cleared, 1),
        Err(ChangeError::UnknownWorker)
    );
}

#[test]
fn unregistered_workers_are_remembered_for_a_while() {
    let (catalog, partition) = partition(2);
    let chain = [1, 2];
    store(&partition, &worker(0), Tier::Gpu, &chain, NOW_MS);
    remove(&partition, &worker(0), Tier::Gpu, &chain, 1, NOW_MS + 1);
    catalog.unregister(&partition_key(), &worker(0)).unwrap();
    let taken_out = MissCause::StateLost { loss: StateLoss::Unregistered, at_ms: NOW_MS + 1 };
    assert_eq!(
        prefix_ends(&partition, &chain),
        [(worker(1), 0, MissCause::NeverStored), (worker(0), 0, taken_out)]
    );
    let eviction = WorkerEviction { worker: Some(worker(0)), tier: Tier::Gpu, at_ms: NOW_MS + 1 };
    assert_eq!(last_eviction(&partition, &chain, 1), Some(eviction));
    // After another registration it is a new worker, and only the loss is remembered.
    catalog.register(&partition_key(), &worker(0), NOW_MS + 2).unwrap();
    assert_eq!(
        prefix_ends(&partition, &chain),
        [(worker(0), 0, taken_out), (worker(1), 0, MissCause::NeverStored)]
    );
    for number in 10..10 + crate::catalog::partition::removed_workers::REMOVED_WORKERS_MAX as u32 {
        catalog.register(&partition_key(), &worker(number), NOW_MS).unwrap();
        catalog.unregister(&partition_key(), &worker(number)).unwrap();
    }
    assert!(
        prefix_ends(&partition, &chain).contains(&(worker(0), 0, MissCause::NeverStored)),
        "too many workers were unregistered since"
    );
}

#[test]
fn memory_evictions_are_reported_as_the_cause() {
    let settings = CatalogSettings { worker_blocks_max: 8, ..CatalogSettings::new(usize::MAX, SEED) };
    let catalog = Catalog::new(settings);
    let partition = catalog.register(&partition_key(), &worker(0), 0).unwrap();
    for block in 0..9 {
        store(&partition, &worker(0), Tier::Gpu, &[block], NOW_MS + u64::from(block) * 1_000);
    }
    let too_many = MissCause::StateLost { loss: StateLoss::TooManyBlocks, at_ms: NOW_MS + 8_000 };
    assert_eq!(prefix_ends(&partition, &[0]), [(worker(0), 0, too_many)]);
}

#[test]
fn partitions_do_not_share_eviction_records() {
    let (catalog, partition) = partition(1);
    let other_key = PartitionKey::new("model", "other", None, BLOCK_SIZE).unwrap();
    let other = catalog.register(&other_key, &worker(0), 0).unwrap();
    store(&partition, &worker(0), Tier::Gpu, &[1], NOW_MS);
    remove(&partition, &worker(0), Tier::Gpu, &[1], 0, NOW_MS);
    assert!(last_eviction(&partition, &[1], 0).is_some());
    assert_eq!(last_eviction(&other, &[1], 0), None, "INV-TENANT");
    assert_eq!(prefix_ends(&other, &[1]), [(worker(0), 0, MissCause::NeverStored)], "INV-TENANT");
}
