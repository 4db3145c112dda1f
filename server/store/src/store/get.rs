//! The get path: a block in the arena is leased immediately, and concurrent gets for a block on NVMe share one read.
//!
//! A block that is read from NVMe is either promoted or streamed. A promoted block stays in the arena. A streamed block's
//! slot is freed when the lease is dropped, and the next read reuses it. A long read therefore neither evicts blocks for its
//! whole length nor queues deltas.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::{BlockId, Generation, Tier, TraceParent, Urgency, planted_bug};
use tokio::sync::watch;

use crate::arena::{HostBlock, Lease, SlotMut};
use crate::error::{GetError, ReserveError};
use crate::eviction::{QueueKind, QueuePosition};
use crate::index::{BlockVersion, EvictionReason, InFlightRead, IndexEntry, LocalTier, NvmeReplica, Shard};
use crate::nvme::device::{ReadCompletion, Request, is_interruption};
use crate::nvme::format::Footer;
use crate::nvme::format::codec::{self, Codec};
use crate::nvme::volume::SlabOffset;
use crate::tiers::{Core, NvmeTier};

/// The result of a get.
#[derive(Debug)]
pub enum GetOutcome {
    /// The block.
    Hit(Lease),
    /// The block is not stored, or it cannot be read.
    Miss(MissReason),
}

/// Why a get found no block. [`Store::eviction_records`](crate::Store::eviction_records) has the reason for a
/// block that was stored before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissReason {
    /// The index does not name the block: it was never put here, or it was evicted or removed.
    NotStored,
    /// The footer or the checksum of the record is wrong. The index entry was removed.
    Corrupt,
    /// The slot holds the record of another block, which is possible after a crash. The index entry was
    /// removed.
    Stale,
    /// The device could not read the record. Its extent was taken out of service.
    Unreadable,
}

/// Whether a block that was read from NVMe enters the arena.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Promotion {
    Always,
    /// The block enters the arena only if another call waits for the same read.
    IfAwaited,
}

/// Where a get finds a block.
enum LookupResult {
    Host(Lease),
    Nvme(SingleFlight, Promotion),
    Miss,
}

/// The caller's role in the one read of a block that is made at a time.
pub(crate) enum SingleFlight {
    /// No read is in flight: the caller starts it.
    Leader(StoredRecord, watch::Sender<()>),
    /// A read is in flight. When it completes, the caller looks the block up again.
    Follower(watch::Receiver<()>),
}

/// A record on NVMe, as the index describes it.
#[derive(Clone, Copy)]
pub(crate) struct StoredRecord {
    version: BlockVersion,
    sector: u64,
    payload_len: u32,
    crc32: u32,
}

/// The result of comparing a record with the index.
enum RecordCheck {
    Valid,
    Corrupt,
    Stale,
}

/// Leases a block that is in the arena.
pub(super) fn get_host(core: &Core, id: &BlockId) -> Option<Lease> {
    if core.is_closed() {
        return None;
    }
    let now_us = core.clock.now_us();
    let mut shard = core.index.shard(id);
    let handle = shard.find(id)?;
    if !shard.entry(handle).is_in_arena() {
        return None;
    }
    shard.prefetch_host(handle);
    core.record_use(&mut shard, handle, None, now_us);
    shard.gets_host += 1;
    let payload_len = shard.entry(handle).payload_len();
    shard.count_hit(id.namespace, payload_len);
    shard.host(handle).map(|host| Lease::new(host, Tier::Host))
}

/// Leases a block, and reads it from NVMe if necessary. If another call is reading the block already, waits for that read
/// and looks the block up again. `forced_promotion` decides whether a block that was read stays in the arena; if it is
/// `None`, [`promotion_of`] decides.
pub(super) async fn get(
    core: &Core,
    id: &BlockId,
    urgency: Urgency,
    request: Option<TraceParent>,
    forced_promotion: Option<Promotion>,
    deadline: Instant,
) -> Result<GetOutcome, GetError> {
    let mut has_waited_for_read = false;
    loop {
        if core.is_closed() {
            return Err(GetError::Closed);
        }
        match look_up(core, id, urgency, request, has_waited_for_read) {
            LookupResult::Host(lease) => return Ok(GetOutcome::Hit(lease)),
            LookupResult::Miss => {
                core.counters.gets_missed.add(1);
                return Ok(GetOutcome::Miss(MissReason::NotStored));
            }
            LookupResult::Nvme(SingleFlight::Follower(reading), _) => {
                has_waited_for_read = true;
                wait_for_read(core, reading, deadline).await?;
            }
            LookupResult::Nvme(SingleFlight::Leader(record, ended), policy_promotion) => {
                let _read_guard = ReadGuard::new(core, id, ended);
                let promotion = forced_promotion.unwrap_or(policy_promotion);
                let Some(outcome) = read_record(core, &record, promotion, deadline, deadline).await? else {
                    // The record was replaced or evicted during the read.
                    continue;
                };

                let mut shard = core.index.shard(id);
                if let Some(entry) = shard.entry_of_version(&record.version) {
                    // Remembers this read, so that a second one soon after promotes the block. For a block that was
                    // promoted now, the flag has no effect, because it is cleared when the block leaves the arena.
                    entry.set_streamed();
                }
                match outcome {
                    GetOutcome::Hit(_) => {
                        core.counters.gets_nvme.add(1);
                        shard.count_hit(id.namespace, record.payload_len);
                    }
                    GetOutcome::Miss(_) => core.counters.gets_missed.add(1),
                }
                // The guard of the read locks the shard when it is dropped.
                drop(shard);
                return Ok(outcome);
            }
        }
    }
}

/// Reads and verifies the NVMe record of a block that was recovered from a previous run. Does nothing if the block is not
/// stored or is verified already.
///
/// After a crash the index may name reused slots. When this returns, the block is verified and in the arena,
/// or it is not stored. So a put never relies on an unverified replica, and never discards a durable one
/// (INV-ACK).
///
/// *Cancel safe*, as [`get`] is.
pub(crate) async fn verify_recovered(core: &Core, id: &BlockId, deadline: Instant) -> Result<(), GetError> {
    loop {
        if core.is_closed() {
            return Err(GetError::Closed);
        }
        match start_or_join_verification(core, id) {
            None => return Ok(()),
            Some(SingleFlight::Leader(record, ended)) => {
                let _read_guard = ReadGuard::new(core, id, ended);
                // The put already holds a slot. If puts waited here for a second one, they could fill the
                // arena and deadlock. So a slot must be free now, or the put is refused.
                read_record(core, &record, Promotion::Always, core.clock.now(), deadline).await?;
            }
            Some(SingleFlight::Follower(reading)) => wait_for_read(core, reading, deadline).await?,
        }
    }
}

/// Waits until another call's read completes, successfully or not.
pub(crate) async fn wait_for_read(
    core: &Core,
    mut reading: watch::Receiver<()>,
    deadline: Instant,
) -> Result<(), GetError> {
    // The channel never carries a value: it closes when the read completes.
    match core.clock.timeout_at(deadline, reading.changed()).await {
        Ok(_closed) => Ok(()),
        Err(_elapsed) => Err(GetError::Deadline),
    }
}

/// Finishes a single-flight read on drop. Calls that wait for the read then look the block up again.
pub(crate) struct ReadGuard<'a> {
    core: &'a Core,
    id: &'a BlockId,
    _ended: watch::Sender<()>,
}

impl<'a> ReadGuard<'a> {
    pub(crate) fn new(core: &'a Core, id: &'a BlockId, ended: watch::Sender<()>) -> Self {
        Self { core, id, _ended: ended }
    }
}

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        self.core.index.shard(self.id).reads_in_flight.remove(self.id);
    }
}

/// Records a block use, and leases the block if it is in the arena. Otherwise registers the caller for the block's read from
/// NVMe. `has_waited_for_read` is true if the caller has already waited for another call's read of this block.
fn look_up(
    core: &Core,
    id: &BlockId,
    urgency: Urgency,
    request: Option<TraceParent>,
    has_waited_for_read: bool,
) -> LookupResult {
    let now_us = core.clock.now_us();
    let mut shard = core.index.shard(id);
    let Some(handle) = shard.find(id) else { return LookupResult::Miss };
    shard.prefetch_host(handle);
    // The promotion depends on the time of the last use, which this use replaces.
    let promotion = promotion_of(core, shard.entry(handle));
    core.record_use(&mut shard, handle, request, now_us);

    if let Some(host) = shard.host(handle) {
        // A block that the read of another call has brought into the arena counts as found on NVMe.
        let lease = Lease::new(host, if has_waited_for_read { Tier::Nvme } else { Tier::Host });
        if has_waited_for_read {
            core.counters.gets_nvme.add(1);
        } else {
            shard.gets_host += 1;
        }
        let payload_len = shard.entry(handle).payload_len();
        shard.count_hit(id.namespace, payload_len);
        return LookupResult::Host(lease);
    }

    match start_or_join_read(&mut shard, id, urgency) {
        Some(read) => LookupResult::Nvme(read, promotion),
        None => LookupResult::Miss,
    }
}

/// Decides whether a block that a get reads from NVMe stays in the arena. Blocks in the first extent-sized part of their
/// chain always stay, because a chain's start is small and often shared. A later block stays on its second read, if the first
/// read was recent enough that the arena would still hold the block.
fn promotion_of(core: &Core, entry: &IndexEntry) -> Promotion {
    let preceding_bytes = u64::from(entry.depth()) * u64::from(entry.payload_len());
    let is_start = core.nvme.as_ref().is_some_and(|nvme| preceding_bytes < nvme.volume.extent_bytes());
    let is_recent = entry.used_at.begin_us() >= core.arena_victim_used_us.load(Ordering::Relaxed);
    let returns_soon = entry.was_streamed() && is_recent;
    if is_start || returns_soon { Promotion::Always } else { Promotion::IfAwaited }
}

/// Registers the caller for the read of a recovered block whose record is not verified yet. Returns `None` if there is
/// nothing to verify.
fn start_or_join_verification(core: &Core, id: &BlockId) -> Option<SingleFlight> {
    let mut shard = core.index.shard(id);
    if shard.get(id)?.is_verified() {
        return None;
    }
    start_or_join_read(&mut shard, id, Urgency::default())
}

/// Registers the caller for a block's NVMe read, so that concurrent calls share one read. No I/O starts here. The first
/// caller becomes the leader, which must create a [`ReadGuard`] and read the record. Later callers become followers, and
/// raise the read's urgency to their own. Returns `None` if the block has no record on NVMe.
pub(crate) fn start_or_join_read(shard: &mut Shard, id: &BlockId, urgency: Urgency) -> Option<SingleFlight> {
    let entry = shard.get(id)?;
    let NvmeReplica::Stored(sector) = entry.nvme() else { return None };
    let record = StoredRecord {
        version: entry.version(),
        sector,
        payload_len: entry.payload_len(),
        crc32: entry.crc32(),
    };

    if let Some(read) = shard.reads_in_flight.get_mut(id) {
        read.urgency = read.urgency.max(urgency);
        read.awaited = true;
        return Some(SingleFlight::Follower(read.ended.clone()));
    }

    let (ended, reading) = watch::channel(());
    shard.reads_in_flight.insert(*id, InFlightRead { ended: reading, urgency, awaited: false });
    Some(SingleFlight::Leader(record, ended))
}

/// Reads one record, verifies it, and adds it to the arena according to `promotion`. `slot_deadline` limits
/// the wait for a slot in the arena.
///
/// A miss means that the index no longer names the record. `None` means that the record was replaced or
/// evicted during the read, so the caller looks the block up again.
pub(crate) async fn read_record(
    core: &Core,
    record: &StoredRecord,
    promotion: Promotion,
    slot_deadline: Instant,
    deadline: Instant,
) -> Result<Option<GetOutcome>, GetError> {
    let Some(nvme) = &core.nvme else { return Ok(None) };
    let _permit = match core.clock.timeout_at(deadline, nvme.read_permits.acquire()).await {
        Ok(Ok(permit)) => permit,
        Ok(Err(_closed)) => return Err(GetError::Closed),
        Err(_elapsed) => return Err(GetError::Deadline),
    };
    let mut slot = match core.reserve(record.payload_len as usize, slot_deadline).await {
        Ok(slot) => slot,
        Err(ReserveError::Closed) => return Err(GetError::Closed),
        Err(ReserveError::Deadline) => return Err(GetError::Deadline),
        // Recovery drops entries that are too large for an extent, and puts refuse them.
        Err(ReserveError::TooLarge { .. } | ReserveError::Empty) => {
            return Ok(Some(drop_record(core, nvme, record, MissReason::Corrupt)));
        }
    };

    // A compressed record is shorter than the slot that was reserved for its payload.
    let allocated = nvme.space.lock().record_at(record.sector);
    match allocated {
        Some(allocated) if allocated.sectors <= slot.slot().sectors() => slot.narrow(allocated.sectors),
        // No record is there, or a longer one. That is damage only if the index still names this one.
        _ if is_indexed(core, record) => {
            return Ok(Some(drop_record(core, nvme, record, MissReason::Corrupt)));
        }
        _ => return Ok(None),
    }

    let (done, filled_slot) = ReadCompletion::new();
    let SlabOffset { slab, offset } = nvme.volume.locate(record.sector);
    let urgency = urgency_of(core, record);
    nvme.volume.device(slab).submit(Request::Read { offset, slot, urgency, deadline, done });
    match core.clock.timeout_at(deadline, filled_slot).await {
        Ok(Ok(slot)) => Ok(finish_read(core, nvme, record, promotion, slot)),
        Ok(Err(error)) => handle_read_error(core, nvme, record, &error),
        Err(_) => Err(GetError::Deadline),
    }
}

/// Returns the highest urgency among the calls that have joined a record's read so far.
fn urgency_of(core: &Core, record: &StoredRecord) -> Urgency {
    let id = &record.version.id;
    match core.index.shard(id).reads_in_flight.get(id) {
        Some(read) => read.urgency,
        None => Urgency::default(),
    }
}

/// True if other calls wait for the read of a record.
fn is_awaited(core: &Core, record: &StoredRecord) -> bool {
    let id = &record.version.id;
    core.index.shard(id).reads_in_flight.get(id).is_some_and(|reading| reading.awaited)
}

/// Verifies the record that a read has put into `slot`. A valid record is returned as a lease, and stays in the arena if
/// `promotion` or a waiting call asks for that. An invalid record is removed from the index and returned as a miss.
/// Returns `None` if the record is invalid because it was evicted during the read; the caller then looks the block up
/// again.
fn finish_read(
    core: &Core,
    nvme: &NvmeTier,
    record: &StoredRecord,
    promotion: Promotion,
    mut slot: SlotMut,
) -> Option<GetOutcome> {
    match check_record(record, &mut slot) {
        RecordCheck::Valid => {
            let block = Arc::new(HostBlock::new(slot.into_slot(), record.version.generation, record.crc32));
            // Leased before the index names it, so that it cannot be evicted in between.
            let lease = Lease::new(&block, Tier::Nvme);
            if promotion == Promotion::Always || is_awaited(core, record) {
                promote(core, record, &block);
            }
            Some(GetOutcome::Hit(lease))
        }
        // The slot of a record that was evicted meanwhile may hold anything.
        RecordCheck::Corrupt | RecordCheck::Stale if !is_indexed(core, record) => None,
        RecordCheck::Corrupt => {
            // After a crash, the index may name slots that were reused. That is no fault of the drive.
            let id = &record.version.id;
            let was_verified = core.index.shard(id).get(id).is_some_and(IndexEntry::is_verified);
            if was_verified {
                let slab = nvme.volume.locate(record.sector).slab;
                nvme.volume.device(slab).record_damage();
            }
            core.counters.corrupt_blocks.add(1);
            Some(drop_record(core, nvme, record, MissReason::Corrupt))
        }
        RecordCheck::Stale => {
            core.counters.stale_blocks.add(1);
            Some(drop_record(core, nvme, record, MissReason::Stale))
        }
    }
}

/// Checks the footer and the checksum of the record in `slot` against `record`, its description in the index (INV-BYTES,
/// INV-FENCE). A compressed record is decompressed in place, so a valid slot holds the plain payload afterwards.
fn check_record(record: &StoredRecord, slot: &mut SlotMut) -> RecordCheck {
    let Ok(footer) = Footer::decode(slot.footer()) else { return RecordCheck::Corrupt };
    let BlockVersion { id, generation } = record.version;
    let crc32 = record.crc32;
    planted_bug!(GenerationNotChecked => let generation = footer.generation);
    planted_bug!(GenerationNotChecked => let crc32 = footer.payload_crc);
    if !footer.is_of(&id) || footer.generation != generation {
        return RecordCheck::Stale;
    }
    if footer.payload_len != record.payload_len || footer.payload_crc != crc32 {
        return RecordCheck::Corrupt;
    }

    let Some(stored) = slot.stored(footer.stored_len) else { return RecordCheck::Corrupt };
    if footer.codec == Codec::Raw {
        // The slot was reserved for the payload's length, so an uncompressed record must have all sectors of the slot.
        let fills_slot = slot.slot().record_len() == slot.slot().sectors() as usize * SECTOR_BYTES;
        if !fills_slot || !has_checksum(stored, crc32) {
            return RecordCheck::Corrupt;
        }
        return RecordCheck::Valid;
    }

    // The payload is decompressed into the slot that holds the compressed bytes.
    let compressed = stored.to_vec();
    slot.widen();
    let decoded = codec::decode(footer.codec, &compressed, slot);
    if decoded.is_err() || !has_checksum(slot, crc32) {
        return RecordCheck::Corrupt;
    }
    // The slot may be written to NVMe again, so it must hold a raw record.
    slot.seal(&Footer { codec: Codec::Raw, stored_len: footer.payload_len, ..footer });
    RecordCheck::Valid
}

fn has_checksum(payload: &[u8], crc32: u32) -> bool {
    planted_bug!(ChecksumNotVerified => return true);
    crc32fast::hash(payload) == crc32
}

/// Keeps a block that was read from NVMe in the arena: enters it into the index and the eviction queues, and marks its
/// record as verified. Does nothing if the block was removed or replaced meanwhile, or is in the arena already.
fn promote(core: &Core, record: &StoredRecord, block: &Arc<HostBlock>) {
    let id = &record.version.id;
    let mut shard = core.index.shard(id);
    let Some(entry) = shard.entry_of_version(&record.version) else { return };
    if entry.is_in_arena() {
        return;
    }
    entry.set_verified();
    block.set_queue_position(QueuePosition { queue: QueueKind::Normal, queued_at: entry.used_at });

    let handle = shard.find(id).expect("the shard is locked since the entry was found");
    shard.set_host(handle, Arc::clone(block));
    core.report_addition(id, LocalTier::Host, record.payload_len);
    drop(shard);
    core.enqueue_host(id, block);
}

/// True if the index still has this record as the block's NVMe replica. Otherwise the record's sectors may have been
/// reused during the read.
fn is_indexed(core: &Core, record: &StoredRecord) -> bool {
    core.index.shard(&record.version.id).names_record(&record.version, record.sector)
}

/// Removes the NVMe replica of an unusable record from the index, and returns the miss.
fn drop_record(core: &Core, nvme: &NvmeTier, record: &StoredRecord, reason: MissReason) -> GetOutcome {
    let Generation(generation) = record.version.generation;
    // Stale records are expected after a crash, damaged ones are not.
    if reason == MissReason::Corrupt {
        tracing::warn!(generation, sector = record.sector, "a record on NVMe is damaged");
    }
    let eviction_reason =
        if reason == MissReason::Stale { EvictionReason::Overwritten } else { EvictionReason::Corrupt };
    core.remove_nvme_replica(nvme, &record.version, record.sector, eviction_reason);
    GetOutcome::Miss(reason)
}

/// Turns a failed read into an error or a miss. Takes the extent out of service if the device failed.
fn handle_read_error(
    core: &Core,
    nvme: &NvmeTier,
    record: &StoredRecord,
    error: &io::Error,
) -> Result<Option<GetOutcome>, GetError> {
    // With an errno, the device itself failed. Without one, the store's I/O driver refused the read, because
    // it was late or the driver is stopped.
    if error.raw_os_error().is_none() {
        match error.kind() {
            io::ErrorKind::TimedOut => return Err(GetError::Deadline),
            io::ErrorKind::NotConnected => return Err(GetError::Closed),
            _ if is_interruption(error) => return Err(GetError::DriveOffline),
            _ => {}
        }
    }

    core.counters.io_errors.add(1);
    if error.kind() == io::ErrorKind::UnexpectedEof {
        // The file was truncated before the end of the record, but the device works.
        core.counters.corrupt_blocks.add(1);
        return Ok(Some(drop_record(core, nvme, record, MissReason::Corrupt)));
    }

    let is_failure_recorded = core.fail_extents_of(nvme, record.sector);
    if !is_failure_recorded {
        return Err(GetError::Closed);
    }
    // Another thread that fails the extent at this moment may not have reached this record yet.
    core.remove_nvme_replica(nvme, &record.version, record.sector, EvictionReason::ExtentFailed);
    Ok(Some(GetOutcome::Miss(MissReason::Unreadable)))
}
