//! Tests of the state that routers derive from the published events, for any order of names and changes.

use std::collections::{BTreeSet, HashMap};

use hearth_proto::{BlockDelta, BlockId, BlockKey, NamespaceId, Tier, v1};
use hearth_router::events::{BatchWriter, Event, NamedBlock, decode};

use super::PUBLISHED_BATCH_BYTES;
use super::batch_log::{BatchLog, BatchLookup, PUBLISHED_BYTES_MAX};
use super::block_names::BlockNames;
use super::name_table::{NameTable, PUBLISHED_MODELS_MAX};
use super::tier_set::TierSet;

const CAPACITY_BYTES: usize = 1 << 20;

/// State of a router: hashes of stored blocks, and whether each is on disk.
type RouterView = BTreeSet<(u64, bool)>;

/// Returns the key of a block's part on one rank.
fn part(hash: u64, rank: u8) -> BlockId {
    let mut key = [rank; 32];
    key[..8].copy_from_slice(&hash.to_be_bytes());
    BlockId { namespace: NamespaceId::DEFAULT, key: BlockKey(key) }
}

fn block_names(model: &str, blocks: &[(u64, Option<u64>)], ranks: u8) -> BlockNames {
    let block = |(hash, parent): &(u64, Option<u64>)| v1::BlockName {
        hash: *hash,
        parent: *parent,
        token_ids: vec![*hash as u32; 16],
        keys: (0..ranks).map(|rank| part(*hash, rank).key.0.to_vec().into()).collect(),
        ..v1::BlockName::default()
    };
    let request = v1::NameBlocksRequest {
        model: model.into(),
        blocks: blocks.iter().map(block).collect(),
        ..v1::NameBlocksRequest::default()
    };
    BlockNames::from_request(NamespaceId::DEFAULT, request).expect("a valid request")
}

fn delta(id: BlockId, tier: Tier, added: bool) -> BlockDelta {
    BlockDelta { id, tier, added, payload_len: 1 }
}

/// Applies a batch like a router, which rejects blocks whose parent it does not know.
fn apply_batch(view: &mut RouterView, batch: BatchWriter) {
    let batch = decode(&batch.finish(0.0)).expect("a valid batch");
    for event in batch.events {
        match event {
            Event::Stored(stored) => {
                let is_known = |hash| view.contains(&(hash, false)) || view.contains(&(hash, true));
                let hash = stored.hashes[0];
                assert_eq!(stored.tokens.ids, [hash as u32; 16]);
                if stored.parent.is_none_or(is_known) {
                    view.insert((hash, stored.tier == Tier::Nvme));
                }
            }
            Event::Removed(removed) => {
                view.remove(&(removed.hashes[0], removed.tier == Tier::Nvme));
            }
            Event::Cleared { .. } => view.clear(),
            Event::UnknownRemoval => panic!("all removals can be decoded"),
        }
    }
}

fn apply_published(view: &mut RouterView, table: &mut NameTable) {
    table.take_batches().into_iter().for_each(|(_, batch)| apply_batch(view, batch));
}

fn not_stored(_: &BlockId) -> TierSet {
    TierSet::NONE
}

#[test]
fn block_is_reported_once_all_parts_are_stored() {
    let (mut table, mut view) = (NameTable::new(CAPACITY_BYTES), RouterView::new());
    let blocks = [(1, None), (2, Some(1))];
    // One part is stored before it has a name.
    table.add_names(block_names("m", &blocks, 2), |id| {
        if *id == part(1, 0) { TierSet::of(Tier::Host) } else { TierSet::NONE }
    });
    apply_published(&mut view, &mut table);
    assert!(view.is_empty());
    // The second block is complete first, but routers would reject it without its parent.
    table.observe(&[delta(part(2, 0), Tier::Host, true), delta(part(2, 1), Tier::Host, true)]);
    apply_published(&mut view, &mut table);
    assert!(view.is_empty());
    table.observe(&[delta(part(1, 1), Tier::Host, true), delta(part(1, 1), Tier::Nvme, true)]);
    apply_published(&mut view, &mut table);
    assert_eq!(view, [(1, false), (2, false)].into());
    table.observe(&[delta(part(1, 0), Tier::Nvme, true), delta(part(1, 0), Tier::Host, false)]);
    apply_published(&mut view, &mut table);
    assert_eq!(view, [(1, true), (2, false)].into());
    table.observe(&[delta(part(2, 1), Tier::Host, false), delta(part(1, 1), Tier::Nvme, false)]);
    apply_published(&mut view, &mut table);
    assert!(view.is_empty());
}

#[test]
fn the_blocks_of_a_segment_are_reported_while_any_segment_has_them() {
    let (mut table, mut view) = (NameTable::new(CAPACITY_BYTES), RouterView::new());
    let segment = |hashes: [u64; 3]| v1::BlockName {
        hash: hashes[2],
        token_ids: hashes.iter().flat_map(|hash| [*hash as u32; 16]).collect(),
        keys: vec![part(hashes[2], 0).key.0.to_vec().into()],
        inner_blocks: hashes[..2].iter().map(|&hash| v1::InnerBlock { hash, ..Default::default() }).collect(),
        ..v1::BlockName::default()
    };
    let blocks = vec![segment([1, 2, 3]), segment([1, 4, 5])];
    let mut request = v1::NameBlocksRequest { model: "m".into(), blocks, ..Default::default() };
    let names = BlockNames::from_request(NamespaceId::DEFAULT, request.clone()).expect("a valid request");
    table.add_names(names, |_| TierSet::of(Tier::Host));
    for (expected, evicted) in [(&[1, 2, 3, 4, 5][..], 3), (&[1, 4, 5], 5), (&[], 5)] {
        apply_published(&mut view, &mut table);
        assert_eq!(view, expected.iter().map(|hash| (*hash, false)).collect());
        table.observe(&[delta(part(evicted, 0), Tier::Host, false)]);
    }
    request.blocks[0].token_ids.pop();
    assert!(BlockNames::from_request(NamespaceId::DEFAULT, request).is_err(), "the blocks differ in length");
}

#[test]
fn block_named_twice_is_reported_once() {
    let (mut table, mut view) = (NameTable::new(CAPACITY_BYTES), RouterView::new());
    for expected in [vec![(1, false)], vec![]] {
        table.add_names(block_names("m", &[(1, None)], 1), |_| TierSet::of(Tier::Host));
        apply_published(&mut view, &mut table);
        assert_eq!(std::mem::take(&mut view), expected.into_iter().collect());
    }
}

#[test]
fn evicted_names_are_reported_as_removed() {
    let (mut table, mut view) = (NameTable::new(16 << 10), RouterView::new());
    for hash in 1..=1_000 {
        table.add_names(block_names("m", &[(hash, None)], 1), |_| TierSet::of(Tier::Host));
        // Names of blocks that are never stored must not displace those of stored blocks.
        table.add_names(block_names("m", &[(hash << 32, None)], 1), not_stored);
        apply_published(&mut view, &mut table);
        assert!(view.len() <= 40 && view.contains(&(hash, false)), "{view:?}");
    }
    assert!(view.len() > 20 && table.parts().len() <= 50, "{view:?}");
    for model in 1..PUBLISHED_MODELS_MAX {
        assert!(table.add_names(block_names(&model.to_string(), &[(1, None)], 1), not_stored));
    }
    assert!(!table.add_names(block_names("one too many", &[(1, None)], 1), not_stored));
}

/// Applies names, parts and lost changes in random order to chains of blocks with parts of two workers.
#[test]
fn live_and_late_subscribers_see_the_true_state() {
    for seed in 1..=200_u64 {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut random = |below: u64| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state % below
        };
        let (mut table, mut view) = (NameTable::new(CAPACITY_BYTES), RouterView::new());
        let mut store: HashMap<BlockId, TierSet> = HashMap::new();
        let parent = |hash: u64| (hash > 1).then_some(hash / 2);
        for _ in 0..300 {
            let hash = 1 + random(15);
            if random(4) == 0 {
                let tiers = |id: &BlockId| store.get(id).copied().unwrap_or_default();
                table.add_names(block_names("m", &[(hash, parent(hash))], 2), tiers);
            } else {
                let (id, added) = (part(hash, random(2) as u8), random(3) > 0);
                let tier = if random(2) == 0 { Tier::Host } else { Tier::Nvme };
                let tiers = store.entry(id).or_default();
                *tiers =
                    if added { tiers.union(TierSet::of(tier)) } else { tiers.difference(TierSet::of(tier)) };
                if random(20) == 0 {
                    // This change is lost, and the loss is detected.
                    for id in table.parts() {
                        table.set_part_tiers(&id, store.get(&id).copied().unwrap_or_default());
                    }
                } else {
                    table.observe(&[delta(id, tier, added)]);
                }
            }
            apply_published(&mut view, &mut table);
        }
        let is_stored = |hash, tier| {
            (0..2).all(|rank| {
                store.get(&part(hash, rank)).is_some_and(|tiers| tiers.intersection(TierSet::of(tier)).any())
            })
        };
        for hash in 1..=15 {
            let is_known = table.parts().contains(&part(hash, 0));
            let has_parent = parent(hash).is_none_or(|parent| view.iter().any(|(known, _)| *known == parent));
            for tier in [Tier::Host, Tier::Nvme] {
                let is_in_view = view.contains(&(hash, tier == Tier::Nvme));
                assert!(!is_in_view || is_stored(hash, tier), "seed {seed}: {hash} is not in {tier:?}");
                assert!(
                    is_in_view || !is_stored(hash, tier) || !is_known || !has_parent,
                    "seed {seed}: {hash} is in {tier:?}"
                );
            }
        }
        let mut late_view = RouterView::new();
        for ids in table.snapshot() {
            let mut batch = BatchWriter::default();
            table.write_blocks(&ids, &mut batch);
            apply_batch(&mut late_view, batch);
        }
        // A snapshot omits blocks whose ancestors were removed.
        let has_all_ancestors = |(hash, _): &&(u64, bool)| {
            std::iter::successors(Some(*hash), |hash| parent(*hash))
                .all(|hash| view.iter().any(|(known, _)| *known == hash))
        };
        assert_eq!(late_view, view.iter().filter(has_all_ancestors).copied().collect(), "seed {seed}");
    }
}

#[test]
fn batch_numbers_have_no_gaps_and_the_oldest_expire() {
    let log = BatchLog::new("node");
    let first_seq = log.newest_seq();
    assert!(matches!(log.find(first_seq), BatchLookup::Batch(batch) if batch.topic == "kv@node@"));
    assert!(
        matches!(log.find(0), BatchLookup::Expired) && matches!(log.find(first_seq + 1), BatchLookup::NotYet)
    );
    assert!(matches!(log.find(first_seq + 2), BatchLookup::Expired), "a number from another run");
    let tokens = vec![u32::MAX; PUBLISHED_BATCH_BYTES / 5];
    for number in 1..=2 * (PUBLISHED_BYTES_MAX / PUBLISHED_BATCH_BYTES) as u64 {
        let mut batch = BatchWriter::default();
        let block = NamedBlock { hash: 1, parent: None, tokens: &tokens, lora_name: None, extra_keys: &[] };
        batch.push_stored(&block, Tier::Host);
        log.push("m", batch);
        assert_eq!(log.newest_seq(), first_seq + number);
    }
    let newest_seq = log.newest_seq();
    let retained_count =
        (first_seq..=newest_seq).filter(|seq| matches!(log.find(*seq), BatchLookup::Batch(_))).count();
    assert!((40..=64).contains(&retained_count), "{retained_count}");
    assert!(matches!(log.find(newest_seq), BatchLookup::Batch(batch) if batch.topic == "kv@node@m"));
}
