//! Tables of events that are omitted, and of batches that are refused.

use hearth_proto::Tier;
use hearth_proto::limits::EVENT_BATCH_BYTES_MAX;

use rmp::encode::{write_ext_meta, write_sint};

use super::encode::{array, batch_of, binary, encoded, map, nil, text, uint};
use super::*;
use crate::events::EVENT_BLOCKS_MAX;
use crate::events::decode::EVENT_BATCH_EVENTS_MAX;

/// Returns the members of a valid event, as a map.
fn good() -> Vec<(&'static str, Vec<u8>)> {
    vec![
        ("type", text("BlockStored")),
        ("block_hashes", array(&[uint(11), uint(12)])),
        ("parent_block_hash", uint(10)),
        ("token_ids", array(&[uint(1), uint(2), uint(3), uint(4)])),
        ("block_size", uint(2)),
        ("medium", text("GPU")),
    ]
}

/// Returns the valid event with another value for one member.
fn with(key: &'static str, value: Vec<u8>) -> Vec<u8> {
    let mut members = good();
    members.retain(|(name, _)| *name != key);
    members.push((key, value));
    map(&members)
}

fn without(key: &str) -> Vec<u8> {
    map(&good().into_iter().filter(|(name, _)| *name != key).collect::<Vec<_>>())
}

fn removed(more: &[(&'static str, Vec<u8>)]) -> Vec<u8> {
    let members = [("type", text("BlockRemoved")), ("block_hashes", array(&[uint(11), uint(12), uint(13)]))];
    map(&[&members[..], more].concat())
}

fn minus_one() -> Vec<u8> {
    vec![0xff]
}

#[test]
fn a_clear_can_name_a_tier() {
    let media = [text("GPU"), text("CPU"), text("NVME"), text(""), nil()];
    let events = media.map(|medium| map(&[("type", text("AllBlocksCleared")), ("medium", medium)]));
    let batch = decode(&batch_of(&events)).expect("the batch can be read");
    let tiers = [Some(Tier::Gpu), Some(Tier::Host), Some(Tier::Nvme), None, None];
    assert_eq!(batch.events, tiers.map(|tier| Event::Cleared { tier }));
}

#[test]
fn a_malformed_event_does_not_affect_the_others() {
    let long = vec![uint(1); EVENT_BLOCKS_MAX + 1];
    let table: Vec<(Vec<u8>, DropReason)> = vec![
        (with("type", text("BlockMigrated")), DropReason::UnknownType),
        (array(&[text("BlockMigrated"), map(&[])]), DropReason::UnknownType),
        (with("type", uint(1)), DropReason::Malformed),
        (without("type"), DropReason::Malformed),
        (array(&[]), DropReason::Malformed),
        (array(&[text("BlockStored")]), DropReason::Malformed),
        (nil(), DropReason::Malformed),
        (text("BlockStored"), DropReason::Malformed),
        (with("medium", text("MARS")), DropReason::UnknownMedium),
        (with("medium", uint(0)), DropReason::Malformed),
        (with("medium", text("EXTERNAL")), DropReason::Remote),
        (with("medium", text("OBJ")), DropReason::Remote),
        (with("locality", text("REMOTE")), DropReason::Remote),
        (with("locality", text("ELSEWHERE")), DropReason::Remote),
        (with("locality", uint(1)), DropReason::Malformed),
        (with("ownership", text("kvcr")), DropReason::Owned),
        (map(&[("type", text("AllBlocksCleared")), ("ownership", text("kvcr"))]), DropReason::Owned),
        (array(&[text("AllBlocksCleared"), text("kvcr")]), DropReason::Owned),
        (map(&[("type", text("AllBlocksCleared")), ("medium", text("MARS"))]), DropReason::UnknownMedium),
        (map(&[("type", text("AllBlocksCleared")), ("medium", text("SHARED"))]), DropReason::Remote),
        (removed(&[("locality", text("REMOTE"))]), DropReason::Remote),
        (with("block_size", minus_one()), DropReason::Malformed),
        (with("block_size", uint(1 << 32)), DropReason::Malformed),
        (with("block_size", nil()), DropReason::Malformed),
        (without("block_size"), DropReason::Malformed),
        (without("token_ids"), DropReason::Malformed),
        (with("token_ids", text("many")), DropReason::Malformed),
        (without("block_hashes"), DropReason::Malformed),
        (with("block_hashes", text("nope")), DropReason::Malformed),
        (with("block_hashes", array(&[text("11")])), DropReason::Malformed),
        (with("block_hashes", array(&[vec![0xcb, 0, 0, 0, 0, 0, 0, 0, 0]])), DropReason::Malformed),
        (with("block_hashes", array(&[binary(&[1; 7])])), DropReason::Malformed),
        (with("block_hashes", array(&[binary(&[1; 65])])), DropReason::Malformed),
        (with("block_hashes", array(&long)), DropReason::TooManyBlocks),
        (with("parent_block_hash", text("10")), DropReason::Malformed),
        (with("group_idx", minus_one()), DropReason::Malformed),
        (with("kv_cache_spec_kind", uint(1)), DropReason::Malformed),
        (removed(&[("remaining_copy_counts", array(&[uint(1)]))]), DropReason::Malformed),
        (removed(&[("remaining_copy_counts", array(&[nil(), nil(), nil()]))]), DropReason::Malformed),
    ];
    for (bad, reason) in table {
        let batch = decode(&batch_of(&[map(&good()), bad, array(&[text("AllBlocksCleared")])]));
        let batch = batch.expect("the batch can be read");
        let others: Vec<&Event> =
            batch.events.iter().filter(|event| **event != Event::UnknownRemoval).collect();
        assert_eq!(others.len(), 2, "{reason:?}");
        assert_eq!(others[1], &Event::Cleared { tier: None });
        assert_eq!(batch.dropped.iter().collect::<Vec<_>>(), [(reason, 1)]);
        assert_eq!((batch.dropped.count(reason), batch.dropped.total()), (1, 1));
    }
}

#[test]
fn malformed_removals_are_marked() {
    let removed = |hashes| map(&[("type", text("BlockRemoved")), ("block_hashes", hashes)]);
    let many: Vec<_> = (0..=EVENT_BLOCKS_MAX as u64).map(uint).collect();
    let cleared = |medium| map(&[("type", text("AllBlocksCleared")), ("medium", medium)]);
    for (event, is_unclear) in [
        (removed(array(&[text("11")])), true),
        (removed(array(&many)), true),
        (cleared(uint(0)), true),
        (cleared(text("MARS")), false),
        (with("block_hashes", array(&many)), false),
    ] {
        let batch = decode(&batch_of(&[event])).expect("the batch can be read");
        let marks = if is_unclear { vec![Event::UnknownRemoval] } else { Vec::new() };
        assert_eq!((batch.events, batch.dropped.total()), (marks, 1));
    }
}

#[test]
fn events_with_malformed_tokens_are_omitted() {
    let bad = [
        array(&[uint(1), minus_one()]),
        array(&[uint(1), uint(1 << 32)]),
        array(&[uint(1), array(&[uint(1), uint(2)])]),
        array(&[array(&[uint(1)])]),
        array(&[array(&[uint(1), uint(2)]), uint(1)]),
    ];
    for tokens in bad {
        let payload = batch_of(&[with("token_ids", tokens)]);
        let batch = decode(&payload).expect("the batch can be read");
        assert_eq!((batch.events.len(), batch.dropped.count(DropReason::Malformed)), (0, 1));
    }
}

#[test]
fn optional_fields_accept_all_known_forms() {
    let tier_of = |medium: Vec<u8>| {
        let batch = decode(&batch_of(&[with("medium", medium)])).expect("the batch can be read");
        match batch.events.as_slice() {
            [Event::Stored(stored)] => Some(stored.tier),
            _ => None,
        }
    };
    for (medium, tier) in [
        ("GPU", Tier::Gpu),
        ("gpu", Tier::Gpu),
        ("DEVICE", Tier::Gpu),
        ("CPU", Tier::Host),
        ("CPU_PINNED", Tier::Host),
        ("CPU_TIER1", Tier::Host),
        ("CPU_TIER2", Tier::Nvme),
        ("DISK", Tier::Nvme),
        ("NVME", Tier::Nvme),
        ("STORAGE", Tier::Nvme),
        ("FS", Tier::Nvme),
    ] {
        assert_eq!(tier_of(text(medium)), Some(tier), "{medium}");
    }
    assert_eq!([nil(), text("")].map(tier_of), [Some(Tier::Gpu); 2]);
    // A chunk that vLLM has offloaded has neither tokens nor a block size.
    let events = [
        with("block_size", uint(0)),
        with("token_ids", array(&[])),
        with("lora_id", text("of a process")),
        with("lora_name", map(&[("cache_salt", text("salt"))])),
        with("extra_keys", array(&[nil(), array(&[text("mm"), array(&[binary(&[1]), uint(0)])])])),
        with("block_hashes", array(&[])),
        with("locality", text("LOCAL")),
        with("kv_cache_spec_kind", text("of_the_future")),
        map(&[good(), vec![("of_the_future", vec![0xd4, 1, 2])]].concat()),
    ];
    let batch = decode(&batch_of(&events)).expect("the batch can be read");
    assert_eq!((batch.events.len(), batch.dropped.total()), (events.len(), 0));
}

#[test]
fn the_first_block_with_other_keys_than_the_adapter_is_reported() {
    let first = |extra_keys: Vec<u8>| {
        let members = [("lora_name", text("adapter")), ("extra_keys", extra_keys)];
        let event = map(&[good(), members.to_vec()].concat());
        let batch = decode(&batch_of(&[event])).expect("the batch can be read");
        let Event::Stored(stored) = &batch.events[0] else { panic!("{batch:?}") };
        stored.first_with_other_keys
    };
    let lora = || array(&[text("adapter")]);
    for none in [nil(), array(&[]), array(&[nil(), nil()]), array(&[lora(), nil(), array(&[])])] {
        assert_eq!(first(none), None);
    }
    let image = array(&[text("adapter"), array(&[text("image"), uint(7)])]);
    assert_eq!(first(array(&[nil(), image])), Some(1));
    // The events have a parent, so the text is no salt.
    for some in [array(&[array(&[text("salt")])]), array(&[uint(1)]), text("salt")] {
        assert_eq!(first(some), Some(0));
    }
}

#[test]
fn a_salt_is_read_from_every_field() {
    let read = |members: &[(&'static str, Vec<u8>)]| {
        let event = map(&[good(), members.to_vec()].concat());
        let batch = decode(&batch_of(&[event])).expect("the batch can be read");
        let Event::Stored(stored) = &batch.events[0] else { panic!("{batch:?}") };
        (stored.salt.as_deref().map(str::to_owned), stored.first_with_other_keys)
    };
    let (mark, lora) = (|| text("dynamo-cache-salt:a:b"), || ("lora_name", text("adapter")));
    let keys = |blocks: &[Vec<u8>]| ("extra_keys", array(blocks));
    let salt = |salt: &str| Some(salt.to_owned());
    assert_eq!(read(&[]), (None, None));
    assert_eq!(read(&[keys(&[array(&[mark()]), nil()])]), (salt("a:b"), None));
    assert_eq!(read(&[lora(), keys(&[array(&[text("adapter"), mark()])])]), (salt("a:b"), None));
    assert_eq!(read(&[("cache_salt", text("a"))]), (salt("a"), None));
    assert_eq!(read(&[("cache_salt", text("")), ("cache_salt", nil())]), (None, None));
    assert_eq!(read(&[("lora_name", map(&[vec![("cache_salt", text("a"))]].concat()))]), (salt("a"), None));
    // As vLLM publishes it, and with the kinds of keys, which it omits until its consumers know them.
    let start = || ("parent_block_hash", nil());
    for bare in [array(&[text("adapter"), text("adapter")]), array(&[text("adapter"), text("a")])] {
        assert_eq!(read(&[start(), lora(), keys(&[bare, nil()])]).1, None);
    }
    assert_eq!(read(&[start(), keys(&[array(&[text("a")])])]), (salt("a"), None));
    let tagged =
        [array(&[text("lora"), text("adapter"), text("/path")]), array(&[text("cache_salt"), text("a")])];
    assert_eq!(read(&[start(), lora(), keys(&[array(&tagged), nil()])]), (salt("a"), None));
    let image = array(&[array(&[text("image"), uint(3)])]);
    assert_eq!(read(&[start(), keys(&[array(&[text("a")]), nil(), image])]), (salt("a"), Some(2)));
    // A salt that is repeated, belongs to a later block, or has other keys beside it.
    for keys in [
        keys(&[array(&[mark(), mark()])]),
        keys(&[nil(), array(&[mark()])]),
        keys(&[array(&[mark(), text("image")])]),
    ] {
        assert!(read(&[keys]).1.is_some());
    }
}

#[test]
fn a_block_with_other_copies_is_not_removed() {
    let payload = batch_of(&[removed(&[("remaining_copy_counts", array(&[uint(0), uint(2), uint(0)]))])]);
    let batch = decode(&payload).expect("the batch can be read");
    let expected = RemovedEvent { hashes: vec![11, 13], tier: Tier::Gpu, group: None };
    assert_eq!(batch.events, [Event::Removed(expected)]);
}

#[test]
fn binary_hashes_are_truncated_to_their_last_bytes() {
    for len in [8, 16, 32, 64] {
        let hash: Vec<u8> = (0..len).collect();
        let payload = batch_of(&[with("block_hashes", array(&[binary(&hash)]))]);
        let batch = decode(&payload).expect("the batch can be read");
        let Event::Stored(stored) = &batch.events[0] else { panic!("{batch:?}") };
        let end: Vec<u8> = (len - 8..len).collect();
        assert_eq!(stored.hashes, [u64::from_be_bytes(end.try_into().unwrap())]);
    }
}

#[test]
fn every_kind_of_value_is_skipped() {
    let mut forms = vec![nil(), vec![0xc2], vec![0xc3], vec![0xca, 0, 0, 0, 0], vec![0xcb; 9]];
    forms.extend([1, 200, 60_000, 1 << 20, 1 << 40].map(uint));
    forms
        .extend([-1, -100, -30_000, -(1 << 20), -(1 << 40)].map(|value| encoded(|to| write_sint(to, value))));
    for len in [0, 1, 2, 3, 4, 8, 16, 31, 32, 255, 256, 70_000] {
        forms.push(text(&"x".repeat(len)));
        forms.push(binary(&vec![0xc1; len]));
        forms.push(array(&vec![nil(); len]));
        forms.push(map(&vec![("key", uint(1)); len]));
        forms.push([encoded(|to| write_ext_meta(to, len as u32, 7)), vec![0xc1; len]].concat());
    }
    let read = |payload: &[u8]| decode(payload).expect("the batch can be read");
    let future = read(&batch_of(&[with("of_the_future", array(&forms))]));
    assert_eq!((future.events.len(), future.dropped.total()), (1, 0));
    for form in forms {
        let batch = read(&batch_of(&[form.clone(), map(&good())]));
        assert_eq!((batch.events.len(), batch.dropped.total()), (1, 1), "{:02x?}", &form[..1]);
    }
}

#[test]
fn errors_name_the_position_of_the_malformed_byte() {
    let time = || vec![0xcb, 0, 0, 0, 0, 0, 0, 0, 0];
    let rank = |rank| array(&[time(), array(&[]), rank]);
    let unexpected = |at, expected| DecodeError::Unexpected { at, expected };
    let table: Vec<(Vec<u8>, DecodeError)> = vec![
        (vec![], DecodeError::Truncated { at: 0 }),
        (vec![0xc1], DecodeError::Reserved { at: 0 }),
        (nil(), unexpected(0, "a batch")),
        (array(&[]), unexpected(0, "a batch with events")),
        (array(&[time()]), unexpected(0, "a batch with events")),
        (map(&[("events", array(&[]))]), unexpected(0, "a batch with a time")),
        (
            map(&[("events", array(&[])), ("events", array(&[]))]),
            unexpected(9, "a new key (`events` is repeated)"),
        ),
        (array(&[text("now"), array(&[])]), unexpected(1, "a time")),
        (array(&[time(), map(&[])]), unexpected(10, "an array of events")),
        (rank(minus_one()), unexpected(11, "a data-parallel rank")),
        (rank(text("0")), unexpected(11, "a data-parallel rank")),
        ([rank(nil()), nil()].concat(), DecodeError::Trailing { at: 12 }),
        // Lengths that exceed the payload.
        (vec![0xdd, 0xff, 0xff, 0xff, 0xff], DecodeError::Truncated { at: 0 }),
        (vec![0xdf, 0xff, 0xff, 0xff, 0xff, 0xc0], DecodeError::Truncated { at: 0 }),
        (array(&[time(), vec![0xdd, 0, 0, 0, 9]]), DecodeError::Truncated { at: 10 }),
        (array(&[time(), array(&[vec![0xdb, 0xff, 0xff, 0xff, 0xff]])]), DecodeError::Truncated { at: 11 }),
        (
            array(&[time(), array(&[vec![0xc9, 0xff, 0xff, 0xff, 0xff, 1]])]),
            DecodeError::Truncated { at: 11 },
        ),
        (
            array(&[time(), array(&[array(&[text("BlockStored"), vec![0x91, 0xc1]])])]),
            DecodeError::Reserved { at: 25 },
        ),
        (array(&[time(), array(&[vec![0xce, 0, 0]])]), DecodeError::Truncated { at: 11 }),
    ];
    for (payload, error) in table {
        assert_eq!(decode(&payload), Err(error), "{payload:02x?}");
    }
    let long = vec![0; EVENT_BATCH_BYTES_MAX + 1];
    assert_eq!(decode(&long), Err(DecodeError::TooLong { len: long.len() }));
    let many = batch_of(&vec![nil(); EVENT_BATCH_EVENTS_MAX + 1]);
    let error = DecodeError::TooManyEvents { count: EVENT_BATCH_EVENTS_MAX + 1 };
    assert_eq!(decode(&many), Err(error));
}
