//! The register of slabs that a store has used. The store uses it to identify the slab that belongs at an unreadable path. An
//! erasure uses it to find removed slabs that still held blocks.
//!
//! Each slab has a file in the `slabs` directory. The file is named after the slab number and contains the slab's path. If a
//! new slab reuses the number, the name gets a suffix. An operator deletes the file to declare that a former slab's blocks
//! have been destroyed.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// A slab in the register.
struct RegisteredSlab {
    number: u16,
    /// Whether another slab has its number now.
    is_replaced: bool,
    path: PathBuf,
    entry: PathBuf,
}

/// The slabs that a store had used when the register was read.
pub(crate) struct SlabRegister {
    store_dir: PathBuf,
    slabs: Vec<RegisteredSlab>,
}

impl SlabRegister {
    /// Reads the slab register in `store_dir`. A 0.1.0 store has no register.
    pub(crate) fn read(store_dir: &Path) -> io::Result<Self> {
        let mut register = Self { store_dir: store_dir.into(), slabs: Vec::new() };
        if !register.dir().try_exists()? {
            return Ok(register);
        }
        for entry in std::fs::read_dir(register.dir())? {
            let entry = entry?.path();
            let name = entry.file_name().unwrap_or_default().to_string_lossy();
            let (number, suffix) = name.split_once('-').unwrap_or((&name, ""));
            let Ok(number) = number.parse() else { continue };
            let is_replaced = !suffix.is_empty();
            let path = std::path::absolute(store_dir.join(OsString::from_vec(std::fs::read(&entry)?)))?;
            register.slabs.push(RegisteredSlab { number, is_replaced, path, entry });
        }
        Ok(register)
    }

    /// The numbers of all registered slabs, which a new slab must not get.
    pub(crate) fn numbers(&self) -> impl Iterator<Item = u16> {
        self.slabs.iter().map(|slab| slab.number)
    }

    /// Returns the number of the newest slab that was at `path`, and is not among the `found` ones.
    pub(crate) fn missing_at(&self, path: &Path, found: &BTreeSet<u16>) -> Option<u16> {
        let path = std::path::absolute(path).ok()?;
        let at_path = self.slabs.iter().filter(|slab| slab.path == path && !slab.is_replaced);
        at_path.map(|slab| slab.number).filter(|number| !found.contains(number)).max()
    }

    /// Records that the slab with this number is at `path`.
    pub(crate) fn add(&self, number: u16, path: &Path) -> io::Result<()> {
        let absolute_path = std::path::absolute(path)?;
        // The store's directory may be moved together with its slab.
        let text = path.strip_prefix(&self.store_dir).unwrap_or(&absolute_path).as_os_str().as_bytes();
        if std::fs::read(self.file_of(number)).is_ok_and(|known_text| known_text == text) {
            return Ok(());
        }
        std::fs::create_dir_all(self.dir())?;
        let new_path = self.file_of(number).with_extension("new");
        let mut file = File::create(&new_path)?;
        file.write_all(text)?;
        file.sync_all()?;
        std::fs::rename(new_path, self.file_of(number))?;
        File::open(self.dir())?.sync_all()
    }

    /// Makes the slab with this number a former one, if it is registered, so that another slab can take the number.
    pub(crate) fn retire(&self, number: u16, unix_ms: u64) -> io::Result<()> {
        if !self.file_of(number).try_exists()? {
            return Ok(());
        }
        std::fs::rename(self.file_of(number), self.dir().join(format!("{number}-{unix_ms}")))
    }

    /// Forgets a slab whose bytes an erasure reaches in another way.
    pub(crate) fn remove(&self, number: u16) -> io::Result<()> {
        std::fs::remove_file(self.file_of(number))
    }

    /// Returns the slabs that are not in use. `is_configured` tests a number.
    pub(crate) fn former_slabs(
        self,
        is_configured: impl Fn(u16) -> bool,
    ) -> impl Iterator<Item = FormerSlab> {
        let former =
            self.slabs.into_iter().filter(move |slab| slab.is_replaced || !is_configured(slab.number));
        former.map(|RegisteredSlab { path, entry, .. }| FormerSlab { path, entry })
    }

    fn file_of(&self, number: u16) -> PathBuf {
        self.dir().join(number.to_string())
    }

    fn dir(&self) -> PathBuf {
        self.store_dir.join("slabs")
    }
}

/// A slab that the store has used, and that was replaced or is no longer configured. It may still have blocks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "an earlier slab at {path} may still have blocks, and was replaced or is no longer configured; configure it again, or \
     sanitize or destroy the old drive and then delete {entry}"
)]
pub struct FormerSlab {
    /// The last path of the slab.
    pub path: PathBuf,
    /// The slab's file in the register.
    pub entry: PathBuf,
}
