//! Replacements for the C library functions through which a process discovers its devices.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::mem::transmute;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::ptr::null_mut;

use hearth_fake_host::Link;

use crate::{HOST, address, allocate};

/// The directories that the fake host replaces.
const REPLACED_FOLDERS: [&str; 4] =
    ["/sys/class/infiniband", "/sys/class/infiniband_verbs", "/sys/bus/pci/devices", "/dev/infiniband"];

/// Replaces the C library's `open64`, so that paths in the `REPLACED_FOLDERS` open the fake host's files.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn open64(path: *const c_char, flags: c_int, mode: libc::mode_t) -> c_int {
    type Open = unsafe extern "C" fn(*const c_char, c_int, ...) -> c_int;
    let open = unsafe { transmute::<*mut c_void, Open>(original(c"open64")) };
    unsafe { with_path(path, |path| open(path, flags, mode)) }
}

/// Replaces the C library's `opendir`, so that paths in the `REPLACED_FOLDERS` list the fake host's directories.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn opendir(path: *const c_char) -> *mut libc::DIR {
    type Open = unsafe extern "C" fn(*const c_char) -> *mut libc::DIR;
    let open = unsafe { transmute::<*mut c_void, Open>(original(c"opendir")) };
    unsafe { with_path(path, |path| open(path)) }
}

/// Replaces the C library's `realpath`, so that paths in the `REPLACED_FOLDERS` resolve to the fake host's files.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn realpath(path: *const c_char, resolved: *mut c_char) -> *mut c_char {
    type Resolve = unsafe extern "C" fn(*const c_char, *mut c_char) -> *mut c_char;
    let resolve = unsafe { transmute::<*mut c_void, Resolve>(original(c"realpath")) };
    if !resolved.is_null() {
        return unsafe { with_path(path, |path| resolve(path, resolved)) };
    }

    // The caller wants an allocated result. The oldest version of the function, which `dlsym` may return, cannot allocate it.
    let mut buffer = [0; libc::PATH_MAX as usize];
    let found = unsafe { with_path(path, |path| resolve(path, buffer.as_mut_ptr())) };
    if found.is_null() {
        return null_mut();
    }
    unsafe { libc::strdup(found) }
}

/// Replaces the C library's `getifaddrs`. The list has one interface for each RoCE NIC on the fake host, and none from the
/// real host.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getifaddrs(list: *mut *mut libc::ifaddrs) -> c_int {
    // The linked list is built from its end.
    let mut first = null_mut();
    for nic in HOST.description.nics.iter().rev() {
        let Link::Roce { address, prefix_bits } = nic.link else { continue };
        let interface = unsafe { allocate::<libc::ifaddrs>() };
        interface.ifa_next = first;
        interface.ifa_name = CString::new(nic.interface_name()).expect("a name has no zero").into_raw();
        interface.ifa_flags = (libc::IFF_UP | libc::IFF_RUNNING).cast_unsigned();
        interface.ifa_addr = socket_address(address);
        interface.ifa_netmask = socket_address(Ipv4Addr::from_bits(u32::MAX << (32 - prefix_bits)));
        first = interface;
    }
    unsafe { list.write(first) };
    0
}

/// Frees nothing, because [`getifaddrs`] deliberately leaks its list.
#[unsafe(no_mangle)]
pub extern "C" fn freeifaddrs(_: *mut libc::ifaddrs) {}

/// Allocates an address for C, which is never freed.
fn socket_address(ip: Ipv4Addr) -> *mut libc::sockaddr {
    let storage = address::encode(SocketAddr::from((ip, 0)));
    Box::into_raw(Box::new(storage)).cast()
}

/// Returns the address of the C library's own function `name`, which a function of this library hides.
fn original(name: &CStr) -> *mut c_void {
    unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) }
}

/// Calls `call` with `path`, and returns its result. A path in one of the [`REPLACED_FOLDERS`] is first redirected to the
/// same path below the fake host's directory.
unsafe fn with_path<T>(path: *const c_char, call: impl FnOnce(*const c_char) -> T) -> T {
    let text = unsafe { CStr::from_ptr(path) }.to_str().unwrap_or_default();
    if !REPLACED_FOLDERS.iter().any(|folder| Path::new(text).starts_with(folder)) {
        return call(path);
    }
    let replaced = format!("{}{text}", HOST.root().display());
    let replaced = CString::new(replaced).expect("a path has no zero");
    call(replaced.as_ptr())
}
