//! Peers without a certificate, between the two devices of the test lab (`make test SUITE=lab`).

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::{client_address, connect_client, server};
use crate::authority::certificates;
use crate::connection::transports::rdma::split;
use crate::connection::{ReadHalf, WriteHalf};
use crate::drivers::verbs::ProtectionDomain;
use crate::rdma::{CHANNEL_BYTES, RdmaChannel, RdmaListener, rdma_message_bytes_max};
use crate::support::{CLUSTER, MemoryService, TEST_TIMEOUT, in_time, rdma_options, test_deadline};
use crate::{
    BlockService, ConnectError, Connection, ConnectionOptions, ConnectionTimeouts, serve_rdma,
    serve_tcp_with_timeouts,
};

/// Returns a service with TLS, and the options of its tenant.
fn service_and_tenant() -> (Arc<MemoryService>, ConnectionOptions) {
    let [node, tenant] = certificates(["hearth://node", "hearth://namespace/team-a"]);
    let service = Arc::new(MemoryService::default());
    service.tls.get_or_init(|| node);
    (service, ConnectionOptions { tls: Some(tenant), ..rdma_options() })
}

/// Returns timeouts with which no handshake of a test expires.
fn long_timeouts() -> ConnectionTimeouts {
    ConnectionTimeouts { handshake: 10 * TEST_TIMEOUT, ..ConnectionTimeouts::default() }
}

async fn connect_tenant(options: ConnectionOptions) -> Result<Connection, ConnectError> {
    Connection::rdma(&server().to_string(), Some(client_address().ip()), options, test_deadline()).await
}

fn start(channel: &Arc<RdmaChannel>) -> (impl ReadHalf + use<>, impl WriteHalf + use<>) {
    tokio::spawn(Arc::clone(channel).run());
    split(channel)
}

/// Passes bytes on until either stream ends.
async fn pass_on(input: &impl ReadHalf, output: &impl WriteHalf) -> io::Result<()> {
    let mut buffer = vec![0; 4096];
    loop {
        input.readable().await?;
        let len = match input.try_read(&mut buffer) {
            Ok(0) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            result => result?,
        };
        output.writable().await?;
        assert_eq!(output.try_write_vectored(&[IoSlice::new(&buffer[..len])])?, len);
    }
}

/// Takes the node's address, and relays the bytes of a tenant to the node. Returns what the tenant reports.
async fn relay(tenant: ConnectionOptions, node_input: impl ReadHalf, node_output: impl WriteHalf) -> String {
    let listener = RdmaListener::bind(server()).expect("the lab has RDMA");
    let relaying = async {
        let request = listener.next().await.expect("the tenant connects");
        let (input, output) =
            start(&request.accept(CLUSTER, ProtectionDomain::new).await.expect("a channel"));
        let _ended = tokio::join!(pass_on(&input, &node_output), pass_on(&node_input, &output));
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = relaying => unreachable!(),
        connected = connect_tenant(tenant) => connected.err().expect("the tenant notices the relay").to_string(),
    }
}

/// INV-CALLER
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn a_host_that_relays_the_handshake_is_refused() {
    let (service, tenant) = service_and_tenant();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("loopback can be bound");
    let address = listener.local_addr().expect("it is bound");
    tokio::spawn(serve_tcp_with_timeouts(
        listener,
        Arc::clone(&service),
        CancellationToken::new(),
        long_timeouts(),
    ));
    let (input, output) = TcpStream::connect(address).await.expect("the node listens").into_split();
    let error = relay(tenant.clone(), input, output).await;
    assert!(error.contains("to 10.8.0.2:7401, but the node sees another transport"), "{error}");

    let address = "10.8.0.2:7402".parse().expect("this is an address");
    let listener = RdmaListener::bind(address).expect("the lab has RDMA");
    tokio::spawn(serve_rdma(listener, service, CancellationToken::new(), long_timeouts()));
    let (input, output) = start(&connect_client(address).await.expect("the node listens"));
    let error = relay(tenant, input, output).await;
    assert!(error.contains("but the node sees one from 10.8.0.1 to 10.8.0.2:7402"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn a_silent_peer_is_cut_off() {
    let (service, _) = service_and_tenant();
    let listener = RdmaListener::bind(server()).expect("the lab has RDMA");
    let timeouts = ConnectionTimeouts { handshake: Duration::from_secs(3), ..ConnectionTimeouts::default() };
    tokio::spawn(serve_rdma(listener, service, CancellationToken::new(), timeouts));
    let (input, _output) = start(&connect_client(server()).await.expect("the node listens"));
    in_time(input.readable()).await.expect("the wait cannot fail");
    assert!(matches!(input.try_read(&mut [0]), Ok(0) | Err(_)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn silent_peers_lock_no_more_than_the_budget_and_keep_no_tenant_out() {
    let (service, tenant) = service_and_tenant();
    let arena_bytes = service.arena().expect("it has one").len as u64;
    let channel_count_max = rdma_message_bytes_max(arena_bytes) as usize / CHANNEL_BYTES;
    let listener = RdmaListener::bind(server()).expect("the lab has RDMA");
    tokio::spawn(serve_rdma(listener, service, CancellationToken::new(), long_timeouts()));
    // Each end of a connection has three descriptors.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).expect("the hard limit stays");

    let mut silent_peers = Vec::new();
    for _ in 0..=channel_count_max {
        silent_peers.push(start(&connect_client(server()).await.expect("the node evicts another peer")));
    }
    let (oldest_input, _) = &silent_peers[0];
    in_time(oldest_input.readable()).await.expect("the wait cannot fail");
    connect_tenant(tenant).await.expect("the node evicts another peer");
}
