//! Fake CUDA driver for tests on hosts without a GPU. It has the functions that the fabric calls, and verifies their
//! use.
//!
//! It has eight devices, whose memory is shared host memory, so that a software RDMA device can write there. Copies and
//! kernels run when a thread waits for them and not before, in a seeded order among the streams (`device/streams.rs`). It
//! runs the fabric's kernel source on the CPU (`device/kernel.rs`). If a call violates a real driver precondition, or two
//! streams access memory without synchronization, the process terminates and prints the reason.
//!
//! Pinning takes the time and the GPU memory that users report, and blocks all other calls (`device/pinning.rs`).
//!
//! With `LD_PRELOAD`, the library also replaces the CUDA runtime, so that the CUDA builds of PyTorch and vLLM run on it
//! (`api/runtime.rs`). Their memory is counted and their copies move bytes, but their kernels do nothing.
//!
//! This crate is for tests only. It shows nothing about copy or kernel speed.
#![allow(unsafe_code)] // Implements the C interface of a driver.

mod api;
mod device;

use std::ffi::{CString, c_char};
use std::path::{Path, PathBuf};
use std::time::Duration;

use libloading::Library;

/// The name by which [`FakeCuda::use_native_kernel`] controls the library.
const NATIVE_KERNEL: &str = "NativeKernel";

/// A fault in the driver or in all its devices. Tests in other languages pass its name to `hearth_fake_cuda_control`.
#[derive(Clone, Copy, Debug)]
pub enum DriverFault {
    /// The driver has the version of CUDA 10.
    OldVersion,
    /// The driver does not export memory to other devices.
    NoDmabufs,
    /// The driver refuses to pin memory.
    NoPins,
    /// The devices can pin only writable memory, as is reported of the B300.
    NoReadOnlyPins,
    /// The devices have no free memory.
    NoMemory,
    /// A thread of the engine captures a graph, which affects all threads that do not declare their calls unrelated.
    Capturing,
    /// The first kernel ruins its context, as one with an illegal address does.
    KernelFaults,
    /// Kernels store wrong bytes, but compute the checksum of the right ones.
    KernelMisplaces,
    /// The next copy of at least 64 KiB flips a bit.
    FlippedBit,
    /// The devices see the writes of an RDMA device only after a flush, and report that.
    UnorderedPeerWrites,
}

/// The work done by a kernel's busiest thread, and the kernel's thread count.
#[derive(Clone, Copy, Debug, Default)]
pub struct KernelWork {
    /// Threads of the launch.
    pub threads: u64,
    /// Loads from the memory of the device.
    pub global_loads: u64,
}

/// How long the driver has blocked all threads' calls to pin memory or to copy pageable memory. The time is computed from
/// byte counts, so it does not depend on machine load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockedTime {
    /// The time of all calls together.
    pub total: Duration,
    /// The time of the longest call.
    pub longest: Duration,
}

/// This process's fake driver.
pub struct FakeCuda(Library);

impl FakeCuda {
    /// Loads the fake driver, so that code that loads the CUDA driver afterwards gets this library. Clears faults and pauses
    /// left by earlier tests in this process.
    ///
    /// # Panics
    /// If the running test does not depend on this crate.
    pub fn install() -> Self {
        Self::install_from(&Self::library_path()).expect("it is built with the tests")
    }

    /// Returns the path of the fake driver's library. Panics unless the running test depends on this crate.
    pub fn library_path() -> PathBuf {
        hearth_fake_host::library_path("libhearth_fake_cuda.so")
    }

    /// Installs the fake driver as [`FakeCuda::install`] does, from the library file at `path`.
    ///
    /// # Errors
    /// The dynamic linker's error.
    pub fn install_from(path: &Path) -> Result<Self, libloading::Error> {
        // SAFETY: `Library::new` runs the initialisation code of the library, which has none.
        let fake_cuda = Self(unsafe { Library::new(path) }?);
        fake_cuda.control("Reset", 0);
        Ok(fake_cuda)
    }

    /// Seeds the random order in which operations from different streams execute.
    pub fn set_seed(&self, seed: u64) {
        self.control("Seed", seed);
    }

    /// Starts a fault, which lasts until the driver is installed again. Only [`DriverFault::FlippedBit`] ends by itself.
    pub fn inject(&self, fault: DriverFault) {
        self.control(&format!("{fault:?}"), 0);
    }

    /// Replaces the kernel by plain copies that verify nothing, until the next installation.
    pub fn use_native_kernel(&self) {
        self.control(NATIVE_KERNEL, 0);
    }

    /// Returns the number of unreleased context references across all devices. Releasing a context's last reference
    /// terminates the process if the context still has objects or memory.
    pub fn context_references(&self) -> u64 {
        self.control("ContextReferences", 0)
    }

    /// Returns the number of kernels that were launched.
    pub fn launch_count(&self) -> u64 {
        self.control("LaunchCount", 0)
    }

    /// Returns the work of the last kernel that has run.
    pub fn last_kernel(&self) -> KernelWork {
        KernelWork { threads: self.control("KernelThreads", 0), global_loads: self.control("KernelLoads", 0) }
    }

    /// Returns the CPU time that all threads have spent in the driver.
    pub fn cpu_time(&self) -> Duration {
        Duration::from_nanos(self.control("CpuNanoseconds", 0))
    }

    /// Returns how long the driver has blocked other threads' calls, and resets that time to zero. Installing the driver also
    /// resets it.
    pub fn take_blocked_time(&self) -> BlockedTime {
        BlockedTime {
            total: Duration::from_nanos(self.control("TakeBlockedNanoseconds", 0)),
            longest: Duration::from_nanos(self.control("TakeLongestNanoseconds", 0)),
        }
    }

    /// Shrinks device memory so that the first device has only `free_bytes` left, as if an engine's cache had taken the rest.
    /// This lasts until the driver is installed again.
    pub fn leave_free_bytes(&self, free_bytes: u64) {
        self.control("LeaveFreeBytes", free_bytes);
    }

    /// Tests whether the driver would pin `len` bytes at `address`: pins them, and unpins them again.
    ///
    /// # Errors
    /// The result code of `cuMemHostRegister`.
    pub fn try_pinning(&self, address: usize, len: usize, is_writable: bool) -> Result<(), u32> {
        type TryPinning = extern "C" fn(u64, usize, bool) -> u32;
        // SAFETY: `get` needs the type of the function, which `api` declares in this way.
        let function = unsafe { self.0.get::<TryPinning>("hearth_fake_cuda_try_pinning") }
            .expect("the library is of this crate");
        match function(address as u64, len, is_writable) {
            0 => Ok(()),
            result => Err(result),
        }
    }

    /// Returns the number of threads that wait for an event while the devices are paused.
    pub fn waiting_threads(&self) -> u64 {
        self.control("WaitingThreads", 0)
    }

    /// Pauses the devices: a thread that waits for an event blocks until [`FakeCuda::resume`] is called.
    pub fn pause(&self) {
        self.control("Pause", 0);
    }

    /// Resumes the devices, so that threads waiting for events continue.
    pub fn resume(&self) {
        self.control("Resume", 0);
    }

    /// Destroys the contexts in use, as `cudaDeviceReset` does. All later calls in them fail.
    pub fn destroy_contexts(&self) {
        self.control("DestroyContexts", 0);
    }

    /// Queues a write of `bytes` to the device address `address` in the first device's default stream, as an engine step
    /// does. The write runs only when a thread waits for the device.
    pub fn queue_engine_write(&self, address: u64, bytes: &[u8]) {
        self.write("hearth_fake_cuda_write", address, bytes);
    }

    /// Writes `bytes` to the device address `address`, as an RDMA device has done when it reports a completion. With
    /// [`DriverFault::UnorderedPeerWrites`], the bytes become visible only at the next flush.
    pub fn write_as_peer(&self, address: u64, bytes: &[u8]) {
        self.write("hearth_fake_cuda_peer_write", address, bytes);
    }

    /// Calls one of the library's functions that write bytes to an address.
    fn write(&self, function: &str, address: u64, bytes: &[u8]) {
        type Write = unsafe extern "C" fn(u64, *const u8, usize);
        // SAFETY: `get` needs the type of the function, which `api` declares in this way.
        let function = unsafe { self.0.get::<Write>(function) }.expect("the library is of this crate");
        // SAFETY: the function needs readable bytes, and copies them before it returns.
        unsafe { function(address, bytes.as_ptr(), bytes.len()) }
    }

    /// Passes a command, a query or the name of a fault to the library, and returns the result of a query.
    fn control(&self, name: &str, argument: u64) -> u64 {
        type Control = unsafe extern "C" fn(*const c_char, u64) -> u64;
        // SAFETY: `get` needs the type of the function, which `api` declares in this way.
        let function = unsafe { self.0.get::<Control>("hearth_fake_cuda_control") }
            .expect("the library is of this crate");
        let name = CString::new(name).expect("a name has no zero");
        // SAFETY: the function needs a name that ends with a zero.
        unsafe { function(name.as_ptr(), argument) }
    }
}
