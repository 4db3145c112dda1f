//! Check for blocks on a draining node that the directory does not contain yet. They would be
//! lost with the node.

use std::ops::ControlFlow;
use std::time::Instant;

use hearth_cluster::{Cluster, ReadError};
use hearth_proto::v1::operate_client::OperateClient;
use hearth_proto::{BlockDelta, BlockId, v1};
use hearth_service_common::peers::open_channel;
use hearth_store::Store;
use tokio::runtime::Handle;
use tonic::Request;

use super::{BlockTotals, PutAdmission};

/// Number of blocks that are looked up at a time. With 16 tenants, each still fills a call to a directory node.
const BATCH_BLOCKS: usize = 65_536;

/// Compares the blocks of a node with the directory.
#[derive(Clone)]
pub struct HandoffCheck {
    /// The local cluster member, which reads the directory.
    pub cluster: Cluster,
    /// The store of the local node.
    pub store: Store,
    /// The gate that the check closes on a draining node.
    pub admission: PutAdmission,
}

/// Reason why the blocks of a node could not be compared.
#[derive(Debug, thiserror::Error)]
pub enum HandoffError {
    /// The directory could not be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The task that scans the store panicked or was cancelled.
    #[error("the scan of the node's blocks failed: {0}")]
    Failed(#[from] tokio::task::JoinError),
    /// Puts were still in flight at the deadline.
    #[error("the node is still storing new blocks")]
    Busy,
    /// The call to the other node failed for this reason.
    #[error("the node does not respond: {0}")]
    NoResponse(String),
}

impl HandoffCheck {
    /// Asks `node`, which may be this one, how many blocks its store has that the directory does not list there. A scan
    /// of the directory misses these blocks, so a drain is not finished while any remain.
    ///
    /// # Errors
    /// [`HandoffError`], at the deadline at the latest.
    pub async fn count_unreported(
        &self,
        node: &v1::Node,
        deadline: Instant,
    ) -> Result<BlockTotals, HandoffError> {
        if node.node_id == self.cluster.node_id().0 {
            return self.count_unreported_here(deadline).await;
        }

        let time_left = deadline.saturating_duration_since(Instant::now());
        let Some(channel) = open_channel(&self.cluster, &node.control_address, time_left) else {
            return Err(HandoffError::NoResponse("its address is invalid".into()));
        };
        let mut client = OperateClient::new(channel);
        let mut request = Request::new(v1::CountUnreportedBlocksRequest { node_id: node.node_id });
        self.cluster.label().mark_call(request.metadata_mut());
        request.set_timeout(time_left);

        match tokio::time::timeout(time_left, client.count_unreported_blocks(request)).await {
            Ok(Ok(answer)) => {
                let v1::CountUnreportedBlocksResponse { blocks, bytes } = answer.into_inner();
                Ok(BlockTotals { blocks, bytes })
            }
            Ok(Err(status)) => Err(HandoffError::NoResponse(status.message().into())),
            Err(_) => Err(HandoffError::NoResponse("the deadline has passed".into())),
        }
    }

    /// Counts the blocks in this node's store that the directory does not list here. If the node is draining, it first
    /// stops accepting new blocks (unless no other node can store them) and waits for the puts in flight, so that the
    /// count stays valid.
    ///
    /// # Errors
    /// [`HandoffError`], at the deadline at the latest.
    pub async fn count_unreported_here(&self, deadline: Instant) -> Result<BlockTotals, HandoffError> {
        // After the refresh, the node knows whether it is draining, and which of its reports are in the directory.
        self.cluster.refresh(deadline).await?;
        let puts_ended = tokio::time::timeout_at(deadline.into(), self.admission.refresh()).await;
        if puts_ended.is_err() {
            return Err(HandoffError::Busy);
        }

        let cluster = self.cluster.clone();
        let store = self.store.clone();
        let counted =
            tokio::task::spawn_blocking(move || count_unreported_in_store(&cluster, &store, deadline))
                .await?;
        Ok(counted?)
    }
}

/// Counts the blocks of the store that the directory does not list on this node. Blocks the thread.
fn count_unreported_in_store(
    cluster: &Cluster,
    store: &Store,
    deadline: Instant,
) -> Result<BlockTotals, ReadError> {
    let mut counter = UnreportedCounter {
        cluster,
        deadline,
        batch: Vec::with_capacity(BATCH_BLOCKS),
        unreported: BlockTotals::default(),
    };
    let mut failure = None;
    let _visited = store.for_each_replica(|replica| match counter.add_replica(&replica) {
        Ok(()) => ControlFlow::Continue(()),
        Err(error) => {
            failure = Some(error);
            ControlFlow::Break(())
        }
    });
    if let Some(error) = failure {
        return Err(error);
    }
    counter.look_up_batch()?;
    Ok(counter.unreported)
}

/// Looks up the blocks of this node in batches, and counts those that the directory does not list here.
struct UnreportedCounter<'a> {
    cluster: &'a Cluster,
    deadline: Instant,
    /// The blocks that are not looked up yet.
    batch: Vec<LocalBlock>,
    unreported: BlockTotals,
}

/// A block in the store of this node.
struct LocalBlock {
    id: BlockId,
    payload_len: u32,
    is_durable: bool,
}

impl UnreportedCounter<'_> {
    /// Adds the next replica of the store to the batch, or merges it into the previous entry if both belong to one block.
    /// If the batch is full, it is looked up and emptied first.
    fn add_replica(&mut self, replica: &BlockDelta) -> Result<(), ReadError> {
        let is_durable = replica.tier.is_durable();
        // A block with replicas in several tiers appears several times in a row.
        if let Some(previous) = self.batch.last_mut()
            && previous.id == replica.id
        {
            previous.is_durable |= is_durable;
            return Ok(());
        }

        if self.batch.len() == BATCH_BLOCKS {
            self.look_up_batch()?;
        }
        self.batch.push(LocalBlock { id: replica.id, payload_len: replica.payload_len, is_durable });
        Ok(())
    }

    /// Looks up the blocks of the batch in the directory, adds those that are not listed on this node to `unreported`,
    /// and empties the batch. Blocks the thread.
    fn look_up_batch(&mut self) -> Result<(), ReadError> {
        let own_id = self.cluster.node_id();
        let ids: Vec<BlockId> = self.batch.iter().map(|block| block.id).collect();
        let listed = Handle::current().block_on(self.cluster.block_copies(&ids, self.deadline))?;
        for (block, copies) in self.batch.iter().zip(&listed) {
            // The directory must list a durable block as durable. Otherwise a replica in the memory of
            // another node would count as equivalent.
            let is_reported =
                copies.iter().any(|copy| copy.node == own_id && (copy.nvme || !block.is_durable));
            if !is_reported {
                self.unreported.add(block.payload_len);
            }
        }
        self.batch.clear();
        Ok(())
    }
}
