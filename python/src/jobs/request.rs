//! Job arguments and their validation.

use std::ops::Range;
use std::time::{Duration, Instant};

use hearth_client::{LookupRun, PrefetchTarget, TraceParent, new_trace};
use hearth_proto::limits::{
    BLOCK_BYTES_MAX, CALL_DEADLINE_MS_MAX, CHAIN_BLOCKS_MAX, LOOKUP_BLOCKS_MAX, SEGMENT_PARTS_MAX,
};
use hearth_proto::{AckLevel, BlockKey, BlockKind, LayoutId, PrefixHash, Retention};

use super::memory::BlockMemory;
use crate::error::ClientError;

/// Settings that apply to all blocks of one put job.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PutJobOptions {
    /// Number of blocks that precede these blocks in the prompt.
    pub(crate) depth: u32,
    /// What the blocks are to their prompt.
    pub(crate) kind: BlockKind,
    /// The acknowledgement that the job waits for.
    pub(crate) ack: AckLevel,
    /// Priority of the blocks in eviction.
    pub(crate) retention: Retention,
}

/// What a job does with the blocks of a chain, apart from reading and storing them.
#[derive(Debug, Clone)]
pub(crate) enum BlockOperation {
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
        /// Time after which the pin expires.
        ttl: Duration,
    },
    /// Claims the first missing block, so that other workers wait for it, or waits for the worker that has claimed it.
    Claim {
        /// Identifies the worker and its request, in 1 to 128 bytes.
        claimant: Vec<u8>,
        /// Time after which the claim expires if the block is not stored.
        ttl: Duration,
    },
}

/// The parts of each segment that a job addresses. Every part is a separate block. By default a segment has one.
#[derive(Debug, Clone)]
pub(crate) struct SegmentParts {
    indices: Range<u16>,
    count: u16,
}

impl SegmentParts {
    /// Selects parts of segments that have `count` parts.
    ///
    /// # Errors
    /// [`ClientError::Request`] if the parts do not exist.
    pub(crate) fn new(indices: Range<u16>, count: u16) -> Result<Self, ClientError> {
        if indices.is_empty() || indices.end > count || count > SEGMENT_PARTS_MAX {
            return Err(ClientError::Request(format!(
                "the parts {indices:?} of {count} are invalid; name at least one of 1 to {SEGMENT_PARTS_MAX} parts"
            )));
        }
        Ok(Self { indices, count })
    }

    /// Returns the keys for a segment's selected parts.
    pub(crate) fn keys(&self, layout: LayoutId, hash: &PrefixHash) -> impl Iterator<Item = BlockKey> + use<> {
        let segment_key = BlockKey::derive(layout, hash);
        let part_count = self.count;
        self.indices.clone().map(move |index| segment_key.part(index, part_count))
    }

    /// Number of selected parts.
    pub(super) fn selected(&self) -> usize {
        self.indices.len()
    }
}

impl Default for SegmentParts {
    fn default() -> Self {
        Self { indices: 0..1, count: 1 }
    }
}

/// Consecutive blocks of a lookup, which may have several such chains.
pub(crate) struct LookupChain {
    pub(crate) layout: LayoutId,
    pub(crate) hashes: Vec<PrefixHash>,
    pub(crate) parts: SegmentParts,
    pub(crate) is_use: bool,
    /// Whether hit rates ignore the lookup, as they ignore that of a transfer.
    pub(crate) is_refresh: bool,
}

impl LookupChain {
    /// Checks that the chains fit into one lookup, and returns the number of their hashes.
    pub(super) fn count_hashes(chains: &[Self]) -> Result<usize, ClientError> {
        let block_count: usize = chains.iter().map(|chain| chain.hashes.len() * chain.parts.selected()).sum();
        if block_count > LOOKUP_BLOCKS_MAX {
            return Err(ClientError::Request(format!(
                "the lookup has more than {LOOKUP_BLOCKS_MAX} keys; split it"
            )));
        }
        Ok(chains.iter().map(|chain| chain.hashes.len()).sum())
    }

    /// Derives the key of each segment's first selected part, from which the node finds the others.
    pub(super) fn to_run(&self) -> LookupRun {
        let keys = self.hashes.iter().filter_map(|hash| self.parts.keys(self.layout, hash).next()).collect();
        LookupRun {
            keys,
            parts: self.parts.selected() as u16,
            is_use: self.is_use,
            is_transfer: self.is_refresh,
        }
    }
}

/// The blocks of a job and its deadline.
#[derive(Debug)]
pub(crate) struct JobRequest {
    pub(super) layout: LayoutId,
    pub(super) hashes: Vec<PrefixHash>,
    pub(super) parts: SegmentParts,
    pub(super) until: Instant,
    /// The trace of the job; by default one with a new id.
    pub(crate) trace: TraceParent,
}

impl JobRequest {
    /// Creates a request for consecutive prompt blocks, by the engine's prefix hashes. The deadline starts now.
    ///
    /// # Errors
    /// [`ClientError::Request`] if the deadline is out of range, or there are too many keys.
    pub(crate) fn new(
        layout: LayoutId,
        hashes: Vec<PrefixHash>,
        deadline_ms: u64,
    ) -> Result<Self, ClientError> {
        let until = deadline_after(deadline_ms)?;
        if hashes.len() > CHAIN_BLOCKS_MAX {
            return Err(too_many_keys());
        }
        Ok(Self { layout, hashes, parts: SegmentParts::default(), until, trace: new_trace() })
    }

    /// Makes each hash stand for parts of a segment. The job succeeds for a hash if it does for all these parts.
    ///
    /// # Errors
    /// [`ClientError::Request`] if there are too many keys. Every part counts as a key.
    pub(crate) fn with_parts(self, parts: SegmentParts) -> Result<Self, ClientError> {
        if self.hashes.len() * parts.selected() > CHAIN_BLOCKS_MAX {
            return Err(too_many_keys());
        }
        Ok(Self { parts, ..self })
    }

    /// Number of blocks.
    pub(crate) fn blocks(&self) -> usize {
        self.hashes.len()
    }

    /// Checks that the job addresses one part of each segment, as a get, a put and a claim must.
    pub(super) fn check_single_part(&self) -> Result<(), ClientError> {
        if self.parts.selected() > 1 {
            return Err(ClientError::Request(
                "this call needs a single part of each segment; choose one".into(),
            ));
        }
        Ok(())
    }

    /// Checks that each block has memory of a valid length.
    pub(super) fn check(&self, memory: &[BlockMemory]) -> Result<(), ClientError> {
        self.check_single_part()?;
        let count = self.hashes.len();
        if memory.len() != count {
            return Err(ClientError::Request(format!(
                "the numbers of keys and buffers differ; pass {count} buffers for {count} keys"
            )));
        }
        for (index, block) in memory.iter().enumerate() {
            let len = block.block_bytes();
            if len > BLOCK_BYTES_MAX {
                return Err(ClientError::Memory(format!(
                    "block {index} has {len} bytes and the limit is {BLOCK_BYTES_MAX}; use fewer tokens per block"
                )));
            }
        }
        Ok(())
    }
}

/// Returns the deadline for a job that starts now, or an error if `deadline_ms` is out of range.
pub(super) fn deadline_after(deadline_ms: u64) -> Result<Instant, ClientError> {
    if !(1..=CALL_DEADLINE_MS_MAX).contains(&deadline_ms) {
        return Err(ClientError::Request(format!(
            "the deadline is {deadline_ms} ms; it must be 1 to {CALL_DEADLINE_MS_MAX} ms"
        )));
    }
    Ok(Instant::now() + Duration::from_millis(deadline_ms))
}

fn too_many_keys() -> ClientError {
    ClientError::Request(format!("the call has more than {CHAIN_BLOCKS_MAX} keys; split it"))
}
