//! The memory that prompts need together, with shared prefixes counted once.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

/// Granularity at which shared prefixes are recognised. A prompt of 128,000 tokens then has 125 hashes.
pub const CHUNK_TOKENS: usize = 1_024;

/// The KV cache of one prompt. The default is empty, and never waits for memory.
#[derive(Clone, Debug, Default)]
pub struct Footprint {
    chunks: Box<[u64]>,
    tokens: u64,
}

impl Footprint {
    /// Describes a prompt of `tokens`. `chunks` has one hash for each complete [`CHUNK_TOKENS`], which depends on all
    /// tokens up to the end of that chunk. Tokens without a hash are shared with no other prompt.
    pub fn new(chunks: Box<[u64]>, tokens: u64) -> Self {
        Self { tokens: tokens.max((chunks.len() * CHUNK_TOKENS) as u64), chunks }
    }

    pub(super) const fn tokens(&self) -> u64 {
        self.tokens
    }
}

/// A multiset of prompts.
#[derive(Debug, Default)]
pub(super) struct FootprintSet {
    reference_counts: HashMap<u64, u32>,
    /// The tokens of all prompts, and those that another prompt has too.
    total_tokens: u64,
    duplicate_tokens: u64,
}

impl FootprintSet {
    /// The different tokens of all prompts.
    pub(super) const fn tokens(&self) -> u64 {
        self.total_tokens - self.duplicate_tokens
    }

    /// The sum of the lengths of all prompts.
    pub(super) const fn total_tokens(&self) -> u64 {
        self.total_tokens
    }

    /// The different tokens if `prompt` were added.
    pub(super) fn tokens_with(&self, prompt: &Footprint) -> u64 {
        let shared = prompt.chunks.partition_point(|chunk| self.reference_counts.contains_key(chunk));
        self.tokens() + prompt.tokens - (shared * CHUNK_TOKENS) as u64
    }

    pub(super) fn add(&mut self, prompt: &Footprint) {
        self.total_tokens += prompt.tokens;
        for chunk in &prompt.chunks {
            let count = self.reference_counts.entry(*chunk).or_default();
            self.duplicate_tokens += if *count > 0 { CHUNK_TOKENS as u64 } else { 0 };
            *count += 1;
        }
    }

    /// Removes a prompt that was added before.
    pub(super) fn remove(&mut self, prompt: &Footprint) {
        self.total_tokens -= prompt.tokens;
        for chunk in &prompt.chunks {
            let Entry::Occupied(mut count) = self.reference_counts.entry(*chunk) else { continue };
            if *count.get() == 1 {
                count.remove();
            } else {
                *count.get_mut() -= 1;
                self.duplicate_tokens -= CHUNK_TOKENS as u64;
            }
        }
    }
}
