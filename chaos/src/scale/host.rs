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
use hearth_proto::limits::REPLACE_DOWN_AFTER_MS;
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
use crate::network::{Connection, ConnectionEnd, HANDSHAKE};
use crate::rng::Rng;
use crate::scheduler::{DIRECTORY_NODES, current_node, now, post, post_task, run_blocking};

/// Starts the work of the engines on a host.
type StartWorkload = fn(&'static Arc<Host>, &Cluster, Options);

/// Time after which connecting to a node without power fails.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(600);
/// Time in which a new node must be admitted, including all retries.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
const _: () =
    assert!(CONNECT_TIMEOUT.as_millis() < JOIN_TIMEOUT.as_millis(), "a join can connect several times");
const CLUSTER_ID: ClusterId = ClusterId([0x5c; 16]);
/// Duration of a Raft log sync.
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
    /// The changes that the member has not taken yet, oldest first.
    unreported: VecDeque<UnreportedBlocks>,
    start_count: u64,
}

/// Blocks that were all added to one tier, or all removed from it.
struct UnreportedBlocks {
    numbers: Range<u64>,
    tier: Tier,
    change: BlockChange,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BlockChange {
    Added,
    Removed,
}

/// Creates `count` hosts with data directories in `folder`, and makes `hearth_cluster` use the simulated network, disks and
/// clock. Call it once, before any host starts.
pub(crate) fn install(count: usize, folder: &Path) {
    let mut hosts = Vec::with_capacity(count);
    for index in 0..count {
        let dir = folder.join(host_name(index));
        hosts.push(Arc::new(Host { index, dir, ..Host::default() }));
    }
    HOSTS.get_or_init(|| hosts);

    hearth_cluster::sim::install(Hooks {
        connect,
        disk: disk_of_folder,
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

fn host_name(index: usize) -> String {
    format!("n{index}")
}

fn host_address(index: usize) -> String {
    format!("{}:7000", host_name(index))
}

fn host_named(name: &str) -> Option<&'static Arc<Host>> {
    let index: usize = name.strip_prefix('n')?.parse().ok()?;
    hosts().get(index)
}

/// Returns the simulated disk for a data directory. The last path component is the host name.
fn disk_of_folder(folder: &Path) -> Option<SimDisk> {
    let name = folder.file_name()?.to_str()?;
    Some(host_named(name)?.disk.clone())
}

/// Returns the key of a block, which is distributed like a digest.
pub(crate) fn block_key(number: u64) -> BlockKey {
    let mut rng = Rng::new(number);
    let mut key = [0; 32];
    for word in key.chunks_exact_mut(8) {
        word.copy_from_slice(&rng.next().to_le_bytes());
    }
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

    /// Stores a range of blocks on the host's NVMe, and queues the change for the member's next report.
    pub(crate) fn store_blocks(&self, numbers: Range<u64>) {
        let mut state = self.lock();
        state.blocks.retain(|stored| *stored != numbers);
        state.blocks.push(numbers.clone());
        state.unreported.push_back(UnreportedBlocks {
            numbers,
            tier: Tier::Nvme,
            change: BlockChange::Added,
        });
        self.changed.notify_one();
    }

    /// Removes a range that was passed to [`Self::store_blocks`] before, and queues the change for the member's next
    /// report.
    pub(crate) fn remove_blocks(&self, numbers: Range<u64>) {
        let mut state = self.lock();
        state.blocks.retain(|stored| *stored != numbers);
        state.unreported.push_back(UnreportedBlocks {
            numbers,
            tier: Tier::Nvme,
            change: BlockChange::Removed,
        });
        self.changed.notify_one();
    }

    /// Records that these stored blocks are also in the host's memory, and queues the change for the member's next report.
    /// The memory must be empty, because the host keeps only one such range.
    pub(crate) fn promote_blocks(&self, numbers: Range<u64>) {
        let mut state = self.lock();
        state.in_memory = numbers.clone();
        state.unreported.push_back(UnreportedBlocks {
            numbers,
            tier: Tier::Host,
            change: BlockChange::Added,
        });
    }

    /// Schedules the start of the member in the host's runtime, which must be powered on, and returns immediately. If the
    /// member ends, its result is stored in the host's `error`.
    pub(crate) fn boot(self: &'static Arc<Self>, options: Options, start_load: StartWorkload) {
        let (listener, accepted) = unbounded_channel();
        self.lock().listener = Some(listener);
        post_task(self.index, async move {
            let result = self.run_member(options, start_load, accepted).await;
            self.lock().error = Some(format!("{result:?}"));
        });
    }

    /// Applies a power cut to the host's state: discards the member, the blocks in memory, the unreported changes, and all
    /// unsynced writes of the disk.
    pub(crate) fn crash(&self) {
        let mut state = self.lock();
        state.cluster = None;
        state.listener = None;
        state.in_memory = 0..0;
        state.unreported.clear();
        self.disk.crash(|_| 0);
    }

    /// Starts the member as hearthd would, serves the connections in `accepted`, starts the load, and runs until the member
    /// ends. At their first start, the first host creates the cluster and all others join it.
    async fn run_member(
        self: &'static Arc<Self>,
        options: Options,
        start_load: StartWorkload,
        mut accepted: UnboundedReceiver<Connection>,
    ) -> anyhow::Result<()> {
        let earlier_node_id = self.lock().node_id;
        let creates_cluster = self.index == 0 && earlier_node_id.is_none();
        let node_id = match earlier_node_id {
            Some(node_id) => node_id,
            None if creates_cluster => NodeId(1),
            None => self.join(options).await?,
        };
        let start_count = self.record_start(node_id);
        let cluster = Cluster::start(self.cluster_config(options, node_id, start_count)?).await?;

        let incoming = futures::stream::poll_fn(move |context| {
            accepted.poll_recv(context).map(|connection| connection.map(Ok::<_, std::io::Error>))
        });
        tokio::spawn(grpc_server().add_routes(cluster.services()).serve_with_incoming(incoming));
        if creates_cluster {
            cluster.bootstrap(self.node_uuid()).await?;
        }

        self.lock().cluster = Some(cluster.clone());
        start_load(self, &cluster, options);
        Ok(cluster.run_member(Arc::<Self>::clone(self), CancellationToken::new()).await?)
    }

    /// Asks a directory node to admit this host, and returns its new node id.
    async fn join(&self, options: Options) -> anyhow::Result<NodeId> {
        // Storage nodes start when all directory nodes run, so they can spread over them.
        let seed_index = if self.is_storage_only() { self.index % DIRECTORY_NODES } else { 0 };
        let request = JoinRequest {
            node_uuid: self.node_uuid(),
            name: host_name(self.index),
            zone: self.zone(options),
            addresses: self.addresses(),
            expected_cluster: None,
            storage_only: self.is_storage_only(),
        };
        let joined =
            request_join(&host_address(seed_index), request, None, Instant::now() + JOIN_TIMEOUT).await?;
        Ok(joined.node_id)
    }

    /// Keeps the node id for later starts, and returns the number of starts including this one.
    fn record_start(&self, node_id: NodeId) -> u64 {
        let mut state = self.lock();
        state.node_id = Some(node_id);
        state.start_count += 1;
        state.start_count
    }

    /// Returns the configuration of this host's member for its start number `start_count`.
    fn cluster_config(
        &self,
        options: Options,
        node_id: NodeId,
        start_count: u64,
    ) -> anyhow::Result<ClusterConfig> {
        let boot_id = (u128::from(start_count) << 64) | self.index as u128;
        Ok(ClusterConfig {
            cpu_count: 1,
            dir: self.dir.clone(),
            node_id,
            cluster_id: CLUSTER_ID,
            cluster_name: hearth_proto::ClusterName::default(),
            epoch: ClusterEpoch(CLUSTER_ID.0),
            seeds: (0..DIRECTORY_NODES).map(host_address).collect(),
            expected_nodes: 1,
            directory_groups: DirectoryGroups::new(options.groups)?,
            name: host_name(self.index),
            zone: self.zone(options),
            storage_only: self.is_storage_only(),
            election_timeout_ms: options.election_timeout_ms,
            directory_memory_bytes: u64::MAX,
            replace_down_after_ms: REPLACE_DOWN_AFTER_MS,
            remove_down_after_ms: u64::MAX,
            boot_id: boot_id.to_le_bytes(),
            start_count,
            addresses: self.addresses(),
            tls: None,
            host_capacity_bytes: 1 << 38,
            nvme_capacity_bytes: 30_000_000_000_000,
            is_cold: false,
        })
    }

    pub(crate) fn is_storage_only(&self) -> bool {
        self.index >= DIRECTORY_NODES
    }

    /// Returns the rack of a storage node. Each directory node has a zone of its own.
    fn zone(&self, options: Options) -> String {
        if self.is_storage_only() {
            format!("rack-{}", self.index / options.rack_nodes())
        } else {
            host_name(self.index)
        }
    }

    fn addresses(&self) -> NodeAddresses {
        NodeAddresses { control: host_address(self.index), data: host_address(self.index), rdma: None }
    }

    fn node_uuid(&self) -> [u8; 16] {
        (self.index as u128 + 1).to_le_bytes()
    }
}

impl BlockSource for Host {
    fn for_each_replica(&self, visit: &mut dyn FnMut(BlockDelta) -> ControlFlow<()>) -> ControlFlow<()> {
        let stored = self.lock().blocks.clone();
        for number in stored.into_iter().flatten() {
            visit(delta(number, Tier::Nvme, BlockChange::Added))?;
        }
        let in_memory = self.lock().in_memory.clone();
        for number in in_memory {
            visit(delta(number, Tier::Host, BlockChange::Added))?;
        }
        ControlFlow::Continue(())
    }

    fn take_deltas(&self, max: usize, out: &mut Vec<BlockDelta>) -> DeltaStatus {
        let mut state = self.lock();
        let full_len = out.len() + max;
        while let Some(oldest) = state.unreported.front_mut() {
            while !oldest.numbers.is_empty() {
                if out.len() == full_len {
                    return DeltaStatus::More;
                }
                out.push(delta(oldest.numbers.start, oldest.tier, oldest.change));
                oldest.numbers.start += 1;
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

/// Returns the change that reports the addition of the block `number` to `tier`, or its removal.
fn delta(number: u64, tier: Tier, change: BlockChange) -> BlockDelta {
    // The fill reports all blocks of a host at once. Alternating lengths split them into the runs that the interleaved
    // turns of many hosts leave in the directory.
    let payload_len = PAYLOAD_BYTES + (number / TURN_BLOCKS % 2) as u32;
    BlockDelta { id: block_id(number), tier, added: change == BlockChange::Added, payload_len }
}

/// Returns a channel that connects on first use.
fn connect(endpoint: &Endpoint) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(open_connection))
}

/// Connects the node whose step is running to the host in `uri`, which accepts the connection after the time of a TCP
/// handshake. Fails after [`CONNECT_TIMEOUT`] if that host has no power.
async fn open_connection(uri: Uri) -> std::io::Result<TokioIo<Connection>> {
    let host = uri.host().and_then(host_named).ok_or(std::io::ErrorKind::InvalidInput)?;
    let listener = host.lock().listener.clone();
    let (Some(listener), Some(node)) = (listener, current_node()) else {
        tokio::time::sleep(CONNECT_TIMEOUT).await;
        return Err(std::io::ErrorKind::TimedOut.into());
    };

    let client_end = ConnectionEnd { node, sent_bytes: &hosts()[node].sent_bytes };
    let server_end = ConnectionEnd { node: host.index, sent_bytes: &host.sent_bytes };
    let [client, server] = Connection::pair(client_end, server_end);
    post(host.index, now() + HANDSHAKE, move || {
        // The host may have restarted with another listener.
        let _closed = listener.send(server);
    });
    Ok(TokioIo::new(client))
}
