//! The durability thread. It allocates slots for blocks and commits block locations to the on-disk index.
//!
//! A block is written from its arena slot to the device, which reports when the record is durable. The next on-disk index
//! commit references the record. Only then is the block published: the in-memory index references it, its delta is queued,
//! and its put returns (INV-ACK, INV-PUBLISH). Commits run on another thread, one at a time.

mod allocate;
mod batch;
mod commit;
mod commit_thread;
mod compress;
mod drives;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use batch::Batch;
pub(crate) use commit_thread::{CommitQueue, CommitThread};
use compress::compress;
use hearth_proto::planted_bug;
use tokio::sync::oneshot;

use crate::arena::HostBlock;
use crate::error::PutError;
use crate::index::{BlockVersion, SHARDS};
use crate::nvme::device::is_interruption;
use crate::nvme::format::codec::Lz4Encoder;
use crate::tiers::nvme::write::{RecordWrite, WriteJob, WriterMessage, start_waiting_writes};
use crate::tiers::{Core, NvmeTier};

/// Maximum number of slots to which the writer tries to write one block. After that, the block stays only in the arena.
const ATTEMPTS_MAX: u32 = 3;
/// Once a commit has this many changed eviction ranks, it takes none from further shards, because durable puts wait for the
/// same commit.
const RANKS_PER_COMMIT: usize = 8_192;

/// The state of the durability thread.
pub(crate) struct Writer {
    core: Arc<Core>,
    commits: Box<dyn CommitQueue>,
    /// Messages that were taken from the mailbox and are not handled yet.
    inbox: VecDeque<WriterMessage>,
    /// Blocks without a slot, in the order in which they came.
    backlog: VecDeque<WriteJob>,
    /// The changes for the next commit.
    next_batch: Batch,
    /// The changes of the commit in flight.
    committing: Option<Batch>,
    encoder: Lz4Encoder,
    /// True from a refused commit until the next successful one, so that the refusal is logged once.
    index_refuses: bool,
    /// False after a refused commit, until another message has arrived.
    may_commit: bool,
    flushes: Vec<PendingFlush>,
    /// Number of index shards whose changed eviction ranks have not been saved yet.
    shards_to_save: usize,
    /// The shard whose changed ranks are saved next.
    next_shard: usize,
    is_stopping: bool,
}

/// A call that waits until all earlier writes have finished.
struct PendingFlush {
    /// The number of the first write for which the call does not wait.
    first_later_write: u64,
    done: oneshot::Sender<()>,
}

impl Writer {
    pub(crate) fn new(core: Arc<Core>, commits: Box<dyn CommitQueue>) -> Self {
        Self {
            core,
            commits,
            inbox: VecDeque::new(),
            backlog: VecDeque::new(),
            next_batch: Batch::default(),
            committing: None,
            encoder: Lz4Encoder::new(),
            index_refuses: false,
            may_commit: true,
            flushes: Vec::new(),
            shards_to_save: 0,
            next_shard: 0,
            is_stopping: false,
        }
    }

    /// Handles messages until the store stops and all work has finished.
    pub(crate) fn run(mut self) {
        let core = Arc::clone(&self.core);
        let nvme = nvme_tier(&core);
        let _guard = CloseOnExit { core: &core, nvme };

        while !self.has_ended() {
            nvme.mailbox.receive_all(&mut self.inbox);
            self.run_once();
        }
        self.shut_down();
    }

    /// True if the durability thread can exit: it was asked to stop, and no write or commit is left.
    pub(crate) fn has_ended(&self) -> bool {
        let is_idle = self.next_batch.is_empty() && self.committing.is_none();
        self.is_stopping && is_idle && self.pending_write_count() == 0
    }

    fn pending_write_count(&self) -> usize {
        self.core.nvme.as_ref().map_or(0, |nvme| nvme.pending_writes.lock().len())
    }

    /// Describes the work that prevents the thread from ending.
    #[cfg(feature = "sim")]
    pub(crate) fn describe_pending_work(&self) -> String {
        let writes = self.pending_write_count();
        let commits = self.committing.is_some() || !self.next_batch.is_empty();
        let backlog = self.backlog.len();
        format!("{writes} writes, {backlog} without a slot, commits {commits}")
    }

    /// Runs one iteration of the durability thread: handles the queued messages, and starts the writes and the commit that
    /// are due. Does not wait for them; their results arrive as messages.
    pub(crate) fn run_once(&mut self) {
        let core = Arc::clone(&self.core);
        let nvme = nvme_tier(&core);
        nvme.mailbox.take_all(&mut self.inbox);
        while let Some(message) = self.inbox.pop_front() {
            self.handle(nvme, message);
        }

        self.start_writes(nvme);
        start_waiting_writes(&core, nvme);
        self.collect_changed_ranks();
        self.start_commit(nvme);
        self.drop_refused_changes(nvme);
        self.answer_flushes(nvme);
    }

    /// Closes the mailbox, handles the messages that are left in it, and commits the remaining changes before it returns.
    /// Writes among those messages are given up.
    pub(crate) fn shut_down(&mut self) {
        let core = Arc::clone(&self.core);
        let nvme = nvme_tier(&core);
        // The last failures may have taken extents out of service and removed replicas.
        for message in nvme.mailbox.close() {
            match message {
                WriterMessage::Write(job) => job.give_up(&core, nvme, PutError::Closed),
                message => self.handle(nvme, message),
            }
        }

        if !self.next_batch.is_empty() {
            let changes = self.next_batch.changes(&core);
            let result = self.commits.commit_now(changes);
            self.committing = Some(std::mem::take(&mut self.next_batch));
            self.finish_commit(nvme, result);
        }
    }

    /// Applies one message to the state of the writer. Most messages only add a change to the next commit, or a job to
    /// the backlog.
    fn handle(&mut self, nvme: &NvmeTier, message: WriterMessage) {
        // The result of a refused commit does not cause a retry itself, because the thread would then retry without a pause.
        if !matches!(message, WriterMessage::Committed(_)) {
            self.may_commit = true;
        }

        match message {
            WriterMessage::Write(job) => self.backlog.push_back(job),
            // Each round starts the waiting writes.
            WriterMessage::WriteQueued => {}
            WriterMessage::Written(record, Ok(())) => self.next_batch.records.push(record),
            WriterMessage::Written(record, Err(error)) => self.handle_failed_write(nvme, record, &error),
            WriterMessage::Committed(result) => self.finish_commit(nvme, result),
            WriterMessage::RetentionChanged(version) => self.next_batch.add_rank_change(version),
            WriterMessage::SaveRanks => self.shards_to_save = SHARDS,
            WriterMessage::SaveClock => self.next_batch.saves_clock = true,
            WriterMessage::Delete { version, done } => self.delete_replica(version, done),
            WriterMessage::AwaitDeletion { done } => {
                self.next_batch.add_waiter(done);
                let are_deletions_committed = self.committing.is_none() && self.next_batch.has_no_changes();
                if are_deletions_committed {
                    self.next_batch.notify_waiters();
                }
            }
            WriterMessage::DriveFailed { slab, done } => {
                self.hide_drive(nvme, slab);
                notify_waiter(done);
            }
            WriterMessage::DriveReturned { slab, intact_extents, is_new } => {
                self.restore_drive(nvme, slab, intact_extents, is_new);
            }
            WriterMessage::ExtentFailed(extent) => {
                planted_bug!(FailedExtentForgotten => return);
                self.next_batch.set_extent(nvme.volume.index_entry(extent, true));
            }
            WriterMessage::EraseEncoder => self.encoder.erase(),
            WriterMessage::GenerationsLow => {
                self.next_batch.generations_until = Some(nvme.generations.next_until());
            }
            WriterMessage::Flush(done) => {
                let first_later_write = nvme.pending_writes.lock().next_number();
                self.flushes.push(PendingFlush { first_later_write, done });
            }
            WriterMessage::Stop => {
                self.is_stopping = true;
                self.shards_to_save = SHARDS;
            }
        }
    }

    /// Adds the deletion of a replica to the next commit. `done` is notified when that commit has succeeded.
    fn delete_replica(&mut self, version: BlockVersion, done: Option<oneshot::Sender<()>>) {
        planted_bug!(RemoveNotLogged => return done.map_or((), notify_waiter));
        self.next_batch.delete(version);
        if let Some(done) = done {
            self.next_batch.add_waiter(done);
        }
    }

    /// Continues a requested eviction rank save: adds further shards' changed ranks to the next commit, until that commit has
    /// [`RANKS_PER_COMMIT`] ranks. A stopping store has no such limit, because no later commit would take the rest.
    fn collect_changed_ranks(&mut self) {
        while self.shards_to_save > 0 {
            if !self.is_stopping && self.next_batch.rank_change_count() >= RANKS_PER_COMMIT {
                return;
            }
            let versions = self.core.index.shard_at(self.next_shard).take_unsaved_ranks();
            for version in versions {
                self.next_batch.add_rank_change(version);
            }
            self.next_shard = (self.next_shard + 1) % SHARDS;
            self.shards_to_save -= 1;
        }
    }

    /// Allocates sectors for the backlog's blocks in order, and starts their writes. If a block finds no space, it waits at
    /// the head of the backlog while in-flight work may still free some. Otherwise its write is abandoned.
    fn start_writes(&mut self, nvme: &NvmeTier) {
        while let Some(mut job) = self.backlog.pop_front() {
            if !job.is_wanted(&self.core) {
                job.end(nvme);
                continue;
            }

            let record = job.record(|block| self.encode(nvme, block));
            let sectors = record.slot().record_sectors();
            match self.allocate(nvme, sectors) {
                Some(sector) => RecordWrite { job, sector }.submit(&self.core, nvme, record),
                None if self.expects_free_space(nvme) => {
                    self.backlog.push_front(job);
                    return;
                }
                None => match self.allocate_between_scrub_steps(nvme, sectors) {
                    Some(sector) => RecordWrite { job, sector }.submit(&self.core, nvme, record),
                    None => job.give_up(&self.core, nvme, PutError::NotDurable),
                },
            }
        }
    }

    /// Returns the record to write for a block: its compressed form if it has one, and otherwise the block itself.
    fn encode(&mut self, nvme: &NvmeTier, block: &Arc<HostBlock>) -> Arc<HostBlock> {
        let compressed = compress(&mut self.encoder, &self.core, nvme, block);
        compressed.unwrap_or_else(|| Arc::clone(block))
    }

    /// True if the job that was just taken from the backlog may get a slot once in-flight work has finished. Blocks that are
    /// being written or committed can then be evicted.
    fn expects_free_space(&self, nvme: &NvmeTier) -> bool {
        // The write queue also counts the jobs without a slot as in flight.
        let jobs_without_slot = self.backlog.len() + 1;
        let has_other_writes = nvme.write_queue.lock().in_flight() > jobs_without_slot;
        has_other_writes || self.committing.is_some()
    }

    /// Makes a record whose commit has succeeded the NVMe replica of its block, which can then be evicted from the arena.
    /// If the block was removed or the extent has left service meanwhile, the record is released instead.
    fn publish_record(&mut self, nvme: &NvmeTier, record: RecordWrite) {
        let version = record.job.version();
        let is_published = self.core.publish_nvme(nvme, &version, record.sector);
        if is_published {
            self.core.enqueue_host(&version.id, record.job.block());
            record.job.end(nvme);
        } else {
            // The index on disk may name the record, whose slot will be reused.
            self.next_batch.delete(version);
            self.discard_record(nvme, record);
        }
    }

    /// Releases the sectors of a record that cannot be used. If the block still waits for its write, the job returns to
    /// the backlog for another attempt. After [`ATTEMPTS_MAX`] attempts, or while the store stops, the write is given up.
    fn discard_record(&mut self, nvme: &NvmeTier, mut record: RecordWrite) {
        release_slot(nvme, &record);
        if !record.job.is_wanted(&self.core) {
            record.job.end(nvme);
            return;
        }

        let attempts = record.job.count_attempt();
        if attempts < ATTEMPTS_MAX && !self.is_stopping {
            self.backlog.push_back(record.job);
        } else {
            record.job.give_up(&self.core, nvme, PutError::NotDurable);
        }
    }

    /// Handles a failed write or sync, whose bytes never count as written (INV-EIO). A full file system pauses slab growth,
    /// and a device error takes the record's extents out of service. The block may then be written elsewhere.
    fn handle_failed_write(&mut self, nvme: &NvmeTier, record: RecordWrite, error: &io::Error) {
        self.core.counters.io_errors.add(1);
        match error.raw_os_error() {
            // The file system cannot reserve blocks and has no free space: the extent itself is not damaged.
            Some(libc::ENOSPC | libc::EDQUOT | libc::EFBIG) => {
                tracing::warn!(%error, "a record could not be written");
                self.core.counters.growth_failures.add(1);
                let slab = nvme.volume.locate(record.sector).slab;
                nvme.volume.pause_growth(slab, self.core.clock.now_us(), error);
            }
            // The error of a stopped or interrupted device does not show that the extent is damaged.
            None if is_device_stopped(error) || is_interruption(error) => {}
            _ => {
                self.core.fail_extents_of(nvme, record.sector);
            }
        }
        self.discard_record(nvme, record);
    }

    /// Notifies the flushes whose writes have all finished.
    fn answer_flushes(&mut self, nvme: &NvmeTier) {
        if self.flushes.is_empty() {
            return;
        }

        let flushes = std::mem::take(&mut self.flushes);
        let pending_writes = nvme.pending_writes.lock();
        let (completed, waiting): (Vec<_>, Vec<_>) =
            flushes.into_iter().partition(|flush| pending_writes.all_ended_before(flush.first_later_write));
        drop(pending_writes);

        self.flushes = waiting;
        for flush in completed {
            notify_waiter(flush.done);
        }
    }
}

fn nvme_tier(core: &Core) -> &NvmeTier {
    core.nvme.as_ref().expect("a store without an NVMe tier has no durability thread")
}

/// Frees the sectors of a record that is not published.
fn release_slot(nvme: &NvmeTier, record: &RecordWrite) {
    planted_bug!(SlotLeakedOnRefusal => return);
    nvme.space.lock().release(record.sector);
}

fn notify_waiter(done: oneshot::Sender<()>) {
    // Fails if the call no longer waits.
    let _ = done.send(());
}

/// True for the error with which a stopped device refuses requests.
fn is_device_stopped(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotConnected
}

/// Closes the mailbox when the thread exits, even after a panic, so that later messages fail immediately.
struct CloseOnExit<'a> {
    core: &'a Core,
    nvme: &'a NvmeTier,
}

impl Drop for CloseOnExit<'_> {
    fn drop(&mut self) {
        for message in self.nvme.mailbox.close() {
            if let WriterMessage::Write(job) = message {
                job.give_up(self.core, self.nvme, PutError::Closed);
            }
        }
    }
}
