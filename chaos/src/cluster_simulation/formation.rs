//! Histories of clusters with irregular shapes, without a workload (INV-MEMBER).
//!
//! The seed draws the number of nodes, their roles, their seed lists and the order of their starts. After the formation,
//! the first three machines return with empty disks and their old names, sometimes behind a partition. Real clients run
//! meanwhile, and know the addresses that then pass to a second cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hearth_client::{Client, ClientConfig};
use hearth_cluster::Cluster;
use turmoil::Sim;

use crate::world::machine::{Machine, StartPlan};
use crate::world::network::CURRENT_PORT;
use crate::world::rng::Rng;
use crate::world::{World, world};

/// The first machines, of which each seed list has at least two.
const COMMON_SEEDS: usize = 3;
/// Virtual time within which every wait must end.
const TIMEOUT_MS: u64 = 40_000;
/// Virtual time after which empty seeds would have formed a cluster, even if some of their own seeds are silent.
const FORMATION_MS_MAX: u64 = 12_000;

/// Draws four to twelve nodes. With `may_be_named`, nodes with varied seed lists get a `--cluster-name`.
pub(crate) fn draw_plans(rng: &mut Rng, may_be_named: bool) -> Vec<StartPlan> {
    let (nodes, delay_ms_max, is_varied) =
        (rng.between(4, 12) as usize, [1, 300, 5_000][rng.index(3)], rng.chance(60));
    let plan = |index| {
        let mut seeds: Vec<usize> = (0..COMMON_SEEDS).collect();
        // The first machine keeps its list, so that one node can find the expected number.
        if is_varied && index > 0 {
            let omitted = rng.index(2 * COMMON_SEEDS);
            seeds.retain(|seed| *seed != omitted);
            seeds.extend((COMMON_SEEDS..nodes).filter(|_| rng.chance(20)));
        }
        StartPlan {
            seeds,
            cluster_name: (is_varied && may_be_named).then(|| "varied".to_owned().into()),
            expected_nodes: COMMON_SEEDS,
            storage_only: index > COMMON_SEEDS && rng.chance(30),
            delay_ms: rng.below(delay_ms_max),
            uuid_rank: rng.next() as u8,
        }
    };
    (0..nodes).map(plan).collect()
}

/// Runs the history. The world reports a second cluster at the moment of its formation.
///
/// # Errors
/// The violated invariant, and how it is violated.
pub(crate) fn run(sim: &mut Sim<'_>, world: &World) -> Result<(), String> {
    let (seeds, others) = world.machines.split_at(COMMON_SEEDS);
    wait(sim, world, "INV-RECOVER: a new node is not ready", || all(&world.machines, Cluster::is_ready))?;
    let clients = [seeds, others].map(|machines| {
        let seed = machines[world.rng().index(machines.len())].clone();
        Arc::new(SimulatedClient { seed, is_current: AtomicBool::new(false) })
    });
    for (index, client) in clients.iter().cloned().enumerate() {
        sim.host(format!("client{index}"), move || client.clone().run());
    }
    let are_current = || clients.iter().all(|client| client.is_current.load(Ordering::Relaxed));
    wait(sim, world, "INV-RECOVER: a client does not find its cluster", are_current)?;
    // Different lists of seeds give different names, so empty seeds would not recognise their cluster.
    let first = &world.machines[0].plan;
    if first.cluster_name.is_none() && world.machines.iter().any(|machine| machine.plan.seeds != first.seeds)
    {
        return Ok(());
    }
    let is_partitioned = world.rng().chance(50);
    world.record_event(&format!("the seeds lose their disks; partitioned: {is_partitioned}"));
    for seed in seeds {
        sim.crash(&*seed.name);
        seed.crash(|_| 0);
        seed.lose_disk();
        if world.rng().chance(30) {
            seed.change_port();
        }
        sim.bounce(&*seed.name);
    }
    if !is_partitioned {
        let end_ms = world.now_ms() + FORMATION_MS_MAX;
        return wait(sim, world, "the time stands still", || world.now_ms() > end_ms);
    }
    world.allows_second_cluster.store(true, Ordering::Relaxed);
    // The client of the seeds is on their side of the partition. It would keep to the old cluster otherwise.
    let mut links = Vec::new();
    for host in seeds.iter().map(|seed| &*seed.name).chain(["client0"]) {
        links.extend(others.iter().map(|other| (host, &*other.name)));
    }
    for &(host, other) in &links {
        sim.partition(host, other);
    }
    wait(sim, world, "INV-RECOVER: an empty seed is not ready", || all(seeds, Cluster::is_ready))?;
    clients.iter().for_each(|client| client.is_current.store(false, Ordering::Relaxed));
    wait(sim, world, "INV-RECOVER: a client does not follow its seed", are_current)?;
    world.record_event("the partition ends");
    for (host, other) in links {
        sim.repair(host, other);
    }
    // A single remaining node does not stop the newer cluster.
    let yielding = if others.len() > 1 { seeds } else { others };
    wait(sim, world, "INV-MEMBER: two clusters serve", || {
        all(yielding, |cluster| cluster.suspension().is_some())
    })
}

/// A client with one seed. It turns to other addresses when the seed is down or detached from its cluster.
struct SimulatedClient {
    seed: Arc<Machine>,
    /// Whether the last answer was from the present cluster of the seed.
    is_current: AtomicBool,
}

impl SimulatedClient {
    async fn run(self: Arc<Self>) -> turmoil::Result {
        let client = Client::new(ClientConfig::new([format!("{}:{CURRENT_PORT}", self.seed.name)]))?;
        let first = self.seed.cluster_id();
        loop {
            if let Ok(answer) = client.nodes().await {
                let found = answer.cluster_id[..].try_into().ok();
                self.is_current.store(found == self.seed.cluster_id(), Ordering::Relaxed);
                if ![first, self.seed.cluster_id()].contains(&found) {
                    world().report_violation(format!(
                        "INV-MEMBER: a client of {} uses another cluster",
                        self.seed.name
                    ));
                }
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

fn all(machines: &[Arc<Machine>], condition: impl Fn(&Cluster) -> bool) -> bool {
    machines.iter().all(|machine| machine.cluster().as_ref().is_some_and(&condition))
}

/// Runs the simulation until `is_done`.
///
/// # Errors
/// A violation that the world has found, the error of a node that has stopped, or `violation` after a timeout.
pub(crate) fn wait(
    sim: &mut Sim<'_>,
    world: &World,
    violation: &str,
    is_done: impl Fn() -> bool,
) -> Result<(), String> {
    let deadline_ms = world.now_ms() + TIMEOUT_MS;
    while !is_done() {
        sim.step().map_err(|error| format!("PANIC: {error}"))?;
        world.set_now_ms(sim.elapsed().as_millis() as u64);
        let stopped = || world.machines.iter().find_map(|machine| machine.exit_error());
        let is_late = world.now_ms() > deadline_ms;
        if let Some(violation) =
            world.violation().or_else(stopped).or_else(|| is_late.then(|| violation.to_owned()))
        {
            return Err(violation);
        }
    }
    Ok(())
}
