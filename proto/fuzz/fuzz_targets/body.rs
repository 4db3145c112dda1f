//! Property: bytes after a valid header decode to the body that the header announces, or to a typed error (INV-WIRE).
//!
//! The input is the kind, four bytes of payload length, and the body.

#![no_main]

use hearth_proto::frame::{Body, FrameKind, Header, VERSION};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let Some((&kind, rest)) = input.split_first() else { return };
    let Some((payload_len, body)) = rest.split_first_chunk::<4>() else { return };
    let Some(kind) = FrameKind::from_wire(kind) else { return };
    let header = Header {
        version: VERSION,
        kind,
        request_id: 1,
        body_len: body.len() as u32,
        payload_len: u32::from_le_bytes(*payload_len),
        body_crc: crc32fast::hash(body),
    };
    check_decode(&header, body);
});

/// Checks that a body which decodes is encoded to the same bytes again.
fn check_decode(header: &Header, bytes: &[u8]) {
    // Readers decode a body only after a valid header.
    let Ok(header) = Header::decode(&header.encode()) else { return };
    if let Ok(body) = Body::decode(&header, bytes) {
        let mut expected = header.encode().to_vec();
        expected.extend_from_slice(bytes);
        let mut encoded = Vec::with_capacity(expected.len());
        body.encode(header.request_id, header.payload_len, &mut encoded);
        assert_eq!(encoded, expected, "a frame has exactly one encoding");
    }
}
