//! Completes received blocks: at once, or after copying them to a GPU.

use std::sync::Arc;

use super::state::SharedState;
use crate::gpu::{ArrivedBlock, GpuError, GpuTarget};
use crate::session::IncomingBlock;

/// Completes blocks whose payloads have arrived, each with its computed checksum. Blocks for a GPU complete after they
/// were copied there.
pub(super) fn deliver_blocks(state: &Arc<SharedState>, blocks: impl Iterator<Item = (IncomingBlock, u32)>) {
    let mut refused = Vec::new();
    let mut session = state.session();
    for (mut incoming, crc32) in blocks {
        let len = incoming.payload_len();
        let is_wanted = session.is_wanted(&incoming, crc32);
        let Some((block, target)) = is_wanted.then(|| incoming.buffer().take_for_gpu(len)).flatten() else {
            session.finish_block(incoming, crc32);
            continue;
        };
        let (callback_state, callback_target) = (Arc::clone(state), target.clone());
        let on_copied = move |block, copied| {
            finish_gpu_copy(&callback_state, incoming, crc32, block, &callback_target, copied);
        };
        // The copy is submitted under the session's lock. A caller that abandons the request can then wait for all its
        // copies (INV-FENCE).
        refused.extend(target.upload(block, on_copied).err());
    }
    drop(session);
    refused.into_iter().for_each(|refused| refused.notify());
}

/// Completes a block after its copy to the GPU has ended or failed.
fn finish_gpu_copy(
    state: &SharedState,
    incoming: IncomingBlock,
    crc32: u32,
    block: ArrivedBlock,
    target: &GpuTarget,
    copied: Result<(), GpuError>,
) {
    let was_current = block.is_current();
    drop(block);
    match copied {
        // No caller awaits a block whose lease ended during the copy, or whose destination the engine has revoked.
        Ok(()) if !was_current || target.is_revoked() => {}
        Ok(()) => state.session().finish_block(incoming, crc32),
        Err(error) => {
            tracing::debug!(%error, "fabric: a block could not be copied to the GPU");
            state.session().fail_block(incoming, error.status());
        }
    }
}
