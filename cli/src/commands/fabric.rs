//! `fabric probe`.

use std::time::Duration;

use hearth_client::{Client, ProbeOptions, TransportProbe, TransportSpeed};
use serde_json::json;

use crate::args::{OutputFormat, ProbeArgs};
use crate::exit::ExitStatus;
use crate::output;

/// Measures every transport to each node. Fails if an available transport does not work.
pub(crate) async fn probe(
    client: &Client,
    format: OutputFormat,
    args: ProbeArgs,
) -> anyhow::Result<ExitStatus> {
    let options = ProbeOptions {
        block_bytes: usize::try_from(args.block_bytes)?,
        blocks: args.blocks,
        // At least one second, because each measurement consists of several calls.
        timeout: client.config().deadline.max(Duration::from_secs(1)),
    };
    let probes = client.probe(options).await?;
    if format == OutputFormat::Json {
        output::print_json(&json!({ "transports": probes.iter().map(probe_json).collect::<Vec<_>>() }))?;
    } else {
        let header = ["NODE", "ADDRESS", "TRANSPORT", "ROUND TRIP", "PUT", "GET"];
        output::print_table(&header, probes.iter().map(row));
    }
    Ok(if probes.iter().any(|probe| probe.speed.is_err()) { ExitStatus::Failed } else { ExitStatus::Done })
}

fn row(probe: &TransportProbe) -> Vec<String> {
    let transport = match &probe.device {
        Some(device) => format!("{} from {device}", probe.transport.as_str()),
        None => probe.transport.as_str().to_owned(),
    };
    let mut cells = vec![probe.node.to_string(), probe.address.clone(), transport];
    match &probe.speed {
        Ok(TransportSpeed { round_trip, put_bytes_per_second, get_bytes_per_second }) => {
            cells.push(format!("{} us", round_trip.as_micros()));
            cells.extend(
                [put_bytes_per_second, get_bytes_per_second].map(|rate| format!("{:.2} GB/s", rate / 1e9)),
            );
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
