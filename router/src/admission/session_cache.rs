//! A model of all caches as one LRU list of sessions. It estimates which sessions still have their blocks.

use std::collections::{BTreeMap, BTreeSet};

use super::footprint::{Footprint, FootprintSet};

/// A session counts as cached for this long in any case. Engines may have caches that they do not report.
const CACHED_MS_MIN: u64 = 30_000;
/// The caches are too small if a session loses its blocks in a shorter pause. That finding is valid for the same time.
const THRASHING_MS: u64 = 600_000;
/// Caches that keep an idle session for longer have space for new ones. Few pauses of agents last an hour.
const SCARCE_MS: u64 = 3_600_000;
/// Limits of the model, with which it needs about 300 MB at most (INV-BOUND).
pub(super) const SESSIONS_MAX: usize = 65_536;
const TOKENS_MAX: u64 = 1 << 31;

/// The recent sessions. Each one is either in `cached` or in `evicted`, which are ordered by last use.
#[derive(Debug, Default)]
pub(super) struct SessionCache {
    sessions: BTreeMap<u64, KnownSession>,
    cached: BTreeSet<(u64, u64)>,
    evicted: BTreeSet<(u64, u64)>,
    prompts: FootprintSet,
    /// The sum of [`KnownSession::expected_tokens`] over the cached sessions.
    expected_tokens: u64,
    thrashing_until_ms: u64,
    scarce_until_ms: u64,
}

#[derive(Debug)]
struct KnownSession {
    used_ms: u64,
    /// `None` once it is evicted.
    prompt: Option<Footprint>,
    has_returned: bool,
    /// The length of the prompt between two turns. Zero after the first request, because many clients send only one.
    expected_tokens: u64,
}

impl SessionCache {
    /// Records that a session has a waiting request. Returns whether it probably still has its blocks.
    pub(super) fn record_arrival(&mut self, session: u64, now_ms: u64) -> bool {
        let Some(known) = self.sessions.get_mut(&session) else { return false };
        known.has_returned = true;
        if known.prompt.is_none() && now_ms < known.used_ms + THRASHING_MS {
            self.thrashing_until_ms = now_ms + THRASHING_MS;
        }
        known.prompt.is_some()
    }

    /// Records the start of a request or, with `has_ended`, its end.
    pub(super) fn record_use(&mut self, session: u64, prompt: Footprint, has_ended: bool, now_ms: u64) {
        self.evict(session);
        let previous = self.sessions.remove(&session);
        if let Some(previous) = &previous {
            self.evicted.remove(&(previous.used_ms, session));
        }
        let has_returned = previous.is_some_and(|previous| previous.has_returned);
        let expected_tokens = if has_returned && has_ended { prompt.tokens() } else { 0 };
        self.expected_tokens += expected_tokens;
        self.prompts.add(&prompt);
        self.cached.insert((now_ms, session));
        self.sessions.insert(
            session,
            KnownSession { used_ms: now_ms, prompt: Some(prompt), has_returned, expected_tokens },
        );
    }

    /// Evicts the sessions that do not fit into `capacity_tokens`.
    pub(super) fn shrink_to(&mut self, capacity_tokens: u64, now_ms: u64) {
        // Sessions grow, so those that fill half of the caches now will soon evict each other.
        if self.prompts.tokens() > capacity_tokens / 2
            && let Some(&(used_ms, _)) = self.cached.first()
            && now_ms >= used_ms + CACHED_MS_MIN
        {
            self.scarce_until_ms = used_ms + SCARCE_MS;
        }
        while let Some(&(used_ms, session)) = self.cached.first()
            && (self.prompts.tokens() > capacity_tokens && now_ms >= used_ms + CACHED_MS_MIN
                || self.prompts.total_tokens() > TOKENS_MAX
                || self.cached.len() > SESSIONS_MAX)
        {
            self.evict(session);
        }
        while self.len() > SESSIONS_MAX
            && let Some((_, session)) = self.evicted.pop_first()
        {
            self.sessions.remove(&session);
        }
    }

    /// Whether a new session would soon evict one that may still continue.
    pub(super) const fn is_scarce(&self, now_ms: u64) -> bool {
        now_ms < self.scarce_until_ms
    }

    /// The tokens of the sessions between two turns that further sessions would evict. Zero while the caches suffice.
    pub(super) const fn endangered_tokens(&self, now_ms: u64) -> u64 {
        if now_ms < self.thrashing_until_ms { self.expected_tokens } else { 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.sessions.len()
    }

    fn evict(&mut self, session: u64) {
        if let Some(known) = self.sessions.get_mut(&session)
            && let Some(prompt) = known.prompt.take()
        {
            self.prompts.remove(&prompt);
            self.expected_tokens -= known.expected_tokens;
            self.cached.remove(&(known.used_ms, session));
            self.evicted.insert((known.used_ms, session));
        }
    }
}
