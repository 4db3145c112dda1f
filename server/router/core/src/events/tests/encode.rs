//! Encoder for batches in all layouts of engines.

use hearth_proto::Tier;
use rmp::encode::*;

use super::super::event_layout::EventTag;
use super::*;

/// The layout of a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub(super) is_map_of_events: bool,
    pub(super) is_map_batch: bool,
    /// If set, hashes are binary, with this number of bytes before the last eight.
    pub(super) prefix: Option<usize>,
    /// Unknown members and keys are appended.
    pub(super) has_more: bool,
}

impl Layout {
    pub(super) const ARRAYS: Self =
        Self { is_map_of_events: false, is_map_batch: false, prefix: None, has_more: false };
    pub(super) const MAPS: Self = Self { is_map_of_events: true, ..Self::ARRAYS };
}

/// A member of an event: its name and its encoded value.
type Member = (&'static str, Vec<u8>);

pub(super) fn batch(batch: &Batch, layout: Layout) -> Vec<u8> {
    let events: Vec<Vec<u8>> = batch.events.iter().map(|event| self::event(event, layout)).collect();
    let mut events_value = encoded(|to| write_array_len(to, batch.events.len() as u32));
    events_value.extend(events.concat());
    let rank = batch.dp_rank.map_or(nil(), |rank| uint(u64::from(rank)));
    let members = [
        ("ts", encoded(|to| write_f64(to, batch.ts_s))),
        ("events", events_value),
        ("data_parallel_rank", rank),
    ];
    laid_out(members.to_vec(), layout.is_map_batch, layout)
}

pub(super) fn event(event: &Event, layout: Layout) -> Vec<u8> {
    let (tag, members) = match event {
        Event::Stored(stored) => (EventTag::Stored, self::stored(stored, layout)),
        Event::Removed(removed) => (EventTag::Removed, self::removed(removed, layout)),
        Event::Cleared { .. } => (EventTag::Cleared, Vec::new()),
        // A removal without hashes.
        Event::UnknownRemoval => (EventTag::Removed, Vec::new()),
    };
    let name = match tag {
        EventTag::Stored => "BlockStored",
        EventTag::Removed => "BlockRemoved",
        _ => "AllBlocksCleared",
    };
    let members = [vec![("type", text(name))], members].concat();
    // In an array, a further member after this tag would be its owner.
    let has_more = layout.has_more && (layout.is_map_of_events || tag != EventTag::Cleared);
    laid_out(members, layout.is_map_of_events, Layout { has_more, ..layout })
}

fn laid_out(members: Vec<Member>, is_map: bool, layout: Layout) -> Vec<u8> {
    let more = ("of_the_future", encoded(|to| write_ext_meta(to, 0, 5)));
    let members: Vec<Member> = members.into_iter().chain(layout.has_more.then_some(more)).collect();
    let len = members.len() as u32;
    let mut out = encoded(|to| if is_map { write_map_len(to, len) } else { write_array_len(to, len) });
    for (name, value) in members {
        if is_map {
            out.extend(text(name));
        }
        out.extend(value);
    }
    out
}

fn stored(stored: &StoredEvent, layout: Layout) -> Vec<Member> {
    let ids = &stored.tokens;
    let count = ids.ids.len() - usize::from(ids.is_bigram);
    let mut tokens = encoded(|to| write_array_len(to, count as u32));
    if ids.is_bigram {
        for pair in ids.ids.windows(2) {
            tokens.extend(encoded(|to| write_array_len(to, 2)));
            for id in pair {
                tokens.extend(uint(u64::from(*id)));
            }
        }
    } else {
        for id in &ids.ids {
            tokens.extend(uint(u64::from(*id)));
        }
    }
    let kind = stored.spec_kind.map(|kind| match kind {
        SpecKind::Full => "mla_attention",
        SpecKind::Windowed => "sliding_window",
        SpecKind::Recurrent => "mamba",
        SpecKind::Other => "cross_attention",
    });
    let optional = |value: Option<u32>| value.map_or(nil(), |value| uint(u64::from(value)));
    vec![
        ("block_hashes", hashes(&stored.hashes, layout)),
        ("parent_block_hash", stored.parent.map_or(nil(), |hash| self::hash(hash, layout))),
        ("token_ids", tokens),
        ("block_size", uint(u64::from(stored.block_tokens))),
        ("lora_id", text("the adapter's id in one process")),
        ("medium", medium(stored.tier)),
        ("lora_name", stored.lora_name.as_deref().map_or(nil(), text)),
        ("extra_keys", encoded(|to| write_array_len(to, 0))),
        ("group_idx", optional(stored.group)),
        ("kv_cache_spec_kind", kind.map_or(nil(), text)),
        ("kv_cache_spec_sliding_window", uint(128)),
        ("locality", text("LOCAL")),
        ("ownership", nil()),
        ("session_id", text("a session")),
    ]
}

fn removed(removed: &RemovedEvent, layout: Layout) -> Vec<Member> {
    let group = removed.group.map_or(nil(), |group| uint(u64::from(group)));
    let mut members = vec![
        ("block_hashes", hashes(&removed.hashes, layout)),
        ("medium", medium(removed.tier)),
        ("group_idx", group),
        ("locality", nil()),
        ("ownership", nil()),
    ];
    if layout.is_map_of_events {
        members.reverse();
    }
    members
}

fn hashes(hashes: &[u64], layout: Layout) -> Vec<u8> {
    let mut value = encoded(|to| write_array_len(to, hashes.len() as u32));
    for hash in hashes {
        value.extend(self::hash(*hash, layout));
    }
    value
}

fn hash(hash: u64, layout: Layout) -> Vec<u8> {
    match layout.prefix {
        Some(len) => binary(&[&vec![0xab; len][..], &hash.to_be_bytes()].concat()),
        None if hash.is_multiple_of(2) => uint(hash),
        None => encoded(|to| write_sint(to, hash.cast_signed()).map(|_| ())),
    }
}

fn medium(tier: Tier) -> Vec<u8> {
    match tier {
        Tier::Gpu => nil(),
        Tier::Host => text("CPU_PINNED"),
        Tier::Nvme | Tier::Remote => text("STORAGE"),
    }
}

pub(super) fn encoded<Answer, Error: std::fmt::Debug>(
    write: impl FnOnce(&mut Vec<u8>) -> Result<Answer, Error>,
) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut out).expect("writing to a vector cannot fail");
    out
}

pub(super) fn nil() -> Vec<u8> {
    encoded(write_nil)
}

pub(super) fn text(text: &str) -> Vec<u8> {
    encoded(|to| write_str(to, text))
}

pub(super) fn uint(value: u64) -> Vec<u8> {
    encoded(|to| write_uint(to, value))
}

pub(super) fn binary(bytes: &[u8]) -> Vec<u8> {
    encoded(|to| write_bin(to, bytes))
}

/// Encodes an array of encoded values.
pub(super) fn array(members: &[Vec<u8>]) -> Vec<u8> {
    [encoded(|to| write_array_len(to, members.len() as u32)), members.concat()].concat()
}

/// Encodes a map with encoded values.
pub(super) fn map(members: &[(&str, Vec<u8>)]) -> Vec<u8> {
    let pairs: Vec<u8> =
        members.iter().flat_map(|(key, value)| [text(key), value.clone()].concat()).collect();
    [encoded(|to| write_map_len(to, members.len() as u32)), pairs].concat()
}

/// Encodes a batch of encoded events.
pub(super) fn batch_of(events: &[Vec<u8>]) -> Vec<u8> {
    array(&[encoded(|to| write_f64(to, 1.5)), array(events)])
}
