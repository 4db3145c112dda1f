//! Histories of two clusters that exchange hosts, names and addresses (INV-MEMBER).
//!
//! Both clusters keep their first seeds, and so do their clients, so more and more of these addresses lead to the wrong
//! cluster. Neither cluster may stop, lose a member or gain one of the other's, and no call of a client may cross.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hearth_client::{Chain, Client, ClientConfig};
use hearth_cluster::Cluster;
use hearth_proto::{BlockKey, ClusterId, NodeId};
use turmoil::Sim;

use crate::formation::wait;
use crate::world::machine::{Machine, StartPlan};
use crate::world::network::CURRENT_PORT;
use crate::world::rng::Rng;
use crate::world::{World, world};

/// Machines with which each cluster starts. The first three are its seeds.
const FIRST_MEMBERS: usize = 4;
const SEEDS: usize = 3;
/// The machine that belongs to no cluster, and takes the names of others.
const SPARE: usize = 2 * FIRST_MEMBERS;
/// Exchanges in one history.
const EXCHANGES: usize = 3;
/// Virtual time in which each member calls its seeds, and each client refreshes its nodes.
const CONTACT_MS: u64 = 3_000;
/// Pause of a client between its calls.
const CLIENT_PAUSE: Duration = Duration::from_millis(150);

/// The kinds from which an exchange is drawn. Half of the exchanges move a host.
const KINDS: [ExchangeKind; 4] =
    [ExchangeKind::Host, ExchangeKind::Host, ExchangeKind::Name, ExchangeKind::Disk];

/// What passes to a new node.
#[derive(Clone, Copy)]
enum ExchangeKind {
    Host,
    Name,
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

/// Draws the nodes of both clusters, and the spare machine.
pub(crate) fn draw_plans(rng: &mut Rng) -> Vec<StartPlan> {
    let mut plans = Vec::new();
    for index in 0..=SPARE {
        plans.push(StartPlan {
            seeds: first_members(index / FIRST_MEMBERS % 2).take(SEEDS).collect(),
            cluster_name: None,
            expected_nodes: SEEDS,
            storage_only: false,
            delay_ms: rng.below(1_000),
            uuid_rank: rng.next() as u8,
        });
    }
    plans
}

/// Runs the history.
///
/// # Errors
/// The violated invariant, and how it is violated.
pub(crate) fn run(sim: &mut Sim<'_>, world: &World) -> Result<(), String> {
    world.allows_second_cluster.store(true, Ordering::Relaxed);
    sim.crash(&*world.machines[SPARE].name);
    wait(sim, world, "INV-RECOVER: a new node is not ready", || {
        world.machines[..SPARE].iter().all(|machine| is_ready(machine))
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
            ExchangeKind::Host if has_spare_member => exchange.give_host(side)?,
            ExchangeKind::Host => exchange.give_host(1 - side)?,
            ExchangeKind::Name => exchange.take_name(side)?,
            ExchangeKind::Disk => exchange.replace_disk(side)?,
        }
        exchange.settle()?;
    }
    Ok(())
}

impl Side {
    fn new(world: &World, index: usize) -> Self {
        let members: Vec<usize> = first_members(index).collect();
        let id = world.machines[members[0]].cluster_id().expect("a node that is ready has a cluster");
        Self { id, seeds: members[..SEEDS].to_vec(), members, commands: Arc::default() }
    }

    fn start_client(&self, sim: &mut Sim<'_>, world: &World, host: String) {
        let seeds: Vec<String> = self.seeds.iter().map(|seed| address_of(&world.machines[*seed])).collect();
        let id = self.id;
        let commands = self.commands.clone();
        sim.host(host, move || run_client(seeds.clone(), id, commands.clone()));
    }

    /// Whether every member is ready in this cluster, and all groups have three voters among the members.
    fn is_healthy(&self, world: &World) -> bool {
        let machines = self.members.iter().map(|member| &world.machines[*member]);
        let node_ids: Vec<u64> =
            machines.clone().filter_map(|machine| machine.node_id()).map(|id| id.0).collect();
        let mut groups =
            machines.clone().filter_map(|machine| machine.cluster()).flat_map(|cluster| cluster.groups());
        machines.clone().all(|machine| is_ready(machine) && machine.cluster_id() == Some(self.id))
            && groups.all(|group| {
                group.voters.len() == SEEDS && group.voters.iter().all(|voter| node_ids.contains(voter))
            })
    }
}

impl<'a> Exchange<'a, '_> {
    /// A host loses its data and joins the other cluster. Its old cluster removes it before that, or only later.
    fn give_host(&mut self, from: usize) -> Result<(), String> {
        let Side { members, seeds, .. } = &self.sides[from];
        // A cluster without any of its seeds could admit no more nodes.
        let own_seeds: Vec<usize> = seeds.iter().copied().filter(|seed| members.contains(seed)).collect();
        let candidates: Vec<usize> =
            members.iter().copied().filter(|member| own_seeds != [*member]).collect();
        let machine = self.choose(&candidates);
        let node = machine.node_id().expect("a member has an id");
        let is_removed_first = self.world.rng().chance(50);
        self.world.record_event(&format!(
            "{} passes to the other cluster; removed first: {is_removed_first}",
            machine.name
        ));

        self.crash(machine);
        machine.lose_disk();
        self.sides[from].members.retain(|member| *member != machine.index);
        if is_removed_first {
            self.remove(from, node);
        }
        self.join(1 - from, machine, &machine.name)?;
        self.pause(CONTACT_MS)?;
        if !is_removed_first {
            self.remove(from, node);
        }
        Ok(())
    }

    /// A node is offline while the spare machine joins with its name. Then the node returns, and the spare machine leaves.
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
            || is_ready(absent) && absent.node_id() == node,
        )?;
        self.settle()?;

        let spare_node = spare.node_id().expect("a member has an id");
        self.crash(spare);
        spare.lose_disk();
        self.sides[side].members.retain(|member| *member != SPARE);
        self.remove(side, spare_node);
        Ok(())
    }

    /// A node returns without its data, as a pod without its volume.
    fn replace_disk(&mut self, side: usize) -> Result<(), String> {
        let machine = self.choose(&self.sides[side].members);
        self.world.record_event(&format!("{} loses its disk", machine.name));
        self.crash(machine);
        machine.lose_disk();
        self.sides[side].members.retain(|member| *member != machine.index);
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
        wait(self.sim, self.world, "INV-RECOVER: a new node is not ready", || is_ready(machine))
    }

    /// Waits until both clusters are healthy and have served their clients again.
    fn settle(&mut self) -> Result<(), String> {
        for side in &self.sides {
            wait(self.sim, self.world, "INV-RECOVER: a cluster is not healthy", || {
                side.is_healthy(self.world)
            })?;
            let before = side.commands.load(Ordering::Relaxed);
            wait(self.sim, self.world, "INV-RECOVER: a client does not reach its cluster", || {
                side.commands.load(Ordering::Relaxed) > before
            })?;
        }
        self.check_none_suspended()
    }

    fn pause(&mut self, duration_ms: u64) -> Result<(), String> {
        let end_ms = self.world.now_ms() + duration_ms;
        wait(self.sim, self.world, "the time stands still", || self.world.now_ms() > end_ms)?;
        self.check_none_suspended()
    }

    /// A suspension lasts longer than the time between two of these checks.
    fn check_none_suspended(&self) -> Result<(), String> {
        for machine in &self.world.machines {
            if let Some(reason) = machine.cluster().as_ref().and_then(Cluster::suspension) {
                return Err(format!("INV-MEMBER: a stranger stops {}: {reason}", machine.name));
            }
        }
        Ok(())
    }

    fn choose(&self, machines: &[usize]) -> &'a Machine {
        let position = self.world.rng().index(machines.len());
        &self.world.machines[machines[position]]
    }

    fn crash(&mut self, machine: &Machine) {
        self.sim.crash(&*machine.name);
        machine.crash(|unsynced| unsynced);
    }

    fn remove(&self, side: usize, node: NodeId) {
        self.world.machines[self.sides[side].members[0]].request_removal(node);
    }
}

/// Sends lookups and commands that contain the id of the client's cluster, so that a node of the other one notices them.
async fn run_client(seeds: Vec<String>, id: ClusterId, commands: Arc<AtomicU64>) -> turmoil::Result {
    let client = Client::new(ClientConfig::new(seeds))?;
    let mut key = BlockKey([0; 32]);
    key.0[..16].copy_from_slice(&id.0);
    let chain = Chain::from_keys(vec![key])?;
    loop {
        if client.unpin(id.0, None).await.is_ok() {
            commands.fetch_add(1, Ordering::Relaxed);
        }
        client.lookup(&chain, None).await;
        // The client sends its blocks to the nodes of this list.
        if client.nodes().await.is_ok_and(|listed| listed.cluster_id != id.0[..]) {
            world()
                .report_violation(format!("INV-MEMBER: a client of {id} uses the nodes of another cluster"));
        }
        tokio::time::sleep(CLIENT_PAUSE).await;
    }
}

/// Connects new clients to random machines, and checks that each error names the address.
async fn check_errors() -> turmoil::Result {
    loop {
        let position = world().rng().index(world().machines.len());
        let address = address_of(&world().machines[position]);
        if let Err(error) = Client::connect(ClientConfig::new([&address])).await
            && !error.to_string().contains(&address)
        {
            world().report_violation(format!("an error does not name {address}: {error}"));
        }
        tokio::time::sleep(CLIENT_PAUSE * 4).await;
    }
}

fn first_members(side: usize) -> impl Iterator<Item = usize> {
    side * FIRST_MEMBERS..(side + 1) * FIRST_MEMBERS
}

fn address_of(machine: &Machine) -> String {
    format!("{}:{CURRENT_PORT}", machine.name)
}

fn is_ready(machine: &Machine) -> bool {
    machine.cluster().is_some_and(|cluster| cluster.is_ready())
}
