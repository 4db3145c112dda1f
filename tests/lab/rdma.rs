//! RDMA transfers between a node's NVMe device and client buffers, also while the cable or the node fails.
//!
//! The lab is slow, so the tests check bytes and deadlines, not speed.

#[path = "../../fabric/tests/rdma/cable.rs"]
mod cable;
#[path = "../hosts/callers/matrix.rs"]
mod matrix;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::time::{Duration, Instant};

use cable::Cable;
use hearth_client::{Client, ClientConfig, PrefetchResult, PrefetchTarget, RdmaDevices, TransportKind};
use hearth_harness::blocks::{ChainGetResult, chain, get_all, put_all};
use hearth_harness::{ClusterOptions, NodeOptions, TestCluster, TlsNode, free_port, http_get};
use hearth_proto::limits::{DEADLINE_GRACE_MS, SLAB_DATA_OFFSET_BYTES};
use hearth_proto::{AckLevel, NodeId, Tier};

const NODE: &str = "10.8.0.2:7403";
const CLIENT: [u8; 4] = [10, 8, 0, 1];
/// The ends of both cables, and their network devices.
const NODE_RAILS: &str = "10.8.0.2:7403,10.9.0.2:7403";
const CLIENT_RAILS: [[u8; 4]; 2] = [CLIENT, [10, 9, 0, 1]];
const NODE_PORTS: [&str; 2] = ["vb", "vd"];
const CLIENT_PORTS: [&str; 2] = ["va", "vc"];

const BLOCK: usize = 128 << 10;
const BLOCKS: usize = 12;
/// Deadline of a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the start of a node, and for all other waits.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time by which a call may exceed its deadline on emulated processors.
const SLACK: Duration = Duration::from_millis(DEADLINE_GRACE_MS + 950);

async fn start() -> TestCluster {
    start_at(NODE).await
}

/// Starts a node with its blocks on the lab's NVMe controller, which listens on the RDMA addresses `devices`.
async fn start_at(devices: &str) -> TestCluster {
    let slab =
        std::env::var("HEARTH_TEST_NVME").expect("HEARTH_TEST_NVME is the path of the lab's NVMe device");
    wipe(&slab).expect("the controller is writable");
    let arguments = ["--insecure", "--rdma-listen", devices, "--nvme-slab", &format!("{slab}:256MiB")];
    let node = NodeOptions {
        host_capacity: "128MiB".into(),
        nvme_capacity: String::new(),
        extra: arguments.map(str::to_owned).into(),
        ..NodeOptions::production()
    };
    let options = ClusterOptions { nodes: 1, node, timeout: STARTUP_TIMEOUT, ..ClusterOptions::default() };
    TestCluster::start(options).await.expect("the node starts")
}

/// Restarts the node, so that its blocks are only on NVMe.
async fn restart(cluster: &mut TestCluster) {
    if cluster.nodes[0].is_running() {
        cluster.nodes[0].kill().expect("the node was running");
    }
    cluster.nodes[0].launch().expect("the node restarts");
    cluster.nodes[0].wait_ready(STARTUP_TIMEOUT).await.expect("the node is ready again");
}

/// Erases the headers that earlier tests have written to a device, so that a new store can use it.
fn wipe(slab: &str) -> std::io::Result<()> {
    let mut device = File::options().write(true).open(slab)?;
    device.write_all(&vec![0; 2 * SLAB_DATA_OFFSET_BYTES as usize])?;
    device.sync_all()
}

async fn client(cluster: &TestCluster) -> Client {
    client_at(cluster, &[CLIENT]).await
}

async fn client_at(cluster: &TestCluster, devices: &[[u8; 4]]) -> Client {
    Client::connect(client_config(cluster, devices)).await.expect("the node answers")
}

/// Configures a client with these RDMA devices, without shared memory, as if it were on another host.
fn client_config(cluster: &TestCluster, devices: &[[u8; 4]]) -> ClientConfig {
    ClientConfig {
        socket_dir: None,
        rdma: RdmaDevices::Addresses(devices.iter().copied().map(Into::into).collect()),
        deadline: CALL_TIMEOUT,
        connect_timeout: CALL_TIMEOUT,
        // Emulated processors take long between two calls, and tests count the registrations of new connections.
        idle_timeout: STARTUP_TIMEOUT,
        ..ClientConfig::new(cluster.seeds(0))
    }
}

/// Gets a chain, and checks every byte and the deadline.
async fn get(client: &Client, seed: u64) -> ChainGetResult {
    let got = get_all(client, &chain(seed, BLOCKS), BLOCK, CALL_TIMEOUT).await.expect("no byte is wrong");
    assert!(got.overrun < SLACK, "INV-DEADLINE: {:?}", got.overrun);
    got
}

/// Waits until gets use RDMA. A new client begins with TCP.
async fn wait_rdma(client: &Client, seed: u64) {
    let arrives_by_rdma =
        async || get(client, seed).await.transports == BTreeSet::from([TransportKind::Rdma]);
    TestCluster::wait_until("gets use RDMA", STARTUP_TIMEOUT, arrives_by_rdma)
        .await
        .expect("client and node have RDMA devices");
}

/// Returns the number of bytes that a network device has sent.
fn sent_bytes(device: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/sys/class/net/{device}/statistics/tx_bytes"));
    text.expect("the lab has the device").trim().parse().expect("a number")
}

/// Whether each device has sent at least half of the blocks since `before`.
fn has_half_passed(devices: [&str; 2], before: [u64; 2], blocks: usize) -> bool {
    let half = (blocks / 2 * BLOCK) as u64;
    devices.map(sent_bytes).iter().zip(before).all(|(now, before)| now - before >= half)
}

/// Asserts that the bytes that two devices have sent since `before` differ by at most 20%.
fn assert_balanced(devices: [&str; 2], before: [u64; 2]) {
    let [one, other] = [0, 1].map(|index| sent_bytes(devices[index]) - before[index]);
    assert!(5 * one.abs_diff(other) <= one.max(other), "{devices:?} have sent {one} and {other} bytes");
}

const RDMA_PUT_BYTES: &str = "hearth_transferred_bytes_total{transport=\"rdma\",operation=\"put\"}";

/// Returns a counter of a node.
async fn metric(cluster: &TestCluster, node: usize, name: &str) -> u64 {
    // The node answers with the same text for a short time.
    tokio::time::sleep(Duration::from_millis(250)).await;
    let (_, text) =
        http_get(cluster.nodes[node].http_port, "/metrics", CALL_TIMEOUT).await.expect("metrics are served");
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    value.expect("the metric is exported").trim().parse().expect("a number")
}

/// Adds or removes an RDMA device. Removal ends when no process uses the device any more.
async fn run_rdma_link(arguments: &[&str]) {
    let command = tokio::process::Command::new("rdma").arg("link").args(arguments).status();
    let status =
        tokio::time::timeout(STARTUP_TIMEOUT, command).await.expect("all processes release the device");
    assert!(status.expect("the lab has iproute2").success(), "rdma link {arguments:?}");
}

/// RDMA devices do not connect a machine to its own loopback address, so this test passes with and without them.
#[tokio::test]
async fn nodes_and_clients_without_an_rdma_device_use_tcp() {
    let extra = vec!["--rdma-listen".to_owned(), format!("127.0.0.1:{}", free_port())];
    let node = NodeOptions { extra, ..NodeOptions::production() };
    let options = ClusterOptions { nodes: 1, node, ..ClusterOptions::default() };
    let cluster = TestCluster::start(options).await.expect("the node starts");
    let config = ClientConfig {
        socket_dir: None,
        connect_timeout: CALL_TIMEOUT,
        ..ClientConfig::new(cluster.seeds(0))
    };
    let client = Client::connect(config).await.expect("the node answers");
    put_all(&client, &chain(1, BLOCKS), BLOCK, AckLevel::Host).await.expect("stored");
    let got = get(&client, 1).await;
    assert_eq!(
        (got.hits.len(), got.transports),
        (BLOCKS, BTreeSet::from([TransportKind::Tcp])),
        "{:?}",
        got.misses
    );
}

macro_rules! lab {
    ($(async fn $name:ident() $body:block)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        #[ignore = "needs the devices of the lab: make test SUITE=lab"]
        async fn $name() $body
    )*};
}

// After the macro, which it uses.
mod gpu;

lab! {
    async fn every_transport_makes_the_same_decisions() {
        let options = NodeOptions::minimal(&["--rdma-unencrypted", "--rdma-listen", NODE]);
        let mut node = TlsNode::new(options).expect("a folder");
        node.launch(STARTUP_TIMEOUT).await.expect("the node starts");
        let matrix = matrix::Matrix { node: &node, rdma_address: NODE, rdma_source: CLIENT.into(), memory: Default::default() };
        matrix.check_decisions().await;
        matrix.check_expiry(20).await;
    }

    async fn rdma_moves_blocks_between_nvme_and_client_memory() {
        let mut cluster = start().await;
        let writer = client(&cluster).await;
        put_all(&writer, &chain(1, BLOCKS), BLOCK, AckLevel::Durable).await.expect("stored by TCP");
        wait_rdma(&writer, 1).await;
        let before = metric(&cluster, 0, RDMA_PUT_BYTES).await;
        put_all(&writer, &chain(2, BLOCKS), BLOCK, AckLevel::Durable).await.expect("stored by RDMA");
        assert_eq!(metric(&cluster, 0, RDMA_PUT_BYTES).await - before, (BLOCKS * BLOCK) as u64);

        restart(&mut cluster).await;
        let reader = client(&cluster).await;
        wait_rdma(&reader, 1).await;
        let got = get(&reader, 2).await;
        assert_eq!(
            (got.hits.len(), &got.transports),
            (BLOCKS, &BTreeSet::from([TransportKind::Rdma])),
            "{:?}",
            got.misses
        );
        assert!(got.hits.iter().all(|(_, tier)| *tier == Tier::Nvme), "{:?}", got.hits);
    }

    async fn large_calls_use_all_devices_and_survive_the_loss_of_one() {
        let cluster = start_at(NODE_RAILS).await;
        let client = client_at(&cluster, &[[10, 9, 0, 1], CLIENT]).await;
        let blocks = 4 * BLOCKS;
        put_all(&client, &chain(1, blocks), BLOCK, AckLevel::Host).await.expect("stored");
        let is_split_evenly = async || {
            let before = NODE_PORTS.map(sent_bytes);
            let got = get_all(&client, &chain(1, blocks), BLOCK, CALL_TIMEOUT).await;
            let got = got.expect("no byte is wrong");
            assert_eq!(got.hits.len(), blocks, "{:?}", got.misses);
            has_half_passed(NODE_PORTS, before, blocks)
        };
        TestCluster::wait_until("each device sends half of the blocks", STARTUP_TIMEOUT, is_split_evenly)
            .await
            .expect("both devices are used");
        let before = CLIENT_PORTS.map(sent_bytes);
        put_all(&client, &chain(2, blocks), BLOCK, AckLevel::Host).await.expect("stored");
        assert!(has_half_passed(CLIENT_PORTS, before, blocks), "puts use both devices too");

        let cable = Cable::with_fault(&["loss", "100%"]);
        let before = sent_bytes("vd");
        get(&client, 1).await;
        wait_rdma(&client, 1).await;
        assert!(sent_bytes("vd") - before >= (BLOCKS * BLOCK) as u64, "the other cable still works");
        drop(cable);
    }

    async fn gets_from_a_killed_node_end_in_time_and_rdma_recovers() {
        let mut cluster = start().await;
        let client = client(&cluster).await;
        put_all(&client, &chain(1, BLOCKS), BLOCK, AckLevel::Durable).await.expect("stored");
        wait_rdma(&client, 1).await;
        let getting = async {
            let mut complete_gets = 0;
            while get(&client, 1).await.misses.is_empty() {
                complete_gets += 1;
            }
            complete_gets
        };
        let kill = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            cluster.nodes[0].kill().expect("the node was running");
            Instant::now()
        };
        let (complete_gets, killed) = tokio::join!(getting, kill);
        assert!(killed.elapsed() < CALL_TIMEOUT + SLACK, "{:?} after {complete_gets} gets", killed.elapsed());
        restart(&mut cluster).await;
        wait_rdma(&client, 1).await;
    }

    async fn nodes_copy_blocks_over_all_rails_without_registrations() {
        let rails = ["10.8.0.1:7403,10.9.0.1:7403", NODE_RAILS];
        // A prefetch follows each put, and the emulator may announce the blocks later than a put waits by default.
        let node = |index: usize| NodeOptions {
            host_capacity: "128MiB".into(),
            extra: ["--insecure", "--announce-timeout-ms=60000", "--rdma-listen", rails[index]].map(str::to_owned).into(),
            ..NodeOptions::production()
        };
        let options = ClusterOptions { nodes: 2, timeout: STARTUP_TIMEOUT, ..ClusterOptions::default() };
        let cluster = TestCluster::start_each(options, node).await.expect("the nodes start");
        let node = Some(NodeId(cluster.node_id(1).await.expect("the node answers")));
        let seeds = Cell::new(0);
        // Returns the bytes that the other node has received by RDMA.
        let copy = async || {
            let (chain, before) = (chain(seeds.replace(seeds.get() + 1), BLOCKS), metric(&cluster, 1, RDMA_PUT_BYTES).await);
            let client = cluster.put_on(0, &chain, BLOCK, AckLevel::Host).await.expect("stored");
            let target = PrefetchTarget { node, tier: Tier::Host };
            let results = client.prefetch(&chain, target, Some(CALL_TIMEOUT)).await.expect("a valid request");
            assert_eq!(results, [PrefetchResult::Ready; BLOCKS]);
            metric(&cluster, 1, RDMA_PUT_BYTES).await - before
        };
        let uses_both_rails = async || {
            let before = CLIENT_PORTS.map(sent_bytes);
            copy().await == (BLOCKS * BLOCK) as u64 && has_half_passed(CLIENT_PORTS, before, BLOCKS)
        };
        TestCluster::wait_until("copies use both rails", STARTUP_TIMEOUT, uses_both_rails).await.expect("RDMA works");
        let registrations = async |node| metric(&cluster, node, "hearth_rdma_registrations_total").await;
        let (before, sent) = ([registrations(0).await, registrations(1).await], CLIENT_PORTS.map(sent_bytes));
        assert_eq!(copy().await, (BLOCKS * BLOCK) as u64);
        assert_balanced(CLIENT_PORTS, sent);
        assert_eq!([registrations(0).await, registrations(1).await], before);
        let _cable = Cable::with_fault(&["loss", "100%"]);
        copy().await;
    }

    // The test runs again in a process that may lock little memory, and so may its node.
    async fn a_limit_of_locked_memory_leaves_tcp_and_names_the_fix() {
        const SEED_VARIABLE: &str = "HEARTH_TEST_SEED_NODE";
        let Ok(unlimited) = std::env::var(SEED_VARIABLE) else {
            let cluster = start().await;
            let mut limited = tokio::process::Command::new("prlimit");
            limited.args(["--memlock=8388608", "setpriv", "--bounding-set=-ipc_lock"]);
            limited.arg(std::env::current_exe().expect("a test has a file")).args(["a_limit_of_locked", "--ignored"]);
            let status = limited.env(SEED_VARIABLE, &cluster.seeds(0)[0]).status().await;
            return assert!(status.expect("the lab has util-linux").success());
        };
        let extra = ["--insecure", "--rdma-listen", "10.9.0.2:7403"].map(str::to_owned).into();
        let node = NodeOptions { extra, ..NodeOptions::production() };
        let options = ClusterOptions { nodes: 1, node, timeout: STARTUP_TIMEOUT, ..ClusterOptions::default() };
        let cluster = TestCluster::start(options).await.expect("the node starts");
        assert!(cluster.nodes[0].read_log().contains("ulimit -l"), "{}", cluster.nodes[0].log_tail());
        for seeds in [cluster.seeds(0), vec![unlimited]] {
            let config = ClientConfig { seeds, ..client_config(&cluster, &CLIENT_RAILS) };
            let client = Client::connect(config).await.expect("the node answers");
            put_all(&client, &chain(1, BLOCKS), BLOCK, AckLevel::Host).await.expect("stored");
            for _ in 0..3 {
                let got = get(&client, 1).await;
                assert_eq!((got.hits.len(), got.transports), (BLOCKS, BTreeSet::from([TransportKind::Tcp])));
            }
        }
    }

    async fn calls_use_tcp_while_the_rdma_device_is_removed() {
        let cluster = start_at("10.9.0.2:7403").await;
        let client = client_at(&cluster, &[[10, 9, 0, 1]]).await;
        put_all(&client, &chain(1, BLOCKS), BLOCK, AckLevel::Host).await.expect("stored");
        wait_rdma(&client, 1).await;
        run_rdma_link(&["delete", "r3"]).await;
        let got = get(&client, 1).await;
        assert_eq!(
            (got.hits.len(), &got.transports),
            (BLOCKS, &BTreeSet::from([TransportKind::Tcp])),
            "{:?}",
            got.misses
        );
        run_rdma_link(&["add", "r3", "type", "rxe", "netdev", "vd"]).await;
        wait_rdma(&client, 1).await;
    }

    async fn a_node_uses_a_device_that_appears_after_its_start() {
        run_rdma_link(&["delete", "r3"]).await;
        let cluster = start_at("10.9.0.2:7403").await;
        let client = client_at(&cluster, &[[10, 9, 0, 1]]).await;
        put_all(&client, &chain(1, BLOCKS), BLOCK, AckLevel::Host).await.expect("stored");
        let transports = get(&client, 1).await.transports;
        run_rdma_link(&["add", "r3", "type", "rxe", "netdev", "vd"]).await;
        assert_eq!(transports, BTreeSet::from([TransportKind::Tcp]));
        wait_rdma(&client, 1).await;
    }

    async fn calls_use_tcp_while_the_cable_is_cut() {
        let cluster = start().await;
        let client = client(&cluster).await;
        put_all(&client, &chain(1, BLOCKS), BLOCK, AckLevel::Host).await.expect("stored");
        wait_rdma(&client, 1).await;
        let cable = Cable::with_fault(&["loss", "100%"]);
        for _ in 0..3 {
            let got = get(&client, 1).await;
            assert_eq!(
                (got.hits.len(), &got.transports),
                (BLOCKS, &BTreeSet::from([TransportKind::Tcp])),
                "{:?}",
                got.misses
            );
            put_all(&client, &chain(2, BLOCKS), BLOCK, AckLevel::Host).await.expect("stored by TCP");
        }
        drop(cable);
        wait_rdma(&client, 1).await;
    }
}
