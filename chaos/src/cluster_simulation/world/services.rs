//! A simulated node's gRPC services: the `hearthd` services that need only metadata.
//!
//! They behave like the services in `server/node/src/grpc`, but without a store.

use std::time::{Duration, Instant};

use hearth_cluster::{ClaimGrant, ClaimState, Cluster, Freshness, ReplicaLocation, WatchResult};
use hearth_proto::v1::claims_server::{Claims, ClaimsServer};
use hearth_proto::v1::directory_server::{Directory, DirectoryServer};
use hearth_proto::v1::retention_server::{Retention as RetentionRpc, RetentionServer};
use hearth_proto::{BlockKey, NamespaceId, v1};
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use v1::claim_block_response::Result as Claimed;
use v1::renew_claim_response::Result as Renewed;
use v1::watch_claim_response::Result as Watched;

use super::deadline::DeadlineGuard;
use super::world;

/// Deadline for a response of a node. Clients wait a little longer.
pub(crate) const DEADLINE: Duration = Duration::from_millis(300);
/// Simulated callers are not authenticated and use the default namespace.
const NAMESPACE: NamespaceId = NamespaceId::DEFAULT;

/// The services of one node.
#[derive(Clone, Debug)]
pub(crate) struct NodeServices {
    cluster: Cluster,
}

impl NodeServices {
    pub(crate) fn new(cluster: Cluster) -> Self {
        Self { cluster }
    }

    pub(crate) fn add_to_routes(self, routes: Routes) -> Routes {
        routes
            .add_service(DirectoryServer::new(self.clone()))
            .add_service(ClaimsServer::new(self.clone()))
            .add_service(RetentionServer::new(self))
    }

    /// Reports a violation if `argument` is the id of another cluster than that of this node. In histories with two
    /// clusters, each client puts the id of its own cluster into its keys and pin ids, so such a `call` has reached the
    /// wrong cluster.
    fn check_not_crossed(&self, call: &str, argument: &[u8]) {
        if argument == self.cluster.cluster_id().0 {
            return;
        }
        let mut cluster_ids = world().machines.iter().filter_map(|machine| machine.cluster_id());
        if cluster_ids.any(|id| argument == id.0) {
            let name = self.cluster.name();
            world().report_violation(format!("INV-MEMBER: {name} executes {call} for another cluster"));
        }
    }

    /// Starts to measure the call `name`. Returns a guard, which the caller keeps until it responds and which reports a
    /// violation if that is too late, and the deadline to pass to the cluster.
    fn begin_call(&self, name: &'static str) -> (DeadlineGuard, Instant) {
        let guard = DeadlineGuard::new(self.cluster.node_id(), name, DEADLINE);
        (guard, Instant::now() + DEADLINE)
    }
}

impl Directory for NodeServices {
    async fn lookup_blocks(
        &self,
        request: Request<v1::LookupBlocksRequest>,
    ) -> Result<Response<v1::LookupBlocksResponse>, Status> {
        let (_guard, deadline) = self.begin_call("a lookup");
        let request = request.into_inner();
        let keys = parse_keys(&request.keys)?;
        if let Some(key) = keys.first() {
            self.check_not_crossed("a lookup", &key.0[..16]);
        }
        let freshness = Freshness::from_wire(request.freshness).ok_or_else(malformed_request)?;

        let answer =
            self.cluster.lookup_fresh(NAMESPACE, &keys, &freshness, deadline).await.map_err(aborted)?;

        let mut applied = Vec::new();
        for (group, index) in &answer.applied {
            applied.push(v1::GroupIndex { group_id: group.0, index: index.0 });
        }
        let mut blocks = Vec::new();
        for replicas in answer.replicas.iter() {
            blocks.push(v1::BlockReplicas { replicas: replicas.iter().map(replica_to_wire).collect() });
        }
        Ok(Response::new(v1::LookupBlocksResponse {
            blocks,
            applied,
            node_id: self.cluster.node_id().0,
            cluster_id: self.cluster.cluster_id().0.to_vec().into(),
            cluster_name: self.cluster.label().name.into(),
            ..Default::default()
        }))
    }

    async fn list_nodes(
        &self,
        _: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesResponse>, Status> {
        Ok(Response::new(v1::ListNodesResponse {
            cluster_id: self.cluster.cluster_id().0.to_vec().into(),
            cluster_name: self.cluster.label().name.into(),
            is_suspended: self.cluster.suspension().is_some(),
            is_detached: self.cluster.is_detached(),
            nodes: self.cluster.nodes(),
            ..Default::default()
        }))
    }
}

impl Claims for NodeServices {
    /// Claims the first key of the request. `hearthd` would claim the first missing block of the chain, but the simulation
    /// does not run that code.
    async fn claim_block(
        &self,
        request: Request<v1::ClaimBlockRequest>,
    ) -> Result<Response<v1::ClaimBlockResponse>, Status> {
        let (_guard, deadline) = self.begin_call("a claim");
        let request = request.into_inner();
        let keys = parse_keys(&request.keys)?;
        let key = *keys.first().ok_or_else(malformed_request)?;

        let answer = self.cluster.claim(NAMESPACE, key, request.claimant, request.ttl_ms, deadline).await;
        let answer = answer.map_err(aborted)?;
        let result = match answer.state {
            ClaimState::Granted(grant) => Some(Claimed::Granted(claim_granted(grant))),
            ClaimState::Held { claimant, expires_at_ms } => {
                Some(Claimed::Held(v1::ClaimHeld { claimant, expires_at_ms }))
            }
            ClaimState::Present => None,
        };
        let present_blocks = if result.is_none() { 1 } else { 0 };
        Ok(Response::new(v1::ClaimBlockResponse {
            present_blocks,
            result,
            group_id: answer.group.0,
            log_index: answer.log_index.0,
        }))
    }

    async fn renew_claim(
        &self,
        request: Request<v1::RenewClaimRequest>,
    ) -> Result<Response<v1::RenewClaimResponse>, Status> {
        let (_guard, deadline) = self.begin_call("a renewal");
        let v1::RenewClaimRequest { key, token, ttl_ms } = request.into_inner();
        let renewed = self.cluster.renew_claim(NAMESPACE, parse_key(&key)?, token, ttl_ms, deadline).await;
        let result = match renewed.map_err(aborted)? {
            Some(grant) => Renewed::Granted(claim_granted(grant)),
            None => Renewed::Ended(v1::ClaimEnded {}),
        };
        Ok(Response::new(v1::RenewClaimResponse { result: Some(result) }))
    }

    async fn release_claim(
        &self,
        request: Request<v1::ReleaseClaimRequest>,
    ) -> Result<Response<v1::ReleaseClaimResponse>, Status> {
        let (_guard, deadline) = self.begin_call("a release");
        let v1::ReleaseClaimRequest { key, token } = request.into_inner();
        let released = self.cluster.release_claim(NAMESPACE, parse_key(&key)?, token, deadline).await;
        Ok(Response::new(v1::ReleaseClaimResponse { released: released.map_err(aborted)? }))
    }

    async fn watch_claim(
        &self,
        request: Request<v1::WatchClaimRequest>,
    ) -> Result<Response<v1::WatchClaimResponse>, Status> {
        let (_guard, deadline) = self.begin_call("a watch");
        let key = parse_key(&request.get_ref().key)?;
        let end = self.cluster.watch_claim(NAMESPACE, key, deadline, || false).await;
        let result = match end.map_err(aborted)? {
            WatchResult::Present => Watched::Present(v1::BlockPresent {}),
            WatchResult::Free => Watched::Free(v1::ClaimEnded {}),
            WatchResult::Held { claimant, expires_at_ms } => {
                Watched::Held(v1::ClaimHeld { claimant, expires_at_ms })
            }
        };
        Ok(Response::new(v1::WatchClaimResponse { result: Some(result) }))
    }
}

impl RetentionRpc for NodeServices {
    async fn pin_blocks(
        &self,
        request: Request<v1::PinBlocksRequest>,
    ) -> Result<Response<v1::PinBlocksResponse>, Status> {
        let (_guard, deadline) = self.begin_call("a pin");
        let v1::PinBlocksRequest { pin_id, keys, ttl_ms } = request.into_inner();
        let id = parse_pin_id(&pin_id)?;
        let keys = parse_keys(&keys)?;

        let pinned =
            self.cluster.pin(NAMESPACE, id, &keys, ttl_ms, |_| None, deadline).await.map_err(aborted)?;
        Ok(Response::new(v1::PinBlocksResponse {
            expires_at_ms: pinned.expires_at_ms,
            pinned_bytes: pinned.pinned_bytes,
            pin_quota_bytes: pinned.pin_quota_bytes,
            absent_blocks: pinned.absent_blocks as u32,
        }))
    }

    async fn unpin_blocks(
        &self,
        request: Request<v1::UnpinBlocksRequest>,
    ) -> Result<Response<v1::UnpinBlocksResponse>, Status> {
        let (_guard, deadline) = self.begin_call("an unpin");
        let id = parse_pin_id(&request.get_ref().pin_id)?;
        self.check_not_crossed("a command", &id);
        let changed = self.cluster.unpin(NAMESPACE, id, deadline).await.map_err(aborted)?;
        Ok(Response::new(v1::UnpinBlocksResponse { changed }))
    }

    /// Returns the pins of the default namespace, after refreshing the control state so that the list is linearizable.
    /// Fails if the refresh does not succeed before the deadline.
    async fn list_pins(
        &self,
        _: Request<v1::ListPinsRequest>,
    ) -> Result<Response<v1::ListPinsResponse>, Status> {
        let (_guard, deadline) = self.begin_call("a list of pins");
        let is_refreshed = self.cluster.refresh_control(deadline).await;
        if !is_refreshed {
            return Err(Status::aborted("the control state cannot be refreshed before the deadline"));
        }
        Ok(Response::new(self.cluster.pins(NAMESPACE)))
    }

    async fn prefetch_blocks(
        &self,
        _: Request<v1::PrefetchBlocksRequest>,
    ) -> Result<Response<v1::PrefetchBlocksResponse>, Status> {
        Err(Status::unimplemented("simulated nodes have no blocks"))
    }

    async fn fetch_blocks(
        &self,
        _: Request<v1::FetchBlocksRequest>,
    ) -> Result<Response<v1::FetchBlocksResponse>, Status> {
        Err(Status::unimplemented("simulated nodes have no blocks"))
    }
}

fn replica_to_wire(replica: &ReplicaLocation) -> v1::Replica {
    v1::Replica {
        node_id: replica.node.0,
        incarnation: replica.incarnation.0,
        tier: i32::from(replica.tier as u8),
    }
}

fn claim_granted(grant: ClaimGrant) -> v1::ClaimGranted {
    v1::ClaimGranted { token: grant.token, expires_at_ms: grant.expires_at_ms }
}

fn parse_keys(keys: &[impl AsRef<[u8]>]) -> Result<Vec<BlockKey>, Status> {
    keys.iter().map(|key| parse_key(key.as_ref())).collect()
}

fn parse_key(bytes: &[u8]) -> Result<BlockKey, Status> {
    BlockKey::try_from(bytes).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn parse_pin_id(bytes: &[u8]) -> Result<[u8; 16], Status> {
    bytes.try_into().map_err(|_| malformed_request())
}

fn malformed_request() -> Status {
    Status::invalid_argument("malformed request")
}

fn aborted(error: impl std::fmt::Display) -> Status {
    Status::aborted(error.to_string())
}
