//! Permission for a GPU to write to an engine's memory, until the engine revokes it.

use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

use super::planted_bugs::PlantedBug;

/// Whether copies to the memory may be submitted, and how many are in flight.
pub(super) struct WritePermission {
    /// The process that created this. In a forked child the GPU does nothing, and the lock may be held for ever.
    process_id: u32,
    state: Mutex<PermissionState>,
    done: Condvar,
}

#[derive(Default)]
struct PermissionState {
    is_revoked: bool,
    in_flight: usize,
}

/// A copy that was submitted to the GPU. When this is dropped, the copy has ended or will never begin.
pub(super) struct InFlightCopy(Arc<WritePermission>);

impl WritePermission {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self { process_id: std::process::id(), state: Mutex::default(), done: Condvar::new() })
    }

    /// Admits a copy; `None` if the permission was revoked.
    pub(super) fn begin_copy(self: &Arc<Self>) -> Option<InFlightCopy> {
        let mut state = self.state.lock();
        if state.is_revoked {
            return None;
        }
        state.in_flight += 1;
        Some(InFlightCopy(Arc::clone(self)))
    }

    /// Revokes the permission, and waits for copies in flight, because they cannot be cancelled.
    pub(super) fn revoke(&self) {
        if self.process_id != std::process::id() {
            return;
        }
        let mut state = self.state.lock();
        state.is_revoked = true;
        if state.in_flight == 0 || PlantedBug::RevocationBeforeKernel.is_on() {
            return;
        }
        drop(state);
        let wait = || self.done.wait_while(&mut self.state.lock(), |state| state.in_flight > 0);
        // On a runtime with several threads, the other tasks of this thread continue meanwhile.
        let has_others =
            Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
        if has_others { block_in_place(wait) } else { wait() }
    }
}

impl Drop for InFlightCopy {
    fn drop(&mut self) {
        self.0.state.lock().in_flight -= 1;
        self.0.done.notify_all();
    }
}
