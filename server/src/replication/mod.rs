//! Replication: copies new blocks to other nodes, and restores replicas that were lost with a node or are
//! on a draining one.
//!
//! For each block, one of its replica nodes is responsible, as determined by [`hearth_cluster::assignment`].
//! That node sends the missing replicas. All nodes compute the same result from the directory, so no
//! coordination is needed.
//!
//! The directory also serves as the persistent list of work, so a restart loses nothing. Each node searches
//! it for missing replicas after a change of the nodes or the policy, and periodically. If one replica of
//! each block is enough, there are no searches. Blocks that a full node evicted are not copied again until
//! the next search; otherwise full nodes would copy forever.
//!
//! Engines have priority: the number and size of concurrent copies is limited, repairs and drains have a rate
//! limit, disk reads for copies wait behind all others, and a copy does not count as a use of the block.

mod copy;
mod counters;
pub(crate) mod drain;
mod new_blocks;
pub(crate) mod pool;
mod prefetch;
pub(crate) mod purge;
mod queue;
mod search;
mod stabilization;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use hearth_cluster::{Cluster, RateLimiter};
use hearth_proto::limits::CONNECTION_BLOCKS_IN_FLIGHT_MAX;
use hearth_proto::v1::NodeState;
use hearth_proto::{BlockId, NodeId, v1};
use hearth_store::Store;

use self::copy::{CopyJob, CopyOutcome};
use self::queue::{COPY_QUEUE_MAX, CopyQueue, CopyTask, RecentCopies};
use self::search::{MissingReplica, ReplicationPlan, Search, SearchScope, SearchStep};
use self::stabilization::StabilizationPeriod;
use crate::peers::{BlockPeers, OwnRails};

pub(crate) use counters::ReplicationCounters;
pub(crate) use new_blocks::NewBlocks;
pub(crate) use prefetch::{PrefetchTarget, Prefetcher};

/// Rate limit for the repairs and drains of all nodes together, unless the policy sets one.
const REPAIR_BYTES_PER_SECOND_DEFAULT: u64 = 512 << 20;
/// Largest number of concurrent copies that one node sends.
const COPIES_IN_FLIGHT_MAX: usize = 16;
/// Largest number of these copies that can be new blocks. The others are reserved for repairs.
const NEW_BLOCK_COPIES_IN_FLIGHT_MAX: usize = 12;
/// Payload size of concurrent copies above which no further one starts. One repair may start regardless, because a few
/// large new blocks reach this size and would otherwise postpone all repairs.
const COPY_BYTES_IN_FLIGHT_MAX: usize = 64 << 20;
/// Number of attempts to copy a block before it is left to the next search.
const COPY_ATTEMPTS_MAX: u32 = 3;
/// Interval at which the state of the cluster is checked.
const REPAIR_TICK_MS: u64 = 100;
/// Number of searches after a change. Blocks that nodes reported just before the change may be missing in the
/// directory at the first one. The pause doubles unless the last search found fewer missing replicas.
const REPAIR_SEARCHES_MIN: u32 = 4;
/// Interval of periodic searches. They find replicas that were lost without a change of the nodes, for
/// example by disk errors.
const REPAIR_SEARCH_INTERVAL_MS: u64 = 3_600_000;
/// Largest age of the information about free space on other nodes.
const FREE_SPACE_AGE_MS_MAX: u64 = 1_000;
/// Pause before a search is repeated because replicas are still missing. It doubles while searches
/// make no progress.
const REPAIR_RESCAN_MS: u64 = 2_000;
/// Longest pause between repeated searches.
const REPAIR_RESCAN_MS_MAX: u64 = 60_000;

const _: () = {
    assert!(NEW_BLOCK_COPIES_IN_FLIGHT_MAX < COPIES_IN_FLIGHT_MAX);
    assert!(COPIES_IN_FLIGHT_MAX <= CONNECTION_BLOCKS_IN_FLIGHT_MAX);
    assert!(REPAIR_TICK_MS <= REPAIR_RESCAN_MS && REPAIR_RESCAN_MS <= REPAIR_RESCAN_MS_MAX);
};

/// How long background work on a storage node waits for a directory node.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(2);
const SEARCH_DELAY_MIN: Duration = Duration::from_millis(REPAIR_RESCAN_MS);
const SEARCH_DELAY_MAX: Duration = Duration::from_millis(REPAIR_RESCAN_MS_MAX);
/// Interval of periodic searches.
const SEARCH_INTERVAL: Duration = Duration::from_millis(REPAIR_SEARCH_INTERVAL_MS);
const PLAN_AGE_MAX: Duration = Duration::from_millis(FREE_SPACE_AGE_MS_MAX);
/// Plans that idle nodes together create per second. A plan lists every node, so large clusters keep theirs for longer.
const IDLE_PLANS_PER_SECOND: u32 = 10;
/// Burst allowance of the rate limit: after an idle period, the bytes for this much time may be sent at once.
const RATE_BURST: Duration = Duration::from_millis(125);

/// The parts of the node that replication uses.
pub(crate) struct ReplicatorParts {
    pub(crate) cluster: Cluster,
    pub(crate) store: Store,
    pub(crate) new_blocks: Arc<NewBlocks>,
    pub(crate) counters: Arc<ReplicationCounters>,
    pub(crate) own_rails: Option<OwnRails>,
    /// Time that unreachable nodes have to return before their blocks are copied.
    pub(crate) grace: Duration,
}

/// The replication task of a node.
pub(crate) struct Replicator {
    parts: ReplicatorParts,
    plan: Arc<ReplicationPlan>,
    addresses: Arc<Vec<(NodeId, String)>>,
    /// The revision of the list of nodes that was observed last, and how many of them were up and draining.
    nodes_revision: u64,
    up_nodes: u64,
    draining_nodes: u64,
    stabilization: StabilizationPeriod,
    queue: CopyQueue,
    recent_copies: RecentCopies,
    rate_limiter: RateLimiter,
    peers: Arc<BlockPeers>,
    in_flight: FuturesUnordered<BoxFuture<'static, CopyOutcome>>,
    new_in_flight: usize,
    bytes_in_flight: usize,
    search: Option<Search>,
    /// Time of the next search, if one is scheduled.
    search_at: Option<Instant>,
    /// Pause before the next search. It grows while searches find no fewer missing replicas than before.
    search_delay: Duration,
    last_found_blocks: u64,
    /// Number of searches that remain after a change, whatever they find. See [`REPAIR_SEARCHES_MIN`].
    required_searches: u32,
    last_search_at: Instant,
    plan_created_at: Instant,
    /// Whether missing replicas were found that are not in the queue.
    has_omitted: bool,
    /// Whether there can be work: the policy requires replicas, or this node is draining.
    is_active: bool,
    is_draining: bool,
}

impl Replicator {
    pub(crate) fn new(parts: ReplicatorParts) -> Self {
        Self {
            plan: Arc::default(),
            addresses: Arc::default(),
            nodes_revision: u64::MAX,
            up_nodes: 0,
            draining_nodes: 0,
            stabilization: StabilizationPeriod::new(parts.grace),
            queue: CopyQueue::default(),
            recent_copies: RecentCopies::default(),
            rate_limiter: RateLimiter::new(REPAIR_BYTES_PER_SECOND_DEFAULT, RATE_BURST, Instant::now()),
            peers: Arc::new(BlockPeers::new(parts.own_rails.clone())),
            in_flight: FuturesUnordered::new(),
            new_in_flight: 0,
            bytes_in_flight: 0,
            search: None,
            search_at: None,
            search_delay: SEARCH_DELAY_MIN,
            last_found_blocks: u64::MAX,
            required_searches: 0,
            last_search_at: Instant::now(),
            plan_created_at: Instant::now(),
            has_omitted: false,
            is_active: false,
            is_draining: false,
            parts,
        }
    }

    /// Runs until the future is dropped, which aborts the copies in flight.
    pub(crate) async fn run(mut self) {
        let mut ticks = tokio::time::interval(Duration::from_millis(REPAIR_TICK_MS));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let new_blocks = Arc::clone(&self.parts.new_blocks);
        loop {
            let resume_at = self.start_copies(Instant::now());
            tokio::select! {
                _ = ticks.tick() => {
                    self.observe_cluster(Instant::now());
                    self.report_queue(Instant::now());
                }
                (blocks, lost) = new_blocks.next() => {
                    self.enqueue_new_blocks(blocks, lost, Instant::now());
                }
                Some(copied) = self.in_flight.next() => self.finish_copy(copied, Instant::now()),
                step = next_search_step(&mut self.search, &self.parts, &self.plan) => {
                    self.handle_search_step(step, Instant::now());
                }
                () = sleep_until(resume_at) => {}
            }
        }
    }

    fn report_queue(&self, now: Instant) {
        let lag = self.queue.new_ready_at().map(|ready_at| now.saturating_duration_since(ready_at));
        self.parts.counters.lag_ms.set(lag.unwrap_or_default().as_millis() as u64);
        self.parts.counters.queued_blocks.set(self.queue.unfinished_len() as u64);
        // A search also counts new blocks that are about to be copied, and their copies do not lower its result.
        let has_repairs = self.queue.missing_len() > 0 || self.in_flight.len() > self.new_in_flight;
        if !has_repairs && !self.has_omitted && self.search.is_none() {
            self.parts.counters.under_replicated_blocks.set(0);
            self.parts.counters.under_replicated_bytes.set(0);
        }
    }

    /// Checks the state of the cluster, and schedules or cancels searches.
    fn observe_cluster(&mut self, now: Instant) {
        let cluster = &self.parts.cluster;
        let (revision, policy) = (cluster.nodes_revision(), cluster.replication_policy());
        let is_new_revision = std::mem::replace(&mut self.nodes_revision, revision) != revision;
        let changed = is_new_revision && self.stabilization.observe(&cluster.nodes(), now);
        let is_draining =
            cluster.node(cluster.node_id()).is_some_and(|own| own.state() == NodeState::Draining);
        let drain_began = is_draining && !self.is_draining;
        self.is_draining = is_draining;
        let is_active = (is_draining || policy.replicas_max() > 1) && cluster.incarnation().is_some();
        if is_active != self.is_active {
            self.is_active = is_active;
            self.parts.new_blocks.set_enabled(is_active);
        }
        if !is_active {
            self.deactivate();
            return;
        }
        let has_policy_changed = policy != self.plan.policy;
        let is_interval_over = now.saturating_duration_since(self.last_search_at) >= SEARCH_INTERVAL;
        if changed || has_policy_changed || drain_began {
            let nodes = cluster.nodes();
            let count = |state| nodes.iter().filter(|node| node.state() == state).count() as u64;
            (self.up_nodes, self.draining_nodes) = (count(NodeState::Up), count(NodeState::Draining));
            self.peers.retain(&nodes);
            let address = |node: &v1::Node| (NodeId(node.node_id), node.data_address.clone());
            self.addresses = Arc::new(nodes.iter().map(address).collect());
        }
        if changed || has_policy_changed || drain_began || is_interval_over {
            self.search_at = Some(now);
            self.last_search_at = now;
            (self.search_delay, self.last_found_blocks, self.required_searches) =
                (SEARCH_DELAY_MIN, u64::MAX, REPAIR_SEARCHES_MIN);
        }
        let (age, has_work) =
            (now.saturating_duration_since(self.plan_created_at), self.queue.unfinished_len() > 0);
        let is_old =
            age >= PLAN_AGE_MAX && (has_work || age >= cluster.paced_interval(IDLE_PLANS_PER_SECOND));
        if is_old || changed || has_policy_changed || drain_began {
            self.plan = Arc::new(ReplicationPlan { assignment: cluster.assignment(), policy });
            self.plan_created_at = now;
            self.rate_limiter.set_rate(self.rate_share(), now);
        }
        self.update_search(now);
    }

    /// Returns this node's share of the rate limit.
    fn rate_share(&self) -> u64 {
        let all = self.plan.policy.cluster.repair_bytes_per_second;
        let all = if all == 0 { REPAIR_BYTES_PER_SECOND_DEFAULT } else { all };
        // With one replica only draining nodes send copies.
        let repairing_nodes = if self.plan.policy.replicas_max() > 1 { self.up_nodes } else { 0 };
        match self.is_draining {
            true => divide_rate(all, self.draining_nodes, repairing_nodes),
            false => divide_rate(all, repairing_nodes, self.draining_nodes),
        }
    }

    fn update_search(&mut self, now: Instant) {
        // A drain does not wait for the stabilization period, because an operator requested it.
        let scope = match self.stabilization.has_elapsed(now) {
            true => Some(SearchScope::All),
            false => self.is_draining.then_some(SearchScope::OnlyOnDraining),
        };
        if self.search.as_ref().is_some_and(|search| search.scope() == SearchScope::All)
            && scope != Some(SearchScope::All)
        {
            self.search = None;
            self.search_at = Some(now);
        }
        // Wait until the queue has space for the results.
        let has_capacity = self.queue.missing_len() < COPY_QUEUE_MAX / 2;
        let is_due = has_capacity && self.search_at.is_some_and(|at| at <= now);
        let Some(scope) = scope.filter(|_| is_due && self.search.is_none()) else { return };
        self.search_at = None;
        self.has_omitted = false;
        if scope == SearchScope::All {
            self.stabilization.reset();
        }
        self.search = Some(Search::new(scope, &self.parts.store));
    }

    /// Discards all pending work, because nothing needs to be copied.
    fn deactivate(&mut self) {
        self.queue.clear();
        self.search = None;
        self.search_at = None;
        self.has_omitted = false;
        self.plan = Arc::default();
    }

    fn enqueue_new_blocks(&mut self, blocks: Vec<(BlockId, u32)>, lost: bool, now: Instant) {
        if !self.is_active {
            return;
        }
        let mut all = !lost;
        for (id, payload_len) in blocks {
            all &= self.queue.push_new(CopyTask { id, payload_len, is_new: true, attempts: 0 }, now);
        }
        if !all {
            self.schedule_search(now);
        }
    }

    fn handle_search_step(&mut self, step: SearchStep, now: Instant) {
        let totals = match step {
            SearchStep::Missing(found) => return self.enqueue_missing(found),
            SearchStep::Done(totals) => totals,
        };
        self.search = None;
        self.parts.counters.under_replicated_blocks.set(totals.blocks);
        self.parts.counters.under_replicated_bytes.set(totals.bytes);
        self.parts.counters.searches.add(1);
        // If the nodes lack space, each new replica evicts another one. Search less often when that
        // brings no progress.
        let is_shrinking = totals.blocks < self.last_found_blocks;
        self.last_found_blocks = totals.blocks;
        self.search_delay =
            if is_shrinking { SEARCH_DELAY_MIN } else { (self.search_delay * 2).min(SEARCH_DELAY_MAX) };
        self.required_searches = self.required_searches.saturating_sub(1);
        if self.is_draining || self.required_searches > 0 || self.has_omitted {
            self.schedule_search(now);
        }
    }

    fn enqueue_missing(&mut self, found: Vec<MissingReplica>) {
        for MissingReplica { id, payload_len, rank } in found {
            let Some(rank) = rank else { continue };
            let task = CopyTask { id, payload_len, is_new: false, attempts: 0 };
            self.has_omitted |= !self.queue.push_missing(task, rank);
        }
    }

    fn schedule_search(&mut self, now: Instant) {
        let at = now + self.search_delay;
        self.search_at = Some(self.search_at.map_or(at, |before| before.min(at)));
    }

    /// Starts as many copies as the limits allow. Returns the time at which another one can start, unless
    /// that depends on other events.
    fn start_copies(&mut self, now: Instant) -> Option<Instant> {
        while self.is_active
            && self.in_flight.len() < COPIES_IN_FLIGHT_MAX
            && (self.bytes_in_flight < COPY_BYTES_IN_FLIGHT_MAX || self.in_flight.len() == self.new_in_flight)
        {
            let may_be_new = self.new_in_flight < NEW_BLOCK_COPIES_IN_FLIGHT_MAX
                && self.bytes_in_flight < COPY_BYTES_IN_FLIGHT_MAX;
            if let Some(task) = may_be_new.then(|| self.queue.pop_new(now)).flatten() {
                self.start_copy(task, now);
                continue;
            }
            let new_ready_at = self.queue.new_ready_at().filter(|_| may_be_new);
            let Some(len) = self.queue.next_missing_len() else { return new_ready_at };
            let wait = self.rate_limiter.wait(now);
            if !wait.is_zero() {
                return Some(new_ready_at.map_or(now + wait, |ready_at| ready_at.min(now + wait)));
            }
            self.rate_limiter.consume(u64::from(len), now);
            if let Some(task) = self.queue.pop_missing() {
                self.start_copy(task, now);
            }
        }
        None
    }

    fn start_copy(&mut self, task: CopyTask, now: Instant) {
        self.new_in_flight += usize::from(task.is_new);
        self.bytes_in_flight += task.payload_len as usize;
        let job = CopyJob {
            cluster: self.parts.cluster.clone(),
            store: self.parts.store.clone(),
            peers: Arc::clone(&self.peers),
            plan: Arc::clone(&self.plan),
            addresses: Arc::clone(&self.addresses),
        };
        self.in_flight.push(Box::pin(job.run(task, self.recent_copies.nodes(&task.id, now))));
    }

    fn finish_copy(&mut self, copied: CopyOutcome, now: Instant) {
        let CopyOutcome { mut task, copied_to, failures, should_retry } = copied;
        self.new_in_flight -= usize::from(task.is_new);
        self.bytes_in_flight -= task.payload_len as usize;
        self.queue.finish(&task.id);
        let counters = &self.parts.counters;
        counters.copied_blocks.add(copied_to.len() as u64);
        counters.copied_bytes.add(copied_to.len() as u64 * u64::from(task.payload_len));
        counters.copy_failures.add(u64::from(failures));
        if !task.is_new {
            // The rate limiter already counted the first replica when the copy started.
            let others = (copied_to.len() as u64 + u64::from(failures)).saturating_sub(1);
            self.rate_limiter.consume(others * u64::from(task.payload_len), now);
        }
        if !task.is_new && !should_retry {
            counters.under_replicated_blocks.subtract(1);
            counters.under_replicated_bytes.subtract(u64::from(task.payload_len));
        }
        copied_to.into_iter().for_each(|node| self.recent_copies.insert(task.id, node, now));
        if !should_retry || !self.is_active {
            return;
        }
        task.attempts += 1;
        let rank = self.parts.store.eviction_rank(&task.id);
        let is_queued = match rank {
            Some(_) if task.attempts >= COPY_ATTEMPTS_MAX => false,
            Some(_) if task.is_new => self.queue.push_new(task, now),
            Some(rank) => self.queue.push_missing(task, rank),
            None => true,
        };
        if !is_queued {
            self.has_omitted = true;
            self.schedule_search(now);
        }
    }
}

/// Returns the rate of one of `senders`, which all drain or all repair. If `other_senders` of the other kind exist, each
/// kind has half of the rate. Equal shares would leave a draining node a thousandth in a large cluster.
fn divide_rate(bytes_per_second: u64, senders: u64, other_senders: u64) -> u64 {
    (bytes_per_second / (1 + other_senders.min(1)) / senders.max(1)).max(1)
}

/// Waits for the next step of a search. Without a search, it waits forever.
async fn next_search_step(
    search: &mut Option<Search>,
    parts: &ReplicatorParts,
    plan: &Arc<ReplicationPlan>,
) -> SearchStep {
    match search {
        Some(search) => search.step(&parts.cluster, &parts.store, plan).await,
        None => std::future::pending().await,
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_of_a_drain_does_not_depend_on_the_size_of_the_cluster() {
        assert_eq!(divide_rate(6_000, 1, 0), 6_000);
        for repairing in [2, 1_000] {
            assert_eq!(divide_rate(6_000, 1, repairing), 3_000);
            assert_eq!(divide_rate(6_000, repairing, 1) * repairing, 3_000);
        }
    }
}
