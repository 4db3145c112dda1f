//! The connection pool of a node, and the calls on a failed connection.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_client::{BlockBuf, Client, ClientConfig, GetOptions, GetResult, LookupResult, MissReason};
use hearth_proto::v1;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use crate::fault_proxy::FaultProxy;
use crate::support::{CLUSTER, Fault, TEST_TIMEOUT, in_time, key, payload};
use crate::{INCARNATION, LEN, Node, Router, chain};

/// The limit of connections to one node.
const CONNECTIONS_MAX: usize = 4;
const BLOCKS: usize = 16;
/// Buffer size with which a call counts as large.
const LARGE_BYTES: usize = 1 << 20;
/// The block that the node delivers without delay.
const UNBLOCKED: usize = BLOCKS - 1;
/// The time limit of a connection attempt.
const CONNECTING: Duration = Duration::from_secs(1);

type GetOutcome = Result<(), MissReason>;

/// A client whose only node is behind a proxy. The node delivers a block when the test opens its gate.
struct ProxiedClient {
    node: Node,
    proxy: FaultProxy,
    client: Client,
    lookup: LookupResult,
    gates: Vec<Arc<Semaphore>>,
}

impl ProxiedClient {
    /// Starts the node, the proxy and a client with this idle timeout.
    async fn start(idle_timeout: Duration) -> Self {
        let node = Node::start(1).await;
        let proxy = FaultProxy::start(&node.address).await;
        let (router, address) = Router::start(CLUSTER).await;
        router
            .set_nodes(vec![v1::Node { data_address: proxy.address.clone(), ..node.node_record(&address) }]);
        router.set_replicas(vec![node.replica(INCARNATION)]);
        let gate = |block: usize| {
            let (gate, block) = (Arc::new(Semaphore::new(0)), block as u32);
            node.service.store(key(block), payload(block, LEN));
            node.service.fault(key(block), Fault::Waits(gate.clone()));
            gate
        };
        let gates = (0..BLOCKS).map(gate).collect();
        let config = ClientConfig { deadline: TEST_TIMEOUT, idle_timeout, ..ClientConfig::new([address]) };
        let client = Client::connect(config).await.expect("the router answers");
        let lookup = client.lookup(&chain(BLOCKS as u32), Some(TEST_TIMEOUT)).await;
        Self { node, proxy, client, lookup, gates }
    }

    /// Starts a get of a block whose gate is closed, and returns when the node has received the request.
    async fn begin_get(&self, block: usize, capacity_bytes: usize) -> JoinHandle<GetOutcome> {
        let waiting = self.node.service.waiting.now();
        let call = tokio::spawn(get(
            self.client.clone(),
            self.lookup.clone(),
            (block, capacity_bytes),
            TEST_TIMEOUT,
        ));
        self.node.service.waiting.reaches(waiting + 1).await;
        call
    }

    fn unblock(&self, block: usize) {
        self.gates[block].add_permits(1);
    }

    async fn get(&self, timeout: Duration) -> GetOutcome {
        self.unblock(UNBLOCKED);
        get(self.client.clone(), self.lookup.clone(), (UNBLOCKED, LEN), timeout).await
    }

    /// Starts `count` calls on different connections. A call's block, its position in the list and its
    /// connection have the same number.
    async fn open_connections(&self, count: usize) -> Vec<JoinHandle<GetOutcome>> {
        let mut calls = vec![self.begin_get(0, LARGE_BYTES).await];
        for position in 1..count {
            let another = async {
                while self.proxy.bytes_from_node(position) < LEN {
                    self.get(TEST_TIMEOUT).await.expect("its gate is open");
                }
            };
            in_time(another).await;
            calls.push(self.begin_get(position, LARGE_BYTES).await);
        }
        calls
    }
}

async fn get(
    client: Client,
    lookup: LookupResult,
    (block, capacity_bytes): (usize, usize),
    timeout: Duration,
) -> GetOutcome {
    let mut got = None;
    let wanted = vec![(block, BlockBuf::with_capacity(capacity_bytes))];
    let done = |_, result| {
        got = Some(match result {
            GetResult::Hit(hit) => {
                assert_eq!(hit.buffer.as_slice(), &payload(block as u32, LEN)[..]);
                Ok(())
            }
            GetResult::Miss { reason, .. } => Err(reason),
        });
    };
    client
        .get(&lookup, wanted, GetOptions::with_timeout(timeout), done)
        .await
        .expect("the request is well formed");
    got.expect("every block completes")
}

#[tokio::test]
async fn the_connection_of_a_cancelled_get_serves_the_next_one() {
    let setup = ProxiedClient::start(TEST_TIMEOUT).await;
    setup.proxy.set_byte_delay(Duration::from_millis(1));
    tokio::select! {
        _ = setup.get(TEST_TIMEOUT) => panic!("the handshake has not ended"),
        () = setup.proxy.wait_for_counts(|counts| counts.made == 1) => {}
    }
    setup.proxy.set_byte_delay(Duration::ZERO);
    assert_eq!(setup.get(TEST_TIMEOUT).await, Ok(()));
    assert_eq!(setup.proxy.counts().made, 1);
}

#[tokio::test]
async fn a_client_connects_to_its_local_node_ahead_of_a_get_and_again_after_a_break() {
    let setup = ProxiedClient::start(TEST_TIMEOUT).await;
    setup.client.connect_local_node().await;
    assert_eq!(setup.proxy.counts().made, 1);
    setup.proxy.cut(0);
    in_time(async {
        while setup.proxy.counts().made == 1 {
            setup.client.connect_local_node().await;
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert_eq!(setup.get(TEST_TIMEOUT).await, Ok(()));
    assert_eq!(setup.proxy.counts().made, 2);
}

#[tokio::test]
async fn a_broken_connection_fails_only_its_own_calls() {
    let setup = ProxiedClient::start(TEST_TIMEOUT).await;
    let calls = setup.open_connections(3).await;
    setup.proxy.cut(1);
    for (block, call) in calls.into_iter().enumerate() {
        let expected = if block == 1 { Err(MissReason::Unreachable) } else { Ok(()) };
        if expected.is_ok() {
            assert!(!call.is_finished());
            setup.unblock(block);
        }
        assert_eq!(in_time(call).await.expect("no call panics"), expected, "call {block}");
        assert_eq!(setup.get(TEST_TIMEOUT).await, Ok(()), "other connections still work");
    }
}

#[tokio::test]
async fn small_calls_share_a_connection() {
    let setup = ProxiedClient::start(TEST_TIMEOUT).await;
    let mut calls = Vec::new();
    for block in 0..8 {
        calls.push(setup.begin_get(block, LEN).await);
        assert_eq!(setup.get(TEST_TIMEOUT).await, Ok(()));
    }
    assert_eq!(setup.proxy.counts().made, 1);
    for block in 0..8 {
        setup.unblock(block);
    }
    for call in calls {
        assert_eq!(in_time(call).await.expect("no call panics"), Ok(()));
    }
}

#[tokio::test]
async fn connections_are_bounded_and_idle_ones_are_closed() {
    let setup = ProxiedClient::start(Duration::from_millis(300)).await;
    let mut calls = setup.open_connections(CONNECTIONS_MAX).await;
    for block in CONNECTIONS_MAX..UNBLOCKED {
        calls.push(setup.begin_get(block, LARGE_BYTES).await);
        assert_eq!(setup.get(TEST_TIMEOUT).await, Ok(()));
    }
    // On a busy machine a connection may have been closed as idle; the next call replaces it.
    setup.proxy.wait_for_counts(|counts| counts.open >= CONNECTIONS_MAX).await;
    assert_eq!(setup.proxy.counts().open, CONNECTIONS_MAX);
    for block in 0..UNBLOCKED {
        setup.unblock(block);
    }
    for call in calls {
        assert_eq!(in_time(call).await.expect("no call panics"), Ok(()));
    }
    setup.proxy.wait_for_counts(|counts| counts.open == 1).await;
    let made = setup.proxy.counts().made;
    assert_eq!(setup.get(TEST_TIMEOUT).await, Ok(()));
    assert_eq!(
        (setup.proxy.counts().made, setup.proxy.counts().open),
        (made, 1),
        "the first connection stays open"
    );
}

#[tokio::test]
async fn calls_use_an_open_connection_while_another_connects() {
    let setup = ProxiedClient::start(TEST_TIMEOUT).await;
    let call = setup.begin_get(0, LARGE_BYTES).await;
    setup.proxy.drop_new_traffic();
    let began = Instant::now();
    for _ in 0..5 {
        assert_eq!(setup.get(TEST_TIMEOUT).await, Ok(()));
    }
    setup.proxy.wait_for_counts(|counts| counts.made == 2).await;
    assert_eq!(setup.get(TEST_TIMEOUT).await, Ok(()));
    let elapsed = began.elapsed();
    setup.unblock(0);
    assert_eq!(in_time(call).await.expect("no call panics"), Ok(()));
    assert!(elapsed < CONNECTING, "the calls took {elapsed:?}");
}

#[tokio::test]
async fn after_a_timeout_a_node_is_paused_then_reconnected() {
    let setup = ProxiedClient::start(TEST_TIMEOUT).await;
    let mut calls = setup.open_connections(2).await;
    setup.unblock(1);
    assert_eq!(in_time(calls.remove(1)).await.expect("no call panics"), Ok(()));
    // The next call uses this connection, because it is the least busy one.
    setup.proxy.drop_traffic(1);
    let timeout = Duration::from_millis(200);
    assert_eq!(setup.get(timeout).await, Err(MissReason::Deadline));
    assert_eq!(setup.get(timeout).await, Err(MissReason::Unreachable), "the node is paused");
    let again = async {
        while setup.get(TEST_TIMEOUT).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    in_time(again).await;
    assert!(setup.proxy.counts().made >= 3);
    // A call on another connection still completes.
    setup.unblock(0);
    assert_eq!(in_time(calls.remove(0)).await.expect("no call panics"), Ok(()));
}
