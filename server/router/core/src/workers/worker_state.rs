//! Per-worker state, excluding blocks.

use hearth_proto::{NodeId, Urgency};

use super::load_speeds::SourceTier;
use crate::cost::{
    PLACEMENT_COUNT_MAX, PrefillModel, PrefillReport, PrefillWork, RangeError, TransferReport, check_count,
};
use crate::placement::{PLACEMENT_BLOCK_BYTES_MAX, WorkerUtilization};

/// Time for which a report is valid. After it only the reservations count, so that a worker that stops reporting does not
/// keep its last load for ever.
const REPORT_VALID_MS: u64 = 10_000;

/// A report from a worker. Unset fields keep their previous value.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WorkerReport {
    /// Completed prefills.
    pub prefills: Vec<PrefillReport>,
    /// Completed loads with their sources.
    pub transfers: Vec<(SourceTier, TransferReport)>,
    /// The node on the worker's host, to which the loads from other nodes are attributed.
    pub node: Option<NodeId>,
    /// The current load.
    pub load: Option<ReportedUtilization>,
    /// Capacity of the GPU memory in blocks.
    pub blocks_max: Option<u64>,
    /// Bytes per block across all the worker's ranks.
    pub block_bytes: Option<u64>,
}

/// The utilization that a worker reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReportedUtilization {
    /// Prefills that are waiting or running.
    pub waiting_requests: u64,
    /// Tokens of the prefills that are waiting or running.
    pub waiting_tokens: u64,
    /// Sequences in the decoding phase.
    pub running_sequences: u64,
    /// Blocks that sequences occupy.
    pub blocks: u64,
}

/// The result of a report.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReportOutcome {
    /// Number of accepted measurements and values.
    pub accepted: u32,
    /// Errors of the rejected ones, one for each kind.
    pub rejected: Vec<RangeError>,
}

impl ReportOutcome {
    /// Counts a reported value as accepted, or records why it was rejected. Only the first error for each kind of value is
    /// kept.
    pub(super) fn count(&mut self, outcome: Result<(), RangeError>) {
        let Err(error) = outcome else {
            self.accepted += 1;
            return;
        };
        let is_new_kind = self.rejected.iter().all(|earlier| earlier.what != error.what);
        if is_new_kind {
            self.rejected.push(error);
        }
    }
}

/// The state of one worker.
#[derive(Clone, Copy, Debug)]
pub(super) struct WorkerState {
    /// Learned from the worker's own reports. It starts with the curve that the family had.
    pub(super) prefill: PrefillModel,
    /// True once `prefill` has learned from a measurement.
    pub(super) has_measured_prefill: bool,
    load: Option<LatestUtilization>,
    pub(super) blocks_max: Option<u64>,
    pub(super) block_bytes: Option<u64>,
    /// True if the source of the worker's events does not respond.
    has_lost_events: bool,
    /// The time until which the latest report shows that the worker runs.
    alive_until_ms: u64,
}

/// The part of a worker's latest load that had no reservation.
#[derive(Clone, Copy, Debug)]
struct LatestUtilization {
    load: WorkerUtilization,
    reported_ms: u64,
}

impl WorkerState {
    pub(super) fn new(prefill: PrefillModel) -> Self {
        Self {
            prefill,
            has_measured_prefill: false,
            load: None,
            blocks_max: None,
            block_bytes: None,
            has_lost_events: false,
            alive_until_ms: 0,
        }
    }

    /// Records whether the worker's event source is unresponsive. A new failure may mean that the worker has exited, so only
    /// later reports prove that it is running.
    pub(super) fn set_events_lost(&mut self, has_lost_events: bool) {
        if has_lost_events && !self.has_lost_events {
            self.alive_until_ms = 0;
        }
        self.has_lost_events = has_lost_events;
    }

    /// Returns whether the worker neither publishes events nor reports.
    pub(super) fn is_offline(&self, now_ms: u64) -> bool {
        self.has_lost_events && now_ms >= self.alive_until_ms
    }

    /// Records the utilization, capacity and block size from a report, and counts each value in `report_outcome`. If a value
    /// is out of range, the previous value stays. `reserved` is the sum of the worker's reservations.
    pub(super) fn update(
        &mut self,
        report: &WorkerReport,
        reserved: WorkerUtilization,
        now_ms: u64,
        report_outcome: &mut ReportOutcome,
    ) {
        self.alive_until_ms = now_ms.saturating_add(REPORT_VALID_MS);
        if let Some(load) = report.load {
            let outcome = load.check();
            if outcome.is_ok() {
                self.load = Some(LatestUtilization { load: load.beyond(reserved), reported_ms: now_ms });
            }
            report_outcome.count(outcome);
        }
        if let Some(blocks_max) = report.blocks_max {
            let outcome = check_count("blocks of a worker's memory", blocks_max, 1, PLACEMENT_COUNT_MAX);
            if outcome.is_ok() {
                self.blocks_max = Some(blocks_max);
            }
            report_outcome.count(outcome);
        }
        if let Some(block_bytes) = report.block_bytes {
            let outcome = check_count("bytes of a block", block_bytes, 1, PLACEMENT_BLOCK_BYTES_MAX);
            if outcome.is_ok() {
                self.block_bytes = Some(block_bytes);
            }
            report_outcome.count(outcome);
        }
    }

    /// Returns the load that placements assume for the worker: `reserved`, which is the sum of its reservations, and the
    /// other requests in its latest report.
    pub(super) fn load(&self, reserved: WorkerUtilization, now_ms: u64) -> WorkerUtilization {
        let Some(LatestUtilization { load, reported_ms }) = self.load else { return reserved };
        let age_ms = now_ms.saturating_sub(reported_ms);
        if age_ms <= REPORT_VALID_MS { reserved.plus(load) } else { reserved }
    }
}

impl ReportedUtilization {
    pub(super) fn check(self) -> Result<(), RangeError> {
        for figure in [self.waiting_requests, self.waiting_tokens, self.running_sequences, self.blocks] {
            check_count("a worker's load metric", figure, 0, PLACEMENT_COUNT_MAX)?;
        }
        Ok(())
    }

    /// Returns the number of requests in any phase.
    pub(super) fn request_count(self) -> u64 {
        self.running_sequences.saturating_add(self.waiting_requests)
    }

    /// Returns the utilization from requests that bypassed the router. Routed requests count through their reservations,
    /// which are released when the request completes, not at the next report.
    fn beyond(self, reserved: WorkerUtilization) -> WorkerUtilization {
        let mut load = WorkerUtilization {
            sequences: self.request_count().saturating_sub(reserved.sequences),
            blocks: self.blocks.saturating_sub(reserved.blocks),
            ..WorkerUtilization::default()
        };
        let queue = reserved.queue.total();
        // A reserved request may have finished its prefill since the worker measured its utilization.
        let prefill_count = self.waiting_requests.saturating_sub(queue.requests()).min(load.sequences);
        // An engine counts the whole prompt of a waiting request, also the cached part. The reservations know better.
        if prefill_count > 0 {
            let tokens = self.waiting_tokens.saturating_sub(queue.tokens());
            load.queue.add(Urgency::Normal, PrefillWork::from_totals(prefill_count, tokens));
        }
        load
    }
}
