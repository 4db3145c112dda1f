//! Bounds for the blocks that members can hold while threads change them.

use hearth_router::{Member, PrefixIndex, PrefixMatches};
use parking_lot::Mutex;

pub(super) const MEMBERS: usize = 4;

/// An index with the bounds for each member. Blocks have the numbers 0 to 63. Only one thread at a time changes a
/// member.
///
/// The lock is that of the standard library. No thread is suspended while it is held, so it does not exclude any
/// interleaving.
pub(super) struct CheckedIndex {
    pub(super) index: PrefixIndex,
    history: Mutex<Vec<HeldSets>>,
}

type HeldSets = [BlockBounds; MEMBERS];

/// Minimum and maximum set of a member's blocks, as bits by number.
#[derive(Clone, Copy, Default)]
struct BlockBounds {
    /// Blocks that the member certainly holds.
    certain: u64,
    /// Blocks that the member may hold, because they are being added or removed.
    possible: u64,
}

/// Returns the hash of a block. With the seed of the tests, all blocks are neighbours in one shard of the table.
pub(super) fn hash(block: u8) -> u64 {
    u64::from(block) + 1
}

fn hashes(blocks: &[u8]) -> Vec<u64> {
    blocks.iter().copied().map(hash).collect()
}

fn set(blocks: &[u8]) -> u64 {
    blocks.iter().fold(0, |set, block| set | 1 << block)
}

/// Returns how many blocks from the start of a chain are in a set.
fn prefix(chain: &[u8], set: u64) -> u32 {
    chain.iter().take_while(|block| set & (1 << **block) != 0).count() as u32
}

impl CheckedIndex {
    pub(super) fn new() -> Self {
        // With this seed, the table uses the bits of a hash directly.
        Self { index: PrefixIndex::new([0, 0]), history: Mutex::new(vec![HeldSets::default()]) }
    }

    /// Adds the blocks of a chain from position `from` on.
    pub(super) fn add(&self, member: u16, chain: &[u8], from: usize) {
        let blocks = &chain[from..];
        self.record(member, |held| held.possible |= set(blocks));
        let before = from.checked_sub(1).map(|before| hash(chain[before]));
        self.index.add(Member(member), before, &hashes(blocks)).expect("the index is not full");
        self.record(member, |held| held.certain |= set(blocks));
    }

    pub(super) fn remove(&self, member: u16, blocks: &[u8]) {
        self.record(member, |held| held.certain &= !set(blocks));
        self.index.remove(Member(member), &hashes(blocks));
        self.record(member, |held| held.possible &= !set(blocks));
    }

    pub(super) fn clear(&self, member: u16) -> usize {
        self.record(member, |held| held.certain = 0);
        let cleared = self.index.clear(Member(member));
        self.record(member, |held| held.possible = 0);
        cleared
    }

    /// Evicts a run, even if members hold blocks of it.
    pub(super) fn evict_one(&self) {
        if let Some(candidate) = self.index.eviction_candidate() {
            self.index.evict(candidate, |_| ());
        }
    }

    /// Copies a member. No thread may change `from` during the call.
    pub(super) fn copy(&self, from: u16, to: u16) -> usize {
        let copied = self.current()[usize::from(from)];
        self.record(to, |held| held.possible |= copied.possible);
        let count = self.index.copy(Member(from), Member(to));
        self.record(to, |held| held.certain |= copied.certain);
        count
    }

    /// Looks a chain up. The match of each member must contain all blocks that it held during the whole call, and no
    /// block that it did not hold at any time of the call.
    pub(super) fn check_find(&self, chain: &[u8]) {
        self.check(chain, true);
    }

    /// Like [`Self::check_find`], for an index that may have evicted blocks.
    pub(super) fn check_find_with_eviction(&self, chain: &[u8]) {
        self.check(chain, false);
    }

    fn check(&self, chain: &[u8], is_whole: bool) {
        let begin = self.history.lock().len() - 1;
        let mut matches = PrefixMatches::new(MEMBERS);
        self.index.find(&hashes(chain), &mut matches);
        let history = self.history.lock();
        for member in 0..MEMBERS {
            let rows = || history[begin..].iter().map(|sets| sets[member]);
            let least = rows().fold(u64::MAX, |set, held| set & held.certain);
            let most = rows().fold(0, |set, held| set | held.possible);
            let found = matches.prefix_len(Member(member as u16));
            assert!(
                found <= prefix(chain, most),
                "member {member} holds fewer blocks of {chain:?} than the {found} found"
            );
            let least = if is_whole { prefix(chain, least) } else { 0 };
            assert!(
                found >= least,
                "member {member} holds at least {least} blocks of {chain:?}, but {found} were found"
            );
        }
    }

    /// Checks the index after all threads have ended: lookups find all blocks, and the index is empty after all
    /// members are cleared.
    pub(super) fn check_final_state(&self, chains: &[&[u8]]) {
        for chain in chains {
            self.check_find(chain);
        }
        for member in 0..MEMBERS as u16 {
            let held = self.current()[usize::from(member)].certain.count_ones();
            assert_eq!(self.clear(member), held as usize, "{member}");
        }
        self.assert_empty();
    }

    /// Checks that the index has no blocks and no runs.
    pub(super) fn assert_empty(&self) {
        let stats = self.index.stats();
        assert_eq!((stats.blocks, stats.runs), (0, 0));
    }

    /// Checks that a member holds exactly these blocks.
    pub(super) fn assert_holds(&self, member: u16, blocks: &[u8]) {
        for block in 0..64 {
            assert_eq!(
                self.index.holds(Member(member), hash(block)),
                blocks.contains(&block),
                "block {block}"
            );
        }
    }

    fn current(&self) -> HeldSets {
        *self.history.lock().last().expect("the history starts with an entry")
    }

    fn record(&self, member: u16, change: impl FnOnce(&mut BlockBounds)) {
        let mut sets = self.current();
        change(&mut sets[usize::from(member)]);
        self.history.lock().push(sets);
    }
}
