//! The [`BlockStore`] of a Hearth cluster, with one client for each worker.

use std::ops::Range;
use std::time::{Duration, Instant};

use hearth_client::{
    BlockBuf, Chain, Client, ClientConfig, DiscoveryError, GetOptions, GetResult, LookupResult, MissReason,
    NotStoredReason, PutOptions, PutResult,
};
use hearth_proto::{AckLevel, BlockKey, v1};
use parking_lot::Mutex;

use crate::engine::{BlockStore, HeldPrefix, PutBlock, PutOutcome, ReadBlock, StoreErrorKind, WrittenBlock};

/// Maximum number of buffers that are kept for later gets.
const SPARE_BUFFERS_MAX: usize = 4_096;

/// One worker's connection to a cluster.
pub struct HearthStore {
    client: Client,
    block_bytes: usize,
    spare_buffers: Mutex<Vec<BlockBuf>>,
}

/// Creates a client for each cluster node that is up, so that a replay has one worker on each node. Each client has a
/// different local node, and takes its other settings from `client`.
///
/// # Errors
/// [`DiscoveryError`] if no member responds.
pub async fn worker_clients(client: &Client) -> Result<Vec<Client>, DiscoveryError> {
    let nodes = client.admin().nodes().await?.nodes;
    let mut addresses: Vec<String> = nodes
        .into_iter()
        .filter(|node| node.state() == v1::NodeState::Up)
        .map(|node| node.control_address)
        .collect();

    // A client's first seed is its local node, so each client gets a different rotation of the addresses.
    let mut clients = Vec::new();
    for _ in 0..addresses.len() {
        let config = ClientConfig { seeds: addresses.clone(), ..client.config().clone() };
        clients.push(Client::new(config)?);
        addresses.rotate_left(1);
    }
    Ok(clients)
}

impl HearthStore {
    /// Creates the store of one worker, for blocks of `block_bytes`.
    pub fn new(client: Client, block_bytes: usize) -> Self {
        Self { client, block_bytes, spare_buffers: Mutex::default() }
    }

    /// Returns a buffer for one block, if possible a recycled one.
    fn take_buffer(&self) -> BlockBuf {
        match self.spare_buffers.lock().pop() {
            Some(buffer) => buffer,
            None => BlockBuf::with_capacity(self.block_bytes),
        }
    }

    /// Keeps `buffer` for a later get, or drops it if [`SPARE_BUFFERS_MAX`] buffers are kept already.
    fn recycle_buffer(&self, buffer: BlockBuf) {
        let mut spare_buffers = self.spare_buffers.lock();
        if spare_buffers.len() < SPARE_BUFFERS_MAX {
            spare_buffers.push(buffer);
        }
    }

    /// Passes the result of a get for one block to `sink`, and then recycles the buffer of the block.
    fn deliver(
        &self,
        index: usize,
        result: GetResult,
        latency: Duration,
        sink: &mut (dyn FnMut(ReadBlock<'_>) + Send),
    ) {
        match result {
            GetResult::Hit(hit) => {
                let bytes = hit.buffer.as_slice();
                sink(ReadBlock { index, bytes: Some(bytes), failure: None, tier: Some(hit.tier), latency });
                self.recycle_buffer(hit.buffer);
            }
            GetResult::Miss { reason, buffer } => {
                sink(ReadBlock { index, bytes: None, failure: failure_of(reason), tier: None, latency });
                if let Some(buffer) = buffer {
                    self.recycle_buffer(buffer);
                }
            }
        }
    }
}

impl BlockStore for HearthStore {
    type Locations = LookupResult;

    async fn lookup(
        &self,
        chain: &[BlockKey],
        deadline: Duration,
    ) -> Result<HeldPrefix<LookupResult>, StoreErrorKind> {
        let chain = Chain::from_keys(chain.to_vec()).map_err(|_| StoreErrorKind::BadRequest)?;
        let lookup = self.client.lookup(&chain, Some(deadline)).await;
        // A client lookup never fails. It has no source if no node responded.
        if lookup.source().is_none() {
            return Err(StoreErrorKind::Unreachable);
        }
        Ok(HeldPrefix { blocks: lookup.held_prefix(), locations: lookup })
    }

    async fn get(
        &self,
        locations: &LookupResult,
        range: Range<usize>,
        _: &[BlockKey],
        deadline: Duration,
        sink: &mut (dyn FnMut(ReadBlock<'_>) + Send),
    ) -> Result<(), StoreErrorKind> {
        let began = Instant::now();
        let first_index = range.start;
        let buffers = range.map(|index| (index, self.take_buffer())).collect();

        // The client counts blocks from the start of the chain, and `sink` from the start of the range.
        let call =
            self.client.get(locations, buffers, GetOptions::with_timeout(deadline), |index, result| {
                self.deliver(index - first_index, result, began.elapsed(), sink);
            });
        call.await.map_err(|_| StoreErrorKind::BadRequest)
    }

    async fn put(
        &self,
        blocks: &[PutBlock],
        deadline: Duration,
        sink: &mut (dyn FnMut(WrittenBlock) + Send),
    ) -> Result<(), StoreErrorKind> {
        let began = Instant::now();
        let first_depth = match blocks.first() {
            Some(block) => u32::try_from(block.depth).unwrap_or(u32::MAX),
            None => 0,
        };
        let keys = blocks.iter().map(|block| block.key).collect();
        let chain = Chain::from_keys(keys).map_err(|_| StoreErrorKind::BadRequest)?.starting_at(first_depth);

        let mut payloads = Vec::with_capacity(blocks.len());
        for (index, block) in blocks.iter().enumerate() {
            let mut payload = hearth_client::PutBlock::new(index, block.bytes.clone());
            payload.retention = block.retention;
            payloads.push(payload);
        }

        let options = PutOptions { ack: AckLevel::Host, timeout: Some(deadline) };
        let call = self.client.put_each(&chain, &payloads, options, |index, result| {
            sink(WrittenBlock { index, outcome: outcome_of(result), latency: began.elapsed() });
        });
        call.await.map_err(|_| StoreErrorKind::BadRequest)
    }
}

/// Returns the kind of failure under which a report counts a miss. Returns `None` for a block that is not stored, because
/// that is no failure.
fn failure_of(reason: MissReason) -> Option<StoreErrorKind> {
    match reason {
        MissReason::NotStored => None,
        MissReason::Deadline => Some(StoreErrorKind::Deadline),
        MissReason::Unreachable => Some(StoreErrorKind::Unreachable),
        MissReason::Corrupt => Some(StoreErrorKind::Corrupt),
        MissReason::Overloaded => Some(StoreErrorKind::Overloaded),
        MissReason::BufferTooSmall => Some(StoreErrorKind::BadRequest),
        MissReason::Failed => Some(StoreErrorKind::Other),
    }
}

/// Maps the client's result of a put to the outcomes that a report distinguishes.
fn outcome_of(result: PutResult) -> PutOutcome {
    match result {
        PutResult::Stored { existed: false, .. } => PutOutcome::Stored,
        PutResult::Stored { existed: true, .. } => PutOutcome::Exists,
        PutResult::NotStored(reason) => match reason {
            NotStoredReason::Full => PutOutcome::Refused,
            NotStoredReason::Unknown => PutOutcome::Failed(StoreErrorKind::Deadline),
            NotStoredReason::Unreachable => PutOutcome::Failed(StoreErrorKind::Unreachable),
            NotStoredReason::Failed => PutOutcome::Failed(StoreErrorKind::Other),
        },
    }
}
