//! RDMA between the two devices of the test lab.

use std::net::IpAddr;
use std::sync::Arc;

use hearth_fabric::{
    Connection, ConnectionOptions, ConnectionTimeouts, RdmaListener, TransportKind, serve_rdma,
};
use hearth_tls::Tls;
use tokio_util::sync::CancellationToken;

use crate::TestServer;
use crate::support::{MemoryService, rdma_options, test_deadline};

const SERVER: &str = "10.8.0.2:7400";
const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 8, 0, 1));

pub(crate) struct Rdma {
    shutdown: CancellationToken,
    server: tokio::task::JoinHandle<()>,
}

impl TestServer for Rdma {
    async fn start(service: Arc<MemoryService>, timeouts: ConnectionTimeouts) -> Self {
        let address = SERVER.parse().expect("this is an address");
        let listener = RdmaListener::bind(address).expect("the lab has this device");
        let shutdown = CancellationToken::new();
        let server = tokio::spawn(serve_rdma(listener, service, shutdown.clone(), timeouts));
        Self { shutdown, server }
    }

    async fn connect_as(&self, tls: Option<Tls>) -> Connection {
        let options = ConnectionOptions { tls, ..rdma_options() };
        let connection = Connection::rdma(SERVER, Some(CLIENT), options, test_deadline())
            .await
            .expect("the server is there");
        assert_eq!(connection.transport_kind(), TransportKind::Rdma);
        connection
    }

    fn shut_down(&self) {
        self.shutdown.cancel();
    }

    async fn ended(self) {
        self.server.await.expect("the server does not panic");
    }
}
