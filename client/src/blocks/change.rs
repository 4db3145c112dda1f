//! Calls that change blocks on all nodes that store them: removal and demotion.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_fabric::{Transport, TransportKind};
use hearth_proto::frame::BlockStatus;
use hearth_proto::{BlockKey, NodeId};

use super::lookup::{Freshness, LookupResult};
use crate::chain::Chain;
use crate::health::CallOutcome;
use crate::nodes::TransferSpec;
use crate::rpc::{ClientState, attempt_deadline};

/// The result of a removal or a demotion for one block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeResult {
    /// The block was stored, and every node known to store it has removed or demoted it.
    Changed,
    /// No node stores the block.
    NotStored,
    /// A node that may store the block did not answer, or no node knew the replicas. It is safe to repeat the call
    /// (INV-IDEMPOTENT).
    Unknown,
}

/// A change of blocks on one node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BlockChange {
    Remove,
    Demote,
}

impl ClientState {
    pub(crate) async fn remove(
        self: &Arc<Self>,
        chain: &Chain,
        timeout: Option<Duration>,
    ) -> Vec<ChangeResult> {
        let deadline = self.deadline(timeout);
        let fresh = self.lookup_fresh(chain, &Freshness::Linearizable, attempt_deadline(deadline, 2)).await;
        // If the linearizable lookup fails, the client removes the replicas that it knows of. Other replicas may exist,
        // so the default result is `Unknown`.
        let (lookup, default_result) = match fresh {
            Ok(lookup) => (lookup, ChangeResult::NotStored),
            Err(_) => (self.lookup(chain, deadline).await, ChangeResult::Unknown),
        };
        self.change(chain, &lookup, BlockChange::Remove, default_result, deadline).await
    }

    pub(crate) async fn demote(
        self: &Arc<Self>,
        chain: &Chain,
        timeout: Option<Duration>,
    ) -> Vec<ChangeResult> {
        let deadline = self.deadline(timeout);
        let lookup = self.lookup(chain, attempt_deadline(deadline, 2)).await;
        let default_result =
            if lookup.source().is_some() { ChangeResult::NotStored } else { ChangeResult::Unknown };
        self.change(chain, &lookup, BlockChange::Demote, default_result, deadline).await
    }

    /// Changes the blocks on all nodes that store them.
    async fn change(
        &self,
        chain: &Chain,
        lookup: &LookupResult,
        change: BlockChange,
        default_result: ChangeResult,
        deadline: Instant,
    ) -> Vec<ChangeResult> {
        let mut blocks_by_node: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (index, replicas) in lookup.replicas().iter().enumerate() {
            for replica in replicas {
                let blocks = blocks_by_node.entry(replica.node).or_default();
                // A node may store a block on two tiers.
                if blocks.last() != Some(&index) {
                    blocks.push(index);
                }
            }
        }
        let changes = blocks_by_node.into_iter().map(|(node, blocks)| async move {
            let keys = blocks.iter().map(|index| chain.keys()[*index]).collect();
            let answer = self.change_on(node, keys, change, deadline).await;
            (blocks, answer)
        });
        let mut results = vec![default_result; chain.len()];
        for (blocks, answer) in join_all(changes).await {
            for (position, index) in blocks.into_iter().enumerate() {
                let status = answer.as_ref().map_or_else(|why| *why, |statuses| statuses[position]);
                results[index] = results[index].merge(status);
            }
        }
        results
    }

    /// Changes blocks on one node, and returns its statuses in the order of `keys`.
    async fn change_on(
        &self,
        node: NodeId,
        keys: Vec<BlockKey>,
        change: BlockChange,
        deadline: Instant,
    ) -> Result<Vec<BlockStatus>, BlockStatus> {
        let admitted = self.topology.data_peer(node).filter(|peer| peer.admits(Instant::now()));
        let peer = admitted.ok_or(BlockStatus::Disconnected)?;
        let mut answer = Err(BlockStatus::Disconnected);
        // An RDMA failure does not count against the node: the call is repeated over TCP.
        for _ in 0..2 {
            let Ok(connection) = peer.connection(&self.config, TransferSpec::default(), deadline).await
            else {
                break;
            };
            let uses_rdma = connection.transport_kind() == TransportKind::Rdma;
            let (started, until) =
                (Instant::now(), attempt_deadline(deadline, if uses_rdma { 2 } else { 1 }));
            answer = match change {
                BlockChange::Remove => connection.remove(keys.clone(), until).await,
                BlockChange::Demote => connection.demote(keys.clone(), until).await,
            };
            let outcome = answer
                .as_ref()
                .map_or_else(|status| CallOutcome::from_status(*status), |_| CallOutcome::Answered);
            peer.record_call(connection.endpoint(), outcome, started, until);
            if outcome == CallOutcome::Answered || !uses_rdma {
                break;
            }
        }
        answer
    }
}

impl ChangeResult {
    /// Combines the result so far with the status from another node.
    fn merge(self, status: BlockStatus) -> Self {
        match (self, status) {
            (Self::Unknown, _) => Self::Unknown,
            (_, BlockStatus::Ok) => Self::Changed,
            (known, BlockStatus::Miss) => known,
            _ => Self::Unknown,
        }
    }
}
