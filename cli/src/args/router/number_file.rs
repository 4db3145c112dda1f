//! Files with lists of numbers.

use std::fmt::Display;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::str::FromStr;

use hearth_proto::limits::ROUTER_REQUEST_BYTES_MAX;
use serde::de::DeserializeOwned;

use crate::exit::BadRequest;

/// Text read from a file or from standard input.
pub(super) struct InputText {
    /// Name of the source, for messages.
    pub(super) name: String,
    pub(super) text: String,
}

/// Reads numbers from a file with a JSON array, or with text separated by spaces or commas. `-` is standard
/// input.
///
/// # Errors
/// [`BadRequest`] if the file cannot be read, exceeds the size limit of requests, is malformed, or has no
/// numbers.
pub(super) fn read_numbers<T>(path: &Path) -> Result<Vec<T>, BadRequest>
where
    T: FromStr<Err: Display> + DeserializeOwned,
{
    let InputText { name, text } = read_text(path)?;
    match parse(&text) {
        Ok(numbers) if numbers.is_empty() => Err(BadRequest(format!("{name} has no numbers"))),
        Ok(numbers) => Ok(numbers),
        Err(problem) => Err(BadRequest(format!("{name}: {problem}"))),
    }
}

/// Reads a text file. `-` is standard input.
///
/// # Errors
/// [`BadRequest`] if the file cannot be read, or exceeds the size limit of requests.
pub(super) fn read_text(path: &Path) -> Result<InputText, BadRequest> {
    let is_stdin = path == Path::new("-");
    let name = if is_stdin { "standard input".to_owned() } else { path.display().to_string() };
    let result =
        if is_stdin { read_bounded(std::io::stdin()) } else { File::open(path).and_then(read_bounded) };
    let bytes = result.map_err(|error| BadRequest(format!("cannot read {name}: {error}")))?;

    if bytes.len() > ROUTER_REQUEST_BYTES_MAX {
        return Err(BadRequest(format!(
            "{name} has more than {ROUTER_REQUEST_BYTES_MAX} bytes; use a shorter prompt"
        )));
    }
    Ok(InputText { name, text: hearth_text::file::decode(&bytes).into_owned() })
}

/// Reads at most one byte more than the limit, so that the caller can detect an oversized file.
fn read_bounded(source: impl Read) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(ROUTER_REQUEST_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Parses a JSON array, or numbers that are separated by spaces or commas.
fn parse<T>(text: &str) -> Result<Vec<T>, String>
where
    T: FromStr<Err: Display> + DeserializeOwned,
{
    if text.trim_start().starts_with('[') {
        return serde_json::from_str(text).map_err(|error| error.to_string());
    }

    let words = text.split(|c: char| c == ',' || c.is_whitespace()).filter(|word| !word.is_empty());
    let mut numbers = Vec::new();
    for word in words {
        let number = word.parse().map_err(|error| {
            format!("{word:?}: {error}; write only whole numbers, with commas or spaces between them")
        })?;
        numbers.push(number);
    }
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use hearth_proto::json::Hash64;

    use super::*;

    #[test]
    fn numbers_are_read_as_json_and_as_text() {
        for text in ["[1, 2, 3]", " [1,\n2,3]\n", "1 2 3", "1,2,3\n", "1, 2,\n\t3 "] {
            assert_eq!(parse::<u32>(text), Ok(vec![1, 2, 3]), "{text:?}");
        }
        assert_eq!(parse("0x10, -1 7"), Ok(vec![Hash64(16), Hash64(u64::MAX), Hash64(7)]));
        assert_eq!(parse(r#"["0x10", -1, 7]"#), Ok(vec![Hash64(16), Hash64(u64::MAX), Hash64(7)]));
        assert_eq!(parse::<u32>(" \n"), Ok(Vec::new()));
    }

    #[test]
    fn invalid_numbers_are_quoted_in_the_error() {
        for (text, message) in
            [("1 x 3", "\"x\""), ("1 -3", "\"-3\""), ("[1, \"a\"]", "invalid type"), ("[1", "EOF")]
        {
            let problem = parse::<u32>(text).expect_err(text);
            assert!(problem.contains(message), "{text}: {problem}");
        }
        let nothing = read_numbers::<u32>(Path::new("/dev/null")).expect_err("the file has no numbers");
        assert!(nothing.to_string().contains("no numbers"), "{nothing}");
        let nowhere =
            read_numbers::<u32>(Path::new("/nonexistent/tokens")).expect_err("there is no such file");
        assert!(nowhere.to_string().contains("/nonexistent/tokens"), "{nowhere}");
    }
}
