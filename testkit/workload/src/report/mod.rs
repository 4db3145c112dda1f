//! Benchmark and replay reports, as tables, JSON and charts.

mod bench;
mod charts;
mod machine;
mod numbers;
mod replay;
mod table;

pub use bench::{BenchReport, Figure, Goal};
pub use machine::Machine;
pub use replay::{
    CdfCurve, CheckError, ErrorCount, LatencyPercentiles, OperationLatencies, ReplayCounts, ReplayReport,
    SeriesPoint, TierBytes, WorkerReport,
};
