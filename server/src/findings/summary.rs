//! One list of findings from the answers of several nodes, for `hearth doctor`, `hearth status` and the console.

use std::collections::BTreeMap;

use hearth_proto::v1;

use super::rules::describe_node;
use super::{catalog, list};

/// A node with its status, or with the reason why it did not answer.
pub type StatusAnswer<'a> = (&'a v1::Node, Result<&'a v1::ReadStatusResponse, String>);

/// Returns one finding for each code, errors first. The facts of a finding about single nodes name these nodes.
///
/// Two findings are added that no node can observe itself: nodes that do not answer, and nodes of different versions.
pub fn summarize(answers: &[StatusAnswer<'_>]) -> Vec<v1::Finding> {
    let mut silent_nodes = Vec::new();
    let mut names_by_version: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let mut reports_by_code: BTreeMap<&str, Vec<(&v1::Node, &v1::Finding)>> = BTreeMap::new();
    for (node, answer) in answers {
        let status = match answer {
            Ok(status) => status,
            Err(problem) => {
                silent_nodes.push(format!("{} ({problem})", describe_node(node)));
                continue;
            }
        };
        names_by_version.entry(&status.version).or_default().push(node.name.clone());
        for finding in &status.findings {
            reports_by_code.entry(&finding.code).or_default().push((node, finding));
        }
    }

    let mut findings = Vec::new();
    if let Some(facts) = list(silent_nodes) {
        // `with` would truncate the facts. The list is bounded already, and each entry has a cause that the reader needs.
        findings.push(v1::Finding { facts, ..catalog::NO_ANSWER.with("") });
    }
    findings.extend(reports_by_code.values().map(|reports| merge(reports)));
    if names_by_version.len() > 1 {
        findings.push(mixed_versions(names_by_version));
    }
    findings.sort_by_key(|finding| !finding.is_error);
    findings
}

/// Returns the finding that names the nodes of each version.
fn mixed_versions(names_by_version: BTreeMap<&str, Vec<String>>) -> v1::Finding {
    let mut facts = Vec::new();
    for (version, names) in names_by_version {
        let names = list(names).unwrap_or_default();
        facts.push(format!("{version} on {names}"));
    }
    catalog::MIXED_VERSIONS.with(&facts.join("; "))
}

/// Merges the findings with one code from several nodes into one finding, whose facts name each node with its own facts.
/// A finding about the whole cluster is taken from the first node. `reports` must not be empty.
fn merge(reports: &[(&v1::Node, &v1::Finding)]) -> v1::Finding {
    let (_, first) = reports[0];
    if first.is_cluster_wide {
        return first.clone();
    }
    let facts = reports.iter().map(|(node, finding)| format!("{} ({})", node.name, finding.facts));
    v1::Finding { facts: list(facts).unwrap_or_default(), ..first.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node_id: u64) -> v1::Node {
        v1::Node {
            node_id,
            name: format!("n{node_id}"),
            control_address: format!("h{node_id}"),
            ..Default::default()
        }
    }

    fn status(version: &str, findings: Vec<v1::Finding>) -> v1::ReadStatusResponse {
        v1::ReadStatusResponse { version: version.into(), findings, ..Default::default() }
    }

    #[test]
    fn each_code_appears_once_with_the_nodes_that_it_concerns() {
        let nodes = [node(1), node(2), node(3)];
        let down = catalog::NODE_DOWN.with("n3");
        // A newer node may report a code that this build does not know.
        let unknown = v1::Finding { code: "unknown".into(), facts: "new".into(), ..Default::default() };
        let first = status("1.0", vec![catalog::DISK_FULL.with("a"), down.clone()]);
        let second = status("1.1", vec![catalog::DISK_FULL.with("b"), down, unknown]);
        let answers = [(&nodes[0], Ok(&first)), (&nodes[1], Ok(&second)), (&nodes[2], Err("refused".into()))];
        let findings = summarize(&answers);
        let lines: Vec<String> =
            findings.iter().map(|finding| format!("{}: {}", finding.code, finding.facts)).collect();
        assert_eq!(
            lines,
            [
                "no_answer: n3 (node 3) at h3 (refused)",
                "node_down: n3",
                "disk_full: n1 (a), n2 (b)",
                "unknown: n2 (new)",
                "mixed_versions: 1.0 on n1; 1.1 on n2",
            ]
        );
    }
}
