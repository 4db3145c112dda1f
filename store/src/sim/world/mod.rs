//! A store on simulated dependencies, and the scheduler of the simulation.
//!
//! Everything runs on the caller's thread. In each step, the seed selects one of the possible actions: a call
//! is polled, a device ends an operation, the writer runs, time passes, a caller gives up.

mod disk_events;
mod lifecycle;

use std::sync::Arc;
use std::time::Duration;

use hearth_proto::Tier;
use parking_lot::Mutex;

use super::disk::SimulatedDisk;
use super::disk::disk_index::{DATA_OFFSET, DiskIndexState};
use super::disk::faults::Faults;
use super::disk::medium::Medium;
use super::oracle::Oracle;
use super::oracle::history::{BrokenInvariant, violated};
use super::rng::Rng;
use super::trace::Trace;
use super::workload::payload::{BlockName, PayloadVersion, identify, is_payload_of};
use super::workload::tasks::Tasks;
use super::workload::{Call, CallKind, CallResult, choose_name, perform, timeout_us};
use crate::arena::{Arena, Lease};
use crate::nvme::disk_index::DiskIndexChange;
use crate::nvme::format::codec::Compression;
use crate::store::Store;
use crate::sync::SimulatedTime;
use crate::writer::Writer;

/// Maximum number of concurrent calls.
const CALLS_MAX: usize = 8;
const LEASES_MAX: usize = 4;
/// Steps after which a run counts as stuck.
const STEPS_MAX: u64 = 50_000;

/// Switches for one simulation run that do not follow from its seed, such as logging.
#[derive(Clone, Copy, Debug, Default)]
pub struct SimulationOptions {
    /// Keeps a log of every event.
    pub verbose: bool,
}

/// The sizes of a simulated store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreShape {
    pub(crate) extent_bytes: usize,
    pub(crate) arena_extents: u64,
    /// Extents of each disk.
    pub(crate) disk_extents: u64,
    pub(crate) disks: usize,
    /// True if few names are put and removed repeatedly, so that slots are reused all the time.
    pub(crate) churns: bool,
    pub(crate) compression: Compression,
}

impl StoreShape {
    /// The length of a disk with `extents`.
    pub(crate) fn disk_bytes(&self, extents: u64) -> usize {
        DATA_OFFSET + extents as usize * self.extent_bytes
    }
}

pub(crate) struct World {
    pub(crate) rng: Rng,
    pub(crate) trace: Trace,
    pub(crate) time: Arc<SimulatedTime>,
    pub(crate) shape: StoreShape,
    /// True if the next run returns failed extents to service.
    pub(crate) reuses_failed_extents: bool,
    pub(crate) faults: Faults,
    pub(crate) medium: Medium,
    pub(crate) oracle: Oracle,
    pub(crate) tasks: Arc<Mutex<Tasks>>,
    pub(crate) store_run: Option<StoreRun>,
    /// Calls that have not started yet in this run.
    pub(crate) calls_to_come: u32,
    pub(crate) crashes: u64,
    pub(crate) opens: u64,
    /// Operations that the devices have ended.
    pub(crate) completions: u64,
    calls: u64,
    stalled_until_us: u64,
    /// A removed name, which the next put stores with other bytes.
    replaced: Option<BlockName>,
}

/// One run of the store, from opening to closing or a crash.
pub(crate) struct StoreRun {
    pub(crate) store: Store,
    /// `None` after it has ended.
    pub(crate) writer: Option<Writer>,
    pub(crate) arena: Arc<Arena>,
    leases: Vec<HeldLease>,
}

struct HeldLease {
    lease: Lease,
    name: BlockName,
    version: PayloadVersion,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Poll,
    Complete,
    Commit,
    RunWriter,
    Begin,
    PassTime,
    GiveUp,
    DropLease,
    FlipBit,
    Stall,
    Fill,
    Compare,
}

impl StoreRun {
    pub(crate) fn new(store: Store, writer: Writer, arena: Arc<Arena>) -> Self {
        Self { store, writer: Some(writer), arena, leases: Vec::new() }
    }
}

impl World {
    pub(crate) fn new(seed: u64, options: &SimulationOptions) -> Self {
        let mut rng = Rng::new(seed);
        let churns = rng.below(2) == 0;
        let shape = StoreShape {
            extent_bytes: rng.pick(&[32 << 10, 64 << 10]),
            arena_extents: rng.between(2, 4),
            // With few names, a small disk makes blocks reuse each other's slots.
            disk_extents: if churns { rng.between(1, 2) } else { rng.between(2, 4) },
            disks: rng.pick(&[1, 1, 1, 2, 3]),
            churns,
            compression: match rng.below(8) {
                0..=4 => Compression::Off,
                _ => Compression::Lz4,
            },
        };
        let faults = Faults::choose(&mut rng);
        let verbose = options.verbose;
        let disk_index = DiskIndexState::new(shape.extent_bytes, rng.fork());
        let disk = || Arc::new(Mutex::new(SimulatedDisk::new(shape.disk_bytes(shape.disk_extents))));
        let disks = (0..shape.disks).map(|_| disk()).collect();
        let medium = Medium { disks, disk_index, devices: Vec::new() };
        Self {
            rng,
            trace: Trace::new(verbose),
            time: SimulatedTime::new(),
            shape,
            reuses_failed_extents: false,
            faults,
            medium,
            oracle: Oracle::new(),
            tasks: Arc::default(),
            store_run: None,
            calls_to_come: 0,
            crashes: 0,
            opens: 0,
            completions: 0,
            calls: 0,
            stalled_until_us: 0,
            replaced: None,
        }
    }

    pub(crate) fn note(&mut self, name: &'static str, numbers: &[u64]) {
        self.trace.event(self.time.now_us(), name, numbers);
    }

    /// True after the power failed during a commit.
    pub(crate) fn power_failed(&self) -> bool {
        self.medium.disk_index.lock().crashed
    }

    /// Starts a call.
    pub(crate) fn begin(&mut self, kind: CallKind, name: BlockName, timeout_us: u64) {
        let Some(store_run) = &self.store_run else { return };
        self.calls += 1;
        let deadline_us = self.time.now_us() + timeout_us;
        let call = Call { number: self.calls, kind, name, began: self.oracle.step, deadline_us };
        let deadline = self.time.now() + Duration::from_micros(timeout_us);
        let work = perform(&store_run.store, &call, deadline);
        self.oracle.began(&call);
        self.tasks.lock().spawn(call, work);
        self.note(kind.name(), &[call.number, u64::from(name.0), kind.number(), timeout_us]);
    }

    /// Runs steps until all calls have started and ended, or the power fails.
    pub(crate) fn run_calls(&mut self) -> Result<(), BrokenInvariant> {
        while !self.power_failed() && (self.calls_to_come > 0 || self.tasks.lock().len() > 0) {
            if !self.step()? {
                return violated("INV-DEADLINE", "calls wait, but no action is possible");
            }
        }
        Ok(())
    }

    /// Performs one action. Returns false if none is possible.
    pub(crate) fn step(&mut self) -> Result<bool, BrokenInvariant> {
        self.oracle.step += 1;
        if self.oracle.step > STEPS_MAX {
            return violated("INV-DEADLINE", "the run does not come to an end");
        }
        let Some(action) = self.choose() else { return Ok(false) };
        self.act(action)?;
        let pause_us = self.rng.below(40);
        self.time.advance_to(self.time.now_us() + pause_us);
        self.check_step()?;
        Ok(true)
    }

    /// Checks the results of a step.
    pub(crate) fn check_step(&mut self) -> Result<(), BrokenInvariant> {
        let Some(store_run) = &mut self.store_run else { return Ok(()) };
        self.medium.devices.iter().for_each(|device| device.pump());
        self.oracle.now_us = self.time.now_us();
        let followed = self.oracle.apply_deltas(&store_run.store, &self.medium);
        self.trace_changes();
        followed?;
        if let Some(entry) = self.medium.disk_index.lock().premature.take() {
            return violated(
                "INV-PUBLISH",
                format!("the index on disk names what is not durable: {entry:?}"),
            );
        }
        if self.power_failed() {
            return Ok(());
        }
        let ended = self.tasks.lock().take_ended();
        for (call, answer) in ended {
            let now_us = self.time.now_us();
            self.trace.event(now_us, "ended", &[call.number]);
            // A store that is closing does not guarantee removals.
            let closed = self.store_run.as_ref().is_none_or(|store_run| store_run.writer.is_none());
            if closed && matches!(answer, CallResult::Removed(_)) {
                self.oracle.abandoned(&call);
                continue;
            }
            if let Some(lease) = self.oracle.check(&call, answer, now_us, &self.medium)? {
                self.trace.event(now_us, "hit", &[lease.generation().0, u64::from(lease.crc32())]);
                if let Some((name, version)) = identify(&lease)
                    && let Some(store_run) = &mut self.store_run
                {
                    store_run.leases.push(HeldLease { lease, name, version });
                }
            }
        }
        Ok(())
    }

    /// Traces the changes of the index on disk and the deltas of the store.
    pub(crate) fn trace_changes(&mut self) {
        let now_us = self.time.now_us();
        for change in std::mem::take(&mut self.medium.disk_index.lock().committed) {
            let (name, numbers) = match change {
                DiskIndexChange::PutBlock(entry) => {
                    let name = u64::from(BlockName::of(&entry.id).0);
                    ("index: put", [name, entry.sector, entry.generation.0])
                }
                DiskIndexChange::DeleteBlock(id) => {
                    ("index: delete", [u64::from(BlockName::of(&id).0), 0, 0])
                }
                DiskIndexChange::PutExtent(entry) => {
                    let numbers =
                        [entry.extent, entry.location.local, u32::from(entry.failed)].map(u64::from);
                    ("index: extent", numbers)
                }
                DiskIndexChange::ReserveGenerations(until) => ("index: reserve generations", [until, 0, 0]),
            };
            self.trace.event(now_us, name, &numbers);
        }
        for delta in self.oracle.deltas() {
            let numbers =
                [BlockName::of(&delta.id).0, u32::from(delta.tier == Tier::Nvme), u32::from(delta.added)];
            self.trace.event(now_us, "delta", &numbers.map(u64::from));
        }
    }

    fn choose(&mut self) -> Option<Action> {
        let store_run = self.store_run.as_ref()?;
        let (open, ready_tasks) = {
            let tasks = self.tasks.lock();
            (tasks.len(), tasks.ready_count())
        };
        let answers = self.medium.in_flight() > 0;
        let stalls = self.time.now_us() < self.stalled_until_us;
        let nvme = store_run.store.core().nvme.as_ref();
        let mail = store_run.writer.is_some() && nvme.is_some_and(|nvme| !nvme.mailbox.is_empty());
        let commits = self.medium.index().is_committing();
        let later = self.time.next_alarm_us().is_some() || stalls && answers;
        let quiet = ready_tasks == 0 && !mail && !commits && (stalls || !answers);
        let begins = self.calls_to_come > 0 && open < CALLS_MAX;
        let possible = [
            (Action::Poll, 300, ready_tasks > 0),
            (Action::Complete, 200, answers && !stalls),
            (Action::Commit, 20, commits),
            (Action::RunWriter, 150, mail),
            (Action::Begin, 100, begins),
            (Action::PassTime, if quiet { 100 } else { 8 }, later && ready_tasks == 0),
            (Action::GiveUp, 6, open > 0 && self.calls_to_come > 0),
            (
                Action::DropLease,
                30 + 200 * u64::from(store_run.leases.len() > LEASES_MAX),
                !store_run.leases.is_empty(),
            ),
            (Action::FlipBit, u64::from(self.faults.bit_flip), self.calls_to_come > 0),
            (Action::Stall, u64::from(self.faults.stall), answers && !stalls),
            (Action::Fill, u64::from(self.faults.full) / 100, self.calls_to_come > 0),
            (Action::Compare, 5, open > 0),
        ];
        let total: u64 = possible.iter().filter(|(.., may)| *may).map(|(_, weight, _)| weight).sum();
        if total == 0 {
            return None;
        }
        let mut choice = self.rng.below(total);
        for (action, weight, _) in possible.iter().filter(|(.., may)| *may) {
            if choice < *weight {
                return Some(*action);
            }
            choice -= weight;
        }
        None
    }

    fn act(&mut self, action: Action) -> Result<(), BrokenInvariant> {
        let Some(store_run) = &mut self.store_run else { return Ok(()) };
        let now_us = self.time.now_us();
        match action {
            Action::Poll => {
                let choice = self.rng.next();
                let number = self.tasks.lock().poll_any(choice).unwrap_or(0);
                self.trace.event(now_us, "polled", &[number]);
            }
            Action::Complete => self.complete_any(),
            Action::Commit => {
                self.medium.index().end_commit();
                let commits = self.medium.disk_index.lock().commits;
                self.trace.event(now_us, "commit", &[commits]);
            }
            Action::RunWriter => {
                if let Some(writer) = &mut store_run.writer {
                    writer.run_once();
                }
                self.trace.event(now_us, "writer", &[self.medium.in_flight() as u64]);
            }
            Action::Begin => {
                self.calls_to_come -= 1;
                let replaced = self.replaced.take();
                let churns = self.shape.churns;
                let name = replaced.unwrap_or_else(|| choose_name(&mut self.rng, churns));
                let oracle = &mut self.oracle;
                let kind = match replaced {
                    Some(name) => CallKind::put(oracle.replace_version(name), self.rng.below(2) == 0),
                    None if churns && self.rng.below(4) == 0 => CallKind::Remove,
                    None => CallKind::choose(&mut self.rng, |rng| oracle.choose_version(name, rng)),
                };
                self.replaced = Some(name).filter(|_| kind == CallKind::Remove && self.rng.below(2) == 0);
                let timeout_us = timeout_us(&mut self.rng);
                let timeout_us = if matches!(kind, CallKind::Pin { .. }) { 0 } else { timeout_us };
                self.begin(kind, name, timeout_us);
            }
            Action::PassTime => {
                let next_us = self.time.next_alarm_us().unwrap_or(u64::MAX);
                let next_us =
                    if now_us < self.stalled_until_us { next_us.min(self.stalled_until_us) } else { next_us };
                self.time.advance_to(next_us);
                self.trace.event(now_us, "time", &[next_us]);
            }
            Action::GiveUp => {
                let call = {
                    let mut tasks = self.tasks.lock();
                    let index = self.rng.index(tasks.len());
                    tasks.cancel(index)
                };
                self.oracle.abandoned(&call);
                self.trace.event(now_us, "gave up", &[call.number]);
            }
            Action::DropLease => {
                let held = store_run.leases.swap_remove(self.rng.index(store_run.leases.len()));
                self.trace.event(now_us, "lease ends", &[held.lease.generation().0]);
                held.end()?;
            }
            Action::FlipBit => self.flip_bit(),
            Action::Stall => {
                self.stalled_until_us = now_us + self.rng.between(1_000, 200_000);
                self.trace.event(now_us, "the device stalls", &[self.stalled_until_us]);
            }
            Action::Fill => self.fill_disk(),
            Action::Compare => self.oracle.compare(&store_run.store)?,
        }
        Ok(())
    }
}

impl StoreRun {
    pub(crate) fn end_leases(&mut self) -> Result<(), BrokenInvariant> {
        self.leases.drain(..).try_for_each(HeldLease::end)
    }
}

impl HeldLease {
    /// Checks that the bytes of the lease have not changed.
    fn end(self) -> Result<(), BrokenInvariant> {
        match is_payload_of(&self.lease, self.name, self.version) {
            true => Ok(()),
            false => violated("INV-BYTES", format!("{:?} changed under a lease", self.name)),
        }
    }
}
