//! Opens, crashes and closes the simulated store.

use std::ops::Range;
use std::sync::Arc;

use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::{BlockId, Tier, Urgency};

use super::{StoreRun, World};
use crate::arena::Arena;
use crate::arena::space::record_sectors;
use crate::nvme::device::Device;
use crate::nvme::format::ExtentLocation;
use crate::nvme::volume::VolumeSlab;
use crate::sim::disk::CrashEffect;
use crate::sim::disk::device::SimulatedDevice;
use crate::sim::disk::disk_index::{DATA_OFFSET, FailedExtents};
use crate::sim::disk::faults::Faults;
use crate::sim::oracle::foreign_tier;
use crate::sim::oracle::history::{BrokenInvariant, violated};
use crate::sim::rng::Rng;
use crate::sim::workload::CallKind;
use crate::sim::workload::payload::BlockName;
use crate::store::recovery::{AssembledStore, StoreParts, assemble};
use crate::store::{NvmeConfig, Store, StoreConfig};
use crate::sync::Clock;
use crate::tiers::nvme::write::WriterMessage;
use crate::writer::Writer;

/// Attempts to open a store while the index refuses changes.
const OPENINGS_MAX: usize = 4;
/// Timeout of the calls that verify or close the store, long enough that none of them expires.
const TIMEOUT_US: u64 = 60_000_000;

impl World {
    /// Opens the store, even if the index refuses changes at first.
    pub(crate) fn open(&mut self) -> Result<(), BrokenInvariant> {
        for attempt in 0..OPENINGS_MAX {
            let faults = if attempt + 1 == OPENINGS_MAX { Faults::default() } else { self.faults };
            self.medium.disk_index.lock().begin_run(faults);
            self.reuses_failed_extents = self.rng.below(4) == 0;
            let failed = self.medium.disk_index.lock().failed();
            let config = self.config();
            let arena = Arena::new(config.arena_bytes, config.extent_bytes)
                .map_err(|error| BrokenInvariant { invariant: "OPEN", detail: error.to_string() })?;
            let parts = self.parts();
            match assemble(&config, Arc::clone(&arena), parts) {
                Ok(AssembledStore { core, report, .. }) => {
                    let writer = Writer::new(Arc::clone(&core), Box::new(self.medium.index()));
                    let store = Store::new(core, None);
                    self.oracle.reopened(&store, &self.medium)?;
                    self.trace_changes();
                    self.check_reused_extents(&store, &failed)?;
                    self.note("opened", &[report.blocks, report.dropped]);
                    self.store_run = Some(StoreRun::new(store, writer, arena));
                    self.opens += 1;
                    return Ok(());
                }
                Err(error) => {
                    self.note("refused to open", &[error.to_string().len() as u64]);
                }
            }
        }
        violated("OPEN", "a store does not open although the index accepts changes")
    }

    /// Checks that failed extents returned to service if that was configured, without their old blocks
    /// (INV-EIO).
    fn check_reused_extents(&self, store: &Store, failed: &FailedExtents) -> Result<(), BrokenInvariant> {
        let disk_index = self.medium.disk_index.lock();
        let left = (store.stats().failed_extents, disk_index.failed().extents.len());
        let expected = if self.reuses_failed_extents { 0 } else { failed.extents.len() };
        if left != (expected as u64, expected) {
            return violated("INV-EIO", format!("{left:?} extents have failed, expected {expected}"));
        }
        let came_back = |block: &&BlockId| {
            let entry = disk_index.blocks.get(block);
            entry.is_some_and(|entry| failed.extents.contains(&disk_index.extent_of(entry)))
        };
        match failed.blocks.iter().find(came_back) {
            Some(block) => violated("INV-EIO", format!("{block:?} came back from a failed extent")),
            None => Ok(()),
        }
    }

    /// Creates the devices and the index for one run.
    fn parts(&mut self) -> StoreParts {
        let device = |disk| SimulatedDevice::new(Arc::clone(disk), Arc::clone(&self.time));
        self.medium.devices = self.medium.disks.iter().map(device).collect();
        let opened = |(number, device): (u16, &Arc<SimulatedDevice>)| VolumeSlab {
            device: Arc::clone(device) as _,
            number,
            data_offset: DATA_OFFSET as u64,
            extents_max: self.shape.disk_extents as u32,
        };
        let slabs = (0..).zip(&self.medium.devices).map(opened).collect();
        let disk_index = Box::new(self.medium.index());
        let clock = Clock::simulated(Arc::clone(&self.time));
        StoreParts { slabs, disk_index, clock, seed: self.rng.next() }
    }

    /// Fails the power with random effects.
    pub(crate) fn crash(&mut self) -> Result<(), BrokenInvariant> {
        let mut rng = self.rng.fork();
        let style = rng.below(5);
        let shuffles = rng.below(2) == 0;
        let mut order = rng.fork();
        let mut len = rng.fork();
        self.crash_with(
            |lens: Range<usize>| {
                if style == 0 { lens.end } else { len.between(lens.start as u64, lens.end as u64) as usize }
            },
            |sequence| {
                if shuffles {
                    order.shuffle(sequence);
                }
            },
            |_, atoms| match style {
                0 => CrashEffect::Keep,
                1 => CrashEffect::Lose,
                _ => effect(&mut rng, atoms),
            },
        )
    }

    /// Fails the power. The caller decides the effect on each volatile write.
    pub(crate) fn crash_with(
        &mut self,
        mut len_bytes: impl FnMut(Range<usize>) -> usize,
        mut order: impl FnMut(&mut [usize]),
        mut effect: impl FnMut(usize, usize) -> CrashEffect,
    ) -> Result<(), BrokenInvariant> {
        let Some(mut store_run) = self.store_run.take() else { return Ok(()) };
        self.oracle.apply_deltas(&store_run.store, &self.medium)?;
        self.trace_changes();
        store_run.end_leases()?;
        self.abandon_calls();
        if self.medium.disk_index.lock().refusals > 0 {
            self.oracle.history.forget_removals();
        }
        self.medium.devices.iter().for_each(|device| device.crash());
        self.medium.devices.clear();
        self.medium.index().crash();
        let volatile = self.medium.volatile_count() as u64;
        for disk in &self.medium.disks {
            disk.lock().crash(&mut len_bytes, &mut order, &mut effect);
        }
        self.crashes += 1;
        self.note("crash", &[volatile]);
        Ok(())
    }

    /// Closes the store while calls are open, and checks for leaks.
    pub(crate) fn close(&mut self) -> Result<(), BrokenInvariant> {
        self.begin(CallKind::Close, BlockName(0), TIMEOUT_US);
        let Some(nvme) = self.store_run.as_ref().and_then(|store_run| store_run.store.core().nvme.as_ref())
        else {
            return Ok(());
        };
        let mailbox = Arc::clone(&nvme.mailbox);
        // Fails only if the writer has ended.
        let _ = mailbox.send(WriterMessage::Stop);
        while !self.power_failed() && !self.writer_has_ended() {
            if !self.step()? {
                let writer = self.store_run.as_ref().and_then(|store_run| store_run.writer.as_ref());
                let pending_work = writer.map_or_else(String::new, Writer::describe_pending_work);
                return violated("INV-LEAK", format!("the writer does not end: {pending_work}"));
            }
        }
        if self.power_failed() {
            return self.crash();
        }
        if let Some(mut writer) = self.store_run.as_mut().and_then(|store_run| store_run.writer.take()) {
            writer.shut_down();
        }
        self.medium.devices.iter().for_each(|device| device.stop());
        self.check_step()?;
        if self.power_failed() {
            return self.crash();
        }
        self.calls_to_come = 0;
        self.run_calls()?;
        self.end_run()
    }

    /// Checks that a closed store uses only the space of its blocks (INV-LEAK).
    fn end_run(&mut self) -> Result<(), BrokenInvariant> {
        let Some(mut store_run) = self.store_run.take() else { return Ok(()) };
        store_run.end_leases()?;
        self.oracle.compare(&store_run.store)?;
        let stats = store_run.store.stats();
        let (mut host_sectors, mut nvme_bytes) = (0, 0);
        for delta in store_run.store.inventory() {
            match delta.tier {
                Tier::Host => host_sectors += u64::from(record_sectors(delta.payload_len as usize)),
                Tier::Nvme => nvme_bytes += self.medium.record_len(&delta.id) as u64,
                Tier::Gpu | Tier::Remote => return foreign_tier(&delta),
            }
        }
        let host_bytes = host_sectors * SECTOR_BYTES as u64;
        if (stats.host_used_bytes, stats.nvme_used_bytes) != (host_bytes, nvme_bytes) {
            return violated(
                "INV-LEAK",
                format!("blocks take {host_bytes} and {nvme_bytes} bytes: {stats:?}"),
            );
        }
        if stats.pending_writes > 0 {
            return violated("INV-LEAK", format!("writes are pending after closing: {stats:?}"));
        }
        let errors = self.medium.errors();
        let refusals = self.medium.disk_index.lock().refusals;
        if errors + refusals == 0 && stats.io_errors > 0 {
            return violated("INV-EIO", format!("errors were counted without a cause: {stats:?}"));
        }
        self.check_failed_extents(&store_run)?;
        let numbers = [stats.puts, stats.gets_host, stats.gets_nvme, stats.gets_missed, stats.evicted_nvme];
        self.note("closed", &numbers);
        let arena = Arc::clone(&store_run.arena);
        drop(store_run);
        self.medium.devices.clear();
        if refusals > 0 {
            self.oracle.history.forget_removals();
        }
        let space = arena.space().lock();
        match space.used_bytes() {
            0 if space.reserved_range().is_some() => {
                violated("INV-LEAK", "a part of the arena is reserved, but no call waits for it")
            }
            0 => Ok(()),
            bytes => violated("INV-LEAK", format!("{bytes} bytes of the arena are allocated, but not used")),
        }
    }

    /// Checks that every extent with a failed write is out of service, and that the index on disk records
    /// this for the next start (INV-EIO).
    fn check_failed_extents(&self, store_run: &StoreRun) -> Result<(), BrokenInvariant> {
        let Some(nvme) = &store_run.store.core().nvme else { return Ok(()) };
        let disk_index = self.medium.disk_index.lock();
        let space = nvme.space.lock();
        for (slab, device) in (0..).zip(&self.medium.devices) {
            for offset in device.failed_writes() {
                let local = ((offset - DATA_OFFSET) / self.shape.extent_bytes) as u32;
                let location = Some(ExtentLocation { slab, local });
                let extent = (0..space.count()).find(|extent| nvme.volume.location_of(*extent) == location);
                if !extent.is_some_and(|extent| space.is_failed(extent)) {
                    return violated("INV-EIO", format!("{location:?} failed a write and is in service"));
                }
            }
        }
        for extent in (0..space.count()).filter(|extent| space.is_failed(*extent)) {
            let is_recorded = disk_index.extents.get(&extent).is_some_and(|entry| entry.failed);
            if !is_recorded && disk_index.refusals == 0 {
                return violated("INV-EIO", format!("extent {extent} is back in service after a restart"));
            }
        }
        Ok(())
    }

    /// Reads every block of the store, on devices without faults.
    pub(crate) fn verify(&mut self) -> Result<(), BrokenInvariant> {
        let faults = std::mem::take(&mut self.faults);
        self.medium.disk_index.lock().set_faults(Faults::default());
        for name in self.oracle.held() {
            self.begin(CallKind::Get(Urgency::Normal), name, TIMEOUT_US);
            self.run_calls()?;
        }
        self.medium.disk_index.lock().set_faults(faults);
        self.faults = faults;
        Ok(())
    }

    /// Puts every block of the store again. The store must verify the replicas of previous runs for that.
    pub(crate) fn put_all_again(&mut self) -> Result<(), BrokenInvariant> {
        for name in self.oracle.held() {
            let Some((version, len)) = self.oracle.latest(name) else { continue };
            self.begin(CallKind::put((version, len), true), name, TIMEOUT_US);
        }
        self.run_calls()
    }

    fn writer_has_ended(&self) -> bool {
        self.store_run
            .as_ref()
            .and_then(|store_run| store_run.writer.as_ref())
            .is_none_or(|writer| writer.has_ended())
    }

    fn abandon_calls(&mut self) {
        let mut tasks = self.tasks.lock();
        while tasks.len() > 0 {
            let call = tasks.cancel(0);
            self.oracle.abandoned(&call);
        }
        for (call, answer) in tasks.take_ended() {
            drop(answer);
            self.oracle.abandoned(&call);
        }
    }

    fn config(&self) -> StoreConfig {
        let extent_bytes = self.shape.extent_bytes as u64;
        StoreConfig {
            arena_bytes: self.shape.arena_extents * extent_bytes,
            nvme: Some(NvmeConfig {
                compression: self.shape.compression,
                reuse_failed_extents: self.reuses_failed_extents,
                ..NvmeConfig::one_file("simulated", self.shape.disk_extents * extent_bytes)
            }),
            extent_bytes: self.shape.extent_bytes,
            numa_nodes: Vec::new(),
            is_arena_prefaulted: true,
        }
    }
}

fn effect(rng: &mut Rng, atoms: usize) -> CrashEffect {
    match rng.below(10) {
        0..=3 => CrashEffect::Keep,
        4..=6 => CrashEffect::Lose,
        7 => CrashEffect::Prefix(rng.index(atoms + 1)),
        8 => CrashEffect::Suffix(rng.index(atoms + 1)),
        _ => CrashEffect::Atoms(rng.next()),
    }
}
