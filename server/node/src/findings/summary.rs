//! Merges several nodes' responses into one list of findings, for `hearth doctor`, `hearth status` and the console.

use std::collections::BTreeMap;

use hearth_pool::policy::PoolSummary;
use hearth_proto::v1;
use hearth_store::WriteCause;

use super::rules::describe_node;
use super::{catalog, list};

/// Share of the puts that the avoidable writes to drives may have.
const EXTRA_WRITES_SHARE_MAX: f64 = 0.5;
/// Recent puts below which the ratio of writes is not evaluated, because one drain or purge would decide it.
const EVALUATED_PUT_BYTES_MIN: f64 = (64 << 20) as f64;
/// The causes that write a block once for each copy that the operator has asked for, including that of a cold node.
const EXPECTED_WRITE_CAUSES: [WriteCause; 3] = [WriteCause::Puts, WriteCause::Replicas, WriteCause::Moves];

/// A node with its status, or with the reason why it did not respond.
pub type StatusResponse<'a> = (&'a v1::Node, Result<&'a v1::ReadStatusResponse, String>);

/// Returns one finding for each code, errors first. A per-node finding names the affected nodes in its facts.
///
/// Three findings are added that no node can observe itself: unresponsive nodes, mixed versions, and the ratio of all writes
/// to all puts.
pub fn summarize(answers: &[StatusResponse<'_>]) -> Vec<v1::Finding> {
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
    let pools = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok()?.pool.as_ref());
    findings.extend(amplified_writes(&PoolSummary::of(pools)));
    findings.sort_by_key(|finding| !finding.is_error);
    findings
}

/// Returns the finding with the bytes that each cause writes per byte put, if the avoidable causes write too much.
fn amplified_writes(pool: &PoolSummary) -> Option<v1::Finding> {
    let ratio = pool.written_per_put_byte?;
    let mut causes: Vec<(&String, f64)> = pool
        .recent_written_bytes
        .iter()
        .map(|(cause, bytes)| (cause, bytes / pool.recent_put_bytes))
        .collect();
    let is_expected = |cause: &str| EXPECTED_WRITE_CAUSES.iter().any(|expected| expected.name() == cause);
    let extra_share: f64 =
        causes.iter().filter(|(cause, _)| !is_expected(cause)).map(|(_, share)| share).sum();
    if pool.recent_put_bytes < EVALUATED_PUT_BYTES_MIN || extra_share <= EXTRA_WRITES_SHARE_MAX {
        return None;
    }

    causes.sort_by(|(_, share), (_, other_share)| other_share.total_cmp(share));
    let shares: Vec<String> = causes.iter().map(|(cause, share)| format!("{share:.2} for {cause}")).collect();
    Some(catalog::WRITES_AMPLIFIED.with(&format!("{ratio:.2} bytes per byte put: {}", shares.join(", "))))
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
    let facts = if first.code == catalog::SLOW_NODES.code {
        describe_slow_nodes(reports)
    } else {
        reports.iter().map(|(node, finding)| format!("{} ({})", node.name, finding.facts)).collect()
    };
    v1::Finding { facts: list(facts).unwrap_or_default(), ..first.clone() }
}

/// Names the slow nodes first, because the nodes that report them are healthy.
fn describe_slow_nodes(reports: &[(&v1::Node, &v1::Finding)]) -> Vec<String> {
    let mut reporters_by_facts: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (node, finding) in reports {
        reporters_by_facts.entry(&finding.facts).or_default().push(node.name.clone());
    }
    let mut facts = Vec::new();
    for (slow_nodes, reporters) in reporters_by_facts {
        facts.push(format!(
            "{slow_nodes} (reported by the clients of {})",
            list(reporters).unwrap_or_default()
        ));
    }
    facts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_avoidable_writes_are_a_finding_and_it_names_their_cause() {
        let facts = |put_mib: u32, writes_mib: &[(&str, u32)]| {
            let writes = |(cause, mib): &(&str, u32)| v1::DriveWrites {
                cause: (*cause).into(),
                bytes: f64::from(mib << 20),
            };
            let status = v1::PoolStatus {
                recent_put_bytes: f64::from(put_mib << 20),
                recent_writes: writes_mib.iter().map(writes).collect(),
                ..Default::default()
            };
            amplified_writes(&PoolSummary::of([&status])).map(|finding| finding.facts)
        };
        assert_eq!(facts(100, &[("puts", 100), ("replicas", 100), ("moves", 100), ("padding", 2)]), None);
        assert_eq!(facts(1, &[("puts", 1), ("drains", 900)]), None);
        assert_eq!(
            facts(100, &[("puts", 100), ("erasures", 120)]).as_deref(),
            Some("2.20 bytes per byte put: 1.20 for erasures, 1.00 for puts")
        );
    }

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
    fn the_finding_about_slow_nodes_starts_with_these_nodes() {
        let (nodes, report) = ([node(1), node(2)], status("1.0", vec![catalog::SLOW_NODES.with("n3")]));
        let findings = summarize(&[(&nodes[0], Ok(&report)), (&nodes[1], Ok(&report))]);
        assert_eq!(findings[0].facts, "n3 (reported by the clients of n1, n2)");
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
