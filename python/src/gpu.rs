//! The GPU transport's Python classes: `Gpu`, `GpuCache`, `GpuBlock` and `Snapshot`.
#![allow(unsafe_code)] // Trusts the engine's addresses and streams.

use std::collections::BTreeMap;

use hearth_client::{
    GpuPath, PageRun, PagedCache, ProcessCounters, RING_BYTES_DEFAULT, ScatterList, TransferMemory,
};
use hearth_proto::limits::STAGING_BYTES;
use parking_lot::Mutex;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::error::ClientError;
use crate::logs::forward_logs;

/// A CUDA GPU with the memory that its blocks pass through: a ring on the GPU, and pinned staging memory on the host.
///
/// A client opens one by itself for the first buffer on a GPU. An engine opens it before it sizes its cache, and passes it to
/// its clients, because pinning the staging memory blocks all CUDA calls in the process for up to 0.2 s per GB. A block may
/// take a quarter of `ring_bytes`. The ring grows if the `step_bytes` that the engine saves in one step exceed that. If the
/// driver refuses to pin `staging_bytes`, the staging memory is smaller. Raises `DeviceError` with the cause and the fix.
#[pyclass(frozen, module = "hearth")]
pub(crate) struct Gpu {
    pub(crate) gpu: hearth_client::Gpu,
    pub(crate) memory: TransferMemory,
}

#[pymethods]
impl Gpu {
    #[new]
    #[pyo3(signature = (ordinal, *, ring_bytes=RING_BYTES_DEFAULT, staging_bytes=STAGING_BYTES, step_bytes=0))]
    fn new(
        py: Python<'_>,
        ordinal: u32,
        ring_bytes: usize,
        staging_bytes: usize,
        step_bytes: usize,
    ) -> Result<Self, ClientError> {
        forward_logs(py);
        py.detach(|| {
            let gpu = hearth_client::Gpu::open_for_steps(ordinal, ring_bytes, step_bytes)?;
            let memory = pin_staging(&gpu, staging_bytes)?;
            Ok(Self { gpu, memory })
        })
    }

    /// Starts copying blocks to staging memory, after the earlier work in `stream`, which is a `cudaStream_t` on this GPU.
    /// Later work in that stream may overwrite the blocks. Pass each result to one put.
    ///
    /// The result ends before the first block for which no memory is free.
    fn snapshot(
        &self,
        py: Python<'_>,
        blocks: Vec<Bound<'_, GpuBlock>>,
        stream: u64,
    ) -> Result<Vec<Snapshot>, ClientError> {
        let mut staged_blocks = Vec::new();
        for block in &blocks {
            let list = &block.get().list;
            let Some(staging_buf) = self.memory.staging_buf(list.len()) else { break };
            staged_blocks.push((list.clone(), staging_buf));
        }

        // SAFETY: the caller guarantees a stream of this GPU.
        let copies = py.detach(|| unsafe { self.gpu.snapshot_in_stream(staged_blocks, stream) })?;
        let snapshots =
            copies.into_iter().map(|copy| Snapshot { gpu: self.gpu.clone(), copy: Mutex::new(Some(copy)) });
        Ok(snapshots.collect())
    }

    /// Makes later gets and puts of a `GpuBlock` wait for the work in `stream` so far.
    fn wait_for_stream(&self, stream: u64) -> Result<(), ClientError> {
        // SAFETY: the caller guarantees a stream of this GPU.
        Ok(unsafe { self.gpu.wait_for_stream(stream) }?)
    }

    /// Places bytes in a block as the kernel of a load does, and returns the crc32 that it has computed.
    fn write(&self, py: Python<'_>, block: &GpuBlock, content: &[u8]) -> Result<u32, ClientError> {
        let placed = self.gpu.place(content.to_vec(), block.list.clone());
        Ok(py.detach(|| futures::executor::block_on(placed))?)
    }

    /// Makes all later RDMA transfers pass through staging memory.
    fn disable_gpudirect(&self, reason: &str) {
        self.gpu.paths().disable_gpudirect(reason);
    }

    /// Size of the staging memory that the driver has pinned.
    #[getter]
    fn staging_bytes(&self) -> usize {
        self.memory.staging_bytes()
    }

    /// Why RDMA devices do not write into this GPU, and how to fix that; `None` if nothing is known against it.
    #[getter]
    fn gpudirect_problem(&self) -> Option<&str> {
        self.gpu.paths().gpudirect_problem()
    }

    /// The rates that `Client.probe_gpu` has measured, in bytes per second, by their path.
    #[getter]
    fn path_rates(&self) -> BTreeMap<&'static str, f64> {
        let mut rates = BTreeMap::new();
        for path in GpuPath::ALL {
            if let Some(rate) = self.gpu.paths().bytes_per_second(path) {
                rates.insert(path.as_str(), rate);
            }
        }
        rates
    }

    /// The bytes that have arrived intact, by their path: `loopback`, `shm`, `gpudirect`, `rdma_host` and `tcp`.
    #[getter]
    fn loaded_bytes(&self) -> BTreeMap<&'static str, u64> {
        GpuPath::ALL.map(|path| (path.as_str(), self.gpu.paths().loaded_bytes(path))).into()
    }
}

/// Returns pinned staging memory for a GPU. Each refusal of the driver halves the size, down to [`STAGING_BYTES`].
///
/// Memory that is not pinned is no alternative, because copies to it would make the engine's thread wait for its stream.
fn pin_staging(gpu: &hearth_client::Gpu, wanted_bytes: usize) -> Result<TransferMemory, ClientError> {
    let mut memory = TransferMemory::new(wanted_bytes);
    memory.attach(gpu);
    while memory.check_pinned().is_err() && memory.staging_bytes() > STAGING_BYTES {
        memory = TransferMemory::new(memory.staging_bytes() / 2);
        memory.attach(gpu);
    }
    memory.check_pinned()?;
    Ok(memory)
}

/// An engine's KV cache on a GPU. Its memory layout is described once. A block's memory then follows from page numbers.
///
/// `allocations` holds each allocation's address, length in bytes and owner, which the cache keeps alive. `runs` are the
/// contiguous pieces of one engine block, in order: the allocation index, the page number's position among that block's
/// `columns` numbers, the offset for page 0, the distance between two pages, and the length, all in bytes. The page
/// `null_page` is never written, and is saved as zeros.
#[pyclass(frozen, module = "hearth")]
pub(crate) struct GpuCache {
    gpu: hearth_client::Gpu,
    cache: PagedCache,
}

#[pymethods]
impl GpuCache {
    #[new]
    #[pyo3(signature = (gpu, allocations, runs, *, columns=1, null_page=None))]
    fn new(
        gpu: &Gpu,
        allocations: Vec<(u64, usize, Py<PyAny>)>,
        runs: Vec<[usize; 5]>,
        columns: usize,
        null_page: Option<u32>,
    ) -> Result<Self, ClientError> {
        let runs: Vec<PageRun> = runs.into_iter().map(page_run).collect();
        if let Some(PageRun { stride, len, .. }) = runs.iter().find(|run| run.stride < run.len) {
            return Err(ClientError::Memory(format!(
                "pages of {len} bytes overlap at a distance of {stride}"
            )));
        }
        let has_invalid_run =
            runs.iter().any(|run| run.allocation >= allocations.len() || run.column >= columns);
        if runs.is_empty() || has_invalid_run {
            return Err(ClientError::Memory(
                "a cache needs runs, each with an existing allocation and column".into(),
            ));
        }

        let mut adopted = Vec::with_capacity(allocations.len());
        for (address, len, owner) in allocations {
            // SAFETY: the caller guarantees that the owner keeps the memory allocated.
            let memory = unsafe { gpu.gpu.adopt(address, len, owner) }?;
            adopted.push(memory);
        }
        let cache = PagedCache::new(adopted, runs, columns, null_page)?;
        Ok(Self { gpu: gpu.gpu.clone(), cache })
    }

    /// Returns buffers for `count` stored blocks, each made up of equally many engine blocks. `pages` holds their page
    /// numbers, one engine block after the other. A get must not contain a page twice, except the null page.
    fn blocks(&self, py: Python<'_>, pages: Vec<u32>, count: usize) -> Result<Vec<GpuBlock>, ClientError> {
        let numbers_per_row = count.saturating_mul(self.cache.column_count());
        if pages.is_empty() || !pages.len().is_multiple_of(numbers_per_row) {
            let text = format!(
                "{count} blocks need a positive multiple of {numbers_per_row} page numbers, not {}",
                pages.len()
            );
            return Err(ClientError::Request(text));
        }

        let numbers_per_block = pages.len() / count;
        py.detach(|| pages.chunks(numbers_per_block).map(|block_pages| self.block(block_pages)).collect())
    }
}

impl GpuCache {
    /// Returns the memory of one stored block with these page numbers.
    fn block(&self, pages: &[u32]) -> Result<GpuBlock, ClientError> {
        let list = self.cache.block(pages)?;
        self.gpu.check(&list)?;
        Ok(GpuBlock { gpu: self.gpu.clone(), list })
    }
}

/// Names the five numbers with which Python describes a run of a [`GpuCache`].
fn page_run([allocation, column, offset, stride, len]: [usize; 5]) -> PageRun {
    PageRun { allocation, column, offset, stride, len }
}

/// The memory of one block in a `GpuCache`, as a buffer for gets and puts. They do not wait for the engine's work on the
/// GPU, unless `Gpu.wait_for_stream` was called before.
#[pyclass(frozen, module = "hearth")]
pub(crate) struct GpuBlock {
    pub(crate) gpu: hearth_client::Gpu,
    pub(crate) list: ScatterList,
}

/// A block's bytes at one point in a stream, used as the buffer for one put. They occupy staging memory until the put has
/// finished, or until this object is deleted.
#[pyclass(frozen, module = "hearth")]
pub(crate) struct Snapshot {
    gpu: hearth_client::Gpu,
    copy: Mutex<Option<hearth_client::Snapshot>>,
}

#[pymethods]
impl Snapshot {
    /// Waits for the copy, and returns its bytes with the crc32 that the kernel has computed. No put can use it afterwards.
    fn read<'py>(&self, py: Python<'py>) -> Result<(Bound<'py, PyBytes>, u32), ClientError> {
        let snapshot = self.take()?;
        let (bytes, crc32) = py.detach(|| futures::executor::block_on(snapshot.into_payload()))?;
        Ok((PyBytes::new(py, &bytes), crc32))
    }
}

impl Snapshot {
    /// Takes the bytes for their only use, a put or a read.
    pub(crate) fn take(&self) -> Result<hearth_client::Snapshot, ClientError> {
        self.gpu.check_process()?;
        let copy = self.copy.lock().take();
        copy.ok_or_else(|| {
            ClientError::Memory("a snapshot was used before, also by a call that was refused".into())
        })
    }
}

/// Returns totals of this process: `cpu_bytes`, the payload bytes that a CPU has copied or checksummed, and
/// `registrations`, the calls that have registered memory with an RDMA device or a GPU.
#[pyfunction]
pub(crate) fn process_counters() -> BTreeMap<&'static str, u64> {
    let ProcessCounters { cpu_bytes, registrations } = ProcessCounters::read();
    [("cpu_bytes", cpu_bytes), ("registrations", registrations)].into()
}

/// Returns the socket directory for the nodes on this host, if there is one.
#[pyfunction]
pub(crate) fn socket_dir() -> Option<std::path::PathBuf> {
    hearth_client::default_socket_dir()
}
