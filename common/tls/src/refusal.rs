//! Explanations, fixes and warnings for rejected certificates.

use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::time::Instant;

use hearth_proto::limits::WARNING_INTERVAL;
use parking_lot::Mutex;
use rustls::{AlertDescription, CertificateError};

use crate::Tls;

pub(crate) const CLIENT_CERTIFICATE: &str = "the certificate of the client";
pub(crate) const NODE_CERTIFICATE: &str = "the certificate of the node";
const OWN_CERTIFICATE: &str = "the peer refuses tls.crt of this process, which";
const UNUSABLE: &str = "cannot be used; issue one as docs/operations/security.md shows";

/// Why two processes refuse each other's certificates, with the fix.
///
/// It contains no text from the peer, so the number of different values is small.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[error("{subject} {problem}")]
pub struct CertificateRefusal {
    pub(crate) subject: &'static str,
    pub(crate) problem: &'static str,
}

impl CertificateRefusal {
    /// Returns the refusal in an error's source chain, if there is one.
    pub fn find(error: &(dyn Error + 'static)) -> Option<Self> {
        let mut cause = error;
        loop {
            if let Some(io_error) = cause.downcast_ref::<io::Error>()
                && let Some(inner) = io_error.get_ref()
                && let Some(refusal) = inner.downcast_ref::<Self>()
            {
                return Some(*refusal);
            }
            cause = cause.source()?;
        }
    }
}

/// The time of the latest warning about each refusal.
#[derive(Default)]
pub(crate) struct RefusalWarnings(Mutex<HashMap<CertificateRefusal, Instant>>);

impl RefusalWarnings {
    /// Logs a warning about the connection with `peer`, unless there is a recent one with the same text.
    pub(crate) fn warn(&self, refusal: CertificateRefusal, peer: Option<SocketAddr>) {
        let peer = peer.map(tracing::field::display);
        let mut warned_at = self.0.lock();
        if warned_at.get(&refusal).is_some_and(|at| at.elapsed() < WARNING_INTERVAL) {
            return;
        }
        warned_at.insert(refusal, Instant::now());
        drop(warned_at);
        tracing::warn!(peer, "closed a TLS connection: {refusal}");
    }
}

impl Tls {
    /// Replaces a node connection error with a [`CertificateRefusal`] if a certificate caused it.
    ///
    /// In TLS 1.3, a client learns that its certificate is refused only when it reads after the handshake.
    pub fn explain_error(&self, node: Option<SocketAddr>, error: io::Error) -> io::Error {
        self.report(NODE_CERTIFICATE, node, error)
    }

    /// Replaces a client's handshake error with a [`CertificateRefusal`] if a certificate caused it, and logs the refusal.
    pub fn explain_accept_error(&self, client: Option<SocketAddr>, error: io::Error) -> io::Error {
        self.report(CLIENT_CERTIFICATE, client, error)
    }

    /// Explains and logs an error if a certificate is its cause. `subject` names the certificate of the peer.
    pub(crate) fn report(
        &self,
        subject: &'static str,
        peer: Option<SocketAddr>,
        error: io::Error,
    ) -> io::Error {
        let tls_error = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
        let (subject, problem) = match tls_error {
            Some(cause @ rustls::Error::InvalidCertificate(_)) => (subject, explain(cause)),
            Some(rustls::Error::NoCertificatesPresented) => (subject, "is missing; set its --tls-dir"),
            Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => {
                ("the peer", "does not use TLS; set --tls-dir for all nodes and clients, or for none")
            }
            Some(rustls::Error::AlertReceived(alert)) => match self.explain_alert(*alert) {
                Some(problem) => (OWN_CERTIFICATE, problem),
                None => return error,
            },
            _ => return error,
        };
        let refusal = CertificateRefusal { subject, problem };
        self.0.warnings.warn(refusal, peer);
        io::Error::new(error.kind(), refusal)
    }

    /// Returns why the peer refuses the certificate of this process, and the fix; `None` if the peer's alert is about
    /// something else.
    fn explain_alert(&self, alert: AlertDescription) -> Option<&'static str> {
        let problem = match alert {
            // The peer also sends this alert for a certificate that is not valid yet, so a local check finds the cause.
            AlertDescription::CertificateExpired => self
                .own_problem()
                .unwrap_or("is not valid at the time of the peer; compare the clocks of the hosts"),
            AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                "is not signed by an authority in ca.crt of the peer; issue one with the cluster's authority"
            }
            AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateUnknown => UNUSABLE,
            _ => return None,
        };
        Some(problem)
    }
}

/// Returns why the verification of a certificate failed, and the fix.
pub(crate) fn explain(error: &rustls::Error) -> &'static str {
    let rustls::Error::InvalidCertificate(error) = error else { return UNUSABLE };
    match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "has expired; renew it, as `hearth certs renew` does"
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "is not valid yet; compare the clocks of the hosts"
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "is not signed by an authority in ca.crt; issue one with the cluster's authority"
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "does not have the DNS name \"hearth\"; issue one with this name and the URI hearth://node"
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "has the wrong extended key usage; issue one with clientAuth, and for a node also with serverAuth"
        }
        _ => UNUSABLE,
    }
}
