//! The Pool service: parses the calls of other nodes.

use std::sync::Arc;

use hearth_proto::{BlockId, NamespaceId, NodeId, v1};
use hearth_service_common::grpc::request::{deadline_of, key_of};
use hearth_service_common::run_blocking;
use tonic::{Request, Response, Status};

use super::incoming::OfferedBlock;
use super::{CALL_BLOCKS_MAX, Pool};

/// Length to which the lists of a report are cut. A cluster has no more namespaces.
const REPORT_ENTRIES_MAX: usize = 1_024;

/// The gRPC service of a node's pool.
pub(crate) struct PoolService(pub(crate) Arc<Pool>);

impl PoolService {
    /// Returns the calling node, if it is a member of this cluster and its call is not too large.
    fn caller(&self, cluster_id: &[u8], node_id: u64, blocks: usize) -> Result<v1::Node, Status> {
        if blocks > CALL_BLOCKS_MAX {
            return Err(Status::invalid_argument(format!(
                "the call has {blocks} blocks; send at most {CALL_BLOCKS_MAX}"
            )));
        }
        let is_member = |node: &v1::Node| {
            node.state() != v1::NodeState::Removed && *cluster_id == self.0.cluster.cluster_id().0
        };
        let node = self.0.cluster.node(NodeId(node_id)).filter(is_member);
        node.ok_or_else(|| {
            Status::failed_precondition(format!("node {node_id} is no member of this node's cluster"))
        })
    }
}

#[tonic::async_trait]
impl v1::pool_server::Pool for PoolService {
    async fn report_space(
        &self,
        request: Request<v1::ReportSpaceRequest>,
    ) -> Result<Response<v1::ReportSpaceResponse>, Status> {
        let mut report = request.into_inner();
        let space = report.space.get_or_insert_default();
        let node = self.caller(&report.cluster_id, space.node_id, 0)?;
        // Other nodes send blocks to these addresses, so they come from the replicated state and not from the caller.
        (space.zone, space.control_address, space.data_address) =
            (node.zone, node.control_address, node.data_address);
        report.namespaces.truncate(REPORT_ENTRIES_MAX);
        report.unreachable_node_ids.truncate(REPORT_ENTRIES_MAX);
        let pool = Arc::clone(&self.0);
        Ok(Response::new(run_blocking(move || pool.coordinate(report)).await))
    }

    async fn offer_blocks(
        &self,
        request: Request<v1::OfferBlocksRequest>,
    ) -> Result<Response<v1::OfferBlocksResponse>, Status> {
        let offer = request.into_inner();
        self.caller(&offer.cluster_id, offer.node_id, offer.blocks.len())?;
        let parse = |block: v1::OfferedBlock| {
            let id = block_id(&block.id.unwrap_or_default())?;
            Ok(OfferedBlock { id, bytes: block.payload_len.into(), rank: block.rank.unwrap_or_default() })
        };
        let (pool, blocks) =
            (Arc::clone(&self.0), offer.blocks.into_iter().map(parse).collect::<Result<_, Status>>()?);
        let answer = run_blocking(move || {
            let space = pool.node_space();
            let accepted = if space.capacity_bytes > 0 {
                pool.accept_offer(NodeId(offer.node_id), blocks)
            } else {
                Vec::new()
            };
            v1::OfferBlocksResponse { accepted, space: Some(space) }
        });
        Ok(Response::new(answer.await))
    }

    async fn finish_move(
        &self,
        request: Request<v1::FinishMoveRequest>,
    ) -> Result<Response<v1::FinishMoveResponse>, Status> {
        let finish = request.into_inner();
        self.caller(&finish.cluster_id, finish.node_id, finish.withdrawn.len())?;
        let withdrawn = finish.withdrawn.iter().map(block_id).collect::<Result<_, _>>()?;
        self.0.finish_move(NodeId(finish.node_id), withdrawn).await;
        let pool = Arc::clone(&self.0);
        Ok(Response::new(v1::FinishMoveResponse {
            space: Some(run_blocking(move || pool.node_space()).await),
        }))
    }

    async fn copy_popular_blocks(
        &self,
        request: Request<v1::CopyPopularBlocksRequest>,
    ) -> Result<Response<v1::CopyPopularBlocksResponse>, Status> {
        let (deadline, request) = (deadline_of(request.metadata()), request.into_inner());
        let target = self.caller(&request.cluster_id, request.node_id, request.blocks.len())?;
        let ids = request.blocks.iter().map(block_id).collect::<Result<_, _>>()?;
        let (pool, bytes_max) = (Arc::clone(&self.0), request.bytes_max);
        // The threads of gRPC also serve Raft, and must not transfer blocks. The task ends by the deadline.
        let sent = self
            .0
            .data_threads
            .spawn(async move { pool.send_copies(&target, ids, bytes_max, deadline).await });
        sent.await.map_err(|_| Status::unavailable("the node is stopping"))?;
        Ok(Response::new(v1::CopyPopularBlocksResponse {}))
    }
}

fn block_id(id: &v1::BlockIdentity) -> Result<BlockId, Status> {
    Ok(BlockId { namespace: NamespaceId(id.namespace_id), key: key_of(&id.key)? })
}
