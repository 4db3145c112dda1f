//! Records that the index does not name yet, in slots that were preallocated when the store stopped.
//!
//! Recovery reads these slots. A record counts if it is complete and its put came after the preallocation of
//! the slot: it may have been acknowledged as durable (INV-ACK). A torn record was never acknowledged.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::Urgency;
use hearth_proto::limits::SECTOR_BYTES;

use crate::arena::{Arena, SlotMut};
use crate::nvme::device::{ReadCompletion, ReadFuture, Request};
use crate::nvme::format::codec::{self, Codec};
use crate::nvme::format::{BlockEntry, FOOTER_BYTES, Footer, PreallocatedSlot, RecordTag};
use crate::nvme::volume::Volume;
use crate::planted_bugs::PlantedBug;
use crate::sync::Clock;

/// Maximum number of concurrent reads during the scan for records that the index lacks.
const READS_MAX: usize = 32;
/// Timeout of a read during recovery. It is longer than any store takes to open, because the device may still be
/// starting.
const READ_TIMEOUT: Duration = Duration::from_secs(86_400);

/// Waits for a read. The simulation has no threads and runs its devices meanwhile.
pub(crate) type WaitForRead = Box<dyn FnMut(ReadFuture) -> io::Result<SlotMut>>;

/// The result of scanning preallocated slots.
#[derive(Debug, Default)]
pub(crate) struct ScanResult {
    pub(crate) entries: Vec<BlockEntry>,
    /// The slots that could not be read.
    pub(crate) unreadable: Vec<PreallocatedSlot>,
}

/// Reads the slots and returns the entries of the records that count. Only records with the store's `tag` do.
///
/// # Errors
/// The device stopped or did not answer. This does not mean that records are damaged.
pub(crate) fn scan_slots(
    volume: &Volume,
    arena: &Arc<Arena>,
    clock: &Clock,
    tag: RecordTag,
    mut slots: VecDeque<PreallocatedSlot>,
    wait: &mut WaitForRead,
) -> io::Result<ScanResult> {
    let mut result = ScanResult::default();
    let mut reads = VecDeque::new();
    while !slots.is_empty() || !reads.is_empty() {
        if reads.len() < READS_MAX
            && let Some(target) = slots.front().copied()
            && let Some(read) = start_read(volume, arena, clock, target)
        {
            slots.pop_front();
            reads.push_back((target, read));
            continue;
        }
        let Some((target, read)) = reads.pop_front() else {
            // The arena is smaller than the record, so the record was never in it.
            slots.pop_front();
            continue;
        };
        match wait(read) {
            Ok(record) => result.entries.extend(check_record(target, tag, &record)),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            Err(error) if is_driver_error(&error) => return Err(error),
            Err(error) => {
                tracing::error!(%error, sector = target.sector, "a preallocated slot cannot be read");
                result.unreadable.push(target);
            }
        }
    }
    Ok(result)
}

fn is_driver_error(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotConnected | io::ErrorKind::TimedOut)
        && error.raw_os_error().is_none()
}

/// Starts the read of a slot; `None` if the arena has no free slot now.
fn start_read(
    volume: &Volume,
    arena: &Arc<Arena>,
    clock: &Clock,
    target: PreallocatedSlot,
) -> Option<ReadFuture> {
    let payload_len = target.sectors as usize * SECTOR_BYTES - FOOTER_BYTES;
    let slot = arena.allocate(payload_len)?;
    let (done, read) = ReadCompletion::new();
    let (slab, offset) = volume.locate(target.sector);
    let deadline = clock.now() + READ_TIMEOUT;
    volume.device(slab).submit(Request::Read { offset, slot, urgency: Urgency::Normal, deadline, done });
    Some(read)
}

/// The index entry of a record, if the record is complete and counts.
fn check_record(target: PreallocatedSlot, tag: RecordTag, record: &SlotMut) -> Option<BlockEntry> {
    let footer = Footer::decode(record.footer()).ok()?;
    let is_ours = footer.tag == tag || PlantedBug::ForgedRecordTaken.is_on();
    let counts = is_ours && (footer.generation >= target.from || PlantedBug::OldRecordTaken.is_on());
    let stored = record.stored(footer.stored_len).filter(|_| counts)?;
    if !is_whole(&footer, stored) {
        return None;
    }
    Some(footer.entry(target.sector, target.sectors))
}

fn is_whole(footer: &Footer, stored: &[u8]) -> bool {
    if footer.codec == Codec::Raw {
        return crc32fast::hash(stored) == footer.payload_crc;
    }
    let mut payload = vec![0; footer.payload_len as usize];
    codec::decode(footer.codec, stored, &mut payload).is_ok()
        && crc32fast::hash(&payload) == footer.payload_crc
}
