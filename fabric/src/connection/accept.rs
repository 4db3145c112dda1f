//! Accepts connections as long as enough file descriptors remain for the node's files.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hearth_proto::limits::ACCEPT_PAUSE_MS;
use rustix::process::{Resource, getrlimit};

/// Number of file descriptors that block client connections must leave free, if the process limit allows that many. Without a
/// free descriptor, RocksDB could not write and the node could not reread its slabs after a fault.
const RESERVED_DESCRIPTORS_MAX: u64 = 512;

/// Refuses a listener's connections while the process is low on file descriptors.
#[derive(Debug)]
pub struct AcceptGuard {
    service: &'static str,
    /// Whether the listener may use half of the reserved descriptors.
    is_essential: bool,
    /// Whether the last accept failed or was refused.
    is_refusing: AtomicBool,
}

impl AcceptGuard {
    /// Creates a guard. `service` names the listener in the log.
    pub const fn new(service: &'static str) -> Self {
        Self { service, is_essential: false, is_refusing: AtomicBool::new(false) }
    }

    /// Creates a guard for a listener that serves other nodes and health checks. Its connections may use half of the
    /// reserved file descriptors, so that they still succeed when block clients are refused.
    pub const fn essential(service: &'static str) -> Self {
        Self { is_essential: true, ..Self::new(service) }
    }

    /// Takes a listener's `accept` result, and returns the connection if enough file descriptors remain free.
    ///
    /// Otherwise the connection is closed. In that case, and after an error, the call returns `None` after a pause, so that
    /// the caller's loop does not spin. Only the start and end of each failure streak are logged.
    pub async fn admit<S: AsFd, A>(&self, accepted: io::Result<(S, A)>) -> Option<(S, A)> {
        let error = match accepted {
            Ok((stream, peer)) if self.leaves_reserve(&stream) => {
                let was_refusing = self.is_refusing.swap(false, Ordering::Relaxed);
                if was_refusing {
                    tracing::info!(service = self.service, "accepts connections again");
                }
                return Some((stream, peer));
            }
            Ok(_) => "no file descriptors are left for connections; raise the limit (ulimit -n)".into(),
            Err(error) => error.to_string(),
        };

        let was_refusing = self.is_refusing.swap(true, Ordering::Relaxed);
        if !was_refusing {
            tracing::warn!(service = self.service, error, "refuses connections");
        }
        tokio::time::sleep(Duration::from_millis(ACCEPT_PAUSE_MS)).await;
        None
    }

    /// Whether this guard would admit another connection now, because enough file descriptors are free.
    pub fn has_descriptor(&self) -> bool {
        // A duplicate of any descriptor gets the number that the next connection would get.
        match io::stderr().as_fd().try_clone_to_owned() {
            Ok(duplicate) => self.leaves_reserve(&duplicate),
            Err(_) => false,
        }
    }

    /// Whether the reserved file descriptors remain free while `stream` is open. The kernel assigns the lowest free
    /// number, so a descriptor number near the limit of the process means that nearly all are in use.
    fn leaves_reserve(&self, stream: &impl AsFd) -> bool {
        let Some(limit) = getrlimit(Resource::Nofile).current else { return true };
        // With a low limit, three quarters of the descriptors remain for connections.
        let mut reserved_count = RESERVED_DESCRIPTORS_MAX.min(limit / 4);
        if self.is_essential {
            reserved_count /= 2;
        }

        let descriptor_number = u64::try_from(stream.as_fd().as_raw_fd()).unwrap_or(0);
        descriptor_number < limit - reserved_count
    }
}
