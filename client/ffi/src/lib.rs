//! Jobs that move blocks to and from memory that an engine owns: the common part of the Python and C clients.
//!
//! ```
//! use hearth_ffi::{BlockMemory, JobClient, JobError, JobRequest};
//! use hearth_proto::Urgency;
//!
//! /// Returns the number of blocks that were loaded into `memory`.
//! fn load<M: BlockMemory>(
//!     client: &JobClient<M>,
//!     request: JobRequest,
//!     memory: Vec<M>,
//! ) -> Result<usize, JobError> {
//!     let job = client.submit_get(request, memory, Urgency::Normal)?;
//!     job.wait_until(job.deadline());
//!     Ok(job.outcomes().iter().filter(|outcome| outcome.is_ok()).count())
//! }
//! ```
//!
//! The types to know first are [`JobClient`], which submits jobs, [`JobHandle`], a running or completed job,
//! and [`BlockMemory`], the memory of one block.
//!
//! Threads of this library execute the jobs, so a caller waits for the store only if it wants to. Every job
//! ends by its deadline, and the engine's memory is not accessed afterwards. A store that does not respond in
//! time makes its blocks misses.
//!
//! | Where | What |
//! |---|---|
//! | `job_client.rs`, `request.rs` | submission of jobs, and validation of their arguments |
//! | `job.rs` | state of a job, and queues of completed ones |
//! | `executor.rs`, `runtime.rs` | execution on a set of threads per process |
//! | `memory.rs` | the traits and types for memory of the host and of GPUs |

mod executor;
mod job;
mod job_client;
mod memory;
mod request;
mod runtime;

pub use job::{BlockOutcome, CompletedJobs, JobHandle, WRONG_SIZE};
pub use job_client::JobClient;
pub use memory::{BlockMemory, Payload, PayloadLease};
pub use request::{BlockOperation, JobError, JobRequest, PutJobOptions, SegmentParts};
