//! The settings of `hearth-gateway`.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use axum::http::HeaderValue;
use clap::Parser;
use hearth_server::telemetry::{LogFormat, LogLevel};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use serde::Deserialize;

use crate::engines::{crypto_provider, is_called};
use crate::fleet::{FleetSettings, NamedEngine};
use crate::gateway::{ModelAlias, Policy, PriorityOrder};
use crate::protocols::is_own_field;
use crate::tenants::{TenantSettings, Tenants, read_keys};

const PORT: u16 = 7500;
/// Default of `--engine-requests`: vLLM runs up to 256 sequences at a time by default.
const ENGINE_REQUESTS: usize = 256;
/// Default of `--engine-stall-s`. It is long, because engines compile kernels for some models at the first request.
const ENGINE_STALL: Duration = Duration::from_secs(120);
/// Default of `--retained-percent`. Larger shares lower the hit rate of small caches (`bench/results/policy.md`).
const RETAINED_PERCENT: f64 = 5.0;
/// The files in `--listen-tls-dir`, as in a Kubernetes Secret of the type `kubernetes.io/tls`.
const TLS_FILES: [&str; 2] = ["tls.crt", "tls.key"];

/// Serves the protocols of agents (chat completions, Responses and Messages) with the engines of a cluster.
#[derive(Debug, Default, Clone, Parser)]
#[command(
    name = "hearth-gateway",
    version,
    after_help = "Settings are taken from flags, then HEARTH_* variables, then the file, then defaults. The file is read again \
    when it changes."
)]
pub struct Flags {
    /// TOML file with settings. The keys are the names of the flags, with underscores; tables [tenants.NAME] have the keys
    /// and the limits of tenants.
    #[arg(long, value_name = "FILE", env = "HEARTH_GATEWAY_CONFIG")]
    pub config: Option<PathBuf>,
    /// Starts a node of Hearth in this process, for a single host. Its settings are the HEARTH_* variables of hearthd.
    #[arg(long)]
    pub with_node: bool,
    /// The settings that can also be in the file.
    #[command(flatten)]
    pub settings: Settings,
}

/// One source of settings: the command line with the environment, or a file.
#[derive(Debug, Default, Clone, PartialEq, Deserialize, clap::Args)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// An engine: its name for Hearth's router (`--instance` of the engine) and its address. Can be repeated. With
    /// NAME=dns+http://HOST:PORT, each address of the host is an engine with the name NAME-ADDRESS.
    #[arg(long, value_name = "NAME=URL", env = "HEARTH_GATEWAY_ENGINES", value_delimiter = ',')]
    pub engine: Vec<NamedEngine>,
    /// File with the API key of the engines (their `--api-key`).
    #[arg(long, value_name = "FILE")]
    pub engine_key: Option<PathBuf>,
    /// PEM file with the authorities that sign the certificates of engines with https:// addresses. Default: the public ones.
    #[arg(long, value_name = "FILE")]
    pub engine_ca: Option<PathBuf>,
    /// Addresses of Hearth's nodes. Without them, each session always uses the same engine.
    #[arg(long, value_name = "HOST:PORT,...", env = "HEARTH_ADDR", value_delimiter = ',')]
    pub addr: Vec<String>,
    /// Folder with the certificates for Hearth's nodes: with the role reader, or operator for --register-at.
    #[arg(long, value_name = "FOLDER", env = "HEARTH_TLS_DIR")]
    pub tls_dir: Option<PathBuf>,
    /// HTTP address of a node, at which the engines are registered so that the router follows their blocks.
    #[arg(long, value_name = "URL")]
    pub register_at: Option<String>,
    /// Folder with the tokenizer and the chat template, or with a subfolder of them for each model, named like the model.
    /// They only make placement faster. The gateway also tries the path or name that the engines report.
    #[arg(long, value_name = "FOLDER")]
    pub model_folder: Option<PathBuf>,
    /// Address for clients. Default: 127.0.0.1:7500.
    #[arg(long, env = "HEARTH_GATEWAY_LISTEN")]
    pub listen: Option<SocketAddr>,
    /// Folder with the files tls.crt and tls.key, with which clients use HTTPS. Renewed files apply without a restart.
    #[arg(long, value_name = "FOLDER")]
    pub listen_tls_dir: Option<PathBuf>,
    /// File with the API keys of clients, one per line. Addresses that other machines reach need this or tenants.
    #[arg(long, value_name = "FILE")]
    pub api_keys: Option<PathBuf>,
    /// File with the keys with which /metrics shows the names of models and engines, one per line. Without keys for clients,
    /// everyone sees them.
    #[arg(long, value_name = "FILE")]
    pub metrics_keys: Option<PathBuf>,
    /// Public host names of a gateway without keys. IP addresses, names without a dot, and private ones need no setting.
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    pub http_hosts: Vec<String>,
    /// Accepts clients from other machines without keys.
    #[arg(long)]
    pub insecure: bool,
    /// How the engines order requests by `priority`. Default: auto.
    #[arg(long, value_enum)]
    pub engine_priority: Option<PriorityOrder>,
    /// Requests that an engine serves at a time. Others wait, and tenants take turns. Default: 256.
    #[arg(long, value_name = "N")]
    pub engine_requests: Option<usize>,
    /// Seconds without any progress after which an engine that has requests counts as failed. Default: 120.
    #[arg(long, value_name = "SECONDS")]
    pub engine_stall_s: Option<NonZeroU64>,
    /// Other names for a model, in which * stands for any text, such as '*haiku*=small'. Can be repeated.
    #[arg(long, value_name = "PATTERN=MODEL")]
    pub alias: Vec<ModelAlias>,
    /// Fields of requests that engines receive besides the known ones, such as a sampling parameter of a new release.
    #[arg(long, value_name = "FIELD,...", value_delimiter = ',')]
    pub pass_fields: Vec<String>,
    /// Passes conversations on as clients send them, even if that changes the start of their prompts or an engine refuses them.
    #[arg(long)]
    pub no_rewrites: bool,
    /// Share of Hearth's capacity that all tenants together may retain with cache markers, instructions and tool calls.
    /// 0 turns retention off. Default: 5.
    #[arg(long, value_name = "PERCENT")]
    pub retained_percent: Option<f64>,
    /// Format of the log on standard error. Default: text.
    #[arg(long, value_name = "FORMAT", env = "HEARTH_LOG_FORMAT")]
    pub log_format: Option<LogFormat>,
    /// Events to log, such as `debug` or `info,hearth_gateway=debug`. Default: info.
    #[arg(long, value_name = "LEVEL", env = "HEARTH_LOG")]
    pub log_level: Option<LogLevel>,
    /// The tenants by name.
    #[arg(skip)]
    pub tenants: BTreeMap<String, TenantSettings>,
}

impl Flags {
    /// Returns the settings of the command line and the file.
    ///
    /// # Errors
    /// The file cannot be read, or has an unknown key or an invalid value.
    pub fn read(&self) -> anyhow::Result<Settings> {
        let Some(path) = &self.config else { return Ok(self.settings.clone()) };
        let text =
            std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        let file: Settings = toml::from_str(&text).map_err(|error| {
            // The error names only the line number. The parser's own message quotes the whole line, which could contain
            // a key.
            let line = error.span().map_or(0, |span| text[..span.start].matches('\n').count() + 1);
            anyhow::anyhow!("{} is invalid in line {line}: {}", path.display(), error.message())
        })?;
        Ok(self.settings.clone().with_fallback(file))
    }
}

impl Settings {
    /// Takes absent settings from `file`.
    fn with_fallback(self, file: Self) -> Self {
        fn list<T>(ours: Vec<T>, theirs: Vec<T>) -> Vec<T> {
            if ours.is_empty() { theirs } else { ours }
        }
        Self {
            engine: list(self.engine, file.engine),
            engine_key: self.engine_key.or(file.engine_key),
            engine_ca: self.engine_ca.or(file.engine_ca),
            addr: list(self.addr, file.addr),
            tls_dir: self.tls_dir.or(file.tls_dir),
            register_at: self.register_at.or(file.register_at),
            model_folder: self.model_folder.or(file.model_folder),
            listen: self.listen.or(file.listen),
            listen_tls_dir: self.listen_tls_dir.or(file.listen_tls_dir),
            api_keys: self.api_keys.or(file.api_keys),
            metrics_keys: self.metrics_keys.or(file.metrics_keys),
            http_hosts: list(self.http_hosts, file.http_hosts),
            insecure: self.insecure || file.insecure,
            engine_priority: self.engine_priority.or(file.engine_priority),
            engine_requests: self.engine_requests.or(file.engine_requests),
            engine_stall_s: self.engine_stall_s.or(file.engine_stall_s),
            alias: list(self.alias, file.alias),
            pass_fields: list(self.pass_fields, file.pass_fields),
            no_rewrites: self.no_rewrites || file.no_rewrites,
            retained_percent: self.retained_percent.or(file.retained_percent),
            log_format: self.log_format.or(file.log_format),
            log_level: self.log_level.or(file.log_level),
            tenants: file.tenants,
        }
    }

    /// The address for clients.
    pub fn listen(&self) -> SocketAddr {
        self.listen.unwrap_or((Ipv4Addr::LOCALHOST, PORT).into())
    }

    /// The settings that need a restart.
    pub fn fixed(&self) -> impl PartialEq + use<> {
        let paths = [self.tls_dir.clone(), self.engine_ca.clone()];
        (
            self.listen(),
            self.listen_tls_dir.is_some(),
            [self.addr.clone(), self.http_hosts.clone()],
            paths,
            self.log_format,
        )
    }

    /// Returns the settings for the engines.
    ///
    /// # Errors
    /// The file with their key or their authorities is invalid.
    pub fn fleet(&self) -> anyhow::Result<FleetSettings> {
        let authorization = self.engine_key.as_deref().map(read_authorization).transpose();
        Ok(FleetSettings {
            authorization: authorization.context("`engine_key` must be a file with one key")?,
            authorities: self.engine_ca.as_deref().map(read_certificates).transpose()?.unwrap_or_default(),
            engines: self.engine.clone(),
            register_at: self.register_at.clone(),
            model_folder: self.model_folder.clone(),
            engine_requests: self.engine_requests.unwrap_or(ENGINE_REQUESTS).max(1),
            stall_limit: self
                .engine_stall_s
                .map_or(ENGINE_STALL, |seconds| Duration::from_secs(seconds.get().min(u32::MAX.into()))),
        })
    }

    /// Returns the settings for requests. `listen` is the address that the gateway uses. The tenants in `previous` keep what
    /// they have used.
    ///
    /// # Errors
    /// A file with keys is invalid, or other machines could use the gateway without a key.
    pub fn policy(&self, listen: SocketAddr, previous: &Policy) -> anyhow::Result<Policy> {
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
        if let Some(field) = self.pass_fields.iter().find(|field| is_own_field(field)) {
            bail!("the gateway sets or reads the field {field} itself; remove it from `pass_fields`");
        }
        let retained_percent = self.retained_percent.unwrap_or(RETAINED_PERCENT);
        ensure!(
            (0.0..=100.0).contains(&retained_percent),
            "`retained_percent` is {retained_percent}; use 0 to 100"
        );
        let certificate = self.listen_tls_dir.as_deref().map(read_certified_key).transpose()?;
        Ok(Policy {
            priority_order: self.engine_priority.unwrap_or_default(),
            aliases: self.alias.clone(),
            passed_fields: self.pass_fields.clone(),
            rewrites: !self.no_rewrites,
            retained_percent,
            // The listener uses TLS until a restart, even if the setting is removed.
            certificate: certificate.or_else(|| previous.certificate.clone()),
            tenants: Tenants::read(&self.tenants, self.api_keys.as_deref(), &previous.tenants)?,
            metrics_keys: match &self.metrics_keys {
                Some(file) => {
                    read_keys(file).context("`metrics_keys` must be a file with one key per line")?
                }
                None => Vec::new(),
            },
        })
    }

    fn check_engine_names(&self) -> anyhow::Result<()> {
        let mut names: Vec<&str> = self.engine.iter().map(|engine| engine.name.as_str()).collect();
        names.sort_unstable();
        if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            bail!("two engines have the name {}; give each its own", pair[0]);
        }
        for (tenant, settings) in &self.tenants {
            let exists = |name: &&String| {
                let is_same = |engine: &NamedEngine| {
                    engine.name == **name || engine.is_resolved && is_called(name, &engine.name)
                };
                self.engine.iter().any(is_same)
            };
            let unknown = settings.engines.iter().find(|name| !exists(name));
            ensure!(
                unknown.is_none(),
                "the tenant {tenant} uses the engine {}, which does not exist",
                unknown.map_or("", |name| name)
            );
        }
        Ok(())
    }

    /// The files with keys and with the certificate for clients.
    pub fn key_files(&self) -> impl Iterator<Item = PathBuf> {
        self.api_keys
            .iter()
            .chain(&self.metrics_keys)
            .chain(&self.engine_key)
            .chain(self.tenants.values().map(|tenant| &tenant.keys))
            .cloned()
            .chain(self.listen_tls_dir.iter().flat_map(|folder| TLS_FILES.map(|file| folder.join(file))))
    }
}

fn read_certificates(file: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let read = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let certificates = read.with_context(|| format!("cannot read the certificates in {}", file.display()))?;
    ensure!(!certificates.is_empty(), "{} has no certificate; write one to it in PEM format", file.display());
    Ok(certificates)
}

fn read_certified_key(folder: &Path) -> anyhow::Result<Arc<CertifiedKey>> {
    let [certificate, key] = TLS_FILES.map(|file| folder.join(file));
    let invalid =
        || format!("{} must have the key of tls.crt, in PEM format and without a passphrase", key.display());
    let (chain, key) =
        (read_certificates(&certificate)?, PrivateKeyDer::from_pem_file(&key).with_context(invalid)?);
    Ok(Arc::new(CertifiedKey::from_der(chain, key, &crypto_provider()).with_context(invalid)?))
}

/// Returns the header `Authorization` with the key in a file. Errors do not contain the path, which may be a key by mistake.
fn read_authorization(file: &Path) -> anyhow::Result<HeaderValue> {
    let key = std::fs::read_to_string(file)?;
    ensure!(!key.trim().is_empty(), "the file is empty");
    let mut header = HeaderValue::try_from(format!("Bearer {}", key.trim()))?;
    header.set_sensitive(true);
    Ok(header)
}
