//! Hearth as a measured transport: a connection of the fabric to a `hearthd`.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use hearth_fabric::{BlockBuf, Connection, GetItem, PutItem, Transport};
use hearth_proto::frame::BlockStatus;
use hearth_proto::{Incarnation, Urgency};

use super::{BlockTransport, TestBlocks};
use crate::measure::{Stopwatch, TransferSample};

const TIMEOUT: Duration = Duration::from_secs(20);
/// Bytes in one request of a put. While a request is in flight, the checksums of the next one are computed.
const PUT_BYTES: usize = 1 << 20;

/// A node with stored blocks, as one client uses it.
pub(in crate::fabric) struct HearthTransport {
    name: String,
    connection: Connection,
    /// Process id of the node.
    node: u32,
    /// Blocks that gets read.
    stored: TestBlocks,
    /// Blocks that puts add.
    new: TestBlocks,
    /// Creates a buffer for a received block.
    buffer: fn(usize) -> BlockBuf,
    free_buffers: Vec<BlockBuf>,
    unverified_puts: Vec<Range<usize>>,
    wrong: u64,
    /// Combination of all bytes that were read in place. Without it, the compiler could remove these reads.
    xor: u64,
}

impl HearthTransport {
    /// Stores the blocks `stored` through the connection, which can be shared with others.
    pub(in crate::fabric) async fn fill(
        name: &str,
        (connection, node): (Connection, u32),
        stored: TestBlocks,
        new: TestBlocks,
        buffer: fn(usize) -> BlockBuf,
    ) -> anyhow::Result<Self> {
        let side = Self {
            name: name.into(),
            connection,
            node,
            stored,
            new,
            buffer,
            free_buffers: Vec::new(),
            unverified_puts: Vec::new(),
            wrong: 0,
            xor: 0,
        };
        for first in (0..side.stored.count()).step_by(32) {
            let numbers = first..(first + 32).min(side.stored.count());
            let payloads = side.stored.payloads(numbers.clone());
            let items = numbers.zip(payloads).map(|(number, bytes)| item(&side.stored, number, bytes.into()));
            put_items(&side.connection, vec![items.collect()]).await?;
        }
        Ok(side)
    }

    async fn receive(&mut self, numbers: Range<usize>, is_new: bool) -> anyhow::Result<TransferSample> {
        let blocks = if is_new { self.new.clone() } else { self.stored.clone() };
        let items: Vec<GetItem> = numbers
            .clone()
            .map(|number| GetItem {
                key: blocks.key(number),
                buffer: self.free_buffers.pop().unwrap_or_else(|| (self.buffer)(blocks.len)),
            })
            .collect();
        let mut received = Vec::with_capacity(items.len());
        let clock = Stopwatch::start();
        let mut answers =
            self.connection.get(items, Incarnation(0), Urgency::Normal, Instant::now() + TIMEOUT);
        while let Some(answer) = answers.next().await {
            answer.result.map_err(|status| anyhow::anyhow!("a block is missing: {status:?}"))?;
            if answer.buffer.is_in_place() {
                self.xor ^= xor_bytes(answer.buffer.as_slice());
            }
            received.push((numbers.start + answer.index as usize, answer.buffer));
        }
        let client_time = clock.stop(0);
        ensure!(
            received.len() == numbers.len(),
            "{} of {} blocks were received",
            received.len(),
            numbers.len()
        );
        for (number, mut buffer) in received {
            let is_correct = blocks.is_correct(number, buffer.as_slice()) && buffer.is_current();
            self.wrong += u64::from(!is_correct);
            buffer.clear();
            self.free_buffers.push(buffer);
        }
        Ok(client_time)
    }

    async fn send(&mut self, numbers: Range<usize>) -> anyhow::Result<TransferSample> {
        let payloads: Vec<Bytes> = self.new.payloads(numbers.clone()).into_iter().map(Bytes::from).collect();
        let request_blocks = (PUT_BYTES / self.new.len).max(1);
        self.unverified_puts.push(numbers.clone());
        let numbers: Vec<usize> = numbers.collect();
        let clock = Stopwatch::start();
        let mut requests = Vec::new();
        for (numbers, payloads) in numbers.chunks(request_blocks).zip(payloads.chunks(request_blocks)) {
            let items = numbers.iter().zip(payloads);
            let items = items.map(|(number, payload)| item(&self.new, *number, payload.clone())).collect();
            requests.push(self.connection.put(items, Instant::now() + TIMEOUT));
        }
        for mut answers in requests {
            while let Some(answer) = answers.next().await {
                answer.result.map_err(|status| anyhow::anyhow!("a block was not stored: {status:?}"))?;
            }
        }
        Ok(clock.stop(0))
    }
}

fn item(blocks: &TestBlocks, number: usize, payload: Bytes) -> PutItem {
    PutItem::new(blocks.key(number), payload)
}

async fn put_items(connection: &Connection, requests: Vec<Vec<PutItem>>) -> anyhow::Result<()> {
    for items in requests {
        let mut answers = connection.put(items, Instant::now() + TIMEOUT);
        while let Some(answer) = answers.next().await {
            answer.result.map_err(|status| anyhow::anyhow!("a block was not stored: {status:?}"))?;
        }
    }
    Ok(())
}

/// Reads every byte, eight at a time.
pub(in crate::fabric) fn xor_bytes(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let words = words.iter().fold(0, |xor, word| xor ^ u64::from_le_bytes(*word));
    rest.iter().fold(words, |xor, byte| xor ^ u64::from(*byte))
}

impl BlockTransport for HearthTransport {
    fn name(&self) -> &str {
        &self.name
    }

    fn server_process_ids(&self) -> Vec<u32> {
        vec![self.node]
    }

    fn get(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<TransferSample>> {
        self.receive(numbers, false).boxed()
    }

    fn put(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<Option<TransferSample>>> {
        async { Ok(Some(self.send(numbers).await?)) }.boxed()
    }

    fn verify_puts(&mut self) -> BoxFuture<'_, anyhow::Result<()>> {
        async {
            for numbers in std::mem::take(&mut self.unverified_puts) {
                self.receive(numbers.clone(), true).await?;
                let keys: Vec<_> = numbers.map(|number| self.new.key(number)).collect();
                let removed = self.connection.remove(keys, Instant::now() + TIMEOUT).await;
                let removed = removed
                    .map_err(|status| anyhow::anyhow!("{status:?}"))
                    .context("cannot remove blocks")?;
                ensure!(removed.iter().all(|status| *status == BlockStatus::Ok), "a block was not removed");
            }
            Ok(())
        }
        .boxed()
    }

    fn take_wrong_blocks(&mut self) -> u64 {
        std::mem::take(&mut self.wrong)
    }
}
