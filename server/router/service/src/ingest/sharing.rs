//! Each running engine's sharing state: whether it shares its blocks, is alone or is off, and why (INV-VISIBLE). The module
//! performs no I/O.
//!
//! Engines report the problems that they can observe. This module adds those that only the router can observe: no other
//! engine serving the model has the same layout, the engine's caches are older than a purge, or it ignores request
//! priorities.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hearth_cluster::PurgeEpochs;
use hearth_proto::router::{EngineProblem, PromptTokens, SharingState};

use super::engines::ReportingEngine;
use super::report_format::RegistrationId;

/// Maximum engines per namespace whose traits are compared. Traits are long, and each status request repeats the work.
const COMPARED_ENGINES_MAX: usize = 8;
/// Limit of the characters with which a cause names the differing traits.
const DIFFERENCES_CHARS_MAX: usize = 200;

/// A running engine with the problems from all its processes. Its strings come from the engine, and are not escaped.
#[derive(Clone, Debug, Default)]
pub struct RunningEngine {
    /// The name of its namespace.
    pub namespace: String,
    /// Its first served name.
    pub model: String,
    /// The name by which an operator finds it.
    pub name: String,
    /// Why it gains less from Hearth than it could.
    pub problems: Vec<EngineProblem>,
    /// Its prompt tokens of the last 5 to 10 minutes.
    pub recent_tokens: PromptTokens,
}

impl RunningEngine {
    /// Returns the sharing state that results from the engine's worst problem.
    pub fn state(&self) -> SharingState {
        self.problems.iter().map(EngineProblem::state).max().unwrap_or(SharingState::Sharing)
    }
}

/// Returns the engines to which a namespace's running `processes` belong. `traits_of` returns a registered layout's traits.
pub(super) fn running_engines(
    namespace: &str,
    mut processes: Vec<Arc<ReportingEngine>>,
    traits_of: impl Fn(&RegistrationId) -> Option<String>,
    epochs: &PurgeEpochs,
    now_ms: u64,
) -> Vec<RunningEngine> {
    // The main process of an engine comes first, so that its workers find it.
    processes.sort_by_key(|process| process.has_only_problems);
    let mut engines: Vec<RunningEngine> = Vec::new();
    let mut main_processes: Vec<&ReportingEngine> = Vec::new();
    let mut index_by_id: BTreeMap<(&str, u32), usize> = BTreeMap::new();
    for process in &processes {
        let id = (process.engine_id.as_str(), process.dp_rank);
        if process.has_only_problems
            && let Some(&index) = index_by_id.get(&id)
        {
            engines[index].problems.extend_from_slice(&process.problems);
            continue;
        }
        if process.has_only_problems && process.problems.is_empty() {
            continue;
        }
        if !process.engine_id.is_empty() {
            index_by_id.insert(id, engines.len());
        }
        main_processes.push(process);
        let mut problems = process.problems.clone();
        if process.must_be_emptied(epochs) {
            problems.push(EngineProblem {
                state: SharingState::Sharing.into(),
                cause: "its prefix cache is older than a purge, so its answers may be wrong, and it does not share the \
                    prompts in that cache".into(),
                fix: "empty the engine's caches or restart it; see \"Answers are wrong\" in Troubleshooting".into(),
            });
        }
        if process.is_name_taken {
            problems.push(EngineProblem {
                state: SharingState::Sharing.into(),
                cause:
                    "another running engine has its name, so the router does not know its cache and its load"
                        .into(),
                fix: "give each engine its own --instance; the name of a killed engine is free after 20 s"
                    .into(),
            });
        }
        if process.has_ignored_priority(now_ms) {
            problems.push(EngineProblem {
                state: SharingState::Sharing.into(),
                cause: "it ignores the priorities of its requests".into(),
                fix: "add --priority to `hearth run`, and restart the engine".into(),
            });
        }
        engines.push(RunningEngine {
            namespace: namespace.to_owned(),
            model: process.models[0].clone(),
            name: process.name(),
            problems,
            recent_tokens: process.recent_tokens.sum(now_ms),
        });
    }

    let traits_at = |index: usize| traits_of(&main_processes[index].layout?);
    for (position, (lone, other)) in
        find_lone_engines(&engines, &main_processes, epochs).into_iter().enumerate()
    {
        let mut differences = None;
        if position < COMPARED_ENGINES_MAX
            && let Some(own_traits) = traits_at(lone)
            && let Some(other_traits) = traits_at(other)
        {
            differences = differing_traits(&own_traits, &other_traits);
        }
        let differences = differences.as_deref().unwrap_or("weights or settings");
        let problem = EngineProblem {
            state: SharingState::Alone.into(),
            cause: format!("it differs from {} in {differences}", engines[other].name),
            fix: "give all engines of the model the same release, weights and settings".into(),
        };
        engines[lone].problems.push(problem);
    }
    engines
}

/// Returns the index of each engine whose layout no other engine serving its model shares, paired with the index of an engine
/// that has the most common other layout. A model's only engine is not alone, because the next one can load its blocks.
/// `processes` has each engine's main process.
fn find_lone_engines(
    engines: &[RunningEngine],
    processes: &[&ReportingEngine],
    epochs: &PurgeEpochs,
) -> Vec<(usize, usize)> {
    type IndicesByLayout<'a> = BTreeMap<&'a [u8], Vec<usize>>;
    let mut by_model_and_kind: BTreeMap<(&str, &str), IndicesByLayout<'_>> = BTreeMap::new();
    for (index, (engine, process)) in engines.iter().zip(processes).enumerate() {
        if let Some(layout) = &process.shared_layout
            && engine.state() == SharingState::Sharing
            // An idle engine keeps its layout from before a purge until its next request.
            && !process.must_be_emptied(epochs)
        {
            let layouts = by_model_and_kind.entry((engine.model.as_str(), layout.kind.as_str())).or_default();
            layouts.entry(layout.id.as_slice()).or_default().push(index);
        }
    }

    let mut pairs = Vec::new();
    for layouts in by_model_and_kind.into_values() {
        let mut groups: Vec<Vec<usize>> = layouts.into_values().collect();
        groups.sort_by_key(Vec::len);
        for group in groups.iter().filter(|group| group.len() == 1) {
            if let Some(other) = groups.iter().rfind(|other| other[0] != group[0]) {
                pairs.push((group[0], other[0]));
            }
        }
    }
    pairs
}

/// Names the traits in which two JSON objects differ; `None` if there are none, or if an object is invalid.
fn differing_traits(own: &str, other: &str) -> Option<String> {
    let own: BTreeMap<String, String> = serde_json::from_str(own).ok()?;
    let other: BTreeMap<String, String> = serde_json::from_str(other).ok()?;
    let names: BTreeSet<&str> = own.keys().chain(other.keys()).map(String::as_str).collect();
    let differing: Vec<&str> = names.into_iter().filter(|name| own.get(*name) != other.get(*name)).collect();
    if differing.is_empty() {
        return None;
    }
    Some(differing.join(", ").chars().take(DIFFERENCES_CHARS_MAX).collect())
}
