//! Interface of all compared systems, and the test blocks that they share.

pub(super) mod hearth;
pub(super) mod limits;
pub(crate) mod tcp_peer;

use std::ops::Range;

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
    /// Creates blocks whose keys differ from those of all other seeds.
    pub(super) fn new(seed: u64, count: usize, block_bytes: usize) -> Self {
        Self { keys: chain(0xFAB0 + seed, count).keys().to_vec(), block_bytes }
    }

    pub(super) fn count(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn key(&self, number: usize) -> BlockKey {
        self.keys[number]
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

/// One of the two sets of [`TestBlocks`] that a system is measured with.
#[derive(Clone, Copy)]
enum BlockSet {
    /// The blocks that are stored before the measurement, and that gets read.
    Stored,
    /// The blocks that puts add. They are read only to verify them.
    New,
}

/// A system that stores blocks and returns them.
///
/// The returned times are those of the client, without preparation and verification.
pub(super) trait BlockTransport {
    fn name(&self) -> &str;

    /// Returns the processes whose processor time counts in addition to that of the client.
    fn server_process_ids(&self) -> Vec<u32>;

    /// Gets the stored blocks `numbers`, all at the same time, and returns the times for that. The sample has no bytes,
    /// because the caller counts them.
    fn get(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<TransferSample>>;

    /// Puts the new blocks `numbers`, all at the same time, and returns the times for that in a sample without bytes.
    /// Returns `None` if the system does not support puts.
    fn put(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<Option<TransferSample>>>;

    /// Reads back and verifies the blocks that were put since the last call, and removes them so that they can be put
    /// again. Wrong blocks are no error: `take_wrong_blocks` returns their number.
    fn verify_puts(&mut self) -> BoxFuture<'_, anyhow::Result<()>>;

    /// Returns the number of blocks with wrong bytes since the last call.
    fn take_wrong_blocks(&mut self) -> u64;
}
