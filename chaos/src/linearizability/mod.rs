//! Linearizability test of the metadata plane with real processes (INV-LINEAR).
//!
//! Clients record the start, the end and the reply of each operation while nodes are killed, paused and partitioned and
//! their clocks jump. Afterwards a checker searches for an order of all operations that explains every reply.

mod checker;
mod client;
mod command;
mod faults;
mod history;
mod operation;
mod reporters;
mod run;
mod summary;

pub use checker::{CheckResult, Verdict, check};
pub use hearth_tests::{PartitionSupport, detect_partition_support};
pub use history::{History, HistoryHeader, OperationCount, Outcome, Record};
pub use operation::{Operation, Reply};
pub use run::{LinearOptions, LinearOutcome, run};
pub use summary::Summary;
