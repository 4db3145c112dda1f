//! Settings of `hearthd`.
//!
//! `settings.rs` declares each setting, and [`SettingSources`] merges the flags, the environment, the TOML file and the
//! defaults. This module checks how the settings combine. It opens no file except the TOML file.

mod disk;
mod file_size;
mod parse;
mod rdma;
mod reload;
mod settings;

use std::ffi::OsString;
use std::net::SocketAddr;

use clap::{Args, Command};
use hearth_daemon::settings::{SettingSources, SettingsFileError, summarize};
use hearth_proto::limits::EXTENT_BYTES;

pub use self::disk::DiskConfig;
pub use self::file_size::FileSizeLimitTooLow;
pub use self::parse::RdmaListen;
pub use self::rdma::RdmaUnused;
pub(crate) use self::reload::SettingsFile;
pub use self::settings::Config;

/// Size of the smallest arena that a store can use.
pub(crate) const ARENA_BYTES_MIN: u64 = EXTENT_BYTES as u64;

/// A configuration error. Each message names the setting and the fix.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A flag is unknown, or a flag or an environment variable has an invalid value.
    #[error("{}", summarize(.0))]
    Arguments(clap::Error),
    /// The settings file cannot be read, or is invalid.
    #[error(transparent)]
    File(#[from] SettingsFileError),
    /// A setting is missing, or does not fit the other settings.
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
        /// The address of the listener.
        address: SocketAddr,
    },
}

impl Config {
    /// Returns the `hearthd` command-line definition, for [`SettingSources::parse`].
    pub fn command() -> Command {
        Self::augment_args(Command::new("hearthd"))
    }

    /// Returns the `hearthd` settings for a command line whose first argument is the binary name.
    ///
    /// # Errors
    /// [`ConfigError`], which names the setting and the fix.
    pub fn from_arguments(
        arguments: impl IntoIterator<Item = impl Into<OsString>>,
    ) -> Result<Self, ConfigError> {
        let sources = SettingSources::parse(Self::command(), arguments).map_err(ConfigError::Arguments)?;
        Self::read(&sources)
    }

    /// Reads the settings file, merges it with the other sources, and checks the result.
    ///
    /// # Errors
    /// [`ConfigError`], which names the setting and the fix.
    pub fn read(sources: &SettingSources) -> Result<Self, ConfigError> {
        let file = sources.read_file()?;
        let sources = sources.merge(&file, &[])?;
        let mut config: Self = sources.settings();
        config.sources = sources;
        if let Some(slab_bytes) = config.disk.total_slab_bytes() {
            config.nvme_capacity_bytes = slab_bytes;
        }
        config.storage_only |= config.cold;
        config.check()?;
        Ok(config)
    }

    /// Returns the settings as a TOML file that `--config` accepts.
    pub fn to_toml(&self) -> String {
        self.sources.to_table().to_string()
    }

    /// Returns the `--join` addresses.
    pub fn seeds(&self) -> Vec<String> {
        self.join.concat()
    }

    /// Whether other machines can reach a listener without authentication.
    pub fn is_exposed(&self) -> bool {
        self.exposed_listener().is_some()
    }

    /// Names under which web browsers may reach the HTTP service, besides private ones.
    pub(crate) fn own_hosts(&self) -> impl Iterator<Item = String> {
        self.http_hosts.iter().chain(&self.advertise_host).cloned()
    }

    /// Checks how the settings combine. The parsers have checked each single value.
    fn check(&self) -> Result<(), ConfigError> {
        if self.data_dir.as_os_str().is_empty() {
            let problem = "name a data directory; the default needs XDG_DATA_HOME or HOME".into();
            return Err(ConfigError::InvalidValue { setting: "--data-dir", problem });
        }
        if self.join.is_empty() && self.expected_nodes.is_some_and(|count| count > 1) {
            let problem = "several nodes need --join with their --listen addresses to find each other".into();
            return Err(ConfigError::InvalidValue { setting: "--expect", problem });
        }
        if self.disk.total_slab_bytes().is_some_and(|bytes| bytes < ARENA_BYTES_MIN) {
            let problem = format!("the slabs are too small; use at least {} MiB", ARENA_BYTES_MIN >> 20);
            return Err(ConfigError::InvalidValue { setting: "--nvme-slab", problem });
        }
        if self.write_budget_bytes.is_some() && self.nvme_capacity_bytes == 0 {
            let problem = "the node has no disk tier; remove the budget, or set --nvme-capacity".into();
            return Err(ConfigError::InvalidValue { setting: "--write-budget", problem });
        }
        if self.cold && (self.nvme_capacity_bytes == 0 || self.separate_cache) {
            let problem =
                "this node would get no blocks; set --nvme-capacity, and remove --separate-cache".into();
            return Err(ConfigError::InvalidValue { setting: "--cold", problem });
        }
        // Without its mount, the node would create an empty store that fills the system's disk.
        if self.cold && !self.data_dir.is_dir() {
            let problem = format!(
                "{} does not exist; mount the file system of this cold node, and create the directory there once",
                self.data_dir.display()
            );
            return Err(ConfigError::InvalidValue { setting: "--data-dir", problem });
        }
        if let Some((setting, address)) = self.exposed_listener()
            && !self.insecure
        {
            return Err(ConfigError::Exposed { setting, address });
        }
        Ok(())
    }

    /// Returns the flag and the address of the first listener that other machines can reach without authentication.
    fn exposed_listener(&self) -> Option<(&'static str, SocketAddr)> {
        if self.tls_dir.is_some() {
            return None;
        }
        let mut listeners = vec![
            ("--listen", self.listen),
            ("--data-listen", self.data_listen),
            ("--http-listen", self.http_listen),
        ];
        if let RdmaListen::Addresses(addresses) = &self.rdma_listen {
            listeners.extend(addresses.iter().map(|address| ("--rdma-listen", *address)));
        }
        listeners.into_iter().find(|(_, address)| !address.ip().is_loopback())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(arguments: &[&str]) -> Result<Config, ConfigError> {
        let arguments = ["hearthd", "--data-dir", "d"].iter().chain(arguments);
        Config::from_arguments(arguments)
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
    fn a_flag_turns_off_a_switch_of_the_file() {
        let file = file("insecure = true\nstorage_only = true\nprefault_arena = false\n");
        let path = file.path().to_str().expect("a printable path");
        let config = resolve(&["--config", path, "--insecure", "false"]).expect("valid settings");
        assert!(!config.insecure && config.storage_only && !config.prefault_arena);
    }

    #[test]
    fn slabs_exclude_a_capacity_from_any_source() {
        let file = file("nvme_capacity = '1GiB'\n");
        let path = file.path().to_str().expect("a printable path");
        for capacity in [["--config", path], ["--nvme-capacity", "1GiB"]] {
            let arguments = [capacity, ["--nvme-slab", "/a:1GiB"]].concat();
            let error = resolve(&arguments).expect_err("must be refused").to_string();
            assert!(error.contains("--nvme-capacity") && error.contains("--nvme-slab"), "{error}");
        }
        let error = resolve(&["--nvme-slab", "/a:1MiB"]).expect_err("must be refused").to_string();
        assert!(error.starts_with("--nvme-slab"), "{error}");
    }

    #[test]
    fn a_write_budget_may_be_zero_but_needs_a_disk_tier() {
        assert_eq!(resolve(&[]).expect("valid settings").write_budget_bytes, None);
        assert_eq!(resolve(&["--write-budget", "0"]).expect("valid settings").write_budget_bytes, Some(0));
        let error =
            resolve(&["--write-budget", "1TiB", "--nvme-capacity", "0"]).expect_err("must be refused");
        assert!(matches!(error, ConfigError::InvalidValue { setting: "--write-budget", .. }), "{error}");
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
        let rdma_addresses = |flags: &[&str]| {
            resolve(&[&rdma[..], flags].concat()).expect("accepted").rdma_addresses(7401).map(|all| all.len())
        };
        assert_eq!(rdma_addresses(&[]), Err(RdmaUnused::NotPermitted));
        assert_eq!(rdma_addresses(&["--insecure"]), Err(RdmaUnused::NotPermitted));
        assert_eq!(rdma_addresses(&["--rdma-unencrypted"]), Ok(1));
        let error = resolve(&rdma[..2]).expect_err("must be refused");
        assert!(matches!(error, ConfigError::Exposed { setting: "--rdma-listen", .. }), "{error}");
        assert!(!resolve(&["--rdma-listen", "off"]).expect("accepted").is_exposed());
    }

    #[test]
    fn a_port_can_follow_every_advertised_ip_address() {
        for ip in ["10.0.0.1", "fd00::1", "[fd00::1]"] {
            let config = resolve(&["--advertise-host", ip]).expect("accepted");
            let host = config.advertise_host.as_ref().expect("it is set");
            assert!(format!("{host}:7400").parse::<SocketAddr>().is_ok(), "{ip} became {host}");
        }
    }

    #[test]
    fn invalid_value_error_names_its_flag() {
        for (flag, bad) in [
            ("--listen", "localhost"),
            ("--rdma-listen", "mlx5_0"),
            ("--rdma-listen", "10.0.0.5:0"),
            ("--rdma-listen", ","),
            ("--rdma-listen", "10.0.0.5:7403,0.0.0.0:7403"),
            ("--cluster-id", "xyz"),
            ("--host-capacity", "lots"),
            ("--host-capacity", "1MiB"),
            ("--nvme-capacity", "1"),
            ("--nvme-slab", "/dev/nvme1n1"),
            ("--nvme-slab", "/dev/nvme1n1:many"),
            ("--write-budget", "3/day"),
            ("--disk-driver", "spdk"),
            ("--compression", "zip"),
            ("--join", "nowhere"),
            ("--join", ""),
            ("--election-timeout-ms", "399"),
            ("--directory-groups", "0"),
            ("--name", "a b"),
            ("--zone", "rack 7"),
            ("--replace-down-after-s", "1"),
            ("--advertise-host", "bad host!"),
            ("--advertise-host", "10.0.0.1:7400"),
            ("--advertise-host", "[fd00::1]:7400"),
            ("--advertise-host", "[node]"),
            ("--http-hosts", "a.example.com:443"),
            ("--write-budget", "8"),
            ("--directory-memory", "64"),
            ("--router-memory", "256"),
            ("--expected-block-size", "256"),
            ("--nvme-slab", "/a:1GiB,/b:500"),
            ("--nvme-slab", ""),
            ("--nvme-slab", "/a:1GiB /b:1GiB"),
            ("--cluster-name", "my cluster"),
            ("--shutdown-timeout-s", "500ms"),
            ("--tls-dir", "$HEARTH_UNSET/node"),
        ] {
            let error = resolve(&[flag, bad]).expect_err(bad).to_string();
            assert!(error.contains(flag), "{error}");

            let file = file(&format!("{} = '{bad}'", flag[2..].replace('-', "_")));
            let path = file.path().to_str().expect("a printable path");
            let error = resolve(&["--config", path]).expect_err(bad).to_string();
            assert!(error.contains(flag) && error.contains(path), "{error}");
        }
    }

    #[test]
    fn everyday_forms_give_the_settings_of_the_clean_ones() {
        let home = std::env::home_dir().expect("tests have a home directory");
        let clean = format!(
            "nvme_slab = ['/a:256MiB', '{home}/b:1536MiB']\njoin = ['a:1', 'b:1']\nhttp_hosts = 'a.example,b.example'\n\
             tls_dir = '{home}/node'\nsocket_dir = '{home}/run'\nwrite_budget = '8TiB'\nremove_down_after_s = 86400\n\
             election_timeout_ms = 1500\nrdma_listen = '10.0.0.5:7403'\nstorage_only = true\nzone = 'r1'\n",
            home = home.display()
        );
        let typed = "nvme_slab = '/a:256 MiB, ~/b:1.5GiB,'\r\njoin = 'a:1, b:1,'\r\nhttp_hosts = ['a.example', 'b.example']\r\n\
             tls_dir = '~/node'\r\nsocket_dir = '$HOME/run '\r\nwrite_budget = '8.0 TiB per day'\r\nremove_down_after_s = '24h'\r\n\
             election_timeout_ms = '1.5s'\r\nrdma_listen = '10.0.0.5:7403, '\r\nstorage_only = true\r\nzone = 'r1 '\r\n";
        let settings_of = |content: &[u8]| {
            let file = file("");
            std::fs::write(file.path(), content).expect("the file is writable");
            let config = resolve(&["--config", file.path().to_str().expect("a printable path")])?;
            let disk = config.disk.to_nvme_config("d".into(), 0);
            let lists = format!("{:?} {disk:?}", config.seeds());
            let defaults = resolve(&[])?;
            Ok::<_, ConfigError>((
                lists,
                format!("{:?}", Config { config: None, join: Vec::new(), disk: defaults.disk, ..config }),
            ))
        };

        let expected = settings_of(clean.as_bytes()).expect("valid settings");
        let marked = format!("\u{FEFF}{typed}");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for content in
            [typed.as_bytes(), marked.as_bytes(), &utf16, &[b"# Ren\xE9\n", typed.as_bytes()].concat()]
        {
            assert_eq!(settings_of(content).expect("valid settings"), expected);
        }
        let error = settings_of(b"socket_dir = false").expect_err("not a path").to_string();
        assert!(error.contains("`socket_dir` is not a switch"), "{error}");
        let error = settings_of(b"tls_dir = '/Ren\xE9'").expect_err("Latin-1 in a value").to_string();
        assert!(error.contains("`tls_dir` has invalid characters; save the file as UTF-8"), "{error}");
    }

    #[test]
    fn printed_settings_round_trip() {
        let slabs = ["--nvme-slab", "/a:1GiB", "--nvme-slab", "/b:2GiB", "--compression", "lz4"];
        let others = [
            "--name",
            "007",
            "--zone",
            "r1",
            "--storage-only=yes",
            "--separate-cache",
            "--write-budget=8TiB",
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
        assert_eq!((config.disk.slabs().len(), config.nvme_capacity_bytes), (2, 3 << 30));
        let file = file(&config.to_toml());
        let path = file.path().to_str().expect("a printable path");
        let mut again = resolve(&["--config", path]).expect("the printed settings are valid");
        again.config = None;
        assert_eq!(format!("{config:?}"), format!("{again:?}"));
    }
}
