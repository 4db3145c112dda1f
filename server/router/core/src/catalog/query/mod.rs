//! Partition queries: how many blocks of a chain each worker holds.

mod missing_blocks;
mod result;

use std::sync::Arc;

use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::{Classified, ErrorKind, planted_bug};

pub use self::missing_blocks::{MissCause, PrefixEnd, WorkerEviction};
pub use self::result::{InstanceMatch, QueryResult, RankMatch, TierPrefix, WorkerMatch};
use super::hashes;
use super::partition::Partition;
use crate::index::PrefixMatches;

/// Maximum blocks per query: enough for a million-token prompt with 16-token blocks.
pub(in crate::catalog) const QUERY_BLOCKS_MAX: usize = 65_536;
/// Maximum attempts for a query that races with workers being added or removed. After the last attempt, the query locks the
/// worker list.
pub(in crate::catalog) const QUERY_ATTEMPTS_MAX: usize = 4;

const _: () = assert!(CHAIN_BLOCKS_MAX <= QUERY_BLOCKS_MAX);

/// A block chain, in one of the forms that routers commonly use.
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

/// Why a query was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The chain has too many blocks. The caller queries its first blocks.
    #[error(
        "the chain has {blocks} blocks, but a query allows at most {QUERY_BLOCKS_MAX}: query its first blocks"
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
    /// Finds how many blocks of a chain each worker holds, and overwrites `result`.
    ///
    /// The call does not wait for reports. It waits for workers that are added or removed only after several failed attempts.
    /// Blocks from a concurrent report may or may not be found.
    ///
    /// # Errors
    /// [`QueryError`]; `result` is left empty.
    pub fn query(&self, query: Query<'_>, result: &mut QueryResult) -> Result<(), QueryError> {
        result.reset(self.key().block_size());
        self.index.set_now(self.memory.now_s());

        let blocks = match query {
            Query::Tokens { tokens, .. } => tokens.len() / self.key().block_size() as usize,
            Query::SequenceHashes(hashes) | Query::LocalHashes(hashes) => hashes.len(),
        };
        if blocks > QUERY_BLOCKS_MAX {
            result.worker_list = None;
            return Err(QueryError::TooManyBlocks { blocks });
        }
        result.blocks = blocks;

        // The search borrows the whole result, so the memory for the chain is taken out of it meanwhile.
        let mut computed_hashes = std::mem::take(&mut result.chain);
        let chain = self.sequence_hashes(query, &mut computed_hashes, &mut result.scratch_bytes);
        self.search(result, |matches| self.index.find(chain, matches));
        result.chain = computed_hashes;
        Ok(())
    }

    /// Returns the sequence hashes of a query's chain, by which the index identifies blocks. If the query has tokens or
    /// local hashes, the sequence hashes are computed into `computed_hashes`.
    fn sequence_hashes<'a>(
        &self,
        query: Query<'a>,
        computed_hashes: &'a mut Vec<u64>,
        scratch_bytes: &mut Vec<u8>,
    ) -> &'a [u64] {
        computed_hashes.clear();
        match query {
            Query::SequenceHashes(hashes) => return hashes,
            Query::Tokens { tokens, salt } => {
                let seed = self.block_seed(salt);
                let locals = hashes::hash_blocks(tokens, self.key().block_size(), seed, scratch_bytes);
                hashes::push_sequence_hashes(None, locals, computed_hashes);
            }
            Query::LocalHashes(locals) => {
                hashes::push_sequence_hashes(None, locals.iter().copied(), computed_hashes);
            }
        }
        computed_hashes
    }

    /// Calls `find` to search the index, and stores the matches in `result` together with the list of workers that they
    /// refer to. The search is repeated if the list has changed meanwhile. The last attempt locks the list, so that the
    /// number of attempts is bounded.
    pub(in crate::catalog) fn search(
        &self,
        result: &mut QueryResult,
        mut find: impl FnMut(&mut PrefixMatches),
    ) {
        for _ in 0..QUERY_ATTEMPTS_MAX {
            if !self.has_current_worker_list(result) {
                result.set_worker_list(Arc::clone(&self.registry.current()));
            }
            find(&mut result.matches);
            planted_bug!(WorkerListNotRechecked => return result.apply_matches());
            // The matches are valid only if the worker list is still current. Otherwise a member number may have passed
            // to another worker during the search.
            if self.has_current_worker_list(result) {
                result.apply_matches();
                return;
            }
        }

        // The guard keeps the list current during the last search.
        let current = self.registry.current();
        result.set_worker_list(Arc::clone(&current));
        find(&mut result.matches);
        result.apply_matches();
    }

    #[inline]
    fn has_current_worker_list(&self, result: &QueryResult) -> bool {
        result.worker_list.as_deref().is_some_and(|list| self.registry.is_current(list))
    }
}
