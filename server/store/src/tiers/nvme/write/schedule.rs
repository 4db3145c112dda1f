//! Decides when a block that is only in the arena is written: immediately, when the write budget allows it, or when a held
//! snapshot is due.

use std::sync::Arc;

use hearth_proto::{AckLevel, BlockId};

use super::{WriteCause, WriteJob, WriteOrder, WriterMessage, queue_write, start_waiting_writes};
use crate::eviction::EntryHandle;
use crate::index::{IndexEntry, NvmeReplica, Shard};
use crate::tiers::nvme::snapshots::HeldSnapshot;
use crate::tiers::{Core, NvmeTier};

impl Core {
    /// Starts writing the held snapshots that are due, and waiting blocks as far as the write budget allows.
    pub(crate) fn write_deferred(&self) {
        let Some(nvme) = &self.nvme else { return };
        while !self.is_closed() && self.release_next_snapshot(nvme) {}
        loop {
            let next = match &mut *nvme.budget.lock() {
                Some(budget) => budget.take_next(self.clock.now_us()),
                None => None,
            };
            let Some(id) = next else { return };
            self.write_from_arena(nvme, &id, WriteOrder::of);
        }
    }

    /// Starts to write a block that is only in the arena, for example because it is pinned. Does nothing for other blocks.
    /// The write waits neither for the write budget nor for other blocks, and the block keeps its eviction rank.
    pub(crate) fn write_urgently(&self, id: &BlockId) {
        let Some(nvme) = &self.nvme else { return };
        if self.index.shard(id).get(id).is_some_and(IndexEntry::is_in_arena) {
            self.drop_hidden_replica(id, AckLevel::Durable);
        }
        self.write_from_arena(nvme, id, |entry| WriteOrder::of(entry).awaited());
        let shard = self.index.shard(id);
        if let Some(entry) = shard.get(id).filter(|entry| entry.nvme() == NvmeReplica::Pending) {
            nvme.write_queue.lock().reorder(entry.generation(), WriteOrder::of(entry).awaited());
        }
    }

    /// Starts the writes of all held snapshots, because the store is about to close.
    pub(crate) fn write_held_snapshots(&self) {
        if let Some(nvme) = &self.nvme {
            nvme.held_snapshots.lock().prepare_shutdown();
            self.write_deferred();
        }
    }

    /// Holds a new snapshot in memory. The caller has locked its shard.
    pub(crate) fn hold_snapshot(&self, entry: &IndexEntry) {
        if let Some(nvme) = &self.nvme {
            let snapshot =
                HeldSnapshot { used_us: entry.used_at.begin_us(), bytes: entry.charged_bytes().into() };
            nvme.held_snapshots.lock().insert(entry.id(), snapshot);
        }
    }

    /// Stops holding a snapshot without writing it. Returns false if the block was not held.
    pub(crate) fn forget_held_snapshot(&self, id: &BlockId) -> bool {
        self.nvme.as_ref().is_some_and(|nvme| nvme.held_snapshots.lock().remove(id).is_some())
    }

    /// Queues the write of a snapshot that the arena was about to evict. Returns false if the write budget forbids it.
    /// The caller has locked the eviction queues, so the durability thread starts the write.
    pub(crate) fn write_evicted_snapshot(&self, shard: &mut Shard, handle: EntryHandle, now_us: u64) -> bool {
        let Some(nvme) = &self.nvme else { return false };
        let namespace = shard.entry(handle).id().namespace;
        let is_allowed =
            nvme.budget.lock().as_mut().is_none_or(|budget| budget.allows_snapshot(namespace, now_us));
        let is_queued = is_allowed && self.queue_from_arena(nvme, shard, handle, WriteOrder::of);
        if is_queued {
            // Fails only if the store is closed.
            let _ = nvme.mailbox.send(WriterMessage::WriteQueued);
        }
        is_queued
    }

    /// Reorders a block's queued write according to the block's current eviction rank.
    pub(crate) fn reorder_write(&self, id: &BlockId) {
        let Some(nvme) = &self.nvme else { return };
        let shard = self.index.shard(id);
        let Some(entry) = shard.get(id) else { return };
        if entry.nvme() == NvmeReplica::Pending {
            nvme.write_queue.lock().reorder(entry.generation(), WriteOrder::of(entry));
        } else if let Some(budget) = &mut *nvme.budget.lock() {
            budget.reorder(id, WriteOrder::of(entry));
        }
    }

    /// Removes a block from those that wait for the write budget. Returns false if it was not among them.
    pub(crate) fn cancel_deferred_write(&self, id: &BlockId) -> bool {
        let Some(nvme) = &self.nvme else { return false };
        nvme.budget.lock().as_mut().is_some_and(|budget| budget.cancel(id))
    }

    /// Takes the next held snapshot that is due, and writes it or lets it wait for the write budget. A snapshot that was
    /// used meanwhile is held again. Returns false if no snapshot is due.
    fn release_next_snapshot(&self, nvme: &NvmeTier) -> bool {
        let now_us = self.clock.now_us();
        let Some(id) = nvme.held_snapshots.lock().next_due(now_us) else { return false };
        let mut shard = self.index.shard(&id);
        let Some(held) = nvme.held_snapshots.lock().remove(&id) else { return true };
        let Some(handle) = shard.find(&id) else { return true };
        let entry = shard.entry(handle);
        if entry.used_at.begin_us() > held.used_us {
            self.hold_snapshot(entry);
            return true;
        }

        if let Some(budget) = &mut *nvme.budget.lock()
            && !budget.allows_snapshot(id.namespace, now_us)
        {
            budget.defer(id, WriteOrder::of(entry));
            return true;
        }
        self.queue_from_arena(nvme, &mut shard, handle, WriteOrder::of);
        drop(shard);
        start_waiting_writes(self, nvme);
        true
    }

    fn write_from_arena(&self, nvme: &NvmeTier, id: &BlockId, order_of: fn(&IndexEntry) -> WriteOrder) {
        let mut shard = self.index.shard(id);
        let Some(handle) = shard.find(id) else { return };
        let is_queued = self.queue_from_arena(nvme, &mut shard, handle, order_of);
        drop(shard);
        if is_queued {
            start_waiting_writes(self, nvme);
        }
    }

    /// Queues the write of a block, and returns true, if the block is only in the arena and the store is open.
    fn queue_from_arena(
        &self,
        nvme: &NvmeTier,
        shard: &mut Shard,
        handle: EntryHandle,
        order_of: fn(&IndexEntry) -> WriteOrder,
    ) -> bool {
        let Some(block) = shard.host(handle).map(Arc::clone) else { return false };
        let entry = shard.entry_mut(handle);
        if entry.nvme() != NvmeReplica::Absent || self.is_closed() {
            return false;
        }
        entry.set_nvme(NvmeReplica::Pending);
        self.forget_held_snapshot(&entry.id());
        queue_write(self, nvme, WriteJob::new(nvme, entry.id(), block, WriteCause::Puts), order_of(entry));
        true
    }
}
