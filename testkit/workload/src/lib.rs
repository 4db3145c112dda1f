//! Replays of LLM inference workloads against Hearth, with reports of hit rate, throughput and latency.
//!
//! A replay sends lookups, gets and puts as an inference engine would. It verifies every byte that it reads
//! and compares the hit rate with that of an infinite cache.
//!
//! The crate is separate from `hearth-bench`, because the tests and `hearth-chaos` use it too.
//!
//! | Where | What |
//! |---|---|
//! | [`sessions`] | workloads, generated from a seed or read from a trace |
//! | [`engine`] | serves the requests of a workload from any [`BlockStore`] |
//! | `hearth_store.rs` | [`HearthStore`], the [`BlockStore`] of a cluster |
//! | [`content`] | block contents, derived from their keys, and their verification |
//! | [`infinite_cache`] | the upper bound on the hit rate |
//! | [`report`], [`plot`] | results as tables, JSON and SVG |
//! | [`options`], `run.rs` | [`run()`] executes a replay with the given command-line options |
//!
//! ```
//! use hearth_workload::infinite_cache::InfiniteCache;
//! use hearth_workload::sessions::agents::{AgentParams, generate};
//!
//! let workload = generate(&AgentParams::default(), 1, 7)?;
//! let request = &workload.sessions[0].requests[0];
//! let mut cache = InfiniteCache::new(&workload.tree);
//! assert_eq!(cache.observe(&workload.tree, request.prompt, request.output), 0);
//! # Ok::<(), hearth_workload::sessions::TreeFull>(())
//! ```
//!
//! The types to know first are [`Workload`](sessions::Workload), the sessions to replay, [`BlockStore`], the
//! store under test, and [`ReplayReport`], the result.
//!
//! *Cancel safety*: dropping the future of [`run()`] cancels the replay.

pub mod engine;
mod hearth_store;
pub mod infinite_cache;
pub mod options;
pub mod plot;
mod progress;
pub mod report;
mod run;
pub mod sessions;

pub use engine::{BlockStore, HeldPrefix, PutBlock, PutOutcome, ReadBlock, StoreErrorKind, WrittenBlock};
pub use hearth_content as content;
pub use hearth_store::{HearthStore, worker_clients};
pub use options::ReplayArgs;
pub use progress::Progress;
pub use report::{BenchReport, CheckError, Figure, Goal, Machine, ReplayReport};
pub use run::{RunError, run};
