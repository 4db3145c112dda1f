//! Command-line flags of `hearthd`, with the descriptions that `hearthd --help` prints.
//!
//! Each setting may also come from an environment variable or from a TOML file. [`super`] merges these
//! sources and checks the result.

use std::path::{Path, PathBuf};

use clap::Parser;
use hearth_fabric::SOCKET_DIR_VARIABLE;
use hearth_tls::TLS_DIR_VARIABLE;
use serde::Deserialize;

use super::ConfigError;
use crate::telemetry::{LogFormat, LogLevel};

/// Runs one node of Hearth. Without arguments, the node forms a single-node cluster on loopback.
#[derive(Debug, Default, Parser)]
#[command(
    name = "hearthd",
    version,
    about,
    after_help = "Settings are taken from flags, then HEARTH_* variables, then the file, then defaults.\n\n\
    Examples:\n  hearthd                                       a single-node cluster on 127.0.0.1:7400\n  \
    hearthd --data-dir /data/b --listen 127.0.0.1:7410 --data-listen 127.0.0.1:7411 \\\n          \
    --http-listen 127.0.0.1:7412 --join 127.0.0.1:7400   a second node on the same host"
)]
pub struct Flags {
    /// TOML file with settings. The keys are the names of the flags, with underscores.
    #[arg(long, env = "HEARTH_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub(super) settings: Settings,
    /// Prints the resulting settings as TOML and exits.
    #[arg(long)]
    pub print_config: bool,
}

/// One source of settings: the command line with the environment, or a file. Absent settings are `None`.
#[derive(Debug, Default, Clone, Deserialize, clap::Args)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Settings {
    /// Name of this node, fixed at the first start. A new node with the name of one that is down replaces it.
    /// Default: <host name>-<port of --listen>.
    #[arg(long, env = "HEARTH_NAME")]
    pub(super) name: Option<String>,
    /// Folder for all data of this node. Default: $XDG_DATA_HOME/hearth or ~/.local/share/hearth.
    #[arg(long, env = "HEARTH_DATA_DIR", value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// Address of the gRPC services (directory, admin, Raft). Default: 127.0.0.1:7400.
    #[arg(long, env = "HEARTH_LISTEN", value_name = "IP:PORT")]
    pub(super) listen: Option<String>,
    /// Address of the block service. Default: 127.0.0.1:7401.
    #[arg(long, env = "HEARTH_DATA_LISTEN", value_name = "IP:PORT")]
    pub(super) data_listen: Option<String>,
    /// Addresses of the block service over RDMA, one for each network device, separated by commas; 0.0.0.0
    /// selects all RDMA devices. `off` disables it. Default: off.
    #[arg(long, env = "HEARTH_RDMA_LISTEN", value_name = "IP:PORT[,IP:PORT]...")]
    pub(super) rdma_listen: Option<String>,
    /// Declares that only hosts which may read and write the blocks of all tenants can reach the RDMA network. RDMA has no TLS, so a node
    /// with --tls-dir uses it only with this flag.
    #[arg(long, env = "HEARTH_RDMA_TRUSTED", num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    pub(super) rdma_trusted: Option<bool>,
    /// Folder of the Unix socket through which clients on this host read blocks in shared memory. The clients
    /// must use the same folder. Every process that can open the socket can read every block in memory. `off`
    /// disables it. Default: $XDG_RUNTIME_DIR/hearth, or /run/hearth for root.
    #[arg(long, env = SOCKET_DIR_VARIABLE, value_name = "DIR")]
    pub(super) socket_dir: Option<PathBuf>,
    /// Lets the clients of that socket write to the node's memory. Set it only if an engine reports that its GPU cannot pin
    /// read-only memory. Checksums still find damaged blocks.
    #[arg(long, env = "HEARTH_WRITABLE_ARENA", num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    pub(super) writable_arena: Option<bool>,
    /// Address of the HTTP service: /livez, /readyz, /metrics, /version and the router API (/register, /query
    /// and others). Default: 127.0.0.1:7402.
    #[arg(long, env = "HEARTH_HTTP_LISTEN", value_name = "IP:PORT")]
    pub(super) http_listen: Option<String>,
    /// Address that serves only /livez and /readyz, without TLS and on a thread of its own, so that probes do not wait for
    /// other callers of the HTTP service. `off` disables it. Default: off.
    #[arg(long, env = "HEARTH_PROBE_LISTEN", value_name = "IP:PORT")]
    pub(super) probe_listen: Option<String>,
    /// Public host names under which clients reach the HTTP service, separated by commas. IP addresses, names without a dot,
    /// and private ones such as *.internal and *.svc.cluster.local need no setting.
    #[arg(long, env = "HEARTH_HTTP_HOSTS", value_name = "HOST[,HOST]...")]
    pub(super) http_hosts: Option<String>,
    /// Host name or IP address under which other nodes and clients reach this node. Default: the address that
    /// it listens on, or for 0.0.0.0 the one from which it reaches the nodes of --join.
    #[arg(long, env = "HEARTH_ADVERTISE_HOST", value_name = "HOST")]
    pub(super) advertise_host: Option<String>,
    /// The --listen addresses of other nodes, separated by commas; the address of this node may be among them.
    /// A node without data joins the cluster that they belong to. Later it finds the others through them if
    /// addresses have changed. Names are resolved again each time.
    #[arg(long, env = "HEARTH_JOIN", value_name = "HOST:PORT[,HOST:PORT]...")]
    pub(super) join: Option<String>,
    /// Number of nodes without data that form a cluster together, if the nodes of --join belong to none.
    /// Without this flag a node with --join only joins, and a node without --join forms a cluster alone.
    #[arg(long, env = "HEARTH_EXPECT", value_name = "N")]
    pub(super) expect: Option<u32>,
    /// Id of the cluster that this node must belong to. The node refuses to join or to start in another
    /// cluster. A cluster that it forms gets this id.
    #[arg(long, env = "HEARTH_CLUSTER_ID", value_name = "HEX")]
    pub(super) cluster_id: Option<String>,
    /// Number of Raft groups that share the directory, 1 to 64, if this node forms the cluster.
    /// It cannot be changed later. Default: 2.
    #[arg(long, env = "HEARTH_DIRECTORY_GROUPS", value_name = "N")]
    pub(super) directory_groups: Option<u32>,
    /// Failure domain of this node, such as a rack. Voters and replicas are spread over zones. Default: one
    /// zone without a name.
    #[arg(long, env = "HEARTH_ZONE", value_name = "NAME")]
    pub(super) zone: Option<String>,
    /// Keeps this node from ever becoming a directory node. It stores blocks, and asks the directory nodes.
    #[arg(long, env = "HEARTH_STORAGE_ONLY", num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    pub(super) storage_only: Option<bool>,
    /// Longest election timeout in milliseconds, 400 to 10000; the same on all nodes. Raise it if busy leaders are deposed.
    /// A silent node is declared down after 7.5 times as long. Default: 400.
    #[arg(long, env = "HEARTH_ELECTION_TIMEOUT_MS", value_name = "MS")]
    pub(super) election_timeout_ms: Option<u64>,
    /// Memory for the directory, if this node is a directory node. Beyond it, new blocks are not listed. Default: a quarter
    /// of the memory of the host or container.
    #[arg(long, env = "HEARTH_DIRECTORY_MEMORY", value_name = "SIZE")]
    pub(super) directory_memory: Option<String>,
    /// Allocates all memory for blocks at the start, so that no put waits for a page. Default: true.
    #[arg(long, env = "HEARTH_PREFAULT_ARENA", value_name = "BOOL")]
    pub(super) prefault_arena: Option<bool>,
    /// Seconds that a voter may be down before another node replaces it as a voter. Default: 60.
    #[arg(long, env = "HEARTH_VOTER_LOST_AFTER_S", value_name = "SECONDS")]
    pub(super) voter_lost_after_s: Option<u64>,
    /// Seconds that a node may be down before the cluster removes it. It can then only return as a new node.
    /// Default: 604800, a week.
    #[arg(long, env = "HEARTH_REMOVE_DOWN_AFTER_S", value_name = "SECONDS")]
    pub(super) remove_down_after_s: Option<u64>,
    /// Size of the memory for blocks. The node allocates all of it at the start. Default: 1GiB.
    #[arg(long, env = "HEARTH_HOST_CAPACITY", value_name = "SIZE")]
    pub(super) host_capacity: Option<String>,
    /// Memory for the router's index of the blocks that engines hold. Default: 256MiB.
    #[arg(long, env = "HEARTH_ROUTER_MEMORY", value_name = "SIZE")]
    pub(super) router_memory: Option<String>,
    /// Disk space for blocks; 0 disables the disk tier. Default: 8GiB.
    #[arg(long, env = "HEARTH_NVME_CAPACITY", value_name = "SIZE")]
    pub(super) nvme_capacity: Option<String>,
    /// File or raw block device for blocks, with the size to use. Repeat the flag to stripe blocks over
    /// several devices. It replaces --nvme-capacity.
    #[arg(long, env = "HEARTH_NVME_SLAB", value_name = "PATH:SIZE", value_delimiter = ',')]
    pub(super) nvme_slab: Option<Vec<String>>,
    /// Mean size of the blocks that clients store. The node needs 256 bytes of memory for each block on disk, and checks at
    /// its start that it has them. The setting does not limit blocks. Default: 1MiB.
    #[arg(long, env = "HEARTH_EXPECTED_BLOCK_SIZE", value_name = "SIZE")]
    pub(super) expected_block_size: Option<String>,
    /// Returns extents that I/O errors took out of service, empty. Use it for one start after fixing the cause.
    #[arg(long, env = "HEARTH_NVME_REUSE_FAILED_EXTENTS", value_name = "BOOL")]
    #[arg(num_args = 0..=1, default_missing_value = "true")]
    pub(super) nvme_reuse_failed_extents: Option<bool>,
    /// I/O interface for the disks: auto, io-uring or threads. Default: auto.
    #[arg(long, env = "HEARTH_DISK_DRIVER", value_name = "DRIVER")]
    pub(super) disk_driver: Option<String>,
    /// Compression of blocks on disk: off or lz4. Default: off.
    #[arg(long, env = "HEARTH_COMPRESSION", value_name = "CODEC")]
    pub(super) compression: Option<String>,
    /// Bytes per second that this node may send to others to free space and to copy popular blocks. With 0 it stays a
    /// separate cache, which neither moves nor accepts blocks. Default: 2GiB.
    #[arg(long, env = "HEARTH_MOVE_RATE", value_name = "SIZE")]
    pub(super) move_rate: Option<String>,
    /// Time that an unreachable node has to return before its replicas are copied again, in milliseconds.
    /// Default: 10000.
    #[arg(long, env = "HEARTH_REPAIR_GRACE_MS", value_name = "MS", hide = true)]
    pub(super) repair_grace_ms: Option<u64>,
    /// Longest time that a put waits for other nodes to confirm its announcement, in milliseconds. Default:
    /// 20.
    #[arg(long, env = "HEARTH_ANNOUNCE_TIMEOUT_MS", value_name = "MS", hide = true)]
    pub(super) announce_timeout_ms: Option<u64>,
    /// Time after SIGTERM for requests in flight and for writing blocks to disk, in seconds. After that, blocks that were
    /// not put as durable may be lost. Default: 20.
    #[arg(long, env = "HEARTH_SHUTDOWN_TIMEOUT_S", value_name = "S")]
    pub(super) shutdown_timeout_s: Option<u64>,
    /// Folder with ca.crt, tls.crt and tls.key. Enables mutual TLS: nodes and clients need certificates of
    /// this authority. Those of nodes need the DNS name `hearth` and the URI `hearth://node`. The files may change
    /// while the node runs.
    #[arg(long, env = TLS_DIR_VARIABLE, value_name = "DIR")]
    pub(super) tls_dir: Option<PathBuf>,
    /// Format of the log on standard error. Default: text.
    #[arg(long, env = "HEARTH_LOG_FORMAT", value_name = "FORMAT")]
    pub(super) log_format: Option<LogFormat>,
    /// Events to log: off, error, warn, info, debug or trace, and other levels for some modules, as in
    /// `info,hearth_store=debug`. A change in the settings file applies without a restart. Default: info.
    #[arg(long, env = "HEARTH_LOG", value_name = "LEVEL")]
    pub(super) log_level: Option<LogLevel>,
    /// Allows listeners beyond loopback without TLS. Anyone who can reach such a port can read and write
    /// every block.
    #[arg(long, env = "HEARTH_INSECURE", num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    pub(super) insecure: Option<bool>,
}

impl Settings {
    /// Returns these settings, with absent ones taken from `fallback`.
    pub(super) fn with_fallback(self, fallback: Self) -> Self {
        Self {
            name: self.name.or(fallback.name),
            data_dir: self.data_dir.or(fallback.data_dir),
            listen: self.listen.or(fallback.listen),
            data_listen: self.data_listen.or(fallback.data_listen),
            rdma_listen: self.rdma_listen.or(fallback.rdma_listen),
            rdma_trusted: self.rdma_trusted.or(fallback.rdma_trusted),
            socket_dir: self.socket_dir.or(fallback.socket_dir),
            writable_arena: self.writable_arena.or(fallback.writable_arena),
            http_listen: self.http_listen.or(fallback.http_listen),
            probe_listen: self.probe_listen.or(fallback.probe_listen),
            http_hosts: self.http_hosts.or(fallback.http_hosts),
            advertise_host: self.advertise_host.or(fallback.advertise_host),
            join: self.join.or(fallback.join),
            expect: self.expect.or(fallback.expect),
            cluster_id: self.cluster_id.or(fallback.cluster_id),
            directory_groups: self.directory_groups.or(fallback.directory_groups),
            zone: self.zone.or(fallback.zone),
            storage_only: self.storage_only.or(fallback.storage_only),
            election_timeout_ms: self.election_timeout_ms.or(fallback.election_timeout_ms),
            directory_memory: self.directory_memory.or(fallback.directory_memory),
            prefault_arena: self.prefault_arena.or(fallback.prefault_arena),
            voter_lost_after_s: self.voter_lost_after_s.or(fallback.voter_lost_after_s),
            remove_down_after_s: self.remove_down_after_s.or(fallback.remove_down_after_s),
            host_capacity: self.host_capacity.or(fallback.host_capacity),
            router_memory: self.router_memory.or(fallback.router_memory),
            nvme_capacity: self.nvme_capacity.or(fallback.nvme_capacity),
            nvme_slab: self.nvme_slab.or(fallback.nvme_slab),
            expected_block_size: self.expected_block_size.or(fallback.expected_block_size),
            nvme_reuse_failed_extents: self.nvme_reuse_failed_extents.or(fallback.nvme_reuse_failed_extents),
            disk_driver: self.disk_driver.or(fallback.disk_driver),
            compression: self.compression.or(fallback.compression),
            move_rate: self.move_rate.or(fallback.move_rate),
            repair_grace_ms: self.repair_grace_ms.or(fallback.repair_grace_ms),
            announce_timeout_ms: self.announce_timeout_ms.or(fallback.announce_timeout_ms),
            shutdown_timeout_s: self.shutdown_timeout_s.or(fallback.shutdown_timeout_s),
            tls_dir: self.tls_dir.or(fallback.tls_dir),
            log_format: self.log_format.or(fallback.log_format),
            log_level: self.log_level.or(fallback.log_level),
            insecure: self.insecure.or(fallback.insecure),
        }
    }
}

/// Reads the settings from a TOML file.
pub(super) fn read_file(path: &Path) -> Result<Settings, ConfigError> {
    let text = std::fs::read_to_string(path)
        .map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })?;
    toml::from_str(&text).map_err(|source| ConfigError::Malformed { path: path.to_owned(), source })
}
