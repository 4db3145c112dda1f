//! Decoded event batches, and the reasons for dropping events.

use hearth_proto::Tier;

/// The changes that an engine published together.
#[derive(Clone, Debug, PartialEq)]
pub struct Batch {
    /// Time of creation, by the engine's clock.
    ///
    /// *Units*: seconds since 1970.
    pub ts_s: f64,
    /// The data-parallel rank that created it, if the batch states one.
    pub dp_rank: Option<u32>,
    /// The changes that could be decoded, in order.
    pub events: Vec<Event>,
    /// The number of omitted events by reason.
    pub dropped: DropCounts,
}

/// A change to the blocks that an engine holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The engine holds these blocks now.
    Stored(StoredEvent),
    /// The engine no longer holds these blocks.
    Removed(RemovedEvent),
    /// The engine has removed all blocks from one tier or, if none is specified, from all tiers.
    ///
    /// No engine currently specifies a tier. Engines publish this event when they reset their prefix cache, and do not report
    /// what happens to offloaded blocks. SGLang clears its host memory too; vLLM does so only on request. The router
    /// therefore assumes that all tiers are empty. If that is wrong, prefixes are not found until they are offloaded again.
    /// The opposite assumption could leave blocks in the index forever.
    ///
    /// *Source*: `HiRadixCache.reset` in `mem_cache/hiradix_cache.py` of SGLang; `BlockPool.reset_prefix_cache` in
    /// `v1/core/block_pool.py` of vLLM, `CPUOffloadingManager.reset_cache` in its `v1/kv_offload/cpu/manager.py`, and
    /// its issue 57727 about a reset that leaves the host's memory; `RouterEvent::reset_scope` of Dynamo 1.6.1, which
    /// clears all tiers.
    Cleared {
        /// The tier.
        tier: Option<Tier>,
    },
    /// The engine removed blocks, but the event does not show which. The caller must discard all blocks of the
    /// engine. The event is also counted in [`Batch::dropped`].
    UnknownRemoval,
}

/// Consecutive blocks of a chain that an engine holds now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredEvent {
    /// Block hashes in chain order. Each covers all blocks before it. See [`decode`](super::decode) for hashes longer than 64
    /// bits.
    pub hashes: Vec<u64>,
    /// Hash of the block before the first one; `None` if the first one starts the chain, or if the engine does not
    /// state it.
    pub parent: Option<u64>,
    /// Tokens in a block; 0 for offloaded blocks of vLLM, which have no tokens in the event.
    pub block_tokens: u32,
    /// The tokens. There may be more than the blocks have: with a sliding window, an engine reports only its last
    /// blocks but all tokens.
    pub tokens: Tokens,
    /// The tier of the blocks.
    pub tier: Tier,
    /// The adapter with which they were computed.
    pub lora_name: Option<Box<str>>,
    /// A salt that separates the chain from chains with equal tokens, if it has a known format. Engines state it only
    /// with the first block of a chain.
    pub salt: Option<Box<str>>,
    /// Index of the first block whose hash also depends on other inputs, such as images. From there on, the tokens alone
    /// do not identify the blocks.
    pub first_with_other_keys: Option<usize>,
    /// The engine's layer group to which the blocks belong.
    pub group: Option<u32>,
    /// The kind of these layers.
    pub spec_kind: Option<SpecKind>,
}

/// Blocks that an engine no longer holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemovedEvent {
    /// The removed blocks' hashes, excluding blocks that still have other copies in the same tier.
    pub hashes: Vec<u64>,
    /// The tier of the blocks.
    pub tier: Tier,
    /// The engine's layer group to which the blocks belong.
    pub group: Option<u32>,
}

/// The tokens of stored blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tokens {
    /// The tokens in order.
    pub ids: Vec<u32>,
    /// True if the engine hashes pairs of neighbouring tokens, as SGLang does for EAGLE. Then there is one token more
    /// than listed pairs.
    pub is_bigram: bool,
}

/// The part of a sequence that a layer group keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SpecKind {
    /// All tokens. Only for such layers does a block represent a reusable prefix.
    Full,
    /// The last tokens: a sliding window or a chunk.
    Windowed,
    /// A state that summarizes all tokens.
    Recurrent,
    /// Another kind, perhaps of a newer engine.
    Other,
}

impl SpecKind {
    /// Reads the name that the engine uses.
    ///
    /// *Source*: `KVCacheSpecKind` of vLLM.
    pub(super) fn from_wire(name: &[u8]) -> Self {
        match name {
            b"full_attention" | b"mla_attention" | b"sink_full_attention" => Self::Full,
            b"sliding_window" | b"sliding_window_mla" | b"chunked_local_attention" => Self::Windowed,
            b"mamba" => Self::Recurrent,
            _ => Self::Other,
        }
    }
}

/// Why an event was dropped. Other events in its batch are not affected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(usize)]
pub enum DropReason {
    /// The event type is unknown, perhaps of a newer engine.
    UnknownType,
    /// The storage medium is unknown, so the tier cannot be determined.
    UnknownMedium,
    /// The blocks are shared or on another node, so they are no reason to choose this engine.
    Remote,
    /// The blocks belong to a separate store, which reports them itself.
    Owned,
    /// The event has more blocks than allowed.
    TooManyBlocks,
    /// A field is missing, has the wrong type, or is out of range.
    Malformed,
}

impl DropReason {
    /// All reasons.
    pub const ALL: [Self; 6] = [
        Self::UnknownType,
        Self::UnknownMedium,
        Self::Remote,
        Self::Owned,
        Self::TooManyBlocks,
        Self::Malformed,
    ];

    /// Returns the name used in labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::UnknownType => "unknown_type",
            Self::UnknownMedium => "unknown_medium",
            Self::Remote => "remote",
            Self::Owned => "owned",
            Self::TooManyBlocks => "too_many_blocks",
            Self::Malformed => "malformed",
        }
    }
}

/// Dropped event counts by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DropCounts([u32; DropReason::ALL.len()]);

impl DropCounts {
    /// Counts one dropped event.
    pub fn add(&mut self, reason: DropReason) {
        let count = &mut self.0[reason as usize];
        *count = count.saturating_add(1);
    }

    /// Returns the number of events dropped for `reason`.
    pub const fn count(&self, reason: DropReason) -> u32 {
        self.0[reason as usize]
    }

    /// Returns the total number of dropped events.
    pub fn total(&self) -> u64 {
        self.0.iter().map(|count| u64::from(*count)).sum()
    }

    /// Returns the reasons that occurred, with their counts.
    pub fn iter(&self) -> impl Iterator<Item = (DropReason, u32)> {
        DropReason::ALL.into_iter().map(|reason| (reason, self.count(reason))).filter(|(_, count)| *count > 0)
    }
}
