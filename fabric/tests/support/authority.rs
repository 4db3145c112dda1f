//! Certificates of a new authority.
#![allow(unreachable_pub)]

use hearth_tls::{NODE_DNS_NAME, Tls};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType};
use tempfile::TempDir;

/// Creates an authority, and a certificate of it for each role.
pub fn certificates<const N: usize>(uris: [&str; N]) -> [Tls; N] {
    certificate_folders(uris).map(|folder| read_tls(&folder))
}

pub fn read_tls(folder: &TempDir) -> Tls {
    Tls::read(folder.path()).expect("all files exist")
}

/// Creates an authority, and a folder with a certificate of it for each role.
pub fn certificate_folders<const N: usize>(uris: [&str; N]) -> [TempDir; N] {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(
        params,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"),
    )
    .expect("an authority");

    uris.map(|uri| {
        let mut params = CertificateParams::new([NODE_DNS_NAME.to_owned()]).expect("a DNS name");
        params.subject_alt_names.push(SanType::URI(uri.try_into().expect("ascii")));
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let own = params.signed_by(&key, &authority).expect("a certificate");
        let folder = TempDir::new().expect("there is a temporary folder");
        for (name, pem) in
            [("ca.crt", authority.pem()), ("tls.crt", own.pem()), ("tls.key", key.serialize_pem())]
        {
            std::fs::write(folder.path().join(name), pem).expect("the folder is writable");
        }
        folder
    })
}
