//! A tenant that uses as much as it can, alongside one that works normally (INV-TENANT).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::ensure;
use futures::FutureExt;
use hearth_client::{ClaimStatus, Client, ClientConfig};
use hearth_harness::TIMEOUT;
use hearth_harness::blocks::{chain, get_all, put_all};
use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::{AckLevel, Priority, Retention, v1};

use super::connection::{AttackScript, Attacker, hello};
use super::target::{Encryption, TargetNode, TargetPort, eventually};
use super::{AttackerRuntime, TrafficResult, measure_traffic};

const BLOCK_BYTES: usize = 256 << 10;
const CHAIN_BLOCKS: usize = 16;
/// Chains that the modest tenant reads in turn.
const READ_CHAINS: u64 = 4;
/// Chains that the modest tenant puts at the start. It never reads the second half of them.
const MODEST_CHAINS: u64 = 2 * READ_CHAINS;
/// Operations of the modest tenant on one connection.
const OPERATIONS_PER_CLIENT: u64 = 8;
/// The quota of the greedy tenant, and the pin quota of each tenant.
pub const QUOTA_BYTES: u64 = 128 << 20;
/// Chains that the greedy tenant puts at least: 1 GiB, which is more than the memory and the disk of the node.
const GREEDY_CHAINS: u64 = 256;
const GREEDY_CONNECTIONS: usize = 4_500;
/// Numbers of concurrent puts, pins and claims of the greedy tenant.
const GREEDY_TASKS: [(GreedyCall, usize); 3] =
    [(GreedyCall::Put, 4), (GreedyCall::Pin, 4), (GreedyCall::Claim, 32)];
/// Lifetime of all pins and claims: the longest that a claim can have, so that none expires during the run.
const GRANT_TTL: Duration = Duration::from_secs(600);

/// Call counts for one kind of call.
#[derive(Debug, Clone, Copy)]
pub struct CallCounts {
    /// Calls that the node has accepted.
    pub accepted: u64,
    /// Calls that were started.
    pub attempted: u64,
}

/// How a tenant fares beside a greedy one.
#[derive(Debug, Clone, Copy)]
pub struct TenantResult {
    /// The greedy tenant's puts of chains.
    pub greedy_puts: CallCounts,
    /// The greedy tenant's pins of absent blocks.
    pub greedy_pins: CallCounts,
    /// The greedy tenant's claims.
    pub greedy_claims: CallCounts,
    /// Connections that the greedy tenant has opened.
    pub greedy_connections: u64,
    /// Bytes of the greedy tenant on the disk at the end.
    pub greedy_disk_bytes: u64,
    /// Part of the modest tenant's gets that were hits.
    pub hit_rate: f64,
    /// Part of the modest tenant's blocks that are on the disk at the end, including those that it never read.
    pub kept_rate: f64,
    /// Operations of the modest tenant beside the greedy tenant.
    pub traffic: TrafficResult,
    /// The modest tenant's operations before the greedy tenant starts, for comparison.
    pub idle_traffic: TrafficResult,
}

/// Starts a node with two tenants, and measures the modest tenant first alone, and then for `duration` while the greedy one
/// opens connections, puts, pins and claims. Finally restarts the node, and counts the blocks that each tenant has on its
/// disk.
///
/// # Errors
/// The node does not start, returns wrong bytes, or refuses the modest tenant for good.
pub async fn run(duration: Duration) -> anyhow::Result<TenantResult> {
    let mut node = TargetNode::start(Encryption::Tls).await?;
    let operator = Client::new(node.client_config("operator")?)?;
    create_namespaces(&node, &operator).await?;
    let modest_config = node.client_config("namespace/modest")?;
    let greedy_config = node.client_config("namespace/greedy")?;

    let mut modest = ModestTenant::start(modest_config.clone()).await?;
    let idle_traffic = modest.measure(duration / 2).await?;

    let attacker = Attacker::new(None);
    let calling_runtime = AttackerRuntime::start()?;
    let connecting_runtime = AttackerRuntime::start()?;
    let address = node.address(TargetPort::Blocks, greedy_config.tls.clone());
    let idle_after_hello: AttackScript = |connection| connection.stall_after(hello()).boxed();
    connecting_runtime.spawn(Arc::clone(&attacker).run(address, GREEDY_CONNECTIONS, idle_after_hello));
    // The measurement starts when the node has no free connections, or on a busy machine somewhat earlier.
    wait_for_connections(&attacker, 2 * duration).await;

    let greedy = Arc::new(GreedyTenant::default());
    let greedy_client = Client::new(greedy_config.clone())?;
    greedy.spawn_calls(&calling_runtime, &greedy_client);
    let traffic = modest.measure(duration).await?;
    let hit_rate = modest.hits as f64 / modest.gets as f64;
    drop(calling_runtime);

    // The amount that the greedy tenant puts must not depend on the speed of the machine.
    let greedy_client = Client::new(greedy_config.clone())?;
    while greedy.counts(GreedyCall::Put).attempted < GREEDY_CHAINS {
        greedy.call(&greedy_client, GreedyCall::Put).await;
    }
    let is_served = eventually(async || modest.operate().await).await?;
    ensure!(is_served, "the pins, claims or blocks of the greedy tenant lock out the modest one");
    drop(connecting_runtime);

    // After a crash, only the blocks on disk remain.
    node.process.kill()?;
    node.process.launch()?;
    node.wait_ready().await?;
    let modest_blocks = count_blocks(modest_config, MODEST_CHAINS).await?;
    let greedy_puts = greedy.counts(GreedyCall::Put);
    let greedy_blocks = count_blocks(greedy_config, greedy_puts.attempted).await?;

    Ok(TenantResult {
        greedy_puts,
        greedy_pins: greedy.counts(GreedyCall::Pin),
        greedy_claims: greedy.counts(GreedyCall::Claim),
        greedy_connections: attacker.connections.load(Ordering::Relaxed),
        greedy_disk_bytes: greedy_blocks * BLOCK_BYTES as u64,
        hit_rate,
        kept_rate: modest_blocks as f64 / (MODEST_CHAINS * CHAIN_BLOCKS as u64) as f64,
        traffic,
        idle_traffic,
    })
}

/// Creates the namespaces of both tenants. Only the greedy one has a quota for its blocks.
pub(super) async fn create_namespaces(node: &TargetNode, operator: &Client) -> anyhow::Result<()> {
    for (name, quota_bytes) in [("modest", 0), ("greedy", QUOTA_BYTES)] {
        let spec = v1::NamespaceSpec {
            name: name.to_owned(),
            quota_bytes,
            pin_quota_bytes: QUOTA_BYTES,
            ..Default::default()
        };
        let is_put =
            eventually(async || Ok(operator.admin().put_namespace(spec.clone()).await.is_ok())).await?;
        ensure!(is_put, "cannot create a namespace: {}", node.process.log_tail());
    }
    Ok(())
}

/// Waits until the attacker has opened [`GREEDY_CONNECTIONS`], but no longer than `timeout`.
async fn wait_for_connections(attacker: &Attacker, timeout: Duration) {
    let are_all_open = async || Ok(attacker.connections.load(Ordering::Relaxed) >= GREEDY_CONNECTIONS as u64);
    let _timed_out = tokio::time::timeout(timeout, eventually(are_all_open)).await;
}

/// Returns the number of stored blocks in the first `chains` chains of a tenant.
async fn count_blocks(config: ClientConfig, chains: u64) -> anyhow::Result<u64> {
    let client = Client::new(config)?;
    let mut count = 0;
    for seed in 0..chains {
        let got = get_all(&client, &chain(seed, CHAIN_BLOCKS), BLOCK_BYTES, TIMEOUT).await?;
        count += got.hits.len() as u64;
    }
    Ok(count)
}

/// A tenant that works normally.
pub(super) struct ModestTenant {
    client: Client,
    operations: u64,
    /// Blocks that were requested and received since the start of the last measurement.
    gets: usize,
    hits: usize,
}

impl ModestTenant {
    /// Creates the tenant's client, and puts its chains durably.
    pub(super) async fn start(config: ClientConfig) -> anyhow::Result<Self> {
        let client = Client::new(config)?;
        for seed in 0..MODEST_CHAINS {
            put_all(&client, &chain(seed, CHAIN_BLOCKS), BLOCK_BYTES, AckLevel::Durable).await?;
        }
        Ok(Self { client, operations: 0, gets: 0, hits: 0 })
    }

    /// Repeats the tenant's operation for `duration`, and returns the counts and the latency. `gets` and `hits` cover only
    /// this measurement afterwards.
    async fn measure(&mut self, duration: Duration) -> anyhow::Result<TrafficResult> {
        self.gets = 0;
        self.hits = 0;
        measure_traffic(duration, async || self.operate().await).await
    }

    /// Works like an engine: gets a known prefix, claims and puts the next block, and pins it for a moment. Returns whether
    /// all of that has succeeded. Every few operations it replaces its client, so that it also needs new connections.
    pub(super) async fn operate(&mut self) -> anyhow::Result<bool> {
        self.operations += 1;
        if self.operations.is_multiple_of(OPERATIONS_PER_CLIENT) {
            self.client = Client::new(self.client.config().clone())?;
        }
        let client = &self.client;

        let prefix = chain(self.operations % READ_CHAINS, CHAIN_BLOCKS);
        self.gets += CHAIN_BLOCKS;
        let hits = get_all(client, &prefix, BLOCK_BYTES, TIMEOUT).await?.hits.len();
        self.hits += hits;

        let next_block = chain(u64::MAX - self.operations, 1);
        let claimed = client.claims().claim(&next_block, b"modest", GRANT_TTL, None).await;
        let is_granted = claimed.is_ok_and(|claim| matches!(claim.status, ClaimStatus::Granted(_)));
        if hits != CHAIN_BLOCKS || !is_granted {
            return Ok(false);
        }
        if put_all(client, &next_block, 4 << 10, AckLevel::Host).await.is_err() {
            return Ok(false);
        }

        let pin_id = u128::from(self.operations).to_le_bytes();
        if client.pin(pin_id, &next_block, GRANT_TTL, None).await.is_err() {
            return Ok(false);
        }
        Ok(client.unpin(pin_id, None).await.is_ok())
    }
}

#[derive(Clone, Copy)]
enum GreedyCall {
    /// Puts a chain on the disk, with the highest priority and a pin.
    Put,
    /// Pins up to 4,095 absent blocks after one of a byte. A pin without any stored block is refused.
    Pin,
    /// Claims an absent block, and never puts it.
    Claim,
}

/// Counts of calls, by [`GreedyCall`].
#[derive(Default)]
struct GreedyTenant {
    attempted: [AtomicU64; 3],
    accepted: [AtomicU64; 3],
}

impl GreedyTenant {
    fn counts(&self, kind: GreedyCall) -> CallCounts {
        CallCounts {
            accepted: self.accepted[kind as usize].load(Ordering::Relaxed),
            attempted: self.attempted[kind as usize].load(Ordering::Relaxed),
        }
    }

    /// Starts the tasks of [`GREEDY_TASKS`], which repeat their calls until `runtime` is dropped.
    fn spawn_calls(self: &Arc<Self>, runtime: &AttackerRuntime, client: &Client) {
        for (kind, task_count) in GREEDY_TASKS {
            for _ in 0..task_count {
                runtime.spawn(Arc::clone(self).repeat_call(client.clone(), kind));
            }
        }
    }

    async fn repeat_call(self: Arc<Self>, client: Client, kind: GreedyCall) {
        loop {
            self.call(&client, kind).await;
        }
    }

    /// Makes one call of this `kind` with blocks that no earlier call has used. Counts the attempt, and whether the node
    /// has accepted it.
    async fn call(&self, client: &Client, kind: GreedyCall) {
        let number = self.attempted[kind as usize].fetch_add(1, Ordering::Relaxed);
        // Each kind has chains and pins of its own. The seeds of the puts count from zero, as `count_blocks` expects.
        let seed = ((kind as u64) << 32) | number;
        let pin_id = u128::from(seed).to_le_bytes();

        let is_accepted = match kind {
            GreedyCall::Put => {
                let chain = chain(seed, CHAIN_BLOCKS);
                let is_stored = put_all(client, &chain, BLOCK_BYTES, AckLevel::Durable).await.is_ok();
                let retention = Retention { priority: Priority::MAX, duration_ms: None };
                let _refused = client.set_retention(&chain, retention, None).await;
                let _refused = client.pin(pin_id, &chain, GRANT_TTL, None).await;
                is_stored
            }
            GreedyCall::Pin => {
                let _refused = put_all(client, &chain(seed, 1), 1, AckLevel::Host).await;
                // The lengths are the powers of two from 4,096 down to 1.
                let block_count = CHAIN_BLOCKS_MAX >> (seed % 13);
                client.pin(pin_id, &chain(seed, block_count), GRANT_TTL, None).await.is_ok()
            }
            GreedyCall::Claim => {
                client.claims().claim(&chain(seed, 1), b"greedy", GRANT_TTL, None).await.is_ok()
            }
        };
        if is_accepted {
            self.accepted[kind as usize].fetch_add(1, Ordering::Relaxed);
        }
    }
}
