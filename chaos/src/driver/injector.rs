//! Injection of one fault. Each fault's method causes it, calls `hold`, and undoes it. Any nodes that it stopped are
//! restarted afterwards.

use std::ops::Range;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hearth_harness::blocks::{chain_in, get_all, put_all};
use hearth_harness::{NodeOptions, NodeProcess, TIMEOUT, TestCluster, http_get_from};
use hearth_proto::v1::operate_client::OperateClient;
use hearth_proto::v1::{ListPurgesRequest, StartPurgeRequest};
use hearth_proto::{AckLevel, LayoutId, NodeId};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustix::process::Resource;
use tonic::transport::Channel;

use super::checker::{ActiveFault, Checker};
use super::cluster::{BLOCK_BYTES, DRIVES, FIRST_NODE, FaultCluster, NODES_MAX, READY_TIMEOUT, run_hearth};
use super::fault::{Fault, WRONG_CLOCK_OFFSET_MS};
use super::partitions::inject_partition;
use super::schedule::FaultStep;

/// Time in which workloads still record responses that a node has sent before it lost its blocks.
const ANSWERS_DELAY: Duration = Duration::from_secs(1);
/// How `hearth doctor` describes a node whose process has ended.
const REFUSED: &str = "refused";
/// Range of a clock jump. The distribution is logarithmic.
const CLOCK_JUMP_MS_MIN: f64 = 200.0;
const CLOCK_JUMP_MS_MAX: f64 = 200_000.0;
/// Largest offset of a clock after several jumps.
const CLOCK_OFFSET_MS_MAX: i64 = 1_800_000;
/// Range of the time that a clock jump during a fault has to take effect before the fault ends.
const PAUSE_AFTER_JUMP_MS: Range<u64> = 100..700;
/// A limit of file descriptors that a running node already exceeds.
const EXHAUSTED_DESCRIPTORS: u64 = 16;
/// A limit of the size of files with which a node's writes fail.
const EXHAUSTED_FILE_BYTES: u64 = 1;

/// Injects one step of the schedule, and notifies the checkers.
pub(super) struct Injector<'a> {
    cluster: &'a mut FaultCluster,
    checkers: &'a mut [Box<dyn Checker>],
    step: &'a FaultStep,
    rng: ChaCha8Rng,
}

impl<'a> Injector<'a> {
    pub(super) fn new(
        cluster: &'a mut FaultCluster,
        checkers: &'a mut [Box<dyn Checker>],
        step: &'a FaultStep,
    ) -> Self {
        Self { cluster, checkers, step, rng: ChaCha8Rng::seed_from_u64(step.seed) }
    }

    /// Waits for the step's pause, causes its fault, and ends the fault after its duration. All nodes run afterwards, but
    /// may not be ready: [`Self::recover`] waits for that.
    pub(super) async fn inject(&mut self) -> anyhow::Result<()> {
        tokio::time::sleep(self.step.pause_before).await;
        self.ensure_all_running()?;
        for checker in self.checkers.iter_mut() {
            checker.before_fault(self.cluster, self.step.fault).await?;
        }

        let nodes = self.order_nodes().await?;
        if self.step.has_jump_before {
            self.jump_clock(nodes[0])?;
        }
        self.apply(&nodes).await?;
        self.launch_stopped().await
    }

    /// Waits until all nodes are ready (INV-RECOVER), and returns how long that took. Then notifies the checkers.
    pub(super) async fn recover(&mut self) -> anyhow::Result<Duration> {
        let began = Instant::now();
        for node in &mut self.cluster.processes.nodes {
            node.wait_ready(READY_TIMEOUT).await?;
        }
        let recovery_time = began.elapsed();

        for checker in self.checkers.iter_mut() {
            checker.after_recovery(self.cluster).await?;
        }
        Ok(recovery_time)
    }

    /// Fails if the process of a node has ended although no fault has stopped it. The error has the end of the node's log.
    fn ensure_all_running(&mut self) -> anyhow::Result<()> {
        for (index, node) in self.cluster.processes.nodes.iter_mut().enumerate() {
            ensure!(
                node.is_running(),
                "node {index} stopped without an injected fault:\n{}",
                node.log_tail()
            );
        }
        Ok(())
    }

    /// Returns the positions of all nodes, in the order in which the fault hits them. If the step targets the leader of a
    /// group, waits until there is one, and puts it first.
    async fn order_nodes(&mut self) -> anyhow::Result<Vec<usize>> {
        let mut nodes = self.step.node_order.clone();
        nodes.retain(|node| *node < self.cluster.node_count());
        if let Some(group) = self.step.leader_group {
            let leader = self.cluster.processes.wait_leader(group).await?;
            nodes.retain(|node| *node != leader);
            nodes.insert(0, leader);
        }
        Ok(nodes)
    }

    /// Causes the step's fault on as many of the first `nodes` as it needs, and holds it for its duration. Nodes that the
    /// fault has stopped may still be down afterwards.
    async fn apply(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        let target = nodes[0];
        let majority = &nodes[..nodes.len() / 2 + 1];
        // The target of the faults that spare the first node.
        let dispensable = if target == FIRST_NODE { nodes[1] } else { target };
        match self.step.fault {
            Fault::Kill | Fault::KillLeader => self.crash(&[target]).await,
            Fault::KillMajority => self.crash(majority).await,
            Fault::KillAllButOne => self.kill_all_but_one(nodes).await,
            Fault::KillAll => self.kill_all(nodes).await,
            Fault::Terminate => self.terminate(target).await,
            Fault::Pause | Fault::PauseLeader | Fault::LongPause => self.pause(&[target]).await,
            Fault::PauseMajority => self.pause(majority).await,
            Fault::Partition => self.partition(nodes).await,
            Fault::ClockJump => {
                self.jump_clock(target)?;
                self.hold(self.begin(&[])).await
            }
            Fault::WrongClock => self.set_wrong_clock(target).await,
            Fault::DiskLost => self.lose_disk(target).await,
            Fault::DriveLost => self.lose_drive(dispensable).await,
            Fault::FolderRestored => self.restore_folder(target).await,
            Fault::AddressChanged => self.change_address(target).await,
            Fault::AllAddressesChanged => self.change_all_addresses(nodes).await,
            Fault::DescriptorsExhausted => {
                self.exhaust(target, Resource::Nofile, EXHAUSTED_DESCRIPTORS, "file descriptors").await
            }
            Fault::FilesNotWritable => {
                self.exhaust(target, Resource::Fsize, EXHAUSTED_FILE_BYTES, "disk").await
            }
            Fault::NodeAdded => {
                if self.cluster.node_count() == NODES_MAX {
                    self.remove_node(dispensable).await?;
                }
                self.add_node().await
            }
            Fault::NodeRemoved => {
                // The cluster never has fewer nodes than at its start.
                if self.cluster.node_count() == self.cluster.shape.nodes {
                    self.add_node().await?;
                    self.recover().await?;
                }
                self.remove_node(dispensable).await
            }
            Fault::SecondCluster => self.meet_second_cluster().await,
            Fault::Purged => self.purge(target).await,
        }
    }

    /// Kills nodes, and leaves them down for the duration of the fault.
    async fn crash(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        let fault = self.kill(nodes).await?;
        self.hold(fault).await
    }

    /// Kills all nodes except the first of `nodes`, and holds the fault. The doctor must report that the survivor has no
    /// leader, and that a killed node refuses connections.
    async fn kill_all_but_one(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        let survivor = nodes[0];
        let killed = &nodes[1..];
        let mut fault = self.kill(killed).await?;
        fault.add_symptom(self.cluster.node_name(survivor), "no leader");
        fault.add_symptom(self.cluster.node_name(killed[0]), REFUSED);
        self.hold(fault).await
    }

    /// Kills all nodes, and holds the fault. The doctor must report that a node refuses connections.
    async fn kill_all(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        let mut fault = self.kill(nodes).await?;
        // The doctor learns names from running nodes, so it can only report the address.
        fault.add_symptom(self.node(nodes[0]).control_address(), REFUSED);
        self.hold(fault).await
    }

    /// Stops a node with SIGTERM, waits until it has exited, and leaves it down for the duration of the fault.
    async fn terminate(&mut self, node: usize) -> anyhow::Result<()> {
        self.announce_stop(&[node]).await?;
        self.cluster.processes.nodes[node].stop(READY_TIMEOUT).await?;
        self.hold(self.begin(&[node])).await
    }

    /// Pauses the processes of `nodes` for the duration of the fault, and then resumes them.
    async fn pause(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        let mut fault = self.begin(nodes);
        for &node in nodes {
            self.node(node).pause()?;
        }
        if self.step.fault == Fault::LongPause {
            fault.add_symptom(self.cluster.node_name(nodes[0]), "no response");
        }
        self.hold(fault).await?;
        for &node in nodes {
            self.node(node).resume()?;
        }
        Ok(())
    }

    /// Causes a random partition around the first of `nodes` for the duration of the fault, and then repairs all links.
    async fn partition(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        let description = inject_partition(self.cluster, nodes, &mut self.rng)?;
        eprintln!("  {description}");
        self.hold(self.begin(&[])).await?;

        let network = self.cluster.network.as_ref().context("the cluster has no network")?;
        network.heal()
    }

    /// Sets the clock of `node` an hour ahead or behind, and corrects all other clocks. The clock stays wrong after the
    /// step. The doctor must report the difference.
    async fn set_wrong_clock(&mut self, node: usize) -> anyhow::Result<()> {
        // The clocks of the majority decide after a restart of all nodes, so only one is wrong at a time.
        for other in 0..self.cluster.node_count() {
            self.cluster.set_clock(other, 0)?;
        }
        let offset_ms =
            if self.rng.random_bool(0.5) { WRONG_CLOCK_OFFSET_MS } else { -WRONG_CLOCK_OFFSET_MS };
        self.cluster.set_clock(node, offset_ms)?;

        let mut fault = self.begin(&[]);
        fault.add_symptom(self.cluster.node_name(node), "clocks differ");
        self.hold(fault).await
    }

    /// Kills a node, deletes its data directory, and leaves it down for the duration of the fault. The checkers stop
    /// requiring its blocks.
    async fn lose_disk(&mut self, node: usize) -> anyhow::Result<()> {
        let node_id = self.node_id(node).await?;
        let mut fault = self.kill(&[node]).await?;
        std::fs::remove_dir_all(self.node(node).data_dir())?;
        fault.emptied_node = Some(node_id);
        fault.add_symptom(self.cluster.node_name(node), REFUSED);
        self.hold(fault).await
    }

    /// Deletes the file of a random drive of a running node, and holds the fault from when the node has detected the loss.
    /// Then creates an empty file in its place, waits until the node uses the new drive, and declares the old one destroyed.
    async fn lose_drive(&mut self, node: usize) -> anyhow::Result<()> {
        let drive = DRIVES[self.rng.random_range(0..DRIVES.len())];
        let path = self.node(node).data_dir().join(drive);
        let mut fault = self.begin(&[]);
        fault.add_symptom(self.cluster.node_name(node), drive);
        fault.emptied_node = Some(self.node_id(node).await?);

        std::fs::remove_file(&path)?;
        // Until the node has detected the loss, it still acknowledges blocks on the removed file.
        let is_detected = async || self.count_drive_faults(node).await.is_ok_and(|count| count > 0);
        TestCluster::wait_until("the node detects the loss of its drive", READY_TIMEOUT, is_detected).await?;
        self.hold(fault).await?;

        std::fs::File::create(&path)?;
        let is_replaced = async || self.count_drive_faults(node).await.is_ok_and(|count| count == 0);
        TestCluster::wait_until("the new drive is in service", READY_TIMEOUT, is_replaced).await?;

        // Erasures stay pending until an operator deletes the old drive's file, whose name has a suffix.
        for entry in std::fs::read_dir(self.node(node).data_dir().join("blocks/slabs"))? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().contains('-') {
                return Ok(std::fs::remove_file(entry.path())?);
            }
        }
        anyhow::bail!("the node has no record of the replaced drive")
    }

    async fn count_drive_faults(&self, node: usize) -> anyhow::Result<usize> {
        Ok(self.cluster.processes.status(node).await?.drive_faults.len())
    }

    /// Replaces a node's data directory with an outdated copy: copies the directory while the node is down, lets the node run
    /// and recover, and then kills it and puts the copy back. The node is down afterwards.
    async fn restore_folder(&mut self, node: usize) -> anyhow::Result<()> {
        let folder = self.node(node).data_dir();
        let copy = folder.with_extension("copy");
        self.kill(&[node]).await?;
        let status = Command::new("cp").arg("-a").arg(&folder).arg(&copy).status()?;
        ensure!(status.success(), "{} cannot be copied", folder.display());

        // The restart and the workloads make the copy outdated.
        self.launch_stopped().await?;
        self.recover().await?;

        self.lose_disk(node).await?;
        std::fs::rename(&copy, &folder)?;
        Ok(())
    }

    /// Kills a node for the duration of the fault, and assigns it other ports for its restart.
    async fn change_address(&mut self, node: usize) -> anyhow::Result<()> {
        let mut fault = self.kill(&[node]).await?;
        fault.add_symptom(self.cluster.node_name(node), REFUSED);
        self.hold(fault).await?;
        self.cluster.processes.nodes[node].change_ports();
        Ok(())
    }

    /// Kills all nodes for the duration of the fault, and assigns them other ports for their restart.
    async fn change_all_addresses(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        self.kill_all(nodes).await?;
        for node in &mut self.cluster.processes.nodes {
            node.change_ports();
        }
        Ok(())
    }

    /// Lowers a limit of the node's process for the duration of the fault. The doctor must report `cause` meanwhile.
    async fn exhaust(
        &mut self,
        node: usize,
        resource: Resource,
        limit: u64,
        cause: &'static str,
    ) -> anyhow::Result<()> {
        self.node(node).set_limit(resource, Some(limit))?;
        let mut fault = self.begin(&[]);
        fault.add_symptom(self.cluster.node_name(node), cause);
        self.hold(fault).await?;
        self.node(node).set_limit(resource, None)
    }

    /// Starts a new node that joins the cluster, and holds the fault without waiting until the node is ready.
    async fn add_node(&mut self) -> anyhow::Result<()> {
        self.cluster.add_node()?;
        self.launch_stopped().await?;
        self.hold(self.begin(&[])).await
    }

    /// Removes a running node with `hearth node remove --force`, waits until its process has exited, and holds the fault.
    /// The checkers stop requiring its blocks. The positions of all later nodes decrease by one.
    async fn remove_node(&mut self, node: usize) -> anyhow::Result<()> {
        let node_id = self.node_id(node).await?;
        // The seed list starts with the node itself.
        let other_addresses = self.cluster.processes.seeds(node)[1..].join(",");
        self.announce_stop(&[node]).await?;
        run_hearth(&other_addresses, &["node", "remove", &node_id.0.to_string(), "--force"])?;
        self.cluster.processes.nodes[node].wait_exit(READY_TIMEOUT).await?;
        self.cluster.processes.nodes.remove(node);

        let mut fault = self.begin(&[]);
        fault.emptied_node = Some(node_id);
        self.hold(fault).await
    }

    /// Lets a stray node form a cluster of its own with the name of this one, and restarts it with the seeds of this
    /// cluster. The doctor must report it, and the stray node must stop serving (INV-MEMBER). Its process is killed on
    /// return.
    async fn meet_second_cluster(&mut self) -> anyhow::Result<()> {
        let folder = tempfile::tempdir_in(self.cluster.processes.folder())?;
        // A cluster with another name would keep serving.
        let name = self.cluster.processes.client(0).await?.admin().nodes().await?.cluster_name;
        let options = NodeOptions {
            network: self.cluster.unused_namespace(),
            election_timeout_ms: hearth_proto::limits::RAFT_ELECTION_MS_MAX,
            ..NodeOptions::minimal(&["--cluster-name", &name])
        };
        let mut stray = NodeProcess::start(folder.path().to_owned(), None, options)?;
        stray.wait_ready(READY_TIMEOUT).await?;

        stray.kill()?;
        stray.join = Some(self.cluster.seeds());
        stray.launch()?;
        let mut fault = self.begin(&[]);
        fault.add_symptom(stray.control_address(), "another cluster");
        self.hold(fault).await?;

        let is_suspended = async || {
            let readiness = http_get_from(stray.host, stray.http_port, "/readyz", TIMEOUT).await;
            matches!(readiness, Ok((503, _)))
        };
        TestCluster::wait_until("INV-MEMBER: the newer cluster stops serving", TIMEOUT, is_suspended).await
    }

    /// Puts blocks on all nodes, purges them while `node` is down, and verifies that they are gone after its restart.
    async fn purge(&mut self, node: usize) -> anyhow::Result<()> {
        let layout = LayoutId(self.rng.random());
        // Each node gets its own chain, because a put leaves stored blocks on their node.
        let mut chains = Vec::new();
        for index in 0..self.cluster.node_count() {
            let blocks = chain_in(layout, index as u64, 4);
            let writer = self.cluster.processes.client(index).await?;
            put_all(&writer, &blocks, BLOCK_BYTES, AckLevel::Durable).await?;
            chains.push(blocks);
        }

        let survivor = (node + 1) % self.cluster.node_count();
        let client = self.cluster.processes.client(survivor).await?;
        let fault = self.kill(&[node]).await?;
        // `hearth purge` would wait for the nodes without a process that some checks register.
        let request = StartPurgeRequest {
            tag: layout.tag().to_vec().into(),
            subject: format!("layout {layout}"),
            ..Default::default()
        };
        let is_started = async || client.admin().start_purge(request.clone()).await.is_ok();
        TestCluster::wait_until("the purge starts", READY_TIMEOUT, is_started).await?;
        self.hold(fault).await?;
        self.launch_stopped().await?;
        self.recover().await?;

        let channel = self.cluster.current_channels().channels[node].clone();
        let is_finished = async || are_purges_finished(channel.clone()).await;
        TestCluster::wait_until("all nodes have finished the purge", READY_TIMEOUT, is_finished).await?;
        let reader = self.cluster.processes.client(node).await?;
        for blocks in &chains {
            let got = get_all(&reader, blocks, BLOCK_BYTES, TIMEOUT).await?;
            ensure!(got.hits.is_empty(), "purged blocks are readable: {got:?}");
        }
        Ok(())
    }

    /// Notifies the checkers that `fault` is in effect, and waits until the step's duration has passed since the fault
    /// started. If the step has a clock jump during the fault, makes that jump at the end and waits a little longer.
    async fn hold(&mut self, fault: ActiveFault) -> anyhow::Result<()> {
        if fault.emptied_node.is_some() {
            tokio::time::sleep(ANSWERS_DELAY).await;
        }
        for checker in self.checkers.iter_mut() {
            checker.during_fault(self.cluster, &fault).await?;
        }
        let planned_end = fault.began_at + self.step.duration;
        tokio::time::sleep_until(planned_end.into()).await;

        if self.step.has_jump_during {
            let node = self.rng.random_range(0..self.cluster.node_count());
            self.jump_clock(node)?;
            let pause_ms = self.rng.random_range(PAUSE_AFTER_JUMP_MS);
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
        Ok(())
    }

    /// Notifies the checkers and kills `nodes`. Returns the fault that this starts, to which the caller adds its symptoms
    /// before it calls [`Self::hold`].
    async fn kill(&mut self, nodes: &[usize]) -> anyhow::Result<ActiveFault> {
        self.announce_stop(nodes).await?;
        let fault = self.begin(nodes);
        for &node in nodes {
            self.cluster.processes.nodes[node].kill()?;
        }
        Ok(fault)
    }

    /// Notifies the checkers that the processes of `nodes` are about to end.
    async fn announce_stop(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        for checker in self.checkers.iter_mut() {
            checker.before_stop(self.cluster, nodes).await?;
        }
        Ok(())
    }

    /// Starts all stopped nodes, in the order and at the interval of the step. Does not wait until they are ready.
    async fn launch_stopped(&mut self) -> anyhow::Result<()> {
        self.cluster.launch_stopped(&self.step.node_order, self.step.restart_interval).await
    }

    /// Moves the clock of a node by a random time, more often forward than backward.
    fn jump_clock(&mut self, node: usize) -> anyhow::Result<()> {
        let exponent = self.rng.random_range(0.0..1.0);
        let factor = (CLOCK_JUMP_MS_MAX / CLOCK_JUMP_MS_MIN).powf(exponent);
        let size_ms = (CLOCK_JUMP_MS_MIN * factor) as i64;
        let jump_ms = if self.rng.random_bool(0.6) { size_ms } else { -size_ms };

        let offset_ms = self.cluster.clock_offset_ms(node) + jump_ms;
        self.cluster.set_clock(node, offset_ms.clamp(-CLOCK_OFFSET_MS_MAX, CLOCK_OFFSET_MS_MAX))
    }

    /// Returns a description of the step's fault for the checkers, with the present time as its start. It injects nothing.
    /// `halted_nodes` are the nodes that the fault stops or pauses.
    fn begin(&self, halted_nodes: &[usize]) -> ActiveFault {
        ActiveFault::begin(self.step.fault, halted_nodes)
    }

    fn node(&self, node: usize) -> &NodeProcess {
        &self.cluster.processes.nodes[node]
    }

    async fn node_id(&self, node: usize) -> anyhow::Result<NodeId> {
        Ok(NodeId(self.cluster.processes.node_id(node).await?))
    }
}

/// Whether the node behind `channel` responds, and lists no node that still has to finish a purge and is able to.
async fn are_purges_finished(channel: Channel) -> bool {
    let Ok(listed) = OperateClient::new(channel).list_purges(ListPurgesRequest::default()).await else {
        return false;
    };
    // Some checks register nodes without a process and an address, which never finish a purge.
    listed.get_ref().pending_nodes.iter().all(|node| node.control_address.is_empty())
}
