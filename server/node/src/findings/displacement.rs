//! The rule that detects a namespace whose puts displace other namespaces' blocks. It is pure: time is an argument.
//!
//! In a full cache all namespaces evict each other's blocks, and at steady rates each loses as much as it displaces. The rule
//! therefore counts only what a namespace has displaced beyond all other namespaces' displacements.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use hearth_proto::v1;

/// Time between two samples, and thus the precision of the window.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(300);
/// Number of samples that cover an hour. A node with 30 TB takes about as long to replace its blocks.
const SAMPLES_MAX: usize = 12;
/// Share of their bytes that the other namespaces may lose to one namespace within the window.
const LOST_SHARE_MAX: f64 = 0.1;
/// A namespace's displacements are one-sided if they exceed all other namespaces' by this factor.
const ONE_SIDED_FACTOR: u64 = 4;

/// The displaced bytes of each namespace at regular times.
#[derive(Debug, Default)]
pub(super) struct DisplacementHistory {
    /// Oldest first.
    samples: VecDeque<DisplacementSample>,
}

#[derive(Debug)]
struct DisplacementSample {
    uptime: Duration,
    /// By the id of the namespace.
    displaced_bytes: BTreeMap<u32, u64>,
}

/// A namespace that has taken space from the others.
#[derive(Debug, PartialEq)]
pub(super) struct Displacement {
    pub(super) namespace_id: u32,
    /// The share of their bytes that the others have lost to it within the last hour.
    pub(super) lost_share: f64,
}

impl DisplacementHistory {
    /// Whether [`Self::record`] should be called at this uptime of the node.
    pub(super) fn is_due(&self, uptime: Duration) -> bool {
        let latest = self.samples.back().map(|sample| sample.uptime).unwrap_or_default();
        uptime >= latest + SAMPLE_INTERVAL
    }

    pub(super) fn record(&mut self, uptime: Duration, usage: &[v1::NamespaceUsage]) {
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        let displaced_bytes = usage.iter().map(|usage| (usage.namespace_id, usage.displaced_bytes)).collect();
        self.samples.push_back(DisplacementSample { uptime, displaced_bytes });
    }

    /// Returns the namespace that has displaced the most within the last hour, if that was one-sided and has cost the others
    /// more than [`LOST_SHARE_MAX`] of their bytes.
    pub(super) fn worst(&self, usage: &[v1::NamespaceUsage]) -> Option<Displacement> {
        let worst = usage.iter().max_by_key(|usage| self.recent_bytes(usage))?;
        let others = usage.iter().filter(|usage| usage.namespace_id != worst.namespace_id);
        let displaced_bytes = self.recent_bytes(worst);
        let returned_bytes: u64 = others.clone().map(|usage| self.recent_bytes(usage)).sum();
        if displaced_bytes <= ONE_SIDED_FACTOR * returned_bytes {
            return None;
        }

        let lost_bytes = displaced_bytes - returned_bytes;
        // Most blocks in memory are also on a drive, if the node has one.
        let kept_bytes: u64 = others.map(|usage| usage.host_bytes.max(usage.nvme_bytes)).sum();
        let lost_share = lost_bytes as f64 / (lost_bytes + kept_bytes) as f64;
        if lost_share <= LOST_SHARE_MAX {
            return None;
        }
        Some(Displacement { namespace_id: worst.namespace_id, lost_share })
    }

    /// Returns the bytes that a namespace has displaced within the window. The counters start at zero with the node.
    fn recent_bytes(&self, usage: &v1::NamespaceUsage) -> u64 {
        if self.samples.len() < SAMPLES_MAX {
            return usage.displaced_bytes;
        }
        let earlier_bytes = self.samples[0].displaced_bytes.get(&usage.namespace_id).copied().unwrap_or(0);
        usage.displaced_bytes.saturating_sub(earlier_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the usage of the namespaces 0, 1 and so on, from their stored and their displaced bytes.
    fn usage(namespaces: &[(u64, u64)]) -> Vec<v1::NamespaceUsage> {
        let mut usage = Vec::new();
        for (namespace_id, &(nvme_bytes, displaced_bytes)) in (0..).zip(namespaces) {
            usage.push(v1::NamespaceUsage {
                namespace_id,
                nvme_bytes,
                displaced_bytes,
                ..Default::default()
            });
        }
        usage
    }

    #[test]
    fn only_a_large_and_one_sided_displacement_counts() {
        let flood = |lost_share| Some(Displacement { namespace_id: 1, lost_share });
        for (namespaces, expected) in [
            (&[(0, 0), (800, 100)][..], flood(1.0)),
            (&[(300, 0), (500, 100)], flood(0.25)),
            (&[(300, 20), (500, 120)], flood(0.25)),
            // Two tenants of the sizes 10:1 at steady rates.
            (&[(100, 900), (1_000, 950)], None),
            (&[(1_000, 0), (100, 100)], None),
            (&[(1_000, 0)], None),
            (&[], None),
        ] {
            assert_eq!(DisplacementHistory::default().worst(&usage(namespaces)), expected, "{namespaces:?}");
        }
    }

    #[test]
    fn a_displacement_is_forgotten_after_an_hour() {
        let mut history = DisplacementHistory::default();
        let flooded = usage(&[(0, 0), (800, 100)]);
        for minute in 0..=60 {
            assert!(history.worst(&flooded).is_some(), "minute {minute}");
            let uptime = Duration::from_secs(60 * minute);
            if history.is_due(uptime) {
                history.record(uptime, &flooded);
            }
        }
        assert_eq!(history.worst(&flooded), None);
    }
}
