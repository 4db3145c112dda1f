//! The process's open file limit.

use hearth_proto::limits::CONNECTIONS_MAX;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Number of open files that a fully loaded node needs: up to four for each TCP, shared memory and RDMA
/// connection, and more for the control plane and the databases.
pub const OPEN_FILES_MIN: u64 = 10 * CONNECTIONS_MAX as u64;

/// Raises the open file limit to the system maximum. Each connection is an open file, and the default limit is too low for a
/// server.
pub fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
    // A limit between this one and `OPEN_FILES_MIN` serves hundreds of clients, and `hearth doctor` reports it.
    if let Some(open_files_max) = getrlimit(Resource::Nofile).current
        && open_files_max < CONNECTIONS_MAX as u64
    {
        tracing::warn!(
            open_files_max,
            "the open file limit is low, so few clients can connect; raise it to {OPEN_FILES_MIN} (ulimit -n, \
             LimitNOFILE)"
        );
    }
}
