//! `status`: the prompt tokens of each model, the figures of the whole cache, the usage of the namespaces and of every node,
//! and the findings of the nodes. A tenant sees its own models, usage and findings, and the states of the nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use futures::{StreamExt, stream};
use hearth_client::{CallError, Client, StatusError};
use hearth_pool::policy::PoolSummary;
use hearth_proto::router::{PromptTokens, ServedModel};
use hearth_proto::v1;
use hearth_server::NamespaceTotals;
use hearth_server::findings::{self, StatusAnswer};
use serde_json::json;

use super::usage::{NODES_IN_FLIGHT_MAX, is_tenant, usage_table};
use super::{format_cluster_id, node_json, state_name};
use crate::args::OutputFormat;
use crate::exit::ExitStatus;
use crate::output;

/// Number of namespaces, and of models, that the tables show. JSON has all of them.
const ROWS_MAX: usize = 20;

/// Width of the output. Longer texts and cells continue on the next line.
const COLUMNS_MAX: u16 = 100;

/// A node of the cluster with its answer.
struct NodeRow<'a> {
    node: &'a v1::Node,
    /// `None` for a node that was removed or replaced, and is not asked.
    answer: Option<Result<v1::ReadStatusResponse, StatusError>>,
}

/// Runs `hearth status`: asks all nodes for their status, and prints the figures of the models, the cache and the nodes,
/// followed by the findings. The exit status is "failed" if a member of the cluster does not answer.
pub(crate) async fn status(client: &Client, format: OutputFormat) -> anyhow::Result<ExitStatus> {
    let listed = client.admin().nodes().await?;
    let (rows, mut models, namespaces) = tokio::join!(
        ask_nodes(client, &listed.nodes),
        client.engines().served_models(),
        client.admin().namespaces()
    );
    if let Ok(models) = &mut models {
        models.retain(|model| !model.is_alias);
    }

    let pools = rows.iter().filter_map(NodeRow::status).filter_map(|status| status.pool.as_ref());
    let cache = if is_tenant(client.config()) { None } else { Some(PoolSummary::of(pools)) };
    let usage = namespaces
        .map(|namespaces| NamespaceTotals::of(&namespaces, rows.iter().filter_map(NodeRow::status)));
    let answers: Vec<StatusAnswer<'_>> = rows.iter().filter_map(NodeRow::to_answer).collect();
    let findings = findings::summarize(&answers);

    if format == OutputFormat::Json {
        let models: Option<Vec<_>> = models.ok().map(|models| models.iter().map(model_json).collect());
        let nodes: Vec<_> = rows.iter().map(NodeRow::to_json).collect();
        let findings: Vec<_> = findings.iter().map(findings::to_json).collect();
        output::print_json(&json!({
            "cluster_id": format_cluster_id(&listed.cluster_id),
            "cluster_name": listed.cluster_name,
            "models": models,
            "cache": cache,
            "namespaces": usage.ok(),
            "nodes": nodes,
            "findings": findings,
        }))?;
    } else {
        print_models(&models);
        print_usage(client, &usage);
        match &cache {
            Some(cache) => {
                print_cache(&listed, cache, &rows);
                print_node_table(&rows);
            }
            None => print_cluster_for_tenant(&listed, &rows),
        }
        for finding in &findings {
            print_wrapped("", &format!("{}: {}", finding.title, finding.facts));
            print_wrapped("  fix: ", &finding.fix);
        }
    }

    let have_all_answered = answers.iter().all(|(_, answer)| answer.is_ok());
    Ok(if have_all_answered { ExitStatus::Done } else { ExitStatus::Failed })
}

/// Asks the nodes for their status. Returns their rows in the order of their ids.
async fn ask_nodes<'a>(client: &Client, nodes: &'a [v1::Node]) -> Vec<NodeRow<'a>> {
    let calls = stream::iter(nodes).map(|node| NodeRow::ask(client, node));
    // In any order, so that a silent node does not delay the nodes after it.
    let mut rows: Vec<NodeRow<'a>> = calls.buffer_unordered(NODES_IN_FLIGHT_MAX).collect().await;
    rows.sort_by_key(|row| row.node.node_id);
    rows
}

impl<'a> NodeRow<'a> {
    /// Asks a node for its status, and returns its row. A node that was removed, replaced or stopped is not asked.
    async fn ask(client: &Client, node: &'a v1::Node) -> Self {
        if !node.is_expected() {
            return Self { node, answer: None };
        }
        Self { node, answer: Some(client.admin().node_status(node).await) }
    }

    fn status(&self) -> Option<&v1::ReadStatusResponse> {
        match &self.answer {
            Some(Ok(status)) => Some(status),
            Some(Err(_)) | None => None,
        }
    }

    fn store(&self) -> Option<&v1::StoreStatus> {
        self.status()?.store.as_ref()
    }

    /// Returns the name of the node's state, or "unreachable" for a node that should answer and does not. The cluster lists
    /// a failed node as up for some seconds, and without a leader for ever.
    fn state(&self) -> &'static str {
        let is_listed_as_serving = matches!(self.node.state(), v1::NodeState::Up | v1::NodeState::Draining);
        if is_listed_as_serving && self.status().is_none() {
            return "unreachable";
        }
        state_name(self.node)
    }

    /// Returns the answer as the input of [`findings::summarize`]; `None` for a node that was not asked.
    fn to_answer(&self) -> Option<StatusAnswer<'_>> {
        let answer = match self.answer.as_ref()? {
            Ok(status) => Ok(status),
            Err(error) => Err(error.problem.clone()),
        };
        Some((self.node, answer))
    }

    fn to_json(&self) -> serde_json::Value {
        let mut node = node_json(self.node);
        node["state"] = self.state().into();
        match &self.answer {
            None => json!({ "node": node }),
            Some(Err(error)) => json!({ "node": node, "error": error.to_string() }),
            // A tenant receives no numbers of the node.
            Some(Ok(status)) if status.store.is_none() => json!({ "node": node, "version": status.version }),
            Some(Ok(status)) => json!({
                "node": node,
                "version": status.version,
                "uptime_ms": status.uptime_ms,
                "store": status.store.map(store_json),
                "groups": status.groups.iter().map(group_json).collect::<Vec<_>>(),
                "drive_faults": status.drive_faults,
                "is_router": status.is_router,
            }),
        }
    }

    /// Returns the node's cells in the table of nodes. The row is shorter if the node was not asked or has not answered.
    fn to_cells(&self) -> Vec<String> {
        let node = self.node;
        let mut cells = vec![format!("{} {}", node.node_id, node.name), self.state().into()];
        match &self.answer {
            None => {}
            Some(Err(_)) => cells.push("no answer".into()),
            Some(Ok(status)) => {
                let store = status.store.unwrap_or_default();
                cells.extend([
                    format_usage(store.host_used_bytes, store.host_capacity_bytes),
                    format_usage(store.nvme_used_bytes, store.nvme_capacity_bytes),
                    format!("{:.1}", store.drive_writes_per_day),
                    format_count(store.gets_host + store.gets_nvme),
                    format_count(store.gets_missed),
                    format_count(store.puts),
                ]);
            }
        }
        cells
    }
}

/// Prints the table of models: how many prompt tokens came from the engines' own caches, were loaded from Hearth, or were
/// computed. A second table has the causes of the computed ones. With several models, a last row has the sums.
fn print_models(models: &Result<Vec<ServedModel>, CallError>) {
    let models = match models {
        Ok(models) => models,
        Err(error) => {
            print_field("engines", &format!("unknown: {error}"));
            return;
        }
    };
    if models.is_empty() {
        print_field("engines", "none; start one with `hearth run`");
        return;
    }

    let mut rows = Vec::new();
    let mut all = ServedModel::default();
    for model in models {
        let name = match model.namespace.as_str() {
            "default" => model.name.escape_debug().to_string(),
            tenant => format!("{} ({tenant})", model.name.escape_debug()),
        };
        rows.push((name, model));
        all.tokens.get_or_insert_default().add(&model.tokens.unwrap_or_default());
    }
    if rows.len() > ROWS_MAX {
        rows.sort_by_key(|(_, model)| Reverse(model.tokens.unwrap_or_default().total()));
        rows.truncate(ROWS_MAX);
    }
    let model_count = rows.len();
    if model_count > 1 {
        rows.push(("all".into(), &all));
    }

    let header = ["PROMPT TOKENS", "HIT RATE", "ENGINE'S CACHE", "FROM HEARTH", "COMPUTED", "PREFILL SAVED"];
    print_table(&header, rows.iter().map(|(name, model)| model_cells(name, model)));
    let header =
        ["WHY COMPUTED", "NOT STORED", "UNUSABLE", "CHEAPER TO COMPUTE", "LATE OR FAILED", "NOT ALLOWED"];
    print_table(&header, rows.iter().map(|(name, model)| cause_cells(name, model)));

    let mut label = "engines";
    for (name, model) in &rows[..model_count] {
        print_field(label, &format!("{name}: {}", format_engines(model)));
        label = "";
    }
    if models.len() > model_count {
        print_field(
            label,
            &format!("and those of {} more models, which `-o json` shows", models.len() - model_count),
        );
    }
}

/// Prints the usage of the largest namespaces. A cluster without tenants has no such table.
fn print_usage(client: &Client, usage: &Result<Vec<NamespaceTotals>, CallError>) {
    let namespaces = match usage {
        Ok(namespaces) => namespaces,
        Err(error) => return print_field("namespaces", &format!("unknown: {error}")),
    };
    if namespaces.len() <= 1 && !is_tenant(client.config()) {
        return;
    }
    let (header, rows) = usage_table(client, namespaces.iter().take(ROWS_MAX));
    print_table(header, rows);
    if namespaces.len() > ROWS_MAX {
        print_field(
            "namespaces",
            &format!("{} in all, which `hearth namespace list` shows", namespaces.len()),
        );
    }
}

/// Prints how many nodes serve. A tenant may not read their numbers, which include those of other tenants.
fn print_cluster_for_tenant(listed: &v1::ListNodesResponse, rows: &[NodeRow<'_>]) {
    let member_count = rows.iter().filter(|row| row.node.is_expected()).count();
    let serving_count =
        rows.iter().filter_map(NodeRow::status).filter(|status| findings::is_ready(status)).count();
    print_field("nodes", &format!("{serving_count} of {member_count} serve"));
    print_field("cluster", &format!("{} ({})", format_cluster_id(&listed.cluster_id), listed.cluster_name));
    print_field(
        "capacity",
        "the numbers of the whole cache need a certificate with the role reader or operator",
    );
}

fn cause_cells(name: &str, model: &ServedModel) -> Vec<String> {
    let tokens = model.tokens.unwrap_or_default();
    let mut cells = vec![name.to_owned()];
    cells.extend(tokens.computed_by_cause().map(|(_, count)| format_share(count, tokens.computed)));
    cells
}

fn model_cells(name: &str, model: &ServedModel) -> Vec<String> {
    let tokens = model.tokens.unwrap_or_default();
    let hit_rate = match tokens.hit_rate() {
        Some(share) => percent(share),
        None => "-".into(),
    };
    vec![
        name.to_owned(),
        hit_rate,
        format_token_share(tokens.engine, tokens.total()),
        format_token_share(tokens.hearth, tokens.total()),
        format_token_share(tokens.computed, tokens.total()),
        format_saved_time(&tokens),
    ]
}

/// Formats the number of a model's engines in each state, such as "3 sharing, 1 off".
fn format_engines(model: &ServedModel) -> String {
    let sharing_engines = model.engines.saturating_sub(model.alone_engines).saturating_sub(model.off_engines);
    let mut parts = Vec::new();
    for (count, state) in
        [(sharing_engines, "sharing"), (model.alone_engines, "alone"), (model.off_engines, "off")]
    {
        if count > 0 {
            parts.push(format!("{count} {state}"));
        }
    }
    if parts.is_empty() { "0".into() } else { parts.join(", ") }
}

/// Formats a number of tokens with its share of all tokens.
fn format_token_share(count: u64, total: u64) -> String {
    format!("{} ({})", format_count(count), format_share(count, total))
}

fn format_share(part: u64, total: u64) -> String {
    percent(part as f64 / total.max(1) as f64)
}

/// Formats a number in at most six characters, such as "99999" or "123.5M".
fn format_count(count: u64) -> String {
    if count < 100_000 {
        return count.to_string();
    }
    let mut value = count as f64 / 1e3;
    for unit in ["k", "M", "G", "T", "P"] {
        // A larger value would be rounded to 1000.0.
        if value < 999.95 {
            return format!("{value:.1}{unit}");
        }
        value /= 1e3;
    }
    format!("{value:.1}E")
}

/// Formats the estimated prefill time that loads from Hearth have saved. Returns "not measured" if tokens were loaded,
/// but there is no estimate.
fn format_saved_time(tokens: &PromptTokens) -> String {
    let saved_seconds = tokens.saved_ms as f64 / 1e3;
    if tokens.saved_ms == 0 && tokens.hearth > 0 {
        "not measured".into()
    } else if tokens.saved_ms < 10_000 {
        format!("{saved_seconds:.1} s")
    } else {
        format_duration(saved_seconds)
    }
}

fn model_json(model: &ServedModel) -> serde_json::Value {
    let tokens = model.tokens.unwrap_or_default();
    json!({
        "name": model.name,
        "namespace": model.namespace,
        "engines": model.engines,
        "alone_engines": model.alone_engines,
        "off_engines": model.off_engines,
        "hit_rate": tokens.hit_rate(),
        "engine_tokens": tokens.engine,
        "hearth_tokens": tokens.hearth,
        "computed_tokens": tokens.computed,
        "computed_tokens_by_cause": BTreeMap::from(tokens.computed_by_cause()),
        "estimated_saved_ms": tokens.saved_ms,
    })
}

fn percent(share: f64) -> String {
    format!("{:.1}%", 100.0 * share)
}

/// Prints the figures of the whole cache, one in each line.
fn print_cache(listed: &v1::ListNodesResponse, cache: &PoolSummary, rows: &[NodeRow<'_>]) {
    let capacity = output::format_bytes(cache.capacity_bytes);
    let member_count = listed.nodes.iter().filter(|node| node.is_expected()).count();
    print_field("capacity", &format!("{capacity} on {} of {member_count} nodes", cache.nodes));

    let used = output::format_bytes(cache.used_bytes);
    print_field("used", &format!("{used} ({})", format_share(cache.used_bytes, cache.capacity_bytes)));

    let eviction_age = match cache.eviction_age_s {
        Some(seconds) => format!("{} after the last use", format_duration(seconds)),
        None => "no recent evictions".into(),
    };
    print_field("eviction age", &eviction_age);
    if let Some(ratio) = cache.written_per_put_byte {
        print_field("drive writes", &format!("{ratio:.2} bytes per byte put"));
    }
    print_field("drive wear", &format_wear(rows));
    print_field("write budget", &format_write_budget(rows));

    let slow_nodes = listed.nodes.iter().filter(|node| cache.slow_node_ids.contains(&node.node_id));
    let slow_names: Vec<&str> = slow_nodes.map(|node| node.name.as_str()).collect();
    print_field("slow nodes", &slow_names.join(", "));

    print_field("router", &format_routers(rows));
    print_field("cluster", &format!("{} ({})", format_cluster_id(&listed.cluster_id), listed.cluster_name));
}

/// Prints a line with a label and a text, unless the text is empty.
fn print_field(label: &str, text: &str) {
    if !text.is_empty() {
        print_wrapped(&format!("{label:<14}"), text);
    }
}

/// Prints a text after a prefix, in as many lines as it needs. They are indented by the width of the prefix.
fn print_wrapped(prefix: &str, text: &str) {
    let indent = " ".repeat(prefix.len());
    let options = textwrap::Options::new(COLUMNS_MAX.into())
        .initial_indent(prefix)
        .subsequent_indent(&indent)
        .word_splitter(textwrap::WordSplitter::NoHyphenation);
    output::print_line(textwrap::fill(text, options));
}

fn print_table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
    let mut table = output::table(header, rows);
    let terminal_columns = table.width().unwrap_or(u16::MAX);
    table.set_width(terminal_columns.min(COLUMNS_MAX));
    output::print_line(table);
}

/// Names the node that is the router. During a takeover, no node or two nodes may report this role.
fn format_routers(rows: &[NodeRow<'_>]) -> String {
    let routers = rows.iter().filter(|row| row.status().is_some_and(|status| status.is_router));
    let names: Vec<&str> = routers.map(|row| row.node.name.as_str()).collect();
    if names.is_empty() { "none answers".into() } else { names.join(", ") }
}

/// Describes the wear of the node whose drives wear fastest.
fn format_wear(rows: &[NodeRow<'_>]) -> String {
    let mut wear_by_node = Vec::new();
    for row in rows {
        if let Some(store) = row.store()
            && store.nvme_capacity_bytes > 0
        {
            wear_by_node.push((&row.node.name, store.drive_writes_per_day));
        }
    }
    match wear_by_node.iter().max_by(|(_, wear), (_, other_wear)| wear.total_cmp(other_wear)) {
        Some((name, wear)) => format!("up to {wear:.1} drive writes per day ({name})"),
        None => "no disks".into(),
    }
}

/// Describes the write budgets of all nodes together, and the blocks that these budgets have kept from the disks.
fn format_write_budget(rows: &[NodeRow<'_>]) -> String {
    let mut nodes_with_budget = 0;
    let mut total_bytes: u64 = 0;
    let mut deferred_blocks = 0;
    let mut unwritten_blocks = 0;
    for store in rows.iter().filter_map(NodeRow::store) {
        let Some(budget_bytes) = store.write_budget_bytes else { continue };
        nodes_with_budget += 1;
        total_bytes = total_bytes.saturating_add(budget_bytes);
        deferred_blocks += store.deferred_blocks;
        unwritten_blocks += store.unwritten_blocks;
    }
    if nodes_with_budget == 0 {
        return "none".into();
    }

    let total = output::format_bytes(total_bytes);
    let member_count = rows.iter().filter(|row| row.node.is_expected()).count();
    format!(
        "{total} per day on {nodes_with_budget} of {member_count} nodes; {deferred_blocks} blocks wait in memory, \
         {unwritten_blocks} were never written"
    )
}

/// Formats a duration in the largest unit of which it has at least two.
fn format_duration(seconds: f64) -> String {
    for (unit_seconds, unit) in [(86_400.0, "days"), (3_600.0, "h"), (60.0, "min")] {
        if seconds >= 2.0 * unit_seconds {
            return format!("{:.0} {unit}", seconds / unit_seconds);
        }
    }
    format!("{seconds:.0} s")
}

fn print_node_table(rows: &[NodeRow<'_>]) {
    let header = ["NODE", "STATE", "HOST USED", "NVME USED", "WRITES/DAY", "HITS", "MISSES", "PUTS"];
    print_table(&header, rows.iter().map(NodeRow::to_cells));
}

fn format_usage(used_bytes: u64, capacity_bytes: u64) -> String {
    let used_percent = 100.0 * used_bytes as f64 / capacity_bytes.max(1) as f64;
    format!("{} ({used_percent:.0}%)", output::format_bytes(used_bytes))
}

fn group_json(group: &v1::GroupStatus) -> serde_json::Value {
    json!({
        "group_id": group.group_id,
        "leader": group.leader,
        "term": group.term,
        "last_log_index": group.last_log_index,
        "applied_index": group.applied_index,
        "voters": group.voters,
        "learners": group.learners,
        "blocks": group.blocks,
        "stopped": group.stopped,
        "memory_bytes": group.memory_bytes,
        "is_full": group.is_full,
    })
}

fn store_json(store: v1::StoreStatus) -> serde_json::Value {
    json!({
        "host_capacity_bytes": store.host_capacity_bytes,
        "host_used_bytes": store.host_used_bytes,
        "host_blocks": store.host_blocks,
        "nvme_capacity_bytes": store.nvme_capacity_bytes,
        "nvme_used_bytes": store.nvme_used_bytes,
        "nvme_blocks": store.nvme_blocks,
        "gets_host": store.gets_host,
        "gets_nvme": store.gets_nvme,
        "gets_missed": store.gets_missed,
        "puts": store.puts,
        "put_bytes": store.put_bytes,
        "evicted_host": store.evicted_host,
        "evicted_nvme": store.evicted_nvme,
        "corrupt_blocks": store.corrupt_blocks,
        "io_errors": store.io_errors,
        "pending_writes": store.pending_writes,
        "failed_extents": store.failed_extents,
        "nvme_written_bytes": store.nvme_written_bytes,
        "drive_writes_per_day": store.drive_writes_per_day,
        "write_budget_bytes": store.write_budget_bytes,
        "deferred_blocks": store.deferred_blocks,
        "unwritten_blocks": store.unwritten_blocks,
    })
}
