//! Decoding for hand-edited text files.

use std::borrow::Cow;
use std::io;
use std::path::Path;

/// Decodes UTF-8, or UTF-16 with a byte-order mark, and removes the mark. Invalid bytes become U+FFFD.
pub fn decode(bytes: &[u8]) -> Cow<'_, str> {
    encoding_rs::UTF_8.decode(bytes).0
}

/// Removes the byte-order mark from JSON, which is always UTF-8. A client sends the mark if the JSON comes from a file.
pub fn without_mark(json: &[u8]) -> &[u8] {
    json.strip_prefix("\u{FEFF}".as_bytes()).unwrap_or(json)
}

/// Reads a file, and [decodes](decode) it.
///
/// # Errors
/// The file cannot be read.
pub fn read(path: &Path) -> io::Result<String> {
    Ok(decode(&std::fs::read(path)?).into_owned())
}

/// Reads a PEM file, which may have been concatenated from several files.
///
/// # Errors
/// The file cannot be read.
pub fn read_pem(path: &Path) -> io::Result<String> {
    // PEM parsers silently skip a section that does not start a line. After `cat`, it may follow a byte-order mark, or the
    // end of a file without a final line break.
    Ok(read(path)?.replace('\u{FEFF}', "").replace("----------BEGIN", "-----\n-----BEGIN"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn each_section_of_joined_pem_files_starts_a_line() {
        const SECTION: &str = "-----BEGIN A-----\nAA==\n-----END A-----";
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let content = format!("\u{FEFF}{SECTION}\n\u{FEFF}{SECTION}\u{FEFF}{SECTION}{SECTION}");
        std::fs::write(file.path(), content).expect("the file is writable");
        assert_eq!(read_pem(file.path()).expect("the file is readable"), [SECTION; 4].join("\n"));
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn every_encoding_gives_the_same_text(text in "\\PC*") {
            let marked = format!("\u{FEFF}{text}");
            let little_endian: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big_endian: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.as_bytes(), marked.as_bytes(), &little_endian, &big_endian] {
                prop_assert_eq!(decode(bytes), text.as_str());
            }
        }
    }
}
