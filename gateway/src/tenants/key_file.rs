//! API key files for clients, `/metrics` and the engines.
//!
//! Each line is empty, a comment that starts with `#`, or one key. Errors contain neither a line's text nor the file path,
//! because either may be a key.

use std::io;
use std::path::Path;

use anyhow::{bail, ensure};

/// The byte order mark, which editors on Windows write at the start of a file.
const BYTE_ORDER_MARK: char = '\u{FEFF}';

/// A key file's contents.
pub struct KeyFile(String);

impl KeyFile {
    /// Reads a file. Bytes that are not UTF-8 are accepted in comments, and make any other line malformed.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn read(path: &Path) -> io::Result<Self> {
        // A carriage return alone also ends a line. Otherwise a comment would hide the keys after it.
        Ok(Self(hearth_text::file::read(path)?.replace("\r\n", "\n").replace('\r', "\n")))
    }

    /// Returns the digests of all keys. A file without keys is valid, so that the last key can be revoked.
    ///
    /// # Errors
    /// A line is malformed. The message has its number.
    pub fn digests(&self) -> anyhow::Result<Vec<blake3::Hash>> {
        Ok(self.keys()?.into_iter().map(digest).collect())
    }

    /// Returns the digests of the keys that apply while the settings are invalid, which this file may be too.
    ///
    /// A malformed line neither delays the revocation of another key nor adds a key. If it starts with a key for which
    /// `was_valid` returns true, such as after an edit to `KEY # owner`, that key stays valid.
    pub fn digests_despite_errors(&self, was_valid: impl Fn(&blake3::Hash) -> bool) -> Vec<blake3::Hash> {
        let mut digests = Vec::new();
        for (_, line) in self.key_lines() {
            let first_word = digest(line.split_whitespace().next().unwrap_or(line));
            if is_key(line) || was_valid(&first_word) {
                digests.push(first_word);
            }
        }
        digests
    }

    /// Returns the key from a file that must have exactly one.
    ///
    /// # Errors
    /// A line is malformed, or the file has no key or several.
    pub fn only_key(&self) -> anyhow::Result<&str> {
        match self.keys()?[..] {
            [key] => Ok(key),
            ref keys => bail!("the file has {} keys", keys.len()),
        }
    }

    fn keys(&self) -> anyhow::Result<Vec<&str>> {
        let mut keys = Vec::new();
        for (number, line) in self.key_lines() {
            ensure!(
                is_key(line),
                "line {number} is not a key; use only visible ASCII characters without white space, and put a comment on a \
                 line of its own"
            );
            keys.push(line);
        }
        Ok(keys)
    }

    /// Returns the lines that are neither empty nor comments, without surrounding white space. Their numbers start at 1.
    fn key_lines(&self) -> impl Iterator<Item = (usize, &str)> {
        // Files that were joined with `cat` have a byte order mark in later lines too.
        let lines = self.0.lines().map(|line| line.trim_start_matches(BYTE_ORDER_MARK).trim());
        (1..).zip(lines).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
    }
}

/// Whether a line is one word that an HTTP header can carry.
fn is_key(line: &str) -> bool {
    line.bytes().all(|byte| byte.is_ascii_graphic())
}

fn digest(key: &str) -> blake3::Hash {
    blake3::hash(key.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(content: &[u8]) -> KeyFile {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(file.path(), content).expect("the file is writable");
        KeyFile::read(file.path()).expect("the file is readable")
    }

    #[test]
    fn comments_empty_lines_and_the_marks_of_editors_are_not_keys() {
        for content in [
            &b"# research\na\n#sk-old\n\n \t\n  # indented\nb#c"[..],
            b"\xEF\xBB\xBFa\r\n\r\nb#c\r\n",
            b"\xEF\xBB\xBF#sk-old\r\n a\t\n\xEF\xBB\xBF#sk-older\nb#c \n",
            b"# research\ra\rb#c\r",
            b"# Ren\xE9\na\nb#c\n",
            b"\xFF\xFEa\0\r\0\n\0b\0#\0c\0",
        ] {
            assert_eq!(file(content).keys().expect("valid lines"), ["a", "b#c"], "{content:?}");
        }
    }

    #[test]
    fn a_malformed_line_is_refused_with_its_number_and_without_its_text() {
        for line in [
            &b"s3cret # bob"[..],
            b"s3cret\tbob",
            b"Bearer s3cret",
            b"s3cret\0",
            b"s3cret\xFF",
            "s3cret\u{A0}bob".as_bytes(),
            "\u{200B}#s3cret".as_bytes(),
        ] {
            let error = file(&[b"# team\n\na\n", line].concat()).digests().expect_err("a malformed line");
            let message = format!("{error:#}");
            assert!(message.starts_with("line 4 ") && !message.contains("s3cret"), "{message}");
        }
    }

    #[test]
    fn the_file_of_the_engines_has_exactly_one_key() {
        assert_eq!(file(b"\xEF\xBB\xBF# vLLM\r\na\r\n").only_key().expect("one key"), "a");
        for content in [&b""[..], b"#a", b"a\nb", b"a # vLLM"] {
            assert!(file(content).only_key().is_err(), "{content:?}");
        }
    }
}
