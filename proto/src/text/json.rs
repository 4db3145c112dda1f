//! JSON encodings for router messages, where they differ from the protobuf types, and the size of parsed JSON.
//!
//! Hashes may be signed or unsigned numbers, or text, because some languages lose precision on large numbers. Bytes are
//! hexadecimal text, and enum values are names.

use std::fmt;
use std::str::FromStr;

use serde::de::{self, Deserializer, SeqAccess, Visitor};
use serde::ser::Serializer;
use serde::{Deserialize, Serialize};

/// Returns an upper bound for the number of values in a JSON text, without allocating memory. A two-byte value can take a
/// hundred times as much memory once it is parsed, so every parser of untrusted JSON limits this number first (INV-BOUND).
///
/// `number_list` names one list of numbers, by its depth and its key. These numbers need not be counted, because the caller
/// parses them into a compact vector. The outermost object's keys have depth 1.
pub fn count_values(json: &[u8], number_list: Option<(usize, &str)>) -> usize {
    /// A quick estimate below this value is returned as it is, because so few values are not worth the slower count.
    const ESTIMATE_MAX: usize = 1 << 15;

    // Each value except the outermost one follows a separator.
    let estimate = count_all_separators(json);
    if estimate < ESTIMATE_MAX {
        return estimate + 1;
    }
    count_separators_of_values(json, number_list) + 1
}

/// Counts the bytes `,`, `[` and `{` in a JSON text, also those inside strings. This is a quick overestimate of the value
/// count.
fn count_all_separators(json: &[u8]) -> usize {
    // The compiler vectorises the inner loop, because it has no branches and counts in one byte. A chunk is too short to
    // overflow that byte.
    let mut count = 0;
    for chunk in json.chunks(128) {
        let mut chunk_count = 0_u8;
        for &byte in chunk {
            let is_separator = (byte == b',') | (byte == b'[') | (byte == b'{');
            chunk_count = chunk_count.wrapping_add(u8::from(is_separator));
        }
        count += usize::from(chunk_count);
    }
    count
}

/// Counts the bytes `,`, `[` and `{` that precede a value in a JSON text. Bytes inside strings do not count. Neither do
/// the commas between the numbers of the list that `number_list` names by its depth and its key.
fn count_separators_of_values(json: &[u8], number_list: Option<(usize, &str)>) -> usize {
    let number_list = number_list.map(|(depth, key)| (depth, key.as_bytes()));
    let mut count = 0;
    let mut depth = 0_usize;
    // The latest string since the last separator. Before a bracket, it is the key of the value that starts there.
    let mut key: &[u8] = &[];
    let mut position = 0;
    while let Some(&byte) = json.get(position) {
        position += 1;
        match byte {
            b'"' => {
                let end = find_closing_quote(json, position);
                key = &json[position..end];
                position = end + 1;
            }
            b'[' | b'{' => {
                count += 1;
                if number_list == Some((depth, key)) {
                    position += leading_numbers_len(&json[position..]);
                }
                key = &[];
                depth += 1;
            }
            b']' | b'}' => depth = depth.saturating_sub(1),
            b',' => {
                count += 1;
                key = &[];
            }
            _ => {}
        }
    }
    count
}

/// Returns the position of the quote that ends the string whose text starts at `start`, or else the length of `json`.
fn find_closing_quote(json: &[u8], start: usize) -> usize {
    let mut position = start;
    while let Some(&byte) = json.get(position) {
        match byte {
            b'"' => return position,
            // The escaped byte may be a quote.
            b'\\' => position += 2,
            _ => position += 1,
        }
    }
    json.len()
}

/// Returns the number of bytes at the start of `json` that are digits, commas or white space. The caller skips them, as the
/// content of a number list.
fn leading_numbers_len(json: &[u8]) -> usize {
    // The last pattern matches the space and all control characters.
    json.iter().take_while(|byte| matches!(byte, b'0'..=b'9' | b',' | ..=b' ')).count()
}

/// A 64-bit hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hash64(pub u64);

/// A string that is not a 64-bit hash.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a 64-bit hash: write a decimal number, or a hexadecimal number that starts with 0x")]
pub struct Hash64Error(String);

impl FromStr for Hash64 {
    type Err = Hash64Error;

    fn from_str(text: &str) -> Result<Self, Hash64Error> {
        let parsed = match text.strip_prefix("0x") {
            Some(digits) => u64::from_str_radix(digits, 16).ok(),
            // Some languages have only signed integers, so a negative number stands for the hash with the same bits.
            None if text.starts_with('-') => text.parse::<i64>().ok().map(i64::cast_unsigned),
            None => text.parse::<u64>().ok(),
        };
        parsed.map(Self).ok_or_else(|| Hash64Error(text.to_owned()))
    }
}

impl<'de> Deserialize<'de> for Hash64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct HashVisitor;
        impl Visitor<'_> for HashVisitor {
            type Value = Hash64;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a hash: a 64-bit integer, or one as text, decimal or with the prefix 0x")
            }

            fn visit_u64<E>(self, number: u64) -> Result<Hash64, E> {
                Ok(Hash64(number))
            }

            fn visit_i64<E>(self, number: i64) -> Result<Hash64, E> {
                Ok(Hash64(number.cast_unsigned()))
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Hash64, E> {
                text.parse().map_err(|_| E::invalid_value(de::Unexpected::Str(text), &self))
            }
        }
        deserializer.deserialize_any(HashVisitor)
    }
}

/// Serializes hashes as numbers, and deserializes them from every form of [`Hash64`].
pub(crate) mod hashes {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(hashes: &[u64], serializer: S) -> Result<S::Ok, S::Error> {
        hashes.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u64>, D::Error> {
        struct HashListVisitor;
        impl<'de> Visitor<'de> for HashListVisitor {
            type Value = Vec<u64>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a list of hashes")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<u64>, A::Error> {
                let mut hashes = Vec::new();
                while let Some(Hash64(hash)) = list.next_element()? {
                    hashes.push(hash);
                }
                Ok(hashes)
            }
        }
        deserializer.deserialize_seq(HashListVisitor)
    }
}

/// Serializes bytes as hexadecimal text.
pub(crate) mod hex_bytes {
    use bytes::Bytes;

    use super::*;
    use crate::hex;

    pub(crate) fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(bytes))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        parse(&String::deserialize(deserializer)?)
    }

    /// Decodes hexadecimal text to bytes, or returns the deserializer's error for an invalid value.
    pub(super) fn parse<E: de::Error>(text: &str) -> Result<Bytes, E> {
        let expected = &"hexadecimal digits, two for each byte";
        let bytes = hex::decode(text);
        bytes.map(Bytes::from).ok_or_else(|| E::invalid_value(de::Unexpected::Str(text), expected))
    }
}

/// Serializes a list of byte strings as a list of hexadecimal strings.
pub(crate) mod hex_list {
    use bytes::Bytes;

    use super::*;
    use crate::hex;

    pub(crate) fn serialize<S: Serializer>(list: &[Bytes], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(list.iter().map(|bytes| hex::encode(bytes)))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Bytes>, D::Error> {
        let list = Vec::<String>::deserialize(deserializer)?;
        list.iter().map(|text| hex_bytes::parse(text)).collect()
    }
}

/// Serializes an enum by the name of its value. A number that a newer version added becomes the default value.
macro_rules! enum_by_name {
    ($module:ident, $kind:ty) => {
        pub(crate) mod $module {
            use super::*;

            pub(crate) fn serialize<S: Serializer>(number: &i32, serializer: S) -> Result<S::Ok, S::Error> {
                <$kind>::try_from(*number).unwrap_or_default().serialize(serializer)
            }

            pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i32, D::Error> {
                <$kind>::deserialize(deserializer).map(i32::from)
            }
        }
    };
}

enum_by_name!(tier, crate::router::Tier);
enum_by_name!(transport, crate::router::Transport);
enum_by_name!(urgency, crate::router::Urgency);
enum_by_name!(stage, crate::router::Stage);
enum_by_name!(miss_reason, crate::router::MissReason);
enum_by_name!(sharing_state, crate::router::SharingState);
enum_by_name!(hash_function, crate::router::HashFunction);

#[cfg(test)]
mod tests {
    use crate::router::{Chain, PlacePromptRequest, StoredChain, Urgency};

    #[test]
    fn requests_round_trip_through_json() {
        let text = r#"{
            "chain": {
                "model": "m", "seq_hashes": [1, -1, 18446744073709551615, "2", "-2", "0xff"],
                "stored": { "layout_id": "00ff", "prefix_hashes": ["01", "0A"] }
            },
            "urgency": "urgent", "unknown_field": 7
        }"#;
        let request: PlacePromptRequest = serde_json::from_str(text).expect("the request is valid");
        let stored = StoredChain {
            layout_id: vec![0, 255].into(),
            prefix_hashes: vec![vec![1].into(), vec![10].into()],
        };
        let chain = Chain {
            model: "m".into(),
            seq_hashes: vec![1, u64::MAX, u64::MAX, 2, u64::MAX - 1, 255],
            stored: Some(stored),
            ..Chain::default()
        };
        let expected = PlacePromptRequest {
            chain: Some(chain),
            urgency: Urgency::Urgent.into(),
            ..PlacePromptRequest::default()
        };
        assert_eq!(request, expected);
        let written = serde_json::to_string(&request).expect("it can be written");
        assert_eq!(serde_json::from_str::<PlacePromptRequest>(&written).expect("it is one"), expected);
        assert!(written.contains(r#""urgency":"urgent""#), "{written}");
    }

    #[test]
    fn invalid_json_requests_are_refused_with_a_reason() {
        for (text, reason) in [
            (r#"{"urgency": "soon"}"#, "urgent"),
            (r#"{"chain": {"seq_hashes": [1.5]}}"#, "a hash"),
            (r#"{"chain": {"seq_hashes": 1}}"#, "a list of hashes"),
            (r#"{"chain": {"stored": {"layout_id": "0"}}}"#, "hexadecimal"),
        ] {
            let error = serde_json::from_str::<PlacePromptRequest>(text).expect_err(text).to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn only_the_named_list_and_strings_are_left_out_of_the_count() {
        let numbers = "1, ".repeat(1 << 16) + "1";
        for (template, is_counted) in [
            (r#"{"a": {}, "ids": [N]}"#, false),
            (r#"{"text": "\"[N]"}"#, false),
            (r#"{"text": "\\", "other": [N]}"#, true),
            (r#"{"a": {"ids": [N]}}"#, true),
            (r#"{"ids": [[N]]}"#, true),
            (r#"["ids", [N]]"#, true),
        ] {
            let count = super::count_values(template.replace('N', &numbers).as_bytes(), Some((1, "ids")));
            assert_eq!(count > 10, is_counted, "{template}");
        }
    }
}
