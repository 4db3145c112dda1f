//! A run's cluster: its processes, their drives, their network and their clocks.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use hearth_harness::{
    ClusterOptions, FakeClock, Network, NodeNetwork, NodeOptions, TIMEOUT, TestCluster, hearth_command,
};
use tokio::sync::watch;

use super::channels::{NodeChannels, WorkloadClient};

/// Largest number of nodes.
pub(super) const NODES_MAX: usize = 6;
/// Time in which every node must be ready after a fault (INV-RECOVER).
pub(super) const READY_TIMEOUT: Duration = Duration::from_secs(90);
const _: () = assert!(
    TIMEOUT.as_millis() <= READY_TIMEOUT.as_millis(),
    "a recovery has at least the time of other waits"
);
/// A node's drives, as files in its data directory.
pub(super) const DRIVES: [&str; 2] = ["first.slab", "second.slab"];
/// The node that is never removed and loses no single drive. With small disks, it has only one drive.
pub(super) const FIRST_NODE: usize = 0;
/// With small disks, the cold node to which the first node moves its blocks.
pub(super) const COLD_NODE: usize = 3;
/// Size of blocks. A small drive has one extent, which holds blocks of only one size.
pub(super) const BLOCK_BYTES: usize = 128 << 10;

/// What the faults and checks of a run need from its cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClusterShape {
    /// Number of nodes at the start.
    pub(super) nodes: usize,
    /// Whether drives have 128 MiB, so that a workload can fill them. Such a cluster includes [`COLD_NODE`]. Its other
    /// nodes take no blocks from the first one, which therefore has to move them.
    pub(super) has_small_disks: bool,
    /// Whether each node has a network namespace, for partitions.
    pub(super) has_network: bool,
    pub(super) has_fake_clocks: bool,
    /// Whether the directory is one Raft group instead of the default number, for checks that send commands to it.
    pub(super) has_one_directory_group: bool,
}

/// A cluster of processes in which faults can be injected.
pub(super) struct FaultCluster {
    pub(super) processes: TestCluster,
    pub(super) shape: ClusterShape,
    pub(super) network: Option<Network>,
    /// The offset of each clock that has jumped, by the name of its node.
    clock_offsets_ms: BTreeMap<String, i64>,
    /// The sum of all forward jumps of clocks. Replicated time has gained at most this amount.
    pub(super) clock_advance: Duration,
    channels: watch::Sender<NodeChannels>,
}

impl FaultCluster {
    /// Starts all nodes together, and waits until they know each other and three are voters.
    pub(super) async fn start(mut shape: ClusterShape) -> anyhow::Result<Self> {
        ensure!((3..NODES_MAX).contains(&shape.nodes), "a run starts with 3 to {} nodes", NODES_MAX - 1);
        if shape.has_small_disks {
            shape.nodes = shape.nodes.max(COLD_NODE + 1);
        }
        // One more namespace is for the node of a second cluster.
        let network = if shape.has_network { Some(Network::new(NODES_MAX + 1)?) } else { None };
        let no_nodes = ClusterOptions { nodes: 0, timeout: READY_TIMEOUT, ..ClusterOptions::default() };
        let mut cluster = Self {
            processes: TestCluster::start_together(no_nodes).await?,
            shape,
            network,
            clock_offsets_ms: BTreeMap::new(),
            clock_advance: Duration::ZERO,
            channels: watch::Sender::default(),
        };

        // A cold node takes no part in forming the cluster.
        let expected_nodes = shape.nodes - usize::from(shape.has_small_disks);
        for _ in 0..shape.nodes {
            let mut options = cluster.next_node_options()?;
            options.extra.push(format!("--expect={expected_nodes}"));
            cluster.processes.add_node(&options)?;
        }
        cluster.processes.launch_all().await?;
        cluster.processes.wait_voters(3).await?;
        for index in 0..shape.nodes {
            let client = cluster.processes.client(index).await?;
            cluster.processes.wait_all_listed(&client).await?;
        }

        let cluster_id = cluster.processes.status(0).await?.cluster_id;
        let channels = NodeChannels::connect(cluster_id, cluster.processes.seeds(0))?;
        cluster.channels.send_replace(channels);
        Ok(cluster)
    }

    pub(super) fn node_count(&self) -> usize {
        self.processes.nodes.len()
    }

    /// Returns the nodes that may have a copy of the directory, which a cold node never has.
    pub(super) fn directory_nodes(&self) -> Vec<usize> {
        (0..self.node_count()).filter(|node| !self.shape.has_small_disks || *node != COLD_NODE).collect()
    }

    pub(super) fn node_name(&self, node: usize) -> String {
        self.processes.nodes[node].name.clone().expect("add_node names every node")
    }

    /// Returns the value of `--join` or `--addr` for all nodes.
    pub(super) fn seeds(&self) -> String {
        self.processes.seeds(0).join(",")
    }

    /// Returns a receiver of the channels to the nodes. It receives new channels whenever the nodes' addresses change.
    pub(super) fn channels(&self) -> watch::Receiver<NodeChannels> {
        self.channels.subscribe()
    }

    /// Returns the channels to the current addresses of the nodes.
    pub(super) fn current_channels(&self) -> NodeChannels {
        self.channels.borrow().clone()
    }

    /// Returns a client whose local node is `home`.
    pub(super) fn workload_client(&self, home: usize) -> WorkloadClient {
        // Shared memory would bypass the partitions.
        let uses_shared_memory = self.network.is_none();
        WorkloadClient::new(self.channels(), home, uses_shared_memory)
    }

    /// Adds a node without starting it.
    pub(super) fn add_node(&mut self) -> anyhow::Result<()> {
        let options = self.next_node_options()?;
        self.processes.add_node(&options)
    }

    /// Returns the options of the node that is added next, which follow from the shape of the cluster.
    fn next_node_options(&self) -> anyhow::Result<NodeOptions> {
        let mut options = NodeOptions { nvme_capacity: String::new(), ..NodeOptions::production() };
        let mut drives = &DRIVES[..];
        let mut drive_size = "512MiB";
        if self.shape.has_small_disks {
            options.host_capacity = "128MiB".into();
            drive_size = "128MiB";
            match self.node_count() {
                FIRST_NODE => drives = &DRIVES[..1],
                COLD_NODE => options.extra.push("--cold".into()),
                _ => options.extra.push("--separate-cache".into()),
            }
        }
        options.extra.extend(drives.iter().map(|drive| format!("--nvme-slab={{data}}/{drive}:{drive_size}")));

        if self.shape.has_one_directory_group {
            options.extra.push("--directory-groups=1".into());
        }
        options.network = self.unused_namespace();
        if self.shape.has_fake_clocks {
            let clock =
                FakeClock::find().context("clock jumps need libfaketime; install the package faketime")?;
            options.clock = Some(clock);
        }
        Ok(options)
    }

    /// Returns a network namespace without a node, or `None` if the nodes run on loopback.
    pub(super) fn unused_namespace(&self) -> Option<NodeNetwork> {
        let namespaces = self.network.as_ref()?.nodes();
        let nodes = &self.processes.nodes;
        namespaces.iter().find(|namespace| nodes.iter().all(|node| node.host != namespace.address)).cloned()
    }

    /// Publishes the nodes' current addresses to the workloads, and starts the stopped nodes in `order`, with `interval`
    /// between two of them. Does not wait until they are ready.
    pub(super) async fn launch_stopped(&mut self, order: &[usize], interval: Duration) -> anyhow::Result<()> {
        self.publish_addresses()?;

        let seeds = self.seeds();
        let mut pause = Duration::ZERO;
        for &index in order {
            // The order has all possible positions, including those without a node.
            let Some(node) = self.processes.nodes.get_mut(index) else { continue };
            if node.process_id().is_some() {
                continue;
            }
            tokio::time::sleep(pause).await;
            node.join = Some(seeds.clone());
            node.launch()?;
            pause = interval;
        }
        Ok(())
    }

    /// Sends new channels to the workloads, if a fault has changed the addresses of the nodes.
    fn publish_addresses(&self) -> anyhow::Result<()> {
        let addresses = self.processes.seeds(0);
        let published = self.current_channels();
        if published.addresses != addresses {
            let channels = NodeChannels::connect(published.cluster_id, addresses)?;
            self.channels.send_replace(channels);
        }
        Ok(())
    }

    /// Whether the clock of any node has ever differed from that of the driver.
    pub(super) fn has_clock_jumped(&self) -> bool {
        !self.clock_offsets_ms.is_empty()
    }

    /// Returns how far the clock of a node is ahead of the driver's. The offset is negative if the clock is behind.
    pub(super) fn clock_offset_ms(&self, node: usize) -> i64 {
        self.clock_offsets_ms.get(&self.node_name(node)).copied().unwrap_or(0)
    }

    /// Sets the offset of a node's clock, and adds a forward jump to `clock_advance`.
    pub(super) fn set_clock(&mut self, node: usize, offset_ms: i64) -> anyhow::Result<()> {
        let advance_ms = (offset_ms - self.clock_offset_ms(node)).max(0);
        self.clock_advance += Duration::from_millis(advance_ms.unsigned_abs());
        self.clock_offsets_ms.insert(self.node_name(node), offset_ms);
        self.processes.nodes[node].set_clock(offset_ms)
    }
}

/// Runs `hearth` against the nodes at `addresses`, and blocks until it exits. Returns its standard output followed by its
/// standard error. Fails unless the exit status is 0.
pub(super) fn run_hearth(addresses: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let output = hearth_command(addresses).args(arguments).output()?;
    let printed = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&printed).into_owned();
    ensure!(output.status.success(), "hearth {arguments:?}: {text}");
    Ok(text)
}
