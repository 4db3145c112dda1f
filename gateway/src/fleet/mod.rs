//! The engines: which exist, which answer, and which models they serve.

mod capacity;
mod discovery;
mod model_files;
mod registration;
mod served_model;

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::HeaderValue;
use hearth_client::Client;
use hearth_tls::Tls;
use parking_lot::{Mutex, RwLock};
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::engines::{Engine, EngineClient, EngineDescription, EngineModel, SilenceLimits};
use crate::model::{Model, TemplateCheck};
use crate::placement::Placement;
pub use capacity::StoreCapacity;
pub use discovery::NamedEngine;
use discovery::Resolver;
use model_files::ModelFiles;
pub use served_model::ServedModel;
use served_model::{DepartedEngine, EngineServing};

/// Interval between two health checks of an engine, and between two resolutions of host names.
const INTERVAL: Duration = Duration::from_secs(5);
/// Interval between two health checks of an engine that does not answer.
const RETRY: Duration = Duration::from_secs(1);
/// Failed health checks in a row after which an engine counts as down. One is too few, because a busy engine may answer
/// late.
const FAILURES_MAX: u32 = 2;
/// Time between two checks of an engine's template: after a wrong prediction, and otherwise.
const RECHECK_INTERVAL: Range<Duration> = Duration::from_secs(60)..Duration::from_secs(600);

/// Which engines the gateway uses, and how it reaches them and the router.
#[derive(Debug, Clone, PartialEq)]
pub struct FleetSettings {
    /// The engines as the operator named them, before host names are resolved.
    pub engines: Vec<NamedEngine>,
    /// The header `Authorization` of all requests to engines.
    pub authorization: Option<HeaderValue>,
    /// The authorities that sign the certificates of engines. If there are none, the public ones do.
    pub authorities: Vec<CertificateDer<'static>>,
    /// HTTP address of the node at which the engines are registered.
    pub register_at: Option<String>,
    /// Folder with the tokenizer and the template, or with a subfolder for each model.
    pub model_folder: Option<PathBuf>,
    /// Requests that each rank of an engine serves at a time.
    pub engine_requests: usize,
    /// For how long an engine that has requests may show no progress.
    pub silence_limits: SilenceLimits,
}

/// All engines and models.
pub struct Fleet {
    /// The capacity of Hearth's nodes.
    pub capacity: StoreCapacity,
    hearth: Option<Client>,
    models: RwLock<HashMap<String, Arc<ServedModel>>>,
    /// The placement of each model, by its name and that of its base. It stays as long as requests use it.
    placements: Mutex<HashMap<(String, String), Arc<Placement>>>,
    /// The engines of the settings, also those that have never answered.
    engines: Mutex<Vec<Arc<Engine>>>,
    files: ModelFiles,
}

/// An engine whose health is checked regularly.
struct FollowedEngine {
    fleet: Arc<Fleet>,
    engine: Arc<Engine>,
    settings: watch::Receiver<Arc<FleetSettings>>,
    /// Cancelled when the engine leaves the settings.
    removed: CancellationToken,
    /// The last problem, which is logged only once.
    problem: String,
    /// The description that the engine reported last.
    description: EngineDescription,
    /// The check of each model that is no adapter, by its name.
    checks: HashMap<String, CheckedModel>,
}

/// The check of a model's template, with what it depends on.
struct CheckedModel {
    check: Arc<TemplateCheck>,
    candidates: Vec<Arc<Model>>,
    /// When the check ran; `None` if the engine may have restarted since.
    checked_at: Option<Instant>,
}

impl Fleet {
    /// Returns a fleet without engines. `hearth` places the requests.
    pub fn new(hearth: Option<Client>) -> Self {
        Self {
            capacity: StoreCapacity::default(),
            hearth,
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

    /// The names of all models, in alphabetical order.
    pub fn names(&self) -> Vec<String> {
        let mut names: Vec<_> = self.models.read().keys().cloned().collect();
        names.sort_unstable();
        names
    }

    /// Whether one of the `allowed` engines has never reported its models. An empty list allows all.
    pub fn has_starting_engine(&self, allowed: &[String]) -> bool {
        let engines = self.engines.lock().clone();
        let models = self.models.read();
        let is_serving = |engine: &Arc<Engine>| {
            models
                .values()
                .flat_map(|model| &model.engines)
                .any(|serving| Arc::ptr_eq(&serving.engine, engine))
        };
        engines.iter().any(|engine| engine.is_among(allowed) && !is_serving(engine))
    }

    /// Copies the numbers of engines and of requests into the exporter.
    pub fn refresh_metrics(&self) {
        let engines = self.engines.lock().clone();
        let up = engines.iter().filter(|engine| engine.is_available()).count();
        metrics::gauge!("hearth_gateway_engines", "state" => "up").set(up as f64);
        metrics::gauge!("hearth_gateway_engines", "state" => "down").set((engines.len() - up) as f64);
        let mut running = 0;
        let mut waiting = 0;
        for placement in self.placements.lock().values() {
            let counts = placement.request_counts();
            running += counts.0;
            waiting += counts.1 + placement.without_engine_count();
        }
        metrics::gauge!("hearth_gateway_open_requests", "state" => "running").set(running as f64);
        metrics::gauge!("hearth_gateway_open_requests", "state" => "waiting").set(waiting as f64);
    }

    /// Follows the engines of the settings until the future is dropped.
    pub async fn follow(self: Arc<Self>, mut settings: watch::Receiver<Arc<FleetSettings>>) {
        let mut resolver = Resolver::default();
        let mut followed: HashMap<NamedEngine, (Arc<Engine>, CancellationToken)> = HashMap::new();
        // Dropping the set ends the checks. The engines stay registered, because other gateways may use them.
        let mut tasks = JoinSet::new();
        loop {
            let current = Arc::clone(&settings.borrow_and_update());
            let engines = resolver.resolve(&current.engines).await;
            for (_, (_, removed)) in followed.extract_if(|named, _| !engines.contains(named)) {
                removed.cancel();
            }
            for named in engines {
                if let Entry::Vacant(entry) = followed.entry(named) {
                    let following = self.prepare_following(entry.key(), &settings);
                    entry.insert((Arc::clone(&following.engine), following.removed.clone()));
                    tasks.spawn(following.run());
                }
            }
            while tasks.try_join_next().is_some() {}
            self.forget_departed_engines();
            *self.engines.lock() = followed.values().map(|(engine, _)| Arc::clone(engine)).collect();
            tokio::select! {
                changed = settings.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(INTERVAL) => {}
            }
        }
    }

    /// Returns a new engine with the state of its checks.
    fn prepare_following(
        self: &Arc<Self>,
        named: &NamedEngine,
        settings: &watch::Receiver<Arc<FleetSettings>>,
    ) -> FollowedEngine {
        tracing::info!(engine = %named, "following an engine");
        let client = EngineClient::new(&settings.borrow().authorities, named.server_name.clone());
        FollowedEngine {
            fleet: Arc::clone(self),
            engine: Arc::new(Engine::new(named.name.clone(), &named.url, client)),
            settings: settings.clone(),
            removed: CancellationToken::new(),
            problem: String::new(),
            description: EngineDescription::default(),
            checks: HashMap::new(),
        }
    }

    /// Follows the capacity of Hearth's nodes until the future is dropped.
    pub async fn follow_capacity(self: Arc<Self>) {
        while let Some(hearth) = &self.hearth {
            self.capacity.refresh(hearth).await;
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// The certificates for Hearth's nodes.
    fn tls(&self) -> Option<&Tls> {
        self.hearth.as_ref()?.config().tls.as_ref()
    }

    /// Makes an engine serve exactly these models. A model that no engine lists any more is removed.
    fn assign(&self, engine: &Arc<Engine>, served: &[EngineServing], requests_max: usize) {
        // The lock makes changes of several engines wait for each other.
        let mut models = self.models.write();
        let names: BTreeSet<String> =
            models.keys().chain(served.iter().map(|new| &new.name)).cloned().collect();
        for name in names {
            let old = models.get(&name).cloned();
            let mut engines = old.as_ref().map(|old| old.engines.clone()).unwrap_or_default();
            let position = engines.iter().position(|serving| Arc::ptr_eq(&serving.engine, engine));
            match (position, served.iter().find(|new| new.name == name)) {
                (Some(index), Some(new)) => engines[index] = new.clone(),
                (Some(index), None) => drop(engines.remove(index)),
                (None, new) => engines.extend(new.cloned()),
            }
            if old.is_none() {
                tracing::info!(model = name, "a model can be used");
            }
            match self.with_engines(&name, old.as_deref(), engines, requests_max) {
                Some(model) => models.insert(name, Arc::new(model)),
                None => models.remove(&name),
            };
        }
        share_queues(models.values().filter(|model| model.has_engines()).collect());
    }

    /// Returns a model with other engines; `None` if it has none, and expects none.
    fn with_engines(
        &self,
        name: &str,
        old: Option<&ServedModel>,
        engines: Vec<EngineServing>,
        requests_max: usize,
    ) -> Option<ServedModel> {
        let base = engines.first().map(|first| &first.base).or(old.map(|old| &old.base))?;
        let placement =
            Arc::clone(self.placements.lock().entry((name.to_owned(), base.clone())).or_insert_with(|| {
                let adapter = if name == base { None } else { Some(name.to_owned()) };
                Arc::new(Placement::new(base.clone(), adapter, self.hearth.clone()))
            }));
        placement
            .set_engines(engines.iter().map(|serving| Arc::clone(&serving.engine)).collect(), requests_max);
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

    /// Takes an engine from its models, which stay for its successor.
    fn remove_engine(&self, engine: &Arc<Engine>, requests_max: usize) {
        for model in self.models.write().values_mut() {
            if model.engines.iter().any(|serving| Arc::ptr_eq(&serving.engine, engine)) {
                let departed = &mut Arc::make_mut(model).departed;
                departed.retain(|earlier| earlier.name != engine.name);
                departed.push(DepartedEngine { name: engine.name.clone(), at: Instant::now() });
            }
        }
        self.assign(engine, &[], requests_max);
    }

    /// Removes the models whose engines were not replaced, and the placements that nothing uses (INV-LEAK).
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

    /// Ends the registration of an engine that has left, unless its successor has the same name.
    async fn unregister(&self, node: &str, engine: &Arc<Engine>) {
        let is_replaced =
            self.engines.lock().iter().any(|other| other.name == engine.name && !Arc::ptr_eq(other, engine));
        if !is_replaced && let Err(error) = registration::unregister(self.tls(), node, &engine.name).await {
            tracing::info!(engine = engine.name, %error, "the engine stays registered until its publisher has ended");
        }
    }
}

/// Lets a model use the queue of another one if it runs on at least half of that model's engines, and on no other.
///
/// Adapters and further names of a model use the same memory. Half of the engines suffice, so that an adapter keeps its queue
/// while a new engine loads it. With fewer, its requests could fill the queue while most engines are idle.
fn share_queues(mut models: Vec<&Arc<ServedModel>>) {
    // A base model owns the queue, so that it stays while adapters are loaded and unloaded.
    models.sort_by_key(|&model| (Reverse(model.engines.len()), model.name != model.base, &model.name));
    let mut owners: Vec<(BTreeSet<_>, &Arc<ServedModel>)> = Vec::new();
    for model in models {
        let engines: BTreeSet<_> = model.engines.iter().map(|serving| Arc::as_ptr(&serving.engine)).collect();
        match owners.iter().find(|(theirs, _)| 2 * engines.len() >= theirs.len() && engines.is_subset(theirs))
        {
            Some((_, owner)) => model.placement.use_queue_of(&owner.placement),
            None => {
                model.placement.use_queue_of(&model.placement);
                owners.push((engines, model));
            }
        }
    }
}

impl FollowedEngine {
    /// Checks the engine until it is removed and its requests have ended. If the engine fails meanwhile, these requests
    /// go to other engines.
    async fn run(mut self) {
        let fleet = Arc::clone(&self.fleet);
        let engine = Arc::clone(&self.engine);
        let removed = self.removed.clone();
        let settings = self.settings.clone();
        let drained = async {
            removed.cancelled().await;
            tracing::info!(engine = engine.name, "an engine has left the settings");
            let current = Arc::clone(&settings.borrow());
            fleet.remove_engine(&engine, current.engine_requests);
            // A request that was just placed on the engine may not have been sent yet.
            tokio::time::sleep(RETRY).await;
            if let Some(node) = &current.register_at {
                fleet.unregister(node, &engine).await;
            }
            while engine.request_count() > 0 {
                tokio::time::sleep(RETRY).await;
            }
        };
        tokio::select! {
            () = drained => {}
            () = Arc::clone(&engine).watch_progress(|| settings.borrow().silence_limits) => {}
            () = self.check_until_removed() => {}
        }
    }

    /// Repeats the health check. Never returns.
    async fn check_until_removed(&mut self) {
        let mut failures = 0;
        while !self.removed.is_cancelled() {
            self.engine.set_authorization(self.settings.borrow().authorization.clone());
            match self.engine.models().await {
                Ok(models) => {
                    failures = 0;
                    self.engine.set_up(self.engine.reports_ready().await);
                    self.serve(models).await;
                    // An engine that sleeps or hangs is asked more often, so that it is soon used again.
                    tokio::time::sleep(if self.engine.is_available() { INTERVAL } else { RETRY }).await;
                }
                Err(error) => {
                    failures += 1;
                    for checked in self.checks.values_mut() {
                        checked.checked_at = None;
                    }
                    if failures == FAILURES_MAX {
                        self.engine.set_up(false);
                        self.report(format!("it does not answer: {error:#}"));
                    }
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
        std::future::pending::<()>().await;
    }

    /// Updates the models that the engine serves, and registers it with the router.
    async fn serve(&mut self, models: Vec<EngineModel>) {
        let settings = Arc::clone(&self.settings.borrow());
        let (mut served, mut problem) = (Vec::new(), String::new());
        match self.engine.describe().await {
            Ok(description) => self.description = description,
            Err(error) => problem = format!("it does not report its ranks and KV events: {error:#}"),
        }
        let is_described = problem.is_empty();
        self.checks.retain(|name, _| models.iter().any(|model| model.id == *name));
        for model in &models {
            let base = models.iter().find(|base| Some(&base.id) == model.parent.as_ref()).unwrap_or(model);
            served.push(EngineServing {
                engine: Arc::clone(&self.engine),
                name: model.id.clone(),
                base: base.id.clone(),
                check: self.check(base, settings.model_folder.as_deref()).await,
                context_tokens: model.max_model_len.or(base.max_model_len),
            });
        }
        if self.removed.is_cancelled() {
            return;
        }
        self.fleet.assign(&self.engine, &served, settings.engine_requests);
        // LoRA adapters are not registered, because the router tracks their blocks with those of the base model.
        for model in models.iter().filter(|model| is_described && model.parent.is_none()) {
            let registered = self.register(settings.register_at.as_deref(), &model.id);
            if let Some(Err(error)) = self.removed.run_until_cancelled(registered).await {
                problem = format!("the router does not follow its blocks: {error:#}");
            }
        }
        self.report(problem);
    }

    /// Returns the check of a model's template. Repeats it if the files have changed or the engine may have.
    async fn check(&mut self, model: &EngineModel, folder: Option<&Path>) -> Arc<TemplateCheck> {
        let root = self.description.tokenizer.as_ref().or(model.root.as_ref()).unwrap_or(&model.id);
        let found = self.fleet.files.find(&model.id, root, folder).await;
        let candidates = found.as_ref().cloned().unwrap_or_default();
        let previous = self.checks.get(&model.id);
        if let Some(CheckedModel { check, candidates: before, checked_at: Some(at) }) = previous
            && before.iter().map(Arc::as_ptr).eq(candidates.iter().map(Arc::as_ptr))
            && at.elapsed() < RECHECK_INTERVAL.end
            && (at.elapsed() < RECHECK_INTERVAL.start || !self.engine.replace_misprediction(false))
        {
            return Arc::clone(check);
        }
        let (engine, name, files) = (Arc::clone(&self.engine), model.id.clone(), candidates.clone());
        let check = tokio::task::spawn_blocking(move || TemplateCheck::run(&engine, &name, &files)).await;
        let check = Arc::new(check.unwrap_or_default());
        let checked_at = check.is_complete.then(Instant::now);
        if check.is_complete && check.files.is_none() {
            let problem = found
                .map_or_else(|error| format!("{error:#}"), |_| "the engine renders other prompts".into());
            let fallback = if check.can_tokenize() {
                "asks the engine's /tokenize"
            } else {
                "places requests by session"
            };
            self.engine.advise(&format!(
                "the gateway {fallback}, because it cannot use the files of the model {}: {problem}. Answers are not \
                 affected. For faster placement, put the engine's tokenizer and chat template into --model-folder",
                model.id
            ));
        }
        tracing::debug!(engine = self.engine.name, model = model.id, rewrites = ?check.rewrites, "checked the template");
        let check =
            previous.filter(|_| !check.is_complete).map_or(check, |previous| Arc::clone(&previous.check));
        self.checks
            .insert(model.id.clone(), CheckedModel { check: Arc::clone(&check), candidates, checked_at });
        check
    }

    /// Registers the engine's KV events at `node`, if there is one, and reports the engine to the router.
    async fn register(&self, node: Option<&str>, model: &str) -> anyhow::Result<()> {
        let engine = &self.engine.name;
        let registered = match node {
            Some(node) => {
                registration::register(self.fleet.tls(), node, engine, model, &self.description).await
            }
            None => Ok(()),
        };
        if let Some(hearth) = &self.fleet.hearth
            && let Err(error) = registration::report_engine(hearth, engine, model, &self.description).await
        {
            tracing::debug!(engine, %error, "the router has not received the report of the engine");
        }
        registered
    }

    /// Logs a problem, unless it is the same as before.
    fn report(&mut self, problem: String) {
        if self.problem != problem {
            match problem.as_str() {
                "" => tracing::info!(engine = self.engine.name, "the engine works"),
                _ => tracing::warn!(engine = self.engine.name, "{problem}"),
            }
            self.problem = problem;
        }
    }
}
