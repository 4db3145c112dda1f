//! The start of a group: loading its state from disk, running Raft on it, and restarting it after a transient failure.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use hearth_proto::{GroupId, NodeId};
use openraft::{Config, Raft, SnapshotPolicy};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;

use super::membership::Discard;
use super::{Group, GroupError};
use crate::config::{RESYNCS_MAX, Tuning};
use crate::environment::spawn_blocking;
use crate::raft::group_time::GroupTime;
use crate::raft::log::{Database, LogStore, WalSync};
use crate::raft::network::{Network, Peers};
use crate::raft::replicated_state::ReplicatedState;
use crate::raft::snapshot::{SNAPSHOT_SEND_MS, SnapshotReceiver};
use crate::raft::state_machine::{ApplyEvents, StateMachine};
use crate::raft::types::TypeConfig;

/// Log entries by which a member may lag before openraft treats it as lagging. `VOTER_LAG_ENTRIES_MAX` decides who may
/// vote.
const RAFT_LAG_ENTRIES_MAX: u64 = 5_000;
/// Log entries in one append message.
const RAFT_APPEND_ENTRIES_MAX: u64 = 256;

/// A group's state as it was loaded from disk, without Raft. It outlives group restarts. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct OpenedGroup {
    id: GroupId,
    machine: StateMachine,
    time: GroupTime,
    /// Whether the metadata directory had a vote, a log or a snapshot for the group.
    was_stored: bool,
}

impl OpenedGroup {
    /// Loads the last snapshot of a group, and checks its log. Blocks the thread.
    ///
    /// # Errors
    /// [`GroupError::Store`] if the state cannot be read. The operator restores the data, or lets the node join again.
    pub(crate) fn load(
        id: GroupId,
        node: NodeId,
        database: &Arc<Database>,
        sync: &WalSync,
    ) -> Result<Self, GroupError> {
        Self::read_folder(id, node, database, sync).map_err(|source| GroupError::Store { group: id, source })
    }

    /// Does the work of [`Self::load`], which adds the group id to an error.
    fn read_folder(id: GroupId, node: NodeId, database: &Arc<Database>, sync: &WalSync) -> io::Result<Self> {
        let machine = StateMachine::open(id, database)?;
        let log = LogStore::new(id, database.clone(), sync.clone());
        log.check(machine.applied())?;

        let has_snapshot = machine.applied().is_some();
        let was_stored = has_snapshot || !log.is_empty()?;
        Ok(Self { id, machine, time: GroupTime::new(node), was_stored })
    }

    /// Whether the metadata directory had a vote, a log or a snapshot for the group at load time.
    pub(crate) fn was_stored(&self) -> bool {
        self.was_stored
    }

    pub(crate) fn replicated(&self) -> Arc<RwLock<ReplicatedState>> {
        self.machine.replicated()
    }

    /// The events from entries that are applied on this node.
    pub(crate) fn apply_events(&self) -> Arc<ApplyEvents> {
        self.machine.apply_events()
    }

    /// Records the time of the group that a directory node has sent.
    pub(crate) fn observe_time(&self, time_ms: u64) {
        self.time.observe(time_ms, Instant::now());
    }

    /// The current group time in milliseconds since 1970, as far as this node knows it: the later of the running time and the
    /// last applied command's stamp. The group need not run on this node.
    pub(crate) fn known_time_ms(&self) -> u64 {
        let replicated_ms = self.machine.time_ms().load(Ordering::Relaxed);
        self.time.known_ms(Instant::now()).unwrap_or(0).max(replicated_ms)
    }
}

impl Group {
    /// Starts the thread that syncs the log for all groups of `database`.
    pub(crate) fn start_wal_sync(database: &Arc<Database>) -> io::Result<WalSync> {
        WalSync::start(database.clone())
    }

    /// Starts the group. It does not vote before [`Self::set_may_vote`].
    ///
    /// # Errors
    /// [`GroupError::Raft`] if openraft refuses the stored log.
    pub(crate) async fn run(
        loaded: OpenedGroup,
        database: &Arc<Database>,
        sync: &WalSync,
        node: NodeId,
        peers: Peers,
        tuning: &Tuning,
    ) -> Result<Self, GroupError> {
        let OpenedGroup { id, machine, time, .. } = loaded;
        let log = LogStore::new(id, database.clone(), sync.clone());
        let state_check = machine.state_check();
        let network =
            Network { group: id, node, peers, time: time.clone(), state_check: state_check.clone() };
        let discarded_index =
            log.discarded_index().map_err(|source| GroupError::Store { group: id, source })?;
        let raft = run_raft(network, tuning, log, machine.clone()).await?;

        let snapshot_receiver = SnapshotReceiver::new(machine.snapshots().unfinished_path("arrival"));
        Ok(Self {
            id,
            raft: RwLock::new(raft),
            replicated: machine.replicated(),
            apply_events: machine.apply_events(),
            snapshot_trigger: machine.snapshot_trigger(),
            time_ms: machine.time_ms(),
            time,
            state_check,
            snapshot_receiver: Arc::new(tokio::sync::Mutex::new(snapshot_receiver)),
            staleness: Mutex::default(),
            machine,
            may_vote: AtomicBool::new(false),
            discarded_index: AtomicU64::new(discarded_index),
            discard: RwLock::new(Discard::Idle),
            resync_permits: Arc::new(Semaphore::new(RESYNCS_MAX)),
        })
    }

    /// Runs the group again after it has stopped, on a database that was opened again. Callers keep their handles. The
    /// state in memory remains, unless the log on disk ends before it.
    ///
    /// # Errors
    /// As for [`OpenedGroup::load`] and [`Self::run`]. The call may be repeated.
    pub(crate) async fn restart(
        &self,
        database: &Arc<Database>,
        sync: &WalSync,
        node: NodeId,
        peers: Peers,
        tuning: &Tuning,
    ) -> Result<(), GroupError> {
        let group = self.id;
        let log = LogStore::new(group, database.clone(), sync.clone());
        let discarded_index =
            self.prepare_restart(&log).await.map_err(|source| GroupError::Store { group, source })?;
        self.discarded_index.store(discarded_index, Ordering::Relaxed);

        let network =
            Network { group, node, peers, time: self.time.clone(), state_check: self.state_check.clone() };
        let raft = run_raft(network, tuning, log, self.machine.clone()).await?;

        // The permission to vote is checked again, because the state and the discarded index may have changed.
        self.set_may_vote(self.may_vote());
        raft.runtime_config().elect(self.may_vote());
        *self.raft.write() = raft;
        *self.discard.write() = Discard::Idle;
        Ok(())
    }

    /// Resets the state to the last snapshot if it is ahead of the log on disk, and checks that log. Returns the index up
    /// to which the log was discarded.
    async fn prepare_restart(&self, log: &LogStore) -> io::Result<u64> {
        let machine = self.machine.clone();
        let log = log.clone();
        let task = spawn_blocking(move || {
            if !log.reaches(machine.applied())? {
                machine.reload()?;
            }
            log.check(machine.applied())?;
            log.discarded_index()
        });
        task.await.map_err(io::Error::other)?
    }
}

/// Starts openraft for a group.
async fn run_raft(
    network: Network,
    tuning: &Tuning,
    log: LogStore,
    machine: StateMachine,
) -> Result<Raft<TypeConfig, StateMachine>, GroupError> {
    let group = network.group;
    let config = raft_config(group, tuning).map_err(|detail| GroupError::Raft { group, detail })?;
    let started = Raft::new(network.node.0, Arc::new(config), network, log, machine).await;
    started.map_err(|error| GroupError::Raft { group, detail: error.to_string() })
}

/// Builds openraft's configuration for a group. The error is openraft's explanation of an invalid combination of
/// settings.
fn raft_config(id: GroupId, tuning: &Tuning) -> Result<Config, String> {
    let config = Config {
        cluster_name: format!("group-{id}"),
        heartbeat_interval: tuning.raft_heartbeat_ms,
        election_timeout_min: tuning.election_ms.start,
        election_timeout_max: tuning.election_ms.end,
        install_snapshot_timeout: SNAPSHOT_SEND_MS,
        max_payload_entries: RAFT_APPEND_ENTRIES_MAX,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(tuning.snapshot_every_entries),
        max_in_snapshot_log_to_keep: tuning.snapshot_keep_entries,
        replication_lag_threshold: RAFT_LAG_ENTRIES_MAX,
        enable_pre_vote: Some(true),
        // Elections stay off until `set_may_vote`, because the data directory may be an older copy.
        enable_elect: false,
        // A restarted leader may have lost entries that it had already sent, so it must not continue its term (docs/internals/raft.md).
        enable_leader_restore: Some(false),
        // A follower whose data directory was replaced by an older copy gets the missing entries again. Without this option
        // the leader would assume that it has them (INV-MEMBER).
        allow_log_reversion: Some(true),
        ..Config::default()
    };
    config.validate().map_err(|error| error.to_string())
}
