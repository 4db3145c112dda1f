//! `hearth-chaos hostile`: clients that try to exhaust a node or a gateway.

use std::process::ExitCode;
use std::time::Duration;

use hearth_chaos::hostile_clients::calls::{self, CallAttackResult};
use hearth_chaos::hostile_clients::tenants::{self, CallCounts, QUOTA_BYTES, TenantResult};
use hearth_chaos::hostile_clients::{AttackResult, HostileOptions, TrafficResult, run};

use super::EXIT_VIOLATION;

/// Requests that each role sends to each call, for each of `--seconds`.
const FLOOD_REQUESTS_PER_SECOND: usize = 100;

/// Attacks every port on a node, and the gateway, with idle connections, stalled requests, large messages and clients that do
/// not read. Meanwhile it measures memory, health probes and normal traffic. Then a greedy tenant runs alongside a modest
/// one. Finally, every role sends extreme values and floods to every call in the permission table.
#[derive(Debug, clap::Args)]
pub(crate) struct HostileArguments {
    /// Seconds of each attack.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Only attacks whose name contains this text, or `tenants`, or `calls`.
    #[arg(long)]
    only: Option<String>,
    /// Fails if a goal is missed: no failed probe or operation, at most 512 MiB more memory, and twice the latency.
    #[arg(long)]
    check: bool,
}

/// Runs the attacks and the test of two tenants that `--only` selects, and prints their results as Markdown tables. With
/// `--check`, returns [`EXIT_VIOLATION`] if a goal is missed.
pub(crate) async fn main(arguments: &HostileArguments) -> anyhow::Result<ExitCode> {
    let options = HostileOptions {
        duration: Duration::from_secs(arguments.seconds),
        only: arguments.only.clone(),
        restarts: true,
    };
    let mut missed_goals = MissedGoals::default();
    print_attack_table(&options, &mut missed_goals).await?;
    if options.only.as_ref().is_none_or(|text| text == "tenants") {
        let result = tenants::run(options.duration).await?;
        print_tenant_table(&result, &mut missed_goals);
    }
    if options.only.as_ref().is_none_or(|text| text == "calls") {
        let result = calls::run(arguments.seconds as usize * FLOOD_REQUESTS_PER_SECOND).await?;
        print_call_table(&result, &mut missed_goals);
    }

    eprintln!("{} goals were missed", missed_goals.count);
    if arguments.check && missed_goals.count > 0 {
        return Ok(ExitCode::from(EXIT_VIOLATION));
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs the attacks, and prints one row of a Markdown table after each.
#[allow(clippy::print_stdout, reason = "the table is the output of the program")]
async fn print_attack_table(options: &HostileOptions, missed_goals: &mut MissedGoals) -> anyhow::Result<()> {
    println!(
        "| attack | connections | requests | MiB sent | MiB above idle | probes answered | operations succeeded \
         | p99, ms | p99 idle |\n|---|---|---|---|---|---|---|---|---|"
    );
    run(options, &mut |result| println!("{}", attack_row(&result, missed_goals))).await
}

/// Formats the result of an attack as a row of the Markdown table, and counts its missed goals in `missed_goals`.
fn attack_row(result: &AttackResult, missed_goals: &mut MissedGoals) -> String {
    let cells = [
        result.name.clone(),
        result.connections.to_string(),
        result.requests.to_string(),
        (result.sent_bytes >> 20).to_string(),
        missed_goals.mark(result.memory_bytes >> 20, result.is_bounded()),
        missed_goals.mark_successes(&result.probes),
        missed_goals.mark_successes(&result.traffic),
        missed_goals.mark_latency(&result.traffic, &result.idle_traffic),
        format_p99_ms(&result.idle_traffic),
    ];
    format!("| {} |", cells.join(" | "))
}

/// Prints the results of the greedy and the modest tenant as a Markdown table, and counts their missed goals in
/// `missed_goals`.
#[allow(clippy::print_stdout, reason = "the table is the output of the program")]
fn print_tenant_table(result: &TenantResult, missed_goals: &mut MissedGoals) {
    let disk_mib = format!("{} of {}", result.greedy_disk_bytes >> 20, QUOTA_BYTES >> 20);
    let kept_percent = missed_goals.mark(result.kept_rate * 100.0, result.kept_rate == 1.0);
    let hit_percent = missed_goals.mark(format!("{:.1}", result.hit_rate * 100.0), result.hit_rate == 1.0);
    let rows = [
        ("greedy | chains of 4 MiB accepted", format_calls(result.greedy_puts)),
        ("greedy | pins of absent blocks accepted", format_calls(result.greedy_pins)),
        ("greedy | claims accepted", format_calls(result.greedy_claims)),
        ("greedy | connections", result.greedy_connections.to_string()),
        ("greedy | MiB on disk at the end, of its quota", disk_mib),
        ("modest | blocks on disk at the end, %", kept_percent),
        ("modest | hit rate, %", hit_percent),
        ("modest | operations succeeded", missed_goals.mark_successes(&result.traffic)),
        ("modest | p99, ms", missed_goals.mark_latency(&result.traffic, &result.idle_traffic)),
        ("modest | p99 idle", format_p99_ms(&result.idle_traffic)),
    ];

    println!("\n| tenant | figure | value |\n|---|---|---|");
    for (figure, value) in rows {
        println!("| {figure} | {value} |");
    }
}

/// Prints the responses to the attack on each call as a Markdown table, and counts the missed goal of the normal traffic in
/// `missed_goals`. Omits the roles that may not use a call.
#[allow(clippy::print_stdout, reason = "the table is the output of the program")]
fn print_call_table(result: &CallAttackResult, missed_goals: &mut MissedGoals) {
    println!("\n| call | role | requests | accepted | seconds |\n|---|---|---|---|---|");
    for flood in result.floods.iter().filter(|flood| flood.is_allowed) {
        let seconds = flood.elapsed.as_secs_f64();
        println!(
            "| {} | {} | {} | {} | {seconds:.1} |",
            flood.call, flood.role, flood.requests, flood.accepted
        );
    }
    let succeeded = format!("{} of {}", result.operations - result.failed, result.operations);
    println!("\nNormal operations that succeeded: {}", missed_goals.mark(succeeded, result.failed == 0));
}

fn format_calls(calls: CallCounts) -> String {
    format!("{} of {}", calls.accepted, calls.attempted)
}

fn format_p99_ms(traffic: &TrafficResult) -> String {
    format!("{:.1}", traffic.p99.as_secs_f64() * 1e3)
}

/// Marks the results that have missed their goal, and counts them.
#[derive(Default)]
struct MissedGoals {
    count: usize,
}

impl MissedGoals {
    /// Returns the table cell for a result. A missed goal is marked in the cell, and counted.
    fn mark(&mut self, figure: impl std::fmt::Display, is_met: bool) -> String {
        if is_met {
            return figure.to_string();
        }
        self.count += 1;
        format!("{figure} **missed**")
    }

    /// Returns the cell with the number of successful operations. The goal is that none has failed.
    fn mark_successes(&mut self, traffic: &TrafficResult) -> String {
        let succeeded = traffic.operations - traffic.failed;
        self.mark(format!("{succeeded} of {}", traffic.operations), traffic.failed == 0)
    }

    /// Returns the cell with the p99 latency for `traffic`. It is marked as a missed goal unless `traffic` is fast compared
    /// with `idle`, the same traffic without an attack.
    fn mark_latency(&mut self, traffic: &TrafficResult, idle: &TrafficResult) -> String {
        self.mark(format_p99_ms(traffic), traffic.is_fast(idle))
    }
}
