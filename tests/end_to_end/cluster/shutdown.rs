//! Shutdown: a node stops cleanly and in time, and its clients receive no errors. A node whose metadata plane
//! has failed reports that, serves its blocks, and recovers.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hearth_client::{Client, PutOptions};
use hearth_harness::blocks::{blocks, chain, get_all, put_all};
use hearth_harness::{
    NodeOptions, NodeProcess, OVERRUN_MAX, TIMEOUT, TestCluster, client_config, free_port, hearthd_binary,
    http_get, measure_overrun,
};
use hearth_proto::AckLevel;
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};
use tokio::task::JoinSet;

use crate::support::{hearth, start_nodes, wait_until};

const BLOCK: usize = 64 << 10;
/// Deadline of each request of the load.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(800);

/// Clients of every node, which put and get blocks until [`Self::end`].
struct Workload {
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicU64>,
    clients: JoinSet<()>,
}

impl Workload {
    async fn start(cluster: &TestCluster) -> Self {
        let (stop, rounds) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let mut clients = JoinSet::new();
        for home in 0..cluster.nodes.len() {
            let client = cluster.client(home).await.expect("the node answers");
            let (stop, rounds) = (stop.clone(), rounds.clone());
            clients.spawn(async move {
                let mut seed = 1_000 * home as u64;
                while !stop.load(Ordering::Relaxed) {
                    put_and_get(&client, seed).await;
                    seed += 1;
                    rounds.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        Self { stop, rounds, clients }
    }

    /// Waits until every client has completed requests.
    async fn wait_busy(&self) {
        let enough = self.rounds.load(Ordering::Relaxed) + 3 * self.clients.len() as u64;
        wait_until("the load runs", async || self.rounds.load(Ordering::Relaxed) >= enough).await;
    }

    async fn end(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(client) = self.clients.join_next().await {
            client.expect("no request returned an error, wrong bytes or a late result");
        }
    }
}

/// Puts and gets a chain. Each request must end as a success or a miss within its deadline (INV-HARMLESS).
async fn put_and_get(client: &Client, seed: u64) {
    let chain = chain(seed, 24);
    let payload = blocks(&chain, BLOCK);
    let options = PutOptions { ack: AckLevel::Host, timeout: Some(REQUEST_TIMEOUT) };
    let (overrun, results) = measure_overrun(REQUEST_TIMEOUT, client.put(&chain, &payload, options)).await;
    results.expect("a put that fails is no error");
    assert!(overrun <= OVERRUN_MAX, "INV-DEADLINE: a put exceeded its deadline by {overrun:?}");
    let got = get_all(client, &chain, BLOCK, REQUEST_TIMEOUT).await.expect("all bytes are correct");
    assert!(got.overrun <= OVERRUN_MAX, "INV-DEADLINE: a get exceeded its deadline by {:?}", got.overrun);
}

/// Stops and restarts the nodes under load, `rounds` times.
async fn stop_repeatedly(nodes: usize, rounds: usize) {
    let mut cluster = start_nodes(nodes).await;
    for round in 0..rounds {
        let load = Workload::start(&cluster).await;
        load.wait_busy().await;
        let node = &mut cluster.nodes[round % nodes];
        let status = node.stop(TIMEOUT).await.expect("a stop is bounded");
        assert!(status.success(), "round {round}: {status}:\n{}", node.log_tail());
        let has_aborted =
            ["aborting requests", "aborted connections"].iter().any(|text| node.log_tail().contains(text));
        assert!(!has_aborted, "round {round}:\n{}", node.log_tail());
        load.end().await;
        let node = &mut cluster.nodes[round % nodes];
        node.launch().expect("the node restarts");
        node.wait_ready(TIMEOUT).await.expect("the node is ready again");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_under_load_stops_cleanly() {
    stop_repeatedly(1, 12).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_and_leaders_under_load_stop_cleanly() {
    stop_repeatedly(3, 6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_waits_to_join_stops_when_asked() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let unused_address = Some(format!("127.0.0.1:{}", free_port()));
    let mut node = NodeProcess::start(folder.path().join("node"), unused_address, NodeOptions::default())
        .expect("it starts");
    wait_until("the node has opened its store", async || node.log_tail().contains("block store open")).await;
    let status = node.stop(TIMEOUT).await.expect("a stop is bounded");
    assert!(status.success(), "{status}:\n{}", node.log_tail());
}

/// A node whose files can be prevented from growing while it runs, as on a full disk.
struct LimitedNode {
    child: Child,
    control: String,
    http_port: u16,
}

impl LimitedNode {
    async fn start(folder: &Path) -> Self {
        let (control, http_port) = (format!("127.0.0.1:{}", free_port()), free_port());
        let child = Command::new(hearthd_binary().expect("hearthd is built"))
            .args(["--data-dir".as_ref(), folder.as_os_str()])
            .args(["--listen", &control])
            .args(["--data-listen", &format!("127.0.0.1:{}", free_port())])
            .args(["--http-listen", &format!("127.0.0.1:{http_port}")])
            // Without a disk tier, so that only the metadata is affected.
            .args(["--host-capacity", "128MiB", "--nvme-capacity", "0"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("hearthd can be started");
        let node = Self { child, control, http_port };
        node.wait_readyz("ready").await;
        node
    }

    /// Waits until /readyz returns `expected`.
    async fn wait_readyz(&self, expected: &str) {
        wait_until(expected, async || {
            let answer = http_get(self.http_port, "/readyz", TIMEOUT).await;
            answer.is_ok_and(|(code, body)| body.contains(expected) && (code == 200) == (expected == "ready"))
        })
        .await;
    }

    fn client(&self) -> Client {
        Client::new(client_config([self.control.clone()])).expect("an address")
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(i32::try_from(self.child.id()).expect("a pid")).expect("a pid is not zero")
    }

    /// Limits the size of files that the node writes to one byte, or ends that.
    fn limit_files(&self, is_limited: bool) {
        let limit = Rlimit { current: is_limited.then_some(1), maximum: None };
        prlimit(Some(self.pid()), Resource::Fsize, limit).expect("a child's limit may be changed");
    }

    /// Limits the number of open files of the node, or ends that.
    fn limit_descriptors(&self, is_limited: bool) {
        let maximum = getrlimit(Resource::Nofile).maximum;
        let limit = Rlimit { current: if is_limited { Some(16) } else { maximum }, maximum };
        prlimit(Some(self.pid()), Resource::Nofile, limit).expect("a child's limit may be changed");
    }

    async fn stop(mut self) -> std::process::ExitStatus {
        kill_process(self.pid(), Signal::TERM).expect("the node runs");
        let until = Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait().expect("a child can be waited for") {
                return status;
            }
            assert!(Instant::now() < until, "the node does not stop");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

impl Drop for LimitedNode {
    fn drop(&mut self) {
        // Ignore errors: the process may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_recovers_after_its_descriptors_ran_out() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let node = LimitedNode::start(&folder.path().join("data")).await;
    node.limit_descriptors(true);
    for _ in 0..20 {
        let refused = http_get(node.http_port, "/readyz", Duration::from_millis(100)).await;
        assert!(refused.is_err(), "no descriptor is left for a connection: {refused:?}");
    }
    node.limit_descriptors(false);
    node.wait_readyz("ready").await;
    let client = node.client();
    put_all(&client, &chain(1, 32), BLOCK, AckLevel::Host).await.expect("INV-RECOVER: stored");
    assert!(node.stop().await.success(), "a clean stop");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_failed_metadata_log_serves_and_recovers() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let node = LimitedNode::start(&folder.path().join("data")).await;
    let client = node.client();
    let held = chain(1, 32);
    put_all(&client, &held, BLOCK, AckLevel::Host).await.expect("stored");

    node.limit_files(true);
    // More puts cause reports, which cannot be written to the log.
    put_all(&client, &chain(2, 32), BLOCK, AckLevel::Host).await.expect("memory needs no disk");
    node.wait_readyz("its disk is full").await;
    let output = hearth(&node.control, &["status"]).unwrapped();
    let groups = hearth(&node.control, &["directory"]).out;
    let status = client.admin().status(&node.control).await.expect("the node answers");
    // Each group stops at its next write. The reports reach the shards of the directory in any order.
    let stopped: Vec<_> = status.groups.iter().filter(|group| !group.stopped.is_empty()).collect();
    assert!(stopped.iter().any(|group| group.group_id != 0), "a shard has stopped: {status:?}");
    assert!(stopped.iter().all(|group| group.leader == 0), "{status:?}");
    let names_a_stopped_group = stopped
        .iter()
        .any(|group| output.contains(&format!("(group {} has stopped: its disk is full", group.group_id)));
    assert!(names_a_stopped_group, "the status names the stopped group:\n{output}");
    assert!(groups.contains(" stopped "), "{groups}");
    let got = get_all(&client, &held, BLOCK, TIMEOUT).await.expect("all bytes are correct");
    assert_eq!(got.hits.len(), held.len(), "the node still serves its blocks: {:?}", got.misses);

    node.limit_files(false);
    node.wait_readyz("ready").await;
    let more = chain(3, 32);
    put_all(&client, &more, BLOCK, AckLevel::Host).await.expect("stored");
    let known = client.admin().status(&node.control).await.expect("the node answers");
    assert!(known.groups.iter().all(|group| group.stopped.is_empty()), "INV-RECOVER: {known:?}");

    node.limit_files(true);
    put_all(&client, &chain(4, 32), BLOCK, AckLevel::Host).await.expect("memory needs no disk");
    node.wait_readyz("its disk is full").await;
    assert!(node.stop().await.success(), "a node without its metadata plane stops cleanly too");
    let again = LimitedNode::start(&folder.path().join("data")).await;
    assert!(again.stop().await.success(), "the node works after a restart with free space");
}
