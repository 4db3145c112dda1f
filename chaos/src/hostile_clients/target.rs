//! The process that is attacked, its health probe and its normal traffic.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hearth_client::{Client, ClientConfig, Tls, TransportKind};
use hearth_proto::AckLevel;
use hearth_tests::blocks::{chain, get_all, put_all};
use hearth_tests::{CertificateAuthority, NodeOptions, NodeProcess, TIMEOUT, free_port, sibling_binary};
use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tokio_util::task::AbortOnDropHandle;

use super::connection::ListenerAddress;

/// Blocks of one operation of the normal traffic, and their size.
const CHAIN_BLOCKS: usize = 4;
const BLOCK_BYTES: usize = 64 << 10;
/// A call of the gateway that reads, parses and tokenizes a request, and needs no answer of an engine.
pub(super) const COUNT_PATH: &str = "/v1/messages/count_tokens";

/// A listener of a node, or that of the gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum TargetPort {
    Http,
    Grpc,
    Blocks,
    Unix,
    Gateway,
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
    pub(super) async fn start(has_tls: bool) -> anyhow::Result<Self> {
        let folder = tempfile::tempdir()?;
        let probe_port = free_port();
        let mut extra = vec![
            format!("--socket-dir={}", folder.path().display()),
            format!("--probe-listen=127.0.0.1:{probe_port}"),
        ];
        let mut certificates = None;
        if has_tls {
            let authority = CertificateAuthority::new()?;
            let own = authority.issue_role("hearth", "hearth://node")?;
            extra.push(format!("--tls-dir={}", own.path().display()));
            certificates = Some((authority, own));
        }
        let options = NodeOptions { nvme_capacity: "512MiB".into(), extra, ..Default::default() };
        let process = NodeProcess::start(folder.path().to_owned(), None, options)?;
        let node = Self { process, probe_port, certificates, folder };
        node.wait_ready().await?;
        Ok(node)
    }

    pub(super) async fn wait_ready(&self) -> anyhow::Result<()> {
        let http = self.address(TargetPort::Http, self.certificate("reader")?);
        let is_ready = eventually(async || Ok(is_answered(&http, &get("/readyz")).await)).await?;
        ensure!(is_ready, "the node does not start: {}", self.process.log_tail());
        Ok(())
    }

    /// Issues a certificate for `hearth://ROLE`, if the node uses TLS.
    pub(super) fn certificate(&self, role: &str) -> anyhow::Result<Option<Tls>> {
        let Some((authority, _)) = &self.certificates else { return Ok(None) };
        Ok(Some(Tls::read(authority.issue_role("client", &format!("hearth://{role}"))?.path())?))
    }

    /// Returns the settings of a client that uses TCP.
    pub(super) fn client_config(&self, role: &str) -> anyhow::Result<ClientConfig> {
        let defaults = ClientConfig::new([self.process.control_address()]);
        Ok(ClientConfig { tls: self.certificate(role)?, socket_dir: None, ..defaults })
    }

    pub(super) fn address(&self, port: TargetPort, tls: Option<Tls>) -> ListenerAddress {
        let NodeProcess { http_port, control_port, data_port, .. } = self.process;
        let number = match port {
            TargetPort::Http | TargetPort::Gateway => http_port,
            TargetPort::Grpc => control_port,
            TargetPort::Blocks => data_port,
            TargetPort::Unix => {
                return ListenerAddress::Unix(self.folder.path().join(format!("127.0.0.1:{data_port}.sock")));
            }
        };
        ListenerAddress::Tcp(number, tls)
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
    async fn start() -> anyhow::Result<Self> {
        let (folder, port) = (tempfile::tempdir()?, free_port());
        let (path, engine) = (folder.path().display(), TcpListener::bind("127.0.0.1:0").await?);
        let tokenizer = json!({
            "version": "1.0", "added_tokens": [], "pre_tokenizer": { "type": "Whitespace" },
            "model": { "type": "WordLevel", "vocab": { "a": 0 }, "unk_token": "a" },
        });
        let tenants = ["modest", "greedy"].map(|name| format!("tenants.{name}.keys = \"{path}/{name}\"\n"));
        for (name, content) in [
            ("tokenizer.json", tokenizer.to_string()),
            ("tokenizer_config.json", json!({ "chat_template": "{{ messages[0].content }}" }).to_string()),
            ("gateway.toml", tenants.concat()),
            ("modest", "modest".into()),
            ("greedy", "greedy".into()),
        ] {
            std::fs::write(folder.path().join(name), content)?;
        }
        let process = Command::new(sibling_binary("hearth-gateway")?)
            .arg(format!("--engine=one=http://{}", engine.local_addr()?))
            .args([format!("--listen=127.0.0.1:{port}"), format!("--config={path}/gateway.toml")])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let models = json!({ "data": [{ "id": "m", "root": folder.path(), "max_model_len": 1 << 20 }] });
        let answer = format!("HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{models}");
        let engine = tokio::spawn(async move {
            while let Ok((mut stream, _)) = engine.accept().await {
                // The gateway repeats a request that fails.
                let _request = stream.read(&mut [0; 4_096]).await;
                let _sent = stream.write_all(answer.as_bytes()).await;
            }
        });
        Ok(Self { process, port, _engine: AbortOnDropHandle::new(engine), _folder: folder })
    }
}

/// A new process, and a client that uses one of its ports as intended.
pub(super) struct Target {
    port: TargetPort,
    /// The address of that port, with the certificate of an operator.
    pub(super) address: ListenerAddress,
    /// The certificate of an attacker.
    pub(super) reader: Option<Tls>,
    pub(super) process_id: u32,
    /// The address and the request of the readiness probe.
    pub(super) probe: (ListenerAddress, String),
    client: Option<Client>,
    operations: u64,
    _process: Box<dyn Send>,
}

impl Target {
    pub(super) async fn start(port: TargetPort, has_tls: bool) -> anyhow::Result<Self> {
        let (address, reader, process_id, probe, client, process): (_, _, _, _, _, Box<dyn Send>);
        if port == TargetPort::Gateway {
            let gateway = TargetGateway::start().await?;
            address = ListenerAddress::Tcp(gateway.port, None);
            (reader, client, probe) = (None, None, (address.clone(), get("/ready")));
            (process_id, process) = (gateway.process.id(), Box::new(gateway));
        } else {
            let node = TargetNode::start(has_tls).await?;
            let socket_dir = (port == TargetPort::Unix).then(|| node.folder.path().to_owned());
            let config = ClientConfig { socket_dir, ..node.client_config("operator")? };
            (address, reader) = (node.address(port, config.tls.clone()), node.certificate("reader")?);
            probe = (ListenerAddress::Tcp(node.probe_port, None), get("/readyz"));
            (client, process_id, process) =
                (Some(Client::new(config)?), node.process.process_id(), Box::new(node));
        }
        let process_id = process_id.context("the process has ended")?;
        let mut target =
            Self { port, address, reader, process_id, probe, client, operations: 0, _process: process };
        ensure!(target.is_serving().await?, "normal traffic on the port {port:?} fails without an attack");
        Ok(target)
    }

    /// Whether a probe and an operation succeed within [`TIMEOUT`].
    pub(super) async fn is_serving(&mut self) -> anyhow::Result<bool> {
        eventually(async || Ok(is_answered(&self.probe.0, &self.probe.1).await && self.operate().await?))
            .await
    }

    /// Performs one normal operation on the port. Returns whether all of it succeeded: a miss is a failure.
    ///
    /// # Errors
    /// A block has wrong bytes.
    pub(super) async fn operate(&mut self) -> anyhow::Result<bool> {
        self.operations += 1;
        Ok(match self.port {
            TargetPort::Gateway => is_answered(&self.address, &count_request("modest", 1_000)).await,
            TargetPort::Http => {
                is_answered(&self.address, &get("/version")).await && self.put_and_get().await?
            }
            TargetPort::Grpc | TargetPort::Blocks | TargetPort::Unix => self.put_and_get().await?,
        })
    }

    async fn put_and_get(&mut self) -> anyhow::Result<bool> {
        let client = self.client.as_ref().context("a gateway has no blocks")?;
        let chain = chain(self.operations, CHAIN_BLOCKS);
        if put_all(client, &chain, BLOCK_BYTES, AckLevel::Host).await.is_err() {
            return Ok(false);
        }
        let got = get_all(client, &chain, BLOCK_BYTES, TIMEOUT).await?;
        Ok(got.misses.is_empty()
            && got.transports.contains(&TransportKind::Shm) == (self.port == TargetPort::Unix))
    }
}

/// Repeats `attempt` until it succeeds. Returns false after [`TIMEOUT`].
pub(super) async fn eventually(
    mut attempt: impl AsyncFnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<bool> {
    let end = Instant::now() + TIMEOUT;
    while Instant::now() < end {
        if tokio::time::timeout(TIMEOUT / 4, attempt()).await.unwrap_or(Ok(false))? {
            return Ok(true);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(false)
}

/// Sends an HTTP request on a new connection, and returns whether the status is 200.
pub(super) async fn is_answered(address: &ListenerAddress, request: &str) -> bool {
    let (Some(mut stream), mut status) = (address.connect().await, [0; 12]) else { return false };
    let is_sent = stream.write_all(request.as_bytes()).await.is_ok() && stream.flush().await.is_ok();
    is_sent && stream.read_exact(&mut status).await.is_ok() && &status == b"HTTP/1.1 200"
}

fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n")
}

/// Returns the start of a request with a JSON body. Each line of `headers` ends with CRLF.
pub(super) fn post_head(path: &str, headers: &str, body_bytes: usize) -> String {
    format!(
        "POST {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json\r\n\
         {headers}Content-Length: {body_bytes}\r\n\r\n"
    )
}

/// Returns a request of a tenant to count the tokens of a prompt.
pub(super) fn count_request(tenant: &str, tokens: usize) -> String {
    let body =
        json!({ "model": "m", "messages": [{ "role": "user", "content": "a ".repeat(tokens) }] }).to_string();
    post_head(COUNT_PATH, &format!("x-api-key: {tenant}\r\n"), body.len()) + &body
}
