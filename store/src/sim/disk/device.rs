//! A device on a simulated disk. It uses the transfer table of the real drivers. The world decides when an
//! operation ends, and with which fault.

use std::io;
use std::sync::Arc;

use hearth_proto::limits::SECTOR_BYTES;
use parking_lot::Mutex;

use super::faults::Faults;
use super::{ATOM_BYTES, SimulatedDisk};
use crate::nvme::device::transfer::TransferMemory;
use crate::nvme::device::transfer_table::{Operation, TransferId, TransferTable};
use crate::nvme::device::{Device, FileSystemSpace, Request};
use crate::sim::rng::Rng;
use crate::sync::SimulatedTime;

const TRANSFERS_MAX: usize = 16;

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
    misreads: u64,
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
    Read { offset: usize, start: usize, len: usize },
    Write { offset: usize, start: usize, len: usize },
    Sync { covered: u64 },
    Discard { offset: usize, len: usize },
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
            misreads: 0,
            failed_writes: Vec::new(),
        };
        Arc::new(Self { state: Mutex::new(state), disk, time })
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.state.lock().in_flight.len()
    }

    /// The number of injected errors, and of reads from a wrong place.
    pub(crate) fn injected_faults(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.errors, state.misreads)
    }

    pub(crate) fn failed_writes(&self) -> Vec<usize> {
        self.state.lock().failed_writes.clone()
    }

    /// Starts the operations that can start now, and ends the reads whose deadline has passed.
    pub(crate) fn pump(&self) {
        loop {
            let completed = {
                let mut state = self.state.lock();
                state.submit_all(&self.disk, &self.time);
                state.transfers.pop_completed()
            };
            let Some(completed) = completed else { return };
            completed.notify();
        }
    }

    /// Ends the operation with this index among those in flight.
    pub(crate) fn complete(&self, index: usize, rng: &mut Rng, faults: &Faults) -> Completion {
        let completion = {
            let mut state = self.state.lock();
            let InFlightOperation { id, operation } = state.in_flight.swap_remove(index);
            let (completion, result) = match operation {
                _ if rng.chance(faults.interrupted) => {
                    let completion = Completion { name: "interrupted", offset: 0, count: u64::from(id.0) };
                    (completion, Err(io::ErrorKind::Interrupted.into()))
                }
                SimulatedOperation::Read { offset, start, len } => {
                    self.read(&mut state, id, [offset, start, len], rng, faults)
                }
                SimulatedOperation::Write { offset, start, len } => {
                    self.write(&mut state, id, [offset, start, len], rng, faults)
                }
                SimulatedOperation::Sync { covered } => self.sync(&mut state, covered, rng, faults),
                SimulatedOperation::Discard { offset, len } => {
                    let completion = Completion { name: "discard", offset: offset as u64, count: len as u64 };
                    match faults.discards {
                        true => {
                            self.disk.lock().discard(offset, len);
                            (completion, Ok(0))
                        }
                        false => (completion, Err(io::ErrorKind::Unsupported.into())),
                    }
                }
            };
            state.transfers.complete(id, result);
            completion
        };
        self.pump();
        completion
    }

    /// Loses power. Operations in flight may have reached the disk's cache.
    pub(crate) fn crash(&self) {
        let mut state = self.state.lock();
        state.stopped = true;
        for InFlightOperation { id, operation } in std::mem::take(&mut state.in_flight) {
            match operation {
                SimulatedOperation::Write { offset, start, len } => {
                    let memory = state.transfers.take_memory(id).expect("a transfer in flight has memory");
                    self.disk.lock().write(offset, &record(&memory)[start..start + len]);
                    state.transfers.return_memory(id, memory);
                }
                SimulatedOperation::Discard { offset, len } => self.disk.lock().discard(offset, len),
                SimulatedOperation::Read { .. } | SimulatedOperation::Sync { .. } => {}
            }
        }
        // Dropped without the lock: the waiters hold references to the store and so to this device.
        let abandoned = std::mem::replace(&mut state.transfers, TransferTable::new(TRANSFERS_MAX));
        drop(state);
        drop(abandoned);
    }

    fn read(
        &self,
        state: &mut DeviceState,
        id: TransferId,
        [offset, start, len]: [usize; 3],
        rng: &mut Rng,
        faults: &Faults,
    ) -> (Completion, io::Result<usize>) {
        let disk = self.disk.lock();
        if rng.chance(faults.read_error) {
            state.errors += 1;
            return (Completion { name: "read error", offset: offset as u64, count: 0 }, Err(eio()));
        }
        let from = match rng.chance(faults.misdirected_read) {
            true => {
                state.misreads += 1;
                misdirected_offset(rng, disk.len_bytes(), len)
            }
            false => offset,
        };
        let len = shorten(len, rng, faults);
        let mut memory = state.transfers.take_memory(id).expect("a transfer in flight has memory");
        let TransferMemory::Slot(slot) = &mut memory else { panic!("a read fills a slot") };
        let count = disk.read(from, &mut slot.record_mut()[start..start + len]);
        state.transfers.return_memory(id, memory);
        (Completion { name: "read", offset: from as u64, count: count as u64 }, Ok(count))
    }

    fn write(
        &self,
        state: &mut DeviceState,
        id: TransferId,
        [offset, start, len]: [usize; 3],
        rng: &mut Rng,
        faults: &Faults,
    ) -> (Completion, io::Result<usize>) {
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
            let to = misdirected_offset(rng, disk.len_bytes(), len);
            let count = disk.write(to, data);
            disk.taint(to, len);
            disk.taint(offset, len);
            (Completion { name: "misdirected write", offset: to as u64, count: count as u64 }, Ok(len))
        } else {
            let count = disk.write(offset, &data[..shorten(len, rng, faults)]);
            (Completion { name: "write", offset: offset as u64, count: count as u64 }, Ok(count))
        };
        state.transfers.return_memory(id, memory);
        outcome
    }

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
            disk.forget_volatile(|| rng.below(2) == 0);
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
    fn submit_all(&mut self, disk: &Mutex<SimulatedDisk>, time: &SimulatedTime) {
        while let Some(submission) = self.transfers.next(time.now()) {
            let operation = match submission.operation {
                Operation::Read(span) => SimulatedOperation::Read {
                    offset: span.offset as usize,
                    start: span.start,
                    len: span.len,
                },
                Operation::Write(span) => SimulatedOperation::Write {
                    offset: span.offset as usize,
                    start: span.start,
                    len: span.len,
                },
                Operation::Sync => SimulatedOperation::Sync { covered: disk.lock().writes_ended() },
                Operation::Discard { offset, len } => {
                    SimulatedOperation::Discard { offset: offset as usize, len: len as usize }
                }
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
        match self.disk.lock().allocate(len_bytes as usize) {
            true => Ok(()),
            false => Err(io::Error::from_raw_os_error(libc::ENOSPC)),
        }
    }

    fn submit(&self, request: Request) {
        {
            let mut state = self.state.lock();
            if !state.stopped {
                state.transfers.push(request);
                state.submit_all(&self.disk, &self.time);
                return;
            }
        }
        request.refuse(io::Error::new(io::ErrorKind::NotConnected, "the device is stopped"));
    }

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

fn record(memory: &TransferMemory) -> &[u8] {
    match memory {
        TransferMemory::Slot(slot) => slot.slot().record(),
        TransferMemory::Block(block) => block.slot().record(),
    }
}

/// Shortens a transfer to whole atoms, but to at least one sector: real devices transfer less only at their
/// end.
fn shorten(len: usize, rng: &mut Rng, faults: &Faults) -> usize {
    match len > SECTOR_BYTES && rng.chance(faults.short) {
        true => SECTOR_BYTES + rng.index((len - SECTOR_BYTES) / ATOM_BYTES) * ATOM_BYTES,
        false => len,
    }
}

/// A random other offset with enough space for the transfer.
fn misdirected_offset(rng: &mut Rng, disk_bytes: usize, len: usize) -> usize {
    rng.index(disk_bytes.saturating_sub(len) / ATOM_BYTES + 1) * ATOM_BYTES
}

fn eio() -> io::Error {
    io::Error::from_raw_os_error(libc::EIO)
}
