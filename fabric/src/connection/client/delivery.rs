//! Completes received blocks: at once, or after a kernel has placed and verified them on a GPU.

use std::sync::Arc;

use super::state::SharedState;
use crate::gpu::{ArrivedBlock, GpuPath, GpuTarget};
use crate::session::IncomingBlock;

/// Completes blocks whose payloads are in their buffers, each with its computed checksum.
pub(super) fn deliver_blocks(state: &SharedState, blocks: impl Iterator<Item = (IncomingBlock, u32)>) {
    let mut session = state.session();
    blocks.for_each(|(incoming, crc32)| session.finish_block(incoming, crc32));
}

/// Passes a block to its GPU, and completes it with the checksum that the kernel computes.
pub(super) fn deliver_to_gpu(
    state: &Arc<SharedState>,
    mut incoming: IncomingBlock,
    target: GpuTarget,
    block: ArrivedBlock,
    path: GpuPath,
) {
    incoming.buffer().set_gpu_path(path);
    let (len, paths, callback_state) =
        (incoming.payload_len(), Arc::clone(target.gpu().paths()), Arc::clone(state));
    let session = state.session();
    if !session.is_wanted(&incoming) {
        return;
    }
    // The block is queued under the session's lock. It therefore precedes the blocks of any get that follows the end of
    // its own (INV-FENCE).
    let refused = target.place(block, len, Some(incoming.crc32()), move |placed| match placed {
        Ok(Some(crc32)) => {
            paths.record(path, len, incoming.has_checksum(crc32));
            callback_state.session().finish_block(incoming, crc32);
        }
        // No caller awaits a block whose destination the engine has revoked, or whose lease has ended.
        Ok(None) => {}
        Err(error) => {
            tracing::debug!(%error, "fabric: a block could not be placed on the GPU");
            callback_state.session().fail_block(incoming, error.status());
        }
    });
    drop(session);
    if let Some(job) = refused {
        job.refuse();
    }
}
