//! Physical limits: a bare stream between two processes, and a copy within one.

use std::ops::Range;

use futures::FutureExt;
use futures::future::BoxFuture;

use super::hearth::xor_bytes;
use super::tcp_peer::{TcpPeer, TcpPeerConnection};
use super::{BlockTransport, TestBlocks};
use crate::measure::{Stopwatch, TransferSample};

/// A bare TCP stream with one socket and reused buffers.
pub(in crate::fabric) struct BareTcpStream {
    connection: TcpPeerConnection,
    peer: u32,
    blocks: TestBlocks,
    buffers: Vec<Vec<u8>>,
    xor: u64,
}

impl BareTcpStream {
    pub(in crate::fabric) fn new(peer: &TcpPeer, blocks: TestBlocks) -> anyhow::Result<Self> {
        Ok(Self { connection: peer.connect()?, peer: peer.process_id(), blocks, buffers: Vec::new(), xor: 0 })
    }

    fn receive(&mut self, numbers: Range<usize>) -> anyhow::Result<TransferSample> {
        let missing = numbers.len().saturating_sub(self.buffers.len());
        self.buffers.extend((0..missing).map(|_| vec![0; self.blocks.len]));
        let buffers = &mut self.buffers[..numbers.len()];
        let clock = Stopwatch::start();
        self.connection.get(buffers)?;
        let client_time = clock.stop(0);
        // The received bytes are read, as in the other systems, because this affects the caches.
        self.xor ^= buffers.iter().fold(0, |xor, buffer| xor ^ xor_bytes(buffer));
        Ok(client_time)
    }

    fn send(&mut self, numbers: Range<usize>) -> anyhow::Result<TransferSample> {
        let payloads = self.blocks.payloads(numbers);
        let clock = Stopwatch::start();
        self.connection.put(&payloads)?;
        Ok(clock.stop(0))
    }
}

impl BlockTransport for BareTcpStream {
    fn name(&self) -> &str {
        "bare TCP stream"
    }

    fn server_process_ids(&self) -> Vec<u32> {
        vec![self.peer]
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
    wrong: u64,
}

impl Memcpy {
    pub(in crate::fabric) fn new(blocks: TestBlocks) -> Self {
        Self { memory: blocks.payloads(0..blocks.count()), blocks, buffers: Vec::new(), wrong: 0 }
    }

    fn copy(&mut self, numbers: Range<usize>) -> TransferSample {
        let missing = numbers.len().saturating_sub(self.buffers.len());
        self.buffers.extend((0..missing).map(|_| vec![0; self.blocks.len]));
        let clock = Stopwatch::start();
        for (to, from) in self.buffers.iter_mut().zip(&self.memory[numbers.clone()]) {
            to.copy_from_slice(from);
        }
        let client_time = clock.stop(0);
        let is_correct = |(number, buffer): &(usize, &Vec<u8>)| self.blocks.is_correct(*number, buffer);
        self.wrong += numbers.zip(&self.buffers).filter(|copy| !is_correct(copy)).count() as u64;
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
        std::mem::take(&mut self.wrong)
    }
}
