//! `size` without a workload: the hit rate that a running cluster's traffic would have with other capacities.

use anyhow::{Context, bail};
use hearth_client::Client;
use hearth_proto::limits::CURVE_LOOKUPS_MIN;
use hearth_proto::v1;
use hearth_server::status::capacity_tier;
use hearth_text::size;
use serde_json::json;

use crate::args::OutputFormat;
use crate::commands::cluster::usage::is_tenant;
use crate::exit::{BadRequest, ExitStatus};
use crate::output;

/// Prints the hit rates at a quarter to four times the cluster's capacity. Fails if the cluster has had too little traffic.
pub(crate) async fn hit_rates(client: &Client, format: OutputFormat) -> anyhow::Result<ExitStatus> {
    let (curve, tier) = read_curve(client).await?;
    if curve.points.is_empty() {
        bail!(
            "too little traffic for a curve: engines have recently looked up {} blocks. A curve needs \
             {CURVE_LOOKUPS_MIN}, and a cache that holds thousands of blocks. Try again later, or describe a workload; see \
             `hearth size --help`",
            curve.looked_up_blocks
        );
    }

    if format == OutputFormat::Json {
        let points: Vec<_> = curve.points.iter().map(point_json).collect();
        output::print_json(&json!({
            "points": points,
            "looked_up_blocks": curve.looked_up_blocks,
            "tracked_bytes": curve.tracked_bytes,
        }))?;
    } else {
        print_curve(&curve, tier);
    }
    Ok(ExitStatus::Done)
}

/// Asks one node for the curve. Every node has that of the whole cluster. Also returns the tier that the curve is about.
async fn read_curve(client: &Client) -> anyhow::Result<(v1::HitRateCurve, &'static str)> {
    if is_tenant(client.config()) {
        let problem = "the hit rates of the whole cache need a certificate with the role reader or operator";
        return Err(BadRequest(problem.into()).into());
    }
    let listed = client.admin().nodes().await?;
    let answering_node = listed.nodes.iter().find(|node| node.node_id == listed.node_id);
    let node = answering_node.context("the node has not joined its cluster yet; try again")?;
    let status = client.admin().node_status(node).await?;
    let curve = status
        .hit_rates
        .context("the node has no hit rates from a leader; try again, or see `hearth doctor`")?;
    Ok((curve, capacity_tier(&listed.nodes)))
}

fn point_json(point: &v1::HitRatePoint) -> serde_json::Value {
    json!({
        "capacity_factor": point.capacity_factor,
        "capacity_bytes": point.capacity_bytes,
        "hit_rate": point.hit_rate,
    })
}

fn print_curve(curve: &v1::HitRateCurve, tier: &str) {
    output::print_table(&["CAPACITY", "SIZE", "HIT RATE"], curve.points.iter().map(point_row));
    output::print_line(format_args!("The capacity is the {tier} of all nodes."));
    output::print_line(format_args!("Estimated from recent lookups of {} blocks.", curve.looked_up_blocks));

    // The largest capacity is left out, because the sample never tracks more than that.
    let smaller_points = &curve.points[..curve.points.len() - 1];
    if smaller_points.iter().any(|point| point.capacity_bytes > curve.tracked_bytes) {
        output::print_line(format_args!(
            "The traffic so far has {} of distinct blocks. Hit rates at larger sizes may still rise.",
            size::format(curve.tracked_bytes)
        ));
    }
}

fn point_row(point: &v1::HitRatePoint) -> Vec<String> {
    let factor = point.capacity_factor;
    let name = if factor == 1.0 { "now".to_owned() } else { format!("{factor}x") };
    vec![name, size::format(point.capacity_bytes), format!("{:.1}%", 100.0 * point.hit_rate)]
}
