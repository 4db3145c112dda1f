//! Writes a block to its assigned slot.

use std::io;
use std::sync::Arc;

use hearth_proto::planted_bug;

use super::{WriteCause, WriteJob, WriteOrder, WriterMessage};
use crate::arena::HostBlock;
use crate::error::PutError;
use crate::nvme::device::{CompletionCallback, Request};
use crate::nvme::volume::SlabOffset;
use crate::tiers::{Core, NvmeTier};

/// A block with an assigned slot on the device.
pub(crate) struct RecordWrite {
    pub(crate) job: WriteJob,
    pub(crate) sector: u64,
}

/// Queues a block's NVMe write and charges it to the write budget. The caller may hold tier locks, and calls
/// [`start_waiting_writes`] after it has released them.
pub(crate) fn queue_write(core: &Core, nvme: &NvmeTier, job: WriteJob, order: WriteOrder) {
    let now_us = core.clock.now_us();
    if let Some(budget) = &mut *nvme.budget.lock() {
        budget.cancel(&job.id);
        budget.record_write(job.id.namespace, job.record_bytes(), now_us);
    }
    nvme.write_queue.lock().push(job, order, now_us);
}

/// Starts the writes for which the devices have capacity.
pub(crate) fn start_waiting_writes(core: &Core, nvme: &NvmeTier) {
    loop {
        let next = nvme.write_queue.lock().next();
        let Some(job) = next else { return };
        start_write(core, nvme, job);
    }
}

/// Abandons all writes that have not started, because the shutdown deadline has passed, and asks the durability thread to
/// stop. Returns the number of abandoned writes. Their blocks stay in the arena.
pub(crate) fn abandon_waiting_writes(core: &Core, nvme: &NvmeTier) -> usize {
    let waiting = nvme.write_queue.lock().take_waiting();
    let count = waiting.len();
    for job in waiting {
        job.give_up(core, nvme, PutError::Closed);
    }
    // The message wakes the durability thread, which may have waited only for these writes. Sending fails only if that thread
    // has exited.
    let _ = nvme.mailbox.send(WriterMessage::Stop);
    count
}

/// Hands a block to the durability thread. The write is abandoned if that thread has exited.
fn start_write(core: &Core, nvme: &NvmeTier, job: WriteJob) {
    let sent = nvme.mailbox.send(WriterMessage::Write(job));
    if let Err(WriterMessage::Write(job)) = sent {
        job.give_up(core, nvme, PutError::Closed);
    }
}

impl RecordWrite {
    /// Starts to write `record`, the block or its compressed form, to the assigned sectors. The durability thread
    /// receives [`WriterMessage::Written`] when the record is durable or the write has failed.
    pub(crate) fn submit(self, core: &Arc<Core>, nvme: &NvmeTier, record: Arc<HostBlock>) {
        let record_bytes = record.slot().record_len() as u64;
        let payload_bytes = u64::from(self.job.block().payload_len().get());
        core.counters.record_write(self.job.cause, record_bytes.min(payload_bytes));
        core.counters.record_write(WriteCause::Padding, record_bytes.saturating_sub(payload_bytes));
        core.counters.nvme_written_payload_bytes.add(payload_bytes);
        planted_bug!(PublishBeforeDurable => core.publish_nvme(nvme, &self.job.version(), self.sector));
        planted_bug!(AckBeforeDurable => core.index.shard(&self.job.id).complete_waiters(&self.job.id, &Ok(())));

        let SlabOffset { slab, offset } = nvme.volume.locate(self.sector);
        let done = self.into_callback(Arc::clone(core));
        nvme.volume.device(slab).submit(Request::Write { offset, block: record, done });
    }

    /// The callback that the device runs when the record is durable or its write has failed.
    fn into_callback(self, core: Arc<Core>) -> CompletionCallback {
        planted_bug!(CommitBeforeSync => return { self.finish_write(&core, Ok(())); Box::new(drop) });
        Box::new(move |result| self.finish_write(&core, result))
    }

    /// Reports the write's completion to the durability thread. Runs on a device thread.
    fn finish_write(self, core: &Core, result: io::Result<()>) {
        let nvme = core.nvme.as_ref().expect("only a store with an NVMe tier writes records");
        // Fails only if that thread panicked: otherwise it waits for every record before it closes the mailbox.
        let sent = nvme.mailbox.send(WriterMessage::Written(self, result));
        if let Err(WriterMessage::Written(record, _)) = sent {
            record.job.give_up(core, nvme, PutError::Closed);
        }
    }
}
