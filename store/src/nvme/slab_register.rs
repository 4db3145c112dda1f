//! The register of the slabs that a store has used. By it, the store knows which slab belongs at a path that cannot be read,
//! and an erasure knows the slabs that are no longer configured.
//!
//! Each slab has a file in the directory `slabs`, which is named by the slab's number and contains its path. An operator
//! deletes that file to declare that the blocks of a former slab are destroyed.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// A slab in the register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RegisteredSlab {
    pub(crate) number: u16,
    pub(crate) path: PathBuf,
}

/// The slabs that a store has used.
pub(crate) struct SlabRegister {
    store_dir: PathBuf,
    slabs: Vec<RegisteredSlab>,
}

impl SlabRegister {
    /// Reads the register of the store in `store_dir`. A store of 0.1.0 has none.
    pub(crate) fn read(store_dir: &Path) -> io::Result<Self> {
        let mut register = Self { store_dir: store_dir.into(), slabs: Vec::new() };
        if !register.dir().try_exists()? {
            return Ok(register);
        }
        for entry in std::fs::read_dir(register.dir())? {
            let entry = entry?;
            let Ok(number) = entry.file_name().to_string_lossy().parse() else { continue };
            let path = store_dir.join(OsString::from_vec(std::fs::read(entry.path())?));
            register.slabs.push(RegisteredSlab { number, path: std::path::absolute(path)? });
        }
        Ok(register)
    }

    /// The numbers of all registered slabs, which a new slab must not get.
    pub(crate) fn numbers(&self) -> impl Iterator<Item = u16> {
        self.slabs.iter().map(|slab| slab.number)
    }

    /// Returns the number of the slab that was last configured at `path`.
    pub(crate) fn number_at(&self, path: &Path) -> Option<u16> {
        let path = std::path::absolute(path).ok()?;
        self.slabs.iter().find(|slab| slab.path == path).map(|slab| slab.number)
    }

    /// Registers a configured slab. It replaces an entry with its number, because the slab was moved, and one with its
    /// path, because the drive was replaced. Afterwards the slab is no longer among [`Self::former_slabs`], also if the call
    /// fails.
    pub(crate) fn add_configured(&mut self, number: u16, path: &Path) -> io::Result<()> {
        let slab = RegisteredSlab { number, path: std::path::absolute(path)? };
        let is_replaced = |other: &mut RegisteredSlab| other.number == number || other.path == slab.path;
        let replaced: Vec<_> = self.slabs.extract_if(.., is_replaced).collect();
        if !replaced.contains(&slab) {
            // The store's directory may be moved together with its slab.
            let text = path.strip_prefix(&self.store_dir).unwrap_or(&slab.path);
            self.write(number, text)?;
        }
        for other in replaced.iter().filter(|other| other.number != number) {
            std::fs::remove_file(self.file_of(other.number))?;
        }
        Ok(())
    }

    /// Returns the slabs that were not added as configured, each with its path and the path of its file in the register.
    pub(crate) fn former_slabs(&self) -> Vec<FormerSlab> {
        let former =
            |slab: &RegisteredSlab| FormerSlab { path: slab.path.clone(), entry: self.file_of(slab.number) };
        self.slabs.iter().map(former).collect()
    }

    fn write(&self, number: u16, path: &Path) -> io::Result<()> {
        std::fs::create_dir_all(self.dir())?;
        let mut file = File::create(self.file_of(number))?;
        file.write_all(path.as_os_str().as_bytes())?;
        file.sync_all()?;
        File::open(self.dir())?.sync_all()
    }

    fn file_of(&self, number: u16) -> PathBuf {
        self.dir().join(number.to_string())
    }

    fn dir(&self) -> PathBuf {
        self.store_dir.join("slabs")
    }
}

/// A slab that the store has used, and that is no longer configured. It may still have blocks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the slab {path} is no longer configured, and may still have blocks; configure it again, or overwrite or destroy it \
     and then delete {entry}"
)]
pub struct FormerSlab {
    /// The last path of the slab.
    pub path: PathBuf,
    /// The slab's file in the register.
    pub entry: PathBuf,
}

impl FormerSlab {
    /// Whether an operator has deleted the slab's file in the register.
    pub(crate) fn is_declared_destroyed(&self) -> bool {
        self.entry.try_exists().is_ok_and(|exists| !exists)
    }
}
