//! The simulated hosts: their disks and blocks, which survive a power cut, and the member that runs on each.

use std::collections::VecDeque;
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use hearth_cluster::sim::{Hooks, SimDisk};
use hearth_cluster::{
    BlockSource, Cluster, ClusterConfig, DeltaStatus, JoinRequest, NodeAddresses, grpc_server, request_join,
};
use hearth_proto::limits::VOTER_LOST_AFTER_MS;
use hearth_proto::{
    BlockDelta, BlockId, BlockKey, ClusterEpoch, ClusterId, DirectoryGroups, NamespaceId, NodeId, Tier,
};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::Options;
use crate::network::{Connection, HANDSHAKE};
use crate::rng::Rng;
use crate::scheduler::{DIRECTORY_NODES, current_node, now, post, run_blocking};

/// Starts the work of the engines on a host.
type StartLoad = fn(&'static Arc<Host>, &Cluster, Options);

/// Time after which connecting to a node without power fails.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(600);
const CLUSTER_ID: ClusterId = ClusterId([0x5c; 16]);
/// Duration of a sync of the Raft log.
const SYNC_DURATION: Duration = Duration::from_micros(500);
/// Length of a block: a host with 30 TB has 3 million of them.
const PAYLOAD_BYTES: u32 = 10 << 20;
/// Blocks of one turn in the fill: 4,096 tokens in eight parts.
const TURN_BLOCKS: u64 = 128;

static HOSTS: OnceLock<Vec<Arc<Host>>> = OnceLock::new();

/// A host. Its blocks are ranges of numbers, from which [`block_key`] derives the keys.
#[derive(Default)]
pub(crate) struct Host {
    pub(crate) index: usize,
    pub(crate) sent_bytes: AtomicU64,
    dir: PathBuf,
    disk: SimDisk,
    state: Mutex<HostState>,
    changed: Notify,
}

#[derive(Default)]
pub(crate) struct HostState {
    pub(crate) node_id: Option<NodeId>,
    pub(crate) cluster: Option<Cluster>,
    pub(crate) listener: Option<UnboundedSender<Connection>>,
    /// Why the member has ended.
    pub(crate) error: Option<String>,
    /// The stored blocks, oldest first.
    pub(crate) blocks: Vec<Range<u64>>,
    /// The blocks that are in memory as well. A power cut destroys them, so that the directory differs in every range.
    in_memory: Range<u64>,
    /// Blocks that were added (true) or removed and are not reported yet.
    unreported: VecDeque<(Range<u64>, Tier, bool)>,
    start_count: u64,
}

/// Creates the hosts, and replaces the environment of `hearth_cluster`.
pub(crate) fn install(count: usize, folder: &Path) {
    let host = |index| Arc::new(Host { index, dir: folder.join(format!("n{index}")), ..Host::default() });
    HOSTS.get_or_init(|| (0..count).map(host).collect());
    hearth_cluster::sim::install(Hooks {
        connect,
        disk: |dir| Some(host_named(dir.file_name()?.to_str()?)?.disk.clone()),
        sync_duration: || SYNC_DURATION,
        // The replaced system clock stands still outside a simulation of turmoil.
        clock_ahead_ms: || now().as_millis() as u64,
        applied: drop,
        run_blocking,
    });
}

pub(crate) fn hosts() -> &'static [Arc<Host>] {
    HOSTS.get().expect("the hosts are installed first")
}

pub(crate) fn host_named(name: &str) -> Option<&'static Arc<Host>> {
    hosts().get(name.strip_prefix('n')?.parse::<usize>().ok()?)
}

/// Returns the key of a block, which is distributed like a digest.
pub(crate) fn block_key(number: u64) -> BlockKey {
    let (mut rng, mut key) = (Rng::new(number), [0; 32]);
    key.chunks_exact_mut(8).for_each(|word| word.copy_from_slice(&rng.next().to_le_bytes()));
    BlockKey(key)
}

pub(crate) fn block_id(number: u64) -> BlockId {
    BlockId { namespace: NamespaceId::DEFAULT, key: block_key(number) }
}

impl Host {
    pub(crate) fn lock(&self) -> MutexGuard<'_, HostState> {
        self.state.lock()
    }

    pub(crate) fn cluster(&self) -> Option<Cluster> {
        self.lock().cluster.clone()
    }

    /// Stores a range of blocks, or removes a range that was stored before.
    pub(crate) fn change_blocks(&self, numbers: Range<u64>, added: bool) {
        let mut state = self.lock();
        state.blocks.retain(|stored| *stored != numbers);
        state.blocks.extend(added.then(|| numbers.clone()));
        state.unreported.push_back((numbers, Tier::Nvme, added));
        self.changed.notify_one();
    }

    /// Copies stored blocks to the host's empty memory.
    pub(crate) fn promote_blocks(&self, numbers: Range<u64>) {
        let mut state = self.lock();
        state.in_memory = numbers.clone();
        state.unreported.push_back((numbers, Tier::Host, true));
    }

    /// Starts the member in the host's new runtime.
    pub(crate) fn boot(self: &'static Arc<Self>, options: Options, start_load: StartLoad) {
        let (listener, accepted) = unbounded_channel();
        self.lock().listener = Some(listener);
        let member = async move {
            let result = self.run_member(options, start_load, accepted).await;
            self.lock().error = Some(format!("{result:?}"));
        };
        post(self.index, now(), move || drop(tokio::spawn(member)));
    }

    /// Discards everything that a power cut destroys.
    pub(crate) fn crash(&self) {
        let mut state = self.lock();
        (state.cluster, state.listener, state.in_memory) = (None, None, 0..0);
        state.unreported.clear();
        self.disk.crash(|_| 0);
    }

    async fn run_member(
        self: &'static Arc<Self>,
        options: Options,
        start_load: StartLoad,
        mut accepted: UnboundedReceiver<Connection>,
    ) -> anyhow::Result<()> {
        let address = |index: usize| format!("n{index}:7000");
        let (name, storage_only) = (format!("n{}", self.index), self.index >= DIRECTORY_NODES);
        let zone =
            if storage_only { format!("rack-{}", self.index / options.rack_nodes()) } else { name.clone() };
        let addresses = NodeAddresses { control: address(self.index), data: address(self.index), rdma: None };
        let node_uuid = (self.index as u128 + 1).to_le_bytes();
        let known_id = self.lock().node_id;
        let node_id = match known_id {
            Some(node_id) => node_id,
            None if self.index == 0 => NodeId(1),
            None => {
                let seed = address(if storage_only { self.index % DIRECTORY_NODES } else { 0 });
                let (name, zone, addresses) = (name.clone(), zone.clone(), addresses.clone());
                let request =
                    JoinRequest { node_uuid, name, zone, addresses, expected_cluster: None, storage_only };
                request_join(&seed, request, None, Instant::now() + Duration::from_secs(60)).await?.node_id
            }
        };
        let start_count = {
            let mut state = self.lock();
            (state.node_id, state.start_count) = (Some(node_id), state.start_count + 1);
            state.start_count
        };
        let config = ClusterConfig {
            dir: self.dir.clone(),
            node_id,
            cluster_id: CLUSTER_ID,
            cluster_name: hearth_proto::ClusterName::default(),
            epoch: ClusterEpoch(CLUSTER_ID.0),
            seeds: (0..DIRECTORY_NODES).map(address).collect(),
            expected_nodes: 1,
            directory_groups: DirectoryGroups::new(options.groups)?,
            name,
            zone,
            storage_only,
            election_timeout_ms: options.election_timeout_ms,
            directory_memory_bytes: u64::MAX,
            voter_lost_after_ms: VOTER_LOST_AFTER_MS,
            remove_down_after_ms: u64::MAX,
            boot_id: (u128::from(start_count) << 64 | self.index as u128).to_le_bytes(),
            start_count,
            addresses,
            tls: None,
            host_capacity_bytes: 1 << 38,
            nvme_capacity_bytes: 30_000_000_000_000,
        };
        let cluster = Cluster::start(config).await?;
        let incoming = futures::stream::poll_fn(move |context| {
            accepted.poll_recv(context).map(|connection| connection.map(Ok::<_, std::io::Error>))
        });
        tokio::spawn(grpc_server().add_routes(cluster.services()).serve_with_incoming(incoming));
        if self.index == 0 && known_id.is_none() {
            cluster.bootstrap(node_uuid).await?;
        }
        self.lock().cluster = Some(cluster.clone());
        start_load(self, &cluster, options);
        Ok(cluster.run_member(Arc::<Self>::clone(self), CancellationToken::new()).await?)
    }
}

impl BlockSource for Host {
    fn for_each_replica(&self, visit: &mut dyn FnMut(BlockDelta) -> ControlFlow<()>) -> ControlFlow<()> {
        let blocks = self.lock().blocks.clone();
        blocks.into_iter().flatten().try_for_each(|number| visit(delta(number, Tier::Nvme, true)))?;
        self.lock().in_memory.clone().try_for_each(|number| visit(delta(number, Tier::Host, true)))
    }

    fn take_deltas(&self, max: usize, out: &mut Vec<BlockDelta>) -> DeltaStatus {
        let (mut state, end) = (self.lock(), out.len() + max);
        while let Some((numbers, tier, added)) = state.unreported.front_mut() {
            out.extend(numbers.by_ref().take(end - out.len()).map(|number| delta(number, *tier, *added)));
            if !Range::is_empty(numbers) {
                return DeltaStatus::More;
            }
            state.unreported.pop_front();
        }
        DeltaStatus::Complete
    }

    // The directory of this test has no memory limit.
    fn evict_lowest(&self, _: usize) {}

    fn ready<'a>(&'a self) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(async {
            while self.lock().unreported.is_empty() {
                self.changed.notified().await;
            }
        })
    }
}

fn delta(number: u64, tier: Tier, added: bool) -> BlockDelta {
    // The fill reports all blocks of a host at once. Alternating lengths split them into the runs that the interleaved
    // turns of many hosts leave in the directory.
    let payload_len = PAYLOAD_BYTES + (number / TURN_BLOCKS % 2) as u32;
    BlockDelta { id: block_id(number), tier, added, payload_len }
}

/// Returns a channel that connects on first use.
fn connect(endpoint: &Endpoint) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(async |uri: Uri| {
        let host = uri.host().and_then(host_named).ok_or(std::io::ErrorKind::InvalidInput)?;
        let listener = host.lock().listener.clone();
        let Some((listener, node)) = listener.zip(current_node()) else {
            tokio::time::sleep(CONNECT_TIMEOUT).await;
            return Err(std::io::Error::from(std::io::ErrorKind::TimedOut));
        };
        let [client, server] =
            Connection::pair((node, &hosts()[node].sent_bytes), (host.index, &host.sent_bytes));
        post(host.index, now() + HANDSHAKE, move || drop(listener.send(server)));
        Ok(TokioIo::new(client))
    }))
}
