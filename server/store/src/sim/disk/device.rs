//! A device on a simulated disk. It uses the same transfer table as the real drivers. The world decides when an operation
//! completes, and with which fault.

use std::io;
use std::sync::Arc;

use hearth_proto::limits::SECTOR_BYTES;
use parking_lot::Mutex;

use super::faults::Faults;
use super::{ATOM_BYTES, SimulatedDisk};
use crate::nvme::device::transfer::TransferMemory;
use crate::nvme::device::transfer_table::{Operation, RecordSpan, TransferId, TransferTable};
use crate::nvme::device::{Device, FileSystemSpace, Request};
use crate::sim::rng::Rng;
use crate::sync::SimulatedTime;

/// Maximum number of transfers in flight on one device.
const TRANSFERS_MAX: usize = 16;

/// One disk's driver during one store run.
pub(crate) struct SimulatedDevice {
    state: Mutex<DeviceState>,
    disk: Arc<Mutex<SimulatedDisk>>,
    time: Arc<SimulatedTime>,
}

struct DeviceState {
    transfers: TransferTable,
    in_flight: Vec<InFlightOperation>,
    stopped: bool,
    /// Operations that failed because of an injected error.
    errors: u64,
    misdirected_reads: u64,
    /// Offsets of writes that failed permanently.
    failed_writes: Vec<usize>,
}

#[derive(Clone, Copy)]
struct InFlightOperation {
    id: TransferId,
    operation: SimulatedOperation,
}

#[derive(Clone, Copy)]
enum SimulatedOperation {
    Read(TransferRange),
    Write(TransferRange),
    /// A sync that makes the first `covered` writes of the disk durable.
    Sync {
        covered: u64,
    },
}

/// The bytes that a read or a write transfers.
#[derive(Clone, Copy)]
struct TransferRange {
    /// Offset on the disk.
    offset: usize,
    /// Offset in the memory of the record.
    start: usize,
    len: usize,
}

impl From<RecordSpan> for TransferRange {
    fn from(span: RecordSpan) -> Self {
        Self { offset: span.offset as usize, start: span.start, len: span.len }
    }
}

/// The result of an operation, for the trace.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Completion {
    pub(crate) name: &'static str,
    pub(crate) offset: u64,
    pub(crate) count: u64,
}

impl SimulatedDevice {
    pub(crate) fn new(disk: Arc<Mutex<SimulatedDisk>>, time: Arc<SimulatedTime>) -> Arc<Self> {
        let state = DeviceState {
            transfers: TransferTable::new(TRANSFERS_MAX),
            in_flight: Vec::new(),
            stopped: false,
            errors: 0,
            misdirected_reads: 0,
            failed_writes: Vec::new(),
        };
        Arc::new(Self { state: Mutex::new(state), disk, time })
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.state.lock().in_flight.len()
    }

    pub(crate) fn injected_errors(&self) -> u64 {
        self.state.lock().errors
    }

    /// The number of reads that returned bytes from the wrong offset.
    pub(crate) fn misdirected_reads(&self) -> u64 {
        self.state.lock().misdirected_reads
    }

    /// The offsets of the writes that have failed with an injected error.
    pub(crate) fn failed_writes(&self) -> Vec<usize> {
        self.state.lock().failed_writes.clone()
    }

    /// Starts the operations that the transfer table allows now, and notifies the waiters of all finished transfers. These
    /// include reads whose deadline has passed.
    pub(crate) fn pump(&self) {
        loop {
            let mut state = self.state.lock();
            state.submit_all(&self.disk, &self.time);
            let completed = state.transfers.pop_completed();
            drop(state);

            let Some(completed) = completed else { return };
            completed.notify();
        }
    }

    /// Completes the in-flight operation at `index`: performs it on the disk, or injects one of `faults` instead. Then
    /// notifies the store and starts further operations. Returns the event for the trace.
    pub(crate) fn complete(&self, index: usize, rng: &mut Rng, faults: &Faults) -> Completion {
        let mut state = self.state.lock();
        let in_flight = state.in_flight.swap_remove(index);
        let (completion, result) = self.execute(&mut state, in_flight, rng, faults);
        state.transfers.complete(in_flight.id, result);
        drop(state);

        self.pump();
        completion
    }

    /// Cuts power to the device, which then refuses further requests. In-flight writes reach the disk's cache, so that the
    /// disk crash decides their effect. No transfer is completed.
    pub(crate) fn crash(&self) {
        let mut state = self.state.lock();
        state.stopped = true;
        for InFlightOperation { id, operation } in std::mem::take(&mut state.in_flight) {
            match operation {
                SimulatedOperation::Write(TransferRange { offset, start, len }) => {
                    let memory = state.transfers.take_memory(id).expect("a transfer in flight has memory");
                    self.disk.lock().write(offset, &record(&memory)[start..start + len]);
                    state.transfers.return_memory(id, memory);
                }
                SimulatedOperation::Read(_) | SimulatedOperation::Sync { .. } => {}
            }
        }

        // Dropped without the lock: the waiters hold references to the store and so to this device.
        let abandoned = std::mem::replace(&mut state.transfers, TransferTable::new(TRANSFERS_MAX));
        drop(state);
        drop(abandoned);
    }

    /// Performs an operation on the disk, or a fault in its place. Returns the event for the trace, and the result for the
    /// store.
    fn execute(
        &self,
        state: &mut DeviceState,
        in_flight: InFlightOperation,
        rng: &mut Rng,
        faults: &Faults,
    ) -> (Completion, io::Result<usize>) {
        let InFlightOperation { id, operation } = in_flight;
        if rng.chance(faults.interrupted) {
            let completion = Completion { name: "interrupted", offset: 0, count: u64::from(id.0) };
            return (completion, Err(io::ErrorKind::Interrupted.into()));
        }
        match operation {
            SimulatedOperation::Read(range) => self.read(state, id, range, rng, faults),
            SimulatedOperation::Write(range) => self.write(state, id, range, rng, faults),
            SimulatedOperation::Sync { covered } => self.sync(state, covered, rng, faults),
        }
    }

    /// Reads into the memory of a transfer. The read may fail, come from a wrong place, or be short.
    fn read(
        &self,
        state: &mut DeviceState,
        id: TransferId,
        range: TransferRange,
        rng: &mut Rng,
        faults: &Faults,
    ) -> (Completion, io::Result<usize>) {
        let TransferRange { offset, start, len } = range;
        let disk = self.disk.lock();
        if rng.chance(faults.read_error) {
            state.errors += 1;
            return (Completion { name: "read error", offset: offset as u64, count: 0 }, Err(eio()));
        }

        let mut source_offset = offset;
        if rng.chance(faults.misdirected_read) {
            state.misdirected_reads += 1;
            source_offset = misdirected_offset(rng, disk.len_bytes(), len);
        }
        let len = shorten(len, rng, faults);

        let mut memory = state.transfers.take_memory(id).expect("a transfer in flight has memory");
        let TransferMemory::Slot(slot) = &mut memory else { panic!("a read fills a slot") };
        let count = disk.read(source_offset, &mut slot.record_mut()[start..start + len]);
        state.transfers.return_memory(id, memory);
        (Completion { name: "read", offset: source_offset as u64, count: count as u64 }, Ok(count))
    }

    /// Writes the memory of a transfer. The write may fail after some atoms, go to a wrong place, or be short.
    fn write(
        &self,
        state: &mut DeviceState,
        id: TransferId,
        range: TransferRange,
        rng: &mut Rng,
        faults: &Faults,
    ) -> (Completion, io::Result<usize>) {
        let TransferRange { offset, start, len } = range;
        let mut disk = self.disk.lock();
        let memory = state.transfers.take_memory(id).expect("a transfer in flight has memory");
        let data = &record(&memory)[start..start + len];

        let outcome = if rng.chance(faults.write_error) {
            state.errors += 1;
            state.failed_writes.push(offset);
            let count = rng.index(len / ATOM_BYTES + 1) * ATOM_BYTES;
            disk.write(offset, &data[..count]);
            (Completion { name: "write error", offset: offset as u64, count: count as u64 }, Err(eio()))
        } else if rng.chance(faults.misdirected_write) {
            let wrong_offset = misdirected_offset(rng, disk.len_bytes(), len);
            let count = disk.write(wrong_offset, data);
            disk.taint(wrong_offset, len);
            disk.taint(offset, len);
            let completion =
                Completion { name: "misdirected write", offset: wrong_offset as u64, count: count as u64 };
            (completion, Ok(len))
        } else {
            let len = shorten(len, rng, faults);
            let count = disk.write(offset, &data[..len]);
            (Completion { name: "write", offset: offset as u64, count: count as u64 }, Ok(count))
        };

        state.transfers.return_memory(id, memory);
        outcome
    }

    /// Makes the first `covered` writes durable. The sync may fail and lose writes, or succeed without an effect.
    fn sync(
        &self,
        state: &mut DeviceState,
        covered: u64,
        rng: &mut Rng,
        faults: &Faults,
    ) -> (Completion, io::Result<usize>) {
        let mut disk = self.disk.lock();
        let volatile = disk.volatile_count() as u64;
        if rng.chance(faults.sync_error) {
            state.errors += 1;
            disk.forget_volatile(|| rng.one_in(2));
            return (Completion { name: "sync error", offset: covered, count: volatile }, Err(eio()));
        }
        if rng.chance(faults.false_sync) {
            disk.false_sync();
            return (Completion { name: "false sync", offset: covered, count: volatile }, Ok(0));
        }
        disk.sync(covered);
        (Completion { name: "sync", offset: covered, count: volatile }, Ok(0))
    }
}

impl DeviceState {
    /// Starts every operation that the transfer table allows now, by adding it to `in_flight`. A sync covers only the writes
    /// that have completed so far.
    fn submit_all(&mut self, disk: &Mutex<SimulatedDisk>, time: &SimulatedTime) {
        while let Some(submission) = self.transfers.next(time.now()) {
            let operation = match submission.operation {
                Operation::Read(span) => SimulatedOperation::Read(span.into()),
                Operation::Write(span) => SimulatedOperation::Write(span.into()),
                Operation::Sync => SimulatedOperation::Sync { covered: disk.lock().writes_ended() },
            };
            self.in_flight.push(InFlightOperation { id: submission.id, operation });
        }
    }
}

impl Device for SimulatedDevice {
    fn len_bytes(&self) -> u64 {
        self.disk.lock().len_bytes() as u64
    }

    fn space(&self) -> io::Result<Option<FileSystemSpace>> {
        Ok(None)
    }

    fn allocate(&self, len_bytes: u64) -> io::Result<()> {
        let has_space = self.disk.lock().allocate(len_bytes as usize);
        if !has_space {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        Ok(())
    }

    fn submit(&self, request: Request) {
        let mut state = self.state.lock();
        if state.stopped {
            drop(state);
            request.refuse(io::Error::new(io::ErrorKind::NotConnected, "the device is stopped"));
            return;
        }
        state.transfers.push(request);
        state.submit_all(&self.disk, &self.time);
    }

    /// Refuses further requests, and completes the remaining operations without faults.
    fn stop(&self) {
        self.state.lock().stopped = true;
        let mut rng = Rng::new(0);
        loop {
            self.pump();
            if self.in_flight() == 0 {
                return;
            }
            self.complete(0, &mut rng, &Faults::default());
        }
    }
}

/// The bytes of the whole record that a transfer belongs to.
fn record(memory: &TransferMemory) -> &[u8] {
    match memory {
        TransferMemory::Slot(slot) => slot.slot().record(),
        TransferMemory::Block(block) => block.slot().record(),
    }
}

/// Returns how many of `len` bytes a transfer moves: usually all, but after a fault only some whole atoms, the units that
/// the disk writes atomically. At least one sector remains, because real devices transfer less only at their end.
fn shorten(len: usize, rng: &mut Rng, faults: &Faults) -> usize {
    let is_short = len > SECTOR_BYTES && rng.chance(faults.short);
    if !is_short {
        return len;
    }
    let further_atoms = (len - SECTOR_BYTES) / ATOM_BYTES;
    SECTOR_BYTES + rng.index(further_atoms) * ATOM_BYTES
}

/// Returns a random offset for a misdirected transfer. It is atom-aligned, and `len` bytes fit between it and the end of the
/// disk.
fn misdirected_offset(rng: &mut Rng, disk_bytes: usize, len: usize) -> usize {
    let last_atom = disk_bytes.saturating_sub(len) / ATOM_BYTES;
    rng.index(last_atom + 1) * ATOM_BYTES
}

fn eio() -> io::Error {
    io::Error::from_raw_os_error(libc::EIO)
}
