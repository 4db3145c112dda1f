//! Router of a cluster: it selects the worker for a request from what workers hold and how busy they are.
//!
//! This crate connects the pure parts of the `hearth_router` crate with the network. The state has four
//! owners: the catalog knows the blocks of the workers, the fleet their speed and load, the registry the
//! publishers whose events are followed, and the engine table the engines that use Hearth. Stored blocks are looked up
//! in the node's copy of the directory.
//!
//! One directory node is the router ([`Cluster::router`]). Only that node follows the engines and holds this state. All
//! other nodes forward their calls to it.
//!
//! # Interface to the node
//!
//! The crate opens no port and checks no permissions; `hearth-server` does both. A node
//!
//! 1. creates a [`Routing`], and serves [`local_http_routes`] and [`Routing::http_routes`], the latter through
//!    [`Routing::with_forwarding`];
//! 2. after it has joined, serves [`Routing::add_grpc_services`] and spawns [`Routing::run`] with its [`Cluster`] and
//!    an [`EvictionSource`];
//! 3. calls [`describe_metrics`] once, and [`Routing::refresh_metrics`] before each export of the metrics;
//! 4. stops the router by cancelling the token of [`Routing::new`] and awaiting [`Routing::close`].
//!
//! # Modules
//!
//! | module | content |
//! |---|---|
//! | `api` | the `Router` service, over gRPC and as JSON, and the `Engines` service |
//! | `compat` | routes of Mooncake's conductor and Dynamo's indexer |
//! | `ingest` | reports of engines, connections to them, and the application of their KV events |
//! | `forwarding` | calls that reach a node which is not the router |
//! | `usage` | recent prefixes, sessions and misses, for the web console |

mod api;
mod compat;
mod error;
mod forwarding;
mod http;
mod ingest;
mod json;
mod metrics;
mod openapi;
mod partition_names;
mod usage;

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use hearth_cluster::Cluster;
use hearth_proto::limits::{GRPC_MESSAGE_BYTES_MAX, ROUTER_REQUEST_BYTES_MAX};
use hearth_proto::router::engines_server::EnginesServer;
use hearth_proto::router::router_server::RouterServer;
use hearth_proto::router_nodes::EvictionRecord;
pub use hearth_proto::router_nodes::PlacedWorker;
use hearth_proto::router_nodes::router_nodes_server::RouterNodesServer;
use hearth_proto::{BlockId, ClusterId};
use hearth_router::catalog::{Catalog, CatalogSettings};
use hearth_router::placement;
use hearth_router::workers::Fleet;
use hearth_service_common::run_blocking;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

pub use self::api::EXPLAIN_TIMEOUT;
use self::api::{EnginesApi, RouterApi};
use self::forwarding::{RouterConnection, RouterNodesService};
pub use self::http::local_http_routes;
use self::ingest::{EngineTable, Registry};
pub use self::metrics::describe_metrics;
pub use self::openapi::openapi_document;
pub use self::usage::UsageReport;

/// Largest request that is parsed on the thread that receives it. Larger ones would delay other requests.
const ROUTER_SHORT_REQUEST_BYTES: usize = 64 << 10;
/// Largest number of concurrent dumps.
const DUMPS_MAX: usize = 4;
/// Largest number of concurrent explanations, because each one calls other nodes.
const EXPLAINS_MAX: usize = 16;

/// Handle of the router. Clones share its state.
#[derive(Clone)]
pub struct Routing(Arc<RoutingInner>);

/// The block store of this node, as far as the router needs it: to explain why a block is missing.
pub trait EvictionSource: Send + Sync {
    /// Returns one record for each block, in the order of `blocks`. The record is empty if the store knows of no
    /// eviction of the block. Every lookup with a miss calls this method, so it must not wait for I/O.
    fn eviction_records(&self, blocks: &[BlockId]) -> Vec<EvictionRecord>;
}

struct RoutingInner {
    catalog: Arc<Catalog>,
    /// Memory limit of the catalog.
    bytes_max: usize,
    metrics: metrics::RouterMetrics,
    fleet: Mutex<Fleet>,
    engines: Mutex<EngineTable>,
    usage: Mutex<usage::UsageTables>,
    clock: Clock,
    registry: Registry,
    /// The connection over which this node has last forwarded a call.
    router_connection: Mutex<Option<Arc<RouterConnection>>>,
    /// Set once the node has joined its cluster.
    cluster: OnceLock<Cluster>,
    /// Set together with `cluster`.
    evictions: OnceLock<Box<dyn EvictionSource>>,
    explain_permits: Arc<Semaphore>,
    dump_permits: Arc<Semaphore>,
    /// Threads that process KV events. They are separate, so that a burst does not delay Raft.
    threads: Handle,
    stop: CancellationToken,
}

/// Clock of the router, in milliseconds since the start of the node.
#[derive(Clone, Copy, Debug)]
struct Clock {
    started_at: Instant,
    started_unix_ms: u64,
}

impl Clock {
    fn start() -> Self {
        Self { started_at: Instant::now(), started_unix_ms: unix_ms() }
    }

    fn now_ms(self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Converts a time of this clock to an `Instant`.
    fn instant(self, at_ms: u64) -> Instant {
        self.started_at + Duration::from_millis(at_ms)
    }

    /// Converts a time of this clock to Unix time. The result does not depend on later adjustments of
    /// the system clock.
    fn unix_ms_at(self, at_ms: u64) -> u64 {
        self.started_unix_ms.saturating_add(at_ms)
    }
}

/// Current Unix time in milliseconds. The expiry of reservations uses it.
fn unix_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    since_epoch.as_millis() as u64
}

/// Returns a text field of a protobuf message, or `None` if it is empty, which stands for an absent value.
fn non_empty(text: &str) -> Option<&str> {
    if text.is_empty() { None } else { Some(text) }
}

/// Runs `work` for a request of `request_bytes` bytes, and returns its result. A large request runs on a thread for
/// blocking work, so that it does not delay other requests.
async fn run_request<T: Send + 'static>(
    request_bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if request_bytes > ROUTER_SHORT_REQUEST_BYTES { run_blocking(work).await } else { work() }
}

impl Routing {
    /// Creates a router that follows no publisher yet. `bytes_max` is the memory budget of its index of the workers'
    /// blocks. Its tasks run on `threads`, and end when `stop` is cancelled.
    pub fn new(bytes_max: usize, threads: Handle, stop: CancellationToken) -> Self {
        let random_seed: [u64; 2] = uuid::Uuid::new_v4().as_u64_pair().into();
        let settings = CatalogSettings::new(bytes_max, random_seed);
        Self(Arc::new(RoutingInner {
            catalog: Arc::new(Catalog::new(settings)),
            bytes_max,
            metrics: metrics::RouterMetrics::new(),
            fleet: Mutex::new(Fleet::new(placement::PlacementSettings::default())),
            engines: Mutex::default(),
            usage: Mutex::default(),
            clock: Clock::start(),
            registry: Registry::default(),
            router_connection: Mutex::default(),
            cluster: OnceLock::new(),
            evictions: OnceLock::new(),
            explain_permits: Arc::new(Semaphore::new(EXPLAINS_MAX)),
            dump_permits: Arc::new(Semaphore::new(DUMPS_MAX)),
            threads,
            stop,
        }))
    }

    /// Creates a router without a node.
    #[cfg(test)]
    fn standalone() -> Self {
        static THREADS: OnceLock<tokio::runtime::Runtime> = OnceLock::new();
        let threads = THREADS.get_or_init(|| {
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
        });
        Self::new(usize::MAX, threads.handle().clone(), CancellationToken::new())
    }

    /// Connects this node with its cluster. The returned future follows the registered engines whenever this node is
    /// the router, until the node stops.
    pub fn run(self, cluster: Cluster, evictions: Box<dyn EvictionSource>) -> BoxFuture<'static, ()> {
        // The node calls this function once, so the cells are empty.
        let _ = self.0.evictions.set(evictions);
        let _ = self.0.cluster.set(cluster);
        // An `async fn` would be compiled again in the caller's crate.
        Box::pin(async move { self.follow_registrations().await })
    }

    /// Adds the gRPC services `Router`, `Engines` and `RouterNodes` to `routes`. They do not check the permissions of callers.
    /// `http_routes` answer the HTTP requests that other nodes forward, and must not forward them again.
    pub fn add_grpc_services(
        &self,
        routes: Routes,
        cluster_id: ClusterId,
        http_routes: axum::Router,
    ) -> Routes {
        let router = RouterServer::new(RouterApi { routing: self.clone() });
        let engines = EnginesServer::new(EnginesApi { routing: self.clone() });
        let nodes =
            RouterNodesServer::new(RouterNodesService { routing: self.clone(), cluster_id, http_routes });
        routes
            .add_service(router.max_decoding_message_size(ROUTER_REQUEST_BYTES_MAX))
            .add_service(engines)
            .add_service(nodes.max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX))
    }

    /// Discards all reservations, sessions, reports and usage.
    fn reset_placement(&self) {
        *self.fleet() = Fleet::new(placement::PlacementSettings::default());
        *self.engines() = EngineTable::default();
        *self.0.usage.lock() = usage::UsageTables::default();
    }

    fn catalog(&self) -> &Arc<Catalog> {
        &self.0.catalog
    }

    fn metrics(&self) -> &metrics::RouterMetrics {
        &self.0.metrics
    }

    fn cluster(&self) -> Option<&Cluster> {
        self.0.cluster.get()
    }

    fn evictions(&self) -> Option<&dyn EvictionSource> {
        self.0.evictions.get().map(Box::as_ref)
    }

    fn fleet(&self) -> MutexGuard<'_, Fleet> {
        self.0.fleet.lock()
    }

    fn engines(&self) -> MutexGuard<'_, EngineTable> {
        self.0.engines.lock()
    }

    fn clock(&self) -> Clock {
        self.0.clock
    }

    fn now_ms(&self) -> u64 {
        self.0.clock.now_ms()
    }

    fn dump_permits(&self) -> Arc<Semaphore> {
        Arc::clone(&self.0.dump_permits)
    }

    fn explain_permits(&self) -> Arc<Semaphore> {
        Arc::clone(&self.0.explain_permits)
    }

    fn threads(&self) -> &Handle {
        &self.0.threads
    }

    fn stop(&self) -> &CancellationToken {
        &self.0.stop
    }
}
