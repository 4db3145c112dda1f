//! The simulated cluster's nodes, its directory, and the events that change them.

mod checks;
mod host;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::limits::{NODE_DOWN_AFTER_MS, RECORD_FOOTER_BYTES, REPAIR_GRACE_MS, SECTOR_BYTES};
use hearth_proto::v1::NodeState;
use hearth_proto::{BlockDelta, BlockId, NodeId, v1};
use hearth_store::Store;
use parking_lot::{Mutex, MutexGuard};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustc_hash::FxHashMap;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

pub(super) use self::checks::check_at_rest;
use self::host::SimulatedHost;
use super::{ClusterEvent, Disturbances, Scenario, SimulationReport};
use crate::context::PoolConfig;
use crate::node::PoolNode;
use crate::policy::REPORT_INTERVAL;

/// The payload of every block: with its footer, one sector.
pub(super) const PAYLOAD_BYTES: usize = SECTOR_BYTES - RECORD_FOOTER_BYTES;
/// Time that a message without a block takes. It is the resolution of tokio's timers.
pub(super) const LATENCY: Duration = Duration::from_millis(1);
/// Time until a silent node counts as down, as in `hearthd`.
const FAILURE_DETECTION: Duration = Duration::from_millis(NODE_DOWN_AFTER_MS);
/// The delay before a down node's replicas are repaired. This is the `hearthd` default.
const REPAIR_GRACE: Duration = Duration::from_millis(REPAIR_GRACE_MS);
/// Time for which a restarting node does not run, and then until the next event.
const RESTART_TIME: Duration = Duration::from_secs(1);
const _: () = assert!(
    RESTART_TIME.as_millis() < FAILURE_DETECTION.as_millis(),
    "a restarting node never counts as down"
);
/// Time within which a drain must finish. A longer drain counts as stuck.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// The delay range, in milliseconds, before a store change reaches the directory.
const DIRECTORY_LAG_MS: std::ops::Range<u64> = 5..40;

pub(super) type SimulatedPoolNode = Arc<PoolNode<SimulatedHost>>;

/// The simulated cluster, which all nodes and clients share.
pub(super) struct World {
    pub(super) scenario: Scenario,
    pub(super) disturbances: Disturbances,
    state: Mutex<WorldState>,
}

pub(super) struct WorldState {
    pub(super) rng: ChaCha8Rng,
    /// The node with the id `n` has the index `n - 1`.
    pub(super) nodes: Vec<SimulatedNode>,
    pub(super) nodes_revision: u64,
    /// The nodes that have reported each block, including those that are down.
    pub(super) directory: FxHashMap<BlockId, BTreeSet<NodeId>>,
    /// When a request has last contained each block.
    pub(super) used_at: BTreeMap<BlockId, Instant>,
    /// The blocks that a client has removed, and that no request has contained since.
    pub(super) removed: BTreeSet<BlockId>,
    pub(super) moved_blocks: u64,
    violation: Option<String>,
}

pub(super) struct SimulatedNode {
    pub(super) record: v1::Node,
    /// Outlives the process, as a disk does.
    pub(super) store: Store,
    pub(super) process: Option<NodeProcess>,
    pub(super) up_since: Instant,
    /// When the link has sent everything that waits for it.
    pub(super) link_free_at: Instant,
}

pub(super) struct NodeProcess {
    pub(super) pool: SimulatedPoolNode,
    /// Aborted when the process is dropped.
    _tasks: JoinSet<()>,
}

impl World {
    pub(super) fn new(scenario: Scenario, disturbances: Disturbances) -> Arc<Self> {
        let state = WorldState {
            rng: ChaCha8Rng::seed_from_u64(scenario.seed),
            nodes: Vec::new(),
            nodes_revision: 0,
            directory: FxHashMap::default(),
            used_at: BTreeMap::new(),
            removed: BTreeSet::new(),
            moved_blocks: 0,
            violation: None,
        };
        Arc::new(Self { scenario, disturbances, state: Mutex::new(state) })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, WorldState> {
        self.state.lock()
    }

    /// Records a violated invariant, unless an earlier one is known.
    pub(super) fn fail(&self, violation: String) {
        self.state().violation.get_or_insert(violation);
    }

    pub(super) fn violation(&self) -> Option<String> {
        self.state().violation.clone()
    }

    /// Converts a real size or rate in bytes to that of the simulation, in which every block has only [`PAYLOAD_BYTES`].
    pub(super) fn scale(&self, bytes: u64) -> u64 {
        (u128::from(bytes) * PAYLOAD_BYTES as u128).div_ceil(self.scenario.block_bytes.into()) as u64
    }

    /// The node with this id, if its process runs.
    pub(super) fn running(&self, id: NodeId) -> Option<SimulatedPoolNode> {
        let state = self.state();
        let node = state.nodes.get(id.0 as usize - 1)?;
        node.process.as_ref().map(|process| Arc::clone(&process.pool))
    }

    /// The nodes on which the directory lists a block, without those that are down.
    pub(super) fn listed(&self, id: &BlockId) -> Vec<NodeId> {
        let state = self.state();
        let Some(nodes) = state.directory.get(id) else { return Vec::new() };
        nodes.iter().copied().filter(|node| state.node(*node).serves_blocks()).collect()
    }

    /// Simulates sending one block over the network link of `node`. Waits for the blocks that are queued on the link, and
    /// then for the time that this block takes.
    pub(super) async fn send_block_from(&self, node: NodeId) {
        let seconds = self.scenario.block_bytes as f64 / self.scenario.link_bytes_per_second as f64;
        let sent_at = {
            let mut state = self.state();
            let link_free_at = &mut state.nodes[node.0 as usize - 1].link_free_at;
            *link_free_at = Instant::now().max(*link_free_at) + Duration::from_secs_f64(seconds);
            *link_free_at
        };
        tokio::time::sleep_until(sent_at).await;
    }

    /// Adds an empty node with the next id, and starts it.
    pub(super) fn add_node(self: &Arc<Self>, capacity_blocks: usize) {
        let mut state = self.state();
        let index = state.nodes.len();
        let store =
            Store::open_seeded(capacity_blocks, state.rng.random()).expect("the memory can be mapped");
        let record = v1::Node {
            node_id: index as u64 + 1,
            // The real size, so that a small node is not taken for one that only votes.
            nvme_capacity_bytes: capacity_blocks as u64 * self.scenario.block_bytes,
            ..Default::default()
        };
        let now = Instant::now();
        state.nodes.push(SimulatedNode { record, store, process: None, up_since: now, link_free_at: now });
        drop(state);
        self.start_process(index);
    }

    /// Waits until every node has reported, and knows the reports of the others.
    pub(super) async fn await_first_reports(&self) {
        tokio::time::sleep(3 * REPORT_INTERVAL).await;
    }

    /// Runs the scenario's events in order, each when its request has started. `latest_started` holds the latest request's
    /// index. It closes after the last request, and the remaining events then run without waiting.
    pub(super) async fn run_events(self: &Arc<Self>, mut latest_started: watch::Receiver<usize>) {
        for (at_request, event) in self.scenario.events.clone() {
            latest_started.wait_for(|index| *index >= at_request).await.ok();
            match event {
                ClusterEvent::Restart(index) => {
                    self.stop_process(index);
                    tokio::time::sleep(RESTART_TIME).await;
                    self.start_process(index);
                    tokio::time::sleep(RESTART_TIME).await;
                }
                ClusterEvent::Kill(index) => {
                    self.stop_process(index);
                    tokio::time::sleep(FAILURE_DETECTION).await;
                    self.set_node_state(index, NodeState::Down);
                }
                ClusterEvent::Drain(index) => self.drain(index).await,
                ClusterEvent::AddNode { capacity_blocks } => self.add_node(capacity_blocks),
            }
        }
    }

    /// Returns a report with the moved and written block counts so far. Its request list is empty.
    pub(super) fn count_transfers(&self) -> SimulationReport {
        let state = self.state();
        let written_blocks = state.nodes.iter().map(|node| node.store.stats().puts).sum();
        SimulationReport { requests: Vec::new(), moved_blocks: state.moved_blocks, written_blocks }
    }

    /// Stops the processes of all nodes. They hold references to this world, which would otherwise never be freed.
    pub(super) fn stop_all(&self) {
        let count = self.state().nodes.len();
        for index in 0..count {
            self.stop_process(index);
        }
    }

    /// Removes a block as a client does, from the running nodes on which the directory lists it. Unless a node has an
    /// unlisted copy, the block is recorded as removed, so that the final check notices if it returns.
    async fn remove_block(&self, id: &BlockId) {
        let listed = self.listed(id);
        let running_nodes: Vec<_> = listed.iter().filter_map(|node| self.running(*node)).collect();
        let has_unlisted_copy = {
            let state = self.state();
            let mut with_copy = state.nodes.iter().filter(|node| node.store.contains(id).any());
            with_copy.any(|node| !listed.contains(&NodeId(node.record.node_id)))
        };
        for node in &running_nodes {
            node.store().remove(id).await;
        }
        // A client cannot remove what the directory does not list yet.
        if !has_unlisted_copy {
            self.state().removed.insert(*id);
        }
    }

    /// Drains a node until the directory lists each of its blocks on another node, and then removes it.
    async fn drain(&self, index: usize) {
        self.set_node_state(index, NodeState::Draining);
        let store = self.state().nodes[index].store.clone();
        let id = NodeId(index as u64 + 1);
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let inventory = store.inventory();
            let remaining_count =
                inventory.iter().filter(|block| !self.is_listed_elsewhere(&block.id, id)).count();
            if remaining_count == 0 {
                break;
            }
            if Instant::now() >= deadline {
                self.fail(format!("the drain of node {id} does not end: {remaining_count} blocks are left"));
                return;
            }
        }
        self.stop_process(index);
        self.set_node_state(index, NodeState::Removed);
    }

    /// Whether the directory lists a block on a node other than `node`.
    fn is_listed_elsewhere(&self, id: &BlockId, node: NodeId) -> bool {
        self.listed(id).iter().any(|listed| *listed != node)
    }

    fn set_node_state(&self, index: usize, node_state: NodeState) {
        let mut state = self.state();
        state.nodes[index].record.set_state(node_state);
        state.nodes_revision += 1;
    }

    /// Starts a new incarnation of a node, with the blocks that its store has.
    fn start_process(self: &Arc<Self>, index: usize) {
        self.set_node_state(index, NodeState::Up);
        let mut state = self.state();
        let node = &mut state.nodes[index];
        node.record.incarnation += 1;
        node.up_since = Instant::now();

        let config = PoolConfig {
            is_cold: false,
            has_drives: self.scenario.has_drives,
            zone: String::new(),
            is_pooled: self.scenario.is_pooled,
            repair_grace: REPAIR_GRACE,
            window_bytes: self.scale(PoolConfig::window_bytes_for(node.record.nvme_capacity_bytes)),
        };
        let id = NodeId(node.record.node_id);
        let host = SimulatedHost { world: Arc::clone(self), id };
        let pool = PoolNode::new(host, node.store.clone(), config);
        pool.notify_pins_applied();
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(self).run_pool(Arc::clone(&pool)));
        tasks.spawn(Arc::clone(self).report_blocks(Arc::clone(&pool)));
        node.process = Some(NodeProcess { pool, _tasks: tasks });

        // As at a real registration, the blocks in the store replace all entries that the directory has for this node.
        let inventory = node.store.inventory();
        for nodes in state.directory.values_mut() {
            nodes.remove(&id);
        }
        state.apply_deltas(id, &inventory);
    }

    fn stop_process(&self, index: usize) {
        // The process is dropped after the lock is released.
        let process = self.state().nodes[index].process.take();
        drop(process);
    }

    /// Runs a node's tasks. They exit only by panicking, which counts as a violation.
    async fn run_pool(self: Arc<Self>, pool: SimulatedPoolNode) {
        let mut task = JoinSet::new();
        task.spawn(pool.run());
        let ended = task.join_next().await;
        self.fail(format!("the tasks of a node have ended: {ended:?}"));
    }

    /// Passes a node's store changes to its pool immediately, and to the directory after a random delay. Also checks each
    /// block that the node releases. Never returns.
    async fn report_blocks(self: Arc<Self>, pool: SimulatedPoolNode) {
        let (sender, mut reports) = tokio::sync::mpsc::unbounded_channel();
        let take = async {
            loop {
                pool.store().deltas_ready().await;
                let mut deltas = Vec::new();
                pool.store().take_deltas(usize::MAX, &mut deltas);
                pool.observe_deltas(&deltas);
                checks::check_releases(&self, &pool, &deltas);
                let lag = Duration::from_millis(self.state().rng.random_range(DIRECTORY_LAG_MS));
                sender.send((Instant::now() + lag, deltas)).expect("both halves run together");
            }
        };
        let apply = async {
            while let Some((due_at, deltas)) = reports.recv().await {
                tokio::time::sleep_until(due_at).await;
                self.state().apply_deltas(pool.host().id, &deltas);
            }
        };
        tokio::join!(take, apply);
    }
}

impl SimulatedNode {
    /// Whether the cluster counts the node as up or draining. Its process may have stopped since.
    fn serves_blocks(&self) -> bool {
        matches!(self.record.state(), NodeState::Up | NodeState::Draining)
    }
}

impl WorldState {
    pub(super) fn node(&self, id: NodeId) -> &SimulatedNode {
        &self.nodes[id.0 as usize - 1]
    }

    /// Applies changes of a node's store to the directory.
    fn apply_deltas(&mut self, node: NodeId, deltas: &[BlockDelta]) {
        for delta in deltas {
            let nodes = self.directory.entry(delta.id).or_default();
            if delta.added {
                nodes.insert(node);
            } else {
                nodes.remove(&node);
            }
        }
    }
}
