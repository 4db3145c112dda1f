//! State machine of one group: the pure [`State`](crate::state::State) in memory, and its snapshots.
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
use hearth_proto::{GroupId, v1};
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
use super::snapshot::{SnapshotFile, SnapshotFolder, SnapshotRate, SnapshotReader, SnapshotWriter};
use super::types::{Entry, LogId, Proposal, Reply, SnapshotMeta, StoredMembership, TypeConfig, encode};
#[cfg(feature = "sim")]
use crate::environment::sim_hooks;
use crate::environment::spawn_blocking;
use crate::planted_bugs::PlantedBug;
use crate::state::{RecordKey, SnapshotCursor, SnapshotSuperseded, command};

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
    snapshots: Arc<SnapshotFolder>,
    /// Log bytes that were applied since the last snapshot began.
    unsnapshotted_bytes: Arc<AtomicU64>,
    /// The replicated time, for readers that must not wait for the lock of the state.
    time_ms: Arc<AtomicU64>,
    apply_events: Arc<ApplyEvents>,
    snapshots_started: Arc<AtomicU64>,
    state_check: StateCheck,
    /// Whether entries may be missing, as in openraft's test suite.
    allows_gaps: bool,
}

/// Reports when a snapshot of the group is due.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotTrigger {
    snapshots: Arc<SnapshotFolder>,
    unsnapshotted_bytes: Arc<AtomicU64>,
}

impl SnapshotTrigger {
    /// Whether as many log bytes were applied since the last snapshot as it contains. A start therefore takes at most
    /// twice as long as reading a snapshot, and writing snapshots costs no more than writing the log.
    pub(crate) fn is_due(&self) -> bool {
        let saved = self.snapshots.current().map_or(0, |(_, file)| file.size_bytes);
        self.unsnapshotted_bytes.load(Ordering::Relaxed) >= saved.max(SNAPSHOT_EVERY_BYTES)
    }
}

impl StateMachine {
    /// Loads the last snapshot. openraft applies the log after it.
    ///
    /// # Errors
    /// `InvalidData` if the snapshot is damaged, otherwise the error of the disk.
    pub(crate) fn open(group: GroupId, database: &Database) -> io::Result<Self> {
        let snapshots = Arc::new(SnapshotFolder::open(database, group)?);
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

    /// Applies all entries of the log that follow the state, including those that may not be committed.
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

    /// The folder for snapshots, including those that are being received.
    pub(super) fn snapshots(&self) -> Arc<SnapshotFolder> {
        self.snapshots.clone()
    }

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
            self.apply_events.applied_entries.push(log_id.index, encode(&entry)?.into());
        }
        if let EntryPayload::Membership(membership) = entry.payload {
            replicated.membership = StoredMembership::new(Some(log_id), membership);
        }
        let version = command.as_ref().map_or(0, |command| command.version);
        replicated.required_version = replicated.required_version.max(version);
        replicated.is_applying = true;
        let outcome = command.as_ref().map(|command| replicated.state.apply(command)).unwrap_or_default();
        replicated.set_applied(log_id, command.as_ref());
        if let Some(Body::CheckState(_)) = command.as_ref().and_then(|command| command.body.as_ref()) {
            let (log_index, digest) = (log_id.index, replicated.state.digest());
            self.state_check.record_own(v1::StateDigest { log_index, digest });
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
        let follows = applied.is_none_or(|applied| applied.index + 1 == next.index);
        if follows || self.allows_gaps {
            return Ok(());
        }
        let (group, applied) = (self.group, applied.map_or(0, |applied| applied.index));
        let detail =
            format!("the log of group {group} has a gap: entry {} follows entry {applied}", next.index);
        Err(invalid_data(detail))
    }
}

/// Decodes the command of an entry, and gives it the entry's stamp.
fn decode_command(group: GroupId, proposal: &Proposal) -> io::Result<v1::Command> {
    let command = v1::Command::decode(proposal.command.0.clone()).map_err(invalid_data)?;
    // Skipping a command that newer builds apply would make this replica differ from the others (INV-WIRE).
    if command.version > command::VERSION {
        let (found, known) = (command.version, command::VERSION);
        let detail = format!(
            "the log of group {group} contains a command of version {found}, this build knows {known}"
        );
        return Err(io::Error::new(io::ErrorKind::Unsupported, detail));
    }
    let stamp_ms = match PlantedBug::LocalClockUsed.is_on() {
        true => crate::environment::now_ms(),
        false => proposal.stamp_ms,
    };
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

    async fn get_snapshot_builder(&mut self) -> PendingSnapshot {
        self.unsnapshotted_bytes.store(0, Ordering::Relaxed);
        // The snapshot must not contain entries that are applied from here on.
        let number = self.snapshots_started.fetch_add(1, Ordering::Relaxed) + 1;
        let (replicated, snapshots) = (self.replicated.clone(), self.snapshots.clone());
        let job =
            SnapshotJob::begin(self.group, number, replicated, snapshots, self.unsnapshotted_bytes.clone());
        PendingSnapshot { task: Some(spawn_blocking(move || job.write())) }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> io::Result<()> {
        let (snapshots, group) = (self.snapshots.clone(), self.group);
        let meta = meta.clone();
        let install = move || {
            let _exclusive = snapshots.exclusive.lock();
            let verified = snapshot.verified.lock().take();
            let replicated =
                verified.map_or_else(|| load(group, &meta, &snapshot), Ok).inspect_err(|_| {
                    std::fs::remove_file(&snapshot.path).ok();
                })?;
            snapshots.adopt(&meta, &snapshot.path)?;
            Ok::<_, io::Error>(replicated)
        };
        let installed = spawn_blocking(install).await.map_err(io::Error::other)??;
        self.time_ms.store(installed.state.time_ms(), Ordering::Relaxed);
        let replaced = std::mem::replace(&mut *self.replicated.write(), installed);
        // Freeing millions of blocks takes long, and readers need not wait for it.
        spawn_blocking(move || drop(replaced));
        self.apply_events.state_replaced();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshots.current().map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>;

/// A snapshot whose content is fixed, and whose file is being written.
#[derive(Debug)]
pub(crate) struct PendingSnapshot {
    task: Option<JoinHandle<io::Result<(SnapshotMeta, SnapshotFile)>>>,
}

impl RaftSnapshotBuilder<TypeConfig> for PendingSnapshot {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let task = self.task.take().ok_or_else(|| io::Error::other("the snapshot was built before"))?;
        let (meta, snapshot) = task.await.map_err(io::Error::other)??;
        Ok(Snapshot { meta, snapshot })
    }
}

/// Writes a snapshot of the moment at which the job began.
struct SnapshotJob {
    group: GroupId,
    replicated: Arc<RwLock<ReplicatedState>>,
    snapshots: Arc<SnapshotFolder>,
    applied_bytes: Arc<AtomicU64>,
    meta: SnapshotMeta,
    required_version: u32,
    records: Vec<(RecordKey, Vec<u8>)>,
    cursor: Option<SnapshotCursor>,
}

impl SnapshotJob {
    fn begin(
        group: GroupId,
        number: u64,
        replicated: Arc<RwLock<ReplicatedState>>,
        snapshots: Arc<SnapshotFolder>,
        applied_bytes: Arc<AtomicU64>,
    ) -> Self {
        let (meta, required_version, (records, cursor)) = {
            let mut replicated = replicated.write();
            let last_membership = replicated.membership.clone();
            let meta = SnapshotMeta { last_log_id: replicated.applied, last_membership };
            (meta, replicated.required_version, replicated.state.begin_snapshot(number))
        };
        Self { group, replicated, snapshots, applied_bytes, meta, required_version, records, cursor }
    }

    fn write(mut self) -> io::Result<(SnapshotMeta, SnapshotFile)> {
        let snapshots = self.snapshots.clone();
        let _exclusive = snapshots.exclusive.lock();
        let path = self.snapshots.unfinished_path("build");
        let rate = SnapshotRate::new(self.applied_bytes.clone(), Instant::now());
        let file = std::fs::File::create(&path)?;
        let mut writer = SnapshotWriter::create(file, self.group, self.required_version, &self.meta, rate)?;
        if PlantedBug::SnapshotDropsRecord.is_on() {
            self.records.pop();
        }
        for (key, value) in std::mem::take(&mut self.records) {
            writer.write_record(&key.encode(), &value)?;
        }
        let key = RecordKey::Blocks.encode();
        let mut piece = Vec::new();
        while let Some(cursor) = &self.cursor {
            piece.clear();
            // The lock is held for one piece at a time, so that entries do not wait long.
            let written =
                self.replicated.read().state.write_snapshot(cursor, SNAPSHOT_BATCH_SLOTS, &mut piece);
            let more = match (written, self.snapshots.current()) {
                (Ok(more), _) => more,
                // A snapshot that was received meanwhile has replaced the state. It is newer than this one.
                (Err(SnapshotSuperseded), Some(current)) => return Ok(current),
                (Err(superseded), None) => return Err(io::Error::other(superseded)),
            };
            if !piece.is_empty() {
                writer.write_record(&key, &piece)?;
            }
            if !more {
                break;
            }
        }
        writer.finish()?;
        let file = self.snapshots.adopt(&self.meta, &path)?;
        Ok((self.meta.clone(), file))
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
fn load_last(group: GroupId, snapshots: &SnapshotFolder) -> io::Result<ReplicatedState> {
    match snapshots.current() {
        Some((meta, file)) => load(group, &meta, &file),
        None => Ok(ReplicatedState::new(group)),
    }
}

/// Restores the state in a received snapshot, and keeps it for the installation. Returns the metadata in the file, and the
/// replicated time in milliseconds.
///
/// # Errors
/// `InvalidData` if the file is damaged, `Unsupported` if only a newer build can use it.
pub(super) fn verify(snapshot: &SnapshotFile, group: GroupId) -> io::Result<(SnapshotMeta, u64)> {
    let meta = SnapshotReader::open(snapshot, group)?.meta;
    let replicated = load(group, &meta, snapshot)?;
    let time_ms = replicated.state.time_ms();
    *snapshot.verified.lock() = Some(replicated);
    Ok((meta, time_ms))
}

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
