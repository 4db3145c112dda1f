//! The Admin service: the status of this node.

use hearth_proto::v1;
use hearth_proto::v1::admin_server::Admin;
use hearth_store::StoreStats;
use tonic::{Request, Response, Status};

use super::auth::tenant_of;
use super::directory::DirectoryService;

impl Admin for DirectoryService {
    async fn read_status(
        &self,
        request: Request<v1::ReadStatusRequest>,
    ) -> Result<Response<v1::ReadStatusResponse>, Status> {
        let status = match tenant_of(&request) {
            Some(namespace) => self.tenant_status(namespace),
            None => self.full_status(),
        };
        Ok(Response::new(status))
    }
}

impl DirectoryService {
    /// Returns the part of the status that every caller may read.
    fn identity(&self) -> v1::ReadStatusResponse {
        v1::ReadStatusResponse {
            cluster_id: self.member.cluster_id.0.to_vec().into(),
            node_id: self.member.node_id.0,
            node: self.cluster.node(self.member.node_id),
            version: env!("CARGO_PKG_VERSION").into(),
            ..Default::default()
        }
    }

    /// Returns the status for the tenant with this name, which reveals nothing about other namespaces (INV-TENANT).
    fn tenant_status(&self, namespace: &str) -> v1::ReadStatusResponse {
        let own_id = self.cluster.find_namespace(namespace).map(|id| id.0);
        let usage = self.observer.usage.read();
        let own_usage = usage.iter().filter(|usage| Some(usage.namespace_id) == own_id);
        v1::ReadStatusResponse {
            namespaces: own_usage.map(|usage| v1::NamespaceUsage { displaced_bytes: 0, ..*usage }).collect(),
            findings: self.observer.tenant_findings(namespace),
            ..self.identity()
        }
    }

    fn full_status(&self) -> v1::ReadStatusResponse {
        let stats = self.store.stats();
        v1::ReadStatusResponse {
            uptime_ms: self.started_at.elapsed().as_millis() as u64,
            pool: Some(self.pool.usage.status()),
            hit_rates: self.pool.hit_rates.curve(),
            groups: self.cluster.groups(),
            purge_progress: Some(self.purger.progress()),
            drive_faults: self.store.drive_faults().iter().map(ToString::to_string).collect(),
            findings: self.observer.findings(),
            is_router: self.cluster.is_router(),
            store: Some(self.store_status(&stats)),
            namespaces: self.observer.usage.read().to_vec(),
            ..self.identity()
        }
    }

    fn store_status(&self, stats: &StoreStats) -> v1::StoreStatus {
        v1::StoreStatus {
            host_capacity_bytes: stats.host_capacity_bytes,
            host_used_bytes: stats.host_used_bytes,
            host_blocks: stats.host_blocks,
            nvme_capacity_bytes: stats.nvme_capacity_bytes,
            nvme_used_bytes: stats.nvme_used_bytes,
            nvme_blocks: stats.nvme_blocks,
            gets_host: stats.gets_host,
            gets_nvme: stats.gets_nvme,
            gets_missed: stats.gets_missed,
            puts: stats.puts,
            put_bytes: stats.put_bytes,
            evicted_host: stats.evicted_host,
            evicted_nvme: stats.evicted_nvme,
            corrupt_blocks: stats.corrupt_blocks,
            io_errors: stats.io_errors,
            pending_writes: stats.pending_writes,
            failed_extents: stats.failed_extents,
            nvme_written_bytes: stats.nvme_written_bytes,
            drive_writes_per_day: self.observer.wear(stats).per_day(),
            write_budget_bytes: self.observer.write_budget_bytes(),
            deferred_blocks: stats.deferred_blocks,
            unwritten_blocks: stats.unwritten_blocks,
        }
    }
}
