//! RDMA block transfers: the node's device writes into the client's memory and reads from it.
//!
//! The client exposes only this library's memory, which is registered once: its staging memory and its GPU rings. A block is
//! accepted only if the copy made from that memory passes its checksum. A node that accepts a connection exposes nothing.

use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hearth_proto::frame::{BlockStatus, RdmaEnds, RemoteMemory};
use tokio::sync::oneshot;

use super::channel::RdmaChannel;
use super::device::RegisteredDevice;
use crate::buffer::{BlockBuf, TransitMemory, TransitSlot};
use crate::drivers::range_pool::RangePool;
use crate::drivers::verbs::{VerbsError, WithheldMemory};
use crate::gpu::{Gpu, GpuPath, GpuPaths, Ring};
use crate::shm::StagingMemory;
use crate::transport::GetItem;

/// Shorter blocks in memory of the host are sent inside two or three messages, which is no more work than a transfer.
const RDMA_TRANSFER_BYTES_MIN: usize = 16 << 10;
/// A get that has waited this long for a GPU's ring also accepts staging memory, because a slow node may hold the entire
/// ring.
const RING_WAIT: Duration = Duration::from_millis(20);

/// Client memory that a connection's node may access.
pub(crate) struct ExposedMemory {
    device: Arc<RegisteredDevice>,
    withheld: WithheldMemory,
    /// See [`crate::ConnectionOptions::is_loopback`].
    pub(crate) is_loopback: bool,
    /// Set when the node is first asked to write to the ring of a GPU by GPUDirect.
    first_gpudirect_use: OnceLock<GpuDirectUse>,
}

/// The state of a GPU's paths when a connection started using GPUDirect.
struct GpuDirectUse {
    paths: Arc<GpuPaths>,
    /// The bytes that GPUDirect had loaded until then, over all connections.
    loaded_bytes_before: u64,
}

impl Drop for ExposedMemory {
    /// Counts the connection as a GPUDirect failure if no block has arrived by it since the first attempt. A NIC that cannot
    /// reach the GPU breaks each connection at its first write.
    fn drop(&mut self) {
        let Some(GpuDirectUse { paths, loaded_bytes_before }) = self.first_gpudirect_use.get() else {
            return;
        };
        if paths.loaded_bytes(GpuPath::GpuDirect) == *loaded_bytes_before {
            paths.record_failed_connection();
        }
    }
}

impl ExposedMemory {
    /// Opens the memory that `device` has registered to the peer of `channel`, which must be authenticated.
    pub(crate) fn new(
        channel: &RdmaChannel,
        device: Arc<RegisteredDevice>,
        is_loopback: bool,
    ) -> Result<Self, VerbsError> {
        channel.pair().allow_peer_access()?;
        Ok(Self {
            device,
            withheld: channel.pair().withheld_memory(),
            is_loopback,
            first_gpudirect_use: OnceLock::new(),
        })
    }

    /// Whether the node may write into the ring of a GPU.
    pub(crate) fn has_ring_of(&self, gpu: &Gpu) -> bool {
        self.device.ring_of(gpu).is_some()
    }

    /// Waits for the registered memory slots into which the node's RDMA device will write a get's blocks, and stores each
    /// slot in the block's buffer.
    ///
    /// The call reserves slots in only one memory, a GPU's ring or the staging memory, and only as many as fit there
    /// together. It takes them all together, so that it holds no slot while it waits for others.
    pub(crate) async fn reserve(&self, items: &mut [GetItem]) {
        // The first block decides between the ring of its GPU and the staging memory.
        let ring = items.first().and_then(|item| self.ring_for(&item.buffer)).cloned();
        let pool_bytes = match (&ring, self.device.staging()) {
            (Some(ring), _) => ring.pool.len(),
            (None, Some(staging)) => staging.pool().len(),
            (None, None) => return,
        };
        let buffers = self.buffers_to_reserve(items, ring.as_ref(), pool_bytes);
        if buffers.is_empty() {
            return;
        }

        let lens: Vec<usize> = buffers.iter().map(|buffer| buffer.capacity()).collect();
        let slots = match &ring {
            Some(ring) => self.wait_for_ring_or_staging(ring, &lens).await,
            None => self.wait_for_staging(&lens).await,
        };
        let Some(slots) = slots else { return };
        for (buffer, memory) in buffers.into_iter().zip(slots) {
            *buffer.transit() = Some(TransitSlot::new(memory, self.withheld.clone()));
        }
    }

    /// Returns the buffers in `items` whose blocks need a slot in `ring`, or in the staging memory if `ring` is `None`. That
    /// memory has `pool_bytes`, and the list ends before the first block that would not fit there together with the earlier
    /// ones.
    fn buffers_to_reserve<'a>(
        &self,
        items: &'a mut [GetItem],
        ring: Option<&Arc<Ring>>,
        pool_bytes: usize,
    ) -> Vec<&'a mut BlockBuf> {
        let mut buffers = Vec::new();
        let mut free_bytes = pool_bytes;
        for GetItem { buffer, .. } in items {
            if !needs_slot(buffer) {
                continue;
            }
            let uses_same_memory = self.ring_for(buffer).map(Arc::as_ptr) == ring.map(Arc::as_ptr);
            if !uses_same_memory {
                continue;
            }

            let slot_bytes = RangePool::occupied_bytes(buffer.capacity());
            if slot_bytes > free_bytes {
                break;
            }
            free_bytes -= slot_bytes;
            buffers.push(buffer);
        }
        buffers
    }

    /// Waits for one slot per length in `lens` in a GPU's ring. After [`RING_WAIT`] it also accepts slots in the staging
    /// memory, because a slow node may hold the entire ring. Returns `None` if neither memory is large enough.
    async fn wait_for_ring_or_staging(&self, ring: &Arc<Ring>, lens: &[usize]) -> Option<Vec<TransitMemory>> {
        let staging_after_wait = async {
            tokio::time::sleep(RING_WAIT).await;
            self.wait_for_staging(lens).await
        };
        tokio::select! {
            biased;
            Some(ranges) = ring.pool.take_all(lens) => {
                Some(ranges.into_iter().map(|range| TransitMemory::InRing(ring.slot(range))).collect())
            }
            Some(slots) = staging_after_wait => Some(slots),
            else => None,
        }
    }

    /// Waits for slots of these lengths in the staging memory; `None` if there is no such memory, or if it is too small.
    async fn wait_for_staging(&self, lens: &[usize]) -> Option<Vec<TransitMemory>> {
        let staging = self.device.staging()?;
        let buffers = staging.allocate_all(lens).await?;
        Some(buffers.into_iter().map(TransitMemory::Staged).collect())
    }

    /// Returns the address and the key at which the node's RDMA device is to write each block of a get, for the `GetInto`
    /// frame. A block without a reserved slot takes a free one. If it gets none, its entry is `None`, and the node sends
    /// it as messages. The result is empty if no block has a slot, so that a plain `Get` is enough.
    pub(crate) fn places(&self, items: &mut [GetItem]) -> Vec<Option<RemoteMemory>> {
        let mut places = Vec::with_capacity(items.len());
        for item in items {
            places.push(self.place(&mut item.buffer));
        }
        if places.iter().any(Option::is_some) { places } else { Vec::new() }
    }

    /// Returns the address and the key at which the node's RDMA device is to write one block. They belong to the slot
    /// that `buffer` has reserved, or else to a new slot, which is stored in the buffer. Returns `None` if the block
    /// needs no slot, or if none is free.
    pub(super) fn place(&self, buffer: &mut BlockBuf) -> Option<RemoteMemory> {
        let memory = match buffer.transit().take() {
            Some(reserved) => reserved.into_memory(),
            None => self.try_allocate_slot(buffer)?,
        };
        let place = match &memory {
            TransitMemory::Staged(staged) => self.device.remote_bytes(staged.as_ref())?,
            TransitMemory::InRing(slot) => {
                // A failure within this host is no reason to give up GPUDirect for other hosts.
                if !self.is_loopback {
                    self.record_gpudirect_use(buffer.gpu()?);
                }
                self.device.remote_slot(slot)?
            }
        };
        *buffer.transit() = Some(TransitSlot::new(memory, self.withheld.clone()));
        Some(place)
    }

    /// Allocates the slot for a block without waiting; `None` if the block needs none, or if none is free.
    fn try_allocate_slot(&self, buffer: &BlockBuf) -> Option<TransitMemory> {
        if !needs_slot(buffer) {
            return None;
        }
        match self.ring_for(buffer) {
            Some(ring) => ring.try_allocate(buffer.capacity()).map(TransitMemory::InRing),
            None => self.device.staging()?.try_allocate(buffer.capacity()).map(TransitMemory::Staged),
        }
    }

    /// Remembers how many bytes GPUDirect has loaded into `gpu` when this connection first uses it. When the connection
    /// closes, an unchanged count shows that GPUDirect has failed. Later calls do nothing.
    fn record_gpudirect_use(&self, gpu: &Gpu) {
        let paths = gpu.paths();
        self.first_gpudirect_use.get_or_init(|| GpuDirectUse {
            paths: Arc::clone(paths),
            loaded_bytes_before: paths.loaded_bytes(GpuPath::GpuDirect),
        });
    }

    /// Returns the staging memory to which a put payload has to be copied, so that the node's RDMA device can read it.
    /// Returns `None` if the payload is in registered memory already, if it is short enough to be sent as messages, or if
    /// this side has no staging memory.
    pub(crate) fn staging_for(&self, payload: &[u8]) -> Option<&Arc<StagingMemory>> {
        if payload.len() < RDMA_TRANSFER_BYTES_MIN || self.remote_payload(payload).is_some() {
            return None;
        }
        self.device.staging()
    }

    /// Returns where the node can read a payload; `None` if it is not in registered memory.
    pub(crate) fn remote_payload(&self, payload: &[u8]) -> Option<RemoteMemory> {
        self.device.remote_bytes(payload)
    }

    /// Returns the GPU's ring if the node may write this buffer's block directly there (GPUDirect). Returns `None` if the
    /// block has to pass through host memory.
    fn ring_for<'a>(&self, buffer: &'a BlockBuf) -> Option<&'a Arc<Ring>> {
        if buffer.avoids_gpudirect() {
            return None;
        }
        self.device.ring_of(buffer.gpu()?)
    }
}

/// Whether the node's device is to write a block into a slot, because the block is for a GPU or is long enough. Other
/// blocks are sent as messages.
fn needs_slot(buffer: &BlockBuf) -> bool {
    buffer.gpu().is_some() || buffer.rdma_slot_bytes() >= RDMA_TRANSFER_BYTES_MIN
}

/// Transfers between the node's device and the memory of one client.
#[derive(Clone)]
pub(crate) struct RdmaTransfers {
    channel: Arc<RdmaChannel>,
}

impl RdmaTransfers {
    pub(crate) fn new(channel: &Arc<RdmaChannel>) -> Self {
        Self { channel: Arc::clone(channel) }
    }

    /// Returns both endpoint addresses.
    pub(crate) fn ends(&self) -> Option<RdmaEnds> {
        self.channel.pair().ends()
    }

    /// Starts writing `payload` to the client's memory, and drops it when the write completes. Frames that are written later
    /// arrive after the payload.
    ///
    /// *Errors*: returns the payload if the device cannot register it. The caller then sends it as messages.
    pub(crate) fn write_block<P: AsRef<[u8]> + Send + 'static>(
        &self,
        payload: P,
        to: RemoteMemory,
    ) -> Result<(), P> {
        let payload_written = Arc::clone(&self.channel.payload_written);
        self.channel.start_transfer(|pair| {
            pair.write(payload, to, move |payload| {
                drop(payload);
                payload_written.notify_one();
            })
        })
    }

    /// Waits until a write from [`Self::write_block`] has completed and its payload is dropped. If that has happened since
    /// the last wait, the call returns immediately.
    ///
    /// *Cancel safety*: no notification is lost.
    pub(crate) async fn wait_for_write(&self) {
        self.channel.payload_written.notified().await;
    }

    /// Starts an RDMA read that fills `slot` from the client's memory at `from`. The read starts with this call, not with
    /// the first poll. The future returns the slot when it is filled.
    ///
    /// *Errors*: `Full` if the device cannot register the slot; `Disconnected` if the connection has failed.
    ///
    /// *Cancel safety*: the device keeps the slot until it has finished with it.
    pub(crate) fn read_block<S: AsMut<[u8]> + Send + 'static>(
        &self,
        slot: S,
        from: RemoteMemory,
    ) -> impl Future<Output = Result<S, BlockStatus>> + Send + use<S> {
        let (on_filled, filled) = oneshot::channel();
        let started = self.channel.start_transfer(|pair| {
            pair.read(slot, from, move |slot, result| {
                let filled_slot = result.map(|()| slot);
                let _receiver_dropped = on_filled.send(filled_slot);
            })
        });
        async move {
            // For the client, a slot that the device cannot register has the same effect as a node without a free slot.
            started.map_err(|_| BlockStatus::Full)?;
            match filled.await {
                Ok(Ok(slot)) => Ok(slot),
                // The read has failed, or was dropped without a completion.
                Ok(Err(_)) | Err(_) => Err(BlockStatus::Disconnected),
            }
        }
    }
}
