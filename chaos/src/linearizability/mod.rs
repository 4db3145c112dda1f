//! Metadata plane operation histories, and the search for an order that explains every reply (INV-LINEAR).
//!
//! The clients that record a history on real processes are in `driver/checks/linearizability/`.

mod checker;
mod history;
mod operation;

pub use checker::{CheckResult, Verdict, check};
pub use history::{History, HistoryHeader, Outcome, Record};
pub(crate) use history::{OperationCount, Recorder, count_operations};
pub(crate) use operation::report_holds_block;
pub use operation::{Operation, Reply};
