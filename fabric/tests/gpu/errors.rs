//! Requests that are refused, and their errors.

use hearth_fabric::{Gpu, GpuError, ScatterList};
use hearth_fake_cuda::DriverFault;

use crate::support::payload;
use crate::test_gpu::{GpuFixture, RING_BYTES, single_piece};

/// Adopts memory of an engine by its address.
#[allow(unsafe_code)]
fn adopt(gpu: &Gpu, address: u64, len: usize) -> Result<(), GpuError> {
    // SAFETY: `adopt` needs memory that stays allocated while copies use it, and there are none.
    unsafe { gpu.adopt(address, len, ()) }.map(drop)
}

pub(crate) async fn what_is_not_memory_of_the_gpu_is_refused(fixture: &GpuFixture) {
    let on_the_host = payload(1, 10_000);
    let address = on_the_host.as_ptr().addr() as u64;
    assert_eq!(adopt(&fixture.gpu, address, 100), Err(GpuError::NotDeviceMemory));
    assert_eq!(adopt(&fixture.gpu, 64, 100), Err(GpuError::NotDeviceMemory));
    // Pinned host memory is not memory of the GPU.
    let staged = fixture.transfer_memory.staging_buf(4_096).expect("staging memory is free");
    let address = staged.as_ref().as_ptr().addr() as u64;
    assert_eq!(adopt(&fixture.gpu, address, 100), Err(GpuError::NotDeviceMemory));
    assert!(matches!(ScatterList::new(Vec::new()), Err(GpuError::NotDeviceMemory)));
}

pub(crate) async fn a_region_smaller_than_the_block_is_refused(fixture: &GpuFixture) {
    let (memory, too_small) = (fixture.memory(0, 1_000), GpuError::TooSmall { wanted: 1_001, len: 1_000 });
    assert_eq!(fixture.gpu.place(vec![0; 1_001], single_piece(&memory)).await, Err(too_small.clone()));
    assert_eq!(memory.read(&mut [0; 1_001]), Err(too_small.clone()));
    assert_eq!(memory.slice(500..1_001).map(drop), Err(too_small));
    assert_eq!(memory.slice(0..1_000).map(|all| all.len()), Ok(1_000));
    let empty = memory.slice(5..5).expect("the range is within the memory");
    assert!(matches!(ScatterList::new(vec![empty]), Err(GpuError::PieceCount { count: 0, .. })));
}

pub(crate) async fn a_block_that_is_too_long_for_the_ring_is_refused(fixture: &GpuFixture) {
    let (len, limit) = (RING_BYTES / 4 + 1, RING_BYTES / 4);
    let block = single_piece(&fixture.gpu.allocate(len).expect("the GPU has free memory"));
    assert_eq!(fixture.gpu.place(vec![0], block.clone()).await, Err(GpuError::TooLong { len, limit }));
    assert_eq!(
        fixture.gpu.snapshot(fixture.staged(&[block])).map(drop),
        Err(GpuError::TooLong { len, limit })
    );
}

#[allow(unsafe_code)]
pub(crate) async fn a_captured_stream_is_not_used(fixture: &GpuFixture) {
    // SAFETY: `wait_for_stream` needs an existing stream, and 1 is the driver's default stream.
    assert_eq!(unsafe { fixture.gpu.wait_for_stream(1) }, Err(GpuError::Capturing));
    let blocks = fixture.staged(&[single_piece(&fixture.memory(0, 100))]);
    // SAFETY: as above.
    assert_eq!(unsafe { fixture.gpu.snapshot_in_stream(blocks, 1) }.map(drop), Err(GpuError::Capturing));
}

pub(crate) async fn a_gpu_that_cannot_be_opened_names_the_fix(fixture: &GpuFixture) {
    for (fault, fix) in
        [(DriverFault::NoMemory, "smaller ring"), (DriverFault::OldVersion, "CUDA 11.8 or newer")]
    {
        fixture.driver().inject(fault);
        let refused = Gpu::open(1, RING_BYTES).expect_err("the driver has a fault");
        assert!(refused.to_string().contains(fix), "{refused}");
    }
}

pub(crate) async fn a_destroyed_context_fails_calls_and_leaks_nothing(fixture: &GpuFixture) {
    let block = single_piece(&fixture.memory(0, 4_096));
    fixture.driver().pause();
    let placed = fixture.gpu.place(vec![1; 4_096], block.clone());
    let mut snapshots =
        fixture.gpu.snapshot(fixture.staged(std::slice::from_ref(&block))).expect("the GPU is there");
    fixture.driver().destroy_contexts();
    fixture.driver().resume();
    let results = [
        placed.await.map(drop),
        snapshots.remove(0).into_payload().await.map(drop),
        fixture.gpu.place(vec![1], block.clone()).await.map(drop),
        fixture.gpu.snapshot(fixture.staged(&[block])).map(drop),
        fixture.gpu.wait_for_engine().await,
        fixture.gpu.allocate(1).map(drop),
    ];
    assert!(results.iter().all(|gone| matches!(gone, Err(GpuError::ContextGone { .. }))), "{results:?}");
}
