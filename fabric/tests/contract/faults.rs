//! Faults, and that they affect no other block, request or connection.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hearth_fabric::{BlockStatus, ConnectionTimeouts, Transport};
use hearth_proto::limits::CONNECTION_BLOCKS_IN_FLIGHT_MAX;
use hearth_proto::{Classified, ErrorKind, Incarnation, Urgency};
use tokio::sync::Semaphore;

use crate::support::*;
use crate::{Fixture, TIMEOUTS, TestServer, ends_at_its_deadline};

pub(crate) async fn every_block_has_its_own_status<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    let statuses: Vec<_> = BlockStatus::ALL.into_iter().filter(|status| *status != BlockStatus::Ok).collect();
    for (number, status) in (0..).zip(&statuses) {
        fixture.service.fault(key(number), Fault::Fails(*status));
    }
    // A store that fails with `Ok` must not cause a contradictory frame.
    fixture.service.fault(key(100), Fault::Fails(BlockStatus::Ok));
    fixture.service.store(key(101), payload(101, 500));
    let numbers = || (0..statuses.len() as u32).chain([100, 101, 102]);
    let mut expected: Vec<_> = statuses.iter().copied().map(Some).collect();
    expected.extend([Some(BlockStatus::IoError), None, Some(BlockStatus::Miss)]);
    assert_eq!(
        failures(&get_all(&fixture.connection, get_items(numbers(), 500), test_deadline()).await),
        expected
    );
    expected.pop();
    let puts = put_all(&fixture.connection, put_items(numbers(), 500), test_deadline()).await;
    let failed: Vec<_> = puts.iter().map(|put| put.result.err()).take(expected.len()).collect();
    assert_eq!(failed, expected);
    fixture.finish().await;
}

pub(crate) async fn bytes_that_fail_verification_are_withheld<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    for number in 0..3 {
        fixture.service.store(key(number), payload(number, 70_000));
    }
    fixture.service.fault(key(0), Fault::WrongCrc);
    fixture.service.fault(key(1), Fault::ZeroGeneration);
    let corrupt = Some(BlockStatus::Corrupt);
    for _ in 0..2 {
        let completions = get_all(&fixture.connection, get_items(0..3, 70_000), test_deadline()).await;
        assert_eq!(
            failures(&completions),
            [corrupt, corrupt, None],
            "the valid block and the connection are not affected"
        );
        assert!(completions[..2].iter().all(|completion| completion.buffer.is_empty()));
        assert!(completions[..2].iter().all(|completion| completion.buffer.capacity() == 70_000));
    }
    assert!(!fixture.connection.is_closed());
    fixture.finish().await;
}

pub(crate) async fn a_put_whose_bytes_do_not_match_is_refused<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    let mut items = put_items(0..3, 50_000);
    items[1].crc32 = Some(!crc32fast::hash(&items[1].payload));
    let puts = put_all(&fixture.connection, items, test_deadline()).await;
    let failed: Vec<_> = puts.iter().map(|put| put.result.err()).collect();
    assert_eq!(failed, [None, Some(BlockStatus::Corrupt), None]);
    assert!(!fixture.service.holds(key(1)));
    // The server verifies the bytes once, when it stores them.
    assert_eq!(fixture.service.corrupt_puts.load(Ordering::SeqCst), 1);
    fixture.finish().await;
}

pub(crate) async fn a_small_buffer_reports_the_block_length<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    fixture.service.store(key(1), payload(1, 5_000));
    let mut completions = get_all(&fixture.connection, get_items([1], 4_999), test_deadline()).await;
    let completion = completions.remove(0);
    assert_eq!(completion.result, Err(BlockStatus::BufferTooSmall));
    assert_eq!(completion.result.map_err(|status| status.kind()), Err(ErrorKind::FixRequest));
    let needed = completion.block_len as usize;
    let completions = get_all(&fixture.connection, get_items([1], needed), test_deadline()).await;
    assert_eq!(completions[0].buffer.as_slice(), payload(1, 5_000));
    fixture.finish().await;
}

pub(crate) async fn an_earlier_incarnation_is_fenced<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    fixture.service.store(key(1), payload(1, 100));
    let ask = async |expected| {
        let mut stream =
            fixture.connection.get(get_items([1], 100), expected, Urgency::Normal, test_deadline());
        stream.next().await.expect("one block was requested").result.err()
    };
    let next = Incarnation(INCARNATION.0 + 1);
    assert_eq!(ask(Incarnation(0)).await, None);
    assert_eq!(ask(INCARNATION).await, None);
    assert_eq!(ask(next).await, Some(BlockStatus::Stale));
    fixture.service.info(|info| info.incarnation = next);
    assert_eq!(ask(INCARNATION).await, Some(BlockStatus::Stale), "fenced without a new connection");
    assert_eq!(ask(next).await, None);
    fixture.finish().await;
}

pub(crate) async fn a_new_incarnation_fences_lookups_in_flight<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    let gate = Arc::new(Semaphore::new(0));
    for number in 0..2 {
        fixture.service.store(key(number), payload(number, 100));
        fixture.service.fault(key(number), Fault::Waits(Arc::clone(&gate)));
    }
    let mut fenced =
        fixture.connection.get(get_items([0], 100), INCARNATION, Urgency::Normal, test_deadline());
    let mut any =
        fixture.connection.get(get_items([1], 100), Incarnation(0), Urgency::Normal, test_deadline());
    fixture.service.waiting.reaches(2).await;
    fixture.service.info(|info| info.incarnation = Incarnation(INCARNATION.0 + 1));
    gate.add_permits(2);
    let completion = fenced.next().await.expect("one block was requested");
    assert_eq!(completion.result, Err(BlockStatus::Stale));
    assert!(completion.buffer.is_empty() && completion.buffer.capacity() == 100);
    any.next().await.expect("one block was requested").result.expect("any incarnation is accepted");
    assert!(!fixture.connection.is_closed());
    drop((fenced, any));
    fixture.finish().await;
}

pub(crate) async fn a_stalled_block_ends_alone_at_its_deadline<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    for number in 0..3 {
        fixture.service.store(key(number), payload(number, 1_000));
    }
    fixture.service.fault(key(1), Fault::Waits(Arc::new(Semaphore::new(0))));
    ends_at_its_deadline(async |timeout| {
        let got = get_all(&fixture.connection, get_items(0..3, 1_000), Instant::now() + timeout).await;
        assert_eq!(failures(&got), [None, Some(BlockStatus::DeadlineExceeded), None]);
        assert_eq!(got[1].buffer.capacity(), 1_000, "memory that nothing was written to is returned");
    })
    .await;
    let late = get_all(&fixture.connection, get_items(0..2, 1_000), Instant::now()).await;
    assert_eq!(failures(&late), [Some(BlockStatus::DeadlineExceeded); 2]);
    fixture.finish().await;
}

pub(crate) async fn a_stalled_put_ends_at_the_deadline<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    fixture.service.fault(key(1), Fault::Waits(Arc::new(Semaphore::new(0))));
    ends_at_its_deadline(async |timeout| {
        let puts = put_all(&fixture.connection, put_items(0..2, 1_000), Instant::now() + timeout).await;
        puts[0].result.expect("the other block is stored");
        assert_eq!(puts[1].result, Err(BlockStatus::DeadlineExceeded));
    })
    .await;
    fixture.finish().await;
}

pub(crate) async fn a_dropped_request_is_cancelled<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    let gate = Arc::new(Semaphore::new(0));
    for number in 0..1_000 {
        fixture.service.store(key(number), payload(number, 1_000));
        fixture.service.fault(key(number), Fault::Waits(Arc::clone(&gate)));
    }
    fixture.service.store(key(2_000), payload(2_000, 1_000));
    let mut stream =
        fixture.connection.get(get_items(0..1_000, 1_000), Incarnation(0), Urgency::Normal, test_deadline());
    gate.add_permits(1);
    stream.next().await.expect("one block passes").result.expect("the block is there");
    drop(stream);
    // The cancel is sent before this request on the same connection.
    let contains = fixture.connection.contains(vec![key(2_000)], test_deadline()).await;
    assert!(contains.is_ok(), "{contains:?}");
    gate.add_permits(1_000);
    fixture.service.leased.reaches(0).await;
    for got in get_all(&fixture.connection, get_items([2_000], 1_000), test_deadline()).await {
        got.result.expect("the connection continues");
    }
    fixture.finish().await;
    // The server finished the lookups that were in progress, and started no others.
    let looked_up = 1_001 - gate.available_permits();
    assert!(looked_up <= CONNECTION_BLOCKS_IN_FLIGHT_MAX + 1, "{looked_up} blocks were looked up");
}

pub(crate) async fn shutdown_finishes_requests_in_flight<T: TestServer>() {
    let fixture = Fixture::<T>::start().await;
    let gate = Arc::new(Semaphore::new(0));
    for number in 0..300 {
        fixture.service.store(key(number), payload(number, 50_000));
        fixture.service.fault(key(number), Fault::Waits(Arc::clone(&gate)));
    }
    let mut stream =
        fixture.connection.get(get_items(0..300, 50_000), Incarnation(0), Urgency::Normal, test_deadline());
    gate.add_permits(1);
    stream.next().await.expect("one block passes").result.expect("the block is there");
    fixture.server.shut_down();
    gate.add_permits(299);
    let mut count = 1;
    while let Some(got) = stream.next().await {
        got.result.expect("requests in progress are finished");
        assert_eq!(got.buffer.as_slice(), payload(got.index, 50_000));
        count += 1;
    }
    assert_eq!(count, 300);
    drop(stream);
    let after = get_all(&fixture.connection, get_items([1], 50_000), test_deadline()).await;
    let status = after[0].result.expect_err("the server has stopped");
    assert!(matches!(status, BlockStatus::ShuttingDown | BlockStatus::Disconnected), "{status}");
    assert!(fixture.connection.is_closed());
    fixture.finish().await;
}

pub(crate) async fn calls_on_an_ended_connection_fail_at_once<T: TestServer>() {
    let timeouts = ConnectionTimeouts { drain: Duration::from_millis(100), ..TIMEOUTS };
    let fixture = Fixture::<T>::start_with(MemoryService::default(), timeouts).await;
    fixture.service.fault(key(1), Fault::Waits(Arc::new(Semaphore::new(0))));
    let hanging = fixture.connection.clone();
    let hanging =
        tokio::spawn(async move { failures(&get_all(&hanging, get_items([1], 10), test_deadline()).await) });
    fixture.service.waiting.reaches(1).await;
    // The request is still open when the drain timeout expires.
    fixture.server.shut_down();
    let failed = hanging.await.expect("the caller does not panic");
    assert!(
        matches!(failed[..], [Some(BlockStatus::ShuttingDown | BlockStatus::Disconnected)]),
        "{failed:?}"
    );
    // A call that waited for its deadline would exceed the test's own timeout.
    assert!(put_all(&fixture.connection, put_items([2], 10), test_deadline()).await[0].result.is_err());
    assert!(fixture.connection.contains(vec![key(1)], test_deadline()).await.is_err());
    assert!(fixture.connection.remove(vec![key(1)], test_deadline()).await.is_err());
    fixture.finish().await;
}
