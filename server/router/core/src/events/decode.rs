//! Event batch decoder.

use hearth_proto::limits::EVENT_BATCH_BYTES_MAX;
use hearth_proto::{Classified, ErrorKind};

use super::decode_event::build_event;
use super::event_layout::{EventFields, EventTag};
use super::message_pack::{MessagePackReader, ParseError, ValueHeader};
use super::{Batch, DropCounts, DropReason, Event};

/// Maximum number of events in one batch. The limit is high because SGLang publishes one event per page, and a page may
/// be a single token.
pub(super) const EVENT_BATCH_EVENTS_MAX: usize = 1 << 18;

/// The reason why a batch cannot be decoded. Its changes are lost, and a replay would return the same bytes. The caller
/// discards all the publisher's blocks, and continues with the next batch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The batch has too many bytes.
    #[error(
        "the batch has {len} bytes, more than the limit of {EVENT_BATCH_BYTES_MAX}: discard this publisher's blocks"
    )]
    TooLong {
        /// The length of the batch in bytes.
        len: usize,
    },
    /// The batch has too many events.
    #[error(
        "the batch has {count} events, more than the limit of {EVENT_BATCH_EVENTS_MAX}: discard this publisher's blocks"
    )]
    TooManyEvents {
        /// The number of events that the batch claims to have.
        count: usize,
    },
    /// The batch ends within a value.
    #[error("the batch ends within the value that starts at byte {at}: discard this publisher's blocks")]
    Truncated {
        /// The position at which the value starts.
        at: usize,
    },
    /// A byte is not valid MessagePack.
    #[error(
        "byte {at} of the batch is not valid MessagePack: check the publisher's port, and discard its blocks"
    )]
    Reserved {
        /// The position of the byte.
        at: usize,
    },
    /// A value has the wrong type, so the message is not a batch.
    #[error("byte {at} of the batch does not start {expected}: discard this publisher's blocks")]
    Unexpected {
        /// The position at which the value starts.
        at: usize,
        /// The expected value.
        expected: &'static str,
    },
    /// There are more bytes after the end of the batch.
    #[error("the batch ends at byte {at}, but more bytes follow: discard this publisher's blocks")]
    Trailing {
        /// The position at which they start.
        at: usize,
    },
}

impl Classified for DecodeError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::FixRequest
    }
}

/// Decodes one message payload: `[ts, events, dp_rank]`, or a map with these members.
///
/// Further members and unknown keys are skipped. An event that cannot be decoded is omitted and counted in
/// [`Batch::dropped`]. If it removes blocks, it is replaced by [`Event::UnknownRemoval`].
///
/// A hash is either a number or a string of 8 to 64 bytes. A number contributes all 64 bits regardless of its sign, and a
/// byte string contributes its last eight bytes in big-endian order. vLLM converts its SHA-256 hashes to numbers in the same
/// way, so that a block has the same hash in both forms.
///
/// *Source*: `EventBatch` in `kv_events.py` and `maybe_convert_block_hash` in `v1/core/kv_cache_utils.py` of vLLM.
///
/// # Errors
/// [`DecodeError`]; the batch as a whole is lost.
pub fn decode(payload: &[u8]) -> Result<Batch, DecodeError> {
    if payload.len() > EVENT_BATCH_BYTES_MAX {
        return Err(DecodeError::TooLong { len: payload.len() });
    }

    let mut reader = MessagePackReader::new(payload);
    let mut batch = PartialBatch::default();
    match reader.read_header()? {
        ValueHeader::Array(len) => batch.read_array(&mut reader, len)?,
        ValueHeader::Map(len) => batch.read_map(&mut reader, len)?,
        _ => return Err(DecodeError::Unexpected { at: 0, expected: "a batch" }),
    }
    if !reader.is_at_end() {
        return Err(DecodeError::Trailing { at: reader.position() });
    }

    let Some(DecodedEvents { events, dropped }) = batch.events else {
        return Err(DecodeError::Unexpected { at: 0, expected: "a batch with events" });
    };
    let Some(ts_s) = batch.ts_s else {
        return Err(DecodeError::Unexpected { at: 0, expected: "a batch with a time" });
    };
    Ok(Batch { ts_s, dp_rank: batch.dp_rank, events, dropped })
}

/// The members of a batch that were read so far.
#[derive(Debug, Default)]
struct PartialBatch {
    ts_s: Option<f64>,
    dp_rank: Option<u32>,
    events: Option<DecodedEvents>,
}

/// A batch's decoded events and dropped event counts.
#[derive(Debug)]
struct DecodedEvents {
    events: Vec<Event>,
    dropped: DropCounts,
}

impl PartialBatch {
    /// Reads the `len` members of a batch that is an array.
    fn read_array(&mut self, reader: &mut MessagePackReader<'_>, len: usize) -> Result<(), DecodeError> {
        for position in 0..len {
            match position {
                0 => self.ts_s = Some(read_time(reader)?),
                1 => self.events = Some(read_events(reader)?),
                2 => self.dp_rank = read_rank(reader)?,
                _ => {
                    reader.next_value()?;
                }
            }
        }
        Ok(())
    }

    /// Reads the `len` members of a batch that is a map.
    fn read_map(&mut self, reader: &mut MessagePackReader<'_>, len: usize) -> Result<(), DecodeError> {
        for _ in 0..len {
            let at = reader.position();
            match reader.next_value()?.read_text() {
                Ok(b"ts") => self.ts_s = Some(read_time(reader)?),
                Ok(b"events") if self.events.is_some() => {
                    return Err(DecodeError::Unexpected { at, expected: "a new key (`events` is repeated)" });
                }
                Ok(b"events") => self.events = Some(read_events(reader)?),
                Ok(b"data_parallel_rank" | b"attn_dp_rank" | b"dp_rank") => self.dp_rank = read_rank(reader)?,
                _ => {
                    reader.next_value()?;
                }
            }
        }
        Ok(())
    }
}

/// Reads a batch timestamp in seconds since 1970, which may be encoded as any numeric type.
fn read_time(reader: &mut MessagePackReader<'_>) -> Result<f64, DecodeError> {
    let at = reader.position();
    match reader.read_header()? {
        ValueHeader::Float(seconds) => Ok(seconds),
        ValueHeader::Uint(seconds) => Ok(seconds as f64),
        ValueHeader::Negative(seconds) => Ok(seconds as f64),
        _ => Err(DecodeError::Unexpected { at, expected: "a time" }),
    }
}

/// Reads the data-parallel rank of a batch. Returns `None` if the value is nil.
fn read_rank(reader: &mut MessagePackReader<'_>) -> Result<Option<u32>, DecodeError> {
    let mut value = reader.next_value()?;
    if value.is_nil() {
        return Ok(None);
    }
    let at = value.position();
    match value.read_u32() {
        Ok(rank) => Ok(Some(rank)),
        Err(_) => Err(DecodeError::Unexpected { at, expected: "a data-parallel rank" }),
    }
}

/// Reads the array of events. An event that cannot be used is omitted and counted, and does not affect the others. An
/// unreadable removal is replaced by [`Event::UnknownRemoval`].
fn read_events(reader: &mut MessagePackReader<'_>) -> Result<DecodedEvents, DecodeError> {
    let at = reader.position();
    let ValueHeader::Array(count) = reader.read_header()? else {
        return Err(DecodeError::Unexpected { at, expected: "an array of events" });
    };
    if count > EVENT_BATCH_EVENTS_MAX {
        return Err(DecodeError::TooManyEvents { count });
    }

    let mut events = Vec::new();
    let mut dropped = DropCounts::default();
    for _ in 0..count {
        let fields = EventFields::read(reader)?;
        match build_event(&fields) {
            Ok(event) => events.push(event),
            Err(reason) => {
                dropped.add(reason);
                let is_unreadable = matches!(reason, DropReason::Malformed | DropReason::TooManyBlocks);
                let is_removal = matches!(fields.tag, EventTag::Removed | EventTag::Cleared);
                if is_unreadable && is_removal {
                    // Without this event, the removed blocks would stay in the index for ever.
                    events.push(Event::UnknownRemoval);
                }
            }
        }
    }
    Ok(DecodedEvents { events, dropped })
}

impl From<ParseError> for DecodeError {
    fn from(fault: ParseError) -> Self {
        match fault {
            ParseError::Truncated { at } => Self::Truncated { at },
            ParseError::Reserved { at } => Self::Reserved { at },
            ParseError::Unexpected { at } => Self::Unexpected { at, expected: "a batch" },
        }
    }
}
