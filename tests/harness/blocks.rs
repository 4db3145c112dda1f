//! Blocks whose bytes are derived from their keys, so that every get can be checked byte for byte.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use hearth_client::{
    BlockBuf, Chain, Client, GetOptions, GetResult, MissReason, NotStoredReason, PutBlock, PutOptions,
    PutResult, TransportKind,
};
use hearth_proto::{AckLevel, BlockKey, LayoutId, NodeId, PrefixHash, Tier};
use hearth_workload::content;

use crate::deadline::{TIMEOUT, measure_overrun};

/// Returns a chain of `count` blocks, which is different for each `seed`.
///
/// # Panics
/// `count` is not between 1 and 4,096.
pub fn chain(seed: u64, count: usize) -> Chain {
    chain_in(LayoutId([0x7e; 32]), seed, count)
}

/// Like [`chain`], in another layout.
///
/// # Panics
/// `count` is not between 1 and 4,096.
pub fn chain_in(layout: LayoutId, seed: u64, count: usize) -> Chain {
    let keys = (0..count as u64)
        .map(|index| {
            let mut bytes = [0; 16];
            bytes[..8].copy_from_slice(&seed.to_le_bytes());
            bytes[8..].copy_from_slice(&index.to_le_bytes());
            let prefix = PrefixHash::new(&bytes).expect("16 bytes are a prefix hash");
            BlockKey::derive(layout, &prefix)
        })
        .collect();
    Chain::from_keys(keys).expect("the count is within the limits")
}

/// Returns the payloads of a chain's blocks, `len` bytes each.
pub fn blocks(chain: &Chain, len: usize) -> Vec<PutBlock> {
    let block = |(index, key): (usize, &BlockKey)| {
        let mut payload = vec![0; len];
        content::fill(key, &mut payload);
        PutBlock::new(index, payload)
    };
    chain.keys().iter().enumerate().map(block).collect()
}

/// Puts every block of a chain and returns the nodes that store them. Puts without an answer are repeated, because
/// nodes on a busy machine may accept connections too late.
///
/// # Errors
/// A block is not stored.
pub async fn put_all(
    client: &Client,
    chain: &Chain,
    len: usize,
    ack: AckLevel,
) -> anyhow::Result<BTreeSet<NodeId>> {
    let (options, until) = (PutOptions { ack, timeout: Some(TIMEOUT) }, Instant::now() + TIMEOUT);
    let blocks = blocks(chain, len);
    let unanswered = [NotStoredReason::Unreachable, NotStoredReason::Unknown].map(PutResult::NotStored);
    let mut results = client.put(chain, &blocks, options).await?;
    while results.iter().any(|result| unanswered.contains(result)) && Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(20)).await;
        results = client.put(chain, &blocks, options).await?;
    }
    let node_of = |(index, result): (usize, &PutResult)| match result {
        PutResult::Stored { node, .. } => Ok(*node),
        PutResult::NotStored(why) => bail!("block {index} of {} was not stored: {why:?}", results.len()),
    };
    results.iter().enumerate().map(node_of).collect()
}

/// The result of a verified get of a chain.
#[derive(Debug, Default)]
pub struct ChainGetResult {
    /// Blocks received with the correct bytes, and the tier that had them.
    pub hits: Vec<(usize, Tier)>,
    /// The transports that transferred them.
    pub transports: BTreeSet<TransportKind>,
    /// Missing blocks, and the reasons.
    pub misses: Vec<(usize, MissReason)>,
    /// Time by which the lookup and the get together exceeded their deadline, measured by [`measure_overrun`].
    pub overrun: Duration,
}

/// Looks up a chain, gets every block and checks every byte.
///
/// # Errors
/// A byte is wrong, or a block completes twice or never (INV-BYTES).
pub async fn get_all(
    client: &Client,
    chain: &Chain,
    len: usize,
    timeout: Duration,
) -> anyhow::Result<ChainGetResult> {
    let (overrun, got) = measure_overrun(timeout, get_and_verify(client, chain, len, timeout)).await;
    Ok(ChainGetResult { overrun, ..got? })
}

/// Like [`get_all`], but repeated for up to [`TIMEOUT`] until no block is missing. A node may learn of a block on another
/// one only after the put has returned.
///
/// # Errors
/// The errors of [`get_all`].
pub async fn get_until_found(client: &Client, chain: &Chain, len: usize) -> anyhow::Result<ChainGetResult> {
    let until = Instant::now() + TIMEOUT;
    loop {
        let got = get_all(client, chain, len, TIMEOUT).await?;
        if got.misses.is_empty() || Instant::now() > until {
            return Ok(got);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn get_and_verify(
    client: &Client,
    chain: &Chain,
    len: usize,
    timeout: Duration,
) -> anyhow::Result<ChainGetResult> {
    let started = Instant::now();
    let lookup = client.lookup(chain, Some(timeout)).await;
    let left = timeout.saturating_sub(started.elapsed());
    let buffers = (0..chain.len()).map(|index| (index, BlockBuf::with_capacity(len))).collect();
    let mut got = ChainGetResult::default();
    let mut wrong = None;
    client
        .get(&lookup, buffers, GetOptions::with_timeout(left), |index, result| match result {
            GetResult::Hit(hit) => {
                let bytes = hit.buffer.as_slice();
                if content::verify(&chain.keys()[index], len, bytes).is_err() {
                    wrong = Some(index);
                }
                got.hits.push((index, hit.tier));
                got.transports.insert(hit.transport);
            }
            GetResult::Miss { reason, .. } => got.misses.push((index, reason)),
        })
        .await
        .context("the request is well formed")?;
    if let Some(index) = wrong {
        bail!("block {index} has wrong bytes");
    }
    let mut completed: Vec<usize> =
        got.hits.iter().map(|h| h.0).chain(got.misses.iter().map(|m| m.0)).collect();
    completed.sort_unstable();
    if completed != (0..chain.len()).collect::<Vec<_>>() {
        bail!("{} blocks were requested and these completed: {completed:?}", chain.len());
    }
    Ok(got)
}
