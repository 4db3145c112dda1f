//! A node in a process of its own, which can be killed: this program, started again with a test that does not end.

use std::io::{BufRead, BufReader, Read};
use std::net::{IpAddr, Ipv4Addr};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;

use hearth_fabric::{ConnectError, Connection, ConnectionTimeouts, RdmaListener, serve_rdma};
use tokio_util::sync::CancellationToken;

use crate::support::{MemoryService, rdma_options, test_deadline};

const ADDRESS: &str = "10.8.0.2:7402";
const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 8, 0, 1));
const SERVES: &str = "the node serves";

pub(crate) struct Node {
    process: Child,
    /// Kept open, so that the process can continue to print.
    _output: BufReader<ChildStdout>,
}

impl Node {
    pub(crate) fn start() -> Self {
        let program = std::env::current_exe().expect("this program has a path");
        let mut process = Command::new(program)
            .args(["node::is_served", "--exact", "--ignored", "--nocapture"])
            .env("HEARTH_TEST_NODE", "1")
            .stdout(Stdio::piped())
            .spawn()
            .expect("this program can be started again");
        let mut output = BufReader::new(process.stdout.take().expect("its output is piped"));
        let is_serving = output.by_ref().lines().map_while(Result::ok).any(|line| line.contains(SERVES));
        assert!(is_serving, "the node did not start");
        Self { process, _output: output }
    }

    pub(crate) async fn connect(&self) -> Result<Connection, ConnectError> {
        Connection::rdma(ADDRESS, Some(CLIENT), rdma_options(), test_deadline()).await
    }

    /// Kills the process, so that it cannot end its connections.
    pub(crate) fn kill(&mut self) {
        self.process.kill().expect("it can be killed");
        self.process.wait().expect("it has ended");
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ended_before = self.process.kill();
        let _status = self.process.wait();
    }
}

/// Serves blocks until it is killed, if another test has started it. Otherwise it does nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "serves the other tests"]
async fn is_served() {
    if std::env::var_os("HEARTH_TEST_NODE").is_none() {
        return;
    }
    let listener =
        RdmaListener::bind(ADDRESS.parse().expect("this is an address")).expect("the lab has RDMA");
    println!("{SERVES}");
    let service = Arc::new(MemoryService::default());
    serve_rdma(listener, service, CancellationToken::new(), ConnectionTimeouts::default()).await;
}
