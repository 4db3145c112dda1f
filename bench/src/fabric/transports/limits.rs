//! Physical limits: a bare stream between two processes, and a copy within one.

use std::ops::Range;

use futures::FutureExt;
use futures::future::BoxFuture;

use super::hearth::xor_bytes;
use super::tcp_peer::{TcpPeer, TcpPeerConnection};
use super::{BlockTransport, TestBlocks};
use crate::measure::{Stopwatch, TransferSample};

/// Name of [`BareTcpStream`] in the results.
pub(in crate::fabric) const BARE_STREAM: &str = "bare TCP stream";

/// A bare TCP stream with one socket and reused buffers.
pub(in crate::fabric) struct BareTcpStream {
    connection: TcpPeerConnection,
    peer_process_id: u32,
    blocks: TestBlocks,
    buffers: Vec<Vec<u8>>,
    /// Combination of all received bytes. Without it, the compiler could remove their reads.
    xor: u64,
}

impl BareTcpStream {
    pub(in crate::fabric) fn new(peer: &TcpPeer, blocks: TestBlocks) -> anyhow::Result<Self> {
        Ok(Self {
            connection: peer.connect()?,
            peer_process_id: peer.process_id(),
            blocks,
            buffers: Vec::new(),
            xor: 0,
        })
    }

    /// Receives as many bytes from the peer as the blocks `numbers` have, and returns the client's times for that. The
    /// peer sends arbitrary bytes, so they are not verified.
    fn receive(&mut self, numbers: Range<usize>) -> anyhow::Result<TransferSample> {
        while self.buffers.len() < numbers.len() {
            self.buffers.push(vec![0; self.blocks.block_bytes]);
        }
        let buffers = &mut self.buffers[..numbers.len()];

        let clock = Stopwatch::start();
        self.connection.get(buffers)?;
        // The sample has 0 bytes, because the caller counts them.
        let client_time = clock.stop(0);

        // The other systems read the received bytes to verify them, which affects the processor's caches. The bare stream
        // reads them too, so that the comparison is fair.
        for buffer in buffers {
            self.xor ^= xor_bytes(buffer);
        }
        Ok(client_time)
    }

    /// Sends the payloads of the blocks `numbers` to the peer, and returns the client's times until the peer has received
    /// them.
    fn send(&mut self, numbers: Range<usize>) -> anyhow::Result<TransferSample> {
        let payloads = self.blocks.payloads(numbers);
        let clock = Stopwatch::start();
        self.connection.put(&payloads)?;
        // The sample has 0 bytes, because the caller counts them.
        Ok(clock.stop(0))
    }
}

impl BlockTransport for BareTcpStream {
    fn name(&self) -> &str {
        BARE_STREAM
    }

    fn server_process_ids(&self) -> Vec<u32> {
        vec![self.peer_process_id]
    }

    fn get(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<TransferSample>> {
        async { self.receive(numbers) }.boxed()
    }

    fn put(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<Option<TransferSample>>> {
        async { self.send(numbers).map(Some) }.boxed()
    }

    fn verify_puts(&mut self) -> BoxFuture<'_, anyhow::Result<()>> {
        async { Ok(()) }.boxed()
    }

    fn take_wrong_blocks(&mut self) -> u64 {
        0
    }
}

/// Copies the same blocks within the memory of this process.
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

    /// Copies the blocks `numbers` into reused buffers, and returns the times for that. Afterwards verifies the copies,
    /// and counts the wrong ones in `wrong_blocks`.
    fn copy(&mut self, numbers: Range<usize>) -> TransferSample {
        while self.buffers.len() < numbers.len() {
            self.buffers.push(vec![0; self.blocks.block_bytes]);
        }

        let clock = Stopwatch::start();
        for (to, from) in self.buffers.iter_mut().zip(&self.memory[numbers.clone()]) {
            to.copy_from_slice(from);
        }
        // The sample has 0 bytes, because the caller counts them.
        let client_time = clock.stop(0);

        for (number, buffer) in numbers.zip(&self.buffers) {
            if !self.blocks.is_correct(number, buffer) {
                self.wrong_blocks += 1;
            }
        }
        client_time
    }
}

impl BlockTransport for Memcpy {
    fn name(&self) -> &str {
        "memcpy"
    }

    fn server_process_ids(&self) -> Vec<u32> {
        Vec::new()
    }

    fn get(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<TransferSample>> {
        async { Ok(self.copy(numbers)) }.boxed()
    }

    fn put(&mut self, _: Range<usize>) -> BoxFuture<'_, anyhow::Result<Option<TransferSample>>> {
        async { Ok(None) }.boxed()
    }

    fn verify_puts(&mut self) -> BoxFuture<'_, anyhow::Result<()>> {
        async { Ok(()) }.boxed()
    }

    fn take_wrong_blocks(&mut self) -> u64 {
        std::mem::take(&mut self.wrong_blocks)
    }
}
