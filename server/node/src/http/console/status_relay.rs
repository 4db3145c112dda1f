//! Storage node status relay. Each storage node reports to the control leader, and a console reads all reports in one call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_cluster::Cluster;
use hearth_proto::limits::{GRPC_MESSAGE_BYTES_MAX, PEER_CALL_TIMEOUT};
use hearth_proto::v1::admin_server::Admin;
use hearth_proto::v1::status_relay_client::StatusRelayClient;
use hearth_proto::v1::status_relay_server::{StatusRelay, StatusRelayServer};
use hearth_proto::{NodeId, v1};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

/// Interval at which a storage node reports. The page refreshes at the same interval (`REFRESH_MS` of `assets/main.js`).
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which the leader no longer returns a report. A few failed reports do not remove a node's status.
const REPORT_LIFETIME: Duration = REPORT_INTERVAL.saturating_mul(5);
/// Largest report that the leader accepts (INV-BOUND).
const REPORT_BYTES_MAX: usize = 16 << 10;
/// Number of namespaces in a report, which has the largest ones. Each takes up to 100 bytes.
pub(super) const REPORTED_NAMESPACES_MAX: usize = 32;

const _: () = assert!(
    2 * (REPORT_INTERVAL.as_millis() + PEER_CALL_TIMEOUT.as_millis()) < REPORT_LIFETIME.as_millis(),
    "one report that times out must not remove a node's status"
);

/// The relay's sending and receiving sides on this node.
pub(crate) struct ReportedStatuses {
    cluster: Cluster,
    /// The last report of each node, by the node's id.
    reports: Mutex<BTreeMap<u64, StatusReport>>,
}

struct StatusReport {
    status: v1::ReadStatusResponse,
    received_at: Instant,
}

impl ReportedStatuses {
    pub(crate) fn new(cluster: Cluster) -> Self {
        Self { cluster, reports: Mutex::default() }
    }

    /// Returns the gRPC service for other nodes.
    pub(crate) fn service(self: &Arc<Self>) -> StatusRelayServer<Self> {
        StatusRelayServer::from_arc(Arc::clone(self)).max_decoding_message_size(REPORT_BYTES_MAX)
    }

    /// While this node is a storage node, regularly sends its status to the control leader. Also drops the reports that
    /// this node has received as the leader once they are too old. Never returns.
    pub(super) async fn run(&self, own_status: &impl Admin) {
        loop {
            sleep(REPORT_INTERVAL).await;
            self.reports.lock().retain(|_, report| report.received_at.elapsed() < REPORT_LIFETIME);
            if !self.cluster.holds_directory() {
                self.report_to_leader(own_status).await;
            }
        }
    }

    /// Sends this node's status to the leader. Failures are ignored, because the next report replaces this one.
    async fn report_to_leader(&self, own_status: &impl Admin) {
        let Some(leader) = self.cluster.control_leader_channel() else { return };
        let Ok(status) = own_status.read_status(Request::new(v1::ReadStatusRequest {})).await else { return };
        let mut status = status.into_inner();
        status.namespaces.truncate(REPORTED_NAMESPACES_MAX);
        let mut client = StatusRelayClient::new(leader);
        let _answer = timeout(PEER_CALL_TIMEOUT, client.report_status(status)).await;
    }

    /// Asks the control leader for the latest statuses that the storage nodes have reported. Returns `None` if no leader
    /// responds.
    pub(super) async fn fetch(&self) -> Option<Vec<v1::ReadStatusResponse>> {
        let leader = self.cluster.control_leader_channel()?;
        let mut client = StatusRelayClient::new(leader).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
        let mut request = Request::new(v1::ListStatusesRequest {});
        self.cluster.label().mark_call(request.metadata_mut());
        match timeout(PEER_CALL_TIMEOUT, client.list_statuses(request)).await {
            Ok(Ok(answer)) => Some(answer.into_inner().statuses),
            Ok(Err(_)) | Err(_) => None,
        }
    }
}

impl StatusRelay for ReportedStatuses {
    /// Stores a storage node's status for consoles to read, replacing its previous one. The node must belong to this cluster.
    async fn report_status(
        &self,
        request: Request<v1::ReadStatusResponse>,
    ) -> Result<Response<v1::ReportStatusResponse>, Status> {
        let status = request.into_inner();
        let node_id = status.node.as_ref().map_or(0, |node| node.node_id);
        let is_own_cluster = status.cluster_id[..] == self.cluster.cluster_id().0;
        if !is_own_cluster || self.cluster.node(NodeId(node_id)).is_none() {
            return Err(Status::failed_precondition(format!(
                "node {node_id} is not a member of this node's cluster"
            )));
        }
        self.reports.lock().insert(node_id, StatusReport { status, received_at: Instant::now() });
        Ok(Response::new(v1::ReportStatusResponse {}))
    }

    async fn list_statuses(
        &self,
        _: Request<v1::ListStatusesRequest>,
    ) -> Result<Response<v1::ListStatusesResponse>, Status> {
        let statuses = self.reports.lock().values().map(|report| report.status.clone()).collect();
        Ok(Response::new(v1::ListStatusesResponse { statuses }))
    }
}
