//! Format check that runs before a node opens its metadata directory (INV-UPGRADE).

use std::path::Path;

use crate::error::StartError;
use crate::raft::{Database, find_unsupported_snapshot};

/// Checks that this build can read the Raft logs and snapshots in a metadata directory. Changes no file and takes no lock. A
/// missing or damaged directory passes.
///
/// # Errors
/// [`StartError::NewerFormat`], [`StartError::NewerCommands`] or [`StartError::EarlierFormat`].
pub fn check_metadata_format(dir: &Path) -> Result<(), StartError> {
    Database::check_format(dir)?;
    match find_unsupported_snapshot(&dir.join("snapshots")) {
        Some(detail) => Err(StartError::NewerCommands { detail }),
        None => Ok(()),
    }
}
