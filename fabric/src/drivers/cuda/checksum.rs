//! Host-side support for the GPU kernel's crc32: lookup tables, and the factors that combine chunks. This module does no I/O.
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

/// The generator polynomial of crc32, without its term x^32.
const GENERATOR: u32 = 0xedb8_8320;
/// The polynomial 1.
const ONE: u32 = 1 << 31;
/// The polynomial x.
const X: u32 = ONE >> 1;
/// The generator is primitive, so that x has this order. A negative exponent is therefore a large positive one.
const ORDER: i64 = u32::MAX as i64;

/// Computes the lookup tables with which the GPU kernel calculates a crc32. The kernel reads a block in rows of
/// [`ROW_BYTES`], and each thread handles the same 16 bytes of every row.
///
/// *Shapes*: little-endian words. First comes a 256-word table for each of a thread's 16 bytes, and then one word for each
/// thread.
pub(super) fn kernel_tables() -> Vec<u8> {
    let mut tables = Vec::new();

    // These words advance each value of a byte to the same thread's position in the next row.
    for position in 0..VECTOR_BYTES {
        let factor = shift_factor((ROW_BYTES - position) as i64);
        for byte in 0..=u8::MAX {
            let advanced = multiply(factor, u32::from(byte));
            tables.extend(advanced.to_le_bytes());
        }
    }

    // These factors move each thread's CRC from its position back to the start of the row.
    for thread in 0..GROUP_THREADS {
        let offset_in_row = (thread * VECTOR_BYTES) as i64;
        tables.extend(shift_factor(-offset_in_row).to_le_bytes());
    }
    tables
}

/// Returns the value to which the kernel adds the CRCs of all chunks, so that the result is the crc32 of `len` bytes.
pub(super) fn initial_sum(len: usize) -> u32 {
    // The standard crc32 starts with all bits set, and inverts its result.
    !multiply(shift_factor(len as i64), u32::MAX)
}

/// Fills `factors` with one factor per `chunk_bytes` chunk in a `len`-byte block. The kernel multiplies each chunk's CRC by
/// its factor, which accounts for the bytes after the chunk. The XOR of these products is the block's CRC.
pub(super) fn write_chunk_factors(factors: &mut [u32], chunk_bytes: usize, len: usize) {
    // The kernel pads the last chunk with zeros. The factor of that chunk has a negative exponent, which removes the
    // padding.
    let padded_len = factors.len() * chunk_bytes;
    let mut factor = shift_factor(len as i64 - padded_len as i64);

    // Each earlier chunk ends one chunk further from the end of the block.
    let one_chunk = shift_factor(chunk_bytes as i64);
    for place in factors.iter_mut().rev() {
        *place = factor;
        factor = multiply(one_chunk, factor);
    }
}

/// Returns x^(8 * `bytes`), the factor that extends a CRC by that many zero bytes. A negative number removes zero bytes.
/// The power is computed by repeated squaring.
fn shift_factor(bytes: i64) -> u32 {
    let mut exponent = (8 * bytes).rem_euclid(ORDER);
    let mut square = X;
    let mut power = ONE;
    while exponent > 0 {
        if exponent & 1 == 1 {
            power = multiply(power, square);
        }
        square = multiply(square, square);
        exponent >>= 1;
    }
    power
}

/// Multiplies two polynomials over GF(2) modulo the crc32 generator. In each, the highest bit is the coefficient of x^0.
fn multiply(factor: u32, mut value: u32) -> u32 {
    let mut product = 0;
    for degree in 0..u32::BITS {
        if factor & (ONE >> degree) != 0 {
            product ^= value;
        }

        // The shift multiplies the value by x. A term x^32 is replaced by the other terms of the generator.
        let reaches_degree_32 = value & 1 == 1;
        value >>= 1;
        if reaches_degree_32 {
            value ^= GENERATOR;
        }
    }
    product
}
