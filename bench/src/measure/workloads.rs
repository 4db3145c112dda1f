//! Benchmark workloads: traces, or generated coding-agent sessions.

use std::path::PathBuf;

use clap::Args;
use hearth_workload::sessions::agents::{AgentShape, generate};
use hearth_workload::sessions::{Workload, WorkloadSlice, read_trace};

/// Size of the limited cache that is compared with an infinite one, in percent of the different blocks of an agent
/// workload.
pub(crate) const LIMITED_CACHE_PERCENT: usize = 40;
/// Goal for the hit rate of the limited cache: maximum points below that of the infinite cache.
pub(crate) const HIT_LOSS_POINTS_MAX: f64 = 1.0;
/// Usual length of the segments in which engine adapters store blocks.
pub(crate) const SEGMENT_TOKENS: u32 = 256;

/// Options that select workloads.
#[derive(Debug, Args)]
pub(crate) struct WorkloadArgs {
    /// Recorded sessions, uncompressed or xz; simulations take several [default: generated sessions].
    #[arg(long, value_name = "FILE")]
    trace: Vec<PathBuf>,
    /// The agent whose lengths and gaps generated sessions have.
    #[arg(long, value_enum, default_value_t, conflicts_with = "trace")]
    shape: AgentShape,
}

impl WorkloadArgs {
    /// Returns a workload for each `--trace`, with at most `sessions_max` sessions of the trace. Without that option,
    /// returns one workload of `generated_sessions` sessions, generated from `seed`.
    pub(crate) fn load(
        &self,
        sessions_max: Option<usize>,
        generated_sessions: usize,
        seed: u64,
    ) -> anyhow::Result<Vec<Workload>> {
        if self.trace.is_empty() {
            let workload = generate(&self.shape.params(), generated_sessions, seed)?;
            return Ok(vec![workload]);
        }

        let slice = WorkloadSlice { sessions: sessions_max, ..WorkloadSlice::default() };
        let mut workloads = Vec::new();
        for file in &self.trace {
            let (_, workload) = read_trace(file, slice)?;
            workloads.push(workload);
        }
        Ok(workloads)
    }
}
