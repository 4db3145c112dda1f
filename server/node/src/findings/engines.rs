//! Rules for engine findings (INV-VISIBLE). They are pure functions of the engine reports.

use std::collections::{BTreeMap, BTreeSet};

use hearth_proto::router::{PromptTokens, SharingState};
use hearth_proto::v1;
use hearth_router_service::RunningEngine;

use hearth_text::name::escape;

use super::catalog::{self, FindingKind};
use super::{LISTED_MAX, list};

/// Maximum share of a model's loaded and computed tokens that one avoidable cause may account for. A healthy cluster has some
/// of each, for example where a prompt branches for the first time.
const LOST_SHARE_MAX: f64 = 0.25;
/// Minimum token count at which a cause raises a finding, so that a few short prompts to an idle model do not raise one.
const LOST_TOKENS_MIN: u64 = 1_000;

/// Returns what keeps the running engines from using Hearth.
pub(super) fn findings(engines: &[RunningEngine]) -> Vec<v1::Finding> {
    let findings = [
        state_finding(&catalog::ENGINE_OFF, engines, SharingState::Off),
        state_finding(&catalog::ENGINE_ALONE, engines, SharingState::Alone),
        state_finding(&catalog::ENGINE_LIMITED, engines, SharingState::Sharing),
        token_finding(&catalog::PROMPTS_UNUSABLE, engines, |tokens| tokens.unusable),
        token_finding(&catalog::LOADS_FAILING, engines, |tokens| tokens.late_or_failed),
        token_finding(&catalog::LOADS_NOT_ALLOWED, engines, |tokens| tokens.not_allowed),
    ];
    findings.into_iter().flatten().collect()
}

/// Returns the finding that names the engines in `state`, with the causes of that state and their fixes.
fn state_finding(kind: &FindingKind, engines: &[RunningEngine], state: SharingState) -> Option<v1::Finding> {
    let mut names_by_problem: BTreeMap<(String, &str, &str), BTreeSet<String>> = BTreeMap::new();
    for engine in engines.iter().filter(|engine| engine.state() == state) {
        for problem in engine.problems.iter().filter(|problem| problem.state() == state) {
            let key = (describe_model(engine), problem.cause.as_str(), problem.fix.as_str());
            names_by_problem.entry(key).or_default().insert(engine.name.clone());
        }
    }

    let mut facts = Vec::new();
    let mut fixes = Vec::new();
    for ((model, cause, fix), names) in names_by_problem {
        if facts.len() < LISTED_MAX && !fixes.contains(&fix) {
            fixes.push(fix);
        }
        facts.push(format!("{} of {model} ({cause})", list(names)?));
    }
    // `with` would truncate the causes. Their length and their number are bounded already.
    Some(v1::Finding { facts: escape(&list(facts)?), fix: escape(&fixes.join("; ")), ..kind.with("") })
}

/// Returns the finding that names the models whose engines have recently computed many tokens for one cause. `lost` selects
/// that cause. A model's engines are counted together, because each may see only one prompt of a pattern.
fn token_finding(
    kind: &FindingKind,
    engines: &[RunningEngine],
    lost: fn(&PromptTokens) -> u64,
) -> Option<v1::Finding> {
    let mut by_model: BTreeMap<String, Vec<&RunningEngine>> = BTreeMap::new();
    for engine in engines.iter().filter(|engine| engine.state() != SharingState::Off) {
        by_model.entry(describe_model(engine)).or_default().push(engine);
    }

    let mut facts = Vec::new();
    for (model, engines) in by_model {
        let mut tokens = PromptTokens::default();
        for engine in &engines {
            tokens.add(&engine.recent_tokens);
        }
        let lost_tokens = lost(&tokens);
        let needed_tokens = tokens.hearth.saturating_add(tokens.computed);
        if lost_tokens < LOST_TOKENS_MIN || lost_tokens as f64 <= LOST_SHARE_MAX * needed_tokens as f64 {
            continue;
        }
        let affected = engines.iter().filter(|engine| lost(&engine.recent_tokens) > 0);
        let names: BTreeSet<String> = affected.map(|engine| engine.name.clone()).collect();
        facts.push(format!(
            "{} of {model} ({lost_tokens} of the {needed_tokens} tokens that were recently loaded or computed)",
            list(names)?
        ));
    }
    Some(kind.with(&list(facts)?))
}

fn describe_model(engine: &RunningEngine) -> String {
    match engine.namespace.as_str() {
        "default" => format!("model {}", engine.model),
        tenant => format!("model {} in namespace {tenant}", engine.model),
    }
}
