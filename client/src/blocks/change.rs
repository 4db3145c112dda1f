//! Calls that change blocks on all nodes that store them: removal, demotion, and retention frames.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_fabric::{Transport, TransportKind};
use hearth_proto::frame::BlockStatus;
use hearth_proto::{BlockKey, NodeId, Retention};

use super::lookup::{BlockLocator, Freshness, LookupResult};
use crate::chain::Chain;
use crate::config::ClientConfig;
use crate::health::CallOutcome;
use crate::nodes::{DataPeer, Topology, TransferSpec};
use crate::rpc::{attempt_deadline, halfway_to};

/// The result of a removal or a demotion for one block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeResult {
    /// The block was stored, and every node known to store it has removed or demoted it.
    Changed,
    /// No node stores the block.
    NotStored,
    /// A node that may store the block did not respond, or no node knew the replicas. It is safe to repeat the call
    /// (INV-IDEMPOTENT).
    Unknown,
}

/// A change of blocks on one node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockChange {
    Remove,
    Demote,
    Retain(Retention),
}

/// Sends a change of blocks to the nodes that store them.
pub(crate) struct BlockChanger {
    config: Arc<ClientConfig>,
    topology: Arc<Topology>,
    locator: Arc<BlockLocator>,
}

impl BlockChanger {
    pub(crate) fn new(
        config: &Arc<ClientConfig>,
        topology: &Arc<Topology>,
        locator: &Arc<BlockLocator>,
    ) -> Self {
        Self { config: Arc::clone(config), topology: Arc::clone(topology), locator: Arc::clone(locator) }
    }

    /// Removes the blocks of a chain from all nodes, and returns one result for each block. The lookup is linearizable,
    /// so that it also finds the replicas that were stored a moment ago.
    pub(crate) async fn remove(&self, chain: &Chain, timeout: Option<Duration>) -> Vec<ChangeResult> {
        let deadline = self.config.deadline_after(timeout);
        let fresh = self.locator.lookup_fresh(chain, &Freshness::Linearizable, halfway_to(deadline)).await;
        // If the linearizable lookup fails, the client removes the replicas that it knows of. Other replicas may exist,
        // so the default result is `Unknown`.
        let (lookup, default_result) = match fresh {
            Ok(lookup) => (lookup, ChangeResult::NotStored),
            Err(_) => (self.locator.locate(chain, deadline).await, ChangeResult::Unknown),
        };
        self.change(&lookup, BlockChange::Remove, default_result, deadline).await
    }

    /// Makes all nodes that store the blocks of a chain evict them early, and returns one result for each block.
    pub(crate) async fn demote(&self, chain: &Chain, timeout: Option<Duration>) -> Vec<ChangeResult> {
        let deadline = self.config.deadline_after(timeout);
        let lookup = self.locator.locate(chain, halfway_to(deadline)).await;
        // If no node responded to the lookup, a block without known replicas may still be stored.
        let default_result =
            if lookup.is_complete() { ChangeResult::NotStored } else { ChangeResult::Unknown };
        self.change(&lookup, BlockChange::Demote, default_result, deadline).await
    }

    /// Sends a change to all replicas that `lookup` lists, and combines their statuses into one result for each block. A
    /// block that no node has gets `default_result`.
    async fn change(
        &self,
        lookup: &LookupResult,
        change: BlockChange,
        default_result: ChangeResult,
        deadline: Instant,
    ) -> Vec<ChangeResult> {
        let mut results = vec![default_result; lookup.chain().len()];
        for (index, status) in self.change_replicas(lookup, change, deadline).await {
            results[index] = results[index].merge(status);
        }
        results
    }

    /// Sends a change concurrently to all nodes that `lookup` lists. Returns one entry for each block on each node: the
    /// index of the block in the chain, and the status from that node.
    pub(super) async fn change_replicas(
        &self,
        lookup: &LookupResult,
        change: BlockChange,
        deadline: Instant,
    ) -> Vec<(usize, BlockStatus)> {
        let mut blocks_by_node: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (index, replicas) in lookup.replicas().iter().enumerate() {
            for replica in replicas {
                let blocks = blocks_by_node.entry(replica.node).or_default();
                // A node that stores a block on two tiers is listed twice, but receives the change once.
                if blocks.last() != Some(&index) {
                    blocks.push(index);
                }
            }
        }

        let mut calls = Vec::new();
        for (&node, blocks) in &blocks_by_node {
            let keys = blocks.iter().map(|&index| lookup.chain().keys()[index]).collect();
            calls.push(self.change_on(node, keys, change, deadline));
        }
        let answers = join_all(calls).await;

        let mut statuses = Vec::new();
        for (blocks, answer) in blocks_by_node.into_values().zip(answers) {
            let node_statuses = match answer {
                Ok(node_statuses) => node_statuses,
                // The request has failed as a whole.
                Err(status) => vec![status; blocks.len()],
            };
            statuses.extend(blocks.into_iter().zip(node_statuses));
        }
        statuses
    }

    /// Sends a change to one node, and returns the status of each key. Fails with `Disconnected`, without sending
    /// anything, if the node is down or is paused after failures.
    async fn change_on(
        &self,
        node: NodeId,
        keys: Vec<BlockKey>,
        change: BlockChange,
        deadline: Instant,
    ) -> Result<Vec<BlockStatus>, BlockStatus> {
        let peer = self.topology.data_peer(node).ok_or(BlockStatus::Disconnected)?;
        if !peer.admits(Instant::now()) {
            return Err(BlockStatus::Disconnected);
        }
        self.send_change(&peer, &keys, change, deadline).await
    }

    /// Sends a change to one node, and returns its statuses in the order of `keys`. The error is the status of a request that
    /// has failed as a whole. Records the outcome in the node's health.
    pub(super) async fn send_change(
        &self,
        peer: &Arc<DataPeer>,
        keys: &[BlockKey],
        change: BlockChange,
        deadline: Instant,
    ) -> Result<Vec<BlockStatus>, BlockStatus> {
        let mut answer = Err(BlockStatus::Disconnected);
        // A second attempt follows only after an RDMA failure. `record_call` has then dropped the RDMA connections, so
        // the second attempt uses TCP.
        for _attempt in 0..2 {
            let Ok(connection) = peer.connection(&self.config, TransferSpec::default(), deadline).await
            else {
                break;
            };
            let uses_rdma = connection.transport_kind() == TransportKind::Rdma;
            let started = Instant::now();
            // RDMA leaves half of the time for that second attempt.
            let time_shares = if uses_rdma { 2 } else { 1 };
            let until = attempt_deadline(deadline, time_shares);
            answer = match change {
                BlockChange::Remove => connection.remove(keys.to_vec(), until).await,
                BlockChange::Demote => connection.demote(keys.to_vec(), until).await,
                BlockChange::Retain(retention) => connection.retain(keys.to_vec(), retention, until).await,
            };

            let outcome = CallOutcome::from_result(&answer);
            peer.record_call(connection.endpoint(), outcome, started, until);
            if outcome == CallOutcome::Responded || !uses_rdma {
                break;
            }
        }
        answer
    }
}

impl ChangeResult {
    /// Merges the status from one more node into a block's result. A single failed node makes the result permanently
    /// `Unknown`, because that node may still have an unchanged replica.
    fn merge(self, status: BlockStatus) -> Self {
        if self == Self::Unknown {
            return Self::Unknown;
        }
        match status {
            BlockStatus::Ok => Self::Changed,
            BlockStatus::Miss => self,
            _ => Self::Unknown,
        }
    }
}
