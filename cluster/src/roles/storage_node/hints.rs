//! Recent answers of the directory on a storage node, for callers that must not wait. A missing answer is requested, and
//! is known at a later call.

use std::time::{Duration, Instant};

use hearth_proto::{BlockId, NodeId};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;

use crate::state::BlockMap;

/// How long the answer about a block is used.
const HINT_LIFETIME: Duration = Duration::from_secs(5);
/// Blocks with an answer or a request.
const HINTS_MAX: usize = 65_536;
/// Age at which the usage of the nodes is requested again. The answer lists all nodes, so it grows with their number.
const USAGE_LIFETIME_PER_NODE: Duration = Duration::from_millis(100);

/// The answers, and the requests for missing ones.
#[derive(Debug, Default)]
pub(crate) struct DirectoryHints {
    table: Mutex<HintTable>,
    requested: Notify,
}

#[derive(Debug, Default)]
struct HintTable {
    /// Whether a block is durable on another node, which is `None` until the answer, and when that was requested.
    durable_elsewhere: BlockMap<(Option<bool>, Instant)>,
    requested_blocks: Vec<BlockId>,
    used_bytes: FxHashMap<NodeId, u64>,
    usage_requested_at: Option<Instant>,
    is_usage_requested: bool,
}

impl DirectoryHints {
    pub(crate) fn is_durable_elsewhere(&self, id: &BlockId) -> Option<bool> {
        let mut table = self.table.lock();
        if let Some((answer, _)) =
            table.durable_elsewhere.get(id).filter(|(_, at)| at.elapsed() < HINT_LIFETIME)
        {
            return *answer;
        }
        if table.durable_elsewhere.len() >= HINTS_MAX {
            table.durable_elsewhere.clear();
        }
        if table.requested_blocks.len() < HINTS_MAX {
            table.durable_elsewhere.insert(*id, (None, Instant::now()));
            table.requested_blocks.push(*id);
            self.requested.notify_one();
        }
        None
    }

    /// The payload bytes on each node's most durable tier.
    pub(crate) fn used_bytes(&self) -> FxHashMap<NodeId, u64> {
        let mut table = self.table.lock();
        let lifetime = USAGE_LIFETIME_PER_NODE * table.used_bytes.len() as u32;
        if table.usage_requested_at.is_none_or(|at| at.elapsed() > lifetime) {
            (table.usage_requested_at, table.is_usage_requested) = (Some(Instant::now()), true);
            self.requested.notify_one();
        }
        table.used_bytes.clone()
    }

    /// Waits for requests. Returns the requested blocks, and whether the usage of the nodes is requested.
    pub(crate) async fn take_requests(&self) -> (Vec<BlockId>, bool) {
        self.requested.notified().await;
        let mut table = self.table.lock();
        (std::mem::take(&mut table.requested_blocks), std::mem::take(&mut table.is_usage_requested))
    }

    pub(crate) fn set_durable_elsewhere(&self, id: &BlockId, is_durable: bool) {
        if let Some((answer, _)) = self.table.lock().durable_elsewhere.get_mut(id) {
            *answer = Some(is_durable);
        }
    }

    pub(crate) fn set_used_bytes(&self, used_bytes: FxHashMap<NodeId, u64>) {
        self.table.lock().used_bytes = used_bytes;
    }
}
