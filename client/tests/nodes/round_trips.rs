//! The requests that puts and changes of the retention send.

use std::sync::atomic::Ordering;

use hearth_client::{CallError, Client, NotStoredReason, PutOptions, PutResult};
use hearth_fabric::BlockStatus;
use hearth_proto::{NodeId, Priority, Retention, v1};

use crate::support::{Fault, INCARNATION, key, payload};
use crate::{LEN, Node, Router, blocks, chain, two_nodes};

const HIGH: Retention = Retention { priority: Priority::MAX, duration_ms: Some(60_000) };

async fn put(client: &Client, count: u32) -> Vec<PutResult> {
    client.put(&chain(count), &blocks(count), PutOptions::default()).await.expect("well formed")
}

fn stored(node: u64, existed: bool) -> PutResult {
    PutResult::Stored { node: NodeId(node), existed }
}

/// Returns for each lookup since the last call whether it was a use.
fn take_lookups(router: &Router) -> Vec<bool> {
    std::mem::take(&mut *router.0.lookup_uses.lock())
}

fn received_payloads(node: &Node) -> usize {
    node.service.reservations.load(Ordering::SeqCst)
}

#[tokio::test]
async fn a_put_of_missed_blocks_that_fit_needs_no_lookup() {
    let (_near, _far, router, client) = two_nodes().await;
    router.0.put_space_bytes.store(4 * LEN as u64, Ordering::SeqCst);
    client.lookup(&chain(4), None).await;
    assert_eq!(take_lookups(&router), [true]);
    assert_eq!(put(&client, 4).await, [stored(1, false); 4]);
    assert!(take_lookups(&router).is_empty());
    assert_eq!(put(&client, 4).await, [stored(1, true); 4]);
    assert_eq!(take_lookups(&router), [true], "a repeated put looks its blocks up");
}

#[tokio::test]
async fn a_put_looks_up_blocks_that_were_only_located_or_do_not_fit() {
    let (_near, _far, router, client) = two_nodes().await;
    router.0.put_space_bytes.store(3 * LEN as u64, Ordering::SeqCst);
    client.lookup(&chain(1), None).await;
    client.locate(&chain(2), None).await;
    put(&client, 2).await;
    assert_eq!(take_lookups(&router), [true, false, true]);
    client.lookup(&chain(4), None).await;
    put(&client, 4).await;
    assert_eq!(take_lookups(&router), [true, true]);
}

#[tokio::test]
async fn stored_blocks_are_not_sent_again_and_a_stale_listing_counts_as_new() {
    let (near, far, router, client) = two_nodes().await;
    far.service.store(key(0), payload(0, LEN));
    far.service.store(key(1), payload(1, LEN / 2));
    router.set_replicas(vec![far.replica(INCARNATION)]);
    let other_length = PutResult::NotStored(NotStoredReason::Failed);
    assert_eq!(put(&client, 3).await, [stored(2, true), other_length, stored(1, false)]);
    assert_eq!((received_payloads(&near), received_payloads(&far)), (1, 0));
    assert_eq!(take_lookups(&router), [true]);
}

#[tokio::test]
async fn the_end_of_a_chain_overflows_and_returns_if_it_is_refused() {
    let (near, far, router, client) = two_nodes().await;
    *router.0.overflow.lock() = vec![v1::PutOverflow { node_id: 2, bytes: 2 * LEN as u64 }];
    far.service.fault(key(3), Fault::Fails(BlockStatus::Full));
    assert_eq!(put(&client, 4).await, [1, 1, 2, 1].map(|node| stored(node, false)));
    assert_eq!((received_payloads(&near), received_payloads(&far)), (3, 2));
}

#[tokio::test]
async fn a_retention_reaches_the_replicas_or_else_the_local_node() {
    let (near, far, router, client) = two_nodes().await;
    far.service.store(key(0), payload(0, LEN));
    far.service.fault(key(1), Fault::Fails(BlockStatus::Overloaded));
    router.set_replicas(vec![far.replica(INCARNATION)]);
    assert_eq!(client.set_retention(&chain(2), HIGH, None).await, Ok(()));
    assert_eq!(*far.service.retentions.lock(), [(key(0), HIGH)].into());
    assert_eq!(*near.service.retentions.lock(), [(key(1), HIGH)].into());
    assert_eq!(take_lookups(&router), [false]);

    router.set_replicas(Vec::new());
    near.service.fault(key(2), Fault::Fails(BlockStatus::Overloaded));
    let refused = client.set_retention(&chain(3), HIGH, None).await;
    assert!(
        matches!(refused, Err(CallError::Refused { reason: v1::RefusalReason::Limit, .. })),
        "{refused:?}"
    );
    assert_eq!(near.service.retentions.lock().len(), 2);
}
