//! A separate network for a cluster, in which links can be cut and limited: each node is in its own network namespace, and a bridge
//! connects them. Dropping the network removes everything.

use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, ensure};

use crate::node::NodeNetwork;

/// The nftables table in each namespace that drops packets.
const TABLE: &str = "hearth";

/// The bridge and the links of the nodes.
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
    /// Creates the network.
    ///
    /// # Errors
    /// The process is not root, or the command `ip` or `bridge` is missing.
    pub fn new(count: usize) -> anyhow::Result<Self> {
        // Networks of one process that exist at the same time need different names and addresses.
        static CREATED: AtomicU32 = AtomicU32::new(0);
        let id = std::process::id() * 8 + CREATED.fetch_add(1, Ordering::Relaxed) % 8;
        let subnet = |host: u8| Ipv4Addr::new(10, 20 + (id % 200) as u8, (id / 200 % 250) as u8, host);
        let bridge = format!("hcb{id}");
        let mut network =
            Self { bridge: bridge.clone(), links: Vec::new(), nodes: Vec::new(), can_drop_packets: false };
        run_command("ip", &["link", "add", &bridge, "type", "bridge"])?;
        run_command("ip", &["addr", "add", &format!("{}/24", subnet(1)), "dev", &bridge])?;
        run_command("ip", &["link", "set", &bridge, "up"])?;
        for index in 0..count {
            let (namespace, link) = (format!("hcn{id}-{index}"), format!("hcv{id}-{index}"));
            let address = subnet(10 + index as u8);
            run_command("ip", &["netns", "add", &namespace])?;
            network.nodes.push(NodeNetwork { namespace: namespace.clone(), address });
            run_command(
                "ip",
                &["link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &namespace],
            )?;
            network.links.push(link.clone());
            run_command("ip", &["link", "set", &link, "master", &bridge, "up"])?;
            run_command("ip", &["-n", &namespace, "addr", "add", &format!("{address}/24"), "dev", "eth0"])?;
            run_command("ip", &["-n", &namespace, "link", "set", "eth0", "up"])?;
            run_command("ip", &["-n", &namespace, "link", "set", "lo", "up"])?;
        }
        network.can_drop_packets = (0..count).try_for_each(|node| network.add_drop_chain(node)).is_ok();
        Ok(network)
    }

    /// The namespace and the address of each node.
    pub fn nodes(&self) -> &[NodeNetwork] {
        &self.nodes
    }

    /// Whether [`Self::drop_packets`] works on this machine.
    pub fn can_drop_packets(&self) -> bool {
        self.can_drop_packets
    }

    /// Cuts the link of a node, also for clients.
    ///
    /// # Errors
    /// The command `ip` fails.
    pub fn cut_off(&self, node: usize) -> anyhow::Result<()> {
        run_command("ip", &["link", "set", &self.links[node], "down"])
    }

    /// Limits what a node sends. The queue before the link holds 100 ms.
    ///
    /// # Errors
    /// The command `tc` or the kernel's token bucket filter is missing.
    pub fn limit_rate(&self, node: usize, bytes_per_second: u64) -> anyhow::Result<()> {
        let (rate, burst) =
            (format!("{bytes_per_second}bps"), (bytes_per_second / 250).max(16 << 10).to_string());
        let filter = ["root", "tbf", "rate", &rate, "burst", &burst, "latency", "100ms"];
        run_command(
            "tc",
            &[&["-n", &self.nodes[node].namespace, "qdisc", "replace", "dev", "eth0"][..], &filter].concat(),
        )
    }

    /// Restores all links that were cut.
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

    /// Drops all traffic between these nodes.
    ///
    /// # Errors
    /// The command `bridge` fails.
    pub fn isolate(&self, nodes: &[usize]) -> anyhow::Result<()> {
        nodes.iter().try_for_each(|node| {
            run_command("bridge", &["link", "set", "dev", &self.links[*node], "isolated", "on"])
        })
    }

    fn add_drop_chain(&self, node: usize) -> anyhow::Result<()> {
        self.nft(node, &["add", "table", "inet", TABLE])?;
        let hook = "{ type filter hook input priority 0; policy accept; }";
        self.nft(node, &["add", "chain", "inet", TABLE, "arriving", hook])
    }

    /// Drops the packets from one node to another, also on open connections.
    ///
    /// # Errors
    /// The command `nft` fails.
    pub fn drop_packets(&self, at: usize, from: usize) -> anyhow::Result<()> {
        let from = self.nodes[from].address.to_string();
        self.nft(at, &["add", "rule", "inet", TABLE, "arriving", "ip", "saddr", &from, "drop"])
    }

    fn nft(&self, node: usize, arguments: &[&str]) -> anyhow::Result<()> {
        let netns_exec = ["netns", "exec", &self.nodes[node].namespace, "nft"];
        run_command("ip", &[&netns_exec[..], arguments].concat())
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

fn run_command(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let output =
        Command::new(program).args(arguments).output().with_context(|| format!("cannot run {program}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} {}: {}", arguments.join(" "), stderr.trim());
    Ok(())
}
