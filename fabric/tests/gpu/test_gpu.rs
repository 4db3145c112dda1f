//! A GPU or the fake driver, for one test at a time.

use hearth_fabric::{DeviceMemory, Gpu, ScatterList, Snapshot, StagingBuf, TransferMemory};
use hearth_fake_cuda::{BlockedTime, FakeCuda};
use tokio::sync::{Mutex, MutexGuard};

use crate::support::{in_time, payload};

/// A ring for blocks of up to 4 MiB, so that tests fill it.
pub(crate) const RING_BYTES: usize = 16 << 20;

/// The tests share the GPU and the counters of the process, so that only one of them may run at a time.
static GPU_LOCK: Mutex<()> = Mutex::const_new(());

pub(crate) struct GpuFixture {
    pub(crate) gpu: Gpu,
    pub(crate) transfer_memory: TransferMemory,
    fake_cuda: Option<FakeCuda>,
    _exclusive: MutexGuard<'static, ()>,
}

impl GpuFixture {
    /// Opens the first GPU of the fake driver, after `prepare` has set the driver up.
    pub(crate) async fn fake_cuda(prepare: impl FnOnce(&FakeCuda)) -> Self {
        let exclusive = GPU_LOCK.lock().await;
        let fake_cuda = FakeCuda::install();
        prepare(&fake_cuda);
        Self::open(Some(fake_cuda), exclusive)
    }

    pub(crate) async fn device() -> Self {
        let fixture = Self::open(None, GPU_LOCK.lock().await);
        assert_ne!(fixture.gpu.name(), "fake-cuda", "tests of the GPU run without the fake driver");
        fixture
    }

    fn open(fake_cuda: Option<FakeCuda>, exclusive: MutexGuard<'static, ()>) -> Self {
        let (gpu, transfer_memory) =
            (Gpu::open(0, RING_BYTES).expect("there is a GPU"), TransferMemory::default());
        transfer_memory.attach(&gpu);
        Self { gpu, transfer_memory, fake_cuda, _exclusive: exclusive }
    }

    pub(crate) fn driver(&self) -> &FakeCuda {
        self.fake_cuda.as_ref().expect("the test uses the fake driver")
    }

    /// As [`FakeCuda::take_blocked_time`]. A real driver does not report that time.
    pub(crate) fn take_blocked_time(&self) -> BlockedTime {
        self.fake_cuda.as_ref().map(FakeCuda::take_blocked_time).unwrap_or_default()
    }

    /// Ends everything and waits until the GPU is unused. The fake driver then verifies that nothing is left
    /// (INV-LEAK).
    pub(crate) async fn finish(self) {
        let Self { gpu, transfer_memory, fake_cuda, _exclusive } = self;
        drop((gpu, transfer_memory));
        let Some(fake_cuda) = fake_cuda else { return };
        // The threads of the GPU end by themselves.
        until(|| fake_cuda.context_references() == 0).await;
    }

    /// Allocates memory on the GPU, in one piece, with the bytes of a block.
    pub(crate) fn memory(&self, number: u32, len: usize) -> DeviceMemory {
        let memory = self.gpu.allocate(len).expect("the GPU has free memory");
        memory.write(&payload(number, len)).expect("the GPU copies");
        memory
    }

    /// Allocates the staging memory for the snapshots of some blocks.
    pub(crate) fn staged(&self, blocks: &[ScatterList]) -> Vec<(ScatterList, StagingBuf)> {
        let staged = |len| self.transfer_memory.staging_buf(len).expect("staging memory is free");
        blocks.iter().map(|block| (block.clone(), staged(block.len()))).collect()
    }

    /// Returns the bytes of a block, as a save reads them.
    pub(crate) async fn gather(&self, block: &ScatterList) -> Vec<u8> {
        let mut snapshots =
            self.gpu.snapshot(self.staged(std::slice::from_ref(block))).expect("the GPU is there");
        verified_bytes(snapshots.pop().expect("memory is free")).await
    }
}

/// Returns the bytes of a snapshot, and verifies the checksum of the kernel.
pub(crate) async fn verified_bytes(snapshot: Snapshot) -> Vec<u8> {
    let (bytes, crc32) = snapshot.into_payload().await.expect("the GPU copies");
    assert_eq!(crc32, crc32fast::hash(&bytes), "the checksum of {} bytes", bytes.len());
    bytes.to_vec()
}

/// Returns the bytes of some GPU memory, without the kernel.
pub(crate) fn bytes_of(memory: &DeviceMemory) -> Vec<u8> {
    let mut bytes = vec![0; memory.len()];
    memory.read(&mut bytes).expect("the GPU copies");
    bytes
}

pub(crate) async fn until(is_true: impl Fn() -> bool) {
    in_time(async {
        while !is_true() {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

/// Returns a scatter list with one piece for the whole block.
pub(crate) fn single_piece(memory: &DeviceMemory) -> ScatterList {
    ScatterList::new(vec![memory.clone()]).expect("a single piece is on one GPU")
}

/// Returns parts of `memory`, as an engine with one tensor for each layer has them: `lens` bytes each, with `gap` bytes
/// between.
pub(crate) fn layers(memory: &DeviceMemory, lens: &[usize], gap: usize) -> ScatterList {
    let mut start = 0;
    let mut layer = |len: &usize| {
        let layer = memory.slice(start..start + len).expect("the memory is long enough");
        start += len + gap;
        layer
    };
    ScatterList::new(lens.iter().map(&mut layer).collect()).expect("all pieces are on one GPU")
}
