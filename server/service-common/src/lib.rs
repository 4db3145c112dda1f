//! Code that a node's services (`hearth-server`) share with the router's service (`hearth-router-service`).
//!
//! Both run in one process. They share the limit for long computations and the histograms, and parse and refuse gRPC
//! requests by the same rules.

mod blocking_work;
pub mod grpc;
mod memory_budget;
pub mod metrics;
pub mod peers;
mod progress_rate;
mod restart;
pub mod zmtp;

pub use blocking_work::run_blocking;
pub use memory_budget::{BudgetPermit, MemoryBudget, receive_bytes_max};
pub use progress_rate::ProgressRate;
pub use restart::restart_after_panics;
