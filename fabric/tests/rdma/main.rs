//! Calls while the cable, a device or the node fails. Each call ends in time, with the right bytes or with a status.
//! `tests/lab/README.md` has the table.
//!
//! All tests need the two devices of the test lab, and the cable between them: `make test SUITE=lab`.

#[path = "../support/mod.rs"]
mod support;

mod cable;
mod node;

use std::time::{Duration, Instant};

use hearth_fabric::{BlockStatus, Connection, Transport};
use support::*;

use cable::Cable;
use node::Node;

/// Lengths of blocks that a device transfers, and of blocks that are sent as bytes.
const LENS: [usize; 2] = [200_000, 3_000];
/// How much later than its deadline a call may end on emulated processors.
const SLACK: Duration = Duration::from_secs(10);

/// Puts some blocks and gets them again. Verifies that each call ends in time, and that the received bytes are right.
/// Returns the first failure.
async fn put_and_get(connection: &Connection, first: u32, timeout: Duration) -> Result<(), BlockStatus> {
    for (numbers, len) in [(first..first + 8, LENS[0]), (first + 8..first + 16, LENS[1])] {
        let begun = Instant::now();
        let puts = put_all(connection, put_items(numbers.clone(), len), begun + timeout).await;
        assert!(begun.elapsed() < timeout + SLACK, "a put took {:?}", begun.elapsed());
        for put in puts {
            put.result?;
        }
        let begun = Instant::now();
        let gets = get_all(connection, get_items(numbers.clone(), len), begun + timeout).await;
        assert!(begun.elapsed() < timeout + SLACK, "a get took {:?}", begun.elapsed());
        for (number, got) in numbers.zip(gets) {
            got.result?;
            assert!(got.buffer.as_slice() == payload(number, len), "block {number} has other bytes");
        }
    }
    Ok(())
}

/// Verifies that calls succeed in spite of a fault. A connection may end now and then, because devices give up after
/// several losses in a row.
async fn is_survived(fault: &[&str]) {
    const CONNECTIONS_MAX: usize = 20;
    let node = Node::start();
    let mut connection = node.connect().await.expect("the node is there");
    let mut connections = 1;
    let cable = Cable::with_fault(fault);
    for round in 0..4 {
        while let Err(status) = put_and_get(&connection, round * 100, TEST_TIMEOUT).await {
            assert_eq!(status, BlockStatus::Disconnected, "round {round} of {fault:?}");
            connections += 1;
            assert!(connections <= CONNECTIONS_MAX, "{fault:?} ends every connection");
            connection = node.connect().await.expect("the node is there");
        }
    }
    drop(cable);
    // The device may still give up on packets that the fault has destroyed, such as the last acknowledgements.
    if put_and_get(&connection, 900, TEST_TIMEOUT).await == Err(BlockStatus::Disconnected) {
        connection = node.connect().await.expect("the node is there");
    }
    assert_eq!(put_and_get(&connection, 1_000, TEST_TIMEOUT).await, Ok(()));
}

macro_rules! faults {
    ($($(#[doc = $doc:literal])* async fn $name:ident() $body:block)*) => {$(
        $(#[doc = $doc])*
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        #[ignore = "needs the devices of the lab: make test SUITE=lab"]
        async fn $name() {
            tokio::time::timeout(TEST_TIMEOUT * 2, async $body).await.expect("the test exceeded its timeout");
        }
    )*};
}

faults! {
    async fn lost_packets_are_sent_again() {
        is_survived(&["loss", "2%"]).await;
    }

    async fn corrupt_packets_are_sent_again() {
        is_survived(&["corrupt", "2%"]).await;
    }

    async fn late_packets_are_awaited() {
        is_survived(&["delay", "10ms"]).await;
    }

    /// No network does this to one connection for long, and some devices end the connection.
    async fn packets_out_of_order_end_at_most_the_connection() {
        let node = Node::start();
        let cable = Cable::with_fault(&["delay", "5ms", "reorder", "25%"]);
        for round in 0..4 {
            let connection = node.connect().await.expect("the node is there");
            let moved = put_and_get(&connection, round * 100, TEST_TIMEOUT).await;
            assert!(matches!(moved, Ok(()) | Err(BlockStatus::Disconnected)), "{moved:?}");
        }
        drop(cable);
        let connection = node.connect().await.expect("the node is there");
        assert_eq!(put_and_get(&connection, 1_000, TEST_TIMEOUT).await, Ok(()));
    }

    async fn a_short_cut_of_the_cable_is_survived() {
        let node = Node::start();
        let mut cut = Duration::from_millis(300);
        loop {
            let connection = node.connect().await.expect("the node is there");
            let cable = Cable::with_fault(&["loss", "100%"]);
            let moving = put_and_get(&connection, 1, TEST_TIMEOUT);
            let repair = async {
                tokio::time::sleep(cut).await;
                drop(cable);
            };
            match tokio::join!(moving, repair).0 {
                Ok(()) => return,
                Err(status) => assert_eq!(status, BlockStatus::Disconnected),
            }
            // On a busy host a device may have failed seven times before the cable is repaired.
            cut /= 2;
        }
    }

    async fn a_cut_cable_ends_the_connection_and_a_new_one_works() {
        let node = Node::start();
        let (connection, cable) = loop {
            let connection = node.connect().await.expect("the node is there");
            assert_eq!(put_and_get(&connection, 1, TEST_TIMEOUT).await, Ok(()));
            let cable = Cable::with_fault(&["loss", "100%"]);
            // Deadlines also hold before the device reports that the peer is unreachable, which takes it two seconds.
            match put_and_get(&connection, 100, Duration::from_millis(300)).await {
                Err(BlockStatus::DeadlineExceeded) => break (connection, cable),
                late => assert_eq!(late, Err(BlockStatus::Disconnected), "the machine was too slow"),
            }
        };
        while !connection.is_closed() {
            let moved = put_and_get(&connection, 200, Duration::from_secs(1)).await;
            assert!(moved.is_err());
        }
        assert_eq!(put_and_get(&connection, 300, TEST_TIMEOUT).await, Err(BlockStatus::Disconnected));
        assert!(node.connect().await.is_err(), "the node cannot be reached");
        drop(cable);
        let connection = node.connect().await.expect("the cable is repaired");
        assert_eq!(put_and_get(&connection, 400, TEST_TIMEOUT).await, Ok(()));
    }

    async fn a_killed_node_ends_its_connections_a_restarted_one_works() {
        let mut node = Node::start();
        let stale = node.connect().await.expect("the node is there");
        assert_eq!(put_and_get(&stale, 1, TEST_TIMEOUT).await, Ok(()));
        let calls = async {
            let mut first = 100;
            loop {
                if let Err(status) = put_and_get(&stale, first, TEST_TIMEOUT).await {
                    return status;
                }
                first += 100;
            }
        };
        let kill = async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            node.kill();
        };
        let (status, ()) = tokio::join!(calls, kill);
        assert_eq!(status, BlockStatus::Disconnected);
        assert!(node.connect().await.is_err(), "no process listens");
        let successor = Node::start();
        assert_eq!(put_and_get(&stale, 1, TEST_TIMEOUT).await, Err(BlockStatus::Disconnected));
        let connection = successor.connect().await.expect("the successor is there");
        assert_eq!(put_and_get(&connection, 1, TEST_TIMEOUT).await, Ok(()));
    }

    async fn a_get_ending_during_a_device_write_affects_no_other() {
        let node = Node::start();
        let connection = node.connect().await.expect("the node is there");
        let len = 3_000_000;
        for put in put_all(&connection, put_items(0..4, len), test_deadline()).await {
            put.result.expect("there is space");
        }
        // At this rate the blocks take longer than the timeout of the gets.
        let cable = Cable::with_fault(&["rate", "20mbit"]);
        for _ in 0..3 {
            let (begun, timeout) = (Instant::now(), Duration::from_millis(200));
            let gets = get_all(&connection, get_items(0..4, len), begun + timeout).await;
            assert!(begun.elapsed() < timeout + SLACK, "it took {:?}", begun.elapsed());
            for got in gets {
                assert_eq!(got.result, Err(BlockStatus::DeadlineExceeded));
                assert_eq!(got.buffer.capacity(), len, "the device writes to memory of the library");
            }
        }
        drop(cable);
        assert_eq!(put_and_get(&connection, 100, TEST_TIMEOUT).await, Ok(()), "the connection continues");
    }
}
