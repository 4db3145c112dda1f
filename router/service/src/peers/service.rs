//! gRPC service through which the routers of a cluster exchange their state.

use std::time::Instant;

use hearth_proto::router_peers::change::Kind;
use hearth_proto::router_peers::router_peers_server::RouterPeers;
use hearth_proto::router_peers::{
    Change, ListEvictionsRequest, ListEvictionsResponse, ListReservationsRequest, ListReservationsResponse,
    PushChangesRequest, PushChangesResponse,
};
use hearth_proto::{ClusterId, NodeId};
use hearth_router::placement;
use hearth_server_common::grpc::request::keys_of;
use metrics::counter;
use tonic::{Request, Response, Status};

use super::{PEER_UPDATES_PER_CALL_MAX, PeerUpdate, wire};
use crate::{Routing, unix_ms};

/// The gRPC service.
#[derive(Clone)]
pub(crate) struct RouterPeersService {
    pub(crate) routing: Routing,
    pub(crate) cluster_id: ClusterId,
}

impl RouterPeersService {
    fn check(&self, cluster_id: &[u8]) -> Result<(), Status> {
        if cluster_id == self.cluster_id.0 {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "this router belongs to another cluster, {}",
            self.cluster_id
        )))
    }
}

#[tonic::async_trait]
impl RouterPeers for RouterPeersService {
    async fn push_changes(
        &self,
        request: Request<PushChangesRequest>,
    ) -> Result<Response<PushChangesResponse>, Status> {
        let request = request.into_inner();
        self.check(&request.cluster_id)?;
        if request.changes.len() > PEER_UPDATES_PER_CALL_MAX {
            return Err(Status::invalid_argument(format!(
                "a call can have {PEER_UPDATES_PER_CALL_MAX} changes; split it"
            )));
        }
        let sender = self.routing.sender(NodeId(request.node_id));
        if request.changes.is_empty() && !sender.is_directory {
            self.routing.subscribers().insert(sender.node, Instant::now());
        }
        let is_forwarded = !self.routing.receivers(Some(sender.node)).is_empty();
        for change in request.changes {
            if is_forwarded {
                self.routing
                    .0
                    .peer_updates
                    .push(Some(sender), PeerUpdate::Forwarded(Box::new(change.clone())));
            }
            self.routing.apply_peer_change(change).await;
        }
        Ok(Response::new(PushChangesResponse {}))
    }

    async fn list_reservations(
        &self,
        request: Request<ListReservationsRequest>,
    ) -> Result<Response<ListReservationsResponse>, Status> {
        self.check(&request.get_ref().cluster_id)?;
        Ok(Response::new(self.routing.known_response(request.get_ref()).await))
    }

    async fn list_evictions(
        &self,
        request: Request<ListEvictionsRequest>,
    ) -> Result<Response<ListEvictionsResponse>, Status> {
        let ListEvictionsRequest { cluster_id, keys } = request.into_inner();
        self.check(&cluster_id)?;
        let blocks = self.routing.eviction_records(&keys_of(&keys, 1)?);
        Ok(Response::new(ListEvictionsResponse { blocks }))
    }
}

impl Routing {
    /// Applies an update of another router. An update that cannot be applied is only counted, because it
    /// affects no more than the quality of placements.
    pub(super) async fn apply_peer_change(&self, change: Change) {
        let is_applied = match change.kind {
            Some(Kind::Reserved(reserved)) => {
                let now_ms = unix_ms();
                wire::decode_reservation(&reserved, now_ms).is_some_and(|reservation| {
                    let mut fleet = self.fleet();
                    let change = placement::ReservationChange::Reserve(reservation);
                    let is_applied = fleet.apply_change(change, reserved.session, now_ms).is_ok();
                    let done = placement::ReservationChange::PrefillDone(reservation.request);
                    is_applied && (!reserved.is_prefilled || fleet.apply_change(done, None, now_ms).is_ok())
                })
            }
            Some(Kind::PrefillDone(request)) => {
                self.apply_request_change(&request, placement::ReservationChange::PrefillDone)
            }
            Some(Kind::Complete(request)) => {
                self.apply_request_change(&request, placement::ReservationChange::Complete)
            }
            Some(Kind::Reported(report)) => self.apply_report(&report).is_ok(),
            None => false,
        };
        if !is_applied {
            counter!("hearth_router_peer_updates_rejected_total").increment(1);
        }
    }

    fn apply_request_change(
        &self,
        request: &[u8],
        change: impl Fn(placement::RequestId) -> placement::ReservationChange,
    ) -> bool {
        wire::decode_request_id(request)
            .is_some_and(|request| self.fleet().apply_change(change(request), None, unix_ms()).is_ok())
    }
}
