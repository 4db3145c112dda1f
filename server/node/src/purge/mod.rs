//! Applies the cluster's purges on this node: removes their blocks, erases the free space, and reports completion. Erasure
//! also runs after each maximum-age sweep and after the node is removed.
//!
//! A file in the data directory records the purge progress for the blocks stored there. The cluster's node record cannot
//! replace that file, because blocks outlive a node's identity and can be restored from a backup.

mod expiry;
mod files;
mod removal;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt;
use hearth_cluster::{Cluster, EpochlessLayouts, Member, PurgePlan};
use hearth_fabric::BlockStatus;
use hearth_proto::limits::PROPOSE_ATTEMPT_MS;
use hearth_proto::{BlockId, NamespaceId, Tier, v1};
use hearth_store::{EraseError, Scrub, Store};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use self::expiry::{Expiry, rest_after};
pub(crate) use self::files::read_mark;
use self::files::{EpochlessFile, ErasedFile, PurgeMark, StoredMark, record_node, write_json};
use self::removal::NodeRemoval;

/// The disk tier's subdirectory in the data directory.
pub(crate) const DISK_TIER_FOLDER: &str = "blocks";
/// Interval at which the node polls for new purges, and retries a step that is waiting for short-lived transfers.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time in which all running nodes learn of a purge, and earlier puts complete. The node then removes the blocks again.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Time after a purge in which the node refuses copies of its blocks. A repair, drain or move would otherwise bring them
/// back from a node that is slower.
const COPIES_REFUSED_MS: u64 = 30_000;
/// Timeout of a report to the cluster, which is one commit. The node repeats the report until it succeeds.
const REPORT_TIMEOUT: Duration = Duration::from_millis(PROPOSE_ATTEMPT_MS);
/// Pause after a failure that may last for days, such as a missing drive or a cluster without a leader.
const RETRY_DELAY: Duration = Duration::from_secs(5);

const _: () = assert!(
    POLL_INTERVAL.as_millis() < SETTLE_TIME.as_millis(),
    "the other nodes have to look for new purges before this one removes the blocks again"
);
const _: () = assert!(
    SETTLE_TIME.as_millis() < COPIES_REFUSED_MS as u128,
    "copies have to be refused until the other nodes have removed the blocks for the second time"
);

/// An id that no purge has, because a purge id is a timestamp. Recording it as removed makes the node erase the space of
/// another cluster's blocks.
const FOREIGN_BLOCKS_PURGE_ID: u64 = 1;

/// The sender of a put.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PutSender {
    Client,
    /// Another node, which sends a copy of its block.
    Node,
}

/// The purges of one node.
pub(crate) struct Purger {
    cluster: Cluster,
    store: Store,
    /// The file that records the mark.
    path: PathBuf,
    mark: watch::Sender<PurgeMark>,
    epochless: Mutex<EpochlessFile>,
    /// All purges of the cluster.
    all_purges: RwLock<PurgePlan>,
    /// The purges whose removed blocks are not reported yet.
    unreported: Mutex<Vec<v1::Purge>>,
    pub(crate) expiry: Expiry,
    /// The errors of the tasks whose latest attempt has failed.
    obstacles: Mutex<BTreeMap<PurgeTask, String>>,
    /// The last purge whose bytes this process has erased in memory.
    memory_erased_id: AtomicU64,
    /// The blocks of the latest removal.
    removed_blocks: AtomicU64,
    /// The last purge that the running erasure of the drives covers, and the most zeros that it still writes.
    erasing_id: AtomicU64,
    left_bytes: AtomicU64,
    /// Number of store shards in which all records from a previous run are verified.
    verified_shards: AtomicUsize,
    /// The nodes that have used the same drives before.
    former_uuids: Vec<[u8; 16]>,
    removal: NodeRemoval,
}

/// The concurrent parts of a purge. The status shows the error of the first one that has any.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PurgeTask {
    Remove,
    EraseDrives,
    Verify,
    EraseMemory,
}

/// The events that have freed space, up to one moment.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Removals {
    /// The last purge whose blocks were removed.
    purge_id: u64,
    sweep_count: u64,
    /// How often all blocks were removed, after the removal of the node.
    clear_count: u64,
    /// Whether the records that a crash has torn were removed.
    is_verified: bool,
}

/// Free-space erasure for one tier.
struct Erasure {
    task: PurgeTask,
    scrub: Scrub,
    /// The removals whose space the scrub includes.
    covered: Removals,
    /// Whether the previous attempt has left only space that was in use.
    awaits_transfers: bool,
    /// The time before which sweeps do not extend the scrub. Purges do.
    rests_until: Instant,
}

impl Purger {
    /// Creates the purger. `stored_mark` is the content of the file at `path`, which records the cluster that the stored
    /// blocks belong to and how far they are purged.
    ///
    /// If the file names another cluster or is damaged, this removes all blocks outside the default namespace, because
    /// their namespace ids may belong to other tenants in this cluster (INV-TENANT).
    pub(crate) async fn open(
        cluster: Cluster,
        store: Store,
        path: PathBuf,
        stored_mark: StoredMark,
        member: Member,
        node_uuid: [u8; 16],
    ) -> Result<Arc<Self>, EraseError> {
        let formed_at_ms = member.epoch.formed_at_ms();
        let own_mark = match stored_mark {
            StoredMark::Valid(mark) if mark.formed_at_ms == formed_at_ms => Some(mark),
            _ => None,
        };
        let empty_mark = PurgeMark { formed_at_ms, ..PurgeMark::default() };
        let purger = Arc::new(Self {
            expiry: Expiry::new(cluster.clone(), store.clone()),
            cluster,
            store,
            epochless: Mutex::new(EpochlessFile::read(path.with_file_name("epochless.json"))),
            former_uuids: record_node(&path.with_file_name(DISK_TIER_FOLDER), node_uuid),
            removal: NodeRemoval::new(ErasedFile::new(path.with_file_name("erased.json"), node_uuid)),
            path,
            mark: watch::Sender::new(own_mark.unwrap_or(empty_mark)),
            all_purges: RwLock::default(),
            unreported: Mutex::default(),
            obstacles: Mutex::default(),
            memory_erased_id: AtomicU64::new(0),
            removed_blocks: AtomicU64::new(0),
            erasing_id: AtomicU64::new(0),
            left_bytes: AtomicU64::new(0),
            verified_shards: AtomicUsize::new(0),
        });

        if let StoredMark::Missing = stored_mark {
            // The file records to which cluster the blocks belong, even before the first purge.
            purger.save(|mark| mark.removed_id = 0).await;
        } else if own_mark.is_none() {
            match stored_mark {
                // The blocks may be from another cluster, and must not reach this one's tenants (INV-TENANT).
                StoredMark::Damaged(error) => tracing::warn!(
                    %error,
                    "purged.json is damaged: only the blocks of the default namespace are kept"
                ),
                _ => tracing::warn!(
                    "the blocks are from another cluster: only those of the default namespace are kept"
                ),
            }
            purger.blocking(|this| this.store.remove_all(|id| id.namespace != NamespaceId::DEFAULT)).await?;
            purger.save(|mark| mark.removed_id = FOREIGN_BLOCKS_PURGE_ID).await;
        }
        purger.update_epochless().await;
        purger.cluster.record_removal(purger.mark.borrow().removed_id);
        Ok(purger)
    }

    /// Whether a block counts as missing because it may be revoked, or is too old (INV-REVOKE).
    pub(crate) fn is_withheld(&self, id: &BlockId) -> bool {
        let is_in_doubt = id.key.model_and_epoch().is_some() && !self.cluster.knows_earlier_purges();
        is_in_doubt || self.cluster.is_revoked(id) || self.expiry.has_expired(id)
    }

    /// Refuses a put that conflicts with a purge: the block is revoked, its namespace was deleted, another node sends a copy
    /// of a recently purged block, or this node has not applied a purge of the block yet. A removed node refuses all puts.
    pub(crate) fn check_put(&self, id: &BlockId, sender: PutSender) -> Result<(), BlockStatus> {
        if self.removal.has_started() {
            return Err(BlockStatus::Full);
        }
        // An engine that has not learnt of the purge would bring the block back (INV-REVOKE).
        if self.cluster.is_revoked(id) {
            return Err(BlockStatus::BadRequest);
        }
        let all_purges = self.all_purges.read();
        // Open connections of a tenant outlive its namespace.
        if all_purges.is_namespace_deleted(id) {
            return Err(BlockStatus::BadRequest);
        }
        // A node that is slower must not bring a purged block back.
        if sender == PutSender::Node
            && let Some(position) = all_purges.position_of(id)
            && self.is_recent(&all_purges.purges[position])
        {
            return Err(BlockStatus::BadRequest);
        }
        // An unfinished purge would remove the block after its put was acknowledged (INV-ACK).
        if self.cluster.awaits_removal(id) {
            return Err(BlockStatus::Full);
        }
        Ok(())
    }

    /// Returns how far this node is with its unfinished purges.
    pub(crate) fn progress(&self) -> v1::PurgeProgress {
        let mark = *self.mark.borrow();
        let unremoved = self.cluster.purge_plan(mark.removed_id).unwrap_or_default().purges;
        // Gets refuse the blocks of a served model before their removal (INV-REVOKE).
        let last_revoked = unremoved.iter().take_while(|purge| purge.model.is_some()).last();

        let is_removed = self.removal.has_started();
        let covers_purges =
            unremoved.is_empty() && self.erasing_id.load(Ordering::Relaxed) == mark.removed_id;
        let is_measured = is_removed || covers_purges;
        let left_bytes =
            if is_measured { self.left_bytes.load(Ordering::Relaxed) } else { self.drive_bytes() };

        let verified_percent = 100 * self.verified_shards.load(Ordering::Relaxed) / Store::SHARDS;
        let step = match self.obstacles.lock().values().next() {
            Some(obstacle) => format!("waiting: {obstacle}"),
            None if is_removed => "erasing all blocks".into(),
            None if !unremoved.is_empty() => "removing blocks".into(),
            None if mark.erased_id == mark.removed_id => "waiting for the cluster".into(),
            None if left_bytes == 0 && verified_percent < 100 => {
                format!("verifying the records from before its start: {verified_percent}%")
            }
            None => "writing zeros".into(),
        };
        v1::PurgeProgress {
            step,
            revoked_purge_id: last_revoked.map_or(mark.removed_id, |purge| purge.id),
            removed_blocks: self.removed_blocks.load(Ordering::Relaxed),
            left_bytes,
            eta_seconds: self.removal.eta_seconds(),
        }
    }

    /// Applies all purges, and never returns. Removing and erasing run concurrently, so that new purges free their space
    /// immediately, even while an earlier one waits for a drive.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(
            self.remove_blocks(),
            self.expiry.run(),
            self.verify_records(),
            self.erase_memory(),
            self.erase_drives(),
            self.report_purges(),
            self.report_own_drives()
        );
    }

    /// Polls the cluster for new purges. After each one, updates the list that [`Self::check_put`] uses, and removes the
    /// purged blocks from the store. Never returns.
    async fn remove_blocks(self: &Arc<Self>) {
        let mut latest_id = 0;
        let mut has_caught_up = false;
        loop {
            // No engine running this build registers a layout without an epoch, so the node then knows all of them.
            if !has_caught_up && self.cluster.knows_earlier_purges() {
                has_caught_up = true;
                self.update_epochless().await;
            }
            let has_new_purges = self.cluster.purge_plan(latest_id).is_some();
            if has_new_purges && let Some(mut all_purges) = self.cluster.purge_plan(0) {
                all_purges.epochless = self.update_epochless().await;
                latest_id = all_purges.purges.last().map_or(0, |latest| latest.id);
                let plan = all_purges.clone();
                *self.all_purges.write() = all_purges;
                self.remove_unfinished(plan).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn update_epochless(self: &Arc<Self>) -> Arc<EpochlessLayouts> {
        self.blocking(|this| this.epochless.lock().update(&this.cluster)).await
    }

    /// Removes the blocks of the purges in `plan` that this node has not applied yet, and records them as removed in the
    /// mark. [`Self::erase_memory`] and [`Self::erase_drives`] then erase their bytes.
    async fn remove_unfinished(self: &Arc<Self>, mut plan: PurgePlan) {
        let removed_id = self.mark.borrow().removed_id;
        plan.purges.retain(|purge| purge.id > removed_id);
        // The report to the cluster counts only the blocks that this node removes now.
        for purge in &mut plan.purges {
            purge.blocks = 0;
            purge.zeroed_bytes = 0;
        }
        let Some(latest) = plan.purges.last() else { return };
        let latest_id = latest.id;
        let is_recent = self.is_recent(latest);

        plan = self.remove(plan).await;
        if is_recent {
            // Puts from before the purge may still be in flight, so the blocks are removed a second time after a pause.
            tokio::time::sleep(SETTLE_TIME).await;
            plan = self.remove(plan).await;
        }

        self.removed_blocks.store(plan.purges.iter().map(|purge| purge.blocks).sum(), Ordering::Relaxed);
        self.unreported.lock().extend(plan.purges);
        self.save(move |mark| mark.removed_id = latest_id).await;
    }

    /// Removes a plan's blocks from the store durably, and retries until that succeeds. Returns the plan with the number of
    /// removed blocks added to each purge.
    async fn remove(self: &Arc<Self>, plan: PurgePlan) -> PurgePlan {
        self.repeat(PurgeTask::Remove, plan, Self::try_remove).await
    }

    /// Makes one attempt of [`Self::remove`]. Blocks the thread.
    fn try_remove(&self, plan: &mut PurgePlan) -> Result<(), EraseError> {
        // The store returns no counts, so each block is counted when it is selected.
        self.store.remove_all(|id| {
            let Some(position) = plan.position_of(id) else { return false };
            plan.purges[position].blocks += 1;
            true
        })
    }

    /// Waits until an erasure is needed, and then verifies all records from the previous run. After a crash, they may contain
    /// parts of other blocks.
    async fn verify_records(&self) {
        while !self.has_unerased_purge() && self.expiry.sweep_count() == 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let shards = futures::stream::iter(0..Store::SHARDS);
        shards.for_each_concurrent(self.store.drive_count().max(1), |shard| self.verify_shard(shard)).await;
    }

    async fn verify_shard(&self, shard: usize) {
        while let Err(error) = self.store.verify_recovered_blocks(shard).await {
            tracing::warn!(%error, "a record from before the start cannot be verified yet");
            let obstacle = format!("a record from before its start cannot be verified: {error}");
            self.obstacles.lock().insert(PurgeTask::Verify, obstacle);
            tokio::time::sleep(RETRY_DELAY).await;
        }
        self.obstacles.lock().remove(&PurgeTask::Verify);
        self.verified_shards.fetch_add(1, Ordering::Release);
        // A shard without such records never waits, and would keep the thread.
        tokio::task::yield_now().await;
    }

    /// Erases the free memory after each removal, without waiting for the drives, which can take hours. Never returns.
    async fn erase_memory(self: &Arc<Self>) {
        let mut erasure = self.begin_erasure(PurgeTask::EraseMemory, Tier::Host).await;
        loop {
            erasure = self.erase_or_pause(erasure).await;
            self.removal.record_erased(Tier::Host, erasure.covered.clear_count);
            if erasure.covered.is_verified {
                self.memory_erased_id.store(erasure.covered.purge_id, Ordering::Release);
            }
        }
    }

    /// Erases the free space of the drives after each removal, and records the purges that are finished in both tiers in
    /// the mark. Never returns.
    async fn erase_drives(self: &Arc<Self>) {
        let mut erasure = self.begin_erasure(PurgeTask::EraseDrives, Tier::Nvme).await;
        let mut counted_bytes = 0;
        loop {
            if !self.has_unerased_purge() {
                // The zeros until now are not the cost of a purge.
                counted_bytes = self.store.zeroed_bytes();
            }
            erasure = self.erase_or_pause(erasure).await;
            self.removal.record_erased(Tier::Nvme, erasure.covered.clear_count);

            let purge_id = erasure.covered.purge_id.min(self.memory_erased_id.load(Ordering::Acquire));
            if erasure.covered.is_verified && purge_id > self.mark.borrow().erased_id {
                let total_bytes = self.store.zeroed_bytes();
                self.record_erased(purge_id, total_bytes - counted_bytes).await;
                counted_bytes = total_bytes;
            }
        }
    }

    async fn begin_erasure(self: &Arc<Self>, task: PurgeTask, tier: Tier) -> Erasure {
        let purge_id = self.mark.borrow().erased_id;
        let covered = Removals { purge_id, sweep_count: 0, clear_count: 0, is_verified: false };
        let scrub = self.blocking(move |this| this.store.begin_scrub(tier)).await;
        Erasure { task, scrub, covered, awaits_transfers: false, rests_until: Instant::now() }
    }

    /// Erases the space of all removals that are due, or pauses if there is none.
    async fn erase_or_pause(self: &Arc<Self>, erasure: Erasure) -> Erasure {
        if self.due_removals(&erasure) == erasure.covered {
            tokio::time::sleep(POLL_INTERVAL).await;
            return erasure;
        }
        self.repeat(erasure.task, erasure, Self::try_erase).await
    }

    /// Records that all purges up to `purge_id` are finished here, and the zeros that they have cost.
    async fn record_erased(self: &Arc<Self>, purge_id: u64, zeroed_bytes: u64) {
        {
            let mut unreported = self.unreported.lock();
            match unreported.iter_mut().find(|purge| purge.id == purge_id) {
                Some(purge) => purge.zeroed_bytes = zeroed_bytes,
                // A previous run has removed the blocks.
                None => unreported.push(v1::Purge { id: purge_id, zeroed_bytes, ..Default::default() }),
            }
        }
        self.save(move |mark| mark.erased_id = purge_id).await;
        tracing::info!(purge_id, zeroed_bytes, "the purged blocks are erased");
    }

    /// Makes one attempt to finish erasing the free space, from where the previous attempt has stopped. Blocks the thread.
    fn try_erase(&self, erasure: &mut Erasure) -> Result<(), EraseError> {
        // The bytes of later removals must not remain on the working drives while the erasure waits for a failed one.
        let removals = self.due_removals(erasure);
        if removals != erasure.covered {
            erasure.scrub.extend();
            erasure.covered = removals;
            if erasure.task == PurgeTask::EraseDrives {
                self.left_bytes.store(self.drive_bytes(), Ordering::Relaxed);
                self.erasing_id.store(removals.purge_id, Ordering::Relaxed);
            }
        }
        let started_at = Instant::now();
        let result = erasure.scrub.run(&self.left_bytes);
        // Attempts during a rest do not prolong it, or a drive that keeps failing would exclude all later sweeps.
        if started_at >= erasure.rests_until {
            erasure.rests_until = Instant::now() + rest_after(started_at.elapsed());
        }
        erasure.awaits_transfers = matches!(result, Err(EraseError::InUse(_)));
        result?;

        // A disk tier that is not open may still have the purged bytes.
        if erasure.task == PurgeTask::EraseDrives
            && let Some(folder) = self.unopened_tier()
        {
            return Err(EraseError::TierOff(folder));
        }
        Ok(())
    }

    /// Reports each finished purge to the cluster, and the last one again after a restart. Never returns.
    async fn report_purges(&self) {
        let mut marks = self.mark.subscribe();
        let mut reported_id = 0;
        loop {
            reported_id = match marks.wait_for(move |mark| mark.erased_id > reported_id).await {
                Ok(mark) => mark.erased_id,
                Err(_) => return,
            };
            self.report_erased(reported_id).await;
        }
    }

    /// Reports to the cluster that all purges up to `erased_id` are finished here. Repeats the report until it succeeds.
    async fn report_erased(&self, erased_id: u64) {
        let finished: Vec<v1::Purge> =
            self.unreported.lock().extract_if(.., |purge| purge.id <= erased_id).collect();
        loop {
            let deadline = Instant::now() + REPORT_TIMEOUT;
            let Err(error) = self.cluster.report_purges(erased_id, finished.clone(), deadline).await else {
                break;
            };
            tracing::debug!(%error, "cannot report the finished purges");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Runs `step` on a blocking thread until it succeeds, and returns `state` as the attempts have left it. After each
    /// failure, the error appears in [`Self::progress`] and the next attempt follows after a pause.
    async fn repeat<S: Send + 'static>(
        self: &Arc<Self>,
        task: PurgeTask,
        mut state: S,
        step: fn(&Self, &mut S) -> Result<(), EraseError>,
    ) -> S {
        loop {
            // The state moves to the blocking thread and back.
            let attempt = self.blocking(move |this| {
                let result = step(this, &mut state);
                (result, state)
            });
            let (result, returned_state) = attempt.await;
            state = returned_state;

            let Err(error) = result else {
                self.obstacles.lock().remove(&task);
                return state;
            };
            self.obstacles.lock().insert(task, error.to_string());
            let pause = match error {
                EraseError::InUse(_) => POLL_INTERVAL,
                _ => {
                    tracing::warn!(%error, "removed blocks cannot be erased yet");
                    RETRY_DELAY
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Applies `change` to the mark, which records how far this node has purged, and writes the mark to its file. If the
    /// file cannot be written, or the disk tier is not open, the node repeats the purges after its next start.
    async fn save(self: &Arc<Self>, change: impl FnOnce(&mut PurgeMark) + Send + 'static) {
        let saved = self.blocking(move |this| {
            // The channel's lock keeps the two tasks from writing the file at the same time.
            this.mark.send_modify(|mark| {
                change(mark);
                this.record_mark(mark);
            });
        });
        saved.await;
    }

    /// Writes a changed mark to its file, and reports the last removed purge to this node's `Cluster`. The file is not
    /// written while an earlier disk tier is not open, because that tier still has the purged blocks. Blocks the thread.
    fn record_mark(&self, mark: &PurgeMark) {
        if self.unopened_tier().is_none() {
            let written = write_json(&self.path, mark);
            if let Err(error) = written {
                tracing::warn!(%error, "cannot record the finished purges");
            }
        }
        self.cluster.record_removal(mark.removed_id);
    }

    /// Runs work on a thread that may block.
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let this = Arc::clone(self);
        tokio::task::spawn_blocking(move || work(&this)).await.expect("the steps of a purge do not panic")
    }

    /// Returns the disk tier's directory if it exists although the node now runs without a disk tier. Purges cannot reach the
    /// blocks in that directory.
    fn unopened_tier(&self) -> Option<PathBuf> {
        if self.store.has_nvme() {
            return None;
        }
        let folder = self.path.with_file_name(DISK_TIER_FOLDER);
        if folder.exists() { Some(folder) } else { None }
    }

    /// Whether a purge started less than [`COPIES_REFUSED_MS`] ago, so that slower nodes may still have its blocks. A purge
    /// id is the purge's start time on the replicated clock.
    fn is_recent(&self, purge: &v1::Purge) -> bool {
        self.cluster.time_ms() < purge.id + COPIES_REFUSED_MS
    }

    fn has_unerased_purge(&self) -> bool {
        let mark = self.mark.borrow();
        mark.erased_id < mark.removed_id
    }

    /// The removals that the next attempt of an erasure has to cover.
    fn due_removals(&self, erasure: &Erasure) -> Removals {
        // Each extension finds new transfers, so frequent sweeps would keep a purge from ending.
        let is_ending_purge = erasure.awaits_transfers && self.has_unerased_purge();
        let defers_sweeps = is_ending_purge || Instant::now() < erasure.rests_until;
        Removals {
            purge_id: self.mark.borrow().removed_id,
            sweep_count: if defers_sweeps { erasure.covered.sweep_count } else { self.expiry.sweep_count() },
            clear_count: self.removal.clear_count(),
            is_verified: self.verified_shards.load(Ordering::Acquire) == Store::SHARDS,
        }
    }

    /// Total drive capacity: an upper bound on the bytes that an erasure must zero, until it has measured its space.
    fn drive_bytes(&self) -> u64 {
        if self.store.has_nvme() { self.store.last_tier().capacity_bytes } else { 0 }
    }
}
