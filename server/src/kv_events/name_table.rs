//! Table of block names, and of the state that was published for each block.
//!
//! It owns the names from engines and the tiers of each block's parts, and derives the events to publish. It
//! has no clock and no I/O: the caller passes changes in and takes the events out.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::mem::replace;
use std::sync::Arc;

use hearth_proto::{BlockDelta, BlockId, Tier, v1};
use hearth_router::events::{BatchWriter, NamedBlock};
use smallvec::SmallVec;

use super::PUBLISHED_BATCH_BYTES;
use super::block_names::{BlockNames, NewBlockName};
use super::tier_set::TierSet;

/// Names of blocks that are not stored on this node may use at most 1/N of the memory of the name table, where N is
/// this value.
const ABSENT_NAMES_DIVISOR: usize = 8;
/// Largest number of models whose blocks are published. Names for further models are rejected.
pub(super) const PUBLISHED_MODELS_MAX: usize = 256;

const _: () = assert!(ABSENT_NAMES_DIVISOR > 1);

/// Approximate memory for a name without its tokens and parts, for each part, and for each inner block.
const NAME_BYTES: usize = 290;
const PART_BYTES: usize = 100;
const INNER_BLOCK_BYTES: usize = 90;

/// The table of names.
///
/// *Invariants*: a block is published as stored only while its parent is. Each part belongs to one name.
pub(super) struct NameTable {
    models: Vec<Arc<str>>,
    names: HashMap<BlockNameId, NameEntry>,
    parts: HashMap<BlockId, PartEntry>,
    absent: AgeQueue,
    present: AgeQueue,
    /// Pairs of parent and child: stored blocks that are not published because their parent is not.
    waiting_for_parent: BTreeSet<(BlockNameId, BlockNameId)>,
    /// The number of published segments with each block of the engine, by tier. Prompts that differ within a segment share its
    /// first blocks.
    block_counts: HashMap<(BlockNameId, Tier), u32>,
    pending: PendingBatches,
    last_age: u64,
}

/// Identifies a block by the engine's hash, which is unique within a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct BlockNameId {
    model: u32,
    hash: u64,
}

struct NameEntry {
    parent: Option<BlockNameId>,
    tokens: Box<[u32]>,
    lora_name: Option<Arc<str>>,
    extra_keys: Box<[u8]>,
    inner_blocks: Box<[v1::InnerBlock]>,
    parts: SmallVec<[BlockId; 1]>,
    /// Tiers that have all parts of the block.
    stored: TierSet,
    /// Tiers in which the block was published as stored.
    reported: TierSet,
    age: u64,
}

struct PartEntry {
    name: BlockNameId,
    stored: TierSet,
}

/// Names ordered by age, with the oldest first, and their memory budget.
struct AgeQueue {
    by_age: BTreeMap<u64, BlockNameId>,
    bytes: usize,
    bytes_max: usize,
}

/// Events that were not published yet, by model.
#[derive(Debug, Default)]
struct PendingBatches {
    open: BTreeMap<u32, BatchWriter>,
    full: Vec<(u32, BatchWriter)>,
}

impl NameTable {
    pub(super) fn new(bytes_max: usize) -> Self {
        let absent_max = bytes_max / ABSENT_NAMES_DIVISOR;
        let queue = |bytes_max| AgeQueue { by_age: BTreeMap::new(), bytes: 0, bytes_max };
        Self {
            models: Vec::new(),
            names: HashMap::new(),
            parts: HashMap::new(),
            absent: queue(absent_max),
            present: queue(bytes_max - absent_max),
            waiting_for_parent: BTreeSet::new(),
            block_counts: HashMap::new(),
            pending: PendingBatches::default(),
            last_age: 0,
        }
    }

    /// Adds names. `stored` returns the current tiers of a part. A repeated name causes no event, because
    /// engines name a prefix each time that they load it.
    ///
    /// Returns false if there are names for too many models. The table is unchanged then.
    pub(super) fn add_names(&mut self, new_names: BlockNames, stored: impl Fn(&BlockId) -> TierSet) -> bool {
        let BlockNames { model, lora_name, blocks } = new_names;
        let Some(model) = self.model_index(&model) else { return false };
        for block in blocks {
            let id = BlockNameId { model, hash: block.hash };
            if self.names.get(&id).is_some_and(|name| name.parts == block.parts) {
                self.refresh_age(id);
            } else {
                self.insert_name(id, block, lora_name.clone(), &stored);
            }
        }
        self.evict_excess();
        true
    }

    /// Applies changes of the store, in their order.
    pub(super) fn observe(&mut self, deltas: &[BlockDelta]) {
        for delta in deltas {
            let tier = TierSet::of(delta.tier);
            self.update_part(&delta.id, |stored| {
                if delta.added { stored.union(tier) } else { stored.difference(tier) }
            });
        }
        self.evict_excess();
    }

    /// Sets the tiers of one part.
    pub(super) fn set_part_tiers(&mut self, part: &BlockId, stored: TierSet) {
        self.update_part(part, |_| stored);
    }

    /// Returns the parts of all blocks.
    pub(super) fn parts(&self) -> Vec<BlockId> {
        self.parts.keys().copied().collect()
    }

    /// Takes the events that were not published yet, by model.
    pub(super) fn take_batches(&mut self) -> Vec<(Arc<str>, BatchWriter)> {
        let batches = self.pending.take().filter(|(_, batch)| batch.count() > 0);
        batches.map(|(model, batch)| (self.model_name(model), batch)).collect()
    }

    /// Returns all blocks that are published as stored, in chunks of about a batch. A parent comes
    /// before its children.
    pub(super) fn snapshot(&self) -> Vec<Vec<BlockNameId>> {
        let (mut chunks, mut bytes) = (vec![Vec::new()], 0);
        let (mut seen, mut path) = (HashSet::with_capacity(self.names.len()), Vec::new());
        for id in self.present.by_age.values() {
            let mut next = Some(*id);
            while let Some((id, name)) = next.and_then(|id| Some((id, self.names.get(&id)?)))
                && name.reported.any()
                && seen.insert(id)
            {
                path.push((id, name.bytes()));
                next = name.parent;
            }
            while let Some((id, len)) = path.pop() {
                if bytes + len > PUBLISHED_BATCH_BYTES && bytes > 0 {
                    chunks.push(Vec::new());
                    bytes = 0;
                }
                bytes += len;
                chunks.last_mut().expect("the list starts with one chunk").push(id);
            }
        }
        chunks
    }

    /// Encodes the current state of these blocks. Blocks that are no longer stored are omitted.
    pub(super) fn write_blocks(&self, ids: &[BlockNameId], batch: &mut BatchWriter) {
        for id in ids {
            if let Some(name) = self.names.get(id) {
                for tier in name.reported.iter() {
                    name.engine_blocks(id.hash).for_each(|block| batch.push_stored(&block, tier));
                }
            }
        }
    }

    fn model_index(&mut self, model: &str) -> Option<u32> {
        let known = self.models.iter().position(|known| **known == *model);
        let at = match known {
            Some(at) => at,
            None if self.models.len() >= PUBLISHED_MODELS_MAX => return None,
            None => {
                self.models.push(model.into());
                self.models.len() - 1
            }
        };
        u32::try_from(at).ok()
    }

    fn model_name(&self, model: u32) -> Arc<str> {
        Arc::clone(&self.models[model as usize])
    }

    fn insert_name(
        &mut self,
        id: BlockNameId,
        block: NewBlockName,
        lora_name: Option<Arc<str>>,
        stored: &impl Fn(&BlockId) -> TierSet,
    ) {
        self.remove_name(id);
        let NewBlockName { parent, tokens, extra_keys, inner_blocks, parts, .. } = block;
        for part in &parts {
            // The latest name of a part replaces earlier ones.
            if let Some(other) = self.parts.get(part).map(|part| part.name) {
                self.remove_name(other);
            }
        }
        for part in &parts {
            self.parts.insert(*part, PartEntry { name: id, stored: stored(part) });
        }
        self.last_age += 1;
        let name = NameEntry {
            parent: parent.map(|hash| BlockNameId { hash, ..id }),
            tokens,
            lora_name,
            extra_keys,
            inner_blocks,
            parts,
            stored: TierSet::NONE,
            reported: TierSet::NONE,
            age: self.last_age,
        };
        self.absent.insert(id, &name);
        self.names.insert(id, name);
        self.update_block(id);
    }

    fn refresh_age(&mut self, id: BlockNameId) {
        let Some(name) = self.names.get_mut(&id) else { return };
        let queue = if name.stored.any() { &mut self.present } else { &mut self.absent };
        queue.remove(name);
        self.last_age += 1;
        name.age = self.last_age;
        queue.insert(id, name);
    }

    fn update_part(&mut self, part: &BlockId, change: impl FnOnce(TierSet) -> TierSet) {
        let Some(part) = self.parts.get_mut(part) else { return };
        part.stored = change(part.stored);
        let name = part.name;
        self.update_block(name);
    }

    /// Recomputes the tiers of a block, and adds the events for it and for children that waited for it.
    fn update_block(&mut self, id: BlockNameId) {
        let mut changed = vec![id];
        while let Some(id) = changed.pop() {
            let Some(name) = self.names.get(&id) else { continue };
            let parts = name.parts.iter().filter_map(|part| self.parts.get(part));
            let stored = parts.fold(TierSet::ALL, |stored, part| stored.intersection(part.stored));
            let is_reported =
                |parent: BlockNameId| self.names.get(&parent).is_some_and(|name| name.reported.any());
            // Routers reject a block whose parent they do not know.
            let reported =
                if name.parent.is_none_or(is_reported) { stored } else { stored.intersection(name.reported) };
            if let Some(parent) = name.parent {
                if reported == stored {
                    self.waiting_for_parent.remove(&(parent, id));
                } else {
                    self.waiting_for_parent.insert((parent, id));
                }
            }
            let Some(name) = self.names.get_mut(&id) else { continue };
            if name.stored.any() != stored.any() {
                let (from, to) = if stored.any() {
                    (&mut self.absent, &mut self.present)
                } else {
                    (&mut self.present, &mut self.absent)
                };
                from.remove(name);
                to.insert(id, name);
            }
            name.stored = stored;
            let before = replace(&mut name.reported, reported);
            if before == reported {
                continue;
            }
            name.publish(id, before, reported, &mut self.block_counts, &mut self.pending);
            if !before.any() {
                let children =
                    (id, BlockNameId { hash: 0, ..id })..=(id, BlockNameId { hash: u64::MAX, ..id });
                changed.extend(self.waiting_for_parent.range(children).map(|(_, child)| *child));
            }
        }
    }

    /// Removes a name. The block is published as removed, because later changes could not be published.
    fn remove_name(&mut self, id: BlockNameId) {
        let Some(name) = self.names.remove(&id) else { return };
        let queue = if name.stored.any() { &mut self.present } else { &mut self.absent };
        queue.remove(&name);
        for part in &name.parts {
            self.parts.remove(part);
        }
        if let Some(parent) = name.parent {
            self.waiting_for_parent.remove(&(parent, id));
        }
        name.publish(id, name.reported, TierSet::NONE, &mut self.block_counts, &mut self.pending);
    }

    fn evict_excess(&mut self) {
        while let Some(id) = self.absent.oldest_excess().or_else(|| self.present.oldest_excess()) {
            self.remove_name(id);
        }
    }
}

impl NameEntry {
    fn bytes(&self) -> usize {
        let inner_bytes: usize =
            self.inner_blocks.iter().map(|inner| INNER_BLOCK_BYTES + inner.extra_keys.len()).sum();
        NAME_BYTES
            + size_of_val(&*self.tokens)
            + self.extra_keys.len()
            + self.parts.len() * PART_BYTES
            + inner_bytes
    }

    /// Returns the blocks that the engine knows, in their order. The last one has the `hash` of the name.
    fn engine_blocks(&self, hash: u64) -> impl Iterator<Item = NamedBlock<'_>> {
        let inner_blocks = self.inner_blocks.iter().map(|inner| (inner.hash, &inner.extra_keys[..]));
        let tokens = self.tokens.chunks(self.tokens.len() / (self.inner_blocks.len() + 1));
        let (mut parent, lora_name) = (self.parent.map(|parent| parent.hash), self.lora_name.as_deref());
        inner_blocks.chain([(hash, &self.extra_keys[..])]).zip(tokens).map(
            move |((hash, extra_keys), tokens)| NamedBlock {
                hash,
                parent: parent.replace(hash),
                tokens,
                lora_name,
                extra_keys,
            },
        )
    }

    /// Adds the events for a change of the published tiers. A block of the engine is stored while any segment has it.
    fn publish(
        &self,
        id: BlockNameId,
        before: TierSet,
        after: TierSet,
        block_counts: &mut HashMap<(BlockNameId, Tier), u32>,
        pending: &mut PendingBatches,
    ) {
        for tier in after.difference(before).iter() {
            for block in self.engine_blocks(id.hash) {
                let count = block_counts.entry((BlockNameId { hash: block.hash, ..id }, tier)).or_default();
                *count += 1;
                if *count == 1 {
                    pending.batch_for(id.model).push_stored(&block, tier);
                }
            }
        }
        for tier in before.difference(after).iter() {
            for hash in self.inner_blocks.iter().map(|inner| inner.hash).chain([id.hash]).rev() {
                let key = (BlockNameId { hash, ..id }, tier);
                if let Entry::Occupied(count) = block_counts.entry(key).and_modify(|count| *count -= 1)
                    && *count.get() == 0
                {
                    count.remove();
                    pending.batch_for(id.model).push_removed(hash, tier);
                }
            }
        }
    }
}

impl AgeQueue {
    fn insert(&mut self, id: BlockNameId, name: &NameEntry) {
        self.by_age.insert(name.age, id);
        self.bytes += name.bytes();
    }

    fn remove(&mut self, name: &NameEntry) {
        if self.by_age.remove(&name.age).is_some() {
            self.bytes -= name.bytes();
        }
    }

    /// Returns the oldest name if the queue exceeds its budget.
    fn oldest_excess(&self) -> Option<BlockNameId> {
        let oldest = self.by_age.first_key_value().map(|(_, id)| *id);
        oldest.filter(|_| self.bytes > self.bytes_max)
    }
}

impl PendingBatches {
    /// Returns the batch for the next event about a model.
    fn batch_for(&mut self, model: u32) -> &mut BatchWriter {
        let batch = self.open.entry(model).or_default();
        if batch.len_bytes() >= PUBLISHED_BATCH_BYTES {
            self.full.push((model, std::mem::take(batch)));
        }
        batch
    }

    /// Takes all batches. Those of one model keep their order.
    fn take(&mut self) -> impl Iterator<Item = (u32, BatchWriter)> + use<> {
        let Self { open, full } = std::mem::take(self);
        full.into_iter().chain(open)
    }
}
