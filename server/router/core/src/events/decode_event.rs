//! Decoder for single events: interprets media, localities and hashes.

use hearth_proto::Tier;
use hearth_proto::limits::{PREFIX_HASH_BYTES_MAX, PREFIX_HASH_BYTES_MIN};

use super::event_layout::{EventField, EventFields, EventTag};
use super::message_pack::{MessagePackReader, ParseError, ValueHeader};
use super::{DropReason, EVENT_BLOCKS_MAX, Event, RemovedEvent, SpecKind, StoredEvent, Tokens};

/// Creates an event from its fields, or returns the reason why it is omitted.
pub(super) fn build_event(fields: &EventFields<'_>) -> Result<Event, DropReason> {
    match fields.tag {
        EventTag::Stored => build_stored(fields).map(Event::Stored),
        EventTag::Removed => build_removed(fields).map(Event::Removed),
        EventTag::Cleared => read_medium(fields).map(|tier| Event::Cleared { tier }),
        EventTag::Unknown => Err(DropReason::UnknownType),
        EventTag::Missing => Err(DropReason::Malformed),
    }
}

/// Decodes the fields of a `BlockStored` event, or returns the reason why the event is omitted.
fn build_stored(fields: &EventFields<'_>) -> Result<StoredEvent, DropReason> {
    let tier = read_tier(fields)?;
    let tokens = read_tokens(fields)?;
    // A value that is no text is not an error here, because some versions of SGLang use this position for other values.
    let lora_name = read_text(fields, EventField::LoraName).unwrap_or(None);
    let extra_keys = ExtraKeys::read(fields, lora_name.as_deref())?;

    // Engines state the salt in one of three places.
    let salt_field = read_text(fields, EventField::Salt)?;
    let sglang_salt = salt_beside_lora(fields)?;
    let salt = salt_field.or(sglang_salt).or(extra_keys.salt);

    let hashes = read_hashes(fields)?;
    let parent = match fields.get(EventField::Parent) {
        Some(mut value) => Some(read_hash(&mut value)?),
        None => None,
    };
    let spec_kind = match fields.get(EventField::SpecKind) {
        Some(mut value) => Some(SpecKind::from_wire(value.read_text()?)),
        None => None,
    };
    Ok(StoredEvent {
        hashes,
        parent,
        block_tokens: read_number(fields, EventField::BlockTokens)?.ok_or(DropReason::Malformed)?,
        tokens,
        tier,
        lora_name,
        salt: salt.filter(|salt| !salt.is_empty()),
        first_with_other_keys: extra_keys.first_with_others,
        group: read_number(fields, EventField::Group)?,
        spec_kind,
    })
}

/// Inputs of the blocks' hashes besides tokens and the adapter's name.
#[derive(Default)]
struct ExtraKeys {
    salt: Option<Box<str>>,
    /// The first block with inputs other than the salt, even if they cannot be decoded.
    first_with_others: Option<usize>,
}

/// One input of a block's hash.
enum ExtraKey<'a> {
    /// A name or a salt.
    Text(&'a str),
    Salt(&'a str),
    Adapter,
    Other,
}

/// Prefix that Dynamo's frontend puts before a salt, to distinguish it from other keys.
///
/// *Source*: `extra_keys_to_cache_namespace` of dynamo-kv-router 1.6.1.
const SALT_PREFIX: &str = "dynamo-cache-salt:";

impl ExtraKeys {
    /// Reads the event's field `extra_keys`, which lists for each block the inputs of its hash besides the tokens.
    /// Returns the salt, and the first block with any input other than the salt and the adapter, such as an image. From
    /// that block on, the tokens do not identify the blocks.
    ///
    /// Only the first block of a chain has a salt. If the field is not a list, as in SGLang, all blocks count as having
    /// other inputs.
    ///
    /// *Source*: `generate_block_hash_extra_keys` and `to_event_extra_keys` of vLLM.
    fn read(fields: &EventFields<'_>, lora_name: Option<&str>) -> Result<Self, ParseError> {
        let Some(mut value) = fields.get(EventField::ExtraKeys) else { return Ok(Self::default()) };
        let ValueHeader::Array(block_count) = value.read_header()? else {
            return Ok(Self { salt: None, first_with_others: Some(0) });
        };
        let starts_chain = fields.get(EventField::Parent).is_none();

        let mut salt = None;
        for block in 0..block_count {
            let mut keys = value.next_value()?;
            let key_count = match keys.read_header()? {
                ValueHeader::Nil => 0,
                ValueHeader::Array(key_count) => key_count,
                _ => return Ok(Self { salt, first_with_others: Some(block) }),
            };

            // The adapter's name is expected once for each block. A second key with this text is something else.
            let mut expected_adapter = lora_name;
            for _ in 0..key_count {
                let may_be_salt = block == 0 && salt.is_none();
                match ExtraKey::read(keys.next_value()?) {
                    ExtraKey::Adapter => {}
                    ExtraKey::Text(text) if expected_adapter == Some(text) => expected_adapter = None,
                    ExtraKey::Text(text) if may_be_salt && starts_chain => salt = Some(text.into()),
                    ExtraKey::Salt(text) if may_be_salt => salt = Some(text.into()),
                    _ => return Ok(Self { salt, first_with_others: Some(block) }),
                }
            }
        }
        Ok(Self { salt, first_with_others: None })
    }
}

impl<'a> ExtraKey<'a> {
    /// Classifies one input of a block's hash. Older engines state the adapter's name or the salt as bare text. Newer
    /// ones state a list of the kind and the value, such as `["cache_salt", salt]`.
    fn read(mut value: MessagePackReader<'a>) -> Self {
        if let Some(text) = value.as_str() {
            return match text.strip_prefix(SALT_PREFIX) {
                Some(salt) => Self::Salt(salt),
                None => Self::Text(text),
            };
        }

        let Ok(ValueHeader::Array(2..)) = value.read_header() else { return Self::Other };
        let Ok(kind) = value.next_value() else { return Self::Other };
        let Ok(content) = value.next_value() else { return Self::Other };
        match (kind.as_str(), content.as_str()) {
            (Some("lora"), Some(_)) => Self::Adapter,
            (Some("cache_salt"), Some(salt)) => Self::Salt(salt),
            _ => Self::Other,
        }
    }
}

/// Returns the salt of an SGLang event, which has a map with the key `cache_salt` in the field for the adapter's name.
/// Returns `None` if that field is not such a map.
///
/// *Source*: `BlockStoredNamespace` of dynamo-kv-router 1.6.1.
fn salt_beside_lora(fields: &EventFields<'_>) -> Result<Option<Box<str>>, DropReason> {
    let Some(mut value) = fields.get(EventField::LoraName) else { return Ok(None) };
    let ValueHeader::Map(len) = value.read_header()? else { return Ok(None) };
    let mut salt = None;
    for _ in 0..len {
        let key = value.next_value()?;
        let content = value.next_value()?;
        if key.as_str() == Some("cache_salt") && !content.is_nil() {
            let text = content.as_str().ok_or(DropReason::Malformed)?;
            salt = Some(text.into());
        }
    }
    Ok(salt)
}

/// Decodes a `BlockRemoved` event's fields. The result omits blocks that still have another copy in the engine.
fn build_removed(fields: &EventFields<'_>) -> Result<RemovedEvent, DropReason> {
    let tier = read_tier(fields)?;
    let mut hashes = read_hashes(fields)?;
    if let Some(copy_counts) = fields.get(EventField::CopiesLeft) {
        retain_without_copies(&mut hashes, copy_counts)?;
    }
    let group = read_number(fields, EventField::Group)?;
    Ok(RemovedEvent { hashes, tier, group })
}

/// Removes from `hashes` the blocks that still have a copy in the engine, because they must stay in the index. `copy_counts`
/// is an array with each block's remaining copy count.
fn retain_without_copies(
    hashes: &mut Vec<u64>,
    mut copy_counts: MessagePackReader<'_>,
) -> Result<(), DropReason> {
    if copy_counts.read_array_len()? != hashes.len() {
        return Err(DropReason::Malformed);
    }
    let mut kept = 0;
    for at in 0..hashes.len() {
        let copies_left = copy_counts.read_u32()?;
        if copies_left == 0 {
            hashes[kept] = hashes[at];
            kept += 1;
        }
    }
    hashes.truncate(kept);
    Ok(())
}

/// Returns a reason to omit the event if its blocks are on another node or belong to a separate store. Such blocks are
/// no reason to choose this engine. An event without these fields describes the engine's own blocks.
fn check_ownership(fields: &EventFields<'_>) -> Result<(), DropReason> {
    if let Some(mut locality) = fields.get(EventField::Locality)
        && locality.read_text()? != b"LOCAL"
    {
        return Err(DropReason::Remote);
    }
    match fields.get(EventField::Ownership) {
        Some(_) => Err(DropReason::Owned),
        None => Ok(()),
    }
}

/// Returns the tier of the blocks. The default is GPU memory.
fn read_tier(fields: &EventFields<'_>) -> Result<Tier, DropReason> {
    read_medium(fields).map(|tier| tier.unwrap_or(Tier::Gpu))
}

/// Returns the tier that corresponds to the event's storage medium, or `None` if the event states no medium. Fails for
/// an unknown medium, and for blocks that are not in the engine's own storage.
///
/// *Source*: the media of vLLM and SGLang, and `StorageTier::from_kv_medium` of Dynamo 1.6.1. Dynamo treats an
/// unknown medium as GPU memory; here such an event is omitted.
fn read_medium(fields: &EventFields<'_>) -> Result<Option<Tier>, DropReason> {
    check_ownership(fields)?;
    let Some(mut medium) = fields.get(EventField::Medium) else { return Ok(None) };
    let medium = medium.read_text()?;
    if medium.is_empty() {
        return Ok(None);
    }

    if is_one_of(medium, &["GPU", "DEVICE"]) {
        Ok(Some(Tier::Gpu))
    } else if is_one_of(medium, &["CPU", "CPU_PINNED", "CPU_TIER1"]) {
        Ok(Some(Tier::Host))
    } else if is_one_of(medium, &["DISK", "NVME", "STORAGE", "FS", "CPU_TIER2"]) {
        Ok(Some(Tier::Nvme))
    } else if is_one_of(medium, &["EXTERNAL", "NETWORK", "REMOTE", "SHARED", "OBJ"]) {
        Err(DropReason::Remote)
    } else {
        Err(DropReason::UnknownMedium)
    }
}

/// Returns whether a text equals one of the names, in any case.
fn is_one_of(text: &[u8], names: &[&str]) -> bool {
    names.iter().any(|name| text.eq_ignore_ascii_case(name.as_bytes()))
}

fn read_hashes(fields: &EventFields<'_>) -> Result<Vec<u64>, DropReason> {
    let mut value = fields.get(EventField::Hashes).ok_or(DropReason::Malformed)?;
    let count = value.read_array_len()?;
    if count > EVENT_BLOCKS_MAX {
        return Err(DropReason::TooManyBlocks);
    }
    let mut hashes = Vec::with_capacity(count);
    for _ in 0..count {
        hashes.push(read_hash(&mut value)?);
    }
    Ok(hashes)
}

/// Reads a block hash as 64 bits. The engine encodes a hash either as a signed or unsigned number, or as a byte string whose
/// last eight bytes are used.
#[inline]
fn read_hash(value: &mut MessagePackReader<'_>) -> Result<u64, ParseError> {
    let at = value.position();
    match value.read_header()? {
        ValueHeader::Uint(hash) => Ok(hash),
        ValueHeader::Negative(hash) => Ok(hash.cast_unsigned()),
        ValueHeader::Binary(len) if (PREFIX_HASH_BYTES_MIN..=PREFIX_HASH_BYTES_MAX).contains(&len) => {
            let last_bytes = value.read_bytes(len)?.last_chunk().ok_or(ParseError::Unexpected { at })?;
            Ok(u64::from_be_bytes(*last_bytes))
        }
        _ => Err(ParseError::Unexpected { at }),
    }
}

/// Reads an event's token ids: a list of numbers or, if the engine hashes bigrams, a list of adjacent token pairs.
fn read_tokens(fields: &EventFields<'_>) -> Result<Tokens, DropReason> {
    let mut value = fields.get(EventField::TokenIds).ok_or(DropReason::Malformed)?;
    let count = value.read_array_len()?;
    // The copy of the reader looks ahead.
    let mut first = value;
    if count > 0 && matches!(first.read_header()?, ValueHeader::Array(_)) {
        return Ok(Tokens { ids: read_bigrams(value, count)?, is_bigram: true });
    }

    let mut ids = Vec::with_capacity(count);
    for _ in 0..count {
        ids.push(value.read_u32()?);
    }
    Ok(Tokens { ids, is_bigram: false })
}

/// Reads `count` overlapping pairs of neighbouring tokens, and returns the `count + 1` tokens. For example,
/// `[[a, b], [b, c]]` gives `[a, b, c]`.
fn read_bigrams(mut pairs: MessagePackReader<'_>, count: usize) -> Result<Vec<u32>, DropReason> {
    let mut ids = Vec::with_capacity(count + 1);
    for at in 0..count {
        if pairs.read_array_len()? != 2 {
            return Err(DropReason::Malformed);
        }
        let first = pairs.read_u32()?;
        let second = pairs.read_u32()?;
        ids.push(first);
        if at + 1 == count {
            ids.push(second);
        }
    }
    Ok(ids)
}

/// Reads an optional field with a number.
fn read_number(fields: &EventFields<'_>, field: EventField) -> Result<Option<u32>, ParseError> {
    let Some(mut value) = fields.get(field) else { return Ok(None) };
    Ok(Some(value.read_u32()?))
}

/// Reads an optional field with text.
fn read_text(fields: &EventFields<'_>, field: EventField) -> Result<Option<Box<str>>, DropReason> {
    let Some(value) = fields.get(field) else { return Ok(None) };
    let text = value.as_str().ok_or(DropReason::Malformed)?;
    Ok(Some(text.into()))
}

impl From<ParseError> for DropReason {
    /// The position is dropped, because the whole event is omitted.
    fn from(_: ParseError) -> Self {
        Self::Malformed
    }
}
