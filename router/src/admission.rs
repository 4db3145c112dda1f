//! Admission by session: while sessions evict each other's blocks, those that still have their blocks go first.
//!
//! If more sessions take turns than the caches hold, each one evicts the blocks of the next, and every request computes its
//! whole prompt. [`SessionAdmission`] has no model of the caches. It acts on three observations:
//!
//! 1. The engines' answers show that much of their prefill repeats blocks that returning sessions have lost.
//! 2. The request is *cold*: the router finds few of its blocks, or the last request of its session was not held, and has
//!    lost its blocks in the queue of an engine.
//! 3. The engines have queues, so the request would wait there too.
//!
//! Only if all three hold does a request wait outside of the engines, where others can overtake it. Cold requests thus get the
//! time that the other sessions leave. All gateways see the same queues, so a second one admits no more in total.
//!
//! *Source*: load control in Denning, "Thrashing: its causes and prevention", 1968.
//!
//! *Units*: times are in milliseconds of a monotonic clock, unless their names say otherwise.

/// Interval at which the caller reports the engines' queues while [`SessionAdmission::is_thrashing`].
pub const QUEUE_POLL_MS: u64 = 500;
/// Fewer tokens are neither a loss nor a reason to wait. Stores and hybrid models round cached prefixes down by less.
const TOKENS_MIN: u64 = 1_024;
/// A request is cold if at least its prompt divided by this must be computed. A turn of an agent adds a few percent.
const COLD_DIVISOR: u64 = 4;
/// Time after which an answer counts half as evidence.
const HALF_LIFE_MS: f64 = 120_000.0;
/// Fewer recent losses can be those of one restarted engine with few sessions, or of one unusual client.
const LOSSES_MIN: f64 = 4.0;
/// The share of all computed tokens that lost ones must have. Below it, admission could gain little.
const LOST_SHARE_MIN: f64 = 0.25;

/// What an engine has reported about a request.
#[derive(Clone, Copy, Debug)]
pub struct ServedTurn {
    /// The length of the prompt.
    pub prompt_tokens: u64,
    /// The tokens that the engine has found in its cache or loaded.
    pub cached_tokens: u64,
    /// The length of the earlier prompt that this one continues; 0 if there is none.
    pub previous_tokens: u64,
}

/// The evidence of thrashing for one set of engines, and the time that they have left for cold requests.
#[derive(Debug, Default)]
pub struct SessionAdmission {
    /// The following three sums decay with [`HALF_LIFE_MS`], and are those at this time.
    summed_at_ms: u64,
    computed_tokens: f64,
    lost_tokens: f64,
    losses: f64,
    /// Seconds of prefill that cold requests may use until the next report of the queues.
    free_s: f64,
}

/// Whether an engine would compute a large part of a prompt, so that the request may have to wait.
pub const fn is_cold(prompt_tokens: u64, cached_tokens: u64) -> bool {
    let computed_tokens = prompt_tokens.saturating_sub(cached_tokens);
    computed_tokens >= TOKENS_MIN && computed_tokens >= prompt_tokens / COLD_DIVISOR
}

impl ServedTurn {
    /// Whether the engine has computed blocks again that the session had before.
    pub fn is_loss(&self) -> bool {
        self.lost_tokens() >= TOKENS_MIN
    }

    fn lost_tokens(&self) -> u64 {
        self.previous_tokens.min(self.prompt_tokens).saturating_sub(self.cached_tokens)
    }
}

impl SessionAdmission {
    /// Records an answer.
    pub fn record_turn(&mut self, turn: ServedTurn, now_ms: u64) {
        let decay = self.decay_until(now_ms);
        self.summed_at_ms = now_ms;
        self.computed_tokens *= decay;
        self.lost_tokens *= decay;
        self.losses *= decay;
        self.computed_tokens += turn.prompt_tokens.saturating_sub(turn.cached_tokens) as f64;
        if turn.is_loss() {
            self.lost_tokens += turn.lost_tokens() as f64;
            self.losses += 1.0;
        }
    }

    /// Whether the engines have recently spent much of their prefill on blocks that sessions had before.
    pub fn is_thrashing(&self, now_ms: u64) -> bool {
        self.losses * self.decay_until(now_ms) >= LOSSES_MIN
            && self.lost_tokens >= LOST_SHARE_MIN * self.computed_tokens
    }

    /// Records how many ranks have no waiting request. Each of them may get cold requests for one interval.
    pub fn record_ranks_without_queue(&mut self, count: usize) {
        self.free_s = count as f64 * QUEUE_POLL_MS as f64 / 1e3;
    }

    /// Whether a cold request may start.
    pub fn admits_cold_request(&self) -> bool {
        self.free_s > 0.0
    }

    /// Records the start of a cold request whose prefill is expected to take `compute_s` seconds.
    pub fn record_cold_start(&mut self, compute_s: f64) {
        // A long prompt occupies only one rank.
        self.free_s -= compute_s.min(QUEUE_POLL_MS as f64 / 1e3);
    }

    fn decay_until(&self, now_ms: u64) -> f64 {
        0.5_f64.powf(now_ms.saturating_sub(self.summed_at_ms) as f64 / HALF_LIFE_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOST: ServedTurn = ServedTurn { prompt_tokens: 9_000, cached_tokens: 0, previous_tokens: 8_000 };

    fn after(turns: &[(usize, ServedTurn)]) -> SessionAdmission {
        let mut admission = SessionAdmission::default();
        for &(count, turn) in turns {
            for _ in 0..count {
                admission.record_turn(turn, 0);
            }
        }
        admission
    }

    #[test]
    fn only_repeated_losses_that_cost_much_of_the_prefill_are_thrashing() {
        let one_off = ServedTurn { previous_tokens: 0, ..LOST };
        let continued = ServedTurn { cached_tokens: 7_936, ..LOST };
        let ping = ServedTurn { prompt_tokens: 20, cached_tokens: 0, previous_tokens: 20 };
        for harmless in [one_off, continued, ping] {
            assert!(!after(&[(1_000, harmless)]).is_thrashing(0), "{harmless:?}");
        }
        assert!(!after(&[(3, LOST)]).is_thrashing(0));
        assert!(!after(&[(10, LOST), (100, one_off)]).is_thrashing(0));
        assert!(after(&[(10, LOST), (100, continued)]).is_thrashing(0));
    }

    #[test]
    fn the_evidence_fades() {
        let admission = after(&[(10, LOST)]);
        assert!(admission.is_thrashing(60_000) && !admission.is_thrashing(300_000));
    }

    #[test]
    fn short_requests_and_cached_sessions_are_never_cold() {
        assert!(!is_cold(1_000, 0) && !is_cold(100_000, 90_000));
        assert!(is_cold(2_000, 0) && is_cold(100_000, 20_000));
    }

    #[test]
    fn each_rank_without_a_queue_gets_one_long_prompt_or_several_short_ones() {
        for (ranks, compute_s, expected) in [(0, 9.0, 0), (3, 9.0, 3), (1, 0.125, 4)] {
            let mut admission = SessionAdmission::default();
            admission.record_ranks_without_queue(ranks);
            let mut started = 0;
            while admission.admits_cold_request() {
                admission.record_cold_start(compute_s);
                started += 1;
            }
            assert_eq!(started, expected);
        }
    }
}
