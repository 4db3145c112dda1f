//! Another format is never damage: the data folder is refused and stays unchanged. Damage is a finding (INV-UPGRADE).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use hearth_harness::blocks::{chain, get_all};
use hearth_harness::{TIMEOUT, TestCluster};
use hearth_proto::AckLevel;
use hearth_rocksdb::{DB, Options};

use crate::bad_input::{assert_contains_all, run_refused};
use crate::support::{copy_folder, hearth, start_nodes, wait_until};

const BLOCK: usize = 64 << 10;

/// Returns a cluster whose only node has stored blocks and has stopped.
async fn stopped_node() -> TestCluster {
    let mut cluster = start_nodes(1).await;
    cluster.put_on(0, &chain(1, 4), BLOCK, AckLevel::Durable).await.expect("stored");
    cluster.nodes[0].stop(TIMEOUT).await.expect("a clean stop");
    cluster
}

/// Returns the checksum of each file below `folder`.
fn checksums(folder: &Path) -> BTreeMap<PathBuf, u32> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(folder).expect("the folder exists") {
        let path = entry.expect("the folder is readable").path();
        if path.is_dir() {
            files.extend(checksums(&path));
        } else {
            let checksum = crc32fast::hash(&std::fs::read(&path).expect("the file is readable"));
            files.insert(path, checksum);
        }
    }
    files
}

/// Replaces the four bytes at `offset` in the value of `key`.
fn write_format(database: &Path, key: &str, offset: usize, format: u32) {
    let families = DB::list_cf(&Options::default(), database).expect("the database exists");
    let db = DB::open_cf(&Options::default(), database, families).expect("the database opens");
    let mut value = db.get(key).expect("readable").expect("the key exists");
    value[offset..offset + 4].copy_from_slice(&format.to_le_bytes());
    db.put(key, value).expect("writable");
}

fn write_snapshot(data_dir: &Path, format: u32) {
    let mut bytes = [&b"HEARTHRS"[..], &format.to_le_bytes(), b"unknown contents"].concat();
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    std::fs::write(data_dir.join("meta/snapshots/0-1.snap"), bytes).expect("writable");
}

fn write_identity_field(data_dir: &Path, name: &str, value: serde_json::Value) {
    let path = data_dir.join("identity.json");
    let text = std::fs::read(&path).expect("the identity exists");
    let mut identity: serde_json::Value = serde_json::from_slice(&text).expect("JSON");
    identity[name] = value;
    std::fs::write(path, identity.to_string()).expect("writable");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_folder_of_another_format_is_refused_unchanged_with_the_version_to_use() {
    let cluster = stopped_node().await;
    let later = "use Hearth 9.1.0";
    for (part, format, advice) in [
        ("index", 6, later),
        ("index", 3, "79c798e2"),
        ("index", 2, "1e8191e3"),
        ("log", 3, later),
        ("log", 1, "commit"),
        ("snapshot", 3, later),
        ("identity", 2, later),
    ] {
        let copy = tempfile::tempdir().expect("a temporary folder");
        let data_dir = copy.path().join("data");
        copy_folder(&cluster.nodes[0].data_dir(), &data_dir);
        write_identity_field(&data_dir, "last_version", "9.1.0".into());
        match part {
            "index" => write_format(&data_dir.join("blocks/index.db"), "format", 0, format),
            "log" => write_format(&data_dir.join("meta/rocksdb"), "identity", 8, format),
            "snapshot" => write_snapshot(&data_dir, format),
            _ => write_identity_field(&data_dir, "folder_format", format.into()),
        }

        let before = checksums(&data_dir);
        let error = run_refused(&data_dir, &[]);
        assert_contains_all(&error, &[&format!("format {format}"), advice]);
        assert!(!error.contains("damaged"), "{error}");
        assert_eq!(checksums(&data_dir), before, "{part} of format {format}");
    }
}

/// Returns the facts of the finding `blocks_discarded`, if the node has it.
async fn discards(cluster: &TestCluster) -> Option<String> {
    let findings = cluster.status(0).await.expect("the node answers").findings;
    findings.into_iter().find(|finding| finding.code == "blocks_discarded").map(|finding| finding.facts)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_discarded_index_is_a_finding_until_its_copy_is_deleted() {
    let mut cluster = stopped_node().await;
    let blocks_dir = cluster.nodes[0].data_dir().join("blocks");
    std::fs::write(blocks_dir.join("index.db/CURRENT"), "damage").expect("writable");

    cluster.launch_all().await.expect("the node starts");
    wait_until("the finding", async || discards(&cluster).await.is_some()).await;
    cluster.nodes[0].kill().expect("the node runs");
    cluster.launch_all().await.expect("the node starts");
    wait_until("the finding after a restart", async || discards(&cluster).await.is_some()).await;
    let client = cluster.client(0).await.expect("the node answers");
    assert!(get_all(&client, &chain(1, 4), BLOCK, TIMEOUT).await.expect("no wrong bytes").hits.is_empty());
    let doctor = hearth(&cluster.nodes[0].control_address(), &["doctor", "--only", "cluster"]);
    assert_contains_all(&doctor.unwrapped(), &["damaged index"]);

    let facts = discards(&cluster).await.expect("the finding lasts");
    let mut paths = std::fs::read_dir(blocks_dir).expect("readable").flatten().map(|entry| entry.path());
    let copy = paths.find(|path| path.to_string_lossy().contains("damaged")).expect("the index was kept");
    assert_contains_all(&facts, &[&copy.to_string_lossy()]);
    std::fs::remove_dir_all(copy).expect("removable");
    wait_until("the end of the finding", async || discards(&cluster).await.is_none()).await;
}
