//! `hearthd`, one node of Hearth: it connects the metadata plane, the block store and the fabric, and serves them.
//!
//! | module | content |
//! |---|---|
//! | `config` | flags, environment and settings file |
//! | `node` | start, listeners, threads and stop of a node |
//! | `callers` | permissions of callers, and the admission of their calls |
//! | `findings` | what is wrong with the node or its cluster, with the fix |
//! | `grpc` | metadata services: lookups, claims, pins, administration |
//! | `http` | health, the export of metrics, and the web console |
//! | `telemetry` | metrics, and the log event and the span of each request |
//! | `nics` | the node's RDMA devices |
//! | `purge` | purges, maximum ages and the erasure of removed blocks |
//! | `status` | the numbers of the whole cluster, for `hearth status` and the console |
//!
//! The router of a node is the crate `hearth-router-service`. The HTTP server, the log and the merging of settings are
//! in `hearth-daemon`. The crate `hearth-pool-service` connects the pool to Raft, gRPC and the fabric.
//!
//! # Example
//!
//! ```no_run
//! use hearth_server::Node;
//! use hearth_server::config::Config;
//! use tokio_util::sync::CancellationToken;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let config = Config::from_arguments(std::env::args_os())?;
//! let stop = CancellationToken::new();
//! Node::start(config).await?.run_until_stopped(&stop).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Types to know first: [`config::Config`] has the checked settings, [`Node`] is a running node, and [`NodeError`] names
//! every reason why it does not start or stops.
//!
//! # Threads
//!
//! A node has several tokio runtimes, so that no kind of work delays another: the main one for gRPC and Raft, and others
//! for block data (`hearth-data`), the router's events (`hearth-router`) and HTTP (`hearth-http`, `hearth-handler`).
//!
//! # Cancel safety
//!
//! To stop a node, cancel the token that was given to [`Node::start`]. Dropping the future of
//! [`Node::run_until_stopped`] aborts the requests in flight instead of waiting for them.

mod callers;
pub mod config;
pub mod findings;
pub mod formats;
mod grpc;
mod http;
mod nics;
mod node;
mod purge;
pub mod status;
mod telemetry;

pub use node::process::main;
pub use node::{MemoryPlan, MemoryShortage, Node, NodeError, SystemMemory};
pub use telemetry::usage::{NamespaceTotals, UsageTotals};
