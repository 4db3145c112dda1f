//! A separate network for a cluster, in which links can be cut and limited: each node is in its own network namespace, and a bridge
//! connects them. Dropping the network removes everything.

use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, ensure};

use crate::node::NodeNetwork;

/// The nftables table in each namespace that drops packets.
const TABLE: &str = "hearth";
/// Number of networks that one process can have at the same time.
const NETWORKS_PER_PROCESS: u32 = 32;
/// The last byte in the bridge's address, and in the first node's address.
const BRIDGE_HOST: u8 = 1;
const FIRST_NODE_HOST: u8 = 10;

/// The bridge and the nodes' links.
#[derive(Debug)]
pub struct Network {
    bridge: String,
    /// The network devices at the bridge's end of each link.
    links: Vec<String>,
    nodes: Vec<NodeNetwork>,
    /// Whether `nft` can drop packets, so that single links can be cut, also in one direction.
    can_drop_packets: bool,
}

/// The kinds of partitions that this machine supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionSupport {
    /// None: they need root and the commands `ip` and `bridge`.
    None,
    /// Whole nodes and whole links: the command `nft` or its kernel module is missing.
    Links,
    /// Also single directions of links.
    Directions,
}

/// Returns the kinds of partitions that this process can create.
pub fn detect_partition_support() -> PartitionSupport {
    match Network::new(1) {
        Ok(Network { can_drop_packets: true, .. }) => PartitionSupport::Directions,
        Ok(_) => PartitionSupport::Links,
        Err(_) => PartitionSupport::None,
    }
}

impl Network {
    /// Creates a network for `count` nodes.
    ///
    /// # Errors
    /// The process is not root, or the command `ip` or `bridge` is missing.
    pub fn new(count: usize) -> anyhow::Result<Self> {
        let id = next_network_id();
        // The value exists before its parts, so that dropping it removes them after an error.
        let mut network = Self {
            bridge: format!("hcb{id}"),
            links: Vec::new(),
            nodes: Vec::new(),
            can_drop_packets: false,
        };

        let bridge_address = format!("{}/24", subnet_address(id, BRIDGE_HOST));
        run_command("ip", &["link", "add", &network.bridge, "type", "bridge"])?;
        run_command("ip", &["addr", "add", &bridge_address, "dev", &network.bridge])?;
        run_command("ip", &["link", "set", &network.bridge, "up"])?;

        for index in 0..count {
            network.add_node(id, index)?;
        }
        network.can_drop_packets = network.add_drop_chains().is_ok();
        Ok(network)
    }

    /// Creates the network namespace of the node `index`, gives it an address, and links it to the bridge. Records each
    /// part as soon as it exists, so that dropping the network removes it also after an error.
    fn add_node(&mut self, network_id: u32, index: usize) -> anyhow::Result<()> {
        let namespace = format!("hcn{network_id}-{index}");
        let address = subnet_address(network_id, FIRST_NODE_HOST + index as u8);
        run_command("ip", &["netns", "add", &namespace])?;
        self.nodes.push(NodeNetwork { namespace: namespace.clone(), address });

        let link = format!("hcv{network_id}-{index}");
        run_command(
            "ip",
            &["link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &namespace],
        )?;
        self.links.push(link.clone());
        run_command("ip", &["link", "set", &link, "master", &self.bridge, "up"])?;

        run_command("ip", &["-n", &namespace, "addr", "add", &format!("{address}/24"), "dev", "eth0"])?;
        run_command("ip", &["-n", &namespace, "link", "set", "eth0", "up"])?;
        run_command("ip", &["-n", &namespace, "link", "set", "lo", "up"])
    }

    /// Each node's namespace and address.
    pub fn nodes(&self) -> &[NodeNetwork] {
        &self.nodes
    }

    /// Whether [`Self::drop_packets`] works on this machine.
    pub fn can_drop_packets(&self) -> bool {
        self.can_drop_packets
    }

    /// Cuts a node's link, including to clients.
    ///
    /// # Errors
    /// The command `ip` fails.
    pub fn cut_off(&self, node: usize) -> anyhow::Result<()> {
        run_command("ip", &["link", "set", &self.links[node], "down"])
    }

    /// Limits the rate at which a node sends. Packets wait for up to 100 ms before they are dropped.
    ///
    /// # Errors
    /// The command `tc` or the kernel's token bucket filter is missing.
    pub fn limit_rate(&self, node: usize, bytes_per_second: u64) -> anyhow::Result<()> {
        // For `tc`, "bps" means bytes per second.
        let rate = format!("{bytes_per_second}bps");
        // The traffic of 4 ms, and at least 16 KiB.
        let burst_bytes = (bytes_per_second / 250).max(16 << 10).to_string();

        let mut arguments = vec!["-n", &self.nodes[node].namespace, "qdisc", "replace", "dev", "eth0"];
        arguments.extend(["root", "tbf", "rate", &rate, "burst", &burst_bytes, "latency", "100ms"]);
        run_command("tc", &arguments)
    }

    /// Undoes [`Self::cut_off`], [`Self::isolate`] and [`Self::drop_packets`] for all nodes. Rate limits stay in place.
    ///
    /// # Errors
    /// The command `ip`, `bridge` or `nft` fails.
    pub fn heal(&self) -> anyhow::Result<()> {
        for link in &self.links {
            run_command("bridge", &["link", "set", "dev", link, "isolated", "off"])?;
            run_command("ip", &["link", "set", link, "up"])?;
        }
        if self.can_drop_packets {
            for node in 0..self.nodes.len() {
                self.nft(node, &["flush", "chain", "inet", TABLE, "arriving"])?;
            }
        }
        Ok(())
    }

    /// Drops all traffic between any two of `nodes`. They still reach the clients and all other nodes.
    ///
    /// # Errors
    /// The command `bridge` fails.
    pub fn isolate(&self, nodes: &[usize]) -> anyhow::Result<()> {
        // A bridge forwards nothing between two isolated ports.
        for &node in nodes {
            run_command("bridge", &["link", "set", "dev", &self.links[node], "isolated", "on"])?;
        }
        Ok(())
    }

    /// Gives each node an empty nftables chain for arriving packets, to which [`Self::drop_packets`] adds rules.
    fn add_drop_chains(&self) -> anyhow::Result<()> {
        let hook = "{ type filter hook input priority 0; policy accept; }";
        for node in 0..self.nodes.len() {
            self.nft(node, &["add", "table", "inet", TABLE])?;
            self.nft(node, &["add", "chain", "inet", TABLE, "arriving", hook])?;
        }
        Ok(())
    }

    /// Drops the packets that arrive at the node `at` from the node `from`, also on open connections.
    ///
    /// # Errors
    /// The command `nft` fails.
    pub fn drop_packets(&self, at: usize, from: usize) -> anyhow::Result<()> {
        let source = self.nodes[from].address.to_string();
        self.nft(at, &["add", "rule", "inet", TABLE, "arriving", "ip", "saddr", &source, "drop"])
    }

    /// Runs a command in a node's namespace. `arguments` are separated by spaces.
    ///
    /// # Errors
    /// The command fails.
    pub fn run_on(&self, node: usize, program: &str, arguments: &str) -> anyhow::Result<()> {
        self.output_on(node, program, arguments).map(drop)
    }

    /// Like [`Self::run_on`], but also returns the standard output.
    ///
    /// # Errors
    /// The command fails.
    pub fn output_on(&self, node: usize, program: &str, arguments: &str) -> anyhow::Result<String> {
        let mut netns_exec = vec!["netns", "exec", &self.nodes[node].namespace, program];
        netns_exec.extend(arguments.split(' '));
        command_output("ip", &netns_exec)
    }

    /// Runs `nft` in the namespace of a node.
    fn nft(&self, node: usize, arguments: &[&str]) -> anyhow::Result<()> {
        self.run_on(node, "nft", &arguments.join(" "))
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Ignore errors: some parts may be gone already.
        for link in &self.links {
            run_command("ip", &["link", "del", link]).ok();
        }
        for node in &self.nodes {
            run_command("ip", &["netns", "del", &node.namespace]).ok();
        }
        run_command("ip", &["link", "del", &self.bridge]).ok();
    }
}

/// Returns a number from which the names and addresses of a network are derived. Networks that exist at the same time
/// need different ones, also within one process.
fn next_network_id() -> u32 {
    static CREATED_COUNT: AtomicU32 = AtomicU32::new(0);
    let number = CREATED_COUNT.fetch_add(1, Ordering::Relaxed) % NETWORKS_PER_PROCESS;
    std::process::id() * NETWORKS_PER_PROCESS + number
}

/// Returns an address in the /24 subnet of a network, which lies between 10.20.0.0 and 10.219.249.0.
fn subnet_address(network_id: u32, host: u8) -> Ipv4Addr {
    let second_byte = 20 + (network_id % 200) as u8;
    let third_byte = (network_id / 200 % 250) as u8;
    Ipv4Addr::new(10, second_byte, third_byte, host)
}

/// Runs a command to completion. If it fails, the error contains its stderr output.
fn run_command(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    command_output(program, arguments).map(drop)
}

/// Like [`run_command`], and returns the standard output.
fn command_output(program: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let output =
        Command::new(program).args(arguments).output().with_context(|| format!("cannot run {program}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} {}: {}", arguments.join(" "), stderr.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
