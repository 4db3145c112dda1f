//! The certificate that a peer has presented.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};

use rustls::CommonState;
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::refusal::CLIENT_CERTIFICATE;
use crate::role::uris;
use crate::{CertificateRefusal, CertificateRole, RoleError, ServerStream, Tls};

/// Longest time until a certificate is verified again. It is verified earlier when it expires or the files change.
const VERIFICATION_INTERVAL: Duration = Duration::from_secs(3_600);

/// A connected peer's certificate, verified during the handshake.
#[derive(Debug, Clone)]
pub struct PeerCertificate {
    role: Result<CertificateRole, RoleError>,
    address: Option<SocketAddr>,
    chain: Vec<CertificateDer<'static>>,
    expires_at: SystemTime,
}

impl PeerCertificate {
    /// Returns the peer's certificate; `None` if it presented none.
    pub fn from_stream(stream: &ServerStream) -> Option<Self> {
        let (socket, connection) = stream.get_ref();
        Self::from_connection(connection, socket.peer_addr().ok())
    }

    /// Returns the certificate that the peer at `address` presented in a completed handshake; `None` if it presented none.
    pub fn from_connection(connection: &CommonState, address: Option<SocketAddr>) -> Option<Self> {
        let chain = connection.peer_certificates()?;
        let end_entity = chain.first()?;
        Some(Self {
            role: CertificateRole::from_certificate(end_entity),
            address,
            chain: chain.iter().map(|certificate| certificate.clone().into_owned()).collect(),
            expires_at: expiry_of(end_entity),
        })
    }

    /// Returns the peer's role.
    ///
    /// # Errors
    /// [`RoleError`]: the peer has no permissions.
    pub fn role(&self) -> Result<&CertificateRole, RoleError> {
        self.role.as_ref().map_err(Clone::clone)
    }

    pub(crate) fn end_entity(&self) -> &CertificateDer<'static> {
        &self.chain[0]
    }

    pub(crate) fn host(&self) -> Option<IpAddr> {
        self.address.map(|address| address.ip())
    }

    /// Identifies the peer in logs by its certificate's URIs, subject and serial number.
    pub fn identity(&self) -> String {
        let Ok((_, certificate)) = X509Certificate::from_der(&self.chain[0]) else {
            return "an unreadable certificate".to_owned();
        };
        let uris = uris(&certificate).unwrap_or_default().join(" ");
        format!("{uris}, {}, serial {}", certificate.subject(), certificate.raw_serial_as_string())
    }
}

impl Tls {
    /// Waits until a connected peer's certificate is no longer valid: it has expired, or its CA was removed from `ca.crt`.
    /// Logs the reason, and returns it. The caller then closes the connection.
    ///
    /// This method reads no files. It notices a changed `ca.crt` only after a call to [`Tls::refresh`].
    pub async fn until_rejected(&self, peer: &PeerCertificate) -> CertificateRefusal {
        let mut changes = self.changes();
        let problem = loop {
            // The check precedes the first wait, because the files may have changed during the handshake.
            if let Some(problem) = self.current().client_problem(&peer.chain) {
                break problem;
            }
            let remaining = peer.expires_at.duration_since(SystemTime::now()).unwrap_or_default();
            tokio::select! {
                () = tokio::time::sleep(remaining.min(VERIFICATION_INTERVAL)) => {}
                // The sender exists as long as `self`.
                _ = changes.changed() => {}
            }
        };
        let refusal = CertificateRefusal { subject: CLIENT_CERTIFICATE, problem };
        self.0.warnings.warn(refusal, peer.address);
        refusal
    }
}

/// Returns the earliest expiry among the CAs above `chain[0]`: the intermediates in `chain`, and its issuer in `roots`. If
/// several `roots`, or none, have the issuer's name, the one that expires last counts.
pub(crate) fn authority_expiry(chain: &[CertificateDer<'_>], roots: &[CertificateDer<'_>]) -> SystemTime {
    let issuers = roots.iter().filter(|root| chain.iter().any(|certificate| is_issuer(root, certificate)));
    let root_expiry = issuers.map(expiry_of).max().or_else(|| roots.iter().map(expiry_of).max());
    let intermediates = chain.iter().skip(1).map(expiry_of);
    intermediates.chain(root_expiry).min().expect("ca.crt has at least one certificate")
}

/// Whether `certificate` names `authority` as its issuer.
fn is_issuer(authority: &CertificateDer<'_>, certificate: &CertificateDer<'_>) -> bool {
    match (X509Certificate::from_der(authority), X509Certificate::from_der(certificate)) {
        (Ok((_, authority)), Ok((_, certificate))) => {
            authority.subject().as_raw() == certificate.issuer().as_raw()
        }
        _ => false,
    }
}

/// Returns when a certificate expires. A certificate that cannot be read counts as expired.
pub(crate) fn expiry_of(certificate: &CertificateDer<'_>) -> SystemTime {
    let not_after_s = match X509Certificate::from_der(certificate) {
        Ok((_, parsed)) => parsed.validity().not_after.timestamp(),
        Err(_) => 0,
    };
    let not_after_s = u64::try_from(not_after_s).unwrap_or(0);
    // The certificate is valid until the end of this second.
    SystemTime::UNIX_EPOCH + Duration::from_secs(not_after_s.saturating_add(1))
}
