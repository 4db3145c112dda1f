//! A writer that continues during faults: it sends one report after another and retries each until it is acknowledged.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use hearth_harness::TIMEOUT;
use hearth_proto::v1::cluster_client::ClusterClient;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::v1::propose_command_response::Result as Answer;
use hearth_proto::{BlockDelta, BlockId, BlockKey, GroupId, NamespaceId, Tier, v1};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::driver::channels::NodeChannels;
use crate::driver::tasks::WorkloadTasks;

/// Id of the reporting node, which does not exist.
const REPORTER_NODE_ID: u64 = 1 << 40;
/// Time after which a call is retried on another node, because a paused node does not respond.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);
/// Pause if no leader is known. It is short, because it adds to the measured time without writes.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// Handle of the task that reports blocks.
pub(super) struct Writer {
    acknowledged: watch::Receiver<AcknowledgedReport>,
    avoided_node: watch::Sender<Option<usize>>,
    task: WorkloadTasks,
}

/// The last acknowledged report: its sequence number, and the time at which it was first sent.
#[derive(Clone, Copy, Debug)]
struct AcknowledgedReport {
    sequence: u64,
    sent_at: Instant,
}

impl Writer {
    /// Spawns the task that reports one new block after the other to the directory, and returns immediately.
    pub(super) fn start(nodes: watch::Receiver<NodeChannels>) -> Self {
        let no_report = AcknowledgedReport { sequence: 0, sent_at: Instant::now() };
        let (sender, acknowledged) = watch::channel(no_report);
        let avoided_node = watch::Sender::new(None);
        let writer_task =
            WriterTask { nodes, node: 0, avoided_node: avoided_node.subscribe(), acknowledged: sender };

        let mut task = WorkloadTasks::default();
        task.spawn(writer_task.run(task.stop_token()));
        Self { acknowledged, avoided_node, task }
    }

    /// Makes the writer skip the faulty node at this position, as a client does after failed calls. `None` allows all nodes
    /// again.
    pub(super) fn avoid_node(&self, node: Option<usize>) {
        self.avoided_node.send_replace(node);
    }

    /// Returns the number of acknowledged writes.
    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged.borrow().sequence
    }

    /// Waits until a write is acknowledged that was first sent after `fault_at`, and returns the time since `fault_at`.
    /// Fails after [`TIMEOUT`], or with the error of the writer's task.
    pub(super) async fn wait_acknowledged_after(&mut self, fault_at: Instant) -> anyhow::Result<Duration> {
        let next_report = self.acknowledged.wait_for(|report| report.sent_at >= fault_at);
        let waited = tokio::time::timeout(TIMEOUT, next_report).await;
        let has_task_ended = waited.context("no write is acknowledged any more")?.is_err();
        if has_task_ended {
            // The task only ends by itself with an error, which this returns.
            self.task.stop().await?;
        }
        Ok(fault_at.elapsed())
    }

    /// Stops the task and returns the number of acknowledged writes.
    pub(super) async fn stop(&mut self) -> anyhow::Result<u64> {
        self.task.stop().await?;
        Ok(self.acknowledged())
    }
}

struct WriterTask {
    nodes: watch::Receiver<NodeChannels>,
    /// The node that receives the next call.
    node: usize,
    avoided_node: watch::Receiver<Option<usize>>,
    acknowledged: watch::Sender<AcknowledgedReport>,
}

impl WriterTask {
    /// Writes reports with consecutive numbers until `stop` is cancelled, and publishes each acknowledgement. Fails if the
    /// directory has lost a report.
    async fn run(mut self, stop: CancellationToken) -> anyhow::Result<()> {
        let mut sequence = 1;
        while !stop.is_cancelled() {
            let sent_at = Instant::now();
            self.write(sequence).await?;
            self.acknowledged.send_replace(AcknowledgedReport { sequence, sent_at });
            sequence += 1;
        }
        Ok(())
    }

    /// Sends the report `sequence` until the directory acknowledges it, following the nodes' leader hints or else trying the
    /// next node. A repeated report has no effect, so retries are safe. Fails if the directory responds with a gap, which
    /// means that it has lost an acknowledged report.
    async fn write(&mut self, sequence: u64) -> anyhow::Result<()> {
        loop {
            let nodes = self.nodes.borrow().clone();
            let avoided_node = *self.avoided_node.borrow();
            self.node %= nodes.channels.len();
            if avoided_node == Some(self.node) {
                self.node += 1;
                continue;
            }

            let call = nodes.propose(self.node, GroupId::DIRECTORY, report_command(sequence));
            let leader = match tokio::time::timeout(ATTEMPT_TIMEOUT, call).await {
                Ok(Ok(Some(Answer::Applied(applied)))) => {
                    return ensure_report_applied(applied.outcome, sequence);
                }
                Ok(Ok(Some(Answer::NotLeader(hint) | Answer::Unknown(hint)))) => {
                    nodes.position_of(&hint.leader_address)
                }
                // The call has timed out or failed, or its response is empty.
                _ => None,
            };

            match leader {
                Some(leader) if leader != self.node && avoided_node != Some(leader) => self.node = leader,
                _ => {
                    self.node += 1;
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }
}

/// Verifies that the directory has accepted the committed report with the number `sequence`.
fn ensure_report_applied(outcome: Option<v1::Outcome>, sequence: u64) -> anyhow::Result<()> {
    match outcome.and_then(|outcome| outcome.kind) {
        Some(Kind::ReportApplied(_)) => Ok(()),
        Some(Kind::ReportGap(gap)) => {
            bail!("INV-ACK: an acknowledged report before {sequence} is lost: {gap:?}")
        }
        other => bail!("unexpected outcome of a report: {other:?}"),
    }
}

/// Returns the report of one new block in the memory of the reporting node.
fn report_command(sequence: u64) -> v1::Command {
    // The multiplication distributes consecutive numbers evenly, as real keys are.
    let key_start = sequence.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut key = [0xfa; 32];
    key[..8].copy_from_slice(&key_start.to_le_bytes());

    let id = BlockId { namespace: NamespaceId::DEFAULT, key: BlockKey(key) };
    let delta = BlockDelta { id, tier: Tier::Host, added: true, payload_len: 4_096 };
    let report = v1::BlockReport {
        node_id: REPORTER_NODE_ID,
        incarnation: 1,
        sequence,
        reset: sequence == 1,
        runs: hearth_cluster::pack_runs([delta].into_iter()),
        is_directory_full: false,
        is_inventory: false,
    };
    v1::Command { version: 1, stamp_ms: 0, body: Some(Body::BlockReport(report)) }
}

/// Asks one of `nodes` after the other to admit a node that does not exist, until one succeeds. That is a write of the
/// control group, which any node forwards to the leader. Returns the time since `fault_at`, for which such writes were
/// unavailable. Every call admits the same node, so that the cluster does not grow.
pub(super) async fn commit_control_write(nodes: &[Channel], fault_at: Instant) -> anyhow::Result<Duration> {
    let request = v1::JoinClusterRequest {
        node_uuid: vec![0xfa; 16].into(),
        name: "failover".into(),
        // Claims support for every command version, so that every cluster admits the node.
        command_version: u32::MAX,
        ..Default::default()
    };
    loop {
        ensure!(fault_at.elapsed() < TIMEOUT, "the control group accepts no write any more");
        for node in nodes {
            let mut client = ClusterClient::new(node.clone());
            let call = client.join_cluster(request.clone());
            let Ok(Ok(response)) = tokio::time::timeout(TIMEOUT, call).await else { continue };
            if let Some(v1::join_cluster_response::Result::NodeId(_)) = response.into_inner().result {
                return Ok(fault_at.elapsed());
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}
