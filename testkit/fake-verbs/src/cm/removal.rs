//! The events with which the connection manager reports that a NIC was removed from the host.

use std::sync::Once;
use std::thread;
use std::time::Duration;

use rdma_mummy_sys::{ibv_wc_status as status, rdma_cm_event_type as event};

use crate::HOST;
use crate::state::{Handle, Library};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Starts the thread that reports removals, unless it runs already.
pub(crate) fn watch() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        thread::spawn(|| {
            loop {
                thread::sleep(CHECK_INTERVAL);
                report_removals();
            }
        });
    });
}

/// Reports the removal to each id whose NIC was removed since the id was bound, and fails its queue pair.
fn report_removals() {
    let counts: Vec<u64> = HOST.description.nics.iter().map(|nic| HOST.removal_count(nic)).collect();
    let mut library = Library::lock();
    let mut affected: Vec<Handle> = Vec::new();
    for (handle, id) in &mut library.ids {
        if id.nic.is_some_and(|nic| id.removal_count < counts[nic]) {
            id.removal_count = u64::MAX;
            affected.push(*handle);
        }
    }
    for handle in affected {
        library.fail_pair(handle, status::IBV_WC_WR_FLUSH_ERR);
        library.report(handle, event::RDMA_CM_EVENT_DEVICE_REMOVAL, 0, Vec::new());
    }
}
