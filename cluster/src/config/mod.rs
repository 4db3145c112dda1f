//! Node configuration, and limits that several modules use.

mod data_dir;

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use hearth_proto::limits::{
    NODE_DOWN_AFTER_MS, PROPOSE_ATTEMPT_MS, RAFT_ELECTION_MS_MAX, RAFT_HEARTBEAT_MS, REPLACE_DOWN_AFTER_MS,
};
use hearth_proto::{ClusterEpoch, ClusterId, ClusterLabel, ClusterName, DirectoryGroups, NodeId};
use hearth_tls::Tls;

pub use self::data_dir::{DATA_FORMAT, DataDir, IdentityError, Member, NodeIdentity};
use crate::state::command;

/// Proposals of one stream that may be in flight at a time. Each may be a full report to a directory group.
pub(crate) const PROPOSALS_IN_FLIGHT_MAX: usize = 4;
/// Nodes that may report their inventories to one group at a time. Their reports keep the group busy, and delay other
/// commands by some milliseconds at most.
pub(crate) const RESYNCS_MAX: usize = 8;
/// Time after which a leader admits the next inventory although a node has not finished its own. Nodes that stall during
/// their inventory would otherwise hold all [`RESYNCS_MAX`] permits.
pub(crate) const RESYNC_LEASE: Duration = Duration::from_secs(10);
/// Flow-control window of a gRPC connection.
pub(crate) const GRPC_CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// Flow-control window of a gRPC call.
pub(crate) const GRPC_STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// Interval of a node's heartbeat to the control leader. Several intervals fit into `NODE_DOWN_AFTER_MS`.
pub(crate) const HEARTBEAT_MS: u64 = 500;
/// Shortest Raft election timeout. It starts when a silent leader's lease expires, which takes `RAFT_ELECTION_MS_MAX`. No
/// election therefore completes before the sum of both.
pub(crate) const RAFT_ELECTION_MS_MIN: u64 = RAFT_ELECTION_MS_MAX * 5 / 8;
/// Log entries after which a group takes a snapshot, whatever their size. Only tests reach their limit: the log size triggers
/// a snapshot earlier, in proportion to the snapshot size.
const SNAPSHOT_EVERY_ENTRIES: u64 = 1 << 32;
/// Log entries before a snapshot that a group keeps, so that followers with a small lag do not need the snapshot.
const SNAPSHOT_KEEP_ENTRIES: u64 = 200;
/// Interval at which the states of a group's members are compared. Each comparison is one log entry.
const STATE_CHECK_MS: u64 = 600_000;
/// Pause between attempts to reach a leader. It is a fraction of an election, so that a caller finds a new leader soon.
pub(crate) const PROPOSE_RETRY_MS: u64 = 25;
/// How long a proposal or a read waits until this node knows a leader. After that it asks other members. Elections have
/// ended by then.
pub(crate) const QUERY_LEADER_AFTER_MS: u64 = RAFT_ELECTION_MS_MAX * 2;
/// Longest time that a lookup with [`Freshness::Any`](crate::Freshness::Any) waits for a directory node. A slow directory
/// must be a miss for the engine, and no long delay (INV-HARMLESS).
pub(crate) const REMOTE_LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a storage node waits for the response to a hint request. Requests are sent one at a time, so a missing response
/// delays all later hints by this time.
pub(crate) const HINT_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of voters that a group grows to.
pub(crate) const VOTERS_TARGET: usize = 3;
/// Maximum number of calls on one node that may wait for claims in one directory group.
pub(crate) const CLAIM_WAITERS_MAX: usize = 16_384;

const _: () = {
    assert!(RAFT_HEARTBEAT_MS < RAFT_ELECTION_MS_MIN, "a heartbeat must arrive before an election starts");
    assert!(RAFT_ELECTION_MS_MIN < RAFT_ELECTION_MS_MAX, "election timeouts are drawn from this range");
    assert!(HEARTBEAT_MS * 4 <= NODE_DOWN_AFTER_MS, "a node that loses a few heartbeats is not down");
    assert!(
        PROPOSE_RETRY_MS * 4 <= RAFT_ELECTION_MS_MIN,
        "retries must add little to the time of an election"
    );
    assert!(
        RAFT_ELECTION_MS_MAX + RAFT_ELECTION_MS_MIN < QUERY_LEADER_AFTER_MS,
        "a node must wait for an election before it asks other members for the leader"
    );
    assert!(QUERY_LEADER_AFTER_MS < PROPOSE_ATTEMPT_MS, "an attempt must have time to ask for the leader");
    assert!(SNAPSHOT_KEEP_ENTRIES < SNAPSHOT_EVERY_ENTRIES, "a snapshot must shorten the log");
};

/// A node's service addresses, each as `host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAddresses {
    /// The gRPC services.
    pub control: String,
    /// The block service.
    pub data: String,
    /// The block service over RDMA, if the node has a device at its start.
    pub rdma: Option<String>,
}

/// A node's identity, addresses and capacity.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// Metadata directory. No other node may use it.
    pub dir: PathBuf,
    /// The node's id: 1 for the node that bootstraps the cluster, otherwise the id that joining returned.
    pub node_id: NodeId,
    /// The cluster that the node belongs to.
    pub cluster_id: ClusterId,
    /// The name of that cluster, which joining returned.
    pub cluster_name: ClusterName,
    /// The cluster's epoch, which joining returned.
    pub epoch: ClusterEpoch,
    /// Addresses, as `host:port`, at which the node looks for members when it has no leader.
    pub seeds: Vec<String>,
    /// How many nodes form the cluster together. A new node is not ready until that many nodes vote, or three if the
    /// number is larger.
    pub expected_nodes: u32,
    /// The groups that share the directory of a cluster that this node bootstraps. Other nodes ignore the value.
    pub directory_groups: DirectoryGroups,
    /// Name of the node in listings.
    pub name: String,
    /// Failure domain, such as a rack or a room. Nodes with an empty zone share one zone.
    pub zone: String,
    /// True for a node that never becomes a directory node. A storage node finds the directory nodes through `seeds`.
    pub storage_only: bool,
    /// Longest election timeout, at least `RAFT_ELECTION_MS_MAX`. The other timeouts of failure detection grow with it.
    pub election_timeout_ms: u64,
    /// Memory for this node's copy of the directory. Beyond it, the groups that this node leads list no new blocks.
    pub directory_memory_bytes: u64,
    /// How long a directory node may be down before another node replaces it.
    pub replace_down_after_ms: u64,
    /// How long a node may be down before the cluster removes it.
    pub remove_down_after_ms: u64,
    /// Random bytes that distinguish this process from another one with the same data directory.
    pub boot_id: [u8; 16],
    /// Number of process starts with this data directory. The cluster uses it to detect a directory that was replaced by an
    /// older copy. Zero disables the check.
    pub start_count: u64,
    /// Addresses at which other nodes reach this node.
    pub addresses: NodeAddresses,
    /// Certificates for connections between members; `None` for a cluster without TLS.
    pub tls: Option<Tls>,
    /// Memory for blocks.
    pub host_capacity_bytes: u64,
    /// Solid-state storage for blocks.
    pub nvme_capacity_bytes: u64,
    /// Whether the disk tier is remote storage, which takes only the blocks that other nodes would evict.
    pub is_cold: bool,
    /// The host's processor count, which determines how many lookups its engines may have in flight.
    pub cpu_count: usize,
}

impl ClusterConfig {
    pub(crate) fn cluster_label(&self) -> ClusterLabel {
        ClusterLabel { id: self.cluster_id, name: self.cluster_name.clone() }
    }

    /// Scales a default timeout or interval by the ratio of the configured election timeout to its default, so that one
    /// setting slows down all failure detection alike.
    fn scale_ms(&self, default_ms: u64) -> u64 {
        default_ms * self.election_timeout_ms / RAFT_ELECTION_MS_MAX
    }
}

/// Limits that tests and simulations change.
#[derive(Clone, Debug)]
pub(crate) struct Tuning {
    /// How long a voter waits after a silent leader's lease expires before it starts an election. The upper limit is also the
    /// lease duration: a leader without responses from a quorum accepts no commands after it.
    pub(crate) election_ms: Range<u64>,
    pub(crate) raft_heartbeat_ms: u64,
    pub(crate) snapshot_every_entries: u64,
    pub(crate) snapshot_keep_entries: u64,
    /// Interval at which a leader checks its members.
    pub(crate) leader_tick_ms: u64,
    pub(crate) node_down_after_ms: u64,
    pub(crate) replace_down_after_ms: u64,
    pub(crate) remove_down_after_ms: u64,
    /// Interval at which the states of a group's members are compared.
    pub(crate) state_check_ms: u64,
    /// The newest command version that the node reports to know.
    pub(crate) command_version: u32,
}

impl Tuning {
    /// The limits for a node in production.
    pub(crate) fn of(config: &ClusterConfig) -> Self {
        Self {
            election_ms: config.scale_ms(RAFT_ELECTION_MS_MIN)..config.election_timeout_ms,
            raft_heartbeat_ms: config.scale_ms(RAFT_HEARTBEAT_MS),
            node_down_after_ms: config.scale_ms(NODE_DOWN_AFTER_MS),
            replace_down_after_ms: config.replace_down_after_ms,
            remove_down_after_ms: config.remove_down_after_ms,
            ..Self::default()
        }
    }

    /// Interval at which a node probes the links to its peers.
    pub(crate) fn probe_interval(&self) -> Duration {
        Duration::from_millis(self.election_ms.end * 5 / 2)
    }

    /// Timeout of each half of a probe. A node that is this late for its peers would also lose its leadership.
    pub(crate) fn probe_timeout(&self) -> Duration {
        Duration::from_millis(self.election_ms.end * 2)
    }

    /// Longest pause between two messages of a directory node to a storage node.
    pub(crate) fn relay_interval(&self) -> Duration {
        Duration::from_millis(self.election_ms.end / 2)
    }

    /// Silence after which a storage node follows another directory node. It is shorter than an election, so the storage node
    /// learns about a new leader immediately even if it was following the old one.
    pub(crate) fn relay_timeout(&self) -> Duration {
        self.relay_interval() * 5 / 2
    }
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            election_ms: RAFT_ELECTION_MS_MIN..RAFT_ELECTION_MS_MAX,
            raft_heartbeat_ms: RAFT_HEARTBEAT_MS,
            snapshot_every_entries: SNAPSHOT_EVERY_ENTRIES,
            snapshot_keep_entries: SNAPSHOT_KEEP_ENTRIES,
            leader_tick_ms: HEARTBEAT_MS,
            node_down_after_ms: NODE_DOWN_AFTER_MS,
            replace_down_after_ms: REPLACE_DOWN_AFTER_MS,
            remove_down_after_ms: u64::MAX,
            state_check_ms: STATE_CHECK_MS,
            command_version: command::newest_version(),
        }
    }
}
