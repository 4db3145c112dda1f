//! Gets that write to GPU memory and puts that read from it, for the transports that a host without RDMA has.

use std::sync::Arc;
use std::time::Duration;

use hearth_fabric::{
    BlockBuf, BlockStatus, Connection, ConnectionOptions, ConnectionTimeouts, EngineBuf, GetCompletion,
    GetItem, GpuError, GpuPath, ProcessCounters, PutItem, ScatterList, Transport, TransportKind, serve_shm,
    serve_tcp,
};
use hearth_fake_cuda::{BlockedTime, DriverFault};
use hearth_proto::{Incarnation, Urgency};
use tempfile::TempDir;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::support::*;
use crate::test_gpu::{GpuFixture, bytes_of, layers, single_piece, until};

/// A node in this process, and a connection to it.
pub(crate) struct Node {
    pub(crate) service: Arc<MemoryService>,
    pub(crate) connection: Connection,
    shutdown: CancellationToken,
    server: JoinHandle<()>,
    _folder: TempDir,
}

impl Node {
    pub(crate) async fn start(fixture: &GpuFixture, transport_kind: TransportKind) -> Self {
        Self::serve(fixture, transport_kind, MemoryService::default()).await
    }

    pub(crate) async fn serve(
        fixture: &GpuFixture,
        transport_kind: TransportKind,
        service: MemoryService,
    ) -> Self {
        let service = Arc::new(service);
        let shutdown = CancellationToken::new();
        let folder = TempDir::new().expect("there is a temporary folder");
        let (node, token) = (Arc::clone(&service), shutdown.clone());
        let options =
            ConnectionOptions { memory: fixture.transfer_memory.clone(), ..ConnectionOptions::default() };
        let (server, connection) = if transport_kind == TransportKind::Shm {
            let socket = folder.path().join("socket");
            let listener = tokio::net::UnixListener::bind(&socket).expect("the folder is empty");
            let server = tokio::spawn(serve_shm(listener, node, token, ConnectionTimeouts::default()));
            (server, Connection::shm(&socket, options, test_deadline()).await)
        } else {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("loopback can be bound");
            let address = listener.local_addr().expect("a bound listener has an address").to_string();
            let server = tokio::spawn(serve_tcp(listener, node, token));
            (server, Connection::tcp(&address, options, test_deadline()).await)
        };
        let connection = connection.expect("the server is there");
        assert_eq!(connection.transport_kind(), transport_kind);
        Self { service, connection, shutdown, server, _folder: folder }
    }

    /// Gets the blocks from number 0 on.
    pub(crate) async fn get(&self, fixture: &GpuFixture, blocks: &[ScatterList]) -> Vec<GetCompletion> {
        let bufs: Vec<_> = blocks.iter().map(|block| engine_buf(fixture, block)).collect();
        get_all(&self.connection, (0..).zip(&bufs).map(item).collect(), test_deadline()).await
    }

    pub(crate) async fn finish(self) {
        self.service.leased.reaches(0).await;
        self.connection.close().await;
        self.shutdown.cancel();
        in_time(self.server).await.expect("the server does not panic");
    }
}

pub(crate) fn engine_buf(fixture: &GpuFixture, block: &ScatterList) -> EngineBuf {
    EngineBuf::on_gpu(&fixture.gpu, block.clone()).expect("it is on this GPU")
}

pub(crate) fn item((number, buf): (u32, &EngineBuf)) -> GetItem {
    GetItem { key: key(number), buffer: BlockBuf::of_engine(buf) }
}

/// Gets blocks on a path. Returns their bytes, and those that a CPU has read or copied meanwhile.
async fn gets_land(fixture: &GpuFixture, transport_kind: TransportKind, path: GpuPath) -> (u64, u64) {
    let node = Node::start(fixture, transport_kind).await;
    let mut blocks: Vec<_> = [3_000, 65_536, 1 << 20].map(|len| single_piece(&fixture.memory(9, len))).into();
    // The last block has as many pieces as a model has layers.
    blocks.push(layers(&fixture.memory(9, 64 * (8_192 + 4_096)), &[8_192; 64], 4_096));
    for (number, block) in (0..).zip(&blocks) {
        node.service.store(key(number), payload(number, block.len()));
    }
    let before = ProcessCounters::read();
    fixture.take_blocked_time();
    let got = node.get(fixture, &blocks).await;
    let after = ProcessCounters::read();
    assert_eq!(after.registrations, before.registrations, "nothing is registered during a load");
    assert_eq!(fixture.take_blocked_time(), BlockedTime::default(), "the driver reads only pinned memory");
    for ((number, block), got) in (0..).zip(&blocks).zip(&got) {
        assert_eq!(got.result.map(|got| got.len), Ok(block.len()));
        assert_eq!(
            (got.buffer.len(), got.buffer.as_slice().len()),
            (block.len(), 0),
            "the host holds none of it"
        );
        assert!(fixture.gather(block).await == payload(number, block.len()), "block {number}");
    }
    let bytes = blocks.iter().map(|block| block.len() as u64).sum();
    assert_eq!(fixture.gpu.paths().loaded_bytes(path), bytes);
    node.finish().await;
    (bytes, after.cpu_bytes - before.cpu_bytes)
}

pub(crate) async fn cpus_copy_a_get_by_shared_memory_once(fixture: &GpuFixture) {
    let (bytes, cpu_bytes) = gets_land(fixture, TransportKind::Shm, GpuPath::Shm).await;
    assert_eq!(cpu_bytes, bytes);
}

pub(crate) async fn a_block_through_the_local_socket_does_not_count_as_tcp(fixture: &GpuFixture) {
    let len = 65_536;
    // A node does not lease its whole arena.
    let node = Node::serve(fixture, TransportKind::Shm, MemoryService::with_arena_bytes(len)).await;
    node.service.store(key(0), payload(0, len));
    let got = node.get(fixture, &[single_piece(&fixture.memory(9, len))]).await;
    assert_eq!(got[0].buffer.gpu_path(), Some(GpuPath::Shm));
    node.finish().await;
}

pub(crate) async fn a_cpu_copies_a_get_by_tcp_once(fixture: &GpuFixture) {
    let (bytes, cpu_bytes) = gets_land(fixture, TransportKind::Tcp, GpuPath::Tcp).await;
    assert_eq!(cpu_bytes, bytes);
}

pub(crate) async fn staging_memory_that_is_not_pinned_is_copied_and_reported(fixture: &GpuFixture) {
    let (bytes, cpu_bytes) = gets_land(fixture, TransportKind::Tcp, GpuPath::Tcp).await;
    assert_eq!(cpu_bytes, 2 * bytes);
    assert!(matches!(fixture.transfer_memory.check_pinned(), Err(GpuError::NoPins { .. })));
}

/// Puts blocks. Returns their bytes, and those that the CPUs of client and node have read or copied meanwhile.
async fn puts_come(fixture: &GpuFixture, transport_kind: TransportKind) -> (u64, u64) {
    let node = Node::start(fixture, transport_kind).await;
    let lens = [1, 65_536, 1 << 20];
    let blocks: Vec<_> =
        (0..).zip(lens).map(|(number, len)| single_piece(&fixture.memory(number, len))).collect();
    let (before, mut items) = (ProcessCounters::read(), Vec::new());
    for (number, snapshot) in
        (0..).zip(fixture.gpu.snapshot(fixture.staged(&blocks)).expect("the GPU is there"))
    {
        let (payload, crc32) = snapshot.into_payload().await.expect("the GPU copies");
        items.push(PutItem { crc32: Some(crc32), ..PutItem::new(key(number), payload) });
    }
    for put in put_all(&node.connection, items, test_deadline()).await {
        put.result.expect("the node stores it");
    }
    let cpu_bytes = ProcessCounters::read().cpu_bytes - before.cpu_bytes;
    let got = get_all(&node.connection, get_items(0..3, 1 << 20), test_deadline()).await;
    for ((number, len), got) in (0..).zip(lens).zip(&got) {
        assert!(got.buffer.as_slice() == payload(number, len), "block {number}: {:?}", got.result);
    }
    drop(got);
    node.finish().await;
    (lens.iter().sum::<usize>() as u64, cpu_bytes)
}

pub(crate) async fn a_put_by_shared_memory_is_copied_once(fixture: &GpuFixture) {
    let (bytes, cpu_bytes) = puts_come(fixture, TransportKind::Shm).await;
    assert_eq!(cpu_bytes, bytes);
}

pub(crate) async fn a_put_by_tcp_is_copied_once_at_each_end(fixture: &GpuFixture) {
    let (bytes, cpu_bytes) = puts_come(fixture, TransportKind::Tcp).await;
    assert_eq!(cpu_bytes, 2 * bytes);
}

pub(crate) async fn late_blocks_are_not_written_to_revoked_gpu_memory(fixture: &GpuFixture) {
    for transport_kind in [TransportKind::Shm, TransportKind::Tcp] {
        let (node, gate) = (Node::start(fixture, transport_kind).await, Arc::new(Semaphore::new(0)));
        for number in [0, 1] {
            node.service.store(key(number), payload(number, 100_000));
        }
        node.service.fault(key(1), Fault::Waits(Arc::clone(&gate)));
        let memory = fixture.memory(3, 100_000);
        let buf = engine_buf(fixture, &single_piece(&memory));
        let stream =
            node.connection.get(vec![item((1, &buf))], Incarnation(0), Urgency::Normal, test_deadline());
        node.service.waiting.reaches(1).await;
        buf.revoke();
        gate.add_permits(1);
        node.service.leased.reaches(0).await;
        // A later request is answered and placed later.
        node.get(fixture, &[single_piece(&fixture.memory(9, 100_000))]).await[0]
            .result
            .expect("the node has it");
        assert!(bytes_of(&memory) == payload(3, 100_000), "{transport_kind:?}");
        drop(stream);
        node.finish().await;
    }
}

pub(crate) async fn a_stalled_gpu_keeps_the_lease_and_delays_the_revocation(fixture: &GpuFixture) {
    let (node, len) = (Node::start(fixture, TransportKind::Shm).await, 100_000);
    node.service.store(key(1), payload(1, len));
    let memory = fixture.memory(9, len);
    let buf = engine_buf(fixture, &single_piece(&memory));
    fixture.driver().pause();
    let stream = node.connection.get(vec![item((1, &buf))], Incarnation(0), Urgency::Normal, test_deadline());
    until(|| fixture.driver().launch_count() > 0).await;
    drop(stream);
    let (begins, begun) = tokio::sync::oneshot::channel();
    let paths = Arc::clone(fixture.gpu.paths());
    let mut revoked = tokio::task::spawn_blocking(move || {
        begins.send(()).expect("the test waits for it");
        buf.revoke();
        paths.loaded_bytes(GpuPath::Shm)
    });
    begun.await.expect("the thread runs");
    let waited = tokio::time::timeout(Duration::from_millis(200), &mut revoked).await;
    let leases = node.service.leased.now();
    fixture.driver().resume();
    waited.expect_err("a kernel is in flight");
    assert_eq!(leases, 1, "the lease lasts as long as the copy");
    let counted_bytes = revoked.await.expect("it does not panic");
    assert_eq!(counted_bytes, len as u64, "nothing is counted after the revocation");
    assert!(bytes_of(&memory) == payload(1, len), "the kernel is done");
    node.finish().await;
}

pub(crate) async fn small_gpu_memory_reports_the_block_length(fixture: &GpuFixture) {
    let node = Node::start(fixture, TransportKind::Shm).await;
    node.service.store(key(0), payload(1, 10_000));
    let got = node.get(fixture, &[single_piece(&fixture.memory(9, 9_999))]).await;
    assert_eq!((failures(&got), got[0].block_len), (vec![Some(BlockStatus::BufferTooSmall)], 10_000));
    node.finish().await;
}

pub(crate) async fn bytes_that_fail_verification_complete_as_corrupt(fixture: &GpuFixture) {
    for transport_kind in [TransportKind::Shm, TransportKind::Tcp] {
        let node = Node::start(fixture, transport_kind).await;
        node.service.store(key(0), payload(1, 100_000));
        node.service.fault(key(0), Fault::WrongCrc);
        let got = node.get(fixture, &[single_piece(&fixture.memory(2, 100_000))]).await;
        assert_eq!(failures(&got), [Some(BlockStatus::Corrupt)]);
        node.finish().await;
    }
}

/// The block spans several groups of threads, and ends before its last piece does.
pub(crate) async fn a_corrupt_block_leaves_zeros_in_its_pages_and_changes_nothing_else(fixture: &GpuFixture) {
    const PIECE: usize = 50_001;
    const GAP: usize = 15;
    const LEN: usize = 4 * PIECE - 100;
    let node = Node::start(fixture, TransportKind::Shm).await;
    node.service.store(key(0), payload(1, LEN));
    node.service.fault(key(0), Fault::WrongCrc);
    let memory = fixture.memory(9, 4 * (PIECE + GAP));
    let mut expected = bytes_of(&memory);
    for offset in 0..LEN {
        expected[offset + offset / PIECE * GAP] = 0;
    }
    let got = node.get(fixture, &[layers(&memory, &[PIECE; 4], GAP)]).await;
    assert_eq!(failures(&got), [Some(BlockStatus::Corrupt)]);
    assert!(bytes_of(&memory) == expected);
    node.finish().await;
}

pub(crate) async fn a_bit_that_flips_on_the_bus_is_detected(fixture: &GpuFixture) {
    let (node, block) =
        (Node::start(fixture, TransportKind::Shm).await, [single_piece(&fixture.memory(9, 100_000))]);
    node.service.store(key(0), payload(1, 100_000));
    fixture.driver().inject(DriverFault::FlippedBit);
    assert_eq!(failures(&node.get(fixture, &block).await), [Some(BlockStatus::Corrupt)]);
    assert_eq!(failures(&node.get(fixture, &block).await), [None]);
    fixture.driver().inject(DriverFault::FlippedBit);
    let snapshot = fixture.gpu.snapshot(fixture.staged(&block)).expect("the GPU is there").remove(0);
    let (payload, crc32) = snapshot.into_payload().await.expect("the GPU copies");
    let items = vec![PutItem { crc32: Some(crc32), ..PutItem::new(key(1), payload) }];
    assert_eq!(put_all(&node.connection, items, test_deadline()).await[0].result, Err(BlockStatus::Corrupt));
    node.finish().await;
}
