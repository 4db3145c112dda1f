//! Gateway memory: its division into byte budgets (INV-BOUND), and erasure of the prompts that it holds.

mod erasure;
mod preparation;
mod prompt_cache;
mod requests;

use std::sync::Arc;

pub use erasure::{ErasureRules, Provenance, SharedErasureRules};
pub use preparation::{JOB_BYTES, PreparationBudget, PreparationPermit, run_blocking};
pub use prompt_cache::{CachedPrompt, PromptCache};
pub use requests::{MemoryReservation, RequestPool};

/// The default `--memory`, which equals the Helm chart's memory request.
const DEFAULT_BYTES: usize = 2_560 << 20;
/// The minimum `--memory`. The part outside all budgets must hold the binary and a tokenizer.
pub const MEMORY_BYTES_MIN: usize = 1 << 30;
/// Estimated memory of one parsed JSON value without its text.
pub const VALUE_BYTES: usize = 128;
/// The memory is divided into this many parts. The budgets get 109 of them. The rest is for the process itself, and for what
/// the allocator keeps after a burst.
const PARTS: usize = 160;

/// Segment tokens, keyed by a digest of their tokenizer, salt and text. A session with 100,000 tokens needs 0.5 MB.
pub type SegmentCache = PromptCache<blake3::Hash, Arc<[u32]>>;

/// A purpose with its own budget.
#[derive(Clone, Copy)]
pub enum MemoryUse {
    /// Requests, from their first byte until their response ends, and their hint tasks.
    Requests,
    /// Parsing, rendering and tokenizing.
    Preparation,
    /// Tokenized segments from earlier prompts.
    Segments,
    /// Stored responses with their conversations.
    Responses,
    /// The output items of stored responses.
    Items,
    /// The prompts that may be demoted through the router.
    ServedPrompts,
    /// The state of sessions.
    Sessions,
    /// The arguments of generated tool calls.
    Calls,
}

/// The budgets and caches that all tenants share.
pub struct GatewayMemory {
    total_bytes: usize,
    /// The memory of the requests in progress.
    pub requests: Arc<RequestPool>,
    /// The memory in which prompts are parsed, rendered and tokenized.
    pub preparation: PreparationBudget,
    /// Tokenized segments from earlier prompts, for all models.
    pub segments: SegmentCache,
    /// The rules that all caches of prompts obey.
    pub erasure: SharedErasureRules,
}

impl MemoryUse {
    /// Returns the budget in a gateway with `total_bytes` of memory.
    const fn bytes_of(self, total_bytes: usize) -> usize {
        let parts = match self {
            Self::Requests => 60,
            Self::Preparation => 20,
            Self::Responses => 12,
            Self::Segments => 8,
            Self::ServedPrompts => 4,
            Self::Items | Self::Sessions => 2,
            Self::Calls => 1,
        };
        total_bytes / PARTS * parts
    }
}

impl GatewayMemory {
    /// Divides `total_bytes` among the budgets. Nothing is allocated in advance.
    pub fn new(total_bytes: usize) -> Self {
        let erasure = SharedErasureRules::default();
        Self {
            total_bytes,
            requests: Arc::new(RequestPool::new(MemoryUse::Requests.bytes_of(total_bytes))),
            preparation: PreparationBudget::new(MemoryUse::Preparation.bytes_of(total_bytes)),
            segments: SegmentCache::new(
                MemoryUse::Segments.bytes_of(total_bytes),
                |_, tokens| size_of_val(&**tokens),
                &erasure,
            ),
            erasure,
        }
    }

    /// Returns the budget for a purpose, across all tenants.
    pub const fn bytes_for(&self, purpose: MemoryUse) -> usize {
        purpose.bytes_of(self.total_bytes)
    }
}

impl Default for GatewayMemory {
    fn default() -> Self {
        Self::new(DEFAULT_BYTES)
    }
}
