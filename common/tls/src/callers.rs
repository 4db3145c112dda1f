//! The certificates that callers present to this process, tracked so that a node can warn about their expiry.
//!
//! The table holds each owner's latest certificate on each host. A renewed certificate therefore replaces the old one on its
//! host, while hosts that still use the old one stay listed.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::peer::expiry_of;
use crate::{CertificateRole, PeerCertificate, Tls};

/// Maximum number of entries (INV-BOUND). It allows sixteen certificates on each of 1,000 hosts.
const ENTRIES_MAX: usize = 16_384;
/// Time for which a certificate without a connection counts as in use. A refused client retries much sooner.
const UNUSED_LIFETIME: Duration = Duration::from_secs(300);
/// Maximum owner name length, in characters. It is the common name limit in RFC 5280.
const NAME_CHARS_MAX: usize = 64;

/// A certificate's owner, which stays the same when the certificate is renewed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CertificateOwner {
    /// The role in the certificate.
    pub role: CertificateRole,
    /// The common name in the certificate; empty if it has none. `hearth certs issue` uses the directory name.
    pub name: String,
}

/// A certificate from the cluster's CA that a caller uses, or tries to use after its expiry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CallerCertificate {
    /// The owner of the certificate.
    pub owner: CertificateOwner,
    /// The address of the caller; `None` for a caller that uses shared memory.
    pub host: Option<IpAddr>,
    /// The certificate's expiry time.
    pub expires_at: SystemTime,
}

/// Keeps a caller's certificate in [`Tls::caller_certificates`] until it is dropped.
#[derive(Debug)]
pub struct CertificateUse {
    table: Arc<Mutex<CallerTable>>,
    caller: Caller,
    /// The clone that the entry counts.
    _connection: Arc<()>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Caller {
    owner: CertificateOwner,
    host: Option<IpAddr>,
}

/// The latest certificate of each caller.
#[derive(Debug, Default)]
pub(crate) struct CallerTable(HashMap<Caller, ShownCertificate>);

#[derive(Debug)]
struct ShownCertificate {
    expires_at: SystemTime,
    used_at: Instant,
    /// Each open connection of the caller has a clone.
    connections: Arc<()>,
}

/// The verifier of one handshake. It decides as `inner` does, and records the certificate if the authority has signed it.
#[derive(Debug)]
pub(crate) struct RecordingVerifier {
    pub(crate) inner: Arc<dyn ClientCertVerifier>,
    pub(crate) table: Arc<Mutex<CallerTable>>,
    pub(crate) host: Option<IpAddr>,
}

impl Tls {
    /// Returns the certificates that callers have presented in the last few minutes, or use on a connection that
    /// [`Tls::keep_in_use`] was called for. They include expired certificates from refused handshakes.
    pub fn caller_certificates(&self) -> Vec<CallerCertificate> {
        self.0.callers.lock().list(Instant::now())
    }

    /// Marks a connected peer's certificate as in use until the result is dropped. Returns `None` if the certificate is not
    /// recorded.
    pub fn keep_in_use(&self, peer: &PeerCertificate) -> Option<CertificateUse> {
        let caller = Caller::of(peer.end_entity(), peer.host())?;
        let connection = Arc::clone(&self.0.callers.lock().0.get(&caller)?.connections);
        Some(CertificateUse { table: Arc::clone(&self.0.callers), caller, _connection: connection })
    }
}

impl Drop for CertificateUse {
    fn drop(&mut self) {
        if let Some(shown) = self.table.lock().0.get_mut(&self.caller) {
            shown.used_at = Instant::now();
        }
    }
}

impl Caller {
    /// Returns the caller that shows a certificate at `host`; `None` if the certificate has no role.
    fn of(certificate: &CertificateDer<'_>, host: Option<IpAddr>) -> Option<Self> {
        let role = CertificateRole::from_certificate(certificate).ok()?;
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        let common_name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        let name = common_name.unwrap_or_default().chars().take(NAME_CHARS_MAX).collect();
        // A listener on an IPv6 address reports IPv4 callers in another form.
        let host = host.map(|host| host.to_canonical());
        Some(Self { owner: CertificateOwner { role, name }, host })
    }
}

impl CallerTable {
    /// Records the certificate of a handshake. A full table keeps the certificates that expire first.
    fn record(&mut self, caller: Caller, expires_at: SystemTime, now: Instant) {
        if let Some(shown) = self.0.get_mut(&caller) {
            shown.expires_at = expires_at;
            shown.used_at = now;
            return;
        }

        self.0.insert(caller, ShownCertificate { expires_at, used_at: now, connections: Arc::default() });
        if self.0.len() > ENTRIES_MAX {
            self.remove_unused(now);
        }
        if self.0.len() > ENTRIES_MAX
            && let Some((latest, _)) = self.0.iter().max_by_key(|(_, shown)| shown.expires_at)
        {
            let latest = latest.clone();
            self.0.remove(&latest);
        }
    }

    fn list(&mut self, now: Instant) -> Vec<CallerCertificate> {
        self.remove_unused(now);
        let mut certificates = Vec::with_capacity(self.0.len());
        for (Caller { owner, host }, shown) in &self.0 {
            certificates.push(CallerCertificate {
                owner: owner.clone(),
                host: *host,
                expires_at: shown.expires_at,
            });
        }
        certificates
    }

    fn remove_unused(&mut self, now: Instant) {
        self.0.retain(|_, shown| {
            Arc::strong_count(&shown.connections) > 1 || now.duration_since(shown.used_at) < UNUSED_LIFETIME
        });
    }
}

impl RecordingVerifier {
    fn record(&self, certificate: &CertificateDer<'_>, expires_at: SystemTime) {
        if let Some(caller) = Caller::of(certificate, self.host) {
            self.table.lock().record(caller, expires_at, Instant::now());
        }
    }
}

impl ClientCertVerifier for RecordingVerifier {
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let result = self.inner.verify_client_cert(end_entity, intermediates, now);
        match &result {
            Ok(_) => self.record(end_entity, expiry_of(end_entity)),
            // The dates are checked before the signature, so a stranger's certificate has this error too. Only one of
            // the authority is valid at its last second.
            Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
                not_after, ..
            })) if self.inner.verify_client_cert(end_entity, intermediates, *not_after).is_ok() => {
                self.record(end_entity, SystemTime::UNIX_EPOCH + Duration::from_secs(not_after.as_secs()));
            }
            Err(_) => {}
        }
        result
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn caller(host: u32) -> Caller {
        let owner = CertificateOwner { role: CertificateRole::Router, name: "gateway".into() };
        Caller { owner, host: Some(Ipv4Addr::from(host).into()) }
    }

    fn time(seconds: u32) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.into())
    }

    fn expiries(table: &mut CallerTable, now: Instant) -> Vec<SystemTime> {
        let mut expiries: Vec<_> = table.list(now).iter().map(|shown| shown.expires_at).collect();
        expiries.sort();
        expiries
    }

    #[test]
    fn a_renewal_replaces_the_certificate_only_on_its_host() {
        let (mut table, now) = (CallerTable::default(), Instant::now());
        table.record(caller(1), time(10), now);
        table.record(caller(2), time(10), now);
        table.record(caller(1), time(99), now);
        assert_eq!(expiries(&mut table, now), [time(10), time(99)]);
    }

    #[test]
    fn only_a_certificate_without_connections_is_forgotten() {
        let (mut table, now) = (CallerTable::default(), Instant::now());
        table.record(caller(1), time(1), now);
        table.record(caller(2), time(2), now);
        let connection = Arc::clone(&table.0[&caller(2)].connections);
        assert_eq!(expiries(&mut table, now + UNUSED_LIFETIME / 2), [time(1), time(2)]);
        assert_eq!(expiries(&mut table, now + UNUSED_LIFETIME), [time(2)]);
        drop(connection);
        assert!(expiries(&mut table, now + UNUSED_LIFETIME).is_empty());
    }

    #[test]
    fn a_full_table_keeps_the_certificates_that_expire_first() {
        let (mut table, now) = (CallerTable::default(), Instant::now());
        let count = ENTRIES_MAX as u32;
        for host in (0..count + 2).rev() {
            table.record(caller(host), time(host), now);
        }
        assert_eq!(expiries(&mut table, now), Vec::from_iter((0..count).map(time)));
    }
}
