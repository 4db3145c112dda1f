//! Invalid input is refused with an error that names the object and the fix, and no data is lost.

use std::path::Path;
use std::process::Command;

use hearth_client::{Chain, Client, ClientConfig, PutBlock, PutOptions, RequestError};
use hearth_harness::blocks::{chain, get_all, put_all};
use hearth_harness::{NodeOptions, NodeProcess, TIMEOUT, TestCluster, free_port, hearthd_binary, http_get};
use hearth_proto::AckLevel;
use hearth_proto::limits::BLOCK_BYTES_MAX;

use crate::support::{hearth, start_nodes, start_nodes_with};

const BLOCK: usize = 64 << 10;

/// Runs hearthd with invalid arguments and returns the error. The test fails if hearthd starts.
pub(crate) fn run_refused(data_dir: &Path, arguments: &[&str]) -> String {
    let mut command = Command::new("timeout");
    command.args(["--kill-after=5", "120"]).arg(hearthd_binary().expect("hearthd is built"));
    command.args(["--data-dir".as_ref(), data_dir.as_os_str()]);
    for flag in ["--listen", "--data-listen", "--http-listen"] {
        if !arguments.contains(&flag) {
            command.args([flag, &format!("127.0.0.1:{}", free_port())]);
        }
    }
    if !arguments.contains(&"--host-capacity") {
        command.args(["--host-capacity", "128MiB", "--nvme-capacity", "128MiB"]);
    }
    let output = command.args(arguments).output().expect("hearthd runs");
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(matches!(output.status.code(), Some(1 | 2)), "{arguments:?} was not refused: {error}");
    error
}

pub(crate) fn assert_contains_all(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in: {text}");
    }
}

#[test]
fn unknown_flags_and_keys_are_named_in_the_error() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    assert_contains_all(
        &run_refused(folder.path(), &["--lisen", "x"]),
        &["--lisen", "--listen", "CHANGELOG.md"],
    );
    let file = folder.path().join("hearth.toml");
    std::fs::write(&file, "host_capacty = '1GiB'\n").expect("the file is writable");
    let path = file.to_str().expect("a printable path");
    assert_contains_all(
        &run_refused(folder.path(), &["--config", path]),
        &["host_capacty", "host_capacity", path],
    );
}

#[test]
fn variables_override_the_file_but_not_flags_and_unknown_variables_are_no_error() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let file = folder.path().join("hearth.toml");
    let text = "data_dir = '/file'\nzone = 'file'\nname = 'file'\nstorage_only = true\n";
    std::fs::write(&file, text).expect("the file is writable");
    let output = Command::new(hearthd_binary().expect("hearthd is built"))
        .args(["--print-config", "--name", "flag"])
        // Without HOME, `data_dir` has no default.
        .env_clear()
        .env("HEARTH_CONFIG", &file)
        .env("HEARTH_NAME", "variable")
        .env("HEARTH_ZONE", "variable")
        .env("HEARTH_STORAGE_ONLY", "false")
        .env("HEARTH_MADE_UP", "1")
        .output()
        .expect("hearthd runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_contains_all(
        &String::from_utf8_lossy(&output.stdout),
        &[
            r#"name = "flag""#,
            r#"zone = "variable""#,
            r#"data_dir = "/file""#,
            "storage_only = false",
            "shutdown_timeout_s = 20",
        ],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_variable_causes_a_warning_without_its_value() {
    let environment = vec![
        ("HEARTH_HOST_CAPACTY".to_owned(), "s3cret".to_owned()),
        ("HEARTH_SERVICE_HOST".to_owned(), "127.0.0.1".to_owned()),
    ];
    let cluster = start_nodes_with(1, NodeOptions { environment, ..NodeOptions::default() }).await;
    let log = cluster.nodes[0].read_log();
    assert_contains_all(
        &log,
        &["HEARTH_HOST_CAPACTY is not a setting", "HEARTH_HOST_CAPACITY?", "CHANGELOG.md"],
    );
    assert!(!log.contains("s3cret") && !log.contains("HEARTH_SERVICE_HOST"), "{log}");
}

#[test]
fn a_public_address_needs_tls_or_the_insecure_flag() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let error = run_refused(folder.path(), &["--listen", "0.0.0.0:1"]);
    assert_contains_all(&error, &["0.0.0.0:1", "TLS", "--insecure"]);
}

#[test]
fn an_arena_larger_than_the_memory_is_refused() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let error = run_refused(folder.path(), &["--host-capacity", "64TiB"]);
    assert_contains_all(&error, &["--host-capacity 67108864MiB needs", "use --host-capacity"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_oom_killer_chooses_a_node_before_an_engine() {
    let cluster = start_nodes(1).await;
    let score = |process: &str| {
        std::fs::read_to_string(format!("/proc/{process}/oom_score_adj")).expect("the process exists")
    };
    let id = cluster.nodes[0].process_id().expect("the process is running").to_string();
    let own = score("self");
    assert_eq!(score(&id), if own.trim() == "0" { "1000\n" } else { &own });
}

#[test]
fn a_port_in_use_is_named_in_the_error() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = taken.local_addr().expect("the listener is bound").to_string();
    let folder = tempfile::tempdir().expect("a temporary folder");
    assert_contains_all(&run_refused(folder.path(), &["--listen", &address]), &[&address, "--listen"]);
}

/// Starts a node that waits for a cluster, and returns what it waits for once that contains `expected`.
async fn waiting_reason(extra: &[&str], expected: &str) -> String {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let extra = extra.iter().map(ToString::to_string).collect();
    let options = NodeOptions { extra, ..NodeOptions::default() };
    let mut node = NodeProcess::start(folder.path().into(), None, options).expect("the node starts");
    let mut reason = String::new();
    let found = TestCluster::wait_until(expected, TIMEOUT, async || {
        let answer = http_get(node.http_port, "/readyz", TIMEOUT).await;
        reason = answer.map(|(_, text)| text).unwrap_or_default();
        reason.contains(expected)
    });
    found.await.unwrap_or_else(|error| panic!("{error}: {reason}"));
    assert!(node.is_running(), "it continues to wait");
    reason
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_cluster_names_what_it_waits_for() {
    let unused_address = format!("127.0.0.1:{}", free_port());
    let reason = waiting_reason(&["--join", &unused_address], "no seed responds").await;
    assert_contains_all(&reason, &[&unused_address, "--join"]);
    let reason = waiting_reason(&["--join", "no-such-host.invalid:7400"], "no seed responds").await;
    assert_contains_all(&reason, &["no-such-host.invalid", "resolve"]);

    let output = hearth(&unused_address, &["status"]);
    assert_eq!(output.code, Some(4), "{}", output.error);
    assert_contains_all(&output.error, &[&unused_address, "--listen"]);
    let output = hearth("nowhere", &["nodes"]);
    assert_eq!(output.code, Some(2), "{}", output.error);
}

#[test]
fn several_expected_nodes_need_seeds() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    assert_contains_all(&run_refused(folder.path(), &["--expect", "3"]), &["--expect", "--join"]);
    assert_contains_all(&run_refused(folder.path(), &["--expect", "0"]), &["--expect", "0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wrong_cluster_is_refused_with_both_ids() {
    let cluster = start_nodes(1).await;
    let own =
        cluster.client(0).await.expect("the node answers").admin().nodes().await.expect("the node answers");
    let own = hearth_proto::hex::encode(&own.cluster_id);
    let other = "0123456789abcdef0123456789abcdef";
    let folder = tempfile::tempdir().expect("a temporary folder");
    let address = cluster.nodes[0].control_address();
    let error = run_refused(folder.path(), &["--join", &address, "--cluster-id", other]);
    assert_contains_all(&error, &[&own, other, &address, "correct --join or --cluster-id"]);
    let wanted = Some(own.parse().expect("an id as the cluster prints it"));
    let config = ClientConfig { cluster: wanted, deadline: TIMEOUT, ..ClientConfig::new([address.clone()]) };
    let client = Client::connect(config).await.expect("it is the right cluster");
    let workers = hearth_workload::worker_clients(&client).await.expect("the node answers");
    assert!(workers.len() == 1 && workers.iter().all(|worker| worker.config().cluster == wanted));
    let output = hearth(&address, &["--cluster-id", other, "nodes"]);
    assert_eq!(output.code, Some(2), "{}", output.error);
    assert_contains_all(&output.error, &[&own, other]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_of_another_build_is_refused_with_a_reason() {
    let cluster = start_nodes(1).await;
    let endpoint = tonic::transport::Endpoint::new(format!("http://{}", cluster.nodes[0].control_address()));
    let channel = endpoint.expect("a valid address").connect().await.expect("the node answers");
    let mut grpc = tonic::client::Grpc::new(channel);
    for method in ["/hearth.v1.Admin/Status", "/hearth.routers.v1.Routers/Tell"] {
        grpc.ready().await.expect("the connection is open");
        let (path, codec) =
            (method.parse().expect("a valid path"), tonic_prost::ProstCodec::<(), ()>::default());
        let status = grpc.unary(tonic::Request::new(()), path, codec).await.expect_err("no such call");
        assert_eq!(status.code(), tonic::Code::Unimplemented);
        assert_contains_all(status.message(), &[method, "use the same build"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_data_folder_is_refused_and_stays_intact() {
    let mut cluster = start_nodes(1).await;
    let blocks = chain(1, 20);
    let client = cluster.client(0).await.expect("the node answers");
    put_all(&client, &blocks, BLOCK, AckLevel::Durable).await.expect("stored");
    let data_dir = cluster.nodes[0].data_dir();
    assert_contains_all(&run_refused(&data_dir, &[]), &["in use"]);
    cluster.nodes[0].stop(TIMEOUT).await.expect("a clean stop");

    assert_contains_all(&run_refused(&data_dir, &["--name", "another"]), &["another", "belongs to node"]);
    let other = "0123456789abcdef0123456789abcdef";
    assert_contains_all(&run_refused(&data_dir, &["--cluster-id", other]), &[other, "belongs to cluster"]);
    let identity = data_dir.join("identity.json");
    let text = std::fs::read_to_string(&identity).expect("the identity is there");
    std::fs::write(&identity, text.replace("\"folder_format\": 1", "\"folder_format\": 7"))
        .expect("writable");
    assert_contains_all(&run_refused(&data_dir, &[]), &["format 7", "use a later build"]);
    // Earlier builds also had a format 1, under another name.
    std::fs::write(&identity, text.replace("folder_format", "format")).expect("writable");
    assert_contains_all(&run_refused(&data_dir, &[]), &["earlier build", "empty the data directory"]);
    std::fs::write(&identity, text).expect("writable");

    cluster.nodes[0].launch().expect("the node restarts");
    cluster.nodes[0].wait_ready(TIMEOUT).await.expect("the node is ready again");
    let client = cluster.client(0).await.expect("the node answers");
    let got = get_all(&client, &blocks, BLOCK, TIMEOUT).await.expect("all bytes are correct");
    assert_eq!(got.hits.len(), blocks.len(), "{:?}", got.misses);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_are_refused_with_the_reason() {
    let cluster = start_nodes(1).await;
    let client = cluster.client(0).await.expect("the node answers");
    assert_eq!(Chain::from_keys(Vec::new()), Err(RequestError::EmptyChain));
    let two = chain(2, 2);
    let put = async |index, len| {
        let block = PutBlock::new(index, vec![0; len]);
        client.put(&two, &[block], PutOptions::default()).await
    };
    assert!(matches!(put(0, BLOCK_BYTES_MAX + 1).await, Err(RequestError::BlockTooLarge { index: 0, .. })));
    assert!(matches!(put(1, 0).await, Err(RequestError::BlockEmpty { index: 1 })));
    assert!(matches!(put(2, 1).await, Err(RequestError::OutsideChain { index: 2, count: 2 })));
    let address = cluster.nodes[0].control_address();
    for bad in ["xyz", "00", "0011223344556677889"] {
        let output = hearth(&address, &["locate", bad]);
        assert_eq!(output.code, Some(2), "{}", output.error);
        assert_contains_all(&output.error, &[bad, "hexadecimal digits"]);
    }
    let output = hearth(&address, &["put", "/nonexistent/file"]);
    assert_eq!(output.code, Some(1), "{}", output.error);
    assert_contains_all(&output.error, &["/nonexistent/file"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_store_evicts_blocks_and_serves_the_rest() {
    let node = NodeOptions {
        host_capacity: "128MiB".into(),
        nvme_capacity: "256MiB".into(),
        ..NodeOptions::default()
    };
    let cluster = start_nodes_with(1, node).await;
    let client = cluster.client(0).await.expect("the node answers");
    let len = 1 << 20;
    let chains: Vec<Chain> = (0..10).map(|seed| chain(100 + seed, 64)).collect();
    for chain in &chains {
        put_all(&client, chain, len, AckLevel::Durable).await.expect("a full store evicts and stores");
    }
    let mut held = 0;
    for chain in &chains {
        held += get_all(&client, chain, len, TIMEOUT).await.expect("all bytes are correct").hits.len();
    }
    assert!((100..640).contains(&held), "after 640 MiB were put into 256 MiB, {held} blocks are stored");
}

#[tokio::test(flavor = "multi_thread")]
async fn floods_of_values_and_of_failures_are_bounded() {
    let cluster = start_nodes(1).await;
    let (node, numbers) = (&cluster.nodes[0], "1,".repeat(1 << 20) + "1");
    for (path, key) in
        [("/query", "unknown"), ("/query", "instance_id"), ("/query", "lora_id"), ("/register", "token_ids")]
    {
        let body = format!(r#"{{"model": "m", "{key}": [{numbers}]}}"#);
        let (code, answer) = hearth_harness::http_post(node.http_port, path, body.as_bytes(), TIMEOUT)
            .await
            .expect("the node answers");
        assert!(code == 413, "{path} {key}: {answer}");
    }
    // Only failures of traced requests are logged.
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let request = format!("POST /v1/place HTTP/1.0\r\nhost: localhost\r\ntraceparent: {trace}\r\n\r\n");
    let mut failures = 0;
    crate::support::wait_until("the log counts suppressed events", async || {
        let mut stream =
            std::net::TcpStream::connect(("127.0.0.1", node.http_port)).expect("the node listens");
        std::io::Write::write_all(&mut stream, request.as_bytes()).expect("the node reads");
        failures += usize::from(std::io::read_to_string(stream).is_ok());
        node.read_log().contains("suppressed=")
    })
    .await;
    assert!(node.read_log().matches("a request failed").count() < failures);
}
