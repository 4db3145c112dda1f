//! Encryption at rest: what the data folder reveals, wrong keys, and the change of a key.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use hearth_client::{PutBlock, PutOptions, PutResult};
use hearth_proto::AckLevel;
use hearth_tests::blocks::{chain, get_all, put_all};
use hearth_tests::{NodeOptions, TIMEOUT, TestCluster, hearth_command};

use crate::bad_input::{assert_contains_all, run_refused};
use crate::support::{hearth_ok, start_nodes_with};

const BLOCK: usize = 64 << 10;
const NAMESPACE: &str = "secret-project";
const FIRST: &str = "1111111111111111111111111111111111111111111111111111111111111101";
const SECOND: &str = "AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgE=";

/// One small node. `keys` is the content of its key file, which is returned too.
async fn start(keys: Option<&str>) -> (TestCluster, tempfile::NamedTempFile) {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let mut node = NodeOptions { nvme_capacity: "128MiB".into(), ..NodeOptions::default() };
    if let Some(keys) = keys {
        std::fs::write(file.path(), keys).expect("the file is writable");
        let path = file.path().to_str().expect("a printable path");
        node.extra = vec!["--encryption-key-file".into(), path.into()];
    }
    (start_nodes_with(1, node).await, file)
}

/// All files in a folder, with their contents.
fn files(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(folder).expect("the folder is readable") {
        let path = entry.expect("the folder is readable").path();
        if path.is_dir() {
            found.append(&mut files(&path));
        } else {
            let content = std::fs::read(&path).expect("the file is readable");
            found.insert(path, content);
        }
    }
    found
}

/// The files that contain `part`.
fn files_with(files: &BTreeMap<PathBuf, Vec<u8>>, part: &[u8]) -> Vec<PathBuf> {
    files
        .iter()
        .filter(|(_, content)| memchr::memmem::find(content, part).is_some())
        .map(|(path, _)| path.clone())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_data_folder_reveals_nothing() {
    for keys in [None, Some(FIRST)] {
        let (mut cluster, _file) = start(keys).await;
        let address = cluster.nodes[0].control_address();
        hearth_ok(&address, &["namespace", "put", NAMESPACE]);
        let client = cluster.client(0).await.expect("the node answers");
        let (one, payload) = (chain(1, 1), b"the prompt of a user. ".repeat(1_000));
        let options = PutOptions { ack: AckLevel::Durable, timeout: Some(TIMEOUT) };
        let put = client.put(&one, &[PutBlock::new(0, payload.clone())], options).await.expect("an answer");
        assert!(matches!(put[..], [PutResult::Stored { .. }]), "{put:?}");
        cluster.nodes[0].stop(TIMEOUT).await.expect("a clean stop");

        let files = files(&cluster.nodes[0].data_dir());
        let names: Vec<_> = files.keys().filter_map(|path| path.file_name()?.to_str()).collect();
        assert!(["identity.json", "blocks.slab", "CURRENT"].iter().all(|name| names.contains(name)));
        for secret in [&payload[..32], NAMESPACE.as_bytes(), &one.keys()[0].0, address.as_bytes()] {
            let found = files_with(&files, secret);
            assert_eq!(
                found.is_empty(),
                keys.is_some(),
                "{:?} is in {found:?}",
                String::from_utf8_lossy(secret)
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_key_changes_nothing_and_a_new_key_replaces_the_old_one() {
    let (mut cluster, key_file) = start(Some(FIRST)).await;
    let blocks = chain(2, 20);
    let client = cluster.client(0).await.expect("the node answers");
    put_all(&client, &blocks, BLOCK, AckLevel::Durable).await.expect("stored");
    cluster.nodes[0].stop(TIMEOUT).await.expect("a clean stop");

    let data_dir = cluster.nodes[0].data_dir();
    let before = files(&data_dir);
    let print = format!("echo {SECOND}");
    let error = run_refused(&data_dir, &["--encryption-key-command", &print]);
    assert_contains_all(&error, &["cannot decrypt", "add the former key", "not changed"]);
    assert_contains_all(&run_refused(&data_dir, &[]), &["is encrypted", "--encryption-key-file"]);
    assert!(files(&data_dir) == before, "a refused start changed the folder");

    let mut restart = async |keys: &str| {
        std::fs::write(key_file.path(), keys).expect("the file is writable");
        let node = &mut cluster.nodes[0];
        node.launch().expect("the node restarts");
        node.wait_ready(TIMEOUT).await.expect("the node is ready again");
        let client = cluster.client(0).await.expect("the node answers");
        let got = get_all(&client, &blocks, BLOCK, TIMEOUT).await.expect("all bytes are correct");
        assert_eq!(got.hits.len(), blocks.len(), "{:?}", got.misses);
        cluster.nodes[0].stop(TIMEOUT).await.expect("a clean stop");
        cluster.nodes[0].log_tail()
    };
    assert_contains_all(&restart(&format!("{SECOND}\n{FIRST}\n")).await, &["no longer needs the former one"]);
    restart(SECOND).await;
    let error = run_refused(&data_dir, &["--encryption-key-command", &format!("echo {FIRST}")]);
    assert_contains_all(&error, &["cannot decrypt"]);

    let recover = |arguments: &[&str]| {
        let mut command = hearth_command("127.0.0.1:1");
        let output = command.args(["recover", "--data-dir"]).arg(&data_dir).args(arguments).output();
        String::from_utf8_lossy(&output.expect("hearth runs").stderr).into_owned()
    };
    assert_contains_all(&recover(&[]), &["is encrypted", "--encryption-key-file"]);
    let key_file = key_file.path().to_str().expect("a printable path");
    // It reads the metadata, which shows that the node needs no recovery.
    assert_contains_all(&recover(&["--encryption-key-file", key_file]), &["1 of its 1 voters can run"]);
}

#[test]
fn unusable_keys_are_refused_with_the_fix() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let data_dir = folder.path().join("data");
    let refused = |arguments: &[&str], expected: &[&str]| {
        assert_contains_all(&run_refused(&data_dir, arguments), expected);
    };
    refused(&["--encryption-key-file", "/nonexistent/key"], &["/nonexistent/key", "check the path"]);
    refused(&["--encryption-key-command", "exit 3"], &["exit 3", "exit status: 3", "run it"]);
    refused(&["--encryption-key-command", "echo short"], &["line 1 is not a key", "openssl rand -hex 32"]);
    let both = ["--encryption-key-file", "a", "--encryption-key-command", "b"];
    refused(&both, &["--encryption-key-file", "use one of them"]);
    assert!(!data_dir.exists(), "nothing is created without a key");
}

#[tokio::test(flavor = "multi_thread")]
async fn existing_data_is_not_encrypted_later() {
    let (mut cluster, _file) = start(None).await;
    cluster.nodes[0].stop(TIMEOUT).await.expect("a clean stop");
    let data_dir = cluster.nodes[0].data_dir();
    let before = files(&data_dir);
    let error = run_refused(&data_dir, &["--encryption-key-command", &format!("echo {FIRST}")]);
    assert_contains_all(&error, &["is not encrypted", "drain this node", "empty folder"]);
    assert!(files(&data_dir) == before, "a refused start changed the folder");
}
