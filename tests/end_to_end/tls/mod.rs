//! Tests of clusters in which nodes and clients authenticate with certificates.

mod certificates;
mod command_log;
mod erasure;
mod expiry;
mod issuing;
mod permissions;
mod removed_nodes;
mod routing;
mod settings;
mod usage;

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use hearth_client::{
    CallError, Client, ClientConfig, DiscoveryError, FailureCause, LookupError, Replica, StoreBreaker, Tls,
};
use hearth_fabric::{Connection, ConnectionOptions, Transport};
use hearth_harness::blocks::{chain, get_all, get_when_listed, put_all};
use hearth_harness::{CertificateAuthority, NodeOptions, NodeProcess, TIMEOUT, TestCluster};
use hearth_proto::{AckLevel, BlockKey, Priority, v1};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{self, RootCertStore};

use crate::support::wait_until;

const BLOCK: usize = 300_000;

fn start(folder: &Path, certificates: &Path, join: Option<&NodeProcess>) -> NodeProcess {
    let dir = certificates.to_str().expect("a printable path").to_owned();
    let extra = vec!["--tls-dir".into(), dir];
    let join = join.map(NodeProcess::control_address);
    NodeProcess::start(folder.to_owned(), join, NodeOptions { extra, ..NodeOptions::default() })
        .expect("it starts")
}

/// Returns the configuration of a client without shared memory, as on another host.
fn config(node: &NodeProcess, certificates: Option<&Path>) -> ClientConfig {
    let tls = certificates.map(|dir| Tls::read(dir).expect("the certificates are valid"));
    ClientConfig { tls, socket_dir: None, ..hearth_harness::client_config([node.control_address()]) }
}

async fn wait_nodes(client: &Client, count: usize) {
    wait_until("all nodes are up", async || {
        client.admin().nodes().await.is_ok_and(|answer| {
            answer.nodes.iter().filter(|node| node.state() == v1::NodeState::Up).count() == count
        })
    })
    .await;
}

/// Starts a single node, and waits until it serves.
async fn start_alone(folder: &Path, certificates: &Path) -> NodeProcess {
    let node = start(folder, certificates, None);
    wait_nodes(&Client::new(config(&node, Some(certificates))).expect("an address"), 1).await;
    node
}

/// Returns the number of lines with `text` in the log of a node.
fn count_in_log(node: &NodeProcess, text: &str) -> usize {
    let log = std::fs::read_to_string(node.log_path()).expect("the node has a log");
    log.lines().filter(|line| line.contains(text)).count()
}

async fn wait_for_log(node: &NodeProcess, text: &str) {
    let found = TestCluster::wait_until(text, TIMEOUT, async || count_in_log(node, text) > 0).await;
    assert!(found.is_ok(), "{found:?}\n{}", node.log_tail());
}

/// Replaces the certificates in `target`.
fn renew(target: &Path, source: &Path) {
    for file in ["ca.crt", "tls.crt", "tls.key"] {
        std::fs::copy(source.join(file), target.join(file)).expect("the folder is writable");
    }
}

/// Returns a client that trusts `ca.crt` of a folder and shows its `tls.crt`, if there is one. Unlike [`Tls`], it accepts any
/// certificate as its own, and leaves it to the node to end connections.
fn raw_client(folder: &Path) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(folder.join("ca.crt")).expect("a file")).expect("an authority");
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(provider()))
        .with_safe_default_protocol_versions()
        .expect("TLS 1.3")
        .with_root_certificates(roots);
    let config = match CertificateDer::from_pem_file(folder.join("tls.crt")) {
        Ok(own) => {
            let key = PrivateKeyDer::from_pem_file(folder.join("tls.key")).expect("a key");
            config.with_client_auth_cert(vec![own], key).expect("the key of the certificate")
        }
        Err(_) => config.with_no_client_auth(),
    };
    TlsConnector::from(Arc::new(config))
}

#[allow(deprecated, reason = "it is deprecated only for its lack of a post-quantum key exchange")]
fn provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

async fn connect(client: &TlsConnector, port: u16) -> TlsStream<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", port)).await.expect("the node listens");
    stream.set_nodelay(true).expect("a socket");
    let name = ServerName::try_from("hearth").expect("a name");
    client.connect(name, stream).await.expect("the node has a valid certificate")
}

async fn connect_for_blocks(
    node: &NodeProcess,
    tls: &Tls,
) -> Result<Connection, hearth_fabric::ConnectError> {
    let address = format!("127.0.0.1:{}", node.data_port);
    let options = ConnectionOptions { tls: Some(tls.clone()), ..ConnectionOptions::default() };
    Connection::tcp(&address, options, Instant::now() + TIMEOUT).await
}

async fn is_answered(blocks: &Connection) -> bool {
    blocks.contains(vec![BlockKey([0; 32])], Instant::now() + TIMEOUT).await.is_ok()
}

/// A connection to each kind of listener. gRPC has the same one as HTTP.
struct OpenConnections {
    http: BufReader<TlsStream<TcpStream>>,
    blocks: Connection,
}

impl OpenConnections {
    async fn open(node: &NodeProcess, certificates: &Path) -> Self {
        let (client, tls) = (raw_client(certificates), Tls::read(certificates).expect("valid files"));
        let mut connections = Self {
            http: BufReader::new(connect(&client, node.http_port).await),
            blocks: connect_for_blocks(node, &tls).await.expect("the certificate gives access"),
        };
        assert_eq!(connections.answered().await, [true; 2]);
        connections
    }

    /// Sends a request over each connection, so that none is idle.
    async fn answered(&mut self) -> [bool; 2] {
        let _ = self.http.write_all(b"GET /livez HTTP/1.1\r\nHost: hearth\r\n\r\n").await;
        let mut answer = String::new();
        while !answer.ends_with("alive\n") && matches!(self.http.read_line(&mut answer).await, Ok(1..)) {}
        [!answer.is_empty(), is_answered(&self.blocks).await]
    }

    async fn wait_until_closed(mut self) {
        wait_until("all connections end", async || self.answered().await == [false; 2]).await;
    }
}

async fn get(mut stream: impl AsyncRead + AsyncWrite + Unpin, path: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nHost: hearth\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("the request is sent");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.expect("the node replies");
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn only_nodes_and_clients_with_certificates_exchange_blocks() {
    let (authority, folder) =
        (CertificateAuthority::new().expect("keys"), tempfile::tempdir().expect("a folder"));
    let (node_certificate, engine_certificate) = (
        authority.issue_role("hearth", "hearth://node").expect("a certificate is issued"),
        authority.issue_role("engine-7", "hearth://namespace/default").expect("a certificate is issued"),
    );
    let first = start(&folder.path().join("a"), node_certificate.path(), None);
    let client = Client::new(config(&first, Some(engine_certificate.path()))).expect("an address");
    wait_nodes(&client, 1).await;
    let second = start(&folder.path().join("b"), node_certificate.path(), Some(&first));
    wait_nodes(&client, 2).await;

    let chain = chain(1, 50);
    put_all(&client, &chain, BLOCK, AckLevel::Durable).await.expect("every block is stored");
    let reader =
        Client::connect(config(&second, Some(engine_certificate.path()))).await.expect("the node answers");
    let got = get_when_listed(&reader, &chain, BLOCK).await.expect("all bytes are correct");
    assert_eq!(got.hits.len(), chain.len(), "{:?}", got.misses);

    let foreign_certificate = CertificateAuthority::new()
        .expect("keys")
        .issue_role("hearth", "hearth://node")
        .expect("a certificate is issued");
    let refused = Client::connect(config(&first, Some(foreign_certificate.path()))).await.err();
    assert!(matches!(refused, Some(DiscoveryError::Certificate { .. })), "{refused:?}");
    let refused = Client::connect(config(&first, None)).await.err();
    assert!(matches!(refused, Some(DiscoveryError::Unreachable(_))), "{refused:?}");
    assert!(refused.is_some_and(|error| error.to_string().contains("the node requires TLS; set --tls-dir")));
    wait_for_log(&first, "the peer does not use TLS; set --tls-dir").await;
    // A certificate without the DNS name of nodes is not valid for a node.
    let misnamed = authority.issue_role("engine-7", "hearth://node").expect("a certificate is issued");
    let impostor = start(&folder.path().join("c"), misnamed.path(), None);
    let client = Client::new(config(&impostor, Some(engine_certificate.path()))).expect("an address");
    // Before the node listens, the error has another reason.
    let mut refused = None;
    let is_refused = TestCluster::wait_until("its certificate is refused", TIMEOUT, async || {
        refused = client.admin().nodes().await.err();
        matches!(&refused, Some(DiscoveryError::Certificate { refusal, .. }) if refusal.to_string().contains("not have the DNS name"))
    });
    assert!(is_refused.await.is_ok(), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn health_is_open_to_all_and_the_router_to_members() {
    let (authority, folder) =
        (CertificateAuthority::new().expect("keys"), tempfile::tempdir().expect("a folder"));
    let node_certificate = authority.issue_role("hearth", "hearth://node").expect("a certificate is issued");
    let node = start_alone(folder.path(), node_certificate.path()).await;
    std::fs::write(folder.path().join("ca.crt"), authority.pem()).expect("the folder is writable");
    let anonymous = raw_client(folder.path());
    for (path, code) in [("/livez", "200"), ("/metrics", "200"), ("/workers", "403")] {
        let answer = get(connect(&anonymous, node.http_port).await, path).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {code}")), "{path}: {answer}");
    }
    let answer = get(connect(&raw_client(node_certificate.path()), node.http_port).await, "/workers").await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_sees_only_the_blocks_of_its_namespace() {
    let (authority, folder) =
        (CertificateAuthority::new().expect("keys"), tempfile::tempdir().expect("a folder"));
    let node_certificate = authority.issue_role("hearth", "hearth://node").expect("a certificate is issued");
    let mut first = start(&folder.path().join("a"), node_certificate.path(), None);
    let operator = Client::new(config(&first, Some(node_certificate.path()))).expect("an address");
    wait_nodes(&operator, 1).await;
    let second = start(&folder.path().join("b"), node_certificate.path(), Some(&first));
    wait_nodes(&operator, 2).await;
    let tenant = |node, name: &str| {
        let folder = authority.issue_to_tenant(name).expect("a certificate is issued");
        // Engines use this folder by default. Its sockets must not give tenants access to the blocks of others.
        let socket_dir = hearth_client::default_socket_dir();
        Client::new(ClientConfig { socket_dir, ..config(node, Some(folder.path())) }).expect("an address")
    };
    let (alice, bob) = (tenant(&first, "alice"), tenant(&first, "bob"));
    let refused = alice.admin().nodes().await.expect_err("there is no such namespace").to_string();
    assert!(refused.contains("hearth namespace put alice"), "{refused}");
    let unknown = alice.lookup(&chain(1, 1), None).await;
    assert!(matches!(unknown.error(), Some(LookupError::Refused { detail, .. }) if refused.contains(detail)));
    // Probes have a short timeout, which pauses the nodes of their client on a busy machine. So the breaker has its own.
    let breaker = StoreBreaker::new(tenant(&first, "alice"));
    breaker.report_failure();
    wait_until("the client logs why all gets are misses", async || {
        let Some(outage) = breaker.outage() else { return false };
        matches!(&outage.first().cause, FailureCause::Refused(detail) if refused.contains(detail))
    })
    .await;
    for name in ["alice", "bob"] {
        let default_priority = Priority::DEFAULT.value().into();
        let spec =
            v1::NamespaceSpec { name: name.into(), replicas: 2, default_priority, ..Default::default() };
        assert!(operator.admin().put_namespace(spec).await.expect("an operator may"), "the namespace is new");
    }
    for tenant in [&alice, &bob] {
        wait_nodes(tenant, 2).await;
    }

    let chain = chain(1, 20);
    put_all(&alice, &chain, BLOCK, AckLevel::Host).await.expect("every block is stored");
    for other in [&bob, &operator] {
        assert_eq!(other.lookup(&chain, None).await.held_prefix(), 0);
    }
    // The same keys with other payloads.
    put_all(&bob, &chain, BLOCK / 2, AckLevel::Host).await.expect("every block is stored");
    for (client, len) in [(&alice, BLOCK), (&bob, BLOCK / 2)] {
        let got = get_all(client, &chain, len, TIMEOUT).await.expect("all bytes are correct");
        assert_eq!(got.hits.len(), chain.len(), "{:?}", got.misses);
    }
    let refused =
        alice.admin().put_namespace(v1::NamespaceSpec::default()).await.expect_err("this is for operators");
    assert!(
        matches!(refused, CallError::Refused { reason: v1::RefusalReason::NotAllowed, .. }),
        "{refused:?}"
    );

    // Nodes create the copies, which must stay in the namespace of the block.
    wait_until("every block has a copy", async || {
        let is_on_both = |replicas: &Vec<Replica>| replicas.iter().any(|at| at.node != replicas[0].node);
        alice.lookup(&chain, None).await.replicas().iter().all(is_on_both)
    })
    .await;
    let alice = tenant(&second, "alice");
    first.kill().expect("the process is running");
    let got = get_all(&alice, &chain, BLOCK, TIMEOUT).await.expect("all bytes are correct");
    assert_eq!(got.hits.len(), chain.len(), "{:?}", got.misses);
}
