//! Checks for a certificate directory on this host.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use hearth_server::config::Config;
use hearth_server::findings::format_expiry;
use hearth_tls::{CERTIFICATE_WARNING, CertificateRole, NODE_DNS_NAME, Tls};
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;
use x509_parser::prelude::X509Certificate;

use super::finding::Finding;

const RENEW: &str =
    "run `hearth certs renew` or your own issuer, and replace the changed files; no restart is needed";

/// The binary that uses a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CertificateUser {
    /// `hearthd`, which needs the role and the name of a node.
    Node,
    /// The `hearth` CLI, for which any role is valid.
    Client,
    /// `hearthd` or the CLI, which both read `HEARTH_TLS_DIR`. An operator certificate is meant for the CLI.
    NodeOrOperator,
}

impl CertificateUser {
    /// Returns the user of the directory `dir`, which the node's settings name.
    pub(super) fn of_setting(dir: &Path) -> Self {
        let is_from_environment = std::env::var_os("HEARTH_TLS_DIR")
            .is_some_and(|value| hearth_text::path::expand(value.into()).is_ok_and(|path| path == dir));
        if is_from_environment { Self::NodeOrOperator } else { Self::Node }
    }
}

#[derive(Debug)]
pub(super) struct CertificateFacts {
    dir: PathBuf,
    /// The certificate, or why it is unusable or refused.
    certificate: Result<Certificate, String>,
}

#[derive(Debug, Clone)]
struct Certificate {
    role: CertificateRole,
    has_node_name: bool,
    expires_at: SystemTime,
    authority_expires_at: SystemTime,
}

impl CertificateFacts {
    /// Reads the certificates in `dir`. Any problem with the files is kept for the finding.
    pub(super) fn read(dir: PathBuf) -> Self {
        let certificate = read_certificate(&dir);
        Self { dir, certificate }
    }

    /// Reports the most serious problem of the certificate, or else when it expires.
    pub(super) fn finding(&self, user: CertificateUser, now: SystemTime) -> Finding {
        let dir = self.dir.display();
        let certificate = match &self.certificate {
            Ok(certificate) => certificate,
            Err(problem) => {
                let fix =
                    format!("put a valid ca.crt, tls.crt and tls.key into {dir}, readable for this user");
                return Finding::error("certificates", problem, fix);
            }
        };

        let role = certificate.role.name();
        let fits_node = certificate.has_node_name && certificate.role == CertificateRole::Node;
        let fits_user = match user {
            CertificateUser::Node => fits_node,
            CertificateUser::NodeOrOperator => fits_node || certificate.role == CertificateRole::Operator,
            CertificateUser::Client => true,
        };
        if !fits_user {
            return Finding::error(
                "certificates",
                format!("the certificate in {dir} (role {role}) is not a node certificate"),
                "issue one with `hearth certs issue node`, or another one with DNS:hearth and URI:hearth://node. If \
                 HEARTH_TLS_DIR names a client certificate, unset it and pass --tls-dir instead",
            );
        }

        let warn_before = now + CERTIFICATE_WARNING;
        let expiry = format_expiry(certificate.expires_at, now);
        let message = format!("the certificate in {dir} (role {role}) {expiry}");
        if certificate.expires_at < warn_before {
            return Finding::warning("certificates", message, RENEW);
        }
        if certificate.authority_expires_at < warn_before {
            let expiry = format_expiry(certificate.authority_expires_at, now);
            let message = format!("the authority in {dir}/ca.crt {expiry}");
            let fix = "add a new authority to ca.crt on all hosts (`hearth certs trust`), then issue new certificates with it";
            return Finding::warning("certificates", message, fix);
        }
        Finding::ok("certificates", message)
    }
}

/// Returns the finding for a node without `--tls-dir`.
pub(super) fn finding_without_tls(config: &Config) -> Finding {
    if !config.is_exposed() {
        return Finding::skipped("certificates", "no TLS; the node listens only on loopback");
    }
    let message = "no TLS: every host that reaches the node can read and write all blocks";
    Finding::warning("certificates", message, "set --tls-dir, or keep the ports in a trusted network")
}

/// Reads the certificate in a directory, or returns why it is unusable or refused.
fn read_certificate(dir: &Path) -> Result<Certificate, String> {
    let tls = Tls::read(dir).map_err(|error| error.to_string())?;
    if let Some(problem) = tls.problem() {
        return Err(problem);
    }

    let chain_blocks = read_pem_blocks(&dir.join("tls.crt"));
    let leaf = chain_blocks.iter().find_map(|pem| pem.parse_x509().ok());
    Ok(Certificate {
        role: tls.role(),
        has_node_name: leaf.is_some_and(|leaf| has_node_name(&leaf)),
        expires_at: tls.expires_at(),
        authority_expires_at: tls.authority_expires_at(),
    })
}

/// Returns the blocks of a PEM file up to the first malformed one; none if the file cannot be read.
fn read_pem_blocks(path: &Path) -> Vec<Pem> {
    let text = hearth_text::file::read_pem(path).unwrap_or_default();
    Pem::iter_from_buffer(text.as_bytes()).map_while(Result::ok).collect()
}

/// Whether a certificate has the DNS name that clients expect of every node.
fn has_node_name(certificate: &X509Certificate<'_>) -> bool {
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return false };
    names.value.general_names.contains(&GeneralName::DNSName(NODE_DNS_NAME))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::finding::{Level, assert_only};
    use super::CertificateUser::{Client, Node};
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn certificates_need_the_right_names_and_two_more_weeks() {
        let now = SystemTime::UNIX_EPOCH;
        let node = || Certificate {
            role: CertificateRole::Node,
            has_node_name: true,
            expires_at: now + DAY * 14,
            authority_expires_at: now + DAY * 14,
        };
        let operator = || Certificate { role: CertificateRole::Operator, ..node() };
        for (certificate, user, level, text) in [
            (Ok(node()), Node, Level::Ok, "(role node) expires in 14 days"),
            (Ok(operator()), Client, Level::Ok, "role operator"),
            (Ok(operator()), Node, Level::Error, "not a node certificate"),
            (Ok(operator()), CertificateUser::NodeOrOperator, Level::Ok, "role operator"),
            (Ok(Certificate { has_node_name: false, ..node() }), Node, Level::Error, "DNS:hearth"),
            (Ok(Certificate { expires_at: now + DAY, ..node() }), Node, Level::Warning, "in 24 h"),
            (Ok(Certificate { authority_expires_at: now, ..node() }), Node, Level::Warning, "ca.crt"),
            (Err("has expired".into()), Client, Level::Error, "has expired"),
        ] {
            let facts = CertificateFacts { dir: "/tls".into(), certificate };
            assert_only([facts.finding(user, now)], level, text);
        }
    }
}
