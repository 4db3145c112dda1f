//! Recovery of blocks that a worker stored before the router subscribed to its events.
//!
//! An engine publishes a block once, and can replay only its latest events. A new router therefore never receives an old
//! system prompt, and the blocks after it are *orphans*: the index has them under the engine's hashes, which no query uses. A
//! prompt with both its tokens and the engine's hashes provides the missing link.

use std::sync::Arc;

use hearth_proto::Tier;

use super::Partition;
use crate::catalog::worker::{PartitionWorker, PartitionWorkerState};
use crate::catalog::{AppliedBlocks, ChangeError, StoredBlocks};

impl Partition {
    /// Identifies the orphans in a prompt by their tokens, for each worker that has some in GPU memory. The worker is also
    /// credited with all earlier blocks in the prompt, because vLLM and SGLang evict a block only after its successors.
    ///
    /// `prompt` has no parent. Its hashes are the block hashes that the engines use in their events.
    ///
    /// *Units*: `now_ms` is in milliseconds of a monotonic clock.
    pub fn resolve_orphans(&self, prompt: &StoredBlocks<'_>, now_ms: u64) {
        assert_eq!(prompt.parent, None, "a prompt begins with its first block");
        if prompt.tokens.len() != prompt.hashes.len() * self.key().block_size() as usize {
            return;
        }
        let holders = self.index.holders_of_any(prompt.hashes);
        if holders.is_empty() {
            return;
        }

        let workers = Arc::clone(&self.registry.current());
        for entry in workers.entries() {
            if entry.levels.members().any(|(level, member)| level == 0 && holders.contains(&member)) {
                // A worker that was removed meanwhile, or a full index, leaves the blocks unknown.
                let _ = self.apply(entry.worker.key(), now_ms, |worker, state| {
                    self.add_up_to_last_orphan(worker, state, prompt, now_ms)
                });
            }
        }
    }

    /// Records a prompt's blocks in a worker's GPU tier, up to the last orphan that the worker has there.
    fn add_up_to_last_orphan(
        &self,
        worker: &PartitionWorker,
        state: &mut PartitionWorkerState,
        prompt: &StoredBlocks<'_>,
        now_ms: u64,
    ) -> Result<AppliedBlocks, ChangeError> {
        let is_orphan = |hash: &u64| {
            state.names.get(*hash).is_some_and(|name| !name.is_token_hash && name.tiers.has(Tier::Gpu))
        };
        let Some(last) = prompt.hashes.iter().rposition(is_orphan) else {
            return Ok(AppliedBlocks::default());
        };
        let token_count = (last + 1) * self.key().block_size() as usize;
        let held = StoredBlocks {
            hashes: &prompt.hashes[..=last],
            tokens: &prompt.tokens[..token_count],
            ..*prompt
        };
        self.apply_stored(worker, state, Tier::Gpu, &held, now_ms)
    }
}
