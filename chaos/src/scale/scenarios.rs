//! The benchmark phases, which run in sequence on one cluster, and their results.

use std::array::from_fn;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use hearth_cluster::{ClaimState, Cluster};
use hearth_proto::{BlockKey, GroupId, NamespaceId, NodeId, v1};
use hearth_workload::{Figure, Goal};
use tokio::sync::oneshot;

use crate::Options;
use crate::host::{block_key, hosts};
use crate::load::{
    PROMPT_BLOCKS, RANK_BLOCKS, SYSTEM_PROMPT, SYSTEM_PROMPT_HOSTS, VISIBLE_TIMEOUT, WorkloadSamples, load,
    session_blocks, start_load, turn_blocks,
};
use crate::network::LATENCY;
use crate::scheduler::{DIRECTORY_NODES, Scheduler, now, post_task, sleep, thread_cpu};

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
/// Lifetime of claims. None expires while a scenario waits for the others.
const CLAIM_TTL_MS: u64 = TIMEOUT.as_millis() as u64;
/// Timeout of one attempt to claim a block, because a leader without power does not respond.
const CLAIM_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(200);
/// Pause between two attempts to claim a block. It is short, because it adds to the measured time without writes.
const CLAIM_RETRY_PAUSE: Duration = Duration::from_millis(10);
/// Claimed block numbers start here, above all stored block numbers.
const FIRST_CLAIMED: u64 = 1 << 62;
/// Largest number of storage nodes that claim a block after the loss of a leader.
const CLAIMING_NODES_MAX: usize = 64;

/// One phase of the benchmark.
struct Phase {
    name: &'static str,
    run: fn(&mut Scenarios) -> anyhow::Result<()>,
    /// Whether elections and new incarnations are expected. Only the formation and power cuts are a reason for them.
    may_disrupt: bool,
}

const PHASES: [Phase; 10] = [
    Phase { name: "formation", run: Scenarios::form, may_disrupt: true },
    Phase { name: "fill", run: Scenarios::fill, may_disrupt: false },
    Phase { name: "steady load", run: Scenarios::steady_load, may_disrupt: false },
    Phase { name: "single blocks", run: Scenarios::single_blocks, may_disrupt: false },
    Phase { name: "ten times the lookups", run: Scenarios::overload, may_disrupt: false },
    Phase { name: "leader lost", run: Scenarios::lose_leader, may_disrupt: true },
    Phase { name: "rack lost", run: Scenarios::lose_rack, may_disrupt: true },
    Phase { name: "all restarted", run: Scenarios::restart_all, may_disrupt: true },
    Phase { name: "nodes join", run: Scenarios::join, may_disrupt: false },
    Phase { name: "verification", run: Scenarios::verify, may_disrupt: false },
];

/// The results of running the current load for some time.
struct MeasuredWorkload {
    seconds: u32,
    samples: WorkloadSamples,
    /// The mean number of cores that each directory node has used.
    cores: [f64; DIRECTORY_NODES],
}

/// The response to a claim, and the simulated time at which it arrived.
struct ClaimResponse {
    state: ClaimState,
    answered_at: Duration,
}

/// The simulated cluster, and the results so far.
pub(crate) struct Scenarios {
    scheduler: Scheduler,
    options: Options,
    pub(crate) figures: Vec<Figure>,
}

impl Scenarios {
    pub(crate) fn new(options: Options) -> Self {
        Self { scheduler: Scheduler::new(hosts().len(), options.cores), options, figures: Vec::new() }
    }

    /// Runs all phases in order, and collects their results in `figures`. Fails at the first phase that does not reach its
    /// end.
    pub(crate) fn run(&mut self) -> anyhow::Result<()> {
        let mut disruptions = 0;
        for phase in &PHASES {
            disruptions += self.run_phase(phase)?;
        }

        let name = "elections and nodes declared down without a fault";
        self.record_with_goal(name, "events", disruptions as f64, Goal::AtMost(0.0));
        self.record("largest memory of the simulation", "GiB", peak_resident_gib()?);
        Ok(())
    }

    /// Runs a phase and prints its results. Returns how many elections and new incarnations of nodes have occurred in it, or
    /// 0 for a phase in which they are expected.
    fn run_phase(&mut self, phase: &Phase) -> anyhow::Result<u64> {
        let name = phase.name;
        let counters_before = self.terms_and_incarnations();
        let first_figure = self.figures.len();
        (phase.run)(self).context(name)?;

        let longest_step = std::mem::take(&mut self.scheduler.longest_step);
        let disruptions = if phase.may_disrupt { 0 } else { self.count_disruptions_since(&counters_before) };
        if disruptions > 0 {
            eprintln!(
                "{name}: {disruptions} elections or healthy nodes declared down; longest step {longest_step:.0?}"
            );
        }
        eprintln!("{name}: done after {:.1?} of simulated time and {:.0?} of CPU", now(), thread_cpu());
        for figure in &self.figures[first_figure..] {
            eprintln!("  {}: {:.2} {}", figure.name, figure.ours.unwrap_or_default(), figure.unit);
        }
        Ok(disruptions)
    }

    /// Starts the first node, then the other directory nodes, and then all storage nodes concurrently.
    fn form(&mut self) -> anyhow::Result<()> {
        self.start(0..1)?;
        self.start(1..DIRECTORY_NODES)?;
        self.wait("the groups lack members", |this| this.groups(0).iter().all(has_all_members))?;

        let took_s = self.start(DIRECTORY_NODES..self.options.nodes)?;
        self.record(format!("{} nodes started: all ready", self.options.nodes), "s", took_s);
        Ok(())
    }

    /// Stores the system prompt and the sessions of all hosts, and waits until every directory node has them.
    fn fill(&mut self) -> anyhow::Result<()> {
        for host in &hosts()[SYSTEM_PROMPT_HOSTS] {
            host.store_blocks(SYSTEM_PROMPT);
        }

        let mut stored_blocks = SYSTEM_PROMPT.end;
        for host in &hosts()[..self.options.nodes] {
            let sessions = session_blocks(host.index, self.options);
            let block_count = sessions.end - sessions.start;
            let in_memory = sessions.start..sessions.start + block_count / BLOCKS_PER_MEMORY_BLOCK;
            host.store_blocks(sessions);
            host.promote_blocks(in_memory);
            stored_blocks += block_count;
            self.wait("the fill has stalled", |this| {
                this.directory_blocks(0) + FILL_BACKLOG_BLOCKS >= stored_blocks
            })?;
        }
        self.wait("blocks are missing", |this| {
            (0..DIRECTORY_NODES).all(|node| this.directory_blocks(node) == stored_blocks)
        })?;

        self.record_directory_size(stored_blocks as f64);
        Ok(())
    }

    /// Records the memory per block of the first node's directory, which has `blocks` blocks, and how evenly its groups
    /// share them. Also extrapolates the memory to [`SCALED_BLOCKS`].
    fn record_directory_size(&mut self, blocks: f64) {
        let mut groups = self.groups(0);
        groups.retain(|group| group.group_id != GroupId::CONTROL.0);
        let memory_bytes: u64 = groups.iter().map(|group| group.memory_bytes).sum();
        let bytes_per_block = memory_bytes as f64 / blocks;
        self.record("blocks in the directory", "blocks", blocks);
        self.record("directory memory per block and copy", "bytes", bytes_per_block);

        let largest_group_blocks = groups.iter().map(|group| group.blocks).max().unwrap_or(0);
        let imbalance = largest_group_blocks as f64 * groups.len() as f64 / blocks;
        self.record_with_goal("largest group against the mean", "ratio", imbalance, Goal::AtMost(2.0));

        self.figures.push(scaled_memory(bytes_per_block, 3).with_goal(Goal::AtMost(256.0)));
        self.figures.push(scaled_memory(bytes_per_block, DIRECTORY_NODES));
    }

    /// Measures the normal load, and the latency of the lookups of ranks and of schedulers.
    fn steady_load(&mut self) -> anyhow::Result<()> {
        load().factor = 1;
        // Evictions start after a few turns.
        self.scheduler.run_ms(3_000);
        let samples = self.measure_writes("steady load", 3)?;
        self.record_latency(RANK_BLOCKS, &samples)?;
        self.record_latency(PROMPT_BLOCKS, &samples)
    }

    /// Measures the steady load while hosts store their blocks one by one, which is the worst case for announcements and
    /// reports.
    fn single_blocks(&mut self) -> anyhow::Result<()> {
        load().writes_single_blocks = true;
        // Each host changes over with its next turn.
        self.scheduler.run_ms(1_000);
        self.measure_writes("single blocks", 1)?;
        Ok(())
    }

    /// Measures ten times the normal rate of lookups with all cores. Then limits each directory node to a share of the
    /// processor time that it has used, so that it must refuse lookups, and compares five with ten times the rate: the higher
    /// load must not lower the response rate. Restores the cores and the load at the end.
    fn overload(&mut self) -> anyhow::Result<()> {
        load().factor = 10;
        self.scheduler.run_ms(self.pause_ms_max(1));
        let with_all_cores = self.measure_load(1);
        self.record_load("ten times the lookups", &with_all_cores, Goal::AtLeast(80.0));

        for (node, used_cores) in with_all_cores.cores.iter().enumerate() {
            self.scheduler.set_cores(node, used_cores * self.options.starved_share);
        }
        let half_load = self.measure_lookups_at(5);
        let full_load = self.measure_lookups_at(10);
        let name = "starved directory nodes: goodput of ten times the lookups";
        self.record(name, "%", goodput_percent(&full_load));
        let answers_percent =
            full_load.lookup_ms.len() as f64 * 100.0 / half_load.lookup_ms.len().max(1) as f64;
        let name = "starved directory nodes: answers, against five times the lookups";
        self.record_with_goal(name, "%", answers_percent, Goal::AtLeast(80.0));

        for node in 0..DIRECTORY_NODES {
            self.scheduler.set_cores(node, self.options.cores.into());
        }
        load().factor = 1;
        self.scheduler.run_ms(500);
        Ok(())
    }

    /// Returns the longest pause between two turns of a host at `factor` times the normal rate. A new rate applies after it.
    fn pause_ms_max(&self, factor: u64) -> usize {
        (120_000 / (self.options.turns_per_minute * factor)) as usize
    }

    /// Sets the rate of lookups to `factor` times the normal one, lets the cluster settle, and returns the next samples.
    fn measure_lookups_at(&mut self, factor: u32) -> WorkloadSamples {
        load().factor = factor;
        self.scheduler.run_ms(self.pause_ms_max(5).max(1_500));
        self.measure_load(2).samples
    }

    /// Cuts the power of a directory group's leader, and records the time until storage nodes have each been granted a
    /// claim. Their blocks are spread over all groups, so the slowest claim shows the time without writes. Then restarts
    /// the leader's host.
    fn lose_leader(&mut self) -> anyhow::Result<()> {
        let leader_id = self.groups(0).last().map(|group| NodeId(group.leader));
        let leader = hosts().iter().position(|host| host.lock().node_id == leader_id);
        let leader = leader.context("the group has no leader")?;
        self.stop(leader..leader + 1);

        let began = now();
        let claiming_nodes = DIRECTORY_NODES..self.options.nodes.min(DIRECTORY_NODES + CLAIMING_NODES_MAX);
        let mut pending_claims = Vec::new();
        for node in claiming_nodes {
            pending_claims.push(start_claim(node));
        }

        let mut outage = Duration::ZERO;
        for mut pending in pending_claims {
            self.wait("a call has not returned", |_| !pending.is_empty())?;
            let claim = pending.try_recv()?;
            if !matches!(claim.state, ClaimState::Granted(_)) {
                load().wrong += 1;
            }
            outage = outage.max(claim.answered_at - began);
        }
        let name = "leader lost: writes again, slowest writer";
        self.record_with_goal(name, "ms", outage.as_secs_f64() * 1e3, Goal::AtMost(1_000.0));

        self.start(leader..leader + 1)?;
        Ok(())
    }

    /// Cuts the power of the last rack, and records the time until lookups no longer list its blocks. Then restores the
    /// power, and records the time until the rack has recovered.
    fn lose_rack(&mut self) -> anyhow::Result<()> {
        let rack = self.options.nodes - self.options.rack_nodes()..self.options.nodes;
        self.stop(rack.clone());
        let took_s = self.wait("blocks of lost nodes are listed", |this| {
            rack.clone().all(|node| !this.is_first_block_listed(node))
        })?;
        self.record(format!("rack of {} lost: blocks no longer listed", rack.len()), "s", took_s);

        let took_s = self.start(rack)?;
        self.record("rack back: ready, and blocks listed", "s", took_s);
        Ok(())
    }

    /// Cuts the power of all running hosts, restarts them concurrently, and records the time until they are ready and their
    /// blocks are listed.
    fn restart_all(&mut self) -> anyhow::Result<()> {
        self.stop(0..self.options.nodes);
        let took_s = self.start(0..self.options.nodes)?;
        self.record_scaled_time("all restarted at once: ready, and blocks listed", took_s);
        Ok(())
    }

    /// Concurrently starts all hosts that have not run yet, under load. Records the time until they are ready, and the share
    /// of lookups that succeed meanwhile.
    fn join(&mut self) -> anyhow::Result<()> {
        let joining = self.options.nodes..hosts().len();
        load().samples = WorkloadSamples::default();
        let took_s = self.start(joining.clone())?;
        self.record(format!("{} nodes join at once: all ready", joining.len()), "s", took_s);
        let goodput = goodput_percent(&load().samples);
        self.record("nodes join: goodput of lookups", "%", goodput);
        Ok(())
    }

    /// Stops the load, and compares the directory with the blocks that each host stores and has evicted. Counts each
    /// difference as a wrong answer.
    fn verify(&mut self) -> anyhow::Result<()> {
        load().factor = 0;
        // The last changes need time to reach the directory.
        self.scheduler.run_ms(2_000);
        for node in 0..hosts().len() {
            let wrong_blocks = self.count_wrong_blocks(node);
            load().wrong += wrong_blocks;
        }
        Ok(())
    }

    /// Returns how many blocks of the host `node` the directory has wrong: stored blocks that it is missing, and blocks of
    /// turns that it lists although they are not stored. Asks one directory node, which depends on `node`.
    fn count_wrong_blocks(&self, node: usize) -> u64 {
        let reader = node % DIRECTORY_NODES;
        let stored = hosts()[node].lock().blocks.clone();

        let stored_count: u64 = stored.iter().map(|blocks| blocks.end - blocks.start).sum();
        let listed_count = self.count_listed(reader, node, stored.iter().cloned().flatten()) as u64;
        let missing = stored_count - listed_count;

        let all_turns = (0..=now().as_secs()).flat_map(|second| turn_blocks(node, second, self.options));
        let not_stored = all_turns.filter(|number| !stored.iter().any(|blocks| blocks.contains(number)));
        let extra = self.count_listed(reader, node, not_stored) as u64;

        if missing + extra > 0 {
            eprintln!("n{reader} lacks {missing} blocks of n{node}, and lists {extra} that are not stored");
        }
        missing + extra
    }

    /// Runs the current load for `seconds` of simulated time, and returns the samples and the directory nodes' use of cores
    /// in that time. Discards earlier samples.
    fn measure_load(&mut self, seconds: u32) -> MeasuredWorkload {
        load().samples = WorkloadSamples::default();
        let cpu_before: [Duration; DIRECTORY_NODES] = from_fn(|node| self.scheduler.cpu(node));
        self.scheduler.run_ms(seconds as usize * 1_000);

        let cores = from_fn(|node| {
            let used_cpu = self.scheduler.cpu(node) - cpu_before[node];
            (used_cpu / seconds).as_secs_f64()
        });
        let samples = std::mem::take(&mut load().samples);
        MeasuredWorkload { seconds, samples, cores }
    }

    /// Runs the current load for `seconds`, and records under `name` its lookups, the traffic of the busiest directory
    /// node, and how soon new blocks are visible on other nodes. Returns the samples. Hosts write whole turns afterwards,
    /// also if they wrote single blocks before.
    fn measure_writes(&mut self, name: &str, seconds: u32) -> anyhow::Result<WorkloadSamples> {
        reset_sent_bytes();
        load().measures_visibility = true;
        let mut measured = self.measure_load(seconds);
        let gigabits_per_s = busiest_sender_bytes() as f64 * 8e-9 / f64::from(seconds);
        load().measures_visibility = false;
        load().writes_single_blocks = false;

        // Slow probes end after the phase.
        self.scheduler.run_ms(VISIBLE_TIMEOUT.as_millis() as usize);
        measured.samples.visible_ms.append(&mut load().samples.visible_ms);
        let visible_ms = percentile(&mut measured.samples.visible_ms, 0.99)?;

        self.record_load(name, &measured, Goal::AtLeast(99.0));
        let traffic_name = format!("{name}: sent by the busiest leader");
        self.record_with_goal(traffic_name, "Gbit/s", gigabits_per_s, Goal::AtMost(1.0));
        let visibility_name = format!("{name}: new block visible on another node, p99");
        self.record_with_goal(visibility_name, "ms", visible_ms, Goal::AtMost(100.0));
        Ok(measured.samples)
    }

    /// Records the rate of lookups, their goodput, and the processor time of the busiest directory node.
    fn record_load(&mut self, name: &str, measured: &MeasuredWorkload, goodput_goal: Goal) {
        let lookups_per_s = measured.samples.lookups as f64 / f64::from(measured.seconds);
        let busiest_cores = measured.cores.iter().copied().fold(0.0, f64::max);
        self.record(format!("{name}: lookups offered"), "1/s", lookups_per_s);
        self.record_with_goal(
            format!("{name}: goodput"),
            "%",
            goodput_percent(&measured.samples),
            goodput_goal,
        );
        self.record(format!("{name}: CPU of the busiest directory node"), "cores", busiest_cores);
    }

    /// Records the median and the 99th percentile of lookups that have `keys` keys each.
    fn record_latency(&mut self, keys: u64, samples: &WorkloadSamples) -> anyhow::Result<()> {
        let round_trip_ms = 2.0 * LATENCY.as_secs_f64() * 1e3;
        let goal = Goal::AtMost(2.0 + round_trip_ms);
        let of_length = samples.lookup_ms.iter().filter(|(key_count, _)| *key_count == keys);
        let mut lookup_ms: Vec<f64> = of_length.map(|(_, latency_ms)| *latency_ms).collect();
        for (label, share) in [("p50", 0.5), ("p99", 0.99)] {
            let name = format!("lookup of {keys} keys from a storage node, with network, {label}");
            let latency_ms = percentile(&mut lookup_ms, share)?;
            self.record_with_goal(name, "ms", latency_ms, goal);
        }
        Ok(())
    }

    /// Records a duration that grows with the size of the directory, and its linear extrapolation to [`SCALED_BLOCKS`].
    fn record_scaled_time(&mut self, name: &str, seconds: f64) {
        self.record(name, "s", seconds);
        let minutes = seconds * SCALED_BLOCKS / self.options.blocks as f64 / 60.0;
        self.figures.push(Figure::new(format!("scaled: {name}, 3 billion blocks"), "min", minutes));
    }

    /// Powers on the hosts `nodes` at the same time, and runs the simulation until they are ready and their blocks are
    /// listed. Returns the simulated seconds that this took.
    fn start(&mut self, nodes: Range<usize>) -> anyhow::Result<f64> {
        for node in nodes.clone() {
            self.scheduler.power_on(node)?;
            hosts()[node].boot(self.options, start_load);
        }

        let began = now();
        for node in nodes {
            while !self.has_recovered(node) {
                let waited = self.continue_wait("a node has not recovered", began);
                waited
                    .with_context(|| format!("n{node}: {:?}", self.read(node, Cluster::not_ready_reason)))?;
            }
        }
        Ok((now() - began).as_secs_f64())
    }

    /// Cuts the power of hosts.
    fn stop(&mut self, nodes: Range<usize>) {
        for node in nodes {
            self.scheduler.inspect(node, || hosts()[node].crash());
            self.scheduler.power_off(node);
        }
    }

    /// Whether a node is ready, and the first directory node lists a sample of the blocks that the node has stored in the
    /// fill phase. A node without such blocks only has to be ready.
    fn has_recovered(&self, node: usize) -> bool {
        if self.read(node, Cluster::is_ready) != Some(true) {
            return false;
        }
        let sessions = session_blocks(node, self.options);
        let is_filled = hosts()[node].lock().blocks.contains(&sessions);
        if !is_filled {
            return true;
        }
        let sample = sessions.take(SAMPLE_BLOCKS);
        self.count_listed(0, node, sample.clone()) == sample.count()
    }

    /// Whether the first directory node lists the first block of the sessions of `node`.
    fn is_first_block_listed(&self, node: usize) -> bool {
        let first_block = session_blocks(node, self.options).take(1);
        self.count_listed(0, node, first_block) > 0
    }

    /// Counts the blocks among `numbers` for which the directory node `reader` lists a replica on `node`. If `node` runs,
    /// only replicas of its current incarnation count.
    fn count_listed(&self, reader: usize, node: usize, numbers: impl Iterator<Item = u64>) -> usize {
        let node_id = hosts()[node].lock().node_id;
        let is_running = hosts()[node].lock().cluster.is_some();
        let incarnation = self.read(node, Cluster::incarnation).flatten();

        let keys: Vec<BlockKey> = numbers.map(block_key).collect();
        let Some(answer) = self.read(reader, |cluster| cluster.lookup(NamespaceId::DEFAULT, &keys)) else {
            return 0;
        };

        let mut count = 0;
        for replicas in answer.replicas.iter() {
            let mut on_node = replicas.iter().filter(|replica| Some(replica.node) == node_id);
            if on_node.any(|replica| !is_running || Some(replica.incarnation) == incarnation) {
                count += 1;
            }
        }
        count
    }

    /// Returns the number of blocks in a node's copy of the directory.
    fn directory_blocks(&self, node: usize) -> u64 {
        self.groups(node).iter().map(|group| group.blocks).sum()
    }

    /// Returns the term of each group by its id, and the incarnation of each node by its name, according to the first node.
    /// An election increases a term, and a new registration increases an incarnation.
    fn terms_and_incarnations(&self) -> BTreeMap<String, u64> {
        let mut counters = BTreeMap::new();
        for group in self.groups(0) {
            counters.insert(group.group_id.to_string(), group.term);
        }
        for node in self.read(0, Cluster::nodes).unwrap_or_default() {
            counters.insert(node.name, node.incarnation);
        }
        counters
    }

    /// Returns the number of elections and new registrations since `counters_before` was read from
    /// [`Self::terms_and_incarnations`]. Nodes that have joined since then do not count.
    fn count_disruptions_since(&self, counters_before: &BTreeMap<String, u64>) -> u64 {
        let counters_now = self.terms_and_incarnations();
        let mut disruptions = 0;
        for (name, value_before) in counters_before {
            if let Some(value_now) = counters_now.get(name) {
                disruptions += value_now - value_before;
            }
        }
        disruptions
    }

    fn groups(&self, node: usize) -> Vec<v1::GroupStatus> {
        self.read(node, Cluster::groups).unwrap_or_default()
    }

    /// Calls `read` with the member of a node, without charging the node any processor time. Returns `None` if the member
    /// is not running.
    fn read<T>(&self, node: usize, read: impl FnOnce(&Cluster) -> T) -> Option<T> {
        let cluster = hosts()[node].cluster()?;
        self.scheduler.inspect(node, move || read(&cluster))
    }

    /// Runs the simulation until `is_done` returns true, and returns the simulated seconds that this took. Fails with
    /// `problem` after [`TIMEOUT`], and also if a member has ended.
    fn wait(&mut self, problem: &str, is_done: impl Fn(&Self) -> bool) -> anyhow::Result<f64> {
        let began = now();
        while !is_done(self) {
            self.continue_wait(problem, began)?;
        }
        Ok((now() - began).as_secs_f64())
    }

    /// Runs the simulation for [`POLL_MS`], as one round of a wait. Fails with `problem` if [`TIMEOUT`] has passed since
    /// `began`, and also if a member has ended.
    fn continue_wait(&mut self, problem: &str, began: Duration) -> anyhow::Result<()> {
        ensure!(now() < began + TIMEOUT, "{problem} after {TIMEOUT:?}");
        for host in hosts() {
            if let Some(error) = host.lock().error.take() {
                bail!("n{} has stopped: {error}", host.index);
            }
        }
        self.scheduler.run_ms(POLL_MS);
        Ok(())
    }

    fn record(&mut self, name: impl Display, unit: &str, value: f64) {
        self.figures.push(measured_figure(name, unit, value));
    }

    fn record_with_goal(&mut self, name: impl Display, unit: &str, value: f64, goal: Goal) {
        self.figures.push(measured_figure(name, unit, value).with_goal(goal));
    }
}

fn measured_figure(name: impl Display, unit: &str, value: f64) -> Figure {
    Figure::new(format!("measured: {name}"), unit, value)
}

/// Returns the memory that `copies` copies of a directory with [`SCALED_BLOCKS`] would need.
fn scaled_memory(bytes_per_block: f64, copies: usize) -> Figure {
    let name = format!("scaled: memory of 3 billion blocks, {copies} copies");
    Figure::new(name, "GB", bytes_per_block * SCALED_BLOCKS * copies as f64 / 1e9)
}

/// Whether a group has three voters, and the other directory nodes as learners.
fn has_all_members(group: &v1::GroupStatus) -> bool {
    group.voters.len() == 3 && group.voters.len() + group.learners.len() == DIRECTORY_NODES
}

fn reset_sent_bytes() {
    for host in &hosts()[..DIRECTORY_NODES] {
        host.sent_bytes.store(0, Ordering::Relaxed);
    }
}

/// Returns the most bytes that a directory node has sent since [`reset_sent_bytes`].
fn busiest_sender_bytes() -> u64 {
    let sent_bytes = hosts()[..DIRECTORY_NODES].iter().map(|host| host.sent_bytes.load(Ordering::Relaxed));
    sent_bytes.max().unwrap_or(0)
}

/// Schedules a task on a running node that claims a block which no other node claims. Returns immediately, with a receiver
/// for the response.
fn start_claim(node: usize) -> oneshot::Receiver<ClaimResponse> {
    let cluster = hosts()[node].cluster().expect("the scenario has started the node");
    let (sender, receiver) = oneshot::channel();
    post_task(node, async move {
        let state = claim(&cluster, node as u64, "first").await;
        // The receiver is gone if the scenario has failed.
        let _unread = sender.send(ClaimResponse { state, answered_at: now() });
    });
    receiver
}

/// Claims the block `number` after [`FIRST_CLAIMED`], which is never stored, and returns the cluster's decision. Repeats
/// the call until there is one.
async fn claim(cluster: &Cluster, number: u64, claimant: &'static str) -> ClaimState {
    let key = block_key(FIRST_CLAIMED + number);
    loop {
        let deadline = Instant::now() + CLAIM_ATTEMPT_TIMEOUT;
        match cluster.claim(NamespaceId::DEFAULT, key, claimant.into(), CLAIM_TTL_MS, deadline).await {
            Ok(result) => return result.state,
            Err(_) => sleep(CLAIM_RETRY_PAUSE).await,
        }
    }
}

/// Returns the share of lookups with a complete response in time.
fn goodput_percent(samples: &WorkloadSamples) -> f64 {
    samples.lookup_ms.len() as f64 * 100.0 / samples.lookups.max(1) as f64
}

/// Sorts `values`, and returns the percentile `share`, from 0 to 1, by the nearest-rank method. Fails if there are no
/// values.
fn percentile(values: &mut [f64], share: f64) -> anyhow::Result<f64> {
    values.sort_by(f64::total_cmp);
    let rank = (values.len() as f64 * share).ceil() as usize;
    values.get(rank.saturating_sub(1)).copied().context("no call has succeeded")
}

/// Returns the largest resident memory that this process has had.
fn peak_resident_gib() -> anyhow::Result<f64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let value = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    let value = value.context("/proc/self/status has no VmHWM")?;
    let peak_kib: f64 = value.trim().parse()?;
    Ok(peak_kib / f64::from(1 << 20))
}
