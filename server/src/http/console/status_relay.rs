//! The status of the storage nodes. Each reports to the control leader, from which a console reads them all in one call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_cluster::Cluster;
use hearth_proto::limits::GRPC_MESSAGE_BYTES_MAX;
use hearth_proto::v1::admin_server::Admin;
use hearth_proto::v1::status_relay_client::StatusRelayClient;
use hearth_proto::v1::status_relay_server::{StatusRelay, StatusRelayServer};
use hearth_proto::{NodeId, v1};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

/// Interval at which a storage node reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which the leader no longer returns a report.
const REPORT_LIFETIME: Duration = Duration::from_secs(10);
/// Largest report that the leader accepts (INV-BOUND).
const REPORT_BYTES_MAX: usize = 16 << 10;

/// Both ends of the relay on this node.
pub(crate) struct ReportedStatuses {
    cluster: Cluster,
    /// The last report of each node, and when it arrived.
    reports: Mutex<BTreeMap<u64, (v1::ReadStatusResponse, Instant)>>,
}

impl ReportedStatuses {
    pub(crate) fn new(cluster: Cluster) -> Self {
        Self { cluster, reports: Mutex::default() }
    }

    /// Returns the gRPC service for other nodes.
    pub(crate) fn service(self: &Arc<Self>) -> StatusRelayServer<Self> {
        StatusRelayServer::from_arc(Arc::clone(self)).max_decoding_message_size(REPORT_BYTES_MAX)
    }

    /// Reports this node's status while it is a storage node, and drops old reports of others. Never returns.
    pub(super) async fn run(&self, own_status: &dyn Admin) {
        loop {
            sleep(REPORT_INTERVAL).await;
            self.reports.lock().retain(|_, (_, at)| at.elapsed() < REPORT_LIFETIME);
            if !self.cluster.holds_directory()
                && let Some(leader) = self.cluster.control_leader_channel()
                && let Ok(status) = own_status.read_status(Request::new(v1::ReadStatusRequest {})).await
            {
                // The next report replaces one that has failed.
                timeout(REPORT_INTERVAL, StatusRelayClient::new(leader).report_status(status.into_inner()))
                    .await
                    .ok();
            }
        }
    }

    /// Reads the reports from the leader. Returns `None` if no leader answers.
    pub(super) async fn fetch(&self) -> Option<Vec<v1::ReadStatusResponse>> {
        let mut client = StatusRelayClient::new(self.cluster.control_leader_channel()?)
            .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
        let mut request = Request::new(v1::ListStatusesRequest {});
        self.cluster.label().mark_call(request.metadata_mut());
        let answer = timeout(REPORT_INTERVAL, client.list_statuses(request)).await;
        Some(answer.ok()?.ok()?.into_inner().statuses)
    }
}

#[tonic::async_trait]
impl StatusRelay for ReportedStatuses {
    async fn report_status(
        &self,
        request: Request<v1::ReadStatusResponse>,
    ) -> Result<Response<v1::ReportStatusResponse>, Status> {
        let status = request.into_inner();
        let node_id = status.node.as_ref().map_or(0, |node| node.node_id);
        if status.cluster_id[..] != self.cluster.cluster_id().0
            || self.cluster.node(NodeId(node_id)).is_none()
        {
            return Err(Status::failed_precondition(format!(
                "node {node_id} is no member of this node's cluster"
            )));
        }
        self.reports.lock().insert(node_id, (status, Instant::now()));
        Ok(Response::new(v1::ReportStatusResponse {}))
    }

    async fn list_statuses(
        &self,
        _: Request<v1::ListStatusesRequest>,
    ) -> Result<Response<v1::ListStatusesResponse>, Status> {
        let statuses = self.reports.lock().values().map(|(status, _)| status.clone()).collect();
        Ok(Response::new(v1::ListStatusesResponse { statuses }))
    }
}
