//! Publisher of KV events for the blocks on this node. It uses the protocol of vLLM's publisher, so any
//! router that follows engines can follow the node too.
//!
//! Block keys mean nothing to a router, so engines send the hashes and tokens of their blocks, their
//! *names*. This module owns the table of names, the numbered log of event batches, and the port on which
//! subscribers receive them.
//!
//! Invariant: the publisher never delays the store. If it loses changes, it compares all names with the
//! store; if it runs out of memory, it publishes the oldest blocks as removed.

mod batch_log;
mod block_names;
mod name_table;
mod publisher;
mod service;
mod store_changes;
mod subscribers;
#[cfg(test)]
mod tests;
mod tier_set;

use std::sync::Arc;

use hearth_proto::BlockDelta;
use hearth_store::Store;
use metrics::describe_counter;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use self::batch_log::BatchLog;
use self::publisher::{PublisherCommand, PublisherTask};
pub(crate) use self::service::EventsService;
use self::store_changes::StoreChanges;

/// Approximate size of a published batch.
const PUBLISHED_BATCH_BYTES: usize = 1 << 20;
/// Largest number of requests with names that wait. Further requests are delayed, which does not delay the
/// engines: they do not wait for the response.
const NAME_REQUESTS_MAX: usize = 8;
/// Largest number of concurrent snapshots. Further ones wait.
const PUBLISHED_REPLAYS_MAX: usize = 4;

/// Handle of the publisher. Clones share its state.
#[derive(Clone)]
pub(crate) struct EventPublisher {
    changes: Arc<StoreChanges>,
    commands: mpsc::Sender<PublisherCommand>,
    log: Arc<BatchLog>,
    snapshots: Arc<Semaphore>,
}

impl EventPublisher {
    /// Returns the handle and the task behind it, which ends when `stop` is cancelled. `node` is the name of
    /// the node in the topics of its events.
    pub(crate) fn new(
        store: Store,
        node: &str,
        listener: TcpListener,
        stop: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send + use<>) {
        describe_metrics();
        let (commands, command_receiver) = mpsc::channel(NAME_REQUESTS_MAX);
        let (changes, log) = (Arc::<StoreChanges>::default(), Arc::new(BatchLog::new(node)));
        let snapshots = Arc::new(Semaphore::new(PUBLISHED_REPLAYS_MAX));
        let events = Self { changes: Arc::clone(&changes), commands, log: Arc::clone(&log), snapshots };
        let (task, publisher) = (PublisherTask::new(store, changes, log), events.clone());
        let work = async move {
            let published = stop.run_until_cancelled(task.run(command_receiver));
            tokio::join!(published, subscribers::serve(publisher, listener, stop.clone()));
        };
        (events, work)
    }

    /// Records changes of the store, in their order.
    pub(crate) fn observe(&self, deltas: &[BlockDelta]) {
        self.changes.observe(deltas);
    }

    /// Records that changes of the store were lost.
    pub(crate) fn mark_incomplete(&self) {
        self.changes.mark_incomplete();
    }
}

/// Registers the descriptions of the metrics.
pub(crate) fn describe_metrics() {
    describe_counter!(
        "hearth_kv_events_published_total",
        "KV events that this node published for its blocks"
    );
    describe_counter!("hearth_kv_events_named_blocks_total", "Blocks that engines named for KV events");
    describe_counter!(
        "hearth_kv_events_rejected_names_total",
        "Block names rejected because blocks of too many models are named"
    );
    describe_counter!(
        "hearth_kv_events_closed_connections_total",
        "Closed connections of KV event subscribers, by reason"
    );
    describe_counter!(
        "hearth_kv_events_snapshots_total",
        "Full snapshots sent to subscribers that had missed KV events"
    );
}
