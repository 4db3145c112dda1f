//! Clients that try to exhaust a node or a gateway: attacks on each port, while probes and normal traffic go on (INV-BOUND).
//!
//! Attackers have the same address as the normal client, as behind a proxy. RDMA is not attacked.

mod attacks;
mod connection;
mod target;
pub mod tenants;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures::future::LocalBoxFuture;
use rustix::process::{Resource, getrlimit, setpriority_process, setrlimit};
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use attacks::{ATTACKS, Attack, TlsUse};
use connection::{Attacker, ListenerAddress};
use target::{Target, is_answered};

/// Time between two health probes, and the time in which each must be answered, as in Kubernetes.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between two normal operations, and the time after which one has failed.
const OPERATION_INTERVAL: Duration = Duration::from_millis(2);
const OPERATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between two readings of the memory.
const MEMORY_INTERVAL: Duration = Duration::from_millis(20);
/// Goal for the memory that an attack may occupy.
const MEMORY_BYTES_MAX: u64 = 512 << 20;
/// Goal for the latency during an attack, relative to that without it.
const LATENCY_FACTOR_MAX: u32 = 2;

/// What is attacked, and for how long.
#[derive(Debug, Clone)]
pub struct HostileOptions {
    /// Duration of each attack.
    pub duration: Duration,
    /// Only attacks whose name contains this text.
    pub only: Option<String>,
    /// Whether each attack has a new process, so that memory which an earlier one left behind hides nothing.
    pub restarts: bool,
}

/// Operations that a client has performed one after the other.
#[derive(Debug, Clone, Copy)]
pub struct TrafficResult {
    /// Their number.
    pub operations: usize,
    /// Number of operations that were refused, missed a block or took too long.
    pub failed: usize,
    /// 99th percentile of the time for one of them.
    pub p99: Duration,
}

impl TrafficResult {
    /// Whether the latency is at most twice that of `idle`.
    pub fn is_fast(&self, idle: &Self) -> bool {
        self.p99 <= idle.p99 * LATENCY_FACTOR_MAX
    }
}

/// What an attack has done, and how the process has reacted.
#[derive(Debug, Clone)]
pub struct AttackResult {
    /// The port and the name of the attack.
    pub name: String,
    /// Connections that were opened.
    pub connections: u64,
    /// Requests that were begun.
    pub requests: u64,
    /// Bytes that were sent.
    pub sent_bytes: u64,
    /// Highest memory of the process, less that before the attack.
    pub memory_bytes: u64,
    /// The health probes during the attack.
    pub probes: TrafficResult,
    /// The normal traffic during the attack.
    pub traffic: TrafficResult,
    /// The normal traffic without an attack, for comparison.
    pub idle_traffic: TrafficResult,
    /// Whether a probe and an operation succeeded after the measurement, with retries, while the attack went on.
    pub is_serving: bool,
}

impl AttackResult {
    /// Whether the goal for the memory is met.
    pub fn is_bounded(&self) -> bool {
        self.memory_bytes <= MEMORY_BYTES_MAX
    }
}

/// Runs the attacks one after the other, and reports each result.
///
/// # Errors
/// A process does not start, returns wrong bytes, or does not serve its clients after an attack.
pub fn run<'a>(
    options: &'a HostileOptions,
    report: &'a mut dyn FnMut(AttackResult),
) -> LocalBoxFuture<'a, anyhow::Result<()>> {
    // Boxed, so that the future is compiled here once, and not again in each program that awaits it.
    Box::pin(run_attacks(options, report))
}

async fn run_attacks(options: &HostileOptions, report: &mut dyn FnMut(AttackResult)) -> anyhow::Result<()> {
    let (mut idle_traffic, mut previous) = (HashMap::new(), None);
    for attack in ATTACKS {
        let has_tls = attack.tls != TlsUse::Off;
        let name = format!("{:?}{}: {}", attack.port, if has_tls { " with TLS" } else { "" }, attack.name);
        if options.only.as_ref().is_some_and(|text| !name.contains(text)) {
            continue;
        }
        let kind = (attack.port, has_tls);
        let mut target = match previous.take().filter(|(other, _)| *other == kind && !options.restarts) {
            Some((_, target)) => target,
            None => Target::start(attack.port, has_tls).await?,
        };
        let idle = match idle_traffic.entry(kind) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(unknown) => {
                let operate = async || target.operate().await;
                *unknown.insert(
                    measure(options.duration / 2, OPERATION_INTERVAL, OPERATION_TIMEOUT, operate).await?,
                )
            }
        };
        report(
            measure_attack(&mut target, attack, name.clone(), idle, options.duration)
                .await
                .context(name.clone())?,
        );
        ensure!(
            target.is_serving().await?,
            "{name}: the process does not serve its clients after the attack"
        );
        previous = Some((kind, target));
    }
    Ok(())
}

async fn measure_attack(
    target: &mut Target,
    attack: &Attack,
    name: String,
    idle_traffic: TrafficResult,
    duration: Duration,
) -> anyhow::Result<AttackResult> {
    let address = match target.address.clone() {
        ListenerAddress::Tcp(port, _) => {
            ListenerAddress::Tcp(port, target.reader.clone().filter(|_| attack.tls == TlsUse::Certified))
        }
        unix @ ListenerAddress::Unix(_) => unix,
    };
    let (process_id, (http, probe)) = (target.process_id, target.probe.clone());
    let (attacker, idle_bytes) = (Attacker::new(target.reader.clone()), resident_bytes(process_id)?);
    let runtime = AttackerRuntime::start()?;
    runtime.spawn(Arc::clone(&attacker).run(address, attack.connections, attack.script));
    let mut peak_bytes = idle_bytes;
    let (traffic, probes, _) = tokio::try_join!(
        measure(duration, OPERATION_INTERVAL, OPERATION_TIMEOUT, async || target.operate().await),
        measure(duration, PROBE_INTERVAL, PROBE_TIMEOUT, async || Ok(is_answered(&http, &probe).await)),
        measure(duration, MEMORY_INTERVAL, duration, async || {
            peak_bytes = peak_bytes.max(resident_bytes(process_id)?);
            Ok(true)
        }),
    )?;
    let [connections, requests, sent_bytes] =
        [&attacker.connections, &attacker.requests, &attacker.sent_bytes].map(|n| n.load(Ordering::Relaxed));
    let (memory_bytes, is_serving) = (peak_bytes - idle_bytes, target.is_serving().await?);
    Ok(AttackResult {
        name,
        connections,
        requests,
        sent_bytes,
        memory_bytes,
        probes,
        traffic,
        idle_traffic,
        is_serving,
    })
}

/// Repeats an operation for `duration`, at least once. The operation returns whether it has succeeded.
async fn measure(
    duration: Duration,
    pause: Duration,
    limit: Duration,
    mut operation: impl AsyncFnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<TrafficResult> {
    let (end, mut latencies, mut failed) = (Instant::now() + duration, Vec::new(), 0);
    while latencies.is_empty() || Instant::now() < end {
        let began = Instant::now();
        failed += usize::from(!timeout(limit, operation()).await.unwrap_or(Ok(false))?);
        latencies.push(began.elapsed());
        sleep(pause).await;
    }
    latencies.sort_unstable();
    Ok(TrafficResult { operations: latencies.len(), failed, p99: latencies[latencies.len() * 99 / 100] })
}

/// The thread of the attackers. It yields the processor to all others, as if it were on another machine. Dropping it ends
/// the attack.
struct AttackerRuntime(Option<Runtime>);

impl AttackerRuntime {
    fn start() -> anyhow::Result<Self> {
        let mut files = getrlimit(Resource::Nofile);
        files.current = files.maximum;
        setrlimit(Resource::Nofile, files).context("cannot raise the limit of open files")?;
        let yield_processor = || {
            // Without this, only the figures would be worse.
            let _result = setpriority_process(None, 19);
        };
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        Ok(Self(Some(builder.worker_threads(1).on_thread_start(yield_processor).enable_all().build()?)))
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.as_ref().expect("only `drop` takes the runtime").spawn(task);
    }
}

impl Drop for AttackerRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Returns the memory of a process that is its own. Blocks are in shared memory, which has a fixed size.
fn resident_bytes(process_id: u32) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{process_id}/status"))?;
    let line =
        status.lines().find_map(|line| line.strip_prefix("RssAnon:")).context("the process has ended")?;
    let kilobytes: u64 = line.trim().trim_end_matches(" kB").parse()?;
    Ok(kilobytes << 10)
}
