//! The Admin service: the status of this node, for operators.

use hearth_proto::v1;
use hearth_proto::v1::admin_server::Admin;
use tonic::{Request, Response, Status};

use super::directory::DirectoryService;

#[tonic::async_trait]
impl Admin for DirectoryService {
    async fn read_status(
        &self,
        _: Request<v1::ReadStatusRequest>,
    ) -> Result<Response<v1::ReadStatusResponse>, Status> {
        let s = self.store.stats();
        Ok(Response::new(v1::ReadStatusResponse {
            cluster_id: self.member.cluster_id.0.to_vec().into(),
            node: self.cluster.node(self.member.node_id),
            version: env!("CARGO_PKG_VERSION").into(),
            uptime_ms: self.started_at.elapsed().as_millis() as u64,
            pool: Some(self.pool.status()),
            groups: self.cluster.groups(),
            purge_progress: self.purger.progress(),
            drive_faults: self.store.drive_faults().iter().map(ToString::to_string).collect(),
            findings: self.observer.findings(),
            node_id: self.member.node_id.0,
            is_router: self.cluster.is_router(),
            store: Some(v1::StoreStatus {
                host_capacity_bytes: s.host_capacity_bytes,
                host_used_bytes: s.host_used_bytes,
                host_blocks: s.host_blocks,
                nvme_capacity_bytes: s.nvme_capacity_bytes,
                nvme_used_bytes: s.nvme_used_bytes,
                nvme_blocks: s.nvme_blocks,
                gets_host: s.gets_host,
                gets_nvme: s.gets_nvme,
                gets_missed: s.gets_missed,
                puts: s.puts,
                put_bytes: s.put_bytes,
                evicted_host: s.evicted_host,
                evicted_nvme: s.evicted_nvme,
                corrupt_blocks: s.corrupt_blocks,
                io_errors: s.io_errors,
                pending_writes: s.pending_writes,
                failed_extents: s.failed_extents,
            }),
        }))
    }
}
