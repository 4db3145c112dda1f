//! The phases of the benchmark, which run one after the other on one cluster, and their figures.

use std::array::from_fn;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use hearth_cluster::{ClaimState, Cluster, ReplicaLocation};
use hearth_proto::{BlockKey, NamespaceId, v1};
use hearth_workload::{Figure, Goal};
use tokio::sync::oneshot;

use crate::Options;
use crate::host::{block_key, hosts};
use crate::load::{LoadSamples, SYSTEM_PROMPT, SYSTEM_PROMPT_HOSTS, load, session_blocks, turn_blocks};
use crate::network::LATENCY;
use crate::scheduler::{DIRECTORY_NODES, Scheduler, now, post, sleep, thread_cpu};

/// Simulated time within which every wait must end.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Interval at which conditions are checked, which limits the resolution of recovery times.
const POLL_MS: usize = 20;
/// Blocks of the fill that may wait to be listed. The fill thus runs at the rate that the directory can apply.
const FILL_BACKLOG_BLOCKS: u64 = 100_000;
/// A host has 1.2 TB of memory beside 30 TB of NVMe.
const BLOCKS_PER_MEMORY_BLOCK: u64 = 25;
/// Blocks of each host that must be listed before the host counts as recovered. The last phase checks all blocks.
const SAMPLE_BLOCKS: usize = 2_048;
/// Size of the directory to which memory is extrapolated.
const SCALED_BLOCKS: f64 = 3e9;
/// Lifetime of claims, longer than every scenario.
const CLAIM_TTL_MS: u64 = 120_000;
/// Numbers of claimed blocks begin here, above those of all stored blocks.
const FIRST_CLAIMED: u64 = 1 << 62;

type Phase = fn(&mut Scenarios) -> anyhow::Result<()>;

/// The simulated cluster, and the figures until now.
pub(crate) struct Scenarios {
    scheduler: Scheduler,
    options: Options,
    pub(crate) figures: Vec<Figure>,
}

impl Scenarios {
    pub(crate) fn new(options: Options) -> Self {
        Self { scheduler: Scheduler::new(hosts().len(), options.cores), options, figures: Vec::new() }
    }

    /// Runs all phases, until one does not end.
    pub(crate) fn run(&mut self) -> anyhow::Result<()> {
        let phases: [(&str, Phase); 10] = [
            ("formation", Self::form),
            ("fill", Self::fill),
            ("steady load", Self::steady_load),
            ("single blocks", Self::single_blocks),
            ("ten times the lookups", Self::overload),
            ("leader lost", Self::lose_leader),
            ("rack lost", Self::lose_rack),
            ("all restarted", Self::restart_all),
            ("nodes join", Self::join),
            ("verification", Self::verify),
        ];
        let mut disruptions = 0;
        for (name, phase) in phases {
            let (before, printed) = (self.disruptions(), self.figures.len());
            phase(self).context(name)?;
            let longest_step = std::mem::take(&mut self.scheduler.longest_step);
            // Only a power cut is a reason for an election or a new incarnation.
            if !["formation", "leader lost", "rack lost", "all restarted"].contains(&name) {
                let after = self.disruptions();
                let count: u64 = before.iter().filter_map(|(of, before)| Some(after.get(of)? - before)).sum();
                disruptions += count;
                if count > 0 {
                    eprintln!(
                        "{name}: {count} elections or healthy nodes declared down; longest step {longest_step:.0?}"
                    );
                }
            }
            eprintln!("{name}: done after {:.1?} of simulated time and {:.0?} of CPU", now(), thread_cpu());
            for Figure { name, ours, unit, .. } in &self.figures[printed..] {
                eprintln!("  {name}: {:.2} {unit}", ours.unwrap_or_default());
            }
        }
        self.record(
            "elections and nodes declared down without a fault",
            "events",
            disruptions as f64,
            Some(Goal::AtMost(0.0)),
        );
        self.record("largest memory of the simulation", "GiB", peak_resident_gib()?, None);
        Ok(())
    }

    fn form(&mut self) -> anyhow::Result<()> {
        self.start(0..1)?;
        self.start(1..DIRECTORY_NODES)?;
        self.wait("the groups lack members", |this| {
            let is_complete = |group: &v1::GroupStatus| {
                group.voters.len() == 3 && group.voters.len() + group.learners.len() == DIRECTORY_NODES
            };
            this.groups(0).iter().all(is_complete)
        })?;
        let took_s = self.start(DIRECTORY_NODES..self.options.nodes)?;
        self.record(format!("{} nodes started: all ready", self.options.nodes), "s", took_s, None);
        Ok(())
    }

    fn fill(&mut self) -> anyhow::Result<()> {
        hosts()[SYSTEM_PROMPT_HOSTS].iter().for_each(|host| host.change_blocks(SYSTEM_PROMPT, true));
        let listed = |this: &Self, node| this.groups(node).iter().map(|group| group.blocks).sum::<u64>();
        let mut blocks = SYSTEM_PROMPT.end;
        for host in &hosts()[..self.options.nodes] {
            let (sessions, before) = (session_blocks(host.index, self.options), blocks);
            blocks += sessions.end - sessions.start;
            host.change_blocks(sessions.clone(), true);
            host.promote_blocks(sessions.start..sessions.start + (blocks - before) / BLOCKS_PER_MEMORY_BLOCK);
            self.wait("the fill has stalled", |this| listed(this, 0) + FILL_BACKLOG_BLOCKS >= blocks)?;
        }
        self.wait("blocks are missing", |this| {
            (0..DIRECTORY_NODES).all(|node| listed(this, node) == blocks)
        })?;
        let groups: Vec<_> = self.groups(0).into_iter().filter(|group| group.group_id != 0).collect();
        let blocks = blocks as f64;
        let per_block = groups.iter().map(|group| group.memory_bytes).sum::<u64>() as f64 / blocks;
        let largest = groups.iter().map(|group| group.blocks).max().unwrap_or(0) as f64;
        self.record("blocks in the directory", "blocks", blocks, None);
        self.record("directory memory per block and copy", "bytes", per_block, None);
        let imbalance = largest * groups.len() as f64 / blocks;
        self.record("largest group against the mean", "ratio", imbalance, Some(Goal::AtMost(2.0)));
        let scaled = |copies: usize| {
            let name = format!("scaled: memory of 3 billion blocks, {copies} copies");
            Figure::new(name, "GB", per_block * SCALED_BLOCKS * copies as f64 / 1e9)
        };
        self.figures.extend([scaled(3).with_goal(Goal::AtMost(256.0)), scaled(DIRECTORY_NODES)]);
        Ok(())
    }

    fn steady_load(&mut self) -> anyhow::Result<()> {
        load().factor = 1;
        // Evictions begin after a few turns.
        self.scheduler.run_ms(3_000);
        let mut samples = self.measure_writes("steady load", 3)?;
        self.record_latency(500, &mut samples)?;
        load().has_parts = true;
        let (mut samples, _) = self.measure_load(1);
        load().has_parts = false;
        self.record_latency(4_000, &mut samples)
    }

    /// The blocks of the steady load arrive one by one, which is the worst case for announcements and reports.
    fn single_blocks(&mut self) -> anyhow::Result<()> {
        load().writes_single_blocks = true;
        self.scheduler.run_ms(1_000);
        self.measure_writes("single blocks", 1).map(drop)
    }

    /// Measures ten times the lookups, first with all cores. Then each directory node has a fraction of the processor
    /// time that it has used, so that lookups must be refused. Their doubling must not lower the rate of answers.
    fn overload(&mut self) -> anyhow::Result<()> {
        load().factor = 10;
        self.scheduler.run_ms(1_000);
        let (samples, cores) = self.measure_load(1);
        self.record_load("ten times the lookups", &samples, 1, &cores, 80.0);
        (0..DIRECTORY_NODES)
            .for_each(|node| self.scheduler.set_cores(node, cores[node] * self.options.starved_share));
        let [half, full] = [5, 10].map(|factor| {
            load().factor = factor;
            self.scheduler.run_ms(1_500);
            self.measure_load(2).0
        });
        let percent = full.lookup_ms.len() as f64 * 100.0 / half.lookup_ms.len().max(1) as f64;
        self.record(
            "starved directory nodes: goodput of ten times the lookups",
            "%",
            goodput_percent(&full),
            None,
        );
        self.record(
            "starved directory nodes: answers, against five times the lookups",
            "%",
            percent,
            Some(Goal::AtLeast(80.0)),
        );
        (0..DIRECTORY_NODES).for_each(|node| self.scheduler.set_cores(node, self.options.cores.into()));
        load().factor = 1;
        self.scheduler.run_ms(500);
        Ok(())
    }

    /// Cuts the power of a directory group's leader. Storage nodes then claim blocks, which are spread over all groups.
    fn lose_leader(&mut self) -> anyhow::Result<()> {
        let id = self.groups(0).last().map(|group| group.leader);
        let leader = hosts().iter().position(|host| host.lock().node_id.map(|id| id.0) == id);
        let leader = leader.context("the group has no leader")?;
        self.stop(leader..leader + 1);
        let (began, writers) = (now(), DIRECTORY_NODES..self.options.nodes.min(DIRECTORY_NODES + 64));
        let claims = writers.map(|node| {
            spawn_on(node, move |cluster| async move { (claim(&cluster, node as u64, "first").await, now()) })
        });
        let mut outage = Duration::ZERO;
        for claim in claims.collect::<Vec<_>>() {
            let (state, granted_at) = self.finish(claim)?;
            load().wrong += u64::from(!matches!(state, ClaimState::Granted(_)));
            outage = outage.max(granted_at - began);
        }
        let name = "leader lost: writes again, slowest writer";
        self.record(name, "ms", outage.as_secs_f64() * 1e3, Some(Goal::AtMost(1_000.0)));
        self.start(leader..leader + 1).map(drop)
    }

    fn lose_rack(&mut self) -> anyhow::Result<()> {
        let rack = self.options.nodes - self.options.rack_nodes()..self.options.nodes;
        self.stop(rack.clone());
        let took_s = self.wait("blocks of lost nodes are listed", |this| {
            rack.clone()
                .all(|node| this.count_listed(0, node, session_blocks(node, this.options).take(1)) == 0)
        })?;
        self.record(format!("rack of {} lost: blocks no longer listed", rack.len()), "s", took_s, None);
        let took_s = self.start(rack)?;
        self.record("rack back: ready, and blocks listed", "s", took_s, None);
        Ok(())
    }

    fn restart_all(&mut self) -> anyhow::Result<()> {
        self.stop(0..self.options.nodes);
        let took_s = self.start(0..self.options.nodes)?;
        self.record_scaled_time("all restarted at once: ready, and blocks listed", took_s);
        Ok(())
    }

    fn join(&mut self) -> anyhow::Result<()> {
        let joining = self.options.nodes..hosts().len();
        load().samples = LoadSamples::default();
        let took_s = self.start(joining.clone())?;
        self.record(format!("{} nodes join at once: all ready", joining.len()), "s", took_s, None);
        let goodput = goodput_percent(&load().samples);
        self.record("nodes join: goodput of lookups", "%", goodput, None);
        Ok(())
    }

    /// Stops the load, and compares the directory with the blocks that each host stores and has evicted.
    fn verify(&mut self) -> anyhow::Result<()> {
        load().factor = 0;
        self.scheduler.run_ms(2_000);
        for host in hosts() {
            let (node, stored) = (host.index, host.lock().blocks.clone());
            let turns = (0..=now().as_secs()).map(|second| turn_blocks(node, second, self.options));
            let evicted =
                turns.flatten().filter(|number| !stored.iter().any(|blocks| blocks.contains(number)));
            let count = stored.iter().map(|blocks| blocks.end - blocks.start).sum::<u64>();
            let reader = node % DIRECTORY_NODES;
            let missing = count - self.count_listed(reader, node, stored.iter().cloned().flatten()) as u64;
            let extra = self.count_listed(reader, node, evicted) as u64;
            if missing + extra > 0 {
                eprintln!(
                    "n{reader} lacks {missing} blocks of n{node}, and lists {extra} that are not stored"
                );
            }
            load().wrong += missing + extra;
        }
        Ok(())
    }

    /// Runs the current load. Returns its samples, and the cores that each directory node has used.
    fn measure_load(&mut self, seconds: u32) -> (LoadSamples, [f64; DIRECTORY_NODES]) {
        load().samples = LoadSamples::default();
        let before: [Duration; DIRECTORY_NODES] = from_fn(|node| self.scheduler.cpu(node));
        self.scheduler.run_ms(seconds as usize * 1_000);
        let cores = from_fn(|node| ((self.scheduler.cpu(node) - before[node]) / seconds).as_secs_f64());
        (std::mem::take(&mut load().samples), cores)
    }

    /// Runs the current load, and records its traffic and how soon new blocks are visible.
    fn measure_writes(&mut self, name: &str, seconds: u32) -> anyhow::Result<LoadSamples> {
        let sent = |node: usize| hosts()[node].sent_bytes.swap(0, Ordering::Relaxed);
        let busiest_sender_bytes = || (0..DIRECTORY_NODES).map(sent).max().unwrap_or(0);
        busiest_sender_bytes();
        load().measures_visibility = true;
        let (mut samples, cores) = self.measure_load(seconds);
        let gigabits = busiest_sender_bytes() as f64 * 8e-9 / f64::from(seconds);
        load().measures_visibility = false;
        load().writes_single_blocks = false;
        // Slow probes end after the phase.
        self.scheduler.run_ms(1_000);
        samples.visible_ms.append(&mut load().samples.visible_ms);
        let visible_ms = percentile(&mut samples.visible_ms, 0.99)?;
        self.record_load(name, &samples, seconds, &cores, 99.0);
        self.record(
            format!("{name}: sent by the busiest leader"),
            "Gbit/s",
            gigabits,
            Some(Goal::AtMost(1.0)),
        );
        self.record(
            format!("{name}: new block visible on another node, p99"),
            "ms",
            visible_ms,
            Some(Goal::AtMost(100.0)),
        );
        Ok(samples)
    }

    fn record_load(
        &mut self,
        name: &str,
        samples: &LoadSamples,
        seconds: u32,
        cores: &[f64],
        goodput_goal: f64,
    ) {
        self.record(
            format!("{name}: lookups offered"),
            "1/s",
            samples.lookups as f64 / f64::from(seconds),
            None,
        );
        self.record(
            format!("{name}: goodput"),
            "%",
            goodput_percent(samples),
            Some(Goal::AtLeast(goodput_goal)),
        );
        self.record(
            format!("{name}: CPU of the busiest directory node"),
            "cores",
            cores.iter().copied().fold(0.0, f64::max),
            None,
        );
    }

    fn record_latency(&mut self, keys: usize, samples: &mut LoadSamples) -> anyhow::Result<()> {
        let goal = Goal::AtMost(2.0 + 2.0 * LATENCY.as_secs_f64() * 1e3);
        for (name, share) in [("p50", 0.5), ("p99", 0.99)] {
            let name = format!("lookup of {keys} keys from a storage node, with network, {name}");
            self.record(name, "ms", percentile(&mut samples.lookup_ms, share)?, Some(goal));
        }
        Ok(())
    }

    /// Records a duration that grows with the directory, and extrapolates it as if it had no fixed part.
    fn record_scaled_time(&mut self, name: &str, seconds: f64) {
        self.record(name, "s", seconds, None);
        let minutes = seconds * SCALED_BLOCKS / self.options.blocks as f64 / 60.0;
        self.figures.push(Figure::new(format!("scaled: {name}, 3 billion blocks"), "min", minutes));
    }

    /// Starts hosts at the same time. Returns the seconds until they are ready and their blocks are listed.
    fn start(&mut self, mut nodes: Range<usize>) -> anyhow::Result<f64> {
        for node in nodes.clone() {
            self.scheduler.power_on(node)?;
            hosts()[node].boot(self.options, crate::load::start_load);
        }
        let result = self.wait("a node has not recovered", |this| {
            nodes.start = nodes.clone().find(|node| !this.has_recovered(*node)).unwrap_or(nodes.end);
            nodes.start == nodes.end
        });
        result.with_context(|| {
            format!("n{}: {:?}", nodes.start, self.read(nodes.start, Cluster::not_ready_reason))
        })
    }

    fn stop(&mut self, nodes: Range<usize>) {
        for node in nodes {
            self.scheduler.inspect(node, || {
                hosts()[node].crash();
                Some(())
            });
            self.scheduler.power_off(node);
        }
    }

    fn has_recovered(&self, node: usize) -> bool {
        let sessions = session_blocks(node, self.options);
        let is_filled = hosts()[node].lock().blocks.contains(&sessions);
        let sample = sessions.take(if is_filled { SAMPLE_BLOCKS } else { 0 });
        self.read(node, Cluster::is_ready) == Some(true)
            && self.count_listed(0, node, sample.clone()) == sample.count()
    }

    /// Counts the blocks that the directory node `reader` lists on `node`. If `node` runs, only replicas of its current
    /// incarnation count.
    fn count_listed(&self, reader: usize, node: usize, numbers: impl Iterator<Item = u64>) -> usize {
        let id = hosts()[node].lock().node_id;
        let incarnation = self.read(node, Cluster::incarnation);
        let is_own = |replica: &ReplicaLocation| {
            Some(replica.node) == id && incarnation.is_none_or(|current| current == Some(replica.incarnation))
        };
        let keys: Vec<BlockKey> = numbers.map(block_key).collect();
        let found = self.read(reader, |cluster| cluster.lookup(NamespaceId::DEFAULT, &keys));
        found.map_or(0, |found| found.replicas.iter().filter(|replicas| replicas.iter().any(is_own)).count())
    }

    /// The term of each group and the incarnation of each node.
    fn disruptions(&self) -> BTreeMap<String, u64> {
        let terms = self.groups(0).into_iter().map(|group| (group.group_id.to_string(), group.term));
        let nodes = self.read(0, Cluster::nodes).unwrap_or_default();
        terms.chain(nodes.into_iter().map(|node| (node.name, node.incarnation))).collect()
    }

    fn groups(&self, node: usize) -> Vec<v1::GroupStatus> {
        self.read(node, Cluster::groups).unwrap_or_default()
    }

    fn read<T>(&self, node: usize, read: impl FnOnce(&Cluster) -> T) -> Option<T> {
        self.scheduler.inspect(node, || hosts()[node].cluster().as_ref().map(read))
    }

    /// Runs the simulation until a task of [`spawn_on`] has ended.
    fn finish<T>(&mut self, mut task: oneshot::Receiver<T>) -> anyhow::Result<T> {
        self.wait("a call has not returned", |_| !task.is_empty())?;
        Ok(task.try_recv()?)
    }

    /// Runs the simulation until `is_done` returns true. Returns the simulated seconds.
    fn wait(&mut self, problem: &str, mut is_done: impl FnMut(&Self) -> bool) -> anyhow::Result<f64> {
        let began = now();
        while !is_done(self) {
            ensure!(now() < began + TIMEOUT, "{problem} after {TIMEOUT:?}");
            if let Some((node, error)) =
                hosts().iter().find_map(|host| Some((host.index, host.lock().error.take()?)))
            {
                bail!("n{node} has stopped: {error}");
            }
            self.scheduler.run_ms(POLL_MS);
        }
        Ok((now() - began).as_secs_f64())
    }

    fn record(&mut self, name: impl std::fmt::Display, unit: &str, value: f64, goal: Option<Goal>) {
        let figure = Figure::new(format!("measured: {name}"), unit, value);
        self.figures.push(goal.into_iter().fold(figure, Figure::with_goal));
    }
}

/// Starts a task on a running node, and returns the receiver of its result.
fn spawn_on<F>(node: usize, task: impl FnOnce(Cluster) -> F) -> oneshot::Receiver<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    let (sender, result) = oneshot::channel();
    let task = task(hosts()[node].cluster().expect("the scenario has started the node"));
    post(node, now(), move || drop(tokio::spawn(async move { sender.send(task.await).is_ok() })));
    result
}

/// Claims a block that is not stored. The call is repeated until it is acknowledged.
async fn claim(cluster: &Cluster, number: u64, claimant: &'static str) -> ClaimState {
    let key = block_key(FIRST_CLAIMED + number);
    loop {
        let deadline = Instant::now() + Duration::from_millis(200);
        match cluster.claim(NamespaceId::DEFAULT, key, claimant.into(), CLAIM_TTL_MS, deadline).await {
            Ok(result) => return result.state,
            Err(_) => sleep(Duration::from_millis(10)).await,
        }
    }
}

/// Returns the share of lookups with a complete answer in time.
fn goodput_percent(samples: &LoadSamples) -> f64 {
    samples.lookup_ms.len() as f64 * 100.0 / samples.lookups.max(1) as f64
}

/// Returns a percentile by the nearest-rank method.
fn percentile(values: &mut [f64], share: f64) -> anyhow::Result<f64> {
    values.sort_by(f64::total_cmp);
    let rank = (values.len() as f64 * share).ceil() as usize;
    values.get(rank.saturating_sub(1)).copied().context("no call has succeeded")
}

fn peak_resident_gib() -> anyhow::Result<f64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    Ok(kib.context("/proc/self/status has no VmHWM")?.trim().parse::<f64>()? / f64::from(1 << 20))
}
