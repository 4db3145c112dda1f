//! A single-node cluster with TLS, a shared-memory socket, and one tenant.

use std::path::PathBuf;
use std::time::Duration;

use hearth_client::{Client, ClientConfig, RdmaDevices, Tls};
use hearth_proto::{Priority, v1};
use tempfile::TempDir;

use crate::{CertificateAuthority, NodeOptions, NodeProcess, TestCluster, client_config};

/// A node with TLS, and its cluster's certificate authority. Dropping it kills the process and deletes its files.
#[derive(Debug)]
pub struct TlsNode {
    /// The node. It is declared before the directory, so that it terminates before its files are deleted.
    pub process: NodeProcess,
    /// The authority that has signed the node's certificate.
    pub authority: CertificateAuthority,
    folder: TempDir,
}

impl TlsNode {
    /// The role of the tenant whose namespace [`Self::launch`] creates.
    pub const TENANT: &str = "hearth://namespace/team-a";
    /// The role for engines in the default namespace.
    pub const ENGINE: &str = "hearth://namespace/default";
    /// The operator role.
    pub const OPERATOR: &str = "hearth://operator";

    /// Creates a node's directory and certificate. [`Self::launch`] starts it.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn new(options: NodeOptions) -> anyhow::Result<Self> {
        let folder = tempfile::tempdir()?;
        let process = NodeProcess::new(folder.path().join("node"), None, options)?;
        let mut node = Self { process, authority: CertificateAuthority::new()?, folder };
        let certificate = node.issue("hearth://node")?;
        let flags = [
            format!("--tls-dir={}", certificate.display()),
            format!("--socket-dir={}", node.socket_dir().display()),
        ];
        node.process.options.extra.extend(flags);
        Ok(node)
    }

    /// Starts the node, waits until it is up, and creates the namespace of [`Self::TENANT`].
    ///
    /// # Errors
    /// The node is not up within `timeout`. The message contains the end of its log.
    pub async fn launch(&mut self, timeout: Duration) -> anyhow::Result<()> {
        self.process.launch()?;
        let operator = self.client(Self::OPERATOR)?;
        let is_up = async || {
            let listed = operator.admin().nodes().await;
            listed.is_ok_and(|listed| listed.nodes.iter().any(|node| node.state() == v1::NodeState::Up))
        };
        let waited = TestCluster::wait_until("the node is up", timeout, is_up).await;
        waited.map_err(|error| error.context(self.process.log_tail()))?;

        let default_priority = Priority::DEFAULT.value().into();
        let spec = v1::NamespaceSpec { name: "team-a".into(), default_priority, ..Default::default() };
        operator.admin().put_namespace(spec).await?;
        Ok(())
    }

    /// Issues a certificate with the role in `uri`, and returns a directory for `--tls-dir` that lasts as long as the node.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn issue(&self, uri: &str) -> anyhow::Result<PathBuf> {
        let issued = self.authority.issue_role("hearth", uri)?;
        let folder = tempfile::tempdir_in(self.folder.path())?.keep();
        std::fs::rename(issued.keep(), &folder)?;
        Ok(folder)
    }

    /// Returns the certificates of a caller with the role in `uri`.
    ///
    /// # Errors
    /// Their directory cannot be created.
    pub fn tls(&self, uri: &str) -> anyhow::Result<Tls> {
        Ok(Tls::read(&self.issue(uri)?)?)
    }

    /// Returns a client with the role in `uri`, which uses only TCP.
    ///
    /// # Errors
    /// Its certificate directory cannot be created.
    pub fn client(&self, uri: &str) -> anyhow::Result<Client> {
        Ok(Client::new(ClientConfig {
            tls: Some(self.tls(uri)?),
            socket_dir: None,
            rdma: RdmaDevices::Off,
            ..client_config([self.control_address()])
        })?)
    }

    /// Returns the address of the gRPC services on loopback.
    pub fn control_address(&self) -> String {
        format!("127.0.0.1:{}", self.process.control_port)
    }

    /// Returns the address of the block service on loopback.
    pub fn data_address(&self) -> String {
        format!("127.0.0.1:{}", self.process.data_port)
    }

    /// Returns the directory with the node's shared-memory socket.
    pub fn socket_dir(&self) -> PathBuf {
        self.folder.path().join("sockets")
    }
}
