//! Fault injection: crashes, lost and restored disks, new addresses, partitions, delays and clock jumps, drawn from the
//! seed during the run.

use turmoil::Sim;

use crate::world::World;
use crate::world::machine::Machine;
use crate::world::rng::Rng;

/// A fault that is in effect. Machines are identified by their index.
#[derive(Debug)]
enum Fault {
    /// The machine is down.
    Down(usize),
    /// No messages pass between the machine and the listed ones.
    Partition(usize, Vec<usize>),
    /// Messages from the machine to the listed ones are lost; those in the other direction arrive.
    OneWayPartition(usize, Vec<usize>),
    /// Messages between the machine and the listed ones are delivered when the fault ends.
    Delay(usize, Vec<usize>),
}

/// The active faults of one history, and the schedule of the next one.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    /// Each with the virtual time in milliseconds at which it ends.
    active: Vec<(u64, Fault)>,
    first_fault_ms: u64,
    next_fault_ms: u64,
    /// Leaderships observed by the last step.
    leaderships: u64,
    /// Whether the history consists of maintenance instead of random faults.
    is_maintenance: bool,
    /// The machine whose disk the maintenance has replaced, until its node registers.
    replaced: Option<usize>,
    pub(crate) counts: FaultCounts,
}

/// How often each fault occurred.
#[derive(Debug, Default, Clone, Copy, serde::Serialize)]
pub(crate) struct FaultCounts {
    pub(crate) crashes: u64,
    pub(crate) writes_lost: u64,
    pub(crate) partitions: u64,
    pub(crate) one_way_partitions: u64,
    pub(crate) delays: u64,
    pub(crate) clock_jumps: u64,
    pub(crate) disks_lost: u64,
    pub(crate) folders_restored: u64,
    pub(crate) addresses_changed: u64,
}

impl Faults {
    /// Returns the schedule of a history. Every fourth seed is a maintenance.
    ///
    /// *Source*: Groce et al., "Swarm testing", ISSTA 2012: histories with few kinds of faults reach states that
    /// histories with all kinds do not.
    pub(crate) fn new(seed: u64, first_fault_ms: u64) -> Self {
        Self {
            first_fault_ms,
            next_fault_ms: first_fault_ms,
            is_maintenance: seed % 4 == 3,
            ..Self::default()
        }
    }

    /// Starts and ends the faults that are due. `leaderships` is the number of leaderships observed until now.
    pub(crate) fn step(&mut self, sim: &mut Sim<'_>, world: &World, leaderships: u64) {
        let now = world.now_ms();
        if leaderships > self.leaderships {
            self.leaderships = leaderships;
            let mut rng = world.rng().clone();
            if now >= self.first_fault_ms && !self.is_maintenance && rng.chance(25) {
                self.crash_voters(sim, world, &mut rng);
            }
            *world.rng() = rng;
        }
        while let Some(at) = self.active.iter().position(|(until, _)| *until <= now) {
            let (_, fault) = self.active.remove(at);
            end_fault(sim, world, &fault);
        }
        if now >= self.next_fault_ms {
            let mut rng = world.rng().clone();
            if self.is_maintenance {
                self.maintain(sim, world, &mut rng);
            } else {
                self.start_fault(sim, world, &mut rng);
                self.next_fault_ms = now + rng.between(150, 1_500);
            }
            *world.rng() = rng;
        }
    }

    /// Restarts the processes of nodes that have left the cluster.
    pub(crate) fn restart_leavers(sim: &mut Sim<'_>, world: &World) {
        for machine in world.machines.iter().filter(|machine| machine.has_left()) {
            sim.crash(&*machine.name);
            machine.crash(|unsynced| unsynced);
            machine.leave_cluster();
            sim.bounce(&*machine.name);
        }
    }

    /// Ends all faults.
    pub(crate) fn heal(&mut self, sim: &mut Sim<'_>, world: &World) {
        for (_, fault) in self.active.drain(..) {
            end_fault(sim, world, &fault);
        }
    }

    fn start_fault(&mut self, sim: &mut Sim<'_>, world: &World, rng: &mut Rng) {
        let machine = self.choose_machine(world, rng);
        let until = world.now_ms() + rng.between(100, 3_500);
        let name = &world.machines[machine].name;
        match rng.below(12) {
            0..4 if self.is_down(machine) => {}
            0..4 => {
                self.take_down(sim, world, rng, machine, until);
                // Sometimes several machines lose power at once, possibly all of them.
                for other in 0..world.machines.len() {
                    if !self.is_down(other) && rng.chance(15) {
                        self.take_down(sim, world, rng, other, until);
                    }
                }
            }
            4..6 => {
                let others = self.choose_peers(world, rng, machine);
                others.iter().for_each(|other| sim.partition(&**name, &*world.machines[*other].name));
                world.record_event(&format!("{name} is partitioned from {others:?}"));
                self.counts.partitions += 1;
                self.active.push((until, Fault::Partition(machine, others)));
            }
            6 => {
                let others = self.choose_peers(world, rng, machine);
                others.iter().for_each(|other| sim.partition_oneway(&**name, &*world.machines[*other].name));
                world.record_event(&format!("messages from {name} to {others:?} are lost"));
                self.counts.one_way_partitions += 1;
                self.active.push((until, Fault::OneWayPartition(machine, others)));
            }
            7..9 => {
                let others = self.choose_peers(world, rng, machine);
                others.iter().for_each(|other| sim.hold(&**name, &*world.machines[*other].name));
                world.record_event(&format!("messages between {name} and {others:?} are delayed"));
                self.counts.delays += 1;
                self.active.push((until, Fault::Delay(machine, others)));
            }
            9..11 if are_all_ready(world) => self.replace_disk(sim, world, rng, machine, until),
            9..11 => {}
            _ => {
                let ahead = rng.below(20_000);
                world.record_event(&format!("the clock of {name} is {ahead} ms ahead"));
                self.counts.clock_jumps += 1;
                world.machines[machine].set_clock_ahead(ahead);
            }
        }
    }

    /// Replaces disks as fast as readiness permits, and sometimes cuts the power of all machines as soon as a replacement
    /// has registered. Random faults seldom hit that moment, and seldom leave all nodes ready.
    fn maintain(&mut self, sim: &mut Sim<'_>, world: &World, rng: &mut Rng) {
        let until = world.now_ms() + rng.between(100, 500);
        if let Some(replaced) = self.replaced {
            if world.machines[replaced].cluster().is_none_or(|cluster| cluster.incarnation().is_none()) {
                return;
            }
            self.replaced = None;
            if rng.chance(70) {
                for machine in 0..world.machines.len() {
                    if !self.is_down(machine) {
                        self.take_down(sim, world, rng, machine, until);
                    }
                }
            }
        } else if are_all_ready(world) {
            let machine = self.choose_machine(world, rng);
            self.replace_disk(sim, world, rng, machine, until);
            self.replaced = Some(machine);
        }
    }

    /// Gives a machine an older copy of its folder, or an empty disk. An operator does this only while all nodes are ready.
    fn replace_disk(&mut self, sim: &mut Sim<'_>, world: &World, rng: &mut Rng, machine: usize, until: u64) {
        let name = &world.machines[machine].name;
        self.crash(sim, world, rng, machine);
        self.active.push((until, Fault::Down(machine)));
        if world.machines[machine].restore_backup() {
            world.record_event(&format!("the folder of {name} is restored"));
            self.counts.folders_restored += 1;
        } else {
            world.machines[machine].lose_disk();
            world.record_event(&format!("{name} loses its disk"));
            self.counts.disks_lost += 1;
        }
    }

    /// Crashes machines that have just voted, before another write syncs their vote.
    fn crash_voters(&mut self, sim: &mut Sim<'_>, world: &World, rng: &mut Rng) {
        let until = world.now_ms() + rng.between(100, 2_000);
        for machine in 0..world.machines.len() {
            if !is_leader(&world.machines[machine]) && !self.is_down(machine) && rng.chance(70) {
                self.take_down(sim, world, rng, machine, until);
            }
        }
    }

    /// Returns a random machine; leaders are more likely than others.
    fn choose_machine(&self, world: &World, rng: &mut Rng) -> usize {
        let leaders: Vec<usize> =
            world.machines.iter().filter(|machine| is_leader(machine)).map(|machine| machine.index).collect();
        if leaders.is_empty() || rng.chance(50) {
            return rng.index(world.machines.len());
        }
        leaders[rng.index(leaders.len())]
    }

    fn crash(&mut self, sim: &mut Sim<'_>, world: &World, rng: &mut Rng, machine: usize) {
        let crashed = &world.machines[machine];
        sim.crash(&*crashed.name);
        let lost = crashed.crash(|unsynced| rng.index(unsynced + 1));
        world.record_event(&format!("{} crashes and loses {lost} writes", crashed.name));
        self.counts.crashes += 1;
        self.counts.writes_lost += lost as u64;
    }

    /// Crashes a machine, and sometimes copies its folder or changes its address while it is down.
    fn take_down(&mut self, sim: &mut Sim<'_>, world: &World, rng: &mut Rng, machine: usize, until: u64) {
        // A copy from before the others joined names no other voter.
        let groups = world.machines[machine].cluster().map(|cluster| cluster.observe()).unwrap_or_default();
        let has_voters = !groups.is_empty() && groups.iter().all(|group| group.voters.len() > 1);
        self.crash(sim, world, rng, machine);
        self.active.push((until, Fault::Down(machine)));
        let crashed = &world.machines[machine];
        match rng.below(10) {
            0..2 | 7.. if has_voters => crashed.back_up(),
            // Only a member moves. A node that was admitted and has not registered is known only by its address.
            2..5 if crashed.node_id().is_some() && crashed.may_vote() => {
                crashed.change_port();
                world.record_event(&format!("{} gets port {}", crashed.name, crashed.port()));
                self.counts.addresses_changed += 1;
            }
            _ => {}
        }
    }

    /// Returns all other machines or one of them, without those whose link to `machine` has a fault already.
    fn choose_peers(&self, world: &World, rng: &mut Rng, machine: usize) -> Vec<usize> {
        let mut others: Vec<usize> = (0..world.machines.len()).filter(|other| *other != machine).collect();
        if rng.chance(30) {
            others = vec![others[rng.index(others.len())]];
        }
        others.retain(|other| !self.has_link_fault(machine, *other));
        others
    }

    fn is_down(&self, machine: usize) -> bool {
        self.active.iter().any(|(_, fault)| matches!(fault, Fault::Down(crashed) if *crashed == machine))
    }

    /// Whether a fault affects the link between two machines. Two faults on one link would end each other.
    fn has_link_fault(&self, a: usize, b: usize) -> bool {
        self.active.iter().any(|(_, fault)| match fault {
            Fault::Down(_) => false,
            Fault::Partition(one, others)
            | Fault::OneWayPartition(one, others)
            | Fault::Delay(one, others) => {
                (*one == a && others.contains(&b)) || (*one == b && others.contains(&a))
            }
        })
    }
}

fn are_all_ready(world: &World) -> bool {
    world.machines.iter().all(|machine| machine.cluster().is_some_and(|cluster| cluster.is_ready()))
}

fn is_leader(machine: &Machine) -> bool {
    let groups = machine.cluster().map(|cluster| cluster.observe()).unwrap_or_default();
    groups.iter().any(|group| group.leads.is_some())
}

fn end_fault(sim: &mut Sim<'_>, world: &World, fault: &Fault) {
    let name = |machine: usize| &*world.machines[machine].name;
    match fault {
        Fault::Down(machine) => {
            world.record_event(&format!("{} restarts", name(*machine)));
            sim.bounce(name(*machine));
        }
        Fault::Partition(machine, others) => {
            world.record_event(&format!("the partition of {} ends", name(*machine)));
            others.iter().for_each(|other| sim.repair(name(*machine), name(*other)));
        }
        Fault::OneWayPartition(machine, others) => {
            world.record_event(&format!("messages from {} arrive again", name(*machine)));
            others.iter().for_each(|other| sim.repair_oneway(name(*machine), name(*other)));
        }
        Fault::Delay(machine, others) => {
            world.record_event(&format!("delayed messages of {} are delivered", name(*machine)));
            others.iter().for_each(|other| sim.release(name(*machine), name(*other)));
        }
    }
}
