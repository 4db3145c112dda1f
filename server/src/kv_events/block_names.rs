//! Validation of block names that engines send.

use std::sync::Arc;

use bytes::Bytes;
use hearth_proto::limits::{
    BLOCK_TOKENS_MAX, CHAIN_BLOCKS_MAX, EVENT_BATCH_BYTES_MAX, PARTITION_NAME_BYTES_MAX, SEGMENT_PARTS_MAX,
};
use hearth_proto::{BlockId, NamespaceId, v1};
use hearth_router::events::is_extra_keys_list;
use hearth_server_common::grpc::request::key_of;
use hearth_server_common::grpc::status::malformed;
use smallvec::SmallVec;
use tonic::Status;

use super::PUBLISHED_BATCH_BYTES;

/// Largest number of an engine's blocks in a segment.
const SEGMENT_BLOCKS_MAX: usize = 1_024;
/// Largest size of the data besides tokens that an engine includes in the hash of a block.
const EXTRA_KEYS_BYTES_MAX: usize = 4_096;

// Routers accept batches up to EVENT_BATCH_BYTES_MAX. A batch stays below it even if the largest possible
// block is added to a nearly full one.
const _: () = assert!(
    PUBLISHED_BATCH_BYTES + BLOCK_TOKENS_MAX as usize * 5 + EXTRA_KEYS_BYTES_MAX < EVENT_BATCH_BYTES_MAX
);

/// Names for a chain of blocks of one model.
#[derive(Debug)]
pub(super) struct BlockNames {
    pub(super) model: String,
    pub(super) lora_name: Option<Arc<str>>,
    pub(super) blocks: Vec<NewBlockName>,
}

/// Name of a block: its hash, tokens and position in the chain.
#[derive(Debug)]
pub(super) struct NewBlockName {
    pub(super) hash: u64,
    pub(super) parent: Option<u64>,
    pub(super) tokens: Box<[u32]>,
    pub(super) extra_keys: Box<[u8]>,
    /// The engine's blocks before the last one, if the block is a segment.
    pub(super) inner_blocks: Box<[v1::InnerBlock]>,
    /// Keys of its parts. The block is only stored where all of them are.
    pub(super) parts: SmallVec<[BlockId; 1]>,
}

impl BlockNames {
    /// # Errors
    /// `InvalidArgument` with the problem. No name is accepted from an invalid request.
    pub(super) fn from_request(
        namespace: NamespaceId,
        request: v1::NameBlocksRequest,
    ) -> Result<Self, Status> {
        let v1::NameBlocksRequest { model, lora_name, blocks } = request;
        if model.len().max(lora_name.len()) > PARTITION_NAME_BYTES_MAX {
            return Err(malformed(format!(
                "the name of a model or an adapter can have up to {PARTITION_NAME_BYTES_MAX} bytes"
            )));
        }
        if !(1..=CHAIN_BLOCKS_MAX).contains(&blocks.len()) {
            let count = blocks.len();
            return Err(malformed(format!("a call can name 1 to {CHAIN_BLOCKS_MAX} blocks, not {count}")));
        }
        let blocks = blocks.into_iter().map(|block| NewBlockName::from_request(namespace, block));
        Ok(Self {
            blocks: blocks.collect::<Result<_, _>>()?,
            model,
            lora_name: (!lora_name.is_empty()).then(|| lora_name.into()),
        })
    }
}

impl NewBlockName {
    fn from_request(namespace: NamespaceId, block: v1::BlockName) -> Result<Self, Status> {
        let v1::BlockName { hash, parent, token_ids, extra_keys, keys, mut inner_blocks } = block;
        if !(1..=BLOCK_TOKENS_MAX as usize).contains(&token_ids.len()) {
            let count = token_ids.len();
            return Err(malformed(format!("a block must have 1 to {BLOCK_TOKENS_MAX} tokens, not {count}")));
        }
        if !(1..=usize::from(SEGMENT_PARTS_MAX)).contains(&keys.len()) {
            let count = keys.len();
            return Err(malformed(format!("a block must have 1 to {SEGMENT_PARTS_MAX} keys, not {count}")));
        }
        if inner_blocks.len() >= SEGMENT_BLOCKS_MAX || !token_ids.len().is_multiple_of(inner_blocks.len() + 1)
        {
            return Err(malformed(format!(
                "a segment must have up to {SEGMENT_BLOCKS_MAX} blocks of equal length"
            )));
        }
        let is_valid =
            |keys: &Bytes| keys.is_empty() || keys.len() <= EXTRA_KEYS_BYTES_MAX && is_extra_keys_list(keys);
        if !is_valid(&extra_keys) || !inner_blocks.iter().all(|inner| is_valid(&inner.extra_keys)) {
            return Err(malformed(format!(
                "the extra keys of a block must be a MessagePack list of up to {EXTRA_KEYS_BYTES_MAX} bytes"
            )));
        }
        if parent == Some(hash) {
            return Err(malformed("a block cannot be its own parent"));
        }
        for inner in &mut inner_blocks {
            // The bytes refer to the whole request, which must not stay in memory.
            inner.extra_keys = Bytes::copy_from_slice(&inner.extra_keys);
        }
        let part = |key: &Bytes| key_of(key).map(|key| BlockId { namespace, key });
        Ok(Self {
            hash,
            parent,
            tokens: token_ids.into(),
            extra_keys: extra_keys.to_vec().into(),
            inner_blocks: inner_blocks.into(),
            parts: keys.iter().map(part).collect::<Result<_, _>>()?,
        })
    }
}
