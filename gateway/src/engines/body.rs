//! The body of an engine's request.

use serde_json::Value;

/// The three digits of each number below 1,000, the first one in the lowest byte.
const DIGITS: [u32; 1_000] = {
    let (mut digits, mut number) = ([0; 1_000], 0);
    while number < 1_000 {
        digits[number as usize] = 0x30_3030 | (number / 100) | (number / 10 % 10) << 8 | (number % 10) << 16;
        number += 1;
    }
    digits
};

/// The body of an engine's request.
#[derive(Debug)]
pub struct EngineBody<'a> {
    /// All fields other than the prompt, as a JSON object that is not empty.
    pub fields: Value,
    /// The tokens of the prompt, unless the engine renders it.
    pub prompt: Option<&'a [u32]>,
}

impl EngineBody<'_> {
    /// Returns the body as JSON.
    pub(super) fn to_json(&self) -> Vec<u8> {
        let mut json = self.fields.to_string().into_bytes();
        let Some(tokens) = self.prompt else { return json };
        json.pop();
        json.extend_from_slice(b",\"prompt\":[");
        json.reserve(8 * tokens.len());
        for token in tokens {
            write_token(&mut json, *token);
        }
        json.pop_if(|last| *last == b',');
        json.extend_from_slice(b"]}");
        json
    }
}

/// Appends a number and a comma. serde_json branches on the number of digits, which the CPU cannot predict for tokens.
fn write_token(json: &mut Vec<u8>, token: u32) {
    let Some(high) = DIGITS.get(token as usize / 1_000) else {
        return json.extend_from_slice(format!("{token},").as_bytes());
    };
    let text = u64::from(*high) | u64::from(DIGITS[token as usize % 1_000]) << 24 | u64::from(b',') << 48;
    // The last of the six digits is never removed as a leading zero, so that the token 0 is written as `0`.
    let leading_zeros = (text ^ 0x30_3030_3030).trailing_zeros() as usize / 8;
    let end = json.len() + 7 - leading_zeros;
    json.extend_from_slice(&(text >> (8 * leading_zeros)).to_le_bytes());
    json.truncate(end);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tokens_are_written_like_other_numbers() {
        let all: Vec<u32> = (0..1_000_100).chain([u32::MAX]).collect();
        for tokens in [&all[..], &[]] {
            let body = EngineBody { fields: json!({ "model": "m" }), prompt: Some(tokens) };
            assert!(body.to_json() == json!({ "model": "m", "prompt": tokens }).to_string().as_bytes());
        }
    }
}
