//! The `rdma_cm_id` structures, from which the library's caller reads each id's device and addresses.

use std::ptr::{self, null_mut};

use rdma_mummy_sys as sys;

use crate::state::{Handle, Id, Library};
use crate::verbs::context_of;
use crate::{address, allocate};

/// Adds `id` to the library, and allocates the `rdma_cm_id` through which the application sees it. Returns the id's
/// handle, which is the address of that structure.
pub(crate) fn add_id(library: &mut Library, id: Id) -> Handle {
    let raw = unsafe { allocate::<sys::rdma_cm_id>() };
    let handle = ptr::from_mut(raw).expose_provenance();
    publish_addresses(handle, &id);
    library.ids.insert(handle, id);
    handle
}

/// Copies the device and the addresses of `id` into its `rdma_cm_id`, where the application reads them. It must be called
/// whenever they change.
pub(crate) fn publish_addresses(handle: Handle, id: &Id) {
    let raw = unsafe { &mut *raw_id(handle) };
    raw.verbs = id.nic.map_or(null_mut(), context_of);
    if let Some(local) = id.local {
        raw.route.addr.src_addr_union.src_storage = address::encode(local);
    }
    if let Some(peer) = id.peer {
        raw.route.addr.dst_addr_union.dst_storage = address::encode(peer);
    }
}

/// Returns the C structure of an id.
pub(crate) fn raw_id(handle: Handle) -> *mut sys::rdma_cm_id {
    ptr::with_exposed_provenance_mut(handle)
}
