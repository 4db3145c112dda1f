//! `fabric probe`.

use std::time::Duration;

use hearth_client::{Client, ProbeOptions, TransportProbe, TransportSpeed};
use serde_json::json;

use crate::args::{OutputFormat, ProbeArgs};
use crate::exit::ExitStatus;
use crate::output;

/// Minimum measurement timeout, even with a shorter `--deadline-ms`, because each measurement makes several calls.
const MEASUREMENT_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Measures every transport to each node. Fails if an available transport does not work.
pub(crate) async fn probe(
    client: &Client,
    format: OutputFormat,
    args: ProbeArgs,
) -> anyhow::Result<ExitStatus> {
    let options = ProbeOptions {
        block_bytes: usize::try_from(args.block_bytes)?,
        blocks: args.blocks,
        timeout: client.config().deadline.max(MEASUREMENT_TIMEOUT_MIN),
    };
    let probes = client.diagnostics().probe(options).await?;

    if format == OutputFormat::Json {
        let transports: Vec<_> = probes.iter().map(probe_json).collect();
        output::print_json(&json!({ "transports": transports }))?;
    } else {
        let header = ["NODE", "ADDRESS", "TRANSPORT", "ROUND TRIP", "PUT", "GET"];
        output::print_table(&header, probes.iter().map(probe_row));
    }

    let has_failure = probes.iter().any(|probe| probe.speed.is_err());
    Ok(if has_failure { ExitStatus::Failed } else { ExitStatus::Done })
}

fn probe_row(probe: &TransportProbe) -> Vec<String> {
    let transport = match &probe.device {
        Some(device) if probe.ece_options != 0 => {
            format!("rdma from {device} with ECE {:#x}", probe.ece_options)
        }
        Some(device) if probe.speed.is_ok() => format!("rdma from {device} without ECE"),
        Some(device) => format!("rdma from {device}"),
        None => probe.transport.as_str().to_owned(),
    };
    let mut cells = vec![probe.node.to_string(), probe.address.clone(), transport];
    match &probe.speed {
        Ok(TransportSpeed { round_trip, put_bytes_per_second, get_bytes_per_second }) => {
            cells.push(format!("{} us", round_trip.as_micros()));
            cells.push(format!("{:.2} GB/s", put_bytes_per_second / 1e9));
            cells.push(format!("{:.2} GB/s", get_bytes_per_second / 1e9));
        }
        Err(error) => cells.push(error.to_string()),
    }
    cells
}

fn probe_json(probe: &TransportProbe) -> serde_json::Value {
    let mut value =
        json!({ "node_id": probe.node.0, "address": probe.address, "transport": probe.transport.as_str() });
    if let Some(device) = &probe.device {
        value["device"] = json!(device);
        value["ece_options"] = json!(probe.ece_options);
    }
    match &probe.speed {
        Ok(speed) => {
            value["round_trip_us"] = json!(speed.round_trip.as_micros() as u64);
            value["put_bytes_per_second"] = json!(speed.put_bytes_per_second);
            value["get_bytes_per_second"] = json!(speed.get_bytes_per_second);
        }
        Err(error) => value["error"] = json!(error.to_string()),
    }
    value
}
