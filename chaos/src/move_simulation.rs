//! One move between two simulated nodes. The steps are the code of the nodes. Between them, the seed decides about crashes,
//! lost messages, evictions, calls of clients, and the delay of the directory.

use std::collections::VecDeque;

use futures::FutureExt;
use hearth_pool::{MoveSource, ReleaseOutcome, accept_blocks, move_blocks};
use hearth_proto::v1::BlockRank;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

const BLOCKS: usize = 4;
const SOURCE: usize = 0;
const TARGET: usize = 1;

/// The copy of a block on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Copy {
    #[default]
    Absent,
    InMemory,
    Durable,
}

#[derive(Clone, Copy, Debug, Default)]
struct SimulatedBlock {
    copies: [Copy; 2],
    /// Whether the directory lists the durable copy of each node.
    is_listed: [bool; 2],
    /// A client has used or pinned the block on the source, which therefore does not evict it.
    is_used: bool,
    is_removed: bool,
    /// Whether replication has copied the block to the target, so that it needs two copies.
    is_replicated: bool,
    /// Durable copies that the move has made, and that evictions on each node have destroyed.
    made: usize,
    destroyed: [usize; 2],
}

struct World {
    rng: ChaCha8Rng,
    blocks: [SimulatedBlock; BLOCKS],
    /// For each node, the changes that the directory has not applied yet: the block, and whether it is stored.
    reports: [VecDeque<(usize, bool)>; 2],
    violation: Option<String>,
}

/// Simulates the move of a seed.
///
/// # Errors
/// The first violated invariant.
pub fn simulate(seed: u64) -> Result<(), String> {
    let stored = SimulatedBlock {
        copies: [Copy::Durable, Copy::Absent],
        is_listed: [true, false],
        ..Default::default()
    };
    let mut world = World {
        rng: ChaCha8Rng::seed_from_u64(seed),
        blocks: [stored; BLOCKS],
        reports: Default::default(),
        violation: None,
    };
    // The target may have evicted an earlier copy a moment ago.
    if world.rng.random_bool(0.2) {
        world.blocks[0].is_listed[TARGET] = true;
        world.reports[TARGET].push_back((0, false));
    }
    move_blocks(&mut world, (0..BLOCKS).collect()).now_or_never().ok_or("the move does not end")?;
    for (number, block) in world.blocks.into_iter().enumerate().filter(|(_, block)| !block.is_removed) {
        let needed = 1 + usize::from(block.is_replicated);
        let durable = block.copies.iter().filter(|copy| **copy == Copy::Durable).count();
        // The target may evict a block that has moved. An eviction on the source is covered by the copy.
        let lost = block.destroyed[TARGET] + block.destroyed[SOURCE].saturating_sub(block.made);
        world.require(durable + lost >= needed, "INV-ACK", number);
    }
    world.violation.map_or(Ok(()), Err)
}

impl World {
    fn require(&mut self, holds: bool, invariant: &str, number: usize) {
        if !holds {
            self.violation
                .get_or_insert_with(|| format!("{invariant}: block {number} is {:?}", self.blocks[number]));
        }
    }

    fn set_copy(&mut self, number: usize, node: usize, copy: Copy) {
        let before = std::mem::replace(&mut self.blocks[number].copies[node], copy);
        if (before == Copy::Durable) != (copy == Copy::Durable) {
            self.reports[node].push_back((number, copy == Copy::Durable));
        }
    }

    /// Lets a few random events happen.
    fn advance(&mut self) {
        for _ in 0..self.rng.random_range(0..3) {
            let (number, node) = (self.rng.random_range(0..BLOCKS), self.rng.random_range(0..2));
            let block = &mut self.blocks[number];
            let is_on_source = block.copies[SOURCE] == Copy::Durable;
            match self.rng.random_range(0..12) {
                0 if is_on_source => block.is_used = true,
                1 if is_on_source && !block.is_listed[TARGET] && !block.is_replicated => {
                    block.is_removed = true;
                    self.set_copy(number, SOURCE, Copy::Absent);
                }
                2 if block.copies[node] == Copy::Durable && !(block.is_used && node == SOURCE) => {
                    block.destroyed[node] += 1;
                    self.set_copy(number, node, Copy::Absent);
                }
                // The target crashes.
                3 => self.blocks.iter_mut().for_each(|block| {
                    block.copies =
                        block.copies.map(|copy| if copy == Copy::InMemory { Copy::Absent } else { copy });
                }),
                _ => self.apply_report(node),
            }
        }
    }

    fn apply_report(&mut self, node: usize) {
        if let Some((number, is_stored)) = self.reports[node].pop_front() {
            self.blocks[number].is_listed[node] = is_stored;
        }
    }

    fn is_delivered(&mut self) -> bool {
        self.advance();
        self.rng.random_bool(0.85)
    }
}

impl MoveSource for World {
    type Block = usize;

    async fn offer(&mut self, blocks: &[usize]) -> Option<Vec<bool>> {
        let rank = |idle_ms| BlockRank { idle_ms, ..Default::default() };
        let (offered_ms, victim_ms) = (10_000, self.rng.random_range(5_000..60_000));
        let count = accept_blocks([(1, rank(offered_ms)); BLOCKS], 0, [(1, rank(victim_ms)); BLOCKS]);
        self.require(
            count == 0 || victim_ms > offered_ms,
            "the victim could move back and evict the block",
            0,
        );
        self.is_delivered().then(|| (0..blocks.len()).map(|position| position < count).collect())
    }

    async fn copy(&mut self, blocks: &[usize]) -> Vec<Option<bool>> {
        let copy = |&number: &usize| {
            if self.blocks[number].copies[SOURCE] != Copy::Durable || !self.rng.random_bool(0.85) {
                return None;
            }
            // Replication may have been faster.
            if self.rng.random_bool(0.1) {
                self.blocks[number].is_replicated = true;
                self.set_copy(number, TARGET, Copy::Durable);
                return self.is_delivered().then_some(true);
            }
            self.set_copy(number, TARGET, Copy::InMemory);
            if !self.is_delivered() || self.blocks[number].copies[TARGET] == Copy::Absent {
                return None;
            }
            self.set_copy(number, TARGET, Copy::Durable);
            self.blocks[number].made += 1;
            self.is_delivered().then_some(false)
        };
        blocks.iter().map(copy).collect()
    }

    async fn await_listing(&mut self, blocks: &[usize]) -> Vec<bool> {
        (0..self.rng.random_range(0..8)).for_each(|_| self.apply_report(TARGET));
        let is_listed = blocks.iter().map(|number| self.blocks[*number].is_listed[TARGET]).collect();
        self.advance();
        is_listed
    }

    fn release(&mut self, &number: &usize) -> ReleaseOutcome {
        let block = self.blocks[number];
        if block.copies[SOURCE] == Copy::Absent {
            return ReleaseOutcome::Missing;
        }
        if block.is_used {
            return ReleaseOutcome::Kept;
        }
        self.set_copy(number, SOURCE, Copy::Absent);
        // Block 0 may have an outdated entry, whose removal hides the new copy for a moment.
        let is_found = block.is_listed[TARGET] || block.destroyed[TARGET] > 0 || number == 0;
        self.require(is_found, "a lookup finds no copy", number);
        ReleaseOutcome::Released
    }

    fn is_removed(&self, number: &usize) -> bool {
        self.blocks[*number].is_removed
    }

    async fn finish(&mut self, withdrawn: &[usize]) {
        let removed: Vec<usize> = (0..BLOCKS).filter(|number| self.is_removed(number)).collect();
        if self.is_delivered() {
            withdrawn.iter().for_each(|number| self.set_copy(*number, TARGET, Copy::Absent));
            for number in removed {
                self.require(
                    self.blocks[number].copies[TARGET] == Copy::Absent,
                    "a removed block has returned",
                    number,
                );
            }
        }
    }
}
