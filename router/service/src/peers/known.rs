//! Synchronization with another router, to recover lost updates: reservations and completed requests. A router that has just started also receives sessions.

use bytes::Bytes;
use hearth_proto::router_peers::{Change, ListReservationsRequest, ListReservationsResponse, Session};
use hearth_router::placement::{RequestId, Reservation, WorkerId};
use hearth_router::workers::Sessions;

use super::wire;
use crate::{Routing, unix_ms};

/// Largest number of reservations in a request for synchronization, and in its response.
const PEER_SYNC_RESERVATIONS_MAX: usize = 16_384;
/// Largest number of sessions that a new router receives.
const PEER_SYNC_SESSIONS_MAX: usize = 32_768;

impl Routing {
    /// Builds the request for synchronization with another router.
    pub(super) fn known_request(&self, cluster_id: Bytes, is_starting: bool) -> ListReservationsRequest {
        let live: Vec<RequestId> = {
            let fleet = self.fleet();
            let live = fleet.reservations().take(PEER_SYNC_RESERVATIONS_MAX);
            live.map(|(reservation, _)| reservation.request).collect()
        };
        let reserved = live.into_iter().map(wire::encode_request_id).collect();
        ListReservationsRequest { cluster_id, is_starting, reserved }
    }

    /// Answers such a request with the state of this router.
    pub(super) async fn known_response(&self, request: &ListReservationsRequest) -> ListReservationsResponse {
        let requested_ids = request.reserved.iter().take(PEER_SYNC_RESERVATIONS_MAX);
        let requested_ids: Vec<RequestId> =
            requested_ids.filter_map(|request| wire::decode_request_id(request)).collect();
        let sessions_max = if request.is_starting { PEER_SYNC_SESSIONS_MAX } else { 0 };
        // Copy the state first and encode it after the lock is released, so that placements do not wait.
        let (live, over, latest) = {
            let fleet = self.fleet();
            let live = fleet.reservations().take(PEER_SYNC_RESERVATIONS_MAX);
            let live: Vec<(Reservation, bool)> =
                live.map(|(reservation, is_prefilled)| (*reservation, is_prefilled)).collect();
            let over = requested_ids.into_iter().filter(|request| fleet.is_over(*request));
            let latest: Vec<(u64, WorkerId)> = fleet.sessions().take(sessions_max).collect();
            (live, over.collect::<Vec<_>>(), latest)
        };
        let now_ms = unix_ms();
        let reserved = live
            .iter()
            .map(|(live, is_prefilled)| wire::encode_reservation(live, None, *is_prefilled, now_ms));
        let session = |(session, worker): (u64, WorkerId)| Session { session, worker: worker.0 };
        ListReservationsResponse {
            reserved: reserved.collect(),
            finished: over.into_iter().map(wire::encode_request_id).collect(),
            sessions: latest.into_iter().rev().map(session).collect(),
        }
    }

    /// Merges the state of another router.
    pub(super) async fn apply_known(&self, known: ListReservationsResponse) {
        let ListReservationsResponse { reserved, finished, sessions } = known;
        if !sessions.is_empty() {
            let earlier: Sessions =
                sessions.iter().map(|earlier| (earlier.session, WorkerId(earlier.worker))).collect();
            self.fleet().add_earlier_sessions(earlier);
        }
        let reserved = reserved.into_iter().map(wire::ChangeKind::Reserved);
        let finished = finished.into_iter().map(wire::ChangeKind::Complete);
        for kind in reserved.chain(finished) {
            self.apply_peer_change(Change { kind: Some(kind) }).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::Urgency;
    use hearth_router::placement::ReservationChange;

    use super::*;

    fn router() -> Routing {
        Routing::standalone()
    }

    fn apply(router: &Routing, change: ReservationChange, session: Option<u64>) {
        router.fleet().apply_change(change, session, unix_ms()).expect("the change is accepted");
    }

    async fn sync(requester: &Routing, responder: &Routing, is_starting: bool) {
        let request = requester.known_request(Bytes::new(), is_starting);
        requester.apply_known(responder.known_response(&request).await).await;
    }

    fn reserve(request: u128) -> ReservationChange {
        ReservationChange::Reserve(Reservation {
            request: RequestId(request),
            worker: WorkerId(9),
            urgency: Urgency::Normal,
            new_tokens: 1,
            cached_tokens: 2,
            blocks: 3,
            expires_ms: unix_ms() + 600_000,
        })
    }

    #[tokio::test]
    async fn new_router_learns_the_sessions_of_completed_requests() {
        let (old, new) = (router(), router());
        apply(&old, reserve(1), Some(7));
        apply(&old, reserve(2), Some(8));
        apply(&old, ReservationChange::Complete(RequestId(1)), None);
        sync(&new, &old, true).await;
        let session = |number| new.fleet().session_worker(number);
        assert_eq!([7, 8].map(session), [Some(WorkerId(9)); 2]);
        assert_eq!(new.fleet().reservation_count(), 1);
        let later = router();
        sync(&later, &old, false).await;
        assert_eq!(later.fleet().session_worker(7), None, "only a new router receives sessions");
    }

    #[tokio::test]
    async fn missed_completion_is_learned_from_another_router() {
        let (here, there) = (router(), router());
        apply(&here, reserve(1), None);
        apply(&here, reserve(2), None);
        sync(&there, &here, true).await;
        assert_eq!(there.fleet().reservation_count(), 2);
        // This completion is not sent to the other router.
        apply(&here, ReservationChange::Complete(RequestId(1)), None);
        sync(&there, &here, false).await;
        assert_eq!(there.fleet().reservation_count(), 1);
    }
}
