//! Key and certificate files. Each is written under a temporary name and then renamed, so readers never see a partial file.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rcgen::KeyPair;
use tempfile::NamedTempFile;
use x509_parser::pem::Pem;
use x509_parser::prelude::X509Certificate;

use super::CertsError;

pub(super) const AUTHORITY_FILE: &str = "ca.crt";
pub(super) const AUTHORITY_KEY_FILE: &str = "ca.key";
pub(super) const CERTIFICATE_FILE: &str = "tls.crt";
pub(super) const KEY_FILE: &str = "tls.key";

const KEY_MODE: u32 = 0o600;
/// Certificates are public. A node must be able to read one that another user has renewed.
const CERTIFICATE_MODE: u32 = 0o644;

/// The contents of a PEM file with at least one certificate.
pub(super) struct CertificateFile {
    pub(super) text: String,
    blocks: Vec<Pem>,
}

impl CertificateFile {
    pub(super) fn read(path: &Path) -> Result<Self, CertsError> {
        let text = read_text(path)?;
        let blocks: Result<Vec<Pem>, _> = Pem::iter_from_buffer(text.as_bytes()).collect();
        let blocks = blocks.unwrap_or_default();
        if blocks.is_empty() || blocks.iter().any(|block| block.parse_x509().is_err()) {
            return Err(CertsError::invalid_file(path, "is not a certificate in PEM format"));
        }
        Ok(Self { text, blocks })
    }

    pub(super) fn certificates(&self) -> impl Iterator<Item = X509Certificate<'_>> {
        self.blocks.iter().map(|block| block.parse_x509().expect("`read` has parsed each block"))
    }

    /// Returns the first certificate in DER format.
    pub(super) fn first_der(&self) -> &[u8] {
        &self.blocks[0].contents
    }

    pub(super) fn first(&self) -> X509Certificate<'_> {
        self.certificates().next().expect("`read` refuses a file without certificates")
    }

    /// Returns the certificate of a key, if the file has one.
    pub(super) fn find(&self, key: &KeyPair) -> Option<X509Certificate<'_>> {
        self.certificates().find(|each| *each.public_key().subject_public_key.data == *key.public_key_raw())
    }
}

pub(super) fn read_key(path: &Path) -> Result<KeyPair, CertsError> {
    KeyPair::from_pem(&read_text(path)?).map_err(|_| {
        CertsError::invalid_file(path, "is not a PKCS #8 key in PEM format without a passphrase")
    })
}

/// Writes a key that only its owner can read. Fails if the file exists.
pub(super) fn write_key(path: &Path, key: &KeyPair) -> Result<(), CertsError> {
    write_at(path, |parent| {
        write_temporary(parent, &key.serialize_pem(), KEY_MODE)?.persist_noclobber(path)?;
        Ok(())
    })
}

/// Writes or replaces a file of certificates.
pub(super) fn write_certificates(path: &Path, pem: &str) -> Result<(), CertsError> {
    write_at(path, |parent| {
        write_temporary(parent, pem, CERTIFICATE_MODE)?.persist(path)?;
        Ok(())
    })
}

/// Creates a directory whose files appear atomically. `fill` writes them to the directory that it is given. Fails if `path`
/// is a non-empty directory, because `rename(2)` replaces only an empty one.
pub(super) fn write_folder(
    path: &Path,
    fill: impl FnOnce(&Path) -> Result<(), CertsError>,
) -> Result<(), CertsError> {
    write_at(path, |parent| {
        let mut temporary = tempfile::tempdir_in(parent)?;
        fill(temporary.path()).map_err(io::Error::other)?;
        fs::rename(temporary.path(), path)?;
        temporary.disable_cleanup(true);
        Ok(())
    })
}

/// Creates the parent directory of `path`, lets `write` add `path` to it, and makes that change durable.
fn write_at(path: &Path, write: impl FnOnce(&Path) -> io::Result<()>) -> Result<(), CertsError> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    fs::create_dir_all(parent)
        .and_then(|()| write(parent))
        .and_then(|()| File::open(parent)?.sync_all())
        .map_err(|source| CertsError::Write { path: path.to_owned(), source })
}

fn write_temporary(folder: &Path, text: &str, mode: u32) -> io::Result<NamedTempFile> {
    // The file is created with the mode 0600, so a key is never exposed.
    let mut file = NamedTempFile::new_in(folder)?;
    file.write_all(text.as_bytes())?;
    file.as_file().set_permissions(Permissions::from_mode(mode))?;
    file.as_file().sync_all()?;
    Ok(file)
}

/// Reads a file. The error for a missing one depends on the command that creates it.
fn read_text(path: &Path) -> Result<String, CertsError> {
    let source = match hearth_text::file::read_pem(path) {
        Ok(text) => return Ok(text),
        Err(source) => source,
    };
    if source.kind() != io::ErrorKind::NotFound {
        return Err(CertsError::Read { path: path.to_owned(), source });
    }
    if path.ends_with(CERTIFICATE_FILE) || path.ends_with(KEY_FILE) {
        return Err(CertsError::NotIssued(path.to_owned()));
    }
    Err(CertsError::NoAuthority(path.to_owned()))
}
