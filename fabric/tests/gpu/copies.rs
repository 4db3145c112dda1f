//! The kernel and the streams around it, without a node.
#![allow(unsafe_code)] // Names the default stream of the driver.

use futures::future::join_all;
use hearth_fabric::{Gpu, GpuError, PageRun, PagedCache};

use crate::support::payload;
use crate::test_gpu::{GpuFixture, RING_BYTES, bytes_of, layers, single_piece, verified_bytes};

pub(crate) async fn blocks_of_any_size_round_trip(fixture: &GpuFixture) {
    const LENS: [usize; 9] = [1, 15, 16, 17, 4_096, 4_097, 65_537, 200_001, RING_BYTES / 4];
    for (number, len) in (0..).zip(LENS) {
        let (memory, block) = (fixture.memory(99, len), payload(number, len));
        let crc32 = fixture.gpu.place(block.to_vec(), single_piece(&memory)).await;
        assert_eq!(crc32, Ok(crc32fast::hash(&block)), "{len} bytes");
        assert!(
            bytes_of(&memory) == block && fixture.gather(&single_piece(&memory)).await == block,
            "{len} bytes"
        );
    }
}

/// Places a block of `len` bytes in layers, verifies all memory, and gathers the layers again.
async fn scatter_and_gather(fixture: &GpuFixture, lens: &[usize], gap: usize, len: usize) {
    let memory = fixture.memory(9, lens.iter().sum::<usize>() + gap * lens.len());
    let (places, block, mut expected) = (layers(&memory, lens, gap), payload(1, len), bytes_of(&memory));
    let positions = lens.iter().scan(0, |start, len| {
        *start += len + gap;
        Some(*start - len - gap..*start - gap)
    });
    let positions: Vec<usize> = positions.flatten().collect();
    for (position, byte) in positions.iter().zip(&block) {
        expected[*position] = *byte;
    }
    assert_eq!(fixture.gpu.place(block.to_vec(), places.clone()).await, Ok(crc32fast::hash(&block)));
    assert!(bytes_of(&memory) == expected, "only the bytes of the block have changed");
    assert!(fixture.gather(&places).await == positions.iter().map(|at| expected[*at]).collect::<Vec<_>>());
}

pub(crate) async fn blocks_are_scattered_to_layers_and_gathered(fixture: &GpuFixture) {
    scatter_and_gather(fixture, &[4_096 + 16; 64], 16 << 10, 64 * (4_096 + 16)).await;
}

pub(crate) async fn unaligned_pieces_are_copied_bytewise(fixture: &GpuFixture) {
    scatter_and_gather(fixture, &[1, 4_099, 17, 16, 15, 2_048, 33], 3, 6_229).await;
    scatter_and_gather(fixture, &[5; 3_000], 11, 15_000).await;
}

pub(crate) async fn a_short_block_fills_the_first_pieces(fixture: &GpuFixture) {
    scatter_and_gather(fixture, &[256; 500], 256, 70_007).await;
}

pub(crate) async fn the_null_page_is_verified_but_not_written(fixture: &GpuFixture) {
    const PAGE: usize = 4_096;
    let memory = fixture.memory(9, 8 * PAGE);
    let layer =
        |column| PageRun { allocation: 0, column, offset: 4 * column * PAGE, stride: PAGE, len: PAGE };
    let cache = PagedCache::new(vec![memory.clone()], vec![layer(0), layer(1)], 2, Some(0))
        .expect("the runs are valid");
    let (pages, block) = (cache.block(&[0, 2, 3, 0]).expect("the pages exist"), payload(1, 4 * PAGE));
    let mut expected = bytes_of(&memory);
    expected[6 * PAGE..7 * PAGE].copy_from_slice(&block[PAGE..2 * PAGE]);
    expected[3 * PAGE..4 * PAGE].copy_from_slice(&block[2 * PAGE..3 * PAGE]);
    assert_eq!(fixture.gpu.place(block.to_vec(), pages.clone()).await, Ok(crc32fast::hash(&block)));
    assert!(bytes_of(&memory) == expected);
    assert!(fixture.gather(&pages).await == [&[0; PAGE], &block[PAGE..3 * PAGE], &[0; PAGE]].concat());
    assert!(
        matches!(cache.block(&[1, 4]), Err(GpuError::TooSmall { .. })),
        "the second layer ends before that page"
    );
}

pub(crate) async fn more_blocks_than_the_ring_holds_are_moved(fixture: &GpuFixture) {
    const LEN: usize = RING_BYTES / 16 + 16;
    let memories: Vec<_> = (0..5).map(|_| fixture.memory(99, LEN)).collect();
    let blocks: Vec<_> = memories.iter().map(single_piece).collect();
    let place =
        |(number, block): (u32, &_)| fixture.gpu.place(payload(number, LEN).to_vec(), Clone::clone(block));
    assert!(join_all((0..).zip(&blocks).map(place)).await.iter().all(Result::is_ok));
    let snapshots = fixture.gpu.snapshot(fixture.staged(&blocks)).expect("the GPU is there");
    assert_eq!(snapshots.len(), blocks.len(), "the kernel writes to the host itself");
    for (number, snapshot) in (0..).zip(snapshots) {
        assert!(verified_bytes(snapshot).await == payload(number, LEN), "block {number}");
    }
}

/// An engine writes its pages, saves them and overwrites them in its stream. Then it loads a block there.
pub(crate) async fn transfers_are_ordered_with_the_steps_of_an_engine(fixture: &GpuFixture) {
    const LEN: usize = 20_000;
    let memory = fixture.memory(0, LEN);
    let step = |number| fixture.driver().queue_engine_write(memory.address(), &payload(number, LEN));
    let snapshots = [1, 2].map(|number| {
        step(number);
        // SAFETY: `snapshot_in_stream` needs an existing stream, and 0 is the driver's default stream.
        unsafe { fixture.gpu.snapshot_in_stream(fixture.staged(&[single_piece(&memory)]), 0) }
            .expect("the GPU is there")
    });
    step(3);
    for (number, snapshot) in (1..).zip(snapshots.into_iter().flatten()) {
        assert!(verified_bytes(snapshot).await == payload(number, LEN), "step {number}");
    }
    step(4);
    // SAFETY: as above.
    unsafe { fixture.gpu.wait_for_stream(0) }.expect("the GPU is there");
    fixture.gpu.wait_for_engine().await.expect("the GPU is there");
    let block = payload(5, LEN);
    assert_eq!(fixture.gpu.place(block.to_vec(), single_piece(&memory)).await, Ok(crc32fast::hash(&block)));
    // The next step of the engine completes all earlier ones.
    // SAFETY: as above.
    let last = unsafe { fixture.gpu.snapshot_in_stream(fixture.staged(&[single_piece(&memory)]), 0) };
    assert!(verified_bytes(last.expect("the GPU is there").remove(0)).await == block);
}

pub(crate) async fn each_gpu_has_its_own_memory_and_streams(fixture: &GpuFixture) {
    let other = Gpu::open(7, RING_BYTES).expect("the fake driver has eight");
    let memory = other.allocate(10_000).expect("the GPU has free memory");
    assert_eq!(Gpu::ordinal_of(memory.address()), Ok(7));
    assert_eq!(fixture.gpu.place(vec![1], single_piece(&memory)).await, Err(GpuError::NotDeviceMemory));
    other.place(payload(1, 10_000).to_vec(), single_piece(&memory)).await.expect("the GPU copies");
    assert!(bytes_of(&memory) == payload(1, 10_000));
}

/// Estimates the kernel's time for a segment of Llama-70B from the loads of its busiest thread. All threads run at once,
/// each group on a processor of its own. The figures are those of an A100, and no two accesses of a thread overlap.
#[allow(clippy::print_stdout, reason = "the documentation states the figure")]
pub(crate) async fn the_kernel_is_faster_than_the_bus(fixture: &GpuFixture) {
    const CYCLES_PER_SECOND: f64 = 1.4e9;
    const GLOBAL_LOAD_CYCLES: u64 = 600;
    /// A thread looks up each byte in shared memory. That has a latency of 30 cycles, and waits as long again for the bank
    /// conflicts of the group's other warps. The kernel has about seven further instructions for a byte, of 6 cycles each.
    const BYTE_CYCLES: u64 = 2 * 30 + 7 * 6;
    const LEN: usize = 10 << 20;
    let gpu = Gpu::open(0, 4 * LEN).expect("the GPU has free memory");
    let memory = gpu.allocate(2 * LEN).expect("the GPU has free memory");
    gpu.place(vec![7; LEN], layers(&memory, &[8_192; LEN / 8_192], 8_192)).await.expect("the GPU copies");
    let work = fixture.driver().last_kernel();
    let cycles = work.global_loads * GLOBAL_LOAD_CYCLES + LEN as u64 / work.threads * BYTE_CYCLES;
    let seconds = cycles as f64 / CYCLES_PER_SECOND;
    println!("{work:?}: {:.0} us", seconds * 1e6);
    assert!(work.threads <= 108 * 256, "an A100 has 108 processors");
    assert!(seconds < LEN as f64 / 50e9 / 2.0, "{seconds} s for {work:?}");
}
