//! Settings of `hearthd`. Flags take precedence over environment variables, the TOML file and the defaults,
//! in this order.
//!
//! This module merges and checks the settings. It opens no file except the TOML file.

mod disk;
mod flags;
mod parse;
mod reload;

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use hearth_fabric::default_socket_dir;
use hearth_proto::limits::{EXTENT_BYTES, NODE_DOWN_AFTER_MS};
use hearth_proto::{ClusterId, DirectoryGroups};

pub use self::disk::DiskConfig;
use self::disk::DiskSettings;
pub use self::flags::Flags;
use self::flags::{Settings, read_file};
use self::parse::{
    default_data_dir, invalid_value, join_addresses, parse_address, parse_election_timeout,
    parse_expected_nodes, parse_host, parse_name, parse_optional_address, parse_rdma_addresses, parse_seeds,
    parse_size, parse_voter_lost_after,
};
pub(crate) use self::reload::SettingsFile;
use crate::telemetry::{LogFormat, LogLevel};

/// Size of the smallest arena that a store can use.
pub(crate) const ARENA_BYTES_MIN: u64 = EXTENT_BYTES as u64;
/// Default for `--announce-timeout-ms`.
const ANNOUNCE_WAIT_MS: u64 = 20;
/// Default for `--repair-grace-ms`. It covers a restart, after which the blocks on disk are available again.
const REPAIR_GRACE_MS: u64 = 10_000;

// The grace period must outlast failure detection, or repairs would begin before a silent node counts as
// down.
const _: () = assert!(REPAIR_GRACE_MS > NODE_DOWN_AFTER_MS);

/// Default for `--remove-down-after-s`: a week.
const REMOVE_DOWN_AFTER_S: u64 = 7 * 24 * 3_600;
const SHUTDOWN_TIMEOUT_S: u64 = 20;

/// Checked settings of a node.
#[derive(Debug, Clone)]
pub struct Config {
    /// Name of the node, if configured.
    pub name: Option<String>,
    /// Folder for all data of this node.
    pub data_dir: PathBuf,
    /// Address of the gRPC services.
    pub listen: SocketAddr,
    /// Address of the block service.
    pub data_listen: SocketAddr,
    /// Addresses of the block service over RDMA, one for each device that the node advertises.
    pub rdma_listen: Vec<SocketAddr>,
    /// Whether the operator has declared the RDMA network trusted, so that a node with TLS uses it.
    pub rdma_trusted: bool,
    /// Folder of the socket for clients on this host, if shared memory is enabled.
    pub socket_dir: Option<PathBuf>,
    /// Whether the clients of the socket can write to the arena.
    pub writable_arena: bool,
    /// Address of the HTTP service: health, metrics and the router API.
    pub http_listen: SocketAddr,
    /// Address of the listener for health probes only, if enabled.
    pub probe_listen: Option<SocketAddr>,
    /// Public host names of the HTTP service.
    pub http_hosts: Vec<String>,
    /// Host under which others reach this node, if it differs from the listening address.
    pub advertise_host: Option<String>,
    /// Addresses through which the node finds the other nodes of its cluster. Its own may be among them.
    pub join: Vec<String>,
    /// How many nodes without a cluster form one together. `None` for a node that only joins, or forms one alone.
    pub expected_nodes: Option<u32>,
    /// The cluster that this node must belong to.
    pub cluster_id: Option<ClusterId>,
    /// Number of Raft groups for the directory of a cluster that this node forms.
    pub directory_groups: Option<DirectoryGroups>,
    /// Failure domain of this node; empty if not configured.
    pub zone: String,
    /// Whether this node never becomes a directory node.
    pub storage_only: bool,
    /// Longest Raft election timeout.
    pub election_timeout_ms: u64,
    /// Memory limit of the directory; `None` for a share of the host's memory.
    pub directory_memory_bytes: Option<u64>,
    /// Whether all pages of the arena are allocated at the start.
    pub prefault_arena: bool,
    /// Time that a voter may be down before another node replaces it as a voter.
    pub voter_lost_after_ms: u64,
    /// Time that a node may be down before the cluster removes it.
    pub remove_down_after_ms: u64,
    /// Size of the arena in bytes.
    pub host_capacity_bytes: u64,
    /// Memory budget of the router's index.
    pub router_memory_bytes: usize,
    /// Total size of the slabs in bytes; 0 disables the disk tier.
    pub nvme_capacity_bytes: u64,
    /// Mean size of blocks, from which the memory for their metadata follows.
    pub expected_block_bytes: u64,
    /// Settings of the disk tier.
    pub disk: DiskConfig,
    /// Rate limit for moves and for copies of popular blocks; 0 disables both.
    pub move_bytes_per_second: u64,
    /// Time that an unreachable node has to return before its replicas are copied again.
    pub repair_grace_ms: u64,
    /// Longest time that a put waits for other nodes to confirm its announcement.
    pub announce_timeout_ms: u64,
    /// Time after a signal for requests in flight and for writing blocks to disk.
    pub shutdown_timeout_s: u64,
    /// Folder of the TLS certificates, if TLS is enabled.
    pub tls_dir: Option<PathBuf>,
    /// How the node formats each event in its log.
    pub log_format: LogFormat,
    /// The events that are logged.
    pub log_level: LogLevel,
    /// Whether listeners beyond loopback are allowed without TLS.
    pub insecure: bool,
    source: ConfigSource,
}

/// Where the settings come from, to read them again.
#[derive(Clone, Default)]
struct ConfigSource {
    file: Option<PathBuf>,
    flags: Settings,
}

impl fmt::Debug for ConfigSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ConfigSource")
    }
}

/// Error in the settings. Each message names the setting and the fix.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the settings file {}: {source}; check --config", path.display())]
    Unreadable { path: PathBuf, source: std::io::Error },
    /// The file is not valid TOML, or has an unknown key.
    #[error("the settings file {} is invalid: {source}", path.display())]
    Malformed {
        path: PathBuf,
        /// Position and problem, with the valid keys.
        source: toml::de::Error,
    },
    /// A setting has a value that the node cannot use. The message names the flag and the problem.
    #[error("{setting}: {problem}")]
    InvalidValue {
        /// The flag.
        setting: &'static str,
        /// The problem and the fix.
        problem: String,
    },
    /// A listener is reachable from other machines without TLS.
    #[error(
        "{setting} {address} is reachable from other machines without TLS: anyone could read and write every \
         block. Set --tls-dir, bind to 127.0.0.1, or accept the risk with --insecure"
    )]
    Exposed {
        /// The flag.
        setting: &'static str,
        address: SocketAddr,
    },
}

impl Config {
    /// Merges the flags, the environment, the settings file and the defaults, and checks the result.
    ///
    /// # Errors
    /// [`ConfigError`], which names the setting and the fix.
    pub fn resolve(flags: Flags) -> Result<Self, ConfigError> {
        Self::read(ConfigSource { file: flags.config, flags: flags.settings })
    }

    fn read(source: ConfigSource) -> Result<Self, ConfigError> {
        let file = match &source.file {
            Some(path) => read_file(path)?,
            None => Settings::default(),
        };
        let config = Self::resolve_settings(source.flags.clone().with_fallback(file))?;
        Ok(Self { source, ..config })
    }

    fn resolve_settings(s: Settings) -> Result<Self, ConfigError> {
        let has_nvme_capacity = s.nvme_capacity.is_some();
        let disk = DiskSettings {
            nvme_slab: s.nvme_slab,
            disk_driver: s.disk_driver,
            nvme_reuse_failed_extents: s.nvme_reuse_failed_extents,
            compression: s.compression,
        };
        let mut config = Self {
            name: s.name.map(|name| parse_name("--name", name)).transpose()?,
            data_dir: s.data_dir.map_or_else(default_data_dir, Ok)?,
            listen: parse_address("--listen", s.listen, "127.0.0.1:7400")?,
            data_listen: parse_address("--data-listen", s.data_listen, "127.0.0.1:7401")?,
            rdma_listen: parse_rdma_addresses(s.rdma_listen)?,
            rdma_trusted: s.rdma_trusted.unwrap_or(false),
            writable_arena: s.writable_arena.unwrap_or(false),
            socket_dir: match s.socket_dir {
                Some(dir) => (dir.as_os_str() != "off").then_some(dir),
                None => default_socket_dir(),
            },
            http_listen: parse_address("--http-listen", s.http_listen, "127.0.0.1:7402")?,
            probe_listen: parse_optional_address("--probe-listen", s.probe_listen)?,
            http_hosts: match s.http_hosts.as_deref() {
                None | Some("") => Vec::new(),
                Some(hosts) => {
                    let parse = |host: &str| parse_host("--http-hosts", host.trim().to_owned());
                    hosts.split(',').map(parse).collect::<Result<_, _>>()?
                }
            },
            advertise_host: s.advertise_host.map(|host| parse_host("--advertise-host", host)).transpose()?,
            join: s.join.map_or(Ok(Vec::new()), |seeds| parse_seeds(&seeds))?,
            expected_nodes: s.expect.map(parse_expected_nodes).transpose()?,
            cluster_id: s
                .cluster_id
                .map(|text| text.parse().map_err(|e| invalid_value("--cluster-id", &e)))
                .transpose()?,
            directory_groups: s
                .directory_groups
                .map(|count| DirectoryGroups::new(count).map_err(|e| invalid_value("--directory-groups", &e)))
                .transpose()?,
            zone: s.zone.map(|zone| parse_name("--zone", zone)).transpose()?.unwrap_or_default(),
            storage_only: s.storage_only.unwrap_or(false),
            election_timeout_ms: parse_election_timeout(s.election_timeout_ms)?,
            directory_memory_bytes: s
                .directory_memory
                .map(|size| parse_size("--directory-memory", Some(size), 0))
                .transpose()?,
            prefault_arena: s.prefault_arena.unwrap_or(true),
            voter_lost_after_ms: parse_voter_lost_after(s.voter_lost_after_s)?,
            // The limit fits every integer type that stores it.
            remove_down_after_ms: s.remove_down_after_s.unwrap_or(REMOVE_DOWN_AFTER_S).min(1 << 40) * 1_000,
            host_capacity_bytes: parse_size("--host-capacity", s.host_capacity, 1 << 30)?,
            router_memory_bytes: usize::try_from(parse_size("--router-memory", s.router_memory, 256 << 20)?)
                .unwrap_or(usize::MAX),
            nvme_capacity_bytes: parse_size("--nvme-capacity", s.nvme_capacity, 8 << 30)?,
            expected_block_bytes: parse_size("--expected-block-size", s.expected_block_size, 1 << 20)?,
            disk: disk.validate()?,
            move_bytes_per_second: parse_size("--move-rate", s.move_rate, 2 << 30)?,
            repair_grace_ms: s.repair_grace_ms.unwrap_or(REPAIR_GRACE_MS),
            announce_timeout_ms: s.announce_timeout_ms.unwrap_or(ANNOUNCE_WAIT_MS),
            shutdown_timeout_s: s.shutdown_timeout_s.unwrap_or(SHUTDOWN_TIMEOUT_S).min(1 << 32),
            tls_dir: s.tls_dir,
            log_format: s.log_format.unwrap_or_default(),
            log_level: s.log_level.unwrap_or_default(),
            insecure: s.insecure.unwrap_or(false),
            source: ConfigSource::default(),
        };
        if let Some(slab_bytes) = config.disk.total_slab_bytes() {
            if has_nvme_capacity {
                let problem =
                    "not allowed together with --nvme-slab, which includes the size of each slab".into();
                return Err(ConfigError::InvalidValue { setting: "--nvme-capacity", problem });
            }
            config.nvme_capacity_bytes = slab_bytes;
        }
        if config.join.is_empty() && config.expected_nodes.is_some_and(|count| count > 1) {
            let problem = "several nodes need --join with their --listen addresses to find each other".into();
            return Err(ConfigError::InvalidValue { setting: "--expect", problem });
        }
        config.check_capacities()?;
        config.check_exposure()?;
        Ok(config)
    }

    /// Names under which web browsers may reach the HTTP service, besides private ones.
    pub(crate) fn own_hosts(&self) -> impl Iterator<Item = String> {
        self.http_hosts.iter().chain(&self.advertise_host).cloned()
    }

    fn check_capacities(&self) -> Result<(), ConfigError> {
        let min = ARENA_BYTES_MIN;
        for (setting, bytes, allows_zero) in [
            ("--host-capacity", self.host_capacity_bytes, false),
            ("--nvme-capacity", self.nvme_capacity_bytes, true),
        ] {
            if bytes < min && !(allows_zero && bytes == 0) {
                let problem = format!("{bytes} bytes are too small; use at least {} MiB", min >> 20);
                return Err(ConfigError::InvalidValue { setting, problem });
            }
        }
        if !(1..=hearth_proto::limits::BLOCK_BYTES_MAX as u64).contains(&self.expected_block_bytes) {
            let problem = format!("no block has {} bytes; use up to 64MiB", self.expected_block_bytes);
            return Err(ConfigError::InvalidValue { setting: "--expected-block-size", problem });
        }
        Ok(())
    }

    fn check_exposure(&self) -> Result<(), ConfigError> {
        match self.exposed_listeners().next() {
            Some((setting, address)) if !self.insecure => Err(ConfigError::Exposed { setting, address }),
            _ => Ok(()),
        }
    }

    /// Listeners that other machines can reach without authentication.
    fn exposed_listeners(&self) -> impl Iterator<Item = (&'static str, SocketAddr)> {
        let rdma =
            self.rdma_listen.iter().filter(|_| !self.rdma_trusted).map(|address| ("--rdma-listen", *address));
        [("--listen", self.listen), ("--data-listen", self.data_listen), ("--http-listen", self.http_listen)]
            .into_iter()
            .chain(rdma)
            .filter(|_| self.tls_dir.is_none())
            .filter(|(_, address)| !address.ip().is_loopback())
    }

    /// Whether the node has RDMA addresses, but keeps to TLS because their network is not declared trusted.
    pub fn is_rdma_untrusted(&self) -> bool {
        !self.rdma_listen.is_empty() && self.tls_dir.is_some() && !self.rdma_trusted
    }

    /// Whether other machines can reach a listener without authentication.
    pub fn is_exposed(&self) -> bool {
        self.exposed_listeners().next().is_some()
    }

    /// Returns the settings as a TOML file that [`Self::resolve`] accepts.
    pub fn to_toml(&self) -> String {
        let mut table = toml::Table::new();
        let mut text = |name: &str, value: String| table.insert(name.into(), value.into());
        text("data_dir", self.data_dir.display().to_string());
        text("listen", self.listen.to_string());
        text("data_listen", self.data_listen.to_string());
        text("http_listen", self.http_listen.to_string());
        text("probe_listen", self.probe_listen.map_or("off".into(), |address| address.to_string()));
        text(
            "rdma_listen",
            if self.rdma_listen.is_empty() { "off".into() } else { join_addresses(&self.rdma_listen) },
        );
        text("socket_dir", self.socket_dir.as_ref().map_or("off".into(), |dir| dir.display().to_string()));
        text("log_format", if self.log_format == LogFormat::Json { "json" } else { "text" }.into());
        text("log_level", self.log_level.to_string());
        text("host_capacity", self.host_capacity_bytes.to_string());
        text("expected_block_size", self.expected_block_bytes.to_string());
        text("move_rate", self.move_bytes_per_second.to_string());
        text("router_memory", self.router_memory_bytes.to_string());
        if self.disk.slabs.is_empty() {
            text("nvme_capacity", self.nvme_capacity_bytes.to_string());
        }
        for (name, value) in [("name", &self.name), ("advertise_host", &self.advertise_host)] {
            if let Some(value) = value {
                text(name, value.clone());
            }
        }
        for (name, list) in [("join", &self.join), ("http_hosts", &self.http_hosts)] {
            if !list.is_empty() {
                text(name, list.join(","));
            }
        }
        if let Some(dir) = &self.tls_dir {
            text("tls_dir", dir.display().to_string());
        }
        if let Some(id) = self.cluster_id {
            text("cluster_id", id.to_string());
        }
        if let Some(groups) = self.directory_groups {
            table.insert("directory_groups".into(), groups.count().into());
        }
        if let Some(count) = self.expected_nodes {
            table.insert("expect".into(), count.into());
        }
        if !self.zone.is_empty() {
            table.insert("zone".into(), self.zone.clone().into());
        }
        table.insert("voter_lost_after_s".into(), (self.voter_lost_after_ms as i64 / 1_000).into());
        table.insert("remove_down_after_s".into(), (self.remove_down_after_ms as i64 / 1_000).into());
        if self.storage_only {
            table.insert("storage_only".into(), true.into());
        }
        if let Some(bytes) = self.directory_memory_bytes {
            table.insert("directory_memory".into(), bytes.to_string().into());
        }
        table.insert("prefault_arena".into(), self.prefault_arena.into());
        self.disk.write_toml(&mut table);
        for (name, duration) in [
            ("election_timeout_ms", self.election_timeout_ms),
            ("repair_grace_ms", self.repair_grace_ms),
            ("announce_timeout_ms", self.announce_timeout_ms),
            ("shutdown_timeout_s", self.shutdown_timeout_s),
        ] {
            table.insert(name.into(), i64::try_from(duration).unwrap_or(i64::MAX).into());
        }
        table.insert("writable_arena".into(), self.writable_arena.into());
        table.insert("rdma_trusted".into(), self.rdma_trusted.into());
        table.insert("insecure".into(), self.insecure.into());
        table.to_string()
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn resolve(arguments: &[&str]) -> Result<Config, ConfigError> {
        let arguments = ["hearthd", "--data-dir", "d"].iter().chain(arguments);
        Config::resolve(Flags::try_parse_from(arguments).expect("the flags exist"))
    }

    fn file(text: &str) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(file.path(), text).expect("the file is writable");
        file
    }

    #[test]
    fn flags_override_the_file_and_the_file_overrides_defaults() {
        let file = file("listen = '127.0.0.1:9000'\nhost_capacity = '256MiB'\n");
        let path = file.path().to_str().expect("a printable path");
        let config = resolve(&["--config", path, "--listen", "127.0.0.1:9100"]).expect("valid settings");
        assert_eq!(config.listen.port(), 9100);
        assert_eq!(config.host_capacity_bytes, 256 << 20);
        assert_eq!(config.http_listen.port(), 7402);
    }

    #[test]
    fn unknown_key_error_lists_the_valid_keys() {
        let file = file("lisen = '127.0.0.1:9000'\n");
        let path = file.path().to_str().expect("a printable path");
        let error = resolve(&["--config", path]).expect_err("must be refused").to_string();
        assert!(error.contains("lisen") && error.contains("data_listen"), "{error}");
    }

    #[test]
    fn exposed_listener_needs_tls_or_insecure() {
        let error = resolve(&["--data-listen", "0.0.0.0:1"]).expect_err("must be refused");
        assert!(matches!(error, ConfigError::Exposed { setting: "--data-listen", .. }), "{error}");
        assert!(resolve(&["--data-listen", "0.0.0.0:1", "--insecure"]).expect("accepted").is_exposed());
        assert!(!resolve(&["--data-listen", "0.0.0.0:1", "--tls-dir", "d"]).expect("accepted").is_exposed());
        let rdma = ["--rdma-listen", "10.0.0.5:7403", "--tls-dir", "d"];
        assert!(resolve(&rdma).expect("accepted").is_rdma_untrusted());
        assert!(resolve(&[&rdma[..], &["--insecure"]].concat()).expect("accepted").is_rdma_untrusted());
        assert!(!resolve(&[&rdma[..], &["--rdma-trusted"]].concat()).expect("accepted").is_rdma_untrusted());
        let error = resolve(&rdma[..2]).expect_err("must be refused");
        assert!(matches!(error, ConfigError::Exposed { setting: "--rdma-listen", .. }), "{error}");
        assert!(!resolve(&["--rdma-listen", "off"]).expect("accepted").is_exposed());
    }

    #[test]
    fn invalid_value_error_names_its_flag() {
        for (flag, bad) in [
            ("--listen", "localhost"),
            ("--rdma-listen", "mlx5_0"),
            ("--rdma-listen", "10.0.0.5:0"),
            ("--rdma-listen", "10.0.0.5:7403,"),
            ("--rdma-listen", "10.0.0.5:7403,0.0.0.0:7403"),
            ("--cluster-id", "xyz"),
            ("--host-capacity", "lots"),
            ("--host-capacity", "1MiB"),
            ("--nvme-capacity", "1"),
            ("--nvme-slab", "/dev/nvme1n1"),
            ("--nvme-slab", "/dev/nvme1n1:many"),
            ("--disk-driver", "spdk"),
            ("--compression", "zip"),
            ("--join", "nowhere"),
            ("--name", "a b"),
            ("--zone", "rack 7"),
            ("--voter-lost-after-s", "1"),
            ("--advertise-host", "bad host!"),
            ("--http-hosts", "a.example.com, "),
        ] {
            let error = resolve(&[flag, bad]).expect_err(bad).to_string();
            assert!(error.starts_with(flag), "{error}");
        }
    }

    #[test]
    fn printed_settings_round_trip() {
        let slabs = ["--nvme-slab", "/a:1GiB", "--nvme-slab", "/b:2GiB", "--compression", "lz4"];
        let others = [
            "--name",
            "a",
            "--zone",
            "r1",
            "--storage-only",
            "--directory-memory",
            "3GiB",
            "--join",
            "h:1",
            "--insecure",
            "--rdma-listen",
            "10.0.0.5:7403,10.0.1.5:7403",
            "--tls-dir",
            "d",
            "--disk-driver",
            "threads",
            "--nvme-reuse-failed-extents",
            "--log-format=json",
            "--log-level=warn,hearth_store=debug",
            "--announce-timeout-ms",
            "7",
            "--http-hosts",
            "hearth.example.com,h.example.com",
        ];
        let config = resolve(&[&slabs[..], &others].concat()).expect("valid settings");
        assert!(config.disk.reuse_failed_extents);
        assert_eq!((config.disk.slabs.len(), config.nvme_capacity_bytes), (2, 3 << 30));
        let file = file(&config.to_toml());
        let path = file.path().to_str().expect("a printable path");
        let again = resolve(&["--config", path]).expect("the printed settings are valid");
        assert_eq!(format!("{config:?}"), format!("{again:?}"));
    }
}
