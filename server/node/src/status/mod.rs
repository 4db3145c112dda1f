//! Cluster status, as displayed by both `hearth status` and the console.
//!
//! Callers collect the node and router responses. This module computes every number from them, and decides which numbers are
//! unknown or stale. It does no I/O.

mod models;
mod nodes;
mod reading;

use std::collections::BTreeMap;

use hearth_pool::policy::PoolSummary;
use hearth_proto::router::ServedModel;
use hearth_proto::v1;
use serde_json::{Value, json};

pub use self::models::{ModelStatus, TokenCounts};
pub use self::nodes::{NodeStatus, StoreTotals, TierTotals, capacity_tier, node_json, role_name, state_name};
pub use self::reading::Reading;
use crate::NamespaceTotals;
use crate::findings::{self, ROUTER_SILENT, StatusResponse};

/// Why a tenant receives no node statistics: they include other tenants' usage.
const NEEDS_ROLE: &str = "the numbers of the whole cache need a certificate with the role reader or operator";

/// Cluster status, as one caller sees it.
#[derive(Clone, Debug)]
pub struct ClusterStatus {
    /// All nodes, ordered by id.
    pub nodes: Vec<NodeStatus>,
    /// The served models.
    pub models: Reading<Vec<ModelStatus>>,
    /// The prompt tokens of all models.
    pub tokens: TokenCounts,
    /// Time since the router started counting tokens. Engines that were already running have added their earlier tokens.
    pub counted_for_ms: Option<u64>,
    /// The capacity and the use of the whole cache.
    pub cache: Reading<PoolSummary>,
    /// The tiers and the counters of all stores.
    pub stores: Reading<StoreTotals>,
    /// The number of blocks in the directory, without replicas.
    pub blocks: Reading<u64>,
    /// The usage of each namespace, the largest first.
    pub namespaces: Reading<Vec<NamespaceTotals>>,
    /// What is wrong, errors first.
    pub findings: Vec<v1::Finding>,
}

impl ClusterStatus {
    /// Combines the node responses with the router's `models` and the cluster's `namespaces`. An error argument explains why
    /// that call failed.
    pub fn new(
        nodes: Vec<NodeStatus>,
        models: Result<Vec<ServedModel>, String>,
        namespaces: Result<Vec<v1::NamespaceUse>, String>,
    ) -> Self {
        let statuses = || nodes.iter().filter_map(NodeStatus::status);
        let is_tenant = statuses().next().is_some_and(|status| status.store.is_none());
        let (cache, stores, blocks) = if is_tenant {
            (needs_role(), needs_role(), needs_role())
        } else {
            let cache = PoolSummary::of(statuses().filter_map(|status| status.pool.as_ref()));
            (sum_of(&nodes, cache), sum_of(&nodes, StoreTotals::of(&nodes)), count_blocks(&nodes))
        };
        let namespaces = match namespaces {
            Ok(namespaces) => sum_of(&nodes, NamespaceTotals::of(&namespaces, statuses())),
            Err(error) => Reading::Unknown(error),
        };

        let mut findings = findings::summarize(&responses_of(&nodes));
        let counted_for_ms = models.iter().flatten().filter_map(|model| model.counted_for_ms).max();
        let models = match models {
            Ok(served) => Reading::Current(ModelStatus::list(&served)),
            Err(error) => {
                findings.push(ROUTER_SILENT.with(&error));
                Reading::Unknown(error)
            }
        };
        let tokens = TokenCounts::sum(models.value().map_or(&[], Vec::as_slice));
        Self { nodes, models, tokens, counted_for_ms, cache, stores, blocks, namespaces, findings }
    }

    /// Returns the number of nodes that should be running.
    pub fn member_count(&self) -> usize {
        member_count(&self.nodes)
    }

    /// Returns the status as JSON. An unknown value is `null`. `caveats` has the cause for each unknown or stale field.
    pub fn to_json(&self) -> Value {
        let mut caveats = BTreeMap::from([
            ("models", self.models.caveat()),
            ("cache", self.cache.caveat()),
            ("stores", self.stores.caveat()),
            ("blocks", self.blocks.caveat()),
            ("namespaces", self.namespaces.caveat()),
        ]);
        caveats.retain(|_, caveat| caveat.is_some());
        json!({
            "models": self.models,
            "all_models": self.tokens,
            "counted_for_ms": self.counted_for_ms,
            "cache": self.cache,
            "stores": self.stores,
            "blocks": self.blocks,
            "namespaces": self.namespaces,
            "nodes": self.nodes,
            "findings": self.findings.iter().map(findings::to_json).collect::<Value>(),
            "caveats": caveats,
        })
    }
}

fn needs_role<T>() -> Reading<T> {
    Reading::Unknown(NEEDS_ROLE.into())
}

fn member_count(nodes: &[NodeStatus]) -> usize {
    nodes.iter().filter(|each| each.node.is_expected()).count()
}

/// Returns the responses of the nodes that were asked.
fn responses_of(nodes: &[NodeStatus]) -> Vec<StatusResponse<'_>> {
    let mut responses = Vec::new();
    for each in nodes {
        if let Some(response) = &each.response {
            responses.push((&each.node, response.as_ref().map_err(String::clone)));
        }
    }
    responses
}

/// Rates a `sum` over the nodes that have responded.
fn sum_of<T>(nodes: &[NodeStatus], sum: T) -> Reading<T> {
    let responding_count = nodes.iter().filter_map(NodeStatus::status).count();
    let member_count = member_count(nodes);
    if responding_count == 0 {
        Reading::Unknown("no node has responded".into())
    } else if responding_count < member_count {
        Reading::Stale(sum, format!("only {responding_count} of {member_count} nodes are included"))
    } else {
        Reading::Current(sum)
    }
}

/// Returns the number of blocks in the directory. A directory copy is up to date only while its groups have leaders.
fn count_blocks(nodes: &[NodeStatus]) -> Reading<u64> {
    let copies = nodes.iter().filter(|each| each.node.directory).filter_map(NodeStatus::status);
    let current_copies = copies.filter(|status| findings::has_current_metadata(status));
    let counts = current_copies.map(|status| status.groups.iter().map(|group| group.blocks).sum::<u64>());
    let Some(count) = counts.max() else {
        return Reading::Unknown("no node has a current copy of the directory".into());
    };
    if nodes.iter().any(NodeStatus::is_unreachable) {
        return Reading::Stale(count, "the blocks of unreachable nodes are included".into());
    }
    Reading::Current(count)
}

#[cfg(test)]
mod tests {
    use hearth_proto::router::PromptTokens;

    use super::*;

    /// Returns a directory node. It has counted 120 hits, or it does not respond.
    fn node(node_id: u64, responds: bool) -> NodeStatus {
        let status = v1::ReadStatusResponse {
            store: Some(v1::StoreStatus { gets_host: 100, gets_nvme: 20, ..Default::default() }),
            pool: Some(v1::PoolStatus::default()),
            groups: vec![v1::GroupStatus { leader: 1, blocks: 20, ..Default::default() }; 2],
            ..Default::default()
        };
        NodeStatus {
            node: v1::Node {
                node_id,
                directory: true,
                state: v1::NodeState::Up.into(),
                ..Default::default()
            },
            response: Some(if responds { Ok(status) } else { Err("refused".into()) }),
        }
    }

    fn json_of(nodes: Vec<NodeStatus>, models: Result<Vec<ServedModel>, String>) -> Value {
        ClusterStatus::new(nodes, models, Ok(Vec::new())).to_json()
    }

    #[test]
    fn sums_state_which_nodes_they_include() {
        let healthy = json_of(vec![node(1, true), node(2, true)], Ok(Vec::new()));
        assert_eq!(
            [&healthy["stores"]["hits"], &healthy["blocks"], &healthy["caveats"]],
            [&json!(240), &json!(40), &json!({})]
        );

        let degraded = json_of(vec![node(1, true), node(2, false)], Ok(Vec::new()));
        assert_eq!(degraded["stores"]["hits"], 120);
        assert_eq!(degraded["caveats"]["stores"], "only 1 of 2 nodes are included");
        assert_eq!(degraded["caveats"]["blocks"], "the blocks of unreachable nodes are included");
        assert_eq!(degraded["nodes"][1]["node"]["state"], "unreachable");
    }

    #[test]
    fn numbers_without_a_source_are_unknown_and_not_zero() {
        let silent = json_of(vec![node(1, false)], Err("no router".into()));
        for field in ["models", "cache", "stores", "blocks", "namespaces"] {
            assert!(silent[field].is_null() && silent["caveats"][field].is_string(), "{field}: {silent}");
        }
        assert!(silent["all_models"]["hearth_tokens"].is_null());
        assert_eq!(silent["findings"][1]["code"], "router_silent");

        let mut leaderless = node(1, true);
        if let Some(Ok(status)) = &mut leaderless.response {
            status.groups[1].leader = 0;
        }
        assert!(json_of(vec![leaderless], Ok(Vec::new()))["blocks"].is_null());
    }

    #[test]
    fn a_model_has_no_tokens_until_an_engine_reports_and_no_saved_time_until_one_measures_it() {
        let tokens = Some(PromptTokens { hearth: 30, computed: 10, ..Default::default() });
        let models = vec![
            ServedModel { name: "silent".into(), ..Default::default() },
            ServedModel { name: "alias".into(), is_alias: true, ..Default::default() },
            ServedModel { name: "used".into(), tokens, counted_for_ms: Some(7), ..Default::default() },
        ];
        let status = json_of(vec![node(1, true)], Ok(models));
        let [used, silent] = &status["models"].as_array().expect("a list")[..] else { panic!("{status}") };
        assert_eq!((&used["hit_rate"], &used["estimated_saved_ms"]), (&json!(0.75), &Value::Null));
        assert!(silent["name"] == "silent" && silent["hearth_tokens"].is_null(), "{silent}");
        assert_eq!(
            (&status["all_models"]["hearth_tokens"], &status["counted_for_ms"]),
            (&json!(30), &json!(7))
        );
    }
}
