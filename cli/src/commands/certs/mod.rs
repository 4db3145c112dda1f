//! `hearth certs`: the cluster's certificate authority, and the certificate directories for its nodes and clients.
//!
//! No command replaces a key. A new directory appears with all its files, and each later change replaces a single certificate
//! file. A process that reloads a directory therefore always finds a key that matches its certificate.

mod authority;
mod error;
mod files;

use std::path::{Path, PathBuf};

use hearth_tls::CertificateRole;
use serde_json::json;
use time::OffsetDateTime;

use self::authority::{Authority, SignedCertificate, common_name, new_key};
use self::error::CertsError;
use self::files::{AUTHORITY_FILE, CERTIFICATE_FILE, CertificateFile, KEY_FILE};
use crate::args::{CertificateArgs, CertsCommand, OutputFormat};
use crate::exit::ExitStatus;
use crate::output;

/// Runs a command of `hearth certs`, and prints the files that it has written.
pub(crate) fn certs(format: OutputFormat, command: CertsCommand) -> anyhow::Result<ExitStatus> {
    match command {
        CertsCommand::Init { authority, days } => {
            let expires_at = Authority::create(&authority, days).map_err(CertsError::for_exit)?;
            print_expiry(format, &authority.join(AUTHORITY_FILE), expires_at)?;
        }
        CertsCommand::Issue(args) => {
            print_certificate(format, &args, &issue(&args).map_err(CertsError::for_exit)?)?;
        }
        CertsCommand::Renew(args) => {
            print_certificate(format, &args, &renew(&args).map_err(CertsError::for_exit)?)?;
        }
        CertsCommand::Trust { authorities, folders } => {
            trust(&authorities, &folders).map_err(CertsError::for_exit)?;
            print_trust(format, &folders)?;
        }
    }
    Ok(ExitStatus::Done)
}

/// Creates a directory with a new key, its certificate and the authority's certificate.
fn issue(args: &CertificateArgs) -> Result<SignedCertificate, CertsError> {
    let authority = Authority::read(&args.authority)?;
    let folder = args.folder();
    if folder.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(CertsError::FolderInUse(folder));
    }

    let key = new_key()?;
    let owner = folder.file_name().unwrap_or_default().to_string_lossy();
    let certificate = authority.sign(&key, &owner, &args.role, args.days)?;
    files::write_folder(&folder, |new_folder| {
        files::write_key(&new_folder.join(KEY_FILE), &key)?;
        files::write_certificates(&new_folder.join(CERTIFICATE_FILE), &certificate.pem)?;
        files::write_certificates(&new_folder.join(AUTHORITY_FILE), &authority.pem)
    })?;
    Ok(certificate)
}

/// Replaces the certificate in a directory with a new one for the same key, owner and role.
fn renew(args: &CertificateArgs) -> Result<SignedCertificate, CertsError> {
    let authority = Authority::read(&args.authority)?;
    let folder = args.folder();
    let key = files::read_key(&folder.join(KEY_FILE))?;
    let path = folder.join(CERTIFICATE_FILE);
    let previous = CertificateFile::read(&path)?;

    // The role comes from the command line, because the directory's owner could have forged the previous certificate.
    let previous_role = CertificateRole::from_certificate(&previous.first_der().into())
        .map_err(|_| CertsError::invalid_file(&path, "has no valid role"))?;
    if previous_role != args.role {
        return Err(CertsError::OtherRole { folder, found: previous_role.uri(), wanted: args.role.uri() });
    }
    // If this directory does not trust the authority, its peers probably do not either, and would refuse the certificate.
    if !authority.is_in(&CertificateFile::read(&folder.join(AUTHORITY_FILE))?) {
        return Err(CertsError::UntrustedAuthority(folder));
    }

    let owner = common_name(&previous.first()).unwrap_or_else(|| args.role.name().to_owned());
    let certificate = authority.sign(&key, &owner, &args.role, args.days)?;
    files::write_certificates(&path, &certificate.pem)?;
    Ok(certificate)
}

/// Replaces `ca.crt` in each of the `folders` with the certificates of the `authorities`. Changes nothing if that would leave
/// a directory with an untrusted certificate.
fn trust(authorities: &[PathBuf], folders: &[PathBuf]) -> Result<(), CertsError> {
    let mut pem = String::new();
    let mut names = Vec::new();
    for authority in authorities {
        let file = CertificateFile::read(&authority.join(AUTHORITY_FILE))?;
        pem.push_str(file.text.trim_end());
        pem.push('\n');
        names.extend(file.certificates().map(|certificate| certificate.subject().to_string()));
    }

    for folder in folders {
        let file = CertificateFile::read(&folder.join(CERTIFICATE_FILE))?;
        if !names.contains(&file.first().issuer().to_string()) {
            return Err(CertsError::IssuerOmitted(folder.clone()));
        }
    }
    for folder in folders {
        files::write_certificates(&folder.join(AUTHORITY_FILE), &pem)?;
    }
    Ok(())
}

fn print_certificate(
    format: OutputFormat,
    args: &CertificateArgs,
    certificate: &SignedCertificate,
) -> anyhow::Result<()> {
    if certificate.is_shortened {
        eprintln!(
            "hearth: warning: the certificate lasts less than {} days, because its authority expires on {}; replace the \
             authority before then, as docs/operations/security.md shows",
            args.days,
            certificate.expires_at.date()
        );
    }
    print_expiry(format, &args.folder().join(CERTIFICATE_FILE), certificate.expires_at)
}

fn print_expiry(format: OutputFormat, path: &Path, expires_at: OffsetDateTime) -> anyhow::Result<()> {
    if format == OutputFormat::Json {
        let expires_at_ms = expires_at.unix_timestamp() * 1_000;
        return output::print_json(
            &json!({ "file": path.to_string_lossy(), "expires_at_ms": expires_at_ms }),
        );
    }
    output::print_line(format!("wrote {}, which is valid until {}", path.display(), expires_at.date()));
    Ok(())
}

fn print_trust(format: OutputFormat, folders: &[PathBuf]) -> anyhow::Result<()> {
    let paths: Vec<String> =
        folders.iter().map(|folder| folder.join(AUTHORITY_FILE).display().to_string()).collect();
    if format == OutputFormat::Json {
        return output::print_json(&json!({ "files": paths }));
    }
    output::print_line(format!("wrote {}", paths.join(", ")));
    Ok(())
}
