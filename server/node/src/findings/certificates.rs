//! Findings about the certificates that a node uses or sees: its own, its CA's and its callers'.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::SystemTime;

use hearth_proto::v1;
use hearth_tls::{CERTIFICATE_WARNING, CallerCertificate, CertificateOwner, CertificateRole, Tls};

use super::rules::collect;
use super::{catalog, format_validity, list};

/// Maximum number of hosts that a finding names for one certificate. All engines in a tenant may share one certificate.
const LISTED_HOSTS_MAX: usize = 3;

/// The certificates that a node knows.
#[derive(Debug, Default)]
pub(crate) struct CertificateFacts {
    /// Why other nodes refuse the certificate of this node.
    problem: Option<String>,
    expires_at: Option<SystemTime>,
    authority_expires_at: Option<SystemTime>,
    callers: Vec<CallerCertificate>,
}

impl CertificateFacts {
    pub(crate) fn read(tls: &Tls) -> Self {
        Self {
            problem: tls.problem(),
            expires_at: Some(tls.expires_at()),
            authority_expires_at: Some(tls.authority_expires_at()),
            callers: tls.caller_certificates(),
        }
    }

    /// Reads only the certificates of the namespace with this name (INV-TENANT).
    pub(crate) fn read_for_tenant(tls: &Tls, namespace: &str) -> Self {
        let mut callers = tls.caller_certificates();
        callers.retain(|caller| caller.owner.role.namespace() == Some(namespace));
        Self { callers, ..Self::default() }
    }

    /// Returns the findings about the certificates that are refused, or expire within [`CERTIFICATE_WARNING`].
    pub(crate) fn findings(&self, now: SystemTime) -> Vec<v1::Finding> {
        let warn_before = now + CERTIFICATE_WARNING;
        let mut refused = Vec::from_iter(self.problem.clone());
        let mut expiring = Vec::new();
        if let Some(expires_at) = self.expires_at
            && expires_at < warn_before
            && self.problem.is_none()
        {
            expiring.push(format!("the certificate of this node {}", format_expiry(expires_at, now)));
        }

        for ((expires_at, owner), hosts) in self.hosts_by_certificate(warn_before) {
            let facts = format!(
                "{} {} {}",
                describe_owner(owner),
                describe_hosts(hosts),
                format_expiry(expires_at, now)
            );
            if expires_at <= now {
                refused.push(facts);
            } else if owner.role != CertificateRole::Node {
                // Another node reports its own certificate for as long as callers can reach it.
                expiring.push(facts);
            }
        }

        let authority = self.authority_expires_at.filter(|expires_at| *expires_at < warn_before);
        collect([
            (catalog::CERTIFICATE_REFUSED, list(refused)),
            (catalog::CERTIFICATE_EXPIRING, list(expiring)),
            (catalog::AUTHORITY_EXPIRING, authority.map(|at| format!("it {}", format_expiry(at, now)))),
        ])
    }

    /// Returns the hosts that use each caller certificate expiring before `end`, ordered by expiry time.
    fn hosts_by_certificate(
        &self,
        end: SystemTime,
    ) -> BTreeMap<(SystemTime, &CertificateOwner), Vec<Option<IpAddr>>> {
        let mut hosts: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for caller in self.callers.iter().filter(|caller| caller.expires_at < end) {
            hosts.entry((caller.expires_at, &caller.owner)).or_default().push(caller.host);
        }
        hosts
    }
}

/// Formats an expiry time as "expires in 3 days" or "expired 2 h ago".
pub fn format_expiry(expires_at: SystemTime, now: SystemTime) -> String {
    match now.duration_since(expires_at) {
        Ok(elapsed) => format!("expired {} ago", format_validity(elapsed)),
        Err(remaining) => format!("expires in {}", format_validity(remaining.duration())),
    }
}

/// Names an owner by the role and the directory that `hearth certs renew` takes.
fn describe_owner(owner: &CertificateOwner) -> String {
    let CertificateOwner { role, name } = owner;
    match role.namespace() {
        Some(namespace) => format!("{}/{} {name:?}", role.name(), namespace.escape_debug()),
        None => format!("{} {name:?}", role.name()),
    }
}

fn describe_hosts(mut hosts: Vec<Option<IpAddr>>) -> String {
    hosts.sort();
    let mut names = Vec::new();
    for host in hosts.iter().take(LISTED_HOSTS_MAX) {
        names.push(match host {
            Some(address) => address.to_string(),
            None => "this host".into(),
        });
    }
    if hosts.len() > LISTED_HOSTS_MAX {
        names.push(format!("{} more", hosts.len() - LISTED_HOSTS_MAX));
    }
    format!("on {}", names.join(" and "))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn day(number: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(number * 86_400)
    }

    fn caller(role: CertificateRole, host: u8, last_day: u64) -> CallerCertificate {
        let owner = CertificateOwner { role, name: "x\n".into() };
        CallerCertificate { owner, host: Some([10, 0, 0, host].into()), expires_at: day(last_day) }
    }

    /// Returns the findings on day 100.
    fn lines(facts: &CertificateFacts) -> Vec<String> {
        facts
            .findings(day(100))
            .iter()
            .map(|finding| format!("{}: {}", finding.code, finding.facts))
            .collect()
    }

    #[test]
    fn a_node_reports_its_certificate_and_its_authority_two_weeks_ahead() {
        let mut facts = CertificateFacts {
            expires_at: Some(day(114)),
            authority_expires_at: Some(day(114)),
            ..CertificateFacts::default()
        };
        assert_eq!(lines(&facts), [""; 0]);
        facts.expires_at = Some(day(107));
        assert_eq!(lines(&facts), ["certificate_expiring: the certificate of this node expires in 7 days"]);
        facts.problem = Some("expired".into());
        facts.authority_expires_at = Some(day(97));
        assert_eq!(
            lines(&facts),
            ["certificate_refused: expired", "authority_expiring: it expired 3 days ago"]
        );
    }

    #[test]
    fn a_certificate_of_callers_is_reported_once_with_its_owner_and_hosts() {
        let engines = (1..=5).map(|host| caller(CertificateRole::Tenant("team-a".into()), host, 105));
        let mut callers: Vec<_> = engines.collect();
        callers.extend([
            caller(CertificateRole::Router, 6, 99),
            caller(CertificateRole::Reader, 7, 114),
            caller(CertificateRole::Node, 8, 105),
            caller(CertificateRole::Node, 9, 98),
        ]);
        assert_eq!(
            lines(&CertificateFacts { callers, ..CertificateFacts::default() }),
            [
                r#"certificate_refused: node "x\n" on 10.0.0.9 expired 2 days ago, router "x\n" on 10.0.0.6 expired 24 h ago"#,
                r#"certificate_expiring: namespace/team-a "x\n" on 10.0.0.1 and 10.0.0.2 and 10.0.0.3 and 2 more expires in 5 days"#,
            ]
        );
    }
}
