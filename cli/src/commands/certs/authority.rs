//! The cluster's certificate authority, and the contents of the certificates that it signs.

use std::path::Path;

use hearth_tls::{CertificateRole, NODE_DNS_NAME};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, SerialNumber,
};
use time::{Duration, OffsetDateTime};
use uuid::Uuid;
use x509_parser::prelude::X509Certificate;

use super::CertsError;
use super::files::{self, AUTHORITY_FILE, AUTHORITY_KEY_FILE, CertificateFile};

/// Certificates are backdated by this long, so that a host whose clock is behind accepts them immediately.
const CLOCK_SKEW_MAX: Duration = Duration::hours(1);
/// Authority name prefix. A random id follows, so a certificate's issuer identifies its authority.
const NAME_PREFIX: &str = "hearth-ca-";

/// An authority that has not expired, with its key.
pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The contents of `ca.crt`.
    pub(super) pem: String,
    expires_at: OffsetDateTime,
}

/// A certificate that an [`Authority`] has signed.
pub(super) struct SignedCertificate {
    pub(super) pem: String,
    pub(super) expires_at: OffsetDateTime,
    /// Whether the certificate expires earlier than requested, because its authority does.
    pub(super) is_shortened: bool,
}

impl Authority {
    /// Writes a new authority to `folder`, and returns when it expires.
    pub(super) fn create(folder: &Path, days: u32) -> Result<OffsetDateTime, CertsError> {
        let key_path = folder.join(AUTHORITY_KEY_FILE);
        let certificate_path = folder.join(AUTHORITY_FILE);
        for path in [&key_path, &certificate_path] {
            if path.symlink_metadata().is_ok() {
                return Err(CertsError::AuthorityExists(path.clone()));
            }
        }

        let key = new_key()?;
        let mut params = new_params(&format!("{NAME_PREFIX}{}", Uuid::new_v4().simple()), days);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let certificate = params.self_signed(&key)?;

        // Of two concurrent commands, only one can write the key, so only that one writes the certificate.
        files::write_key(&key_path, &key)?;
        files::write_certificates(&certificate_path, &certificate.pem())?;
        Ok(params.not_after)
    }

    /// Reads the authority that [`Self::create`] has written to `folder`.
    pub(super) fn read(folder: &Path) -> Result<Self, CertsError> {
        let key = files::read_key(&folder.join(AUTHORITY_KEY_FILE))?;
        let path = folder.join(AUTHORITY_FILE);
        let file = CertificateFile::read(&path)?;
        let Some(certificate) = file.find(&key) else {
            return Err(CertsError::invalid_file(&path, "does not belong to ca.key"));
        };
        let expires_at = certificate.validity().not_after.to_datetime();
        if expires_at <= OffsetDateTime::now_utc() {
            return Err(CertsError::AuthorityExpired(folder.to_owned()));
        }

        // The issuer is rebuilt from its name, which is exact only for an authority that `create` has written.
        let Some(name) = common_name(&certificate).filter(|name| name.starts_with(NAME_PREFIX)) else {
            return Err(CertsError::invalid_file(&path, "was not created by `hearth certs init`"));
        };
        let mut params = CertificateParams::default();
        params.distinguished_name = distinguished_name(&name);
        Ok(Self { issuer: Issuer::new(params, key), pem: file.text.clone(), expires_at })
    }

    /// Whether this authority is among those of a `ca.crt`.
    pub(super) fn is_in(&self, trusted: &CertificateFile) -> bool {
        trusted.find(self.issuer.key()).is_some()
    }

    /// Signs a certificate that gives the owner of `key` a role for `days`, or until the authority expires.
    pub(super) fn sign(
        &self,
        key: &KeyPair,
        owner: &str,
        role: &CertificateRole,
        days: u32,
    ) -> Result<SignedCertificate, CertsError> {
        let mut params = new_params(owner, days);
        // Nodes do not check the expiry of an authority, but other TLS libraries do.
        let is_shortened = params.not_after > self.expires_at;
        params.not_after = params.not_after.min(self.expires_at);

        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.subject_alt_names = vec![SanType::URI(role.uri().try_into()?)];
        if *role == CertificateRole::Node {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            params.subject_alt_names.push(SanType::DnsName(NODE_DNS_NAME.try_into()?));
        }
        let pem = params.signed_by(key, &self.issuer)?.pem();
        Ok(SignedCertificate { pem, expires_at: params.not_after, is_shortened })
    }
}

/// Returns the name of a certificate's owner, if it has one.
pub(super) fn common_name(certificate: &X509Certificate<'_>) -> Option<String> {
    let name = certificate.subject().iter_common_name().next()?;
    name.as_str().ok().map(str::to_owned)
}

/// Returns the parameters of a certificate for `owner` that is valid for `days` from now.
fn new_params(owner: &str, days: u32) -> CertificateParams {
    let now = OffsetDateTime::now_utc();
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(owner);
    params.not_before = now - CLOCK_SKEW_MAX;
    params.not_after = now + Duration::days(days.into());
    // By default the number is derived from the key, so a renewal would repeat it. Browsers refuse that.
    params.serial_number = Some(SerialNumber::from_slice(Uuid::new_v4().as_bytes()));
    params
}

fn distinguished_name(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

/// Generates a key on the curve P-256. With P-384, which is the default of `rcgen`, a handshake takes several times as long,
/// and an engine's first load from each node waits for one.
pub(super) fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}
