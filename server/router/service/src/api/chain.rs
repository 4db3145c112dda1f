//! Request chain parsing: the partition, the hashes and the stored block keys.

use std::borrow::Cow;

use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::router::{Chain, StoredChain};
use hearth_proto::{BlockKey, LayoutId, NamespaceId, PrefixHash};
use hearth_router::catalog::hashes::local_hashes;
use hearth_router::catalog::{PartitionSelector, Query};

use super::stored::StoreQuery;
use crate::error::ApiError;
use crate::non_empty;
use crate::tenancy::partition_names::{model_with_salt, tenant_or_default};

/// A checked chain of a request.
#[derive(Debug)]
pub(super) struct ChainQuery<'a> {
    /// The namespace of the caller.
    pub(super) namespace: NamespaceId,
    chain: &'a Chain,
    model: Cow<'a, str>,
    /// Whether the store is also searched in layouts that no running engine uses.
    pub(super) includes_unused_layouts: bool,
}

impl<'a> ChainQuery<'a> {
    /// Checks that a request has a chain with a model, and that it states the chain in at most one form: tokens,
    /// sequence hashes or block hashes. These checks do not depend on the state of the router.
    pub(super) fn parse(namespace: NamespaceId, chain: Option<&'a Chain>) -> Result<Self, ApiError> {
        let chain = chain.ok_or(ApiError::Missing("`chain`"))?;
        if chain.model.is_empty() {
            return Err(ApiError::Missing("`chain.model`"));
        }
        let Chain { token_ids, seq_hashes, block_hashes, .. } = chain;
        let has_form = [!token_ids.is_empty(), !seq_hashes.is_empty(), !block_hashes.is_empty()];
        let form_count = has_form.into_iter().filter(|&is_present| is_present).count();
        if form_count > 1 {
            return Err(ApiError::SeveralChains);
        }
        if token_ids.is_empty() && !chain.cache_salt.is_empty() {
            return Err(ApiError::SaltWithHashes);
        }
        Ok(Self {
            namespace,
            chain,
            model: model_with_salt(&chain.model, &chain.additional_salt),
            includes_unused_layouts: false,
        })
    }

    /// Returns the selector for the chain's partition.
    pub(super) fn partition_selector(&self) -> PartitionSelector<'_> {
        let Chain { tenant, lora, block_size, .. } = self.chain;
        PartitionSelector {
            namespace: self.namespace,
            model: &self.model,
            tenant: tenant_or_default(tenant),
            lora: Some(lora),
            block_size: if *block_size == 0 { None } else { Some(*block_size) },
        }
    }

    /// Returns the chain as a query for the index of the blocks that engines have published in KV events.
    pub(super) fn partition_query(&self) -> Query<'a> {
        let Chain { token_ids, seq_hashes, block_hashes, cache_salt, .. } = self.chain;
        if !seq_hashes.is_empty() {
            Query::SequenceHashes(seq_hashes)
        } else if !block_hashes.is_empty() {
            Query::LocalHashes(block_hashes)
        } else {
            Query::Tokens { tokens: token_ids, salt: non_empty(cache_salt) }
        }
    }

    /// Returns the chain as a query for the blocks that are stored on the nodes.
    pub(super) fn store_query(&self) -> StoreQuery<'a> {
        let Chain { model, additional_salt, tenant, lora, token_ids, cache_salt, .. } = self.chain;
        StoreQuery {
            namespace: self.namespace,
            model,
            has_additional_salt: !additional_salt.is_empty(),
            tenant: tenant_or_default(tenant),
            lora: non_empty(lora),
            tokens: token_ids,
            salt: non_empty(cache_salt),
            includes_unused: self.includes_unused_layouts,
        }
    }

    /// Returns the number of complete blocks.
    pub(super) fn blocks(&self, block_size: u32) -> usize {
        let Chain { token_ids, seq_hashes, block_hashes, .. } = self.chain;
        // At most one of the three lists has entries.
        token_ids.len() / block_size as usize + seq_hashes.len() + block_hashes.len()
    }

    /// Returns the number of tokens in the prompt, if the request contains them.
    pub(super) fn prompt_tokens(&self) -> Option<usize> {
        let tokens = &self.chain.token_ids;
        if tokens.is_empty() { None } else { Some(tokens.len()) }
    }

    /// Returns the tokens of the prompt, which are empty if the request states only their number. Returns `None` if the
    /// request has hashes instead.
    pub(super) fn tokens(&self) -> Option<&'a [u32]> {
        let Chain { token_ids, seq_hashes, block_hashes, .. } = self.chain;
        if seq_hashes.is_empty() && block_hashes.is_empty() { Some(token_ids) } else { None }
    }

    /// Returns a hash of the first block, or 0 if there is none. Placement breaks ties with it, so that requests with the
    /// same prefix go to the same worker.
    pub(super) fn first_block_hash(&self, block_size: u32) -> u64 {
        let Chain { token_ids, seq_hashes, block_hashes, .. } = self.chain;
        if let Some(&hash) = seq_hashes.first().or(block_hashes.first()) {
            return hash;
        }
        let Some(first_block) = token_ids.get(..block_size as usize) else { return 0 };
        local_hashes(first_block, block_size, None, None).first().copied().unwrap_or(0)
    }

    /// Returns the layout and the key of each block on the nodes, if the request has the field `stored`. The request
    /// must provide one hash for each of the chain's `blocks` blocks.
    pub(super) fn stored_keys(&self, blocks: usize) -> Result<Option<(LayoutId, Vec<BlockKey>)>, ApiError> {
        let Some(StoredChain { layout_id, prefix_hashes }) = &self.chain.stored else { return Ok(None) };
        let Ok(layout) = <[u8; 32]>::try_from(&layout_id[..]) else {
            return Err(ApiError::Bytes { what: "`stored.layout_id`", given: layout_id.len(), expected: 32 });
        };
        let layout = LayoutId(layout);
        if blocks.max(prefix_hashes.len()) > CHAIN_BLOCKS_MAX {
            return Err(ApiError::StoredChainTooLong);
        }

        let mut keys = Vec::new();
        if prefix_hashes.len() == blocks {
            for hash in prefix_hashes {
                keys.push(BlockKey::derive(layout, &PrefixHash::new(hash)?));
            }
        } else if prefix_hashes.is_empty() && self.chain.seq_hashes.len() == blocks {
            // The sequence hashes are the default of the prefix hashes.
            for hash in &self.chain.seq_hashes {
                keys.push(BlockKey::derive(layout, &PrefixHash::new(&hash.to_be_bytes())?));
            }
        } else {
            return Err(ApiError::StoredChain { given: prefix_hashes.len(), blocks });
        }
        Ok(Some((layout, keys)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain() -> Chain {
        Chain { model: "m".into(), seq_hashes: vec![1, 2], ..Chain::default() }
    }

    #[test]
    fn chain_is_named_in_exactly_one_way() {
        assert!(matches!(ChainQuery::parse(NamespaceId::DEFAULT, None), Err(ApiError::Missing("`chain`"))));
        assert!(matches!(
            ChainQuery::parse(NamespaceId::DEFAULT, Some(&Chain::default())),
            Err(ApiError::Missing("`chain.model`"))
        ));
        let both = Chain { token_ids: vec![1], ..chain() };
        assert!(matches!(ChainQuery::parse(NamespaceId::DEFAULT, Some(&both)), Err(ApiError::SeveralChains)));
        let with_salt = Chain { cache_salt: "s".into(), ..chain() };
        assert!(matches!(
            ChainQuery::parse(NamespaceId::DEFAULT, Some(&with_salt)),
            Err(ApiError::SaltWithHashes)
        ));
        let chain = Chain { additional_salt: "w8".into(), ..chain() };
        let chain_query = ChainQuery::parse(NamespaceId::DEFAULT, Some(&chain)).expect("a valid chain");
        assert_eq!(
            (chain_query.partition_selector().model, chain_query.partition_selector().tenant),
            ("m\u{1f}w8", "default")
        );
        assert_eq!(
            (chain_query.partition_query(), chain_query.first_block_hash(16)),
            (Query::SequenceHashes(&[1, 2]), 1)
        );
    }

    #[test]
    fn stored_keys_derive_from_prefix_hashes_or_sequence_hashes() {
        let with = |stored| Chain { stored, ..chain() };
        let keys = |chain: &Chain| {
            let chain_query = ChainQuery::parse(NamespaceId::DEFAULT, Some(chain)).expect("a valid chain");
            chain_query.stored_keys(2)
        };
        assert!(keys(&with(None)).expect("none").is_none());
        let layout_id = bytes::Bytes::from(vec![7; 32]);
        let numbers = StoredChain { layout_id: layout_id.clone(), prefix_hashes: Vec::new() };
        let hashes = vec![bytes::Bytes::from(1_u64.to_be_bytes().to_vec()), vec![0; 32].into()];
        let prefixed = StoredChain { layout_id: layout_id.clone(), prefix_hashes: hashes };
        let (_, numbers) = keys(&with(Some(numbers))).expect("keys").expect("some");
        let (_, prefixed) = keys(&with(Some(prefixed))).expect("keys").expect("some");
        assert_eq!((numbers.len(), prefixed.len(), numbers[0]), (2, 2, prefixed[0]));
        assert_ne!(numbers[1], prefixed[1]);
        let short = StoredChain { layout_id, prefix_hashes: vec![vec![0; 8].into()] };
        assert!(matches!(keys(&with(Some(short))), Err(ApiError::StoredChain { given: 1, blocks: 2 })));
        let cut = StoredChain { layout_id: vec![7; 31].into(), prefix_hashes: Vec::new() };
        assert!(matches!(keys(&with(Some(cut))), Err(ApiError::Bytes { given: 31, .. })));
    }
}
