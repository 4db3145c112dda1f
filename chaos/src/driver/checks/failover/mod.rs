//! The failover check: no acknowledged report, claim or pin is lost, and writes resume soon after the loss of a leader.
//!
//! A writer reports one new block after another to the directory, with consecutive sequence numbers. If an acknowledged
//! report were lost, the next one would be rejected with a gap. After a leader fault, the measured outage ends when a write
//! that started after the fault is acknowledged. Each such fault is a round, in which blocks are also claimed, put and
//! pinned.

mod claims_and_pins;
mod writer;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hearth_harness::{TIMEOUT, TestCluster};
use hearth_proto::GroupId;
use hearth_proto::limits::RAFT_ELECTION_MS_MAX;
use hearth_workload::{Figure, Goal};

use self::claims_and_pins::ClaimsAndPins;
use self::writer::{Writer, commit_control_write};
use crate::driver::checker::{ActiveFault, CheckReport, Checker, summarize_times};
use crate::driver::cluster::FaultCluster;
use crate::driver::fault::Fault;

/// Goal for the time without writes, at the 99th percentile.
const OUTAGE_GOAL_MS: f64 = 1_000.0;
/// Time of writes before the first fault, in which no election should occur.
const STEADY_DURATION: Duration = Duration::from_secs(3);
const _: () = assert!(
    RAFT_ELECTION_MS_MAX < STEADY_DURATION.as_millis() as u64,
    "an election without a fault needs an election timeout to pass"
);

pub(super) struct FailoverChecker {
    writer: Writer,
    claims_and_pins: ClaimsAndPins,
    steady_figures: Vec<Figure>,
    /// The leaders before the current fault.
    control_leader: usize,
    directory_leader: usize,
    /// Times from a fault until a write succeeds, by the fault and the kind of write.
    outages: BTreeMap<(Fault, &'static str), Vec<Duration>>,
}

impl FailoverChecker {
    /// Starts the writer, and measures its rate and the elections for [`STEADY_DURATION`] without faults.
    pub(super) async fn start(cluster: &mut FaultCluster) -> anyhow::Result<Self> {
        let writer = Writer::start(cluster.channels());
        let control_leader = cluster.processes.wait_leader(GroupId::CONTROL.0).await?;

        let terms_before = sum_terms(cluster, control_leader).await?;
        tokio::time::sleep(STEADY_DURATION).await;
        let elections = sum_terms(cluster, control_leader).await? - terms_before;
        let writes_per_second = writer.acknowledged() as f64 / STEADY_DURATION.as_secs_f64();
        let steady_figures = vec![
            Figure::new("rate of one writer without faults", "writes/s", writes_per_second),
            Figure::new("elections without a fault", "elections", elections as f64)
                .with_goal(Goal::AtMost(0.0)),
        ];

        Ok(Self {
            writer,
            claims_and_pins: ClaimsAndPins::default(),
            steady_figures,
            control_leader,
            // `before_fault` finds both leaders before they are used.
            directory_leader: control_leader,
            outages: BTreeMap::new(),
        })
    }

    /// Runs while a leader is killed or paused. Measures the time from the start of `fault` until the directory, the
    /// control group and claims each accept a write again. Then pins new blocks and renews the claims, which later faults
    /// must not lose.
    async fn run_round(&mut self, cluster: &FaultCluster, fault: &ActiveFault) -> anyhow::Result<()> {
        let halted = fault.halted_nodes[0];
        self.writer.avoid_node(Some(halted));
        let mut survivor_channels = cluster.current_channels().channels;
        survivor_channels.remove(halted);
        let survivor = (halted + 1) % cluster.node_count();
        let client = cluster.workload_client(survivor).current()?;

        let (directory_outage, control_outage, claim_outage) = tokio::try_join!(
            self.writer.wait_acknowledged_after(fault.began_at),
            commit_control_write(&survivor_channels, fault.began_at),
            self.claims_and_pins.claim_block(&client, fault.began_at),
        )?;
        self.record_outage(fault, "any group", control_outage.max(directory_outage));
        self.record_outage(fault, "claims", claim_outage);
        if halted == self.control_leader {
            self.record_outage(fault, "control", control_outage);
        }
        if halted == self.directory_leader {
            self.record_outage(fault, "directory", directory_outage);
        }

        self.claims_and_pins.put_and_pin(&client).await?;
        self.claims_and_pins.renew_claims(&client, cluster.clock_advance).await
    }

    /// Records how long writes of one `kind` were unavailable after `fault`, for the report.
    fn record_outage(&mut self, fault: &ActiveFault, kind: &'static str, outage: Duration) {
        self.outages.entry((fault.fault, kind)).or_default().push(outage);
    }
}

#[tonic::async_trait(?Send)]
impl Checker for FailoverChecker {
    async fn before_fault(&mut self, cluster: &mut FaultCluster, fault: Fault) -> anyhow::Result<()> {
        if fault.targets_leader() {
            // A node that still applies old entries would prolong the measured time.
            wait_until_caught_up(cluster).await?;
            self.control_leader = cluster.processes.wait_leader(GroupId::CONTROL.0).await?;
            self.directory_leader = cluster.processes.wait_leader(GroupId::DIRECTORY.0).await?;
        }
        Ok(())
    }

    async fn during_fault(&mut self, cluster: &FaultCluster, fault: &ActiveFault) -> anyhow::Result<()> {
        if let Some(emptied) = fault.emptied_node {
            self.claims_and_pins.forget_blocks_of(emptied);
        }
        if fault.fault.targets_leader() {
            self.run_round(cluster, fault).await?;
        }
        Ok(())
    }

    async fn after_recovery(&mut self, cluster: &FaultCluster) -> anyhow::Result<()> {
        self.writer.avoid_node(None);
        let client = cluster.processes.client(0).await?;
        self.claims_and_pins.renew_claims(&client, cluster.clock_advance).await
    }

    async fn finish(mut self: Box<Self>, cluster: &FaultCluster) -> anyhow::Result<CheckReport> {
        // This write would be rejected if the last fault had lost an earlier one.
        self.writer.wait_acknowledged_after(Instant::now()).await?;
        let acknowledged = self.writer.stop().await?;

        let mut report = self.claims_and_pins.verify(cluster).await?;
        let expected_blocks = acknowledged + self.claims_and_pins.kept_block_count();
        report.violations.extend(find_incomplete_directories(cluster, expected_blocks).await?);
        if self.outages.is_empty() {
            report.inconclusive =
                Some("no leader was killed or paused; add kill-leader or pause-leader".into());
        }

        report.figures.push(Figure::new("writes acknowledged", "writes", acknowledged as f64));
        report.figures.append(&mut self.steady_figures);
        for ((fault, kind), outages) in &self.outages {
            let name = format!("{fault:?}, {kind} without writes");
            report.figures.extend(summarize_times(&name, outages, Some(OUTAGE_GOAL_MS)));
        }
        Ok(report)
    }
}

/// Returns the sum of the terms of all Raft groups on `node`. Each election increases it, so the difference of two sums
/// counts elections.
async fn sum_terms(cluster: &FaultCluster, node: usize) -> anyhow::Result<u64> {
    let status = cluster.processes.status(node).await?;
    Ok(status.groups.iter().map(|group| group.term).sum())
}

/// Returns a violation for each node whose directory does not reach `expected_blocks` within [`TIMEOUT`].
async fn find_incomplete_directories(
    cluster: &FaultCluster,
    expected_blocks: u64,
) -> anyhow::Result<Vec<String>> {
    let mut violations = Vec::new();
    for node in cluster.directory_nodes() {
        // A node without groups has no copy of the directory.
        if cluster.processes.status(node).await?.groups.is_empty() {
            continue;
        }
        let has_all = async || {
            cluster.processes.committed_blocks(node).await.is_ok_and(|count| count >= expected_blocks)
        };
        let what = format!("INV-ACK: the directory of node {node} has {expected_blocks} acknowledged blocks");
        if let Err(error) = TestCluster::wait_until(&what, TIMEOUT, has_all).await {
            violations.push(error.to_string());
        }
    }
    Ok(violations)
}

/// Reads the highest applied index of each group among all nodes, and waits until every node has reached these indexes.
async fn wait_until_caught_up(cluster: &FaultCluster) -> anyhow::Result<()> {
    let mut highest_indexes = BTreeMap::<u32, u64>::new();
    for node in cluster.directory_nodes() {
        for group in cluster.processes.status(node).await?.groups {
            let highest_index = highest_indexes.entry(group.group_id).or_default();
            *highest_index = group.applied_index.max(*highest_index);
        }
    }

    for node in cluster.directory_nodes() {
        let has_caught_up = async || has_applied(cluster, node, &highest_indexes).await;
        TestCluster::wait_until(&format!("node {node} catches up"), TIMEOUT, has_caught_up).await?;
    }
    Ok(())
}

/// Whether `node` responds, and each of its groups has applied its log at least up to the index that `indexes` has for the
/// group's id.
async fn has_applied(cluster: &FaultCluster, node: usize, indexes: &BTreeMap<u32, u64>) -> bool {
    let Ok(status) = cluster.processes.status(node).await else { return false };
    status.groups.iter().all(|group| {
        let required_index = indexes.get(&group.group_id).copied().unwrap_or(0);
        group.applied_index >= required_index
    })
}
