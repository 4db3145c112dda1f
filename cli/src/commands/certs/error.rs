//! Errors of `hearth certs`.

use std::io;
use std::path::{Path, PathBuf};

use crate::exit::BadRequest;

/// Why an authority or a certificate was not written.
#[derive(Debug, thiserror::Error)]
pub(super) enum CertsError {
    #[error(
        "{0} exists, and an authority is never overwritten: use it with `hearth certs issue`, or create another one \
         with `hearth certs init --authority DIR`"
    )]
    AuthorityExists(PathBuf),
    #[error(
        "{0} does not exist: pass the authority's directory in --authority, or create one with `hearth certs init`"
    )]
    NoAuthority(PathBuf),
    #[error("the authority in {0} has expired: create another one with `hearth certs init --authority DIR`")]
    AuthorityExpired(PathBuf),
    #[error(
        "the directory {0} is not empty, and a key is never overwritten: renew its certificate with `hearth certs renew`, or \
         name another directory"
    )]
    FolderInUse(PathBuf),
    #[error("{0} does not exist: name a directory created by `hearth certs issue`")]
    NotIssued(PathBuf),
    #[error(
        "the certificate in {folder} has the role {found}, not {wanted}: name its role, or another directory"
    )]
    OtherRole { folder: PathBuf, found: String, wanted: String },
    #[error(
        "the directory {0} does not trust this authority: name the right one with --authority, or first add it to all \
         directories with `hearth certs trust`. If its authority is lost, create a new directory with `hearth certs issue`"
    )]
    UntrustedAuthority(PathBuf),
    #[error(
        "none of these authorities has signed the certificate in {0}: name its authority too, or first run \
         `hearth certs renew` with the new one"
    )]
    IssuerOmitted(PathBuf),
    #[error("{path} {problem}: restore it, or create a new directory with `hearth certs`")]
    InvalidFile { path: PathBuf, problem: &'static str },
    #[error("cannot read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot write {path}")]
    Write { path: PathBuf, source: io::Error },
    #[error("cannot create a key or a certificate")]
    Signing(#[from] rcgen::Error),
}

impl CertsError {
    pub(super) fn invalid_file(path: &Path, problem: &'static str) -> Self {
        Self::InvalidFile { path: path.to_owned(), problem }
    }

    /// Converts the error to one that gives the right exit status.
    pub(super) fn for_exit(self) -> anyhow::Error {
        match self {
            Self::Read { .. } | Self::Write { .. } | Self::Signing(_) => self.into(),
            _ => BadRequest(self.to_string()).into(),
        }
    }
}
