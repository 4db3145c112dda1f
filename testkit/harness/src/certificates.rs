//! A certificate authority for tests, and directories with certificates that it issued.

use anyhow::Context;
use hearth_client::TENANT_URI_PREFIX;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, IsCa, KeyPair, SanType};
use tempfile::TempDir;
use time::{Duration, OffsetDateTime};

/// The object identifier of the extension `subjectAltName` (RFC 5280, section 4.2.1.6).
const SUBJECT_ALT_NAME_OID: &[u64] = &[2, 5, 29, 17];
/// The DER tags for a sequence and for a URI alternative name.
const SEQUENCE_TAG: u8 = 0x30;
const URI_TAG: u8 = 0x86;

/// Signs the certificates of one cluster.
#[derive(Debug)]
pub struct CertificateAuthority(CertifiedIssuer<'static, KeyPair>);

impl CertificateAuthority {
    /// Creates an authority with a new key.
    ///
    /// # Errors
    /// The key cannot be created.
    pub fn new() -> anyhow::Result<Self> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer =
            CertifiedIssuer::self_signed(params, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)?;
        Ok(Self(issuer))
    }

    /// Returns the authority's own certificate.
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate for the DNS name `name` without a role, which every process refuses.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn issue_without_role(&self, name: &str) -> anyhow::Result<TempDir> {
        self.sign(CertificateParams::new([name.to_owned()])?)
    }

    /// Issues a client certificate for a namespace, and returns a directory for `--tls-dir`.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn issue_to_tenant(&self, namespace: &str) -> anyhow::Result<TempDir> {
        self.issue_role("engine", &format!("{TENANT_URI_PREFIX}{namespace}"))
    }

    /// Issues a certificate for the DNS name `name` with the role in `uri`, such as `hearth://node`. Returns a temporary
    /// directory for `--tls-dir`.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn issue_role(&self, name: &str, uri: &str) -> anyhow::Result<TempDir> {
        self.sign(params_with_role(name, uri)?)
    }

    /// Issues a certificate whose only name is a URI of at most 125 arbitrary bytes, which need not be valid. Returns a
    /// temporary directory for `--tls-dir`.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn issue_raw_uri(&self, uri: &[u8]) -> anyhow::Result<TempDir> {
        let len = u8::try_from(uri.len())?;
        // A sequence with one name. Its length includes the tag and the length of that name.
        let names = [&[SEQUENCE_TAG, len + 2, URI_TAG, len], uri].concat();
        let mut params = CertificateParams::default();
        params.custom_extensions = vec![CustomExtension::from_oid_content(SUBJECT_ALT_NAME_OID, names)];
        self.sign(params)
    }

    /// Issues a certificate like [`Self::issue_role`] that is valid only from `begin` to `end`, in seconds from now.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn issue_for_time(&self, name: &str, uri: &str, begin: i64, end: i64) -> anyhow::Result<TempDir> {
        let mut params = params_with_role(name, uri)?;
        let now = OffsetDateTime::now_utc();
        params.not_before = now + Duration::seconds(begin);
        params.not_after = now + Duration::seconds(end);
        self.sign(params)
    }

    /// Signs a certificate for a new key. Returns a temporary directory with the certificate, the key and the authority's
    /// certificate, under the names that `--tls-dir` expects.
    fn sign(&self, params: CertificateParams) -> anyhow::Result<TempDir> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = params.signed_by(&key, &self.0)?;

        let folder = tempfile::tempdir().context("cannot create a temporary folder")?;
        std::fs::write(folder.path().join("ca.crt"), self.pem())?;
        std::fs::write(folder.path().join("tls.crt"), certificate.pem())?;
        std::fs::write(folder.path().join("tls.key"), key.serialize_pem())?;
        Ok(folder)
    }
}

/// Returns the parameters for a certificate with a DNS name and a role URI.
fn params_with_role(name: &str, uri: &str) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new([name.to_owned()])?;
    params.subject_alt_names.push(SanType::URI(uri.try_into()?));
    Ok(params)
}
