//! Index migration from format 4 (INV-UPGRADE). It rewrites the block entries and leaves the slabs unchanged.
//!
//! A format 4 entry is a prefix of a [`BlockEntry`] value. It ends after the last use (45 bytes), after `sector_high` (36
//! bytes), or before a zero `sector_high` (35 bytes). The length therefore shows whether an entry is converted, and an
//! interrupted migration resumes with the remaining entries.

use std::time::SystemTime;

use hearth_rocksdb::{ColumnFamily, DB, Error, IteratorMode, WriteBatch};

use crate::eviction::QueueKind;
use crate::nvme::format::BlockEntry;
use crate::sync::Clock;

/// Entries per write batch. This bounds the migration's memory use regardless of index size.
const BATCH_ENTRIES: usize = 16_384;
/// The queue of blocks that had been used only once. Format 5 has no such queue.
const PROBATION_QUEUE: u8 = 1;
/// The time of the first put, which format 4 does not record. It exceeds every maximum age, because a guess could keep a
/// block for longer than its namespace allows.
const UNKNOWN_CREATION_US: u64 = 0;
/// The time of commit 9699235a, which introduced purge epochs, in seconds since 1970.
const FIRST_TIMED_EPOCH: u64 = 1_798_952_360;

/// Converts the format 4 entries in `blocks` and returns their count. `next_generation` is the store's first unused
/// generation. `after_batch` is called after each write, with the entry count so far.
///
/// The writes are not synced. They become durable with the caller's next synced write.
pub(super) fn convert_entries(
    db: &DB,
    blocks: &ColumnFamily,
    next_generation: u64,
    after_batch: &mut dyn FnMut(u64),
) -> Result<u64, Error> {
    let mut converted_count = 0;
    let mut batch = WriteBatch::default();
    for item in db.iterator_cf(blocks, IteratorMode::Start) {
        let (key, value) = item?;
        let Some(entry) = convert_entry(&key, &value, next_generation) else { continue };
        let new_key = BlockEntry::key_of(&entry.id);
        if new_key != *key {
            batch.delete_cf(blocks, &key);
        }
        batch.put_cf(blocks, new_key, entry.value());
        converted_count += 1;

        if batch.len() >= BATCH_ENTRIES {
            db.write(std::mem::take(&mut batch))?;
            after_batch(converted_count);
        }
    }
    db.write(batch)?;
    Ok(converted_count)
}

/// Decodes an entry of format 4. Returns `None` if the entry is converted already, or is damaged.
fn convert_entry(key: &[u8], value: &[u8], next_generation: u64) -> Option<BlockEntry> {
    let (fields, rest) = value.split_first_chunk::<35>()?;
    let (sector_high, queue, saved_us) = match rest {
        [] => (0, QueueKind::Normal as u8, None),
        [high] => (*high, QueueKind::Normal as u8, None),
        [high, queue, time @ ..] => (*high, *queue, Some(u64::from_le_bytes(time.try_into().ok()?))),
    };
    let queue = if queue == PROBATION_QUEUE { QueueKind::Normal as u8 } else { queue };

    let value = [&fields[..], &[sector_high, queue], &[0; 16]].concat();
    let mut entry = BlockEntry::decode(key, &value)?;
    entry.last_use.saved_us = saved_us.unwrap_or_else(|| estimate_last_use_us(&entry, next_generation));
    entry.created_us = UNKNOWN_CREATION_US;
    // One key in 65,536 has the marker of an epoch by chance, and clients now derive it without.
    if entry.id.key.model_and_epoch().is_some_and(|(_, epoch)| !is_possible_epoch(epoch)) {
        entry.id.key = entry.id.key.without_epoch_marker();
    }
    Some(entry)
}

/// Whether `epoch` could have been issued by the last format 4 builds, which already had epochs. A purge finds their keys
/// only by the marker. An epoch is either 1 or a purge time in seconds.
fn is_possible_epoch(epoch: u32) -> bool {
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    epoch == 1 || (FIRST_TIMED_EPOCH..=now_s).contains(&epoch.into())
}

/// Returns a last use for an entry without one. Such blocks precede all others, in the order of their puts, 1 ms apart.
fn estimate_last_use_us(entry: &BlockEntry, next_generation: u64) -> u64 {
    let later_puts = next_generation.saturating_sub(entry.generation.0);
    Clock::OPENED_US.saturating_sub(later_puts.saturating_mul(1_000))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::path::Path;
    use std::process::Command;

    use hearth_proto::{BlockId, BlockKey, Generation, LayoutId, NamespaceId, PrefixHash, Priority};
    use hearth_rocksdb::Options;
    use rustix::process::{Signal, getpid, kill_process};

    use super::super::{CreateOptions, DiskIndex, RocksDiskIndex};
    use super::*;
    use crate::nvme::format::{SavedUse, StoreId};

    const NEXT_GENERATION: u64 = 100;
    const CREATE_OPTIONS: CreateOptions =
        CreateOptions { store: StoreId([7; 16]), extent_bytes: 1 << 20, generation: NEXT_GENERATION };
    /// The first 35 bytes of an entry, as format 4 has them.
    const FIELDS: [u8; 35] = [
        0x0d, 0x0c, 0x0b, 0x0a, 7, 0, 0, 0, 90, 0, 0, 0, 0, 0, 0, 0, 0x14, 0x13, 0x12, 0x11, 3, 0, 0, 0,
        0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 80, 1, 2,
    ];
    /// The variable that names the folder in which the child process of a test dies.
    const CHILD_VARIABLE: &str = "HEARTH_TEST_MIGRATED_FOLDER";

    fn id(number: u32) -> BlockId {
        let mut key = [9; 32];
        key[..4].copy_from_slice(&number.to_be_bytes());
        BlockId { namespace: NamespaceId(4), key: BlockKey(key) }
    }

    /// The entry that `FIELDS` alone becomes.
    fn short_entry(number: u32) -> BlockEntry {
        BlockEntry {
            id: id(number),
            sector: 0x0a0b_0c0d,
            sectors: 0x0201,
            payload_len: 7,
            generation: Generation(90),
            payload_crc: 0x1112_1314,
            depth: 3,
            priority: Priority::new(80).unwrap(),
            expires_at_ms: None,
            last_use: SavedUse { queue: QueueKind::Normal, saved_us: Clock::OPENED_US - 10_000 },
            created_us: 0,
        }
    }

    fn convert(block: BlockId, rest: &[u8]) -> Option<BlockEntry> {
        convert_entry(&BlockEntry::key_of(&block), &[&FIELDS[..], rest].concat(), NEXT_GENERATION)
    }

    #[test]
    fn short_entries_are_older_than_every_recorded_use() {
        assert_eq!(convert(id(0), &[]), Some(short_entry(0)));
        assert_eq!(convert(id(0), &[5]), Some(BlockEntry { sector: 0x05_0a0b_0c0d, ..short_entry(0) }));
    }

    #[test]
    fn entries_keep_their_last_use_and_leave_probation() {
        for (number, queue) in [(0, QueueKind::Demoted), (1, QueueKind::Normal), (2, QueueKind::Normal)] {
            let expected = BlockEntry { last_use: SavedUse { queue, saved_us: 0x0809 }, ..short_entry(0) };
            assert_eq!(convert(id(0), &[0, number, 9, 8, 0, 0, 0, 0, 0, 0]), Some(expected));
        }
    }

    #[test]
    fn converted_and_damaged_entries_are_left_alone() {
        assert_eq!(convert(id(0), &short_entry(0).value()[35..]), None);
        assert_eq!(convert(id(0), &[0, 3, 9, 8, 0, 0, 0, 0, 0, 0]), None);
        assert_eq!(convert(id(0), &[0, 2, 9]), None);
    }

    #[test]
    fn a_key_that_resembles_one_with_an_epoch_loses_the_marker() {
        let mut block = id(0);
        block.key.0[24..26].copy_from_slice(&[0xe9, 0x0c]);
        assert!(block.key.model_and_epoch().is_some());
        block.key = convert(block, &[]).unwrap().id.key;
        assert_eq!(block.key.0[23..27], [9, 0, 0, 9]);
    }

    #[test]
    fn a_key_with_a_real_epoch_keeps_it() {
        let prefix_hash = PrefixHash::new(&[0; 8]).unwrap();
        let key = BlockKey::derive(LayoutId([9; 32]).in_epoch(1), &prefix_hash);
        assert_eq!(convert(BlockId { key, ..id(0) }, &[]).unwrap().id.key, key);
    }

    /// Returns the extent size of an index, and the values of its entries.
    fn read_raw(dir: &Path) -> (u64, Vec<Box<[u8]>>) {
        let db =
            DB::open_cf_for_read_only(&Options::default(), dir.join("index.db"), ["blocks"], false).unwrap();
        let extent_bytes = u64::from_le_bytes(db.get("extent_bytes").unwrap().unwrap().try_into().unwrap());
        let items = db.iterator_cf(db.cf_handle("blocks").unwrap(), IteratorMode::Start);
        (extent_bytes, items.map(|item| item.unwrap().1).collect())
    }

    /// `tests/release/test_golden_cluster.py` reads the blocks of these entries.
    #[test]
    fn the_golden_cluster_has_short_and_probation_entries_and_keeps_all() {
        let crate_folder = std::env::var("CARGO_MANIFEST_DIR").unwrap();
        let archive = Path::new(&crate_folder).join("../../tests/release/golden/79c798e2/cluster.tar.gz");
        let copy = tempfile::tempdir().unwrap();
        assert!(Command::new("tar").arg("-xzf").arg(archive).current_dir(&copy).status().unwrap().success());

        let mut all_values = Vec::new();
        for node in ["directory-0", "directory-1", "directory-2", "storage"] {
            let dir = copy.path().join(node).join("blocks");
            assert_eq!(stored_format(&dir), 4);
            let (extent_bytes, values) = read_raw(&dir);

            let mut entry_count = 0;
            let index = RocksDiskIndex::open(&dir, CreateOptions { extent_bytes, ..CREATE_OPTIONS }).unwrap();
            assert_eq!(index.blocks(&mut |_| entry_count += 1).unwrap(), 0);
            assert_eq!(entry_count, values.len());
            all_values.extend(values);
        }
        assert!(all_values.iter().any(|value| value.len() <= 36));
        for queue in [QueueKind::Demoted as u8, PROBATION_QUEUE, QueueKind::Normal as u8] {
            assert!(
                all_values.iter().any(|value| value.get(36) == Some(&queue)),
                "no entry in queue {queue}"
            );
        }
    }

    fn write_format_4(dir: &Path, entry_count: u32) {
        drop(RocksDiskIndex::open(dir, CREATE_OPTIONS).unwrap());
        let db = DB::open_cf(&Options::default(), dir.join("index.db"), ["blocks", "extents"]).unwrap();
        let mut batch = WriteBatch::default();
        batch.put("format", 4_u64.to_le_bytes());
        for number in 0..entry_count {
            batch.put_cf(db.cf_handle("blocks").unwrap(), BlockEntry::key_of(&id(number)), FIELDS);
        }
        db.write(batch).unwrap();
    }

    fn stored_format(dir: &Path) -> u64 {
        let db = DB::open_for_read_only(&Options::default(), dir.join("index.db"), false).unwrap();
        u64::from_le_bytes(db.get("format").unwrap().unwrap().try_into().unwrap())
    }

    #[test]
    fn a_migration_continues_after_kill_9() {
        if let Some(dir) = std::env::var_os(CHILD_VARIABLE) {
            let mut die = |_| kill_process(getpid(), Signal::KILL).unwrap();
            RocksDiskIndex::open_with_progress(dir.as_ref(), CREATE_OPTIONS, &mut die).unwrap();
            panic!("the migration has ended without a full batch");
        }

        let dir = tempfile::tempdir().unwrap();
        let entry_count = 2 * BATCH_ENTRIES as u32 + 5;
        write_format_4(dir.path(), entry_count);
        // Each process dies after its first batch.
        for _ in 0..2 {
            let mut child = Command::new(std::env::current_exe().unwrap());
            child.arg("a_migration_continues_after_kill_9").env(CHILD_VARIABLE, dir.path());
            assert_eq!(child.output().unwrap().status.signal(), Some(9));
            assert!(stored_format(dir.path()) > 5, "earlier builds must refuse a partly converted index");
        }

        let mut entries = Vec::new();
        let index = RocksDiskIndex::open(dir.path(), CREATE_OPTIONS).unwrap();
        assert_eq!(index.blocks(&mut |entry| entries.push(entry)).unwrap(), 0);
        assert!(entries.into_iter().eq((0..entry_count).map(short_entry)));
        drop(index);
        assert_eq!(stored_format(dir.path()), 5);
    }
}
