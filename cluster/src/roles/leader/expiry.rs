//! Advances the replicated time when claims or pins are due to expire. If nothing expires, the logs do not
//! grow.

use std::sync::Arc;
use std::time::Duration;

use hearth_proto::limits::CLAIM_TTL_MS_MIN;
use hearth_proto::v1;
use hearth_proto::v1::command::Body;

use crate::config::PROPOSE_ATTEMPT_MS;
use crate::raft::{Group, ProposalResult};
use crate::state::command;

/// The longest pause between two checks for expired entries.
pub(crate) const EXPIRY_INTERVAL_MS_MAX: u64 = 500;
/// The shortest pause between two checks for expired entries.
const EXPIRY_INTERVAL_MS_MIN: u64 = 10;

const _: () = {
    assert!(EXPIRY_INTERVAL_MS_MIN <= CLAIM_TTL_MS_MIN);
    assert!(EXPIRY_INTERVAL_MS_MIN < EXPIRY_INTERVAL_MS_MAX);
};

/// Expires the entries of each of these groups while this node leads it.
pub(super) async fn expire_entries(groups: Vec<Arc<Group>>) {
    futures::future::join_all(groups.iter().map(|group| expire_group_entries(group))).await;
}

async fn expire_group_entries(group: &Group) {
    let interval_max = Duration::from_millis(EXPIRY_INTERVAL_MS_MAX);
    loop {
        if group.leading_term().is_none() {
            tokio::time::sleep(interval_max).await;
            continue;
        }
        let next_expiry_ms = group.replicated().state.next_expiry_ms();
        let now_ms = group.stamp_ms();
        let wait = match next_expiry_ms {
            None => interval_max,
            Some(expires_at_ms) if expires_at_ms > now_ms => {
                Duration::from_millis(expires_at_ms - now_ms).min(interval_max)
            }
            Some(_) => {
                advance(group).await;
                Duration::ZERO
            }
        };
        // The pause has a lower limit, so that a group that accepts no proposals is not asked in a tight loop.
        tokio::time::sleep(wait.max(Duration::from_millis(EXPIRY_INTERVAL_MS_MIN))).await;
    }
}

async fn advance(group: &Group) {
    let command = command::new(Body::AdvanceTime(v1::AdvanceTime {}));
    let proposal = group.propose(&command);
    match tokio::time::timeout(Duration::from_millis(PROPOSE_ATTEMPT_MS), proposal).await {
        Ok(ProposalResult::Applied(..) | ProposalResult::NotLeader(_)) => {}
        Ok(other) => tracing::debug!(group = %group.id(), ?other, "the replicated time was not advanced"),
        Err(_) => tracing::debug!(group = %group.id(), "the replicated time was not advanced in time"),
    }
}
