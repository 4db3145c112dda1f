//! Calls that create, renew and remove pins.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearth_proto::v1;
use hearth_proto::v1::retention_client::RetentionClient;

use super::{CallError, ClusterCaller, RetryPolicy, millis};
use crate::chain::Chain;

/// A pin that the cluster has created or renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PinGrant {
    /// Replicated time at which the pin expires, in milliseconds since the Unix epoch.
    pub expires_at_ms: u64,
    /// Bytes that all pins of the namespace hold.
    pub pinned_bytes: u64,
    /// Limit of `pinned_bytes`.
    pub pin_quota_bytes: u64,
    /// Number of requested blocks that no node stores. They are pinned as soon as they are stored.
    pub absent_blocks: u32,
}

/// The pins of the client's namespace.
pub(crate) struct Pins {
    cluster: Arc<ClusterCaller>,
}

impl Pins {
    pub(crate) fn new(cluster: &Arc<ClusterCaller>) -> Self {
        Self { cluster: Arc::clone(cluster) }
    }

    pub(crate) async fn pin(
        &self,
        pin_id: [u8; 16],
        chain: &Chain,
        ttl: Duration,
        timeout: Option<Duration>,
    ) -> Result<PinGrant, CallError> {
        let keys = chain.wire_keys();
        self.pin_keys(pin_id, keys, ttl, timeout).await
    }

    pub(crate) async fn renew_pin(
        &self,
        pin_id: [u8; 16],
        ttl: Duration,
        timeout: Option<Duration>,
    ) -> Result<PinGrant, CallError> {
        self.pin_keys(pin_id, Vec::new(), ttl, timeout).await
    }

    /// Pins the blocks with these keys. Without keys, renews the pin and keeps its blocks.
    async fn pin_keys(
        &self,
        pin_id: [u8; 16],
        keys: Vec<Bytes>,
        ttl: Duration,
        timeout: Option<Duration>,
    ) -> Result<PinGrant, CallError> {
        let request = v1::PinBlocksRequest { pin_id: pin_id.to_vec().into(), keys, ttl_ms: millis(ttl) };
        let call = async |channel, request| RetentionClient::new(channel).pin_blocks(request).await;
        let answer = self.cluster.call_any(request, timeout, RetryPolicy::FewNodes, call).await?;
        let v1::PinBlocksResponse { expires_at_ms, pinned_bytes, pin_quota_bytes, absent_blocks } = answer;
        Ok(PinGrant { expires_at_ms, pinned_bytes, pin_quota_bytes, absent_blocks })
    }

    pub(crate) async fn unpin(&self, pin_id: [u8; 16], timeout: Option<Duration>) -> Result<bool, CallError> {
        let request = v1::UnpinBlocksRequest { pin_id: pin_id.to_vec().into() };
        let call = async |channel, request| RetentionClient::new(channel).unpin_blocks(request).await;
        let answer = self.cluster.call_any(request, timeout, RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }
}
