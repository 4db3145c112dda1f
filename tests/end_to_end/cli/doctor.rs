//! `hearth doctor` with real faults. The tests do not depend on the speed or the limits of the machine.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use hearth_client::{Client, ClientConfig, Tls};
use hearth_harness::{
    CertificateAuthority, ClusterOptions, FakeClock, NodeOptions, NodeProcess, TIMEOUT, TestCluster,
    free_port, program_path,
};
use hearth_proto::v1::NodeState;
use serde_json::Value;

use crate::support::{start_nodes_with, wait_until};

const DAY: i64 = 86_400;

struct Report {
    code: Option<i32>,
    document: Value,
}

impl Report {
    fn has(&self, check: &str, level: &str, text: &str) -> bool {
        self.document["findings"].as_array().expect("a list").iter().any(|finding| {
            finding["check"] == check && finding["level"] == level && finding.to_string().contains(text)
        })
    }

    #[track_caller]
    fn expect(&self, check: &str, level: &str, text: &str) -> &Self {
        assert!(self.has(check, level, text), "no {level} of {check} with {text:?}: {:#}", self.document);
        self
    }

    #[track_caller]
    fn expect_code(&self, code: i32) {
        assert_eq!(self.code, Some(code), "{:#}", self.document);
    }
}

/// Runs `hearth doctor` in a shell, after the commands of `prelude`.
fn doctor(prelude: &str, arguments: &str) -> Report {
    let output = Command::new("sh")
        .args(["-ec", &format!("{prelude}\nexec \"$0\" doctor -o json {arguments}")])
        .arg(program_path("hearth").expect("hearth is built"))
        .env("HEARTH_DEADLINE_MS", TIMEOUT.as_millis().to_string())
        .stderr(Stdio::inherit())
        .output()
        .expect("the shell runs");
    let document: Value = serde_json::from_slice(&output.stdout).expect("the output is JSON");
    for finding in document["findings"].as_array().expect("a list") {
        let is_problem = finding["level"] == "warning" || finding["level"] == "error";
        assert_eq!(finding["fix"].is_string(), is_problem, "{finding}");
    }
    Report { code: output.status.code(), document }
}

/// Returns the flags of a node that does not run.
fn new_node(data_dir: &Path) -> String {
    let ports =
        ["listen", "data-listen", "http-listen"].map(|flag| format!("--{flag} 127.0.0.1:{}", free_port()));
    format!("-- --data-dir {} --host-capacity 128MiB {}", data_dir.display(), ports.join(" "))
}

#[test]
fn a_host_is_checked_without_a_node_and_stays_unchanged() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let node = new_node(&folder.path().join("new/data"));
    let report = doctor("ulimit -n 256", &node);
    report
        .expect("open-files", "warning", "may open 256 files")
        .expect("cluster", "skipped", "")
        .expect_code(0);
    assert!(
        report.has("disk-speed", "ok", "MB/s")
            || report.has("disk-speed", "warning", "")
            || report.has("direct-io", "warning", "")
    );
    assert_eq!(std::fs::read_dir(folder.path()).expect("readable").count(), 0);
    doctor("ulimit -n 256", &format!("--strict --only host {node}")).expect_code(1);

    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let used = listener.local_addr().expect("bound");
    let file = folder.path().join("hearthd.toml");
    std::fs::write(&file, format!("router_memory = '1000TiB'\nprobe_listen = '{used}'")).expect("writable");
    let variables =
        "export HEARTH_NVME_CAPACITY=1000TiB HEARTH_RDMA_LISTEN=192.0.2.1:7403 HEARTH_INSECURE=true";
    doctor(variables, &format!("--config {} {node}", file.display()))
        .expect("memory", "error", "needs at least")
        .expect("ports", "error", &format!("--probe-listen {used}"))
        .expect("disk", "warning", "lower --nvme-capacity")
        .expect("rdma", "warning", "clients use TCP")
        .expect_code(1);
    doctor("", "--only host -- --host-capacity lots")
        .expect("settings", "error", "--host-capacity")
        .expect_code(1);
}

#[test]
fn a_data_folder_that_hearthd_refuses_is_an_error() {
    for (file, content, advice) in [
        ("identity.json", r#"{"format": 4}"#, "earlier build"),
        ("identity.json", r#"{"folder_format": 7}"#, "use a later build"),
        ("identity.json", r#"{"folder_format": 7, "last_version": "9.1.0"}"#, "use Hearth 9.1.0"),
        ("meta/rocksdb/CURRENT", "MANIFEST-000004", "empty the data directory"),
    ] {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let file = folder.path().join(file);
        std::fs::create_dir_all(file.with_file_name("")).expect("writable");
        std::fs::write(file, content).expect("writable");
        doctor("", &format!("--only host {}", new_node(folder.path())))
            .expect("data-folder", "error", advice)
            .expect_code(1);
        assert_eq!(std::fs::read_dir(folder.path()).expect("readable").count(), 1);
    }
}

#[test]
fn files_and_seeds_that_never_answer_end_at_the_deadline() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let pipe = folder.path().join("pipe").display().to_string();
    doctor(&format!("mkfifo {pipe}"), &format!("--deadline-ms 500 --only host --config {pipe}"))
        .expect("settings", "error", "did not finish")
        .expect_code(1);
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let seed = silent.local_addr().expect("bound");
    doctor("", &format!("--deadline-ms 3000 {} --join {seed}", new_node(folder.path())))
        .expect("seeds", "error", &format!("no response from {seed}"))
        .expect_code(1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_node_its_seeds_and_its_cluster_are_checked() {
    let sockets = tempfile::tempdir().expect("a temporary folder");
    let sockets = sockets.path().display().to_string();
    let node = NodeOptions { extra: vec!["--socket-dir".into(), sockets.clone()], ..NodeOptions::default() };
    let mut cluster = start_nodes_with(3, node).await;
    let (own, seeds) = (&cluster.nodes[0], cluster.seeds(0));
    let pid = own.process_id().expect("the node runs");
    let dead = format!("127.0.0.1:{}", free_port());
    let flags = format!(
        "-- --data-dir {} --listen {} --data-listen 127.0.0.1:{} --http-listen 127.0.0.1:{} --join {},{dead}",
        own.data_dir().display(),
        seeds[0],
        own.data_port,
        own.http_port,
        seeds[1],
    );
    // The limit of the node counts, not that of the shell.
    doctor(&format!("prlimit --pid {pid} --nofile=900; export HEARTH_SOCKET_DIR={sockets}"), &flags)
        .expect("process", "ok", &format!("process {pid}"))
        .expect("open-files", "warning", "may open 900 files")
        .expect("ports", "ok", "running node")
        .expect("seeds", "warning", &format!("1 of 2 seeds respond; no response from {dead}"))
        .expect("versions", "ok", "")
        .expect("clock-skew", "ok", "")
        .expect("transport", "ok", "uses shm");
    let only_cluster = format!("--only cluster --addr {}", seeds[0]);
    doctor("export HEARTH_SOCKET_DIR=/missing", &only_cluster).expect("transport", "ok", "uses tcp").expect(
        "transport",
        "warning",
        "no socket in /missing",
    );
    assert_eq!(cluster.status(0).await.expect("the node answers").store.expect("a store").puts, 0);

    cluster.nodes[1].kill().expect("the node runs");
    cluster.nodes[2].kill().expect("the node runs");
    doctor("", &only_cluster).expect("nodes", "error", &seeds[2]).expect_code(1);
    cluster.nodes[0].kill().expect("the node runs");
    doctor("", &only_cluster).expect("cluster", "error", "cannot reach").expect_code(1);
}

#[tokio::test(flavor = "multi_thread")]
async fn seeds_of_two_clusters_and_wrong_clocks_are_reported() {
    let options = ClusterOptions { nodes: 1, ..ClusterOptions::default() };
    let node = NodeOptions { clock: FakeClock::find(), ..NodeOptions::default() };
    let one = TestCluster::start(ClusterOptions { node, ..options.clone() }).await.expect("started");
    let other = TestCluster::start(options).await.expect("started");
    let seeds = [one.seeds(0), other.seeds(0)].concat();
    doctor("", &format!("{} --join {}", new_node(&one.folder().join("new")), seeds.join(","))).expect(
        "seeds",
        "error",
        "different clusters",
    );
    if one.nodes[0].set_clock(3_600_000).is_err() {
        hearth_seeds::report_skip("wrong clocks, which need libfaketime");
        return;
    }
    doctor("", &format!("--only cluster --addr {}", seeds[0])).expect("clock-skew", "warning", "by +35");
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_that_expire_or_do_not_fit_are_reported() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let authority = CertificateAuthority::new().expect("an authority");
    let issue = |name, role: &str, end| {
        authority.issue_for_time(name, &format!("hearth://{role}"), -30 * DAY, end).expect("a certificate")
    };
    let expiring = issue("hearth", "node", 3 * DAY + DAY / 2);
    for (certificate, level, text) in [
        (&expiring, "warning", "expires in 3 days"),
        (&issue("hearth", "node", 90 * DAY), "ok", "role node"),
        (&issue("hearth", "node", -DAY), "error", "expired"),
        (&issue("node-1", "node", 90 * DAY), "error", "DNS:hearth"),
        (&authority.issue_without_role("hearth").expect("a certificate"), "error", "no URI with a role"),
    ] {
        let flags = format!("{} --tls-dir {}", new_node(folder.path()), certificate.path().display());
        doctor("", &format!("--only host {flags}")).expect("certificates", level, text);
    }

    let extra = vec!["--tls-dir".into(), expiring.path().display().to_string()];
    let options = NodeOptions { extra, ..NodeOptions::default() };
    let node = NodeProcess::start(folder.path().join("node"), None, options).expect("started");
    let tls = Some(Tls::read(expiring.path()).expect("valid files"));
    let client =
        Client::new(ClientConfig { tls, ..ClientConfig::new([node.control_address()]) }).expect("valid");
    wait_until("the node is up and leads its groups", async || {
        client.admin().status(&node.control_address()).await.is_ok_and(|status| {
            status.node.is_some_and(|node| node.state() == NodeState::Up)
                && status.groups.iter().all(|group| group.leader != 0)
        })
    })
    .await;
    let check = |dir: &Path| {
        doctor("", &format!("--only cluster --addr {} --tls-dir {}", node.control_address(), dir.display()))
    };
    for role in ["operator", "router", "reader"] {
        check(issue("client", role, 90 * DAY).path())
            .expect("certificates", "warning", "in 3 days")
            .expect_code(0);
    }
    check(issue("client", "namespace/default", 90 * DAY).path())
        .expect("nodes", "ok", "1 of 1")
        .expect("raft", "skipped", "reader or operator")
        .expect_code(0);
    let foreign =
        CertificateAuthority::new().and_then(|other| other.issue_role("client", "hearth://operator"));
    check(foreign.expect("a certificate").path()).expect("cluster", "error", "authority").expect_code(1);
}
