//! Event field positions for all layouts that engines have used.
//!
//! An event is either a map whose `type` is its tag, or an array that starts with the tag. Unknown fields are
//! skipped.

use super::message_pack::{MessagePackReader, ParseError, ValueHeader};

/// The type of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EventTag {
    Stored,
    Removed,
    Cleared,
    /// Any other tag.
    Unknown,
    /// The event has no tag.
    Missing,
}

/// The fields that the decoder uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(usize)]
pub(super) enum EventField {
    Hashes,
    Parent,
    TokenIds,
    BlockTokens,
    Medium,
    LoraName,
    ExtraKeys,
    Group,
    SpecKind,
    Locality,
    Ownership,
    CopiesLeft,
    Salt,
}

/// Number of fields in [`EventField`].
const FIELD_COUNT: usize = EventField::Salt as usize + 1;

/// Fields of `BlockStored` by their position after the tag. `lora_id` is skipped: vLLM no longer sets it, and in SGLang it
/// has a meaning only within one process. The sliding window size is also skipped, because the router does not need it. Older
/// layouts have fewer fields.
///
/// *Source*: `BlockStored` of vLLM and SGLang, with `array_like`.
const STORED_FIELDS: &[Option<EventField>] = &[
    Some(EventField::Hashes),
    Some(EventField::Parent),
    Some(EventField::TokenIds),
    Some(EventField::BlockTokens),
    None,
    Some(EventField::Medium),
    Some(EventField::LoraName),
    Some(EventField::ExtraKeys),
    Some(EventField::Group),
    Some(EventField::SpecKind),
    None,
    Some(EventField::Locality),
    Some(EventField::Ownership),
];

/// Fields of `BlockRemoved`.
const REMOVED_FIELDS: &[Option<EventField>] = &[
    Some(EventField::Hashes),
    Some(EventField::Medium),
    Some(EventField::Group),
    Some(EventField::Locality),
    Some(EventField::Ownership),
];

/// Fields of `AllBlocksCleared`, as in Dynamo.
const CLEARED_FIELDS: &[Option<EventField>] = &[Some(EventField::Ownership)];

/// An event's tag and field positions.
#[derive(Debug)]
pub(super) struct EventFields<'a> {
    pub(super) tag: EventTag,
    values: [Option<MessagePackReader<'a>>; FIELD_COUNT],
}

impl<'a> EventFields<'a> {
    /// Advances `reader` past one event, and records the event's tag and where its fields are, without decoding them. A
    /// value that is neither an array nor a map gets the tag [`EventTag::Missing`].
    pub(super) fn read(reader: &mut MessagePackReader<'a>) -> Result<Self, ParseError> {
        let mut fields = Self { tag: EventTag::Missing, values: [None; FIELD_COUNT] };
        // The copy of the reader looks ahead, so that a value of another type can be skipped from its start.
        let mut event = *reader;
        match event.read_header()? {
            ValueHeader::Array(len) => fields.read_array(&mut event, len)?,
            ValueHeader::Map(len) => fields.read_map(&mut event, len)?,
            _ => {
                reader.next_value()?;
                return Ok(fields);
            }
        }
        *reader = event;
        Ok(fields)
    }

    /// Returns a field, or `None` if it is missing or nil.
    pub(super) fn get(&self, field: EventField) -> Option<MessagePackReader<'a>> {
        self.values[field as usize].filter(|value| !value.is_nil())
    }

    /// Records the tag and the fields of an event that is an array of `len` values.
    fn read_array(&mut self, event: &mut MessagePackReader<'a>, len: usize) -> Result<(), ParseError> {
        let Some(field_count) = len.checked_sub(1) else { return Ok(()) };
        self.tag = EventTag::from_value(event.next_value()?);
        let positions = match self.tag {
            EventTag::Stored => STORED_FIELDS,
            EventTag::Removed => REMOVED_FIELDS,
            EventTag::Cleared => CLEARED_FIELDS,
            EventTag::Unknown | EventTag::Missing => &[],
        };
        for position in 0..field_count {
            let value = event.next_value()?;
            if let Some(field) = positions.get(position).copied().flatten() {
                self.values[field as usize] = Some(value);
            }
        }
        Ok(())
    }

    /// Records the tag and the fields of an event that is a map of `len` pairs.
    fn read_map(&mut self, event: &mut MessagePackReader<'a>, len: usize) -> Result<(), ParseError> {
        for _ in 0..len {
            let mut key = event.next_value()?;
            let value = event.next_value()?;
            let Ok(name) = key.read_text() else { continue };
            if name == b"type" {
                self.tag = EventTag::from_value(value);
            } else if let Some(field) = EventField::from_name(name) {
                self.values[field as usize] = Some(value);
            }
        }
        Ok(())
    }
}

impl EventTag {
    fn from_value(mut value: MessagePackReader<'_>) -> Self {
        match value.read_text() {
            Ok(b"BlockStored") => Self::Stored,
            Ok(b"BlockRemoved") => Self::Removed,
            Ok(b"AllBlocksCleared") => Self::Cleared,
            Ok(_) => Self::Unknown,
            Err(_) => Self::Missing,
        }
    }
}

impl EventField {
    fn from_name(name: &[u8]) -> Option<Self> {
        Some(match name {
            b"block_hashes" => Self::Hashes,
            b"parent_block_hash" => Self::Parent,
            b"token_ids" => Self::TokenIds,
            b"block_size" => Self::BlockTokens,
            b"medium" => Self::Medium,
            b"lora_name" => Self::LoraName,
            b"extra_keys" => Self::ExtraKeys,
            b"group_idx" => Self::Group,
            b"kv_cache_spec_kind" => Self::SpecKind,
            b"locality" => Self::Locality,
            b"ownership" => Self::Ownership,
            b"remaining_copy_counts" => Self::CopiesLeft,
            b"cache_salt" => Self::Salt,
            _ => return None,
        })
    }
}
