//! Blocks whose bytes are derived from their keys, so that every get can be checked byte for byte.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use hearth_client::{
    BlockBuf, Chain, Client, GetOptions, GetResult, MissReason, PutBlock, PutOptions, PutResult,
    TransportKind,
};
use hearth_proto::{AckLevel, BlockKey, LayoutId, NodeId, PrefixHash, Tier};

use crate::deadline::{POLL_INTERVAL, TIMEOUT, measure_overrun};

/// Returns a chain of `count` blocks, which is different for each `seed`.
///
/// # Panics
/// `count` is not between 1 and 4,096.
pub fn chain(seed: u64, count: usize) -> Chain {
    chain_in(LayoutId([0x7e; 32]), seed, count)
}

/// Returns a chain of `count` blocks in `layout`, which is different for each `seed`.
///
/// # Panics
/// `count` is not between 1 and 4,096.
pub fn chain_in(layout: LayoutId, seed: u64, count: usize) -> Chain {
    let mut keys = Vec::with_capacity(count);
    for index in 0..count as u64 {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&seed.to_le_bytes());
        bytes[8..].copy_from_slice(&index.to_le_bytes());
        let prefix = PrefixHash::new(&bytes).expect("16 bytes are a prefix hash");
        keys.push(BlockKey::derive(layout, &prefix));
    }
    Chain::from_keys(keys).expect("the count is within the limits")
}

/// Returns a put for each block of a chain. Its `len` bytes are derived from the block's key, so that `get_all` can verify
/// them.
pub fn blocks(chain: &Chain, len: usize) -> Vec<PutBlock> {
    let mut blocks = Vec::with_capacity(chain.len());
    for (index, key) in chain.keys().iter().enumerate() {
        let mut payload = vec![0; len];
        hearth_content::fill(key, &mut payload);
        blocks.push(PutBlock::new(index, payload));
    }
    blocks
}

/// Puts every block of a chain with `len` bytes, and returns the nodes that store them. The put is sent once. On a busy
/// machine, it needs a client with the timeouts of [`client_config`](crate::client_config).
///
/// # Errors
/// A block is not stored.
pub async fn put_all(
    client: &Client,
    chain: &Chain,
    len: usize,
    ack: AckLevel,
) -> anyhow::Result<BTreeSet<NodeId>> {
    let options = PutOptions { ack, timeout: Some(TIMEOUT) };
    let results = client.put(chain, &blocks(chain, len), options).await?;

    let mut nodes = BTreeSet::new();
    for (index, result) in results.iter().enumerate() {
        match result {
            PutResult::Stored { node, .. } => nodes.insert(*node),
            PutResult::NotStored(reason) => {
                let failures = client.diagnostics().failures();
                bail!("block {index} of {} was not stored: {reason:?}, after {failures:?}", results.len())
            }
        };
    }
    Ok(nodes)
}

/// The result of reading and verifying a chain.
#[derive(Debug, Default)]
pub struct ChainGetResult {
    /// The index of each block that was received with the correct bytes, and the tier that had it.
    pub hits: Vec<(usize, Tier)>,
    /// The transports that transferred the hits.
    pub transports: BTreeSet<TransportKind>,
    /// The index of each missing block, and the reason.
    pub misses: Vec<(usize, MissReason)>,
    /// Time by which the lookup and the get together exceeded their deadline, measured by [`measure_overrun`].
    pub overrun: Duration,
}

/// Looks up a chain and gets every block, both within `timeout`. Checks that each hit has the `len` bytes that `blocks` gives
/// it. A missing block is reported in the result, not as an error.
///
/// # Errors
/// A byte is wrong, or a block completes twice or never (INV-BYTES).
pub async fn get_all(
    client: &Client,
    chain: &Chain,
    len: usize,
    timeout: Duration,
) -> anyhow::Result<ChainGetResult> {
    let (overrun, result) = measure_overrun(timeout, get_and_verify(client, chain, len, timeout)).await;
    let mut got = result?;
    got.overrun = overrun;
    Ok(got)
}

/// Waits until the client's node lists every block of a chain, and then calls [`get_all`] once. A node may learn of a block
/// on another node only after the put has returned. Blocks that are still not listed after [`TIMEOUT`] are misses.
///
/// # Errors
/// The errors of [`get_all`].
pub async fn get_when_listed(client: &Client, chain: &Chain, len: usize) -> anyhow::Result<ChainGetResult> {
    let deadline = Instant::now() + TIMEOUT;
    while client.locate(chain, Some(TIMEOUT)).await.held_prefix() < chain.len() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    get_all(client, chain, len, TIMEOUT).await
}

/// Looks up a chain and gets its blocks, both within one `timeout`, and verifies the results.
async fn get_and_verify(
    client: &Client,
    chain: &Chain,
    len: usize,
    timeout: Duration,
) -> anyhow::Result<ChainGetResult> {
    let started = Instant::now();
    let lookup = client.lookup(chain, Some(timeout)).await;
    let options = GetOptions::with_timeout(timeout.saturating_sub(started.elapsed()));

    let buffers = (0..chain.len()).map(|index| (index, BlockBuf::with_capacity(len))).collect();
    let mut got = ChainGetResult::default();
    let mut wrong_index = None;
    let get = client.get(&lookup, buffers, options, |index, result| match result {
        GetResult::Hit(hit) => {
            if hearth_content::verify(&chain.keys()[index], len, hit.buffer.as_slice()).is_err() {
                wrong_index = Some(index);
            }
            got.hits.push((index, hit.tier));
            got.transports.insert(hit.transport);
        }
        GetResult::Miss { reason, .. } => got.misses.push((index, reason)),
    });
    get.await.context("the request is well formed")?;

    if let Some(index) = wrong_index {
        bail!("block {index} has wrong bytes");
    }
    ensure_each_completed_once(&got, chain.len())?;
    Ok(got)
}

/// Verifies that each of `block_count` blocks is either one hit or one miss.
fn ensure_each_completed_once(got: &ChainGetResult, block_count: usize) -> anyhow::Result<()> {
    let hit_indexes = got.hits.iter().map(|&(index, _)| index);
    let miss_indexes = got.misses.iter().map(|&(index, _)| index);
    let mut completed: Vec<usize> = hit_indexes.chain(miss_indexes).collect();
    completed.sort_unstable();

    let requested: Vec<usize> = (0..block_count).collect();
    if completed != requested {
        bail!("{block_count} blocks were requested and these completed: {completed:?}");
    }
    Ok(())
}
