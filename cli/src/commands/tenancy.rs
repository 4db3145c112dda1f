//! `namespace`, `pin`, `unpin`, `pins`, `retain`, `demote`, `prefetch` and `policy`.

use std::time::Duration;

use anyhow::Context;
use hearth_client::{Chain, ChangeResult, Client, Freshness, PrefetchResult, PrefetchTarget};
use hearth_proto::{BlockKey, NodeId, Priority, Retention, Tier, hex, v1};
use hearth_server::{NamespaceTotals, findings};
use hearth_text::size;
use serde_json::json;

use super::cluster::purge;
use super::cluster::usage::{ClusterUsage, usage_table};
use super::now_ms;
use crate::args::{
    DemoteArgs, NamespaceCommand, NamespacePutArgs, OutputFormat, PinArgs, PinId, PolicyCommand,
    PolicySetArgs, PrefetchArgs, PrefetchTier, PurgeWaitArgs, RetainArgs,
};
use crate::exit::{BadRequest, ExitStatus};
use crate::output;

/// Creates, lists and deletes namespaces.
pub(crate) async fn namespace(
    client: &Client,
    format: OutputFormat,
    command: NamespaceCommand,
) -> anyhow::Result<ExitStatus> {
    match command {
        NamespaceCommand::Put(args) => put_namespace(client, format, args).await,
        NamespaceCommand::List => list_namespaces(client, format).await,
        NamespaceCommand::Delete { name, wait } => delete_namespace(client, format, &name, &wait).await,
    }
}

/// Creates a namespace, or changes the given settings of an existing one and keeps its other settings.
async fn put_namespace(
    client: &Client,
    format: OutputFormat,
    args: NamespacePutArgs,
) -> anyhow::Result<ExitStatus> {
    let namespaces = client.admin().namespaces().await?;
    let existing =
        namespaces.into_iter().filter_map(|namespace| namespace.spec).find(|spec| spec.name == args.name);
    // A misspelt name creates a namespace, and leaves the intended one unchanged.
    let change = if existing.is_some() { "the namespace was updated" } else { "the namespace was created" };
    let mut spec = match existing {
        Some(spec) => spec,
        None => v1::NamespaceSpec {
            name: args.name.clone(),
            default_priority: u32::from(Priority::DEFAULT.value()),
            ..Default::default()
        },
    };
    apply_namespace_flags(&mut spec, &args);

    let changed = client.admin().put_namespace(spec).await?;
    print_change(format, changed, change, "the namespace already has these settings")
}

/// Overwrites those settings in `spec` for which the user has given a flag.
fn apply_namespace_flags(spec: &mut v1::NamespaceSpec, args: &NamespacePutArgs) {
    if let Some(quota_bytes) = args.quota {
        spec.quota_bytes = quota_bytes;
        // A quota below the present pin quota lowers that too. A quota of 0 is unlimited.
        if quota_bytes > 0 {
            spec.pin_quota_bytes = spec.pin_quota_bytes.min(quota_bytes);
        }
    }
    if let Some(pin_quota_bytes) = args.pin_quota {
        spec.pin_quota_bytes = pin_quota_bytes;
    }
    if let Some(priority) = args.priority {
        spec.default_priority = u32::from(priority);
    }
    if let Some(ttl_seconds) = args.ttl {
        spec.default_duration_ms = ttl_seconds.saturating_mul(1_000);
    }
    if let Some(max_age_seconds) = args.max_age {
        spec.max_age_ms = max_age_seconds.saturating_mul(1_000);
    }
    if let Some(replicas) = args.replicas {
        spec.replicas = replicas;
    }
}

/// Deletes a namespace, and follows the purge of its blocks.
async fn delete_namespace(
    client: &Client,
    format: OutputFormat,
    name: &str,
    wait: &PurgeWaitArgs,
) -> anyhow::Result<ExitStatus> {
    let has_existed = client.admin().delete_namespace(name).await?;
    if !has_existed {
        let problem = format!("there is no namespace {name:?}; `hearth namespace list` shows all");
        return Err(BadRequest(problem).into());
    }
    if format == OutputFormat::Table {
        output::print_line("the namespace was deleted");
    }

    purge::follow(client, format, v1::Purge::is_for_deleted_namespaces, wait).await
}

/// Lists the settings of the namespaces, and their usage on all nodes.
async fn list_namespaces(client: &Client, format: OutputFormat) -> anyhow::Result<ExitStatus> {
    let namespaces = client.admin().namespaces().await?;
    let ClusterUsage { totals, missing_nodes } = ClusterUsage::read(client, &namespaces).await?;
    if format == OutputFormat::Json {
        let entries: Vec<_> =
            namespaces.iter().filter_map(|namespace| namespace_json(namespace, &totals)).collect();
        output::print_json(&json!({ "namespaces": entries, "missing_nodes": missing_nodes }))?;
    } else {
        let header = ["ID", "NAME", "QUOTA", "PINNED", "PIN QUOTA", "PRIORITY", "REPLICAS", "MAX AGE"];
        output::print_table(&header, namespaces.iter().filter_map(namespace_cells));
        if totals.iter().any(NamespaceTotals::is_used) {
            let (header, rows) = usage_table(client, totals.iter().filter(|total| total.is_used()));
            output::print_table(header, rows);
        }
        if let Some(names) = findings::list(missing_nodes) {
            output::print_notice(format_args!(
                "hearth: warning: the usage on these nodes is unknown: {names}; see `hearth status`"
            ));
        }
    }
    Ok(ExitStatus::Done)
}

fn namespace_json(namespace: &v1::NamespaceUse, totals: &[NamespaceTotals]) -> Option<serde_json::Value> {
    let spec = namespace.spec.as_ref()?;
    Some(json!({
        "namespace_id": spec.namespace_id,
        "name": spec.name,
        "quota_bytes": spec.quota_bytes,
        "pin_quota_bytes": spec.pin_quota_bytes,
        "pinned_bytes": namespace.pinned_bytes,
        "default_priority": spec.default_priority,
        "default_duration_ms": spec.default_duration_ms,
        "replicas": spec.replicas,
        "max_age_ms": spec.max_age_ms,
        "usage": totals.iter().find(|total| total.name == spec.name).map(|total| total.usage),
    }))
}

fn namespace_cells(namespace: &v1::NamespaceUse) -> Option<Vec<String>> {
    let spec = namespace.spec.as_ref()?;
    let quota = if spec.quota_bytes == 0 { "none".into() } else { size::format(spec.quota_bytes) };
    let replicas = if spec.replicas == 0 { "policy".into() } else { spec.replicas.to_string() };
    let max_age = if spec.max_age_ms == 0 { "none".into() } else { format!("{} s", spec.max_age_ms / 1_000) };
    Some(vec![
        spec.namespace_id.to_string(),
        spec.name.clone(),
        quota,
        size::format(namespace.pinned_bytes),
        size::format(spec.pin_quota_bytes),
        spec.default_priority.to_string(),
        replicas,
        max_age,
    ])
}

/// Runs `hearth pin`, which protects blocks from eviction for `--ttl` seconds. Without `--id`, the id of the pin is
/// derived from the blocks, so that repeating the command renews the pin.
pub(crate) async fn pin(client: &Client, format: OutputFormat, args: PinArgs) -> anyhow::Result<ExitStatus> {
    let keys = args.layout.keys(&args.hashes);
    let PinId(id) = args.id.unwrap_or_else(|| digest_pin_id(&keys));
    let chain = Chain::from_keys(keys)?;
    let pinned = client.pin(id, &chain, Duration::from_secs(args.ttl), None).await?;

    if format == OutputFormat::Json {
        output::print_json(&json!({
            "pin_id": hex::encode(&id),
            "expires_at_ms": pinned.expires_at_ms,
            "pinned_bytes": pinned.pinned_bytes,
            "pin_quota_bytes": pinned.pin_quota_bytes,
            "absent_blocks": pinned.absent_blocks,
        }))?;
    } else {
        output::print_line(format_args!(
            "pin {} ends in {} s; {} of {} are pinned",
            hex::encode(&id),
            args.ttl,
            size::format(pinned.pinned_bytes),
            size::format(pinned.pin_quota_bytes)
        ));
        if pinned.absent_blocks > 0 {
            output::print_line(format_args!(
                "{} of the blocks are not stored yet; they will be pinned when they are",
                pinned.absent_blocks
            ));
        }
    }
    Ok(ExitStatus::Done)
}

/// Removes a pin.
pub(crate) async fn unpin(
    client: &Client,
    format: OutputFormat,
    PinId(id): PinId,
) -> anyhow::Result<ExitStatus> {
    let changed = client.unpin(id, None).await?;
    print_change(format, changed, "the pin was removed", "there is no such pin, or it has ended")
}

/// Lists the pins.
pub(crate) async fn pins(client: &Client, format: OutputFormat) -> anyhow::Result<ExitStatus> {
    let listed = client.admin().pins(None).await?;
    match format {
        OutputFormat::Json => output::print_json(&pins_json(&listed))?,
        OutputFormat::Table => print_pins(&listed),
    }
    Ok(ExitStatus::Done)
}

fn pins_json(listed: &v1::ListPinsResponse) -> serde_json::Value {
    let mut pins = Vec::new();
    for pin in &listed.pins {
        pins.push(json!({
            "pin_id": hex::encode(&pin.pin_id),
            "blocks": pin.blocks,
            "size_bytes": pin.size_bytes,
            "expires_at_ms": pin.expires_at_ms,
        }));
    }
    json!({
        "pins": pins,
        "pinned_bytes": listed.pinned_bytes,
        "pin_quota_bytes": listed.pin_quota_bytes,
        "time_ms": listed.time_ms,
    })
}

fn print_pins(listed: &v1::ListPinsResponse) {
    // The replicated time does not advance while the cluster is idle, so the clock of this host counts if it is later.
    let time_ms = now_ms().max(listed.time_ms);
    let mut rows = Vec::new();
    for pin in &listed.pins {
        let remaining_seconds = pin.expires_at_ms.saturating_sub(time_ms).div_ceil(1_000);
        rows.push(vec![
            hex::encode(&pin.pin_id),
            pin.blocks.to_string(),
            size::format(pin.size_bytes),
            format!("{remaining_seconds} s"),
        ]);
    }
    output::print_table(&["PIN", "BLOCKS", "SIZE", "EXPIRES IN"], rows);

    let pinned = size::format(listed.pinned_bytes);
    let pin_quota = size::format(listed.pin_quota_bytes);
    output::print_line(format_args!("{pinned} of {pin_quota} are pinned"));
}

/// Runs `hearth demote`, which marks blocks as no longer needed, so that they are evicted early. The exit status is
/// "failed" if the result for a block is unknown, and otherwise "missed" if a block is not stored.
pub(crate) async fn demote(
    client: &Client,
    format: OutputFormat,
    args: DemoteArgs,
) -> anyhow::Result<ExitStatus> {
    let chain = Chain::from_keys(args.layout.keys(&args.hashes))?;
    // `--first-block` counts the hashes on the command line, and the chain has a block for each of their parts.
    let first_block = args.first_block.saturating_mul(args.layout.stored_parts());
    let results = client.demote(&chain, first_block, None).await;

    let demoted = count_of(&results, ChangeResult::Changed);
    let missing = count_of(&results, ChangeResult::NotStored);
    let unknown = count_of(&results, ChangeResult::Unknown);
    if format == OutputFormat::Json {
        output::print_json(&json!({ "demoted": demoted, "not_stored": missing, "unknown": unknown }))?;
    } else {
        output::print_line(format_args!(
            "{demoted} blocks are demoted, {missing} are not stored, {unknown} are unknown"
        ));
    }

    if unknown > 0 {
        return Ok(ExitStatus::Failed);
    }
    Ok(if missing > 0 { ExitStatus::Missed } else { ExitStatus::Done })
}

/// Runs `hearth prefetch`, which brings stored blocks to the requested tier or node, and prints how many are ready there.
/// The exit status is "failed" if a block did not fit or its result is unknown, and otherwise "missed" if a block is not
/// stored.
pub(crate) async fn prefetch(
    client: &Client,
    format: OutputFormat,
    args: PrefetchArgs,
) -> anyhow::Result<ExitStatus> {
    let chain = Chain::from_keys(args.layout.keys(&args.hashes))?;
    let tier = match args.tier {
        PrefetchTier::Host => Tier::Host,
        PrefetchTier::Nvme => Tier::Nvme,
    };
    let target = PrefetchTarget { node: args.node.map(NodeId), tier };
    let results = client.prefetch(&chain, target, None).await?;

    let ready = count_of(&results, PrefetchResult::Ready);
    let missing = count_of(&results, PrefetchResult::NotStored);
    let full = count_of(&results, PrefetchResult::Full);
    let unknown = count_of(&results, PrefetchResult::Unknown);
    if format == OutputFormat::Json {
        output::print_json(
            &json!({"ready": ready, "not_stored": missing, "full": full, "unknown": unknown}),
        )?;
    } else {
        output::print_line(format_args!("{ready} of {} blocks are ready on the tier {tier}", results.len()));
        if full > 0 {
            output::print_line(format_args!(
                "{full} blocks were not moved, because a prefetch may fill at most half of a tier"
            ));
        }
        if missing + unknown > 0 {
            output::print_line(format_args!("{missing} are not stored, {unknown} are unknown"));
        }
    }

    if unknown > 0 || full > 0 {
        return Ok(ExitStatus::Failed);
    }
    Ok(if missing > 0 { ExitStatus::Missed } else { ExitStatus::Done })
}

/// Returns how many of the results are equal to `wanted`.
fn count_of<T: PartialEq>(results: &[T], wanted: T) -> usize {
    results.iter().filter(|result| **result == wanted).count()
}

/// Changes the eviction priority of blocks on all nodes. Blocks that are not stored make the command exit with "missed".
pub(crate) async fn retain(
    client: &Client,
    format: OutputFormat,
    args: RetainArgs,
) -> anyhow::Result<ExitStatus> {
    let chain = Chain::from_keys(args.layout.keys(&args.hashes))?;
    let retention = Retention {
        priority: Priority::new(args.priority)?,
        duration_ms: args.ttl.map(|seconds| seconds.saturating_mul(1_000)),
    };
    client.set_retention(&chain, retention, None).await?;

    // The priority is also set for blocks that are not stored, so only a lookup reveals a wrong hash.
    let lookup = client.diagnostics().lookup_fresh(&chain, &Freshness::Any, None).await;
    let lookup = lookup.context("the priority was set, but it is unknown whether the blocks are stored")?;
    let missing = lookup.replicas().iter().filter(|replicas| replicas.is_empty()).count();

    if format == OutputFormat::Json {
        output::print_json(&json!({ "changed": true, "not_stored": missing }))?;
    } else if missing == 0 {
        output::print_line("the priority was changed");
    } else {
        output::print_line(format_args!(
            "{missing} of {} blocks are not stored; check the hashes and --layout. The priority applies to them once \
             they are stored",
            chain.len()
        ));
    }
    Ok(if missing == 0 { ExitStatus::Done } else { ExitStatus::Missed })
}

/// Shows or changes the cluster policy.
pub(crate) async fn policy(
    client: &Client,
    format: OutputFormat,
    command: PolicyCommand,
) -> anyhow::Result<ExitStatus> {
    let current = client.admin().policy().await?;
    match command {
        PolicyCommand::Set(args) => {
            let mut policy = current.policy.unwrap_or_default();
            apply_policy_flags(&mut policy, &args);
            let changed = client.admin().put_policy(policy).await?;
            print_change(format, changed, "the policy was changed", "the policy already has these settings")
        }
        PolicyCommand::Show => {
            print_policy(format, &current)?;
            Ok(ExitStatus::Done)
        }
    }
}

/// Overwrites those settings in `policy` for which the user has given a flag.
fn apply_policy_flags(policy: &mut v1::ClusterPolicy, args: &PolicySetArgs) {
    if let Some(replicas) = args.replicas {
        policy.replicas = replicas;
    }
    if let Some(bytes_per_second) = args.transfer_rate {
        policy.transfer_bytes_per_second = bytes_per_second;
    }
    if let Some(ramp_seconds) = args.ramp {
        policy.ramp_ms = ramp_seconds.saturating_mul(1_000);
    }
}

fn print_policy(format: OutputFormat, current: &v1::ReadPolicyResponse) -> anyhow::Result<()> {
    let policy = current.policy.unwrap_or_default();
    if format == OutputFormat::Json {
        return output::print_json(&json!({
            "replicas": policy.replicas,
            "transfer_bytes_per_second": policy.transfer_bytes_per_second,
            "ramp_ms": policy.ramp_ms,
            "finalized_version": current.finalized_version,
        }));
    }

    let transfer_rate = match policy.transfer_bytes_per_second {
        0 => "default".into(),
        bytes_per_second => size::format_rate(bytes_per_second),
    };
    let ramp = match policy.ramp_ms {
        0 => "default".into(),
        ramp_ms => format!("{} s", ramp_ms / 1_000),
    };
    let row =
        vec![policy.replicas.max(1).to_string(), transfer_rate, ramp, current.finalized_version.to_string()];
    output::print_table(&["REPLICAS", "TRANSFER RATE PER NODE", "RAMP", "COMMAND VERSION"], [row]);
    Ok(())
}

/// Prints whether a command has changed anything. Both outcomes are a success.
fn print_change(
    format: OutputFormat,
    changed: bool,
    changed_text: &str,
    unchanged_text: &str,
) -> anyhow::Result<ExitStatus> {
    if format == OutputFormat::Json {
        output::print_json(&json!({ "changed": changed }))?;
    } else if changed {
        output::print_line(changed_text);
    } else {
        output::print_line(unchanged_text);
    }
    Ok(ExitStatus::Done)
}

/// Derives the id of a pin from its blocks, so that pinning the same blocks again renews the pin.
fn digest_pin_id(keys: &[BlockKey]) -> PinId {
    let mut hasher = blake3::Hasher::new_derive_key("hearth cli pin of blocks");
    for BlockKey(bytes) in keys {
        hasher.update(bytes);
    }
    let mut id = [0; 16];
    id.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    PinId(id)
}
