//! Contract tests: the behaviour of every transport of the fabric, and the treatment of peers that violate the protocol
//! ([`peers`]). A transport is added with a [`TestServer`] and one line of [`contract!`].

#[path = "../support/authority.rs"]
mod authority;
#[path = "../support/mod.rs"]
mod support;

mod certificates;
mod engine;
mod faults;
mod limits;
mod peers;
mod rdma_transport;
mod shm_transport;
mod transfer;

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use certificates::WithTls;
use hearth_fabric::{Connection, ConnectionOptions, ConnectionTimeouts, Transport, serve_tcp_with_timeouts};
use hearth_proto::{TraceId, TraceParent};
use hearth_tls::Tls;
use rdma_transport::Rdma;
use shm_transport::Shm;
use support::{CLUSTER, MemoryService, TEST_TIMEOUT, in_time, test_deadline, wait_until_no_tasks};
use tokio_util::sync::CancellationToken;

/// Server timeouts that no test reaches. A test that needs a timeout to expire shortens that one.
pub(crate) const TIMEOUTS: ConnectionTimeouts = ConnectionTimeouts {
    handshake: TEST_TIMEOUT,
    stall: TEST_TIMEOUT,
    idle: TEST_TIMEOUT,
    slot_wait: TEST_TIMEOUT,
    slow_receipt: TEST_TIMEOUT,
    drain: TEST_TIMEOUT,
    linger: TEST_TIMEOUT,
};

pub(crate) const TRACE: TraceParent = TraceParent::without_span(TraceId([9; 16]));

/// A server of one transport, and how to connect to it.
pub(crate) trait TestServer: Sized + Send + Sync + 'static {
    /// Blocks that a client may have leased in addition to those in progress.
    const LEASES_MAX: usize = 0;

    fn start(service: Arc<MemoryService>, timeouts: ConnectionTimeouts) -> impl Future<Output = Self>;
    fn connect_as(&self, tls: Option<Tls>) -> impl Future<Output = Connection>;
    /// Asks the server to shut down and returns at once.
    fn shut_down(&self);
    /// Returns when the server has ended.
    fn ended(self) -> impl Future<Output = ()>;
}

/// A service, its server and one connection to it.
pub(crate) struct Fixture<T: TestServer> {
    pub(crate) service: Arc<MemoryService>,
    pub(crate) server: T,
    pub(crate) connection: Connection,
}

impl<T: TestServer> Fixture<T> {
    pub(crate) async fn start() -> Self {
        Self::start_with(MemoryService::default(), TIMEOUTS).await
    }

    pub(crate) async fn start_with(service: MemoryService, timeouts: ConnectionTimeouts) -> Self {
        let service = Arc::new(service);
        let server = T::start(Arc::clone(&service), timeouts).await;
        let connection = server.connect_as(service.tls.get().cloned()).await;
        Self { service, server, connection }
    }

    /// Opens another connection, with the certificates of the server if it has any.
    pub(crate) async fn connect(&self) -> Connection {
        self.server.connect_as(self.service.tls.get().cloned()).await
    }

    /// Ends everything and checks that nothing is left (INV-LEAK).
    pub(crate) async fn finish(self) {
        let Self { service, server, connection } = self;
        service.leased.reaches(0).await;
        drop(connection);
        server.shut_down();
        in_time(server.ended()).await;
        wait_until_no_tasks().await;
        assert_eq!(Arc::strong_count(&service), 1, "the service is still referenced");
    }
}

pub(crate) struct Tcp {
    addr: String,
    shutdown: CancellationToken,
    server: tokio::task::JoinHandle<()>,
}

impl TestServer for Tcp {
    async fn start(service: Arc<MemoryService>, timeouts: ConnectionTimeouts) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("loopback can be bound");
        let addr = listener.local_addr().expect("a bound listener has an address").to_string();
        let shutdown = CancellationToken::new();
        let server = tokio::spawn(serve_tcp_with_timeouts(listener, service, shutdown.clone(), timeouts));
        Self { addr, shutdown, server }
    }

    async fn connect_as(&self, tls: Option<Tls>) -> Connection {
        let options = ConnectionOptions { cluster: Some(CLUSTER), tls, ..ConnectionOptions::default() };
        Connection::tcp(&self.addr, options, test_deadline()).await.expect("the server is there")
    }

    fn shut_down(&self) {
        self.shutdown.cancel();
    }

    async fn ended(self) {
        self.server.await.expect("the server does not panic");
    }
}

/// Runs `call` with a timeout, and checks that it ends at its deadline: not earlier, and not after the grace period.
pub(crate) async fn ends_at_its_deadline(call: impl AsyncFnOnce(Duration)) {
    // Blocks that do not stall arrive within this time, also on a busy machine.
    let timeout = Duration::from_secs(1);
    let begun = Instant::now();
    support::within_deadline(timeout, call(timeout)).await;
    let elapsed = begun.elapsed();
    // Deadlines are sent in whole milliseconds, rounded down.
    assert!(elapsed + Duration::from_millis(2) >= timeout, "{elapsed:?} of {timeout:?}");
}

/// The test cases for one transport. `$attribute` marks those that need a special host.
macro_rules! contract {
    ($name:ident: $server:ident, $attribute:meta) => {
        contract!($name: $server, $attribute,
            transfer::{
                batches_of_every_size_round_trip,
                a_block_of_the_largest_size_round_trips,
                blocks_complete_in_lookup_order,
                many_requests_share_a_connection,
                a_caller_that_does_not_read_delays_no_other,
                contains_and_remove_answer_in_order,
                a_repeated_put_keeps_the_first_block,
                stored_blocks_of_a_put_take_no_slot,
                retain_answers_in_order,
                copies_keep_their_namespace_and_rank,
                the_peer_identifies_itself,
            },
            engine::{
                blocks_are_written_to_engine_memory,
                revoked_engine_memory_is_not_written,
                late_blocks_do_not_overwrite_newer_ones,
            },
            faults::{
                every_block_has_its_own_status,
                bytes_that_fail_verification_are_withheld,
                a_put_whose_bytes_do_not_match_is_refused,
                a_small_buffer_reports_the_block_length,
                an_earlier_incarnation_is_fenced,
                a_new_incarnation_fences_lookups_in_flight,
                a_stalled_block_ends_alone_at_its_deadline,
                a_stalled_put_ends_at_the_deadline,
                a_dropped_request_is_cancelled,
                shutdown_finishes_requests_in_flight,
                calls_on_an_ended_connection_fail_at_once,
            },
            limits::{
                only_puts_of_an_invalid_size_are_refused,
                too_many_blocks_or_requests_are_refused,
                a_put_without_a_slot_is_refused_in_time,
                a_durable_put_waits_for_a_slot_and_delays_no_get,
                a_durable_put_without_a_slot_ends_at_its_deadline,
                waits_of_refused_puts_do_not_add_up,
                a_remove_without_a_permit_is_refused_in_time,
                blocks_in_flight_are_bounded,
                urgent_gets_are_looked_up_first,
                bytes_in_flight_are_bounded,
                puts_in_flight_are_bounded,
            },
        );
    };
    ($name:ident: $server:ident, $attribute:meta, $($module:ident::{$($case:ident),* $(,)?}),* $(,)?) => {
        mod $name {
            $($(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                #[$attribute]
                async fn $case() {
                    crate::support::in_time(crate::$module::$case::<crate::$server>()).await;
                }
            )*)*
        }
    };
}

type TcpWithTls = WithTls<Tcp>;
type ShmWithTls = WithTls<Shm>;
type RdmaWithTls = WithTls<Rdma>;

contract!(tcp: Tcp, cfg(all()));
contract!(tcp_with_tls: TcpWithTls, cfg(all()));
contract!(shm: Shm, cfg(all()));
contract!(shm_with_tls: ShmWithTls, cfg(all()));
contract!(rdma_with_tls: RdmaWithTls, ignore = "needs the devices of the lab: make test SUITE=lab");
contract!(rdma: Rdma, ignore = "needs the devices of the lab: make test SUITE=lab");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_with_a_trace_have_one_summary() {
    use hearth_fabric::BlockStatus;
    use support::{Fault, get_all, get_items, key, put_all, put_items};

    let fixture = Fixture::<Tcp>::start().await;
    let traced = fixture.connection.with_trace(Some(TRACE));
    put_all(&traced, put_items(0..3, 100), test_deadline()).await;
    get_all(&fixture.connection, get_items(0..3, 100), test_deadline()).await;
    fixture.service.fault(key(2), Fault::Fails(BlockStatus::IoError));
    get_all(&traced, get_items(0..4, 100), test_deadline()).await;
    fixture.service.fault(key(0), Fault::Waits(Arc::new(tokio::sync::Semaphore::new(0))));
    let cancelled = traced.get(get_items([0], 100), Default::default(), Default::default(), test_deadline());
    fixture.service.waiting.reaches(1).await;
    drop(cancelled);
    // Its answer follows the cancellation.
    get_all(&fixture.connection, get_items([1], 100), test_deadline()).await;
    let summaries = fixture.service.summaries.lock();
    assert!(summaries.iter().all(|summary| summary.trace.parent == TRACE));
    let counts: Vec<_> = summaries
        .iter()
        .map(|s| (s.trace.block_count, s.answered_blocks, s.ok_blocks, s.bytes, s.failure))
        .collect();
    assert_eq!(
        counts,
        [(3, 3, 3, 300, None), (4, 4, 2, 200, Some(BlockStatus::IoError)), (1, 0, 0, 0, None)]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_of_the_same_host_are_read_in_place() {
    in_time(shm_transport::blocks_are_read_in_place()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_after_a_put_are_not_stored() {
    in_time(shm_transport::staging_writes_after_a_put_are_not_stored()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_memory_leases_are_bounded_and_end_with_the_client() {
    in_time(shm_transport::leases_are_bounded_and_end_with_their_client()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_unmap_the_arena_of_a_stopped_node() {
    in_time(shm_transport::the_arena_of_a_stopped_node_is_unmapped()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn one_connection_verifies_as_many_blocks_at_once_as_there_are_threads() {
    use support::{Fault, get_all, get_items, key, payload};

    let fixture = Fixture::<Shm>::start().await;
    for number in 0..16 {
        fixture.service.store(key(number), payload(number, 100));
        fixture.service.fault(key(number), Fault::SlowChecksum(8));
    }
    let got = get_all(&fixture.connection, get_items(0..16, 100), test_deadline()).await;
    assert_eq!(fixture.service.waiting.peak(), 8);
    assert!(got.iter().all(|block| block.result.is_ok()));
}
