//! Deterministic outcomes: a command has the same outcome on every node and in every boot, and its proposer receives
//! that outcome (INV-LINEAR).
//!
//! *Source*: docs/internals/raft.md: the replicated state is a pure function of the log.

use super::applied_log::AppliedLog;
use crate::workload::AcknowledgedWrite;
use crate::world::{AppliedEvent, World};

/// Acknowledged writes whose entry no node has applied yet.
#[derive(Default)]
pub(super) struct OneOutcome {
    waiting: Vec<AcknowledgedWrite>,
}

impl OneOutcome {
    /// Checks that the newly applied entries in `events` have the outcome of their first application, and that each
    /// acknowledged write had the outcome of its entry. A write whose entry is not applied yet waits for a later call.
    pub(super) fn check(
        &mut self,
        world: &World,
        events: &[AppliedEvent],
        acknowledged: &[AcknowledgedWrite],
        applied_log: &AppliedLog,
    ) -> Result<(), String> {
        for event in events {
            check_same_outcome(world, event, applied_log)?;
        }

        self.waiting.extend_from_slice(acknowledged);
        for write in &self.waiting {
            let Some(entry) = applied_log.entry(write.group, write.index) else { continue };
            if entry.outcome() != Some(&write.outcome) {
                return Err(format!(
                    "INV-LINEAR: a client received {write:?}, the entry had the outcome {:?}",
                    entry.outcome()
                ));
            }
        }
        self.waiting.retain(|write| applied_log.entry(write.group, write.index).is_none());
        Ok(())
    }

    /// Checks that every acknowledged write is applied. Call it after the cluster has recovered.
    pub(super) fn finish(&self) -> Result<(), String> {
        match self.waiting.first() {
            Some(lost) => Err(format!("INV-ACK: no node has applied an acknowledged write: {lost:?}")),
            None => Ok(()),
        }
    }
}

/// Checks that an entry has the outcome that it had on the first node that applied it.
fn check_same_outcome(world: &World, event: &AppliedEvent, applied_log: &AppliedLog) -> Result<(), String> {
    let applied = &event.applied;
    let Some(first) = applied_log.entry(applied.group, applied.index) else { return Ok(()) };
    if first.applied.outcome != applied.outcome {
        let name = &world.machines[event.machine].name;
        let first_name = &world.machines[first.machine].name;
        return Err(format!(
            "one outcome: group {}: entry {} had the outcome {:?} on {name} and {:?} on {first_name}",
            applied.group, applied.index, applied.outcome.kind, first.applied.outcome.kind
        ));
    }
    Ok(())
}
