//! Property: bytes after a valid header decode to the body that the header announces, or to a typed error (INV-WIRE).
//!
//! The input is the kind, four bytes of payload length, and the body.

#![no_main]

use hearth_proto::frame::{Body, FrameKind, Header, VERSION};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let Some((&[kind, a, b, c, d], bytes)) = input.split_first_chunk::<5>() else { return };
    let Some(kind) = FrameKind::from_wire(kind) else { return };
    let (body_len, payload_len) = (bytes.len() as u32, u32::from_le_bytes([a, b, c, d]));
    let body_crc = crc32fast::hash(bytes);
    check_decode(&Header { version: VERSION, kind, request_id: 1, body_len, payload_len, body_crc }, bytes);
});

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
