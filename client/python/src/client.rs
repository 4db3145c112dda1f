//! The native client that the Python class `hearth.Client` uses. It converts arguments and submits jobs.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hearth_client::{
    CallError, ClientConfig, GpuProbe, PrefetchTarget, ProbeError, TENANT_URI_PREFIX, Tls, TraceParent,
    TransportKind, Urgency,
};
use hearth_proto::frame::BlockStatus;
use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::{AckLevel, Layout, LayoutId, NodeId, PrefixHash, Priority, Retention, Tier, router};
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::error::ClientError;
use crate::gpu::{Gpu, GpuBlock};
use crate::job::Job;
use crate::jobs::{BlockMemory, BlockOperation, JobClient, JobRequest, PutJobOptions, SegmentParts};
use crate::logs::forward_logs;
use crate::memory::{AccessMode, FloatType, MemoryRequirements, memory_of};

/// A client of one cluster, shared by all Python clients that differ only in their layout.
#[pyclass(frozen, module = "hearth._hearth")]
pub(crate) struct NativeClient {
    jobs: Arc<JobClient>,
    /// The trace of all jobs. Without it, each has a new id.
    trace: Option<TraceParent>,
    /// The parts of segments that keys stand for.
    parts: SegmentParts,
}

impl NativeClient {
    fn submit(
        &self,
        layout: &[u8],
        keys: &Bound<'_, PyAny>,
        deadline_ms: u64,
        operation: BlockOperation,
    ) -> Result<Job, ClientError> {
        Ok(Job::new(self.jobs.submit(self.request(layout, keys, deadline_ms)?, operation)?))
    }

    fn request(
        &self,
        layout: &[u8],
        keys: &Bound<'_, PyAny>,
        deadline_ms: u64,
    ) -> Result<JobRequest, ClientError> {
        // This may be the first call after a fork.
        forward_logs(keys.py());
        let mut request = job_request(layout, keys, deadline_ms)?.with_parts(self.parts.clone())?;
        request.trace = self.trace.unwrap_or(request.trace);
        Ok(request)
    }
}

#[pymethods]
impl NativeClient {
    #[new]
    #[pyo3(signature = (seeds, namespace, tls_dir, gpu=None))]
    fn new(
        py: Python<'_>,
        seeds: Vec<String>,
        namespace: Option<&str>,
        tls_dir: Option<PathBuf>,
        gpu: Option<&Gpu>,
    ) -> Result<Self, ClientError> {
        forward_logs(py);
        let mut config = ClientConfig::new(seeds);
        config.tls = tls_dir.as_deref().map(Tls::read).transpose()?;
        if let Some(name) = namespace.filter(|name| **name != *config.namespace()) {
            let own = config.namespace();
            return Err(ClientError::Access(format!(
                "the certificate gives access to the namespace {own:?}, not to {name:?}; set `tls_dir` to a folder \
                 with a certificate for the URI {TENANT_URI_PREFIX}{name}"
            )));
        }
        if let Some(Gpu { gpu, memory }) = gpu {
            gpu.check_process()?;
            config.memory = memory.clone();
        }
        let jobs = Arc::new(JobClient::new(config)?);
        gpu.iter().try_for_each(|gpu| jobs.attach(&gpu.gpu))?;
        Ok(Self { jobs, trace: None, parts: SegmentParts::default() })
    }

    /// Returns a client with the same connections whose jobs belong to a trace. An invalid one is ignored.
    fn with_trace(&self, traceparent: &str) -> Self {
        Self { jobs: Arc::clone(&self.jobs), trace: traceparent.parse().ok(), parts: self.parts.clone() }
    }

    /// Returns a client with the same connections whose keys stand for the parts from `first` to `end`.
    fn with_parts(&self, first: u16, end: u16, count: u16) -> Result<Self, ClientError> {
        Ok(Self {
            jobs: Arc::clone(&self.jobs),
            trace: self.trace,
            parts: SegmentParts::new(first..end, count)?,
        })
    }

    /// Closes the connections after the running jobs have ended.
    fn close(&self) {
        self.jobs.close();
    }

    /// Whether the store is unavailable, so that every block is a miss.
    fn is_unavailable(&self) -> bool {
        self.jobs.is_unavailable()
    }

    /// Sends `source` to a node and loads it into `target`. Returns the path, or `None` if no node has the transport.
    fn probe_gpu(
        &self,
        py: Python<'_>,
        transport: &str,
        source: &GpuBlock,
        target: &GpuBlock,
        deadline_ms: u32,
    ) -> Result<Option<&'static str>, ClientError> {
        let unknown =
            || ClientError::Request(format!("{transport:?} is not a transport; use shm, rdma or tcp"));
        let probe = GpuProbe {
            transport: TransportKind::ALL
                .into_iter()
                .find(|kind| kind.as_str() == transport)
                .ok_or_else(unknown)?,
            gpu: source.gpu.clone(),
            source: source.list.clone(),
            target: target.list.clone(),
            timeout: Duration::from_millis(deadline_ms.into()),
        };
        match py.detach(|| self.jobs.probe_gpu(&probe))?.transpose() {
            Ok(path) => Ok(path.map(|path| path.as_str())),
            Err(error @ ProbeError::Gpu(_)) => Err(ClientError::Device(error.to_string())),
            // TCP replaces RDMA that damages blocks. The other transports have no replacement.
            Err(
                error @ (ProbeError::Block(BlockStatus::Corrupt)
                | ProbeError::Load(BlockStatus::Corrupt | BlockStatus::IoError)),
            ) if probe.transport != TransportKind::Rdma => Err(ClientError::Device(error.to_string())),
            Err(error) => {
                let causes =
                    std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
                Err(ClientError::Config(causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")))
            }
        }
    }

    fn report_bandwidth(&self, model: String, engine_id: String, dp_rank: u32) -> Result<(), ClientError> {
        let worker = router::ReportMeasurementsRequest { model, engine_id, dp_rank, ..Default::default() };
        self.jobs.report_bandwidth(worker)
    }

    /// Sends a `ReportEngineRequest` in JSON. Returns the interval and the other traits, or `None` without an answer.
    fn report_engine(
        &self,
        py: Python<'_>,
        report: &str,
        deadline_ms: u32,
    ) -> Result<Option<(u32, Vec<String>)>, ClientError> {
        let report = serde_json::from_str(report)
            .map_err(|error| ClientError::Request(format!("the report of an engine is invalid: {error}")))?;
        match py.detach(|| self.jobs.report_engine(report, Duration::from_millis(deadline_ms.into())))? {
            Ok(response) => Ok(Some((response.interval_ms, response.other_traits))),
            Err(error @ CallError::Refused { .. }) => Err(ClientError::Request(error.to_string())),
            Err(_) => Ok(None),
        }
    }

    fn submit_lookup(
        &self,
        layout: &[u8],
        keys: &Bound<'_, PyAny>,
        deadline_ms: u64,
    ) -> Result<Job, ClientError> {
        self.submit(layout, keys, deadline_ms, BlockOperation::Lookup)
    }

    fn submit_locate(
        &self,
        layout: &[u8],
        keys: &Bound<'_, PyAny>,
        deadline_ms: u64,
    ) -> Result<Job, ClientError> {
        self.submit(layout, keys, deadline_ms, BlockOperation::Locate)
    }

    fn submit_remove(
        &self,
        layout: &[u8],
        keys: &Bound<'_, PyAny>,
        deadline_ms: u64,
    ) -> Result<Job, ClientError> {
        self.submit(layout, keys, deadline_ms, BlockOperation::Remove)
    }

    fn submit_demote(
        &self,
        layout: &[u8],
        keys: &Bound<'_, PyAny>,
        deadline_ms: u64,
    ) -> Result<Job, ClientError> {
        self.submit(layout, keys, deadline_ms, BlockOperation::Demote)
    }

    fn submit_prefetch(
        &self,
        layout: &[u8],
        keys: &Bound<'_, PyAny>,
        node: Option<u64>,
        tier: &str,
        deadline_ms: u64,
    ) -> Result<Job, ClientError> {
        let tier = match tier {
            "host" => Tier::Host,
            "nvme" => Tier::Nvme,
            other => {
                let text = format!("blocks cannot be prefetched to the tier {other:?}; use host or nvme");
                return Err(ClientError::Request(text));
            }
        };
        let target = PrefetchTarget { node: node.map(NodeId), tier };
        self.submit(layout, keys, deadline_ms, BlockOperation::Prefetch(target))
    }

    fn submit_retain(
        &self,
        layout: &[u8],
        keys: &Bound<'_, PyAny>,
        priority: u8,
        duration_ms: Option<u64>,
        deadline_ms: u64,
    ) -> Result<Job, ClientError> {
        let retention = Retention { priority: Priority::new(priority)?, duration_ms };
        self.submit(layout, keys, deadline_ms, BlockOperation::Retain(retention))
    }

    fn submit_pin(
        &self,
        layout: &[u8],
        keys: &Bound<'_, PyAny>,
        id: [u8; 16],
        ttl_ms: u64,
        deadline_ms: u64,
    ) -> Result<Job, ClientError> {
        let operation = BlockOperation::Pin { id, ttl: Duration::from_millis(ttl_ms) };
        self.submit(layout, keys, deadline_ms, operation)
    }

    fn submit_claim(
        &self,
        layout: &[u8],
        keys: &Bound<'_, PyAny>,
        claimant: Vec<u8>,
        ttl_ms: u64,
        deadline_ms: u64,
    ) -> Result<Job, ClientError> {
        let operation = BlockOperation::Claim { claimant, ttl: Duration::from_millis(ttl_ms) };
        self.submit(layout, keys, deadline_ms, operation)
    }

    #[allow(clippy::too_many_arguments)] // Python passes them by name.
    fn submit_get(
        &self,
        layout: &[u8],
        dtype: &str,
        keys: &Bound<'_, PyAny>,
        buffers: &Bound<'_, PyAny>,
        block_bytes: Option<usize>,
        deadline_ms: u64,
        urgency: &str,
    ) -> Result<Job, ClientError> {
        let urgency = match urgency {
            "normal" => Urgency::Normal,
            "urgent" => Urgency::Urgent,
            "background" => Urgency::Background,
            other => {
                let text = format!("{other:?} is not an urgency; use normal, urgent or background");
                return Err(ClientError::Request(text));
            }
        };
        let request = self.request(layout, keys, deadline_ms)?;
        let requirements = MemoryRequirements { access: AccessMode::Write, float: FloatType::named(dtype) };
        let memory = block_memory(&self.jobs, buffers, request.blocks(), block_bytes, requirements)?;
        Ok(Job::new(self.jobs.submit_get(request, memory, urgency)?))
    }

    #[allow(clippy::too_many_arguments)] // Python passes them by name.
    fn submit_put(
        &self,
        layout: &[u8],
        dtype: &str,
        keys: &Bound<'_, PyAny>,
        buffers: &Bound<'_, PyAny>,
        block_bytes: Option<usize>,
        deadline_ms: u64,
        depth: u32,
        priority: u8,
        retention_ms: Option<u64>,
        durable: bool,
    ) -> Result<Job, ClientError> {
        let retention = Retention { priority: Priority::new(priority)?, duration_ms: retention_ms };
        let ack = if durable { AckLevel::Durable } else { AckLevel::Host };
        let request = self.request(layout, keys, deadline_ms)?;
        let requirements = MemoryRequirements { access: AccessMode::Read, float: FloatType::named(dtype) };
        let memory = block_memory(&self.jobs, buffers, request.blocks(), block_bytes, requirements)?;
        Ok(Job::new(self.jobs.submit_put(request, memory, PutJobOptions { depth, ack, retention })?))
    }
}

/// Converts the arguments that all jobs have.
fn job_request(layout: &[u8], keys: &Bound<'_, PyAny>, deadline_ms: u64) -> Result<JobRequest, ClientError> {
    let layout =
        LayoutId(layout.try_into().map_err(|_| ClientError::Request("a layout id has 32 bytes".into()))?);
    let not_bytes =
        || ClientError::Request("keys must be a list of bytes, such as the engine's block hashes".into());
    let mut hashes = Vec::with_capacity(keys.len().unwrap_or(0).min(CHAIN_BLOCKS_MAX));
    // One key above the limit suffices for the error.
    for key in keys.try_iter().map_err(|_| not_bytes())?.take(CHAIN_BLOCKS_MAX + 1) {
        let key = key.map_err(|_| not_bytes())?;
        hashes.push(PrefixHash::new(key.cast::<PyBytes>().map_err(|_| not_bytes())?.as_bytes())?);
    }
    JobRequest::new(layout, hashes, deadline_ms)
}

/// Converts the buffers of `count` blocks. There may be fewer or one more, which the job rejects.
fn block_memory(
    jobs: &JobClient,
    buffers: &Bound<'_, PyAny>,
    count: usize,
    block_bytes: Option<usize>,
    requirements: MemoryRequirements,
) -> Result<Vec<BlockMemory>, ClientError> {
    let not_a_list = |_| ClientError::Memory("buffers must be a list with the memory of each block".into());
    let mut memory = Vec::with_capacity(count);
    for buffer in buffers.try_iter().map_err(not_a_list)? {
        let index = memory.len();
        let block = memory_of(&buffer.map_err(not_a_list)?, requirements, jobs);
        let block = block.map_err(|problem| problem.for_block(index))?;
        let len = block.block_bytes();
        if let Some(expected) = block_bytes.filter(|expected| *expected != len) {
            let text = format!("the buffer of block {index} has {len} bytes, but blocks have {expected}");
            return Err(ClientError::Memory(text));
        }
        memory.push(block);
        if memory.len() > count {
            // One buffer too many suffices for the error.
            break;
        }
    }
    Ok(memory)
}

/// Returns the id of a layout. Blocks of equal layouts are interchangeable.
#[pyfunction]
#[allow(clippy::too_many_arguments)] // Python passes them by name.
pub(crate) fn layout_id(
    model: String,
    revision: String,
    dtype: String,
    block_tokens: u32,
    tensor_parallel: (u32, u32),
    pipeline_parallel: (u32, u32),
    shape: Vec<u64>,
    page_order: String,
) -> [u8; 32] {
    let layout = Layout {
        model,
        revision,
        dtype,
        block_tokens,
        tensor_parallel,
        pipeline_parallel,
        shape,
        page_order,
    };
    layout.id().0
}
