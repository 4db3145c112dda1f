//! Drain and repair progress, computed from the directory.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_cluster::{Cluster, ReadError};
use hearth_proto::{NodeId, v1};
use hearth_service_common::ProgressRate;
use rustc_hash::FxHashMap;

use super::BlockTotals;
use super::unreported::HandoffCheck;
use crate::ReplicationCounters;

/// Time for which a result is reused, because each one requires a scan of the directory.
const CACHE_LIFETIME: Duration = Duration::from_millis(500);

/// Computes drain and repair progress. Each result requires a directory scan, so it is cached for a short time, and only one
/// scan runs at a time.
#[derive(Clone)]
pub struct ProgressTracker {
    inner: Arc<ProgressInner>,
}

struct ProgressInner {
    cluster: Cluster,
    handoff: HandoffCheck,
    counters: Arc<ReplicationCounters>,
    cache: tokio::sync::Mutex<ProgressCache>,
}

#[derive(Default)]
struct ProgressCache {
    latest: Option<CachedScan>,
    rates: FxHashMap<NodeId, ProgressRate>,
}

/// The result of a directory scan.
struct CachedScan {
    finished_at: Instant,
    /// The nodes that were draining when the scan started.
    draining_ids: Vec<NodeId>,
    totals: DirectoryTotals,
}

/// Missing replicas and unfinished drains, according to one scan.
#[derive(Debug)]
struct DirectoryTotals {
    missing: BlockTotals,
    /// For each draining node, its blocks that have no replica on a node that stays.
    only_on_draining: FxHashMap<NodeId, BlockTotals>,
    /// Draining nodes without such blocks in the directory that did not confirm it, with the reason.
    unconfirmed: FxHashMap<NodeId, String>,
}

/// Reason why the progress is unknown.
#[derive(Debug, thiserror::Error)]
pub enum ProgressError {
    /// The directory could not be refreshed.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// Another request is still waiting for its scan.
    #[error("another scan of the directory is in progress; retry later")]
    Busy,
    /// The node may hold blocks that the directory does not list.
    #[error("the node did not confirm that the directory lists all its blocks: {0}")]
    Unconfirmed(String),
}

impl ProgressTracker {
    /// Creates a tracker that has not scanned the directory yet.
    pub fn new(handoff: HandoffCheck, counters: Arc<ReplicationCounters>) -> Self {
        let cluster = handoff.cluster.clone();
        let inner = ProgressInner { cluster, handoff, counters, cache: tokio::sync::Mutex::default() };
        Self { inner: Arc::new(inner) }
    }

    /// Counts the blocks on the draining `node` that have no replica on a remaining node, including those that the directory
    /// does not list yet. The result is not older than the call. If it is 0, the node refuses new blocks for the rest of the
    /// drain, as long as another node can store them.
    ///
    /// # Errors
    /// [`ProgressError`] if the directory cannot be refreshed in time, or if the node does not respond. The caller must not
    /// assume that no block remains.
    pub async fn remaining_blocks(&self, node: NodeId, deadline: Instant) -> Result<u64, ProgressError> {
        self.inner.cluster.refresh(deadline).await?;
        let mut draining = Vec::new();
        if let Some(listed) = self.inner.cluster.nodes().into_iter().find(|listed| listed.node_id == node.0) {
            // The directory hides the replicas of a node that is down, but its disk may have the only ones.
            let has_registered = listed.incarnation > 0;
            if listed.state() == v1::NodeState::Down && has_registered {
                return Err(ProgressError::Unconfirmed("the node is down".into()));
            }
            if listed.state() == v1::NodeState::Draining {
                draining.push(listed);
            }
        }

        let mut totals = self.inner.compute_totals(&draining, deadline).await?;
        if let Some(reason) = totals.unconfirmed.remove(&node) {
            return Err(ProgressError::Unconfirmed(reason));
        }
        Ok(totals.remaining_on(node).blocks)
    }

    /// Returns the remaining blocks and the estimated time of each drain, and the missing replicas of the cluster. The
    /// directory is refreshed first if that is possible before the deadline. A scan that is younger than
    /// `CACHE_LIFETIME` is reused.
    ///
    /// # Errors
    /// [`ProgressError`]. The caller must not assume that no block remains.
    pub async fn report(&self, refresh_deadline: Instant) -> Result<v1::ReadProgressResponse, ProgressError> {
        // Without a leader the directory does not change, so its current state is good enough.
        self.inner.cluster.refresh(refresh_deadline).await.ok();
        let Ok(mut cache) = tokio::time::timeout_at(refresh_deadline.into(), self.inner.cache.lock()).await
        else {
            return Err(ProgressError::Busy);
        };

        let mut draining = self.inner.cluster.nodes();
        draining.retain(|node| node.state() == v1::NodeState::Draining);
        let draining_ids: Vec<NodeId> = draining.iter().map(|node| NodeId(node.node_id)).collect();
        if !cache.is_fresh(&draining_ids) {
            let totals = self.inner.compute_totals(&draining, refresh_deadline).await?;
            cache.record(CachedScan { finished_at: Instant::now(), draining_ids, totals });
        }
        let totals = &cache.latest.as_ref().expect("the cache was fresh or has just been filled").totals;

        let mut drains = Vec::new();
        for node in draining {
            let node_id = NodeId(node.node_id);
            let remaining = totals.remaining_on(node_id);
            drains.push(v1::DrainProgress {
                remaining_blocks: remaining.blocks,
                remaining_bytes: remaining.bytes,
                eta_seconds: cache.rates.get(&node_id).map_or(0, ProgressRate::eta_seconds),
                unconfirmed: totals.unconfirmed.contains_key(&node_id),
                node: Some(node),
            });
        }
        Ok(v1::ReadProgressResponse {
            drains,
            missing_blocks: totals.missing.blocks,
            missing_bytes: totals.missing.bytes,
            copied_blocks: self.inner.counters.copied_blocks.value(),
            copied_bytes: self.inner.counters.copied_bytes.value(),
        })
    }
}

impl ProgressCache {
    /// Whether the latest scan can be reused. A scan from before the start of a drain does not cover that drain.
    fn is_fresh(&self, draining_ids: &[NodeId]) -> bool {
        let Some(scan) = &self.latest else { return false };
        scan.finished_at.elapsed() < CACHE_LIFETIME && scan.draining_ids == draining_ids
    }

    /// Caches a scan, and records each draining node's remaining bytes as a sample for estimating the drain's remaining time.
    /// Drops the samples for nodes that are no longer draining.
    fn record(&mut self, scan: CachedScan) {
        self.rates.retain(|node, _| scan.draining_ids.contains(node));
        for &node in &scan.draining_ids {
            self.rates
                .entry(node)
                .or_default()
                .record(scan.totals.remaining_on(node).bytes, scan.finished_at);
        }
        self.latest = Some(scan);
    }
}

impl DirectoryTotals {
    /// Returns the blocks of a draining node that have no replica on a node that stays.
    fn remaining_on(&self, node: NodeId) -> BlockTotals {
        self.only_on_draining.get(&node).copied().unwrap_or_default()
    }
}

impl ProgressInner {
    /// Counts the missing replicas, and the blocks that remain on each `draining` node.
    ///
    /// The directory does not list blocks that were stored a moment ago. A node for which it shows no remaining blocks is
    /// therefore asked for its unreported ones, and is marked as unconfirmed if it does not respond.
    async fn compute_totals(
        &self,
        draining: &[v1::Node],
        deadline: Instant,
    ) -> Result<DirectoryTotals, ProgressError> {
        let totals = self.scan_directory(deadline).await?;
        let mut asked_ids = Vec::new();
        let mut calls = Vec::new();
        for node in draining {
            let node_id = NodeId(node.node_id);
            if !totals.only_on_draining.contains_key(&node_id) {
                asked_ids.push(node_id);
                calls.push(self.handoff.count_unreported(node, deadline));
            }
        }
        if calls.is_empty() {
            return Ok(totals);
        }
        let answers = join_all(calls).await;

        // The nodes have reported blocks in the meantime, so scan the refreshed directory.
        let refreshed = self.cluster.refresh(deadline).await;
        let mut totals = self.scan_directory(deadline).await?;
        for (node_id, answer) in asked_ids.into_iter().zip(answers) {
            let unreported = match answer {
                Ok(unreported) => unreported,
                Err(error) => {
                    totals.unconfirmed.insert(node_id, error.to_string());
                    continue;
                }
            };
            // Without the refresh, the scan may miss blocks that the node has counted as reported.
            if let Err(error) = &refreshed {
                totals.unconfirmed.insert(node_id, error.to_string());
            } else if unreported.blocks > 0 {
                totals.only_on_draining.entry(node_id).or_default().merge(unreported);
            }
        }
        Ok(totals)
    }

    /// Counts the missing replicas and the remaining blocks of draining nodes in the directory, without asking these
    /// nodes for unreported blocks.
    async fn scan_directory(&self, deadline: Instant) -> Result<DirectoryTotals, ProgressError> {
        let scanned = self.cluster.replica_totals(deadline).await?;
        let mut only_on_draining = FxHashMap::default();
        for node in &scanned.only_on_draining {
            only_on_draining
                .insert(NodeId(node.node_id), BlockTotals { blocks: node.blocks, bytes: node.bytes });
        }
        Ok(DirectoryTotals {
            missing: BlockTotals { blocks: scanned.missing.blocks, bytes: scanned.missing.bytes },
            only_on_draining,
            unconfirmed: FxHashMap::default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_of_a_node_is_forgotten_when_its_drain_ends() {
        let mut cache = ProgressCache::default();
        for draining_ids in [vec![NodeId(1), NodeId(2)], vec![NodeId(2)]] {
            let totals = DirectoryTotals {
                missing: BlockTotals::default(),
                only_on_draining: FxHashMap::default(),
                unconfirmed: FxHashMap::default(),
            };
            cache.record(CachedScan { finished_at: Instant::now(), draining_ids, totals });
        }
        assert_eq!(cache.rates.keys().collect::<Vec<_>>(), [&NodeId(2)]);
    }
}
