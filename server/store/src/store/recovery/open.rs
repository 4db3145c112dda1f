//! Opens a store on real files: the index, the slabs and the threads.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use super::monitor::{DriveMonitor, MonitorThread};
use super::slabs::{ConfiguredSlab, OpenedSlabs, ProbedSlabs, start_driver};
use super::{AssembledStore, RecoveryReport, StoreParts, assemble, new_core};
use crate::arena::Arena;
use crate::error::OpenError;
use crate::nvme::damaged;
use crate::nvme::device::Device;
use crate::nvme::disk_index::{CreateOptions, DiskIndex, RocksDiskIndex};
use crate::nvme::drive::Drive;
use crate::nvme::format::{StoreId, Superblock};
use crate::nvme::slab_register::SlabRegister;
use crate::nvme::volume::VolumeSlab;
use crate::store::{NvmeConfig, StoreConfig};
use crate::sync::{Clock, Mailbox};
use crate::tiers::Core;
use crate::tiers::nvme::write::WriterMessage;
use crate::writer::{CommitThread, Writer};

/// Generations reserved per wall-clock second. No store handles that many puts per second.
const GENERATIONS_PER_SECOND: u64 = 1 << 24;

/// The threads of a store with an NVMe tier.
pub(crate) struct StoreThreads {
    mailbox: Arc<Mailbox<WriterMessage>>,
    writer: JoinHandle<()>,
    pub(crate) drives: Vec<Arc<Drive>>,
    /// The directory that holds the index and the slab register.
    pub(crate) dir: PathBuf,
    monitors: Vec<MonitorThread>,
}

impl StoreThreads {
    /// Writes earlier puts to NVMe, then stops the threads.
    pub(crate) fn stop(self) {
        // Fails only if the thread has already exited.
        let _ = self.mailbox.send(WriterMessage::Stop);
        if self.writer.join().is_err() {
            tracing::error!("the durability thread panicked");
        }
        for monitor in self.monitors {
            monitor.stop();
        }
        for drive in &self.drives {
            drive.stop();
        }
    }
}

/// Replaces dependencies of a store before it opens, for tests.
pub(crate) type WrapParts<'a> = &'a dyn Fn(StoreParts) -> StoreParts;

/// A store that is ready for calls.
pub(crate) struct OpenedStore {
    pub(crate) core: Arc<Core>,
    /// `None` without an NVMe tier.
    pub(crate) threads: Option<StoreThreads>,
    pub(crate) report: RecoveryReport,
}

/// A slab whose driver runs, unless its drive is out of service.
struct StartedSlab {
    superblock: Superblock,
    drive: Arc<Drive>,
}

/// Refuses an index or a slab whose format this build does not read, and changes nothing.
pub(crate) fn check_formats(nvme: &NvmeConfig) -> Result<(), OpenError> {
    RocksDiskIndex::check_format(&nvme.dir)?;
    match ProbedSlabs::probe(nvme) {
        Err(error @ (OpenError::NewerFormat { .. } | OpenError::EarlierBuild { .. })) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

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

    let mut opened = match (open_once(config, wrap_parts), &config.nvme) {
        (Err(OpenError::IndexDamaged { detail, .. }), Some(nvme)) => {
            let damaged_index = damaged::set_aside(&RocksDiskIndex::path_in(&nvme.dir), clock.unix_ms())
                .map_err(OpenError::io("rename the damaged index"))?;
            tracing::error!(
                detail, damaged_index = %damaged_index.display(),
                "the index on disk is damaged: it was renamed, and the store starts without its blocks"
            );
            let mut opened = open_once(config, wrap_parts)?;
            opened.report.index_set_aside = Some(damaged_index);
            opened
        }
        (result, _) => result?,
    };
    opened.report.elapsed = started_at.elapsed();
    Ok(opened)
}

/// Makes one attempt to open a store. A damaged index is an error.
fn open_once(config: &StoreConfig, wrap_parts: Option<WrapParts<'_>>) -> Result<OpenedStore, OpenError> {
    let arena = Arena::on_nodes(config.arena_bytes, config.extent_bytes, &config.numa_nodes)?;
    let clock = Clock::real();
    let seed = random_seed()?;
    let Some(nvme) = &config.nvme else {
        if config.is_arena_prefaulted {
            arena.prefault();
        }
        let core = Arc::new(new_core(config, arena, clock, seed));
        return Ok(OpenedStore { core, threads: None, report: RecoveryReport::default() });
    };

    let dir = &nvme.dir;
    std::fs::create_dir_all(dir).map_err(OpenError::io(format!("create the directory {}", dir.display())))?;
    let probed = ProbedSlabs::probe(nvme)?;
    // Nothing is written before the index has granted its lock.
    let known_store = probed.store_id(nvme);
    let is_index_lost = known_store.is_some() && !RocksDiskIndex::exists(dir);
    let damaged_indexes = damaged::copies_of(&RocksDiskIndex::path_in(dir))
        .map_err(OpenError::io(format!("read the directory {}", dir.display())))?;
    let create_options = create_options(config, &clock, known_store)?;
    let disk_index = RocksDiskIndex::open(dir, create_options)?;
    let has_lost_changes = disk_index.has_lost_changes;
    let register = SlabRegister::read(dir).map_err(OpenError::io("read the slab register"))?;
    let OpenedSlabs { slabs, set_aside } =
        probed.open(config, nvme, &disk_index.metadata()?, &register, clock.unix_ms())?;
    register_slabs(register, nvme, &slabs);

    // Before the first read: memory that a device is writing to cannot be moved into a huge page.
    if config.is_arena_prefaulted {
        arena.prefault();
    }
    let started = start_drivers(config, nvme, slabs)?;

    let slabs = volume_slabs(config, nvme, &started);
    let mut parts = StoreParts { slabs, disk_index: Box::new(disk_index), clock, seed };
    if let Some(wrap_parts) = wrap_parts {
        parts = wrap_parts(parts);
    }
    match recover_and_start_threads(config, nvme, arena, parts, &started) {
        Ok(mut opened) => {
            opened.report.slabs_set_aside = set_aside;
            opened.report.is_index_lost = is_index_lost;
            opened.report.has_lost_changes = has_lost_changes;
            opened.report.damaged_indexes = damaged_indexes;
            Ok(opened)
        }
        Err(error) => {
            stop_drivers(&started);
            Err(error)
        }
    }
}

/// Adds the open slabs to the register, and warns of former ones. A full file system does not prevent the start.
fn register_slabs(register: SlabRegister, nvme: &NvmeConfig, slabs: &[ConfiguredSlab]) {
    // If a slab has never been opened, its path may be a typo that points to unrelated data.
    let open_slabs = nvme.slabs.iter().zip(slabs).filter(|(_, slab)| slab.file.is_ok());
    for (slab_config, slab) in open_slabs {
        let removed = slab.set_aside_number.map_or(Ok(()), |number| register.remove(number));
        if let Err(error) = removed.and(register.add(slab.superblock.slab, &slab_config.path)) {
            tracing::warn!(%error, path = %slab_config.path.display(), "cannot register a slab");
        }
    }
    let has_number = |slab: &ConfiguredSlab, number| {
        slab.superblock.slab == number || slab.set_aside_number == Some(number)
    };
    for former in register.former_slabs(|number| slabs.iter().any(|slab| has_number(slab, number))) {
        tracing::warn!("{former}");
    }
}

/// Loads the index into memory, and starts the monitors of the drives and the durability thread.
fn recover_and_start_threads(
    config: &StoreConfig,
    nvme: &NvmeConfig,
    arena: Arc<Arena>,
    parts: StoreParts,
    slabs: &[StartedSlab],
) -> Result<OpenedStore, OpenError> {
    let AssembledStore { core, disk_index, report } = assemble(config, arena, parts)?;

    let drives: Vec<_> = slabs.iter().map(|slab| Arc::clone(&slab.drive)).collect();
    let mut monitors = Vec::new();
    for (position, slab) in slabs.iter().enumerate() {
        let monitor = DriveMonitor {
            core: Arc::clone(&core),
            config: config.clone(),
            nvme_config: nvme.clone(),
            drives: drives.clone(),
            slab: position,
            superblock: slab.superblock.clone(),
        };
        let thread = monitor.spawn().map_err(OpenError::io("start a drive monitor"))?;
        monitors.push(thread);
    }

    let writer = spawn_writer(&core, disk_index)?;
    let nvme_tier = core.nvme.as_ref().expect("it was assembled with an NVMe tier");
    let mailbox = Arc::clone(&nvme_tier.mailbox);
    let threads = StoreThreads { mailbox, writer, drives, dir: nvme.dir.clone(), monitors };
    Ok(OpenedStore { core, threads: Some(threads), report })
}

/// Returns the initial contents for the index, which apply only if the index has to be created. The store keeps the id
/// `known_store` from its existing slabs, or gets a random id. The first generation follows the wall clock, so that it
/// exceeds any earlier store's generations in the directory.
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
    rustix::rand::getrandom(bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(io::Error::from)
        .map_err(OpenError::io("read random bytes"))?;
    Ok(())
}

/// Creates a drive for each slab, and starts its driver. A slab whose file could not be opened is no error: its drive
/// starts out of service.
///
/// *Errors*: a driver cannot be started. The drivers that were started before it are stopped again.
fn start_drivers(
    config: &StoreConfig,
    nvme: &NvmeConfig,
    slabs: Vec<ConfiguredSlab>,
) -> Result<Vec<StartedSlab>, OpenError> {
    let mut started = Vec::new();
    for (slab_config, ConfiguredSlab { file, superblock, .. }) in nvme.slabs.iter().zip(slabs) {
        let slab_or_fault = match file {
            Ok(file) => match start_driver(config, nvme, file, &superblock) {
                Ok(open_slab) => Ok(open_slab),
                Err(error) => {
                    stop_drivers(&started);
                    return Err(error);
                }
            },
            Err(fault) => Err(fault),
        };
        let drive = Arc::new(Drive::new(slab_config.path.clone(), nvme.is_remote, slab_or_fault));
        started.push(StartedSlab { superblock, drive });
    }
    Ok(started)
}

fn stop_drivers(slabs: &[StartedSlab]) {
    for slab in slabs {
        slab.drive.stop();
    }
}

/// Describes the slabs for the volume, in the order of the configuration.
fn volume_slabs(config: &StoreConfig, nvme: &NvmeConfig, slabs: &[StartedSlab]) -> Vec<VolumeSlab> {
    let mut volume_slabs = Vec::new();
    for (slab_config, slab) in nvme.slabs.iter().zip(slabs) {
        let extent_count = slab_config.capacity_bytes / config.extent_bytes as u64;
        volume_slabs.push(VolumeSlab {
            device: Arc::<Drive>::clone(&slab.drive),
            number: slab.superblock.slab,
            data_offset: slab.superblock.data_offset,
            extents_max: u32::try_from(extent_count).unwrap_or(u32::MAX),
            is_online: slab.drive.is_in_service(),
        });
    }
    volume_slabs
}

/// Starts the durability thread and the thread of the index.
fn spawn_writer(core: &Arc<Core>, disk_index: Box<dyn DiskIndex>) -> Result<JoinHandle<()>, OpenError> {
    let commits = CommitThread::spawn(disk_index).map_err(OpenError::io("start the index thread"))?;
    let writer = Writer::new(Arc::clone(core), Box::new(commits));
    std::thread::Builder::new()
        .name("hearth-durable".into())
        .spawn(move || writer.run())
        .map_err(OpenError::io("start the durability thread"))
}
