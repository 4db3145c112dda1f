//! Properties for arbitrary bytes, and for all events in all layouts.

use hearth_proto::Tier;
use proptest::prelude::*;

use super::encode::{Layout, batch_of};
use super::*;

/// Maximum memory of a decoded batch for each byte of its payload: an event takes at least 15 bytes, a hash and a
/// token at least one, and a list of events may be half empty.
const MEMORY_PER_BYTE_MAX: usize = 2 * size_of::<Event>() / 15 + 8 + 4;

/// Returns the memory of a decoded batch in bytes.
fn memory_bytes(batch: &Batch) -> usize {
    let of_event = |event: &Event| match event {
        Event::Stored(stored) => {
            let name = stored.lora_name.as_ref().map_or(0, |name| name.len());
            8 * stored.hashes.capacity() + 4 * stored.tokens.ids.capacity() + name
        }
        Event::Removed(removed) => 8 * removed.hashes.capacity(),
        Event::Cleared { .. } | Event::UnknownRemoval => 0,
    };
    size_of::<Event>() * batch.events.capacity() + batch.events.iter().map(of_event).sum::<usize>()
}

fn event() -> impl Strategy<Value = Event> {
    let tier = prop_oneof![Just(Tier::Gpu), Just(Tier::Host), Just(Tier::Nvme)];
    let kind = prop_oneof![
        Just(SpecKind::Full),
        Just(SpecKind::Windowed),
        Just(SpecKind::Recurrent),
        Just(SpecKind::Other)
    ];
    let hashes = prop::collection::vec(any::<u64>(), 0..20);
    let lora_name = prop::option::of(".{0,9}");
    let numbers = (any::<Option<u64>>(), any::<u32>(), any::<Option<u32>>());
    let tokens = (prop::collection::vec(any::<u32>(), 0..40), any::<bool>());
    let parts = (hashes, tier, lora_name, numbers, tokens, prop::option::of(kind), 0..8_u8);
    parts.prop_map(|(hashes, tier, lora_name, (parent, block_tokens, group), tokens, spec_kind, which)| {
        let (ids, is_bigram) = tokens;
        // A single token is not a pair.
        let is_bigram = is_bigram && ids.len() > 1;
        match which {
            0 => Event::Cleared { tier: None },
            1..=3 => Event::Removed(RemovedEvent { hashes, tier, group }),
            _ => Event::Stored(StoredEvent {
                hashes,
                parent,
                block_tokens,
                tokens: Tokens { ids, is_bigram },
                tier,
                lora_name: lora_name.map(Into::into),
                salt: None,
                first_with_other_keys: None,
                group,
                spec_kind,
            }),
        }
    })
}

fn batch() -> impl Strategy<Value = Batch> {
    let parts = (-1e12..1e12_f64, any::<Option<u32>>(), prop::collection::vec(event(), 0..20));
    parts.prop_map(|(ts_s, dp_rank, events)| Batch { ts_s, dp_rank, events, dropped: DropCounts::default() })
}

fn layout() -> impl Strategy<Value = Layout> {
    let parts = (any::<bool>(), any::<bool>(), prop::option::of(0..57_usize), any::<bool>());
    parts.prop_map(|(is_map_of_events, is_map_batch, prefix, has_more)| Layout {
        is_map_of_events,
        is_map_batch,
        prefix,
        has_more,
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: if cfg!(miri) { 4 } else { 256 }, ..ProptestConfig::default() })]

    #[test]
    fn encoded_batches_are_decoded(batch in batch(), layout in layout()) {
        let payload = encode::batch(&batch, layout);
        prop_assert_eq!(decode(&payload), Ok(batch));
    }

    #[test]
    fn any_bytes_are_read_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        // Once as a batch, and once as an event of a batch.
        for payload in [bytes.clone(), batch_of(std::slice::from_ref(&bytes))] {
            match decode(&payload) {
                Ok(batch) => {
                    let bytes_max = MEMORY_PER_BYTE_MAX * payload.len() + 4 * size_of::<Event>();
                    prop_assert!(memory_bytes(&batch) <= bytes_max);
                }
                Err(
                    DecodeError::Truncated { at }
                    | DecodeError::Reserved { at }
                    | DecodeError::Unexpected { at, .. }
                    | DecodeError::Trailing { at },
                ) => prop_assert!(at <= payload.len()),
                Err(error) => prop_assert!(false, "{}", error),
            }
        }
    }

    #[test]
    fn a_damaged_batch_is_read_or_refused(
        batch in batch(),
        layout in layout(),
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
        cut in prop::option::of(any::<prop::sample::Index>()),
    ) {
        let mut payload = encode::batch(&batch, layout);
        for (at, byte) in damage {
            let at = at.index(payload.len());
            payload[at] = byte;
        }
        if let Some(cut) = cut {
            payload.truncate(cut.index(payload.len()));
        }
        if let Ok(batch) = decode(&payload) {
            let bytes_max = MEMORY_PER_BYTE_MAX * payload.len() + 4 * size_of::<Event>();
            prop_assert!(memory_bytes(&batch) <= bytes_max);
        }
    }

    #[test]
    fn truncated_batches_are_refused(batch in batch(), layout in layout(), cut in any::<prop::sample::Index>()) {
        let payload = encode::batch(&batch, layout);
        let cut = &payload[..cut.index(payload.len())];
        let is_truncated = matches!(decode(cut), Err(DecodeError::Truncated { .. }));
        prop_assert!(is_truncated);
    }
}

#[test]
fn nesting_does_not_use_the_stack() {
    // Nested arrays, and nested maps. Recursion would overflow the stack.
    for nest in [&[0x91_u8][..], &[0x81, 0xc0]] {
        let levels = if cfg!(miri) { 10_000 } else { 1 << 22 };
        let deep = [nest.repeat(levels), vec![0xc0]].concat();
        let batch = decode(&batch_of(&[deep])).expect("the batch is complete");
        assert_eq!((batch.events.len(), batch.dropped.count(DropReason::Malformed)), (0, 1));
    }
}

#[test]
fn lists_allocate_only_their_length() {
    let layout = Layout::ARRAYS;
    let stored = Event::Removed(RemovedEvent { hashes: vec![0; 100_000], tier: Tier::Gpu, group: None });
    let payload = batch_of(&[encode::event(&stored, layout), encode::event(&stored, Layout::MAPS)]);
    let batch = decode(&payload).expect("the batch is complete");
    assert!(memory_bytes(&batch) <= 8 * payload.len() + 4 * size_of::<Event>());
}
