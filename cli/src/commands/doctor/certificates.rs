//! The certificates in a folder of this host.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use hearth_server::findings::{CERTIFICATE_WARNING, format_validity};
use hearth_tls::{CertificateRole, NODE_DNS_NAME, Tls};
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;
use x509_parser::prelude::X509Certificate;

use super::finding::Finding;

const RENEW: &str = "issue a new certificate, and replace tls.crt and tls.key; no restart is needed";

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
    /// The latest expiry in `ca.crt`, which has two authorities while one replaces the other.
    authority_expires_at: Option<SystemTime>,
}

impl CertificateFacts {
    pub(super) fn read(dir: PathBuf) -> Self {
        let read_pem = |name| -> Vec<Pem> {
            let bytes = std::fs::read(dir.join(name)).unwrap_or_default();
            Pem::iter_from_buffer(&bytes).map_while(Result::ok).collect()
        };
        let certificate = Tls::read(&dir).map_err(|error| error.to_string()).and_then(|tls| {
            let (own, authorities) = (read_pem("tls.crt"), read_pem("ca.crt"));
            let own = own.iter().find_map(|pem| pem.parse_x509().ok());
            let authorities = authorities.iter().filter_map(|pem| pem.parse_x509().ok());
            let certificate = Certificate {
                role: tls.role(),
                has_node_name: own.is_some_and(|own| has_node_name(&own)),
                expires_at: tls.expires_at(),
                authority_expires_at: authorities.map(|authority| expiry(&authority)).max(),
            };
            tls.problem().map_or(Ok(certificate), Err)
        });
        Self { dir, certificate }
    }

    pub(super) fn finding(&self, is_for_node: bool, now: SystemTime) -> Finding {
        let dir = self.dir.display();
        let certificate = match &self.certificate {
            Ok(certificate) => certificate,
            Err(problem) => {
                let fix =
                    format!("put a valid ca.crt, tls.crt and tls.key into {dir}, readable for this user");
                return Finding::error("certificates", problem, fix);
            }
        };
        let (role, left) = (certificate.role.name(), format_remaining(certificate.expires_at, now));
        let fits_node = certificate.has_node_name && certificate.role == CertificateRole::Node;
        if is_for_node && !fits_node {
            return Finding::error(
                "certificates",
                format!("the certificate in {dir} (role {role}) is not that of a node"),
                "issue one with subjectAltName=DNS:hearth,URI:hearth://node. If HEARTH_TLS_DIR names the certificate \
                 of a client, unset it and pass --tls-dir instead",
            );
        }
        let message = format!("the certificate in {dir} (role {role}) expires in {left}");
        if certificate.expires_at < now + CERTIFICATE_WARNING {
            return Finding::warning("certificates", message, RENEW);
        }
        if let Some(end) = certificate.authority_expires_at.filter(|end| *end < now + CERTIFICATE_WARNING) {
            let message = format!("the authority in {dir}/ca.crt expires in {}", format_remaining(end, now));
            let fix = "add a new authority to ca.crt on all hosts, then issue new certificates with it";
            return Finding::warning("certificates", message, fix);
        }
        Finding::ok("certificates", message)
    }
}

pub(super) fn finding_without_tls(is_exposed: bool) -> Finding {
    if !is_exposed {
        return Finding::skipped("certificates", "no TLS; the node listens only on loopback");
    }
    let message = "no TLS: every host that reaches the node can read and write all blocks";
    Finding::warning("certificates", message, "set --tls-dir, or keep the ports in a trusted network")
}

fn has_node_name(certificate: &X509Certificate<'_>) -> bool {
    let names = certificate.subject_alternative_name().ok().flatten();
    names.is_some_and(|names| names.value.general_names.contains(&GeneralName::DNSName(NODE_DNS_NAME)))
}

fn expiry(certificate: &X509Certificate<'_>) -> SystemTime {
    let seconds = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0);
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

fn format_remaining(end: SystemTime, now: SystemTime) -> String {
    format_validity(end.duration_since(now).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::super::finding::{Level, assert_only};
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn certificates_need_the_right_names_and_two_more_weeks() {
        let now = SystemTime::UNIX_EPOCH;
        let node = || Certificate {
            role: CertificateRole::Node,
            has_node_name: true,
            expires_at: now + DAY * 14,
            authority_expires_at: Some(now + DAY * 14),
        };
        let operator = || Certificate { role: CertificateRole::Operator, ..node() };
        for (certificate, is_for_node, level, text) in [
            (Ok(node()), true, Level::Ok, "(role node) expires in 14 days"),
            (Ok(operator()), false, Level::Ok, "role operator"),
            (Ok(operator()), true, Level::Error, "not that of a node"),
            (Ok(Certificate { has_node_name: false, ..node() }), true, Level::Error, "DNS:hearth"),
            (Ok(Certificate { expires_at: now + DAY, ..node() }), true, Level::Warning, "in 24 h"),
            (Ok(Certificate { authority_expires_at: Some(now), ..node() }), true, Level::Warning, "ca.crt"),
            (Err("has expired".into()), false, Level::Error, "has expired"),
        ] {
            let facts = CertificateFacts { dir: "/tls".into(), certificate };
            assert_only([facts.finding(is_for_node, now)], level, text);
        }
    }
}
