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

fn build_stored(fields: &EventFields<'_>) -> Result<StoredEvent, DropReason> {
    let tier = read_tier(fields)?;
    let tokens = read_tokens(fields.get(EventField::TokenIds).ok_or(DropReason::Malformed)?)?;
    // Some versions of SGLang store other values in this position.
    let lora_name = read_text(fields, EventField::LoraName).unwrap_or(None);
    let keys = ExtraKeys::read(fields, lora_name.as_deref())?;
    let salt = read_text(fields, EventField::Salt)?.or(salt_beside_lora(fields)?);
    Ok(StoredEvent {
        salt: salt.or(keys.salt).filter(|salt| !salt.is_empty()),
        first_with_other_keys: keys.first_with_others,
        hashes: read_hashes(fields)?,
        parent: fields.get(EventField::Parent).map(|mut value| read_hash(&mut value)).transpose()?,
        block_tokens: read_number(fields, EventField::BlockTokens)?.ok_or(DropReason::Malformed)?,
        tokens,
        tier,
        lora_name,
        group: read_number(fields, EventField::Group)?,
        spec_kind: fields
            .get(EventField::SpecKind)
            .map(|mut value| value.read_text().map(SpecKind::from_wire))
            .transpose()?,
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
    /// Reads the field, which has nothing or a list of keys for each block. Only the first block of a chain has a salt.
    /// SGLang stores text in this position.
    ///
    /// *Source*: `generate_block_hash_extra_keys` and `to_event_extra_keys` of vLLM.
    fn read(fields: &EventFields<'_>, lora_name: Option<&str>) -> Result<Self, ParseError> {
        let mut read = Self::default();
        let Some(mut value) = fields.get(EventField::ExtraKeys) else { return Ok(read) };
        let ValueHeader::Array(blocks) = value.read_header()? else {
            return Ok(Self { salt: None, first_with_others: Some(0) });
        };
        let starts_chain = fields.get(EventField::Parent).is_none();
        for block in 0..blocks {
            let mut keys = value.next_value()?;
            let count = match keys.read_header()? {
                ValueHeader::Nil => 0,
                ValueHeader::Array(count) => count,
                _ => return Ok(Self { first_with_others: Some(block), ..read }),
            };
            let mut adapter = lora_name;
            for _ in 0..count {
                let salt = match ExtraKey::read(keys.next_value()?) {
                    ExtraKey::Adapter => continue,
                    ExtraKey::Text(name) if adapter == Some(name) => {
                        adapter = None;
                        continue;
                    }
                    ExtraKey::Text(salt) if starts_chain => Some(salt),
                    ExtraKey::Salt(salt) => Some(salt),
                    ExtraKey::Text(_) | ExtraKey::Other => None,
                };
                match salt.filter(|_| block == 0 && read.salt.is_none()) {
                    Some(salt) => read.salt = Some(salt.into()),
                    None => return Ok(Self { first_with_others: Some(block), ..read }),
                }
            }
        }
        Ok(read)
    }
}

impl<'a> ExtraKey<'a> {
    /// Reads a key. Events have bare names and salts; in later versions, a list with the kind of the key before them.
    fn read(mut value: MessagePackReader<'a>) -> Self {
        let text = |mut value: MessagePackReader<'a>| str::from_utf8(value.read_text().ok()?).ok();
        if let Some(key) = text(value) {
            return key.strip_prefix(SALT_PREFIX).map_or(Self::Text(key), Self::Salt);
        }
        let Ok(ValueHeader::Array(2..)) = value.read_header() else { return Self::Other };
        let (Ok(kind), Ok(content)) = (value.next_value(), value.next_value()) else { return Self::Other };
        match (text(kind), text(content)) {
            (Some("lora"), Some(_)) => Self::Adapter,
            (Some("cache_salt"), Some(salt)) => Self::Salt(salt),
            _ => Self::Other,
        }
    }
}

/// Reads the salt that SGLang stores in place of an adapter's name.
///
/// *Source*: `BlockStoredNamespace` of dynamo-kv-router 1.6.1.
fn salt_beside_lora(fields: &EventFields<'_>) -> Result<Option<Box<str>>, DropReason> {
    let Some(mut value) = fields.get(EventField::LoraName) else { return Ok(None) };
    let ValueHeader::Map(len) = value.read_header()? else { return Ok(None) };
    let mut salt = None;
    for _ in 0..len {
        let (mut key, mut salt_value) = (value.next_value()?, value.next_value()?);
        if key.read_text() == Ok(b"cache_salt") && !salt_value.is_nil() {
            salt = Some(str::from_utf8(salt_value.read_text()?).map_err(|_| DropReason::Malformed)?.into());
        }
    }
    Ok(salt)
}

fn build_removed(fields: &EventFields<'_>) -> Result<RemovedEvent, DropReason> {
    let tier = read_tier(fields)?;
    let mut hashes = read_hashes(fields)?;
    if let Some(mut copies) = fields.get(EventField::CopiesLeft) {
        if copies.read_array_len()? != hashes.len() {
            return Err(DropReason::Malformed);
        }
        let mut kept = 0;
        for at in 0..hashes.len() {
            if copies.read_u32()? == 0 {
                hashes[kept] = hashes[at];
                kept += 1;
            }
        }
        hashes.truncate(kept);
    }
    Ok(RemovedEvent { hashes, tier, group: read_number(fields, EventField::Group)? })
}

/// Checks that the blocks are on the engine's own node and belong to the engine. Both are assumed if the event does
/// not state them.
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

/// Returns the tier of the event's medium, if the event states one.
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
    let is_one_of = |names: &[&str]| names.iter().any(|name| medium.eq_ignore_ascii_case(name.as_bytes()));
    if is_one_of(&["GPU", "DEVICE"]) {
        Ok(Some(Tier::Gpu))
    } else if is_one_of(&["CPU", "CPU_PINNED", "CPU_TIER1"]) {
        Ok(Some(Tier::Host))
    } else if is_one_of(&["DISK", "NVME", "STORAGE", "FS", "CPU_TIER2"]) {
        Ok(Some(Tier::Nvme))
    } else if is_one_of(&["EXTERNAL", "NETWORK", "REMOTE", "SHARED", "OBJ"]) {
        Err(DropReason::Remote)
    } else {
        Err(DropReason::UnknownMedium)
    }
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

/// Reads one hash, in the forms that [`decode`](super::decode) describes.
#[inline]
fn read_hash(value: &mut MessagePackReader<'_>) -> Result<u64, ParseError> {
    let at = value.position();
    match value.read_header()? {
        ValueHeader::Uint(hash) => Ok(hash),
        ValueHeader::Negative(hash) => Ok(hash.cast_unsigned()),
        ValueHeader::Binary(len) if (PREFIX_HASH_BYTES_MIN..=PREFIX_HASH_BYTES_MAX).contains(&len) => {
            let low = value.read_bytes(len)?.last_chunk().ok_or(ParseError::Unexpected { at })?;
            Ok(u64::from_be_bytes(*low))
        }
        _ => Err(ParseError::Unexpected { at }),
    }
}

fn read_tokens(mut value: MessagePackReader<'_>) -> Result<Tokens, DropReason> {
    let count = value.read_array_len()?;
    let mut first = value;
    let is_bigram = count > 0 && matches!(first.read_header()?, ValueHeader::Array(_));
    let mut ids = Vec::with_capacity(count + usize::from(is_bigram));
    let mut last = None;
    for _ in 0..count {
        if is_bigram {
            if value.read_array_len()? != 2 {
                return Err(DropReason::Malformed);
            }
            ids.push(value.read_u32()?);
            last = Some(value.read_u32()?);
        } else {
            ids.push(value.read_u32()?);
        }
    }
    ids.extend(last);
    Ok(Tokens { ids, is_bigram })
}

fn read_number(fields: &EventFields<'_>, field: EventField) -> Result<Option<u32>, ParseError> {
    fields.get(field).map(|mut value| value.read_u32()).transpose()
}

fn read_text(fields: &EventFields<'_>, field: EventField) -> Result<Option<Box<str>>, DropReason> {
    let Some(mut value) = fields.get(field) else { return Ok(None) };
    let text = str::from_utf8(value.read_text()?).map_err(|_| DropReason::Malformed)?;
    Ok(Some(text.into()))
}

impl From<ParseError> for DropReason {
    /// The position is dropped, because the whole event is omitted.
    fn from(_: ParseError) -> Self {
        Self::Malformed
    }
}
