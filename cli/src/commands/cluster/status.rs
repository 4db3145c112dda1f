//! `status`: the prompt tokens of each model, the figures of the whole cache, the usage of every node, the Raft groups, and
//! the findings of the nodes.

use std::collections::BTreeMap;

use futures::{StreamExt, stream};
use hearth_client::{CallError, Client, StatusError};
use hearth_pool::PoolSummary;
use hearth_proto::router::{PromptTokens, ServedModel};
use hearth_proto::v1;
use hearth_server::findings::{self, StatusAnswer};
use serde_json::json;

use super::{format_cluster_id, node_json, role_name, state_name};
use crate::args::OutputFormat;
use crate::exit::ExitStatus;
use crate::output;

/// Maximum number of nodes that `status` asks concurrently. Each takes a connection, and a shell often allows 1,024 files.
const NODES_IN_FLIGHT_MAX: usize = 128;

/// A node of the cluster with its answer.
struct NodeRow<'a> {
    node: &'a v1::Node,
    /// `None` for a node that was removed or replaced, and is not asked.
    answer: Option<Result<v1::ReadStatusResponse, StatusError>>,
}

/// Prints the status. A member that does not answer is shown as such, and makes the command exit with "failed".
pub(crate) async fn status(client: &Client, format: OutputFormat) -> anyhow::Result<ExitStatus> {
    let listed = client.nodes().await?;
    let calls = stream::iter(&listed.nodes).map(|node| NodeRow::ask(client, node));
    // In any order, so that a silent node does not delay the nodes after it.
    let rows = calls.buffer_unordered(NODES_IN_FLIGHT_MAX).collect::<Vec<NodeRow<'_>>>();
    let (mut rows, mut models) = tokio::join!(rows, client.served_models());
    if let Ok(models) = &mut models {
        models.retain(|model| !model.is_alias);
    }
    rows.sort_by_key(|row| row.node.node_id);

    let cache = PoolSummary::of(rows.iter().filter_map(|row| row.status()?.pool.as_ref()));
    let answers: Vec<StatusAnswer<'_>> = rows.iter().filter_map(NodeRow::to_answer).collect();
    let findings = findings::summarize(&answers);
    if format == OutputFormat::Json {
        output::print_json(&json!({
            "cluster_id": format_cluster_id(&listed.cluster_id),
            "cluster_name": listed.cluster_name,
            "models": models.ok().map(|models| models.iter().map(model_json).collect::<Vec<_>>()),
            "cache": cache,
            "nodes": rows.iter().map(NodeRow::to_json).collect::<Vec<_>>(),
            "findings": findings.iter().map(findings::to_json).collect::<Vec<_>>(),
        }))?;
    } else {
        print_models(&models);
        print_cache(&listed, &cache, &rows);
        print_node_table(&rows);
        print_group_table(&rows);
        for finding in &findings {
            output::print_line(format_args!("{}: {}\n  fix: {}", finding.title, finding.facts, finding.fix));
        }
    }
    let have_all_answered = answers.iter().all(|(_, answer)| answer.is_ok());
    Ok(if have_all_answered { ExitStatus::Done } else { ExitStatus::Failed })
}

impl<'a> NodeRow<'a> {
    async fn ask(client: &Client, node: &'a v1::Node) -> Self {
        if node.is_retired() {
            return Self { node, answer: None };
        }
        Self { node, answer: Some(client.node_status(node).await) }
    }

    fn status(&self) -> Option<&v1::ReadStatusResponse> {
        self.answer.as_ref()?.as_ref().ok()
    }

    fn store(&self) -> Option<&v1::StoreStatus> {
        self.status()?.store.as_ref()
    }

    /// The cluster lists a failed node as up for some seconds, and without a leader for ever.
    fn state(&self) -> &'static str {
        let is_listed_as_serving = matches!(self.node.state(), v1::NodeState::Up | v1::NodeState::Draining);
        if is_listed_as_serving && self.status().is_none() {
            return "unreachable";
        }
        state_name(self.node)
    }

    fn to_answer(&self) -> Option<StatusAnswer<'_>> {
        Some((self.node, self.answer.as_ref()?.as_ref().map_err(|error| error.problem.clone())))
    }

    fn to_json(&self) -> serde_json::Value {
        let mut node = node_json(self.node);
        node["state"] = self.state().into();
        match &self.answer {
            None => json!({ "node": node }),
            Some(Err(error)) => json!({ "node": node, "error": error.to_string() }),
            Some(Ok(status)) => json!({
                "node": node,
                "version": status.version,
                "uptime_ms": status.uptime_ms,
                "store": status.store.map(store_json),
                "groups": groups_json(status),
                "drive_faults": status.drive_faults,
                "is_router": status.is_router,
            }),
        }
    }

    fn to_cells(&self) -> Vec<String> {
        let node = self.node;
        let mut cells =
            vec![format!("{} {}", node.node_id, node.name), self.state().into(), role_name(node).into()];
        match &self.answer {
            None => {}
            Some(Err(_)) => cells.push("no answer".into()),
            Some(Ok(status)) => {
                let store = status.store.unwrap_or_default();
                cells.extend([
                    format!("{} s", status.uptime_ms / 1_000),
                    format_usage(store.host_used_bytes, store.host_capacity_bytes),
                    store.host_blocks.to_string(),
                    format_usage(store.nvme_used_bytes, store.nvme_capacity_bytes),
                    store.nvme_blocks.to_string(),
                    format!("{:.1}", store.drive_writes_per_day),
                    (store.gets_host + store.gets_nvme).to_string(),
                    store.gets_missed.to_string(),
                    store.puts.to_string(),
                ]);
            }
        }
        cells
    }
}

/// Shows where the prompt tokens of each model came from, and of all models together.
fn print_models(models: &Result<Vec<ServedModel>, CallError>) {
    let models = match models {
        Ok(models) if models.is_empty() => {
            return output::print_line(format_args!("{:<14}none; see `hearth engine-config`", "engines"));
        }
        Ok(models) => models,
        Err(error) => return output::print_line(format_args!("{:<14}unknown: {error}", "engines")),
    };
    let mut rows = Vec::new();
    let mut all_tokens = PromptTokens::default();
    for model in models {
        let tokens = model.tokens.unwrap_or_default();
        let name = match model.namespace.as_str() {
            "default" => model.name.escape_debug().to_string(),
            tenant => format!("{} ({tenant})", model.name.escape_debug()),
        };
        rows.push(model_cells(name, model.engines, &tokens));
        all_tokens.add(&tokens);
    }
    if models.len() > 1 {
        rows.push(model_cells("all".into(), models.iter().map(|model| model.engines).sum(), &all_tokens));
    }
    let header = [
        "MODEL",
        "ENGINES",
        "HIT RATE",
        "ENGINE'S CACHE",
        "FROM HEARTH",
        "COMPUTED",
        "PREFILL SAVED (ESTIMATE)",
    ];
    output::print_table(&header, rows);
}

fn model_cells(name: String, engines: u32, tokens: &PromptTokens) -> Vec<String> {
    let with_share =
        |count: u64| format!("{count} tokens ({})", percent(count as f64 / tokens.total().max(1) as f64));
    let saved = match tokens.saved_ms {
        0 if tokens.hearth > 0 => "not measured".into(),
        ..10_000 => format!("{:.1} s", tokens.saved_ms as f64 / 1e3),
        saved_ms => format_duration(saved_ms as f64 / 1e3),
    };
    vec![
        name,
        engines.to_string(),
        tokens.hit_rate().map_or_else(|| "-".into(), percent),
        with_share(tokens.engine),
        with_share(tokens.hearth),
        with_share(tokens.computed),
        saved,
    ]
}

fn model_json(model: &ServedModel) -> serde_json::Value {
    let tokens = model.tokens.unwrap_or_default();
    json!({
        "name": model.name, "namespace": model.namespace, "engines": model.engines, "hit_rate": tokens.hit_rate(),
        "engine_tokens": tokens.engine, "hearth_tokens": tokens.hearth, "computed_tokens": tokens.computed,
        "estimated_saved_ms": tokens.saved_ms,
    })
}

fn percent(share: f64) -> String {
    format!("{:.1}%", 100.0 * share)
}

fn print_cache(listed: &v1::ListNodesResponse, cache: &PoolSummary, rows: &[NodeRow<'_>]) {
    // During a takeover, no node or two nodes may report this role.
    let routers = rows.iter().filter(|row| row.status().is_some_and(|status| status.is_router));
    let routers: Vec<&str> = routers.map(|row| row.node.name.as_str()).collect();
    let members = listed.nodes.iter().filter(|node| !node.is_retired()).count();
    let used = percent(cache.used_bytes as f64 / cache.capacity_bytes.max(1) as f64);
    let age = cache.eviction_age_s.map(|seconds| format!("{} after the last use", format_duration(seconds)));
    let slow = listed.nodes.iter().filter(|node| cache.slow_node_ids.contains(&node.node_id));
    let slow = slow.map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
    for (label, text) in [
        (
            "capacity",
            format!("{} on {} of {members} nodes", output::format_bytes(cache.capacity_bytes), cache.nodes),
        ),
        ("used", format!("{} ({used})", output::format_bytes(cache.used_bytes))),
        ("eviction age", age.unwrap_or_else(|| "no recent evictions".into())),
        ("drive wear", format_wear(rows)),
        ("write budget", format_write_budget(rows)),
        ("slow nodes", slow),
        ("router", if routers.is_empty() { "none answers".into() } else { routers.join(", ") }),
        ("cluster", format!("{} ({})", format_cluster_id(&listed.cluster_id), listed.cluster_name)),
    ] {
        if !text.is_empty() {
            output::print_line(format_args!("{label:<14}{text}"));
        }
    }
}

/// Describes the wear of the node whose drives wear fastest.
fn format_wear(rows: &[NodeRow<'_>]) -> String {
    let stores = rows.iter().filter_map(|row| Some((row.node, row.store()?)));
    let with_disks = stores.filter(|(_, store)| store.nvme_capacity_bytes > 0);
    let highest =
        with_disks.max_by(|(_, a), (_, b)| a.drive_writes_per_day.total_cmp(&b.drive_writes_per_day));
    match highest {
        Some((node, store)) => {
            format!("up to {:.1} drive writes per day ({})", store.drive_writes_per_day, node.name)
        }
        None => "no disks".into(),
    }
}

/// Describes the budgets of all nodes together, and their cost.
fn format_write_budget(rows: &[NodeRow<'_>]) -> String {
    let mut nodes = 0;
    let mut total_bytes: u64 = 0;
    let mut deferred_blocks = 0;
    let mut unwritten_blocks = 0;
    for store in rows.iter().filter_map(NodeRow::store) {
        let Some(budget_bytes) = store.write_budget_bytes else { continue };
        nodes += 1;
        total_bytes = total_bytes.saturating_add(budget_bytes);
        deferred_blocks += store.deferred_blocks;
        unwritten_blocks += store.unwritten_blocks;
    }
    if nodes == 0 {
        return "none".into();
    }
    let total = output::format_bytes(total_bytes);
    format!(
        "{total} per day on {nodes} of {} nodes; {deferred_blocks} blocks wait in memory, {unwritten_blocks} were never written",
        rows.iter().filter(|row| !row.node.is_retired()).count()
    )
}

fn format_duration(seconds: f64) -> String {
    let units = [(86_400.0, "days"), (3_600.0, "h"), (60.0, "min")];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds >= 2.0 * size).unwrap_or((1.0, "s"));
    format!("{:.0} {unit}", seconds / size)
}

fn print_node_table(rows: &[NodeRow<'_>]) {
    let header = [
        "NODE",
        "STATE",
        "ROLE",
        "UPTIME",
        "HOST USED",
        "HOST BLOCKS",
        "NVME USED",
        "NVME BLOCKS",
        "DRIVE WRITES/DAY",
        "HITS",
        "MISSES",
        "PUTS",
    ];
    output::print_table(&header, rows.iter().map(NodeRow::to_cells));
}

/// Shows each group as the directory node with its latest state knows it. Storage nodes have no log that could lag.
fn print_group_table(rows: &[NodeRow<'_>]) {
    let mut groups: BTreeMap<u32, Vec<&v1::GroupStatus>> = BTreeMap::new();
    for status in rows.iter().filter(|row| row.node.directory).filter_map(NodeRow::status) {
        for group in &status.groups {
            groups.entry(group.group_id).or_default().push(group);
        }
    }
    output::print_table(
        &["GROUP", "LEADER", "TERM", "APPLIED", "LARGEST LAG", "VOTERS", "LEARNERS", "BLOCKS", "MEMORY"],
        groups.values().filter_map(|views| {
            let group = views
                .iter()
                .max_by_key(|group| (group.stopped.is_empty(), group.term, group.applied_index))?;
            let lag =
                views.iter().map(|other| group.applied_index.saturating_sub(other.applied_index)).max()?;
            Some(vec![
                group.group_id.to_string(),
                format_leader(group),
                group.term.to_string(),
                group.applied_index.to_string(),
                lag.to_string(),
                format!("{:?}", group.voters),
                format!("{:?}", group.learners),
                if group.group_id == 0 { "-".into() } else { group.blocks.to_string() },
                format_memory(group, views.iter().any(|view| view.is_full)),
            ])
        }),
    );
}

fn format_usage(used_bytes: u64, capacity_bytes: u64) -> String {
    format!("{} of {}", output::format_bytes(used_bytes), output::format_bytes(capacity_bytes))
}

fn format_memory(group: &v1::GroupStatus, is_full: bool) -> String {
    match output::format_bytes(group.memory_bytes) {
        _ if group.group_id == 0 => "-".into(),
        size if is_full => format!("{size} (full)"),
        size => size,
    }
}

fn format_leader(group: &v1::GroupStatus) -> String {
    match group.leader {
        _ if !group.stopped.is_empty() => "stopped".into(),
        0 => "none".into(),
        leader => leader.to_string(),
    }
}

fn groups_json(status: &v1::ReadStatusResponse) -> Vec<serde_json::Value> {
    let group = |g: &v1::GroupStatus| {
        json!({
            "group_id": g.group_id, "leader": g.leader, "term": g.term, "last_log_index": g.last_log_index,
            "applied_index": g.applied_index, "voters": g.voters, "learners": g.learners, "blocks": g.blocks,
            "stopped": g.stopped, "memory_bytes": g.memory_bytes, "is_full": g.is_full,
        })
    };
    status.groups.iter().map(group).collect()
}

fn store_json(s: v1::StoreStatus) -> serde_json::Value {
    json!({
        "host_capacity_bytes": s.host_capacity_bytes, "host_used_bytes": s.host_used_bytes,
        "host_blocks": s.host_blocks, "nvme_capacity_bytes": s.nvme_capacity_bytes,
        "nvme_used_bytes": s.nvme_used_bytes, "nvme_blocks": s.nvme_blocks, "gets_host": s.gets_host,
        "gets_nvme": s.gets_nvme, "gets_missed": s.gets_missed, "puts": s.puts, "put_bytes": s.put_bytes,
        "evicted_host": s.evicted_host, "evicted_nvme": s.evicted_nvme, "corrupt_blocks": s.corrupt_blocks,
        "io_errors": s.io_errors, "pending_writes": s.pending_writes, "failed_extents": s.failed_extents,
        "nvme_written_bytes": s.nvme_written_bytes, "drive_writes_per_day": s.drive_writes_per_day,
        "write_budget_bytes": s.write_budget_bytes, "deferred_blocks": s.deferred_blocks,
        "unwritten_blocks": s.unwritten_blocks,
    })
}
