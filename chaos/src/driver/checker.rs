//! The interface between the driver and a check.

use std::time::{Duration, Instant};

use hearth_proto::NodeId;
use hearth_workload::{Figure, Goal};

use super::cluster::FaultCluster;
use super::fault::Fault;

/// Pause between two checks of a condition that costs more than one call, such as a start of a program or a get of a chain.
pub(super) const COSTLY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A workload, and the verification of its results. The workload runs in background tasks through all faults.
///
/// The driver waits for each call, so a fault lasts until `during_fault` has returned. An error ends the run.
#[tonic::async_trait(?Send)]
pub(super) trait Checker {
    /// Called before each fault.
    async fn before_fault(&mut self, _cluster: &mut FaultCluster, _fault: Fault) -> anyhow::Result<()> {
        Ok(())
    }

    /// Called right before the processes of `nodes` end, which resets their counters.
    async fn before_stop(&mut self, _cluster: &FaultCluster, _nodes: &[usize]) -> anyhow::Result<()> {
        Ok(())
    }

    /// Called while a fault is in effect.
    async fn during_fault(&mut self, _cluster: &FaultCluster, _fault: &ActiveFault) -> anyhow::Result<()> {
        Ok(())
    }

    /// Called when all nodes are ready again. Several faults may precede one recovery.
    async fn after_recovery(&mut self, _cluster: &FaultCluster) -> anyhow::Result<()> {
        Ok(())
    }

    /// Stops the workload and verifies its results. Called after the last recovery.
    async fn finish(self: Box<Self>, cluster: &FaultCluster) -> anyhow::Result<CheckReport>;
}

/// A fault that is in effect.
#[derive(Debug)]
pub(super) struct ActiveFault {
    pub(super) fault: Fault,
    pub(super) began_at: Instant,
    /// Positions of the nodes that are stopped or paused.
    pub(super) halted_nodes: Vec<usize>,
    /// The node whose durable blocks the fault has destroyed. Its acknowledgements until now promise nothing.
    pub(super) emptied_node: Option<NodeId>,
    /// What `hearth doctor` must report.
    pub(super) symptoms: Vec<Symptom>,
}

impl ActiveFault {
    /// Returns a fault that starts now.
    pub(super) fn begin(fault: Fault, halted_nodes: &[usize]) -> Self {
        Self {
            fault,
            began_at: Instant::now(),
            halted_nodes: halted_nodes.to_vec(),
            emptied_node: None,
            symptoms: Vec::new(),
        }
    }

    /// Requires `hearth doctor` to report a problem that contains both `node`, which is a name or an address, and `cause`
    /// while the fault lasts.
    pub(super) fn add_symptom(&mut self, node: String, cause: &'static str) {
        self.symptoms.push(Symptom { node, cause });
    }
}

/// Two texts that one warning or error of `hearth doctor` contains.
#[derive(Debug)]
pub(super) struct Symptom {
    pub(super) node: String,
    pub(super) cause: &'static str,
}

/// The result of a check.
#[derive(Debug, Default)]
pub struct CheckReport {
    /// Descriptions of the violated promises.
    pub violations: Vec<String>,
    /// The reason why the check has tested nothing, if so.
    pub inconclusive: Option<String>,
    /// Counts and times. A time that misses its goal is no violation, because it depends on the machine.
    pub figures: Vec<Figure>,
}

/// Returns the median and the 99th percentile of `times` by the nearest-rank method, or nothing if there are no times.
/// `goal_ms` is the goal for the 99th percentile.
pub(super) fn summarize_times(name: &str, times: &[Duration], goal_ms: Option<f64>) -> Vec<Figure> {
    if times.is_empty() {
        return Vec::new();
    }
    let mut sorted_ms: Vec<f64> = times.iter().map(|time| time.as_secs_f64() * 1e3).collect();
    sorted_ms.sort_by(f64::total_cmp);
    let count = sorted_ms.len();
    let median_rank = count.div_ceil(2);
    let tail_rank = (count * 99).div_ceil(100);

    let median = Figure::new(format!("{name}, p50 of {count}"), "ms", sorted_ms[median_rank - 1]);
    let mut tail = Figure::new(format!("{name}, p99"), "ms", sorted_ms[tail_rank - 1]);
    if let Some(goal_ms) = goal_ms {
        tail = tail.with_goal(Goal::AtMost(goal_ms));
    }
    vec![median, tail]
}
