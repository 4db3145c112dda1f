//! Hearth as a measured transport: the Rust client and a `hearthd` process.

use std::ops::Range;

use anyhow::{bail, ensure};
use futures::FutureExt;
use futures::future::BoxFuture;
use hearth_client::{
    BlockBuf, Chain, Client, GetOptions, GetResult, PutBlock, PutOptions, PutResult, TransportKind,
};

use super::{BlockTransport, TestBlocks};
use crate::measure::{Stopwatch, TransferSample};

/// A client of one node.
#[derive(Clone)]
pub(in crate::fabric) struct NodeClient {
    pub(in crate::fabric) client: Client,
    /// The transport that all gets must use.
    pub(in crate::fabric) transport: TransportKind,
    pub(in crate::fabric) node_process_id: Option<u32>,
}

/// A node with stored blocks, as one client uses it.
pub(in crate::fabric) struct HearthTransport {
    node: NodeClient,
    /// Blocks that gets read.
    stored: TestBlocks,
    free_buffers: Vec<BlockBuf>,
    unverified_puts: Vec<TestBlocks>,
    wrong_blocks: u64,
}

impl NodeClient {
    /// Puts new blocks in one call. Fails if one is not stored.
    pub(in crate::fabric) async fn put(&self, blocks: &TestBlocks) -> anyhow::Result<TransferSample> {
        let chain = Chain::from_keys(blocks.keys.clone())?;
        let payloads = blocks.payloads(0..blocks.count()).into_iter();
        let puts: Vec<PutBlock> =
            payloads.enumerate().map(|(index, payload)| PutBlock::new(index, payload)).collect();

        let clock = Stopwatch::start();
        let results = self.client.put(&chain, &puts, PutOptions::default()).await?;
        let sample = clock.stop(blocks.total_bytes());

        for result in results {
            ensure!(
                matches!(result, PutResult::Stored { existed: false, .. }),
                "a new block has the result {result:?}"
            );
        }
        Ok(sample)
    }
}

impl HearthTransport {
    /// Puts the blocks `stored` on the node, and returns a transport whose gets read them.
    pub(in crate::fabric) async fn fill(node: NodeClient, stored: TestBlocks) -> anyhow::Result<Self> {
        node.put(&stored).await?;
        Ok(Self { node, stored, free_buffers: Vec::new(), unverified_puts: Vec::new(), wrong_blocks: 0 })
    }

    async fn find(&self, numbers: Range<usize>) -> anyhow::Result<TransferSample> {
        let chain = Chain::from_keys(self.stored.keys[numbers].to_vec())?;
        let clock = Stopwatch::start();
        let lookup = self.node.client.lookup(&chain, None).await;
        let sample = clock.stop(0);
        ensure!(
            lookup.held_prefix() == chain.len(),
            "a lookup has found {} of {} blocks",
            lookup.held_prefix(),
            chain.len()
        );
        Ok(sample)
    }

    /// Looks `blocks` up and gets them, and returns the times of both calls. Afterwards verifies the blocks, and
    /// counts the wrong ones. Fails if a block is missing or has taken another transport.
    async fn receive(&mut self, blocks: TestBlocks) -> anyhow::Result<TransferSample> {
        let chain = Chain::from_keys(blocks.keys.clone())?;
        let mut buffers = Vec::with_capacity(blocks.count());
        for index in 0..blocks.count() {
            buffers.push((
                index,
                self.free_buffers.pop().unwrap_or_else(|| BlockBuf::with_capacity(blocks.block_bytes)),
            ));
        }
        let mut results = Vec::with_capacity(buffers.len());

        let clock = Stopwatch::start();
        let lookup = self.node.client.lookup(&chain, None).await;
        let get = self
            .node
            .client
            .get(&lookup, buffers, GetOptions::default(), |index, result| results.push((index, result)));
        get.await?;
        let sample = clock.stop(blocks.total_bytes());

        ensure!(
            results.len() == blocks.count(),
            "{} of {} blocks have a result",
            results.len(),
            blocks.count()
        );
        for (index, result) in results {
            let mut hit = match result {
                GetResult::Hit(hit) => hit,
                GetResult::Miss { reason, .. } => bail!("a block is missing: {}", reason.as_str()),
            };
            ensure!(
                hit.transport == self.node.transport,
                "a block has arrived through {}",
                hit.transport.as_str()
            );
            if !blocks.is_correct(index, hit.buffer.as_slice()) {
                self.wrong_blocks += 1;
            }
            hit.buffer.clear();
            self.free_buffers.push(hit.buffer);
        }
        Ok(sample)
    }
}

impl BlockTransport for HearthTransport {
    fn server_process_id(&self) -> Option<u32> {
        self.node.node_process_id
    }

    fn lookup(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<TransferSample>> {
        self.find(numbers).boxed()
    }

    fn get(&mut self, numbers: Range<usize>) -> BoxFuture<'_, anyhow::Result<TransferSample>> {
        self.receive(self.stored.slice(numbers)).boxed()
    }

    fn put(&mut self, count: usize) -> BoxFuture<'_, anyhow::Result<TransferSample>> {
        let blocks = TestBlocks::new(count, self.stored.block_bytes);
        self.unverified_puts.push(blocks.clone());
        async move { self.node.put(&blocks).await }.boxed()
    }

    fn verify_puts(&mut self) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async {
            for blocks in std::mem::take(&mut self.unverified_puts) {
                self.receive(blocks).await?;
            }
            Ok(())
        })
    }

    fn wrong_blocks(&self) -> u64 {
        self.wrong_blocks
    }
}
