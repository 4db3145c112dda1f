//! Conversion between the router's types and the messages that routers exchange. Invalid messages become
//! `None`; they come from a faulty or a newer router.

use hearth_proto::router;
use hearth_proto::router_peers::change::Kind;
use hearth_proto::router_peers::{self, Reserved};
use hearth_router::placement::{self, RequestId, Reservation, WorkerId};

use super::PeerUpdate;
use crate::unix_ms;

pub(super) use hearth_proto::router_peers::change::Kind as ChangeKind;

pub(super) fn encode_change(update: PeerUpdate) -> router_peers::Change {
    let kind = match update {
        PeerUpdate::Placed { change: placement::ReservationChange::Reserve(reservation), session } => {
            Kind::Reserved(encode_reservation(&reservation, session, false, unix_ms()))
        }
        PeerUpdate::Placed { change: placement::ReservationChange::PrefillDone(request), .. } => {
            Kind::PrefillDone(encode_request_id(request))
        }
        PeerUpdate::Placed { change: placement::ReservationChange::Complete(request), .. } => {
            Kind::Complete(encode_request_id(request))
        }
        PeerUpdate::Reported(report) => Kind::Reported(*report),
        PeerUpdate::Forwarded(change) => return *change,
    };
    router_peers::Change { kind: Some(kind) }
}

pub(super) fn encode_reservation(
    reservation: &Reservation,
    session: Option<u64>,
    is_prefilled: bool,
    now_ms: u64,
) -> Reserved {
    Reserved {
        request: encode_request_id(reservation.request),
        worker: reservation.worker.0,
        urgency: router::Urgency::from(reservation.urgency).into(),
        new_tokens: reservation.new_tokens,
        cached_tokens: reservation.cached_tokens,
        blocks: reservation.blocks,
        remaining_ms: reservation.expires_ms.saturating_sub(now_ms),
        session,
        is_prefilled,
    }
}

pub(super) fn decode_reservation(reserved: &Reserved, now_ms: u64) -> Option<Reservation> {
    Some(Reservation {
        request: decode_request_id(&reserved.request)?,
        worker: WorkerId(reserved.worker),
        urgency: router::Urgency::try_from(reserved.urgency).ok()?.into(),
        new_tokens: reserved.new_tokens,
        cached_tokens: reserved.cached_tokens,
        blocks: reserved.blocks,
        expires_ms: now_ms.saturating_add(reserved.remaining_ms),
    })
}

pub(super) fn decode_request_id(bytes: &[u8]) -> Option<RequestId> {
    bytes.try_into().ok().map(u128::from_be_bytes).map(RequestId)
}

pub(super) fn encode_request_id(request: RequestId) -> bytes::Bytes {
    request.0.to_be_bytes().to_vec().into()
}

#[cfg(test)]
mod tests {
    use hearth_proto::Urgency;

    use super::*;

    #[test]
    fn messages_round_trip() {
        let reservation = Reservation {
            request: RequestId(u128::MAX - 5),
            worker: WorkerId(9),
            urgency: Urgency::Urgent,
            new_tokens: 1,
            cached_tokens: 2,
            blocks: 3,
            expires_ms: 1_004,
        };
        let update = encode_reservation(&reservation, Some(7), true, 1_000);
        assert_eq!(
            (decode_reservation(&update, 1_000), update.session, update.is_prefilled),
            (Some(reservation), Some(7), true)
        );
        let hour_ahead = decode_reservation(&update, 3_601_000).expect("a valid reservation");
        assert_eq!(hour_ahead.expires_ms, 3_601_004, "the clocks of routers may differ");
    }

    #[test]
    fn invalid_messages_are_ignored() {
        assert_eq!(
            decode_reservation(&Reserved { request: vec![0; 15].into(), ..Reserved::default() }, 0),
            None
        );
        let urgency = 77;
        assert_eq!(
            decode_reservation(&Reserved { request: vec![0; 16].into(), urgency, ..Reserved::default() }, 0),
            None
        );
    }
}
