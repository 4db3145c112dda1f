//! The node on which each recent request's chain ends, so that the request's puts can continue there.
//!
//! A put's lookup contains only the new blocks. The request's earlier lookup showed where the stored blocks are.

use hearth_proto::{NamespaceId, TraceId};
use rustc_hash::FxHashMap;

/// Requests per generation, for two generations. This is more than a host's engines run concurrently. Forgetting a request
/// only spreads its chain over one more node.
const GENERATION_REQUESTS_MAX: usize = 4_096;

type RequestKey = (NamespaceId, TraceId);

/// The node with the last stored block, by request.
#[derive(Default)]
pub(super) struct ChainNodes {
    /// When this map is full, it replaces `older`.
    newer: FxHashMap<RequestKey, u64>,
    older: FxHashMap<RequestKey, u64>,
}

impl ChainNodes {
    pub(super) fn insert(&mut self, request: RequestKey, node_id: u64) {
        if self.newer.len() >= GENERATION_REQUESTS_MAX {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(request, node_id);
    }

    pub(super) fn get(&self, request: RequestKey) -> Option<u64> {
        self.newer.get(&request).or(self.older.get(&request)).copied()
    }
}
