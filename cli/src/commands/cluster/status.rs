//! `status`: prompt tokens per model, cache-wide metrics, usage per namespace and node, and node findings. A tenant sees its
//! own models, usage and findings, and the node states.
//!
//! [`ClusterStatus`] has the numbers, which the console shows too. This module collects its input and prints it.

use std::time::Duration;

use futures::{StreamExt, stream};
use hearth_client::Client;
use hearth_pool::policy::PoolSummary;
use hearth_proto::v1;
use hearth_server::findings;
use hearth_server::status::{ClusterStatus, ModelStatus, NodeStatus, Reading, TokenCounts};
use hearth_text::{duration, name, size};

use super::format_cluster_id;
use super::usage::{NODES_IN_FLIGHT_MAX, is_tenant, usage_table};
use crate::args::OutputFormat;
use crate::exit::ExitStatus;
use crate::output;

/// Maximum namespaces and models that each table shows. JSON output lists them all.
const ROWS_MAX: usize = 20;

/// Width of the output. Longer texts and cells continue on the next line.
const COLUMNS_MAX: u16 = 100;

/// Runs `hearth status`: queries all nodes, and prints the model, cache and node metrics, followed by the findings. The exit
/// status is "failed" if a cluster member does not respond.
pub(crate) async fn status(client: &Client, format: OutputFormat) -> anyhow::Result<ExitStatus> {
    let listed = client.admin().nodes().await?;
    let (nodes, models, namespaces) = tokio::join!(
        ask_nodes(client, listed.nodes),
        client.engines().served_models(),
        client.admin().namespaces()
    );
    let status = ClusterStatus::new(
        nodes,
        models.map_err(|error| error.to_string()),
        namespaces.map_err(|error| error.to_string()),
    );
    let cluster_id = format_cluster_id(&listed.cluster_id);

    if format == OutputFormat::Json {
        let mut json = serde_json::json!({ "cluster_id": cluster_id, "cluster_name": listed.cluster_name });
        for (field, value) in status.to_json().as_object().into_iter().flatten() {
            json[field] = value.clone();
        }
        output::print_json(&json)?;
    } else {
        print_models(&status);
        print_usage(client, &status);
        print_cache(&status);
        if is_tenant(client.config()) {
            print_field("nodes", &format_serving_nodes(&status));
        }
        print_field("cluster", &format!("{cluster_id} ({})", listed.cluster_name));
        if !is_tenant(client.config()) {
            print_node_table(&status.nodes);
        }
        for finding in &status.findings {
            print_wrapped("", &format!("{}: {}", finding.title, finding.facts));
            print_wrapped("  fix: ", &finding.fix);
        }
    }

    let has_silent_node = status.nodes.iter().any(|node| matches!(node.response, Some(Err(_))));
    Ok(if has_silent_node { ExitStatus::Failed } else { ExitStatus::Done })
}

/// Asks the nodes for their status, except those that were removed, replaced or stopped. The result is ordered by id.
async fn ask_nodes(client: &Client, nodes: Vec<v1::Node>) -> Vec<NodeStatus> {
    let calls = stream::iter(nodes).map(async |node| {
        if !node.is_expected() {
            return NodeStatus { node, response: None };
        }
        let response = client.admin().node_status(&node).await.map_err(|error| error.problem);
        NodeStatus { node, response: Some(response) }
    });
    // In any order, so that a silent node does not delay the nodes after it.
    let mut statuses: Vec<NodeStatus> = calls.buffer_unordered(NODES_IN_FLIGHT_MAX).collect().await;
    statuses.sort_by_key(|status| status.node.node_id);
    statuses
}

/// Prints the model table: how many prompt tokens hit the engines' prefix caches, were loaded from Hearth, or were computed.
/// A second table shows why tokens were computed. With several models, a last row has the totals.
fn print_models(status: &ClusterStatus) {
    let Some(models) = status.models.value().filter(|models| !models.is_empty()) else {
        return print_field(
            "engines",
            &status.models.describe(|_| "none; start one with `hearth run`".into()),
        );
    };
    let shown_models = &models[..models.len().min(ROWS_MAX)];
    let mut rows: Vec<_> = shown_models.iter().map(|model| (model_name(model), model.tokens)).collect();
    if rows.len() > 1 {
        rows.push(("(all)".into(), status.tokens));
    }

    let header = ["PROMPT TOKENS", "HIT RATE", "ENGINE'S CACHE", "FROM HEARTH", "COMPUTED", "PREFILL SAVED"];
    print_table(&header, rows.iter().map(|(name, tokens)| model_cells(name, tokens)));
    let header =
        ["WHY COMPUTED", "NOT STORED", "UNUSABLE", "CHEAPER TO COMPUTE", "LATE OR FAILED", "NOT ALLOWED"];
    print_table(&header, rows.iter().map(|(name, tokens)| cause_cells(name, tokens)));

    if let Some(counted_for_ms) = status.counted_for_ms {
        let age = duration::format(Duration::from_millis(counted_for_ms));
        print_field(
            "counted",
            &format!("for {age}, plus the earlier tokens of the engines that were running then"),
        );
    }
    let mut label = "engines";
    for model in shown_models {
        print_field(label, &format!("{}: {}", model_name(model), format_engines(model)));
        label = "";
    }
    if models.len() > shown_models.len() {
        let hidden_count = models.len() - shown_models.len();
        print_field(label, &format!("and those of {hidden_count} more models, which `-o json` shows"));
    }
}

fn model_name(model: &ModelStatus) -> String {
    match model.namespace.as_str() {
        "default" => model.name.clone(),
        tenant => format!("{} ({tenant})", model.name),
    }
}

/// Prints the usage of the largest namespaces. A cluster without tenants has no such table.
fn print_usage(client: &Client, status: &ClusterStatus) {
    if let Some(namespaces) = status.namespaces.value() {
        if namespaces.len() <= 1 && !is_tenant(client.config()) {
            return;
        }
        let (header, rows) = usage_table(client, namespaces.iter().take(ROWS_MAX));
        print_table(header, rows);
        if matches!(&status.namespaces, Reading::Current(all) if all.len() <= ROWS_MAX) {
            return;
        }
    }
    let text = status
        .namespaces
        .describe(|all| format!("{} in total, which `hearth namespace list` shows", all.len()));
    print_field("namespaces", &text);
}

fn format_serving_nodes(status: &ClusterStatus) -> String {
    let statuses = status.nodes.iter().filter_map(NodeStatus::status);
    let serving_count = statuses.filter(|status| findings::is_ready(status)).count();
    format!("{serving_count} of {} serve", status.member_count())
}

fn cause_cells(name: &str, counts: &TokenCounts) -> Vec<String> {
    let Some(tokens) = counts.0 else { return vec![name.to_owned(), "unknown".into()] };
    let mut cells = vec![name.to_owned()];
    cells.extend(tokens.computed_by_cause().map(|(_, count)| format_share(count, tokens.computed)));
    cells
}

fn model_cells(name: &str, counts: &TokenCounts) -> Vec<String> {
    let Some(tokens) = counts.0 else { return vec![name.to_owned(), "unknown".into()] };
    let hit_rate = match counts.hit_rate() {
        Some(rate) => percent(rate),
        None => "-".into(),
    };
    let saved_time = match counts.saved_ms() {
        Some(saved_ms) => duration::format(Duration::from_millis(saved_ms)),
        None => "not measured".into(),
    };
    vec![
        name.to_owned(),
        hit_rate,
        format_token_share(tokens.engine, tokens.total()),
        format_token_share(tokens.hearth, tokens.total()),
        format_token_share(tokens.computed, tokens.total()),
        saved_time,
    ]
}

/// Formats the number of a model's engines in each state, such as "3 sharing, 1 off".
fn format_engines(model: &ModelStatus) -> String {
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

/// Formats a token count with its share of the total.
fn format_token_share(count: u64, total: u64) -> String {
    format!("{} ({})", format_count(count), format_share(count, total))
}

fn format_share(part: u64, total: u64) -> String {
    if total == 0 { "-".into() } else { percent(part as f64 / total as f64) }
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

/// Formats a share from 0 to 1. It is rounded as in the console.
fn percent(share: f64) -> String {
    format!("{:.1}%", (1_000.0 * share).round() / 10.0)
}

/// Prints the cache-wide metrics, one per line.
fn print_cache(status: &ClusterStatus) {
    let Some(cache) = status.cache.value() else {
        return print_field("capacity", &status.cache.describe(|_| String::new()));
    };
    let capacity = size::format(cache.capacity_bytes);
    print_field("capacity", &format!("{capacity} on {} of {} nodes", cache.nodes, status.member_count()));

    let used = size::format(cache.used_bytes);
    print_field("used", &format!("{used} ({})", format_share(cache.used_bytes, cache.capacity_bytes)));
    print_field("blocks", &status.blocks.describe(|count| format_count(*count)));
    let reads = status.stores.describe(|stores| {
        format!(
            "{} hits, {} misses since the nodes started",
            format_count(stores.hits),
            format_count(stores.misses)
        )
    });
    print_field("block reads", &reads);

    print_field("eviction age", &status.cache.describe(format_eviction_age));
    if let Some(ratio) = cache.written_per_put_byte {
        print_field("drive writes", &format!("{ratio:.2} bytes per byte put"));
    }
    print_field("drive wear", &status.stores.describe(|_| format_wear(&status.nodes)));
    print_field("write budget", &status.stores.describe(|_| format_write_budget(status)));

    let slow_nodes = status.nodes.iter().filter(|each| cache.slow_node_ids.contains(&each.node.node_id));
    let slow_names: Vec<&str> = slow_nodes.map(|each| each.node.name.as_str()).collect();
    print_field("slow nodes", &slow_names.join(", "));
    print_field("router", &format_routers(&status.nodes));
}

fn format_eviction_age(cache: &PoolSummary) -> String {
    match cache.eviction_age_s.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()) {
        Some(age) => format!("{} after the last use", duration::format(age)),
        None => "no recent evictions".into(),
    }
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
    output::print_verbatim(textwrap::fill(&name::escape(text), options));
}

fn print_table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
    let mut table = output::table(header, rows);
    let terminal_columns = table.width().unwrap_or(u16::MAX);
    table.set_width(terminal_columns.min(COLUMNS_MAX));
    output::print_verbatim(table);
}

/// Names the node that is the router. During a takeover, no node or two nodes may report this role.
fn format_routers(rows: &[NodeStatus]) -> String {
    let routers = rows.iter().filter(|row| row.status().is_some_and(|status| status.is_router));
    let names: Vec<&str> = routers.map(|row| row.node.name.as_str()).collect();
    if names.is_empty() { "none responds".into() } else { names.join(", ") }
}

/// Describes the wear of the node whose drives wear fastest.
fn format_wear(rows: &[NodeStatus]) -> String {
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
        None if rows.iter().any(|row| row.node.is_expected() && row.node.nvme_capacity_bytes > 0) => {
            "unknown".into()
        }
        None => "no disks".into(),
    }
}

/// Describes the write budgets of all nodes together, and the blocks that these budgets have kept from the disks.
fn format_write_budget(status: &ClusterStatus) -> String {
    let mut nodes_with_budget = 0;
    let mut total_bytes: u64 = 0;
    let mut deferred_blocks = 0;
    let mut unwritten_blocks = 0;
    for store in status.nodes.iter().filter_map(NodeStatus::store) {
        let Some(budget_bytes) = store.write_budget_bytes else { continue };
        nodes_with_budget += 1;
        total_bytes = total_bytes.saturating_add(budget_bytes);
        deferred_blocks += store.deferred_blocks;
        unwritten_blocks += store.unwritten_blocks;
    }
    if nodes_with_budget == 0 {
        return if status.stores.caveat().is_none() { "none".into() } else { "unknown".into() };
    }

    let total = size::format(total_bytes);
    let member_count = status.member_count();
    format!(
        "{total} per day on {nodes_with_budget} of {member_count} nodes; {deferred_blocks} blocks wait in memory, \
         {unwritten_blocks} were never written"
    )
}

fn print_node_table(nodes: &[NodeStatus]) {
    let header = ["NODE", "STATE", "HOST USED", "NVME USED", "WRITES/DAY", "HITS", "MISSES", "PUTS"];
    print_table(&header, nodes.iter().map(node_cells));
}

/// Returns the cells of a node. The row is shorter if the node was not asked or has not responded.
fn node_cells(status: &NodeStatus) -> Vec<String> {
    let mut cells = vec![format!("{} {}", status.node.node_id, status.node.name), status.state().into()];
    if let Some(store) = status.store()
        && let Some(hits) = status.hits()
    {
        cells.extend([
            format_usage(store.host_used_bytes, store.host_capacity_bytes),
            format_usage(store.nvme_used_bytes, store.nvme_capacity_bytes),
            format!("{:.1}", store.drive_writes_per_day),
            format_count(hits),
            format_count(store.gets_missed),
            format_count(store.puts),
        ]);
    } else if status.response.is_some() {
        cells.push("no response".into());
    }
    cells
}

fn format_usage(used_bytes: u64, capacity_bytes: u64) -> String {
    let used_percent = 100.0 * used_bytes as f64 / capacity_bytes.max(1) as f64;
    format!("{} ({used_percent:.0}%)", size::format(used_bytes))
}
