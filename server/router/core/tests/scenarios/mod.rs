//! Scenarios with a few threads that share one index or one catalog. They are small enough to run in many thread
//! interleavings.

mod catalog;
mod index;
mod index_oracle;

use shuttle::scheduler::{PctScheduler, RandomScheduler};
use shuttle::{Config, Runner};

/// A scenario. It panics if it finds an error.
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) run: fn(),
}

/// All scenarios.
pub(crate) const ALL: [Scenario; 10] = [
    Scenario { name: "runs are split", run: index::runs_are_split },
    Scenario { name: "chains branch", run: index::chains_branch },
    Scenario { name: "one chain is added by all", run: index::one_chain_is_added_by_all },
    Scenario { name: "intervals are merged", run: index::intervals_are_merged },
    Scenario { name: "cleared while blocks move", run: index::cleared_while_blocks_move },
    Scenario { name: "copied while blocks move", run: index::copied_while_blocks_move },
    Scenario { name: "runs are evicted", run: index::runs_are_evicted },
    Scenario { name: "member numbers are reused", run: catalog::member_numbers_are_reused },
    Scenario { name: "tiers are added and removed", run: catalog::tiers_are_added_and_removed },
    Scenario { name: "the memory limit is exceeded", run: catalog::the_memory_limit_is_exceeded },
];

/// Runs a scenario in `orders` interleavings. For half of them, each step runs a random thread. For the others,
/// threads have priorities that rarely change, which finds errors that need one thread to pause for long.
pub(crate) fn explore(scenario: &Scenario, orders: usize, seed: u64) {
    let mut config = Config::new();
    config.stack_size = 1 << 17;
    config.silence_warnings = true;
    config.ungraceful_shutdown_config.immediately_return_on_panic = true;
    let random = RandomScheduler::new_from_seed(seed, orders.div_ceil(2));
    Runner::new(random, config.clone()).run(scenario.run);
    let few_changes = PctScheduler::new_from_seed(seed, 4, orders.div_ceil(2));
    Runner::new(few_changes, config).run(scenario.run);
}
