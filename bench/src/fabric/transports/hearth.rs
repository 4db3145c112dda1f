//! Hearth as a measured transport: a connection of the fabric to a `hearthd`.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use hearth_fabric::{BlockBuf, Connection, GetItem, PutItem, PutStream, Transport};
use hearth_proto::frame::BlockStatus;
use hearth_proto::{Incarnation, Urgency};

use super::{BlockSet, BlockTransport, TestBlocks};
use crate::measure::{Stopwatch, TransferSample};

/// Timeout of a connection to the node, and of each request. It only ends a benchmark that hangs.
pub(in crate::fabric) const TIMEOUT: Duration = Duration::from_secs(20);
/// Bytes in one request of a put. While a request is in flight, the checksums of the next one are computed.
const PUT_BYTES: usize = 1 << 20;
/// Blocks in one request while the node is filled, which is not measured.
const FILL_REQUEST_BLOCKS: usize = 32;

/// A connection to a node, and the process of that node.
#[derive(Clone)]
pub(in crate::fabric) struct NodeConnection {
    pub(in crate::fabric) connection: Connection,
    pub(in crate::fabric) process_id: u32,
}

/// A node with stored blocks, as one client uses it.
pub(in crate::fabric) struct HearthTransport {
    name: String,
    connection: Connection,
    node_process_id: u32,
    /// Blocks that gets read.
    stored: TestBlocks,
    /// Blocks that puts add.
    new: TestBlocks,
    /// Creates a buffer for a received block of the given size.
    create_buffer: fn(usize) -> BlockBuf,
    free_buffers: Vec<BlockBuf>,
    unverified_puts: Vec<Range<usize>>,
    wrong_blocks: u64,
    /// Combination of all bytes that were read in place. Without it, the compiler could remove these reads.
    xor: u64,
}

impl HearthTransport {
    /// Puts the blocks `stored` on the node, and returns a transport whose gets read them and whose puts add the blocks
    /// `new`. `create_buffer` makes the buffers for gets, and thereby decides whether a block is copied out or read in
    /// place.
    pub(in crate::fabric) async fn fill(
        name: &str,
        node: NodeConnection,
        stored: TestBlocks,
        new: TestBlocks,
        create_buffer: fn(usize) -> BlockBuf,
    ) -> anyhow::Result<Self> {
        for first in (0..stored.count()).step_by(FILL_REQUEST_BLOCKS) {
            let numbers = first..(first + FILL_REQUEST_BLOCKS).min(stored.count());
            let payloads = stored.payloads(numbers.clone());
            let mut items = Vec::with_capacity(payloads.len());
            for (number, payload) in numbers.zip(payloads) {
                items.push(PutItem::new(stored.key(number), Bytes::from(payload)));
            }
            let answers = node.connection.put(items, Instant::now() + TIMEOUT);
            wait_until_stored(answers).await?;
        }

        Ok(Self {
            name: name.into(),
            connection: node.connection,
            node_process_id: node.process_id,
            stored,
            new,
            create_buffer,
            free_buffers: Vec::new(),
            unverified_puts: Vec::new(),
            wrong_blocks: 0,
            xor: 0,
        })
    }

    /// Gets the blocks `numbers` of `set` in one request, and returns the client's times for it. Afterwards verifies the
    /// blocks, and counts the wrong ones in `wrong_blocks`. Fails if a block is missing.
    async fn receive(&mut self, numbers: Range<usize>, set: BlockSet) -> anyhow::Result<TransferSample> {
        let blocks = match set {
            BlockSet::Stored => &self.stored,
            BlockSet::New => &self.new,
        };
        let mut items = Vec::with_capacity(numbers.len());
        for number in numbers.clone() {
            let buffer = self.free_buffers.pop().unwrap_or_else(|| (self.create_buffer)(blocks.block_bytes));
            items.push(GetItem { key: blocks.key(number), buffer });
        }
        let mut received = Vec::with_capacity(items.len());

        let clock = Stopwatch::start();
        let mut answers =
            self.connection.get(items, Incarnation(0), Urgency::Normal, Instant::now() + TIMEOUT);
        while let Some(answer) = answers.next().await {
            answer.result.map_err(|status| anyhow!("a block is missing: {status:?}"))?;
            // A block in place is still in the node's memory, and nothing has read it yet. Reading it is therefore part
            // of the measurement.
            if answer.buffer.is_in_place() {
                self.xor ^= xor_bytes(answer.buffer.as_slice());
            }
            received.push((numbers.start + answer.index as usize, answer.buffer));
        }
        // The sample has 0 bytes, because the caller counts them.
        let client_time = clock.stop(0);

        ensure!(
            received.len() == numbers.len(),
            "{} of {} blocks were received",
            received.len(),
            numbers.len()
        );
        for (number, mut buffer) in received {
            let is_correct = blocks.is_correct(number, buffer.as_slice()) && buffer.is_current();
            if !is_correct {
                self.wrong_blocks += 1;
            }
            buffer.clear();
            self.free_buffers.push(buffer);
        }
        Ok(client_time)
    }

    /// Puts the new blocks `numbers`, and returns the client's times until the node has stored all of them. All requests
    /// are sent before the first answer is awaited. The numbers are remembered for the next `verify_puts`.
    async fn send(&mut self, numbers: Range<usize>) -> anyhow::Result<TransferSample> {
        let payloads: Vec<Bytes> = self.new.payloads(numbers.clone()).into_iter().map(Bytes::from).collect();
        let request_blocks = (PUT_BYTES / self.new.block_bytes).max(1);
        self.unverified_puts.push(numbers.clone());
        let numbers: Vec<usize> = numbers.collect();

        let clock = Stopwatch::start();
        let mut requests = Vec::new();
        for (numbers, payloads) in numbers.chunks(request_blocks).zip(payloads.chunks(request_blocks)) {
            let blocks = numbers.iter().zip(payloads);
            let items = blocks
                .map(|(number, payload)| PutItem::new(self.new.key(*number), payload.clone()))
                .collect();
            requests.push(self.connection.put(items, Instant::now() + TIMEOUT));
        }
        for answers in requests {
            wait_until_stored(answers).await?;
        }
        // The sample has 0 bytes, because the caller counts them.
        Ok(clock.stop(0))
    }

    /// Reads back and verifies the blocks that were put since the last call. Then removes them from the node, so that
    /// they are new again for the next put.
    async fn verify_and_remove_new_blocks(&mut self) -> anyhow::Result<()> {
        for numbers in std::mem::take(&mut self.unverified_puts) {
            self.receive(numbers.clone(), BlockSet::New).await?;

            let keys: Vec<_> = numbers.map(|number| self.new.key(number)).collect();
            let removed = self.connection.remove(keys, Instant::now() + TIMEOUT).await;
            let statuses = removed.map_err(|status| anyhow!("{status:?}")).context("cannot remove blocks")?;
            ensure!(statuses.iter().all(|status| *status == BlockStatus::Ok), "a block was not removed");
        }
        Ok(())
    }
}

/// Waits for all answers to a put. Fails at the first block that was not stored.
async fn wait_until_stored(mut answers: PutStream) -> anyhow::Result<()> {
    while let Some(answer) = answers.next().await {
        answer.result.map_err(|status| anyhow!("a block was not stored: {status:?}"))?;
    }
    Ok(())
}

/// Returns the exclusive or of all bytes, taken eight at a time. Callers use it to make the processor read a whole block,
/// as an engine would.
pub(in crate::fabric) fn xor_bytes(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let words_xor = words.iter().fold(0, |xor, word| xor ^ u64::from_le_bytes(*word));
    rest.iter().fold(words_xor, |xor, byte| xor ^ u64::from(*byte))
}

impl BlockTransport for HearthTransport {
    fn name(&self) -> &str {
        &self.name
    }

    fn server_process_ids(&self) -> Vec<u32> {
        vec![self.node_process_id]
    }

    fn get(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<TransferSample>> {
        self.receive(numbers, BlockSet::Stored).boxed()
    }

    fn put(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<Option<TransferSample>>> {
        async { Ok(Some(self.send(numbers).await?)) }.boxed()
    }

    fn verify_puts(&mut self) -> BoxFuture<'_, anyhow::Result<()>> {
        self.verify_and_remove_new_blocks().boxed()
    }

    fn take_wrong_blocks(&mut self) -> u64 {
        std::mem::take(&mut self.wrong_blocks)
    }
}
