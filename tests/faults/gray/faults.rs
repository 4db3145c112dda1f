//! The ways in which one host fails in part, and the words with which `hearth doctor` must report each.

use std::process::{Child, Command, Stdio};

use anyhow::Context;
use hearth_harness::NodeProcess;

use super::hosts::Hosts;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GrayFault {
    NoIncoming,
    NoOutgoing,
    NoNewConnections,
    /// Packets above 1,400 bytes are lost.
    SmallMtu,
    /// The link to one other host is cut.
    CutLink,
    /// The host sends at 1 Mbit/s.
    SlowLink,
    Pause,
    /// Each sync of the Raft log takes 1.5 s.
    SlowSyncs,
}

/// The ports that a fault of the network affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ports {
    Control,
    Data,
    Both,
}

/// A fault that has started on the host `victim`.
pub(super) struct ActiveFault {
    fault: GrayFault,
    victim: usize,
    /// The `strace` that delays the syncs.
    tracer: Option<Child>,
}

impl GrayFault {
    pub(super) const OF_NETWORK: [Self; 6] = [
        Self::NoIncoming,
        Self::NoOutgoing,
        Self::NoNewConnections,
        Self::SmallMtu,
        Self::CutLink,
        Self::SlowLink,
    ];

    /// Starts the fault on the host `victim`. `peer` is the other end of a cut link.
    pub(super) fn start(
        self,
        hosts: &Hosts,
        victim: usize,
        peer: usize,
        ports: Ports,
    ) -> anyhow::Result<ActiveFault> {
        let numbers: Vec<String> =
            hosts.cluster.nodes.iter().flat_map(|node| ports.of(node)).map(|port| port.to_string()).collect();
        let set = format!("{{ {} }}", numbers.join(", "));
        let to_ports = format!("tcp dport {set}");
        let from_ports = format!("tcp sport {set}");
        let with_both_ends =
            |condition: &str| vec![format!("{condition} {to_ports}"), format!("{condition} {from_ports}")];
        let peer_address = hosts.cluster.nodes[peer].host;

        let mut active = ActiveFault { fault: self, victim, tracer: None };
        match self {
            Self::NoIncoming => drop_packets(hosts, victim, &[to_ports], &[])?,
            Self::NoOutgoing => drop_packets(hosts, victim, &[], &[to_ports])?,
            Self::NoNewConnections => {
                drop_packets(hosts, victim, &[format!("{to_ports} tcp flags & (syn | ack) == syn")], &[])?;
            }
            Self::SmallMtu => {
                let large = with_both_ends("meta length > 1400");
                drop_packets(hosts, victim, &large, &large)?;
            }
            Self::CutLink => {
                let (arriving, leaving) =
                    (format!("ip saddr {peer_address}"), format!("ip daddr {peer_address}"));
                drop_packets(hosts, victim, &with_both_ends(&arriving), &with_both_ends(&leaving))?;
            }
            Self::SlowLink => limit_ports(hosts, victim, &numbers)?,
            Self::Pause => hosts.cluster.nodes[victim].pause()?,
            Self::SlowSyncs => active.tracer = Some(delay_syncs(&hosts.cluster.nodes[victim])?),
        }
        Ok(active)
    }

    /// Returns the text with which `hearth doctor` names the victim.
    pub(super) fn diagnosis(self, victim: usize, peer: usize, ports: Ports) -> String {
        let label = |host: usize| format!("host-{host} (node {})", host + 1);
        let words = match self {
            Self::NoIncoming => "cannot be called",
            Self::NoOutgoing => "cannot call other nodes",
            Self::NoNewConnections => return format!("{} cannot be called", label(victim)),
            Self::SmallMtu => "loses large packets",
            Self::SlowLink => "has a slow link",
            Self::CutLink => &format!("cannot call {}", label(peer)),
            Self::Pause => return format!("{} is paused or overloaded", label(victim)),
            Self::SlowSyncs => return format!("host-{victim} (syncs take"),
        };
        let port = match ports {
            Ports::Control => "(control port)",
            Ports::Data => "(data port)",
            Ports::Both => "(control",
        };
        format!("{} {words} {port}", label(victim))
    }
}

impl Ports {
    fn of(self, node: &NodeProcess) -> Vec<u16> {
        match self {
            Self::Control => vec![node.control_port],
            Self::Data => vec![node.data_port],
            Self::Both => vec![node.control_port, node.data_port],
        }
    }
}

impl ActiveFault {
    pub(super) fn end(self, hosts: &Hosts) -> anyhow::Result<()> {
        match self.fault {
            GrayFault::Pause => hosts.cluster.nodes[self.victim].resume(),
            GrayFault::SlowSyncs => Ok(()),
            GrayFault::SlowLink => hosts.network.run_on(self.victim, "tc", "qdisc del dev eth0 root"),
            _ => hosts.network.run_on(self.victim, "nft", "delete table inet gray"),
        }
    }
}

impl Drop for ActiveFault {
    fn drop(&mut self) {
        if let Some(mut tracer) = self.tracer.take() {
            // The kernel detaches the thread. The tracer may have ended already.
            tracer.kill().ok();
            tracer.wait().ok();
        }
    }
}

/// Drops the packets on the link of a host that match any of the conditions. Its engine still reaches its node.
fn drop_packets(hosts: &Hosts, host: usize, arriving: &[String], leaving: &[String]) -> anyhow::Result<()> {
    hosts.network.run_on(host, "nft", "add table inet gray")?;
    for (hook, interface, conditions) in [("input", "iif", arriving), ("output", "oif", leaving)] {
        hosts.network.run_on(
            host,
            "nft",
            &format!("add chain inet gray {hook} {{ type filter hook {hook} priority 0; }}"),
        )?;
        for condition in conditions {
            hosts.network.run_on(
                host,
                "nft",
                &format!("add rule inet gray {hook} {interface} eth0 {condition} drop"),
            )?;
        }
    }
    Ok(())
}

/// Limits the packets that a host sends from or to `ports` to 1 Mbit/s together, with a queue of 100 ms.
fn limit_ports(hosts: &Hosts, host: usize, ports: &[String]) -> anyhow::Result<()> {
    let tc = |arguments: &str| hosts.network.run_on(host, "tc", arguments);
    tc("qdisc add dev eth0 root handle 1: htb")?;
    tc("class add dev eth0 parent 1: classid 1:1 htb rate 100mbit")?;
    tc("qdisc add dev eth0 parent 1:1 tbf rate 1mbit burst 16k latency 100ms")?;
    for port in ports {
        for end in ["sport", "dport"] {
            tc(&format!(
                "filter add dev eth0 parent 1: protocol ip u32 match ip {end} {port} 0xffff flowid 1:1"
            ))?;
        }
    }
    Ok(())
}

/// Delays each sync of the thread that syncs a node's Raft log, until the returned process ends.
fn delay_syncs(node: &NodeProcess) -> anyhow::Result<Child> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.process_id().context("the node runs")?))?;
    let is_sync_thread = |thread: &std::fs::DirEntry| {
        std::fs::read_to_string(thread.path().join("comm"))
            .is_ok_and(|name| name.starts_with("hearth-raft-syn"))
    };
    let thread = threads.flatten().find(is_sync_thread).context("the node has a thread for syncs")?;
    let mut command = Command::new("strace");
    command
        .args(["--trace=fsync,fdatasync", "--inject=fsync,fdatasync:delay_enter=1500ms", "-p"])
        .arg(thread.file_name());
    command.stderr(Stdio::null()).spawn().context("cannot run strace")
}
