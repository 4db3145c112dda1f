//! Clients that try to exhaust a node or a gateway: attacks on each port, while probes and normal traffic continue
//! (INV-BOUND).
//!
//! Attackers have the same address as the normal client, as behind a proxy. RDMA is not attacked.

mod attacks;
pub mod calls;
mod connection;
mod target;
pub mod tenants;

use std::collections::HashMap;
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
use target::Target;

/// Time between two health probes. It is short, so that a short attack meets several of them.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// Health probe timeout, as in Kubernetes.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between two normal operations.
const OPERATION_INTERVAL: Duration = Duration::from_millis(2);
/// Time after which a normal operation has failed.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between two readings of the memory. A shorter peak may be missed.
const MEMORY_INTERVAL: Duration = Duration::from_millis(20);
/// The nice value of the attackers' thread: the lowest priority.
const ATTACKER_NICENESS: i32 = 19;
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

/// Operations that a client performed sequentially.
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
    /// Whether the p99 latency is at most twice that of `idle`, the same traffic without an attack.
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
    /// Requests that were started.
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
    /// Whether the memory goal is met.
    pub fn is_bounded(&self) -> bool {
        self.memory_bytes <= MEMORY_BYTES_MAX
    }
}

/// Runs the attacks that `options` selects in sequence, and calls `report` with each result.
///
/// # Errors
/// A process does not start, returns wrong bytes, or does not serve its clients after an attack.
pub fn run<'a>(
    options: &'a HostileOptions,
    report: &'a mut dyn FnMut(AttackResult),
) -> LocalBoxFuture<'a, anyhow::Result<()>> {
    // Boxed, so that the future is compiled here once, and not again in each binary that awaits it.
    Box::pin(run_attacks(options, report))
}

/// Does the work of `run`. The traffic without an attack is measured only once for each kind of target. Unless
/// `options.restarts` is set, consecutive attacks on one kind of target share its process.
async fn run_attacks(options: &HostileOptions, report: &mut dyn FnMut(AttackResult)) -> anyhow::Result<()> {
    let mut idle_traffic_by_kind = HashMap::new();
    let mut previous_target: Option<Target> = None;
    for attack in ATTACKS {
        let name = attack.full_name();
        if options.only.as_ref().is_some_and(|text| !name.contains(text)) {
            continue;
        }

        let kind = attack.target_kind();
        if options.restarts || previous_target.as_ref().is_some_and(|target| target.kind != kind) {
            // This ends the previous process before the next one starts.
            previous_target = None;
        }
        let mut target = match previous_target.take() {
            Some(target) => target,
            None => Target::start(kind).await?,
        };

        let idle_traffic = match idle_traffic_by_kind.get(&kind) {
            Some(&traffic) => traffic,
            None => measure_traffic(options.duration / 2, async || target.operate().await).await?,
        };
        idle_traffic_by_kind.insert(kind, idle_traffic);

        let result = measure_attack(&mut target, attack, idle_traffic, options.duration).await;
        report(result.context(name.clone())?);
        let is_serving = target.is_serving().await?;
        ensure!(is_serving, "{name}: the process does not serve its clients after the attack");
        previous_target = Some(target);
    }
    Ok(())
}

/// Runs an attack on `target`, and measures the normal traffic, the health probes and the memory for `duration`. Then tests
/// whether the target still serves while the attack goes on. `idle_traffic` is only copied into the result.
async fn measure_attack(
    target: &mut Target,
    attack: &Attack,
    idle_traffic: TrafficResult,
    duration: Duration,
) -> anyhow::Result<AttackResult> {
    let process_id = target.process_id;
    let probe = target.probe.clone();
    let idle_bytes = resident_bytes(process_id)?;

    let attacker = Attacker::new(target.attacker_tls.clone());
    let address = attacked_address(target, attack);
    let runtime = AttackerRuntime::start()?;
    runtime.spawn(Arc::clone(&attacker).run(address, attack.connections, attack.script));

    let (traffic, probes, peak_bytes) = tokio::try_join!(
        measure_traffic(duration, async || target.operate().await),
        measure(duration, PROBE_INTERVAL, PROBE_TIMEOUT, async || Ok(probe.is_answered().await)),
        measure_peak_bytes(process_id, duration),
    )?;
    let connections = attacker.connections.load(Ordering::Relaxed);
    let requests = attacker.requests.load(Ordering::Relaxed);
    let sent_bytes = attacker.sent_bytes.load(Ordering::Relaxed);

    // The attack goes on until `runtime` is dropped.
    let is_serving = target.is_serving().await?;
    Ok(AttackResult {
        name: attack.full_name(),
        connections,
        requests,
        sent_bytes,
        memory_bytes: peak_bytes.saturating_sub(idle_bytes),
        probes,
        traffic,
        idle_traffic,
        is_serving,
    })
}

/// Returns the address of the attacked port, with a certificate only if the attacker completes its handshakes.
fn attacked_address(target: &Target, attack: &Attack) -> ListenerAddress {
    match target.address {
        ListenerAddress::Tcp(port, _) if attack.tls == TlsUse::Certified => {
            ListenerAddress::Tcp(port, target.attacker_tls.clone())
        }
        ListenerAddress::Tcp(port, _) => ListenerAddress::Tcp(port, None),
        ListenerAddress::Anonymous(..) | ListenerAddress::Unix(_) => target.address.clone(),
    }
}

/// Returns the highest of the readings of a process's memory during `duration`.
async fn measure_peak_bytes(process_id: u32, duration: Duration) -> anyhow::Result<u64> {
    let end = Instant::now() + duration;
    let mut peak_bytes = 0;
    loop {
        peak_bytes = peak_bytes.max(resident_bytes(process_id)?);
        sleep(MEMORY_INTERVAL).await;
        if Instant::now() >= end {
            return Ok(peak_bytes);
        }
    }
}

/// Repeats an operation of the normal traffic for `duration`. The operation returns whether it has succeeded.
async fn measure_traffic(
    duration: Duration,
    operation: impl AsyncFnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<TrafficResult> {
    measure(duration, OPERATION_INTERVAL, OPERATION_TIMEOUT, operation).await
}

/// Repeats `operation` for `duration`, at least once and with `pause` in between, and returns the counts and the latency.
/// The operation returns whether it has succeeded. One that takes longer than `operation_timeout` counts as failed, and an
/// error ends the measurement.
async fn measure(
    duration: Duration,
    pause: Duration,
    operation_timeout: Duration,
    mut operation: impl AsyncFnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<TrafficResult> {
    let end = Instant::now() + duration;
    let mut latencies = Vec::new();
    let mut failed = 0;
    while latencies.is_empty() || Instant::now() < end {
        let began = Instant::now();
        let has_succeeded = match timeout(operation_timeout, operation()).await {
            Ok(result) => result?,
            Err(_timed_out) => false,
        };
        latencies.push(began.elapsed());
        if !has_succeeded {
            failed += 1;
        }
        sleep(pause).await;
    }

    latencies.sort_unstable();
    let p99 = latencies[latencies.len() * 99 / 100];
    Ok(TrafficResult { operations: latencies.len(), failed, p99 })
}

/// The thread of the attackers. It yields the processor to all others, as if it were on another machine. Dropping it ends
/// the attack.
struct AttackerRuntime(Option<Runtime>);

impl AttackerRuntime {
    /// Starts a runtime with one thread of the lowest priority. Also raises the limit of open files of the whole process.
    fn start() -> anyhow::Result<Self> {
        // An attack has thousands of connections.
        let mut file_limit = getrlimit(Resource::Nofile);
        file_limit.current = file_limit.maximum;
        setrlimit(Resource::Nofile, file_limit).context("cannot raise the limit of open files")?;

        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .on_thread_start(lower_thread_priority)
            .enable_all()
            .build()?;
        Ok(Self(Some(runtime)))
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

/// Gives the calling thread the lowest priority. On Linux, the nice value belongs to a thread and not to its process.
fn lower_thread_priority() {
    // An error is ignored, because it only makes the results worse.
    let _result = setpriority_process(None, ATTACKER_NICENESS);
}

/// Returns the anonymous resident memory of a process. That excludes the blocks, whose shared memory has a fixed size.
fn resident_bytes(process_id: u32) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{process_id}/status"))?;
    let line =
        status.lines().find_map(|line| line.strip_prefix("RssAnon:")).context("the process has ended")?;
    let kilobytes: u64 = line.trim().trim_end_matches(" kB").parse()?;
    Ok(kilobytes << 10)
}
