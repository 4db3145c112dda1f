//! The ordered block keys of one prompt.

use bytes::Bytes;
use hearth_proto::limits::{CHAIN_BLOCKS_MAX, LOOKUP_BLOCKS_MAX};
use hearth_proto::{BlockKey, BlockKind, LayoutId, PrefixHash};

use crate::error::RequestError;

/// The ordered block keys of one prompt, 1 to 4,096 of them. The parent of block `i` is block `i - 1`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    keys: Vec<BlockKey>,
    first_depth: u32,
    kind: BlockKind,
}

impl Chain {
    /// Derives the keys from an engine's prefix hashes in one layout.
    ///
    /// # Errors
    /// [`RequestError::EmptyChain`] or [`RequestError::ChainTooLong`]; split a longer chain.
    pub fn new(layout: LayoutId, hashes: &[PrefixHash]) -> Result<Self, RequestError> {
        Self::from_keys(hashes.iter().map(|hash| BlockKey::derive(layout, hash)).collect())
    }

    /// Creates a chain from keys that are already derived.
    ///
    /// # Errors
    /// As [`Chain::new`].
    pub fn from_keys(keys: Vec<BlockKey>) -> Result<Self, RequestError> {
        match keys.len() {
            0 => Err(RequestError::EmptyChain),
            count if count > CHAIN_BLOCKS_MAX => Err(RequestError::ChainTooLong { count }),
            _ => Ok(Self { keys, first_depth: 0, kind: BlockKind::Segment }),
        }
    }

    /// Makes the chain of a lookup, which may name more blocks than other calls. `block_count` includes each part.
    pub(crate) fn of_lookup(keys: Vec<BlockKey>, block_count: usize) -> Result<Self, RequestError> {
        match block_count {
            0 => Err(RequestError::EmptyChain),
            count if count > LOOKUP_BLOCKS_MAX => Err(RequestError::LookupTooLong { count }),
            _ => Ok(Self { keys, first_depth: 0, kind: BlockKind::Segment }),
        }
    }

    /// Marks the chain as the part of a longer chain that starts at `depth`. Puts send the depth to the nodes, which evict
    /// deeper blocks first.
    #[must_use]
    pub fn starting_at(self, depth: u32) -> Self {
        Self { first_depth: depth, ..self }
    }

    /// Marks the chain's blocks as end-of-prompt snapshots. Puts send the kind to the nodes, which use it to decide when to
    /// write the blocks to their drives.
    #[must_use]
    pub fn of_kind(self, kind: BlockKind) -> Self {
        Self { kind, ..self }
    }

    pub(crate) fn kind(&self) -> BlockKind {
        self.kind
    }

    /// The keys in order.
    pub fn keys(&self) -> &[BlockKey] {
        &self.keys
    }

    /// Returns the keys in the form that gRPC requests need. The keys are slices of one buffer, so that neither this call nor
    /// a request clone allocates memory for each key.
    pub(crate) fn wire_keys(&self) -> Vec<Bytes> {
        const KEY_BYTES: usize = size_of::<BlockKey>();
        let keys: Vec<[u8; KEY_BYTES]> = self.keys.iter().map(|key| key.0).collect();
        let joined = Bytes::from(keys.into_flattened());
        let key_starts = (0..joined.len()).step_by(KEY_BYTES);
        key_starts.map(|start| joined.slice(start..start + KEY_BYTES)).collect()
    }

    /// Depth of the block at `index` in its prompt. Deeper blocks are evicted first.
    pub fn depth(&self, index: usize) -> u32 {
        self.first_depth.saturating_add(u32::try_from(index).unwrap_or(u32::MAX))
    }

    /// Number of blocks, at least 1.
    #[allow(clippy::len_without_is_empty)]
    pub fn len(&self) -> usize {
        self.keys.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chain_has_between_one_and_4096_blocks() {
        assert_eq!(Chain::from_keys(vec![]), Err(RequestError::EmptyChain));
        let keys = vec![BlockKey([1; 32]); CHAIN_BLOCKS_MAX + 1];
        assert_eq!(Chain::from_keys(keys.clone()), Err(RequestError::ChainTooLong { count: keys.len() }));
        assert_eq!(Chain::from_keys(keys[1..].to_vec()).map(|c| c.len()), Ok(CHAIN_BLOCKS_MAX));
    }

    #[test]
    fn requests_have_the_keys_in_order() {
        let chain =
            Chain::from_keys(vec![BlockKey([1; 32]), BlockKey([2; 32])]).expect("the length is valid");
        assert_eq!(chain.wire_keys(), [&[1; 32][..], &[2; 32]]);
    }
}
