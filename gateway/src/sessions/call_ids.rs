//! The ids of tool calls, which carry the state of a session to other gateways.
//!
//! Ids are the only opaque values that clients of all protocols send back. A gateway that does not know a session reads
//! the date, the spacing of arguments and the order of tools from them. Clients can forge an id, which only changes their
//! own prompt.
//!
//! An id consists of `call_h`, the start of the session and the time of the call (8 hexadecimal digits each, in seconds
//! since 1970), `c` for compact arguments or `s` for those with spaces, 14 random digits, and optionally the order of tools.

use chrono::{DateTime, Local};
use uuid::Uuid;

use crate::protocols::conversation::{Conversation, ItemContent, ToolCall};
use crate::protocols::{OutputEvent, unix_seconds};

const PREFIX: &str = "call_h";
/// Length of an id without the order of tools, and of the ids that the gateway's parsers create.
const ID_BYTES: usize = 37;
/// A call is sent after this many bytes of its arguments, also if their spacing is still unknown.
const HELD_BYTES_MAX: usize = 256;

/// The content of an id.
pub(super) struct CallId<'a> {
    pub(super) started: DateTime<Local>,
    pub(super) called_at_s: u64,
    /// Whether the model wrote no space after the first colon of the arguments.
    pub(super) is_compact: bool,
    /// The encoded order of the tools; empty if the id contains none.
    pub(super) tool_order: &'a str,
}

impl<'a> CallId<'a> {
    /// Reads an id; `None` if no gateway has created it.
    pub(super) fn parse(id: &'a str) -> Option<Self> {
        let (fields, tool_order) = id.split_at_checked(ID_BYTES)?;
        let fields = fields.strip_prefix(PREFIX)?;
        let seconds = |start: usize| u32::from_str_radix(fields.get(start..start + 8)?, 16).ok();
        Some(Self {
            started: DateTime::from_timestamp(seconds(0)?.into(), 0)?.into(),
            called_at_s: seconds(8)?.into(),
            is_compact: fields.as_bytes()[16] == b'c',
            tool_order,
        })
    }

    /// Returns the ids in a conversation, starting with the last one.
    pub(super) fn all_in(conversation: &'a Conversation) -> impl Iterator<Item = Self> {
        conversation.items.iter().rev().filter_map(|item| match &item.content {
            ItemContent::ToolCall(call) => Self::parse(&call.id),
            _ => None,
        })
    }
}

/// Assigns the ids of the calls in one answer.
pub struct CallIdWriter {
    started: DateTime<Local>,
    tool_order: String,
    /// A call whose spacing is still unknown, with its arguments so far.
    held: Option<ToolCall>,
}

impl CallIdWriter {
    pub(super) const fn new(started: DateTime<Local>, tool_order: String) -> Self {
        Self { started, tool_order, held: None }
    }

    /// Returns the events that can be sent. A call is delayed until the first colon of its arguments, unless the events
    /// are the last ones.
    pub fn assign(&mut self, events: Vec<OutputEvent>, are_last: bool) -> Vec<OutputEvent> {
        let mut ready = Vec::with_capacity(events.len());
        for event in events {
            if let (OutputEvent::Arguments(more), Some(call)) = (&event, &mut self.held) {
                call.arguments.push_str(more);
                if is_compact(&call.arguments).is_some() || call.arguments.len() > HELD_BYTES_MAX {
                    self.release(&mut ready);
                }
                continue;
            }
            self.release(&mut ready);
            match event {
                // Only ids from the gateway's parsers are replaced. Ids from an engine stay, because some templates
                // require their form.
                OutputEvent::ToolCall(call) if call.id.starts_with("call_") && call.id.len() == ID_BYTES => {
                    self.held = Some(call);
                }
                other => ready.push(other),
            }
        }
        if are_last {
            self.release(&mut ready);
        }
        ready
    }

    fn release(&mut self, ready: &mut Vec<OutputEvent>) {
        let Some(ToolCall { name, arguments, .. }) = self.held.take() else { return };
        let (started, now) = (self.started.timestamp() as u32, unix_seconds() as u32);
        let spacing = if is_compact(&arguments) == Some(true) { 'c' } else { 's' };
        let random = Uuid::new_v4().as_u64_pair().1 & ((1 << 56) - 1);
        let tool_order = std::mem::take(&mut self.tool_order);
        let id = format!("{PREFIX}{started:08x}{now:08x}{spacing}{random:014x}{tool_order}");
        ready.push(OutputEvent::ToolCall(ToolCall { id, name, arguments: String::new() }));
        if !arguments.is_empty() {
            ready.push(OutputEvent::Arguments(arguments));
        }
    }
}

/// Returns whether no space follows the first key of the arguments; `None` if the text ends before that is known.
pub(super) fn is_compact(arguments: &str) -> Option<bool> {
    let (_, value) = arguments.split_once("\":")?;
    Some(!value.chars().next()?.is_whitespace())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocols::new_id;

    #[test]
    fn a_call_is_delayed_only_until_its_spacing_is_known() {
        let mut writer = CallIdWriter::new(Local::now(), String::new());
        let call = || {
            OutputEvent::ToolCall(ToolCall {
                id: new_id("call_"),
                name: "a".into(),
                arguments: String::new(),
            })
        };
        let arguments = |text: &str| OutputEvent::Arguments(text.into());
        assert_eq!(writer.assign(vec![call(), arguments("{\"a\":")], false), []);
        let events = writer.assign(vec![arguments("1"), arguments("}")], false);
        let OutputEvent::ToolCall(first) = &events[0] else { panic!("{events:?}") };
        assert!(CallId::parse(&first.id).is_some_and(|id| id.is_compact && id.tool_order.is_empty()));
        assert_eq!(events[1..], [arguments("{\"a\":1"), arguments("}")]);
        assert_eq!(writer.assign(vec![call(), arguments("{}"), OutputEvent::CallDone], false).len(), 3);
        assert_eq!(writer.assign(vec![call(), arguments("{\"cut")], true).len(), 2);
    }
}
