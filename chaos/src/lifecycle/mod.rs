//! The life of a cluster of real processes under load: disks are lost, folders restored, addresses and clocks change, and
//! nodes come and go. After each event every living node must become ready again without intervention (INV-RECOVER), and
//! nothing that was acknowledged may be lost, except what the event destroyed. While a fault lasts, `hearth doctor` must
//! name the node and the cause.

mod event;
pub mod formation;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hearth_proto::{AckLevel, LayoutId};
use hearth_tests::blocks::{chain, chain_in, get_all, put_all};
use hearth_tests::{
    ClusterOptions, FakeClock, NodeOptions, NodeProcess, TIMEOUT, TestCluster, hearth_command, http_get,
    http_post,
};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustix::process::Resource;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub use self::event::Event;
use crate::process_faults::{DurableAcks, Findings, FindingsRecorder, check_durable_acks, load};

/// Nodes at the start, and the largest number of nodes.
const NODES: usize = 3;
const NODES_MAX: usize = 5;
/// Time in which every living node must be ready after an event.
const READY_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a resource stays exhausted, and how long a node stays paused.
const EXHAUSTED: Duration = Duration::from_secs(3);
/// Time in which answers of a killed node are still recorded by the load.
const ANSWERS_DELAY: Duration = Duration::from_secs(1);
/// The drives of each node, as files in its data folder.
const DRIVES: [&str; 2] = ["first.slab", "second.slab"];
/// How `hearth doctor` describes a node whose process has ended.
const REFUSED: &str = "refused";
/// A pin that is renewed after each event. A clock that is an hour ahead would end it.
const PIN: [u8; 16] = [7; 16];
const PIN_TTL: Duration = Duration::from_secs(1_800);

/// Options of a run.
#[derive(Debug, Clone, Copy)]
pub struct LifecycleOptions {
    /// Seed of the events and the load.
    pub seed: u64,
    /// How long events are injected.
    pub duration: Duration,
    /// Number of tasks that put and get.
    pub tasks: usize,
}

/// The result of a run.
#[derive(Debug)]
pub struct LifecycleOutcome {
    /// The times until every node was ready again, by event.
    pub recoveries: BTreeMap<Event, Vec<Duration>>,
    /// Results of the load and of the final check.
    pub findings: Findings,
    /// Number of durable acknowledgements that were checked at the end.
    pub durable_acks_checked: u64,
}

/// The cluster of a run, and what must survive.
struct Run {
    cluster: TestCluster,
    rng: ChaCha8Rng,
    durable_acks: Arc<DurableAcks>,
    /// Namespaces that were acknowledged.
    namespaces: Vec<String>,
    options: NodeOptions,
}

/// Runs events under load, and checks after each one that the cluster recovers.
///
/// # Errors
/// The cluster does not start, or a node does not become ready after an event. The message names the event and has the end
/// of the node's log.
pub async fn run(options: LifecycleOptions) -> anyhow::Result<LifecycleOutcome> {
    let extra = DRIVES.map(|drive| format!("--nvme-slab={{data}}/{drive}:512MiB")).into();
    let node_options = NodeOptions {
        clock: FakeClock::find(),
        nvme_capacity: String::new(),
        extra,
        ..NodeOptions::default()
    };
    let cluster = TestCluster::start_together(ClusterOptions {
        nodes: NODES,
        node: node_options.clone(),
        timeout: READY_TIMEOUT,
        ..ClusterOptions::default()
    })
    .await?;
    let mut run = Run {
        cluster,
        rng: ChaCha8Rng::seed_from_u64(options.seed),
        durable_acks: Arc::default(),
        namespaces: Vec::new(),
        options: node_options,
    };
    run.create_metadata().await?;
    let (recorder, started) = (Arc::new(FindingsRecorder::default()), Instant::now());
    let (mut recoveries, mut remaining) = (BTreeMap::<Event, Vec<Duration>>::new(), Vec::new());
    while started.elapsed() < options.duration {
        let event = Event::draw(&mut run.rng, &mut remaining);
        if !run.is_possible(event) {
            continue;
        }
        let took = run.inject(event, options, &recorder).await.with_context(|| format!("after {event:?}"))?;
        eprintln!("{event:?}: all nodes are ready after {took:?}");
        recoveries.entry(event).or_default().push(took);
    }
    let durable_acks_checked =
        check_durable_acks(&run.cluster, &run.durable_acks, &recorder, started).await?;
    Ok(LifecycleOutcome { recoveries, findings: recorder.findings(), durable_acks_checked })
}

impl Run {
    /// Whether the event would change anything. Clocks only jump with libfaketime.
    fn is_possible(&self, event: Event) -> bool {
        match event {
            Event::ClockJumped => self.options.clock.is_some(),
            Event::NodeAdded => self.cluster.nodes.len() < NODES_MAX,
            Event::NodeRemoved => self.cluster.nodes.len() > NODES,
            _ => true,
        }
    }

    /// Runs one event under load, and returns the time from its end until every node was ready.
    async fn inject(
        &mut self,
        event: Event,
        options: LifecycleOptions,
        recorder: &Arc<FindingsRecorder>,
    ) -> anyhow::Result<Duration> {
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        for task in 0..options.tasks {
            let client = self.cluster.client(task % self.cluster.nodes.len()).await?;
            let (rng, acks) = (ChaCha8Rng::seed_from_u64(self.rng.random()), self.durable_acks.clone());
            tasks.spawn(load(client, rng, recorder.clone(), acks, stop.clone()));
        }
        let ended = self.apply(event).await;
        let ended_at = Instant::now();
        let ready = match ended {
            Ok(()) => self.cluster.launch_all().await,
            Err(error) => Err(error),
        };
        let took = ended_at.elapsed();
        stop.cancel();
        while let Some(ended) = tasks.join_next().await {
            ended.context("a task of the load failed")?;
        }
        ready?;
        self.check_metadata().await?;
        Ok(took)
    }

    /// Causes the event. Nodes that were killed are still stopped when this returns.
    async fn apply(&mut self, event: Event) -> anyhow::Result<()> {
        let target = self.rng.random_range(0..self.cluster.nodes.len());
        match event {
            Event::DiskLost => {
                self.kill_and_forget(target).await?;
                std::fs::remove_dir_all(self.cluster.nodes[target].data_dir())?;
            }
            Event::FolderRestored => {
                let node = &mut self.cluster.nodes[target];
                let (folder, copy) = (node.data_dir(), node.data_dir().with_extension("copy"));
                node.kill()?;
                copy_folder(&folder, &copy)?;
                self.cluster.launch_all().await?;
                self.put_namespace()?;
                self.kill_and_forget(target).await?;
                std::fs::remove_dir_all(&folder)?;
                std::fs::rename(&copy, &folder)?;
            }
            Event::AddressChanged => {
                self.cluster.nodes[target].kill()?;
                self.wait_diagnosis(target, REFUSED).await?;
                self.cluster.nodes[target].change_ports();
            }
            Event::AllRestarted | Event::AllAddressesChanged => {
                for node in &mut self.cluster.nodes {
                    node.kill()?;
                    if event == Event::AllAddressesChanged {
                        node.change_ports();
                    }
                }
                self.wait_finding(&self.cluster.nodes[target].control_address(), REFUSED).await?;
            }
            Event::DescriptorsExhausted => {
                self.exhaust(target, Resource::Nofile, 16, "file descriptors").await?;
            }
            Event::FilesNotWritable => self.exhaust(target, Resource::Fsize, 1, "disk").await?,
            Event::ClockJumped => {
                let offset_ms = if self.rng.random_bool(0.5) { 3_600_000 } else { -3_600_000 };
                // The clocks of the majority decide after a restart of all nodes, so only one is wrong at a time.
                for (index, node) in self.cluster.nodes.iter().enumerate() {
                    node.set_clock(if index == target { offset_ms } else { 0 })?;
                }
                self.wait_diagnosis(target, "clocks differ").await?;
            }
            Event::Paused => {
                self.cluster.nodes[target].pause()?;
                tokio::time::sleep(EXHAUSTED * 2).await;
                self.wait_diagnosis(target, "no answer").await?;
                self.cluster.nodes[target].resume()?;
            }
            Event::DriveLost => self.lose_drive(target).await?,
            Event::MajorityLost => self.lose_majority(target).await?,
            Event::SecondCluster => self.meet_second_cluster().await?,
            Event::Purged => self.purge(target).await?,
            Event::NodeAdded => self.cluster.add_node(&self.options)?,
            Event::NodeRemoved => {
                let node_id = self.cluster.node_id(target).await?;
                let others = self.cluster.seeds(target)[1..].join(",");
                run_hearth(&others, &["node", "remove", &node_id.to_string(), "--force"])?;
                self.cluster.nodes[target].wait_exit(READY_TIMEOUT).await?;
                self.durable_acks.forget_node(node_id);
                self.cluster.nodes.remove(target);
            }
        }
        Ok(())
    }

    /// Kills a node whose disk is about to be lost, with the blocks that only it has acknowledged.
    async fn kill_and_forget(&mut self, target: usize) -> anyhow::Result<()> {
        let node_id = self.cluster.node_id(target).await?;
        self.cluster.nodes[target].kill()?;
        tokio::time::sleep(ANSWERS_DELAY).await;
        self.durable_acks.forget_node(node_id);
        self.wait_diagnosis(target, REFUSED).await
    }

    /// Lowers a limit of the node's process for some seconds.
    async fn exhaust(
        &self,
        target: usize,
        resource: Resource,
        limit: u64,
        cause: &str,
    ) -> anyhow::Result<()> {
        self.cluster.nodes[target].set_limit(resource, Some(limit))?;
        tokio::time::sleep(EXHAUSTED).await;
        self.wait_diagnosis(target, cause).await?;
        self.cluster.nodes[target].set_limit(resource, None)
    }

    async fn lose_drive(&mut self, target: usize) -> anyhow::Result<()> {
        let drive = DRIVES[self.rng.random_range(0..DRIVES.len())];
        let path = self.cluster.nodes[target].data_dir().join(drive);
        std::fs::remove_file(&path)?;
        self.wait_diagnosis(target, drive).await?;
        tokio::time::sleep(ANSWERS_DELAY).await;
        self.durable_acks.forget_node(self.cluster.node_id(target).await?);
        std::fs::File::create(&path)?;
        let is_replaced =
            async || self.cluster.status(target).await.is_ok_and(|status| status.drive_faults.is_empty());
        TestCluster::wait_until("the new drive is in service", READY_TIMEOUT, is_replaced).await
    }

    async fn lose_majority(&mut self, survivor: usize) -> anyhow::Result<()> {
        for index in (0..self.cluster.nodes.len()).filter(|index| *index != survivor) {
            self.cluster.nodes[index].kill()?;
        }
        self.wait_diagnosis(survivor, "no leader").await?;
        self.wait_diagnosis(usize::from(survivor == 0), REFUSED).await
    }

    async fn meet_second_cluster(&self) -> anyhow::Result<()> {
        let folder = tempfile::tempdir_in(self.cluster.folder())?;
        let mut stray = NodeProcess::start(folder.path().to_owned(), None, NodeOptions::minimal(&[]))?;
        stray.wait_ready(READY_TIMEOUT).await?;
        stray.kill()?;
        stray.join = Some(self.cluster.seeds(0).join(","));
        stray.launch()?;
        self.wait_finding(&stray.control_address(), "another cluster").await?;
        let is_suspended =
            async || matches!(http_get(stray.http_port, "/readyz", TIMEOUT).await, Ok((503, _)));
        TestCluster::wait_until("INV-MEMBER: the newer cluster stops serving", TIMEOUT, is_suspended).await
    }

    async fn purge(&mut self, target: usize) -> anyhow::Result<()> {
        let (layout, seeds) = (LayoutId(self.rng.random()), self.cluster.seeds(0).join(","));
        let blocks = chain_in(layout, 0, 4);
        for index in 0..self.cluster.nodes.len() {
            self.cluster.put_on(index, &blocks, 1 << 16, AckLevel::Durable).await?;
        }
        self.cluster.nodes[target].kill()?;
        run_hearth(&seeds, &["purge", "--layout", &layout.to_string()])?;
        self.cluster.launch_all().await?;
        let is_finished = async || run_hearth(&seeds, &["purge", "--status"]).is_ok();
        TestCluster::wait_until("all nodes have finished the purge", READY_TIMEOUT, is_finished).await?;
        let got = get_all(&self.cluster.client(target).await?, &blocks, 1 << 16, TIMEOUT).await?;
        ensure!(got.hits.is_empty(), "purged blocks are readable: {got:?}");
        Ok(())
    }

    async fn wait_diagnosis(&self, target: usize, cause: &str) -> anyhow::Result<()> {
        self.wait_finding(self.cluster.nodes[target].name.as_ref().context("the node has a name")?, cause)
            .await
    }

    /// Waits until one warning or error of `hearth doctor` contains both texts.
    async fn wait_finding(&self, node: &str, cause: &str) -> anyhow::Result<()> {
        let mut printed = String::new();
        let is_reported = async || {
            let mut doctor = hearth_command(&self.cluster.seeds(0).join(","));
            let output = tokio::task::block_in_place(|| {
                doctor.args(["doctor", "--only=cluster", "--deadline-ms=2000"]).output()
            });
            printed =
                String::from_utf8_lossy(&output.map(|output| output.stdout).unwrap_or_default()).into_owned();
            let mut problems =
                printed.lines().filter(|line| line.starts_with("ERROR") || line.starts_with("WARNING"));
            problems.any(|line| line.contains(node) && line.contains(cause))
        };
        let what = format!("hearth doctor names {node} and {cause:?}");
        TestCluster::wait_until(&what, READY_TIMEOUT, is_reported).await.context(printed)
    }

    /// Creates a pin and registers an engine, which must survive all events.
    async fn create_metadata(&mut self) -> anyhow::Result<()> {
        let (client, blocks) = (self.cluster.client(0).await?, chain(u64::MAX, 1));
        put_all(&client, &blocks, 1 << 16, AckLevel::Host).await?;
        client.pin(PIN, &blocks, PIN_TTL, None).await?;
        let engine =
            br#"{"type": "vLLM", "modelname": "m", "instance_id": "kept", "block_size": 16, "dp_rank": 0,
            "endpoint": "tcp://127.0.0.1:9"}"#;
        let (code, answer) = http_post(self.cluster.nodes[0].http_port, "/register", engine, TIMEOUT).await?;
        ensure!(code == 201, "the engine is not registered: {answer}");
        Ok(())
    }

    fn put_namespace(&mut self) -> anyhow::Result<()> {
        let name = format!("n{}", self.namespaces.len());
        run_hearth(&self.cluster.seeds(0).join(","), &["namespace", "put", &name])?;
        self.namespaces.push(name);
        Ok(())
    }

    /// Checks that every node has all acknowledged namespaces, the pin and the engine. Adds another namespace.
    async fn check_metadata(&mut self) -> anyhow::Result<()> {
        self.put_namespace()?;
        let renewed = self.cluster.client(0).await?.renew_pin(PIN, PIN_TTL, Some(TIMEOUT)).await;
        renewed.context("INV-PIN: the pin has ended")?;
        for node in &self.cluster.nodes {
            let has_engine = async || {
                let workers = http_get(node.http_port, "/workers", TIMEOUT).await;
                workers.is_ok_and(|(_, body)| body.contains("kept"))
            };
            TestCluster::wait_until("every node lists the registered engine", TIMEOUT, has_engine).await?;
            let known = run_hearth(&node.control_address(), &["namespace", "list"])?;
            let lost =
                self.namespaces.iter().find(|name| !known.split_whitespace().any(|word| word == *name));
            ensure!(
                lost.is_none(),
                "INV-ACK: node {} lacks namespace {lost:?}:\n{known}",
                node.control_address()
            );
        }
        Ok(())
    }
}

fn run_hearth(address: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let output = hearth_command(address).args(arguments).output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "hearth {arguments:?}: {text}");
    Ok(text)
}

fn copy_folder(from: &Path, to: &Path) -> anyhow::Result<()> {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status()?;
    ensure!(status.success(), "{} cannot be copied", from.display());
    Ok(())
}
