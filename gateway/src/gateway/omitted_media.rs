//! The notes that replace images and files in tool results, after an engine has refused them.
//!
//! An agent cannot retract a tool result, so it would fail in every later request. Media in any other message are never
//! replaced, and their sender receives the engine's refusal (INV-SAME). A response header reports each note.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::protocols::conversation::{Conversation, ItemContent, Part};

const NOTE: &str = "[An image or a file was omitted here, because the model cannot read it.]";

/// The number of notes in a request's prompt. The request and its HTTP handler each have a clone.
#[derive(Clone)]
pub struct OmittedMedia(Arc<Mutex<NoteCount>>);

struct NoteCount {
    notes: usize,
    /// Whether the response has its headers, after which the client would not learn of another note.
    is_reported: bool,
}

impl OmittedMedia {
    /// Counts the notes that a conversation has already, such as those of a stored response that it continues.
    pub(super) fn of(conversation: &Conversation) -> Self {
        Self(Arc::new(Mutex::new(NoteCount { notes: count_notes(conversation), is_reported: false })))
    }

    /// Replaces the media in the first `result_count` tool results that have any. Returns false, and changes nothing, if
    /// `result_count` is zero or the number of notes was reported already.
    pub(super) fn omit(&self, conversation: &mut Conversation, result_count: usize) -> bool {
        let mut count = self.0.lock();
        if count.is_reported || result_count == 0 {
            return false;
        }
        let contents = conversation.items.iter_mut().map(|item| &mut item.content);
        for result in contents.filter(|content| is_result_with_media(content)).take(result_count) {
            result.replace_media(|_| NOTE.into());
        }
        count.notes = count_notes(conversation);
        true
    }

    /// Returns the number of notes for the response header. No media are replaced after this call.
    pub fn report(&self) -> usize {
        let mut count = self.0.lock();
        count.is_reported = true;
        count.notes
    }
}

/// Returns the number of tool results whose media may be replaced.
pub(super) fn count_results_with_media(conversation: &Conversation) -> usize {
    conversation.items.iter().filter(|item| is_result_with_media(&item.content)).count()
}

fn is_result_with_media(content: &ItemContent) -> bool {
    matches!(content, ItemContent::ToolResult { .. }) && content.has_media()
}

fn count_notes(conversation: &Conversation) -> usize {
    let mut count = 0;
    for item in &conversation.items {
        if let ItemContent::ToolResult { parts, .. } = &item.content {
            count += parts.iter().filter(|part| matches!(part, Part::Text(text) if text == NOTE)).count();
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::protocols::conversation::Item;

    #[test]
    fn no_media_are_replaced_after_the_headers_were_sent() {
        let result =
            ItemContent::ToolResult { call_id: "a".into(), parts: vec![Part::Media(Value::Null); 2] };
        let mut conversation = Conversation { tools: Vec::new(), items: vec![Item::new(None, result); 2] };
        let omitted = OmittedMedia::of(&conversation);
        assert!(omitted.omit(&mut conversation, 1));
        assert_eq!(omitted.report(), 2);
        assert!(!omitted.omit(&mut conversation, 1));
        assert_eq!(count_results_with_media(&conversation), 1);
    }
}
