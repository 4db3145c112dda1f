//! Status of all nodes, and progress of drains and repairs.
//!
//! Both are collected in the background, and only while the console has viewers. A node that does not answer therefore never
//! delays the page. Only the directory nodes are called; the status of storage nodes comes from `status_relay`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_cluster::Cluster;
use hearth_pool::PoolSummary;
use hearth_proto::v1::admin_client::AdminClient;
use hearth_proto::v1::admin_server::Admin;
use hearth_proto::v1::{self, NodeState};
use hearth_service_common::peers::open_channel;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tonic::Request;
use tonic::transport::Channel;

use super::status_relay::ReportedStatuses;
use crate::findings;
use crate::replication::drain::ProgressTracker;

/// Longest time for the answer of a node, and for the refresh of the directory before a scan.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest time that a report waits for new answers from the nodes. After this time, the report uses their previous
/// answers.
const REPORT_WAIT: Duration = Duration::from_millis(200);
/// Pause after a round for each node, because the leader's answer grows with the cluster.
const PAUSE_PER_NODE: Duration = Duration::from_millis(2);
/// The pause after a scan of the directory lasts this many times as long as the scan, but at most `SCAN_PAUSE_MAX`.
const SCAN_PAUSE_FACTOR: u32 = 20;
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Time without a viewer after which connections close and answers are dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The status of a node, or why there is none.
type NodeAnswer = Result<v1::ReadStatusResponse, String>;

/// The cluster as this node sees it.
pub(crate) struct ClusterView {
    cluster: Cluster,
    own_status: Box<dyn Admin>,
    pub(crate) reported: Arc<ReportedStatuses>,
    tracker: ProgressTracker,
    /// The latest answer of each node.
    answers: Mutex<BTreeMap<u64, NodeAnswer>>,
    progress: Mutex<Value>,
    wants_answers: Notify,
    wants_progress: Notify,
    has_answers: Notify,
}

impl ClusterView {
    pub(crate) fn new(cluster: Cluster, own_status: impl Admin, tracker: ProgressTracker) -> Arc<Self> {
        Arc::new(Self {
            reported: Arc::new(ReportedStatuses::new(cluster.clone())),
            cluster,
            own_status: Box::new(own_status),
            tracker,
            answers: Mutex::default(),
            progress: Mutex::default(),
            wants_answers: Notify::new(),
            wants_progress: Notify::new(),
            has_answers: Notify::new(),
        })
    }

    /// Collects what reports need, until the future is dropped.
    pub(crate) async fn run(&self) {
        tokio::join!(self.follow_nodes(), self.follow_progress(), self.reported.run(&*self.own_status));
    }

    /// Returns the current view, and requests a newer one.
    pub(super) async fn report(&self) -> Value {
        let answered = self.has_answers.notified();
        self.wants_answers.notify_one();
        self.wants_progress.notify_one();
        timeout(REPORT_WAIT, answered).await.ok();
        let pool =
            PoolSummary::of(self.answers.lock().values().flatten().filter_map(|status| status.pool.as_ref()));
        json!({
            "id": self.cluster.cluster_id().to_string(),
            "name": self.cluster.label().name,
            "node_id": self.cluster.node_id().0,
            "node_name": self.cluster.name(),
            "nodes": self.members().iter().map(|node| self.describe(node)).collect::<Value>(),
            "groups": self.cluster.groups().into_iter().map(|group| self.describe_group(&group)).collect::<Value>(),
            "pool": pool,
            "replicas": self.cluster.replication_policy().cluster.replicas.max(1),
            "progress": self.progress.lock().clone(),
        })
    }

    /// Returns the findings in the latest answers of the nodes.
    pub(super) fn findings(&self) -> Vec<v1::Finding> {
        let members = self.members();
        let answers = self.answers.lock();
        let mut answered = Vec::new();
        for node in &members {
            if let Some(answer) = answers.get(&node.node_id) {
                answered.push((node, answer.as_ref().map_err(String::clone)));
            }
        }
        findings::summarize(&answered)
    }

    fn members(&self) -> Vec<v1::Node> {
        let mut nodes = self.cluster.nodes();
        nodes.retain(|node| !node.is_retired());
        nodes
    }

    fn describe_group(&self, group: &v1::GroupStatus) -> Value {
        // A storage node takes the number of blocks from the answers of the directory nodes.
        let blocks = if self.cluster.holds_directory() {
            group.blocks
        } else {
            let answers = self.answers.lock();
            let copies = answers.values().flatten().flat_map(|status| &status.groups);
            copies.filter(|copy| copy.group_id == group.group_id).map(|copy| copy.blocks).max().unwrap_or(0)
        };
        json!({ "id": group.group_id, "leader": group.leader, "blocks": blocks })
    }

    fn describe(&self, node: &v1::Node) -> Value {
        let answers = self.answers.lock();
        let answer = answers.get(&node.node_id);
        json!({
            "id": node.node_id,
            "name": node.name,
            "zone": node.zone,
            "address": node.control_address,
            "state": node.state().as_str_name().trim_start_matches("NODE_STATE_").to_lowercase(),
            "is_voter": node.voter,
            "is_directory": node.directory,
            "status": answer.and_then(|answer| answer.as_ref().ok()).map(describe_status),
            "error": answer.and_then(|answer| answer.as_ref().err()),
        })
    }

    async fn follow_nodes(&self) {
        let mut channels = BTreeMap::<String, Option<Channel>>::new();
        loop {
            if timeout(IDLE_TIMEOUT, self.wants_answers.notified()).await.is_err() {
                channels.clear();
                self.answers.lock().clear();
                continue;
            }
            let mut nodes = self.members();
            nodes.retain(|node| node.state() != NodeState::Down || node.node_id == self.cluster.node_id().0);
            self.answers.lock().retain(|id, _| nodes.binary_search_by_key(id, |node| node.node_id).is_ok());
            let (called, relayed): (Vec<_>, Vec<_>) =
                nodes.iter().partition(|node| node.directory || node.node_id == self.cluster.node_id().0);
            // Channels to addresses that are no longer in use close with `previous`.
            let (mut previous, mut calls) = (std::mem::take(&mut channels), Vec::new());
            for v1::Node { node_id, control_address: address, .. } in called {
                let open = || open_channel(&self.cluster, address, CALL_TIMEOUT);
                let channel = previous.remove(address).unwrap_or_else(open);
                channels.insert(address.clone(), channel.clone());
                calls.push(self.ask(*node_id, channel));
            }
            tokio::join!(join_all(calls), self.ask_leader(&relayed));
            self.has_answers.notify_waiters();
            sleep(PAUSE_PER_NODE * nodes.len() as u32).await;
        }
    }

    async fn ask_leader(&self, storage_nodes: &[&v1::Node]) {
        if storage_nodes.is_empty() {
            return;
        }
        let fetched = self.reported.fetch().await;
        let has_leader = fetched.is_some();
        let by_id = |status: v1::ReadStatusResponse| Some((status.node.as_ref()?.node_id, status));
        let mut statuses: BTreeMap<_, _> = fetched.into_iter().flatten().filter_map(by_id).collect();
        let mut answers = self.answers.lock();
        for v1::Node { node_id, .. } in storage_nodes {
            match statuses.remove(node_id) {
                Some(status) => answers.insert(*node_id, Ok(status)),
                // The node or the leader is new. A node that stays silent is declared down.
                None if has_leader => answers.remove(node_id),
                None => answers.insert(*node_id, Err("no leader relays its status".into())),
            };
        }
    }

    async fn ask(&self, node_id: u64, channel: Option<Channel>) {
        let call = async {
            let request = Request::new(v1::ReadStatusRequest {});
            let answer = match channel {
                _ if node_id == self.cluster.node_id().0 => self.own_status.read_status(request).await,
                Some(channel) => AdminClient::new(channel).read_status(request).await,
                None => return Err("its address is invalid".to_owned()),
            };
            let status = answer.map_err(|status| status.message().to_owned())?.into_inner();
            let is_expected =
                status.cluster_id[..] == self.cluster.cluster_id().0 && status.node_id == node_id;
            if is_expected { Ok(status) } else { Err("another node answers at its address".to_owned()) }
        };
        let late = |_| Err(format!("no answer within {CALL_TIMEOUT:?}"));
        let answer = timeout(CALL_TIMEOUT, call).await.unwrap_or_else(late);
        self.answers.lock().insert(node_id, answer);
    }

    async fn follow_progress(&self) {
        loop {
            let is_wanted = timeout(IDLE_TIMEOUT, self.wants_progress.notified()).await.is_ok();
            // With one replica and without a drain, a scan cannot find anything to copy.
            let may_copy = || {
                self.cluster.replication_policy().replicas_max() > 1
                    || self.members().iter().any(|node| node.state() == NodeState::Draining)
            };
            if !is_wanted || !may_copy() {
                *self.progress.lock() = Value::Null;
                continue;
            }
            let started_at = Instant::now();
            let progress = self.tracker.report(started_at + CALL_TIMEOUT).await;
            *self.progress.lock() =
                progress.map_or_else(|error| json!({ "error": error.to_string() }), describe_progress);
            sleep(SCAN_PAUSE_MAX.min(started_at.elapsed() * SCAN_PAUSE_FACTOR)).await;
        }
    }
}

fn describe_status(status: &v1::ReadStatusResponse) -> Value {
    let store = status.store.unwrap_or_default();
    let tier = |capacity: u64, used: u64, blocks: u64, gets: u64| json!({ "capacity_bytes": capacity, "used_bytes": used, "blocks": blocks, "gets": gets });
    json!({
        "version": status.version,
        "uptime_ms": status.uptime_ms,
        "host": tier(store.host_capacity_bytes, store.host_used_bytes, store.host_blocks, store.gets_host),
        "nvme": tier(store.nvme_capacity_bytes, store.nvme_used_bytes, store.nvme_blocks, store.gets_nvme),
        "puts": store.puts,
        "drive_writes_per_day": store.drive_writes_per_day,
    })
}

fn describe_progress(progress: v1::ReadProgressResponse) -> Value {
    let drain = |drain: &v1::DrainProgress| {
        json!({
            "node_id": drain.node.as_ref().map(|node| node.node_id),
            "remaining_blocks": drain.remaining_blocks,
            "remaining_bytes": drain.remaining_bytes,
            "eta_s": drain.eta_seconds,
            "is_unconfirmed": drain.unconfirmed,
        })
    };
    json!({
        "drains": progress.drains.iter().map(drain).collect::<Value>(),
        "missing_replicas": progress.missing_blocks,
        "missing_bytes": progress.missing_bytes,
    })
}
