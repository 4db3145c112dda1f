//! Fake libibverbs and librdmacm for tests on hosts without RDMA devices. The library has the functions that the fabric
//! calls, for the NICs on the host that `hearth-fake-host` describes.
//!
//! A connection is a Unix socket, with a sending and a receiving thread at each end (`wire.rs`). As on a real device, a work
//! request completes later, and only if its keys, ranges, access rights and protection domain are right and both cables are
//! connected. If a call violates a precondition of the real libraries, the process terminates and prints the reason.
//!
//! The library is preloaded, so that it can also replace the host's devices in sysfs and its network interfaces
//! (`system.rs`).
//!
//! This crate is for tests only. It shows which NIC a process uses, and nothing about speed. Unlike a real NIC, a fake one
//! stops while its process is stopped, and keeps its `ibv_context` when it returns after a removal.
#![allow(unsafe_code)] // Implements the C interface of two libraries.
#![allow(unreachable_pub, reason = "the functions are found by name in the library")]
#![allow(
    clippy::missing_safety_doc,
    clippy::multiple_unsafe_ops_per_block,
    clippy::undocumented_unsafe_blocks,
    reason = "callers meet the conditions of the manual pages"
)]

mod address;
mod cm;
mod gpu;
mod ids;
mod packet;
mod queue_pairs;
mod state;
mod system;
mod verbs;
mod wire;

use std::ffi::c_int;
use std::net::IpAddr;
use std::sync::LazyLock;

use hearth_fake_host::{FakeHost, Nic};

/// The described host of this process.
static HOST: LazyLock<FakeHost> =
    LazyLock::new(|| FakeHost::of_process().expect("the process has the environment of a fake host"));

/// Returns the NIC at a position in the description of this host.
fn nic_at(position: usize) -> &'static Nic {
    &HOST.description.nics[position]
}

/// Returns the position of this host's NIC with an IP address or a GID.
fn nic_with_address(address: IpAddr) -> Option<usize> {
    HOST.description.nics.iter().position(|nic| nic.address() == Some(address))
}

/// Sets `errno`, and returns -1, with which a function of the C interface reports a failure.
fn fail(errno: c_int) -> c_int {
    unsafe { libc::__errno_location().write(errno) };
    -1
}

/// Sets `errno`, and returns null, with which a function of the C interface reports that it has not created an object.
fn fail_with_null<T>(errno: c_int) -> *mut T {
    fail(errno);
    std::ptr::null_mut()
}

/// Allocates a zeroed C structure. It is never freed, so that no later object gets the address of a destroyed one, which
/// serves as its handle.
unsafe fn allocate<T>() -> &'static mut T {
    Box::leak(Box::new(unsafe { std::mem::zeroed() }))
}
