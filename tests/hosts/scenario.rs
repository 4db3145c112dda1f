//! Two fake hosts: one with a node that stores a chain, and one for workers.

use std::collections::BTreeSet;

use hearth_fake_host::{FakeFabric, FakeHost, HostDescription, HostKind, NicActivity};
use hearth_harness::blocks::chain;
use hearth_harness::{ClusterOptions, NodeOptions, TestCluster};
use hearth_proto::AckLevel;

use crate::worker::{BLOCK_BYTES, BLOCKS, Worker};

/// The seed of the stored chain.
pub(crate) const SEED: u64 = 1;

pub(crate) struct Scenario {
    /// Declared before the fabric, so that the nodes end before the files of their hosts are deleted.
    pub(crate) cluster: TestCluster,
    pub(crate) node_host: FakeHost,
    pub(crate) engine_host: FakeHost,
    pub(crate) fabric: FakeFabric,
}

impl Scenario {
    /// Starts two hosts of one kind.
    pub(crate) async fn start(kind: HostKind) -> Self {
        Self::start_with(kind.describe(1), kind.describe(2), &[]).await
    }

    /// Starts two hosts. The node uses all its RDMA devices, and has additional flags.
    pub(crate) async fn start_with(
        node_host: HostDescription,
        engine_host: HostDescription,
        flags: &[&str],
    ) -> Self {
        let fabric = FakeFabric::default();
        let node_host = fabric.add_host("node", node_host);
        let node = node_on(&node_host, flags);
        let engine_host = fabric.add_host("engine", engine_host);
        let options = ClusterOptions { nodes: 1, node, ..ClusterOptions::default() };
        let cluster = TestCluster::start(options).await.expect("the node starts");
        cluster
            .put_on(0, &chain(SEED, BLOCKS), BLOCK_BYTES, AckLevel::Host)
            .await
            .expect("the chain is stored");
        Self { cluster, node_host, engine_host, fabric }
    }

    /// Starts a worker for a GPU of the engine's host, with additional environment variables.
    pub(crate) fn worker(&self, gpu: usize, variables: &[(&str, &str)]) -> Worker {
        Worker::start(&self.engine_host, gpu, &self.cluster, variables)
    }

    pub(crate) fn node_process_id(&self) -> u32 {
        self.cluster.nodes[0].process_id().expect("the node runs")
    }

    /// Returns the number of queue pairs that a process has now.
    pub(crate) fn queue_pairs_of(&self, process_id: u32) -> usize {
        let events = self.fabric.events();
        let count = |activity| {
            events.iter().filter(|event| event.process_id == process_id && event.activity == activity).count()
        };
        count(NicActivity::QueuePairCreated) - count(NicActivity::QueuePairDestroyed)
    }

    /// Returns the names of the NICs that had a kind of activity for a process, each once and in order.
    pub(crate) fn nics_of(&self, process_id: u32, is_wanted: impl Fn(NicActivity) -> bool) -> Vec<String> {
        let events = self.fabric.events().into_iter();
        let wanted = events.filter(|event| event.process_id == process_id && is_wanted(event.activity));
        wanted.map(|event| event.nic).collect::<BTreeSet<_>>().into_iter().collect()
    }
}

pub(crate) fn is_write_to_gpu(activity: NicActivity) -> bool {
    matches!(activity, NicActivity::Received { is_gpu: true, .. })
}

pub(crate) fn is_sending(activity: NicActivity) -> bool {
    matches!(activity, NicActivity::Sent { .. })
}

/// Returns the options of a node that uses all RDMA devices of a host, with additional flags.
pub(crate) fn node_on(host: &FakeHost, flags: &[&str]) -> NodeOptions {
    let flags = [&["--insecure", "--rdma-listen", "0.0.0.0:7403"][..], flags].concat();
    NodeOptions { environment: host.environment(), ..NodeOptions::minimal(&flags) }
}
