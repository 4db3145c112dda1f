//! A block is identified by its tokens, and each worker has its own hashes.

use hearth_proto::Tier;
use proptest::prelude::*;

use super::*;

fn store(
    partition: &Partition,
    number: u32,
    parent: Option<u64>,
    hashes: &[u64],
    tokens: &[u32],
) -> Result<AppliedBlocks, ChangeError> {
    let stored = StoredBlocks { parent, hashes, tokens, salt: None };
    partition.add_blocks(&worker(number), Tier::Gpu, &stored, 0)
}

#[test]
fn each_worker_has_its_own_meaning_of_a_hash() {
    let (_catalog, partition) = partition(2);
    let (one, other) = (tokens(&[1, 2, 3]), tokens(&[4, 5, 6]));
    let hashes = [10, 20, 30];
    store(&partition, 0, None, &hashes, &one).unwrap();
    store(&partition, 1, None, &hashes, &other).unwrap();
    let prefix_of = |number, tokens: &[u32]| token_prefixes(&partition, tokens)[&worker(number)][0];
    assert_eq!(
        [prefix_of(0, &one), prefix_of(0, &other), prefix_of(1, &one), prefix_of(1, &other)],
        [3, 0, 0, 3]
    );
    // Each worker appends to its own chain, and removes its own block.
    let (one_on, other_on) = (tokens(&[1, 2, 3, 7]), tokens(&[4, 5, 6, 7]));
    store(&partition, 0, Some(30), &[40], &tokens(&[7])).unwrap();
    store(&partition, 1, Some(30), &[40], &tokens(&[7])).unwrap();
    assert_eq!(
        [prefix_of(0, &one_on), prefix_of(0, &other_on), prefix_of(1, &one_on), prefix_of(1, &other_on)],
        [4, 0, 0, 4]
    );
    partition.remove_blocks(&worker(1), Tier::Gpu, &[20], 0).unwrap();
    assert_eq!([prefix_of(0, &one_on), prefix_of(1, &other_on)], [4, 1]);
}

#[test]
fn the_last_report_of_a_hash_replaces_earlier_ones() {
    let (_catalog, partition) = partition(1);
    let (one, other) = (tokens(&[1]), tokens(&[2]));
    store(&partition, 0, None, &[10], &one).unwrap();
    store(&partition, 0, None, &[10], &other).unwrap();
    let prefix_of = |tokens: &[u32]| token_prefixes(&partition, tokens)[&worker(0)][0];
    assert_eq!([prefix_of(&one), prefix_of(&other)], [0, 1]);
    // The same holds within one report.
    store(&partition, 0, None, &[10, 10], &tokens(&[3, 4])).unwrap();
    assert_eq!([prefix_of(&other), prefix_of(&tokens(&[3]))], [0, 0]);
    partition.remove_blocks(&worker(0), Tier::Gpu, &[10], 0).unwrap();
    let stats = partition.stats();
    assert_eq!((stats.copies, stats.index.blocks), (0, 0));
}

#[test]
fn a_prompt_identifies_its_orphans_and_their_ancestors() {
    let (_catalog, partition) = partition(3);
    let chain = tokens(&[1, 2, 3, 4, 5]);
    let hashes = engine_hashes(7, &chain);
    // Worker 0 has continued the prompt twice, worker 1 once, and worker 2 has continued another one.
    store(&partition, 0, Some(hashes[1]), &hashes[2..3], &tokens(&[3])).unwrap();
    store(&partition, 0, Some(hashes[2]), &hashes[3..4], &tokens(&[4])).unwrap();
    store(&partition, 1, Some(hashes[1]), &hashes[2..3], &tokens(&[3])).unwrap();
    store(&partition, 2, Some(hashes[1]), &[99], &tokens(&[9])).unwrap();
    let held = || token_prefixes(&partition, &chain).into_values().map(|[gpu, ..]| gpu).collect::<Vec<_>>();
    assert_eq!(held(), [0, 0, 0]);

    let prompt = StoredBlocks { hashes: &hashes, tokens: &chain, ..StoredBlocks::default() };
    partition.resolve_orphans(&prompt, 0);
    assert_eq!(held(), [4, 3, 0]);

    // Later events apply to the recovered blocks, and the same prompt does not bring evicted ones back.
    store(&partition, 0, Some(hashes[3]), &hashes[4..], &tokens(&[5])).unwrap();
    partition.remove_blocks(&worker(1), Tier::Gpu, &hashes[1..3], 0).unwrap();
    partition.resolve_orphans(&prompt, 0);
    assert_eq!(held(), [5, 1, 0]);
}

#[test]
fn blocks_with_unknown_parents_keep_the_hashes_of_their_engine() {
    let (_catalog, partition) = partition(1);
    let chain = tokens(&[1, 2, 3]);
    store(&partition, 0, None, &[10, 20, 30], &chain).unwrap();
    store(&partition, 0, Some(99), &[40], &tokens(&[4])).unwrap();
    assert_eq!(token_prefixes(&partition, &tokens(&[4]))[&worker(0)], [0; 3], "it starts no chain");
    assert_eq!(store(&partition, 0, None, &[40], &tokens(&[4, 5])), Err(ChangeError::TokensMismatch));
    // The sequence hash of a block without tokens is unknown, so its successors use the engine's hashes too.
    store(&partition, 0, Some(30), &[50], &[]).unwrap();
    store(&partition, 0, Some(50), &[60], &tokens(&[6])).unwrap();
    let named = [&sequence(&chain)[..], &[50, 60]].concat();
    assert_eq!(prefixes(&partition, Query::SequenceHashes(&named))[&worker(0)], [5; 3]);
    // A removed block is an unknown parent too.
    let removed = partition.remove_blocks(&worker(0), Tier::Gpu, &[30, 31], 0).unwrap();
    assert_eq!((removed.changed, removed.unchanged), (1, 1));
    store(&partition, 0, Some(30), &[41], &tokens(&[4])).unwrap();
    assert!(partition.held_blocks(&worker(0), Tier::Gpu).contains(&41));
    let unknown = WorkerKey::new("engine-0", 9).unwrap();
    let stored = StoredBlocks { hashes: &[1], ..StoredBlocks::default() };
    assert_eq!(partition.add_blocks(&unknown, Tier::Gpu, &stored, 0), Err(ChangeError::UnknownWorker));
    assert_eq!(partition.remove_blocks(&unknown, Tier::Gpu, &[1], 0), Err(ChangeError::UnknownWorker));
    assert_eq!(partition.mark_seen(&unknown, 0), Err(ChangeError::UnknownWorker));
}

#[test]
fn salts_and_adapters_separate_chains() {
    let catalog = catalog();
    let key = |lora| PartitionKey::new("model", "tenant", lora, BLOCK_SIZE).unwrap();
    let plain = catalog.register(&key(None), &worker(0), 0).unwrap();
    let adapted = catalog.register(&key(Some("adapter")), &worker(0), 0).unwrap();
    let tokens = tokens(&[1, 2]);
    let stored = StoredBlocks { hashes: &[10, 20], tokens: &tokens, ..StoredBlocks::default() };
    adapted.add_blocks(&worker(0), Tier::Gpu, &stored, 0).unwrap();
    assert_eq!(token_prefixes(&adapted, &tokens)[&worker(0)], [2, 2, 2]);
    assert_eq!(token_prefixes(&plain, &tokens)[&worker(0)], [0, 0, 0]);
    let locals = hashes::local_hashes(&tokens, BLOCK_SIZE, Some("adapter"), None);
    assert_eq!(prefixes(&adapted, Query::LocalHashes(&locals))[&worker(0)], [2, 2, 2]);
    plain.add_blocks(&worker(0), Tier::Gpu, &StoredBlocks { salt: Some("a"), ..stored }, 0).unwrap();
    assert_eq!(token_prefixes(&plain, &tokens)[&worker(0)], [0, 0, 0]);
    assert_eq!(prefixes(&plain, Query::Tokens { tokens: &tokens, salt: Some("a") })[&worker(0)], [2, 2, 2]);
}

#[test]
fn blocks_inherit_the_salt_of_their_parent() {
    let (_catalog, partition) = partition(1);
    let (chain, on) = (tokens(&[1, 2, 3]), tokens(&[1, 2, 3, 4]));
    let salted = StoredBlocks { hashes: &[10, 20], tokens: &chain[..8], salt: Some("a"), parent: None };
    partition.add_blocks(&worker(0), Tier::Gpu, &salted, 0).unwrap();
    store(&partition, 0, Some(20), &[30], &tokens(&[3])).unwrap();
    let prefix_of =
        |tokens: &[u32], salt| prefixes(&partition, Query::Tokens { tokens, salt })[&worker(0)][0];
    assert_eq!(
        [prefix_of(&chain, Some("a")), prefix_of(&chain, Some("b")), prefix_of(&chain, None)],
        [3, 0, 0]
    );
    // The salt is also inherited in another tier, and replaced when a hash is reported again.
    partition.remove_blocks(&worker(0), Tier::Gpu, &[30], 0).unwrap();
    let offloaded = StoredBlocks { parent: Some(20), hashes: &[30], tokens: &tokens(&[3]), salt: None };
    partition.add_blocks(&worker(0), Tier::Host, &offloaded, 0).unwrap();
    store(&partition, 0, Some(30), &[40], &tokens(&[4])).unwrap();
    assert_eq!(prefixes(&partition, Query::Tokens { tokens: &on, salt: Some("a") })[&worker(0)], [2, 4, 4]);
    store(&partition, 0, None, &[10, 20, 30], &chain).unwrap();
    store(&partition, 0, Some(30), &[40], &tokens(&[4])).unwrap();
    assert_eq!([prefix_of(&on, None), prefix_of(&on, Some("a"))], [4, 0]);
}

#[test]
fn a_name_keeps_its_tiers_when_its_tokens_are_reported() {
    let (_catalog, partition) = partition(1);
    let chain = tokens(&[1, 2]);
    let by_name = StoredBlocks { hashes: &[10, 20], ..StoredBlocks::default() };
    partition.add_blocks(&worker(0), Tier::Host, &by_name, 0).unwrap();
    assert_eq!(prefixes(&partition, Query::SequenceHashes(&[10, 20]))[&worker(0)], [0, 2, 2]);
    store(&partition, 0, None, &[10, 20], &chain).unwrap();
    partition.remove_blocks(&worker(0), Tier::Gpu, &[10, 20], 0).unwrap();
    assert_eq!(token_prefixes(&partition, &chain)[&worker(0)], [0, 2, 2]);
    assert_eq!(prefixes(&partition, Query::SequenceHashes(&[10, 20]))[&worker(0)], [0, 0, 0]);
    assert_eq!(partition.stats().index.blocks, 2);
}

#[derive(Clone, Debug)]
enum FalseReport {
    Stored { tier: Tier, parent: Option<u64>, hashes: Vec<u64>, blocks: Option<Vec<u32>> },
    Removed { tier: Tier, hashes: Vec<u64> },
}

fn false_report() -> impl Strategy<Value = FalseReport> {
    let hash = || 0..24_u64;
    let tier = || prop::sample::select(&Tier::ALL[..]);
    let hashes = || prop::collection::vec(hash(), 1..8);
    prop_oneof![
        3 => (tier(), prop::option::of(hash()), hashes(), prop::option::of(prop::collection::vec(0..4_u32, 8)))
            .prop_map(|(tier, parent, hashes, blocks)| FalseReport::Stored { tier, parent, hashes, blocks }),
        1 => (tier(), hashes()).prop_map(|(tier, hashes)| FalseReport::Removed { tier, hashes }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: if cfg!(miri) { 2 } else { 256 }, ..ProptestConfig::default() })]

    #[test]
    fn false_reports_do_not_affect_other_workers(
        reports in prop::collection::vec((false_report(), any::<bool>()), 0..40),
        len in 1..12_usize,
        dropped in 0..12_u64,
    ) {
        // The honest worker uses the numbers from 0 on as hashes. The other worker uses the same numbers for
        // arbitrary blocks, and sometimes reports the honest worker's sequence hashes as its own hashes.
        let (_catalog, partition) = partition(2);
        let honest = tokens(&[0, 1, 2, 3, 0, 1, 2, 3, 0, 1, 2, 3]);
        let (hashes, blocks): (Vec<u64>, _) = ((0..12).collect(), sequence(&honest));
        let apply = |report: &FalseReport| match report {
            FalseReport::Stored { tier, parent, hashes, blocks: false_blocks } => {
                let reported = false_blocks.as_ref().map(|blocks| tokens(&blocks[..hashes.len()]));
                let tokens = reported.unwrap_or_default();
                let truths: Vec<u64> =
                    hashes.iter().map(|at| blocks.get(*at as usize).copied().unwrap_or(*at)).collect();
                let hashes = if false_blocks.is_some() { hashes } else { &truths };
                let stored = StoredBlocks { parent: *parent, hashes, tokens: &tokens, salt: None };
                let _ = partition.add_blocks(&worker(0), *tier, &stored, 0);
            }
            FalseReport::Removed { tier, hashes } => {
                partition.remove_blocks(&worker(0), *tier, hashes, 0).unwrap();
            }
        };
        for (report, _) in reports.iter().filter(|(_, is_first)| *is_first) {
            apply(report);
        }
        store(&partition, 1, None, &hashes[..len], &honest[..len * BLOCK_SIZE as usize]).unwrap();
        for (report, _) in reports.iter().filter(|(_, is_first)| !is_first) {
            apply(report);
        }
        prop_assert_eq!(token_prefixes(&partition, &honest)[&worker(1)], [len as u32; 3]);
        partition.remove_blocks(&worker(1), Tier::Gpu, &[dropped], 0).unwrap();
        prop_assert_eq!(token_prefixes(&partition, &honest)[&worker(1)], [len.min(dropped as usize) as u32; 3]);
        partition.clear_worker(&worker(0), 0).unwrap();
        partition.clear_worker(&worker(1), 0).unwrap();
        prop_assert_eq!(partition.stats().index.blocks, 0);
    }
}
