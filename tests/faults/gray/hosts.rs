//! A cluster whose hosts are network namespaces, each with a node and an engine.

use std::fs::File;
use std::os::fd::AsFd;
use std::process::Command;

use anyhow::Context;
use hearth_client::{Client, ClientConfig};
use hearth_harness::{ClusterOptions, Network, NodeOptions, TestCluster, program_path};
use hearth_proto::v1;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::runtime::{Builder, Runtime};

/// The hosts. The nodes have the default timeouts, and the engines the default deadlines.
pub(super) struct Hosts {
    pub(super) cluster: TestCluster,
    /// For each host, a runtime whose threads are in its namespace.
    runtimes: Vec<Runtime>,
    engines: Vec<Client>,
    pub(super) network: Network,
}

impl Hosts {
    /// Starts `count` hosts. The node of host `n` has the id `n + 1` and the name `host-n`.
    pub(super) async fn start(count: usize, host_capacity: &str) -> anyhow::Result<Self> {
        let network = Network::new(count)?;
        let options =
            ClusterOptions { nodes: count, networks: network.nodes().to_vec(), ..ClusterOptions::default() };
        let node_options = |host: usize| NodeOptions {
            host_capacity: host_capacity.into(),
            election_timeout_ms: NodeOptions::production().election_timeout_ms,
            ..NodeOptions::minimal(&["--socket-dir={data}", &format!("--name=host-{host}")])
        };
        let cluster = TestCluster::start_each(options, node_options).await?;

        let mut hosts = Self { cluster, runtimes: Vec::new(), engines: Vec::new(), network };
        for host in 0..count {
            let namespace = File::open(format!("/run/netns/{}", hosts.network.nodes()[host].namespace))?;
            let enter = move || {
                move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                    .expect("the test is root");
            };
            hosts.runtimes.push(
                Builder::new_multi_thread().worker_threads(1).on_thread_start(enter).enable_all().build()?,
            );
            hosts.engines.push(hosts.connect(host).await?);
        }
        Ok(hosts)
    }

    /// Connects another client on a host. It must be used through [`Self::spawn`].
    pub(super) async fn connect(&self, host: usize) -> anyhow::Result<Client> {
        let socket_dir = Some(self.cluster.nodes[host].data_dir());
        let config = ClientConfig { socket_dir, ..ClientConfig::new(self.cluster.seeds(host)) };
        Ok(self.spawn(host, Client::connect(config)).await?)
    }

    /// Runs `work` in the namespace of a host.
    pub(super) async fn spawn<T: Send + 'static>(
        &self,
        host: usize,
        work: impl Future<Output = T> + Send + 'static,
    ) -> T {
        self.runtimes[host].spawn(work).await.expect("the work does not panic")
    }

    /// Runs `work` with the client of a host's engine.
    pub(super) async fn on_engine<F>(&self, host: usize, work: impl FnOnce(Client) -> F) -> F::Output
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        self.spawn(host, work(self.engines[host].clone())).await
    }

    /// The nodes as a host lists them.
    pub(super) async fn nodes(&self, host: usize) -> anyhow::Result<Vec<v1::Node>> {
        Ok(self.cluster.client(host).await?.admin().nodes().await?.nodes)
    }

    /// Runs `hearth doctor` on a host, and returns whether it is content, and its output as one line.
    pub(super) async fn doctor(&self, host: usize) -> anyhow::Result<(bool, String)> {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.network.nodes()[host].namespace]).arg(program_path("hearth")?);
        command.args(["--addr", &self.cluster.nodes[host].control_address(), "doctor", "--only=cluster"]);
        let output = tokio::task::spawn_blocking(move || command.output()).await?.context("hearth runs")?;
        let text = String::from_utf8_lossy(&output.stdout);
        Ok((output.status.success(), text.split_whitespace().collect::<Vec<_>>().join(" ")))
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for runtime in self.runtimes.drain(..) {
            runtime.shutdown_background();
        }
    }
}
