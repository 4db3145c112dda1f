//! Enhanced connection establishment (ECE): the vendor's options that two queue pairs agree on.
//!
//! *Source*: ibv_set_ece(3), rdma_set_local_ece(3), and `init_ece` in librdmacm/cma.c of rdma-core.

use std::ffi::c_int;

use hearth_fake_host::{Nic, NicActivity, Refusal};
use rdma_mummy_sys as sys;

use crate::state::{Handle, Library, id_of};
use crate::{HOST, nic_at};

const VENDOR: u32 = 0x15b3;

/// Returns the options that the NIC at the position `nic` supports; `None` if it does not support ECE.
fn supported(nic: usize) -> Option<u32> {
    (!nic_at(nic).refusals.contains(&Refusal::Ece)).then_some(Nic::ECE_OPTIONS)
}

/// Returns the options with which the connection manager accepts the request of the id `handle`.
pub(crate) fn respond(library: &mut Library, handle: Handle) -> Option<u32> {
    let id = library.id(handle);
    let nic = id.nic?;
    if nic_at(nic).refusals.contains(&Refusal::ValidEce) {
        return Some(!Nic::ECE_OPTIONS);
    }
    let options = supported(nic)? & id.remote_ece?;
    HOST.record(nic_at(nic), NicActivity::UsesEce { options });
    Some(options)
}

unsafe fn nic_of(library: &mut Library, raw: *mut sys::ibv_qp) -> usize {
    let domain = unsafe { library.pair(raw) }.domain;
    library.domains[&domain]
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_query_ece(raw: *mut sys::ibv_qp, into: *mut sys::ibv_ece) -> c_int {
    let Some(options) = supported(unsafe { nic_of(&mut Library::lock(), raw) }) else {
        return libc::EOPNOTSUPP;
    };
    let options = unsafe { Library::lock().pair(raw).ece }.unwrap_or(options);
    unsafe { into.write(sys::ibv_ece { vendor_id: VENDOR, options, comp_mask: 0 }) };
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_set_ece(raw: *mut sys::ibv_qp, ece: *const sys::ibv_ece) -> c_int {
    let sys::ibv_ece { vendor_id, options, .. } = unsafe { *ece };
    let mut library = Library::lock();
    let Some(supported) = supported(unsafe { nic_of(&mut library, raw) }) else { return libc::EOPNOTSUPP };
    assert_eq!(vendor_id, VENDOR, "a queue pair gets the options of another vendor");
    // The firmware keeps the options that it knows.
    let options = options & supported;
    unsafe { library.pair(raw) }.ece = Some(options);
    assert_eq!(
        unsafe { library.pair(raw) }.state,
        sys::ibv_qp_state::IBV_QPS_INIT,
        "the options come too late"
    );
    if options != 0 {
        library.record(unsafe { id_of(raw) }, NicActivity::UsesEce { options });
    }
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rdma_set_local_ece(handle: Handle, ece: *const sys::ibv_ece) -> c_int {
    Library::lock().id(handle).local_ece = Some(unsafe { (*ece).options });
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn rdma_get_remote_ece(handle: Handle, into: *mut sys::ibv_ece) -> c_int {
    let (vendor_id, options) =
        Library::lock().id(handle).remote_ece.map_or((0, 0), |options| (VENDOR, options));
    unsafe { into.write(sys::ibv_ece { vendor_id, options, comp_mask: 0 }) };
    0
}
