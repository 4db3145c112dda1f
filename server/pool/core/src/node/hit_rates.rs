//! The hit rate that the cluster would have with other capacities (docs/internals/pool.md).
//!
//! Every node samples its clients' lookups and puts, and adds the sample to its reports. The coordinator passes all nodes'
//! samples through one [`Shards`], and responds to each report with the curve.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hearth_proto::limits::{CURVE_LOOKUPS_MIN, RECORD_FOOTER_BYTES, SECTOR_BYTES};
use hearth_proto::{BlockId, BlockKey, NamespaceId, v1};
use parking_lot::Mutex;

use crate::context::NodeContext;
use crate::host::Host;
use crate::policy::{REPORT_INTERVAL, Shards, THRESHOLD_MAX, remaining_weight};

/// The capacities on the curve, as multiples of the current capacity.
const CAPACITY_FACTORS: [f64; 5] = [0.25, 0.5, 1.0, 2.0, 4.0];
/// Half-life of a lookup's weight. The `HitRateCurve` documentation in `pool.proto` states this value.
const HALF_LIFE: Duration = Duration::from_secs(6 * 3_600);
/// Largest number of uses in a report (INV-BOUND). They stand for half a million blocks per second or more.
const REPORT_USES_MAX: usize = 4_096;
/// With fewer blocks in the sample, the estimated sizes are often wrong by more than a tenth.
const SAMPLED_BLOCKS_MIN: usize = 100;

/// Samples this node's traffic, and estimates the cluster's hit rates while this node is the coordinator.
pub struct HitRates<H> {
    node: Arc<NodeContext<H>>,
    /// Blocks whose hashes are below this value are sampled. The coordinator sets it.
    threshold: AtomicU64,
    /// The traffic for the next report.
    sample: Mutex<v1::TrafficSample>,
    /// The puts since the last report. They wait for one more report, so that they reach the coordinator after the lookup
    /// that missed their blocks. That lookup may be in the report of another node, and would otherwise count as a hit.
    delayed_puts: Mutex<Vec<v1::SampledUse>>,
    /// The curve in the coordinator's last response.
    curve: Mutex<Option<v1::HitRateCurve>>,
    /// `None` until this node has been the coordinator.
    estimate: Mutex<Option<HitRateEstimate>>,
}

/// The state of the coordinator.
#[derive(Default)]
struct HitRateEstimate {
    shards: Shards,
    curve: v1::HitRateCurve,
    /// When the curve was computed, counted from the start of the node.
    computed_at: Duration,
}

impl<H: Host> HitRates<H> {
    pub(crate) fn new(node: Arc<NodeContext<H>>) -> Self {
        Self {
            node,
            threshold: AtomicU64::new(THRESHOLD_MAX),
            sample: Mutex::default(),
            delayed_puts: Mutex::default(),
            curve: Mutex::default(),
            estimate: Mutex::default(),
        }
    }

    /// Returns the cluster-wide hit rates, or `None` if no coordinator responded to this node's last report.
    pub fn curve(&self) -> Option<v1::HitRateCurve> {
        self.curve.lock().clone()
    }

    /// Records that a client has put a block. Copies between nodes do not count as a use and must not be recorded.
    pub fn record_put(&self, id: &BlockId, payload_bytes: usize) {
        let hash = sampling_hash(id);
        if hash >= self.threshold.load(Ordering::Relaxed) {
            return;
        }
        let record_bytes = (payload_bytes + RECORD_FOOTER_BYTES).next_multiple_of(SECTOR_BYTES);
        let replicas = self.node.host.policy().replicas_of(id.namespace);
        let put_bytes = u32::try_from(record_bytes * replicas).unwrap_or(u32::MAX);

        // The other half of a report remains for lookups.
        let mut puts = self.delayed_puts.lock();
        if puts.len() < REPORT_USES_MAX / 2 {
            puts.push(v1::SampledUse { hash, put_bytes, is_stored: false });
        }
    }

    /// Records a lookup by an engine that wants to load the blocks. `blocks` holds each key's replicas.
    pub fn record_lookup(&self, namespace: NamespaceId, keys: &[BlockKey], blocks: &[v1::BlockReplicas]) {
        let threshold = self.threshold.load(Ordering::Relaxed);
        let mut uses = Vec::new();
        for (&key, block) in keys.iter().zip(blocks) {
            let hash = sampling_hash(&BlockId { namespace, key });
            if hash < threshold {
                uses.push(v1::SampledUse { hash, put_bytes: 0, is_stored: !block.replicas.is_empty() });
            }
        }

        // A lookup that does not fit is not counted either, because it would appear as hits.
        let mut sample = self.sample.lock();
        if sample.uses.len() + uses.len() <= REPORT_USES_MAX {
            sample.uses.append(&mut uses);
            sample.looked_up_blocks += keys.len() as u64;
        }
    }

    /// Returns the traffic for a report, and starts the next sample with the delayed puts.
    pub(crate) fn take_sample(&self) -> v1::TrafficSample {
        let uses = std::mem::take(&mut *self.delayed_puts.lock());
        std::mem::replace(&mut *self.sample.lock(), v1::TrafficSample { looked_up_blocks: 0, uses })
    }

    /// Applies the curve from the coordinator's response. Without a response, the node keeps its threshold.
    pub(crate) fn set_curve(&self, curve: Option<v1::HitRateCurve>) {
        if let Some(curve) = &curve {
            self.threshold.store(curve.sample_threshold.min(THRESHOLD_MAX), Ordering::Relaxed);
        }
        *self.curve.lock() = curve;
    }

    /// Adds the sample of any node to the estimate while this node is the coordinator, and returns the curve.
    pub(crate) fn coordinate(&self, sample: &v1::TrafficSample) -> v1::HitRateCurve {
        let mut guard = self.estimate.lock();
        let is_first_report = guard.is_none();
        let estimate = guard.get_or_insert_default();

        // The curve is reused for one report round, so that its cost does not grow with the node count.
        let now = self.node.started_at.elapsed();
        if is_first_report || now.saturating_sub(estimate.computed_at) >= REPORT_INTERVAL {
            estimate.compute_curve(self.capacity_bytes(), now);
        }
        estimate.add(sample);
        estimate.curve.clone()
    }

    /// Returns the total last-tier size across all members: their disks, or their memory if they have no disks.
    fn capacity_bytes(&self) -> u64 {
        let mut total_bytes: u64 = 0;
        for node in self.node.host.nodes().iter().filter(|node| node.is_expected()) {
            let has_disks = node.nvme_capacity_bytes > 0;
            let node_bytes = if has_disks { node.nvme_capacity_bytes } else { node.host_capacity_bytes };
            total_bytes = total_bytes.saturating_add(node_bytes);
        }
        total_bytes
    }
}

impl HitRateEstimate {
    fn add(&mut self, sample: &v1::TrafficSample) {
        self.shards.count_lookups(sample.looked_up_blocks);
        for sampled in sample.uses.iter().take(REPORT_USES_MAX) {
            if sampled.put_bytes > 0 {
                self.shards.record_put(sampled.hash, sampled.put_bytes);
            } else {
                self.shards.record_lookup(sampled.hash, sampled.is_stored);
            }
        }
    }

    /// Fades the earlier lookups, and computes the curve for a cluster that now has `capacity_bytes`.
    fn compute_curve(&mut self, capacity_bytes: u64, now: Duration) {
        let capacities = CAPACITY_FACTORS.map(|factor| (factor * capacity_bytes as f64) as u64);
        let [.., largest_bytes] = capacities;
        self.shards.truncate(largest_bytes);
        self.shards.fade(remaining_weight(now.saturating_sub(self.computed_at), HALF_LIFE));
        self.computed_at = now;

        let mut points = Vec::new();
        if self.shards.sampled_blocks() >= SAMPLED_BLOCKS_MIN
            && self.shards.lookups() >= f64::from(CURVE_LOOKUPS_MIN)
        {
            for (capacity_factor, capacity_bytes) in CAPACITY_FACTORS.into_iter().zip(capacities) {
                let hit_rate = self.shards.hit_rate(capacity_bytes);
                points.push(v1::HitRatePoint { capacity_factor, capacity_bytes, hit_rate });
            }
        }
        self.curve = v1::HitRateCurve {
            points,
            looked_up_blocks: self.shards.lookups().round() as u64,
            tracked_bytes: self.shards.tracked_bytes(),
            sample_threshold: self.shards.threshold(),
        };
    }
}

/// Returns the hash that decides whether a block is sampled. All nodes must compute the same value, also during an upgrade.
///
/// Keys are digests already, so a multiplication for each word suffices. A fingerprint would take several times as long.
fn sampling_hash(id: &BlockId) -> u64 {
    /// 2^64 divided by the golden ratio (Knuth's multiplicative hashing).
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
    let (words, _) = id.key.0.as_chunks::<8>();
    let mut hash = u64::from(id.namespace.0);
    for word in words {
        hash = (hash.rotate_left(32) ^ u64::from_le_bytes(*word)).wrapping_mul(MULTIPLIER);
    }
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK_BYTES: u32 = 1 << 20;

    /// Returns an estimate after `rounds` lookups of each of `count` sampled blocks in turn.
    fn estimate_of_cycle(count: u64, rounds: u64) -> HitRateEstimate {
        let mut estimate = HitRateEstimate::default();
        for _ in 0..rounds {
            let mut uses = Vec::new();
            for hash in 0..count {
                uses.push(v1::SampledUse { hash, put_bytes: 0, is_stored: false });
                uses.push(v1::SampledUse { hash, put_bytes: BLOCK_BYTES, is_stored: false });
            }
            estimate.add(&v1::TrafficSample { looked_up_blocks: 64 * count, uses });
        }
        estimate
    }

    #[test]
    fn a_curve_needs_enough_blocks_and_enough_recent_lookups() {
        // The blocks of the largest cycle need one and a half times this capacity.
        let capacity_bytes = 64 * 200 * u64::from(BLOCK_BYTES);
        for (count, rounds, idle_time, expected_percent) in [
            (300, 10, Duration::ZERO, &[0, 0, 0, 90, 90][..]),
            (300, 10, HALF_LIFE, &[0, 0, 0, 90, 90][..]),
            (300, 10, 2 * HALF_LIFE, &[][..]),
            (300, 2, Duration::ZERO, &[][..]),
            (50, 100, Duration::ZERO, &[][..]),
        ] {
            let mut estimate = estimate_of_cycle(count, rounds);
            estimate.compute_curve(capacity_bytes, idle_time);
            let points = &estimate.curve.points;
            let percent: Vec<u32> =
                points.iter().map(|point| (100.0 * point.hit_rate).round() as u32).collect();
            assert_eq!(percent, expected_percent, "{count} blocks, {rounds} rounds, {idle_time:?}");
        }
    }

    #[test]
    fn the_hash_of_a_block_never_changes() {
        let id = BlockId { namespace: NamespaceId(7), key: BlockKey([1; 32]) };
        assert_eq!(sampling_hash(&id), 0xee52_86b5_4e64_bd83);
    }
}
