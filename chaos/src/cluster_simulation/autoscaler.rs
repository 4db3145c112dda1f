//! The history of an autoscaler's day: every host of a cluster is replaced under load, the oldest first (INV-RECOVER).
//!
//! Hosts are terminated alternately by SIGTERM and by a crash. The very first host is only switched off. It returns after the
//! cluster has removed it, when none of the nodes that it knows is left.

use hearth_proto::v1::NodeState;
use hearth_proto::{GroupId, NodeId};
use turmoil::Sim;

use crate::faults::Faults;
use crate::invariants::InvariantChecks;
use crate::workload::Clients;
use crate::world::World;
use crate::world::machine::{Machine, StartPlan};
use crate::world::rng::Rng;

/// Number of hosts that are replaced.
const HOST_COUNT: usize = 7;
/// Virtual time between two host terminations.
const REPLACEMENT_INTERVAL_MS: u64 = 20_000;
/// The value of `--remove-down-after-s`, in milliseconds. It is so long that no removal takes the vote of a replaced host.
const REMOVE_DOWN_AFTER_MS: u64 = 90_000;
/// Longest virtual time without a new entry in the directory. It covers an election and the retries of the clients.
const WRITE_PAUSE_MS_MAX: u64 = 5_000;
/// Interval between checks of the invariants. It is longer than in other histories, because this one is much longer.
const CHECK_INTERVAL_MS: u64 = 30;
const VOTER_COUNT: usize = 3;

/// Draws how the machines start. All of them have the same flags.
pub(crate) fn draw_plans(rng: &mut Rng) -> Vec<StartPlan> {
    let draw_plan = |_| StartPlan {
        seeds: (0..=HOST_COUNT).collect(),
        cluster_name: None,
        expected_nodes: VOTER_COUNT,
        storage_only: false,
        delay_ms: rng.below(1_000),
        uuid_rank: rng.next() as u8,
    };
    (0..=HOST_COUNT).map(draw_plan).collect()
}

/// A running history, and what its checks remember.
pub(crate) struct AutoscalerDay<'a, 'b> {
    sim: &'a mut Sim<'b>,
    world: &'a World,
    checks: &'a mut InvariantChecks,
    clients: &'a Clients,
    /// The latest index of the directory that a client has received, and the virtual time of its arrival. `None` while
    /// the cluster forms.
    last_write: Option<(u64, u64)>,
}

impl<'a, 'b> AutoscalerDay<'a, 'b> {
    pub(crate) fn new(
        sim: &'a mut Sim<'b>,
        world: &'a World,
        checks: &'a mut InvariantChecks,
        clients: &'a Clients,
    ) -> Self {
        Self { sim, world, checks, clients, last_write: None }
    }

    /// Runs the history. With an even `seed`, the first host ends by SIGTERM.
    ///
    /// # Errors
    /// The violated invariant, and how it is violated.
    pub(crate) fn run(mut self, seed: u64) -> Result<(), String> {
        let world = self.world;
        for machine in &world.machines {
            machine.set_remove_down_after(REMOVE_DOWN_AFTER_MS);
        }
        self.wait("the cluster does not form", || world.are_all_ready())?;
        self.last_write = Some((0, world.now_ms()));

        let mut oldest_first: Vec<&Machine> = world.machines.iter().map(AsRef::as_ref).collect();
        oldest_first.sort_by_key(|machine| machine.node_id());
        let returning = oldest_first.remove(0);
        self.sim.crash(&*returning.name);
        returning.crash_keeping_writes();
        self.pass_time(world.now_ms() + REPLACEMENT_INTERVAL_MS / 2)?;

        for (turn, machine) in (seed..).zip(oldest_first) {
            let next_turn_ms = world.now_ms() + REPLACEMENT_INTERVAL_MS;
            if turn % 2 == 0 {
                self.stop_in_order(machine)?;
            }
            self.replace(machine);
            self.pass_time(next_turn_ms)?;
        }

        // Each leader counts the absence from the time at which it has become a directory node.
        let old_id = returning.node_id();
        let removal_deadline_ms = world.now_ms() + REMOVE_DOWN_AFTER_MS;
        while !is_removed(world, old_id) && world.now_ms() < removal_deadline_ms {
            self.pass_time(world.now_ms() + 1_000)?;
        }
        self.sim.bounce(&*returning.name);
        self.wait("a host does not return", || returning.node_id() != old_id && world.are_all_ready())
    }

    /// Lets a node hand over its votes, as after SIGTERM, and checks that it has none afterwards.
    fn stop_in_order(&mut self, machine: &Machine) -> Result<(), String> {
        self.world.record_event(&format!("{} receives SIGTERM", machine.name));
        machine.request_stop();
        self.wait("a node does not stop", || machine.has_handed_over())?;

        let cluster = machine.cluster().expect("the node runs until its host is replaced");
        if cluster.observe().iter().any(|group| group.voters.contains(&cluster.node_id())) {
            return Err(format!("INV-RECOVER: {} stops with its vote", machine.name));
        }
        Ok(())
    }

    /// Terminates a host, and starts one with another name and an empty disk in its place.
    fn replace(&mut self, machine: &Machine) {
        self.world.record_event(&format!("{} is replaced", machine.name));
        self.sim.crash(&*machine.name);
        machine.crash(|_| 0);
        machine.lose_disk();
        machine.change_port();
        machine.configure(machine.plan.seeds.clone(), &format!("{}-new", machine.name));
        self.sim.bounce(&*machine.name);
    }

    fn pass_time(&mut self, until_ms: u64) -> Result<(), String> {
        let world = self.world;
        self.wait("the time stands still", || world.now_ms() >= until_ms)
    }

    /// Runs the simulation with all checks until `is_done`, for at most one [`REPLACEMENT_INTERVAL_MS`].
    fn wait(&mut self, timeout_violation: &str, is_done: impl Fn() -> bool) -> Result<(), String> {
        let deadline_ms = self.world.now_ms() + REPLACEMENT_INTERVAL_MS;
        while !is_done() {
            if self.world.now_ms() > deadline_ms {
                return Err(format!("INV-RECOVER: {timeout_violation}"));
            }
            self.world.step(self.sim)?;
            Faults::restart_leavers(self.sim, self.world);
            if self.world.now_ms().is_multiple_of(CHECK_INTERVAL_MS) {
                self.checks.check(self.world)?;
                self.check_availability()?;
            }
        }
        Ok(())
    }

    /// Checks that the directory accepts writes, and that no leader has too few voters.
    fn check_availability(&mut self) -> Result<(), String> {
        let Some((last_index, written_ms)) = self.last_write else { return Ok(()) };
        let now_ms = self.world.now_ms();
        let index = self.clients.ledger().latest_indexes.get(&GroupId::DIRECTORY).copied().unwrap_or(0);
        if index > last_index {
            self.last_write = Some((index, now_ms));
        } else if now_ms - written_ms > WRITE_PAUSE_MS_MAX {
            return Err(format!("INV-RECOVER: the directory has accepted no write since {written_ms} ms"));
        }

        for cluster in self.world.machines.iter().filter_map(|machine| machine.cluster()) {
            for group in cluster.observe() {
                if group.leads.is_some() && group.voters.len() < VOTER_COUNT {
                    return Err(format!(
                        "INV-RECOVER: group {} has only the voters {:?}",
                        group.group, group.voters
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Whether any running node lists the node with this id as removed.
fn is_removed(world: &World, id: Option<NodeId>) -> bool {
    let clusters = world.machines.iter().filter_map(|machine| machine.cluster());
    clusters.filter_map(|cluster| cluster.node(id?)).any(|node| node.state() == NodeState::Removed)
}
