//! Arguments of `hearth certs`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueHint};
use hearth_daemon::settings::path_value;
use hearth_text::duration::{self, TimeUnit};
use hearth_tls::CertificateRole;

/// A hundred years. The limit keeps certificate expiry within the years that X.509 can express.
const DAYS_MAX: u32 = 36_500;

#[derive(Debug, Subcommand)]
pub(crate) enum CertsCommand {
    /// Creates an authority: the files ca.crt and ca.key.
    #[command(after_help = "Example:\n  hearth certs init")]
    Init {
        /// Directory for the certificate authority. It must not contain one yet.
        #[arg(long, default_value = ".", value_hint = ValueHint::DirPath, value_parser = path_value(), value_name = "DIR")]
        authority: PathBuf,
        /// Days for which the authority is valid.
        #[arg(long, default_value_t = 3_650, value_parser = duration::whole(TimeUnit::Days, 1..=DAYS_MAX), value_name = "N")]
        days: u32,
    },
    /// Creates a directory for --tls-dir, with a new key and its certificate. Logs identify the owner by the directory name.
    #[command(
        after_help = "Examples:\n  hearth certs issue namespace/team-a\n  hearth certs issue operator alice"
    )]
    Issue(CertificateArgs),
    /// Replaces the certificate in a directory, and keeps its key. Running processes need no restart.
    #[command(after_help = "Example:\n  hearth certs renew node")]
    Renew(CertificateArgs),
    /// Sets the authorities that certificate directories trust. Use it to rotate an authority while the cluster runs.
    #[command(after_help = "Example:\n  hearth certs trust --authority . --authority new node operator")]
    Trust {
        /// Authority directory. Repeat it for each authority; all others are no longer trusted.
        #[arg(long = "authority", required = true, value_hint = ValueHint::DirPath, value_parser = path_value(), value_name = "DIR")]
        authorities: Vec<PathBuf>,
        /// Directories created by `issue`.
        #[arg(required = true, value_hint = ValueHint::DirPath, value_parser = path_value(), value_name = "FOLDER")]
        folders: Vec<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CertificateArgs {
    /// What the owner may do: node, operator, router for gateways, reader for dashboards, or namespace/NAME for engines.
    /// The gateways of a namespace have router/NAME.
    #[arg(value_parser = parse_role)]
    pub(crate) role: CertificateRole,
    /// Certificate directory. Default: the role or namespace name.
    #[arg(value_hint = ValueHint::DirPath, value_parser = path_value())]
    folder: Option<PathBuf>,
    /// Directory of the signing authority.
    #[arg(long, default_value = ".", value_hint = ValueHint::DirPath, value_parser = path_value(), value_name = "DIR")]
    pub(crate) authority: PathBuf,
    /// Certificate validity in days. The certificate expires no later than its authority.
    #[arg(long, default_value_t = 365, value_parser = duration::whole(TimeUnit::Days, 1..=DAYS_MAX), value_name = "N")]
    pub(crate) days: u32,
}

impl CertificateArgs {
    /// Returns the certificate directory, or its default.
    pub(crate) fn folder(&self) -> PathBuf {
        match (&self.folder, &self.role) {
            (Some(folder), _) => folder.clone(),
            (None, CertificateRole::Tenant(namespace)) => namespace.into(),
            (None, CertificateRole::TenantRouter(namespace)) => format!("{namespace}-router").into(),
            (None, role) => role.name().into(),
        }
    }
}

fn parse_role(text: &str) -> Result<CertificateRole, String> {
    if let Some(namespace) = text.strip_prefix("namespace/") {
        hearth_cluster::check_namespace_name(namespace)?;
        return Ok(CertificateRole::Tenant(namespace.to_owned()));
    }
    if let Some(namespace) = text.strip_prefix("router/") {
        hearth_cluster::check_namespace_name(namespace)?;
        return Ok(CertificateRole::TenantRouter(namespace.to_owned()));
    }
    match text {
        "node" => Ok(CertificateRole::Node),
        "operator" => Ok(CertificateRole::Operator),
        "router" => Ok(CertificateRole::Router),
        "reader" => Ok(CertificateRole::Reader),
        _ => Err("a role is node, operator, router, reader, router/NAME or namespace/NAME; without tenants, engines have namespace/default".into()),
    }
}
