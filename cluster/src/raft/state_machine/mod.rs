//! One group's state machine: the pure [`State`](crate::state::State) in memory, and its snapshots.
//!
//! Applied state is not written to disk separately. After a restart it is the last snapshot plus the log after it.

mod apply_events;
mod relay;
mod state_check;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use futures::{Stream, TryStreamExt};
use hearth_proto::{GroupId, planted_bug, v1};
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::RwLock;
use prost::Message;
use tokio::task::JoinHandle;
use v1::command::Body;

pub(crate) use self::apply_events::{ApplyEvents, PinChanges};
pub(crate) use self::relay::ControlCopies;
pub(super) use self::state_check::StateCheck;
use super::log::{Database, LogStore};
use super::replicated_state::ReplicatedState;
use super::snapshot::{
    SnapshotDir, SnapshotFile, SnapshotRate, SnapshotReader, SnapshotWriter, StoredSnapshot,
};
use super::types::{Entry, LogId, Proposal, Reply, SnapshotMeta, StoredMembership, TypeConfig, encode};
#[cfg(feature = "sim")]
use crate::environment::sim_hooks;
use crate::environment::spawn_blocking;
use crate::state::{RecordKey, SnapshotCursor, command};

/// Number of applied log bytes after which a group takes a snapshot, or the size of its last snapshot if that is
/// larger.
const SNAPSHOT_EVERY_BYTES: u64 = 64 << 20;
/// Slots of blocks that a snapshot writes in one step. No entry is applied meanwhile.
const SNAPSHOT_BATCH_SLOTS: u32 = 1_024;
/// Bytes that each entry counts in addition to its command, because applying even an empty entry takes time.
const ENTRY_BYTES: u64 = 128;

/// One group's state machine. Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct StateMachine {
    group: GroupId,
    replicated: Arc<RwLock<ReplicatedState>>,
    snapshots: Arc<SnapshotDir>,
    /// Log bytes that were applied since the last snapshot started.
    unsnapshotted_bytes: Arc<AtomicU64>,
    /// The replicated time, for readers that must not wait for the lock of the state.
    time_ms: Arc<AtomicU64>,
    apply_events: Arc<ApplyEvents>,
    /// Number of snapshots that have started, from which each snapshot takes its own number.
    snapshots_started: Arc<AtomicU64>,
    state_check: StateCheck,
    /// Whether entries may be missing, as in openraft's test suite.
    allows_gaps: bool,
}

/// Reports when a snapshot of the group is due.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotTrigger {
    snapshots: Arc<SnapshotDir>,
    unsnapshotted_bytes: Arc<AtomicU64>,
}

impl SnapshotTrigger {
    /// Whether the log entries since the last snapshot are as large as that snapshot, and reach
    /// [`SNAPSHOT_EVERY_BYTES`].
    ///
    /// With this rule a start takes at most twice as long as reading a snapshot, and writing snapshots costs no more
    /// than writing the log.
    pub(crate) fn is_due(&self) -> bool {
        let snapshot_bytes = self.snapshots.current().map_or(0, |snapshot| snapshot.file.size_bytes);
        let due_after_bytes = snapshot_bytes.max(SNAPSHOT_EVERY_BYTES);
        self.unsnapshotted_bytes.load(Ordering::Relaxed) >= due_after_bytes
    }
}

impl StateMachine {
    /// Loads the last snapshot. openraft applies the log after it.
    ///
    /// # Errors
    /// `InvalidData` if the snapshot is damaged, otherwise the error of the disk.
    pub(crate) fn open(group: GroupId, database: &Database) -> io::Result<Self> {
        let snapshots = Arc::new(SnapshotDir::open(database, group)?);
        let replicated = load_last(group, &snapshots)?;
        let time_ms = Arc::new(AtomicU64::new(replicated.state.time_ms()));
        let replicated = Arc::new(RwLock::new(replicated));
        Ok(Self {
            time_ms,
            group,
            replicated,
            snapshots,
            unsnapshotted_bytes: Arc::default(),
            apply_events: Arc::default(),
            snapshots_started: Arc::default(),
            state_check: StateCheck::default(),
            allows_gaps: false,
        })
    }

    /// Replaces the state by the last snapshot. openraft applies the log after it.
    ///
    /// # Errors
    /// As for [`Self::open`].
    pub(super) fn reload(&self) -> io::Result<()> {
        let loaded = load_last(self.group, &self.snapshots)?;
        let replaced = std::mem::replace(&mut *self.replicated.write(), loaded);
        // Freeing millions of blocks takes long, so it happens after the lock is released.
        drop(replaced);
        self.unsnapshotted_bytes.store(0, Ordering::Relaxed);
        self.apply_events.state_replaced();
        Ok(())
    }

    /// Applies all log entries that follow the state, including those that may not be committed. This is only for cluster
    /// recovery, while the group does not run.
    pub(super) fn apply_log(&self, log: &LogStore) -> io::Result<()> {
        log.visit_after(self.applied(), |entry| self.apply_entry(entry).map(drop))
    }

    /// Accepts entries with gaps between them.
    #[cfg(test)]
    pub(super) fn allow_gaps(mut self) -> Self {
        self.allows_gaps = true;
        self
    }

    pub(super) fn snapshot_trigger(&self) -> SnapshotTrigger {
        SnapshotTrigger {
            snapshots: self.snapshots.clone(),
            unsnapshotted_bytes: self.unsnapshotted_bytes.clone(),
        }
    }

    pub(super) fn time_ms(&self) -> Arc<AtomicU64> {
        self.time_ms.clone()
    }

    /// The digests of the state.
    pub(super) fn state_check(&self) -> StateCheck {
        self.state_check.clone()
    }

    /// The events from entries that are applied.
    pub(super) fn apply_events(&self) -> Arc<ApplyEvents> {
        self.apply_events.clone()
    }

    /// The last entry that the loaded state reflects.
    pub(super) fn applied(&self) -> Option<LogId> {
        self.replicated.read().applied
    }

    /// The state, for readers.
    pub(crate) fn replicated(&self) -> Arc<RwLock<ReplicatedState>> {
        self.replicated.clone()
    }

    /// The directory for snapshots, including those that are being received.
    pub(super) fn snapshots(&self) -> Arc<SnapshotDir> {
        self.snapshots.clone()
    }

    /// Applies the next entry of the log, publishes its effects, and returns the outcome for its proposer.
    fn apply_entry(&self, entry: Entry) -> io::Result<Reply> {
        self.unsnapshotted_bytes.fetch_add(ENTRY_BYTES, Ordering::Relaxed);
        let log_id = entry.log_id();
        let command = match &entry.payload {
            EntryPayload::Normal(proposal) => {
                self.unsnapshotted_bytes.fetch_add(proposal.command.0.len() as u64, Ordering::Relaxed);
                Some(decode_command(self.group, proposal)?)
            }
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        };

        let mut replicated = self.replicated.write();
        self.check_follows(replicated.applied, log_id)?;
        if self.group == GroupId::CONTROL {
            // Directory nodes relay these entries to the storage nodes.
            self.apply_events.applied_entries.push(log_id.index, encode(&entry)?.into());
        }
        if let EntryPayload::Membership(membership) = entry.payload {
            replicated.membership = StoredMembership::new(Some(log_id), membership);
        }

        // If applying the command panics, the flag stays set, and `Group::stopped` reports the panic.
        replicated.is_applying = true;
        let mut outcome = v1::Outcome::default();
        if let Some(command) = &command {
            outcome = replicated.state.apply(command);
        }
        replicated.set_applied(log_id, command.as_ref());

        // Every member computes its digest at this entry, so that the leader can compare the states.
        if let Some(command) = &command
            && let Some(Body::CheckState(_)) = command.body
        {
            let digest = v1::StateDigest { log_index: log_id.index, digest: replicated.state.digest() };
            self.state_check.record_own(digest);
        }
        #[cfg(feature = "sim")]
        sim_hooks::applied(self.group, log_id.index, command, replicated.state.time_ms(), &outcome);
        self.time_ms.store(replicated.state.time_ms(), Ordering::Relaxed);
        self.apply_events.publish(replicated.state.take_effects());
        replicated.is_applying = false;
        Ok(Reply(outcome))
    }

    /// Returns an error if an entry before `next` is missing. The group must then stop, because continuing would make
    /// this replica differ from the others.
    fn check_follows(&self, applied: Option<LogId>, next: LogId) -> io::Result<()> {
        let Some(applied) = applied else { return Ok(()) };
        if applied.index + 1 == next.index || self.allows_gaps {
            return Ok(());
        }
        Err(invalid_data(format!(
            "the log of group {} has a gap: entry {} follows entry {}",
            self.group, next.index, applied.index
        )))
    }
}

/// Decodes the command of an entry, and sets its time to the one that the entry carries.
fn decode_command(group: GroupId, proposal: &Proposal) -> io::Result<v1::Command> {
    let command = v1::Command::decode(proposal.command.0.clone()).map_err(invalid_data)?;
    // Skipping a command that newer builds apply would make this replica differ from the others (INV-WIRE).
    let required_version = command::required_version(&command);
    if required_version > command::newest_version() {
        let detail = format!(
            "the log of group {group} contains a command of version {required_version}, this build knows {}; start a newer build",
            command::newest_version()
        );
        return Err(io::Error::new(io::ErrorKind::Unsupported, detail));
    }

    let stamp_ms = proposal.stamp_ms;
    planted_bug!(LocalClockUsed => let stamp_ms = crate::environment::now_ms());
    Ok(v1::Command { stamp_ms, ..command })
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = PendingSnapshot;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let replicated = self.replicated.read();
        Ok((replicated.applied, replicated.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let reply = self.apply_entry(entry)?;
            if let Some(responder) = responder {
                // The reply does not wait for a snapshot. The entry is committed, and after a crash the log after the
                // last snapshot is applied again.
                responder.send(reply);
            }
        }
        Ok(())
    }

    /// Starts to write a snapshot of the current state on a blocking thread. The returned builder only waits for the
    /// result.
    async fn get_snapshot_builder(&mut self) -> PendingSnapshot {
        self.unsnapshotted_bytes.store(0, Ordering::Relaxed);
        // The job starts before this call returns, because the snapshot must not contain entries that are applied later.
        let job = SnapshotJob::begin(self);
        PendingSnapshot { task: Some(spawn_blocking(move || job.write())) }
    }

    /// Makes a snapshot from the leader the group's current one, and replaces the state by its content.
    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> io::Result<()> {
        let group = self.group;
        let snapshots = self.snapshots.clone();
        let meta = meta.clone();
        let task = spawn_blocking(move || adopt_received(group, &snapshots, &meta, &snapshot));
        let installed = task.await.map_err(io::Error::other)??;

        self.time_ms.store(installed.state.time_ms(), Ordering::Relaxed);
        let replaced = std::mem::replace(&mut *self.replicated.write(), installed);
        // Freeing millions of blocks takes long, and readers need not wait for it.
        spawn_blocking(move || drop(replaced));
        self.apply_events.state_replaced();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshots.current().map(|current| Snapshot { meta: current.meta, snapshot: current.file }))
    }
}

type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>;

/// A snapshot whose content is fixed, and whose file is being written.
#[derive(Debug)]
pub(crate) struct PendingSnapshot {
    task: Option<JoinHandle<io::Result<StoredSnapshot>>>,
}

impl RaftSnapshotBuilder<TypeConfig> for PendingSnapshot {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let task = self.task.take().ok_or_else(|| io::Error::other("the snapshot was built before"))?;
        let written = task.await.map_err(io::Error::other)??;
        Ok(Snapshot { meta: written.meta, snapshot: written.file })
    }
}

/// Writes a snapshot of the state as of the job's start.
struct SnapshotJob {
    group: GroupId,
    replicated: Arc<RwLock<ReplicatedState>>,
    snapshots: Arc<SnapshotDir>,
    /// Log bytes that were applied since the job started.
    applied_bytes: Arc<AtomicU64>,
    meta: SnapshotMeta,
    required_version: u32,
    /// The records other than blocks, which were copied when the job started.
    records: Vec<(RecordKey, Vec<u8>)>,
    /// The position among the blocks, which are read piece by piece. `None` in the control group, which has no blocks.
    cursor: Option<SnapshotCursor>,
}

impl SnapshotJob {
    /// Fixes the current state as the content of the snapshot, without writing anything yet. The records other than
    /// blocks are copied now. Blocks are read later, and the state preserves those that change until then.
    fn begin(machine: &StateMachine) -> Self {
        let number = machine.snapshots_started.fetch_add(1, Ordering::Relaxed) + 1;

        let mut replicated = machine.replicated.write();
        let meta =
            SnapshotMeta { last_log_id: replicated.applied, last_membership: replicated.membership.clone() };
        let required_version = replicated.required_version;
        let (records, cursor) = replicated.state.begin_snapshot(number);
        drop(replicated);

        Self {
            group: machine.group,
            replicated: machine.replicated.clone(),
            snapshots: machine.snapshots.clone(),
            applied_bytes: machine.unsnapshotted_bytes.clone(),
            meta,
            required_version,
            records,
            cursor,
        }
    }

    /// Writes the snapshot file, and makes it the current snapshot. If a newer snapshot from the leader has replaced the
    /// state meanwhile, returns that snapshot instead. Blocks the thread.
    fn write(mut self) -> io::Result<StoredSnapshot> {
        let snapshots = self.snapshots.clone();
        let _exclusive = snapshots.exclusive.lock();
        let path = self.snapshots.unfinished_path("build");
        let rate = SnapshotRate::new(self.applied_bytes.clone(), Instant::now());
        let file = std::fs::File::create(&path)?;
        let mut writer = SnapshotWriter::create(file, self.group, self.required_version, &self.meta, rate)?;

        planted_bug!(SnapshotDropsRecord => self.records.pop());
        for (key, value) in std::mem::take(&mut self.records) {
            writer.write_record(&key.encode(), &value)?;
        }

        if let Some(cursor) = &self.cursor {
            let key = RecordKey::Blocks.encode();
            let mut piece = Vec::new();
            let mut has_more = true;
            while has_more {
                piece.clear();
                // The lock is held for one piece at a time, so that entries do not wait long.
                let written =
                    self.replicated.read().state.write_snapshot(cursor, SNAPSHOT_BATCH_SLOTS, &mut piece);
                has_more = match written {
                    Ok(has_more) => has_more,
                    // A snapshot that was received meanwhile has replaced the state. It is newer than this one.
                    Err(superseded) => {
                        return snapshots.current().ok_or_else(|| io::Error::other(superseded));
                    }
                };
                if !piece.is_empty() {
                    writer.write_record(&key, &piece)?;
                }
            }
        }

        writer.finish()?;
        let file = self.snapshots.adopt(&self.meta, &path)?;
        Ok(StoredSnapshot { meta: self.meta.clone(), file })
    }
}

impl Drop for SnapshotJob {
    /// Releases the blocks that were preserved for the snapshot, whether it was written or not.
    fn drop(&mut self) {
        if let Some(cursor) = &self.cursor {
            let kept = self.replicated.write().state.end_snapshot(cursor);
            // Freeing the blocks may take long, so it happens after the lock is released.
            drop(kept);
        }
    }
}

/// Loads the last snapshot, or returns an empty state if there is none.
fn load_last(group: GroupId, snapshots: &SnapshotDir) -> io::Result<ReplicatedState> {
    match snapshots.current() {
        Some(snapshot) => load(group, &snapshot.meta, &snapshot.file),
        None => Ok(ReplicatedState::new(group)),
    }
}

/// Makes a received file the current snapshot, and returns the state in it. Deletes the file if it cannot be loaded.
fn adopt_received(
    group: GroupId,
    snapshots: &SnapshotDir,
    meta: &SnapshotMeta,
    received: &SnapshotFile,
) -> io::Result<ReplicatedState> {
    let _exclusive = snapshots.exclusive.lock();
    // `verify` has usually restored the state already, and the file need not be read again.
    let verified = received.verified.lock().take();
    let loaded = match verified {
        Some(replicated) => Ok(replicated),
        None => load(group, meta, received),
    };
    match loaded {
        Ok(replicated) => {
            snapshots.adopt(meta, &received.path)?;
            Ok(replicated)
        }
        Err(error) => {
            std::fs::remove_file(&received.path).ok();
            Err(error)
        }
    }
}

/// The metadata read from a received snapshot file.
#[derive(Debug)]
pub(super) struct VerifiedSnapshot {
    pub(super) meta: SnapshotMeta,
    /// The replicated time of the state in the file.
    pub(super) time_ms: u64,
}

/// Verifies a received snapshot by restoring its whole state, and keeps that state in `snapshot` for the installation.
/// Returns the metadata and the time in the file, which the caller checks for plausibility.
///
/// # Errors
/// `InvalidData` if the file is damaged, `Unsupported` if only a newer build can use it.
pub(super) fn verify(snapshot: &SnapshotFile, group: GroupId) -> io::Result<VerifiedSnapshot> {
    let meta = SnapshotReader::open(snapshot, group)?.meta;
    let replicated = load(group, &meta, snapshot)?;
    let time_ms = replicated.state.time_ms();
    *snapshot.verified.lock() = Some(replicated);
    Ok(VerifiedSnapshot { meta, time_ms })
}

/// Restores the state from the records of a snapshot file.
fn load(group: GroupId, meta: &SnapshotMeta, snapshot: &SnapshotFile) -> io::Result<ReplicatedState> {
    let mut reader = SnapshotReader::open(snapshot, group)?;
    let mut loaded = ReplicatedState::restoring(
        group,
        meta.last_log_id,
        meta.last_membership.clone(),
        reader.required_version,
    );
    while let Some((key, value)) = reader.next_record()? {
        loaded.state.restore(&key, &value).map_err(invalid_data)?;
    }
    Ok(loaded)
}

fn invalid_data(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
