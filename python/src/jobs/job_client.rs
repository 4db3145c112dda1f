//! A client that executes jobs, and that remains usable in forked processes.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use hearth_client::{
    CallError, Chain, Client, ClientConfig, GetOptions, Gpu, GpuPath, GpuProbe, LookupRun, MissReason,
    ProbeError, RING_BYTES_DEFAULT, StoreBreaker, TransferMemory, with_trace,
};
use hearth_proto::limits::CALL_DEADLINE_MS_MAX;
use hearth_proto::{BlockKey, TraceParent, Urgency, router};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinHandle;

use super::executor::JobExecutor;
use super::handle::JobHandle;
use super::load::{Load, LoadMember};
use super::memory::BlockMemory;
use super::request::{BlockOperation, JobRequest, LookupChain, PutJobOptions, deadline_after};
use super::runtime::runtime;
use crate::error::ClientError;

/// Maximum jobs in flight per client. Additional jobs finish immediately with misses.
const CLIENT_JOBS_MAX: usize = 1_024;
/// Interval at which an engine reports its load throughput to routers, if it has loaded blocks. It limits the age of the
/// measurements from which the router estimates load times.
const TRANSFER_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A client of one cluster that executes jobs.
///
/// After a fork, the child process gets its own connections on the first call.
pub(crate) struct JobClient {
    config: ClientConfig,
    /// `None` after the client was closed.
    state: Mutex<Option<ProcessState>>,
    /// The worker whose load throughput is reported, if any.
    worker: Mutex<Option<router::ReportMeasurementsRequest>>,
}

/// Connections and threads, which belong to one process.
struct ProcessState {
    process_id: u32,
    runtime: &'static Runtime,
    executor: Arc<JobExecutor>,
    job_permits: Arc<Semaphore>,
    /// Opened GPUs by ordinal.
    gpus: BTreeMap<u32, Gpu>,
    /// Reports load throughput to routers until it is replaced or dropped.
    report_task: Option<JoinHandle<()>>,
}

impl ProcessState {
    fn new(config: &ClientConfig) -> Result<Self, ClientError> {
        let runtime =
            runtime().map_err(|error| ClientError::Config(format!("cannot start threads: {error}")))?;
        let _entered = runtime.enter();
        let breaker = StoreBreaker::new(Client::new(config.clone())?);
        Ok(Self {
            process_id: std::process::id(),
            runtime,
            executor: Arc::new(JobExecutor { breaker }),
            job_permits: Arc::new(Semaphore::new(CLIENT_JOBS_MAX)),
            gpus: BTreeMap::new(),
            report_task: None,
        })
    }

    /// Starts to report the load throughput of a worker, and stops the reports for the previous one.
    fn start_reports(&mut self, worker: router::ReportMeasurementsRequest) {
        let report_task = self.runtime.spawn(report_periodically(Arc::downgrade(&self.executor), worker));
        if let Some(previous) = self.report_task.replace(report_task) {
            previous.abort();
        }
    }
}

impl Drop for ProcessState {
    fn drop(&mut self) {
        if self.process_id != std::process::id() {
            // After a fork, the sockets and the epoll instance are shared with the parent process. Closing them here would
            // disturb its connections, so they are leaked until the process exits. The GPU driver does not work in a forked
            // process.
            std::mem::forget(Arc::clone(&self.executor));
            std::mem::forget(std::mem::take(&mut self.gpus));
            std::mem::forget(self.report_task.take());
        } else if let Some(report_task) = &self.report_task {
            report_task.abort();
        }
    }
}

/// Reports a worker's load throughput to the router, and keeps the worker connected to its local node, until the executor is
/// dropped.
async fn report_periodically(executor: Weak<JobExecutor>, worker: router::ReportMeasurementsRequest) {
    loop {
        tokio::time::sleep(TRANSFER_REPORT_INTERVAL).await;
        let Some(executor) = executor.upgrade() else { return };
        if !executor.breaker.admits() {
            continue;
        }
        executor.breaker.client().connect_local_node().await;
        let routing = executor.breaker.client().routing();
        if let Err(error) = routing.report_bandwidth(worker.clone(), None).await {
            tracing::debug!(%error, "cannot report the load throughput to a router");
        }
    }
}

/// The resources of one job.
struct JobResources {
    executor: Arc<JobExecutor>,
    runtime: &'static Runtime,
    permit: OwnedSemaphorePermit,
}

impl JobClient {
    /// Creates a client that connects on first use, so that an engine starts without waiting for the store.
    ///
    /// # Errors
    /// [`ClientError::Config`] if no address is valid, or the system cannot start threads.
    pub(crate) fn new(config: ClientConfig) -> Result<Self, ClientError> {
        let state = Mutex::new(Some(ProcessState::new(&config)?));
        Ok(Self { config, state, worker: Mutex::default() })
    }

    /// Closes the connections after the running jobs have finished.
    pub(crate) fn close(&self) {
        *self.state.lock() = None;
    }

    /// Whether the store is unavailable, so that every block is a miss.
    pub(crate) fn is_unavailable(&self) -> bool {
        let state = self.state.lock();
        match state.as_ref() {
            Some(state) if state.process_id == std::process::id() => state.executor.breaker.is_open(),
            // A breaker from before a fork is not used, because the parent process may have held its lock.
            _ => false,
        }
    }

    /// Returns the GPU with this ordinal. The first call takes as long as
    /// [`Gpu::open`].
    ///
    /// # Errors
    /// [`ClientError::Closed`] and [`ClientError::Device`].
    pub(crate) fn gpu(&self, ordinal: u32) -> Result<Gpu, ClientError> {
        let mut state = self.state.lock();
        let gpus = &mut self.current_state(&mut state)?.gpus;
        let gpu = match gpus.entry(ordinal) {
            Entry::Occupied(entry) => entry.get().clone(),
            Entry::Vacant(entry) => {
                let gpu = Gpu::open(ordinal, RING_BYTES_DEFAULT)?;
                entry.insert(gpu).clone()
            }
        };
        drop(state);
        self.attach(&gpu)?;
        Ok(gpu)
    }

    /// Prepares transfers to and from a GPU that the caller has opened, unless that was done before.
    ///
    /// # Errors
    /// [`ClientError::Closed`], and [`ClientError::Device`] in a process that was forked from the one that opened the GPU.
    pub(crate) fn attach(&self, gpu: &Gpu) -> Result<(), ClientError> {
        gpu.check_process()?;
        let mut state = self.state.lock();
        let ProcessState { gpus, executor, .. } = self.current_state(&mut state)?;
        gpus.entry(gpu.ordinal()).or_insert_with(|| gpu.clone());
        let memory = executor.breaker.client().config().memory.clone();
        drop(state);
        memory.attach(gpu);
        Ok(())
    }

    /// Runs [`hearth_client::Diagnostics::probe_gpu`] and waits for it. The result is also `None` if no node responds.
    ///
    /// # Errors
    /// As [`JobClient::attach`].
    pub(crate) fn probe_gpu(
        &self,
        probe: &GpuProbe,
    ) -> Result<Option<Result<GpuPath, ProbeError>>, ClientError> {
        self.attach(&probe.gpu)?;
        let (runtime, client) = self.runtime_and_client()?;
        match runtime.block_on(client.diagnostics().probe_gpu(probe)) {
            Ok(result) => Ok(result),
            Err(_no_node_answered) => Ok(None),
        }
    }

    /// Starts one lookup for all `chains`. The job lists their blocks in order.
    ///
    /// # Errors
    /// [`ClientError::Closed`]. [`ClientError::Request`] if the deadline is out of range, or there are too many keys.
    pub(crate) fn submit_lookup(
        &self,
        chains: Vec<LookupChain>,
        deadline_ms: u64,
        trace: TraceParent,
    ) -> Result<Arc<JobHandle>, ClientError> {
        let until = deadline_after(deadline_ms)?;
        let count = LookupChain::count_hashes(&chains)?;
        self.spawn_job(count, 1, Vec::new(), until, trace, async move |executor, job| {
            let runs: Vec<LookupRun> = chains.iter().map(LookupChain::to_run).collect();
            executor.lookup(&runs, &job, until).await;
        })
    }

    /// Starts an operation that needs no caller memory.
    ///
    /// # Errors
    /// [`ClientError::Closed`] and the error from [`JobRequest::check_single_part`].
    pub(crate) fn submit(
        &self,
        request: JobRequest,
        operation: BlockOperation,
    ) -> Result<Arc<JobHandle>, ClientError> {
        if matches!(operation, BlockOperation::Claim { .. }) {
            request.check_single_part()?;
        }
        self.start(request, Vec::new(), async |executor, chain, job, until| {
            executor.execute(&chain, operation, &job, until).await;
        })
    }

    /// Reads the stored blocks into `memory`, which the job owns until it finishes. Nothing is written to it afterwards. A
    /// get in a `load` waits until the load lets it start, and its deadline counts from that start.
    ///
    /// # Errors
    /// [`ClientError::Closed`], and the errors from [`JobRequest::check`].
    pub(crate) fn submit_get(
        &self,
        mut request: JobRequest,
        memory: Vec<BlockMemory>,
        urgency: Urgency,
        load: Option<&LoadMember>,
    ) -> Result<Arc<JobHandle>, ClientError> {
        request.check(&memory)?;
        let options = GetOptions { urgency, ..GetOptions::default() };
        let Some(LoadMember { load, is_shared }) = load else {
            return self.start(request, memory, async move |executor, chain, job, until| {
                executor.get(&chain, &job, options, until).await;
            });
        };

        let ticket = load.add_get(&memory, *is_shared);
        let timeout = request.until.saturating_duration_since(Instant::now());
        request.until += Duration::from_millis(CALL_DEADLINE_MS_MAX);
        self.start(request, memory, async move |executor, chain, job, _| {
            executor.get_in_load(&chain, &job, options, ticket, timeout).await;
        })
    }

    /// Starts the lookup for a load with these blocks. The caller may cancel the load after `slack` without progress.
    ///
    /// # Errors
    /// [`ClientError::Closed`].
    pub(crate) fn begin_load(
        &self,
        keys: Vec<BlockKey>,
        timeout: Duration,
        slack: Duration,
        trace: TraceParent,
    ) -> Result<Arc<Load>, ClientError> {
        let (sender, locations) = watch::channel(None);
        let mut state = self.state.lock();
        let ProcessState { runtime, executor, .. } = self.current_state(&mut state)?;
        if executor.breaker.is_open() {
            return Ok(Load::new(locations, slack));
        }

        let client = executor.breaker.client().clone();
        // The lookup runs until its timeout even if the load ends earlier, so that the client detects an unresponsive node.
        runtime.spawn(with_trace(Some(trace), async move {
            sender.send_replace(Some(Arc::new(client.locate_load(&keys, Some(timeout)).await)));
        }));
        Ok(Load::new(locations, slack))
    }

    /// Stores blocks. `memory` is read until the job finishes, or shortly after the deadline. A block that changes in the
    /// meantime is not stored.
    ///
    /// # Errors
    /// As [`JobClient::submit_get`].
    pub(crate) fn submit_put(
        &self,
        request: JobRequest,
        memory: Vec<BlockMemory>,
        options: PutJobOptions,
    ) -> Result<Arc<JobHandle>, ClientError> {
        request.check(&memory)?;
        self.start(request, Vec::new(), async move |executor, chain, job, until| {
            let chain = chain.starting_at(options.depth).of_kind(options.kind);
            executor.put(&chain, memory, &job, options, until).await;
        })
    }

    /// Starts to report the load throughput of this process, which is the given worker, to routers in the
    /// background. Failures are ignored.
    ///
    /// # Errors
    /// [`ClientError::Closed`].
    pub(crate) fn report_bandwidth(
        &self,
        worker: router::ReportMeasurementsRequest,
    ) -> Result<(), ClientError> {
        let mut state = self.state.lock();
        self.current_state(&mut state)?.start_reports(worker.clone());
        *self.worker.lock() = Some(worker);
        Ok(())
    }

    /// Runs [`hearth_client::EngineRegistry::report`] and waits for it.
    ///
    /// # Errors
    /// [`ClientError::Closed`]. The inner error is that of the call.
    pub(crate) fn report_engine(
        &self,
        report: router::ReportEngineRequest,
        timeout: Duration,
    ) -> Result<Result<router::ReportEngineResponse, CallError>, ClientError> {
        let (runtime, client) = self.runtime_and_client()?;
        Ok(runtime.block_on(client.engines().report(report, Some(timeout))))
    }

    /// Returns how many bytes of this client's namespace fit into the cluster; `None` if no node responds in time.
    ///
    /// # Errors
    /// [`ClientError::Closed`].
    pub(crate) fn capacity_bytes(&self, timeout: Duration) -> Result<Option<u64>, ClientError> {
        let (runtime, client) = self.runtime_and_client()?;
        let read = async {
            let nodes = client.admin().nodes().await.ok()?.nodes;
            Some(client.admin().capacity(&nodes).await.ok()?.bytes)
        };
        Ok(runtime.block_on(async { tokio::time::timeout(timeout, read).await.ok().flatten() }))
    }

    /// Runs [`hearth_client::EngineRegistry::epochs`] and waits for it. The result is also `None` if the call fails.
    ///
    /// # Errors
    /// [`ClientError::Closed`].
    pub(crate) fn epochs(
        &self,
        known: router::GetEpochsRequest,
        timeout: Duration,
    ) -> Result<Option<router::Epochs>, ClientError> {
        let (runtime, client) = self.runtime_and_client()?;
        Ok(runtime.block_on(client.engines().epochs(known, Some(timeout))).ok().flatten())
    }

    /// Runs [`Client::unpin`] and waits for it. The result is `None` if the call fails or the store is unavailable.
    ///
    /// # Errors
    /// [`ClientError::Closed`].
    pub(crate) fn unpin(&self, pin_id: [u8; 16], timeout: Duration) -> Result<Option<bool>, ClientError> {
        let Ok(resources) = self.reserve_resources()? else {
            return Ok(None);
        };
        let client = resources.executor.breaker.client();
        Ok(resources.runtime.block_on(client.unpin(pin_id, Some(timeout))).ok())
    }

    /// Returns what a blocking call needs, so that it does not hold the lock of the state while it waits.
    fn runtime_and_client(&self) -> Result<(&'static Runtime, Client), ClientError> {
        let mut state = self.state.lock();
        let ProcessState { runtime, executor, .. } = self.current_state(&mut state)?;
        Ok((*runtime, executor.breaker.client().clone()))
    }

    /// Creates a job that executes `work` for `request`'s chain. `memory` is a get's destination.
    fn start<F: Future<Output = ()> + Send + 'static>(
        &self,
        request: JobRequest,
        memory: Vec<BlockMemory>,
        work: impl FnOnce(Arc<JobExecutor>, Chain, Arc<JobHandle>, Instant) -> F + Send + 'static,
    ) -> Result<Arc<JobHandle>, ClientError> {
        let JobRequest { layout, hashes, parts, until, trace } = request;
        self.spawn_job(hashes.len(), parts.selected(), memory, until, trace, async move |executor, job| {
            let keys = hashes.iter().flat_map(|hash| parts.keys(layout, hash)).collect();
            let chain = Chain::from_keys(keys).expect("the job request has validated the number of keys");
            work(executor, chain, job, until).await;
        })
    }

    /// Creates a job for `count` keys with `parts` blocks each. A job without keys, or without resources, finishes
    /// immediately.
    fn spawn_job<F: Future<Output = ()> + Send + 'static>(
        &self,
        count: usize,
        parts: usize,
        memory: Vec<BlockMemory>,
        until: Instant,
        trace: TraceParent,
        work: impl FnOnce(Arc<JobExecutor>, Arc<JobHandle>) -> F + Send + 'static,
    ) -> Result<Arc<JobHandle>, ClientError> {
        let resources = self.reserve_resources()?;
        // A block keeps this reason unless the job records another outcome for it.
        let initial_reason = match &resources {
            Ok(_) => MissReason::Deadline,
            Err(reason) => *reason,
        };
        let initial_outcome = Err(initial_reason.as_str());
        let job = JobHandle::new(count, parts, initial_outcome, memory, until, trace.trace_id);

        if let Ok(JobResources { executor, runtime, permit }) = resources
            && count > 0
        {
            let handle = Arc::clone(&job);
            job.spawn(runtime, async move {
                let _permit = permit;
                with_trace(Some(trace), work(executor, handle)).await;
            });
        } else {
            job.end();
        }
        Ok(job)
    }

    /// Reserves the resources of the next job, or returns the reason why it is not executed.
    fn reserve_resources(&self) -> Result<Result<JobResources, MissReason>, ClientError> {
        let mut state = self.state.lock();
        let ProcessState { runtime, executor, job_permits, .. } = self.current_state(&mut state)?;
        let Ok(permit) = Arc::clone(job_permits).try_acquire_owned() else {
            return Ok(Err(MissReason::Overloaded));
        };
        if !executor.breaker.admits() {
            return Ok(Err(MissReason::Unreachable));
        }
        Ok(Ok(JobResources { executor: Arc::clone(executor), runtime, permit }))
    }

    /// Returns the state of this process, and creates it after a fork.
    fn current_state<'a>(
        &self,
        state: &'a mut Option<ProcessState>,
    ) -> Result<&'a mut ProcessState, ClientError> {
        let current_state = state.as_mut().ok_or(ClientError::Closed)?;
        if current_state.process_id != std::process::id() {
            // The staging memory exists only in the parent process.
            let config = ClientConfig { memory: TransferMemory::default(), ..self.config.clone() };
            *current_state = ProcessState::new(&config)?;

            // The task that reports for the worker has not survived the fork.
            let worker = self.worker.lock().clone();
            if let Some(worker) = worker {
                current_state.start_reports(worker);
            }
        }
        Ok(current_state)
    }
}
