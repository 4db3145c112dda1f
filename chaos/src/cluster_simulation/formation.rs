//! Histories of clusters with irregular shapes, without a workload (INV-MEMBER).
//!
//! The seed draws the number of nodes, their roles, their seed lists and their start order. After the formation, the first
//! three machines return with empty disks and their old names, sometimes behind a partition. Real clients run meanwhile, and
//! know the addresses that then pass to a second cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hearth_client::Client;
use hearth_proto::ClusterId;
use turmoil::Sim;

use crate::world::machine::{Machine, StartPlan};
use crate::world::network::client_config;
use crate::world::rng::Rng;
use crate::world::{World, world};

/// The first machines, of which each seed list has at least two.
const COMMON_SEEDS: usize = 3;
/// Virtual time within which every wait must end.
pub(crate) const WAIT_TIMEOUT_MS: u64 = 40_000;
/// Virtual time after which empty seeds would have formed a cluster, even if some of their own seeds are silent.
const FORMATION_MS_MAX: u64 = 12_000;
const _: () = assert!(FORMATION_MS_MAX < WAIT_TIMEOUT_MS, "passing time is a wait, and must not time out");
/// Pause of a client between its calls.
const CLIENT_PAUSE: Duration = Duration::from_millis(200);

/// Draws how four to twelve machines start, often with different seed lists. In every second formation history, machines
/// with different seed lists get a common `--cluster-name`.
pub(crate) fn draw_plans(seed: u64, rng: &mut Rng) -> Vec<StartPlan> {
    let node_count = rng.between(4, 12) as usize;
    let delay_ms_max = [1, 300, 5_000][rng.index(3)];
    let has_varied_seeds = rng.chance(60);
    let is_named = has_varied_seeds && seed % 16 == 6;
    let cluster_name = if is_named { Some("varied".to_owned().into()) } else { None };

    let mut plans = Vec::new();
    for index in 0..node_count {
        // The first machine keeps its list, so that one node can find the expected number.
        let seeds = if has_varied_seeds && index > 0 {
            draw_seed_list(rng, node_count)
        } else {
            (0..COMMON_SEEDS).collect()
        };
        plans.push(StartPlan {
            seeds,
            cluster_name: cluster_name.clone(),
            expected_nodes: COMMON_SEEDS,
            storage_only: index > COMMON_SEEDS && rng.chance(30),
            delay_ms: rng.below(delay_ms_max),
            uuid_rank: rng.next() as u8,
        });
    }
    plans
}

/// Draws a seed list with all common seeds or all but one of them, and some of the other machines.
fn draw_seed_list(rng: &mut Rng, node_count: usize) -> Vec<usize> {
    // An index of `COMMON_SEEDS` or more omits no seed, so half of the lists have all common seeds.
    let omitted = rng.index(2 * COMMON_SEEDS);
    let mut seeds: Vec<usize> = (0..COMMON_SEEDS).filter(|seed| *seed != omitted).collect();
    for machine in COMMON_SEEDS..node_count {
        if rng.chance(20) {
            seeds.push(machine);
        }
    }
    seeds
}

/// Waits until the cluster has formed and its clients have found it, and then restarts the common seeds with empty disks.
/// They may form a second cluster only behind a partition. The world reports any other second cluster at the moment of its
/// formation.
///
/// # Errors
/// The violated invariant, and how it is violated.
pub(crate) fn run(sim: &mut Sim<'_>, world: &World) -> Result<(), String> {
    let (seeds, others) = world.machines.split_at(COMMON_SEEDS);
    wait(sim, world, "INV-RECOVER: a new node is not ready", || world.are_all_ready())?;

    let clients = [SimulatedClient::with_seed_among(seeds), SimulatedClient::with_seed_among(others)];
    for (index, client) in clients.iter().cloned().enumerate() {
        sim.host(format!("client{index}"), move || client.clone().run());
    }
    wait(sim, world, "INV-RECOVER: a client does not find its cluster", || are_current(&clients))?;

    // Different lists of seeds give different names, so empty seeds would not recognise their cluster.
    let first_plan = &world.machines[0].plan;
    let has_varied_seeds = world.machines.iter().any(|machine| machine.plan.seeds != first_plan.seeds);
    if has_varied_seeds && first_plan.cluster_name.is_none() {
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

    if is_partitioned {
        form_second_cluster(sim, world, &clients)
    } else {
        pass_time(sim, world, FORMATION_MS_MAX)
    }
}

/// Partitions the empty seeds from their cluster until they have formed a second one. After the partition, one of the two
/// clusters must suspend itself.
fn form_second_cluster(
    sim: &mut Sim<'_>,
    world: &World,
    clients: &[Arc<SimulatedClient>],
) -> Result<(), String> {
    let (seeds, others) = world.machines.split_at(COMMON_SEEDS);
    world.allows_second_cluster.store(true, Ordering::Relaxed);

    // The client of the seeds is on their side of the partition. It would keep to the old cluster otherwise.
    let mut isolated_hosts: Vec<&str> = seeds.iter().map(|seed| &*seed.name).collect();
    isolated_hosts.push("client0");
    for host in &isolated_hosts {
        for other in others {
            sim.partition(*host, &*other.name);
        }
    }
    wait(sim, world, "INV-RECOVER: an empty seed is not ready", || seeds.iter().all(|seed| seed.is_ready()))?;

    for client in clients {
        client.is_current.store(false, Ordering::Relaxed);
    }
    wait(sim, world, "INV-RECOVER: a client does not follow its seed", || are_current(clients))?;

    world.record_event("the partition ends");
    for host in &isolated_hosts {
        for other in others {
            sim.repair(*host, &*other.name);
        }
    }
    // A single remaining node does not stop the newer cluster.
    let yielding = if others.len() > 1 { seeds } else { others };
    wait(sim, world, "INV-MEMBER: two clusters serve", || {
        yielding.iter().all(|machine| is_suspended(machine))
    })
}

/// A client with one seed. It turns to other addresses when the seed is down or detached from its cluster.
struct SimulatedClient {
    seed: Arc<Machine>,
    /// Whether the last response came from the seed's current cluster.
    is_current: AtomicBool,
}

impl SimulatedClient {
    /// Creates a client whose seed is a random one of `machines`.
    fn with_seed_among(machines: &[Arc<Machine>]) -> Arc<Self> {
        let position = world().rng().index(machines.len());
        Arc::new(Self { seed: machines[position].clone(), is_current: AtomicBool::new(false) })
    }

    /// Requests the node list until the simulation ends, and records in `is_current` whether each response comes from the
    /// seed's current cluster. Reports a violation if a response comes from neither that cluster nor the seed's first one.
    async fn run(self: Arc<Self>) -> turmoil::Result {
        let client = Client::new(client_config([self.seed.seed_address()]))?;
        let first_cluster = self.seed.cluster_id();
        loop {
            if let Ok(answer) = client.admin().nodes().await {
                let answering_cluster: Option<ClusterId> = answer.cluster_id[..].try_into().ok();
                let is_current = answering_cluster == self.seed.cluster_id();
                self.is_current.store(is_current, Ordering::Relaxed);
                if !is_current && answering_cluster != first_cluster {
                    let name = &self.seed.name;
                    world().report_violation(format!("INV-MEMBER: a client of {name} uses another cluster"));
                }
            }
            tokio::time::sleep(CLIENT_PAUSE).await;
        }
    }
}

/// Whether each client's last response came from its seed's current cluster.
fn are_current(clients: &[Arc<SimulatedClient>]) -> bool {
    clients.iter().all(|client| client.is_current.load(Ordering::Relaxed))
}

fn is_suspended(machine: &Machine) -> bool {
    machine.cluster().is_some_and(|cluster| cluster.suspension().is_some())
}

/// Runs the simulation until `is_done`.
///
/// # Errors
/// A violation that the world has found, the error of a node that has stopped, or `timeout_violation` after
/// [`WAIT_TIMEOUT_MS`].
pub(crate) fn wait(
    sim: &mut Sim<'_>,
    world: &World,
    timeout_violation: &str,
    is_done: impl Fn() -> bool,
) -> Result<(), String> {
    let deadline_ms = world.now_ms() + WAIT_TIMEOUT_MS;
    while !is_done() {
        world.step(sim)?;
        if let Some(violation) = world.violation() {
            return Err(violation);
        }
        if let Some(error) = world.machines.iter().find_map(|machine| machine.exit_error()) {
            return Err(error);
        }
        if world.now_ms() > deadline_ms {
            return Err(timeout_violation.to_owned());
        }
    }
    Ok(())
}

/// Runs the simulation for `duration_ms`, which must be shorter than [`WAIT_TIMEOUT_MS`].
///
/// # Errors
/// A violation that the world has found, or the error of a node that has stopped.
pub(crate) fn pass_time(sim: &mut Sim<'_>, world: &World, duration_ms: u64) -> Result<(), String> {
    let end_ms = world.now_ms() + duration_ms;
    wait(sim, world, "the time stands still", || world.now_ms() > end_ms)
}
