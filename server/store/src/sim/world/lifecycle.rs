//! Opens, crashes and closes the simulated store.

use std::ops::Range;
use std::sync::Arc;

use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::{AckLevel, Tier, Urgency};

use super::{StepOutcome, StoreRun, World};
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
use crate::sim::workload::payload::BlockName;
use crate::sim::workload::{CallKind, LONG_TIMEOUT_US};
use crate::store::recovery::{AssembledStore, StoreParts, assemble};
use crate::store::{NvmeConfig, Store, StoreConfig};
use crate::sync::Clock;
use crate::tiers::nvme::write::WriterMessage;
use crate::writer::Writer;

/// Attempts to open a store while the index refuses changes.
const OPENINGS_MAX: usize = 4;

/// What one crash does to the volatile writes of all disks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CrashStyle {
    /// Keeps every write and the lengths of the disks.
    KeepAll,
    LoseAll,
    /// Keeps, loses or tears each write at random.
    Mixed,
}

impl World {
    /// Opens the store on the simulated disks, and checks what it has recovered. An injected fault of the index may fail an
    /// attempt, so there are up to [`OPENINGS_MAX`].
    pub(crate) fn open(&mut self) -> Result<(), BrokenInvariant> {
        for attempt in 1..=OPENINGS_MAX {
            // The last attempt has no faults, so that a correct store opens.
            let faults = if attempt == OPENINGS_MAX { Faults::default() } else { self.faults };
            self.medium.disk_index.lock().begin_run(faults);
            self.reuses_failed_extents = self.rng.one_in(4);
            let failed_before = self.medium.disk_index.lock().failed();

            let config = self.config();
            let arena = Arena::new(config.arena_bytes, config.extent_bytes)
                .map_err(|error| BrokenInvariant { invariant: "OPEN", detail: error.to_string() })?;
            let parts = self.create_parts();
            match assemble(&config, Arc::clone(&arena), parts) {
                Ok(assembled) => return self.begin_store_run(assembled, arena, &failed_before),
                Err(error) => self.record_event("refused to open", &[error.to_string().len() as u64]),
            }
        }
        violated("OPEN", "a store does not open although the index accepts changes")
    }

    /// Checks what a newly opened store has recovered, and makes it the store of the following steps.
    fn begin_store_run(
        &mut self,
        assembled: AssembledStore,
        arena: Arc<Arena>,
        failed_before: &FailedExtents,
    ) -> Result<(), BrokenInvariant> {
        let AssembledStore { core, report, .. } = assembled;
        let writer = Writer::new(Arc::clone(&core), Box::new(self.medium.index()));
        let store = Store::new(core, None);

        self.oracle.reopened(&store, &self.medium)?;
        self.trace_changes();
        self.check_reused_extents(&store, failed_before)?;

        self.record_event("opened", &[report.blocks, report.dropped]);
        self.store_run = Some(StoreRun::new(store, writer, arena));
        self.opens += 1;
        Ok(())
    }

    /// Checks the extents that had failed before the store opened (INV-EIO). They must all be back in service if
    /// `reuses_failed_extents` is set, and otherwise all still be failed. In both cases, the index must no longer list
    /// their blocks there.
    fn check_reused_extents(
        &self,
        store: &Store,
        failed_before: &FailedExtents,
    ) -> Result<(), BrokenInvariant> {
        let disk_index = self.medium.disk_index.lock();
        let failed_in_store = store.stats().failed_extents;
        let failed_in_index = disk_index.failed().extents.len();
        let expected = if self.reuses_failed_extents { 0 } else { failed_before.extents.len() };
        if failed_in_store != expected as u64 || failed_in_index != expected {
            let detail =
                format!("({failed_in_store}, {failed_in_index}) extents have failed, expected {expected}");
            return violated("INV-EIO", detail);
        }

        for block in &failed_before.blocks {
            let Some(entry) = disk_index.blocks.get(block) else { continue };
            if failed_before.extents.contains(&disk_index.extent_of(entry)) {
                return violated("INV-EIO", format!("{block:?} came back from a failed extent"));
            }
        }
        Ok(())
    }

    /// Creates a new device for each disk, which replace those in `medium`. Returns them with the index and the clock as
    /// the parts from which a store is assembled.
    fn create_parts(&mut self) -> StoreParts {
        let mut devices = Vec::new();
        let mut slabs = Vec::new();
        for (number, disk) in self.medium.disks.iter().enumerate() {
            let device = SimulatedDevice::new(Arc::clone(disk), Arc::clone(&self.time));
            devices.push(Arc::clone(&device));
            slabs.push(VolumeSlab {
                is_online: true,
                device,
                number: number as u16,
                data_offset: DATA_OFFSET as u64,
                extents_max: self.shape.disk_extents as u32,
            });
        }
        self.medium.devices = devices;

        let disk_index = Box::new(self.medium.index());
        let clock = Clock::simulated(Arc::clone(&self.time));
        StoreParts { slabs, disk_index, clock, seed: self.rng.next() }
    }

    /// Cuts the power with random effects on the volatile writes, which terminates the open store and all its calls.
    pub(crate) fn crash(&mut self) -> Result<(), BrokenInvariant> {
        let mut rng = self.rng.fork();
        let style = CrashStyle::choose(&mut rng);
        let shuffles_writes = rng.one_in(2);
        let mut order_rng = rng.fork();
        let mut len_rng = rng.fork();
        self.crash_with(
            |possible_lens| style.choose_disk_len(&mut len_rng, possible_lens),
            |writes| {
                if shuffles_writes {
                    order_rng.shuffle(writes);
                }
            },
            |atoms| style.choose_effect(&mut rng, atoms),
        )
    }

    /// Cuts the power: checks the store's last deltas and its leases, drops the store with all its calls, and crashes the
    /// devices, the index and the disks. The arguments make the decisions of `SimulatedDisk::crash`, for one disk after the
    /// other. Does nothing if no store is open.
    pub(crate) fn crash_with(
        &mut self,
        mut choose_len: impl FnMut(Range<usize>) -> usize,
        mut reorder: impl FnMut(&mut [usize]),
        mut choose_effect: impl FnMut(usize) -> CrashEffect,
    ) -> Result<(), BrokenInvariant> {
        let Some(mut store_run) = self.store_run.take() else { return Ok(()) };
        self.oracle.apply_deltas(&store_run.store, &self.medium)?;
        self.trace_changes();
        store_run.end_leases()?;
        self.abandon_calls();
        if self.medium.disk_index.lock().refusals > 0 {
            self.oracle.history.forget_removals();
        }

        // The devices crash first, because their operations in flight become volatile writes of the disks.
        for device in &self.medium.devices {
            device.crash();
        }
        self.medium.devices.clear();
        self.medium.index().crash();
        let volatile_writes = self.medium.volatile_count() as u64;
        for disk in &self.medium.disks {
            disk.lock().crash(&mut choose_len, &mut reorder, &mut choose_effect);
        }

        self.crashes += 1;
        self.record_event("crash", &[volatile_writes]);
        Ok(())
    }

    /// Closes the store, although calls may still be in flight, runs until they have completed, and checks for leaks. If the
    /// power fails during a commit meanwhile, the store crashes instead.
    pub(crate) fn close(&mut self) -> Result<(), BrokenInvariant> {
        self.begin_call(CallKind::Close, BlockName(0), LONG_TIMEOUT_US);
        let Some(store_run) = &self.store_run else { return Ok(()) };
        let Some(nvme) = &store_run.store.core().nvme else { return Ok(()) };
        let mailbox = Arc::clone(&nvme.mailbox);
        // Fails only if the writer has exited.
        let _ = mailbox.send(WriterMessage::Stop);
        self.run_until_writer_ends()?;
        if self.power_failed() {
            return self.crash();
        }

        if let Some(store_run) = &mut self.store_run
            && let Some(mut writer) = store_run.writer.take()
        {
            writer.shut_down();
        }
        for device in &self.medium.devices {
            device.stop();
        }
        self.check_step()?;
        if self.power_failed() {
            return self.crash();
        }

        self.calls_to_come = 0;
        self.run_calls()?;
        self.end_run()
    }

    /// Runs steps until the writer has exited or the power fails.
    fn run_until_writer_ends(&mut self) -> Result<(), BrokenInvariant> {
        while !self.power_failed() && self.writer().is_some_and(|writer| !writer.has_ended()) {
            if self.step()? == StepOutcome::Idle {
                let pending_work = self.writer().map(Writer::describe_pending_work).unwrap_or_default();
                return violated("INV-LEAK", format!("the writer does not end: {pending_work}"));
            }
        }
        Ok(())
    }

    /// Finishes a closed store's run. Checks its leases, inventory, used space and failed extents, and that it has no pending
    /// writes and no unexplained errors. Then drops the store, and checks that its arena is empty.
    fn end_run(&mut self) -> Result<(), BrokenInvariant> {
        let Some(mut store_run) = self.store_run.take() else { return Ok(()) };
        store_run.end_leases()?;
        self.oracle.compare(&store_run.store)?;
        self.check_used_space(&store_run.store)?;

        let stats = store_run.store.stats();
        if stats.pending_writes > 0 {
            return violated("INV-LEAK", format!("writes are pending after closing: {stats:?}"));
        }
        let injected_errors = self.medium.errors();
        let refusals = self.medium.disk_index.lock().refusals;
        if injected_errors == 0 && refusals == 0 && stats.io_errors > 0 {
            return violated("INV-EIO", format!("errors were counted without a cause: {stats:?}"));
        }
        self.check_failed_extents(&store_run)?;
        let numbers = [stats.puts, stats.gets_host, stats.gets_nvme, stats.gets_missed, stats.evicted_nvme];
        self.record_event("closed", &numbers);

        let arena = Arc::clone(&store_run.arena);
        drop(store_run);
        self.medium.devices.clear();
        if refusals > 0 {
            self.oracle.history.forget_removals();
        }
        check_arena_is_empty(&arena)
    }

    /// Checks that a closed store uses only the space of its blocks (INV-LEAK).
    fn check_used_space(&self, store: &Store) -> Result<(), BrokenInvariant> {
        let stats = store.stats();
        let mut host_bytes = 0;
        let mut nvme_bytes = 0;
        for delta in store.inventory() {
            match delta.tier {
                Tier::Host => {
                    let sectors = record_sectors(delta.payload_len as usize);
                    host_bytes += u64::from(sectors) * SECTOR_BYTES as u64;
                }
                Tier::Nvme => nvme_bytes += self.medium.record_len(&delta.id) as u64,
                Tier::Gpu | Tier::Remote => return foreign_tier(&delta),
            }
        }

        if stats.host_used_bytes != host_bytes || stats.nvme_used_bytes != nvme_bytes {
            return violated(
                "INV-LEAK",
                format!("blocks take {host_bytes} and {nvme_bytes} bytes: {stats:?}"),
            );
        }
        Ok(())
    }

    /// Checks that every extent with a failed write is out of service, and that the index on disk records
    /// this for the next start (INV-EIO).
    fn check_failed_extents(&self, store_run: &StoreRun) -> Result<(), BrokenInvariant> {
        let Some(nvme) = &store_run.store.core().nvme else { return Ok(()) };
        let disk_index = self.medium.disk_index.lock();
        let space = nvme.space.lock();

        for (slab, device) in self.medium.devices.iter().enumerate() {
            for offset in device.failed_writes() {
                let local = ((offset - DATA_OFFSET) / self.shape.extent_bytes) as u32;
                let location = ExtentLocation { slab: slab as u16, local };
                let extent = nvme.volume.extent_at(location);
                let is_out_of_service = extent.is_some_and(|extent| space.is_failed(extent));
                if !is_out_of_service {
                    return violated("INV-EIO", format!("{location:?} failed a write and is in service"));
                }
            }
        }

        for extent in (0..space.count()).filter(|extent| space.is_failed(*extent)) {
            let location = nvme.volume.location_of(extent);
            let is_recorded =
                disk_index.extents.values().any(|entry| entry.location == location && entry.failed);
            // A refused commit may have contained the record of the failure.
            if !is_recorded && disk_index.refusals == 0 {
                return violated("INV-EIO", format!("extent {extent} is back in service after a restart"));
            }
        }
        Ok(())
    }

    /// Gets every block that the oracle knows to be stored, one after the other, so that the oracle checks its bytes. No
    /// faults are injected meanwhile.
    pub(crate) fn verify(&mut self) -> Result<(), BrokenInvariant> {
        let faults = std::mem::take(&mut self.faults);
        self.medium.disk_index.lock().set_faults(Faults::default());

        for name in self.oracle.stored_names() {
            self.begin_call(CallKind::Get(Urgency::Normal), name, LONG_TIMEOUT_US);
            self.run_calls()?;
        }

        self.medium.disk_index.lock().set_faults(faults);
        self.faults = faults;
        Ok(())
    }

    /// Puts the latest payload of every stored block again, durably and concurrently, and waits for the results. That makes
    /// the store verify the replicas that it has recovered from previous runs.
    pub(crate) fn put_all_again(&mut self) -> Result<(), BrokenInvariant> {
        for name in self.oracle.stored_names() {
            let Some(payload) = self.oracle.history.latest(name) else { continue };
            self.begin_call(CallKind::put(payload, AckLevel::Durable), name, LONG_TIMEOUT_US);
        }
        self.run_calls()
    }

    /// Drops all calls at a crash, including those that have completed but are not checked yet. The oracle treats each call
    /// as having an unknown effect.
    fn abandon_calls(&mut self) {
        let mut tasks = self.tasks.lock();
        while tasks.len() > 0 {
            let call = tasks.cancel(0);
            self.oracle.abandoned(&call);
        }
        for (call, result) in tasks.take_ended() {
            drop(result);
            self.oracle.abandoned(&call);
        }
    }

    /// Returns the configuration of a store with the simulated sizes.
    fn config(&self) -> StoreConfig {
        let extent_bytes = self.shape.extent_bytes as u64;
        StoreConfig {
            arena_bytes: self.shape.arena_extents * extent_bytes,
            nvme: Some(NvmeConfig {
                compression: self.shape.compression,
                reuse_failed_extents: self.reuses_failed_extents,
                is_remote: false,
                ..NvmeConfig::one_file("simulated", self.shape.disk_extents * extent_bytes)
            }),
            extent_bytes: self.shape.extent_bytes,
            numa_nodes: Vec::new(),
            is_arena_prefaulted: true,
        }
    }
}

impl CrashStyle {
    fn choose(rng: &mut Rng) -> Self {
        match rng.below(5) {
            0 => Self::KeepAll,
            1 => Self::LoseAll,
            _ => Self::Mixed,
        }
    }

    /// Chooses a disk's length after the crash, from `possible_lens.start` to `possible_lens.end`, inclusive.
    fn choose_disk_len(self, rng: &mut Rng, possible_lens: Range<usize>) -> usize {
        if self == Self::KeepAll {
            return possible_lens.end;
        }
        rng.between(possible_lens.start as u64, possible_lens.end as u64) as usize
    }

    /// Chooses the effect on a write of `atoms` atoms.
    fn choose_effect(self, rng: &mut Rng, atoms: usize) -> CrashEffect {
        match self {
            Self::KeepAll => CrashEffect::Keep,
            Self::LoseAll => CrashEffect::Lose,
            Self::Mixed => match rng.below(10) {
                0..=3 => CrashEffect::Keep,
                4..=6 => CrashEffect::Lose,
                7 => CrashEffect::Prefix(rng.index(atoms + 1)),
                8 => CrashEffect::Suffix(rng.index(atoms + 1)),
                _ => CrashEffect::Atoms(rng.next()),
            },
        }
    }
}

/// Checks that nothing is allocated or reserved in the arena of a store that was dropped (INV-LEAK).
fn check_arena_is_empty(arena: &Arena) -> Result<(), BrokenInvariant> {
    let space = arena.space().lock();
    let used_bytes = space.used_bytes();
    if used_bytes > 0 {
        return violated("INV-LEAK", format!("{used_bytes} bytes of the arena are allocated, but not used"));
    }
    if space.reserved_range().is_some() {
        return violated("INV-LEAK", "a part of the arena is reserved, but no call waits for it");
    }
    Ok(())
}
