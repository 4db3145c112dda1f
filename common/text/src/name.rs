//! User-chosen names in output.
//!
//! Tenants choose model, engine and session names, and operators read them. A name must not control a terminal, forge a line,
//! or reorder the text around it.

use std::fmt::Write;

/// Whether a character is a terminal control code, a line break, or a text direction control.
pub fn is_unprintable(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202E}' | '\u{2066}'..='\u{2069}')
}

/// Replaces unprintable characters by escapes such as `\n` and `\u{1b}`. The result is one line.
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_unprintable(character) {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Escapes the unprintable characters that JSON allows in strings. The result has the same value.
pub fn escape_json(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for character in json.chars() {
        // Valid JSON has the characters below the space only between values.
        if character > ' ' && is_unprintable(character) {
            write!(escaped, "\\u{:04x}", u32::from(character)).expect("a string accepts every write");
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Encodes a name as a label value for `metrics-exporter-prometheus`. Different names get different labels.
pub fn metric_label(name: &str) -> String {
    let label = escape(&name.replace('\\', r"\\"));
    // The exporter takes a single backslash for the start of an existing escape, and would print two labels alike.
    label.replace('\\', r"\\")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_unprintable_characters_are_escaped() {
        assert_eq!(escape("a\nb\x1b[2J\u{9b}\u{202e}"), r"a\nb\u{1b}[2J\u{9b}\u{202e}");
        assert_eq!(escape("Qwen/通义 \"é\" 👩‍💻"), "Qwen/通义 \"é\" 👩‍💻");
        assert_ne!(metric_label("a\nb"), metric_label(r"a\nb"));
        assert_eq!(escape_json("[\n\"\u{9b}é\u{7f}\"]"), "[\n\"\\u009bé\\u007f\"]");
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn an_escaped_name_is_printable_and_is_not_escaped_again(name in "(?s)(.|[\0-\x1f\u{7f}-\u{9f}\u{2028}-\u{202e}])*") {
            let escaped = escape(&name);
            prop_assert!(!escaped.contains(is_unprintable));
            prop_assert_eq!(escape(&escaped), escaped);
        }
    }
}
