//! Expected worker utilization from placed requests. The table is bounded, and every reservation expires.
//!
//! A caller whose placement times out continues without it, so its later reports can overtake the placement. The table
//! therefore remembers completed requests for as long as a reservation for them could still arrive and be valid. It does the
//! same for requests known only to have finished their prefill. If there are too many of these marks, those that expire first
//! are dropped. A reservation that arrives after that counts until it expires.

use std::collections::{BTreeMap, BTreeSet};

use super::reservation::{ChangeOutcome, RequestId, Reservation, ReserveError, WithdrawnReservation};
use super::worker::{WorkerId, WorkerUtilization};
use super::{RESERVATION_MS_MAX, RESERVATIONS_MAX};
use crate::cost::PrefillWork;

/// Maximum number of completed or unknown requests that the router remembers in order to recognize late changes. Beyond
/// this limit, the entries that expire first are dropped.
pub(super) const RESERVATION_MARKS_MAX: usize = 131_072;

/// A router's reservations, with per-worker totals.
///
/// *Units*: times are in milliseconds since 1970. The caller passes in the current time.
///
/// *Invariants*: a worker's [`load`](Self::load) is exactly the sum of its live reservations.
#[derive(Clone, Debug, Default)]
pub struct ReservationTable {
    states: BTreeMap<RequestId, ReservationState>,
    loads: BTreeMap<WorkerId, WorkerUtilization>,
    /// Live reservations by time of expiry.
    live: BTreeSet<(u64, RequestId)>,
    /// Live reservations by worker, and then by the time at which they were made.
    by_worker: BTreeSet<(WorkerId, u64, RequestId)>,
    /// The live reservations whose prefill completion is only the caller's guess.
    guessed: BTreeSet<RequestId>,
    /// Remembered requests by the time at which they are forgotten.
    marks: BTreeSet<(u64, RequestId)>,
}

#[derive(Clone, Copy, Debug)]
enum ReservationState {
    Live {
        reservation: Reservation,
        /// The remaining prefill.
        work: PrefillWork,
        reserved_ms: u64,
    },
    /// The router knows that the prompt has been computed, but has no reservation for the request.
    Prefilled { forget_ms: u64 },
    /// The request is complete.
    Completed,
}

impl ReservationTable {
    /// Adds a reservation, and counts its request toward its worker's utilization. A repeated reservation returns
    /// [`ChangeOutcome::Known`], and a reservation for a completed request returns [`ChangeOutcome::Late`]. Neither adds
    /// utilization.
    ///
    /// # Errors
    /// [`ReserveError`]; its kind indicates whether a retry can succeed. The request can be served in any case.
    pub fn reserve(&mut self, reservation: Reservation, now_ms: u64) -> Result<ChangeOutcome, ReserveError> {
        self.expire(now_ms);
        let Reservation { request, worker, .. } = reservation;
        let mut work = reservation.validate(now_ms)?;
        match self.states.get(&request) {
            Some(ReservationState::Live { reservation: existing, .. }) => {
                if *existing == reservation {
                    return Ok(ChangeOutcome::Known);
                }
                return Err(ReserveError::Taken { worker: existing.worker });
            }
            Some(ReservationState::Completed) => return Ok(ChangeOutcome::Late),
            _ if self.live.len() >= RESERVATIONS_MAX => return Err(ReserveError::Full),
            Some(ReservationState::Prefilled { forget_ms }) => {
                // The report of the prefill has overtaken the reservation.
                self.marks.remove(&(*forget_ms, request));
                work = PrefillWork::NONE;
            }
            None => {}
        }

        let load = self.loads.entry(worker).or_default();
        load.queue.add(reservation.urgency, work);
        load.sequences += 1;
        load.blocks += u64::from(reservation.blocks);
        self.live.insert((reservation.expires_ms, request));
        self.by_worker.insert((worker, now_ms, request));
        self.states.insert(request, ReservationState::Live { reservation, work, reserved_ms: now_ms });
        Ok(ChangeOutcome::Changed)
    }

    /// Records that a request's prefill is done, so that it no longer counts as a delay for later requests. An unknown
    /// request is remembered, because its reservation may still arrive.
    pub fn prefill_done(&mut self, request: RequestId, now_ms: u64) -> ChangeOutcome {
        self.expire(now_ms);
        self.guessed.remove(&request);
        match self.states.get_mut(&request) {
            Some(
                ReservationState::Live { work: PrefillWork::NONE, .. } | ReservationState::Prefilled { .. },
            ) => ChangeOutcome::Known,
            Some(ReservationState::Completed) => ChangeOutcome::Late,
            Some(ReservationState::Live { reservation, work, .. }) => {
                let done = std::mem::take(work);
                if let Some(load) = self.loads.get_mut(&reservation.worker) {
                    load.queue.remove(reservation.urgency, done);
                }
                ChangeOutcome::Changed
            }
            None => {
                let forget_ms = now_ms.saturating_add(RESERVATION_MS_MAX);
                self.remember(request, forget_ms, ReservationState::Prefilled { forget_ms });
                ChangeOutcome::Changed
            }
        }
    }

    /// Records a caller's guess that a prefill is done. The guess acts like [`Self::prefill_done`] until
    /// [`Self::correct_guesses`] overrides it.
    pub fn prefill_expected(&mut self, request: RequestId, now_ms: u64) -> ChangeOutcome {
        let was_guessed = self.guessed.contains(&request);
        let outcome = self.prefill_done(request, now_ms);
        if (was_guessed || outcome == ChangeOutcome::Changed) && self.get(request).is_some() {
            self.guessed.insert(request);
        }
        outcome
    }

    /// Corrects the reservations whose prefill completion was only guessed, after the worker has reported `prefill_count`
    /// unfinished prefills. Prefills that the other reservations do not explain belong to the newest guessed requests, because
    /// an engine serves requests in arrival order. The remaining guessed prefills count as finished.
    pub fn correct_guesses(&mut self, worker: WorkerId, prefill_count: u64) {
        if self.guessed.is_empty() {
            return;
        }
        let mut guessed = self.reserved_until(worker, u64::MAX);
        guessed.retain(|request| self.guessed.contains(request));
        for request in &guessed {
            self.set_pending(*request, false);
        }
        let unexplained_count = prefill_count.saturating_sub(self.load(worker).queue.total().requests());
        for request in guessed.iter().rev().take(unexplained_count as usize) {
            self.set_pending(*request, true);
        }
    }

    /// Sets whether a live reservation's prefill counts in its worker's queue.
    fn set_pending(&mut self, request: RequestId, is_pending: bool) {
        let Some(ReservationState::Live { reservation, work, .. }) = self.states.get_mut(&request) else {
            return;
        };
        let Some(load) = self.loads.get_mut(&reservation.worker) else { return };
        load.queue.remove(reservation.urgency, std::mem::take(work));
        if is_pending {
            *work = PrefillWork::new(reservation.new_tokens, reservation.cached_tokens).unwrap_or_default();
            load.queue.add(reservation.urgency, *work);
        }
    }

    /// Records that a request is complete, successfully or not, and releases its reservation. The table remembers the request
    /// for a while, so that a reservation that arrives late adds no utilization.
    pub fn complete(&mut self, request: RequestId, now_ms: u64) -> ChangeOutcome {
        self.expire(now_ms);
        let forget_ms = match self.states.get(&request) {
            Some(ReservationState::Completed) => return ChangeOutcome::Known,
            Some(&ReservationState::Live { reservation, work, reserved_ms }) => {
                self.release(&reservation, work, reserved_ms);
                // A late reservation has expired after this time.
                reservation.expires_ms
            }
            Some(ReservationState::Prefilled { forget_ms }) => {
                self.marks.remove(&(*forget_ms, request));
                now_ms.saturating_add(RESERVATION_MS_MAX)
            }
            None => now_ms.saturating_add(RESERVATION_MS_MAX),
        };
        self.remember(request, forget_ms, ReservationState::Completed);
        ChangeOutcome::Changed
    }

    /// Removes the reservations and the remembered requests that have expired, and returns the number of expired
    /// reservations. [`Self::reserve`], [`Self::prefill_done`] and [`Self::complete`] call this function first.
    pub fn expire(&mut self, now_ms: u64) -> usize {
        let mut count = 0;
        while let Some(&(expires_ms, request)) = self.live.first()
            && expires_ms <= now_ms
        {
            if let Some(ReservationState::Live { reservation, work, reserved_ms }) =
                self.states.remove(&request)
            {
                self.release(&reservation, work, reserved_ms);
            }
            count += 1;
        }
        while self.marks.first().is_some_and(|(forget_ms, _)| *forget_ms <= now_ms) {
            self.forget_first();
        }
        count
    }

    /// Returns the time at which [`expire`](Self::expire) next has an effect, in milliseconds since 1970.
    #[cfg(test)]
    pub(super) fn next_expiry_ms(&self) -> Option<u64> {
        let firsts = [self.live.first(), self.marks.first()];
        firsts.into_iter().flatten().map(|(at_ms, _)| *at_ms).min()
    }

    /// Returns a worker's expected utilization.
    pub fn load(&self, worker: WorkerId) -> WorkerUtilization {
        self.loads.get(&worker).copied().unwrap_or_default()
    }

    /// Returns a request's live reservation.
    pub fn get(&self, request: RequestId) -> Option<&Reservation> {
        match self.states.get(&request)? {
            ReservationState::Live { reservation, .. } => Some(reservation),
            ReservationState::Prefilled { .. } | ReservationState::Completed => None,
        }
    }

    /// Returns whether a request is known to be complete.
    pub fn is_over(&self, request: RequestId) -> bool {
        matches!(self.states.get(&request), Some(ReservationState::Completed))
    }

    /// Removes a live reservation and returns it. Unlike after [`Self::complete`], the request can be reserved again.
    pub fn withdraw(&mut self, request: RequestId) -> Option<WithdrawnReservation> {
        let Some(&ReservationState::Live { reservation, work, reserved_ms }) = self.states.get(&request)
        else {
            return None;
        };
        self.release(&reservation, work, reserved_ms);
        self.states.remove(&request);
        Some(WithdrawnReservation { reservation, is_prefilled: work == PrefillWork::NONE })
    }

    /// Removes a worker's live reservations as if they had never been made.
    pub fn withdraw_all(&mut self, worker: WorkerId) {
        for request in self.reserved_until(worker, u64::MAX) {
            self.withdraw(request);
        }
    }

    /// Returns the requests whose completion was probably never reported, given that their worker has only `request_count`
    /// requests. Only reservations up to `arrived_ms` count, because later requests may still be in flight.
    ///
    /// The worker does not report which requests it has. Prefills are chosen first, because they delay other requests most,
    /// and then the oldest requests.
    pub fn find_lost(&self, worker: WorkerId, request_count: u64, arrived_ms: u64) -> Vec<RequestId> {
        let mut requests = self.reserved_until(worker, arrived_ms);
        requests.sort_by_key(|request| {
            matches!(self.states[request], ReservationState::Live { work: PrefillWork::NONE, .. })
        });
        let lost_count = (requests.len() as u64).saturating_sub(request_count);
        requests.truncate(lost_count as usize);
        requests
    }

    /// Returns the live reservations of a worker that were made up to `until_ms`, the oldest first.
    fn reserved_until(&self, worker: WorkerId, until_ms: u64) -> Vec<RequestId> {
        let range = (worker, 0, RequestId(0))..=(worker, until_ms, RequestId(u128::MAX));
        self.by_worker.range(range).map(|(_, _, request)| *request).collect()
    }

    /// Returns the live reservations, ordered by expiry time.
    pub fn iter(&self) -> impl Iterator<Item = &Reservation> {
        self.live.iter().filter_map(|(_, request)| self.get(*request))
    }

    /// Returns the number of live reservations.
    pub fn len(&self) -> usize {
        self.live.len()
    }

    /// Returns whether there are no live reservations.
    pub fn is_empty(&self) -> bool {
        self.live.is_empty()
    }

    /// Subtracts a live reservation from its worker's load. The caller replaces the state of the request.
    fn release(&mut self, reservation: &Reservation, work: PrefillWork, reserved_ms: u64) {
        self.by_worker.remove(&(reservation.worker, reserved_ms, reservation.request));
        self.guessed.remove(&reservation.request);
        let was_live = self.live.remove(&(reservation.expires_ms, reservation.request));
        debug_assert!(was_live, "the load of a reservation is subtracted once");

        let Some(load) = self.loads.get_mut(&reservation.worker) else { return };
        load.queue.remove(reservation.urgency, work);
        load.sequences -= 1;
        load.blocks -= u64::from(reservation.blocks);
        if load.sequences == 0 {
            debug_assert_eq!(*load, WorkerUtilization::default());
            self.loads.remove(&reservation.worker);
        }
    }

    /// Stores the state of a request that has no live reservation until `forget_ms`. At the limit for such requests, the one
    /// that expires first is dropped.
    fn remember(&mut self, request: RequestId, forget_ms: u64, state: ReservationState) {
        if self.marks.len() >= RESERVATION_MARKS_MAX {
            self.forget_first();
        }
        self.marks.insert((forget_ms, request));
        self.states.insert(request, state);
    }

    /// Forgets the remembered request that expires first.
    fn forget_first(&mut self) {
        if let Some((_, request)) = self.marks.pop_first() {
            self.states.remove(&request);
        }
    }
}
