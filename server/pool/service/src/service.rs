//! The Pool service: parses the calls from other nodes.

use std::sync::Arc;

use hearth_pool::CALL_BLOCKS_MAX;
use hearth_proto::{BlockId, NamespaceId, NodeId, v1};
use hearth_service_common::grpc::request::{deadline_of, key_of, urgency_of};
use hearth_service_common::run_blocking;
use tokio::runtime::Handle;
use tonic::{Request, Response, Status};

use super::Pool;

/// Length to which the lists of a report are cut. A cluster has no more namespaces.
const REPORT_ENTRIES_MAX: usize = 1_024;

/// The gRPC service of a node's pool.
pub struct PoolService {
    /// The pool of the local node.
    pub pool: Arc<Pool>,
    /// The threads that transfer blocks.
    pub data_threads: Handle,
}

impl PoolService {
    /// Checks that a call comes from a member of this cluster and names at most [`CALL_BLOCKS_MAX`] blocks, and returns
    /// the calling node. `blocks` is the number of blocks in the call.
    fn check_caller(&self, cluster_id: &[u8], node_id: u64, blocks: usize) -> Result<v1::Node, Status> {
        if blocks > CALL_BLOCKS_MAX {
            return Err(Status::invalid_argument(format!(
                "the call has {blocks} blocks; send at most {CALL_BLOCKS_MAX}"
            )));
        }
        let cluster = self.pool.host().cluster();
        let is_own_cluster = *cluster_id == cluster.cluster_id().0;
        match cluster.node(NodeId(node_id)) {
            Some(node) if is_own_cluster && node.state() != v1::NodeState::Removed => Ok(node),
            _ => Err(Status::failed_precondition(format!(
                "node {node_id} is not a member of this node's cluster"
            ))),
        }
    }
}

impl v1::pool_server::Pool for PoolService {
    /// Passes another node's space report to the pool's coordinator, and returns the coordinator's response. The caller's
    /// zone is taken from the control state and long lists are truncated, because the report is not trusted.
    async fn report_space(
        &self,
        request: Request<v1::ReportSpaceRequest>,
    ) -> Result<Response<v1::ReportSpaceResponse>, Status> {
        let mut report = request.into_inner();
        let space = report.space.get_or_insert_default();
        let caller = self.check_caller(&report.cluster_id, space.node_id, 0)?;
        space.zone = caller.zone;
        report.namespaces.truncate(REPORT_ENTRIES_MAX);
        report.stored.truncate(REPORT_ENTRIES_MAX);
        report.unreachable_node_ids.truncate(REPORT_ENTRIES_MAX);

        let pool = Arc::clone(&self.pool);
        let answer = run_blocking(move || pool.reports.coordinate(report)).await;
        Ok(Response::new(answer))
    }

    async fn update_ranks(
        &self,
        request: Request<v1::UpdateRanksRequest>,
    ) -> Result<Response<v1::UpdateRanksResponse>, Status> {
        let request = request.into_inner();
        self.check_caller(&request.cluster_id, request.node_id, request.updates.len())?;
        let Ok(source) = v1::RankSource::try_from(request.source) else {
            return Err(Status::invalid_argument(
                "this node does not know the source of the ranks; upgrade it",
            ));
        };
        let mut updates = Vec::new();
        for update in request.updates {
            let id = block_id(&update.id.unwrap_or_default())?;
            updates.push((id, update.rank.unwrap_or_default()));
        }

        if source == v1::RankSource::Lookup && self.pool.is_cold() {
            self.pool.prefetcher.promote(NodeId(request.node_id), updates.iter().map(|(id, _)| *id));
        }

        let pool = Arc::clone(&self.pool);
        let absent = run_blocking(move || pool.ranks.update_ranks(source, &updates)).await;
        Ok(Response::new(v1::UpdateRanksResponse { absent }))
    }

    async fn withdraw_copies(
        &self,
        request: Request<v1::WithdrawCopiesRequest>,
    ) -> Result<Response<v1::WithdrawCopiesResponse>, Status> {
        let request = request.into_inner();
        self.check_caller(&request.cluster_id, request.node_id, request.blocks.len())?;
        if request.target_id != self.pool.host().cluster().node_id().0 {
            return Err(Status::failed_precondition(format!("this is not node {}", request.target_id)));
        }
        let ids: Vec<BlockId> = request.blocks.iter().map(block_id).collect::<Result<_, _>>()?;
        self.pool.incoming.remove_withdrawn(&ids).await;
        Ok(Response::new(v1::WithdrawCopiesResponse {}))
    }

    /// Sends copies of the requested blocks to the calling node, and responds when they are sent or the deadline has passed.
    async fn copy_popular_blocks(
        &self,
        request: Request<v1::CopyPopularBlocksRequest>,
    ) -> Result<Response<v1::CopyPopularBlocksResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let request = request.into_inner();
        let urgency = urgency_of(request.urgency)?;
        self.check_caller(&request.cluster_id, request.node_id, request.blocks.len())?;
        let ids = request.blocks.iter().map(block_id).collect::<Result<_, _>>()?;
        let pool = Arc::clone(&self.pool);
        // The gRPC threads also serve Raft, and must not transfer blocks. The task finishes by the deadline.
        let task = self.data_threads.spawn(async move {
            let copies = hearth_pool::CopyRequest {
                ids,
                bytes_max: request.bytes_max,
                is_awaited: request.is_awaited,
                urgency,
            };
            let sending = pool.popular.send_copies(NodeId(request.node_id), copies);
            tokio::time::timeout_at(deadline.into(), sending).await.ok();
        });
        task.await.map_err(|_| Status::unavailable("the node is stopping"))?;
        Ok(Response::new(v1::CopyPopularBlocksResponse {}))
    }
}

fn block_id(id: &v1::BlockIdentity) -> Result<BlockId, Status> {
    Ok(BlockId { namespace: NamespaceId(id.namespace_id), key: key_of(&id.key)? })
}
