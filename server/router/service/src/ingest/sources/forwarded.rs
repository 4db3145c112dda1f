//! The KV events that Hearth's adapter forwards with its report call.
//!
//! Each response names the batch that the router needs next, and the adapter continues there. A process's events are
//! therefore one endless replay. A new router asks for batch 0, and a retried request is a duplicate. A restarted engine is
//! another process, with another inbox.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearth_proto::NamespaceId;
use hearth_proto::router::EventBatches;
use hearth_router::events::{EventStream, StreamAction};
use hearth_service_common::zmtp::PUBLISHER_IDLE_MS;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::EventSink;
use crate::tenancy::{NamespaceBudget, NamespacePermit};

/// Size limit for unapplied batches across all engines. An engine resends rejected batches.
const QUEUED_BYTES_MAX: usize = 256 << 20;

/// The queues to the tasks that apply forwarded events, by the namespace and the name of the engine's process.
pub(in crate::ingest) struct EventInboxes {
    senders: Mutex<HashMap<(NamespaceId, String), mpsc::Sender<Delivery>>>,
    memory: NamespaceBudget,
}

/// The batches of one request. A periodic report is a delivery without batches.
struct Delivery {
    batches: EventBatches,
    /// Receives the number of the next batch that the router needs.
    next_seq: oneshot::Sender<u64>,
    _memory: NamespacePermit,
}

impl EventInboxes {
    pub(in crate::ingest) fn new() -> Self {
        Self { senders: Mutex::default(), memory: NamespaceBudget::new(QUEUED_BYTES_MAX) }
    }

    /// Opens the inbox of a process, and returns the task that passes its batches to `sink`. When `stop` is cancelled,
    /// the task closes the inbox and removes the engine's blocks.
    pub(in crate::ingest) fn open(
        self: &Arc<Self>,
        namespace: NamespaceId,
        process: String,
        mut sink: EventSink,
        stop: CancellationToken,
    ) -> impl Future<Output = ()> + use<> {
        // An adapter has one request with batches in flight.
        let (sender, receiver) = mpsc::channel(1);
        let key = (namespace, process);
        self.senders.lock().insert(key.clone(), sender);
        let inboxes = Arc::clone(self);
        async move {
            stop.run_until_cancelled(apply_deliveries(receiver, &mut sink)).await;
            inboxes.remove_closed(&key);
            sink.close();
        }
    }

    /// Passes batches to their process's task, and returns the next sequence number that it needs. Returns `None` if the
    /// router does not follow the process, or has no memory for the batches.
    ///
    /// *Cancel safety*: either all batches are delivered or none.
    pub(in crate::ingest) async fn deliver(
        &self,
        namespace: NamespaceId,
        process: &str,
        batches: EventBatches,
    ) -> Option<u64> {
        let sender = self.senders.lock().get(&(namespace, process.to_owned()))?.clone();
        let payload_bytes: usize =
            batches.payloads.iter().map(|batch| size_of::<Bytes>() + batch.len()).sum();
        let memory = self.memory.try_acquire(namespace, payload_bytes)?;
        let (next_seq, response) = oneshot::channel();
        sender.send(Delivery { batches, next_seq, _memory: memory }).await.ok()?;
        response.await.ok()
    }

    /// Removes the inbox of a process, unless a newer task has replaced it.
    fn remove_closed(&self, key: &(NamespaceId, String)) {
        let mut senders = self.senders.lock();
        if senders.get(key).is_some_and(mpsc::Sender::is_closed) {
            senders.remove(key);
        }
    }
}

/// Applies the deliveries of one process in an endless loop, and records whether they still arrive.
async fn apply_deliveries(mut inbox: mpsc::Receiver<Delivery>, sink: &mut EventSink) {
    let mut stream = start_replay();
    // The router opens an inbox only after a report.
    sink.record_connected();
    loop {
        let delivery = match timeout(Duration::from_millis(PUBLISHER_IDLE_MS), inbox.recv()).await {
            Ok(Some(delivery)) => delivery,
            Ok(None) => return,
            Err(_) => {
                sink.status.set_disconnected("the engine has stopped reporting");
                sink.record_events_lost();
                continue;
            }
        };
        if !sink.status.view().is_connected {
            sink.record_connected();
        }

        let now_ms = sink.clock.now_ms();
        let actions = receive_batches(&mut stream, delivery.batches, now_ms);
        // The engine may prepare its next request meanwhile. If it has stopped waiting, it repeats this one.
        let _ = delivery.next_seq.send(stream.next_seq());
        for action in actions {
            match action {
                StreamAction::Apply { seq, payload } => sink.apply(seq, &payload).await,
                StreamAction::Clear { reason } => sink.clear(reason),
                // Each response has this request.
                StreamAction::RequestReplay { .. } => {}
            }
        }
        sink.feed.mark_seen(now_ms);
        sink.status.update(stream.stats(), false);
    }
}

/// Returns a stream that expects a replay from batch 0 on.
fn start_replay() -> EventStream<Bytes> {
    let mut stream = EventStream::new(true);
    stream.start(0, &mut Vec::new());
    stream
}

/// Passes the batches of a request to the stream, and returns the resulting actions.
fn receive_batches(
    stream: &mut EventStream<Bytes>,
    batches: EventBatches,
    now_ms: u64,
) -> Vec<StreamAction<Bytes>> {
    let mut actions = Vec::new();
    // The engine has continued where an earlier router stopped. It still has batches that this router is missing, and
    // sends them after the response.
    if batches.first_seq > stream.next_seq().max(batches.oldest_seq) {
        return actions;
    }
    for (seq, payload) in (batches.first_seq..).zip(batches.payloads) {
        stream.receive_replayed(now_ms, seq, payload, &mut actions);
    }
    actions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_batch_applies_once_and_only_a_lost_one_discards_the_blocks() {
        let mut stream = start_replay();
        for (case, oldest_seq, first_seq, count, expected, next_seq) in [
            ("the position of an earlier router", 2, 7, 1, "", 0),
            ("the oldest batches of the engine", 2, 2, 2, "2 3", 4),
            ("a periodic report", 0, 0, 0, "", 4),
            ("a retried request", 2, 2, 3, "4", 5),
            ("a gap that the engine can fill", 5, 6, 1, "", 5),
            ("a gap after an overflow", 8, 8, 1, "clear 8", 9),
        ] {
            let batches = EventBatches { first_seq, oldest_seq, payloads: vec![Bytes::new(); count] };
            let describe = |action| match action {
                StreamAction::Apply { seq, .. } => seq.to_string(),
                StreamAction::Clear { .. } => "clear".to_owned(),
                StreamAction::RequestReplay { .. } => "replay".to_owned(),
            };
            let actions: Vec<_> =
                receive_batches(&mut stream, batches, 0).into_iter().map(describe).collect();
            assert_eq!((actions.join(" ").as_str(), stream.next_seq()), (expected, next_seq), "{case}");
        }
    }
}
