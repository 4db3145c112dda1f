//! The engines that report to the router, and their prompt token counts. The module performs no I/O.
//!
//! Each report carries the engine's full state, so a new router knows all running engines after one report interval.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hearth_cluster::PurgeEpochs;
use hearth_proto::limits::SharedUse;
use hearth_proto::router::{EngineAdapter, EngineProblem, PromptTokens, ReportEngineRequest, SharingState};
use hearth_proto::{ModelTag, NamespaceId, NodeId};
use hearth_router::catalog::WorkerKey;

use super::registration::{self, EventSource};
use super::report_format::{RegistrationId, SharedLayout, adapters_bytes, model_tag_of};
use crate::error::{ApiError, ROUTER_PUBLISHERS_MAX};

/// Interval of the reports while a namespace has few engines. A new router knows all engines after this time.
pub(crate) const REPORT_INTERVAL_MS_MIN: u32 = 1_000;
/// Engines that lengthen the interval by a millisecond. The router receives at most 2,000 reports per second from a
/// namespace.
const ENGINES_PER_INTERVAL_MS: u32 = 2;
/// Engines that lengthen the pause between two requests with KV events by a millisecond. The router receives at most about
/// 20,000 such requests per second from a namespace, however short the steps of the engines are.
const ENGINES_PER_EVENT_PAUSE_MS: usize = 20;
/// How long an engine counts as running after its last report. This tolerates one lost report.
const RUNNING_MS: u64 = 20_000;
/// Time after its last report for which an engine is remembered. If it returns later, its tokens are counted again.
const REMEMBERED_MS: u64 = 3_600_000;
/// Maximum engines tracked per namespace.
const ENGINES_MAX: usize = ROUTER_PUBLISHERS_MAX;
/// Memory limit for all engines' adapters: enough for a thousand engines with 200 adapters each.
const ALL_ADAPTERS_BYTES_MAX: usize = 64 << 20;
/// Maximum models per namespace whose tokens are counted.
const MODELS_MAX: usize = 1_024;
/// Length of one [`RecentTokens`] period. It spans the pauses between conversation turns.
const PERIOD_MS: u64 = 300_000;

const _: () = {
    let interval_ms_max = ENGINES_MAX as u64 / ENGINES_PER_INTERVAL_MS as u64;
    assert!(REPORT_INTERVAL_MS_MIN as u64 <= interval_ms_max);
    assert!(2 * interval_ms_max < RUNNING_MS, "an engine must still count as running after one lost report");
    assert!(RUNNING_MS < REMEMBERED_MS, "a running engine must not be forgotten");
};

/// One process of an engine, according to its latest report.
#[derive(Clone, Debug)]
pub(crate) struct ReportingEngine {
    /// The served names; at least one.
    pub(crate) models: Vec<String>,
    /// Its name in placements; `None` if it serves no requests, or if another engine has the name.
    pub(crate) worker: Option<WorkerKey>,
    /// Whether it has asked for the name of another running engine.
    pub(super) is_name_taken: bool,
    /// Whether it was running at its last report, or at the last call of [`EngineTable::expire`].
    pub(crate) is_listed: bool,
    /// Whether its reports have its load.
    pub(super) reports_load: bool,
    publisher: Option<AnnouncedPublisher>,
    /// The host from which its first report has come.
    sender_host: String,
    reported_uptime_ms: Option<u64>,
    pub(crate) node: Option<NodeId>,
    /// `None` until the engine knows its layout.
    pub(crate) layout: Option<RegistrationId>,
    pub(crate) adapters: Vec<EngineAdapter>,
    /// The memory that `adapters` takes.
    adapters_bytes: usize,
    pub(super) shared_layout: Option<SharedLayout>,
    pub(super) problems: Vec<EngineProblem>,
    /// Whether the process is a worker, or an adapter that is off. Placements ignore such a process.
    pub(super) has_only_problems: bool,
    pub(super) recent_tokens: RecentTokens,
    pub(super) engine_id: String,
    pub(super) dp_rank: u32,
    model_tag: Option<ModelTag>,
    cache_epoch: u32,
    /// The name that it keeps when it restarts; `None` if only its process identifies it.
    stable_name: Option<String>,
    host: String,
    pid: u32,
    tokens: PromptTokens,
    last_report_ms: u64,
    has_stopped: bool,
    ignores_priority: bool,
    /// When a request with a priority was last placed on the engine.
    last_priority_ms: Option<u64>,
}

/// An engine's prompt tokens in the current [`PERIOD_MS`] period and in the previous one.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecentTokens {
    period: u64,
    current: PromptTokens,
    previous: PromptTokens,
}

/// The publisher of an engine's KV events.
#[derive(Clone, Debug)]
pub(super) struct AnnouncedPublisher {
    pub(super) source: EventSource,
    /// The revision of the table in which this process has announced it.
    pub(super) revision: u64,
}

/// The remembered engines of a model, ordered by their names in placements.
pub(crate) type ModelEngines = Arc<[Arc<ReportingEngine>]>;

/// The engines in all namespaces. Only a process's first report may scan other engines.
#[derive(Default)]
pub(crate) struct EngineTable {
    namespaces: BTreeMap<NamespaceId, NamespaceEngines>,
    /// What the deleted namespaces add to the revision of the table, so that it never repeats.
    removed_revisions: u64,
}

#[derive(Default)]
struct NamespaceEngines {
    /// The engines by the names of their processes.
    engines: BTreeMap<String, Arc<ReportingEngine>>,
    /// The process that has each name, by a served name and the name in placements.
    processes_by_name: BTreeMap<(String, WorkerKey), String>,
    /// The id, the rank and the process of each engine that serves requests.
    ids: BTreeSet<(String, u32, String)>,
    /// The memory that the adapters of all engines take.
    adapters_bytes: usize,
    /// Counts the changes that affect lookups or the set of followed publishers.
    revision: u64,
    /// Each model's engines at this revision. Lookups use them without holding the table lock.
    by_model: BTreeMap<String, ModelEngines>,
    /// The tokens of all engines so far, by their first served name.
    totals: BTreeMap<String, PromptTokens>,
    /// When the first report arrived.
    counted_since_ms: Option<u64>,
}

/// The result of a report.
#[derive(Debug)]
pub(crate) struct RecordedReport {
    pub(crate) engine: Arc<ReportingEngine>,
    /// The tokens since the engine's previous report. Those in its first report may be of any age, and are omitted.
    pub(crate) new_tokens: PromptTokens,
    pub(crate) interval_ms: u32,
    /// The served names that only the engine's previous report had.
    pub(crate) dropped_models: Vec<String>,
}

impl ReportingEngine {
    /// Whether the engine has reported within `RUNNING_MS`, and has not announced that it is stopping.
    pub(crate) fn is_running(&self, now_ms: u64) -> bool {
        !self.has_stopped && now_ms < self.last_report_ms + RUNNING_MS
    }

    /// Returns the time since the start of the engine, if it reports that.
    pub(super) fn uptime_ms(&self, now_ms: u64) -> Option<u64> {
        Some(self.reported_uptime_ms?.saturating_add(now_ms.saturating_sub(self.last_report_ms)))
    }

    /// Whether the engine's prefix caches may still have blocks from before its model was purged.
    pub(super) fn must_be_emptied(&self, epochs: &PurgeEpochs) -> bool {
        let Some(model_tag) = self.model_tag else { return false };
        !self.has_stopped && self.cache_epoch.max(PurgeEpochs::FIRST) < epochs.of(model_tag)
    }

    /// Whether the engine has recently received a request with a priority that it ignores.
    pub(super) fn has_ignored_priority(&self, now_ms: u64) -> bool {
        self.ignores_priority && self.last_priority_ms.is_some_and(|at_ms| now_ms < at_ms + 2 * PERIOD_MS)
    }

    /// Whether the engine has been silent for so long that the table forgets it.
    fn is_expired(&self, now_ms: u64) -> bool {
        self.last_report_ms + REMEMBERED_MS <= now_ms
    }

    pub(crate) fn serves(&self, model: &str) -> bool {
        self.models.iter().any(|name| name == model)
    }

    /// Whether lookups and the registry can use the engine's `earlier` report in place of this one.
    fn is_placed_like(&self, earlier: &Self) -> bool {
        let revision = |engine: &Self| engine.publisher.as_ref().map(|publisher| publisher.revision);
        (&self.models, &self.worker, self.node, self.layout)
            == (&earlier.models, &earlier.worker, earlier.node, earlier.layout)
            && (self.is_listed, self.has_only_problems) == (earlier.is_listed, earlier.has_only_problems)
            && self.adapters == earlier.adapters
            && revision(self) == revision(earlier)
    }

    /// Returns the name by which an operator finds the engine: its instance name or its address, or else its process.
    pub(super) fn name(&self) -> String {
        match (&self.stable_name, self.dp_rank) {
            (None, _) => format!("process {} on {}", self.pid, self.host),
            (Some(name), 0) => name.clone(),
            (Some(name), rank) => format!("{name} rank {rank}"),
        }
    }

    /// Whether the process of a `report` is certain to be another engine, and not this one after a restart.
    fn runs_beside(&self, report: &ReportEngineRequest, now_ms: u64) -> bool {
        let is_on_other_node = report.node_id != 0 && self.node.is_some_and(|node| node.0 != report.node_id);
        let silence_ms = now_ms.saturating_sub(self.last_report_ms);
        let has_reported_meanwhile = report.uptime_ms.is_some_and(|uptime_ms| silence_ms < uptime_ms);
        self.is_running(now_ms) && (is_on_other_node || has_reported_meanwhile)
    }
}

impl RecentTokens {
    /// Returns the tokens of both periods.
    pub(super) fn sum(self, now_ms: u64) -> PromptTokens {
        let Self { mut current, previous, .. } = self.at(now_ms);
        current.add(&previous);
        current
    }

    /// Returns the counts with the period of `now_ms` as the current one.
    fn at(self, now_ms: u64) -> Self {
        let period = now_ms / PERIOD_MS;
        match period.saturating_sub(self.period) {
            0 => self,
            1 => Self { period, previous: self.current, ..Self::default() },
            _ => Self { period, ..Self::default() },
        }
    }
}

impl EngineTable {
    /// Stores the state that an engine has reported, and adds its new prompt tokens to its model's total. The caller has
    /// checked the report. `layout` is the id under which the engine's layout is registered, and `sender_host` the host that
    /// sent the report. Fails for a new engine if the namespace already has the maximum number of running engines.
    pub(crate) fn record(
        &mut self,
        namespace: NamespaceId,
        report: &ReportEngineRequest,
        layout: Option<RegistrationId>,
        sender_host: &str,
        now_ms: u64,
    ) -> Result<RecordedReport, ApiError> {
        let adapters = self.adapters_to_keep(namespace, report);
        let table = self.namespaces.entry(namespace).or_default();
        let previous = table.engines.get(&report.process).cloned();
        if previous.is_none() {
            table.make_space(report, now_ms)?;
        }

        // A report that was retried through another node may arrive after a newer one, so the counts never decrease.
        let mut tokens = previous.as_ref().map(|engine| engine.tokens).unwrap_or_default();
        let added = tokens_since(&tokens, &report.tokens.unwrap_or_default());
        tokens.add(&added);
        table.counted_since_ms.get_or_insert(now_ms);
        table.add_to_total(&report.models[0], &added);
        let new_tokens = if previous.is_some() { added } else { PromptTokens::default() };
        // An engine is off while it reads its weights. What it has computed meanwhile must not become a finding later.
        let mut recent_tokens = RecentTokens::default();
        if let Some(engine) = &previous
            && engine.problems.iter().all(|problem| problem.state() != SharingState::Off)
        {
            recent_tokens = engine.recent_tokens.at(now_ms);
            recent_tokens.current.add(&new_tokens);
        }

        // An engine keeps its host and its name, even if a later report comes from another of its addresses.
        let sender_host = previous.as_ref().map_or(sender_host, |engine| &engine.sender_host);
        let own_name = previous.as_ref().and_then(|engine| engine.worker.clone());
        let requested_name = own_name.or_else(|| table.requested_name(report, sender_host, now_ms));
        let is_name_taken =
            requested_name.as_ref().is_some_and(|name| !table.free_name(report, name, now_ms));
        let worker = if is_name_taken { None } else { requested_name };
        // An engine that has fallen back to the name of its process shares its address with another one.
        let stable_name = registration::stable_name(report, sender_host)
            .filter(|name| worker.as_ref().is_none_or(|worker| worker.instance() == name));
        let engine = ReportingEngine {
            models: report.models.clone(),
            publisher: worker
                .as_ref()
                .and_then(|worker| table.publisher_of(namespace, report, sender_host, worker)),
            worker,
            is_name_taken,
            sender_host: sender_host.to_owned(),
            reported_uptime_ms: report.uptime_ms,
            is_listed: !report.is_stopping,
            reports_load: report.load.is_some(),
            node: if report.node_id == 0 { None } else { Some(NodeId(report.node_id)) },
            layout,
            adapters_bytes: adapters_bytes(&adapters),
            adapters,
            shared_layout: report.layout.as_ref().map(SharedLayout::of),
            problems: report.problems.clone(),
            has_only_problems: report.has_only_problems,
            recent_tokens,
            engine_id: report.engine_id.clone(),
            dp_rank: report.dp_rank,
            model_tag: report.layout.as_ref().map(model_tag_of),
            cache_epoch: report.cache_epoch,
            stable_name,
            host: report.host.clone(),
            pid: report.pid,
            tokens,
            last_report_ms: now_ms,
            has_stopped: report.is_stopping,
            ignores_priority: report.ignores_priority,
            last_priority_ms: previous.as_ref().and_then(|engine| engine.last_priority_ms),
        };
        table.insert(&report.process, engine);

        let engine_count = table.engines.len() as u32;
        let earlier_models = previous.iter().flat_map(|engine| &engine.models);
        Ok(RecordedReport {
            dropped_models: earlier_models.filter(|model| !report.models.contains(model)).cloned().collect(),
            engine: Arc::clone(&table.engines[&report.process]),
            new_tokens,
            interval_ms: REPORT_INTERVAL_MS_MIN.max(engine_count / ENGINES_PER_INTERVAL_MS),
        })
    }

    /// Returns a report's adapters, or none if they would exceed the limit for all engines' adapters. Lookups assume that an
    /// engine without adapters has the same adapters as the other engines.
    fn adapters_to_keep(&self, namespace: NamespaceId, report: &ReportEngineRequest) -> Vec<EngineAdapter> {
        if report.adapters.is_empty() {
            return Vec::new();
        }
        let table = self.namespaces.get(&namespace);
        let previous = table.and_then(|table| table.engines.get(&report.process));
        let replaced_bytes = previous.map_or(0, |engine| engine.adapters_bytes);
        let own_bytes = table.map_or(0, |table| table.adapters_bytes);
        let total_bytes: usize = self.namespaces.values().map(|table| table.adapters_bytes).sum();
        let used = SharedUse { own: own_bytes - replaced_bytes, total: total_bytes - replaced_bytes };
        if !used.allows(adapters_bytes(&report.adapters), ALL_ADAPTERS_BYTES_MAX) {
            return Vec::new();
        }

        let mut adapters = report.adapters.clone();
        for adapter in &mut adapters {
            // A decoded id refers to the buffer of its whole request, and would keep that buffer in memory.
            adapter.id = adapter.id.to_vec().into();
        }
        adapters
    }

    /// Records that a request with a priority was placed on an engine.
    pub(crate) fn record_priority(
        &mut self,
        namespace: NamespaceId,
        model: &str,
        worker: &WorkerKey,
        now_ms: u64,
    ) {
        let Some(table) = self.namespaces.get_mut(&namespace) else { return };
        if let Some(process) = table.processes_by_name.get(&(model.to_owned(), worker.clone()))
            && let Some(engine) = table.engines.get_mut(process).filter(|engine| engine.ignores_priority)
        {
            Arc::make_mut(engine).last_priority_ms = Some(now_ms);
        }
    }

    /// Returns the running engine in a namespace with this id and rank. If several claim the id, the result is `None`, so
    /// that no engine receives another engine's requests.
    pub(crate) fn find_by_id(
        &self,
        namespace: NamespaceId,
        engine_id: &str,
        dp_rank: u32,
        now_ms: u64,
    ) -> Option<Arc<ReportingEngine>> {
        let table = self.namespaces.get(&namespace)?;
        let later_ids = table.ids.range((engine_id.to_owned(), dp_rank, String::new())..);
        let with_id = later_ids.take_while(|(id, rank, _)| id == engine_id && *rank == dp_rank);
        let engines = with_id.map(|(_, _, process)| &table.engines[process]);
        let mut running = engines.filter(|engine| engine.is_running(now_ms));
        match (running.next(), running.next()) {
            (Some(only), None) => Some(Arc::clone(only)),
            _ => None,
        }
    }

    /// Returns the engine of a namespace that has this name in placements.
    pub(crate) fn find_by_name(
        &self,
        namespace: NamespaceId,
        model: &str,
        worker: &WorkerKey,
    ) -> Option<Arc<ReportingEngine>> {
        let table = self.namespaces.get(&namespace)?;
        let process = table.processes_by_name.get(&(model.to_owned(), worker.clone()))?;
        Some(Arc::clone(&table.engines[process]))
    }

    /// Returns the remembered engines of a namespace that serve a model. Their names, nodes, layouts and adapters
    /// are current, and their other fields may be old.
    pub(crate) fn engines_serving(&mut self, namespace: NamespaceId, model: &str) -> ModelEngines {
        let Some(table) = self.namespaces.get_mut(&namespace) else { return ModelEngines::default() };
        if let Some(engines) = table.by_model.get(model) {
            return Arc::clone(engines);
        }
        let serving =
            table.engines.values().filter(|engine| engine.serves(model) && !engine.has_only_problems);
        let mut engines: Vec<_> = serving.cloned().collect();
        engines.sort_by(|engine, other| engine.worker.cmp(&other.worker));
        let engines = ModelEngines::from(engines);
        if !engines.is_empty() {
            table.by_model.insert(model.to_owned(), Arc::clone(&engines));
        }
        engines
    }

    /// Returns a number that changes whenever the result of [`Self::publishers`] does.
    pub(super) fn revision(&self) -> u64 {
        self.removed_revisions + self.namespaces.values().map(|table| table.revision).sum::<u64>()
    }

    /// Returns how long an engine waits after a request with KV events before it sends the next one.
    pub(super) fn event_pause_ms(&self, namespace: NamespaceId) -> u32 {
        let engine_count = self.namespaces.get(&namespace).map_or(0, |table| table.ids.len());
        (engine_count / ENGINES_PER_EVENT_PAUSE_MS) as u32
    }

    /// Returns the running engines' publishers across all namespaces.
    pub(super) fn publishers(&self) -> Vec<AnnouncedPublisher> {
        let engines = self.namespaces.values().flat_map(|table| table.engines.values());
        let running = engines.filter(|engine| engine.is_listed);
        running.filter_map(|engine| engine.publisher.clone()).collect()
    }

    /// Returns the remembered engines of a namespace.
    pub(crate) fn engines(&self, namespace: NamespaceId) -> impl Iterator<Item = &Arc<ReportingEngine>> {
        self.namespaces.get(&namespace).into_iter().flat_map(|table| table.engines.values())
    }

    /// Returns the token totals for each model in a namespace.
    pub(crate) fn totals(&self, namespace: NamespaceId) -> BTreeMap<String, PromptTokens> {
        self.namespaces.get(&namespace).map(|table| table.totals.clone()).unwrap_or_default()
    }

    /// Returns when the first report of a namespace arrived.
    pub(crate) fn counted_since_ms(&self, namespace: NamespaceId) -> Option<u64> {
        self.namespaces.get(&namespace)?.counted_since_ms
    }

    /// Takes the engines that have fallen silent out of placements, and removes those that have not reported for
    /// `REMEMBERED_MS`. Returns the removed ones, each with its namespace.
    pub(crate) fn expire(&mut self, now_ms: u64) -> Vec<(NamespaceId, Arc<ReportingEngine>)> {
        let mut expired = Vec::new();
        for (namespace, table) in &mut self.namespaces {
            let is_due = |engine: &ReportingEngine| {
                engine.is_expired(now_ms) || (engine.is_listed && !engine.is_running(now_ms))
            };
            let due = table.engines.iter().filter(|(_, engine)| is_due(engine));
            let due: Vec<_> = due.map(|(process, engine)| (process.clone(), Arc::clone(engine))).collect();
            for (process, engine) in due {
                if !engine.is_expired(now_ms) {
                    table.insert(
                        &process,
                        ReportingEngine { is_listed: false, ..Arc::unwrap_or_clone(engine) },
                    );
                    continue;
                }
                table.remove(&process);
                table.begin_revision();
                expired.push((*namespace, engine));
            }
        }
        expired
    }

    /// Forgets the engines and the token counts of the namespaces for which `keep` returns false.
    pub(crate) fn retain_namespaces(&mut self, keep: impl Fn(NamespaceId) -> bool) {
        for (_, table) in self.namespaces.extract_if(.., |namespace, _| !keep(*namespace)) {
            self.removed_revisions += table.revision + 1;
        }
    }
}

impl NamespaceEngines {
    /// Adds or replaces the engine of a process. No other engine may have its name.
    fn insert(&mut self, process: &str, engine: ReportingEngine) {
        let earlier = self.remove(process);
        if !earlier.is_some_and(|earlier| engine.is_placed_like(&earlier)) {
            self.begin_revision();
        }
        if let Some(worker) = &engine.worker {
            for model in &engine.models {
                let holder =
                    self.processes_by_name.insert((model.clone(), worker.clone()), process.to_owned());
                assert!(holder.is_none_or(|holder| holder == process), "a name belongs to one engine");
            }
        }
        if !engine.engine_id.is_empty() && !engine.has_only_problems {
            self.ids.insert((engine.engine_id.clone(), engine.dp_rank, process.to_owned()));
        }
        self.adapters_bytes += engine.adapters_bytes;
        self.engines.insert(process.to_owned(), Arc::new(engine));
    }

    /// Removes and returns a process's engine. The caller starts a new revision.
    fn remove(&mut self, process: &str) -> Option<Arc<ReportingEngine>> {
        let engine = self.engines.remove(process)?;
        if let Some(worker) = &engine.worker {
            for model in &engine.models {
                self.processes_by_name.remove(&(model.clone(), worker.clone()));
            }
        }
        self.ids.remove(&(engine.engine_id.clone(), engine.dp_rank, process.to_owned()));
        self.adapters_bytes -= engine.adapters_bytes;
        Some(engine)
    }

    fn begin_revision(&mut self) {
        self.revision += 1;
        self.by_model.clear();
    }

    /// Returns the name that the engine of a report should get; `None` if no requests can be placed on it.
    fn requested_name(
        &self,
        report: &ReportEngineRequest,
        sender_host: &str,
        now_ms: u64,
    ) -> Option<WorkerKey> {
        let name = registration::requested_name(report, sender_host)?;
        // Containers can have the same private address and port, or reach their node from the same address.
        let mut holders = self.other_holders(report, &name).into_iter();
        let is_ambiguous = holders.any(|process| self.engines[&process].runs_beside(report, now_ms));
        if is_ambiguous && report.instance.is_empty() {
            return WorkerKey::new(&registration::process_name(report, sender_host), report.dp_rank).ok();
        }
        Some(name)
    }

    /// Returns the other processes that have a name under one of the served names in a report.
    fn other_holders(&self, report: &ReportEngineRequest, name: &WorkerKey) -> BTreeSet<String> {
        let holders = report
            .models
            .iter()
            .filter_map(|model| self.processes_by_name.get(&(model.clone(), name.clone())));
        holders.filter(|process| **process != report.process).cloned().collect()
    }

    /// Makes a name available to the process of a report, and returns true. Returns false if another running engine has
    /// the name. An engine that has stopped or fallen silent loses it, so that its successor gets the name.
    fn free_name(&mut self, report: &ReportEngineRequest, name: &WorkerKey, now_ms: u64) -> bool {
        let holders = self.other_holders(report, name);
        if holders.iter().any(|process| self.engines[process].is_running(now_ms)) {
            return false;
        }
        for process in &holders {
            let holder = ReportingEngine::clone(&self.engines[process]);
            self.insert(process, ReportingEngine { worker: None, publisher: None, ..holder });
        }
        true
    }

    /// Returns the publisher in a report. It keeps its revision if the process has announced it before.
    fn publisher_of(
        &self,
        namespace: NamespaceId,
        report: &ReportEngineRequest,
        sender_host: &str,
        worker: &WorkerKey,
    ) -> Option<AnnouncedPublisher> {
        let source = registration::event_source(namespace, report, sender_host, worker)?;
        let earlier = self.engines.get(&report.process).and_then(|engine| engine.publisher.as_ref());
        let revision = match earlier {
            Some(earlier) if earlier.source == source => earlier.revision,
            _ => self.revision + 1,
        };
        Some(AnnouncedPublisher { source, revision })
    }

    /// Makes space for the process of a first report. In a full table, it removes the stopped process with the oldest
    /// report. An engine may also replace a process with only problems, because one fault can make all workers report.
    fn make_space(&mut self, report: &ReportEngineRequest, now_ms: u64) -> Result<(), ApiError> {
        if self.engines.len() < ENGINES_MAX {
            return Ok(());
        }
        let replaceable = self.engines.iter().filter(|(_, engine)| {
            !engine.is_running(now_ms) || (engine.has_only_problems && !report.has_only_problems)
        });
        let Some((oldest_process, _)) = replaceable.min_by_key(|(_, engine)| engine.last_report_ms) else {
            return Err(ApiError::TooManyEngines);
        };
        let oldest_process = oldest_process.clone();
        self.remove(&oldest_process);
        Ok(())
    }

    /// Adds tokens to a model's total, unless the model is new and the model limit is reached.
    fn add_to_total(&mut self, model: &str, tokens: &PromptTokens) {
        if self.totals.len() < MODELS_MAX || self.totals.contains_key(model) {
            self.totals.entry(model.to_owned()).or_default().add(tokens);
        }
    }
}

/// Returns how much each count has grown. A count that has decreased gives 0.
fn tokens_since(earlier: &PromptTokens, later: &PromptTokens) -> PromptTokens {
    PromptTokens {
        engine: later.engine.saturating_sub(earlier.engine),
        hearth: later.hearth.saturating_sub(earlier.hearth),
        computed: later.computed.saturating_sub(earlier.computed),
        saved_ms: later.saved_ms.saturating_sub(earlier.saved_ms),
        not_stored: later.not_stored.saturating_sub(earlier.not_stored),
        unusable: later.unusable.saturating_sub(earlier.unusable),
        cheaper_to_compute: later.cheaper_to_compute.saturating_sub(earlier.cheaper_to_compute),
        late_or_failed: later.late_or_failed.saturating_sub(earlier.late_or_failed),
        not_allowed: later.not_allowed.saturating_sub(earlier.not_allowed),
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::router::EventPorts;

    use super::*;

    const DEFAULT: NamespaceId = NamespaceId::DEFAULT;

    fn report(process: &str, hearth: u64) -> ReportEngineRequest {
        ReportEngineRequest {
            process: process.into(),
            models: vec!["m".into()],
            engine_id: "id".into(),
            tokens: Some(PromptTokens { hearth, ..PromptTokens::default() }),
            ..ReportEngineRequest::default()
        }
    }

    fn names(table: &EngineTable) -> Vec<Option<&str>> {
        table.engines(DEFAULT).map(|engine| engine.worker.as_ref().map(WorkerKey::instance)).collect()
    }

    #[test]
    fn tokens_count_once_despite_repeated_and_late_reports_and_restarts() {
        let mut table = EngineTable::default();
        let mut recent = Vec::new();
        for (process, hearth) in [("a", 10), ("a", 30), ("a", 30), ("a", 20), ("a", 35), ("b", 7)] {
            recent.push(
                table.record(DEFAULT, &report(process, hearth), None, "h", 0).unwrap().new_tokens.hearth,
            );
        }
        assert_eq!(recent, [0, 20, 0, 0, 5, 0]);
        assert_eq!(table.expire(REMEMBERED_MS).len(), 2);
        assert_eq!(table.totals(DEFAULT)["m"].hearth, 42);
        assert!(table.totals(NamespaceId(1)).is_empty());
    }

    fn named(process: &str) -> ReportEngineRequest {
        let events = EventPorts { port: 5_557, replay_port: 0, block_tokens: 16 };
        ReportEngineRequest { instance: "e".into(), events: Some(events), ..report(process, 0) }
    }

    #[test]
    fn a_name_passes_only_from_an_engine_that_has_ended_and_never_to_a_tenant() {
        let mut table = EngineTable::default();
        table.record(DEFAULT, &named("a"), None, "h", 0).unwrap();
        assert!(table.record(DEFAULT, &named("b"), None, "other", 1).unwrap().engine.is_name_taken);
        table.record(NamespaceId(1), &named("t"), None, "other", 2).unwrap();
        assert_eq!(names(&table), [Some("e"), None]);
        assert!(table.find_by_id(DEFAULT, "id", 0, 2).is_none(), "two engines claim the id");
        let endpoints = |table: &EngineTable| -> Vec<String> {
            let publishers = table.publishers();
            let registrations = publishers.iter().filter_map(|publisher| publisher.source.registration());
            registrations.map(|registration| registration.endpoint.to_string()).collect()
        };
        assert_eq!(endpoints(&table), ["tcp://h:5557"]);

        table.record(DEFAULT, &named("b"), None, "other", RUNNING_MS).unwrap();
        assert_eq!(endpoints(&table), ["tcp://other:5557"]);
        assert!(table.find_by_id(DEFAULT, "id", 0, RUNNING_MS).is_some());
        // A late report of the replaced process does not take the name back.
        table.record(DEFAULT, &named("a"), None, "h", RUNNING_MS).unwrap();
        assert_eq!(names(&table), [None, Some("e")]);
        table.expire(2 * RUNNING_MS);
        assert!(table.publishers().is_empty());
    }

    #[test]
    fn a_further_served_name_gives_no_access_to_the_name_of_another_engine() {
        let mut table = EngineTable::default();
        table.record(DEFAULT, &named("a"), None, "h", 0).unwrap();
        let impostor = ReportEngineRequest { models: vec!["x".into(), "m".into(), "x".into()], ..named("b") };
        assert!(table.record(DEFAULT, &impostor, None, "h", 0).unwrap().engine.is_name_taken);
        assert!(!table.record(DEFAULT, &impostor, None, "h", RUNNING_MS).unwrap().engine.is_name_taken);
    }

    #[test]
    fn engines_on_different_nodes_with_the_same_address_get_different_names() {
        let mut table = EngineTable::default();
        for (process, node_id) in [("a", 1), ("b", 2)] {
            let report = ReportEngineRequest { instance: String::new(), node_id, ..named(process) };
            table.record(DEFAULT, &report, None, "172.17.0.2", 0).unwrap();
        }
        assert_eq!(names(&table), [Some("172.17.0.2:5557"), Some("172.17.0.2/b")]);
    }

    /// Records a report of an engine that serves on port 8000 and has started at `started_ms`.
    fn record_server(table: &mut EngineTable, process: &str, started_ms: u64, now_ms: u64) -> String {
        let uptime_ms = Some(now_ms - started_ms);
        let report = ReportEngineRequest { serving_port: 8_000, uptime_ms, ..report(process, 0) };
        table.record(DEFAULT, &report, None, "h", now_ms).unwrap().engine.name()
    }

    #[test]
    fn the_successor_of_a_killed_engine_gets_its_address_as_its_name() {
        let mut table = EngineTable::default();
        record_server(&mut table, "a", 0, 0);
        for now_ms in [5_000, 6_000, RUNNING_MS] {
            assert_eq!(record_server(&mut table, "b", 5_000, now_ms), "h:8000");
        }
        assert_eq!(names(&table), [None, Some("h:8000")]);
    }

    #[test]
    fn running_engines_with_the_same_address_and_port_get_different_names() {
        let mut table = EngineTable::default();
        record_server(&mut table, "a", 0, 0);
        record_server(&mut table, "b", 500, 500);
        record_server(&mut table, "a", 0, 1_000);
        assert!(record_server(&mut table, "b", 500, 1_500).starts_with("process "));
        assert_eq!(names(&table), [Some("h:8000"), Some("h/b")]);
    }

    #[test]
    fn an_engine_can_replace_a_further_served_name() {
        let mut table = EngineTable::default();
        let with_alias =
            |alias: &str| ReportEngineRequest { models: vec!["m".into(), alias.into()], ..named("a") };
        table.record(DEFAULT, &with_alias("old"), None, "h", 0).unwrap();
        assert_eq!(table.record(DEFAULT, &with_alias("new"), None, "h", 1).unwrap().dropped_models, ["old"]);
        assert_eq!(["m", "old", "new"].map(|model| table.engines_serving(DEFAULT, model).len()), [1, 0, 1]);
    }

    #[test]
    fn a_worker_with_a_problem_does_not_take_the_name_of_its_engine() {
        let mut table = EngineTable::default();
        let worker = ReportEngineRequest { has_only_problems: true, ..named("b") };
        table.record(DEFAULT, &worker, None, "h", 0).unwrap();
        table.record(DEFAULT, &named("a"), None, "h", 1).unwrap();
        assert_eq!(names(&table), [Some("e"), None]);
    }

    #[test]
    fn a_repeated_report_causes_no_work_for_other_engines() {
        let mut table = EngineTable::default();
        table.record(DEFAULT, &named("a"), None, "h", 0).unwrap();
        let revision = table.revision();
        let engines = table.engines_serving(DEFAULT, "m");
        table.record(DEFAULT, &named("a"), None, "another address", 1_000).unwrap();
        table.expire(1_000);
        assert!(table.revision() == revision && Arc::ptr_eq(&engines, &table.engines_serving(DEFAULT, "m")));

        table.record(DEFAULT, &ReportEngineRequest { node_id: 7, ..named("a") }, None, "h", 2_000).unwrap();
        assert_eq!(table.engines_serving(DEFAULT, "m")[0].node, Some(NodeId(7)));
    }

    #[test]
    fn tokens_stay_recent_until_the_end_of_the_next_period() {
        let mut table = EngineTable::default();
        let mut sums = Vec::new();
        for (period, hearth) in [(0, 1_000), (0, 1_001), (1, 1_011), (2, 1_111), (4, 1_111)] {
            let now_ms = period * PERIOD_MS;
            let recorded = table.record(DEFAULT, &report("a", hearth), None, "h", now_ms).unwrap();
            sums.push(recorded.engine.recent_tokens.sum(now_ms).hearth);
        }
        assert_eq!(sums, [0, 1, 11, 110, 0]);
    }

    #[test]
    fn tokens_from_the_time_in_which_an_engine_was_off_are_not_recent() {
        let mut table = EngineTable::default();
        let off = EngineProblem { state: SharingState::Off.into(), ..EngineProblem::default() };
        let while_off = ReportEngineRequest { problems: vec![off], ..report("a", 100) };
        for earlier in [report("a", 0), while_off, report("a", 110)] {
            table.record(DEFAULT, &earlier, None, "h", 0).unwrap();
        }
        let recorded = table.record(DEFAULT, &report("a", 111), None, "h", 0).unwrap();
        assert_eq!(recorded.engine.recent_tokens.sum(0).hearth, 1);
    }

    #[test]
    fn workers_with_problems_do_not_keep_an_engine_out_of_the_table() {
        let mut table = EngineTable::default();
        for process in 0..=ENGINES_MAX {
            let worker = ReportEngineRequest { has_only_problems: true, ..report(&process.to_string(), 0) };
            assert_eq!(table.record(DEFAULT, &worker, None, "h", 0).is_ok(), process < ENGINES_MAX);
        }
        table.record(DEFAULT, &report("engine", 0), None, "h", 0).unwrap();
    }

    #[test]
    fn a_full_table_replaces_only_stopped_engines() {
        let mut table = EngineTable::default();
        for process in 0..ENGINES_MAX {
            table.record(DEFAULT, &report(&process.to_string(), 0), None, "h", 0).unwrap();
        }
        assert!(matches!(
            table.record(DEFAULT, &report("new", 0), None, "h", 1),
            Err(ApiError::TooManyEngines)
        ));
        let recorded = table.record(DEFAULT, &report("new", 0), None, "h", RUNNING_MS).unwrap();
        assert!(recorded.interval_ms > REPORT_INTERVAL_MS_MIN);
        assert_eq!(table.engines(DEFAULT).count(), ENGINES_MAX);
    }

    #[test]
    fn adapters_of_all_engines_are_limited_in_bytes() {
        let mut table = EngineTable::default();
        for number in 0..400 {
            let report = ReportEngineRequest {
                process: number.to_string(),
                models: vec!["m".into()],
                adapters: vec![EngineAdapter::default(); 3_000],
                ..Default::default()
            };
            table.record(NamespaceId::DEFAULT, &report, None, "h", 0).expect("the engine is recorded");
        }
        let engines = table.engines(NamespaceId::DEFAULT);
        let used_bytes: usize = engines.map(|engine| adapters_bytes(&engine.adapters)).sum();
        assert!((ALL_ADAPTERS_BYTES_MAX / 2..=ALL_ADAPTERS_BYTES_MAX).contains(&used_bytes));
    }
}
