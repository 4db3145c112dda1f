//! Jobs that move blocks to and from memory that an engine owns.
//!
//! [`JobClient`] submits jobs, and a [`JobHandle`] is a running or completed job. This library's threads execute the jobs, so
//! a caller waits for the store only if it wants to. Every job finishes by its deadline, and the engine's memory is not
//! accessed afterwards. A store that does not respond in time makes its blocks misses.
//!
//! | Where | What |
//! |---|---|
//! | `job_client.rs`, `request.rs` | job submission and argument validation |
//! | `handle.rs` | job state and completion queues |
//! | `load.rs` | gets that share a lookup and an in-flight byte limit |
//! | `executor.rs`, `runtime.rs` | execution on a per-process thread pool |
//! | `memory.rs`, `checksums.rs` | block memory, on the host or on a GPU, and put checksums |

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
