//! The write of a block to an assigned slot, and its publication when it is durable.

use std::io;
use std::sync::Arc;

use hearth_proto::Priority;

use super::{WriteJob, WriterMessage};
use crate::arena::HostBlock;
use crate::error::PutError;
use crate::index::BlockVersion;
use crate::nvme::device::Request;
use crate::nvme::format::codec::Compression;
use crate::planted_bugs::PlantedBug;
use crate::tiers::{Core, NvmeTier};

/// A block with an assigned slot on the device.
pub(crate) struct RecordWrite {
    pub(crate) job: WriteJob,
    pub(crate) sector: u64,
    /// True if the index on disk lists the slot as preallocated. The block is then durable as soon as its
    /// record is.
    pub(crate) is_preallocated: bool,
}

/// A block that was published in memory before the index on disk names it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PublishedRecord {
    pub(crate) version: BlockVersion,
    pub(crate) sector: u64,
}

/// Writes a block to NVMe, now or when the devices have capacity.
pub(crate) fn submit_write(
    core: &Arc<Core>,
    nvme: &NvmeTier,
    job: WriteJob,
    priority: Priority,
    is_awaited: bool,
) {
    let begun = nvme.write_queue.lock().admit(job, priority, is_awaited, core.clock.now_us());
    if begun.is_some_and(|job| !start_write(core, nvme, job)) {
        // Others may have waited for the end of this one.
        start_waiting_writes(core, nvme);
    }
}

/// Starts the writes for which the devices have capacity.
pub(crate) fn start_waiting_writes(core: &Arc<Core>, nvme: &NvmeTier) {
    loop {
        let next = nvme.write_queue.lock().next();
        let Some(job) = next else { return };
        start_write(core, nvme, job);
    }
}

/// Gives up all writes that have not begun, and returns their number. The blocks stay in the arena.
pub(crate) fn abandon_waiting_writes(core: &Core, nvme: &NvmeTier) -> usize {
    let waiting = nvme.write_queue.lock().take_waiting();
    let count = waiting.len();
    waiting.into_iter().for_each(|job| job.give_up(core, nvme, PutError::Closed));
    // The durability thread may have nothing else to wait for. It fails only if that thread has ended.
    let _ = nvme.mailbox.send(WriterMessage::Stop);
    count
}

/// Starts the write of a block. The record goes directly to the device if a preallocated slot is free and compression is
/// off. Otherwise the durability thread writes it. Returns false if that thread has ended, which also ends the write.
fn start_write(core: &Arc<Core>, nvme: &NvmeTier, job: WriteJob) -> bool {
    let Err(job) = submit_to_device(core, nvme, job) else { return true };
    let refused = nvme.mailbox.send(WriterMessage::Write(job));
    if let Err(WriterMessage::Write(job)) = refused {
        job.give_up(core, nvme, PutError::Closed);
        return false;
    }
    true
}

fn submit_to_device(core: &Arc<Core>, nvme: &NvmeTier, job: WriteJob) -> Result<(), WriteJob> {
    if nvme.compression != Compression::Off {
        return Err(job);
    }
    let block = Arc::clone(job.block());
    let sectors = block.slot().record_sectors();
    let Some(slot) = nvme.take_preallocated(sectors, block.generation()) else { return Err(job) };
    RecordWrite { job, sector: slot.sector, is_preallocated: true }.submit(core, nvme, block);
    Ok(())
}

impl RecordWrite {
    /// Hands `record` to the device. It is the block itself or its compressed form.
    pub(crate) fn submit(self, core: &Arc<Core>, nvme: &NvmeTier, record: Arc<HostBlock>) {
        nvme.pending_writes
            .lock()
            .set_preallocated_sector(self.job.number, self.is_preallocated.then_some(self.sector));
        // Removals from now on find the slot in `pending_writes`. This check finds the earlier ones.
        if self.is_preallocated && !self.job.is_wanted(core) {
            return self.send_to_writer(core, nvme, WriterMessage::WriteCancelled);
        }
        core.counters.nvme_written_bytes.add(record.slot().record_len() as u64);
        core.counters.nvme_written_payload_bytes.add(u64::from(self.job.block().payload_len().get()));
        self.publish_early(core, nvme);
        let (slab, offset) = nvme.volume.locate(self.sector);
        let core = Arc::clone(core);
        let done = Box::new(move |result| self.finish_write(&core, result));
        nvme.volume.device(slab).submit(Request::Write { offset, block: record, done });
    }

    /// Handles the end of the write, on a thread of the device.
    fn finish_write(self, core: &Arc<Core>, result: io::Result<()>) {
        let nvme = core.nvme.as_ref().expect("only a store with an NVMe tier writes records");
        let version = self.job.version();
        if result.is_ok() && self.is_preallocated && core.publish_nvme(nvme, &version, self.sector) {
            core.enqueue_host(&version.id, self.job.block());
            self.job.end(nvme);
            let published = PublishedRecord { version, sector: self.sector };
            nvme.mailbox.send_deferred(WriterMessage::Published(published));
            return start_waiting_writes(core, nvme);
        }
        self.send_to_writer(core, nvme, |record| WriterMessage::Written(record, result));
    }

    /// Leaves it to the durability thread to handle the record.
    fn send_to_writer(self, core: &Core, nvme: &NvmeTier, message: impl FnOnce(Self) -> WriterMessage) {
        // Fails only if that thread panicked: otherwise it waits for every record before it closes the
        // mailbox.
        if let Err(WriterMessage::Written(record, _) | WriterMessage::WriteCancelled(record)) =
            nvme.mailbox.send(message(self))
        {
            record.job.give_up(core, nvme, PutError::Closed);
        }
    }

    /// Publishes the record too early, for three planted bugs.
    fn publish_early(&self, core: &Core, nvme: &NvmeTier) {
        let version = self.job.version();
        if PlantedBug::PublishBeforeDurable.is_on() {
            core.publish_nvme(nvme, &version, self.sector);
        }
        if PlantedBug::AckBeforeDurable.is_on() {
            core.index.shard(&version.id).complete_waiters(&version.id, &Ok(()));
        }
        if PlantedBug::CommitBeforeSync.is_on() {
            nvme.mailbox
                .send_deferred(WriterMessage::Published(PublishedRecord { version, sector: self.sector }));
        }
    }
}
