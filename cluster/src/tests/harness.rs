//! Cluster members that tests start, stop and damage.

use std::collections::{BTreeSet, VecDeque};
use std::future::Future;
use std::ops::ControlFlow;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use hearth_proto::limits::DEADLINE_GRACE_MS;
use hearth_proto::v1::command::Body;
use hearth_proto::{
    BlockDelta, BlockId, BlockKey, ClusterEpoch, ClusterId, DirectoryGroups, GroupId, NamespaceId, NodeId,
    Tier, v1,
};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;

use crate::blocks::{BlockSource, DeltaStatus};
use crate::cluster::Cluster;
use crate::config::{ClusterConfig, NodeAddresses, Tuning};
use crate::error::{JoinError, MemberError, StartError};
use crate::membership::discovery::{JoinRequest, request_join};
use crate::raft::{Database, Group, Identity, Members};
use crate::state::command;

pub(super) const CLUSTER: ClusterId = ClusterId([0xc1; 16]);
/// Long enough for a slow machine.
pub(super) const LIMIT: Duration = Duration::from_secs(60);

/// Limits for tests in which leaders keep running. However busy the machine is, no other member is elected, and a node
/// is declared down only by [`declare_down`].
pub(super) fn steady() -> Tuning {
    Tuning { election_ms: 2_000..3_000, ..electing() }
}

/// Like [`steady`], for tests that stop a leader. Elections take as long as in production, and may happen at any time.
pub(super) fn electing() -> Tuning {
    // Bootstrapping takes faster steps than in production.
    Tuning { leader_tick_ms: 50, node_down_after_ms: 3_600_000, ..Tuning::default() }
}

/// Polls until `done`, and fails after [`LIMIT`].
#[track_caller]
pub(super) fn eventually(what: &str, done: impl Fn() -> bool) {
    wait_for(what, || done().then_some(()));
}

/// Polls until there is a value, and fails after [`LIMIT`].
#[track_caller]
pub(super) fn wait_for<T>(what: &str, find: impl Fn() -> Option<T>) -> T {
    let until = Instant::now() + LIMIT;
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert!(Instant::now() < until, "timed out: {what}");
        std::thread::park_timeout(Duration::from_millis(2));
    }
}

/// Runs a call whose deadline is `timeout` from now, and fails the test if the call outlasts the grace period after that
/// deadline (INV-DEADLINE). The grace period is counted in ticks, so it pauses while a busy machine suspends the thread.
pub(super) async fn within_deadline<T>(timeout: Duration, call: impl Future<Output = T>) -> T {
    let grace_period = async {
        tokio::time::sleep(timeout).await;
        let mut ticks = tokio::time::interval(Duration::from_millis(1));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for _ in 0..DEADLINE_GRACE_MS {
            ticks.tick().await;
        }
    };
    tokio::select! {
        biased;
        output = call => output,
        () = grace_period => panic!("INV-DEADLINE: a call has exceeded its timeout of {timeout:?}"),
    }
}

/// The position of the member that leads a group, once all members know it.
#[track_caller]
pub(super) fn leader_of(members: &[Member], group: GroupId) -> usize {
    wait_for("a leader that all members know", || {
        let groups = || members.iter().map(|member| member.group(group));
        let position = groups().position(|group| group.leading_term().is_some())?;
        groups().all(|group| group.leader() == Some(members[position].id)).then_some(position)
    })
}

/// Returns a member's record of a node. Waits for it, because a new member applies the log some time after it has joined.
#[track_caller]
pub(super) fn record_of(member: &Member, node: NodeId) -> v1::Node {
    let find = || member.cluster().nodes().iter().find(|record| record.node_id == node.0).cloned();
    wait_for("the record of a node", find)
}

/// Makes the cluster declare a node down, as after a long silence. A cluster that removes such nodes without delay may
/// have done so before this function sees the node down.
#[track_caller]
pub(super) fn declare_down(member: &Member, node: NodeId) {
    eventually("a node is down", || {
        let found = record_of(member, node);
        let down = v1::NodeDown { node_id: node.0, incarnation: found.incarnation };
        let is_down = matches!(found.state(), v1::NodeState::Down | v1::NodeState::Removed);
        if !is_down {
            let (group, command) = (GroupId::CONTROL, command::new(Body::NodeDown(down)));
            member
                .block_on(async |cluster| {
                    cluster.0.node.proposer.propose(group, command, Instant::now() + LIMIT).await
                })
                .unwrap();
        }
        is_down
    });
}

pub(super) fn key(number: u8) -> BlockKey {
    BlockKey([number; 32])
}

pub(super) fn block(number: u8) -> BlockId {
    BlockId { namespace: NamespaceId::DEFAULT, key: key(number) }
}

/// Whether `member` finds exactly these replicas of a block, in any order.
pub(super) fn sees(member: &Member, number: u8, expected: &[(u64, Tier)]) -> bool {
    let result = member.cluster().lookup(NamespaceId::DEFAULT, &[key(number)]);
    let mut found: Vec<_> = result.replicas[0].iter().map(|replica| (replica.node.0, replica.tier)).collect();
    found.sort_unstable();
    found == expected
}

/// A store that contains only the ids of blocks.
#[derive(Default)]
pub(super) struct Source {
    state: Mutex<SourceState>,
    changed: Notify,
}

#[derive(Default)]
struct SourceState {
    blocks: BTreeSet<(BlockId, Tier)>,
    /// The blocks that may be evicted, the lowest rank first. The other blocks count as pinned.
    evictable: VecDeque<BlockId>,
    queue: VecDeque<BlockDelta>,
    overflowed: bool,
}

fn delta((id, tier): (BlockId, Tier), added: bool) -> BlockDelta {
    BlockDelta { id, tier, added, payload_len: 4_096 }
}

impl Source {
    pub(super) fn add(&self, id: BlockId, tier: Tier) {
        let mut state = self.state.lock();
        state.blocks.insert((id, tier));
        state.queue.push_back(delta((id, tier), true));
        self.changed.notify_one();
    }

    /// Adds a block on two tiers, with a higher rank than all earlier blocks.
    pub(super) fn add_evictable(&self, id: BlockId) {
        self.add(id, Tier::Host);
        self.add(id, Tier::Nvme);
        self.state.lock().evictable.push_back(id);
    }

    pub(super) fn evictable_count(&self) -> usize {
        self.state.lock().evictable.len()
    }

    pub(super) fn remove(&self, id: BlockId, tier: Tier) {
        let mut state = self.state.lock();
        state.blocks.remove(&(id, tier));
        state.queue.push_back(delta((id, tier), false));
        self.changed.notify_one();
    }

    /// Replaces one block by another, and loses the deltas of both as if the queue were full.
    pub(super) fn lose(&self, old: BlockId, tier: Tier, new: BlockId) {
        let mut state = self.state.lock();
        state.blocks.remove(&(old, tier));
        state.blocks.insert((new, tier));
        state.queue.clear();
        state.overflowed = true;
        self.changed.notify_one();
    }
}

impl BlockSource for Source {
    fn for_each_replica(&self, visit: &mut dyn FnMut(BlockDelta) -> ControlFlow<()>) -> ControlFlow<()> {
        let state: Vec<_> = self.state.lock().blocks.iter().copied().collect();
        for entry in state {
            visit(delta(entry, true))?;
        }
        ControlFlow::Continue(())
    }

    fn take_deltas(&self, max: usize, out: &mut Vec<BlockDelta>) -> DeltaStatus {
        let mut state = self.state.lock();
        if std::mem::take(&mut state.overflowed) {
            state.queue.clear();
            return DeltaStatus::Overflowed;
        }
        let taken = max.min(state.queue.len());
        out.extend(state.queue.drain(..taken));
        if state.queue.is_empty() { DeltaStatus::Complete } else { DeltaStatus::More }
    }

    fn evict_lowest(&self, count: usize) {
        for _ in 0..count {
            let Some(id) = self.state.lock().evictable.pop_front() else { return };
            self.remove(id, Tier::Host);
            self.remove(id, Tier::Nvme);
        }
    }

    fn ready<'a>(&'a self) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(async {
            loop {
                {
                    let state = self.state.lock();
                    if state.overflowed || !state.queue.is_empty() {
                        return;
                    }
                }
                self.changed.notified().await;
            }
        })
    }
}

/// One node: its folder, and its process while that is running.
pub(super) struct Member {
    pub(super) id: NodeId,
    pub(super) addresses: NodeAddresses,
    pub(super) source: Arc<Source>,
    dir: TempDir,
    pub(super) tuning: Tuning,
    pub(super) zone: String,
    pub(super) storage_only: bool,
    pub(super) seeds: Vec<String>,
    pub(super) directory_memory_bytes: u64,
    pub(super) directory_groups: DirectoryGroups,
    process: Option<Process>,
}

struct Process {
    runtime: Runtime,
    cluster: Cluster,
    shutdown: CancellationToken,
    work: Option<JoinHandle<Result<(), MemberError>>>,
}

impl Member {
    fn new(id: NodeId, tuning: Tuning, directory_groups: DirectoryGroups) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (addresses, source) = (free_addresses(), Arc::default());
        let (zone, storage_only) = (String::new(), false);
        Self {
            id,
            addresses,
            source,
            dir,
            tuning,
            zone,
            storage_only,
            seeds: Vec::new(),
            directory_memory_bytes: u64::MAX,
            directory_groups,
            process: None,
        }
    }

    pub(super) fn cluster(&self) -> &Cluster {
        &self.process.as_ref().expect("the member runs").cluster
    }

    /// Returns a Raft group of this member. Waits for it, because a new member starts its groups when a leader adds it.
    #[track_caller]
    pub(super) fn group(&self, id: GroupId) -> Arc<Group> {
        wait_for("the start of a group", || self.cluster().0.node.groups.find(id))
    }

    /// The members of a group according to the entries that this member has applied.
    ///
    /// Tests wait for these and not for [`Group::membership`], which shows a change before it is committed. Until then,
    /// the leader refuses another change, and the next leader may revoke this one.
    #[track_caller]
    pub(super) fn committed_members(&self, group: GroupId) -> Members {
        self.group(group).replicated().members()
    }

    pub(super) fn block_on<T>(&self, run: impl AsyncFnOnce(&Cluster) -> T) -> T {
        let process = self.process.as_ref().expect("the member runs");
        process.runtime.block_on(run(&process.cluster))
    }

    fn config(&self, boot: u8) -> ClusterConfig {
        ClusterConfig {
            cpu_count: 1,
            dir: self.dir().to_owned(),
            node_id: self.id,
            cluster_id: CLUSTER,
            cluster_name: hearth_proto::ClusterName::default(),
            epoch: ClusterEpoch(CLUSTER.0),
            seeds: self.seeds.clone(),
            expected_nodes: 1,
            directory_groups: self.directory_groups,
            name: format!("n{}", self.id),
            zone: self.zone.clone(),
            storage_only: self.storage_only,
            election_timeout_ms: hearth_proto::limits::RAFT_ELECTION_MS_MAX,
            directory_memory_bytes: self.directory_memory_bytes,
            replace_down_after_ms: self.tuning.replace_down_after_ms,
            remove_down_after_ms: u64::MAX,
            boot_id: [boot; 16],
            start_count: boot.into(),
            addresses: self.addresses.clone(),
            tls: None,
            host_capacity_bytes: 1 << 30,
            nvme_capacity_bytes: 1 << 40,
            is_cold: false,
        }
    }

    /// Starts the process. With `works` it registers, reports and does leader duties.
    pub(super) fn start(&mut self, boot: u8, works: bool) {
        let runtime = runtime();
        let config = self.config(boot);
        // This succeeds at once, because the previous process closed the folder when its runtime ended (INV-LEAK).
        let cluster = runtime.block_on(Cluster::start_tuned(config, self.tuning.clone())).unwrap();
        let until = Instant::now() + LIMIT;
        let listener = loop {
            match runtime.block_on(tokio::net::TcpListener::bind(&self.addresses.control)) {
                Ok(listener) => break listener,
                Err(error) => assert!(Instant::now() < until, "{error}"),
            }
        };
        let server = crate::grpc_server().add_routes(cluster.services());
        runtime.spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        self.process = Some(Process { runtime, cluster, shutdown: CancellationToken::new(), work: None });
        if works {
            self.resume();
        }
    }

    /// Starts with a changed configuration, which is expected to fail.
    pub(super) fn try_start(&self, change: impl Fn(&mut ClusterConfig)) -> Result<(), StartError> {
        let mut config = self.config(9);
        change(&mut config);
        runtime().block_on(Cluster::start(config)).map(drop)
    }

    /// Ends the process like a kill: it sends no message, and every connection breaks.
    pub(super) fn kill(&mut self) {
        if let Some(process) = self.process.take() {
            let Process { runtime, cluster, shutdown, work } = process;
            drop((shutdown, work, cluster));
            runtime.shutdown_timeout(LIMIT);
        }
    }

    /// Ends the process like a power failure: the folder contains what was written to files, but not what closing a
    /// database writes.
    pub(super) fn crash(&mut self) {
        let image = tempfile::tempdir().unwrap();
        copy_dir(self.dir.path(), image.path());
        self.kill();
        self.dir = image;
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Changes the database of the stopped member.
    pub(super) fn damage(&self, change: impl Fn(&Database)) {
        let identity = Identity { node: self.id, cluster: CLUSTER };
        change(&Database::open(self.dir(), identity).unwrap());
    }

    /// Stops the member's work while the rest of its process continues.
    pub(super) fn pause(&mut self) {
        let process = self.process.as_mut().expect("the member runs");
        process.shutdown.cancel();
        if let Some(work) = process.work.take() {
            process.runtime.block_on(work).unwrap().unwrap();
        }
    }

    /// Resumes the member's work.
    pub(super) fn resume(&mut self) {
        let process = self.process.as_mut().expect("the member runs");
        process.shutdown = CancellationToken::new();
        let (cluster, source, shutdown) =
            (process.cluster.clone(), self.source.clone(), process.shutdown.clone());
        process.work = Some(process.runtime.spawn(async move { cluster.run_member(source, shutdown).await }));
    }

    /// Waits until the member's work ends by itself.
    pub(super) fn member_result(&mut self) -> Result<(), MemberError> {
        let process = self.process.as_mut().expect("the member runs");
        let work = process.work.take().expect("the member works");
        let ended = process.runtime.block_on(async { tokio::time::timeout(LIMIT, work).await });
        ended.expect("the work ends by itself").unwrap()
    }

    /// Gives the stopped member another address.
    pub(super) fn change_address(&mut self) {
        self.addresses = free_addresses();
    }

    /// A copy of the stopped member's folder at another address.
    pub(super) fn copy(&self) -> Self {
        let copy = Self::new(self.id, self.tuning.clone(), self.directory_groups);
        copy_dir(self.dir.path(), copy.dir.path());
        copy
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A bootstrapped cluster of three members. All are registered, and all vote in every group.
pub(super) fn start_cluster(tuning: Tuning) -> Vec<Member> {
    start_split_cluster(tuning, DirectoryGroups::ONE)
}

/// The only member of a bootstrapped cluster.
pub(super) fn start_alone(tuning: Tuning, groups: DirectoryGroups) -> Member {
    let mut first = Member::new(NodeId(1), tuning, groups);
    first.start(1, false);
    first.block_on(async |cluster| cluster.bootstrap([1; 16]).await.unwrap());
    first.block_on(async |cluster| cluster.bootstrap([1; 16]).await.expect("bootstrapping can be repeated"));
    first.resume();
    first
}

/// Like [`start_cluster`], with a directory in several groups.
pub(super) fn start_split_cluster(tuning: Tuning, groups: DirectoryGroups) -> Vec<Member> {
    let mut members = vec![start_alone(tuning, groups)];
    for uuid in 2..=3u8 {
        let member = join(&members[0], uuid, |_| ());
        members.push(member);
    }
    for member in &members {
        eventually("the registration", || member.cluster().incarnation().is_some());
    }
    for group in std::iter::once(GroupId::CONTROL).chain(groups.ids()) {
        eventually("three voters", || {
            // An unfinished change needs a quorum of the old and of the new voters. If a test stopped one of them now,
            // the change might never finish.
            members.iter().all(|member| {
                let members = member.committed_members(group);
                members.voters.len() == 3 && !members.joint
            })
        });
    }
    members
}

/// A running member that has joined through `seed`. `prepare` may change its settings before it joins.
pub(super) fn join(seed: &Member, uuid: u8, prepare: impl FnOnce(&mut Member)) -> Member {
    let mut member = try_join(seed, uuid, prepare).unwrap();
    member.start(1, true);
    member
}

/// Like [`join`], without starting the member.
pub(super) fn try_join(
    seed: &Member,
    uuid: u8,
    prepare: impl FnOnce(&mut Member),
) -> Result<Member, JoinError> {
    let mut member = Member::new(NodeId(0), seed.tuning.clone(), seed.directory_groups);
    prepare(&mut member);
    if member.storage_only {
        member.seeds.push(seed.addresses.control.clone());
    }
    let request = JoinRequest {
        node_uuid: [uuid; 16],
        name: format!("n{uuid}"),
        zone: member.zone.clone(),
        addresses: member.addresses.clone(),
        expected_cluster: None,
        storage_only: member.storage_only,
    };
    let address = seed.addresses.control.clone();
    let grant =
        seed.block_on(async |_| request_join(&address, request, None, Instant::now() + LIMIT).await)?;
    assert_eq!(grant.cluster_id, CLUSTER);
    member.id = grant.node_id;
    Ok(member)
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

/// Addresses that no other process uses: each process has a loopback address of its own. The ports are below the range
/// for outgoing connections, so that a restarted member finds its own port free.
fn free_addresses() -> NodeAddresses {
    static NEXT: AtomicU16 = AtomicU16::new(10_000);
    // Process ids have at most 22 bits.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let port = NEXT.fetch_add(2, Ordering::Relaxed);
    let address = |port| format!("127.{}.{middle}.{low}:{port}", 100 + high);
    NodeAddresses { control: address(port), data: address(port + 1), rdma: None }
}

pub(crate) fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}
