//! `put`, `get` and `locate`.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;

use anyhow::Context;
use bytes::Bytes;
use hearth_client::{
    BlockBuf, Chain, Client, Freshness, GetOptions, GetResult, LookupResult, LookupSource, MissReason,
    NotStoredReason, PutBlock, PutOptions, PutResult,
};
use hearth_proto::limits::{BLOCK_BYTES_MAX, CHAIN_BLOCKS_MAX};
use hearth_proto::{AckLevel, NodeId, PrefixHash, Priority, Retention, Tier};
use serde_json::json;

use crate::args::{GetArgs, LayoutArgs, LocateArgs, OutputFormat, PutArgs};
use crate::commands::sink::Sink;
use crate::exit::{BadRequest, ExitStatus};
use crate::output;

/// Largest total size of the blocks in one put. Each put has its own deadline, which a slow disk must be able to meet.
const PUT_BATCH_BYTES: usize = 32 << 20;
/// Size of the first buffer for a block. It grows until the block fits.
const BUFFER_BYTES_FIRST: usize = 1 << 20;

/// Lets a command address the blocks that engines have stored. If `--model` is the name under which engines serve a model,
/// `layout` becomes that model's newest layout, and `hashes` become the block prefix hashes for the named segments. Otherwise
/// nothing changes.
pub(crate) async fn select_served_model(
    client: &Client,
    layout: &mut LayoutArgs,
    hashes: &mut Vec<PrefixHash>,
) -> anyhow::Result<()> {
    let Some(model) = layout.model() else { return Ok(()) };
    let served_layouts = client.engines().layouts(model).await?;
    let Some(newest_layout) = served_layouts.into_iter().next() else { return Ok(()) };
    if let Some(segments) = newest_layout.series.into_iter().next() {
        layout.select_segments(segments, hashes)?;
    }
    Ok(())
}

/// Runs `hearth put`: divides a file into blocks, stores them as one chain, and prints the result for each block. The
/// exit status is "missed" if a block was not stored.
pub(crate) async fn put(client: &Client, format: OutputFormat, args: PutArgs) -> anyhow::Result<ExitStatus> {
    let block_bytes = usize::try_from(args.block_bytes)?;
    let blocks = read_blocks(&args, block_bytes)?;
    let hashes = prefix_hashes(&args, &blocks)?;
    refuse_served_model(client, &args.layout).await?;
    let chain = Chain::from_keys(args.layout.keys(&hashes))?;

    let options = PutOptions { ack: args.ack, timeout: None };
    let blocks_per_batch = (PUT_BATCH_BYTES / block_bytes).max(1);
    let mut results = Vec::with_capacity(blocks.len());
    for batch in blocks.chunks(blocks_per_batch) {
        let batch_results = client.put(&chain, batch, options).await?;
        results.extend(batch_results);
    }

    if format == OutputFormat::Json {
        print_put_json(&hashes, &blocks, &results)?;
    } else {
        print_put_table(&hashes, &blocks, &results);
    }
    print_put_advice(client, args.ack, &results).await;

    let stored_count = results.iter().filter(|result| matches!(result, PutResult::Stored { .. })).count();
    Ok(if stored_count == blocks.len() { ExitStatus::Done } else { ExitStatus::Missed })
}

/// Reads the file of a put, and divides it into blocks with the requested retention.
fn read_blocks(args: &PutArgs, block_bytes: usize) -> anyhow::Result<Vec<PutBlock>> {
    let retention = Retention {
        priority: Priority::new(args.priority)?,
        duration_ms: args.ttl.map(|seconds| seconds.saturating_mul(1_000)),
    };
    let content = read_all(&args.file)?;

    let mut blocks = Vec::new();
    for (index, chunk) in content.chunks(block_bytes).enumerate() {
        let payload = content.slice_ref(chunk);
        blocks.push(PutBlock { retention, ..PutBlock::new(index, payload) });
    }
    Ok(blocks)
}

/// Fails if `--model` is the name under which engines serve a model, because these engines would load the file's blocks
/// as their KV cache.
async fn refuse_served_model(client: &Client, layout: &LayoutArgs) -> anyhow::Result<()> {
    let Some(model) = layout.model() else { return Ok(()) };
    let served_layouts = client.engines().layouts(model).await?;
    if !served_layouts.is_empty() {
        let problem = format!("engines serve {model:?}, and would load these blocks; use another --model");
        return Err(BadRequest(problem).into());
    }
    Ok(())
}

/// Prints what the user can do about blocks that were refused or not acknowledged.
async fn print_put_advice(client: &Client, ack: AckLevel, results: &[PutResult]) {
    let has_failed = results.contains(&PutResult::NotStored(NotStoredReason::Failed));
    let was_full = results.contains(&PutResult::NotStored(NotStoredReason::Full));
    if has_failed && ack == AckLevel::Durable && is_without_disks(client).await {
        eprintln!(
            "hearth: no node has a disk, so blocks cannot become durable; use --ack host to store them in memory"
        );
    } else if has_failed || was_full {
        eprintln!(
            "hearth: nodes have refused blocks; `hearth doctor` names failed drives and nodes that do not serve"
        );
    }

    if results.contains(&PutResult::NotStored(NotStoredReason::Unknown)) {
        eprintln!(
            "hearth: some blocks were not acknowledged in time and may still be stored; repeat the command with a larger --deadline-ms"
        );
    }
}

/// Whether the cluster is known to have no node that stores blocks on disk.
async fn is_without_disks(client: &Client) -> bool {
    match client.admin().nodes().await {
        Ok(listed) => listed.nodes.iter().all(|node| node.nvme_capacity_bytes == 0),
        Err(_) => false,
    }
}

/// Returns each block's prefix hash: the `--hash` values, or else content digests.
fn prefix_hashes(args: &PutArgs, blocks: &[PutBlock]) -> anyhow::Result<Vec<PrefixHash>> {
    let block_count = blocks.len();
    if block_count > CHAIN_BLOCKS_MAX {
        let problem = format!(
            "the file has {block_count} blocks and the limit is {CHAIN_BLOCKS_MAX}; use larger --block-bytes"
        );
        return Err(BadRequest(problem).into());
    }
    if args.hashes.is_empty() {
        return content_hashes(blocks);
    }

    let hash_count = args.hashes.len();
    if hash_count != block_count {
        let problem =
            format!("{hash_count} hashes were given for {block_count} blocks; pass one --hash per block");
        return Err(BadRequest(problem).into());
    }
    Ok(args.hashes.clone())
}

/// Returns, for each block, a digest of all content up to and including that block.
fn content_hashes(blocks: &[PutBlock]) -> anyhow::Result<Vec<PrefixHash>> {
    let mut hashes = Vec::new();
    let mut prefix_digest = [0u8; 32];
    for block in blocks {
        let mut hasher = blake3::Hasher::new_derive_key("hearth.v1 prefix hash of raw content");
        hasher.update(&prefix_digest);
        hasher.update(&block.payload);
        prefix_digest = *hasher.finalize().as_bytes();
        hashes.push(PrefixHash::new(&prefix_digest)?);
    }
    Ok(hashes)
}

fn print_put_json(hashes: &[PrefixHash], blocks: &[PutBlock], results: &[PutResult]) -> anyhow::Result<()> {
    let mut entries = Vec::new();
    for (block, result) in blocks.iter().zip(results) {
        let hash = hashes[block.index].to_string();
        let bytes = block.payload.len();
        let entry = match result {
            PutResult::Stored { node, existed } => {
                json!({ "hash": hash, "bytes": bytes, "node_id": node, "existed": existed })
            }
            PutResult::NotStored(reason) => {
                json!({ "hash": hash, "bytes": bytes, "not_stored": reason.as_str() })
            }
        };
        entries.push(entry);
    }
    output::print_json(&json!({ "blocks": entries }))
}

fn print_put_table(hashes: &[PrefixHash], blocks: &[PutBlock], results: &[PutResult]) {
    let mut rows = Vec::new();
    for (block, result) in blocks.iter().zip(results) {
        let outcome = match result {
            PutResult::Stored { node, existed: false } => format!("node {node}"),
            PutResult::Stored { node, existed: true } => format!("node {node} (existed)"),
            PutResult::NotStored(reason) => format!("not stored: {}", reason.as_str()),
        };
        let hash = hashes[block.index].to_string();
        rows.push(vec![block.index.to_string(), block.payload.len().to_string(), outcome, hash]);
    }
    output::print_table(&["BLOCK", "BYTES", "NODE", "HASH"], rows);
}

/// Runs `hearth get`: reads the blocks one by one, writes their bytes to `--out` if that is given, and prints where each
/// block was found. If a block is missing, an output file stays unchanged, and the exit status is "missed".
pub(crate) async fn get(client: &Client, format: OutputFormat, args: GetArgs) -> anyhow::Result<ExitStatus> {
    let chain = Chain::from_keys(args.layout.keys(&args.hashes))?;
    let lookup = client.lookup(&chain, None).await;
    if let Some(problem) = lookup.error() {
        return Err(problem.clone().into());
    }

    let mut sink = args.out.as_deref().map(Sink::open).transpose()?;
    let mut outcomes = Vec::with_capacity(chain.len());
    let mut miss_count = 0;
    for index in 0..chain.len() {
        match fetch(client, &lookup, index).await? {
            GetResult::Hit(hit) => {
                // Nothing is written after a missing block, because the bytes would be at the wrong offset.
                if miss_count == 0
                    && let Some(sink) = &mut sink
                {
                    sink.write(hit.buffer.as_slice())?;
                }
                outcomes.push(GetOutcome::Hit { bytes: hit.buffer.len(), node: hit.node, tier: hit.tier });
            }
            GetResult::Miss { reason, .. } => {
                miss_count += 1;
                outcomes.push(GetOutcome::Miss(reason));
            }
        }
    }

    // On standard output, the report would be mixed with the bytes of the blocks.
    if args.out.as_deref() != Some(Path::new("-")) {
        match format {
            OutputFormat::Json => print_get_json(&args.hashes, &outcomes)?,
            OutputFormat::Table => print_get_table(&args.hashes, &outcomes),
        }
    }

    if miss_count > 0 {
        if let Some(sink) = sink {
            let output_state = sink.abandon();
            eprintln!("hearth: {miss_count} of {} blocks are missing; {output_state}", chain.len());
        }
        return Ok(ExitStatus::Missed);
    }
    if let Some(sink) = sink {
        sink.finish()?;
    }
    Ok(ExitStatus::Done)
}

/// Reads the block at `index` in the `lookup` chain. The block size is unknown, so the read is retried with a larger buffer
/// until the block fits.
async fn fetch(client: &Client, lookup: &LookupResult, index: usize) -> anyhow::Result<GetResult> {
    let mut buffer_bytes = BUFFER_BYTES_FIRST;
    loop {
        let buffers = vec![(index, BlockBuf::with_capacity(buffer_bytes))];
        let mut completed = None;
        client.get(lookup, buffers, GetOptions::default(), |_, result| completed = Some(result)).await?;
        let result = completed.context("every block of a get completes")?;

        let is_too_small = matches!(result, GetResult::Miss { reason: MissReason::BufferTooSmall, .. });
        if !is_too_small || buffer_bytes >= BLOCK_BYTES_MAX {
            return Ok(result);
        }
        buffer_bytes = (buffer_bytes * 4).min(BLOCK_BYTES_MAX);
    }
}

/// What the report of `get` shows about a block.
enum GetOutcome {
    Hit { bytes: usize, node: NodeId, tier: Tier },
    Miss(MissReason),
}

fn print_get_json(hashes: &[PrefixHash], outcomes: &[GetOutcome]) -> anyhow::Result<()> {
    let mut entries = Vec::new();
    for (hash, outcome) in hashes.iter().zip(outcomes) {
        let hash = hash.to_string();
        let entry = match outcome {
            GetOutcome::Hit { bytes, node, tier } => {
                json!({ "hash": hash, "bytes": bytes, "node_id": node, "tier": tier })
            }
            GetOutcome::Miss(reason) => json!({ "hash": hash, "miss": reason.as_str() }),
        };
        entries.push(entry);
    }
    output::print_json(&json!({ "blocks": entries }))
}

fn print_get_table(hashes: &[PrefixHash], outcomes: &[GetOutcome]) {
    let mut rows = Vec::new();
    for (hash, outcome) in hashes.iter().zip(outcomes) {
        let row = match outcome {
            GetOutcome::Hit { bytes, node, tier } => {
                vec![bytes.to_string(), format!("node {node}"), tier.as_str().to_owned(), hash.to_string()]
            }
            GetOutcome::Miss(reason) => {
                vec!["0".into(), format!("miss: {}", reason.as_str()), "none".into(), hash.to_string()]
            }
        };
        rows.push(row);
    }
    output::print_table(&["BYTES", "NODE", "TIER", "HASH"], rows);
}

/// Runs `hearth locate`: prints the nodes and tiers on which the directory lists each block. The exit status is "missed"
/// if a block has no replica.
pub(crate) async fn locate(
    client: &Client,
    format: OutputFormat,
    args: LocateArgs,
) -> anyhow::Result<ExitStatus> {
    let chain = Chain::from_keys(args.layout.keys(&args.hashes))?;
    let freshness = if args.linearizable { Freshness::Linearizable } else { Freshness::Any };
    let lookup = client.diagnostics().lookup_fresh(&chain, &freshness, None).await?;
    let source = lookup.source().expect("a lookup without an error has a source");

    let nodes = client.admin().nodes().await?.nodes;
    let node_names = nodes.into_iter().map(|node| (NodeId(node.node_id), node.name)).collect();
    let report = LocateReport { hashes: &args.hashes, lookup: &lookup, source, node_names };
    match format {
        OutputFormat::Json => output::print_json(&report.to_json())?,
        OutputFormat::Table => report.print_table(),
    }

    let are_all_stored = lookup.replicas().iter().all(|replicas| !replicas.is_empty());
    Ok(if are_all_stored { ExitStatus::Done } else { ExitStatus::Missed })
}

/// What `locate` prints.
struct LocateReport<'a> {
    hashes: &'a [PrefixHash],
    lookup: &'a LookupResult,
    source: &'a LookupSource,
    node_names: BTreeMap<NodeId, String>,
}

impl LocateReport<'_> {
    fn to_json(&self) -> serde_json::Value {
        let mut blocks = Vec::new();
        for (hash, replicas) in self.hashes.iter().zip(self.lookup.replicas()) {
            let mut entries = Vec::new();
            for replica in replicas {
                entries.push(json!({
                    "node_id": replica.node,
                    "node_name": self.node_name(replica.node),
                    "tier": replica.tier,
                    "incarnation": replica.incarnation,
                }));
            }
            blocks.push(json!({ "hash": hash.to_string(), "replicas": entries }));
        }

        let source = self.source;
        let applied: Vec<_> = source
            .applied
            .iter()
            .map(|(group, index)| json!({ "group_id": group, "index": index }))
            .collect();
        json!({
            "answered_by": source.node,
            "applied": applied,
            "staleness_ms": source.staleness.map(|staleness| staleness.as_millis() as u64),
            "held_prefix": self.lookup.held_prefix(),
            "blocks": blocks,
        })
    }

    fn print_table(&self) {
        let mut rows = Vec::new();
        for (hash, replicas) in self.hashes.iter().zip(self.lookup.replicas()) {
            let mut locations = Vec::new();
            for replica in replicas {
                locations.push(format!(
                    "{} {} ({})",
                    replica.node,
                    self.node_name(replica.node),
                    replica.tier
                ));
            }
            let locations = if locations.is_empty() { "none".to_owned() } else { locations.join(", ") };
            rows.push(vec![hash.to_string(), locations]);
        }
        output::print_table(&["HASH", "REPLICAS"], rows);

        output::print_line(format_args!(
            "the first {} of {} blocks are stored; node {} responded {}",
            self.lookup.held_prefix(),
            self.lookup.chain().len(),
            self.source.node,
            describe_freshness(self.source)
        ));
    }

    /// Returns the name of a node, or an empty text if the cluster does not list it.
    fn node_name(&self, node: NodeId) -> &str {
        self.node_names.get(&node).map_or("", String::as_str)
    }
}

/// Describes how current the answer to a lookup is: the Raft log index of the answering node's directory, and its
/// staleness. The text continues the sentence "node N responded".
fn describe_freshness(source: &LookupSource) -> String {
    let log_position = match source.applied.as_slice() {
        [] => return "from its own blocks, because it reaches no directory node".to_owned(),
        [(_, index)] => index.to_string(),
        groups => {
            let indices: Vec<_> = groups.iter().map(|(group, index)| format!("{group}:{index}")).collect();
            indices.join(", ")
        }
    };
    match source.staleness {
        Some(staleness) => format!("at directory index {log_position}, {} ms stale", staleness.as_millis()),
        None => format!("at directory index {log_position}, without contact with a leader since its start"),
    }
}

/// Reads a whole file. `-` is standard input.
fn read_all(path: &Path) -> anyhow::Result<Bytes> {
    if path == Path::new("-") {
        let mut content = Vec::new();
        std::io::stdin().read_to_end(&mut content).context("cannot read standard input")?;
        return Ok(content.into());
    }
    let content = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(content.into())
}
