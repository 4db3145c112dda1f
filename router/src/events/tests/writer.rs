//! Batches of [`BatchWriter`] are decoded to the same events.

use hearth_proto::Tier;
use proptest::prelude::*;

use super::encode::{array, binary, text, uint};
use super::*;

fn read(writer: BatchWriter) -> Batch {
    let batch = decode(&writer.finish(1.5)).expect("the batch can be read");
    assert!(batch.dropped.iter().next().is_none(), "{batch:?}");
    batch
}

proptest! {
    #[test]
    fn stored_blocks_are_read_as_they_were_written(
        hash: u64,
        parent: Option<u64>,
        tokens in prop::collection::vec(any::<u32>(), 1..40),
        lora in prop::option::of("[a-z]{1,40}"),
        is_on_disk: bool,
    ) {
        let tier = if is_on_disk { Tier::Nvme } else { Tier::Host };
        let block =
            NamedBlock { hash, parent, tokens: &tokens, lora_name: lora.as_deref(), extra_keys: &[] };
        let mut writer = BatchWriter::default();
        writer.push_stored(&block, tier);
        writer.push_removed(hash, tier);
        writer.push_cleared();
        prop_assert_eq!(writer.count(), 3);
        let batch = read(writer);
        let [Event::Stored(stored), Event::Removed(removed), Event::Cleared { tier: None }] = &batch.events[..]
        else {
            panic!("other events: {batch:?}")
        };
        prop_assert_eq!((&stored.hashes[..], stored.parent, stored.tier), (&[hash][..], parent, tier));
        prop_assert_eq!(stored.block_tokens as usize, tokens.len());
        prop_assert_eq!(&stored.tokens.ids, &tokens);
        prop_assert_eq!(stored.lora_name.as_deref(), lora.as_deref());
        prop_assert_eq!(stored.first_with_other_keys, None);
        prop_assert_eq!((&removed.hashes[..], removed.tier), (&[hash][..], tier));
    }
}

#[test]
fn valid_extra_keys_are_published() {
    let salt = array(&[text("dynamo-cache-salt:a")]);
    let image = array(&[array(&[text("image"), uint(3)])]);
    for (extra_keys, expected) in [(&salt, (Some("a"), None)), (&image, (None, Some(0)))] {
        assert!(is_extra_keys_list(extra_keys));
        let mut writer = BatchWriter::default();
        let block = NamedBlock { hash: 1, parent: None, tokens: &[1, 2], lora_name: None, extra_keys };
        writer.push_stored(&block, Tier::Host);
        let batch = read(writer);
        let Event::Stored(stored) = &batch.events[0] else { panic!("another event: {batch:?}") };
        assert_eq!((stored.salt.as_deref(), stored.first_with_other_keys), expected);
    }
    let cut = &image[..image.len() - 1];
    let two = [&salt[..], &image].concat();
    for bad in [&[][..], cut, &two, &text("salt"), &binary(b"digest")] {
        assert!(!is_extra_keys_list(bad), "{bad:?}");
    }
}
