//! Completes received blocks: in batches if they come from shared memory, or after a kernel has placed and verified them
//! on a GPU.

use std::sync::Arc;

use super::state::SharedState;
use crate::buffer::BlockBuf;
use crate::connection::io::parallel::PARALLEL_BYTES_MIN;
use crate::gpu::{ArrivedBlock, BlockOrigin, GpuPath, GpuTarget};
use crate::session::IncomingBlock;

/// Bytes of blocks that are received from shared memory before they are delivered together.
const DELIVERY_BATCH_BYTES: usize = 512 << 10;

/// Bytes of leases that are held back and returned together while more blocks arrive.
const LEASE_RETURN_BYTES: usize = 4 << 20;

/// Blocks received from shared memory while more of them are announced. They are delivered together, and their leases
/// are returned together, because waking the caller and the node takes about as long as copying a small block.
#[derive(Default)]
pub(super) struct DeliveryBatch {
    blocks: Vec<ReceivedBlock>,
    /// Payload bytes of `blocks`.
    payload_bytes: usize,
    /// Bytes of the leases that are held back.
    leased_bytes: usize,
}

/// A block whose payload is in its buffer, with the checksum that was computed from these bytes.
struct ReceivedBlock {
    incoming: IncomingBlock,
    crc32: u32,
}

impl DeliveryBatch {
    /// Whether the batch has enough bytes to be delivered now, although the frames of more blocks have arrived.
    pub(super) fn is_full(&self) -> bool {
        self.payload_bytes >= DELIVERY_BATCH_BYTES
    }

    /// Delays returning a `len`-byte lease to the node, so that several leases share one frame. Call this before the lease is
    /// dropped.
    pub(super) fn hold_lease(&mut self, state: &SharedState, len: usize) {
        if self.leased_bytes == 0 {
            state.returns.hold();
        }
        self.leased_bytes += len;
    }

    /// Adds a block whose payload is in its buffer and has the checksum `crc32`.
    pub(super) fn push(&mut self, incoming: IncomingBlock, crc32: u32) {
        self.payload_bytes += incoming.payload_len();
        self.blocks.push(ReceivedBlock { incoming, crc32 });
    }

    /// Completes the blocks of the batch, which passes them to their callers. Also returns the delayed leases to the node
    /// if they have reached [`LEASE_RETURN_BYTES`].
    pub(super) fn deliver(&mut self, state: &SharedState) {
        if !self.blocks.is_empty() {
            let mut session = state.session();
            for block in self.blocks.drain(..) {
                session.finish_block(block.incoming, block.crc32);
            }
        }
        self.payload_bytes = 0;

        if self.leased_bytes >= LEASE_RETURN_BYTES {
            self.return_leases(state);
        }
    }

    /// Completes the blocks of the batch, and returns all delayed leases to the node. The reader task calls this before
    /// it may have to wait for input.
    pub(super) fn flush(&mut self, state: &SharedState) {
        self.deliver(state);
        if self.leased_bytes > 0 {
            self.return_leases(state);
        }
    }

    /// Lets the writer task send the leases that [`Self::hold_lease`] has delayed.
    fn return_leases(&mut self, state: &SharedState) {
        self.leased_bytes = 0;
        state.returns.release();
    }
}

/// Completes a block with `copy`, which fills its buffer and returns the checksum, or `None` if no caller awaits it. A large
/// block is copied in a separate task, which exits after the copy.
pub(super) fn deliver_to_host(
    state: &Arc<SharedState>,
    mut incoming: IncomingBlock,
    copy: impl FnOnce(&mut BlockBuf) -> Option<u32> + Send + 'static,
) {
    let is_long = incoming.payload_len() >= PARALLEL_BYTES_MIN;
    let state = Arc::clone(state);
    let deliver = move || {
        if let Some(crc32) = copy(incoming.buffer()) {
            state.session().finish_block(incoming, crc32);
        }
    };
    if is_long {
        tokio::spawn(async move { deliver() });
    } else {
        deliver();
    }
}

/// Queues a received block for copying into the GPU memory `target`, and returns without waiting. The GPU's host thread later
/// completes the block with the checksum that the kernel has computed. If the get has already finished, the block is dropped.
///
/// `path` is how the block arrived. It is recorded for statistics and GPU path health.
pub(super) fn deliver_to_gpu(
    state: &Arc<SharedState>,
    mut incoming: IncomingBlock,
    target: GpuTarget,
    block: ArrivedBlock,
    path: GpuPath,
) {
    incoming.buffer().set_gpu_path(path);
    let len = incoming.payload_len();
    let origin = BlockOrigin { crc32: incoming.crc32(), path, paths: Arc::clone(target.gpu().paths()) };
    let callback_state = Arc::clone(state);

    // The lock is held from the check until the block is queued, so the get cannot finish in between. The GPU places blocks
    // in queue order, so this block cannot overwrite a later get's block in the same memory (INV-FENCE).
    let session = state.session();
    if !session.is_wanted(&incoming) {
        return;
    }
    let refused_job = target.place(block, len, Some(origin), move |placed| match placed {
        Ok(Some(crc32)) => callback_state.session().finish_block(incoming, crc32),
        // No caller awaits a block whose destination the engine has revoked, or whose lease has ended.
        Ok(None) => {}
        Err(error) => {
            tracing::debug!(%error, "fabric: a block could not be placed on the GPU");
            callback_state.session().fail_block(incoming, error.status());
        }
    });
    drop(session);

    // Refusing the job runs the callback, which takes the session's lock.
    if let Some(job) = refused_job {
        job.refuse();
    }
}
