//! Process-wide counters for the work that the direct paths avoid.

use std::sync::atomic::{AtomicU64, Ordering};

static CPU_BYTES: AtomicU64 = AtomicU64::new(0);
static REGISTRATIONS: AtomicU64 = AtomicU64::new(0);

/// Totals since the process started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessCounters {
    /// Payload bytes that a CPU has copied or checksummed. One pass that does both counts once.
    pub cpu_bytes: u64,
    /// Calls that have registered memory with an RDMA device or a GPU.
    pub registrations: u64,
}

impl ProcessCounters {
    /// Returns the current totals.
    pub fn read() -> Self {
        Self {
            cpu_bytes: CPU_BYTES.load(Ordering::Relaxed),
            registrations: REGISTRATIONS.load(Ordering::Relaxed),
        }
    }
}

/// Adds `len` bytes to [`ProcessCounters::cpu_bytes`].
pub(crate) fn count_cpu_bytes(len: usize) {
    CPU_BYTES.fetch_add(len as u64, Ordering::Relaxed);
}

/// Adds one call to [`ProcessCounters::registrations`].
pub(super) fn count_registration() {
    REGISTRATIONS.fetch_add(1, Ordering::Relaxed);
}
