//! Tests of the client against nodes and routers that are slow, silent, disconnected, registered again, or of
//! another cluster.

#[path = "../../../fabric/tests/support/mod.rs"]
mod support;

mod connections;
mod fault_proxy;
mod late;
mod removal;
mod round_trips;
mod routing;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_client::{
    BlockBuf, Chain, Client, ClientConfig, GetOptions, GetResult, MissReason, NotStoredReason, PutBlock,
    PutOptions, PutResult, StoreBreaker, TransportKind,
};
use hearth_fabric::{BlockStatus, serve_tcp};
use hearth_proto::limits::{BLOCK_BYTES_MAX, DEADLINE_GRACE_MS};
use hearth_proto::v1::directory_server::{Directory, DirectoryServer};
use hearth_proto::{AckLevel, BlockKey, ClusterId, Incarnation, NodeId, v1};
use parking_lot::Mutex;
use support::{CLUSTER, Fault, INCARNATION, MemoryService, TEST_TIMEOUT, in_time, key, payload};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

const LEN: usize = 64 << 10;
/// How far a call may exceed its deadline (INV-DEADLINE).
const GRACE: Duration = Duration::from_millis(DEADLINE_GRACE_MS);

/// A block service in this process.
struct Node {
    id: u64,
    address: String,
    service: Arc<MemoryService>,
}

impl Node {
    async fn start(id: u64) -> Self {
        let service = Arc::new(MemoryService::default());
        service.info(|info| info.node_id = NodeId(id));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("the listener is bound").to_string();
        tokio::spawn(serve_tcp(listener, service.clone(), CancellationToken::new()));
        Self { id, address, service }
    }

    fn node_record(&self, control: &str) -> v1::Node {
        v1::Node {
            node_id: self.id,
            incarnation: INCARNATION.0,
            state: v1::NodeState::Up.into(),
            control_address: control.to_owned(),
            data_address: self.address.clone(),
            ..v1::Node::default()
        }
    }

    fn replica(&self, incarnation: Incarnation) -> v1::Replica {
        v1::Replica { node_id: self.id, incarnation: incarnation.0, tier: v1::Tier::Host.into() }
    }

    fn stored_blocks(&self, count: u32) -> usize {
        (0..count).filter(|n| self.service.holds(key(*n))).count()
    }
}

/// A router whose responses the test defines.
#[derive(Clone)]
struct Router(Arc<RouterState>);

#[derive(Default)]
struct RouterState {
    cluster: ClusterId,
    nodes: Mutex<Vec<v1::Node>>,
    /// The replicas of every block.
    replicas: Mutex<Vec<v1::Replica>>,
    overflow: Mutex<Vec<v1::PutOverflow>>,
    put_space_bytes: AtomicU64,
    /// For each answered lookup, whether it was a use.
    lookup_uses: Mutex<Vec<bool>>,
    silent: AtomicBool,
}

impl Directory for Router {
    async fn lookup_blocks(
        &self,
        request: Request<v1::LookupBlocksRequest>,
    ) -> Result<Response<v1::LookupBlocksResponse>, Status> {
        if self.0.silent.load(Ordering::SeqCst) {
            return std::future::pending().await;
        }
        self.0.lookup_uses.lock().push(request.get_ref().runs.iter().any(|run| run.is_use));
        let replicas = self.0.replicas.lock().clone();
        let block = v1::BlockReplicas { replicas };
        Ok(Response::new(v1::LookupBlocksResponse {
            blocks: vec![block; request.into_inner().keys.len()],
            node_id: 1,
            nodes: self.0.nodes.lock().clone(),
            cluster_id: self.0.cluster.0.to_vec().into(),
            overflow: self.0.overflow.lock().clone(),
            put_space_bytes: self.0.put_space_bytes.load(Ordering::SeqCst),
            ..v1::LookupBlocksResponse::default()
        }))
    }

    async fn list_nodes(
        &self,
        _: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesResponse>, Status> {
        if self.0.silent.load(Ordering::SeqCst) {
            return std::future::pending().await;
        }
        Ok(Response::new(v1::ListNodesResponse {
            cluster_id: self.0.cluster.0.to_vec().into(),
            nodes: self.0.nodes.lock().clone(),
            node_id: 1,
            ..v1::ListNodesResponse::default()
        }))
    }
}

impl Router {
    /// Starts the control services of node 1, and returns their address.
    async fn start(cluster: ClusterId) -> (Self, String) {
        let router = Self(Arc::new(RouterState { cluster, ..RouterState::default() }));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("the listener is bound").to_string();
        let server = tonic::transport::Server::builder().add_service(DirectoryServer::new(router.clone()));
        tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        (router, address)
    }

    fn set_nodes(&self, nodes: Vec<v1::Node>) {
        *self.0.nodes.lock() = nodes;
    }

    fn set_replicas(&self, replicas: Vec<v1::Replica>) {
        *self.0.replicas.lock() = replicas;
    }
}

/// Two nodes; the first is the client's own.
async fn two_nodes() -> (Node, Node, Router, Client) {
    let (near, far) = (Node::start(1).await, Node::start(2).await);
    let (router, address) = Router::start(CLUSTER).await;
    router.set_nodes(vec![near.node_record(&address), far.node_record("127.0.0.1:1")]);
    let config =
        ClientConfig { cluster: Some(CLUSTER), deadline: TEST_TIMEOUT, ..ClientConfig::new([address]) };
    let client = Client::connect(config).await.expect("the router answers");
    (near, far, router, client)
}

fn keys(count: u32) -> Vec<BlockKey> {
    (0..count).map(key).collect()
}

fn chain(count: u32) -> Chain {
    Chain::from_keys(keys(count)).expect("the count is within the limits")
}

fn blocks(count: u32) -> Vec<PutBlock> {
    (0..count).map(|n| PutBlock::new(n as usize, payload(n, LEN))).collect()
}

fn put_options(timeout: Duration) -> PutOptions {
    PutOptions { ack: AckLevel::Durable, timeout: Some(timeout) }
}

fn stored_on(result: &PutResult, wanted: u64) -> bool {
    matches!(result, PutResult::Stored { node, .. } if node.0 == wanted)
}

#[tokio::test]
async fn a_put_stays_on_a_node_while_it_acknowledges_blocks() {
    let (timeout, count) = (Duration::from_secs(5), 3);
    let (chain, blocks) = (chain(count), blocks(count));
    let (near, far, _router, client) = two_nodes().await;
    let (gate, stored) = (Arc::new(Semaphore::new(0)), Semaphore::new(0));
    for key in keys(count) {
        near.service.fault(key, Fault::Waits(gate.clone()));
    }
    let mut results = Vec::new();
    let put = client.put_each(&chain, &blocks, put_options(timeout), |position, result| {
        results.push((position, result));
        stored.add_permits(1);
    });
    // The node needs more than half of the timeout in total, but never half of it for one block.
    let store = async {
        for _ in 0..count {
            tokio::time::sleep(timeout / 5).await;
            gate.add_permits(1);
            // The client reports a block when it is stored, not when all are.
            stored.acquire().await.expect("the semaphore stays open").forget();
        }
    };
    let (put, ()) = tokio::join!(put, store);
    put.expect("the request is well formed");
    let held = (near.stored_blocks(count), far.stored_blocks(count));
    assert!(results.iter().all(|(_, result)| stored_on(result, 1)), "{results:?}");
    assert_eq!(held, (count as usize, 0), "nothing is stored twice");
    results.sort_unstable_by_key(|(position, _)| *position);
    assert!(
        results.iter().map(|(position, _)| *position).eq(0..count as usize),
        "the client reports each block once: {results:?}"
    );
}

#[tokio::test]
async fn a_silent_node_costs_its_share_and_the_next_one_stores() {
    let (near, far, _router, client) = two_nodes().await;
    let never = Arc::new(Semaphore::new(0));
    for key in keys(8) {
        near.service.fault(key, Fault::Waits(never.clone()));
    }
    let (started, timeout) = (Instant::now(), Duration::from_secs(2));
    let results = client.put(&chain(8), &blocks(8), put_options(timeout)).await.expect("well formed");
    assert!(started.elapsed() < timeout, "the put took {:?}", started.elapsed());
    assert!(results.iter().all(|result| stored_on(result, 2)), "{results:?}");
    assert_eq!(far.stored_blocks(8), 8);
}

#[tokio::test]
async fn refused_blocks_go_to_the_next_node() {
    let (near, far, _router, client) = two_nodes().await;
    for n in [2, 5] {
        near.service.fault(key(n), Fault::Fails(BlockStatus::Full));
    }
    let results = client.put(&chain(8), &blocks(8), put_options(TEST_TIMEOUT)).await.expect("well formed");
    assert!((0..8).all(|n| stored_on(&results[n], if n == 2 || n == 5 { 2 } else { 1 })), "{results:?}");
    assert_eq!((near.stored_blocks(8), far.stored_blocks(8)), (6, 2));
}

#[tokio::test]
async fn a_node_that_defers_a_durable_put_is_not_paused() {
    let (near, _far, _router, client) = two_nodes().await;
    near.service.fault(key(0), Fault::Fails(BlockStatus::Overloaded));
    let options = put_options(Duration::from_secs(4));
    let results = client.put(&chain(1), &blocks(1), options).await.expect("well formed");
    assert!(stored_on(&results[0], 2), "the next node stores after the first one's share: {results:?}");
    let results =
        client.put(&chain(2), &blocks(2)[1..], put_options(TEST_TIMEOUT)).await.expect("well formed");
    assert!(stored_on(&results[0], 1), "{results:?}");
}

#[tokio::test]
async fn a_put_without_time_is_unknown_and_opens_no_breaker() {
    let (near, _far, _router, client) = two_nodes().await;
    for _ in 0..5 {
        let options = put_options(Duration::ZERO);
        let results = client.put(&chain(8), &blocks(8), options).await.expect("well formed");
        assert_eq!(results, [PutResult::NotStored(NotStoredReason::Unknown); 8]);
    }
    let results = client.put(&chain(8), &blocks(8), put_options(TEST_TIMEOUT)).await.expect("well formed");
    assert!(results.iter().all(|result| stored_on(result, 1)), "no breaker is open: {results:?}");
    assert_eq!(near.stored_blocks(8), 8);
}

#[tokio::test]
async fn a_put_too_large_for_its_timeout_ends_on_time() {
    let payload = Bytes::from(vec![7; BLOCK_BYTES_MAX]);
    let blocks: Vec<_> = (0..1_000).map(|n| PutBlock::new(n, payload.clone())).collect();
    let started = Instant::now();
    std::hint::black_box(crc32fast::hash(&payload));
    // A tenth of the time that the checksums of all blocks would take.
    let few_checksums = 100 * started.elapsed();
    let (near, far, _router, client) = two_nodes().await;
    let connected =
        client.put(&chain(1), &self::blocks(1), put_options(TEST_TIMEOUT)).await.expect("well formed");
    assert!(stored_on(&connected[0], 1), "{connected:?}");
    // Neither node can store another block, however fast the machine is.
    for node in [&near, &far] {
        node.service.slots.forget_permits(usize::MAX);
    }
    let (started, timeout) = (Instant::now(), Duration::from_millis(200));
    let results = client.put(&chain(1_000), &blocks, put_options(timeout)).await.expect("well formed");
    assert!(started.elapsed() < timeout + GRACE + few_checksums, "the put took {:?}", started.elapsed());
    assert!(results.iter().all(|r| *r == PutResult::NotStored(NotStoredReason::Unknown)), "{results:?}");
    assert_eq!((near.stored_blocks(1_000), far.stored_blocks(1_000)), (1, 0));
}

/// Forwards connections, and closes them when the node has sent `limit` bytes.
async fn start_cutting_proxy(limit: usize, node: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let address = listener.local_addr().expect("the listener is bound").to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let Ok(node) = TcpStream::connect(&node).await else { return };
            let ((mut from_client, mut to_client), (from_node, mut to_node)) =
                (client.into_split(), node.into_split());
            let up = tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_node).await });
            let mut answer = from_node.take(limit as u64);
            // Either end may be closed already; the connection is closed in any case.
            let _ = tokio::io::copy(&mut answer, &mut to_client).await;
            let _ = to_client.shutdown().await;
            up.abort();
        }
    });
    address
}

#[tokio::test]
async fn a_buffer_lost_with_its_connection_is_replaced() {
    let (near, far, router, client) = two_nodes().await;
    let content: Bytes = payload(0, LEN);
    near.service.store(key(0), content.clone());
    far.service.store(key(0), content.clone());
    // The connection closes in the middle of the payload, while it owns the caller's buffer.
    let through = start_cutting_proxy(LEN / 2, near.address.clone()).await;
    let cut =
        v1::Node { data_address: through, incarnation: INCARNATION.0 + 1, ..near.node_record("127.0.0.1:1") };
    router.set_nodes(vec![cut, far.node_record("127.0.0.1:1")]);
    router.set_replicas(vec![near.replica(INCARNATION), far.replica(INCARNATION)]);
    let lookup = client.lookup(&chain(1), Some(TEST_TIMEOUT)).await;
    let mut results = Vec::new();
    client
        .get(
            &lookup,
            vec![(0, BlockBuf::with_capacity(LEN))],
            GetOptions::with_timeout(TEST_TIMEOUT),
            |_, result| {
                results.push(result);
            },
        )
        .await
        .expect("the request is well formed");
    match &results[..] {
        [GetResult::Hit(hit)] => {
            assert_eq!(hit.node, NodeId(2));
            assert_eq!(hit.buffer.as_slice(), &content[..]);
        }
        other => panic!("the second copy must serve it: {other:?}"),
    }
}

#[tokio::test]
async fn a_failed_second_lookup_keeps_the_known_replicas() {
    let (near, far, router, client) = two_nodes().await;
    far.service.store(key(0), payload(0, LEN));
    far.service.store(key(1), payload(1, LEN));
    near.service.store(key(1), payload(1, LEN));
    // The first location is outdated, because the node has registered again.
    router.set_replicas(vec![near.replica(Incarnation(INCARNATION.0 - 1)), far.replica(INCARNATION)]);
    let lookup = client.lookup(&chain(2), Some(TEST_TIMEOUT)).await;
    assert_eq!(lookup.held_prefix(), 2);
    router.0.silent.store(true, Ordering::SeqCst);
    let (started, timeout) = (Instant::now(), Duration::from_secs(3));
    let wanted = (0..2).map(|index| (index, BlockBuf::with_capacity(LEN))).collect();
    let mut from = Vec::new();
    client
        .get(&lookup, wanted, GetOptions::with_timeout(timeout), |index, result| {
            from.push((
                index,
                match result {
                    GetResult::Hit(hit) => Ok(hit.node),
                    GetResult::Miss { reason, .. } => Err(reason),
                },
            ));
        })
        .await
        .expect("the request is well formed");
    assert!(started.elapsed() < timeout, "the get took {:?}", started.elapsed());
    from.sort_unstable_by_key(|(index, _)| *index);
    assert_eq!(from, [(0, Ok(NodeId(2))), (1, Ok(NodeId(2)))]);
}

#[tokio::test]
async fn a_reregistered_node_is_called_by_its_new_incarnation() {
    let (near, _far, router, client) = two_nodes().await;
    near.service.store(key(0), payload(0, LEN));
    router.set_replicas(vec![near.replica(Incarnation(INCARNATION.0 - 1))]);
    let lookup = client.lookup(&chain(1), Some(TEST_TIMEOUT)).await;
    router.set_replicas(vec![near.replica(INCARNATION)]);
    let mut results = Vec::new();
    client
        .get(
            &lookup,
            vec![(0, BlockBuf::with_capacity(LEN))],
            GetOptions::with_timeout(TEST_TIMEOUT),
            |_, result| {
                results.push(result);
            },
        )
        .await
        .expect("the request is well formed");
    assert!(matches!(&results[..], [GetResult::Hit(hit)] if hit.node == NodeId(1)), "{results:?}");
}

#[tokio::test]
async fn answers_from_another_cluster_are_ignored() {
    let stranger = Node::start(1).await;
    let (router, address) = Router::start(ClusterId([9; 16])).await;
    router.set_nodes(vec![stranger.node_record(&address)]);
    router.set_replicas(vec![stranger.replica(INCARNATION)]);
    let config = ClientConfig { cluster: Some(CLUSTER), ..ClientConfig::new([address]) };
    let client = Client::new(config).expect("the address is valid");
    let lookup = client.lookup(&chain(1), Some(TEST_TIMEOUT)).await;
    assert_eq!((lookup.source(), lookup.held_prefix()), (None, 0));
    let mut reasons = Vec::new();
    client
        .get(&lookup, vec![(0, BlockBuf::with_capacity(LEN))], GetOptions::default(), |_, result| {
            if let GetResult::Miss { reason, .. } = result {
                reasons.push(reason);
            }
        })
        .await
        .expect("the request is well formed");
    assert_eq!(reasons, [MissReason::Unreachable]);
    let results =
        client.put(&chain(1), &blocks(1), put_options(Duration::from_secs(1))).await.expect("well formed");
    assert_eq!(results, [PutResult::NotStored(NotStoredReason::Unreachable)]);
    assert_eq!(stranger.stored_blocks(1), 0);
}

#[tokio::test]
async fn a_node_without_working_rdma_is_reached_over_tcp() {
    let (near, _far, router, client) = two_nodes().await;
    // RDMA devices cannot connect to the loopback address, so RDMA fails on every machine.
    let rdma_address = "127.0.0.1:7403".to_owned();
    router.set_nodes(vec![v1::Node {
        rdma_address,
        incarnation: INCARNATION.0 + 1,
        ..near.node_record("127.0.0.1:1")
    }]);
    client.admin().nodes().await.expect("the router answers");
    for _ in 0..3 {
        let results =
            client.put(&chain(4), &blocks(4), put_options(TEST_TIMEOUT)).await.expect("well formed");
        assert!(results.iter().all(|result| stored_on(result, 1)), "{results:?}");
        router.set_replicas(vec![near.replica(INCARNATION)]);
        let got = client.get_chain(&chain(4), LEN, GetOptions::with_timeout(TEST_TIMEOUT)).await;
        assert_eq!(got.len(), 4);
        assert!(
            got.iter()
                .all(|result| matches!(result, GetResult::Hit(hit) if hit.transport == TransportKind::Tcp))
        );
    }
}

#[tokio::test]
async fn an_open_breaker_admits_no_call_then_some_after_recovery() {
    let (_near, _far, router, client) = two_nodes().await;
    let breaker = StoreBreaker::new(client);
    let until = async |is_open: bool| {
        while breaker.is_open() != is_open {
            breaker.report_failure();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    router.0.silent.store(true, Ordering::SeqCst);
    assert!(breaker.admits(), "the breaker is closed until a failure is reported");
    in_time(until(true)).await;
    assert!(!breaker.admits());
    router.0.silent.store(false, Ordering::SeqCst);
    in_time(until(false)).await;
    let admitted = (0..64).filter(|_| breaker.admits()).count();
    assert!((8..64).contains(&admitted), "{admitted} of 64 calls are admitted at first");
}
