//! Progress of drains and repairs, computed from the directory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_cluster::{Cluster, ReadError};
use hearth_proto::{NodeId, v1};
use rustc_hash::FxHashMap;

use super::BlockTotals;
use super::handoff::{HandoffCheck, HandoffError};
use crate::replication::ReplicationCounters;

/// Time for which a result is reused.
const PROGRESS_CACHE_MS: u64 = 500;
/// Time over which the rate of a drain is measured.
const PROGRESS_RATE_MS: u64 = 60_000;
const CACHE_LIFETIME: Duration = Duration::from_millis(PROGRESS_CACHE_MS);
const RATE_WINDOW: Duration = Duration::from_millis(PROGRESS_RATE_MS);
/// Largest number of measurements that are kept for a drain.
const SAMPLES_MAX: usize = (PROGRESS_RATE_MS / PROGRESS_CACHE_MS) as usize + 1;

/// Computes the progress of drains and repairs. Each result requires a scan of the directory, so it is
/// cached for a short time, and only one scan runs at a time.
#[derive(Clone)]
pub(crate) struct ProgressTracker(Arc<ProgressInner>);

struct ProgressInner {
    cluster: Cluster,
    handoff: HandoffCheck,
    counters: Arc<ReplicationCounters>,
    cache: tokio::sync::Mutex<ProgressCache>,
}

#[derive(Default)]
struct ProgressCache {
    /// Time, draining nodes and totals of the latest scan.
    latest: Option<(Instant, Vec<u64>, DirectoryTotals)>,
    rates: DrainRates,
}

/// Missing replicas and unfinished drains, according to one scan.
#[derive(Clone, Debug, Default)]
struct DirectoryTotals {
    missing: BlockTotals,
    /// For each draining node, its blocks that have no replica on a node that stays.
    only_on_draining: FxHashMap<NodeId, BlockTotals>,
    /// Draining nodes without such blocks in the directory that did not confirm it, with the reason.
    unconfirmed: FxHashMap<NodeId, String>,
}

/// Reason why the progress is unknown.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProgressError {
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

/// Remaining bytes of each drain, measured over the last minute.
#[derive(Debug, Default)]
struct DrainRates(FxHashMap<NodeId, VecDeque<(Instant, u64)>>);

impl ProgressTracker {
    pub(crate) fn new(handoff: HandoffCheck, counters: Arc<ReplicationCounters>) -> Self {
        let (cluster, cache) = (handoff.cluster.clone(), tokio::sync::Mutex::default());
        Self(Arc::new(ProgressInner { cluster, handoff, counters, cache }))
    }

    /// Counts the blocks whose replicas are all on draining nodes, among them `node`. The result is not older
    /// than the call. If it is 0, the node refuses new blocks for the rest of the drain, as long as another
    /// node can store them.
    ///
    /// # Errors
    /// [`ProgressError`] if the directory cannot be refreshed in time, or if the node does not answer. The
    /// caller must not assume that no block remains.
    pub(crate) async fn remaining_blocks(
        &self,
        node: NodeId,
        deadline: Instant,
    ) -> Result<u64, ProgressError> {
        self.0.cluster.refresh(deadline).await?;
        let mut nodes = self.0.cluster.nodes();
        nodes.retain(|known| known.node_id == node.0);
        // The directory hides the replicas of a node that is down, but its disk may have the only ones.
        if nodes.iter().any(|node| node.state() == v1::NodeState::Down && node.incarnation > 0) {
            return Err(ProgressError::Unconfirmed("the node is down".into()));
        }
        nodes.retain(|node| node.state() == v1::NodeState::Draining);
        let mut totals = self.0.compute_totals(&nodes, deadline).await?;
        match totals.unconfirmed.remove(&node) {
            Some(why) => Err(ProgressError::Unconfirmed(why)),
            None => Ok(totals.only_on_draining.get(&node).map_or(0, |left| left.blocks)),
        }
    }

    /// Answers [`v1::ReadProgressRequest`]. The directory is refreshed first if that is possible
    /// before the deadline.
    ///
    /// # Errors
    /// [`ProgressError`]. The caller must not assume that no block remains.
    pub(crate) async fn report(
        &self,
        refresh_deadline: Instant,
    ) -> Result<v1::ReadProgressResponse, ProgressError> {
        // Without a leader the directory does not change, so its current state is good enough.
        self.0.cluster.refresh(refresh_deadline).await.ok();
        let cache = tokio::time::timeout_at(refresh_deadline.into(), self.0.cache.lock());
        let mut cache = cache.await.map_err(|_| ProgressError::Busy)?;
        let nodes = self.0.cluster.nodes();
        let draining = || nodes.iter().filter(|node| node.state() == v1::NodeState::Draining);
        let draining_ids: Vec<u64> = draining().map(|node| node.node_id).collect();
        // A result from before the start of a drain does not cover that drain.
        let is_fresh = |(at, of, _): &(Instant, Vec<u64>, DirectoryTotals)| {
            at.elapsed() < CACHE_LIFETIME && *of == draining_ids
        };
        if !cache.latest.as_ref().is_some_and(is_fresh) {
            let draining_nodes: Vec<v1::Node> = draining().cloned().collect();
            let totals = self.0.compute_totals(&draining_nodes, refresh_deadline).await?;
            let now = Instant::now();
            cache.rates.retain(|node| draining().any(|draining| draining.node_id == node.0));
            for node in draining() {
                let left = totals.only_on_draining.get(&NodeId(node.node_id)).copied().unwrap_or_default();
                cache.rates.record(NodeId(node.node_id), left.bytes, now);
            }
            cache.latest = Some((now, draining_ids, totals));
        }
        let totals = cache.latest.as_ref().map(|(_, _, totals)| totals.clone()).unwrap_or_default();
        let drains = draining().map(|node| {
            let left = totals.only_on_draining.get(&NodeId(node.node_id)).copied().unwrap_or_default();
            v1::DrainProgress {
                remaining_blocks: left.blocks,
                remaining_bytes: left.bytes,
                eta_seconds: cache.rates.eta_seconds(NodeId(node.node_id)),
                unconfirmed: totals.unconfirmed.contains_key(&NodeId(node.node_id)),
                node: Some(node.clone()),
            }
        });
        Ok(v1::ReadProgressResponse {
            drains: drains.collect(),
            missing_blocks: totals.missing.blocks,
            missing_bytes: totals.missing.bytes,
            copied_blocks: self.0.counters.copied_blocks.value(),
            copied_bytes: self.0.counters.copied_bytes.value(),
        })
    }
}

impl ProgressInner {
    /// Scans the directory, and asks each draining node without remaining blocks for its unreported ones.
    /// Blocks that were stored a moment ago are not in the directory.
    async fn compute_totals(
        &self,
        draining: &[v1::Node],
        deadline: Instant,
    ) -> Result<DirectoryTotals, ProgressError> {
        let totals = self.scan_directory(deadline).await?;
        let is_clear = |node: &&v1::Node| !totals.only_on_draining.contains_key(&NodeId(node.node_id));
        let ask = async |node: &v1::Node| {
            (NodeId(node.node_id), self.handoff.count_unreported(node, deadline).await)
        };
        let answers = join_all(draining.iter().filter(is_clear).map(ask)).await;
        if answers.is_empty() {
            return Ok(totals);
        }
        // The nodes have reported blocks in the meantime, so scan the refreshed directory.
        let refreshed = self.cluster.refresh(deadline).await;
        let mut totals = self.scan_directory(deadline).await?;
        for (node, held) in answers {
            match held.and_then(|held| refreshed.clone().map(|()| held).map_err(HandoffError::Read)) {
                Ok(held) if held.blocks > 0 => totals.only_on_draining.entry(node).or_default().merge(held),
                Ok(_) => {}
                Err(error) => drop(totals.unconfirmed.insert(node, error.to_string())),
            }
        }
        Ok(totals)
    }

    async fn scan_directory(&self, deadline: Instant) -> Result<DirectoryTotals, ProgressError> {
        let found = self.cluster.replica_totals(deadline).await?;
        let totals = |of: &v1::NodeTotals| BlockTotals { blocks: of.blocks, bytes: of.bytes };
        Ok(DirectoryTotals {
            missing: totals(&found.missing),
            only_on_draining: found
                .only_on_draining
                .iter()
                .map(|of| (NodeId(of.node_id), totals(of)))
                .collect(),
            unconfirmed: FxHashMap::default(),
        })
    }
}

impl DrainRates {
    fn retain(&mut self, is_draining: impl Fn(NodeId) -> bool) {
        self.0.retain(|node, _| is_draining(*node));
    }

    fn record(&mut self, node: NodeId, remaining_bytes: u64, now: Instant) {
        let samples = self.0.entry(node).or_default();
        let is_past = |at: Instant| now.saturating_duration_since(at) > RATE_WINDOW;
        while samples.len() >= SAMPLES_MAX || samples.front().is_some_and(|(at, _)| is_past(*at)) {
            samples.pop_front();
        }
        samples.push_back((now, remaining_bytes));
    }

    /// Returns the remaining time of a drain at the rate of the last minute, or 0 if there is no rate.
    fn eta_seconds(&self, node: NodeId) -> u64 {
        let Some(samples) = self.0.get(&node) else { return 0 };
        let (Some((from, before)), Some((to, left))) = (samples.front(), samples.back()) else { return 0 };
        let (elapsed, moved) = (to.saturating_duration_since(*from), before.saturating_sub(*left));
        if moved == 0 {
            return 0;
        }
        let millis = u128::from(*left) * elapsed.as_millis() / u128::from(moved);
        u64::try_from(millis.div_ceil(1_000)).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(2);

    #[test]
    fn eta_follows_the_rate_of_the_last_minute() {
        let (mut rates, start) = (DrainRates::default(), Instant::now());
        assert_eq!(rates.eta_seconds(NODE), 0, "there is no measurement");
        let at = |seconds| start + Duration::from_secs(seconds);
        rates.record(NODE, 10_000, at(0));
        assert_eq!(rates.eta_seconds(NODE), 0, "one measurement gives no rate");
        rates.record(NODE, 9_000, at(10));
        assert_eq!(rates.eta_seconds(NODE), 90);
        // The first measurements have expired, so the rate is now 10 bytes per second.
        rates.record(NODE, 8_900, at(65));
        rates.record(NODE, 8_400, at(115));
        assert_eq!(rates.eta_seconds(NODE), 840);
        rates.record(NODE, 0, at(116));
        assert_eq!(rates.eta_seconds(NODE), 0);
        rates.record(NODE, 500, at(117));
        rates.retain(|node| node != NODE);
        assert!(rates.0.is_empty());
    }

    #[test]
    fn number_of_samples_is_bounded() {
        let (mut rates, start) = (DrainRates::default(), Instant::now());
        for n in 0..1_000 {
            rates.record(NODE, 1_000 - n, start + Duration::from_millis(n));
        }
        assert!(rates.0[&NODE].len() <= SAMPLES_MAX);
    }
}
