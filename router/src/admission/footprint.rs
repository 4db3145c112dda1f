//! The memory that prompts need together, with shared prefixes counted once.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// Granularity at which shared prefixes are recognised: vLLM's default size of a block.
pub const CHUNK_TOKENS: usize = 16;

/// The KV cache of one prompt. The default is empty, and never waits for memory.
#[derive(Clone, Debug, Default)]
pub struct Footprint {
    chunks: Arc<[u8]>,
    tokens: u64,
}

impl Footprint {
    /// Describes a prompt of `tokens`. `chunks` has one hash for each complete [`CHUNK_TOKENS`], which depends on all
    /// tokens up to the end of that chunk. Tokens without a hash are shared with no other prompt.
    ///
    /// Hashes of one byte suffice: among 65,536 prompts, collisions extend a shared prefix by about two chunks. A prompt
    /// of 128,000 tokens then takes 8 kB.
    pub fn new(chunks: Arc<[u8]>, tokens: u64) -> Self {
        Self { tokens: tokens.max((chunks.len() * CHUNK_TOKENS) as u64), chunks }
    }

    pub(super) const fn tokens(&self) -> u64 {
        self.tokens
    }
}

/// A multiset of prompts.
#[derive(Debug, Default)]
pub(super) struct FootprintSet {
    counts: BTreeMap<Arc<[u8]>, u32>,
    tokens: u64,
    total_tokens: u64,
}

impl FootprintSet {
    /// The different tokens of all prompts.
    pub(super) const fn tokens(&self) -> u64 {
        self.tokens
    }

    /// The sum of the lengths of all prompts.
    pub(super) const fn total_tokens(&self) -> u64 {
        self.total_tokens
    }

    /// The different tokens if `prompt` were added.
    pub(super) fn tokens_with(&self, prompt: &Footprint) -> u64 {
        self.tokens + self.unshared_tokens(prompt)
    }

    pub(super) fn add(&mut self, prompt: &Footprint) {
        self.tokens += self.unshared_tokens(prompt);
        self.total_tokens += prompt.tokens;
        *self.counts.entry(Arc::clone(&prompt.chunks)).or_default() += 1;
    }

    /// Removes a prompt that was added before.
    pub(super) fn remove(&mut self, prompt: &Footprint) {
        let Some(count) = self.counts.get_mut(&prompt.chunks) else { return };
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&prompt.chunks);
        }
        self.tokens -= self.unshared_tokens(prompt);
        self.total_tokens -= prompt.tokens;
    }

    /// The tokens of `prompt` after its longest prefix in the set. One of its neighbours in sorted order has that prefix.
    fn unshared_tokens(&self, prompt: &Footprint) -> u64 {
        let key = Bound::Included(&*prompt.chunks);
        let before = self.counts.range::<[u8], _>((Bound::Unbounded, key)).next_back();
        let after = self.counts.range::<[u8], _>((key, Bound::Unbounded)).next();
        let shared_chunks = before.into_iter().chain(after).map(|(neighbour, _)| {
            neighbour.iter().zip(&*prompt.chunks).take_while(|(theirs, ours)| theirs == ours).count()
        });
        prompt.tokens - (shared_chunks.max().unwrap_or(0) * CHUNK_TOKENS) as u64
    }
}
