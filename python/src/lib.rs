//! The native module of the `hearth-kv` Python package: access to Python objects' memory, and jobs that move blocks.
//!
//! The threads that move blocks never take the GIL. The public Python API in `python/hearth/` is built on this module.
//!
//! | Where | What |
//! |---|---|
//! | `client.rs` | argument conversion and job submission |
//! | `job.rs`, `block_results.rs` | the Python classes for jobs, completion queues and results |
//! | `jobs/` | job execution on this library's threads |
//! | `memory/` | buffers, DLPack tensors and CUDA arrays |
//! | `gpu.rs` | GPUs, their paged caches, and block snapshots |
//! | `text.rs` | parsers for sizes, durations and lists |
//! | `error.rs`, `logs.rs` | exceptions, and events for Python's `logging` |

mod block_results;
mod client;
mod error;
mod gpu;
mod job;
mod jobs;
mod logs;
mod memory;
mod text;

/// The module `hearth._hearth`.
#[pyo3::pymodule]
mod _hearth {
    #[pymodule_export]
    use crate::block_results::BlockResults;
    #[pymodule_export]
    use crate::client::{NativeClient, NativeLoad, layout_id};
    #[pymodule_export]
    use crate::gpu::{Gpu, GpuBlock, GpuCache, Snapshot, process_counters, socket_dir};
    #[pymodule_export]
    use crate::job::{CompletionQueue, Job};
    #[pymodule_export]
    use crate::text::{parse_ms, parse_size, split_list};
}
