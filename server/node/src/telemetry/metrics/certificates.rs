//! The expiry metric for the certificates that a node uses or sees.

use std::collections::BTreeMap;
use std::time::SystemTime;

use hearth_tls::{CertificateRole, Tls};
use metrics::{describe_gauge, gauge};

const METRIC: &str = "hearth_certificate_expires_seconds";
/// Largest number of series for callers (INV-BOUND). The certificates that expire first have one.
const CALLER_SERIES_MAX: usize = 64;

/// Sets a series for this node, for its authority, and for each role and namespace among its callers.
pub(crate) fn export(tls: &Tls) {
    gauge!(METRIC, "role" => "node").set(unix_seconds(tls.expires_at()));
    gauge!(METRIC, "role" => "authority").set(unix_seconds(tls.authority_expires_at()));

    let mut earliest: BTreeMap<CertificateRole, SystemTime> = BTreeMap::new();
    for caller in tls.caller_certificates() {
        let expires_at = earliest.entry(caller.owner.role).or_insert(caller.expires_at);
        *expires_at = caller.expires_at.min(*expires_at);
    }
    // Each node exports its own certificate.
    earliest.remove(&CertificateRole::Node);

    let mut earliest = Vec::from_iter(earliest);
    earliest.sort_by_key(|(_, expires_at)| *expires_at);
    for (role, expires_at) in earliest.into_iter().take(CALLER_SERIES_MAX) {
        let mut labels = vec![("role", role.name().to_owned())];
        if let Some(namespace) = role.namespace() {
            labels.push(("namespace", hearth_text::name::metric_label(namespace)));
        }
        gauge!(METRIC, &labels).set(unix_seconds(expires_at));
    }
}

pub(super) fn describe_metrics() {
    describe_gauge!(
        METRIC,
        "Certificate expiry time in Unix seconds, by role: this node's, its authority's, and the \
         earliest of each role and namespace among its callers"
    );
}

fn unix_seconds(time: SystemTime) -> f64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}
