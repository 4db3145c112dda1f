//! Conversion and validation of arguments from C.

use std::ffi::{CStr, c_char};
use std::slice;
use std::sync::Arc;

use hearth_ffi::JobRequest;
use hearth_proto::{Layout, PrefixHash};

use crate::error::InputError;
use crate::memory::{EngineMemory, ReadAccess};
use crate::{hearth_block, hearth_client, hearth_layout};

/// Reads a string. NULL is an empty one.
///
/// # Safety
/// `start` is NULL or points to a string that ends with NUL and does not change during `'a`.
pub(crate) unsafe fn read_text<'a>(start: *const c_char, what: &'static str) -> Result<&'a str, InputError> {
    if start.is_null() {
        return Ok("");
    }
    // SAFETY: the caller guarantees a valid string.
    unsafe { CStr::from_ptr(start) }.to_str().map_err(|_| InputError::Text(what))
}

/// Reads an array; `None` if `start` is NULL and `count` is not zero.
///
/// # Safety
/// If `start` is not NULL, it points to `count` elements that do not change during `'a`.
unsafe fn read_slice<'a, T>(start: *const T, count: usize) -> Option<&'a [T]> {
    match (start.is_null(), count) {
        (_, 0) => Some(&[]),
        (true, _) => None,
        // SAFETY: the caller guarantees `count` valid elements.
        (false, _) => Some(unsafe { slice::from_raw_parts(start, count) }),
    }
}

/// # Safety
/// The pointers in the layout are valid.
pub(crate) unsafe fn read_layout(layout: &hearth_layout) -> Result<Layout, InputError> {
    // SAFETY: the caller guarantees valid pointers.
    let read = |start, what| unsafe { read_text(start, what) }.map(str::to_owned);
    // SAFETY: as above.
    let shape = unsafe { read_slice(layout.shape, layout.dimensions) }.ok_or(InputError::Null("shape"))?;
    Ok(Layout {
        model: read(layout.model, "model")?,
        revision: read(layout.revision, "revision")?,
        dtype: read(layout.dtype, "dtype")?,
        block_tokens: layout.block_tokens,
        tensor_parallel: (layout.tensor_rank, layout.tensor_ranks),
        pipeline_parallel: (layout.pipeline_rank, layout.pipeline_ranks),
        shape: shape.to_vec(),
        page_order: read(layout.page_order, "page_order")?,
    })
}

/// # Safety
/// `client` is open, and the blocks and their hashes are readable.
pub(crate) unsafe fn read_request<'a>(
    client: *const hearth_client,
    blocks: *const hearth_block,
    count: usize,
    deadline_ms: u64,
) -> Result<(&'a hearth_client, JobRequest, &'a [hearth_block]), InputError> {
    // SAFETY: the caller guarantees an open client.
    let client = unsafe { client.as_ref() }.ok_or(InputError::Null("client"))?;
    // SAFETY: the caller guarantees `count` readable blocks.
    let blocks = unsafe { read_slice(blocks, count) }.ok_or(InputError::Null("blocks"))?;
    let mut hashes = Vec::with_capacity(blocks.len());
    for (index, block) in blocks.iter().enumerate() {
        // SAFETY: the caller guarantees readable hashes.
        let hash = unsafe { read_slice(block.hash, block.hash_len) }
            .ok_or(InputError::Block(index, "hash is NULL"))?;
        hashes.push(PrefixHash::new(hash)?);
    }
    Ok((client, JobRequest::new(client.layout, hashes, deadline_ms)?, blocks))
}

/// Returns the memory of each block.
///
/// # Safety
/// The arrays of pieces are readable. The pieces fulfill the conditions of [`EngineMemory::new`].
pub(crate) unsafe fn block_memory(
    client: &hearth_client,
    blocks: &[hearth_block],
    access: &Arc<ReadAccess>,
) -> Result<Vec<EngineMemory>, InputError> {
    let registered = client.gpu_memory.read();
    let memory_of = |(index, block): (usize, &hearth_block)| {
        let refuse = |why| Err(InputError::Block(index, why));
        // SAFETY: the caller guarantees a readable array of pieces.
        let Some(pieces) = (unsafe { read_slice(block.pieces, block.piece_count) }) else {
            return refuse("pieces is NULL");
        };
        if pieces.iter().any(|piece| piece.start.is_null()) {
            return refuse("the start of a piece is NULL");
        }
        let total = pieces.iter().try_fold(0_usize, |total, piece| total.checked_add(piece.len));
        if total.is_none_or(|total| total == 0) {
            return refuse("the total length of its pieces is zero or overflows size_t");
        }
        let pieces = pieces.iter().map(|piece| (piece.start, piece.len)).collect();
        // SAFETY: the caller guarantees the conditions of `EngineMemory::new`.
        let memory = unsafe { EngineMemory::new(pieces, access, &registered) };
        memory.map_err(|error| InputError::Other(format!("block {index}: {error}")))
    };
    blocks.iter().enumerate().map(memory_of).collect()
}
