//! A certificate authority for tests, and folders with certificates that it issued.

use std::path::Path;

use anyhow::Context;
use hearth_client::TENANT_URI_PREFIX;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, IsCa, KeyPair, SanType};
use tempfile::TempDir;
use time::{Duration, OffsetDateTime};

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
        Ok(Self(CertifiedIssuer::self_signed(params, KeyPair::generate()?)?))
    }

    /// Returns the authority's own certificate.
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate for the DNS name `name` without a role, which every process refuses.
    ///
    /// # Errors
    /// The folder cannot be created.
    pub fn issue_without_role(&self, name: &str) -> anyhow::Result<TempDir> {
        self.sign(CertificateParams::new([name.to_owned()])?)
    }

    /// Issues a client certificate for a namespace, and returns a folder for `--tls-dir`.
    ///
    /// # Errors
    /// The folder cannot be created.
    pub fn issue_to_tenant(&self, namespace: &str) -> anyhow::Result<TempDir> {
        let mut params = CertificateParams::new(["engine".to_owned()])?;
        let uri = format!("{TENANT_URI_PREFIX}{namespace}");
        params.subject_alt_names.push(SanType::URI(uri.as_str().try_into()?));
        self.sign(params)
    }

    /// Issues a certificate for the DNS name `name` with a role, and returns a folder for `--tls-dir`.
    ///
    /// # Errors
    /// The folder cannot be created.
    pub fn issue_role(&self, name: &str, uri: &str) -> anyhow::Result<TempDir> {
        let mut params = CertificateParams::new([name.to_owned()])?;
        params.subject_alt_names.push(SanType::URI(uri.try_into()?));
        self.sign(params)
    }

    /// Issues a certificate whose only name is a URI of at most 125 arbitrary bytes.
    ///
    /// # Errors
    /// The folder cannot be created.
    pub fn issue_raw_uri(&self, uri: &[u8]) -> anyhow::Result<TempDir> {
        let len = u8::try_from(uri.len())?;
        // A sequence of alternative names with one URI (tag 6).
        let names = [&[0x30, len + 2, 0x86, len], uri].concat();
        let mut params = CertificateParams::default();
        params.custom_extensions = vec![CustomExtension::from_oid_content(&[2, 5, 29, 17], names)];
        self.sign(params)
    }

    /// Issues a certificate that is valid from `begin` to `end`, in seconds from now.
    ///
    /// # Errors
    /// The folder cannot be created.
    pub fn issue_for_time(&self, name: &str, uri: &str, begin: i64, end: i64) -> anyhow::Result<TempDir> {
        let mut params = CertificateParams::new([name.to_owned()])?;
        params.subject_alt_names.push(SanType::URI(uri.try_into()?));
        let now = OffsetDateTime::now_utc();
        (params.not_before, params.not_after) =
            (now + Duration::seconds(begin), now + Duration::seconds(end));
        self.sign(params)
    }

    fn sign(&self, params: CertificateParams) -> anyhow::Result<TempDir> {
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.0)?;
        let folder = tempfile::tempdir().context("cannot create a temporary folder")?;
        let write = |file: &str, text: String| std::fs::write(Path::join(folder.path(), file), text);
        write("ca.crt", self.pem())?;
        write("tls.crt", certificate.pem())?;
        write("tls.key", key.serialize_pem())?;
        Ok(folder)
    }
}
