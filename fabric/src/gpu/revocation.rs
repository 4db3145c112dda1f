//! Permission for a GPU to write to an engine's memory, until the engine revokes it.

use std::sync::Arc;

use hearth_proto::planted_bug;
use parking_lot::{Condvar, Mutex};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

/// Whether copies to the memory may be submitted, and how many are in flight.
pub(super) struct WritePermission {
    /// The process that created this. In a forked child the GPU does nothing, and the lock may be held for ever.
    process_id: u32,
    state: Mutex<PermissionState>,
    /// Notified when a copy completes.
    copy_ended: Condvar,
}

#[derive(Default)]
struct PermissionState {
    is_revoked: bool,
    copies_in_flight: usize,
}

/// A copy that was submitted to the GPU. When this is dropped, the copy has completed or will never start.
pub(super) struct InFlightCopy {
    permission: Arc<WritePermission>,
}

impl WritePermission {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self { process_id: std::process::id(), state: Mutex::default(), copy_ended: Condvar::new() })
    }

    /// Counts a copy into the engine's memory as in flight until the result is dropped, so that a revocation waits for
    /// it. Returns `None` if the engine has revoked the memory, and the copy must not start.
    pub(super) fn begin_copy(self: &Arc<Self>) -> Option<InFlightCopy> {
        let mut state = self.state.lock();
        if state.is_revoked {
            return None;
        }
        state.copies_in_flight += 1;
        Some(InFlightCopy { permission: Arc::clone(self) })
    }

    /// Prevents further copies into the engine's memory, and blocks until the copies in flight have completed, because they
    /// cannot be cancelled. In a forked child the call does nothing.
    pub(super) fn revoke(&self) {
        let is_forked_child = self.process_id != std::process::id();
        if is_forked_child {
            return;
        }

        let mut state = self.state.lock();
        state.is_revoked = true;
        planted_bug!(RevocationBeforeKernel => return);
        if state.copies_in_flight == 0 {
            return;
        }
        drop(state);

        let is_in_multi_thread_runtime =
            Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
        if is_in_multi_thread_runtime {
            // The other tasks of this thread continue on another one meanwhile.
            block_in_place(|| self.wait_for_copies());
        } else {
            self.wait_for_copies();
        }
    }

    /// Blocks the thread until no copy is in flight.
    fn wait_for_copies(&self) {
        let mut state = self.state.lock();
        self.copy_ended.wait_while(&mut state, |state| state.copies_in_flight > 0);
    }
}

impl Drop for InFlightCopy {
    fn drop(&mut self) {
        self.permission.state.lock().copies_in_flight -= 1;
        self.permission.copy_ended.notify_all();
    }
}
