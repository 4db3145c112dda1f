//! The check of a metadata folder's format, before a node opens the folder (INV-UPGRADE).

use std::path::Path;

use crate::error::StartError;
use crate::raft::{Database, find_unsupported_snapshot};

/// Checks that this build reads the Raft logs and the snapshots in a metadata folder. Changes no file and takes no lock.
/// A folder that is missing or damaged passes.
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
