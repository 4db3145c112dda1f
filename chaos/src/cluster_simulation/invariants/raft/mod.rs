//! Raft invariants: logs, votes, leaders, and the durability of acknowledged writes.

mod acknowledged_writes;
mod committed_entries;
mod leader_completeness;
mod log_matching;
mod state_machine_safety;
mod vote_quorum;

pub(super) use self::acknowledged_writes::WriteDurability;
pub(super) use self::committed_entries::CommittedLog;
pub(super) use self::leader_completeness::LeaderCompleteness;
pub(super) use self::log_matching::LogMatching;
pub(super) use self::state_machine_safety::StateMachineSafety;
pub(super) use self::vote_quorum::VoteQuorum;
