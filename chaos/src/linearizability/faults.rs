//! Fault injection for a cluster of real processes: one fault after the other, and clock jumps at any time.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use hearth_tests::TestCluster;
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use tokio::time::Instant;

use crate::partitions::inject_partition;
use hearth_tests::Network;

/// Time for the cluster to recover.
const HEALING_TIMEOUT: Duration = Duration::from_secs(120);
/// Range of the pause before a fault and of its duration.
const PAUSE_MS: std::ops::Range<u64> = 100..700;
const DURATION_MS: std::ops::Range<u64> = 200..2_200;
/// Faults of processes: SIGKILL, SIGTERM, or a pause (SIGSTOP and SIGCONT).
const KINDS: [&str; 5] = ["kill", "terminate", "pause", "kill a majority", "pause a majority"];
/// Range of a clock jump. The distribution is logarithmic.
const CLOCK_JUMP_MS: (f64, f64) = (200.0, 200_000.0);
/// Maximum offset of a clock after several jumps.
const CLOCK_OFFSET_MS_MAX: i64 = 1_800_000;

/// Injects faults into a cluster and counts them.
pub(super) struct FaultInjector {
    pub(super) cluster: TestCluster,
    pub(super) network: Option<Network>,
    /// The clock offset of each node, if clocks jump.
    pub(super) clock_offsets_ms: Option<Vec<i64>>,
    pub(super) rng: ChaCha8Rng,
    /// Number of faults by kind.
    pub(super) faults: BTreeMap<&'static str, u64>,
}

impl FaultInjector {
    /// Injects faults until `until`, and then waits until all nodes are ready.
    ///
    /// # Errors
    /// A node stopped without an injected fault, or did not become ready after a restart.
    pub(super) async fn inject_until(&mut self, until: Instant) -> anyhow::Result<()> {
        while Instant::now() < until {
            self.inject_fault().await?;
        }
        Ok(())
    }

    /// Injects one fault, waits, and ends it.
    async fn inject_fault(&mut self) -> anyhow::Result<()> {
        self.wait(PAUSE_MS).await;
        for (index, node) in self.cluster.nodes.iter_mut().enumerate() {
            ensure!(
                node.is_running(),
                "node {index} stopped without an injected fault:\n{}",
                node.log_tail()
            );
        }
        let target = self.choose_node().await;
        let count = self.cluster.nodes.len();
        let other = (target + self.rng.random_range(1..count)) % count;
        if self.clock_offsets_ms.is_some() && self.rng.random_bool(0.7) {
            self.jump_clock(target)?;
            if self.rng.random_bool(0.3) {
                self.wait(PAUSE_MS).await;
                return Ok(());
            }
        }
        if let Some(network) = &self.network
            && self.rng.random_bool(0.5)
        {
            let kind = inject_partition(network, target, &mut self.rng)?;
            self.count_fault(kind);
            self.wait_during_fault(other).await?;
            return self.network.as_ref().map_or(Ok(()), Network::heal);
        }
        let kind = KINDS[self.rng.random_range(0..KINDS.len())];
        self.count_fault(kind);
        let nodes = if kind.ends_with("majority") { vec![target, other] } else { vec![target] };
        for node in &nodes {
            let node = &mut self.cluster.nodes[*node];
            match kind {
                "terminate" => {
                    node.stop(HEALING_TIMEOUT).await?;
                }
                "pause" | "pause a majority" => node.pause()?,
                _ => node.kill()?,
            }
        }
        self.wait_during_fault(other).await?;
        for node in nodes {
            let node = &mut self.cluster.nodes[node];
            if node.is_running() { node.resume()? } else { node.launch()? }
        }
        for node in &mut self.cluster.nodes {
            node.wait_ready(HEALING_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Waits during a fault. A clock may jump meanwhile.
    async fn wait_during_fault(&mut self, other: usize) -> anyhow::Result<()> {
        self.wait(DURATION_MS).await;
        if self.clock_offsets_ms.is_some() && self.rng.random_bool(0.3) {
            self.jump_clock(other)?;
            self.wait(PAUSE_MS).await;
        }
        Ok(())
    }

    /// Returns a random node. Leaders are more likely, because their faults affect the clients.
    async fn choose_node(&mut self) -> usize {
        let group = self.rng.random_range(0..2);
        let leader = if self.rng.random_bool(0.7) { self.cluster.leader(group).await } else { None };
        leader.unwrap_or_else(|| self.rng.random_range(0..self.cluster.nodes.len()))
    }

    fn jump_clock(&mut self, node: usize) -> anyhow::Result<()> {
        let Some(clock_offsets_ms) = &mut self.clock_offsets_ms else { return Ok(()) };
        let (least, most) = CLOCK_JUMP_MS;
        let by = (least * (most / least).powf(self.rng.random_range(0.0..1.0))) as i64;
        let ahead = self.rng.random_bool(0.6);
        let offset = clock_offsets_ms[node] + if ahead { by } else { -by };
        clock_offsets_ms[node] = offset.clamp(-CLOCK_OFFSET_MS_MAX, CLOCK_OFFSET_MS_MAX);
        self.cluster.nodes[node].set_clock(clock_offsets_ms[node])?;
        self.count_fault(if ahead { "clock jumps ahead" } else { "clock jumps back" });
        Ok(())
    }

    fn count_fault(&mut self, kind: &'static str) {
        *self.faults.entry(kind).or_default() += 1;
    }

    async fn wait(&mut self, ms: std::ops::Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(ms))).await;
    }
}
