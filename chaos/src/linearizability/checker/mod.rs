//! Linearizability checker: searches for an order of all operations that explains every reply and respects real time.
//!
//! Each key is checked separately, because linearizability is local. Only claim tokens are compared across keys: no two
//! claims in a group may have the same token.
//!
//! *Source*: Wing and Gong, "Testing and Verifying Concurrent Objects", 1993; Lowe, "Testing for Linearizability", 2017
//! (the cache of searched states); Herlihy and Wing, "Linearizability", 1990 (locality).

mod model;
#[cfg(test)]
mod simulated_tests;
#[cfg(test)]
mod tests;
mod time_bounds;

use std::collections::{BTreeMap, HashMap};

use self::model::{Model, Object};
use self::time_bounds::{LeaseBounds, Window};
use super::history::{History, HistoryHeader, Outcome, Record};
use super::operation::{Operation, Reply};

/// Maximum number of states searched for one key. A search that needs more is unfinished, and the check does not pass.
const STATES_MAX: u64 = 4_000_000;
/// Maximum number of comparisons with cached states for one key. With many unanswered operations, each state is compared
/// with thousands of others, so the limit of states alone allows a search of hours.
const COMPARISONS_MAX: usize = 500_000_000;
/// Tolerance for timestamps from the same clock that were rounded to milliseconds in different places.
const TOLERANCE_MS: u64 = 25;
const NS_PER_MS: u64 = 1_000_000;
/// Maximum number of operations that a violation lists.
const STUCK_OPERATIONS_MAX: usize = 8;

/// The verdict of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Every key has a valid order.
    Linearizable,
    /// This key has no valid order.
    Violation {
        /// The key of the object whose operations were checked.
        key: u64,
        /// The operations that cannot follow the longest valid order found.
        stuck_before: Vec<String>,
    },
    /// The search for this key reached its limit of states or of comparisons.
    Unfinished {
        /// The key of the object whose operations were checked.
        key: u64,
    },
}

impl Verdict {
    /// Whether the history is linearizable.
    pub fn is_pass(&self) -> bool {
        *self == Self::Linearizable
    }
}

/// A verdict, and the size of the search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckResult {
    /// Whether the history is linearizable, violates linearizability, or was too large to search.
    pub verdict: Verdict,
    /// Number of states searched, over all keys.
    pub states: u64,
}

/// Checks whether a history is linearizable: searches for a valid order of the operations on each key, and then checks that
/// no two claims share a token. Stops at the first key that does not pass.
pub fn check(history: &History) -> CheckResult {
    let mut entries_by_key: BTreeMap<u64, Vec<SearchEntry<'_>>> = BTreeMap::new();
    for record in &history.records {
        if let Some(entry) = SearchEntry::new(record, &history.header) {
            entries_by_key.entry(record.key).or_default().push(entry);
        }
    }

    let mut states = 0;
    for (key, mut entries) in entries_by_key {
        entries.sort_by_key(|entry| entry.began_ns);
        let result = search(key, &entries);
        states += result.states;
        if !result.verdict.is_pass() {
            return CheckResult { verdict: result.verdict, states };
        }
    }

    let verdict = find_shared_token(&history.records).unwrap_or(Verdict::Linearizable);
    CheckResult { verdict, states }
}

/// The object and the client of a granted claim.
#[derive(Clone, Copy, PartialEq, Eq)]
struct TokenOwner {
    key: u64,
    claimant: u32,
}

/// Returns a violation if one token was granted for two different keys or claimants. The search cannot find that across
/// keys, because it checks each key separately.
fn find_shared_token(records: &[Record]) -> Option<Verdict> {
    let mut owners_by_token = HashMap::new();
    for record in records {
        let Operation::Claim { claimant, .. } = record.operation else { continue };
        let Outcome::Replied { reply: Reply::Granted { token, .. }, .. } = record.outcome else { continue };

        let owner = TokenOwner { key: record.key, claimant };
        let first_owner = *owners_by_token.entry(token).or_insert(owner);
        if first_owner != owner {
            let first_grant = format!(
                "token {token} was granted to claimant {} of key {}",
                first_owner.claimant, first_owner.key
            );
            let stuck_before = vec![first_grant, format!("{record:?}")];
            return Some(Verdict::Violation { key: record.key, stuck_before });
        }
    }
    None
}

/// A record, prepared for the search.
struct SearchEntry<'a> {
    record: &'a Record,
    reply: Option<&'a Reply>,
    began_ns: u64,
    /// `u64::MAX` if the end is unknown.
    ended_ns: u64,
    window: Window,
}

impl<'a> SearchEntry<'a> {
    /// Prepares a record for the search, and derives from its start and end the window of replicated time in which it was
    /// applied. Returns `None` for a read without a reply, which constrains nothing.
    fn new(record: &'a Record, header: &HistoryHeader) -> Option<Self> {
        let (reply, ended_ns) = match &record.outcome {
            Outcome::Replied { at_ns, reply } => (Some(reply), *at_ns),
            Outcome::Unknown if record.operation == Operation::Read => return None,
            Outcome::Unknown => (None, u64::MAX),
        };

        let window = if header.clocks_jump {
            Window::ANY
        } else {
            let began_ms = header.began_ms.saturating_add(record.began_ns / NS_PER_MS);
            let ended_ms = header.began_ms.saturating_add(ended_ns / NS_PER_MS);
            Window {
                from_ms: began_ms.saturating_sub(TOLERANCE_MS),
                to_ms: ended_ms.saturating_add(TOLERANCE_MS),
            }
        };
        Some(Self { record, reply, began_ns: record.began_ns, ended_ns, window })
    }
}

/// Searches depth-first for an order of `entries`, the operations on `key` sorted by start time, in which the model gives
/// every recorded reply. If there is none, the violation lists the operations that cannot follow the longest valid order.
/// Gives up after [`STATES_MAX`] states or [`COMPARISONS_MAX`] comparisons.
fn search(key: u64, entries: &[SearchEntry<'_>]) -> CheckResult {
    let mut order = Order::new(entries);
    let mut path = vec![Step { untried: order.successors(&Model::default()), placed_index: None }];
    let mut deepest = DeadEnd::default();
    let mut states = 0;
    let mut comparisons = 0;

    while let Some(step) = path.last_mut() {
        if order.unplaced_answered_count == 0 {
            // Operations without a reply may remain unordered: they may never have been applied.
            return CheckResult { verdict: Verdict::Linearizable, states };
        }

        let Some(successor) = step.untried.pop() else {
            // No operation can follow this order, so the search takes back the last one.
            if order.placed_count >= deepest.placed_count {
                deepest = DeadEnd { placed_count: order.placed_count, candidates: order.candidates() };
            }
            if let Some(index) = step.placed_index {
                order.unplace(index);
            }
            path.pop();
            continue;
        };

        states += 1;
        if states > STATES_MAX || comparisons > COMPARISONS_MAX {
            return CheckResult { verdict: Verdict::Unfinished { key }, states };
        }
        order.place(successor.index);
        let similar_states = order.similar_states(&successor.state);
        comparisons += similar_states.len();
        if order.is_covered(&successor.state, similar_states) {
            order.unplace(successor.index);
            continue;
        }
        order.mark_searched(&successor.state);
        path.push(Step { untried: order.successors(&successor.state), placed_index: Some(successor.index) });
    }

    let stuck_indexes = deepest.candidates.iter().take(STUCK_OPERATIONS_MAX);
    let stuck_before = stuck_indexes.map(|&index| format!("{:?}", entries[index].record)).collect();
    CheckResult { verdict: Verdict::Violation { key, stuck_before }, states }
}

/// One position in the current order.
struct Step {
    /// The operations that can follow and were not tried yet. The last one is tried first.
    untried: Vec<Successor>,
    /// The operation at this position; `None` for the start of the order.
    placed_index: Option<usize>,
}

/// An operation that can be next in the order, and one possible state after it.
struct Successor {
    index: usize,
    state: Model,
}

/// A valid order that the search could not complete. The longest one explains a violation.
#[derive(Default)]
struct DeadEnd {
    placed_count: usize,
    /// The operations that real time allows to follow the order.
    candidates: Vec<usize>,
}

/// The order that the search is building, and the cache of searched states. Operations are indexes of `entries`.
struct Order<'a> {
    /// Sorted by start time.
    entries: &'a [SearchEntry<'a>],
    /// The operations with a reply that are in the current order.
    placed_answered: OperationSet,
    /// The operations without a reply that are in the current order.
    placed_unknown: OperationSet,
    placed_count: usize,
    /// Number of operations with a reply that are not in the order yet.
    unplaced_answered_count: usize,
    /// The indexes of all operations without a reply. Most of them are never placed.
    unknown_indexes: Vec<usize>,
    /// All entries with a reply before this index are in the order.
    first_unplaced: usize,
    /// The states searched before, by the operations with a reply that were in the order and by the object after them.
    searched: HashMap<(OperationSet, Object), Vec<SearchedState>>,
}

/// The parts of a searched state that need not be equal for it to cover another one.
struct SearchedState {
    placed_unknown: OperationSet,
    lease: LeaseBounds,
}

/// A set of operations, one bit each.
#[derive(Clone, PartialEq, Eq, Hash)]
struct OperationSet(Vec<u64>);

impl OperationSet {
    /// Returns an empty set for the operations `0..count`.
    fn new(count: usize) -> Self {
        Self(vec![0; count.div_ceil(64)])
    }

    fn contains(&self, index: usize) -> bool {
        self.0[index / 64] & (1 << (index % 64)) != 0
    }

    fn insert(&mut self, index: usize) {
        self.0[index / 64] |= 1 << (index % 64);
    }

    fn remove(&mut self, index: usize) {
        self.0[index / 64] &= !(1 << (index % 64));
    }

    fn is_subset_of(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(ours, theirs)| ours & !theirs == 0)
    }
}

impl<'a> Order<'a> {
    fn new(entries: &'a [SearchEntry<'a>]) -> Self {
        Self {
            entries,
            placed_answered: OperationSet::new(entries.len()),
            placed_unknown: OperationSet::new(entries.len()),
            placed_count: 0,
            unplaced_answered_count: entries.iter().filter(|entry| entry.reply.is_some()).count(),
            unknown_indexes: (0..entries.len()).filter(|index| entries[*index].reply.is_none()).collect(),
            first_unplaced: 0,
            searched: HashMap::new(),
        }
    }

    fn is_placed(&self, index: usize) -> bool {
        self.placed_answered.contains(index) || self.placed_unknown.contains(index)
    }

    /// Whether the operation `index` has a reply and is not in the order yet.
    fn awaits_placement(&self, index: usize) -> bool {
        self.entries[index].reply.is_some() && !self.is_placed(index)
    }

    /// Returns the indexes of the operations that real time allows to be next in the order. An unplaced operation qualifies
    /// unless another unplaced one ended before it started.
    fn candidates(&self) -> Vec<usize> {
        let mut candidates = Vec::new();
        let mut first_end_ns = u64::MAX;
        for index in self.first_unplaced..self.entries.len() {
            let entry = &self.entries[index];
            if entry.began_ns > first_end_ns {
                break;
            }
            if self.awaits_placement(index) {
                first_end_ns = first_end_ns.min(entry.ended_ns);
                candidates.push(index);
            }
        }
        let begun =
            self.unknown_indexes.iter().take_while(|index| self.entries[**index].began_ns <= first_end_ns);
        candidates.extend(begun.filter(|index| !self.is_placed(**index)));
        candidates
    }

    /// Returns each operation that can follow the current order, which has led to `state`, once for each state that is
    /// possible after it. The search takes them from the end of the list, so it tries the operations that ended earliest
    /// first, and those without a reply last.
    fn successors(&self, state: &Model) -> Vec<Successor> {
        let mut candidates = self.candidates();
        candidates.retain(|index| !self.is_interchangeable(*index));
        candidates.sort_by_key(|index| std::cmp::Reverse(self.entries[*index].ended_ns));

        let mut successors = Vec::new();
        for index in candidates {
            let entry = &self.entries[index];
            for state_after in state.step(&entry.record.operation, entry.window, entry.reply) {
                successors.push(Successor { index, state: state_after });
            }
        }
        successors
    }

    /// Whether the search can skip the operation `index`, because an earlier unplaced operation is identical and neither
    /// has a reply. Placing either of them has the same effect, so only the earlier one is tried.
    fn is_interchangeable(&self, index: usize) -> bool {
        let entry = &self.entries[index];
        if entry.reply.is_some() {
            return false;
        }
        for &earlier_index in self.unknown_indexes.iter().take_while(|earlier| **earlier < index) {
            let is_identical = self.entries[earlier_index].record.operation == entry.record.operation;
            if is_identical && !self.is_placed(earlier_index) {
                return true;
            }
        }
        false
    }

    /// Appends the operation `entries[index]` to the order that the search is building.
    fn place(&mut self, index: usize) {
        debug_assert!(!self.is_placed(index), "an operation is placed at most once");
        if self.entries[index].reply.is_some() {
            self.placed_answered.insert(index);
            self.unplaced_answered_count -= 1;
        } else {
            self.placed_unknown.insert(index);
        }
        self.placed_count += 1;

        while self.first_unplaced < self.entries.len() && !self.awaits_placement(self.first_unplaced) {
            self.first_unplaced += 1;
        }
    }

    /// Removes the operation `entries[index]`, which was placed last, from the order when the search backtracks.
    fn unplace(&mut self, index: usize) {
        debug_assert!(self.is_placed(index), "the search takes back only what it has placed");
        if self.entries[index].reply.is_some() {
            self.placed_answered.remove(index);
            self.unplaced_answered_count += 1;
            self.first_unplaced = self.first_unplaced.min(index);
        } else {
            self.placed_unknown.remove(index);
        }
        self.placed_count -= 1;
    }

    /// Returns the searched states with the same object as `state`, and with the same placed operations with a reply.
    fn similar_states(&self, state: &Model) -> &[SearchedState] {
        self.searched.get(&self.cache_key(state)).map_or(&[], Vec::as_slice)
    }

    /// Whether the search can skip `state`, because it has already searched a state that allows at least the same
    /// continuations.
    ///
    /// Such a state is among the `similar_states`. Its placed operations without a reply are a subset of the current ones,
    /// and its time bounds are at least as wide.
    fn is_covered(&self, state: &Model, similar_states: &[SearchedState]) -> bool {
        similar_states.iter().any(|searched| {
            searched.placed_unknown.is_subset_of(&self.placed_unknown) && searched.lease.covers(&state.lease)
        })
    }

    /// Records that the search has reached `state` with the operations that are placed now, for [`Self::is_covered`].
    fn mark_searched(&mut self, state: &Model) {
        let key = self.cache_key(state);
        let searched = SearchedState { placed_unknown: self.placed_unknown.clone(), lease: state.lease };
        self.searched.entry(key).or_default().push(searched);
    }

    /// Returns what a searched state must have in common with `state` to cover it: the placed operations with a reply, and
    /// the object.
    fn cache_key(&self, state: &Model) -> (OperationSet, Object) {
        (self.placed_answered.clone(), state.object.clone())
    }
}
