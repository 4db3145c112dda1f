//! Arguments of jobs, and the errors of invalid ones.

use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use hearth_client::{DiscoveryError, GpuError, PrefetchTarget, TraceParent, new_trace};
use hearth_proto::limits::{BLOCK_BYTES_MAX, CALL_DEADLINE_MS_MAX, CHAIN_BLOCKS_MAX, SEGMENT_PARTS_MAX};
use hearth_proto::{AckLevel, BlockKey, LayoutId, PrefixHash, Retention};

use crate::memory::BlockMemory;

/// Why a job was rejected. The caller must fix the arguments or the configuration: a failure of the store is
/// a miss.
#[derive(Debug, thiserror::Error)]
pub enum JobError {
    /// The configuration has no valid address.
    #[error(transparent)]
    Config(#[from] DiscoveryError),
    /// The system cannot start threads.
    #[error("cannot start threads: {0}")]
    Threads(#[from] io::Error),
    /// The deadline is out of range.
    #[error("the deadline is {0} ms; it must be 1 to {CALL_DEADLINE_MS_MAX} ms")]
    Deadline(u64),
    /// The call has too many keys.
    #[error("the call has more than {CHAIN_BLOCKS_MAX} keys; split it")]
    TooManyKeys,
    /// The parts do not exist.
    #[error("the parts {0:?} of {1} are invalid; name at least one of 1 to {SEGMENT_PARTS_MAX} parts")]
    Parts(Range<u16>, u16),
    /// A get, a put or a claim names several parts.
    #[error("this call needs a single part of each segment; choose one")]
    SeveralParts,
    /// The numbers of keys and buffers differ.
    #[error("the numbers of keys and buffers differ; pass {0} buffers for {0} keys")]
    Buffers(usize),
    /// The memory of a block exceeds the limit.
    #[error("block {index} has {len} bytes and the limit is {BLOCK_BYTES_MAX}; use fewer tokens per block")]
    BlockTooLarge {
        /// Position of the block.
        index: usize,
        /// Length of the block in bytes.
        len: usize,
    },
    /// The GPU cannot be used, or the memory is not on it.
    #[error(transparent)]
    Gpu(#[from] GpuError),
    /// The client is closed.
    #[error("the client is closed; create a new one")]
    Closed,
}

/// Settings that apply to all blocks of one put job.
#[derive(Debug, Clone, Copy, Default)]
pub struct PutJobOptions {
    /// Number of blocks before the first of these in the prompt.
    pub depth: u32,
    /// The acknowledgement that the job waits for.
    pub ack: AckLevel,
    /// Priority of the blocks in eviction.
    pub retention: Retention,
}

/// What a job does with the blocks of a chain, apart from reading and storing them.
#[derive(Debug, Clone)]
pub enum BlockOperation {
    /// Finds out which blocks are stored.
    Lookup,
    /// Removes the blocks from all nodes, for all users of the namespace.
    Remove,
    /// Marks the blocks as no longer needed until their next use.
    Demote,
    /// Brings the blocks to a tier of a node before they are requested.
    Prefetch(PrefetchTarget),
    /// Changes the eviction priority of the stored blocks.
    Retain(Retention),
    /// Keeps the blocks from being evicted, within the pin quota of the namespace. The same id renews the pin.
    Pin {
        /// Random bytes that identify the pin.
        id: [u8; 16],
        /// Time after which the pin ends.
        ttl: Duration,
    },
    /// Claims the first missing block, so that other workers wait for it, or waits for the worker that has claimed it.
    Claim {
        /// Identifies the worker and its request, in 1 to 128 bytes.
        claimant: Vec<u8>,
        /// Time after which the claim ends if the block is not stored.
        ttl: Duration,
    },
}

/// The parts of each segment that a job addresses. Every part is a block of its own. By default a segment has one.
#[derive(Debug, Clone)]
pub struct SegmentParts {
    indices: Range<u16>,
    count: u16,
}

impl SegmentParts {
    /// Selects parts of segments that have `count` parts.
    ///
    /// # Errors
    /// [`JobError::Parts`].
    pub fn new(indices: Range<u16>, count: u16) -> Result<Self, JobError> {
        if indices.is_empty() || indices.end > count || count > SEGMENT_PARTS_MAX {
            return Err(JobError::Parts(indices, count));
        }
        Ok(Self { indices, count })
    }

    /// Returns the keys of the selected parts of a segment.
    pub fn keys(&self, layout: LayoutId, hash: &PrefixHash) -> impl Iterator<Item = BlockKey> + use<> {
        let (key, count) = (BlockKey::derive(layout, hash), self.count);
        self.indices.clone().map(move |index| key.part(index, count))
    }

    /// Number of selected parts.
    pub(crate) fn selected(&self) -> usize {
        self.indices.len()
    }
}

impl Default for SegmentParts {
    fn default() -> Self {
        Self { indices: 0..1, count: 1 }
    }
}

/// The blocks of a job and its deadline.
#[derive(Debug)]
pub struct JobRequest {
    pub(crate) layout: LayoutId,
    pub(crate) hashes: Vec<PrefixHash>,
    pub(crate) parts: SegmentParts,
    pub(crate) until: Instant,
    /// The trace of the job; by default one with a new id.
    pub trace: TraceParent,
}

impl JobRequest {
    /// Creates a request for consecutive blocks of a prompt, by the engine's prefix hashes. The deadline
    /// starts now.
    ///
    /// # Errors
    /// [`JobError::Deadline`] and [`JobError::TooManyKeys`].
    pub fn new(layout: LayoutId, hashes: Vec<PrefixHash>, deadline_ms: u64) -> Result<Self, JobError> {
        if !(1..=CALL_DEADLINE_MS_MAX).contains(&deadline_ms) {
            return Err(JobError::Deadline(deadline_ms));
        }
        if hashes.len() > CHAIN_BLOCKS_MAX {
            return Err(JobError::TooManyKeys);
        }
        Ok(Self {
            layout,
            hashes,
            parts: SegmentParts::default(),
            until: Instant::now() + Duration::from_millis(deadline_ms),
            trace: new_trace(),
        })
    }

    /// Makes each hash stand for parts of a segment. The job succeeds for a hash if it does for all these parts.
    ///
    /// # Errors
    /// [`JobError::TooManyKeys`]: every part counts as a key.
    pub fn with_parts(self, parts: SegmentParts) -> Result<Self, JobError> {
        if self.hashes.len() * parts.selected() > CHAIN_BLOCKS_MAX {
            return Err(JobError::TooManyKeys);
        }
        Ok(Self { parts, ..self })
    }

    /// Number of blocks.
    pub fn blocks(&self) -> usize {
        self.hashes.len()
    }

    /// Checks that each block has memory of a valid length.
    pub(crate) fn check<M: BlockMemory>(&self, memory: &[M]) -> Result<(), JobError> {
        if self.parts.selected() > 1 {
            return Err(JobError::SeveralParts);
        }
        if memory.len() != self.hashes.len() {
            return Err(JobError::Buffers(self.hashes.len()));
        }
        let lens = memory.iter().map(BlockMemory::block_bytes).enumerate();
        let too_large = lens.into_iter().find(|(_, len)| *len > BLOCK_BYTES_MAX);
        too_large.map_or(Ok(()), |(index, len)| Err(JobError::BlockTooLarge { index, len }))
    }
}
