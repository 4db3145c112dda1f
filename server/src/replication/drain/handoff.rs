//! Check for blocks on a draining node that the directory does not contain yet. They would be
//! lost with the node.

use std::ops::ControlFlow;
use std::time::Instant;

use hearth_cluster::{Cluster, ReadError};
use hearth_proto::v1::operate_client::OperateClient;
use hearth_proto::{BlockId, NodeId, v1};
use hearth_service_common::peers::open_channel;
use hearth_store::Store;
use tokio::runtime::Handle;
use tonic::Request;

use super::{BlockTotals, PutAdmission};

/// Number of blocks that are looked up at a time. With 16 tenants, each still fills a call to a directory node.
const BATCH_BLOCKS: usize = 65_536;

/// Compares the blocks of a node with the directory.
#[derive(Clone)]
pub(crate) struct HandoffCheck {
    pub(crate) cluster: Cluster,
    pub(crate) store: Store,
    pub(crate) admission: PutAdmission,
}

/// Reason why the blocks of a node could not be compared.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandoffError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("the scan of the node's blocks failed: {0}")]
    Failed(#[from] tokio::task::JoinError),
    #[error("the node is still storing new blocks")]
    Busy,
    #[error("the node does not answer: {0}")]
    NoAnswer(String),
}

impl HandoffCheck {
    /// Counts the blocks on `node` that the directory does not list there.
    ///
    /// # Errors
    /// [`HandoffError`], at the deadline at the latest.
    pub(crate) async fn count_unreported(
        &self,
        node: &v1::Node,
        deadline: Instant,
    ) -> Result<BlockTotals, HandoffError> {
        if node.node_id == self.cluster.node_id().0 {
            return self.count_unreported_here(deadline).await;
        }
        let time_left = deadline.saturating_duration_since(Instant::now());
        let no_answer = |detail: &str| HandoffError::NoAnswer(detail.to_owned());
        let address = &node.control_address;
        let channel = open_channel(&self.cluster, address, time_left)
            .ok_or_else(|| no_answer("its address is invalid"))?;
        let mut request = Request::new(v1::CountUnreportedBlocksRequest { node_id: node.node_id });
        self.cluster.label().mark_call(request.metadata_mut());
        request.set_timeout(time_left);
        match tokio::time::timeout(time_left, OperateClient::new(channel).count_unreported_blocks(request))
            .await
        {
            Ok(Ok(answer)) => {
                let v1::CountUnreportedBlocksResponse { blocks, bytes } = answer.into_inner();
                Ok(BlockTotals { blocks, bytes })
            }
            Ok(Err(status)) => Err(no_answer(status.message())),
            Err(_) => Err(no_answer("the deadline has passed")),
        }
    }

    /// Counts the unreported blocks of this node. If the node is draining, it refuses new blocks from here
    /// on, unless no other node can store them.
    ///
    /// # Errors
    /// [`HandoffError`], at the deadline at the latest.
    pub(crate) async fn count_unreported_here(&self, deadline: Instant) -> Result<BlockTotals, HandoffError> {
        // After the refresh, the node knows whether it is draining, and which of its reports are in the directory.
        self.cluster.refresh(deadline).await?;
        tokio::time::timeout_at(deadline.into(), self.admission.refresh())
            .await
            .map_err(|_| HandoffError::Busy)?;
        let (cluster, store) = (self.cluster.clone(), self.store.clone());
        Ok(tokio::task::spawn_blocking(move || count_unreported_in_store(&cluster, &store, deadline))
            .await??)
    }
}

/// A block in the store of this node.
struct LocalBlock {
    id: BlockId,
    payload_len: u32,
    is_durable: bool,
}

fn count_unreported_in_store(
    cluster: &Cluster,
    store: &Store,
    deadline: Instant,
) -> Result<BlockTotals, ReadError> {
    let own: NodeId = cluster.node_id();
    let mut totals = BlockTotals::default();
    let mut count_missing = |batch: &mut Vec<LocalBlock>| {
        let ids: Vec<BlockId> = batch.iter().map(|block| block.id).collect();
        for (at, copies) in
            Handle::current().block_on(cluster.block_copies(&ids, deadline))?.iter().enumerate()
        {
            let LocalBlock { payload_len, is_durable, .. } = batch[at];
            // The directory must list a durable block as durable. Otherwise a replica in the memory of
            // another node would count as equivalent.
            if !copies.iter().any(|copy| copy.node == own && (copy.nvme || !is_durable)) {
                totals.add(payload_len, 1);
            }
        }
        batch.clear();
        Ok(())
    };
    let mut counted = Ok(());
    let mut batch: Vec<LocalBlock> = Vec::with_capacity(BATCH_BLOCKS);
    let _all = store.for_each_replica(|delta| {
        let is_durable = delta.tier.is_durable();
        // A block with replicas in several tiers appears several times in a row.
        match batch.last_mut().filter(|block| block.id == delta.id) {
            Some(block) => block.is_durable |= is_durable,
            None => {
                if batch.len() == BATCH_BLOCKS {
                    counted = count_missing(&mut batch);
                }
                if counted.is_err() {
                    return ControlFlow::Break(());
                }
                batch.push(LocalBlock { id: delta.id, payload_len: delta.payload_len, is_durable });
            }
        }
        ControlFlow::Continue(())
    });
    counted.and_then(|()| count_missing(&mut batch))?;
    Ok(totals)
}
