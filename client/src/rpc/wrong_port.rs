//! Detects a seed that requires TLS or points to a node's block port, and searches for the right port.
//!
//! A node's HTTP port names the right port in its response. The block port only closes a gRPC connection.

use std::time::{Duration, Instant};

use hearth_fabric::{Connection, PeerInfo, Transport};
use hearth_proto::v1;
use hearth_proto::v1::directory_client::DirectoryClient;
use hearth_text::address::HostPort;
use hearth_tls::Tls;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::config::ClientConfig;
use crate::health::{FailureCause, NodeFailures};
use crate::nodes::{ControlPeer, connection_options};

/// The port of `hearthd` without `--listen`.
const LISTEN_PORT_DEFAULT: u16 = 7400;
/// Time limit for the examination of all seeds. The examination only improves an error, and delays that error this long.
const EXAMINATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Improves the error for a user who has configured a node's block port instead of its gRPC port, or no certificate for a
/// node with TLS.
///
/// Connects to each suspicious address in `failures` with the block protocol. If that succeeds, the failure cause becomes
/// `BlockPort`, with the right port if it can be found. Returns by `deadline`.
pub(crate) async fn examine_seeds(config: &ClientConfig, failures: &mut NodeFailures, deadline: Instant) {
    let deadline = deadline.min(Instant::now() + EXAMINATION_TIMEOUT);
    let tls = config.tls.as_ref();
    for failure in failures.iter_mut() {
        // An address that has responded once has the right port.
        if failure.node.is_some() {
            continue;
        }
        // A block port accepts a gRPC connection and then closes it.
        if !matches!(failure.cause, FailureCause::Connection(_)) {
            continue;
        }

        let options = connection_options(config);
        let Ok(connection) = Connection::tcp(&failure.address, options, deadline).await else {
            if tls.is_none()
                && let Ok(Ok(true)) =
                    tokio::time::timeout_at(deadline.into(), requires_tls(&failure.address)).await
            {
                failure.cause = FailureCause::TlsRequired;
            }
            continue;
        };

        // The handshake of the block protocol has succeeded, so this is a block port.
        let peer = connection.peer();
        let search = find_listen_port(&failure.address, &peer, tls);
        let listen_port = tokio::time::timeout_at(deadline.into(), search).await.unwrap_or(None);
        failure.cause = FailureCause::BlockPort { listen_port };
    }
}

/// Whether the server at `address` responds to plain text with a TLS alert.
///
/// *Source*: RFC 8446, section 5.1.
async fn requires_tls(address: &str) -> std::io::Result<bool> {
    const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    const ALERT_START: [u8; 2] = [21, 3];

    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(HTTP2_PREFACE).await?;
    let mut response_start = [0; 2];
    stream.read_exact(&mut response_start).await?;
    Ok(response_start == ALERT_START)
}

/// Looks for the gRPC port of the `node` whose block port is at `block_address`. Tries the two usual ports, and returns the
/// one at which that same node responds.
async fn find_listen_port(block_address: &str, node: &PeerInfo, tls: Option<&Tls>) -> Option<u16> {
    let HostPort { host, port: block_port } = block_address.parse().ok()?;
    // By default the block port follows the gRPC port, and further nodes of a host usually keep this order.
    for port in [block_port.saturating_sub(1), LISTEN_PORT_DEFAULT] {
        let candidate = ControlPeer::new(&format!("{host}:{port}"), tls)?;
        let mut service = DirectoryClient::new(candidate.channel);
        let Ok(response) = service.list_nodes(v1::ListNodesRequest::default()).await else { continue };
        let answer = response.into_inner();
        let is_same_node = answer.node_id == node.node_id.0 && answer.cluster_id[..] == node.cluster_id.0;
        if is_same_node {
            return Some(port);
        }
    }
    None
}
