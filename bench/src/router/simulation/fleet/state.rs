//! State that workers share, and the events and notifications that they create.

use super::store::{CacheChanges, SimulatedStore};
use crate::router::simulation::arrivals::Arrivals;
use crate::router::simulation::hardware::Hardware;
use crate::router::simulation::notification::{BlockLocation, FleetNotification};

/// A worker's interface to the rest of the simulation.
pub(super) struct FleetState<'a> {
    pub(super) arrivals: &'a Arrivals,
    pub(super) hardware: &'a Hardware,
    pub(super) store: SimulatedStore,
    /// New events with their times in nanoseconds, which the event loop takes after each event.
    pub(super) scheduled: Vec<(u64, ScheduledEvent)>,
    pub(super) notifications: Vec<FleetNotification>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ScheduledEvent {
    /// A request arrives.
    Arrival(u32),
    /// The stored blocks of a request are marked as used if it still waits.
    Refresh(u32),
    /// The blocks that a request loads have arrived.
    Loaded { worker: usize, job: u32 },
    /// A step of a worker ends, unless another one has replaced it.
    StepDone { worker: usize, step: u64 },
}

impl FleetState<'_> {
    /// Adds notifications about new and evicted blocks in a location.
    pub(super) fn notify_changes(&mut self, location: BlockLocation, changes: CacheChanges) {
        let CacheChanges { new, evicted } = changes;
        if !evicted.is_empty() {
            self.notifications.push(FleetNotification::Removed { location, blocks: evicted });
        }
        if !new.is_empty() {
            self.notifications.push(FleetNotification::Stored { location, blocks: new });
        }
    }
}
