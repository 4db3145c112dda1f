//! The nodes on which the chains of recent requests end, so that their puts can continue there.
//!
//! The lookup of a put has only the new blocks. The request's earlier lookup has shown where the stored ones are.

use hearth_proto::{NamespaceId, TraceId};
use rustc_hash::FxHashMap;

/// Number of requests in each of the two generations: more than the engines of a host run at a time. A forgotten request
/// only spreads its chain over a further node.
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
