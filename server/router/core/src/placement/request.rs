//! Placement requests.

use hearth_proto::Urgency;

use super::PLACEMENT_BLOCK_BYTES_MAX;
use super::worker::WorkerId;
use crate::cost::{PLACEMENT_TOKENS_MAX, RangeError, check_count};

/// A prompt's length, and the worker's block size.
///
/// *Invariants*: at least one token, and at least one token per block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prompt {
    tokens: u32,
    block_tokens: u32,
    block_bytes: u64,
}

/// A request to be placed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlacementRequest {
    /// The prompt size, from which the prefill cost is estimated.
    pub prompt: Prompt,
    /// The urgency. Background prefills delay only background requests.
    pub urgency: Urgency,
    /// Expected output tokens; `None` if the caller does not state them.
    pub output_tokens: Option<u32>,
    /// The worker that had the session last.
    pub preferred: Option<WorkerId>,
    /// Tokens from the start of the prompt that the preferred worker probably has, even if its events do not show them.
    pub assumed_tokens: u32,
    /// The session hash or, without a session, the hash of the chain's first block. It breaks ties: equal values select the
    /// same worker, and different values spread across all workers.
    pub tie_break: u64,
}

impl Prompt {
    /// Creates a prompt.
    ///
    /// *Units*: tokens, tokens per block, bytes per block across all the worker's ranks.
    ///
    /// # Errors
    /// [`RangeError`] if a number is zero, or above `PLACEMENT_TOKENS_MAX` or `PLACEMENT_BLOCK_BYTES_MAX`; the caller
    /// corrects it.
    pub fn new(tokens: u32, block_tokens: u32, block_bytes: u64) -> Result<Self, RangeError> {
        let max = u64::from(PLACEMENT_TOKENS_MAX);
        check_count("tokens of a prompt", u64::from(tokens), 1, max)?;
        check_count("tokens in a block", u64::from(block_tokens), 1, max)?;
        check_count("bytes of a block", block_bytes, 1, PLACEMENT_BLOCK_BYTES_MAX)?;
        Ok(Self { tokens, block_tokens, block_bytes })
    }

    /// Returns the number of tokens.
    pub const fn tokens(self) -> u32 {
        self.tokens
    }

    /// Returns the number of tokens in a block.
    pub const fn block_tokens(self) -> u32 {
        self.block_tokens
    }

    /// Returns the number of bytes in a block.
    pub const fn block_bytes(self) -> u64 {
        self.block_bytes
    }

    /// Returns the number of blocks that save time if the worker has them. The last token is always computed, because
    /// its result determines the first output token, and engines compute the whole block that contains it.
    pub const fn useful_blocks(self) -> u32 {
        (self.tokens - 1) / self.block_tokens
    }

    /// Returns the number of tokens in `blocks` blocks, which must not exceed the useful ones.
    pub(super) fn tokens_of(self, blocks: u32) -> u32 {
        debug_assert!(blocks <= self.useful_blocks());
        blocks * self.block_tokens
    }

    /// Returns the number of blocks that the prompt and its output occupy.
    pub fn blocks_with(self, output_tokens: u32) -> u32 {
        let tokens = u64::from(self.tokens) + u64::from(output_tokens);
        // The sum fits into 32 bits, because prompt and output are limited.
        tokens.div_ceil(u64::from(self.block_tokens)).min(u64::from(u32::MAX)) as u32
    }
}

impl PlacementRequest {
    /// Creates a request for `prompt`, with defaults for all other fields.
    pub const fn new(prompt: Prompt) -> Self {
        Self {
            prompt,
            urgency: Urgency::Normal,
            output_tokens: None,
            preferred: None,
            assumed_tokens: 0,
            tie_break: 0,
        }
    }

    /// Returns the useful blocks that a worker is assumed to have.
    pub(super) fn assumed_blocks_on(&self, worker: WorkerId) -> u32 {
        if self.preferred != Some(worker) {
            return 0;
        }
        self.prompt.useful_blocks().min(self.assumed_tokens / self.prompt.block_tokens)
    }
}
