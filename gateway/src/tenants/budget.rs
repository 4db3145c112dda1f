//! The budget of a tenant for retained tokens, whose blocks are evicted later than others.
//!
//! Prefixes are counted by their content, as the store keeps them. A prefix that several prompts share counts once, and
//! a client cannot free any budget by reusing or changing the name of a session.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use crate::protocols::hints::RetainedRange;

/// Tokens are counted in chunks of this size, which limits the entries.
const CHUNK_TOKENS: usize = 64;

/// The retained chunks of a tenant.
#[derive(Default)]
pub(super) struct RetentionBudget {
    /// The end of each chunk's retention, by the digest of all tokens up to the chunk's end.
    chunks: Mutex<HashMap<u64, Instant>>,
    hasher: RandomState,
}

impl RetentionBudget {
    /// Adds or renews the ranges of a prompt, and removes those that would exceed the limit. `scope` is whatever else
    /// distinguishes its blocks.
    ///
    /// A range counts from the first token, because its blocks are useless without the earlier ones. It is shortened to the
    /// prompt, because the answer is not counted.
    pub(super) fn admit(
        &self,
        scope: impl Hash,
        tokens: &[u32],
        ranges: &mut Vec<RetainedRange>,
        tokens_max: usize,
    ) {
        if !ranges.iter().any(RetainedRange::is_raised) {
            return;
        }
        let mut digest = self.hasher.hash_one(scope);
        let chain = |chunk| {
            digest = self.hasher.hash_one((digest, chunk));
            digest
        };
        let digests: Vec<u64> = tokens.chunks(CHUNK_TOKENS).map(chain).collect();
        let now = Instant::now();
        let mut chunks = self.chunks.lock().unwrap_or_else(PoisonError::into_inner);
        chunks.retain(|_, until| *until > now);
        ranges.retain_mut(|range| {
            if !range.is_raised() {
                return true;
            }
            let end = range.end.unwrap_or(usize::MAX).min(tokens.len());
            range.end = Some(end);
            let digests = &digests[..end.div_ceil(CHUNK_TOKENS)];
            let new = digests.iter().filter(|digest| !chunks.contains_key(digest)).count();
            if end <= range.start || chunks.len() + new > tokens_max / CHUNK_TOKENS {
                return false;
            }
            for digest in digests {
                let until = chunks.entry(*digest).or_insert(now);
                *until = (now + range.duration).max(*until);
            }
            true
        });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn equal_prefixes_count_once_until_they_expire() {
        let budget = RetentionBudget::default();
        let admit = |salt: &str, chunks: &[u32], priority, seconds| {
            let tokens: Vec<u32> = chunks.iter().flat_map(|token| [*token; CHUNK_TOKENS]).collect();
            let mut ranges = vec![RetainedRange::prefix(None, priority, Duration::from_secs(seconds))];
            budget.admit(salt, &tokens, &mut ranges, 5 * CHUNK_TOKENS);
            !ranges.is_empty()
        };
        assert!(admit("", &[9; 5], 50, 0));
        assert!(admit("", &[1, 2, 3], 50, 600), "the first prompt has expired");
        assert!(!admit("other", &[1, 2, 3], 50, 600));
        assert!(admit("", &[1, 2, 3, 4], 50, 600) && admit("", &[1, 5], 50, 600));
        assert!(admit("", &[1, 2, 3, 4], 50, 0));
        assert!(!admit("", &[6], 50, 600), "a shorter duration releases nothing");
        assert!(admit("", &[6], 10, 600), "a low priority is free");
    }

    #[test]
    fn a_raised_range_ends_with_the_prompt() {
        let open = RetainedRange::prefix(None, 50, Duration::from_secs(600));
        let mut ranges =
            vec![open, RetainedRange { end: Some(9_000), ..open }, RetainedRange { start: 100, ..open }];
        RetentionBudget::default().admit("", &[1; 100], &mut ranges, 1_000);
        assert_eq!(ranges, [RetainedRange { end: Some(100), ..open }; 2]);
    }
}
