//! Physical limits: a bare stream between two processes, and a copy within one.

use std::hint::black_box;
use std::ops::Range;

use futures::FutureExt;
use futures::future::{BoxFuture, ready};

use super::tcp_peer::{TcpPeer, TcpPeerConnection};
use super::{BlockTransport, TestBlocks};
use crate::measure::{Stopwatch, TransferSample};

/// A bare TCP or TLS stream with one socket and reused buffers.
pub(in crate::fabric) struct BareStream {
    connection: TcpPeerConnection,
    peer_process_id: u32,
    blocks: TestBlocks,
    buffers: Vec<Vec<u8>>,
}

impl BareStream {
    pub(in crate::fabric) fn new(peer: &TcpPeer, blocks: TestBlocks) -> anyhow::Result<Self> {
        Ok(Self {
            connection: peer.connect()?,
            peer_process_id: peer.process_id(),
            blocks,
            buffers: Vec::new(),
        })
    }

    /// Receives as many bytes from the peer as `count` blocks have. The peer sends arbitrary bytes.
    fn receive(&mut self, count: usize) -> anyhow::Result<TransferSample> {
        while self.buffers.len() < count {
            self.buffers.push(vec![0; self.blocks.block_bytes]);
        }
        let buffers = &mut self.buffers[..count];

        let clock = Stopwatch::start();
        self.connection.get(buffers)?;
        let sample = clock.stop((count * self.blocks.block_bytes) as u64);

        // The other systems read the received bytes to verify them, which affects the processor's caches.
        for buffer in buffers {
            black_box(crc32fast::hash(buffer));
        }
        Ok(sample)
    }

    /// Sends `payloads`, and waits until the peer has received them.
    fn send(&mut self, payloads: &[Vec<u8>]) -> anyhow::Result<TransferSample> {
        let clock = Stopwatch::start();
        self.connection.put(payloads)?;
        Ok(clock.stop(payloads.iter().map(|payload| payload.len() as u64).sum()))
    }
}

impl BlockTransport for BareStream {
    fn server_process_id(&self) -> Option<u32> {
        Some(self.peer_process_id)
    }

    /// The limit of a lookup is a round trip that carries its keys.
    fn lookup(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<TransferSample>> {
        let keys = self.blocks.keys[numbers].iter().flat_map(|key| key.0).collect();
        ready(self.send(&[keys])).boxed()
    }

    fn get(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<TransferSample>> {
        ready(self.receive(numbers.len())).boxed()
    }

    fn put(&mut self, count: usize) -> BoxFuture<'_, anyhow::Result<TransferSample>> {
        let payloads = self.blocks.payloads(0..count);
        ready(self.send(&payloads)).boxed()
    }
}

/// Copies blocks within the memory of this process.
pub(in crate::fabric) struct Memcpy {
    memory: Vec<Vec<u8>>,
    blocks: TestBlocks,
    buffers: Vec<Vec<u8>>,
    wrong_blocks: u64,
}

impl Memcpy {
    pub(in crate::fabric) fn new(blocks: TestBlocks) -> Self {
        Self { memory: blocks.payloads(0..blocks.count()), blocks, buffers: Vec::new(), wrong_blocks: 0 }
    }

    /// Copies the blocks `numbers` into reused buffers. Afterwards verifies the copies, and counts the wrong ones.
    fn copy(&mut self, numbers: Range<usize>) -> TransferSample {
        while self.buffers.len() < numbers.len() {
            self.buffers.push(vec![0; self.blocks.block_bytes]);
        }

        let clock = Stopwatch::start();
        for (to, from) in self.buffers.iter_mut().zip(&self.memory[numbers.clone()]) {
            to.copy_from_slice(from);
        }
        let sample = clock.stop((numbers.len() * self.blocks.block_bytes) as u64);

        for (number, buffer) in numbers.zip(&self.buffers) {
            if !self.blocks.is_correct(number, buffer) {
                self.wrong_blocks += 1;
            }
        }
        sample
    }
}

impl BlockTransport for Memcpy {
    fn server_process_id(&self) -> Option<u32> {
        None
    }

    /// A copy needs no lookup.
    fn lookup(&mut self, _: Range<usize>) -> BoxFuture<'_, anyhow::Result<TransferSample>> {
        ready(Ok(TransferSample::default())).boxed()
    }

    fn get(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<TransferSample>> {
        ready(Ok(self.copy(numbers))).boxed()
    }

    fn put(&mut self, count: usize) -> BoxFuture<'_, anyhow::Result<TransferSample>> {
        self.get(0..count)
    }

    fn wrong_blocks(&self) -> u64 {
        self.wrong_blocks
    }
}
