//! Creates a block's missing replicas.

use futures::future::join_all;
use hearth_cluster::assignment::{NodeList, NodeReplica, ReplicaShortage};
use hearth_proto::{AckLevel, BlockId, CopyPurpose, Fingerprint, NodeId};
use hearth_store::AgedBlock;

use super::Repairs;
use super::backlog::{RepairCause, RepairTask};
use crate::context::ReplicationPlan;
use crate::host::Host;
use crate::policy::{TARGETS_MAX, would_accept};
use crate::transfer::{CopyOutcome, EndedTransfer, Transfer};

/// Number of further nodes that one attempt tries if nodes refuse the block or fail.
const SPARE_TARGETS: usize = 2;

/// The result of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RepairOutcome {
    /// The block has its replicas, or needs none from this node.
    Done,
    /// Replicas are still missing that another attempt may create.
    Retry,
}

/// The state of one attempt.
struct RepairAttempt {
    purpose: CopyPurpose,
    ack: AckLevel,
    /// The nodes whose replicas count towards the required number. Draining nodes are not among them.
    settled: NodeList,
    /// Number of settled nodes at which the attempt has succeeded.
    wanted_count: usize,
    /// The nodes that this attempt does not ask, or has asked already.
    avoided: Vec<NodeId>,
    /// Whether a node was full of more valuable blocks.
    is_outranked: bool,
    /// Whether a node could not be asked, or may take the block later.
    may_succeed_later: bool,
    /// The transfers after which the target has, or may have, the block.
    sent: Vec<EndedTransfer>,
}

/// What an attempt has achieved for one block, before the directory has confirmed it.
struct BlockRepair {
    outcome: RepairOutcome,
    /// The transfers after which the target has, or may have, the block.
    sent: Vec<EndedTransfer>,
}

impl BlockRepair {
    /// The result for a block that needs no replica from this node.
    const UNNEEDED: Self = Self { outcome: RepairOutcome::Done, sent: Vec::new() };
}

impl<H: Host> Repairs<H> {
    /// Makes one attempt to create the missing replicas for each task's block, and returns the outcomes in `tasks` order. A
    /// block is done only when the directory lists its new copies.
    ///
    /// This checks the directory again, because replicas may have appeared while a task waited. Two nodes may act on the same
    /// block. That is harmless: they choose the same target, or one copy is surplus and ages out.
    pub(super) async fn repair_batch(&self, tasks: &[RepairTask]) -> Vec<RepairOutcome> {
        let ids: Vec<BlockId> = tasks.iter().map(|task| task.id).collect();
        let Some(replicas) = self.node.host.find_replicas(&ids).await else {
            return vec![RepairOutcome::Retry; tasks.len()];
        };
        let plan = self.node.plan();
        let repairs =
            tasks.iter().zip(replicas).map(|(task, replicas)| self.repair_block(&plan, task, replicas));
        let repairs = join_all(repairs).await;

        let mut outcomes = Vec::new();
        let mut sent = Vec::new();
        let mut acknowledged = Vec::new();
        // The task index for each acknowledged transfer.
        let mut task_indexes = Vec::new();
        for (task_index, repair) in repairs.into_iter().enumerate() {
            outcomes.push(repair.outcome);
            for EndedTransfer { transfer, outcome } in repair.sent {
                sent.push(transfer);
                if outcome != CopyOutcome::Unacknowledged {
                    acknowledged.push(transfer);
                    task_indexes.push(task_index);
                }
            }
        }

        // A copy that the directory does not list in time needs another attempt, unless the block has left this node
        // meanwhile.
        let listed = self.transfers.await_listing(&acknowledged).await;
        for (index, transfer) in acknowledged.iter().enumerate() {
            if !transfer.is_listed_in(&listed[index]) && self.node.store.contains(&transfer.block.id).any() {
                outcomes[task_indexes[index]] = RepairOutcome::Retry;
            }
        }
        self.transfers.correct_copies(&sent).await;
        outcomes
    }

    /// Makes one attempt to create the replicas that a block needs in addition to its `replicas` in the directory.
    async fn repair_block(
        &self,
        plan: &ReplicationPlan,
        task: &RepairTask,
        mut replicas: Vec<NodeReplica>,
    ) -> BlockRepair {
        let own_id = self.node.host.node_id();
        let Some(block) = self.node.store.ranked(&task.id) else { return BlockRepair::UNNEEDED };
        // The store is more recent than the directory, so it replaces the directory's entry for this node.
        let here = self.node.store.contains(&task.id);
        replicas.retain(|replica| replica.node != own_id);
        replicas.push(NodeReplica { node: own_id, host: here.host, nvme: here.nvme });
        let Some(shortage) = plan.find_shortage(&task.id, &replicas) else { return BlockRepair::UNNEEDED };
        // Every node with a replica finds the block in its own search, so only the responsible node acts.
        if task.cause == RepairCause::Search && shortage.responsible != own_id {
            return BlockRepair::UNNEEDED;
        }

        let mut attempt = self.begin_attempt(plan, &block, &shortage);
        if self.is_outranked_everywhere(plan, &block) {
            attempt.is_outranked = true;
            // The reports leave out the space that nodes keep free. A drain tries that space on the emptiest node before
            // it evicts the block.
            if attempt.purpose == CopyPurpose::Drain
                && let Some(emptiest) = plan.assignment.emptiest()
            {
                self.send_replica(&block, emptiest, &mut attempt).await;
            }
        } else {
            self.send_replicas(plan, &block, &mut attempt).await;
        }
        let outcome = self.conclude_attempt(&block, &attempt);
        BlockRepair { outcome, sent: attempt.sent }
    }

    /// Returns the initial state for an attempt to create the replicas in `shortage`: the copy purpose, the required
    /// acknowledgement, and the nodes that are not worth asking.
    fn begin_attempt(
        &self,
        plan: &ReplicationPlan,
        block: &AgedBlock,
        shortage: &ReplicaShortage,
    ) -> RepairAttempt {
        // Replicas on draining nodes are not settled. If the block has no other replica, its copy is part of a drain.
        let purpose = if shortage.settled.is_empty() { CopyPurpose::Drain } else { CopyPurpose::Replica };
        let is_durable = shortage.durable && plan.assignment.has_durable();

        let mut avoided = self.transfers.paused_nodes();
        if purpose == CopyPurpose::Replica && !block.is_pinned {
            // These nodes would refuse the copy after its transfer.
            self.node.with_member(|member, _, _| {
                let over_budget = member.targets().iter().filter(|target| target.is_write_limited);
                avoided.extend(over_budget.map(|target| NodeId(target.node_id)));
            });
        }
        // A node that is skipped only for now may take the block in a later attempt, unless it is draining.
        let may_succeed_later = avoided.iter().any(|node| plan.assignment.keeps_blocks(*node));
        avoided.push(self.node.host.node_id());

        RepairAttempt {
            purpose,
            ack: if is_durable { AckLevel::Durable } else { AckLevel::Host },
            settled: shortage.settled.clone(),
            wanted_count: shortage.settled.len() + shortage.missing,
            avoided,
            is_outranked: false,
            may_succeed_later,
            sent: Vec::new(),
        }
    }

    /// Whether the latest reports show that all other nodes are full of more valuable blocks, and would refuse this one.
    /// The caller then saves the transfers. A pinned block is never refused.
    fn is_outranked_everywhere(&self, plan: &ReplicationPlan, block: &AgedBlock) -> bool {
        if block.is_pinned {
            return false;
        }
        let rank = self.node.pool_rank(block.id.namespace, block.rank);
        self.node.with_member(|member, _, _| {
            // The coordinator's targets include the node that is most likely to accept a block. If there are too few of
            // them, some node has not reported yet, and may be a better one.
            let are_complete = member.targets().len() >= TARGETS_MAX
                || member.warm_targets().count() >= plan.peer_count.max(1);
            are_complete && !member.warm_targets().any(|target| would_accept(target, &rank))
        })
    }

    /// Sends a block to one node after another, until it has its replicas or the spare targets are used up.
    async fn send_replicas(&self, plan: &ReplicationPlan, block: &AgedBlock, attempt: &mut RepairAttempt) {
        let missing_count = attempt.wanted_count - attempt.settled.len();
        for _ in 0..missing_count + SPARE_TARGETS {
            if self.needs_no_more_replicas(block, attempt) {
                return;
            }
            let Some(target) = self.choose_replica_node(plan, block, attempt) else { return };
            self.send_replica(block, target, attempt).await;
        }
    }

    /// Whether a block has all its replicas, or has left this node meanwhile.
    fn needs_no_more_replicas(&self, block: &AgedBlock, attempt: &RepairAttempt) -> bool {
        attempt.settled.len() == attempt.wanted_count || !self.node.store.contains(&block.id).any()
    }

    /// Sends a block to one node, and records the result in the `attempt` and in the counters.
    async fn send_replica(&self, block: &AgedBlock, target: NodeId, attempt: &mut RepairAttempt) {
        let transfer = Transfer { block: *block, target, purpose: attempt.purpose, ack: attempt.ack };
        let outcome = self.transfers.copy_block(&transfer).await;
        attempt.avoided.push(target);
        match outcome {
            CopyOutcome::Stored | CopyOutcome::AlreadyThere => {
                self.node.counters.copied_blocks.add(1);
                self.node.counters.copied_bytes.add(block.payload_len.into());
                attempt.settled.push(target);
                attempt.sent.push(EndedTransfer { transfer, outcome });
            }
            CopyOutcome::Unneeded => {}
            CopyOutcome::Outranked => attempt.is_outranked = true,
            CopyOutcome::Full | CopyOutcome::Refused => {
                self.node.counters.copy_failures.add(1);
                attempt.may_succeed_later = true;
            }
            CopyOutcome::Unacknowledged => {
                self.node.counters.copy_failures.add(1);
                attempt.may_succeed_later = true;
                attempt.sent.push(EndedTransfer { transfer, outcome });
            }
        }
    }

    /// Returns the node for the next replica; `None` if no node is left to ask.
    ///
    /// Usually this is the node that the replica assignment chooses. The assignment ignores ranks, so once a node has
    /// refused the block for its rank, nodes with less valuable blocks are preferred, unless the block would then be in
    /// fewer zones.
    fn choose_replica_node(
        &self,
        plan: &ReplicationPlan,
        block: &AgedBlock,
        attempt: &RepairAttempt,
    ) -> Option<NodeId> {
        let count = attempt.settled.len() + 1;
        let chosen =
            plan.assignment.choose(&Fingerprint::of(&block.id), &attempt.settled, count, &attempt.avoided);
        let assigned = chosen.into_iter().find(|node| !attempt.settled.contains(node))?;
        if !attempt.is_outranked {
            return Some(assigned);
        }

        let mut candidates = self.find_accepting_nodes(block, attempt.ack);
        candidates.extend(plan.assignment.emptiest());
        candidates.push(assigned);
        candidates.retain(|node| !attempt.avoided.contains(node) && !attempt.settled.contains(node));
        // The first candidate in a further zone, or else the first one.
        candidates.into_iter().min_by_key(|node| plan.assignment.shares_zone(*node, &attempt.settled))
    }

    /// The nodes that would accept a block according to their reports, the best first.
    fn find_accepting_nodes(&self, block: &AgedBlock, ack: AckLevel) -> Vec<NodeId> {
        let rank = self.node.pool_rank(block.id.namespace, block.rank);
        self.node.with_member(|member, _, _| {
            let suitable = member.warm_targets().filter(|target| target.is_durable || ack == AckLevel::Host);
            let accepting = suitable.filter(|target| would_accept(target, &rank));
            accepting.map(|target| NodeId(target.node_id)).collect()
        })
    }

    /// Decides whether a block needs another attempt. If this node is draining and all other nodes have refused the block as
    /// less valuable than their own, this evicts the block, so that the drain can finish.
    fn conclude_attempt(&self, block: &AgedBlock, attempt: &RepairAttempt) -> RepairOutcome {
        if self.needs_no_more_replicas(block, attempt) {
            return RepairOutcome::Done;
        }
        // The node gives up only if other nodes have refused the block for its rank, and none may accept it later. It
        // also waits until its store has received the pins, because it could otherwise evict a pinned block.
        if !attempt.is_outranked || attempt.may_succeed_later || !self.node.has_pins() {
            return RepairOutcome::Retry;
        }

        // The other nodes are full of more valuable blocks, so the block gets no further replica. If only draining nodes have
        // it, it is evicted, as it would be in a single cache as large as the remaining nodes.
        let must_leave = attempt.settled.is_empty() && self.node.plan().is_draining;
        if !must_leave {
            return RepairOutcome::Done;
        }
        // The store keeps a block that was used meanwhile, whose rank may suffice now.
        let is_evicted = self.node.store.evict(block);
        if is_evicted { RepairOutcome::Done } else { RepairOutcome::Retry }
    }
}
