//! Fuzzing of the store's disk formats: decodes arbitrary bytes (INV-BYTES, INV-WIRE).
//!
//! The formats are private to the store, so this crate compiles their files again. A dependency on the store
//! would require public formats, and would compile RocksDB with the fuzzer's instrumentation.

#![allow(dead_code, unused_imports)] // Of the store's files, only the encoders and decoders are used.

#[path = "../../src/nvme/format/codec/mod.rs"]
mod codec;
#[path = "../../src/nvme/format/entry.rs"]
mod entry;
#[path = "../../src/eviction/queue_kind.rs"]
mod eviction;
#[path = "../../src/nvme/format/footer.rs"]
mod footer;
#[path = "../../src/nvme/format/superblock.rs"]
mod superblock;

use std::cell::RefCell;

use codec::{Codec, Lz4Encoder};
use entry::{BlockEntry, ExtentEntry};
use footer::{FOOTER_BYTES, Footer};
use hearth_proto::limits::SUPERBLOCK_BYTES;
use superblock::Superblock;

const MAGIC_AND_VERSION_BYTES: usize = 10;
const CRC_BYTES: usize = 4;
/// Maximum length of a decoded payload: four pieces of lz4 and a part of a fifth.
const PAYLOAD_BYTES_MAX: usize = 300_000;

/// Checks that arbitrary bytes are either refused or the only encoding of a footer.
pub fn footer(bytes: &[u8]) {
    let bytes = padded::<FOOTER_BYTES>(bytes);
    for bytes in [bytes, sealed(bytes, b"HRTHFOOT\x01\0")] {
        if let Ok(footer) = Footer::decode(&bytes) {
            assert_eq!(footer.encode(), bytes, "a footer has one encoding");
        }
    }
}

/// Checks that arbitrary bytes are either refused or the only encoding of a superblock.
pub fn superblock(bytes: &[u8]) {
    let bytes = padded::<SUPERBLOCK_BYTES>(bytes);
    for bytes in [bytes, sealed(bytes, b"HRTHSLAB\x01\0")] {
        if let Ok(superblock) = Superblock::decode(&bytes) {
            assert_eq!(superblock.encode(), bytes, "a superblock has one encoding");
        }
    }
}

/// Checks that an arbitrary key and value are either refused or the only encoding of an index entry.
pub fn entry(key: &[u8], value: &[u8]) {
    if let Some(entry) = BlockEntry::decode(key, value) {
        assert_eq!(BlockEntry::key_of(&entry.id), key, "a block has one key");
        assert_eq!(entry.value(), value, "a block's entry has one encoding");
    }
    if let Some(entry) = ExtentEntry::decode(key, value) {
        assert_eq!(entry.key(), key, "an extent has one key");
        assert_eq!(entry.value(), value, "an extent's entry has one encoding");
    }
}

/// Checks that arbitrary bytes are either refused or decode to one payload of the requested length. Then checks the
/// compression of that payload, and of the bytes themselves.
pub fn decode(codec: u8, len: u32, bytes: &[u8]) {
    let Some(codec) = Codec::from_number(codec) else { return };
    let len = len as usize % PAYLOAD_BYTES_MAX;

    // The buffers differ in every byte, so a byte that decoding leaves unchanged makes the results differ.
    let mut payload = vec![0x00; len];
    let mut second_payload = vec![0xff; len];
    if codec::decode(codec, bytes, &mut payload).is_ok() {
        codec::decode(codec, bytes, &mut second_payload).expect("decoding is deterministic");
        assert_eq!(payload, second_payload, "decoding replaces every byte of the buffer");
        check_round_trip(&payload, bytes.len());
    }

    check_round_trip(bytes, len);
}

/// Checks that a payload survives compression, and that its stored bytes are not also a payload of `other_len` bytes.
fn check_round_trip(payload: &[u8], other_len: usize) {
    thread_local! {
        // One encoder for all inputs, as in a store: its buffers must not carry bytes from one block to
        // another.
        static ENCODER: RefCell<Lz4Encoder> = RefCell::new(Lz4Encoder::new());
    }

    // Each piece has a header, and pieces are short only at the end.
    let stored_len_max = payload.len() + payload.len() / 4_096 + 64;
    let stored =
        ENCODER.with_borrow_mut(|encoder| encoder.encode(payload, stored_len_max).map(<[u8]>::to_vec));
    let stored = stored.expect("the limit allows for the headers");

    let mut decoded = vec![0xee; payload.len()];
    codec::decode(Codec::Lz4, &stored, &mut decoded).expect("encoded bytes decode");
    assert_eq!(decoded, payload, "a payload survives compression");

    decoded.resize(other_len, 0);
    let other_result = codec::decode(Codec::Lz4, &stored, &mut decoded);
    assert!(other_result.is_err() || other_len == payload.len(), "stored bytes decode to one length");
}

/// Truncates `bytes` to `N` bytes, or appends zeros.
fn padded<const N: usize>(bytes: &[u8]) -> [u8; N] {
    let mut padded = [0; N];
    let len = bytes.len().min(N);
    padded[..len].copy_from_slice(&bytes[..len]);
    padded
}

/// Sets the magic, the version and the crc, which mutations cannot find.
fn sealed<const N: usize>(mut bytes: [u8; N], header: &[u8; MAGIC_AND_VERSION_BYTES]) -> [u8; N] {
    bytes[..MAGIC_AND_VERSION_BYTES].copy_from_slice(header);
    let (body, crc) = bytes.split_at_mut(N - CRC_BYTES);
    crc.copy_from_slice(&crc32fast::hash(body).to_le_bytes());
    bytes
}
