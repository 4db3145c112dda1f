//! The load: tasks that put and get blocks with known bytes, and record every durable acknowledgement.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_client::{Client, PutOptions, PutResult};
use hearth_proto::{AckLevel, NodeId};
use hearth_tests::blocks::{blocks, chain, get_all};
use hearth_tests::measure_overrun;
use parking_lot::Mutex;
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use tokio_util::sync::CancellationToken;

use super::findings::FindingsRecorder;

/// Number of blocks in a chain.
pub(crate) const CHAIN_BLOCKS: usize = 16;
/// Size of a block.
pub(crate) const BLOCK_BYTES: usize = 32 << 10;
/// Number of chains.
const CHAINS: u64 = 1_000;

/// A durable acknowledgement.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DurableAck {
    /// The node that acknowledged the put.
    pub(crate) node: NodeId,
    /// Whether the node had the block already.
    pub(crate) existed: bool,
    /// When the acknowledgement arrived.
    pub(crate) at: Instant,
}

/// The latest durable acknowledgement of each block of a chain.
pub(crate) type ChainAcks = [Option<DurableAck>; CHAIN_BLOCKS];

/// The durable acknowledgements of all chains, by chain seed.
#[derive(Debug, Default)]
pub(crate) struct DurableAcks(Mutex<BTreeMap<u64, ChainAcks>>);

impl DurableAcks {
    fn record(&self, seed: u64, index: usize, durable_ack: DurableAck) {
        self.0.lock().entry(seed).or_default()[index] = Some(durable_ack);
    }

    /// Forgets the acknowledgements of a node whose disk is lost.
    pub(crate) fn forget_node(&self, node: u64) {
        let mut durable_acks = self.0.lock();
        for ack in durable_acks.values_mut().flatten() {
            ack.take_if(|ack| ack.node == NodeId(node));
        }
    }

    /// Returns the acknowledgements until now, by chain seed.
    pub(crate) fn all(&self) -> Vec<(u64, ChainAcks)> {
        let durable_acks = self.0.lock();
        durable_acks.iter().map(|(seed, blocks)| (*seed, *blocks)).collect()
    }
}

/// Runs one task of the load until it is cancelled.
pub(crate) async fn load(
    client: Client,
    mut rng: ChaCha8Rng,
    recorder: Arc<FindingsRecorder>,
    durable_acks: Arc<DurableAcks>,
    stop: CancellationToken,
) {
    while !stop.is_cancelled() {
        // An engine computes between its calls. Without a pause, the immediate misses of a dead cluster would
        // occupy the threads on which the timeouts of other calls run.
        tokio::time::sleep(Duration::from_millis(rng.random_range(1..5))).await;
        let seed = rng.random_range(0..CHAINS);
        let timeout = Duration::from_millis(rng.random_range(200..1_000));
        if rng.random_bool(0.3) {
            let ack = if rng.random_bool(0.5) { AckLevel::Durable } else { AckLevel::Host };
            put(&client, seed, ack, timeout, &recorder, &durable_acks).await;
        } else {
            get(&client, seed, timeout, &recorder).await;
        }
    }
}

async fn put(
    client: &Client,
    seed: u64,
    ack: AckLevel,
    timeout: Duration,
    recorder: &FindingsRecorder,
    durable_acks: &DurableAcks,
) {
    let chain = chain(seed, CHAIN_BLOCKS);
    let payload = blocks(&chain, BLOCK_BYTES);
    let options = PutOptions { ack, timeout: Some(timeout) };
    let (overrun, results) = measure_overrun(timeout, client.put(&chain, &payload, options)).await;
    match results {
        Ok(results) => {
            recorder.check_deadline("put", timeout, overrun);
            for (index, result) in results.iter().enumerate() {
                match result {
                    PutResult::Stored { node, existed, .. } => {
                        recorder.record_stored();
                        if ack == AckLevel::Durable {
                            durable_acks.record(
                                seed,
                                index,
                                DurableAck { node: *node, existed: *existed, at: Instant::now() },
                            );
                        }
                    }
                    PutResult::NotStored(reason) => recorder.record_not_stored(reason.as_str()),
                }
            }
        }
        Err(error) => recorder.record_violation(format!("INV-HARMLESS: a put failed: {error}")),
    }
}

async fn get(client: &Client, seed: u64, timeout: Duration, recorder: &FindingsRecorder) {
    match get_all(client, &chain(seed, CHAIN_BLOCKS), BLOCK_BYTES, timeout).await {
        Ok(got) => {
            recorder.check_deadline("get", timeout, got.overrun);
            got.hits.iter().for_each(|_| recorder.record_hit());
            got.misses.iter().for_each(|(_, reason)| recorder.record_miss(reason.as_str()));
        }
        Err(error) => recorder.record_violation(format!("INV-BYTES: {error}")),
    }
}
