//! Carries out the cluster's purges on this node: removes their blocks, erases the free space, and reports that.
//!
//! A file in the data folder records how far the blocks of that folder are purged. The cluster's record of the node
//! cannot replace it, because blocks outlive a node's identity and can return from a backup.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_cluster::{Cluster, Member, PurgePlan};
use hearth_fabric::BlockStatus;
use hearth_proto::{BlockId, NamespaceId, v1};
use hearth_store::{EraseError, Store};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The folder of the disk tier within the data folder.
pub(crate) const DISK_TIER_FOLDER: &str = "blocks";
/// Interval at which the node looks for new purges, and repeats a step that has failed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time in which all running nodes learn of a purge, and puts from before it end. The node then removes the blocks again.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Time after a purge in which the node refuses copies of its blocks. A repair, drain or move would otherwise bring them
/// back from a node that is slower.
const COPIES_REFUSED_MS: u64 = 30_000;
/// Timeout of a report to the cluster.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The content of `purged.json`.
#[derive(Clone, Copy, Default, Deserialize, Serialize)]
struct PurgeMark {
    /// Identifies the cluster that the blocks belong to.
    formed_at_ms: u64,
    /// The last purge whose blocks were removed, and the last one whose bytes were erased too.
    removed_id: u64,
    erased_id: u64,
}

/// The purges of one node.
pub(crate) struct Purger {
    cluster: Cluster,
    store: Store,
    path: PathBuf,
    mark: watch::Sender<PurgeMark>,
    /// All purges of the cluster.
    known: RwLock<PurgePlan>,
    /// The purges whose removed blocks are not reported yet.
    unreported: Mutex<Vec<v1::Purge>>,
    progress: Mutex<String>,
}

impl Purger {
    /// Reads the mark at `path`. If the blocks are from another cluster, removes those of its tenants, whose ids other
    /// tenants have here (INV-TENANT).
    pub(crate) async fn open(
        cluster: Cluster,
        store: Store,
        path: PathBuf,
        member: Member,
    ) -> Result<Arc<Self>, EraseError> {
        let formed_at_ms = member.epoch.formed_at_ms();
        let stored =
            std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice::<PurgeMark>(&bytes).ok());
        let own = stored.filter(|mark| mark.formed_at_ms == formed_at_ms);
        let mark = watch::Sender::new(own.unwrap_or(PurgeMark { formed_at_ms, ..PurgeMark::default() }));
        let (known, unreported, progress) = Default::default();
        let purger = Arc::new(Self { cluster, store, path, mark, known, unreported, progress });
        if stored.is_some() && own.is_none() {
            tracing::warn!(
                "the blocks are from another cluster: only those of the default namespace are kept"
            );
            purger.blocking(|this| this.store.remove_all(|id| id.namespace != NamespaceId::DEFAULT)).await?;
        }
        if own.is_none() {
            // No purge has the id 1. It makes the node erase the space of the other cluster's blocks.
            purger.save(move |mark| mark.removed_id = stored.is_some().into()).await;
        }
        purger.cluster.record_removal(purger.mark.borrow().removed_id);
        Ok(purger)
    }

    /// Refuses a block that must not be stored now. Open connections of a tenant outlive its namespace, and an
    /// unfinished purge would remove a block after its put was acknowledged (INV-ACK).
    pub(crate) fn check_put(&self, id: &BlockId, is_copy: bool) -> Result<(), BlockStatus> {
        let known = self.known.read();
        if known.is_namespace_deleted(id)
            || is_copy && known.position_of(id).is_some_and(|at| self.is_recent(&known.purges[at]))
        {
            return Err(BlockStatus::BadRequest);
        }
        if self.cluster.awaits_removal(id) { Err(BlockStatus::Full) } else { Ok(()) }
    }

    /// What the node does for its unfinished purges, or what it waits for.
    pub(crate) fn progress(&self) -> String {
        self.progress.lock().clone()
    }

    /// Never returns. New purges free their space at once, even while an earlier one waits for a drive.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.remove_blocks(), self.erase_space());
    }

    async fn remove_blocks(self: &Arc<Self>) {
        let mut known_id = 0;
        loop {
            let removed_id = self.mark.borrow().removed_id;
            if let Some(all) = self.cluster.purge_plan(known_id).and_then(|_| self.cluster.purge_plan(0)) {
                known_id = all.purges.last().map_or(0, |last| last.id);
                let mut plan = all.clone();
                *self.known.write() = all;
                plan.purges.retain(|purge| purge.id > removed_id);
                plan.purges.iter_mut().for_each(|purge| purge.blocks = 0);
                if let Some(is_recent) = plan.purges.last().map(|last| self.is_recent(last)) {
                    plan = self.remove(plan).await;
                    if is_recent {
                        tokio::time::sleep(SETTLE_TIME).await;
                        plan = self.remove(plan).await;
                    }
                    self.unreported.lock().extend(plan.purges);
                    self.save(move |mark| mark.removed_id = known_id).await;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Removes the blocks of a plan durably, and counts them in its purges.
    async fn remove(self: &Arc<Self>, plan: PurgePlan) -> PurgePlan {
        self.set_progress("removing blocks".into());
        self.repeat(plan, |this, plan| {
            this.store
                .remove_all(|id| plan.position_of(id).inspect(|at| plan.purges[*at].blocks += 1).is_some())
        })
        .await
    }

    async fn erase_space(self: &Arc<Self>) {
        let (mut marks, mut reported_id) = (self.mark.subscribe(), 0);
        while let Ok(mark) = marks.wait_for(|mark| mark.removed_id > reported_id).await.map(|mark| *mark) {
            let id = mark.removed_id;
            if mark.erased_id < id {
                let mut scrub = (self.store.begin_scrub(), id);
                // A later purge needs a pass of its own, which must not wait for a drive that is out of service.
                scrub = self
                    .repeat(scrub, |this, (scrub, id)| {
                        let removed_id = this.mark.borrow().removed_id;
                        if std::mem::replace(id, removed_id) != removed_id {
                            *scrub = this.store.begin_scrub();
                        }
                        scrub.run(|bytes| this.set_progress(format!("{} MiB left to erase", bytes >> 20)))?;
                        this.unopened_tier().map_or(Ok(()), |folder| Err(EraseError::TierOff(folder)))
                    })
                    .await;
                self.save(move |mark| mark.erased_id = scrub.1).await;
                tracing::info!(purge_id = scrub.1, "the purged blocks are erased");
            }
            reported_id = self.mark.borrow().erased_id;
            let is_done = |purge: &mut v1::Purge| purge.id <= reported_id;
            let removed: Vec<_> = self.unreported.lock().extract_if(.., is_done).collect();
            while let Err(error) = self
                .cluster
                .report_purges(reported_id, removed.clone(), Instant::now() + REPORT_TIMEOUT)
                .await
            {
                self.set_progress(format!("erased, but not reported: {error}"));
                tokio::time::sleep(REPORT_TIMEOUT).await;
            }
            self.set_progress(String::new());
        }
    }

    /// Repeats a blocking step until it succeeds, and returns its state.
    async fn repeat<S: Send + 'static>(
        self: &Arc<Self>,
        mut state: S,
        step: fn(&Self, &mut S) -> Result<(), EraseError>,
    ) -> S {
        loop {
            let result;
            (result, state) = self.blocking(move |this| (step(this, &mut state), state)).await;
            let Err(error) = result else { return state };
            self.set_progress(format!("waiting: {error}"));
            // Transfers end soon. A drive may be missing for days.
            tokio::time::sleep(if matches!(error, EraseError::InUse(_)) {
                POLL_INTERVAL
            } else {
                REPORT_TIMEOUT
            })
            .await;
        }
    }

    /// Changes the mark. If the file cannot be written, or the disk tier is not open, the node repeats the purges after
    /// its next start.
    async fn save(self: &Arc<Self>, change: impl FnOnce(&mut PurgeMark) + Send + 'static) {
        let write = |this: &Self, mark: &PurgeMark| {
            let temporary = this.path.with_extension("new");
            std::fs::write(&temporary, serde_json::to_vec(mark)?)?;
            std::fs::File::open(&temporary)?.sync_all()?;
            std::fs::rename(&temporary, &this.path)
        };
        self.blocking(move |this| {
            this.mark.send_modify(|mark| {
                change(mark);
                if this.unopened_tier().is_none()
                    && let Err(error) = write(this, mark)
                {
                    tracing::warn!(%error, "cannot record the finished purges");
                }
                this.cluster.record_removal(mark.removed_id);
            });
        })
        .await;
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let this = Arc::clone(self);
        tokio::task::spawn_blocking(move || work(&this)).await.expect("the steps of a purge do not panic")
    }

    /// The folder of a disk tier that the node had before it was started without one.
    fn unopened_tier(&self) -> Option<PathBuf> {
        Some(self.path.with_file_name(DISK_TIER_FOLDER))
            .filter(|folder| !self.store.has_nvme() && folder.exists())
    }

    fn is_recent(&self, purge: &v1::Purge) -> bool {
        self.cluster.time_ms() < purge.id + COPIES_REFUSED_MS
    }

    fn set_progress(&self, text: String) {
        *self.progress.lock() = text;
    }
}
