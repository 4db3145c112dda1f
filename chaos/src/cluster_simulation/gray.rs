//! Histories in which a host partially fails under load (INV-GRAY), or directory nodes stop together.

use hearth_proto::v1::NodeState;
use hearth_proto::{GroupId, NodeId};
use turmoil::Sim;

use crate::invariants::InvariantChecks;
use crate::workload::Clients;
use crate::world::World;
use crate::world::machine::{Machine, StartPlan};
use crate::world::network::CallFault;
use crate::world::rng::Rng;

const DIRECTORY_NODES: usize = 5;
/// Virtual time in which the cluster forms.
const FOUNDING_MS: u64 = 10_000;
/// The promise of INV-GRAY.
const CONTAINMENT_MS: u64 = 10_000;
/// Virtual time after the containment in which nothing may change.
const STABLE_MS: u64 = 8_000;
const CHECK_INTERVAL_MS: u64 = 30;

/// Draws how five directory nodes and `spare_count` further nodes start.
pub(crate) fn draw_plans(rng: &mut Rng, spare_count: usize, are_spares_storage_only: bool) -> Vec<StartPlan> {
    let draw_plan = |index| StartPlan {
        seeds: (0..DIRECTORY_NODES).collect(),
        cluster_name: None,
        expected_nodes: DIRECTORY_NODES,
        storage_only: are_spares_storage_only && index >= DIRECTORY_NODES,
        delay_ms: rng.below(1_000) + if index < DIRECTORY_NODES { 0 } else { FOUNDING_MS * 3 / 4 },
        uuid_rank: rng.next() as u8,
    };
    (0..DIRECTORY_NODES + spare_count).map(draw_plan).collect()
}

/// A running history.
pub(crate) struct GrayHistory<'a, 'b> {
    pub(crate) sim: &'a mut Sim<'b>,
    pub(crate) world: &'a World,
    pub(crate) checks: &'a mut InvariantChecks,
    pub(crate) clients: &'a Clients,
}

impl GrayHistory<'_, '_> {
    /// Runs a history with one fault, which `seed` selects, up to the end of the fault. The victim is the control leader, or the node that the storage
    /// node follows.
    ///
    /// # Errors
    /// The violated invariant, and how it is violated.
    pub(crate) fn run_fault(mut self, seed: u64) -> Result<(), String> {
        let world = self.world;
        self.form()?;
        let fault = CallFault::ALL[seed as usize % CallFault::ALL.len()];
        let storage_node =
            world.machines[DIRECTORY_NODES].cluster().ok_or("the storage node does not run")?;
        let hits_leader = (seed as usize / CallFault::ALL.len()).is_multiple_of(2);
        let victim_id =
            if hits_leader { storage_node.control_leader() } else { storage_node.followed_node() };
        let victim = world
            .machines
            .iter()
            .find(|machine| machine.node_id() == victim_id)
            .ok_or("no node has the role")?;
        let healthy: Vec<&Machine> = world
            .machines
            .iter()
            .map(AsRef::as_ref)
            .filter(|machine| machine.index != victim.index)
            .collect();
        let incarnations =
            || -> Vec<_> { healthy.iter().map(|machine| machine.cluster()?.incarnation()).collect() };
        let incarnations_before = incarnations();

        world.set_call_fault(victim.index, Some(fault));
        self.pass_time(CONTAINMENT_MS)?;
        let leaderships = self.checks.leaderships();
        let written_index = self.directory_index();
        for machine in &healthy {
            check_containment(machine, victim, fault)?;
        }
        self.pass_time(STABLE_MS)?;
        if self.checks.leaderships() != leaderships || self.directory_index() == written_index {
            return Err(format!("INV-GRAY: the cluster has not settled {CONTAINMENT_MS} ms after {fault:?}"));
        }
        if incarnations() != incarnations_before {
            return Err(format!("INV-GRAY: a healthy node was declared down because of {}", victim.name));
        }

        world.set_call_fault(victim.index, None);
        Ok(())
    }

    /// Runs a history in which all five directory nodes receive SIGTERM together, and three other nodes remain.
    ///
    /// # Errors
    /// The violated invariant, and how it is violated.
    pub(crate) fn run_mass_stop(mut self) -> Result<(), String> {
        let world = self.world;
        self.form()?;
        let mut stopping: Vec<&Machine> =
            world.machines[..DIRECTORY_NODES].iter().map(AsRef::as_ref).collect();
        for machine in &stopping {
            machine.request_stop();
        }
        while !stopping.is_empty() {
            self.pass_time(1)?;
            for machine in stopping.extract_if(.., |machine| machine.has_handed_over()) {
                world.record_event(&format!("{} ends", machine.name));
                self.sim.crash(&*machine.name);
                machine.crash_keeping_writes();
            }
        }

        self.pass_time(CONTAINMENT_MS)?;
        let written_index = self.directory_index();
        self.pass_time(STABLE_MS)?;
        if self.directory_index() == written_index {
            return Err("INV-RECOVER: the remaining nodes accept no write".into());
        }
        Ok(())
    }

    fn form(&mut self) -> Result<(), String> {
        self.pass_time(FOUNDING_MS)?;
        if !self.world.are_all_ready() {
            return Err("INV-RECOVER: the cluster does not form".into());
        }
        Ok(())
    }

    fn directory_index(&self) -> Option<u64> {
        self.clients.ledger().latest_indexes.get(&GroupId::DIRECTORY).copied()
    }

    /// Runs the simulation with all checks.
    fn pass_time(&mut self, duration_ms: u64) -> Result<(), String> {
        let until_ms = self.world.now_ms() + duration_ms;
        while self.world.now_ms() < until_ms {
            self.world.step(self.sim)?;
            if self.world.now_ms().is_multiple_of(CHECK_INTERVAL_MS) {
                self.checks.check(self.world)?;
            }
        }
        Ok(())
    }
}

/// Checks that a healthy machine serves, uses the victim in no role, and names only the victim.
fn check_containment(machine: &Machine, victim: &Machine, fault: CallFault) -> Result<(), String> {
    let violation =
        |what: &str| Err(format!("INV-GRAY: after {fault:?} on {}, {} {what}", victim.name, machine.name));
    let Some(cluster) = machine.cluster() else { return violation("has stopped") };
    let victim_id = victim.node_id();
    if cluster.is_detached()
        || cluster.node(cluster.node_id()).is_none_or(|node| node.state() != NodeState::Up)
    {
        return violation("is out of service");
    }
    if cluster.groups().iter().any(|group| Some(NodeId(group.leader)) == victim_id) {
        return violation("has it as a leader");
    }
    if cluster.router().map(|router| NodeId(router.node_id)) == victim_id {
        return violation("has it as the router");
    }
    if !cluster.holds_directory() {
        return if cluster.followed_node() == victim_id { violation("follows it") } else { Ok(()) };
    }

    let problems = cluster.network_problems();
    let words = match fault {
        CallFault::NoIncoming | CallFault::NoNewConnections => "cannot be called",
        CallFault::NoOutgoing => "cannot call other nodes",
        CallFault::LargeMessagesLost => "loses large packets",
    };
    let is_named =
        matches!(&problems.hosts[..], [host] if host.starts_with(&victim.name) && host.contains(words));
    if !is_named || !problems.links.is_empty() {
        return violation(&format!("reports {problems:?}"));
    }
    Ok(())
}
