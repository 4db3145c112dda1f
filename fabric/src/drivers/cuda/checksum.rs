//! The host's part of the crc32 that the kernel computes: its tables, and the factors that combine its chunks. Pure.
//!
//! A CRC is a polynomial over GF(2) modulo the generator, with the coefficient of x^0 in the highest bit. Appending `n`
//! zero bytes to a message multiplies its CRC by x^(8n).
//!
//! *Source*: Kadatch and Jenkins, "Everything we know about CRC but afraid to forget", 2010, sections 3 and 4.

/// Threads of one group.
pub(super) const GROUP_THREADS: usize = 256;
/// Bytes that a thread handles at a time.
const VECTOR_BYTES: usize = 16;
/// Bytes that a group handles at a time.
pub(super) const ROW_BYTES: usize = GROUP_THREADS * VECTOR_BYTES;

const GENERATOR: u32 = 0xedb8_8320;
const ONE: u32 = 1 << 31;
/// The generator is primitive, so that x has this order. A negative exponent is therefore a large positive one.
const ORDER: i64 = u32::MAX as i64;

/// Returns the tables that the kernel reads.
///
/// *Shapes*: little-endian words. For each of a thread's 16 bytes there are 256, which advance a value of that byte to the
/// same thread's position in the next row. One for each thread follows, which moves its position to the start of the row.
pub(super) fn kernel_tables() -> Vec<u8> {
    let slices = (0..VECTOR_BYTES).flat_map(|position| {
        let factor = shift_factor((ROW_BYTES - position) as i64);
        (0..=u32::from(u8::MAX)).map(move |byte| multiply(factor, byte))
    });
    let factors = (0..GROUP_THREADS).map(|thread| shift_factor(-((thread * VECTOR_BYTES) as i64)));
    slices.chain(factors).flat_map(u32::to_le_bytes).collect()
}

/// Returns the value to which the kernel adds the CRCs of all chunks, so that the result is the crc32 of `len` bytes.
pub(super) fn initial_sum(len: usize) -> u32 {
    // The standard crc32 starts with all bits set, and inverts its result.
    !multiply(shift_factor(len as i64), u32::MAX)
}

/// Writes a factor for each chunk of a block of `len` bytes. It moves the chunk's CRC to the end of the block. The last
/// chunk is padded with zeros, so its CRC moves back.
pub(super) fn write_chunk_factors(factors: &mut [u32], chunk_bytes: usize, len: usize) {
    let one_chunk = shift_factor(chunk_bytes as i64);
    let mut factor = shift_factor(len as i64 - (factors.len() * chunk_bytes) as i64);
    for place in factors.iter_mut().rev() {
        *place = factor;
        factor = multiply(one_chunk, factor);
    }
}

/// Returns x^(8 * `bytes`).
fn shift_factor(bytes: i64) -> u32 {
    let (mut exponent, mut square, mut power) = ((8 * bytes).rem_euclid(ORDER), ONE >> 1, ONE);
    while exponent > 0 {
        if exponent & 1 == 1 {
            power = multiply(power, square);
        }
        (exponent, square) = (exponent >> 1, multiply(square, square));
    }
    power
}

fn multiply(factor: u32, mut value: u32) -> u32 {
    let mut product = 0;
    for bit in (0..u32::BITS).rev() {
        product ^= value & ((factor >> bit) & 1).wrapping_neg();
        value = (value >> 1) ^ (GENERATOR & (value & 1).wrapping_neg());
    }
    product
}
