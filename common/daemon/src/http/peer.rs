//! A caller's identity, as far as its connection reveals it.

use std::net::SocketAddr;
use std::sync::Arc;

use hearth_tls::{CertificateRole, PeerCertificate};

/// A connection's peer. It is attached to each request as an extension.
#[derive(Debug, Clone)]
pub struct HttpPeer {
    /// The address from which the peer has connected.
    pub address: SocketAddr,
    /// Whether the connection uses TLS. Without it, every caller has all permissions.
    pub has_tls: bool,
    /// The certificate that the peer has shown.
    pub certificate: Option<Arc<PeerCertificate>>,
}

impl HttpPeer {
    /// Whether the peer has connected over the cluster's TLS without a certificate that names a role. Such a peer may use
    /// only the public calls. Without TLS no peer is anonymous, because every caller has all permissions.
    pub fn is_anonymous(&self) -> bool {
        self.has_tls && self.role().is_none()
    }

    /// The role in the peer's certificate; `None` without a certificate, or if it names no role.
    pub(super) fn role(&self) -> Option<&CertificateRole> {
        self.certificate.as_ref()?.role().ok()
    }
}
