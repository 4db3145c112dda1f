//! Round trips, golden bytes, and stored bytes that no encoder wrote.

use hearth_proto::BlockKey;
use proptest::prelude::*;

use super::*;

/// Encodes without a limit.
fn encoded(codec: Codec, payload: &[u8]) -> Vec<u8> {
    match codec {
        Codec::Raw => payload.to_vec(),
        Codec::Lz4 => Lz4Encoder::new().encode(payload, usize::MAX).expect("there is no limit").to_vec(),
    }
}

fn decoded(codec: Codec, stored: &[u8], len: usize) -> Result<Vec<u8>, DecodeError> {
    let mut payload = vec![0xdd; len];
    decode(codec, stored, &mut payload).map(|()| payload)
}

fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut key = [0; 32];
    key[..8].copy_from_slice(&seed.to_le_bytes());
    let mut bytes = vec![0; len];
    hearth_content::fill(&BlockKey(key), &mut bytes);
    bytes
}

/// Bytes as blocks have them: runs, noise and repetition, cut to any length.
fn payload() -> impl Strategy<Value = Vec<u8>> {
    let part = prop_oneof![
        (any::<u8>(), 1..90_000_usize).prop_map(|(byte, len)| vec![byte; len]),
        (any::<u64>(), 1..20_000_usize).prop_map(|(seed, len)| noise(seed, len)),
        (prop::collection::vec(any::<u8>(), 1..40), 1..2_000_usize)
            .prop_map(|(word, times)| word.repeat(times)),
    ];
    prop::collection::vec(part, 0..5).prop_map(|parts| parts.concat())
}

fn codec() -> impl Strategy<Value = Codec> {
    prop::sample::select(&Codec::ALL[..])
}

proptest! {
    #[test]
    fn payloads_round_trip_through_every_codec(payload in payload()) {
        for codec in Codec::ALL {
            let stored = encoded(codec, &payload);
            prop_assert_eq!(&decoded(codec, &stored, payload.len()).unwrap(), &payload);
        }
    }

    #[test]
    fn encoded_payloads_respect_the_limit(payload in payload(), part in 0.0..1.0_f64) {
        let mut encoder = Lz4Encoder::new();
        let stored = encoded(Codec::Lz4, &payload);
        prop_assert_eq!(encoder.encode(&payload, stored.len()), Some(&stored[..]));
        let limit = (stored.len() as f64 * part) as usize;
        if limit < stored.len() {
            prop_assert_eq!(encoder.encode(&payload, limit), None);
        }
    }

    #[test]
    fn other_payload_lengths_are_refused(payload in payload(), codec in codec(), by in 1..70_000_usize) {
        let stored = encoded(codec, &payload);
        prop_assert!(decoded(codec, &stored, payload.len() + by).is_err());
        if let Some(len) = payload.len().checked_sub(by) {
            prop_assert!(decoded(codec, &stored, len).is_err());
        }
        let cut = stored.len().saturating_sub(by);
        if cut < stored.len() {
            prop_assert!(decoded(codec, &stored[..cut], payload.len()).is_err());
        }
    }

    #[test]
    fn damaged_bytes_never_panic(
        payload in payload(),
        codec in codec(),
        damage in prop::collection::vec((any::<prop::sample::Index>(), 1..=255_u8), 1..20),
    ) {
        let mut stored = encoded(codec, &payload);
        if !stored.is_empty() {
            for (at, flip) in damage {
                let at = at.index(stored.len());
                stored[at] ^= flip;
            }
            // The result is not defined: the crc in the footer detects the damage.
            let _ = decoded(codec, &stored, payload.len());
        }
    }

    #[test]
    fn decoding_anything_never_panics(
        stored in prop::collection::vec(any::<u8>(), 0..300), codec in codec(), len in 0..200_000_usize,
    ) {
        if let Ok(payload) = decoded(codec, &stored, len) {
            let again = encoded(codec, &payload);
            prop_assert_eq!(decoded(codec, &again, len).unwrap(), payload);
        }
    }
}

#[test]
fn codec_numbers_are_stable() {
    let numbers: Vec<u8> = Codec::ALL.into_iter().map(Codec::number).collect();
    assert_eq!(numbers, [0, 1]);
    for number in 0..=u8::MAX {
        let known = Codec::from_number(number);
        assert_eq!(known.map(Codec::number), (number < 2).then_some(number));
    }
}

#[test]
fn lengths_near_piece_boundaries_round_trip() {
    let pattern: Vec<u8> = (0..3 * PIECE_BYTES).map(|at| (at / 7) as u8).collect();
    let near = |len: usize| [len - 2, len - 1, len, len + 1, len + 2];
    let lens = [0, 1, 2, 3, 5].into_iter().chain(near(PIECE_BYTES)).chain(near(2 * PIECE_BYTES));
    for len in lens {
        for codec in Codec::ALL {
            let stored = encoded(codec, &pattern[..len]);
            assert_eq!(decoded(codec, &stored, len).unwrap(), &pattern[..len], "{codec:?} {len}");
        }
    }
}

#[test]
fn golden_bytes_decode() {
    // Sixteen times the bf16 numbers 1.0 and -2.0, and an odd byte.
    let payload = [&[0x80, 0x3f, 0x00, 0xc0].repeat(16)[..], &[9]].concat();
    let lz4 = [&[14, 0, 0, 0][..], &LZ4_BLOCK].concat();
    let plain = [&[65, 0, 0, 0x80][..], &payload].concat();
    for (codec, stored) in [(Codec::Raw, &payload), (Codec::Lz4, &lz4), (Codec::Lz4, &plain)] {
        assert_eq!(decoded(codec, stored, payload.len()).unwrap(), payload);
    }
}

/// Derived by hand from the lz4 block format: four literals, a match of 56 bytes at distance 4, and five
/// literals.
const LZ4_BLOCK: [u8; 14] = [0x4f, 0x80, 0x3f, 0x00, 0xc0, 4, 0, 37, 0x50, 0x80, 0x3f, 0x00, 0xc0, 9];

#[test]
fn incompressible_pieces_are_stored_plain() {
    let payload = [1, 2, 3, 4, 5, 6, 7, 8, 9];
    let lz4 = [&[9, 0, 0, 0x80][..], &payload].concat();
    assert_eq!(encoded(Codec::Lz4, &payload), lz4);
}

#[test]
fn an_lz4_block_is_not_mistaken_for_a_plain_piece() {
    let stored = encoded(Codec::Lz4, &[0; 1_000]);
    for len in 0..1_000 {
        assert!(decoded(Codec::Lz4, &stored, len).is_err(), "{len}");
    }
}

#[test]
fn each_fault_has_its_own_error() {
    let fault = |codec, stored: &[u8], len| decoded(codec, stored, len).unwrap_err();
    assert!(matches!(fault(Codec::Raw, &[1, 2], 3), DecodeError::RawLength { stored: 2, expected: 3 }));
    assert!(matches!(fault(Codec::Raw, &[1, 2, 3], 2), DecodeError::Trailing(1)));
    assert!(matches!(fault(Codec::Lz4, &[1, 0, 0], 20), DecodeError::Truncated));
    assert!(matches!(fault(Codec::Lz4, &[5, 0, 0, 0, 1], 20), DecodeError::Truncated));
    assert!(matches!(
        fault(Codec::Lz4, &[255; 300], 20),
        DecodeError::PieceLength { claimed: 0x7fff_ffff, piece: 20 }
    ));
    // A plain piece is as long as the piece, an lz4 block is shorter.
    for header in [[2, 0, 0, 0], [1, 0, 0, 0x80], [3, 0, 0, 0x80]] {
        let stored = [&header[..], &[8, 9, 1]].concat();
        assert!(matches!(fault(Codec::Lz4, &stored, 2), DecodeError::PieceLength { piece: 2, .. }));
    }
    assert!(matches!(fault(Codec::Lz4, &[0, 0, 0, 0], 20), DecodeError::Lz4(_)));
    assert!(matches!(
        fault(Codec::Lz4, &[2, 0, 0, 0, 0x10, 7], 20),
        DecodeError::DecodedLength { decoded: 1, expected: 20 }
    ));
    assert!(matches!(fault(Codec::Lz4, &[2, 0, 0, 0x80, 8, 9, 1], 2), DecodeError::Trailing(1)));
    // A match that reaches back before the beginning.
    assert!(matches!(fault(Codec::Lz4, &[4, 0, 0, 0, 0x10, 7, 9, 0], 20), DecodeError::Lz4(_)));
}
