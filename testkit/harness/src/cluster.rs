//! A cluster of hearthd processes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use hearth_client::{Chain, Client, ClientConfig};
use hearth_proto::{AckLevel, GroupId, NodeId, v1};
use tempfile::TempDir;

use crate::blocks::put_all;
use crate::deadline::{POLL_INTERVAL, TIMEOUT};
use crate::node::{NodeNetwork, NodeOptions, NodeProcess};

/// The size and configuration of a cluster that a test starts.
#[derive(Debug, Clone)]
pub struct ClusterOptions {
    /// Number of nodes.
    pub nodes: usize,
    /// Options of each node.
    pub node: NodeOptions,
    /// Timeout for a node to become ready, and for all later waits.
    pub timeout: Duration,
    /// The network of each node, in their order. Nodes without one run on loopback.
    pub networks: Vec<NodeNetwork>,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self { nodes: 3, node: NodeOptions::default(), timeout: TIMEOUT, networks: Vec::new() }
    }
}

/// A cluster of processes with temporary data. Dropping it kills the processes and deletes the data.
#[derive(Debug)]
pub struct TestCluster {
    /// The nodes. The first one created the cluster.
    pub nodes: Vec<NodeProcess>,
    timeout: Duration,
    folder: TempDir,
}

impl TestCluster {
    /// Starts the nodes one at a time: the first creates the cluster, and the others join it. Waits until all are ready and
    /// know each other, and up to three are voters.
    ///
    /// # Errors
    /// A node does not reach this state. The message contains the end of its log.
    pub async fn start(options: ClusterOptions) -> anyhow::Result<Self> {
        let node = options.node.clone();
        Self::start_each(options, |_| node.clone()).await
    }

    /// Like [`Self::start`], but `node_options` returns each node's options, given its index.
    ///
    /// # Errors
    /// As for [`Self::start`].
    pub async fn start_each(
        options: ClusterOptions,
        node_options: impl Fn(usize) -> NodeOptions,
    ) -> anyhow::Result<Self> {
        let mut cluster = Self::without_nodes(options.timeout)?;
        for index in 0..options.nodes {
            // The first node has no seed, so it creates the cluster.
            let join = cluster.nodes.first().map(NodeProcess::control_address);
            let folder = cluster.folder.path().join(format!("node-{index}"));
            let network = options.networks.get(index).cloned();
            let mut node = NodeProcess::start(folder, join, NodeOptions { network, ..node_options(index) })?;
            node.wait_ready(options.timeout).await?;
            cluster.nodes.push(node);
        }

        let warm_count = cluster.nodes.iter().filter(|node| !node.is_cold()).count();
        cluster.wait_voters(warm_count.min(3)).await?;
        for index in 0..options.nodes {
            let client = Client::new(client_config(cluster.seeds(index)))?;
            cluster.wait_all_listed(&client).await?;
        }
        Ok(cluster)
    }

    /// Starts all nodes at the same time with identical flags, and waits until they are ready. They form the cluster
    /// together.
    ///
    /// # Errors
    /// A node does not become ready. The message contains the end of its log.
    pub async fn start_together(options: ClusterOptions) -> anyhow::Result<Self> {
        let mut cluster = Self::without_nodes(options.timeout)?;
        let mut common_options = options.node;
        common_options.extra.extend(["--expect".into(), options.nodes.to_string()]);
        for index in 0..options.nodes {
            let name = format!("node-{index}");
            let folder = cluster.folder.path().join(&name);
            let network = options.networks.get(index).cloned();
            let mut node = NodeProcess::new(folder, None, NodeOptions { network, ..common_options.clone() })?;
            node.name = Some(name);
            cluster.nodes.push(node);
        }

        cluster.launch_all().await?;
        Ok(cluster)
    }

    fn without_nodes(timeout: Duration) -> anyhow::Result<Self> {
        let folder = tempfile::tempdir().context("cannot create a temporary folder")?;
        Ok(Self { nodes: Vec::new(), timeout, folder })
    }

    /// Adds a node with a new directory and a random name, without starting it. [`Self::launch_all`] starts it.
    ///
    /// # Errors
    /// The node's directory cannot be created.
    pub fn add_node(&mut self, options: &NodeOptions) -> anyhow::Result<()> {
        let folder = tempfile::tempdir_in(self.folder.path())?.keep();
        // The directory's random name is also the node name, so that a new node never reuses a removed node's name.
        let name = folder.file_name().map(|name| name.to_string_lossy().replace('.', ""));
        let mut node = NodeProcess::new(folder, None, options.clone())?;
        node.name = name;
        self.nodes.push(node);
        Ok(())
    }

    /// Starts all stopped nodes with the current addresses of all nodes as their seeds, and waits until they are ready.
    ///
    /// # Errors
    /// As for [`Self::start_together`].
    pub async fn launch_all(&mut self) -> anyhow::Result<()> {
        let seeds = self.seeds(0).join(",");
        for node in &mut self.nodes {
            if node.process_id().is_none() {
                node.join = Some(seeds.clone());
                node.launch()?;
            }
        }
        for node in &mut self.nodes {
            node.wait_ready(self.timeout).await?;
        }
        Ok(())
    }

    /// Returns the directory that contains all data.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Returns all nodes' control addresses, starting with node `home`.
    pub fn seeds(&self, home: usize) -> Vec<String> {
        let mut seeds: Vec<String> = self.nodes.iter().map(NodeProcess::control_address).collect();
        seeds.rotate_left(home);
        seeds
    }

    /// Connects a client to the cluster. Its local node is `home`.
    ///
    /// # Errors
    /// No node responds.
    pub async fn client(&self, home: usize) -> anyhow::Result<Client> {
        Ok(Client::connect(client_config(self.seeds(home))).await?)
    }

    /// Waits until node `index` is listed as up, puts a chain on it, and returns a client that uses it as its local node.
    ///
    /// # Errors
    /// A block is not stored, or not on that node. A block goes to another node if that node already stores it, or if
    /// node `index` is full.
    pub async fn put_on(
        &self,
        index: usize,
        chain: &Chain,
        len: usize,
        ack: AckLevel,
    ) -> anyhow::Result<Client> {
        let client = self.client(index).await?;
        let node = NodeId(self.node_id(index).await?);
        let is_up = async || is_listed_as_up(&client, node).await;
        Self::wait_until("the node is listed as up", self.timeout, is_up).await?;

        let storing_nodes = put_all(&client, chain, len, ack).await?;
        ensure!(
            storing_nodes == BTreeSet::from([node]),
            "the blocks for node {node} are on {storing_nodes:?}"
        );
        Ok(client)
    }

    /// Returns the status of node `index`.
    ///
    /// # Errors
    /// The node does not respond.
    pub async fn status(&self, index: usize) -> anyhow::Result<v1::ReadStatusResponse> {
        let client = Client::new(client_config(self.seeds(index)))?;
        Ok(client.admin().status(&self.nodes[index].control_address()).await?)
    }

    /// Asks all running nodes for their view of a Raft group, and returns the index of the leader named by the node with the
    /// latest term. Returns `None` if that node knows no leader, or if the leader does not respond.
    pub async fn leader(&mut self, group: u32) -> Option<usize> {
        let mut positions_by_id = BTreeMap::new();
        let mut group_statuses = Vec::new();
        for index in 0..self.nodes.len() {
            if !self.nodes[index].is_running() {
                continue;
            }
            let Ok(status) = self.status(index).await else { continue };
            if let Some(node) = status.node {
                positions_by_id.entry(node.node_id).or_insert(index);
            }
            group_statuses.extend(status.groups.into_iter().find(|status| status.group_id == group));
        }

        // A node that knows no leader reports the id 0. Within one term, a node that knows the leader takes precedence.
        let latest = group_statuses.iter().max_by_key(|status| (status.term, status.leader))?;
        if latest.leader == 0 {
            return None;
        }
        positions_by_id.get(&latest.leader).copied()
    }

    /// Waits until a running node is the leader of a Raft group, and returns its position.
    ///
    /// # Errors
    /// The group has no leader within the cluster's timeout.
    pub async fn wait_leader(&mut self, group: u32) -> anyhow::Result<usize> {
        let deadline = Instant::now() + self.timeout;
        loop {
            if let Some(leader) = self.leader(group).await {
                return Ok(leader);
            }
            if Instant::now() > deadline {
                bail!("group {group} has no leader:\n{}", self.nodes[0].log_tail());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the number of blocks in the committed directory of node `index`.
    ///
    /// # Errors
    /// The node does not respond.
    pub async fn committed_blocks(&self, index: usize) -> anyhow::Result<u64> {
        let status = self.status(index).await?;
        let directory_groups = status.groups.iter().filter(|group| group.group_id != GroupId::CONTROL.0);
        Ok(directory_groups.map(|group| group.blocks).sum())
    }

    /// Waits until every node's committed directory has `count` blocks. A lookup may find a block earlier, because nodes
    /// announce their blocks, but claims, drains and removals depend on the directory.
    ///
    /// # Errors
    /// The cluster's timeout has passed.
    pub async fn wait_committed_blocks(&self, count: u64) -> anyhow::Result<()> {
        for index in 0..self.nodes.len() {
            let has_all = async || self.committed_blocks(index).await.is_ok_and(|blocks| blocks == count);
            Self::wait_until("the directory has the blocks", self.timeout, has_all).await?;
        }
        Ok(())
    }

    /// Waits until the node that serves `client` lists all cluster nodes as up.
    ///
    /// # Errors
    /// The cluster's timeout has passed.
    pub async fn wait_all_listed(&self, client: &Client) -> anyhow::Result<()> {
        let lists_all = async || count_up_nodes(client).await == self.nodes.len();
        Self::wait_until("a node knows all others", self.timeout, lists_all).await
    }

    /// Waits until all Raft groups have at least `count` voters.
    ///
    /// The status also lists the voters from an unfinished membership change. A new voter becomes ready only after that
    /// change, so callers first wait until the nodes are ready.
    ///
    /// # Errors
    /// The cluster's timeout has passed.
    pub async fn wait_voters(&mut self, count: usize) -> anyhow::Result<()> {
        let deadline = Instant::now() + self.timeout;
        while !self.has_voters(count).await {
            if Instant::now() > deadline {
                bail!("the cluster did not get {count} voters:\n{}", self.nodes[0].log_tail());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Whether the first node reports Raft groups, each with at least `count` voters.
    async fn has_voters(&self, count: usize) -> bool {
        let Ok(status) = self.status(0).await else { return false };
        !status.groups.is_empty() && status.groups.iter().all(|group| group.voters.len() >= count)
    }

    /// Polls `condition` until it is true.
    ///
    /// # Errors
    /// It is still false after `timeout`. The message contains `what`.
    pub async fn wait_until(
        what: &str,
        timeout: Duration,
        mut condition: impl AsyncFnMut() -> bool,
    ) -> anyhow::Result<()> {
        let deadline = Instant::now() + timeout;
        while !condition().await {
            if Instant::now() > deadline {
                bail!("{what}: not within {timeout:?}");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Returns a client configuration with these seeds, whose deadline and connect timeout are long enough for a busy machine. A
/// test of how long a client waits for an unresponsive node uses [`ClientConfig::new`] instead.
pub fn client_config(seeds: impl IntoIterator<Item = impl Into<String>>) -> ClientConfig {
    ClientConfig { deadline: TIMEOUT, connect_timeout: TIMEOUT, ..ClientConfig::new(seeds) }
}

/// Whether the node that serves `client` lists `node` as up, which includes draining.
async fn is_listed_as_up(client: &Client, node: NodeId) -> bool {
    let Ok(answer) = client.admin().nodes().await else { return false };
    let Some(listed) = answer.nodes.iter().find(|listed| listed.node_id == node.0) else { return false };
    matches!(listed.state(), v1::NodeState::Up | v1::NodeState::Draining)
}

/// Returns the number of nodes that are up according to the node that serves `client`; zero if there is no response.
async fn count_up_nodes(client: &Client) -> usize {
    let Ok(answer) = client.admin().nodes().await else { return 0 };
    answer.nodes.iter().filter(|node| node.state() == v1::NodeState::Up).count()
}
