//! Bounds on the replicated time and on an expiry, derived from operations' start and end times.
//!
//! Clients do not see an operation's timestamp, only that it lies between the operation's start and end. This bounds every
//! granted expiry, which in turn bounds the times of later operations. The bounds are stored as the smallest and largest
//! possible values, so that different orders with equal bounds are one state for the search.

/// The range of replicated time, in milliseconds, that contains the timestamp of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Window {
    pub(super) from_ms: u64,
    pub(super) to_ms: u64,
}

impl Window {
    /// The window of every operation in a history with clock jumps, where the clients' times do not bound the
    /// timestamps.
    pub(super) const ANY: Self = Self { from_ms: 0, to_ms: u64::MAX };
}

/// The bounds of a granted expiry: `min_ms <= expiry <= max_ms`, and `expiry <= time + ahead_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ExpiryBounds {
    min_ms: u64,
    max_ms: u64,
    ahead_ms: u64,
}

/// The earliest possible replicated time, and the expiry of the claim or pin, if there is one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct LeaseBounds {
    time_min_ms: u64,
    expiry: Option<ExpiryBounds>,
}

/// The bounds after a renewal, for its two possible effects. `None` means that the bounds exclude that effect.
pub(super) struct RenewedBounds {
    /// The renewal has moved the expiry to a later time.
    pub(super) extended: Option<LeaseBounds>,
    /// The expiry was late enough already.
    pub(super) unchanged: Option<LeaseBounds>,
}

impl LeaseBounds {
    /// Whether every replicated time and every expiry that `other` allows is also allowed by these bounds.
    pub(super) fn covers(&self, other: &Self) -> bool {
        let are_expiries_covered = match (&self.expiry, &other.expiry) {
            (None, None) => true,
            (Some(ours), Some(theirs)) => {
                ours.min_ms <= theirs.min_ms
                    && ours.max_ms >= theirs.max_ms
                    && ours.ahead_ms >= theirs.ahead_ms
            }
            _ => false,
        };
        are_expiries_covered && self.time_min_ms <= other.time_min_ms
    }

    /// Returns the bounds at the next operation, whose timestamp is in `window` and not before that of the previous
    /// operation. Returns `None` if no such timestamp is possible.
    pub(super) fn advance_to(mut self, window: Window) -> Option<Self> {
        self.time_min_ms = self.time_min_ms.max(window.from_ms);
        if let Some(expiry) = &mut self.expiry {
            // The expiry is at most `ahead_ms` after the previous timestamp, which is not after the end of this window.
            expiry.max_ms = expiry.max_ms.min(window.to_ms.saturating_add(expiry.ahead_ms));
            self.time_min_ms = self.time_min_ms.max(expiry.min_ms.saturating_sub(expiry.ahead_ms));
        }
        if self.time_min_ms > window.to_ms {
            return None;
        }
        self.if_consistent()
    }

    /// Returns the bounds narrowed to the case that the claim or pin expires after the current operation. Returns `None` if
    /// the bounds exclude that case.
    pub(super) fn assume_active(mut self) -> Option<Self> {
        let expiry = self.expiry.as_mut()?;
        expiry.min_ms = expiry.min_ms.max(self.time_min_ms.saturating_add(1));
        self.if_consistent()
    }

    /// Returns the bounds for the case that the claim or pin had expired before the current operation, which ended at
    /// `to_ms`. They have no expiry. Returns `None` if the bounds exclude that case.
    pub(super) fn assume_expired(mut self, to_ms: u64) -> Option<Self> {
        let expiry = self.expiry.take()?;
        self.time_min_ms = self.time_min_ms.max(expiry.min_ms);
        if self.time_min_ms > to_ms {
            return None;
        }
        Some(self)
    }

    /// Removes the expiry.
    pub(super) fn without_expiry(self) -> Self {
        Self { expiry: None, ..self }
    }

    /// Sets the expiry to `ttl_ms` after the timestamp of this operation, which ended at `to_ms`.
    pub(super) fn expiring_in(self, ttl_ms: u64, to_ms: u64) -> Self {
        let expiry = ExpiryBounds {
            min_ms: self.time_min_ms.saturating_add(ttl_ms),
            max_ms: to_ms.saturating_add(ttl_ms),
            ahead_ms: ttl_ms,
        };
        Self { expiry: Some(expiry), ..self }
    }

    /// Returns the bounds after a renewal for `ttl_ms` that ended at `to_ms`. A renewal moves the expiry only if that makes
    /// it later. The bounds may allow both cases, so the result has each separately.
    pub(super) fn renewed(self, ttl_ms: u64, to_ms: u64) -> RenewedBounds {
        RenewedBounds {
            extended: self.assume_extended(ttl_ms, to_ms),
            unchanged: self.assume_not_extended(ttl_ms),
        }
    }

    /// Returns the bounds for the case that a renewal for `ttl_ms`, which ended at `to_ms`, has moved the expiry to a later
    /// time. Returns `None` if the bounds exclude that case.
    fn assume_extended(self, ttl_ms: u64, to_ms: u64) -> Option<Self> {
        let expiry = self.expiry?;
        // The renewal came before the old expiry, but late enough for the new expiry to be after the old one.
        let latest_ms = to_ms.min(expiry.max_ms.saturating_sub(1));
        let new_expiry_min_ms = expiry.min_ms.saturating_add(1);
        let earliest_ms = self.time_min_ms.max(new_expiry_min_ms.saturating_sub(ttl_ms));
        if earliest_ms > latest_ms {
            return None;
        }

        let at_renewal = Self { time_min_ms: earliest_ms, ..self };
        Some(at_renewal.expiring_in(ttl_ms, latest_ms))
    }

    /// Returns the bounds for the case that a renewal has changed nothing, because the expiry was at least `ttl_ms` after
    /// it already. Returns `None` if the bounds exclude that case.
    fn assume_not_extended(mut self, ttl_ms: u64) -> Option<Self> {
        let expiry = self.expiry.as_mut()?;
        expiry.min_ms = expiry.min_ms.max(self.time_min_ms.saturating_add(ttl_ms));
        self.if_consistent()
    }

    /// Narrows the expiry to exactly `end_ms`, which a reply has revealed. That also bounds the time of the grant. Returns
    /// `None` if the bounds exclude `end_ms`.
    pub(super) fn expiring_at(mut self, end_ms: u64) -> Option<Self> {
        let expiry = self.expiry.as_mut()?;
        if !(expiry.min_ms..=expiry.max_ms).contains(&end_ms) {
            return None;
        }
        expiry.min_ms = end_ms;
        expiry.max_ms = end_ms;
        self.time_min_ms = self.time_min_ms.max(end_ms.saturating_sub(expiry.ahead_ms));
        self.if_consistent()
    }

    /// Returns the bounds unchanged, or `None` if the earliest possible expiry is after the latest.
    fn if_consistent(self) -> Option<Self> {
        match self.expiry {
            Some(expiry) if expiry.min_ms > expiry.max_ms => None,
            _ => Some(self),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window(from_ms: u64, to_ms: u64) -> Window {
        Window { from_ms, to_ms }
    }

    fn granted(from_ms: u64, to_ms: u64, ttl_ms: u64) -> LeaseBounds {
        LeaseBounds::default().advance_to(window(from_ms, to_ms)).unwrap().expiring_in(ttl_ms, to_ms)
    }

    #[test]
    fn a_lease_expires_neither_early_nor_late() {
        // Granted between 100 and 110 for 300 ms, so it expires between 400 and 410.
        let lease = granted(100, 110, 300);
        let at = |from, to| lease.advance_to(window(from, to)).unwrap();
        assert_eq!(at(390, 399).assume_expired(399), None, "too early");
        assert!(at(390, 400).assume_expired(400).is_some());
        assert!(at(405, 420).assume_active().is_some());
        assert_eq!(at(410, 420).assume_active(), None, "too late");
    }

    #[test]
    fn observed_leases_bound_later_operations() {
        let lease = granted(100, 200, 300);
        // Active at 430 or later, so it was granted after 130, and cannot have expired by 430.
        let alive = lease.advance_to(window(430, 440)).unwrap().assume_active().unwrap();
        assert_eq!(alive.advance_to(window(430, 430)).unwrap().assume_expired(430), None);
        // Expired by 420, so all later operations are after the expiry.
        let over = lease.advance_to(window(410, 420)).unwrap().assume_expired(420).unwrap();
        assert_eq!(over.time_min_ms, 410);
        // The next operation ended at 150, so the grant was not later.
        let earlier = lease.advance_to(window(100, 150)).unwrap();
        assert_eq!(earlier.advance_to(window(451, 500)).unwrap().assume_active(), None);
    }

    #[test]
    fn a_known_expiry_bounds_the_time_of_the_grant() {
        assert_eq!(granted(100, 110, 300).expiring_at(411), None);
        assert_eq!(granted(100, 110, 300).expiring_at(399), None);
        let lease = granted(100, 110, 300).expiring_at(407).unwrap();
        assert_eq!(lease.advance_to(window(0, 106)), None, "the time was at least 107");
        assert_eq!(lease.advance_to(window(407, 500)).unwrap().assume_active(), None);
        // Clock jumps do not remove the bounds that follow from replies.
        let lease = LeaseBounds::default().advance_to(Window::ANY).unwrap().expiring_in(300, u64::MAX);
        let lease = lease.expiring_at(5_000).unwrap();
        let later = lease.advance_to(Window::ANY).unwrap().assume_expired(u64::MAX).unwrap();
        assert_eq!(later.expiring_in(100, u64::MAX).expiring_at(5_099), None);
        assert!(later.expiring_in(100, u64::MAX).expiring_at(5_100).is_some());
    }

    #[test]
    fn a_renewal_never_shortens_a_lease() {
        let lease = granted(100, 110, 300).expiring_at(405).unwrap();
        let at = lease.advance_to(window(200, 210)).unwrap().assume_active().unwrap();
        let can_expire_at = |ttl_ms, end_ms: u64| {
            let RenewedBounds { extended, unchanged } = at.renewed(ttl_ms, 210);
            [extended, unchanged].into_iter().flatten().any(|lease| lease.expiring_at(end_ms).is_some())
        };
        assert!(can_expire_at(100, 405) && !can_expire_at(100, 310), "it stays");
        assert!(
            can_expire_at(300, 500)
                && can_expire_at(300, 510)
                && !can_expire_at(300, 405)
                && !can_expire_at(300, 511),
            "it moves"
        );
        assert!(can_expire_at(200, 405) && can_expire_at(200, 408) && !can_expire_at(200, 400), "either");
    }

    #[test]
    fn wider_bounds_cover_narrower_ones() {
        let wide = granted(100, 110, 300);
        let narrow = wide.expiring_at(405).unwrap();
        assert!(wide.covers(&narrow) && !narrow.covers(&wide) && wide.covers(&wide));
        assert!(!wide.covers(&wide.without_expiry()) && !wide.without_expiry().covers(&wide));
    }
}
