//! The durability thread. It allocates slots for blocks, and commits to the index on disk where blocks are.
//!
//! A block is written from its slot in the arena to the device, which reports when the record is durable. The next commit
//! of the index on disk names the record. Only then is the block published: the index in memory names it, its delta is
//! queued, and its put returns (INV-ACK, INV-PUBLISH). Commits run on another thread, one at a time.

mod allocate;
mod batch;
mod commit;
mod commit_thread;
mod compress;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use batch::Batch;
pub(crate) use commit_thread::{CommitQueue, CommitThread};
use compress::compress;
use tokio::sync::oneshot;

use crate::arena::HostBlock;
use crate::error::PutError;
use crate::index::SHARDS;
use crate::nvme::format::codec::Lz4Encoder;
use crate::planted_bugs::PlantedBug;
use crate::tiers::nvme::write::{RecordWrite, WriteJob, WriterMessage, start_waiting_writes};
use crate::tiers::{Core, NvmeTier};

/// Maximum number of slots to which the writer tries to write one block. After that, the block stays only in the arena.
const ATTEMPTS_MAX: u32 = 3;
/// Number of changed ranks from which a commit takes no further shards. Durable puts wait for the same commit.
const RANKS_PER_COMMIT: usize = 8_192;

pub(crate) struct Writer {
    core: Arc<Core>,
    commits: Box<dyn CommitQueue>,
    inbox: VecDeque<WriterMessage>,
    /// Blocks without a slot, in the order in which they came.
    backlog: VecDeque<WriteJob>,
    /// The changes for the next commit.
    next_batch: Batch,
    /// The changes of the commit in flight.
    committing: Option<Batch>,
    discarding: bool,
    /// True after a device refused a discard: no further ones are requested.
    discard_refused: bool,
    /// True while the space of withdrawn extents has to be returned.
    is_shrinking: bool,
    encoder: Lz4Encoder,
    /// True since the index on disk refused changes. The refusal is logged once.
    index_refuses: bool,
    /// False after a refusal, until another message has arrived.
    may_commit: bool,
    flushes: Vec<(u64, oneshot::Sender<()>)>,
    /// Number of shards of the index whose changed ranks are still to be saved, and the first of them.
    shards_to_save: usize,
    next_shard: usize,
    stopping: bool,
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
            discarding: false,
            discard_refused: false,
            is_shrinking: false,
            encoder: Lz4Encoder::new(),
            index_refuses: false,
            may_commit: true,
            flushes: Vec::new(),
            shards_to_save: 0,
            next_shard: 0,
            stopping: false,
        }
    }

    pub(crate) fn run(mut self) {
        let core = Arc::clone(&self.core);
        let nvme = core.nvme.as_ref().expect("a store without an NVMe tier has no durability thread");
        let _guard = CloseOnExit { core: &core, nvme };
        while !self.has_ended() {
            nvme.mailbox.receive_all(&mut self.inbox);
            self.run_once();
        }
        self.shut_down();
    }

    /// True when the thread has to stop and nothing is left to do.
    pub(crate) fn has_ended(&self) -> bool {
        let is_idle = self.next_batch.is_empty() && self.committing.is_none() && !self.discarding;
        self.stopping
            && is_idle
            && self.core.nvme.as_ref().is_none_or(|nvme| nvme.pending_writes.lock().len() == 0)
    }

    /// Describes the work that prevents the thread from ending.
    #[cfg(feature = "sim")]
    pub(crate) fn describe_pending_work(&self) -> String {
        let writes = self.core.nvme.as_ref().map_or(0, |nvme| nvme.pending_writes.lock().len());
        let commits = self.committing.is_some() || !self.next_batch.is_empty();
        let (backlog, discards) = (self.backlog.len(), self.discarding);
        format!("{writes} writes, {backlog} without a slot, commits {commits}, discards {discards}")
    }

    /// Handles the messages and starts all work that can start. Never waits.
    pub(crate) fn run_once(&mut self) {
        let core = Arc::clone(&self.core);
        let nvme = core.nvme.as_ref().expect("a store without an NVMe tier has no durability thread");
        nvme.mailbox.take_all(&mut self.inbox);
        while let Some(message) = self.inbox.pop_front() {
            self.handle(nvme, message);
        }
        self.start_writes(nvme);
        start_waiting_writes(&core, nvme);
        self.start_discard(nvme);
        self.collect_changed_ranks();
        self.start_commit(nvme);
        self.drop_refused_changes(nvme);
        self.answer_flushes(nvme);
    }

    /// Closes the mailbox, and handles the messages that arrived too late.
    pub(crate) fn shut_down(&mut self) {
        let core = Arc::clone(&self.core);
        let nvme = core.nvme.as_ref().expect("a store without an NVMe tier has no durability thread");
        // The last failures may have taken extents out of service and removed replicas.
        for message in nvme.mailbox.close() {
            match message {
                WriterMessage::Write(job) => job.give_up(&core, nvme, PutError::Closed),
                message => self.handle(nvme, message),
            }
        }
        if !self.next_batch.is_empty() {
            let result = self.commits.commit_now(self.next_batch.changes(&core));
            self.committing = Some(std::mem::take(&mut self.next_batch));
            self.finish_commit(nvme, result);
        }
    }

    fn handle(&mut self, nvme: &NvmeTier, message: WriterMessage) {
        self.may_commit |= !matches!(message, WriterMessage::Committed(_));
        match message {
            WriterMessage::Write(job) => self.backlog.push_back(job),
            WriterMessage::Written(record, Ok(())) => self.next_batch.records.push(record),
            WriterMessage::Written(record, Err(error)) => self.write_failed(nvme, record, &error),
            WriterMessage::Committed(result) => self.finish_commit(nvme, result),
            WriterMessage::RetentionChanged(version) => self.next_batch.add_rank_change(version),
            WriterMessage::SaveRanks => self.shards_to_save = SHARDS,
            WriterMessage::Discarded(extent, result) => {
                self.discarding = false;
                self.discard_refused |=
                    result.is_err_and(|error| error.kind() != io::ErrorKind::NotConnected);
                nvme.space.lock().end_discard(extent);
            }
            WriterMessage::Delete { done, .. } if PlantedBug::RemoveNotLogged.is_on() => {
                let _ = done.map(|done| done.send(()));
            }
            WriterMessage::Delete { version, done } => {
                self.next_batch.delete(version);
                if let Some(done) = done {
                    self.next_batch.add_waiter(done);
                }
            }
            WriterMessage::AwaitDeletion { done } => {
                self.next_batch.add_waiter(done);
                if self.committing.is_none() && self.next_batch.has_no_changes() {
                    self.next_batch.notify_waiters();
                }
            }
            WriterMessage::DriveFailed { slab, done } => {
                self.remove_drive(nvme, slab);
                let _ = done.send(());
            }
            WriterMessage::DriveReturned { slab, is_new } => self.restore_drive(nvme, slab, is_new),
            WriterMessage::ExtentWithdrawn => self.is_shrinking = true,
            WriterMessage::ExtentFailed(extent) => {
                if !PlantedBug::FailedExtentForgotten.is_on() {
                    self.next_batch.set_extent(nvme.extent_entry(extent, true));
                }
            }
            WriterMessage::EraseEncoder => self.encoder.erase(),
            WriterMessage::GenerationsLow => {
                self.next_batch.generations = Some(nvme.generations.next_until());
            }
            WriterMessage::Flush(done) => {
                self.flushes.push((nvme.pending_writes.lock().next_number(), done));
            }
            WriterMessage::Stop => {
                self.stopping = true;
                self.shards_to_save = SHARDS;
            }
        }
    }

    /// Adds changed ranks to the next commit. The last commit of a store takes all of them.
    fn collect_changed_ranks(&mut self) {
        while self.shards_to_save > 0 {
            if !self.stopping && self.next_batch.rank_change_count() >= RANKS_PER_COMMIT {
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

    fn remove_drive(&mut self, nvme: &NvmeTier, slab: usize) {
        nvme.volume.set_online(slab, false);
        for extent in nvme.volume.extents_of(slab) {
            nvme.space.lock().mark_absent(extent);
            self.core.empty_extent(nvme, extent);
        }
    }

    fn restore_drive(&mut self, nvme: &NvmeTier, slab: usize, is_new: bool) {
        for extent in nvme.volume.extents_of(slab) {
            let mut space = nvme.space.lock();
            if is_new && space.is_failed(extent) {
                space.reuse_failed(extent);
                self.next_batch.set_extent(nvme.extent_entry(extent, false));
            }
            if space.is_absent(extent) {
                space.put_in_service(extent);
            }
        }
        nvme.volume.set_online(slab, true);
    }

    /// Assigns slots to blocks of the backlog and hands their records to the device.
    fn start_writes(&mut self, nvme: &NvmeTier) {
        while let Some(mut job) = self.backlog.pop_front() {
            if !job.is_wanted(&self.core) {
                job.end(nvme);
                continue;
            }
            let encode = |block: &Arc<HostBlock>| {
                let compressed = compress(&mut self.encoder, &self.core, nvme, block);
                compressed.unwrap_or_else(|| Arc::clone(block))
            };
            let record = job.record(encode);
            let sectors = record.slot().record_sectors();
            let Some(sector) = self.allocate(nvme, sectors) else {
                // Blocks that are being written can be evicted soon, and extents that are being discarded
                // become free.
                let others = nvme.write_queue.lock().in_flight() > self.backlog.len() + 1;
                if others || self.committing.is_some() || self.discarding {
                    self.backlog.push_front(job);
                    return;
                }
                job.give_up(&self.core, nvme, PutError::NotDurable);
                continue;
            };
            RecordWrite { job, sector }.submit(&self.core, nvme, record);
        }
    }

    /// Discards the old contents of one free extent, unless a discard is in flight. While blocks wait to be written,
    /// extents are discarded only if the tier is shrinking.
    fn start_discard(&mut self, nvme: &NvmeTier) {
        let busy = !self.is_shrinking && nvme.pending_writes.lock().len() > 0;
        if busy || self.discarding || self.discard_refused || self.stopping {
            return;
        }
        let Some(extent) = nvme.space.lock().begin_discard() else {
            self.is_shrinking = false;
            return;
        };
        self.discarding = true;
        let mailbox = Arc::clone(&nvme.mailbox);
        let done = move |result| {
            // Fails only if the thread has ended, and then it assigns no extents.
            let _ = mailbox.send(WriterMessage::Discarded(extent, result));
        };
        nvme.volume.discard(extent, Box::new(done));
    }

    /// Publishes a durable record, or discards it if its block is no longer expected.
    fn publish_record(&mut self, nvme: &NvmeTier, record: RecordWrite) {
        let version = record.job.version();
        if self.core.publish_nvme(nvme, &version, record.sector) {
            self.core.enqueue_host(&version.id, record.job.block());
            return record.job.end(nvme);
        }
        self.next_batch.delete(version);
        self.discard_record(nvme, record);
    }

    /// Releases the slot of an unusable record, and tries another slot if the block is still expected.
    fn discard_record(&mut self, nvme: &NvmeTier, mut record: RecordWrite) {
        self.release_slot(nvme, &record);
        if !record.job.is_wanted(&self.core) {
            record.job.end(nvme);
        } else if record.job.count_attempt() < ATTEMPTS_MAX && !self.stopping {
            self.backlog.push_back(record.job);
        } else {
            record.job.give_up(&self.core, nvme, PutError::NotDurable);
        }
    }

    fn release_slot(&self, nvme: &NvmeTier, record: &RecordWrite) {
        if !PlantedBug::SlotLeakedOnRefusal.is_on() {
            nvme.space.lock().release(record.sector);
        }
    }

    /// Handles a failed write or sync. Its bytes never count as written: the extent is taken out of service
    /// (INV-EIO).
    fn write_failed(&mut self, nvme: &NvmeTier, record: RecordWrite, error: &io::Error) {
        self.core.counters.io_errors.add(1);
        match error.raw_os_error() {
            // The file system cannot reserve blocks and has no free space: the extent itself is not damaged.
            Some(libc::ENOSPC | libc::EDQUOT | libc::EFBIG) => {
                tracing::warn!(%error, "a record could not be written");
                self.core.counters.growth_failures.add(1);
                let (slab, _) = nvme.volume.locate(record.sector);
                nvme.volume.pause_growth(slab, self.core.clock.now_us(), error);
            }
            // The device was stopped.
            None if error.kind() == io::ErrorKind::NotConnected => {}
            _ => {
                self.core.fail_extents_of(nvme, record.sector);
            }
        }
        self.discard_record(nvme, record);
    }

    fn answer_flushes(&mut self, nvme: &NvmeTier) {
        if self.flushes.is_empty() {
            return;
        }
        let pending_writes = nvme.pending_writes.lock();
        let is_done = |(until, _): &(u64, _)| pending_writes.all_ended_before(*until);
        let (done, waiting): (Vec<_>, _) = std::mem::take(&mut self.flushes).into_iter().partition(is_done);
        self.flushes = waiting;
        drop(pending_writes);
        for (_, done) in done {
            // Fails if the call no longer waits.
            let _ = done.send(());
        }
    }
}

/// Closes the mailbox when the thread ends, even after a panic, so that later messages fail at once.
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
