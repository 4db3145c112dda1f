//! Task that updates the table of names and publishes the resulting events.

use std::sync::Arc;

use bytes::Bytes;
use hearth_router::events::BatchWriter;
use hearth_store::Store;
use metrics::counter;
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;

use super::batch_log::{BatchLog, now_s};
use super::block_names::BlockNames;
use super::name_table::{BlockNameId, NameTable};
use super::store_changes::{PendingChanges, StoreChanges};

/// Memory for names, at about 400 bytes for each block. If it is full, the oldest blocks are
/// published as removed.
const BLOCK_NAMES_BYTES_MAX: usize = 256 << 20;
/// Number of blocks that are processed before the task yields to others on the same thread.
const BLOCKS_PER_TURN: usize = 4_096;

/// A request to the publisher's task.
pub(super) enum PublisherCommand {
    /// Adds names to the table.
    AddNames(BlockNames),
    /// Determines which blocks are stored now.
    Snapshot(oneshot::Sender<StoredSnapshot>),
    /// Encodes a part of a snapshot.
    WriteChunk { ids: Vec<BlockNameId>, is_first: bool, reply: oneshot::Sender<Bytes> },
}

/// All blocks that are stored at one moment, for a subscriber that missed too many events. Later changes are
/// in the batches that follow the snapshot.
pub(super) struct StoredSnapshot {
    /// Sequence number of the first chunk. The log has empty batches under the numbers of the chunks, so that
    /// all subscribers see numbers without gaps.
    pub(super) first_seq: u64,
    pub(super) chunks: Vec<Vec<BlockNameId>>,
}

/// The task. It is the only owner of the table, so no lock is needed.
pub(super) struct PublisherTask {
    store: Store,
    changes: Arc<StoreChanges>,
    log: Arc<BatchLog>,
    table: NameTable,
}

impl PublisherTask {
    pub(super) fn new(store: Store, changes: Arc<StoreChanges>, log: Arc<BatchLog>) -> Self {
        Self { store, changes, log, table: NameTable::new(BLOCK_NAMES_BYTES_MAX) }
    }

    pub(super) async fn run(mut self, mut commands: mpsc::Receiver<PublisherCommand>) {
        loop {
            tokio::select! {
                Some(command) = commands.recv() => self.execute(command),
                pending = self.changes.next() => self.apply_changes(pending).await,
            }
            self.publish();
        }
    }

    fn execute(&mut self, command: PublisherCommand) {
        match command {
            PublisherCommand::AddNames(names) => {
                let blocks = names.blocks.len() as u64;
                // Changes after this check are still in the queue and follow.
                let is_added = self.table.add_names(names, |part| self.store.contains(part).into());
                let counter = if is_added {
                    counter!("hearth_kv_events_named_blocks_total")
                } else {
                    counter!("hearth_kv_events_rejected_names_total")
                };
                counter.increment(blocks);
            }
            // The receiver may be gone, because a subscriber can disconnect at any time.
            PublisherCommand::Snapshot(reply) => drop(reply.send(self.take_snapshot())),
            PublisherCommand::WriteChunk { ids, is_first, reply } => {
                let mut batch = BatchWriter::default();
                if is_first {
                    batch.push_cleared();
                }
                self.table.write_blocks(&ids, &mut batch);
                drop(reply.send(batch.finish(now_s()).into()));
            }
        }
    }

    async fn apply_changes(&mut self, pending: PendingChanges) {
        if pending.has_lost {
            for parts in self.table.parts().chunks(BLOCKS_PER_TURN) {
                for part in parts {
                    self.table.set_part_tiers(part, self.store.contains(part).into());
                }
                self.publish();
                yield_now().await;
            }
        }
        for deltas in pending.deltas.chunks(BLOCKS_PER_TURN) {
            self.table.observe(deltas);
            self.publish();
            yield_now().await;
        }
    }

    fn take_snapshot(&mut self) -> StoredSnapshot {
        counter!("hearth_kv_events_snapshots_total").increment(1);
        let chunks = self.table.snapshot();
        let first_seq = self.log.newest_seq() + 1;
        for _ in &chunks {
            self.log.push("", BatchWriter::default());
        }
        StoredSnapshot { first_seq, chunks }
    }

    fn publish(&mut self) {
        for (model, batch) in self.table.take_batches() {
            counter!("hearth_kv_events_published_total").increment(u64::from(batch.count()));
            self.log.push(&model, batch);
        }
    }
}
