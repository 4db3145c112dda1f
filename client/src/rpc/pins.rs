//! Calls that create, renew, remove and list pins.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearth_proto::limits::GRPC_MESSAGE_BYTES_MAX;
use hearth_proto::v1;
use hearth_proto::v1::retention_client::RetentionClient;

use super::{CallError, ClientState, RetryPolicy, millis};
use crate::chain::Chain;

impl ClientState {
    pub(crate) async fn pin(
        self: &Arc<Self>,
        pin_id: [u8; 16],
        chain: &Chain,
        ttl: Duration,
        timeout: Option<Duration>,
    ) -> Result<v1::PinBlocksResponse, CallError> {
        let keys = chain.wire_keys();
        self.pin_keys(pin_id, keys, ttl, timeout).await
    }

    pub(crate) async fn renew_pin(
        self: &Arc<Self>,
        pin_id: [u8; 16],
        ttl: Duration,
        timeout: Option<Duration>,
    ) -> Result<v1::PinBlocksResponse, CallError> {
        self.pin_keys(pin_id, Vec::new(), ttl, timeout).await
    }

    /// Pins the blocks with these keys. Without keys, renews the pin and keeps its blocks.
    async fn pin_keys(
        self: &Arc<Self>,
        pin_id: [u8; 16],
        keys: Vec<Bytes>,
        ttl: Duration,
        timeout: Option<Duration>,
    ) -> Result<v1::PinBlocksResponse, CallError> {
        let request = v1::PinBlocksRequest { pin_id: pin_id.to_vec().into(), keys, ttl_ms: millis(ttl) };
        let call = async |channel, request| RetentionClient::new(channel).pin_blocks(request).await;
        self.call_any(request, self.deadline(timeout), RetryPolicy::FewNodes, call).await
    }

    pub(crate) async fn unpin(
        self: &Arc<Self>,
        pin_id: [u8; 16],
        timeout: Option<Duration>,
    ) -> Result<bool, CallError> {
        let request = v1::UnpinBlocksRequest { pin_id: pin_id.to_vec().into() };
        let call = async |channel, request| RetentionClient::new(channel).unpin_blocks(request).await;
        let answer = self.call_any(request, self.deadline(timeout), RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }

    pub(crate) async fn pins(
        self: &Arc<Self>,
        timeout: Option<Duration>,
    ) -> Result<v1::ListPinsResponse, CallError> {
        let call = async |channel, request| {
            let mut service = RetentionClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
            service.list_pins(request).await
        };
        self.call_any(v1::ListPinsRequest {}, self.deadline(timeout), RetryPolicy::FewNodes, call).await
    }
}
