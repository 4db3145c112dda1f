//! Transfers of blocks by RDMA devices: the node's device writes into the client's memory and reads from it.
//!
//! The client exposes only memory of this library, which is registered once: its staging memory and the rings of its GPUs.
//! A block counts only with the checksum of its copy from there. A node that accepts a connection exposes nothing.

use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hearth_proto::frame::{BlockStatus, RemoteMemory};
use tokio::sync::oneshot;

use super::channel::RdmaChannel;
use super::device::RegisteredDevice;
use crate::buffer::{BlockBuf, TransitMemory, TransitSlot};
use crate::drivers::range_pool::RangePool;
use crate::drivers::verbs::WithheldMemory;
use crate::gpu::{Gpu, GpuPath, GpuPaths, Ring};
use crate::shm::StagingMemory;
use crate::transport::GetItem;

/// Shorter blocks in memory of the host are sent inside two or three messages, which is no more work than a transfer.
const RDMA_TRANSFER_BYTES_MIN: usize = 16 << 10;
/// A get that has waited this long for the ring of a GPU takes staging memory too. A slow node may hold all of the ring.
const RING_WAIT: Duration = Duration::from_millis(20);

/// Memory of the client that the node of one connection may access.
pub(crate) struct ExposedMemory {
    device: Arc<RegisteredDevice>,
    withheld: WithheldMemory,
    /// See [`crate::ConnectionOptions::is_loopback`].
    pub(crate) is_loopback: bool,
    /// The paths of the GPU whose ring the node was asked to write to, and the bytes that GPUDirect had loaded until then.
    gpu_paths: OnceLock<(Arc<GpuPaths>, u64)>,
}

impl Drop for ExposedMemory {
    /// A NIC that cannot reach the GPU ends each connection at its first write.
    fn drop(&mut self) {
        if let Some((paths, loaded_before)) = self.gpu_paths.get()
            && paths.loaded_bytes(GpuPath::GpuDirect) == *loaded_before
        {
            paths.record_failed_connection();
        }
    }
}

impl ExposedMemory {
    pub(crate) fn new(channel: &RdmaChannel, device: Arc<RegisteredDevice>, is_loopback: bool) -> Self {
        Self { device, withheld: channel.pair().withheld_memory(), is_loopback, gpu_paths: OnceLock::new() }
    }

    /// Whether the node may write into the ring of a GPU.
    pub(crate) fn has_ring_of(&self, gpu: &Gpu) -> bool {
        self.device.ring_of(gpu).is_some()
    }

    /// Waits for slots for the blocks of a get, as far as they fit into their memory together. All slots are in the same
    /// memory, so that the call holds nothing while it waits.
    pub(crate) async fn reserve(&self, items: &mut [GetItem]) {
        let ring = items.first().and_then(|item| self.ring_for(&item.buffer)).cloned();
        let staging = self.device.staging();
        let Some(pool) = ring.as_ref().map(|ring| &ring.pool).or(staging.map(|staging| staging.pool()))
        else {
            return;
        };
        let mut free_bytes = pool.len();
        let buffers: Vec<&mut BlockBuf> = items
            .iter_mut()
            .map(|item| &mut item.buffer)
            .filter(|buffer| {
                needs_slot(buffer) && self.ring_for(buffer).map(Arc::as_ptr) == ring.as_ref().map(Arc::as_ptr)
            })
            .take_while(|buffer| {
                let left = free_bytes.checked_sub(RangePool::occupied_bytes(buffer.capacity()));
                left.map(|left| free_bytes = left).is_some()
            })
            .collect();
        let lens: Vec<usize> = buffers.iter().map(|buffer| buffer.capacity()).collect();
        if lens.is_empty() {
            return;
        }
        let in_ring = async {
            let ring = ring.as_ref()?;
            let ranges = ring.pool.take_all(&lens).await?;
            Some(ranges.into_iter().map(|range| TransitMemory::InRing(ring.slot(range))).collect())
        };
        let staged = async {
            if ring.is_some() {
                tokio::time::sleep(RING_WAIT).await;
            }
            Some(staging?.allocate_all(&lens).await?.into_iter().map(TransitMemory::Staged).collect())
        };
        let slots: Vec<TransitMemory> = tokio::select! {
            biased;
            Some(slots) = in_ring => slots,
            Some(slots) = staged => slots,
            else => return,
        };
        for (buffer, memory) in buffers.into_iter().zip(slots) {
            *buffer.transit() = Some(TransitSlot::new(memory, self.withheld.clone()));
        }
    }

    /// Returns where the node is to write each block of a get, and takes free slots for blocks without one. A block without
    /// a place is sent as messages. The result is empty if all are.
    pub(crate) fn places(&self, items: &mut [GetItem]) -> Vec<Option<RemoteMemory>> {
        let places: Vec<_> = items.iter_mut().map(|item| self.place(&mut item.buffer)).collect();
        if places.iter().any(Option::is_some) { places } else { Vec::new() }
    }

    pub(super) fn place(&self, buffer: &mut BlockBuf) -> Option<RemoteMemory> {
        let memory = match buffer.transit().take() {
            Some(reserved) => reserved.into_memory(),
            None if !needs_slot(buffer) => return None,
            None => match self.ring_for(buffer) {
                Some(ring) => TransitMemory::InRing(ring.try_allocate(buffer.capacity())?),
                None => TransitMemory::Staged(self.device.staging()?.try_allocate(buffer.capacity())?),
            },
        };
        let place = match &memory {
            TransitMemory::Staged(staged) => self.device.remote_bytes(staged.as_ref()),
            // A failure within this host is no reason to give up GPUDirect for other hosts.
            TransitMemory::InRing(slot) if self.is_loopback => self.device.remote_slot(slot),
            TransitMemory::InRing(slot) => {
                let paths = buffer.gpu()?.paths();
                self.gpu_paths.get_or_init(|| (Arc::clone(paths), paths.loaded_bytes(GpuPath::GpuDirect)));
                self.device.remote_slot(slot)
            }
        }?;
        *buffer.transit() = Some(TransitSlot::new(memory, self.withheld.clone()));
        Some(place)
    }

    /// Returns the staging memory to which a payload has to be copied; `None` if the node can read it where it is, or if it
    /// is sent as messages.
    pub(crate) fn staging_for(&self, payload: &[u8]) -> Option<&Arc<StagingMemory>> {
        let is_needed = payload.len() >= RDMA_TRANSFER_BYTES_MIN && self.remote_payload(payload).is_none();
        self.device.staging().filter(|_| is_needed)
    }

    /// Returns where the node can read a payload; `None` if it is not in registered memory.
    pub(crate) fn remote_payload(&self, payload: &[u8]) -> Option<RemoteMemory> {
        self.device.remote_bytes(payload)
    }

    fn ring_for<'a>(&self, buffer: &'a BlockBuf) -> Option<&'a Arc<Ring>> {
        if buffer.avoids_gpudirect() {
            return None;
        }
        self.device.ring_of(buffer.gpu()?)
    }
}

/// Whether the node's device is to write the block.
fn needs_slot(buffer: &BlockBuf) -> bool {
    buffer.gpu().is_some() || buffer.rdma_slot_bytes() >= RDMA_TRANSFER_BYTES_MIN
}

/// Transfers between the node's device and the memory of one client.
#[derive(Clone)]
pub(crate) struct RdmaTransfers(Arc<RdmaChannel>);

impl RdmaTransfers {
    pub(crate) fn new(channel: &Arc<RdmaChannel>) -> Self {
        Self(Arc::clone(channel))
    }

    /// Writes `payload` to the client's memory, and then drops it. Frames that are written later arrive later. Returns
    /// the payload if the device cannot register it; it then has to be sent as bytes.
    pub(crate) fn write_block<P: AsRef<[u8]> + Send + 'static>(
        &self,
        payload: P,
        to: RemoteMemory,
    ) -> Result<(), P> {
        let payload_written = Arc::clone(&self.0.payload_written);
        self.0.start_transfer(|pair| {
            pair.write(payload, to, move |payload| {
                drop(payload);
                payload_written.notify_one();
            })
        })
    }

    /// Waits until a payload was dropped after its write.
    ///
    /// *Cancel safety*: no notification is lost.
    pub(crate) async fn wait_for_write(&self) {
        self.0.payload_written.notified().await;
    }

    /// Fills a slot from the client's memory.
    ///
    /// *Errors*: `Full` if the device cannot register the slot; `Disconnected` if the connection has failed.
    ///
    /// *Cancel safety*: the device keeps the slot until it has finished with it.
    pub(crate) fn read_block<S: AsMut<[u8]> + Send + 'static>(
        &self,
        slot: S,
        from: RemoteMemory,
    ) -> impl Future<Output = Result<S, BlockStatus>> + Send + use<S> {
        let (filled, slot_filled) = oneshot::channel();
        let started = self.0.start_transfer(|pair| {
            pair.read(slot, from, move |slot, result| {
                let _receiver_dropped = filled.send(result.is_ok().then_some(slot));
            })
        });
        async move {
            // A slot that the device cannot register is as useless as none.
            started.map_err(|_| BlockStatus::Full)?;
            slot_filled.await.ok().flatten().ok_or(BlockStatus::Disconnected)
        }
    }
}
