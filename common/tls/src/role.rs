//! The role in a certificate, which determines what its owner may do.

use hearth_proto::NamespaceId;
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer, X509Certificate};

/// URI prefix in a tenant's certificate. The namespace name follows it.
pub const TENANT_URI_PREFIX: &str = "hearth://namespace/";

/// URI prefix in the certificate for a tenant's gateway or router. The namespace name follows it.
const TENANT_ROUTER_URI_PREFIX: &str = "hearth://router/";
const NODE_URI: &str = "hearth://node";
const OPERATOR_URI: &str = "hearth://operator";
const ROUTER_URI: &str = "hearth://router";
const READER_URI: &str = "hearth://reader";
/// Prefix of all URIs that Hearth interprets.
const URI_SCHEME: &str = "hearth:";

/// A certificate owner's role.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CertificateRole {
    /// A node of the cluster (`hearth://node`).
    Node,
    /// A person or tool that operates the cluster (`hearth://operator`).
    Operator,
    /// A gateway or a request router (`hearth://router`). It reads the status, looks up, places and reports requests, and
    /// passes on their hints, all in the default namespace. It has no access to blocks.
    Router,
    /// A gateway or a request router of the namespace with this name (`hearth://router/NAME`). It cannot read the status.
    TenantRouter(String),
    /// Prometheus or a viewer of the console (`hearth://reader`). It reads the status, and can neither steer requests nor
    /// test whether a prompt is cached.
    Reader,
    /// An engine that can access only the blocks of the namespace with this name (`hearth://namespace/NAME`).
    Tenant(String),
}

/// A certificate without a valid role. Its owner has no permissions.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RoleError {
    /// The bytes are not a certificate.
    #[error("not a valid certificate: {0}; issue a new one")]
    InvalidCertificate(String),
    /// The certificate has no URI.
    #[error(
        "the certificate has no URI with a role: issue one with {NODE_URI}, {OPERATOR_URI}, {ROUTER_URI}, \
         {READER_URI} or {TENANT_URI_PREFIX}NAME"
    )]
    MissingUri,
    /// The certificate has URIs, but none that names a role.
    #[error(
        "the certificate has the URI {0:?}, which is not a role: issue one with {NODE_URI}, {OPERATOR_URI}, {ROUTER_URI}, \
         {READER_URI} or {TENANT_URI_PREFIX}NAME"
    )]
    UnknownUri(String),
    /// The certificate names several roles.
    #[error("the certificate has the roles {0:?} and {1:?}: issue one certificate for each")]
    SeveralRoles(String, String),
}

impl CertificateRole {
    /// Reads the role from a certificate.
    ///
    /// # Errors
    /// [`RoleError`] unless the certificate names exactly one role. An unreadable name is an error too, so that a
    /// malformed encoding cannot give more permissions.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Result<Self, RoleError> {
        let (_, certificate) = X509Certificate::from_der(certificate)
            .map_err(|error| RoleError::InvalidCertificate(error.to_string()))?;
        let uris = uris(&certificate)?;
        let role_uris: Vec<&String> = uris.iter().filter(|uri| has_hearth_scheme(uri)).collect();
        match role_uris[..] {
            [uri] => Self::from_uri(uri),
            [first, second, ..] => Err(RoleError::SeveralRoles(first.clone(), second.clone())),
            [] => match uris.first() {
                Some(other_uri) => Err(RoleError::UnknownUri(other_uri.clone())),
                None => Err(RoleError::MissingUri),
            },
        }
    }

    fn from_uri(uri: &str) -> Result<Self, RoleError> {
        if let Some(name) = uri.strip_prefix(TENANT_ROUTER_URI_PREFIX)
            && !name.is_empty()
        {
            return Ok(Self::TenantRouter(name.to_owned()));
        }
        match uri {
            NODE_URI => Ok(Self::Node),
            OPERATOR_URI => Ok(Self::Operator),
            ROUTER_URI => Ok(Self::Router),
            READER_URI => Ok(Self::Reader),
            _ => match uri.strip_prefix(TENANT_URI_PREFIX) {
                Some(name) if !name.is_empty() => Ok(Self::Tenant(name.to_owned())),
                _ => Err(RoleError::UnknownUri(uri.to_owned())),
            },
        }
    }

    /// Returns the namespace that the certificate names, which may be the default one. Its owner may read only that
    /// namespace's usage and findings.
    pub fn namespace(&self) -> Option<&str> {
        match self {
            Self::Tenant(name) | Self::TenantRouter(name) => Some(name),
            Self::Node | Self::Operator | Self::Router | Self::Reader => None,
        }
    }

    /// Returns the namespace to which the owner is confined. `None` for the other roles, and for the default namespace.
    pub fn tenant(&self) -> Option<&str> {
        self.namespace().filter(|name| *name != NamespaceId::DEFAULT_NAME)
    }

    /// Returns the URI that names the role in a certificate.
    pub fn uri(&self) -> String {
        match self {
            Self::Tenant(name) => format!("{TENANT_URI_PREFIX}{name}"),
            Self::TenantRouter(name) => format!("{TENANT_ROUTER_URI_PREFIX}{name}"),
            Self::Node | Self::Operator | Self::Router | Self::Reader => format!("hearth://{}", self.name()),
        }
    }

    /// The role's name in messages.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Operator => "operator",
            Self::Router | Self::TenantRouter(_) => "router",
            Self::Reader => "reader",
            Self::Tenant(_) => "namespace",
        }
    }
}

/// Whether a URI starts with [`URI_SCHEME`], in upper or lower case.
fn has_hearth_scheme(uri: &str) -> bool {
    uri.get(..URI_SCHEME.len()).is_some_and(|scheme| scheme.eq_ignore_ascii_case(URI_SCHEME))
}

/// Returns all URIs among the names of a certificate.
pub(crate) fn uris(certificate: &X509Certificate<'_>) -> Result<Vec<String>, RoleError> {
    let mut uris = Vec::new();
    for extension in certificate.extensions() {
        // Object identifier of the subject's alternative names.
        if extension.oid != x509_parser::oid_registry::OID_X509_EXT_SUBJECT_ALT_NAME {
            continue;
        }
        let ParsedExtension::SubjectAlternativeName(names) = extension.parsed_extension() else {
            return Err(RoleError::InvalidCertificate("its alternative names cannot be read".into()));
        };
        for name in &names.general_names {
            match name {
                GeneralName::URI(uri) => uris.push((*uri).to_owned()),
                // The invalid name is converted to text only for the error message.
                GeneralName::Invalid(_, bytes) => {
                    return Err(RoleError::UnknownUri(String::from_utf8_lossy(bytes).into_owned()));
                }
                _ => {}
            }
        }
    }
    Ok(uris)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, CustomExtension, KeyPair, SanType};

    use super::*;

    fn role(uris: &[&str]) -> Result<CertificateRole, RoleError> {
        let mut params = CertificateParams::new(["hearth-0.hearth".to_owned()]).expect("a DNS name");
        let uri = |uri: &&str| SanType::URI((*uri).try_into().expect("ascii"));
        params.subject_alt_names.extend(uris.iter().map(uri));
        let certificate = params.self_signed(&KeyPair::generate().expect("a key")).expect("a certificate");
        CertificateRole::from_certificate(certificate.der())
    }

    #[test]
    fn the_uri_names_the_role_and_all_others_have_none() {
        for (uri, expected) in [
            ("hearth://node", CertificateRole::Node),
            ("hearth://operator", CertificateRole::Operator),
            ("hearth://router", CertificateRole::Router),
            ("hearth://router/team-a", CertificateRole::TenantRouter("team-a".to_owned())),
            ("hearth://reader", CertificateRole::Reader),
            ("hearth://namespace/Team_a.eu-", CertificateRole::Tenant("Team_a.eu-".to_owned())),
        ] {
            assert_eq!(role(&[uri]).as_ref(), Ok(&expected));
            assert_eq!(role(&["spiffe://cluster/engine", uri]), Ok(expected));
        }
        assert_eq!(role(&[]), Err(RoleError::MissingUri));
        for unknown in [
            "spiffe://cluster/engine",
            "hearth://namespace/",
            "HEARTH://node",
            "hearth:node",
            "hearth://node/",
            "hearth://tenant/a",
        ] {
            assert_eq!(role(&[unknown]), Err(RoleError::UnknownUri(unknown.to_owned())));
        }
        let several = role(&["hearth://namespace/a", "hearth://operator"]);
        assert!(matches!(several, Err(RoleError::SeveralRoles(..))), "{several:?}");
        assert!(matches!(
            CertificateRole::from_certificate(&vec![0; 9].into()),
            Err(RoleError::InvalidCertificate(_))
        ));
    }

    #[test]
    fn a_uri_that_is_not_ascii_gives_no_permissions() {
        for uri in [&b"hearth://namespace/\xe9"[..], b"\xff\xfe", b""] {
            // Sequence of alternative names with one URI (tag 6).
            let mut names = vec![0x30, uri.len() as u8 + 2, 0x86, uri.len() as u8];
            names.extend_from_slice(uri);
            let mut params = CertificateParams::default();
            params.custom_extensions = vec![CustomExtension::from_oid_content(&[2, 5, 29, 17], names)];
            let certificate =
                params.self_signed(&KeyPair::generate().expect("a key")).expect("a certificate");
            let role = CertificateRole::from_certificate(certificate.der());
            assert!(role.is_err(), "{uri:?}: {role:?}");
        }
    }
}
