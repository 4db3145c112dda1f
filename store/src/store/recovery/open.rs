//! Opens a store on real files: the index, the slabs and the threads.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use super::monitor::{DriveMonitor, MonitorThread};
use super::slabs::{OpenedSlabs, ProbedSlabs, start_driver};
use super::{RecoveryReport, StoreParts, assemble, new_core};
use crate::arena::Arena;
use crate::error::OpenError;
use crate::nvme::device::{Device, SlabFile};
use crate::nvme::disk_index::{CreateOptions, DiskIndex, RocksDiskIndex};
use crate::nvme::drive::Drive;
use crate::nvme::format::{StoreId, Superblock};
use crate::nvme::volume::VolumeSlab;
use crate::store::{NvmeConfig, SlabConfig, StoreConfig};
use crate::sync::{Clock, Mailbox};
use crate::tiers::Core;
use crate::tiers::nvme::write::WriterMessage;
use crate::writer::{CommitThread, Writer};

/// Number of generations reserved for each second of wall-clock time. No store handles that many puts per second.
const GENERATIONS_PER_SECOND: u64 = 1 << 24;

/// The threads of a store with an NVMe tier.
pub(crate) struct StoreThreads {
    mailbox: Arc<Mailbox<WriterMessage>>,
    writer: JoinHandle<()>,
    pub(crate) drives: Vec<Arc<Drive>>,
    monitors: Vec<MonitorThread>,
}

impl StoreThreads {
    /// Writes earlier puts to NVMe, then ends the threads.
    pub(crate) fn stop(self) {
        // Fails only if the thread has ended already.
        let _ = self.mailbox.send(WriterMessage::Stop);
        if self.writer.join().is_err() {
            tracing::error!("the durability thread panicked");
        }
        self.monitors.into_iter().for_each(MonitorThread::stop);
        self.drives.iter().for_each(|drive| drive.stop());
    }
}

/// Replaces dependencies of a store before it opens, for tests.
pub(crate) type WrapParts<'a> = &'a dyn Fn(StoreParts) -> StoreParts;

/// The store, its threads if it has an NVMe tier, and the report.
pub(crate) type OpenedStore = (Arc<Core>, Option<StoreThreads>, RecoveryReport);

/// A slab whose driver runs, unless its drive is out of service.
type StartedSlab = (Superblock, Arc<Drive>);

/// Opens a store. Tests use `wrap_parts` to inject failures.
///
/// An index that cannot be read is renamed, and the store starts without its blocks, which are only cached.
pub(crate) fn open(
    config: &StoreConfig,
    wrap_parts: Option<WrapParts<'_>>,
) -> Result<OpenedStore, OpenError> {
    let started_at = Instant::now();
    config.check()?;
    let clock = Clock::real();
    let mut opened = open_once(config, wrap_parts);
    if let (Err(OpenError::IndexDamaged { detail, .. }), Some(nvme)) = (&opened, &config.nvme) {
        let refuse = OpenError::io("rename the damaged index");
        let damaged_index = RocksDiskIndex::set_aside(&nvme.dir, clock.unix_ms()).map_err(refuse)?;
        tracing::error!(
            detail, damaged_index = %damaged_index.display(),
            "the index on disk is damaged: it was renamed, and the store starts without its blocks"
        );
        opened = open_once(config, wrap_parts);
        if let Ok((_, _, report)) = &mut opened {
            report.index_set_aside = Some(damaged_index);
        }
    }
    let (core, threads, mut report) = opened?;
    report.elapsed = started_at.elapsed();
    Ok((core, threads, report))
}

fn open_once(config: &StoreConfig, wrap_parts: Option<WrapParts<'_>>) -> Result<OpenedStore, OpenError> {
    let arena = Arena::on_nodes(config.arena_bytes, config.extent_bytes, &config.numa_nodes)?;
    let clock = Clock::real();
    let seed = random_seed()?;
    let Some(nvme) = &config.nvme else {
        if config.is_arena_prefaulted {
            arena.prefault();
        }
        let core = Arc::new(new_core(config, arena, clock, seed));
        return Ok((core, None, RecoveryReport::default()));
    };
    let dir = &nvme.dir;
    std::fs::create_dir_all(dir).map_err(OpenError::io(format!("create the folder {}", dir.display())))?;
    let probed = ProbedSlabs::probe(nvme)?;
    // Nothing is written before the index has granted its lock.
    let create_options = create_options(config, &clock, probed.store_id(dir))?;
    let disk_index = RocksDiskIndex::open(dir, create_options)?;
    let OpenedSlabs { slabs, set_aside } =
        probed.open(config, nvme, &disk_index.metadata()?, clock.unix_ms())?;
    // Before the first read: memory that a device is writing to cannot be moved into a huge page.
    if config.is_arena_prefaulted {
        arena.prefault();
    }
    let started = start(config, nvme, slabs)?;
    let drives: Vec<_> = started.iter().map(|(_, drive)| Arc::clone(drive)).collect();
    let slabs = volume_slabs(config, nvme, &started);
    let parts = StoreParts { slabs, disk_index: Box::new(disk_index), clock, seed };
    let parts = match wrap_parts {
        Some(wrap_parts) => wrap_parts(parts),
        None => parts,
    };
    let opened = assemble(config, arena, parts).and_then(|(core, disk_index, report)| {
        let monitor = |(slab, (superblock, _))| {
            let (core, config, drives) = (Arc::clone(&core), (config.clone(), nvme.clone()), drives.clone());
            DriveMonitor { core, config, drives, slab, superblock }
                .spawn()
                .map_err(OpenError::io("start the monitor of a drive"))
        };
        let monitors = started.into_iter().enumerate().map(monitor).collect::<Result<_, _>>()?;
        let writer = spawn(&core, disk_index)?;
        Ok((core, writer, monitors, report))
    });
    match opened {
        Ok((core, writer, monitors, mut report)) => {
            let nvme = core.nvme.as_ref().expect("it was assembled with an NVMe tier");
            let threads = StoreThreads { mailbox: Arc::clone(&nvme.mailbox), writer, drives, monitors };
            report.slabs_set_aside = set_aside;
            Ok((core, Some(threads), report))
        }
        Err(error) => {
            drives.iter().for_each(|drive| drive.stop());
            Err(error)
        }
    }
}

/// The options of a store that is created now. Its first generation follows the wall clock, so it is greater
/// than those of an earlier store in the same folder.
fn create_options(
    config: &StoreConfig,
    clock: &Clock,
    known_store: Option<StoreId>,
) -> Result<CreateOptions, OpenError> {
    let mut id = [0; 16];
    fill_randomly(&mut id)?;
    let generation = clock.unix_ms() / 1_000 * GENERATIONS_PER_SECOND;
    let store = known_store.unwrap_or(StoreId(id));
    Ok(CreateOptions { store, extent_bytes: config.extent_bytes as u64, generation })
}

fn random_seed() -> Result<u64, OpenError> {
    let mut bytes = [0; 8];
    fill_randomly(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

fn fill_randomly(bytes: &mut [u8]) -> Result<(), OpenError> {
    let filled = rustix::rand::getrandom(bytes, rustix::rand::GetRandomFlags::empty());
    filled.map(drop).map_err(|error| OpenError::io("read random bytes")(error.into()))
}

/// Starts the driver of each slab that is open.
fn start(
    config: &StoreConfig,
    nvme: &NvmeConfig,
    slabs: Vec<(Result<SlabFile, String>, Superblock)>,
) -> Result<Vec<StartedSlab>, OpenError> {
    let mut all: Vec<StartedSlab> = Vec::new();
    for (slab, (file, superblock)) in nvme.slabs.iter().zip(slabs) {
        let stop_all = |_: &OpenError| all.iter().for_each(|(_, drive)| drive.stop());
        let open = match file {
            Ok(file) => Ok(start_driver(config, nvme, file, &superblock).inspect_err(stop_all)?),
            Err(cause) => Err(cause),
        };
        all.push((superblock, Arc::new(Drive::new(slab.path.clone(), open))));
    }
    Ok(all)
}

fn volume_slabs(config: &StoreConfig, nvme: &NvmeConfig, slabs: &[StartedSlab]) -> Vec<VolumeSlab> {
    let extents_max = |bytes: u64| u32::try_from(bytes / config.extent_bytes as u64).unwrap_or(u32::MAX);
    let opened = |(slab, (superblock, device)): (&SlabConfig, &StartedSlab)| VolumeSlab {
        device: Arc::<Drive>::clone(device),
        number: superblock.slab,
        data_offset: superblock.data_offset,
        extents_max: extents_max(slab.capacity_bytes),
    };
    nvme.slabs.iter().zip(slabs).map(opened).collect()
}

/// Starts the durability thread and the thread of the index.
fn spawn(core: &Arc<Core>, disk_index: Box<dyn DiskIndex>) -> Result<JoinHandle<()>, OpenError> {
    let commits = CommitThread::spawn(disk_index).map_err(OpenError::io("start the thread of the index"))?;
    let writer = Writer::new(Arc::clone(core), Box::new(commits));
    std::thread::Builder::new()
        .name("hearth-durable".into())
        .spawn(move || writer.run())
        .map_err(OpenError::io("start the durability thread"))
}
