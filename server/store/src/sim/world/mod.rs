//! A store on simulated dependencies, and the simulation scheduler.
//!
//! Everything runs on the caller's thread. In each step, the seed selects one possible action: a call is polled, a device
//! completes an operation, the writer runs, time passes, a caller gives up.

mod disk_events;
mod lifecycle;

use std::sync::Arc;
use std::time::Duration;

use hearth_proto::{AckLevel, Tier};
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
use super::workload::{Call, CallKind, CallResult, choose_name, choose_timeout_us, perform};
use crate::arena::{Arena, Lease};
use crate::nvme::disk_index::DiskIndexChange;
use crate::nvme::format::codec::Compression;
use crate::store::Store;
use crate::sync::SimulatedTime;
use crate::writer::Writer;

/// Maximum number of concurrent calls.
const CALLS_MAX: usize = 8;
/// Number of held leases above which they are dropped much sooner.
const LEASES_MAX: usize = 4;
/// Steps after which a run counts as stuck.
const STEPS_MAX: u64 = 50_000;

/// Simulation options that are not derived from the seed, such as logging.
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
    /// True if the workload puts and removes only two blocks, so that their slots on disk are reused all the time.
    pub(crate) churns: bool,
    pub(crate) compression: Compression,
}

/// The store with everything around it: its callers, its disks, the time, and the oracle.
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
    /// `None` while the store is closed or has crashed.
    pub(crate) store_run: Option<StoreRun>,
    /// Calls that have not started yet in this run.
    pub(crate) calls_to_come: u32,
    pub(crate) crashes: u64,
    pub(crate) opens: u64,
    /// Operations that the devices have completed.
    pub(crate) completions: u64,
    /// Calls that have started in all runs.
    calls: u64,
    /// The time until which the devices complete no operations.
    stalled_until_us: u64,
    /// A block that was just removed, and that the next call puts again with other bytes.
    replaced: Option<BlockName>,
}

/// One run of the store, from opening to closing or a crash.
pub(crate) struct StoreRun {
    pub(crate) store: Store,
    /// `None` after the writer has exited.
    pub(crate) writer: Option<Writer>,
    pub(crate) arena: Arc<Arena>,
    leases: Vec<HeldLease>,
}

/// The lease of a hit, which its caller holds for a while.
struct HeldLease {
    lease: Lease,
    name: BlockName,
    version: PayloadVersion,
}

/// The result of a step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StepOutcome {
    Acted,
    /// No action is possible.
    Idle,
}

/// What can happen in a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// A call that is ready is polled.
    Poll,
    /// A device completes an operation.
    Complete,
    /// The index commit completes.
    Commit,
    /// The writer handles its messages.
    RunWriter,
    /// A random call starts.
    Begin,
    /// The time jumps to the next alarm, or to the end of a stall.
    PassTime,
    /// A caller drops its call.
    GiveUp,
    /// A caller drops the lease of an earlier hit.
    DropLease,
    /// A bit of a disk flips.
    FlipBit,
    /// The devices complete no operations for a while.
    Stall,
    /// The free space of a disk changes.
    Fill,
    /// The oracle compares the deltas with the inventory.
    Compare,
}

/// An action that a step may choose. Its probability is its share of all possible actions' total weight.
struct CandidateAction {
    action: Action,
    weight: u64,
    is_possible: bool,
}

impl StoreShape {
    /// Draws the store sizes and the workload kind for one simulation.
    fn choose(rng: &mut Rng) -> Self {
        let churns = rng.one_in(2);
        Self {
            extent_bytes: rng.pick(&[32 << 10, 64 << 10]),
            arena_extents: rng.between(2, 4),
            // A workload that churns puts and removes only two blocks. A small disk makes them reuse each other's slots.
            disk_extents: if churns { rng.between(1, 2) } else { rng.between(2, 4) },
            disks: rng.pick(&[1, 1, 1, 2, 3]),
            churns,
            compression: match rng.below(8) {
                0..=4 => Compression::Off,
                _ => Compression::Lz4,
            },
        }
    }

    /// The length of a disk with `extents`.
    pub(crate) fn disk_bytes(&self, extents: u64) -> usize {
        DATA_OFFSET + extents as usize * self.extent_bytes
    }
}

impl StoreRun {
    pub(crate) fn new(store: Store, writer: Writer, arena: Arc<Arena>) -> Self {
        Self { store, writer: Some(writer), arena, leases: Vec::new() }
    }

    /// Drops all leases that callers still hold, and checks that their bytes have not changed.
    fn end_leases(&mut self) -> Result<(), BrokenInvariant> {
        for held in self.leases.drain(..) {
            held.end()?;
        }
        Ok(())
    }

    /// True if the writer runs and has messages to handle.
    fn has_writer_messages(&self) -> bool {
        let Some(nvme) = &self.store.core().nvme else { return false };
        self.writer.is_some() && !nvme.mailbox.is_empty()
    }
}

impl World {
    /// Creates a world with empty disks and without an open store. The seed determines the store's sizes and the faults.
    pub(crate) fn new(seed: u64, options: &SimulationOptions) -> Self {
        let mut rng = Rng::new(seed);
        let shape = StoreShape::choose(&mut rng);
        let faults = Faults::choose(&mut rng);

        let disk_index = DiskIndexState::new(shape.extent_bytes, rng.fork());
        let disk_bytes = shape.disk_bytes(shape.disk_extents);
        let disks = (0..shape.disks).map(|_| Arc::new(Mutex::new(SimulatedDisk::new(disk_bytes)))).collect();
        let medium = Medium { disks, disk_index, devices: Vec::new() };

        Self {
            rng,
            trace: Trace::new(options.verbose),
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

    /// Adds an event to the trace, with the current time.
    pub(crate) fn record_event(&mut self, name: &'static str, numbers: &[u64]) {
        self.trace.event(self.time.now_us(), name, numbers);
    }

    /// True after the power failed during a commit.
    pub(crate) fn power_failed(&self) -> bool {
        self.medium.disk_index.lock().crashed
    }

    /// Creates a call on the block `name`, and reports it to the oracle and the trace. The call only runs when later steps
    /// poll it. Does nothing if no store is open.
    pub(crate) fn begin_call(&mut self, kind: CallKind, name: BlockName, timeout_us: u64) {
        let Some(store_run) = &self.store_run else { return };
        self.calls += 1;
        let deadline_us = self.time.now_us() + timeout_us;
        let call = Call { number: self.calls, kind, name, began: self.oracle.step, deadline_us };
        let deadline = self.time.now() + Duration::from_micros(timeout_us);
        let work = perform(&store_run.store, &call, deadline);

        self.oracle.began(&call);
        self.tasks.lock().spawn(call, work);
        self.record_event(kind.name(), &[call.number, u64::from(name.0), kind.trace_code(), timeout_us]);
    }

    /// Runs steps until all calls have started and completed, or the power fails.
    pub(crate) fn run_calls(&mut self) -> Result<(), BrokenInvariant> {
        while !self.power_failed() && (self.calls_to_come > 0 || self.tasks.lock().len() > 0) {
            if self.step()? == StepOutcome::Idle {
                return violated("INV-DEADLINE", "calls wait, but no action is possible");
            }
        }
        Ok(())
    }

    /// Performs one random action, advances the time by a few microseconds, and checks the results. Returns
    /// `StepOutcome::Idle` if no action is possible. Fails after [`STEPS_MAX`] steps, because the run is then stuck.
    pub(crate) fn step(&mut self) -> Result<StepOutcome, BrokenInvariant> {
        self.oracle.step += 1;
        if self.oracle.step > STEPS_MAX {
            return violated("INV-DEADLINE", "the run does not come to an end");
        }

        let Some(action) = self.choose_action() else { return Ok(StepOutcome::Idle) };
        self.act(action)?;
        let pause_us = self.rng.below(40);
        self.time.advance_to(self.time.now_us() + pause_us);

        self.check_step()?;
        Ok(StepOutcome::Acted)
    }

    /// Lets the devices start and deliver their operations, and then checks what has happened since the last check: the
    /// store's deltas, new index entries, and completed calls' results. Results are not checked after a power failure,
    /// because the crash abandons their calls.
    pub(crate) fn check_step(&mut self) -> Result<(), BrokenInvariant> {
        let Some(store_run) = &self.store_run else { return Ok(()) };
        for device in &self.medium.devices {
            device.pump();
        }

        self.oracle.now_us = self.time.now_us();
        let applied = self.oracle.apply_deltas(&store_run.store, &self.medium);
        // The trace also shows the changes that have violated an invariant.
        self.trace_changes();
        applied?;

        let premature = self.medium.disk_index.lock().premature.take();
        if let Some(entry) = premature {
            return violated(
                "INV-PUBLISH",
                format!("the index on disk names what is not durable: {entry:?}"),
            );
        }
        if self.power_failed() {
            return Ok(());
        }

        let ended = self.tasks.lock().take_ended();
        for (call, result) in ended {
            self.check_ended_call(&call, result)?;
        }
        Ok(())
    }

    /// Passes a call's result to the oracle for checking. Keeps a hit's lease until a later step drops it and rechecks its
    /// bytes.
    fn check_ended_call(&mut self, call: &Call, result: CallResult) -> Result<(), BrokenInvariant> {
        let now_us = self.time.now_us();
        self.trace.event(now_us, "ended", &[call.number]);

        // A store that is closing does not guarantee removals.
        let is_closing = self.writer().is_none();
        if is_closing && matches!(result, CallResult::Removed(_)) {
            self.oracle.abandoned(call);
            return Ok(());
        }

        let Some(lease) = self.oracle.check(call, result, now_us, &self.medium)? else { return Ok(()) };
        self.trace.event(now_us, "hit", &[lease.generation().0, u64::from(lease.crc32())]);
        if let Some((name, version)) = identify(&lease)
            && let Some(store_run) = &mut self.store_run
        {
            store_run.leases.push(HeldLease { lease, name, version });
        }
        Ok(())
    }

    /// The writer of the open store, until it is shut down.
    fn writer(&self) -> Option<&Writer> {
        self.store_run.as_ref()?.writer.as_ref()
    }

    /// Adds to the trace the changes that the index has applied since the last call, and the deltas of the last step.
    pub(crate) fn trace_changes(&mut self) {
        let now_us = self.time.now_us();
        let committed = std::mem::take(&mut self.medium.disk_index.lock().committed);
        for change in committed {
            match change {
                DiskIndexChange::PutBlock(entry) => {
                    let name = u64::from(BlockName::of(&entry.id).0);
                    self.trace.event(now_us, "index: put", &[name, entry.sector, entry.generation.0]);
                }
                DiskIndexChange::DeleteBlock(id) => {
                    let name = u64::from(BlockName::of(&id).0);
                    self.trace.event(now_us, "index: delete", &[name, 0, 0]);
                }
                DiskIndexChange::PutExtent(entry) => {
                    let numbers = [entry.extent.into(), entry.location.local.into(), entry.failed.into()];
                    self.trace.event(now_us, "index: extent", &numbers);
                }
                DiskIndexChange::ReserveGenerations(until) => {
                    self.trace.event(now_us, "index: reserve generations", &[until, 0, 0]);
                }
            }
        }

        for delta in self.oracle.deltas() {
            let name = BlockName::of(&delta.id);
            let is_nvme = delta.tier == Tier::Nvme;
            self.trace.event(now_us, "delta", &[name.0.into(), is_nvme.into(), delta.added.into()]);
        }
    }

    /// Chooses one of the possible actions by their weights. Returns `None` if there is none.
    fn choose_action(&mut self) -> Option<Action> {
        let store_run = self.store_run.as_ref()?;
        let candidates = self.candidate_actions(store_run);
        let possible = candidates.iter().filter(|candidate| candidate.is_possible);
        let total_weight: u64 = possible.clone().map(|candidate| candidate.weight).sum();
        if total_weight == 0 {
            return None;
        }

        let mut remaining_weight = self.rng.below(total_weight);
        for candidate in possible {
            if remaining_weight < candidate.weight {
                return Some(candidate.action);
            }
            remaining_weight -= candidate.weight;
        }
        None
    }

    /// Returns every action with its weight, and whether it is possible in the current state.
    fn candidate_actions(&self, store_run: &StoreRun) -> [CandidateAction; 12] {
        let open_calls = self.tasks.lock().len();
        let has_ready_calls = self.tasks.lock().ready_count() > 0;
        let has_calls_to_come = self.calls_to_come > 0;
        let can_begin = has_calls_to_come && open_calls < CALLS_MAX;
        let can_give_up = has_calls_to_come && open_calls > 0;

        let has_operations = self.medium.in_flight() > 0;
        let is_stalled = self.time.now_us() < self.stalled_until_us;
        let can_complete = has_operations && !is_stalled;
        let has_messages = store_run.has_writer_messages();
        let is_committing = self.medium.index().is_committing();

        let waits_for_time = self.time.next_alarm_us().is_some() || (has_operations && is_stalled);
        let can_pass_time = waits_for_time && !has_ready_calls;
        let has_work = has_ready_calls || has_messages || is_committing || can_complete;
        // Time passes seldom while there is other work, because a jump to the next alarm can expire the deadline of a call.
        let time_weight = if has_work { 8 } else { 100 };

        let has_leases = !store_run.leases.is_empty();
        let lease_weight = if store_run.leases.len() > LEASES_MAX { 230 } else { 30 };

        let flip_weight = u64::from(self.faults.bit_flip);
        let stall_weight = u64::from(self.faults.stall);
        let fill_weight = u64::from(self.faults.full) / 100;

        [
            CandidateAction { action: Action::Poll, weight: 300, is_possible: has_ready_calls },
            CandidateAction { action: Action::Complete, weight: 200, is_possible: can_complete },
            CandidateAction { action: Action::Commit, weight: 20, is_possible: is_committing },
            CandidateAction { action: Action::RunWriter, weight: 150, is_possible: has_messages },
            CandidateAction { action: Action::Begin, weight: 100, is_possible: can_begin },
            CandidateAction { action: Action::PassTime, weight: time_weight, is_possible: can_pass_time },
            CandidateAction { action: Action::GiveUp, weight: 6, is_possible: can_give_up },
            CandidateAction { action: Action::DropLease, weight: lease_weight, is_possible: has_leases },
            CandidateAction { action: Action::FlipBit, weight: flip_weight, is_possible: has_calls_to_come },
            CandidateAction { action: Action::Stall, weight: stall_weight, is_possible: can_complete },
            CandidateAction { action: Action::Fill, weight: fill_weight, is_possible: has_calls_to_come },
            CandidateAction { action: Action::Compare, weight: 5, is_possible: open_calls > 0 },
        ]
    }

    /// Performs an action that [`Self::candidate_actions`] has found possible, and traces it.
    fn act(&mut self, action: Action) -> Result<(), BrokenInvariant> {
        let Some(store_run) = &mut self.store_run else { return Ok(()) };
        let now_us = self.time.now_us();
        match action {
            Action::Poll => {
                let choice = self.rng.next();
                let call_number = self.tasks.lock().poll_any(choice).unwrap_or(0);
                self.trace.event(now_us, "polled", &[call_number]);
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
            Action::Begin => self.begin_random_call(),
            Action::PassTime => {
                let mut next_us = self.time.next_alarm_us().unwrap_or(u64::MAX);
                if now_us < self.stalled_until_us {
                    next_us = next_us.min(self.stalled_until_us);
                }
                self.time.advance_to(next_us);
                self.trace.event(now_us, "time", &[next_us]);
            }
            Action::GiveUp => {
                let open_calls = self.tasks.lock().len();
                let index = self.rng.index(open_calls);
                let call = self.tasks.lock().cancel(index);
                self.oracle.abandoned(&call);
                self.trace.event(now_us, "gave up", &[call.number]);
            }
            Action::DropLease => {
                let index = self.rng.index(store_run.leases.len());
                let held = store_run.leases.swap_remove(index);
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

    /// Starts a random call, and counts it against `calls_to_come`. After half of the removals, the next call puts the
    /// removed block again with other bytes.
    fn begin_random_call(&mut self) {
        self.calls_to_come -= 1;
        let (name, kind) = self.choose_call();
        if kind == CallKind::Remove && self.rng.one_in(2) {
            self.replaced = Some(name);
        }

        let timeout_us = choose_timeout_us(&mut self.rng);
        // A pin does not wait, and the oracle counts its duration from the deadline of the call.
        let timeout_us = if matches!(kind, CallKind::Pin { .. }) { 0 } else { timeout_us };
        self.begin_call(kind, name, timeout_us);
    }

    /// Chooses the block and the kind of the next call.
    fn choose_call(&mut self) -> (BlockName, CallKind) {
        if let Some(name) = self.replaced.take() {
            let payload = self.oracle.replace_payload(name);
            let ack = if self.rng.one_in(2) { AckLevel::Durable } else { AckLevel::Host };
            return (name, CallKind::put(payload, ack));
        }

        let name = choose_name(&mut self.rng, self.shape.churns);
        if self.shape.churns && self.rng.one_in(4) {
            return (name, CallKind::Remove);
        }
        let kind = CallKind::choose(&mut self.rng, |rng| self.oracle.choose_payload(name, rng));
        (name, kind)
    }
}

impl HeldLease {
    /// Drops the lease, and checks that its bytes have not changed while it was held.
    fn end(self) -> Result<(), BrokenInvariant> {
        if !is_payload_of(&self.lease, self.name, self.version) {
            return violated("INV-BYTES", format!("{:?} changed under a lease", self.name));
        }
        Ok(())
    }
}
