//! Requests without faults.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use hearth_fabric::{BlockStatus, GetCompletion, PutItem, TierBits, Transport};
use hearth_proto::limits::{BLOCK_BYTES_MAX, CHAIN_BLOCKS_MAX};
use hearth_proto::{AckLevel, Incarnation, NamespaceId, NodeId, Priority, Retention, Tier, Urgency};
use tokio::sync::Semaphore;

use crate::support::*;
use crate::{Fixture, TestServer};

pub(crate) async fn batches_of_every_size_round_trip<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    for (count, len) in [(1, 1), (2, 65_537), (33, 100_000), (257, 4_096), (CHAIN_BLOCKS_MAX as u32, 700)] {
        let numbers = || (0..count).map(|number| number + count * 10_000);
        for put in put_all(&fixture.connection, put_items(numbers(), len), test_deadline()).await {
            let ack = put.result.expect("the store has space");
            assert!(!ack.existed && ack.generation.0 > 0);
        }
        let completions = get_all(&fixture.connection, get_items(numbers(), len), test_deadline()).await;
        for (number, completion) in numbers().zip(&completions) {
            let got = completion.result.expect("the block was put");
            assert_eq!((got.len, got.tier), (len, Tier::Host));
            assert_eq!(completion.buffer.as_slice(), payload(number, len), "block {number} of {len} bytes");
        }
    }
    fixture.finish().await;
}

pub(crate) async fn a_block_of_the_largest_size_round_trips<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    let put = put_all(&fixture.connection, put_items([1], BLOCK_BYTES_MAX), test_deadline()).await;
    assert!(put[0].result.is_ok(), "{put:?}");
    let got = get_all(&fixture.connection, get_items([1], BLOCK_BYTES_MAX), test_deadline()).await;
    assert!(got[0].buffer.as_slice() == payload(1, BLOCK_BYTES_MAX), "{:?}", got[0].result);
    fixture.finish().await;
}

pub(crate) async fn blocks_complete_in_lookup_order<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    let gates: Vec<_> = (0..4).map(|_| Arc::new(Semaphore::new(0))).collect();
    for number in 0..4 {
        fixture.service.store(key(number), payload(number, 10_000));
        fixture.service.fault(key(number), Fault::Waits(Arc::clone(&gates[number as usize])));
    }
    let mut stream =
        fixture.connection.get(get_items(0..4, 10_000), Incarnation(0), Urgency::Normal, test_deadline());
    for index in [2, 0, 3, 1] {
        gates[index as usize].add_permits(1);
        let completion = stream.next().await.expect("one block is found");
        assert_eq!(completion.index, index);
        assert_eq!(completion.buffer.as_slice(), payload(index, 10_000));
    }
    assert!(stream.next().await.is_none());
    assert!(stream.next().await.is_none(), "the stream has ended");
    drop(stream);
    fixture.finish().await;
}

pub(crate) async fn many_requests_share_a_connection<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    let mut callers = tokio::task::JoinSet::new();
    for caller in 0..48_u32 {
        let connection = fixture.connection.clone();
        callers.spawn(async move {
            for round in 0..4 {
                let numbers = || (0..16).map(move |index| caller * 1_000 + round * 100 + index);
                let len = 1_000 + (caller as usize * 997) % 50_000;
                for put in put_all(&connection, put_items(numbers(), len), test_deadline()).await {
                    put.result.expect("the store takes it");
                }
                // The server refuses gets that it would answer too late.
                let mut left: Vec<u32> = numbers().collect();
                while !left.is_empty() {
                    let gets =
                        get_all(&connection, get_items(left.iter().copied(), len), test_deadline()).await;
                    let is_refused = |(number, got): (u32, GetCompletion)| match got.result {
                        Err(BlockStatus::Overloaded) => Some(number),
                        result => {
                            assert_eq!(got.buffer.as_slice(), payload(number, len), "{result:?}");
                            None
                        }
                    };
                    left = left.into_iter().zip(gets).filter_map(is_refused).collect();
                }
            }
        });
    }
    while let Some(ended) = callers.join_next().await {
        ended.expect("no caller fails");
    }
    fixture.finish().await;
}

pub(crate) async fn a_caller_that_does_not_read_delays_no_other<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    let len = 100_000;
    for number in 0..300 {
        fixture.service.store(key(number), payload(number, len));
    }
    let mut slow =
        fixture.connection.get(get_items(0..300, len), Incarnation(0), Urgency::Normal, test_deadline());
    for got in get_all(&fixture.connection, get_items(0..10, len), test_deadline()).await {
        got.result.expect("the block is there");
    }
    let mut count = 0;
    while let Some(got) = slow.next().await {
        assert_eq!(got.buffer.as_slice(), payload(got.index, len));
        count += 1;
    }
    assert_eq!(count, 300);
    drop(slow);
    fixture.finish().await;
}

pub(crate) async fn contains_and_remove_answer_in_order<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    fixture.service.store(key(1), payload(1, 10));
    fixture.service.store(key(3), payload(3, 10));
    let held = TierBits::NONE.with(Tier::Host);
    let keys = || (0..5).map(key).collect::<Vec<_>>();
    let tiers = fixture.connection.contains(keys(), test_deadline()).await;
    assert_eq!(tiers, Ok(vec![TierBits::NONE, held, TierBits::NONE, held, TierBits::NONE]));
    let (ok, miss) = (BlockStatus::Ok, BlockStatus::Miss);
    assert_eq!(fixture.connection.remove(keys(), test_deadline()).await, Ok(vec![miss, ok, miss, ok, miss]));
    assert_eq!(
        fixture.connection.remove(keys(), test_deadline()).await,
        Ok(vec![miss; 5]),
        "a repeated remove finds nothing"
    );
    assert_eq!(fixture.connection.contains(keys(), test_deadline()).await, Ok(vec![TierBits::NONE; 5]));
    let many: Vec<_> = (0..CHAIN_BLOCKS_MAX as u32).map(key).collect();
    assert_eq!(
        fixture.connection.contains(many.clone(), test_deadline()).await.map(|tiers| tiers.len()),
        Ok(CHAIN_BLOCKS_MAX)
    );
    assert_eq!(fixture.connection.remove(many, test_deadline()).await, Ok(vec![miss; CHAIN_BLOCKS_MAX]));
    assert_eq!(fixture.connection.contains(vec![], test_deadline()).await, Ok(vec![]));
    assert_eq!(fixture.connection.remove(vec![], test_deadline()).await, Ok(vec![]));
    assert!(get_all(&fixture.connection, vec![], test_deadline()).await.is_empty());
    assert!(put_all(&fixture.connection, vec![], test_deadline()).await.is_empty());
    fixture.finish().await;
}

pub(crate) async fn a_repeated_put_keeps_the_first_block<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    let first = put_all(&fixture.connection, put_items([1], 1_000), test_deadline()).await[0]
        .result
        .expect("there is space");
    let again = put_all(&fixture.connection, put_items([1], 1_000), test_deadline()).await[0]
        .result
        .expect("there is space");
    assert!(again.existed && !first.existed);
    assert_eq!(first.generation, again.generation);
    fixture.finish().await;
}

pub(crate) async fn stored_blocks_of_a_put_take_no_slot<T: TestServer>() {
    let retention = Retention { priority: Priority::MAX, duration_ms: Some(5_000) };
    for ack in [AckLevel::Host, AckLevel::Durable] {
        let fixture = Fixture::<T>::start().await;
        fixture.service.store(key(0), payload(0, 1_000));
        fixture.service.store(key(1), payload(1, 999));
        // Block 1 is stored with another length, block 2 is not stored, and only block 3 has a payload.
        let mut items = put_items(0..4, 1_000);
        for item in &mut items {
            item.ack = ack;
            item.retention = retention;
            item.is_stored = item.key != key(3);
        }
        let puts = put_all(&fixture.connection, items, test_deadline()).await;
        let existed: Vec<_> = puts.iter().map(|put| put.result.map(|ack| ack.existed)).collect();
        assert_eq!(existed, [Ok(true), Err(BlockStatus::BadRequest), Err(BlockStatus::Miss), Ok(false)]);
        assert_eq!(fixture.service.reservations.load(Ordering::SeqCst), 1);
        let request = fixture.service.stored_puts.lock()[0];
        assert_eq!((request.key, request.ack, request.retention), (key(0), ack, retention));
        fixture.finish().await;
    }
}

pub(crate) async fn retain_answers_in_order<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    fixture.service.store(key(1), payload(1, 10));
    fixture.service.fault(key(2), Fault::Fails(BlockStatus::Overloaded));
    let retention = Retention { priority: Priority::MAX, duration_ms: Some(5_000) };
    let statuses = fixture.connection.retain((0..3).map(key).collect(), retention, test_deadline()).await;
    assert_eq!(statuses, Ok(vec![BlockStatus::Miss, BlockStatus::Ok, BlockStatus::Overloaded]));
    assert_eq!(fixture.service.retentions.lock()[&key(1)], retention);
    fixture.finish().await;
}

pub(crate) async fn the_peer_identifies_itself<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    let peer = fixture.connection.peer();
    assert_eq!((peer.node_id, peer.incarnation, peer.cluster_id), (NodeId(5), INCARNATION, CLUSTER));
    assert_eq!(peer.block_bytes_max, BLOCK_BYTES_MAX);
    assert!(!fixture.connection.is_closed());
    fixture.finish().await;
}

pub(crate) async fn copies_keep_their_namespace_and_rank<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    let copy = |number| PutItem {
        copy_of: Some(copy_head(NamespaceId(9))),
        ..PutItem::new(key(number), payload(number, 10_000))
    };
    let mut items = put_items([1], 10_000);
    items.extend([copy(2), copy(3)]);
    for put in put_all(&fixture.connection, items, test_deadline()).await {
        assert!(!put.result.expect("the store has space").existed);
    }
    let held = |number| {
        [NamespaceId::DEFAULT, NamespaceId(9)]
            .map(|namespace| fixture.service.holds_of(namespace, key(number)))
    };
    assert_eq!([held(1), held(2), held(3)], [[true, false], [false, true], [false, true]]);
    assert_eq!(
        *fixture.service.copies.lock(),
        [copy_head(NamespaceId(9)); 2],
        "a put of a client is no copy"
    );
    fixture.finish().await;
}
