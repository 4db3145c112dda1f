//! TCP between two ends that show each other certificates.

use std::sync::Arc;

use hearth_fabric::{Connection, ConnectionOptions, ConnectionTimeouts, serve_tls};
use hearth_tls::NODE_DNS_NAME;
use rcgen::{CertificateParams, KeyPair, SanType};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use crate::TestServer;
use crate::support::{CLUSTER, MemoryService, test_deadline};

pub(crate) struct Tls {
    addr: String,
    /// The certificates of both ends.
    certificates: hearth_tls::Tls,
    shutdown: CancellationToken,
    server: tokio::task::JoinHandle<()>,
}

/// Creates a certificate of a node that is its own authority.
fn certificates() -> hearth_tls::Tls {
    let mut params = CertificateParams::new([NODE_DNS_NAME.to_owned()]).expect("a DNS name");
    params.subject_alt_names.push(SanType::URI("hearth://node".try_into().expect("ascii")));
    let key = KeyPair::generate().expect("a key");
    let own = params.self_signed(&key).expect("a certificate");
    let folder = TempDir::new().expect("there is a temporary folder");
    let files = [("ca.crt", own.pem()), ("tls.crt", own.pem()), ("tls.key", key.serialize_pem())];
    for (name, pem) in files {
        std::fs::write(folder.path().join(name), pem).expect("the folder is writable");
    }
    hearth_tls::Tls::read(folder.path()).expect("all files exist")
}

impl TestServer for Tls {
    type Connection = Connection;

    async fn start(service: Arc<MemoryService>, timeouts: ConnectionTimeouts) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("loopback can be bound");
        let addr = listener.local_addr().expect("a bound listener has an address").to_string();
        let (certificates, shutdown) = (certificates(), CancellationToken::new());
        let server =
            tokio::spawn(serve_tls(listener, certificates.clone(), service, shutdown.clone(), timeouts));
        Self { addr, certificates, shutdown, server }
    }

    async fn connect(&self) -> Connection {
        let options = ConnectionOptions { cluster: Some(CLUSTER), ..ConnectionOptions::default() };
        Connection::tls(&self.addr, &self.certificates, options, test_deadline())
            .await
            .expect("the server is there")
    }

    fn shut_down(&self) {
        self.shutdown.cancel();
    }

    async fn ended(self) {
        self.server.await.expect("the server does not panic");
    }
}
