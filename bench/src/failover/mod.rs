//! `failover`: time without metadata writes after a Raft leader is killed or stopped, and proof that no write
//! is lost.
//!
//! Three hearthd processes run with default settings on loopback. A writer reports one new block after
//! another to the directory, with consecutive sequence numbers. If an acknowledged report were lost, the next
//! one would be rejected with a gap. In each round, a fault hits the leader of a group. The measured time
//! ends when a write is acknowledged that started after the fault. Blocks are also claimed and pinned: a
//! claim must survive up to eight later faults, and a pin all of them.

mod claims_and_pins;
mod writer;

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use hearth_client::{Client, ClientConfig};
use hearth_proto::AckLevel;
use hearth_proto::limits::RAFT_ELECTION_MS_MAX;
use hearth_tests::blocks::{chain, put_all};
use hearth_tests::{ClusterOptions, NodeOptions, TestCluster};
use hearth_workload::{Figure, Goal};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use self::claims_and_pins::ClaimsAndPins;
use self::writer::{Writer, commit_control_write};
use crate::ReportArgs;
use crate::measure::percentile;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Goal for the time without writes, at the 99th percentile.
const OUTAGE_GOAL_MS: f64 = 1_000.0;
/// Groups that may lose their leader: control and directory.
const GROUPS: [u32; 2] = [0, 1];
/// Number of blocks that each round puts through a surviving node. They are looked up at the end.
const ROUND_BLOCKS: usize = 4;
const BLOCK_BYTES: usize = 16 << 10;

#[derive(Debug, Args)]
pub(crate) struct FailoverArgs {
    /// Number of leaders to kill, and number of leaders to stop; 5 with --quick.
    #[arg(long, default_value_t = 50)]
    rounds: u32,
    /// Seconds of writes without a fault, in which no election may occur; 3 with --quick.
    #[arg(long, default_value_t = 15)]
    steady_seconds: u64,
    /// Seed for the times of the faults.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    #[command(flatten)]
    report: ReportArgs,
}

/// The fault of a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// SIGKILL, and a restart after another node has taken over.
    Kill,
    /// SIGSTOP, and SIGCONT after another node has taken over.
    Stop,
}

/// Milliseconds without writes, one value for each fault.
#[derive(Debug, Default)]
struct Outages {
    directory: Vec<f64>,
    control: Vec<f64>,
    /// Time until both groups accept writes.
    any_group: Vec<f64>,
}

/// Runs the benchmark. Returns false if a write, claim or pin was lost or, with `--check`, a goal was missed.
pub(crate) async fn run(args: FailoverArgs) -> anyhow::Result<bool> {
    let (rounds, steady) = if args.report.quick { (5, 3) } else { (args.rounds, args.steady_seconds) };
    let mut rng = ChaCha8Rng::seed_from_u64(args.seed);
    // The writer addresses one directory group.
    let node = NodeOptions { extra: vec!["--directory-groups=1".into()], ..NodeOptions::default() };
    let mut cluster = TestCluster::start(ClusterOptions { node, ..ClusterOptions::default() }).await?;
    let writer = Writer::start(&cluster).await?;

    let before = raft_terms(&cluster).await?;
    tokio::time::sleep(Duration::from_secs(steady)).await;
    let elections: u64 = raft_terms(&cluster).await?.iter().zip(&before).map(|(now, then)| now - then).sum();
    let steady_rate = writer.acknowledged() as f64 / steady as f64;

    let mut claims_and_pins = ClaimsAndPins::default();
    let mut rounds_done = 0;
    let mut outages = Vec::new();
    for fault in [Fault::Kill, Fault::Stop] {
        let mut fault_outages = Outages::default();
        for round in 0..rounds {
            let result = inject_fault(
                &mut cluster,
                &writer,
                fault,
                &mut rng,
                &mut fault_outages,
                &mut claims_and_pins,
                rounds_done,
            )
            .await;
            result.with_context(|| {
                format!("{fault:?} {round}, after {} acknowledged writes", writer.acknowledged())
            })?;
            rounds_done += 1;
        }
        outages.push((fault, fault_outages));
    }
    let acknowledged = writer.stop().await?;
    let lost_writes = count_lost_writes(&mut cluster, acknowledged, rounds_done).await?;
    let pins_lost = claims_and_pins.count_lost_pins(&cluster).await?;

    let mut figures = vec![
        Figure::new("writes acknowledged", "writes", acknowledged as f64),
        Figure::new("acknowledged writes lost", "writes", lost_writes as f64).with_goal(Goal::AtMost(0.0)),
        Figure::new("claims granted", "claims", claims_and_pins.claims_granted as f64),
        Figure::new("claims lost", "claims", claims_and_pins.claims_lost as f64).with_goal(Goal::AtMost(0.0)),
        Figure::new("pins granted", "pins", claims_and_pins.pins_granted() as f64),
        Figure::new("pins lost", "pins", pins_lost as f64).with_goal(Goal::AtMost(0.0)),
        Figure::new("rate of one writer without faults", "writes/s", steady_rate),
        Figure::new("elections without a fault", "elections", elections as f64).with_goal(Goal::AtMost(0.0)),
    ];
    for (fault, fault_outages) in &outages {
        let what = match fault {
            Fault::Kill => "leader killed",
            Fault::Stop => "leader stopped",
        };
        figures
            .extend(outage_figures(&format!("{what}, any group without writes"), &fault_outages.any_group));
        figures
            .extend(outage_figures(&format!("{what}, directory without writes"), &fault_outages.directory));
        figures.extend(outage_figures(&format!("{what}, control without writes"), &fault_outages.control));
    }
    figures.extend(outage_figures(
        "time from the fault to a claim granted by a survivor",
        &claims_and_pins.claim_ms,
    ));
    let lost = lost_writes + claims_and_pins.claims_lost + pins_lost;
    args.report.conclude(figures, lost, None)
}

/// Injects one fault into a leader, measures the time until the next write, and repairs the node.
async fn inject_fault(
    cluster: &mut TestCluster,
    writer: &Writer,
    fault: Fault,
    rng: &mut ChaCha8Rng,
    outages: &mut Outages,
    claims_and_pins: &mut ClaimsAndPins,
    round: u64,
) -> anyhow::Result<()> {
    let leaders = [cluster.wait_leader(0).await?, cluster.wait_leader(1).await?];
    // The groups take turns, because they may have different leaders.
    let faulty_node = leaders[round as usize % 2];
    let survivor = (faulty_node + 1 + rng.random_range(0..2)) % 3;
    let client = cluster.client(survivor).await?;
    // A random time between two heartbeats, while the writer continues.
    tokio::time::sleep(Duration::from_millis(rng.random_range(0..RAFT_ELECTION_MS_MAX))).await;
    let fault_at = Instant::now();
    match fault {
        Fault::Kill => cluster.nodes[faulty_node].kill()?,
        Fault::Stop => cluster.nodes[faulty_node].pause()?,
    }
    writer.avoid_node(Some(faulty_node));
    let survivors = [1, 2].map(|step| cluster.nodes[(faulty_node + step) % 3].control_address());
    let (directory, control, claimed) = tokio::join!(
        writer.wait_acknowledged_after(fault_at, TIMEOUT),
        commit_control_write(&survivors, fault_at, TIMEOUT),
        claims_and_pins.claim_block(&client, round, fault_at)
    );
    for group in GROUPS.into_iter().filter(|group| leaders[*group as usize] == faulty_node) {
        match group {
            0 => outages.control.push(control.as_ref().map_or(f64::NAN, |took| to_ms(*took))),
            _ => outages.directory.push(directory.as_ref().map_or(f64::NAN, |took| to_ms(*took))),
        }
    }
    outages.any_group.push(to_ms(control?.max(directory?)));
    claimed?;
    put_all(&client, &chain(round, ROUND_BLOCKS), BLOCK_BYTES, AckLevel::Durable).await?;
    claims_and_pins.pin_and_renew(&client, round).await?;
    match fault {
        Fault::Kill => cluster.nodes[faulty_node].launch()?,
        Fault::Stop => cluster.nodes[faulty_node].resume()?,
    }
    cluster.nodes[faulty_node].wait_ready(TIMEOUT).await?;
    writer.avoid_node(None);
    wait_until_caught_up(cluster, faulty_node).await
}

/// Waits until the node has applied everything that another node has applied now.
async fn wait_until_caught_up(cluster: &TestCluster, node: usize) -> anyhow::Result<()> {
    let applied = async |node| -> anyhow::Result<Vec<u64>> {
        Ok(cluster.status(node).await?.groups.iter().map(|group| group.applied_index).collect())
    };
    let wanted = applied((node + 1) % 3).await?;
    TestCluster::wait_until("the node catches up", TIMEOUT, || async {
        applied(node).await.is_ok_and(|has| has.iter().zip(&wanted).all(|(has, wanted)| has >= wanted))
    })
    .await
}

async fn raft_terms(cluster: &TestCluster) -> anyhow::Result<Vec<u64>> {
    let status = cluster.status(0).await?;
    ensure!(status.groups.len() == GROUPS.len(), "there must be one directory group");
    Ok(status.groups.iter().map(|group| group.term).collect())
}

/// Returns the number of acknowledged writes that are missing in a copy of the directory, for the node with
/// the most missing ones. Waits until the nodes have had time to apply what is committed.
async fn count_lost_writes(cluster: &mut TestCluster, acknowledged: u64, rounds: u64) -> anyhow::Result<u64> {
    let expected = acknowledged + rounds * ROUND_BLOCKS as u64;
    let mut worst = 0;
    for index in 0..cluster.nodes.len() {
        let mut found_blocks = 0;
        let until = Instant::now() + Duration::from_secs(20);
        while found_blocks < expected && Instant::now() < until {
            found_blocks = cluster.committed_blocks(index).await?;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        // Only the blocks that were put can be looked up. Those of the writer belong to a node that does not
        // exist.
        let client = Client::connect(ClientConfig::new(vec![cluster.nodes[index].control_address()])).await?;
        let mut unseen = 0;
        for round in 0..rounds {
            let lookup = client.lookup(&chain(round, ROUND_BLOCKS), Some(TIMEOUT)).await;
            unseen += lookup.replicas().iter().filter(|replicas| replicas.is_empty()).count() as u64;
        }
        worst = worst.max(unseen).max(expected.saturating_sub(found_blocks));
    }
    Ok(worst)
}

fn outage_figures(what: &str, outages: &[f64]) -> Vec<Figure> {
    vec![
        Figure::new(format!("{what}: faults"), "faults", outages.len() as f64),
        Figure::new(format!("{what}, median"), "ms", percentile(outages, 0.5)),
        Figure::new(format!("{what}, 99th percentile"), "ms", percentile(outages, 0.99))
            .with_goal(Goal::AtMost(OUTAGE_GOAL_MS)),
        Figure::new(format!("{what}, longest"), "ms", percentile(outages, 1.0)),
    ]
}

fn to_ms(took: Duration) -> f64 {
    took.as_secs_f64() * 1e3
}
