//! Simulation cases: a workload on a fleet without a store, with a store, under memory pressure, and with a cache for a fixed
//! share of its blocks.

use hearth_workload::sessions::Workload;

use super::arrivals::{ArrivalModel, ArrivalOptions, Arrivals};
use super::fleet::Fleet;
use super::hardware::Hardware;
use super::routers::RouterKind;
use super::summary::{RouterResult, TimeQuantiles, ideal_ttft_s, infinite_hit_percent};
use crate::measure::workloads::LIMITED_CACHE_PERCENT;

/// A worker's host memory capacity under memory pressure, in tokens.
const PRESSED_HOST_TOKENS: u64 = 500_000;

/// Options that apply to all cases.
#[derive(Clone, Copy, Debug)]
pub(super) struct CaseOptions {
    pub(super) workers: usize,
    pub(super) hardware: Hardware,
    pub(super) think_time_max_s: f64,
    pub(super) speed: f64,
    pub(super) tagged_share: f64,
    pub(super) seed: u64,
}

/// The storage that engines can load blocks from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StorageSetup {
    /// The memory of the worker's host.
    HostOnly,
    /// In addition Hearth's store, with every router.
    SharedStore,
    /// Only little host memory.
    MemoryPressure,
    /// No host memory, and a store with this capacity for each worker.
    LimitedCache { store_tokens: u64 },
}

/// Results of several routers for one workload, one load and one fleet.
#[derive(Clone, Debug)]
pub(super) struct SimulationCase {
    pub(super) workload: String,
    pub(super) load: String,
    pub(super) storage: StorageSetup,
    pub(super) requests: usize,
    pub(super) skipped_requests: usize,
    pub(super) ideal_ttft_s: TimeQuantiles,
    pub(super) infinite_hit_percent: f64,
    pub(super) hardware: Hardware,
    pub(super) results: Vec<RouterResult>,
}

impl CaseOptions {
    /// Simulates one case: runs each compared router with the same requests of `workload`, on a fleet with `storage` and
    /// with `sessions` concurrent sessions for each worker. Prints each router's result when it is complete.
    pub(super) fn compare(
        &self,
        workload: &Workload,
        sessions: usize,
        storage: StorageSetup,
    ) -> anyhow::Result<SimulationCase> {
        let hardware = self.hardware_with(storage);
        let arrivals = self.arrivals(workload, sessions * self.workers)?;
        let load = match arrivals.arrival_model {
            ArrivalModel::Open { speed } => format!("{speed} times the recorded rate"),
            ArrivalModel::Closed { sessions } => format!("{sessions} concurrent sessions"),
        };
        let mut case = SimulationCase {
            workload: workload.name.clone(),
            load,
            storage,
            requests: arrivals.jobs.len(),
            skipped_requests: arrivals.skipped_requests,
            ideal_ttft_s: ideal_ttft_s(&arrivals, &hardware)?,
            infinite_hit_percent: infinite_hit_percent(&arrivals),
            hardware,
            results: Vec::new(),
        };

        eprintln!("{}", case.name());
        for fleet in self.compared_fleets(storage) {
            let outcome = fleet.run(&arrivals, &hardware)?;
            let result = RouterResult::of(&fleet, outcome);
            eprintln!("  {}", result.line());
            case.results.push(result);
        }
        Ok(case)
    }

    /// Returns a fleet with `router`, without priorities.
    pub(super) fn fleet(&self, router: RouterKind) -> Fleet {
        Fleet { workers: self.workers, router, priorities: false, refreshes_waiting: true, seed: self.seed }
    }

    /// Returns the fleets that a case with `storage` compares: one for each router. Under memory pressure, the case is
    /// about priorities, so it compares Hearth with and without them, and only two other routers.
    fn compared_fleets(&self, storage: StorageSetup) -> Vec<Fleet> {
        match storage {
            StorageSetup::MemoryPressure => vec![
                self.fleet(RouterKind::RoundRobin),
                self.fleet(RouterKind::Overlap),
                self.fleet(RouterKind::Hearth),
                Fleet { priorities: true, ..self.fleet(RouterKind::Hearth) },
            ],
            StorageSetup::HostOnly | StorageSetup::SharedStore | StorageSetup::LimitedCache { .. } => {
                RouterKind::ALL.into_iter().map(|router| self.fleet(router)).collect()
            }
        }
    }

    /// Returns the requests of a workload, with `sessions` concurrent sessions in the whole fleet.
    pub(super) fn arrivals(&self, workload: &Workload, sessions: usize) -> anyhow::Result<Arrivals> {
        let Self { speed, think_time_max_s, tagged_share, seed, hardware, .. } = *self;
        // Only the whole blocks of the GPU memory hold tokens.
        let tokens_max = hardware.gpu_tokens - hardware.gpu_tokens % u64::from(workload.block_tokens);
        Arrivals::new(
            workload,
            ArrivalOptions { speed, sessions, think_time_max_s, tagged_share, tokens_max, seed },
        )
    }

    /// Returns a setup whose store is sized so that it and the GPUs together hold [`LIMITED_CACHE_PERCENT`] of the blocks
    /// of `workload`. Returns `None` if the GPUs alone hold more.
    pub(super) fn limited_cache(&self, workload: &Workload) -> Option<StorageSetup> {
        let worker_blocks = workload.tree.block_count() * LIMITED_CACHE_PERCENT / 100 / self.workers;
        let worker_tokens = worker_blocks as u64 * u64::from(workload.block_tokens);
        let store_tokens = worker_tokens.checked_sub(self.hardware.gpu_tokens)?;
        Some(StorageSetup::LimitedCache { store_tokens })
    }

    /// Returns the hardware with the capacities of `storage`.
    fn hardware_with(&self, storage: StorageSetup) -> Hardware {
        match storage {
            StorageSetup::HostOnly => Hardware { store_tokens: 0, ..self.hardware },
            StorageSetup::SharedStore => self.hardware,
            StorageSetup::LimitedCache { store_tokens } => {
                Hardware { host_tokens: 0, store_tokens, ..self.hardware }
            }
            StorageSetup::MemoryPressure => {
                let host_tokens = self.hardware.host_tokens.min(PRESSED_HOST_TOKENS);
                Hardware { host_tokens, store_tokens: 0, ..self.hardware }
            }
        }
    }
}

impl SimulationCase {
    /// Returns the name for reports.
    pub(super) fn name(&self) -> String {
        let storage = match self.storage {
            StorageSetup::HostOnly => "no store",
            StorageSetup::SharedStore => "a shared store",
            StorageSetup::MemoryPressure => "memory pressure",
            StorageSetup::LimitedCache { .. } => &format!("a cache of {LIMITED_CACHE_PERCENT}%"),
        };
        format!("{}, {}, {storage}", self.workload, self.load)
    }

    /// Returns the result of a router without priorities.
    pub(super) fn result_of(&self, router: RouterKind) -> Option<&RouterResult> {
        self.results.iter().find(|result| result.router == router.name() && !result.priorities)
    }

    /// Returns the result of a router with priorities.
    pub(super) fn prioritized_result_of(&self, router: RouterKind) -> Option<&RouterResult> {
        self.results.iter().find(|result| result.router == router.name() && result.priorities)
    }

    /// Returns the complete case for the report.
    pub(super) fn to_json(&self) -> serde_json::Value {
        serde_json::json!({
            "case": self.name(),
            "requests": self.requests,
            "skipped_as_too_large": self.skipped_requests,
            "ideal_ttft_s_p50": self.ideal_ttft_s.p50,
            "infinite_hit_percent": self.infinite_hit_percent,
            "hardware": self.hardware.to_json(),
            "results": self.results.iter().map(RouterResult::to_json).collect::<Vec<_>>(),
        })
    }
}
