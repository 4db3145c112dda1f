//! The memory that a client's connections share, and its registration with GPUs and RDMA devices.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::{fmt, io};

use hearth_proto::limits::{SECTOR_BYTES, STAGING_BYTES, STAGING_BYTES_MAX};
use parking_lot::Mutex;

use crate::drivers::cuda::GpuError;
use crate::drivers::verbs::{VerbsError, close_removed_devices};
use crate::gpu::Gpu;
use crate::rdma::RegisteredDevice;
use crate::shm::{ArenaMappings, StagingBuf, StagingMemory};
use crate::topology::Locality;

/// Memory through which a client's blocks pass. Clones share it.
///
/// It has staging memory, which is allocated on first use. That memory and the rings of [attached](TransferMemory::attach)
/// GPUs are registered with each device once, and never for a single block. Local nodes' arenas are mapped, but not
/// registered with any device (docs/internals/fabric.md).
///
/// A forked process has none of this memory. It may drop the buffers that it has inherited, but must not access them.
#[derive(Clone)]
pub struct TransferMemory {
    shared: Arc<SharedMemory>,
}

/// The state that all clones of a [`TransferMemory`] share.
struct SharedMemory {
    /// The process that created the memory.
    process_id: u32,
    staging_bytes: usize,
    /// `None` until the staging memory is first used.
    staging: Mutex<Option<Arc<StagingMemory>>>,
    /// The addresses of a node's own arena, from which other nodes read copies.
    own_arena: Option<Range<usize>>,
    arenas: ArenaMappings,
    /// The RDMA devices with which the memory is registered. It is locked during a registration, and before `gpus`.
    devices: Mutex<Vec<Arc<RegisteredDevice>>>,
    gpus: Mutex<Vec<Gpu>>,
}

impl TransferMemory {
    /// Creates a client's transfer memory. The staging memory size is `staging_bytes`, clamped to between 128 MiB and 4 GiB.
    /// It is allocated on first use.
    pub fn new(staging_bytes: usize) -> Self {
        let staging_bytes = staging_bytes.clamp(STAGING_BYTES, STAGING_BYTES_MAX);
        Self::with_sizes(staging_bytes.next_multiple_of(SECTOR_BYTES), None)
    }

    /// Creates the transfer memory for a node's RDMA connections to other nodes, which read copies from its arena. It has no
    /// staging memory. The arena must stay mapped at these addresses as long as the connections are used.
    pub fn of_arena(addresses: Range<usize>) -> Self {
        Self::with_sizes(0, Some(addresses))
    }

    fn with_sizes(staging_bytes: usize, own_arena: Option<Range<usize>>) -> Self {
        let shared = SharedMemory {
            process_id: std::process::id(),
            staging_bytes,
            staging: Mutex::default(),
            own_arena,
            arenas: ArenaMappings::default(),
            devices: Mutex::default(),
            gpus: Mutex::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Returns the staging memory size in bytes.
    pub fn staging_bytes(&self) -> usize {
        self.shared.staging_bytes
    }

    /// Returns the free staging memory in bytes.
    pub fn free_staging_bytes(&self) -> usize {
        match &*self.shared.staging.lock() {
            Some(staging) => staging.pool().free_bytes(),
            None => self.shared.staging_bytes,
        }
    }

    /// Allocates staging memory for a put's payload, which a node then reads without a copy in this process. `None` if too
    /// little is free. `Bytes::from_owner` converts the memory to a payload.
    pub fn staging_buf(&self, len: usize) -> Option<StagingBuf> {
        self.staging().ok()?.try_allocate(len)
    }

    /// Waits until the staging memory has space for one buffer per length in `lens`, and allocates them all together. Returns
    /// `None` if the staging memory is too small for them, or cannot be created.
    ///
    /// *Cancel safety*: nothing is allocated before the future completes.
    pub async fn wait_for_staging_bufs(&self, lens: &[usize]) -> Option<Vec<StagingBuf>> {
        self.staging().ok()?.allocate_all(lens).await
    }

    /// Prepares transfers to and from a GPU: pins the staging memory, and registers the GPU's ring with the RDMA devices,
    /// including those that later connections use.
    ///
    /// Call this before the engine starts serving. Pinning blocks this thread, and all driver calls in this process, for up
    /// to 0.2 s per GB of staging memory. Nothing is pinned later.
    ///
    /// Memory that the driver refuses to pin is still used, with a CPU copy: see [`TransferMemory::check_pinned`].
    pub fn attach(&self, gpu: &Gpu) {
        // This check spares callers the wait for a registration of another device.
        if self.shared.gpus.lock().contains(gpu) {
            return;
        }
        let devices = self.shared.devices.lock();
        // Another thread may have attached the GPU during the wait for the lock.
        if self.shared.gpus.lock().contains(gpu) {
            return;
        }

        self.shared.gpus.lock().push(gpu.clone());
        for device in devices.iter() {
            device.add_gpu(gpu);
        }
        if let Ok(staging) = self.staging() {
            staging.pin(gpu.context());
        }
    }

    /// Verifies that the driver has not refused to pin the staging memory.
    ///
    /// # Errors
    /// The refusal, usually `NoPins`.
    pub fn check_pinned(&self) -> Result<(), GpuError> {
        let staging = self.shared.staging.lock();
        let Some(staging) = &*staging else { return Ok(()) };
        match staging.pinning_error() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Registers the memory with the RDMA device that has a local address, before the first connection through it. The call
    /// blocks the thread, and needs a tokio runtime.
    ///
    /// # Errors
    /// [`VerbsError`]: no device has the address, or it cannot register the memory.
    pub fn register_rdma(&self, address: SocketAddr) -> Result<(), VerbsError> {
        self.device_at(address)?;
        Ok(())
    }

    /// Returns the attached GPUs' locations, which [`crate::RdmaDevices::routes`] uses to select devices.
    pub fn gpu_localities(&self) -> Vec<Locality> {
        self.shared.gpus.lock().iter().map(Gpu::locality).collect()
    }

    /// Closes the RDMA devices that were removed from the host. Some drivers add a device again only after all processes
    /// have closed it.
    pub fn release_removed_devices(&self) {
        // This call does not wait for a registration in progress, which has released the removed devices itself.
        if let Some(mut devices) = self.shared.devices.try_lock() {
            release_removed(&mut devices);
        }
    }

    /// Returns the RDMA device that has the local address `address`. The first call for a device registers the staging
    /// memory or the node's arena with it, and the rings of all attached GPUs, which blocks the thread.
    pub(crate) fn device_at(&self, address: SocketAddr) -> Result<Arc<RegisteredDevice>, VerbsError> {
        let mut devices = self.shared.devices.lock();
        release_removed(&mut devices);

        // A device may have several addresses, so it has to be opened before it can be compared with the known devices.
        let mut device = RegisteredDevice::open(address)?;
        let registered = devices.iter().find(|other| other.domain().has_device_of(device.domain()));
        if let Some(registered) = registered {
            return Ok(Arc::clone(registered));
        }

        match &self.shared.own_arena {
            Some(arena) => device.add_arena(arena.clone())?,
            None => {
                let staging = self.staging().map_err(|source| VerbsError::Call { call: "mmap", source })?;
                device.add_staging(staging)?;
            }
        }
        for gpu in &self.gpus() {
            device.add_gpu(gpu);
        }

        let device = Arc::new(device);
        devices.push(Arc::clone(&device));
        Ok(device)
    }

    /// Returns the staging memory, and creates it at the first call.
    pub(crate) fn staging(&self) -> io::Result<Arc<StagingMemory>> {
        if self.shared.process_id != std::process::id() {
            return Err(io::Error::other("a forked process needs a client of its own"));
        }
        let mut staging = self.shared.staging.lock();
        if let Some(existing) = &*staging {
            return Ok(Arc::clone(existing));
        }
        let created = StagingMemory::new(self.shared.staging_bytes)?;
        *staging = Some(Arc::clone(&created));
        Ok(created)
    }

    /// Returns the attached GPUs.
    pub(super) fn gpus(&self) -> Vec<Gpu> {
        self.shared.gpus.lock().clone()
    }

    /// Returns the location of the first GPU that was attached.
    pub(crate) fn gpu_locality(&self) -> Option<Locality> {
        self.shared.gpus.lock().first().map(Gpu::locality)
    }

    /// Returns the arena mappings for nodes on this host.
    pub(super) fn arenas(&self) -> &ArenaMappings {
        &self.shared.arenas
    }
}

impl Default for TransferMemory {
    fn default() -> Self {
        Self::new(STAGING_BYTES)
    }
}

impl fmt::Debug for TransferMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TransferMemory({} bytes of staging memory)", self.shared.staging_bytes)
    }
}

impl Drop for SharedMemory {
    fn drop(&mut self) {
        if self.process_id != std::process::id() {
            // A forked process shares the device descriptors, and would release its parent's registrations.
            std::mem::forget(std::mem::take(&mut self.devices));
        }
    }
}

/// Drops the devices that were removed from the host, and closes them.
fn release_removed(devices: &mut Vec<Arc<RegisteredDevice>>) {
    let count_before = devices.len();
    for device in std::mem::take(devices) {
        let was_removed = device.domain().take_removal();
        if !was_removed {
            devices.push(device);
        }
    }

    if devices.len() < count_before {
        close_removed_devices();
    }
}
