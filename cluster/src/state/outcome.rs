//! Constructors for outcomes.

use bytes::Bytes;
use hearth_proto::{Incarnation, NodeId, Tier, v1};
use v1::outcome::Kind;

use super::command;

fn outcome(kind: Kind) -> v1::Outcome {
    v1::Outcome { kind: Some(kind) }
}

pub(super) fn refused(reason: v1::RefusalReason, detail: impl Into<String>) -> v1::Outcome {
    outcome(Kind::Refused(v1::CommandRefused { reason: reason.into(), detail: detail.into() }))
}

pub(super) fn future_version(version: u32) -> v1::Outcome {
    let known = command::newest_version();
    refused(
        v1::RefusalReason::FutureVersion,
        format!("the command has version {version}, this build knows {known}"),
    )
}

/// Refuses a command because its namespace has used up its share of a common table. `entries` names what the table
/// holds, and `fix` what the caller can do.
pub(super) fn share_exceeded(entries: &str, fix: &str) -> v1::Outcome {
    let detail =
        format!("this namespace has too many {entries}, and others need the rest of the space; {fix}");
    refused(v1::RefusalReason::Limit, detail)
}

pub(super) fn not_bootstrapped() -> v1::Outcome {
    refused(v1::RefusalReason::NotFounded, "the cluster is not bootstrapped yet")
}

pub(super) fn wrong_group() -> v1::Outcome {
    refused(v1::RefusalReason::WrongGroup, "the command belongs to another group")
}

pub(super) fn admitted(node: NodeId) -> v1::Outcome {
    outcome(Kind::Admitted(v1::NodeAdmitted { node_id: node.0 }))
}

pub(super) fn registered(incarnation: u64) -> v1::Outcome {
    outcome(Kind::Registered(v1::NodeRegistered { incarnation }))
}

/// The sender's process or incarnation is outdated. `incarnation` is the newest one that the group knows for the node.
pub(super) fn superseded(incarnation: Incarnation) -> v1::Outcome {
    outcome(Kind::Superseded(v1::NodeSuperseded { incarnation: incarnation.0 }))
}

pub(super) fn declared_down(changed: bool) -> v1::Outcome {
    outcome(Kind::DeclaredDown(v1::NodeDeclaredDown { changed }))
}

/// The command has succeeded. `changed` is false if the state was as requested already.
pub(super) fn done(changed: bool) -> v1::Outcome {
    outcome(Kind::Done(v1::Done { changed }))
}

pub(super) fn report_applied(applied: v1::ReportApplied) -> v1::Outcome {
    outcome(Kind::ReportApplied(applied))
}

/// A report or a resync was not applied, because an earlier one is missing. `next_sequence` is the expected sequence number,
/// or zero if the node must start a resync.
pub(super) fn report_gap(next_sequence: u64) -> v1::Outcome {
    outcome(Kind::ReportGap(v1::ReportGap { next_sequence }))
}

/// A purge has dropped this number of replicas. `more` is true if the node has further ones.
pub(super) fn purged(replicas: u64, more: bool) -> v1::Outcome {
    outcome(Kind::ReplicasPurged(v1::ReplicasPurged { replicas, more }))
}

/// A resync was applied. `parts_by_tier` has the parts that the node must report again, by the index of their tier.
pub(super) fn resynced(next_sequence: u64, parts_by_tier: Vec<Vec<u32>>, replicas: u64) -> v1::Outcome {
    let mut differing = Vec::new();
    for (tier, parts) in Tier::ALL.into_iter().zip(parts_by_tier) {
        if !parts.is_empty() {
            differing.push(v1::TierRanges { tier: i32::from(tier as u8), ranges: parts });
        }
    }
    outcome(Kind::NodeResynced(v1::NodeResynced { next_sequence, differing, replicas }))
}

pub(super) fn pinned(expires_at_ms: u64, pinned_bytes: u64) -> v1::Outcome {
    outcome(Kind::Pinned(v1::Pinned { expires_at_ms, pinned_bytes }))
}

pub(super) fn claim_granted(token: u64, expires_at_ms: u64) -> v1::Outcome {
    outcome(Kind::ClaimGranted(v1::ClaimGranted { token, expires_at_ms }))
}

pub(super) fn claim_held(claimant: Bytes, expires_at_ms: u64) -> v1::Outcome {
    outcome(Kind::ClaimHeld(v1::ClaimHeld { claimant, expires_at_ms }))
}

pub(super) fn claim_ended() -> v1::Outcome {
    outcome(Kind::ClaimEnded(v1::ClaimEnded {}))
}

pub(super) fn block_present() -> v1::Outcome {
    outcome(Kind::BlockPresent(v1::BlockPresent {}))
}
