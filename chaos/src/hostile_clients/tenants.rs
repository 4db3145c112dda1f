//! A tenant that uses as much as it can, beside one that works normally (INV-TENANT).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::ensure;
use futures::FutureExt;
use hearth_client::{ClaimStatus, Client, ClientConfig};
use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::{AckLevel, Priority, Retention, v1};
use hearth_tests::TIMEOUT;
use hearth_tests::blocks::{chain, get_all, put_all};

use super::attacks::hello;
use super::connection::Attacker;
use super::target::{TargetNode, TargetPort, eventually};
use super::{AttackerRuntime, OPERATION_INTERVAL, OPERATION_TIMEOUT, TrafficResult, measure};

const BLOCK_BYTES: usize = 256 << 10;
const CHAIN_BLOCKS: usize = 16;
/// Chains that the modest tenant reads in turn. It has the same number of others that it does not read.
const CHAINS: u64 = 4;
/// Operations of the modest tenant on one connection.
const OPERATIONS_PER_CLIENT: u64 = 8;
/// The quota of the greedy tenant, and the pin quota of each tenant.
pub const QUOTA_BYTES: u64 = 128 << 20;
/// Chains that the greedy tenant puts at least: 1 GiB, which is more than the memory and the disk of the node.
const GREEDY_CHAINS: u64 = 256;
const GREEDY_CONNECTIONS: usize = 4_500;
const LONG: Duration = Duration::from_secs(600);

/// How a tenant fares beside a greedy one.
#[derive(Debug, Clone, Copy)]
pub struct TenantResult {
    /// Accepted and attempted chains, pins and claims of the greedy tenant.
    pub greedy_calls: [(u64, u64); 3],
    /// Connections that it has opened.
    pub greedy_connections: u64,
    /// Bytes of the greedy tenant on the disk at the end.
    pub greedy_disk_bytes: u64,
    /// Part of the modest tenant's gets that were hits.
    pub hit_rate: f64,
    /// Part of its blocks that are on the disk at the end, including those that it never read.
    pub kept_rate: f64,
    /// Operations of the other tenant beside the greedy tenant.
    pub traffic: TrafficResult,
    /// The tenant's operations before the greedy tenant starts, for comparison.
    pub idle_traffic: TrafficResult,
}

/// Measures a tenant beside a greedy one on the same node, for `duration`.
///
/// # Errors
/// The node does not start, returns wrong bytes, or refuses the modest tenant for good.
pub async fn run(duration: Duration) -> anyhow::Result<TenantResult> {
    let mut node = TargetNode::start(true).await?;
    let operator = Client::new(node.client_config("operator")?)?;
    for (name, quota_bytes) in [("modest", 0), ("greedy", QUOTA_BYTES)] {
        let spec = v1::NamespaceSpec {
            name: name.to_owned(),
            quota_bytes,
            pin_quota_bytes: QUOTA_BYTES,
            ..Default::default()
        };
        let is_put = eventually(async || Ok(operator.put_namespace(spec.clone()).await.is_ok())).await?;
        ensure!(is_put, "cannot create a namespace: {}", node.process.log_tail());
    }
    let (config, greedy_config) =
        (node.client_config("namespace/modest")?, node.client_config("namespace/greedy")?);
    let mut modest = ModestTenant { client: Client::new(config.clone())?, operations: 0, gets: 0, hits: 0 };
    for seed in 0..2 * CHAINS {
        put_all(&modest.client, &chain(seed, CHAIN_BLOCKS), BLOCK_BYTES, AckLevel::Durable).await?;
    }
    let idle_traffic = modest.measure(duration / 2).await?;

    let (greedy, attacker) = (Arc::new(GreedyTenant::default()), Attacker::new(None));
    let (runtime, connecting) = (AttackerRuntime::start()?, AttackerRuntime::start()?);
    let address = node.address(TargetPort::Blocks, greedy_config.tls.clone());
    connecting
        .spawn(Arc::clone(&attacker).run(address, GREEDY_CONNECTIONS, |c| c.stall_after(hello()).boxed()));
    // The measurement begins when the node has no free connections, or on a busy machine somewhat earlier.
    let all_open =
        eventually(async || Ok(attacker.connections.load(Ordering::Relaxed) >= GREEDY_CONNECTIONS as u64));
    let _late = tokio::time::timeout(2 * duration, all_open).await;
    let client = Client::new(greedy_config.clone())?;
    for kind in [&[GreedyCall::Put; 4][..], &[GreedyCall::Pin; 4], &[GreedyCall::Claim; 32]].concat() {
        let (greedy, client) = (Arc::clone(&greedy), client.clone());
        runtime.spawn(async move {
            loop {
                greedy.call(&client, kind).await;
            }
        });
    }
    let traffic = modest.measure(duration).await?;
    let hit_rate = modest.hits as f64 / modest.gets as f64;
    drop(runtime);

    // The amount must not depend on the speed of the machine.
    let client = Client::new(greedy_config.clone())?;
    while greedy.attempts(GreedyCall::Put) < GREEDY_CHAINS {
        greedy.call(&client, GreedyCall::Put).await;
    }
    let is_served = eventually(async || modest.operate().await).await?;
    ensure!(is_served, "the pins, claims or blocks of the greedy tenant lock out the modest one");
    drop(connecting);
    // Only the blocks on disk remain.
    node.process.kill()?;
    node.process.launch()?;
    node.wait_ready().await?;
    let kept = count_blocks(config, 2 * CHAINS).await?;
    Ok(TenantResult {
        greedy_calls: [GreedyCall::Put, GreedyCall::Pin, GreedyCall::Claim]
            .map(|kind| (greedy.accepted[kind as usize].load(Ordering::Relaxed), greedy.attempts(kind))),
        greedy_connections: attacker.connections.load(Ordering::Relaxed),
        greedy_disk_bytes: count_blocks(greedy_config, greedy.attempts(GreedyCall::Put)).await?
            * BLOCK_BYTES as u64,
        hit_rate,
        kept_rate: kept as f64 / (2 * CHAINS * CHAIN_BLOCKS as u64) as f64,
        traffic,
        idle_traffic,
    })
}

/// Returns the number of stored blocks in the first `chains` chains of a tenant.
async fn count_blocks(config: ClientConfig, chains: u64) -> anyhow::Result<u64> {
    let (client, mut count) = (Client::new(config)?, 0);
    for seed in 0..chains {
        count += get_all(&client, &chain(seed, CHAIN_BLOCKS), BLOCK_BYTES, TIMEOUT).await?.hits.len() as u64;
    }
    Ok(count)
}

struct ModestTenant {
    client: Client,
    operations: u64,
    gets: usize,
    hits: usize,
}

impl ModestTenant {
    async fn measure(&mut self, duration: Duration) -> anyhow::Result<TrafficResult> {
        (self.gets, self.hits) = (0, 0);
        measure(duration, OPERATION_INTERVAL, OPERATION_TIMEOUT, async || self.operate().await).await
    }

    /// Works like an engine: gets a known prefix, claims and puts the next block, and pins it for a moment.
    async fn operate(&mut self) -> anyhow::Result<bool> {
        self.operations += 1;
        if self.operations.is_multiple_of(OPERATIONS_PER_CLIENT) {
            self.client = Client::new(self.client.config().clone())?;
        }
        let (client, known) = (&self.client, chain(self.operations % CHAINS, CHAIN_BLOCKS));
        self.gets += CHAIN_BLOCKS;
        let hits = get_all(client, &known, BLOCK_BYTES, TIMEOUT).await?.hits.len();
        self.hits += hits;
        let (next, pin_id) =
            (chain(u64::MAX - self.operations, 1), u128::from(self.operations).to_le_bytes());
        let claimed = client.claim(&next, b"modest", LONG, None).await;
        Ok(hits == CHAIN_BLOCKS
            && claimed.is_ok_and(|claim| matches!(claim.status, ClaimStatus::Granted(_)))
            && put_all(client, &next, 4 << 10, AckLevel::Host).await.is_ok()
            && client.pin(pin_id, &next, LONG, None).await.is_ok()
            && client.unpin(pin_id, None).await.is_ok())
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
    fn attempts(&self, kind: GreedyCall) -> u64 {
        self.attempted[kind as usize].load(Ordering::Relaxed)
    }

    async fn call(&self, client: &Client, kind: GreedyCall) {
        let seed = self.attempted[kind as usize].fetch_add(1, Ordering::Relaxed) | (kind as u64) << 32;
        let pin_id = u128::from(seed).to_le_bytes();
        let is_accepted = match kind {
            GreedyCall::Put => {
                let chain = chain(seed, CHAIN_BLOCKS);
                let is_stored = put_all(client, &chain, BLOCK_BYTES, AckLevel::Durable).await.is_ok();
                let retention = Retention { priority: Priority::MAX, duration_ms: None };
                let _refused = client.set_retention(&chain, retention, None).await;
                let _refused = client.pin(pin_id, &chain, LONG, None).await;
                is_stored
            }
            GreedyCall::Pin => {
                let _refused = put_all(client, &chain(seed, 1), 1, AckLevel::Host).await;
                client.pin(pin_id, &chain(seed, CHAIN_BLOCKS_MAX >> (seed % 13)), LONG, None).await.is_ok()
            }
            GreedyCall::Claim => client.claim(&chain(seed, 1), b"greedy", LONG, None).await.is_ok(),
        };
        self.accepted[kind as usize].fetch_add(is_accepted.into(), Ordering::Relaxed);
    }
}
