//! Log of the latest published event batches, addressed by sequence number.

use std::collections::VecDeque;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use hearth_proto::limits::EVENT_BUFFER_BYTES_MAX;
use hearth_router::events::BatchWriter;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::PUBLISHED_BATCH_BYTES;

/// Size of the log. A subscriber that needs an older batch receives a snapshot instead.
pub(super) const PUBLISHED_BYTES_MAX: usize = 64 << 20;

const _: () = {
    assert!(PUBLISHED_BATCH_BYTES * 2 <= PUBLISHED_BYTES_MAX);
    assert!(PUBLISHED_BYTES_MAX <= EVENT_BUFFER_BYTES_MAX);
};

/// Sequence numbers reserved for each second of Unix time. The first number of a run follows from its start time.
/// A node publishes fewer batches than this, so the numbers of a new run are higher than those of previous ones.
const SEQS_PER_SECOND: f64 = 1_048_576.0;

/// A batch in its wire format.
#[derive(Clone, Debug)]
pub(super) struct PublishedBatch {
    pub(super) topic: Bytes,
    pub(super) payload: Bytes,
}

/// Result of the search for a sequence number.
#[derive(Debug)]
pub(super) enum BatchLookup {
    Batch(PublishedBatch),
    /// The number of the next batch.
    NotYet,
    /// The batch was dropped, or the number is from a previous run of the node.
    Expired,
}

/// The log. It is never empty: the first batch clears what subscribers know from a previous run.
///
/// *Invariants*: sequence numbers have no gaps, and increase across restarts, so that a subscriber detects a
/// restart by a gap.
pub(super) struct BatchLog {
    node: String,
    retained: Mutex<RetainedBatches>,
    newest_seq: watch::Sender<u64>,
}

struct RetainedBatches {
    batches: VecDeque<PublishedBatch>,
    first_seq: u64,
    bytes: usize,
}

impl BatchLog {
    pub(super) fn new(node: &str) -> Self {
        let first_seq = (now_s() * SEQS_PER_SECOND) as u64;
        let retained = RetainedBatches { batches: VecDeque::new(), first_seq, bytes: 0 };
        let log = Self {
            node: node.to_owned(),
            retained: Mutex::new(retained),
            newest_seq: watch::Sender::new(first_seq),
        };
        let mut initial = BatchWriter::default();
        initial.push_cleared();
        log.push("", initial);
        log
    }

    /// Publishes events for blocks of one model.
    pub(super) fn push(&self, model: &str, batch: BatchWriter) {
        // llm-d reads the node and the model from a topic of this form.
        let topic = format!("kv@{}@{model}", self.node).into();
        let published = PublishedBatch { topic, payload: batch.finish(now_s()).into() };
        let mut retained = self.retained.lock();
        retained.bytes += published.bytes();
        retained.batches.push_back(published);
        while retained.bytes > PUBLISHED_BYTES_MAX
            && retained.batches.len() > 1
            && let Some(oldest) = retained.batches.pop_front()
        {
            retained.bytes -= oldest.bytes();
            retained.first_seq += 1;
        }
        let newest_seq = retained.newest_seq();
        drop(retained);
        self.newest_seq.send_replace(newest_seq);
    }

    pub(super) fn find(&self, seq: u64) -> BatchLookup {
        let retained = self.retained.lock();
        let Some(at) = seq.checked_sub(retained.first_seq) else { return BatchLookup::Expired };
        match usize::try_from(at).ok().and_then(|at| retained.batches.get(at)) {
            Some(batch) => BatchLookup::Batch(batch.clone()),
            None if seq == retained.newest_seq() + 1 => BatchLookup::NotYet,
            None => BatchLookup::Expired,
        }
    }

    pub(super) fn newest_seq(&self) -> u64 {
        self.retained.lock().newest_seq()
    }

    /// Returns a receiver that is notified of each batch.
    pub(super) fn watch(&self) -> watch::Receiver<u64> {
        self.newest_seq.subscribe()
    }
}

impl RetainedBatches {
    fn newest_seq(&self) -> u64 {
        self.first_seq + self.batches.len() as u64 - 1
    }
}

impl PublishedBatch {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.topic.len() + self.payload.len()
    }
}

/// Current Unix time in seconds.
pub(super) fn now_s() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64())
}
