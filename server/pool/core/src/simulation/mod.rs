//! A single-threaded cluster simulation that runs this crate's code with real in-memory stores.
//!
//! The simulation replaces only the [`Host`](crate::Host) and the clients. Its directory lags, its transfers take time and
//! share links, and its nodes stop, return, are drained and join. Time is virtual, so a run is fast, and the same scenario
//! always gives the same result. A block takes one sector whatever size it stands for, and all rates are scaled down alike.
//! Nodes have no disk tier, and therefore no write budget.
//!
//! ```text
//! clients   requests as an engine makes them: lookup, reads, put
//! world     the nodes, the directory, the network, the events and the invariants
//! seeded    scenarios with faults, from a seed
//! ```

mod clients;
mod seeded;
mod world;

use std::sync::Arc;
use std::time::Duration;

use hearth_proto::NamespaceId;

pub use self::seeded::simulate_seed;
use self::world::World;

/// One engine prompt.
#[derive(Clone, Debug)]
pub struct SimulatedRequest {
    /// The index of the engine's local node. The request is skipped if that node is not running.
    pub home: usize,
    /// The namespace of the engine.
    pub namespace: NamespaceId,
    /// The block numbers in the request's chain.
    pub blocks: Vec<u32>,
}

/// A cluster change. Nodes are identified by index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterEvent {
    /// The node stops, and returns with its blocks after a moment.
    Restart(usize),
    /// The node stops for ever.
    Kill(usize),
    /// The node is drained and then removed.
    Drain(usize),
    /// An empty node joins.
    AddNode {
        /// Its size.
        capacity_blocks: usize,
    },
}

/// A cluster and its workload.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// The size of each node.
    pub capacity_blocks: Vec<usize>,
    /// The size that a block stands for.
    pub block_bytes: u64,
    /// Replicas per block.
    pub replicas: u32,
    /// False if the nodes are separate caches.
    pub is_pooled: bool,
    /// Whether the nodes follow the policy for drives, or that for memory. Their stores are in memory in both cases.
    pub has_drives: bool,
    /// The rate of each node's transfers; zero is the default.
    pub transfer_bytes_per_second: u64,
    /// The rate at which each node can send.
    pub link_bytes_per_second: u64,
    /// Number of requests at a time.
    pub concurrency: usize,
    /// Request `i` starts no earlier than `i` times this interval.
    pub request_interval: Duration,
    /// The requests, in the order of their starts.
    pub requests: Vec<SimulatedRequest>,
    /// Each event starts when the request with its index starts, but not before the previous event has finished.
    pub events: Vec<(usize, ClusterEvent)>,
    /// Seed of all random decisions.
    pub seed: u64,
}

/// What one request has found and stored, in blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestOutcome {
    /// The length of its chain.
    pub requested_blocks: u64,
    /// Blocks that were read, together with all blocks before them.
    pub hit_blocks: u64,
    /// Blocks that were stored behind a hole in the chain.
    pub orphan_blocks: u64,
    /// Hits on the engine's local node.
    pub local_blocks: u64,
    /// New blocks.
    pub put_blocks: u64,
    /// New blocks that went to another node.
    pub overflow_blocks: u64,
}

/// The result of a simulation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SimulationReport {
    /// The outcome of each request; all zero if it was skipped.
    pub requests: Vec<RequestOutcome>,
    /// Blocks that nodes have moved.
    pub moved_blocks: u64,
    /// Blocks that nodes have stored: puts and copies.
    pub written_blocks: u64,
}

/// What happens beside the requests and events of a scenario.
#[derive(Clone, Copy, Debug, Default)]
struct Disturbances {
    /// Probability that a call between nodes, or its response, is lost.
    loss: f64,
    /// Probability that a client removes one of the blocks that are being transferred, for each transfer.
    removal: f64,
    /// Whether reads from other nodes use the network, so that blocks become popular.
    has_remote_reads: bool,
}

/// Runs a scenario. Blocks the caller, which must not be a tokio task.
///
/// # Errors
/// The first violated invariant.
pub fn simulate(scenario: &Scenario) -> Result<SimulationReport, String> {
    simulate_with(scenario, Disturbances::default())
}

/// Runs a scenario with `disturbances` on a new single-threaded runtime, whose paused clock makes the time virtual. The
/// error is the first violated invariant.
fn simulate_with(scenario: &Scenario, disturbances: Disturbances) -> Result<SimulationReport, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    runtime.block_on(async {
        let world = World::new(scenario.clone(), disturbances);
        let report = run(&world).await;
        world.stop_all();
        report
    })
}

/// Starts the nodes, runs the requests and the events, and checks the invariants once all transfers have finished. The error
/// is the first violated invariant.
async fn run(world: &Arc<World>) -> Result<SimulationReport, String> {
    for capacity_blocks in &world.scenario.capacity_blocks {
        world.add_node(*capacity_blocks);
    }
    world.await_first_reports().await;

    // Each event starts with a specific request, so the clients publish the index of the latest request that has started.
    let (index_sender, index_receiver) = tokio::sync::watch::channel(0);
    let (requests, ()) =
        tokio::join!(clients::run_requests(world, index_sender), world.run_events(index_receiver));
    let report = SimulationReport { requests, ..world.count_transfers() };

    world::check_at_rest(world).await;
    match world.violation() {
        Some(violation) => Err(violation),
        None => Ok(report),
    }
}
