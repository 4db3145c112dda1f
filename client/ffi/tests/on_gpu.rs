//! Jobs on GPU memory with a real node and the fake CUDA driver.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_client::{ClientConfig, DeviceMemory, EngineBuf, Gpu, ScatterList, default_socket_dir};
use hearth_fake_cuda::FakeCuda;
use hearth_ffi::{
    BlockMemory, BlockOutcome, JobClient, JobError, JobHandle, JobRequest, Payload, PayloadLease,
    PutJobOptions, WRONG_SIZE,
};
use hearth_proto::{LayoutId, PrefixHash, Urgency};
use hearth_tests::{ClusterOptions, TestCluster};

const BLOCKS: usize = 6;
/// Bytes of each of the two pieces of a block.
const PIECE_BYTES: usize = 100_000;
const DEADLINE_MS: u64 = 20_000;

/// An engine's memory for one block.
struct GpuMemory {
    gpu: Gpu,
    list: ScatterList,
}

impl BlockMemory for GpuMemory {
    fn block_bytes(&self) -> usize {
        self.list.len()
    }

    fn gpu(&self) -> Option<&Gpu> {
        Some(&self.gpu)
    }

    fn is_copied(&self) -> bool {
        true
    }

    fn lease(&mut self) -> EngineBuf {
        EngineBuf::on_gpu(&self.gpu, self.list.clone()).expect("the memory is on this GPU")
    }

    fn into_payload(self, _lease: PayloadLease) -> Option<Payload> {
        Some(Payload::Gpu(self.gpu, self.list))
    }
}

/// The KV cache of an engine on its GPU.
struct GpuCache {
    gpu: Gpu,
    memory: DeviceMemory,
}

impl GpuCache {
    fn new(gpu: &Gpu) -> Self {
        let memory = gpu.allocate(2 * BLOCKS * PIECE_BYTES).expect("the GPU has enough memory");
        Self { gpu: gpu.clone(), memory }
    }

    /// The memory of each block. The first pieces of all blocks come first, then the second pieces, as in a
    /// cache with two layers.
    fn blocks(&self) -> Vec<GpuMemory> {
        let piece = |number: usize| {
            self.memory
                .slice(number * PIECE_BYTES..(number + 1) * PIECE_BYTES)
                .expect("the cache has this range")
        };
        let place = |block| GpuMemory {
            gpu: self.gpu.clone(),
            list: ScatterList::new(vec![piece(block), piece(BLOCKS + block)])
                .expect("the pieces are on one GPU"),
        };
        (0..BLOCKS).map(place).collect()
    }

    fn fill(&self, salt: usize) {
        self.memory.write(&content(salt)).expect("the GPU copies");
    }

    fn bytes(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.memory.len()];
        self.memory.read(&mut bytes).expect("the GPU copies");
        bytes
    }
}

/// The content of a cache.
fn content(salt: usize) -> Vec<u8> {
    (0..2 * BLOCKS * PIECE_BYTES).map(|at| (at * 31 / 7 + salt * 101) as u8).collect()
}

fn job_request() -> JobRequest {
    let hash = |block: usize| PrefixHash::new(&[block as u8 + 1; 32]).expect("32 bytes are a hash");
    JobRequest::new(LayoutId([4; 32]), (0..BLOCKS).map(hash).collect(), DEADLINE_MS).expect("a few blocks")
}

/// Waits for the end of a job, and returns its outcomes.
fn wait_for_outcomes(job: Result<Arc<JobHandle<GpuMemory>>, JobError>) -> Vec<BlockOutcome> {
    let job = job.expect("every block has memory");
    assert!(tokio::task::block_in_place(|| job.wait_until(job.deadline())));
    job.outcomes()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_gpu_jobs_no_longer_write_to_memory() {
    let driver = FakeCuda::install();
    let options = ClusterOptions { nodes: 1, ..ClusterOptions::default() };
    let cluster = TestCluster::start(options).await.expect("the node starts");
    for socket_dir in [default_socket_dir(), None] {
        let config = ClientConfig { socket_dir, ..ClientConfig::new(cluster.seeds(0)) };
        let client = JobClient::new(config).expect("the address is valid");
        let gpu = client.gpu(0).expect("the fake driver has one GPU");
        let (from, to) = (GpuCache::new(&gpu), GpuCache::new(&gpu));
        from.fill(1);
        let put =
            wait_for_outcomes(client.submit_put(job_request(), from.blocks(), PutJobOptions::default()));
        assert!(put.iter().all(Result::is_ok), "{put:?}");
        let get = |cache: &GpuCache| client.submit_get(job_request(), cache.blocks(), Urgency::Normal);
        assert_eq!(wait_for_outcomes(get(&to)), [Ok("host"); BLOCKS]);
        assert!(to.bytes() == content(1));

        // A job that is cancelled at any moment no longer writes to the memory.
        for turn in 0..12 {
            to.fill(2);
            let job = get(&to).expect("every block has memory");
            job.wait_until(Instant::now() + Duration::from_micros(turn * turn * 200));
            job.cancel();
            let left = to.bytes();
            assert_eq!(
                wait_for_outcomes(get(&from)),
                [Ok("host"); BLOCKS],
                "earlier transfers have finished"
            );
            assert!(to.bytes() == left, "turn {turn}");
        }

        let short = from.blocks().into_iter().map(|place| {
            let piece = from.memory.slice(0..PIECE_BYTES).expect("the cache has this range");
            GpuMemory { list: ScatterList::new(vec![piece]).expect("the memory is on one GPU"), ..place }
        });
        let short = client.submit_get(job_request(), short.collect(), Urgency::Normal);
        assert_eq!(wait_for_outcomes(short), [Err(WRONG_SIZE); BLOCKS]);
    }
    // The fake driver reports leaked GPU resources when the last user releases it (INV-LEAK).
    let released = TestCluster::wait_until("the GPU is released", Duration::from_secs(60), async || {
        driver.context_references() == 0
    });
    released.await.expect("all copies and connections end");
}
