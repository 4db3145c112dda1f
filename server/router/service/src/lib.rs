//! The cluster's router, which selects the worker for a request based on what workers hold and how busy they are.
//!
//! This crate connects the pure parts of the `hearth_router` crate with the network. The state has four owners: the catalog
//! tracks the workers' blocks, the fleet tracks their speed and utilization, the registry tracks the publishers whose events
//! are followed, and the engine table tracks the engines that use Hearth. Stored blocks are looked up in the node's copy of
//! the directory.
//!
//! Every call runs in its caller's namespace, and each owner keeps the namespaces apart (INV-TENANT).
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
//! 2. after it has joined, serves [`Routing::add_grpc_services`] and calls [`Routing::connect`] with its [`Cluster`],
//!    an [`EvictionSource`] and a [`HintTarget`], and then spawns [`Routing::run`];
//! 3. calls [`describe_metrics`] once, and [`Routing::refresh_metrics`] before each metrics export;
//! 4. stops the router by cancelling the token passed to [`Routing::new`] and awaiting [`Routing::close`].
//!
//! # Parts
//!
//! Each part refers only to the parts that it needs, all of them further down in this table.
//!
//! | type | task |
//! |---|---|
//! | `Forwarder` | decides which node serves a call |
//! | `Registry` | follows the registered engines' KV events |
//! | `Hinter` | passes the hints for a prompt to the nodes with its blocks |
//! | `Placer`, `Explainer` | select a worker, and explain a miss with other nodes' records |
//! | `PrefixLookup` | finds the chain prefix that workers and nodes hold |
//! | `StoreLookup`, `MissCauses` | read the directory, and this node's eviction records |
//! | `EngineReports` | owns the engine table, and passes measurements to the fleet |
//! | `RecentUsage`, `RouterMetrics` | count requests for the console and for Prometheus |
//! | `LocalNode` | gives access to this node's cluster, store and clock |
//!
//! # Modules
//!
//! | module | content |
//! |---|---|
//! | `api` | the `Router` service, over gRPC and as JSON, and the `Engines` service |
//! | `compat` | routes compatible with Mooncake's conductor and Dynamo's indexer |
//! | `ingest` | engine reports, engine connections, and KV event processing |
//! | `forwarding` | calls that reach a node which is not the router |
//! | `tenancy` | partition names, per-namespace fleets, and the budgets that namespaces share |
//! | `usage` | recent prefixes, sessions and misses, for the web console |

mod api;
mod compat;
mod error;
mod forwarding;
mod http;
mod ingest;
mod json;
mod metrics;
mod node;
mod tenancy;
mod usage;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use axum::middleware::from_fn_with_state;
use futures::future::BoxFuture;
use hearth_cluster::Cluster;
use hearth_proto::ClusterId;
use hearth_proto::limits::{GRPC_MESSAGE_BYTES_MAX, ROUTER_REQUEST_BYTES_MAX};
use hearth_proto::router::engines_server::EnginesServer;
use hearth_proto::router::router_server::RouterServer;
use hearth_proto::router::{Chain, ExplainMissRequest, ExplainMissResponse, MissReason, ServedModel};
pub use hearth_proto::router_nodes::PlacedWorker;
use hearth_proto::router_nodes::router_nodes_server::RouterNodesServer;
use hearth_router::catalog::{Catalog, CatalogSettings};
use hearth_service_common::run_blocking;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

pub use self::api::EXPLAIN_TIMEOUT;
use self::api::{EnginesApi, Explainer, Hinter, MissCauses, Placer, PrefixLookup, RouterApi, StoreLookup};
use self::compat::dump::Dumps;
use self::forwarding::{Forwarder, RouterNodesService, forward_http};
use self::http::limit_bodies;
pub use self::http::local_http_routes;
pub use self::http::openapi::openapi_document;
pub use self::ingest::RunningEngine;
use self::ingest::{EngineReports, Registry};
use self::metrics::RouterMetrics;
pub use self::metrics::describe_metrics;
use self::node::LocalNode;
pub use self::node::{EvictionSource, HintTarget, PrefetchCall};
use self::tenancy::Fleets;
use self::usage::RecentUsage;
pub use self::usage::UsageReport;

/// Largest request that is parsed on the thread that receives it. Larger ones would delay other requests.
const ROUTER_SHORT_REQUEST_BYTES: usize = 64 << 10;

/// The router's interface to its node. It creates and connects the router's components, which clones share.
#[derive(Clone)]
pub struct Routing {
    node: Arc<LocalNode>,
    catalog: Arc<Catalog>,
    fleets: Arc<Fleets>,
    metrics: Arc<RouterMetrics>,
    usage: Arc<RecentUsage>,
    registry: Arc<Registry>,
    dumps: Dumps,
    api: RouterApi,
}

/// The router's clock, in milliseconds since the node started.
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

    /// Converts a time on this clock to Unix time. Later system clock adjustments do not affect the result.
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
    /// Creates a router that follows no publisher yet. `bytes_max` is the memory budget for its worker block index. Its tasks
    /// run on `threads`, until `stop` is cancelled.
    pub fn new(bytes_max: usize, threads: Handle, stop: CancellationToken) -> Self {
        let random_seed: [u64; 2] = uuid::Uuid::new_v4().as_u64_pair().into();
        let catalog = Arc::new(Catalog::new(CatalogSettings::new(bytes_max, random_seed)));
        let fleets = Arc::new(Fleets::default());
        let node = Arc::new(LocalNode::new());
        let metrics = Arc::new(RouterMetrics::new(Arc::clone(&node), bytes_max));
        let usage = Arc::new(RecentUsage::new(Arc::clone(&node)));
        let dumps = Dumps::new(Arc::clone(&catalog), stop.clone());

        let reports = Arc::new(EngineReports::new(
            Arc::clone(&node),
            Arc::clone(&catalog),
            Arc::clone(&fleets),
            Arc::clone(&metrics),
        ));
        let registry = Arc::new(Registry::new(
            Arc::clone(&node),
            Arc::clone(&catalog),
            Arc::clone(&fleets),
            Arc::clone(&reports),
            Arc::clone(&usage),
            threads.clone(),
            stop.clone(),
        ));

        let causes = MissCauses { node: Arc::clone(&node) };
        let lookup = Arc::new(PrefixLookup {
            node: Arc::clone(&node),
            catalog: Arc::clone(&catalog),
            store: StoreLookup { node: Arc::clone(&node), reports: Arc::clone(&reports) },
            causes: causes.clone(),
            metrics: Arc::clone(&metrics),
            usage: Arc::clone(&usage),
        });
        let placer = Arc::new(Placer {
            lookup: Arc::clone(&lookup),
            causes: causes.clone(),
            fleets: Arc::clone(&fleets),
            metrics: Arc::clone(&metrics),
            usage: Arc::clone(&usage),
        });
        let hinter = Arc::new(Hinter::new(Arc::clone(&node), Arc::clone(&placer), threads, stop));
        let explainer =
            Arc::new(Explainer::new(Arc::clone(&node), Arc::clone(&catalog), Arc::clone(&lookup), causes));
        let forwarder = Arc::new(Forwarder::new(Arc::clone(&node), Arc::clone(&registry)));
        let api = RouterApi { forwarder, lookup, placer, hinter, reports, explainer };
        Self { node, catalog, fleets, metrics, usage, registry, dumps, api }
    }

    /// Creates a router without a node.
    #[cfg(test)]
    fn standalone() -> Self {
        static THREADS: std::sync::OnceLock<tokio::runtime::Runtime> = std::sync::OnceLock::new();
        let threads = THREADS.get_or_init(|| {
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
        });
        Self::new(usize::MAX, threads.handle().clone(), CancellationToken::new())
    }

    /// Connects the router to this node's cluster, eviction records and hint target.
    pub fn connect(
        &self,
        cluster: Cluster,
        evictions: Box<dyn EvictionSource>,
        hint_target: Box<dyn HintTarget>,
    ) {
        self.node.connect(cluster, evictions, hint_target);
    }

    /// Follows the registered engines whenever this node is the router, until the node stops. The caller may run this
    /// again after a panic.
    pub fn run(&self) -> BoxFuture<'_, ()> {
        // An `async fn` would be compiled again in the caller's crate.
        Box::pin(self.registry.follow_registrations())
    }

    /// Adds the gRPC services `Router`, `Engines` and `RouterNodes` to `routes`. They do not check caller permissions.
    /// `http_routes` serve the HTTP requests that other nodes forward, and must not forward them again.
    pub fn add_grpc_services(
        &self,
        routes: Routes,
        cluster_id: ClusterId,
        http_routes: axum::Router,
    ) -> Routes {
        let router = RouterServer::new(self.api.clone());
        let engines = EnginesServer::new(EnginesApi {
            node: Arc::clone(&self.node),
            forwarder: Arc::clone(&self.api.forwarder),
            reports: Arc::clone(&self.api.reports),
        });
        let nodes = RouterNodesServer::new(RouterNodesService {
            node: Arc::clone(&self.node),
            forwarder: Arc::clone(&self.api.forwarder),
            reports: Arc::clone(&self.api.reports),
            cluster_id,
            http_routes,
        });
        routes
            .add_service(router.max_decoding_message_size(ROUTER_REQUEST_BYTES_MAX))
            .add_service(engines.max_decoding_message_size(ROUTER_REQUEST_BYTES_MAX))
            .add_service(nodes.max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX))
    }

    /// Returns the HTTP routes that only the router can serve. They do not check caller permissions, and require a
    /// `CallerNamespace` extension on each request.
    pub fn http_routes(&self) -> axum::Router {
        let compatible =
            compat::routes(Arc::clone(&self.registry), Arc::clone(&self.api.lookup), self.dumps.clone());
        limit_bodies(api::routes(self.api.clone()).merge(compatible))
    }

    /// Returns routes that serve requests with `routes` while this node is the router, and forward them otherwise.
    pub fn with_forwarding(&self, routes: axum::Router) -> axum::Router {
        limit_bodies(routes.route_layer(from_fn_with_state(Arc::clone(&self.api.forwarder), forward_http)))
    }

    /// Waits until all tasks that follow publishers have exited. The caller must first cancel the token that it passed to
    /// [`Routing::new`].
    pub async fn close(&self) {
        self.registry.close().await;
    }

    /// Copies the current catalog, fleet and engine metrics to the exporter.
    pub fn refresh_metrics(&self) {
        let engine_states: Vec<_> = self.running_engines().iter().map(RunningEngine::state).collect();
        self.metrics.refresh(&self.catalog, &self.fleets, &engine_states);
        self.registry.refresh_metrics();
    }

    /// Returns the served models in all namespaces. Only the router knows their engine and token counts.
    pub fn served_models(&self) -> Vec<ServedModel> {
        self.api.reports.served_models()
    }

    /// Returns the running engines in all namespaces, with their problems. The result is empty unless this node is the
    /// router.
    pub fn running_engines(&self) -> Vec<RunningEngine> {
        self.api.reports.running_engines()
    }

    /// Returns the running engines in the named namespace.
    pub fn running_engines_in(&self, namespace: &str) -> Vec<RunningEngine> {
        self.api.reports.running_engines_in(namespace)
    }

    /// Returns a message for each model whose running engines hash prompts in a way that the router cannot reproduce.
    pub fn models_with_unknown_hashes(&self) -> Vec<String> {
        self.api.reports.models_with_unknown_hashes()
    }

    /// Describes the latest system prompt that a gateway could not retain within its budget, if there is a recent one.
    pub fn unretained_prompt(&self) -> Option<String> {
        self.usage.unretained_prompt()
    }

    /// Describes each registered engine whose KV events do not arrive: its name, its address and the cause.
    pub async fn disconnected_engines(&self) -> Vec<String> {
        self.registry.disconnected_engines().await
    }

    /// Number of blocks that the router has evicted from its index to free memory, counted once for each worker.
    pub fn evicted_blocks(&self) -> u64 {
        self.catalog.evicted().copies
    }

    /// Returns the most used prefixes, the latest sessions and misses, and the number of workers.
    pub async fn usage_report(&self) -> UsageReport {
        let workers = self.registry.workers().await;
        self.usage.report(workers.into_iter().map(|worker| worker.partition))
    }

    /// Drops expired miss examples, so that no prompt stays in memory for long.
    pub fn expire_miss_examples(&self) {
        self.usage.expire_miss_examples();
    }

    /// Runs `ExplainMiss` on the chain from the latest miss with this reason.
    ///
    /// # Errors
    /// A human-readable message if there is no such chain, or if the router cannot explain it now.
    pub async fn explain_latest_miss(
        &self,
        reason: MissReason,
        deadline: Instant,
    ) -> Result<ExplainMissResponse, String> {
        let chain = self.usage.latest_miss(reason);
        let (namespace, chain) =
            chain.ok_or("the prompt of this miss is too old or too long; use `hearth explain`")?;
        let explaining = self.api.explainer.explain(
            namespace,
            move || Ok(ExplainMissRequest { chain: Some(Chain::clone(&chain)) }),
            deadline,
        );
        explaining.await.map_err(|error| error.to_string())
    }
}
