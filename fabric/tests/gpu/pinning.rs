//! Loads from a node on this host, whose arena is never pinned (docs/internals/fabric.md).

use std::time::Duration;

use hearth_fabric::{BlockService, BlockStatus, ProcessCounters, Transport, TransportKind};
use hearth_fake_cuda::{BlockedTime, DriverFault};
use hearth_proto::{Incarnation, Urgency};

use crate::gets_and_puts::{Node, engine_buf, item};
use crate::support::*;
use crate::test_gpu::{GpuFixture, RING_BYTES, bytes_of, single_piece, until};

const TEBIBYTE: usize = 1 << 40;
/// The part of the ring for blocks that arrive on the host.
const LOAD_RING_BYTES: usize = RING_BYTES / 4;

/// The engine's cache has taken the whole GPU, and the engine serves before its node starts (INV-HARMLESS).
pub(crate) async fn a_large_node_starts_and_restarts_without_blocking_the_engine(fixture: &GpuFixture) {
    const LEN: usize = 1 << 20;
    let memory = fixture.memory(9, LEN);
    fixture.driver().leave_free_bytes(0);
    let registrations = ProcessCounters::read().registrations;
    for start_count in 0..2 {
        fixture.take_blocked_time();
        let node = Node::serve(fixture, TransportKind::Shm, MemoryService::with_arena_bytes(TEBIBYTE)).await;
        node.service.store(key(0), payload(start_count, LEN));
        assert_eq!(failures(&node.get(fixture, &[single_piece(&memory)]).await), [None]);
        node.finish().await;
        // A mapping would keep the memory of the stopped node from its successor.
        until(|| !has_mapped_an_arena()).await;
        assert_eq!(fixture.take_blocked_time(), BlockedTime::default());
        assert!(bytes_of(&memory) == payload(start_count, LEN));
    }
    assert_eq!(ProcessCounters::read().registrations, registrations, "no refused attempt either");
}

fn has_mapped_an_arena() -> bool {
    std::fs::read_to_string("/proc/self/maps").expect("the system lists the mappings").contains("test-arena")
}

/// Saves may hold all staging memory while they wait for a node. The blocks have lengths that fragment the ring.
pub(crate) async fn local_loads_need_no_staging_memory_and_may_exceed_the_ring(fixture: &GpuFixture) {
    const LENS: [usize; 8] = [
        1,
        LOAD_RING_BYTES,
        300_001,
        700_000,
        LOAD_RING_BYTES - 4_096,
        4_097,
        LOAD_RING_BYTES / 2,
        256 << 10,
    ];
    let staging = &fixture.transfer_memory;
    let _all_staging = staging.staging_buf(staging.staging_bytes()).expect("staging memory is free");
    let node = Node::start(fixture, TransportKind::Shm).await;
    let memories = LENS.map(|len| fixture.memory(99, len));
    for (number, len) in (0..).zip(LENS) {
        node.service.store(key(number), payload(number, len));
    }
    let blocks: Vec<_> = memories.iter().map(single_piece).collect();
    assert_eq!(failures(&node.get(fixture, &blocks).await), [None; LENS.len()]);
    for (number, memory) in (0..).zip(&memories) {
        assert!(bytes_of(memory) == payload(number, memory.len()), "block {number}");
    }
    node.finish().await;
}

/// The second block waits for the ring while its connection ends. The node may then reuse its memory (INV-FENCE).
pub(crate) async fn a_block_whose_lease_has_ended_is_not_placed(fixture: &GpuFixture) {
    let node = Node::start(fixture, TransportKind::Shm).await;
    let memories = [fixture.memory(9, LOAD_RING_BYTES), fixture.memory(9, 100_000)];
    node.service.store(key(0), payload(0, memories[0].len()));
    node.service.store(key(1), payload(1, memories[1].len()));
    let bufs = memories.each_ref().map(|memory| engine_buf(fixture, &single_piece(memory)));
    let get = |number: u32| {
        let items = vec![item((number, &bufs[number as usize]))];
        node.connection.get(items, Incarnation(0), Urgency::Normal, test_deadline())
    };
    fixture.driver().pause();
    let _first = get(0);
    until(|| fixture.driver().launch_count() == 1).await;
    let mut second = get(1);
    node.service.leased.reaches(2).await;
    // This answer follows that for the second block, which is therefore queued.
    node.connection.contains(vec![key(1)], test_deadline()).await.expect("the node answers");
    node.connection.close().await;
    assert_eq!(second.next().await.map(|got| got.result.map(drop)), Some(Err(BlockStatus::Disconnected)));
    fixture.driver().resume();
    // A later block is placed later.
    fixture.gpu.place(vec![1], single_piece(&memories[0])).await.expect("the GPU copies");
    assert!(bytes_of(&memories[1]) == payload(9, 100_000));
    node.finish().await;
}

/// The control of the first test: the fake driver does not let an arena be pinned for free.
pub(crate) async fn the_fake_driver_charges_and_refuses_pinning(fixture: &GpuFixture) {
    const INVALID_VALUE: u32 = 1;
    const OUT_OF_MEMORY: u32 = 2;
    const ALREADY_REGISTERED: u32 = 712;
    const NOT_SUPPORTED: u32 = 801;
    static READ_ONLY: [u8; 64] = [7; 64];
    let driver = fixture.driver();
    let service = MemoryService::with_arena_bytes(TEBIBYTE);
    let arena = service.arena().expect("the service shares its arena").address;

    driver.take_blocked_time();
    assert_eq!(driver.try_pinning(arena, 128 << 20, false), Ok(()));
    assert!(driver.take_blocked_time().longest > Duration::from_millis(10));
    driver.leave_free_bytes(1 << 30);
    assert_eq!(driver.try_pinning(arena, TEBIBYTE, false), Err(OUT_OF_MEMORY), "page tables take 2 GiB");

    let staged = fixture.transfer_memory.staging_buf(4_096).expect("staging memory is free");
    assert_eq!(driver.try_pinning(staged.as_ref().as_ptr().addr() + 1, 1, true), Err(ALREADY_REGISTERED));
    assert_eq!(driver.try_pinning(4_096, 1, false), Err(INVALID_VALUE), "nothing is mapped there");
    let read_only = READ_ONLY.as_ptr().addr();
    assert_eq!(driver.try_pinning(read_only, READ_ONLY.len(), false), Ok(()));
    assert_eq!(driver.try_pinning(read_only, READ_ONLY.len(), true), Err(INVALID_VALUE));
    driver.inject(DriverFault::NoReadOnlyPins);
    assert_eq!(driver.try_pinning(read_only, READ_ONLY.len(), false), Err(NOT_SUPPORTED));
}
