//! The simulated engines. A request looks up its chain, reads the stored prefix, and puts the rest, making the same decisions
//! as the client library.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use hearth_proto::v1::NodeState;
use hearth_proto::{
    AckLevel, BlockId, BlockKey, BlockKind, NamespaceId, NodeId, Retention, TraceId, TraceParent, Urgency, v1,
};
use hearth_store::{GetOutcome, PutMeta, PutOrigin};
use tokio::sync::watch;
use tokio::time::Instant;

use super::world::{LATENCY, PAYLOAD_BYTES, SimulatedPoolNode, World};
use super::{RequestOutcome, SimulatedRequest};

/// Time limit of a put, which waits for memory while the store evicts blocks. A put that fails is not repeated.
const PUT_TIMEOUT: Duration = Duration::from_millis(250);

/// A block of a chain that a request puts.
struct PlannedPut {
    /// The index of the block in its chain.
    depth: usize,
    target: NodeId,
}

/// Runs all requests, and returns their outcomes in order. `started` receives each request's index when that request starts.
pub(super) async fn run_requests(world: &Arc<World>, started: watch::Sender<usize>) -> Vec<RequestOutcome> {
    let scenario = &world.scenario;
    let first_at = Instant::now();
    let started = &started;
    let requests = stream::iter(scenario.requests.iter().enumerate()).map(async |(index, request)| {
        tokio::time::sleep_until(first_at + scenario.request_interval * index as u32).await;
        started.send_modify(|latest| *latest = index.max(*latest));
        let trace = TraceParent::without_span(TraceId((index as u128 + 1).to_be_bytes()));
        (index, run_request(world, request, trace).await)
    });
    let mut outcomes: Vec<(usize, RequestOutcome)> =
        requests.buffer_unordered(scenario.concurrency).collect().await;
    outcomes.sort_by_key(|(index, _)| *index);
    outcomes.into_iter().map(|(_, outcome)| outcome).collect()
}

/// Simulates one engine request: looks up its chain, reads the stored prefix, and puts the remaining blocks. Returns what it
/// has found and stored. The request is skipped if the engine's local node is not running.
async fn run_request(world: &World, request: &SimulatedRequest, trace: TraceParent) -> RequestOutcome {
    let Some(home) = world.running(NodeId(request.home as u64 + 1)) else { return RequestOutcome::default() };
    let home_id = home.host().id;
    let chain: Vec<BlockId> =
        request.blocks.iter().map(|number| block_id(request.namespace, *number)).collect();
    let locations = look_up(world, &home, &chain, trace).await;
    let space_bytes = home.put_space_bytes(request.namespace);

    let stored_count = locations.iter().take_while(|nodes| !nodes.is_empty()).count();
    let reads = chain[..stored_count]
        .iter()
        .zip(&locations)
        .map(|(id, nodes)| read_block(world, &home, id, nodes, trace));
    // The hits end with the first read that fails.
    let sources: Vec<NodeId> = join_all(reads).await.into_iter().map_while(|source| source).collect();
    let hit_count = sources.len();
    let mut outcome = RequestOutcome {
        requested_blocks: chain.len() as u64,
        hit_blocks: hit_count as u64,
        orphan_blocks: locations[stored_count..].iter().filter(|nodes| !nodes.is_empty()).count() as u64,
        local_blocks: sources.iter().filter(|source| **source == home_id).count() as u64,
        ..RequestOutcome::default()
    };
    if hit_count == chain.len() {
        return outcome;
    }

    // A put needs no second lookup if the first one has missed all its blocks, and the local node has space for them.
    let was_missed = locations[hit_count..].iter().all(Vec::is_empty);
    let put_bytes = ((chain.len() - hit_count) * PAYLOAD_BYTES) as u64;
    let puts = if was_missed && put_bytes <= space_bytes {
        (hit_count..chain.len()).map(|depth| PlannedPut { depth, target: home_id }).collect()
    } else {
        plan_puts(world, &home, &chain, hit_count, trace).await
    };
    tokio::time::sleep(LATENCY).await;
    for PlannedPut { depth, target } in puts {
        let Some(node) = put_block(world, target, &chain[depth], depth as u32, trace).await else { continue };
        outcome.put_blocks += 1;
        if node != home_id {
            outcome.overflow_blocks += 1;
        }
    }
    outcome
}

/// Simulates a lookup on the engine's local node `home`, and returns the nodes that store each block, `home` first. The
/// lookup counts as a use, both on the node and in the records against which the invariants are checked.
async fn look_up(
    world: &World,
    home: &SimulatedPoolNode,
    chain: &[BlockId],
    trace: TraceParent,
) -> Vec<Vec<NodeId>> {
    tokio::time::sleep(LATENCY).await;
    let locations: Vec<Vec<NodeId>> = chain.iter().map(|id| locate(world, home, id)).collect();
    let mut blocks = Vec::new();
    for (id, nodes) in chain.iter().zip(&locations) {
        let replicas = nodes.iter().map(|node| v1::Replica { node_id: node.0, ..Default::default() });
        blocks.push(v1::BlockReplicas { replicas: replicas.collect() });
        let mut state = world.state();
        state.used_at.insert(*id, Instant::now());
        state.removed.remove(id);
    }
    let keys: Vec<BlockKey> = chain.iter().map(|id| id.key).collect();
    if let Some(first) = chain.first() {
        home.record_lookup(first.namespace, &keys, &blocks, Some(trace));
    }
    tokio::time::sleep(LATENCY).await;
    locations
}

/// Returns the nodes that store a block. The engine's local node `home` comes first, and is included if its store has the
/// block, whatever the directory lists.
fn locate(world: &World, home: &SimulatedPoolNode, id: &BlockId) -> Vec<NodeId> {
    let mut nodes = world.listed(id);
    nodes.retain(|node| *node != home.host().id);
    if home.store().contains(id).any() {
        nodes.insert(0, home.host().id);
    }
    nodes
}

/// Reads a block from the first node that has it, and checks its bytes. Tries `nodes`, and then the current locations,
/// because the block may have moved since the lookup. Returns the node that has served the block.
async fn read_block(
    world: &World,
    home: &SimulatedPoolNode,
    id: &BlockId,
    nodes: &[NodeId],
    trace: TraceParent,
) -> Option<NodeId> {
    for node in nodes.iter().copied().chain(locate(world, home, id)) {
        let Some(source) = world.running(node) else { continue };
        let read = source.store().get_with(id, Urgency::Normal, Some(trace), Instant::now().into_std()).await;
        let Ok(GetOutcome::Hit(lease)) = read else { continue };
        if lease[..id.key.0.len()] != id.key.0 {
            world.fail(format!("INV-BYTES: node {node} has served other bytes for {}", id.key));
        }
        if node != home.host().id {
            if world.disturbances.has_remote_reads {
                source.popular.record_remote_read(id);
            }
            world.send_block_from(node).await;
        }
        return Some(node);
    }
    None
}

/// Looks a chain up again from `first_depth` on, and chooses a node for each block that is not stored.
async fn plan_puts(
    world: &World,
    home: &SimulatedPoolNode,
    chain: &[BlockId],
    first_depth: usize,
    trace: TraceParent,
) -> Vec<PlannedPut> {
    let locations = look_up(world, home, &chain[first_depth..], trace).await;
    let mut puts = Vec::new();
    for (offset, nodes) in locations.iter().enumerate() {
        if nodes.is_empty() {
            puts.push(PlannedPut { depth: first_depth + offset, target: home.host().id });
        }
    }

    // Other nodes take their parts from the chain's tail.
    let mut end = puts.len();
    let namespace = chain[first_depth].namespace;
    for part in home.overflow(namespace, puts.len() as u64, PAYLOAD_BYTES as u64, Some(trace)) {
        let start = end.saturating_sub(part.bytes as usize / PAYLOAD_BYTES);
        for put in &mut puts[start..end] {
            put.target = NodeId(part.node_id);
        }
        end = start;
    }
    puts
}

/// Puts a block on the node `preferred`, or on the next node if that one is not up. Returns the node that has stored the
/// new block; `None` if the put has failed or the node had the block before.
async fn put_block(
    world: &World,
    preferred: NodeId,
    id: &BlockId,
    depth: u32,
    trace: TraceParent,
) -> Option<NodeId> {
    let node = writable_node(world, preferred)?;
    let deadline = (Instant::now() + PUT_TIMEOUT).into_std();
    let mut slot = node.store().reserve(PAYLOAD_BYTES, deadline).await.ok()?;
    // The payload starts with the key, which readers check (INV-BYTES).
    slot.fill(0);
    slot[..id.key.0.len()].copy_from_slice(&id.key.0);
    let meta = PutMeta {
        crc32: crc32fast::hash(&slot),
        retention: Retention::default(),
        depth,
        kind: BlockKind::Segment,
    };
    node.incoming.record_client_put(id);
    let origin = PutOrigin::Client(Some(trace));
    let outcome = node.store().put_with(*id, slot, meta, AckLevel::Host, origin, deadline).await.ok()?;

    let mut state = world.state();
    state.removed.remove(id);
    // The node announces a new block before it responds.
    state.directory.entry(*id).or_default().insert(node.host().id);
    if outcome.existed { None } else { Some(node.host().id) }
}

/// Returns the node `preferred` if it runs and is up, or else the next such node. The search wraps around after the last
/// node.
fn writable_node(world: &World, preferred: NodeId) -> Option<SimulatedPoolNode> {
    let state = world.state();
    let start = preferred.0 as usize - 1;
    let mut in_turn = state.nodes[start..].iter().chain(&state.nodes[..start]);
    let node = in_turn.find(|node| node.process.is_some() && node.record.state() == NodeState::Up)?;
    node.process.as_ref().map(|process| Arc::clone(&process.pool))
}

/// Returns the block id for this number. The number is mixed, so that the key bits are as evenly distributed as in a real
/// hash.
fn block_id(namespace: NamespaceId, number: u32) -> BlockId {
    let mut key = [0; 32];
    let mut word = u64::from(number);
    for bytes in key.chunks_mut(8) {
        word = (word ^ (word >> 29)).wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        bytes.copy_from_slice(&word.to_be_bytes());
    }
    BlockId { namespace, key: BlockKey(key) }
}
