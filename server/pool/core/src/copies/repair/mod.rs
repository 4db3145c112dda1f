//! Replication and repair: copies new blocks to other nodes, and restores replicas that were lost or are on a draining node.
//!
//! A block enters the backlog when a client stores it, when an engine uses it while it is under-replicated, or when a search
//! finds it. The directory serves as the persistent work list, so a restart loses nothing. Each node searches the directory
//! periodically and after a node or policy change. If one replica per block is enough, there is no work.
//!
//! A block that all full nodes would evict next gets no further replica, and a draining node evicts it. A repair therefore
//! displaces only less valuable blocks, as in a single cache.

mod backlog;
mod missing_replicas;
mod release_drained;
mod search;
mod stabilization;

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hearth_cluster::assignment::NodeReplica;
use hearth_proto::{BlockDelta, BlockId, Tier};
use hearth_store::AgedBlock;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior};

use self::backlog::{RepairBacklog, RepairCause, RepairOrder, RepairTask};
use self::missing_replicas::RepairOutcome;
use self::stabilization::StabilizationPeriod;
use crate::context::{NodeContext, ReplicationPlan};
use crate::host::Host;
use crate::transfer::{TARGET_BLOCKS_MAX, Transfers};

/// Interval at which the state of the cluster is checked, because the [`Host`] does not announce changes.
const TICK: Duration = Duration::from_millis(100);
/// Number of batches in progress. Most batches wait for the directory, for up to a second in a large cluster.
const BATCHES_MAX: usize = 32;
/// Age at which the plan is replaced while blocks wait, because its information about free space becomes outdated.
const PLAN_AGE_MAX: Duration = Duration::from_secs(1);
const _: () =
    assert!(TICK.as_millis() < PLAN_AGE_MAX.as_millis(), "the age of the plan is checked at each tick");
/// Plans that idle nodes together create per second. A plan lists every node, so large clusters keep theirs for longer.
const IDLE_PLANS_PER_SECOND: u32 = 10;
/// Uses within this many milliseconds count as simultaneous, so that the blocks of a request are copied in their order.
const SIMULTANEOUS_MS: i64 = 128;

/// The repairs of a node.
pub(crate) struct Repairs<H> {
    node: Arc<NodeContext<H>>,
    transfers: Arc<Transfers<H>>,
    backlog: Mutex<RepairBacklog>,
    stabilization: Mutex<StabilizationPeriod>,
    draining_since: Mutex<Option<Instant>>,
    /// Wakes the task that takes batches from the backlog.
    has_work: Notify,
    /// Restarts the searches.
    cluster_changed: Notify,
}

impl<H: Host> Repairs<H> {
    pub(crate) fn new(node: Arc<NodeContext<H>>, transfers: Arc<Transfers<H>>) -> Self {
        Self {
            stabilization: Mutex::new(StabilizationPeriod::new(node.config.repair_grace)),
            node,
            transfers,
            backlog: Mutex::default(),
            draining_since: Mutex::default(),
            has_work: Notify::new(),
            cluster_changed: Notify::new(),
        }
    }

    /// Records that store deltas were lost, so that a search has to find the new blocks.
    pub(crate) fn record_lost_deltas(&self) {
        if self.node.plan().is_active {
            self.backlog.lock().record_unknown_omission();
        }
    }

    /// Queues the blocks that clients have just stored here, if they need replicas on other nodes. `added` are the
    /// additions that the store has reported. A block is queued only when it has reached the last tier, which is the disk
    /// if there is one.
    pub(crate) fn replicate_new_blocks(&self, added: &[&BlockDelta]) {
        // A client may put blocks right after it has changed the policy. The plan is updated immediately, so that these
        // blocks do not have to wait for a search.
        let policy = self.node.host.policy();
        if policy != self.node.plan().policy {
            self.node.set_plan(ReplicationPlan::new(&self.node.host, policy));
            self.restart_repairs();
        }

        let last_tier = if self.node.store.has_nvme() { Tier::Nvme } else { Tier::Host };
        for delta in added.iter().filter(|delta| delta.tier == last_tier) {
            if !self.node.plan().needs_other_replicas(delta.id.namespace) {
                continue;
            }
            // A copy from another node is not queued, because its sender creates the other replicas too.
            let is_copy = self.node.arrivals.lock().purpose_of(&delta.id).is_some();
            if !is_copy && let Some(block) = self.node.store.ranked(&delta.id) {
                self.queue_repair(&block, RepairCause::NewBlock);
            }
        }
    }

    /// Queues a block that an engine has used, if the directory lists too few `replicas` of it. Another node may have
    /// evicted its replica while the block was unused.
    pub(crate) fn replicate_used_block(&self, block: &AgedBlock, replicas: &[NodeReplica]) {
        let is_listed_here = replicas.iter().any(|replica| replica.node == self.node.host.node_id());
        if !is_listed_here {
            return;
        }
        // The sender of a recent copy may still be making the others.
        let has_just_arrived = self.node.arrivals.lock().purpose_of(&block.id).is_some();
        if has_just_arrived || !self.is_stable() {
            return;
        }
        if self.node.plan().find_shortage(&block.id, replicas).is_some() {
            self.queue_repair(block, RepairCause::Use);
        }
    }

    /// Watches the cluster for changes, searches for missing replicas, and creates them. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.watch_cluster(), self.run_searches(), self.run_batches());
    }

    /// Whether the nodes have been unchanged for long enough to consider missing replicas lost. Before that, a node that
    /// only restarts may return with its replicas.
    fn is_stable(&self) -> bool {
        self.stabilization.lock().has_elapsed(Instant::now())
    }

    /// Adds a block to the backlog, at the place that its rank determines.
    fn queue_repair(&self, block: &AgedBlock, cause: RepairCause) {
        let now = Instant::now();
        // The last use is negative if it was before the start of the node.
        let now_ms = (now - self.node.started_at).as_millis() as i64;
        let used_ms = now_ms - block.rank.idle_ms as i64;
        let order = RepairOrder {
            is_pinned: block.is_pinned,
            priority: block.rank.priority,
            last_use: used_ms.div_euclid(SIMULTANEOUS_MS),
            depth: Reverse(block.depth),
        };
        let task = RepairTask::new(block.id, block.payload_len, cause, order, now);
        self.backlog.lock().insert(task, now);
        self.has_work.notify_one();
    }

    /// Polls the nodes and the policy at every [`TICK`]. After a change, it replaces the plan and restarts the repairs.
    /// Each tick also updates the rate of transfers and the gauges. Never returns.
    async fn watch_cluster(&self) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut known_revision = None;
        let mut was_registered = false;
        let mut planned_at = Instant::now();
        loop {
            ticks.tick().await;
            let revision = self.node.host.nodes_revision();
            let mut have_nodes_changed = false;
            if known_revision != Some(revision) {
                have_nodes_changed =
                    self.stabilization.lock().observe(&self.node.host.nodes(), Instant::now());
                known_revision = Some(revision);
            }
            let is_registered = self.node.host.is_registered();
            let policy = self.node.host.policy();
            self.transfers.set_rate(policy.cluster.transfer_bytes_per_second);

            let has_changed =
                have_nodes_changed || is_registered != was_registered || policy != self.node.plan().policy;
            was_registered = is_registered;
            if has_changed || self.is_plan_old(planned_at) {
                self.node.set_plan(ReplicationPlan::new(&self.node.host, policy));
                planned_at = Instant::now();
            }
            if has_changed {
                self.restart_repairs();
            }

            self.observe_drain();
            self.update_gauges();
            // The store defers disk writes that exceed its write budget. Without this call, only the next put would
            // start them.
            self.node.store.write_deferred();
        }
    }

    /// Whether the plan, which was created at `planned_at`, should be replaced because its free space data is outdated. While
    /// no block waits, a large cluster keeps its plans for longer, because each plan lists every node.
    fn is_plan_old(&self, planned_at: Instant) -> bool {
        let age = planned_at.elapsed();
        if age < PLAN_AGE_MAX || !self.node.plan().is_active {
            return false;
        }
        self.backlog.lock().len() > 0 || age >= self.node.host.paced_interval(IDLE_PLANS_PER_SECOND)
    }

    /// Restarts the repairs after the nodes or the policy have changed. Failed copies are retried immediately, and the
    /// searches restart. If the new plan needs no replicas, the backlog is cleared instead.
    fn restart_repairs(&self) {
        if self.node.plan().is_active {
            self.backlog.lock().retry_now();
        } else {
            self.backlog.lock().clear();
        }
        self.cluster_changed.notify_one();
        self.has_work.notify_one();
    }

    /// Publishes the size and the lag of the backlog in the node's counters.
    fn update_gauges(&self) {
        let other_transfers = self.transfers.count_other_than_repairs();
        let backlog = self.backlog.lock();
        self.node.counters.under_replicated_blocks.set(backlog.missing().blocks);
        self.node.counters.under_replicated_bytes.set(backlog.missing().bytes);
        self.node.counters.queued_blocks.set((backlog.len() + other_transfers) as u64);
        self.node.counters.lag_ms.set(backlog.lag(Instant::now()).as_millis() as u64);
    }

    /// Takes batches of ready blocks from the backlog and creates their replicas, up to [`BATCHES_MAX`] batches at a
    /// time. Never returns.
    async fn run_batches(&self) {
        let mut batches = FuturesUnordered::new();
        loop {
            while batches.len() < BATCHES_MAX {
                let tasks = self.backlog.lock().take_batch(TARGET_BLOCKS_MAX, Instant::now());
                if tasks.is_empty() {
                    break;
                }
                batches.push(self.run_batch(tasks));
            }

            // A delay's expiry matters only while another batch may start.
            let ready_at =
                if batches.len() < BATCHES_MAX { self.backlog.lock().next_ready_at() } else { None };
            tokio::select! {
                biased;
                Some(()) = batches.next() => {}
                () = self.has_work.notified() => {}
                () = tokio::time::sleep_until(ready_at.unwrap_or_else(Instant::now)), if ready_at.is_some() => {}
            }
        }
    }

    /// Makes one attempt for each task, and finishes the task or schedules its next attempt. A draining node also releases
    /// the blocks that now have enough replicas elsewhere.
    async fn run_batch(&self, tasks: Vec<RepairTask>) {
        let outcomes = self.repair_batch(&tasks).await;
        assert_eq!(outcomes.len(), tasks.len(), "each task has an outcome");
        let ids: Vec<BlockId> = tasks.iter().map(|task| task.id).collect();
        self.release_drained(&ids).await;

        let is_active = self.node.plan().is_active;
        let mut backlog = self.backlog.lock();
        for (task, outcome) in tasks.iter().zip(outcomes) {
            if outcome == RepairOutcome::Retry && is_active {
                backlog.retry(task, Instant::now());
            } else {
                backlog.finish(task);
            }
        }
    }
}
