use std::cell::RefCell;
use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::eviction::{EffectivePriority, PriorityLevel};

const DEFAULT: EffectivePriority = EffectivePriority { level: PriorityLevel::DEFAULT, until_us: None };
/// Ticks of about a second.
const SECOND: u32 = 15;

#[derive(Clone, Copy)]
struct TestBlock {
    state: CandidateState,
    priority: EffectivePriority,
}

#[derive(Default)]
struct TestBlocks(RefCell<BTreeMap<u32, TestBlock>>);

impl EvictionCandidates<u32> for TestBlocks {
    fn state(&self, candidate: u32) -> CandidateState {
        self.0.borrow()[&candidate].state
    }

    fn set_queue_position(&self, candidate: u32, queue_position: QueuePosition) {
        self.change(candidate, |block| block.state.queue_position = queue_position);
    }

    fn expire(&self, candidate: u32) -> PriorityLevel {
        let level = self.0.borrow()[&candidate].priority.level;
        self.change(candidate, |block| block.priority = DEFAULT);
        level
    }
}

impl TestBlocks {
    fn change(&self, block: u32, change: impl FnOnce(&mut TestBlock)) {
        change(self.0.borrow_mut().get_mut(&block).expect("the block is in the tier"));
    }
}

/// A tier of blocks of one size. The number of a block is its key.
struct TestTier {
    capacity: usize,
    blocks: TestBlocks,
    queues: EvictionQueues<u32>,
    policy: LirsPolicy,
}

impl TestTier {
    fn new(capacity: usize) -> Self {
        let policy = LirsPolicy::new(capacity);
        Self { capacity, blocks: TestBlocks::default(), queues: EvictionQueues::default(), policy }
    }

    fn holds(&self, block: u32) -> bool {
        self.blocks.0.borrow().contains_key(&block)
    }

    /// Uses a block, or puts it if it is missing. Returns true if it was a hit.
    fn access(&mut self, block: u32, previous: Option<u32>, depth: u16, now: Tick) -> bool {
        let link = ChainLink { block: hash(block), previous: previous.map(hash) };
        if self.holds(block) {
            let CandidateState { queue_position, .. } = self.blocks.state(block);
            let used_at = self.policy.record_use(hash(block), link, depth, queue_position, now);
            self.blocks.change(block, |block| block.state.used_at = block.state.used_at.max(used_at));
            return true;
        }
        let queue_position = self.policy.record_put(hash(block), link, depth, now);
        while self.blocks.0.borrow().len() >= self.capacity {
            self.evict(now).expect("no block is leased");
        }
        self.insert(block, DEFAULT, queue_position, depth);
        false
    }

    fn insert(&mut self, block: u32, priority: EffectivePriority, queue_position: QueuePosition, depth: u16) {
        let state =
            CandidateState { used_at: queue_position.queued_at, queue_position, depth, is_free: true };
        self.blocks.0.borrow_mut().insert(block, TestBlock { state, priority });
        self.queues.insert(block, priority, queue_position, depth);
        self.policy.record_insertion(hash(block));
    }

    fn remove(&mut self, block: u32) {
        let TestBlock { state, priority } = self.blocks.0.borrow_mut().remove(&block).expect("it is here");
        self.queues.remove(block, priority, state.queue_position);
        self.policy.record_removal(hash(block));
    }

    fn demote(&mut self, block: u32) {
        let TestBlock { state, priority } = self.blocks.0.borrow()[&block];
        self.queues.remove(block, priority, state.queue_position);
        let queue_position = QueuePosition { segment: Segment::Demoted, queued_at: state.used_at };
        self.queues.insert(block, priority, queue_position, state.depth);
        self.policy.record_demotion(hash(block));
        self.blocks.set_queue_position(block, queue_position);
    }

    fn evict(&mut self, now: Tick) -> Option<u32> {
        let victim = self.queues.next(now, &self.blocks)?;
        self.policy.set_oldest_protected(self.queues.oldest_protected());
        self.remove(victim);
        Some(victim)
    }

    /// Accesses the blocks `first..first + len` as a chain. Returns the number of hits before the first miss.
    fn request(&mut self, first: u32, len: u32, now: Tick) -> u32 {
        let hits = (first..first + len).take_while(|block| self.holds(*block)).count() as u32;
        for block in first..first + len {
            let previous = (block > first).then(|| block - 1);
            self.access(block, previous, (block - first) as u16, now);
        }
        hits
    }
}

fn hash(block: u32) -> u64 {
    let word = (u64::from(block) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (word ^ word >> 32).wrapping_mul(0xbf58_476d_1ce4_e5b9).rotate_left(31)
}

fn protected_at(queued_at: Tick) -> QueuePosition {
    QueuePosition { segment: Segment::Protected, queued_at }
}

fn evict_all(tier: &mut TestTier, now: Tick) -> Vec<u32> {
    std::iter::from_fn(|| tier.evict(now)).collect()
}

#[test]
fn the_tail_of_a_chain_is_evicted_before_its_head_even_if_the_blocks_arrive_slowly() {
    let mut tier = TestTier::new(100);
    for block in 0..5 {
        // Two chains, whose blocks arrive in turn and five seconds apart.
        let now = Tick(1_000 + block * 5 * SECOND);
        tier.access(10 + block, block.checked_sub(1).map(|before| 10 + before), block as u16, now);
        let now = Tick(now.0 + 1);
        tier.access(20 + block, block.checked_sub(1).map(|before| 20 + before), block as u16, now);
    }
    assert_eq!(evict_all(&mut tier, Tick(9_000)), [14, 13, 12, 11, 10, 24, 23, 22, 21, 20]);
}

#[test]
fn many_blocks_that_are_older_than_the_front_keep_their_order() {
    let mut tier = TestTier::new(100_000);
    for block in [0, 50_000] {
        tier.insert(block, DEFAULT, protected_at(Tick(block)), 0);
    }
    assert_eq!(tier.evict(Tick(60_000)), Some(0));
    for block in 1..20_000 {
        tier.insert(block, DEFAULT, protected_at(Tick(block)), 0);
    }
    assert!(evict_all(&mut tier, Tick(60_000)).into_iter().eq((1..20_000).chain([50_000])));
}

#[test]
fn lower_priorities_and_demoted_blocks_are_evicted_first() {
    let mut tier = TestTier::new(100);
    let priority = |level| EffectivePriority { level: PriorityLevel::from_bits(level), until_us: None };
    for (block, level) in [(1, 35), (2, 80), (3, 35), (4, 80), (5, 0), (6, u8::MAX)] {
        tier.insert(block, priority(level), protected_at(Tick(block)), 0);
    }
    tier.demote(3);
    tier.demote(4);
    assert_eq!(evict_all(&mut tier, Tick(9_000)), [5, 3, 1, 4, 2], "the pinned block stays");
}

#[test]
fn any_later_use_cancels_a_demotion() {
    let mut tier = TestTier::new(100);
    let now = Tick(1_000);
    tier.request(1, 3, now);
    for block in 1..=3 {
        tier.demote(block);
    }
    tier.request(11, 1, now);
    // In the same tick as the demotion.
    tier.request(1, 1, now);
    assert_eq!([tier.evict(now), tier.evict(now)], [Some(3), Some(2)]);
    tier.request(21, 1, Tick(now.0 + 1));
    tier.request(1, 1, Tick(now.0 + 1));
    assert_eq!(tier.evict(now), Some(11), "the use counts as any other");
}

#[test]
fn leased_blocks_are_skipped_and_count_as_used() {
    let mut tier = TestTier::new(100);
    for block in 1..=4 {
        tier.insert(block, DEFAULT, protected_at(Tick(block)), 0);
    }
    let lease = |tier: &TestTier, is_free| tier.blocks.change(1, |block| block.state.is_free = is_free);
    lease(&tier, false);
    assert_eq!(tier.evict(Tick(10)), Some(2));
    for block in 3..=4 {
        tier.remove(block);
    }
    assert_eq!(tier.evict(Tick(11)), None);
    lease(&tier, true);
    tier.insert(5, DEFAULT, protected_at(Tick(10)), 0);
    assert_eq!(evict_all(&mut tier, Tick(12)), [5, 1]);
}

#[test]
fn a_block_has_the_default_priority_when_its_retention_has_expired() {
    let mut tier = TestTier::new(100);
    let until = |at_us| EffectivePriority { level: PriorityLevel::from_bits(90), until_us: Some(at_us) };
    tier.insert(1, until(500), protected_at(Tick(1)), 0);
    tier.insert(2, until(700), protected_at(Tick(2)), 0);
    tier.insert(3, DEFAULT, protected_at(Tick(3)), 0);
    tier.queues.expire(600, &tier.blocks);
    assert_eq!(evict_all(&mut tier, Tick(9_000)), [1, 3, 2]);
}

#[test]
fn a_block_whose_time_at_the_default_priority_is_over_is_demoted() {
    let mut tier = TestTier::new(100);
    let until = |at_us| EffectivePriority { level: PriorityLevel::DEFAULT, until_us: Some(at_us) };
    tier.insert(1, DEFAULT, protected_at(Tick(1)), 0);
    tier.insert(2, until(500), protected_at(Tick(2)), 0);
    tier.insert(3, until(700), protected_at(Tick(3)), 0);
    tier.queues.expire(600, &tier.blocks);
    assert_eq!(evict_all(&mut tier, Tick(9_000)), [2, 1, 3]);
}

/// Hits of the last half of `rounds` over a loop of `chains` chains, in percent of the blocks that fit.
fn loop_hits_percent(capacity: u32, chains: u32, len: u32, rounds: u32) -> u32 {
    let mut tier = TestTier::new(capacity as usize);
    let mut hits = 0;
    for round in 0..rounds {
        for chain in 0..chains {
            let found = tier.request(chain * len, len, Tick(1_000 + round * chains + chain));
            hits += if round >= rounds / 2 { found } else { 0 };
        }
    }
    100 * hits / (rounds - rounds / 2) / capacity
}

#[test]
fn a_loop_that_exceeds_the_tier_keeps_most_of_what_fits() {
    for (chains, len) in [(14, 100), (700, 2), (3, 700)] {
        for factor_percent in [105, 120, 200] {
            let capacity = chains * len * 100 / factor_percent;
            let percent = loop_hits_percent(capacity, chains, len, 12);
            assert!(percent >= 85, "{chains} chains of {len}, {factor_percent}%: {percent}%");
        }
    }
}

#[test]
fn a_scan_does_not_evict_the_blocks_in_use() {
    let mut tier = TestTier::new(1_000);
    let (mut now, mut scanned, mut hits) = (1_000, 100_000, 0);
    for round in 0..60 {
        for chain in 0..8 {
            now += SECOND;
            hits += if round >= 30 { tier.request(chain * 100, 100, Tick(now)) } else { 0 };
            tier.request(chain * 100, 100, Tick(now));
            // Between two uses of a chain, the scan puts twice as many blocks as the tier holds.
            tier.request(scanned, 250, Tick(now));
            scanned += 250;
        }
    }
    assert!(hits >= 30 * 800 * 85 / 100, "{hits} of {}", 30 * 800);
}

#[test]
fn new_blocks_replace_a_working_set_that_is_no_longer_used() {
    let mut tier = TestTier::new(1_000);
    // The first loop makes LIRS better than LRU.
    for (set, rounds) in [(0, 12), (1, 12)] {
        for request in 0..rounds * 20 {
            let chain = set * 20 + request % 20;
            tier.request(chain * 100, 100, Tick(1_000 + set * 10_000 + request * 10));
        }
    }
    let kept = (0..2_000).filter(|block| tier.holds(*block)).count();
    assert!(kept < 100, "{kept} blocks of the first set are left");
}

#[derive(Clone, Debug)]
enum Action {
    Put { level: u8, depth: u16 },
    Use(usize),
    Demote(usize),
    Remove(usize),
    Lease(usize, bool),
    Evict,
}

fn action() -> impl Strategy<Value = Action> {
    let any_block = || any::<prop::sample::Index>().prop_map(|index| index.index(64));
    prop_oneof![
        4 => (prop::sample::select(vec![0_u8, 35, 90]), 0..4_u16)
            .prop_map(|(level, depth)| Action::Put { level, depth }),
        4 => any_block().prop_map(Action::Use),
        1 => any_block().prop_map(Action::Demote),
        1 => any_block().prop_map(Action::Remove),
        1 => (any_block(), any::<bool>()).prop_map(|(block, is_free)| Action::Lease(block, is_free)),
        3 => Just(Action::Evict),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(hearth_seeds::cases(8, 256)))]

    /// The order is exactly that of LRU if all blocks are protected, whatever the internal buckets are.
    #[test]
    fn the_victim_has_the_lowest_priority_standing_and_last_use(
        actions in prop::collection::vec((action(), 0..3_u32), 1..600),
        has_leases: bool,
    ) {
        let mut tier = TestTier::new(usize::MAX);
        // Priority, not demoted, last use, inverted depth, not leased.
        let mut model: BTreeMap<u32, (u8, bool, u32, u16, bool)> = BTreeMap::new();
        let mut now = 1_000;
        for (number, (action, pause)) in (0..).zip(actions) {
            now += pause;
            let nth = |at: usize| model.keys().nth(at % model.len().max(1)).copied();
            match action {
                Action::Put { level, depth } => {
                    let priority = EffectivePriority { level: PriorityLevel::from_bits(level), until_us: None };
                    tier.insert(number, priority, protected_at(Tick(now)), depth);
                    model.insert(number, (level, true, now, u16::MAX - depth, true));
                }
                Action::Use(at) => if let Some(block) = nth(at) {
                    let CandidateState { queue_position, .. } = tier.blocks.state(block);
                    let link = ChainLink { block: hash(block), previous: None };
                    let used_at = tier.policy.record_use(hash(block), link, 0, queue_position, Tick(now));
                    tier.blocks.change(block, |block| block.state.used_at = used_at);
                    let entry = model.get_mut(&block).unwrap();
                    (entry.1, entry.2) = (true, used_at.0);
                }
                Action::Demote(at) => if let Some(block) = nth(at) {
                    tier.demote(block);
                    let entry = model.get_mut(&block).unwrap();
                    entry.1 = false;
                }
                Action::Remove(at) => if let Some(block) = nth(at) {
                    tier.remove(block);
                    model.remove(&block);
                }
                Action::Lease(at, is_free) if has_leases => if let Some(block) = nth(at) {
                    tier.blocks.change(block, |block| block.state.is_free = is_free);
                    model.get_mut(&block).unwrap().4 = is_free;
                }
                Action::Lease(..) => {}
                Action::Evict => {
                    let rank = |block: &(u8, bool, u32, u16, bool)| (block.0, block.1, block.2, block.3);
                    let wanted = model.values().filter(|block| block.4).map(rank).min();
                    let victim = tier.queues.next(Tick(now), &tier.blocks);
                    prop_assert_eq!(victim.is_some(), wanted.is_some());
                    // Leased blocks move back in the order when they are inspected.
                    if let (Some(victim), Some(wanted)) = (victim, wanted) && !has_leases {
                        prop_assert_eq!(rank(&model[&victim]), wanted);
                    }
                    if let Some(victim) = victim {
                        prop_assert!(model[&victim].4, "a leased block is not evicted");
                        tier.remove(victim);
                        model.remove(&victim);
                    }
                }
            }
        }
    }

    #[test]
    fn equal_accesses_have_equal_results(chains in prop::collection::vec((0..40_u32, 1..60_u32), 1..300)) {
        let run = || {
            let mut tier = TestTier::new(500);
            let mut hits = Vec::new();
            for (now, (chain, len)) in (1_000..).zip(&chains) {
                hits.push(tier.request(chain * 60, *len, Tick(now)));
            }
            (hits, tier.blocks.0.into_inner().into_keys().collect::<Vec<_>>())
        };
        prop_assert_eq!(run(), run());
    }
}
