//! Interface of all compared systems, one for each file, and the test blocks and clocks that they share.

pub(super) mod hearth;
pub(super) mod limits;
pub(super) mod redis;
pub(crate) mod tcp_peer;

use std::ops::Range;
use std::time::Instant;

use futures::future::BoxFuture;
use hearth_proto::BlockKey;
use hearth_tests::blocks::chain;
use hearth_workload::content;
use rustix::time::{ClockId, clock_gettime};

/// Numbered blocks of one size, whose contents are derived from their keys.
#[derive(Clone)]
pub(super) struct TestBlocks {
    keys: Vec<BlockKey>,
    pub(super) len: usize,
}

impl TestBlocks {
    /// Creates blocks whose keys differ from those of all other seeds.
    pub(super) fn new(seed: u64, count: usize, len: usize) -> Self {
        Self { keys: chain(0xFAB0 + seed, count).keys().to_vec(), len }
    }

    pub(super) fn count(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn key(&self, number: usize) -> BlockKey {
        self.keys[number]
    }

    pub(super) fn payloads(&self, numbers: Range<usize>) -> Vec<Vec<u8>> {
        let payload = |number| {
            let mut bytes = vec![0; self.len];
            content::fill(&self.keys[number], &mut bytes);
            bytes
        };
        numbers.map(payload).collect()
    }

    /// Compares every byte.
    pub(super) fn is_correct(&self, number: usize, bytes: &[u8]) -> bool {
        content::verify(&self.keys[number], self.len, bytes).is_ok()
    }
}

/// Time that an operation took, and processor time of the client process.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClientTime {
    pub(super) wall_s: f64,
    pub(super) cpu_s: f64,
}

/// Measures the time and processor time of this process.
pub(super) struct ClientTimer {
    started: Instant,
    cpu_s: f64,
}

impl ClientTimer {
    pub(super) fn start() -> Self {
        Self { cpu_s: own_cpu_s(), started: Instant::now() }
    }

    pub(super) fn stop(self) -> ClientTime {
        let wall_s = self.started.elapsed().as_secs_f64();
        ClientTime { wall_s, cpu_s: own_cpu_s() - self.cpu_s }
    }
}

fn own_cpu_s() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// A system that stores blocks and returns them.
///
/// The returned times exclude preparation and verification.
pub(super) trait BlockTransport {
    fn name(&self) -> &str;

    /// Returns the process ids of the servers.
    fn server_process_ids(&self) -> Vec<u32>;

    /// Gets stored blocks, all at the same time.
    fn get(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<ClientTime>>;

    /// Stores new blocks, all at the same time. Returns `None` if the system does not support puts.
    fn put(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<Option<ClientTime>>>;

    /// Reads all blocks that were put, verifies and removes them.
    fn verify_puts(&mut self) -> BoxFuture<'_, anyhow::Result<()>>;

    /// Returns the number of blocks with wrong bytes since the last call.
    fn take_wrong_blocks(&mut self) -> u64;
}
