//! Payload compression on NVMe: codec ids and byte formats.
//!
//! ```text
//! Raw        the payload
//! Lz4        pieces of 64 KiB of the payload, the last one shorter
//!
//! piece      u32, little-endian: the stored length, with the top bit set if the piece is stored as it is;
//!            then that number of bytes: the piece itself, or an lz4 block, which is shorter
//! ```
//!
//! The codecs have no checksums: the record footer holds the payload crc, which readers verify after decoding (INV-BYTES).

#[cfg(test)]
mod tests;

use lz4_flex::block::{
    CompressTable, DecompressError, compress_into_with_table, decompress_into, get_maximum_output_size,
};

/// Piece length. It equals the lz4 window, beyond which lz4 finds no matches.
const PIECE_BYTES: usize = 64 << 10;
const PIECE_HEADER_BYTES: usize = 4;
/// Set in the header of an uncompressed piece. Without this flag, the stored bytes would also decode to a payload with a
/// different length, namely the lz4 block's length.
const PLAIN: u32 = 1 << 31;
/// lz4 must save at least 1/N of a piece, where N is this value. Otherwise the piece is stored uncompressed, because
/// copying is faster than decompressing.
const PIECE_SAVING_DIVISOR: usize = 16;

const _: () = assert!(PIECE_BYTES < PLAIN as usize);

/// Whether blocks are compressed before they are written to NVMe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Compression {
    /// Blocks are stored as they are. The default, because lz4 saves nothing on blocks full of bf16, fp16 or
    /// fp8 numbers.
    #[default]
    Off,
    /// Every block is compressed with lz4. A block that does not shrink is stored as it is.
    Lz4,
}

/// The encoding of a record's stored bytes.
///
/// *Invariants*: records contain the numbers, so a number never changes its meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Codec {
    /// The payload as it is.
    Raw = 0,
    /// Pieces of the payload, each compressed with lz4 if that makes it shorter.
    Lz4 = 1,
}

impl Codec {
    /// All codecs, in the order of their numbers.
    pub(crate) const ALL: [Self; 2] = [Self::Raw, Self::Lz4];

    /// The number that stands for the codec in a record.
    pub(crate) const fn number(self) -> u8 {
        self as u8
    }

    /// The codec with this number; `None` if this version has none.
    pub(crate) fn from_number(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number)).copied()
    }
}

/// Compresses payloads as [`Codec::Lz4`] and reuses its buffers.
pub(crate) struct Lz4Encoder {
    /// The stored bytes of the latest payload.
    stored: Vec<u8>,
    /// The lz4 block of the latest piece.
    packed: Box<[u8]>,
    table: CompressTable,
}

impl Lz4Encoder {
    pub(crate) fn new() -> Self {
        Self {
            stored: Vec::new(),
            packed: vec![0; get_maximum_output_size(PIECE_BYTES)].into_boxed_slice(),
            // The large table hashes five bytes instead of four: fewer, longer matches, which decode faster.
            table: CompressTable::large(),
        }
    }

    /// Overwrites the buffers with zeros, so that no bytes of an erased block stay in the encoder.
    pub(crate) fn erase(&mut self) {
        self.stored.clear();
        // The spare capacity may hold bytes of an earlier, longer payload.
        self.stored.resize(self.stored.capacity(), 0);
        self.packed.fill(0);
    }

    /// Compresses `payload` piece by piece, and returns the bytes to store in its record. Returns `None` as soon as they
    /// would exceed `len_max`.
    pub(crate) fn encode(&mut self, payload: &[u8], len_max: usize) -> Option<&[u8]> {
        self.stored.clear();
        for piece in payload.chunks(PIECE_BYTES) {
            let packed_len = compress_into_with_table(piece, &mut self.packed, &mut self.table)
                .expect("the buffer has the length that lz4 requires");
            let saving_min = piece.len().div_ceil(PIECE_SAVING_DIVISOR);
            let is_plain = packed_len + saving_min > piece.len();
            let bytes = if is_plain { piece } else { &self.packed[..packed_len] };
            if self.stored.len() + PIECE_HEADER_BYTES + bytes.len() > len_max {
                return None;
            }

            let mut header = u32::try_from(bytes.len()).expect("a piece is shorter than 2 GiB");
            if is_plain {
                header |= PLAIN;
            }
            self.stored.extend_from_slice(&header.to_le_bytes());
            self.stored.extend_from_slice(bytes);
        }
        Some(&self.stored)
    }
}

/// Why stored bytes are not a payload of the expected length: they are damaged, or no encoder wrote them. The
/// caller treats the block as lost.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("a raw payload of {expected} bytes has {stored} stored bytes")]
    RawLength { stored: usize, expected: usize },
    #[error("the stored bytes end within a piece")]
    Truncated,
    #[error("a piece of {piece} bytes claims {claimed} stored bytes")]
    PieceLength { claimed: usize, piece: usize },
    #[error("a piece is not an lz4 block")]
    Lz4(#[source] DecompressError),
    #[error("a piece decodes to {decoded} bytes and should decode to {expected}")]
    DecodedLength { decoded: usize, expected: usize },
    #[error("{0} bytes follow the last piece")]
    Trailing(usize),
}

/// Fills `payload` from a record's stored bytes.
///
/// *Errors*: `stored`, which may be any bytes, does not encode exactly `payload.len()` bytes. The content of
/// `payload` is then unspecified.
pub(crate) fn decode(codec: Codec, stored: &[u8], payload: &mut [u8]) -> Result<(), DecodeError> {
    let mut rest = stored;
    match codec {
        Codec::Raw => {
            let Some((bytes, trailing)) = stored.split_at_checked(payload.len()) else {
                return Err(DecodeError::RawLength { stored: stored.len(), expected: payload.len() });
            };
            payload.copy_from_slice(bytes);
            rest = trailing;
        }
        Codec::Lz4 => {
            for piece in payload.chunks_mut(PIECE_BYTES) {
                rest = decode_piece(rest, piece)?;
            }
        }
    }
    if rest.is_empty() { Ok(()) } else { Err(DecodeError::Trailing(rest.len())) }
}

/// Fills `piece` from the start of `stored` and returns the bytes that follow.
fn decode_piece<'a>(stored: &'a [u8], piece: &mut [u8]) -> Result<&'a [u8], DecodeError> {
    let (header, rest) = stored.split_first_chunk::<PIECE_HEADER_BYTES>().ok_or(DecodeError::Truncated)?;
    let header = u32::from_le_bytes(*header);
    let is_plain = header & PLAIN != 0;
    let stored_len = (header & !PLAIN) as usize;
    // The encoder stores an lz4 block only if it is shorter than the piece.
    let is_valid_len = if is_plain { stored_len == piece.len() } else { stored_len < piece.len() };
    if !is_valid_len {
        return Err(DecodeError::PieceLength { claimed: stored_len, piece: piece.len() });
    }

    let (bytes, rest) = rest.split_at_checked(stored_len).ok_or(DecodeError::Truncated)?;
    if is_plain {
        piece.copy_from_slice(bytes);
        return Ok(rest);
    }
    let decoded_len = decompress_into(bytes, piece).map_err(DecodeError::Lz4)?;
    if decoded_len != piece.len() {
        return Err(DecodeError::DecodedLength { decoded: decoded_len, expected: piece.len() });
    }
    Ok(rest)
}
