//! Stored blocks that the node discarded while opening its store.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use hearth_store::RecoveryReport;

/// How long a loss stays a finding if no damaged index remains as its record.
const LOSS_LIFETIME: Duration = Duration::from_secs(86_400);

/// The facts of the finding `blocks_discarded`.
#[derive(Debug)]
pub(crate) struct Discards {
    /// The damaged indexes found at this and earlier starts.
    damaged_indexes: Vec<PathBuf>,
    /// The other losses of this start.
    losses: Vec<String>,
    opened_at: Instant,
}

impl Discards {
    /// Collects the losses from the store's recovery report. An index that was set aside is already in `damaged_indexes`.
    pub(crate) fn new(report: &RecoveryReport) -> Self {
        let slabs = report.slabs_set_aside.iter();
        let mut losses: Vec<_> =
            slabs.map(|path| format!("a damaged slab was moved to {}", path.display())).collect();
        if report.is_index_lost && report.index_set_aside.is_none() {
            losses.push("the slabs had no index when the node started".into());
        }
        if report.has_lost_changes {
            losses.push("the index log was damaged, and the newest blocks are lost".into());
        }
        Self { damaged_indexes: report.damaged_indexes.clone(), losses, opened_at: Instant::now() }
    }

    /// Describes each loss. That of an index lasts until the operator deletes the damaged copy. Blocks the thread.
    pub(super) fn facts(&self) -> Vec<String> {
        let remaining = self.damaged_indexes.iter().filter(|path| path.exists());
        let mut facts: Vec<_> =
            remaining.map(|path| format!("a damaged index was moved to {}", path.display())).collect();
        if self.opened_at.elapsed() < LOSS_LIFETIME {
            facts.extend(self.losses.iter().cloned());
        }
        facts
    }
}
