//! The Retention service: block pins and prefetch.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_cluster::Cluster;
use hearth_pool::{FetchRequest, PrefetchTarget};
use hearth_pool_service::Pool;
use hearth_proto::limits::{BLOCK_BYTES_MAX, FETCH_BLOCKS_MAX};
use hearth_proto::v1::retention_server::Retention as RetentionRpc;
use hearth_proto::{BlockId, NodeId, v1};
use hearth_service_common::grpc::request::{
    deadline_of, keys_of, namespace_of, pin_id_of, refresh_deadline_of, urgency_of,
};
use hearth_service_common::grpc::status::{malformed, status_of};
use hearth_store::{LocalTier, Store};
use tonic::{Request, Response, Status};

use super::directory::trace_of;

/// Commits pins by Raft. The store of each node receives them when the node
/// applies the log entry.
#[derive(Clone)]
pub(crate) struct RetentionService {
    pub(crate) cluster: Cluster,
    pub(crate) store: Store,
    pub(crate) pool: Arc<Pool>,
}

impl RetentionRpc for RetentionService {
    /// Protects blocks from eviction for `ttl_ms`, or renews an existing pin.
    async fn pin_blocks(
        &self,
        request: Request<v1::PinBlocksRequest>,
    ) -> Result<Response<v1::PinBlocksResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let namespace = namespace_of(&request);
        let v1::PinBlocksRequest { pin_id, keys, ttl_ms } = request.into_inner();
        let pin_id = pin_id_of(&pin_id)?;
        // The minimum number of keys is 0, because a request without keys renews the pin with its present blocks.
        let keys = keys_of(&keys, 0)?;

        // The store of this node knows its new blocks before the directory does.
        let local_payload_len = |id: &_| self.store.payload_len(id);
        let pinned = self.cluster.pin(namespace, pin_id, &keys, ttl_ms, local_payload_len, deadline).await;
        let pinned = pinned.map_err(|error| status_of(&error))?;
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
        let deadline = deadline_of(request.metadata());
        let namespace = namespace_of(&request);
        let pin_id = pin_id_of(&request.get_ref().pin_id)?;
        let unpinned = self.cluster.unpin(namespace, pin_id, deadline).await;
        let changed = unpinned.map_err(|error| status_of(&error))?;
        Ok(Response::new(v1::UnpinBlocksResponse { changed }))
    }

    async fn list_pins(
        &self,
        request: Request<v1::ListPinsRequest>,
    ) -> Result<Response<v1::ListPinsResponse>, Status> {
        self.cluster.refresh_control(refresh_deadline_of(request.metadata())).await;
        Ok(Response::new(self.cluster.pins(namespace_of(&request))))
    }

    /// Brings blocks into the requested tier of the requested node, and returns the outcome for each block.
    async fn prefetch_blocks(
        &self,
        request: Request<v1::PrefetchBlocksRequest>,
    ) -> Result<Response<v1::PrefetchBlocksResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let trace = trace_of(request.metadata());
        let namespace = namespace_of(&request);
        let request = request.into_inner();
        let keys = keys_of(&request.keys, 1)?;
        let tier = match request.tier() {
            v1::Tier::Host => LocalTier::Host,
            v1::Tier::Nvme => LocalTier::Nvme,
            v1::Tier::Unspecified | v1::Tier::Gpu | v1::Tier::Remote => {
                return Err(malformed("blocks can be prefetched to the tiers host and nvme"));
            }
        };
        let Some(node) = self.cluster.node(NodeId(request.node_id)) else {
            return Err(malformed(format!("there is no node {}", request.node_id)));
        };

        let blocks = keys.into_iter().map(|key| BlockId { namespace, key }).collect();
        let target = PrefetchTarget { node, tier };
        let outcomes = self.pool.prefetcher.prefetch(blocks, &target, trace, deadline.into()).await;
        let outcomes = outcomes.into_iter().map(Into::into).collect();
        Ok(Response::new(v1::PrefetchBlocksResponse { outcomes }))
    }

    /// Copies blocks from another node into local memory, and returns each block's state.
    async fn fetch_blocks(
        &self,
        request: Request<v1::FetchBlocksRequest>,
    ) -> Result<Response<v1::FetchBlocksResponse>, Status> {
        let now = Instant::now();
        let wait_end = now + deadline_of(request.metadata()).saturating_duration_since(now) / 2;
        let namespace = namespace_of(&request);
        let request = request.into_inner();
        let keys = keys_of(&request.keys, 1)?;
        if keys.len() > FETCH_BLOCKS_MAX {
            return Err(malformed(format!(
                "a fetch can name at most {FETCH_BLOCKS_MAX} blocks; split the chain"
            )));
        }
        if request.block_bytes as usize > BLOCK_BYTES_MAX {
            return Err(malformed(format!("a block has at most {BLOCK_BYTES_MAX} bytes")));
        }
        let source = NodeId(request.source_node_id);
        if self.cluster.node(source).is_none() {
            return Err(malformed(format!("there is no node {}", source.0)));
        }

        let fetch = FetchRequest {
            source,
            ids: keys.into_iter().map(|key| BlockId { namespace, key }).collect(),
            block_bytes: request.block_bytes,
            stall: Duration::from_millis(request.stall_ms.into()),
            urgency: urgency_of(request.urgency)?,
        };
        let outcomes = self.pool.fetches.fetch(&fetch, wait_end.into()).await;
        Ok(Response::new(v1::FetchBlocksResponse {
            outcomes: outcomes.into_iter().map(Into::into).collect(),
        }))
    }
}
