//! Histories of two clusters that exchange hosts, names and addresses (INV-MEMBER).
//!
//! Both clusters keep their first seeds, and so do their clients, so more and more of these addresses lead to the wrong
//! cluster. Neither cluster may stop, lose a member or gain one of the other's, and no client call may reach the other
//! cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hearth_client::{Chain, Client};
use hearth_proto::{BlockKey, ClusterId, NodeId};
use turmoil::Sim;

use crate::formation::{WAIT_TIMEOUT_MS, pass_time, wait};
use crate::world::machine::{Machine, StartPlan};
use crate::world::network::client_config;
use crate::world::rng::Rng;
use crate::world::{World, world};

/// Machines with which each cluster starts.
const FIRST_MEMBERS: usize = 4;
/// Number of seeds of a cluster, which are its first machines, and of the voters in each of its groups.
const SEEDS: usize = 3;
/// The machine that belongs to no cluster, and takes the names of others.
const SPARE: usize = 2 * FIRST_MEMBERS;
/// Exchanges in one history.
const EXCHANGES: usize = 3;
/// Virtual time in which each member calls its seeds, and each client refreshes its nodes.
const CONTACT_MS: u64 = 3_000;
const _: () = assert!(CONTACT_MS < WAIT_TIMEOUT_MS, "passing time is a wait, and must not time out");
/// Pause of a client between its calls.
const CLIENT_PAUSE: Duration = Duration::from_millis(150);
/// Pause between the first connections of two new clients.
const NEW_CLIENT_PAUSE: Duration = CLIENT_PAUSE.saturating_mul(4);

/// The kinds from which an exchange is drawn. Half of the exchanges move a host.
const KINDS: [ExchangeKind; 4] =
    [ExchangeKind::Host, ExchangeKind::Host, ExchangeKind::Name, ExchangeKind::Disk];

/// What passes to a new node.
#[derive(Clone, Copy)]
enum ExchangeKind {
    /// The host of a member, with its name and address, passes to a node of the other cluster.
    Host,
    /// The name of an offline member passes to the spare machine.
    Name,
    /// A member loses its disk, and its host passes to a new node of the same cluster.
    Disk,
}

/// One of the two clusters, with the machines that should be its members.
struct Side {
    id: ClusterId,
    seeds: Vec<usize>,
    members: Vec<usize>,
    /// Number of commands that the cluster has executed for its client.
    commands: Arc<AtomicU64>,
}

/// A history in progress.
struct Exchange<'a, 'sim> {
    sim: &'a mut Sim<'sim>,
    world: &'a World,
    sides: [Side; 2],
}

/// Draws how each machine starts: first the machines of the two clusters, then the spare machine.
pub(crate) fn draw_plans(rng: &mut Rng) -> Vec<StartPlan> {
    let mut plans = Vec::new();
    for index in 0..=SPARE {
        // The spare machine gets its seeds when it joins.
        let side = if index == SPARE { 0 } else { index / FIRST_MEMBERS };
        plans.push(StartPlan {
            seeds: first_members(side).take(SEEDS).collect(),
            cluster_name: None,
            expected_nodes: SEEDS,
            storage_only: false,
            delay_ms: rng.below(1_000),
            uuid_rank: rng.next() as u8,
        });
    }
    plans
}

/// Waits until both clusters have formed, starts their clients, and makes [`EXCHANGES`] random exchanges. Both clusters
/// must become healthy again after each exchange.
///
/// # Errors
/// The violated invariant, and how it is violated.
pub(crate) fn run(sim: &mut Sim<'_>, world: &World) -> Result<(), String> {
    world.allows_second_cluster.store(true, Ordering::Relaxed);
    sim.crash(&*world.machines[SPARE].name);
    wait(sim, world, "INV-RECOVER: a new node is not ready", || {
        world.machines[..SPARE].iter().all(|machine| machine.is_ready())
    })?;

    let sides = [Side::new(world, 0), Side::new(world, 1)];
    for (index, side) in sides.iter().enumerate() {
        side.start_client(sim, world, format!("client{index}"));
    }
    sim.host("newcomer", check_errors);

    let mut exchange = Exchange { sim, world, sides };
    exchange.settle()?;
    for _ in 0..EXCHANGES {
        let side = world.rng().index(2);
        let kind = KINDS[world.rng().index(KINDS.len())];
        let has_spare_member = exchange.sides[side].members.len() > SEEDS;
        match kind {
            // A cluster gives a host away only if it keeps enough members for its voters.
            ExchangeKind::Host if has_spare_member => exchange.give_host(side)?,
            ExchangeKind::Host => exchange.give_host(other_side(side))?,
            ExchangeKind::Name => exchange.take_name(side)?,
            ExchangeKind::Disk => exchange.replace_disk(side)?,
        }
        exchange.settle()?;
    }
    Ok(())
}

impl Side {
    /// Describes the cluster that the first machines of side `index` have formed. Their nodes must be ready.
    fn new(world: &World, index: usize) -> Self {
        let members: Vec<usize> = first_members(index).collect();
        let id = world.machines[members[0]].cluster_id().expect("a node that is ready has a cluster");
        Self { id, seeds: members[..SEEDS].to_vec(), members, commands: Arc::default() }
    }

    /// Adds a simulated host named `host` that runs `run_client` with the seeds of this cluster.
    fn start_client(&self, sim: &mut Sim<'_>, world: &World, host: String) {
        let seeds: Vec<String> = self.seeds.iter().map(|seed| world.machines[*seed].seed_address()).collect();
        let id = self.id;
        let commands = self.commands.clone();
        sim.host(host, move || run_client(seeds.clone(), id, commands.clone()));
    }

    /// Whether every member is ready in this cluster, and all groups have three voters among the members.
    fn is_healthy(&self, world: &World) -> bool {
        let mut node_ids = Vec::new();
        for member in &self.members {
            let machine = &world.machines[*member];
            if !machine.is_ready() || machine.cluster_id() != Some(self.id) {
                return false;
            }
            if let Some(node) = machine.node_id() {
                node_ids.push(node.0);
            }
        }

        for member in &self.members {
            let Some(cluster) = world.machines[*member].cluster() else { continue };
            for group in cluster.groups() {
                let are_members = group.voters.iter().all(|voter| node_ids.contains(voter));
                if group.voters.len() != SEEDS || !are_members {
                    return false;
                }
            }
        }
        true
    }

    /// Returns the members that may leave. The last seed stays, because a cluster without any of its seeds could admit
    /// no more nodes.
    fn dispensable_members(&self) -> Vec<usize> {
        let remaining_seeds: Vec<usize> =
            self.seeds.iter().copied().filter(|seed| self.members.contains(seed)).collect();
        let mut members = self.members.clone();
        if let [last_seed] = remaining_seeds[..] {
            members.retain(|member| *member != last_seed);
        }
        members
    }
}

impl<'a> Exchange<'a, '_> {
    /// Empties the disk of a random member of the cluster `from`, and lets its machine join the other cluster. The old
    /// cluster is asked to remove the node either before or after that, at random.
    fn give_host(&mut self, from: usize) -> Result<(), String> {
        let machine = self.choose(&self.sides[from].dispensable_members());
        let node = machine.node_id().expect("a member has an id");
        let is_removed_first = self.world.rng().chance(50);
        self.world.record_event(&format!(
            "{} passes to the other cluster; removed first: {is_removed_first}",
            machine.name
        ));

        self.wipe(from, machine);
        if is_removed_first {
            self.remove(from, node);
        }
        self.join(other_side(from), machine, &machine.name)?;
        self.pause(CONTACT_MS)?;
        if !is_removed_first {
            self.remove(from, node);
        }
        Ok(())
    }

    /// Crashes a random member of the cluster `side`, and lets the spare machine join with the member's name. Checks that
    /// the member can still return with its old id. Then wipes the spare machine and requests its removal, so that later
    /// exchanges can use it.
    fn take_name(&mut self, side: usize) -> Result<(), String> {
        let absent = self.choose(&self.sides[side].members);
        let spare = &self.world.machines[SPARE];
        let node = absent.node_id();
        self.world.record_event(&format!("{} takes the name of {}", spare.name, absent.name));

        self.crash(absent);
        self.join(side, spare, &absent.name)?;
        self.sim.bounce(&*absent.name);
        wait(
            self.sim,
            self.world,
            "INV-MEMBER: a node cannot return after another has taken its name",
            || absent.is_ready() && absent.node_id() == node,
        )?;
        self.settle()?;

        let spare_node = spare.node_id().expect("a member has an id");
        self.wipe(side, spare);
        self.remove(side, spare_node);
        Ok(())
    }

    /// Empties the disk of a random member of the cluster `side`, and lets its machine join again under its host name, like
    /// a pod that has lost its volume.
    fn replace_disk(&mut self, side: usize) -> Result<(), String> {
        let machine = self.choose(&self.sides[side].members);
        self.world.record_event(&format!("{} loses its disk", machine.name));
        self.wipe(side, machine);
        self.join(side, machine, &machine.name)
    }

    /// Starts an empty machine with the seeds of a cluster, and waits until it is ready there.
    fn join(&mut self, side: usize, machine: &Machine, node_name: &str) -> Result<(), String> {
        let side = &mut self.sides[side];
        machine.configure(side.seeds.clone(), node_name);
        side.members.push(machine.index);
        self.sim.bounce(&*machine.name);

        wait(self.sim, self.world, "INV-RECOVER: a new node is not admitted", || {
            machine.cluster_id().is_some()
        })?;
        if machine.cluster_id() != Some(side.id) {
            return Err(format!("INV-MEMBER: {} has joined the wrong cluster", machine.name));
        }
        wait(self.sim, self.world, "INV-RECOVER: a new node is not ready", || machine.is_ready())
    }

    /// Waits until both clusters are healthy and have served their clients again.
    fn settle(&mut self) -> Result<(), String> {
        for side in &self.sides {
            wait(self.sim, self.world, "INV-RECOVER: a cluster is not healthy", || {
                side.is_healthy(self.world)
            })?;

            let commands_before = side.commands.load(Ordering::Relaxed);
            wait(self.sim, self.world, "INV-RECOVER: a client does not reach its cluster", || {
                side.commands.load(Ordering::Relaxed) > commands_before
            })?;
        }
        self.check_none_suspended()
    }

    /// Lets time pass, and checks that both clusters still serve.
    fn pause(&mut self, duration_ms: u64) -> Result<(), String> {
        pass_time(self.sim, self.world, duration_ms)?;
        self.check_none_suspended()
    }

    /// Checks that no node is suspended. A suspension lasts longer than the time between two of these checks, so none is
    /// missed.
    fn check_none_suspended(&self) -> Result<(), String> {
        for machine in &self.world.machines {
            let Some(cluster) = machine.cluster() else { continue };
            if let Some(reason) = cluster.suspension() {
                return Err(format!("INV-MEMBER: a stranger stops {}: {reason}", machine.name));
            }
        }
        Ok(())
    }

    /// Returns a random one of the machines with these indexes.
    fn choose(&self, machines: &[usize]) -> &'a Machine {
        let position = self.world.rng().index(machines.len());
        &self.world.machines[machines[position]]
    }

    /// Stops a machine immediately. Its disk keeps all writes, also those that are not synced.
    fn crash(&mut self, machine: &Machine) {
        self.sim.crash(&*machine.name);
        machine.crash_keeping_writes();
    }

    /// Crashes a member and empties its disk. Its cluster lists the node until it is removed or replaced.
    fn wipe(&mut self, side: usize, machine: &Machine) {
        self.crash(machine);
        machine.lose_disk();
        self.sides[side].members.retain(|member| *member != machine.index);
    }

    /// Asks a cluster to remove a node, through its first member. Does not wait for the result.
    fn remove(&self, side: usize, node: NodeId) {
        let first_member = self.sides[side].members[0];
        self.world.machines[first_member].request_removal(node);
    }
}

/// Calls the cluster `id` until the simulation ends, and counts its successful commands in `commands`. The pin id of each
/// command and the key of each lookup contain `id`, so that a node of the other cluster notices a call that has crossed.
async fn run_client(seeds: Vec<String>, id: ClusterId, commands: Arc<AtomicU64>) -> turmoil::Result {
    let client = Client::new(client_config(seeds))?;
    let mut key = BlockKey([0; 32]);
    key.0[..16].copy_from_slice(&id.0);
    let chain = Chain::from_keys(vec![key])?;

    loop {
        if client.unpin(id.0, None).await.is_ok() {
            commands.fetch_add(1, Ordering::Relaxed);
        }
        client.lookup(&chain, None).await;

        // The client sends its blocks to the nodes of this list.
        if let Ok(listed) = client.admin().nodes().await
            && listed.cluster_id != id.0[..]
        {
            world()
                .report_violation(format!("INV-MEMBER: a client of {id} uses the nodes of another cluster"));
        }
        tokio::time::sleep(CLIENT_PAUSE).await;
    }
}

/// Connects new clients to random machines until the simulation ends. Reports a violation if the error of a failed
/// connection does not name the address.
async fn check_errors() -> turmoil::Result {
    loop {
        let position = world().rng().index(world().machines.len());
        let address = world().machines[position].seed_address();
        if let Err(error) = Client::connect(client_config([&address])).await
            && !error.to_string().contains(&address)
        {
            world().report_violation(format!("an error does not name {address}: {error}"));
        }
        tokio::time::sleep(NEW_CLIENT_PAUSE).await;
    }
}

/// Returns the indexes of the machines with which a cluster starts.
fn first_members(side: usize) -> impl Iterator<Item = usize> {
    side * FIRST_MEMBERS..(side + 1) * FIRST_MEMBERS
}

fn other_side(side: usize) -> usize {
    1 - side
}
