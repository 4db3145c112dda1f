//! Raft groups: their logs and states, the transport between members, and [`Group`], the handle for the rest of the
//! crate. Only this module uses openraft and RocksDB.

mod group;
mod group_time;
mod log;
mod network;
mod replicated_state;
mod service;
mod snapshot;
mod state_machine;
mod stored_groups;
#[cfg(test)]
mod tests;
mod types;

pub(crate) use group::{
    ApplyWaitResult, Group, GroupError, OpenedGroup, PendingProposal, ProposalResult, QUORUM_LOST_AFTER,
    ReadIndexResult, StopReason,
};
pub(crate) use log::{Database, Identity, OpenError, WalSync};
#[cfg(feature = "sim")]
pub(crate) use log::{log_entries, stored_vote};
pub(crate) use network::{AddressSource, INTRODUCTION_VALID, Peers, endpoint};
pub(crate) use replicated_state::{LogPosition, MemberContact, Members, ReplicatedState};
#[cfg(test)]
pub(crate) use service::forgeries;
pub(crate) use service::{RaftService, check_epoch};
pub use snapshot::RateLimiter;
pub(crate) use snapshot::find_unsupported_snapshot;
pub(crate) use state_machine::{ApplyEvents, ControlCopies, PinChanges};
pub(crate) use stored_groups::{StoredGroups, StoredGroupsError};
#[cfg(feature = "sim")]
pub(crate) use types::{Entry, LogId};
