//! The input is the codec's number, four bytes of payload length, and the stored bytes.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let Some((codec, rest)) = input.split_first() else { return };
    let Some((payload_len, stored)) = rest.split_first_chunk::<4>() else { return };
    hearth_store_fuzz::decode(*codec, u32::from_le_bytes(*payload_len), stored);
});
