//! `lookup`, `place`, `explain` and `complete`.

mod describe;

use hearth_client::{Client, combine_salts};
use hearth_proto::{hex, router};

use self::describe::{
    describe_end, describe_miss, describe_plan, describe_prefix, describe_terms, format_ms, worker_name,
};
use super::engine::HttpEngine;
use super::now_ms;
use crate::args::{ChainArgs, CompleteArgs, ExplainArgs, LookupArgs, OutputFormat, PlaceArgs, RequestId};
use crate::exit::ExitStatus;
use crate::output;

/// Shows how much of a chain each worker and each node has in its cache.
pub(crate) async fn lookup(
    client: &Client,
    format: OutputFormat,
    mut args: LookupArgs,
) -> anyhow::Result<ExitStatus> {
    resolve_prompt(client, &mut args.chain).await?;
    let lookup = client.routing().lookup(args.chain.chain()?, None).await?;
    if format == OutputFormat::Json {
        output::print_json(&lookup)?;
    } else {
        print_lookup(&lookup);
    }
    Ok(exit_status(&lookup))
}

/// Runs `hearth place`: asks the router which worker should serve a request, and prints the worker and its estimated
/// cost. With `--reserve`, the router also counts the request as load of that worker.
pub(crate) async fn place(
    client: &Client,
    format: OutputFormat,
    mut args: PlaceArgs,
) -> anyhow::Result<ExitStatus> {
    resolve_prompt(client, &mut args.chain).await?;
    let request = args.request()?;
    let is_dry_run = request.dry_run;
    let shows_candidates = request.explain;
    let placed = client.routing().place(request, None).await?;
    if format == OutputFormat::Json {
        output::print_json(&placed)?;
        return Ok(ExitStatus::Done);
    }

    let worker = worker_name(&placed.instance, placed.dp_rank);
    let verb = if is_dry_run { "would take it" } else { "takes it" };
    let terms = placed.terms.unwrap_or_default();
    let total_ms = format_ms(terms.total_s);
    output::print_line(format_args!("{worker} {verb}: {total_ms} ms = {}", describe_terms(&terms)));
    output::print_line(format_args!("it {}", describe_plan(&placed.plan.unwrap_or_default())));
    if placed.is_overloaded {
        output::print_line("this worker is full or has a long queue, but no other one costs less");
    }
    if let Some(miss) = &placed.miss {
        output::print_line(describe_miss(miss, now_ms()));
    }

    if is_dry_run {
        output::print_line("nothing is reserved; use --reserve to reserve the worker");
    } else if placed.is_reserved {
        let id = &placed.request_id;
        output::print_line(format_args!(
            "reserved; when the request has finished, run: hearth complete {id}"
        ));
    } else {
        output::print_line(
            "not reserved: the request id is already in use, or the router is at its reservation limit",
        );
    }

    if shows_candidates {
        print_candidates(&placed.candidates);
    }
    Ok(ExitStatus::Done)
}

/// Explains why blocks of a chain are not cached.
pub(crate) async fn explain(
    client: &Client,
    format: OutputFormat,
    mut args: ExplainArgs,
) -> anyhow::Result<ExitStatus> {
    resolve_prompt(client, &mut args.chain).await?;
    let answer = client.routing().explain(args.chain.chain()?, None).await?;
    let lookup = answer.lookup.clone().unwrap_or_default();
    match format {
        OutputFormat::Json => output::print_json(&answer)?,
        OutputFormat::Table => print_explanation(&answer, &lookup),
    }
    Ok(exit_status(&lookup))
}

/// Prints the `hearth explain` result: where each worker's and node's cached prefix ends and why, how much Hearth has stored,
/// and the first missing block.
fn print_explanation(answer: &router::ExplainMissResponse, lookup: &router::LookupPrefixResponse) {
    if lookup.blocks == 0 {
        output::print_line(format_args!(
            "the prompt is shorter than a block of {} tokens, and is always computed",
            lookup.block_size
        ));
        return;
    }

    output::print_line(describe_request(lookup));
    for line in describe_ends(answer, now_ms()) {
        output::print_line(line);
    }
    print_store(lookup);
    print_miss(lookup);
    for node in &answer.unresponsive_nodes {
        output::print_line(format_args!(
            "{node} did not respond in time, so its information about these blocks is missing"
        ));
    }
}

/// Runs `hearth complete`: reports to the router that a reserved request has finished, or with `--prefill-done` that its
/// prompt is computed.
pub(crate) async fn complete(
    client: &Client,
    format: OutputFormat,
    args: CompleteArgs,
) -> anyhow::Result<ExitStatus> {
    let RequestId(id) = args.request;
    let stage = if args.prefill_done { router::Stage::PrefillDone } else { router::Stage::Complete };
    let changed = client.routing().complete(&id, stage, None).await?;

    if format == OutputFormat::Json {
        output::print_json(&router::ReportCompletionResponse { changed })?;
    } else if !changed {
        output::print_line("no change: this was already recorded, or the request is not reserved");
    } else if args.prefill_done {
        output::print_line("recorded the end of the prefill");
    } else {
        output::print_line("recorded the end of the request");
    }
    Ok(ExitStatus::Done)
}

/// Sets the tokens and the salt of `chain` to those that the engine receives.
async fn resolve_prompt(client: &Client, chain: &mut ChainArgs) -> anyhow::Result<()> {
    tokenize(chain).await?;
    if let Some(tenant) = &chain.gateway_tenant {
        let tenant_salt = client.admin().salt_secret().await?.tenant_salt(tenant);
        chain.cache_salt = combine_salts(&tenant_salt, &chain.cache_salt);
    }
    Ok(())
}

/// If the prompt is text or a request, lets the engine of `--engine` convert it to tokens, and sets these in `chain`.
async fn tokenize(chain: &mut ChainArgs) -> anyhow::Result<()> {
    let Some(request) = chain.tokenize_request()? else { return Ok(()) };
    let Some(url) = &chain.engine else { return Ok(()) };
    let engine = HttpEngine::new(url, chain.api_key.as_deref())?;
    let tokens = engine.tokenize(&request).await?;
    chain.set_tokens(&request, tokens);
    Ok(())
}

/// Returns the exit status for a lookup: "done" if the whole prompt is cached, and otherwise "missed". Blocks after the last
/// complete segment do not count, because nodes store them only in end-of-prompt snapshots.
fn exit_status(lookup: &router::LookupPrefixResponse) -> ExitStatus {
    let are_all_cached = longest_cached_prefix(lookup) >= lookup.blocks;
    if are_all_cached || are_all_segments_stored(lookup) { ExitStatus::Done } else { ExitStatus::Missed }
}

/// Whether the nodes have all complete segments of the prompt: they have at least one block, and the router reports no
/// miss. Blocks after the last complete segment may still be missing.
fn are_all_segments_stored(lookup: &router::LookupPrefixResponse) -> bool {
    let has_stored_blocks = lookup.cluster.is_some_and(|cluster| cluster.disk_blocks > 0);
    has_stored_blocks && lookup.miss.is_none() && !lookup.layouts.is_empty()
}

/// Returns the length in blocks of the longest prefix that one worker has cached, or all nodes together.
fn longest_cached_prefix(lookup: &router::LookupPrefixResponse) -> u32 {
    // The disk count includes the faster tiers.
    let on_workers = lookup.workers.iter().map(|worker| worker.disk_blocks).max().unwrap_or(0);
    let on_nodes = lookup.cluster.map_or(0, |cluster| cluster.disk_blocks);
    on_workers.max(on_nodes)
}

/// Prints the first block that is not cached, with the reason if it is known.
fn print_miss(lookup: &router::LookupPrefixResponse) {
    if let Some(miss) = &lookup.miss {
        // If the router cannot look the blocks up on the nodes, "never stored" is only known for the engines' prefix caches.
        let is_store_unknown = !lookup.layouts.is_empty() && lookup.cluster.is_none();
        if is_store_unknown && miss.reason() == router::MissReason::NeverStored {
            output::print_line(format_args!(
                "no engine has reported block {} in its prefix cache",
                miss.block
            ));
        } else {
            output::print_line(describe_miss(miss, now_ms()));
        }
        return;
    }

    let cached_blocks = longest_cached_prefix(lookup);
    if cached_blocks >= lookup.blocks {
        return;
    }
    if are_all_segments_stored(lookup) {
        output::print_line("the remaining blocks are less than a segment, and are computed");
    } else {
        output::print_line(format_args!("block {cached_blocks} is not cached"));
    }
}

fn print_lookup(lookup: &router::LookupPrefixResponse) {
    output::print_line(format_args!(
        "{}; cached prefix length in blocks, on each tier or a faster one:",
        describe_request(lookup)
    ));

    if lookup.workers.is_empty() {
        output::print_line("no worker is registered");
    } else {
        let header = ["WORKER", "RANK", "GPU", "HOST", "DISK", "TOKENS", "TOKENS IN HEARTH"];
        output::print_table(&header, worker_rows(lookup));
    }

    if !lookup.nodes.is_empty() {
        output::print_table(&["NODE", "NAME", "HOST", "DISK", "TOKENS"], node_rows(lookup));
        match lookup.staleness_ms {
            Some(staleness_ms) => {
                output::print_line(format_args!("the node state is at most {staleness_ms} ms old"));
            }
            None => output::print_line("the age of the node state is unknown"),
        }
    }

    print_store(lookup);
    print_miss(lookup);
}

/// Prints how many tokens can be loaded from Hearth, for each layout of the model.
fn print_store(lookup: &router::LookupPrefixResponse) {
    for layout in &lookup.layouts {
        let id = hex::encode(&layout.layout_id);
        let in_layout = if lookup.layouts.len() > 1 { format!(" in layout {id}") } else { String::new() };
        match layout.cluster {
            Some(cluster) => {
                let tokens = format_tokens(lookup, cluster.disk_blocks);
                output::print_line(format_args!("Hearth has the first {tokens} tokens{in_layout}"));
            }
            None => {
                output::print_line(format_args!("what Hearth has{in_layout} is unknown: {}", layout.problem));
            }
        }
    }
}

/// Describes the looked-up prompt's size: its block count and the block length in tokens.
fn describe_request(lookup: &router::LookupPrefixResponse) -> String {
    format!("{} blocks of {} tokens", lookup.blocks, lookup.block_size)
}

fn worker_rows(lookup: &router::LookupPrefixResponse) -> impl Iterator<Item = Vec<String>> {
    lookup.workers.iter().map(|worker| {
        vec![
            worker.instance.clone(),
            worker.dp_rank.to_string(),
            worker.gpu_blocks.to_string(),
            worker.host_blocks.to_string(),
            worker.disk_blocks.to_string(),
            format_tokens(lookup, worker.disk_blocks),
            format_tokens(lookup, worker.stored_blocks),
        ]
    })
}

/// Returns table rows with each node's cached prefix, and a last row for all nodes together. The token column counts all the
/// prompt's blocks on a node, including those after a missing block.
fn node_rows(lookup: &router::LookupPrefixResponse) -> impl Iterator<Item = Vec<String>> {
    let mut rows = Vec::new();
    for node in &lookup.nodes {
        rows.push(vec![
            node.node_id.to_string(),
            node.name.clone(),
            node.host_blocks.to_string(),
            node.disk_blocks.to_string(),
            format_tokens(lookup, node.total_blocks),
        ]);
    }
    if let Some(cluster) = lookup.cluster {
        rows.push(vec![
            "all".into(),
            "together".into(),
            cluster.host_blocks.to_string(),
            cluster.disk_blocks.to_string(),
            format_tokens(lookup, cluster.disk_blocks),
        ]);
    }
    rows.into_iter()
}

/// Formats the number of tokens in `blocks` blocks.
fn format_tokens(lookup: &router::LookupPrefixResponse, blocks: u32) -> String {
    (u64::from(blocks) * u64::from(lookup.block_size)).to_string()
}

/// Returns lines that describe how much of the prompt each worker and each node has cached. Where the router knows why a
/// cached prefix ends, the line gives that reason.
fn describe_ends(answer: &router::ExplainMissResponse, now_ms: u64) -> Vec<String> {
    let lookup = answer.lookup.clone().unwrap_or_default();
    let mut prefix_lengths = Vec::new();
    for worker in &lookup.workers {
        prefix_lengths.push((worker_name(&worker.instance, worker.dp_rank), worker.disk_blocks));
    }
    for node in &lookup.nodes {
        prefix_lengths.push((node.name.clone(), node.disk_blocks));
    }

    let mut lines = Vec::new();
    for (name, blocks) in prefix_lengths {
        let has_known_reason = answer.prefix_ends.iter().any(|end| end.holder == name);
        if blocks >= lookup.blocks {
            lines.push(format!("{name} holds all blocks"));
        } else if !has_known_reason {
            lines.push(format!("{name} {}", describe_prefix(blocks)));
        }
    }
    for end in &answer.prefix_ends {
        lines.push(describe_end(end, now_ms));
    }
    lines
}

fn print_candidates(candidates: &[router::Candidate]) {
    output::print_table(
        &["WORKER", "RANK", "QUEUE MS", "LOAD", "COMPUTE", "DECODE", "EVICTION", "AFFINITY", "TOTAL", "PLAN"],
        candidates.iter().map(candidate_row),
    );
}

/// Returns the table row of a worker that the router has considered: its cost terms in milliseconds and its plan, or the
/// reason why it was excluded.
fn candidate_row(candidate: &router::Candidate) -> Vec<String> {
    /// The columns from "QUEUE MS" to "TOTAL".
    const COST_COLUMNS: usize = 7;

    let mut row = vec![candidate.instance.clone(), candidate.dp_rank.to_string()];
    if !candidate.excluded.is_empty() {
        row.extend(std::iter::repeat_n(String::new(), COST_COLUMNS));
        row.push(format!("excluded: {}", candidate.excluded));
        return row;
    }

    let router::CostTerms { queue_s, load_s, compute_s, decode_s, eviction_s, affinity_s, total_s } =
        candidate.terms.unwrap_or_default();
    // The affinity lowers the total, so it is shown as a negative cost.
    let costs_s: [f64; COST_COLUMNS] =
        [queue_s, load_s, compute_s, decode_s, eviction_s, -affinity_s, total_s];
    row.extend(costs_s.map(format_ms));
    row.push(describe_plan(&candidate.plan.clone().unwrap_or_default()));
    row
}

#[cfg(test)]
mod tests {
    use hearth_proto::router::{
        Candidate, ClusterMatch, CostTerms, ExplainMissResponse, LoadPlan, LookupPrefixResponse, Miss,
        MissReason, NodeMatch, WorkerMatch,
    };

    use super::*;

    fn lookup_response() -> LookupPrefixResponse {
        LookupPrefixResponse {
            blocks: 4,
            block_size: 16,
            workers: vec![
                WorkerMatch {
                    instance: "a".into(),
                    dp_rank: 1,
                    gpu_blocks: 1,
                    host_blocks: 2,
                    disk_blocks: 3,
                    stored_blocks: 4,
                    ..WorkerMatch::default()
                },
                WorkerMatch { instance: "b".into(), disk_blocks: 4, ..WorkerMatch::default() },
                WorkerMatch { instance: "c".into(), ..WorkerMatch::default() },
            ],
            nodes: vec![NodeMatch {
                node_id: 7,
                name: "n".into(),
                host_blocks: 0,
                disk_blocks: 4,
                total_blocks: 4,
            }],
            cluster: Some(ClusterMatch { host_blocks: 1, disk_blocks: 4 }),
            ..LookupPrefixResponse::default()
        }
    }

    #[test]
    fn each_worker_and_node_has_a_row() {
        let rows: Vec<_> = worker_rows(&lookup_response()).map(|row| row.join(" ")).collect();
        assert_eq!(rows, ["a 1 1 2 3 48 64", "b 0 0 0 4 64 0", "c 0 0 0 0 0 0"]);
        let rows: Vec<_> = node_rows(&lookup_response()).map(|row| row.join(" ")).collect();
        assert_eq!(rows, ["7 n 0 4 64", "all together 1 4 64"]);
    }

    #[test]
    fn each_worker_shows_where_its_prefix_ends() {
        let answer =
            ExplainMissResponse { lookup: Some(lookup_response()), ..ExplainMissResponse::default() };
        assert_eq!(
            describe_ends(&answer, 1),
            [
                "a rank 1 holds the first 3 blocks, not the next",
                "b holds all blocks",
                "c does not hold the first block",
                "n holds all blocks",
            ]
        );
        let end = Miss {
            block: 3,
            holder: "a rank 1".into(),
            reason: MissReason::Corrupt.into(),
            ..Miss::default()
        };
        let text = describe_ends(&ExplainMissResponse { prefix_ends: vec![end], ..answer }, 1);
        assert_eq!(text.len(), 4);
        let end = "a rank 1 holds the first 3 blocks, not the next: it was corrupt";
        assert_eq!(text[3], end);
    }

    #[test]
    fn a_missing_block_sets_the_exit_status() {
        assert_eq!(exit_status(&lookup_response()), ExitStatus::Done);
        assert_eq!(exit_status(&LookupPrefixResponse { blocks: 5, ..lookup_response() }), ExitStatus::Missed);
        let of_nodes = ClusterMatch { host_blocks: 0, disk_blocks: 5 };
        let elsewhere = LookupPrefixResponse { blocks: 5, cluster: Some(of_nodes), ..lookup_response() };
        assert_eq!(exit_status(&elsewhere), ExitStatus::Done);
        assert_eq!(
            exit_status(&LookupPrefixResponse { blocks: 1, ..LookupPrefixResponse::default() }),
            ExitStatus::Missed
        );
    }

    #[test]
    fn candidates_show_their_cost_or_why_they_are_excluded() {
        let terms = CostTerms {
            queue_s: 0.001,
            load_s: 0.002,
            compute_s: 0.1,
            decode_s: 2.0,
            eviction_s: 0.2,
            affinity_s: 0.5,
            total_s: 1.803,
        };
        let plan = LoadPlan { new_tokens: 8, ..LoadPlan::default() };
        let taken =
            Candidate { instance: "a".into(), terms: Some(terms), plan: Some(plan), ..Candidate::default() };
        let row = candidate_row(&taken);
        assert_eq!(row[..9], ["a", "0", "1.00", "2.00", "100.00", "2000.00", "200.00", "-500.00", "1803.00"]);
        assert_eq!(row[9], "computes 8 tokens");
        let out = Candidate {
            instance: "b".into(),
            excluded: "it does not respond".into(),
            ..Candidate::default()
        };
        let row = candidate_row(&out);
        assert_eq!((row.len(), row[9].as_str()), (10, "excluded: it does not respond"));
    }
}
