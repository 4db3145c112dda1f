//! Values as people type them, and files as their editors save them.

use std::path::Path;
use std::process::Command;

use hearth_harness::{NodeOptions, hearth_command, hearthd_binary};
use serde_json::json;

use crate::bad_input::assert_contains_all;
use crate::support::{hearth, hearth_ok, start_nodes, start_nodes_with};

#[tokio::test(flavor = "multi_thread")]
async fn commands_accept_everyday_values_and_those_that_they_print() {
    let cluster = start_nodes(1).await;
    let address = format!(" {0} , {0},", cluster.nodes[0].control_address());
    let run = |arguments: &[&str]| hearth_ok(&address, arguments);
    let put = |flags: &[&str]| {
        run(&[&["namespace", "put", "a", "-o", "json"], flags].concat()).json()["changed"].clone()
    };

    assert_eq!(put(&["--quota", "1.5TiB", "--max-age", "24h"]), true);
    let listed = run(&["namespace", "list", "-o", "json"]).json();
    let namespace = listed["namespaces"].as_array().into_iter().flatten().find(|each| each["name"] == "a");
    let namespace = namespace.expect("the namespace is listed");
    assert_eq!(
        [&namespace["quota_bytes"], &namespace["max_age_ms"]],
        [&json!(3u64 << 39), &json!(86_400_000)]
    );
    let table = run(&["namespace", "list"]).unwrapped();
    assert!(table.contains("a 1.5 TiB 0 B 0 B 35 policy 86400 s"), "{table}");
    assert_eq!(put(&["--quota=1.5 TiB", "--pin-quota=0 B", "--replicas=policy", "--max-age=86400 s"]), false);
    assert_eq!(put(&["--quota=none", "--max-age=none"]), true);

    run(&["policy", "set", "--transfer-rate", "100Gbit/s", "--ramp", "10min"]);
    let policy = run(&["policy", "show", "-o", "json"]).json();
    assert_eq!(
        [&policy["transfer_bytes_per_second"], &policy["ramp_ms"]],
        [&json!(12_500_000_000u64), &json!(600_000)]
    );

    for (arguments, cause) in [
        (&["namespace", "put", "a", "--quota", "500"][..], "add a unit, as in 500GiB"),
        (&["namespace", "put", "a", "--max-age", "500ms"], "whole number of seconds"),
        (&["policy", "set", "--transfer-rate", "100Gb"], "write 100Gbit/s or 100GB/s"),
        (&["fabric", "probe", "--block-bytes", "1GiB"], "1 B to 64.0 MiB"),
    ] {
        hearth(&address, arguments).assert_refused(cause);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_with_spaces_gives_a_node_all_its_drives() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let slabs = format!("--nvme-slab={0}/a:256MiB, {0}/b:0.25 GiB,", folder.path().display());
    let options = NodeOptions { nvme_capacity: String::new(), extra: vec![slabs], ..NodeOptions::default() };
    let cluster = start_nodes_with(1, options).await;
    let status = cluster.status(0).await.expect("the node responds");
    assert_eq!(
        (status.drive_faults, status.store.map(|store| store.nvme_capacity_bytes)),
        (Vec::new(), Some(512 << 20))
    );
}

#[test]
fn variables_are_trimmed_and_an_empty_or_misspelled_one_is_named() {
    let run = |variables: &[(&str, &str)]| {
        let mut command = Command::new(hearthd_binary().expect("hearthd is built"));
        let output =
            command.arg("--print-config").envs(variables.iter().copied()).output().expect("hearthd runs");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    };
    let printed =
        run(&[("HEARTH_CLUSTER_NAME", "c\r"), ("HEARTH_INSECURE", " 1\r"), ("HEARTH_LOG_LEVEL", "debug")]);
    assert_contains_all(&printed, &["cluster_name = \"c\"", "insecure = true", "(did you mean HEARTH_LOG?)"]);
    for name in ["HEARTH_TLS_DIR", "HEARTH_JOIN"] {
        assert_contains_all(&run(&[(name, "")]), &[&format!("the variable {name} is empty")]);
    }

    let mut command = hearth_command("127.0.0.1:1");
    let output = command
        .args(["run", "--dry-run", "--", "vllm", "serve", "m"])
        .env("HEARTH_REVISION", "v1\r")
        .output()
        .expect("hearth runs");
    assert_contains_all(&String::from_utf8_lossy(&output.stdout), &[r#""revision":"v1""#]);
}

#[test]
fn a_data_directory_is_in_the_home_directory_unless_it_exists_as_written() {
    let (home, working) = (tempfile::tempdir().expect("a folder"), tempfile::tempdir().expect("a folder"));
    // A cold node names its missing data directory, and otherwise the check of its listener fails.
    let error_of_start = || {
        let mut command = Command::new(hearthd_binary().expect("hearthd is built"));
        command.args(["--data-dir=~/hearth", "--cold", "--listen=0.0.0.0:1"]).env("HOME", home.path());
        let output = command.current_dir(working.path()).output().expect("hearthd runs");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let expected = format!("{} does not exist", home.path().join("hearth").display());
    assert!(error_of_start().contains(&expected), "{}", error_of_start());

    std::fs::create_dir_all(working.path().join(Path::new("~/hearth"))).expect("the folder is writable");
    assert!(error_of_start().contains("reachable from other machines"), "{}", error_of_start());
}
