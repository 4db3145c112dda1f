//! A run: starts a cluster of real processes, clients and faults, and checks the recorded history.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use hearth_tests::{ClusterOptions, FakeClock, NodeOptions, NodeProcess, TestCluster};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::checker::{CheckResult, Verdict, check};
use super::client::{Client, NodeChannels, ObjectView};
use super::faults::FaultInjector;
use super::history::{OperationCount, Recorder};
use super::operation::Operation;
use super::reporters;
use hearth_tests::Network;

const NODES: usize = 3;
/// How long clients continue after the faults, so that the history includes replies of the recovered cluster.
const RUN_AFTER_FAULTS: Duration = Duration::from_millis(1_500);
/// Minimum number of replies in a history, and how long clients continue at most to get them.
const ANSWERS_MIN: u64 = 200;
const ANSWERS_TIMEOUT: Duration = Duration::from_secs(60);

/// Options of a run.
#[derive(Debug, Clone)]
pub struct LinearOptions {
    /// Seed of clients and faults. The interleaving depends on the machine.
    pub seed: u64,
    /// Length of the phase in which the run injects faults.
    pub faults_duration: Duration,
    /// Number of clients.
    pub clients: u32,
    /// Number of objects that the clients share.
    pub keys: u64,
    /// Folder for the history, which is stored as `linear-SEED.jsonl`.
    pub folder: Option<PathBuf>,
    /// Whether to partition the network. This needs root.
    pub partitions: bool,
    /// Whether the clocks of nodes jump. This needs libfaketime. Without jumps, expiry times are checked exactly.
    pub clock_jumps: bool,
}

/// The result of a run.
#[derive(Debug)]
pub struct LinearOutcome {
    /// Whether the recorded history is linearizable, and how many states the checker searched.
    pub check_result: CheckResult,
    /// Duration of the check.
    pub checked_in: Duration,
    /// Number of operations, by name.
    pub operations: BTreeMap<&'static str, OperationCount>,
    /// Number of faults, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Path of the stored history.
    pub file: Option<PathBuf>,
    /// False if a reporter was declared down. The history is then inconclusive, whatever the checker found.
    pub reporters_stayed_up: bool,
}

impl LinearOutcome {
    /// Returns the number of operations of all kinds.
    pub fn total_operations(&self) -> OperationCount {
        self.operations.values().fold(OperationCount::default(), |sum, of| OperationCount {
            all: sum.all + of.all,
            answered: sum.answered + of.answered,
        })
    }

    /// Whether the verdict applies to the cluster.
    pub fn is_conclusive(&self) -> bool {
        match self.check_result.verdict {
            Verdict::Violation { .. } => self.reporters_stayed_up,
            Verdict::Linearizable => {
                self.reporters_stayed_up && !self.faults.is_empty() && have_enough_answers(&self.operations)
            }
            Verdict::Unfinished { .. } => false,
        }
    }
}

/// Runs one history and checks it.
///
/// # Errors
/// The cluster does not start or does not recover.
pub async fn run(options: &LinearOptions) -> anyhow::Result<LinearOutcome> {
    let network = if options.partitions { Some(Network::new(NODES)?) } else { None };
    let networks = network.as_ref().map(|network| network.nodes().to_vec()).unwrap_or_default();
    let clock = if options.clock_jumps {
        Some(FakeClock::find().context("clock jumps need libfaketime; install the package faketime")?)
    } else {
        None
    };
    // The model and the clients address one directory group.
    let node = NodeOptions { clock, extra: vec!["--directory-groups=1".into()], ..NodeOptions::default() };
    let cluster =
        TestCluster::start(ClusterOptions { nodes: NODES, node, networks, ..ClusterOptions::default() });
    let cluster = cluster.await?;
    let cluster_id = cluster.status(0).await?.cluster_id;
    let addresses = cluster.nodes.iter().map(NodeProcess::control_address).collect();
    let nodes = NodeChannels::connect(cluster_id, addresses)?;
    let reporters = Arc::new(reporters::register(&nodes, options.keys).await?);
    let _heartbeats = reporters::send_heartbeats(&nodes, &reporters);
    let recorder = Arc::new(Recorder::default());
    let stop = CancellationToken::new();
    let mut clients = JoinSet::new();
    for id in 0..options.clients {
        let client = Client {
            id,
            nodes: nodes.clone(),
            reporters: reporters.clone(),
            recorder: recorder.clone(),
            rng: ChaCha8Rng::seed_from_u64(options.seed ^ (u64::from(id) + 1) << 32),
            views: vec![ObjectView::default(); options.keys as usize],
        };
        clients.spawn(client.run(stop.clone()));
    }
    let mut injector = FaultInjector {
        cluster,
        network,
        clock_offsets_ms: options.clock_jumps.then(|| vec![0; NODES]),
        rng: ChaCha8Rng::seed_from_u64(options.seed),
        faults: BTreeMap::new(),
    };
    injector.inject_until(tokio::time::Instant::now() + options.faults_duration).await?;
    tokio::time::sleep(RUN_AFTER_FAULTS).await;
    let until = Instant::now() + ANSWERS_TIMEOUT;
    while !have_enough_answers(&recorder.operations()) && Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    stop.cancel();
    while let Some(ended) = clients.join_next().await {
        ended.context("a client failed")?;
    }
    let reporters_stayed_up = reporters::are_all_up(&nodes, &reporters).await?;
    let operations = recorder.operations();
    let history = Arc::into_inner(recorder).context("every client has ended")?;
    let history = history.into_history(options.seed, options.clock_jumps);
    let file = match &options.folder {
        Some(folder) => {
            std::fs::create_dir_all(folder)?;
            let file = folder.join(format!("linear-{}.jsonl", options.seed));
            history.write(&file)?;
            Some(file)
        }
        None => None,
    };
    let faults = injector.faults.clone();
    // Stop the cluster before the search, which may use all cores.
    drop(injector);
    let began = Instant::now();
    let check_result = tokio::task::spawn_blocking(move || check(&history)).await?;
    Ok(LinearOutcome {
        check_result,
        checked_in: began.elapsed(),
        operations,
        faults,
        file,
        reporters_stayed_up,
    })
}

/// Whether clients received enough replies, and at least one to each kind of operation.
fn have_enough_answers(operations: &BTreeMap<&'static str, OperationCount>) -> bool {
    let answered = || operations.values().map(|count| count.answered).filter(|answered| *answered > 0);
    answered().count() == Operation::KINDS && answered().sum::<u64>() > ANSWERS_MIN
}
