use std::cell::RefCell;
use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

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
}

impl TestBlocks {
    fn change(&self, block: u32, change: impl FnOnce(&mut TestBlock)) {
        change(self.0.borrow_mut().get_mut(&block).expect("the block is in the tier"));
    }
}

/// A tier of blocks of one size. The number of a block is its key.
#[derive(Default)]
struct TestTier {
    blocks: TestBlocks,
    queues: EvictionQueues<u32>,
}

impl TestTier {
    fn insert(&mut self, block: u32, priority: EffectivePriority, queue_position: QueuePosition, depth: u16) {
        let state =
            CandidateState { used_at: queue_position.queued_at, queue_position, depth, is_free: true };
        self.blocks.0.borrow_mut().insert(block, TestBlock { state, priority });
        self.queues.insert(block, priority, queue_position, depth);
    }

    fn remove(&mut self, block: u32) {
        let TestBlock { state, priority } = self.blocks.0.borrow_mut().remove(&block).expect("it is here");
        self.queues.remove(block, priority, state.queue_position);
    }

    fn demote(&mut self, block: u32) {
        let TestBlock { state, priority } = self.blocks.0.borrow()[&block];
        self.queues.remove(block, priority, state.queue_position);
        let queue_position = QueuePosition { queue: QueueKind::Demoted, queued_at: state.used_at };
        self.queues.insert(block, priority, queue_position, state.depth);
        self.blocks.set_queue_position(block, queue_position);
    }

    fn evict(&mut self, now: Tick) -> Option<u32> {
        let victim = self.queues.next(now, &self.blocks)?;
        self.remove(victim);
        Some(victim)
    }
}

fn normal_at(queued_at: Tick) -> QueuePosition {
    QueuePosition { queue: QueueKind::Normal, queued_at }
}

fn evict_all(tier: &mut TestTier, now: Tick) -> Vec<u32> {
    std::iter::from_fn(|| tier.evict(now)).collect()
}

#[test]
fn the_tail_of_a_chain_is_evicted_before_its_head_even_if_the_blocks_arrive_slowly() {
    let mut tier = TestTier::default();
    let requests = RecentRequests::default();
    for depth in 0..5 {
        // Two chains, whose blocks arrive in turn and twelve seconds apart.
        for request in [10, 20] {
            let began_at = requests.start_of(request.into(), Tick(1_000 + depth * 12 * SECOND + request));
            tier.insert(request + depth, DEFAULT, normal_at(began_at), depth as u16);
        }
    }
    assert_eq!(evict_all(&mut tier, Tick(9_000)), [14, 13, 12, 11, 10, 24, 23, 22, 21, 20]);
    assert_eq!(requests.start_of(10, Tick(9_000)), Tick(9_000), "a trace that is used for ever begins again");
}

#[test]
fn many_blocks_that_are_older_than_the_front_keep_their_order() {
    let mut tier = TestTier::default();
    for block in [0, 50_000] {
        tier.insert(block, DEFAULT, normal_at(Tick(block)), 0);
    }
    assert_eq!(tier.evict(Tick(60_000)), Some(0));
    for block in 1..20_000 {
        tier.insert(block, DEFAULT, normal_at(Tick(block)), 0);
    }
    assert!(evict_all(&mut tier, Tick(60_000)).into_iter().eq((1..20_000).chain([50_000])));
}

#[test]
fn lower_priorities_and_demoted_blocks_are_evicted_first() {
    let mut tier = TestTier::default();
    let priority = |level| EffectivePriority { level: PriorityLevel::from_bits(level), until_us: None };
    for (block, level) in [(1, 35), (2, 80), (3, 35), (4, 80), (5, 0), (6, u8::MAX)] {
        tier.insert(block, priority(level), normal_at(Tick(block)), 0);
    }
    tier.demote(3);
    tier.demote(4);
    assert_eq!(evict_all(&mut tier, Tick(9_000)), [5, 3, 1, 4, 2], "the pinned block stays");
}

#[test]
fn leased_blocks_are_skipped_and_count_as_used() {
    let mut tier = TestTier::default();
    for block in 1..=4 {
        tier.insert(block, DEFAULT, normal_at(Tick(block)), 0);
    }
    let lease = |tier: &TestTier, is_free| tier.blocks.change(1, |block| block.state.is_free = is_free);
    lease(&tier, false);
    assert_eq!(tier.evict(Tick(10)), Some(2));
    for block in 3..=4 {
        tier.remove(block);
    }
    assert_eq!(tier.evict(Tick(11)), None);
    lease(&tier, true);
    tier.insert(5, DEFAULT, normal_at(Tick(10)), 0);
    assert_eq!(evict_all(&mut tier, Tick(12)), [5, 1]);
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

    /// The order is exactly that of LRU, whatever the internal buckets are.
    #[test]
    fn the_victim_has_the_lowest_priority_standing_and_last_use(
        actions in prop::collection::vec((action(), 0..3_u32), 1..600),
        has_leases: bool,
    ) {
        let mut tier = TestTier::default();
        // Priority, not demoted, last use, inverted depth, not leased.
        let mut model: BTreeMap<u32, (u8, bool, u32, u16, bool)> = BTreeMap::new();
        let mut now = 1_000;
        for (number, (action, pause)) in (0..).zip(actions) {
            now += pause;
            let nth = |at: usize| model.keys().nth(at % model.len().max(1)).copied();
            match action {
                Action::Put { level, depth } => {
                    let priority = EffectivePriority { level: PriorityLevel::from_bits(level), until_us: None };
                    tier.insert(number, priority, normal_at(Tick(now)), depth);
                    model.insert(number, (level, true, now, u16::MAX - depth, true));
                }
                Action::Use(at) => if let Some(block) = nth(at) {
                    let CandidateState { queue_position, .. } = tier.blocks.state(block);
                    let used_at = Tick(now).max(queue_position.queued_at.next()).max(tier.blocks.state(block).used_at);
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

}
