//! Tests of the device contract, on a real file with every driver.

mod block_device;
mod drivers;
mod transfer_table;

use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use hearth_proto::{BlockId, BlockKey, Generation, NamespaceId, Urgency};
use tempfile::{TempDir, tempdir};

use super::request::{CompletionCallback, ReadFuture};
use super::*;
use crate::arena::{Arena, HostBlock, SlotMut};
use crate::nvme::format::Footer;
use crate::nvme::format::codec::Codec;

const TIMEOUT: Duration = Duration::from_secs(60);
const FILE_BYTES: u64 = 4 << 20;

/// Returns the drivers with their names. An emulator of system calls has no io_uring, and containers often forbid it.
fn drivers() -> Vec<(&'static str, DiskDriver)> {
    let mut drivers = vec![("threads", DiskDriver::Threads)];
    match io_uring::IoUring::new(1) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM)) => {
            hearth_seeds::report_skip(&format!(
                "the driver for io_uring, which this system lacks or forbids: {error}"
            ));
        }
        _ => drivers.push(("ring", DiskDriver::IoUring)),
    }
    drivers
}

/// A device and an arena.
struct Bench {
    arena: Arc<Arena>,
    device: Arc<dyn Device>,
}

impl Bench {
    /// A device with an arena of 8 MiB.
    fn new(path: &Path, driver: DiskDriver) -> Self {
        let arena = Arena::new(8 << 20, 1 << 20).unwrap();
        let device = start(SlabFile::open(path).unwrap(), driver).unwrap();
        Self { arena, device }
    }

    /// A block filled with `fill` and sealed as the store does it.
    fn block(&self, len: usize, fill: u8) -> Arc<HostBlock> {
        block(&self.arena, len, fill)
    }

    fn read(&self, offset: u64, len: usize, deadline: Instant) -> ReadFuture {
        let (done, end) = ReadCompletion::new();
        let slot = self.arena.allocate(len).unwrap();
        self.device.submit(Request::Read { offset, slot, urgency: Urgency::Normal, deadline, done });
        end
    }

    fn read_now(&self, offset: u64, len: usize) -> io::Result<SlotMut> {
        self.read(offset, len, soon()).wait()
    }

    fn write(&self, offset: u64, block: Arc<HostBlock>) -> Wait {
        let (done, wait) = done();
        self.device.submit(Request::Write { offset, block, done });
        wait
    }

    fn used_bytes(&self) -> u64 {
        self.arena.space().lock().used_bytes()
    }
}

/// The waiter's end of a write.
struct Wait(mpsc::Receiver<io::Result<()>>);

impl Wait {
    fn wait(self) -> io::Result<()> {
        self.0.recv_timeout(TIMEOUT).expect("every request ends")
    }

    fn has_ended(&self) -> Option<io::Result<()>> {
        self.0.try_recv().ok()
    }
}

fn done() -> (CompletionCallback, Wait) {
    let (done, wait) = mpsc::channel();
    (Box::new(move |result| done.send(result).unwrap()), Wait(wait))
}

fn soon() -> Instant {
    Instant::now() + TIMEOUT
}

fn block(arena: &Arc<Arena>, len: usize, fill: u8) -> Arc<HostBlock> {
    let mut slot = arena.allocate(len).unwrap();
    slot.fill(fill);
    let id = BlockId { namespace: NamespaceId(0), key: BlockKey([fill; 32]) };
    let payload_len = len as u32;
    slot.seal(&Footer {
        id,
        codec: Codec::Raw,
        payload_len,
        stored_len: payload_len,
        generation: Generation(1),
        payload_crc: 0,
    });
    Arc::new(HostBlock::new(slot.into_slot(), Generation(1), 0))
}

/// Runs a test with every driver, on a file of [`FILE_BYTES`], and checks for leaked slots.
fn on_every_driver(test: impl Fn(&Bench, &TempDir)) {
    for (name, driver) in drivers() {
        println!("driver: {name}");
        let dir = tempdir().unwrap();
        let bench = Bench::new(&slab(&dir), driver);
        bench.device.allocate(FILE_BYTES).unwrap();
        test(&bench, &dir);
        bench.device.stop();
        assert_eq!(bench.used_bytes(), 0, "INV-LEAK");
    }
}

fn slab(dir: &TempDir) -> std::path::PathBuf {
    dir.path().join("slab")
}
