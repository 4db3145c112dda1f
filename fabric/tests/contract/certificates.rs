//! Any transport between two ends that show each other certificates, and the cases that concern certificates.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use hearth_fabric::{
    BlockBuf, Connection, ConnectionOptions, ConnectionTimeouts, GetItem, Transport, TransportKind,
};
use hearth_proto::limits::BLOCK_BYTES_MAX;
use hearth_tls::Tls;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

use crate::authority::{certificate_folders, certificates, read_tls};
use crate::shm_transport::Shm;
use crate::support::*;
use crate::{TIMEOUTS, Tcp, TestServer};

const NODE: &str = "hearth://node";
const OPERATOR: &str = "hearth://operator";
const ENGINE: &str = "hearth://namespace/default";
const TENANT: &str = "hearth://namespace/team-a";

/// The server `T`, with the certificate of a node at both ends.
pub(crate) struct WithTls<T>(T);

impl<T: TestServer> TestServer for WithTls<T> {
    const LEASES_MAX: usize = T::LEASES_MAX;

    async fn start(service: Arc<MemoryService>, timeouts: ConnectionTimeouts) -> Self {
        let [tls] = certificates([NODE]);
        service.tls.get_or_init(|| tls);
        Self(T::start(service, timeouts).await)
    }

    async fn connect_as(&self, tls: Option<Tls>) -> Connection {
        self.0.connect_as(tls).await
    }

    fn shut_down(&self) {
        self.0.shut_down();
    }

    async fn ended(self) {
        self.0.ended().await;
    }
}

/// Starts a server with TLS, and returns it with its service and the certificates of a tenant.
async fn start_for_tenant<T: TestServer>() -> (Arc<MemoryService>, T, Tls) {
    let [node, tenant] = certificates([NODE, TENANT]);
    let service = Arc::new(MemoryService::default());
    service.tls.get_or_init(|| node);
    (Arc::clone(&service), T::start(service, TIMEOUTS).await, tenant)
}

fn in_place(number: u32) -> Vec<GetItem> {
    vec![GetItem { key: key(number), buffer: BlockBuf::in_place() }]
}

/// Returns the path in `/proc` under which this process has the file of the mapping that contains `bytes` open.
/// `None` if the bytes are not in a bounce buffer.
fn file_of_mapping(bytes: &[u8]) -> Option<std::path::PathBuf> {
    let maps = std::fs::read_to_string("/proc/self/maps").expect("a process can read its own mappings");
    let contains_bytes = |line: &&str| {
        let mut bounds =
            line.split(['-', ' ']).map(|bound| usize::from_str_radix(bound, 16).expect("an address"));
        let addresses = bounds.next().expect("a start")..bounds.next().expect("an end");
        addresses.contains(&bytes.as_ptr().addr())
    };
    let mapping = maps.lines().find(contains_bytes).expect("the bytes are mapped");
    if !mapping.contains("memfd:hearth-staging") {
        return None;
    }
    let inode: u64 = mapping.split_whitespace().nth(4).expect("an inode").parse().expect("a number");

    let mut open_files = std::fs::read_dir("/proc/self/fd").expect("a process has descriptors").flatten();
    let is_memfd = |path| {
        std::fs::read_link(path).is_ok_and(|target| target.starts_with("/memfd:hearth-staging (deleted)"))
    };
    let file = open_files.find(|file| {
        is_memfd(file.path()) && std::fs::metadata(file.path()).is_ok_and(|file| file.ino() == inode)
    });
    Some(file.expect("the server has the file open").path())
}

/// INV-TENANT
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_tls_a_client_of_any_role_maps_only_the_blocks_that_it_has_read() {
    let clients = certificates([NODE, OPERATOR, ENGINE, TENANT]);
    let service = Arc::new(MemoryService::default());
    service.tls.get_or_init(|| clients[0].clone());
    let server = Shm::start(Arc::clone(&service), TIMEOUTS).await;
    let len = 100_000;
    service.store(key(1), payload(1, len));
    service.store(key(2), payload(2, len));

    for client in clients {
        let connection = server.connect_as(Some(client)).await;
        assert_eq!(connection.transport_kind(), TransportKind::Shm);
        in_time(connection.wait_for_shared_memory()).await;

        let got = get_all(&connection, in_place(2), test_deadline()).await;
        assert!(got[0].buffer.as_slice() == payload(2, len), "{:?}", got[0].result);
        let path = file_of_mapping(got[0].buffer.as_slice()).expect("the block is in a bounce buffer");
        service.leased.reaches(0).await;
        let content = std::fs::read(&path).expect("the file is readable");
        assert!(content[..len] == payload(2, len));
        assert!(content[len..] == vec![1; content.len() - len], "the rest is unused");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_transfers_more_than_its_bounce_buffer_holds() {
    let (service, server, tenant) = start_for_tenant::<Shm>().await;
    let connection = server.connect_as(Some(tenant)).await;
    let len = BLOCK_BYTES_MAX / 3 + 1;
    for put in put_all(&connection, put_items(0..2, len), test_deadline()).await {
        put.result.expect("there is space");
    }

    // The second time, blocks that the tenant keeps in place leave no space.
    let mut kept = Vec::new();
    for _ in 0..2 {
        let numbers = [0, 1, 0, 1, 0];
        let got = get_all(&connection, get_items(numbers, len), test_deadline()).await;
        for (number, got) in numbers.into_iter().zip(&got) {
            assert!(got.buffer.as_slice() == payload(number, len), "{:?}", got.result);
        }
        for number in 0..2 {
            kept.extend(get_all(&connection, in_place(number), test_deadline()).await);
        }
    }
    assert!(kept[0].buffer.as_slice() == payload(0, len) && kept[0].buffer.is_current());
    service.leased.reaches(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replayed_handshake_receives_no_memory() {
    let (_service, server, tenant) = start_for_tenant::<Shm>().await;
    let folder = tempfile::TempDir::new().expect("there is a temporary folder");
    let relay_path = folder.path().join("relay");
    let relay = UnixListener::bind(&relay_path).expect("the folder is empty");
    let options = ConnectionOptions { tls: Some(tenant), ..ConnectionOptions::default() };
    let record = async {
        let (client, _) = relay.accept().await.expect("a client connects");
        record_client(client, UnixStream::connect(server.socket()).await.expect("the server listens")).await
    };
    // The relay passes no descriptors on, so the connection ends after the handshakes.
    let connect = Connection::shm(&relay_path, options, test_deadline());
    let (_ended, recorded) = in_time(async { tokio::join!(connect, record) }).await;
    assert!(
        recorded[1..].windows(7).any(|bytes| bytes == b"HRTHshm"),
        "the client has completed the handshakes"
    );

    let mut replay = UnixStream::connect(server.socket()).await.expect("the server listens");
    replay.write_all(&recorded).await.expect("the socket has space");
    let mut received = Vec::new();
    let _reset = in_time(replay.read_to_end(&mut received)).await;
    assert!(!received.windows(4).any(|bytes| bytes == b"HRTH"), "the server has sent memory");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replayed_connection_stores_nothing() {
    let (service, server, tenant) = start_for_tenant::<Tcp>().await;
    let relay = TcpListener::bind("127.0.0.1:0").await.expect("loopback can be bound");
    let relay_address = relay.local_addr().expect("it is bound").to_string();
    let put = async {
        let options = ConnectionOptions { tls: Some(tenant), ..ConnectionOptions::default() };
        let connection =
            Connection::tcp(&relay_address, options, test_deadline()).await.expect("a handshake");
        put_all(&connection, put_items([1], 100), test_deadline()).await[0].result.expect("there is space");
        connection.close().await;
    };
    let record = async {
        let (client, _) = relay.accept().await.expect("a client connects");
        record_client(client, TcpStream::connect(&server.addr).await.expect("the server listens")).await
    };
    let ((), recorded) = in_time(async { tokio::join!(put, record) }).await;
    assert_eq!(service.reservations.load(std::sync::atomic::Ordering::Relaxed), 1);

    let mut replay = TcpStream::connect(&server.addr).await.expect("the server listens");
    replay.write_all(&recorded).await.expect("the socket has space");
    let _reset = in_time(replay.read_to_end(&mut Vec::new())).await;
    assert_eq!(service.reservations.load(std::sync::atomic::Ordering::Relaxed), 1);
}

/// Relays one connection to a server, and returns all bytes of its client.
async fn record_client<S: AsyncRead + AsyncWrite>(client: S, server: S) -> Vec<u8> {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_server, mut to_server) = tokio::io::split(server);
    let record = async {
        let mut recorded = Vec::new();
        while let Ok(len @ 1..) = from_client.read_buf(&mut recorded).await {
            let _has_ended = to_server.write_all(&recorded[recorded.len() - len..]).await;
        }
        recorded
    };
    let answer = async {
        let _ended = tokio::io::copy(&mut from_server, &mut to_client).await;
        to_client.shutdown().await
    };
    let (recorded, _ended) = tokio::join!(record, answer);
    recorded
}

/// INV-CALLER
#[tokio::test]
async fn an_idle_client_leaves_a_node_whose_authority_it_no_longer_trusts() {
    let [node, client] = certificate_folders([NODE, TENANT]);
    let service = Arc::new(MemoryService::default());
    service.tls.get_or_init(|| read_tls(&node));
    let server = Tcp::start(service, ConnectionTimeouts::default()).await;
    let connection = server.connect_as(Some(read_tls(&client))).await;

    let [replacement] = certificate_folders([TENANT]);
    for name in ["ca.crt", "tls.crt", "tls.key"] {
        std::fs::copy(replacement.path().join(name), client.path().join(name))
            .expect("the folder is writable");
    }

    let closed = async {
        while !connection.is_closed() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(25), closed).await.expect("the client ends the connection");
}
