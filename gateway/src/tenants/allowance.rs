//! Per-minute rate limits.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The period to which the limits in the settings refer.
const MINUTE: Duration = Duration::from_secs(60);
/// Tolerance with which a balance counts as one despite rounding errors.
const ROUNDING: f64 = 1e-6;

/// A token bucket: the amount that a tenant may still use. It grows continuously, up to the limit for one minute.
///
/// The balance can fall below zero, because a response's length is known only when it ends. Nothing more is allowed until the
/// balance has grown to one again.
#[derive(Default)]
pub(super) struct Allowance {
    /// `None` before the first use, at which the bucket is full.
    balance: Mutex<Option<Balance>>,
}

#[derive(Clone, Copy)]
struct Balance {
    amount: f64,
    /// The time up to which `amount` includes the growth.
    updated_at: Instant,
}

impl Allowance {
    /// Subtracts an `amount` if the balance is at least one, even if the balance becomes negative. Before that, the
    /// balance grows by `per_minute` for each minute since its last update, up to `per_minute`.
    ///
    /// # Errors
    /// The balance is below one. The error is the time until it reaches one.
    pub(super) fn take(&self, amount: usize, per_minute: u32) -> Result<(), Duration> {
        self.take_at(amount, per_minute, Instant::now())
    }

    /// Implements [`take`](Self::take) for the time `now`, which tests can choose.
    fn take_at(&self, amount: usize, per_minute: u32, now: Instant) -> Result<(), Duration> {
        let limit = f64::from(per_minute);
        let mut balance = self.balance.lock();
        let previous = balance.unwrap_or(Balance { amount: limit, updated_at: now });
        let elapsed = now.saturating_duration_since(previous.updated_at);
        let elapsed_minutes = elapsed.as_secs_f64() / MINUTE.as_secs_f64();
        let available = (previous.amount + elapsed_minutes * limit).min(limit);

        if available < 1.0 - ROUNDING {
            let wait_minutes = (1.0 - available) / limit.max(1.0);
            return Err(MINUTE.mul_f64(wait_minutes));
        }
        *balance = Some(Balance { amount: available - amount as f64, updated_at: now });
        Ok(())
    }

    /// Returns an amount that was `taken`, and subtracts the one that was `used`, even if the balance becomes negative.
    /// Does nothing before the first [`take`](Self::take), and thus for a tenant without a limit.
    pub(super) fn settle(&self, taken: usize, used: usize) {
        if let Some(balance) = self.balance.lock().as_mut() {
            balance.amount += taken as f64 - used as f64;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_applies_to_each_minute_and_debts_are_paid_first() {
        let (allowance, start) = (Allowance::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for _ in 0..60 {
            assert_eq!(allowance.take_at(1, 60, at(0)), Ok(()));
        }
        let wait = allowance.take_at(1, 60, at(0)).expect_err("the minute is used up");
        assert_eq!(wait.as_secs_f64().round(), 1.0);
        assert_eq!(allowance.take_at(31, 60, at(1)), Ok(()));
        assert!(allowance.take_at(1, 60, at(30)).is_err(), "30 more than allowed were used");
        assert_eq!(allowance.take_at(1, 60, at(32)), Ok(()));
        allowance.settle(5, 15);
        assert!(allowance.take_at(1, 60, at(40)).is_err());
        assert_eq!(allowance.take_at(60, 60, at(1_000)), Ok(()));
        assert!(allowance.take_at(1, 60, at(1_000)).is_err(), "unused minutes are not saved");
    }
}
