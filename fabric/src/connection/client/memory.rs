//! The memory that the connections of one client share, and its registration with GPUs and RDMA devices.

use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use hearth_proto::limits::{SECTOR_BYTES, STAGING_BYTES, STAGING_BYTES_MAX};
use parking_lot::{Condvar, Mutex};

use crate::drivers::cuda::{Context, GpuError};
use crate::drivers::verbs::{VerbsError, close_removed_devices};
use crate::gpu::Gpu;
use crate::rdma::RegisteredDevice;
use crate::shm::{ArenaMappings, Mapping, StagingBuf, StagingMemory};
use crate::topology::Locality;

/// How long a pinned arena stays mapped after this end has closed its connection. A client replaces a connection after a
/// timeout, and pinning a terabyte again would take minutes.
const ARENA_LINGER: Duration = Duration::from_secs(10);

/// Memory through which the blocks of one client pass. Clones share it.
///
/// It has staging memory, which is allocated when it is first used. That memory, the arenas of nodes on this host and the
/// rings of [attached](TransferMemory::attach) GPUs are registered with each device once, and never for a single block.
///
/// A forked process must not use the memory of its parent.
#[derive(Clone)]
pub struct TransferMemory(Arc<SharedMemory>);

struct SharedMemory {
    process_id: u32,
    staging_bytes: usize,
    staging: Mutex<Option<Arc<StagingMemory>>>,
    /// The addresses of a node's own arena, from which other nodes read copies.
    own_arena: Option<Range<usize>>,
    arenas: ArenaMappings,
    /// Locked during a registration, and before `gpus`.
    devices: Mutex<Vec<Arc<RegisteredDevice>>>,
    gpus: Mutex<Vec<Gpu>>,
    pinning: Arc<PinningProgress>,
}

/// The threads that pin and unpin arenas.
#[derive(Default)]
struct PinningProgress {
    state: Mutex<PinningState>,
    changed: Condvar,
}

#[derive(Default)]
struct PinningState {
    running_threads: usize,
    error: Option<GpuError>,
    /// The last clone of the memory was dropped.
    is_closed: bool,
}

impl TransferMemory {
    /// Creates memory with `staging_bytes` of staging memory, limited to 128 MiB to 4 GiB.
    pub fn new(staging_bytes: usize) -> Self {
        let staging_bytes = staging_bytes.clamp(STAGING_BYTES, STAGING_BYTES_MAX);
        Self::with_sizes(staging_bytes.next_multiple_of(SECTOR_BYTES), None)
    }

    /// Creates the memory of a node's RDMA connections to other nodes, which read copies from its arena. It has no staging
    /// memory. The arena must stay mapped at these addresses as long as the connections are used.
    pub fn of_arena(addresses: Range<usize>) -> Self {
        Self::with_sizes(0, Some(addresses))
    }

    fn with_sizes(staging_bytes: usize, own_arena: Option<Range<usize>>) -> Self {
        Self(Arc::new(SharedMemory {
            process_id: std::process::id(),
            staging_bytes,
            staging: Mutex::default(),
            own_arena,
            arenas: ArenaMappings::default(),
            devices: Mutex::default(),
            gpus: Mutex::default(),
            pinning: Arc::default(),
        }))
    }

    /// Returns the size of the staging memory in bytes.
    pub fn staging_bytes(&self) -> usize {
        self.0.staging_bytes
    }

    /// Returns the bytes of the staging memory that are free.
    pub fn free_staging_bytes(&self) -> usize {
        self.0.staging.lock().as_ref().map_or(self.0.staging_bytes, |staging| staging.pool().free_bytes())
    }

    /// Allocates staging memory for the payload of a put, which a node then reads without a copy in this process. `None`
    /// if too little is free. `Bytes::from_owner` converts the memory to a payload.
    pub fn staging_buf(&self, len: usize) -> Option<StagingBuf> {
        self.staging().ok()?.try_allocate(len)
    }

    /// Waits for staging buffers of all these lengths. `None` if the staging memory is too small, or cannot be created.
    ///
    /// *Cancel safety*: nothing is allocated before the future completes.
    pub async fn wait_for_staging_bufs(&self, lens: &[usize]) -> Option<Vec<StagingBuf>> {
        self.staging().ok()?.allocate_all(lens).await
    }

    /// Prepares transfers to and from a GPU: pins the staging memory, registers the GPU's ring with the RDMA devices, and
    /// starts to pin the arenas of nodes on this host. Later connections do the same for their device or arena. The call
    /// blocks the thread.
    ///
    /// Memory that the driver refuses to pin is still used, with a copy by the CPU: see
    /// [`TransferMemory::wait_until_pinned`].
    pub fn attach(&self, gpu: &Gpu) {
        // This check spares callers the wait for a registration of another device.
        if self.0.gpus.lock().contains(gpu) {
            return;
        }
        let devices = self.0.devices.lock();
        // Another thread may have attached the GPU during the wait for the lock.
        if self.0.gpus.lock().contains(gpu) {
            return;
        }
        self.0.gpus.lock().push(gpu.clone());
        for device in devices.iter() {
            device.add_gpu(gpu);
        }
        if let Ok(staging) = self.staging()
            && let Err(error) = staging.mapping().pinned().pin_next(gpu.context())
        {
            self.0.pinning.fail(error);
        }
        self.0.arenas.all().into_iter().for_each(|arena| self.start_pinning(arena, gpu.context()));
    }

    /// Waits until the arenas of all connections so far are pinned. Returns false if they are not by the deadline.
    ///
    /// # Errors
    /// The first refusal of the driver to pin memory.
    pub fn wait_until_pinned(&self, deadline: Instant) -> Result<bool, GpuError> {
        let PinningProgress { state, changed } = &*self.0.pinning;
        let mut state = state.lock();
        changed.wait_while_until(&mut state, |state| state.running_threads > 0, deadline);
        if let Some(error) = &state.error {
            return Err(error.clone());
        }
        Ok(state.running_threads == 0)
    }

    /// Registers the memory with the RDMA device that has a local address, ahead of the first connection through it. The
    /// call blocks the thread, and needs a tokio runtime.
    ///
    /// # Errors
    /// [`VerbsError`]: no device has the address, or it cannot register the memory.
    pub fn register_rdma(&self, address: SocketAddr) -> Result<(), VerbsError> {
        self.device_at(address).map(drop)
    }

    /// Returns the locations of the attached GPUs, by which [`crate::RdmaDevices::routes`] selects devices.
    pub fn gpu_localities(&self) -> Vec<Locality> {
        self.0.gpus.lock().iter().map(Gpu::locality).collect()
    }

    /// Releases the RDMA devices that were removed from the host. Some drivers wait for that before a device can return.
    pub fn release_removed_devices(&self) {
        // A registration in progress has done the same.
        if let Some(mut devices) = self.0.devices.try_lock() {
            release_removed(&mut devices);
        }
    }

    /// Returns the device that has a local address, and registers the memory with it if necessary.
    pub(crate) fn device_at(&self, address: SocketAddr) -> Result<Arc<RegisteredDevice>, VerbsError> {
        let mut devices = self.0.devices.lock();
        release_removed(&mut devices);
        let mut device = RegisteredDevice::open(address)?;
        if let Some(known) = devices.iter().find(|known| known.domain().has_device_of(device.domain())) {
            return Ok(Arc::clone(known));
        }
        match &self.0.own_arena {
            Some(arena) => device.add_arena(arena.clone())?,
            None => {
                let staging = self.staging().map_err(|source| VerbsError::Call { call: "mmap", source })?;
                device.add_staging(staging)?;
            }
        }
        let gpus = self.0.gpus.lock().clone();
        gpus.iter().for_each(|gpu| device.add_gpu(gpu));
        devices.push(Arc::new(device));
        Ok(Arc::clone(&devices[devices.len() - 1]))
    }

    pub(crate) fn staging(&self) -> io::Result<Arc<StagingMemory>> {
        let mut staging = self.0.staging.lock();
        match &*staging {
            Some(staging) => Ok(Arc::clone(staging)),
            None => Ok(Arc::clone(staging.insert(StagingMemory::new(self.0.staging_bytes)?))),
        }
    }

    pub(super) fn has_gpu(&self) -> bool {
        !self.0.gpus.lock().is_empty()
    }

    /// Returns the location of the first GPU that was attached.
    pub(crate) fn gpu_locality(&self) -> Option<Locality> {
        self.0.gpus.lock().first().map(Gpu::locality)
    }

    /// Maps the arena of a node on this host.
    pub(crate) fn map_arena(&self, arena: &OwnedFd) -> io::Result<Arc<Mapping>> {
        let mapping = self.0.arenas.map(arena)?;
        if let Some(gpu) = self.0.gpus.lock().first() {
            self.start_pinning(Arc::downgrade(&mapping), gpu.context());
        }
        Ok(mapping)
    }

    /// Takes the arena of a connection that has ended. If it is pinned, a thread keeps it for the next connection.
    pub(super) fn release_arena(&self, arena: Arc<Mapping>, may_reconnect: bool) {
        if !self.has_gpu() || !may_reconnect {
            return;
        }
        let pinning = Arc::clone(&self.0.pinning);
        // A thread that does not start drops the arena here.
        let _started = thread::Builder::new().name("hearth-linger".to_owned()).spawn(move || {
            let mut state = pinning.state.lock();
            pinning.changed.wait_while_for(&mut state, |state| !state.is_closed, ARENA_LINGER);
            drop(state);
            drop(arena);
        });
    }

    fn start_pinning(&self, arena: Weak<Mapping>, context: &Arc<Context>) {
        let (running, context) = (RunningPinner::new(&self.0.pinning), Arc::clone(context));
        // Without the thread, blocks are copied through memory of the driver.
        let _started = thread::Builder::new().name("hearth-pin".to_owned()).spawn(move || {
            while let Some(arena) = arena.upgrade() {
                match arena.pinned().pin_next(&context) {
                    Ok(true) => {}
                    Ok(false) => return,
                    Err(error) => return running.0.fail(error),
                }
            }
        });
    }
}

impl Default for TransferMemory {
    fn default() -> Self {
        Self::new(STAGING_BYTES)
    }
}

impl fmt::Debug for TransferMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TransferMemory({} bytes of staging memory)", self.0.staging_bytes)
    }
}

impl Drop for SharedMemory {
    fn drop(&mut self) {
        if self.process_id != std::process::id() {
            // A forked process shares the descriptors of the devices, and would end the registrations of its parent.
            std::mem::forget(std::mem::take(&mut self.devices));
            return;
        }
        self.pinning.state.lock().is_closed = true;
        self.pinning.changed.notify_all();
    }
}

impl PinningProgress {
    fn fail(&self, error: GpuError) {
        self.state.lock().error.get_or_insert_with(|| {
            tracing::warn!(%error, "gpu: memory is not pinned, so a CPU copies each block");
            error
        });
    }
}

/// Counts a thread that pins an arena, until this is dropped.
struct RunningPinner(Arc<PinningProgress>);

impl RunningPinner {
    fn new(pinning: &Arc<PinningProgress>) -> Self {
        pinning.state.lock().running_threads += 1;
        Self(Arc::clone(pinning))
    }
}

impl Drop for RunningPinner {
    fn drop(&mut self) {
        self.0.state.lock().running_threads -= 1;
        self.0.changed.notify_all();
    }
}

fn release_removed(devices: &mut Vec<Arc<RegisteredDevice>>) {
    let count = devices.len();
    devices.retain(|device| !device.domain().take_removal());
    if devices.len() < count {
        close_removed_devices();
    }
}
