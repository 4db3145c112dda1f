//! Client configuration: addresses, deadlines, transports and certificates.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use hearth_fabric::{RdmaDevices, TransferMemory, default_socket_dir};
use hearth_proto::limits::{CALL_DEADLINE_MS_DEFAULT, CALL_DEADLINE_MS_MAX};
use hearth_proto::{ClusterId, NamespaceId};
use hearth_text::list;
use hearth_tls::Tls;

/// Time limit of one connection attempt, within the caller's deadline. A call with the default deadline then has time left for
/// another node.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an extra TCP connection may be idle, and the pause after a failed attempt to open one. It can be short, because
/// extra connections are opened in the background and no call waits for them.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that one node has for a request without payloads, in a put with a long deadline. Such a request does not get slower
/// with the size of the put, so a silent node need not cost more.
const PUT_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Configuration of a [`Client`](crate::Client).
#[derive(Debug, Clone)]
pub struct ClientConfig {
    /// gRPC addresses (`HOST:PORT`) of one or more nodes, in any order. The client finds the node on its host. If the host
    /// has none, or the first address is a loopback address, new blocks go to the node at that address.
    pub seeds: Vec<String>,
    /// The cluster that every node must belong to. With `None`, the client uses its seeds' cluster, and switches to a new
    /// cluster with the same name once no node in the old cluster responds.
    pub cluster: Option<ClusterId>,
    /// Deadline of a call without a timeout.
    pub deadline: Duration,
    /// Directory with the Unix sockets of nodes on this host, whose blocks are read from shared memory. `None` reaches all
    /// nodes over the network.
    pub socket_dir: Option<PathBuf>,
    /// RDMA devices of this host, for nodes that have RDMA too.
    pub rdma: RdmaDevices,
    /// The memory that blocks pass through. Clients with clones of one configuration share it.
    pub memory: TransferMemory,
    /// How long an extra connection may be idle before it is closed. Tests shorten it.
    #[doc(hidden)]
    pub idle_timeout: Duration,
    /// How long a call waits for a connection to a node's block service. A new client waits a quarter of this time for slower
    /// seeds. Tests lengthen it for busy machines.
    #[doc(hidden)]
    pub connect_timeout: Duration,
    /// How long one node may take for the lookup of a put, or to confirm stored blocks. Tests lengthen it for busy machines.
    #[doc(hidden)]
    pub put_query_timeout: Duration,
    /// Certificates for mutual TLS; `None` for a cluster without TLS. A certificate with the URI
    /// `hearth://namespace/NAME` has access to the blocks of that namespace only.
    pub tls: Option<Tls>,
    /// The namespace that an operator names in its gRPC calls. Puts, gets, retentions and demotions do not use gRPC, and work
    /// only in the namespace of the certificate.
    #[doc(hidden)]
    pub named_namespace: Option<String>,
}

impl ClientConfig {
    /// Returns the default configuration with these seeds, which are the addresses at which the client first looks for
    /// nodes. Each item may be a comma-separated list.
    pub fn new(seeds: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let lists: Vec<String> = seeds.into_iter().map(Into::into).collect();
        Self {
            seeds: lists.iter().flat_map(|text| list::split(text)).map(str::to_owned).collect(),
            cluster: None,
            deadline: Duration::from_millis(CALL_DEADLINE_MS_DEFAULT),
            socket_dir: default_socket_dir(),
            rdma: RdmaDevices::from_environment(),
            memory: TransferMemory::default(),
            idle_timeout: IDLE_TIMEOUT,
            connect_timeout: CONNECT_TIMEOUT,
            put_query_timeout: PUT_QUERY_TIMEOUT,
            tls: None,
            named_namespace: None,
        }
    }

    /// The namespace whose blocks the client can access. It follows from the certificate.
    pub fn namespace(&self) -> String {
        self.tenant().unwrap_or_else(|| NamespaceId::DEFAULT_NAME.to_owned())
    }

    /// The namespace in which the client's gRPC calls work.
    #[doc(hidden)]
    pub fn namespace_of_calls(&self) -> String {
        self.named_namespace.clone().unwrap_or_else(|| self.namespace())
    }

    /// The tenant that the certificate names; `None` for every other role, and without TLS.
    pub fn tenant(&self) -> Option<String> {
        let role = self.tls.as_ref()?.role();
        let tenant = role.tenant()?;
        Some(tenant.to_owned())
    }

    /// Returns the deadline of a call that starts now. `None` stands for the configured timeout, and every timeout is
    /// limited to [`CALL_DEADLINE_MS_MAX`].
    pub(crate) fn deadline_after(&self, timeout: Option<Duration>) -> Instant {
        let timeout = timeout.unwrap_or(self.deadline);
        Instant::now() + timeout.min(Duration::from_millis(CALL_DEADLINE_MS_MAX))
    }
}
