//! A server connection's traced gets and puts. Their blocks are counted here, and the service receives one summary per
//! request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use hearth_proto::frame::{BlockStatus, RequestTrace};
use hearth_proto::{NamespaceId, Tier, TraceParent};
use parking_lot::Mutex;

use super::get_queue::OPEN_GETS_MAX;
use crate::service::{BlockService, RequestSummary};

/// Maximum number of open requests per connection whose trace is recorded. Further requests are served without a trace
/// summary.
const TRACED_REQUESTS_MAX: usize = OPEN_GETS_MAX;

/// A block that a get has found.
pub(super) struct TracedHit {
    pub(super) tier: Tier,
    pub(super) len_bytes: u32,
}

/// The open requests with a trace, which the reader task and the writer task share.
pub(super) struct TracedRequests<S: BlockService> {
    pub(super) service: Arc<S>,
    pub(super) namespace: NamespaceId,
    open: Mutex<BTreeMap<u64, RequestSummary>>,
}

impl<S: BlockService> TracedRequests<S> {
    pub(super) fn new(service: Arc<S>, namespace: NamespaceId) -> Self {
        Self { service, namespace, open: Mutex::default() }
    }

    /// Starts the summary of a request for which the client has sent a trace. The trace is ignored if
    /// [`TRACED_REQUESTS_MAX`] summaries are open.
    pub(super) fn begin(&self, request_id: u64, trace: RequestTrace) {
        let summary = RequestSummary {
            trace,
            started: Instant::now(),
            answered_blocks: 0,
            ok_blocks: 0,
            nvme_blocks: 0,
            bytes: 0,
            failure: None,
        };
        let mut open = self.open.lock();
        if open.len() < TRACED_REQUESTS_MAX {
            open.insert(request_id, summary);
        }
    }

    /// Returns the trace of an open request.
    pub(super) fn trace_of(&self, request_id: u64) -> Option<TraceParent> {
        self.open.lock().get(&request_id).map(|summary| summary.trace.parent)
    }

    /// Adds `len` put payload bytes to the request's summary, if the request is traced.
    pub(super) fn record_payload(&self, request_id: u64, len: usize) {
        if let Some(summary) = self.open.lock().get_mut(&request_id) {
            summary.bytes = summary.bytes.saturating_add(len as u64);
        }
    }

    /// Adds one block's response to the request's summary, if the request is traced. `hit` describes a block that a get has
    /// found. After the last block, the summary is passed to the service.
    pub(super) fn record_answer(&self, request_id: u64, status: BlockStatus, hit: Option<TracedHit>) {
        let mut open = self.open.lock();
        let Some(summary) = open.get_mut(&request_id) else { return };

        summary.answered_blocks += 1;
        match status {
            BlockStatus::Ok => summary.ok_blocks += 1,
            BlockStatus::Miss => {}
            failure => {
                if summary.failure.is_none() {
                    summary.failure = Some(failure);
                }
            }
        }
        if let Some(hit) = hit {
            match hit.tier {
                Tier::Nvme | Tier::Remote => summary.nvme_blocks += 1,
                Tier::Gpu | Tier::Host => {}
            }
            summary.bytes = summary.bytes.saturating_add(u64::from(hit.len_bytes));
        }

        if summary.answered_blocks >= summary.trace.block_count {
            drop(open);
            self.end(request_id);
        }
    }

    /// Removes the summary of a complete or cancelled request, and passes it to the service. A request without a trace is
    /// ignored.
    pub(super) fn end(&self, request_id: u64) {
        let summary = self.open.lock().remove(&request_id);
        if let Some(summary) = summary {
            self.service.record_request(self.namespace, &summary);
        }
    }
}

impl<S: BlockService> Drop for TracedRequests<S> {
    /// Passes the service a summary for each request that was still open when the connection closed.
    fn drop(&mut self) {
        for summary in self.open.lock().values() {
            self.service.record_request(self.namespace, summary);
        }
    }
}
