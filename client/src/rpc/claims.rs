//! Single-flight prefill: when several workers miss a block, one computes it and the others load it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearth_proto::limits::{CLAIM_ROUNDS_MAX, GRPC_MESSAGE_BYTES_MAX};
use hearth_proto::v1::claims_client::ClaimsClient;
use hearth_proto::{BlockKey, v1};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use v1::claim_block_response::Result as Claimed;
use v1::renew_claim_response::Result as Renewed;
use v1::watch_claim_response::Result as Watched;

use super::{CallError, ClusterCaller, RetryPolicy, millis, time_until};
use crate::chain::Chain;
use crate::config::ClientConfig;

/// The exclusive right to compute a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClaimGrant {
    /// The block.
    pub key: BlockKey,
    /// Identifies the grant in later calls.
    pub token: u64,
    /// Replicated time at which the claim expires, in milliseconds since the Unix epoch.
    pub expires_at_ms: u64,
}

/// The claim status of a chain's first missing block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClaimStatus {
    /// The whole chain is stored: load it.
    Present,
    /// The caller holds the claim: compute the block.
    Granted(ClaimGrant),
    /// Another worker holds the claim.
    Held {
        /// The block.
        key: BlockKey,
        /// The holder of the claim.
        claimant: Bytes,
        /// Replicated time at which the claim expires, in milliseconds since the Unix epoch.
        expires_at_ms: u64,
    },
}

/// The result of a claim request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimResult {
    /// Number of leading blocks in the chain that are stored.
    pub present_blocks: usize,
    /// The claim status of the block after those.
    pub status: ClaimStatus,
}

/// Why a wait for a block ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchResult {
    /// The block is stored: look it up.
    Present,
    /// The block is neither stored nor claimed: claim it.
    Free,
    /// The block was still claimed at the timeout.
    Held,
}

/// What a worker should do with a chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PrefillDecision {
    /// Load the whole chain.
    Load,
    /// Load the stored prefix and compute the rest. No other worker computes it while the claim is valid.
    Compute {
        /// Number of leading blocks in the chain that are stored.
        present_blocks: usize,
        /// The claim on the block after those.
        grant: ClaimGrant,
    },
    /// Another worker still computed the block at the timeout. Wait again if it makes progress, or compute.
    StillClaimed {
        /// Number of leading blocks in the chain that are stored.
        present_blocks: usize,
    },
    /// Compute the blocks that a lookup does not find: the cluster could not coordinate the workers in time
    /// (INV-HARMLESS).
    ComputeUnclaimed,
}

/// Claims on missing blocks, from [`Client::claims`](crate::Client::claims).
///
/// When several workers miss a block, the one with the claim computes it, and the others load it.
pub struct Claims {
    config: Arc<ClientConfig>,
    cluster: Arc<ClusterCaller>,
}

impl Claims {
    pub(crate) fn new(config: &Arc<ClientConfig>, cluster: &Arc<ClusterCaller>) -> Self {
        Self { config: Arc::clone(config), cluster: Arc::clone(cluster) }
    }

    /// Requests the exclusive right to compute the first block in a chain that no node stores. The result states whether the
    /// caller has received this claim, another worker holds it, or the whole chain is stored.
    ///
    /// `claimant` has 1 to 128 bytes and is unique among workers; the same claimant gets the same claim again. The claim
    /// expires after `ttl` unless it is renewed, and is released when the block is put.
    ///
    /// # Errors
    /// [`CallError`]: compute the block without a claim.
    pub async fn claim(
        &self,
        chain: &Chain,
        claimant: &[u8],
        ttl: Duration,
        timeout: Option<Duration>,
    ) -> Result<ClaimResult, CallError> {
        let request = v1::ClaimBlockRequest {
            keys: chain.wire_keys(),
            claimant: Bytes::copy_from_slice(claimant),
            ttl_ms: millis(ttl),
        };
        let answer = self.cluster.call_any(request, timeout, RetryPolicy::FewNodes, request_claim).await?;

        // `request_claim` has checked that the response has a claim only if a block in the chain is missing.
        let present_blocks = (answer.present_blocks as usize).min(chain.len());
        let status = match answer.result {
            Some(Claimed::Granted(granted)) => {
                ClaimStatus::Granted(to_claim_grant(chain.keys()[present_blocks], &granted))
            }
            Some(Claimed::Held(held)) => ClaimStatus::Held {
                key: chain.keys()[present_blocks],
                claimant: held.claimant,
                expires_at_ms: held.expires_at_ms,
            },
            None => ClaimStatus::Present,
        };
        Ok(ClaimResult { present_blocks, status })
    }

    /// Extends a claim, and returns the grant with its new expiry. Returns `None` if the claim has already ended.
    ///
    /// # Errors
    /// [`CallError`]: continue the computation, because the result can be put without a claim.
    pub async fn renew(
        &self,
        grant: &ClaimGrant,
        ttl: Duration,
        timeout: Option<Duration>,
    ) -> Result<Option<ClaimGrant>, CallError> {
        let ClaimGrant { key, token, .. } = *grant;
        let request = v1::RenewClaimRequest { key: key.0.to_vec().into(), token, ttl_ms: millis(ttl) };
        let call = async |channel, request| ClaimsClient::new(channel).renew_claim(request).await;
        let answer = self.cluster.call_any(request, timeout, RetryPolicy::FewNodes, call).await?;
        match answer.result {
            Some(Renewed::Granted(granted)) => Ok(Some(to_claim_grant(key, &granted))),
            Some(Renewed::Ended(_)) | None => Ok(None),
        }
    }

    /// Releases a claim, for example after a failed computation. Returns false if the claim had ended.
    ///
    /// # Errors
    /// [`CallError`]: the claim expires by itself.
    pub async fn release(&self, grant: &ClaimGrant, timeout: Option<Duration>) -> Result<bool, CallError> {
        let request = v1::ReleaseClaimRequest { key: grant.key.0.to_vec().into(), token: grant.token };
        let call = async |channel, request| ClaimsClient::new(channel).release_claim(request).await;
        let answer = self.cluster.call_any(request, timeout, RetryPolicy::FewNodes, call).await?;
        Ok(answer.released)
    }

    /// Waits until a claimed block is stored, its claim has ended, or `timeout` has almost passed. The result states
    /// which of these has happened.
    ///
    /// # Errors
    /// [`CallError`]: compute the block instead.
    pub async fn watch_block(
        &self,
        key: BlockKey,
        timeout: Option<Duration>,
    ) -> Result<WatchResult, CallError> {
        // The node responds when a tenth of the time is left. On a busy host, a last-moment response would arrive late, and a
        // healthy node would count as failed. A zero wait would last until the deadline.
        let time_left = time_until(self.config.deadline_after(timeout));
        let wait_ms = millis(time_left - time_left / 10).max(1);
        let request = v1::WatchClaimRequest { key: key.0.to_vec().into(), wait_ms };
        let call = async |channel, request| ClaimsClient::new(channel).watch_claim(request).await;
        let answer = self.cluster.call_any(request, timeout, RetryPolicy::LongPoll, call).await?;
        match answer.result {
            Some(Watched::Present(_)) => Ok(WatchResult::Present),
            Some(Watched::Free(_)) => Ok(WatchResult::Free),
            Some(Watched::Held(_)) | None => Ok(WatchResult::Held),
        }
    }

    /// Decides what the caller should do with a chain: claims its first missing block, or waits for the
    /// worker that computes it.
    ///
    /// Returns within `timeout` and never fails: if the cluster cannot decide in time, the result is
    /// [`PrefillDecision::ComputeUnclaimed`].
    pub async fn single_flight(
        &self,
        chain: &Chain,
        claimant: &[u8],
        ttl: Duration,
        timeout: Option<Duration>,
    ) -> PrefillDecision {
        let deadline = self.config.deadline_after(timeout);
        // Each round tries to claim the first missing block, and waits while another worker holds that claim.
        // Another worker may store the blocks one by one, and each of them takes a round.
        let rounds_max = chain.len() + CLAIM_ROUNDS_MAX;
        for _ in 0..rounds_max {
            let time_left = time_until(deadline);
            if time_left.is_zero() {
                break;
            }

            let claim = match self.claim(chain, claimant, ttl, Some(time_left)).await {
                Ok(claim) => claim,
                Err(error) => {
                    tracing::debug!(%error, "computing without a claim");
                    return PrefillDecision::ComputeUnclaimed;
                }
            };
            let present_blocks = claim.present_blocks;
            let held_key = match claim.status {
                ClaimStatus::Present => return PrefillDecision::Load,
                ClaimStatus::Granted(grant) => return PrefillDecision::Compute { present_blocks, grant },
                ClaimStatus::Held { key, .. } => key,
            };

            match self.watch_block(held_key, Some(time_until(deadline))).await {
                // The next round claims the block that is then the first missing one.
                Ok(WatchResult::Present | WatchResult::Free) => {}
                Ok(WatchResult::Held) => return PrefillDecision::StillClaimed { present_blocks },
                Err(error) => {
                    tracing::debug!(%error, "computing without waiting");
                    return PrefillDecision::ComputeUnclaimed;
                }
            }
        }
        PrefillDecision::ComputeUnclaimed
    }
}

fn to_claim_grant(key: BlockKey, granted: &v1::ClaimGranted) -> ClaimGrant {
    ClaimGrant { key, token: granted.token, expires_at_ms: granted.expires_at_ms }
}

/// Requests a claim from one node. Fails if the response contradicts itself: it must name a claim if a block of the chain
/// is missing, and only then. The caller relies on this when it indexes the chain.
async fn request_claim(
    channel: Channel,
    request: Request<v1::ClaimBlockRequest>,
) -> Result<Response<v1::ClaimBlockResponse>, Status> {
    let block_count = request.get_ref().keys.len();
    let mut service = ClaimsClient::new(channel).max_encoding_message_size(GRPC_MESSAGE_BYTES_MAX);
    let response = service.claim_block(request).await?;

    let answer = response.get_ref();
    let has_missing_block = (answer.present_blocks as usize) < block_count;
    let has_claim = answer.result.is_some();
    if has_claim != has_missing_block {
        return Err(Status::internal("its response does not match the chain"));
    }
    Ok(response)
}
