//! The router's prefix index, updated by the simulated engines.

use hearth_router::{Member, PrefixIndex, PrefixMatches};

use crate::router::simulation::arrivals::Arrivals;
use crate::router::simulation::notification::{BlockLocation, FleetNotification};

const SEED: [u64; 2] = [0x51ed_270b_9f6c_11d3, 0x8c4f_0a5e_6d3b_2f97];

/// Index of the blocks in the memory of all workers and in the store.
pub(super) struct FleetIndex {
    workers: usize,
    index: PrefixIndex,
    matches: PrefixMatches,
}

impl FleetIndex {
    pub(super) fn new(workers: usize) -> Self {
        let members = 2 * workers + 1;
        Self { workers, index: PrefixIndex::new(SEED), matches: PrefixMatches::new(members) }
    }

    /// Adds or removes the blocks of a `Stored` or `Removed` notification, and ignores other notifications.
    pub(super) fn observe(&mut self, notification: &FleetNotification, arrivals: &Arrivals) {
        match notification {
            FleetNotification::Stored { location, blocks } => {
                let member = self.member(*location);
                // The index takes consecutive blocks, and a notification may have gaps.
                for run in blocks.chunk_by(|before, block| arrivals.follows(*block, *before)) {
                    let before = arrivals.hash_before(run[0]);
                    let added = self.index.add(member, before, &arrivals.hashes(run));
                    added.expect("the index has more capacity than a trace needs");
                }
            }
            FleetNotification::Removed { location, blocks } => {
                self.index.remove(self.member(*location), &arrivals.hashes(blocks));
            }
            _ => {}
        }
    }

    /// Looks up the block hashes `chain` in all locations, and keeps the result for [`Self::held_prefix`].
    pub(super) fn find(&mut self, chain: &[u64]) {
        self.index.find(chain, &mut self.matches);
    }

    /// Returns how many blocks of the last looked up chain, from its start, are in a location.
    pub(super) fn held_prefix(&self, location: BlockLocation) -> u32 {
        self.matches.prefix_len(self.member(location))
    }

    /// Returns the member of the index for a location: first all GPUs, then all hosts, then the store.
    fn member(&self, location: BlockLocation) -> Member {
        let number = match location {
            BlockLocation::Gpu(worker) => worker,
            BlockLocation::Host(worker) => self.workers + worker,
            BlockLocation::Store => 2 * self.workers,
        };
        Member(number as u16)
    }
}
