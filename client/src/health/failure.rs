//! Node call failures, each with the node, its address and the cause.
//!
//! A client cannot pause a node, fail over to the next one or report an outage without a [`FailureCause`], and
//! [`NodeFailures`] is never empty. An error about calls that got no response therefore always names its causes.

use std::error::Error;
use std::mem::{Discriminant, discriminant};
use std::{fmt, io};

use hearth_fabric::{ConnectError, ConnectionError, VerbsError};
use hearth_proto::frame::{FrameError, GoodbyeReason};
use hearth_proto::{ClusterId, ClusterLabel, NodeId, TraceId, WrongCluster, planted_bug, v1};
use hearth_tls::CertificateRefusal;
use tonic::{Code, Status, TimeoutExpired};

/// Number of failures that a message lists. A longer line would be hard to read, and the causes usually repeat.
const LISTED_FAILURES_MAX: usize = 4;
/// Response header with the reason of a refusal, by its protobuf name.
pub(crate) const REFUSAL_HEADER: &str = "hearth-refusal";
/// Header that a node's HTTP port sets when it responds to a gRPC call. The value is the node's `--listen` port.
const LISTEN_PORT_HEADER: &str = "hearth-listen-port";

/// The failures of all nodes that a call has tried or skipped. There is at least one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFailures {
    failures: Vec<NodeFailure>,
    trace_id: Option<TraceId>,
}

/// Why one service on one node failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFailure {
    /// The node; `None` for a seed that has never responded.
    pub node: Option<NodeLabel>,
    /// The `HOST:PORT` of the service.
    pub address: String,
    /// The service that has failed.
    pub service: NodeService,
    /// What has happened.
    pub cause: FailureCause,
}

/// A node's id and name, as `hearth nodes` shows them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeLabel {
    /// The id in its cluster.
    pub id: NodeId,
    /// The `--name` of the node.
    pub name: String,
}

/// The node services that a client calls. Each has its own port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeService {
    /// The gRPC services, at `--listen`.
    Control,
    /// The block service, at `--data-listen`.
    Blocks,
}

/// Why a call to a node has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum FailureCause {
    /// No process listens at the address, or a firewall rejects the connection.
    #[error("connection refused")]
    ConnectionRefused,
    /// The connection or its handshake was not complete by the deadline.
    #[error("no connection in time")]
    ConnectTimeout,
    /// The connection has failed for another reason.
    #[error("the connection failed: {0}")]
    Connection(String),
    /// The node did not respond by the deadline.
    #[error("no response in time")]
    Timeout,
    /// The node responds to small requests, but its blocks arrive after the gets time out.
    #[error("it responds, but its blocks arrive too late")]
    LateBlocks,
    /// The node reports that it cannot serve the call now, for example because it is starting.
    #[error("{0}")]
    Unavailable(String),
    /// The node returns another error, or an invalid response.
    #[error("{0}")]
    Failed(String),
    /// The node refuses this client. The message of the node states the fix.
    #[error("it refuses this client: {0}")]
    Refused(String),
    /// The node refuses this client's certificate, or the client refuses the node's certificate.
    #[error("TLS failed: {0}")]
    Certificate(CertificateRefusal),
    /// The node uses TLS, and this client has no certificate.
    #[error(
        "the node requires TLS; set --tls-dir or HEARTH_TLS_DIR to a directory from `hearth certs issue`"
    )]
    TlsRequired,
    /// The node does not have this client's protocol.
    #[error("it runs a different build than this client: {0}")]
    OtherBuild(String),
    /// A node of another cluster has the address.
    #[error("{0}")]
    OtherCluster(Box<WrongCluster>),
    /// The seeds belong to two clusters, and the client knew neither of them before.
    #[error("{0}")]
    TwoClusters(Box<SeedConflict>),
    /// Another node has the address.
    #[error("the address belongs to node {node} of cluster {cluster}")]
    OtherNode { node: NodeId, cluster: ClusterId },
    /// The address points to an HTTP port, on a node or another server.
    #[error("this is an HTTP port; {}", listen_advice(*listen_port))]
    HttpPort { listen_port: Option<u16> },
    /// The address has the block port of a node.
    #[error("this is the block port of a node, its --data-listen; {}", listen_advice(*listen_port))]
    BlockPort { listen_port: Option<u16> },
}

/// Two seeds of a client that belong to different clusters.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the addresses belong to different clusters: {} to cluster {}, and {} to cluster {}; keep only the addresses of one",
    one.address, one.cluster, other.address, other.cluster
)]
pub struct SeedConflict {
    /// The seed that responded first.
    pub one: SeedCluster,
    /// A seed of another cluster.
    pub other: SeedCluster,
}

/// A seed, and the cluster that responded at its address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeedCluster {
    /// The `HOST:PORT` of the seed.
    pub address: String,
    /// The cluster of the node at that address.
    pub cluster: ClusterLabel,
}

/// The kinds of causes that the log has named since a service last worked. Causes may alternate, so a comparison with
/// only the previous one would repeat the same lines.
#[derive(Debug, Default)]
pub(crate) struct LoggedCauses {
    kinds: Vec<Discriminant<FailureCause>>,
}

impl LoggedCauses {
    /// Records the kind of a cause. Returns false if it was recorded before.
    pub(crate) fn insert(&mut self, cause: &FailureCause) -> bool {
        let kind = discriminant(cause);
        if self.kinds.contains(&kind) {
            return false;
        }
        self.kinds.push(kind);
        true
    }
}

impl NodeFailures {
    /// Combines one call's failures with its trace id. Returns `None` if `failures` is empty.
    pub(crate) fn from_list(failures: Vec<NodeFailure>, trace_id: Option<TraceId>) -> Option<Self> {
        if failures.is_empty() {
            return None;
        }
        Some(Self { failures, trace_id })
    }

    /// Returns the failures in attempt order.
    pub fn iter(&self) -> impl Iterator<Item = &NodeFailure> {
        self.failures.iter()
    }

    /// Returns the failure of the first node that was tried.
    pub fn first(&self) -> &NodeFailure {
        &self.failures[0]
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut NodeFailure> {
        self.failures.iter_mut()
    }
}

impl From<NodeFailure> for NodeFailures {
    fn from(failure: NodeFailure) -> Self {
        Self { failures: vec![failure], trace_id: None }
    }
}

impl fmt::Display for NodeFailures {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        planted_bug!(CausesDropped => return formatter.write_str("any node"));
        write!(formatter, "{}", self.first())?;
        for failure in self.iter().take(LISTED_FAILURES_MAX).skip(1) {
            write!(formatter, "; {failure}")?;
        }
        if self.failures.len() > LISTED_FAILURES_MAX {
            write!(formatter, "; and {} more", self.failures.len() - LISTED_FAILURES_MAX)?;
        }
        if let Some(trace_id) = self.trace_id {
            write!(formatter, " (trace_id={trace_id})")?;
        }
        Ok(())
    }
}

impl NodeFailure {
    /// Returns what to check, for the causes that do not state a fix themselves.
    fn advice(&self) -> Option<&'static str> {
        match (self.service, &self.cause) {
            (NodeService::Control, FailureCause::ConnectionRefused) => {
                Some("check that hearthd runs there and that the address is its --listen")
            }
            (NodeService::Control, FailureCause::Connection(_) | FailureCause::Timeout)
                if self.node.is_none() =>
            {
                Some(
                    "check that the address is the --listen of a node, and that both ends use TLS or neither",
                )
            }
            (NodeService::Control, FailureCause::ConnectTimeout) => {
                Some("check that the host is up and that no firewall blocks its --listen")
            }
            (NodeService::Blocks, FailureCause::ConnectionRefused | FailureCause::ConnectTimeout) => {
                Some("check that hearthd runs there and that no firewall blocks its --data-listen")
            }
            (_, FailureCause::OtherCluster(wrong)) if !wrong.has_same_name() => Some(
                "remove the address from this client's list; to use that cluster instead, restart this client",
            ),
            _ => None,
        }
    }
}

impl fmt::Display for NodeFailure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(node) = &self.node {
            write!(formatter, "{node} at ")?;
        }
        write!(formatter, "{}: {}", self.address, self.cause)?;
        if let Some(advice) = self.advice() {
            write!(formatter, " ({advice})")?;
        }
        Ok(())
    }
}

impl From<&v1::Node> for NodeLabel {
    fn from(node: &v1::Node) -> Self {
        Self { id: NodeId(node.node_id), name: node.name.clone() }
    }
}

impl fmt::Display for NodeLabel {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "node {} {:?}", self.id.0, self.name)
    }
}

impl FailureCause {
    /// Whether nothing has responded at the address.
    pub(crate) fn is_absence(&self) -> bool {
        matches!(self, Self::ConnectionRefused | Self::ConnectTimeout | Self::Connection(_) | Self::Timeout)
    }

    /// Returns the cause for a call whose connection closed.
    pub(crate) fn closed() -> Self {
        Self::Connection("it was closed during a call".to_owned())
    }

    /// Returns the cause for a gRPC call that failed with `status`.
    pub(crate) fn from_status(status: &Status) -> Self {
        // A status has a source error only if this client's own connection has failed. A status from a node has none.
        if let Some(source) = status.source() {
            return Self::from_connection_error(source);
        }
        if let Some(wrong) = WrongCluster::from_status(status) {
            return Self::OtherCluster(Box::new(wrong));
        }

        let message = status.message().to_owned();
        if let Some(port) = status.metadata().get(LISTEN_PORT_HEADER) {
            let listen_port = port.to_str().ok().and_then(|port| port.parse().ok());
            return Self::HttpPort { listen_port };
        }
        // tonic reports a response that is not gRPC only in this text.
        if message.starts_with("grpc-status header missing") {
            return Self::HttpPort { listen_port: None };
        }

        if status.metadata().contains_key(REFUSAL_HEADER) {
            return Self::Refused(message);
        }
        match status.code() {
            Code::Unavailable => Self::Unavailable(message),
            Code::Unimplemented if message.is_empty() => {
                Self::OtherBuild("it does not have this call".to_owned())
            }
            Code::Unimplemented => Self::OtherBuild(message),
            code if message.is_empty() => Self::Failed(code.description().to_owned()),
            _ => Self::Failed(message),
        }
    }

    /// Returns the cause of a failed attempt to connect to a block service.
    pub(crate) fn from_connect_error(error: &ConnectError) -> Self {
        match error {
            ConnectError::DeadlineExceeded => Self::ConnectTimeout,
            ConnectError::Refused { reason: GoodbyeReason::WrongVersion, text } => {
                Self::OtherBuild(text.clone())
            }
            ConnectError::Refused { reason, text } => Self::Refused(format!("{reason} ({text})")),
            ConnectError::Handshake(ConnectionError::Frame(
                error @ (FrameError::Version { .. } | FrameError::BadMagic(_)),
            )) => Self::OtherBuild(error.to_string()),
            ConnectError::NoRdma(error @ VerbsError::Call { source, .. }) => {
                Self::Connection(format!("{error}: {source}"))
            }
            // The message of the device's error states the fix, and its source does not.
            ConnectError::NoRdma(error) => Self::Connection(error.to_string()),
            _ => Self::from_connection_error(error),
        }
    }

    /// Classifies a failed connection by the chain of its error sources. A refused certificate anywhere in the chain
    /// takes precedence, and otherwise the innermost error decides.
    fn from_connection_error(error: &(dyn Error + 'static)) -> Self {
        if let Some(refusal) = CertificateRefusal::find(error) {
            return Self::Certificate(refusal);
        }

        let mut innermost = error;
        while let Some(source) = innermost.source() {
            innermost = source;
        }
        if innermost.is::<TimeoutExpired>() {
            return Self::Timeout;
        }
        match innermost.downcast_ref::<io::Error>().map(io::Error::kind) {
            Some(io::ErrorKind::ConnectionRefused) => Self::ConnectionRefused,
            Some(io::ErrorKind::TimedOut) => Self::ConnectTimeout,
            _ => Self::Connection(innermost.to_string()),
        }
    }
}

/// Returns the advice for a user who has configured the wrong port of a node. `listen_port` is the right port, if it is
/// known.
fn listen_advice(listen_port: Option<u16>) -> String {
    match listen_port {
        Some(port) => format!("use port {port}, the --listen of that node"),
        None => "use the port of a node's --listen, which is 7400 by default".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn causes_that_alternate_are_logged_once_each() {
        let mut logged = LoggedCauses::default();
        assert!(logged.insert(&FailureCause::Timeout));
        assert!(logged.insert(&FailureCause::ConnectTimeout));
        assert!(!logged.insert(&FailureCause::Timeout));
        assert!(!logged.insert(&FailureCause::ConnectTimeout));
    }

    #[test]
    fn a_long_list_names_the_first_failures_and_counts_the_others() {
        let mut failures = Vec::new();
        for id in 1..=6 {
            failures.push(NodeFailure {
                node: Some(NodeLabel { id: NodeId(id), name: format!("host-{id}") }),
                address: format!("10.0.0.{id}:7401"),
                service: NodeService::Blocks,
                cause: FailureCause::Timeout,
            });
        }
        let text = NodeFailures::from_list(failures, None).expect("the list is not empty").to_string();
        assert!(
            text.starts_with("node 1 \"host-1\" at 10.0.0.1:7401: no response in time; node 2"),
            "{text}"
        );
        assert!(text.ends_with("10.0.0.4:7401: no response in time; and 2 more"), "{text}");
        assert_eq!(NodeFailures::from_list(Vec::new(), None), None);
    }
}
