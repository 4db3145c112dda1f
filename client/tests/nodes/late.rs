//! A node that responds in time, but whose blocks arrive too late.

use std::collections::BTreeSet;
use std::time::Duration;

use hearth_client::{Client, ClientConfig, FailureCause, GetOptions, GetResult, StoreBreaker};
use hearth_proto::v1;

use crate::fault_proxy::FaultProxy;
use crate::support::{CLUSTER, in_time, key, payload};
use crate::{INCARNATION, LEN, Node, Router, chain};

/// Timeout of a get. Through the slow proxy a block takes one second, and a response without a block a few
/// milliseconds.
const TEST_TIMEOUT: Duration = Duration::from_millis(300);
const SLOW_BYTE_DELAY: Duration = Duration::from_micros(16);
/// Failed probes after which the test accepts that responses alone do not close the breaker.
const PROBES: usize = 3;

/// Reads the block as an engine does: only if the breaker admits the call, and with a report if nothing
/// arrived.
async fn get_block(breaker: &StoreBreaker) -> bool {
    if breaker.admits() {
        let got = breaker.client().get_chain(&chain(1), LEN, GetOptions::with_timeout(TEST_TIMEOUT)).await;
        if matches!(&got[..], [GetResult::Hit(_)]) {
            return true;
        }
        breaker.report_failure();
    }
    // The call returned at once, because the breaker is open or the node is paused.
    tokio::time::sleep(Duration::from_millis(1)).await;
    false
}

#[tokio::test]
async fn the_breaker_stays_open_while_blocks_are_late() {
    let node = Node::start(1).await;
    let proxy = FaultProxy::start(&node.address).await;
    let (router, address) = Router::start(CLUSTER).await;
    router.set_nodes(vec![v1::Node { data_address: proxy.address.clone(), ..node.node_record(&address) }]);
    router.set_replicas(vec![node.replica(INCARNATION)]);
    node.service.store(key(0), payload(0, LEN));
    let breaker =
        StoreBreaker::new(Client::connect(ClientConfig::new([address])).await.expect("the router answers"));
    in_time(async { while !get_block(&breaker).await {} }).await;

    proxy.set_byte_delay(SLOW_BYTE_DELAY);
    let opened = async {
        while breaker.outage().is_none_or(|outage| outage.first().cause != FailureCause::LateBlocks) {
            assert!(!get_block(&breaker).await, "a block takes longer than the timeout");
        }
    };
    in_time(opened).await;
    // Each probe for the late block uses a new connection.
    let made = proxy.counts().made;
    proxy.wait_for_counts(|counts| counts.made >= made + PROBES).await;
    assert!(
        breaker.is_open() && !breaker.admits(),
        "the node has responded to {PROBES} probes without delivering a block"
    );

    proxy.set_byte_delay(Duration::ZERO);
    in_time(async { while !get_block(&breaker).await {} }).await;
    assert_eq!(breaker.outage(), None);
}

#[tokio::test]
async fn a_long_read_uses_all_replicas_and_avoids_one_while_it_is_slow() {
    const BLOCKS: u32 = 16;
    const FAST_BYTE_DELAY: Duration = Duration::from_nanos(200);
    let nodes = [Node::start(2).await, Node::start(3).await];
    let other_proxy = FaultProxy::start(&nodes[0].address).await;
    let proxy = FaultProxy::start(&nodes[1].address).await;
    // With equal links, the rates of the nodes do not depend on how much CPU time each one gets.
    other_proxy.set_byte_delay(FAST_BYTE_DELAY);
    proxy.set_byte_delay(FAST_BYTE_DELAY);
    let (router, address) = Router::start(CLUSTER).await;
    let records = nodes.each_ref().map(|node| node.node_record(&address));
    router.set_nodes(vec![
        v1::Node { data_address: other_proxy.address.clone(), ..records[0].clone() },
        v1::Node { data_address: proxy.address.clone(), ..records[1].clone() },
    ]);
    router.set_replicas(nodes.iter().map(|node| node.replica(INCARNATION)).collect());
    for node in &nodes {
        for number in 0..BLOCKS {
            node.service.store(key(number), payload(number, LEN));
        }
    }
    let client = Client::connect(ClientConfig::new([address])).await.expect("the router answers");
    // The timeout would allow the slow node to deliver its share.
    let read = async || -> BTreeSet<u64> {
        let got =
            client.get_chain(&chain(BLOCKS), LEN, GetOptions::with_timeout(Duration::from_secs(60))).await;
        let node_of = |result: &GetResult| {
            if let GetResult::Hit(hit) = result { hit.node.0 } else { panic!("{result:?}") }
        };
        got.iter().map(node_of).collect()
    };
    in_time(async { while read().await != BTreeSet::from([2, 3]) {} }).await;
    proxy.set_byte_delay(SLOW_BYTE_DELAY);
    for _ in 0..5 {
        assert_eq!(read().await, BTreeSet::from([2]));
    }
    proxy.set_byte_delay(FAST_BYTE_DELAY);
    in_time(async { while !read().await.contains(&3) {} }).await;
}
