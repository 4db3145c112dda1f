//! `namespace`, `pin`, `unpin`, `pins`, `retain`, `demote`, `prefetch` and `policy`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use hearth_client::{Chain, ChangeResult, Client, Freshness, PrefetchResult, PrefetchTarget};
use hearth_proto::{BlockKey, NodeId, Priority, Retention, Tier, hex, v1};
use serde_json::json;

use crate::args::{
    DemoteArgs, NamespaceCommand, NamespacePutArgs, OutputFormat, PinArgs, PinId, PolicyCommand,
    PolicySetArgs, PrefetchArgs, PrefetchTier, RetainArgs,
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
        NamespaceCommand::Put(args) => {
            let known = client.namespaces().await?.into_iter().filter_map(|known| known.spec);
            let known = known.into_iter().find(|spec| spec.name == args.name);
            let changed = client.put_namespace(changed_namespace(known, args)).await?;
            print_change(
                format,
                changed,
                "the namespace was created or updated",
                "the namespace has these settings already",
            )
        }
        NamespaceCommand::List => list_namespaces(&client.namespaces().await?, format),
        NamespaceCommand::Delete { name, wait } => {
            if !client.delete_namespace(&name).await? {
                let problem = format!("there is no namespace {name:?}; `hearth namespace list` shows all");
                return Err(BadRequest(problem).into());
            }
            if format != OutputFormat::Json {
                output::print_line("the namespace was deleted");
            }
            super::cluster::purge::follow(client, format, &[bytes::Bytes::new()], &wait).await
        }
    }
}

fn changed_namespace(known: Option<v1::NamespaceSpec>, args: NamespacePutArgs) -> v1::NamespaceSpec {
    let new = v1::NamespaceSpec {
        default_priority: u32::from(Priority::DEFAULT.value()),
        name: args.name,
        ..Default::default()
    };
    let mut spec = known.unwrap_or(new);
    spec.quota_bytes = args.quota.unwrap_or(spec.quota_bytes);
    // A quota below the present pin quota lowers that too. A quota of 0 is unlimited.
    let pin_bytes_max = args.quota.filter(|bytes| *bytes > 0).unwrap_or(u64::MAX);
    spec.pin_quota_bytes = args.pin_quota.unwrap_or(spec.pin_quota_bytes.min(pin_bytes_max));
    spec.default_priority = args.priority.map_or(spec.default_priority, u32::from);
    spec.default_duration_ms =
        args.ttl.map_or(spec.default_duration_ms, |seconds| seconds.saturating_mul(1_000));
    spec.replicas = args.replicas.unwrap_or(spec.replicas);
    spec
}

fn list_namespaces(namespaces: &[v1::NamespaceUse], format: OutputFormat) -> anyhow::Result<ExitStatus> {
    let rows = namespaces.iter().filter_map(|used| Some((used.spec.as_ref()?, used.pinned_bytes)));
    if format == OutputFormat::Json {
        let rows: Vec<_> = rows
            .map(|(spec, pinned_bytes)| {
                json!({
                    "namespace_id": spec.namespace_id, "name": spec.name, "quota_bytes": spec.quota_bytes,
                    "pin_quota_bytes": spec.pin_quota_bytes,
                    "pinned_bytes": pinned_bytes, "default_priority": spec.default_priority,
                    "default_duration_ms": spec.default_duration_ms, "replicas": spec.replicas,
                })
            })
            .collect();
        output::print_json(&json!({ "namespaces": rows }))?;
    } else {
        let header = ["ID", "NAME", "QUOTA", "PINNED", "PIN QUOTA", "PRIORITY", "REPLICAS"];
        output::print_table(
            &header,
            rows.map(|(spec, pinned_bytes)| {
                vec![
                    spec.namespace_id.to_string(),
                    spec.name.clone(),
                    if spec.quota_bytes == 0 {
                        "none".into()
                    } else {
                        output::format_bytes(spec.quota_bytes)
                    },
                    output::format_bytes(pinned_bytes),
                    output::format_bytes(spec.pin_quota_bytes),
                    spec.default_priority.to_string(),
                    if spec.replicas == 0 { "policy".into() } else { spec.replicas.to_string() },
                ]
            }),
        );
    }
    Ok(ExitStatus::Done)
}

/// Pins blocks, so that they are not evicted until the pin ends.
pub(crate) async fn pin(client: &Client, format: OutputFormat, args: PinArgs) -> anyhow::Result<ExitStatus> {
    let keys = args.layout.keys(&args.hashes);
    let PinId(id) = args.id.unwrap_or_else(|| digest_pin_id(&keys));
    let chain = Chain::from_keys(keys)?;
    let pinned = client.pin(id, &chain, Duration::from_secs(args.ttl), None).await?;
    if format == OutputFormat::Json {
        output::print_json(&json!({
            "pin_id": hex::encode(&id), "expires_at_ms": pinned.expires_at_ms,
            "pinned_bytes": pinned.pinned_bytes, "pin_quota_bytes": pinned.pin_quota_bytes,
            "absent_blocks": pinned.absent_blocks,
        }))?;
    } else {
        output::print_line(format_args!(
            "pin {} ends in {} s; {} of {} are pinned",
            hex::encode(&id),
            args.ttl,
            output::format_bytes(pinned.pinned_bytes),
            output::format_bytes(pinned.pin_quota_bytes)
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
    let answer = client.pins(None).await?;
    // The replicated time does not advance while the cluster is idle.
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    let now_ms = now_ms.max(answer.time_ms);
    if format == OutputFormat::Json {
        let pins: Vec<_> = answer
            .pins
            .iter()
            .map(|pin| {
                json!({"pin_id": hex::encode(&pin.pin_id), "blocks": pin.blocks,
                       "size_bytes": pin.size_bytes, "expires_at_ms": pin.expires_at_ms})
            })
            .collect();
        output::print_json(&json!({
            "pins": pins, "pinned_bytes": answer.pinned_bytes, "pin_quota_bytes": answer.pin_quota_bytes,
            "time_ms": answer.time_ms,
        }))?;
    } else {
        output::print_table(
            &["PIN", "BLOCKS", "SIZE", "EXPIRES IN"],
            answer.pins.iter().map(|pin| {
                vec![
                    hex::encode(&pin.pin_id),
                    pin.blocks.to_string(),
                    output::format_bytes(pin.size_bytes),
                    format!("{} s", pin.expires_at_ms.saturating_sub(now_ms).div_ceil(1_000)),
                ]
            }),
        );
        output::print_line(format_args!(
            "{} of {} are pinned",
            output::format_bytes(answer.pinned_bytes),
            output::format_bytes(answer.pin_quota_bytes)
        ));
    }
    Ok(ExitStatus::Done)
}

/// Marks blocks as no longer needed.
pub(crate) async fn demote(
    client: &Client,
    format: OutputFormat,
    args: DemoteArgs,
) -> anyhow::Result<ExitStatus> {
    let chain = Chain::from_keys(args.layout.keys(&args.hashes))?;
    let results =
        client.demote(&chain, args.first_block.saturating_mul(args.layout.stored_parts()), None).await;
    let count = |wanted| results.iter().filter(|result| **result == wanted).count();
    let demoted = count(ChangeResult::Changed);
    let (missing, unknown) = (count(ChangeResult::NotStored), count(ChangeResult::Unknown));
    if format == OutputFormat::Json {
        output::print_json(&json!({"demoted": demoted, "not_stored": missing, "unknown": unknown}))?;
    } else {
        output::print_line(format_args!(
            "{demoted} blocks are demoted, {missing} are not stored, {unknown} are unknown"
        ));
    }
    Ok(match (unknown, missing) {
        (0, 0) => ExitStatus::Done,
        (0, _) => ExitStatus::Missed,
        _ => ExitStatus::Failed,
    })
}

/// Brings blocks to memory or to another node.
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
    let count = |wanted| results.iter().filter(|result| **result == wanted).count();
    let ready = count(PrefetchResult::Ready);
    let [missing, full, unknown] =
        [PrefetchResult::NotStored, PrefetchResult::Full, PrefetchResult::Unknown].map(count);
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
    Ok(match (unknown + full, missing) {
        (0, 0) => ExitStatus::Done,
        (0, _) => ExitStatus::Missed,
        _ => ExitStatus::Failed,
    })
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
    let lookup = client.lookup_fresh(&chain, &Freshness::Any, None).await;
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
    let known = client.policy().await?;
    let policy = known.policy.unwrap_or_default();
    match command {
        PolicyCommand::Set(PolicySetArgs { replicas, transfer_rate, ramp }) => {
            let changed = client
                .put_policy(v1::ClusterPolicy {
                    replicas: replicas.unwrap_or(policy.replicas),
                    transfer_bytes_per_second: transfer_rate.unwrap_or(policy.transfer_bytes_per_second),
                    ramp_ms: ramp.map_or(policy.ramp_ms, |seconds| seconds.saturating_mul(1_000)),
                })
                .await?;
            print_change(format, changed, "the policy was changed", "the policy has these settings already")
        }
        PolicyCommand::Show if format == OutputFormat::Json => {
            output::print_json(&json!({
                "replicas": policy.replicas, "transfer_bytes_per_second": policy.transfer_bytes_per_second,
                "ramp_ms": policy.ramp_ms, "finalized_version": known.finalized_version,
            }))?;
            Ok(ExitStatus::Done)
        }
        PolicyCommand::Show => {
            let or_default = |is_set: bool, text: String| if is_set { text } else { "default".into() };
            let rate = format!("{}/s", output::format_bytes(policy.transfer_bytes_per_second));
            output::print_table(
                &["REPLICAS", "TRANSFER RATE PER NODE", "RAMP", "COMMAND VERSION"],
                [vec![
                    policy.replicas.max(1).to_string(),
                    or_default(policy.transfer_bytes_per_second != 0, rate),
                    or_default(policy.ramp_ms != 0, format!("{} s", policy.ramp_ms / 1_000)),
                    known.finalized_version.to_string(),
                ]],
            );
            Ok(ExitStatus::Done)
        }
    }
}

fn print_change(
    format: OutputFormat,
    changed: bool,
    done: &str,
    unchanged: &str,
) -> anyhow::Result<ExitStatus> {
    if format == OutputFormat::Json {
        output::print_json(&json!({ "changed": changed }))?;
    } else {
        output::print_line(if changed { done } else { unchanged });
    }
    Ok(ExitStatus::Done)
}

fn digest_pin_id(keys: &[BlockKey]) -> PinId {
    let mut hasher = blake3::Hasher::new_derive_key("hearth cli pin of blocks");
    keys.iter().for_each(|key| {
        hasher.update(&key.0);
    });
    let mut id = [0; 16];
    id.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    PinId(id)
}
