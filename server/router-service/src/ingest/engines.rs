//! The engines that report to the router, and the prompt tokens that they have counted. Pure.
//!
//! Each report has the whole state of its engine, so a new router knows all running engines after one interval.

use std::collections::BTreeMap;
use std::sync::Arc;

use hearth_cluster::PurgeEpochs;
use hearth_proto::router::{EngineAdapter, EngineProblem, PromptTokens, ReportEngineRequest, SharingState};
use hearth_proto::{ModelTag, NamespaceId, NodeId};
use hearth_router::catalog::WorkerKey;

use super::report_format::{RegistrationId, SharedLayout, adapters_bytes, model_tag_of};
use crate::error::{ApiError, ROUTER_PUBLISHERS_MAX};

/// Interval of the reports while a namespace has few engines. A new router knows all engines after this time.
pub(crate) const REPORT_INTERVAL_MS_MIN: u32 = 1_000;
/// Part of the interval for each engine, so that the router receives at most 500 reports per second from a namespace.
const REPORT_INTERVAL_MS_PER_ENGINE: u32 = 2;
/// Time after its last report for which an engine counts as running. One lost report does not end it.
const RUNNING_MS: u64 = 20_000;
/// Time after its last report for which an engine is remembered. If it returns later, its tokens are counted again.
const REMEMBERED_MS: u64 = 3_600_000;
/// Limit of the remembered engines of a namespace.
const ENGINES_MAX: usize = ROUTER_PUBLISHERS_MAX;
/// Limit of the memory for the adapters of all engines: 200 adapters on each of a thousand engines.
const ALL_ADAPTERS_BYTES_MAX: usize = 64 << 20;
/// Limit of the models of a namespace whose tokens are counted.
const MODELS_MAX: usize = 1_024;
/// Length of a period of [`RecentTokens`]. It spans the pauses between the turns of a conversation.
const PERIOD_MS: u64 = 300_000;

const _: () = {
    let interval_ms_max = ENGINES_MAX as u64 * REPORT_INTERVAL_MS_PER_ENGINE as u64;
    assert!(REPORT_INTERVAL_MS_MIN as u64 <= interval_ms_max);
    assert!(2 * interval_ms_max < RUNNING_MS, "an engine must still count as running after one lost report");
    assert!(RUNNING_MS < REMEMBERED_MS, "a running engine must not be forgotten");
};

/// One process of an engine, according to its latest report.
#[derive(Clone, Debug)]
pub(crate) struct ReportingEngine {
    /// The served names; at least one.
    pub(crate) models: Vec<String>,
    /// Its name in placements, from its settings or from a gateway.
    pub(crate) worker: Option<WorkerKey>,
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
    instance: String,
    host: String,
    pid: u32,
    tokens: PromptTokens,
    first_report_ms: u64,
    last_report_ms: u64,
    has_stopped: bool,
    ignores_priority: bool,
    /// When a request with a priority was last placed on the engine.
    last_priority_ms: Option<u64>,
}

/// The prompt tokens of an engine in the current period of [`PERIOD_MS`], and in the one before it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecentTokens {
    period: u64,
    current: PromptTokens,
    previous: PromptTokens,
}

/// The engines of all namespaces.
#[derive(Default)]
pub(crate) struct EngineTable(BTreeMap<NamespaceId, NamespaceEngines>);

#[derive(Default)]
struct NamespaceEngines {
    /// The engines by the names of their processes. Lookups use them without the lock of the table.
    engines: BTreeMap<String, Arc<ReportingEngine>>,
    /// The tokens of all engines so far, by their first served name.
    totals: BTreeMap<String, PromptTokens>,
}

/// The result of a report.
#[derive(Debug)]
pub(crate) struct RecordedReport {
    pub(crate) engine: Arc<ReportingEngine>,
    /// The tokens since the engine's previous report. Those in its first report may be of any age, and are omitted.
    pub(crate) new_tokens: PromptTokens,
    pub(crate) interval_ms: u32,
}

impl ReportingEngine {
    /// Whether the engine has reported within `RUNNING_MS`, and has not announced that it is stopping.
    pub(crate) fn is_running(&self, now_ms: u64) -> bool {
        !self.has_stopped && now_ms < self.last_report_ms + RUNNING_MS
    }

    /// Whether the engine's own caches may still have blocks from before a purge of its model.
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

    /// Returns the name by which an operator finds the engine: its instance name, or else its process.
    pub(super) fn name(&self) -> String {
        let instance = self.worker.as_ref().map_or(self.instance.as_str(), WorkerKey::instance);
        match (instance, self.dp_rank) {
            ("", _) => format!("process {} on {}", self.pid, self.host),
            (_, 0) => instance.to_owned(),
            (_, rank) => format!("{instance} rank {rank}"),
        }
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
    /// Stores the state that an engine has reported, and adds its new prompt tokens to the total of its model. The
    /// caller has checked the report. `layout` is the id under which the engine's layout is registered. Fails for a new
    /// engine if the namespace already has the maximum number of running engines.
    pub(crate) fn record(
        &mut self,
        namespace: NamespaceId,
        report: &ReportEngineRequest,
        layout: Option<RegistrationId>,
        now_ms: u64,
    ) -> Result<RecordedReport, ApiError> {
        let table = self.0.entry(namespace).or_default();
        let previous = table.engines.get(&report.process).cloned();
        if previous.is_none() {
            table.make_space(report, now_ms)?;
        }

        // A report that was retried through another node may arrive after a newer one, so the counts never decrease.
        let mut tokens = previous.as_ref().map(|engine| engine.tokens).unwrap_or_default();
        let added = tokens_since(&tokens, &report.tokens.unwrap_or_default());
        tokens.add(&added);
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

        // The router looks up only blocks of the default namespace.
        let adapters =
            if namespace == NamespaceId::DEFAULT { table.adapters_to_keep(report) } else { Vec::new() };
        let engine = ReportingEngine {
            models: report.models.clone(),
            worker: previous.as_ref().and_then(|engine| engine.worker.clone()),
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
            instance: report.instance.clone(),
            host: report.host.clone(),
            pid: report.pid,
            tokens,
            first_report_ms: previous.as_ref().map_or(now_ms, |engine| engine.first_report_ms),
            last_report_ms: now_ms,
            has_stopped: report.is_stopping,
            ignores_priority: report.ignores_priority,
            last_priority_ms: previous.as_ref().and_then(|engine| engine.last_priority_ms),
        };
        table.engines.insert(report.process.clone(), Arc::new(engine));
        // Only the first report of a process sets its name, so that a late report of a replaced process does not take
        // the name back.
        if previous.is_none()
            && !report.has_only_problems
            && let Ok(worker) = WorkerKey::new(&report.instance, report.dp_rank)
        {
            table.give_name(&report.process, worker);
        }

        let engine_count = table.engines.len() as u32;
        Ok(RecordedReport {
            engine: Arc::clone(&table.engines[&report.process]),
            new_tokens,
            interval_ms: REPORT_INTERVAL_MS_MIN.max(REPORT_INTERVAL_MS_PER_ENGINE * engine_count),
        })
    }

    /// Records that the running engine with this id is known to placements as `worker`. The engine must be in the
    /// default namespace and have the rank of `worker`. Does nothing if there is no such engine.
    pub(crate) fn name_engine(&mut self, engine_id: &str, worker: &WorkerKey, now_ms: u64) {
        let Some(table) = self.0.get_mut(&NamespaceId::DEFAULT) else { return };
        let Some((process, engine)) = table.find_by_id(engine_id, worker.dp_rank(), now_ms) else { return };
        if engine.worker.as_ref() != Some(worker) {
            let process = process.clone();
            table.give_name(&process, worker.clone());
        }
    }

    /// Records that a request with a priority was placed on an engine of the default namespace.
    pub(crate) fn record_priority(&mut self, model: &str, worker: &WorkerKey, now_ms: u64) {
        let Some(table) = self.0.get_mut(&NamespaceId::DEFAULT) else { return };
        let is_placed =
            |engine: &ReportingEngine| engine.worker.as_ref() == Some(worker) && engine.serves(model);
        if let Some(engine) =
            table.engines.values_mut().find(|engine| engine.ignores_priority && is_placed(engine))
        {
            Arc::make_mut(engine).last_priority_ms = Some(now_ms);
        }
    }

    /// Returns the running engine of the default namespace with this id and rank.
    pub(crate) fn find_by_id(
        &self,
        engine_id: &str,
        dp_rank: u32,
        now_ms: u64,
    ) -> Option<Arc<ReportingEngine>> {
        let table = self.0.get(&NamespaceId::DEFAULT)?;
        let (_, engine) = table.find_by_id(engine_id, dp_rank, now_ms)?;
        Some(Arc::clone(engine))
    }

    /// Returns the remembered engines of a namespace.
    pub(crate) fn engines(&self, namespace: NamespaceId) -> impl Iterator<Item = &Arc<ReportingEngine>> {
        self.0.get(&namespace).into_iter().flat_map(|table| table.engines.values())
    }

    /// Returns the tokens of each model of a namespace.
    pub(crate) fn totals(&self, namespace: NamespaceId) -> BTreeMap<String, PromptTokens> {
        self.0.get(&namespace).map(|table| table.totals.clone()).unwrap_or_default()
    }

    /// Removes the engines of all namespaces that have not reported for `REMEMBERED_MS`. Returns those of the default
    /// namespace, because only they can be workers of the fleet.
    pub(crate) fn expire(&mut self, now_ms: u64) -> Vec<Arc<ReportingEngine>> {
        let expired =
            self.engines(NamespaceId::DEFAULT).filter(|engine| engine.is_expired(now_ms)).cloned().collect();
        for table in self.0.values_mut() {
            table.engines.retain(|_, engine| !engine.is_expired(now_ms));
        }
        expired
    }
}

impl NamespaceEngines {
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
        self.engines.remove(&oldest_process);
        Ok(())
    }

    /// Returns the adapters of a report, or none if the adapters of all engines would then exceed their limit. Lookups
    /// assume that an engine without adapters has those of the other engines.
    fn adapters_to_keep(&self, report: &ReportEngineRequest) -> Vec<EngineAdapter> {
        if report.adapters.is_empty() {
            return Vec::new();
        }
        let others = self.engines.iter().filter(|(process, _)| **process != report.process);
        let used_bytes: usize = others.map(|(_, engine)| engine.adapters_bytes).sum();
        if used_bytes + adapters_bytes(&report.adapters) > ALL_ADAPTERS_BYTES_MAX {
            return Vec::new();
        }

        let mut adapters = report.adapters.clone();
        for adapter in &mut adapters {
            // A decoded id refers to the buffer of its whole request, and would keep that buffer in memory.
            adapter.id = adapter.id.to_vec().into();
        }
        adapters
    }

    /// Adds tokens to the total of a model, unless the model is new and the limit of models is reached.
    fn add_to_total(&mut self, model: &str, tokens: &PromptTokens) {
        if self.totals.len() < MODELS_MAX || self.totals.contains_key(model) {
            self.totals.entry(model.to_owned()).or_default().add(tokens);
        }
    }

    /// Returns the running engine with this id and rank, and the name of its process.
    fn find_by_id(
        &self,
        engine_id: &str,
        dp_rank: u32,
        now_ms: u64,
    ) -> Option<(&String, &Arc<ReportingEngine>)> {
        if engine_id.is_empty() {
            return None;
        }
        let matching = self.engines.iter().filter(|(_, engine)| {
            let has_id = engine.engine_id == engine_id && engine.dp_rank == dp_rank;
            has_id && !engine.has_only_problems && engine.is_running(now_ms)
        });
        // An id that the operator has set is the same after a restart, so the newest process has it.
        matching.max_by_key(|(_, engine)| engine.first_report_ms)
    }

    /// Makes `worker` the name of the engine of this process. Any other engine of the same model loses that name,
    /// because the name passes to the new process after a restart.
    fn give_name(&mut self, process: &str, worker: WorkerKey) {
        let model = self.engines[process].models[0].clone();
        for (name, engine) in &mut self.engines {
            if name == process {
                Arc::make_mut(engine).worker = Some(worker.clone());
            } else if engine.worker.as_ref() == Some(&worker) && engine.serves(&model) {
                Arc::make_mut(engine).worker = None;
            }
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
            recent.push(table.record(DEFAULT, &report(process, hearth), None, 0).unwrap().new_tokens.hearth);
        }
        assert_eq!(recent, [0, 20, 0, 0, 5, 0]);
        assert_eq!(table.expire(REMEMBERED_MS).len(), 2);
        assert_eq!(table.totals(DEFAULT)["m"].hearth, 42);
        assert!(table.totals(NamespaceId(1)).is_empty());
    }

    #[test]
    fn a_name_passes_to_the_restarted_engine_and_never_to_a_tenant() {
        let mut table = EngineTable::default();
        let worker = WorkerKey::new("e", 0).unwrap();
        table.record(DEFAULT, &report("a", 0), None, 0).unwrap();
        table.name_engine("id", &worker, 0);
        table.record(DEFAULT, &report("b", 0), None, 1).unwrap();
        table
            .record(NamespaceId(1), &ReportEngineRequest { instance: "e".into(), ..report("t", 0) }, None, 2)
            .unwrap();
        assert_eq!(names(&table), [Some("e"), None]);
        table.name_engine("id", &worker, 2);
        assert_eq!(names(&table), [None, Some("e")]);
        table
            .record(DEFAULT, &ReportEngineRequest { instance: "e".into(), ..report("c", 0) }, None, 3)
            .unwrap();
        assert_eq!(names(&table), [None, None, Some("e")]);
    }

    #[test]
    fn a_worker_with_a_problem_does_not_take_the_name_of_its_engine() {
        let mut table = EngineTable::default();
        table.record(DEFAULT, &report("a", 0), None, 0).unwrap();
        let worker = ReportEngineRequest { instance: "e".into(), has_only_problems: true, ..report("b", 0) };
        table.record(DEFAULT, &worker, None, 1).unwrap();
        assert_eq!(names(&table), [None, None]);
        table.name_engine("id", &WorkerKey::new("e", 0).unwrap(), 1);
        assert_eq!(names(&table), [Some("e"), None]);
    }

    #[test]
    fn tokens_stay_recent_until_the_end_of_the_next_period() {
        let mut table = EngineTable::default();
        let mut sums = Vec::new();
        for (period, hearth) in [(0, 1_000), (0, 1_001), (1, 1_011), (2, 1_111), (4, 1_111)] {
            let now_ms = period * PERIOD_MS;
            let recorded = table.record(DEFAULT, &report("a", hearth), None, now_ms).unwrap();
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
            table.record(DEFAULT, &earlier, None, 0).unwrap();
        }
        let recorded = table.record(DEFAULT, &report("a", 111), None, 0).unwrap();
        assert_eq!(recorded.engine.recent_tokens.sum(0).hearth, 1);
    }

    #[test]
    fn workers_with_problems_do_not_keep_an_engine_out_of_the_table() {
        let mut table = EngineTable::default();
        for process in 0..=ENGINES_MAX {
            let worker = ReportEngineRequest { has_only_problems: true, ..report(&process.to_string(), 0) };
            assert_eq!(table.record(DEFAULT, &worker, None, 0).is_ok(), process < ENGINES_MAX);
        }
        table.record(DEFAULT, &report("engine", 0), None, 0).unwrap();
    }

    #[test]
    fn a_full_table_replaces_only_stopped_engines() {
        let mut table = EngineTable::default();
        for process in 0..ENGINES_MAX {
            table.record(DEFAULT, &report(&process.to_string(), 0), None, 0).unwrap();
        }
        assert!(matches!(table.record(DEFAULT, &report("new", 0), None, 1), Err(ApiError::TooManyEngines)));
        let recorded = table.record(DEFAULT, &report("new", 0), None, RUNNING_MS).unwrap();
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
            table.record(NamespaceId::DEFAULT, &report, None, 0).expect("the engine is recorded");
        }
        let engines = table.engines(NamespaceId::DEFAULT);
        let used_bytes: usize = engines.map(|engine| adapters_bytes(&engine.adapters)).sum();
        assert!((ALL_ADAPTERS_BYTES_MAX / 2..=ALL_ADAPTERS_BYTES_MAX).contains(&used_bytes));
    }
}
