//! The engine fleet: which engines exist, which respond, and which models they serve.

mod capacity;
mod discovery;
mod followed_engine;
mod model_files;
mod served_model;
mod shared_queues;
mod shared_secret;

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::HeaderValue;
use hearth_client::Client;
use parking_lot::{Mutex, RwLock};
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::engines::{Engine, SilenceLimits};
use crate::placement::{Placement, RankSettings};
pub use capacity::StoreCapacity;
pub use discovery::NamedEngine;
use discovery::Resolver;
use model_files::ModelFiles;
pub use served_model::ServedModel;
use served_model::{DepartedEngine, EngineServing};
use shared_queues::share_queues;
pub use shared_secret::SharedSecret;

/// Interval for engine health checks, host name resolution, and node capacity reads. A health check also reports the engine
/// to the router.
const INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which the queues of a busy engine are read.
const QUEUE_INTERVAL: Duration = Duration::from_secs(1);

/// Which engines the gateway uses, and how it reaches them.
#[derive(Debug, Clone, PartialEq)]
pub struct FleetSettings {
    /// The engines as the operator named them, before host names are resolved.
    pub engines: Vec<NamedEngine>,
    /// The header `Authorization` of all requests to engines.
    pub authorization: Option<HeaderValue>,
    /// The authorities that sign the certificates of engines. If there are none, the public ones do.
    pub authorities: Vec<CertificateDer<'static>>,
    /// Directory with the tokenizer and the template, or with a subdirectory for each model.
    pub model_folder: Option<PathBuf>,
    /// Per-rank engine limits.
    pub ranks: RankSettings,
    /// For how long an engine that has requests may show no progress.
    pub silence_limits: SilenceLimits,
}

/// All engines and models.
pub struct Fleet {
    /// The capacity of Hearth's nodes.
    pub capacity: StoreCapacity,
    /// The secret of the tenants' default salts.
    pub salt_secret: SharedSecret,
    hearth: Option<Client>,
    /// Replaces the default time for which a request waits for the router.
    router_timeout: Option<Duration>,
    models: RwLock<HashMap<String, Arc<ServedModel>>>,
    /// Each model's placement, keyed by its name and its base model's name. It stays as long as requests use it.
    placements: Mutex<HashMap<(String, String), Arc<Placement>>>,
    /// The configured engines, including those that have never responded.
    engines: Mutex<Vec<Arc<Engine>>>,
    files: ModelFiles,
}

/// What [`Fleet::follow`] keeps of a [`FollowedEngine`](followed_engine::FollowedEngine) whose task runs.
struct EngineHandle {
    engine: Arc<Engine>,
    /// Cancelled when the engine leaves the settings.
    removed: CancellationToken,
}

impl Fleet {
    /// Returns a fleet without engines. `hearth` is the client for Hearth's nodes; without it, requests are placed
    /// without the router. `router_timeout` replaces the default time for which a request waits for the router.
    pub fn new(hearth: Option<Client>, router_timeout: Option<Duration>) -> Self {
        Self {
            capacity: StoreCapacity::default(),
            salt_secret: SharedSecret::random(),
            hearth,
            router_timeout,
            models: RwLock::default(),
            placements: Mutex::default(),
            engines: Mutex::default(),
            files: ModelFiles::default(),
        }
    }

    /// Returns a model or an adapter by its name in requests.
    pub fn model(&self, name: &str) -> Option<Arc<ServedModel>> {
        self.models.read().get(name).cloned()
    }

    /// All model names, in alphabetical order.
    pub fn names(&self) -> Vec<String> {
        let mut names: Vec<_> = self.models.read().keys().cloned().collect();
        names.sort_unstable();
        names
    }

    /// Whether one of the `allowed` engines serves no model yet, usually because it is still starting. Such an engine may
    /// later serve a model that is unknown now. An empty list allows all engines.
    pub fn has_starting_engine(&self, allowed: &[String]) -> bool {
        let engines = self.engines.lock().clone();
        let models = self.models.read();
        for engine in engines.iter().filter(|engine| engine.is_among(allowed)) {
            let serves_a_model = models.values().any(|model| model.has_engine(engine));
            if !serves_a_model {
                return true;
            }
        }
        false
    }

    /// Updates the gauges for engines that are up or down, and for requests that run or wait. Call it before the metrics are
    /// rendered.
    pub fn refresh_metrics(&self) {
        let engines = self.engines.lock().clone();
        let up = engines.iter().filter(|engine| engine.is_available()).count();
        metrics::gauge!("hearth_gateway_engines", "state" => "up").set(up as f64);
        metrics::gauge!("hearth_gateway_engines", "state" => "down").set((engines.len() - up) as f64);

        let mut running = 0;
        let mut waiting = 0;
        for placement in self.placements.lock().values() {
            let (running_in_queue, waiting_in_queue) = placement.request_counts();
            running += running_in_queue;
            waiting += waiting_in_queue + placement.without_engine_count();
        }
        metrics::gauge!("hearth_gateway_open_requests", "state" => "running").set(running as f64);
        metrics::gauge!("hearth_gateway_open_requests", "state" => "waiting").set(waiting as f64);
    }

    /// Runs one health check task for each engine in the `settings`, until the future is dropped or the settings' sender is
    /// closed.
    ///
    /// The engine list is updated when the settings change, and at regular intervals, because host names may resolve to other
    /// addresses. A removed engine's task exits after the engine's last request.
    pub async fn follow(self: Arc<Self>, mut settings: watch::Receiver<Arc<FleetSettings>>) {
        // The secret is read before any model can be used, so that the first requests find the blocks of other gateways.
        if let Some(hearth) = &self.hearth {
            self.salt_secret.refresh(hearth).await;
        }

        let mut resolver = Resolver::default();
        let mut followed: HashMap<NamedEngine, EngineHandle> = HashMap::new();
        // Dropping the set cancels the checks.
        let mut tasks = JoinSet::new();
        loop {
            let current = Arc::clone(&settings.borrow_and_update());
            let engines = resolver.resolve(&current.engines).await;
            let wanted: HashSet<&NamedEngine> = engines.iter().collect();
            for (_, handle) in followed.extract_if(|named, _| !wanted.contains(named)) {
                handle.removed.cancel();
            }
            for named in engines {
                if let Entry::Vacant(entry) = followed.entry(named) {
                    let following = self.prepare_following(entry.key(), &settings);
                    entry.insert(EngineHandle {
                        engine: Arc::clone(&following.engine),
                        removed: following.removed.clone(),
                    });
                    tasks.spawn(following.run());
                }
            }

            // The set keeps finished tasks until they are joined.
            while tasks.try_join_next().is_some() {}
            self.forget_departed_engines();
            // An engine that fails or stalls changes the capacity of its models without a successful health check.
            for model in self.models.read().values() {
                model.placement.set_engines(model.placement.engines(), current.ranks);
            }
            *self.engines.lock() = followed.values().map(|handle| Arc::clone(&handle.engine)).collect();

            tokio::select! {
                changed = settings.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(INTERVAL) => {}
            }
        }
    }

    /// Periodically reads the node capacity and the salt secret. Returns only if the gateway has no cluster.
    pub async fn follow_cluster(self: Arc<Self>) {
        let Some(hearth) = &self.hearth else { return };
        loop {
            self.capacity.refresh(hearth).await;
            tokio::time::sleep(INTERVAL).await;
            self.salt_secret.refresh(hearth).await;
        }
    }

    /// Reports to the queues of all models how many requests wait in an engine. Never returns.
    async fn follow_queues(&self, engine: &Arc<Engine>) {
        loop {
            tokio::time::sleep(QUEUE_INTERVAL).await;
            let queues = engine.read_queues().await;
            for placement in self.placements.lock().values() {
                placement.report_engine_queues(&queues);
            }
        }
    }

    /// Records that an engine now serves exactly the models in `served`, and updates all models' placements and queues.
    ///
    /// A model that loses its last engine is removed, unless one of its engines was recently removed from the settings and
    /// may be replaced.
    fn assign(&self, engine: &Arc<Engine>, served: &[EngineServing], ranks: RankSettings) {
        // The lock makes changes of several engines wait for each other.
        let mut models = self.models.write();
        let mut names: BTreeSet<String> = models.keys().cloned().collect();
        names.extend(served.iter().map(|serving| serving.name.clone()));

        for name in names {
            let old = models.get(&name).cloned();
            let mut engines = match &old {
                Some(old) => old.engines.clone(),
                None => {
                    tracing::info!(model = name, "a model can be used");
                    Vec::new()
                }
            };
            let serving = served.iter().find(|serving| serving.name == name);
            replace_serving(&mut engines, engine, serving);

            if let Some(model) = self.with_engines(&name, old.as_deref(), engines, ranks) {
                models.insert(name, Arc::new(model));
            } else {
                models.remove(&name);
            }
        }
        share_queues(models.values().filter(|model| model.has_engines()).collect());
    }

    /// Builds the entry for the model `name` from a new list of `engines`, and passes these engines to the model's placement.
    /// `old` is the previous entry, if the model had one.
    ///
    /// Without engines, the model stays only if one of its engines was recently removed from the settings, so that requests
    /// can wait for a successor. Otherwise the result is `None`.
    fn with_engines(
        &self,
        name: &str,
        old: Option<&ServedModel>,
        engines: Vec<EngineServing>,
        ranks: RankSettings,
    ) -> Option<ServedModel> {
        let base = match engines.first() {
            Some(first) => &first.base,
            None => &old?.base,
        };
        let placement = self.find_or_create_placement(name, base);
        let placed_engines = engines.iter().map(|serving| Arc::clone(&serving.engine)).collect();
        placement.set_engines(placed_engines, ranks);

        let departed = old.map(|old| old.departed.clone()).unwrap_or_default();
        if !engines.is_empty() {
            return Some(ServedModel::new(engines, departed, placement));
        }
        if departed.is_empty() {
            return None;
        }
        // The successors probably have the same template and context window.
        Some(ServedModel { engines, ..old?.clone() })
    }

    /// Returns the placement of the model `name`, and creates it on first use. `base` differs from `name` only for a LoRA
    /// adapter, whose base model it names.
    fn find_or_create_placement(&self, name: &str, base: &str) -> Arc<Placement> {
        let mut placements = self.placements.lock();
        let placement = placements.entry((name.to_owned(), base.to_owned())).or_insert_with(|| {
            let adapter = if name == base { None } else { Some(name.to_owned()) };
            let placement = Placement::new(base.to_owned(), adapter, self.hearth.clone());
            if let Some(timeout) = self.router_timeout {
                placement.set_router_timeout(timeout);
            }
            Arc::new(placement)
        });
        Arc::clone(placement)
    }

    /// Removes an engine that has left the settings from all its models. The models record the engine's name and the
    /// time, and stay known for a while, so that their requests can wait for an engine that replaces it.
    fn remove_engine(&self, engine: &Arc<Engine>, ranks: RankSettings) {
        for model in self.models.write().values_mut() {
            if model.has_engine(engine) {
                let departed = &mut Arc::make_mut(model).departed;
                departed.retain(|earlier| earlier.name != engine.name);
                departed.push(DepartedEngine { name: engine.name.clone(), at: Instant::now() });
            }
        }
        self.assign(engine, &[], ranks);
    }

    /// Stops expecting successors for engines that left the settings long ago. Then removes the models that neither have
    /// nor expect an engine, and the placements that no model or request uses (INV-LEAK).
    fn forget_departed_engines(&self) {
        let mut models = self.models.write();
        for model in models.values_mut() {
            if !model.departed.iter().all(DepartedEngine::is_recent) {
                Arc::make_mut(model).departed.retain(DepartedEngine::is_recent);
            }
        }
        models.retain(|_, model| model.has_engines() || !model.departed.is_empty());
        self.placements.lock().retain(|_, placement| Arc::strong_count(placement) > 1);
    }
}

/// Replaces the entry for `engine` in a model's `engines`. Without a `serving`, the entry is removed.
fn replace_serving(engines: &mut Vec<EngineServing>, engine: &Arc<Engine>, serving: Option<&EngineServing>) {
    let position = engines.iter().position(|other| Arc::ptr_eq(&other.engine, engine));
    match (position, serving) {
        (Some(index), Some(serving)) => engines[index] = serving.clone(),
        (Some(index), None) => {
            engines.remove(index);
        }
        (None, Some(serving)) => engines.push(serving.clone()),
        (None, None) => {}
    }
}
