//! The effect of `move_block.ptx`, computed by the CPU without any checks. Benchmarks use it, because during the much slower
//! interpretation the idle work of a node would outweigh that for the blocks.

use std::ptr::with_exposed_provenance_mut;
use std::slice::from_raw_parts_mut;

/// Runs the kernel with its parameters. No piece may have the address 0.
///
/// # Safety
/// The parameters refer to valid memory without other users.
pub(super) unsafe fn move_block(parameters: &[u64]) {
    let [block, pieces, _tables, sums, piece_count, len, chunk_bytes, gathers] = *parameters else {
        panic!("the kernel has eight parameters")
    };
    let memory = |address: u64, len: u64| {
        // SAFETY: `from_raw_parts_mut` needs valid memory without other users, which the caller guarantees.
        unsafe { from_raw_parts_mut(with_exposed_provenance_mut::<u8>(address as usize), len as usize) }
    };
    let number = |bytes: &[u8]| bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte));
    for piece in memory(pieces, 16 * piece_count).chunks(16) {
        let (address, start) = (number(&piece[..8]), number(&piece[8..12]));
        let piece_len = number(&piece[12..]).min(len).saturating_sub(start);
        let (to, from) = if gathers == 0 { (address, block + start) } else { (block + start, address) };
        memory(to, piece_len).copy_from_slice(memory(from, piece_len));
    }
    for (group, chunk) in (0..).zip(memory(block, len).chunks(chunk_bytes as usize)) {
        // The sum of a group is the CRC of its padded chunk, without the inversions of the standard crc32.
        let mut crc = crc32fast::Hasher::new_with_initial(u32::MAX);
        crc.update(chunk);
        crc.update(&vec![0; chunk_bytes as usize - chunk.len()]);
        memory(sums + 4 * group, 4).copy_from_slice(&(!crc.finalize()).to_le_bytes());
    }
}
