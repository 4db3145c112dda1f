//! Replicas: copies new blocks to other nodes, and restores replicas that were lost or are on a draining node.
//!
//! A block enters the backlog when a client stores it, when an engine uses it while it lacks a replica, and when a search
//! finds it. The directory serves as the persistent list of work, so a restart loses nothing. Each node searches it after
//! a change of the nodes or the policy, and periodically. If one replica of each block is enough, there is no work.
//!
//! A block that all full nodes would evict next gets no further replica, and a draining node evicts it. So a repair
//! displaces only less valuable blocks, as in one cache.

mod backlog;
mod copy;
mod search;
mod stabilization;

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hearth_cluster::ReplicationPolicy;
use hearth_cluster::assignment::{NodeReplica, ReplicaAssignment, ReplicaShortage};
use hearth_proto::v1::NodeState;
use hearth_proto::{BlockDelta, BlockId, Fingerprint, NamespaceId, NodeId, Tier};
use hearth_store::RankedBlock;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior};

use self::backlog::{RepairBacklog, RepairCause, RepairTask};
use self::copy::RepairOutcome;
use self::stabilization::StabilizationPeriod;
use crate::host::Host;
use crate::node::PoolNode;
use crate::transfer::TARGET_BLOCKS_MAX;

/// Interval at which the state of the cluster is checked.
const TICK: Duration = Duration::from_millis(100);
/// Number of batches in progress. Most of them wait for the directory, for up to a second in a large cluster.
const BATCHES_MAX: usize = 16;
/// Largest age of the information about free space on other nodes.
const PLAN_AGE_MAX: Duration = Duration::from_secs(1);
/// Plans that idle nodes together create per second. A plan lists every node, so large clusters keep theirs for longer.
const IDLE_PLANS_PER_SECOND: u32 = 10;
/// Uses within this many milliseconds count as simultaneous, so that the blocks of a request are copied in their order.
const SIMULTANEOUS_MS: i64 = 128;

/// The repairs of a node.
pub(crate) struct Repairs {
    plan: Mutex<Arc<ReplicationPlan>>,
    backlog: Mutex<RepairBacklog>,
    stabilization: Mutex<StabilizationPeriod>,
    has_work: Notify,
    /// Restarts the searches.
    cluster_changed: Notify,
}

/// The policy and the state of the nodes that determine which replicas are missing.
#[derive(Default)]
struct ReplicationPlan {
    policy: ReplicationPolicy,
    /// Empty unless the plan is active.
    assignment: ReplicaAssignment,
    /// Whether there can be work: the policy requires replicas, or this node is draining.
    is_active: bool,
    is_draining: bool,
    draining_nodes: Vec<NodeId>,
    /// Number of the other nodes that are up.
    peer_count: usize,
}

impl Repairs {
    pub(crate) fn new(grace: Duration) -> Self {
        Self {
            plan: Mutex::default(),
            backlog: Mutex::default(),
            stabilization: Mutex::new(StabilizationPeriod::new(grace)),
            has_work: Notify::new(),
            cluster_changed: Notify::new(),
        }
    }

    /// Number of replicas that the blocks of a namespace should have.
    pub(crate) fn replicas_of(&self, namespace: NamespaceId) -> usize {
        self.plan.lock().policy.replicas_of(namespace)
    }

    /// Whether any block of this node should have a replica on another one.
    pub(crate) fn is_active(&self) -> bool {
        self.plan.lock().is_active
    }

    /// Whether the blocks of a namespace that this node has should have a replica on another one.
    pub(crate) fn needs_other_replicas(&self, namespace: NamespaceId) -> bool {
        let plan = self.plan.lock();
        plan.is_draining || plan.policy.replicas_of(namespace) > 1
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.plan.lock().is_draining
    }

    pub(crate) fn is_being_drained(&self, node: NodeId) -> bool {
        self.plan.lock().draining_nodes.contains(&node)
    }

    fn plan(&self) -> Arc<ReplicationPlan> {
        Arc::clone(&self.plan.lock())
    }

    /// Whether the nodes have been unchanged for long enough to consider missing replicas lost.
    fn is_stable(&self) -> bool {
        self.stabilization.lock().has_elapsed(Instant::now())
    }
}

impl ReplicationPlan {
    fn find_shortage(&self, id: &BlockId, replicas: &[NodeReplica]) -> Option<ReplicaShortage> {
        self.assignment.find_shortage(&Fingerprint::of(id), replicas, self.policy.replicas_of(id.namespace))
    }
}

impl<H: Host> PoolNode<H> {
    /// Records that changes of the store were lost, so that a search has to find the new blocks.
    pub fn record_lost_deltas(&self) {
        if self.repairs.is_active() {
            self.repairs.backlog.lock().record_unknown_omission();
        }
    }

    /// Queues the blocks that clients have stored on the last tier.
    pub(crate) fn replicate_new_blocks(&self, added: &[&BlockDelta]) {
        let last_tier = if self.store.has_nvme() { Tier::Nvme } else { Tier::Host };
        for delta in added.iter().filter(|delta| delta.tier == last_tier) {
            if !self.repairs.needs_other_replicas(delta.id.namespace) {
                continue;
            }
            // The sender of a copy makes the other replicas too.
            let is_copy = self.arrivals.lock().purpose_of(&delta.id).is_some();
            if !is_copy && let Some(block) = self.store.ranked(&delta.id) {
                self.queue_repair(&block, RepairCause::NewBlock);
            }
        }
    }

    /// Queues a block that an engine has used, if it has too few `replicas` in the directory. One of them may have been
    /// evicted while the block was old.
    pub(crate) fn replicate_used_block(&self, block: &RankedBlock, replicas: &[NodeReplica]) {
        let is_listed = replicas.iter().any(|replica| replica.node == self.host.node_id());
        // The sender of a recent copy may still be making the others.
        let is_settled = is_listed && self.arrivals.lock().purpose_of(&block.id).is_none();
        if is_settled
            && self.repairs.is_stable()
            && self.repairs.plan().find_shortage(&block.id, replicas).is_some()
        {
            self.queue_repair(block, RepairCause::Use);
        }
    }

    pub(crate) async fn run_repairs(self: Arc<Self>) {
        tokio::join!(self.watch_cluster(), self.run_searches(), self.run_batches());
    }

    fn queue_repair(&self, block: &RankedBlock, cause: RepairCause) {
        let now = Instant::now();
        let used_ms = (now - self.started_at).as_millis() as i64 - block.rank.idle_ms as i64;
        let order = (block.rank.priority, used_ms.div_euclid(SIMULTANEOUS_MS), Reverse(block.depth));
        let task = RepairTask::new(block.id, block.payload_len, cause, order, now);
        self.repairs.backlog.lock().insert(task, now);
        self.repairs.has_work.notify_one();
    }

    /// Follows the nodes and the policy, and updates the gauges.
    async fn watch_cluster(&self) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut known_revision = None;
        let mut was_registered = false;
        let mut planned_at = Instant::now();
        loop {
            ticks.tick().await;
            let revision = self.host.nodes_revision();
            let have_nodes_changed = known_revision != Some(revision)
                && self.repairs.stabilization.lock().observe(&self.host.nodes(), Instant::now());
            known_revision = Some(revision);
            let is_registered = self.host.is_registered();
            let policy = self.host.policy();
            self.transfers.set_rate(policy.cluster.transfer_bytes_per_second);
            let has_changed =
                have_nodes_changed || is_registered != was_registered || policy != self.repairs.plan().policy;
            was_registered = is_registered;
            if has_changed || self.is_plan_old(planned_at) {
                *self.repairs.plan.lock() = Arc::new(self.make_plan(policy));
                planned_at = Instant::now();
            }
            if has_changed {
                self.restart_repairs();
            }
            self.update_gauges();
            self.store.write_deferred();
        }
    }

    fn is_plan_old(&self, planned_at: Instant) -> bool {
        let age = planned_at.elapsed();
        if age < PLAN_AGE_MAX || !self.repairs.is_active() {
            return false;
        }
        self.repairs.backlog.lock().len() > 0 || age >= self.host.paced_interval(IDLE_PLANS_PER_SECOND)
    }

    fn make_plan(&self, policy: ReplicationPolicy) -> ReplicationPlan {
        let own = self.host.node_id();
        let mut plan = ReplicationPlan { policy, ..ReplicationPlan::default() };
        for node in self.host.nodes() {
            match node.state() {
                NodeState::Draining => plan.draining_nodes.push(NodeId(node.node_id)),
                NodeState::Up if node.node_id != own.0 => plan.peer_count += 1,
                _ => {}
            }
        }
        plan.is_draining = plan.draining_nodes.contains(&own);
        plan.is_active = self.host.is_registered() && (plan.is_draining || plan.policy.replicas_max() > 1);
        if plan.is_active {
            plan.assignment = self.host.assignment();
        }
        plan
    }

    fn restart_repairs(&self) {
        if self.repairs.is_active() {
            self.repairs.backlog.lock().retry_now();
        } else {
            self.repairs.backlog.lock().clear();
        }
        self.repairs.cluster_changed.notify_one();
        self.repairs.has_work.notify_one();
    }

    fn update_gauges(&self) {
        let other_transfers = self.transfers.count_other_than_repairs();
        let backlog = self.repairs.backlog.lock();
        self.counters.under_replicated_blocks.set(backlog.missing().blocks);
        self.counters.under_replicated_bytes.set(backlog.missing().bytes);
        self.counters.queued_blocks.set((backlog.len() + other_transfers) as u64);
        self.counters.lag_ms.set(backlog.lag(Instant::now()).as_millis() as u64);
    }

    /// Copies the blocks of the backlog.
    async fn run_batches(&self) {
        let mut batches = FuturesUnordered::new();
        loop {
            while batches.len() < BATCHES_MAX {
                let tasks = self.repairs.backlog.lock().take_batch(TARGET_BLOCKS_MAX, Instant::now());
                if tasks.is_empty() {
                    break;
                }
                batches.push(self.run_batch(tasks));
            }
            let ready_at =
                self.repairs.backlog.lock().next_ready_at().filter(|_| batches.len() < BATCHES_MAX);
            tokio::select! {
                biased;
                Some(()) = batches.next() => {}
                () = self.repairs.has_work.notified() => {}
                () = tokio::time::sleep_until(ready_at.unwrap_or_else(Instant::now)), if ready_at.is_some() => {}
            }
        }
    }

    async fn run_batch(&self, tasks: Vec<RepairTask>) {
        let outcomes = self.repair_batch(&tasks).await;
        assert_eq!(outcomes.len(), tasks.len(), "each task has an outcome");
        let is_active = self.repairs.is_active();
        let mut backlog = self.repairs.backlog.lock();
        for (task, outcome) in tasks.iter().zip(outcomes) {
            if outcome == RepairOutcome::Retry && is_active {
                backlog.retry(task, Instant::now());
            } else {
                backlog.finish(task);
            }
        }
    }
}
