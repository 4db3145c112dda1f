//! The data directory format check, which runs before any write to the directory (INV-UPGRADE).
//!
//! Even a failed start changes files: it increments the start counter, and RocksDB rewrites any database that it opens. This
//! check is read-only, so an incompatible build leaves the directory intact for a compatible one. Detecting damage is left to
//! startup.

use std::path::Path;

use hearth_cluster::{DataDir, IdentityError, StartError, check_metadata_format};
use hearth_store::{OpenError, Store};

use crate::config::Config;
use crate::purge::DISK_TIER_FOLDER;

const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Why this build cannot use a data directory.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// A newer build has written part of the data directory.
    #[error("{cause}. Nothing was changed; use {version}")]
    Later {
        /// The part and its format.
        cause: String,
        /// The Hearth version that can read the data directory.
        version: String,
    },
    /// `identity.json` is from an earlier build, or cannot be read.
    #[error(transparent)]
    Identity(IdentityError),
    /// The Raft log is from an earlier build.
    #[error(transparent)]
    Metadata(StartError),
    /// The index or a slab is from an earlier build.
    #[error(transparent)]
    Store(OpenError),
}

/// Checks that this build can read everything that a node with these settings has stored. Safe to call while a node is using
/// the data directory.
///
/// # Errors
/// [`FormatError`], which names the version to use.
pub fn check_formats(config: &Config) -> Result<(), FormatError> {
    check_membership_formats(&config.data_dir)?;
    if config.nvme_capacity_bytes == 0 {
        return Ok(());
    }
    let nvme = config.disk.to_nvme_config(config.data_dir.join(DISK_TIER_FOLDER), config.nvme_capacity_bytes);
    Store::check_formats(&nvme).map_err(|error| match error {
        OpenError::NewerFormat { .. } => from_later_build(&config.data_dir, &error),
        _ => FormatError::Store(error),
    })
}

/// Checks that this build can read the identity, the Raft logs and the snapshots in a data directory.
///
/// # Errors
/// [`FormatError`], which names the version to use.
pub fn check_membership_formats(data_dir: &Path) -> Result<(), FormatError> {
    DataDir::check_format(data_dir).map_err(|error| match error {
        IdentityError::NewerFormat { .. } => from_later_build(data_dir, &error),
        _ => FormatError::Identity(error),
    })?;
    check_metadata_format(&data_dir.join("meta")).map_err(|error| match error {
        StartError::NewerFormat { .. } | StartError::NewerCommands { .. } => {
            from_later_build(data_dir, &error)
        }
        _ => FormatError::Metadata(error),
    })
}

fn from_later_build(data_dir: &Path, cause: &dyn std::error::Error) -> FormatError {
    let version = match DataDir::last_version(data_dir) {
        Some(version) if version != OWN_VERSION => {
            format!("Hearth {version}, which last opened the data directory")
        }
        _ => format!("a later build than this one of Hearth {OWN_VERSION}"),
    };
    FormatError::Later { cause: cause.to_string(), version }
}
