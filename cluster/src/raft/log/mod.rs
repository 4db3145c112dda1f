//! Raft logs and votes for all groups on a node, in one RocksDB database.

mod column_families;
#[cfg(test)]
mod damage_tests;
mod database;
mod log_store;
mod sync_times;
mod sync_witness;
mod wal_check;
mod wal_sync;

pub(crate) use database::{Database, Identity, OpenError};
pub(super) use log_store::LogStore;
#[cfg(feature = "sim")]
pub(crate) use log_store::{log_entries, stored_vote};
pub(crate) use wal_sync::WalSync;

use hearth_proto::limits::GRPC_MESSAGE_BYTES_MAX;

use crate::state::command::COMMAND_BYTES_MAX;

/// Largest number of log bytes in one append message. A message has at least one entry, even if that is larger.
pub(super) const RAFT_APPEND_BYTES_MAX: usize = 8 << 20;

const _: () = {
    assert!(COMMAND_BYTES_MAX <= RAFT_APPEND_BYTES_MAX, "every command must fit into an append");
    assert!(
        RAFT_APPEND_BYTES_MAX * 2 <= GRPC_MESSAGE_BYTES_MAX,
        "the last entry of an append may exceed the limit"
    );
};
