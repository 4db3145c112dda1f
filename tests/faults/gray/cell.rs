//! One cell of the matrix: one fault on the host with one role, from its start to the recovery.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use futures::future::join_all;
use hearth_client::{Chain, PutOptions, PutResult};
use hearth_harness::blocks::{blocks, chain, get_all};
use hearth_harness::{TIMEOUT, TestCluster};
use hearth_proto::{NodeId, v1};

use super::faults::{GrayFault, Ports};
use super::hosts::Hosts;

/// Five directory nodes and a storage node.
const HOST_COUNT: usize = 6;
const STORAGE_HOST: usize = 5;
const PROMPT_BLOCKS: usize = 256;
const BLOCK_BYTES: usize = 512;
/// Deadline of an engine's calls.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const ROUND_PAUSE: Duration = Duration::from_millis(500);
/// Elections per group that a fault and its end may cause. A transfer is one, and a split vote another.
const ELECTIONS_MAX: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    ControlLeader,
    DirectoryLeader,
    Router,
    /// The directory node that the storage node follows.
    Followed,
    Voter,
    StorageNode,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Cell(pub(super) Role, pub(super) GrayFault, pub(super) Ports);

/// Times from the start of the fault.
#[derive(Debug, Default)]
pub(super) struct CellTimes {
    /// The end of the last round in which the healthy hosts did not share; zero if there was none.
    pub(super) outage: Duration,
    /// Why that round has failed.
    pub(super) last_failure: String,
    /// The first run of `hearth doctor` that has named the host.
    pub(super) diagnosis: Duration,
}

/// The hosts of a cell, and the prompts that their engines have stored.
struct CellRun {
    hosts: Hosts,
    prompt_count: u64,
}

impl Role {
    pub(super) const ALL: [Self; 6] = [
        Self::ControlLeader,
        Self::DirectoryLeader,
        Self::Router,
        Self::Followed,
        Self::Voter,
        Self::StorageNode,
    ];
}

impl Cell {
    /// Runs the cell on a new cluster. An error ends with the logs of the nodes.
    pub(super) async fn run(self) -> anyhow::Result<CellTimes> {
        let mut run = CellRun { hosts: Hosts::start(HOST_COUNT, "128MiB").await?, prompt_count: 0 };
        self.run_on(&mut run).await.map_err(|error| {
            let logs: Vec<String> = run.hosts.cluster.nodes.iter().map(|node| node.log_tail()).collect();
            anyhow::anyhow!("{error:#}\n\n{}", logs.join("\n\n"))
        })
    }

    async fn run_on(self, run: &mut CellRun) -> anyhow::Result<CellTimes> {
        let Self(role, fault, ports) = self;
        let all: Vec<usize> = (0..HOST_COUNT).collect();
        run.wait_shared(&all).await?;
        let victim = run.find_host(role).await?;
        let healthy: Vec<usize> = all.iter().copied().filter(|host| *host != victim).collect();
        let observer = healthy[1];
        let control_leader = run.leaders(observer).await?[0];
        // A storage node is cut off from the leader, the followed node from the storage node, and others from a voter.
        let peer = match role {
            Role::StorageNode => control_leader,
            Role::Followed => STORAGE_HOST,
            _ => healthy[0],
        };
        let nodes_before = run.hosts.nodes(observer).await?;
        let terms_before = run.terms(observer).await?;

        let active = fault.start(&run.hosts, victim, peer, ports)?;
        let times = self.await_containment(run, victim, peer, &healthy).await?;
        for (before, after) in nodes_before.iter().zip(run.hosts.nodes(observer).await?) {
            let is_victim = after.node_id == victim as u64 + 1;
            let is_still_up = after.incarnation == before.incarnation && after.state() == v1::NodeState::Up;
            ensure!(is_victim || is_still_up, "the healthy {} was declared down", after.name);
        }
        if fault != GrayFault::Pause {
            run.wait_local_use(victim).await?;
        }

        active.end(&run.hosts)?;
        run.wait_shared(&all).await?;
        let is_content = async || {
            run.hosts
                .doctor(observer)
                .await
                .is_ok_and(|(is_ok, text)| is_ok && !text.contains("(node ") && !text.contains("syncs"))
        };
        TestCluster::wait_until("doctor is content", TIMEOUT, is_content).await?;
        for (before, after) in terms_before.iter().zip(run.terms(observer).await?) {
            ensure!(after - before <= ELECTIONS_MAX, "the term has grown from {before} to {after}");
        }
        Ok(times)
    }

    /// Lets the healthy hosts share prompts until `hearth doctor` names the victim, its roles have moved, and a later round
    /// has succeeded.
    async fn await_containment(
        self,
        run: &mut CellRun,
        victim: usize,
        peer: usize,
        healthy: &[usize],
    ) -> anyhow::Result<CellTimes> {
        let Self(role, fault, ports) = self;
        let started = Instant::now();
        let expected = fault.diagnosis(victim, peer, ports);
        // A storage node has no log, and a host with one cut link may keep any role but that of a leader.
        let needs_diagnosis = !(role == Role::StorageNode && fault == GrayFault::SlowSyncs);
        let must_lose_roles = ports != Ports::Data && fault != GrayFault::CutLink;

        let mut times = CellTimes::default();
        let mut state = String::new();
        while started.elapsed() < TIMEOUT {
            let observer = healthy[1];
            let is_diagnosed = !needs_diagnosis || !times.diagnosis.is_zero();
            let is_contained = is_diagnosed && (!must_lose_roles || !run.has_role(victim, observer).await?);
            match run.share(healthy).await {
                Ok(()) if is_contained => return Ok(times),
                Ok(()) => {}
                Err(error) => (times.outage, times.last_failure) = (started.elapsed(), format!("{error:#}")),
            }
            // Doctor waits for a silent host, so it runs only once a node has something to report.
            let seen_at = started.elapsed();
            if !is_diagnosed && run.has_finding(observer, victim, fault).await {
                let (_, text) = run.hosts.doctor(observer).await?;
                // A cut link also stops the reports, so the node that doctor quotes may know only one direction.
                if text.contains(&expected)
                    || (fault == GrayFault::CutLink && text.contains(&fault.diagnosis(peer, victim, ports)))
                {
                    ensure_no_other_host_is_blamed(&text, victim)?;
                    times.diagnosis = seen_at;
                }
                state = text;
            }
            tokio::time::sleep(ROUND_PAUSE).await;
        }
        bail!(
            "the fault of host-{victim} is not contained, or not reported as {expected:?}: {times:?}, {state}"
        )
    }
}

/// The control of the matrix: healthy hosts share prompts for `duration` while eight threads for each processor spin. Fails
/// if a group elects a leader, or a node reports a fault of the network.
pub(super) async fn run_under_cpu_load(duration: Duration) -> anyhow::Result<()> {
    let mut run = CellRun { hosts: Hosts::start(HOST_COUNT, "256MiB").await?, prompt_count: 0 };
    let all: Vec<usize> = (0..HOST_COUNT).collect();
    run.wait_shared(&all).await?;
    let terms_before = run.terms(0).await?;

    let end = Instant::now() + duration;
    for _ in 0..8 * std::thread::available_parallelism()?.get() {
        std::thread::spawn(move || while Instant::now() < end {});
    }
    while Instant::now() < end {
        run.wait_shared(&all).await?;
        let findings = run.hosts.cluster.status(0).await?.findings;
        ensure!(findings.iter().all(|finding| finding.check != "network"), "{findings:?}");
        tokio::time::sleep(ROUND_PAUSE).await;
    }
    let terms = run.terms(0).await?;
    ensure!(terms == terms_before, "the terms have changed from {terms_before:?} to {terms:?}");
    Ok(())
}

fn ensure_no_other_host_is_blamed(doctor_output: &str, victim: usize) -> anyhow::Result<()> {
    for host in (0..HOST_COUNT).filter(|host| *host != victim) {
        for verdict in [
            "cannot be called",
            "cannot call other",
            "loses large packets (",
            "has a slow link (",
            "is paused",
        ] {
            let blame = format!("host-{host} (node {}) {verdict}", host + 1);
            ensure!(!doctor_output.contains(&blame), "doctor blames a healthy host: {doctor_output}");
        }
    }
    Ok(())
}

impl CellRun {
    /// Returns a host with `role`, and with as few other roles as elections allow. The first host starts with all roles.
    async fn find_host(&mut self, role: Role) -> anyhow::Result<usize> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            let leaders = self.leaders(STORAGE_HOST).await?;
            let host = match role {
                Role::ControlLeader => Some(leaders[0]),
                Role::DirectoryLeader => leaders.iter().copied().find(|host| *host != leaders[0]),
                Role::Router => self.router().await.filter(|router| !leaders.contains(router)),
                Role::Followed => self.followed(),
                Role::Voter => (0..3).rfind(|host| !leaders.contains(host)),
                Role::StorageNode => Some(STORAGE_HOST),
            };
            if let Some(host) = host {
                return Ok(host);
            }
            let paused = if role == Role::Router { self.router().await.unwrap_or(0) } else { leaders[0] };
            self.force_elections(paused).await?;
        }
        bail!("no host has only the role {role:?}")
    }

    /// Pauses a node until other nodes lead all groups, which takes less time than to declare it down.
    async fn force_elections(&mut self, host: usize) -> anyhow::Result<()> {
        self.hosts.cluster.nodes[host].pause()?;
        let have_moved =
            async || self.leaders(STORAGE_HOST).await.is_ok_and(|leaders| !leaders.contains(&host));
        TestCluster::wait_until("other nodes lead", TIMEOUT, have_moved).await?;
        self.hosts.cluster.nodes[host].resume()?;
        self.wait_shared(&Vec::from_iter(0..HOST_COUNT)).await
    }

    /// The host that leads each group, the control group first, according to `observer`.
    async fn leaders(&self, observer: usize) -> anyhow::Result<Vec<usize>> {
        let groups = self.hosts.cluster.status(observer).await?.groups;
        groups
            .iter()
            .map(|group| (group.leader as usize).checked_sub(1).context("a group has no leader"))
            .collect()
    }

    async fn terms(&self, observer: usize) -> anyhow::Result<Vec<u64>> {
        Ok(self.hosts.cluster.status(observer).await?.groups.iter().map(|group| group.term).collect())
    }

    async fn router(&self) -> Option<usize> {
        for host in 0..HOST_COUNT {
            if self.hosts.cluster.status(host).await.ok()?.is_router {
                return Some(host);
            }
        }
        None
    }

    /// The host that the storage node has most recently started to follow.
    fn followed(&self) -> Option<usize> {
        let log = self.hosts.cluster.nodes[STORAGE_HOST].read_log();
        let line = log.lines().rfind(|line| line.contains("follows a directory node"))?;
        let (_, id) = line.rsplit_once("node=")?;
        Some(id.trim().parse::<usize>().ok()? - 1)
    }

    /// Whether `host` leads a group, votes while it is up, or is followed. The router is a voter that is up.
    async fn has_role(&self, host: usize, observer: usize) -> anyhow::Result<bool> {
        let leads = self.leaders(observer).await.map_or(true, |leaders| leaders.contains(&host));
        let node = self.hosts.nodes(observer).await?.swap_remove(host);
        Ok(leads || (node.voter && node.state() == v1::NodeState::Up) || self.followed() == Some(host))
    }

    /// Whether the status of a node has the finding for `fault`.
    async fn has_finding(&self, observer: usize, victim: usize, fault: GrayFault) -> bool {
        let (host, code) = match fault {
            GrayFault::SlowSyncs => (victim, "syncs_slow"),
            GrayFault::CutLink => (observer, "link_failed"),
            _ => (observer, "network_fault"),
        };
        let status = self.hosts.cluster.status(host).await;
        status.is_ok_and(|status| status.findings.iter().any(|finding| finding.code == code))
    }

    fn new_prompt(&mut self) -> Chain {
        self.prompt_count += 1;
        chain(self.prompt_count, PROMPT_BLOCKS)
    }

    async fn wait_shared(&mut self, ring: &[usize]) -> anyhow::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        while let Err(error) = self.share(ring).await {
            ensure!(Instant::now() < deadline, "the hosts do not share: {error:#}");
            tokio::time::sleep(ROUND_PAUSE).await;
        }
        Ok(())
    }

    /// Lets the engine of each host in `ring` store a new prompt, and that of the next host load it.
    async fn share(&mut self, ring: &[usize]) -> anyhow::Result<()> {
        let prompts: Vec<Chain> = ring.iter().map(|_| self.new_prompt()).collect();
        let transfers = prompts.into_iter().enumerate().map(async |(position, prompt)| {
            let writer = ring[position];
            let reader = ring[(position + 1) % ring.len()];
            self.store(writer, prompt.clone()).await?;
            self.await_commit(writer).await?;
            self.load(reader, prompt).await.with_context(|| format!("from host-{writer}"))
        });
        join_all(transfers).await.into_iter().collect()
    }

    /// Waits until the directory has committed all blocks of a host. Announcements would hide for some seconds that it
    /// cannot.
    async fn await_commit(&self, host: usize) -> anyhow::Result<()> {
        let address = format!("http://{}", self.hosts.cluster.nodes[host].control_address());
        let mut service = v1::operate_client::OperateClient::connect(address).await?;
        let is_committed = async || {
            let count = service
                .count_unreported_blocks(v1::CountUnreportedBlocksRequest { node_id: host as u64 + 1 })
                .await;
            count.is_ok_and(|count| count.get_ref().blocks == 0)
        };
        let waited =
            tokio::time::timeout(CALL_TIMEOUT, TestCluster::wait_until("committed", TIMEOUT, is_committed))
                .await;
        waited.with_context(|| format!("the blocks of host-{host} are not committed"))?
    }

    /// Waits until the engine of a host stores and loads a prompt on its local node.
    async fn wait_local_use(&mut self, host: usize) -> anyhow::Result<()> {
        let prompt = self.new_prompt();
        let is_used = async || {
            self.store(host, prompt.clone()).await.is_ok() && self.load(host, prompt.clone()).await.is_ok()
        };
        TestCluster::wait_until("the engine of the faulty host uses its node", TIMEOUT, is_used).await
    }

    /// Stores a prompt, and fails unless all its blocks are on the local node.
    async fn store(&self, host: usize, prompt: Chain) -> anyhow::Result<()> {
        let options = PutOptions { timeout: Some(CALL_TIMEOUT), ..PutOptions::default() };
        let put = self.hosts.on_engine(host, |engine| async move {
            engine.put(&prompt, &blocks(&prompt, BLOCK_BYTES), options).await
        });
        let node_of = |result: PutResult| match result {
            PutResult::Stored { node, .. } => Some(node),
            PutResult::NotStored(_) => None,
        };
        let nodes: BTreeSet<Option<NodeId>> = put.await?.into_iter().map(node_of).collect();
        ensure!(nodes == [Some(NodeId(host as u64 + 1))].into(), "host-{host} stores on {nodes:?}");
        Ok(())
    }

    /// Loads a prompt once the node of `host` lists it. A follower applies a commit a little later than the leader.
    async fn load(&self, host: usize, prompt: Chain) -> anyhow::Result<()> {
        let get = self.hosts.on_engine(host, |engine| async move {
            let deadline = Instant::now() + CALL_TIMEOUT;
            while engine.locate(&prompt, Some(CALL_TIMEOUT)).await.held_prefix() < prompt.len()
                && Instant::now() < deadline
            {
                tokio::time::sleep(ROUND_PAUSE / 10).await;
            }
            get_all(&engine, &prompt, BLOCK_BYTES, CALL_TIMEOUT).await
        });
        let misses = get.await?.misses;
        ensure!(misses.is_empty(), "host-{host} misses {} blocks: {:?}", misses.len(), misses[0].1);
        Ok(())
    }
}
