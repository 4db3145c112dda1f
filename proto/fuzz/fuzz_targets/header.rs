//! Property: 32 bytes decode to a header within the bounds of its kind, or to a typed error (INV-WIRE).

#![no_main]

use hearth_proto::frame::{Header, MAGIC, VERSION};
use hearth_proto::limits::{BLOCK_BYTES_MAX, FRAME_BODY_BYTES_MAX, FRAME_HEADER_BYTES};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: [u8; FRAME_HEADER_BYTES]| {
    check_decode(&bytes);
    // Decode the bytes again with a valid magic, version and checksum, which mutations hardly ever produce.
    let mut sealed = bytes;
    sealed[0..4].copy_from_slice(&MAGIC.to_le_bytes());
    sealed[4..6].copy_from_slice(&VERSION.to_le_bytes());
    let crc = crc32fast::hash(&sealed[..28]);
    sealed[28..32].copy_from_slice(&crc.to_le_bytes());
    check_decode(&sealed);
});

/// Checks that a header which decodes has lengths within the limits, and is encoded to the same bytes again.
fn check_decode(bytes: &[u8; FRAME_HEADER_BYTES]) {
    if let Ok(header) = Header::decode(bytes) {
        assert_eq!(header.encode(), *bytes, "a header has exactly one encoding");
        assert!(header.body_len as usize <= FRAME_BODY_BYTES_MAX);
        assert!(header.payload_len as usize <= BLOCK_BYTES_MAX);
    }
}
