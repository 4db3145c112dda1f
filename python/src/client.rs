//! The native client that the Python class `hearth.Client` uses. It converts arguments and submits jobs.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearth_client::{
    CallError, ClientConfig, GpuProbe, PrefetchTarget, ProbeError, TENANT_URI_PREFIX, Tls, TraceParent,
    TransportKind, Urgency, new_trace,
};
use hearth_proto::frame::BlockStatus;
use hearth_proto::limits::{CHAIN_BLOCKS_MAX, LOOKUP_BLOCKS_MAX};
use hearth_proto::{
    AckLevel, BlockKind, Layout, LayoutId, NodeId, PrefixHash, Priority, Retention, Tier, router,
};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyBytes;

use crate::error::ClientError;
use crate::gpu::{Gpu, GpuBlock};
use crate::job::Job;
use crate::jobs::{
    BlockMemory, BlockOperation, JobClient, JobRequest, Load, LoadMember, LookupChain, PutJobOptions,
    SegmentParts,
};
use crate::logs::forward_logs;
use crate::memory::{AccessMode, FloatType, MemoryRequirements, memory_of};

/// A client of one cluster, shared by all Python clients that differ only in their layout.
#[pyclass(frozen, module = "hearth._hearth")]
#[derive(Clone)]
pub(crate) struct NativeClient {
    jobs: Arc<JobClient>,
    /// The trace of all jobs. Without it, each has a new id.
    trace: Option<TraceParent>,
    /// The parts of segments that keys stand for.
    parts: SegmentParts,
    /// The kind of the blocks that puts store.
    kind: BlockKind,
    /// The load to which all gets belong.
    load: Option<LoadMember>,
}

/// The fields of a `ReportEngineResponse`, in their order.
type ReportResult = (u32, Vec<String>, Option<u64>);

/// A lookup chain: a client, a layout id, an iterable of keys, whether the lookup is a use, and whether hit rates ignore it.
type PythonChain<'py> = (Bound<'py, NativeClient>, Vec<u8>, Bound<'py, PyAny>, bool, bool);

/// A chain of a load: a client, whose parts apply, a layout id and keys.
type LoadChain<'py> = (Bound<'py, NativeClient>, Vec<u8>, Vec<Bound<'py, PyBytes>>);

/// Many gets that share one lookup, and start in their order as their window allows.
#[pyclass(frozen, module = "hearth._hearth")]
pub(crate) struct NativeLoad {
    load: Arc<Load>,
}

#[pymethods]
impl NativeLoad {
    /// Lets gets start only while fewer than `bytes_max` are in flight. Until the next get has delivered its blocks,
    /// `first_bytes_max` applies as well.
    fn set_window(&self, bytes_max: usize, first_bytes_max: usize) {
        self.load.set_window(bytes_max, first_bytes_max);
    }

    /// Returns how many leading gets have started or finished.
    fn started_count(&self) -> u64 {
        self.load.started_count()
    }
}

impl NativeClient {
    /// Starts a job that needs no memory of the caller.
    fn submit(
        &self,
        layout: &[u8],
        keys: &Bound<'_, PyAny>,
        deadline_ms: u64,
        operation: BlockOperation,
    ) -> Result<Job, ClientError> {
        let request = self.request(layout, keys, deadline_ms)?;
        let handle = self.jobs.submit(request, operation)?;
        Ok(Job::new(handle))
    }

    /// Converts the arguments that all jobs have, and adds the parts and the trace of this client.
    fn request(
        &self,
        layout: &[u8],
        keys: &Bound<'_, PyAny>,
        deadline_ms: u64,
    ) -> Result<JobRequest, ClientError> {
        // This may be the first call after a fork.
        forward_logs(keys.py());

        let request =
            JobRequest::new(parse_layout(layout)?, prefix_hashes(keys, CHAIN_BLOCKS_MAX)?, deadline_ms)?;
        let mut request = request.with_parts(self.parts.clone())?;
        if let Some(trace) = self.trace {
            request.trace = trace;
        }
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
        if let Some(tls_dir) = tls_dir {
            let tls_dir = hearth_text::path::expand(tls_dir).map_err(ClientError::Config)?;
            config.tls = Some(Tls::read(&tls_dir)?);
        }
        if let Some(name) = namespace
            && name != config.namespace()
        {
            let granted = config.namespace();
            return Err(ClientError::Access(format!(
                "the certificate gives access to the namespace {granted:?}, not to {name:?}; set `tls_dir` to a directory \
                 with a certificate for the URI {TENANT_URI_PREFIX}{name}"
            )));
        }
        if let Some(Gpu { gpu, memory }) = gpu {
            gpu.check_process()?;
            config.memory = memory.clone();
        }

        let jobs = Arc::new(JobClient::new(config)?);
        if let Some(Gpu { gpu, .. }) = gpu {
            jobs.attach(gpu)?;
        }
        Ok(Self { jobs, trace: None, parts: SegmentParts::default(), kind: BlockKind::Segment, load: None })
    }

    /// Returns a client with the same connections, whose jobs belong to the trace of a W3C `traceparent`. If the text
    /// is invalid, each job gets a new trace id.
    fn with_trace(&self, traceparent: &str) -> Self {
        Self { trace: traceparent.parse().ok(), ..self.clone() }
    }

    /// Returns a client with the same connections, for segments that are divided into `count` parts. Each key of its
    /// jobs stands for the parts from `first` up to, but not including, `end`.
    fn with_parts(&self, first: u16, end: u16, count: u16) -> Result<Self, ClientError> {
        Ok(Self { parts: SegmentParts::new(first..end, count)?, ..self.clone() })
    }

    /// Returns a client with the same connections, whose puts store end-of-prompt snapshots.
    fn with_snapshots(&self, is_transient: bool) -> Self {
        let kind = if is_transient { BlockKind::TransientSnapshot } else { BlockKind::DueSnapshot };
        Self { kind, ..self.clone() }
    }

    /// Returns a client with the same connections, whose gets belong to `load`. With `is_shared`, other ranks on this host
    /// read the same blocks.
    fn with_load(&self, load: &NativeLoad, is_shared: bool) -> Self {
        Self { load: Some(LoadMember { load: Arc::clone(&load.load), is_shared }), ..self.clone() }
    }

    /// Starts the one lookup of a load.
    fn begin_load(
        &self,
        py: Python<'_>,
        chains: Vec<LoadChain<'_>>,
        deadline_ms: u32,
        slack_ms: u32,
    ) -> Result<NativeLoad, ClientError> {
        forward_logs(py);
        let mut block_keys = Vec::new();
        for (client, layout, keys) in chains {
            let layout = parse_layout(&layout)?;
            for key in keys {
                block_keys.extend(client.get().parts.keys(layout, &PrefixHash::new(key.as_bytes())?));
            }
        }
        let timeout = Duration::from_millis(deadline_ms.into());
        let slack = Duration::from_millis(slack_ms.into());
        let load = self.jobs.begin_load(block_keys, timeout, slack, self.trace.unwrap_or_else(new_trace))?;
        Ok(NativeLoad { load })
    }

    /// Closes the connections after the running jobs have finished.
    fn close(&self) {
        self.jobs.close();
    }

    /// Whether the store is unavailable, so that every block is a miss.
    fn is_unavailable(&self) -> bool {
        self.jobs.is_unavailable()
    }

    /// Sends `source` to a node and loads it into `target`. Returns the name of the path by which the block has reached the
    /// GPU, or `None` if no responding node supports the transport.
    fn probe_gpu(
        &self,
        py: Python<'_>,
        transport: &str,
        source: &GpuBlock,
        target: &GpuBlock,
        deadline_ms: u32,
    ) -> Result<Option<&'static str>, ClientError> {
        let Some(kind) = TransportKind::ALL.into_iter().find(|kind| kind.as_str() == transport) else {
            let text = format!("{transport:?} is not a transport; use shm, rdma or tcp");
            return Err(ClientError::Request(text));
        };
        let probe = GpuProbe {
            transport: kind,
            gpu: source.gpu.clone(),
            source: source.list.clone(),
            target: target.list.clone(),
            timeout: Duration::from_millis(deadline_ms.into()),
        };
        match py.detach(|| self.jobs.probe_gpu(&probe))? {
            None => Ok(None),
            Some(Ok(path)) => Ok(Some(path.as_str())),
            Some(Err(error)) => Err(probe_error(&error, kind)),
        }
    }

    /// Starts reporting this client's measured load speeds to the router, on behalf of an engine worker.
    fn report_bandwidth(&self, model: String, engine_id: String, dp_rank: u32) -> Result<(), ClientError> {
        let worker = router::ReportMeasurementsRequest { model, engine_id, dp_rank, ..Default::default() };
        self.jobs.report_bandwidth(worker)
    }

    /// Sends a `ReportEngineRequest` in JSON. Returns the milliseconds until the next report, the traits of the model's other
    /// layouts that are in use, and `next_event_seq`. Returns `None` if no node has responded.
    fn report_engine(
        &self,
        py: Python<'_>,
        report: &str,
        deadline_ms: u32,
    ) -> Result<Option<ReportResult>, ClientError> {
        let report = serde_json::from_str(report)
            .map_err(|error| ClientError::Request(format!("the engine report is invalid: {error}")))?;
        let timeout = Duration::from_millis(deadline_ms.into());
        match py.detach(|| self.jobs.report_engine(report, timeout))? {
            Ok(response) => Ok(Some((response.interval_ms, response.other_traits, response.next_event_seq))),
            Err(error @ CallError::Refused { .. }) => Err(ClientError::Request(error.to_string())),
            Err(_) => Ok(None),
        }
    }

    /// Returns how many bytes of this client's namespace fit into the cluster; `None` if no node has responded.
    fn capacity_bytes(&self, py: Python<'_>, deadline_ms: u32) -> Result<Option<u64>, ClientError> {
        py.detach(|| self.jobs.capacity_bytes(Duration::from_millis(deadline_ms.into())))
    }

    /// Sends a process's `EventBatches`. Returns the next batch number that the router needs, and the milliseconds to wait
    /// before sending it. Returns `None` if no router has accepted the request.
    fn forward_events(
        &self,
        py: Python<'_>,
        process: String,
        oldest_seq: u64,
        first_seq: u64,
        payloads: Vec<PyBackedBytes>,
        deadline_ms: u32,
    ) -> Result<Option<(u64, u32)>, ClientError> {
        let payloads = payloads.into_iter().map(|payload| Bytes::copy_from_slice(&payload)).collect();
        let event_batches = Some(router::EventBatches { first_seq, oldest_seq, payloads });
        let request = router::ReportEngineRequest { process, event_batches, ..Default::default() };
        let timeout = Duration::from_millis(deadline_ms.into());
        let result = py.detach(|| self.jobs.report_engine(request, timeout))?;
        Ok(result.ok().and_then(|response| Some((response.next_event_seq?, response.interval_ms))))
    }

    /// Returns the namespace's `Epochs` in JSON; `None` if no node has responded with epochs newer than the given ones.
    fn epochs(
        &self,
        py: Python<'_>,
        cluster_formed_at_ms: u64,
        latest: u32,
        deadline_ms: u32,
    ) -> Result<Option<String>, ClientError> {
        let known = router::GetEpochsRequest { cluster_formed_at_ms, latest };
        let epochs = py.detach(|| self.jobs.epochs(known, Duration::from_millis(deadline_ms.into())))?;
        Ok(epochs.map(|epochs| serde_json::json!(epochs).to_string()))
    }

    /// Starts one lookup for all `chains`. Each chain uses the parts that its client selects.
    fn submit_lookup(
        &self,
        py: Python<'_>,
        chains: Vec<PythonChain<'_>>,
        deadline_ms: u64,
    ) -> Result<Job, ClientError> {
        forward_logs(py);
        let mut lookup_chains = Vec::new();
        for (client, layout, keys, is_use, is_refresh) in chains {
            lookup_chains.push(LookupChain {
                layout: parse_layout(&layout)?,
                hashes: prefix_hashes(&keys, LOOKUP_BLOCKS_MAX)?,
                parts: client.get().parts.clone(),
                is_use,
                is_refresh,
            });
        }
        Ok(Job::new(self.jobs.submit_lookup(
            lookup_chains,
            deadline_ms,
            self.trace.unwrap_or_else(new_trace),
        )?))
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

    /// Releases a pin, and returns whether it existed. Returns `None` if the cluster has not confirmed the call.
    fn unpin(&self, py: Python<'_>, id: [u8; 16], deadline_ms: u32) -> Result<Option<bool>, ClientError> {
        let timeout = Duration::from_millis(deadline_ms.into());
        py.detach(|| self.jobs.unpin(id, timeout))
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
        let handle = self.jobs.submit_get(request, memory, urgency, self.load.as_ref())?;
        Ok(Job::new(handle))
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
        let handle = self.jobs.submit_put(
            request,
            memory,
            PutJobOptions { depth, kind: self.kind, ack, retention },
        )?;
        Ok(Job::new(handle))
    }
}

/// Converts a GPU probe failure to the error that Python raises.
///
/// A GPU fault is a device error, which fails the engine's self-test. So is a block that shared memory or TCP has damaged.
/// Every other failure is a configuration error, which the self-test records before it tries the next transport.
fn probe_error(error: &ProbeError, transport: TransportKind) -> ClientError {
    let is_device_error = match error {
        ProbeError::Gpu(_) => true,
        // If RDMA damages blocks, loads can use TCP instead. The other transports have no such fallback.
        ProbeError::Block(BlockStatus::Corrupt)
        | ProbeError::Load(BlockStatus::Corrupt | BlockStatus::IoError) => transport != TransportKind::Rdma,
        _ => false,
    };
    if is_device_error {
        return ClientError::Device(error.to_string());
    }

    let mut messages = vec![error.to_string()];
    let mut next_source = error.source();
    while let Some(source) = next_source {
        messages.push(source.to_string());
        next_source = source.source();
    }
    ClientError::Config(messages.join(": "))
}

fn parse_layout(id: &[u8]) -> Result<LayoutId, ClientError> {
    match id.try_into() {
        Ok(id) => Ok(LayoutId(id)),
        Err(_) => Err(ClientError::Request("a layout id has 32 bytes".into())),
    }
}

/// Converts an iterable of `bytes`. Stops after one key above `count_max`, which suffices for the job to reject them.
fn prefix_hashes(keys: &Bound<'_, PyAny>, count_max: usize) -> Result<Vec<PrefixHash>, ClientError> {
    // An iterator has no length.
    let expected_count = keys.len().unwrap_or(0);
    let mut hashes = Vec::with_capacity(expected_count.min(count_max));
    let Ok(keys) = keys.try_iter() else { return Err(keys_are_not_bytes()) };
    for key in keys.take(count_max + 1) {
        let Ok(key) = key else { return Err(keys_are_not_bytes()) };
        let Ok(bytes) = key.cast::<PyBytes>() else { return Err(keys_are_not_bytes()) };
        hashes.push(PrefixHash::new(bytes.as_bytes())?);
    }
    Ok(hashes)
}

fn keys_are_not_bytes() -> ClientError {
    ClientError::Request("keys must be a list of bytes, such as the engine's block hashes".into())
}

/// Converts the buffers of `count` blocks. Stops after one buffer too many, which suffices for the job to reject them.
fn block_memory(
    jobs: &JobClient,
    buffers: &Bound<'_, PyAny>,
    count: usize,
    block_bytes: Option<usize>,
    requirements: MemoryRequirements,
) -> Result<Vec<BlockMemory>, ClientError> {
    let mut memory = Vec::with_capacity(count);
    let Ok(buffers) = buffers.try_iter() else { return Err(buffers_are_not_a_list()) };
    for (index, buffer) in buffers.take(count + 1).enumerate() {
        let Ok(buffer) = buffer else { return Err(buffers_are_not_a_list()) };
        let block = memory_of(&buffer, requirements, jobs).map_err(|error| error.for_block(index))?;
        let len = block.block_bytes();
        if let Some(expected) = block_bytes
            && expected != len
        {
            let text = format!("the buffer of block {index} has {len} bytes, but blocks have {expected}");
            return Err(ClientError::Memory(text));
        }
        memory.push(block);
    }
    Ok(memory)
}

fn buffers_are_not_a_list() -> ClientError {
    ClientError::Memory("buffers must be a list with the memory of each block".into())
}

/// Returns a layout's id. Blocks with equal layouts are interchangeable.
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
    epoch: u32,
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
    if epoch == 0 { layout.id().0 } else { layout.id().in_epoch(epoch).0 }
}
