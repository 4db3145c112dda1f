//! The check of a data folder's formats, which precedes every write to the folder (INV-UPGRADE).
//!
//! A start changes files even if it then fails: it counts itself, and RocksDB rewrites a database that it opens. This check
//! only reads, so a build that cannot use a folder leaves it to the build that can. Damage is left to the start.

use std::path::Path;

use hearth_cluster::{DataDir, IdentityError, StartError, check_metadata_format};
use hearth_store::{OpenError, Store};

use crate::config::Config;
use crate::purge::DISK_TIER_FOLDER;

const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Why this build cannot use a data folder.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// A later build has written a part of the folder.
    #[error("{cause}. Nothing was changed; use {version}")]
    Later {
        /// The part and its format.
        cause: String,
        /// The version of Hearth that reads the folder.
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

/// Checks that this build reads everything that a node with these settings has stored. A node may be using the folder.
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

/// Checks that this build reads the identity, the Raft logs and the snapshots in a data folder.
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
