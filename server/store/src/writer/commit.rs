//! On-disk index commits: when they start, what they contain, and how results are handled.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::batch::Batch;
use super::{Writer, release_slot};
use crate::error::PutError;
use crate::tiers::NvmeTier;
use crate::tiers::nvme::write::WriterMessage;

impl Writer {
    /// Moves all deletions from the mailbox into the next batch. Their slots may already be reused, and a new record
    /// must not become durable before the deletion of the old records that it overlaps.
    fn take_deletes(&mut self, nvme: &NvmeTier) {
        let mut deletes = VecDeque::new();
        nvme.mailbox.take_where(|message| matches!(message, WriterMessage::Delete { .. }), &mut deletes);
        for delete in deletes {
            self.handle(nvme, delete);
        }
    }

    /// True if the next batch has to be committed now.
    fn is_commit_due(&self, nvme: &NvmeTier) -> bool {
        let batch = &self.next_batch;
        // After the index has refused a commit, the writer retries only if a call waits for the commit or another
        // message has arrived.
        if !self.may_commit && !batch.has_waiters() {
            return false;
        }
        if self.is_stopping {
            return !batch.is_empty();
        }
        if batch.is_urgent() || batch.has_many_deletes() {
            return true;
        }
        // While blocks are being written, other changes wait for the commit of their records.
        batch.has_deferred_changes() && nvme.pending_writes.lock().len() == 0
    }

    /// Hands the next batch to the thread of the index, if a commit is due and none is in flight. The result arrives
    /// later as [`WriterMessage::Committed`].
    pub(super) fn start_commit(&mut self, nvme: &NvmeTier) {
        if self.committing.is_some() || !self.is_commit_due(nvme) {
            return;
        }

        self.take_deletes(nvme);
        let changes = self.next_batch.changes(&self.core);
        self.committing = Some(std::mem::take(&mut self.next_batch));

        let mailbox = Arc::clone(&nvme.mailbox);
        let done = move |result| {
            // This thread reads its mailbox until every commit has completed.
            let _ = mailbox.send(WriterMessage::Committed(result));
        };
        self.commits.submit(changes, Box::new(done));
    }

    /// Handles the result of the commit in flight. After a success, notifies the calls that wait for deletions, makes the
    /// newly reserved generations available, and publishes the written blocks.
    pub(super) fn finish_commit(&mut self, nvme: &NvmeTier, result: io::Result<()>) {
        let mut batch = self.committing.take().expect("a commit that ends was started");
        if let Err(error) = result {
            return self.handle_refused_commit(nvme, batch, &error);
        }

        self.may_commit = true;
        if self.index_refuses {
            self.index_refuses = false;
            tracing::info!("the index on disk accepts changes again: blocks are written to NVMe again");
        }

        batch.notify_waiters();
        if let Some(reserved_until) = batch.generations_until {
            nvme.generations.extend(reserved_until);
        }
        for record in batch.records {
            self.publish_record(nvme, record);
        }
    }

    /// Handles a failed commit, whose changes may or may not be on disk. Its blocks' writes are abandoned, and the calls that
    /// wait for it are dropped without a response. Its deletions and extents are kept for the next commit.
    fn handle_refused_commit(&mut self, nvme: &NvmeTier, mut batch: Batch, error: &io::Error) {
        self.core.counters.io_errors.add(1);
        self.may_commit = false;
        if !self.index_refuses {
            self.index_refuses = true;
            tracing::error!(
                %error,
                "the index on disk refuses changes: new blocks stay only in memory, durable puts are \
                 refused; if the disk is full, free space on the data directory's file system"
            );
        }

        if batch.generations_until.is_some() {
            nvme.generations.extend_failed();
        }
        for record in std::mem::take(&mut batch.records) {
            // The index may contain the entries although it refused the commit. They are deleted because their slots
            // will be reused.
            batch.delete(record.job.version());
            release_slot(nvme, &record);
            record.job.give_up(&self.core, nvme, PutError::NotDurable);
        }
        self.next_batch.merge_refused(batch);
    }

    /// Drops a failed commit's changes if the store is stopping, because the thread cannot exit while they are queued. The
    /// changes are kept while writes are pending, because those writes' records need their extent entries.
    pub(super) fn drop_refused_changes(&mut self, nvme: &NvmeTier) {
        let was_refused = !self.may_commit && self.committing.is_none();
        if self.is_stopping && was_refused && nvme.pending_writes.lock().len() == 0 {
            self.next_batch = Batch::default();
        }
    }
}
