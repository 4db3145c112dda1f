//! Enhanced connection establishment (ECE), with which two NICs agree on their vendor's options, such as congestion control
//! and adaptive routing.
//!
//! The connection manager negotiates them for the queue pairs that it owns, and thus on the accepting side. These functions
//! do it for the connecting side. A connection that fails to negotiate has no options, but still works.
//!
//! *Source*: rdma_set_local_ece(3), rdma_get_remote_ece(3), ibv_set_ece(3).

use std::ptr::NonNull;
use std::sync::LazyLock;

use libloading::Library;
use rdma_mummy_sys as sys;

use super::events::CmId;

type IdCall = unsafe extern "C" fn(*mut sys::rdma_cm_id, *mut sys::ibv_ece) -> libc::c_int;

const NO_ECE: sys::ibv_ece = sys::ibv_ece { vendor_id: 0, options: 0, comp_mask: 0 };

/// The functions of librdmacm that the binding does not load.
struct IdCalls {
    set_local: IdCall,
    get_remote: IdCall,
    _library: Library,
}

/// `None` before rdma-core 31.
static ID_CALLS: LazyLock<Option<IdCalls>> = LazyLock::new(|| {
    // SAFETY: loading a library runs its initialisers. The binding has loaded this one at the start of the process.
    let library = unsafe { Library::new("librdmacm.so.1") }.ok()?;
    // SAFETY: `get` needs the type that the function has in rdma_cma.h. The library is kept with the pointers.
    let find = |name: &[u8]| unsafe { library.get::<IdCall>(name) }.ok().map(|symbol| *symbol);
    let set_local = find(b"rdma_set_local_ece")?;
    let get_remote = find(b"rdma_get_remote_ece")?;
    Some(IdCalls { set_local, get_remote, _library: library })
});

/// A queue pair and its id. Both exist as long as this value.
pub(super) struct Negotiation<'a> {
    pub(super) id: &'a CmId,
    pub(super) pair: &'a NonNull<sys::ibv_qp>,
}

impl Negotiation<'_> {
    /// Adds the options that the NIC supports to the connection request that follows.
    pub(super) fn offer(&self) {
        if let Some(calls) = &*ID_CALLS
            && let Some(mut supported) = self.query()
        {
            // SAFETY: `rdma_set_local_ece` needs an existing id, and copies the options.
            unsafe { (calls.set_local)(self.id.raw.as_ptr(), &raw mut supported) };
        }
    }

    /// Passes the options in the peer's response to the driver, before the queue pair becomes ready to receive. Only the
    /// vendor knows their meaning, so its NIC chooses among them. Returns whether the peer had options of this vendor.
    pub(super) fn adopt(&self) -> bool {
        let Some(calls) = &*ID_CALLS else { return false };
        let Some(supported) = self.query() else { return false };
        let mut response = NO_ECE;
        // SAFETY: `rdma_get_remote_ece` needs an existing id, and writes the options unless it fails.
        unsafe { (calls.get_remote)(self.id.raw.as_ptr(), &raw mut response) };
        if response.vendor_id != supported.vendor_id || response.options == 0 {
            return false;
        }
        // SAFETY: `ibv_set_ece` needs an existing queue pair, and reads and writes the options before it returns.
        unsafe { sys::ibv_set_ece(self.pair.as_ptr(), &raw mut response) == 0 }
    }

    /// Returns the options that the NIC supports, or those that it has chosen once the queue pair is ready. Returns `None`
    /// if the NIC has no ECE.
    pub(super) fn query(&self) -> Option<sys::ibv_ece> {
        let mut ece = NO_ECE;
        // SAFETY: `ibv_query_ece` needs an existing queue pair, and writes the options before it returns.
        let answer = unsafe { sys::ibv_query_ece(self.pair.as_ptr(), &raw mut ece) };
        (answer == 0 && ece.vendor_id != 0).then_some(ece)
    }
}
