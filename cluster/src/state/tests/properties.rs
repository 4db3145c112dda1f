//! Properties of the state machines if reports are lost, repeated or reordered.

use std::collections::{BTreeMap, BTreeSet};

use hearth_proto::{BlockDelta, GroupId, NodeId, Tier, v1};
use proptest::prelude::*;
use v1::command::Body;
use v1::outcome::Kind;

use super::{
    CLUSTER, admit, apply, as_control, bootstrap, control, delta, differing, down, parts_of, register,
    replicas_of, report, resync,
};
use crate::state::{InventoryDigests, RecordKey, State, tier_bit};

/// Numbers and tiers of the blocks of a node.
type NodeBlocks = BTreeSet<(u8, u8)>;

/// The next action of a simulated node.
#[derive(Clone, Debug)]
enum NodeAction {
    Change(u8, Tier, bool),
    Report,
    /// Delivers the message at this position again, or late.
    Replay(usize),
    Restart,
    Purge(u64),
}

fn any_action() -> impl Strategy<Value = NodeAction> {
    let tier = prop_oneof![Just(Tier::Host), Just(Tier::Nvme)];
    prop_oneof![
        6 => (0..24u8, tier, any::<bool>()).prop_map(|(number, tier, added)| NodeAction::Change(number, tier, added)),
        4 => Just(NodeAction::Report),
        4 => any::<usize>().prop_map(NodeAction::Replay),
        1 => Just(NodeAction::Restart),
        1 => (0..4u64).prop_map(NodeAction::Purge),
    ]
}

/// A node that behaves like the reporters of this crate, over a network that repeats and delays messages.
struct Reporter {
    node: u64,
    incarnation: u64,
    sequence: u64,
    synced: bool,
    blocks: NodeBlocks,
    queue: Vec<BlockDelta>,
}

impl Reporter {
    fn change(&mut self, number: u8, tier: Tier, added: bool) {
        let entry = (number, tier as u8);
        if added {
            self.blocks.insert(entry)
        } else {
            self.blocks.remove(&entry)
        };
        self.queue.push(delta(number, tier, added));
    }

    fn inventory(&self) -> Vec<BlockDelta> {
        let blocks = self.blocks.iter();
        blocks.map(|(number, tier)| delta(*number, Tier::from_wire(*tier).unwrap(), true)).collect()
    }

    fn report(&mut self, state: &mut State, sent: &mut Vec<Body>) {
        for _ in 0..3 {
            if !self.synced && self.node > 1 {
                if !self.resync(state, sent) {
                    continue;
                }
                self.synced = true;
            }
            self.sequence += 1;
            let reset = !self.synced;
            if reset {
                self.queue = self.inventory();
            }
            let body = report(self.node, self.incarnation, self.sequence, reset, &self.queue);
            sent.push(body.clone());
            match apply(state, 1, body) {
                Kind::ReportApplied(_) => {
                    self.queue.clear();
                    self.synced = true;
                    return;
                }
                other => self.refused(other),
            }
        }
        panic!("no report is accepted");
    }

    /// Fills the queue with the differences to report. Returns false if the resync has to be repeated.
    fn resync(&mut self, state: &mut State, sent: &mut Vec<Body>) -> bool {
        let inventory = self.inventory();
        let mut differing_parts = Vec::new();
        for first in [0, 64, 192] {
            self.sequence += 1;
            let ranges = first..(first * 3).clamp(64, 256);
            let body = resync(self.node, self.incarnation, self.sequence, ranges, &inventory);
            sent.push(body.clone());
            match apply(state, 1, body) {
                kind @ Kind::NodeResynced(_) => differing_parts.extend(differing(kind)),
                other => {
                    self.refused(other);
                    return false;
                }
            }
        }
        let parts = parts_of(self.node);
        let is_differing = |delta: &BlockDelta| {
            differing_parts.contains(&(delta.tier as i32, InventoryDigests::part_index_in(&delta.id, parts)))
        };
        self.queue = inventory.into_iter().filter(is_differing).collect();
        true
    }

    fn refused(&mut self, kind: Kind) {
        self.synced = false;
        match kind {
            Kind::ReportGap(_) => {}
            Kind::Superseded(newer) => {
                // The node was purged. It registers again, with an incarnation above the fence.
                self.incarnation = newer.incarnation.max(self.incarnation + 1);
                self.sequence = 0;
            }
            other => panic!("{other:?}"),
        }
    }
}

/// Returns the final state, the commands that led to it, and the actual blocks of each node.
fn simulate(actions: &[(u8, NodeAction)]) -> (State, Vec<Body>, BTreeMap<u64, NodeBlocks>) {
    let mut state = State::new(GroupId::DIRECTORY);
    let mut sent = Vec::new();
    let mut log = Vec::new();
    let mut nodes: Vec<Reporter> = (1..=3)
        .map(|node| Reporter {
            node,
            incarnation: 1,
            sequence: 0,
            synced: false,
            blocks: BTreeSet::new(),
            queue: Vec::new(),
        })
        .collect();
    for (node, action) in actions {
        let reporter = &mut nodes[usize::from(*node) % 3];
        let before = sent.len();
        match action {
            NodeAction::Change(number, tier, added) => reporter.change(*number, *tier, *added),
            NodeAction::Report => reporter.report(&mut state, &mut sent),
            NodeAction::Replay(position) if !sent.is_empty() => {
                let late: Body = sent[position % sent.len()].clone();
                apply(&mut state, 1, late.clone());
                log.push(late);
            }
            NodeAction::Replay(_) => {}
            NodeAction::Restart => {
                reporter.incarnation += 1;
                reporter.sequence = 0;
                reporter.synced = false;
                reporter.queue.clear();
            }
            NodeAction::Purge(incarnation) => {
                let (node_id, incarnation) = (reporter.node, *incarnation);
                let purge =
                    Body::PurgeReplicas(v1::PurgeReplicas { node_id, incarnation, forget_node: false });
                apply(&mut state, 1, purge.clone());
                log.push(purge);
            }
        }
        log.extend_from_slice(&sent[before..]);
    }
    for reporter in &mut nodes {
        let before = sent.len();
        reporter.report(&mut state, &mut sent);
        log.extend_from_slice(&sent[before..]);
    }
    let truth = nodes.into_iter().map(|reporter| (reporter.node, reporter.blocks)).collect();
    (state, log, truth)
}

fn replicas_by_node(state: &State) -> BTreeMap<u64, NodeBlocks> {
    let mut replicas_by_node: BTreeMap<u64, NodeBlocks> =
        (1..=3).map(|node| (node, BTreeSet::new())).collect();
    for number in 0..24 {
        for (node, tiers) in replicas_of(state, number) {
            let stored = Tier::ALL.into_iter().filter(|tier| tiers & tier_bit(*tier) != 0);
            replicas_by_node.entry(node).or_default().extend(stored.map(|tier| (number, tier as u8)));
        }
    }
    replicas_by_node
}

pub(super) fn restored(group: GroupId, records: &[(Vec<u8>, Vec<u8>)]) -> State {
    let mut state = State::new(group);
    for (key, value) in records {
        state.restore(key, value).unwrap();
    }
    state
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: hearth_seeds::cases(12, 256), ..ProptestConfig::default() })]

    #[test]
    fn reports_converge_despite_loss_and_repetition(actions in prop::collection::vec((0..3u8, any_action()), 0..120)) {
        let (state, _, truth) = simulate(&actions);
        prop_assert_eq!(replicas_by_node(&state), truth);
    }

    #[test]
    fn equal_commands_give_equal_states(actions in prop::collection::vec((0..3u8, any_action()), 0..120)) {
        let (state, log, _) = simulate(&actions);
        let mut again = State::new(GroupId::DIRECTORY);
        for body in &log {
            apply(&mut again, 1, body.clone());
        }
        prop_assert_eq!(again.encode(), state.encode());
    }

    /// A snapshot that is written while commands are applied contains the state at its beginning. The restored copy
    /// then behaves exactly like the original.
    #[test]
    fn snapshots_exclude_later_commands(
        actions in prop::collection::vec((0..3u8, any_action()), 0..120),
        cut in 0..200usize,
        slots in 1..3u32,
        pieces in 0..40usize,
    ) {
        let (_, log, _) = simulate(&actions);
        let cut = cut.min(log.len());
        let mut state = State::new(GroupId::DIRECTORY);
        for body in &log[..cut] {
            apply(&mut state, 1, body.clone());
        }
        let at_cut = state.encode();
        let (records, cursor) = state.begin_snapshot(1);
        let cursor = cursor.unwrap();
        let mut stored: Vec<_> = records.into_iter().map(|(key, value)| (key.encode(), value)).collect();
        let mut write = |state: &State, pieces: usize| {
            let mut more = true;
            for _ in 0..pieces {
                let mut value = Vec::new();
                more = state.write_snapshot(&cursor, slots, &mut value).unwrap();
                stored.push((RecordKey::Blocks.encode(), value));
                if !more {
                    break;
                }
            }
            more
        };
        let mut rest = Vec::new();
        for body in &log[cut..] {
            rest.push(apply(&mut state, 1, body.clone()));
            write(&state, pieces);
        }
        prop_assert!(!write(&state, usize::MAX));
        state.end_snapshot(&cursor);
        let mut copy = restored(GroupId::DIRECTORY, &stored);
        prop_assert_eq!(copy.encode(), at_cut);
        let again: Vec<_> = log[cut..].iter().map(|body| apply(&mut copy, 1, body.clone())).collect();
        prop_assert_eq!(again, rest);
        prop_assert_eq!(copy.encode(), state.encode());
    }

    #[test]
    fn control_states_are_restored_exactly(
        steps in prop::collection::vec((0..4u8, 1..6u8, 0..4u8), 0..60),
        cut in 0..60usize,
    ) {
        let run = |state: &mut State, (what, node, argument): (u8, u8, u8)| match what {
            0 => admit(state, node),
            1 => register(state, u64::from(node), argument),
            2 => down(state, u64::from(node), u64::from(argument)),
            _ => bootstrap(state, CLUSTER),
        };
        let mut state = control();
        let cut = cut.min(steps.len());
        for step in &steps[..cut] {
            run(&mut state, *step);
        }
        let mut copy = restored(GroupId::CONTROL, &state.encode());
        for step in &steps[cut..] {
            prop_assert_eq!(run(&mut copy, *step), run(&mut state, *step));
        }
        prop_assert_eq!(copy.encode(), state.encode());
        for node in 1..8 {
            let serving = |state: &State| as_control(state).serving_incarnation(NodeId(node));
            prop_assert_eq!(serving(&copy), serving(&state));
        }
    }
}
