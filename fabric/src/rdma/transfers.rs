//! Transfers of blocks by RDMA devices: the node's device writes into the client's memory and reads from it.
//!
//! The client exposes its memory for each transfer, and ends the permission before anything else accesses the memory.
//! Blocks for an engine pass through bounce buffers, to which the node's device may write all the time; their checksum
//! is computed from the copy. The node exposes none of its memory.
//!
//! Memory windows instead of registrations would save nothing: see `bench/results/fabric.md`.

use std::collections::HashMap;
use std::future::Future;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use hearth_proto::frame::{BlockStatus, PutDone, RemoteMemory};
use hearth_proto::limits::CLIENT_RECEIVE_BYTES_MAX;
use tokio::sync::oneshot;

use super::channel::RdmaChannel;
use crate::buffer::BlockBuf;
use crate::drivers::verbs::{BounceBuffer, ProtectionDomain, ReadGrant, VerbsError, WriteGrant};
use crate::session::IncomingBlock;

/// Minimum size for a direct RDMA transfer. Shorter blocks and buffers are sent inside messages, because copying them
/// takes less time than registering their memory.
const RDMA_TRANSFER_BYTES_MIN: usize = 16 << 10;

/// Bytes of bounce buffers that all connections of this process keep for reuse.
static SPARE_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Records that a bounce buffer is no longer kept for reuse.
fn record_spare_removed(bounce_buffer: &BounceBuffer) {
    SPARE_BYTES.fetch_sub(bounce_buffer.memory.len(), Ordering::Relaxed);
}

/// Memory of the client that the node's device may access.
pub(crate) struct ExposedMemory {
    domain: Arc<ProtectionDomain>,
    /// Payloads that the node may still read, by request and index, until it has answered.
    payloads: Mutex<HashMap<(u64, u32), ReadGrant>>,
    /// Bounce buffers without a block, to which the node was not asked to write.
    free_buffers: Mutex<Vec<BounceBuffer>>,
}

impl ExposedMemory {
    pub(crate) fn new(channel: &RdmaChannel) -> Self {
        Self {
            domain: Arc::clone(channel.pair().domain()),
            payloads: Mutex::default(),
            free_buffers: Mutex::default(),
        }
    }

    /// Permits the node's device to write into a buffer, and returns where it is. `None` if the block has to be sent as
    /// bytes: it is short, or the device cannot register more memory.
    pub(crate) fn expose_buffer(&self, buffer: &mut BlockBuf) -> Option<RemoteMemory> {
        if buffer.accepts_any_len() || buffer.capacity() < RDMA_TRANSFER_BYTES_MIN {
            return None;
        }
        if buffer.is_for_engine() {
            // An engine may revoke its memory at any time. Revoking it while the device writes would end the connection
            // for all requests.
            let bounce_buffer = self.bounce_buffer(buffer.capacity())?;
            let remote = bounce_buffer.remote();
            buffer.set_bounce_buffer(bounce_buffer);
            return Some(remote);
        }
        grant_write(&self.domain, buffer).ok()
    }

    /// Returns a bounce buffer of at least `len` bytes, and prefers a free buffer that is already registered.
    fn bounce_buffer(&self, len: usize) -> Option<BounceBuffer> {
        let mut free = self.free_buffers();
        let fitting = free.iter().enumerate().filter(|(_, bounce_buffer)| bounce_buffer.memory.len() >= len);
        let smallest =
            fitting.min_by_key(|(_, bounce_buffer)| bounce_buffer.memory.len()).map(|(index, _)| index);
        if let Some(index) = smallest {
            let bounce_buffer = free.swap_remove(index);
            record_spare_removed(&bounce_buffer);
            return Some(bounce_buffer);
        }
        drop(free);
        BounceBuffer::new(&self.domain, len)
    }

    /// Keeps a bounce buffer for another block. The node must have reported its last write there. In all other cases
    /// the buffer is dropped, which ends the node's permission.
    pub(super) fn recycle(&self, bounce_buffer: BounceBuffer) {
        let len = bounce_buffer.memory.len();
        if SPARE_BYTES.fetch_add(len, Ordering::Relaxed) + len <= CLIENT_RECEIVE_BYTES_MAX {
            self.free_buffers().push(bounce_buffer);
            return;
        }
        SPARE_BYTES.fetch_sub(len, Ordering::Relaxed);
        // The buffers that are kept may have a length that is not needed any more, so that one of them is dropped as
        // well.
        let mut free = self.free_buffers();
        let oldest = (!free.is_empty()).then(|| free.remove(0));
        drop(free);
        oldest.iter().for_each(record_spare_removed);
    }

    #[cfg(test)]
    pub(super) fn spare_bytes(&self) -> usize {
        self.free_buffers().iter().map(|bounce_buffer| bounce_buffer.memory.len()).sum()
    }

    fn free_buffers(&self) -> MutexGuard<'_, Vec<BounceBuffer>> {
        self.free_buffers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Moves a block that the node reports as written to its destination, and returns its crc32. `None` if the
    /// destination was revoked.
    pub(crate) fn take_written_block(&self, incoming: &mut IncomingBlock) -> Option<u32> {
        let len = incoming.payload_len();
        let Some(bounce_buffer) = incoming.buffer().take_bounce_buffer() else { return incoming.checksum() };
        let crc32 = incoming.buffer().copy_from(&bounce_buffer.memory[..len]);
        self.recycle(bounce_buffer);
        crc32
    }

    /// Permits the node's device to read the payload of a put until the node has answered, and returns where it is.
    /// `None` if the payload has to be sent as bytes.
    pub(crate) fn expose_payload(
        &self,
        request_id: u64,
        index: u32,
        payload: &Bytes,
    ) -> Option<RemoteMemory> {
        if payload.len() < RDMA_TRANSFER_BYTES_MIN {
            return None;
        }
        let read_grant = ReadGrant::new(&self.domain, payload.clone()).ok()?;
        let memory = read_grant.remote();
        self.payloads().insert((request_id, index), read_grant);
        Some(memory)
    }

    /// Drops the payloads of blocks that the node has answered, because it no longer reads them.
    pub(crate) fn release_payloads(&self, request_id: u64, done: &PutDone) {
        for entry in &done.entries {
            let released = self.payloads().remove(&(request_id, entry.index));
            // The device deregisters the memory outside the lock.
            drop(released);
        }
    }

    /// Ends all permissions that are kept here, because the connection has ended.
    pub(crate) fn close(&self) {
        let payloads = std::mem::take(&mut *self.payloads());
        drop(payloads);
        let free = std::mem::take(&mut *self.free_buffers());
        free.iter().for_each(record_spare_removed);
    }

    fn payloads(&self) -> MutexGuard<'_, HashMap<(u64, u32), ReadGrant>> {
        self.payloads.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Permits the peer to write into all of a buffer until the buffer is used otherwise, and returns where it is.
#[expect(unsafe_code, reason = "the buffer keeps the memory for as long as the peer may write there")]
fn grant_write(domain: &Arc<ProtectionDomain>, buffer: &mut BlockBuf) -> Result<RemoteMemory, VerbsError> {
    let memory = NonNull::from(buffer.memory_mut(buffer.capacity()));
    // SAFETY: `WriteGrant::new` needs valid memory that nothing else accesses while the grant exists. The buffer drops
    // the grant before it accesses, moves or frees its memory.
    let write_grant = unsafe { WriteGrant::new(domain, memory) }?;
    let remote = write_grant.remote();
    buffer.set_write_grant(write_grant);
    Ok(remote)
}

impl Drop for ExposedMemory {
    /// A block that arrived after the end of the connection may have left a bounce buffer.
    fn drop(&mut self) {
        self.close();
    }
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
