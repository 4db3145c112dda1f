//! The write of a block to an assigned slot.

use std::io;
use std::sync::Arc;

use hearth_proto::Priority;

use super::{WriteJob, WriterMessage};
use crate::arena::HostBlock;
use crate::error::PutError;
use crate::nvme::device::{CompletionCallback, Request};
use crate::nvme::volume::SlabOffset;
use crate::planted_bugs::PlantedBug;
use crate::tiers::{Core, NvmeTier};

/// A block with an assigned slot on the device.
pub(crate) struct RecordWrite {
    pub(crate) job: WriteJob,
    pub(crate) sector: u64,
}

/// Writes a block to NVMe, now or when the devices have capacity.
pub(crate) fn submit_write(
    core: &Core,
    nvme: &NvmeTier,
    job: WriteJob,
    priority: Priority,
    is_awaited: bool,
) {
    let now_us = core.clock.now_us();
    if let Some(budget) = &mut *nvme.budget.lock() {
        budget.cancel(&job.version().id);
        budget.record_write(job.record_bytes(), now_us);
    }
    let begun = nvme.write_queue.lock().admit(job, priority, is_awaited, now_us);
    if begun.is_some_and(|job| !start_write(core, nvme, job)) {
        // Others may have waited for the end of this one.
        start_waiting_writes(core, nvme);
    }
}

/// Starts the writes for which the devices have capacity.
pub(crate) fn start_waiting_writes(core: &Core, nvme: &NvmeTier) {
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

/// Hands a block to the durability thread. Returns false if that thread has ended, which also ends the write.
fn start_write(core: &Core, nvme: &NvmeTier, job: WriteJob) -> bool {
    let refused = nvme.mailbox.send(WriterMessage::Write(job));
    if let Err(WriterMessage::Write(job)) = refused {
        job.give_up(core, nvme, PutError::Closed);
        return false;
    }
    true
}

impl RecordWrite {
    /// Hands `record` to the device. It is the block itself or its compressed form.
    pub(crate) fn submit(self, core: &Arc<Core>, nvme: &NvmeTier, record: Arc<HostBlock>) {
        core.counters.nvme_written_bytes.add(record.slot().record_len() as u64);
        core.counters.nvme_written_payload_bytes.add(u64::from(self.job.block().payload_len().get()));
        self.publish_early(core, nvme);
        let SlabOffset { slab, offset } = nvme.volume.locate(self.sector);
        let core = Arc::clone(core);
        let done: CompletionCallback = if PlantedBug::CommitBeforeSync.is_on() {
            self.finish_write(&core, Ok(()));
            Box::new(drop)
        } else {
            Box::new(move |result| self.finish_write(&core, result))
        };
        nvme.volume.device(slab).submit(Request::Write { offset, block: record, done });
    }

    /// Reports the end of the write to the durability thread. Runs on a thread of the device.
    fn finish_write(self, core: &Core, result: io::Result<()>) {
        let nvme = core.nvme.as_ref().expect("only a store with an NVMe tier writes records");
        // Fails only if that thread panicked: otherwise it waits for every record before it closes the mailbox.
        if let Err(WriterMessage::Written(record, _)) =
            nvme.mailbox.send(WriterMessage::Written(self, result))
        {
            record.job.give_up(core, nvme, PutError::Closed);
        }
    }

    /// Publishes the record too early, for two planted bugs.
    fn publish_early(&self, core: &Core, nvme: &NvmeTier) {
        let version = self.job.version();
        if PlantedBug::PublishBeforeDurable.is_on() {
            core.publish_nvme(nvme, &version, self.sector);
        }
        if PlantedBug::AckBeforeDurable.is_on() {
            core.index.shard(&version.id).complete_waiters(&version.id, &Ok(()));
        }
    }
}
