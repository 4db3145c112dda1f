//! Prompt samples, which show how much of a prompt a later prompt repeats.
//!
//! An agent appends to its prompt, but a chat template may change the last messages, and unrelated prompts may share a
//! session. A few samples distinguish these cases without storing the earlier prompt's tokens.

use xxhash_rust::xxh3::xxh3_64;

/// Tokens in a sample. They are more than a chat template appends, so that the last sample has text of the user.
const SAMPLE_TOKENS: u32 = 64;

/// Hashes of short spans in a prompt. The first span is at the end of the prompt, and each further span is twice as far from
/// the end as the previous one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PromptSamples {
    /// Tokens in the prompt.
    pub prompt_tokens: u32,
    /// One hash for each part.
    pub hashes: Vec<u32>,
}

impl PromptSamples {
    /// Samples a prompt of `prompt_tokens` tokens. `tokens` may be empty if they are unknown, and two such prompts then
    /// count as equal.
    pub fn of(tokens: &[u32], prompt_tokens: u32) -> Self {
        Self {
            prompt_tokens,
            hashes: sample_ends(prompt_tokens).map(|end| hash_sample(tokens, end)).collect(),
        }
    }

    /// Returns whether the only sample is the end of the prompt, which a chat template may change.
    pub(super) fn is_short(&self) -> bool {
        self.prompt_tokens <= SAMPLE_TOKENS
    }

    /// Estimates the length in tokens of the common prefix between this prompt and a later one. The estimate is too low by at
    /// most `SAMPLE_TOKENS`, or by the length of the changed part.
    pub fn repeated_tokens(&self, later_tokens: &[u32], later_prompt_tokens: u32) -> u32 {
        let samples: Vec<(u32, &u32)> = sample_ends(self.prompt_tokens).zip(&self.hashes).collect();
        let from_start = samples.into_iter().rev();
        let repeated = from_start.take_while(|(end, hash)| {
            *end <= later_prompt_tokens && hash_sample(later_tokens, *end) == **hash
        });
        repeated.last().map_or(0, |(end, _)| end)
    }
}

/// Returns the position after the last token of each sample, in descending order.
fn sample_ends(prompt_tokens: u32) -> impl Iterator<Item = u32> {
    let doubling = std::iter::successors(Some(SAMPLE_TOKENS), |distance| distance.checked_mul(2));
    let distances = std::iter::once(0).chain(doubling).take_while(move |distance| *distance < prompt_tokens);
    distances.map(move |distance| prompt_tokens - distance)
}

fn hash_sample(tokens: &[u32], end: u32) -> u32 {
    let sample = tokens.get(end.saturating_sub(SAMPLE_TOKENS) as usize..end as usize).unwrap_or_default();
    let bytes: Vec<u8> = sample.iter().flat_map(|token| token.to_le_bytes()).collect();
    xxh3_64(&bytes) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_repeated_part_ends_before_the_first_change() {
        let earlier: Vec<u32> = (0..10_000).collect();
        let samples = PromptSamples::of(&earlier, 10_000);
        for (common_tokens, expected) in [(10_000, 10_000), (9_997, 9_936), (9_000, 8_976), (1_000, 0)] {
            let later: Vec<u32> = (0..common_tokens).chain(50_000..60_000).collect();
            assert_eq!(samples.repeated_tokens(&later, later.len() as u32), expected);
        }
        assert_eq!(samples.repeated_tokens(&earlier[..6_000], 6_000), 5_904);
        assert_eq!(PromptSamples::of(&[], 500).repeated_tokens(&[], 900), 500);
        assert_eq!(
            PromptSamples { prompt_tokens: u32::MAX, hashes: vec![1; 99] }.repeated_tokens(&earlier, 10_000),
            0
        );
    }
}
