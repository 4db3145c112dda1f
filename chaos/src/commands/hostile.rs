//! `hearth-chaos hostile`: clients that try to exhaust a node or a gateway.

use std::process::ExitCode;
use std::time::Duration;

use hearth_chaos::hostile_clients::tenants::{self, QUOTA_BYTES, TenantResult};
use hearth_chaos::hostile_clients::{HostileOptions, TrafficResult, run};

/// Attacks every port of a node, and the gateway, with idle connections, stalled requests, large messages and clients that
/// do not read. Meanwhile it measures memory, health probes and normal traffic. Then a greedy tenant runs beside a modest one.
#[derive(Debug, clap::Args)]
pub(crate) struct HostileArguments {
    /// Seconds of each attack.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Only attacks whose name contains this text, or `tenants`.
    #[arg(long)]
    only: Option<String>,
    /// Fails if a goal is missed: no failed probe or operation, at most 512 MiB more memory, and twice the latency.
    #[arg(long)]
    check: bool,
}

pub(crate) async fn main(arguments: &HostileArguments) -> anyhow::Result<ExitCode> {
    let options = HostileOptions {
        duration: Duration::from_secs(arguments.seconds),
        only: arguments.only.clone(),
        restarts: true,
    };
    let mut goals = MissedGoals(0);
    print_tables(&options, &mut goals).await?;
    eprintln!("{} goals were missed", goals.0);
    Ok(if arguments.check && goals.0 > 0 { ExitCode::from(5) } else { ExitCode::SUCCESS })
}

#[allow(clippy::print_stdout)]
async fn print_tables(options: &HostileOptions, goals: &mut MissedGoals) -> anyhow::Result<()> {
    println!(
        "| attack | connections | requests | MiB sent | MiB above idle | probes answered | operations succeeded \
         | p99, ms | p99 idle |\n|---|---|---|---|---|---|---|---|---|"
    );
    run(options, &mut |result| {
        let tried = format!("{} | {} | {}", result.connections, result.requests, result.sent_bytes >> 20);
        let memory = goals.mark(result.memory_bytes >> 20, result.is_bounded());
        let (probes, operations) = (goals.successes(&result.probes), goals.successes(&result.traffic));
        let (p99, idle_p99) = goals.latencies(&result.traffic, &result.idle_traffic);
        println!("| {} | {tried} | {memory} | {probes} | {operations} | {p99} | {idle_p99} |", result.name);
    })
    .await?;
    if options.only.as_ref().is_some_and(|text| text != "tenants") {
        return Ok(());
    }
    let result = tenants::run(options.duration).await?;
    let TenantResult { greedy_disk_bytes, hit_rate, kept_rate, .. } = result;
    let [chains, pins, claims] = result.greedy_calls.map(|(accepted, all)| format!("{accepted} of {all}"));
    let (p99, idle_p99) = goals.latencies(&result.traffic, &result.idle_traffic);
    let disk = format!("{} of {}", greedy_disk_bytes >> 20, QUOTA_BYTES >> 20);
    println!("\n| tenant | figure | value |\n|---|---|---|");
    for (figure, value) in [
        ("greedy | chains of 4 MiB accepted", chains),
        ("greedy | pins of absent blocks accepted", pins),
        ("greedy | claims accepted", claims),
        ("greedy | connections", result.greedy_connections.to_string()),
        ("greedy | MiB on disk at the end, of its quota", disk),
        ("modest | blocks on disk at the end, %", goals.mark(kept_rate * 100.0, kept_rate == 1.0)),
        ("modest | hit rate, %", goals.mark(format!("{:.1}", hit_rate * 100.0), hit_rate == 1.0)),
        ("modest | operations succeeded", goals.successes(&result.traffic)),
        ("modest | p99, ms", p99),
        ("modest | p99 idle", idle_p99),
    ] {
        println!("| {figure} | {value} |");
    }
    Ok(())
}

/// The number of figures that have missed their goal.
struct MissedGoals(usize);

impl MissedGoals {
    fn mark(&mut self, figure: impl std::fmt::Display, is_met: bool) -> String {
        self.0 += usize::from(!is_met);
        format!("{figure}{}", if is_met { "" } else { " **missed**" })
    }

    fn successes(&mut self, &TrafficResult { operations, failed, .. }: &TrafficResult) -> String {
        self.mark(format!("{} of {operations}", operations - failed), failed == 0)
    }

    fn latencies(&mut self, traffic: &TrafficResult, idle: &TrafficResult) -> (String, String) {
        let ms = |traffic: &TrafficResult| format!("{:.1}", traffic.p99.as_secs_f64() * 1e3);
        (self.mark(ms(traffic), traffic.is_fast(idle)), ms(idle))
    }
}
