//! The Claims service: single-flight prefill. One worker computes a missing block, while the others wait
//! and then load it.

use std::time::{Duration, Instant};

use hearth_cluster::{ClaimGrant, ClaimState, Cluster, CommandError, Freshness, ReadError, WatchResult};
use hearth_proto::limits::{CLAIM_ROUNDS_MAX, CLAIMANT_BYTES_MAX};
use hearth_proto::v1::claims_server::Claims;
use hearth_proto::{BlockId, BlockKey, NamespaceId, v1};
use hearth_service_common::grpc::request::{deadline_of, key_of, keys_of, namespace_of};
use hearth_service_common::grpc::status::{malformed, status_of};
use hearth_store::Store;
use rustc_hash::FxHashSet;
use tonic::{Request, Response, Status};
use v1::claim_block_response::Result as Claimed;
use v1::renew_claim_response::Result as Renewed;
use v1::watch_claim_response::Result as Watched;

/// Finds missing blocks with the directory, the local store and the announcements of other nodes. Claims
/// themselves are committed by Raft.
#[derive(Clone)]
pub(crate) struct ClaimService {
    pub(crate) cluster: Cluster,
    pub(crate) store: Store,
}

impl ClaimService {
    /// Returns the first block of a chain that no node holds. `known` contains blocks that are stored but do
    /// not appear in this node's state yet.
    async fn first_missing(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        known: &FxHashSet<usize>,
        deadline: Instant,
    ) -> Result<Option<usize>, CommandError> {
        let answer = self.cluster.lookup_fresh(namespace, keys, &Freshness::Any, deadline).await?;
        let missing = (0..keys.len()).find(|&index| {
            let id = BlockId { namespace, key: keys[index] };
            !known.contains(&index) && answer.replicas[index].is_empty() && !self.store.contains(&id).any()
        });
        // Claiming one block after the other instead would turn a refused read into several writes.
        if missing.is_some() && answer.applied.is_empty() {
            return Err(ReadError::NoDirectory {
                detail: "the lookup before the claim has no answer".into(),
            }
            .into());
        }
        Ok(missing)
    }
}

#[tonic::async_trait]
impl Claims for ClaimService {
    async fn claim_block(
        &self,
        request: Request<v1::ClaimBlockRequest>,
    ) -> Result<Response<v1::ClaimBlockResponse>, Status> {
        let (deadline, namespace) = (deadline_of(request.metadata()), namespace_of(&request));
        let request = request.into_inner();
        let keys = keys_of(&request.keys, 1)?;
        if !(1..=CLAIMANT_BYTES_MAX).contains(&request.claimant.len()) {
            return Err(malformed(format!("a claimant needs a name of 1 to {CLAIMANT_BYTES_MAX} bytes")));
        }
        let mut known = FxHashSet::default();
        for _ in 0..CLAIM_ROUNDS_MAX {
            let missing = self.first_missing(namespace, &keys, &known, deadline).await;
            let Some(index) = missing.map_err(|error| status_of(&error))? else {
                let present_blocks = keys.len() as u32;
                return Ok(Response::new(v1::ClaimBlockResponse { present_blocks, ..Default::default() }));
            };
            let claimant = request.claimant.clone();
            let answer = self.cluster.claim(namespace, keys[index], claimant, request.ttl_ms, deadline);
            let answer = answer.await.map_err(|error| status_of(&error))?;
            let result = match answer.state {
                ClaimState::Granted(grant) => Claimed::Granted(granted(grant)),
                ClaimState::Held { claimant, expires_at_ms } => {
                    Claimed::Held(v1::ClaimHeld { claimant, expires_at_ms })
                }
                ClaimState::Present => {
                    known.insert(index);
                    continue;
                }
            };
            return Ok(Response::new(v1::ClaimBlockResponse {
                present_blocks: index as u32,
                result: Some(result),
                group_id: answer.group.0,
                log_index: answer.log_index.0,
            }));
        }
        Err(status_of(&CommandError::Unsettled))
    }

    async fn renew_claim(
        &self,
        request: Request<v1::RenewClaimRequest>,
    ) -> Result<Response<v1::RenewClaimResponse>, Status> {
        let (deadline, namespace) = (deadline_of(request.metadata()), namespace_of(&request));
        let v1::RenewClaimRequest { key, token, ttl_ms } = request.into_inner();
        let renewed = self.cluster.renew_claim(namespace, key_of(&key)?, token, ttl_ms, deadline);
        let result = match renewed.await.map_err(|error| status_of(&error))? {
            Some(grant) => Renewed::Granted(granted(grant)),
            None => Renewed::Ended(v1::ClaimEnded {}),
        };
        Ok(Response::new(v1::RenewClaimResponse { result: Some(result) }))
    }

    async fn release_claim(
        &self,
        request: Request<v1::ReleaseClaimRequest>,
    ) -> Result<Response<v1::ReleaseClaimResponse>, Status> {
        let (deadline, namespace) = (deadline_of(request.metadata()), namespace_of(&request));
        let v1::ReleaseClaimRequest { key, token } = request.into_inner();
        let released = self.cluster.release_claim(namespace, key_of(&key)?, token, deadline);
        let released = released.await.map_err(|error| status_of(&error))?;
        Ok(Response::new(v1::ReleaseClaimResponse { released }))
    }

    async fn watch_claim(
        &self,
        request: Request<v1::WatchClaimRequest>,
    ) -> Result<Response<v1::WatchClaimResponse>, Status> {
        let (deadline, namespace) = (deadline_of(request.metadata()), namespace_of(&request));
        let v1::WatchClaimRequest { key, wait_ms } = request.into_inner();
        let key = key_of(&key)?;
        let wait = Some(Duration::from_millis(wait_ms)).filter(|wait| !wait.is_zero());
        let until = wait.and_then(|wait| Instant::now().checked_add(wait)).unwrap_or(deadline).min(deadline);
        let is_held_here = || self.store.contains(&BlockId { namespace, key }).any();
        let end = self.cluster.watch_claim(namespace, key, until, is_held_here).await;
        let result = match end.map_err(|error| status_of(&error))? {
            WatchResult::Present => Watched::Present(v1::BlockPresent {}),
            WatchResult::Free => Watched::Free(v1::ClaimEnded {}),
            WatchResult::Held { claimant, expires_at_ms } => {
                Watched::Held(v1::ClaimHeld { claimant, expires_at_ms })
            }
        };
        Ok(Response::new(v1::WatchClaimResponse { result: Some(result) }))
    }
}

fn granted(grant: ClaimGrant) -> v1::ClaimGranted {
    v1::ClaimGranted { token: grant.token, expires_at_ms: grant.expires_at_ms }
}
