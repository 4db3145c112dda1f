//! The common interface for the compared systems, and the test blocks that they share.

pub(super) mod hearth;
pub(super) mod limits;
pub(crate) mod tcp_peer;

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::BoxFuture;
use hearth_harness::blocks::chain;
use hearth_proto::BlockKey;
use hearth_workload::content;

use crate::measure::TransferSample;

/// Numbered blocks of one size, whose contents are derived from their keys.
#[derive(Clone)]
pub(super) struct TestBlocks {
    keys: Vec<BlockKey>,
    pub(super) block_bytes: usize,
}

impl TestBlocks {
    /// Creates blocks whose keys this process has not used before.
    pub(super) fn new(count: usize, block_bytes: usize) -> Self {
        static NEXT_SEED: AtomicU64 = AtomicU64::new(0);
        Self { keys: chain(NEXT_SEED.fetch_add(1, Ordering::Relaxed), count).keys().to_vec(), block_bytes }
    }

    pub(super) fn count(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn key(&self, number: usize) -> BlockKey {
        self.keys[number]
    }

    /// Returns the blocks `numbers`, which are then numbered from zero.
    fn slice(&self, numbers: Range<usize>) -> Self {
        Self { keys: self.keys[numbers].to_vec(), block_bytes: self.block_bytes }
    }

    fn total_bytes(&self) -> u64 {
        (self.count() * self.block_bytes) as u64
    }

    /// Generates the contents of the blocks `numbers`.
    pub(super) fn payloads(&self, numbers: Range<usize>) -> Vec<Vec<u8>> {
        let mut payloads = Vec::with_capacity(numbers.len());
        for key in &self.keys[numbers] {
            let mut payload = vec![0; self.block_bytes];
            content::fill(key, &mut payload);
            payloads.push(payload);
        }
        payloads
    }

    /// Returns whether every byte is that of block `number`.
    pub(super) fn is_correct(&self, number: usize, bytes: &[u8]) -> bool {
        content::verify(&self.keys[number], self.block_bytes, bytes).is_ok()
    }
}

/// A system that stores blocks and returns them.
///
/// The returned times are those of the client, without preparation and verification.
pub(super) trait BlockTransport {
    /// Returns the process whose CPU time counts in addition to that of the client.
    fn server_process_id(&self) -> Option<u32>;

    /// Finds the stored blocks `numbers` in one call.
    fn lookup(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<TransferSample>>;

    /// Gets the stored blocks `numbers` in one call.
    fn get(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<TransferSample>>;

    /// Puts `count` new blocks in one call.
    fn put(&mut self, count: usize) -> BoxFuture<'_, anyhow::Result<TransferSample>>;

    /// Reads back and verifies the blocks that were put since the last call.
    fn verify_puts(&mut self) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Returns the number of blocks that were received with wrong bytes.
    fn wrong_blocks(&self) -> u64 {
        0
    }
}
