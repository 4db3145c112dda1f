//! Advances the replicated time when claims or pins are due to expire. If nothing expires, the logs do not
//! grow.

use std::sync::Arc;
use std::time::Duration;

use hearth_proto::limits::{CLAIM_TTL_MS_MIN, PROPOSE_ATTEMPT_MS};
use hearth_proto::v1;
use hearth_proto::v1::command::Body;

use crate::raft::{Group, ProposalResult};
use crate::state::command;

/// The longest pause between two checks for expired entries. A new entry or a new leadership does not interrupt the pause, so
/// this is how late the leader may notice either.
pub(crate) const EXPIRY_INTERVAL_MS_MAX: u64 = 500;
/// The shortest pause between two checks for expired entries, so that a group that accepts no proposals is not asked in
/// a tight loop.
const EXPIRY_INTERVAL_MS_MIN: u64 = 10;

const _: () = {
    assert!(EXPIRY_INTERVAL_MS_MIN <= CLAIM_TTL_MS_MIN, "the pause must not outlast the shortest claim");
    assert!(EXPIRY_INTERVAL_MS_MIN < EXPIRY_INTERVAL_MS_MAX, "each pause lies between these limits");
};

/// Removes the expired claims and pins in each of these groups while this node leads the group.
pub(super) async fn expire_entries(groups: Vec<Arc<Group>>) {
    futures::future::join_all(groups.iter().map(|group| expire_group_entries(group))).await;
}

/// While this node leads the group, proposes a command that advances the replicated time whenever a claim or pin is due
/// to expire. They expire only when a log entry with a later time is applied, and an idle group has no such entries.
/// Never returns.
async fn expire_group_entries(group: &Group) {
    loop {
        if group.leading_term().is_none() {
            tokio::time::sleep(Duration::from_millis(EXPIRY_INTERVAL_MS_MAX)).await;
            continue;
        }

        let next_expiry_ms = group.replicated().state.next_expiry_ms();
        let now_ms = group.stamp_ms();
        let pause_ms = match next_expiry_ms {
            None => EXPIRY_INTERVAL_MS_MAX,
            Some(expires_at_ms) if expires_at_ms > now_ms => {
                (expires_at_ms - now_ms).clamp(EXPIRY_INTERVAL_MS_MIN, EXPIRY_INTERVAL_MS_MAX)
            }
            Some(_) => {
                advance_time(group).await;
                EXPIRY_INTERVAL_MS_MIN
            }
        };
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }
}

/// Proposes a command whose only effect is its timestamp. After a failure, the next check proposes it again.
async fn advance_time(group: &Group) {
    let command = command::new(Body::AdvanceTime(v1::AdvanceTime {}));
    let proposal = group.propose(&command);
    match tokio::time::timeout(Duration::from_millis(PROPOSE_ATTEMPT_MS), proposal).await {
        Ok(ProposalResult::Applied(..) | ProposalResult::NotLeader(_)) => {}
        Ok(other) => tracing::debug!(group = %group.id(), ?other, "the replicated time was not advanced"),
        Err(_) => tracing::debug!(group = %group.id(), "the replicated time was not advanced in time"),
    }
}
