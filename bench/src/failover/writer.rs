//! A writer that continues during faults: it sends one report after another and repeats each until it is
//! acknowledged.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use hearth_client::{Client, ClientConfig};
use hearth_proto::v1::cluster_client::ClusterClient;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::v1::propose_command_response::Result as Answer;
use hearth_proto::{BlockDelta, BlockId, BlockKey, NamespaceId, Tier, v1};
use hearth_tests::TestCluster;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

/// Id of the reporting node, which does not exist.
const REPORTER_NODE_ID: u64 = 1 << 40;
/// Time after which a call is repeated with another node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);
/// Pause if no leader is known.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// The last acknowledged report: its sequence number, and the time at which it was first sent.
#[derive(Clone, Copy, Debug)]
struct AcknowledgedReport {
    sequence: u64,
    sent: Option<Instant>,
}

/// Handle of the task that reports blocks.
pub(super) struct Writer {
    acknowledged: watch::Receiver<AcknowledgedReport>,
    avoided_node: Arc<watch::Sender<Option<usize>>>,
    stop: CancellationToken,
    task: JoinHandle<anyhow::Result<()>>,
}

impl Writer {
    /// Starts the task.
    pub(super) async fn start(cluster: &TestCluster) -> anyhow::Result<Self> {
        let status = Client::new(ClientConfig::new(cluster.seeds(0)))?;
        let cluster_id = status.status(&cluster.nodes[0].control_address()).await?.cluster_id;
        let addresses: Vec<String> =
            cluster.nodes.iter().map(hearth_tests::NodeProcess::control_address).collect();
        let nodes = addresses.iter().map(|address| connect(address)).collect::<anyhow::Result<Vec<_>>>()?;
        let (sender, acknowledged) = watch::channel(AcknowledgedReport { sequence: 0, sent: None });
        let avoided_node = Arc::new(watch::Sender::new(None));
        let stop = CancellationToken::new();
        let work = WriterTask {
            cluster_id,
            addresses,
            nodes,
            node_index: 0,
            avoided_node: avoided_node.clone(),
            acknowledged: sender,
        };
        let task = tokio::spawn(work.run(stop.clone()));
        Ok(Self { acknowledged, avoided_node, stop, task })
    }

    /// Excludes a faulty node, as a client does after failed calls.
    pub(super) fn avoid_node(&self, node: Option<usize>) {
        self.avoided_node.send_replace(node);
    }

    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged.borrow().sequence
    }

    /// Waits until a write is acknowledged that was first sent after `fault_at`. Returns the time since then.
    pub(super) async fn wait_acknowledged_after(
        &self,
        fault_at: Instant,
        timeout: Duration,
    ) -> anyhow::Result<Duration> {
        let mut acknowledged = self.acknowledged.clone();
        let next = acknowledged.wait_for(|reached| reached.sent.is_some_and(|sent| sent >= fault_at));
        tokio::time::timeout(timeout, next).await.context("no write is acknowledged any more")??;
        Ok(fault_at.elapsed())
    }

    /// Stops the task and returns the number of acknowledged writes.
    pub(super) async fn stop(self) -> anyhow::Result<u64> {
        self.stop.cancel();
        self.task.await??;
        Ok(self.acknowledged.borrow().sequence)
    }
}

struct WriterTask {
    cluster_id: bytes::Bytes,
    addresses: Vec<String>,
    nodes: Vec<ClusterClient<Channel>>,
    node_index: usize,
    avoided_node: Arc<watch::Sender<Option<usize>>>,
    acknowledged: watch::Sender<AcknowledgedReport>,
}

impl WriterTask {
    async fn run(mut self, stop: CancellationToken) -> anyhow::Result<()> {
        for sequence in 1.. {
            if stop.is_cancelled() {
                break;
            }
            let sent = Instant::now();
            self.write(sequence).await?;
            self.acknowledged.send_replace(AcknowledgedReport { sequence, sent: Some(sent) });
        }
        Ok(())
    }

    /// Reports one block until the directory has it. Repeated reports have no effect. A gap means that an
    /// earlier write was lost.
    async fn write(&mut self, sequence: u64) -> anyhow::Result<()> {
        let request = v1::ProposeCommandRequest {
            epoch: self.cluster_id.clone(),
            group_id: 1,
            command: Some(v1::Command {
                version: 1,
                stamp_ms: 0,
                body: Some(Body::BlockReport(v1::BlockReport {
                    skips_added: false,
                    node_id: REPORTER_NODE_ID,
                    incarnation: 1,
                    sequence,
                    reset: sequence == 1,
                    runs: pack_delta(sequence),
                })),
            }),
        };
        loop {
            if *self.avoided_node.borrow() == Some(self.node_index) {
                self.node_index = (self.node_index + 1) % self.nodes.len();
            }
            let call = self.nodes[self.node_index].propose_command(Request::new(request.clone()));
            let answer = match tokio::time::timeout(ATTEMPT_TIMEOUT, call).await {
                Ok(Ok(response)) => response.into_inner().result,
                Ok(Err(_)) | Err(_) => None,
            };
            let hint = match answer {
                Some(Answer::Applied(applied)) => match applied.outcome.and_then(|outcome| outcome.kind) {
                    Some(Kind::ReportApplied(_)) => return Ok(()),
                    Some(Kind::ReportGap(gap)) => {
                        bail!(
                            "INV-ACK is violated: an acknowledged report before {sequence} is lost: {gap:?}"
                        )
                    }
                    other => bail!("unexpected outcome of a report: {other:?}"),
                },
                Some(Answer::NotLeader(other) | Answer::Unknown(other)) => other.leader_address,
                None => String::new(),
            };
            let hinted = self.addresses.iter().position(|address| *address == hint);
            match hinted.filter(|node| *self.avoided_node.borrow() != Some(*node) && *node != self.node_index)
            {
                Some(leader) => self.node_index = leader,
                None => {
                    self.node_index = (self.node_index + 1) % self.nodes.len();
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }
}

/// Encodes the addition of one block to the memory of a node, in the format of block reports.
fn pack_delta(number: u64) -> bytes::Bytes {
    let key = BlockKey({
        let mut key = [0xfa; 32];
        key[..8].copy_from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
        key
    });
    let id = BlockId { namespace: NamespaceId::DEFAULT, key };
    hearth_cluster::pack_runs(
        [BlockDelta { id, tier: Tier::Host, added: true, payload_len: 4_096 }].into_iter(),
    )
}

/// Commits a write of the control group through one of `nodes`, which forwards it to the leader. The write
/// always registers the same node. Returns the time since `fault_at`.
pub(super) async fn commit_control_write(
    nodes: &[String],
    fault_at: Instant,
    timeout: Duration,
) -> anyhow::Result<Duration> {
    let request = v1::JoinClusterRequest {
        node_uuid: vec![0xfa; 16].into(),
        name: "failover".into(),
        // Claims support for every command version, so that every cluster admits the node.
        command_version: u32::MAX,
        ..Default::default()
    };
    for node in nodes.iter().cycle() {
        ensure!(fault_at.elapsed() < timeout, "the control group accepts no write any more");
        let mut client = connect(node)?;
        let admitted =
            tokio::time::timeout(timeout, client.join_cluster(Request::new(request.clone()))).await;
        if let Ok(Ok(response)) = admitted
            && let Some(v1::join_cluster_response::Result::NodeId(_)) = response.into_inner().result
        {
            return Ok(fault_at.elapsed());
        }
    }
    bail!("there are no nodes")
}

fn connect(address: &str) -> anyhow::Result<ClusterClient<Channel>> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .tcp_nodelay(true)
        .connect_timeout(ATTEMPT_TIMEOUT);
    Ok(ClusterClient::new(endpoint.connect_lazy()))
}
