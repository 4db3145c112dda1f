//! Queries of a partition: how many blocks of a chain each worker holds.

mod missing_blocks;
mod result;

use std::sync::Arc;

use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::{Classified, ErrorKind};

pub use self::missing_blocks::{MissCause, PrefixEnd, WorkerEviction};
pub use self::result::{InstanceMatch, QueryResult, RankMatch, TierPrefix, WorkerMatch};
use super::hashes;
use super::partition::{Partition, WorkerList};
use crate::index::PrefixMatches;
use crate::planted_bugs::PlantedBug;

/// Maximum number of blocks in one query. It allows a prompt of a million tokens in blocks of 16.
pub(in crate::catalog) const QUERY_BLOCKS_MAX: usize = 65_536;
/// Maximum number of attempts of a query that races with the addition or removal of workers. After the last attempt,
/// the query locks the worker list.
pub(in crate::catalog) const QUERY_ATTEMPTS_MAX: usize = 4;

const _: () = assert!(CHAIN_BLOCKS_MAX <= QUERY_BLOCKS_MAX);

/// A chain, identified in one of the ways that are common among routers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Query<'a> {
    /// The tokens of a prompt. Tokens after the last whole block are ignored.
    Tokens {
        /// The tokens, from the start of the prompt.
        tokens: &'a [u32],
        /// A salt that separates the chain from chains with equal tokens.
        salt: Option<&'a str>,
    },
    /// Sequence hashes, each of which covers a block and all blocks before it, as in Mooncake's RFC #1403. For
    /// engines that report no tokens, these are the engine's own hashes.
    SequenceHashes(&'a [u64]),
    /// Local hashes, each of which covers the tokens of one block alone, as in Dynamo.
    LocalHashes(&'a [u64]),
}

/// A query that is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The chain has too many blocks. The caller queries its first blocks.
    #[error(
        "the chain has {blocks} blocks, and a query {QUERY_BLOCKS_MAX} at the most: query its first blocks"
    )]
    TooManyBlocks {
        /// The number of blocks in the query.
        blocks: usize,
    },
}

impl Classified for QueryError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::FixRequest
    }
}

impl Partition {
    /// Finds how many blocks of a chain each worker holds, and replaces the content of `result`.
    ///
    /// The call does not wait for reports. It waits for workers that are added or removed only after several failed
    /// attempts. Blocks of a report that is being applied may be found or not.
    ///
    /// # Errors
    /// [`QueryError`]; `result` is empty then.
    pub fn query(&self, query: Query<'_>, result: &mut QueryResult) -> Result<(), QueryError> {
        result.reset(self.key().block_size());
        self.index.set_now(self.memory.now_s());
        let mut chain_hashes = std::mem::take(&mut result.chain);
        let outcome = self.hash_chain(query, &mut chain_hashes, &mut result.scratch_bytes).map(|()| {
            let chain = match query {
                Query::SequenceHashes(hashes) => hashes,
                Query::Tokens { .. } | Query::LocalHashes(_) => &chain_hashes,
            };
            result.blocks = chain.len();
            self.search(result, |matches| self.index.find(chain, matches));
        });
        result.chain = chain_hashes;
        if outcome.is_err() {
            result.worker_list = None;
        }
        outcome
    }

    /// Computes the sequence hashes of a chain that is identified by tokens or local hashes.
    fn hash_chain(
        &self,
        query: Query<'_>,
        chain_hashes: &mut Vec<u64>,
        bytes: &mut Vec<u8>,
    ) -> Result<(), QueryError> {
        let block_size = self.key().block_size();
        let blocks = match query {
            Query::Tokens { tokens, .. } => tokens.len() / block_size as usize,
            Query::SequenceHashes(hashes) | Query::LocalHashes(hashes) => hashes.len(),
        };
        if blocks > QUERY_BLOCKS_MAX {
            return Err(QueryError::TooManyBlocks { blocks });
        }
        chain_hashes.clear();
        let mut last = None;
        let mut push = |local| {
            let block = hashes::chain_hash(last, local);
            last = Some(block);
            chain_hashes.push(block);
        };
        match query {
            Query::Tokens { tokens, salt } => {
                let seed = self.block_seed(salt);
                hashes::for_each_local(tokens, block_size, seed, bytes, push);
            }
            Query::LocalHashes(locals) => locals.iter().for_each(|local| push(*local)),
            Query::SequenceHashes(_) => {}
        }
        Ok(())
    }

    /// Searches with a worker list that stays current until the search ends.
    pub(in crate::catalog) fn search(
        &self,
        result: &mut QueryResult,
        mut find: impl FnMut(&mut PrefixMatches),
    ) {
        for _ in 0..QUERY_ATTEMPTS_MAX {
            if !result.worker_list.as_deref().is_some_and(|list| self.registry.is_current(list)) {
                result.set_worker_list(Arc::clone(&self.registry.current()));
            }
            find(&mut result.matches);
            // The matches are valid only if the worker list is still current. Otherwise a member number may have passed
            // to another worker during the search.
            let is_current_list = |list: &WorkerList| self.registry.is_current(list);
            if PlantedBug::WorkerListNotRechecked.is_on()
                || result.worker_list.as_deref().is_some_and(is_current_list)
            {
                return result.apply_matches();
            }
        }
        let current = self.registry.current();
        result.set_worker_list(Arc::clone(&current));
        find(&mut result.matches);
        result.apply_matches();
    }
}
