//! Every limit is enforced: input beyond it is refused, or old state is forgotten and counted.

use hearth_proto::limits::{BLOCK_TOKENS_MAX, PARTITION_NAME_BYTES_MAX};
use hearth_proto::{NamespaceId, Tier};

use super::*;
use crate::catalog::query::QUERY_BLOCKS_MAX;
use crate::catalog::{PARTITION_WORKERS_MAX, PARTITIONS_MAX};
use crate::events::EVENT_BLOCKS_MAX;

#[test]
fn names_and_sizes_are_checked() {
    let long = "x".repeat(PARTITION_NAME_BYTES_MAX + 1);
    let refused = |model: &str, tenant: &str, lora: &str, size| {
        PartitionKey::new(model, tenant, Some(lora), size).is_err()
    };
    assert!(refused(&long, "", "", 16) && refused("m", &long, "", 16) && refused("m", "", &long, 16));
    assert!(refused("", "", "", 16) && refused("m", "", "", 0) && refused("m", "", "", BLOCK_TOKENS_MAX + 1));
    assert_eq!(PartitionKey::new("m", "", Some(""), 16), PartitionKey::new("m", "", None, 16));
    assert!(WorkerKey::new("", 0).is_err() && WorkerKey::new(&long, 0).is_err());
    assert_eq!(PartitionKey::new("", "", None, 16), Err(KeyError::Empty { what: "model" }));
}

#[test]
fn queries_over_the_block_limit_are_refused() {
    let (_catalog, partition) = partition(1);
    let mut result = QueryResult::new();
    let many = vec![7_u64; 100_000];
    for query in [Query::SequenceHashes(&many), Query::LocalHashes(&many)] {
        assert_eq!(partition.query(query, &mut result), Err(QueryError::TooManyBlocks { blocks: 100_000 }));
        assert_eq!(result.workers().count(), 0);
    }
    let many = vec![7_u32; (QUERY_BLOCKS_MAX + 1) * BLOCK_SIZE as usize];
    assert!(partition.query(Query::Tokens { tokens: &many, salt: None }, &mut result).is_err());
    assert!(
        partition
            .query(Query::Tokens { tokens: &many[BLOCK_SIZE as usize..], salt: None }, &mut result)
            .is_ok()
    );
    assert_eq!((result.workers().count(), result.blocks()), (1, QUERY_BLOCKS_MAX));
    partition.query(Query::SequenceHashes(&[]), &mut result).unwrap();
    assert_eq!(result.workers().map(|found| found.prefix).collect::<Vec<_>>(), [TierPrefix::default()]);
}

#[test]
fn reports_over_the_block_limit_are_refused() {
    let (_catalog, partition) = partition(1);
    let hashes: Vec<u64> = (0..=EVENT_BLOCKS_MAX as u64).collect();
    let stored = StoredBlocks { hashes: &hashes, ..StoredBlocks::default() };
    assert_eq!(partition.add_blocks(&worker(0), Tier::Gpu, &stored, 0), Err(ChangeError::TooManyBlocks));
    assert_eq!(partition.remove_blocks(&worker(0), Tier::Gpu, &hashes, 0), Err(ChangeError::TooManyBlocks));
    assert_eq!(
        partition.add_blocks(&worker(0), Tier::Gpu, &StoredBlocks::default(), 0),
        Ok(AppliedBlocks::default())
    );
}

#[test]
fn partitions_and_workers_are_limited() {
    let catalog = catalog();
    let key = |size: usize| PartitionKey::new("model", "tenant", None, size as u32).unwrap();
    for size in 1..=PARTITIONS_MAX {
        catalog.register(&key(size), &worker(0), 0).unwrap();
    }
    assert_eq!(
        catalog.register(&key(PARTITIONS_MAX + 1), &worker(0), 0).unwrap_err(),
        RegisterError::TooManyPartitions
    );
    assert!(catalog.register(&key(1), &worker(0), 0).is_ok());
    // A partition is removed with its last worker.
    assert_eq!(catalog.unregister(&key(1), &worker(0)), Some(0));
    assert_eq!(catalog.unregister(&key(1), &worker(0)), None);
    assert!(catalog.partition(&key(1)).is_none());
    let key = key(PARTITIONS_MAX + 1);
    for number in 0..PARTITION_WORKERS_MAX {
        catalog.register(&key, &worker(number as u32), 0).unwrap();
    }
    let last = worker(PARTITION_WORKERS_MAX as u32);
    assert_eq!(catalog.register(&key, &last, 0).unwrap_err(), RegisterError::TooManyWorkers);
    assert!(catalog.register(&key, &worker(0), 0).is_ok());
    assert_eq!(catalog.partition(&key).unwrap().workers().len(), PARTITION_WORKERS_MAX);
}

#[test]
fn a_query_names_the_block_size_if_there_are_several() {
    let catalog = catalog();
    let register = |model, lora, size| {
        catalog.register(&PartitionKey::new(model, "tenant", lora, size).unwrap(), &worker(0), 0).unwrap();
    };
    let select = |model, lora, block_size| {
        let selected = catalog.select(&PartitionSelector {
            namespace: NamespaceId::DEFAULT,
            model,
            tenant: "tenant",
            lora,
            block_size,
        });
        selected.map(|partition| partition.key().clone())
    };
    let key = |model, lora, size| Ok(PartitionKey::new(model, "tenant", lora, size).unwrap());
    register("model", None, 64);
    register("model", Some("adapter"), 16);
    register("another", None, 16);
    assert_eq!(select("model", None, None), key("model", None, 64));
    assert_eq!(select("model", Some(""), Some(64)), key("model", None, 64));
    assert_eq!(select("model", None, Some(16)), Err(SelectError::UnknownPartition));
    assert_eq!(select("none", None, None), Err(SelectError::UnknownPartition));
    register("model", None, 16);
    register("model", None, 128);
    assert_eq!(select("model", None, None), Err(SelectError::Ambiguous { block_sizes: vec![16, 64, 128] }));
    assert_eq!(select("model", None, Some(16)), key("model", None, 16));
    assert_eq!(select("model", Some("adapter"), None), key("model", Some("adapter"), 16));
}

#[test]
fn a_query_can_select_all_adapters_of_a_model() {
    let catalog = catalog();
    let register = |model, tenant, lora, size| {
        catalog.register(&PartitionKey::new(model, tenant, lora, size).unwrap(), &worker(0), 0).unwrap();
    };
    let select_all = |model, block_size| {
        let meant = PartitionSelector {
            namespace: NamespaceId::DEFAULT,
            model,
            tenant: "t",
            lora: Some("whatever"),
            block_size,
        };
        let lora = |partition: &Arc<Partition>| partition.key().lora().map(str::to_owned);
        catalog.select_all(&meant).map(|partitions| partitions.iter().map(lora).collect::<Vec<_>>())
    };
    register("m", "t", Some("b"), 16);
    register("m", "t", None, 16);
    register("m", "t", Some("a"), 16);
    register("m", "s", Some("c"), 16);
    register("l", "t", None, 16);
    register("n", "t", None, 32);
    assert_eq!(select_all("m", None), Ok(vec![None, Some("a".to_owned()), Some("b".to_owned())]));
    assert_eq!(select_all("m", Some(32)), Err(SelectError::UnknownPartition));
    assert_eq!(select_all("o", None), Err(SelectError::UnknownPartition));
    register("m", "t", Some("d"), 32);
    assert_eq!(select_all("m", None), Err(SelectError::Ambiguous { block_sizes: vec![16, 32] }));
    assert_eq!(select_all("m", Some(32)), Ok(vec![Some("d".to_owned())]));
}

#[test]
fn the_oldest_blocks_of_a_full_worker_are_forgotten() {
    let settings = CatalogSettings { worker_blocks_max: 64, ..CatalogSettings::new(usize::MAX, SEED) };
    let catalog = Catalog::new(settings);
    let partition = catalog.register(&partition_key(), &worker(0), 0).unwrap();
    catalog.register(&partition_key(), &worker(1), 0).unwrap();
    let report = |number: u32, chain: u32, tier| {
        let tokens = tokens(&[chain, chain, chain, chain]);
        let stored =
            StoredBlocks { hashes: &engine_hashes(1, &tokens), tokens: &tokens, ..StoredBlocks::default() };
        partition.add_blocks(&worker(number), tier, &stored, u64::from(chain) * 1_000).unwrap();
    };
    let prefix_of = |number, chain: u32| token_prefixes(&partition, &tokens(&[chain; 4]))[&worker(number)];
    report(1, 0, Tier::Gpu);
    for chain in 0..1_000 {
        report(0, chain, Tier::Gpu);
        report(0, chain, Tier::Host);
        assert!(partition.stats().copies <= 64 + 4);
        assert_eq!(prefix_of(0, chain), [4; 3], "the newest blocks are held");
    }
    let stats = partition.stats();
    assert_eq!(prefix_of(0, 0), [0; 3], "blocks without a name are not found");
    assert_eq!(prefix_of(1, 0), [4; 3], "other workers keep their blocks");
    assert_eq!(stats.index.blocks, stats.copies);
}

#[test]
fn partitions_share_a_budget_and_keep_recently_used_blocks() {
    let bytes_max = 4 << 20;
    let catalog = Catalog::new(CatalogSettings::new(bytes_max, SEED));
    let key = |model: &str| PartitionKey::new(model, "tenant", None, BLOCK_SIZE).unwrap();
    let partitions = ["idle", "busy"].map(|model| {
        catalog.register(&key(model), &worker(0), 0).unwrap();
        catalog.register(&key(model), &worker(1), 0).unwrap()
    });
    let [idle, busy] = &partitions;
    let chain = |number: u32| tokens(&(0..64).map(|block| number * 64 + block).collect::<Vec<_>>());
    let report = |partition: &Partition, number: u32, now_ms: u64| {
        let tokens = chain(number);
        let hashes = engine_hashes(u64::from(number % 2), &tokens);
        let stored = StoredBlocks { hashes: &hashes, tokens: &tokens, ..StoredBlocks::default() };
        partition.add_blocks(&worker(number % 2), Tier::Gpu, &stored, now_ms).unwrap();
    };
    let held = |partition: &Partition, number: u32| {
        token_prefixes(partition, &chain(number))[&worker(number % 2)][0]
    };
    for number in 0..200 {
        report(idle, number, 1_000);
    }
    let full = idle.stats();
    assert!(full.bytes > full.index.bytes && catalog.bytes() < bytes_max);
    let mut least = usize::MAX;
    for number in 0..4_000 {
        let now_ms = 2_000 + u64::from(number) * 1_000;
        report(busy, number, now_ms);
        assert_eq!([held(busy, number), held(idle, 7)], [64, 64], "{number}");
        let [idle, busy] = [idle, busy].map(|partition| partition.stats());
        assert_eq!(catalog.bytes(), idle.bytes + busy.bytes);
        assert!(catalog.bytes() < bytes_max + 250_000, "{number}: {}", catalog.bytes());
        if number > 2_000 {
            least = least.min(busy.index.blocks);
        }
    }
    let (old, new) = (idle.stats(), busy.stats());
    assert!(old.index.blocks < 1_000, "unused blocks are evicted first, in any partition: {old:?}");
    assert!(least * 100 > bytes_max, "the memory budget is used: at least {least} blocks");
    assert!(new.copies < new.index.blocks * 5 / 4, "names are removed with their blocks: {new:?}");
    assert_eq!(held(busy, 0), 0);
    let cause = |partition: &Partition, chain: &[u32]| {
        let (query, mut result) = (Query::Tokens { tokens: chain, salt: None }, QueryResult::new());
        partition.query(query, &mut result).unwrap();
        partition.prefix_ends(query, &result)[0].cause
    };
    let last_evicted = (0..4_000).rev().find(|number| held(busy, *number) == 0).unwrap();
    assert!(matches!(
        cause(busy, &chain(last_evicted)),
        MissCause::StateLost { loss: StateLoss::MemoryFull, .. }
    ));
    // Evicted blocks are known again when the engine reports the chain from its start.
    report(busy, 0, 5_000_000);
    assert_eq!(held(busy, 0), 64);
    for model in ["idle", "busy"] {
        for number in 0..2 {
            catalog.unregister(&key(model), &worker(number));
        }
    }
    drop(partitions);
    assert_eq!(catalog.bytes(), 0);
}

/// INV-TENANT
#[test]
fn a_namespace_keeps_its_old_blocks_and_gets_partitions_beside_a_greedy_one() {
    let catalog = Catalog::new(CatalogSettings::new(4 << 20, SEED));
    let register = |namespace, model: &str| {
        let key = PartitionKey::new(model, "tenant", None, BLOCK_SIZE).unwrap();
        catalog.register(&key.in_namespace(NamespaceId(namespace)), &worker(0), 0)
    };
    let quiet = register(1, "m").unwrap();
    let greedy = register(2, "m").unwrap();
    let chain = |number: u32| tokens(&(0..64).map(|block| number * 64 + block).collect::<Vec<_>>());
    for (partition, numbers) in [(&quiet, 0..50), (&greedy, 50..4_000)] {
        for number in numbers {
            let tokens = chain(number);
            let hashes = engine_hashes(0, &tokens);
            let stored = StoredBlocks { hashes: &hashes, tokens: &tokens, ..StoredBlocks::default() };
            partition.add_blocks(&worker(0), Tier::Gpu, &stored, u64::from(number) * 1_000).unwrap();
        }
    }
    assert!(catalog.evicted().copies > 100_000);
    assert_eq!(quiet.stats().index.blocks, 50 * 64);

    let refused = (0..=PARTITIONS_MAX).find_map(|model| register(2, &model.to_string()).err());
    assert_eq!(refused, Some(RegisterError::TooManyPartitions));
    assert!(register(3, "m").is_ok());
}

#[test]
fn memory_stays_within_the_budget_for_any_report_size() {
    let catalog = Catalog::new(CatalogSettings::new(2 << 20, SEED));
    let key = |model: &str| PartitionKey::new(model, "tenant", None, BLOCK_SIZE).unwrap();
    let [cleared, busy] =
        ["cleared", "busy"].map(|model| catalog.register(&key(model), &worker(0), 0).unwrap());
    let store = |partition: &Partition, hashes: &[u64], now_ms| {
        let stored = StoredBlocks { hashes, ..StoredBlocks::default() };
        partition.add_blocks(&worker(0), Tier::Gpu, &stored, now_ms).unwrap();
    };
    // Chains of one block each. All but one are removed.
    for block in 0..12_500 {
        store(&cleared, &[block], 1_000);
    }
    let gone: Vec<u64> = (1..12_500).collect();
    cleared.remove_blocks(&worker(0), Tier::Gpu, &gone, 1_000).unwrap();
    // Reports that exceed the free memory.
    for number in 0..10 {
        let hashes: Vec<u64> = (0..12_500).map(|block| (number << 32) + block).collect();
        for hashes in hashes.chunks(2) {
            store(&busy, hashes, 2_000 + number);
        }
        assert!(catalog.bytes() < (2 << 20) + 125_000, "{number}: {}", catalog.bytes());
    }
    let mut whole: Vec<u64> = (0..62_500).collect();
    for number in 1..8 {
        for hash in &mut whole {
            *hash += number << 40;
        }
        store(&busy, &whole, 3_000 + number);
        assert!(catalog.bytes() < 6 << 20, "{number}: {}", catalog.bytes());
    }
}
