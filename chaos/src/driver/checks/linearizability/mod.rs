//! The linearizability check (INV-LINEAR): clients record each operation's start time, end time and reply, and
//! `crate::linearizability` searches for an order that explains every reply.
//!
//! Lookups omit the blocks of a reporter that is declared down, which the search does not model. The history therefore
//! ends at the last time at which all reporters were seen to be up.

mod client;
mod command;
mod reporters;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use hearth_harness::TIMEOUT;
use hearth_workload::Figure;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;

use self::client::{ObjectView, RecordingClient};
use self::command::Reporter;
use crate::driver::checker::{ActiveFault, COSTLY_POLL_INTERVAL, CheckReport, Checker};
use crate::driver::cluster::FaultCluster;
use crate::driver::tasks::WorkloadTasks;
use crate::linearizability::{History, Operation, OperationCount, Recorder, check, count_operations};

const CLIENTS: u32 = 8;
/// Number of objects that the clients share. With so few, their operations often conflict.
const KEYS: u64 = 9;
/// How long clients continue after the faults, so that the history includes replies of the recovered cluster.
const RUN_AFTER_FAULTS: Duration = Duration::from_millis(1_500);
/// Minimum number of replies in a history.
const ANSWERS_MIN: u64 = 200;

pub(super) struct LinearizabilityChecker {
    seed: u64,
    history_folder: Option<PathBuf>,
    recorder: Arc<Recorder>,
    reporters: Arc<Vec<Reporter>>,
    clients: WorkloadTasks,
    _heartbeats: JoinSet<()>,
    fault_count: u32,
    /// The last time at which all reporters were up, by the clock of the recorder.
    valid_until_ns: u64,
    /// Number of faults before that time.
    valid_fault_count: u32,
}

impl LinearizabilityChecker {
    /// Registers one reporter for each object, and spawns the reporters' heartbeats and the [`CLIENTS`] clients that record
    /// the history.
    pub(super) async fn start(
        cluster: &FaultCluster,
        seed: u64,
        history_folder: Option<PathBuf>,
    ) -> anyhow::Result<Self> {
        let nodes = cluster.current_channels();
        let reporters = Arc::new(reporters::register(&nodes, KEYS).await?);
        let heartbeats = reporters::send_heartbeats(&cluster.channels(), &reporters);

        let recorder = Arc::new(Recorder::default());
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut clients = WorkloadTasks::default();
        for id in 0..CLIENTS {
            let client = RecordingClient {
                id,
                nodes: nodes.clone(),
                reporters: Arc::clone(&reporters),
                recorder: Arc::clone(&recorder),
                rng: ChaCha8Rng::from_rng(&mut rng),
                views: vec![ObjectView::default(); KEYS as usize],
            };
            clients.spawn(client.run(cluster.channels(), clients.stop_token()));
        }
        Ok(Self {
            seed,
            history_folder,
            recorder,
            reporters,
            clients,
            _heartbeats: heartbeats,
            fault_count: 0,
            valid_until_ns: 0,
            valid_fault_count: 0,
        })
    }

    /// Marks the history as valid until now, if all reporters are still up. The check drops the part after the last such
    /// mark, because it does not model a reporter that is down.
    async fn extend_history(&mut self, cluster: &FaultCluster) {
        let now_ns = self.recorder.now_ns();
        let nodes = cluster.current_channels();
        if reporters::are_all_up(&nodes, &self.reporters).await {
            self.valid_until_ns = now_ns;
            self.valid_fault_count = self.fault_count;
        }
    }

    /// Lets the clients continue until the history has enough replies, or for [`TIMEOUT`].
    async fn wait_for_answers(&self) {
        let deadline = Instant::now() + TIMEOUT;
        while !have_enough_answers(&self.recorder.operations()) && Instant::now() < deadline {
            tokio::time::sleep(COSTLY_POLL_INTERVAL).await;
        }
    }
}

#[tonic::async_trait(?Send)]
impl Checker for LinearizabilityChecker {
    async fn during_fault(&mut self, _cluster: &FaultCluster, _fault: &ActiveFault) -> anyhow::Result<()> {
        self.fault_count += 1;
        Ok(())
    }

    async fn after_recovery(&mut self, cluster: &FaultCluster) -> anyhow::Result<()> {
        self.extend_history(cluster).await;
        Ok(())
    }

    async fn finish(mut self: Box<Self>, cluster: &FaultCluster) -> anyhow::Result<CheckReport> {
        tokio::time::sleep(RUN_AFTER_FAULTS).await;
        self.wait_for_answers().await;
        self.clients.stop().await?;
        self.extend_history(cluster).await;

        let recorder = Arc::into_inner(self.recorder).context("a client is still running")?;
        let mut history = recorder.into_history(self.seed, cluster.has_clock_jumped());
        history.truncate(self.valid_until_ns);
        let mut hint = String::new();
        if let Some(folder) = &self.history_folder {
            let file = store_history(&history, folder)?;
            hint = format!("\nto check it again: hearth-chaos check-history {}", file.display());
        }
        let operations = count_operations(&history.records);
        let result = tokio::task::spawn_blocking(move || check(&history)).await?;

        let mut report = CheckReport::default();
        if !result.verdict.is_pass() {
            report.violations.push(format!("INV-LINEAR: {:#?}{hint}", result.verdict));
        }
        if self.valid_fault_count < self.fault_count {
            report.inconclusive = Some(format!(
                "a reporter was declared down, so the history contains only {} of {} faults",
                self.valid_fault_count, self.fault_count
            ));
        } else if !have_enough_answers(&operations) {
            report.inconclusive = Some("the history has too few replies".into());
        }

        let faults = Figure::new("faults in the history", "faults", f64::from(self.valid_fault_count));
        report.figures.push(faults.with_peer("injected", f64::from(self.fault_count)));
        report.figures.push(Figure::new("states searched", "states", result.states as f64));
        for (name, count) in operations {
            let answered = Figure::new(format!("{name}, answered"), "operations", count.answered as f64);
            report.figures.push(answered.with_peer("sent", count.all as f64));
        }
        Ok(report)
    }
}

/// Writes a history to a file in `folder` that is named after its seed and its start, and returns the path.
fn store_history(history: &History, folder: &Path) -> anyhow::Result<PathBuf> {
    std::fs::create_dir_all(folder)?;
    let file = folder.join(format!("linear-{}-{}.jsonl", history.header.seed, history.header.began_ms));
    history.write(&file)?;
    Ok(file)
}

/// Whether clients received enough replies, and at least one to each kind of operation.
fn have_enough_answers(operations: &BTreeMap<&'static str, OperationCount>) -> bool {
    let answered_kinds = operations.values().filter(|count| count.answered > 0).count();
    let answers: u64 = operations.values().map(|count| count.answered).sum();
    answered_kinds == Operation::KINDS && answers > ANSWERS_MIN
}
