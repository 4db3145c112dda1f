//! Tests of the program `hearth` with a real cluster: text output, JSON output and exit statuses.

mod connect;
mod doctor;
mod input;
mod run;

use std::process::Command;
use std::time::{Duration, Instant};

use hearth_harness::{NodeOptions, TIMEOUT, hearth_command, http_get};
use serde_json::Value;

use crate::support::{hearth, read_metrics, start_nodes, start_nodes_with, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn fabric_probe_measures_every_transport_and_leaves_no_blocks() {
    let cluster = start_nodes(3).await;
    let address = cluster.nodes[0].control_address();
    let probe =
        hearth(&address, &["fabric", "probe", "--block-bytes", "256KiB", "--blocks", "8", "-o", "json"]);
    assert_eq!(probe.code, Some(0), "{} {}", probe.error, probe.out);
    let document = probe.json();
    let transports = document["transports"].as_array().expect("a list");
    let count = |name| transports.iter().filter(|probe| probe["transport"] == name).count();
    let shared = if hearth_client::default_socket_dir().is_some() { 3 } else { 0 };
    if shared == 0 {
        hearth_seeds::report_skip(
            "shared memory, whose default folder for sockets needs root or XDG_RUNTIME_DIR",
        );
    }
    assert_eq!((count("shm"), count("tcp"), transports.len()), (shared, 3, shared + 3), "{document}");
    for probe in transports {
        let rates = ["put_bytes_per_second", "get_bytes_per_second"].map(|rate| probe[rate].as_f64());
        assert!(rates.iter().all(|rate| rate.is_some_and(|rate| rate > 0.0)), "{probe}");
    }
    let status = hearth(&address, &["status", "-o", "json"]).json();
    for node in status["nodes"].as_array().expect("a list") {
        assert_eq!(node["store"]["host_blocks"], 0, "{node}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_comes_back_unchanged() {
    let cluster = start_nodes(3).await;
    let (here, there) = (cluster.nodes[0].control_address(), cluster.nodes[1].control_address());
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (source, copy) = (folder.path().join("kv.bin"), folder.path().join("copy.bin"));
    let content: Vec<u8> = (0..2_500_001u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
    std::fs::write(&source, &content).expect("writable");
    let source = source.to_str().expect("a printable path");

    let put = hearth(&here, &["put", source, "--block-bytes", "512KiB", "-o", "json"]);
    assert_eq!(put.code, Some(0), "{}", put.error);
    let document = put.json();
    let hashes: Vec<&str> =
        document["blocks"].as_array().expect("a list").iter().filter_map(|b| b["hash"].as_str()).collect();
    assert_eq!(hashes.len(), 5);

    let mut arguments = vec!["locate", "-o", "json"];
    arguments.extend(&hashes);
    wait_until("the other node lists all blocks", async || {
        hearth(&there, &arguments).json()["held_prefix"] == 5
    })
    .await;
    let mut arguments = vec!["get", "--out", copy.to_str().expect("a printable path")];
    arguments.extend(&hashes);
    let got = hearth(&there, &arguments);
    assert_eq!(got.code, Some(0), "{}", got.all_text());
    assert!(std::fs::read(&copy).expect("it was written") == content, "the copy differs");

    let report = hearth(&there, &["get", hashes[0], "-o", "json"]).json();
    let block = &report["blocks"][0];
    assert!(block["node_id"].is_u64() && block["tier"].is_string() && block["miss"].is_null(), "{report}");
    assert_eq!(block["bytes"], 512 << 10);

    let mut arguments = vec!["locate", "-o", "json"];
    arguments.extend(&hashes);
    let located = hearth(&there, &arguments);
    assert_eq!(located.code, Some(0), "{}", located.error);
    assert_eq!(located.json()["held_prefix"], 5);

    let again = hearth(&here, &["put", source, "--block-bytes", "512KiB", "-o", "json"]);
    assert!(
        again.json()["blocks"].as_array().expect("a list").iter().all(|b| b["existed"] == true),
        "INV-IDEMPOTENT: a repeated put finds its blocks"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_blocks_have_their_own_exit_status() {
    let cluster = start_nodes(1).await;
    let address = cluster.nodes[0].control_address();
    let absent = "00112233445566778899aabbccddeeff";
    for command in ["get", "locate"] {
        let run = hearth(&address, &[command, absent]);
        assert_eq!(run.code, Some(3), "{command}: {}{}", run.out, run.error);
    }
    assert!(hearth(&address, &["get", absent]).out.contains("not_stored"));
    let report = hearth(&address, &["get", absent, "-o", "json"]).json();
    assert_eq!(report["blocks"][0], serde_json::json!({"hash": absent, "miss": "not_stored"}));
}

#[tokio::test(flavor = "multi_thread")]
async fn locate_waits_for_a_leader_as_long_as_its_deadline_allows() {
    let mut cluster = start_nodes(3).await;
    for node in &mut cluster.nodes[1..] {
        node.kill().expect("the node runs");
    }
    let address = cluster.nodes[0].control_address();
    let hash = "00112233445566778899aabbccddeeff";

    // The first node gets a third of the deadline, which is more than the whole default deadline.
    let started = Instant::now();
    let run = hearth(&address, &["--deadline-ms=18000", "locate", "--linearizable", hash]);
    assert_eq!(run.code, Some(1), "{}", run.all_text());
    assert!(started.elapsed() > Duration::from_secs(5), "{}", run.all_text());
}

#[tokio::test(flavor = "multi_thread")]
async fn get_does_not_write_a_file_with_missing_blocks() {
    let cluster = start_nodes(1).await;
    let address = cluster.nodes[0].control_address();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = |name: &str| folder.path().join(name).to_str().expect("a printable path").to_owned();
    let (source, copy) = (path("kv.bin"), path("copy.bin"));
    std::fs::write(&source, [7; 3_000]).expect("writable");
    let (first, last, absent) = ("aa".repeat(16), "bb".repeat(16), "cc".repeat(16));
    let put = ["put", &source, "--block-bytes", "2000", "--hash", &first, "--hash", &last];
    assert_eq!(hearth(&address, &put).code, Some(0));

    let with_gap = |out: &str| hearth(&address, &["get", &first, &absent, &last, "--out", out]);
    let run = with_gap(&copy);
    assert_eq!(run.code, Some(3), "{}", run.error);
    assert!(run.error.contains("1 of 3") && run.error.contains("was not written"), "{}", run.error);
    std::fs::write(&copy, "older").expect("writable");
    let run = with_gap(&copy);
    assert_eq!(run.code, Some(3), "{}", run.error);
    assert!(run.error.contains("left unchanged"), "{}", run.error);
    assert_eq!(std::fs::read(&copy).expect("the file exists"), b"older");
    let run = with_gap("-");
    assert_eq!(
        (run.code, run.out.len()),
        (Some(3), 2_000),
        "output ends before the first missing block: {}",
        run.error
    );

    let run = hearth(&address, &["get", &first, &last, "--out", &copy]);
    assert_eq!(run.code, Some(0), "{}", run.error);
    assert_eq!(std::fs::read(&copy).expect("it was written"), [7; 3_000]);
    let left: Vec<_> = std::fs::read_dir(folder.path()).expect("the folder is there").collect();
    assert_eq!(left.len(), 2, "temporary files remain: {left:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_put_is_a_bad_request() {
    let cluster = start_nodes(1).await;
    let address = cluster.nodes[0].control_address();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = folder.path().join("kv.bin");
    std::fs::write(&path, [7; 5_000]).expect("writable");
    let path = path.to_str().expect("a printable path");
    for (flags, named) in [
        (["--block-bytes", "1GiB"], "--block-bytes"),
        (["--block-bytes", "0"], "--block-bytes"),
        (["--block-bytes", "1"], "larger --block-bytes"),
        (["--hash", "00112233445566778899aabbccddeeff"], ""),
    ] {
        let mut arguments = vec!["put", path];
        arguments.extend(flags);
        if named.is_empty() {
            arguments.extend(["--block-bytes", "2500"]);
        }
        let run = hearth(&address, &arguments);
        assert_eq!(run.code, Some(2), "{arguments:?}: {}", run.error);
        let named = if named.is_empty() { "one --hash per block" } else { named };
        assert!(run.error.contains(named), "{arguments:?}: {}", run.error);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_durable_put_without_disks_suggests_host_memory() {
    let node = NodeOptions { nvme_capacity: "0".into(), ..NodeOptions::default() };
    let cluster = start_nodes_with(1, node).await;
    let address = cluster.nodes[0].control_address();
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, [7; 5_000]).expect("writable");
    let path = file.path().to_str().expect("a printable path");
    let durable = hearth(&address, &["put", path]);
    assert!(durable.code == Some(3) && durable.error.contains("--ack host"), "{}", durable.error);
    assert_eq!(hearth(&address, &["put", path, "--ack", "host"]).code, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn status_and_nodes_show_which_processes_run() {
    let mut cluster = start_nodes(3).await;
    let address = cluster.nodes[0].control_address();
    // On a busy machine a node may be declared down for a short time.
    wait_until("three voters are up", async || {
        let nodes = hearth(&address, &["nodes", "-o", "json"]).json();
        let listed = nodes["nodes"].as_array().expect("a list");
        assert_eq!(listed.len(), 3);
        listed.iter().all(|node| node["state"] == "up" && node["voter"] == true)
    })
    .await;
    let status = hearth(&address, &["status", "-o", "json"]);
    assert_eq!(status.code, Some(0), "{}", status.error);
    let table = hearth(&address, &["status"]).out;
    assert!(table.starts_with("engines       none"), "{table}");
    assert!(table.contains("\ncapacity      3.0 GiB on 3 of 3 nodes\nused "), "{table}");
    assert!(table.contains(" drive writes per day"), "{table}");
    assert!(!table.contains("LEADER"), "{table}");
    let shown = hearth(&address, &["directory"]).out;
    assert!(shown.contains("GROUP") && shown.contains("LEADER"), "{shown}");
    assert_eq!(shown.matches("[1, 2, 3]").count(), 3, "each group is shown once: {shown}");
    assert!(shown.contains("directory nodes  3 (wanted: 5)"), "{shown}");
    let resized = hearth(&address, &["directory", "resize", "--nodes", "3", "-o", "json"]);
    assert_eq!(resized.code, Some(0), "{}", resized.error);
    let resized = resized.json();
    assert!(
        resized["changed"] == true && resized["wanted_nodes"] == 3 && resized["groups"] == 2,
        "{resized}"
    );
    // `hearth status | head` closes the pipe early.
    let (read, write) = std::io::pipe().expect("a pipe");
    drop(read);
    let unread = hearth_command(&address).arg("status").stdout(write).output().expect("hearth runs");
    assert!(unread.status.success() && unread.stderr.is_empty(), "{unread:?}");

    cluster.nodes[2].kill().expect("node 2 was running");
    let status = hearth(&address, &["status", "-o", "json"]);
    assert_eq!(status.code, Some(1), "the exit status shows that a node does not answer");
    assert!(
        hearth(&address, &["status"]).out.contains("no response"),
        "the table names the node that does not answer"
    );
    let silent =
        status.json()["nodes"].as_array().expect("a list").iter().filter(|n| n["error"].is_string()).count();
    assert_eq!(silent, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn health_metrics_and_version_are_served() {
    let cluster = start_nodes(1).await;
    let port = cluster.nodes[0].http_port;
    for path in ["/livez", "/readyz"] {
        assert_eq!(http_get(port, path, TIMEOUT).await.expect("the node answers").0, 200, "{path}");
    }
    let metrics = read_metrics(port).await;
    for name in
        ["hearth_gets_total", "hearth_tier_capacity_bytes{tier=\"host\"}", "hearth_raft_leader_node_id"]
    {
        assert!(metrics.contains(name), "{name} is not in:\n{metrics}");
    }
    let (code, version) = http_get(port, "/version", TIMEOUT).await.expect("the node answers");
    assert_eq!(code, 200);
    assert!(version.contains(env!("CARGO_PKG_VERSION")), "{version}");
    assert_eq!(http_get(port, "/nothing", TIMEOUT).await.expect("the node answers").0, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_config_prints_settings_for_every_engine() {
    let cluster = start_nodes(3).await;
    let address = cluster.nodes[1].control_address();
    let config = hearth(&address, &["engine-config", "vllm", "-o", "json"]).json();
    let transfer = &config["kv_transfer_config"];
    assert_eq!(transfer["kv_load_failure_policy"], "recompute", "a miss never fails a request");
    let nodes = transfer["kv_connector_extra_config"]["addr"].as_array().expect("a list");
    assert_eq!(
        (nodes.len(), nodes[0].as_str()),
        (3, Some(address.as_str())),
        "the address of the command is first"
    );
    assert!(config.get("kv_events_config").is_none());
    assert_eq!(config["prefix_caching_hash_algo"], "sha256_cbor", "the router can repeat these hashes");
    assert_eq!(hearth(&address, &["engine-config", "dynamo", "-o", "json"]).json(), config);
    let linker = hearth(&address, &["engine-config", "sglang", "--linker", "-o", "json"]).json();
    assert_eq!(linker["unified_cache_external_linker_config"]["linker"], "HearthLinker");

    let tier = [
        "engine-config",
        "vllm",
        "--host-memory",
        "1GiB",
        "--revision",
        "it's 7",
        "--kv-events-port",
        "5557",
    ];
    let flags = hearth(&address, &tier).out;
    let shell =
        Command::new("sh").args(["-c", &format!("printf '%s\\n' {flags}")]).output().expect("a shell");
    let words = String::from_utf8(shell.stdout).expect("text");
    let words: Vec<&str> = words.lines().collect();
    let [transfer_flag, transfer, "--prefix-caching-hash-algo", "sha256_cbor", events_flag, events] =
        words[..]
    else {
        panic!("{words:?}")
    };
    assert_eq!((transfer_flag, events_flag), ("--kv-transfer-config", "--kv-events-config"));
    let [transfer, events] =
        [transfer, events].map(|value| serde_json::from_str::<Value>(value).expect("JSON"));
    let extra = &transfer["kv_connector_extra_config"];
    let tier = &extra["secondary_tiers"][0];
    assert_eq!(
        (&extra["cpu_bytes_to_use"], &tier["revision"]),
        (&Value::from(1_u64 << 30), &"it's 7".into())
    );
    assert_eq!(
        transfer["kv_connector_module_path"], "hearth.vllm",
        "the connector module passes the engine's configuration to the tier"
    );
    assert_eq!(events["replay_endpoint"], "tcp://127.0.0.1:5573");
    let tier = hearth(&address, &["engine-config", "vllm", "--host-memory", "1GiB", "-o", "json"]).json();
    let tier = &tier["kv_transfer_config"]["kv_connector_extra_config"]["secondary_tiers"][0];
    assert!(tier["addr"].is_array() && tier.get("revision").is_none(), "no revision is needed: {tier}");

    let flags = hearth(&address, &["engine-config", "sglang"]).out;
    let flag = |text: &str| flags.lines().any(|line| line.trim_end_matches(" \\") == text);
    assert!(flag("--page-size 64") && flag("--enable-hierarchical-cache"), "{flags}");
    assert!(flag("--hicache-storage-backend dynamic"), "{flags}");
    assert!(flag("--hicache-write-policy write_through"), "{flags}");

    for (engine, usage_flag) in
        [("vllm", "--enable-prompt-tokens-details"), ("sglang", "--enable-cache-report")]
    {
        let output = hearth(&address, &["engine-config", engine]);
        for advised in ["--tool-call-parser NAME", usage_flag] {
            assert!(output.error.contains(advised), "{engine}: {}", output.error);
            assert!(!output.out.contains(advised), "advice is not among the flags: {}", output.out);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_config_prints_roles_and_training_runs() {
    let cluster = start_nodes(1).await;
    let address = cluster.nodes[0].control_address();
    let config = |flags: &[&str]| hearth(&address, &[&["engine-config"], flags, &["-o", "json"]].concat());
    let mut connector = config(&["vllm", "--run", "r7"]).json()["kv_transfer_config"].take();
    assert_eq!(connector["kv_connector_extra_config"]["run"], "r7");
    for (role, nixl_role, hearth_role) in
        [("prefill", "kv_producer", "kv_both"), ("decode", "kv_consumer", "kv_consumer")]
    {
        connector["kv_role"] = hearth_role.into();
        let expected = serde_json::json!({
            "kv_connector": "MultiConnector", "kv_role": hearth_role, "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": { "connectors": [
                { "kv_connector": "NixlConnector", "kv_role": nixl_role, "kv_load_failure_policy": "recompute" },
                connector,
            ] },
        });
        assert_eq!(config(&["vllm", "--run", "r7", "--role", role]).json()["kv_transfer_config"], expected);
    }
    let sglang = config(&["sglang", "--run", "r7"]).json();
    assert_eq!(sglang["hicache_storage_backend_extra_config"]["run"], "r7");
    config(&["vllm", "--role", "decode", "--host-memory", "1GiB"]).assert_printed(0, "NixlConnector");
}

#[test]
fn the_help_has_the_exit_statuses_and_every_shell_a_completion() {
    hearth("127.0.0.1:1", &["--help"]).assert_printed(0, "Exit status");
    for shell in ["bash", "zsh", "fish"] {
        let script = hearth("127.0.0.1:1", &["completion", shell]);
        assert!(script.code == Some(0) && script.out.contains("locate"), "{shell}");
    }
}
