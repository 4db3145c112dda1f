//! Removal and demotion of blocks on nodes that answer, and on one that does not.

use std::time::Duration;

use hearth_client::ChangeResult::{Changed, NotStored, Unknown};
use tokio::net::TcpListener;

use crate::support::{INCARNATION, key, payload, within_deadline};
use crate::{Node, chain, two_nodes};

fn store(node: &Node, numbers: impl IntoIterator<Item = u32>) {
    for number in numbers {
        node.service.store(key(number), payload(number, 100));
    }
}

#[tokio::test]
async fn every_replica_node_removes_a_block_and_reports_it() {
    let (near, far, router, client) = two_nodes().await;
    store(&near, [0, 1]);
    store(&far, [1, 2, 4]);
    router.set_replicas(vec![near.replica(INCARNATION), far.replica(INCARNATION)]);
    assert_eq!(client.remove(&chain(4), None).await, [Changed, Changed, Changed, NotStored]);
    assert_eq!((near.stored_blocks(5), far.stored_blocks(5)), (0, 1), "other blocks remain");
    assert_eq!(client.remove(&chain(4), None).await, [NotStored; 4]);
    router.set_replicas(Vec::new());
    assert_eq!(client.remove(&chain(5), None).await, [NotStored; 5], "only known replica nodes are asked");
    assert_eq!(far.stored_blocks(5), 1);
}

#[tokio::test]
async fn a_silent_node_makes_the_result_unknown_on_time() {
    let (near, mut far, router, client) = two_nodes().await;
    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    far.address = silent.local_addr().expect("the listener is bound").to_string();
    router.set_nodes(vec![far.node_record("127.0.0.1:1")]);
    router.set_replicas(vec![near.replica(INCARNATION), far.replica(INCARNATION)]);
    store(&near, 0..3);
    let timeout = Duration::from_secs(1);
    let removed = within_deadline(timeout, client.remove(&chain(3), Some(timeout))).await;
    assert_eq!(near.stored_blocks(3), 0);
    assert_eq!(removed, [Unknown; 3]);
}

#[tokio::test]
async fn a_demotion_leaves_out_the_first_blocks() {
    let (near, far, router, client) = two_nodes().await;
    store(&near, 0..4);
    store(&far, [3]);
    router.set_replicas(vec![near.replica(INCARNATION), far.replica(INCARNATION)]);
    assert_eq!(client.demote(&chain(5), 2, None).await, [Changed, Changed, NotStored]);
    assert_eq!(*near.service.demoted.lock(), [key(2), key(3)]);
    assert_eq!(*far.service.demoted.lock(), [key(3)]);
    assert_eq!((near.stored_blocks(5), client.demote(&chain(5), 5, None).await.len()), (4, 0));
}
