use proptest::prelude::*;

use super::*;
use crate::hex;
use crate::limits::{BLOCK_BYTES_MAX, CHAIN_BLOCKS_MAX, FRAME_HEADER_BYTES, GOODBYE_TEXT_BYTES_MAX};
use crate::v1::EvictionQueue;
use crate::{
    AckLevel, BlockKey, Classified, ClusterId, CopyPurpose, ErrorKind, Generation, Incarnation, NamespaceId,
    NodeId, Priority, Retention, Tier, TraceId, TraceParent, Urgency,
};

fn key(byte: u8) -> BlockKey {
    BlockKey([byte; 32])
}

/// Returns one frame of every kind with its payload length. All fields are distinct and not zero.
fn samples() -> Vec<(Body, u32)> {
    let block = GetBlock {
        index: 0x0102_0304,
        status: BlockStatus::Ok,
        tier: Some(Tier::Nvme),
        generation: Generation(0x1112_1314_1516_1718),
        incarnation: Incarnation(0x4142_4344_4546_4748),
        key: key(0xaa),
        crc32: 0x2122_2324,
        block_len: 0x10_0000,
    };
    let put = PutBlock {
        index: 7,
        ack: AckLevel::Durable,
        is_overflow: false,
        retention: Retention { priority: Priority::MAX, duration_ms: Some(60_000) },
        depth: 0x0a0b,
        deadline_ms: 2_000,
        key: key(0xbb),
        crc32: 0x3132_3334,
    };
    let memory = RemoteMemory { address: 0xb1b2_b3b4_b5b6_b7b8, key: 0xc1c2_c3c4 };
    let into = GetInto {
        get: Get {
            deadline_ms: 1_500,
            urgency: Urgency::Urgent,
            incarnation: Incarnation(9),
            entries: vec![GetEntry { key: key(1), capacity: 70 }, GetEntry { key: key(2), capacity: 80 }],
        },
        places: vec![Some(memory), None],
    };
    let entry = |index, status, existed, generation| PutEntry { index, status, existed, generation };
    let fetch = FetchBlock { block: put, len: 0x9192, memory };
    let head = CopyHead {
        namespace: NamespaceId(0x5152_5354),
        purpose: CopyPurpose::Move,
        queue: EvictionQueue::Demoted,
        idle_ms: 0xf1f2_f3f4_f5f6,
        age_ms: 0xe1e2_e3e4_e5e6,
        is_pinned: true,
    };
    let retain =
        Retain { retention: put.retention, request: KeysRequest { deadline_ms: 13, keys: vec![key(6)] } };
    vec![
        (Body::Hello(Hello { version_min: 1, version_max: 2, cluster_id: ClusterId([0xc1; 16]) }), 0),
        (
            Body::HelloAck(HelloAck {
                version: 1,
                block_bytes_max: 0x0400_0000,
                node_id: NodeId(3),
                incarnation: Incarnation(9),
                cluster_id: ClusterId([0xc2; 16]),
                rdma_ends: Some(RdmaEnds::new([10, 0, 0, 2].into(), ([10, 0, 0, 1], 7403).into())),
            }),
            0,
        ),
        (
            Body::Get(Get {
                deadline_ms: 1_500,
                urgency: Urgency::Normal,
                incarnation: Incarnation(9),
                entries: vec![
                    GetEntry { key: key(1), capacity: 0x10_0000 },
                    GetEntry { key: key(2), capacity: u32::MAX },
                ],
            }),
            0,
        ),
        (Body::GetBlock(block), 0x10_0000),
        (Body::PutBlock(put), 1),
        (
            Body::PutDone(PutDone {
                entries: vec![
                    entry(0, BlockStatus::Ok, true, Generation(5)),
                    entry(1, BlockStatus::Full, false, Generation(0)),
                ],
            }),
            0,
        ),
        (Body::Contains(KeysRequest { deadline_ms: 10, keys: vec![key(3)] }), 0),
        (Body::ContainsReply(vec![TierBits::NONE.with(Tier::Host).with(Tier::Nvme), TierBits::NONE]), 0),
        (Body::Remove(KeysRequest { deadline_ms: 11, keys: vec![key(4)] }), 0),
        (Body::RemoveReply(RemoveReply { statuses: vec![BlockStatus::Ok, BlockStatus::Miss] }), 0),
        (Body::Cancel, 0),
        (Body::Goodbye(Goodbye::new(GoodbyeReason::ShuttingDown, "bye")), 0),
        (Body::CopyBlock(CopyBlock { head, block: put }), 1),
        (
            Body::LeasedBlock(LeasedBlock {
                block,
                lease_id: 0x61,
                offset: 0x7172_7374_7576,
                hold_ms: 0x8182,
            }),
            0,
        ),
        (Body::ReturnLeases(ReturnLeases { lease_ids: vec![0x61, 0x62] }), 0),
        (Body::OfferBlock(OfferBlock { block: put, len: 0x9192, offset: 0xa1a2_a3a4_a5a6 }), 0),
        (Body::GetInto(into), 0),
        (Body::PlacedBlock(PlacedBlock(block)), 0),
        (Body::FetchBlock(fetch), 0),
        (Body::Received(ReceivedBytes { bytes: 0xd1d2_d3d4_d5d6 }), 0),
        (Body::Demote(KeysRequest { deadline_ms: 12, keys: vec![key(5)] }), 0),
        (
            Body::Trace(RequestTrace {
                parent: TraceParent { trace_id: TraceId([0xe1; 16]), span_id: [0xe2; 8], is_sampled: true },
                operation: TracedOperation::Put,
                block_count: 0x0304,
            }),
            0,
        ),
        (Body::FetchCopy(FetchCopy { head, fetch }), 0),
        (Body::PutStored(PutStored { block: put, len: 0x9192 }), 0),
        (Body::Retain(retain), 0),
    ]
}

fn encode(request_id: u64, body: &Body, payload_len: u32) -> Vec<u8> {
    let mut bytes = Vec::new();
    body.encode(request_id, payload_len, &mut bytes);
    bytes
}

/// Decodes a frame that fills `bytes`.
fn decode(bytes: &[u8]) -> Result<(Header, Body), FrameError> {
    let (head, rest) = bytes.split_first_chunk::<FRAME_HEADER_BYTES>().expect("at least a header");
    let header = Header::decode(head)?;
    Ok((header, Body::decode(&header, rest)?))
}

/// Recomputes both checksums, so that the decoder checks the mutated fields themselves.
fn reseal(bytes: &mut [u8]) {
    let crc = crc32fast::hash(&bytes[FRAME_HEADER_BYTES..]);
    bytes[24..28].copy_from_slice(&crc.to_le_bytes());
    let crc = crc32fast::hash(&bytes[..28]);
    bytes[28..32].copy_from_slice(&crc.to_le_bytes());
}

#[test]
fn frames_match_golden_bytes() {
    let golden = include_str!("golden.txt");
    let samples = samples();
    assert_eq!(samples.len(), FrameKind::ALL.len(), "every kind has a sample");
    assert_eq!(golden.lines().count(), samples.len(), "every sample has its bytes");
    for (line, (body, payload_len)) in golden.lines().zip(&samples) {
        let (name, expected) = line.split_once(' ').expect("a name and its bytes");
        assert_eq!(name, format!("{:?}", body.kind()));
        let bytes = encode(0x0102_0304_0506_0708, body, *payload_len);
        assert_eq!(hex::encode(&bytes), expected, "{name}");
        let (header, decoded) = decode(&bytes).expect("golden bytes are a frame");
        assert_eq!(
            (&decoded, header.payload_len, header.request_id),
            (body, *payload_len, 0x0102_0304_0506_0708)
        );
    }
}

#[test]
fn undefined_values_in_a_get_are_refused() {
    for (at, value, field) in [(6, 3, "urgency"), (7, 1, "padding")] {
        let mut bytes = encode(1, &samples()[2].0, 0);
        bytes[FRAME_HEADER_BYTES + at] = value;
        reseal(&mut bytes);
        assert_eq!(decode(&bytes), Err(FrameError::Field { kind: FrameKind::Get, field }));
    }
}

#[test]
fn undefined_values_in_a_copy_are_refused() {
    for (at, value, field) in
        [(4, 0, "purpose"), (4, 6, "purpose"), (5, 3, "queue"), (6, 2, "pinned"), (7, 1, "padding")]
    {
        let mut bytes = encode(1, &samples()[12].0, 1);
        bytes[FRAME_HEADER_BYTES + at] = value;
        reseal(&mut bytes);
        assert_eq!(decode(&bytes), Err(FrameError::Field { kind: FrameKind::CopyBlock, field }));
    }
}

/// Builds from before version 0.1.0 also stated version 1 in their hello.
#[test]
fn the_hello_of_an_earlier_build_is_refused() {
    let hello: [u8; 52] = hex::decode_array(concat!(
        "4852544801000100080706050403020114000000000000002f2ee030c8bae0ed",
        "01000200c1c1c1c1c1c1c1c1c1c1c1c1c1c1c1c1",
    ))
    .expect("a header and a body");
    let error = decode(&hello).expect_err("it has another magic number");
    assert_eq!(error, FrameError::BadMagic(u32::from_le_bytes(*b"HRTH")));
    assert_eq!(error.kind(), ErrorKind::Stop);
}

#[test]
fn frames_of_newer_versions_are_refused() {
    for (body, payload_len) in samples() {
        let mut bytes = encode(1, &body, payload_len);
        bytes[4..6].copy_from_slice(&(VERSION + 1).to_le_bytes());
        reseal(&mut bytes);
        let error = decode(&bytes).expect_err("a version that was not negotiated");
        assert_eq!(error, FrameError::Version { given: VERSION + 1 });
        assert_eq!(error.kind(), ErrorKind::Stop);
    }
}

#[test]
fn unknown_kinds_and_padding_are_refused() {
    let mut bytes = encode(1, &Body::Cancel, 0);
    for kind in [0, FrameKind::ALL.len() as u8 + 1, 255] {
        bytes[6] = kind;
        reseal(&mut bytes);
        assert_eq!(decode(&bytes), Err(FrameError::UnknownKind(kind)));
    }
    bytes[6] = FrameKind::Cancel as u8;
    bytes[7] = 1;
    reseal(&mut bytes);
    assert_eq!(decode(&bytes), Err(FrameError::Field { kind: FrameKind::Cancel, field: "padding" }));
    let (body, payload_len) = &samples()[3];
    let mut bytes = encode(1, body, *payload_len);
    bytes[FRAME_HEADER_BYTES + 7] = 1;
    reseal(&mut bytes);
    assert_eq!(decode(&bytes), Err(FrameError::Field { kind: FrameKind::GetBlock, field: "padding" }));
}

#[test]
fn the_header_refuses_too_long_frames() {
    for kind in FrameKind::ALL {
        let (body_min, body_max) = kind.body_bytes();
        let header = |body_len, payload_len| Header {
            version: VERSION,
            kind,
            request_id: 1,
            body_len,
            payload_len,
            body_crc: 0,
        };
        let too_long = header(body_max as u32 + 1, 0);
        assert!(matches!(Header::decode(&too_long.encode()), Err(FrameError::BodyLength { .. })), "{kind:?}");
        if let Some(shorter) = body_min.checked_sub(1) {
            let too_short = header(shorter as u32, 0);
            assert!(
                matches!(Header::decode(&too_short.encode()), Err(FrameError::BodyLength { .. })),
                "{kind:?}"
            );
        }
        let heavy = header(body_min as u32, kind.payload_bytes_max() as u32 + 1);
        assert!(matches!(Header::decode(&heavy.encode()), Err(FrameError::PayloadLength { .. })), "{kind:?}");
        assert!(kind.payload_bytes_max() <= BLOCK_BYTES_MAX);
    }
}

#[test]
fn payload_is_present_only_with_status_ok() {
    let refusal = Body::GetBlock(GetBlock::refusal(0, key(1), BlockStatus::Miss));
    assert!(decode(&encode(1, &refusal, 0)).is_ok());
    assert!(decode(&encode(1, &refusal, 1)).is_err(), "a miss with bytes");
    let (ok, payload_len) = &samples()[3];
    assert!(decode(&encode(1, ok, 0)).is_err(), "a hit without bytes");
    assert!(decode(&encode(1, ok, payload_len - 1)).is_err(), "block length and payload length differ");
    assert!(decode(&encode(1, &samples()[4].0, 0)).is_err(), "a put without bytes");
}

#[test]
fn counts_beyond_the_body_are_refused_before_allocation() {
    for (at, index) in [(4, 2), (0, 5), (4, 6), (4, 8)] {
        let (body, payload_len) = &samples()[index];
        for claimed in [0, 3, u32::MAX] {
            let mut bytes = encode(1, body, *payload_len);
            bytes[FRAME_HEADER_BYTES + at..][..4].copy_from_slice(&claimed.to_le_bytes());
            reseal(&mut bytes);
            assert_eq!(decode(&bytes), Err(FrameError::Field { kind: body.kind(), field: "count" }));
        }
    }
}

#[test]
fn the_largest_batch_fits_into_a_frame() {
    let get = |count| {
        let entries = vec![GetEntry { key: key(1), capacity: 1 }; count];
        let urgency = Urgency::Normal;
        Body::Get(Get { deadline_ms: 1, urgency, incarnation: Incarnation(0), entries })
    };
    let largest = get(CHAIN_BLOCKS_MAX);
    assert_eq!(decode(&encode(1, &largest, 0)).map(|(_, body)| body), Ok(largest));
    assert!(std::panic::catch_unwind(|| encode(1, &get(CHAIN_BLOCKS_MAX + 1), 0)).is_err());
}

#[test]
fn long_goodbye_texts_are_cut_at_a_character() {
    let long = "é".repeat(GOODBYE_TEXT_BYTES_MAX);
    let goodbye = Goodbye::new(GoodbyeReason::Idle, &format!("x{long}"));
    assert_eq!(goodbye.text().len(), GOODBYE_TEXT_BYTES_MAX - 1);
    let body = Body::Goodbye(goodbye);
    assert_eq!(decode(&encode(0, &body, 0)).map(|(_, body)| body), Ok(body));
}

#[test]
fn the_newest_common_version_is_negotiated() {
    assert_eq!(negotiate(VERSION_MIN, VERSION), Some(VERSION));
    assert_eq!(negotiate(VERSION, VERSION + 1), Some(VERSION), "N talks to N+1");
    assert_eq!(negotiate(VERSION + 1, VERSION + 2), None);
    assert_eq!(negotiate(0, VERSION_MIN - 1), None);
}

fn any_key() -> impl Strategy<Value = BlockKey> {
    any::<[u8; 32]>().prop_map(BlockKey)
}

fn any_status() -> impl Strategy<Value = BlockStatus> {
    (0..BlockStatus::ALL.len()).prop_map(|index| BlockStatus::ALL[index])
}

fn any_get_block() -> impl Strategy<Value = (Body, u32)> {
    let tier = (0..Tier::ALL.len()).prop_map(|index| Tier::ALL[index]);
    let len = 1..=BLOCK_BYTES_MAX as u32;
    (any::<u32>(), any_status(), tier, any::<[u64; 2]>(), any_key(), any::<u32>(), len).prop_map(
        |(index, status, tier, [generation, incarnation], key, crc32, block_len)| {
            let ok = status == BlockStatus::Ok;
            let block = GetBlock {
                index,
                status,
                tier: ok.then_some(tier),
                generation: Generation(generation),
                incarnation: Incarnation(incarnation),
                key,
                crc32,
                block_len,
            };
            (Body::GetBlock(block), if ok { block_len } else { 0 })
        },
    )
}

fn any_retention() -> impl Strategy<Value = Retention> {
    (0..=100_u8, proptest::option::of(0..u64::MAX)).prop_map(|(priority, duration_ms)| Retention {
        priority: Priority::new(priority).expect("within range"),
        duration_ms,
    })
}

fn any_put_block() -> impl Strategy<Value = (Body, u32)> {
    let ack = prop_oneof![Just(AckLevel::Host), Just(AckLevel::Durable)];
    let numbers = any::<[u32; 4]>();
    (numbers, ack, any_retention(), any_key(), 1..=BLOCK_BYTES_MAX as u32).prop_map(
        |([index, depth, deadline_ms, crc32], ack, retention, key, payload_len)| {
            let is_overflow = index % 2 == 1;
            (
                Body::PutBlock(PutBlock {
                    index,
                    ack,
                    is_overflow,
                    retention,
                    depth,
                    deadline_ms,
                    key,
                    crc32,
                }),
                payload_len,
            )
        },
    )
}

fn any_put_stored() -> impl Strategy<Value = Body> {
    any_put_block().prop_map(|(put, len)| {
        let Body::PutBlock(block) = put else { unreachable!("the strategy creates puts") };
        Body::PutStored(PutStored { block, len })
    })
}

fn any_copy_head() -> impl Strategy<Value = CopyHead> {
    (
        any::<u32>(),
        1..=5_u8,
        prop::sample::select(vec![EvictionQueue::Normal, EvictionQueue::Demoted]),
        any::<u64>(),
        any::<u64>(),
        any::<bool>(),
    )
        .prop_map(|(namespace, purpose, queue, idle_ms, age_ms, is_pinned)| CopyHead {
            namespace: NamespaceId(namespace),
            purpose: CopyPurpose::from_wire(purpose).expect("within range"),
            queue,
            idle_ms,
            age_ms,
            is_pinned,
        })
}

fn any_copy_block() -> impl Strategy<Value = (Body, u32)> {
    (any_copy_head(), any_put_block()).prop_map(|(head, (put, payload_len))| {
        let Body::PutBlock(block) = put else { unreachable!("the strategy creates puts") };
        (Body::CopyBlock(CopyBlock { head, block }), payload_len)
    })
}

fn any_leased_block() -> impl Strategy<Value = Body> {
    (any_get_block(), any::<u64>(), 0..u64::MAX / 2, any::<u32>()).prop_filter_map(
        "only hits are leased",
        |((body, payload_len), lease_id, offset, hold_ms)| match body {
            Body::GetBlock(block) if payload_len > 0 => {
                Some(Body::LeasedBlock(LeasedBlock { block, lease_id, offset, hold_ms }))
            }
            _ => None,
        },
    )
}

fn any_offer_block() -> impl Strategy<Value = Body> {
    (any_put_block(), 0..u64::MAX / 2).prop_map(|((put, len), offset)| {
        let Body::PutBlock(block) = put else { unreachable!("the strategy creates puts") };
        Body::OfferBlock(OfferBlock { block, len, offset })
    })
}

fn any_memory() -> impl Strategy<Value = RemoteMemory> {
    (1..=u64::MAX, any::<u32>()).prop_map(|(address, key)| RemoteMemory { address, key })
}

/// Bodies that name a position in the client's memory.
fn any_remote() -> impl Strategy<Value = Body> {
    let entry = (any_key(), any::<u32>()).prop_map(|(key, capacity)| GetEntry { key, capacity });
    let get = proptest::collection::vec((entry, proptest::option::of(any_memory())), 0..20);
    prop_oneof![
        (any::<u32>(), any::<u64>(), get).prop_map(|(deadline_ms, incarnation, blocks)| {
            let (entries, places) = blocks.into_iter().unzip();
            let incarnation = Incarnation(incarnation);
            Body::GetInto(GetInto {
                get: Get { deadline_ms, urgency: Urgency::Normal, incarnation, entries },
                places,
            })
        }),
        any_get_block().prop_filter_map("only hits are placed", |(body, payload_len)| match body {
            Body::GetBlock(block) if payload_len > 0 => Some(Body::PlacedBlock(PlacedBlock(block))),
            _ => None,
        }),
        (any_put_block(), any_memory(), proptest::option::of(any_copy_head())).prop_map(
            |((put, len), memory, head)| {
                let Body::PutBlock(block) = put else { unreachable!("the strategy creates puts") };
                let fetch = FetchBlock { block, len, memory };
                match head {
                    Some(head) => Body::FetchCopy(FetchCopy { head, fetch }),
                    None => Body::FetchBlock(fetch),
                }
            }
        ),
    ]
}

fn any_small() -> impl Strategy<Value = Body> {
    let cluster_id = any::<[u8; 16]>().prop_map(ClusterId);
    let keys = || {
        (any::<u32>(), proptest::collection::vec(any_key(), 0..20))
            .prop_map(|(deadline_ms, keys)| KeysRequest { deadline_ms, keys })
    };
    let entry = (any_key(), any::<u32>()).prop_map(|(key, capacity)| GetEntry { key, capacity });
    let put_entry = (any::<u32>(), any_status(), any::<bool>(), any::<u64>()).prop_map(
        |(index, status, existed, generation)| PutEntry {
            index,
            status,
            existed,
            generation: Generation(generation),
        },
    );
    prop_oneof![
        (any::<u16>(), any::<u16>(), cluster_id.clone()).prop_map(
            |(version_min, version_max, cluster_id)| {
                Body::Hello(Hello { version_min, version_max, cluster_id })
            }
        ),
        (
            any::<u16>(),
            0..=BLOCK_BYTES_MAX as u32,
            any::<u64>(),
            any::<u64>(),
            cluster_id,
            any::<Option<(std::net::IpAddr, std::net::SocketAddr)>>()
        )
            .prop_map(|(version, block_bytes_max, node, incarnation, cluster_id, addresses)| {
                let rdma_ends = addresses.map(|(client, node)| RdmaEnds::new(client, node));
                let (node_id, incarnation) = (NodeId(node), Incarnation(incarnation));
                Body::HelloAck(HelloAck {
                    version,
                    block_bytes_max,
                    node_id,
                    incarnation,
                    cluster_id,
                    rdma_ends,
                })
            }),
        (any::<u32>(), 0..Urgency::ALL.len(), any::<u64>(), proptest::collection::vec(entry, 0..20))
            .prop_map(|(deadline_ms, urgency, incarnation, entries)| {
                let (urgency, incarnation) = (Urgency::ALL[urgency], Incarnation(incarnation));
                Body::Get(Get { deadline_ms, urgency, incarnation, entries })
            }),
        proptest::collection::vec(put_entry, 0..20).prop_map(|entries| Body::PutDone(PutDone { entries })),
        keys().prop_map(Body::Contains),
        keys().prop_map(Body::Remove),
        keys().prop_map(Body::Demote),
        (any_retention(), keys())
            .prop_map(|(retention, request)| Body::Retain(Retain { retention, request })),
        any_put_stored(),
        proptest::collection::vec(any::<u8>().prop_map(TierBits), 0..20).prop_map(Body::ContainsReply),
        proptest::collection::vec(any_status(), 0..20)
            .prop_map(|statuses| Body::RemoveReply(RemoveReply { statuses })),
        Just(Body::Cancel),
        any_leased_block(),
        proptest::collection::vec(any::<u64>(), 0..20)
            .prop_map(|lease_ids| Body::ReturnLeases(ReturnLeases { lease_ids })),
        any_offer_block(),
        any_remote(),
        (1..=u128::MAX, 1..=u64::MAX, any::<bool>(), 1..=u16::MAX).prop_map(
            |(trace, span, is_sampled, block_count)| {
                let (trace_id, span_id) = (TraceId(trace.to_le_bytes()), span.to_le_bytes());
                let parent = TraceParent { trace_id, span_id, is_sampled };
                Body::Trace(RequestTrace { parent, operation: TracedOperation::Get, block_count })
            }
        ),
        any::<u64>().prop_map(|bytes| Body::Received(ReceivedBytes { bytes })),
        ((0..GoodbyeReason::ALL.len()), ".{0,80}")
            .prop_map(|(index, text)| Body::Goodbye(Goodbye::new(GoodbyeReason::ALL[index], &text))),
    ]
}

fn any_frame() -> impl Strategy<Value = (Body, u32)> {
    let small = any_small().prop_map(|body| (body, 0));
    prop_oneof![any_get_block(), any_put_block(), any_copy_block(), small]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn frames_round_trip((body, payload_len) in any_frame(), request_id: u64) {
        let bytes = encode(request_id, &body, payload_len);
        let (header, decoded) = decode(&bytes).expect("an encoded frame decodes");
        prop_assert_eq!((header.request_id, header.payload_len), (request_id, payload_len));
        prop_assert_eq!(decoded, body);
    }

    #[test]
    fn checksums_detect_any_mutation((body, payload_len) in any_frame(), at: prop::sample::Index, flip in 1..=255_u8) {
        let mut bytes = encode(1, &body, payload_len);
        let at = at.index(bytes.len());
        bytes[at] ^= flip;
        prop_assert!(decode(&bytes).is_err());
    }

    /// A mutation with valid checksums is either refused with a typed error, or decodes to a frame that encodes to
    /// the same bytes. So each frame has exactly one encoding.
    #[test]
    fn resealed_mutations_are_refused_or_canonical(
        (body, payload_len) in any_frame(),
        edits in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
        cut: prop::sample::Index,
        cuts: bool,
    ) {
        let mut bytes = encode(1, &body, payload_len);
        for (at, byte) in edits {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        if cuts {
            bytes.truncate(FRAME_HEADER_BYTES + cut.index(bytes.len() - FRAME_HEADER_BYTES + 1));
        }
        bytes[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        bytes[4..6].copy_from_slice(&VERSION.to_le_bytes());
        let body_len = (bytes.len() - FRAME_HEADER_BYTES) as u32;
        bytes[16..20].copy_from_slice(&body_len.to_le_bytes());
        reseal(&mut bytes);
        if let Ok((header, decoded)) = decode(&bytes) {
            prop_assert_eq!(encode(header.request_id, &decoded, header.payload_len), bytes);
        }
    }

    #[test]
    fn arbitrary_bytes_are_a_frame_or_an_error(
        bytes in proptest::collection::vec(any::<u8>(), FRAME_HEADER_BYTES..512),
    ) {
        let _ = decode(&bytes);
        let mut bytes = bytes;
        bytes[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        bytes[4..6].copy_from_slice(&VERSION.to_le_bytes());
        bytes[6] = 1 + bytes[6] % FrameKind::ALL.len() as u8;
        bytes[7] = 0;
        let body_len = (bytes.len() - FRAME_HEADER_BYTES) as u32;
        bytes[16..20].copy_from_slice(&body_len.to_le_bytes());
        reseal(&mut bytes);
        if let Ok((header, decoded)) = decode(&bytes) {
            prop_assert_eq!(encode(header.request_id, &decoded, header.payload_len), bytes);
        }
    }
}
