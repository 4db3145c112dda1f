//! The engines: which exist, which answer, and which models they serve.

mod capacity;
mod discovery;
mod model_files;
mod served_model;
mod shared_secret;

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::HeaderValue;
use hearth_client::{Client, RouteError};
use hearth_proto::router::ReportMeasurementsRequest;
use parking_lot::{Mutex, RwLock};
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::engines::{Engine, EngineClient, EngineDescription, EngineModel, SilenceLimits, StepLimits};
use crate::model::{Model, TemplateCheck};
use crate::placement::{Placement, RankSettings};
pub use capacity::StoreCapacity;
pub use discovery::NamedEngine;
use discovery::Resolver;
use model_files::ModelFiles;
pub use served_model::ServedModel;
use served_model::{DepartedEngine, EngineServing};
pub use shared_secret::SharedSecret;

/// Interval between two health checks of an engine, two resolutions of host names, and two reads of the nodes' capacity. A
/// health check also reports the engine to the router.
const INTERVAL: Duration = Duration::from_secs(5);
/// Interval between two health checks of an engine that is not available, so that it is used soon after its recovery.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const _: () = assert!(
    RETRY_INTERVAL.as_millis() < INTERVAL.as_millis(),
    "an engine that is not available is checked more often"
);
/// Interval at which an engine that has left the settings is checked for remaining requests. It is also the time that a placed
/// request has to reach that engine.
const DRAIN_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the queues of a busy engine are read.
const QUEUE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of reporting a rank to the router. It is short, because the next health check of the engine waits for the report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// Failed health checks in a row after which an engine counts as down. One is too few, because a busy engine may answer
/// late.
const FAILURES_MAX: u32 = 2;
/// Shortest time between two checks of an engine's template, which applies after a wrong prediction. A check costs about 40
/// requests to the engine.
const RECHECK_INTERVAL_MIN: Duration = Duration::from_secs(60);
/// Longest time between two checks of an engine's template. An engine can restart with another one between two health checks.
const RECHECK_INTERVAL_MAX: Duration = RECHECK_INTERVAL_MIN.saturating_mul(10);

/// Which engines the gateway uses, and how it reaches them.
#[derive(Debug, Clone, PartialEq)]
pub struct FleetSettings {
    /// The engines as the operator named them, before host names are resolved.
    pub engines: Vec<NamedEngine>,
    /// The header `Authorization` of all requests to engines.
    pub authorization: Option<HeaderValue>,
    /// The authorities that sign the certificates of engines. If there are none, the public ones do.
    pub authorities: Vec<CertificateDer<'static>>,
    /// Folder with the tokenizer and the template, or with a subfolder for each model.
    pub model_folder: Option<PathBuf>,
    /// The limits of each rank of an engine.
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
    /// The placement of each model, by its name and that of its base. It stays as long as requests use it.
    placements: Mutex<HashMap<(String, String), Arc<Placement>>>,
    /// The engines of the settings, also those that have never answered.
    engines: Mutex<Vec<Arc<Engine>>>,
    files: ModelFiles,
}

/// The state of the task that checks one engine regularly, and updates the models that the engine serves.
struct FollowedEngine {
    fleet: Arc<Fleet>,
    engine: Arc<Engine>,
    settings: watch::Receiver<Arc<FleetSettings>>,
    /// Cancelled when the engine leaves the settings.
    removed: CancellationToken,
    /// The problem at the last health check, which is logged only once.
    problem: Option<String>,
    /// The description that the engine reported last.
    description: EngineDescription,
    /// The check of each model that is no adapter, by its name.
    checks: HashMap<String, CheckedModel>,
    /// What the fleet has last received about the engine.
    assigned: Option<Assignment>,
}

/// Everything of an engine on which its models depend. A change costs a pass over all engines.
#[derive(PartialEq)]
struct Assignment {
    served: Vec<EngineServing>,
    is_available: bool,
    rank_count: usize,
    step: StepLimits,
    ranks: RankSettings,
}

/// What [`Fleet::follow`] keeps of a [`FollowedEngine`] whose task runs.
struct EngineHandle {
    engine: Arc<Engine>,
    /// Cancelled when the engine leaves the settings.
    removed: CancellationToken,
}

/// The check of a model's template, with what it depends on.
struct CheckedModel {
    check: Arc<TemplateCheck>,
    /// The files with which the engine's prompts were compared.
    candidates: Vec<Arc<Model>>,
    /// When the check ran; `None` if the engine may have restarted since.
    checked_at: Option<Instant>,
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

    /// The names of all models, in alphabetical order.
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

    /// Updates the gauges of the engines that are up or down, and of the requests that run or wait. Call it before the
    /// metrics are rendered.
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

    /// Runs one task of health checks for each engine in the `settings`, until the future is dropped or the settings'
    /// sender is closed.
    ///
    /// The list of engines is updated when the settings change, and at regular intervals, because host names may resolve
    /// to other addresses. The task of a removed engine ends after the engine's last request.
    pub async fn follow(self: Arc<Self>, mut settings: watch::Receiver<Arc<FleetSettings>>) {
        // The secret is read before any model can be used, so that the first requests find the blocks of other gateways.
        if let Some(hearth) = &self.hearth {
            self.salt_secret.refresh(hearth).await;
        }

        let mut resolver = Resolver::default();
        let mut followed: HashMap<NamedEngine, EngineHandle> = HashMap::new();
        // Dropping the set ends the checks.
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

            // The set keeps the tasks that have ended until they are joined.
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

    /// Creates the [`Engine`] for an address from the settings, and the state of the task that checks it. The caller
    /// starts that task.
    fn prepare_following(
        self: &Arc<Self>,
        named: &NamedEngine,
        settings: &watch::Receiver<Arc<FleetSettings>>,
    ) -> FollowedEngine {
        tracing::info!(engine = %named, "following an engine");
        let client = EngineClient::new(&settings.borrow().authorities, named.server_name.clone());
        FollowedEngine {
            fleet: Arc::clone(self),
            engine: Arc::new(Engine::new(named.name.clone(), &named.url.to_string(), client)),
            settings: settings.clone(),
            removed: CancellationToken::new(),
            problem: None,
            description: EngineDescription::default(),
            checks: HashMap::new(),
            assigned: None,
        }
    }

    /// Reads the capacity of the nodes and the secret of the salts at regular intervals. Returns only if the gateway has no
    /// cluster.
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

    /// Records that an engine now serves exactly the models in `served`, and updates the placements and queues of all
    /// models.
    ///
    /// A model that loses its last engine is removed, unless an engine of the model has recently left the settings and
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

    /// Builds the entry of the model `name` for a new list of `engines`, and passes these engines to the model's
    /// placement. `old` is the previous entry, if the model had one.
    ///
    /// Without engines, the model stays only if one of its engines has recently left the settings, so that requests can
    /// wait for a successor. Otherwise the result is `None`.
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

/// Replaces the entry of an `engine` in the list of a model's `engines`. Without a `serving`, the entry is removed.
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

/// A model that uses its own queue.
struct QueueOwner<'a> {
    placement: &'a Placement,
    /// The addresses of the model's engines in memory, which identify them.
    engines: BTreeSet<*const Engine>,
}

/// Assigns a request queue to each model, so that models on the same engines share one limit of running requests. A model
/// uses the queue of another model if it runs on at least half of that model's engines, and on no other engine.
///
/// LoRA adapters and further names of a model use the same memory as the model. Half of the engines suffice, so that an
/// adapter keeps its queue while a new engine loads it. With fewer engines, the adapter's requests could fill the queue
/// while most engines are idle.
fn share_queues(mut models: Vec<&Arc<ServedModel>>) {
    // Of models with equally many engines, a base model owns the queue, so that it stays while adapters are loaded and
    // unloaded.
    models.sort_by_key(|&model| (Reverse(model.engines.len()), model.is_adapter(), &model.name));

    let mut owners: Vec<QueueOwner<'_>> = Vec::new();
    for model in models {
        let engines: BTreeSet<_> = model.engines.iter().map(|serving| Arc::as_ptr(&serving.engine)).collect();
        let owner = owners
            .iter()
            .find(|owner| 2 * engines.len() >= owner.engines.len() && engines.is_subset(&owner.engines));
        match owner {
            Some(owner) => model.placement.use_queue_of(owner.placement),
            None => {
                model.placement.use_queue_of(&model.placement);
                owners.push(QueueOwner { placement: &model.placement, engines });
            }
        }
    }
}

impl FollowedEngine {
    /// Runs the health checks and the detection of stalls for the engine. Returns when the engine has left the settings
    /// and has no request any more. The detection of stalls continues until then, so that the last
    /// requests can still move to other engines.
    async fn run(mut self) {
        let fleet = Arc::clone(&self.fleet);
        let engine = Arc::clone(&self.engine);
        let removed = self.removed.clone();
        let settings = self.settings.clone();
        let drained = async {
            removed.cancelled().await;
            tracing::info!(engine = engine.name, "an engine has left the settings");
            let current = Arc::clone(&settings.borrow());
            fleet.remove_engine(&engine, current.ranks);
            // A request that was just placed on the engine may not have been sent yet.
            tokio::time::sleep(DRAIN_INTERVAL).await;
            while engine.request_count() > 0 {
                tokio::time::sleep(DRAIN_INTERVAL).await;
            }
        };
        tokio::select! {
            () = drained => {}
            () = Arc::clone(&engine).watch_progress(|| settings.borrow().silence_limits) => {}
            () = fleet.follow_queues(&engine) => {}
            () = self.check_until_removed() => {}
        }
    }

    /// Repeats the health check, which is a request for the engine's models, until the engine leaves the settings. The
    /// function never returns, because [`run`](Self::run) would then stop watching the engine's last requests.
    async fn check_until_removed(&mut self) {
        let mut failures = 0;
        while !self.removed.is_cancelled() {
            self.engine.set_authorization(self.settings.borrow().authorization.clone());
            match self.engine.models().await {
                Ok(models) => {
                    failures = 0;
                    let is_ready = self.engine.reports_ready().await;
                    self.engine.set_up(is_ready);
                    self.serve(models).await;
                    // An engine that sleeps or hangs is asked more often, so that it is soon used again.
                    let pause = if self.engine.is_available() { INTERVAL } else { RETRY_INTERVAL };
                    tokio::time::sleep(pause).await;
                }
                Err(error) => {
                    failures += 1;
                    self.assigned = None;
                    // The engine may be restarting with another template.
                    for checked in self.checks.values_mut() {
                        checked.checked_at = None;
                    }
                    if failures == FAILURES_MAX {
                        self.engine.set_up(false);
                        self.report(Some(format!("it does not answer: {error:#}")));
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
        std::future::pending::<()>().await;
    }

    /// Applies a successful health check in which the engine has listed its `models`: reads the engine's description,
    /// reports the engine to the router, checks the chat templates, and makes the models available to clients.
    /// Problems are only logged.
    async fn serve(&mut self, models: Vec<EngineModel>) {
        let settings = Arc::clone(&self.settings.borrow());
        let mut problem = None;
        match self.engine.describe().await {
            Ok(description) => self.description = description,
            Err(error) => problem = Some(format!("it does not report its ranks and KV events: {error:#}")),
        }

        // The report shows the router that the engine works. It precedes the slow check of templates, because a load is soon old.
        if problem.is_none()
            && self.engine.is_available()
            && let Some(hearth) = &self.fleet.hearth
        {
            // LoRA adapters are not reported, because the router tracks their blocks with those of the base model.
            for model in models.iter().filter(|model| model.parent.is_none()) {
                let reporting = self.report_to_router(hearth, &model.id);
                if let Some(Err(error)) = self.removed.run_until_cancelled(reporting).await {
                    tracing::debug!(engine = self.engine.name, %error, "the router has not received the report of the engine");
                }
            }
        }

        let served = self.check_models(&models, settings.model_folder.as_deref()).await;
        // An engine that has left the settings meanwhile must not return to its models.
        if self.removed.is_cancelled() {
            return;
        }
        let assignment = Assignment {
            served,
            is_available: self.engine.is_available(),
            rank_count: self.engine.rank_count(),
            step: self.engine.traits().step,
            ranks: settings.ranks,
        };
        if self.assigned.as_ref() != Some(&assignment) {
            self.fleet.assign(&self.engine, &assignment.served, assignment.ranks);
            self.assigned = Some(assignment);
        }

        self.report(problem);
    }

    /// Returns each of the engine's `models` with the check of its template. An adapter has the check of its base model.
    async fn check_models(&mut self, models: &[EngineModel], folder: Option<&Path>) -> Vec<EngineServing> {
        self.checks.retain(|name, _| models.iter().any(|model| model.id == *name));
        let mut served = Vec::new();
        for model in models {
            let base = models.iter().find(|base| Some(&base.id) == model.parent.as_ref()).unwrap_or(model);
            let check = self.check(base, folder).await;
            served.push(EngineServing {
                engine: Arc::clone(&self.engine),
                name: model.id.clone(),
                base: base.id.clone(),
                check,
                context_tokens: model.max_model_len.or(base.max_model_len),
            });
        }
        served
    }

    /// Returns what is known about the chat template with which the engine serves a `model`. `folder` is the setting
    /// `--model-folder`.
    ///
    /// The previous result is reused while it [is current](Self::is_current). Otherwise the template is examined again,
    /// which takes about 40 requests to the engine.
    async fn check(&mut self, model: &EngineModel, folder: Option<&Path>) -> Arc<TemplateCheck> {
        let root = self.description.tokenizer.as_ref().or(model.root.as_ref()).unwrap_or(&model.id);
        let (candidates, files_error) = match self.fleet.files.find(&model.id, root, folder).await {
            Ok(candidates) => (candidates, None),
            Err(error) => (Vec::new(), Some(error)),
        };
        let previous = self.checks.get(&model.id);
        if let Some(previous) = previous
            && self.is_current(previous, &candidates)
        {
            return Arc::clone(&previous.check);
        }

        let new_check = self.run_check(&model.id, &candidates).await;
        let checked_at = if new_check.is_complete { Some(Instant::now()) } else { None };
        if new_check.is_complete && new_check.files.is_none() {
            self.advise_model_folder(&model.id, &new_check, files_error);
        }
        tracing::debug!(engine = self.engine.name, model = model.id, rewrites = ?new_check.rewrites, "checked the template");

        // An incomplete check replaces no earlier one, and is repeated at the next health check. An equal one changes no model.
        let check = match previous {
            Some(previous) if !new_check.is_complete || new_check == *previous.check => {
                Arc::clone(&previous.check)
            }
            _ => Arc::new(new_check),
        };
        let checked = CheckedModel { check: Arc::clone(&check), candidates, checked_at };
        self.checks.insert(model.id.clone(), checked);
        check
    }

    /// Whether the earlier check of a chat template can be reused. `candidates` are the model's present tokenizer and
    /// template files.
    ///
    /// A check is outdated if these files have changed, if the engine may have restarted, or after
    /// [`RECHECK_INTERVAL_MAX`]. After [`RECHECK_INTERVAL_MIN`], a wrong prediction of a prompt makes it outdated too.
    /// The call then clears the engine's record of that prediction.
    fn is_current(&self, checked: &CheckedModel, candidates: &[Arc<Model>]) -> bool {
        let Some(checked_at) = checked.checked_at else { return false };
        let has_same_files =
            checked.candidates.iter().map(Arc::as_ptr).eq(candidates.iter().map(Arc::as_ptr));
        let age = checked_at.elapsed();
        if !has_same_files || age >= RECHECK_INTERVAL_MAX {
            return false;
        }
        if age < RECHECK_INTERVAL_MIN {
            return true;
        }
        let had_misprediction = self.engine.take_misprediction();
        !had_misprediction
    }

    /// Examines the engine's template on a thread that may block. A check that panics counts as incomplete.
    async fn run_check(&self, model: &str, candidates: &[Arc<Model>]) -> TemplateCheck {
        let engine = Arc::clone(&self.engine);
        let model = model.to_owned();
        let candidates = candidates.to_vec();
        let checking = tokio::task::spawn_blocking(move || TemplateCheck::run(&engine, &model, &candidates));
        checking.await.unwrap_or_default()
    }

    /// Logs that the gateway has no tokenizer and template files that predict the engine's prompts for a `model`, and
    /// what it does instead. `files_error` is set if no valid files were found. Otherwise the files yield other tokens
    /// than the engine.
    fn advise_model_folder(&self, model: &str, check: &TemplateCheck, files_error: Option<anyhow::Error>) {
        let problem = match files_error {
            Some(error) => format!("{error:#}"),
            None => "the engine renders other prompts".into(),
        };
        let fallback =
            if check.can_tokenize() { "asks the engine's /tokenize" } else { "places requests by session" };
        self.engine.advise(&format!(
            "the gateway {fallback}, because it cannot use the files of the model {model}: {problem}. Answers are not \
             affected. For faster placement, put the engine's tokenizer and chat template into --model-folder"
        ));
    }

    /// Reports the size of the cache and the load of each rank to the router, and records the router's name for the rank.
    /// An engine with Hearth's adapter has chosen that name itself. Any other engine is registered under the gateway's name.
    ///
    /// # Errors
    /// The router does not know a rank, or does not answer. The next health check repeats the report.
    async fn report_to_router(&self, hearth: &Client, model: &str) -> Result<(), RouteError> {
        let description = &self.description;
        let mut result = Ok(());
        for &dp_rank in &description.ranks {
            let report = ReportMeasurementsRequest {
                model: model.to_owned(),
                instance: self.engine.name.clone(),
                dp_rank,
                engine_id: description.engine_ids.get(&dp_rank).cloned().unwrap_or_default(),
                blocks_max: description.cache_blocks().map(u64::from),
                block_bytes: description.block_bytes(),
                load: description.loads.get(&dp_rank).copied(),
                ..ReportMeasurementsRequest::default()
            };
            match hearth.routing().report(report, Some(REPORT_TIMEOUT)).await {
                Ok(response) => self.engine.set_router_name(dp_rank, response.instance),
                // The router may still know the other ranks.
                Err(error @ RouteError::Unknown { .. }) => result = Err(error),
                Err(error) => return Err(error),
            }
        }
        result
    }

    /// Logs the `problem` that a health check has found, or the engine's recovery if it is `None`. Logs nothing if the
    /// previous health check had the same result.
    fn report(&mut self, problem: Option<String>) {
        if self.problem == problem {
            return;
        }
        match &problem {
            Some(problem) => tracing::warn!(engine = self.engine.name, "{problem}"),
            None => tracing::info!(engine = self.engine.name, "the engine works"),
        }
        self.problem = problem;
    }
}
