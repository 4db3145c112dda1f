//! KV events of nodes: a node publishes which blocks it stores, and routers follow it like an engine.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use hearth_client::{Chain, Client};
use hearth_proto::{AckLevel, Tier, v1};
use hearth_router::events::{Event, EventMessage, decode, replay_request};
use hearth_tests::blocks::{chain, put_all};
use hearth_tests::{NodeOptions, TIMEOUT, TestCluster, free_port, http_get};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use zeromq::{DealerSocket, Socket, SocketRecv, SocketSend, SubSocket, ZmqMessage};

use super::post;
use crate::support::{start_nodes, start_nodes_with, wait_until};

const BLOCK: usize = 1 << 20;
const BLOCK_TOKENS: usize = 16;

/// Starts a node that publishes KV events, and returns the port.
async fn publisher(nvme_capacity: &str) -> (TestCluster, u16) {
    let port = free_port();
    let node = NodeOptions {
        host_capacity: "128MiB".into(),
        nvme_capacity: nvme_capacity.into(),
        extra: vec!["--kv-events-listen".into(), format!("127.0.0.1:{port}")],
        ..NodeOptions::default()
    };
    (start_nodes_with(1, node).await, port)
}

/// Returns the engine's hash of a block.
fn hash(chain: &Chain, index: usize) -> u64 {
    u64::from_be_bytes(*chain.keys()[index].0.first_chunk().expect("a key is longer"))
}

fn tokens(chain: &Chain) -> Vec<u32> {
    (0..chain.len() * BLOCK_TOKENS).map(|token| hash(chain, 0) as u32 ^ token as u32).collect()
}

async fn name(client: &Client, chain: &Chain) {
    name_with_hashes_of(client, chain, 0).await;
}

/// Names blocks with the hashes of another engine.
async fn name_with_hashes_of(client: &Client, chain: &Chain, engine: u64) {
    let tokens = tokens(chain);
    let hash = |index| hash(chain, index) ^ engine;
    let block = |index: usize| v1::BlockName {
        hash: hash(index),
        parent: index.checked_sub(1).map(hash),
        token_ids: tokens[index * BLOCK_TOKENS..(index + 1) * BLOCK_TOKENS].to_vec(),
        keys: vec![chain.keys()[index].0.to_vec().into()],
        ..v1::BlockName::default()
    };
    let blocks = (0..chain.len()).map(block).collect();
    let names = v1::NameBlocksRequest { model: "m".into(), blocks, ..v1::NameBlocksRequest::default() };
    client.name_blocks(names, Some(TIMEOUT)).await;
    assert!(client.needs_block_names(), "the node publishes");
}

/// The blocks of a node according to its events.
#[derive(Default)]
struct FollowerState {
    held: BTreeSet<(u64, Tier)>,
    removed: usize,
    last: Option<u64>,
}

impl FollowerState {
    fn apply_batch(&mut self, seq: u64, payload: &[u8]) {
        assert!(self.last.is_none_or(|last| seq == last + 1), "{seq} does not follow {:?}", self.last);
        self.last = Some(seq);
        for event in decode(payload).expect("a batch").events {
            match event {
                Event::Stored(stored) => {
                    assert_eq!((stored.block_tokens as usize, stored.hashes.len()), (BLOCK_TOKENS, 1));
                    self.held.insert((stored.hashes[0], stored.tier));
                }
                Event::Removed(removed) => {
                    self.removed += removed.hashes.len();
                    self.held.retain(|(hash, tier)| *tier != removed.tier || !removed.hashes.contains(hash));
                }
                Event::Cleared { .. } => self.held.clear(),
                Event::UnknownRemoval => panic!("all removed blocks are known"),
            }
        }
    }
}

async fn subscribe(port: u16, topic: &str) -> SubSocket {
    let mut live = SubSocket::new();
    live.connect(&format!("tcp://127.0.0.1:{port}")).await.expect("the handshake succeeds");
    live.subscribe(topic).await.expect("the subscription is sent");
    live
}

/// Returns the state of a router that subscribes late and requests a replay.
async fn replay(port: u16, from: u64) -> FollowerState {
    let mut dealer = DealerSocket::new();
    dealer.connect(&format!("tcp://127.0.0.1:{port}")).await.expect("the handshake succeeds");
    let mut request = ZmqMessage::from(Bytes::new());
    request.push_back(Bytes::copy_from_slice(&replay_request(from)));
    dealer.send(request).await.expect("the request is sent");
    let mut follower = FollowerState::default();
    loop {
        let parts =
            timeout(TIMEOUT, dealer.recv()).await.expect("in time").expect("the node replies").into_vec();
        match EventMessage::from_replay(&parts).expect("a part of a replay") {
            EventMessage::Batch { seq, payload } => follower.apply_batch(seq, payload),
            EventMessage::ReplayEnd => return follower,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_and_evicted_blocks_are_published_and_replayed() {
    let (cluster, port) = publisher("0").await;
    let client = cluster.client(0).await.expect("the node answers");
    let mut live = subscribe(port, "kv@").await;
    let mut other = subscribe(port, "kv@other").await;
    let mut follower = FollowerState::default();
    // Twice as many blocks as fit. Every second chain is named before its blocks are stored.
    let chains: Vec<Chain> = (0..8).map(|seed| chain(seed, 32)).collect();
    for (index, chain) in chains.iter().enumerate() {
        if index % 2 == 0 {
            name(&client, chain).await;
        }
        put_all(&client, chain, BLOCK, AckLevel::Host).await.expect("every block is stored");
        name(&client, chain).await;
    }
    let mut held = BTreeSet::new();
    for chain in &chains {
        let lookup = client.lookup(chain, None).await;
        let is_here = |index: &usize| !lookup.replicas()[*index].is_empty();
        held.extend((0..chain.len()).filter(is_here).map(|index| (hash(chain, index), Tier::Host)));
    }
    assert!((10..=128).contains(&held.len()), "{}", held.len());
    // A block whose parent was evicted before is useless to a router and is not published.
    let is_up_to_date = |follower: &FollowerState| {
        follower.held.is_subset(&held) && follower.held.len() * 2 > held.len() && follower.removed > 0
    };
    while !is_up_to_date(&follower) {
        let parts = timeout(TIMEOUT, live.recv())
            .await
            .expect("another batch is published")
            .expect("a message")
            .into_vec();
        assert!(parts[0].starts_with(b"kv@") && parts.len() == 3, "{parts:?}");
        let Ok(EventMessage::Batch { seq, payload }) = EventMessage::from_live(&parts) else {
            panic!("{parts:?}")
        };
        follower.apply_batch(seq, payload);
    }
    let from = follower.last.expect("the subscriber received batches");
    assert!(replay(port, from).await.last >= Some(from), "the replay has all batches since then");
    let late = replay(port, 0).await;
    assert!(late.held.is_subset(&held) && late.held.len() >= follower.held.len(), "{:?}", late.held);
    assert!(timeout(Duration::from_millis(50), other.recv()).await.is_err(), "other topics receive nothing");
}

/// Checks that the router at a port follows a node through a restart, after which the blocks are named again.
async fn follow_through_a_restart(router: u16) {
    let (mut stored, events) = publisher("1GiB").await;
    let (client, chain) = (stored.client(0).await.expect("the node answers"), chain(1, 20));
    put_all(&client, &chain, BLOCK, AckLevel::Durable).await.expect("every block is stored");
    name(&client, &chain).await;
    let endpoint = format!("tcp://127.0.0.1:{events}");
    let request = json!({
        "instance_id": 7, "model_name": "m", "block_size": BLOCK_TOKENS, "dp_rank": 0,
        "endpoint": endpoint, "replay_endpoint": endpoint,
    });
    let (_, answer) = post(router, "/register", &request).await;
    assert!(answer.get("error").is_none(), "{answer}");
    let ask = json!({ "model_name": "m", "token_ids": tokens(&chain) });
    let wait = async |tier: &str, blocks: usize| {
        let is_known = async || {
            let (_, answer) = post(router, "/query", &ask).await;
            let held = &answer["instances"]["7"][tier];
            held.as_u64().unwrap_or(0) == (blocks * BLOCK_TOKENS) as u64
        };
        let waited = TestCluster::wait_until("the router knows", TIMEOUT, is_known).await;
        waited.unwrap_or_else(|error| panic!("{blocks} blocks in {tier}: {error}"));
    };
    wait("cpu", chain.len()).await;
    wait("disk", chain.len()).await;
    // After a restart the node has the blocks on its disk, but not their names.
    stored.nodes[0].kill().expect("the process is running");
    stored.nodes[0].launch().expect("the node restarts");
    stored.nodes[0].wait_ready(TIMEOUT).await.expect("the node is ready");
    wait("disk", 0).await;
    let client = stored.client(0).await.expect("the node answers");
    name(&client, &chain).await;
    wait("disk", chain.len()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hearths_router_follows_a_node_through_a_restart() {
    let router = start_nodes(1).await;
    follow_through_a_restart(router.nodes[0].http_port).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Dynamo's indexer: `make test-indexers` runs it"]
async fn dynamos_indexer_follows_a_node_through_a_restart() {
    let python = std::env::var("DYNAMO_PYTHON").expect("DYNAMO_PYTHON is a Python that has dynamo.indexer");
    let port = free_port();
    let mut indexer = tokio::process::Command::new(python)
        .args(["-m", "dynamo.indexer", "--threads", "4", "--port", &port.to_string()])
        .kill_on_drop(true)
        .spawn()
        .expect("it starts");
    let is_ready = async || matches!(http_get(port, "/health", TIMEOUT).await, Ok((200, _)));
    wait_until("the indexer answers", is_ready).await;
    follow_through_a_restart(port).await;
    indexer.kill().await.expect("the process is running");
}

/// Returns the ZMTP handshake of a subscriber.
fn zmtp_handshake() -> Vec<u8> {
    let mut handshake = vec![0; 64];
    (handshake[0], handshake[9], handshake[10]) = (0xff, 0x7f, 3);
    handshake[12..16].copy_from_slice(b"NULL");
    handshake.extend_from_slice(b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03SUB");
    handshake
}

#[tokio::test(flavor = "multi_thread")]
async fn misbehaving_subscribers_are_disconnected() {
    let (cluster, port) = publisher("0").await;
    let client = cluster.client(0).await.expect("the node answers");
    let endless_frame = [&zmtp_handshake()[..], &[2], &(1_u64 << 62).to_be_bytes()].concat();
    let topics = [zmtp_handshake(), b"\0\x02\x01a".repeat(100)].concat();
    let web = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n".repeat(4);
    let half_handshake = zmtp_handshake()[..40].to_vec();
    for payload in [endless_frame, topics, web, half_handshake] {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await.expect("the node listens");
        stream.write_all(&payload).await.expect("the node listens");
        // The connection may end with or without an error.
        let closed = timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await;
        assert!(closed.is_ok(), "the connection stays open after {payload:?}");
    }
    // Returns the number of closed connections whose reason begins with `end`.
    let count_ended = async |end: &str| -> u64 {
        let metrics =
            http_get(cluster.nodes[0].http_port, "/metrics", TIMEOUT).await.expect("the node answers").1;
        let name = format!("hearth_kv_events_closed_connections_total{{reason=\"{end}");
        let lines = metrics.lines().filter(|line| line.starts_with(&name));
        lines.map(|line| line.rsplit(' ').next().and_then(|count| count.parse().ok()).unwrap_or(0)).sum()
    };
    wait_until("four are counted", async || count_ended("").await == 4).await;
    let slow = count_ended("slow").await;
    // This client subscribes to all topics and reads nothing.
    let mut silent = TcpStream::connect(("127.0.0.1", port)).await.expect("the node listens");
    silent.write_all(&[&zmtp_handshake()[..], b"\0\x01\x01"].concat()).await.expect("the node listens");
    let mut live = subscribe(port, "").await;
    let chain = chain(1, 4_096);
    put_all(&client, &chain, 4_096, AckLevel::Host).await.expect("every block is stored");
    let mut engine = 0;
    wait_until("the slow subscriber is disconnected", async || {
        // Each call publishes the removal of all blocks under the old names and their storage under new ones.
        engine += 1;
        name_with_hashes_of(&client, &chain, engine).await;
        let mut stored = BTreeSet::new();
        while stored.len() < chain.len() {
            let parts = timeout(TIMEOUT, live.recv())
                .await
                .expect("the other subscriber is served")
                .expect("a message")
                .into_vec();
            for event in decode(&parts[2]).expect("a batch").events {
                if let Event::Stored(event) = event {
                    stored.insert(event.hashes[0]);
                }
            }
        }
        count_ended("slow").await > slow
    })
    .await;
}
