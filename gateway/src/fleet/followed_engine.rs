//! The task that follows one engine: health checks, template checks, and reports to the router.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_client::{Client, RouteError};
use hearth_proto::router::ReportMeasurementsRequest;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::discovery::NamedEngine;
use super::served_model::EngineServing;
use super::{Fleet, FleetSettings, INTERVAL};
use crate::engines::{Engine, EngineClient, EngineDescription, EngineModel, StepLimits};
use crate::model::{Model, TemplateCheck};
use crate::placement::RankSettings;

/// Interval between two health checks of an engine that is not available, so that it is used soon after its recovery.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const _: () = assert!(
    RETRY_INTERVAL.as_millis() < INTERVAL.as_millis(),
    "an engine that is not available is checked more often"
);
/// Interval at which an engine that has left the settings is checked for remaining requests. It is also the time that a placed
/// request has to reach that engine.
const DRAIN_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for reporting a rank to the router. It is short, because the engine's next health check waits for the report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// Consecutive failed health checks after which an engine counts as down. One is too few, because a busy engine may respond
/// late.
const FAILURES_MAX: u32 = 2;
/// Shortest time between two checks of an engine's template, which applies after a wrong prediction. A check costs about 40
/// requests to the engine.
const RECHECK_INTERVAL_MIN: Duration = Duration::from_secs(60);
/// Longest time between two checks of an engine's template. An engine can restart with another one between two health checks.
const RECHECK_INTERVAL_MAX: Duration = RECHECK_INTERVAL_MIN.saturating_mul(10);

/// The state of the task that checks one engine regularly, and updates the models that the engine serves.
pub(super) struct FollowedEngine {
    fleet: Arc<Fleet>,
    pub(super) engine: Arc<Engine>,
    settings: watch::Receiver<Arc<FleetSettings>>,
    /// Cancelled when the engine leaves the settings.
    pub(super) removed: CancellationToken,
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

/// The check of a model's template, with what it depends on.
struct CheckedModel {
    check: Arc<TemplateCheck>,
    /// The files with which the engine's prompts were compared.
    candidates: Vec<Arc<Model>>,
    /// When the check ran; `None` if the engine may have restarted since.
    checked_at: Option<Instant>,
}

impl Fleet {
    /// Creates the [`Engine`] for an address from the settings, and the state of the task that checks it. The caller
    /// starts that task.
    pub(super) fn prepare_following(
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
}

impl FollowedEngine {
    /// Runs the engine's health checks and stall detection. Returns when the engine has been removed from the settings and
    /// has no requests left. Stall detection continues until then, so that the last requests can still move to other engines.
    pub(super) async fn run(mut self) {
        let fleet = Arc::clone(&self.fleet);
        let engine = Arc::clone(&self.engine);
        let removed = self.removed.clone();
        let settings = self.settings.clone();
        let drained = async {
            removed.cancelled().await;
            tracing::info!(engine = engine.name, "an engine was removed from the settings");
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
                        self.report(Some(format!("it does not respond: {error:#}")));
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
                    tracing::debug!(engine = self.engine.name, %error, "the router has not received the engine's report");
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

    /// Returns the engine's `models`, each with its template check. An adapter shares its base model's check.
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
    pub(super) async fn check(&mut self, model: &EngineModel, folder: Option<&Path>) -> Arc<TemplateCheck> {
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

    /// Whether an earlier chat template check can be reused. `candidates` are the model's current tokenizer and template
    /// files.
    ///
    /// A check is outdated if these files have changed, if the engine may have restarted, or after [`RECHECK_INTERVAL_MAX`].
    /// After [`RECHECK_INTERVAL_MIN`], a prompt misprediction makes it outdated too. The call then clears the engine's record
    /// of that prediction.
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
            "the gateway {fallback}, because it cannot use the files of the model {model}: {problem}. Outputs are not \
             affected. For faster placement, put the engine's tokenizer and chat template into --model-folder"
        ));
    }

    /// Reports each rank's cache size and utilization to the router, and records the router's name for the rank. An engine
    /// with Hearth's adapter has chosen that name itself. Any other engine is registered under the gateway's name.
    ///
    /// # Errors
    /// The router does not know a rank, or does not respond. The next health check repeats the report.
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
