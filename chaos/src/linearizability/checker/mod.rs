//! Linearizability checker: searches for an order of all operations that explains every reply and respects real time.
//!
//! Each key is checked separately, because linearizability is local. Only the tokens of claims are compared across
//! keys: no two claims of a group may have the same token.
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
/// Tolerance for timestamps from the same clock that were rounded to milliseconds in different places.
const TOLERANCE_MS: u64 = 25;
const NS_PER_MS: u64 = 1_000_000;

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
    /// The search for this key reached its limit of states.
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

/// Checks a history.
pub fn check(history: &History) -> CheckResult {
    let mut by_key: BTreeMap<u64, Vec<SearchEntry<'_>>> = BTreeMap::new();
    for record in &history.records {
        by_key.entry(record.key).or_default().extend(SearchEntry::new(record, &history.header));
    }
    let mut states = 0;
    for (key, mut entries) in by_key {
        entries.sort_by_key(|entry| entry.began_ns);
        let stuck = search(&entries, &mut states);
        let verdict = match stuck {
            Ok(()) => continue,
            Err(SearchFailure::NoOrder(stuck_before)) => Verdict::Violation { key, stuck_before },
            Err(SearchFailure::Unfinished) => Verdict::Unfinished { key },
        };
        return CheckResult { verdict, states };
    }
    CheckResult { verdict: find_shared_token(&history.records).unwrap_or(Verdict::Linearizable), states }
}

/// Returns a violation if two claims have the same token.
fn find_shared_token(records: &[Record]) -> Option<Verdict> {
    let mut claims = HashMap::new();
    for record in records {
        let Operation::Claim { claimant, .. } = record.operation else { continue };
        let Outcome::Replied { reply: Reply::Granted { token, .. }, .. } = record.outcome else { continue };
        let claim = *claims.entry(token).or_insert((record.key, claimant));
        if claim != (record.key, claimant) {
            let first = format!("token {token} was granted to claimant {} of key {}", claim.1, claim.0);
            return Some(Verdict::Violation {
                key: record.key,
                stuck_before: vec![first, format!("{record:?}")],
            });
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
    /// Returns `None` for a read without a reply, which constrains nothing.
    fn new(record: &'a Record, header: &HistoryHeader) -> Option<Self> {
        let (reply, ended_ns) = match &record.outcome {
            Outcome::Replied { at_ns, reply } => (Some(reply), *at_ns),
            Outcome::Unknown if record.operation == Operation::Read => return None,
            Outcome::Unknown => (None, u64::MAX),
        };
        let at_ms = |ns: u64| header.began_ms.saturating_add(ns / NS_PER_MS);
        let window = if header.clocks_jump {
            Window::ANY
        } else {
            Window {
                from_ms: at_ms(record.began_ns).saturating_sub(TOLERANCE_MS),
                to_ms: at_ms(ended_ns).saturating_add(TOLERANCE_MS),
            }
        };
        Some(Self { record, reply, began_ns: record.began_ns, ended_ns, window })
    }
}

enum SearchFailure {
    NoOrder(Vec<String>),
    Unfinished,
}

/// Searches depth-first for the next operation in the order.
fn search(entries: &[SearchEntry<'_>], states: &mut u64) -> Result<(), SearchFailure> {
    let mut order = Order::new(entries);
    let initial = Model::default();
    let mut path = vec![Step { next: order.successors(&initial), placed: None }];
    let (mut best, mut searched) = ((0, Vec::new()), 0);
    while let Some(step) = path.last_mut() {
        if order.answered_left == 0 {
            // Operations without a reply may remain unordered: they may never have been applied.
            return Ok(());
        }
        let Some((index, after)) = step.next.pop() else {
            let placed = step.placed;
            if order.placed_count >= best.0 {
                best = (order.placed_count, order.candidates());
            }
            if let Some(placed) = placed {
                order.unplace(placed);
            }
            path.pop();
            continue;
        };
        (searched, *states) = (searched + 1, *states + 1);
        if searched > STATES_MAX {
            return Err(SearchFailure::Unfinished);
        }
        order.place(index);
        if order.is_new(&after) {
            path.push(Step { next: order.successors(&after), placed: Some(index) });
        } else {
            order.unplace(index);
        }
    }
    let texts = best.1.into_iter().map(|index: usize| format!("{:?}", entries[index].record));
    Err(SearchFailure::NoOrder(texts.take(8).collect()))
}

/// One position in the current order.
struct Step {
    /// The operations that can follow, with the state after each. The last one is tried first.
    next: Vec<(usize, Model)>,
    placed: Option<usize>,
}

struct Order<'a> {
    /// Sorted by start time.
    entries: &'a [SearchEntry<'a>],
    /// The operations that are in the current order.
    placed: OperationSet,
    placed_unknown: OperationSet,
    placed_count: usize,
    /// Number of operations with a reply that are not in the order yet.
    answered_left: usize,
    /// All entries before this index are in the order.
    first_unplaced: usize,
    /// The states searched before, by the operations with a reply that were in the order.
    tried: HashMap<(OperationSet, Object), Vec<(OperationSet, LeaseBounds)>>,
}

/// A set of operations, one bit each.
#[derive(Clone, PartialEq, Eq, Hash)]
struct OperationSet(Vec<u64>);

impl OperationSet {
    fn contains(&self, index: usize) -> bool {
        self.0[index / 64] & (1 << (index % 64)) != 0
    }

    fn toggle(&mut self, index: usize) {
        self.0[index / 64] ^= 1 << (index % 64);
    }

    fn is_subset_of(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(ours, theirs)| ours & !theirs == 0)
    }
}

impl<'a> Order<'a> {
    fn new(entries: &'a [SearchEntry<'a>]) -> Self {
        let answered_left = entries.iter().filter(|entry| entry.reply.is_some()).count();
        let placed = OperationSet(vec![0; entries.len().div_ceil(64)]);
        Self {
            entries,
            placed: placed.clone(),
            placed_unknown: placed,
            placed_count: 0,
            answered_left,
            first_unplaced: 0,
            tried: HashMap::new(),
        }
    }

    fn is_placed(&self, index: usize) -> bool {
        self.placed.contains(index) || self.placed_unknown.contains(index)
    }

    fn toggle(&mut self, index: usize) {
        let is_answered = self.entries[index].reply.is_some();
        if is_answered { self.placed.toggle(index) } else { self.placed_unknown.toggle(index) }
    }

    /// Returns the operations that can be next: no other unordered operation ended before they began.
    fn candidates(&self) -> Vec<usize> {
        let mut candidates = Vec::new();
        let mut first_end_ns = u64::MAX;
        for index in self.first_unplaced..self.entries.len() {
            let entry = &self.entries[index];
            if entry.began_ns > first_end_ns {
                break;
            }
            if !self.is_placed(index) {
                first_end_ns = first_end_ns.min(entry.ended_ns);
                candidates.push(index);
            }
        }
        candidates
    }

    /// Returns the possible next operations with the states after them. Those that ended first are tried first, and
    /// those with an unknown end last.
    fn successors(&self, state: &Model) -> Vec<(usize, Model)> {
        let mut candidates = self.candidates();
        candidates.retain(|index| !self.is_interchangeable(*index));
        candidates.sort_by_key(|index| std::cmp::Reverse(self.entries[*index].ended_ns));
        let after = |index: usize| {
            let SearchEntry { record, window, reply, .. } = &self.entries[index];
            state.step(&record.operation, *window, *reply).into_iter().map(move |after| (index, after))
        };
        candidates.into_iter().flat_map(after).collect()
    }

    /// Whether an earlier unordered operation is identical and neither has a reply. Such operations are
    /// interchangeable, so only the earlier one is tried.
    fn is_interchangeable(&self, index: usize) -> bool {
        let entry = &self.entries[index];
        let is_like_it = |other: usize| {
            let other_entry = &self.entries[other];
            other_entry.reply.is_none()
                && other_entry.record.operation == entry.record.operation
                && !self.is_placed(other)
        };
        entry.reply.is_none() && (self.first_unplaced..index).any(is_like_it)
    }

    fn place(&mut self, index: usize) {
        self.toggle(index);
        self.placed_count += 1;
        self.answered_left -= usize::from(self.entries[index].reply.is_some());
        while self.first_unplaced < self.entries.len() && self.is_placed(self.first_unplaced) {
            self.first_unplaced += 1;
        }
    }

    fn unplace(&mut self, index: usize) {
        self.toggle(index);
        self.placed_count -= 1;
        self.answered_left += usize::from(self.entries[index].reply.is_some());
        self.first_unplaced = self.first_unplaced.min(index);
    }

    /// Returns false if a searched state covers this one: it had the same operations with a reply, used no other
    /// operation without a reply, and had time bounds at least as wide.
    fn is_new(&mut self, state: &Model) -> bool {
        let tried = self.tried.entry((self.placed.clone(), state.object.clone())).or_default();
        let is_covered = |(used, lease): &(OperationSet, LeaseBounds)| {
            used.is_subset_of(&self.placed_unknown) && lease.covers(&state.lease)
        };
        if tried.iter().any(is_covered) {
            return false;
        }
        tried.push((self.placed_unknown.clone(), state.lease));
        true
    }
}
