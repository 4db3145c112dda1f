//! Limits: requests beyond them are refused with their own status, and all others continue.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hearth_fabric::{BlockStatus, ConnectionTimeouts, PutItem, Transport};
use hearth_proto::limits::{
    BLOCK_BYTES_MAX, CHAIN_BLOCKS_MAX, CONNECTION_BLOCKS_IN_FLIGHT_MAX, CONNECTION_REQUESTS_MAX,
};
use hearth_proto::{AckLevel, Incarnation, NamespaceId, Urgency};
use tokio::sync::Semaphore;

use crate::support::*;
use crate::{Fixture, TIMEOUTS, TestServer};

/// How long a put waits for a slot, and a put or a remove for one of the connection's
/// [`CONNECTION_BLOCKS_IN_FLIGHT_MAX`] permits.
const SLOT_WAIT: Duration = Duration::from_millis(100);

/// A server that refuses puts and removes after [`SLOT_WAIT`].
async fn start_with_short_wait<T: TestServer>(service: MemoryService) -> Fixture<T> {
    Fixture::start_with(service, ConnectionTimeouts { slot_wait: SLOT_WAIT, ..TIMEOUTS }).await
}

pub(crate) async fn only_puts_of_an_invalid_size_are_refused<T: TestServer>() {
    let service = MemoryService::default();
    service.info(|info| info.block_bytes_max = 10_000);
    let fixture = Fixture::<T>::start_with(service, TIMEOUTS).await;
    let mut items = put_items(0..4, 10_000);
    items[1] = PutItem::new(key(1), payload(1, 10_001));
    items[2] = PutItem::new(key(2), bytes::Bytes::new());
    let puts = put_all(&fixture.connection, items, test_deadline()).await;
    let failed: Vec<_> = puts.iter().map(|put| put.result.err()).collect();
    assert_eq!(failed, [None, Some(BlockStatus::TooLarge), Some(BlockStatus::BadRequest), None]);
    // The server verifies the length as well, because its limit may have changed since the handshake.
    fixture.service.info(|info| info.block_bytes_max = 5_000);
    let puts = put_all(&fixture.connection, put_items([5], 10_000), test_deadline()).await;
    assert_eq!(puts[0].result, Err(BlockStatus::TooLarge));
    assert!(put_all(&fixture.connection, put_items([6], 5_000), test_deadline()).await[0].result.is_ok());
    fixture.finish().await;
}

pub(crate) async fn too_many_blocks_or_requests_are_refused<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    let count = CHAIN_BLOCKS_MAX as u32 + 1;
    let completions = get_all(&fixture.connection, get_items(0..count, 1), test_deadline()).await;
    assert!(failures(&completions).iter().all(|failure| *failure == Some(BlockStatus::BadRequest)));
    let puts = put_all(&fixture.connection, put_items(0..count, 1), test_deadline()).await;
    assert!(puts.iter().all(|put| put.result == Err(BlockStatus::BadRequest)));
    let keys: Vec<_> = (0..count).map(key).collect();
    assert_eq!(fixture.connection.contains(keys, test_deadline()).await, Err(BlockStatus::BadRequest));

    let gate = Arc::new(Semaphore::new(0));
    fixture.service.store(key(1), payload(1, 10));
    fixture.service.fault(key(1), Fault::Waits(Arc::clone(&gate)));
    let get = || fixture.connection.get(get_items([1], 10), Incarnation(0), Urgency::Normal, test_deadline());
    let open: Vec<_> = (0..CONNECTION_REQUESTS_MAX).map(|_| get()).collect();
    let refused = get().next().await.expect("one block was requested");
    assert_eq!(refused.result, Err(BlockStatus::Overloaded));
    gate.add_permits(CONNECTION_REQUESTS_MAX);
    for mut stream in open {
        let got = stream.next().await.expect("one block was requested");
        assert!(got.result.is_ok(), "{:?}", got.result);
    }
    fixture.finish().await;
}

pub(crate) async fn a_put_without_a_slot_is_refused_in_time<T: TestServer>() {
    let fixture = start_with_short_wait::<T>(MemoryService::with_slots(0)).await;
    let puts = put_all(&fixture.connection, put_items([1], 3_000_000), test_deadline()).await;
    assert_eq!(puts[0].result, Err(BlockStatus::Full));
    let (other, items) = (fixture.connect().await, put_items([2], 3_000_000));
    let puts = put_all(&other, items, Instant::now() + SLOT_WAIT / 2).await;
    assert_eq!(puts[0].result, Err(BlockStatus::DeadlineExceeded));
    drop(other);
    fixture.service.slots.add_permits(10);
    let puts = put_all(&fixture.connection, put_items([3], 3_000_000), test_deadline()).await;
    assert!(puts[0].result.is_ok(), "the connection continues: {puts:?}");
    fixture.finish().await;
}

fn durable_items(numbers: std::ops::Range<u32>, len: usize) -> Vec<PutItem> {
    put_items(numbers, len).into_iter().map(|item| PutItem { ack: AckLevel::Durable, ..item }).collect()
}

pub(crate) async fn a_durable_put_waits_for_a_slot_and_delays_no_get<T: TestServer>() {
    let fixture = start_with_short_wait::<T>(MemoryService::with_slots(0)).await;
    let count = 3 * CONNECTION_BLOCKS_IN_FLIGHT_MAX as u32;
    fixture.service.store(key(count), payload(count, 500));
    let mut items = durable_items(0..count, 10_000);
    // Copies between nodes wait too.
    items[1].copy_of = Some(copy_head(NamespaceId::DEFAULT));
    let mut puts = fixture.connection.put(items, test_deadline());
    // The node refuses this put after it has found no slot for a durable block, which was sent before.
    while fixture.service.reservations.load(Ordering::SeqCst) == 0 {
        tokio::task::yield_now().await;
    }
    let refused = put_all(&fixture.connection, put_items([count + 1], 100), test_deadline()).await;
    assert_eq!(refused[0].result, Err(BlockStatus::Full));
    let got = get_all(&fixture.connection, get_items([count], 500), test_deadline()).await;
    assert_eq!(failures(&got), [None], "INV-HARMLESS: a get does not wait for the disk");
    // The disk frees one slot, and then all.
    for slot_count in [1, count - 1] {
        fixture.service.slots.add_permits(slot_count as usize);
        for _ in 0..slot_count {
            let put = puts.next().await.expect("every block completes");
            assert!(put.result.is_ok_and(|ack| !ack.existed), "{put:?}");
        }
    }
    assert!((0..count).all(|number| fixture.service.holds(key(number))));
    drop(puts);
    fixture.finish().await;
}

pub(crate) async fn a_durable_put_without_a_slot_ends_at_its_deadline<T: TestServer>() {
    let fixture = start_with_short_wait::<T>(MemoryService::with_slots(0)).await;
    let deadline = Instant::now() + 3 * SLOT_WAIT;
    for put in put_all(&fixture.connection, durable_items(0..3, 100), deadline).await {
        assert_eq!(put.result, Err(BlockStatus::DeadlineExceeded), "INV-DEADLINE");
    }
    fixture.service.slots.add_permits(100);
    for put in put_all(&fixture.connection, durable_items(3..6, 100), test_deadline()).await {
        put.result.expect("the connection continues");
    }
    fixture.finish().await;
}

pub(crate) async fn waits_of_refused_puts_do_not_add_up<T: TestServer>() {
    let fixture = start_with_short_wait::<T>(MemoryService::with_slots(0)).await;
    // If each put waited for `SLOT_WAIT`, the test would take twice as long as its deadline allows.
    let count = 1_200;
    fixture.service.store(key(count), payload(count, 500));
    let mut puts = fixture.connection.put(put_items(0..count, 100), test_deadline());
    // When the first refusal arrives, all blocks have been sent, so the get is queued behind them.
    let first = puts.next().await.expect("a block is refused");
    assert_eq!(first.result, Err(BlockStatus::Full));
    let got = get_all(&fixture.connection, get_items([count], 500), test_deadline()).await;
    assert_eq!(failures(&got), [None]);
    while let Some(put) = puts.next().await {
        assert_eq!(put.result, Err(BlockStatus::Full));
    }
    drop(puts);
    fixture.service.slots.add_permits(100);
    for put in put_all(&fixture.connection, put_items(0..100, 1_000), test_deadline()).await {
        put.result.expect("puts are accepted as soon as slots are free");
    }
    fixture.finish().await;
}

pub(crate) async fn a_remove_without_a_permit_is_refused_in_time<T: TestServer>() {
    let fixture = start_with_short_wait::<T>(MemoryService::default()).await;
    fixture.service.store(key(1_000), payload(1_000, 500));
    let gate = Arc::new(Semaphore::new(0));
    let count = CONNECTION_BLOCKS_IN_FLIGHT_MAX as u32;
    for number in 0..count {
        fixture.service.fault(key(number), Fault::Waits(Arc::clone(&gate)));
    }
    let connection = fixture.connection.clone();
    let caller =
        tokio::spawn(async move { put_all(&connection, put_items(0..count, 100), test_deadline()).await });
    fixture.service.waiting.reaches(CONNECTION_BLOCKS_IN_FLIGHT_MAX).await;
    // The gate stays closed until both are answered, so the puts hold all permits.
    let (removed, held) = tokio::join!(
        fixture.connection.remove(vec![key(1_000), key(1_001)], test_deadline()),
        fixture.connection.contains(vec![key(1_000)], test_deadline()),
    );
    assert_eq!(removed, Ok(vec![BlockStatus::Overloaded; 2]));
    assert_eq!(held.map(|tiers| tiers.len()), Ok(1));
    gate.add_permits(count as usize);
    assert!(caller.await.expect("the caller does not panic").iter().all(|put| put.result.is_ok()));
    let removed = fixture.connection.remove(vec![key(1_000), key(1_001)], test_deadline()).await;
    assert_eq!(removed, Ok(vec![BlockStatus::Ok, BlockStatus::Miss]));
    fixture.finish().await;
}

pub(crate) async fn blocks_in_flight_are_bounded<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    let gate = Arc::new(Semaphore::new(0));
    for number in 0..1_000 {
        fixture.service.store(key(number), payload(number, 100));
        fixture.service.fault(key(number), Fault::Waits(Arc::clone(&gate)));
    }
    let connection = fixture.connection.clone();
    let caller = tokio::spawn(async move {
        failures(&get_all(&connection, get_items(0..1_000, 100), test_deadline()).await)
    });
    fixture.service.waiting.reaches(CONNECTION_BLOCKS_IN_FLIGHT_MAX).await;
    gate.add_permits(1_000);
    let failed = caller.await.expect("the caller does not panic");
    assert!(failed.iter().all(Option::is_none));
    let most = CONNECTION_BLOCKS_IN_FLIGHT_MAX + T::LEASES_MAX;
    assert!((CONNECTION_BLOCKS_IN_FLIGHT_MAX..=most).contains(&fixture.service.leased.peak()));
    fixture.finish().await;
}

pub(crate) async fn urgent_gets_are_looked_up_first<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    let gate = Arc::new(Semaphore::new(0));
    for number in 0..300 {
        fixture.service.store(key(number), payload(number, 100));
        fixture.service.fault(key(number), Fault::Waits(Arc::clone(&gate)));
    }
    fixture.service.store(key(1_000), payload(1_000, 100));
    let connection = fixture.connection.clone();
    let caller = tokio::spawn(async move {
        failures(&get_all(&connection, get_items(0..300, 100), test_deadline()).await)
    });
    fixture.service.waiting.reaches(CONNECTION_BLOCKS_IN_FLIGHT_MAX).await;
    let mut urgent =
        fixture.connection.get(get_items([1_000], 100), Incarnation(0), Urgency::Urgent, test_deadline());
    // The server reads requests in order. Once it answers this one, it has read the urgent get.
    assert_eq!(
        fixture.connection.contains(vec![key(1_000)], test_deadline()).await.map(|tiers| tiers.len()),
        Ok(1)
    );
    gate.add_permits(1);
    let got = in_time(urgent.next()).await.expect("one block was requested");
    assert!(got.result.is_ok(), "{:?}", got.result);
    assert_eq!(fixture.service.urgency_of(key(1_000)), Some(Urgency::Urgent));
    assert_eq!(fixture.service.urgency_of(key(1)), Some(Urgency::Normal));
    gate.add_permits(300);
    assert!(caller.await.expect("the caller does not panic").iter().all(Option::is_none));
    fixture.finish().await;
}

pub(crate) async fn bytes_in_flight_are_bounded<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    let gate = Arc::new(Semaphore::new(0));
    for number in 0..6 {
        fixture.service.store(key(number), payload(number, 100));
        fixture.service.fault(key(number), Fault::Waits(Arc::clone(&gate)));
    }
    let connection = fixture.connection.clone();
    let items = get_items(0..6, BLOCK_BYTES_MAX);
    let caller = tokio::spawn(async move { failures(&get_all(&connection, items, test_deadline()).await) });
    // One block is always allowed, and a second one would exceed the limit.
    fixture.service.waiting.reaches(1).await;
    gate.add_permits(6);
    assert_eq!(caller.await.expect("the caller does not panic"), [None; 6]);
    assert_eq!(fixture.service.waiting.peak(), 1);
    fixture.finish().await;
}

pub(crate) async fn puts_in_flight_are_bounded<T: TestServer>() {
    let fixture = start_with_short_wait::<T>(MemoryService::default()).await;
    let gate = Arc::new(Semaphore::new(0));
    let count = CONNECTION_BLOCKS_IN_FLIGHT_MAX as u32 + 2;
    for number in 0..count {
        fixture.service.fault(key(number), Fault::Waits(Arc::clone(&gate)));
    }
    let begun = Instant::now();
    let mut puts = fixture.connection.put(put_items(0..count, 100), test_deadline());
    // While the gate is shut, only refused puts complete.
    for _ in 0..2 {
        let refused = puts.next().await.expect("a block is refused");
        assert_eq!(refused.result, Err(BlockStatus::Full));
    }
    assert!(begun.elapsed() >= SLOT_WAIT, "the first of them waited for a permit");
    fixture.service.waiting.reaches(CONNECTION_BLOCKS_IN_FLIGHT_MAX).await;
    assert!(
        fixture.connection.contains(vec![key(0)], test_deadline()).await.is_ok(),
        "the connection continues"
    );
    gate.add_permits(count as usize);
    while let Some(put) = puts.next().await {
        put.result.expect("the put had a permit");
    }
    assert_eq!(fixture.service.waiting.peak(), CONNECTION_BLOCKS_IN_FLIGHT_MAX);
    drop(puts);
    fixture.finish().await;
}
