//! Safe wrappers for the RDMA verbs and the RDMA connection manager.
//!
//! The libraries librdmacm and libibverbs are loaded when the process starts, if they are installed; otherwise the first call
//! fails. A work request owns the memory that the device reads or writes. It keeps the memory until a completion returns it,
//! or until the queue pair is destroyed, after which no device accesses it.
//!
//! *Source*: the manual pages rdma_cm(7), ibv_post_send(3), ibv_get_cq_event(3), ibv_reg_mr(3).

#![allow(unsafe_code)]

mod address;
mod completions;
mod ece;
mod events;
mod memory;
mod message;
mod ports;
mod queue_pair;
mod threads;

use std::io;
use std::ptr::{NonNull, null_mut};

use rdma_mummy_sys as sys;
use rustix::process::{Resource, getrlimit};
use rustix::thread::{CapabilitySet, capabilities};

pub(crate) use events::{CmEvent, CmEventChannel, CmId, CmIdKey};
pub(crate) use memory::{Access, MemoryRegion, ProtectionDomain, RegionPieces};
pub(crate) use message::Message;
pub(crate) use ports::{LinkLayer, RailPosition, RdmaPort};
pub(crate) use queue_pair::{
    ConnectionEnd, PostOutcome, QueueDepths, QueuePair, WithheldMemory, WorkCompletion, WorkError,
    WorkRequest,
};
pub(crate) use threads::{DropOnBlockingThread, blocking};

/// Why an RDMA operation failed.
#[derive(Debug, thiserror::Error)]
pub enum VerbsError {
    /// This host has no RDMA device.
    #[error("this host has no RDMA device")]
    NoDevice,
    /// The libraries are not installed.
    #[error("librdmacm and libibverbs are not installed")]
    NotInstalled,
    /// The kernel has no RDMA connection manager, or does not permit its use.
    #[error("the kernel's RDMA connection manager (rdma_ucm) is not available")]
    NoKernelSupport(#[source] io::Error),
    /// The device or the kernel refused to register memory.
    #[error("the RDMA device cannot register {len} bytes ({source}): {}", registration_fix())]
    Registration {
        /// Length of the memory in bytes.
        len: usize,
        /// The system's error.
        source: io::Error,
    },
    /// The driver lets a peer access memory before it is authenticated.
    #[error(
        "the driver of {device} opens memory to peers before TLS has authenticated them, so the device is not used; \
         update the driver, or use another NIC"
    )]
    OpenToPeers {
        /// The name of the device.
        device: String,
    },
    /// A function of a library failed.
    #[error("{call} failed")]
    Call {
        /// The function.
        call: &'static str,
        /// The system's error.
        #[source]
        source: io::Error,
    },
}

impl VerbsError {
    /// Whether the error shows that this process cannot use RDMA at all, because the devices, the libraries or the kernel's
    /// support are missing. It is false if an operation on an existing device has failed.
    pub fn is_absence(&self) -> bool {
        !matches!(self, Self::Call { .. } | Self::Registration { .. } | Self::OpenToPeers { .. })
    }

    /// Returns what an operator can do about the error.
    pub fn fix(&self) -> &'static str {
        match self {
            Self::NotInstalled => "install rdma-core (Debian: librdmacm1 and ibverbs-providers)",
            Self::NoKernelSupport(_) => "run `modprobe rdma_ucm`, and give a container /dev/infiniband",
            Self::NoDevice => "install ibverbs-providers, and give a container /dev/infiniband",
            Self::Registration { .. } => registration_fix(),
            Self::OpenToPeers { .. } => "update the driver, or use another NIC",
            Self::Call { .. } => "use the address of the network interface that `rdma link` shows",
        }
    }

    /// Returns the error of a function that has just failed and set `errno`.
    fn from_errno(call: &'static str) -> Self {
        Self::Call { call, source: io::Error::last_os_error() }
    }
}

/// Returns the fix for a refused registration. The kernel's limit and the full tables of a NIC give the same error, so the
/// limit counts as a cause only if it applies to this process.
fn registration_fix() -> &'static str {
    if getrlimit(Resource::Memlock).current.is_none() {
        return "locked memory is not limited, so the NIC's tables are probably full; permit huge pages, which need fewer \
                entries, or use less memory, at most `max_mr_size` in `ibv_devinfo -v`";
    }
    // The capability has no effect in a user namespace.
    if capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::IPC_LOCK)) {
        return "the NIC's tables are probably full; permit huge pages, which need fewer entries, or use less memory, at most \
                `max_mr_size` in `ibv_devinfo -v`; in a rootless container, raise `ulimit -l`";
    }
    "raise the locked memory limit (`ulimit -l unlimited`; for a container the capability IPC_LOCK), or use less memory \
     than `max_mr_size` in `ibv_devinfo -v`"
}

/// Whether this host has an RDMA device, usable or not.
pub fn has_rdma_device() -> bool {
    find_device().is_ok()
}

/// Verifies in sysfs that this host has an RDMA device. Most hosts have none, and this check needs no RDMA library.
///
/// *Source*: `Documentation/ABI/stable/sysfs-class-infiniband` of the kernel.
pub(crate) fn find_device() -> Result<(), VerbsError> {
    let Ok(mut devices) = std::fs::read_dir("/sys/class/infiniband") else {
        return Err(VerbsError::NoDevice);
    };
    match devices.next() {
        Some(_) => Ok(()),
        None => Err(VerbsError::NoDevice),
    }
}

/// Makes the RDMA library close the devices that were removed from the host, as soon as they have no ids. Some drivers
/// add a device again only after that.
///
/// The call lists the devices and discards the list, because the library looks for removed devices only then. As a side
/// effect, the library opens all other devices.
///
/// *Source*: `rdma_get_devices` in librdmacm/cma.c of rdma-core.
pub(crate) fn close_removed_devices() {
    // SAFETY: `rdma_get_devices` writes the number of devices, unless the pointer for it is null.
    let devices = unsafe { sys::rdma_get_devices(null_mut()) };
    if !devices.is_null() {
        // SAFETY: `rdma_free_devices` needs a list of the library, and frees it once.
        unsafe { sys::rdma_free_devices(devices) };
    }
}

impl From<VerbsError> for io::Error {
    fn from(error: VerbsError) -> Self {
        Self::other(error)
    }
}

/// Converts the result of a function that returns an object, or null and sets `errno`.
fn check_pointer<T>(call: &'static str, object: *mut T) -> Result<NonNull<T>, VerbsError> {
    NonNull::new(object).ok_or_else(|| VerbsError::from_errno(call))
}

/// Converts the result of a function that returns -1 and sets `errno`.
fn check_errno(call: &'static str, answer: libc::c_int) -> Result<(), VerbsError> {
    if answer == 0 { Ok(()) } else { Err(VerbsError::from_errno(call)) }
}

/// Converts the result of a function that returns zero on success, and otherwise the error number instead of setting
/// `errno`.
fn check_code(call: &'static str, answer: libc::c_int) -> Result<(), VerbsError> {
    if answer != 0 {
        return Err(VerbsError::Call { call, source: io::Error::from_raw_os_error(answer) });
    }
    Ok(())
}

/// Makes a library's file descriptor return `EAGAIN` instead of blocking.
fn set_nonblocking(fd: libc::c_int) -> Result<(), VerbsError> {
    // SAFETY: `F_GETFL` needs an open descriptor, and returns its flags.
    let flags = unsafe { libc::fcntl(fd, libc::F_GETFL) };
    // SAFETY: `F_SETFL` needs an open descriptor and valid flags.
    let answer = unsafe { libc::fcntl(fd, libc::F_SETFL, flags | libc::O_NONBLOCK) };
    check_errno("fcntl", answer)
}
