//! Pool benchmark scenarios: the nodes, their requests and events, and the requests that are measured.
//!
//! A plan is the same for simulated and for real nodes. Its length, its rates and its event times follow from an ideal LRU
//! cache with the cluster's capacity. The *eviction age* is the time after which that cache evicts an unused block.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use hearth_pool::simulation::{ClusterEvent, RequestOutcome, Scenario, SimulatedRequest};
use hearth_proto::NamespaceId;
use hearth_proto::limits::{BLOCK_BYTES_MAX, EXTENT_BYTES, SECTOR_BYTES};

use super::ideal::{IdealCache, count_requests_using};
use super::sessions::{BlockSizes, PoolWorkload};

pub(super) const NODE_COUNT: usize = 4;
/// The node that is drained or killed. The first three nodes are the voters.
const LEAVING_NODE: usize = NODE_COUNT - 1;
/// Number of requests at a time.
const CONCURRENCY: usize = 8;
/// The ideal cache writes this share of its capacity more than the requested turnovers. It is a margin for nodes that have
/// more hits, and so write less.
const EXTRA_TURNOVER: f64 = 0.1;
/// The number of each 60 sessions that uneven writers have: from 1.4 to 0.6 times the mean.
const UNEVEN_SESSIONS: [usize; NODE_COUNT] = [21, 17, 13, 9];
/// Rate of a simulated link, which is about that of loopback.
const LINK_BYTES_PER_SECOND: u64 = 1_250_000_000;
/// Goal for a cluster without events: how many points its hit rate may be below a single node's.
const STEADY_LOSS_POINTS_MAX: f64 = 1.5;
/// Goal for the measured window after an event: how many points the hit rate may be below a single node's.
const EVENT_LOSS_POINTS_MAX: f64 = 3.0;
/// The write budgets of all nodes together are this share of the rate of puts.
pub(super) const BUDGET_SHARE: f64 = 1.0 / 3.0;
pub(super) const SECONDS_PER_DAY: f64 = 86_400.0;
const WORKLOAD_TOO_SHORT: &str = "the workload is too short for this cache; lower --sessions-per-node";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum PoolScenario {
    /// All sessions are on one of four nodes.
    OneWriter,
    /// One writer among nodes with --separate-cache, as a control.
    Separate,
    /// The nodes have from 1.4 to 0.6 times the mean number of sessions.
    UnevenWriters,
    /// Each node has a quarter of the sessions, as in the following five scenarios.
    EvenWriters,
    /// The nodes restart one after the other.
    Restart,
    /// A fifth node joins, which has no sessions.
    NewNode,
    /// A node is drained and removed. Its sessions continue on the other nodes.
    Drain,
    /// Restart, new-node and drain in one run.
    Maintenance,
    /// With two replicas, a node is killed. Its sessions continue on the other nodes.
    Kill,
    /// One writer among four nodes that may together write a third of the puts. Only on real nodes.
    Budget,
    /// One node with the disks of four, which may write a third of the puts. Only on real nodes.
    BudgetOneNode,
}

/// A change of the cluster, after which the hit rate is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PlannedChange {
    RollingRestart,
    NewNode,
    Drain,
    Kill,
}

/// The disk of a node, in blocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct NodeSize {
    pub(super) capacity_blocks: usize,
    pub(super) block_bytes: u64,
}

/// The length and the blocks of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunShape {
    /// The time after which an ideal LRU cache with the capacity of the cluster evicts an unused block.
    pub(super) eviction_age: Duration,
    /// How often that cache is filled.
    pub(super) turnovers: u16,
    /// Whether the sessions have blocks of three sizes.
    pub(super) has_mixed_sizes: bool,
}

/// One run of one scenario.
pub(super) struct ScenarioPlan {
    pub(super) kind: PoolScenario,
    pub(super) scenario: Scenario,
    pub(super) sizes: BlockSizes,
    /// Bytes per day that each node may write to its disk.
    pub(super) write_budget_bytes: Option<u64>,
    /// The requests between the filling of the cache and the first event.
    pub(super) steady: MeasuredWindow,
    pub(super) after_events: Vec<MeasuredWindow>,
}

/// Consecutive requests whose hit rate is compared with that of one node.
pub(super) struct MeasuredWindow {
    pub(super) name: String,
    pub(super) requests: Range<usize>,
    /// The capacity that is available, which the single node gets.
    pub(super) reference_blocks: usize,
    /// Goal: how many points the hit rate may be below the single node's.
    pub(super) loss_points_max: Option<f64>,
}

impl PoolScenario {
    pub(super) const QUICK: &[Self] = &[Self::OneWriter, Self::UnevenWriters, Self::EvenWriters];
    pub(super) const DEFAULT: &[Self] = &[
        Self::OneWriter,
        Self::Separate,
        Self::UnevenWriters,
        Self::EvenWriters,
        Self::Maintenance,
        Self::Kill,
        Self::Budget,
        Self::BudgetOneNode,
    ];

    /// Returns the value of `--scenario`.
    pub(super) fn name(self) -> String {
        self.to_possible_value().expect("no scenario is hidden").get_name().to_owned()
    }

    pub(super) fn has_write_budget(self) -> bool {
        matches!(self, Self::Budget | Self::BudgetOneNode)
    }

    /// Whether the hit rate without events has a goal. The other scenarios are controls, or are about their events.
    fn has_steady_goal(self) -> bool {
        matches!(self, Self::OneWriter | Self::UnevenWriters | Self::EvenWriters)
    }

    /// Returns the node of a session. Scenarios with events spread their sessions evenly.
    fn home_of(self, session: usize) -> usize {
        if self == Self::UnevenWriters {
            let homes = (0..NODE_COUNT).flat_map(|node| std::iter::repeat_n(node, UNEVEN_SESSIONS[node]));
            let cycle: usize = UNEVEN_SESSIONS.iter().sum();
            // The prime interleaves the nodes within a cycle.
            return homes.cycle().nth(session * 37 % cycle).expect("a cycle does not end");
        }
        if self == Self::EvenWriters || !self.changes().is_empty() { session % NODE_COUNT } else { 0 }
    }

    /// Returns the changes of the cluster in this scenario, in the order in which they happen.
    fn changes(self) -> &'static [PlannedChange] {
        match self {
            Self::Restart => &[PlannedChange::RollingRestart],
            Self::NewNode => &[PlannedChange::NewNode],
            Self::Drain => &[PlannedChange::Drain],
            Self::Maintenance => {
                &[PlannedChange::RollingRestart, PlannedChange::NewNode, PlannedChange::Drain]
            }
            Self::Kill => &[PlannedChange::Kill],
            _ => &[],
        }
    }
}

impl PlannedChange {
    fn name(self) -> &'static str {
        match self {
            Self::RollingRestart => "during and after a rolling restart",
            Self::NewNode => "after a new node",
            Self::Drain => "after a drain",
            Self::Kill => "after a killed node",
        }
    }

    /// Returns the length of the window that is measured from the start of this change, in eviction ages. A rolling
    /// restart gets two, because the restarts themselves take the first.
    fn eviction_ages(self) -> usize {
        if self == Self::RollingRestart { 2 } else { 1 }
    }
}

impl NodeSize {
    /// Chooses the largest block size with which `block_count` blocks fit into a disk of `extents`. The resulting
    /// capacity may be a few blocks higher, because records consist of whole sectors. Fails if that size is not a valid
    /// one.
    pub(super) fn new(extents: usize, block_count: usize) -> anyhow::Result<Self> {
        let extent_sectors = EXTENT_BYTES / SECTOR_BYTES;
        let record_sectors = extent_sectors / block_count.div_ceil(extents);
        // The last sector of a record is for its footer.
        let block_bytes = record_sectors.saturating_sub(1) * SECTOR_BYTES;
        ensure!(
            (1..=BLOCK_BYTES_MAX).contains(&block_bytes),
            "{block_count} blocks cannot fill {extents} extents; change --disk-extents or --sessions-per-node"
        );
        let capacity_blocks = extents * (extent_sectors / record_sectors);
        Ok(Self { capacity_blocks, block_bytes: block_bytes as u64 })
    }
}

impl ScenarioPlan {
    /// Plans one run of the scenario `kind`: its nodes, requests, rates, events and measured windows.
    ///
    /// The requests are paced for the eviction age of the `shape`. Fails if `workload` has too few requests for the run.
    pub(super) fn new(
        kind: PoolScenario,
        workload: &PoolWorkload,
        size: NodeSize,
        shape: RunShape,
        seed: u64,
    ) -> anyhow::Result<Self> {
        let sizes = if shape.has_mixed_sizes { BlockSizes::mixed(workload) } else { BlockSizes::default() };
        let replicas = if kind == PoolScenario::Kill { 2 } else { 1 };
        let total_blocks = NODE_COUNT * size.capacity_blocks;
        let available_blocks = total_blocks / replicas as usize;
        let mut requests = Vec::new();
        for turn in &workload.requests {
            let home = kind.home_of(turn.session);
            requests.push(SimulatedRequest {
                home,
                namespace: NamespaceId::DEFAULT,
                blocks: turn.blocks.clone(),
            });
        }

        // The ideal cache is full at the request `filled_at`. At `written_at` it has had all its turnovers.
        let ideal = IdealCache::lru(available_blocks).replay(&requests, &sizes, seed);
        let filled_at =
            count_requests_using(requests.iter(), available_blocks).context(WORKLOAD_TOO_SHORT)?;
        let written_blocks = ((f64::from(shape.turnovers) + EXTRA_TURNOVER) * available_blocks as f64) as u64;
        let written_at = count_requests_putting(&ideal, written_blocks).context(WORKLOAD_TOO_SHORT)?;
        // The requests of one eviction age together use as many blocks as the cache holds. They are counted backwards from
        // `written_at`.
        let age_requests = count_requests_using(requests[..written_at].iter().rev(), available_blocks)
            .context(WORKLOAD_TOO_SHORT)?;
        // The changes are at the end of the run. Before them, the cache is full for at least half an eviction age.
        let change_ages: usize = kind.changes().iter().map(|change| change.eviction_ages()).sum();
        let change_requests = change_ages * age_requests;
        let end = written_at.max(filled_at + age_requests.div_ceil(2) + change_requests);
        ensure!(end <= requests.len(), WORKLOAD_TOO_SHORT);
        requests.truncate(end);

        // Write budgets are shares of the rate at which the ideal cache receives new bytes.
        let request_interval = shape.eviction_age.div_f64(age_requests as f64);
        let writing_s = request_interval.as_secs_f64() * written_at as f64;
        let put_bytes_per_second = (written_blocks * size.block_bytes) as f64 / writing_s;
        let capacity_blocks = match kind {
            PoolScenario::BudgetOneNode => vec![total_blocks],
            _ => vec![size.capacity_blocks; NODE_COUNT],
        };
        let budget_bytes =
            BUDGET_SHARE * put_bytes_per_second * SECONDS_PER_DAY / capacity_blocks.len() as f64;

        let scenario = Scenario {
            capacity_blocks,
            block_bytes: size.block_bytes,
            replicas,
            is_pooled: kind != PoolScenario::Separate,
            has_drives: true,
            transfer_bytes_per_second: 0,
            link_bytes_per_second: LINK_BYTES_PER_SECOND,
            concurrency: CONCURRENCY,
            request_interval,
            requests,
            events: Vec::new(),
            seed,
        };
        let steady = MeasuredWindow {
            name: kind.name(),
            requests: filled_at..end - change_requests,
            reference_blocks: available_blocks,
            loss_points_max: kind.has_steady_goal().then_some(STEADY_LOSS_POINTS_MAX),
        };
        let write_budget_bytes = kind.has_write_budget().then_some(budget_bytes as u64);
        let mut plan = Self { kind, scenario, sizes, write_budget_bytes, steady, after_events: Vec::new() };
        plan.schedule_changes(workload, size, age_requests);
        Ok(plan)
    }

    /// Adds the cluster events of the scenario's changes, one change after the other from the end of the steady window,
    /// and a measured window for each change. `age_requests` is the number of requests in one eviction age.
    fn schedule_changes(&mut self, workload: &PoolWorkload, size: NodeSize, age_requests: usize) {
        let mut start = self.steady.requests.end;
        let mut node_count = NODE_COUNT;
        for &change in self.kind.changes() {
            let events = &mut self.scenario.events;
            match change {
                PlannedChange::RollingRestart => {
                    for node in 0..NODE_COUNT {
                        let restart_at = start + node * age_requests / NODE_COUNT;
                        events.push((restart_at, ClusterEvent::Restart(node)));
                    }
                }
                PlannedChange::NewNode => {
                    events.push((start, ClusterEvent::AddNode { capacity_blocks: size.capacity_blocks }));
                    node_count += 1;
                }
                PlannedChange::Drain => {
                    events.push((start, ClusterEvent::Drain(LEAVING_NODE)));
                    self.move_sessions_of_leaving_node(workload, start);
                    node_count -= 1;
                }
                PlannedChange::Kill => {
                    events.push((start, ClusterEvent::Kill(LEAVING_NODE)));
                    self.move_sessions_of_leaving_node(workload, start);
                    node_count -= 1;
                }
            }
            let end = start + change.eviction_ages() * age_requests;
            self.after_events.push(MeasuredWindow {
                name: format!("{}, {}", self.kind.name(), change.name()),
                requests: start..end,
                reference_blocks: node_count * size.capacity_blocks / self.scenario.replicas as usize,
                loss_points_max: Some(EVENT_LOSS_POINTS_MAX),
            });
            start = end;
        }
        assert_eq!(start, self.scenario.requests.len());
    }

    /// Spreads the sessions of [`LEAVING_NODE`] over the other nodes, for all requests from the index `start` on.
    fn move_sessions_of_leaving_node(&mut self, workload: &PoolWorkload, start: usize) {
        for (request, turn) in self.scenario.requests.iter_mut().zip(&workload.requests).skip(start) {
            if request.home == LEAVING_NODE {
                // The leaving node is the last one, so its index is also the number of the other nodes.
                request.home = turn.session % LEAVING_NODE;
            }
        }
    }
}

/// Returns the bytes that a block of the scenario takes in memory and on a disk: its payload and a sector for the footer.
pub(super) fn record_bytes(scenario: &Scenario) -> u64 {
    scenario.block_bytes + SECTOR_BYTES as u64
}

/// Returns how many requests, from the start of `outcomes`, are needed to put `block_count` blocks. Returns `None` if all
/// requests together put fewer.
fn count_requests_putting(outcomes: &[RequestOutcome], block_count: u64) -> Option<usize> {
    let mut put_blocks = 0;
    for (index, outcome) in outcomes.iter().enumerate() {
        put_blocks += outcome.put_blocks;
        if put_blocks >= block_count {
            return Some(index + 1);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_capacity_limits_the_hits_of_generated_sessions() {
        let workload = PoolWorkload::generate(NODE_COUNT * 64, 3, 1);
        let size = NodeSize::new(1, 64 * workload.session_blocks).unwrap();
        let shape = RunShape { eviction_age: Duration::from_secs(8), turnovers: 3, has_mixed_sizes: false };
        let plan = ScenarioPlan::new(PoolScenario::Maintenance, &workload, size, shape, 1).unwrap();
        let hit_percent = |capacity_blocks| {
            let outcomes = IdealCache::lru(capacity_blocks).replay(&plan.scenario.requests, &plan.sizes, 1);
            let full = &outcomes[plan.steady.requests.start..];
            let hits: u64 = full.iter().map(|outcome| outcome.hit_blocks).sum();
            let requested: u64 = full.iter().map(|outcome| outcome.requested_blocks).sum();
            100 * hits / requested
        };
        assert!(hit_percent(NODE_COUNT * size.capacity_blocks) >= 78);
        assert!(hit_percent(size.capacity_blocks) <= 60);
        let references: Vec<usize> = plan.after_events.iter().map(|window| window.reference_blocks).collect();
        assert_eq!(references, [4 * 512, 5 * 512, 4 * 512]);
    }
}
