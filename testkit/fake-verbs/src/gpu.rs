//! The fake CUDA driver's memory, if the process has loaded that driver.

use std::ffi::{CStr, c_int, c_void};
use std::mem::transmute;

use hearth_fake_host::PciDevice;

use crate::HOST;

/// Returns the GPU that has the memory at an address; `None` for memory of the host.
pub(crate) fn owner_of(address: u64) -> Option<&'static PciDevice> {
    type ReadAttribute = unsafe extern "C" fn(*mut u32, c_int, u64) -> u32;
    const MEMORY_TYPE: c_int = 2;
    const DEVICE_ORDINAL: c_int = 9;
    const ON_DEVICE: u32 = 2;
    let function = driver_function(c"cuPointerGetAttribute")?;
    let read_attribute = unsafe { transmute::<*mut c_void, ReadAttribute>(function) };

    let mut memory_type = 0;
    let answer = unsafe { read_attribute(&raw mut memory_type, MEMORY_TYPE, address) };
    if answer != 0 || memory_type != ON_DEVICE {
        return None;
    }

    let mut ordinal = 0;
    let answer = unsafe { read_attribute(&raw mut ordinal, DEVICE_ORDINAL, address) };
    if answer != 0 {
        return None;
    }
    HOST.description.gpu(ordinal as usize)
}

/// Whether kernels see the writes of a NIC only after a flush.
pub(crate) fn delays_writes() -> bool {
    HOST.description.driver_faults.iter().any(|fault| fault == "UnorderedPeerWrites")
}

/// Passes a NIC's write of `bytes` to the GPU memory at `address` to the fake CUDA driver, which makes the bytes visible
/// only at its next flush.
pub(crate) fn write_late(address: u64, bytes: &[u8]) {
    type Write = unsafe extern "C" fn(u64, *const u8, usize);
    let function = driver_function(c"hearth_fake_cuda_peer_write").expect("the driver has the memory");
    let write = unsafe { transmute::<*mut c_void, Write>(function) };
    unsafe { write(address, bytes.as_ptr(), bytes.len()) }
}

/// Returns a function of the CUDA driver; `None` if the process has not loaded the driver.
fn driver_function(name: &CStr) -> Option<*mut c_void> {
    let driver = unsafe { libc::dlopen(c"libcuda.so.1".as_ptr(), libc::RTLD_LAZY | libc::RTLD_NOLOAD) };
    if driver.is_null() {
        return None;
    }
    let function = unsafe { libc::dlsym(driver, name.as_ptr()) };
    if function.is_null() { None } else { Some(function) }
}
