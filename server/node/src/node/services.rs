//! Starts a node's services (gRPC, blocks and HTTP) and background tasks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::middleware;
use hearth_cluster::{Cluster, Member};
use hearth_daemon::http::{HttpServer, ServedProtocol};
use hearth_fabric::{AcceptGuard, TransportKind};
use hearth_pool_service::drain::{HandoffCheck, ProgressTracker};
use hearth_pool_service::{DataPortProbe, PoolHints, PoolService};
use hearth_proto::limits::{CONNECTIONS_MAX, SEED_CALL_VALID};
use hearth_proto::v1::admin_server::AdminServer;
use hearth_proto::v1::claims_server::ClaimsServer;
use hearth_proto::v1::directory_server::DirectoryServer;
use hearth_proto::v1::operate_server::OperateServer;
use hearth_proto::v1::pool_server::PoolServer;
use hearth_proto::v1::retention_server::RetentionServer;
use hearth_service_common::MemoryBudget;
use hearth_service_common::restart_after_panics;
use hearth_tls::Tls;
use tokio::net::TcpListener;
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::block_service::{StoreService, durable_budget};
use super::store_adapters::StoreEvictions;
use super::{Node, NodeError, listener_failed};
use crate::callers::{AccessControl, CallPermits, is_node_call, log_commands, take_turns};
use crate::grpc::{ClaimService, DirectoryService, OperateService, RetentionService, auth, unknown_method};
use crate::http::{self, ClusterView, HttpState, NodeHealth};
use crate::telemetry::metrics::transfers::TransferMetrics;
use crate::telemetry::trace_calls;

/// Memory budget for in-flight gRPC requests and responses, except those from nodes with a certificate.
const GRPC_REQUEST_BYTES_MAX: usize = 256 << 20;
/// Connections of the HTTP service. Each request router needs a few.
const HTTP_CONNECTIONS_MAX: usize = 1_024;
/// Memory budget for in-flight HTTP requests and responses.
const HTTP_REQUEST_BYTES_MAX: usize = 256 << 20;
/// Connections of the listener for health probes, and the memory for their requests.
const PROBE_CONNECTIONS_MAX: usize = 256;
const PROBE_REQUEST_BYTES_MAX: usize = 8 << 20;
/// Interval between checks for free file descriptors. Each check reports a shortage again.
const DESCRIPTOR_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const _: () = assert!(
    DESCRIPTOR_CHECK_INTERVAL.as_millis() < SEED_CALL_VALID.as_millis(),
    "the report must be repeated before it expires"
);

impl Node {
    /// Starts the gRPC and block services and the background tasks.
    pub(super) fn spawn_services(
        &mut self,
        control: TcpListener,
        data: TcpListener,
        member: Member,
    ) -> Result<(), NodeError> {
        self.spawn_grpc(control, member);
        self.spawn_router();
        self.spawn_background_tasks();
        self.spawn_block_services(data, member)?;
        self.spawn_replication();
        Ok(())
    }

    /// Starts all gRPC services, and the console's cluster view, which depends on some of them.
    fn spawn_grpc(&mut self, control: TcpListener, member: Member) {
        let directory = DirectoryService {
            cluster: self.cluster.clone(),
            store: self.store.clone(),
            pool: Arc::clone(&self.pool),
            member,
            purger: Arc::clone(&self.purger),
            observer: Arc::clone(&self.observer),
            started_at: Instant::now(),
        };
        let handoff = HandoffCheck {
            cluster: self.cluster.clone(),
            store: self.store.clone(),
            admission: self.admission.clone(),
        };
        let progress = ProgressTracker::new(handoff.clone(), Arc::clone(self.pool.counters()));
        let view = ClusterView::new(self.cluster.clone(), directory.clone(), progress.clone());
        self.spawn_cluster_view(Arc::clone(&view));

        let claims = ClaimService { cluster: self.cluster.clone(), store: self.store.clone() };
        let retention = RetentionService {
            cluster: self.cluster.clone(),
            store: self.store.clone(),
            pool: Arc::clone(&self.pool),
        };
        let operate = OperateService { cluster: self.cluster.clone(), progress, handoff };
        let pool =
            PoolService { pool: Arc::clone(&self.pool), data_threads: self.data_plane.handle().clone() };
        let routes = self
            .cluster
            .services()
            .add_service(DirectoryServer::new(directory.clone()))
            .add_service(ClaimsServer::new(claims))
            .add_service(RetentionServer::new(retention))
            .add_service(OperateServer::new(operate))
            .add_service(PoolServer::new(pool))
            .add_service(view.reported.service())
            .add_service(AdminServer::new(directory));
        let forwarded_routes = self.frontend.forwarded_routes.clone();
        let routes = self.frontend.routing.add_grpc_services(routes, member.cluster_id, forwarded_routes);

        let tls = self.cluster.tls().cloned();
        let served = serve_grpc(control, routes, tls, &self.frontend.access, self.stop.clone());
        self.tasks.spawn(async move {
            served.await;
            Ok(())
        });
    }

    /// Starts the task that does the router's work in the cluster. It receives the store's eviction records, with which the
    /// router explains misses, and the pool, which applies hints.
    fn spawn_router(&mut self) {
        let evictions = Box::new(StoreEvictions { store: self.store.clone() });
        let routing = self.frontend.routing.clone();
        routing.connect(
            self.cluster.clone(),
            evictions,
            Box::new(PoolHints { pool: Arc::clone(&self.pool) }),
        );
        self.tasks.spawn(async move {
            restart_after_panics("router", || routing.run()).await;
            Ok(())
        });
    }

    /// Starts the periodic tasks: sampling for metrics and findings, purges, the file descriptor check, and peer probes.
    fn spawn_background_tasks(&mut self) {
        let health = Arc::clone(&self.frontend.health);
        let observer = Arc::clone(&self.observer);
        self.spawn_until_stopped(async move {
            let faults = restart_after_panics("times of faults", || health.follow_faults());
            let findings = restart_after_panics("samples for findings", || observer.run());
            futures::future::join(faults, findings).await;
        });

        let purger = Arc::clone(&self.purger);
        let cluster = self.cluster.clone();
        self.spawn_until_stopped(async move {
            let descriptors = restart_after_panics("check of descriptors", || watch_descriptors(&cluster));
            futures::future::join(purger.run(), descriptors).await;
        });

        let probe = DataPortProbe(self.cluster.clone());
        self.spawn_until_stopped(async move {
            restart_after_panics("probes of data ports", || probe.0.probe_data_ports(&probe)).await;
        });
    }

    /// Starts the task that collects the status of all nodes for the console.
    fn spawn_cluster_view(&mut self, view: Arc<ClusterView>) {
        let stop = self.stop.clone();
        self.frontend.console.set_cluster(Arc::clone(&view));
        let collect = async move {
            stop.run_until_cancelled(restart_after_panics("view of the cluster", || view.run())).await;
            Ok(())
        };
        self.tasks.spawn_on(collect, self.threads.handlers.handle());
    }

    /// Starts the block service on each transport: TCP, and RDMA and shared memory if available.
    fn spawn_block_services(&mut self, data: TcpListener, member: Member) -> Result<(), NodeError> {
        let durable_budget = durable_budget(&self.store);
        self.frontend.health.add_budget("durable_puts", durable_budget.clone());

        let service = self.store_service(TransportKind::Tcp, member, &durable_budget);
        let served = self.data_plane.serve(data, service, self.stop.clone())?;
        self.tasks.spawn(join_block_service(served));

        if let Some(nics) = &self.nics {
            let service = self.store_service(TransportKind::Rdma, member, &durable_budget);
            let served = self.data_plane.serve_rdma(nics.listener(), service, self.stop.clone());
            self.tasks.spawn(join_block_service(served));
        }

        if let Some(dir) = &self.socket_dir {
            let service = self.store_service(TransportKind::Shm, member, &durable_budget);
            match self.data_plane.serve_shm(dir, &self.addresses, service, self.stop.clone()) {
                Ok(served) => {
                    self.tasks.spawn(join_block_service(served));
                }
                // Clients on this host use TCP instead (INV-HARMLESS).
                Err(error) => tracing::warn!(
                    %error, dir = %dir.display(),
                    "cannot share memory with clients on this host, which use TCP instead; choose another \
                     directory with --socket-dir"
                ),
            }
        }
        Ok(())
    }

    /// Returns the block service for one transport.
    fn store_service(
        &self,
        transport: TransportKind,
        member: Member,
        durable_budget: &MemoryBudget,
    ) -> Arc<StoreService> {
        Arc::new(StoreService {
            transport,
            metrics: TransferMetrics::new(transport.as_str()),
            store: self.store.clone(),
            access: self.frontend.access.clone(),
            admission: self.admission.clone(),
            cluster: self.cluster.clone(),
            announce_timeout: self.announce_timeout,
            member,
            pool: Arc::clone(&self.pool),
            purger: Arc::clone(&self.purger),
            durable_budget: durable_budget.clone(),
            numa_runtimes: self.data_plane.numa_runtimes(),
        })
    }

    /// Starts two tasks on the data plane threads: the pool, which copies and moves blocks to other nodes, and a loop that
    /// monitors the host's RDMA devices.
    fn spawn_replication(&mut self) {
        if let Some(nics) = self.nics.clone() {
            self.spawn_optional(
                "this node no longer notices changes of its RDMA devices",
                nics.follow(self.cluster.clone()),
            );
        }
        self.spawn_optional(
            "the pool failed: this node sends no further copies and keeps its last quotas",
            Arc::clone(&self.pool).run(),
        );
    }

    /// Starts work on the data plane that runs until the node stops, and that the node can serve without. If the work
    /// panics, the node logs the text `failure` and continues.
    fn spawn_optional(&mut self, failure: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        let worker = self.data_plane.spawn(async move {
            stop.run_until_cancelled(work).await;
        });

        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            if let Err(error) = worker.await {
                tracing::error!(%error, "{failure}, but still serves its blocks");
                // Engines do not depend on this work (INV-HARMLESS), and returning from this task would stop the node.
                stop.cancelled().await;
            }
            Ok(())
        });
    }
}

/// Waits for a transport's block service to stop. Fails if its task panicked or was aborted.
async fn join_block_service(served: impl Future<Output = Result<(), JoinError>>) -> Result<(), NodeError> {
    served.await.map_err(|error| listener_failed("block", &error))
}

/// Serves gRPC calls until `stop` is cancelled and all have completed.
pub(super) fn serve_grpc(
    listener: TcpListener,
    routes: Routes,
    tls: Option<Tls>,
    access: &AccessControl,
    stop: CancellationToken,
) -> impl Future<Output = ()> + use<> {
    let server = HttpServer {
        service: "gRPC",
        tls,
        public_tls: None,
        protocol: ServedProtocol::Grpc { is_node_call },
        connections_max: CONNECTIONS_MAX,
        request_bytes_max: GRPC_REQUEST_BYTES_MAX,
        limits_read_bodies: false,
    };
    let authorize = middleware::from_fn_with_state(access.clone(), auth::authorize);
    let explain = middleware::from_fn(unknown_method::explain);
    let admit = middleware::from_fn_with_state(Arc::new(CallPermits::new()), take_turns);
    let trace = middleware::from_fn(trace_calls);
    let log = middleware::from_fn_with_state(access.clone(), log_commands);
    // A request passes these layers from left to right.
    server.serve(listener, routes.into_axum_router().layer((trace, admit, log, authorize, explain)), stop)
}

/// Returns the future that serves the HTTP routes until `stop` is cancelled and all requests have completed.
pub(super) fn serve_http(
    listener: TcpListener,
    state: HttpState,
    tls: Option<Tls>,
    stop: CancellationToken,
) -> impl Future<Output = Result<(), NodeError>> + use<> {
    let server = HttpServer {
        service: "HTTP",
        tls,
        public_tls: None,
        protocol: ServedProtocol::Http,
        connections_max: HTTP_CONNECTIONS_MAX,
        request_bytes_max: HTTP_REQUEST_BYTES_MAX,
        limits_read_bodies: false,
    };
    let served = server.serve(listener, http::routes(state).layer(middleware::from_fn(trace_calls)), stop);
    async move {
        served.await;
        Ok(())
    }
}

/// Serves only the health probes, until `stop` is cancelled. The listener has no TLS, so that no probe waits for the
/// handshakes of other callers.
pub(super) async fn serve_probes(
    listener: TcpListener,
    health: Arc<NodeHealth>,
    stop: CancellationToken,
) -> Result<(), NodeError> {
    let server = HttpServer {
        service: "probes",
        tls: None,
        public_tls: None,
        protocol: ServedProtocol::Http,
        connections_max: PROBE_CONNECTIONS_MAX,
        request_bytes_max: PROBE_REQUEST_BYTES_MAX,
        limits_read_bodies: false,
    };
    // A socket's events are delivered by the runtime that registered it, so the listener is registered again with this
    // task's runtime.
    let listener = listener.into_std().and_then(TcpListener::from_std);
    let listener = listener.map_err(|error| listener_failed("probe", &error))?;
    server.serve(listener, http::probe_routes(health), stop).await;
    Ok(())
}

/// Reports to the cluster whenever the gRPC port has no file descriptor for a new connection. Never returns.
async fn watch_descriptors(cluster: &Cluster) {
    loop {
        tokio::time::sleep(DESCRIPTOR_CHECK_INTERVAL).await;
        if !AcceptGuard::essential("gRPC").has_descriptor() {
            cluster.report_exhaustion();
        }
    }
}
