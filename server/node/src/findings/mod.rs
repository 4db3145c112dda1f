//! Findings: what is wrong with a node or its cluster, each with a code, the facts and the fix.
//!
//! The node evaluates the rules, and reports its findings in its status and as the metric `hearth_finding`. `hearth doctor`,
//! `hearth status`, the console and the alerts only display them.
//!
//! | module | content |
//! |---|---|
//! | `catalog` | every kind of finding, with its level and its fix |
//! | `certificates` | expiry of node, CA and caller certificates |
//! | `discards` | the stored blocks that the node lost at startup |
//! | `displacement` | the namespace whose puts evict other namespaces' blocks |
//! | `engines` | pure functions from engine reports to findings |
//! | `observer` | reads the facts from a running node's components |
//! | `rules` | pure functions from these facts to findings |
//! | `summary` | merges the responses from several nodes for display |
//! | `wear` | drive writes per day, from the write history |

mod catalog;
mod certificates;
mod discards;
mod displacement;
mod engines;
mod observer;
mod rules;
mod summary;
mod wear;

use std::time::Duration;

use hearth_proto::v1;
use serde_json::{Value, json};

#[cfg(test)]
pub(crate) use self::catalog::KINDS;
use self::catalog::{METADATA_STOPPED, NO_LEADER};
pub(crate) use self::catalog::{NOT_READY, ROUTER_SILENT};
pub(crate) use self::certificates::CertificateFacts;
pub use self::certificates::format_expiry;
pub(crate) use self::discards::Discards;
pub(crate) use self::observer::{NodeObserver, StartFacts, describe_metrics};
pub use self::summary::{StatusResponse, summarize};
pub use self::wear::DRIVE_WRITES_PER_DAY_MAX;

/// Number of items that a message names. A large cluster can have hundreds with the same problem.
const LISTED_MAX: usize = 8;

/// Joins items with commas for a message. Beyond the first eight, only their number is given, as in "and 3 more". Returns
/// `None` if there are no items.
pub fn list(items: impl IntoIterator<Item = String>) -> Option<String> {
    let items: Vec<String> = items.into_iter().collect();
    if items.is_empty() {
        return None;
    }
    if items.len() <= LISTED_MAX {
        return Some(items.join(", "));
    }
    let (listed, unlisted) = items.split_at(LISTED_MAX);
    Some(format!("{} and {} more", listed.join(", "), unlisted.len()))
}

/// Whether a status, as returned to a tenant, shows that the node is serving.
pub fn is_ready(status: &v1::ReadStatusResponse) -> bool {
    !status.findings.iter().any(|finding| finding.code == NOT_READY.code)
}

/// Whether the node that reported `status` follows the leader in every Raft group.
pub(crate) fn has_current_metadata(status: &v1::ReadStatusResponse) -> bool {
    let codes = [METADATA_STOPPED.code, NO_LEADER.code, NOT_READY.code];
    let is_ready = !status.findings.iter().any(|finding| codes.contains(&finding.code.as_str()));
    is_ready && status.groups.iter().all(|group| group.leader != 0)
}

/// Returns a finding as the console and `hearth status -o json` show it.
pub fn to_json(finding: &v1::Finding) -> Value {
    json!({
        "code": finding.code,
        "level": if finding.is_error { "error" } else { "warning" },
        "title": finding.title,
        "facts": finding.facts,
        "fix": finding.fix,
    })
}

/// Formats the time until or since the expiry of a certificate in hours, or from two days on in days.
fn format_validity(remaining: Duration) -> String {
    let hours = remaining.as_secs() / 3_600;
    if hours < 48 { format!("{hours} h") } else { format!("{} days", hours / 24) }
}
