//! The kernel's effect on an intact block, computed by plain copies without any checks.
//!
//! Benchmarks and engines use it. The checked kernel with its 16,000 threads is so slow that a node would meanwhile spend more CPU
//! time on its idle work than on the blocks.

use std::ptr::with_exposed_provenance_mut;
use std::slice::from_raw_parts_mut;

use super::kernel::Parameters;

/// `PIECES_OFFSET` and `GATHER` in `move_block.cu`.
const PIECES_OFFSET: u64 = 272;
const GATHER: u32 = 1;

/// `Piece` in `move_block.cu`.
#[repr(C)]
struct Piece {
    address: u64,
    start: u32,
    end: u32,
}

/// Does the work of the kernel with plain copies: gathers the pieces of a launch into the block, or scatters the block
/// into them. Then writes the block's CRC-32 to the address of the result. A piece with the address 0 is gathered as
/// zeros, and is not scattered.
///
/// # Safety
/// The parameters refer to valid memory without other users.
pub(super) unsafe fn move_block(parameters: &Parameters) {
    // SAFETY: the caller guarantees this and the following ranges.
    let block: &mut [u8] = unsafe { memory(parameters.block, parameters.len) };
    // SAFETY: as above.
    let pieces: &[Piece] = unsafe { memory(parameters.launch + PIECES_OFFSET, parameters.piece_count) };

    // A block that is shorter than all pieces fills the first ones.
    for piece in pieces.iter().take_while(|piece| piece.start < parameters.len) {
        let end = piece.end.min(parameters.len);
        let in_block = &mut block[piece.start as usize..end as usize];
        if piece.address == 0 {
            if parameters.mode == GATHER {
                in_block.fill(0);
            }
            continue;
        }
        // SAFETY: as above.
        let in_piece = unsafe { memory(piece.address, end - piece.start) };
        if parameters.mode == GATHER {
            in_block.copy_from_slice(in_piece);
        } else {
            in_piece.copy_from_slice(in_block);
        }
    }
    // SAFETY: as above.
    let result: &mut [u32] = unsafe { memory(parameters.result, 1) };
    result[0] = crc32fast::hash(block);
}

/// Returns `count` values at an address as a slice.
///
/// # Safety
/// The address has `count` valid values without other users.
unsafe fn memory<'a, T>(address: u64, count: u32) -> &'a mut [T] {
    // SAFETY: `from_raw_parts_mut` needs valid memory without other users, which the caller guarantees.
    unsafe { from_raw_parts_mut(with_exposed_provenance_mut(address as usize), count as usize) }
}
