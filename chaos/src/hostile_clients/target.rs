//! The process that is attacked, its health probe and its normal traffic.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hearth_client::{Client, ClientConfig, Tls, TransportKind};
use hearth_harness::blocks::{chain, get_all, put_all};
use hearth_harness::{
    CertificateAuthority, NodeOptions, NodeProcess, POLL_INTERVAL, TIMEOUT, free_port, program_path,
};
use hearth_proto::AckLevel;
use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{self, RootCertStore};
use tokio_util::task::AbortOnDropHandle;

use super::connection::ListenerAddress;

/// Blocks of one operation of the normal traffic, and their size.
const CHAIN_BLOCKS: usize = 4;
const BLOCK_BYTES: usize = 64 << 10;
/// A gateway call that reads, parses and tokenizes a request, and needs no engine response.
pub(super) const COUNT_PATH: &str = "/v1/messages/count_tokens";
/// Timeout of one attempt of [`eventually`], so that an attempt that hangs leaves time for others.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(TIMEOUT.as_millis() as u64 / 4);
/// The start of a successful HTTP response.
const STATUS_OK: &[u8] = b"HTTP/1.1 200";

/// A listener of a node, or that of the gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum TargetPort {
    Http,
    Grpc,
    Blocks,
    Unix,
    Gateway,
}

/// Whether the listeners of a node require TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Encryption {
    Off,
    Tls,
}

/// What determines a [`Target`]. Attacks of one kind can share a process, and the measurement without an attack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct TargetKind {
    pub(super) port: TargetPort,
    pub(super) encryption: Encryption,
}

/// The request with which an orchestrator checks that a process is ready.
#[derive(Clone)]
pub(super) struct ReadinessProbe {
    address: ListenerAddress,
    path: &'static str,
}

impl ReadinessProbe {
    /// Sends the request on a new connection, and returns whether the status is 200.
    pub(super) async fn is_answered(&self) -> bool {
        is_answered(&self.address, &get_request(self.path)).await
    }
}

/// A node with all listeners.
pub(super) struct TargetNode {
    pub(super) process: NodeProcess,
    probe_port: u16,
    /// The authority and the certificate of the node, if it uses TLS.
    certificates: Option<(CertificateAuthority, TempDir)>,
    folder: TempDir,
}

impl TargetNode {
    /// Starts a node with a socket for shared memory, a port for probes and, if `encryption` asks for it, a certificate of
    /// a new authority. Waits until the node is ready.
    pub(super) async fn start(encryption: Encryption) -> anyhow::Result<Self> {
        let folder = tempfile::tempdir()?;
        let probe_port = free_port();
        let mut extra = vec![
            format!("--socket-dir={}", folder.path().display()),
            format!("--probe-listen=127.0.0.1:{probe_port}"),
        ];
        let mut certificates = None;
        if encryption == Encryption::Tls {
            let authority = CertificateAuthority::new()?;
            let node_certificate = authority.issue_role("hearth", "hearth://node")?;
            extra.push(format!("--tls-dir={}", node_certificate.path().display()));
            certificates = Some((authority, node_certificate));
        }

        let options = NodeOptions { nvme_capacity: "512MiB".into(), extra, ..NodeOptions::production() };
        let process = NodeProcess::start(folder.path().to_owned(), None, options)?;
        let node = Self { process, probe_port, certificates, folder };
        node.wait_ready().await?;
        Ok(node)
    }

    /// Waits until `/readyz` on the node's HTTP port returns 200. Fails with the end of the node's log after [`TIMEOUT`].
    pub(super) async fn wait_ready(&self) -> anyhow::Result<()> {
        let address = self.address(TargetPort::Http, self.certificate("reader")?);
        let probe = ReadinessProbe { address, path: "/readyz" };
        let is_ready = eventually(async || Ok(probe.is_answered().await)).await?;
        ensure!(is_ready, "the node does not start: {}", self.process.log_tail());
        Ok(())
    }

    /// Issues a certificate for `hearth://ROLE`, if the node uses TLS.
    pub(super) fn certificate(&self, role: &str) -> anyhow::Result<Option<Tls>> {
        let Some((authority, _)) = &self.certificates else { return Ok(None) };
        let folder = authority.issue_role("client", &format!("hearth://{role}"))?;
        let tls = Tls::read(folder.path())?;
        Ok(Some(tls))
    }

    /// Returns the settings of a TLS client that trusts the node, but has no certificate.
    pub(super) fn anonymous_connector(&self) -> anyhow::Result<TlsConnector> {
        let (authority, _) = self.certificates.as_ref().context("the node does not use TLS")?;
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(authority.pem().as_bytes())?)?;
        #[allow(deprecated, reason = "it is deprecated only for its lack of a post-quantum key exchange")]
        let provider = rustls::crypto::ring::default_provider();
        let config = rustls::ClientConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Arc::new(config).into())
    }

    /// Returns the settings of a client that uses TCP and no shared memory. If the node uses TLS, the client has a new
    /// certificate for `role`.
    pub(super) fn client_config(&self, role: &str) -> anyhow::Result<ClientConfig> {
        let defaults = ClientConfig::new([self.process.control_address()]);
        Ok(ClientConfig {
            tls: self.certificate(role)?,
            socket_dir: None,
            connect_timeout: TIMEOUT,
            ..defaults
        })
    }

    /// Returns the address of a listener. A connection to a TCP port uses the certificate `tls`.
    pub(super) fn address(&self, port: TargetPort, tls: Option<Tls>) -> ListenerAddress {
        let NodeProcess { http_port, control_port, data_port, .. } = self.process;
        match port {
            TargetPort::Http | TargetPort::Gateway => ListenerAddress::Tcp(http_port, tls),
            TargetPort::Grpc => ListenerAddress::Tcp(control_port, tls),
            TargetPort::Blocks => ListenerAddress::Tcp(data_port, tls),
            TargetPort::Unix => {
                ListenerAddress::Unix(self.folder.path().join(format!("127.0.0.1:{data_port}.sock")))
            }
        }
    }
}

/// A gateway with the tenants `modest` and `greedy`, whose keys are their names. Its engine only lists a model.
struct TargetGateway {
    process: Child,
    port: u16,
    _engine: AbortOnDropHandle<()>,
    _folder: TempDir,
}

impl TargetGateway {
    /// Starts a gateway process and a fake engine that responds to every request with a list of one model. Does not wait
    /// until the gateway is ready.
    async fn start() -> anyhow::Result<Self> {
        let folder = tempfile::tempdir()?;
        let port = free_port();
        write_gateway_files(folder.path())?;

        let engine_listener = TcpListener::bind("127.0.0.1:0").await?;
        let process = Command::new(program_path("hearth-gateway")?)
            .arg(format!("--engine=one=http://{}", engine_listener.local_addr()?))
            .arg(format!("--listen=127.0.0.1:{port}"))
            .arg(format!("--config={}/gateway.toml", folder.path().display()))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;

        let models = json!({ "data": [{ "id": "m", "root": folder.path(), "max_model_len": 1 << 20 }] });
        let response = format!("HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{models}");
        let engine = tokio::spawn(answer_all_requests(engine_listener, response));
        Ok(Self { process, port, _engine: AbortOnDropHandle::new(engine), _folder: folder })
    }
}

/// Writes the files of a model with one token, the configuration of the gateway, and the keys of its tenants.
fn write_gateway_files(folder: &Path) -> std::io::Result<()> {
    let tokenizer = json!({
        "version": "1.0", "added_tokens": [], "pre_tokenizer": { "type": "Whitespace" },
        "model": { "type": "WordLevel", "vocab": { "a": 0 }, "unk_token": "a" },
    });
    let tokenizer_config = json!({ "chat_template": "{{ messages[0].content }}" });
    std::fs::write(folder.join("tokenizer.json"), tokenizer.to_string())?;
    std::fs::write(folder.join("tokenizer_config.json"), tokenizer_config.to_string())?;

    let mut config = String::new();
    for tenant in ["modest", "greedy"] {
        let key_file = folder.join(tenant);
        std::fs::write(&key_file, tenant)?;
        config += &format!("tenants.{tenant}.keys = \"{}\"\n", key_file.display());
    }
    std::fs::write(folder.join("gateway.toml"), config)
}

/// Acts as an engine that gives the same HTTP response to every request.
async fn answer_all_requests(listener: TcpListener, response: String) {
    while let Ok((mut stream, _peer)) = listener.accept().await {
        // Errors are ignored, because the gateway repeats a request that fails.
        let _request = stream.read(&mut [0; 4_096]).await;
        let _sent = stream.write_all(response.as_bytes()).await;
    }
}

/// A new process, and a client that uses one of its ports as intended.
pub(super) struct Target {
    pub(super) kind: TargetKind,
    /// The address of the port, with the certificate of an operator.
    pub(super) address: ListenerAddress,
    /// The certificate of an attacker.
    pub(super) attacker_tls: Option<Tls>,
    pub(super) process_id: u32,
    pub(super) probe: ReadinessProbe,
    /// `None` for a gateway.
    client: Option<Client>,
    operations: u64,
    /// The node or the gateway. Dropping it ends the process.
    _process: Box<dyn Send>,
}

impl Target {
    /// Starts a process, and waits until it serves the normal traffic.
    pub(super) async fn start(kind: TargetKind) -> anyhow::Result<Self> {
        let port = kind.port;
        let mut target = if port == TargetPort::Gateway {
            Self::start_gateway(kind).await?
        } else {
            Self::start_node(kind).await?
        };
        ensure!(target.is_serving().await?, "normal traffic on the port {port:?} fails without an attack");
        Ok(target)
    }

    /// Starts a gateway as the target, without waiting until it serves.
    async fn start_gateway(kind: TargetKind) -> anyhow::Result<Self> {
        let gateway = TargetGateway::start().await?;
        let address = ListenerAddress::Tcp(gateway.port, None);
        Ok(Self {
            kind,
            address: address.clone(),
            attacker_tls: None,
            process_id: gateway.process.id().context("the process has ended")?,
            probe: ReadinessProbe { address, path: "/ready" },
            client: None,
            operations: 0,
            _process: Box::new(gateway),
        })
    }

    /// Starts a node as the target, with an operator's client for the normal traffic. That client uses shared memory only
    /// if the attacked port is the Unix socket.
    async fn start_node(kind: TargetKind) -> anyhow::Result<Self> {
        let node = TargetNode::start(kind.encryption).await?;
        let mut config = node.client_config("operator")?;
        if kind.port == TargetPort::Unix {
            config.socket_dir = Some(node.folder.path().to_owned());
        }

        Ok(Self {
            kind,
            address: node.address(kind.port, config.tls.clone()),
            attacker_tls: node.certificate("router")?,
            process_id: node.process.process_id().context("the process has ended")?,
            probe: ReadinessProbe { address: ListenerAddress::Tcp(node.probe_port, None), path: "/readyz" },
            client: Some(Client::new(config)?),
            operations: 0,
            _process: Box::new(node),
        })
    }

    /// Repeats a health probe and a normal operation until both succeed. Returns false if they do not within [`TIMEOUT`].
    pub(super) async fn is_serving(&mut self) -> anyhow::Result<bool> {
        eventually(async || self.probe_and_operate().await).await
    }

    /// Sends a health probe and then performs a normal operation. Returns whether both have succeeded.
    async fn probe_and_operate(&mut self) -> anyhow::Result<bool> {
        if !self.probe.is_answered().await {
            return Ok(false);
        }
        self.operate().await
    }

    /// Performs one normal operation on the port. Returns whether all of it succeeded: a miss is a failure.
    ///
    /// # Errors
    /// A block has wrong bytes.
    pub(super) async fn operate(&mut self) -> anyhow::Result<bool> {
        self.operations += 1;
        match self.kind.port {
            TargetPort::Gateway => Ok(is_answered(&self.address, &count_request("modest", 1_000)).await),
            TargetPort::Http => {
                if !is_answered(&self.address, &get_request("/version")).await {
                    return Ok(false);
                }
                self.put_and_get().await
            }
            TargetPort::Grpc | TargetPort::Blocks | TargetPort::Unix => self.put_and_get().await,
        }
    }

    /// Puts a new chain, and returns whether all of its blocks come back through the transport of the attacked port.
    async fn put_and_get(&mut self) -> anyhow::Result<bool> {
        let client = self.client.as_ref().context("a gateway has no blocks")?;
        let chain = chain(self.operations, CHAIN_BLOCKS);
        if put_all(client, &chain, BLOCK_BYTES, AckLevel::Host).await.is_err() {
            return Ok(false);
        }

        let got = get_all(client, &chain, BLOCK_BYTES, TIMEOUT).await?;
        let has_used_shared_memory = got.transports.contains(&TransportKind::Shm);
        let needs_shared_memory = self.kind.port == TargetPort::Unix;
        Ok(got.misses.is_empty() && has_used_shared_memory == needs_shared_memory)
    }
}

/// Repeats `attempt` until it returns true, and returns whether it has done so within [`TIMEOUT`]. An attempt that takes
/// longer than [`ATTEMPT_TIMEOUT`] is cancelled and repeated. An error is returned immediately.
pub(super) async fn eventually(
    mut attempt: impl AsyncFnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<bool> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        let has_succeeded = match tokio::time::timeout(ATTEMPT_TIMEOUT, attempt()).await {
            Ok(result) => result?,
            Err(_timed_out) => false,
        };
        if has_succeeded {
            return Ok(true);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(false)
}

/// Sends an HTTP request on a new connection, and returns whether the status is 200.
async fn is_answered(address: &ListenerAddress, request: &str) -> bool {
    read_status(address, request).await.is_some_and(|status| status == STATUS_OK)
}

/// Sends an HTTP request on a new connection, and returns the response up to the end of its status code.
async fn read_status(address: &ListenerAddress, request: &str) -> Option<[u8; STATUS_OK.len()]> {
    let mut stream = address.connect().await?;
    stream.write_all(request.as_bytes()).await.ok()?;
    stream.flush().await.ok()?;

    let mut status = [0; STATUS_OK.len()];
    stream.read_exact(&mut status).await.ok()?;
    Some(status)
}

fn get_request(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n")
}

/// Returns the request line and the headers of a POST whose JSON body has `body_bytes`. `headers` are further header lines,
/// each ending with CRLF.
pub(super) fn post_head(path: &str, headers: &str, body_bytes: usize) -> String {
    format!(
        "POST {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json\r\n\
         {headers}Content-Length: {body_bytes}\r\n\r\n"
    )
}

/// Returns a complete HTTP request in which `tenant` asks the gateway to count the tokens of a prompt that has `tokens`
/// tokens.
pub(super) fn count_request(tenant: &str, tokens: usize) -> String {
    let prompt = "a ".repeat(tokens);
    let body = json!({ "model": "m", "messages": [{ "role": "user", "content": prompt }] }).to_string();
    post_head(COUNT_PATH, &format!("x-api-key: {tenant}\r\n"), body.len()) + &body
}
