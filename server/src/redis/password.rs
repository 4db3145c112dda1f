//! The password of Redis clients, which is read from a file.

use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

/// The password that clients must send. Changes of its file apply without a restart.
pub(crate) struct Password {
    path: PathBuf,
    current: Mutex<PasswordDigest>,
}

struct PasswordDigest {
    digest: blake3::Hash,
    /// Whether the log has an error about the current state of the file.
    is_unreadable: bool,
}

impl Password {
    /// Reads the password from the first line of a file.
    ///
    /// # Errors
    /// An I/O error if the file cannot be read or its first line is empty.
    pub(crate) fn read(path: &Path) -> io::Result<Self> {
        let current = PasswordDigest { digest: read_digest(path)?, is_unreadable: false };
        Ok(Self { path: path.to_owned(), current: Mutex::new(current) })
    }

    /// Compares digests, in a time that does not depend on the password.
    pub(super) fn matches(&self, given: &[u8]) -> bool {
        let given = blake3::hash(given);
        self.current.lock().digest == given
    }

    /// Uses the password in the file if it has changed, and logs that.
    pub(super) fn refresh(&self) {
        let read = read_digest(&self.path);
        let mut current = self.current.lock();
        let was_unreadable = std::mem::replace(&mut current.is_unreadable, read.is_err());
        match read {
            Ok(digest) if digest != current.digest => {
                current.digest = digest;
                tracing::info!("the new password for Redis clients is in use");
            }
            Err(error) if !was_unreadable => tracing::error!(
                "--resp-password-file: cannot read {}: {error}; check the file and its permissions. The previous \
                 password stays in use",
                self.path.display()
            ),
            _ => {}
        }
    }
}

fn read_digest(path: &Path) -> io::Result<blake3::Hash> {
    let text = std::fs::read(path)?;
    let line = text.split(|byte| matches!(byte, b'\r' | b'\n')).next().unwrap_or_default();
    if line.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the first line, which must be the password, is empty",
        ));
    }
    Ok(blake3::hash(line))
}
