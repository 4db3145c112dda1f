//! `put`, `get` and `locate`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use hearth_client::{
    BlockBuf, Chain, Client, Freshness, GetOptions, GetResult, LookupResult, MissReason, NotStoredReason,
    PutBlock, PutOptions, PutResult,
};
use hearth_proto::limits::{BLOCK_BYTES_MAX, CHAIN_BLOCKS_MAX};
use hearth_proto::{AckLevel, NodeId, PrefixHash, Priority, Retention, Tier};
use serde_json::json;

use crate::args::{GetArgs, LayoutArgs, LocateArgs, OutputFormat, PutArgs};
use crate::commands::sink::Sink;
use crate::exit::{BadRequest, ExitStatus};
use crate::output;

/// Makes the `hashes` of a command name the segments of an engine, if its `--model` is a served name.
pub(crate) async fn select_served_model(
    client: &Client,
    layout: &mut LayoutArgs,
    hashes: &mut Vec<PrefixHash>,
) -> anyhow::Result<()> {
    let Some(model) = layout.model() else { return Ok(()) };
    let newest = client.layouts(model).await?.into_iter().next();
    if let Some(segments) = newest.and_then(|layout| layout.series.into_iter().next()) {
        layout.select_segments(segments, hashes)?;
    }
    Ok(())
}

/// Largest total size of the blocks in one put. Each put has its own deadline, which a slow disk must be able to meet.
const PUT_BATCH_BYTES: usize = 32 << 20;
/// Size of the first buffer for a block. It grows until the block fits.
const BUFFER_BYTES_FIRST: usize = 1 << 20;

/// Stores a file as a chain of blocks.
pub(crate) async fn put(client: &Client, format: OutputFormat, args: PutArgs) -> anyhow::Result<ExitStatus> {
    let block_bytes = usize::try_from(args.block_bytes)?;
    if !(1..=BLOCK_BYTES_MAX).contains(&block_bytes) {
        let problem = format!(
            "--block-bytes {block_bytes} is outside 1 to {BLOCK_BYTES_MAX}; choose a size in between"
        );
        return Err(BadRequest(problem).into());
    }
    let retention = Retention {
        priority: Priority::new(args.priority)?,
        duration_ms: args.ttl.map(|seconds| seconds.saturating_mul(1_000)),
    };
    let content = read_all(&args.file)?;
    let blocks: Vec<PutBlock> = content
        .chunks(block_bytes)
        .enumerate()
        .map(|(index, part)| PutBlock { retention, ..PutBlock::new(index, content.slice_ref(part)) })
        .collect();
    let hashes = prefix_hashes(&args, &blocks)?;
    if let Some(model) = args.layout.model()
        && !client.layouts(model).await?.is_empty()
    {
        return Err(BadRequest(format!(
            "engines serve {model:?}, and would load these blocks; use another --model"
        ))
        .into());
    }
    let chain = Chain::from_keys(args.layout.keys(&hashes))?;
    let options = PutOptions { ack: args.ack, timeout: None };
    let mut results = Vec::with_capacity(blocks.len());
    for batch in blocks.chunks((PUT_BATCH_BYTES / block_bytes).max(1)) {
        results.extend(client.put(&chain, batch, options).await?);
    }
    let stored = results.iter().filter(|r| matches!(r, PutResult::Stored { .. })).count();
    print_put(format, &hashes, &blocks, &results)?;
    let has_failed = results.contains(&PutResult::NotStored(NotStoredReason::Failed));
    if has_failed && args.ack == AckLevel::Durable && !has_disks(client).await {
        eprintln!(
            "hearth: no node has a disk, so blocks cannot become durable; use --ack host to store them in memory"
        );
    } else if has_failed || results.contains(&PutResult::NotStored(NotStoredReason::Full)) {
        eprintln!(
            "hearth: nodes have refused blocks; `hearth doctor` names failed drives and nodes that do not serve"
        );
    }
    if results.contains(&PutResult::NotStored(NotStoredReason::Unknown)) {
        eprintln!(
            "hearth: some blocks were not acknowledged in time and may still be stored; repeat the command with a larger --deadline-ms"
        );
    }
    Ok(if stored == blocks.len() { ExitStatus::Done } else { ExitStatus::Missed })
}

/// Whether any node stores blocks on disk. True if that is unknown.
async fn has_disks(client: &Client) -> bool {
    let nodes = client.nodes().await;
    nodes.map_or(true, |answer| answer.nodes.iter().any(|node| node.nvme_capacity_bytes > 0))
}

/// Returns the given hashes, or digests that each cover all content up to the end of their block.
fn prefix_hashes(args: &PutArgs, blocks: &[PutBlock]) -> anyhow::Result<Vec<PrefixHash>> {
    if blocks.len() > CHAIN_BLOCKS_MAX {
        let problem = format!(
            "the file has {} blocks and the limit is {CHAIN_BLOCKS_MAX}; use larger --block-bytes",
            blocks.len()
        );
        return Err(BadRequest(problem).into());
    }
    if !args.hashes.is_empty() {
        if args.hashes.len() != blocks.len() {
            let (given, made) = (args.hashes.len(), blocks.len());
            let problem = format!("{given} hashes were given for {made} blocks; pass one --hash per block");
            return Err(BadRequest(problem).into());
        }
        return Ok(args.hashes.clone());
    }
    let mut parent = [0u8; 32];
    blocks
        .iter()
        .map(|block| {
            let mut hasher = blake3::Hasher::new_derive_key("hearth.v1 prefix hash of raw content");
            hasher.update(&parent);
            hasher.update(&block.payload);
            parent = *hasher.finalize().as_bytes();
            Ok(PrefixHash::new(&parent)?)
        })
        .collect()
}

fn print_put(
    format: OutputFormat,
    hashes: &[PrefixHash],
    blocks: &[PutBlock],
    results: &[PutResult],
) -> anyhow::Result<()> {
    let rows = hashes.iter().zip(blocks).zip(results);
    if format == OutputFormat::Json {
        let blocks: Vec<_> = rows
            .map(|((hash, block), result)| {
                let (hash, bytes) = (hash.to_string(), block.payload.len());
                match result {
                    PutResult::Stored { node, existed, .. } => {
                        json!({"hash": hash, "bytes": bytes, "node_id": node, "existed": existed})
                    }
                    PutResult::NotStored(reason) => {
                        json!({"hash": hash, "bytes": bytes, "not_stored": reason.as_str()})
                    }
                }
            })
            .collect();
        return output::print_json(&json!({ "blocks": blocks }));
    }
    output::print_table(
        &["BLOCK", "BYTES", "NODE", "HASH"],
        rows.map(|((hash, block), result)| {
            let stored = match result {
                PutResult::Stored { node, existed: false, .. } => format!("node {node}"),
                PutResult::Stored { node, existed: true, .. } => format!("node {node} (existed)"),
                PutResult::NotStored(reason) => format!("not stored: {}", reason.as_str()),
            };
            vec![block.index.to_string(), block.payload.len().to_string(), stored, hash.to_string()]
        }),
    );
    Ok(())
}

/// Reads blocks and writes their concatenated bytes.
pub(crate) async fn get(client: &Client, format: OutputFormat, args: GetArgs) -> anyhow::Result<ExitStatus> {
    let chain = Chain::from_keys(args.layout.keys(&args.hashes))?;
    let lookup = client.lookup(&chain, None).await;
    if let Some(problem) = lookup.error() {
        return Err(problem.clone().into());
    }
    let mut sink = args.out.as_deref().map(Sink::open).transpose()?;
    let mut fetched = Vec::with_capacity(chain.len());
    let mut missed = 0;
    for index in 0..chain.len() {
        match fetch(client, &lookup, index).await? {
            GetResult::Hit(hit) => {
                // Nothing is written after a missing block, because the bytes would be at the wrong offset.
                if let Some(sink) = sink.as_mut().filter(|_| missed == 0) {
                    sink.write(hit.buffer.as_slice())?;
                }
                fetched.push(Ok((hit.buffer.len(), hit.node, hit.tier)));
            }
            GetResult::Miss { reason, .. } => {
                missed += 1;
                fetched.push(Err(reason));
            }
        }
    }
    print_get(format, &args, &fetched)?;
    match sink {
        Some(sink) if missed == 0 => sink.finish()?,
        Some(sink) => {
            let (count, kept) = (chain.len(), sink.abandon());
            eprintln!("hearth: {missed} of {count} blocks are missing; {kept}");
        }
        None => {}
    }
    Ok(if missed == 0 { ExitStatus::Done } else { ExitStatus::Missed })
}

/// Reads one block, with a buffer that grows until the block fits.
async fn fetch(client: &Client, lookup: &LookupResult, index: usize) -> anyhow::Result<GetResult> {
    let mut capacity = BUFFER_BYTES_FIRST;
    loop {
        let mut result = None;
        client
            .get(lookup, vec![(index, BlockBuf::with_capacity(capacity))], GetOptions::default(), |_, r| {
                result = Some(r);
            })
            .await?;
        match result.context("every block of a get completes")? {
            GetResult::Miss { reason: MissReason::BufferTooSmall, .. } if capacity < BLOCK_BYTES_MAX => {
                capacity = (capacity * 4).min(BLOCK_BYTES_MAX);
            }
            result => return Ok(result),
        }
    }
}

/// Length, node and tier of a block, or the reason why it is missing.
type Fetched = Result<(usize, NodeId, Tier), MissReason>;

fn print_get(format: OutputFormat, args: &GetArgs, fetched: &[Fetched]) -> anyhow::Result<()> {
    if args.out.as_deref() == Some(Path::new("-")) {
        return Ok(());
    }
    let rows = args.hashes.iter().zip(fetched);
    if format == OutputFormat::Json {
        let blocks: Vec<_> = rows
            .map(|(hash, fetched)| {
                let hash = hash.to_string();
                match fetched {
                    Ok((len, node, tier)) => {
                        json!({"hash": hash, "bytes": len, "node_id": node, "tier": tier})
                    }
                    Err(reason) => json!({"hash": hash, "miss": reason.as_str()}),
                }
            })
            .collect();
        return output::print_json(&json!({ "blocks": blocks }));
    }
    output::print_table(
        &["BYTES", "NODE", "TIER", "HASH"],
        rows.map(|(hash, fetched)| {
            let (len, from, tier) = match fetched {
                Ok((len, node, tier)) => (*len, format!("node {node}"), tier.as_str()),
                Err(reason) => (0, format!("miss: {}", reason.as_str()), "none"),
            };
            vec![len.to_string(), from, tier.to_owned(), hash.to_string()]
        }),
    );
    Ok(())
}

/// Shows the replicas of each block.
pub(crate) async fn locate(
    client: &Client,
    format: OutputFormat,
    args: LocateArgs,
) -> anyhow::Result<ExitStatus> {
    let chain = Chain::from_keys(args.layout.keys(&args.hashes))?;
    let freshness = if args.linearizable { Freshness::Linearizable } else { Freshness::Any };
    let lookup = client.lookup_fresh(&chain, &freshness, Some(Duration::from_secs(5))).await?;
    let source = lookup.source().expect("a lookup without an error has a source");
    let names: BTreeMap<u64, String> =
        client.nodes().await?.nodes.into_iter().map(|node| (node.node_id, node.name)).collect();
    let name = |id: u64| names.get(&id).cloned().unwrap_or_default();
    let rows = args.hashes.iter().zip(lookup.replicas());
    if format == OutputFormat::Json {
        let blocks: Vec<_> = rows
            .map(|(hash, replicas)| {
                let replicas: Vec<_> = replicas
                    .iter()
                    .map(|r| {
                        json!({"node_id": r.node, "node_name": name(r.node.0), "tier": r.tier,
                               "incarnation": r.incarnation})
                    })
                    .collect();
                json!({"hash": hash.to_string(), "replicas": replicas})
            })
            .collect();
        let applied: Vec<_> =
            source.applied.iter().map(|(group, index)| json!({"group_id": group, "index": index})).collect();
        output::print_json(&json!({
            "answered_by": source.node, "applied": applied,
            "staleness_ms": source.staleness.map(|staleness| staleness.as_millis() as u64),
            "held_prefix": lookup.held_prefix(), "blocks": blocks,
        }))?;
    } else {
        output::print_table(
            &["HASH", "REPLICAS"],
            rows.map(|(hash, replicas)| {
                let places: Vec<String> =
                    replicas.iter().map(|r| format!("{} {} ({})", r.node, name(r.node.0), r.tier)).collect();
                let places = if places.is_empty() { "none".to_owned() } else { places.join(", ") };
                vec![hash.to_string(), places]
            }),
        );
        let applied: Vec<_> = match source.applied.as_slice() {
            [(_, index)] => vec![index.to_string()],
            several => several.iter().map(|(group, index)| format!("{group}:{index}")).collect(),
        };
        let origin = match source.staleness {
            _ if applied.is_empty() => "from its own blocks, because it reaches no directory node".to_owned(),
            Some(staleness) => {
                format!("at directory index {}, {} ms stale", applied.join(", "), staleness.as_millis())
            }
            None => format!(
                "at directory index {}, without contact with a leader since its start",
                applied.join(", ")
            ),
        };
        let (held, all) = (lookup.held_prefix(), lookup.chain().len());
        output::print_line(format_args!(
            "the first {held} of {all} blocks are stored; node {} answered {origin}",
            source.node
        ));
    }
    let all_held = lookup.replicas().iter().all(|replicas| !replicas.is_empty());
    Ok(if all_held { ExitStatus::Done } else { ExitStatus::Missed })
}

fn read_all(path: &Path) -> anyhow::Result<Bytes> {
    let mut content = Vec::new();
    if path == Path::new("-") {
        std::io::stdin().read_to_end(&mut content).context("cannot read standard input")?;
    } else {
        File::open(path)
            .and_then(|mut file| file.read_to_end(&mut content))
            .with_context(|| format!("cannot read {}", path.display()))?;
    }
    Ok(content.into())
}
