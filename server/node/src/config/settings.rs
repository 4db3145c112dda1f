//! Declarations for all `hearthd` settings.
//!
//! One field yields the flag, the environment variable, the key in the file, the line in `--print-config` and the row in
//! `docs/reference/configuration.md`. Its docstring is the `--help` text. [`super`] checks how settings combine.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;

use clap::builder::{BoolishValueParser, OsStringValueParser, TypedValueParser};
use clap::{ArgAction, value_parser};
use hearth_daemon::settings::{FIXED, RELOADED, SettingSources, path_value};
use hearth_daemon::telemetry::{LogFormat, LogLevel};
use hearth_fabric::{RdmaDevices, SOCKET_DIR_VARIABLE, default_socket_dir};
use hearth_proto::limits::{NODES_MAX, RAFT_ELECTION_MS_MAX, REPAIR_GRACE_MS, REPLACE_DOWN_AFTER_MS};
use hearth_proto::{ClusterId, ClusterName, DirectoryGroups};
use hearth_text::duration::{self, TimeUnit};
use hearth_text::list::{self, CommaList};
use hearth_text::{address, path, size};
use hearth_tls::TLS_DIR_VARIABLE;

use super::{DiskConfig, RdmaListen, parse};

/// Default for `--data-dir`. It is empty if the user has no home directory.
static DEFAULT_DATA_DIR: LazyLock<PathBuf> = LazyLock::new(|| default_data_dir().unwrap_or_default());
static DEFAULT_SOCKET_DIR: LazyLock<PathBuf> = LazyLock::new(|| default_socket_dir().unwrap_or("off".into()));
static DEFAULT_DIRECTORY_GROUPS: LazyLock<String> =
    LazyLock::new(|| DirectoryGroups::default().count().to_string());

/// A value that `off` disables. Under its own name, clap would take the `Option` for a flag that may be absent.
type OrOff<T> = Option<T>;

/// The settings of a node. [`Config::read`] and [`Config::from_arguments`] return them checked.
#[derive(Debug, Clone, clap::Args)]
#[command(
    version,
    about = "Runs one node of Hearth. Without arguments, the node forms a single-node cluster on loopback",
    long_about = None,
    next_help_heading = FIXED,
    after_help = "Settings are taken from flags, then HEARTH_* variables, then the file, then defaults.\n\n\
    Examples:\n  hearthd                                       a single-node cluster on 127.0.0.1:7400\n  \
    hearthd --data-dir /data/b --listen 127.0.0.1:7410 --data-listen 127.0.0.1:7411 \\\n          \
    --http-listen 127.0.0.1:7412 --join 127.0.0.1:7400   a second node on the same host"
)]
pub struct Config {
    /// TOML file with settings. The keys are the names of the flags, with underscores.
    #[arg(long, env = "HEARTH_CONFIG", value_name = "FILE", value_parser = path_value(), help_heading = None)]
    pub config: Option<PathBuf>,
    /// Name of this node, fixed at the first start. A new node with the same name as a down node replaces it as a voter; the
    /// old node may still return. Default: the host name, a hyphen and the --listen port.
    #[arg(long, env = "HEARTH_NAME", value_name = "NAME", value_parser = parse::name)]
    pub name: Option<String>,
    /// Directory for all data on this node. Default: $XDG_DATA_HOME/hearth or ~/.local/share/hearth.
    // The parser accepts an empty default, because the file may still name a directory.
    #[arg(long, env = "HEARTH_DATA_DIR", value_name = "DIR")]
    #[arg(default_value = DEFAULT_DATA_DIR.as_os_str())]
    #[arg(value_parser = OsStringValueParser::new().map(PathBuf::from).try_map(path::expand), hide_default_value = true)]
    pub data_dir: PathBuf,
    /// Address of the gRPC services (directory, admin, Raft).
    #[arg(long, env = "HEARTH_LISTEN", value_name = "IP:PORT")]
    #[arg(default_value = "127.0.0.1:7400", value_parser = address::parse_socket)]
    pub listen: SocketAddr,
    /// Address of the block service.
    #[arg(long, env = "HEARTH_DATA_LISTEN", value_name = "IP:PORT")]
    #[arg(default_value = "127.0.0.1:7401", value_parser = address::parse_socket)]
    pub data_listen: SocketAddr,
    /// RDMA addresses for the block service. `auto` uses the NICs in --rdma-devices with the --data-listen port, unless that
    /// is on loopback. 0.0.0.0 uses them with another port. `off` disables RDMA.
    #[arg(long, env = "HEARTH_RDMA_LISTEN", value_name = "IP:PORT[,IP:PORT]...")]
    #[arg(default_value = "auto", value_parser = parse::rdma_listen)]
    pub rdma_listen: RdmaListen,
    /// The NICs that the node uses for RDMA: names such as `mlx5_0,mlx5_1`, or `^mlx5_8` for all others. `auto`
    /// leaves out the devices with at most half the rate of the rails.
    #[arg(long, env = "HEARTH_RDMA_DEVICES", value_name = "NAME[,NAME]...", default_value = "auto")]
    pub rdma_devices: RdmaDevices,
    /// Traffic class for copies to other nodes over RoCE, from 0 to 255. Clients choose the class for their own connections.
    /// Default: $NCCL_IB_TC, or else the system default.
    #[arg(long, env = "HEARTH_RDMA_TRAFFIC_CLASS", value_name = "N")]
    pub rdma_traffic_class: Option<u8>,
    /// Service level for copies to other nodes over InfiniBand, from 0 to 15. Clients choose the level for their own
    /// connections. Default: $NCCL_IB_SL, or else the subnet manager's default.
    #[arg(long, env = "HEARTH_RDMA_SERVICE_LEVEL", value_name = "N", value_parser = value_parser!(u8).range(..=15))]
    pub rdma_service_level: Option<u8>,
    /// Permits a node with --tls-dir to use RDMA. Callers still need their certificates, but the bytes of blocks cross the
    /// RDMA network without encryption.
    #[arg(long, env = "HEARTH_RDMA_UNENCRYPTED", value_name = "BOOL", num_args = 0..=1)]
    #[arg(value_parser = BoolishValueParser::new())]
    pub rdma_unencrypted: bool,
    /// Directory for the Unix socket through which clients on this host read blocks in shared memory. Clients must use the
    /// same directory. Without TLS, any such client can read every block in the node's memory. `off` disables it. Default:
    /// $XDG_RUNTIME_DIR/hearth, or /run/hearth for root.
    #[arg(long, env = SOCKET_DIR_VARIABLE, value_name = "DIR")]
    #[arg(default_value = DEFAULT_SOCKET_DIR.as_os_str())]
    #[arg(value_parser = path_value().map(parse::folder_or_off), hide_default_value = true)]
    pub socket_dir: OrOff<PathBuf>,
    /// Address of the HTTP service: /livez, /readyz, /metrics, /version and the router API (/register, /query and
    /// others).
    #[arg(long, env = "HEARTH_HTTP_LISTEN", value_name = "IP:PORT")]
    #[arg(default_value = "127.0.0.1:7402", value_parser = address::parse_socket)]
    pub http_listen: SocketAddr,
    /// Address that serves only /livez and /readyz, without TLS and on a dedicated thread, so that probes do not wait for
    /// other HTTP requests. `off` disables it.
    #[arg(long, env = "HEARTH_PROBE_LISTEN", value_name = "IP:PORT")]
    #[arg(default_value = "off", value_parser = parse::address_or_off)]
    pub probe_listen: OrOff<SocketAddr>,
    /// Public host names under which clients reach the HTTP service, separated by commas. IP addresses, names without a
    /// dot, and private ones such as *.internal and *.svc.cluster.local need no setting.
    #[arg(long, env = "HEARTH_HTTP_HOSTS", value_name = "HOST[,HOST]...")]
    #[arg(default_value = "", value_parser = list::of(address::parse_host), hide_default_value = true)]
    #[arg(help_heading = RELOADED)]
    pub http_hosts: CommaList<String>,
    /// Host name or IP address under which other nodes and clients reach this node. Default: the address that it
    /// listens on, or for 0.0.0.0 the one from which it reaches the nodes of --join.
    #[arg(long, env = "HEARTH_ADVERTISE_HOST", value_name = "HOST")]
    #[arg(value_parser = address::parse_host)]
    pub advertise_host: Option<String>,
    /// Comma-separated --listen addresses of other nodes; the list may include this node. A node without data joins their
    /// cluster. Later it uses the list to find the other nodes if addresses have changed. Names are resolved on every
    /// attempt.
    #[arg(long, env = "HEARTH_JOIN", value_name = "HOST:PORT[,HOST:PORT]...")]
    #[arg(value_parser = list::non_empty(address::parse_host_port))]
    pub(super) join: Vec<CommaList<String>>,
    /// Number of nodes without data that form a cluster together, if the --join nodes do not belong to one yet. Without this
    /// flag a node with --join only joins, and a node without --join forms a cluster alone.
    #[arg(long = "expect", env = "HEARTH_EXPECT", value_name = "N")]
    #[arg(value_parser = value_parser!(u32).range(1..=NODES_MAX as i64))]
    pub expected_nodes: Option<u32>,
    /// Id of the cluster that this node must belong to. The node refuses to join or to start in another cluster. A
    /// cluster that it forms gets this id.
    #[arg(long, env = "HEARTH_CLUSTER_ID", value_name = "HEX")]
    pub cluster_id: Option<ClusterId>,
    /// Name of the cluster that this node forms or must belong to. Engines follow a new cluster with the same name once the
    /// old one is lost. Default: derived from --join when the cluster forms, or without it from this node's address.
    #[arg(long, env = "HEARTH_CLUSTER_NAME", value_name = "NAME")]
    // By default, clap would use `From<String>`, which accepts every text.
    #[arg(value_parser = str::parse::<ClusterName>)]
    pub cluster_name: Option<ClusterName>,
    /// Number of Raft groups that share the directory, 1 to 64, if this node forms the cluster. It cannot be changed
    /// later.
    #[arg(long, env = "HEARTH_DIRECTORY_GROUPS", value_name = "N")]
    #[arg(default_value = DEFAULT_DIRECTORY_GROUPS.as_str(), value_parser = parse::directory_groups)]
    pub directory_groups: DirectoryGroups,
    /// Failure domain of this node, such as a rack. Voters and replicas are spread over zones. Default: one zone
    /// without a name.
    #[arg(long, env = "HEARTH_ZONE", value_name = "NAME", value_parser = parse::name)]
    pub zone: Option<String>,
    /// Keeps this node from ever becoming a directory node. It stores blocks, and asks the directory nodes.
    #[arg(long, env = "HEARTH_STORAGE_ONLY", value_name = "BOOL", num_args = 0..=1)]
    #[arg(value_parser = BoolishValueParser::new())]
    pub storage_only: bool,
    /// Longest election timeout in milliseconds, 400 to 10000; the same on all nodes. Raise it if busy leaders are
    /// deposed. A silent node is declared down after 7.5 times as long.
    #[arg(long, env = "HEARTH_ELECTION_TIMEOUT_MS", value_name = "MS")]
    #[arg(default_value_t = RAFT_ELECTION_MS_MAX)]
    #[arg(value_parser = duration::whole(TimeUnit::Milliseconds, RAFT_ELECTION_MS_MAX..=10_000))]
    pub election_timeout_ms: u64,
    /// Memory for the directory, if this node is a directory node. Beyond it, new blocks replace old ones. Default: a
    /// quarter of the memory of the host or container.
    #[arg(long = "directory-memory", env = "HEARTH_DIRECTORY_MEMORY", value_name = "SIZE")]
    #[arg(value_parser = size::parse)]
    pub directory_memory_bytes: Option<u64>,
    /// Allocates all memory for blocks at the start, so that no put waits for a page.
    #[arg(long, env = "HEARTH_PREFAULT_ARENA", value_name = "BOOL")]
    #[arg(default_value = "true", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub prefault_arena: bool,
    /// Seconds that a directory node may be down before another node copies the directory and replaces it.
    #[arg(long = "replace-down-after-s", env = "HEARTH_REPLACE_DOWN_AFTER_S", value_name = "SECONDS")]
    #[arg(default_value_t = REPLACE_DOWN_AFTER_MS / 1_000, value_parser = parse::replace_down_after_ms)]
    pub replace_down_after_ms: u64,
    /// Seconds that a node may be down before the cluster removes it. If it returns, it joins as a new node. The
    /// default is a week.
    #[arg(long = "remove-down-after-s", env = "HEARTH_REMOVE_DOWN_AFTER_S", value_name = "SECONDS")]
    #[arg(default_value = "604800", value_parser = parse::seconds_as_ms)]
    pub remove_down_after_ms: u64,
    /// Memory reserved for blocks. The node allocates all of it at startup.
    #[arg(long = "host-capacity", env = "HEARTH_HOST_CAPACITY", value_name = "SIZE")]
    #[arg(default_value = "1GiB", value_parser = parse::capacity_bytes)]
    pub host_capacity_bytes: u64,
    /// Memory for the router's index of the blocks that engines hold.
    #[arg(long = "router-memory", env = "HEARTH_ROUTER_MEMORY", value_name = "SIZE")]
    #[arg(default_value = "256MiB", value_parser = parse::memory_bytes)]
    pub router_memory_bytes: usize,
    /// Disk space for blocks; 0 disables the disk tier.
    // With --nvme-slab, `Config::read` replaces the default with the total size of the slabs.
    #[arg(long = "nvme-capacity", env = "HEARTH_NVME_CAPACITY", value_name = "SIZE")]
    #[arg(default_value = "8GiB", value_parser = parse::capacity_bytes_or_zero, conflicts_with = "slabs")]
    pub nvme_capacity_bytes: u64,
    /// Mean size of the blocks that clients store. The node needs 256 bytes of memory for each block on disk, and checks at
    /// startup that this memory is available. The setting does not limit blocks.
    #[arg(long = "expected-block-size", env = "HEARTH_EXPECTED_BLOCK_SIZE", value_name = "SIZE")]
    #[arg(default_value = "1MiB", value_parser = parse::block_bytes)]
    pub expected_block_bytes: u64,
    /// Settings of the disk tier.
    #[command(flatten)]
    pub disk: DiskConfig,
    /// Bytes per day that this node may write to all its drives together, such as 8TiB. Beyond it, new blocks stay in
    /// memory. Durable puts, pins and drains are always written, also with 0. Default: no limit.
    #[arg(long = "write-budget", env = "HEARTH_WRITE_BUDGET", value_name = "SIZE")]
    #[arg(default_value = "none", value_parser = parse::write_budget, hide_default_value = true)]
    pub write_budget_bytes: OrOff<u64>,
    /// Makes this node the remote storage tier. It takes only the blocks that other nodes would evict, and returns those that
    /// are used again. --data-dir must be an existing directory on the mounted file system. Implies --storage-only.
    #[arg(long, env = "HEARTH_COLD", value_name = "BOOL", num_args = 0..=1)]
    #[arg(value_parser = BoolishValueParser::new())]
    pub cold: bool,
    /// Keeps this node a separate cache. It neither moves blocks to other nodes when it is full, nor accepts such blocks.
    /// Replicas and drains are not affected.
    #[arg(long, env = "HEARTH_SEPARATE_CACHE", value_name = "BOOL", num_args = 0..=1)]
    #[arg(value_parser = BoolishValueParser::new())]
    pub separate_cache: bool,
    /// Time that an unreachable node has to return before its replicas are copied again, in milliseconds.
    #[arg(long, env = "HEARTH_REPAIR_GRACE_MS", value_name = "MS")]
    #[arg(default_value_t = REPAIR_GRACE_MS, value_parser = duration::parse_ms, hide = true)]
    pub repair_grace_ms: u64,
    /// Longest time that a put waits for other nodes to confirm its announcement, in milliseconds.
    #[arg(long, env = "HEARTH_ANNOUNCE_TIMEOUT_MS", value_name = "MS")]
    #[arg(default_value = "20", value_parser = duration::parse_ms, hide = true)]
    pub announce_timeout_ms: u64,
    /// Time after SIGTERM for requests in flight and for writing blocks to disk, in seconds. After that, blocks that
    /// were not put as durable may be lost.
    #[arg(long = "shutdown-timeout-s", env = "HEARTH_SHUTDOWN_TIMEOUT_S", value_name = "S")]
    #[arg(default_value = "20", value_parser = parse::seconds_as_ms)]
    pub shutdown_timeout_ms: u64,
    /// Directory with ca.crt, tls.crt and tls.key. Enables mutual TLS: nodes and clients need certificates from this CA. Node
    /// certificates need the DNS name `hearth` and the URI `hearth://node`. The files may change while the node runs.
    #[arg(long, env = TLS_DIR_VARIABLE, value_name = "DIR", value_parser = path_value())]
    pub tls_dir: Option<PathBuf>,
    /// Format of the log on standard error.
    #[arg(long, env = "HEARTH_LOG_FORMAT", value_name = "FORMAT")]
    #[arg(default_value = "text")]
    pub log_format: LogFormat,
    /// Events to log: off, error, warn, info, debug or trace, and other levels for some modules, as in
    /// `info,hearth_store=debug`.
    #[arg(long, env = "HEARTH_LOG", value_name = "LEVEL")]
    #[arg(default_value = "info", help_heading = RELOADED)]
    pub log_level: LogLevel,
    /// Allows listeners beyond loopback without TLS. Anyone who can reach such a port can read and write every block.
    #[arg(long, env = "HEARTH_INSECURE", value_name = "BOOL", num_args = 0..=1)]
    #[arg(value_parser = BoolishValueParser::new())]
    pub insecure: bool,
    /// Prints the resulting settings as TOML and exits.
    #[arg(long, help_heading = None)]
    pub print_config: bool,
    /// Where the settings come from, to print them and to read them again.
    #[arg(skip)]
    pub(super) sources: SettingSources,
}

fn default_data_dir() -> Option<PathBuf> {
    if let Some(data_home) = folder_in_variable("XDG_DATA_HOME") {
        return Some(data_home.join("hearth"));
    }
    let home = folder_in_variable("HOME")?;
    Some(home.join(".local/share/hearth"))
}

/// Returns the directory that an environment variable names; `None` if the variable is unset or empty.
fn folder_in_variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}
