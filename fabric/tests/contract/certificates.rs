//! Any transport between two ends that show each other certificates, and the cases that concern certificates.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use hearth_fabric::{
    BlockBuf, Connection, ConnectionOptions, ConnectionTimeouts, GetItem, Transport, TransportKind,
};
use hearth_proto::limits::BLOCK_BYTES_MAX;
use hearth_tls::{NODE_DNS_NAME, Tls};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::shm_transport::Shm;
use crate::support::*;
use crate::{TIMEOUTS, Tcp, TestServer};

const NODE: &str = "hearth://node";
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

/// Creates an authority, and a certificate of it for each role.
fn certificates<const N: usize>(uris: [&str; N]) -> [Tls; N] {
    certificate_folders(uris).map(|folder| read_tls(&folder))
}

fn read_tls(folder: &TempDir) -> Tls {
    Tls::read(folder.path()).expect("all files exist")
}

/// Creates an authority, and a folder with a certificate of it for each role.
fn certificate_folders<const N: usize>(uris: [&str; N]) -> [TempDir; N] {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority =
        CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("an authority");

    uris.map(|uri| {
        let mut params = CertificateParams::new([NODE_DNS_NAME.to_owned()]).expect("a DNS name");
        params.subject_alt_names.push(SanType::URI(uri.try_into().expect("ascii")));
        let key = KeyPair::generate().expect("a key");
        let own = params.signed_by(&key, &authority).expect("a certificate");
        let folder = TempDir::new().expect("there is a temporary folder");
        for (name, pem) in
            [("ca.crt", authority.pem()), ("tls.crt", own.pem()), ("tls.key", key.serialize_pem())]
        {
            std::fs::write(folder.path().join(name), pem).expect("the folder is writable");
        }
        folder
    })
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
fn file_of_mapping(bytes: &[u8]) -> std::path::PathBuf {
    let maps = std::fs::read_to_string("/proc/self/maps").expect("a process can read its own mappings");
    let contains_bytes = |line: &&str| {
        let mut bounds =
            line.split(['-', ' ']).map(|bound| usize::from_str_radix(bound, 16).expect("an address"));
        let addresses = bounds.next().expect("a start")..bounds.next().expect("an end");
        addresses.contains(&bytes.as_ptr().addr())
    };
    let mapping = maps.lines().find(contains_bytes).expect("the bytes are mapped");
    assert!(mapping.contains("memfd:hearth-staging"), "the block is not in a bounce buffer: {mapping}");
    let inode: u64 = mapping.split_whitespace().nth(4).expect("an inode").parse().expect("a number");

    let mut open_files = std::fs::read_dir("/proc/self/fd").expect("a process has descriptors").flatten();
    let is_memfd = |path| {
        std::fs::read_link(path).is_ok_and(|target| target.starts_with("/memfd:hearth-staging (deleted)"))
    };
    let file = open_files.find(|file| {
        is_memfd(file.path()) && std::fs::metadata(file.path()).is_ok_and(|file| file.ino() == inode)
    });
    file.expect("the server has the file open").path()
}

/// INV-TENANT, INV-LEAK
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_maps_only_the_blocks_that_it_has_read_and_keeps_no_memory_of_the_node() {
    let (service, server, tenant) = start_for_tenant::<Shm>().await;
    let len = 100_000;
    service.store(key(1), payload(1, len));
    service.store(key(2), payload(2, len));
    let connection = server.connect_as(Some(tenant)).await;
    assert_eq!(connection.transport_kind(), TransportKind::Shm);

    let got = get_all(&connection, in_place(2), test_deadline()).await;
    assert!(got[0].buffer.as_slice() == payload(2, len), "{:?}", got[0].result);
    service.leased.reaches(0).await;
    let path = file_of_mapping(got[0].buffer.as_slice());
    let mut expected = payload(2, len).to_vec();
    expected.resize(BLOCK_BYTES_MAX, 0);
    assert!(std::fs::read(&path).expect("the file is readable") == expected);

    // A hostile tenant keeps the descriptor.
    let kept = std::fs::File::open(path).expect("the file is readable");
    connection.close().await;
    server.shut_down();
    in_time(server.ended()).await;
    assert_eq!(kept.metadata().expect("it is open").blocks(), 0);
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
    let ((), recorded) = in_time(async { tokio::join!(put, record_client(&relay, &server.addr)) }).await;
    assert_eq!(service.reservations.load(std::sync::atomic::Ordering::Relaxed), 1);

    let mut replay = TcpStream::connect(&server.addr).await.expect("the server listens");
    replay.write_all(&recorded).await.expect("the socket has space");
    let _reset = in_time(replay.read_to_end(&mut Vec::new())).await;
    assert_eq!(service.reservations.load(std::sync::atomic::Ordering::Relaxed), 1);
}

/// Relays one connection to the server at `address`, and returns all bytes of its client.
async fn record_client(relay: &TcpListener, address: &str) -> Vec<u8> {
    let (mut client, _) = relay.accept().await.expect("a client connects");
    let mut server = TcpStream::connect(address).await.expect("the server listens");
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let record = async {
        let mut recorded = Vec::new();
        while let Ok(len @ 1..) = from_client.read_buf(&mut recorded).await {
            let _has_ended = to_server.write_all(&recorded[recorded.len() - len..]).await;
        }
        recorded
    };
    let (recorded, _ended) = tokio::join!(record, tokio::io::copy(&mut from_server, &mut to_client));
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
