//! Jobs that move blocks to and from memory that an engine owns.
//!
//! [`JobClient`] submits jobs, and a [`JobHandle`] is a running or completed job. Threads of this library execute the
//! jobs, so a caller waits for the store only if it wants to. Every job ends by its deadline, and the engine's memory is
//! not accessed afterwards. A store that does not respond in time makes its blocks misses.
//!
//! | Where | What |
//! |---|---|
//! | `job_client.rs`, `request.rs` | submission of jobs, and validation of their arguments |
//! | `handle.rs` | state of a job, and queues of completed ones |
//! | `load.rs` | gets that share a lookup and a limit of bytes in flight |
//! | `executor.rs`, `runtime.rs` | execution on a set of threads per process |
//! | `memory.rs`, `checksums.rs` | the memory of blocks, on the host or on a GPU, and the checksums of a put |

mod checksums;
mod executor;
mod handle;
mod job_client;
mod load;
mod memory;
mod request;
mod runtime;

pub(crate) use handle::{BlockOutcome, CompletedJobs, JobHandle};
pub(crate) use job_client::JobClient;
pub(crate) use load::{Load, LoadMember};
pub(crate) use memory::{BlockMemory, HostMemory};
pub(crate) use request::{BlockOperation, JobRequest, LookupChain, PutJobOptions, SegmentParts};
