//! Conversion of block names, which identify blocks in KV events.

use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::{LayoutId, PrefixHash, v1};
use pyo3::FromPyObject;
use pyo3::pybacked::PyBackedBytes;

use crate::error::ClientError;
use crate::jobs::SegmentParts;

/// Names of consecutive blocks of a prompt. The Python class `BlockNames` has the documentation.
#[derive(FromPyObject)]
pub(crate) struct BlockNames {
    model: String,
    lora_name: Option<String>,
    /// Number of consecutive keys that are stored as one block, under the last of them.
    segment_blocks: usize,
    /// The hash of the block before the first one.
    parent: Option<PyBackedBytes>,
    keys: Vec<PyBackedBytes>,
    token_ids: Vec<u32>,
    /// One MessagePack value per block, or none at all.
    extra_keys: Vec<PyBackedBytes>,
}

impl BlockNames {
    /// Validates the names and builds the request for nodes.
    pub(crate) fn request(
        self,
        layout: LayoutId,
        parts: &SegmentParts,
    ) -> Result<v1::NameBlocksRequest, ClientError> {
        let Self { model, lora_name, segment_blocks, parent, keys, token_ids, extra_keys } = self;
        if !(1..=CHAIN_BLOCKS_MAX).contains(&keys.len()) {
            return Err(ClientError::Request(format!(
                "the call has {} blocks; it must have 1 to {CHAIN_BLOCKS_MAX}",
                keys.len()
            )));
        }
        let block_tokens = token_ids.len() / keys.len();
        if block_tokens == 0 || block_tokens * keys.len() != token_ids.len() {
            return Err(ClientError::Request(
                "the number of token ids must be a multiple of the number of keys".into(),
            ));
        }
        if !extra_keys.is_empty() && extra_keys.len() != keys.len() {
            return Err(ClientError::Request(
                "the number of extra keys must be zero or the number of keys".into(),
            ));
        }
        if segment_blocks == 0 || !keys.len().is_multiple_of(segment_blocks) {
            return Err(ClientError::Request(
                "the number of keys must be a multiple of segment_blocks".into(),
            ));
        }
        let hashes = keys.iter().map(|key| PrefixHash::new(key)).collect::<Result<Vec<_>, _>>()?;
        let engine_block = |index: usize| v1::InnerBlock {
            hash: event_hash(&hashes[index]),
            extra_keys: extra_keys.get(index).map(|keys| keys.to_vec().into()).unwrap_or_default(),
        };
        let mut parent = parent.map(|parent| PrefixHash::new(&parent)).transpose()?.as_ref().map(event_hash);
        let mut blocks = Vec::with_capacity(keys.len() / segment_blocks);
        for first in (0..keys.len()).step_by(segment_blocks) {
            let last = first + segment_blocks - 1;
            let v1::InnerBlock { hash, extra_keys } = engine_block(last);
            blocks.push(v1::BlockName {
                hash,
                parent: parent.replace(hash),
                token_ids: token_ids[first * block_tokens..(last + 1) * block_tokens].to_vec(),
                extra_keys,
                keys: parts.keys(layout, &hashes[last]).map(|key| key.0.to_vec().into()).collect(),
                inner_blocks: (first..last).map(engine_block).collect(),
            });
        }
        Ok(v1::NameBlocksRequest { model, lora_name: lora_name.unwrap_or_default(), blocks })
    }
}

/// The part of a hash that engines publish in events: its last eight bytes.
///
/// *Source*: `maybe_convert_block_hash` in `v1/core/kv_cache_utils.py` of vLLM.
fn event_hash(hash: &PrefixHash) -> u64 {
    let last = hash.as_bytes().last_chunk().expect("a hash has eight bytes at least");
    u64::from_be_bytes(*last)
}
