//! The prompts that engines are computing, so that requests with the same new prefix compute it once.
//!
//! The router reports which part of a prompt is new. Without its response, a prefix counts as new unless an earlier
//! conversation started with it. This estimate only applies to first turns, because later ones continue cached prompts.

use std::hash::BuildHasher;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;
use tokio_util::sync::CancellationToken;

use crate::engines::EngineRank;

/// Prompts with this many new tokens in common are computed one after the other.
const SHARED_TOKENS_MIN: usize = 1_024;
/// How long after a prompt's registration other prompts wait for its plan. The router usually responds within this time.
pub(super) const PLAN_TIME: Duration = Duration::from_millis(105);
/// Time that the router gets in addition for each token, which it has to receive and hash: 64 ms for 128,000 tokens.
pub(super) const PLAN_TIME_PER_TOKEN: Duration = Duration::from_nanos(500);
/// Shortest wait for another prompt, which is the resolution of the runtime's timer.
const WAIT_MIN: Duration = Duration::from_millis(1);
/// Limit of prompts that are compared with a new one.
const PREFILLS_MAX: usize = 256;
/// Assumed engine prefill speed if no router reports one. A low value is harmless, because the first token ends the wait
/// earlier.
const ESTIMATED_TOKENS_PER_S: f64 = 2_000.0;
/// Largest number of waiting requests that follow the first one to its engine. Without a limit, all sessions would stay
/// on one engine after a cold start.
const FOLLOWERS_MAX: usize = 8;
/// Limit of the computed prefixes that are remembered.
const PREFIXES_MAX: u64 = 65_536;
/// Time for which an unused prefix is remembered, because engines probably keep it that long.
const PREFIX_IDLE: Duration = Duration::from_secs(3_600);

/// The prompts of one model that engines are computing.
#[derive(Clone)]
pub(super) struct Prefills {
    running: Arc<Mutex<Vec<Arc<RunningPrefill>>>>,
    /// Digests of the first-turn prefixes that were computed.
    computed: Cache<u64, ()>,
}

/// The state of one prompt, which the requests that wait for it share.
struct RunningPrefill {
    tokens: Arc<[u32]>,
    cache_salt: Option<String>,
    is_first_turn: bool,
    /// When the prompt was registered, which is after it has waited for other prompts.
    began: OnceLock<Instant>,
    plan: OnceLock<PrefillPlan>,
    /// Cancelled when the prompt has a plan, or is done.
    planned: CancellationToken,
    /// Cancelled when the prompt is computed, or its request has ended.
    done: CancellationToken,
    /// Whether the engine has returned the first token, and has therefore computed the whole prompt.
    is_computed: AtomicBool,
    /// The rank that computes the prompt.
    rank: Mutex<Option<EngineRank>>,
    /// Number of requests that have waited for the prompt to be computed.
    followers: AtomicUsize,
}

/// The wait of one prompt for another one with the same prefix.
#[derive(Clone, Copy)]
struct PrefixWait {
    until: AwaitedEvent,
    timeout: Duration,
}

#[derive(Clone, Copy)]
enum AwaitedEvent {
    /// The other prompt has a plan, which shows whether the common prefix is new.
    Planned,
    /// The other prompt is computed, or its request has ended.
    Done,
}

/// How much of a prompt an engine has cached, and how long it computes the rest.
#[derive(Debug, Clone, Copy)]
pub(super) struct PrefillPlan {
    /// Tokens at the start that are cached.
    pub(super) cached_tokens: usize,
    /// Time to compute the tokens that are not cached.
    pub(super) compute_time: Duration,
    /// Whether the plan is from the router. Otherwise the gateway has estimated it.
    pub(super) is_routed: bool,
}

/// A prompt that is being computed until this is dropped.
pub struct Prefill {
    prefill: Arc<RunningPrefill>,
    prefills: Prefills,
    /// The rank that has computed the prefix for which this request has waited.
    pub(super) followed: Option<EngineRank>,
    /// The length of the shared prefix that the request waited for; 0 if the wait ended before it was computed.
    pub(super) followed_tokens: usize,
}

/// A prompt prefix that another request is computing.
pub struct SharedPrefix {
    other: Arc<RunningPrefill>,
    timeout: Duration,
}

impl Default for Prefills {
    fn default() -> Self {
        let computed = Cache::builder().max_capacity(PREFIXES_MAX).eviction_policy(EvictionPolicy::lru());
        Self { running: Arc::default(), computed: computed.time_to_idle(PREFIX_IDLE).build() }
    }
}

impl Prefills {
    /// Returns an unregistered prompt. Until [`Prefill::register`] is called, it neither waits for other prompts nor
    /// makes them wait.
    pub(super) fn open(&self, tokens: &Arc<[u32]>, cache_salt: Option<&str>, is_first_turn: bool) -> Prefill {
        let prefill = Arc::new(RunningPrefill {
            tokens: Arc::clone(tokens),
            cache_salt: cache_salt.map(str::to_owned),
            is_first_turn,
            began: OnceLock::new(),
            plan: OnceLock::new(),
            planned: CancellationToken::new(),
            done: CancellationToken::new(),
            is_computed: AtomicBool::new(false),
            rank: Mutex::default(),
            followers: AtomicUsize::new(0),
        });
        Prefill { prefill, prefills: self.clone(), followed: None, followed_tokens: 0 }
    }
}

impl Prefill {
    /// Adds the prompt to those that are being computed, so that later prompts with the same new prefix wait for it. A
    /// repeated call has no effect. The call waits briefly for the plans for prompts with the same prefix.
    ///
    /// # Errors
    /// Another request is computing a long prefix of this prompt. The caller [waits](Self::wait_for) for that request, so
    /// that the prefix is computed only once.
    pub(super) async fn register(&self) -> Result<(), SharedPrefix> {
        while let Err((other, PrefixWait { until, timeout })) = self.try_register() {
            match until {
                AwaitedEvent::Planned => {
                    let _timed_out = tokio::time::timeout(timeout, other.planned.cancelled()).await;
                }
                AwaitedEvent::Done => return Err(SharedPrefix { other, timeout }),
            }
        }
        Ok(())
    }

    /// Waits until a shared prefix is computed, or its expected time has passed.
    pub async fn wait_for(&mut self, prefix: SharedPrefix) {
        let _timed_out = tokio::time::timeout(prefix.timeout, prefix.other.done.cancelled()).await;
        self.follow(&prefix.other);
    }

    /// Registers the prompt, unless it should first wait for another prompt. The error is the other prompt with the longest
    /// wait, and that wait. If the prompt list is full, the call succeeds without registering.
    ///
    /// The check and the registration happen under one lock, so that when two prompts arrive together, one waits for the
    /// other.
    fn try_register(&self) -> Result<(), (Arc<RunningPrefill>, PrefixWait)> {
        if self.prefill.began.get().is_some() {
            return Ok(());
        }
        let mut running = self.prefills.running.lock();
        let waits = running.iter().filter_map(|other| Some((other, other.wait_of(&self.prefill)?)));
        if let Some((other, wait)) = waits.max_by_key(|(_, wait)| wait.timeout) {
            return Err((Arc::clone(other), wait));
        }

        if running.len() < PREFILLS_MAX {
            self.prefill.began.get_or_init(Instant::now);
            running.push(Arc::clone(&self.prefill));
        }
        Ok(())
    }

    /// After a wait for the `other` prompt, remembers its rank and the length of the common prefix, so that this request
    /// can be placed where the prefix is cached. The length is 0 if `other` is not computed yet. Does nothing if
    /// [`FOLLOWERS_MAX`] requests have followed `other` already.
    fn follow(&mut self, other: &RunningPrefill) {
        let earlier_followers = other.followers.fetch_add(1, Ordering::Relaxed);
        if earlier_followers >= FOLLOWERS_MAX {
            return;
        }
        self.followed.clone_from(&other.rank.lock());
        let is_computed = other.is_computed.load(Ordering::Relaxed);
        self.followed_tokens = if is_computed { other.common_tokens(&self.prefill) } else { 0 };
    }

    /// Returns the rank that computed the shared prefix for which this request waited. In later turns the prefix must be at
    /// least half the prompt. Otherwise the previous turn's engine probably has more of the prompt cached, and the result is
    /// `None`.
    pub(super) fn computed_on(&self) -> Option<&EngineRank> {
        if self.followed_tokens == 0 {
            return None;
        }
        if !self.prefill.is_first_turn && self.followed_tokens < self.prefill.tokens.len() / 2 {
            return None;
        }
        self.followed.as_ref()
    }

    /// Records the rank that computes the prompt, so that the requests that wait for the prompt can be placed there too.
    pub(super) fn set_rank(&self, rank: &EngineRank) {
        *self.prefill.rank.lock() = Some(rank.clone());
    }

    /// Records how much of the prompt is cached and how long the rest takes, and wakes the requests that need this plan
    /// to decide whether to wait. Without the router's `plan`, an estimate is used. Only the first call has an effect.
    pub(super) fn set_plan(&self, plan: Option<PrefillPlan>) {
        self.prefill.plan.get_or_init(|| plan.unwrap_or_else(|| self.estimate_plan()));
        self.prefill.planned.cancel();
    }

    /// Records that the engine has computed the prompt, and wakes the waiting requests by dropping `self`. A first turn's
    /// prefixes are remembered, so that later estimates count them as cached.
    pub(super) fn complete(self) {
        self.prefill.is_computed.store(true, Ordering::Relaxed);
        if self.prefill.is_first_turn {
            for digest in self.prefill.prefix_digests() {
                self.prefills.computed.insert(digest, ());
            }
        }
    }

    /// Estimates the prompt's cached tokens and compute time when the router has given no plan. A later conversation turn
    /// counts as fully cached. For a first turn, the longest prefix that an earlier first turn has computed counts as cached.
    fn estimate_plan(&self) -> PrefillPlan {
        let prompt_tokens = self.prefill.tokens.len();
        let cached_tokens = if self.prefill.is_first_turn {
            let digests = self.prefill.prefix_digests();
            let computed_count =
                digests.take_while(|digest| self.prefills.computed.contains_key(digest)).count();
            computed_count * SHARED_TOKENS_MIN
        } else {
            prompt_tokens
        };
        let new_tokens = prompt_tokens - cached_tokens;
        let compute_time = Duration::from_secs_f64(new_tokens as f64 / ESTIMATED_TOKENS_PER_S);
        PrefillPlan { cached_tokens, compute_time, is_routed: false }
    }
}

impl Drop for Prefill {
    fn drop(&mut self) {
        self.prefill.done.cancel();
        self.prefill.planned.cancel();
        let mut running = self.prefills.running.lock();
        running.retain(|other| !Arc::ptr_eq(other, &self.prefill));
    }
}

impl RunningPrefill {
    /// Returns for which event of this running prompt, and for how long, the prompt `newcomer` should wait. Until this
    /// prompt has a plan, the `newcomer` waits for the plan, and after that for the computation.
    ///
    /// Returns `None` if the prompts have different salts or too few new tokens in common, if this prompt is done, or if
    /// its expected time has passed.
    fn wait_of(&self, newcomer: &Self) -> Option<PrefixWait> {
        let plan = self.plan.get();
        if self.cache_salt != newcomer.cache_salt || self.done.is_cancelled() {
            return None;
        }
        let common_tokens = self.common_tokens(newcomer);
        if common_tokens < SHARED_TOKENS_MIN {
            return None;
        }

        let (until, expected_time) = match plan {
            None => (AwaitedEvent::Planned, PLAN_TIME + PLAN_TIME_PER_TOKEN * self.tokens.len() as u32),
            Some(plan) => (AwaitedEvent::Done, self.time_for_prefix(plan, common_tokens, newcomer)?),
        };
        let elapsed = self.began.get()?.elapsed();
        let remaining_time = expected_time.checked_sub(elapsed)?;
        Some(PrefixWait { until, timeout: remaining_time.max(WAIT_MIN) })
    }

    /// Returns the time in which the engine should compute the first `common_tokens` of this prompt; `None` if the `newcomer`
    /// should not wait for them.
    fn time_for_prefix(&self, plan: &PrefillPlan, common_tokens: usize, newcomer: &Self) -> Option<Duration> {
        let common_new_tokens = common_tokens.saturating_sub(plan.cached_tokens);
        if common_new_tokens < SHARED_TOKENS_MIN {
            return None;
        }
        let new_tokens = self.tokens.len() - plan.cached_tokens;
        let common_share = common_new_tokens as f64 / new_tokens as f64;

        // Without the router's plan, only a first turn waits, and only for at least half the new tokens. The estimate is too
        // coarse to end the wait for a smaller part in time.
        let is_estimate_enough = newcomer.is_first_turn && common_share >= 0.5;
        if !plan.is_routed && !is_estimate_enough {
            return None;
        }
        // The shared part is computed first. Its time is doubled, because the engine may be busy with other requests.
        Some((2 * plan.compute_time).mul_f64(common_share))
    }

    /// Returns the length in tokens of the prefix that both prompts share.
    fn common_tokens(&self, other: &Self) -> usize {
        self.tokens.iter().zip(other.tokens.iter()).take_while(|(a, b)| a == b).count()
    }

    /// Returns a digest of each prefix whose length is a multiple of [`SHARED_TOKENS_MIN`], shortest first.
    fn prefix_digests(&self) -> impl Iterator<Item = u64> {
        // A weak hash is enough: after a collision, a new prefix is merely computed more than once.
        let salt = FxBuildHasher.hash_one(&self.cache_salt);
        self.tokens.chunks_exact(SHARED_TOKENS_MIN).scan(salt, |digest, tokens| {
            *digest = FxBuildHasher.hash_one((*digest, tokens));
            Some(*digest)
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::engines::{Engine, EngineClient};

    const WAIT_MAX: Duration = Duration::from_secs(60);

    impl Prefill {
        /// Registers the prompt after all of its waits.
        async fn registered(mut self) -> Self {
            while let Err(prefix) = self.register().await {
                self.wait_for(prefix).await;
            }
            self
        }
    }

    /// A first turn with 5,000 shared tokens, and `own` others.
    fn first_turn(prefills: &Prefills, name: u32, own: usize) -> Prefill {
        prefills.open(&(0..5_000).chain(vec![name; own]).collect(), None, true)
    }

    fn waits(prefill: Prefill) -> bool {
        prefill.registered().now_or_never().is_none()
    }

    #[tokio::test]
    async fn requests_wait_only_for_what_the_router_reports_as_new() {
        for (cached, is_new) in [(0, true), (4_500, false)] {
            let prefills = Prefills::default();
            let first = first_turn(&prefills, 1, 100).registered().await;
            first.set_plan(Some(PrefillPlan {
                cached_tokens: cached,
                compute_time: WAIT_MAX,
                is_routed: true,
            }));
            assert!(!waits(prefills.open(&first.prefill.tokens, Some("salt"), true)));
            assert_eq!(waits(prefills.open(&first.prefill.tokens, None, false)), is_new);
            let mut second = Box::pin(first_turn(&prefills, 2, 100).registered());
            assert_eq!((&mut second).now_or_never().is_none(), is_new);
            drop(first);
            assert!(!is_new || second.now_or_never().is_some(), "the first token ends the wait");
        }
    }

    #[tokio::test]
    async fn without_a_router_only_first_turns_wait_and_only_for_a_new_prefix() {
        let prefills = Prefills::default();
        let start = async |name, own| {
            let prefill = first_turn(&prefills, name, own).registered().await;
            prefill.set_plan(None);
            prefill
        };
        let long = start(1, 50_000).await;
        assert!(!waits(first_turn(&prefills, 2, 100)), "the common part is small");
        // Its client has gone, so the prefix is still new.
        drop(long);
        let first = start(1, 100).await;
        assert!(waits(first_turn(&prefills, 2, 100)));
        assert!(!waits(prefills.open(&first.prefill.tokens, None, false)));
        first.complete();
        let _later = start(3, 2_000).await;
        assert!(!waits(first_turn(&prefills, 4, 2_000)), "the prefix is computed");
    }

    #[tokio::test]
    async fn a_later_turn_follows_only_a_computed_prefix_that_is_most_of_its_prompt() {
        let engine = Arc::new(Engine::new("one".into(), "", EngineClient::new(&[], None)));
        for (is_first_turn, own, is_computed, follows) in [
            (true, 90_000, true, true),
            (false, 100, true, true),
            (false, 90_000, true, false),
            (true, 100, false, false),
        ] {
            let prefills = Prefills::default();
            let first = first_turn(&prefills, 1, 100).registered().await;
            first.set_rank(&EngineRank::by_hash(&engine, 0));
            first.set_plan(Some(PrefillPlan { cached_tokens: 0, compute_time: WAIT_MAX, is_routed: true }));
            let tokens = (0..5_000).chain(vec![2; own]).collect();
            let mut second = Box::pin(prefills.open(&tokens, None, is_first_turn).registered());
            assert!((&mut second).now_or_never().is_none());
            if is_computed {
                first.complete();
            } else {
                drop(first);
            }
            assert_eq!(second.await.computed_on().is_some(), follows, "{is_first_turn}, {own}");
        }
    }

    #[tokio::test]
    async fn the_time_of_a_prompt_begins_after_its_own_wait() {
        let prefills = Prefills::default();
        let first = first_turn(&prefills, 1, 100).registered().await;
        first.set_plan(Some(PrefillPlan { cached_tokens: 0, compute_time: WAIT_MAX, is_routed: true }));
        let mut second = Box::pin(first_turn(&prefills, 2, 100).registered());
        assert!((&mut second).now_or_never().is_none());
        let disconnected = Instant::now();
        drop(first);
        let second = second.await;
        assert!(second.prefill.began.get() >= Some(&disconnected));
    }
}
