//! Durability: an acknowledged write stays committed at the index that the client received (INV-ACK).

use hearth_proto::v1;
use prost::Message;

use super::committed_entries::CommittedLog;
use crate::invariants::applied_log::AppliedLog;
use crate::workload::AcknowledgedWrite;

/// Acknowledged writes whose entry was not found on a running node yet.
#[derive(Default)]
pub(in crate::invariants) struct WriteDurability {
    waiting: Vec<AcknowledgedWrite>,
}

impl WriteDurability {
    /// Checks that the committed entry of each acknowledged write has the write's command. A write whose entry was not
    /// observed yet waits for a later call.
    pub(in crate::invariants) fn check(
        &mut self,
        acknowledged: &[AcknowledgedWrite],
        committed: &CommittedLog,
        applied_log: &AppliedLog,
    ) -> Result<(), String> {
        self.waiting.extend_from_slice(acknowledged);
        for write in std::mem::take(&mut self.waiting) {
            if let Some(entry) = committed.entry(write.group, write.index) {
                let command = entry.command.as_ref().map(|bytes| v1::Command::decode(&bytes[..]));
                check_command(&write, command)?;
                continue;
            }

            // All nodes may apply an entry and replace it by a snapshot between two checks.
            let was_skipped = committed.last_entry(write.group).is_some_and(|last| last.index > write.index);
            if was_skipped && let Some(entry) = applied_log.entry(write.group, write.index) {
                check_command(&write, entry.applied.command.clone().map(Ok))?;
                continue;
            }

            self.waiting.push(write);
        }
        Ok(())
    }

    /// Checks that every acknowledged write is committed. Call it after the cluster has recovered.
    pub(in crate::invariants) fn finish(&self) -> Result<(), String> {
        match self.waiting.first() {
            Some(lost) => Err(format!("INV-ACK: an acknowledged write is lost: {lost:?}")),
            None => Ok(()),
        }
    }
}

/// Checks that the entry of a write contains the proposed command. `committed` is `None` for an entry without a command.
fn check_command(
    write: &AcknowledgedWrite,
    committed: Option<Result<v1::Command, prost::DecodeError>>,
) -> Result<(), String> {
    let is_same = match (&committed, &write.command) {
        (Some(Ok(committed)), Some(proposed)) => committed.body == proposed.body,
        // A node has created the command, so the client does not know it.
        (Some(Ok(_)), None) => true,
        (Some(Err(_)) | None, _) => false,
    };
    if !is_same {
        return Err(format!("INV-ACK: {write:?} was acknowledged, the committed command is {committed:?}"));
    }
    Ok(())
}
