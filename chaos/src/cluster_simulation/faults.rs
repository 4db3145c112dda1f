//! Fault injection: crashes, lost and restored disks, new addresses, partitions, lost calls, delays and clock jumps, drawn from the
//! seed during the run.

use hearth_cluster::sim::GroupView;
use turmoil::Sim;

use crate::world::World;
use crate::world::machine::Machine;
use crate::world::network::CallFault;
use crate::world::rng::Rng;

/// A fault that lasts for a while. Machines are identified by their index.
#[derive(Debug)]
enum Fault {
    /// The machine is down.
    Down { machine: usize },
    /// The links between the machine and its peers are disturbed.
    Links { kind: LinkFault, machine: usize, peers: Vec<usize> },
    /// The machine has a [`CallFault`].
    Calls { machine: usize },
}

/// What happens to the messages between a machine and a peer.
#[derive(Clone, Copy, Debug)]
enum LinkFault {
    /// No messages pass.
    Partition,
    /// Messages to the peer are lost; those in the other direction arrive.
    OneWayPartition,
    /// Messages are delivered when the fault ends.
    Delay,
}

/// A fault that is in effect.
#[derive(Debug)]
struct ActiveFault {
    fault: Fault,
    /// The virtual time at which the fault ends.
    end_ms: u64,
}

/// The active faults of one history, and the schedule of the next one.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    active: Vec<ActiveFault>,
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
    pub(crate) call_faults: u64,
    pub(crate) delays: u64,
    pub(crate) clock_jumps: u64,
    pub(crate) disks_lost: u64,
    pub(crate) folders_restored: u64,
    pub(crate) addresses_changed: u64,
}

impl Faults {
    /// Creates the fault schedule of a history. One seed in four has no random faults, and only replaces disks and cuts the
    /// power as [`Self::maintain`] describes.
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

    /// Starts and ends the faults that are due. `leaderships` is the number of leaderships observed until now. An increase
    /// means that an election has just ended, after which voters sometimes crash.
    pub(crate) fn step(&mut self, sim: &mut Sim<'_>, world: &World, leaderships: u64) {
        let now_ms = world.now_ms();
        let has_new_leader = leaderships > self.leaderships;
        if has_new_leader {
            self.leaderships = leaderships;
        }
        if has_new_leader && now_ms >= self.first_fault_ms && !self.is_maintenance {
            // Draw from a copy, so that the generator is not locked while hosts crash.
            let mut rng = world.rng().clone();
            if rng.chance(25) {
                self.crash_voters(sim, world, &mut rng);
            }
            *world.rng() = rng;
        }

        while let Some(position) = self.active.iter().position(|active| active.end_ms <= now_ms) {
            let ended = self.active.remove(position);
            end_fault(sim, world, &ended.fault);
        }

        if now_ms >= self.next_fault_ms {
            let mut rng = world.rng().clone();
            if self.is_maintenance {
                self.maintain(sim, world, &mut rng);
            } else {
                self.start_fault(sim, world, &mut rng);
                self.next_fault_ms = now_ms + rng.between(150, 1_500);
            }
            *world.rng() = rng;
        }
    }

    /// Restarts with a new identity each node that has stopped because its data directory is outdated or damaged.
    pub(crate) fn restart_leavers(sim: &mut Sim<'_>, world: &World) {
        for machine in world.machines.iter().filter(|machine| machine.has_left()) {
            sim.crash(&*machine.name);
            machine.crash_keeping_writes();
            machine.leave_cluster();
            sim.bounce(&*machine.name);
        }
    }

    /// Ends all faults.
    pub(crate) fn heal(&mut self, sim: &mut Sim<'_>, world: &World) {
        for active in self.active.drain(..) {
            end_fault(sim, world, &active.fault);
        }
    }

    /// Draws a machine, a duration and a kind of fault, and starts that fault if it is possible now.
    fn start_fault(&mut self, sim: &mut Sim<'_>, world: &World, rng: &mut Rng) {
        let machine = choose_machine(world, rng);
        let end_ms = world.now_ms() + rng.between(100, 3_500);
        match rng.below(13) {
            0..4 => self.cut_power(sim, world, rng, machine, end_ms),
            4..6 => self.disturb_links(sim, world, rng, LinkFault::Partition, machine, end_ms),
            6 => self.disturb_links(sim, world, rng, LinkFault::OneWayPartition, machine, end_ms),
            7..9 => self.disturb_links(sim, world, rng, LinkFault::Delay, machine, end_ms),
            9..11 => {
                if world.are_all_ready() {
                    self.replace_disk(sim, world, rng, machine, end_ms);
                }
            }
            11 => self.disturb_calls(world, rng, machine, end_ms),
            _ => self.jump_clock(world, rng, machine),
        }
    }

    /// Takes `machine` down until `end_ms`, unless it is down already. Each other running machine loses power with it by
    /// chance, so that sometimes all machines are down.
    fn cut_power(&mut self, sim: &mut Sim<'_>, world: &World, rng: &mut Rng, machine: usize, end_ms: u64) {
        if self.is_down(machine) {
            return;
        }
        self.take_down(sim, world, rng, machine, end_ms);
        for other in 0..world.machines.len() {
            if !self.is_down(other) && rng.chance(15) {
                self.take_down(sim, world, rng, other, end_ms);
            }
        }
    }

    /// Starts a fault of this `kind` on the links between `machine` and random peers, and schedules its end for `end_ms`.
    fn disturb_links(
        &mut self,
        sim: &mut Sim<'_>,
        world: &World,
        rng: &mut Rng,
        kind: LinkFault,
        machine: usize,
        end_ms: u64,
    ) {
        let name = &*world.machines[machine].name;
        let peers = self.choose_peers(world, rng, machine);
        for peer in &peers {
            let peer_name = &*world.machines[*peer].name;
            match kind {
                LinkFault::Partition => sim.partition(name, peer_name),
                LinkFault::OneWayPartition => sim.partition_oneway(name, peer_name),
                LinkFault::Delay => sim.hold(name, peer_name),
            }
        }

        match kind {
            LinkFault::Partition => {
                world.record_event(&format!("{name} is partitioned from {peers:?}"));
                self.counts.partitions += 1;
            }
            LinkFault::OneWayPartition => {
                world.record_event(&format!("messages from {name} to {peers:?} are lost"));
                self.counts.one_way_partitions += 1;
            }
            LinkFault::Delay => {
                world.record_event(&format!("messages between {name} and {peers:?} are delayed"));
                self.counts.delays += 1;
            }
        }
        self.active.push(ActiveFault { fault: Fault::Links { kind, machine, peers }, end_ms });
    }

    /// Starts a random [`CallFault`] on a machine that has none. It lasts up to 4 s beyond `end_ms`, because probes need
    /// about that long to move a role.
    fn disturb_calls(&mut self, world: &World, rng: &mut Rng, machine: usize, end_ms: u64) {
        if world.call_fault(machine).is_none() {
            world.set_call_fault(machine, Some(CallFault::ALL[rng.index(CallFault::ALL.len())]));
            self.counts.call_faults += 1;
            self.active
                .push(ActiveFault { fault: Fault::Calls { machine }, end_ms: end_ms + rng.below(4_000) });
        }
    }

    /// Draws how far the clock of a machine is ahead from now on. The clock jumps back if it was further ahead before.
    fn jump_clock(&mut self, world: &World, rng: &mut Rng, machine: usize) {
        let machine = &world.machines[machine];
        let ahead_ms = rng.below(20_000);
        world.record_event(&format!("the clock of {} is {ahead_ms} ms ahead", machine.name));
        self.counts.clock_jumps += 1;
        machine.set_clock_ahead(ahead_ms);
    }

    /// Runs one step of a history of maintenance: replaces the disk of a random machine as soon as all nodes are ready, or
    /// sometimes cuts the power of all machines as soon as the node with the replaced disk has registered. Random faults
    /// seldom hit that moment, and seldom leave all nodes ready.
    fn maintain(&mut self, sim: &mut Sim<'_>, world: &World, rng: &mut Rng) {
        let end_ms = world.now_ms() + rng.between(100, 500);
        let Some(replaced) = self.replaced else {
            if world.are_all_ready() {
                let machine = choose_machine(world, rng);
                self.replace_disk(sim, world, rng, machine, end_ms);
                self.replaced = Some(machine);
            }
            return;
        };

        if !is_registered(&world.machines[replaced]) {
            return;
        }
        self.replaced = None;
        if rng.chance(70) {
            for machine in 0..world.machines.len() {
                if !self.is_down(machine) {
                    self.take_down(sim, world, rng, machine, end_ms);
                }
            }
        }
    }

    /// Crashes a machine until `end_ms`, and gives it an older copy of its data directory, or an empty disk if it has no
    /// suitable copy. Call it only while all nodes are ready, because an operator would wait for that too.
    fn replace_disk(&mut self, sim: &mut Sim<'_>, world: &World, rng: &mut Rng, machine: usize, end_ms: u64) {
        self.crash(sim, world, rng, machine, end_ms);

        let crashed = &world.machines[machine];
        let is_restored = crashed.restore_backup();
        if is_restored {
            world.record_event(&format!("the folder of {} is restored", crashed.name));
            self.counts.folders_restored += 1;
        } else {
            crashed.lose_disk();
            world.record_event(&format!("{} loses its disk", crashed.name));
            self.counts.disks_lost += 1;
        }
    }

    /// Crashes a random selection of the running machines that lead no group. It is called right after an election, so that
    /// the crash comes before another write syncs their votes.
    fn crash_voters(&mut self, sim: &mut Sim<'_>, world: &World, rng: &mut Rng) {
        let end_ms = world.now_ms() + rng.between(100, 2_000);
        for machine in 0..world.machines.len() {
            let is_running_follower = !is_leader(&world.machines[machine]) && !self.is_down(machine);
            if is_running_follower && rng.chance(70) {
                self.take_down(sim, world, rng, machine, end_ms);
            }
        }
    }

    /// Crashes a machine, which loses a random number of its unsynced writes and restarts at `end_ms`.
    fn crash(&mut self, sim: &mut Sim<'_>, world: &World, rng: &mut Rng, machine: usize, end_ms: u64) {
        let crashed = &world.machines[machine];
        sim.crash(&*crashed.name);
        let lost_writes = crashed.crash(|unsynced| rng.index(unsynced + 1));

        world.record_event(&format!("{} crashes and loses {lost_writes} writes", crashed.name));
        self.counts.crashes += 1;
        self.counts.writes_lost += lost_writes as u64;
        self.active.push(ActiveFault { fault: Fault::Down { machine }, end_ms });
    }

    /// Crashes a machine until `end_ms`. While the machine is down, sometimes copies its data directory for a later
    /// [`Self::replace_disk`], or changes its port.
    fn take_down(&mut self, sim: &mut Sim<'_>, world: &World, rng: &mut Rng, machine: usize, end_ms: u64) {
        let crashed = &world.machines[machine];
        // A data directory is copied only if it names other voters, which a copy from before the others joined would not.
        let groups = observe_groups(crashed);
        let knows_other_voters = !groups.is_empty() && groups.iter().all(|group| group.voters.len() > 1);
        self.crash(sim, world, rng, machine, end_ms);

        // Half of the crashes may take a copy, and three in ten may change the port.
        match rng.below(10) {
            0..2 | 7.. if knows_other_voters => crashed.back_up(),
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
        let mut peers: Vec<usize> = (0..world.machines.len()).filter(|peer| *peer != machine).collect();
        if rng.chance(30) {
            let only_peer = peers[rng.index(peers.len())];
            peers = vec![only_peer];
        }
        // Two faults on one link would end each other.
        peers.retain(|peer| !self.active.iter().any(|active| active.fault.affects_link(machine, *peer)));
        peers
    }

    fn is_down(&self, machine: usize) -> bool {
        self.active
            .iter()
            .any(|active| matches!(active.fault, Fault::Down { machine: down } if down == machine))
    }
}

impl Fault {
    /// Whether the fault disturbs the link between two machines, in either direction.
    fn affects_link(&self, one: usize, other: usize) -> bool {
        let Self::Links { machine, peers, .. } = self else { return false };
        (*machine == one && peers.contains(&other)) || (*machine == other && peers.contains(&one))
    }
}

/// Returns the index of a random machine; leaders are more likely than others.
fn choose_machine(world: &World, rng: &mut Rng) -> usize {
    let leaders: Vec<usize> =
        world.machines.iter().filter(|machine| is_leader(machine)).map(|machine| machine.index).collect();
    if leaders.is_empty() || rng.chance(50) {
        return rng.index(world.machines.len());
    }
    leaders[rng.index(leaders.len())]
}

/// Returns the Raft groups that run on a machine. There are none while it is down.
fn observe_groups(machine: &Machine) -> Vec<GroupView> {
    match machine.cluster() {
        Some(cluster) => cluster.observe(),
        None => Vec::new(),
    }
}

/// Whether the machine leads any group.
fn is_leader(machine: &Machine) -> bool {
    observe_groups(machine).iter().any(|group| group.leads.is_some())
}

/// Whether the machine runs a node that has registered with its cluster, and has thereby received an incarnation.
fn is_registered(machine: &Machine) -> bool {
    machine.cluster().is_some_and(|cluster| cluster.incarnation().is_some())
}

/// Restarts the machine that `fault` has taken down, or repairs the links that it has disturbed.
fn end_fault(sim: &mut Sim<'_>, world: &World, fault: &Fault) {
    match fault {
        Fault::Down { machine } => {
            let name = &*world.machines[*machine].name;
            world.record_event(&format!("{name} restarts"));
            sim.bounce(name);
        }
        Fault::Links { kind, machine, peers } => repair_links(sim, world, *kind, *machine, peers),
        Fault::Calls { machine } => world.set_call_fault(*machine, None),
    }
}

/// Ends a fault of this `kind` on the links between `machine` and `peers`. Delayed messages are then delivered.
fn repair_links(sim: &mut Sim<'_>, world: &World, kind: LinkFault, machine: usize, peers: &[usize]) {
    let name = &*world.machines[machine].name;
    let event = match kind {
        LinkFault::Partition => format!("the partition of {name} ends"),
        LinkFault::OneWayPartition => format!("messages from {name} arrive again"),
        LinkFault::Delay => format!("delayed messages of {name} are delivered"),
    };
    world.record_event(&event);

    for peer in peers {
        let peer_name = &*world.machines[*peer].name;
        match kind {
            LinkFault::Partition => sim.repair(name, peer_name),
            LinkFault::OneWayPartition => sim.repair_oneway(name, peer_name),
            LinkFault::Delay => sim.release(name, peer_name),
        }
    }
}
