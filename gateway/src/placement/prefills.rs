//! The prompts that engines are computing, so that requests with the same new prefix compute it once.
//!
//! The router reports which part of a prompt is new. Without its answer, a prefix counts as new unless an earlier
//! conversation has begun with it. This estimate only applies to first turns, because later ones continue cached prompts.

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
/// A router answers within this time, and the plan of a prompt is then known.
const PLAN_TIME: Duration = Duration::from_millis(25);
/// Limit of prompts that are compared with a new one.
const PREFILLS_MAX: usize = 256;
/// Assumed prefill speed of an engine if no router reports one. A low value is harmless, because the first token ends
/// the wait earlier.
const ESTIMATED_TOKENS_PER_S: f64 = 2_000.0;
/// Largest number of waiting requests that follow the first one to its engine. Without a limit, all sessions would stay
/// on one engine after a cold start.
const FOLLOWERS_MAX: usize = 8;
/// Limit of the computed prefixes that are remembered, and the time for which engines probably keep an unused one.
const PREFIXES_MAX: u64 = 65_536;
const PREFIX_IDLE: Duration = Duration::from_secs(3_600);

/// The prompts of one model that engines are computing.
#[derive(Clone)]
pub(super) struct Prefills {
    running: Arc<Mutex<Vec<Arc<RunningPrefill>>>>,
    /// Digests of the prefixes of first turns that were computed.
    computed: Cache<u64, ()>,
}

struct RunningPrefill {
    tokens: Arc<[u32]>,
    cache_salt: Option<String>,
    is_first_turn: bool,
    /// When the prompt was registered, which is after it has waited for other prompts.
    began: OnceLock<Instant>,
    plan: OnceLock<PrefillPlan>,
    planned: CancellationToken,
    done: CancellationToken,
    /// Whether the engine has returned the first token, and has therefore computed the whole prompt.
    is_computed: AtomicBool,
    /// The rank that computes the prompt.
    rank: Mutex<Option<EngineRank>>,
    followers: AtomicUsize,
}

/// How much of a prompt an engine has cached, and how long it computes the rest.
#[derive(Debug, Clone, Copy)]
pub(super) struct PrefillPlan {
    /// Tokens at the start that are cached.
    pub(super) cached: usize,
    /// Time to compute the tokens that are not cached.
    pub(super) compute: Duration,
    /// Whether the plan is from the router. Otherwise the gateway has estimated it.
    pub(super) is_routed: bool,
}

/// A prompt that is being computed until this is dropped.
pub struct Prefill {
    prefill: Arc<RunningPrefill>,
    prefills: Prefills,
    /// The rank that has computed the prefix for which this request has waited.
    pub(super) followed: Option<EngineRank>,
    /// The length of that prefix; 0 if the wait has ended before it was computed.
    pub(super) followed_tokens: usize,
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
    /// Registers the prompt. Before that, waits while others compute a part of it, as long as that saves time: the blocks of
    /// that part can then be used or loaded. The wait lasts until `end` at most.
    pub(super) async fn register(mut self, end: Instant) -> Self {
        loop {
            let (other, has_plan, wait) = {
                let mut running = self.prefills.running.lock();
                let waits = running.iter().filter_map(|other| {
                    let plan = other.plan.get();
                    Some((other, plan.is_some(), other.time_to_share(plan, &self.prefill)?))
                });
                match waits.max_by_key(|(.., wait)| *wait).filter(|_| Instant::now() < end) {
                    Some((other, has_plan, wait)) => (Arc::clone(other), has_plan, wait),
                    None => {
                        if running.len() < PREFILLS_MAX {
                            self.prefill.began.get_or_init(Instant::now);
                            running.push(Arc::clone(&self.prefill));
                        }
                        break;
                    }
                }
            };
            let event = if has_plan { &other.done } else { &other.planned };
            let _timed_out = tokio::time::timeout(
                wait.min(end.saturating_duration_since(Instant::now())),
                event.cancelled(),
            )
            .await;
            if has_plan && other.followers.fetch_add(1, Ordering::Relaxed) < FOLLOWERS_MAX {
                self.followed.clone_from(&other.rank.lock());
                let is_computed = other.is_computed.load(Ordering::Relaxed);
                self.followed_tokens = if is_computed { other.common_tokens(&self.prefill) } else { 0 };
            }
        }
        self
    }

    /// Returns the rank that computed the shared prefix for which this request waited. In later turns the prefix must
    /// be at least half of the prompt. Otherwise the engine of the previous turn probably has more of the prompt
    /// cached, and the result is `None`.
    pub(super) fn computed_on(&self) -> Option<&EngineRank> {
        let tokens_min = if self.prefill.is_first_turn { 1 } else { self.prefill.tokens.len() / 2 };
        self.followed.as_ref().filter(|_| self.followed_tokens >= tokens_min.max(1))
    }

    /// Reports the rank that computes the prompt.
    pub(super) fn set_rank(&self, rank: &EngineRank) {
        *self.prefill.rank.lock() = Some(rank.clone());
    }

    /// Records the router's plan for the prompt, if the router has answered.
    pub(super) fn set_plan(&self, plan: Option<PrefillPlan>) {
        self.prefill.plan.get_or_init(|| plan.unwrap_or_else(|| self.estimate_plan()));
        self.prefill.planned.cancel();
    }

    /// Reports that the prompt is computed.
    pub(super) fn complete(self) {
        self.prefill.is_computed.store(true, Ordering::Relaxed);
        if self.prefill.is_first_turn {
            self.prefill.prefix_digests().for_each(|digest| self.prefills.computed.insert(digest, ()));
        }
    }

    fn estimate_plan(&self) -> PrefillPlan {
        let tokens = self.prefill.tokens.len();
        let is_computed = |digest: &u64| self.prefills.computed.contains_key(digest);
        let cached = match self.prefill.is_first_turn {
            true => SHARED_TOKENS_MIN * self.prefill.prefix_digests().take_while(is_computed).count(),
            false => tokens,
        };
        let compute = Duration::from_secs_f64((tokens - cached) as f64 / ESTIMATED_TOKENS_PER_S);
        PrefillPlan { cached, compute, is_routed: false }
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
    /// Returns how long another prompt should wait for the part that both have in common; `None` if it need not.
    fn time_to_share(&self, plan: Option<&PrefillPlan>, other: &Self) -> Option<Duration> {
        if self.cache_salt != other.cache_salt || self.done.is_cancelled() {
            return None;
        }
        let same = self.common_tokens(other);
        let wait = match plan {
            None if same >= SHARED_TOKENS_MIN => PLAN_TIME,
            Some(plan) if same >= plan.cached + SHARED_TOKENS_MIN => {
                let part = (same - plan.cached) as f64 / (self.tokens.len() - plan.cached) as f64;
                // Without the router's plan, only a first turn waits, and only for at least half of the new tokens. The
                // estimate is too coarse to end the wait for a smaller part in time.
                if !(plan.is_routed || other.is_first_turn && part >= 0.5) {
                    return None;
                }
                // The shared part is computed first. Its time is doubled, because the engine may be busy with other
                // requests.
                (2 * plan.compute).mul_f64(part)
            }
            _ => return None,
        };
        Some(wait.checked_sub(self.began.get()?.elapsed())?.max(Duration::from_millis(1)))
    }

    fn common_tokens(&self, other: &Self) -> usize {
        self.tokens.iter().zip(other.tokens.iter()).take_while(|(a, b)| a == b).count()
    }

    /// Returns a digest of each prefix whose length is a multiple of [`SHARED_TOKENS_MIN`].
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

    fn end() -> Instant {
        Instant::now() + WAIT_MAX
    }

    /// A first turn with 5,000 shared tokens, and `own` others.
    fn first_turn(prefills: &Prefills, name: u32, own: usize) -> Prefill {
        prefills.open(&(0..5_000).chain(vec![name; own]).collect(), None, true)
    }

    fn waits(prefill: Prefill) -> bool {
        prefill.register(end()).now_or_never().is_none()
    }

    #[tokio::test]
    async fn requests_wait_only_for_what_the_router_reports_as_new() {
        for (cached, is_new) in [(0, true), (4_500, false)] {
            let prefills = Prefills::default();
            let first = first_turn(&prefills, 1, 100).register(end()).await;
            first.set_plan(Some(PrefillPlan { cached, compute: WAIT_MAX, is_routed: true }));
            assert!(!waits(prefills.open(&first.prefill.tokens, Some("salt"), true)));
            assert_eq!(waits(prefills.open(&first.prefill.tokens, None, false)), is_new);
            let mut second = Box::pin(first_turn(&prefills, 2, 100).register(end()));
            assert_eq!((&mut second).now_or_never().is_none(), is_new);
            drop(first);
            assert!(!is_new || second.now_or_never().is_some(), "the first token ends the wait");
        }
    }

    #[tokio::test]
    async fn without_a_router_only_first_turns_wait_and_only_for_a_new_prefix() {
        let prefills = Prefills::default();
        let start = async |name, own| {
            let prefill = first_turn(&prefills, name, own).register(end()).await;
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
            let first = first_turn(&prefills, 1, 100).register(end()).await;
            first.set_rank(&EngineRank::by_hash(&engine, 0));
            first.set_plan(Some(PrefillPlan { cached: 0, compute: WAIT_MAX, is_routed: true }));
            let tokens = (0..5_000).chain(vec![2; own]).collect();
            let mut second = Box::pin(prefills.open(&tokens, None, is_first_turn).register(end()));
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
        let first = first_turn(&prefills, 1, 100).register(end()).await;
        first.set_plan(Some(PrefillPlan { cached: 0, compute: WAIT_MAX, is_routed: true }));
        let mut second = Box::pin(first_turn(&prefills, 2, 100).register(end()));
        assert!((&mut second).now_or_never().is_none());
        let disconnected = Instant::now();
        drop(first);
        let second = second.await;
        assert!(second.prefill.began.get() >= Some(&disconnected));
    }
}
