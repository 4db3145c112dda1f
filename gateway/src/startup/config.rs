//! `hearth-gateway` settings.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use axum::http::HeaderValue;
use clap::{Args, Command};
use hearth_daemon::settings::{FIXED, RELOADED, SettingSources, SettingsFileError, WithoutEcho, path_value};
use hearth_daemon::telemetry::{LogFormat, LogLevel};
use hearth_text::duration::{self, TimeUnit};
use hearth_text::list::{self, CommaList};
use hearth_text::{address, size};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use crate::engines::{SilenceLimits, crypto_provider, is_called};
use crate::fleet::{FleetSettings, NamedEngine};
use crate::gateway::{ModelAlias, Policy, PriorityOrder};
use crate::memory::MEMORY_BYTES_MIN;
use crate::placement::RankSettings;
use crate::protocols::{MediaHost, is_own_field};
use crate::tenants::{KeyFile, TenantSettings, Tenants};

/// The key of the tables with the tenants, which have no flag.
const TENANTS_KEY: &str = "tenants";
/// The files in `--listen-tls-dir`, as in a Kubernetes Secret of the type `kubernetes.io/tls`.
const TLS_FILES: [&str; 2] = ["tls.crt", "tls.key"];

/// Gateway settings. Each field declares a flag and a settings file key; [`SettingSources`] merges them.
#[derive(Debug, Clone, Args)]
#[command(
    version,
    about = "Serves the protocols of agents (chat completions, Responses and Messages) with the engines of a cluster",
    long_about = None,
    next_help_heading = RELOADED,
    after_help = "Settings are taken from flags, then HEARTH_* variables, then the file, then defaults. The file is read again \
    when it changes."
)]
pub struct Settings {
    /// TOML settings file. The keys are the flag names, with underscores; tables [tenants.NAME] hold each tenant's API keys
    /// and limits.
    #[arg(long, value_name = "FILE", value_parser = path_value(), env = "HEARTH_GATEWAY_CONFIG", help_heading = None)]
    pub config: Option<PathBuf>,
    /// An engine: a name of your choice, and its address. Can be repeated. With NAME=dns+http://HOST:PORT, each address that
    /// the host resolves to is an engine named NAME-ADDRESS.
    #[arg(long, value_name = "NAME=URL", env = "HEARTH_GATEWAY_ENGINES", value_parser = WithoutEcho(list::non_empty(NamedEngine::from_str)))]
    pub engine: Vec<CommaList<NamedEngine>>,
    /// File with the API key of the engines (their `--api-key`).
    #[arg(long, value_name = "FILE", value_parser = path_value())]
    pub engine_key: Option<PathBuf>,
    /// PEM file with the authorities that sign the certificates of engines with https:// addresses. Default: the public ones.
    #[arg(long, value_name = "FILE", value_parser = path_value(), help_heading = FIXED)]
    pub engine_ca: Option<PathBuf>,
    /// Addresses of Hearth's nodes. Without them, each session keeps its engine unless that is much busier than others.
    #[arg(long, value_name = "HOST:PORT,...", env = "HEARTH_ADDR", help_heading = FIXED)]
    #[arg(value_parser = list::non_empty(address::parse_host_port))]
    pub addr: Vec<CommaList<String>>,
    /// Directory with the certificates for Hearth's nodes: they need the role router, or router/NAME for a namespace's
    /// engines.
    #[arg(long, value_name = "FOLDER", value_parser = path_value(), env = "HEARTH_TLS_DIR", help_heading = FIXED)]
    pub tls_dir: Option<PathBuf>,
    /// Directory with the tokenizer and the chat template, or with one subdirectory per model, named after the model. These
    /// files only make placement faster. The gateway also tries the path or name that the engines report.
    #[arg(long, value_name = "FOLDER", value_parser = path_value())]
    pub model_folder: Option<PathBuf>,
    /// Address for clients.
    #[arg(long, env = "HEARTH_GATEWAY_LISTEN", default_value = "127.0.0.1:7500", help_heading = FIXED)]
    #[arg(value_parser = address::parse_socket)]
    pub listen: SocketAddr,
    /// Directory with tls.crt and tls.key, for serving clients over HTTPS. Renewed files apply without a restart.
    #[arg(long, value_name = "FOLDER", value_parser = path_value())]
    pub listen_tls_dir: Option<PathBuf>,
    /// File with the API keys of clients, one per line. A line that starts with # is a comment. Addresses that other machines
    /// reach need this or tenants.
    #[arg(long, value_name = "FILE", value_parser = path_value())]
    pub api_keys: Option<PathBuf>,
    /// File with the keys with which /metrics shows the names of models and engines, one per line. Without keys for clients,
    /// everyone sees them.
    #[arg(long, value_name = "FILE", value_parser = path_value())]
    pub metrics_keys: Option<PathBuf>,
    /// Public host names of a gateway without keys. IP addresses, names without a dot, and private ones need no setting.
    #[arg(long, value_name = "HOST,...", value_parser = list::of(address::parse_host), help_heading = FIXED)]
    pub http_hosts: Vec<CommaList<String>>,
    /// Accepts clients from other machines without keys.
    #[arg(long)]
    pub insecure: bool,
    /// How the engines order requests by `priority`.
    #[arg(long, default_value = "auto")]
    pub engine_priority: PriorityOrder,
    /// Maximum concurrent requests per engine, or per data-parallel rank. Others wait, and are scheduled fairly across
    /// tenants.
    // vLLM runs up to 256 sequences at a time by default.
    #[arg(long, value_name = "N", default_value = "256")]
    pub engine_requests: usize,
    /// Prompt tokens in a step of an engine. Each rank receives two steps' worth at a time [default: as reported, or 16384].
    #[arg(long, value_name = "TOKENS")]
    pub engine_step_tokens: Option<NonZeroU32>,
    /// Seconds for which a request waits while no engine makes progress. The client then receives the status 503.
    #[arg(long, value_name = "SECONDS", default_value = "60", value_parser = duration::whole(TimeUnit::Seconds, 1..=u64::MAX))]
    pub wait_limit_s: u64,
    /// Seconds without any progress after which an engine's requests move to other engines. At most a third of --wait-limit-s
    /// applies.
    #[arg(long, value_name = "SECONDS", default_value = "20", value_parser = duration::whole(TimeUnit::Seconds, 1..=u64::MAX))]
    pub engine_stall_s: u64,
    /// Other names for a model, in which * stands for any text, such as '*haiku*=small'. Can be repeated.
    #[arg(long, value_name = "PATTERN=MODEL", value_parser = list::non_empty(ModelAlias::from_str))]
    pub alias: Vec<CommaList<ModelAlias>>,
    /// Additional request fields to forward to engines, such as a sampling parameter from a new release.
    #[arg(long, value_name = "FIELD,...", value_parser = list::of(String::from_str))]
    pub pass_fields: Vec<CommaList<String>>,
    /// Hosts from which engines may fetch the images, audio, video and files in requests. A host without a port has the
    /// default HTTP and HTTPS ports. A request with any other URL, except a data: URL, receives status 400.
    #[arg(long, value_name = "HOST[:PORT],...", value_parser = list::of(MediaHost::from_str))]
    pub media_hosts: Vec<CommaList<MediaHost>>,
    /// Passes conversations on as clients send them, even if that changes the start of their prompts or an engine refuses them.
    #[arg(long)]
    pub no_rewrites: bool,
    /// Share of Hearth's capacity that all tenants together may retain with cache markers, instructions and tool calls.
    /// 0 turns retention off.
    // Larger shares than the default lower the hit rate of small caches (docs/internals/gateway.md).
    #[arg(long, value_name = "PERCENT", default_value = "5")]
    pub retained_percent: f64,
    /// Memory that the gateway divides among requests, tokenizing and its caches; at least 1GiB. The default holds about 480
    /// requests of 131,000 tokens. Further ones receive the status 503.
    #[arg(long, value_name = "SIZE", env = "HEARTH_GATEWAY_MEMORY", default_value = "2560MiB", help_heading = FIXED)]
    #[arg(value_parser = parse_memory)]
    pub memory: usize,
    /// Format of the log on standard error.
    #[arg(long, value_name = "FORMAT", env = "HEARTH_LOG_FORMAT", default_value = "text", help_heading = FIXED)]
    pub log_format: LogFormat,
    /// Events to log, such as `debug` or `info,hearth_gateway=debug`.
    #[arg(long, value_name = "LEVEL", env = "HEARTH_LOG", default_value = "info")]
    pub log_level: LogLevel,
    /// Milliseconds for which a request waits for the router. Tests lengthen it, so that a busy machine changes no placement.
    #[arg(long, value_name = "MS", value_parser = duration::whole(TimeUnit::Milliseconds, 0..=u32::MAX), hide = true, help_heading = FIXED)]
    pub router_timeout_ms: Option<u32>,
    /// The tenants by name.
    #[arg(skip)]
    pub tenants: BTreeMap<String, TenantSettings>,
    /// Where the settings come from, to read them again.
    #[arg(skip)]
    pub(super) sources: SettingSources,
}

/// Parses the value of `--memory`.
fn parse_memory(text: &str) -> Result<usize, String> {
    let memory_bytes = usize::try_from(size::parse(text)?).unwrap_or(usize::MAX);
    if memory_bytes < MEMORY_BYTES_MIN {
        return Err("the gateway needs at least 1GiB".into());
    }
    Ok(memory_bytes)
}

impl Settings {
    /// Returns the gateway's command line, for [`SettingSources::parse`].
    pub fn command() -> Command {
        Self::augment_args(Command::new("hearth-gateway"))
    }

    /// Returns the settings from the command line, the environment and the file.
    ///
    /// # Errors
    /// The file cannot be read, or has an unknown key or an invalid value.
    pub fn read(sources: &SettingSources) -> Result<Self, SettingsFileError> {
        let mut file = sources.read_file()?;
        let sources = sources.merge(&file, &[TENANTS_KEY])?;
        let mut settings: Self = sources.settings();
        if let Some(tenants) = file.remove(TENANTS_KEY) {
            settings.tenants = serde_path_to_error::deserialize(tenants).map_err(|error| {
                // A value of the wrong type may be a key, so the message omits it.
                let problem = match error.inner().message().rsplit_once(", expected ") {
                    Some((found, expected)) if found.starts_with("invalid") => format!("expected {expected}"),
                    _ => error.inner().message().to_owned(),
                };
                sources.invalid_file(format!("`{TENANTS_KEY}`, at {}: {problem}", error.path()))
            })?;
        }
        settings.sources = sources;
        Ok(settings)
    }

    /// Builds the settings for the engines, and reads the files with their API key and their certificate authorities.
    ///
    /// # Errors
    /// The file with their key or their authorities is invalid.
    pub fn fleet(&self) -> anyhow::Result<FleetSettings> {
        let authorization = match &self.engine_key {
            Some(file) => Some(read_authorization(file).context("`engine_key` must be a file with one key")?),
            None => None,
        };
        let authorities = match &self.engine_ca {
            Some(file) => read_certificates(file)?,
            None => Vec::new(),
        };
        // A request must have time for another engine after the stall was found.
        let stall_limit = Duration::from_secs(self.engine_stall_s).min(self.wait_limit() / 3);
        Ok(FleetSettings {
            authorization,
            authorities,
            engines: self.engine.concat(),
            model_folder: self.model_folder.clone(),
            ranks: RankSettings {
                requests_max: self.engine_requests.max(1),
                step_tokens: self.engine_step_tokens.map(NonZeroU32::get),
            },
            silence_limits: SilenceLimits { stall: stall_limit, requests: self.wait_limit() },
        })
    }

    /// Returns the longest time for which a request waits for an engine.
    fn wait_limit(&self) -> Duration {
        // A larger time could overflow an instant.
        Duration::from_secs(self.wait_limit_s.min(u32::MAX.into()))
    }

    /// Checks and builds the settings that apply to each request, and reads the key files and the certificate. `listen` is
    /// the address on which the gateway listens. A tenant that also exists in the `previous` policy keeps its sessions and
    /// its rate limit state.
    ///
    /// # Errors
    /// A key file is invalid, or other machines could use the gateway without a key.
    pub fn policy(&self, listen: SocketAddr, previous: &Policy) -> anyhow::Result<Policy> {
        self.check_policy(listen, previous)?;

        let certificate = match &self.listen_tls_dir {
            Some(folder) => Some(read_certified_key(folder)?),
            // The listener uses TLS until a restart, even if the setting is removed.
            None => previous.certificate.clone(),
        };
        let tenants = Tenants::read(&self.tenants, self.api_keys.as_deref(), &previous.tenants)?;
        let metrics_keys = match &self.metrics_keys {
            Some(path) => {
                let advice = "`metrics_keys` must be a file with one key per line";
                KeyFile::read(path).context(advice)?.digests().context(advice)?
            }
            None => Vec::new(),
        };
        Ok(Policy {
            priority_order: self.engine_priority,
            aliases: self.alias.concat(),
            passed_fields: self.pass_fields.concat(),
            media_hosts: self.media_hosts.concat(),
            rewrites: !self.no_rewrites,
            retained_percent: self.retained_percent,
            wait_limit: self.wait_limit(),
            certificate,
            tenants,
            metrics_keys,
        })
    }

    /// Checks the settings for [`policy`](Self::policy), without reading any file.
    fn check_policy(&self, listen: SocketAddr, previous: &Policy) -> anyhow::Result<()> {
        let has_keys = self.api_keys.is_some() || !self.tenants.is_empty();
        ensure!(
            has_keys || !previous.tenants.have_keys(),
            "there are no keys any more, so every client would be accepted; restart the gateway if this is intended"
        );
        self.check_engine_names()?;
        ensure!(
            has_keys || self.insecure || listen.ip().is_loopback(),
            "--listen {listen} is reachable from other machines without a key: set --api-keys, bind to 127.0.0.1, or \
             accept the risk with --insecure"
        );
        if let Some(field) = self.pass_fields.iter().flatten().find(|field| is_own_field(field)) {
            bail!("the gateway sets or reads the field {field} itself; remove it from `pass_fields`");
        }
        let retained_percent = self.retained_percent;
        ensure!(
            (0.0..=100.0).contains(&retained_percent),
            "`retained_percent` is {retained_percent}; use 0 to 100"
        );
        Ok(())
    }

    /// Checks that the names of engines are unique, and that tenants use only existing ones.
    fn check_engine_names(&self) -> anyhow::Result<()> {
        let mut names: Vec<&str> = self.engine.iter().flatten().map(|engine| engine.name.as_str()).collect();
        names.sort_unstable();
        if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            bail!("two engines have the name {}; give each its own", pair[0]);
        }

        for (tenant, settings) in &self.tenants {
            for name in &settings.engines {
                ensure!(
                    self.has_engine(name),
                    "the tenant {tenant} uses the engine {name}, which does not exist"
                );
            }
        }
        Ok(())
    }

    /// Whether `name` is an engine's name, or could name an address behind a `dns+` host.
    fn has_engine(&self, name: &str) -> bool {
        self.engine.iter().flatten().any(|engine| {
            if engine.is_dns_group { is_called(name, &engine.name) } else { name == engine.name }
        })
    }

    /// Returns the paths to watch for changes: all API key files, and the listener's certificate and key.
    pub fn key_files(&self) -> impl Iterator<Item = PathBuf> {
        let single_files =
            [&self.api_keys, &self.metrics_keys, &self.engine_key].into_iter().flatten().cloned();
        let tenant_files = self.tenants.values().map(|tenant| tenant.keys.clone());
        let tls_files = self.listen_tls_dir.iter().flat_map(|folder| TLS_FILES.map(|file| folder.join(file)));
        single_files.chain(tenant_files).chain(tls_files)
    }
}

fn read_pem(file: &Path) -> anyhow::Result<String> {
    hearth_text::file::read_pem(file).with_context(|| format!("cannot read {}", file.display()))
}

fn read_certificates(file: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let certificates = CertificateDer::pem_slice_iter(read_pem(file)?.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .with_context(|| format!("cannot read the certificates in {}", file.display()))?;
    ensure!(!certificates.is_empty(), "{} has no certificate; write one to it in PEM format", file.display());
    Ok(certificates)
}

/// Reads the listener's certificate and key from the [`TLS_FILES`] in a directory.
fn read_certified_key(folder: &Path) -> anyhow::Result<Arc<CertifiedKey>> {
    let [certificate_file, key_file] = TLS_FILES.map(|file| folder.join(file));
    let chain = read_certificates(&certificate_file)?;

    let key_advice = format!(
        "{} must have the key of tls.crt, in PEM format and without a passphrase",
        key_file.display()
    );
    let key =
        PrivateKeyDer::from_pem_slice(read_pem(&key_file)?.as_bytes()).with_context(|| key_advice.clone())?;
    let certified_key = CertifiedKey::from_der(chain, key, &crypto_provider()).context(key_advice)?;
    Ok(Arc::new(certified_key))
}

/// Returns the header `Authorization` with the key in a file.
fn read_authorization(path: &Path) -> anyhow::Result<HeaderValue> {
    let file = KeyFile::read(path)?;
    let mut header = HeaderValue::try_from(format!("Bearer {}", file.only_key()?))?;
    header.set_sensitive(true);
    Ok(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everyday_forms_are_accepted() {
        let text = "\u{FEFF}addr = 'a:1, b:1,'\r\nengine = 'a=http://a:8000/v1, b = http://b:8000/'\r\nwait_limit_s = '2min'\r\n\
            memory = '1.5 GiB'\r\napi_keys = '~/keys'\r\n[tenants.t]\r\nkeys = '~/t'\r\nengines = 'a, b'\r\n";
        let settings = read(text, &[]).expect("valid settings");
        let engines: Vec<String> = settings.engine.concat().iter().map(ToString::to_string).collect();
        assert_eq!(engines, ["a (http://a:8000)", "b (http://b:8000)"]);
        assert_eq!(settings.addr.concat(), ["a:1", "b:1"]);
        assert_eq!((settings.wait_limit_s, settings.memory), (120, 3 << 29));
        assert_eq!(settings.tenants["t"].engines, ["a", "b"]);
        let home = std::env::home_dir().expect("tests have a home directory");
        assert_eq!(settings.key_files().collect::<Vec<_>>(), [home.join("keys"), home.join("t")]);
    }

    fn read(file_text: &str, flags: &[&str]) -> Result<Settings, SettingsFileError> {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(file.path(), file_text).expect("the file is writable");
        let path = file.path().to_str().expect("a printable path");
        let arguments = [&["hearth-gateway", "--config", path][..], flags].concat();
        Settings::read(&SettingSources::parse(Settings::command(), arguments).expect("the flags exist"))
    }

    #[test]
    fn flags_override_the_file_and_the_file_overrides_defaults() {
        let file = "pass_fields = ['a', 'b']\nhttp_hosts = ['a', 'b']\nretained_percent = 2.5\ninsecure = true\n\
                    no_rewrites = false\n[tenants.one]\nkeys = 'k'";
        let settings = read(file, &["--pass-fields", "c"]).expect("valid settings");
        assert_eq!(settings.pass_fields.concat(), ["c"]);
        assert_eq!(settings.http_hosts.concat(), ["a", "b"]);
        assert_eq!(settings.retained_percent, 2.5);
        assert!(settings.insecure && !settings.no_rewrites);
        assert_eq!(settings.tenants["one"].keys, Path::new("k"));
        assert_eq!(settings.engine_requests, 256);
    }

    #[test]
    fn errors_in_the_file_name_the_problem_but_no_secret() {
        for (file, expected) in [
            ("made_up = 's3cret'", "`made_up` is not a setting; use one of engine, "),
            ("config = 'other.toml'", "`config` is not a setting"),
            ("[tenant.one]", ", tenants"),
            ("[tenants.one]\nkeys = 'k'\nmade_up = 's3cret'", "one.made_up: unknown field"),
            ("[tenants]\none = 's3cret'", "at one: expected"),
            ("api_keys = ['s3cret']", "`api_keys` must be a string"),
            ("insecure = 's3cret'", "`insecure` must be true or false"),
            ("insecure = true\napi_keys = s3cret", "line 2"),
            ("engine_priority = 'made-up'", "lower-first"),
        ] {
            let error = read(file, &[]).expect_err(file).to_string();
            assert!(error.starts_with("the settings file") && error.contains(expected), "{error}");
            assert!(!error.contains("s3cret"), "{error}");
        }
    }

    #[test]
    fn changes_are_divided_by_whether_they_need_a_restart() {
        let old = read("http_hosts = ['a']", &[]).expect("valid settings").sources;
        let new = read("engine_requests = 7\nengine_stall_s = 20", &[]).expect("valid settings").sources;
        assert_eq!(new.changed_keys(&old, FIXED), ["http_hosts"]);
        assert_eq!(new.changed_keys(&old, RELOADED), ["engine_requests"]);
    }
}
