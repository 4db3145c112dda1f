//! The methods of [`Cluster`] for pins, which protect blocks from eviction.

use std::sync::Arc;
use std::time::Instant;

use hearth_proto::v1::command::Body;
use hearth_proto::{BlockId, BlockKey, NamespaceId, v1};

use crate::blocks::{PinResult, PinTarget};
use crate::cluster::Cluster;
use crate::error::CommandError;

impl Cluster {
    /// Protects blocks from eviction on every node that has them, or renews a pin. Without `keys` the pin keeps its blocks.
    /// `local_len` returns a block's payload length in the local store, in bytes.
    ///
    /// # Errors
    /// [`CommandError`]. The call may be repeated (INV-IDEMPOTENT).
    ///
    /// # Cancel safety
    /// The pin may still be committed after the future was dropped. It then expires.
    pub async fn pin(
        &self,
        namespace: NamespaceId,
        pin_id: [u8; 16],
        keys: &[BlockKey],
        ttl_ms: u64,
        local_len: impl Fn(&BlockId) -> Option<u32>,
        deadline: Instant,
    ) -> Result<PinResult, CommandError> {
        self.0.tenancy.pin(namespace, pin_id, keys, ttl_ms, local_len, deadline).await
    }

    /// Removes a pin. Returns false if the pin does not exist or has expired.
    ///
    /// # Errors
    /// [`CommandError`]. The call may be repeated.
    pub async fn unpin(
        &self,
        namespace: NamespaceId,
        pin_id: [u8; 16],
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        let unpin = v1::UnpinBlocks { pin_id: pin_id.to_vec().into(), namespace_id: namespace.0 };
        self.0.node.proposer.change_control(Body::UnpinBlocks(unpin), deadline).await
    }

    /// A namespace's pins, according to the local control state.
    pub fn pins(&self, namespace: NamespaceId) -> v1::ListPinsResponse {
        self.0.tenancy.pins(namespace)
    }

    /// Sends all blocks' pins to `target`, then every change. Never returns.
    ///
    /// Each pin is sent with its remaining duration, so that `target` expires it on time without further messages.
    ///
    /// # Cancel safety
    /// Dropping the future stops the work. Changes that were being sent may be lost until the node restarts.
    pub async fn sync_pins(&self, target: Arc<dyn PinTarget>) {
        self.0.pin_sync.run(&target).await;
    }

    /// Reports blocks that the local store has just received. The pins on these blocks are sent to the [`Self::sync_pins`]
    /// target in the background, because a store ignores pins on blocks that it does not have.
    pub fn blocks_stored(&self, blocks: &[BlockId]) {
        self.0.pin_sync.blocks_stored(blocks);
    }
}
