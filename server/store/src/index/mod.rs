//! The in-memory index: all blocks in the store, sharded with one lock per shard.

mod entry;
mod eviction_history;
mod namespace_stats;
mod table;

use std::ops::ControlFlow;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

pub use entry::LocalTier;
pub(crate) use entry::{BlockVersion, IndexEntry, NewBlock, NvmeReplica, SECTORS_MAX};
use eviction_history::EvictionHistory;
pub use eviction_history::{EvictionReason, EvictionRecord};
use hearth_proto::{BlockDelta, BlockId, BlockKey, NamespaceId, Tier, TraceParent, Urgency};
pub use namespace_stats::NamespaceStats;
use rustc_hash::FxHashMap;
use table::{ENTRIES_MAX, Table};
use tokio::sync::{oneshot, watch};

use crate::arena::{HostBlock, prefetch};
use crate::error::PutError;
use crate::eviction::EntryHandle;

/// Number of index shards. A high count keeps each shard small and quick to grow.
pub(crate) const SHARDS: usize = 256;
/// Entries that are allocated together. Each has one bit in a word of [`ChangedEvictionRanks`].
const CHUNK_ENTRIES: usize = u64::BITS as usize;

/// The result for a call that waits until a block is durable.
pub(crate) type DurabilityResult = Result<(), PutError>;

/// The storage of [`CHUNK_ENTRIES`] entries.
type EntryChunk = [Option<IndexEntry>; CHUNK_ENTRIES];

/// Whether a caller waits for the lock of a shard.
#[derive(Clone, Copy)]
pub(crate) enum LockMode {
    Wait,
    /// Gives up if the shard is locked. The lock order forbids waiting while a space map is locked.
    Try,
}

/// A handle combines the shard number and the entry number within the shard.
impl EntryHandle {
    const ENTRY_BITS: u32 = 24;

    fn new(shard: usize, entry: u32) -> Self {
        Self::from_bits((shard as u32) << Self::ENTRY_BITS | entry)
    }

    fn shard(self) -> usize {
        (self.to_bits() >> Self::ENTRY_BITS) as usize
    }

    fn index(self) -> u32 {
        self.to_bits() & ((1 << Self::ENTRY_BITS) - 1)
    }
}

/// All blocks in a store. The block id's hash selects the shard.
pub(crate) struct Index {
    shards: Box<[Mutex<Shard>]>,
    seed: HashSeed,
}

/// The random seed of the hash. Clients choose the keys, and must not be able to predict their buckets.
#[derive(Clone, Copy)]
pub(crate) struct HashSeed(pub(crate) [u64; 4]);

impl HashSeed {
    /// Hashes a block's id with this seed. The four words of the key are mixed with the seed and multiplied in pairs.
    fn hash(&self, id: &BlockId) -> u64 {
        let (key_words, _) = id.key.0.as_chunks::<8>();
        let words: [u64; 4] =
            std::array::from_fn(|index| u64::from_le_bytes(key_words[index]) ^ self.0[index]);
        let namespace = u64::from(id.namespace.0) << 32;

        let first_half = fold_multiply(words[0] ^ namespace, words[1]);
        let second_half = fold_multiply(words[2], words[3]);
        first_half ^ second_half.rotate_left(23)
    }
}

/// Mixes two words for a hash: returns the XOR of the upper and the lower half of their 128-bit product.
fn fold_multiply(a: u64, b: u64) -> u64 {
    let product = u128::from(a) * u128::from(b);
    product as u64 ^ (product >> 64) as u64
}

/// A read of a block from NVMe that is in flight.
pub(crate) struct InFlightRead {
    /// Closes when the read has completed, successfully or not.
    pub(crate) ended: watch::Receiver<()>,
    /// True if other calls wait for the read.
    pub(crate) awaited: bool,
    /// The highest urgency of the calls that wait for the read.
    pub(crate) urgency: Urgency,
}

/// A block in the arena.
struct ArenaEntry {
    block: Arc<HostBlock>,
    /// Address of the payload, which can be prefetched without access to the block.
    payload_address: usize,
}

/// Cache lines that a block and its reference counts can occupy.
const HOST_BLOCK_LINES: usize = 2;
const _: () = assert!(size_of::<HostBlock>() <= 64);

/// The entries of a shard whose ranks have changed, as one bit for each. A change is thus recorded once and is never
/// dropped, however often it repeats. A bit may outlive its entry, which costs one needless update.
#[derive(Default)]
pub(crate) struct ChangedEvictionRanks {
    /// One word for each chunk of entries.
    words: Vec<u64>,
}

impl ChangedEvictionRanks {
    /// Marks the rank of an entry as changed.
    pub(crate) fn insert(&mut self, handle: EntryHandle) {
        let entry = handle.index() as usize;
        self.words[entry / CHUNK_ENTRIES] |= 1 << (entry % CHUNK_ENTRIES);
    }

    /// Returns the numbers of the entries that are marked as changed, and clears the marks.
    fn take(&mut self) -> Vec<usize> {
        let mut entries = Vec::new();
        for (chunk, word) in self.words.iter_mut().enumerate() {
            while *word != 0 {
                entries.push(chunk * CHUNK_ENTRIES + word.trailing_zeros() as usize);
                // Clears the lowest bit that is set.
                *word &= *word - 1;
            }
        }
        entries
    }
}

/// The blocks under one lock of the index.
pub(crate) struct Shard {
    number: usize,
    seed: HashSeed,
    /// Finds the number of a block's entry.
    table: Table,
    /// The entries, by their numbers.
    chunks: Vec<Box<EntryChunk>>,
    /// Numbers of removed entries, which are used again first.
    free_entries: Vec<u32>,
    /// The lowest number that no entry has had yet.
    next_entry: u32,
    /// The blocks in the arena. An [`IndexEntry`] has the index of its block here.
    arena_entries: Vec<Option<ArenaEntry>>,
    /// Unused indices of `arena_entries`.
    free_arena_entries: Vec<u32>,
    /// Reads of blocks from NVMe that are in flight.
    pub(crate) reads_in_flight: FxHashMap<BlockId, InFlightRead>,
    /// Calls that wait until a block is durable.
    pub(crate) waiters: FxHashMap<BlockId, Vec<oneshot::Sender<DurabilityResult>>>,
    /// Number of gets that this shard has served from the arena.
    pub(crate) gets_host: u64,
    /// This shard's share of each namespace's usage. `nvme_bytes` stays zero, because the evictor counts those bytes.
    pub(crate) namespace_stats: FxHashMap<NamespaceId, NamespaceStats>,
    /// Ranks that the index on disk does not have yet.
    pub(crate) unsaved_ranks: ChangedEvictionRanks,
    /// Ranks that the copies on other nodes do not have yet.
    pub(crate) unshared_ranks: ChangedEvictionRanks,
    eviction_history: EvictionHistory,
}

impl Index {
    pub(crate) fn new(seed: HashSeed) -> Self {
        let shards = (0..SHARDS).map(|number| Mutex::new(Shard::new(number, seed))).collect();
        Self { shards, seed }
    }

    /// True if any tier holds the block.
    pub(crate) fn contains(&self, id: &BlockId) -> bool {
        self.shard(id).find(id).is_some()
    }

    /// Locks the shard of a block.
    pub(crate) fn shard(&self, id: &BlockId) -> MutexGuard<'_, Shard> {
        self.shards[self.seed.hash(id) as usize % SHARDS].lock()
    }

    /// Locks the shard of an entry.
    pub(crate) fn shard_of(&self, handle: EntryHandle) -> MutexGuard<'_, Shard> {
        self.shards[handle.shard()].lock()
    }

    /// Returns the seeded hash of a request, which clients cannot predict.
    pub(crate) fn hash_request(&self, namespace: NamespaceId, request: &TraceParent) -> u64 {
        let mut key = [0; 32];
        key[..16].copy_from_slice(&request.trace_id.0);
        key[16..24].copy_from_slice(&request.span_id);
        self.seed.hash(&BlockId { namespace, key: BlockKey(key) })
    }

    /// Locks an entry's shard. With [`LockMode::Try`], returns `None` instead of waiting if the shard is locked.
    pub(crate) fn lock_shard_of(&self, handle: EntryHandle, mode: LockMode) -> Option<MutexGuard<'_, Shard>> {
        let shard = &self.shards[handle.shard()];
        match mode {
            LockMode::Wait => Some(shard.lock()),
            LockMode::Try => shard.try_lock(),
        }
    }

    /// Locks the shard with a number below [`SHARDS`].
    pub(crate) fn shard_at(&self, number: usize) -> MutexGuard<'_, Shard> {
        self.shards[number].lock()
    }

    /// Locks each shard when the iterator reaches it.
    pub(crate) fn shards(&self) -> impl Iterator<Item = MutexGuard<'_, Shard>> {
        self.shards.iter().map(Mutex::lock)
    }

    /// Calls `visit` with a delta that reports an addition for every replica in the store, until `visit` breaks. The
    /// replicas of each shard are copied first, so that no shard is locked while `visit` runs.
    pub(crate) fn for_each_replica(
        &self,
        mut visit: impl FnMut(BlockDelta) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let mut replicas = Vec::new();
        for shard in self.shards() {
            for entry in shard.entries() {
                let id = entry.id();
                let payload_len = entry.payload_len();
                if entry.is_in_arena() {
                    replicas.push(BlockDelta { id, tier: Tier::Host, added: true, payload_len });
                }
                if entry.is_on_nvme() {
                    replicas.push(BlockDelta { id, tier: Tier::Nvme, added: true, payload_len });
                }
            }
            drop(shard);

            for replica in replicas.drain(..) {
                visit(replica)?;
            }
        }
        ControlFlow::Continue(())
    }

    /// Memory of all entries and lookup tables in bytes, unused capacity included.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.shards().map(|shard| shard.memory_bytes() as u64).sum()
    }
}

impl Shard {
    fn new(number: usize, seed: HashSeed) -> Self {
        Self {
            number,
            seed,
            table: Table::default(),
            chunks: Vec::new(),
            free_entries: Vec::new(),
            next_entry: 0,
            arena_entries: Vec::new(),
            free_arena_entries: Vec::new(),
            reads_in_flight: FxHashMap::default(),
            waiters: FxHashMap::default(),
            gets_host: 0,
            namespace_stats: FxHashMap::default(),
            unsaved_ranks: ChangedEvictionRanks::default(),
            unshared_ranks: ChangedEvictionRanks::default(),
            eviction_history: EvictionHistory::default(),
        }
    }

    pub(crate) fn find(&self, id: &BlockId) -> Option<EntryHandle> {
        let entry = self.table.find(self.seed.hash(id), |entry| self.entry_at(entry).has_id(id))?;
        Some(EntryHandle::new(self.number, entry))
    }

    /// The entry of a block.
    pub(crate) fn get(&self, id: &BlockId) -> Option<&IndexEntry> {
        self.find(id).map(|handle| self.entry(handle))
    }

    pub(crate) fn get_mut(&mut self, id: &BlockId) -> Option<&mut IndexEntry> {
        self.find(id).map(|handle| self.entry_mut(handle))
    }

    /// The entry of a block, if it still has the given version.
    pub(crate) fn entry_of_version(&mut self, version: &BlockVersion) -> Option<&mut IndexEntry> {
        self.get_mut(&version.id).filter(|entry| entry.generation() == version.generation)
    }

    /// The entry of a block, if it still has the given version and waits for its write to NVMe.
    pub(crate) fn pending_entry(&mut self, version: &BlockVersion) -> Option<&mut IndexEntry> {
        self.entry_of_version(version).filter(|entry| entry.nvme() == NvmeReplica::Pending)
    }

    /// True if the block still has the given version, and its NVMe record starts at `sector`.
    pub(crate) fn names_record(&self, version: &BlockVersion, sector: u64) -> bool {
        let Some(entry) = self.get(&version.id) else { return false };
        entry.generation() == version.generation && entry.nvme() == NvmeReplica::Stored(sector)
    }

    pub(crate) fn entry(&self, handle: EntryHandle) -> &IndexEntry {
        self.entry_at(handle.index())
    }

    /// Returns the entry that has this handle now, or `None` if the handle is unused. Handles are reused, so a handle
    /// that has outlived its entry may lead to another block.
    pub(crate) fn try_entry(&self, handle: EntryHandle) -> Option<&IndexEntry> {
        let entry = handle.index() as usize;
        self.chunks.get(entry / CHUNK_ENTRIES)?[entry % CHUNK_ENTRIES].as_ref()
    }

    pub(crate) fn entry_mut(&mut self, handle: EntryHandle) -> &mut IndexEntry {
        self.storage_mut(handle.index()).as_mut().expect("a handle is valid as long as its entry exists")
    }

    /// Every entry.
    pub(crate) fn entries(&self) -> impl Iterator<Item = &IndexEntry> {
        self.chunks.iter().flat_map(|chunk| chunk.iter().flatten())
    }

    /// The counters of a namespace in this shard.
    pub(crate) fn stats_mut(&mut self, namespace: NamespaceId) -> &mut NamespaceStats {
        self.namespace_stats.entry(namespace).or_default()
    }

    /// Counts a get that has found a block.
    pub(crate) fn count_hit(&mut self, namespace: NamespaceId, payload_len: u32) {
        let stats = self.stats_mut(namespace);
        stats.hit_blocks += 1;
        stats.hit_bytes += u64::from(payload_len);
    }

    /// Marks the eviction rank of a block as changed by this node, so that the rank is later saved to the index on disk
    /// and sent to the copies on other nodes.
    pub(crate) fn record_rank_change(&mut self, handle: EntryHandle) {
        self.unsaved_ranks.insert(handle);
        self.unshared_ranks.insert(handle);
    }

    /// Returns the blocks whose changed ranks the index on disk does not have yet, and clears their marks.
    pub(crate) fn take_unsaved_ranks(&mut self) -> Vec<BlockVersion> {
        let numbers = self.unsaved_ranks.take();
        self.versions_of(&numbers)
    }

    /// Returns the blocks whose changed ranks the copies on other nodes do not have yet, and clears their marks.
    pub(crate) fn take_unshared_ranks(&mut self) -> Vec<BlockVersion> {
        let numbers = self.unshared_ranks.take();
        self.versions_of(&numbers)
    }

    /// The versions of the blocks with these entry numbers. Skips entries that were removed.
    fn versions_of(&self, numbers: &[usize]) -> Vec<BlockVersion> {
        let mut versions = Vec::new();
        for number in numbers {
            if let Some(entry) = &self.chunks[number / CHUNK_ENTRIES][number % CHUNK_ENTRIES] {
                versions.push(entry.version());
            }
        }
        versions
    }

    /// Adds an entry for a block that is not in the index, and returns the handle of the entry.
    pub(crate) fn insert(&mut self, block: &NewBlock) -> EntryHandle {
        let entry = self.allocate_entry();
        *self.storage_mut(entry) = Some(IndexEntry::new(block));

        let hash = self.seed.hash(&block.id);
        self.table.insert(hash, entry, |moved| self.seed.hash(&entry_in(&self.chunks, moved).id()));
        EntryHandle::new(self.number, entry)
    }

    /// Returns an unused entry number, and adds a chunk for it if necessary.
    fn allocate_entry(&mut self) -> u32 {
        if let Some(entry) = self.free_entries.pop() {
            return entry;
        }

        let entry = self.next_entry;
        self.next_entry += 1;
        if entry as usize == self.chunks.len() * CHUNK_ENTRIES {
            self.chunks.push(Box::new([const { None }; CHUNK_ENTRIES]));
            self.unsaved_ranks.words.push(0);
            self.unshared_ranks.words.push(0);
        }
        entry
    }

    /// Removes an entry that has no replica left, and returns the hash of its block's id. The next new entry may reuse
    /// the handle, so the caller must remove the handle from the eviction queues before it unlocks them.
    pub(crate) fn remove(&mut self, handle: EntryHandle) -> u64 {
        assert!(self.entry(handle).is_empty(), "a removed entry has no replica");
        let entry = handle.index();
        let hash = self.seed.hash(&self.entry(handle).id());
        self.table.remove(hash, entry, |moved| self.seed.hash(&entry_in(&self.chunks, moved).id()));

        *self.storage_mut(entry) = None;
        self.free_entries.push(entry);
        hash
    }

    /// Removes an entry as [`Shard::remove`] does, and records in the eviction history why and when the block left
    /// `tier`, its last tier.
    pub(crate) fn remove_and_record(
        &mut self,
        handle: EntryHandle,
        tier: Tier,
        reason: EvictionReason,
        unix_ms: u64,
    ) {
        if reason.is_for_space() || matches!(reason, EvictionReason::QuotaExceeded(_)) {
            let payload_bytes = u64::from(self.entry(handle).payload_len());
            let stats = self.stats_mut(self.entry(handle).id().namespace);
            stats.evicted_blocks += 1;
            stats.evicted_bytes += payload_bytes;
        }
        let hash = self.remove(handle);
        self.eviction_history.record(hash, tier, reason, unix_ms);
    }

    /// Returns why and when a block left the store. Returns `None` if the block is stored, or if the history has no
    /// record of it.
    pub(crate) fn eviction_record(&self, id: &BlockId) -> Option<EvictionRecord> {
        match self.find(id) {
            Some(_) => None,
            None => self.eviction_history.find(self.seed.hash(id)),
        }
    }

    /// Returns the replica of an entry's block in the arena, or `None` if the block is not in the arena.
    pub(crate) fn host(&self, handle: EntryHandle) -> Option<&Arc<HostBlock>> {
        let entry = self.entry(handle);
        if !entry.is_in_arena() {
            return None;
        }
        Some(&self.arena_entry(entry).block)
    }

    /// Makes `block` the replica in the arena of an entry that has no such replica yet.
    pub(crate) fn set_host(&mut self, handle: EntryHandle, block: Arc<HostBlock>) {
        assert!(!self.entry(handle).is_in_arena(), "a block is in the arena once");
        let index = match self.free_arena_entries.pop() {
            Some(index) => index,
            None => {
                self.arena_entries.push(None);
                self.arena_entries.len() as u32 - 1
            }
        };

        let namespace = self.entry(handle).id().namespace;
        self.stats_mut(namespace).host_bytes += u64::from(self.entry(handle).payload_len());

        let payload_address = block.slot().payload().as_ptr().addr();
        self.arena_entries[index as usize] = Some(ArenaEntry { block, payload_address });
        self.entry_mut(handle).set_host(index);
    }

    /// Detaches the replica in the arena from an entry and returns it. Returns `None` if the block is not in the arena.
    pub(crate) fn take_host(&mut self, handle: EntryHandle) -> Option<Arc<HostBlock>> {
        let entry = self.entry_mut(handle);
        if !entry.is_in_arena() {
            return None;
        }
        let index = entry.host();
        let namespace = entry.id().namespace;
        let payload_bytes = u64::from(entry.payload_len());
        entry.clear_host();
        self.stats_mut(namespace).host_bytes -= payload_bytes;
        self.free_arena_entries.push(index);
        self.arena_entries[index as usize].take().map(|arena_entry| arena_entry.block)
    }

    /// Prefetches an arena block's reference counts and first payload bytes into the CPU cache. A get calls this early, so
    /// that the cache misses for the lease and the first read overlap.
    pub(crate) fn prefetch_host(&self, handle: EntryHandle) {
        let entry = self.entry(handle);
        if entry.is_in_arena() {
            let arena_entry = self.arena_entry(entry);
            // The reference counts of an `Arc` lie before its value.
            let counts = Arc::as_ptr(&arena_entry.block).addr().wrapping_sub(2 * size_of::<usize>());
            prefetch(counts, HOST_BLOCK_LINES);
            prefetch(arena_entry.payload_address, 1);
        }
    }

    fn arena_entry(&self, entry: &IndexEntry) -> &ArenaEntry {
        self.arena_entries[entry.host() as usize].as_ref().expect("an entry names its block in the arena")
    }

    /// Whether a put waits until the block is durable.
    pub(crate) fn is_awaited(&self, id: &BlockId) -> bool {
        self.waiters.get(id).is_some_and(|waiters| waiters.iter().any(|waiter| !waiter.is_closed()))
    }

    /// Sends `result` to all calls that wait until the block is durable.
    pub(crate) fn complete_waiters(&mut self, id: &BlockId, result: &DurabilityResult) {
        let Some(waiters) = self.waiters.remove(id) else { return };
        for waiter in waiters {
            // Fails if the call no longer waits.
            let _ = waiter.send(result.clone());
        }
    }

    fn entry_at(&self, entry: u32) -> &IndexEntry {
        entry_in(&self.chunks, entry)
    }

    /// The storage of the entry with this number, which is empty while the number is unused.
    fn storage_mut(&mut self, entry: u32) -> &mut Option<IndexEntry> {
        &mut self.chunks[entry as usize / CHUNK_ENTRIES][entry as usize % CHUNK_ENTRIES]
    }

    fn memory_bytes(&self) -> usize {
        self.table.memory_bytes()
            + self.chunks.len() * size_of::<EntryChunk>()
            + self.chunks.capacity() * size_of::<usize>()
            + (self.unsaved_ranks.words.capacity() + self.unshared_ranks.words.capacity()) * size_of::<u64>()
            + (self.free_entries.capacity() + self.free_arena_entries.capacity()) * size_of::<u32>()
            + self.arena_entries.capacity() * size_of::<Option<ArenaEntry>>()
    }
}

/// Returns the entry with the number `entry`, which must exist. Unlike a method of the shard, this function borrows only
/// the chunks, so the hash table can call it while the table is being changed.
fn entry_in(chunks: &[Box<EntryChunk>], entry: u32) -> &IndexEntry {
    let slot = &chunks[entry as usize / CHUNK_ENTRIES][entry as usize % CHUNK_ENTRIES];
    slot.as_ref().expect("the table names existing entries")
}

const _: () = assert!(ENTRIES_MAX < 1 << EntryHandle::ENTRY_BITS);

#[cfg(test)]
mod tests;
