//! The threads that take failed drives out of service, and return them or their replacements to service (INV-RECOVER).
//!
//! Each drive has its own thread, because any call to a hung drive may block.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::slabs::{AcceptedDrive, ReopenedSlab, reopen, start_driver, write_superblock};
use crate::nvme::device::{Device, SlabFile};
use crate::nvme::drive::health::{DriveHealth, SAMPLE_INTERVAL};
use crate::nvme::drive::{Drive, OpenSlab};
use crate::nvme::format::Superblock;
use crate::nvme::growth::lengthen;
use crate::nvme::slab_register::SlabRegister;
use crate::store::{NvmeConfig, StoreConfig};
use crate::tiers::nvme::write::WriterMessage;
use crate::tiers::{Core, NvmeTier};

/// The check interval, which is also the unit for pauses. Each tick takes one drive health sample.
const TICK: Duration = SAMPLE_INTERVAL;
/// Longest wait until the index has hidden the blocks of a failed drive. The wait is limited because the durability
/// thread itself may hang on that drive, while it lengthens a file.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which that removal is checked. A one-shot channel has no blocking wait with a timeout.
const REMOVAL_POLL_INTERVAL: Duration = TICK.checked_div(100).expect("the divisor is not zero");
/// Pause before each attempt to open a drive that is out of service.
const REOPEN_TICKS: u32 = 5;
/// First pause before a drive that was slow or had errors gets another trial. Each further pause is twice as long,
/// because a failed trial costs the prefixes that were written meanwhile.
const TRIAL_TICKS_MIN: u32 = 60;
/// Longest pause before a trial: one day.
const TRIAL_TICKS_MAX: u32 = 86_400;
const _: () =
    assert!(TRIAL_TICKS_MIN.is_multiple_of(REOPEN_TICKS), "a trial begins with an attempt to open the drive");

/// The monitor of the drive at position `slab`.
pub(super) struct DriveMonitor {
    pub(super) core: Arc<Core>,
    pub(super) config: StoreConfig,
    pub(super) nvme_config: NvmeConfig,
    /// All drives of the store, because a drive is compared with the others.
    pub(super) drives: Vec<Arc<Drive>>,
    pub(super) slab: usize,
    pub(super) superblock: Superblock,
}

/// A running monitor.
pub(super) struct MonitorThread {
    /// Dropping the sender stops the thread.
    stop_sender: Sender<Infallible>,
    thread: JoinHandle<()>,
}

impl MonitorThread {
    pub(super) fn stop(self) {
        drop(self.stop_sender);
        if self.thread.join().is_err() {
            tracing::error!("a drive monitor panicked");
        }
    }
}

impl DriveMonitor {
    /// Starts the thread of the monitor.
    pub(super) fn spawn(self) -> io::Result<MonitorThread> {
        if let Err(fault) = self.drive().slab() {
            tracing::error!("{fault}; the store starts without this drive");
        }
        let (stop_sender, stop) = channel();
        let thread =
            std::thread::Builder::new().name("hearth-drive".into()).spawn(move || self.run(&stop))?;
        Ok(MonitorThread { stop_sender, thread })
    }

    /// Checks the drive once per tick until `stop` is closed. A drive that has failed or is interrupted is taken out
    /// of service. While the drive is out of service, the monitor tries to reopen it every [`REOPEN_TICKS`].
    fn run(&self, stop: &Receiver<Infallible>) {
        let mut healths = vec![DriveHealth::default(); self.drives.len()];
        let mut offline_ticks = 0;
        // For this long after it has left service, the drive returns only if it was replaced.
        let mut pause_ticks = 0;
        let mut next_pause_ticks = TRIAL_TICKS_MIN;
        while stop.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
            let fault = self.check_health(&mut healths);

            let Ok(OpenSlab { file, .. }) = self.drive().slab() else {
                offline_ticks += 1;
                if offline_ticks % REOPEN_TICKS == 0 {
                    let accepted = if offline_ticks >= pause_ticks {
                        AcceptedDrive::Any
                    } else {
                        AcceptedDrive::Replacement
                    };
                    if let Err(cause) = self.restore(accepted) {
                        self.drive().replace(Err(cause));
                    }
                }
                continue;
            };

            offline_ticks = 0;
            if let Some(cause) = fault {
                pause_ticks = next_pause_ticks;
                next_pause_ticks = (2 * next_pause_ticks).min(TRIAL_TICKS_MAX);
                self.retire(cause);
            } else if let Some(cause) = file.interruption(&self.drive().path) {
                pause_ticks = 0;
                self.retire(cause);
            }
        }
    }

    /// Adds a sample of each drive to `healths`, and returns why this monitor's drive has to leave service, or `None` if
    /// it stays. Also updates the fault that is reported for a bad drive which stays in service.
    fn check_health(&self, healths: &mut [DriveHealth]) -> Option<String> {
        for (health, drive) in healths.iter_mut().zip(&self.drives) {
            match drive.slab() {
                Ok(_) => health.record(drive.activity()),
                Err(_) => *health = DriveHealth::default(),
            }
        }

        let health = &healths[self.slab];
        let other_healths = healths[..self.slab].iter().chain(&healths[self.slab + 1..]);
        let fault = health.fault(other_healths);
        // A bad drive stays in service if no other one is better, but its fault is reported.
        let tolerated_fault = if fault.is_none() { health.own_fault() } else { None };
        *self.drive().tolerated_fault.lock() = tolerated_fault;
        fault
    }

    /// Takes the drive out of service for `cause`. Waits up to [`REMOVAL_TIMEOUT`] until the durability thread has
    /// hidden the drive's blocks, and then stops the driver.
    fn retire(&self, cause: String) {
        tracing::error!(path = %self.drive().path.display(), cause, "a drive leaves service, and its blocks are hidden until it returns");
        // The index hides the blocks first, so that gets are misses instead of errors.
        let (done, mut removed) = oneshot::channel();
        if self.nvme().mailbox.send(WriterMessage::DriveFailed { slab: self.slab, done }).is_ok() {
            let started_at = Instant::now();
            while removed.try_recv() == Err(oneshot::error::TryRecvError::Empty)
                && started_at.elapsed() < REMOVAL_TIMEOUT
            {
                std::thread::sleep(REMOVAL_POLL_INTERVAL);
            }
        }
        self.drive().replace(Err(cause));
    }

    /// Tries to return the drive to service, with the blocks that it still has. Does nothing and returns `Ok` if the drive at the
    /// path is not one that `accepted` allows. The error is the reason why the drive cannot return yet.
    fn restore(&self, accepted: AcceptedDrive) -> Result<(), String> {
        let slab_config = &self.nvme_config.slabs[self.slab];
        let reopened = reopen(slab_config, &self.nvme_config.dir, &self.superblock, accepted)?;
        let Some(ReopenedSlab { file, is_new, has_records }) = reopened else { return Ok(()) };
        let slab = start_driver(&self.config, &self.nvme_config, file, &self.superblock)
            .map_err(|error| error.with_cause())?;
        let found_extents = self.nvme().volume.count_extents_on(self.slab, &*slab.device);
        let restored = self.restore_size(&*slab.device, found_extents);
        if let Err(cause) = restored.and_then(|()| self.adopt(&slab.file, has_records)) {
            slab.device.stop();
            return Err(cause);
        }

        self.drive().replace(Ok(slab));
        let intact_extents = if has_records { found_extents } else { 0 };
        // Fails only if the store is closed.
        let _ = self.nvme().mailbox.send(WriterMessage::DriveReturned {
            slab: self.slab,
            intact_extents,
            is_new,
        });
        tracing::info!(path = %self.drive().path.display(), is_new, has_records, "a drive is in service again");
        Ok(())
    }

    /// Registers a reopened slab, and gives it the superblock unless it `has_records`. This is the last step that can
    /// fail, because after a restart the index would list its former blocks on any drive with that superblock.
    fn adopt(&self, file: &SlabFile, has_records: bool) -> Result<(), String> {
        let path = &self.drive().path;
        if !has_records {
            write_superblock(file, path, &self.superblock).map_err(|error| error.with_cause())?;
        }
        let number = self.superblock.slab;
        let registered = SlabRegister::read(&self.nvme_config.dir).and_then(|register| {
            if !has_records {
                register.retire(number, self.core.clock.unix_ms())?;
            }
            register.add(number, path)
        });
        if let Err(error) = registered {
            tracing::warn!(%error, path = %path.display(), "cannot register a slab");
        }
        Ok(())
    }

    /// Makes a reopened slab, which has `found_extents`, long enough for all extents that the volume has there.
    fn restore_size(&self, device: &dyn Device, found_extents: u32) -> Result<(), String> {
        if found_extents as usize > self.nvme().volume.range_of(self.slab).len() {
            return Err("it is larger than its configured size; restart the node to use it".into());
        }
        let extent_count = self.nvme().volume.extents_of(self.slab).len() as u64;
        let len_bytes = self.superblock.data_offset + extent_count * self.superblock.extent_bytes;
        let missing_bytes = len_bytes.saturating_sub(device.len_bytes());
        if missing_bytes > 0
            && let Err(error) = lengthen(device, len_bytes, missing_bytes)
        {
            return Err(format!(
                "it cannot have its former size ({error}); restart the node to use a smaller drive"
            ));
        }
        Ok(())
    }

    fn drive(&self) -> &Drive {
        &self.drives[self.slab]
    }

    fn nvme(&self) -> &NvmeTier {
        self.core.nvme.as_ref().expect("a store with drives has an NVMe tier")
    }
}
