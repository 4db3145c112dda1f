//! A storage node's cache of recent directory responses, for callers that must not wait. A cache miss queues a request, and a
//! later call sees the result.

use std::time::{Duration, Instant};

use hearth_proto::{BlockId, NodeId, RemoteDurability};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;

use crate::config::HINT_TIMEOUT;
use crate::state::BlockMap;

/// How long the durability of a block is cached. It is then requested again, because the other node may have lost the block.
const HINT_LIFETIME: Duration = Duration::from_secs(5);
/// Largest number of blocks in the cache, and also in the queue of unsent requests (INV-BOUND).
const HINTS_MAX: usize = 65_536;
/// Age at which node usage is requested again. The response lists all nodes, so it grows with the node count.
const USAGE_LIFETIME_PER_NODE: Duration = Duration::from_millis(100);

const _: () = assert!(
    HINT_TIMEOUT.as_millis() < HINT_LIFETIME.as_millis(),
    "the lifetime begins with the request, and must not end before the answer arrives"
);

/// A cache of directory responses, with a request queue for misses.
#[derive(Debug, Default)]
pub(crate) struct DirectoryHints {
    table: Mutex<HintTable>,
    requested: Notify,
}

#[derive(Debug, Default)]
struct HintTable {
    blocks: BlockMap<BlockHint>,
    used_bytes: FxHashMap<NodeId, u64>,
    usage_requested_at: Option<Instant>,
    /// The requests that were not sent yet.
    requests: HintRequests,
}

#[derive(Debug)]
struct BlockHint {
    /// `Pending` until the directory has responded.
    durability: RemoteDurability,
    requested_at: Instant,
}

/// The directory queries for which the cache had no recent response.
#[derive(Debug, Default)]
pub(crate) struct HintRequests {
    /// The blocks whose durability on other nodes is requested.
    pub(crate) blocks: Vec<BlockId>,
    /// Whether the used bytes of the nodes are requested.
    pub(crate) wants_usage: bool,
}

impl DirectoryHints {
    /// Returns whether another node has a durable replica of a block, according to the cache. If the cache has no recent
    /// response, this queues a request to the directory and returns `Pending`.
    pub(crate) fn remote_durability(&self, id: &BlockId) -> RemoteDurability {
        let mut table = self.table.lock();
        if let Some(hint) = table.blocks.get(id)
            && hint.requested_at.elapsed() < HINT_LIFETIME
        {
            return hint.durability;
        }

        // Expired hints are not removed one by one, so a full table starts again (INV-BOUND).
        if table.blocks.len() >= HINTS_MAX {
            table.blocks.clear();
        }
        if table.requests.blocks.len() >= HINTS_MAX {
            // The queue is full. The block gets no new hint, so the next call tries again.
            return RemoteDurability::Pending;
        }

        // The pending hint keeps further calls from repeating the request.
        let hint = BlockHint { durability: RemoteDurability::Pending, requested_at: Instant::now() };
        table.blocks.insert(*id, hint);
        table.requests.blocks.push(*id);
        self.requested.notify_one();
        RemoteDurability::Pending
    }

    /// Returns the payload bytes on each node's most durable tier, as the directory has last reported them; an empty map
    /// before its first response. If the values are old, this also queues a request for new ones, without waiting for it.
    pub(crate) fn used_bytes(&self) -> FxHashMap<NodeId, u64> {
        let mut table = self.table.lock();
        let lifetime = USAGE_LIFETIME_PER_NODE * table.used_bytes.len() as u32;
        let is_outdated =
            table.usage_requested_at.is_none_or(|requested_at| requested_at.elapsed() > lifetime);
        if is_outdated {
            table.usage_requested_at = Some(Instant::now());
            table.requests.wants_usage = true;
            self.requested.notify_one();
        }
        table.used_bytes.clone()
    }

    /// Waits until callers have queued requests to the directory, and removes all of them from the queue.
    pub(crate) async fn take_requests(&self) -> HintRequests {
        self.requested.notified().await;
        std::mem::take(&mut self.table.lock().requests)
    }

    /// Caches whether another node has a durable replica of a block. Does nothing if the block has left the cache since the
    /// request.
    pub(crate) fn set_durable_elsewhere(&self, id: &BlockId, is_durable: bool) {
        if let Some(hint) = self.table.lock().blocks.get_mut(id) {
            hint.durability =
                if is_durable { RemoteDurability::Durable } else { RemoteDurability::NotDurable };
        }
    }

    /// Caches the directory's response for [`Self::used_bytes`].
    pub(crate) fn set_used_bytes(&self, used_bytes: FxHashMap<NodeId, u64>) {
        self.table.lock().used_bytes = used_bytes;
    }
}
