//! Workers with several publishers.

use hearth_proto::Tier;

use super::*;

fn store(partition: &Partition, worker: &WorkerKey, tier: Tier, blocks: &[u32]) {
    let tokens = tokens(blocks);
    let stored =
        StoredBlocks { hashes: &engine_hashes(0, &tokens), tokens: &tokens, ..StoredBlocks::default() };
    partition.add_blocks(worker, tier, &stored, 0).unwrap();
}

#[test]
fn reports_of_several_publishers_are_merged_in_queries() {
    let (catalog, partition) = partition(2);
    let (own, other) = (worker(1), worker(1).with_publisher(7));
    catalog.register(&partition_key(), &other, 0).unwrap();
    store(&partition, &own, Tier::Gpu, &[1, 2]);
    store(&partition, &other, Tier::Gpu, &[1]);
    store(&partition, &other, Tier::Host, &[1, 2, 3]);
    let chain = tokens(&[1, 2, 3, 4]);
    let held = || token_prefixes(&partition, &chain);
    assert_eq!(held(), BTreeMap::from([(worker(0), [0; 3]), (own.clone(), [2, 3, 3])]));
    assert_eq!((partition.workers(), partition.stats().workers), (vec![worker(0), own.clone()], 2));
    assert_eq!(partition.held_blocks(&own, Tier::Gpu).len(), 2, "a block that both report counts once");

    let query = Query::Tokens { tokens: &chain, salt: None };
    let mut result = QueryResult::new();
    partition.query(query, &mut result).unwrap();
    let ranks: Vec<_> = result.instances().flat_map(|found| found.ranks().collect::<Vec<_>>()).collect();
    assert_eq!(ranks.len(), 2, "{ranks:?}");
    let ends = partition.prefix_ends(query, &result);
    assert_eq!(ends.iter().map(|end| end.block).collect::<Vec<_>>(), [0, 3], "{ends:?}");

    // When one publisher removes a block or is unregistered, the reports of the other still count.
    partition.remove_blocks(&other, Tier::Gpu, &engine_hashes(0, &tokens(&[1])), 0).unwrap();
    assert_eq!(held()[&own], [2, 3, 3]);
    catalog.unregister(&partition_key(), &other).unwrap();
    assert_eq!(held()[&own], [2; 3]);
    store(&partition, &own, Tier::Host, &[1, 2, 3, 4]);
    assert_eq!(held()[&own], [2, 4, 4]);
}

#[test]
fn any_publisher_keeps_a_worker_alive() {
    let (catalog, partition) = partition(1);
    let only = worker(5).with_publisher(7);
    assert_eq!(partition.mark_seen(&worker(5), 0), Err(ChangeError::UnknownWorker));
    catalog.register(&partition_key(), &only, 0).unwrap();
    assert_eq!(partition.mark_seen(&worker(5), 0), Ok(()));
    let nothing = StoredBlocks::default();
    assert_eq!(partition.add_blocks(&worker(5), Tier::Gpu, &nothing, 0), Err(ChangeError::UnknownWorker));
    assert_eq!(partition.add_blocks(&only, Tier::Gpu, &nothing, 0), Ok(AppliedBlocks::default()));
}
