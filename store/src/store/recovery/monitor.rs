//! The threads that take failed drives out of service, and return them or their replacements (INV-RECOVER).
//!
//! Each drive has a thread of its own, because any call to a drive that hangs may block.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::slabs::{reopen, start_driver};
use crate::nvme::drive::health::{DriveHealth, SAMPLE_INTERVAL};
use crate::nvme::drive::{Drive, OpenSlab};
use crate::nvme::format::Superblock;
use crate::nvme::growth::lengthen;
use crate::store::{NvmeConfig, StoreConfig};
use crate::tiers::nvme::write::WriterMessage;
use crate::tiers::{Core, NvmeTier};

/// Interval of all checks, and the unit of the pauses.
const TICK: Duration = SAMPLE_INTERVAL;
/// Longest wait until the index has forgotten the blocks of a failed drive.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause before each attempt to open a drive that is out of service.
const REOPEN_TICKS: u32 = 5;
/// Pauses before a drive that was slow or had errors gets another trial. Each is twice as long as the previous one,
/// because a failed trial costs the prefixes that were written meanwhile.
const TRIAL_TICKS_MIN: u32 = 60;
const TRIAL_TICKS_MAX: u32 = 86_400;

/// The monitor of the drive at position `slab`.
pub(super) struct DriveMonitor {
    pub(super) core: Arc<Core>,
    pub(super) config: (StoreConfig, NvmeConfig),
    pub(super) drives: Vec<Arc<Drive>>,
    pub(super) slab: usize,
    pub(super) superblock: Superblock,
}

/// A running monitor.
pub(super) struct MonitorThread(Sender<Infallible>, JoinHandle<()>);

impl MonitorThread {
    pub(super) fn stop(self) {
        drop(self.0);
        if self.1.join().is_err() {
            tracing::error!("the monitor of a drive panicked");
        }
    }
}

impl DriveMonitor {
    pub(super) fn spawn(self) -> io::Result<MonitorThread> {
        if let Err(fault) = self.drive().slab() {
            tracing::error!("{fault}; the store starts without this drive");
            self.nvme().volume.set_online(self.slab, false);
        }
        let (sender, stop) = channel();
        let thread =
            std::thread::Builder::new().name("hearth-drive".into()).spawn(move || self.run(&stop))?;
        Ok(MonitorThread(sender, thread))
    }

    fn run(&self, stop: &Receiver<Infallible>) {
        let mut healths = vec![DriveHealth::default(); self.drives.len()];
        let (mut trial_ticks, mut ticks_until_trial, mut offline_ticks) = (TRIAL_TICKS_MIN, 0, 0);
        while stop.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
            for (health, drive) in healths.iter_mut().zip(&self.drives) {
                match drive.slab() {
                    Ok(_) => health.record(drive.activity()),
                    Err(_) => *health = DriveHealth::default(),
                }
            }
            let leaves_service = healths[self.slab].fault(
                healths.iter().enumerate().filter(|(slab, _)| *slab != self.slab).map(|(_, health)| health),
            );
            *self.drive().tolerated_fault.lock() =
                healths[self.slab].own_fault().filter(|_| leaves_service.is_none());
            let Ok(OpenSlab { file, .. }) = self.drive().slab() else {
                offline_ticks += 1;
                if offline_ticks % REOPEN_TICKS == 0 {
                    self.restore(offline_ticks >= ticks_until_trial);
                }
                continue;
            };
            offline_ticks = 0;
            if let Some(cause) = leaves_service {
                (ticks_until_trial, trial_ticks) = (trial_ticks, (2 * trial_ticks).min(TRIAL_TICKS_MAX));
                self.retire(cause);
            } else if let Some(cause) = file.loss(&self.drive().path) {
                ticks_until_trial = 0;
                self.retire(cause);
            }
        }
    }

    fn retire(&self, cause: String) {
        tracing::error!(path = %self.drive().path.display(), cause, "a drive leaves service, and its blocks are lost");
        // The index forgets the blocks first, so that gets are misses instead of errors.
        let (done, mut removed) = oneshot::channel();
        if self.nvme().mailbox.send(WriterMessage::DriveFailed { slab: self.slab, done }).is_ok() {
            // The writer itself may hang on this drive, while it lengthens a file.
            let started = Instant::now();
            while removed.try_recv() == Err(oneshot::error::TryRecvError::Empty)
                && started.elapsed() < REMOVAL_TIMEOUT
            {
                std::thread::sleep(TICK / 100);
            }
        }
        self.drive().replace(Err(cause));
    }

    /// Returns the drive to service if it can be opened. Without `accepts_same`, only a replacement is accepted.
    fn restore(&self, accepts_same: bool) {
        match self.open(accepts_same) {
            Ok(None) => {}
            Ok(Some((slab, is_new))) => {
                self.drive().replace(Ok(slab));
                // Fails only if the store is closed.
                let _ = self.nvme().mailbox.send(WriterMessage::DriveReturned { slab: self.slab, is_new });
                tracing::info!(path = %self.drive().path.display(), is_new, "a drive is in service again");
            }
            Err(cause) => self.drive().replace(Err(cause)),
        }
    }

    fn open(&self, accepts_same: bool) -> Result<Option<(OpenSlab, bool)>, String> {
        let ((config, nvme), superblock) = (&self.config, &self.superblock);
        let Some((file, is_new)) = reopen(&nvme.slabs[self.slab], &nvme.dir, superblock, accepts_same)?
        else {
            return Ok(None);
        };
        let slab = start_driver(config, nvme, file, superblock).map_err(|error| error.with_cause())?;
        let len_bytes = superblock.data_offset
            + self.nvme().volume.extents_of(self.slab).len() as u64 * superblock.extent_bytes;
        let missing_bytes = len_bytes.saturating_sub(slab.device.len_bytes());
        if missing_bytes > 0
            && let Err(error) = lengthen(&*slab.device, len_bytes, missing_bytes)
        {
            slab.device.stop();
            return Err(format!(
                "it cannot have its former size ({error}); restart the node to use a smaller drive"
            ));
        }
        Ok(Some((slab, is_new)))
    }

    fn drive(&self) -> &Drive {
        &self.drives[self.slab]
    }

    fn nvme(&self) -> &NvmeTier {
        self.core.nvme.as_ref().expect("a store with drives has an NVMe tier")
    }
}
