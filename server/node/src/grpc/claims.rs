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
    /// Returns the index of the first block in `keys` that no node has; `None` if all are stored. Fails if a block looks
    /// missing and the directory has not responded.
    ///
    /// The blocks at `present_indexes` count as stored, because an earlier claim has found them although this node's
    /// lookups do not show them yet.
    async fn first_missing(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        present_indexes: &FxHashSet<usize>,
        deadline: Instant,
    ) -> Result<Option<usize>, CommandError> {
        let answer = self.cluster.lookup_fresh(namespace, keys, &Freshness::Any, deadline).await?;
        for (index, &key) in keys.iter().enumerate() {
            let is_stored = present_indexes.contains(&index)
                || !answer.replicas[index].is_empty()
                || self.store.contains(&BlockId { namespace, key }).any();
            if is_stored {
                continue;
            }
            // Without a directory response, every block on another node looks missing. Claiming them one after the other
            // would turn a refused read into several writes.
            let has_directory_answered = !answer.applied.is_empty();
            if !has_directory_answered {
                let detail = "the lookup before the claim got no response".into();
                return Err(ReadError::NoDirectory { detail }.into());
            }
            return Ok(Some(index));
        }
        Ok(None)
    }
}

impl Claims for ClaimService {
    /// Claims the first block in a chain that no node has. The response has the number of stored blocks before that block,
    /// and either the grant or the client that holds the claim. If all blocks are stored, nothing is claimed.
    async fn claim_block(
        &self,
        request: Request<v1::ClaimBlockRequest>,
    ) -> Result<Response<v1::ClaimBlockResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let namespace = namespace_of(&request);
        let request = request.into_inner();
        let keys = keys_of(&request.keys, 1)?;
        if !(1..=CLAIMANT_BYTES_MAX).contains(&request.claimant.len()) {
            return Err(malformed(format!("a claimant needs a name of 1 to {CLAIMANT_BYTES_MAX} bytes")));
        }

        // This node's state may be behind, so a claim can find its block present. The next round then tries a later block.
        let mut present_indexes = FxHashSet::default();
        for _ in 0..CLAIM_ROUNDS_MAX {
            let missing = self.first_missing(namespace, &keys, &present_indexes, deadline).await;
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
                    present_indexes.insert(index);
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
        let deadline = deadline_of(request.metadata());
        let namespace = namespace_of(&request);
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
        let deadline = deadline_of(request.metadata());
        let namespace = namespace_of(&request);
        let v1::ReleaseClaimRequest { key, token } = request.into_inner();
        let released = self.cluster.release_claim(namespace, key_of(&key)?, token, deadline);
        let released = released.await.map_err(|error| status_of(&error))?;
        Ok(Response::new(v1::ReleaseClaimResponse { released }))
    }

    /// Waits until a block is stored or its claim has ended. If the wait times out first, the response names the client that
    /// still holds the claim.
    async fn watch_claim(
        &self,
        request: Request<v1::WatchClaimRequest>,
    ) -> Result<Response<v1::WatchClaimResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let namespace = namespace_of(&request);
        let v1::WatchClaimRequest { key, wait_ms } = request.into_inner();
        let key = key_of(&key)?;

        let until = end_of_watch(wait_ms, deadline);
        let is_held_here = || self.store.contains(&BlockId { namespace, key }).any();
        let watched = self.cluster.watch_claim(namespace, key, until, is_held_here).await;
        let result = match watched.map_err(|error| status_of(&error))? {
            WatchResult::Present => Watched::Present(v1::BlockPresent {}),
            WatchResult::Free => Watched::Free(v1::ClaimEnded {}),
            WatchResult::Held { claimant, expires_at_ms } => {
                Watched::Held(v1::ClaimHeld { claimant, expires_at_ms })
            }
        };
        Ok(Response::new(v1::WatchClaimResponse { result: Some(result) }))
    }
}

/// Returns when a watch ends: after `wait_ms`, but no later than the call's deadline. Zero waits until the deadline.
fn end_of_watch(wait_ms: u64, deadline: Instant) -> Instant {
    if wait_ms == 0 {
        return deadline;
    }
    match Instant::now().checked_add(Duration::from_millis(wait_ms)) {
        Some(requested_end) => requested_end.min(deadline),
        None => deadline,
    }
}

fn granted(grant: ClaimGrant) -> v1::ClaimGranted {
    v1::ClaimGranted { token: grant.token, expires_at_ms: grant.expires_at_ms }
}
