//! The engines: which exist, which answer, and which models they serve.

mod discovery;
mod model_files;
mod registration;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use hearth_client::Client;
use hearth_tls::Tls;
use reqwest::header::HeaderValue;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::engines::{Engine, EngineDescription, EngineModel, StallDetector};
use crate::model::Model;
use crate::placement::Placement;
pub use discovery::NamedEngine;
use discovery::Resolver;
use model_files::ModelFiles;

/// Interval between two health checks of an engine, and between two resolutions of host names.
const INTERVAL: Duration = Duration::from_secs(5);
/// Interval between two health checks of an engine that does not answer.
const RETRY: Duration = Duration::from_secs(1);
/// Failed health checks in a row after which an engine counts as down. One is too few, because a busy engine may answer
/// late.
const FAILURES_MAX: u32 = 3;

/// Which engines the gateway uses, and how it reaches them and the router.
#[derive(Debug, Clone, PartialEq)]
pub struct FleetSettings {
    /// The engines as the operator named them, before host names are resolved.
    pub engines: Vec<NamedEngine>,
    /// The header `Authorization` of all requests to engines.
    pub authorization: Option<HeaderValue>,
    /// HTTP address of the node at which the engines are registered.
    pub register_at: Option<String>,
    /// Folder with the tokenizer and the template. The default is what engines report.
    pub model_folder: Option<PathBuf>,
    /// Requests that an engine serves at a time.
    pub engine_requests: usize,
    /// Time without progress after which an engine with requests counts as down.
    pub stall_limit: Duration,
}

/// A model, or one of its LoRA adapters, with its engines.
#[derive(Clone)]
pub struct ServedModel {
    /// The model's tokenizer and chat template.
    pub model: Arc<Model>,
    /// Chooses one of the model's engines for each request.
    pub placement: Arc<Placement>,
    /// Limit of a prompt and its answer, if the engines report it.
    pub context_tokens: Option<usize>,
}

/// A model of an engine, with its tokenizer and template loaded.
#[derive(Clone)]
struct ReadModel {
    name: String,
    /// The model of which this is an adapter.
    base: Option<String>,
    model: Arc<Model>,
    context_tokens: Option<usize>,
}

/// The name of a model, and that of its base if it is an adapter.
type ModelName = (String, Option<String>);

/// All engines and models.
pub struct Fleet {
    http: reqwest::Client,
    hearth: Option<Client>,
    models: RwLock<HashMap<String, Arc<ServedModel>>>,
    /// The placement of each model. It outlives the model's engines, because requests may wait in its queue while all
    /// engines are replaced.
    placements: Mutex<HashMap<ModelName, Arc<Placement>>>,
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
    stall: StallDetector,
    /// The description that the engine reported last.
    description: EngineDescription,
}

impl Fleet {
    /// Returns a fleet without engines. `hearth` places the requests.
    ///
    /// # Errors
    /// The HTTP client cannot be created.
    pub fn new(hearth: Option<Client>) -> reqwest::Result<Self> {
        let http = Engine::http_client()?;
        Ok(Self {
            http,
            hearth,
            models: RwLock::default(),
            placements: Mutex::default(),
            engines: Mutex::default(),
            files: ModelFiles::default(),
        })
    }

    /// Returns a model or an adapter by its name in requests.
    pub fn model(&self, name: &str) -> Option<Arc<ServedModel>> {
        self.models.read().unwrap_or_else(PoisonError::into_inner).get(name).cloned()
    }

    /// The names of all models, in alphabetical order.
    pub fn names(&self) -> Vec<String> {
        let mut names: Vec<_> =
            self.models.read().unwrap_or_else(PoisonError::into_inner).keys().cloned().collect();
        names.sort_unstable();
        names
    }

    /// Copies the numbers of engines and of requests into the exporter.
    pub fn refresh_metrics(&self) {
        let engines = self.engines.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let up = engines.iter().filter(|engine| engine.is_available()).count();
        metrics::gauge!("hearth_gateway_engines", "state" => "up").set(up as f64);
        metrics::gauge!("hearth_gateway_engines", "state" => "down").set((engines.len() - up) as f64);
        let (mut running, mut waiting) = (0, 0);
        for placement in self.placements.lock().unwrap_or_else(PoisonError::into_inner).values() {
            let counts = placement.request_counts();
            (running, waiting) = (running + counts.0, waiting + counts.1);
        }
        metrics::gauge!("hearth_gateway_open_requests", "state" => "running").set(running as f64);
        metrics::gauge!("hearth_gateway_open_requests", "state" => "waiting").set(waiting as f64);
    }

    /// Follows the engines of the settings until the future is dropped.
    pub async fn follow(self: Arc<Self>, mut settings: watch::Receiver<Arc<FleetSettings>>) {
        let mut resolver = Resolver::default();
        let mut followed: HashMap<NamedEngine, (Arc<Engine>, DropGuard)> = HashMap::new();
        loop {
            let current = Arc::clone(&settings.borrow_and_update());
            let engines = resolver.resolve(&current.engines).await;
            let gone: Vec<_> = followed.keys().filter(|engine| !engines.contains(engine)).cloned().collect();
            for named in gone {
                tracing::info!(engine = %named, "an engine has left the settings");
                followed.remove(&named);
                if let Some(node) = &current.register_at
                    && let Err(error) = registration::unregister(self.tls(), node, &named.name).await
                {
                    tracing::debug!(engine = %named, %error, "the engine remains registered");
                }
            }
            for named in engines {
                followed.entry(named).or_insert_with_key(|named| {
                    tracing::info!(engine = %named, "following an engine");
                    let engine = Arc::new(Engine::new(named.name.clone(), &named.url, self.http.clone()));
                    // A new engine counts as down until its first health check succeeds.
                    engine.set_up(false);
                    let (fleet, removed) = (Arc::clone(&self), CancellationToken::new());
                    let following = FollowedEngine {
                        fleet,
                        engine: Arc::clone(&engine),
                        settings: settings.clone(),
                        removed: removed.clone(),
                        problem: String::new(),
                        stall: StallDetector::new(Instant::now()),
                        description: EngineDescription::default(),
                    };
                    tokio::spawn(following.run());
                    (engine, removed.drop_guard())
                });
            }
            *self.engines.lock().unwrap_or_else(PoisonError::into_inner) =
                followed.values().map(|(engine, _)| Arc::clone(engine)).collect();
            tokio::select! {
                changed = settings.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(INTERVAL) => {}
            }
        }
    }

    /// The certificates for Hearth's nodes.
    fn tls(&self) -> Option<&Tls> {
        self.hearth.as_ref()?.config().tls.as_ref()
    }

    /// Makes an engine serve exactly these models. Models without an engine are removed.
    fn assign(&self, engine: &Arc<Engine>, served: &[ReadModel], requests_max: usize) {
        // The lock makes changes of several engines wait for each other.
        let mut models = self.models.write().unwrap_or_else(PoisonError::into_inner);
        let mut placements = self.placements.lock().unwrap_or_else(PoisonError::into_inner);
        for new in served {
            let is_known = |old: &Arc<ServedModel>| {
                Arc::ptr_eq(&old.model, &new.model) && old.context_tokens == new.context_tokens
            };
            if models.get(&new.name).is_some_and(is_known) {
                continue;
            }
            let placement = placements.entry((new.name.clone(), new.base.clone())).or_insert_with(|| {
                let base = new.base.as_ref().unwrap_or(&new.name);
                let adapter = new.base.as_ref().map(|_| new.name.clone());
                Arc::new(Placement::new(base.clone(), adapter, self.hearth.clone()))
            });
            let placement = Arc::clone(placement);
            tracing::info!(model = new.name, "a model can be used");
            let served =
                ServedModel { model: Arc::clone(&new.model), placement, context_tokens: new.context_tokens };
            models.insert(new.name.clone(), Arc::new(served));
        }
        models.retain(|name, model| {
            let mut engines = model.placement.engines();
            engines.retain(|other| !Arc::ptr_eq(other, engine));
            if served.iter().any(|served| served.name == *name) {
                engines.push(Arc::clone(engine));
            }
            let is_served = !engines.is_empty();
            model.placement.set_engines(engines, requests_max);
            is_served
        });
    }
}

impl FollowedEngine {
    /// Checks the engine until it is removed and its requests have ended. If the engine fails meanwhile, these requests
    /// go to other engines.
    async fn run(mut self) {
        let (fleet, engine) = (Arc::clone(&self.fleet), Arc::clone(&self.engine));
        let (removed, settings) = (self.removed.clone(), self.settings.clone());
        let drained = async {
            removed.cancelled().await;
            let requests_max = settings.borrow().engine_requests;
            fleet.assign(&engine, &[], requests_max);
            while engine.request_count() > 0 {
                tokio::time::sleep(RETRY).await;
            }
        };
        tokio::select! {
            () = drained => {}
            _ = futures::future::join(Arc::clone(&engine).probe_after_failures(), self.ask_regularly()) => {}
        }
    }

    async fn ask_regularly(&mut self) {
        let mut failures = 0;
        loop {
            if !self.removed.is_cancelled() {
                self.engine.set_authorization(self.settings.borrow().authorization.clone());
            }
            match self.engine.models().await {
                Ok(models) => {
                    failures = 0;
                    let is_stalled = self.is_stalled().await;
                    self.engine.set_up(!is_stalled);
                    if is_stalled {
                        self.report("it answers, but computes nothing although it has requests".into());
                    } else {
                        self.serve(models).await;
                    }
                    tokio::time::sleep(INTERVAL).await;
                }
                Err(error) => {
                    failures += 1;
                    if failures == FAILURES_MAX {
                        self.engine.set_up(false);
                        self.report(format!("it does not answer: {error:#}"));
                    }
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    async fn is_stalled(&mut self) -> bool {
        let mut metrics = None;
        if self.engine.request_count() > 0 || self.stall.is_stalled() {
            match self.engine.work_metrics().await {
                Ok(current) => metrics = current,
                // If the metrics cannot be read, the previous result stays valid.
                Err(_) => return self.stall.is_stalled(),
            }
        }
        let limit = self.settings.borrow().stall_limit;
        let was_stalled = self.stall.is_stalled();
        // The metrics also stand still if the only request has a slow client or a grammar that compiles for minutes. A
        // successful probe shows that the engine works.
        if self.stall.record(metrics, Instant::now(), limit)
            && !was_stalled
            && self.engine.probe().await.is_some_and(|result| result.is_ok())
        {
            self.stall = StallDetector::new(Instant::now());
        }
        self.stall.is_stalled()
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
        for model in &models {
            let base = models.iter().find(|base| Some(&base.id) == model.parent.as_ref());
            let root = self.description.tokenizer.as_ref().or(base.unwrap_or(model).root.as_ref());
            let root = root.unwrap_or(&model.id);
            match self.fleet.files.read(root, settings.model_folder.as_deref()).await {
                Ok(files) => served.push(ReadModel {
                    name: model.id.clone(),
                    base: base.map(|base| base.id.clone()),
                    model: files,
                    context_tokens: model.max_model_len.or(base.and_then(|base| base.max_model_len)),
                }),
                Err(error) => problem = format!("the model {} cannot be used: {error:#}", model.id),
            }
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

    /// Registers the engine at `node`, if there is one, and reports the size of its cache.
    async fn register(&self, node: Option<&str>, model: &str) -> anyhow::Result<()> {
        let engine = &self.engine.name;
        if let Some(node) = node {
            registration::register(self.fleet.tls(), node, engine, model, &self.description).await?;
        }
        if let Some(hearth) = &self.fleet.hearth
            && let Err(error) =
                registration::report_cache_size(hearth, engine, model, &self.description).await
        {
            tracing::debug!(engine, %error, "the router has not received the size of the cache");
        }
        Ok(())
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
