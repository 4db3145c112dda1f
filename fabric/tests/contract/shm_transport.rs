//! Shared memory between two ends on one host, and the cases that apply only to it.

use std::sync::Arc;

use bytes::Bytes;
use hearth_fabric::{
    BlockBuf, BlockService, Connection, ConnectionOptions, ConnectionTimeouts, GetItem, PutItem, Transport,
    serve_shm,
};
use hearth_proto::limits::{CONNECTION_LEASES_MAX, STAGING_BYTES};
use hearth_proto::{Incarnation, Urgency};
use hearth_tls::Tls;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use crate::support::*;
use crate::{Fixture, TestServer};

pub(crate) struct Shm {
    folder: TempDir,
    shutdown: CancellationToken,
    server: tokio::task::JoinHandle<()>,
}

impl Shm {
    pub(crate) fn socket(&self) -> std::path::PathBuf {
        self.folder.path().join("socket")
    }
}

impl TestServer for Shm {
    const LEASES_MAX: usize = CONNECTION_LEASES_MAX;

    async fn start(service: Arc<MemoryService>, timeouts: ConnectionTimeouts) -> Self {
        let folder = TempDir::new().expect("there is a temporary folder");
        let listener = tokio::net::UnixListener::bind(folder.path().join("socket")).expect("it is empty");
        let shutdown = CancellationToken::new();
        let server = tokio::spawn(serve_shm(listener, service, shutdown.clone(), timeouts));
        Self { folder, shutdown, server }
    }

    async fn connect_as(&self, tls: Option<Tls>) -> Connection {
        let options = ConnectionOptions { cluster: Some(CLUSTER), tls, ..ConnectionOptions::default() };
        Connection::shm(&self.socket(), options, test_deadline()).await.expect("the server is there")
    }

    fn shut_down(&self) {
        self.shutdown.cancel();
    }

    async fn ended(self) {
        self.server.await.expect("the server does not panic");
    }
}

fn in_place(numbers: impl IntoIterator<Item = u32>) -> Vec<GetItem> {
    numbers.into_iter().map(|number| GetItem { key: key(number), buffer: BlockBuf::in_place() }).collect()
}

pub(crate) async fn blocks_are_read_in_place() {
    let fixture = Fixture::<Shm>::start().await;
    let len = 100_000;
    for number in 0..10 {
        fixture.service.store(key(number), payload(number, len));
    }
    let got = get_all(&fixture.connection, in_place(0..10), test_deadline()).await;
    assert_eq!(fixture.service.leased.now(), 10, "the blocks are leased as long as they are read");
    for (number, got) in (0..).zip(&got) {
        assert_eq!(got.buffer.as_slice(), payload(number, len), "{:?}", got.result);
        assert!(got.buffer.is_current());
    }
    drop(got);
    fixture.service.leased.reaches(0).await;
    fixture.finish().await;
}

pub(crate) async fn staging_writes_after_a_put_are_not_stored() {
    let fixture = Fixture::<Shm>::start().await;
    let len = 300_000;
    let mut buf = fixture.connection.memory().staging_buf(len).expect("the staging memory is free");
    buf.as_mut().copy_from_slice(&payload(1, len));
    let item = PutItem::new(key(1), Bytes::from_owner(buf));
    put_all(&fixture.connection, vec![item], test_deadline()).await[0].result.expect("there is space");
    // All staging memory is free after the answer. This overwrites the range where the block was.
    let mut all = fixture.connection.memory().staging_buf(STAGING_BYTES).expect("the node is done with it");
    all.as_mut()[..len].fill(7);
    let got = get_all(&fixture.connection, get_items([1], len), test_deadline()).await;
    assert!(got[0].buffer.as_slice() == payload(1, len), "{:?}", got[0].result);
    // Without free staging memory the bytes are sent.
    put_all(&fixture.connection, put_items([2], len), test_deadline()).await[0]
        .result
        .expect("there is space");
    let got = get_all(&fixture.connection, get_items([2], len), test_deadline()).await;
    assert!(got[0].buffer.as_slice() == payload(2, len), "{:?}", got[0].result);
    drop(all);
    fixture.finish().await;
}

pub(crate) async fn leases_are_bounded_and_end_with_their_client() {
    let fixture = Fixture::<Shm>::start().await;
    let client = fixture.connect().await;
    let most = CONNECTION_LEASES_MAX as u32;
    for number in 0..most + 5 {
        fixture.service.store(key(number), payload(number, 1_000));
    }
    let leased_blocks = get_all(&client, in_place(0..most), test_deadline()).await;
    assert_eq!(fixture.service.leased.now(), CONNECTION_LEASES_MAX);
    let sent = get_all(&client, in_place(most..most + 5), test_deadline()).await;
    for (number, got) in (most..).zip(&sent) {
        assert_eq!(got.buffer.as_slice(), payload(number, 1_000), "{:?}", got.result);
    }
    fixture.service.leased.reaches(CONNECTION_LEASES_MAX).await;
    // The client still refers to the blocks. If a closed client could keep leases, the memory would stay in use.
    assert!(leased_blocks[0].buffer.is_current());
    client.close().await;
    assert!(!leased_blocks[0].buffer.is_current(), "the node reuses the memory");
    fixture.service.leased.reaches(0).await;
    let mut stream = fixture.connection.get(in_place([1]), Incarnation(0), Urgency::Normal, test_deadline());
    assert!(stream.next().await.is_some_and(|got| got.result.is_ok()));
    drop((stream, leased_blocks, sent));
    fixture.finish().await;
}

/// Returns how often this process maps the arena of `service`.
fn mappings(service: &MemoryService) -> usize {
    let arena = rustix::fs::fstat(service.arena().expect("it has one").memfd).expect("it is open");
    let (inode, maps) = (arena.st_ino.to_string(), std::fs::read_to_string("/proc/self/maps"));
    let maps = maps.expect("a process can read its own mappings");
    maps.lines().filter(|line| line.split_whitespace().nth(4) == Some(inode.as_str())).count()
}

pub(crate) async fn the_arena_of_a_stopped_node_is_unmapped() {
    let Fixture { service, server, connection } = Fixture::<Shm>::start().await;
    assert_eq!(mappings(&service), 2, "the node's and the client's");
    server.shut_down();
    server.ended().await;
    while !connection.is_closed() || mappings(&service) > 1 {
        tokio::task::yield_now().await;
    }
}
