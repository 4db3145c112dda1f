//! Workers and their utilization.

use std::fmt;

use hearth_proto::Urgency;

use crate::cost::{DecodeSpeed, PrefillCurve, PrefillWork};

/// Identifies a worker: an engine, or one data-parallel rank of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkerId(pub u64);

impl fmt::Display for WorkerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A worker's state as seen by placement.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Worker {
    /// Identifies the worker in placements and reservations.
    pub id: WorkerId,
    /// The duration of prefills.
    pub prefill: PrefillCurve,
    /// The duration of decoding steps.
    pub decode: DecodeSpeed,
    /// The current load.
    pub load: WorkerUtilization,
    /// Prompt tokens of its active sessions, including those between two requests.
    pub working_set_tokens: u64,
    /// Capacity of the GPU memory in blocks.
    pub blocks_max: u64,
    /// True if it does not respond.
    pub is_offline: bool,
}

/// A worker's utilization. Several values for one worker can be added up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkerUtilization {
    /// Prefills that are waiting or running.
    pub queue: PrefillQueue,
    /// Sequences that are decoded now or later.
    pub sequences: u64,
    /// Blocks that these sequences occupy.
    pub blocks: u64,
}

/// Waiting and running prefills by urgency.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PrefillQueue {
    by_urgency: [PrefillWork; Urgency::ALL.len()],
}

impl WorkerUtilization {
    /// Returns the combined utilization.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        let mut sum = self;
        for urgency in Urgency::ALL {
            sum.queue.add(urgency, other.queue.get(urgency));
        }
        sum.sequences = sum.sequences.saturating_add(other.sequences);
        sum.blocks = sum.blocks.saturating_add(other.blocks);
        sum
    }
}

impl PrefillQueue {
    /// Adds prefill work at the given urgency.
    pub fn add(&mut self, urgency: Urgency, work: PrefillWork) {
        let sum = &mut self.by_urgency[urgency.to_wire() as usize];
        *sum = sum.plus(work);
    }

    /// Removes prefill work at the given urgency.
    pub fn remove(&mut self, urgency: Urgency, work: PrefillWork) {
        let sum = &mut self.by_urgency[urgency.to_wire() as usize];
        *sum = sum.minus(work);
    }

    /// Returns the prefill work at the given urgency.
    pub const fn get(&self, urgency: Urgency) -> PrefillWork {
        self.by_urgency[urgency.to_wire() as usize]
    }

    /// Returns the prefills for which a new request of this urgency waits. A background request waits for all prefills.
    /// Any other request waits for all except the background prefills.
    ///
    /// Normal prefills delay an urgent request too. Engines reorder only their waiting requests, and a long prompt that has
    /// started can take minutes.
    pub fn ahead_of(&self, urgency: Urgency) -> PrefillWork {
        let urgency_min = urgency.min(Urgency::Normal);
        let ahead = Urgency::ALL.into_iter().filter(|other| *other >= urgency_min);
        ahead.fold(PrefillWork::NONE, |sum, other| sum.plus(self.get(other)))
    }

    /// Returns the total prefill work across all urgencies.
    pub fn total(&self) -> PrefillWork {
        self.ahead_of(Urgency::Background)
    }
}
