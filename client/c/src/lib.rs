//! `libhearth`: the client for engines in C and C++.
//!
//! `include/hearth.h` is generated from the public items and their comments here, and begins with an example.
//! The types to know first are [`hearth_client`], [`hearth_block`], which names the memory of a block, and
//! [`hearth_job`].
//!
//! A panic does not cross the language boundary: it becomes an error.
//!
//! | Where | What |
//! |---|---|
//! | `lib.rs` | the exported types and functions |
//! | `input.rs` | conversion and validation of arguments |
//! | `memory.rs` | access to the engine's memory |
//! | `error.rs` | `hearth_last_error` |
#![allow(unsafe_code, non_camel_case_types)] // The names and pointers follow C.

mod error;
mod input;
mod memory;

use std::ffi::{c_char, c_void};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ::hearth_client::{ClientConfig, DeviceMemory, Gpu, PrefetchTarget, Tls}; // The crate, not the struct below.
use hearth_ffi::{BlockOperation, BlockOutcome, JobClient, JobError, JobHandle, PutJobOptions};
use hearth_proto::limits::DEADLINE_GRACE_MS;
use hearth_proto::{AckLevel, LayoutId, NodeId, Priority, Retention, Urgency};
use parking_lot::RwLock;

use error::{InputError, into_pointer, last_error, record_error};
use input::{block_memory, read_layout, read_request, read_text};
use memory::{EngineMemory, ReadAccess};

/// A client of one cluster, for blocks of one layout.
pub struct hearth_client {
    jobs: JobClient<EngineMemory>,
    layout: LayoutId,
    gpu_memory: RwLock<Vec<(Gpu, DeviceMemory)>>,
}

/// A running or completed operation on blocks.
pub struct hearth_job {
    handle: Arc<JobHandle<EngineMemory>>,
    access: Arc<ReadAccess>,
}

/// All properties that determine the bytes of a block. Engines share blocks only if their layouts are equal.
/// Strings may be NULL.
#[repr(C)]
pub struct hearth_layout {
    /// Name of the model, as configured in the engine.
    pub model: *const c_char,
    /// Revision of the weights.
    pub revision: *const c_char,
    /// Data type of the elements, such as "bf16".
    pub dtype: *const c_char,
    /// Memory order within a block.
    pub page_order: *const c_char,
    /// Number of tokens in a block.
    pub block_tokens: u32,
    /// Tensor-parallel rank of this worker.
    pub tensor_rank: u32,
    /// Number of tensor-parallel ranks, at least 1.
    pub tensor_ranks: u32,
    /// Pipeline-parallel rank of this worker.
    pub pipeline_rank: u32,
    /// Number of pipeline-parallel ranks, at least 1.
    pub pipeline_ranks: u32,
    /// Shape of a block, outermost dimension first.
    pub shape: *const u64,
    /// Number of dimensions in `shape`.
    pub dimensions: usize,
}

/// One contiguous piece of memory.
#[repr(C)]
pub struct hearth_piece {
    /// Start address, on the host or in memory that was passed to `hearth_register_gpu_memory`.
    pub start: *mut c_void,
    /// Length in bytes.
    pub len: usize,
}

/// A block with its key and its memory, which may consist of several pieces. Lookups and removals need no
/// memory.
#[repr(C)]
pub struct hearth_block {
    /// The engine's hash of all tokens up to the end of the block.
    pub hash: *const u8,
    /// Length of the hash, 8 to 64 bytes.
    pub hash_len: usize,
    /// The pieces of memory, in the order of the block's bytes.
    pub pieces: *const hearth_piece,
    /// Number of pieces.
    pub piece_count: usize,
}

/// Priority of a get in a node's disk queue.
#[repr(C)]
pub enum hearth_urgency {
    /// A running request waits for the blocks.
    HEARTH_NORMAL = 0,
    /// Served before all others.
    HEARTH_URGENT = 1,
    /// Served after all others.
    HEARTH_BACKGROUND = 2,
}

/// Options of a put.
#[repr(C)]
pub struct hearth_put_options {
    /// Number of blocks before the first of these in the prompt.
    pub depth: u32,
    /// Eviction priority, 0 to 100. Blocks with the lowest priority are evicted first. The default is 35.
    pub priority: u8,
    /// Whether the job waits until the blocks are synced to disk.
    pub durable: bool,
    /// Milliseconds for which the priority applies; 0 is no limit.
    pub duration_ms: u64,
}

/// Creates a client. It connects on first use, so that an engine starts without waiting for the store. `addr`
/// has the HOST:PORT of one or more nodes, separated by commas, the engine's own node first. `tls_dir` is the
/// folder with the certificates, or NULL for a cluster without TLS.
///
/// # Safety
/// The strings end with NUL. `layout` and the memory it refers to are readable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_open(
    addr: *const c_char,
    tls_dir: *const c_char,
    layout: *const hearth_layout,
) -> *mut hearth_client {
    into_pointer(|| {
        // SAFETY: the caller guarantees a string that ends with NUL.
        let addr = unsafe { read_text(addr, "addr") }?;
        // SAFETY: as above.
        let tls_dir = unsafe { read_text(tls_dir, "tls_dir") }?;
        // SAFETY: as above.
        let layout = unsafe { layout.as_ref() }.ok_or(InputError::Null("layout"))?;
        // SAFETY: as above.
        let layout = unsafe { read_layout(layout) }?.id();
        let mut config = ClientConfig::new(addr.split(',').map(str::trim));
        if !tls_dir.is_empty() {
            config.tls = Some(Tls::read(tls_dir.as_ref())?);
        }
        Ok(hearth_client { jobs: JobClient::new(config)?, layout, gpu_memory: RwLock::default() })
    })
}

/// Closes a client. Running jobs continue, and must be freed as usual. NULL is allowed.
///
/// # Safety
/// No thread uses the client after this call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_close(client: *mut hearth_client) {
    if !client.is_null() {
        // SAFETY: the pointer is from `hearth_open`, and the caller returns it only once.
        drop(unsafe { Box::from_raw(client) });
    }
}

/// Registers memory of the CUDA GPU with this ordinal, such as the KV cache of the engine. Blocks whose pieces lie in it are
/// then loaded without a copy by the CPU. The first call for a GPU allocates 272 MiB on it, so make it before the engine
/// takes the remaining memory; `len` may be 0 for that. Returns false, with `hearth_last_error`, if that is not possible.
///
/// # Safety
/// The client is open. The memory stays allocated until the client is closed and the deadlines of its jobs have passed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_register_gpu_memory(
    client: *const hearth_client,
    ordinal: u32,
    start: *mut c_void,
    len: usize,
) -> bool {
    let register = || {
        // SAFETY: the caller guarantees an open client.
        let client = unsafe { client.as_ref() }.ok_or(InputError::Null("client"))?;
        let gpu = client.jobs.gpu(ordinal)?;
        if len > 0 {
            // SAFETY: the caller guarantees that the memory outlives all jobs.
            let memory = unsafe { gpu.adopt(start.addr() as u64, len, ()) }.map_err(JobError::from)?;
            client.gpu_memory.write().push((gpu, memory));
        }
        Ok(())
    };
    record_error(register).is_some()
}

/// Makes later gets and puts on a GPU wait for the work that was submitted to `stream` so far. The calling thread does not
/// wait. When a get has ended, its blocks are visible to all streams. Returns false, with `hearth_last_error`, on failure.
///
/// # Safety
/// The client is open, and `stream` is a `cudaStream_t` of that GPU.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_wait_for_stream(
    client: *const hearth_client,
    ordinal: u32,
    stream: *mut c_void,
) -> bool {
    let wait = || {
        // SAFETY: the caller guarantees an open client.
        let gpu = unsafe { client.as_ref() }.ok_or(InputError::Null("client"))?.jobs.gpu(ordinal)?;
        // SAFETY: the caller guarantees a stream of this GPU.
        Ok(unsafe { gpu.wait_for_stream(stream.expose_provenance() as u64) }.map_err(JobError::from)?)
    };
    record_error(wait).is_some()
}

/// Returns whether the store is unavailable, so that every block is a miss. Useful for a log message.
///
/// # Safety
/// The client is open.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_is_unavailable(client: *const hearth_client) -> bool {
    // SAFETY: the caller guarantees an open client.
    unsafe { client.as_ref() }.is_some_and(|client| client.jobs.is_unavailable())
}

/// Looks up which blocks are stored, within `deadline_ms`.
///
/// # Safety
/// The client is open, and the blocks are readable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_lookup(
    client: *const hearth_client,
    blocks: *const hearth_block,
    count: usize,
    deadline_ms: u64,
) -> *mut hearth_job {
    into_pointer(|| {
        // SAFETY: the caller guarantees an open client and readable blocks.
        let (client, request, _) = unsafe { read_request(client, blocks, count, deadline_ms) }?;
        Ok(hearth_job {
            handle: client.jobs.submit(request, BlockOperation::Lookup)?,
            access: Arc::default(),
        })
    })
}

/// Reads the stored blocks into their memory, whose length must equal that of the block. The memory belongs
/// to the job until the job ends, and is not written to afterwards. `urgency` is a `hearth_urgency`.
///
/// # Safety
/// The client is open, the blocks are readable, and their memory is writable until the job ends.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_get(
    client: *const hearth_client,
    blocks: *const hearth_block,
    count: usize,
    deadline_ms: u64,
    urgency: u32,
) -> *mut hearth_job {
    into_pointer(|| {
        let access = Arc::default();
        // SAFETY: the caller guarantees an open client and readable blocks.
        let (client, request, blocks) = unsafe { read_request(client, blocks, count, deadline_ms) }?;
        // SAFETY: as above.
        let memory = unsafe { block_memory(client, blocks, &access) }?;
        let urgency = read_urgency(urgency)?;
        Ok(hearth_job { handle: client.jobs.submit_get(request, memory, urgency)?, access })
    })
}

/// Stores blocks. `options` may be NULL. The memory belongs to the job until the job ends, and is not read
/// afterwards. A block that is already stored keeps its bytes. Its put succeeds, unless the lengths differ.
///
/// # Safety
/// The client is open, the blocks are readable, and their memory is readable and does not change until the
/// job ends.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_put(
    client: *const hearth_client,
    blocks: *const hearth_block,
    count: usize,
    deadline_ms: u64,
    options: *const hearth_put_options,
) -> *mut hearth_job {
    into_pointer(|| {
        let access = Arc::default();
        // SAFETY: the caller guarantees an open client and readable blocks.
        let (client, request, blocks) = unsafe { read_request(client, blocks, count, deadline_ms) }?;
        // SAFETY: as above.
        let memory = unsafe { block_memory(client, blocks, &access) }?;
        // SAFETY: as above.
        let put_options = unsafe { options.as_ref() }.map_or(Ok(PutJobOptions::default()), put_options)?;
        Ok(hearth_job { handle: client.jobs.submit_put(request, memory, put_options)?, access })
    })
}

/// Removes blocks from all nodes, for all users of the namespace. A block succeeds if it was stored and is
/// now removed. For the others, `hearth_job_block_status` returns "not_stored", or "unknown" if a node that
/// may store the block did not answer.
///
/// # Safety
/// The client is open, and the blocks are readable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_remove(
    client: *const hearth_client,
    blocks: *const hearth_block,
    count: usize,
    deadline_ms: u64,
) -> *mut hearth_job {
    into_pointer(|| {
        // SAFETY: the caller guarantees an open client and readable blocks.
        let (client, request, _) = unsafe { read_request(client, blocks, count, deadline_ms) }?;
        Ok(hearth_job {
            handle: client.jobs.submit(request, BlockOperation::Remove)?,
            access: Arc::default(),
        })
    })
}

/// Marks the blocks of a chain from `first_block` on as no longer needed: nodes evict them before all others of the
/// same priority. Any later use cancels this. The job has one block for each from `first_block` on. A block succeeds if
/// it is stored; for the others, `hearth_job_block_status` returns the same as for `hearth_remove`.
///
/// # Safety
/// The client is open, and the blocks are readable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_demote(
    client: *const hearth_client,
    blocks: *const hearth_block,
    count: usize,
    first_block: usize,
    deadline_ms: u64,
) -> *mut hearth_job {
    into_pointer(|| {
        let first_block = first_block.min(count);
        // SAFETY: the caller guarantees `count` blocks.
        let blocks = unsafe { blocks.add(first_block) };
        // SAFETY: the caller guarantees an open client and readable blocks.
        let (client, request, _) = unsafe { read_request(client, blocks, count - first_block, deadline_ms) }?;
        Ok(hearth_job {
            handle: client.jobs.submit(request, BlockOperation::Demote)?,
            access: Arc::default(),
        })
    })
}

/// Brings the blocks of a chain to the memory of node `node_id` before they are requested, behind all other work of the
/// nodes. With 0, each block stays on its node. Freeing the job stops the nodes. A block succeeds once it is in memory;
/// for the others, `hearth_job_block_status` returns "not_stored", "full" if they take more than half of the memory,
/// "unknown_node", or "unknown".
///
/// # Safety
/// The client is open, and the blocks are readable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_prefetch(
    client: *const hearth_client,
    blocks: *const hearth_block,
    count: usize,
    node_id: u64,
    deadline_ms: u64,
) -> *mut hearth_job {
    into_pointer(|| {
        let node = Some(NodeId(node_id)).filter(|node| node.0 != 0);
        let target = PrefetchTarget { node, ..PrefetchTarget::default() };
        // SAFETY: the caller guarantees an open client and readable blocks.
        let (client, request, _) = unsafe { read_request(client, blocks, count, deadline_ms) }?;
        Ok(hearth_job {
            handle: client.jobs.submit(request, BlockOperation::Prefetch(target))?,
            access: Arc::default(),
        })
    })
}

/// The parameter is an integer, because C does not restrict the values of an enum.
fn read_urgency(number: u32) -> Result<Urgency, InputError> {
    const NORMAL: u32 = hearth_urgency::HEARTH_NORMAL as u32;
    const URGENT: u32 = hearth_urgency::HEARTH_URGENT as u32;
    const BACKGROUND: u32 = hearth_urgency::HEARTH_BACKGROUND as u32;
    match number {
        NORMAL => Ok(Urgency::Normal),
        URGENT => Ok(Urgency::Urgent),
        BACKGROUND => Ok(Urgency::Background),
        other => Err(InputError::Other(format!("{other} is not a hearth_urgency; use one of its constants"))),
    }
}

fn put_options(options: &hearth_put_options) -> Result<PutJobOptions, InputError> {
    let duration_ms = Some(options.duration_ms).filter(|ms| *ms > 0);
    Ok(PutJobOptions {
        depth: options.depth,
        ack: if options.durable { AckLevel::Durable } else { AckLevel::Host },
        retention: Retention { priority: Priority::new(options.priority)?, duration_ms },
    })
}

/// Returns whether the job has ended, without waiting.
///
/// # Safety
/// The job has not been freed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_job_done(job: *const hearth_job) -> bool {
    // SAFETY: the caller guarantees a job that has not been freed.
    unsafe { job.as_ref() }.is_none_or(|job| job.wait(Some(Instant::now())))
}

/// Waits until the job ends, for at most `timeout_ms`. Returns whether it has ended.
///
/// # Safety
/// The job has not been freed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_job_wait(job: *const hearth_job, timeout_ms: u64) -> bool {
    // SAFETY: the caller guarantees a job that has not been freed.
    let Some(job) = (unsafe { job.as_ref() }) else { return true };
    let until = Instant::now().checked_add(Duration::from_millis(timeout_ms));
    job.wait(until)
}

/// Waits until the job ends, which happens by its deadline. Returns the number of consecutive blocks, from
/// the first one, that were found, read, stored, removed or demoted. If `succeeded` is not NULL, writes for each of
/// `count` blocks whether it succeeded. If `job` is NULL because it was rejected, no block has succeeded.
///
/// # Safety
/// The job has not been freed, and `succeeded` has space for `count` values.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_job_result(
    job: *const hearth_job,
    succeeded: *mut bool,
    count: usize,
) -> usize {
    // SAFETY: the caller guarantees a job that has not been freed.
    let outcomes = unsafe { job.as_ref() }.map(hearth_job::outcomes).unwrap_or_default();
    if !succeeded.is_null() {
        for index in 0..count {
            // SAFETY: the caller guarantees space for `count` values.
            let slot = unsafe { succeeded.add(index) };
            // SAFETY: as above.
            unsafe { slot.write(matches!(outcomes.get(index), Some(Ok(_)))) };
        }
    }
    outcomes.iter().take_while(|outcome| outcome.is_ok()).count()
}

/// Writes the status of one block as a word, for logs. After success it is the tier of the block, "stored",
/// "existed", "removed" or "demoted". After a failure it is the reason, such as "not_stored", "deadline", "unreachable"
/// or "wrong_size". The text ends with NUL and is truncated to `size` bytes. Returns its full length.
///
/// # Safety
/// The job has not been freed, and `status` has space for `size` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_job_block_status(
    job: *const hearth_job,
    index: usize,
    status: *mut c_char,
    size: usize,
) -> usize {
    // SAFETY: the caller guarantees a job that has not been freed.
    let outcomes = unsafe { job.as_ref() }.map(|job| job.handle.outcomes()).unwrap_or_default();
    let text = outcomes.get(index).map_or("", |outcome| outcome.unwrap_or_else(|why| why));
    if !status.is_null() && size > 0 {
        let written = text.len().min(size - 1);
        // SAFETY: the caller guarantees `size` bytes, which is more than `written`.
        unsafe { status.copy_from_nonoverlapping(text.as_ptr().cast(), written) };
        // SAFETY: as above.
        let end = unsafe { status.add(written) };
        // SAFETY: as above.
        unsafe { end.write(0) };
    }
    text.len()
}

/// Frees a job, and cancels it if it is running. The memory of its blocks is not accessed after this call.
/// NULL is allowed.
///
/// # Safety
/// No thread uses the job after this call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_job_free(job: *mut hearth_job) {
    if !job.is_null() {
        // SAFETY: the pointer is from this library, and the caller returns it only once.
        unsafe { Box::from_raw(job) }.end();
    }
}

/// Returns the reason why the last call of this thread was rejected; an empty string if it was not. The
/// string is valid until the thread's next call.
#[unsafe(no_mangle)]
pub extern "C" fn hearth_last_error() -> *const c_char {
    last_error()
}

impl hearth_job {
    /// Waits for the end of the job, until `until` at most if it is set. Returns whether the job has ended.
    fn wait(&self, until: Option<Instant>) -> bool {
        let last = self.handle.deadline() + Duration::from_millis(DEADLINE_GRACE_MS);
        if self.handle.wait_until(until.map_or(last, |until| until.min(last))) {
            return true;
        }
        let is_late = Instant::now() >= last;
        if is_late {
            // The threads that execute the job are delayed by the load of the machine.
            self.end();
        }
        is_late
    }

    /// Cancels the job if it is running. The memory is no longer accessed when the end becomes visible.
    fn end(&self) {
        self.access.revoke();
        self.handle.cancel();
    }

    /// Waits for the end, and returns the outcome of each block.
    fn outcomes(&self) -> Vec<BlockOutcome> {
        self.wait(None);
        self.handle.outcomes()
    }
}
