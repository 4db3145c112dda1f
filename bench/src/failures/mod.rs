//! `failures`: consequences of failures for clients, in Hearth and in Mooncake.
//!
//! The faults are a killed node, a killed leader, a restart of all processes, and flipped bits on disk. The
//! same probes observe both systems, and the same code evaluates the results. Each case has its own cluster
//! with three storage nodes. The results are counts and seconds, which hardly depend on the load of the
//! machine. Therefore `--quick` can run both systems at the same time.

mod figures;
mod hearth;
mod mooncake;
mod payload;
mod probes;
mod timeline;

use std::time::Duration;

use clap::{Args, ValueEnum};
use serde::Serialize;

use self::figures::{PeerResult, figures};
use self::mooncake::{DiskBackend, MooncakeEnvironment, MooncakeOptions};
use self::timeline::{FailureOutcome, KeyNumber};
use crate::ReportArgs;

/// A test case, which runs in its own cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureCase {
    /// A storage node is killed and not restarted.
    NodeKilled { replicas: u32 },
    /// The leader of the metadata is killed. It is restarted if the system has no other one.
    LeaderKilled,
    /// All processes are killed and restarted, twice. The second time, bits are flipped on disk in between.
    AllRestarted,
}

/// A failure with its own figures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) enum Failure {
    NodeKilledOneReplica,
    NodeKilledTwoReplicas,
    LeaderKilled,
    Restarted,
    BytesFlipped,
}

/// Result of one system for one failure.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct FailureResult {
    #[serde(flatten)]
    outcome: FailureOutcome,
    /// Keys that were on disk when the processes were killed, if the case checks this.
    on_disk: Option<usize>,
    /// Keys with a flipped bit on disk.
    damaged: Option<usize>,
    /// Time until a change of the metadata was committed again, if the case checks this.
    committed_s: Option<f64>,
}

/// Results of one system for a case, or the reason why it does not support the case.
pub(crate) type CaseResult = Result<Vec<(Failure, FailureResult)>, String>;

/// Number and size of the keys, and the duration of each observation.
#[derive(Clone, Debug)]
pub(crate) struct FailurePlan {
    keys: KeyNumber,
    block_bytes: usize,
    /// Observation time after a node was killed.
    kill_watch: Duration,
    /// Observation time after a node was killed, if lost replicas should be restored.
    repair_watch: Duration,
    /// Observation time after the leader was killed.
    leader_watch: Duration,
    /// Observation time after a restart.
    restart_watch: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct FailuresArgs {
    /// Parts to run [default: all].
    #[arg(value_enum)]
    parts: Vec<FailurePart>,
    /// Number of keys that are stored before each failure; 300 with --quick.
    #[arg(long, default_value_t = 900, value_parser = clap::value_parser!(u32).range(60..=4_000))]
    keys: u32,
    /// Size of each value.
    #[arg(long, default_value = "128KiB", value_parser = hearth_proto::size::parse, value_name = "SIZE")]
    block_bytes: u64,
    #[command(flatten)]
    report: ReportArgs,
}

/// Parts of the benchmark that can be selected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FailurePart {
    /// A storage node is killed, with one and with two replicas.
    Node,
    /// The leader, or the master, is killed.
    Leader,
    /// All processes are restarted, then again with a damaged disk.
    Disk,
}

/// Results of all systems for one case.
struct CaseComparison {
    case: FailureCase,
    ours: CaseResult,
    peers: Vec<PeerResult>,
}

/// Runs the benchmark. Returns false if Hearth returned wrong bytes or, with `--check`, a goal was missed.
pub(crate) async fn run(args: FailuresArgs) -> anyhow::Result<bool> {
    let plan = args.plan()?;
    let environment = MooncakeEnvironment::open().await;
    if let Err(why) = &environment {
        eprintln!("failures: Mooncake is absent: {why}");
    }
    let mut compared = Vec::new();
    for case in FailureCase::ALL {
        if args.includes_case(case) {
            compared.push(compare_case(&plan, case, &environment, args.report.quick).await?);
        }
    }
    let figures = compared
        .iter()
        .flat_map(|compared| figures(compared.case, &compared.ours, &compared.peers))
        .collect();
    let ours = compared.iter().filter_map(|compared| compared.ours.as_ref().ok()).flatten();
    let wrong = ours.map(|(_, result)| result.outcome.wrong as u64).sum();
    args.report.conclude(figures, wrong, Some(figures::detail(&compared)))
}

/// Runs a case with all systems, one after another or, with `quick`, at the same time.
async fn compare_case(
    plan: &FailurePlan,
    case: FailureCase,
    environment: &Result<MooncakeEnvironment, String>,
    quick: bool,
) -> anyhow::Result<CaseComparison> {
    let ours = async {
        let ours = hearth::run(plan, case).await?;
        print_result("Hearth", case, &ours);
        anyhow::Ok(ours)
    };
    let peer_results = async {
        let mut peers = Vec::new();
        for options in case.peer_options(quick) {
            let case_result = match environment {
                Ok(environment) => {
                    let case_result = mooncake::run(environment, options, plan, case).await;
                    case_result.map_err(|error| format!("{error:#}"))
                }
                Err(why) => Err(why.clone()),
            };
            print_result(&options.name(), case, &case_result);
            peers.push(PeerResult { name: options.name(), settings: options.settings(), case_result });
        }
        peers
    };
    let (ours, peers) = if quick {
        let (ours, peers) = tokio::join!(ours, peer_results);
        (ours?, peers)
    } else {
        (ours.await?, peer_results.await)
    };
    Ok(CaseComparison { case, ours, peers })
}

fn print_result(who: &str, case: FailureCase, case_result: &CaseResult) {
    match case_result {
        Ok(result) => {
            for (failure, result) in result {
                eprintln!("failures: {who}: {}: {result:?}", failure.name());
            }
        }
        Err(why) => eprintln!("failures: {who}: {}: {why}", case.failures()[0].name()),
    }
}

impl FailureCase {
    const ALL: [Self; 4] = [
        Self::NodeKilled { replicas: 1 },
        Self::NodeKilled { replicas: 2 },
        Self::LeaderKilled,
        Self::AllRestarted,
    ];

    /// Returns the number of replicas of each key.
    fn replicas(self) -> u32 {
        if let Self::NodeKilled { replicas } = self { replicas } else { 1 }
    }

    /// Returns the failures of the case, in order.
    fn failures(self) -> &'static [Failure] {
        match self {
            Self::NodeKilled { replicas: 0 | 1 } => &[Failure::NodeKilledOneReplica],
            Self::NodeKilled { .. } => &[Failure::NodeKilledTwoReplicas],
            Self::LeaderKilled => &[Failure::LeaderKilled],
            Self::AllRestarted => &[Failure::Restarted, Failure::BytesFlipped],
        }
    }

    fn part(self) -> FailurePart {
        match self {
            Self::NodeKilled { .. } => FailurePart::Node,
            Self::LeaderKilled => FailurePart::Leader,
            Self::AllRestarted => FailurePart::Disk,
        }
    }

    /// Returns the configurations of Mooncake that run the case.
    fn peer_options(self, quick: bool) -> Vec<MooncakeOptions> {
        let with = |etcd, disk| MooncakeOptions { etcd, disk };
        let mut peer_options = match self {
            Self::NodeKilled { .. } | Self::LeaderKilled => vec![with(false, None), with(true, None)],
            Self::AllRestarted => vec![
                with(false, Some(DiskBackend::Buckets)),
                with(false, Some(DiskBackend::OneFile)),
                with(true, Some(DiskBackend::Buckets)),
            ],
        };
        if quick {
            peer_options.truncate(1);
        }
        peer_options
    }
}

impl Failure {
    fn name(self) -> &'static str {
        match self {
            Self::NodeKilledOneReplica => "node killed, 1 replica",
            Self::NodeKilledTwoReplicas => "node killed, 2 replicas",
            Self::LeaderKilled => "leader killed",
            Self::Restarted => "all restarted",
            Self::BytesFlipped => "bytes flipped on disk",
        }
    }

    fn flips_bytes(self) -> bool {
        self == Self::BytesFlipped
    }
}

impl FailureResult {
    fn from_outcome(outcome: FailureOutcome) -> Self {
        Self { outcome, ..Self::default() }
    }
}

impl FailurePlan {
    fn node_watch(&self, replicas: u32) -> Duration {
        if replicas > 1 { self.repair_watch } else { self.kill_watch }
    }

    /// Returns the size of all values.
    fn bytes(&self) -> u64 {
        u64::from(self.keys) * self.block_bytes as u64
    }
}

impl FailuresArgs {
    fn plan(&self) -> anyhow::Result<FailurePlan> {
        let quick = self.report.quick;
        Ok(FailurePlan {
            keys: if quick { self.keys.min(300) } else { self.keys },
            block_bytes: usize::try_from(self.block_bytes)?,
            kill_watch: Duration::from_secs(if quick { 12 } else { 14 }),
            repair_watch: Duration::from_secs(22),
            leader_watch: Duration::from_secs(if quick { 6 } else { 14 }),
            restart_watch: Duration::from_secs(if quick { 5 } else { 8 }),
        })
    }

    fn includes_case(&self, case: FailureCase) -> bool {
        let asked = self.parts.is_empty() || self.parts.contains(&case.part());
        asked && (!self.report.quick || case.replicas() == 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        failures: FailuresArgs,
    }

    fn parse(arguments: &[&str]) -> Result<FailuresArgs, clap::Error> {
        Cli::try_parse_from([&["failures"], arguments].concat()).map(|cli| cli.failures)
    }

    #[test]
    fn cases_are_selected_by_part_or_all_run() {
        let compared = |arguments: &[&str]| {
            let args = parse(arguments).unwrap();
            FailureCase::ALL.map(|case| args.includes_case(case))
        };
        assert_eq!(compared(&[]), [true; 4]);
        assert_eq!(compared(&["--quick"]), [true, false, true, true]);
        assert_eq!(compared(&["node"]), [true, true, false, false]);
        assert_eq!(compared(&["leader", "disk", "--quick"]), [false, false, true, true]);
        assert!(parse(&["--keys", "10"]).is_err() && parse(&["roof"]).is_err());
    }

    #[test]
    fn quick_runs_use_only_the_default_options_of_the_peer() {
        for case in FailureCase::ALL {
            assert_eq!(case.peer_options(true).len(), 1);
            assert!(case.peer_options(false).iter().any(|options| options.etcd));
            assert!(!case.peer_options(true)[0].etcd);
        }
        assert!(FailureCase::AllRestarted.peer_options(false).iter().all(|options| options.disk.is_some()));
    }
}
