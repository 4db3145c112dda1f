//! The NVMe tier's state: volume, space, eviction queues, and the durability thread's message queue.

mod budget;
mod debts;
mod hidden;
mod saved_time;
mod snapshots;
pub(crate) mod write;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use hearth_proto::Generation;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, oneshot};

pub(crate) use self::budget::WriteBudget;
pub(crate) use self::saved_time::SavedTime;
use self::snapshots::HeldSnapshots;
use self::write::{PendingWrites, WriteQueue, WriterMessage};
use crate::arena::space::SpaceMap;
use crate::eviction::EntryHandle;
use crate::nvme::format::ExtentEntry;
use crate::nvme::format::codec::Compression;
use crate::nvme::volume::Volume;
use crate::sync::Mailbox;
use crate::tiers::evictor::Evictor;

/// Maximum number of reads that are queued at the devices; further reads wait.
const DISK_QUEUE_MAX: usize = 8_192;

/// The slabs of a store, their blocks, and the writes to them.
pub(crate) struct NvmeTier {
    pub(crate) volume: Volume,
    pub(crate) space: Mutex<SpaceMap>,
    /// Locked for reading while a scrub holds free sectors, so that the writer can wait for them. Precedes all other locks.
    pub(crate) scrub_steps: RwLock<()>,
    /// Blocks that may be evicted from NVMe: all that are durable there.
    pub(crate) evictor: Mutex<Evictor>,
    pub(crate) mailbox: Arc<Mailbox<WriterMessage>>,
    /// Blocks that are being written to NVMe or wait for it.
    pub(crate) pending_writes: Mutex<PendingWrites>,
    pub(crate) write_queue: Mutex<WriteQueue>,
    pub(crate) generations: GenerationAllocator,
    /// One permit for each read.
    pub(crate) read_permits: Semaphore,
    pub(crate) compression: Compression,
    /// `None` while writes are unlimited. A leaf lock.
    pub(crate) budget: Mutex<Option<WriteBudget>>,
    /// A leaf lock.
    pub(crate) held_snapshots: Mutex<HeldSnapshots>,
    pub(crate) saved_time: SavedTime,
}

impl NvmeTier {
    pub(crate) fn new(
        volume: Volume,
        space: SpaceMap,
        generations: GenerationAllocator,
        arena_bytes: u64,
        compression: Compression,
        saved_time: SavedTime,
    ) -> Self {
        let write_queue = Mutex::new(WriteQueue::new(volume.slab_count(), arena_bytes));
        Self {
            volume,
            space: Mutex::new(space),
            scrub_steps: RwLock::default(),
            evictor: Mutex::default(),
            mailbox: Arc::new(Mailbox::new()),
            pending_writes: Mutex::default(),
            write_queue,
            generations,
            read_permits: Semaphore::new(DISK_QUEUE_MAX),
            compression,
            budget: Mutex::default(),
            held_snapshots: Mutex::new(HeldSnapshots::new(arena_bytes)),
            saved_time,
        }
    }

    /// Number of blocks that wait for the write budget.
    pub(crate) fn deferred_blocks(&self) -> u64 {
        self.budget.lock().as_ref().map_or(0, |budget| budget.deferred_count() as u64)
    }

    /// The blocks whose replicas lie in an extent, in full or in part. The handles stay valid while `evictor` is locked.
    pub(crate) fn blocks_in_extent(&self, extent: u32) -> Vec<EntryHandle> {
        let space = self.space.lock();
        let owners = space.records_in(extent).filter_map(|record| record.owner);
        owners.map(EntryHandle::from_bits).collect()
    }

    /// Adds an extent to the least full slab that may grow, and returns its entry for the index on disk. Returns `None` if
    /// no slab grew; `on_refusal` is called for each slab without free space.
    pub(crate) fn grow(&self, now_us: u64, on_refusal: &mut dyn FnMut()) -> Option<ExtentEntry> {
        let extent = self.volume.grow(now_us, on_refusal)?;
        Some(self.add_extent(extent))
    }

    /// Adds an extent to the slab that receives the next record in the rotation, if that slab has no space for `sectors`.
    /// Returns the extent's entry for the index on disk, or `None` if the slab has space or cannot grow. `on_refusal` is
    /// called if lengthening the slab fails.
    pub(crate) fn grow_next_stripe(
        &self,
        sectors: u32,
        now_us: u64,
        on_refusal: &mut dyn FnMut(),
    ) -> Option<ExtentEntry> {
        let stripe = self.space.lock().stripe_to_grow(sectors)?;
        let extent = self.volume.grow_slab(stripe.into(), now_us, on_refusal)?;
        Some(self.add_extent(extent))
    }

    /// Puts an extent that the volume has just gained into service in the space map, unless it has failed before. Returns
    /// its entry for the index on disk.
    pub(crate) fn add_extent(&self, extent: u32) -> ExtentEntry {
        let mut space = self.space.lock();
        let entry = self.volume.index_entry(extent, space.is_failed(extent));
        if !entry.failed {
            space.put_in_service(extent);
        }
        entry
    }

    /// Waits until each earlier put is durable or its write was given up.
    pub(crate) async fn flush(&self) {
        let (done, wait) = oneshot::channel();
        if self.mailbox.send(WriterMessage::Flush(done)).is_ok() {
            // The call returns whether the durability thread responds or exits.
            let _ = wait.await;
        }
    }

    /// Takes the generation for a new put, and asks the durability thread to reserve more when few are left. Returns
    /// `None` if the reserved generations are used up.
    pub(crate) fn next_generation(&self) -> Option<Generation> {
        let (generation, should_request_refill) = self.generations.take();
        if should_request_refill {
            // Fails only if the store is closed, and then it needs no generations.
            let _ = self.mailbox.send(WriterMessage::GenerationsLow);
        }
        generation
    }
}

/// Allocates generations: put numbers that are unique over the store's lifetime. The on-disk index records `reserved_until`
/// before a generation below it is used, so none is used twice, even after a crash.
pub(crate) struct GenerationAllocator {
    next: AtomicU64,
    reserved_until: AtomicU64,
    refill_requested: AtomicBool,
}

impl GenerationAllocator {
    /// Number of generations that are reserved at a time.
    pub(crate) const RESERVE_STEP: u64 = 1 << 20;

    pub(crate) fn new(next: u64, reserved_until: u64) -> Self {
        Self {
            next: AtomicU64::new(next),
            reserved_until: AtomicU64::new(reserved_until),
            refill_requested: AtomicBool::new(false),
        }
    }

    /// Returns the next generation, or `None` if the reserved generations are used up. The second value is true if the
    /// caller must request a new reservation. It is true for only one caller, once half of a reservation is used.
    fn take(&self) -> (Option<Generation>, bool) {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let reserved_until = self.reserved_until.load(Ordering::Acquire);
        let generation = if number < reserved_until { Some(Generation(number)) } else { None };

        let is_running_low = number + Self::RESERVE_STEP / 2 >= reserved_until;
        if !is_running_low {
            return (generation, false);
        }
        let was_requested = self.refill_requested.swap(true, Ordering::Relaxed);
        (generation, !was_requested)
    }

    /// Returns the limit up to which the index on disk should reserve generations next. The caller passes it to
    /// [`Self::extend`] once it is durable.
    pub(crate) fn next_until(&self) -> u64 {
        // Refused puts advance `next` too, so it may be beyond the reservation.
        let next = self.next.load(Ordering::Relaxed);
        let reserved_until = self.reserved_until.load(Ordering::Relaxed);
        next.max(reserved_until) + Self::RESERVE_STEP
    }

    /// Records that the generations below `reserved_until` are durably reserved.
    pub(crate) fn extend(&self, reserved_until: u64) {
        self.reserved_until.store(reserved_until, Ordering::Release);
        self.refill_requested.store(false, Ordering::Relaxed);
    }

    /// Records that a reservation failed, so that it is requested again.
    pub(crate) fn extend_failed(&self) {
        self.refill_requested.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reserved_generations_are_used() {
        let generations = GenerationAllocator::new(5, 7);
        assert_eq!(generations.take(), (Some(Generation(5)), true));
        assert_eq!(generations.take(), (Some(Generation(6)), false));
        assert_eq!(generations.take(), (None, false));
        let reserved_until = generations.next_until();
        generations.extend(reserved_until);
        let (next, _) = generations.take();
        assert!(next.is_some_and(|next| next.0 > 6 && next.0 < reserved_until));
    }
}
